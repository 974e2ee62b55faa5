//! Signed tokens (JSON Web Tokens, RFC 7519) in etcd's format. A token contains the user and the
//! auth revision at the time of the login. Every adapter with the same keys accepts the token, and
//! so does etcd. An adapter adds one claim that etcd ignores: see [`JwtClaims::password`].
//!
//! The crate `jwtk` makes the tokens and checks their signatures, with OpenSSL. This file has etcd's
//! claims, and the options of `--auth-token`.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use etcd_state::command::Caller;
use jwtk::hmac::{HmacAlgorithm, HmacKey};
use jwtk::rsa::RsaAlgorithm;
use jwtk::{HeaderAndClaims, SigningKey, SomePrivateKey, SomePublicKey, VerificationKey};
use openssl::pkey::{Id, PKey, Private, Public};
use openssl::rsa::Rsa;
use openssl::x509::X509;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Map, Value, json};

/// A shared secret should have at least this many bytes, because every holder of a token can test
/// guesses of it.
const SECRET_BYTES_MIN: usize = 32;

/// The latest time in a token, in seconds since 1970. Go's times overflow a little later.
const SECONDS_MAX: f64 = 9e18;

/// The encoding of a token's three parts. Go ignores the spare bits of the last character.
const SEGMENT: GeneralPurpose =
    GeneralPurpose::new(&URL_SAFE, NO_PAD.with_decode_allow_trailing_bits(true));

/// The methods with a pair of keys.
const PAIR_METHODS: [&str; 10] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA",
];

const UNSUPPORTED_KEY: &str =
    "use RSA with at least 2048 bits, Ed25519, or one of the curves P-256, P-384 and P-521";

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
    keys: TokenKeys,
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

struct TokenKeys {
    /// `None` if there is only a public key. Tokens can then be verified, but not issued.
    signing: Option<Box<dyn SigningKey + Send + Sync>>,
    verifying: Box<dyn VerificationKey + Send + Sync>,
    is_short_secret: bool,
}

/// Checks a signature's length first, because `jwtk` panics at an HMAC of another length.
struct SharedSecret {
    key: HmacKey,
    signature_bytes: usize,
}

impl VerificationKey for SharedSecret {
    fn verify(&self, signed: &[u8], signature: &[u8], method: &str) -> jwtk::Result<()> {
        if signature.len() != self.signature_bytes {
            return Err(jwtk::Error::VerificationError);
        }
        self.key.verify(signed, signature, method)
    }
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
        let keys = match &options.method[..] {
            "HS256" => TokenKeys::of_secret(&options, HmacAlgorithm::HS256, 32),
            "HS384" => TokenKeys::of_secret(&options, HmacAlgorithm::HS384, 48),
            "HS512" => TokenKeys::of_secret(&options, HmacAlgorithm::HS512, 64),
            method if PAIR_METHODS.contains(&method) => TokenKeys::of_pair(&options),
            _ => Err(
                "sign-method is one of HS256/384/512, RS256/384/512, PS256/384/512, ES256/384/512, EdDSA".into()
            ),
        };
        Ok(JwtSigner {
            keys: keys?,
            method: options.method,
            ttl: options.ttl,
        })
    }

    /// Whether tokens are signed with a shared secret that is short enough to be guessed.
    pub fn has_short_secret(&self) -> bool {
        self.keys.is_short_secret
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
        let mut token = HeaderAndClaims::with_claims(claims);
        token.header_mut().typ = Some("JWT".into());
        let key = self.keys.signing.as_deref().ok_or(VerifyOnly)?;
        jwtk::sign(&mut token, key).map_err(|_| VerifyOnly)
    }

    /// Verifies a token. `None` if its signature is invalid or of another method, or if `now` is
    /// outside its validity period.
    pub fn check(&self, token: &str, now: u64) -> Option<JwtClaims> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let signature = SEGMENT.decode(signature).ok()?;
        let key = &self.keys.verifying;
        key.verify(signed.as_bytes(), &signature, &self.method)
            .ok()?;
        // Both parts are read as plain JSON, because etcd demands a type only of what it uses.
        let header = json_object(header)?;
        let claims = json_object(claims)?;
        if *header.get("alg")? != self.method || !is_valid_at(&claims, now)? {
            return None;
        }
        let text = |name: &str| claims.get(name)?.as_str();
        let revision = claims.get("revision")?.as_f64()? as u64;
        Some(JwtClaims {
            caller: Caller::new(text("username")?, revision),
            password: text("password_id").map(str::to_owned),
        })
    }
}

fn json_object(segment: &str) -> Option<Map<String, Value>> {
    serde_json::from_slice(&SEGMENT.decode(segment).ok()?).ok()
}

/// `None` if a time is no number. As in etcd, 0 stands for no limit, and fractions are cut off.
fn is_valid_at(claims: &Map<String, Value>, now: u64) -> Option<bool> {
    let time = |name| claims.get(name).map_or(Some(0.0), Value::as_f64);
    let begins = time("nbf")?;
    let ends = time("exp")?;
    let now = now as f64;
    let has_ended = ends != 0.0 && (ends.trunc() <= now || ends > SECONDS_MAX);
    Some((-SECONDS_MAX..=now).contains(&begins.trunc()) && !has_ended)
}

