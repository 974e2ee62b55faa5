//! TLS from certificate files: which peers are accepted, and how certificates are renewed in place.

#![allow(clippy::unwrap_used)]
#![warn(clippy::disallowed_methods)]

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use journal_client::tls::{
    CertificateRole, ClientCertRequirements, Reloading, ServerTlsFiles, ServerTlsOptions,
    TlsIdentity,
};
use journal_client::transport::{ChannelOptions, channel};
use journal_client::{Connector, TcpConnector, TlsFiles};
use openssl::asn1::Asn1Time;
use openssl::hash::MessageDigest;
use openssl::pkey::{PKey, Private};
use openssl::rsa::Rsa;
use openssl::x509::extension::SubjectAlternativeName;
use openssl::x509::{X509, X509Name};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::SupportedProtocolVersion;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

type Authority = CertifiedIssuer<'static, KeyPair>;

fn authority() -> Authority {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Writes the three files of one side: a key, a certificate for `names` signed by `issuer`, and the
/// CA file. The CA file holds the certificate of the authority `trusts`.
fn identity(
    dir: &Path,
    name: &str,
    names: &[&str],
    issuer: &Authority,
    trusts: &Authority,
) -> TlsFiles {
    let key = KeyPair::generate().unwrap();
    let names: Vec<String> = names.iter().map(|name| name.to_string()).collect();
    let cert = CertificateParams::new(names)
        .unwrap()
        .signed_by(&key, issuer)
        .unwrap();
    let at = |kind: &str| dir.join(format!("{name}.{kind}.pem"));
    let tls = TlsFiles {
        ca: at("ca"),
        identity: Some(TlsIdentity {
            cert: at("cert"),
            key: at("key"),
        }),
        server_name: None,
    };
    std::fs::write(at("ca"), trusts.pem()).unwrap();
    std::fs::write(at("cert"), cert.pem()).unwrap();
    std::fs::write(at("key"), key.serialize_pem()).unwrap();
    tls
}

/// Echoes one byte to each client that completes the handshake. Reloads its certificates when they
/// change.
async fn echo(tls: TlsFiles) -> String {
    let config = Arc::new(Reloading::new(tls, |tls| tls.server_config(&[b"h2"])).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = tokio_rustls::TlsAcceptor::from(config.current());
            tokio::spawn(async move {
                let mut stream = acceptor.accept(stream).await?;
                let byte = stream.read_u8().await?;
                stream.write_u8(byte).await?;
                stream.shutdown().await
            });
        }
    });
    address
}

/// Checks that both sides accept each other. Exchanges a byte, because in TLS 1.3 the server's
/// first reply is the only sign that the server accepted the client.
async fn connects(client: &TcpConnector, address: &str) -> std::io::Result<()> {
    let mut stream = client.connect(address).await?;
    stream.write_u8(42).await?;
    assert_eq!(stream.read_u8().await?, 42);
    Ok(())
}

fn connector(tls: &TlsFiles) -> TcpConnector {
    TcpConnector::new(Some(tls.clone()), false).unwrap()
}

#[tokio::test]
async fn both_sides_need_a_certificate_of_the_same_authority() {
    let dir = tempfile::tempdir().unwrap();
    let ours = authority();
    let theirs = authority();
    let server = identity(dir.path(), "server", &["127.0.0.1"], &ours, &ours);
    let address = echo(server).await;

    let trusted = identity(dir.path(), "trusted", &["trusted"], &ours, &ours);
    connects(&connector(&trusted), &address).await.unwrap();

    let foreign = identity(dir.path(), "foreign", &["trusted"], &theirs, &ours);
    assert!(
        connects(&connector(&foreign), &address).await.is_err(),
        "a foreign certificate was accepted"
    );

    let distrustful = identity(dir.path(), "distrustful", &["trusted"], &ours, &theirs);
    assert!(
        connects(&connector(&distrustful), &address).await.is_err(),
        "the client accepted a foreign server"
    );

    let anonymous = TlsFiles {
        identity: None,
        ..trusted
    };
    assert!(
        connects(&connector(&anonymous), &address).await.is_err(),
        "a client without a certificate was accepted"
    );
}

