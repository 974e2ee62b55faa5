//! Sockets: HTTP/1.1 and HTTP/2 on one port, TLS with certificates that are replaced, unix sockets,
//! and the answer to unknown methods.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use etcd_server::adapter::Adapter;
use etcd_server::auth::CommonName;
use etcd_server::front::connection::{AcceptedStream, admitted, certificates};
use hyper_util::rt::TokioIo;
use journal_client::TlsFiles;
use journal_client::tls::{
    CertificateRole, ClientCertRequirements, PresentsCertificate, ServerTlsFiles, ServerTlsOptions,
    TlsIdentity,
};
use local_cluster::{PATIENCE, eventually};
use proto::etcd::kv_client::KvClient;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{LeaseKeepAliveRequest, PutRequest, RangeRequest, WatchRequest};
use proto::health::HealthCheckRequest;
use proto::health::health_client::HealthClient;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::version::{TLS12, TLS13};
use rustls::{CipherSuite, SupportedProtocolVersion};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tonic::codec::CompressionEncoding::Gzip;
use tonic::transport::{Channel, Endpoint};

use crate::world::{World, bytes, from, start};

pub async fn ask_http1(address: &str, path: &str) -> String {
    ask(tokio::net::TcpStream::connect(address).await.unwrap(), path).await
}

pub async fn ask(mut stream: impl AsyncRead + AsyncWrite + Unpin, path: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nHost: adapter\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn pages_and_calls_share_one_port() {
    let mut world = World::new().await;
    world.put("k", "v").await;
    let address = world.adapter.addresses[0].clone();
    let health = ask_http1(&address, "/health").await;
    assert!(
        health.starts_with("HTTP/1.1 200 OK")
            && health.ends_with(r#"{"health":"true","reason":""}"#),
        "{health}"
    );
    let metrics = ask_http1(&address, "/metrics").await;
    let put = r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Put",grpc_service="etcdserverpb.KV""#;
    assert!(metrics.contains(put), "{metrics}");
    assert!(metrics.contains("etcd_server_has_leader 1\n"));
    let mut client = HealthClient::new(world.channel.clone());
    let checked = client
        .check(HealthCheckRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        checked.status(),
        proto::health::health_check_response::ServingStatus::Serving
    );
}

#[tokio::test]
async fn an_unknown_method_is_unimplemented() {
    let world = World::new().await;
    for path in [
        "/etcdserverpb.KV/Nothing",
        "/no.such.Service/Method",
        "/etcdserverpb.Watch/Nothing",
    ] {
        let mut grpc = tonic::client::Grpc::new(world.channel.clone());
        grpc.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<RangeRequest, RangeRequest>::default();
        let call = grpc.unary(
            tonic::Request::new(RangeRequest::default()),
            path.parse().unwrap(),
            codec,
        );
        assert_eq!(
            call.await.unwrap_err().code(),
            tonic::Code::Unimplemented,
            "{path}"
        );
    }
}

#[tokio::test]
async fn clients_may_compress_their_requests() {
    let world = World::new().await;
    let channel = world.channel.clone();
    let put = PutRequest {
        key: bytes("k"),
        value: bytes(&"v".repeat(1000)),
        ..Default::default()
    };
    KvClient::new(channel.clone())
        .send_compressed(Gzip)
        .put(put)
        .await
        .unwrap();
    let create = tokio_stream::iter([WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(from("k", 1))),
    }]);
    let mut watch = WatchClient::new(channel.clone()).send_compressed(Gzip);
    let mut watched = watch.watch(create).await.unwrap().into_inner();
    assert!(watched.message().await.unwrap().unwrap().created);
    assert_eq!(
        watched.message().await.unwrap().unwrap().events[0]
            .kv
            .as_ref()
            .unwrap()
            .value
            .len(),
        1000
    );
    let renew = tokio_stream::iter([LeaseKeepAliveRequest { id: 7 }]);
    let mut lease = LeaseClient::new(channel).send_compressed(Gzip);
    assert_eq!(
        lease
            .lease_keep_alive(renew)
            .await
            .unwrap()
            .into_inner()
            .message()
            .await
            .unwrap()
            .unwrap()
            .id,
        7
    );
}

