//! The adapter: opens its listeners, replays the journal, serves clients, runs the background
//! tasks, and shuts down gracefully.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use etcd_memory::MemoryBudget;
use etcd_replica::apply::SharedApplyStatus;
use etcd_replica::boot::find::{FoundJournal, JournalFinder, log_refusal};
use etcd_replica::boot::progress::BootStep;
use etcd_replica::end::{AdapterEndReason, CannotContinue};
use etcd_replica::env::AdapterEnv;
use etcd_replica::metrics::AdapterMetrics;
use etcd_replica::process::tasks::TaskSet;
use etcd_replica::record::LocalJournalRecord;
use etcd_replica::{BackgroundTasks, ProcessResources, StartedReplica, boot};
use futures::future::BoxFuture;
use journal_client::{Journal, JournalDescription};
use journal_view::hosts::PageHosts;
use journal_view::live::LiveView;
use parking_lot::Mutex;
use proto::Trouble;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::api::{GrpcServices, SharedApiState};
use crate::config::{AddressExposure, Config, JournalSource, Url};
use crate::drain::Drain;
use crate::front::capacity;
use crate::front::connection::{ClientFrontend, certificates};
use crate::front::health::HealthResponder;
use crate::front::listen::OpenListeners;
use crate::front::listen::{ClientListener, ListenerRole, ServingThreads};
use crate::front::offline::OfflineServer;
use crate::front::pages::AdapterPages;
use crate::front::self_signed;
use crate::front::standby_service::{ForwardedClientService, TunnelHealthSource};
use crate::nodes::{JournalNodeManager, start_replica};
use etcd_state::command::Command;

/// At shutdown, connections get this long to finish their calls. Then the background tasks get this
/// long to exit.
const GRACE: Duration = Duration::from_secs(5);
/// During a failover, standby adapters serve this adapter's clients. Before this adapter takes its
/// clients back, it waits at most this long to catch up with the state that the clients saw on the
/// standby adapters. After the timeout, it leaves the clients with a standby adapter if one is
/// serving them, and otherwise accepts them anyway.
const FOLLOW_MAX: Duration = Duration::from_secs(2);
/// Timeout at shutdown for appending this adapter's last entry, which ends its producer (its
/// session in the journal).
const LEAVE_MAX: Duration = Duration::from_secs(1);
/// Pause between attempts to find the journal.
const FIND_AGAIN: Duration = Duration::from_millis(500);
/// If the journal cannot be reached for this long at a start, the adapter hands out its store, and
/// refuses other calls. Until then clients wait in the accept queue, so that an election of the
/// journal's leader fails no call.
const OFFLINE_AFTER: Duration = Duration::from_secs(5);

/// A running adapter.
pub struct Adapter {
    /// The addresses at which clients reach it.
    pub addresses: Vec<String>,
    /// The addresses of its metrics listeners.
    pub metrics_addresses: Vec<String>,
    pub shared: Arc<SharedApiState>,
    /// The client listeners, each with the `ClientFrontend` that serves its connections.
    listeners: Vec<(Arc<ClientListener>, ClientFrontend)>,
    /// The drain of the current clients' connections. A failover begins this drain, and so ends
    /// those connections. [`Adapter::accept`] replaces it with a new drain that has not begun. So
    /// while the adapter accepts no clients, this drain has already begun.
    drain: Arc<Mutex<Drain>>,
    /// Cancelled first at shutdown: no new connections, and long streams end.
    closing: CancellationToken,
    /// Cancelled after `closing`: all background tasks end.
    stop: CancellationToken,
    /// The tasks of the process: listeners, and the reloading of certificates.
    tasks: TaskSet,
    /// The tasks and threads of the replica.
    background: BackgroundTasks,
    threads: Arc<ServingThreads>,
    env: AdapterEnv,
}

impl Adapter {
    /// Starts an adapter. Returns once it serves clients.
    pub async fn start(config: Config) -> Result<Adapter, AdapterEndReason> {
        Adapter::start_in(config, AdapterEnv::default(), None, None).await
    }

    /// Like [`Adapter::start`], on a journal that is open already.
    pub async fn start_on(
        config: Config,
        journal: Option<Arc<dyn Journal>>,
    ) -> Result<Adapter, AdapterEndReason> {
        Adapter::start_in(config, AdapterEnv::default(), journal, None).await
    }

