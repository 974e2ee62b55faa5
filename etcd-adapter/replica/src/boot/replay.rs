//! Replay: applies the journal from where the store ends up to the tail that the journal had when
//! the adapter started. No client is served before the end of the replay, which may take long
//! ([`super::progress`]).
//!
//! The result is compared with the journal's history: the hashes that adapters reported when they
//! first applied these entries ([`history`](crate::divergence::history)). If the result differs,
//! the replay is repeated once, because a fault in this machine's memory may have caused the
//! difference. If the result still differs, the adapter is not ready and proposes nothing, because
//! its own status reports would count as votes for a state that may be wrong. The adapter keeps
//! applying entries. It becomes ready once an operator has accepted the replay, here or on another
//! adapter, or once it can load a checkpoint from after the position where the states began to
//! differ.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use journal_client::{CheckedTail, Journal, JournalDescription, ReadJournal};
use proto::{Position, Trouble};
use tokio::time::{Instant, sleep};

use crate::apply::{Applier, ApplierContext, CrossRuntimeJournal, ServedPositionRecorder};
use crate::boot::generation;
use crate::boot::progress::{BootProgress, BootStep, ReplayProgress};
use crate::boot::{self, BootedStore, LOOK_EVERY, tail_of};
use crate::config::ReplicaConfig;
use crate::divergence::history::{ReplayDispute, ReplayEvidenceTally};
use crate::end::AdapterEndReason;
use crate::env::{AdapterEnv, BlockingMode, WallClock, WorkerThread};
use crate::metrics::AdapterMetrics;
use crate::process::store_space::StoreSpace;
use crate::store::Store;
use etcd_state::mvcc::MvccState;

/// Maximum number of times that a replay restarts because the journal was trimmed past the replay's
/// position.
const GAPS_MAX: u32 = 5;
/// Interval between two log lines about a disputed replay.
const DISPUTED_LOG_EVERY: Duration = Duration::from_secs(60);

/// A replica that has applied everything that the journal held when the replay began.
pub struct ReplayedReplica {
    pub journal: Arc<dyn Journal>,
    pub description: JournalDescription,
    pub applier: Applier,
    pub cluster_id: u64,
    pub store_space: Option<StoreSpace>,
    pub tail: CheckedTail,
    /// The same journal, for apply to read. In production it is a [`CrossRuntimeJournal`], which
    /// passes the entries to apply's thread.
    pub entries: Arc<dyn ReadJournal>,
}

/// Opens the store and applies the entries that it lacks, until the state matches the journal's
/// history.
pub async fn replay(
    config: &ReplicaConfig,
    env: &AdapterEnv,
    journal: Arc<dyn Journal>,
    description: JournalDescription,
    metrics: Arc<AdapterMetrics>,
    progress: &BootProgress,
    worker: &WorkerThread,
) -> Result<ReplayedReplica, AdapterEndReason> {
    let entries: Arc<dyn ReadJournal> = match env.blocking_mode {
        BlockingMode::Threads => Arc::new(CrossRuntimeJournal::new(journal.clone())),
        BlockingMode::Tasks => journal.clone(),
    };
    let reader: Arc<dyn ReadJournal> = journal.clone();
    let mut gaps = 0;
    loop {
        let BootedStore {
            cluster_id,
            store,
            state,
            store_space,
            served_position,
        } = boot::boot(config, env, &reader, &description, progress).await?;
        let dispute = store.origin()?.and_then(|origin| origin.dispute);
        let options = ApplierContext {
            metrics: metrics.clone(),
            work: env.liveness.work.clone(),
            replays: env.replays.clone(),
            forget_after: config.forget_after,
            store_space: store_space.clone(),
            served: ServedPositionRecorder {
                position: served_position,
                data_directory: env.data_directory.clone(),
            },
            level: config.level,
        };
        let journal_key = boot::journal_key(&description);
        let mut applier =
            Applier::with_options(state, store, journal_key, env.blocking_mode, options);
        applier.comparison.resume(dispute);
        // Fetch the list of checkpoints again, because `boot` may have loaded a checkpoint that is
        // newer than `description`.
        applier.markers.check_against(
            &journal
                .describe()
                .await
                .unwrap_or_else(|_| description.clone()),
        );
        env.liveness.work.rest();
        match catch_up_until_undisputed(applier, config, env, &journal, &entries, progress, worker)
            .await
        {
            Ok(Replayed::Undisputed(applier, tail)) => {
                let settled = (*applier, tail);
                let generation = description.generation;
                let clock = &env.wall_clock;
                let (applier, tail) =
                    enter_generation(generation, clock, settled, &journal, &entries, worker)
                        .await?;
                return Ok(ReplayedReplica {
                    journal,
                    description,
                    applier,
                    cluster_id,
                    store_space,
                    tail,
                    entries,
                });
            }
            Ok(Replayed::Disputed(dispute)) => {
                tracing::error!(trouble = %Trouble::DISAGREES, "replay disputed, replaying once more: {dispute}");
                boot::drop_store(config, env, &*journal).await?;
            }
            // The journal was trimmed up to a newer checkpoint, which the next attempt loads.
            Err(error @ AdapterEndReason::Gap { .. }) if gaps < GAPS_MAX => {
                tracing::warn!("the replay begins anew: {error}");
                gaps += 1;
            }
            Err(error) => return Err(error),
        }
    }
}

