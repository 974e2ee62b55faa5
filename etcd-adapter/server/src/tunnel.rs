//! Both ends of the tunnel through which a standby adapter on another machine serves a client
//! during a failover.
//!
//! A tunnel ([`FailoverTunnel`]) carries one client, from the supervisor that accepted the client
//! to the peer port of the standby adapter. The supervisor opens the tunnel before it accepts a
//! client, so that every accepted client can be served. The protocol:
//!
//! 1. The supervisor names the journal and its adapter's mark, and the standby adapter answers
//!    whether it serves clients of that branch now. If it does, it adds its applied position.
//! 2. Once a client has connected, the supervisor sends the served position of its own adapter,
//!    whether the client uses TLS, and the name in the client's verified certificate. The standby
//!    adapter sends no response until it has applied the journal up to that position, so that the
//!    client never reads an older state than it has already seen. The standby adapter trusts these
//!    claims only if the supervisor has proved its identity.
//! 3. From then on, the client's bytes are sent in length-prefixed pieces. Each piece carries the
//!    served position again ([`SeenPosition`]), because an adapter that drains still answers on the
//!    client's old connection.
//! 4. Responses come back in pieces, too, each with the position that the standby adapter has
//!    applied. The supervisor records that position as served before it passes the piece to the
//!    client. So after another failover, the next adapter also catches up to everything that the
//!    client has seen.
//! 5. When its own adapter can serve again, the supervisor recalls the client by sending a piece of
//!    length zero. The standby adapter then lets the client's calls finish and closes the
//!    connection, so that the client reconnects.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use journal_client::transport::Io;
use proto::{BranchMark, Position};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf, split};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::xxh3_64;

use crate::drain::{Drain, SPREAD};

/// The first bytes of a tunnel, with the protocol's version. A [`StandbyTunnelRequest`] follows.
/// With TLS, these bytes are also the name of the protocol (ALPN), by which a member's peer port
/// tells a tunnel from a call to its node.
pub const GREETING: [u8; 8] = *b"etcd-fw1";
/// Maximum length of a piece, in bytes.
const PIECE_BYTES: usize = 32 << 10;
/// Size of the header of a piece, in bytes: the length and a position.
const HEAD_BYTES: usize = 12;
/// The longest name of a client, in bytes. X.509 allows 64 characters.
const NAME_BYTES_MAX: usize = 1024;
/// The bit in the length of a client's name that says that the client uses TLS.
const HAS_TLS: u16 = 1 << 15;
/// How long each side waits for the other's part of the handshake.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// How long one direction may stay open after the other has closed.
const HALF_CLOSED_MAX: Duration = Duration::from_secs(5);
/// How long a standby adapter may take to catch up to the client's served position. After that, it
/// refuses the client.
const FOLLOW_MAX: Duration = Duration::from_secs(10);
const FOLLOW_EVERY: Duration = Duration::from_millis(5);
/// How long a recalled client may stay connected. The standby adapter's drain takes [`SPREAD`], so
/// this limit is reached only if that adapter is faulty.
const RECALL_MAX: Duration = SPREAD.saturating_add(Duration::from_secs(10));

/// The message with which a supervisor asks a standby adapter to serve the supervisor's clients. It
/// identifies the journal and the supervisor's own adapter, each by a hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StandbyTunnelRequest {
    pub journal: u64,
    /// The hashed name of the adapter that cannot serve its clients now.
    pub adapter: u64,
    /// The branch that this adapter has served, without the checksum. The default mark contradicts
    /// no other.
    pub mark: BranchMark,
}

impl StandbyTunnelRequest {
    /// A request on behalf of the adapter `name`, for clients of `journal`.
    pub fn by(name: &str, journal: u64) -> StandbyTunnelRequest {
        StandbyTunnelRequest {
            journal,
            adapter: xxh3_64(name.as_bytes()),
            mark: BranchMark::default(),
        }
    }
}