#[tokio::test]
async fn both_sides_prefer_the_post_quantum_key_exchange() {
    let dir = tempfile::tempdir().unwrap();
    let ca = authority();
    let files = identity(dir.path(), "both", &["127.0.0.1"], &ca, &ca);
    let address = echo(files.clone()).await;
    let config = files.client_config(CertificateRole::Node).unwrap();
    let stream = tokio::net::TcpStream::connect(&address).await.unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let name = "127.0.0.1".try_into().unwrap();
    let stream = connector.connect(name, stream).await.unwrap();
    let group = stream.get_ref().1.negotiated_key_exchange_group();
    assert_eq!(group.unwrap().name(), rustls::NamedGroup::X25519MLKEM768);
}

/// rustls cannot read such a certificate, so its host must be checked without rustls.
#[tokio::test]
async fn a_server_certificate_may_have_a_critical_policy() {
    let dir = tempfile::tempdir().unwrap();
    let ca = authority();
    let files = identity(dir.path(), "both", &[], &ca, &ca);
    let TlsIdentity { cert, key } = files.identity.as_ref().unwrap();
    let key = KeyPair::from_pem(&std::fs::read_to_string(key).unwrap()).unwrap();
    let one_policy = vec![0x30, 6, 0x30, 4, 6, 2, 0x2a, 3];
    let mut policies = rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 32], one_policy);
    policies.set_criticality(true);
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, "both");
    params.custom_extensions = vec![policies];
    std::fs::write(cert, params.signed_by(&key, &ca).unwrap().pem()).unwrap();

    let address = echo(files.clone()).await;
    connects(&connector(&files), &address).await.unwrap();
    let other_host = TlsFiles {
        server_name: Some("127.0.0.2".into()),
        ..files
    };
    let refused = connects(&connector(&other_host), &address).await;
    assert!(
        refused
            .unwrap_err()
            .to_string()
            .contains("not valid for name")
    );
}

#[tokio::test]
async fn the_server_certificate_must_contain_the_expected_name() {
    let dir = tempfile::tempdir().unwrap();
    let ours = authority();
    let server = identity(dir.path(), "server", &["node-1.journal"], &ours, &ours);
    let address = echo(server).await;
    let client = identity(dir.path(), "client", &["client"], &ours, &ours);
    assert!(
        connects(&connector(&client), &address).await.is_err(),
        "the certificate does not contain the address"
    );
    let named = |name: &str| TlsFiles {
        server_name: Some(name.into()),
        ..client.clone()
    };
    connects(&connector(&named("node-1.journal")), &address)
        .await
        .unwrap();
    assert!(
        connects(&connector(&named("node-2.journal")), &address)
            .await
            .is_err()
    );
}

#[tokio::test]
async fn valid_new_certificates_are_used_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let old = authority();
    let new = authority();
    let server = identity(dir.path(), "server", &["127.0.0.1"], &old, &old);
    let client = identity(dir.path(), "client", &["client"], &old, &old);
    let address = echo(server).await;
    let connector = connector(&client);
    connects(&connector, &address).await.unwrap();

    // The server's authority changes, and the client still trusts the old one.
    touch_later(&identity(dir.path(), "server", &["127.0.0.1"], &new, &new));
    assert!(connects(&connector, &address).await.is_err());

    // An incomplete renewal leaves invalid files, so the client keeps its old certificates.
    std::fs::write(&client.ca, "no certificate").unwrap();
    assert!(connects(&connector, &address).await.is_err());

    touch_later(&identity(dir.path(), "client", &["client"], &new, &new));
    connects(&connector, &address).await.unwrap();

    std::fs::remove_file(&client.ca).unwrap();
    connects(&connector, &address).await.unwrap();
}

