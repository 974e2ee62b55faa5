//! How bytes reach a node. Nothing else in this crate opens a socket.
//!
//! [`Connector`] is the interface for opening connections: [`TcpConnector`] is TCP with or without
//! TLS, and a simulator provides another implementation. [`channel`] puts HTTP/2 on top, with the
//! settings that all connections of this project share: no Nagle delay, keep-alive pings, and
//! flow-control windows that bound the bytes in flight to a slow reader. All servers bind their TCP
//! sockets with [`listen`]. Host names go through the [resolver](crate::resolver).
//!
//! The kernel tells a dead path from a slow process, because the kernel of a starved or frozen
//! process still acknowledges packets. So only TCP has short timeouts. Whatever needs the peer's
//! process, such as a TLS handshake or the answer to a ping, may take [`LONG_DEADLINE`].

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream, ToSocketAddrs};
use tokio::time::Instant;
use tonic::transport::Endpoint;

use crate::LONG_DEADLINE;
pub use crate::channel::Channel;
use crate::resolver::HOSTS;
use crate::tls::{
    CertificateRole, CertificateStatus, PresentsCertificate, ReadAheadConnection, Reloading,
    TlsError, TlsFiles,
};

/// TCP user timeout of a connection to a node: the connection is closed if the node's kernel
/// acknowledges nothing for this long. That allows three retransmissions of a lost packet.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(2);
/// The TCP user timeout of [`TcpConnector::patient`].
const PATIENT_USER_TIMEOUT: Duration = Duration::from_secs(15);

/// Interval at which nodes and their clients check that each of their connections is open, and
/// leads to its node. An idle connection also gets a ping after this time.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The largest HTTP/2 frame that nodes and their clients accept. Each frame costs its sender a
/// system call. With its header of 9 bytes, this one just fills rustls's buffer for sending.
pub const FRAME_BYTES: u32 = (64 << 10) - 9;

/// A connection: bytes in, bytes out.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// Makes connections to nodes.
#[async_trait]
pub trait Connector: Send + Sync + 'static {
    /// Connects to `address` (`host:port`). The connection must be ready for HTTP/2: a connector
    /// that encrypts does the handshake here.
    async fn connect(&self, address: &str) -> io::Result<Box<dyn Io>>;

    /// Wraps the task that reads and writes one connection of a [`channel`], for example to run it
    /// on another thread. The tasks of calls do not pass through here.
    fn drive(&self, connection: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        connection
    }
}

/// Connects over TCP, with TLS if certificates are configured. Without certificates, it connects
/// only to this machine, unless plaintext was explicitly enabled.
pub struct TcpConnector {
    security: Security,
    local_address: Option<IpAddr>,
    user_timeout: Duration,
}

enum Security {
    Tls(Arc<Reloading<ClientConfig>>),
    Plaintext,
    PlaintextOnLoopback,
}

impl TcpConnector {
    /// Connects to nodes. With `tls`, every connection is encrypted, both sides present
    /// certificates, and the server must have the [`CertificateRole`] of a node. Without it, only
    /// loopback addresses are allowed, unless `plaintext` is set.
    pub fn new(tls: Option<TlsFiles>, plaintext: bool) -> Result<Self, TlsError> {
        TcpConnector::to(CertificateRole::Node, tls, plaintext)
    }

    /// Like [`TcpConnector::new`], for servers with this role.
    pub fn to(
        role: CertificateRole,
        tls: Option<TlsFiles>,
        plaintext: bool,
    ) -> Result<Self, TlsError> {
        let user_timeout = match role {
            CertificateRole::Node | CertificateRole::Listed(_) => TCP_USER_TIMEOUT,
            CertificateRole::Adapter => PATIENT_USER_TIMEOUT,
        };
        let security = match (tls, plaintext) {
            (Some(tls), _) => Security::Tls(Arc::new(Reloading::new(tls, move |tls| {
                tls.client_config(role.clone())
            })?)),
            (None, true) => Security::Plaintext,
            (None, false) => Security::PlaintextOnLoopback,
        };
        Ok(TcpConnector {
            security,
            local_address: None,
            user_timeout,
        })
    }

    /// Gives a dead path 15 s instead of 2 s, as connections to adapters always do. Use this where
    /// the peer may stop reading, because the TCP user timeout also ends a connection whose
    /// receive window stays closed, or where a new connection loses much work.
    pub fn patient(self) -> Self {
        TcpConnector {
            user_timeout: PATIENT_USER_TIMEOUT,
            ..self
        }
    }

    /// Connections leave from this address. With `None`, the kernel chooses one by its routes.
    pub fn with_local_address(self, local_address: Option<IpAddr>) -> Self {
        TcpConnector {
            local_address,
            ..self
        }
    }

