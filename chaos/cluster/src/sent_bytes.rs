//! The bytes that servers send to each other, from the kernel's counters of their connections.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::anyhow;

use crate::server::Server;
use crate::tool::run;

/// The local and the remote port of a socket. They name it, because all servers have one address.
type Ports = (u16, u16);

#[derive(Debug)]
struct Socket {
    /// The number of the server that has the socket.
    server: usize,
    sent_bytes: u64,
}

/// The counters of all connections between two servers, at one moment. What a server sends to a
/// client, or from one of its processes to another, is left out.
#[derive(Debug)]
pub struct SentBytes(BTreeMap<Ports, Socket>);

impl SentBytes {
    pub fn read(servers: &[Server]) -> anyhow::Result<SentBytes> {
        let mut ss = Command::new("ss");
        ss.args(["--tcp", "--info", "--numeric", "--processes", "--oneline"]);
        ss.args(["state", "established"]);
        let sockets =
            run(&mut ss).map_err(|why| anyhow!("counting sent bytes needs iproute2: {why}"))?;
        let pids: Vec<_> = servers.iter().map(Server::pids).collect();
        Ok(SentBytes::parse(&sockets, &pids))
    }

    /// `pids` has the processes of each server.
    fn parse(lines: &str, pids: &[Vec<u32>]) -> SentBytes {
        let parsed = lines.lines().filter_map(|line| parse_socket(line, pids));
        let mut sockets: BTreeMap<Ports, Socket> = parsed.collect();
        let owners: BTreeMap<Ports, usize> = sockets
            .iter()
            .map(|(ports, socket)| (*ports, socket.server))
            .collect();
        sockets.retain(|&(local, remote), socket| {
            let receiver = owners.get(&(remote, local));
            receiver.is_some_and(|receiver| *receiver != socket.server)
        });
        SentBytes(sockets)
    }

    /// The most bytes that one server has sent since `earlier`. A connection that was closed
    /// meanwhile is not counted.
    pub fn most_since(&self, earlier: &SentBytes) -> u64 {
        let mut sums = BTreeMap::<usize, u64>::new();
        for (ports, socket) in &self.0 {
            let before = earlier.0.get(ports).map_or(0, |it| it.sent_bytes);
            *sums.entry(socket.server).or_default() += socket.sent_bytes.saturating_sub(before);
        }
        sums.into_values().max().unwrap_or(0)
    }
}

/// Returns `None` unless the line is about a socket of a server.
fn parse_socket(line: &str, pids: &[Vec<u32>]) -> Option<(Ports, Socket)> {
    let number_after = |name: &str| -> Option<u64> {
        let (_, rest) = line.split_once(name)?;
        rest.split([' ', ',']).next()?.parse().ok()
    };
    let port = |column: usize| -> Option<u16> {
        let address = line.split_ascii_whitespace().nth(column)?;
        address.rsplit_once(':')?.1.parse().ok()
    };
    let pid = u32::try_from(number_after("pid=")?).ok()?;
    let socket = Socket {
        server: pids.iter().position(|pids| pids.contains(&pid))?,
        // `ss` leaves out a counter that is zero.
        sent_bytes: number_after("bytes_acked:").unwrap_or(0),
    };
    Some(((port(2)?, port(3)?), socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each connection has the pid of its sender, that of its receiver, and the bytes sent.
    fn counters(connections: &[(u32, u32, u64)]) -> SentBytes {
        let mut lines = "Recv-Q Send-Q Local Address:Port Peer Address:Port Process\n".to_owned();
        for (port, (sender, receiver, bytes)) in connections.iter().enumerate() {
            let from = format!("127.0.0.1:{}", 40_000 + port);
            let to = format!("[::ffff:127.0.0.1]:{receiver}");
            lines.push_str(&format!(
                "0 0 {from} {to} users:((\"etcd\",pid={sender},fd=4)) bytes_acked:{bytes} segs_out:3\n\
                 0 0 {to} {from} users:((\"etcd\",pid={receiver},fd=5)) bytes_received:{bytes}\n"
            ));
        }
        SentBytes::parse(&lines, &[vec![10, 11], vec![20], vec![30]])
    }

    #[test]
    fn only_bytes_between_two_servers_are_counted() {
        let earlier = counters(&[(10, 20, 100)]);
        let later = counters(&[
            (10, 20, 150),
            (11, 30, 7),
            (20, 30, 40),
            // To the server's own other process, and to a client.
            (10, 11, 1000),
            (10, 99, 1000),
        ]);
        assert_eq!(later.most_since(&earlier), 50 + 7);
    }
}
