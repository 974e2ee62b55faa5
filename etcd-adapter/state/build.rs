//! Says what to do if the packaged RocksDB is not there yet. Without this check, the build would
//! fail minutes later, with a message about a linker flag.
//!
//! This crate does not use RocksDB. The check is here because cargo runs this script before it
//! compiles RocksDB's bindings, which it does not do for the crates above this one.

use std::env::var_os;
use std::path::Path;

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    let Some(dir) = var_os("ROCKSDB_LIB_DIR") else {
        return;
    };
    if !Path::new(&dir).join("librocksdb.a").exists() {
        println!(
            "cargo::error=RocksDB is not installed yet. Run `make prepare`, which installs what a build needs."
        );
    }
}
