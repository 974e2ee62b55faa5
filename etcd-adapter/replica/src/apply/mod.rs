//! Apply loop: the one task that follows the journal's tail and executes its entries (state machine
//! replication).
//!
//! It decodes entries, lets the `mvcc` state machine compute their effects, and writes the changes
//! in one batch (group commit). Then it publishes the new revision to readers, notifies the
//! watchers, and answers the waiting clients, always in this order. A store failure ends the
//! process. If this program cannot read an entry that a later release would apply, apply stops
//! before that entry (ADR 55).
//!
//! The [`Applier`] has a part for each of its other jobs. `StoreFlusher` and `MvccGarbageCollector`
//! maintain the store, `StateHashComparison` compares the state with that of other adapters, and
//! `MarkerHashes` takes part in checkpoints.

mod alarms;
mod comparison;
mod maintenance;
mod markers;
mod observer;
mod source;

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use journal_client::{EntryRun, ReadJournal, TailEntry, TailError, assert_promise};
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use proto::{BranchMark, NodeId, Position, Trouble};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::config::FORGET_AFTER;
use crate::divergence::history::ReplayDispute;
use crate::end::AdapterEndReason;
use crate::env::{BlockingMode, ChangeObserver, DataDirectory, DivergenceReplayCounter};
use crate::failover::served::ServedPositionWriter;
use crate::lease_clock::LeaseClock;
use crate::linearizable::ReadConfirmer;
use crate::metrics::AdapterMetrics;
use crate::process::liveness::ApplyWorkTracker;
use crate::process::store_space::StoreSpace;
use crate::process::tasks::RETRY;
use crate::proposal::{OwnEntryReport, Proposer};
use crate::record::JournalForked;
use crate::snapshot::SnapshotRegistry;
use crate::store::{Store, StoreBatch, StoreError, StoreJournalPosition, StoreWithBatch};
use crate::view::{PublishedState, ReadView};
use crate::watch::WatchHub;
use alarms::LoggedAlarms;
use comparison::StateHashComparison;
use maintenance::{MvccGarbageCollector, StoreFlusher};
use markers::MarkerHashes;
pub use source::CrossRuntimeJournal;

use etcd_state::command::{self, Command, DecodeError, EntryBody};
use etcd_state::mvcc::{
    ApplyResult, CommandAnswer, CommandRefusal, EntryInProgress, EntryOutcome, EntrySkipReason,
    MetaKey, MvccState, NextApplyStep, ValueLost,
};

/// Maximum number of runs (parts of the tail stream) that are applied and written together. Apply
/// takes only runs that have already arrived.
const RUNS_MAX: usize = 64;
/// No further run is taken once the runs hold this many bytes when they are decoded, because the
/// store's space is checked only between two groups of runs.
const RUNS_BYTES_MAX: usize = 64 << 20;
/// Size in bytes above which a batch is written, even if more entries are ready. The limit applies
/// to the bytes to be written to the store, because a small entry may write a lot. It also applies
/// to the decoded entries, because the batch holds them, and a compressed run may expand a lot.
const BATCH_BYTES_MAX: usize = 8 << 20;
/// A long entry is applied in steps, and the state is unlocked for readers between them. One step
/// changes this many keys. A step of this size takes about a millisecond.
const STEP_KEYS: usize = 1000;
/// If a tail stream delivers no entry for this long although the journal has more entries, apply
/// opens a new stream.
const STARVED_AFTER: Duration = Duration::from_secs(2);

/// The apply task's status, for health checks and metrics.
#[derive(Debug, Clone, Copy)]
pub struct ApplyStatus {
    pub applied: Position,
    pub hash: u128,
    pub flushed: Position,
    /// When `applied` last advanced.
    pub since: Instant,
    /// When apply began to write the served position, until that write returns.
    pub recording_since: Option<Instant>,
    /// Feature level of the entry that stopped apply.
    pub stopped_by_level: Option<u32>,
    /// Set if the replayed state differs from the state that adapters reported when they first
    /// applied the same entries (a disputed replay). Updated only while the adapter catches up.
    pub dispute: Option<ReplayDispute>,
    /// The last position at which another live adapter's state hash differed from ours.
    pub disagrees: Option<Position>,
    /// Whether our state lacks a majority among the compared adapters, counting this one.
    pub doubtful: bool,
    /// Number of other adapters' reports that were compared with our state.
    pub compared: u64,
    /// Number of those comparisons that ended in a disagreement.
    pub disagreed: u64,
    /// How often apply has seen the journal's Raft term rise.
    pub terms: u64,
    pub last_term: u64,
}

