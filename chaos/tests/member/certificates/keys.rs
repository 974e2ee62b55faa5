//! Keys of every kind, which sign certificates and handshakes.

use std::sync::Arc;

use openssl::bn::{BigNum, BigNumContext};
use openssl::ec::{Asn1Flag, EcGroup, EcKey};
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::{Id, PKey, Private};
use openssl::rsa::{Padding, Rsa, RsaPrivateKeyBuilder};
use openssl::sign::RsaPssSaltlen;
use rcgen::{PublicKeyData, SigningKey as _};
use tokio_rustls::rustls::sign::{Signer, SigningKey};
use tokio_rustls::rustls::{Error, SignatureAlgorithm, SignatureScheme};

use super::der::{INTEGER, NULL, oid, sequence, tagged};

#[derive(Debug, Clone)]
pub enum Key {
    OpenSsl(PKey<Private>),
    MlDsa(Arc<rcgen::KeyPair>),
}

/// How a key of RSA or ECDSA signs.
#[derive(Debug, Clone, Copy)]
pub enum Signature {
    /// The hash is named as in OpenSSL.
    Plain { hash: &'static str },
    /// With SHA-256, whose identifier may have the parameter NULL.
    Pss { salt_bytes: u8, has_null: bool },
}

impl Default for Signature {
    fn default() -> Signature {
        Signature::Plain { hash: "SHA256" }
    }
}

impl Key {
    pub fn usual() -> Key {
        Key::on_curve(Nid::X9_62_PRIME256V1, Asn1Flag::NAMED_CURVE)
    }

    pub fn on_curve(curve: Nid, encoding: Asn1Flag) -> Key {
        let mut group = EcGroup::from_curve_name(curve).unwrap();
        group.set_asn1_flag(encoding);
        Key::OpenSsl(EcKey::generate(&group).unwrap().try_into().unwrap())
    }

    pub fn rsa(bits: u32, exponent: u32) -> Key {
        let exponent = BigNum::from_u32(exponent).unwrap();
        let key = Rsa::generate_with_e(bits, &exponent).unwrap();
        Key::OpenSsl(key.try_into().unwrap())
    }

    /// An RSA key of over 8192 bits. It has many small primes, because finding two large ones would
    /// take minutes.
    pub fn huge_rsa() -> Key {
        let one = BigNum::from_u32(1).unwrap();
        let exponent = BigNum::from_u32(65537).unwrap();
        let mut modulus = one.to_owned().unwrap();
        let mut order = one.to_owned().unwrap();
        while modulus.num_bits() <= 8192 {
            let mut prime = BigNum::new().unwrap();
            prime.generate_prime(128, false, None, None).unwrap();
            if prime.mod_word(65537).unwrap() != 1 {
                modulus = &modulus * &prime;
                order = &order * &(&prime - &one);
            }
        }
        let mut private = BigNum::new().unwrap();
        let context = &mut BigNumContext::new().unwrap();
        private.mod_inverse(&exponent, &order, context).unwrap();
        let key = RsaPrivateKeyBuilder::new(modulus, exponent, private).unwrap();
        Key::OpenSsl(key.build().try_into().unwrap())
    }

    pub fn ml_dsa() -> Key {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ML_DSA_44);
        Key::MlDsa(key.unwrap().into())
    }

    pub fn public(&self) -> Vec<u8> {
        match self {
            Key::OpenSsl(key) => key.public_key_to_der().unwrap(),
            Key::MlDsa(key) => key.subject_public_key_info(),
        }
    }

    /// The identifier of this key's signatures in a certificate.
    pub fn algorithm(&self, signature: Signature) -> Vec<u8> {
        let Key::OpenSsl(key) = self else {
            return sequence(&[&oid("2.16.840.1.101.3.4.3.17")]);
        };
        match (key.id(), signature) {
            (Id::ED25519, _) => sequence(&[&oid("ED25519")]),
            (Id::ED448, _) => sequence(&[&oid("ED448")]),
            (Id::EC, Signature::Plain { hash }) => sequence(&[&oid(&format!("ecdsa-with-{hash}"))]),
            (_, Signature::Plain { hash }) => sequence(&[&oid(&format!("RSA-{hash}")), NULL]),
            (
                _,
                Signature::Pss {
                    salt_bytes,
                    has_null,
                },
            ) => {
                let hash = sequence(&[&oid("SHA256"), if has_null { NULL } else { &[] }]);
                let parameters = sequence(&[
                    &tagged(0xa0, &hash),
                    &tagged(0xa1, sequence(&[&oid("MGF1"), &hash])),
                    &tagged(0xa2, tagged(INTEGER, [salt_bytes])),
                ]);
                sequence(&[&oid("RSASSA-PSS"), &parameters])
            }
        }
    }

    pub fn sign(&self, message: &[u8], signature: Signature) -> Vec<u8> {
        let key = match self {
            Key::OpenSsl(key) => key,
            Key::MlDsa(key) => return key.sign(message).unwrap(),
        };
        let with_hash = |name| {
            openssl::sign::Signer::new(MessageDigest::from_name(name).unwrap(), key).unwrap()
        };
        let mut signer = match (key.id(), signature) {
            (Id::ED25519 | Id::ED448, _) => openssl::sign::Signer::new_without_digest(key).unwrap(),
            (_, Signature::Plain { hash }) => with_hash(hash),
            (_, Signature::Pss { salt_bytes, .. }) => {
                let mut signer = with_hash("SHA256");
                let salt = RsaPssSaltlen::custom(salt_bytes.into());
                signer.set_rsa_padding(Padding::PKCS1_PSS).unwrap();
                signer.set_rsa_pss_saltlen(salt).unwrap();
                signer
            }
        };
        signer.sign_oneshot_to_vec(message).unwrap()
    }

    fn in_handshake(&self) -> (SignatureScheme, Signature) {
        let plain = |hash| Signature::Plain { hash };
        let pss = Signature::Pss {
            salt_bytes: 32,
            has_null: true,
        };
        let Key::OpenSsl(key) = self else {
            return (SignatureScheme::ML_DSA_44, Signature::default());
        };
        match (key.id(), key.bits()) {
            (Id::RSA, _) => (SignatureScheme::RSA_PSS_SHA256, pss),
            (Id::ED25519, _) => (SignatureScheme::ED25519, Signature::default()),
            (Id::ED448, _) => (SignatureScheme::ED448, Signature::default()),
            (_, 384) => (SignatureScheme::ECDSA_NISTP384_SHA384, plain("SHA384")),
            (_, 521) => (SignatureScheme::ECDSA_NISTP521_SHA512, plain("SHA512")),
            _ => (SignatureScheme::ECDSA_NISTP256_SHA256, plain("SHA256")),
        }
    }
}

/// Signs even with a scheme that the other side has not offered, so that the other side decides.
impl SigningKey for Key {
    fn choose_scheme(&self, _: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        Some(Box::new(self.clone()))
    }

    /// Only a server of TLS 1.2 asks for this.
    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        Ok(Key::sign(self, message, self.in_handshake().1))
    }

    fn scheme(&self) -> SignatureScheme {
        self.in_handshake().0
    }
}
