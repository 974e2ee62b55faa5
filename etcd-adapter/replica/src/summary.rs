//! The summary of an adapter's state, by which a recovery chooses among copies.

use std::collections::{BTreeMap, BTreeSet};

use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::MvccState;
use journal_client::JournalIdentity;
use proto::{BranchMark, Lineage, Position};
use serde::{Deserialize, Serialize};

/// With this metadata key, a call of Snapshot gets one message with a [`StoreSummary`] as JSON,
/// instead of the snapshot. So both need the role `root`, and both work without a journal.
pub const SUMMARY_METADATA: &str = "adapter-summary";

/// What an adapter's snapshot would hold, and how far its clients have seen the journal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreSummary {
    pub name: String,
    /// The name of the journal that this state comes from. Empty for a snapshot.
    pub journal_name: String,
    /// The id of the nodes' cluster that holds the journal.
    pub cluster_id: String,
    /// The addresses of the nodes in a running adapter's settings.
    pub nodes: Vec<String>,
    /// The kinds that have left a running adapter's store, by name.
    pub moved: Vec<String>,
    pub key: u64,
    pub lineage: u64,
    pub generation: u64,
    /// The next position to apply, and the state hash at that position.
    pub applied: u64,
    pub hash: u128,
    /// The served position, which is above `applied` if a killed process has lost the end of its
    /// store. `None` if the adapter does not know it.
    pub served: Option<u64>,
    pub has_leader: bool,
    /// Whether writes stay in the adapter's own memory, as with `archive serve`.
    pub is_ephemeral: bool,
    /// See [`WatchHub::kubernetes_watchers`](crate::watch::WatchHub::kubernetes_watchers).
    pub watchers: BTreeMap<String, Vec<String>>,
    /// Whether the state may be wrong: it differs from that of other adapters, or from their
    /// reports in the journal.
    pub disagrees: bool,
    /// How the journal's branch contradicts this state, if it does.
    pub fork: Option<String>,
    /// Identify the branch that the adapter has applied: the last mark of each term, in ascending
    /// order.
    pub marks: Vec<BranchMarkJson>,
    /// See [`known_adapters`].
    pub known: BTreeMap<String, String>,
    /// See [`departed_adapters`]. Only an adapter that has followed the journal since its start
    /// lists any, because a store alone may be days old.
    #[serde(default)]
    pub departed: BTreeSet<String>,
    /// See [`member_names`].
    pub members: BTreeMap<String, String>,
    /// See [`reported_ms`].
    pub time_ms: u64,
}

/// A [`BranchMark`] as JSON: its position, the start of its term, and that term's nonce.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BranchMarkJson(pub u64, pub u64, pub u32);

impl From<BranchMark> for BranchMarkJson {
    fn from(mark: BranchMark) -> BranchMarkJson {
        BranchMarkJson(mark.position.0, mark.since.0, mark.nonce)
    }
}

impl From<BranchMarkJson> for BranchMark {
    fn from(BranchMarkJson(position, since, nonce): BranchMarkJson) -> BranchMark {
        BranchMark {
            position: Position(position),
            since: Position(since),
            nonce,
            checksum: 0,
        }
    }
}

impl StoreSummary {
    pub fn moved_kinds(&self) -> BTreeSet<ObjectKind> {
        self.moved.iter().filter_map(|it| it.parse().ok()).collect()
    }

    pub fn journal(&self) -> JournalIdentity {
        JournalIdentity {
            key: self.key,
            lineage: Lineage(self.lineage),
            generation: self.generation,
        }
    }
}

/// The adapters that may have written after this state, by name, each with the host and port of its
/// first client URL. Those that are stopped count too, because they may have started since.
pub fn known_adapters(state: &MvccState) -> BTreeMap<String, String> {
    let named = state.members().filter(|member| !member.name.is_empty());
    named
        .map(|it| {
            (
                it.name.clone(),
                it.client_urls
                    .first()
                    .map_or("", |url| address_of(url))
                    .to_owned(),
            )
        })
        .collect()
}

/// The names of those [`known_adapters`] that are stopped, and that no node belongs to.
pub fn departed_adapters(state: &MvccState) -> BTreeSet<String> {
    state.departed().map(|member| member.name.clone()).collect()
}

/// The names of the kinds that a state lacks.
pub fn moved_names(state: &MvccState) -> Vec<String> {
    state.moved().iter().map(ObjectKind::to_string).collect()
}

/// The names of the members of the program `etcd`, by the addresses of their nodes.
pub fn member_names(state: &MvccState) -> BTreeMap<String, String> {
    let named = state
        .members()
        .filter(|member| member.node.is_some() && !member.name.is_empty());
    named
        .filter_map(|member| Some((member.address()?.to_owned(), member.name.clone())))
        .collect()
}

/// The time of a state in milliseconds since 1970: that of its last status report, or 0. Each
/// adapter reports at least once a second.
pub fn reported_ms(state: &MvccState) -> u64 {
    state
        .producers()
        .values()
        .filter_map(|producer| Some(producer.status_report?.time_ms))
        .max()
        .unwrap_or(0)
}

/// The host and port in a URL. Returns an address as it is.
pub fn address_of(url: &str) -> &str {
    url.split_once("://")
        .map_or(url, |(_, address)| address)
        .trim_end_matches('/')
}
