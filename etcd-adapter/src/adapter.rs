//! The adapter: opens its listeners, replays the journal, serves clients, runs the background tasks, and shuts down
//! gracefully.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use futures::future::BoxFuture;
use journal_client::Journal;
use parking_lot::Mutex;
use proto::Trouble;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::api::{Calls, Passwords, Services, Shared, Tokens};
use crate::config::{Config, Source};
use crate::front::connection::{Front, certificates};
use crate::front::health::Health;
use crate::front::listen::OpenListeners;
use crate::front::listen::{ClientListener, Threads};
use crate::front::pages::Pages;
use crate::front::standby_service::{StandbyService, TunnelPages};
use crate::memory::Budget;
use crate::metrics::Metrics;
use crate::periodic_tasks::{
    auto_compact, auto_disarm, raise_level, run_lease_clock, trim_applied, watch_journal, watch_store_space,
};
use crate::process::drain::Drain;
use crate::replica::apply::{ApplyStatus, Fatal, SharedApplyStatus, Subscribers};
use crate::replica::boot;
use crate::replica::boot::replay::{self, ReplayedReplica};
use crate::replica::checkpoint::due::{ENTRIES_PER_SECOND, Schedule};
use crate::replica::checkpoint::write::Writer;
use crate::replica::env::{Env, Worker};
use crate::replica::lease_clock::LeaseClock;
use crate::replica::linearizable::ReadConfirmation;
use crate::replica::name;
use crate::replica::proposal::{EndReason, Proposals, SelfDescription};
use crate::replica::watch::{CatchUpReader, Hub};
use etcd_state::command::{Command, StatusReport};

/// At shutdown, connections get this long to finish their calls. Then the background tasks get this long to exit.
const GRACE: Duration = Duration::from_secs(5);
/// During a failover, standby adapters serve this adapter's clients. Before this adapter takes its clients back, it
/// waits at most this long to catch up with the state that the clients saw on the standby adapters. After the timeout,
/// it leaves the clients with a standby adapter if one is serving them, and otherwise accepts them anyway.
const FOLLOW_MAX: Duration = Duration::from_secs(2);
/// Timeout at shutdown for appending this adapter's last entry, which ends its producer (its session in the journal).
const LEAVE_MAX: Duration = Duration::from_secs(1);
/// Timeout at startup for appending the status report which announces that this adapter is serving.
const REPORT_MAX: Duration = Duration::from_secs(2);
/// How long the adapter waits for the journal to accept its `Hello`. After that, the adapter serves reads anyway.
const HELLO_MAX: Duration = Duration::from_secs(1);

/// A running adapter.
pub struct Adapter {
    /// The addresses at which clients reach it.
    pub addresses: Vec<String>,
    pub shared: Arc<Shared>,
    /// The client listeners, each with the `Front` that serves its connections.
    listeners: Vec<(Arc<ClientListener>, Front)>,
    /// The drain of the current clients' connections. A failover begins this drain, and so ends those connections.
    /// [`Adapter::accept`] replaces it with a new drain that has not begun. So while the adapter accepts no clients,
    /// this drain has already begun.
    drain: Arc<Mutex<Drain>>,
    /// Cancelled first at shutdown: no new connections, and long streams end.
    closing: CancellationToken,
    /// Cancelled after `closing`: all background tasks end.
    stop: CancellationToken,
    tasks: JoinSet<anyhow::Result<()>>,
    threads: Arc<Threads>,
    /// The threads on which apply and the catch-up reader run.
    workers: [Worker; 2],
    journal: Arc<dyn Journal>,
}

impl Adapter {
    /// Starts an adapter. Returns once it serves clients.
    pub async fn start(config: Config) -> anyhow::Result<Adapter> {
        Adapter::start_in(config, Env::default(), None, None).await
    }

    /// Like [`Adapter::start`], on a journal that is open already.
    pub async fn start_on(config: Config, journal: Option<Arc<dyn Journal>>) -> anyhow::Result<Adapter> {
        Adapter::start_in(config, Env::default(), journal, None).await
    }

    /// Like [`Adapter::start_on`], with a replaceable environment (clocks, randomness, network) and listeners that
    /// are open already.
    pub async fn start_in(
        config: Config,
        env: Env,
        journal: Option<Arc<dyn Journal>>,
        listeners: Option<OpenListeners>,
    ) -> anyhow::Result<Adapter> {
        let mut adapter = Adapter::prepare(config, env, journal, listeners).await?;
        adapter.accept();
        Ok(adapter)
    }

