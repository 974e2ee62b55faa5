//! The tree of all states that a world has shown.
//!
//! Each write creates a key of its own, and no key is ever changed. So a state is a chain of
//! writes, and all states of a world form a tree, which branches wherever a restore or a recovery
//! went back.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

/// A restore raises the revision above this value. The revisions below it belong to clusters that
/// began empty.
const RAISED: i64 = 1_000_000_000;

/// The keys of a cluster at one revision.
pub struct State {
    /// The cluster id that clients see.
    pub cluster: u64,
    pub revision: i64,
    /// The revision at which each key was written.
    pub keys: BTreeMap<Bytes, i64>,
}

/// A revision, with its cluster id if it is below [`RAISED`], and otherwise with 0. Every cluster
/// that begins empty counts from 1, and clients can tell such clusters apart by their ids. Raised
/// revisions must be unique everywhere.
type Revision = (u64, i64);

#[derive(Default)]
pub struct States {
    /// Whether a second cluster may begin empty. If not, all revisions must be unique everywhere.
    may_begin_anew: bool,
    /// The keys of all writes that a client has sent.
    pub sent: BTreeSet<Bytes>,
    /// The revisions with which each write was seen.
    pub revisions: BTreeMap<Bytes, BTreeSet<Revision>>,
    /// The write at each revision that was seen. `None` for a revision at which a cluster began or
    /// was restored.
    written: BTreeMap<Revision, Option<Bytes>>,
    /// The last write before each revision that was seen in a state.
    previous: BTreeMap<Revision, Option<Bytes>>,
}

impl States {
    pub fn new(may_begin_anew: bool) -> States {
        States {
            may_begin_anew,
            ..States::default()
        }
    }

    pub fn forget_meanings(&mut self) {
        (self.revisions, self.written, self.previous) = Default::default();
    }

    /// Records which write has this revision.
    pub fn name(
        &mut self,
        cluster: u64,
        revision: i64,
        key: Option<&Bytes>,
    ) -> Result<Revision, String> {
        let at = (
            if self.may_begin_anew && revision < RAISED {
                cluster
            } else {
                0
            },
            revision,
        );
        let known = self.written.entry(at).or_insert_with(|| key.cloned());
        if known.as_ref() != key {
            return Err(format!(
                "revision {revision} has two meanings: the write {key:?}, and {known:?}"
            ));
        }
        if let Some(key) = key {
            if !self.sent.contains(key) {
                return Err(format!("the write {key:?} never happened"));
            }
            self.revisions.entry(key.clone()).or_default().insert(at);
        }
        Ok(at)
    }

    /// Checks that a state is a chain in the tree, and adds it.
    pub fn add_chain(&mut self, state: &State) -> Result<(), String> {
        let mut chain: Vec<(i64, Option<&Bytes>)> = state
            .keys
            .iter()
            .map(|(key, at)| (*at, Some(key)))
            .collect();
        chain.sort_unstable();
        if chain.last().is_none_or(|(last, _)| *last != state.revision) {
            chain.push((state.revision, None));
        }
        // A restore without `--replace` gives the old writes a new cluster id, so go by the first
        // write.
        let first = chain[0]
            .1
            .and_then(|key| self.revisions.get(key)?.iter().find(|(_, at)| *at < RAISED));
        let cluster = first.map_or(state.cluster, |(cluster, _)| *cluster);
        let mut previous: Option<&Bytes> = None;
        for (revision, key) in chain {
            let at = self.name(cluster, revision, key)?;
            let known = self.previous.entry(at).or_insert_with(|| previous.cloned());
            if known.as_ref() != previous {
                return Err(format!(
                    "revision {revision} has two meanings: it follows {previous:?}, and {known:?}"
                ));
            }
            previous = key;
        }
        Ok(())
    }
}
