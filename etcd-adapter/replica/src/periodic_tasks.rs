//! The replica's periodic tasks: they expire leases, compact, raise the feature level, forget
//! adapters that have left, raise and disarm the NOSPACE alarm, and log when the journal does not
//! answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use journal_client::Journal;
use journal_service::level::LevelSupportTimer;
use proto::Trouble;
use tokio::time::Instant;

use super::Replica;
use crate::auto_compaction::CompactionSchedule;
use crate::config::AutoCompaction;
use crate::env::BlockingMode;
use etcd_state::command::{AlarmAction, AlarmKind, Command};

/// Time between two rounds of a periodic task, and between two attempts to take over the leadership
/// from a silent adapter.
const TICK: Duration = Duration::from_secs(1);

/// Proposes the commands of the lease clock, such as lease expiries, and takes over the leadership
/// from a leader that has become silent.
pub async fn run_lease_clock(replica: Arc<Replica>) {
    let mut may_lead_from = Instant::now();
    loop {
        let (leader, term) = replica
            .view
            .with_state(|state| (state.leading_producer(), state.term()));
        let now = Instant::now();
        let last_entry = replica.proposer.last_applied();
        let leads = replica.proposer.producer() == Some(leader);
        let due = replica
            .leases
            .lock()
            .tick(now, last_entry, (!leads).then_some(leader));
        due.proposals
            .into_iter()
            .for_each(|command| replica.proposer.submit(command));
        if due.leader_is_silent
            && now >= may_lead_from
            && !replica.is_learner()
            && let Some(target) = replica.member_id.get().copied()
        {
            tracing::info!(
                term,
                "the leading adapter is silent, taking over the leadership"
            );
            replica
                .proposer
                .submit(Command::MoveLeader { target, term });
            may_lead_from = now + TICK;
        }
        if due.needs_entry {
            drop(replica.proposer.report());
        }
        let pause = replica.leases.lock().pause(now, last_entry);
        tokio::time::sleep_until(now + pause).await;
    }
}

/// Trims an ephemeral journal up to the applied position. Such a journal exists only in this
/// process, so no adapter will read the applied entries again.
pub async fn trim_applied(replica: Arc<Replica>, journal: Arc<dyn Journal>) {
    loop {
        tokio::time::sleep(TICK).await;
        let _ = journal.trim(replica.view.applied()).await;
    }
}

/// Automatic compaction. Only the adapter that leads proposes it.
pub async fn auto_compact(replica: Arc<Replica>) {
    if replica.config.compaction == AutoCompaction::Off {
        return;
    }
    let mut schedule = CompactionSchedule::new(replica.config.compaction, Instant::now());
    loop {
        tokio::time::sleep(TICK).await;
        let Some(revision) = schedule.due(Instant::now(), replica.view.revision()) else {
            continue;
        };
        if replica.leads() && revision > replica.view.compact_revision().max(0) {
            tracing::info!(revision, "starting an automatic compaction");
            let _ = replica
                .proposer
                .propose_here(Command::Compact { revision })
                .await;
        }
    }
}

/// Raises the feature level once all members have supported a higher one for a day. Only the
/// adapter that leads proposes it.
pub async fn raise_level(replica: Arc<Replica>) {
    let mut support = LevelSupportTimer::default();
    loop {
        tokio::time::sleep(TICK).await;
        let (in_force, common) = replica
            .view
            .with_state(|state| (state.level(), state.common_level()));
        // Without the journal, the state does not show which members are down.
        let due = support.check(
            common.filter(|_| replica.has_leader()),
            Instant::now(),
            replica.config.level_wait,
        );
        if let Some(level) = due.filter(|level| *level > in_force && replica.leads()) {
            tracing::info!(
                level,
                "raising the feature level, because all adapters have supported it for a day"
            );
            replica.proposer.submit(Command::RaiseLevel { level });
        }
    }
}

/// Takes an adapter that has been stopped for a day off the member list, because recoveries, tiers
/// and feature levels wait for all members. Every adapter keeps the count, and the one that leads
/// proposes the change.
pub async fn forget_departed(replica: Arc<Replica>) {
    let mut stopped_since: BTreeMap<u64, Instant> = BTreeMap::new();
    loop {
        tokio::time::sleep(TICK).await;
        let departed: BTreeMap<u64, String> = replica.view.with_state(|state| {
            let departed = state.departed();
            departed.map(|it| (it.id, it.name.clone())).collect()
        });
        stopped_since.retain(|id, _| departed.contains_key(id));
        for (id, name) in departed {
            let since = stopped_since.entry(id).or_insert_with(Instant::now);
            let is_due = since.elapsed() >= replica.config.absence;
            if is_due && replica.leads() && replica.has_leader() {
                tracing::info!(
                    name,
                    "taking an adapter off the member list, because it has been stopped for a day"
                );
                replica.proposer.submit(Command::MemberForget { id });
            }
        }
    }
}