/// A standby adapter's answer to the request to serve clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[repr(u8)]
pub enum StandbyAnswer {
    #[error("the standby adapter is ready")]
    Ready = 1,
    #[error("the standby adapter is not ready")]
    NotReady = 2,
    #[error("the peer serves another journal")]
    OtherJournal = 3,
    #[error("the peer URL leads back to this adapter")]
    Itself = 4,
    #[error("the peer has users, and so accepts only peers with a certificate")]
    NotAuthenticated = 5,
    #[error(
        "this adapter's peer certificate is not valid for the host of a member's peer URL: add the host to the \
         certificate, or set --peer-cert-allowed-cn"
    )]
    NotMember = 6,
    #[error("the peer serves another branch of the journal")]
    OtherBranch = 7,
}

impl StandbyAnswer {
    fn of(byte: u8) -> Option<StandbyAnswer> {
        use StandbyAnswer::*;
        [
            Ready,
            NotReady,
            OtherJournal,
            Itself,
            NotAuthenticated,
            NotMember,
            OtherBranch,
        ]
        .into_iter()
        .find(|it| *it as u8 == byte)
    }
}

/// The supervisor's end of a tunnel that has no client yet.
pub struct FailoverTunnel {
    io: Box<dyn Io>,
    /// The standby adapter's applied position when it answered.
    pub applied: Position,
}

impl FailoverTunnel {
    /// Opens a tunnel, if the adapter at the other end serves these clients now.
    pub async fn open(
        mut io: Box<dyn Io>,
        request: StandbyTunnelRequest,
    ) -> io::Result<FailoverTunnel> {
        let answered = async {
            let greeting = [
                GREETING,
                request.journal.to_be_bytes(),
                request.adapter.to_be_bytes(),
                request.mark.position.0.to_be_bytes(),
                request.mark.since.0.to_be_bytes(),
                u64::from(request.mark.nonce).to_be_bytes(),
            ]
            .concat();
            io.write_all(&greeting).await?;
            io.flush().await?;
            match StandbyAnswer::of(io.read_u8().await?) {
                Some(StandbyAnswer::Ready) => io.read_u64().await,
                Some(refused) => Err(io::Error::other(refused)),
                None => Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "not an adapter's peer port",
                )),
            }
        };
        let applied = timeout(ANSWER_MAX, answered)
            .await
            .map_err(|_| io::ErrorKind::TimedOut)??;
        Ok(FailoverTunnel {
            io,
            applied: Position(applied),
        })
    }

    /// Returns when the other end has closed the tunnel.
    pub async fn lost(&mut self) {
        // The other end sends data only in response to a client, and this tunnel has no client yet.
        // So this read returns only when the connection closes.
        let _ = self.io.read_u8().await;
    }

    /// Forwards a client until either side closes. `served` returns the served position of the
    /// moment. Before each response piece goes to the client, `advance` is called with the standby
    /// adapter's applied position, so that the caller can record it. When `recall` is cancelled,
    /// the client is recalled, and has `RECALL_MAX` to finish its calls.
    pub async fn forward(
        self,
        client: ConnectionToForward,
        served: impl Fn() -> Position,
        advance: impl Fn(Position) -> io::Result<()>,
        recall: &CancellationToken,
    ) -> io::Result<()> {
        let (mut from_client, mut to_client) = split(client.io);
        let (from_standby, mut to_standby) = split(self.io);
        let mut requests = pin!(async {
            let name = client
                .name
                .as_deref()
                .filter(|name| name.len() <= NAME_BYTES_MAX)
                .unwrap_or_default();
            let length = name.len() as u16 | if client.has_tls { HAS_TLS } else { 0 };
            let head = [
                &served().0.to_be_bytes()[..],
                &length.to_be_bytes(),
                name.as_bytes(),
            ]
            .concat();
            to_standby.write_all(&head).await?;
            let mut piece = vec![0; HEAD_BYTES + PIECE_BYTES];
            let mut recalled = false;
            loop {
                let length = tokio::select! {
                    biased;
                    () = recall.cancelled(), if !recalled => {
                        recalled = true;
                        0
                    }
                    read = from_client.read(&mut piece[HEAD_BYTES..]) => match read? {
                        0 => return to_standby.shutdown().await,
                        length => length,
                    },
                };
                piece[..4].copy_from_slice(&(length as u32).to_be_bytes());
                // Read after the request has arrived, so it covers every answer that the client had
                // before it asked.
                piece[4..HEAD_BYTES].copy_from_slice(&served().0.to_be_bytes());
                to_standby.write_all(&piece[..HEAD_BYTES + length]).await?;
                to_standby.flush().await?;
            }
        });
        let mut responses = pin!(async {
            let mut from_standby = BufReader::new(from_standby);
            let mut piece = vec![0; PIECE_BYTES];
            // When the standby adapter closes the tunnel, there are no more responses.
            while let Ok(length) = from_standby.read_u32().await {
                let piece = piece
                    .get_mut(..length as usize)
                    .ok_or(io::ErrorKind::InvalidData)?;
                let applied = from_standby.read_u64().await?;
                from_standby.read_exact(piece).await?;
                advance(Position(applied))?;
                to_client.write_all(piece).await?;
                to_client.flush().await?;
            }
            to_client.shutdown().await
        });
        let overdue = async {
            recall.cancelled().await;
            sleep(RECALL_MAX).await;
        };
        let (first, second): (io::Result<()>, _) = tokio::select! {
            ended = &mut requests => (ended, timeout(HALF_CLOSED_MAX, responses).await),
            ended = &mut responses => (ended, timeout(HALF_CLOSED_MAX, requests).await),
            () = overdue => return Err(io::ErrorKind::TimedOut.into()),
        };
        first.and(second.unwrap_or(Ok(())))
    }
}

