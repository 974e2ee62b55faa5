//! The kinds of certificate that etcd accepts and refuses. The client is OpenSSL's, so it shares no
//! code of the protocol with the adapter. It blocks, so each test has a runtime with a thread of
//! its own.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use etcd_server::adapter::Adapter;
use local_cluster::PATIENCE;
use openssl::asn1::{Asn1Object, Asn1OctetString, Asn1Time};
use openssl::bn::BigNum;
use openssl::ec::{EcGroup, EcKey};
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::{PKey, Private};
use openssl::rsa::Rsa;
use openssl::ssl::{Ssl, SslContext, SslMethod, SslStream, SslVersion};
use openssl::x509::extension::{
    BasicConstraints, ExtendedKeyUsage, KeyUsage, SubjectAlternativeName,
};
use openssl::x509::{X509, X509Extension, X509Name};

use crate::world::start;

/// What kind of certificate to make.
#[derive(Clone, Copy)]
pub struct Kind {
    pub key: fn() -> PKey<Private>,
    pub digest: fn() -> MessageDigest,
    /// A certificate of version 1 has no extensions, so the next four fields do not apply to it.
    pub is_version_1: bool,
    pub is_ca: bool,
    /// Whether the key usage forbids signing certificates.
    pub must_not_issue: bool,
    /// An IP address.
    pub host: Option<&'static str>,
    pub usages: &'static [&'static str],
    pub is_expired: bool,
    /// The beginning of its validity, in seconds since 1970.
    pub not_before: i64,
    /// The number of another critical extension, and its value.
    pub critical: Option<(&'static str, &'static [u8])>,
}

pub const USUAL: Kind = Kind {
    key: || on_curve(Nid::X9_62_PRIME256V1),
    digest: MessageDigest::sha256,
    is_version_1: false,
    is_ca: false,
    must_not_issue: false,
    host: None,
    usages: &[],
    is_expired: false,
    not_before: 1000,
    critical: None,
};
pub const CA: Kind = Kind {
    is_ca: true,
    ..USUAL
};
const VERSION_1: Kind = Kind {
    is_version_1: true,
    ..USUAL
};
const P521: Kind = Kind {
    key: || on_curve(Nid::SECP521R1),
    digest: MessageDigest::sha512,
    ..USUAL
};

fn on_curve(curve: Nid) -> PKey<Private> {
    PKey::from_ec_key(EcKey::generate(&EcGroup::from_curve_name(curve).unwrap()).unwrap()).unwrap()
}

/// A certificate with its key, and with the certificates of its issuers.
pub struct Certified {
    certificate: X509,
    key: PKey<Private>,
    issuers: Vec<X509>,
}

impl Kind {
    /// Makes a certificate with this common name. Without an issuer, it is self-signed.
    pub fn make(self, name: &str, issuer: Option<&Certified>) -> Certified {
        let key = (self.key)();
        let mut subject = X509Name::builder().unwrap();
        subject.append_entry_by_nid(Nid::COMMONNAME, name).unwrap();
        let subject = subject.build();
        let mut builder = X509::builder().unwrap();
        let serial = BigNum::from_u32(rand::random::<u32>() | 1).unwrap();
        builder
            .set_serial_number(&serial.to_asn1_integer().unwrap())
            .unwrap();
        builder.set_subject_name(&subject).unwrap();
        builder
            .set_issuer_name(issuer.map_or(&*subject, |issuer| issuer.certificate.subject_name()))
            .unwrap();
        builder.set_pubkey(&key).unwrap();
        builder
            .set_not_before(&Asn1Time::from_unix(self.not_before).unwrap())
            .unwrap();
        let end = if self.is_expired {
            Asn1Time::from_unix(2000)
        } else {
            Asn1Time::days_from_now(1)
        };
        builder.set_not_after(&end.unwrap()).unwrap();
        if !self.is_version_1 {
            builder.set_version(2).unwrap();
            let mut constraints = BasicConstraints::new();
            if self.is_ca {
                constraints.ca();
            }
            builder
                .append_extension(constraints.critical().build().unwrap())
                .unwrap();
            if self.must_not_issue {
                builder
                    .append_extension(KeyUsage::new().digital_signature().build().unwrap())
                    .unwrap();
            }
            if let Some(host) = self.host {
                let names = SubjectAlternativeName::new()
                    .ip(host)
                    .build(&builder.x509v3_context(None, None));
                builder.append_extension(names.unwrap()).unwrap();
            }
            if let Some((number, value)) = self.critical {
                let number = Asn1Object::from_str(number).unwrap();
                let value = Asn1OctetString::new_from_bytes(value).unwrap();
                let extension = X509Extension::new_from_der(&number, true, &value);
                builder.append_extension(extension.unwrap()).unwrap();
            }
            if !self.usages.is_empty() {
                let mut usages = ExtendedKeyUsage::new();
                for usage in self.usages {
                    usages.other(usage);
                }
                builder.append_extension(usages.build().unwrap()).unwrap();
            }
        }
        builder
            .sign(issuer.map_or(&key, |issuer| &issuer.key), (self.digest)())
            .unwrap();
        let issuers = issuer
            .iter()
            .flat_map(|issuer| std::iter::once(&issuer.certificate).chain(&issuer.issuers));
        Certified {
            certificate: builder.build(),
            key,
            issuers: issuers.cloned().collect(),
        }
    }
}

