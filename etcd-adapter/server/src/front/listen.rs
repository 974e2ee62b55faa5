//! Listeners. Each address has one socket with one accept loop, which distributes the accepted
//! connections among the serving threads (load balancing by queue length, then round robin).
//!
//! A connection stays on one thread for its whole life. Without serving threads, connections stay
//! on the runtime that accepts them. A socket may have been bound by the supervisor. Such a socket
//! outlives this process, and clients that connect during a restart wait in the socket's backlog.
//!
//! Connection limit: clients may use three quarters of the file descriptors. Further clients wait
//! in the backlog, too.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Context;
use etcd_replica::process::liveness::ProcessLivenessMonitor;
use journal_client::transport::{self, Io};
use rustix::net::sockopt;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::connection::{AcceptedStream, ClientFrontend};
use super::passed;
use crate::config::{SocketAddress, Url};
use crate::drain::Drain;

/// Accepted connections that may wait for each serving thread.
const ASSIGNED_MAX: usize = 1024;
/// Delay after a failed accept, because the process may be temporarily out of file descriptors.
pub const ACCEPT_AGAIN: Duration = Duration::from_millis(50);
/// TCP keepalive: the kernel probes a client after this much silence, and repeats the probe at the
/// same interval. A client whose host died is detected within minutes.
const TCP_KEEPALIVE_EVERY: Duration = Duration::from_secs(30);

/// Maximum number of retries if the address is in use. Retrying helps because the previous process
/// on this address may be about to exit.
const BIND_TRIES: u32 = 50;
/// Delay between two attempts to bind.
const BIND_RETRY_EVERY: Duration = Duration::from_millis(100);

/// Maximum number of concurrent client connections: three quarters of the file descriptors, because
/// each connection uses one. The last quarter is reserved for the store, the journal and health
/// checks. Without that reserve, clients could keep the store from opening a file, and the adapter
/// would have to exit. etcd keeps a reserve, too.
pub fn connections_max() -> usize {
    // 1024 is what most systems allow by default.
    let files_max = rlimit::Resource::NOFILE.get_soft().unwrap_or(1024);
    usize::try_from(files_max / 4 * 3)
        .unwrap_or(usize::MAX)
        .min(Semaphore::MAX_PERMITS)
}

/// Listeners that are open already. An adapter that is given these does not bind the client URLs of
/// its configuration, nor the URLs of another [`ListenerRole`] for which it is given a listener.
pub type OpenListeners = Vec<ClientListener>;

/// A bound listener.
pub struct ClientListener {
    socket: Socket,
    /// The URL as the operator wrote it.
    pub url: Url,
    pub role: ListenerRole,
}

/// Who connects to a listener that the supervisor passes to its adapter process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListenerRole {
    Clients,
    Metrics,
    /// The socket is not a listener, but a queue of connections that a member's peer port has
    /// accepted.
    Peers,
}

enum Socket {
    Tcp(TcpListener),
    Unix(UnixListener, SocketFile),
    /// Connections that another process has accepted.
    Passed(passed::PassedSocketReceiver),
    /// Connections that are accepted elsewhere and passed on.
    Given(tokio::sync::Mutex<mpsc::Receiver<Box<dyn Io>>>),
}

