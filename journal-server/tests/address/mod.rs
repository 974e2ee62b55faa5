//! Addresses for the nodes that the tests start.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU8, Ordering};

use tokio::net::TcpSocket;

/// A free port on a loopback address that only this caller gets. On `127.0.0.1`, another test could
/// take the port before the node listens on it.
pub fn free_address() -> String {
    static NEXT: AtomicU8 = AtomicU8::new(2);
    let [.., high, low] = std::process::id().to_be_bytes();
    let host = Ipv4Addr::new(127, high, low, NEXT.fetch_add(1, Ordering::Relaxed));
    // The socket never listens, because a child that another thread is just starting keeps a copy
    // of it until its `exec`, and a listening copy would keep the node from the port.
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind((host, 0).into()).unwrap();
    socket.local_addr().unwrap().to_string()
}