    /// Like [`Adapter::start_on`], with a replaceable environment (clocks, randomness, network) and
    /// listeners that are open already.
    pub async fn start_in(
        config: Config,
        env: AdapterEnv,
        journal: Option<Arc<dyn Journal>>,
        listeners: Option<OpenListeners>,
    ) -> Result<Adapter, AdapterEndReason> {
        let mut adapter = Adapter::prepare(config, env, journal, listeners).await?;
        adapter.accept();
        Ok(adapter)
    }

    /// Returns once clients could be served. No client is accepted before [`Adapter::accept`].
    ///
    /// The future is boxed, because otherwise every program and test that awaits it compiles the
    /// whole adapter again.
    pub fn prepare(
        config: Config,
        env: AdapterEnv,
        journal: Option<Arc<dyn Journal>>,
        listeners: Option<OpenListeners>,
    ) -> BoxFuture<'static, Result<Adapter, AdapterEndReason>> {
        Box::pin(Adapter::assemble(config, env, journal, listeners))
    }

    async fn assemble(
        config: Config,
        env: AdapterEnv,
        journal: Option<Arc<dyn Journal>>,
        listeners: Option<OpenListeners>,
    ) -> Result<Adapter, AdapterEndReason> {
        warn_of_ignored(&config);
        let closing = CancellationToken::new();
        let stop = CancellationToken::new();
        let mut tasks = TaskSet::new(stop.clone());
        let threads = Arc::new(ServingThreads::start(
            config.serving_threads,
            GRACE,
            &env.liveness,
        )?);
        warn_of_peers(&config);
        warn_of_plaintext(&config);
        self_signed::ensure(&config)?;
        let tls = certificates(config.tls.as_ref())?;
        let peer_tls = certificates(config.peers.tls.as_ref())?;
        // The listeners open before anything that takes long, so that early clients wait in the
        // accept queue instead of being refused.
        let mut client_listeners = match listeners {
            Some(listeners) => listeners,
            None => ClientListener::open_all(&config.listen_client).await?,
        };
        let metrics_listeners = given_or_open(
            &mut client_listeners,
            ListenerRole::Metrics,
            &config.listen_metrics,
        )
        .await?;
        let peer_listeners = given_or_open(
            &mut client_listeners,
            ListenerRole::Peers,
            &config.peers.listen,
        )
        .await?;
        if let Some(listener) = client_listeners
            .iter()
            .find(|listener| listener.url.tls && tls.is_none())
        {
            return Err(AdapterEndReason::Failed(anyhow!(
                "no TLS certificate is configured for {}",
                listener.url.text
            )));
        }
        let addresses = client_listeners
            .iter()
            .map(ClientListener::address)
            .collect();

        let health = Arc::new(initial_health(&config, &env));
        let metrics = health.metrics.clone();
        for (flag, certificates) in [("cert-file", &tls), ("peer-cert-file", &peer_tls)] {
            if let Some(certificates) = certificates {
                metrics.certificates.add(flag, certificates.clone());
            }
        }
        tasks.until_stop(async move { metrics.certificates.keep_reading().await });
        let memory = MemoryBudget::new(config.memory_bytes);
        let common = ClientFrontend {
            services: None,
            pages: AdapterPages::new(health.clone()).with_metrics(env.other_metrics.clone()),
            metrics: health.metrics.clone(),
            tls,
            also_plain: false,
            transport: config.transport,
            http: Arc::new(config.http.clone()),
            memory: memory.clone(),
            guests_stay: config.guests_stay,
            standby_service: None,
        };
        let metrics_addresses = metrics_listeners
            .iter()
            .map(ClientListener::address)
            .collect();
        for listener in metrics_listeners {
            let front = metrics_front(&common, &listener.url, &config);
            serve(
                &mut tasks,
                &threads,
                Arc::new(listener),
                front,
                Drain::within(&closing),
            );
        }
        let mut listeners = Vec::new();
        for listener in client_listeners {
            let front = front_at(&common, &listener.url, &config.listen_client);
            listeners.push((Arc::new(listener), front));
        }

        let (shared, background) =
            begin(&config, &env, journal, &health, &memory, &stop, &listeners).await?;
        let services = GrpcServices::new(shared.clone());
        let not_accepting = Drain::within(&closing);
        not_accepting.begin();
        let drain = Arc::new(Mutex::new(not_accepting));
        for listener in peer_listeners {
            let front = ClientFrontend {
                pages: AdapterPages::new(Arc::new(TunnelHealthSource(config.name.clone()))),
                tls: peer_tls.clone().filter(|_| listener.url.tls),
                standby_service: Some(ForwardedClientService::new(
                    shared.replica.journal_key,
                    shared.clone(),
                    drain.clone(),
                )),
                services: Some(services.clone()),
                ..common.clone()
            };
            serve(
                &mut tasks,
                &threads,
                Arc::new(listener),
                front,
                Drain::within(&closing),
            );
        }
        for (_, front) in &mut listeners {
            front.services = Some(services.clone());
        }
        Ok(Adapter {
            addresses,
            metrics_addresses,
            shared,
            listeners,
            drain,
            closing,
            stop,
            tasks,
            threads,
            background,
            env,
        })
    }

    /// Ends a failover: accepts this adapter's own clients again, once it has applied everything
    /// that they may have seen on standby adapters. If catching up fails or times out,
    /// `served_elsewhere` decides: the clients stay on a standby adapter if one is serving them,
    /// and are accepted here otherwise. Returns whether this adapter accepts its clients now.
    pub async fn take_back(&mut self, served_elsewhere: bool) -> bool {
        self.shared.replica.reads.set_failed_over(false);
        let confirmed = tokio::time::timeout(FOLLOW_MAX, self.shared.replica.reads.confirm()).await;
        let accepts = matches!(confirmed, Ok(Ok(()))) || !served_elsewhere;
        if accepts {
            self.accept()
        } else {
            self.shared.replica.reads.set_failed_over(true)
        }
        accepts
    }

    /// Accepts clients: its own, and those that other machines forward.
    pub fn accept(&mut self) {
        let drain = Drain::within(&self.closing);
        *self.drain.lock() = drain.clone();
        self.shared.replica.proposer.set_failed_over(false);
        self.shared.replica.reads.set_failed_over(false);
        for (listener, front) in &self.listeners {
            serve(
                &mut self.tasks,
                &self.threads,
                listener.clone(),
                front.clone(),
                drain.clone(),
            );
        }
    }

    /// Stops accepting clients, and drains the connected ones. Requests that have not been sent to
    /// the journal yet are refused, so that the clients retry them on another adapter.
    pub fn begin_failover(&self) {
        // Begin the drain before refusing requests, because the drain tells clients to reconnect.
        // Otherwise a client would retry a refused request on its old connection to this adapter.
        self.drain.lock().begin();
        self.shared.replica.proposer.set_failed_over(true);
        self.shared.replica.reads.set_failed_over(true);
    }

    /// The position that apply has reached, and the state hash at that position.
    pub fn apply_status(&self) -> SharedApplyStatus {
        self.shared.replica.apply_status.clone()
    }

    /// Waits until the adapter fails. Returns the reason.
    pub async fn failed(&mut self) -> AdapterEndReason {
        tokio::select! {
            biased;
            error = self.background.tasks.first_failure() => error,
            error = self.tasks.first_failure() => error,
        }
    }

    /// Handles a failure. Rebuilding the store cures three failures: the store has diverged from
    /// those of the other adapters, it needs entries that the journal has trimmed, or the journal
    /// was replaced. In these cases, stops this adapter and returns `Ok`. The caller must then
    /// start a new `Adapter`, which rebuilds the store. Returns an error, which ends the process,
    /// after any other failure, or if the diverged store cannot be dropped. A fork returns `Ok`,
    /// too: the new `Adapter` keeps the store, and hands it out until the journal is replaced.
    pub async fn replace_store(
        self,
        config: &Config,
        end: AdapterEndReason,
    ) -> Result<(), AdapterEndReason> {
        let env = self.env.clone();
        let journal = self.background.journal.clone();
        match &end {
            AdapterEndReason::Replaced { .. } => {
                self.abandon_and_flush().await;
                tracing::warn!("restarting the adapter on another journal: {end}");
                Ok(())
            }
            AdapterEndReason::Shorter { .. } => {
                self.abandon_and_flush().await;
                Err(end)
            }
            AdapterEndReason::Forked(fork) => {
                self.abandon_and_flush().await;
                boot::record_fork(&config.replica(), &env, fork);
                Ok(())
            }
            AdapterEndReason::Diverged { position } => {
                tracing::error!(
                    trouble = %Trouble::DISAGREES,
                    %position,
                    "dropping the store and rebuilding it from the journal: {end}"
                );
                self.abandon().await;
                let dropped = boot::drop_store(&config.replica(), &env, &*journal).await;
                dropped
                    .context("the store has diverged and could not be dropped")
                    .map_err(AdapterEndReason::Failed)
            }
            // The store need not be dropped here, because the next start replaces its content with
            // a newer checkpoint.
            AdapterEndReason::Gap { .. } => {
                tracing::warn!("restarting the adapter from a newer checkpoint: {end}");
                self.abandon().await;
                Ok(())
            }
            AdapterEndReason::Removed => {
                self.abandon().await;
                boot::leave(&config.replica(), &env, &*journal).await;
                Err(end)
            }
            // Returned without a graceful shutdown, because answers from a state that may be wrong
            // must stop at once.
            AdapterEndReason::CannotContinue(_)
            | AdapterEndReason::NoMember(_)
            | AdapterEndReason::NameInUse(_)
            | AdapterEndReason::NameTaken
            | AdapterEndReason::Emptied
            | AdapterEndReason::Failed(_) => Err(end),
        }
    }

    /// Stops at once, and flushes the store, because it may be the only copy of the last writes.
    async fn abandon_and_flush(self) {
        let replica = self.shared.replica.clone();
        let blocking_mode = self.env.blocking_mode;
        self.abandon().await;
        replica.flush(blocking_mode).await;
    }

    /// Stops at once, because further answers might be wrong.
    pub async fn abandon(mut self) {
        self.closing.cancel();
        self.stop.cancel();
        self.threads.finish(Duration::ZERO).await;
        self.tasks.abort();
        self.background.tasks.abort();
        self.tasks.join().await;
        self.background.join().await;
    }

    /// Shuts down gracefully: transfers the leadership, stops accepting connections, lets calls in
    /// progress finish, and flushes the store.
    pub async fn shutdown(self) {
        let Adapter {
            shared,
            closing,
            stop,
            mut tasks,
            threads,
            background,
            ..
        } = self;
        let (target, term) = shared
            .replica
            .view
            .with_state(|state| (state.next_leader(), state.term()));
        if target != 0 && shared.replica.leads() {
            shared
                .replica
                .proposer
                .submit(Command::MoveLeader { target, term });
        }
        closing.cancel();
        threads.finish(GRACE).await;
        let _ = tokio::time::timeout(LEAVE_MAX, shared.replica.proposer.leave()).await;
        stop.cancel();
        let ended = async {
            tasks.join().await;
            background.join().await;
        };
        if tokio::time::timeout(GRACE, ended).await.is_err() {
            tracing::warn!("some tasks did not end within {GRACE:?}");
        }
    }
}

