//! A TCP proxy that injects network faults. One proxy carries the connections that one node opens
//! to one other node.
//!
//! There are four faults. The first two can be set separately for each direction of the traffic:
//!
//! - *held*: bytes wait until the link heals, and then arrive if the receiver still listens. A TCP
//!   connection behaves like this when the network drops packets, because TCP retransmits them;
//! - *delayed*: everything arrives later, in order, with unchanged throughput;
//! - *cut* (both directions): existing connections are reset, and new ones too;
//! - *black hole*: the kernel drops every packet of the side that dials. Unlike on a held link,
//!   that side's TCP gets no acknowledgements.
//!
//! Bytes are never changed, reordered or dropped from the middle of a connection, because TCP does
//! not do that either.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use socket2::{SockFilter, SockRef};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// The faults of one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Flow {
    pub held: bool,
    pub delay: Duration,
}

/// The faults that are set on a link, that is, on all connections through one proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Link {
    /// From the side that dials to the side that listens.
    pub outbound: Flow,
    /// The opposite direction, on the same connections.
    pub inbound: Flow,
    pub cut: bool,
    pub black_hole: bool,
}

/// A listening socket that forwards connections to another address. Dropping the proxy resets the
/// connections.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    link: Arc<watch::Sender<Link>>,
    accepting: JoinHandle<()>,
}

/// Number of chunks queued between the reader and the writer of one direction. With chunks of 16
/// KiB this is about the size of a socket buffer.
const CHUNKS: usize = 64;
const CHUNK_BYTES: usize = 16 * 1024;

impl Proxy {
    /// Listens on a port that the kernel chooses, and forwards connections to `target`.
    pub async fn start(target: SocketAddr) -> io::Result<Proxy> {
        Proxy::start_as(None, target).await
    }

    /// Like [`Proxy::start`], with a port that belongs to this user. Only root may name another one.
    pub async fn start_as(user: Option<u32>, target: SocketAddr) -> io::Result<Proxy> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        std::os::unix::fs::fchown(&listener, user, None)?;
        let address = listener.local_addr()?;
        let link = Arc::new(watch::Sender::new(Link::default()));
        let accepting = tokio::spawn(accept(listener, target, link.clone()));
        Ok(Proxy {
            address,
            link,
            accepting,
        })
    }

    /// The address to dial.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn link(&self) -> Link {
        *self.link.borrow()
    }

    pub fn set(&self, change: impl FnOnce(&mut Link)) {
        self.link.send_modify(change);
    }

    /// Holds all bytes in both directions.
    pub fn hold(&self) {
        self.set(|link| {
            link.outbound.held = true;
            link.inbound.held = true;
        });
    }

    /// Resets all existing and new connections.
    pub fn cut(&self) {
        self.set(|link| link.cut = true);
    }

    /// Removes all faults.
    pub fn heal(&self) {
        self.set(|link| *link = Link::default());
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn accept(listener: TcpListener, target: SocketAddr, link: Arc<watch::Sender<Link>>) {
    // When this task ends, it drops the set and so closes all connections.
    let mut connections = JoinSet::new();
    let mut black_hole = std::pin::pin!(black_hole(listener.as_fd(), link.subscribe()));
    loop {
        tokio::select! {
            biased;
            () = &mut black_hole => return,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((client, _)) => {
                    connections.spawn(forward(client, target, link.subscribe()));
                }
                // Most likely out of file descriptors: wait for a connection to end.
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            },
        }
    }
}

async fn forward(client: TcpStream, target: SocketAddr, mut link: watch::Receiver<Link>) {
    if link.borrow().cut {
        return reset(&client);
    }
    let Ok(server) = TcpStream::connect(target).await else {
        return reset(&client);
    };
    let _ = client.set_nodelay(true);
    let _ = server.set_nodelay(true);
    // With a linger time of zero, closing a socket resets its connection. Both sides must see a cut
    // as a reset, not as an orderly shutdown.
    let _ = client.set_zero_linger();
    let _ = server.set_zero_linger();
    let Ok(socket) = client.as_fd().try_clone_to_owned() else {
        return;
    };
    let black_hole = black_hole(socket.as_fd(), link.clone());
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let mut both = JoinSet::new();
    both.spawn(direction(from_client, to_server, link.clone(), |link| {
        link.outbound
    }));
    both.spawn(direction(from_server, to_client, link.clone(), |link| {
        link.inbound
    }));
    tokio::select! {
        biased;
        () = black_hole => {}
        _ = link.wait_for(|link| link.cut) => {}
        // Without a cut, wait for both directions. Each one ends with an orderly shutdown when its
        // sender closes.
        _ = async { while both.join_next().await.is_some() {} } => {}
    }
}

/// Drops the packets for the socket while the link is a black hole. Ends with the proxy.
async fn black_hole(socket: BorrowedFd<'_>, mut link: watch::Receiver<Link>) {
    loop {
        for is_hole in [true, false] {
            if link
                .wait_for(|link| link.black_hole == is_hole)
                .await
                .is_err()
            {
                return;
            }
            set_filter(socket, is_hole);
        }
    }
}

/// Attaches or detaches a socket filter that accepts no packet. That needs no privilege.
fn set_filter(socket: BorrowedFd<'_>, is_hole: bool) {
    let socket = SockRef::from(&socket);
    let accept_nothing = SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0);
    let result = if is_hole {
        socket.attach_filter(&[accept_nothing])
    } else {
        socket.detach_filter()
    };
    result.expect("any socket takes a filter");
}

