//! The kinds of certificate that Go accepts and rustls cannot handle (ADR 32). OpenSSL decides only
//! about these, so a flaw in it cannot overrule rustls about an ordinary certificate.

use rustls::server::ParsedCertificate;
use rustls_pki_types::{CertificateDer, DnsName};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, GeneralSubtree, X509Extension};
use x509_parser::oid_registry::{
    OID_PKCS1_RSASSAPSS, OID_SIG_ECDSA_WITH_SHA512, OID_X509_EXT_CERTIFICATE_POLICIES,
    OID_X509_EXT_INHIBIT_ANY_POLICY, OID_X509_EXT_POLICY_CONSTRAINTS, OID_X509_EXT_POLICY_MAPPINGS,
};
use x509_parser::public_key::PublicKey;
use x509_parser::x509::X509Version;

use super::parse;

/// The most intermediates that rustls puts into one chain.
pub(super) const RUSTLS_DEPTH_MAX: usize = 6;

/// Where a certificate stands in its chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChainPlace {
    Leaf,
    Intermediate,
    /// In the file of trusted authorities. Neither its signature nor its usages count for rustls.
    Authority,
}

/// Whether rustls cannot validate a chain that has this certificate in this place.
pub(super) fn is_unusual(der: &CertificateDer<'_>, place: ChainPlace) -> bool {
    let Some(certificate) = parse(der) else {
        return false;
    };
    let is_signed = place != ChainPlace::Authority;
    let signs = place != ChainPlace::Leaf;
    is_unreadable(der, &certificate)
        || (signs && is_signed && has_long_path(&certificate))
        || (!signs && certificate.is_ca())
        || (signs && has_unusual_key(&certificate))
        || (signs && constrains_other_names(&certificate))
        || (is_signed && has_unusual_signature(&certificate))
        || (is_signed && permits_any_usage(&certificate))
        || (is_signed && certificate.validity().not_before.timestamp() < 0)
}

/// Whether ring cannot check the signatures that this certificate's key makes in a handshake.
pub(super) fn signs_unusually(der: &CertificateDer<'_>) -> bool {
    parse(der).is_some_and(|it| is_unreadable(der, &it) || has_unusual_key(&it))
}

/// Whether a leaf has a name that rustls cannot compare with an issuer's constraints: a wildcard,
/// or a malformed host.
pub(super) fn has_unusual_name(leaf: &CertificateDer<'_>) -> bool {
    let is_unusual = |name: &GeneralName<'_>| matches!(name, GeneralName::DNSName(host) if DnsName::try_from(*host).is_err());
    parse(leaf).is_some_and(|it| match it.subject_alternative_name() {
        Ok(Some(names)) => names.value.general_names.iter().any(is_unusual),
        _ => false,
    })
}

pub(super) fn constrains_names(issuer: &CertificateDer<'_>) -> bool {
    parse(issuer).is_some_and(|it| matches!(it.name_constraints(), Ok(Some(_))))
}

/// Only what the issuer has signed counts. Otherwise the holder of an ordinary certificate could
/// choose its verifier, by appending a byte.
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
    has_cause && ParsedCertificate::try_from(der).is_err()
}

/// rustls reads the limit on the length of a path as one byte.
fn has_long_path(certificate: &X509Certificate<'_>) -> bool {
    let limits = certificate.basic_constraints().ok().flatten();
    limits.is_some_and(|it| it.value.path_len_constraint > Some(u8::MAX.into()))
}

/// ring has only two curves, and a range of sizes for RSA.
fn has_unusual_key(certificate: &X509Certificate<'_>) -> bool {
    match certificate.public_key().parsed() {
        Ok(PublicKey::RSA(key)) => !(2048..=8192).contains(&key.key_size()),
        Ok(PublicKey::EC(point)) => ![256, 384].contains(&point.key_size()),
        _ => false,
    }
}

/// ring lacks ECDSA with SHA-512, and rustls knows only one encoding of each variant of RSA-PSS.
fn has_unusual_signature(certificate: &X509Certificate<'_>) -> bool {
    let algorithm = &certificate.signature_algorithm.algorithm;
    [OID_SIG_ECDSA_WITH_SHA512, OID_PKCS1_RSASSAPSS].contains(algorithm)
}

fn permits_any_usage(certificate: &X509Certificate<'_>) -> bool {
    matches!(certificate.extended_key_usage(), Ok(Some(usage)) if usage.value.any)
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
