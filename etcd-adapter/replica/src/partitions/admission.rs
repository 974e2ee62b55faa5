//! Admission by partition: which commands a full partition refuses, and what a write of the table
//! must satisfy.
//!
//! | Size of the partition | Refused |
//! |---|---|
//! | from 100 % of its quota | puts of keys that do not exist |
//! | beyond 125 % | all puts, except the steps of a deletion (`deletion.rs`) |
//! | from 150 % | all puts, except those that shorten a value |
//! | from 175 % | all puts |
//!
//! Reads, deletes and compactions are never refused. Sizes depend on how much an adapter has
//! forgotten, so apply must not check them.
//!
//! # Why a partition stays within these limits
//!
//! A command is checked twice. The check on arrival uses the last measured size, and only keeps a
//! flood out of the queues. The check that counts happens when the command is packed into an entry.
//! It uses the size after all entries that this adapter has applied, plus its puts in flight. So
//! one adapter passes a limit by at most one request.
//!
//! With several adapters, take the one that had applied the most when it last sent a put. Each put
//! that it did not count belongs to another adapter, and was in flight there when that adapter last
//! sent one. The write path allows a partition only [`PARTITION_BYTES_MAX`] in flight, or a single
//! request. So updates stop that much earlier for each other adapter, and the limit holds however
//! far an adapter lags. The exception is a Txn that writes to several partitions, because it is in
//! flight for only one of them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use etcd_state::command::{Caller, Command, DeleteRange, LEASE_BYTES, Put};
use etcd_state::mvcc::{KeyRange, VERSION_BYTES};

use super::deletion;
use super::in_force::{
    Partition, PartitionSize, PartitionTableInForce, PartitionWriteCounters, PartitionsHandle,
    WriteOp, writes,
};
use super::table::{COMPACTOR_KEY, PartitionTable, TABLE_KEY};
use crate::view::ReadView;

/// Bytes that one partition may have in flight. A larger command is admitted when its partition has
/// nothing else in flight.
pub const PARTITION_BYTES_MAX: usize = 1 << 20;
/// Maximum number of keys that one command may delete by ranges, because apply serves no other
/// partition meanwhile. This many take a few tenths of a second.
pub const DELETED_KEYS_MAX: u64 = 100_000;
/// The length of the longest revision in decimal digits, which is the value that the compactor
/// puts.
const REVISION_BYTES_MAX: usize = 19;

/// Decides whether the commands of clients fit into the quotas. Cheap to clone.
#[derive(Clone)]
pub struct QuotaAdmission {
    pub view: ReadView,
    pub partitions: PartitionsHandle,
    /// `--quota-backend-bytes`, of which tenants get their shares of leases while there are no
    /// partitions.
    pub quota_bytes: Option<u64>,
}

/// The bytes that the commands of one entry may add to partitions. They count as in flight until
/// this is dropped, which must not happen before the entry is applied or given up. If callers held
/// it, they could free it by canceling.
#[derive(Default)]
pub struct PendingGrowth(Vec<(Arc<PartitionWriteCounters>, u64)>);

impl PendingGrowth {
    fn add(&mut self, partition: &Partition, bytes: u64) {
        partition
            .counters
            .in_flight
            .fetch_add(bytes, Ordering::AcqRel);
        match self.0.last_mut() {
            Some((counters, sum)) if Arc::ptr_eq(counters, &partition.counters) => *sum += bytes,
            _ => self.0.push((partition.counters.clone(), bytes)),
        }
    }
}

impl Drop for PendingGrowth {
    fn drop(&mut self) {
        for (counters, bytes) in &self.0 {
            counters.in_flight.fetch_sub(*bytes, Ordering::AcqRel);
        }
    }
}

impl QuotaAdmission {
    /// The check on arrival. Counts a refusal.
    pub fn may_queue(
        &self,
        in_force: Option<&PartitionTableInForce>,
        command: &Command,
        caller: &Caller,
    ) -> bool {
        self.admits(in_force, command, caller, &|partition, _| {
            partition.size().bytes
        })
    }

