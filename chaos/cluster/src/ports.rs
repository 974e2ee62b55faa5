//! Assigns ports, so that several clusters can run on one machine at the same time, and each keeps
//! its ports when nodes restart.
//!
//! The ports are below the range from which the kernel picks ports for outgoing connections. If a
//! node's port were in that range, the kernel could give it to another program while the node
//! restarts.

use std::io;
use std::net::Ipv4Addr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

use tokio::net::TcpSocket;

/// Ports per node or server. Each listens on the first few of its ports.
pub const PER_NODE: u16 = 10;
/// Nodes per block of ports.
pub const NODES_MAX: u16 = 10;

const FIRST: u16 = 10_000;
const BLOCK: u16 = PER_NODE * NODES_MAX;
const BLOCKS: u16 = 200;

/// A block of a hundred ports, reserved until this is dropped.
#[derive(Debug)]
pub struct Ports {
    first: u16,
    blocks: u16,
    /// The reservations: abstract Unix sockets that are named after the blocks. The kernel releases
    /// a name when this process ends, even after a crash.
    _claims: Vec<UnixListener>,
}

impl Ports {
    /// Reserves a block that no other cluster on this machine uses, and whose ports are free.
    pub fn claim() -> io::Result<Ports> {
        Ports::claim_blocks(1)
    }

    /// Like `claim`, and also reserves the blocks that follow, up to `count` in all.
    pub(crate) fn claim_blocks(count: u16) -> io::Result<Ports> {
        // Each process begins its search at a different block, so that collisions are rare.
        let begin = (std::process::id() % u32::from(BLOCKS)) as u16;
        let blocks = (0..BLOCKS).map(|step| (begin + step) % BLOCKS);
        for block in blocks.filter(|block| block + count <= BLOCKS) {
            let first = FIRST + block * BLOCK;
            let claims = (0..count).map(|next| claim_block(first + next * BLOCK));
            if let Some(_claims) = claims.collect() {
                return Ok(Ports {
                    first,
                    blocks: count,
                    _claims,
                });
            }
        }
        Err(io::Error::new(
            io::ErrorKind::AddrInUse,
            "no block of a hundred free ports between 10000 and 30000",
        ))
    }

    /// Uses the ports from `first` on, without reserving them.
    pub fn at(first: u16) -> Ports {
        Ports {
            first,
            blocks: 1,
            _claims: Vec::new(),
        }
    }

    pub fn first(&self) -> u16 {
        self.first
    }

    /// Returns the port with index `which` among the ports of node `node`. Both are counted from 0.
    pub fn of(&self, node: usize, which: u16) -> u16 {
        let nodes_max = usize::from(self.blocks * NODES_MAX);
        assert!(node < nodes_max, "these ports serve {nodes_max} nodes");
        assert!(which < PER_NODE, "a node has {PER_NODE} ports");
        self.first + node as u16 * PER_NODE + which
    }
}

fn claim_block(first: u16) -> Option<UnixListener> {
    let name = SocketAddr::from_abstract_name(format!("journal-chaos-ports-{first}")).ok()?;
    let claim = UnixListener::bind_addr(&name).ok()?;
    (first..first + BLOCK).all(is_free).then_some(claim)
}

/// A port on the loopback address.
pub(crate) fn local(port: u16) -> std::net::SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Whether a server could listen on the port now.
///
/// The probe binds, and never listens. A child that another thread is just starting keeps a copy
/// of the probe until its `exec`, and a listening copy would block the port for that long. With
/// `SO_REUSEADDR`, which all servers set, only a listening socket blocks a port.
pub fn is_free(port: u16) -> bool {
    let probe = || {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(local(port))
    };
    probe().is_ok()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::process::Command;

    use super::*;
    use crate::Process;

    #[test]
    fn a_port_with_a_listener_is_not_free() {
        let ports = Ports::claim().unwrap();
        let _listener = TcpListener::bind(local(ports.first())).unwrap();
        assert!(!is_free(ports.first()));
    }

    #[test]
    fn a_probe_blocks_no_port_while_programs_start() {
        let ports = Ports::claim().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let start_programs = || {
            for _ in 0..200 {
                Process::spawn(Command::new("true"), &dir.path().join("log")).unwrap();
            }
        };
        std::thread::scope(|scope| {
            let starter = scope.spawn(start_programs);
            while !starter.is_finished() {
                assert!(is_free(ports.first()));
            }
        });
    }

    #[test]
    fn two_clusters_never_share_a_port() {
        let one = Ports::claim().unwrap();
        let two = Ports::claim().unwrap();
        assert!(one.first().abs_diff(two.first()) >= BLOCK);
    }
}
