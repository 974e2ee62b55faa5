//! The table in force at this adapter, with each partition's quota, size and counters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use etcd_state::command::{Command, DeleteRange, LEASE_BYTES, Op, Put, Txn};
use etcd_state::mvcc::{MvccState, Revision, VersionId};
use parking_lot::{Mutex, RwLock};

use super::lookup::{KeySpan, PartitionRangeMap};
use super::table::{
    COMPACTOR_KEY, EVENTS, InvalidPartitionTable, KUBERNETES_KEY, OTHER, PartitionDefinition,
    PartitionQuota, PartitionTable, SYSTEM, TABLE_KEY,
};

/// The least quota of `system`, in bytes: 200,000 leases. A small default quota must not keep an
/// API server from getting a lease.
const SYSTEM_QUOTA_MIN: u64 = 64 << 20;
/// Bytes that the newest version of a key is taken to need beside its value, because the index does
/// not sum up the lengths of keys. It is more than a key of Kubernetes needs.
const KEY_BYTES: u64 = 256;

/// The handle to the table in force. Cheap to clone.
#[derive(Clone, Default)]
pub struct PartitionsHandle(Arc<RwLock<Loaded>>);

#[derive(Default)]
struct Loaded {
    source: PartitionTableSource,
    in_force: Option<Arc<PartitionTableInForce>>,
}

impl PartitionsHandle {
    /// `None` if the store has no partitions, and so behaves as etcd does.
    pub fn in_force(&self) -> Option<Arc<PartitionTableInForce>> {
        self.0.read().in_force.clone()
    }

    /// What the store held when the table in force was read.
    pub fn source(&self) -> PartitionTableSource {
        self.0.read().source
    }

    pub fn set(&self, source: PartitionTableSource, in_force: Option<Arc<PartitionTableInForce>>) {
        *self.0.write() = Loaded { source, in_force };
    }
}

/// The part of a store that decides its table. It is cheap to find, and changes whenever the table
/// does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PartitionTableSource {
    #[default]
    Nothing,
    /// The table's key is absent, and the store holds a Kubernetes cluster, or one of its kinds.
    Kubernetes,
    /// The place of the table's key.
    Key(VersionId),
}

impl PartitionTableSource {
    pub fn at(state: &MvccState, revision: Revision) -> PartitionTableSource {
        let live = |key: &str| {
            state
                .index()
                .at(key.as_bytes(), VersionId::end_of(revision))
                .filter(|it| !it.is_tombstone())
        };
        match live(TABLE_KEY) {
            Some(version) => PartitionTableSource::Key(version.at),
            None if live(KUBERNETES_KEY).is_some() || state.label().is_some() => {
                PartitionTableSource::Kubernetes
            }
            None => PartitionTableSource::Nothing,
        }
    }
}

/// Where the table in force comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartitionTableOrigin {
    /// The table's key is absent, and the store holds a Kubernetes cluster.
    BuiltIn,
    /// The table's key, as this revision wrote it.
    Key(Revision),
    /// The table's key holds no table, so the built-in one is in force. Admission refuses such a
    /// value, so it came by an import or from another release.
    Invalid(InvalidPartitionTable),
}

/// What a table leaves to the adapter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionQuotaDefaults {
    /// `--quota-backend-bytes`. `None`: no limit.
    pub quota: Option<u64>,
    /// The size of the store's file system, if the store has a directory.
    pub file_system_bytes: Option<u64>,
}

/// A table, ready for lookups. A change of the table makes a new one.
pub struct PartitionTableInForce {
    /// If the table's key names only a tier, this has the built-in partitions filled in.
    pub table: PartitionTable,
    pub origin: PartitionTableOrigin,
    /// The quota that `default` means. `None`: no limit.
    pub default_quota: Option<u64>,
    /// `system`, the table's partitions in its order, and `other`.
    partitions: Vec<Partition>,
    lookup: PartitionRangeMap,
}

pub struct Partition {
    pub name: Arc<str>,
    /// In bytes. `None`: no limit.
    pub quota: Option<u64>,
    pub is_essential: bool,
    /// Empty for `system` and `other`.
    pub prefixes: Vec<String>,
    /// The keys that belong to it.
    pub(super) spans: Vec<KeySpan>,
    size: Mutex<PartitionSize>,
    /// Shared with the partition of the same name in earlier tables, so that a change of the table
    /// resets no counter.
    pub(super) counters: Arc<PartitionWriteCounters>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionSize {
    /// The logical size of all versions, which the quota limits.
    pub bytes: u64,
    /// Live keys.
    pub keys: u64,
    /// An estimate of the bytes that a compaction would free.
    pub history_bytes: u64,
    /// [`etcd_state::mvcc::KeyIndex::written_bytes`] when the measurement began.
    pub written_bytes: u64,
}

impl PartitionSize {
    /// Measures a partition in one step.
    pub(super) fn of(partition: &Partition, state: &MvccState) -> PartitionSize {
        let mut size = PartitionSize::begin(partition, state);
        for span in &partition.spans {
            size.add(span, state);
        }
        size
    }