impl ApplyStatus {
    /// Records a published batch. Returns whether the journal has a new leader.
    fn advance(&mut self, applied: Position, hash: u128, term: u64) -> bool {
        if applied > self.applied {
            self.since = Instant::now();
        }
        self.applied = applied;
        self.hash = hash;
        self.recording_since = None;
        let has_new_leader = term > self.last_term;
        if has_new_leader {
            self.terms += u64::from(self.last_term > 0);
            self.last_term = term;
        }
        has_new_leader
    }
}

/// Shared between the apply task and the tasks that report its status.
pub type SharedApplyStatus = Arc<Mutex<ApplyStatus>>;

/// The services that apply notifies once the adapter proposes commands and serves clients. While
/// the adapter catches up at its start, apply has no subscribers.
pub struct ApplySubscribers {
    pub name: String,
    pub node: Option<NodeId>,
    pub proposer: Proposer,
    pub reads: ReadConfirmer,
    pub hub: WatchHub,
    pub leases: Arc<Mutex<LeaseClock>>,
    /// Called with this process's member ID when its `Hello` is applied. Returns `false` if this
    /// process has already served under a different member ID.
    pub member: Box<dyn Fn(u64) -> bool + Send>,
}

/// What an [`Applier`] shares with the rest of its adapter. The default shares nothing.
pub struct ApplierContext {
    pub metrics: Arc<AdapterMetrics>,
    pub work: ApplyWorkTracker,
    pub replays: DivergenceReplayCounter,
    /// How long the index keeps the versions that a compaction has made unreadable.
    pub forget_after: Duration,
    /// The disk space of the store. `None` if the store is not in a data directory.
    pub store_space: Option<StoreSpace>,
    pub served: ServedPositionRecorder,
    /// The highest feature level that this adapter supports.
    pub level: u32,
}

impl Default for ApplierContext {
    fn default() -> ApplierContext {
        ApplierContext {
            metrics: Arc::default(),
            work: ApplyWorkTracker::default(),
            replays: DivergenceReplayCounter::default(),
            forget_after: FORGET_AFTER,
            store_space: None,
            served: ServedPositionRecorder::default(),
            level: command::LEVEL,
        }
    }
}

/// Where apply records how far clients may have seen the journal.
#[derive(Default)]
pub struct ServedPositionRecorder {
    /// The file that records the served position. Apply updates it before clients can see a new
    /// state. `None` for an ephemeral adapter, and if the environment (`AdapterEnv`) replaces the
    /// data directory, as tests do.
    pub position: Option<ServedPositionWriter>,
    /// The environment's data directory, which records the marks if there is no `position`.
    pub data_directory: Option<Arc<dyn DataDirectory>>,
}

impl ServedPositionRecorder {
    /// Notes how far this adapter has read the journal's branch, before clients can see any of it.
    fn note_mark(&mut self, journal: u64, mark: BranchMark) {
        match (&mut self.position, &self.data_directory) {
            (Some(served), _) => served.set_mark(mark),
            (None, Some(data_directory)) => data_directory.keep_mark(journal, mark),
            (None, None) => {}
        }
    }

    fn advance(&mut self, applied: Position) -> Result<(), StoreError> {
        match &mut self.position {
            Some(served) => served.advance(applied).map_err(StoreError::ServedPosition),
            None => Ok(()),
        }
    }
}