#[test]
fn invalid_certificate_files_fail_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let ours = authority();
    let good = identity(dir.path(), "good", &["a"], &ours, &ours);
    let other = identity(dir.path(), "other", &["b"], &ours, &ours);
    let absent = TlsFiles {
        ca: dir.path().join("absent.pem"),
        ..good.clone()
    };
    let empty = dir.path().join("empty.pem");
    std::fs::write(&empty, "").unwrap();
    let mixed = TlsIdentity {
        cert: good.identity.clone().unwrap().cert,
        key: other.identity.unwrap().key,
    };
    let cases = [
        (absent, "cannot read"),
        (
            TlsFiles {
                ca: empty,
                ..good.clone()
            },
            "contains no certificate",
        ),
        (
            TlsFiles {
                identity: Some(mixed),
                ..good.clone()
            },
            "do not belong together",
        ),
    ];
    for (tls, expected) in cases {
        let error = TcpConnector::new(Some(tls), false)
            .err()
            .expect("bad files were accepted");
        assert!(error.to_string().contains(expected), "{error}");
    }
    let anonymous = TlsFiles {
        identity: None,
        ..good
    };
    assert!(
        anonymous.server_config(&[b"h2"]).is_err(),
        "a server started without a certificate"
    );
}

#[tokio::test]
async fn a_refused_connection_counts_as_never_sent() {
    use journal_client::refusal::never_sent;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    drop(listener);
    let connector = Arc::new(TcpConnector::new(None, false).unwrap());
    let channel = channel(&address, connector, &ChannelOptions::default()).unwrap();
    let mut client = proto::journal::journal_client::JournalClient::new(channel);
    let status = client
        .describe(proto::journal::DescribeRequest::default())
        .await
        .unwrap_err();
    assert!(never_sent(&status), "{status:?}");
}

/// Moves the modification times of the files forward, so that `Reloading` notices the change. The
/// file system's clock may be so coarse that the old and the new version of a file would get the
/// same time.
fn touch_later(tls: &TlsFiles) {
    let identity = tls.identity.as_ref().unwrap();
    for path in [&tls.ca, &identity.cert, &identity.key] {
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.set_modified(SystemTime::now() + Duration::from_secs(2))
            .unwrap();
    }
}

#[tokio::test]
async fn an_expired_certificate_is_refused_on_reconnection() {
    let dir = tempfile::tempdir().unwrap();
    let ours = authority();
    let server = identity(dir.path(), "server", &["127.0.0.1"], &ours, &ours);
    let address = echo(server).await;

    let tls = identity(dir.path(), "client", &["client"], &ours, &ours);
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["client".to_owned()]).unwrap();
    let expiry = SystemTime::now() + Duration::from_secs(5);
    params.not_after = expiry.into();
    let files = tls.identity.clone().unwrap();
    std::fs::write(&files.cert, params.signed_by(&key, &ours).unwrap().pem()).unwrap();
    std::fs::write(&files.key, key.serialize_pem()).unwrap();

    // Use one connector for all connections, so that it would resume the TLS session if the server
    // allowed that. A resumed session presents no certificate, so the server would miss the expiry.
    let client = connector(&tls);
    for _ in 0..3 {
        let connected = connects(&client, &address).await;
        // A certificate counts whole seconds.
        let may_have_expired = SystemTime::now() + Duration::from_secs(1) > expiry;
        assert!(connected.is_ok() || may_have_expired, "{connected:?}");
    }
    #[expect(
        clippy::disallowed_methods,
        reason = "the certificate expires by the wall clock"
    )]
    tokio::time::sleep(Duration::from_secs(7)).await;
    assert!(
        connects(&client, &address).await.is_err(),
        "an expired certificate was accepted"
    );
}

#[test]
fn a_certificate_that_is_not_valid_now_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let ours = authority();
    let tls = identity(dir.path(), "server", &["a"], &ours, &ours);
    let shown = |tls: &TlsFiles| Ok(std::fs::read(&tls.identity.as_ref().unwrap().cert).unwrap());
    let certificates = Reloading::new(tls.clone(), shown).unwrap();
    let good = certificates.current();
    let day = Duration::from_secs(24 * 3600);
    let now = SystemTime::now();
    for (from, until) in [(now - 2 * day, now - day), (now + day, now + 2 * day)] {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["a".to_owned()]).unwrap();
        (params.not_before, params.not_after) = (from.into(), until.into());
        let files = tls.identity.as_ref().unwrap();
        std::fs::write(&files.cert, params.signed_by(&key, &ours).unwrap().pem()).unwrap();
        std::fs::write(&files.key, key.serialize_pem()).unwrap();
        touch_later(&tls);
        assert_eq!(certificates.current(), good);
    }
    touch_later(&identity(dir.path(), "server", &["b"], &ours, &ours));
    assert_ne!(certificates.current(), good);
}

