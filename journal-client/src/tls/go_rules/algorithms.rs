//! The keys and signatures that Go supports. OpenSSL supports many more.

use x509_parser::asn1_rs::{Any, Oid, Tag, oid};
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry as known;
use x509_parser::public_key::{PublicKey, RSAPublicKey};
use x509_parser::signature_algorithm::RsaSsaPssParams;

const P224: Oid<'_> = oid!(1.3.132.0.33);
const LARGER_CURVES: [Oid<'_>; 3] = [
    known::OID_EC_P256,
    known::OID_NIST_EC_P384,
    known::OID_NIST_EC_P521,
];
/// The three sizes of ML-DSA. As with Ed25519, each names both a key and its signatures.
const ML_DSA: [Oid<'_>; 3] = [
    oid!(2.16.840.1.101.3.4.3.17),
    oid!(2.16.840.1.101.3.4.3.18),
    oid!(2.16.840.1.101.3.4.3.19),
];
const WITH_SHA_2: [Oid<'_>; 6] = [
    known::OID_PKCS1_SHA256WITHRSA,
    known::OID_PKCS1_SHA384WITHRSA,
    known::OID_PKCS1_SHA512WITHRSA,
    known::OID_SIG_ECDSA_WITH_SHA256,
    known::OID_SIG_ECDSA_WITH_SHA384,
    known::OID_SIG_ECDSA_WITH_SHA512,
];
/// The hashes of RSA-PSS, each with its length in bytes.
const PSS_HASHES: [(Oid<'_>, u32); 3] = [
    (known::OID_NIST_HASH_SHA256, 32),
    (known::OID_NIST_HASH_SHA384, 48),
    (known::OID_NIST_HASH_SHA512, 64),
];
pub const RSA_BITS_MIN: usize = 1024;
/// Go refuses larger keys in a handshake, because a check of their signatures takes long.
const PRESENTED_RSA_BITS_MAX: usize = 8192;
/// The first byte of a point that has both coordinates.
const UNCOMPRESSED: u8 = 4;

/// A key that Go can check signatures with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyKind {
    Rsa {
        bits: usize,
    },
    P224,
    /// P-256, P-384, P-521 or Ed25519.
    LargerCurve,
    MlDsa,
}

/// `None` if Go does not support the certificate's key.
pub fn key_kind(certificate: &X509Certificate<'_>) -> Option<KeyKind> {
    let key = certificate.public_key();
    let parameters = key.algorithm.parameters();
    match key.parsed().ok()? {
        PublicKey::RSA(rsa) if parameters?.tag() == Tag::Null => rsa_kind(&rsa),
        PublicKey::EC(point) if point.data().first() == Some(&UNCOMPRESSED) => {
            match parameters?.as_oid().ok()? {
                curve if curve == P224 => Some(KeyKind::P224),
                curve => LARGER_CURVES
                    .contains(&curve)
                    .then_some(KeyKind::LargerCurve),
            }
        }
        _ if parameters.is_some() => None,
        _ if *key.algorithm.oid() == known::OID_SIG_ED25519 => Some(KeyKind::LargerCurve),
        _ => ML_DSA
            .contains(key.algorithm.oid())
            .then_some(KeyKind::MlDsa),
    }
}

/// Whether Go goes on with a handshake that has this key in any of its certificates.
pub fn may_be_presented(certificate: &X509Certificate<'_>) -> bool {
    match certificate.public_key().parsed() {
        Ok(PublicKey::RSA(rsa)) => (1..=PRESENTED_RSA_BITS_MAX).contains(&rsa_bits(&rsa)),
        Ok(PublicKey::EC(_)) => key_kind(certificate).is_some(),
        other => other.is_ok(),
    }
}

fn rsa_kind(key: &RSAPublicKey<'_>) -> Option<KeyKind> {
    let exponent = i32::try_from(key.try_exponent().ok()?).ok()?;
    let bits = rsa_bits(key);
    (bits >= RSA_BITS_MIN && exponent > 1 && exponent % 2 == 1).then_some(KeyKind::Rsa { bits })
}

/// The size of the modulus. It is 0 for a negative one.
fn rsa_bits(key: &RSAPublicKey<'_>) -> usize {
    match key.modulus {
        [first @ ..0x80, ..] => 8 * key.modulus.len() - first.leading_zeros() as usize,
        _ => 0,
    }
}

/// Whether Go can check the signature on this certificate.
pub fn has_supported_signature(certificate: &X509Certificate<'_>) -> bool {
    let algorithm = &certificate.signature_algorithm;
    match algorithm.parameters() {
        Some(parameters) if *algorithm.oid() == known::OID_PKCS1_RSASSAPSS => {
            is_supported_pss(parameters)
        }
        None if *algorithm.oid() == known::OID_SIG_ED25519 => true,
        None if ML_DSA.contains(algorithm.oid()) => true,
        _ => WITH_SHA_2.contains(algorithm.oid()),
    }
}

/// Go demands one hash for the message and the mask, and a salt of that hash's length.
fn is_supported_pss(parameters: &Any<'_>) -> bool {
    RsaSsaPssParams::try_from(parameters).is_ok_and(|pss| {
        let hash = pss.hash_algorithm_oid();
        PSS_HASHES.contains(&(hash.clone(), pss.salt_length()))
            && pss.mask_gen_algorithm().is_ok_and(|it| it.hash == *hash)
            && pss.trailer_field() == 1
    })
}