fn reset(stream: &TcpStream) {
    // The socket closes when the caller drops it, and a linger time of zero makes that a reset.
    let _ = stream.set_zero_linger();
}

async fn direction(
    from: OwnedReadHalf,
    to: OwnedWriteHalf,
    link: watch::Receiver<Link>,
    flow: fn(&Link) -> Flow,
) {
    let (sender, receiver) = mpsc::channel(CHUNKS);
    let link_state = link.clone();
    let reading = async move {
        let mut from = from;
        loop {
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
            match from.read_buf(&mut chunk).await {
                Ok(0) | Err(_) => return,
                Ok(_) => {
                    let delay = flow(&link_state.borrow()).delay;
                    if sender
                        .send((Instant::now() + delay, chunk.freeze()))
                        .await
                        .is_err()
                    {
                        return;
                    }
                }
            }
        }
    };
    let writing = write_when_due(to, receiver, link, flow);
    tokio::join!(reading, writing);
}

async fn write_when_due(
    mut to: OwnedWriteHalf,
    mut chunks: mpsc::Receiver<(Instant, Bytes)>,
    mut link: watch::Receiver<Link>,
    flow: fn(&Link) -> Flow,
) {
    while let Some((due, chunk)) = chunks.recv().await {
        if due > Instant::now() {
            sleep_until(due).await;
        }
        if link.wait_for(|link| !flow(link).held).await.is_err() {
            return;
        }
        if to.write_all(&chunk).await.is_err() {
            return;
        }
    }
    // A held link also holds back the end of the stream, so wait for the link to heal before the
    // shutdown.
    if link.wait_for(|link| !flow(link).held).await.is_ok() {
        let _ = to.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn echo() -> SocketAddr {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut read, mut write) = stream.split();
                    let _ = tokio::io::copy(&mut read, &mut write).await;
                });
            }
        });
        address
    }

    async fn pair() -> (Proxy, TcpStream) {
        let proxy = Proxy::start(echo().await).await.unwrap();
        let stream = TcpStream::connect(proxy.address()).await.unwrap();
        (proxy, stream)
    }

    async fn echoed(stream: &mut TcpStream, sent: &[u8]) -> io::Result<Vec<u8>> {
        stream.write_all(sent).await?;
        let mut received = vec![0; sent.len()];
        stream.read_exact(&mut received).await?;
        Ok(received)
    }

    const SHORT_WAIT: Duration = Duration::from_millis(200);

    #[tokio::test]
    async fn bytes_pass_unchanged() {
        let (_proxy, mut stream) = pair().await;
        let data: Vec<u8> = (0..300_000u32).map(|n| n as u8).collect();
        let (mut read, mut write) = stream.split();
        let mut received = vec![0; data.len()];
        let (sent, got) = tokio::join!(write.write_all(&data), read.read_exact(&mut received));
        sent.unwrap();
        got.unwrap();
        assert_eq!(received, data);
    }

    #[tokio::test]
    async fn a_held_link_delivers_when_it_heals() {
        let (proxy, mut stream) = pair().await;
        echoed(&mut stream, b"before").await.unwrap();
        proxy.set(|link| link.inbound.held = true);
        let late = tokio::time::timeout(SHORT_WAIT, echoed(&mut stream, b"during")).await;
        assert!(late.is_err(), "a held link let bytes through");
        proxy.heal();
        let mut received = [0; 6];
        stream.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"during");
    }

    #[tokio::test]
    async fn holding_one_direction_does_not_block_the_other() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let proxy = Proxy::start(listener.local_addr().unwrap()).await.unwrap();
        let mut dialling = TcpStream::connect(proxy.address()).await.unwrap();
        let (mut listening, _) = listener.accept().await.unwrap();
        proxy.set(|link| link.outbound.held = true);
        listening.write_all(b"back").await.unwrap();
        let mut received = [0; 4];
        dialling.read_exact(&mut received).await.unwrap();
        dialling.write_all(b"there").await.unwrap();
        let mut received = [0; 5];
        assert!(
            tokio::time::timeout(SHORT_WAIT, listening.read_exact(&mut received))
                .await
                .is_err()
        );
    }

    #[tokio::test]
    async fn a_cut_resets_existing_and_new_connections() {
        let (proxy, mut stream) = pair().await;
        echoed(&mut stream, b"before").await.unwrap();
        proxy.cut();
        let error = stream.read_u8().await.unwrap_err();
        assert!(matches!(
            error.kind(),
            io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof
        ));
        if let Ok(mut again) = TcpStream::connect(proxy.address()).await {
            assert!(echoed(&mut again, b"again").await.is_err());
        }
        proxy.heal();
        let mut healed = TcpStream::connect(proxy.address()).await.unwrap();
        assert_eq!(echoed(&mut healed, b"after").await.unwrap(), b"after");
    }

    #[tokio::test]
    async fn a_delay_does_not_reduce_throughput() {
        let (proxy, mut stream) = pair().await;
        proxy.set(|link| link.inbound.delay = Duration::from_millis(80));
        let data = vec![7; 200_000];
        let begun = Instant::now();
        let (mut read, mut write) = stream.split();
        let mut received = vec![0; data.len()];
        let (sent, got) = tokio::join!(write.write_all(&data), read.read_exact(&mut received));
        sent.unwrap();
        got.unwrap();
        let took = begun.elapsed();
        assert!(took >= Duration::from_millis(80), "{took:?}");
        assert!(took < Duration::from_millis(800), "{took:?}");
    }
}
