//! Fuzzes the decoder of the node file, which holds a node's identity.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    journal_server::fuzz::run("node_file", data);
});
