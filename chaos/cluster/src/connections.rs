//! The connections that the machines of a deployment have open to each other's nodes.

use std::collections::BTreeMap;
use std::fs;

use journal_client::transport::CHECK_INTERVAL;

use crate::deployment::Deployment;
use crate::eventually::{eventually, let_pass};
use crate::procfs;

/// The state `ESTABLISHED` in /proc/net/tcp.
const ESTABLISHED: &str = "01";

impl Deployment {
    /// Waits until each node and each adapter has both its connections to the nodes of all other
    /// machines. A failover then needs no new one.
    pub async fn wait_connected(&self) -> anyhow::Result<()> {
        for from in self.machines() {
            let callers = 1 + usize::from(self.get(from).is_some());
            for to in self.machines().filter(|to| *to != from) {
                let port = self.node_endpoint(to).port();
                let is_connected = async || {
                    let pids = self.processes_of(from).into_iter();
                    pids.filter(|pid| connections(*pid, port) >= 2).count() >= callers
                };
                let what = format!("machine {from} is connected to machine {to}");
                eventually(&what, is_connected).await?;
            }
        }
        // The kernel shows a connection before its TLS handshake has ended.
        let_pass(2 * CHECK_INTERVAL, "each connection has had a check").await;
        Ok(())
    }

    /// The standalone node, and the supervisor's children.
    fn processes_of(&self, machine: usize) -> Vec<u32> {
        let supervisor = self.get(machine).and_then(|server| server.pid());
        let mut pids = supervisor.map(procfs::children).unwrap_or_default();
        pids.extend(self.nodes().get(machine).and_then(|node| node.pid()));
        pids
    }
}

/// The number of TCP connections from a process to this port.
fn connections(pid: u32, port: u16) -> usize {
    let table = fs::read_to_string(format!("/proc/{pid}/net/tcp")).unwrap_or_default();
    let remote_port = |line: &str| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, _, remote, ESTABLISHED, _, _, _, _, _, inode, ..] = fields[..] else {
            return None;
        };
        let port = u16::from_str_radix(remote.split_once(':')?.1, 16).ok()?;
        Some((format!("socket:[{inode}]"), port))
    };
    let ports: BTreeMap<String, u16> = table.lines().filter_map(remote_port).collect();
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter();
    let targets = files
        .flatten()
        .flatten()
        .flat_map(|it| fs::read_link(it.path()));
    targets
        .filter(|target| ports.get(&*target.to_string_lossy()) == Some(&port))
        .count()
}
