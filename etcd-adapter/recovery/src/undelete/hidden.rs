//! Infers where the deletion of an encrypted object began.
//!
//! Kubernetes deletes a namespace, a CRD, a claim or a volume in steps. The first step gives the
//! object a deletion time, and an object that comes back with one is deleted again. Encryption hides
//! that time, so the first step looks like any other change. What follows gives it away:
//!
//! - A claim or a volume is gone soon after its last change.
//! - A namespace or a CRD may change several times, and its contents are deleted soon after the first
//!   of these changes. So the deletion began with the last series of changes that was followed by
//!   deletions of its contents, or by its own.
//! - Only its own deletion takes the objects that every namespace has. Later changes do not count
//!   then, however long the namespace hangs.
//!
//! This can be wrong, so a plan still names these objects as unsure. Any other object is deleted in
//! steps only if it has a finalizer, and its last change may as well be a wanted one. That version
//! comes back, and the plan names it as unsure if it was written shortly before the deletion.

use std::collections::BTreeMap;

use bytes::Bytes;
use etcd_replica::env::KeyChange;
use etcd_state::mvcc::Key;

use super::history::{ChangeKind, LONGEST_MS, QUIET_MS};
use super::keys::{KeySelection, KeyVersion};
use crate::archive::moment::RestoreEnd;

/// Has entries only for selected keys that exist.
#[derive(Default)]
pub(super) struct ObjectDeletionStartFinder {
    suspects: BTreeMap<Bytes, Suspect>,
    /// When each encrypted key was last changed.
    changed_ms: BTreeMap<Key, u64>,
}

/// An encrypted object that has changed.
struct Suspect {
    /// The first change of its last series.
    series: RestoreEnd,
    /// The time of its last change.
    changed_ms: u64,
    /// Whether a further change may belong to that series.
    is_series_open: bool,
    /// The last series that was followed by deletions of its contents.
    followed: Option<RestoreEnd>,
    /// Whether these deletions prove that it is being deleted.
    is_certain: bool,
}

impl ObjectDeletionStartFinder {
    /// Takes each change of an encrypted key, also those before the moment. Returns whether it is a
    /// deletion that closely follows a change.
    pub fn follows_change(&mut self, change: &KeyChange<'_>) -> bool {
        let key = &change.row.key;
        if !change.row.is_tombstone() {
            self.changed_ms.insert(key.clone(), change.time_ms);
            return false;
        }
        let changed_ms = self.changed_ms.remove(key);
        changed_ms.is_some_and(|it| it.abs_diff(change.time_ms) <= LONGEST_MS)
    }

    /// Takes each change of the selection. If it ends a hidden deletion, returns where that began.
    pub fn on_change(
        &mut self,
        selection: &KeySelection,
        change: &KeyChange<'_>,
        kind: ChangeKind,
        item: &KeyVersion,
    ) -> Option<RestoreEnd> {
        let key = &change.row.key[..];
        for container in selection.containers_of(key) {
            match (self.suspects.get_mut(&container), kind) {
                (Some(suspect), ChangeKind::Created) => suspect.on_content_created(),
                (Some(suspect), ChangeKind::Deleted) => {
                    suspect
                        .on_content_deleted(change.time_ms, selection.is_in_every_namespace(key));
                }
                _ => {}
            }
        }
        match kind {
            ChangeKind::Changed if selection.may_hide_deletion(key, item) => {
                self.on_own_change(change, selection.is_container(key));
                None
            }
            ChangeKind::Deleted => {
                let suspect = self.suspects.remove(key)?;
                suspect.followed.or(suspect.recent_series(change.time_ms))
            }
            ChangeKind::Created | ChangeKind::Changed | ChangeKind::Deleting => None,
        }
    }

    fn on_own_change(&mut self, change: &KeyChange<'_>, is_container: bool) {
        let time_ms = change.time_ms;
        let here = RestoreEnd {
            until: change.position,
            time_ms: Some(time_ms),
        };
        let key = Bytes::copy_from_slice(&change.row.key);
        let suspect = self.suspects.entry(key).or_insert(Suspect {
            series: here,
            changed_ms: time_ms,
            is_series_open: false,
            followed: None,
            is_certain: false,
        });
        if !suspect.is_series_open || suspect.changed_ms.abs_diff(time_ms) > QUIET_MS {
            suspect.series = here;
            if !suspect.is_certain {
                suspect.followed = None;
            }
        }
        suspect.changed_ms = time_ms;
        suspect.is_series_open = is_container;
    }
}

impl Suspect {
    /// The last series of changes, unless it is too old to have caused a deletion at this time.
    fn recent_series(&self, time_ms: u64) -> Option<RestoreEnd> {
        let is_recent = self.changed_ms.abs_diff(time_ms) <= LONGEST_MS;
        is_recent.then_some(self.series)
    }

    /// Kubernetes creates nothing in a container that is being deleted, except in the moment that
    /// its API servers need to learn of that. So the last series stays a suspect, but ends.
    fn on_content_created(&mut self) {
        self.is_series_open = false;
        self.followed = None;
        self.is_certain = false;
    }

    fn on_content_deleted(&mut self, time_ms: u64, is_proof: bool) {
        if !self.is_certain {
            self.followed = self.recent_series(time_ms).or(self.followed);
            self.is_certain = is_proof && self.followed.is_some();
        }
    }
}