/// Writes the files of one port, and returns the flags that name them. `prefix` is empty, or
/// `peer-`.
pub fn flags(dir: &Path, prefix: &str, own: &Certified, trusted: &[&Certified]) -> Vec<String> {
    let trusted = trusted
        .iter()
        .flat_map(|trusted| trusted.certificate.to_pem().unwrap())
        .collect();
    let files = [
        ("cert-file", own.certificate.to_pem().unwrap()),
        ("key-file", own.key.private_key_to_pem_pkcs8().unwrap()),
        ("trusted-ca-file", trusted),
    ];
    let flag = |(name, content): (&str, Vec<u8>)| {
        let path = dir.join(format!("{prefix}{name}"));
        std::fs::write(&path, content).unwrap();
        format!("--{prefix}{name}={}", path.display())
    };
    files
        .into_iter()
        .filter(|(_, content)| !content.is_empty())
        .map(flag)
        .collect()
}

/// Completes a handshake. It checks the server's signature, but not the server's certificate.
pub fn handshake<S: Read + Write>(
    stream: S,
    client: Option<&Certified>,
    version: SslVersion,
) -> Option<SslStream<S>> {
    let mut context = SslContext::builder(SslMethod::tls_client()).unwrap();
    // The adapter is to refuse weak certificates, so this client must be willing to present them.
    context.set_security_level(0);
    context.set_max_proto_version(Some(version)).unwrap();
    if let Some(Certified {
        certificate,
        key,
        issuers,
    }) = client
    {
        context.set_certificate(certificate).unwrap();
        context.set_private_key(key).unwrap();
        issuers
            .iter()
            .for_each(|issuer| context.add_extra_chain_cert(issuer.clone()).unwrap());
    }
    Ssl::new(&context.build()).unwrap().connect(stream).ok()
}