/// What the health pages show before the replica has started.
fn initial_health(config: &Config, env: &AdapterEnv) -> HealthResponder {
    let journal = match &config.source {
        JournalSource::Cluster(journal) => journal.name.to_string(),
        JournalSource::Ephemeral => String::new(),
    };
    HealthResponder {
        name: config.name.clone(),
        journal,
        metrics: Arc::new(AdapterMetrics::with_slow_from(config.slow)),
        data_directory: Some(boot::data_directory(&config.replica(), env)),
        has_node: config.node.is_some(),
        dirs: config.dirs(),
        ..HealthResponder::default()
    }
}

/// The front of the listener at `url`, which is one of the configured `urls`.
fn front_at(common: &ClientFrontend, url: &Url, urls: &[Url]) -> ClientFrontend {
    ClientFrontend {
        tls: common.tls.clone().filter(|_| url.tls),
        also_plain: url.is_shared_in(urls),
        ..common.clone()
    }
}

/// The front of a listener that serves only health and metrics.
fn metrics_front(common: &ClientFrontend, url: &Url, config: &Config) -> ClientFrontend {
    let hosts = PageHosts::new(config.client_urls.iter().chain(&config.http.hosts));
    ClientFrontend {
        pages: common.pages.clone().alone(hosts),
        ..front_at(common, url, &config.listen_metrics)
    }
}