/// The task's state.
pub struct Applier {
    state: Arc<RwLock<MvccState>>,
    store: Store,
    pub view: ReadView,
    /// The hash that identifies the journal (see `boot::journal_key`).
    journal: u64,
    /// The highest feature level that this adapter supports.
    level: u32,
    pub apply_status: SharedApplyStatus,
    pub metrics: Arc<AdapterMetrics>,
    /// Reports progress within a long entry, so that the supervisor does not mistake that entry for
    /// a hang.
    work: ApplyWorkTracker,
    pub snapshots: SnapshotRegistry,
    subscribers: Option<ApplySubscribers>,
    /// This adapter's newest producer.
    own: Option<Position>,
    pub served: ServedPositionRecorder,
    flusher: StoreFlusher,
    pub garbage: MvccGarbageCollector,
    pub comparison: StateHashComparison,
    pub markers: MarkerHashes,
    alarms: LoggedAlarms,
    observer: Option<Arc<dyn ChangeObserver>>,
    /// The time and position of the replayed entry that took longest, without the write to the
    /// store.
    pub slowest: (Duration, Position),
}

impl Applier {
    pub fn new(
        state: MvccState,
        store: Store,
        journal: u64,
        blocking_mode: BlockingMode,
    ) -> Applier {
        Applier::with_options(
            state,
            store,
            journal,
            blocking_mode,
            ApplierContext::default(),
        )
    }

    pub fn with_options(
        state: MvccState,
        store: Store,
        journal: u64,
        blocking_mode: BlockingMode,
        options: ApplierContext,
    ) -> Applier {
        let applied = state.applied();
        let hash = state.hash();
        let state = Arc::new(RwLock::new(state));
        store.attach(state.clone());
        let apply_status = ApplyStatus {
            applied,
            hash,
            flushed: Position::NONE.next(),
            since: Instant::now(),
            recording_since: None,
            stopped_by_level: None,
            dispute: None,
            disagrees: None,
            doubtful: false,
            compared: 0,
            disagreed: 0,
            terms: 0,
            last_term: 0,
        };
        let apply_status = Arc::new(Mutex::new(apply_status));
        let view = ReadView::new(state.clone(), store.clone());
        Applier {
            flusher: StoreFlusher::new(blocking_mode),
            garbage: MvccGarbageCollector::new(
                state.clone(),
                view.clone(),
                blocking_mode,
                &options,
            ),
            comparison: StateHashComparison::new(
                view.clone(),
                apply_status.clone(),
                options.replays,
            ),
            markers: MarkerHashes::new(view.clone(), blocking_mode),
            state,
            store,
            view,
            journal,
            level: options.level,
            apply_status,
            metrics: options.metrics,
            work: options.work,
            snapshots: SnapshotRegistry::default(),
            subscribers: None,
            own: None,
            served: options.served,
            alarms: LoggedAlarms::default(),
            observer: None,
            slowest: (Duration::ZERO, Position::NONE),
        }
    }

    /// Sets the services that apply notifies from now on.
    pub fn notify(&mut self, subscribers: ApplySubscribers) {
        {
            let now = Instant::now();
            let state = self.state.read();
            let mut clock = subscribers.leases.lock();
            state
                .leases()
                .iter()
                .for_each(|(id, lease)| clock.on_renewal(*id, lease.ttl, lease.renewed_at, now));
            state
                .producers()
                .iter()
                .for_each(|(id, producer)| clock.expect_producer(*id, producer.last_entry));
        }
        debug_assert!(self.subscribers.is_none(), "an adapter subscribes once");
        self.subscribers = Some(subscribers);
    }

    /// Applies entries until `target` is reached, or until an entry is above this program's feature
    /// level.
    pub async fn catch_up(
        &mut self,
        journal: &dyn ReadJournal,
        target: Position,
    ) -> Result<(), AdapterEndReason> {
        while self.view.applied() < target && self.apply_status.lock().stopped_by_level.is_none() {
            self.follow(journal, Some(target)).await?;
        }
        // A long replay calls `clear` from time to time, which leaves the store's swept revision
        // above 0. In that case, call `clear` once more, so that the adapter begins to serve with
        // little compacted data in its store.
        if self.store.swept() > 0 {
            self.garbage.clear().await?;
        }
        Ok(())
    }

