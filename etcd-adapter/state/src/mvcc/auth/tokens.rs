//! Logins by name and password. Every adapter knows all of them, so a client may go to another adapter at any time.
//!
//! Times are those of the adapters' clocks, as entries say them, because apply has none. A clock that is wrong by more
//! than the time to live makes clients log in again. A login from a clock that was far ahead must not last until the
//! other clocks get there, so adapters refuse it, and the next login removes it: see [`Token::is_from_the_future`].

use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of logins. Beyond it, the one that ends first is dropped, and its client logs in again.
const TOKENS_MAX: usize = 100_000;
/// Logins that a new one removes at most, because they have ended. More than one, so that they do not gather.
const REMOVED_MAX: usize = 100;
/// Milliseconds by which a login may end after one that is made now. Far above the differences between synchronised
/// clocks, and below those of a clock that was set in the wrong time zone.
const AHEAD_MS_MAX: u64 = 15 * 60 * 1000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    pub user: String,
    /// Valid until this time, in milliseconds since 1970.
    pub until: u64,
}

impl Token {
    /// Whether this login ends much later than one that is made now, which ends at `newest_until`.
    pub fn is_from_the_future(&self, newest_until: u64) -> bool {
        self.until > newest_until.saturating_add(AHEAD_MS_MAX)
    }
}

/// The logins by the digests of their tokens.
#[derive(Clone, Debug, Default)]
pub struct Tokens {
    tokens: BTreeMap<u128, Token>,
    /// The same, in the order in which they end.
    ends: BTreeSet<(u64, u128)>,
}

impl Tokens {
    pub fn get(&self, digest: u128) -> Option<&Token> {
        self.tokens.get(&digest)
    }

    /// Replaces or removes a login. Returns what it was.
    pub fn set(&mut self, digest: u128, token: Option<Token>) -> Option<Token> {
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

    /// The logins that a new one removes, which lasts from `now` to `until`.
    pub fn ended(&self, now: u64, until: u64) -> BTreeSet<u128> {
        let too_many = (self.tokens.len() + 1).saturating_sub(TOKENS_MAX);
        let first = self.ends.iter().take(REMOVED_MAX).enumerate();
        let past = first.take_while(|(i, (ends, _))| *i < too_many || *ends <= now).map(|(_, login)| login);
        let last = self.ends.iter().rev().take(REMOVED_MAX);
        let future = last.take_while(|(_, digest)| self.tokens[digest].is_from_the_future(until));
        past.chain(future).map(|(_, digest)| *digest).collect()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&u128, &Token)> {
        self.tokens.iter()
    }
}