    /// Returns once clients could be served. No client is accepted before [`Adapter::accept`].
    ///
    /// The future is boxed, because otherwise every program and test that awaits it compiles the whole adapter again.
    pub fn prepare(
        config: Config,
        env: Env,
        journal: Option<Arc<dyn Journal>>,
        listeners: Option<OpenListeners>,
    ) -> BoxFuture<'static, anyhow::Result<Adapter>> {
        Box::pin(Adapter::assemble(config, env, journal, listeners))
    }

    async fn assemble(
        config: Config,
        env: Env,
        journal: Option<Arc<dyn Journal>>,
        listeners: Option<OpenListeners>,
    ) -> anyhow::Result<Adapter> {
        if !config.ignored.is_empty() {
            tracing::warn!("these settings have no effect on an adapter: {}", config.ignored.join(", "));
        }
        let (closing, stop) = (CancellationToken::new(), CancellationToken::new());
        let mut tasks = JoinSet::new();
        let threads = Arc::new(Threads::start(config.serving_threads, GRACE, &env.liveness)?);
        let tls = certificates(config.tls.as_ref())?;
        let peer_tls = certificates(config.peers.tls.as_ref())?;
        // The listeners open before anything that takes long, so that early clients wait in the accept queue instead
        // of being refused.
        let client_listeners = match listeners {
            Some(listeners) => listeners,
            None => ClientListener::open_all(&config.listen_client).await?,
        };
        if let Some(listener) = client_listeners.iter().find(|listener| listener.url.tls && tls.is_none()) {
            anyhow::bail!("no TLS certificate is configured for {}", listener.url.text);
        }
        let metrics_listeners = ClientListener::open_all(&config.listen_metrics).await?;
        let peer_listeners = ClientListener::open_all(&config.peers.listen).await?;
        let addresses = client_listeners.iter().map(ClientListener::address).collect();

        let metrics = Arc::new(Metrics::with_slow_from(config.slow));
        for (flag, certificates) in [("cert-file", &tls), ("peer-cert-file", &peer_tls)] {
            if let Some(certificates) = certificates {
                metrics.certificates.add(flag, certificates.clone());
            }
        }
        until_stop(&mut tasks, &stop, {
            let metrics = metrics.clone();
            async move { metrics.certificates.keep_reading().await }
        });
        let health = Arc::new(Health { metrics, ..Health::default() });
        let pages = Pages::new(health.clone());
        let memory = Budget::new(config.memory_bytes);
        let http = Arc::new(config.http.clone());
        let front = |services: Option<Services>, listener: &ClientListener| Front {
            pages: if services.is_some() { pages.clone() } else { pages.clone().alone() },
            services,
            metrics: health.metrics.clone(),
            tls: tls.clone().filter(|_| listener.url.tls),
            transport: config.transport,
            http: http.clone(),
            memory: memory.clone(),
            standby_service: None,
        };
        for listener in metrics_listeners {
            let front = front(None, &listener);
            serve(&mut tasks, &threads, Arc::new(listener), front, Drain::within(&closing));
        }

        // With `--ephemeral` and no journal from the caller, this adapter creates its own journal in memory. No other
        // adapter reads that journal, so this adapter may trim the entries that it has applied.
        let is_alone = journal.is_none() && matches!(config.source, Source::Ephemeral);
        let (journal, description) = match journal {
            Some(journal) => {
                let description = journal.describe().await?;
                (journal, description)
            }
            None => {
                let (connector, metrics) = (env.connector.clone(), health.metrics.clone());
                boot::open_journal(&config, connector, metrics, &health.progress).await?
            }
        };
        let journal = match &env.wrap_journal {
            Some(wrap_journal) => wrap_journal(journal),
            None => journal,
        };
        let journal_key = boot::journal_key(&description);
        let worker = Worker::begin(env.drive, "apply")?;
        let reading = Worker::begin(env.drive, "catch-up")?;
        let metrics = health.metrics.clone();
        let replayed =
            replay::replay(&config, &env, journal.clone(), description, metrics, &health.progress, &worker).await?;
        let shared = {
            let background = Background { stop: &stop, tasks: &mut tasks, applying: &worker, reading: &reading };
            begin(&config, &env, replayed, background, &health, memory.clone()).await?
        };
        if is_alone {
            until_stop(&mut tasks, &stop, trim_applied(shared.clone(), journal.clone()));
        }
        let services = Services::new(shared.clone());
        let not_accepting = Drain::within(&closing);
        not_accepting.begin();
        let drain = Arc::new(Mutex::new(not_accepting));
        for listener in peer_listeners {
            let front = Front {
                pages: Pages::new(Arc::new(TunnelPages(config.name.clone()))),
                tls: peer_tls.clone().filter(|_| listener.url.tls),
                standby_service: Some(StandbyService::new(journal_key, shared.clone(), drain.clone())),
                ..front(Some(services.clone()), &listener)
            };
            serve(&mut tasks, &threads, Arc::new(listener), front, Drain::within(&closing));
        }
        let with_front = |listener: ClientListener| {
            let front = front(Some(services.clone()), &listener);
            (Arc::new(listener), front)
        };
        let listeners = client_listeners.into_iter().map(with_front).collect();
        Ok(Adapter {
            addresses,
            shared,
            listeners,
            drain,
            closing,
            stop,
            tasks,
            threads,
            workers: [worker, reading],
            journal,
        })
    }

    /// Ends a failover: accepts this adapter's own clients again, once it has applied everything that they may have
    /// seen on standby adapters. If catching up fails or times out, `served_elsewhere` decides: the clients stay on a
    /// standby adapter if one is serving them, and are accepted here otherwise. Returns whether this adapter accepts
    /// its clients now.
    pub async fn take_back(&mut self, served_elsewhere: bool) -> bool {
        self.shared.reads.set_failed_over(false);
        let confirmed = tokio::time::timeout(FOLLOW_MAX, self.shared.reads.confirm()).await;
        let accepts = matches!(confirmed, Ok(Ok(()))) || !served_elsewhere;
        if accepts {
            self.accept()
        } else {
            self.shared.reads.set_failed_over(true)
        }
        accepts
    }

    /// Accepts clients: its own, and those that other machines forward.
    pub fn accept(&mut self) {
        let drain = Drain::within(&self.closing);
        *self.drain.lock() = drain.clone();
        self.shared.proposer.set_failed_over(false);
        self.shared.reads.set_failed_over(false);
        for (listener, front) in &self.listeners {
            serve(&mut self.tasks, &self.threads, listener.clone(), front.clone(), drain.clone());
        }
    }

    /// Stops accepting clients, and drains the connected ones. Requests that have not been sent to the journal yet are
    /// refused, so that the clients retry them on another adapter.
    pub fn begin_failover(&self) {
        // Begin the drain before refusing requests, because the drain tells clients to reconnect. Otherwise a client
        // would retry a refused request on its old connection to this adapter.
        self.drain.lock().begin();
        self.shared.proposer.set_failed_over(true);
        self.shared.reads.set_failed_over(true);
    }

    /// The position that apply has reached, and the state hash at that position.
    pub fn apply_status(&self) -> SharedApplyStatus {
        self.shared.apply_status.clone()
    }

    /// Waits until the adapter fails. Returns the error.
    pub async fn failed(&mut self) -> anyhow::Error {
        first_failure(&mut self.tasks).await
    }

    /// Handles a failure. Rebuilding the store cures two failures: the store has diverged from those of the other
    /// adapters, or it needs entries that the journal has trimmed. In these cases, stops this adapter and returns `Ok`.
    /// The caller must then start a new `Adapter`, which rebuilds the store. Returns an error, which ends the process,
    /// after any other failure, or if the diverged store cannot be dropped.
    pub async fn replace_store(self, config: &Config, error: anyhow::Error) -> anyhow::Result<()> {
        match error.downcast_ref() {
            Some(Fatal::Diverged { position }) => {
                tracing::error!(
                    trouble = %Trouble::DISAGREES,
                    %position,
                    "dropping the store and rebuilding it from the journal: {error}"
                );
                let journal = self.journal.clone();
                self.abandon().await;
                boot::drop_store(config, &Env::default(), &*journal)
                    .await
                    .context("the store has diverged and could not be dropped")
            }
            // The store need not be dropped here, because the next start replaces its content with a newer checkpoint.
            Some(Fatal::Gap { .. }) => {
                tracing::warn!("restarting the adapter from a newer checkpoint: {error}");
                self.abandon().await;
                Ok(())
            }
            // Returned without a graceful shutdown, because answers from a state that may be wrong must stop at once.
            _ => Err(error),
        }
    }

    /// Stops at once, because further answers might be wrong.
    pub async fn abandon(mut self) {
        self.closing.cancel();
        self.stop.cancel();
        self.threads.finish(Duration::ZERO).await;
        self.tasks.shutdown().await;
        // Apply may be in the middle of a long entry, and uses the store until that entry is done.
        for worker in self.workers {
            worker.end().await;
        }
    }

    /// Shuts down gracefully: transfers the leadership, stops accepting connections, lets calls in progress finish, and
    /// flushes the store.
    pub async fn shutdown(self) {
        let Adapter { shared, closing, stop, mut tasks, threads, workers, .. } = self;
        let (target, term) = shared.view.with_state(|state| (state.next_leader(), state.term()));
        if target != 0 && shared.leads() {
            shared.proposer.submit(Command::MoveLeader { target, term });
        }
        closing.cancel();
        threads.finish(GRACE).await;
        let _ = tokio::time::timeout(LEAVE_MAX, shared.proposer.leave()).await;
        stop.cancel();
        let ended = async {
            while tasks.join_next().await.is_some() {}
            // Wait for the worker threads too, because work that apply began may still use the store: a flush, or a
            // sweep (the deletion of compacted rows).
            for worker in workers {
                worker.end().await;
            }
        };
        if tokio::time::timeout(GRACE, ended).await.is_err() {
            tracing::warn!("some tasks did not end within {GRACE:?}");
        }
    }
}