    /// Applies entries as they arrive, until `stop` is cancelled.
    pub async fn run(
        mut self,
        journal: Arc<dyn ReadJournal>,
        stop: CancellationToken,
    ) -> Result<(), AdapterEndReason> {
        let follow = async {
            loop {
                self.follow(&*journal, None).await?;
                if self.apply_status.lock().stopped_by_level.is_some() {
                    return self.wait_for_upgrade().await;
                }
            }
        };
        let followed = stop.run_until_cancelled(follow).await;
        self.store.flush()?;
        followed.unwrap_or(Ok(()))
    }

    /// Keeps the adapter running while apply is stopped at an entry that only a newer program can
    /// apply. Until the upgrade, the existing state stays readable and the store is maintained.
    async fn wait_for_upgrade(&mut self) -> Result<(), AdapterEndReason> {
        let requested = self.snapshots.requested();
        loop {
            self.maintain()?;
            let _ = timeout_at(self.next_round(), requested.notified()).await;
        }
    }

    /// Reads one tail stream to its end.
    async fn follow(
        &mut self,
        journal: &dyn ReadJournal,
        target: Option<Position>,
    ) -> Result<(), AdapterEndReason> {
        let applied = self.view.applied();
        let mut tail = match journal.tail(applied).await {
            Ok(tail) => tail,
            Err(error) => {
                tracing::warn!(trouble = %Trouble::NO_JOURNAL, "cannot open the tail stream: {error}");
                // Run the maintenance, because it opens requested snapshots. So clients can save a
                // snapshot even while the journal is unreachable.
                self.maintain()?;
                sleep(RETRY).await;
                return Ok(());
            }
        };
        let opened = Instant::now();
        let requested = self.snapshots.requested();
        let mut round = opened;
        loop {
            let run = tokio::select! {
                biased;
                run = tail.next() => run,
                _ = timeout_at(round, requested.notified()) => {
                    self.maintain()?;
                    round = self.next_round();
                    if self.is_starved(opened) {
                        tracing::warn!("the tail stream is stalled although the journal has entries: reopening it");
                        return Ok(());
                    }
                    continue;
                }
            };
            let mut ended = false;
            let mut runs = Vec::new();
            match run {
                Some(Ok(run)) => runs.push(run),
                Some(Err(TailError::Gap { start })) => {
                    return Err(AdapterEndReason::Gap {
                        start,
                        applied: self.view.applied(),
                    });
                }
                Some(Err(TailError::Failed(error))) if error.is_fork() => {
                    return Err(AdapterEndReason::Forked(JournalForked(error.to_string())));
                }
                Some(Err(error)) => {
                    tracing::warn!(trouble = %Trouble::NO_JOURNAL, "the tail stream broke: {error}");
                    ended = true;
                }
                None => ended = true,
            }
            // Group commit: runs that are ready are written together.
            let mut bytes: usize = runs.iter().map(decoded_bytes).sum();
            while !ended && runs.len() < RUNS_MAX && bytes < RUNS_BYTES_MAX {
                match tail.next().now_or_never() {
                    Some(Some(Ok(run))) => {
                        bytes += decoded_bytes(&run);
                        runs.push(run);
                    }
                    Some(Some(Err(error))) => {
                        tracing::warn!("the tail stream broke: {error}");
                        ended = true;
                    }
                    Some(None) => ended = true,
                    None => break,
                }
            }
            let applied = self.apply(runs);
            self.work.rest();
            applied?;
            self.maintain()?;
            round = round.min(self.next_round());
            if self.subscribers.is_none() && self.garbage.needs_clearing() {
                self.garbage.clear().await?;
            }
            if ended {
                sleep(RETRY).await;
                return Ok(());
            }
            let stopped = self.apply_status.lock().stopped_by_level.is_some();
            if stopped || target.is_some_and(|target| self.view.applied() >= target) {
                return Ok(());
            }
        }
    }

