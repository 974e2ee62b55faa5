//! TLS configuration from certificate files, and reloading them without a restart.
//!
//! Each new connection checks the files (a few `stat` calls) and reads them again if one has
//! changed. The new files are rejected if they are unreadable, if they do not belong together, or
//! if they would replace a valid certificate with one that is expired or not valid yet. The old
//! configuration then stays in use, and the reason is logged. Rejected files are tried again later,
//! even if they have not changed, because the failure may be temporary. Established connections
//! keep the certificates they were made with.

mod clients;
mod go_rules;
mod handshakes;
mod read_ahead;
mod refused;
mod roles;
mod signatures;
mod trust;
mod unusual;

use std::fs::Metadata;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use proto::Trouble;
use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    ClientConfig, ConfigBuilder, ServerConfig, SupportedCipherSuite, SupportedProtocolVersion,
    WantsVerifier,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use x509_parser::certificate::{Validity, X509Certificate};
use x509_parser::prelude::{FromDer, X509Version};

use clients::CertificateVerifier;
pub use clients::{ClientCertRequirements, common_name, is_valid_for};
pub use handshakes::PendingHandshakes;
pub use read_ahead::ReadAheadConnection;
pub use refused::log_refused;
pub use roles::{CertificateRole, matches, names};
use signatures::signing_key;
use trust::ServerVerifier;

/// Certificate files of a node or a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// Certificates (PEM) of the authorities that must have issued the peer's certificate.
    pub ca: PathBuf,
    /// This side's certificate chain (PEM) and key (PEM). Optional for a client, required for a
    /// server.
    pub identity: Option<TlsIdentity>,
    /// The name or IP address that the server's certificate must contain. `None`: the host part of
    /// the server's address.
    pub server_name: Option<String>,
}

/// A certificate chain and its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsIdentity {
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    #[error("cannot read {path}: {why}")]
    Unreadable { path: PathBuf, why: String },
    #[error("{path} contains no {what}")]
    Empty { path: PathBuf, what: &'static str },
    #[error("{cert} and {key} do not belong together")]
    Mismatch { cert: PathBuf, key: PathBuf },
    #[error("{ca} cannot be used to verify certificates: {why}")]
    Authority { ca: PathBuf, why: String },
    #[error(
        "{cert} is a certificate of version 1, which has no subject alternative names: create a version 3 \
         certificate, for example with openssl and an `-extfile` that contains subjectAltName=DNS:NAME,IP:ADDRESS and \
         extendedKeyUsage=serverAuth,clientAuth"
    )]
    Version1 { cert: PathBuf },
    #[error("{cert} is valid from {from} until {until}, and not now")]
    NotValidNow {
        cert: PathBuf,
        from: String,
        until: String,
    },
    #[error("`{0}` is not a server name")]
    ServerName(String),
    #[error("a server needs a certificate and a key")]
    NoIdentity,
    #[error("no usable TLS version or cipher suite: {0}")]
    NoCommonVersion(String),
}

#[doc(hidden)]
impl TlsFiles {
    /// The name that the certificate of the server at `host` must contain.
    pub fn server_name_of(&self, host: &str) -> Result<ServerName<'static>, TlsError> {
        let name = self.server_name.as_deref().unwrap_or(host);
        ServerName::try_from(name.to_owned()).map_err(|_| TlsError::ServerName(name.to_owned()))
    }

    /// The configuration for connecting to a server with this role.
    pub fn client_config(&self, role: CertificateRole) -> Result<ClientConfig, TlsError> {
        let servers = ClientCertRequirements {
            role: Some(role),
            ..ClientCertRequirements::of(self.ca.clone())
        };
        client_config(Some(&servers), self.identity.as_ref())
    }

    /// The server side's configuration: every client must present a certificate issued by `ca`.
    pub fn server_config(&self, alpn: &[&[u8]]) -> Result<ServerConfig, TlsError> {
        let identity = self.identity.clone().ok_or(TlsError::NoIdentity)?;
        // Clients always check the name of this server, so they would all refuse such a
        // certificate.
        let chain = read_certificates(&identity.cert)?;
        if chain
            .first()
            .and_then(|first| parse(first))
            .is_some_and(|first| first.version() == X509Version::V1)
        {
            return Err(TlsError::Version1 {
                cert: identity.cert,
            });
        }
        let front = ServerTlsFiles {
            identity,
            clients: Some(ClientCertRequirements::of(self.ca.clone())),
            options: ServerTlsOptions::default(),
        };
        front.server_config(alpn)
    }
}

