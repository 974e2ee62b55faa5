//! Signed tokens (JSON Web Tokens, RFC 7519) in etcd's format. A token contains the user and the
//! auth revision at the time of the login. Every adapter with the same keys accepts the token, and
//! so does etcd. An adapter adds one claim that etcd ignores: see [`JwtClaims::password`].
//!
//! The TLS library loads and uses the keys, so any key that works for a certificate can also sign
//! tokens.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use etcd_state::command::Caller;
use journal_client::tls::signing_key;
use openssl::bn::{BigNum, BigNumContext};
use openssl::ec::{EcGroup, EcKey, EcPoint};
use openssl::ecdsa::EcdsaSig;
use openssl::error::ErrorStack;
use openssl::nid::Nid;
use ring::hmac;
use rustls::SignatureScheme;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::Signer;
use serde_json::{Value, json};
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

/// A shared secret should have at least this many bytes, because every holder of a token can test
/// guesses of it.
const SECRET_BYTES_MIN: usize = 32;

/// The signing options from `--auth-token`.
#[derive(Debug, Default)]
pub struct JwtOptions {
    /// The name of the algorithm: `RS256`, for instance.
    pub method: String,
    pub public_key: Option<PathBuf>,
    pub private_key: Option<PathBuf>,
    pub ttl: Duration,
}

/// Issues and verifies tokens.
pub struct JwtSigner {
    method: String,
    key: Key,
    ttl: Duration,
}

/// What a token says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtClaims {
    pub caller: Caller,
    /// A digest of the hash that the user's password had at the login. `None` in tokens from other
    /// issuers.
    pub password: Option<String>,
}

enum Key {
    Secret {
        key: hmac::Key,
        is_short: bool,
    },
    Pair {
        scheme: SignatureScheme,
        public: Vec<u8>,
        /// `None` if there is only the public key. Tokens can then be verified, but not issued.
        signer: Option<Box<dyn Signer>>,
    },
}

/// The error when there is no private key to sign a token with. The message is the same as etcd's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("auth: token signing attempted with verify-only key")]
pub struct VerifyOnly;

impl fmt::Debug for JwtSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JwtSigner({})", self.method)
    }
}

impl JwtSigner {
    /// Reads the keys. The error text tells the operator what to change.
    pub fn load(options: JwtOptions) -> Result<JwtSigner, String> {
        let JwtOptions {
            method,
            public_key,
            private_key,
            ttl,
        } = options;
        let scheme = match &method[..] {
            "HS256" | "HS384" | "HS512" => {
                let path =
                    private_key.ok_or("set priv-key to the file that contains the secret")?;
                let secret =
                    std::fs::read(&path).map_err(|error| format!("{}: {error}", path.display()))?;
                // `echo $UNSET > FILE` writes a line feed, which is no better than nothing.
                if secret.trim_ascii().is_empty() {
                    return Err(format!(
                        "{}: the secret is empty, so any client could sign tokens",
                        path.display()
                    ));
                }
                let algorithm = match &method[..] {
                    "HS256" => hmac::HMAC_SHA256,
                    "HS384" => hmac::HMAC_SHA384,
                    _ => hmac::HMAC_SHA512,
                };
                let key = hmac::Key::new(algorithm, &secret);
                let is_short = secret.len() < SECRET_BYTES_MIN;
                return Ok(JwtSigner {
                    method,
                    key: Key::Secret { key, is_short },
                    ttl,
                });
            }
            "RS256" => SignatureScheme::RSA_PKCS1_SHA256,
            "RS384" => SignatureScheme::RSA_PKCS1_SHA384,
            "RS512" => SignatureScheme::RSA_PKCS1_SHA512,
            "PS256" => SignatureScheme::RSA_PSS_SHA256,
            "PS384" => SignatureScheme::RSA_PSS_SHA384,
            "PS512" => SignatureScheme::RSA_PSS_SHA512,
            "ES256" => SignatureScheme::ECDSA_NISTP256_SHA256,
            "ES384" => SignatureScheme::ECDSA_NISTP384_SHA384,
            "ES512" => SignatureScheme::ECDSA_NISTP521_SHA512,
            "EdDSA" => SignatureScheme::ED25519,
            _ => {
                return Err(
                    "sign-method is one of HS256/384/512, RS256/384/512, PS256/384/512, ES256/384/512, EdDSA".into()
                );
            }
        };
        let public_key = public_key.as_deref().map(read_public_key).transpose()?;
        let Some(path) = private_key else {
            let public =
                public_key.ok_or("set priv-key or pub-key to the file that contains the key")?;
            return Ok(JwtSigner {
                method,
                key: Key::Pair {
                    scheme,
                    public,
                    signer: None,
                },
                ttl,
            });
        };
        let unfit = |why: &dyn fmt::Display| format!("{}: {why}", path.display());
        let private = PrivateKeyDer::from_pem_file(&path).map_err(|error| unfit(&error))?;
        let private =
            signing_key(&private).ok_or_else(|| unfit(&"this kind of key is not supported"))?;
        let signer = private
            .choose_scheme(&[scheme])
            .ok_or_else(|| unfit(&format!("not a key for {method}")))?;
        let public = bare_key(
            &private
                .public_key()
                .ok_or_else(|| unfit(&"it has no public key"))?,
        )?;
        if public_key.is_some_and(|configured| configured != public) {
            return Err("pub-key is not the public key of priv-key".into());
        }
        Ok(JwtSigner {
            method,
            key: Key::Pair {
                scheme,
                public,
                signer: Some(signer),
            },
            ttl,
        })
    }