    /// Connects without this connector's TLS.
    pub async fn connect_tcp(&self, address: &str) -> io::Result<TcpStream> {
        let resolved = resolve(address).await?;
        if let Security::PlaintextOnLoopback = self.security {
            refuse_beyond_loopback(address, &resolved)?;
        }
        // A connect needs one round trip, so it may take as long as an acknowledgement.
        let stream =
            connect_to_any(address, &resolved, self.local_address, self.user_timeout).await?;
        prepare(&stream, self.user_timeout)?;
        Ok(stream)
    }
}

/// The socket addresses of `host:port`, in the order in which to try them.
async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(literal) = address.parse() {
        return Ok(vec![literal]);
    }
    let port = address.rsplit_once(':').map(|(_, port)| port.parse());
    let Some(Ok(port)) = port else {
        let invalid = InvalidAddress(address.to_owned());
        return Err(io::Error::new(io::ErrorKind::InvalidInput, invalid));
    };
    let found = HOSTS.resolve(host_of(address)).await?;
    Ok(found.into_iter().map(|ip| (ip, port).into()).collect())
}

impl PresentsCertificate for TcpConnector {
    fn certificate(&self) -> Option<CertificateStatus> {
        match &self.security {
            Security::Tls(config) => config.certificate(),
            Security::Plaintext | Security::PlaintextOnLoopback => None,
        }
    }
}

#[async_trait]
impl Connector for TcpConnector {
    async fn connect(&self, address: &str) -> io::Result<Box<dyn Io>> {
        let Security::Tls(config) = &self.security else {
            return Ok(Box::new(self.connect_tcp(address).await?));
        };
        let name = config
            .tls()
            .server_name_of(host_of(address))
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let stream = ReadAheadConnection::new(self.connect_tcp(address).await?);
        let tls = tokio_rustls::TlsConnector::from(config.for_connection().await);
        Ok(Box::new(tls.connect(name, stream).await?))
    }
}

/// Sets the socket options. A peer that lost power does not close its connections, but the user of
/// the socket must still get an error within seconds. The TCP user timeout raises this error while
/// data is being sent, and TCP keep-alive raises it while the connection is idle.
fn prepare(stream: &TcpStream, user_timeout: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PATIENT_USER_TIMEOUT / 3)?;
    sockopt::set_tcp_keepintvl(stream, PATIENT_USER_TIMEOUT / 3)?;
    Ok(sockopt::set_tcp_user_timeout(
        stream,
        user_timeout.as_millis() as u32,
    )?)
}

/// HTTP/2 settings of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChannelOptions {
    /// Flow-control window of one stream: the peer may send this many bytes ahead of what this
    /// process has consumed.
    pub stream_window: u32,
    /// Flow-control window of the whole connection. Each slow reader can use up at most
    /// `stream_window` bytes of this window. Other streams are blocked only when slow readers have
    /// used up the whole window.
    pub connection_window: u32,
    /// An idle connection gets a ping after this time, which also starts the TCP user timeout.
    pub keep_alive_interval: Duration,
    /// A peer that does not answer a keep-alive ping for this long counts as dead.
    pub keep_alive_timeout: Duration,
    /// Covers name resolution, TCP and TLS together.
    pub connect_timeout: Duration,
    /// Whether the channel repeats a call that the server has refused unseen, as Go's gRPC does.
    /// The callers of nodes leave this off, because they retry by themselves, and may choose another
    /// node.
    pub retries_unseen: bool,
}

impl Default for ChannelOptions {
    fn default() -> Self {
        ChannelOptions {
            stream_window: 2 << 20,
            connection_window: 64 << 20,
            keep_alive_interval: CHECK_INTERVAL,
            keep_alive_timeout: LONG_DEADLINE,
            connect_timeout: LONG_DEADLINE,
            retries_unseen: false,
        }
    }
}

/// The text is not a valid `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an address: expected host:port")]
pub struct InvalidAddress(pub String);

