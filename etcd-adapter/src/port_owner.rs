//! Which users listen at a port of `127.0.0.1`. A port without TLS proves nothing by itself, because
//! any user can bind it while it is free.

use std::net::{IpAddr, Ipv4Addr};

/// The kernel's tables of the TCP sockets in this network namespace.
const TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];
/// The state of a listening socket in those tables.
const LISTEN: &str = "0A";

/// The user ids of the sockets that may accept a connection to this port. Empty without `/proc`.
pub fn port_owners(port: u16) -> Vec<u32> {
    let tables = TABLES.map(|file| std::fs::read_to_string(file).unwrap_or_default());
    let rows = tables.iter().flat_map(|table| table.lines());
    rows.filter_map(|row| owner_in(row, port)).collect()
}

fn owner_in(row: &str, port: u16) -> Option<u32> {
    let fields: Vec<&str> = row.split_whitespace().collect();
    let [_, local, _, LISTEN, _, _, _, user, ..] = fields[..] else {
        return None;
    };
    let ip = ip_of(local.strip_suffix(&format!(":{port:04X}"))?)?.to_canonical();
    let accepts = ip.is_unspecified() || ip == Ipv4Addr::LOCALHOST;
    user.parse().ok().filter(|_| accepts)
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
        let row = |ip: [u8; 4], state| {
            let ip = u32::from_ne_bytes(ip);
            format!(
                "0: {ip:08X}:094D 00000000:0000 {state} 00000000:00000000 00:00000000 00000000 1000 0 7"
            )
        };
        assert_eq!(owner_in(&row([127, 0, 0, 1], LISTEN), 2381), Some(1000));
        assert_eq!(owner_in(&row([127, 0, 0, 1], LISTEN), 2382), None);
        assert_eq!(owner_in(&row([10, 0, 0, 11], LISTEN), 2381), None);
        assert_eq!(owner_in(&row([127, 0, 0, 1], "06"), 2381), None);
    }
}
