//! The node's sockets: accepts connections, authenticates callers, and hands requests to the
//! services and pages.
//!
//! A panic in here, or in the handling of a client's call, ends only that connection or call, and
//! the node keeps running ([`fatal::contained`]), because a connection or call owns no state that
//! other tasks need. A panic in a call from another node is fatal, because the process must exit if
//! a part of Raft has panicked.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use journal_client::LONG_DEADLINE;
use journal_client::tls::{PendingHandshakes, ReadAheadConnection, Reloading, log_refused};
use journal_client::transport::FRAME_BYTES;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use crate::api::backlog::{CallBacklog, paused_by_backlog};
use crate::api::caller::CallerIdentity;
use crate::api::clients::{
    BUDGET_TIMEOUT, BudgetKind, CallCharges, ClientAccount, ClientRegistry, ConnectionSlot,
    MemoryCharge, TaskPlace, with_charge,
};
use crate::api::pages::{NodePages, is_grpc};
use crate::api::rules::AccessRules;
use crate::api::stalls::{RequestStallTimer, UnsentAnswers};
use crate::api::{ServiceGate, entries};
use crate::process::env::{AcceptedConnection, BoxedIo, Listener};
use crate::process::fatal::{self, FatalError};
use crate::process::metrics;
use crate::process::serving::ServingThreads;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Size in bytes of the buffer that receives the first bytes of a connection. Larger reads bypass
/// it.
const FIRST_BYTES_BUFFER: usize = 24;
/// The first bytes of an HTTP/2 connection.
const HTTP2_BEGINS: &[u8] = b"PRI * HTTP/2";
/// How long connections may send their last answers at a stop. It is short, because the journals
/// are closed by then, and because every stop waits for all of it: the streams of other nodes never
/// end.
const LAST_ANSWERS_MAX: Duration = Duration::from_millis(100);
/// Limit on the TLS handshakes under way. Each uses a file descriptor.
pub const HANDSHAKES_MAX: usize = 4096;
/// Limit on the connections of the metrics listener. It is below the limit of one client, so that
/// none is refused.
const PROBES_MAX: usize = 512;
/// Limit on concurrent calls (HTTP/2 streams) on one connection of a client.
const CLIENT_STREAMS: u32 = 256;
/// The same limit for a connection of another node. It is higher, because a node has a stream for
/// each journal.
const PEER_STREAMS: u32 = 4096;
/// Largest flow control window of one stream, in bytes.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// The path prefix of calls by other nodes.
const PEER_PATH: &str = "/journal.peer.v1.Peer/";

/// Serves the connections of a listening socket.
#[derive(Clone)]
pub struct NodeFrontend {
    /// The gRPC services, and the gate through which HTTP reaches the journals. `None` if this
    /// socket serves only the pages, because it asks for no certificate.
    pub routes: Option<(Routes, ServiceGate)>,
    pub pages: NodePages,
    pub tls: Option<Arc<Reloading<rustls::ServerConfig>>>,
    pub clients: Arc<ClientRegistry>,
    pub handshakes: Arc<PendingHandshakes>,
    /// The clients whose TLS handshake is under way. A client has no name before its certificate is
    /// verified, so these clients take turns by address.
    pub unverified: Arc<ClientRegistry>,
    pub rules: AccessRules,
    /// With `None`, connections run on the main thread.
    pub threads: Option<Arc<ServingThreads>>,
}

