//! One client connection, from accept to close: TLS if the listener requires it, protocol detection
//! (HTTP/1.1 or HTTP/2), and routing. gRPC calls go to the services, and all other requests go to
//! the JSON gateway or the health and metrics pages. Each gRPC call carries the [`Credentials`] of
//! its connection.

use std::future::ready;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use etcd_http2::PREFACE;
use etcd_http2::connection::TransportSettings;
use etcd_memory::MemoryBudget;
use etcd_replica::metrics::AdapterMetrics;
use etcd_replica::metrics::traffic::CountingIo;
use futures::future::BoxFuture;
use http::{Request, Response, header};
use journal_client::LONG_DEADLINE;
use journal_client::tls::{
    PendingHandshakes, ReadAheadConnection, Reloading, ServerTlsFiles, TlsError, log_refused,
};
use journal_client::transport::Io;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tonic::Status;
use tonic::body::Body;

use super::pages::AdapterPages;
use super::replaying::PrefixedIo;
use super::standby_service::ForwardedClientService;
use super::{access, guests, http1};
use crate::api::{GrpcServices, UnaryCall, is_of_service};
use crate::auth::{CommonName, Credentials};
use crate::config::HttpConfig;
use crate::drain::{Drain, SPREAD};
use crate::gateway;
use crate::tunnel;

/// Timeout for receiving a client's first bytes.
const BEGIN_MAX: Duration = Duration::from_secs(30);
/// Once the drain has begun, a client that has sent nothing yet gets only this long to send its
/// first bytes.
const PREFACE_MAX: Duration = Duration::from_secs(1);
/// Calls that are still running this long after the drain began are cut off. The drain itself ends
/// long-lived streams over the period [`SPREAD`]. This limit is longer than that period, so that
/// the last stream can end normally.
const LEAVE_MAX: Duration = SPREAD.saturating_add(Duration::from_secs(5));

/// The TLS handshakes under way in this process. They may use half of the connections, so that
/// sockets without a certificate never reach the connection limit, at which all further clients
/// would wait.
static HANDSHAKES: LazyLock<PendingHandshakes> =
    LazyLock::new(|| PendingHandshakes::new(super::listen::connections_max() / 2));
/// The connections of the metrics listeners. The connection limit does not apply to them, so they
/// have their own: a sixteenth of the file descriptors. They are evicted like handshakes, so that
/// idle sockets keep no health check out.
static PROBES: LazyLock<PendingHandshakes> =
    LazyLock::new(|| PendingHandshakes::new(super::listen::connections_max() / 12));
/// The first byte of a TLS handshake. No HTTP request begins with it.
pub const TLS_FIRST_BYTE: u8 = 22;

/// An accepted socket.
pub enum AcceptedStream {
    Tcp(tokio::net::TcpStream),
    Unix(tokio::net::UnixStream),
    /// A connection that was accepted elsewhere.
    Given(Box<dyn Io>),
}

/// What the start of a connection has shown about its other end.
#[derive(Debug, Default)]
pub struct ConnectionSecurity {
    pub has_tls: bool,
    /// The certificate of the other end, if the listener has verified one.
    pub certificate: Option<CertificateDer<'static>>,
    /// The host name that the other end has asked for in its handshake (SNI).
    pub server_name: Option<String>,
}

pub type ReloadingServerTls = Reloading<rustls::ServerConfig, ServerTlsFiles>;

/// Loads the certificates for the listeners that require TLS.
pub fn certificates(
    tls: Option<&ServerTlsFiles>,
) -> Result<Option<Arc<ReloadingServerTls>>, TlsError> {
    let Some(tls) = tls else { return Ok(None) };
    let certificates = Reloading::new(tls.clone(), |tls| {
        tls.server_config(&[b"h2", b"http/1.1", &tunnel::GREETING])
    })?;
    Ok(Some(Arc::new(certificates)))
}