    /// Whether the journal is known to have more entries, although the tail stream that was opened
    /// at `opened` has delivered none for a while.
    fn is_starved(&self, opened: Instant) -> bool {
        let Some(subscribers) = &self.subscribers else {
            return false;
        };
        let quiet = self
            .apply_status
            .lock()
            .since
            .elapsed()
            .min(opened.elapsed());
        // The next run may be large and the network slow, so the timeout must grow from one stream
        // to the next. `behind` is the time since the adapter fell behind, spent on this stream and
        // on earlier ones. Once `quiet` is half of `behind`, this stream has had as much time as
        // all earlier ones together.
        subscribers
            .reads
            .behind_for()
            .is_some_and(|behind| behind > STARVED_AFTER && quiet > STARVED_AFTER.max(behind / 2))
    }

    /// Applies the runs and publishes them, in as many batches as needed.
    fn apply(&mut self, runs: Vec<EntryRun>) -> Result<(), AdapterEndReason> {
        let mut pending = PendingBatch::begin(self.view.applied());
        for run in runs {
            pending.term = pending.term.max(run.term);
            if let Some(mark) = run.mark {
                self.served.note_mark(self.journal, mark);
            }
            for entry in run.entries {
                self.work.enter(entry.position);
                let mut marker = None;
                let replay_began = self.subscribers.is_none().then(Instant::now);
                match self.apply_entry(&entry, &mut pending.batch) {
                    Ok(Some((body, applied))) => {
                        marker = markers::marker(&body, &applied);
                        pending.all.push((body, applied));
                    }
                    Ok(None) => {}
                    Err(Stop::Level(level)) => {
                        self.apply_status.lock().stopped_by_level = Some(level);
                        return self.write_and_publish(pending);
                    }
                    Err(Stop::Fatal(fatal)) => return Err(fatal),
                }
                if let Some(began) = replay_began {
                    self.slowest = self.slowest.max((began.elapsed(), entry.position));
                }
                pending.origin = Some((entry.position, entry.crc));
                pending.applied = entry.position.next();
                pending.decoded_bytes += command::decoded_len(&entry.payload);
                if marker.is_some()
                    && self.subscribers.is_none()
                    && let Some(agrees) = self
                        .markers
                        .agrees_with_checkpoint(entry.position, &self.work)
                {
                    self.comparison.on_checkpoint(entry.position, agrees);
                }
                if marker.is_some() || pending.is_full() {
                    let next = PendingBatch::begin(pending.applied);
                    self.write_and_publish(std::mem::replace(&mut pending, next))?;
                }
                if let Some(checkpoint) = marker
                    && let Some(subscribers) = &self.subscribers
                {
                    self.snapshots.serve(Some(checkpoint), &self.view)?;
                    self.markers.report_content_hash(
                        entry.position,
                        self.snapshots.walk(),
                        subscribers.proposer.clone(),
                    );
                }
            }
            pending.applied = run.to;
        }
        self.write_and_publish(pending)
    }

