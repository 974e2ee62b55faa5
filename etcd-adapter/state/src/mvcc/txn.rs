//! Works out the effects of puts, deletes and Txns. This reads the index but leaves it unchanged.
//!
//! [`DraftChanges`] collects the changes of one command. Only later operations of the same Txn see
//! these changes. As in etcd, everything that can refuse a Txn is checked against the state
//! *before* the Txn: whether the leases of puts exist, whether the keys of puts with `ignore_value`
//! exist, and whether the revisions of ranges are readable. The comparisons of nested Txns see that
//! earlier state too.
//!
//! A key may change twice in one revision. etcd normally refuses a Txn that writes a key twice, but
//! its check misses some cases with nested Txns.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use super::compare::ComparisonScan;
use super::key_range::KeyRange;
use super::state::MvccState;
use super::types::{
    CommandRefusal, Key, OpAnswer, OpResult, Revision, Row, TxnAnswer, ValueLost, ValueReader,
    Version, VersionId,
};
use crate::command::{Compare, DeleteRange, Op, Put, Range, Txn};

/// Number of keys that a comparison visits before it fetches their values from the store in one
/// batch.
const COMPARED_AT_ONCE: usize = 1000;
/// A put's value is copied into its row if it is shorter than this many bytes. Without the copy,
/// the value is a slice of its journal entry, and keeps that whole entry in memory. The adapter
/// holds very many small rows for a while, so they would keep very many entries in memory.
const COPIED_BYTES_MAX: usize = 64 << 10;

/// Why a decision ended early.
#[derive(Debug)]
pub(super) enum DecisionStop {
    Refused(CommandRefusal),
    Lost(ValueLost),
}

impl From<CommandRefusal> for DecisionStop {
    fn from(refusal: CommandRefusal) -> DecisionStop {
        DecisionStop::Refused(refusal)
    }
}

impl From<ValueLost> for DecisionStop {
    fn from(lost: ValueLost) -> DecisionStop {
        DecisionStop::Lost(lost)
    }
}

/// The changes of one command, as far as they are decided.
pub(super) struct DraftChanges<'a> {
    state: &'a MvccState,
    values: &'a dyn ValueReader,
    /// The changes that earlier commands of the same entry made.
    earlier: &'a [Row],
    changes: Vec<Row>,
    /// For each key, the offset of its last change in `changes`. An operation's changes are added
    /// only when the next operation begins, so the map stays empty for a command with a single
    /// operation.
    drafted: BTreeMap<Key, usize>,
    /// How many items at the front of `changes` have been added to `drafted`.
    tracked: usize,
}

