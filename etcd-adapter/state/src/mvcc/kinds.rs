//! Refuses requests that were sent to the wrong store, because an API server's override for an
//! [`ObjectKind`] is missing or swapped.
//!
//! Such a read must never return an empty list, on which kubelets would stop every pod. Such a
//! write must never be accepted, because the other API servers would not see it.
//!
//! | Store | Refused |
//! |---|---|
//! | with a kind's marker | whatever begins inside the kind's prefix |
//! | with a kind's label | whatever an API server sends for another resource |
//! | with either | enabling authentication, which would leave the other stores open |
//! | any | a put or delete of a marker or label |
//!
//! So a journal has the same markers and label from its first state to its end.

use std::collections::BTreeSet;

use super::state::MvccState;
use super::types::{CommandRefusal, Version};
use crate::command::{AuthCommand, Command, DeleteRange, Op, Put, Txn};
use crate::kind::{ObjectKind, range_contains};

/// All markers and labels begin with this.
const OWN_PREFIX: &[u8] = b"/etcd-adapter/";
/// The key that an API server's health probes read in each of its stores.
const HEALTH_KEY: &[u8] = b"/registry/health";

/// The live markers and labels. The index keeps them up to date, so that a command needs no lookup
/// for them.
#[derive(Clone, Debug, Default)]
pub(super) struct KindMarkersAndLabels {
    markers: BTreeSet<ObjectKind>,
    labels: BTreeSet<ObjectKind>,
}

impl KindMarkersAndLabels {
    /// Call this with each key's newest version.
    pub fn on_version(&mut self, key: &[u8], version: &Version) {
        if !key.starts_with(OWN_PREFIX) {
            return;
        }
        for kind in ObjectKind::ALL {
            if key == kind.marker_key().as_bytes() {
                self.markers.remove(&kind);
                if !version.is_tombstone() {
                    self.markers.insert(kind);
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
        let markers = self.markers.iter().map(|kind| kind.marker_key());
        markers.chain(self.labels.iter().map(|kind| kind.label_key()))
    }
}

impl MvccState {
    /// The kinds that this store lacks, because a split has moved them.
    pub fn moved(&self) -> &BTreeSet<ObjectKind> {
        &self.index.kind_keys().markers
    }

    /// The kind whose store this is. `None` for a main store.
    pub fn label(&self) -> Option<ObjectKind> {
        self.index.kind_keys().labels.first().copied()
    }

    /// Whether the store has a marker or a label. Without one, it refuses no read and no watch.
    pub fn is_split(&self) -> bool {
        self.label().is_some() || !self.moved().is_empty()
    }

    /// Checks that a read or a watch of these keys belongs in this store.
    pub fn check_place(&self, key: &[u8], range_end: &[u8]) -> Result<(), CommandRefusal> {
        if let Some(kind) = self.label()
            && is_of_other_resource(kind, key, range_end)
        {
            return Err(CommandRefusal::OtherKind(kind));
        }
        for &kind in self.moved() {
            if key.starts_with(kind.prefix().as_bytes()) {
                return Err(CommandRefusal::Moved(kind));
            }
        }
        Ok(())
    }

    /// Like [`MvccState::check_place`], for all comparisons and operations in both branches of a
    /// Txn.
    pub fn check_txn_place(&self, txn: &Txn) -> Result<(), CommandRefusal> {
        for compare in &txn.compare {
            self.check_place(&compare.key, &compare.range_end)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Range(range) => self.check_place(&range.key, &range.range_end)?,
                Op::Put(put) => self.check_put_place(put)?,
                Op::DeleteRange(delete) => self.check_delete_place(delete)?,
                Op::Txn(nested) => self.check_txn_place(nested)?,
                Op::Empty => {}
            }
        }
        Ok(())
    }

    /// Like [`MvccState::check_place`], for a whole command.
    pub fn check_command_place(&self, command: &Command) -> Result<(), CommandRefusal> {
        match command {
            Command::Put(put) => self.check_put_place(put),
            Command::DeleteRange(delete) => self.check_delete_place(delete),
            Command::Txn(txn) => self.check_txn_place(txn),
            Command::Auth(AuthCommand::Enable) if self.is_split() => {
                Err(CommandRefusal::AuthOfPart)
            }
            _ => Ok(()),
        }
    }

    fn check_put_place(&self, put: &Put) -> Result<(), CommandRefusal> {
        if let Some(key) = marker_or_label(&put.key) {
            return Err(CommandRefusal::KindKey(key));
        }
        self.check_place(&put.key, b"")
    }

    fn check_delete_place(&self, delete: &DeleteRange) -> Result<(), CommandRefusal> {
        let DeleteRange { key, range_end, .. } = delete;
        for live in self.index.kind_keys().live() {
            if range_contains(key, range_end, live.as_bytes()) {
                return Err(CommandRefusal::KindKey(live));
            }
        }
        self.check_place(key, range_end)
    }
}

fn marker_or_label(key: &[u8]) -> Option<&'static str> {
    if !key.starts_with(OWN_PREFIX) {
        return None;
    }
    let all = ObjectKind::ALL.into_iter();
    all.flat_map(|kind| [kind.marker_key(), kind.label_key()])
        .find(|own| own.as_bytes() == key)
}

/// Whether an API server would send this range for another resource than `kind`.
///
/// The keys of all resources begin with a slash. They need not begin with `/registry/`, and an API
/// server with another `--etcd-prefix` must not get an empty list either. Beside the kind's own
/// keys, an API server sends three: `compact_rev_key`, [`HEALTH_KEY`], and the prefix without its
/// last slash, which it reads to learn the revision. It never sends a range without an end.
fn is_of_other_resource(kind: ObjectKind, key: &[u8], range_end: &[u8]) -> bool {
    let is_allowed = kind.overlaps(key, range_end)
        || !key.starts_with(b"/")
        || key == HEALTH_KEY
        || key == kind.prefix().trim_end_matches('/').as_bytes()
        || key.starts_with(OWN_PREFIX)
        || range_end == b"\0";
    !is_allowed
}