/// The path of a Unix socket. Dropping this value deletes the file if this process bound the
/// socket.
struct SocketFile {
    path: PathBuf,
    ours: bool,
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if self.ours {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

impl ClientListener {
    fn new(socket: Socket, url: Url) -> ClientListener {
        ClientListener {
            socket,
            url,
            role: ListenerRole::Clients,
        }
    }

    /// Binds all addresses of these URLs. An address that is named with TLS and without gets one
    /// listener, which has the URL with TLS.
    pub async fn open_all(urls: &[Url]) -> anyhow::Result<Vec<ClientListener>> {
        let mut listeners = Vec::new();
        for url in urls.iter().filter(|url| url.tls || !url.is_shared_in(urls)) {
            let mut tries = 0;
            listeners.extend(loop {
                match ClientListener::open(url).await {
                    Err(error)
                        if error.kind() == io::ErrorKind::AddrInUse && tries < BIND_TRIES =>
                    {
                        tries += 1;
                        tokio::time::sleep(BIND_RETRY_EVERY).await;
                    }
                    opened => {
                        break opened.with_context(|| format!("cannot listen on {}", url.text))?;
                    }
                }
            });
        }
        Ok(listeners)
    }

    /// Binds all addresses of one URL.
    async fn open(url: &Url) -> io::Result<Vec<ClientListener>> {
        match &url.place {
            SocketAddress::Tcp(_) => {
                let mut listeners = Vec::new();
                let mut failed = None;
                // Resolve names on a blocking thread, because DNS may take long.
                let own = url.clone();
                let addresses = tokio::task::spawn_blocking(move || own.sockets()).await??;
                for address in addresses {
                    match transport::listen(address).await {
                        Ok(listener) => {
                            listeners.push(ClientListener::new(Socket::Tcp(listener), url.clone()))
                        }
                        // Skip this address, because `localhost` may resolve to `::1` on a machine
                        // without IPv6. Fail only if no address can be bound.
                        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                            failed = Some(error)
                        }
                        Err(error) => return Err(error),
                    }
                }
                match (listeners.is_empty(), failed) {
                    (true, Some(error)) => Err(error),
                    (true, None) => Err(io::Error::new(
                        io::ErrorKind::NotFound,
                        "the host name resolves to no address",
                    )),
                    (false, _) => Ok(listeners),
                }
            }
            SocketAddress::Unix(path) => {
                remove_stale_socket(path)?;
                let listener = UnixListener::bind(path)?;
                let file = SocketFile {
                    path: path.clone(),
                    ours: true,
                };
                etcd_replica::process::private_files::restore_socket_mode(path)?;
                Ok(vec![ClientListener::new(
                    Socket::Unix(listener, file),
                    url.clone(),
                )])
            }
        }
    }

    /// A listener whose socket another process has bound and keeps open.
    pub fn inherited(socket: OwnedFd, url: Url, role: ListenerRole) -> io::Result<ClientListener> {
        let socket = match &url.place {
            _ if role == ListenerRole::Peers => {
                Socket::Passed(passed::PassedSocketReceiver::new(socket)?)
            }
            SocketAddress::Tcp(_) => Socket::Tcp(TcpListener::from_std(socket.into())?),
            SocketAddress::Unix(path) => Socket::Unix(
                UnixListener::from_std(socket.into())?,
                SocketFile {
                    path: path.clone(),
                    ours: false,
                },
            ),
        };
        Ok(ClientListener { socket, url, role })
    }

    /// The descriptor that another process needs to accept on the same socket.
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        match &self.socket {
            Socket::Tcp(listener) => Some(listener.as_fd()),
            Socket::Unix(listener, _) => Some(listener.as_fd()),
            Socket::Passed(queue) => Some(queue.as_fd()),
            Socket::Given(_) => None,
        }
    }

    /// A listener for connections that are accepted elsewhere, for example by a simulated network.
    /// These connections cannot move to another thread, so use this listener only without serving
    /// threads.
    pub fn given(connections: mpsc::Receiver<Box<dyn Io>>, url: Url) -> ClientListener {
        ClientListener::new(Socket::Given(tokio::sync::Mutex::new(connections)), url)
    }

    /// The address that clients can connect to. It has the actual port, even if port 0 was
    /// configured.
    pub fn address(&self) -> String {
        match &self.socket {
            Socket::Tcp(listener) => listener
                .local_addr()
                .map(|at| at.to_string())
                .unwrap_or_default(),
            Socket::Unix(_, file) => file.path.display().to_string(),
            Socket::Passed(_) | Socket::Given(_) => self.url.text.clone(),
        }
    }

