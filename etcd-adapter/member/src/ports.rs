//! The listeners, which the supervisor owns for its whole life, whichever engine serves.
//!
//! The engine that serves accepts on the listeners for clients and metrics. While none does,
//! connections wait in the accept queue. The peer port is shared, so the supervisor accepts there,
//! peeks at the first bytes, and routes by the protocol that the TLS handshake offers (ALPN), or by
//! the plain text:
//!
//! - HTTP/2 goes to the node, and a failover's tunnel to the adapter. They get the socket itself,
//!   and do the handshake.
//! - Anything else is stock etcd's protocol. It goes to stock etcd while that runs. While the
//!   adapter serves, it goes to the node, which has none of etcd's pages. Otherwise the connection
//!   is closed.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use etcd_server::config::Url;
use etcd_server::front::connection::{AcceptedStream, TLS_FIRST_BYTE};
use etcd_server::front::listen::{ACCEPT_AGAIN, ClientListener, ListenerRole, connections_max};
use etcd_server::front::passed;
use etcd_server::tunnel::GREETING;
use journal_client::tls::PendingHandshakes;
use journal_client::transport::Io;
use journal_client::{Backoff, LONG_DEADLINE};
use parking_lot::Mutex;
use rustix::net::{RecvFlags, recv};
use tokio::io::Interest;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::peers::{NODE_PROTOCOL, PLAIN, PeerConnector, TLS};
use super::settings::MemberSettings;

/// The most bytes that are peeked at: one TLS record, which holds the ClientHello.
const PEEK_BYTES: usize = 5 + (16 << 10);
/// Connections that may wait for stock etcd.
const WAITING_MAX: usize = 64;

pub struct MemberPortListeners {
    pub clients: Vec<Arc<ClientListener>>,
    pub metrics: Vec<Arc<ClientListener>>,
    /// The adapter's ends of the queues of tunnels, one for each peer URL at which failover is
    /// safe.
    pub tunnels: Vec<Arc<ClientListener>>,
    /// The two ends of the queue of connections to the node.
    pub to_node: OwnedFd,
    pub of_node: OwnedFd,
    /// The two ends of the queue of scrapes of the archiver's metrics.
    pub to_archiver: OwnedFd,
    pub of_archiver: OwnedFd,
    /// Whether a node process runs. While none does, connections to the node are closed.
    pub node_runs: watch::Sender<bool>,
    /// Whether the adapter serves, or has served and is being restarted.
    pub adapter_serves: watch::Sender<bool>,
    to_tunnels: Vec<(Url, OwnedFd)>,
    to_etcd: Mutex<Option<mpsc::Sender<Box<dyn Io>>>>,
    urls: Vec<Url>,
    peers: Arc<PeerConnector>,
    /// Limits the connections that have not been routed yet.
    unrouted: PendingHandshakes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Node,
    Tunnel,
    Etcd,
}

impl MemberPortListeners {
    /// Binds all listeners, and starts to route the peer port.
    pub async fn open(
        settings: &MemberSettings,
        peers: Arc<PeerConnector>,
    ) -> anyhow::Result<Arc<MemberPortListeners>> {
        let config = &settings.config;
        let of_peers = open(&settings.listen_peer, ListenerRole::Peers).await?;
        let mut tunnels = Vec::new();
        let mut to_tunnels = Vec::new();
        for url in &config.peers.listen {
            let (sender, receiver) = passed::queue()?;
            tunnels.push(Arc::new(ClientListener::inherited(
                receiver,
                url.clone(),
                ListenerRole::Peers,
            )?));
            to_tunnels.push((url.clone(), sender));
        }
        let (to_node, of_node) = passed::queue()?;
        let (to_archiver, of_archiver) = passed::queue()?;
        let unserved = passed::PassedSocketReceiver::new(of_node.try_clone()?)?;
        let ports = Arc::new(MemberPortListeners {
            clients: open(&config.listen_client, ListenerRole::Clients).await?,
            metrics: open(&config.listen_metrics, ListenerRole::Metrics).await?,
            tunnels,
            to_node,
            of_node,
            to_archiver,
            of_archiver,
            node_runs: watch::Sender::new(false),
            adapter_serves: watch::Sender::new(false),
            to_tunnels,
            to_etcd: Mutex::default(),
            urls: settings.listen_peer.clone(),
            peers,
            unrouted: PendingHandshakes::new(connections_max() / 8),
        });
        tokio::spawn(close_unserved(unserved, ports.node_runs.subscribe()));
        for listener in of_peers {
            tokio::spawn(ports.clone().accept(listener));
        }
        Ok(ports)
    }