/// Takes the listeners of this role out of `given`. If there are none, binds `urls`.
async fn given_or_open(
    given: &mut OpenListeners,
    role: ListenerRole,
    urls: &[Url],
) -> anyhow::Result<OpenListeners> {
    let taken: OpenListeners = given
        .extract_if(.., |listener| listener.role == role)
        .collect();
    if taken.is_empty() {
        ClientListener::open_all(urls).await
    } else {
        Ok(taken)
    }
}

fn warn_of_ignored(config: &Config) {
    if !config.ignored.is_empty() {
        tracing::warn!(
            "these settings have no effect on an adapter: {}",
            config.ignored.join(", ")
        );
    }
}

fn warn_of_plaintext(config: &Config) {
    if config.tls.as_ref().is_some_and(|tls| tls.clients.is_some()) {
        for url in config.listen_client.iter().filter(|url| !url.tls) {
            tracing::warn!(
                url = url.text.as_str(),
                "this client URL has no TLS, so its clients need no certificate"
            );
        }
    }
}

fn warn_of_peers(config: &Config) {
    let peers = &config.peers;
    for (url, why) in &peers.closed {
        tracing::warn!(
            url = url.text.as_str(),
            "not listening for peers, so there is no failover: {why}"
        );
    }
    for url in peers
        .listen
        .iter()
        .filter(|url| !peers.authenticates(url) && url.reach() == AddressExposure::Network)
    {
        tracing::warn!(
            url = url.text.as_str(),
            "the peer port is not authenticated, and serves any client"
        );
    }
}

