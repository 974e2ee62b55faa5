//! Starts a [`Replica`]: replays the journal, takes the adapter's name, and runs the replica's
//! background tasks. The steps are [`PreparedReplica::replay`], [`PreparedReplica::start`] and
//! [`StartedReplica::wait_for_member_id`]. Between them, the caller can let a member's node join
//! the journal.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use etcd_memory::MemoryBudget;
use journal_client::{CheckedTail, Journal, JournalDescription, MemoryJournal};
use parking_lot::Mutex;
use proto::Position;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::apply::{Applier, ApplyStatus, ApplySubscribers};
use super::boot::progress::BootProgress;
use super::boot::replay::{self, ReplayedReplica};
use super::checkpoint::due::{CheckpointSchedule, ENTRIES_PER_SECOND};
use super::checkpoint::write::CheckpointTask;
use super::env::{AdapterEnv, BlockingMode, WorkerThread};
use super::lease_clock::LeaseClock;
use super::linearizable::ReadConfirmer;
use super::name::{self, DirectoryIdentity};
use super::partitions::{
    PartitionQuotaDefaults, PartitionRefresher, PartitionsHandle, QuotaAdmission,
};
use super::periodic_tasks::{
    auto_compact, auto_disarm, flush_without_journal, forget_departed, raise_level,
    run_lease_clock, trim_applied, watch_journal, watch_quota, watch_store_space,
};
use super::proposal::{ProposalSendingLoop, SelfDescription};
use super::view::ReadView;
use super::watch::{CatchUpReader, WatchHub};
use super::{Replica, boot};
use crate::config::{JournalSource, ReplicaConfig};
use crate::end::AdapterEndReason;
use crate::failover::served;
use crate::metrics::AdapterMetrics;
use crate::process::tasks::TaskSet;
use crate::record::LocalJournalRecord;
use etcd_state::command::{HelloNode, JournaledStatusReport};
use etcd_state::mvcc::{Member, MvccState};

/// Timeout at startup for appending the status report which announces that this adapter is serving.
const REPORT_MAX: Duration = Duration::from_secs(2);
/// How long the adapter waits for the journal to accept its `Hello`. After that, the adapter serves
/// reads anyway.
const HELLO_MAX: Duration = Duration::from_secs(1);

/// The parts of the process that a replica uses.
#[derive(Clone, Copy)]
pub struct ProcessResources<'a> {
    pub config: &'a ReplicaConfig,
    pub env: &'a AdapterEnv,
    pub metrics: &'a Arc<AdapterMetrics>,
    pub memory: &'a MemoryBudget,
    /// Where the replica reports the progress of its start.
    pub progress: &'a BootProgress,
    /// Ends the replica's tasks.
    pub stop: &'a CancellationToken,
}

/// The tasks and threads of a running replica. Dropping it aborts them.
pub struct BackgroundTasks {
    pub tasks: TaskSet,
    /// The thread of apply.
    applying: WorkerThread,
    /// The thread of the catch-up reader.
    reading: WorkerThread,
    pub journal: Arc<dyn Journal>,
}

/// A replica that has replayed the journal, and has proposed nothing yet.
pub struct PreparedReplica {
    refresh: PartitionRefresher,
    partitions: PartitionsHandle,
    replayed: ReplayedReplica,
    background: BackgroundTasks,
}

/// A replica whose tasks run, but which may not know its member id yet.
pub struct StartedReplica {
    pub replica: Arc<Replica>,
    pub background: BackgroundTasks,
    has_joined: watch::Receiver<bool>,
}