/// Everything that serves the connections of a listener. Cheap to clone.
#[derive(Clone)]
pub struct ClientFrontend {
    /// `None` for a listener that serves health and metrics only.
    pub services: Option<GrpcServices>,
    pub pages: AdapterPages,
    pub metrics: Arc<AdapterMetrics>,
    pub tls: Option<Arc<ReloadingServerTls>>,
    /// A listener with `tls` serves clients without TLS, too, because its address was configured
    /// both ways.
    pub also_plain: bool,
    pub transport: TransportSettings,
    pub http: Arc<HttpConfig>,
    pub memory: MemoryBudget,
    /// How long a guest keeps its connection.
    pub guests_stay: Duration,
    /// Set only for the peer listener, to which the supervisors of other machines connect. Each
    /// connection there is a tunnel that carries one forwarded client.
    pub standby_service: Option<ForwardedClientService>,
}

/// Answers the requests of one connection.
struct ConnectionHandler {
    front: ClientFrontend,
    /// The credentials that come from the connection itself, and not from a call.
    client: Credentials,
    /// Whether the client uses TLS, to this adapter or to the supervisor that forwards it.
    has_tls: bool,
    drain: Drain,
}

impl ClientFrontend {
    /// Serves a connection until the client closes it. Once the drain begins, closes the connection
    /// gracefully.
    pub async fn serve(self, stream: AcceptedStream, drain: Drain) {
        let is_probe = self.services.is_none();
        let address = stream.address();
        let served = pin!(self.serve_socket(stream, drain));
        if !is_probe {
            served.await;
        } else if PROBES.run(address, served).await.is_err() {
            tracing::debug!(
                "a connection to the metrics listener was closed, because there are too many"
            );
        }
    }

    async fn serve_socket(self, stream: AcceptedStream, drain: Drain) {
        let address = stream.address().map(|address| address.to_string().into());
        let client = Credentials {
            address,
            ..Credentials::default()
        };
        let is_remote = guests::is_remote(&stream);
        match stream {
            AcceptedStream::Tcp(stream) if self.tls.is_none() => {
                self.serve_stream(stream, client, ConnectionSecurity::default(), drain)
                    .await
            }
            stream => match admitted(stream, self.tls.clone(), self.also_plain).await {
                Ok((io, security)) => {
                    let drain = drain.for_one_connection();
                    let is_guest = is_remote && guests::has_shared_name(&security);
                    let _timer =
                        is_guest.then(|| guests::send_home(drain.clone(), self.guests_stay));
                    self.serve_stream(io, client, security, drain).await
                }
                Err(_) => self.metrics.tls_failures.add(1),
            },
        }
    }