impl NodeFrontend {
    pub async fn accept(
        self,
        mut listener: Box<dyn Listener>,
        fatal_error: FatalError,
        stop: CancellationToken,
        tasks: TaskTracker,
    ) {
        let graceful = GracefulShutdown::new();
        let close_connections = fatal_error.token().child_token();
        // Any program may connect to the metrics listener. At its limit, it evicts an old
        // connection, because refusing the new one would let idle connections fail the liveness
        // probe.
        let probes = self
            .routes
            .is_none()
            .then(|| Arc::new(PendingHandshakes::new(PROBES_MAX)));
        loop {
            let accepted = tokio::select! {
                biased;
                () = fatal_error.token().cancelled() => return,
                () = stop.cancelled() => break,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok(accepted) => {
                    metrics::journal_connections_total.series([]).increment(1);
                    let front = self.clone();
                    let watcher = graceful.watcher();
                    let close_connections = close_connections.clone();
                    let probes = probes.clone();
                    let served = fatal::contained(async move {
                        let address = accepted.address;
                        let served = front.serve(accepted, watcher);
                        let Some(probes) = probes else {
                            return served.await;
                        };
                        if probes.run(Some(address.ip()), served).await.is_err() {
                            refuse("the metrics listener has too many connections");
                        }
                    });
                    tasks.spawn(async move { close_connections.run_until_cancelled(served).await });
                }
                Err(error) => {
                    tracing::warn!("cannot accept connections: {error}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
        // Send GOAWAY on every connection, and then close the long-lived streams.
        let _ = tokio::time::timeout(LAST_ANSWERS_MAX, graceful.shutdown()).await;
        close_connections.cancel();
    }

    async fn serve(
        self,
        AcceptedConnection {
            io,
            address,
            has_tls,
            certificate,
        }: AcceptedConnection,
        watcher: Watcher,
    ) {
        let address = address.ip();
        let has_tls = has_tls || self.tls.is_some();
        let (io, caller) = match &self.tls {
            None => {
                // The listener has admitted the caller, so a certificate without a name passes.
                let named = certificate.and_then(|der| CallerIdentity::of_certificate(&der).ok());
                (io, named.unwrap_or(CallerIdentity::Anonymous))
            }
            Some(tls) => {
                let client = self.unverified.client(&CallerIdentity::Anonymous, address);
                let secured = self.handshakes.run(
                    Some(address),
                    client.run(TaskPlace::MainThread, handshake(tls.clone(), io), || false),
                );
                match secured.await.unwrap_or_else(|evicted| Err(evicted.into())) {
                    Ok(secured) => secured,
                    Err(error) => {
                        metrics::journal_tls_failures_total.series([]).increment(1);
                        return log_refused(Some(address), &*error);
                    }
                }
            }
        };
        let is_peer = self.rules.decide_node(&caller).is_ok();
        let admitted = match self.clients.admit(&caller, address, is_peer) {
            Ok(admitted) => admitted,
            // Refusing another node is logged as an error, because its heartbeats then do not
            // arrive. Without TLS, `is_peer` is true for clients too, so the refusal is treated as
            // a client's.
            Err(why) if is_peer && self.tls.is_some() => {
                return tracing::error!("refused a node's connection: {why}");
            }
            Err(why) => return refuse(&why),
        };
        let mut io = BufReader::with_capacity(FIRST_BYTES_BUFFER, io);
        // Silent connections must not use up the file descriptors that the logs need.
        let is_http2 = match tokio::time::timeout(LONG_DEADLINE, io.fill_buf()).await {
            Ok(Ok(bytes)) if !bytes.is_empty() => bytes.starts_with(HTTP2_BEGINS),
            _ => return,
        };
        // Only HTTP/2 gives each call a task of its own. HTTP/1 runs the handlers in the task of the
        // connection, which must therefore stay on the main thread.
        let threads = self.threads.clone().filter(|_| is_http2);
        let client = admitted.client.clone();
        let window_bytes = admitted.window_bytes;
        let executor = Executor {
            slot: Arc::new(admitted),
            is_peer_connection: Arc::default(),
        };
        let is_peer_connection = executor.is_peer_connection.clone();
        let unsent = UnsentAnswers::default();
        let watched = unsent.clone();
        let service = hyper::service::service_fn(move |request: http::Request<Incoming>| {
            let is_peer_call = is_peer && request.uri().path().starts_with(PEER_PATH);
            is_peer_connection.fetch_or(is_peer_call, Ordering::Relaxed);
            let front = self.clone();
            let caller = caller.clone();
            let client = client.clone();
            let unsent = unsent.clone();
            async move {
                Ok::<_, Infallible>(
                    front
                        .answer(request, caller, client, unsent, is_peer_call, has_tls)
                        .await,
                )
            }
        });
        let streams_max = if is_peer {
            PEER_STREAMS
        } else {
            CLIENT_STREAMS
        };
        let mut builder = auto::Builder::new(executor.clone());
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(streams_max)
            // h2 reads all buffered frames before it accepts a call, and by default closes the
            // connection at the 21st cancelled one. A node finds more than that after a pause.
            .max_pending_accept_reset_streams(streams_max as usize)
            .max_frame_size(FRAME_BYTES)
            .initial_stream_window_size(window_bytes.min(STREAM_WINDOW_BYTES))
            .initial_connection_window_size(window_bytes)
            // These keep-alives can be rare, because the connecting end sends its own more often.
            // That end must notice a dead connection quickly, because its calls would hang.
            .keep_alive_interval(Some(Duration::from_secs(5)))
            .keep_alive_timeout(LONG_DEADLINE);
        builder.http1().timer(TokioTimer::new());
        if is_http2 {
            builder = builder.http2_only();
        }
        let connection = builder
            .serve_connection(TokioIo::new(io), service)
            .into_owned();
        let connection = watcher.watch(connection).boxed();
        let calls = executor.clone();
        let served = async move {
            let client = &calls.slot.client;
            tokio::select! {
                biased;
                ended = paused_by_backlog(|| calls.backlog(), connection) => {
                    if let Err(error) = ended {
                        tracing::debug!("a connection ended: {error}");
                    }
                }
                () = watched.stalled(client) => {
                    tracing::warn!(client = client.name(), "closing the connection of a stalled reader");
                }
            }
        };
        let Some(threads) = threads else {
            return executor.run(TaskPlace::MainThread, served.boxed()).await;
        };
        let place = TaskPlace::ServingThreads(threads.runtime().clone());
        let served = fatal::contained(executor.run(place, served.boxed()));
        threads.run(served.map(drop).boxed()).await;
    }

    async fn answer(
        self,
        mut request: http::Request<Incoming>,
        caller: CallerIdentity,
        client: Arc<ClientAccount>,
        unsent: UnsentAnswers,
        is_peer_call: bool,
        has_tls: bool,
    ) -> http::Response<tonic::body::Body> {
        let is_about_entries = request.uri().path().starts_with(entries::PATH);
        let Some((mut routes, gate)) = self
            .routes
            .filter(|_| is_about_entries || is_grpc(&request))
        else {
            return self.pages.answer(&request, &caller, has_tls).await;
        };
        request.extensions_mut().insert(caller);
        if is_peer_call {
            let answered = fatal::essential(tower::Service::call(&mut routes, request)).await;
            return answered.map_or_else(
                |never| match never {},
                |response| response.map(essential_body),
            );
        }
        let charges = CallCharges::default();
        request.extensions_mut().insert(client.clone());
        request.extensions_mut().insert(charges.clone());
        let request = request.map(|body| BudgetedBody {
            body,
            client,
            charges,
            held: None,
            waits: None,
            silence: RequestStallTimer::default(),
        });
        if is_about_entries {
            let response = Box::pin(entries::answer(gate, has_tls, request)).await;
            return response
                .map(|body| tonic::body::Body::new(unsent.watch(BudgetKind::Reads, body)));
        }
        let answered = tower::Service::call(&mut routes, request).await;
        let (mut parts, body) = answered.unwrap_or_else(|never| match never {}).into_parts();
        let budget = parts
            .extensions
            .remove::<BudgetKind>()
            .unwrap_or(BudgetKind::Reads);
        let body = match parts.extensions.remove::<CallCharges>() {
            Some(charges) => {
                tonic::body::Body::new(unsent.watch(budget, ChargedAnswer { body, charges }))
            }
            None => body,
        };
        http::Response::from_parts(parts, body)
    }
}

/// Counts a connection that is closed because there are too many.
fn refuse(why: &str) {
    metrics::journal_connections_refused_total
        .series([])
        .increment(1);
    tracing::debug!("refused a connection: {why}");
}

async fn handshake(
    tls: Arc<Reloading<rustls::ServerConfig>>,
    io: BoxedIo,
) -> Result<(BoxedIo, CallerIdentity), BoxError> {
    let config = tls.for_connection().await;
    let accept = tokio_rustls::TlsAcceptor::from(config).accept(ReadAheadConnection::new(io));
    let stream = tokio::time::timeout(LONG_DEADLINE, accept).await??;
    let caller = {
        let (_, connection) = stream.get_ref();
        let certificate = connection
            .peer_certificates()
            .and_then(|chain| chain.first());
        CallerIdentity::of_certificate(certificate.ok_or("no certificate was shown")?)?
    };
    Ok((Box::new(stream), caller))
}

/// Runs the tasks of one connection under the fair scheduling of its client
/// ([`ClientAccount::run`]). These tasks are the connection itself, and hyper's task for each call.
#[derive(Clone)]
struct Executor {
    slot: Arc<ConnectionSlot>,
    /// Set once another node has made a call on this connection. From then on the connection's
    /// tasks do not wait for the turns of clients. The caller's name alone does not set the flag,
    /// because without TLS every caller passes as a node.
    is_peer_connection: Arc<AtomicBool>,
}

impl Executor {
    fn backlog(&self) -> &Arc<CallBacklog> {
        if self.is_peer_connection.load(Ordering::Relaxed) {
            &self.slot.client.peer_backlog
        } else {
            &self.slot.client.backlog
        }
    }

    fn run<F: Future>(self, place: TaskPlace, task: F) -> impl Future<Output = F::Output> {
        self.slot.client.clone().run(place, task, move || {
            self.is_peer_connection.load(Ordering::Relaxed)
        })
    }
}

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for Executor
where
    F::Output: Send,
{
    fn execute(&self, task: F) {
        let waiting = self.backlog().add();
        // A closed connection counts against the limits until its calls have begun. That bounds the
        // backlogs of all clients together.
        let slot = self.slot.clone();
        let call = async move {
            drop((waiting, slot));
            task.await
        };
        let call = self.clone().run(TaskPlace::MainThread, call);
        tokio::spawn(fatal::contained(call));
    }
}

/// Wraps the body of an answer to another node. A panic while the body is polled is then fatal,
/// like a panic in the handler. Covering the handler is not enough, because the body is produced
/// while it is sent, after the handler has returned.
fn essential_body(body: tonic::body::Body) -> tonic::body::Body {
    struct Essential(tonic::body::Body);
    impl hyper::body::Body for Essential {
        type Data = Bytes;
        type Error = tonic::Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
            fatal::essentially(|| Pin::new(&mut self.0).poll_frame(cx))
        }

        fn is_end_stream(&self) -> bool {
            self.0.is_end_stream()
        }

        fn size_hint(&self) -> SizeHint {
            self.0.size_hint()
        }
    }
    tonic::body::Body::new(Essential(body))
}

/// A request's body with backpressure: it is read only as far as its client's budget allows.
struct BudgetedBody<B> {
    body: B,
    client: Arc<ClientAccount>,
    charges: CallCharges,
    /// A frame that was read, but is not charged yet.
    held: Option<Frame<Bytes>>,
    waits: Option<BoxFuture<'static, Option<MemoryCharge>>>,
    silence: RequestStallTimer,
}

impl<B> BudgetedBody<B> {
    /// Ready with a refusal if a message has stopped halfway, and others wait for its memory.
    fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<BoxError> {
        if self.charges.is_empty() {
            return Poll::Pending;
        }
        ready!(self.silence.poll_stalled(cx, &self.client));
        let why = "this request has stopped halfway, and other requests need its memory";
        Poll::Ready(tonic::Status::resource_exhausted(why).into())
    }
}

impl<B> hyper::body::Body for BudgetedBody<B>
where
    B: hyper::body::Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.held.is_none() {
            let Poll::Ready(polled) = Pin::new(&mut self.body).poll_frame(cx) else {
                return self.poll_stalled(cx).map(|refusal| Some(Err(refusal)));
            };
            let frame = match polled {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end.map(|frame| frame.map_err(Into::into))),
            };
            self.silence.on_received();
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            match self.client.try_charge(BudgetKind::Requests, bytes) {
                Some(charge) => {
                    self.charges.add(charge);
                    return Poll::Ready(Some(Ok(frame)));
                }
                None => {
                    let charged = self.client.clone().charge(BudgetKind::Requests, bytes);
                    let charged = tokio::time::timeout(BUDGET_TIMEOUT, charged);
                    (self.held, self.waits) = (Some(frame), Some(charged.map(Result::ok).boxed()));
                }
            }
        }
        let Some(waits) = &mut self.waits else {
            return Poll::Ready(None);
        };
        let charge = ready!(waits.as_mut().poll(cx));
        self.waits = None;
        let frame = self.held.take();
        match charge {
            Some(charge) => {
                self.charges.add(charge);
                Poll::Ready(frame.map(Ok))
            }
            None => {
                let why =
                    "this client's requests under way hold all the memory that it may use here";
                Poll::Ready(Some(Err(tonic::Status::resource_exhausted(why).into())))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.held.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The body of an answer whose messages are charged to its client. Each message's bytes hold its
/// charge until the transport has sent them. Releasing the charge at the next poll would be too
/// early, because the transport asks for the next message while the previous one still waits for
/// flow control.
struct ChargedAnswer<B> {
    body: B,
    charges: CallCharges,
}

impl<B> hyper::body::Body for ChargedAnswer<B>
where
    B: hyper::body::Body<Data = Bytes> + Unpin,
{
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let charged = |bytes: Bytes| match self.charges.take() {
            Some(charge) => with_charge(bytes, charge),
            None => bytes,
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(charged))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::thread::{self, ThreadId};

    use http_body_util::{BodyExt, Full};
    use journal_client::tls::{TlsFiles, TlsIdentity};
    use journal_client::transport::{self, ChannelOptions, Io};
    use journal_client::{ClientSettings, Cluster, Connector, TcpConnector};
    use parking_lot::Mutex;
    use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream, ReadBuf};

    use super::*;
    use crate::api::clients::one_client;
    use crate::process::health::HealthRegistry;
    use crate::process::serving::ServingThreadsConnector;
    use crate::view::live::LiveView;

    /// A front that serves only pages, and allows four handshakes at once.
    fn front(tls: Option<Arc<Reloading<rustls::ServerConfig>>>) -> NodeFrontend {
        let connector = Arc::new(TcpConnector::new(None, false).unwrap());
        let cluster = Cluster::new(["127.0.0.1:1"], connector, ClientSettings::default()).unwrap();
        NodeFrontend {
            routes: None,
            pages: NodePages {
                health: HealthRegistry::default(),
                metrics: crate::process::metrics::handle(),
                live_view: LiveView::new(cluster.admin()),
                hosts: Default::default(),
                gate: None,
                rules: AccessRules::open(None),
            },
            tls,
            clients: Arc::default(),
            handshakes: Arc::new(PendingHandshakes::new(4)),
            unverified: Arc::default(),
            rules: AccessRules::open(Some(Vec::new())),
            threads: None,
        }
    }

    fn connect(front: &NodeFrontend, graceful: &GracefulShutdown) -> DuplexStream {
        let (client, server) = tokio::io::duplex(1 << 16);
        let accepted = AcceptedConnection {
            io: Box::new(server),
            address: ([10, 0, 0, 1], 1).into(),
            has_tls: false,
            certificate: None,
        };
        tokio::spawn(front.clone().serve(accepted, graceful.watcher()));
        client
    }

    /// Tells on which thread it was last read.
    struct TracedStream(DuplexStream, Arc<Mutex<Option<ThreadId>>>);

    impl AsyncRead for TracedStream {
        fn poll_read(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<std::io::Result<()>> {
            *self.1.lock() = Some(thread::current().id());
            Pin::new(&mut self.0).poll_read(cx, buffer)
        }
    }

    /// Gives out one connection.
    struct OneConnection(Mutex<Option<Box<dyn Io>>>);

    #[async_trait::async_trait]
    impl Connector for OneConnection {
        async fn connect(&self, _: &str) -> std::io::Result<Box<dyn Io>> {
            Ok(self.0.lock().take().unwrap())
        }
    }

    #[tokio::test]
    async fn both_ends_of_a_connection_are_read_on_the_serving_threads() {
        let threads = Arc::new(ServingThreads::start(2).unwrap());
        let (to_server, from_client) = tokio::io::duplex(1 << 16);
        let (to_client, from_server) = tokio::io::duplex(1 << 16);
        let readers: [Arc<Mutex<Option<ThreadId>>>; 2] = Default::default();
        let server = tokio::io::join(TracedStream(from_client, readers[0].clone()), to_client);
        let client = tokio::io::join(TracedStream(from_server, readers[1].clone()), to_server);

        let front = NodeFrontend {
            threads: Some(threads.clone()),
            ..front(None)
        };
        let accepted = AcceptedConnection {
            io: Box::new(server),
            address: ([10, 0, 0, 1], 1).into(),
            has_tls: false,
            certificate: None,
        };
        let graceful = GracefulShutdown::new();
        tokio::spawn(front.serve(accepted, graceful.watcher()));
        let connector = ServingThreadsConnector {
            inner: Arc::new(OneConnection(Mutex::new(Some(Box::new(client))))),
            threads,
        };
        let options = ChannelOptions::default();
        let channel = transport::channel("localhost:1", Arc::new(connector), &options).unwrap();
        let request = http::Request::get("/livez").body(tonic::body::Body::empty());
        tower::ServiceExt::oneshot(channel.clone(), request.unwrap())
            .await
            .unwrap();

        for reader in readers {
            assert_ne!(reader.lock().unwrap(), thread::current().id());
        }
    }

    /// All frames are written before the node reads the first, as if it had been paused.
    #[tokio::test]
    async fn a_hundred_cancelled_calls_do_not_close_the_connection() {
        const HEADERS: u8 = 1;
        const RST_STREAM: u8 = 3;
        const SETTINGS: u8 = 4;
        const GOAWAY: u8 = 7;
        const END_STREAM_AND_HEADERS: u8 = 5;
        /// `GET http://a/` in HPACK.
        const GET: &[u8] = &[0x82, 0x86, 0x84, 0x01, 0x01, b'a'];
        const CANCEL: &[u8] = &[0, 0, 0, 8];
        const LAST_CALL: u32 = 201;
        let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
            let start = [0, 0, payload.len() as u8, kind, flags];
            [&start[..], &stream.to_be_bytes()[..], payload].concat()
        };
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        bytes.extend(frame(SETTINGS, 0, 0, &[]));
        for stream in (1..LAST_CALL).step_by(2) {
            bytes.extend(frame(HEADERS, END_STREAM_AND_HEADERS, stream, GET));
            bytes.extend(frame(RST_STREAM, 0, stream, CANCEL));
        }
        bytes.extend(frame(HEADERS, END_STREAM_AND_HEADERS, LAST_CALL, GET));

        let graceful = GracefulShutdown::new();
        let mut client = connect(&front(None), &graceful);
        client.write_all(&bytes).await.unwrap();
        loop {
            let length_and_kind = client.read_u32().await.unwrap();
            let _flags = client.read_u8().await.unwrap();
            let stream = client.read_u32().await.unwrap();
            let mut payload = vec![0; (length_and_kind >> 8) as usize];
            client.read_exact(&mut payload).await.unwrap();
            let kind = length_and_kind as u8;
            assert_ne!(kind, GOAWAY, "{}", String::from_utf8_lossy(&payload));
            if (kind, stream) == (HEADERS, LAST_CALL) {
                break;
            }
        }
    }

    /// Handshakes need a limit, because each uses a file descriptor. Silent sockets that reach the
    /// limit must not keep a new connection out.
    #[tokio::test]
    async fn silent_handshakes_make_room_for_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let cert = dir.path().join("cert");
        let key = dir.path().join("key");
        let signer = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::new(vec!["node".to_owned()])
            .unwrap()
            .self_signed(&signer)
            .unwrap();
        std::fs::write(&cert, certificate.pem()).unwrap();
        std::fs::write(&key, signer.serialize_pem()).unwrap();
        let tls = TlsFiles {
            ca: cert.clone(),
            identity: Some(TlsIdentity { cert, key }),
            server_name: None,
        };
        let tls = Reloading::new(tls, |tls| tls.server_config(&[b"h2"])).unwrap();
        let front = front(Some(Arc::new(tls)));
        let graceful = GracefulShutdown::new();
        let mut silent: Vec<_> = (0..5).map(|_| connect(&front, &graceful)).collect();
        assert_eq!(silent[0].read(&mut [0]).await.unwrap(), 0);
        for newer in &mut silent[1..] {
            assert!(
                newer.read_u8().now_or_never().is_none(),
                "connections within the limit must stay open"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_is_read_only_as_its_clients_budget_allows() {
        let client = one_client();
        let charges = CallCharges::default();
        let request = || BudgetedBody {
            body: Full::new(Bytes::from_static(b"message")),
            client: client.clone(),
            charges: charges.clone(),
            held: None,
            waits: None,
            silence: RequestStallTimer::default(),
        };
        let all = client.try_charge(BudgetKind::Requests, usize::MAX).unwrap();
        let mut waiting = request();
        let mut read = std::pin::pin!(waiting.frame());
        assert!(futures::poll!(&mut read).is_pending());
        drop(all);
        assert_eq!(read.await.unwrap().unwrap().into_data().unwrap(), "message");
        assert!(
            client
                .try_charge(BudgetKind::Requests, usize::MAX)
                .is_none(),
            "the message must be charged"
        );
        drop(charges.take());

        let _all = client.try_charge(BudgetKind::Requests, usize::MAX).unwrap();
        let refused = request().frame().await.unwrap().unwrap_err();
        assert!(
            refused.to_string().contains("hold all the memory"),
            "{refused}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_half_sent_request_is_refused_only_when_another_one_waits() {
        let client = one_client();
        let half = Ok::<_, Infallible>(Frame::data(Bytes::from_static(b"half")));
        let frames = futures::stream::iter([half]);
        let frames = futures::StreamExt::chain(frames, futures::stream::pending());
        let mut request = BudgetedBody {
            body: http_body_util::StreamBody::new(frames),
            client: client.clone(),
            charges: CallCharges::default(),
            held: None,
            waits: None,
            silence: RequestStallTimer::default(),
        };
        request.frame().await.unwrap().unwrap();
        let alone = tokio::time::timeout(10 * BUDGET_TIMEOUT, request.frame()).await;
        assert!(alone.is_err());

        let mut waits = std::pin::pin!(client.clone().charge(BudgetKind::Requests, usize::MAX));
        assert!(futures::poll!(&mut waits).is_pending());
        let read = tokio::time::timeout(BUDGET_TIMEOUT, request.frame()).await;
        let refused = read.unwrap().unwrap().unwrap_err();
        assert!(refused.to_string().contains("halfway"), "{refused}");
        drop(request);
        assert!(futures::poll!(&mut waits).is_ready());
    }

    #[tokio::test]
    async fn an_answer_is_charged_until_its_bytes_are_sent() {
        let client = one_client();
        let charges = CallCharges::default();
        charges.add(client.try_charge(BudgetKind::Reads, usize::MAX).unwrap());
        let mut answer = ChargedAnswer {
            body: Full::new(Bytes::from_static(b"message")),
            charges,
        };
        let unsent = answer.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(unsent, "message");
        drop(answer);
        assert!(
            client.try_charge(BudgetKind::Reads, 1).is_none(),
            "unsent bytes must stay charged"
        );
        drop(unsent);
        assert!(client.try_charge(BudgetKind::Reads, usize::MAX).is_some());
    }
}