/// Creates an HTTP/2 channel to one node. The channel uses one connection: it connects at the first
/// gRPC call, and reconnects if the connection is lost. Call this function within a runtime.
pub fn channel(
    address: &str,
    connector: Arc<dyn Connector>,
    options: &ChannelOptions,
) -> Result<Channel, InvalidAddress> {
    check_address(address)?;
    let has_connected = Arc::new(AtomicBool::new(false));
    let executor = ChannelExecutor {
        connector: connector.clone(),
        has_connected: has_connected.clone(),
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|_| InvalidAddress(address.to_owned()))?
        .executor(executor)
        .initial_stream_window_size(options.stream_window)
        .initial_connection_window_size(options.connection_window)
        .max_frame_size(FRAME_BYTES)
        .http2_keep_alive_interval(options.keep_alive_interval)
        .keep_alive_timeout(options.keep_alive_timeout)
        // Ping idle connections too. Otherwise pings are sent only while a call is running. If
        // every call timed out before its ping did, a dead connection would never be detected, and
        // would be reused forever.
        .keep_alive_while_idle(true);
    let address = address.to_owned();
    let timeout = options.connect_timeout;
    let channel = endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
        let connector = connector.clone();
        let address = address.clone();
        let has_connected = has_connected.clone();
        async move {
            let since = Instant::now();
            let connected = match tokio::time::timeout(timeout, connector.connect(&address)).await {
                Ok(connected) => connected.map(TokioIo::new),
                Err(_) => Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("no connection to {address} within {timeout:?}"),
                )),
            };
            crate::metrics::connected(connected.is_ok(), since);
            has_connected.store(connected.is_ok(), Ordering::Relaxed);
            connected
        }
    }));
    Ok(Channel {
        inner: channel,
        retries_unseen: options.retries_unseen,
    })
}

/// Spawns the tasks of a channel, and hands that of each connection to [`Connector::drive`].
///
/// hyper does not say what a task is for. But the first one after a connect is the connection's,
/// because no call can start before that task exists. A test of the node's front checks this.
struct ChannelExecutor {
    connector: Arc<dyn Connector>,
    has_connected: Arc<AtomicBool>,
}

impl hyper::rt::Executor<BoxFuture<'static, ()>> for ChannelExecutor {
    fn execute(&self, task: BoxFuture<'static, ()>) {
        if self.has_connected.swap(false, Ordering::Relaxed) {
            tokio::spawn(self.connector.drive(task));
        } else {
            tokio::spawn(task);
        }
    }
}

/// Fails unless the text is `host:port`.
pub fn check_address(address: &str) -> Result<(), InvalidAddress> {
    let no = || InvalidAddress(address.to_owned());
    let authority: http::uri::Authority = address.parse().map_err(|_| no())?;
    match authority.port_u16() {
        Some(_) if !authority.host().is_empty() && !address.contains('@') => Ok(()),
        _ => Err(no()),
    }
}

fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

fn refuse_beyond_loopback(address: &str, resolved: &[SocketAddr]) -> io::Result<()> {
    match resolved
        .iter()
        .find(|resolved| !resolved.ip().to_canonical().is_loopback())
    {
        None => Ok(()),
        Some(beyond) => Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!(
                "{address} ({}) is another machine and TLS is not configured: configure certificates, \
                 or enable plaintext explicitly",
                beyond.ip()
            ),
        )),
    }
}

/// When a host name resolves to several addresses: how long to wait for one address before also
/// trying the next. Waiting for an error is not enough, because a machine that is down sends no
/// answer.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(200);

/// Connects to the first address that accepts. Each has `timeout` for that.
async fn connect_to_any(
    address: &str,
    resolved: &[SocketAddr],
    from: Option<IpAddr>,
    timeout: Duration,
) -> io::Result<TcpStream> {
    let connect = |to| async move {
        let connected = tokio::time::timeout(timeout, connect_from(from, to)).await;
        connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    };
    let mut last = io::Error::new(
        io::ErrorKind::NotFound,
        format!("{address} resolves to no IP address"),
    );
    let mut resolved = resolved.iter().copied();
    let mut trying = FuturesUnordered::new();
    loop {
        trying.extend(resolved.next().map(connect));
        if trying.is_empty() {
            return Err(last);
        }
        tokio::select! {
            biased;
            Some(tried) = trying.next() => match tried {
                Ok(connected) => return Ok(connected),
                Err(error) => last = io::Error::new(error.kind(), format!("{address}: {error}")),
            },
            () = tokio::time::sleep(NEXT_ADDRESS_DELAY) => {}
        }
    }
}

async fn connect_from(from: Option<IpAddr>, to: SocketAddr) -> io::Result<TcpStream> {
    let Some(from) = from else {
        return TcpStream::connect(to).await;
    };
    let socket = if to.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket
        .bind((from, 0).into())
        .map_err(|error| io::Error::new(error.kind(), format!("from {from}: {error}")))?;
    socket.connect(to).await
}