impl PreparedReplica {
    /// Replays the journal, and records that this adapter runs on it.
    pub async fn replay(
        journal: Arc<dyn Journal>,
        description: JournalDescription,
        process: ProcessResources<'_>,
    ) -> Result<PreparedReplica, AdapterEndReason> {
        let ProcessResources {
            config,
            env,
            metrics,
            progress,
            stop,
            ..
        } = process;
        if let JournalSource::Cluster(_) = config.source {
            boot::check_policy(&description)?;
        }
        let background = BackgroundTasks {
            tasks: TaskSet::new(stop.clone()),
            applying: WorkerThread::begin(env.blocking_mode, "apply")?,
            reading: WorkerThread::begin(env.blocking_mode, "catch-up")?,
            journal: journal.clone(),
        };
        let mut replayed = replay::replay(
            config,
            env,
            journal,
            description,
            metrics.clone(),
            progress,
            &background.applying,
        )
        .await?;
        // This comes before the record, so that the adapter is not bound to a journal that it
        // refuses.
        let view = &replayed.applier.view;
        view.with_state(|state| boot::check_kind(config, state))
            .map_err(AdapterEndReason::CannotContinue)?;
        let partitions = PartitionsHandle::default();
        let file_system_bytes = replayed
            .store_space
            .as_ref()
            .and_then(|store_space| store_space.total().ok());
        let defaults = PartitionQuotaDefaults {
            quota: config.limits.quota_bytes,
            file_system_bytes,
        };
        let mut refresh =
            PartitionRefresher::new(replayed.applier.view.clone(), partitions.clone(), defaults);
        refresh
            .reload()
            .await
            .context("cannot read the partition table")?;
        clear_if_full(config, &partitions, &mut replayed).await?;
        let tier = partitions
            .in_force()
            .and_then(|in_force| in_force.table.tier);
        let needs_bytes = tier
            .map(|tier| tier.compressed_bytes())
            .or(config.limits.quota_bytes);
        if let Some((store_space, needs_bytes)) = replayed.store_space.as_ref().zip(needs_bytes) {
            store_space.warn_if_too_small(needs_bytes);
        }
        boot::record(config, env, &replayed.description)?;
        Ok(PreparedReplica {
            refresh,
            partitions,
            replayed,
            background,
        })
    }

    pub fn view(&self) -> &ReadView {
        &self.replayed.applier.view
    }

    /// Takes the adapter's name, starts all background tasks, and proposes `Hello`.
    pub async fn start(
        self,
        hello_node: Option<HelloNode>,
        process: ProcessResources<'_>,
    ) -> Result<StartedReplica, AdapterEndReason> {
        let ProcessResources { config, env, .. } = process;
        let PreparedReplica {
            mut background,
            mut replayed,
            partitions,
            refresh,
        } = self;
        let (identity, current) =
            take_name(config, env, &replayed.applier.view, &*replayed.journal).await?;

        let (replica, proposals) = Replica::new(
            &mut replayed,
            identity,
            hello_node,
            current,
            partitions,
            process,
        );
        let replica = Arc::new(replica);
        background.write_checkpoints(&replica, &replayed, process);
        let has_joined = replica.subscribe(&mut replayed.applier);
        background.follow_journal(&replica, replayed, proposals, process);
        background.run_periodic_tasks(&replica, env.blocking_mode);
        background.tasks.until_stop(refresh.run());
        Ok(StartedReplica {
            replica,
            background,
            has_joined,
        })
    }
}

impl StartedReplica {
    /// Waits until this adapter has learned its member id from the journal. Call it before serving,
    /// because every response header contains the id.
    pub async fn wait_for_member_id(&mut self) -> Result<(), AdapterEndReason> {
        // If the id and a task's failure are both ready, the id wins (`biased`): the start
        // succeeds, and the caller gets the failure from `Adapter::failed`.
        tokio::select! {
            biased;
            Ok(_) = self.has_joined.wait_for(|joined| *joined) => Ok(()),
            () = hello_is_late(&self.replica) => Ok(()),
            error = self.background.tasks.first_failure() => Err(error),
        }
    }
}

impl Replica {
    /// Opens the store without a journal, to hand it out. Returns `None` if the store holds no
    /// state. The replica's only task, which opens snapshots, is added to `tasks`.
    pub async fn offline(
        process: ProcessResources<'_>,
        tasks: &mut TaskSet,
    ) -> anyhow::Result<Option<Arc<Replica>>> {
        let ProcessResources { config, env, .. } = process;
        let Some((record, store, state)) = boot::open_offline(config, env).await? else {
            return Ok(None);
        };
        let cluster_id = state.cluster();
        let member = own_member(config, &state).map(|member| member.id);
        // The replica's parts need a journal, but never use this one, because their tasks do not
        // run.
        let journal: Arc<dyn Journal> = Arc::new(MemoryJournal::new(record.name.clone()));
        // The store of a killed adapter lacks entries that its clients have seen. Status shows that
        // as the tail.
        let served = env
            .data_directory
            .is_none()
            .then(|| served::read(&config.data_dir))
            .flatten();
        let served = served
            .filter(|(key, _)| *key == record.identity.key)
            .map(|(_, served)| served);
        let mut replayed = ReplayedReplica {
            description: journal.describe().await?,
            tail: CheckedTail {
                tail: served.unwrap_or(state.applied()),
                ..journal.check_tail().await?
            },
            entries: journal.clone(),
            journal,
            applier: Applier::new(state, store, record.identity.key, env.blocking_mode),
            cluster_id,
            store_space: None,
        };
        let (replica, _) = Replica::new(
            &mut replayed,
            DirectoryIdentity::default(),
            None,
            Position::NONE,
            PartitionsHandle::default(),
            process,
        );
        let member_id = OnceLock::from(member.unwrap_or_default());
        let journal_key = record.identity.key;
        let replica = Replica {
            journal_key,
            member_id,
            is_offline: true,
            record,
            served_before: served,
            ..replica
        };
        replica.proposer.stop();
        let applier = replayed.applier;
        tasks.until_stop(async move {
            let requested = applier.snapshots.requested();
            while applier.snapshots.serve(None, &applier.view).is_ok() {
                requested.notified().await;
            }
        });
        Ok(Some(Arc::new(replica)))
    }

