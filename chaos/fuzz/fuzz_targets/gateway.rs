//! Fuzzes the JSON gateway: the input is a client's request.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    etcd_server::gateway::fuzz::request(data);
});
