//! Fuzzes the reader of Kubernetes' objects: the input is a value that a client has stored.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    etcd_state::object::fuzz::read(data);
});
