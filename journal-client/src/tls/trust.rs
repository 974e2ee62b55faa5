//! Validates certificate chains, so that a certificate that works with etcd works here (ADR 32).
//!
//! rustls decides. Its refusal stands, unless the chain needs a certificate that Go accepts and
//! rustls cannot handle: one that `unusual.rs` lists, or a leaf that is trusted itself. Only then
//! does OpenSSL decide. It cannot decide alone, because it takes a certificate for self-signed if
//! that has the name of its issuer.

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
use super::unusual::{
    ChainPlace, RUSTLS_DEPTH_MAX, constrains_names, has_unusual_name, is_unusual,
};
use super::{TlsError, parse, provider, read_certificates, signatures};

/// Maximum number of certificates after the leaf that OpenSSL reads. It limits the time that a
/// stranger can make this process spend on parsing.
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
    for_openssl: Vec<OpenSslAuthority>,
    /// The names of all authorities. A client chooses its certificate by them.
    pub subjects: Vec<DistinguishedName>,
    revoked: Vec<X509Crl>,
}

/// Each authority has a store of its own, because OpenSSL tries only the first of several
/// authorities with the same name.
struct OpenSslAuthority {
    certificate: CertificateDer<'static>,
    store: X509Store,
    is_unusual: bool,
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
        let mut for_openssl = Vec::new();
        let mut subjects = Vec::new();
        for der in read_certificates(ca)? {
            for_openssl.push(OpenSslAuthority {
                certificate: der.clone(),
                store: store_of(&der).map_err(|why| unusable(&why))?,
                is_unusual: is_unusual(&der, ChainPlace::Authority),
            });
            let parsed = parse(&der).ok_or_else(|| unusable(&"a certificate is malformed"))?;
            subjects.push(DistinguishedName::from(parsed.subject().as_raw().to_vec()));
            if parsed.is_ca() && may_sign(&der) {
                // An authority that rustls cannot read is left to OpenSSL.
                roots.add_parsable_certificates([der.clone()]);
            }
        }
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider().into())
            .build()
            .ok();
        let revoked = revoked.map(read_revoked).transpose()?.unwrap_or_default();
        Ok(TrustedAuthorities {
            roots,
            clients,
            for_openssl,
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
        let issuers = issuers_among(intermediates);
        let by_rustls = match &self.clients {
            Some(clients) => clients.verify_client_cert(leaf, &issuers, now).map(drop),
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
            &issuers_among(intermediates),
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

    /// Refuses a revoked certificate, and lets OpenSSL decide on an unusual chain that rustls has
    /// refused.
    fn conclude(
        &self,
        by_rustls: Result<(), Error>,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: X509ExtendedKeyUsage,
    ) -> Result<(), Error> {
        if by_rustls.is_ok() && self.revoked.is_empty() {
            return Ok(());
        }
        if intermediates.len() > INTERMEDIATES_MAX {
            return Err(Error::General("the certificate chain is too long".into()));
        }
        let malformed = |_: ErrorStack| Error::from(CertificateError::BadEncoding);
        if !self.revoked.is_empty() {
            for der in intermediates.iter().chain([leaf]) {
                if self.is_revoked(&X509::from_der(der).map_err(malformed)?) {
                    return Err(CertificateError::Revoked.into());
                }
            }
        }
        let Err(refused) = by_rustls else {
            return Ok(());
        };
        let decided = self.decide_unusual(leaf, intermediates, usage);
        match (decided.map_err(malformed)?, &refused) {
            (Some(Ok(())), _) => Ok(()),
            // This error of rustls is preferred, because it names the times.
            (_, Error::InvalidCertificate(CertificateError::ExpiredContext { .. })) => Err(refused),
            (Some(Err(why)), _) => Err(why.into()),
            (None, _) => Err(refused),
        }
    }

    /// As with etcd, a list counts even if it is overdue, and its signature is not checked, because
    /// the operator has named its file.
    fn is_revoked(&self, certificate: &X509) -> bool {
        self.revoked
            .iter()
            .any(|list| matches!(list.get_by_cert(certificate), CrlStatus::Revoked(_)))
    }

    /// OpenSSL's decision. `None` if it was not asked, or has found only an ordinary chain. So an
    /// unusual certificate that the chain does not need overrules nothing.
    fn decide_unusual(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: X509ExtendedKeyUsage,
    ) -> Result<Option<Result<(), CertificateError>>, ErrorStack> {
        let is_leaf_unusual = is_unusual(leaf, ChainPlace::Leaf);
        let is_name_unusual = has_unusual_name(leaf);
        let cannot_check =
            |issuer: &CertificateDer<'_>| is_name_unusual && constrains_names(issuer);
        let has_unusual = |between: &[CertificateDer<'_>]| {
            between.len() > RUSTLS_DEPTH_MAX
                || between
                    .iter()
                    .any(|it| is_unusual(it, ChainPlace::Intermediate) || cannot_check(it))
        };
        let may_be_unusual = has_unusual(intermediates);
        let mut decision = None;
        for authority in &self.for_openssl {
            let has_unusual_end = is_leaf_unusual
                || authority.is_unusual
                || cannot_check(&authority.certificate)
                || authority.certificate == *leaf;
            if !has_unusual_end && !may_be_unusual {
                continue;
            }
            match authority.chain_of(leaf, intermediates, usage)? {
                Ok(between) if has_unusual_end || has_unusual(&between) => return Ok(Some(Ok(()))),
                Ok(_) => {}
                // Another authority, or rustls, may have a more telling reason.
                Err(CertificateError::UnknownIssuer) if !is_leaf_unusual || decision.is_some() => {}
                Err(why) => decision = Some(Err(why)),
            }
        }
        Ok(decision)
    }
}

impl OpenSslAuthority {
    /// The certificates between the leaf and this authority, if OpenSSL finds a valid chain.
    fn chain_of(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: X509ExtendedKeyUsage,
    ) -> Result<Result<Vec<CertificateDer<'static>>, CertificateError>, ErrorStack> {
        let mut untrusted = Stack::new()?;
        for der in intermediates {
            untrusted.push(X509::from_der(der)?)?;
        }
        // The usage is checked here and not as OpenSSL's "purpose", which also demands key usages
        // that Go ignores.
        let usages = usage | X509ExtendedKeyUsage::ANYEKU;
        let allows = |it: &X509Ref| {
            it.extended_key_usage()
                .is_none_or(|own| own.bits() & usages.bits() != 0)
        };
        let leaf = X509::from_der(leaf)?;
        X509StoreContext::new()?.init(&self.store, &leaf, &untrusted, |context| {
            if !context.verify_cert()? {
                return Ok(Err(reason(context.error())));
            }
            let Some(chain) = context.chain().filter(|it| it.iter().all(allows)) else {
                return Ok(Err(CertificateError::InvalidPurpose));
            };
            let between = chain.iter().skip(1).take(chain.len().saturating_sub(2));
            let between = between.map(|it| it.to_der().map(CertificateDer::from));
            between.collect::<Result<_, _>>().map(Ok)
        })
    }
}

/// The presented certificates that may issue others. rustls ignores key usages, so it would let a
/// client with `CA:TRUE` issue what its authority has forbidden.
fn issuers_among<'a>(presented: &[CertificateDer<'a>]) -> Vec<CertificateDer<'a>> {
    let issuers = presented.iter().filter(|it| may_sign(it));
    issuers.cloned().collect()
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

    use super::*;

    fn issuer_params(name: &str) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        params
    }

    fn authority(params: CertificateParams) -> CertifiedIssuer<'static, KeyPair> {
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    }

    fn trust(ca: &CertifiedIssuer<'_, KeyPair>) -> TrustedAuthorities {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, ca.pem()).unwrap();
        TrustedAuthorities::read(file.path(), None).unwrap()
    }

    /// Checks a client with this name, below these intermediates.
    fn verify(
        ca: CertificateParams,
        between: Vec<CertificateParams>,
        name: &str,
    ) -> Result<(), Error> {
        let mut issuer = authority(ca);
        let trusted = trust(&issuer);
        let mut presented = Vec::new();
        for params in between {
            let key = KeyPair::generate().unwrap();
            issuer = CertifiedIssuer::signed_by(params, key, &issuer).unwrap();
            presented.push(issuer.der().clone());
        }
        let leaf = CertificateParams::new([name.to_owned()]).unwrap();
        let leaf = leaf.signed_by(&KeyPair::generate().unwrap(), &issuer);
        trusted.verify_client(leaf.unwrap().der(), &presented, UnixTime::now())
    }

    #[test]
    fn chains_that_go_accepts_work_beyond_the_limits_of_rustls() {
        let deep = (0..=RUSTLS_DEPTH_MAX).map(|it| issuer_params(&it.to_string()));
        verify(issuer_params("ca"), deep.collect(), "a").unwrap();

        let mut long_path = issuer_params("long");
        let ca_with_256 = vec![0x30, 7, 1, 1, 0xff, 2, 2, 1, 0];
        let mut limits = rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 19], ca_with_256);
        limits.set_criticality(true);
        long_path.is_ca = IsCa::NoCa;
        long_path.custom_extensions = vec![limits];
        verify(issuer_params("ca"), vec![long_path], "a").unwrap();

        let mut constrained = issuer_params("ca");
        constrained.name_constraints = Some(rcgen::NameConstraints {
            permitted_subtrees: vec![rcgen::GeneralSubtree::DnsName("etcd".into())],
            excluded_subtrees: Vec::new(),
        });
        verify(constrained.clone(), Vec::new(), "*.etcd").unwrap();
        verify(constrained, Vec::new(), "*.other").unwrap_err();
    }

    /// Only rustls is told the time, so at another time the two verifiers disagree.
    #[test]
    fn openssl_does_not_overrule_rustls_about_an_ordinary_chain() {
        let ca = authority(issuer_params("ca"));
        let issue = |change: fn(&mut CertificateParams)| {
            let mut params = CertificateParams::default();
            change(&mut params);
            let signed = params.signed_by(&KeyPair::generate().unwrap(), &ca);
            signed.unwrap().der().clone()
        };
        let ordinary = issue(|_| ());
        let unusual =
            issue(|it| it.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::Any]);
        let trusted = trust(&ca);

        let early = UnixTime::since_unix_epoch(Duration::ZERO);
        for presented in [&[][..], std::slice::from_ref(&unusual)] {
            trusted
                .verify_client(&ordinary, presented, UnixTime::now())
                .unwrap();
            let refused = trusted.verify_client(&ordinary, presented, early);
            assert!(
                format!("{refused:?}").contains("NotValidYet"),
                "{refused:?}"
            );
        }
        trusted
            .verify_client(&unusual, &[], UnixTime::now())
            .unwrap();
        let appended = CertificateDer::from([&ordinary[..], &[0]].concat());
        trusted.verify_client(&appended, &[], early).unwrap_err();
    }
}
