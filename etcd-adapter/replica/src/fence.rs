//! The value of a fence: the key by which the main store says that a kind has a journal of its own.
//!
//! Apply needs only the fence's presence. Its value is for the operator's commands, which find the
//! kind's journal through it.

use std::collections::BTreeMap;

use etcd_state::kind::Kind;
use etcd_state::mvcc::{At, Revision, State};
use serde::{Deserialize, Serialize};

use crate::store::{Store, StoreError};
use crate::view::View;

/// A read with this metadata key, whatever its value, passes all fences and labels. A split reads
/// the old keys in this way.
pub const PAST_FENCE_METADATA: &str = "adapter-past-fence";

/// Where a kind has gone. The key holds it as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The name of the kind's journal.
    pub journal: String,
    /// The lineage of that journal, which a restore keeps.
    pub lineage: u64,
    /// The addresses of that journal's nodes. Empty if they are the nodes of the main journal.
    pub nodes: Vec<String>,
    /// Whether the journal was published. From then on, it has the only copy of the kind.
    pub is_done: bool,
}

impl Fence {
    /// The fences of a store. A value that is no fence gives the default, which names no journal.
    pub fn all(state: &State, store: &Store) -> Result<BTreeMap<Kind, Fence>, StoreError> {
        Fence::at(state, store, state.revision())
    }

    /// The fences of a running adapter, whose index may be ahead of its store.
    pub fn published(view: &View) -> Result<BTreeMap<Kind, Fence>, StoreError> {
        // The lock keeps a compaction from dropping a row before it is read.
        view.with_state(|state| Fence::at(state, view.store(), view.revision()))
    }

    /// Reads the fences of a [`Summary`](crate::summary::Summary), which names the kinds.
    pub fn by_kind(named: &BTreeMap<String, Fence>) -> BTreeMap<Kind, Fence> {
        let with_fence = |kind: Kind| Some((kind, named.get(kind.name())?.clone()));
        Kind::ALL.into_iter().filter_map(with_fence).collect()
    }

    fn at(
        state: &State,
        store: &Store,
        revision: Revision,
    ) -> Result<BTreeMap<Kind, Fence>, StoreError> {
        let now = At::end_of(revision);
        let mut fences = BTreeMap::new();
        for kind in Kind::ALL {
            let version = state.index().at(kind.fence_key().as_bytes(), now);
            let Some(version) = version.filter(|version| !version.is_tombstone()) else {
                continue;
            };
            for row in store.rows(&[version.at])? {
                fences.insert(kind, Fence::parse(&row.value).unwrap_or_default());
            }
        }
        Ok(fences)
    }

    pub fn parse(value: &[u8]) -> Option<Fence> {
        serde_json::from_slice(value).ok()
    }

    pub fn to_value(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a fence has only texts and numbers")
    }
}