#[tokio::test]
async fn a_unix_socket_serves_as_a_port_does() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.sock");
    let adapter = start(&[], &format!("unix://{}", path.display())).await;
    let socket = path.clone();
    let connector = tower::service_fn(move |_| {
        let socket = socket.clone();
        async move {
            tokio::net::UnixStream::connect(socket)
                .await
                .map(TokioIo::new)
        }
    });
    let channel = Endpoint::from_static("http://localhost")
        .connect_with_connector(connector)
        .await
        .unwrap();
    let mut kv = KvClient::new(channel);
    assert!(
        kv.range(RangeRequest {
            key: bytes("k"),
            ..Default::default()
        })
        .await
        .is_ok()
    );
    drop(kv);
    adapter.shutdown().await;
    assert!(!path.exists(), "the socket's file is still there");
    // Leave a socket file behind, as a dead process does. The next adapter must replace that file.
    // The socket never listens, because a child that another test is just starting would keep it
    // alive until its `exec`.
    let dead = tokio::net::UnixSocket::new_stream().unwrap();
    dead.bind(&path).unwrap();
    drop(dead);
    start(&[], &format!("unix://{}", path.display())).await;
}

/// The common name in a client's certificate matters, because the adapter treats the client as the
/// user of that name.
#[tokio::test]
async fn a_connection_has_the_common_name_that_its_client_proved() {
    let authority = Authority::new();
    authority.issue("server", "localhost");
    authority.issue("client", "client.example");
    let ca = authority.path("ca.pem");
    let options = ServerTlsOptions::default();
    let server = ServerTlsFiles {
        identity: authority.identity("server"),
        clients: Some(ClientCertRequirements::of(ca.clone())),
        options,
    };
    let client = TlsFiles {
        ca,
        identity: Some(authority.identity("client")),
        server_name: None,
    }
    .client_config(CertificateRole::Adapter)
    .unwrap();
    let (near, far) = tokio::io::duplex(64 << 10);
    let connecting = tokio_rustls::TlsConnector::from(Arc::new(client))
        .connect("localhost".try_into().unwrap(), near);
    let admitting = admitted(
        AcceptedStream::Given(Box::new(far)),
        certificates(Some(&server)).unwrap(),
        false,
    );
    let (connected, admitted) = tokio::join!(connecting, admitting);
    connected.unwrap();
    assert_eq!(
        CommonName::of(admitted.unwrap().1.certificate.as_ref())
            .0
            .as_deref(),
        Some("client.example")
    );
}

/// A CA, and the certificates that it has issued.
pub struct Authority {
    ca: rcgen::CertifiedIssuer<'static, rcgen::KeyPair>,
    dir: tempfile::TempDir,
}

impl Authority {
    pub fn new() -> Authority {
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let ca = rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap())
            .unwrap();
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("ca.pem"), ca.pem()).unwrap();
        Authority { ca, dir }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn identity(&self, file: &str) -> TlsIdentity {
        TlsIdentity {
            cert: self.path(&format!("{file}.pem")),
            key: self.path(&format!("{file}.key")),
        }
    }

    /// Writes a certificate with `name` as both host name and common name, and its key.
    pub fn issue(&self, file: &str, name: &str) {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.serial_number = Some(file.as_bytes().to_vec().into());
        params.distinguished_name = rcgen::DistinguishedName::new();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        let certificate = params.signed_by(&key, &self.ca).unwrap();
        std::fs::write(self.path(&format!("{file}.pem")), certificate.pem()).unwrap();
        std::fs::write(self.path(&format!("{file}.key")), key.serialize_pem()).unwrap();
    }

    /// Returns a list that revokes the certificates which `issue` wrote under these file names.
    fn revoke(&self, files: &[&str]) -> rcgen::CertificateRevocationList {
        let then = rcgen::date_time_ymd(2020, 1, 1);
        let later = rcgen::date_time_ymd(2020, 2, 1);
        let revoked = |file: &&str| rcgen::RevokedCertParams {
            serial_number: file.as_bytes().to_vec().into(),
            revocation_time: then,
            reason_code: None,
            invalidity_date: None,
        };
        let list = rcgen::CertificateRevocationListParams {
            this_update: then,
            next_update: later,
            crl_number: 1_u64.into(),
            issuing_distribution_point: None,
            revoked_certs: files.iter().map(revoked).collect(),
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        list.signed_by(&self.ca).unwrap()
    }
}

/// Starts an adapter that presents the certificate `server` and trusts this CA.
pub async fn start_secured(authority: &Authority, flags: &[&str]) -> Adapter {
    let flag = |name: &str, file: &str| format!("--{name}={}", authority.path(file).display());
    let tls_flags = [
        flag("cert-file", "server.pem"),
        flag("key-file", "server.key"),
        flag("trusted-ca-file", "ca.pem"),
    ];
    let flags: Vec<_> = tls_flags
        .iter()
        .map(String::as_str)
        .chain(flags.iter().copied())
        .collect();
    start(&flags, "https://127.0.0.1:0").await
}

