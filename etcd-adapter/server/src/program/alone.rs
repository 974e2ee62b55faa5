//! An adapter without a supervisor. It runs until a signal stops it.

use crate::adapter::Adapter;
use crate::config::Config;
use etcd_replica::end::AdapterEndReason;
use etcd_replica::env::AdapterEnv;
use journal_service::service_manager::ServiceManager;
use tokio::signal::unix::{SignalKind, signal};

pub async fn run(config: Config) -> Result<(), AdapterEndReason> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let manager = ServiceManager(config.notify_socket.clone());
    let env = AdapterEnv::default();
    loop {
        let started = tokio::select! {
            biased;
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
            started = manager.extend_timeout_during(Adapter::start_in(config.clone(), env.clone(), None, None)) => started,
        };
        let mut adapter = started?;
        let name = &config.name;
        let addresses = adapter.addresses.join(",");
        tracing::info!(name, addresses, "ready to serve client requests");
        manager.ready();
        let failed = tokio::select! {
            biased;
            _ = terminate.recv() => None,
            _ = interrupt.recv() => None,
            end = adapter.failed() => Some(end),
        };
        match failed {
            Some(end) => adapter.replace_store(&config, end).await?,
            None => {
                tracing::info!("stop requested, shutting down");
                manager.stopping();
                tokio::select! {
                    biased;
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                    () = adapter.shutdown() => {}
                }
                return Ok(());
            }
        }
    }
}