/// Binds a listener. As in Go, and so in etcd, both `0.0.0.0` and `[::]` mean all addresses of IPv4
/// and IPv6 (dual-stack). Such a listener shows an IPv4 client as `::ffff:a.b.c.d`, so the caller
/// must use `to_canonical`.
pub async fn listen(address: impl ToSocketAddrs) -> io::Result<TcpListener> {
    let resolved: Vec<SocketAddr> = tokio::net::lookup_host(address).await?.collect();
    match resolved[..] {
        [any] if any.ip().is_unspecified() => {
            listen_everywhere(any.port(), TcpSocket::new_v6()).await
        }
        _ => TcpListener::bind(&resolved[..]).await,
    }
}

/// `socket` is a new IPv6 socket, or the error of a host without IPv6.
async fn listen_everywhere(port: u16, socket: io::Result<TcpSocket>) -> io::Result<TcpListener> {
    let Ok(socket) = socket else {
        return TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await;
    };
    sockopt::set_ipv6_v6only(&socket, false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    // The kernel lowers the backlog to `net.core.somaxconn`.
    socket.listen(i32::MAX as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_host_and_a_port() {
        for good in [
            "127.0.0.1:80",
            "node-1.example:2390",
            "[::1]:2390",
            "localhost:0",
        ] {
            assert_eq!(check_address(good), Ok(()), "{good}");
        }
        for bad in [
            "",
            "node",
            "node:",
            ":80",
            "http://node:80",
            "node:80/x",
            "a b:80",
            "u@node:80",
            "node:99999",
        ] {
            assert!(check_address(bad).is_err(), "{bad} was accepted");
        }
        assert_eq!(host_of("[::1]:2390"), "::1");
        assert_eq!(host_of("node-1:2390"), "node-1");
    }

    #[tokio::test]
    async fn plaintext_is_limited_to_loopback_unless_enabled() {
        // A documentation address (RFC 5737). It is refused before anything is sent.
        let loopback_only = TcpConnector::new(None, false).unwrap();
        let error = loopback_only.connect("192.0.2.1:1").await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
        assert!(
            error.to_string().contains("enable plaintext explicitly"),
            "{error}"
        );

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let here = listener.local_addr().unwrap().to_string();
        assert!(loopback_only.connect(&here).await.is_ok());
    }

    #[tokio::test]
    async fn an_unreachable_first_address_is_skipped() {
        // This socket never accepts. Once its backlog is full it does not answer at all, like a
        // dead machine.
        let gone = tokio::net::TcpSocket::new_v4().unwrap();
        gone.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let gone = gone.listen(1).unwrap();
        let silent = gone.local_addr().unwrap();
        let mut waiting = Vec::new();
        while let Ok(accepted) =
            tokio::time::timeout(Duration::from_millis(50), TcpStream::connect(silent)).await
        {
            waiting.push(accepted.unwrap());
        }
        let there = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [silent, there.local_addr().unwrap()];
        let connected = connect_to_any("both:1", &addresses, None, 2 * LONG_DEADLINE);
        let connected = tokio::time::timeout(LONG_DEADLINE, connected).await;
        let stream = connected
            .expect("the second address was not tried")
            .unwrap();
        assert_eq!(stream.peer_addr().unwrap(), addresses[1]);
        let alone = connect_to_any("gone:1", &[silent], None, Duration::from_millis(50)).await;
        assert_eq!(alone.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    /// The listener's process accepts nothing and reads nothing, so only its kernel answers. A
    /// closed receive window stands in for a dead path, because the same timeout ends both.
    #[tokio::test]
    async fn the_kernel_ends_a_connection_only_if_it_takes_no_bytes() {
        use tokio::io::AsyncWriteExt;

        let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = frozen.local_addr().unwrap().to_string();
        let to_nodes = TcpConnector::new(None, false).unwrap();
        let patient = TcpConnector::new(None, false).unwrap().patient();
        let mut pinged = to_nodes.connect(&address).await.unwrap();
        pinged.write_all(b"ping").await.unwrap();
        let flood = async |connector: &TcpConnector| {
            let mut connection = connector.connect(&address).await.unwrap();
            let mut endless = tokio::io::repeat(0);
            let copied = tokio::io::copy(&mut endless, &mut connection).await;
            copied.unwrap_err().kind()
        };
        tokio::select! {
            biased;
            kind = flood(&patient) => panic!("the patient connection has ended first: {kind}"),
            kind = flood(&to_nodes) => assert_eq!(kind, io::ErrorKind::TimedOut),
        }
        pinged.write_all(b"ping").await.unwrap();
    }

    #[tokio::test]
    async fn a_wildcard_works_on_a_host_without_ipv6() {
        let listener = listen_everywhere(0, Err(rustix::io::Errno::AFNOSUPPORT.into()))
            .await
            .unwrap();
        TcpStream::connect((Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port()))
            .await
            .unwrap();
    }
}
