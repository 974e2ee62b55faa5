//! Fuzzes the adapter's HTTP/2 server: the input is the bytes that a client sends on one
//! connection.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    etcd_http2::fuzz::session(data);
});
