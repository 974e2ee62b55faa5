//! Tests that cannot run on this machine.

/// Prints that a test skipped a check on this machine. Such a test still passes, so without this
/// message the check would seem to have succeeded. Also adds a line to the file from which
/// `make test-all` counts skipped tests.
pub fn skipped(why: &str) {
    use std::io::Write;

    println!("    SKIPPED: {why}");
    let Some(list) = std::env::var_os("SKIPPED_LIST") else {
        return;
    };
    let list = std::fs::OpenOptions::new()
        .append(true)
        .create(true)
        .open(list);
    list.and_then(|mut list| writeln!(list, "{why}"))
        .expect("the list of `make test-all` can be written");
}