    /// Accepts connections until the drain begins.
    pub async fn serve(
        self: Arc<ClientListener>,
        front: ClientFrontend,
        threads: Arc<ServingThreads>,
        drain: Drain,
    ) {
        // The connection limit does not apply to a listener that serves only health checks and
        // metrics, which has a limit of its own.
        let is_limited = front.services.is_some();
        loop {
            let accepted = async {
                let permit = if is_limited {
                    threads.permit().await
                } else {
                    None
                };
                (self.next().await, permit)
            };
            tokio::select! {
                biased;
                () = drain.leaving().cancelled() => return,
                (stream, permit) = accepted => threads.assign((stream, permit), front.clone(), drain.clone()).await,
            }
        }
    }

    /// Refuses TCP connections from now on, also those in the accept queue, and in all processes
    /// that share the socket.
    pub fn refuse(&self) {
        if let Socket::Tcp(listener) = &self.socket {
            // After an error, clients wait until the socket is closed.
            let _ = rustix::net::shutdown(listener, rustix::net::Shutdown::Read);
        }
    }

    /// Accepts the next connection. Logs and retries after errors.
    pub async fn next(&self) -> AcceptedStream {
        loop {
            match self.accept().await {
                Ok(stream) => return stream,
                // The socket no longer listens, see `refuse`.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    std::future::pending().await
                }
                Err(error) => {
                    tracing::warn!("cannot accept on {}: {error}", self.url.text);
                    tokio::time::sleep(ACCEPT_AGAIN).await;
                }
            }
        }
    }

    async fn accept(&self) -> io::Result<AcceptedStream> {
        match &self.socket {
            Socket::Tcp(listener) => {
                let (stream, _) = listener.accept().await?;
                prepare(&stream)?;
                Ok(AcceptedStream::Tcp(stream))
            }
            Socket::Unix(listener, _) => Ok(AcceptedStream::Unix(listener.accept().await?.0)),
            Socket::Passed(queue) => Ok(queue.next().await?.0),
            Socket::Given(connections) => match connections.lock().await.recv().await {
                Some(connection) => Ok(AcceptedStream::Given(connection)),
                None => std::future::pending().await,
            },
        }
    }
}

fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, TCP_KEEPALIVE_EVERY)?;
    Ok(sockopt::set_tcp_keepintvl(stream, TCP_KEEPALIVE_EVERY)?)
}

/// Deletes the socket file of a process that has died, because the file would block the path
/// forever.
fn remove_stale_socket(path: &Path) -> io::Result<()> {
    match std::fs::symlink_metadata(path) {
        Ok(file) if file.file_type().is_socket() => {
            match std::os::unix::net::UnixStream::connect(path) {
                Ok(_) => Err(io::Error::new(
                    io::ErrorKind::AddrInUse,
                    "another process listens there",
                )),
                Err(_) => std::fs::remove_file(path),
            }
        }
        Ok(_) => Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            "the path exists and is not a socket",
        )),
        Err(_) => Ok(()),
    }
}

/// The connections that one runtime serves.
#[derive(Default)]
struct Connections(TaskTracker);

impl Connections {
    fn spawn(
        &self,
        (stream, permit): Limited<AcceptedStream>,
        front: ClientFrontend,
        drain: Drain,
    ) {
        self.0.spawn(async move {
            front.serve(stream, drain).await;
            drop(permit);
        });
    }

    /// Returns once all connections have ended.
    async fn finish(&self) {
        self.0.close();
        self.0.wait().await;
    }
}

/// A connection with its permit, if it counts towards the limit.
type Limited<S> = (S, Option<OwnedSemaphorePermit>);

type AssignedConnection = (Limited<std_stream::Stream>, ClientFrontend, Drain);