    /// Writes what was applied, then publishes it and notifies the services.
    fn write_and_publish(&mut self, pending: PendingBatch) -> Result<(), AdapterEndReason> {
        let PendingBatch {
            began,
            batch,
            all,
            origin,
            applied,
            term,
            decoded_bytes: _,
        } = pending;
        if self.subscribers.is_none() {
            self.comparison.compare_with_history(&all);
        }
        debug_assert!(
            origin.is_some() || batch.is_empty(),
            "every change is written"
        );
        let mut rows = Vec::new();
        let (published, hash) = {
            let mut state = self.state.write();
            state.advance(applied);
            state.set_published(self.view.revision());
            let published = PublishedState::of(&state);
            let hash = state.hash();
            if let Some((entry, checksum)) = origin {
                let origin = StoreJournalPosition {
                    journal: self.journal,
                    entry,
                    checksum,
                    dispute: self.comparison.dispute(),
                };
                let sealed = batch.seal(&state, origin);
                drop(state);
                let began = Instant::now();
                for part in sealed.parts() {
                    self.store.write_part(part)?;
                    self.work.advance(part.rows.len());
                }
                self.metrics.commit.observe(began.elapsed());
                rows = sealed.into_rows();
            }
            (published, hash)
        };
        let revision = published.revision;
        if published.compact_revision > self.view.compact_revision() {
            self.garbage.on_compaction(published.compact_revision);
        }
        self.apply_status.lock().recording_since = Some(Instant::now());
        self.served.advance(applied)?;
        self.view.publish(published);
        if !all.is_empty() {
            self.metrics.applied(began.elapsed());
        }
        let has_new_leader = self.apply_status.lock().advance(applied, hash, term);
        self.compare_with_others(&all, applied, hash)?;
        let Some(subscribers) = &self.subscribers else {
            return Ok(());
        };
        self.alarms.log_changes(&self.state.read());
        let level = self.state.read().level();
        subscribers.proposer.set_level_in_force(level);
        if has_new_leader {
            subscribers.proposer.on_new_leader();
            subscribers.leases.lock().on_interruption(Instant::now());
        }
        // Only this task publishes to the view, so this checks the order of the steps here, and no
        // entry.
        assert_promise!(
            self.view.applied() == applied && self.view.revision() == revision,
            "watchers and callers must not learn of entries that reads do not show"
        );
        if !rows.is_empty() {
            subscribers.hub.publish(rows, revision)?;
        }
        let mut own_entries = Vec::new();
        for (body, applied) in all {
            self.announce_records(&applied);
            self.collect_own_entries(body, applied, &mut own_entries)?;
        }
        let Some(subscribers) = &self.subscribers else {
            return Ok(());
        };
        subscribers.reads.on_applied(applied);
        if !own_entries.is_empty() {
            subscribers.proposer.on_applied(own_entries);
        }
        if self.apply_status.lock().stopped_by_level.is_some() {
            subscribers.proposer.refuse();
        }
        Ok(())
    }

    /// Compares this adapter's hashes with those that other adapters report in these entries.
    fn compare_with_others(
        &mut self,
        all: &[(EntryBody, ApplyResult)],
        end: Position,
        hash: u128,
    ) -> Result<(), AdapterEndReason> {
        self.comparison.record_hashes(all, end, hash);
        for (body, applied) in all {
            if applied.outcome != EntryOutcome::Taken {
                continue;
            }
            if let Some(status_report) = applied.status_report {
                self.comparison
                    .compare(self.own, body.producer, status_report)?;
            }
            if self.subscribers.is_some() {
                self.markers
                    .compare_content_hashes(body, self.own, &mut self.comparison)?;
            }
            if comparison::begins_producer(applied) {
                self.markers.on_hello(applied);
            }
        }
        Ok(())
    }

    fn apply_entry(
        &self,
        entry: &TailEntry,
        batch: &mut StoreBatch,
    ) -> Result<Option<(EntryBody, ApplyResult)>, Stop> {
        let body = match command::decode(entry.payload.clone()) {
            Ok(body) => body,
            Err(DecodeError::UnknownContent { header, why })
                if self.state.read().expects(header) =>
            {
                tracing::error!(
                    trouble = %Trouble::UPGRADE_NEEDED,
                    position = %entry.position,
                    level = header.level,
                    %why,
                    "an entry needs a higher feature level: upgrade this adapter"
                );
                // New content needs a new level, even if the entry's writer has not named one.
                return Err(Stop::Level(header.level.max(command::LEVEL + 1)));
            }
            Err(DecodeError::UnknownFormat { format }) => {
                tracing::error!(
                    trouble = %Trouble::UPGRADE_NEEDED,
                    position = %entry.position,
                    format,
                    "an entry has an unknown format: upgrade this adapter"
                );
                // A new format comes with a new level, so the entry needs the next one at least.
                return Err(Stop::Level(command::LEVEL + 1));
            }
            // The next process reads the entry again, in case only this copy of it is damaged.
            Err(error @ DecodeError::Damaged) => {
                let what = format!("cannot apply position {}", entry.position);
                let error = anyhow::Error::new(error).context(what);
                return Err(Stop::Fatal(AdapterEndReason::Failed(error)));
            }
            // Empty entries are expected after a restore, which puts one at each position where the
            // old journal had one of Raft's own records. So they get no warning.
            Err(DecodeError::Malformed(_)) if entry.payload.is_empty() => {
                tracing::debug!(position = %entry.position, "skipping an empty entry");
                return Ok(None);
            }
            Err(DecodeError::Malformed(why) | DecodeError::UnknownContent { why, .. }) => {
                tracing::warn!(position = %entry.position, "skipping an entry that no adapter applies: {why}");
                return Ok(None);
            }
        };
        let mut applied = self
            .in_steps(entry.position, &body, batch)
            .map_err(|lost| Stop::Fatal(lost.into()))?;
        self.check_level_in_force().map_err(Stop::Fatal)?;
        self.metrics.entry(&applied);
        self.show_changes(entry, &body, &applied, batch)
            .map_err(|lost| Stop::Fatal(lost.into()))?;
        batch.add(std::mem::take(&mut applied.changes), &applied.dirty);
        Ok(Some((body, applied)))
    }