/// Whether the error is final, so that this adapter must stay down. That is the case if another adapter has taken this
/// adapter's name, or if this adapter was removed from the members. A restart would either fail again or take the name
/// away from the other adapter.
pub fn is_for_good(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(EndReason::Replaced))
        || matches!(error.downcast_ref(), Some(Fatal::Removed))
        || error.is::<name::InUse>()
}

/// Waits until a task fails. Ignores tasks that end without an error.
async fn first_failure(tasks: &mut JoinSet<anyhow::Result<()>>) -> anyhow::Error {
    loop {
        match tasks.join_next().await {
            Some(Ok(Ok(()))) => {}
            Some(Ok(Err(error))) => return error,
            Some(Err(error)) => return anyhow::Error::new(error).context("a task ended unexpectedly"),
            None => std::future::pending::<()>().await,
        }
    }
}

fn serve(
    tasks: &mut JoinSet<anyhow::Result<()>>,
    threads: &Arc<Threads>,
    listener: Arc<ClientListener>,
    front: Front,
    drain: Drain,
) {
    let serving = listener.serve(front, threads.clone(), drain);
    tasks.spawn(async move {
        serving.await;
        Ok(())
    });
}

/// The threads and the task set on which background tasks run, and the token that stops them.
struct Background<'a> {
    stop: &'a CancellationToken,
    tasks: &'a mut JoinSet<anyhow::Result<()>>,
    /// The thread of apply.
    applying: &'a Worker,
    /// The thread of the catch-up reader.
    reading: &'a Worker,
}