/// The threads that serve connections, and their queues of accepted connections.
pub struct ServingThreads {
    queues: Vec<mpsc::Sender<AssignedConnection>>,
    next: AtomicUsize,
    /// Connections that stay on the runtime that accepted them. Used only if there are no serving
    /// threads.
    own: Connections,
    /// One permit for each additional connection that clients may open.
    permits: Arc<Semaphore>,
    /// Whether the warning about the connection limit has been logged.
    is_full: AtomicBool,
    handles: parking_lot::Mutex<Vec<JoinHandle<()>>>,
    stop: CancellationToken,
}

impl ServingThreads {
    pub fn start(
        count: usize,
        grace: Duration,
        liveness: &ProcessLivenessMonitor,
    ) -> io::Result<ServingThreads> {
        let stop = CancellationToken::new();
        let mut queues = Vec::new();
        let mut handles = Vec::new();
        for number in 0..count {
            let (queue, inbox) = mpsc::channel(ASSIGNED_MAX);
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime.spawn(liveness.clone().watch(format!("serve-{number}")));
            runtime.spawn(journal_service::env::keep_blocking_thread());
            let stop = stop.clone();
            let thread = std::thread::Builder::new()
                .name(format!("serve-{number}"))
                .spawn(move || {
                    runtime.block_on(serve_assigned(inbox, stop, grace));
                    runtime.shutdown_background();
                })?;
            queues.push(queue);
            handles.push(thread);
        }
        Ok(ServingThreads {
            queues,
            next: AtomicUsize::new(0),
            own: Connections::default(),
            permits: Arc::new(Semaphore::new(connections_max())),
            is_full: AtomicBool::new(false),
            handles: parking_lot::Mutex::new(handles),
            stop,
        })
    }

    /// Waits up to `grace` until all connections have ended. Call it once their drain is over.
    pub async fn finish(&self, grace: Duration) {
        self.stop.cancel();
        let _ = tokio::time::timeout(grace, self.own.finish()).await;
        let handles = std::mem::take(&mut *self.handles.lock());
        if handles.is_empty() {
            return;
        }
        let joined = tokio::task::spawn_blocking(move || {
            handles.into_iter().for_each(|thread| drop(thread.join()))
        });
        let _ = tokio::time::timeout(grace + ACCEPT_AGAIN, joined).await;
    }

    /// Waits until clients may have another connection.
    async fn permit(&self) -> Option<OwnedSemaphorePermit> {
        if self.permits.available_permits() == 0 && !self.is_full.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "connection limit reached (3/4 of the open-file limit), further clients wait"
            );
        }
        // An error would mean that the semaphore is closed, which it never is.
        self.permits.clone().acquire_owned().await.ok()
    }

    async fn assign(
        &self,
        (stream, permit): Limited<AcceptedStream>,
        front: ClientFrontend,
        drain: Drain,
    ) {
        if self.queues.is_empty() {
            return self.own.spawn((stream, permit), front, drain);
        }
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        // A tokio socket works only with the runtime that registered it. So turn it into a plain
        // socket here, and let the serving thread register it with its own runtime.
        let mut assigned = match std_stream::Stream::of(stream) {
            Ok(bare) => ((bare, permit), front, drain),
            Err(error) => {
                return tracing::warn!("cannot move a connection to a serving thread: {error}");
            }
        };
        // Backpressure: while all queues are full, further clients wait in the socket's backlog.
        while let Err(TrySendError::Full(refused)) =
            least_busy(&self.queues, turn).try_send(assigned)
        {
            assigned = refused;
            tokio::time::sleep(ACCEPT_AGAIN).await;
        }
    }
}

/// The shortest of the threads' queues. Ties are broken round robin, starting at `turn`. A thread
/// that hangs does not empty its queue, so new clients go to the other threads.
fn least_busy<T>(queues: &[mpsc::Sender<T>], turn: usize) -> &mpsc::Sender<T> {
    let in_turn = (0..queues.len()).map(|step| &queues[(turn + step) % queues.len()]);
    in_turn
        .min_by_key(|queue| queue.max_capacity() - queue.capacity())
        .expect("there are threads")
}