    /// Reports to the journal that this adapter is ready. Call it before the health checks pass.
    /// Once they pass, an operator may promote this adapter (if it is a learner) through any other
    /// adapter. That adapter refuses the promotion unless it has seen the report.
    pub async fn report_ready(&self) {
        self.reports_ready.store(true, Ordering::Release);
        let _ = tokio::time::timeout(REPORT_MAX, self.proposer.report()).await;
    }

    /// Creates the replica, and the task that sends its proposals. `current` is the producer that
    /// holds the name now.
    fn new(
        replayed: &mut ReplayedReplica,
        identity: DirectoryIdentity,
        node: Option<HelloNode>,
        current: Position,
        partitions: PartitionsHandle,
        process: ProcessResources<'_>,
    ) -> (Replica, ProposalSendingLoop) {
        let ProcessResources {
            config,
            env,
            metrics,
            memory,
            ..
        } = process;
        let ReplayedReplica {
            journal,
            description,
            applier,
            cluster_id,
            store_space,
            tail,
            ..
        } = replayed;
        let view = applier.view.clone();
        let apply_status = applier.apply_status.clone();
        let self_description = SelfDescription {
            name: config.name.clone(),
            identity,
            node,
            peer_urls: config.peer_urls.clone(),
            client_urls: config.client_urls.clone(),
        };
        let timeout = config.limits.request_timeout();
        let reports_ready = Arc::new(AtomicBool::new(false));
        let status_report = {
            let level = config.level;
            let apply_status = apply_status.clone();
            let ready = reports_ready.clone();
            let view = view.clone();
            let clock = env.wall_clock.clone();
            let listens = config.listens_for_peers;
            move || {
                let ApplyStatus {
                    applied,
                    hash,
                    flushed,
                    ..
                } = *apply_status.lock();
                JournaledStatusReport {
                    applied,
                    hash,
                    revision: view.revision(),
                    time_ms: clock.now_ms(),
                    flushed,
                    level,
                    ready: ready.load(Ordering::Acquire),
                    listens,
                }
            }
        };
        let random = env.random.clone();
        let nonce = move || random.next();
        let request_memory_bytes = memory.connections.bytes_max();
        let (proposer, mut proposals) = ProposalSendingLoop::new(
            journal.clone(),
            self_description,
            current,
            timeout,
            request_memory_bytes,
            status_report,
            nonce,
        );
        proposals.fit_into(description.entry_bytes_max);
        proposer.set_level_in_force(view.with_state(|state| state.level()));
        {
            // A rise of the journal's term above `last_term` counts as an interruption (a time in
            // which lease renewals may have been lost). Leader changes before now do not matter to
            // the lease clock, which starts here. So begin with the current term.
            let mut apply_status = apply_status.lock();
            apply_status.last_term = apply_status.last_term.max(tail.term);
        }
        let quotas = QuotaAdmission {
            view: view.clone(),
            partitions: partitions.clone(),
            quota_bytes: config.limits.quota_bytes,
        };
        let replica = Replica {
            config: config.clone(),
            journal_key: boot::journal_key(description),
            cluster_id: *cluster_id,
            member_id: OnceLock::new(),
            reads: ReadConfirmer::new(proposer.clone(), view.applied(), *tail, timeout),
            hub: WatchHub::new(view.clone(), memory.watches.clone()),
            view,
            proposer,
            partitions,
            quotas: quotas.clone(),
            snapshots: applier.snapshots.clone(),
            checkpoints: Arc::default(),
            leases: Arc::new(Mutex::new(LeaseClock::new(Instant::now(), config.silence))),
            apply_status,
            work: env.liveness.work.clone(),
            store_space: store_space.take(),
            forwarded: applier
                .served
                .position
                .as_ref()
                .map(|served| served.forwarded()),
            reports_ready,
            is_offline: false,
            record: LocalJournalRecord::of(description),
            data_directory: boot::data_directory(config, env),
            // The replay has passed everything that was committed before this start.
            served_before: Some(Position::NONE),
        };
        (
            replica,
            proposals.measured_by(metrics.clone()).limited_by(quotas),
        )
    }

