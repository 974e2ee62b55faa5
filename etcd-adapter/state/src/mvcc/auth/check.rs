//! Permission checks. They run in etcd's order, because the order decides which error a client
//! sees.

use std::collections::BTreeSet;

use super::keys::{KeySet, cover, have_all};
use super::{AuthRefusal, AuthState, Role};
use crate::command::Caller;
use crate::mvcc::Key;

impl AuthState {
    /// Checks that the client is authenticated. A caller's auth revision is 0 if the client
    /// presented neither a token nor a certificate.
    pub fn check_known(&self, caller: &Caller) -> Result<(), AuthRefusal> {
        if self.enabled && caller.revision == 0 {
            Err(AuthRefusal::UserEmpty)
        } else {
            Ok(())
        }
    }

    /// Checks that the client is authenticated as a user that exists. A certificate may name any
    /// user.
    pub fn check_exists(&self, caller: &Caller) -> Result<(), AuthRefusal> {
        self.check_known(caller)?;
        if !self.enabled || self.users.contains_key(&caller.user) {
            Ok(())
        } else {
            Err(AuthRefusal::PermissionDenied)
        }
    }

    /// Checks that the caller has the role `root`. As in etcd, this check also accepts a caller
    /// that was identified at an earlier auth revision.
    pub fn check_root(&self, caller: &Caller) -> Result<(), AuthRefusal> {
        if !self.enabled {
            return Ok(());
        }
        if caller.user.is_empty() {
            return Err(AuthRefusal::UserEmpty);
        }
        let user = self
            .users
            .get(&caller.user)
            .ok_or(AuthRefusal::UserNotFound)?;
        if user.is_root() {
            Ok(())
        } else {
            Err(AuthRefusal::PermissionDenied)
        }
    }

    /// Checks that the caller may see a user. A caller may see itself, and root may see every user.
    pub fn check_user(&self, caller: &Caller, name: &str) -> Result<(), AuthRefusal> {
        self.check_root(caller).or_else(|refusal| {
            if caller.user == name {
                Ok(())
            } else {
                Err(refusal)
            }
        })
    }

    /// Checks that the caller may see a role. A caller may see its own roles, and root may see
    /// every role.
    pub fn check_role(&self, caller: &Caller, name: &str) -> Result<(), AuthRefusal> {
        let has = || {
            self.users
                .get(&caller.user)
                .is_some_and(|user| user.roles.contains(name))
        };
        self.check_root(caller)
            .or_else(|refusal| if has() { Ok(()) } else { Err(refusal) })
    }

    /// Checks that the caller may read all keys of a range.
    pub fn check_read(
        &self,
        caller: &Caller,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), AuthRefusal> {
        self.check(
            caller,
            |role| &role.readable,
            |keys| cover(keys, key, range_end),
        )
    }

    /// Checks that the caller may write all keys of a range.
    pub fn check_write(
        &self,
        caller: &Caller,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), AuthRefusal> {
        self.check(
            caller,
            |role| &role.writable,
            |keys| cover(keys, key, range_end),
        )
    }

    /// Checks that the caller may see which keys a lease has.
    pub fn check_lease_read(
        &self,
        caller: &Caller,
        keys: &BTreeSet<Key>,
    ) -> Result<(), AuthRefusal> {
        self.check_lease(caller, keys, |role| &role.readable)
    }

    /// Checks that the caller may write all keys of a lease.
    pub fn check_lease_write(
        &self,
        caller: &Caller,
        keys: &BTreeSet<Key>,
    ) -> Result<(), AuthRefusal> {
        self.check_lease(caller, keys, |role| &role.writable)
    }

    fn check_lease(
        &self,
        caller: &Caller,
        keys: &BTreeSet<Key>,
        permitted: fn(&Role) -> &KeySet,
    ) -> Result<(), AuthRefusal> {
        if keys.is_empty() || self.check_root(caller).is_ok() {
            return Ok(());
        }
        self.check(caller, permitted, |permitted| have_all(permitted, keys))
    }

    /// Checks the combined permissions of all the caller's roles. `permitted` selects the readable
    /// or the writable keys of a role, and `suffices` decides whether the selected keys cover the
    /// request.
    fn check(
        &self,
        caller: &Caller,
        permitted: fn(&Role) -> &KeySet,
        suffices: impl FnOnce(&[&KeySet]) -> bool,
    ) -> Result<(), AuthRefusal> {
        if !self.enabled {
            return Ok(());
        }
        self.check_known(caller)?;
        if caller.revision < self.revision {
            return Err(AuthRefusal::OldRevision);
        }
        let user = self
            .users
            .get(&caller.user)
            .ok_or(AuthRefusal::PermissionDenied)?;
        let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
        if user.is_root() || suffices(&roles.map(permitted).collect::<Vec<_>>()) {
            Ok(())
        } else {
            Err(AuthRefusal::PermissionDenied)
        }
    }
}