/// Connects a TLS client that expects the server to be called `name`. The client presents
/// `cert_and_key`, if given.
pub async fn secured(
    address: &str,
    ca: &Path,
    name: &str,
    cert_and_key: Option<(PathBuf, PathBuf)>,
) -> Result<Channel, String> {
    let tls = journal_client::TlsFiles {
        ca: ca.to_owned(),
        identity: cert_and_key.map(|(cert, key)| TlsIdentity { cert, key }),
        server_name: Some(name.to_owned()),
    };
    let config = std::sync::Arc::new(
        tls.client_config(CertificateRole::Adapter)
            .map_err(|error| error.to_string())?,
    );
    let server = tls
        .server_name_of("unused")
        .map_err(|error| error.to_string())?;
    let address = address.to_owned();
    let connector = tower::service_fn(move |_| {
        let config = config.clone();
        let server = server.clone();
        let address = address.clone();
        async move {
            let stream = tokio::net::TcpStream::connect(address).await?;
            tokio_rustls::TlsConnector::from(config)
                .connect(server, stream)
                .await
                .map(TokioIo::new)
        }
    });
    let endpoint = Endpoint::from_static("http://localhost").connect_timeout(PATIENCE);
    endpoint
        .connect_with_connector(connector)
        .await
        .map_err(|error| format!("{error:?}"))
}

async fn reads(channel: Channel) -> Result<(), String> {
    let request = RangeRequest {
        key: bytes("k"),
        ..Default::default()
    };
    KvClient::new(channel)
        .range(request)
        .await
        .map(|_| ())
        .map_err(|status| status.to_string())
}

#[tokio::test]
async fn certificates_are_demanded_and_replaced_without_a_restart() {
    let authority = Authority::new();
    authority.issue("server", "old.example");
    authority.issue("client", "client.example");
    let adapter = start_secured(&authority, &["--client-cert-auth"]).await;
    let address = adapter.addresses[0].clone();
    let ca = authority.path("ca.pem");
    let cert_and_key = || Some((authority.path("client.pem"), authority.path("client.key")));

    let good = secured(&address, &ca, "old.example", cert_and_key())
        .await
        .unwrap();
    reads(good.clone()).await.unwrap();
    let bare = match secured(&address, &ca, "old.example", None).await {
        Ok(channel) => reads(channel).await,
        Err(error) => Err(error),
    };
    assert!(bare.is_err(), "a client without a certificate was accepted");
    assert!(
        secured(&address, &ca, "new.example", cert_and_key())
            .await
            .is_err()
    );

    #[expect(
        clippy::disallowed_methods,
        reason = "the new files need a later time of modification"
    )]
    tokio::time::sleep(Duration::from_millis(20)).await;
    authority.issue("server", "new.example");
    reads(
        secured(&address, &ca, "new.example", cert_and_key())
            .await
            .unwrap(),
    )
    .await
    .unwrap();
    reads(good).await.unwrap();
}

/// Alerts use these metrics to warn of a certificate that expires soon, and of a new certificate
/// that cannot be loaded.
#[tokio::test]
async fn certificate_expiry_and_tls_failures_are_reported() {
    let authority = Authority::new();
    authority.issue("server", "server.example");
    let socket = authority.path("metrics");
    let metrics = format!("--listen-metrics-urls=unix://{}", socket.display());
    let adapter = start_secured(&authority, &[&metrics]).await;
    let value_of = async |metric: &str| {
        let page = ask(
            tokio::net::UnixStream::connect(&socket).await.unwrap(),
            "/metrics",
        )
        .await;
        page.lines()
            .find_map(|line| line.strip_prefix(metric)?.trim().parse::<f64>().ok())
    };
    let server = ServerTlsFiles {
        identity: authority.identity("server"),
        clients: None,
        options: ServerTlsOptions::default(),
    };
    let certificates = certificates(Some(&server)).unwrap().unwrap();
    let before = certificates.certificate().unwrap();
    let expiry =
        value_of("adapter_tls_certificate_expiry_seconds{certificate=\"cert-file\"}").await;
    assert_eq!(
        (expiry, before.reload_failed),
        (Some(before.ends as f64), false)
    );

    assert!(
        secured(
            &adapter.addresses[0],
            &authority.path("ca.pem"),
            "other.example",
            None
        )
        .await
        .is_err()
    );
    let counted = async || value_of("adapter_tls_failures_total").await > Some(0.0);
    eventually("the refused connection is counted", counted)
        .await
        .unwrap();

    std::fs::write(&server.identity.cert, "half a certifi").unwrap();
    let after = certificates.certificate().unwrap();
    assert_eq!((after.ends, after.reload_failed), (before.ends, true));
}