/// A client that is to be forwarded.
pub struct ConnectionToForward {
    pub io: Box<dyn Io>,
    /// The common name of its certificate.
    pub name: Option<Arc<str>>,
    pub has_tls: bool,
}

/// The position up to which a forwarded client may have seen the journal when it sent its latest
/// request. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct SeenPosition(Arc<AtomicU64>);

impl SeenPosition {
    pub fn is_above(&self, applied: Position) -> bool {
        self.0.load(Ordering::Acquire) > applied.0
    }
}

/// The adapter that serves forwarded clients.
pub trait TunnelServingAdapter {
    /// Whether this adapter serves these clients now.
    fn answer(&self, request: StandbyTunnelRequest) -> StandbyAnswer;
    /// Reads show at least the entries below this position.
    fn applied(&self) -> Position;
    /// Reads have shown at most the entries below this position.
    fn shown(&self) -> Position;
}

/// Accepts a tunnel. Returns the client's connection once a client has connected and `host` has
/// caught up to that client's served position. `drain` begins when the supervisor recalls the
/// client.
pub async fn receive<I: AsyncRead + AsyncWrite + Unpin, H: TunnelServingAdapter>(
    io: I,
    host: H,
    drain: Drain,
) -> io::Result<ForwardedConnection<I, H>> {
    let mut io = BufReader::with_capacity(PIECE_BYTES, io);
    let mut greeting = [0; 8];
    let greeted = async {
        io.read_exact(&mut greeting).await?;
        Ok::<_, io::Error>(StandbyTunnelRequest {
            journal: io.read_u64().await?,
            adapter: io.read_u64().await?,
            mark: BranchMark {
                position: Position(io.read_u64().await?),
                since: Position(io.read_u64().await?),
                nonce: io.read_u64().await? as u32,
                checksum: 0,
            },
        })
    };
    let request = timeout(ANSWER_MAX, greeted)
        .await
        .map_err(|_| io::ErrorKind::TimedOut)??;
    if greeting != GREETING {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the other end is not an adapter's supervisor",
        ));
    }
    let answer = host.answer(request);
    io.write_u8(answer as u8).await?;
    if answer != StandbyAnswer::Ready {
        io.shutdown().await?;
        return Err(io::Error::other(answer));
    }
    io.write_u64(host.applied().0).await?;
    io.flush().await?;
    // The client may connect at any time later, so there is no timeout.
    let served_position = tokio::select! {
        biased;
        () = drain.leaving().cancelled() => return Err(io::ErrorKind::ConnectionAborted.into()),
        position = io.read_u64() => Position(position?),
    };
    let named = async {
        let head = io.read_u16().await?;
        let length = usize::from(head & !HAS_TLS);
        if length > NAME_BYTES_MAX {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the client's name is too long",
            ));
        }
        let mut name = vec![0; length];
        io.read_exact(&mut name).await?;
        Ok::<_, io::Error>((
            String::from_utf8(name).ok().filter(|name| !name.is_empty()),
            head & HAS_TLS != 0,
        ))
    };
    let (name, has_tls) = timeout(ANSWER_MAX, named)
        .await
        .map_err(|_| io::ErrorKind::TimedOut)??;
    let name = name.map(Arc::from);
    let follow = async {
        while host.applied() < served_position {
            sleep(FOLLOW_EVERY).await;
        }
    };
    timeout(FOLLOW_MAX, follow)
        .await
        .map_err(|_| io::ErrorKind::TimedOut)?;
    Ok(ForwardedConnection {
        io,
        host,
        drain,
        name,
        has_tls,
        seen: SeenPosition::default(),
        head: [0; HEAD_BYTES],
        known: 0,
        left: 0,
        unsent: Vec::new(),
        sent: 0,
    })
}

