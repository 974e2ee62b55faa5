//! Finds the processes that listen at addresses of this machine, like `ss -ltnp`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{ToSocketAddrs, UdpSocket};

/// The ids of the processes that listen at these addresses. If no listening process is visible for an address, returns
/// the first such address as the error.
pub fn at(addresses: impl IntoIterator<Item = String>) -> Result<Vec<u32>, String> {
    let listeners = listeners();
    let mut pids = BTreeSet::new();
    for address in addresses {
        let found = port_here(&address).and_then(|port| listeners.get(&port));
        pids.extend(found.ok_or(address)?);
    }
    Ok(pids.into_iter().collect())
}

/// Returns the port if the address belongs to this machine. The test is whether a socket can be bound to the IP
/// address.
fn port_here(address: &str) -> Option<u16> {
    let mut resolved = address.to_socket_addrs().ok()?;
    resolved.find(|address| UdpSocket::bind((address.ip(), 0)).is_ok()).map(|address| address.port())
}

/// The processes that listen on each port, as far as this user may see them.
fn listeners() -> BTreeMap<u16, Vec<u32>> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|table| fs::read_to_string(table).unwrap_or_default());
    let sockets: BTreeMap<String, u16> =
        tables.iter().flat_map(|table| table.lines()).filter_map(listening_socket).collect();
    let mut listeners: BTreeMap<u16, Vec<u32>> = BTreeMap::new();
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = process.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        for file in fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten() {
            let open = fs::read_link(file.path()).unwrap_or_default();
            if let Some(port) = open.to_str().and_then(|open| sockets.get(open)) {
                listeners.entry(*port).or_default().push(pid);
            }
        }
    }
    listeners
}

/// Parses a line of the kernel's socket table: returns the socket's name as it appears in `/proc/PID/fd`, and its port.
/// `None` if the socket is not listening.
fn listening_socket(line: &str) -> Option<(String, u16)> {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    let (_, port) = fields.get(1)?.rsplit_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let listens = *fields.get(3)? == "0A";
    listens.then_some((format!("socket:[{}]", fields.get(9)?), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listeners_on_this_machine_are_found() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let here = format!("127.0.0.1:{port}");
        assert!(at([here.clone()]).unwrap().contains(&std::process::id()));
        // A documentation address (RFC 5737), which no machine has.
        let elsewhere = format!("192.0.2.1:{port}");
        assert_eq!(at([here, elsewhere.clone()]), Err(elsewhere));
    }
}
