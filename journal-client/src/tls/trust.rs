//! Validates certificate chains, so that etcd's verdict on a certificate is also ours (ADR 32).
//!
//! A library finds a chain and checks its signatures, and `go_rules` then judges that chain. The
//! library is rustls's verifier, webpki. Its refusal stands, unless the chain is of a kind that Go
//! accepts and webpki cannot handle, which `unusual.rs` lists. Only then is OpenSSL asked.

use std::cell::Cell;
use std::collections::HashSet;
use std::fmt;
use std::path::Path;
use std::ptr;
use std::sync::Arc;

use openssl::error::ErrorStack;
use openssl::stack::Stack;
use openssl::x509::store::X509StoreBuilder;
use openssl::x509::verify::X509VerifyFlags;
use openssl::x509::{X509, X509StoreContext, X509VerifyResult};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{
    CertificateDer, CertificateRevocationListDer, ServerName, TrustAnchor, UnixTime,
};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, VerifiedPath};
use x509_parser::num_bigint::BigUint;
use x509_parser::parse_x509_crl;

use super::clients::CertificateVerifier;
use super::go_rules::{self, BrokenRule, ChainPlace, Usage};
use super::unusual::is_unusual_chain;
use super::{TlsError, parse, provider, read_certificates, roles, signatures};

/// Maximum number of certificates after the leaf that OpenSSL reads. It limits the time that a
/// stranger can make this process spend on parsing.
const INTERMEDIATES_MAX: usize = 10;

/// The authorities of one file, and their revocation lists.
pub(super) struct TrustedAuthorities {
    authorities: Vec<Authority>,
    /// The names of all authorities. A client chooses its certificate by them.
    pub subjects: Vec<DistinguishedName>,
    /// Serial numbers. As with etcd, a number is revoked whichever authority has issued it.
    revoked: HashSet<BigUint>,
}

struct Authority {
    certificate: CertificateDer<'static>,
    subject: Vec<u8>,
    /// `None` if webpki cannot read the certificate.
    anchor: Option<TrustAnchor<'static>>,
}

/// What the other side of a handshake has sent, and what it must be valid for.
#[derive(Clone, Copy)]
pub(super) struct PresentedChain<'a> {
    pub leaf: &'a CertificateDer<'a>,
    /// In any order, and perhaps with certificates that the chain does not need.
    pub intermediates: &'a [CertificateDer<'a>],
    pub usage: Usage,
    pub now: UnixTime,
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
        let mut authorities = Vec::new();
        for certificate in read_certificates(ca)? {
            let parsed = parse(&certificate).ok_or_else(|| TlsError::Authority {
                ca: ca.to_owned(),
                why: "a certificate is malformed".into(),
            })?;
            let anchor = webpki::anchor_from_trusted_cert(&certificate);
            authorities.push(Authority {
                subject: parsed.subject().as_raw().to_vec(),
                anchor: anchor.ok().map(|it| it.to_owned()),
                certificate,
            });
        }
        Ok(TrustedAuthorities {
            subjects: (authorities.iter().map(|it| it.subject.clone().into())).collect(),
            authorities,
            revoked: revoked.map(read_revoked).transpose()?.unwrap_or_default(),
        })
    }

    pub fn verify(&self, presented: PresentedChain<'_>) -> Result<(), CertificateError> {
        let mut issuer_names = HashSet::new();
        let intermediates = presented.intermediates.iter();
        let intermediates = intermediates.map(|der| (der, ChainPlace::Intermediate));
        for (der, place) in intermediates.chain([(presented.leaf, ChainPlace::Leaf)]) {
            let certificate = go_rules::read_presented(der, place).map_err(other)?;
            (!self.revoked.contains(&certificate.serial)).ok_or(CertificateError::Revoked)?;
            issuer_names.insert(certificate.issuer().as_raw().to_vec());
        }
        // A leaf that is trusted itself needs no signature.
        let all = || self.authorities.iter();
        if all().any(|it| it.certificate == *presented.leaf) {
            return go_rules::check_chain(&[presented.leaf], presented.usage, presented.now)
                .map_err(other);
        }
        let named: Vec<_> = all()
            .filter(|it| issuer_names.contains(&it.subject))
            .collect();
        let Err(mut refusal) = verify_with_webpki(&named, presented) else {
            return Ok(());
        };
        if presented.intermediates.len() > INTERMEDIATES_MAX {
            return Err(refusal);
        }
        // Each authority is tried alone, because OpenSSL tries only the first one of a name.
        for authority in named {
            match authority.verify_if_unusual(presented) {
                Some(Ok(())) => return Ok(()),
                // webpki's error is preferred if it names the times.
                Some(Err(_)) if matches!(refusal, CertificateError::ExpiredContext { .. }) => {}
                Some(Err(why)) => refusal = why,
                None => {}
            }
        }
        Err(refusal)
    }
}

