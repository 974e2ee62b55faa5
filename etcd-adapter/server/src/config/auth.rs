//! Authentication settings: the kind of tokens, and the bcrypt cost.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::GivenValues;
use super::values;
use crate::auth::jwt::{JwtOptions, JwtSigner};

/// etcd's time to live of signed tokens.
const JWT_TTL: Duration = Duration::from_secs(300);
/// etcd's default TTL of simple tokens. Also used if the configured TTL is 0.
const TTL: Duration = Duration::from_secs(300);
/// etcd's default bcrypt cost. Also used if the configured cost is out of range.
const BCRYPT_COST: u32 = 10;

#[derive(Debug, Clone)]
pub struct AuthConfig {
    pub tokens: TokenKind,
    pub bcrypt_cost: u32,
    /// Whether the common name in a client's certificate is used as its user name.
    pub by_certificate: bool,
}

/// The kind of token that clients get for their password.
#[derive(Debug, Clone)]
pub enum TokenKind {
    /// Random tokens. All adapters remember a token until it has been unused for `ttl`.
    Simple {
        ttl: Duration,
    },
    Signed(Arc<JwtSigner>),
}

pub fn build(g: &mut GivenValues) -> AuthConfig {
    let seconds: Option<u32> = g
        .get("auth-token-ttl", values::number)
        .filter(|seconds| *seconds > 0);
    let simple = TokenKind::Simple {
        ttl: seconds.map_or(TTL, |seconds| Duration::from_secs(seconds.into())),
    };
    AuthConfig {
        tokens: g.get("auth-token", tokens).flatten().unwrap_or(simple),
        bcrypt_cost: g
            .get("bcrypt-cost", values::number)
            .filter(|cost| (4..=31).contains(cost))
            .unwrap_or(BCRYPT_COST),
        by_certificate: g.get("client-cert-auth", values::boolean).unwrap_or(false),
    }
}

/// Parses `jwt,NAME=VALUE,..` and reads the keys. Returns `None` if the text selects simple tokens.
fn tokens(text: &str) -> Result<Option<TokenKind>, String> {
    let (kind, options) = text.split_once(',').unwrap_or((text, ""));
    match kind {
        "" | "simple" => return Ok(None),
        "jwt" => {}
        _ => return Err("write simple, or jwt,sign-method=RS256,priv-key=FILE".into()),
    }
    let pairs = options.split(',').filter(|pair| !pair.is_empty());
    let mut options: BTreeMap<&str, &str> = pairs
        .map(|pair| {
            pair.split_once('=')
                .ok_or(format!("`{pair}` is not NAME=VALUE"))
        })
        .collect::<Result<_, _>>()?;
    let mut file = |name| options.remove(name).map(PathBuf::from);
    let public_key = file("pub-key");
    let private_key = file("priv-key");
    let method = options.remove("sign-method").unwrap_or_default().to_owned();
    let ttl = options
        .remove("ttl")
        .map_or(Ok(JWT_TTL), values::duration)?;
    if let Some(name) = options.keys().next() {
        return Err(format!("there is no option `{name}`"));
    }
    Ok(Some(TokenKind::Signed(Arc::new(JwtSigner::load(
        JwtOptions {
            method,
            public_key,
            private_key,
            ttl,
        },
    )?))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn load(flag: &str) -> Result<AuthConfig, String> {
        let config = Config::load(["etcd-adapter", "--ephemeral", flag], BTreeMap::new());
        config
            .map(|config| config.auth)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn tokens_are_chosen_as_with_etcd_and_mistakes_are_named() {
        let ttl = |flag| match load(flag).unwrap().tokens {
            TokenKind::Simple { ttl } => ttl.as_secs(),
            TokenKind::Signed(_) => 0,
        };
        assert_eq!(
            [
                ttl("--auth-token=simple"),
                ttl("--auth-token-ttl=7"),
                ttl("--auth-token-ttl=0")
            ],
            [300, 7, 300]
        );
        assert_eq!(load("--bcrypt-cost=5").unwrap().bcrypt_cost, 5);
        assert_eq!(
            load("--bcrypt-cost=32").unwrap().bcrypt_cost,
            10,
            "as etcd does"
        );

        let dir = tempfile::tempdir().unwrap();
        let secret = dir.path().join("secret");
        std::fs::write(&secret, "secret").unwrap();
        let signed = |more: &str| {
            format!(
                "--auth-token=jwt,sign-method=HS256,priv-key={}{more}",
                secret.display()
            )
        };
        assert!(matches!(
            load(&signed(",ttl=1m")).unwrap().tokens,
            TokenKind::Signed(_)
        ));
        for (flag, expected) in [
            ("--auth-token=other", "write simple, or jwt"),
            ("--auth-token=jwt", "sign-method is one of"),
            (
                "--auth-token=jwt,sign-method",
                "`sign-method` is not NAME=VALUE",
            ),
            ("--auth-token=jwt,sign-method=HS256", "priv-key"),
            (&signed(",kid=1"), "there is no option `kid`"),
        ] {
            let error = load(flag).unwrap_err();
            assert!(error.contains(expected), "{flag}: {error}");
        }
    }
}