    /// The size before any span is added. Leases have no key, so they count for `system`.
    pub(super) fn begin(partition: &Partition, state: &MvccState) -> PartitionSize {
        let leases = if &*partition.name == SYSTEM {
            state.leases().len() as u64
        } else {
            0
        };
        PartitionSize {
            bytes: LEASE_BYTES * leases,
            written_bytes: state.index().written_bytes(),
            ..PartitionSize::default()
        }
    }

    /// Returns the work that it took, as a number of ranges.
    pub(super) fn add(&mut self, span: &KeySpan, state: &MvccState) -> usize {
        let (live, ranges) = span.measure(state.index());
        self.bytes += live.logical_bytes;
        self.keys += live.keys;
        if live.versions > live.keys {
            self.history_bytes += live
                .logical_bytes
                .saturating_sub(live.bytes + KEY_BYTES * live.keys);
        }
        ranges
    }
}

#[derive(Default)]
pub(super) struct PartitionWriteCounters {
    writes: AtomicU64,
    refusals: AtomicU64,
    overloads: AtomicU64,
    /// Bytes of the puts that this adapter has sent, and not yet applied.
    pub in_flight: AtomicU64,
}

impl PartitionTableInForce {
    /// The table of a store. `value` is that of the table's key, with the revision that wrote it.
    pub fn of_store(
        value: Option<(Revision, &[u8])>,
        is_kubernetes: bool,
        defaults: PartitionQuotaDefaults,
        earlier: Option<&PartitionTableInForce>,
    ) -> Option<PartitionTableInForce> {
        let (table, origin) = match value
            .map(|(revision, text)| (revision, PartitionTable::parse(text)))
        {
            Some((revision, Ok(table))) => (table, PartitionTableOrigin::Key(revision)),
            Some((_, Err(invalid))) => (
                PartitionTable::built_in(),
                PartitionTableOrigin::Invalid(invalid),
            ),
            None if is_kubernetes => (PartitionTable::built_in(), PartitionTableOrigin::BuiltIn),
            None => return None,
        };
        PartitionTableInForce::new(table, origin, defaults, earlier)
    }

    /// Returns `None` for the empty table. All sizes are 0 until they are measured. `earlier` is
    /// the table that this one replaces.
    pub fn new(
        mut table: PartitionTable,
        origin: PartitionTableOrigin,
        defaults: PartitionQuotaDefaults,
        earlier: Option<&PartitionTableInForce>,
    ) -> Option<PartitionTableInForce> {
        if table.partitions.is_empty() {
            table = PartitionTable {
                tier: Some(table.tier?),
                ..PartitionTable::built_in()
            };
        }
        let default_quota = table.tier.map(|tier| tier.bytes).or(defaults.quota);
        let quota =
            |definition: &PartitionDefinition| match (definition.quota, defaults.file_system_bytes)
            {
                (PartitionQuota::Bytes(bytes), _) => Some(bytes),
                _ if definition.name == SYSTEM => {
                    default_quota.map(|quota| quota.max(SYSTEM_QUOTA_MIN))
                }
                // The store is often on a tmpfs that is smaller than the quota, and events must not
                // be able to fill it.
                (_, Some(total)) if definition.name == EVENTS => {
                    Some(default_quota.unwrap_or(u64::MAX).min(total / 4))
                }
                _ => default_quota,
            };
        let fixed = |name: &str, is_essential| PartitionDefinition {
            name: name.into(),
            quota: PartitionQuota::Default,
            is_essential,
            prefixes: Vec::new(),
        };
        let system = fixed(SYSTEM, true);
        let other = fixed(OTHER, false);
        let other = table
            .partitions
            .iter()
            .find(|it| it.name == OTHER)
            .unwrap_or(&other);
        let named = table.partitions.iter().filter(|it| it.name != OTHER);
        let definitions: Vec<&PartitionDefinition> =
            [&system].into_iter().chain(named).chain([other]).collect();

        let prefixes = (0..)
            .zip(&definitions)
            .flat_map(|(i, it)| it.prefixes.iter().map(move |it| (it.as_str(), i)));
        let lookup = PartitionRangeMap::new(
            prefixes.collect(),
            &[(TABLE_KEY, 0), (COMPACTOR_KEY, 0)],
            definitions.len() - 1,
        );
        let counters: BTreeMap<&str, &Arc<PartitionWriteCounters>> = earlier
            .into_iter()
            .flat_map(PartitionTableInForce::all)
            .map(|it| (&*it.name, &it.counters))
            .collect();
        let partition = |definition: &PartitionDefinition| Partition {
            name: definition.name.as_str().into(),
            quota: quota(definition),
            is_essential: definition.is_essential,
            prefixes: definition.prefixes.clone(),
            spans: Vec::new(),
            size: Mutex::default(),
            counters: counters
                .get(definition.name.as_str())
                .copied()
                .cloned()
                .unwrap_or_default(),
        };
        let mut partitions: Vec<Partition> = definitions.into_iter().map(partition).collect();
        lookup
            .spans()
            .for_each(|(span, owner)| partitions[owner].spans.push(span));
        Some(PartitionTableInForce {
            table,
            origin,
            default_quota,
            partitions,
            lookup,
        })
    }