impl<'a> DraftChanges<'a> {
    pub fn new(
        state: &'a MvccState,
        values: &'a dyn ValueReader,
        earlier: &'a [Row],
    ) -> DraftChanges<'a> {
        DraftChanges {
            state,
            values,
            earlier,
            changes: Vec::new(),
            drafted: BTreeMap::new(),
            tracked: 0,
        }
    }

    pub fn into_changes(self) -> Vec<Row> {
        self.changes
    }

    /// The revision after the changes drafted so far.
    pub fn revision(&self) -> Revision {
        if self.changes.is_empty() {
            self.state.revision
        } else {
            self.main()
        }
    }

    /// A Put outside of a Txn.
    pub fn put(&mut self, put: &Put) -> Result<Option<VersionId>, DecisionStop> {
        self.check_lease(put.lease)?;
        self.do_put(put)
    }

    pub fn delete_range(&mut self, delete: &DeleteRange) -> (i64, Vec<VersionId>) {
        self.track();
        let range = KeyRange::new(delete.key.clone(), delete.range_end.clone());
        let keys = self.live_keys(&range);
        let deleted = keys.len() as i64;
        let prev = if delete.prev_kv {
            keys.iter().map(|(_, at)| *at).collect()
        } else {
            Vec::new()
        };
        self.changes.reserve(keys.len());
        keys.into_iter().for_each(|(key, _)| self.delete(key));
        (deleted, prev)
    }

    /// Deletes one live key.
    fn delete(&mut self, key: Key) {
        let at = self.next_at();
        self.changes.push(Row {
            at,
            key,
            value: Bytes::new(),
            create: 0,
            version: 0,
            lease: 0,
        });
    }

    /// Deletes these keys in the order given, and skips those that are not live. Each key must be
    /// given only once.
    pub fn delete_keys(&mut self, keys: Vec<Key>) {
        for key in keys {
            if let Some((key, _)) = self.current(&key) {
                self.delete(key);
            }
        }
    }

    pub fn txn(&mut self, txn: &Txn) -> Result<TxnAnswer, DecisionStop> {
        let path = self.compare(txn)?;
        self.check(txn, &path)?;
        self.execute(txn, &path)
    }

    fn track(&mut self) {
        for (i, change) in self.changes.iter().enumerate().skip(self.tracked) {
            self.drafted.insert(change.key.clone(), i);
        }
        self.tracked = self.changes.len();
    }

    fn main(&self) -> Revision {
        self.state.revision + 1
    }

    fn next_at(&self) -> VersionId {
        VersionId {
            main: self.main(),
            sub: self.changes.len() as u32,
        }
    }

    /// Looks up a key as it is after the drafted changes. Returns the key and its version if the
    /// key is live.
    fn current(&self, key: &[u8]) -> Option<(Key, Version)> {
        if let Some((key, i)) = self.drafted.get_key_value(key) {
            let row = &self.changes[*i];
            return (!row.is_tombstone()).then(|| (key.clone(), Version::of(row)));
        }
        self.state
            .index
            .live_version(key)
            .map(|(key, version)| (key.clone(), *version))
    }

    /// The live keys of a range after the drafted changes, in order, with the places of their
    /// versions.
    fn live_keys(&self, range: &KeyRange) -> Vec<(Key, VersionId)> {
        if range.is_single() {
            return self
                .current(range.from())
                .map(|(key, version)| (key, version.at))
                .into_iter()
                .collect();
        }
        let mut keys = Vec::with_capacity(self.state.index.live_in(range).keys as usize);
        self.state.index.walk(
            range,
            VersionId::end_of(self.main()),
            None,
            usize::MAX,
            &mut |key, version| {
                if !self.drafted.contains_key(key) {
                    keys.push((key.clone(), version.at));
                }
                true
            },
        );
        if !self.drafted.is_empty() {
            // Add the keys that this Txn has put. Visit only the part of `drafted` that lies in the
            // range, because `drafted` may hold millions of keys, and this code runs for each
            // delete of the Txn.
            let from = (Bound::Included(&range.from()[..]), Bound::Unbounded);
            let drafted = self
                .drafted
                .range::<[u8], _>(from)
                .take_while(|(key, _)| range.contains(key));
            let rows = drafted
                .map(|(_, i)| &self.changes[*i])
                .filter(|row| !row.is_tombstone());
            keys.extend(rows.map(|row| (row.key.clone(), row.at)));
            keys.sort_by(|a, b| a.0.cmp(&b.0));
        }
        keys
    }

    fn do_put(&mut self, put: &Put) -> Result<Option<VersionId>, DecisionStop> {
        self.track();
        let current = self.current(&put.key);
        if (put.ignore_value || put.ignore_lease) && current.is_none() {
            return Err(CommandRefusal::KeyNotFound.into());
        }
        let (key, old) = match current {
            Some((key, version)) => (key, Some(version)),
            None => (self.own_key(&put.key), None),
        };
        let value = match old {
            Some(old) if put.ignore_value => self.value_at(old.at)?,
            _ if put.value.len() < COPIED_BYTES_MAX => Bytes::copy_from_slice(&put.value),
            _ => put.value.clone(),
        };
        let at = self.next_at();
        self.changes.push(Row {
            at,
            key,
            value,
            create: old.map_or(at.main, |old| old.create),
            version: old.map_or(1, |old| old.version + 1),
            lease: if put.ignore_lease {
                old.map_or(0, |old| old.lease)
            } else {
                put.lease
            },
        });
        Ok(old.map(|old| old.at).filter(|_| put.prev_kv))
    }

    /// Returns an owned `Key` for a put that creates the key. If an earlier operation of this Txn
    /// deleted the key, shares the allocation of that tombstone's key instead of copying.
    fn own_key(&self, key: &Bytes) -> Key {
        match self.drafted.get_key_value(&key[..]) {
            Some((key, _)) => key.clone(),
            None => Key::from(&key[..]),
        }
    }

    fn value_at(&self, at: VersionId) -> Result<Bytes, ValueLost> {
        if let Some(value) = self.value_written_by_entry(at) {
            return Ok(value.clone());
        }
        let mut values = self.values.values(&[at])?;
        values.pop().ok_or_else(|| ValueLost {
            at,
            why: "the store answered with nothing".to_owned(),
        })
    }

    /// The value at `at`, if the current entry wrote that version. Such a value is not in the store
    /// yet.
    fn value_written_by_entry(&self, at: VersionId) -> Option<&Bytes> {
        [&self.changes[..], self.earlier]
            .into_iter()
            .find_map(|changes| {
                let i = changes.binary_search_by_key(&at, |row| row.at).ok()?;
                Some(&changes[i].value)
            })
    }

    fn check_lease(&self, lease: i64) -> Result<(), CommandRefusal> {
        if lease != 0 && !self.state.leases.contains_key(&lease) {
            Err(CommandRefusal::LeaseNotFound)
        } else {
            Ok(())
        }
    }

    /// Decides which branches will run, nested Txns included, before any operation runs.
    fn compare(&self, txn: &Txn) -> Result<Path, DecisionStop> {
        let mut holds = true;
        for compare in &txn.compare {
            if !self.comparison_holds(compare)? {
                holds = false;
                break;
            }
        }
        let mut nested = Vec::new();
        for op in branch(txn, holds) {
            if let Op::Txn(txn) = op {
                nested.push(self.compare(txn)?);
            }
        }
        Ok(Path { holds, nested })
    }

    /// Whether the comparison holds for every key in its range.
    fn comparison_holds(&self, compare: &Compare) -> Result<bool, ValueLost> {
        let mut comparison = ComparisonScan::new(compare, VersionId::end_of(self.state.revision));
        loop {
            let last = comparison.step(&self.state.index, COMPARED_AT_ONCE);
            let mut stored = Vec::new();
            for at in comparison.wanted() {
                match self.value_written_by_entry(at) {
                    Some(value) => comparison.compare_value(value),
                    None => stored.push(at),
                }
            }
            if !stored.is_empty() {
                self.values
                    .for_each_value(&stored, &mut |value| comparison.compare_value(value))?;
            }
            if last || comparison.has_failed() {
                return Ok(comparison.holds());
            }
        }
    }

    /// Checks everything that can refuse the Txn, in the order of its operations. The first failure
    /// is the reason returned.
    fn check(&self, txn: &Txn, path: &Path) -> Result<(), CommandRefusal> {
        let mut nested = path.nested.iter();
        for op in branch(txn, path.holds) {
            match op {
                Op::Put(put) => {
                    self.check_lease(put.lease)?;
                    let exists = || self.state.index.live_version(&put.key).is_some();
                    if (put.ignore_value || put.ignore_lease) && !exists() {
                        return Err(CommandRefusal::KeyNotFound);
                    }
                }
                Op::Range(Range { revision: 0, .. }) => {}
                Op::Range(range) if range.revision > self.state.revision => {
                    return Err(CommandRefusal::FutureRevision);
                }
                Op::Range(range) if range.revision < self.state.compact_revision => {
                    return Err(CommandRefusal::Compacted);
                }
                Op::Txn(txn) => self.check(txn, next(&mut nested))?,
                _ => {}
            }
        }
        Ok(())
    }

    fn execute(&mut self, txn: &Txn, path: &Path) -> Result<TxnAnswer, DecisionStop> {
        let mut nested = path.nested.iter();
        let mut ops = Vec::with_capacity(branch(txn, path.holds).len());
        for op in branch(txn, path.holds) {
            let result = match op {
                Op::Range(range) => OpResult::Range {
                    request: range.clone(),
                    bound: self.bound(range.revision),
                },
                Op::Put(put) => OpResult::Put {
                    prev: self.do_put(put)?,
                },
                Op::DeleteRange(delete) => {
                    let (deleted, prev) = self.delete_range(delete);
                    OpResult::DeleteRange { deleted, prev }
                }
                Op::Txn(txn) => OpResult::Txn(self.execute(txn, next(&mut nested))?),
                Op::Empty => OpResult::Empty,
            };
            ops.push(OpAnswer {
                revision: self.revision(),
                result,
            });
        }
        Ok(TxnAnswer {
            succeeded: path.holds,
            ops,
        })
    }

    /// The last place that a range read inside the Txn can see. The read sees the changes drafted
    /// so far, unless it asks for a specific revision.
    fn bound(&self, revision: Revision) -> VersionId {
        match (revision, self.changes.last()) {
            (1.., _) => VersionId::end_of(revision),
            (_, Some(row)) => row.at,
            (_, None) => VersionId::end_of(self.state.revision),
        }
    }
}

/// Which branch of a Txn runs, and which branches of the Txns nested in it.
struct Path {
    holds: bool,
    nested: Vec<Path>,
}

fn branch(txn: &Txn, holds: bool) -> &[Op] {
    if holds { &txn.success } else { &txn.failure }
}

fn next<'a>(nested: &mut std::slice::Iter<'a, Path>) -> &'a Path {
    nested
        .next()
        .expect("one path for each nested Txn of the branch")
}