    /// Makes apply notify the replica's parts. The returned value turns true once the member id is
    /// known.
    fn subscribe(self: &Arc<Self>, applier: &mut Applier) -> watch::Receiver<bool> {
        let (joined, has_joined) = watch::channel(false);
        let replica = self.clone();
        applier.notify(ApplySubscribers {
            name: self.config.name.clone(),
            node: self.config.node.map(|node| node.id),
            proposer: self.proposer.clone(),
            reads: self.reads.clone(),
            hub: self.hub.clone(),
            leases: self.leases.clone(),
            member: Box::new(move |member| {
                let own = *replica.member_id.get_or_init(|| member);
                joined.send_replace(true);
                own == member
            }),
        });
        has_joined
    }
}

impl BackgroundTasks {
    /// Trims the entries that the replica has applied. Call it only for a journal that no other
    /// adapter reads.
    pub fn trim_applied(&mut self, replica: &Arc<Replica>) {
        self.tasks
            .until_stop(trim_applied(replica.clone(), self.journal.clone()));
    }

    /// Waits until the tasks have ended, after a stop or an abort. Waits for the threads too,
    /// because work that apply began may still use the store: a long entry, a flush, or a sweep
    /// (the deletion of compacted rows).
    pub async fn join(mut self) {
        self.tasks.join().await;
        self.applying.end().await;
        self.reading.end().await;
    }

    /// Starts the checkpoint writer, unless checkpoints are turned off.
    fn write_checkpoints(
        &mut self,
        replica: &Arc<Replica>,
        replayed: &ReplayedReplica,
        process: ProcessResources<'_>,
    ) {
        let ProcessResources {
            config,
            env,
            metrics,
            ..
        } = process;
        let Some(bytes_min) = config.checkpoint_tail_bytes else {
            return;
        };
        // The schedule needs the replay speed, to estimate how long a restart would take. So far
        // only the replay has applied entries, so the measured rate of apply is the replay speed.
        let entries_per_second = metrics.entries_per_second().unwrap_or(ENTRIES_PER_SECOND);
        let schedule =
            CheckpointSchedule::new(bytes_min, entries_per_second, config.checkpoint_idle)
                .with_age_max(config.checkpoint_age_max);
        let writer = CheckpointTask {
            journal: self.journal.clone(),
            view: replica.view.clone(),
            snapshots: replica.snapshots.clone(),
            proposer: replica.proposer.clone(),
            votes: replayed.applier.markers.votes.clone(),
            progress: replica.checkpoints.clone(),
            has_space: {
                let replica = replica.clone();
                Box::new(move || !replica.is_below_reserve())
            },
            agrees: {
                let apply_status = replica.apply_status.clone();
                Box::new(move || apply_status.lock().disagrees.is_none())
            },
            blocking_mode: env.blocking_mode,
            random: env.random.clone(),
            wall_clock: env.wall_clock.clone(),
            piece_bytes_max: usize::try_from(replayed.description.entry_bytes_max)
                .unwrap_or(usize::MAX),
            every: config.checkpoint_every,
        };
        self.tasks.until_stop(writer.run(schedule));
    }

