//! The kinds of certificate that Go accepts and rustls cannot handle (ADR 32). OpenSSL is asked
//! only about these, so a flaw in it cannot overrule rustls about an ordinary certificate.

use std::ops::RangeInclusive;

use rustls_pki_types::{CertificateDer, DnsName};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, GeneralSubtree, X509Extension};
use x509_parser::oid_registry::{
    OID_PKCS1_RSASSAPSS, OID_X509_EXT_CERTIFICATE_POLICIES, OID_X509_EXT_INHIBIT_ANY_POLICY,
    OID_X509_EXT_POLICY_CONSTRAINTS, OID_X509_EXT_POLICY_MAPPINGS,
};
use x509_parser::x509::X509Version;

use super::go_rules::{self, ChainPlace, KeyKind, key_kind};
use super::parse;

/// The most intermediates that rustls puts into one chain.
pub(super) const RUSTLS_DEPTH_MAX: usize = 6;
/// The sizes of RSA keys that aws-lc-rs supports.
const RUSTLS_RSA_BITS: RangeInclusive<usize> = 2048..=8192;

/// Whether rustls cannot validate a chain of this leaf, these intermediates and this authority.
pub(super) fn is_unusual_chain(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    authority: &CertificateDer<'_>,
) -> bool {
    let mut issuers = intermediates.iter().chain([authority]);
    intermediates.len() > RUSTLS_DEPTH_MAX
        || is_unusual(leaf, ChainPlace::Leaf)
        || is_unusual(authority, ChainPlace::Authority)
        || (intermediates.iter()).any(|it| is_unusual(it, ChainPlace::Intermediate))
        || (has_unusual_name(leaf) && issuers.any(constrains_names))
}

/// Whether rustls cannot validate a chain that has this certificate in this place.
fn is_unusual(der: &CertificateDer<'_>, place: ChainPlace) -> bool {
    let Some(certificate) = parse(der) else {
        return false;
    };
    let is_unusual_issuer =
        || has_unusual_key(&certificate) || constrains_other_names(&certificate);
    let is_unusual_subject = || {
        is_unreadable(der, &certificate)
            || has_pss_signature(&certificate)
            || certificate.validity().not_before.timestamp() < 0
    };
    match place {
        ChainPlace::Leaf => is_unusual_subject() || certificate.is_ca(),
        ChainPlace::Intermediate => {
            is_unusual_subject() || is_unusual_issuer() || has_long_path(&certificate)
        }
        ChainPlace::Authority => {
            is_unusual_issuer() || webpki::anchor_from_trusted_cert(der).is_err()
        }
    }
}

/// Whether aws-lc-rs cannot check the signatures of this certificate's key.
pub(super) fn has_unusual_key(certificate: &X509Certificate<'_>) -> bool {
    match key_kind(certificate) {
        Some(KeyKind::Rsa { bits }) => !RUSTLS_RSA_BITS.contains(&bits),
        Some(KeyKind::P224) => true,
        Some(KeyKind::LargerCurve | KeyKind::MlDsa) | None => false,
    }
}

/// Whether a leaf has a name that rustls cannot compare with an issuer's constraints: a wildcard,
/// or a malformed host.
fn has_unusual_name(leaf: &CertificateDer<'_>) -> bool {
    parse(leaf).is_some_and(|it| go_rules::hosts(&it).any(|host| DnsName::try_from(host).is_err()))
}

fn constrains_names(issuer: &CertificateDer<'_>) -> bool {
    parse(issuer).is_some_and(|it| matches!(it.name_constraints(), Ok(Some(_))))
}

/// Only what the issuer has signed counts. Otherwise the holder of an ordinary certificate could
/// choose its verifier, by changing the encoding around that.
fn is_unreadable(der: &CertificateDer<'_>, certificate: &X509Certificate<'_>) -> bool {
    let policies = [
        OID_X509_EXT_CERTIFICATE_POLICIES,
        OID_X509_EXT_INHIBIT_ANY_POLICY,
        OID_X509_EXT_POLICY_CONSTRAINTS,
        OID_X509_EXT_POLICY_MAPPINGS,
    ];
    let is_critical_policy = |it: &X509Extension<'_>| it.critical && policies.contains(&it.oid);
    let has_cause = certificate.version() != X509Version::V3
        || certificate.issuer_uid.is_some()
        || certificate.subject_uid.is_some()
        || certificate.extensions().iter().any(is_critical_policy);
    has_cause && webpki::EndEntityCert::try_from(der).is_err()
}

/// rustls reads the limit on the length of a path as one byte.
fn has_long_path(certificate: &X509Certificate<'_>) -> bool {
    let limits = certificate.basic_constraints().ok().flatten();
    limits.is_some_and(|it| it.value.path_len_constraint > Some(u8::MAX.into()))
}

/// rustls knows only one encoding of each variant of RSA-PSS.
fn has_pss_signature(certificate: &X509Certificate<'_>) -> bool {
    certificate.signature_algorithm.algorithm == OID_PKCS1_RSASSAPSS
}

/// rustls checks name constraints only for hosts and addresses.
fn constrains_other_names(certificate: &X509Certificate<'_>) -> bool {
    let Ok(Some(constraints)) = certificate.name_constraints() else {
        return false;
    };
    let constraints = constraints.value;
    let lists = [
        &constraints.permitted_subtrees,
        &constraints.excluded_subtrees,
    ];
    let is_host = |it: &GeneralSubtree<'_>| {
        matches!(it.base, GeneralName::DNSName(_) | GeneralName::IPAddress(_))
    };
    !lists.into_iter().flatten().flatten().all(is_host)
}
