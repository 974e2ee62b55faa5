//! Fuzzes log recovery: the input is the segment files of a log, which is then opened, read,
//! verified and dumped.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    journal_server::fuzz::run("log", data);
});