    /// Ends this process before it writes or shows what it has applied under a level that it lacks,
    /// because such a level may change the hashes and costs of known commands, too. The level
    /// cannot pass a running member, so this happens at the start of a release that was put back.
    fn check_level_in_force(&self) -> Result<(), AdapterEndReason> {
        let in_force = self.state.read().level();
        if in_force <= self.level {
            return Ok(());
        }
        Err(AdapterEndReason::Failed(anyhow::anyhow!(
            "{}: the cluster is at feature level {in_force}, and this program knows {}: upgrade this adapter",
            Trouble::UPGRADE_NEEDED,
            self.level
        )))
    }

    /// Applies an entry in steps. The state is unlocked between them, so that readers wait for one
    /// step at most, however long the entry takes.
    fn in_steps(
        &self,
        position: Position,
        body: &EntryBody,
        batch: &StoreBatch,
    ) -> Result<ApplyResult, ValueLost> {
        let staged = StoreWithBatch {
            store: &self.store,
            batch,
        };
        let mut entry = EntryInProgress::begin(position, body);
        loop {
            let mut state = self.state.write();
            match entry.advance(&mut state, &staged, STEP_KEYS)? {
                NextApplyStep::Finish => break,
                NextApplyStep::Advance => {
                    // Unlock fairly, because otherwise this thread would lock the state again
                    // before the waiting threads wake up.
                    RwLockWriteGuard::unlock_fair(state);
                    self.work.advance(STEP_KEYS);
                }
                NextApplyStep::Decide => {
                    drop(state);
                    entry.decide(&self.state.read(), &staged)?;
                }
            }
        }
        Ok(entry.finish())
    }

    /// Tells the lease clock and the membership task which records an entry has changed.
    fn announce_records(&self, applied: &ApplyResult) {
        let Some(subscribers) = &self.subscribers else {
            return;
        };
        if applied.dirty.is_empty() {
            return;
        }
        let now = Instant::now();
        let state = self.state.read();
        let mut clock = subscribers.leases.lock();
        for key in &applied.dirty {
            match key {
                MetaKey::Lease(id) => match state.lease(*id) {
                    Some(lease) => clock.on_renewal(*id, lease.ttl, lease.renewed_at, now),
                    None => clock.remove_lease(*id),
                },
                MetaKey::Producer(id) => match state.producer(*id) {
                    Some(producer) => clock.on_entry(*id, producer.last_entry, now),
                    None => clock.remove_producer(*id),
                },
                MetaKey::Member(_) | MetaKey::Auth => self.view.membership().notify_one(),
                MetaKey::Scalars | MetaKey::Past | MetaKey::Token(_) => {}
            }
        }
    }