/// The connection of a forwarded client.
pub struct ForwardedConnection<I, H> {
    io: BufReader<I>,
    host: H,
    drain: Drain,
    /// The name that the client proved with its certificate, according to the supervisor.
    pub name: Option<Arc<str>>,
    /// Whether the client uses TLS, according to the supervisor.
    pub has_tls: bool,
    pub seen: SeenPosition,
    /// The header of the next piece.
    head: [u8; HEAD_BYTES],
    /// Bytes of `head` that have arrived.
    known: usize,
    /// Bytes of the present piece that have not arrived yet.
    left: usize,
    /// The last response piece, with its header.
    unsent: Vec<u8>,
    /// Bytes of `unsent` that have been sent.
    sent: usize,
}

impl<I: AsyncRead + Unpin, H: Unpin> AsyncRead for ForwardedConnection<I, H> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.left == 0 {
            let mut head = ReadBuf::new(&mut this.head[this.known..]);
            ready!(Pin::new(&mut this.io).poll_read(context, &mut head))?;
            match head.filled().len() {
                0 => return Poll::Ready(Ok(())),
                read => this.known += read,
            }
            if this.known == HEAD_BYTES {
                this.known = 0;
                let [a, b, c, d, served @ ..] = this.head;
                this.left = u32::from_be_bytes([a, b, c, d]) as usize;
                this.seen
                    .0
                    .fetch_max(u64::from_be_bytes(served), Ordering::AcqRel);
                if this.left == 0 {
                    this.drain.begin();
                }
            }
        }
        let bytes_max = this.left.min(into.remaining());
        let mut piece = ReadBuf::new(into.initialize_unfilled_to(bytes_max));
        ready!(Pin::new(&mut this.io).poll_read(context, &mut piece))?;
        let read = piece.filled().len();
        into.advance(read);
        this.left -= read;
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin, H> ForwardedConnection<I, H> {
    /// Sends the rest of the last piece.
    fn poll_rest(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.unsent.len() {
            match ready!(Pin::new(&mut self.io).poll_write(context, &self.unsent[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.sent += sent,
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin, H: TunnelServingAdapter + Unpin> AsyncWrite
    for ForwardedConnection<I, H>
{
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_rest(context))?;
        let length = bytes.len().min(PIECE_BYTES);
        // The response was built from the current state or an older one, so this position covers
        // everything that it shows the client.
        let applied = this.host.shown().0;
        this.unsent.clear();
        this.unsent.reserve(HEAD_BYTES + length);
        this.unsent
            .extend_from_slice(&(length as u32).to_be_bytes());
        this.unsent.extend_from_slice(&applied.to_be_bytes());
        this.unsent.extend_from_slice(&bytes[..length]);
        this.sent = 0;
        // Report the bytes as written even if the send is still pending, because they are buffered
        // in `unsent`. The next write or flush sends the rest.
        let _ = this.poll_rest(context)?;
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_rest(context))?;
        Pin::new(&mut this.io).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_rest(context))?;
        Pin::new(&mut this.io).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;
    use etcd_replica::failover::served::{self, ServedPositionWriter, ServedPositionWriterRole};

    const REQUEST: StandbyTunnelRequest = StandbyTunnelRequest {
        journal: 7,
        adapter: 1,
        mark: BranchMark {
            position: Position(3),
            since: Position(2),
            nonce: 9,
            checksum: 0,
        },
    };

    /// A standby adapter that has applied the journal up to this position.
    #[derive(Clone)]
    struct At(Arc<AtomicU64>);

    impl At {
        fn new(position: u64) -> At {
            At(Arc::new(position.into()))
        }
    }

    fn client(io: tokio::io::DuplexStream) -> ConnectionToForward {
        ConnectionToForward {
            io: Box::new(io),
            name: Some("one".into()),
            has_tls: true,
        }
    }

    fn ignore(_: Position) -> io::Result<()> {
        Ok(())
    }

    impl TunnelServingAdapter for At {
        fn answer(&self, request: StandbyTunnelRequest) -> StandbyAnswer {
            match (request == REQUEST, self.applied()) {
                (false, _) => StandbyAnswer::OtherJournal,
                (true, Position(0)) => StandbyAnswer::NotReady,
                (true, _) => StandbyAnswer::Ready,
            }
        }

        fn applied(&self) -> Position {
            Position(self.0.load(Ordering::Relaxed))
        }

        fn shown(&self) -> Position {
            self.applied()
        }
    }

    #[tokio::test]
    async fn a_tunnel_forwards_bytes_unchanged_both_ways() {
        let (near, far) = duplex(1000);
        let (user, ours) = duplex(100_000);
        let drain = Drain::default();
        let recall = CancellationToken::new();
        let recalled = recall.clone();
        let supervisor = tokio::spawn(async move {
            let tunnel = FailoverTunnel::open(Box::new(near), REQUEST).await.unwrap();
            tunnel
                .forward(client(ours), || Position(5), ignore, &recalled)
                .await
        });
        let mut served = receive(far, At::new(5), drain.clone()).await.unwrap();
        assert_eq!(
            (served.name.as_deref(), served.has_tls),
            (Some("one"), true)
        );
        let (mut receiver, mut sender) = split(user);
        let sent: Vec<u8> = (0..100_000u32).map(|n| n as u8).collect();
        let sending = sent.clone();
        tokio::spawn(async move {
            sender.write_all(&sending).await.unwrap();
            sender.shutdown().await.unwrap();
        });
        let mut arrived = vec![0; sent.len()];
        served.read_exact(&mut arrived[..50_000]).await.unwrap();
        served.write_all(b"an answer").await.unwrap();
        assert!(!drain.leaving().is_cancelled());
        recall.cancel();
        served.read_exact(&mut arrived[50_000..]).await.unwrap();
        assert_eq!(arrived, sent);
        assert_eq!(served.read(&mut [0; 10]).await.unwrap(), 0);
        served.shutdown().await.unwrap();
        let mut answer = Vec::new();
        receiver.read_to_end(&mut answer).await.unwrap();
        assert_eq!(answer, b"an answer");
        supervisor.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn recalling_a_client_begins_its_drain() {
        let (near, far) = duplex(1000);
        let (_client, ours) = duplex(1000);
        tokio::spawn(async move {
            let tunnel = FailoverTunnel::open(Box::new(near), REQUEST).await.unwrap();
            let recall = CancellationToken::new();
            recall.cancel();
            tunnel
                .forward(client(ours), || Position(1), ignore, &recall)
                .await
        });
        let drain = Drain::within(&CancellationToken::new());
        let mut served = receive(far, At::new(5), drain.clone()).await.unwrap();
        tokio::select! {
            () = drain.leaving().cancelled() => {}
            _ = served.read_u8() => panic!("the read returned although the client sent nothing"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_waits_until_the_served_position_is_applied() {
        let (near, far) = duplex(1000);
        let (_client, ours) = duplex(1000);
        tokio::spawn(async move {
            let tunnel = FailoverTunnel::open(Box::new(near), REQUEST).await.unwrap();
            assert_eq!(tunnel.applied, Position(5));
            tunnel
                .forward(
                    client(ours),
                    || Position(9),
                    ignore,
                    &CancellationToken::new(),
                )
                .await
        });
        let host = At::new(5);
        let mut receiving = pin!(receive(far, host.clone(), Drain::default()));
        assert!(
            timeout(Duration::from_secs(1), &mut receiving)
                .await
                .is_err()
        );
        host.0.store(9, Ordering::Relaxed);
        assert!(receiving.await.is_ok());
    }

    /// The client's own adapter drains, and answers a last call after the client has been
    /// forwarded.
    #[tokio::test]
    async fn a_request_names_what_its_client_has_seen_meanwhile() {
        let (near, far) = duplex(1000);
        let (mut user, ours) = duplex(1000);
        let own = At::new(5);
        let draining = own.clone();
        tokio::spawn(async move {
            let tunnel = FailoverTunnel::open(Box::new(near), REQUEST).await.unwrap();
            tunnel
                .forward(
                    client(ours),
                    || draining.applied(),
                    ignore,
                    &CancellationToken::new(),
                )
                .await
        });
        let mut standby = receive(far, At::new(5), Drain::default()).await.unwrap();
        for (position, is_behind) in [(5, false), (6, true)] {
            own.0.store(position, Ordering::Relaxed);
            user.write_u8(1).await.unwrap();
            standby.read_u8().await.unwrap();
            assert_eq!(standby.seen.is_above(Position(5)), is_behind);
        }
    }

    /// A client is forwarded to a second adapter and then to a third, while its own adapter stays
    /// down.
    #[tokio::test(start_paused = true)]
    async fn reads_never_go_back_over_two_failovers() {
        let dir = tempfile::tempdir().unwrap();
        ServedPositionWriter::open(
            dir.path(),
            REQUEST.journal,
            ServedPositionWriterRole::Adapter,
        )
        .unwrap()
        .advance(Position(850))
        .unwrap();
        let elsewhere = ServedPositionWriter::open(
            dir.path(),
            REQUEST.journal,
            ServedPositionWriterRole::Supervisor,
        )
        .unwrap();
        let elsewhere = Arc::new(parking_lot::Mutex::new(elsewhere));
        let begin = |host: &At| {
            let (near, far) = duplex(1000);
            let (user, ours) = duplex(1000);
            let (_, served) = served::read(dir.path()).unwrap();
            let elsewhere = elsewhere.clone();
            tokio::spawn(async move {
                let tunnel = FailoverTunnel::open(Box::new(near), REQUEST).await.unwrap();
                let advance = |position| elsewhere.lock().advance(position);
                tunnel
                    .forward(client(ours), || served, advance, &CancellationToken::new())
                    .await
            });
            (user, receive(far, host.clone(), Drain::default()))
        };
        let (mut user, serving) = begin(&At::new(900));
        let mut second = serving.await.unwrap();
        second.write_all(b"as of 900").await.unwrap();
        second.flush().await.unwrap();
        user.read_exact(&mut [0; 9]).await.unwrap();
        drop(second);

        let third = At::new(870);
        let (_user, serving) = begin(&third);
        let mut serving = pin!(serving);
        assert!(
            timeout(Duration::from_secs(1), &mut serving).await.is_err(),
            "the third adapter is behind"
        );
        third.0.store(900, Ordering::Relaxed);
        assert!(serving.await.is_ok());
    }

    #[tokio::test]
    async fn an_unready_or_foreign_adapter_accepts_no_tunnel() {
        let other_journal = StandbyTunnelRequest {
            journal: 8,
            ..REQUEST
        };
        for (request, applied, answer) in [
            (REQUEST, 0, StandbyAnswer::NotReady),
            (other_journal, 5, StandbyAnswer::OtherJournal),
        ] {
            let (near, far) = duplex(1000);
            let received = receive(far, At::new(applied), Drain::default());
            let (opened, received) =
                tokio::join!(FailoverTunnel::open(Box::new(near), request), received);
            assert_eq!(opened.err().unwrap().to_string(), answer.to_string());
            assert!(received.is_err());
        }
    }
}
