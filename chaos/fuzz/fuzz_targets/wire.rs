//! Fuzzes the network protocols: the input is decoded as every type of client and peer message, and
//! then validated.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    journal_server::fuzz::run("wire", data);
});