impl CertificateSource for TlsFiles {
    fn identity(&self) -> Option<&TlsIdentity> {
        self.identity.as_ref()
    }

    fn files(&self) -> Vec<&Path> {
        let mut files = vec![self.ca.as_path()];
        if let Some(identity) = &self.identity {
            files.push(&identity.cert);
            files.push(&identity.key);
        }
        files
    }
}

/// Certificate files and TLS options of a server. Unlike [`TlsFiles`], it can also admit clients
/// that have no certificate.
#[derive(Debug, Clone, PartialEq)]
pub struct ServerTlsFiles {
    pub identity: TlsIdentity,
    /// Which clients are admitted. `None`: clients are not asked for a certificate.
    pub clients: Option<ClientCertRequirements>,
    pub options: ServerTlsOptions,
}

impl ServerTlsFiles {
    pub fn server_config(&self, alpn: &[&[u8]]) -> Result<ServerConfig, TlsError> {
        let identity = self.identity.read()?;
        let builder = self.options.server()?;
        let builder = match &self.clients {
            Some(clients) => builder.with_client_cert_verifier(Arc::new(CertificateVerifier::new(
                clients,
                Some(&self.identity),
            )?)),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(identity);
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        if self.clients.is_some() {
            // Disable session resumption, because a resumed session does not present its
            // certificate again, and the certificate may have expired or been revoked since.
            // Connections here last for days, so resumption would gain nothing.
            config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        Ok(config)
    }

    /// The configuration for connecting to another server with the same settings. As in etcd, that
    /// server's certificate must meet `clients`, too. Without `clients`, it is not checked at all.
    pub fn client_config(&self) -> Result<ClientConfig, TlsError> {
        client_config(self.clients.as_ref(), Some(&self.identity))
    }
}

fn client_config(
    servers: Option<&ClientCertRequirements>,
    identity: Option<&TlsIdentity>,
) -> Result<ClientConfig, TlsError> {
    let verifier = servers
        .map(|servers| CertificateVerifier::new(servers, identity))
        .transpose()?;
    let builder = ClientConfig::builder_with_provider(provider().into())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ServerVerifier(verifier)));
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(identity) => builder.with_client_cert_resolver(identity.read()?),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// TLS versions and cipher suites of a server. The default is everything that rustls supports,
/// because rustls supports nothing outdated.
#[derive(Debug, Clone, PartialEq)]
pub struct ServerTlsOptions {
    pub versions: Vec<&'static SupportedProtocolVersion>,
    /// The allowed cipher suites. Of these, the server picks the one that the client prefers.
    pub suites: Vec<SupportedCipherSuite>,
}

impl Default for ServerTlsOptions {
    fn default() -> Self {
        ServerTlsOptions {
            versions: rustls::ALL_VERSIONS.to_vec(),
            suites: rustls::crypto::aws_lc_rs::ALL_CIPHER_SUITES.to_vec(),
        }
    }
}

impl ServerTlsOptions {
    fn server(&self) -> Result<ConfigBuilder<ServerConfig, WantsVerifier>, TlsError> {
        let provider = CryptoProvider {
            cipher_suites: self.suites.clone(),
            ..provider()
        };
        ServerConfig::builder_with_provider(provider.into())
            .with_protocol_versions(&self.versions)
            .map_err(|why| TlsError::NoCommonVersion(why.to_string()))
    }
}

impl CertificateSource for ServerTlsFiles {
    fn identity(&self) -> Option<&TlsIdentity> {
        Some(&self.identity)
    }

    fn files(&self) -> Vec<&Path> {
        let own = [self.identity.cert.as_path(), self.identity.key.as_path()];
        own.into_iter()
            .chain(self.clients.iter().flat_map(ClientCertRequirements::files))
            .collect()
    }
}

/// A set of certificate files that belong together.
pub trait CertificateSource: Send + Sync {
    /// The certificate that this side presents.
    fn identity(&self) -> Option<&TlsIdentity>;
    fn files(&self) -> Vec<&Path>;
}

/// Pause before files that failed to load are tried again. Without it, every new connection would
/// read all the files, including a revocation list that may be long.
const RETRY: Duration = Duration::from_secs(1);

/// How long a connection waits for the files, whichever thread reads them. After that it uses the
/// last value, so that a file system that hangs stops no new connection.
const READ_WAIT_MAX: Duration = Duration::from_secs(1);

type Make<T, P> = Box<dyn Fn(&P) -> Result<T, TlsError> + Send + Sync>;

/// A value, such as a TLS configuration, that is built from certificate files and rebuilt when they
/// change.
pub struct Reloading<T, P = TlsFiles> {
    tls: P,
    make: Make<T, P>,
    /// Locked while the files are read.
    current: Mutex<Current>,
    in_use: Mutex<InUse<T>>,
}

struct InUse<T> {
    value: Arc<T>,
    /// When the last look at the files began.
    checked: Instant,
}

struct Current {
    stamps: Vec<Stamp>,
    /// The validity period of the certificate in use.
    validity: Option<Validity>,
    /// Why the files that are now on disk cannot be used. `None` if they are in use.
    failure: Option<Failure>,
}

struct Failure {
    why: String,
    retry_at: Instant,
}

/// The status of the certificate that this side presents, for operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CertificateStatus {
    /// When the certificate in use expires, in Unix time.
    pub ends: i64,
    /// The files have changed and cannot be used, so the old certificate stays in use.
    pub reload_failed: bool,
}

