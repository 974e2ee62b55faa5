//! Users, roles and permissions (role-based access control), by etcd's rules.
//!
//! While authentication is disabled, everything is permitted. While it is enabled, each command of
//! a client is checked when it is applied ([`super::MvccState::check_command`]). So a change of
//! permissions takes effect at its position in the journal, on all adapters alike, even for
//! commands that were proposed before it. A command that an adapter proposes by itself, such as a
//! lease expiry, has no caller and needs no permission. Reads do not go through the journal, so the
//! adapter that serves a read checks its permissions, with the same functions.
//!
//! Every change of users and roles raises the auth revision. A client that was identified at an
//! earlier revision is refused and must authenticate again, because its permissions may have
//! changed.

mod change;
mod check;
pub(super) mod hash;
mod keys;
mod record;
#[cfg(test)]
mod tests;
mod tokens;

use std::collections::{BTreeMap, BTreeSet};

pub use super::types::AuthRefusal;
use crate::command::{PasswordHash, Permission};
pub(super) use change::AuthChange;
use keys::KeySet;
pub use tokens::AuthToken;
use tokens::TokenTable;

/// The name of both the root user and the root role. The user must exist before authentication is
/// enabled. The role permits everything.
const ROOT: &str = "root";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// `None` if the user can only log in by a certificate.
    pub password: Option<PasswordHash>,
    pub roles: BTreeSet<String>,
}

impl User {
    fn is_root(&self) -> bool {
        self.roles.contains(ROOT)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    /// Sorted by key. Permissions with equal keys are in the order in which they were granted.
    permissions: Vec<Permission>,
    /// The keys that the role may read: those of all permissions except the write-only ones.
    readable: KeySet,
    /// The keys that the role may write: those of all permissions except the read-only ones.
    writable: KeySet,
}

impl Role {
    pub fn new(permissions: Vec<Permission>) -> Role {
        use crate::command::AccessType;
        let of = |other: AccessType| {
            KeySet::of(
                permissions
                    .iter()
                    .filter(|permission| permission.access != other),
            )
        };
        Role {
            readable: of(AccessType::Write),
            writable: of(AccessType::Read),
            permissions,
        }
    }

    pub fn permissions(&self) -> &[Permission] {
        &self.permissions
    }
}

/// Users, roles and logins.
#[derive(Clone, Debug)]
pub struct AuthState {
    enabled: bool,
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
    tokens: TokenTable,
    /// The sum of the hashes of all users, roles and tokens.
    sum: u128,
}

impl Default for AuthState {
    fn default() -> AuthState {
        AuthState {
            enabled: false,
            revision: 1,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            tokens: TokenTable::default(),
            sum: 0,
        }
    }
}

impl AuthState {
    /// Imports the users and roles of another cluster, with that cluster's auth revision.
    pub fn new(
        enabled: bool,
        revision: u64,
        users: impl IntoIterator<Item = (String, User)>,
        roles: impl IntoIterator<Item = (String, Role)>,
    ) -> AuthState {
        let mut auth = AuthState {
            enabled,
            revision,
            ..AuthState::default()
        };
        users
            .into_iter()
            .for_each(|(name, user)| auth.set_user(name, Some(user)));
        roles
            .into_iter()
            .for_each(|(name, role)| auth.set_role(name, Some(role)));
        auth
    }

    /// Ends all logins.
    pub(super) fn log_out(&mut self) {
        let digests: Vec<u128> = self.tokens.iter().map(|(digest, _)| *digest).collect();
        digests
            .into_iter()
            .for_each(|digest| self.set_token(digest, None));
    }

    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision: starts at 1, and rises with each change of users and roles.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn users(&self) -> &BTreeMap<String, User> {
        &self.users
    }

    pub fn roles(&self) -> &BTreeMap<String, Role> {
        &self.roles
    }

    /// The login to which a token with this digest belongs.
    pub fn token(&self, digest: u128) -> Option<&AuthToken> {
        self.tokens.get(digest)
    }

    pub(super) fn sum(&self) -> u128 {
        self.sum
    }

    fn set_user(&mut self, name: String, user: Option<User>) {
        set(&mut self.users, name, user, &mut self.sum, hash::of_user);
    }

    fn set_role(&mut self, name: String, role: Option<Role>) {
        set(&mut self.roles, name, role, &mut self.sum, hash::of_role);
    }

    fn set_token(&mut self, digest: u128, token: Option<AuthToken>) {
        let added = token
            .as_ref()
            .map_or(0, |token| hash::of_token(digest, token));
        let removed = self
            .tokens
            .set(digest, token)
            .map_or(0, |token| hash::of_token(digest, &token));
        self.sum = self.sum.wrapping_add(added).wrapping_sub(removed);
    }
}

/// Replaces or removes an entry of a map, and updates the sum of hashes.
fn set<T>(
    map: &mut BTreeMap<String, T>,
    name: String,
    to: Option<T>,
    sum: &mut u128,
    hash: fn(&String, &T) -> u128,
) {
    if let Some(old) = map.remove(&name) {
        *sum = sum.wrapping_sub(hash(&name, &old));
    }
    if let Some(new) = to {
        *sum = sum.wrapping_add(hash(&name, &new));
        map.insert(name, new);
    }
}
