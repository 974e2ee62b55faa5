//! The page `/adapter/usage`: what the store holds below a prefix, which keys are written most, and
//! what writes them.
//!
//! The page is computed on request, and costs a write nothing. It walks the index in steps, as a
//! list of the keys would, and then reads a few values. It names keys of all tenants, so the caller
//! must check for the role `root`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use etcd_memory::ResponseMemoryClaim;
use etcd_state::command::Range;
use etcd_state::mvcc::{self, KeyUsage, LiveTotals, UsageScan};
use etcd_state::object::ParsedKubernetesValue;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use crate::api::SharedApiState;

/// The time over which rates are measured, if the caller asks for them.
pub const SAMPLED: Duration = Duration::from_secs(5);
/// Time limit for the walk, including the wait for the walks of other callers.
pub const WALK_MAX: Duration = Duration::from_secs(60);
/// Maximum number of keys that one step visits while it holds the index lock. Small, because apply
/// waits for that lock.
const STEP_KEYS: usize = 256;
/// Number of a key's newest values that are read for their field manager. More than one, so that a
/// single edit by an operator does not hide the program that keeps writing the key.
const VALUES_MAX: usize = 5;
/// Keys and field managers are cut after this many bytes, because a client chooses their length.
const NAME_BYTES_MAX: usize = 512;
/// The kinds that Kubernetes stores under another name than `kubectl` uses.
const STORED_AS: [(&str, &str); 5] = [
    ("minions", "nodes"),
    ("controllers", "replicationcontrollers"),
    ("ingress", "ingresses"),
    ("services/specs", "services"),
    ("services/endpoints", "endpoints"),
];