    /// The check before a command is sent. Counts a refusal, or adds the command to the growth of
    /// its entry.
    pub fn may_send(
        &self,
        in_force: Option<&PartitionTableInForce>,
        command: &Command,
        caller: &Caller,
        growth: &mut PendingGrowth,
    ) -> bool {
        if !self.admits(in_force, command, caller, &|partition, room| {
            self.expected_bytes(partition, room)
        }) {
            return false;
        }
        if let Some(in_force) = in_force {
            writes(command, &mut |write| {
                if let WriteOp::Put(put) = write {
                    growth.add(
                        in_force.of_key(&put.key),
                        sent_bytes(put) + self.kept_bytes(put),
                    );
                }
            });
        }
        true
    }

    /// Both branches of a Txn must pass, because the branch is chosen only when the Txn is applied.
    /// `size_of` may overstate a partition's size, as long as the result is below its second
    /// argument.
    fn admits(
        &self,
        in_force: Option<&PartitionTableInForce>,
        command: &Command,
        caller: &Caller,
        size_of: &dyn Fn(&Partition, u64) -> u64,
    ) -> bool {
        if let Command::LeaseGrant { .. } = command {
            return self.admits_lease(in_force.map(PartitionTableInForce::system), caller);
        }
        let Some(in_force) = in_force else {
            return true;
        };
        // The bytes of the command's puts so far: those in the request, and the values that the
        // puts keep.
        let mut is_admitted = true;
        let mut sent = 0;
        let mut kept = 0;
        writes(command, &mut |write| {
            if let WriteOp::Put(put) = write
                && is_admitted
                && !frees_space(put)
            {
                let partition = in_force.of_key(&put.key);
                let Some(quota) = partition.quota else { return };
                // Any tenant's API server may write the compactor's key, so keys get only a part of
                // `system`.
                let quota = if std::ptr::eq(partition, in_force.system()) {
                    quota / 4
                } else {
                    quota
                };
                (sent, kept) = (sent + sent_bytes(put), kept + self.kept_bytes(put));
                // Kept values count in advance, because the limit on the size of a request does not
                // bound them.
                let bytes = size_of(partition, quota.saturating_sub(kept)) + kept;
                if bytes >= quota && !self.full_partition_admits(put, quota, bytes, sent) {
                    is_admitted = false;
                    partition.count_refusal();
                }
            }
        });
        is_admitted
    }

    /// Whether a partition of `bytes`, which is full, takes a put of a request that adds `sent`
    /// bytes.
    fn full_partition_admits(&self, put: &Put, quota: u64, bytes: u64, sent: u64) -> bool {
        let Some(old_bytes) = self.value_bytes(put) else {
            return false;
        };
        let others = self
            .view
            .with_state(|state| state.producers().len())
            .saturating_sub(1);
        // A small partition still needs some space for updates, so the other adapters get at most
        // half of it.
        let of_others = ((others * PARTITION_BYTES_MAX) as u64).min(quota / 8);
        let excess = bytes - quota;
        // Steps that grow can fill their part with live data, which no compaction frees. A
        // finalizer can still go then.
        let for_steps = if (put.value.len() as u64) < old_bytes {
            quota / 2 + quota / 4
        } else {
            quota / 2
        };
        excess + sent + of_others <= quota / 4
            || (excess < for_steps
                && !put.ignore_value
                && deletion::is_step(old_bytes as usize, &put.value))
    }

    /// The partition's size with this adapter's puts in flight. The result is exact unless it is
    /// below `room`. So a partition that is far from its quota needs neither a measurement nor the
    /// state's lock.
    fn expected_bytes(&self, partition: &Partition, room: u64) -> u64 {
        // Read in this order, because a put leaves the bytes in flight only after it is published.
        let in_flight = partition.counters.in_flight.load(Ordering::Acquire);
        let written = self.view.written_bytes();
        let size = partition.size();
        let unmeasured = written.saturating_sub(size.written_bytes);
        let bytes = size.bytes + unmeasured + in_flight;
        if bytes < room || unmeasured == 0 {
            return bytes;
        }
        let size = self
            .view
            .with_state(|state| PartitionSize::of(partition, state));
        partition.set_size(size);
        size.bytes + in_flight
    }