/// If Go's rules refuse a chain, webpki goes on to look for another one.
fn verify_with_webpki(
    authorities: &[&Authority],
    presented: PresentedChain<'_>,
) -> Result<(), CertificateError> {
    let readable = authorities
        .iter()
        .filter_map(|it| Some((it, it.anchor.clone()?)));
    let (authorities, anchors): (Vec<&Authority>, Vec<_>) = readable.unzip();
    let broken = Cell::new(None);
    let judge = |path: &VerifiedPath<'_>| {
        let index = anchors.iter().position(|it| ptr::eq(it, path.anchor()));
        let authority = authorities[index.ok_or(webpki::Error::UnknownIssuer)?];
        let between = path.intermediate_certificates().map(|it| it.der());
        let judged = authority.judge(presented, &between.collect::<Vec<_>>());
        broken.set(judged.err());
        judged.map_err(|_| webpki::Error::UnknownIssuer)
    };
    let leaf = EndEntityCert::try_from(presented.leaf).map_err(webpki_reason)?;
    let found = leaf.verify_for_usage(
        provider().signature_verification_algorithms.all,
        &anchors,
        presented.intermediates,
        presented.now,
        LeftToGoRules,
        None,
        Some(&judge),
    );
    match found {
        Ok(_) => Ok(()),
        Err(why) => Err(broken.get().map_or_else(|| webpki_reason(why), other)),
    }
}

impl Authority {
    /// The verdict on a chain that OpenSSL finds. `None` if there is no unusual chain to this
    /// authority. So an unusual certificate that the chain does not need overrules nothing.
    fn verify_if_unusual(
        &self,
        presented: PresentedChain<'_>,
    ) -> Option<Result<(), CertificateError>> {
        let is_unusual =
            |between: &[_]| is_unusual_chain(presented.leaf, between, &self.certificate);
        if !is_unusual(presented.intermediates) {
            return None;
        }
        match self.find_with_openssl(presented) {
            Ok(between) if is_unusual(&between) => {
                Some(self.judge(presented, &between).map_err(other))
            }
            Ok(_) | Err(CertificateError::UnknownIssuer) => None,
            Err(why) => Some(Err(why)),
        }
    }

    /// Applies Go's rules to the chain from the leaf over these certificates to this authority.
    fn judge(
        &self,
        presented: PresentedChain<'_>,
        between: &[CertificateDer<'_>],
    ) -> Result<(), BrokenRule> {
        let mut chain: Vec<&[u8]> = vec![presented.leaf];
        chain.extend(between.iter().map(|it| &it[..]));
        chain.push(&self.certificate);
        go_rules::check_chain(&chain, presented.usage, presented.now)
    }

    /// The certificates between the leaf and this authority, in the chain that OpenSSL finds.
    fn find_with_openssl(
        &self,
        presented: PresentedChain<'_>,
    ) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
        let find = || -> Result<_, ErrorStack> {
            let mut store = X509StoreBuilder::new()?;
            store.add_cert(X509::from_der(&self.certificate)?)?;
            // As in Go, a chain may end at a certificate that is not self-signed.
            store.set_flags(X509VerifyFlags::PARTIAL_CHAIN)?;
            let mut untrusted = Stack::new()?;
            for der in presented.intermediates {
                untrusted.push(X509::from_der(der)?)?;
            }
            let leaf = X509::from_der(presented.leaf)?;
            X509StoreContext::new()?.init(&store.build(), &leaf, &untrusted, |context| {
                if !context.verify_cert()? {
                    return Ok(Err(openssl_reason(context.error())));
                }
                let chain = context.chain().into_iter().flatten();
                let chain = chain.map(|it| it.to_der().map(CertificateDer::from));
                chain.collect::<Result<Vec<_>, _>>().map(Ok)
            })
        };
        match &find().map_err(|_| CertificateError::BadEncoding)??[..] {
            [_leaf, between @ .., last] if *last == self.certificate => Ok(between.to_vec()),
            _ => Err(CertificateError::UnknownIssuer),
        }
    }
}

/// Accepts every extended key usage, because webpki would refuse `anyExtendedKeyUsage`.
struct LeftToGoRules;

impl ExtendedKeyUsageValidator for LeftToGoRules {
    fn validate(&self, _: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        Ok(())
    }
}

fn other(why: impl std::error::Error + Send + Sync + 'static) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(why)))
}