/// Starts all background tasks, proposes `Hello`, and waits until this adapter has learned its member id from the
/// journal.
async fn begin(
    config: &Config,
    env: &Env,
    replayed: ReplayedReplica,
    background: Background<'_>,
    health: &Health,
    memory: Budget,
) -> anyhow::Result<Arc<Shared>> {
    let Background { stop, tasks, applying, reading } = background;
    let ReplayedReplica { journal, description, mut applier, cluster_id, store_space, tail, entries } = replayed;
    let (apply_status, metrics) = (applier.apply_status.clone(), health.metrics.clone());
    // Compacted rows count towards the quota and take disk space until they are deleted. If the store is at its quota
    // or short of disk space, delete them now, because otherwise the first write would raise the NOSPACE alarm.
    let is_full = config.limits.quota_bytes.is_some_and(|quota| applier.view.logical_bytes() >= quota);
    if is_full || store_space.as_ref().is_some_and(|store_space| store_space.falls_short(1).unwrap_or(false)) {
        applier.clear().await?;
    }

    let view = applier.view.clone();
    if let Source::Cluster(_) = config.source {
        view.with_state(|state| boot::check_policy(&description, state))?;
    }
    let identity = boot::identity(config, env).context("cannot store this adapter's identity in the data directory")?;
    let holder = view.with_state(|state| {
        let producer = state.member_named(&config.name)?.producer?;
        Some((producer, state.producer(producer)?.nonce))
    });
    if let Some((producer, _)) = holder.filter(|(_, nonce)| !identity.drew(*nonce)) {
        name::wait_until_free(&config.name, &*journal, view.applied(), producer).await?;
    }
    let current = holder.map_or(proto::Position::NONE, |(producer, _)| producer);
    let self_description = SelfDescription {
        name: config.name.clone(),
        identity,
        peer_urls: config.peer_urls.clone(),
        client_urls: config.client_urls.clone(),
    };
    let timeout = config.limits.request_timeout();
    let status_report = {
        let (level, apply_status, ready) = (config.level, apply_status.clone(), health.ready.clone());
        let (view, clock) = (view.clone(), env.wall_clock.clone());
        move || {
            let ApplyStatus { applied, hash, flushed, .. } = *apply_status.lock();
            let (revision, time_ms, ready) = (view.revision(), clock.now_ms(), ready.load(Ordering::Acquire));
            StatusReport { applied, hash, revision, time_ms, flushed, level, ready }
        }
    };
    let random = env.random.clone();
    let nonce = move || random.next();
    let (proposer, mut proposals) =
        Proposals::new(journal.clone(), self_description, current, timeout, status_report, nonce);
    proposals.fit_into(description.entry_bytes_max);
    let proposals = proposals.measured_by(metrics.clone());
    let reads = ReadConfirmation::new(proposer.clone(), view.applied(), tail, timeout);
    let hub = Hub::new(view.clone(), memory.watches.clone());
    let leases = Arc::new(Mutex::new(LeaseClock::new(Instant::now(), config.silence)));
    {
        // A rise of the journal's term above `last_term` counts as an interruption (a time in which lease renewals may
        // have been lost). Leader changes before now do not matter to the lease clock, which has just started. So begin
        // with the current term.
        let mut apply_status = apply_status.lock();
        apply_status.last_term = apply_status.last_term.max(tail.term);
    }
    let shared = Arc::new(Shared {
        config: config.clone(),
        cluster_id,
        member_id: OnceLock::new(),
        apply_status,
        view,
        proposer: proposer.clone(),
        reads: reads.clone(),
        hub: hub.clone(),
        snapshots: applier.snapshots.clone(),
        checkpoints: Arc::default(),
        leases: leases.clone(),
        calls: Arc::new(Calls::new(config.extensive_metrics)),
        work: env.liveness.work.clone(),
        memory,
        metrics: metrics.clone(),
        tokens: Tokens::new(config.auth.tokens.clone(), env.random.clone(), env.wall_clock.clone()),
        passwords: Passwords::new(config.auth.bcrypt_cost, env.drive, env.random.clone()),
        store_space,
    });
    if let Some(bytes_min) = config.checkpoint_tail_bytes {
        // The schedule needs the replay speed, to estimate how long a restart would take. So far only the replay has
        // applied entries, so the measured rate of apply is the replay speed.
        let entries_per_second = metrics.entries_per_second().unwrap_or(ENTRIES_PER_SECOND);
        let schedule = Schedule::new(bytes_min, entries_per_second, config.checkpoint_idle);
        let writer = Writer {
            journal: journal.clone(),
            view: shared.view.clone(),
            snapshots: shared.snapshots.clone(),
            proposer: proposer.clone(),
            votes: applier.votes.clone(),
            progress: shared.checkpoints.clone(),
            has_space: {
                let shared = shared.clone();
                Box::new(move || !shared.is_below_reserve())
            },
            agrees: {
                let apply_status = shared.apply_status.clone();
                Box::new(move || apply_status.lock().disagrees.is_none())
            },
            drive: env.drive,
            random: env.random.clone(),
            piece_bytes_max: usize::try_from(description.entry_bytes_max).unwrap_or(usize::MAX),
            every: config.checkpoint_every,
        };
        until_stop(tasks, stop, writer.run(schedule));
    }
    let (joined, mut has_joined) = tokio::sync::watch::channel(false);
    applier.notify(Subscribers {
        name: config.name.clone(),
        proposer: proposer.clone(),
        reads: reads.clone(),
        hub,
        leases,
        member: {
            let shared = shared.clone();
            Box::new(move |member| {
                let own = *shared.member_id.get_or_init(|| member);
                joined.send_replace(true);
                own == member
            })
        },
    });
    let reader = CatchUpReader::new(shared.hub.clone());
    let liveness = env.liveness.clone().watch("catch-up".into());
    let reading = reading.spawn({
        let stop = stop.clone();
        let read = async move { tokio::select!(read = reader.run() => read, () = liveness => Ok(())) };
        async move { stop.run_until_cancelled(read).await.unwrap_or(Ok(())) }
    });
    tasks.spawn(async move { Ok(reading.await.context("the catch-up reader ended unexpectedly")??) });
    let applying = applying.spawn(applier.run(entries, stop.clone()));
    tasks.spawn(async move { Ok(applying.await.context("apply ended unexpectedly")??) });
    {
        let (journal, stop) = (journal.clone(), stop.clone());
        tasks.spawn(async move { Ok(reads.run(journal, metrics, stop).await?) });
    }
    {
        let stop = stop.clone();
        tasks.spawn(async move { Ok(proposals.run(stop).await?) });
    }
    until_stop(tasks, stop, run_lease_clock(shared.clone()));
    until_stop(tasks, stop, auto_compact(shared.clone()));
    until_stop(tasks, stop, raise_level(shared.clone()));
    until_stop(tasks, stop, auto_disarm(shared.clone()));
    until_stop(tasks, stop, watch_journal(shared.clone()));
    until_stop(tasks, stop, watch_store_space(shared.clone()));
    // Wait for the member id, because every response header contains it. If the id and a task's failure are both ready,
    // the id wins (`biased`): the start succeeds, and the caller gets the failure from `Adapter::failed`.
    tokio::select! {
        biased;
        Ok(_) = has_joined.wait_for(|joined| *joined) => {}
        () = hello_is_late(&shared) => {}
        error = first_failure(tasks) => return Err(error),
    }
    health.ready.store(true, Ordering::Release);
    // Report to the journal that this adapter is ready, and only then let the health checks pass. Once they pass, an
    // operator may promote this adapter (if it is a learner) through any other adapter. That adapter refuses the
    // promotion unless it has seen the report.
    let _ = tokio::time::timeout(REPORT_MAX, proposer.report()).await;
    let _ = health.shared.set(shared.clone());
    Ok(shared)
}