/// A client or server that presents a certificate to its peers.
pub trait PresentsCertificate: Send + Sync {
    /// Reloads the files if they have changed, and returns the certificate's status. `None` if
    /// there is no certificate. Does file I/O.
    fn certificate(&self) -> Option<CertificateStatus>;
}

impl<T: Send + Sync, P: CertificateSource> PresentsCertificate for Reloading<T, P> {
    fn certificate(&self) -> Option<CertificateStatus> {
        self.current();
        let current = self.current.lock();
        let ends = current.validity.as_ref()?.not_after.timestamp();
        Some(CertificateStatus {
            ends,
            reload_failed: current.failure.is_some(),
        })
    }
}

impl<T, P: CertificateSource> Reloading<T, P> {
    /// Reads the files at once, so that errors in them are reported at startup.
    pub fn new(
        tls: P,
        make: impl Fn(&P) -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        // Read the file metadata before the contents. If a file changes between the two reads, the
        // next check detects the change.
        let stamps = stamps(&tls);
        let value = Arc::new(make(&tls)?);
        let validity = validity(&tls);
        // A certificate that is not valid now does not prevent the start, because the problem can
        // go away while the process runs: the clock may be wrong until the machine has reached a
        // time server, and new files are picked up without a restart. So only log an error.
        if let Some(error) = not_valid_now(&tls, validity.as_ref()) {
            tracing::error!(trouble = %Trouble::CERTIFICATE_EXPIRES, %error, "others will refuse this certificate");
        }
        let current = Mutex::new(Current {
            stamps,
            validity,
            failure: None,
        });
        Ok(Reloading {
            tls,
            make: Box::new(make),
            current,
            in_use: Mutex::new(InUse {
                value,
                checked: Instant::now(),
            }),
        })
    }

    /// Returns the value, rebuilt first if the files have changed. If the changed files are
    /// invalid, returns the last valid value. Does file I/O.
    pub fn current(&self) -> Arc<T> {
        let deadline = self.in_use.lock().checked + READ_WAIT_MAX;
        if let Some(mut current) = self.current.try_lock_until(deadline) {
            self.in_use.lock().checked = Instant::now();
            self.reload_if_changed(&mut current);
        }
        self.in_use.lock().value.clone()
    }

    /// [`Reloading::current`] for a task. It reads the files on a blocking thread, and does not
    /// wait for a read that hangs.
    pub async fn for_connection(self: &Arc<Self>) -> Arc<T>
    where
        T: Send + Sync + 'static,
        Self: Send + Sync + 'static,
    {
        let reloading = self.clone();
        let reading = tokio::task::spawn_blocking(move || reloading.current());
        let _ = tokio::time::timeout(READ_WAIT_MAX, reading).await;
        self.in_use.lock().value.clone()
    }

    fn reload_if_changed(&self, current: &mut Current) {
        let stamps = stamps(&self.tls);
        let changed = current.stamps != stamps;
        // Files that failed may become usable without changing: a certificate from an issuer whose
        // clock is ahead may be valid by now, or this process may have been given permission to
        // read the key.
        let retry = current
            .failure
            .as_ref()
            .is_some_and(|failure| failure.retry_at <= Instant::now());
        if changed || retry {
            let validity = validity(&self.tls);
            let worse = not_valid_now(&self.tls, validity.as_ref())
                .filter(|_| current.validity.as_ref().is_some_and(Validity::is_valid));
            match worse.map_or_else(|| (self.make)(&self.tls), Err) {
                Ok(value) => {
                    let first = self
                        .tls
                        .files()
                        .first()
                        .map(|file| file.display().to_string())
                        .unwrap_or_default();
                    tracing::info!(first, "certificates reloaded");
                    self.in_use.lock().value = Arc::new(value);
                    current.validity = validity;
                    current.failure = None;
                }
                Err(error) => {
                    let why = error.to_string();
                    // The same failure of the same files is reported once.
                    if changed
                        || current
                            .failure
                            .as_ref()
                            .is_none_or(|failure| failure.why != why)
                    {
                        crate::metrics::journal_reload_failures_total
                            .series([])
                            .increment(1);
                        tracing::error!(
                            trouble = %Trouble::RELOAD_FAILED,
                            %error,
                            "cannot load changed certificates, keeping the old ones"
                        );
                    }
                    current.failure = Some(Failure {
                        why,
                        retry_at: Instant::now() + RETRY,
                    });
                }
            }
            current.stamps = stamps;
        }
    }

