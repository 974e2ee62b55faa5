//! Tokens that clients get in exchange for their password.
//!
//! Simple tokens are random strings. They are valid on every adapter, because each login is
//! replicated through the journal, and they stay valid as long as they are used. An adapter that
//! sees a token in use proposes a renewal, but not on every use: see [`RENEWED_AFTER`]. ADR 24
//! gives the reasons.

use std::collections::BTreeMap;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use etcd_replica::env::{RandomSource, WallClock};
use etcd_state::command::{AuthCommand, Caller, Command};
use etcd_state::mvcc::{AuthRefusal, AuthState, CommandRefusal};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use crate::api::{SharedApiState, answer_of, status};
use crate::auth::jwt::JwtClaims;
use crate::config;

/// A login that is in use is renewed once `TTL / RENEWED_AFTER` has passed since its last renewal.
/// A use within that interval renews nothing, but the token must still stay valid for a full TTL
/// after that use. So each renewal makes the login valid for the TTL plus that interval.
const RENEWED_AFTER: u32 = 4;
/// A renewal that has not taken effect is proposed again after this time.
const RENEW_AGAIN: Duration = Duration::from_secs(5);
/// Number of random letters in a token, as in etcd.
const LENGTH: usize = 16;
/// The letters to choose from, as in etcd.
const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";

/// Stands between a token's letters and its position. After a bare dot, stock etcd would take the
/// position for a Raft index, and hold each request until it has applied that much. It refuses this
/// form at once, so after the rollback to etcd, a client logs in again.
const SEPARATOR: &str = ".p";

pub struct TokenIssuer {
    kind: config::TokenKind,
    random: RandomSource,
    clock: WallClock,
    /// When each renewal was proposed. The key is the token's digest and the login's expiry time
    /// before the renewal.
    renewing: Mutex<BTreeMap<(u128, u64), Instant>>,
}

impl TokenIssuer {
    pub fn new(kind: config::TokenKind, random: RandomSource, clock: WallClock) -> TokenIssuer {
        if matches!(&kind, config::TokenKind::Signed(jwt) if jwt.has_short_secret()) {
            tracing::warn!("the secret of signed tokens is short: use at least 32 random bytes");
        }
        TokenIssuer {
            kind,
            random,
            clock,
            renewing: Mutex::default(),
        }
    }

    /// Issues a token for a user whose password was checked at the auth revision `revision`.
    /// Returns `None` if users or roles have changed since that check, because the password may no
    /// longer be valid.
    pub async fn issue(
        &self,
        shared: &SharedApiState,
        user: &str,
        revision: u64,
    ) -> Result<Option<String>, Status> {
        let now = self.clock.now_ms();
        let ttl = match &self.kind {
            config::TokenKind::Signed(jwt) => {
                let password = shared
                    .replica
                    .view
                    .with_state(|state| password_digest(state.auth(), user));
                let claims = JwtClaims {
                    caller: Caller::new(user, revision),
                    password,
                };
                let token = jwt
                    .issue(&claims, now / 1000)
                    .map_err(|why| Status::unknown(why.to_string()))?;
                let is_current = shared
                    .replica
                    .view
                    .with_state(|state| state.auth().revision() == revision);
                return Ok(is_current.then_some(token));
            }
            config::TokenKind::Simple { ttl } => *ttl,
        };
        let letter = |_| char::from(LETTERS[self.random.below(LETTERS.len() as u64) as usize]);
        let letters: String = (0..LENGTH).map(letter).collect();
        let token = digest_of(&letters);
        let until = until(now, ttl);
        let login = AuthCommand::Login {
            user: user.to_owned(),
            revision,
            token,
            now,
            until,
        };
        let reply = shared.submit(Command::Auth(login), None).await?;
        if reply.result == Err(CommandRefusal::Auth(AuthRefusal::OldRevision)) {
            return Ok(None);
        }
        answer_of(reply)?;
        // The token ends with the applied position, which covers the login. An adapter that does
        // not find the login can tell from this position whether it must catch up first: see
        // `caller`.
        Ok(Some(format!(
            "{letters}{SEPARATOR}{}",
            shared.replica.view.applied()
        )))
    }

