//! Tests of clusters under faults, and checkers for what their clients observed.
//!
//! [`local_cluster`], a crate of its own, starts real processes and injects faults into them. [`check`] records what
//! clients saw, and compares it with the journal. [`sim`] runs whole clusters in one thread, with simulated time,
//! network and disks. [`mod@bench`] generates load, and measures the figures in `docs/performance`.
//!
//! This crate is not part of a production system, but the servers that it tests run the production code.

pub mod bench;
pub mod check;
pub mod sim;

/// Prints that a test skipped a check on this machine. Such a test still passes, so without this message the check
/// would seem to have succeeded. Also adds a line to the file from which `make test-all` counts skipped tests.
pub fn skipped(why: &str) {
    use std::io::Write;

    println!("    SKIPPED: {why}");
    let Some(list) = std::env::var_os("SKIPPED_LIST") else { return };
    let list = std::fs::OpenOptions::new().append(true).create(true).open(list);
    list.and_then(|mut list| writeln!(list, "{why}")).expect("the list of `make test-all` can be written");
}
