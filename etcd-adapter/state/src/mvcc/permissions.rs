//! Which permissions each command needs. The checks run in etcd's order, because the order decides
//! which error a client sees.

use super::{AuthRefusal, CommandRefusal, MvccState, alarms};
use crate::command::{Caller, Command, DeleteRange, Op, Put, Txn};

impl MvccState {
    /// Runs the checks that do not depend on the command's result: raised alarms, the permissions
    /// of its caller, and whether its keys belong in this store. The state machine calls this for
    /// each command. The proposing adapter also calls it beforehand, to keep unauthorized clients
    /// from filling the journal.
    pub fn check_command(
        &self,
        caller: Option<&Caller>,
        command: &Command,
    ) -> Result<(), CommandRefusal> {
        alarms::check(
            &self.alarms,
            command,
            caller.is_some_and(|caller| caller.is_essential),
        )?;
        if let Some(caller) = caller
            && self.auth.is_enabled()
        {
            self.check_caller(caller, command)?;
        }
        self.check_command_place(command)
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

    /// Checks all comparisons and operations of a Txn, including those of nested Txns. Both
    /// branches are checked, whichever of them runs. Otherwise a refusal would show which branch
    /// was chosen, and that could reveal something about keys that are hidden from the caller.
    pub fn check_txn(&self, caller: &Caller, txn: &Txn) -> Result<(), AuthRefusal> {
        txn.compare
            .iter()
            .try_for_each(|one| self.auth.check_read(caller, &one.key, &one.range_end))?;
        txn.success
            .iter()
            .chain(&txn.failure)
            .try_for_each(|op| match op {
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
        if put.prev_kv {
            self.auth.check_read(caller, &put.key, b"")
        } else {
            Ok(())
        }
    }

    fn check_delete(&self, caller: &Caller, delete: &DeleteRange) -> Result<(), AuthRefusal> {
        self.auth
            .check_write(caller, &delete.key, &delete.range_end)?;
        if delete.prev_kv {
            self.auth.check_read(caller, &delete.key, &delete.range_end)
        } else {
            Ok(())
        }
    }

    /// Checks that the caller may write all keys of a lease, because a caller that revokes or
    /// renews a lease decides when its keys are deleted.
    fn check_lease_writes(&self, caller: &Caller, id: i64) -> Result<(), AuthRefusal> {
        let keys = self.leases.get(&id).map(|lease| &lease.keys);
        keys.map_or(Ok(()), |keys| self.auth.check_lease_write(caller, keys))
    }
}
