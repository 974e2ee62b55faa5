//! Delays and partitions between zones, in user space. Each server stands in a zone of its own,
//! behind a [`Border`].
//!
//! A border uses threads, because tokio's timers round up to a millisecond, which is much of a
//! delay between zones.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};

use crate::procfs;

/// Chunks in flight in one direction of a connection.
const CHUNKS: usize = 1024;
const CHUNK_BYTES: usize = 64 << 10;

/// Listens at a server's public address, and forwards to the server. Connections from outside the
/// zone are delayed.
#[derive(Debug)]
pub struct Border {
    address: SocketAddr,
    residents: Arc<Mutex<Vec<u32>>>,
    gate: Arc<Gate>,
    closed: Arc<AtomicBool>,
}

/// The connections that a border holds during a partition, by the processes that have opened them.
/// A process stands for its children, too.
#[derive(Debug)]
pub enum Barrier {
    Only(Vec<u32>),
    AllBut(Vec<u32>),
}

#[derive(Debug, Default)]
struct Gate {
    barrier: Mutex<Option<Arc<Barrier>>>,
    changed: Condvar,
}

/// One connection through a border.
struct Crossing {
    from: SocketAddr,
    to: SocketAddr,
    gate: Arc<Gate>,
    /// The last barrier that lets this connection pass. It saves a slow lookup for each chunk.
    passed: Mutex<Option<Arc<Barrier>>>,
}

impl Crossing {
    /// Waits while a barrier holds this connection.
    fn pass(&self) {
        let mut passed = self.passed.lock();
        loop {
            let Some(barrier) = self.gate.barrier.lock().clone() else {
                return;
            };
            let is_same = |other: &mut Option<Arc<Barrier>>| {
                other.as_ref().is_some_and(|it| Arc::ptr_eq(it, &barrier))
            };
            if is_same(&mut passed) {
                return;
            }
            let is_held = match &*barrier {
                Barrier::Only(pids) => is_from(pids, self.from, self.to),
                Barrier::AllBut(pids) => !is_from(pids, self.from, self.to),
            };
            if is_held {
                let mut current = self.gate.barrier.lock();
                self.gate.changed.wait_while(&mut current, is_same);
            } else {
                *passed = Some(barrier);
            }
        }
    }
}

/// One end of a connection, which gets no bytes while a barrier holds the connection.
struct Gated(TcpStream, Arc<Crossing>);

impl Write for Gated {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1.pass();
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl Border {
    pub fn start(
        address: SocketAddr,
        server: SocketAddr,
        round_trip: Duration,
    ) -> io::Result<Border> {
        // Without sock_diag, every connection would silently count as one from another zone.
        open_sock_diag()?;
        let listener = TcpListener::bind(address)?;
        let border = Border {
            address,
            residents: Arc::default(),
            gate: Arc::default(),
            closed: Arc::default(),
        };
        let residents = border.residents.clone();
        let gate = border.gate.clone();
        let closed = border.closed.clone();
        thread::spawn(move || {
            for client in listener
                .incoming()
                .take_while(|_| !closed.load(Ordering::Relaxed))
                .flatten()
            {
                let residents = residents.lock().clone();
                let gate = gate.clone();
                // A failure closes the connection, and the client tries again.
                thread::spawn(move || {
                    // Connect first, so that a client learns of a dead server without waiting for
                    // the lookup.
                    let server = TcpStream::connect(server)?;
                    let from = client.peer_addr()?;
                    let is_near = round_trip.is_zero() || is_from(&residents, from, address);
                    let crossing = Crossing {
                        from,
                        to: address,
                        gate,
                        passed: Mutex::default(),
                    };
                    forward(
                        client,
                        server,
                        Arc::new(crossing),
                        if is_near {
                            Duration::ZERO
                        } else {
                            round_trip / 2
                        },
                    )
                });
            }
        });
        Ok(border)
    }

    /// Puts a process and its children into this zone. Their new connections are not delayed.
    pub fn admit(&self, pid: u32) {
        self.residents.lock().push(pid);
    }

    /// Sets or lifts the barrier, for open connections and for new ones. Held bytes arrive when it
    /// is lifted, as they do when TCP retransmits them after a partition.
    pub fn set_barrier(&self, barrier: Option<Barrier>) {
        *self.gate.barrier.lock() = barrier.map(Arc::new);
        self.gate.changed.notify_all();
    }
}

impl Drop for Border {
    fn drop(&mut self) {
        self.closed.store(true, Ordering::Relaxed);
        self.set_barrier(None);
        // Wakes the thread that accepts.
        drop(TcpStream::connect(self.address));
    }
}

/// Whether one of these processes, or a child of one, has opened the connection.
fn is_from(pids: &[u32], from: SocketAddr, to: SocketAddr) -> bool {
    let Ok(name) = socket_name(from, to) else {
        return false;
    };
    let processes = pids
        .iter()
        .flat_map(|pid| procfs::children(*pid).into_iter().chain([*pid]));
    let mut files = processes
        .filter_map(|pid| std::fs::read_dir(format!("/proc/{pid}/fd")).ok())
        .flatten()
        .flatten();
    files.any(|file| {
        file.path()
            .read_link()
            .is_ok_and(|target| target.as_os_str() == &*name)
    })
}

/// The name under which a process lists its end of a connection among its files. Fails if that end
/// is gone.
///
/// This asks the kernel for one socket, as sock_diag(7) describes. `/proc/net/tcp` would not do on
/// a busy machine: a slow lookup makes clients connect again, which lengthens that table.
fn socket_name(from: SocketAddr, to: SocketAddr) -> io::Result<String> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const REQUEST_BYTES: u32 = 72;
    /// The offset of `idiag_inode` in the answer. An error message has another type.
    const INODE_AT: usize = 84;

