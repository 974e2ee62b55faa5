//! The work of `etcd-adapter history` and `etcd-adapter undelete`: brings old keys back while the
//! cluster runs.
//!
//! One replay of the [`HistorySource`] gives the selected keys as they were, and the deletions to
//! undo. A snapshot file gives only the keys. An [`UndeletePlan`] compares them with the live keys,
//! and the [`TargetAdapter`] gets the plan's Txns. These invariants hold:
//!
//! 1. All writes are ordinary Txns through an adapter, so permissions, quotas and watches work as
//!    always.
//! 2. Each write compares the revision that the plan saw. Unless the undelete is exact, that
//!    revision is 0, so a live key is never overwritten.
//! 3. Keys and values are the old bytes. An encrypted value is bound to its key, so nothing can be
//!    renamed or edited.
//! 4. There is no state between runs. After an interruption, the same command plans what is still
//!    missing.
//! 5. A run succeeds only if the deleted keys are back, and the selected keys are all still there
//!    at the final check.
//! 6. Unless the undelete is exact or reads a snapshot file, it writes only the keys that the
//!    chosen deletions have removed. Any other deletion may have been meant.

mod deleted;
mod hidden;
pub mod history;
mod keys;
mod plan;
mod source;
mod target;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use etcd_replica::env::AdapterEnv;
use etcd_state::mvcc::Revision;
use etcd_state::object::LeaseHolder;
use proto::tool::TOOL;
use tokio::time::sleep;

use self::deleted::DeletedKeys;
use self::history::FoundDeletions;
pub use self::keys::{KeySelection, printable};
use self::keys::{KeyVersion, NAMESPACES, SERVICES, VersionByKey};
pub use self::plan::{PlannedTxn, PlannedWrite, SkipReason, UndeletePlan};
pub use self::source::{HistorySource, ReplayWindow};
pub use self::target::TargetAdapter;
use crate::archive::moment::RestoreEnd;
use crate::transfer::ClusterContent;

/// The pause after the CRDs, in which the API servers begin to serve them. Until then they
/// answer "not found" for a custom resource, and the garbage collector would delete its dependents.
const CRDS_PAUSE: Duration = Duration::from_secs(2);
/// How often a run plans again because another client has created a planned key.
const PLANS_MAX: u32 = 10;
/// Each running API server keeps a key with a lease below this part of its prefix.
const SERVER_LEASES: &str = "masterleases/";
/// API servers that run without an endpoint reconciler keep no such key. But each renews an object
/// whose key contains this text, every ten seconds.
const SERVER_IDENTITIES: &str = "/leases/kube-system/apiserver-";
const SERVER_RENEWAL: Duration = Duration::from_secs(12);
/// The holder of this Lease runs the garbage collector.
const COLLECTOR_LEASE: &str = "kube-system/kube-controller-manager";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum UndeleteOverwriteMode {
    /// Creates the keys that are missing. `is_unverified` admits kinds that have no live value to
    /// compare with.
    Missing { is_unverified: bool },
    /// Also overwrites and deletes. The selection must be one prefix that ends with a slash.
    Exact,
}

/// The selected keys at a moment.
pub struct UndeleteJob {
    selection: KeySelection,
    mode: UndeleteOverwriteMode,
    old: VersionByKey,
    deleted: DeletedKeys,
    /// The keys that have the names of owners. A reference names a kind, from which the key does
    /// not follow.
    owners: BTreeSet<Bytes>,
}

/// What a run has done.
#[derive(Default)]
pub struct UndeleteOutcome {
    /// The revision of each write.
    pub written: BTreeMap<Bytes, Revision>,
    /// The keys that an earlier run has brought back, with the revisions of their creation.
    pub restored: BTreeMap<Bytes, Revision>,
    /// The keys that were never deleted, with the revisions of their creation.
    kept: BTreeMap<Bytes, Revision>,
    /// The keys that should have come back, but have not, with the reasons.
    pub lost: BTreeMap<Bytes, &'static str>,
}