    /// Directs the connections of stock etcd's peers to the returned queue, until that is dropped.
    /// The peers are admitted, and TLS is terminated.
    pub fn etcd_peers(&self) -> mpsc::Receiver<Box<dyn Io>> {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        *self.to_etcd.lock() = Some(sender);
        receiver
    }

    async fn accept(self: Arc<Self>, listener: Arc<ClientListener>) {
        loop {
            let stream = listener.next().await;
            let ports = self.clone();
            let url = listener.url.clone();
            tokio::spawn(async move {
                if let Err(error) = ports.route(stream, &url).await {
                    tracing::debug!("a connection to the peer port is closed: {error}");
                }
            });
        }
    }

    async fn route(&self, mut stream: AcceptedStream, url: &Url) -> io::Result<()> {
        let peeked = timeout(
            LONG_DEADLINE,
            self.unrouted.run(stream.address(), peek(&mut stream)),
        );
        let (protocol, has_tls) = peeked.await???;
        // Plain text must not pass at an https URL, because it would skip admission.
        if has_tls != url.tls && !url.is_shared_in(&self.urls) {
            return Err(io::Error::other(
                "one side uses TLS, and the other does not",
            ));
        }
        let etcd = self.to_etcd.lock().clone().filter(|etcd| !etcd.is_closed());
        let adapter_serves = *self.adapter_serves.borrow();
        let queue = match (protocol, etcd) {
            (Protocol::Etcd, Some(etcd)) => {
                // The handshake counts as unrouted, or it could take the file descriptors that
                // health checks need.
                let (admitted, _) = self
                    .unrouted
                    .run(stream.address(), self.peers.admit(stream, has_tls))
                    .await??;
                return etcd
                    .try_send(admitted)
                    .map_err(|_| io::Error::other("stock etcd accepts no more"));
            }
            (Protocol::Node, _) => Some(&self.to_node),
            (Protocol::Etcd, None) => adapter_serves.then_some(&self.to_node),
            (Protocol::Tunnel, _) => {
                let own = self
                    .to_tunnels
                    .iter()
                    .find(|(own, _)| own.place == url.place && own.tls == has_tls);
                own.map(|(_, queue)| queue).filter(|_| adapter_serves)
            }
        };
        let queue = queue.ok_or_else(|| io::Error::other("nothing serves its protocol now"))?;
        passed::send(
            queue,
            descriptor(&stream)?,
            if has_tls { TLS } else { PLAIN },
        )
    }
}

async fn open(urls: &[Url], role: ListenerRole) -> anyhow::Result<Vec<Arc<ClientListener>>> {
    let mut listeners = ClientListener::open_all(urls).await?;
    listeners
        .iter_mut()
        .for_each(|listener| listener.role = role);
    Ok(listeners.into_iter().map(Arc::new).collect())
}

/// Closes the connections to the node while no node process runs, so that their callers turn to
/// another node at once.
async fn close_unserved(queue: passed::PassedSocketReceiver, mut node_runs: watch::Receiver<bool>) {
    loop {
        let runs = *node_runs.borrow_and_update();
        tokio::select! {
            biased;
            changed = node_runs.changed() => if changed.is_err() { return },
            next = queue.next(), if !runs => if next.is_err() { sleep(ACCEPT_AGAIN).await },
        }
    }
}

fn descriptor(stream: &AcceptedStream) -> io::Result<BorrowedFd<'_>> {
    match stream {
        AcceptedStream::Tcp(stream) => Ok(stream.as_fd()),
        AcceptedStream::Unix(stream) => Ok(stream.as_fd()),
        AcceptedStream::Given(_) => Err(io::ErrorKind::Unsupported.into()),
    }
}

