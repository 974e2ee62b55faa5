//! Which of the old keys an undelete may bring back.
//!
//! Kubernetes carries out one deletion in many steps, and its garbage collector can take hours. So
//! these consequences are not taken from the history. They follow from the state at the moment.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::keys::{KeySelection, KeyVersion, VersionByKey};
use super::plan::OwnerLookup;

pub(super) enum DeletedKeys {
    Keys(BTreeSet<Bytes>),
    /// The source has only one state, so any key that is missing now may be meant.
    Unknown,
}

impl DeletedKeys {
    /// These `keys`, and the old keys that Kubernetes deletes because of them: the contents of
    /// namespaces and CRDs, and the objects that have lost all their owners.
    pub fn with_consequences(
        selection: &KeySelection,
        old: &VersionByKey,
        mut keys: BTreeSet<Bytes>,
    ) -> DeletedKeys {
        let owners = OwnerLookup::among(selection, old);
        let follows = |key: &Bytes, item: &KeyVersion, keys: &BTreeSet<Bytes>| {
            let found = owners.of(key, item);
            let lost = found.into_iter().filter(|it| keys.contains(*it)).count();
            let is_orphan = lost > 0 && lost >= item.owners().len();
            is_orphan || selection.containers_of(key).any(|it| keys.contains(&it))
        };
        loop {
            let count = keys.len();
            for (key, item) in old {
                if !keys.contains(key) && follows(key, item, &keys) {
                    keys.insert(key.clone());
                }
            }
            if keys.len() == count {
                break;
            }
        }
        // A moment inside the deletion of a namespace or a CRD is too late. The plan refuses
        // it when it meets that key.
        let begun_earlier: Vec<Bytes> = keys
            .iter()
            .flat_map(|key| selection.containers_of(key))
            .filter(|key| old.get(key).is_some_and(KeyVersion::is_deleting))
            .collect();
        keys.extend(begun_earlier);
        DeletedKeys::Keys(keys)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            DeletedKeys::Keys(keys) => keys.contains(key),
            DeletedKeys::Unknown => true,
        }
    }
}