impl UndeleteJob {
    pub async fn at(
        source: &HistorySource,
        end: RestoreEnd,
        selection: KeySelection,
        mode: UndeleteOverwriteMode,
        env: &AdapterEnv,
    ) -> anyhow::Result<UndeleteJob> {
        UndeleteJob::before(&source.state_at(end, env).await?, None, selection, mode)
    }

    /// The selection as it is in `content`, or as it was before these deletions.
    pub fn before(
        content: &ClusterContent,
        deletions: Option<FoundDeletions>,
        mut selection: KeySelection,
        mode: UndeleteOverwriteMode,
    ) -> anyhow::Result<UndeleteJob> {
        for &kind in content.state().moved() {
            if selection.leave_out(kind)? && matches!(mode, UndeleteOverwriteMode::Exact) {
                bail!(
                    "--exact would delete all {kind}, because they had a journal of their own at that moment: name a \
                     longer prefix, or use `{TOOL} restore --merge`"
                );
            }
        }
        let rows = content.live_rows(|key| selection.contains(key))?;
        let mut old: VersionByKey = rows
            .into_iter()
            .map(|row| (row.key.to_vec().into(), KeyVersion::of_row(&row)))
            .collect();
        let keys = deletions.map(|deletions| deletions.rewind(&mut old));
        old.retain(|key, item| selection.has(key, item));
        // Otherwise a mistyped name would look like a success, and an exact undelete would delete
        // the whole prefix.
        if let Some(part) = selection.part_without(&old) {
            bail!(
                "the selection had no keys at that moment for {part}: check the moment, the names and --etcd-prefix. \
                 A prefix ends with a slash"
            );
        }
        let deleted = match keys {
            Some(keys) => DeletedKeys::with_consequences(&selection, &old, keys),
            None => DeletedKeys::Unknown,
        };
        let mut names = BTreeSet::new();
        for (key, item) in &old {
            for owner in item.owners() {
                names.extend([
                    (selection.place(key).namespace, &owner.name[..]),
                    ("", &owner.name[..]),
                ]);
            }
        }
        let is_named = |key: &[u8]| {
            let place = selection.place(key);
            !place.name.is_empty()
                && names.contains(&(place.namespace, place.name))
                && !selection.is_moved(key)
        };
        let rows = if names.is_empty() {
            Vec::new()
        } else {
            content.live_rows(is_named)?
        };
        let owners = rows.iter().map(|row| row.key.to_vec().into()).collect();
        Ok(UndeleteJob {
            selection,
            mode,
            old,
            deleted,
            owners,
        })
    }

    /// Reads the live keys that matter, and plans the writes.
    pub async fn plan(&self, target: &TargetAdapter) -> anyhow::Result<UndeletePlan> {
        match self.mode {
            UndeleteOverwriteMode::Missing { is_unverified } => Ok(plan::missing(
                &self.selection,
                &self.old,
                &self.deleted,
                &self.read_live(target).await?,
                is_unverified,
            )),
            UndeleteOverwriteMode::Exact => {
                let mut plan = self.plan_exact(target).await?;
                if plan.refusals.is_empty() {
                    let renewed = renewed_identity(&plan, target).await?;
                    plan.refusals.extend(renewed.map(|key| {
                        format!("an API server still uses this prefix, because it renews {key}: stop these servers")
                    }));
                }
                Ok(plan)
            }
        }
    }

    async fn plan_exact(&self, target: &TargetAdapter) -> anyhow::Result<UndeletePlan> {
        let prefix = self
            .selection
            .only_prefix()
            .context("an exact undelete takes one prefix")?;
        let mut live = VersionByKey::new();
        target
            .scan(prefix.as_bytes(), |key, item| {
                live.insert(key, item).is_none()
            })
            .await?;
        let mut plan = plan::exact(&self.old, &live);
        // The API servers' own prefix may be longer or shorter than this one.
        let mut server = live
            .keys()
            .map(printable)
            .find(|key| key.contains(&format!("/{SERVER_LEASES}")));
        for (slash, _) in prefix.match_indices('/') {
            let leases = format!("{}/{SERVER_LEASES}", &prefix[..slash]);
            target
                .scan(leases.as_bytes(), |key, _| {
                    server.insert(printable(key)).is_empty()
                })
                .await?;
        }
        plan.refusals.extend(server.map(|key| {
            format!(
                "an API server still uses {prefix}, because {key} exists: stop these servers, and wait until it is gone"
            )
        }));
        Ok(plan)
    }

