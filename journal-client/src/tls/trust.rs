//! Validates certificate chains, so that a certificate that works with etcd works here (ADR 32).
//!
//! A chain is valid if rustls's verifier or OpenSSL accepts it, because each of them alone refuses
//! chains that Go accepts. rustls refuses version 1, `CA:TRUE` in a leaf, and P-521. OpenSSL takes
//! a certificate for self-signed if it has the name of its issuer.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use openssl::error::ErrorStack;
use openssl::stack::Stack;
use openssl::x509::store::{X509Store, X509StoreBuilder};
use openssl::x509::verify::{X509VerifyFlags, X509VerifyParam};
use openssl::x509::{
    CrlStatus, X509, X509Crl, X509ExtendedKeyUsage, X509Ref, X509StoreContext, X509VerifyResult,
};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};

use super::clients::CertificateVerifier;
use super::{TlsError, parse, provider, read_certificates, signatures};

/// Maximum number of certificates that the other side may present after its own. It limits the time
/// that a stranger can make this process spend on parsing.
const INTERMEDIATES_MAX: usize = 10;
/// OpenSSL's security level. 1 refuses what Go refuses: signatures with MD5 or SHA-1, and RSA keys
/// below 1024 bits.
const SECURITY_LEVEL: i32 = 1;

/// The authorities of one file, and their revocation lists.
pub(super) struct TrustedAuthorities {
    /// The authorities for rustls. It would let any of them issue certificates, so only those with
    /// `CA:TRUE` are here.
    roots: Arc<RootCertStore>,
    /// rustls's verifier of clients. `None` if `roots` is empty.
    clients: Option<Arc<dyn ClientCertVerifier>>,
    /// One store for each authority, because OpenSSL tries only the first of several authorities
    /// with the same name.
    stores: Vec<X509Store>,
    /// The names of all authorities. A client chooses its certificate by them.
    pub subjects: Vec<DistinguishedName>,
    revoked: Vec<X509Crl>,
}

impl fmt::Debug for TrustedAuthorities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TrustedAuthorities")
            .field("subjects", &self.subjects)
            .finish_non_exhaustive()
    }
}

impl TrustedAuthorities {
    pub fn read(ca: &Path, revoked: Option<&Path>) -> Result<TrustedAuthorities, TlsError> {
        let unusable = |why: &dyn fmt::Display| TlsError::Authority {
            ca: ca.to_owned(),
            why: why.to_string(),
        };
        let mut roots = RootCertStore::empty();
        let mut stores = Vec::new();
        let mut subjects = Vec::new();
        for der in read_certificates(ca)? {
            stores.push(store_of(&der).map_err(|why| unusable(&why))?);
            let parsed = parse(&der).ok_or_else(|| unusable(&"a certificate is malformed"))?;
            subjects.push(DistinguishedName::from(parsed.subject().as_raw().to_vec()));
            if parsed.is_ca() && may_sign(&der) {
                // An authority that rustls cannot read is left to OpenSSL.
                roots.add_parsable_certificates([der.clone()]);
            }
        }
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
            .build()
            .ok();
        let revoked = revoked.map(read_revoked).transpose()?.unwrap_or_default();
        Ok(TrustedAuthorities {
            roots,
            clients,
            stores,
            subjects,
            revoked,
        })
    }

    pub fn verify_client(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let by_rustls = match &self.clients {
            Some(clients) => clients
                .verify_client_cert(leaf, intermediates, now)
                .map(drop),
            None => Err(CertificateError::UnknownIssuer.into()),
        };
        self.conclude(
            by_rustls,
            leaf,
            intermediates,
            X509ExtendedKeyUsage::SSL_CLIENT,
        )
    }

    fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;
        let algorithms = provider().signature_verification_algorithms.all;
        let by_rustls = verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            now,
            algorithms,
        );
        self.conclude(
            by_rustls,
            leaf,
            intermediates,
            X509ExtendedKeyUsage::SSL_SERVER,
        )?;
        verify_server_name(&parsed, name)
    }

    /// Refuses a revoked certificate, and lets OpenSSL decide on a chain that rustls has refused.
    fn conclude(
        &self,
        by_rustls: Result<(), Error>,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: X509ExtendedKeyUsage,
    ) -> Result<(), Error> {
        // rustls ignores key usages, so it would let a client with `CA:TRUE` issue what its
        // authority has forbidden.
        let by_rustls = by_rustls.and_then(|()| {
            if intermediates.iter().all(may_sign) {
                Ok(())
            } else {
                Err(CertificateError::UnknownIssuer.into())
            }
        });
        if by_rustls.is_ok() && self.revoked.is_empty() {
            return Ok(());
        }
        if intermediates.len() > INTERMEDIATES_MAX {
            return Err(Error::General("the certificate chain is too long".into()));
        }
        let malformed = |_: ErrorStack| Error::from(CertificateError::BadEncoding);
        let leaf = X509::from_der(leaf).map_err(malformed)?;
        let intermediates: Vec<X509> = intermediates
            .iter()
            .map(|der| X509::from_der(der))
            .collect::<Result<_, _>>()
            .map_err(malformed)?;
        if intermediates
            .iter()
            .chain([&leaf])
            .any(|certificate| self.is_revoked(certificate))
        {
            return Err(CertificateError::Revoked.into());
        }
        let Err(refused) = by_rustls else {
            return Ok(());
        };
        match (
            self.refusal_by_openssl(&leaf, intermediates, usage)
                .map_err(malformed)?,
            &refused,
        ) {
            (None, _) => Ok(()),
            // This error of rustls is preferred, because it names the times.
            (Some(_), Error::InvalidCertificate(CertificateError::ExpiredContext { .. })) => {
                Err(refused)
            }
            (Some(why), _) => Err(why.into()),
        }
    }

    /// As with etcd, a list counts even if it is overdue, and its signature is not checked, because
    /// the operator has named its file.
    fn is_revoked(&self, certificate: &X509) -> bool {
        self.revoked
            .iter()
            .any(|list| matches!(list.get_by_cert(certificate), CrlStatus::Revoked(_)))
    }

    /// Why OpenSSL finds no valid chain to any authority. `None` if it finds one.
    fn refusal_by_openssl(
        &self,
        leaf: &X509,
        intermediates: Vec<X509>,
        usage: X509ExtendedKeyUsage,
    ) -> Result<Option<CertificateError>, ErrorStack> {
        let mut untrusted = Stack::new()?;
        intermediates
            .into_iter()
            .try_for_each(|certificate| untrusted.push(certificate))?;
        // The usage is checked here and not as OpenSSL's "purpose", which also demands key usages
        // that Go ignores.
        let usages = usage | X509ExtendedKeyUsage::ANYEKU;
        let allows = |it: &X509Ref| {
            it.extended_key_usage()
                .is_none_or(|own| own.bits() & usages.bits() != 0)
        };
        let mut refusal = CertificateError::UnknownIssuer;
        for store in &self.stores {
            let refused = X509StoreContext::new()?.init(store, leaf, &untrusted, |context| {
                if !context.verify_cert()? {
                    return Ok(Some(reason(context.error())));
                }
                let is_allowed = context
                    .chain()
                    .is_some_and(|chain| chain.iter().all(allows));
                Ok((!is_allowed).then_some(CertificateError::InvalidPurpose))
            })?;
            match refused {
                None => return Ok(None),
                Some(CertificateError::UnknownIssuer) => {}
                Some(why) => refusal = why,
            }
        }
        Ok(Some(refusal))
    }
}

/// Whether a certificate's key usage is absent, or includes signing certificates.
fn may_sign(der: &CertificateDer<'_>) -> bool {
    let Some(certificate) = parse(der) else {
        return false;
    };
    certificate
        .key_usage()
        .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
}

/// Translates OpenSSL's `X509_V_ERR_` numbers, so that the other side gets a telling alert.
fn reason(error: X509VerifyResult) -> CertificateError {
    match error.as_raw() {
        2 | 18..=21 => CertificateError::UnknownIssuer,
        7 => CertificateError::BadSignature,
        9 => CertificateError::NotValidYet,
        10 => CertificateError::Expired,
        _ => CertificateError::Other(OtherError(Arc::new(error))),
    }
}

fn store_of(authority: &[u8]) -> Result<X509Store, ErrorStack> {
    let mut parameters = X509VerifyParam::new()?;
    // As in Go, a chain may end at any certificate of the file, even at one that is not
    // self-signed.
    parameters.set_flags(X509VerifyFlags::PARTIAL_CHAIN)?;
    parameters.set_auth_level(SECURITY_LEVEL);
    let mut store = X509StoreBuilder::new()?;
    store.set_param(&parameters)?;
    store.add_cert(X509::from_der(authority)?)?;
    Ok(store.build())
}

fn read_revoked(path: &Path) -> Result<Vec<X509Crl>, TlsError> {
    let unreadable = |why: &dyn fmt::Display| TlsError::Unreadable {
        path: path.to_owned(),
        why: why.to_string(),
    };
    let bytes = std::fs::read(path).map_err(|why| unreadable(&why))?;
    let lists: Vec<_> = CertificateRevocationListDer::pem_slice_iter(&bytes)
        .collect::<Result<_, _>>()
        .map_err(|why| unreadable(&why))?;
    let lists = if lists.is_empty() {
        vec![bytes.into()]
    } else {
        lists
    };
    lists
        .iter()
        .map(|der| X509Crl::from_der(der).map_err(|_| unreadable(&"it is not a revocation list")))
        .collect()
}

/// Checks a server's certificate. Without authorities, it accepts every certificate, so that the
/// connection is encrypted but not authenticated.
#[derive(Debug)]
pub(super) struct ServerVerifier(pub Option<CertificateVerifier>);

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(verifier) = &self.0 {
            verifier
                .trust
                .verify_server(end_entity, intermediates, server_name, now)?;
            verifier.check_names(end_entity)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signatures::verify(message, cert, dss, false)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signatures::verify(message, cert, dss, true)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signatures::schemes()
    }
}