async fn serve_assigned(
    mut inbox: mpsc::Receiver<AssignedConnection>,
    stop: CancellationToken,
    grace: Duration,
) {
    let connections = Connections::default();
    loop {
        let assigned = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            assigned = inbox.recv() => assigned,
        };
        let Some(((bare, permit), front, drain)) = assigned else {
            break;
        };
        match bare.registered() {
            Ok(stream) => connections.spawn((stream, permit), front, drain),
            Err(error) => tracing::warn!("cannot move a connection to a serving thread: {error}"),
        }
    }
    let _ = tokio::time::timeout(grace, connections.finish()).await;
}

/// Sockets that are deregistered from one runtime in order to move to another.
mod std_stream {
    use std::io;

    pub enum Stream {
        Tcp(std::net::TcpStream),
        Unix(std::os::unix::net::UnixStream),
    }

    impl Stream {
        pub fn of(stream: super::AcceptedStream) -> io::Result<Stream> {
            Ok(match stream {
                super::AcceptedStream::Tcp(stream) => Stream::Tcp(stream.into_std()?),
                super::AcceptedStream::Unix(stream) => Stream::Unix(stream.into_std()?),
                super::AcceptedStream::Given(_) => {
                    return Err(io::Error::other("the stream has no file descriptor"));
                }
            })
        }

        pub fn registered(self) -> io::Result<super::AcceptedStream> {
            Ok(match self {
                Stream::Tcp(stream) => {
                    super::AcceptedStream::Tcp(tokio::net::TcpStream::from_std(stream)?)
                }
                Stream::Unix(stream) => {
                    super::AcceptedStream::Unix(tokio::net::UnixStream::from_std(stream)?)
                }
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_hangs_is_assigned_only_one_client() {
        let (queues, mut inboxes): (Vec<_>, Vec<_>) =
            (0..3).map(|_| mpsc::channel(ASSIGNED_MAX)).unzip();
        let mut assigned = [0; 3];
        for turn in 0..300 {
            least_busy(&queues, turn).try_send(turn).unwrap();
            for (at, inbox) in inboxes.iter_mut().enumerate() {
                assigned[at] += usize::from(at != 1 && inbox.try_recv().is_ok());
            }
        }
        assert_eq!(inboxes[1].len(), 1);
        assert!(assigned[0] >= 100 && assigned[2] >= 100, "{assigned:?}");
    }

    #[tokio::test]
    async fn a_client_whose_host_died_silently_is_detected() {
        let url = Url {
            text: "http://127.0.0.1:0".into(),
            tls: false,
            place: SocketAddress::Tcp("127.0.0.1:0".into()),
        };
        let listener = ClientListener::open(&url).await.unwrap().remove(0);
        let (_client, accepted) =
            tokio::join!(TcpStream::connect(listener.address()), listener.accept());
        let Ok(AcceptedStream::Tcp(accepted)) = accepted else {
            panic!("expected a TCP stream")
        };
        assert!(sockopt::socket_keepalive(&accepted).unwrap());
        assert_eq!(
            sockopt::tcp_keepidle(&accepted).unwrap(),
            TCP_KEEPALIVE_EVERY
        );
    }

    #[tokio::test]
    async fn a_wildcard_accepts_ipv4_and_ipv6() {
        let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
        for url in ["http://0.0.0.0:0", "http://[::]:0"] {
            let listener = ClientListener::open(&crate::config::url(url).unwrap())
                .await
                .unwrap()
                .remove(0);
            let port = listener
                .address()
                .parse::<std::net::SocketAddr>()
                .unwrap()
                .port();
            for host in ["127.0.0.1"].into_iter().chain(has_ipv6.then_some("::1")) {
                let _client = TcpStream::connect((host, port)).await.unwrap();
                assert_eq!(listener.next().await.address(), host.parse().ok(), "{url}");
            }
        }
    }
}