    async fn read_live(&self, target: &TargetAdapter) -> anyhow::Result<VersionByKey> {
        let UndeleteJob { selection, old, .. } = self;
        let mut live = target.get(old.keys()).await?;
        let mut related = self.owners.clone();
        let mut kinds = BTreeMap::<_, BTreeSet<_>>::new();
        for (key, item) in old {
            let kind = selection.place(key).kind;
            if !kind.is_empty()
                && self.deleted.contains(key)
                && !live.contains_key(key)
                && selection.transient_kind(key, item).is_none()
            {
                let keys = [
                    selection.namespace_of(key),
                    selection.crd_of(key),
                    selection.volume_of(item),
                ];
                related.extend(keys.into_iter().flatten());
                kinds
                    .entry(kind)
                    .or_default()
                    .extend(plan::encoding(selection, key, item));
            }
        }
        live.extend(
            target
                .get(related.iter().filter(|key| !old.contains_key(*key)))
                .await?,
        );
        for (kind, mut unseen) in kinds {
            let mut has_sample = false;
            let visit = |key: Bytes, item: KeyVersion| {
                let is_needed =
                    plan::encoding(selection, &key, &item).is_some_and(|it| unseen.remove(&it));
                if !old.contains_key(&key) && (is_needed || !has_sample || kind == SERVICES) {
                    live.insert(key, item);
                    has_sample = true;
                }
                kind == SERVICES || !unseen.is_empty()
            };
            target.scan(&selection.key(kind, ""), visit).await?;
        }
        Ok(live)
    }

    /// The leading kube-controller-manager. `leases` is an adapter that has the cluster's Leases.
    pub async fn collector(&self, leases: &TargetAdapter) -> anyhow::Result<LeaseHolder> {
        let key = self.selection.key("leases", COLLECTOR_LEASE);
        let found = leases.get(std::iter::once(&key)).await?;
        let lease = found.get(&key).context("it does not exist")?;
        ensure!(!lease.is_encrypted(), "it is encrypted");
        let holder = lease.object().and_then(|it| it.holder.clone());
        holder.context("it has no acquireTime")
    }

    /// Carries out a plan, and records in `done` how far it has come.
    pub async fn write(
        &self,
        target: &TargetAdapter,
        mut plan: UndeletePlan,
        done: &mut UndeleteOutcome,
    ) -> anyhow::Result<()> {
        let promised: Vec<Bytes> = plan.writes().map(|write| write.key.clone()).collect();
        done.restored = std::mem::take(&mut plan.restored);
        done.kept = std::mem::take(&mut plan.kept);
        for _ in 0..PLANS_MAX {
            if let Some(refusal) = plan.refusals.first() {
                bail!("{}", printable(refusal));
            }
            if take_steps(target, plan.steps, done).await? {
                let lost = plan.skipped.into_iter().filter(|(_, skip)| skip.is_loss());
                done.lost
                    .extend(lost.map(|(key, skip)| (key, skip.reason())));
                for key in promised
                    .into_iter()
                    .filter(|key| !done.written.contains_key(key))
                {
                    done.lost
                        .entry(key)
                        .or_insert("another client created this key first: keep it, or delete it");
                }
                return Ok(());
            }
            ensure!(
                self.mode != UndeleteOverwriteMode::Exact,
                "another client has changed a key of this prefix: stop that client"
            );
            // The dependents of the other client's object must not be written, so plan everything
            // again.
            plan = self.plan(target).await?;
        }
        bail!("other clients keep creating the planned keys: stop the tool that deploys them")
    }