#[tokio::test]
async fn srv_5_revoked_and_unlisted_certificates_are_refused() {
    let authority = Authority::new();
    for name in ["server", "first", "second", "other"] {
        authority.issue(name, &format!("{name}.example"));
    }
    let client = async |adapter: &Adapter, file: &str| {
        let cert_and_key = (
            authority.path(&format!("{file}.pem")),
            authority.path(&format!("{file}.key")),
        );
        let ca = authority.path("ca.pem");
        match secured(
            &adapter.addresses[0],
            &ca,
            "server.example",
            Some(cert_and_key),
        )
        .await
        {
            Ok(channel) => reads(channel).await.is_ok(),
            Err(_) => false,
        }
    };
    let list = authority.path("revoked");
    std::fs::write(&list, authority.revoke(&["server"]).pem().unwrap()).unwrap();
    let revoked = format!("--client-crl-file={}", list.display());
    let names = "--client-cert-allowed-hostname=first.example,second.example";
    let adapter = start_secured(&authority, &[revoked.as_str(), names]).await;
    let accepts = async |file: &str| client(&adapter, file).await;
    assert!(accepts("first").await && accepts("second").await && !accepts("other").await);
    // This time the revocation list is in DER, the format that etcd requires. Every list of
    // `revoke` is overdue (its next update was due in 2020), but the certificates on it must still
    // count as revoked.
    std::fs::write(&list, authority.revoke(&["server", "first"]).der()).unwrap();
    assert!(!accepts("first").await && accepts("second").await);

    let adapter = start_secured(&authority, &["--client-cert-allowed-cn=first.example"]).await;
    assert!(client(&adapter, "first").await && !client(&adapter, "second").await);
}

/// Connects as a client that offers this TLS version and these cipher suites (all suites if
/// `suites` is empty). Returns the negotiated suite, or `None` if the handshake fails.
async fn negotiated(
    adapter: &Adapter,
    authority: &Authority,
    version: &'static SupportedProtocolVersion,
    suites: &[CipherSuite],
) -> Option<CipherSuite> {
    let identity = TlsIdentity {
        cert: authority.path("client.pem"),
        key: authority.path("client.key"),
    };
    let chain = CertificateDer::pem_file_iter(&identity.cert)
        .unwrap()
        .map(Result::unwrap)
        .collect();
    let key = PrivateKeyDer::from_pem_file(&identity.key).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(authority.path("ca.pem")).unwrap())
        .unwrap();
    let mut provider = journal_client::tls::provider();
    provider
        .cipher_suites
        .retain(|suite| suites.is_empty() || suites.contains(&suite.suite()));
    let config = rustls::ClientConfig::builder_with_provider(provider.into())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .unwrap();
    let stream = tokio::net::TcpStream::connect(&adapter.addresses[0])
        .await
        .unwrap();
    let name = "server.example".try_into().unwrap();
    let mut stream = tokio_rustls::TlsConnector::from(std::sync::Arc::new(config))
        .connect(name, stream)
        .await
        .ok()?;
    stream
        .write_all(b"GET /livez HTTP/1.1\r\nHost: adapter\r\nConnection: close\r\n\r\n")
        .await
        .ok()?;
    let mut answer = String::new();
    let _ = stream.read_to_string(&mut answer).await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    stream
        .get_ref()
        .1
        .negotiated_cipher_suite()
        .map(|suite| suite.suite())
}

#[tokio::test]
async fn disabled_tls_versions_and_ciphers_are_refused() {
    let authority = Authority::new();
    authority.issue("server", "server.example");
    authority.issue("client", "client.example");
    let newest = start_secured(&authority, &["--tls-min-version=TLS1.3"]).await;
    assert_eq!(negotiated(&newest, &authority, &TLS12, &[]).await, None);
    assert!(negotiated(&newest, &authority, &TLS13, &[]).await.is_some());

    let older = start_secured(&authority, &["--tls-max-version=TLS1.2"]).await;
    assert!(negotiated(&older, &authority, &TLS12, &[]).await.is_some());
    assert_eq!(negotiated(&older, &authority, &TLS13, &[]).await, None);

    // These are ECDSA suites, because the certificates of this test have elliptic curve keys.
    let chosen =
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384";
    let restricted = start_secured(&authority, &["--cipher-suites", chosen]).await;
    let others = [CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256];
    assert_eq!(
        negotiated(&restricted, &authority, &TLS12, &others).await,
        None
    );
    let suite_name = negotiated(&restricted, &authority, &TLS12, &[])
        .await
        .and_then(|suite| suite.as_str());
    assert!(
        chosen.split(',').any(|suite| suite_name == Some(suite)),
        "{suite_name:?}"
    );
    assert!(
        negotiated(&restricted, &authority, &TLS13, &[])
            .await
            .is_some(),
        "the list applies only to TLS 1.2"
    );

    let any = start_secured(&authority, &[]).await;
    assert!(
        negotiated(&any, &authority, &TLS12, &others)
            .await
            .is_some()
    );
    assert!(negotiated(&any, &authority, &TLS13, &[]).await.is_some());
}