/// What [`replay_once`] has observed.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplayFindings {
    /// The first replayed position.
    pub from: Position,
    /// The position after the last replayed one.
    pub to: Position,
    pub evidence: ReplayEvidenceTally,
    /// The time and position of the entry that took longest.
    pub slowest: (Duration, Position),
}

/// Applies a journal to its end without serving it. Fails if the result differs from the journal's
/// history, or from a checkpoint that `history` lists at one of the replayed positions.
pub async fn replay_once(
    config: &ReplicaConfig,
    env: &AdapterEnv,
    journal: Arc<dyn ReadJournal>,
    history: &JournalDescription,
) -> anyhow::Result<(Store, MvccState, ReplayFindings)> {
    let description = journal.describe().await?;
    let booted = boot::boot(
        config,
        env,
        &journal,
        &description,
        &BootProgress::default(),
    )
    .await;
    let BootedStore { store, state, .. } = booted.map_err(AdapterEndReason::into_error)?;
    let from = state.applied();
    let mut applier = Applier::new(
        state,
        store.clone(),
        boot::journal_key(&description),
        env.blocking_mode,
    );
    applier.markers.check_against(history);
    applier.comparison.note_hashes(env.hashes.clone());
    applier.observe(env.observer.clone());
    let target = journal.check_tail().await?.tail;
    let entries: Arc<dyn ReadJournal> = Arc::new(CrossRuntimeJournal::new(journal));
    let worker = WorkerThread::begin(env.blocking_mode, "apply")?;
    let step = BootStep::Replaying(Arc::new(ReplayProgress::new(&applier, target)));
    let applier = BootProgress::default()
        .follow(step, catch_up(applier, &entries, target, &worker))
        .await;
    let applier = applier.map_err(AdapterEndReason::into_error)?;
    check_level(&applier)?;
    if let Some(position) = applier.comparison.foreign_entry() {
        bail!(
            "the entry at {position} belongs to another branch, because its producer never existed in this one"
        );
    }
    if let Some(dispute) = applier.comparison.dispute() {
        bail!("{dispute}");
    }
    let findings = ReplayFindings {
        from,
        to: target,
        evidence: applier.comparison.evidence(),
        slowest: applier.slowest,
    };
    drop(applier);
    let (_, state) = store.load()?.context("the journal holds no state")?;
    Ok((store, state, findings))
}

/// If the journal was restored, appends and applies the entry that moves the state into the
/// journal's new generation.
async fn enter_generation(
    generation: u64,
    clock: &WallClock,
    (mut applier, mut tail): (Applier, CheckedTail),
    journal: &Arc<dyn Journal>,
    entries: &Arc<dyn ReadJournal>,
    worker: &WorkerThread,
) -> Result<(Applier, CheckedTail), AdapterEndReason> {
    while applier.view.with_state(MvccState::generation) < generation {
        tracing::info!(
            generation,
            "the journal was restored: the revision is raised, and clients list anew"
        );
        if !generation::begin(
            generation,
            applier.view.revision(),
            clock.now_ms(),
            &**journal,
        )
        .await
        {
            sleep(LOOK_EVERY).await;
        }
        tail = tail_of(&**journal).await;
        applier = catch_up(applier, entries, tail.tail, worker).await?;
        check_level(&applier)?;
    }
    Ok((applier, tail))
}

