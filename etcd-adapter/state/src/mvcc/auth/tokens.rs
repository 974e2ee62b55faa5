//! Logins by name and password. Every adapter knows all logins, so a client may switch to another
//! adapter at any time.
//!
//! The state machine has no clock, so all times come from entries, and thus from the adapters'
//! clocks. If a clock is wrong by more than the TTL of a token, clients have to log in again. A
//! clock that is far ahead is also a risk: a login whose expiry time comes from that clock would
//! stay valid on the other adapters until their clocks catch up. Such a login is called *from the
//! future*. Adapters refuse its token, and the next new login removes it from the state. See
//! [`AuthToken::is_from_the_future`].

use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of logins. Beyond this limit, the login that expires first is dropped, and its
/// client logs in again.
const TOKENS_MAX: usize = 100_000;
/// Maximum number of expired logins that a new login removes. The limit is above one, so that
/// expired logins are removed faster than new logins are added.
const REMOVED_MAX: usize = 100;
/// A login counts as from the future if it expires more than this many milliseconds later than a
/// login made now would. The value is far above the skew between synchronised clocks, so that
/// ordinary logins never count. It is below the error of a clock that was set in the wrong time
/// zone, so that logins from such a clock do count.
const AHEAD_MS_MAX: u64 = 15 * 60 * 1000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthToken {
    pub user: String,
    /// Valid until this time, in milliseconds since 1970.
    pub until: u64,
}

impl AuthToken {
    /// Whether this login expires much later than a fresh login, which expires at `newest_until`.
    pub fn is_from_the_future(&self, newest_until: u64) -> bool {
        self.until > newest_until.saturating_add(AHEAD_MS_MAX)
    }
}

/// The logins by the digests of their tokens.
#[derive(Clone, Debug, Default)]
pub struct TokenTable {
    tokens: BTreeMap<u128, AuthToken>,
    /// The same logins, ordered by expiry time.
    ends: BTreeSet<(u64, u128)>,
}

impl TokenTable {
    pub fn get(&self, digest: u128) -> Option<&AuthToken> {
        self.tokens.get(&digest)
    }

    /// Replaces or removes a login. Returns the previous login.
    pub fn set(&mut self, digest: u128, token: Option<AuthToken>) -> Option<AuthToken> {
        let old = self.tokens.remove(&digest);
        if let Some(old) = &old {
            self.ends.remove(&(old.until, digest));
        }
        if let Some(token) = token {
            self.ends.insert((token.until, digest));
            self.tokens.insert(digest, token);
        }
        old
    }

    /// The logins to remove when a new login is added: those that have expired, exceed
    /// [`TOKENS_MAX`], or are from the future. The new login lasts from `now` to `until`.
    pub fn ended(&self, now: u64, until: u64) -> BTreeSet<u128> {
        let too_many = (self.tokens.len() + 1).saturating_sub(TOKENS_MAX);
        let first = self.ends.iter().take(REMOVED_MAX).enumerate();
        let past = first
            .take_while(|(i, (ends, _))| *i < too_many || *ends <= now)
            .map(|(_, login)| login);
        let last = self.ends.iter().rev().take(REMOVED_MAX);
        let future = last.take_while(|(_, digest)| self.tokens[digest].is_from_the_future(until));
        past.chain(future).map(|(_, digest)| *digest).collect()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&u128, &AuthToken)> {
        self.tokens.iter()
    }
}
