//! What Go's `crypto/x509` demands of certificates, and so what etcd demands (ADR 32).
//!
//! rustls and OpenSSL find a chain and check its signatures. Each of them accepts chains that Go
//! refuses, so these rules then judge the chain as a whole, with its authority. They can only
//! refuse, so a mistake in them never admits a forged chain.
//!
//! `chaos/tests/member/certificates/` compares the result with stock etcd's.

mod algorithms;
mod encoding;
mod names;
mod policies;

use rustls_pki_types::UnixTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::x509::X509Version;

pub(super) use algorithms::{KeyKind, RSA_BITS_MIN, key_kind};
pub(super) use names::{alternative_names, hosts, is_valid_for};

/// What the holder of a chain acts as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Usage {
    Client,
    Server,
}

/// Where a certificate stands in its chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChainPlace {
    Leaf,
    Intermediate,
    /// In the file of trusted authorities.
    Authority,
}

/// A rule that a certificate breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Violation {
    Malformed,
    MalformedSubjectOrIssuer,
    MalformedAlternativeName,
    MalformedExtension,
    RepeatedExtension,
    NegativeSerialNumber,
    UnknownCriticalExtension,
    UnsupportedKey,
    UnsupportedSignature,
    NotValidYet,
    Expired,
    ExtendedKeyUsageForbidsIt,
    NotTheNamedIssuer,
    MayNotIssueCertificates,
    PathLengthExceeded,
    NameConstraintsViolated,
    RequiredPolicyMissing,
    AppearsTwice,
}

/// Why a chain is refused. The operator reads the names of these variants in the log, because rustls
/// prints such an error with `Debug`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{self:?}")]
pub(super) struct BrokenRule {
    pub place: ChainPlace,
    pub reason: Violation,
}

/// Parses a certificate of a handshake. The handshake fails with this error even if the chain does
/// not need the certificate.
pub(super) fn read_presented(
    der: &[u8],
    place: ChainPlace,
) -> Result<X509Certificate<'_>, BrokenRule> {
    let broken = |reason| BrokenRule { place, reason };
    let certificate = encoding::read(der).map_err(broken)?;
    algorithms::may_be_presented(&certificate).ok_or(broken(Violation::UnsupportedKey))?;
    Ok(certificate)
}

/// Judges a chain whose signatures are valid. It begins with the leaf, and ends with a certificate
/// of the trusted file, which may be the leaf itself.
pub(super) fn check_chain(chain: &[&[u8]], usage: Usage, now: UnixTime) -> Result<(), BrokenRule> {
    let mut below = Vec::new();
    for (index, der) in chain.iter().enumerate() {
        let place = match index {
            0 => ChainPlace::Leaf,
            _ if index + 1 == chain.len() => ChainPlace::Authority,
            _ => ChainPlace::Intermediate,
        };
        let broken = |reason| BrokenRule { place, reason };
        let certificate = encoding::read(der).map_err(broken)?;
        check_alone(&certificate, usage, now).map_err(broken)?;
        check_as_issuer(&certificate, place, &below).map_err(broken)?;
        below.push(certificate);
    }
    // The policies of the trusted certificate do not count.
    below.pop();
    policies::are_met(&below).ok_or(BrokenRule {
        place: ChainPlace::Leaf,
        reason: Violation::RequiredPolicyMissing,
    })
}

/// The rules that hold in every place, and so also for the authority.
fn check_alone(
    certificate: &X509Certificate<'_>,
    usage: Usage,
    now: UnixTime,
) -> Result<(), Violation> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let validity = certificate.validity();
    (validity.not_before.timestamp() <= now).ok_or(Violation::NotValidYet)?;
    (now <= validity.not_after.timestamp()).ok_or(Violation::Expired)?;
    encoding::knows_critical_extensions(certificate).ok_or(Violation::UnknownCriticalExtension)?;
    key_kind(certificate).ok_or(Violation::UnsupportedKey)?;
    allows(certificate, usage).ok_or(Violation::ExtendedKeyUsageForbidsIt)
}

/// The rules for an issuer. `below` begins with the leaf, and ends with what this one has issued.
fn check_as_issuer(
    issuer: &X509Certificate<'_>,
    place: ChainPlace,
    below: &[X509Certificate<'_>],
) -> Result<(), Violation> {
    let Some(issued) = below.last() else {
        return Ok(());
    };
    // OpenSSL would ignore case, spaces and the type of each string.
    (issued.issuer().as_raw() == issuer.subject().as_raw()).ok_or(Violation::NotTheNamedIssuer)?;
    algorithms::has_supported_signature(issued).ok_or(Violation::UnsupportedSignature)?;
    may_issue(issuer, place).ok_or(Violation::MayNotIssueCertificates)?;
    // Unlike RFC 5280, Go also counts an intermediate that has the name of its issuer.
    let intermediates = below.len() - 1;
    (intermediates <= path_length_max(issuer)).ok_or(Violation::PathLengthExceeded)?;
    names::are_permitted(issuer, below).ok_or(Violation::NameConstraintsViolated)?;
    (!below.iter().any(|it| is_same_holder(it, issuer))).ok_or(Violation::AppearsTwice)
}

fn extensions<'a>(
    certificate: &'a X509Certificate<'_>,
) -> impl Iterator<Item = &'a ParsedExtension<'a>> {
    let all = encoding::raw_extensions(certificate).iter();
    all.map(|it| it.parsed_extension())
}

fn allows(certificate: &X509Certificate<'_>, usage: Usage) -> bool {
    extensions(certificate).all(|extension| match (extension, usage) {
        (ParsedExtension::ExtendedKeyUsage(own), Usage::Client) => own.any || own.client_auth,
        (ParsedExtension::ExtendedKeyUsage(own), Usage::Server) => own.any || own.server_auth,
        _ => true,
    })
}

fn may_issue(certificate: &X509Certificate<'_>, place: ChainPlace) -> bool {
    // Before version 3, a certificate cannot say `CA:TRUE`, so the trusted file says it instead.
    let is_authority = match certificate.version() {
        X509Version::V3 => certificate.is_ca(),
        _ => place == ChainPlace::Authority,
    };
    let forbids_it = |extension: &ParsedExtension<'_>| match extension {
        ParsedExtension::KeyUsage(usage) => usage.flags != 0 && !usage.key_cert_sign(),
        _ => false,
    };
    is_authority && !extensions(certificate).any(forbids_it)
}

/// The most intermediates that may stand below this certificate.
fn path_length_max(certificate: &X509Certificate<'_>) -> usize {
    let limit = extensions(certificate).find_map(|extension| match extension {
        ParsedExtension::BasicConstraints(limits) => limits.path_len_constraint,
        _ => None,
    });
    limit.map_or(usize::MAX, |limit| limit as usize)
}

/// Go takes two such certificates in one chain for a loop.
fn is_same_holder(one: &X509Certificate<'_>, other: &X509Certificate<'_>) -> bool {
    one.subject().as_raw() == other.subject().as_raw()
        && one.public_key().raw == other.public_key().raw
        && names::alternative_names(one) == names::alternative_names(other)
}