/// How one replay has ended.
enum Replayed {
    Undisputed(Box<Applier>, CheckedTail),
    /// The caller should drop the store and replay again, because that may lead to a different
    /// state.
    Disputed(ReplayDispute),
}

/// Applies the journal up to its tail, and keeps applying new entries while the result is disputed.
async fn catch_up_until_undisputed(
    applier: Applier,
    config: &ReplicaConfig,
    env: &AdapterEnv,
    journal: &Arc<dyn Journal>,
    entries: &Arc<dyn ReadJournal>,
    progress: &BootProgress,
    worker: &WorkerThread,
) -> Result<Replayed, AdapterEndReason> {
    let mut tail = tail_of(&**journal).await;
    let replay = Arc::new(ReplayProgress::new(&applier, tail.tail));
    let is_behind = replay.left() > 0;
    if is_behind {
        tracing::info!(from = %replay.applied(), target = %tail.tail, "replaying the journal");
    }
    let caught_up = catch_up(applier, entries, tail.tail, worker);
    let mut applier = progress
        .follow(BootStep::Replaying(replay.clone()), caught_up)
        .await?;
    check_level(&applier)?;
    if is_behind {
        tracing::info!(entries = replay.replayed(), took = ?replay.took(), "the journal is replayed");
    }
    let mut logged: Option<Instant> = None;
    while let Some(dispute) = applier.comparison.dispute() {
        if config
            .accept_replay
            .is_some_and(|position| dispute.contains(position))
        {
            tracing::warn!("disputed replay accepted by --accept-replay: {dispute}");
            applier.comparison.resume(None);
            break;
        }
        // Replay once more, to find out whether a fault in this machine's memory caused the
        // difference. Allow a second extra replay if the newest checkpoint is at or after
        // `dispute.differs`. That replay skips the disputed entries, because it starts from the
        // checkpoint, whose state most adapters confirmed.
        if let Some(newest) = boot::newest(&**journal).await.ok().flatten()
            && env
                .replays
                .begin(if newest < dispute.differs { 1 } else { 2 })
        {
            return Ok(Replayed::Disputed(dispute));
        }
        if logged.is_none_or(|logged| logged.elapsed() > DISPUTED_LOG_EVERY) {
            tracing::error!(
                trouble = %Trouble::DISAGREES,
                "not ready: {dispute}; see --accept-replay={}",
                dispute.differs
            );
            logged = Some(Instant::now());
        }
        // Keep applying, because other adapters may soon report the same state, which ends the
        // dispute.
        sleep(LOOK_EVERY).await;
        tail = tail_of(&**journal).await;
        applier = catch_up(applier, entries, tail.tail, worker).await?;
        check_level(&applier)?;
    }
    debug_assert!(
        applier.view.applied() >= tail.tail,
        "no client is served before the replay has reached the tail"
    );
    Ok(Replayed::Undisputed(Box::new(applier), tail))
}

/// Applies up to `target` on apply's own thread, because it may take long.
async fn catch_up(
    mut applier: Applier,
    entries: &Arc<dyn ReadJournal>,
    target: Position,
    worker: &WorkerThread,
) -> Result<Applier, AdapterEndReason> {
    let entries = entries.clone();
    let caught_up =
        worker.spawn(async move { applier.catch_up(&*entries, target).await.map(|()| applier) });
    caught_up.await.context("apply ended unexpectedly")?
}

fn check_level(applier: &Applier) -> anyhow::Result<()> {
    match applier.apply_status.lock().stopped_by_level {
        Some(level) => {
            bail!(
                "the journal has an entry of level {level}, which this program does not know: upgrade this adapter"
            )
        }
        None => Ok(()),
    }
}
