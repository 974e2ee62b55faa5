//! The connections to stock etcd's private sockets: those of clients and peers, and this process's
//! own questions.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use etcd_server::front::listen::{ClientListener, connections_max};
use http::Response;
use journal_client::transport::Io;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, Mode, OFlags, openat, statat};
use rustix::net::{RecvFlags, recv};
use tokio::net::UnixStream;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::ask::{self, StockMemberList, StockMemberStatus};
use super::command::{NOTIFY, PAGES, PEERS};

/// Bytes that a connection buffers in each direction. A TLS record has at most 16 KiB.
const BUFFER_BYTES: usize = 32 << 10;
/// Interval between checks whether etcd has opened a socket.
const OPEN_CHECK_EVERY: Duration = Duration::from_millis(10);
/// The only message that etcd sends to its service manager.
const READY: &[u8] = b"READY=1";

/// The occasion on which etcd is started.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StockStartReason {
    Ordinary,
    /// At the end of a switch or of its abort, when all members start etcd at once.
    AfterPause,
}

/// Access to one process of stock etcd. Cheap to clone.
#[derive(Clone)]
pub struct StockHandle(Arc<Inner>);

struct Inner {
    start: StockStartReason,
    /// The directory of the sockets.
    dir: File,
    /// The sockets that were found there, by name. A socket that is held like this can still be
    /// reached after a cleaner of temporary files has deleted it.
    sockets: Mutex<BTreeMap<String, OwnedFd>>,
    /// etcd's `NOTIFY_SOCKET`. Its message stays in the queue.
    notify: UnixDatagram,
    /// Cancelled when all connections of clients and peers must end.
    closed: CancellationToken,
    /// Connection limits. Each connection uses two file descriptors, so clients get half of all,
    /// and peers an eighth.
    clients: Arc<Semaphore>,
    peers: Arc<Semaphore>,
}

impl StockHandle {
    pub(super) fn new(dir: &Path, start: StockStartReason) -> io::Result<StockHandle> {
        let clients = Arc::new(Semaphore::new(connections_max() / 3));
        let peers = Arc::new(Semaphore::new(connections_max() / 12));
        let dir = File::open(dir)?;
        Ok(StockHandle(Arc::new(Inner {
            notify: UnixDatagram::bind(short_path(&dir, NOTIFY))?,
            dir,
            sockets: Mutex::default(),
            start,
            closed: CancellationToken::new(),
            clients,
            peers,
        })))
    }

    /// Fails until etcd has opened the socket.
    fn path(&self, socket: &str) -> io::Result<PathBuf> {
        let mut sockets = self.0.sockets.lock();
        if !sockets.contains_key(socket) {
            let flags = OFlags::PATH | OFlags::CLOEXEC;
            let held = openat(&self.0.dir, socket, flags, Mode::empty())?;
            sockets.insert(socket.to_owned(), held);
        }
        Ok(format!("/proc/self/fd/{}", sockets[socket].as_raw_fd()).into())
    }

    async fn connect(&self, socket: &str) -> io::Result<UnixStream> {
        UnixStream::connect(self.path(socket)?).await
    }

    /// Whether etcd has ever opened the socket.
    fn has_opened(&self, socket: &str) -> bool {
        self.path(socket).is_ok()
    }

    /// Whether the socket's file is in the directory now.
    pub(super) fn has_file_of(&self, socket: &str) -> bool {
        statat(&self.0.dir, socket, AtFlags::empty()).is_ok()
    }

    /// Whether etcd has finished its start. Until then, SIGTERM kills it instead of stopping it.
    ///
    /// [`StockHandle::health`] does not show this. etcd installs its signal handler only after it
    /// has published its name through Raft, and it repeats a lost proposal only after its request
    /// timeout. It is healthy meanwhile.
    pub fn has_started(&self) -> bool {
        let mut message = [0; READY.len()];
        let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        recv(&self.0.notify, &mut message, flags).is_ok() && message == READY
    }