fn connect(adapter: &Adapter) -> TcpStream {
    let stream = TcpStream::connect(&adapter.addresses[0]).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

/// The status of the answer to an HTTP request. `None` if there is no answer.
fn status(mut stream: impl Read + Write) -> Option<u16> {
    stream
        .write_all(b"GET /version HTTP/1.1\r\nHost: other.example\r\n\r\n")
        .ok()?;
    let mut line = [0; 12];
    stream.read_exact(&mut line).ok()?;
    std::str::from_utf8(&line[9..]).ok()?.parse().ok()
}

/// Whether the adapter serves this client. Both versions of TLS must give the same answer.
fn serves(adapter: &Adapter, client: Option<&Certified>) -> bool {
    let [older, newer] = [SslVersion::TLS1_2, SslVersion::TLS1_3]
        .map(|version| handshake(connect(adapter), client, version).and_then(status) == Some(200));
    assert_eq!(older, newer, "TLS 1.2 and TLS 1.3 differ");
    newer
}

async fn start_with(dir: &Path, own: &Certified, trusted: &[&Certified], more: &[&str]) -> Adapter {
    let flags = flags(dir, "", own, trusted);
    let flags: Vec<&str> = flags
        .iter()
        .map(String::as_str)
        .chain(more.iter().copied())
        .collect();
    start(&flags, "https://127.0.0.1:0").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn srv_5_client_certificates_that_etcd_accepts_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    // Two authorities have the same name, as during a renewal.
    let earlier = CA.make("ca", None);
    let ca = CA.make("ca", None);
    let large = Kind {
        is_ca: true,
        ..P521
    }
    .make("x", None);
    let old = VERSION_1.make("old", None);
    let own = CA.make("own", None);
    let pinned = USUAL.make("pinned", None);
    let trusted = [&earlier, &ca, &large, &old, &own, &pinned];
    let adapter = start_with(dir.path(), &USUAL.make("server", Some(&ca)), &trusted, &[]).await;
    let rsa = || PKey::from_rsa(Rsa::generate(2048).unwrap()).unwrap();
    let ed25519 = || PKey::generate_ed25519().unwrap();
    let short_rsa = Kind {
        key: || PKey::from_rsa(Rsa::generate(1024).unwrap()).unwrap(),
        ..CA
    };
    let below = |between: Kind| USUAL.make("a", Some(&between.make("between", Some(&ca))));
    let inhibits_any_policy = Some(("2.5.29.54", &[2, 1, 0][..]));
    let mut twice = USUAL.make("a", Some(&ca));
    let no_issuer = Kind {
        must_not_issue: true,
        ..USUAL
    };
    twice
        .issuers
        .push(no_issuer.make("b", Some(&ca)).certificate);
    let clients = [
        ("a needless certificate in the chain", &twice),
        (
            "RSA with 1024 bits",
            &Kind {
                is_ca: false,
                ..short_rsa
            }
            .make("a", Some(&ca)),
        ),
        ("an intermediate with 1024 bits", &below(short_rsa)),
        (
            "a critical policy",
            &below(Kind {
                critical: inhibits_any_policy,
                ..CA
            }),
        ),
        (
            "an intermediate for any usage",
            &below(Kind {
                usages: &["anyExtendedKeyUsage"],
                ..CA
            }),
        ),
        (
            "ECDSA with SHA-512",
            &Kind {
                digest: MessageDigest::sha512,
                ..USUAL
            }
            .make("a", Some(&ca)),
        ),
        (
            "valid since 1960",
            &Kind {
                not_before: -315_619_200,
                ..USUAL
            }
            .make("a", Some(&ca)),
        ),
        ("version 1", &VERSION_1.make("a", Some(&ca))),
        (
            "version 1 with RSA",
            &Kind {
                key: rsa,
                ..VERSION_1
            }
            .make("a", Some(&ca)),
        ),
        (
            "version 1 with Ed25519",
            &Kind {
                key: ed25519,
                ..VERSION_1
            }
            .make("a", Some(&ca)),
        ),
        (
            "version 1 of an intermediate",
            &VERSION_1.make("a", Some(&CA.make("between", Some(&ca)))),
        ),
        (
            "an authority of version 1",
            &VERSION_1.make("a", Some(&old)),
        ),
        ("CA:TRUE", &CA.make("a", Some(&ca))),
        ("CA:TRUE and its own authority", &own),
        ("CA:FALSE and its own authority", &pinned),
        ("a P-521 key", &P521.make("a", Some(&ca))),
        ("a P-521 authority", &USUAL.make("a", Some(&large))),
        (
            "any usage",
            &Kind {
                usages: &["anyExtendedKeyUsage"],
                ..USUAL
            }
            .make("a", Some(&ca)),
        ),
        ("the name of its authority", &USUAL.make("ca", Some(&ca))),
    ];
    let refused: Vec<_> = clients
        .iter()
        .filter(|(_, client)| !serves(&adapter, Some(*client)))
        .collect();
    assert_eq!(
        refused.iter().map(|(what, _)| *what).collect::<Vec<_>>(),
        [""; 0]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn srv_5_client_certificates_that_etcd_refuses_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let ca = CA.make("ca", None);
    let pinned = USUAL.make("pinned", None);
    let adapter = start_with(
        dir.path(),
        &USUAL.make("server", Some(&ca)),
        &[&ca, &pinned],
        &[],
    )
    .await;
    assert!(serves(&adapter, Some(&USUAL.make("a", Some(&ca)))) && !serves(&adapter, None));
    let for_servers = Kind {
        usages: &["serverAuth"],
        ..CA
    };
    let restricted = Kind {
        must_not_issue: true,
        ..CA
    }
    .make("a", Some(&ca));
    assert!(serves(&adapter, Some(&restricted)));
    let clients = [
        (
            "issued against the key usage",
            USUAL.make("root", Some(&restricted)),
        ),
        (
            "a weak curve",
            Kind {
                key: || on_curve(Nid::SECP112R1),
                ..USUAL
            }
            .make("a", Some(&ca)),
        ),
        (
            "expired",
            Kind {
                is_expired: true,
                ..VERSION_1
            }
            .make("a", Some(&ca)),
        ),
        ("self-signed", CA.make("a", None)),
        (
            "an unknown critical extension",
            Kind {
                critical: Some(("1.2.3.4", &[5, 0])),
                ..USUAL
            }
            .make("a", Some(&ca)),
        ),
        ("self-signed with the authority's name", CA.make("ca", None)),
        (
            "a forged authority",
            P521.make("a", Some(&CA.make("ca", None))),
        ),
        (
            "issued by a client",
            VERSION_1.make("root", Some(&USUAL.make("a", Some(&ca)))),
        ),
        (
            "issued by a client of version 1",
            VERSION_1.make("root", Some(&VERSION_1.make("a", Some(&ca)))),
        ),
        (
            "issued by a trusted client",
            USUAL.make("root", Some(&pinned)),
        ),
        ("for servers", for_servers.make("a", Some(&ca))),
        (
            "issued by an authority for servers",
            VERSION_1.make("a", Some(&for_servers.make("between", Some(&ca)))),
        ),
        (
            "SHA-1",
            Kind {
                digest: MessageDigest::sha1,
                ..VERSION_1
            }
            .make("a", Some(&ca)),
        ),
    ];
    let served: Vec<_> = clients
        .iter()
        .filter(|(_, client)| serves(&adapter, Some(client)))
        .collect();
    assert_eq!(
        served.iter().map(|(what, _)| *what).collect::<Vec<_>>(),
        [""; 0]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn srv_5_an_adapter_presents_any_certificate_that_etcd_does() {
    for kind in [P521, VERSION_1, CA] {
        let dir = tempfile::tempdir().unwrap();
        assert!(serves(
            &start_with(dir.path(), &kind.make("server", None), &[], &[]).await,
            None
        ));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn srv_5_http_and_https_share_a_port() {
    let dir = tempfile::tempdir().unwrap();
    let more = [
        "--listen-client-http-urls=http://127.0.0.1:0",
        "--host-whitelist=localhost",
    ];
    let adapter = start_with(dir.path(), &USUAL.make("server", None), &[], &more).await;
    assert!(serves(&adapter, None));
    assert_eq!(
        status(connect(&adapter)),
        Some(421),
        "the host is checked without TLS only"
    );

    let secured = start_with(dir.path(), &USUAL.make("server", None), &[], &[]).await;
    assert_eq!(status(connect(&secured)), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn srv_5_auto_tls_makes_a_certificate_and_keeps_it() {
    let dir = tempfile::tempdir().unwrap();
    let data = format!("--data-dir={}", dir.path().display());
    let presented = async || {
        let adapter = start(&["--auto-tls", &data], "https://127.0.0.1:0").await;
        assert!(serves(&adapter, None));
        handshake(connect(&adapter), None, SslVersion::TLS1_3)
            .unwrap()
            .ssl()
            .peer_certificate()
            .unwrap()
    };
    let first = presented().await;
    assert_eq!(
        first.subject_alt_names().unwrap()[0].ipaddress(),
        Some(&[127, 0, 0, 1][..])
    );
    assert_eq!(presented().await, first);
    let files = dir.path().join("fixtures/client");
    assert_eq!(
        std::fs::metadata(files.join("key.pem"))
            .unwrap()
            .permissions()
            .mode()
            & 0o077,
        0
    );

    let expired = Kind {
        is_expired: true,
        ..USUAL
    }
    .make("a", None);
    std::fs::write(
        files.join("cert.pem"),
        expired.certificate.to_pem().unwrap(),
    )
    .unwrap();
    std::fs::write(
        files.join("key.pem"),
        expired.key.private_key_to_pem_pkcs8().unwrap(),
    )
    .unwrap();
    assert!(presented().await.not_after() > Asn1Time::days_from_now(300).unwrap());
}