/// A new certificate is valid from the time of its creation, as the issuer's clock shows it. If
/// that clock is ahead of the local one, the certificate is refused at first. It must be loaded
/// later, although its files do not change again.
#[test]
fn a_refused_certificate_is_used_once_it_is_valid() {
    let dir = tempfile::tempdir().unwrap();
    let ours = authority();
    let tls = identity(dir.path(), "server", &["a"], &ours, &ours);
    let shown = |tls: &TlsFiles| Ok(std::fs::read(&tls.identity.as_ref().unwrap().cert).unwrap());
    let certificates = Reloading::new(tls.clone(), shown).unwrap();
    let old = certificates.current();
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["a".to_owned()]).unwrap();
    params.not_before = (SystemTime::now() + Duration::from_secs(2)).into();
    let files = tls.identity.as_ref().unwrap();
    std::fs::write(&files.cert, params.signed_by(&key, &ours).unwrap().pem()).unwrap();
    std::fs::write(&files.key, key.serialize_pem()).unwrap();
    touch_later(&tls);
    let deadline = Instant::now() + Duration::from_secs(120);
    while certificates.current() == old {
        assert!(
            Instant::now() < deadline,
            "the new certificate was never loaded"
        );
        #[expect(
            clippy::disallowed_methods,
            reason = "`eventually` is in a crate that depends on this one"
        )]
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Writes a self-signed certificate with a P-521 key, which is its own authority. With a host, it
/// is of version 3. Without one, it is of version 1, as `openssl x509 -req` creates without
/// `-extfile`.
fn self_signed_p521(dir: &Path, name: &str, host: Option<&str>) -> TlsFiles {
    self_signed(PKey::ec_gen("secp521r1").unwrap(), dir, name, host)
}

fn self_signed(key: PKey<Private>, dir: &Path, name: &str, host: Option<&str>) -> TlsFiles {
    let mut subject = X509Name::builder().unwrap();
    subject.append_entry_by_text("CN", name).unwrap();
    let subject = subject.build();
    let mut builder = X509::builder().unwrap();
    builder.set_subject_name(&subject).unwrap();
    builder.set_issuer_name(&subject).unwrap();
    builder.set_pubkey(&key).unwrap();
    builder
        .set_not_before(&Asn1Time::from_unix(1000).unwrap())
        .unwrap();
    builder
        .set_not_after(&Asn1Time::days_from_now(1).unwrap())
        .unwrap();
    if let Some(host) = host {
        builder.set_version(2).unwrap();
        let names = SubjectAlternativeName::new()
            .ip(host)
            .build(&builder.x509v3_context(None, None))
            .unwrap();
        builder.append_extension(names).unwrap();
    }
    builder.sign(&key, MessageDigest::sha512()).unwrap();
    let files = TlsIdentity {
        cert: dir.join(format!("{name}.pem")),
        key: dir.join(format!("{name}.key")),
    };
    std::fs::write(&files.cert, builder.build().to_pem().unwrap()).unwrap();
    let pem = key.ec_key().and_then(|it| it.private_key_to_pem());
    let pem = pem.or_else(|_| key.private_key_to_pem_pkcs8());
    std::fs::write(&files.key, pem.unwrap()).unwrap();
    TlsFiles {
        ca: files.cert.clone(),
        identity: Some(files),
        server_name: None,
    }
}