    /// The length of the value that the put's key has now. `None` if the key does not exist.
    fn value_bytes(&self, put: &Put) -> Option<u64> {
        self.view.with_state(|state| {
            state
                .index()
                .live_version(&put.key)
                .map(|(_, version)| version.size.into())
        })
    }

    fn kept_bytes(&self, put: &Put) -> u64 {
        if put.ignore_value {
            self.value_bytes(put).unwrap_or(0)
        } else {
            0
        }
    }

    /// Tenants may use half of the quota for leases together. Each gets a quarter of what is free
    /// in that half, so greedy tenants leave some for the others. The keys of `system` do not
    /// count, because tenants can write those.
    fn admits_lease(&self, system: Option<&Partition>, caller: &Caller) -> bool {
        let Some(quota) = system.map_or(self.quota_bytes, |system| system.quota) else {
            return true;
        };
        let leases_max = quota / LEASE_BYTES;
        let is_admitted = self.view.with_state(|state| {
            let tenants = state.tenant_leases();
            let share = (leases_max / 2).saturating_sub(tenants.total()).div_ceil(4);
            // Without partitions, the one quota limits all leases together, and raises its alarm.
            (system.is_none() || (state.leases().len() as u64) < leases_max)
                && (state.auth().check_root(caller).is_ok() || tenants.of(&caller.user) < share)
        });
        if let Some(system) = system.filter(|_| !is_admitted) {
            system.count_refusal();
        }
        is_admitted
    }
}

/// The logical size of the version that a put writes, without a value that it keeps.
fn sent_bytes(put: &Put) -> u64 {
    VERSION_BYTES + (put.key.len() + put.value.len()) as u64
}

/// Whether a put is a step towards free space: a new table, or the revision that precedes a
/// compaction. No quota refuses it, because a full `system` could otherwise never reopen.
fn frees_space(put: &Put) -> bool {
    put.key == TABLE_KEY
        || (put.key == COMPACTOR_KEY && !put.ignore_value && put.value.len() <= REVISION_BYTES_MAX)
}

/// Whether the command has puts, and each is a step towards free space. It may then use the store's
/// whole reserve.
pub fn only_frees_space(command: &Command) -> bool {
    let mut any = false;
    let mut all = true;
    writes(command, &mut |write| {
        if let WriteOp::Put(put) = write {
            (any, all) = (true, all && frees_space(put));
        }
    });
    any && all
}

/// The number of keys that the command's range deletes cover, in both branches. `keys_in` counts
/// those of one range.
pub fn deleted_keys(command: &Command, keys_in: impl Fn(&KeyRange) -> u64) -> u64 {
    let mut keys = 0;
    writes(command, &mut |write| match write {
        WriteOp::Delete(delete) if !delete.range_end.is_empty() => {
            keys += keys_in(&range_of(delete))
        }
        _ => {}
    });
    keys
}

fn range_of(delete: &DeleteRange) -> KeyRange {
    KeyRange::new(delete.key.clone(), delete.range_end.clone())
}

/// What a command may do to the table's key, in any branch.
#[derive(Default)]
pub struct PartitionTableWrites<'a> {
    pub puts: Vec<&'a Put>,
    pub deletes: bool,
    /// The command writes other keys, too.
    pub has_others: bool,
}

impl<'a> PartitionTableWrites<'a> {
    pub fn of(command: &'a Command) -> PartitionTableWrites<'a> {
        let mut found = PartitionTableWrites::default();
        writes(command, &mut |write| match write {
            WriteOp::Put(put) if put.key == TABLE_KEY => found.puts.push(put),
            WriteOp::Put(_) => found.has_others = true,
            WriteOp::Delete(delete) => {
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
            PartitionTable::parse(&put.value).map_err(|invalid| invalid.to_string())?;
        }
        Ok(())
    }
}