fn serve(
    tasks: &mut TaskSet,
    threads: &Arc<ServingThreads>,
    listener: Arc<ClientListener>,
    front: ClientFrontend,
    drain: Drain,
) {
    let serving = listener.serve(front, threads.clone(), drain);
    tasks.spawn(async move {
        serving.await;
        Ok(())
    });
}

/// Starts the replica on the caller's journal, or else on the configured one. Returns once the
/// health checks pass.
async fn begin(
    config: &Config,
    env: &AdapterEnv,
    journal: Option<Arc<dyn Journal>>,
    health: &Arc<HealthResponder>,
    memory: &MemoryBudget,
    stop: &CancellationToken,
    listeners: &[(Arc<ClientListener>, ClientFrontend)],
) -> Result<(Arc<SharedApiState>, BackgroundTasks), AdapterEndReason> {
    // With `--ephemeral` and no journal from the caller, this adapter creates its own journal in
    // memory. No other adapter reads that journal, so this adapter may trim the entries that it has
    // applied.
    let is_alone = journal.is_none() && matches!(config.source, JournalSource::Ephemeral);
    let replica_config = config.replica();
    let finder = match journal {
        Some(journal) => JournalFinder::Given(journal),
        None => JournalFinder::new(&replica_config, env, health.metrics.clone())?,
    };
    if let JournalFinder::Cluster(nodes) = &finder {
        // The status page has connections of its own, so that it cannot disturb those of the
        // writes.
        health
            .nodes
            .get_or_init(|| LiveView::new(nodes.0.fresh().admin()));
    }
    let process = ProcessResources {
        config: &replica_config,
        env,
        metrics: &health.metrics,
        memory,
        progress: &health.progress,
        stop,
    };
    let mut refused = None;
    let (record, nodes, started) = loop {
        let FoundJournal {
            journal,
            description,
            cluster,
        } = wait_for_journal(&finder, refused.take(), config, process, health, listeners).await?;
        let record = LocalJournalRecord::of(&description);
        let tried = description.clone();
        let wrapped = env
            .wrap_journal
            .as_ref()
            .map_or_else(|| journal.clone(), |wrap| wrap(journal.clone()));
        let nodes = cluster.map(|cluster| {
            Arc::new(JournalNodeManager::new(
                cluster,
                journal.clone(),
                tried.id,
                &replica_config,
            ))
        });
        let started = tokio::select! {
            biased;
            started = start_replica(wrapped, description, nodes.as_ref(), process) => started,
            () = finder.lost(&*journal, &health.progress) => continue,
        };
        let end = match started {
            Ok(started) => break (record, nodes, started),
            Err(end) => end,
        };
        let why = match end {
            AdapterEndReason::CannotContinue(why) => why,
            AdapterEndReason::Forked(fork) => {
                boot::record_fork(&config.replica(), env, &fork);
                CannotContinue(fork.advice())
            }
            AdapterEndReason::Removed => {
                boot::leave(&config.replica(), env, &*journal).await;
                return Err(end);
            }
            // The store stays as it is.
            AdapterEndReason::Replaced { .. }
            | AdapterEndReason::Shorter { .. }
            | AdapterEndReason::Diverged { .. }
            | AdapterEndReason::Gap { .. }
            | AdapterEndReason::NoMember(_)
            | AdapterEndReason::NameInUse(_)
            | AdapterEndReason::NameTaken
            | AdapterEndReason::Emptied
            | AdapterEndReason::Failed(_) => return Err(end),
        };
        refused = Some((tried, why));
    };
    let StartedReplica {
        replica,
        mut background,
        ..
    } = started;
    health.progress.enter(BootStep::Finding);
    let journal = background.journal.clone();
    let replacement = finder.replacement(replica.clone(), journal, record, health.progress.clone());
    let stop = stop.clone();
    background.tasks.spawn(async move {
        stop.run_until_cancelled(replacement)
            .await
            .map_or(Ok(()), Err)
    });
    let shared = Arc::new(SharedApiState::new(
        replica.clone(),
        nodes,
        config,
        env,
        memory.clone(),
        health.metrics.clone(),
        health.progress.clone(),
    ));
    background.tasks.until_stop(capacity::watch(shared.clone()));
    replica.report_ready().await;
    let _ = health.shared.set(shared.clone());
    if is_alone {
        background.trim_applied(&replica);
    }
    Ok((shared, background))
}

