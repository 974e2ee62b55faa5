//! Helpers for the tests of members.

use std::path::Path;

use local_cluster::members::Stock;

/// Stock etcd 3.5, 3.6 or 3.7. Returns `None`, and reports a skipped test, if it cannot be built.
pub fn stock(version: &str) -> Option<Stock> {
    let stock = Stock::build(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap(), version).unwrap();
    if stock.is_none() {
        local_cluster::skipped(&format!("etcd {version} cannot be built"));
    }
    stock
}
