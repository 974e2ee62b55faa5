//! Permission checks. They run in etcd's order, because the order decides which error a client sees.

use std::collections::BTreeSet;

use super::keys::{KeySet, cover, have_all};
use super::{Auth, AuthRefusal, Role};
use crate::command::{Caller, Command, DeleteRange, Op, Put, Txn};
use crate::mvcc::{Key, Refusal, State, alarms};

impl Auth {
    /// Checks that the client is authenticated. A caller's revision is 0 if the client presented neither a token nor a
    /// certificate.
    pub fn check_known(&self, caller: &Caller) -> Result<(), AuthRefusal> {
        if self.enabled && caller.revision == 0 { Err(AuthRefusal::UserEmpty) } else { Ok(()) }
    }

    /// Checks that the caller has the role `root`. As in etcd, this check also accepts a caller that was identified at
    /// an earlier auth revision.
    pub fn check_root(&self, caller: &Caller) -> Result<(), AuthRefusal> {
        if !self.enabled {
            return Ok(());
        }
        if caller.user.is_empty() {
            return Err(AuthRefusal::UserEmpty);
        }
        let user = self.users.get(&caller.user).ok_or(AuthRefusal::UserNotFound)?;
        if user.is_root() { Ok(()) } else { Err(AuthRefusal::PermissionDenied) }
    }

    /// Checks that the caller may see a user. A caller may see itself, and root may see every user.
    pub fn check_user(&self, caller: &Caller, name: &str) -> Result<(), AuthRefusal> {
        self.check_root(caller).or_else(|refusal| if caller.user == name { Ok(()) } else { Err(refusal) })
    }

    /// Checks that the caller may see a role. A caller may see its own roles, and root may see every role.
    pub fn check_role(&self, caller: &Caller, name: &str) -> Result<(), AuthRefusal> {
        let has = || self.users.get(&caller.user).is_some_and(|user| user.roles.contains(name));
        self.check_root(caller).or_else(|refusal| if has() { Ok(()) } else { Err(refusal) })
    }

    /// Checks that the caller may read all keys of a range.
    pub fn check_read(&self, caller: &Caller, key: &[u8], range_end: &[u8]) -> Result<(), AuthRefusal> {
        self.check(caller, |role| &role.readable, |keys| cover(keys, key, range_end))
    }

    fn check_write(&self, caller: &Caller, key: &[u8], range_end: &[u8]) -> Result<(), AuthRefusal> {
        self.check(caller, |role| &role.writable, |keys| cover(keys, key, range_end))
    }

    /// Checks that the caller may see which keys a lease has.
    pub fn check_lease_read(&self, caller: &Caller, keys: &BTreeSet<Key>) -> Result<(), AuthRefusal> {
        self.check_lease(caller, keys, |role| &role.readable)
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

    /// Checks the combined permissions of all the caller's roles. `permitted` selects the readable or the writable keys
    /// of a role, and `suffices` decides whether the selected keys cover the request.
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
        let user = self.users.get(&caller.user).ok_or(AuthRefusal::PermissionDenied)?;
        let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
        if user.is_root() || suffices(&roles.map(permitted).collect::<Vec<_>>()) {
            Ok(())
        } else {
            Err(AuthRefusal::PermissionDenied)
        }
    }
}

impl State {
    /// Runs the checks that do not depend on the command's result: raised alarms, and the permissions of its caller.
    /// The state machine calls this for each command. The proposing adapter also calls it beforehand, to keep
    /// unauthorized clients from filling the journal.
    pub fn check_command(&self, caller: Option<&Caller>, command: &Command) -> Result<(), Refusal> {
        alarms::check(&self.alarms, command)?;
        match caller {
            Some(caller) if self.auth.enabled => Ok(self.check_caller(caller, command)?),
            _ => Ok(()),
        }
    }

    fn check_caller(&self, caller: &Caller, command: &Command) -> Result<(), AuthRefusal> {
        match command {
            Command::Put(put) => self.check_put(caller, put),
            Command::DeleteRange(delete) => self.check_delete(caller, delete),
            Command::Txn(txn) => self.check_txn(caller, txn),
            Command::LeaseGrant { .. } => self.auth.check_known(caller),
            Command::LeaseRevoke { id } | Command::KeepAlive { id } => {
                self.auth.check_known(caller)?;
                self.check_lease_writes(caller, *id)
            }
            _ => self.auth.check_root(caller),
        }
    }

    /// Checks all comparisons and operations of a Txn, including those of nested Txns. Both branches are checked,
    /// whichever of them runs. Otherwise a refusal would show which branch was chosen, and that could reveal something
    /// about keys that are hidden from the caller.
    pub fn check_txn(&self, caller: &Caller, txn: &Txn) -> Result<(), AuthRefusal> {
        txn.compare.iter().try_for_each(|one| self.auth.check_read(caller, &one.key, &one.range_end))?;
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match op {
            Op::Range(range) => self.auth.check_read(caller, &range.key, &range.range_end),
            Op::Put(put) => self.check_put(caller, put),
            Op::DeleteRange(delete) => self.check_delete(caller, delete),
            Op::Txn(txn) => self.check_txn(caller, txn),
            Op::Empty => Ok(()),
        })
    }

    fn check_put(&self, caller: &Caller, put: &Put) -> Result<(), AuthRefusal> {
        self.auth.check_write(caller, &put.key, b"")?;
        self.check_lease_writes(caller, put.lease)?;
        if put.prev_kv { self.auth.check_read(caller, &put.key, b"") } else { Ok(()) }
    }

    fn check_delete(&self, caller: &Caller, delete: &DeleteRange) -> Result<(), AuthRefusal> {
        self.auth.check_write(caller, &delete.key, &delete.range_end)?;
        if delete.prev_kv { self.auth.check_read(caller, &delete.key, &delete.range_end) } else { Ok(()) }
    }

    /// Checks that the caller may write all keys of a lease, because a caller that revokes or renews a lease decides
    /// when its keys are deleted.
    fn check_lease_writes(&self, caller: &Caller, id: i64) -> Result<(), AuthRefusal> {
        let keys = self.leases.get(&id).map(|lease| &lease.keys);
        keys.map_or(Ok(()), |keys| self.auth.check_lease(caller, keys, |role| &role.writable))
    }
}