    // `nlmsghdr`: length, type, flags, and zeros for the sequence number and the sender.
    let mut request = REQUEST_BYTES.to_ne_bytes().to_vec();
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
    request.extend([0; 8]);
    // `inet_diag_req_v2`: TCP in any state, the ports and addresses, any interface, and no cookie.
    request.extend([libc::AF_INET as u8, libc::IPPROTO_TCP as u8, 0, 0]);
    request.extend([0xff; 4]);
    request.extend(from.port().to_be_bytes());
    request.extend(to.port().to_be_bytes());
    for address in [from, to] {
        let IpAddr::V4(ip) = address.ip() else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        request.extend(ip.octets());
        request.extend([0; 12]);
    }
    request.extend([0; 4]);
    request.extend([0xff; 8]);

    let mut kernel = open_sock_diag()?;
    kernel.write_all(&request)?;
    let mut answer = [0; 512];
    let length = kernel.read(&mut answer)?;
    match answer[..length].get(INODE_AT..INODE_AT + 4) {
        Some(&[a, b, c, d]) if answer[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes() => {
            Ok(format!("socket:[{}]", u32::from_ne_bytes([a, b, c, d])))
        }
        _ => Err(io::ErrorKind::NotFound.into()),
    }
}

fn open_sock_diag() -> io::Result<File> {
    let socket = socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )?;
    Ok(socket.into())
}

fn forward(
    client: TcpStream,
    server: TcpStream,
    crossing: Arc<Crossing>,
    delay: Duration,
) -> io::Result<()> {
    for (from, to) in [(&client, &server), (&server, &client)] {
        to.set_nodelay(true)?;
        let mut from = from.try_clone()?;
        let mut to = Gated(to.try_clone()?, crossing.clone());
        thread::spawn(move || {
            drop(if delay.is_zero() {
                io::copy(&mut from, &mut to).map(drop)
            } else {
                delayed(from, &mut to, delay)
            });
            // A barrier also holds the end of the stream.
            to.1.pass();
            to.0.shutdown(Shutdown::Both)
        });
    }
    Ok(())
}

fn delayed(mut from: TcpStream, to: &mut Gated, delay: Duration) -> io::Result<()> {
    let (sender, chunks) = mpsc::sync_channel(CHUNKS);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer)
            && sender
                .send((Instant::now() + delay, buffer[..length].to_vec()))
                .is_ok()
        {}
    });
    for (due, chunk) in chunks {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        to.write_all(&chunk)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ports::{Ports, local};

    #[test]
    fn only_a_connection_from_another_zone_is_delayed() {
        let ports = Ports::claim().unwrap();
        let round_trip = Duration::from_millis(50);
        let server = TcpListener::bind(local(ports.of(0, 1))).unwrap();
        let _border = Border::start(
            local(ports.of(0, 0)),
            server.local_addr().unwrap(),
            round_trip,
        )
        .unwrap();
        let mut client = TcpStream::connect(local(ports.of(0, 0))).unwrap();
        let began = Instant::now();
        client.write_all(b"?").unwrap();
        let (mut accepted, _) = server.accept().unwrap();
        accepted.read_exact(&mut [0]).unwrap();
        accepted.write_all(b"!").unwrap();
        client.read_exact(&mut [0]).unwrap();
        assert!(began.elapsed() >= round_trip);
        assert!(is_from(
            &[std::process::id()],
            client.local_addr().unwrap(),
            client.peer_addr().unwrap()
        ));
        assert!(!is_from(
            &[u32::MAX],
            client.local_addr().unwrap(),
            client.peer_addr().unwrap()
        ));
    }
}