    /// Whether a pause still lasts, because etcd answers neither peers nor health checks yet. It
    /// opens its pages right after it has begun to answer peers.
    pub(super) fn is_ending_pause(&self) -> bool {
        self.0.start == StockStartReason::AfterPause && !self.has_opened(PAGES)
    }

    pub(super) fn close(&self) {
        self.0.closed.cancel();
    }

    pub fn is_closed(&self) -> bool {
        self.0.closed.is_cancelled()
    }

    /// Accepts clients, and copies their bytes unchanged, so etcd does their TLS and sees their
    /// certificates. Until etcd listens, and at the connection limit, clients wait in the accept
    /// queue.
    pub(super) async fn accept_clients(self, listener: Arc<ClientListener>, socket: String) {
        while !self.has_opened(&socket) {
            sleep(OPEN_CHECK_EVERY).await;
        }
        while let Ok(permit) = self.0.clients.clone().acquire_owned().await {
            let stream = listener.next().await;
            let handle = self.clone();
            let socket = socket.clone();
            self.spawn(async move {
                let _permit = permit;
                handle.copy(stream.bare(), &socket).await
            });
        }
    }

    /// Passes on the peers that the peer port has admitted. At the connection limit, a peer is
    /// closed, and tries again.
    pub(super) async fn accept_peers(self, mut peers: mpsc::Receiver<Box<dyn Io>>) {
        while let Some(peer) = peers.recv().await {
            // The peer is closed, and so takes this member to be down. With the initial corruption
            // check, which kubeadm turns on, each etcd asks the others for a hash before it answers
            // them. So they would wait for each other, for 7 s a peer, and then start without that
            // hash all the same.
            if self.is_ending_pause() {
                continue;
            }
            let handle = self.clone();
            self.spawn(async move {
                let _permit = handle.0.peers.try_acquire().map_err(io::Error::other)?;
                handle.copy(peer, PEERS).await
            });
        }
    }

    fn spawn(&self, connection: impl Future<Output = io::Result<()>> + Send + 'static) {
        let closed = self.0.closed.clone();
        tokio::spawn(async move {
            if let Some(Err(error)) = closed.run_until_cancelled(connection).await {
                tracing::debug!("a connection to stock etcd ended: {error}");
            }
        });
    }

    async fn copy(&self, mut outside: Box<dyn Io>, socket: &str) -> io::Result<()> {
        let mut etcd = self.connect(socket).await?;
        tokio::io::copy_bidirectional_with_sizes(
            &mut outside,
            &mut etcd,
            BUFFER_BYTES,
            BUFFER_BYTES,
        )
        .await
        .map(drop)
    }

    async fn get(&self, socket: &str, path: &str) -> anyhow::Result<Response<Bytes>> {
        let connection = self.connect(socket).await.context("etcd does not listen")?;
        timeout(ask::TIMEOUT, ask::get(connection, path))
            .await
            .context("etcd does not answer")?
    }

    /// One of etcd's health and metrics pages.
    pub async fn page(&self, path: &str) -> anyhow::Result<Response<Bytes>> {
        self.get(PAGES, path).await
    }

    /// Fails unless etcd has a leader, answers a linearizable read, and has no alarm.
    pub async fn health(&self) -> anyhow::Result<()> {
        ask::body_of(self.page("/health").await?).map(drop)
    }

    pub async fn status(&self) -> anyhow::Result<StockMemberStatus> {
        StockMemberStatus::of(self.page("/metrics").await?)
    }

    pub async fn members(&self) -> anyhow::Result<StockMemberList> {
        StockMemberList::of(self.get(PEERS, "/members").await?)
    }
}

/// A path that is short enough for a socket's address, however long the directory's own path is.
fn short_path(dir: &File, socket: &str) -> PathBuf {
    format!("/proc/self/fd/{}/{socket}", dir.as_raw_fd()).into()
}