    /// Whether tokens are signed with a shared secret that is short enough to be guessed.
    pub fn has_short_secret(&self) -> bool {
        matches!(self.key, Key::Secret { is_short: true, .. })
    }

    /// Issues a token. `now` is in seconds since 1970.
    pub fn issue(&self, claims: &JwtClaims, now: u64) -> Result<String, VerifyOnly> {
        let JwtClaims {
            caller: Caller { user, revision, .. },
            password,
        } = claims;
        let ends = now.saturating_add(self.ttl.as_secs());
        let claims =
            json!({ "exp": ends, "revision": revision, "username": user, "password_id": password });
        let header = json!({ "alg": self.method, "typ": "JWT" });
        let signed = format!(
            "{}.{}",
            BASE64.encode(header.to_string()),
            BASE64.encode(claims.to_string())
        );
        let signature = match &self.key {
            Key::Secret { key, .. } => hmac::sign(key, signed.as_bytes()).as_ref().to_vec(),
            Key::Pair { scheme, signer, .. } => {
                let signature = signer
                    .as_ref()
                    .and_then(|signer| signer.sign(signed.as_bytes()).ok());
                let signature = signature.ok_or(VerifyOnly)?;
                match half(*scheme) {
                    Some(half) => to_fixed(&signature, half).map_err(|_| VerifyOnly)?,
                    None => signature,
                }
            }
        };
        Ok(format!("{signed}.{}", BASE64.encode(signature)))
    }

    /// Verifies a token. `None` if its signature is invalid, or if `now` is outside its validity
    /// period.
    pub fn check(&self, token: &str, now: u64) -> Option<JwtClaims> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let parse = |part: &str| serde_json::from_slice::<Value>(&BASE64.decode(part).ok()?).ok();
        if parse(header)?.get("alg")?.as_str()? != self.method
            || !self.is_signed(signed, &BASE64.decode(signature).ok()?)
        {
            return None;
        }
        let claims = parse(claims)?;
        let time = |name: &str| claims.get(name).map(Value::as_f64);
        let ends = time("exp").unwrap_or(Some(f64::MAX))?;
        let begins = time("nbf").unwrap_or(Some(0.0))?;
        if now as f64 >= ends || (now as f64) < begins {
            return None;
        }
        let user = claims.get("username")?.as_str()?;
        let caller = Caller::new(user, claims.get("revision")?.as_f64()? as u64);
        Some(JwtClaims {
            caller,
            password: claims
                .get("password_id")
                .and_then(Value::as_str)
                .map(str::to_owned),
        })
    }

    fn is_signed(&self, signed: &str, signature: &[u8]) -> bool {
        let (scheme, public) = match &self.key {
            Key::Secret { key, .. } => {
                return hmac::verify(key, signed.as_bytes(), signature).is_ok();
            }
            Key::Pair { scheme, public, .. } => (*scheme, public),
        };
        let signature = match half(scheme) {
            Some(half) if signature.len() == 2 * usize::from(half) => to_asn1(signature).ok(),
            Some(_) => None,
            None => Some(signature.to_vec()),
        };
        let Some(signature) = signature else {
            return false;
        };
        if scheme == SignatureScheme::ECDSA_NISTP521_SHA512 {
            return is_signed_on_p521(public, signed.as_bytes(), &signature).unwrap_or(false);
        }
        let mapping = default_provider().signature_verification_algorithms.mapping;
        let algorithm = mapping
            .iter()
            .find(|(supported, _)| *supported == scheme)
            .and_then(|(_, algorithms)| algorithms.first());
        algorithm.is_some_and(|algorithm| {
            algorithm
                .verify_signature(public, signed.as_bytes(), &signature)
                .is_ok()
        })
    }
}