    /// `system`, the table's partitions in its order, and `other`.
    pub fn all(&self) -> &[Partition] {
        &self.partitions
    }

    /// The one quota that etcd's tools compare with `bytes`, the size of the whole store. `None`:
    /// no limit.
    ///
    /// It is the size at which the fullest partition would be full if all partitions grew alike. So
    /// the ratio of size and quota is that of the fullest partition, and reaches 1 when writes are
    /// refused. `events` does not count, because Kubernetes works without new events.
    pub fn reported_quota(&self, bytes: u64) -> Option<u64> {
        let full_at = |partition: &Partition| {
            let product = u128::from(bytes) * u128::from(partition.quota?);
            let full_at = product.checked_div(u128::from(partition.size().bytes))?;
            Some(u64::try_from(full_at).unwrap_or(u64::MAX).max(1))
        };
        let counted = self.partitions.iter().filter(|it| &*it.name != EVENTS);
        counted.filter_map(full_at).chain(self.total_quota()).min()
    }

    /// The sum of all quotas. `None`: no limit.
    fn total_quota(&self) -> Option<u64> {
        self.partitions.iter().try_fold(0u64, |sum, partition| {
            Some(sum.saturating_add(partition.quota?))
        })
    }

    pub fn system(&self) -> &Partition {
        &self.partitions[0]
    }

    pub fn of_key(&self, key: &[u8]) -> &Partition {
        &self.partitions[self.lookup.owner(key)]
    }

    /// The partition whose share of the write path a command uses, and whose writes it counts
    /// among: the first one that it writes to. A partition that is not essential is preferred, so
    /// that an essential key in a Txn gains the other keys nothing. A Txn that writes nothing
    /// belongs to `other`, and a command without a key to `system`.
    pub fn of_command(&self, command: &Command) -> &Partition {
        let mut found: Option<&Partition> = None;
        writes(command, &mut |write| {
            let partition = self.of_key(write.key());
            if found.is_none_or(|found| found.is_essential && !partition.is_essential) {
                found = Some(partition);
            }
        });
        let keyless = if matches!(command, Command::Txn(_)) {
            self.partitions.len() - 1
        } else {
            0
        };
        found.unwrap_or(&self.partitions[keyless])
    }
}

impl Partition {
    pub fn size(&self) -> PartitionSize {
        *self.size.lock()
    }

    pub fn set_size(&self, size: PartitionSize) {
        *self.size.lock() = size;
    }

    /// Whether it has reached its quota, and refuses to create keys.
    pub fn is_full(&self) -> bool {
        self.quota.is_some_and(|quota| self.size().bytes >= quota)
    }

    /// Whether it is full, and most of it is history, which only a compaction frees.
    pub fn is_full_of_history(&self) -> bool {
        let size = self.size();
        self.quota.is_some_and(|quota| size.bytes >= quota) && size.history_bytes > size.bytes / 2
    }

    /// Puts, deletes and Txns that went through this adapter and were applied.
    pub fn writes(&self) -> u64 {
        self.counters.writes.load(Ordering::Relaxed)
    }

    /// Commands that this adapter refused because the partition was full.
    pub fn refusals(&self) -> u64 {
        self.counters.refusals.load(Ordering::Relaxed)
    }

    /// Commands that this adapter refused because too many waited for the partition's share of the
    /// write path.
    pub fn overloads(&self) -> u64 {
        self.counters.overloads.load(Ordering::Relaxed)
    }

    pub fn count_overload(&self) {
        self.counters.overloads.fetch_add(1, Ordering::Relaxed);
    }

    pub fn count_write(&self) {
        self.counters.writes.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_refusal(&self) {
        self.counters.refusals.fetch_add(1, Ordering::Relaxed);
    }
}

/// An operation that changes keys.
#[derive(Clone, Copy)]
pub enum WriteOp<'a> {
    Put(&'a Put),
    Delete(&'a DeleteRange),
}

impl<'a> WriteOp<'a> {
    /// The key, or the first key of the range.
    pub fn key(self) -> &'a [u8] {
        match self {
            WriteOp::Put(put) => &put.key,
            WriteOp::Delete(delete) => &delete.key,
        }
    }
}

/// Visits every write that a command may make: those of both branches of a Txn, and of nested Txns.
pub fn writes<'a>(command: &'a Command, visitor: &mut dyn FnMut(WriteOp<'a>)) {
    fn of_txn<'a>(txn: &'a Txn, visitor: &mut dyn FnMut(WriteOp<'a>)) {
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Put(put) => visitor(WriteOp::Put(put)),
                Op::DeleteRange(delete) => visitor(WriteOp::Delete(delete)),
                Op::Txn(txn) => of_txn(txn, visitor),
                Op::Range(_) | Op::Empty => {}
            }
        }
    }
    match command {
        Command::Put(put) => visitor(WriteOp::Put(put)),
        Command::DeleteRange(delete) => visitor(WriteOp::Delete(delete)),
        Command::Txn(txn) => of_txn(txn, visitor),
        _ => {}
    }
}
