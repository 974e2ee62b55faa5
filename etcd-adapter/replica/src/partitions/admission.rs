//! Admission by partition: which commands a full partition refuses, and what a write of the table must satisfy.
//!
//! | Size of the partition | Refused |
//! |---|---|
//! | from 100 % of its quota | puts of keys that do not exist |
//! | from 125 % | all puts |
//!
//! The extra quarter lets deletions finish, because Kubernetes updates an object before it deletes it. Reads, deletes
//! and compactions are never refused. Sizes depend on how much an adapter has forgotten, so apply must not check them.

use std::sync::atomic::Ordering;

use etcd_state::command::{Command, DeleteRange, Op, Put};
use etcd_state::mvcc::{Answer, KeyRange, Reply, VERSION_BYTES};

use super::in_force::{InForce, Partition, Write, writes};
use super::table::{COMPACTOR_KEY, TABLE_KEY, Table};

/// Maximum number of keys that one command may delete by ranges, because apply serves no other partition meanwhile.
/// This many take a few tenths of a second.
pub const DELETED_KEYS_MAX: u64 = 100_000;
/// The length of the longest revision in decimal digits, which is the value that the compactor puts.
const REVISION_BYTES_MAX: usize = 19;

impl InForce {
    /// The first partition that refuses a put of the command. Both branches of a Txn must pass, because the branch is
    /// chosen only when the Txn is applied. `exists` is called only for keys of full partitions.
    pub fn refusing(&self, command: &Command, exists: impl Fn(&[u8]) -> bool) -> Option<&Partition> {
        if let Command::LeaseGrant { .. } = command {
            return Some(self.system()).filter(|system| system.is_full());
        }
        let mut refusing = None;
        writes(command, &mut |write| {
            if let Write::Put(put) = write
                && refusing.is_none()
                && !frees_space(put)
            {
                let partition = self.of_key(&put.key);
                let (bytes, quota) = (partition.size().bytes, partition.quota.unwrap_or(u64::MAX));
                // Most of `system` is kept for leases. Otherwise any tenant could fill it through the compactor's key.
                let quota = if std::ptr::eq(partition, self.system()) { quota / 4 } else { quota };
                // A burst of creations must not use up the extra quarter, because no compaction would free it.
                let expected = bytes.saturating_add(partition.pending().load(Ordering::Relaxed));
                if bytes >= quota.saturating_add(quota / 4) || (expected >= quota && !exists(&put.key)) {
                    refusing = Some(partition);
                }
            }
        });
        refusing
    }

    /// What the command will add to the partitions' sizes. Nested Txns, and values that a put keeps, are left to the
    /// next measurement.
    pub fn growth(&self, command: &Command) -> Growth<'_> {
        let of_put = |put: &Put| (self.of_key(&put.key), VERSION_BYTES + (put.key.len() + put.value.len()) as u64);
        let of_ops = |ops: &[Op]| -> Vec<_> {
            ops.iter().filter_map(|op| if let Op::Put(put) = op { Some(of_put(put)) } else { None }).collect()
        };
        let growth = match command {
            Command::Put(put) => Growth { success: vec![of_put(put)], failure: Vec::new() },
            Command::Txn(txn) => Growth { success: of_ops(&txn.success), failure: of_ops(&txn.failure) },
            _ => Growth { success: Vec::new(), failure: Vec::new() },
        };
        for (partition, bytes) in &growth.success {
            partition.pending().fetch_add(*bytes, Ordering::Relaxed);
        }
        growth
    }
}

/// The bytes that each branch of a command adds to partitions. Those of `success` are pending until this is dropped.
pub struct Growth<'a> {
    success: Vec<(&'a Partition, u64)>,
    failure: Vec<(&'a Partition, u64)>,
}

impl Growth<'_> {
    pub fn on_applied(self, reply: &Reply) {
        let puts = match &reply.result {
            Ok(Answer::Txn(txn)) if !txn.succeeded => &self.failure,
            Ok(_) => &self.success,
            Err(_) => return,
        };
        for (partition, bytes) in puts {
            partition.grow(*bytes, reply.revision);
        }
    }
}

impl Drop for Growth<'_> {
    fn drop(&mut self) {
        for (partition, bytes) in &self.success {
            partition.pending().fetch_sub(*bytes, Ordering::Relaxed);
        }
    }
}

/// Whether a put is a step towards free space: a new table, or the revision that precedes a compaction. No quota
/// refuses it, because a full `system` could otherwise never reopen.
fn frees_space(put: &Put) -> bool {
    put.key == TABLE_KEY || (put.key == COMPACTOR_KEY && !put.ignore_value && put.value.len() <= REVISION_BYTES_MAX)
}

/// Whether the command has puts, and each is a step towards free space. It may then use the store's whole reserve.
pub fn only_frees_space(command: &Command) -> bool {
    let (mut any, mut all) = (false, true);
    writes(command, &mut |write| {
        if let Write::Put(put) = write {
            (any, all) = (true, all && frees_space(put));
        }
    });
    any && all
}

/// The number of keys that the command's range deletes cover, in both branches. `keys_in` counts those of one range.
pub fn deleted_keys(command: &Command, keys_in: impl Fn(&KeyRange) -> u64) -> u64 {
    let mut keys = 0;
    writes(command, &mut |write| match write {
        Write::Delete(delete) if !delete.range_end.is_empty() => keys += keys_in(&range_of(delete)),
        _ => {}
    });
    keys
}

fn range_of(delete: &DeleteRange) -> KeyRange {
    KeyRange::new(delete.key.clone(), delete.range_end.clone())
}

/// What a command may do to the table's key, in any branch.
#[derive(Default)]
pub struct TableWrites<'a> {
    pub puts: Vec<&'a Put>,
    pub deletes: bool,
    /// The command writes other keys, too.
    pub has_others: bool,
}

impl<'a> TableWrites<'a> {
    pub fn of(command: &'a Command) -> TableWrites<'a> {
        let mut found = TableWrites::default();
        writes(command, &mut |write| match write {
            Write::Put(put) if put.key == TABLE_KEY => found.puts.push(put),
            Write::Put(_) => found.has_others = true,
            Write::Delete(delete) => {
                found.has_others |= delete.key != TABLE_KEY || !delete.range_end.is_empty();
                found.deletes |= range_of(delete).contains(TABLE_KEY.as_bytes());
            }
        });
        found
    }

    /// Checks the puts. The error is the message for the client.
    pub fn validate(&self) -> Result<(), String> {
        for put in &self.puts {
            // A table that expires would change all quotas at a time that no operator chose.
            if put.lease != 0 || put.ignore_lease {
                return Err("the partition table cannot have a lease".into());
            }
            Table::parse(&put.value).map_err(|invalid| invalid.to_string())?;
        }
        Ok(())
    }
}
