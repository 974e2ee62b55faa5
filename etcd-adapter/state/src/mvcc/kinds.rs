//! Refuses requests that were sent to the wrong store, because an API server's override for a
//! [`Kind`] is missing or swapped.
//!
//! Such a read must never return an empty list, on which kubelets would stop every pod. Such a
//! write must never be accepted, because the other API servers would not see it. Apply checks each
//! command at its position, so a write that is in flight during a split either comes before the
//! fence, and is copied, or is refused.
//!
//! | Store | Refused |
//! |---|---|
//! | with a kind's fence | whatever begins inside the kind's prefix; wider ranges while keys of the kind remain |
//! | with a kind's label | whatever an API server sends for another resource |
//! | any | a put or delete of a fence or label, unless it is a deliberate compare-and-set |
//!
//! A Txn that puts a fence passes that fence, which is how a split deletes the old keys. The end of
//! a lease deletes its keys in any case.

use std::collections::{BTreeMap, BTreeSet};

use super::key_range::KeyRange;
use super::state::State;
use super::types::{Refusal, Revision, Version};
use crate::command::{Command, DeleteRange, Op, Put, Txn};
use crate::kind::{Kind, range_contains};

/// All fences and labels begin with this.
const OWN_PREFIX: &[u8] = b"/etcd-adapter/";
/// The key that an API server's health probes read in each of its stores.
const HEALTH_KEY: &[u8] = b"/registry/health";

/// The live fences and labels. The index keeps them up to date, so that a command needs no lookup
/// for them.
#[derive(Clone, Debug, Default)]
pub(super) struct KindKeys {
    /// Each fence, with the revision that last put it.
    fences: BTreeMap<Kind, Revision>,
    labels: BTreeSet<Kind>,
}

impl KindKeys {
    /// Call this with each key's newest version.
    pub fn on_version(&mut self, key: &[u8], version: &Version) {
        if !key.starts_with(OWN_PREFIX) {
            return;
        }
        for kind in Kind::ALL {
            if key == kind.fence_key().as_bytes() {
                self.fences.remove(&kind);
                if !version.is_tombstone() {
                    self.fences.insert(kind, version.at.main);
                }
            } else if key == kind.label_key().as_bytes() {
                self.labels.remove(&kind);
                if !version.is_tombstone() {
                    self.labels.insert(kind);
                }
            }
        }
    }

    fn live(&self) -> impl Iterator<Item = &'static str> {
        let fences = self.fences.keys().map(|kind| kind.fence_key());
        fences.chain(self.labels.iter().map(|kind| kind.label_key()))
    }
}

impl State {
    /// Whether this kind has left this store.
    pub fn is_fenced(&self, kind: Kind) -> bool {
        self.index.kind_keys().fences.contains_key(&kind)
    }

    /// The kind whose store this is. `None` for a main store.
    pub fn label(&self) -> Option<Kind> {
        self.index.kind_keys().labels.first().copied()
    }

    /// Whether the store has a fence or a label. Without one, it refuses no read and no watch.
    pub fn is_split(&self) -> bool {
        self.label().is_some() || !self.index.kind_keys().fences.is_empty()
    }

    /// Checks that a read or a watch of these keys belongs in this store.
    pub fn check_place(&self, key: &[u8], range_end: &[u8]) -> Result<(), Refusal> {
        self.check_keys(key, range_end, None)
    }

    /// Like [`State::check_place`], for all comparisons and operations in both branches of a Txn.
    pub fn check_txn_place(&self, txn: &Txn) -> Result<(), Refusal> {
        self.check_part(txn, txn)
    }

    /// The lowest revision at which a watch of these keys may begin. The history before it has the
    /// deletions of a split, which a watcher would mistake for deletions of the objects.
    pub fn watchable_from(&self, key: &[u8], range_end: &[u8]) -> Revision {
        let fences = self.index.kind_keys().fences.iter();
        let met = fences.filter(|(kind, _)| kind.overlaps(key, range_end));
        met.map(|(_, revision)| revision + 1).max().unwrap_or(0)
    }

    /// Like [`State::check_place`], for all keys of a command.
    pub fn check_command_place(&self, command: &Command) -> Result<(), Refusal> {
        match command {
            Command::Put(put) => self.check_put_place(put, None),
            Command::DeleteRange(delete) => self.check_delete_place(delete, None),
            Command::Txn(txn) => self.check_txn_place(txn),
            _ => Ok(()),
        }
    }

