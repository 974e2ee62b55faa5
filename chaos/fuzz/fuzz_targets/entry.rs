//! Fuzzes the decoder of an adapter's entries: the input is a payload, plain or compressed.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    etcd_state::command::fuzz::read(data);
});