    /// Collects the effects of an entry on this adapter's own proposals.
    fn collect_own_entries(
        &mut self,
        body: EntryBody,
        applied: ApplyResult,
        own_entries: &mut Vec<OwnEntryReport>,
    ) -> Result<(), AdapterEndReason> {
        let Some(subscribers) = &self.subscribers else {
            return Ok(());
        };
        // If this entry ended this adapter's producer, tell the proposer. Telling it any sooner
        // would be wrong, because the proposer must first answer the producer's earlier entries. So
        // check `applied.ended` instead of the state: the state already reflects the whole batch,
        // and shows the producer as gone at those earlier entries, too.
        let ended = self.own.filter(|own| applied.ended.contains(own));
        if let [Command::Hello(hello)] = &body.commands[..]
            && body.producer == Position::NONE
            && hello.node.as_ref().map(|node| node.id) == subscribers.node
            && (subscribers.node.is_some() || hello.name == subscribers.name)
        {
            match applied.replies.first().map(|reply| &reply.result) {
                Some(Ok(CommandAnswer::Hello { member })) => {
                    if subscribers.proposer.has_sent_hello(hello.nonce) {
                        self.own = Some(applied.position);
                        // If the `Hello` got a different member ID than this process had before,
                        // then its member was removed while the process had no contact, and a new
                        // member was added in its place, perhaps as a learner. Stop in that case,
                        // because a process must never become another member.
                        if !(subscribers.member)(*member) {
                            return Err(AdapterEndReason::Removed);
                        }
                    }
                    own_entries.push(OwnEntryReport::Started {
                        nonce: hello.nonce,
                        position: applied.position,
                    });
                }
                Some(Err(
                    refusal @ (CommandRefusal::HelloRemoved
                    | CommandRefusal::HelloLostData(_)
                    | CommandRefusal::HelloNotAdded),
                )) if subscribers.proposer.has_sent_hello(hello.nonce) => {
                    return Err(AdapterEndReason::of_hello(refusal.clone()));
                }
                _ => {
                    let state = self.state.read();
                    let current = state
                        .member_of(&hello.name, subscribers.node)
                        .and_then(|member| member.producer);
                    own_entries.push(OwnEntryReport::Refused {
                        nonce: hello.nonce,
                        current: current.unwrap_or(Position::NONE),
                    });
                }
            }
        } else if Some(body.producer) == self.own {
            let producer = body.producer;
            let seq = applied.seq;
            let position = applied.position;
            match applied.outcome {
                EntryOutcome::Taken => own_entries.push(OwnEntryReport::Applied {
                    producer,
                    seq,
                    replies: applied.replies,
                }),
                EntryOutcome::Skipped(EntrySkipReason::NotLive) => {}
                EntryOutcome::Skipped(_) => own_entries.push(OwnEntryReport::Skipped {
                    producer,
                    seq,
                    position,
                }),
            }
        }
        own_entries.extend(ended.map(|producer| OwnEntryReport::Gone { producer }));
        Ok(())
    }
}

impl Drop for Applier {
    fn drop(&mut self) {
        self.snapshots.end();
    }
}

/// Entries that were applied and are not published yet.
struct PendingBatch {
    began: Instant,
    batch: StoreBatch,
    all: Vec<(EntryBody, ApplyResult)>,
    decoded_bytes: usize,
    /// The position of the batch's last entry, and the checksum of that entry's payload.
    origin: Option<(Position, u32)>,
    /// The next position to apply.
    applied: Position,
    term: u64,
}

impl PendingBatch {
    fn begin(applied: Position) -> PendingBatch {
        PendingBatch {
            began: Instant::now(),
            batch: StoreBatch::default(),
            all: Vec::new(),
            decoded_bytes: 0,
            origin: None,
            applied,
            term: 0,
        }
    }

    fn is_full(&self) -> bool {
        self.batch.bytes().max(self.decoded_bytes) > BATCH_BYTES_MAX
    }
}

/// Why an entry was not applied.
enum Stop {
    Level(u32),
    Fatal(AdapterEndReason),
}

fn decoded_bytes(run: &EntryRun) -> usize {
    let payloads = run.entries.iter().map(|entry| &entry.payload);
    payloads.map(|payload| command::decoded_len(payload)).sum()
}

#[cfg(test)]
mod tests;
