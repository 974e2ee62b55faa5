//! The signatures of a TLS handshake. aws-lc-rs makes and checks those that it can. OpenSSL handles
//! the rest of what etcd accepts: RSA keys below 2048 bits, and the other side's key on P-224. Each
//! signature has one judge, so neither library overrules the other.

use std::sync::Arc;

use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::pkey::{Id, PKey, Private};
use openssl::rsa::Padding;
use openssl::sign::{RsaPssSaltlen, Verifier};
use rustls::SignatureScheme::{
    ECDSA_NISTP256_SHA256, ECDSA_NISTP384_SHA384, ECDSA_NISTP521_SHA512, RSA_PKCS1_SHA256,
    RSA_PKCS1_SHA384, RSA_PKCS1_SHA512, RSA_PSS_SHA256, RSA_PSS_SHA384, RSA_PSS_SHA512,
};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::sign::{Signer, SigningKey};
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureAlgorithm, SignatureScheme};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};

use super::go_rules::{KeyKind, RSA_BITS_MIN, key_kind};
use super::unusual::has_unusual_key;
use super::{parse, provider};

/// How a signature is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    Ecdsa,
    RsaPss,
    RsaPkcs1,
}

#[derive(Debug, Clone, Copy)]
struct OpenSslScheme(SignatureScheme, Method, fn() -> MessageDigest);

/// The schemes for the keys that aws-lc-rs lacks, the preferred ones first. In TLS 1.2, a scheme of
/// ECDSA names only the hash, and not the curve.
#[rustfmt::skip]
const OPENSSL_SCHEMES: [OpenSslScheme; 9] = [
    OpenSslScheme(RSA_PSS_SHA256, Method::RsaPss, MessageDigest::sha256),
    OpenSslScheme(RSA_PSS_SHA384, Method::RsaPss, MessageDigest::sha384),
    OpenSslScheme(RSA_PSS_SHA512, Method::RsaPss, MessageDigest::sha512),
    OpenSslScheme(RSA_PKCS1_SHA256, Method::RsaPkcs1, MessageDigest::sha256),
    OpenSslScheme(RSA_PKCS1_SHA384, Method::RsaPkcs1, MessageDigest::sha384),
    OpenSslScheme(RSA_PKCS1_SHA512, Method::RsaPkcs1, MessageDigest::sha512),
    OpenSslScheme(ECDSA_NISTP256_SHA256, Method::Ecdsa, MessageDigest::sha256),
    OpenSslScheme(ECDSA_NISTP384_SHA384, Method::Ecdsa, MessageDigest::sha384),
    OpenSslScheme(ECDSA_NISTP521_SHA512, Method::Ecdsa, MessageDigest::sha512),
];

pub(super) fn schemes() -> Vec<SignatureScheme> {
    provider()
        .signature_verification_algorithms
        .supported_schemes()
}

/// Checks that the other side of a handshake has signed `message` with the key of its certificate.
///
/// Both libraries get only the key, because rustls cannot read every certificate that Go can.
pub(super) fn verify(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    tls13: bool,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = parse(certificate).ok_or(CertificateError::BadEncoding)?;
    let key = SubjectPublicKeyInfoDer::from(certificate.public_key().raw);
    let is_signed = match key_kind(&certificate) {
        None => false,
        Some(KeyKind::MlDsa) if !tls13 => false,
        Some(_) if has_unusual_key(&certificate) => {
            is_signed_for_openssl(message, &key, signed, tls13).unwrap_or(false)
        }
        Some(_) if tls13 => {
            let algorithms = provider().signature_verification_algorithms;
            verify_tls13_signature_with_raw_key(message, &key, signed, &algorithms).is_ok()
        }
        Some(_) => is_signed_in_tls12(message, &key, signed),
    };
    is_signed.ok_or(CertificateError::BadSignature)?;
    Ok(HandshakeSignatureValid::assertion())
}

/// rustls has no such function for a bare key. In TLS 1.2, one scheme serves several curves.
fn is_signed_in_tls12(
    message: &[u8],
    key: &SubjectPublicKeyInfoDer<'_>,
    signed: &DigitallySignedStruct,
) -> bool {
    let schemes = provider().signature_verification_algorithms.mapping.iter();
    let mut algorithms = schemes
        .filter(|it| it.0 == signed.scheme)
        .flat_map(|it| it.1);
    webpki::RawPublicKeyEntity::try_from(key).is_ok_and(|key| {
        algorithms.any(|it| {
            key.verify_signature(*it, message, signed.signature())
                .is_ok()
        })
    })
}

fn is_signed_for_openssl(
    message: &[u8],
    key: &[u8],
    signed: &DigitallySignedStruct,
    tls13: bool,
) -> Result<bool, ErrorStack> {
    let key = PKey::public_key_from_der(key)?;
    let fits = |OpenSslScheme(scheme, method, _): &OpenSslScheme| {
        *scheme == signed.scheme
            && (*method == Method::Ecdsa) == (key.id() == Id::EC)
            && (*method == Method::RsaPss || !tls13)
    };
    let Some(OpenSslScheme(_, method, digest)) = OPENSSL_SCHEMES.into_iter().find(fits) else {
        return Ok(false);
    };
    let mut verifier = Verifier::new(digest(), &key)?;
    if method == Method::RsaPss {
        verifier.set_rsa_padding(Padding::PKCS1_PSS)?;
        verifier.set_rsa_pss_saltlen(RsaPssSaltlen::DIGEST_LENGTH)?;
    }
    verifier.verify_oneshot(signed.signature(), message)
}

/// Loads a private key. `None` if it is malformed, or of a kind that TLS does not use.
pub(super) fn signing_key(der: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    any_supported_type(der).ok().or_else(|| {
        let key = PKey::private_key_from_der(der.secret_der()).ok()?;
        let is_usable = key.id() == Id::RSA && key.bits() as usize >= RSA_BITS_MIN;
        is_usable.then(|| Arc::new(OpenSslRsaKey(key)) as Arc<dyn SigningKey>)
    })
}

/// An RSA key that aws-lc-rs does not support.
#[derive(Debug)]
struct OpenSslRsaKey(PKey<Private>);

impl SigningKey for OpenSslRsaKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let scheme = OPENSSL_SCHEMES
            .into_iter()
            .find(|scheme| offered.contains(&scheme.0) && scheme.1 != Method::Ecdsa)?;
        Some(Box::new(OpenSslSigner {
            key: self.0.clone(),
            scheme,
        }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        self.0
            .public_key_to_der()
            .ok()
            .map(SubjectPublicKeyInfoDer::from)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::RSA
    }
}

#[derive(Debug)]
struct OpenSslSigner {
    key: PKey<Private>,
    scheme: OpenSslScheme,
}

impl Signer for OpenSslSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let OpenSslScheme(_, method, digest) = self.scheme;
        let sign = || {
            let mut signer = openssl::sign::Signer::new(digest(), &self.key)?;
            if method == Method::RsaPss {
                signer.set_rsa_padding(Padding::PKCS1_PSS)?;
                signer.set_rsa_pss_saltlen(RsaPssSaltlen::DIGEST_LENGTH)?;
            }
            signer.sign_oneshot_to_vec(message)
        };
        sign().map_err(|error| Error::General(error.to_string()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme.0
    }
}