/// The journal may be unable to accept this adapter's `Hello`, for example because its disks are full. This function
/// returns once the adapter may serve reads without the `Hello`: after `HELLO_MAX`, and only if the state already lists
/// this adapter as a member. Without the second condition, a removed member, whose `Hello` is always refused, would
/// serve clients.
async fn hello_is_late(shared: &Shared) {
    loop {
        tokio::time::sleep(HELLO_MAX).await;
        let member_id = shared.view.with_state(|state| state.member_named(&shared.config.name).map(|member| member.id));
        if let Some(member) = member_id {
            shared.member_id.get_or_init(|| member);
            tracing::warn!("serving reads only, because the journal has not accepted this adapter's hello yet");
            return;
        }
    }
}

fn until_stop(
    tasks: &mut JoinSet<anyhow::Result<()>>,
    stop: &CancellationToken,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let stop = stop.clone();
    tasks.spawn(async move {
        stop.run_until_cancelled(task).await;
        Ok(())
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::periodic_tasks::TRIM_TICK;

    /// Without trimming, the journal would keep every entry in memory for the life of the process.
    #[tokio::test]
    async fn an_ephemeral_journal_is_trimmed_up_to_the_applied_position() {
        let listen = "http://127.0.0.1:0";
        let flags = ["etcd-adapter", "--ephemeral", "--listen-client-urls", listen, "--advertise-client-urls", listen];
        let adapter = Adapter::start(Config::load(flags, Default::default()).unwrap()).await.unwrap();
        let applied = adapter.shared.view.applied();
        let trimmed = async {
            while adapter.journal.check_tail().await.unwrap().start < applied {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(10 * TRIM_TICK, trimmed).await.expect("the applied entries were not trimmed");
        assert!(applied > proto::Position::NONE.next());
        let lease = Command::LeaseGrant { id: 7, ttl: 60 };
        adapter.shared.proposer.propose(lease, None).await.expect("writes still work after a trim");
        adapter.shutdown().await;
    }
}