/// Finds the protocol of a connection, and whether it uses TLS, without consuming a byte.
async fn peek(stream: &mut AcceptedStream) -> io::Result<(Protocol, bool)> {
    let mut bytes = vec![0; PEEK_BYTES];
    let mut backoff = Backoff::CALL;
    loop {
        let mut peek = |socket: BorrowedFd<'_>| {
            io::Result::Ok(recv(socket, &mut bytes[..], RecvFlags::PEEK)?.0)
        };
        let length = match stream {
            AcceptedStream::Tcp(stream) => {
                stream
                    .async_io(Interest::READABLE, || peek(stream.as_fd()))
                    .await?
            }
            AcceptedStream::Unix(stream) => {
                stream
                    .async_io(Interest::READABLE, || peek(stream.as_fd()))
                    .await?
            }
            AcceptedStream::Given(_) => 0,
        };
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if let Some(protocol) = protocol_of(&bytes[..length]) {
            return Ok((protocol, bytes[0] == TLS_FIRST_BYTE));
        }
        // Waiting for readability would not work, because peeked bytes stay readable.
        sleep(backoff.next_delay()).await;
    }
}

/// The protocol of a connection that begins with these bytes. `None` if more are needed.
fn protocol_of(mut bytes: &[u8]) -> Option<Protocol> {
    let first = bytes.get(..5)?;
    if first[0] != TLS_FIRST_BYTE {
        return Some(match first {
            b"PRI *" => Protocol::Node,
            _ if GREETING.starts_with(first) => Protocol::Tunnel,
            _ => Protocol::Etcd,
        });
    }
    // Parse the record only once it is complete, so that a slow sender costs little.
    bytes = bytes.get(..5 + usize::from(u16::from_be_bytes([first[3], first[4]])))?;
    let mut acceptor = rustls::server::Acceptor::default();
    while acceptor.read_tls(&mut bytes).is_ok_and(|read| read > 0) {}
    // The handshake fails later if this is no ClientHello.
    let Ok(Some(accepted)) = acceptor.accept() else {
        return Some(Protocol::Etcd);
    };
    let hello = accepted.client_hello();
    let offers = |protocol: &[u8]| {
        hello
            .alpn()
            .is_some_and(|mut offered| offered.any(|it| it == protocol))
    };
    Some(if offers(&GREETING) {
        Protocol::Tunnel
    } else if offers(NODE_PROTOCOL) {
        Protocol::Node
    } else {
        Protocol::Etcd
    })
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConfig, ClientConnection, RootCertStore};

    use super::*;

    fn client_hello(protocol: Option<&[u8]>) -> Vec<u8> {
        let builder = ClientConfig::builder_with_provider(journal_client::tls::provider().into());
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let mut config = builder
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        config.alpn_protocols = protocol.map(<[u8]>::to_vec).into_iter().collect();
        let mut hello = Vec::new();
        ClientConnection::new(config.into(), "peer".try_into().unwrap())
            .unwrap()
            .write_tls(&mut hello)
            .unwrap();
        hello
    }

    #[test]
    fn a_connection_is_routed_once_its_protocol_is_certain() {
        for (first, protocol) in [
            (client_hello(Some(NODE_PROTOCOL)), Protocol::Node),
            (client_hello(Some(&GREETING)), Protocol::Tunnel),
            (client_hello(None), Protocol::Etcd),
            (b"PRI *".to_vec(), Protocol::Node),
            (GREETING[..5].to_vec(), Protocol::Tunnel),
            (b"POST ".to_vec(), Protocol::Etcd),
        ] {
            assert_eq!(protocol_of(&first), Some(protocol));
            assert!((0..first.len()).all(|length| protocol_of(&first[..length]).is_none()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_handshake_is_peeked_at_rarely() {
        let (ours, theirs) = tokio::net::UnixStream::pair().unwrap();
        theirs.writable().await.unwrap();
        theirs.try_write(&client_hello(None)[..20]).unwrap();
        ours.readable().await.unwrap();
        let mut stream = AcceptedStream::Unix(ours);
        let mut polls = 0;
        let mut peeking = std::pin::pin!(peek(&mut stream));
        let counted = std::future::poll_fn(|cx| {
            polls += 1;
            peeking.as_mut().poll(cx)
        });
        timeout(LONG_DEADLINE, counted).await.unwrap_err();
        assert!((5..30).contains(&polls), "{polls}");
    }
}
