//! An adapter that is offline: it has a store, but no journal to run on. Its store may be the last
//! copy of the data, so the adapter hands it out. It answers Status and Snapshot, and the login
//! that they need. It refuses all other calls as an etcd without a leader does, and is never ready.

use std::sync::Arc;
use std::time::Duration;

use etcd_replica::env::BlockingMode;
use etcd_replica::failover::supervisor_stats;
use etcd_replica::process::liveness::ProcessLivenessMonitor;
use etcd_replica::process::tasks::TaskSet;
use etcd_replica::{ProcessResources, Replica};
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::connection::ClientFrontend;
use super::health::HealthResponder;
use super::listen::{ClientListener, ServingThreads};
use crate::api::{GrpcServices, SharedApiState};
use crate::config::Config;
use crate::drain::Drain;

/// Interval between two checks whether a standby adapter is ready.
const STANDBY_EVERY: Duration = Duration::from_millis(200);
/// How long to wait for the serving thread to end. It holds the store open until then.
const END_MAX: Duration = Duration::from_secs(5);

/// Serves the store until it is closed or dropped.
pub struct OfflineServer {
    health: Arc<HealthResponder>,
    threads: Arc<ServingThreads>,
    /// How long the connections may take to end.
    grace: Duration,
    tasks: TaskSet,
    closing: DropGuard,
}

impl OfflineServer {
    /// Opens the store, and accepts clients on `listeners`. Returns `None` if there is no store to
    /// hand out.
    pub async fn open(
        config: &Config,
        process: ProcessResources<'_>,
        health: &Arc<HealthResponder>,
        listeners: &[(Arc<ClientListener>, ClientFrontend)],
    ) -> anyhow::Result<Option<OfflineServer>> {
        let ProcessResources {
            env,
            metrics,
            memory,
            ..
        } = process;
        let closing = CancellationToken::new();
        let mut tasks = TaskSet::new(closing.clone());
        let Some(replica) = Replica::offline(process, &mut tasks).await? else {
            return Ok(None);
        };
        let shared = Arc::new(SharedApiState::new(
            replica,
            None,
            config,
            env,
            memory.clone(),
            metrics.clone(),
            health.progress.clone(),
        ));
        let services = GrpcServices::new(shared.clone());
        // The connections get a thread of their own, because ending it ends them all. Otherwise a
        // slow client could keep the store open when the journal is back.
        let (count, grace) = match env.blocking_mode {
            BlockingMode::Threads => (1, END_MAX),
            BlockingMode::Tasks => (0, Duration::ZERO),
        };
        let threads = Arc::new(ServingThreads::start(
            count,
            Duration::ZERO,
            &ProcessLivenessMonitor::default(),
        )?);
        for (listener, front) in listeners {
            let front = ClientFrontend {
                services: Some(services.clone()),
                ..front.clone()
            };
            tasks.until_stop(accept(
                listener.clone(),
                front,
                threads.clone(),
                closing.clone(),
            ));
        }
        *health.offline.lock() = Arc::downgrade(&shared);
        tracing::info!(
            revision = shared.replica.view.revision(),
            "handing out the store while there is no journal"
        );
        Ok(Some(OfflineServer {
            health: health.clone(),
            threads,
            grace,
            tasks,
            closing: closing.drop_guard(),
        }))
    }

    /// Ends all connections, and releases the store.
    pub async fn close(self) {
        let OfflineServer {
            health,
            threads,
            grace,
            mut tasks,
            closing,
        } = self;
        *health.offline.lock() = Default::default();
        drop(closing);
        tasks.join().await;
        threads.finish(grace).await;
    }
}

/// Accepts clients while no standby adapter is ready. While one is ready, the supervisor forwards
/// the clients to it, because it can serve all their calls.
async fn accept(
    listener: Arc<ClientListener>,
    front: ClientFrontend,
    threads: Arc<ServingThreads>,
    closing: CancellationToken,
) {
    loop {
        until_standby(false).await;
        let drain = Drain::within(&closing);
        let leave = async {
            until_standby(true).await;
            drain.begin();
        };
        tokio::join!(
            listener
                .clone()
                .serve(front.clone(), threads.clone(), drain.clone()),
            leave
        );
    }
}

async fn until_standby(is_ready: bool) {
    while supervisor_stats::has_standby() != is_ready {
        sleep(STANDBY_EVERY).await;
    }
}