#[tokio::test]
async fn both_sides_may_have_p521_keys_and_a_client_version_1() {
    let dir = tempfile::tempdir().unwrap();
    let server = self_signed_p521(dir.path(), "server", Some("127.0.0.1"));
    let client = self_signed_p521(dir.path(), "client", None);
    let address = echo(TlsFiles {
        ca: client.ca.clone(),
        ..server.clone()
    })
    .await;
    assert!(
        connects(&connector(&client), &address).await.is_err(),
        "the client accepted a foreign server"
    );
    let client = TlsFiles {
        ca: server.ca,
        ..client
    };
    connects(&connector(&client), &address).await.unwrap();
    let other_name = TlsFiles {
        server_name: Some("server".into()),
        ..client
    };
    assert!(
        connects(&connector(&other_name), &address).await.is_err(),
        "the common name counted as a host"
    );
}

/// Certificates are public, so a client must prove that it has the key. Each library checks one of
/// these keys, and each version of TLS has its own check.
#[tokio::test]
async fn a_certificate_without_its_key_is_refused() {
    for version in rustls::ALL_VERSIONS {
        needs_its_key(version, || PKey::ec_gen("secp521r1").unwrap()).await;
        needs_its_key(version, || Rsa::generate(1024).unwrap().try_into().unwrap()).await;
    }
}

async fn needs_its_key(version: &'static SupportedProtocolVersion, key: fn() -> PKey<Private>) {
    let dir = tempfile::tempdir().unwrap();
    let server = self_signed_p521(dir.path(), "server", Some("127.0.0.1"));
    let [client, thief] =
        ["client", "thief"].map(|name| self_signed(key(), dir.path(), name, None));
    let only_this_version = ServerTlsFiles {
        identity: server.identity.clone().unwrap(),
        clients: Some(ClientCertRequirements::of(client.ca.clone())),
        options: ServerTlsOptions {
            versions: vec![version],
            ..ServerTlsOptions::default()
        },
    };
    let acceptor =
        tokio_rustls::TlsAcceptor::from(Arc::new(only_this_version.server_config(&[]).unwrap()));
    let connects_with_key_of = async |holder: &TlsFiles| {
        let mut config = TlsFiles {
            ca: server.ca.clone(),
            ..holder.clone()
        }
        .client_config(CertificateRole::Node)
        .unwrap();
        let key = config
            .client_auth_cert_resolver
            .resolve(&[], &[])
            .unwrap()
            .key
            .clone();
        let chain = vec![CertificateDer::from_pem_file(&client.ca).unwrap()];
        config.client_auth_cert_resolver =
            Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key)));
        let (near, far) = tokio::io::duplex(1 << 16);
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let connecting = connector.connect("127.0.0.1".try_into().unwrap(), near);
        tokio::join!(acceptor.accept(far), connecting).0.map(drop)
    };
    assert!(connects_with_key_of(&client).await.is_ok());
    assert!(connects_with_key_of(&thief).await.is_err());
}

#[test]
fn a_nodes_certificate_of_version_1_is_refused_with_advice() {
    let dir = tempfile::tempdir().unwrap();
    let error = self_signed_p521(dir.path(), "old", None)
        .server_config(&[b"h2"])
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("version 1") && error.contains("-extfile"),
        "{error}"
    );
}

/// A named pipe stands for a file whose read hangs.
#[tokio::test]
async fn a_certificate_file_that_hangs_blocks_no_connection() {
    let dir = tempfile::tempdir().unwrap();
    let authority = authority();
    let tls = identity(dir.path(), "node", &["localhost"], &authority, &authority);
    let cert = tls.identity.clone().unwrap().cert;
    let reloading = Arc::new(Reloading::new(tls, |tls| tls.server_config(&[b"h2"])).unwrap());
    let before = reloading.current();
    std::fs::remove_file(&cert).unwrap();
    let made = std::process::Command::new("mkfifo").arg(&cert).status();
    assert!(made.unwrap().success());
    let _silent_writer = std::fs::File::options()
        .read(true)
        .write(true)
        .open(&cert)
        .unwrap();
    for _ in 0..2 {
        assert!(Arc::ptr_eq(&reloading.for_connection().await, &before));
    }
    // The runtime waits for the read, which ends with the writer. Further reads must not begin.
    std::fs::remove_file(&cert).unwrap();
}
