//! Fuzzes the decoders of the replicated state: the input is decoded as a control entry, and as a version of the state.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    journal_server::fuzz::run("state", data);
});
