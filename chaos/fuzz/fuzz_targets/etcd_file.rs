//! Fuzzes the readers of etcd's files: the input is read as a database, as a WAL file, and as one
//! request of a WAL.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    etcd_file::fuzz::read(data);
});
