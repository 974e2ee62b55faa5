//! What Go demands of the encoding of a certificate and of its extensions.

use std::collections::HashSet;

use x509_parser::asn1_rs::{Oid, Tag};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{DistributionPointName, ParsedExtension, X509Extension};
use x509_parser::oid_registry as known;
use x509_parser::prelude::FromDer;
use x509_parser::x509::{AttributeTypeAndValue, X509Version};

use super::{Violation, names};

/// The extensions that Go reads, and that may be critical.
const LIMITS: [Oid<'_>; 10] = [
    known::OID_X509_EXT_BASIC_CONSTRAINTS,
    known::OID_X509_EXT_KEY_USAGE,
    known::OID_X509_EXT_EXTENDED_KEY_USAGE,
    known::OID_X509_EXT_SUBJECT_ALT_NAME,
    known::OID_X509_EXT_NAME_CONSTRAINTS,
    known::OID_X509_EXT_CRL_DISTRIBUTION_POINTS,
    known::OID_X509_EXT_CERTIFICATE_POLICIES,
    known::OID_X509_EXT_POLICY_CONSTRAINTS,
    known::OID_X509_EXT_POLICY_MAPPINGS,
    known::OID_X509_EXT_INHIBIT_ANY_POLICY,
];
/// The extensions that Go reads, and that must not be critical.
const HINTS: [Oid<'_>; 3] = [
    known::OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER,
    known::OID_X509_EXT_SUBJECT_KEY_IDENTIFIER,
    known::OID_PKIX_AUTHORITY_INFO_ACCESS,
];

/// Parses a certificate. Each extension that the other rules look at is then unique and readable.
pub fn read(der: &[u8]) -> Result<X509Certificate<'_>, Violation> {
    let Ok(([], certificate)) = X509Certificate::from_der(der) else {
        return Err(Violation::Malformed);
    };
    let is_positive = matches!(certificate.raw_serial(), [..0x80, ..]);
    is_positive.ok_or(Violation::NegativeSerialNumber)?;
    has_valid_fields(&certificate).ok_or(Violation::Malformed)?;
    let holders = [certificate.subject(), certificate.issuer()];
    let are_texts = holders.iter().all(|it| it.iter_attributes().all(is_text));
    are_texts.ok_or(Violation::MalformedSubjectOrIssuer)?;
    let extensions = raw_extensions(&certificate);
    are_distinct(extensions.iter().map(|it| &it.oid)).ok_or(Violation::RepeatedExtension)?;
    match extensions.iter().find(|it| !is_readable(it)) {
        Some(it) if it.oid == known::OID_X509_EXT_SUBJECT_ALT_NAME => {
            Err(Violation::MalformedAlternativeName)
        }
        Some(_) => Err(Violation::MalformedExtension),
        None => Ok(certificate),
    }
}

/// Go skips the extensions before version 3, although some scripts write them there.
pub fn raw_extensions<'a>(certificate: &'a X509Certificate<'_>) -> &'a [X509Extension<'a>] {
    match certificate.version() {
        X509Version::V3 => certificate.extensions(),
        _ => &[],
    }
}

fn has_valid_fields(certificate: &X509Certificate<'_>) -> bool {
    let is_padded = matches!(certificate.raw_serial(), [0, ..0x80, ..]);
    let times = [
        certificate.validity().not_before,
        certificate.validity().not_after,
    ];
    certificate.version().0 <= X509Version::V3.0
        && !is_padded
        && times.iter().all(|it| it.to_datetime().nanosecond() == 0)
        && certificate.signature == certificate.signature_algorithm
}

/// Whether a part of a name is a string, with only the characters that its type allows.
fn is_text(attribute: &AttributeTypeAndValue<'_>) -> bool {
    let bytes = attribute.as_slice();
    let is_printable = |it: &u8| it.is_ascii_alphanumeric() || b" &'()*+,-./:=?".contains(it);
    let is_character = |it: &[u8; 2]| {
        let code = u16::from_be_bytes(*it);
        !matches!(code, 0xd800..=0xdfff | 0xfdd0..=0xfdef | 0xfffe..)
    };
    match attribute.attr_value().tag() {
        Tag::Utf8String => str::from_utf8(bytes).is_ok(),
        Tag::PrintableString => bytes.iter().all(is_printable),
        Tag::Ia5String => bytes.is_ascii(),
        Tag::NumericString => bytes.iter().all(|it| it.is_ascii_digit() || *it == b' '),
        Tag::BmpString => matches!(bytes.as_chunks(), (all, []) if all.iter().all(is_character)),
        Tag::T61String => true,
        _ => false,
    }
}

fn is_readable(extension: &X509Extension<'_>) -> bool {
    if extension.critical && HINTS.contains(&extension.oid) {
        return false;
    }
    match extension.parsed_extension() {
        ParsedExtension::ParseError { .. } => {
            !LIMITS.contains(&extension.oid) && !HINTS.contains(&extension.oid)
        }
        ParsedExtension::SubjectAlternativeName(all) => {
            all.general_names.iter().all(names::is_readable)
        }
        ParsedExtension::NameConstraints(all) => {
            names::subtrees(all).next().is_some()
                && names::subtrees(all).all(names::is_readable_constraint)
        }
        ParsedExtension::CertificatePolicies(all) => {
            are_distinct(all.iter().map(|it| &it.policy_id))
        }
        ParsedExtension::CRLDistributionPoints(all) => {
            all.iter().all(|it| match &it.distribution_point {
                Some(name) => matches!(name, DistributionPointName::FullName(_)),
                // The parser also drops a name that it cannot read, and all that follows.
                None => it.crl_issuer.is_some(),
            })
        }
        _ => true,
    }
}

fn are_distinct<'a>(mut oids: impl Iterator<Item = &'a Oid<'a>>) -> bool {
    let mut seen = HashSet::new();
    oids.all(|oid| seen.insert(oid))
}

/// Whether Go understands all that the certificate marks as critical.
pub fn knows_critical_extensions(certificate: &X509Certificate<'_>) -> bool {
    let mut critical = raw_extensions(certificate).iter().filter(|it| it.critical);
    critical.all(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectAlternativeName(all) => {
            all.general_names.iter().any(names::is_of_known_form)
        }
        ParsedExtension::NameConstraints(all) => names::subtrees(all).all(names::is_of_known_form),
        _ => LIMITS.contains(&extension.oid),
    })
}
