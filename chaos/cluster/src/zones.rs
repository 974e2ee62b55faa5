//! Delays between zones, in user space. Each server stands in a zone of its own, behind a
//! [`Border`].
//!
//! A border uses threads, because tokio's timers round up to a millisecond, which is much of a
//! delay between zones.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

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
    closed: Arc<AtomicBool>,
}

impl Border {
    pub fn start(
        address: SocketAddr,
        server: SocketAddr,
        round_trip: Duration,
    ) -> io::Result<Border> {
        let listener = TcpListener::bind(address)?;
        let border = Border {
            address,
            residents: Arc::default(),
            closed: Arc::default(),
        };
        let residents = border.residents.clone();
        let closed = border.closed.clone();
        thread::spawn(move || {
            for client in listener
                .incoming()
                .take_while(|_| !closed.load(Ordering::Relaxed))
                .flatten()
            {
                let residents = residents.lock().clone();
                // A failure closes the connection, and the client tries again.
                thread::spawn(move || {
                    // Connect first, so that a client learns of a dead server without waiting for
                    // the lookup.
                    let server = TcpStream::connect(server)?;
                    let is_resident = is_from(&residents, client.peer_addr()?, address);
                    forward(
                        client,
                        server,
                        if is_resident {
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
}

impl Drop for Border {
    fn drop(&mut self) {
        self.closed.store(true, Ordering::Relaxed);
        // Wakes the thread that accepts.
        drop(TcpStream::connect(self.address));
    }
}

/// Whether one of these processes, or a child of one, has opened the connection.
fn is_from(pids: &[u32], from: SocketAddr, to: SocketAddr) -> bool {
    // The kernel's table skips rows if it changes while it is read.
    let Some(name) = (0..10)
        .filter(|_| !pids.is_empty())
        .find_map(|_| socket_name(from, to))
    else {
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

/// The name under which a process lists its end of a connection among its files.
fn socket_name(from: SocketAddr, to: SocketAddr) -> Option<String> {
    let [from, to] = [from, to].map(|address| format!(":{:04X}", address.port()));
    let table = std::fs::read_to_string("/proc/net/tcp").ok()?;
    let mut rows = table
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    let row = rows.find(|row| row.len() > 9 && row[1].ends_with(&from) && row[2].ends_with(&to))?;
    Some(format!("socket:[{}]", row[9]))
}

fn forward(client: TcpStream, server: TcpStream, delay: Duration) -> io::Result<()> {
    for (from, to) in [(&client, &server), (&server, &client)] {
        to.set_nodelay(true)?;
        let mut from = from.try_clone()?;
        let mut to = to.try_clone()?;
        thread::spawn(move || {
            drop(if delay.is_zero() {
                io::copy(&mut from, &mut to).map(drop)
            } else {
                delayed(from, &to, delay)
            });
            to.shutdown(Shutdown::Both)
        });
    }
    Ok(())
}

fn delayed(mut from: TcpStream, mut to: &TcpStream, delay: Duration) -> io::Result<()> {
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