/// The page. The subcommand `usage` reads it.
#[derive(Serialize, Deserialize)]
pub struct UsagePage {
    pub parts: Vec<PrefixUsage>,
    /// The keys below the prefix that are in none of `parts`.
    pub rest: UsageTotals,
    /// The bytes of the keys that do not begin with the prefix, and of the leases.
    pub outside_bytes: u64,
    pub keys: Vec<KeyUsageRow>,
    pub clients: Vec<ClientWrites>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct UsageTotals {
    /// The logical size of all versions that are not compacted, which quotas limit.
    pub bytes: u64,
    /// The size of the newest values.
    pub newest_bytes: u64,
    pub keys: u64,
    pub versions: u64,
    /// Puts and deletions during [`SAMPLED`].
    pub changes: u64,
}

#[derive(Serialize, Deserialize)]
pub struct PrefixUsage {
    pub prefix: String,
    /// As `kubectl` names it. Empty unless the requested prefix is that of a Kubernetes cluster.
    pub kind: String,
    pub totals: UsageTotals,
}

#[derive(Serialize, Deserialize)]
pub struct KeyUsageRow {
    pub key: String,
    /// Puts since the key was created. `None` if it is deleted.
    pub puts: Option<i64>,
    pub manager: Option<String>,
    pub totals: UsageTotals,
}

/// The writes of one client since this process started.
#[derive(Serialize, Deserialize)]
pub struct ClientWrites {
    pub client: String,
    pub bytes: u64,
    pub writes: u64,
    /// Writes during [`SAMPLED`].
    pub sampled_writes: u64,
}

impl From<mvcc::KeyTotals> for UsageTotals {
    fn from(
        mvcc::KeyTotals {
            live:
                LiveTotals {
                    keys,
                    bytes,
                    versions,
                    logical_bytes,
                },
            changes,
        }: mvcc::KeyTotals,
    ) -> UsageTotals {
        UsageTotals {
            bytes: logical_bytes,
            newest_bytes: bytes,
            keys,
            versions,
            changes,
        }
    }
}

impl UsagePage {
    /// A walk holds `turn`, so that many callers together cost no more time and memory at once than
    /// one does.
    pub(super) async fn of(
        shared: &SharedApiState,
        turn: &Mutex<()>,
        prefix: &str,
        with_rates: bool,
    ) -> Result<UsagePage, String> {
        let view = &shared.replica.view;
        let first = view.revision() + 1;
        let before = BTreeMap::from_iter(shared.metrics.writers.all());
        if with_rates {
            sleep(SAMPLED).await;
        }
        let sampled = first..view.revision() + 1;
        let mut clients = Vec::new();
        for (client, now) in shared.metrics.writers.all() {
            let sampled_writes = now.writes - before.get(&client).map_or(0, |before| before.writes);
            clients.push(ClientWrites {
                client: client.into(),
                bytes: now.bytes,
                writes: now.writes,
                sampled_writes,
            });
        }
        let walk = async {
            let _turn = turn.lock().await;
            let mut scan = view.with_state(|state| UsageScan::new(state.index(), prefix, sampled));
            while !view.with_state(|state| scan.step(state.index(), STEP_KEYS)) {
                yield_now().await;
            }
            let report = scan.finish();
            let mut keys = Vec::new();
            for found in &report.keys {
                let puts = (!found.latest.is_tombstone()).then_some(found.latest.version);
                let manager = manager(shared, found).await;
                keys.push(KeyUsageRow {
                    key: printable(&found.key),
                    puts,
                    manager,
                    totals: found.usage.into(),
                });
            }
            let part = |(part, usage): (&Vec<u8>, &mvcc::KeyTotals)| PrefixUsage {
                prefix: printable(part),
                kind: if report.is_by_kind {
                    kind(&printable(&part[prefix.len()..]))
                } else {
                    String::new()
                },
                totals: (*usage).into(),
            };
            let lease_bytes =
                view.with_state(|state| state.logical_bytes() - state.index().logical_bytes());
            UsagePage {
                parts: report.parts.iter().map(part).collect(),
                rest: report.rest.into(),
                outside_bytes: report.outside_bytes + lease_bytes,
                keys,
                clients,
            }
        };
        timeout(WALK_MAX, walk)
            .await
            .map_err(|_| "reading the keys took too long: ask for a longer prefix".into())
    }
}

/// The field manager that wrote most of a key's newest values. `None` if they show none, as
/// encrypted values do.
async fn manager(shared: &SharedApiState, found: &KeyUsage) -> Option<String> {
    let key = Bytes::copy_from_slice(&found.key);
    let mut managers = Vec::new();
    // Revision 0 is the published one. The index may be ahead of it.
    let mut revision = if found.latest.is_tombstone() {
        found.latest.at.main - 1
    } else {
        0
    };
    for _ in 0..VALUES_MAX {
        let request = Range {
            key: key.clone(),
            revision,
            ..Range::default()
        };
        // The history ends at a compaction, or at the key's creation. The view itself reports a
        // broken store.
        let page = shared
            .replica
            .view
            .range(&request, &mut ResponseMemoryClaim::unbounded())
            .await;
        let Some(version) = page.ok().and_then(|mut page| page.kvs.pop()) else {
            break;
        };
        revision = version.mod_revision - 1;
        // On another thread, because parsing a megabyte of JSON would delay the other connections
        // of this one.
        let read = move || {
            ParsedKubernetesValue::read(&version.value)
                .newest_manager()
                .map(|name| printable(name.as_bytes()))
        };
        managers.extend(shared.blocking_mode.run(read).await.flatten());
    }
    // Among equals, `max_by_key` returns the last, so the newest wins.
    managers
        .iter()
        .rev()
        .max_by_key(|manager| managers.iter().filter(|other| other == manager).count())
        .cloned()
}

/// The name of the kind that is stored below a path such as `minions/` or `example.com/widgets/`.
fn kind(path: &str) -> String {
    let path = path.trim_end_matches('/');
    match (
        STORED_AS.iter().find(|(stored, _)| *stored == path),
        path.split_once('/'),
    ) {
        (Some((_, kind)), _) => (*kind).into(),
        (None, Some((group, kind))) => format!("{kind}.{group}"),
        (None, None) => path.into(),
    }
}

/// Escapes a name, so that a client cannot send control characters to the operator's terminal.
fn printable(name: &[u8]) -> String {
    let shown = &name[..name.len().min(NAME_BYTES_MAX)];
    format!(
        "{}{}",
        shown.escape_ascii(),
        if shown.len() < name.len() { "..." } else { "" }
    )
}