impl TokenKeys {
    fn of_secret(
        options: &JwtOptions,
        algorithm: HmacAlgorithm,
        signature_bytes: usize,
    ) -> Result<TokenKeys, String> {
        let path = options.private_key.as_ref();
        let path = path.ok_or("set priv-key to the file that contains the secret")?;
        let secret = read(path)?;
        // `echo $UNSET > FILE` writes a line feed, which is no better than nothing.
        if secret.trim_ascii().is_empty() {
            return Err(unfit(
                path,
                "the secret is empty, so any client could sign tokens",
            ));
        }
        let key = HmacKey::from_bytes(&secret, algorithm);
        Ok(TokenKeys {
            signing: Some(Box::new(key.clone())),
            verifying: Box::new(SharedSecret {
                key,
                signature_bytes,
            }),
            is_short_secret: secret.len() < SECRET_BYTES_MIN,
        })
    }

    fn of_pair(options: &JwtOptions) -> Result<TokenKeys, String> {
        let public = options
            .public_key
            .as_deref()
            .map(read_public_key)
            .transpose()?;
        let Some(path) = &options.private_key else {
            let public =
                public.ok_or("set priv-key or pub-key to the file that contains the key")?;
            return TokenKeys::with_public(None, &public.public_key_to_pem().unwrap_or_default());
        };
        let private = read_private_key(path)?;
        let pem = private.private_key_to_pem_pkcs8().unwrap_or_default();
        let if_rsa = RsaAlgorithm::from_name(&options.method).unwrap_or(RsaAlgorithm::RS256);
        let signing = SomePrivateKey::from_pem(&pem, if_rsa);
        let signing = signing.map_err(|_| unfit(path, UNSUPPORTED_KEY))?;
        if signing.alg() != options.method {
            return Err(unfit(path, format!("not a key for {}", options.method)));
        }
        if public.is_some_and(|configured| !configured.public_eq(&private)) {
            return Err("pub-key is not the public key of priv-key".into());
        }
        TokenKeys::with_public(
            Some(signing),
            &private.public_key_to_pem().unwrap_or_default(),
        )
    }

    fn with_public(signing: Option<SomePrivateKey>, pem: &[u8]) -> Result<TokenKeys, String> {
        let verifying = SomePublicKey::from_pem(pem);
        Ok(TokenKeys {
            signing: signing.map(|key| Box::new(key) as _),
            verifying: Box::new(verifying.map_err(|_| format!("pub-key: {UNSUPPORTED_KEY}"))?),
            is_short_secret: false,
        })
    }
}

fn read_private_key(path: &Path) -> Result<PKey<Private>, String> {
    let pem = read(path)?;
    // Without a passphrase, OpenSSL would ask for that of an encrypted key on the terminal.
    let key = PKey::private_key_from_pem_passphrase(&pem, b"").ok();
    key.or_else(|| ed25519_of_version_2(&pem))
        .ok_or_else(|| unfit(path, "it has no unencrypted private key"))
}

/// Go reads version 2 of PKCS #8, which appends the public key. OpenSSL 3.0 does not.
fn ed25519_of_version_2(pem: &[u8]) -> Option<PKey<Private>> {
    const BEFORE_SEED: &[u8] = b"\x02\x01\x01\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    let der = PrivatePkcs8KeyDer::from_pem_slice(pem).ok()?;
    let fields = der.secret_pkcs8_der().get(2..)?;
    let seed = fields.strip_prefix(BEFORE_SEED)?.get(..32)?;
    PKey::private_key_from_raw_bytes(seed, Id::ED25519).ok()
}

/// Reads a public key in any of the three forms that etcd accepts.
fn read_public_key(path: &Path) -> Result<PKey<Public>, String> {
    const ADVICE: &str =
        "it has no public key and no certificate; write one with `openssl pkey -pubout`";
    let pem = read(path)?;
    PKey::public_key_from_pem_passphrase(&pem, b"")
        .or_else(|_| X509::from_pem(&pem)?.public_key())
        .or_else(|_| PKey::from_rsa(Rsa::public_key_from_pem_pkcs1(&pem)?))
        .map_err(|_| unfit(path, ADVICE))
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| unfit(path, error))
}

fn unfit(path: &Path, why: impl fmt::Display) -> String {
    format!("{}: {why}", path.display())
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;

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
            _ => rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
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
                &format!("{signed}.{}", &signature[..8]),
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

    #[test]
    fn only_the_claims_that_etcd_uses_must_have_their_type() {
        let dir = tempfile::tempdir().unwrap();
        let jwt = JwtSigner::load(options("HS256", &dir)).unwrap();
        let admits = |claim: &str| {
            let claims = format!(r#"{{"username":"alice","revision":7,{claim}}}"#);
            let signed = [r#"{"alg":"HS256"}"#, &claims]
                .map(|it| BASE64.encode(it))
                .join(".");
            let key = jwt.keys.signing.as_ref().unwrap();
            let signature = BASE64.encode(key.sign(signed.as_bytes()).unwrap());
            jwt.check(&format!("{signed}.{signature}"), NOW).is_some()
        };
        assert!(admits(r#""sub":5"#) && admits(r#""aud":null"#) && admits(r#""jti":7"#));
        assert!(!admits(r#""exp":null"#) && !admits(r#""nbf":null"#));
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

    /// One RSA key serves six methods.
    #[test]
    fn a_token_of_another_method_with_the_same_key_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let [ours, other] =
            ["RS256", "PS512"].map(|it| JwtSigner::load(options(it, &dir)).unwrap());
        let token = other.issue(&claims("root", 7), NOW).unwrap();
        assert_eq!(ours.check(&token, NOW), None);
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