    pub fn tls(&self) -> &P {
        &self.tls
    }
}

#[doc(hidden)]
impl TlsIdentity {
    fn read(&self) -> Result<Arc<SingleCertAndKey>, TlsError> {
        let unreadable = |path: &Path, why: &str| TlsError::Unreadable {
            path: path.to_owned(),
            why: why.to_owned(),
        };
        let chain = read_certificates(&self.cert)?;
        let key = PrivateKeyDer::from_pem_file(&self.key)
            .map_err(|why| unreadable(&self.key, &why.to_string()))?;
        let key = signing_key(&key).ok_or_else(|| {
            unreadable(
                &self.key,
                "the key is not RSA, P-256, P-384, P-521 or Ed25519",
            )
        })?;
        let certified = chain
            .first()
            .and_then(|first| Some(parse(first)?.public_key().raw.to_vec()));
        let certified =
            certified.ok_or_else(|| unreadable(&self.cert, "the certificate is malformed"))?;
        if key
            .public_key()
            .is_none_or(|public| public[..] != certified[..])
        {
            return Err(TlsError::Mismatch {
                cert: self.cert.clone(),
                key: self.key.clone(),
            });
        }
        Ok(Arc::new(CertifiedKey::new(chain, key).into()))
    }
}

/// The validity period of the certificate that this side presents. `None` if there is no
/// certificate, or if its file cannot be read. The read error is dropped here, because
/// `Reloading::make` reads the same file and reports the error.
fn validity(tls: &impl CertificateSource) -> Option<Validity> {
    let chain = read_certificates(&tls.identity()?.cert).ok()?;
    Some(parse(chain.first()?)?.validity().clone())
}

fn not_valid_now(tls: &impl CertificateSource, validity: Option<&Validity>) -> Option<TlsError> {
    let Validity {
        not_before,
        not_after,
    } = validity.filter(|validity| !validity.is_valid())?;
    let cert = tls.identity()?.cert.clone();
    Some(TlsError::NotValidNow {
        cert,
        from: not_before.to_string(),
        until: not_after.to_string(),
    })
}

/// Returns `None` for a malformed certificate.
fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(certificate)
        .ok()
        .map(|(_, parsed)| parsed)
}

/// Distinguishes one version of a file from the next: modification time, size and inode. `None` if
/// the file is absent.
type Stamp = Option<(Option<SystemTime>, u64, u64)>;

fn stamps(tls: &impl CertificateSource) -> Vec<Stamp> {
    let stamp = |file: Metadata| (file.modified().ok(), file.len(), inode(&file));
    tls.files()
        .into_iter()
        .map(|path| std::fs::metadata(path).ok().map(stamp))
        .collect()
}

#[cfg(unix)]
fn inode(file: &Metadata) -> u64 {
    std::os::unix::fs::MetadataExt::ino(file)
}

#[cfg(not(unix))]
fn inode(_: &Metadata) -> u64 {
    0
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let unreadable = |why: &dyn std::fmt::Display| TlsError::Unreadable {
        path: path.to_owned(),
        why: why.to_string(),
    };
    let certificates: Vec<_> = CertificateDer::pem_file_iter(path)
        .map_err(|why| unreadable(&why))?
        .collect::<Result<_, _>>()
        .map_err(|why| unreadable(&why))?;
    if certificates.is_empty() {
        return Err(TlsError::Empty {
            path: path.to_owned(),
            what: "certificate",
        });
    }
    Ok(certificates)
}

/// The cryptography of all TLS connections. Like Go, it prefers the post-quantum key exchange
/// `X25519MLKEM768`.
pub fn provider() -> CryptoProvider {
    rustls::crypto::aws_lc_rs::default_provider()
}