fn offers_nothing_new(found: &JournalDescription, tried: &JournalDescription) -> bool {
    let newest = |it: &JournalDescription| {
        it.checkpoints
            .iter()
            .filter_map(|it| Some(it.registered?.position))
            .max()
    };
    found.identity() == tried.identity() && newest(found) <= newest(tried)
}

/// Looks for a journal that the adapter may run on, for as long as it takes, and hands out the
/// store meanwhile. `refused` is a journal that the store does not fit, with the reason. Only
/// another journal or a newer checkpoint can end that trouble.
async fn wait_for_journal(
    finder: &JournalFinder,
    refused: Option<(JournalDescription, CannotContinue)>,
    config: &Config,
    process: ProcessResources<'_>,
    health: &Arc<HealthResponder>,
    listeners: &[(Arc<ClientListener>, ClientFrontend)],
) -> anyhow::Result<FoundJournal> {
    let ProcessResources { env, progress, .. } = process;
    let began = Instant::now();
    let mut offline = None::<OfflineServer>;
    let mut is_opened = false;
    let mut logged = String::new();
    loop {
        let step = match (finder.find(process.config, env).await?, &refused) {
            (Ok(found), Some((tried, why))) if offers_nothing_new(&found.description, tried) => {
                BootStep::Refused(why.0.clone())
            }
            (Err(step), _) => step,
            (Ok(found), _) => {
                progress.enter(BootStep::Finding);
                if let Some(offline) = offline {
                    offline.close().await;
                }
                return Ok(found);
            }
        };
        let is_refused = matches!(step, BootStep::Refused(_) | BootStep::Forked(_));
        match &step {
            BootStep::Refused(why) => log_refusal(progress, why),
            BootStep::Forked(_) if !matches!(progress.step(), BootStep::Forked(_)) => {
                tracing::error!(trouble = %Trouble::FORKED, "this adapter serves no client: {step}");
            }
            // The details after the colon change from attempt to attempt, and are not worth a line
            // each.
            BootStep::Waiting(why) if why.split(':').next() != logged.split(':').next() => {
                tracing::warn!(trouble = %Trouble::NO_JOURNAL, "waiting for the journal: {why}");
                logged.clone_from(why);
            }
            _ => {}
        }
        progress.enter(step);
        if !is_opened && (is_refused || began.elapsed() >= OFFLINE_AFTER) {
            is_opened = true;
            offline = OfflineServer::open(config, process, health, listeners)
                .await
                .unwrap_or_else(|error| {
                    tracing::warn!("the store cannot be handed out: {error:#}");
                    None
                });
        }
        tokio::time::sleep(FIND_AGAIN).await;
    }
}

#[cfg(test)]
mod tests {
    use local_cluster::eventually;

    use super::*;

    /// Without trimming, the journal would keep every entry in memory for the life of the process.
    #[tokio::test]
    async fn an_ephemeral_journal_is_trimmed_up_to_the_applied_position() {
        let listen = "http://127.0.0.1:0";
        let flags = [
            "etcd-adapter",
            "--ephemeral",
            "--listen-client-urls",
            listen,
            "--advertise-client-urls",
            listen,
        ];
        let adapter = Adapter::start(Config::load(flags, Default::default()).unwrap())
            .await
            .unwrap();
        let applied = adapter.shared.replica.view.applied();
        let trimmed =
            async || adapter.background.journal.check_tail().await.unwrap().start >= applied;
        eventually("the applied entries are trimmed", trimmed)
            .await
            .unwrap();
        assert!(applied > proto::Position::NONE.next());
        let lease = Command::LeaseGrant { id: 7, ttl: 60 };
        adapter
            .shared
            .replica
            .proposer
            .propose(lease, None)
            .await
            .expect("writes still work after a trim");
        adapter.shutdown().await;
    }
}
