//! Addresses for the nodes that the tests start.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicU8, Ordering};

/// A free port on a loopback address that only this caller gets. On `127.0.0.1`, another test could
/// take the port before the node listens on it.
pub fn free_address() -> String {
    static NEXT: AtomicU8 = AtomicU8::new(2);
    let [.., high, low] = std::process::id().to_be_bytes();
    let host = Ipv4Addr::new(127, high, low, NEXT.fetch_add(1, Ordering::Relaxed));
    TcpListener::bind((host, 0))
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string()
}