/// Raises the NOSPACE alarm when writes through other members take the data beyond this member's
/// quota, as etcd does. Plain adapters do not, because one that is added with the default quota
/// would stop the writes of all others.
pub async fn watch_quota(replica: Arc<Replica>) {
    let (Some(_), Some(quota)) = (replica.config.node, replica.config.limits.quota_bytes) else {
        return;
    };
    let mut changes = replica.view.changes();
    let mut before = replica.view.logical_bytes();
    while changes.changed().await.is_ok() {
        tokio::time::sleep(TICK).await;
        let bytes = replica.view.logical_bytes();
        // Only growth counts, so that a disarmed alarm stays off until the next write.
        let has_grown = std::mem::replace(&mut before, bytes) < bytes;
        // Catch up first, because a compaction may have followed the entries that this member has
        // applied so far.
        if has_grown && bytes >= quota && replica.reads.confirm().await.is_ok() {
            replica.enforce_quota(0);
        }
    }
}

/// Disarms the NOSPACE alarms once there is disk space again, if the operator has enabled automatic
/// disarming.
pub async fn auto_disarm(replica: Arc<Replica>) {
    if !replica.config.auto_disarm {
        return;
    }
    let quota = replica.config.limits.quota_bytes.unwrap_or(u64::MAX);
    loop {
        tokio::time::sleep(TICK).await;
        // Disarm only if the data takes at most 90% of the quota, so that the next write does not
        // raise the alarm again. With partitions no quota raises the alarm.
        let is_near_quota = replica.partitions.in_force().is_none()
            && replica.view.logical_bytes() > quota / 10 * 9;
        if is_near_quota {
            continue;
        }
        // Only the adapter that raised an alarm knows whether its own quota has room again. So
        // leave the alarms of other live adapters to them, and disarm only this member's alarms and
        // those of members without a live adapter.
        let raised: Vec<_> = replica.view.with_state(|state| {
            let lives = |id: u64| {
                state
                    .member(id)
                    .is_some_and(|member| member.producer.is_some())
            };
            let is_ours = |id: u64| replica.member_id.get() == Some(&id) || !lives(id);
            state
                .alarms()
                .filter(|alarm| alarm.kind == AlarmKind::NoSpace && is_ours(alarm.member))
                .collect()
        });
        for alarm in raised {
            tracing::info!("enough space is free again, disarming the NOSPACE alarm");
            replica.proposer.submit(Command::Alarm {
                action: AlarmAction::Deactivate,
                member: alarm.member,
                kind: alarm.kind,
            });
        }
    }
}

/// Logs when the journal stops answering, and when it answers again. A failover of the journal is
/// too short to be logged.
pub async fn watch_journal(replica: Arc<Replica>) {
    let mut answered = false;
    let mut lost = false;
    loop {
        tokio::time::sleep(TICK).await;
        let answers = replica.has_leader();
        if answered && !answers {
            tracing::error!(
                trouble = %Trouble::NO_JOURNAL,
                "the journal does not answer: writes and linearizable reads wait"
            );
            lost = true;
        } else if answers && std::mem::take(&mut lost) {
            tracing::info!("the journal answers again");
        }
        answered = answers;
    }
}

/// Flushes the store when the journal is lost, because the store may then be the only copy of the
/// last writes.
pub async fn flush_without_journal(replica: Arc<Replica>, blocking_mode: BlockingMode) {
    let mut flushed = None;
    loop {
        tokio::time::sleep(TICK / 2).await;
        let applied = Some(replica.view.applied());
        if replica.has_lost_journal() && applied != flushed {
            replica.flush(blocking_mode).await;
            flushed = applied;
        }
    }
}

/// Watches the store's free disk space, so that writes stop early enough that deletes and
/// compactions still have space to run. A shortage raises no alarm, because the other adapters may
/// have space.
pub async fn watch_store_space(replica: Arc<Replica>) {
    let Some(store_space) = &replica.store_space else {
        return;
    };
    let mut ballast = false;
    loop {
        if !ballast {
            ballast = store_space.keep_ballast().unwrap_or_else(|error| {
                tracing::warn!("cannot create the ballast file that reserves disk space: {error}");
                true
            });
        }
        let was_below_reserve = store_space.is_below_reserve();
        match store_space.refresh() {
            Ok(true) => {
                if !was_below_reserve {
                    tracing::error!(
                        trouble = %Trouble::NO_SPACE,
                        "free disk space is below the reserve, refusing writes"
                    );
                }
                if replica.snapshots.revoke_oldest() {
                    tracing::warn!(
                        "closed the oldest snapshot, because it kept the store from dropping old rows"
                    );
                }
            }
            Ok(false) if was_below_reserve => {
                tracing::info!("enough disk space is free again")
            }
            Ok(false) => {}
            Err(error) => tracing::warn!("cannot measure the free disk space: {error}"),
        }
        tokio::time::sleep(TICK).await;
    }
}