    /// `part` is `whole`, or a Txn that is nested in it.
    fn check_part(&self, part: &Txn, whole: &Txn) -> Result<(), Refusal> {
        for compare in &part.compare {
            self.check_keys(&compare.key, &compare.range_end, Some(whole))?;
        }
        for op in part.success.iter().chain(&part.failure) {
            match op {
                Op::Range(range) => self.check_keys(&range.key, &range.range_end, Some(whole))?,
                Op::Put(put) => self.check_put_place(put, Some(whole))?,
                Op::DeleteRange(delete) => self.check_delete_place(delete, Some(whole))?,
                Op::Txn(nested) => self.check_part(nested, whole)?,
                Op::Empty => {}
            }
        }
        Ok(())
    }

    fn check_put_place(&self, put: &Put, txn: Option<&Txn>) -> Result<(), Refusal> {
        // A fence or label with a lease would vanish when the lease ends.
        if let Some(key) = fence_or_label(&put.key)
            && (put.lease != 0 || !compares(txn, key))
        {
            return Err(Refusal::KindKey(key));
        }
        self.check_keys(&put.key, b"", txn)
    }

    fn check_delete_place(&self, delete: &DeleteRange, txn: Option<&Txn>) -> Result<(), Refusal> {
        let DeleteRange { key, range_end, .. } = delete;
        for live in self.index.kind_keys().live() {
            if range_contains(key, range_end, live.as_bytes())
                && !(range_end.is_empty() && compares(txn, live))
            {
                return Err(Refusal::KindKey(live));
            }
        }
        self.check_keys(key, range_end, txn)
    }

    fn check_keys(&self, key: &[u8], range_end: &[u8], txn: Option<&Txn>) -> Result<(), Refusal> {
        if let Some(kind) = self.label()
            && is_of_other_resource(kind, key, range_end)
        {
            return Err(Refusal::OtherKind(kind));
        }
        for &kind in self.index.kind_keys().fences.keys() {
            if !kind.overlaps(key, range_end) || puts(txn, kind.fence_key()) {
                continue;
            }
            if key.starts_with(kind.prefix().as_bytes()) {
                return Err(Refusal::Moved(kind));
            }
            let all = KeyRange::new(kind.prefix().into(), kind.prefix_end().into());
            if self.index.live_in(&all).keys > 0 {
                return Err(Refusal::Moving(kind));
            }
        }
        Ok(())
    }
}

fn fence_or_label(key: &[u8]) -> Option<&'static str> {
    if !key.starts_with(OWN_PREFIX) {
        return None;
    }
    let all = Kind::ALL.into_iter();
    all.flat_map(|kind| [kind.fence_key(), kind.label_key()])
        .find(|own| own.as_bytes() == key)
}

/// Whether the Txn has a comparison of exactly this key.
fn compares(txn: Option<&Txn>, key: &str) -> bool {
    let mut all = txn.into_iter().flat_map(|txn| &txn.compare);
    all.any(|compare| compare.key == key.as_bytes() && compare.range_end.is_empty())
}

/// Whether the Txn puts this key if its comparisons hold.
fn puts(txn: Option<&Txn>, key: &str) -> bool {
    let mut all = txn.into_iter().flat_map(|txn| &txn.success);
    all.any(|op| matches!(op, Op::Put(put) if put.key == key.as_bytes()))
}

/// Whether an API server would send this range for another resource than `kind`.
///
/// The keys of all resources begin with a slash. They need not begin with `/registry/`, and an API
/// server with another `--etcd-prefix` must not get an empty list either. Beside the kind's own
/// keys, an API server sends three: `compact_rev_key`, [`HEALTH_KEY`], and the prefix without its
/// last slash, which it reads to learn the revision. It never sends a range without an end.
fn is_of_other_resource(kind: Kind, key: &[u8], range_end: &[u8]) -> bool {
    let is_allowed = kind.overlaps(key, range_end)
        || !key.starts_with(b"/")
        || key == HEALTH_KEY
        || key == kind.prefix().trim_end_matches('/').as_bytes()
        || key.starts_with(OWN_PREFIX)
        || range_end == b"\0";
    !is_allowed
}
