//! The environment that a simulator replaces: disk, network, random numbers, and whether there are
//! threads. Timeouts and measurements use tokio's clock, which can be paused; wall-clock time is
//! only for display, and for a journal's limit by age (`node/clocks.rs`).
//!
//! Other modules must open sockets and draw random numbers through [`NodeEnv`], because a
//! simulation has to be repeatable from its seed.

use std::fmt::{self, Debug};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
pub use journal_service::env::{BlockingMode, WallClock};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng};
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

use crate::state::LEVEL;
use journal_log::disk::Fs;

/// The environment of one server.
#[derive(Debug, Clone)]
pub struct NodeEnv {
    pub fs: Arc<dyn Fs>,
    pub net: Arc<dyn Net>,
    pub rng: Rng,
    pub blocking_mode: BlockingMode,
    pub pace: SimulatedDiskPace,
    /// The time of day that entries are stamped with. No decision may depend on it.
    pub wall_clock: WallClock,
    /// The newest feature level that the node announces. The simulator upgrades a node by raising
    /// it.
    pub level: u32,
    /// How long all members must support a level before it rises by itself.
    pub level_wait: Duration,
}

impl NodeEnv {
    /// The real network and the system's random numbers, with the given disk.
    pub fn production(fs: Arc<dyn Fs>) -> NodeEnv {
        NodeEnv {
            fs,
            net: Arc::new(Tcp),
            rng: Rng::from_system(),
            blocking_mode: BlockingMode::Threads,
            pace: SimulatedDiskPace::default(),
            wall_clock: WallClock::default(),
            level: LEVEL,
            level_wait: journal_service::level::WAIT,
        }
    }

    /// Runs work that may block: on a blocking thread in production, in place in a simulation.
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        match self.blocking_mode {
            BlockingMode::Tasks => work(),
            BlockingMode::Threads => match tokio::task::spawn_blocking(work).await {
                Ok(value) => value,
                Err(error) => match error.try_into_panic() {
                    Ok(panic) => std::panic::resume_unwind(panic),
                    // The runtime is shutting down and has dropped the work. Waiting for ever is
                    // harmless, because the runtime drops the calling task, too.
                    Err(_) => std::future::pending().await,
                },
            },
        }
    }
}

/// The latency of a simulated disk. A log's writer waits for one delay before it executes a write
/// batch, and for another before it reports the completion. The delay may depend on the log's
/// group, because each log has a writer of its own. Not used with threads, because real disks have
/// a latency of their own.
#[derive(Clone)]
pub struct SimulatedDiskPace(Arc<dyn Fn(u64) -> Duration + Send + Sync>);

impl SimulatedDiskPace {
    pub fn new(next: impl Fn(u64) -> Duration + Send + Sync + 'static) -> SimulatedDiskPace {
        SimulatedDiskPace(Arc::new(next))
    }

    pub fn next(&self, group: u64) -> Duration {
        (self.0)(group)
    }
}

impl Default for SimulatedDiskPace {
    /// Zero latency.
    fn default() -> SimulatedDiskPace {
        SimulatedDiskPace::new(|_| Duration::ZERO)
    }
}

impl Debug for SimulatedDiskPace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SimulatedDiskPace")
    }
}

/// A byte stream between two processes.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

pub type BoxedIo = Box<dyn Io>;

/// Sockets. Production uses [`Tcp`]; the simulator has a network of its own.
#[async_trait]
pub trait Net: Debug + Send + Sync + 'static {
    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>>;
    /// Connects to `host:port`.
    async fn connect(&self, address: &str) -> io::Result<BoxedIo>;
}

/// A new connection.
pub struct AcceptedConnection {
    pub io: BoxedIo,
    /// The address of the other end.
    pub address: SocketAddr,
    /// Whether the listener itself has done a TLS handshake, as the peer port of a member of the
    /// program `etcd` does.
    pub has_tls: bool,
    /// The certificate of the other end, if the listener has verified one in that handshake.
    pub certificate: Option<CertificateDer<'static>>,
}

#[async_trait]
pub trait Listener: Send + 'static {
    async fn accept(&mut self) -> io::Result<AcceptedConnection>;
    fn local_address(&self) -> io::Result<SocketAddr>;
}

/// The network of this machine. Every socket is TCP_NODELAY, on both sides.
#[derive(Debug)]
pub struct Tcp;

#[async_trait]
impl Net for Tcp {
    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(journal_client::transport::listen(address).await?))
    }

    async fn connect(&self, address: &str) -> io::Result<BoxedIo> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }
}

#[async_trait]
impl Listener for TcpListener {
    async fn accept(&mut self) -> io::Result<AcceptedConnection> {
        let (stream, peer) = TcpListener::accept(self).await?;
        stream.set_nodelay(true)?;
        let address = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        Ok(AcceptedConnection {
            io: Box::new(stream),
            address,
            has_tls: false,
            certificate: None,
        })
    }

    fn local_address(&self) -> io::Result<SocketAddr> {
        self.local_addr()
    }
}

/// The random number generator that all parts of the server share.
#[derive(Debug, Clone)]
pub struct Rng(Arc<Mutex<StdRng>>);

impl Rng {
    pub fn from_system() -> Rng {
        Rng(Arc::new(Mutex::new(rand::make_rng())))
    }

    /// The same numbers for the same seed.
    pub fn from_seed(seed: u64) -> Rng {
        Rng(Arc::new(Mutex::new(StdRng::seed_from_u64(seed))))
    }

    pub fn next_u64(&self) -> u64 {
        self.0.lock().next_u64()
    }

    pub fn next_u128(&self) -> u128 {
        let mut rng = self.0.lock();
        (u128::from(rng.next_u64()) << 64) | u128::from(rng.next_u64())
    }
}