    /// Starts the tasks that serve requests: the catch-up reader, apply, read confirmation and
    /// proposals.
    fn follow_journal(
        &mut self,
        replica: &Replica,
        replayed: ReplayedReplica,
        proposals: ProposalSendingLoop,
        process: ProcessResources<'_>,
    ) {
        let ProcessResources {
            env, metrics, stop, ..
        } = process;
        let reader = CatchUpReader::new(replica.hub.clone());
        let liveness = env.liveness.clone().watch("catch-up".into());
        let reading = self.reading.spawn({
            let stop = stop.clone();
            let read =
                async move { tokio::select!(read = reader.run() => read, () = liveness => Ok(())) };
            async move { stop.run_until_cancelled(read).await.unwrap_or(Ok(())) }
        });
        self.tasks.spawn(async move {
            Ok(reading
                .await
                .context("the catch-up reader ended unexpectedly")??)
        });
        let applying = self
            .applying
            .spawn(replayed.applier.run(replayed.entries, stop.clone()));
        self.tasks
            .spawn(async move { applying.await.context("apply ended unexpectedly")? });
        {
            let reads = replica.reads.clone();
            let journal = self.journal.clone();
            let metrics = metrics.clone();
            let stop = stop.clone();
            self.tasks.spawn(reads.run(journal, metrics, stop));
        }
        let stop = stop.clone();
        self.tasks.spawn(proposals.run(stop));
    }

    fn run_periodic_tasks(&mut self, replica: &Arc<Replica>, blocking_mode: BlockingMode) {
        self.tasks
            .until_stop(flush_without_journal(replica.clone(), blocking_mode));
        self.tasks.until_stop(run_lease_clock(replica.clone()));
        self.tasks.until_stop(auto_compact(replica.clone()));
        self.tasks.until_stop(raise_level(replica.clone()));
        self.tasks.until_stop(forget_departed(replica.clone()));
        self.tasks.until_stop(watch_quota(replica.clone()));
        self.tasks.until_stop(auto_disarm(replica.clone()));
        self.tasks.until_stop(watch_journal(replica.clone()));
        self.tasks.until_stop(watch_store_space(replica.clone()));
    }
}

/// Compacted rows count towards the quota and take disk space until they are deleted. If the store
/// is at its quota or short of disk space, deletes them now, because otherwise the first write
/// would raise the NOSPACE alarm. A full partition raises no alarm, and so does not delay the
/// start.
async fn clear_if_full(
    config: &ReplicaConfig,
    partitions: &PartitionsHandle,
    replayed: &mut ReplayedReplica,
) -> Result<(), AdapterEndReason> {
    let ReplayedReplica {
        applier,
        store_space,
        ..
    } = replayed;
    let quota = config
        .limits
        .quota_bytes
        .filter(|_| partitions.in_force().is_none());
    let is_full = quota.is_some_and(|quota| applier.view.logical_bytes() >= quota);
    if is_full
        || store_space
            .as_ref()
            .is_some_and(|store_space| store_space.falls_short(1).unwrap_or(false))
    {
        applier.garbage.clear().await?;
    }
    Ok(())
}

fn own_member<'a>(config: &ReplicaConfig, state: &'a MvccState) -> Option<&'a Member> {
    state.member_of(&config.name, config.node.map(|node| node.id))
}

/// Waits until no other adapter uses this adapter's name. Returns this adapter's identity, and the
/// producer that holds the name now, or `Position::NONE`.
async fn take_name(
    config: &ReplicaConfig,
    env: &AdapterEnv,
    view: &ReadView,
    journal: &dyn Journal,
) -> Result<(DirectoryIdentity, Position), AdapterEndReason> {
    let identity = boot::identity(config, env)
        .context("cannot store this adapter's identity in the data directory")?;
    let holder = view.with_state(|state| {
        let producer = own_member(config, state)?.producer?;
        Some((producer, state.producer(producer)?.nonce))
    });
    if let Some((producer, _)) = holder.filter(|(_, nonce)| !identity.drew(*nonce)) {
        name::wait_until_free(&config.name, journal, view.applied(), producer).await?;
    }
    Ok((
        identity,
        holder.map_or(Position::NONE, |(producer, _)| producer),
    ))
}

/// The journal may be unable to accept this adapter's `Hello`, for example because its disks are
/// full. This function returns once the adapter may serve reads without the `Hello`: after
/// `HELLO_MAX`, and only if the state already lists this adapter as a member. Without the second
/// condition, a removed member, whose `Hello` is always refused, would serve clients.
async fn hello_is_late(replica: &Replica) {
    loop {
        tokio::time::sleep(HELLO_MAX).await;
        let member_id = replica
            .view
            .with_state(|state| own_member(&replica.config, state).map(|member| member.id));
        if let Some(member) = member_id {
            replica.member_id.get_or_init(|| member);
            tracing::warn!(
                "serving reads only, because the journal has not accepted this adapter's hello yet"
            );
            return;
        }
    }
}