/// Translates webpki's errors, so that the other side gets a telling alert.
fn webpki_reason(error: webpki::Error) -> CertificateError {
    match error {
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        webpki::Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        webpki::Error::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }
        }
        error => other(error),
    }
}

/// Translates OpenSSL's `X509_V_ERR_` numbers, for the same purpose.
fn openssl_reason(error: X509VerifyResult) -> CertificateError {
    match error.as_raw() {
        2 | 18..=21 => CertificateError::UnknownIssuer,
        7 => CertificateError::BadSignature,
        9 => CertificateError::NotValidYet,
        10 => CertificateError::Expired,
        _ => other(error),
    }
}

/// As with etcd, a list counts even if it is overdue, and its signature is not checked, because the
/// operator has named its file.
fn read_revoked(path: &Path) -> Result<HashSet<BigUint>, TlsError> {
    let unreadable = |why: &dyn fmt::Display| TlsError::Unreadable {
        path: path.to_owned(),
        why: why.to_string(),
    };
    let bytes = std::fs::read(path).map_err(|why| unreadable(&why))?;
    let mut lists: Vec<_> = CertificateRevocationListDer::pem_slice_iter(&bytes)
        .collect::<Result<_, _>>()
        .map_err(|why| unreadable(&why))?;
    if lists.is_empty() {
        lists.push(bytes.into());
    }
    let mut revoked = HashSet::new();
    for der in &lists {
        let list = parse_x509_crl(der);
        let (_, list) = list.map_err(|_| unreadable(&"it is not a revocation list"))?;
        revoked.extend(
            list.iter_revoked_certificates()
                .map(|it| it.serial().clone()),
        );
    }
    Ok(revoked)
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
            verifier.trust.verify(PresentedChain {
                leaf: end_entity,
                intermediates,
                usage: Usage::Server,
                now,
            })?;
            check_host(end_entity, server_name)?;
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

fn check_host(leaf: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), CertificateError> {
    let leaf = parse(leaf).ok_or(CertificateError::BadEncoding)?;
    if go_rules::is_valid_for(&leaf, host) {
        return Ok(());
    }
    let names = go_rules::alternative_names(&leaf).iter();
    Err(CertificateError::NotValidForNameContext {
        expected: host.to_owned(),
        presented: names.filter_map(roles::name_text).collect(),
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

    use super::*;
    use crate::tls::unusual::RUSTLS_DEPTH_MAX;

    impl TrustedAuthorities {
        fn verify_client(
            &self,
            leaf: &CertificateDer<'_>,
            intermediates: &[CertificateDer<'_>],
            now: UnixTime,
        ) -> Result<(), CertificateError> {
            self.verify(PresentedChain {
                leaf,
                intermediates,
                usage: Usage::Client,
                now,
            })
        }
    }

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
    ) -> Result<(), CertificateError> {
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

    #[test]
    fn the_limits_of_the_trusted_authority_hold() {
        let mut flat = issuer_params("ca");
        flat.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        verify(flat.clone(), Vec::new(), "a").unwrap();
        let refused = verify(flat, vec![issuer_params("tenant")], "a");
        assert!(format!("{refused:?}").contains("PathLengthExceeded"));

        let mut for_servers = issuer_params("ca");
        for_servers.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
        let refused = verify(for_servers, Vec::new(), "a");
        assert!(format!("{refused:?}").contains("ExtendedKeyUsageForbidsIt"));

        let mut expired = issuer_params("ca");
        expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
        let refused = verify(expired, Vec::new(), "a");
        assert!(format!("{refused:?}").contains("Authority, reason: Expired"));
    }

    #[test]
    fn openssl_is_asked_only_about_an_unusual_chain() {
        let ca = authority(issuer_params("ca"));
        let issue = |params: CertificateParams| {
            let signed = params.signed_by(&KeyPair::generate().unwrap(), &ca);
            signed.unwrap().der().clone()
        };
        let ordinary = issue(CertificateParams::default());
        let with_ca_true = issue(issuer_params("leaf"));
        let mut old = issuer_params("old");
        old.not_before = rcgen::date_time_ymd(1960, 1, 1);
        let needless = issue(old);

        let trusted = trust(&ca);
        let by_openssl = |leaf, intermediates| {
            trusted.authorities[0].verify_if_unusual(PresentedChain {
                leaf,
                intermediates,
                usage: Usage::Client,
                now: UnixTime::now(),
            })
        };
        assert_eq!(by_openssl(&with_ca_true, &[]), Some(Ok(())));
        assert_eq!(by_openssl(&ordinary, &[]), None);
        assert_eq!(by_openssl(&ordinary, std::slice::from_ref(&needless)), None);
    }
}
