//! Fuzzes the decoders of the log's disk format: the input is decoded as a frame, as a header, and
//! as an index.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    journal_server::fuzz::run("frame", data);
});