    async fn serve_stream<I: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
        self,
        io: I,
        client: Credentials,
        security: ConnectionSecurity,
        drain: Drain,
    ) {
        let ConnectionSecurity {
            has_tls,
            certificate,
            ..
        } = security;
        let Some(standby_service) = &self.standby_service else {
            let client = Credentials {
                common_name: CommonName::of(certificate.as_ref()),
                ..client
            };
            return self.serve_http(io, client, has_tls, drain).await;
        };
        let drain = standby_service.drain();
        let is_proven = certificate.is_some();
        match tunnel::receive(io, standby_service.for_peer(certificate), drain.clone()).await {
            Ok(io) => {
                // `io.name` and `io.has_tls` describe the forwarded client, as claimed by the other
                // end of the tunnel. Trust them only if that end has presented a certificate,
                // because otherwise any program could connect to the peer listener and claim any
                // name.
                let common_name = CommonName(io.name.clone().filter(|_| is_proven));
                let client = Credentials {
                    common_name,
                    forwarded: Some(io.seen.clone()),
                    ..client
                };
                let has_tls = io.has_tls && is_proven;
                self.serve_http(Box::new(io) as Box<dyn Io>, client, has_tls, drain)
                    .await;
            }
            Err(error) => tracing::debug!("a tunnel closed before a client was forwarded: {error}"),
        }
    }

    async fn serve_http<I>(self, io: I, client: Credentials, has_tls: bool, drain: Drain)
    where
        I: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let transport = self.transport;
        let memory = self.memory.account(client.address.clone());
        let client = Credentials {
            charges: Some(memory.charges.clone()),
            ..client
        };
        let leaving = drain.leaving().clone();
        let drain_timeout = async {
            leaving.cancelled().await;
            tokio::time::sleep(LEAVE_MAX).await;
        };
        let mut io = CountingIo::new(io, self.metrics.clone(), |metrics| &metrics.clients);
        let served = async {
            let begun = tokio::select! {
                biased;
                begun = read_preface(&mut io) => begun?,
                () = tokio::time::sleep(BEGIN_MAX) => return Err(io::ErrorKind::TimedOut.into()),
                // When a drain begins, do not close at once, but give the client's first bytes a
                // moment to arrive, so that the server can answer and close gracefully. If the
                // server closed without sending a byte, the client would treat the connection as
                // failed, and back off before it reconnects.
                () = drain.left_for(PREFACE_MAX) => return Ok(()),
            };
            let leaving = drain.leaving().clone();
            let handler = Arc::new(ConnectionHandler {
                front: self,
                client,
                has_tls,
                drain,
            });
            match begun {
                None => {
                    let connection = etcd_http2::connection::Http2Connection::new(
                        io,
                        Http2Handler(handler),
                        transport,
                        memory,
                        leaving,
                    );
                    // tokio normally forces a busy task to yield. Turn that off, because the
                    // connection limits its own work per poll.
                    tokio::task::unconstrained(connection).await
                }
                Some(begun) => {
                    let respond = |request| handler.respond(request);
                    http1::serve(
                        PrefixedIo::new(begun, io),
                        &leaving,
                        &memory.charges,
                        respond,
                    )
                    .await
                }
            }
        };
        let served = tokio::select! {
            biased;
            served = served => served,
            () = drain_timeout => Err(io::ErrorKind::TimedOut.into()),
        };
        if let Err(error) = served {
            tracing::debug!("a connection ended: {error}");
        }
    }
}

impl AcceptedStream {
    /// The IP address of the other end.
    pub fn address(&self) -> Option<IpAddr> {
        match self {
            AcceptedStream::Tcp(stream) => stream
                .peer_addr()
                .ok()
                .map(|address| address.ip().to_canonical()),
            AcceptedStream::Unix(_) | AcceptedStream::Given(_) => None,
        }
    }

    pub fn bare(self) -> Box<dyn Io> {
        match self {
            AcceptedStream::Tcp(stream) => Box::new(stream),
            AcceptedStream::Unix(stream) => Box::new(stream),
            AcceptedStream::Given(stream) => stream,
        }
    }
}

/// Prepares an accepted connection. If the listener has `tls`, completes the handshake within
/// [`LONG_DEADLINE`], or logs why it failed. With `also_plain`, the client's first byte decides
/// whether there is a handshake.
pub async fn admitted(
    stream: AcceptedStream,
    tls: Option<Arc<ReloadingServerTls>>,
    also_plain: bool,
) -> io::Result<(Box<dyn Io>, ConnectionSecurity)> {
    let address = stream.address();
    let mut stream = stream.bare();
    let Some(tls) = tls else {
        return Ok((stream, ConnectionSecurity::default()));
    };
    if also_plain {
        // A silent socket may be a handshake, so it counts as one.
        let first =
            tokio::time::timeout(BEGIN_MAX, HANDSHAKES.run(address, stream.read_u8())).await;
        let first = first.map_err(|_| io::ErrorKind::TimedOut)???;
        stream = Box::new(PrefixedIo::new(vec![first], stream));
        if first != TLS_FIRST_BYTE {
            return Ok((stream, ConnectionSecurity::default()));
        }
    }
    let secured = async {
        let config = tls.for_connection().await;
        tokio_rustls::TlsAcceptor::from(config)
            .accept(ReadAheadConnection::new(stream))
            .await
    };
    let secured = tokio::time::timeout(LONG_DEADLINE, HANDSHAKES.run(address, secured)).await;
    let secured = secured
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        .and_then(|secured| secured);
    let stream = secured.inspect_err(|error| log_refused(address, error))?;
    let certificate = stream
        .get_ref()
        .1
        .peer_certificates()
        .and_then(|chain| chain.first())
        .cloned();
    let server_name = stream.get_ref().1.server_name().map(str::to_owned);
    Ok((
        Box::new(stream),
        ConnectionSecurity {
            has_tls: true,
            certificate,
            server_name,
        },
    ))
}

