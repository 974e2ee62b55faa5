//! The signatures of a TLS handshake. ring makes and checks those that it can. OpenSSL handles the
//! rest of what etcd accepts: P-521 keys, RSA keys of unusual sizes, and keys in certificates of
//! version 1. Each signature has one judge, so neither library overrules the other.

use std::sync::Arc;

use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::pkey::{HasPublic, Id, PKey, PKeyRef, Private};
use openssl::rsa::Padding;
use openssl::sign::{RsaPssSaltlen, Verifier};
use openssl::x509::X509;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::sign::{Signer, SigningKey};
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureAlgorithm, SignatureScheme};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};

use super::provider;
use super::unusual::signs_unusually;

/// The smallest key that is accepted, in bits of security. RSA has that with 1024 bits, which is
/// Go's minimum.
const SECURITY_BITS_MIN: u32 = 80;

/// How a signature is computed.
#[derive(Debug, Clone, Copy)]
enum Method {
    /// With the size of the curve in bits.
    Ecdsa(u32),
    Ed25519,
    RsaPss,
    RsaPkcs1,
}

#[derive(Debug, Clone, Copy)]
struct Scheme(SignatureScheme, Method, fn() -> MessageDigest);

/// All schemes, the preferred ones first.
const SCHEMES: [Scheme; 10] = [
    Scheme(
        SignatureScheme::ECDSA_NISTP384_SHA384,
        Method::Ecdsa(384),
        MessageDigest::sha384,
    ),
    Scheme(
        SignatureScheme::ECDSA_NISTP256_SHA256,
        Method::Ecdsa(256),
        MessageDigest::sha256,
    ),
    Scheme(
        SignatureScheme::ECDSA_NISTP521_SHA512,
        Method::Ecdsa(521),
        MessageDigest::sha512,
    ),
    Scheme(
        SignatureScheme::ED25519,
        Method::Ed25519,
        MessageDigest::null,
    ),
    Scheme(
        SignatureScheme::RSA_PSS_SHA256,
        Method::RsaPss,
        MessageDigest::sha256,
    ),
    Scheme(
        SignatureScheme::RSA_PSS_SHA384,
        Method::RsaPss,
        MessageDigest::sha384,
    ),
    Scheme(
        SignatureScheme::RSA_PSS_SHA512,
        Method::RsaPss,
        MessageDigest::sha512,
    ),
    Scheme(
        SignatureScheme::RSA_PKCS1_SHA256,
        Method::RsaPkcs1,
        MessageDigest::sha256,
    ),
    Scheme(
        SignatureScheme::RSA_PKCS1_SHA384,
        Method::RsaPkcs1,
        MessageDigest::sha384,
    ),
    Scheme(
        SignatureScheme::RSA_PKCS1_SHA512,
        Method::RsaPkcs1,
        MessageDigest::sha512,
    ),
];

pub(super) fn schemes() -> Vec<SignatureScheme> {
    SCHEMES.iter().map(|scheme| scheme.0).collect()
}

impl Scheme {
    /// Whether this scheme is for such a key.
    fn fits<T: HasPublic>(&self, key: &PKeyRef<T>) -> bool {
        match self.1 {
            Method::Ecdsa(bits) => key.id() == Id::EC && key.bits() == bits,
            Method::Ed25519 => key.id() == Id::ED25519,
            Method::RsaPss | Method::RsaPkcs1 => {
                key.id() == Id::RSA && key.security_bits() >= SECURITY_BITS_MIN
            }
        }
    }

    fn is_signed(
        &self,
        certificate: &[u8],
        message: &[u8],
        signature: &[u8],
        tls13: bool,
    ) -> Result<bool, ErrorStack> {
        let key = X509::from_der(certificate)?.public_key()?;
        let is_allowed = match self.1 {
            // In TLS 1.2 the scheme names only the hash, and not the curve.
            Method::Ecdsa(_) if !tls13 => {
                key.id() == Id::EC && key.security_bits() >= SECURITY_BITS_MIN
            }
            Method::RsaPkcs1 if tls13 => false,
            _ => self.fits(&key),
        };
        if !is_allowed {
            return Ok(false);
        }
        let mut verifier = match self.1 {
            Method::Ed25519 => Verifier::new_without_digest(&key)?,
            _ => Verifier::new(self.2(), &key)?,
        };
        if let Method::RsaPss = self.1 {
            verifier.set_rsa_padding(Padding::PKCS1_PSS)?;
            verifier.set_rsa_pss_saltlen(RsaPssSaltlen::DIGEST_LENGTH)?;
        }
        verifier.verify_oneshot(signature, message)
    }
}

/// Checks that the other side of a handshake has signed `message` with the key of its certificate.
pub(super) fn verify(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    tls13: bool,
) -> Result<HandshakeSignatureValid, Error> {
    // In TLS 1.2, a key on any curve may sign with SHA-512.
    if signs_unusually(certificate) || signed.scheme == SignatureScheme::ECDSA_NISTP521_SHA512 {
        let scheme = SCHEMES.iter().find(|scheme| scheme.0 == signed.scheme);
        let is_signed = |it: &Scheme| it.is_signed(certificate, message, signed.signature(), tls13);
        return match scheme.map(is_signed) {
            Some(Ok(true)) => Ok(HandshakeSignatureValid::assertion()),
            _ => Err(CertificateError::BadSignature.into()),
        };
    }
    let by_ring = if tls13 {
        verify_tls13_signature
    } else {
        verify_tls12_signature
    };
    let algorithms = provider().signature_verification_algorithms;
    by_ring(message, certificate, signed, &algorithms)
}

/// Loads a private key. `None` if it is malformed, or of a kind that TLS does not use.
pub(super) fn signing_key(der: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    any_supported_type(der).ok().or_else(|| {
        let key = PKey::private_key_from_der(der.secret_der()).ok()?;
        let is_usable =
            matches!(key.id(), Id::EC | Id::RSA) && SCHEMES.iter().any(|scheme| scheme.fits(&key));
        is_usable.then(|| Arc::new(OpenSslKey(key)) as Arc<dyn SigningKey>)
    })
}

/// An ECDSA or RSA key that ring does not support.
#[derive(Debug)]
struct OpenSslKey(PKey<Private>);

impl SigningKey for OpenSslKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let scheme = SCHEMES
            .into_iter()
            .find(|scheme| offered.contains(&scheme.0) && scheme.fits(&self.0))?;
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
        if self.0.id() == Id::EC {
            SignatureAlgorithm::ECDSA
        } else {
            SignatureAlgorithm::RSA
        }
    }
}

#[derive(Debug)]
struct OpenSslSigner {
    key: PKey<Private>,
    scheme: Scheme,
}

impl Signer for OpenSslSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let sign = || {
            let mut signer = openssl::sign::Signer::new(self.scheme.2(), &self.key)?;
            if let Method::RsaPss = self.scheme.1 {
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