    /// The final check. Adds the keys that have not stayed as they were written to `done.lost`.
    pub async fn check(
        &self,
        target: &TargetAdapter,
        done: &mut UndeleteOutcome,
    ) -> anyhow::Result<()> {
        if self.mode == UndeleteOverwriteMode::Exact {
            for write in self.plan_exact(target).await?.writes() {
                done.lost
                    .entry(write.key.clone())
                    .or_insert("another client has changed it since");
            }
            return Ok(());
        }
        let again = "it was deleted again";
        for (keys, why) in [
            (&done.written, again),
            (&done.restored, again),
            (
                &done.kept,
                "it was deleted meanwhile, which needs an undelete of its own",
            ),
        ] {
            let live = target.get(keys.keys()).await?;
            let stays = |key, created| {
                live.get(key)
                    .is_some_and(|now| now.created == created && !now.is_deleting())
            };
            let vanished = keys.iter().filter(|(key, created)| !stays(*key, **created));
            done.lost
                .extend(vanished.map(|(key, _)| (key.clone(), why)));
        }
        Ok(())
    }
}

/// Whether `content` and the target hold the same Kubernetes cluster, by the UID of the namespace
/// `kube-system`, which cannot be deleted. `None` unless both show that UID.
pub async fn is_same_cluster(
    content: &ClusterContent,
    selection: &KeySelection,
    target: &TargetAdapter,
) -> anyhow::Result<Option<bool>> {
    let key = selection.key(NAMESPACES, "kube-system");
    let rows = content.live_rows(|it| it == &key[..])?;
    let then = rows.first().map(KeyVersion::of_row);
    let live = target.get(std::iter::once(&key)).await?;
    let then = then.as_ref().and_then(KeyVersion::uid);
    let now = live.get(&key).and_then(KeyVersion::uid);
    Ok(then.zip(now).map(|(then, now)| then == now))
}

/// If the plan replaces the identities of API servers, waits for their next renewal. Returns a key
/// that was renewed.
async fn renewed_identity(
    plan: &UndeletePlan,
    target: &TargetAdapter,
) -> anyhow::Result<Option<String>> {
    let is_identity = |write: &&PlannedWrite| {
        write.revision != 0 && printable(&write.key).contains(SERVER_IDENTITIES)
    };
    let identities: BTreeMap<_, _> = plan
        .writes()
        .filter(is_identity)
        .map(|it| (&it.key, it.revision))
        .collect();
    if identities.is_empty() {
        return Ok(None);
    }
    sleep(SERVER_RENEWAL).await;
    let live = target.get(identities.keys().copied()).await?;
    Ok(live
        .iter()
        .find(|(key, now)| identities.get(key) != Some(&now.modified))
        .map(|(key, _)| printable(key)))
}

/// Returns false as soon as a Txn finds that a key has changed since the plan was made.
async fn take_steps(
    target: &TargetAdapter,
    steps: Vec<PlannedTxn>,
    done: &mut UndeleteOutcome,
) -> anyhow::Result<bool> {
    let mut steps = VecDeque::from(steps);
    while let Some(PlannedTxn { mut writes, waits }) = steps.pop_front() {
        if waits {
            sleep(CRDS_PAUSE).await;
        }
        match target.commit(&writes).await {
            Ok(Some(revision)) => done
                .written
                .extend(writes.into_iter().map(|write| (write.key, revision))),
            Ok(None) => return Ok(false),
            Err(error) if !is_too_large(&error) => return Err(error),
            // The adapter's limits may be below the defaults.
            Err(_) if writes.len() > 1 => {
                steps.push_front(PlannedTxn {
                    writes: writes.split_off(writes.len() / 2),
                    waits: false,
                });
                steps.push_front(PlannedTxn {
                    writes,
                    waits: false,
                });
            }
            Err(_) => {
                let why = "it is too large for a Txn: raise the adapter's --max-request-bytes";
                done.lost
                    .extend(writes.into_iter().map(|write| (write.key, why)));
            }
        }
    }
    Ok(true)
}

/// Whether the adapter has refused a request for its size, without any effect.
fn is_too_large(error: &anyhow::Error) -> bool {
    [
        "request is too large",
        "too many operations",
        "larger than max",
    ]
    .iter()
    .any(|it| error.to_string().contains(it))
}