impl ConnectionHandler {
    async fn respond<B>(&self, mut request: Request<B>) -> Response<Body>
    where
        B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let ClientFrontend {
            services,
            pages,
            http,
            ..
        } = &self.front;
        let Some(services) = services else {
            if let Some(refusal) = pages.refuse_host(&request, self.has_tls) {
                return refusal;
            }
            return pages.answer(&request).await;
        };
        request.extensions_mut().insert(self.drain.clone());
        request.extensions_mut().insert(self.client.clone());
        if is_grpc(&request) {
            return services.call(request).await;
        }
        if let Some(response) = access::answer(http, &request, self.has_tls) {
            return response;
        }
        let origin = request.headers().get(header::ORIGIN).cloned();
        let mut response = if http.gateway && gateway::serves(request.uri().path()) {
            gateway::answer(services, request).await
        } else {
            pages.answer(&request).await
        };
        access::add_cors_headers(http, origin.as_ref(), &mut response);
        response
    }
}

/// The handler of an HTTP/2 connection, whose calls share it.
struct Http2Handler(Arc<ConnectionHandler>);

impl etcd_http2::RequestHandler for Http2Handler {
    type Call = UnaryCall;

    fn unary(&self, request: &Request<()>) -> Option<UnaryCall> {
        self.0
            .front
            .services
            .as_ref()
            .and_then(|services| services.unary(request))
    }

    fn message_bytes_max(&self) -> usize {
        self.0
            .front
            .services
            .as_ref()
            .map_or(0, GrpcServices::message_bytes_max)
    }

    fn decoded_bytes(&self, call: &UnaryCall, message: &[u8]) -> usize {
        call.decoded_bytes(message)
    }

    fn answer(
        &self,
        call: UnaryCall,
        message: Bytes,
    ) -> BoxFuture<'static, Result<etcd_http2::UnaryResponse, Status>> {
        match &self.0.front.services {
            Some(services) => services.answer(call, self.0.client.clone(), message),
            None => Box::pin(ready(Err(Status::unimplemented(
                "there are no services here",
            )))),
        }
    }

    fn serve(
        &self,
        request: Request<etcd_http2::RequestBody>,
    ) -> BoxFuture<'static, Response<Body>> {
        let handler = self.0.clone();
        Box::pin(async move { handler.respond(request).await })
    }
}

/// Reads the HTTP/2 preface, the fixed bytes with which an HTTP/2 client begins, and returns
/// `None`. If the connection begins with something else, returns the bytes that were read, for the
/// HTTP/1.1 server.
async fn read_preface(io: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    let mut begun = Vec::with_capacity(PREFACE.len());
    while begun.len() < PREFACE.len() {
        // Read no byte beyond the preface, because the rest is for the HTTP/2 connection.
        let mut rest = io.take((PREFACE.len() - begun.len()) as u64);
        if rest.read_buf(&mut begun).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if !PREFACE.starts_with(&begun) {
            return Ok(Some(begun));
        }
    }
    Ok(None)
}

/// Whether the request goes to the gRPC services: it must use HTTP/2 and gRPC's content type. An
/// HTTP/2 request with another content type also goes there if its path names a service, so that
/// the request is refused with a gRPC error.
fn is_grpc<B>(request: &Request<B>) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE);
    request.version() == http::Version::HTTP_2
        && (kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
            || is_of_service(request.uri().path()))
}
