//! Which users listen at a port of `127.0.0.1`. A port without TLS proves nothing by itself, because
//! any user can bind it while it is free.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The kernel's tables of the TCP sockets in this network namespace.
const TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];
/// The state of a listening socket in those tables.
const LISTEN: &str = "0A";

/// The addresses at which a socket accepts a connection to `127.0.0.1`. The kernel takes the first
/// one that has a socket.
const ADDRESSES: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::LOCALHOST),
    IpAddr::V4(Ipv4Addr::UNSPECIFIED),
    IpAddr::V6(Ipv6Addr::UNSPECIFIED),
];

/// The user ids of the sockets that accept a connection to this port. Empty without `/proc`.
pub fn port_owners(port: u16) -> Vec<u32> {
    let tables = TABLES.map(|file| std::fs::read_to_string(file).unwrap_or_default());
    owners_in(&tables.concat(), port)
}

fn owners_in(tables: &str, port: u16) -> Vec<u32> {
    let listeners: Vec<_> = tables
        .lines()
        .filter_map(|row| listener_in(row, port))
        .collect();
    let has_socket = |address: &IpAddr| listeners.iter().any(|(ip, _)| ip == address);
    let chosen = ADDRESSES.into_iter().find(has_socket);
    let accepting = listeners.iter().filter(|(ip, _)| Some(*ip) == chosen);
    accepting.map(|(_, user)| *user).collect()
}

/// The address and the user of a socket that listens at this port.
fn listener_in(row: &str, port: u16) -> Option<(IpAddr, u32)> {
    let fields: Vec<&str> = row.split_whitespace().collect();
    let [_, local, _, LISTEN, _, _, _, user, ..] = fields[..] else {
        return None;
    };
    let ip = ip_of(local.strip_suffix(&format!(":{port:04X}"))?)?;
    Some((ip.to_canonical(), user.parse().ok()?))
}

/// The tables show an address as words of 32 bits, in the machine's byte order.
fn ip_of(hex: &str) -> Option<IpAddr> {
    let word = |at: usize| u32::from_str_radix(hex.get(at..at + 8)?, 16).ok();
    let words = (0..hex.len()).step_by(8).map_while(word);
    let bytes: Vec<u8> = words.flat_map(u32::to_ne_bytes).collect();
    let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let v6 = <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from);
    v4.or(v6).ok()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn only_a_listener_that_loopback_reaches_counts() {
        let user = std::fs::metadata("/proc/self").unwrap().uid();
        for ip in ["127.0.0.1", "0.0.0.0", "::", "::ffff:127.0.0.1"] {
            // A machine may lack IPv6.
            let Ok(listener) = TcpListener::bind((ip, 0)) else {
                assert!(ip.contains(':'), "{ip}");
                continue;
            };
            let port = listener.local_addr().unwrap().port();
            assert!(port_owners(port).contains(&user), "{ip}");
        }
        let row = |ip: &str, state, user| {
            format!(
                "0: {ip}:094D 0:0000 {state} 00000000:00000000 00:00000000 00000000 {user} 0 7\n"
            )
        };
        let hex = |ip| format!("{:08X}", u32::from_ne_bytes(ip));
        let server = row(&hex([127, 0, 0, 1]), LISTEN, 1000);
        assert_eq!(owners_in(&server, 2381), [1000]);
        assert_eq!(owners_in(&server, 2382), [0; 0]);
        let others = [
            row(&hex([10, 0, 0, 11]), LISTEN, 1),
            row(&hex([127, 0, 0, 1]), "06", 2),
            row(&"0".repeat(32), LISTEN, 3),
        ];
        assert_eq!(owners_in(&others.concat(), 2381), [3]);
        assert_eq!(owners_in(&(others.concat() + &server), 2381), [1000]);
    }
}