/// Reads the first public key of a PEM file, in any of the three forms that etcd accepts. Returns
/// it as [`bare_key`] does.
fn read_public_key(path: &Path) -> Result<Vec<u8>, String> {
    let unfit = |why: &dyn fmt::Display| format!("{}: {why}", path.display());
    let text = std::fs::read(path).map_err(|error| unfit(&error))?;
    for block in Pem::iter_from_buffer(&text) {
        let block = block.map_err(|error| unfit(&error))?;
        match &block.label[..] {
            "PUBLIC KEY" => return bare_key(&block.contents[..].into()),
            "CERTIFICATE" => {
                let certificate = block.parse_x509().map_err(|error| unfit(&error))?;
                return Ok(certificate.public_key().subject_public_key.data.to_vec());
            }
            // PKCS#1.
            "RSA PUBLIC KEY" => return Ok(block.contents),
            _ => {}
        }
    }
    Err(unfit(
        &"it has no public key and no certificate; write one with `openssl pkey -pubout`",
    ))
}

/// The key itself, without the name of its algorithm.
fn bare_key(key: &SubjectPublicKeyInfoDer<'_>) -> Result<Vec<u8>, String> {
    let parsed = SubjectPublicKeyInfo::from_der(key);
    Ok(parsed
        .map_err(|error| format!("pub-key: {error}"))?
        .1
        .subject_public_key
        .data
        .to_vec())
}

/// Length in bytes of each of the two integers in an ECDSA signature. `None` if the scheme is not
/// ECDSA. The length is needed to convert signatures: a token holds the two integers back to back,
/// each padded to this length, whereas the TLS library encodes them in ASN.1.
fn half(scheme: SignatureScheme) -> Option<u8> {
    match scheme {
        SignatureScheme::ECDSA_NISTP256_SHA256 => Some(32),
        SignatureScheme::ECDSA_NISTP384_SHA384 => Some(48),
        SignatureScheme::ECDSA_NISTP521_SHA512 => Some(66),
        _ => None,
    }
}

fn to_asn1(fixed: &[u8]) -> Result<Vec<u8>, ErrorStack> {
    let (r, s) = fixed.split_at(fixed.len() / 2);
    EcdsaSig::from_private_components(BigNum::from_slice(r)?, BigNum::from_slice(s)?)?.to_der()
}

fn to_fixed(asn1: &[u8], half: u8) -> Result<Vec<u8>, ErrorStack> {
    let signature = EcdsaSig::from_der(asn1)?;
    Ok([
        signature.r().to_vec_padded(half.into())?,
        signature.s().to_vec_padded(half.into())?,
    ]
    .concat())
}

