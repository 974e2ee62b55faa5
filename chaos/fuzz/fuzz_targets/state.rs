//! Fuzzes the decoders of the replicated state. The input is decoded as a control entry, which
//! changes the state, and as a version, which is a stored copy of the state.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    journal_server::fuzz::run("state", data);
});