    /// The user that a token belongs to. `None` if the token is invalid or has expired.
    pub async fn caller(
        &self,
        shared: &SharedApiState,
        token: &str,
    ) -> Result<Option<Caller>, Status> {
        let ttl = match &self.kind {
            config::TokenKind::Signed(jwt) => {
                let Some(claims) = jwt.check(token, self.clock.now_ms() / 1000) else {
                    return Ok(None);
                };
                let is_revoked = shared
                    .replica
                    .view
                    .with_state(|state| is_revoked(state.auth(), &claims));
                return if is_revoked {
                    Err(status::OLD_AUTH_REVISION.into())
                } else {
                    Ok(Some(claims.caller))
                };
            }
            config::TokenKind::Simple { ttl } => *ttl,
        };
        let Some((letters, position)) = token.split_once(SEPARATOR) else {
            return Ok(None);
        };
        let digest = digest_of(letters);
        let find = || {
            let newest_until = until(self.clock.now_ms(), ttl);
            shared.replica.view.with_state(|state| {
                let login = state
                    .auth()
                    .token(digest)
                    .filter(|login| !login.is_from_the_future(newest_until))?;
                Some((
                    Caller::new(login.user.clone(), state.auth().revision()),
                    login.until,
                ))
            })
        };
        let mut found = find();
        if found.is_none()
            && position
                .parse()
                .is_ok_and(|position: u64| position > shared.replica.view.applied().0)
        {
            shared.confirm().await?;
            found = find();
        }
        let now = self.clock.now_ms();
        let Some((caller, ends)) = found.filter(|(_, ends)| now < *ends) else {
            return Ok(None);
        };
        if ends < now + ttl.as_millis() as u64 && self.is_first((digest, ends)) {
            let renew = AuthCommand::Renew {
                token: digest,
                until: until(now, ttl),
            };
            shared.replica.proposer.submit(Command::Auth(renew));
        }
        Ok(Some(caller))
    }

    /// Returns false if this renewal was already proposed within the last [`RENEW_AGAIN`].
    /// Otherwise records the renewal as proposed and returns true.
    fn is_first(&self, renewal: (u128, u64)) -> bool {
        let mut renewing = self.renewing.lock();
        let now = Instant::now();
        renewing.retain(|_, proposed| now - *proposed < RENEW_AGAIN);
        let is_first = !renewing.contains_key(&renewal);
        if is_first {
            renewing.insert(renewal, now);
        }
        is_first
    }
}

/// Whether a signed token is from before its user's password was changed, or its user was deleted.
///
/// The auth revision alone must not decide this. A token from an earlier revision gives no access
/// to keys, but root's token must stay valid for managing users, because each such call raises the
/// revision. A token that does not name its password is valid only at its own revision.
fn is_revoked(auth: &AuthState, JwtClaims { caller, password }: &JwtClaims) -> bool {
    caller.revision < auth.revision()
        && (password.is_none() || *password != password_digest(auth, &caller.user))
}

/// Identifies a user's present password. The digest is of no use for guessing the password, because
/// it hides the salt.
fn password_digest(auth: &AuthState, user: &str) -> Option<String> {
    let hash = auth.users().get(user)?.password.as_ref()?;
    Some(format!("{:032x}", digest_of(&hash.0)))
}

/// The expiry time of a login that is created or renewed now.
fn until(now: u64, ttl: Duration) -> u64 {
    now + (ttl + ttl / RENEWED_AFTER).as_millis() as u64
}

fn digest_of(letters: &str) -> u128 {
    let digest = digest(&SHA256, letters.as_bytes());
    u128::from_be_bytes(
        *digest
            .as_ref()
            .first_chunk()
            .expect("a SHA-256 digest has 32 bytes"),
    )
}