/// Verifies with OpenSSL, because ring lacks this curve.
fn is_signed_on_p521(public: &[u8], message: &[u8], asn1: &[u8]) -> Result<bool, ErrorStack> {
    let curve = EcGroup::from_curve_name(Nid::SECP521R1)?;
    let mut context = BigNumContext::new()?;
    let point = EcPoint::from_bytes(&curve, public, &mut context)?;
    let key = EcKey::from_public_key(&curve, &point)?;
    EcdsaSig::from_der(asn1)?.verify(&openssl::sha::sha512(message), &key)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000;

    fn claims(user: &str, revision: u64) -> JwtClaims {
        JwtClaims {
            caller: Caller::new(user, revision),
            password: Some("digest".into()),
        }
    }

    fn options(method: &str, dir: &tempfile::TempDir) -> JwtOptions {
        let key = match method {
            "RS256" | "PS512" => rcgen::KeyPair::from_pem(include_str!("test-rsa-key.pem")),
            "ES384" => rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384),
            "EdDSA" => rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519),
            _ => rcgen::KeyPair::generate(),
        };
        let private = dir.path().join(format!("{method}.key"));
        let public = dir.path().join(format!("{method}.pem"));
        std::fs::write(&private, key.as_ref().unwrap().serialize_pem()).unwrap();
        std::fs::write(&public, key.unwrap().public_key_pem()).unwrap();
        JwtOptions {
            method: method.into(),
            public_key: Some(public),
            private_key: Some(private),
            ttl: Duration::from_secs(300),
        }
    }

    #[test]
    fn au_10_a_token_names_its_user_until_it_ends() {
        let dir = tempfile::tempdir().unwrap();
        for method in ["HS256", "RS256", "PS512", "ES256", "ES384", "EdDSA"] {
            let jwt = JwtSigner::load(options(method, &dir)).unwrap();
            let other = JwtSigner::load(options("ES256", &dir)).unwrap();
            // Issue many ECDSA tokens, to cover integers with leading zeros. Only about one
            // signature in a hundred has such an integer.
            for revision in 0..if method.starts_with("ES") { 300 } else { 1 } {
                let token = jwt.issue(&claims("alice", revision), NOW).unwrap();
                assert_eq!(
                    jwt.check(&token, NOW),
                    Some(claims("alice", revision)),
                    "{token}"
                );
            }
            let token = jwt.issue(&claims("alice", 7), NOW).unwrap();
            assert_eq!(jwt.check(&token, NOW + 299), Some(claims("alice", 7)));
            assert_eq!(jwt.check(&token, NOW + 300), None);
            assert_eq!(
                other.check(&token, NOW),
                None,
                "it is signed by another key"
            );
            let (signed, signature) = token.rsplit_once('.').unwrap();
            for bad in [
                signed,
                &format!("{signed}."),
                &format!("{signed}x.{signature}"),
                "",
                ".",
                "a.b.c",
            ] {
                assert_eq!(jwt.check(bad, NOW), None, "{bad}");
            }
        }
    }

    #[test]
    fn au_10_tokens_are_signed_with_p521_keys() {
        let load = || {
            let key = openssl::pkey::PKey::ec_gen("secp521r1").unwrap();
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, key.private_key_to_pem_pkcs8().unwrap()).unwrap();
            let private_key = Some(file.path().to_owned());
            let ttl = Duration::from_secs(300);
            JwtSigner::load(JwtOptions {
                method: "ES512".into(),
                public_key: None,
                private_key,
                ttl,
            })
            .unwrap()
        };
        let jwt = load();
        let token = jwt.issue(&claims("alice", 7), NOW).unwrap();
        assert_eq!(jwt.check(&token, NOW), Some(claims("alice", 7)));
        assert_eq!(
            load().check(&token, NOW),
            None,
            "it is signed by another key"
        );
    }

    #[test]
    fn a_token_that_etcd_has_made_is_accepted() {
        let secret = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&secret, "a secret").unwrap();
        let private_key = Some(secret.path().to_owned());
        let jwt = JwtSigner::load(JwtOptions {
            method: "HS256".into(),
            private_key,
            ..JwtOptions::default()
        })
        .unwrap();
        let token = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9.eyJleHAiOjE4MDAwMDAzMDAsInJldmlzaW9uIjo3LCJ1c2VybmFtZSI6Im\
                     FsaWNlIn0.wxWHR3aTK3P-k567srPBmRk7Y2jg5w2N7LPAPLUI--Q";
        assert_eq!(
            jwt.check(token, NOW),
            Some(JwtClaims {
                password: None,
                ..claims("alice", 7)
            })
        );
    }

    /// The algorithm must be the configured one, whatever the token's header says. Otherwise anyone
    /// could forge a token by naming HMAC and signing with the public key as the secret.
    #[test]
    fn a_token_of_another_algorithm_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let pair = options("ES256", &dir);
        let secret = JwtOptions {
            method: "HS256".into(),
            private_key: pair.public_key.clone(),
            ..JwtOptions::default()
        };
        let forged = JwtSigner::load(secret)
            .unwrap()
            .issue(&claims("root", 7), NOW)
            .unwrap();
        let jwt = JwtSigner::load(pair).unwrap();
        assert_eq!(jwt.check(&forged, NOW), None);
        let header = BASE64.encode(r#"{"alg":"none"}"#);
        assert_eq!(
            jwt.check(
                &format!("{header}.{}.", forged.split('.').nth(1).unwrap()),
                NOW
            ),
            None
        );
    }

    #[test]
    fn a_public_key_alone_verifies_tokens_but_cannot_issue_them() {
        let dir = tempfile::tempdir().unwrap();
        let both = options("ES256", &dir);
        let public = JwtOptions {
            method: "ES256".into(),
            public_key: both.public_key.clone(),
            ..JwtOptions::default()
        };
        let token = JwtSigner::load(both)
            .unwrap()
            .issue(&claims("alice", 7), NOW)
            .unwrap();
        let jwt = JwtSigner::load(public).unwrap();
        assert_eq!(jwt.issue(&claims("alice", 7), NOW), Err(VerifyOnly));
        assert!(jwt.check(&token, NOW).is_some());
    }

    #[test]
    fn keys_that_cannot_work_are_refused_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let one = options("ES256", &dir);
        let other = options("ES384", &dir);
        let error_of = |options: JwtOptions| JwtSigner::load(options).unwrap_err();
        assert!(
            error_of(JwtOptions {
                public_key: other.public_key,
                ..one
            })
            .contains("is not the public key of")
        );
        assert!(
            error_of(JwtOptions {
                method: "RS256".into(),
                ..options("ES256", &dir)
            })
            .contains("not a key for RS256")
        );
        assert!(
            error_of(JwtOptions {
                method: "ES521".into(),
                ..options("ES256", &dir)
            })
            .contains("sign-method")
        );
        assert!(
            error_of(JwtOptions {
                method: "ES256".into(),
                ..JwtOptions::default()
            })
            .contains("priv-key")
        );
    }
}
