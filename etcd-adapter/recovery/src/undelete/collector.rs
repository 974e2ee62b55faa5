//! Tells whether Kubernetes' garbage collector has restarted since the deletions (ADR 39).
//!
//! The collector remembers deleted owners until its process ends, and may delete their dependents
//! again. It runs only in the leading kube-controller-manager, which exits when it loses its Lease.
//! So each new holder of that Lease has a collector that remembers nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use etcd_replica::env::{AdapterEnv, ChangeObserver, KeyChange};
use etcd_state::mvcc::Row;
use etcd_state::object::LeaseHolder;
use parking_lot::Mutex;
use proto::Position;

use super::history::observed;
use super::keys::KeyVersion;
use super::{HistorySource, TargetAdapter, UndeleteJob, UndeletePlan};
use crate::archive::moment::Moment;

/// How far the clock of the controller manager may be ahead of the journal's, in milliseconds.
const CLOCK_SKEW_MS: u64 = 5_000;

impl UndeleteJob {
    fn lease_key(&self) -> Bytes {
        self.selection
            .key("leases", "kube-system/kube-controller-manager")
    }

    /// The leading kube-controller-manager. `leases` is an adapter that has the cluster's Leases.
    pub async fn collector(&self, leases: &TargetAdapter) -> anyhow::Result<LeaseHolder> {
        let key = self.lease_key();
        let found = leases.get(std::iter::once(&key)).await?;
        let lease = found.get(&key).context("it does not exist")?;
        ensure!(!lease.is_encrypted(), "it is encrypted");
        let holder = lease.object().and_then(|it| it.holder.clone());
        holder.context("it has no acquireTime")
    }

    /// Whether the collector began to lead before the deletions did. That saves a replay.
    pub fn is_older(&self, collector: &LeaseHolder) -> bool {
        self.deleted_ms.is_some_and(|it| collector.acquired_ms < it)
    }

    /// Whether the running `journal` shows that no key of the plan has changed since this collector
    /// began to lead. The last change counts, because a collector that starts amid the deletions
    /// learns of the deleted owners, too, and so does one that has seen them deleted a second time.
    /// If the Leases have a journal of their own, both journals must show that.
    pub async fn is_untouched_since(
        &self,
        collector: &LeaseHolder,
        plan: &UndeletePlan,
        journal: &HistorySource,
        env: &AdapterEnv,
    ) -> anyhow::Result<bool> {
        let earliest_ms = collector.acquired_ms.saturating_sub(CLOCK_SKEW_MS);
        let since = journal.find(Moment::Time(earliest_ms)).await?.until;
        let observer = Arc::new(TakeoverObserver {
            since,
            planned: plan.writes().map(|write| write.key.clone()).collect(),
            lease_key: self.lease_key(),
            collector: collector.clone(),
            last: Mutex::new(LastChange::None),
        });
        let env = observed(env, observer.clone());
        journal
            .replay_across(since, journal.end.until, &env)
            .await?;
        Ok(observer.is_untouched())
    }
}

/// Finds the order of a collector's takeover and the changes of the planned keys. If the journal
/// has the Lease, positions decide that, and not clocks.
struct TakeoverObserver {
    since: Position,
    planned: BTreeSet<Bytes>,
    lease_key: Bytes,
    collector: LeaseHolder,
    last: Mutex<LastChange>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LastChange {
    /// The Lease is in another journal, and no planned key has changed.
    None,
    /// The collector has taken the Lease, and no planned key has changed since.
    Takeover,
    /// A planned key has changed, or the Lease has, but not by the takeover.
    Other,
    /// The collector has led before. It takes a deleted or emptied Lease again without a restart.
    NoRestart,
}

impl TakeoverObserver {
    fn is_untouched(&self) -> bool {
        matches!(*self.last.lock(), LastChange::None | LastChange::Takeover)
    }

    fn holder_in(&self, row: &Row) -> Option<LeaseHolder> {
        if row.key[..] != self.lease_key {
            return None;
        }
        KeyVersion::of_row(row).object()?.holder.clone()
    }
}

impl ChangeObserver for TakeoverObserver {
    fn wants(&self, key: &[u8]) -> bool {
        key == self.lease_key || self.planned.contains(key)
    }

    fn on_change(&self, change: KeyChange<'_>) {
        let before = change.previous.and_then(|it| self.holder_in(&it));
        // An operator's patch changes the identity, and is no takeover.
        let is_same_term = |it: &LeaseHolder| it.acquired_ms == self.collector.acquired_ms;
        let was_held = before.as_ref().is_some_and(is_same_term);
        let is_held = self
            .holder_in(change.row)
            .as_ref()
            .is_some_and(is_same_term);
        let has_led = !was_held && before.is_some_and(|it| it.identity == self.collector.identity);
        let mut last = self.last.lock();
        if has_led || *last == LastChange::NoRestart {
            *last = LastChange::NoRestart;
        } else if change.position >= self.since {
            *last = match (is_held, was_held) {
                (true, false) => LastChange::Takeover,
                (true, true) if *last == LastChange::Takeover => LastChange::Takeover,
                _ => LastChange::Other,
            };
        }
    }
}
