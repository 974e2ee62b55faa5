//! Failover: while this adapter cannot serve, its supervisor accepts the clients and forwards each
//! of them through a tunnel to a standby adapter on another machine.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::forwarded::PositionServedElsewhere;
use super::peers::StandbyAdapters;
use crate::auth::CommonName;
use crate::config::{Config, Url};
use crate::front::connection::{AcceptedStream, ReloadingServerTls, admitted, certificates};
use crate::front::listen::{ClientListener, connections_max};
use crate::tunnel::{ConnectionToForward, FailoverTunnel};

/// A tunnel is opened before its client arrives. If no client arrives within this time, the tunnel
/// is replaced, because its standby adapter may not be ready any more.
const TUNNEL_IDLE_MAX: Duration = Duration::from_secs(5);
/// The number of tunnels that are opened at once for one listener. An API server reconnects with
/// about sixty connections, and the last would otherwise wait for sixty TLS handshakes in a row.
const TUNNELS_AHEAD: usize = 8;

/// Forwards clients to standby adapters.
pub struct Failover {
    listeners: Vec<Arc<ClientListener>>,
    pub standby_adapters: Arc<StandbyAdapters>,
    /// The supervisor terminates the clients' TLS, so that they see the certificate that they
    /// expect.
    tls: Option<Arc<ReloadingServerTls>>,
    /// The configured URLs of `listeners`.
    urls: Vec<Url>,
    pub(super) served: PositionServedElsewhere,
    /// Number of clients that are currently forwarded.
    forwarded: AtomicU64,
    /// Number of clients that were forwarded since the supervisor started.
    forwarded_total: AtomicU64,
    /// Limits how many clients are forwarded at once. Each forwarded client holds one permit.
    permits: Arc<Semaphore>,
    /// The adapter has recorded a fork. Its clients are not forwarded, because they have seen
    /// another branch than the standby adapters serve. Forwarded clients lose their connections at
    /// once, because a recall would let them go on for seconds.
    pub is_forked: watch::Sender<bool>,
}

/// The supervisor accepts clients while this value exists. Dropping it recalls the forwarded
/// clients: they finish their calls on the standby adapters, and reconnect.
pub struct FailoverForwardingGuard {
    _accepting: JoinSet<()>,
    recall: CancellationToken,
}

impl Drop for FailoverForwardingGuard {
    fn drop(&mut self) {
        self.recall.cancel();
    }
}

impl Failover {
    pub fn new(
        config: &Config,
        listeners: Vec<Arc<ClientListener>>,
        standby_adapters: Arc<StandbyAdapters>,
    ) -> anyhow::Result<Arc<Failover>> {
        Ok(Arc::new(Failover {
            listeners,
            standby_adapters,
            tls: certificates(config.tls.as_ref())?,
            urls: config.listen_client.clone(),
            served: PositionServedElsewhere::new(config.data_dir.clone()),
            forwarded: AtomicU64::new(0),
            forwarded_total: AtomicU64::new(0),
            // Half the connection limit, because each forwarded client uses two connections: its
            // own and the tunnel. Staying within the limit leaves the file descriptors for starting
            // the next adapter process.
            permits: Arc::new(Semaphore::new(connections_max() / 2)),
            is_forked: watch::Sender::new(false),
        }))
    }

    /// Number of clients that are currently forwarded, and the total since the start.
    pub fn clients(&self) -> (u64, u64) {
        (
            self.forwarded.load(Ordering::Relaxed),
            self.forwarded_total.load(Ordering::Relaxed),
        )
    }

    /// Accepts on all listeners. Each client is accepted only once a tunnel to a ready standby
    /// adapter is open for it.
    pub fn begin(self: &Arc<Failover>) -> FailoverForwardingGuard {
        let recall = CancellationToken::new();
        let mut accepting = JoinSet::new();
        // Each listener gets its first permit before any gets a second.
        for _ in 0..TUNNELS_AHEAD {
            for listener in &self.listeners {
                accepting.spawn(self.clone().accept(listener.clone(), recall.clone()));
            }
        }
        FailoverForwardingGuard {
            _accepting: accepting,
            recall,
        }
    }

    async fn accept(self: Arc<Failover>, listener: Arc<ClientListener>, recall: CancellationToken) {
        loop {
            let Ok(permit) = self.permits.clone().acquire_owned().await else {
                return;
            };
            let mut tunnel = self.standby_adapters.tunnel().await;
            let stream = tokio::select! {
                biased;
                () = tunnel.lost() => continue,
                () = sleep(TUNNEL_IDLE_MAX) => continue,
                stream = listener.next() => stream,
            };
            let failover = self.clone();
            let recall = recall.clone();
            let url = listener.url.clone();
            tokio::spawn(async move {
                failover.forwarded_total.fetch_add(1, Ordering::Relaxed);
                failover.forwarded.fetch_add(1, Ordering::Relaxed);
                let mut is_forked = failover.is_forked.subscribe();
                let ended = tokio::select! {
                    biased;
                    _ = is_forked.wait_for(|is_forked| *is_forked) => Ok(()),
                    ended = failover.forward(stream, &url, tunnel, &recall) => ended,
                };
                if let Err(error) = ended {
                    tracing::debug!("the connection of a forwarded client failed: {error}");
                }
                failover.forwarded.fetch_sub(1, Ordering::Relaxed);
                drop(permit);
            });
        }
    }

    async fn forward(
        &self,
        stream: AcceptedStream,
        url: &Url,
        tunnel: FailoverTunnel,
        recall: &CancellationToken,
    ) -> io::Result<()> {
        let tls = self.tls.clone().filter(|_| url.tls);
        let (io, security) = admitted(stream, tls, url.is_shared_in(&self.urls)).await?;
        let client = ConnectionToForward {
            io,
            name: CommonName::of(security.certificate.as_ref()).0,
            has_tls: security.has_tls,
        };
        let (journal, at_first) = self.served.read().ok_or(io::ErrorKind::NotFound)?;
        // A position of another journal means nothing to this standby adapter.
        let served_position = || {
            self.served
                .read()
                .filter(|(now, _)| *now == journal)
                .map_or(at_first, |(_, served)| served)
        };
        tunnel
            .forward(
                client,
                served_position,
                |position| self.served.advance(journal, position),
                recall,
            )
            .await
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crate::tunnel::StandbyAnswer;
    use etcd_replica::failover::served::{ServedPositionWriter, ServedPositionWriterRole};
    use local_cluster::PATIENCE;
    use proto::Position;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpStream, UnixListener};
    use tokio::sync::mpsc;
    use tokio::time::timeout;
    use tokio_util::task::AbortOnDropHandle;

    use super::*;

    /// Answers "ready" to every request for a tunnel, reports each client that arrives, and never
    /// ends a connection.
    async fn stand_by(listener: UnixListener, arrivals: mpsc::UnboundedSender<()>) {
        loop {
            let (mut tunnel, _) = listener.accept().await.unwrap();
            let arrivals = arrivals.clone();
            tokio::spawn(async move {
                tunnel.read_exact(&mut [0; 48]).await?;
                tunnel.write_u8(StandbyAnswer::Ready as u8).await?;
                tunnel.write_u64(1).await?;
                tunnel.read_u64().await?;
                let _ = arrivals.send(());
                std::future::pending::<io::Result<()>>().await
            });
        }
    }

    #[tokio::test]
    async fn a_fork_closes_the_connections_of_forwarded_clients() {
        let dir = tempfile::tempdir().unwrap();
        let peer = dir.path().join("peer");
        let (arrivals, mut arrived) = mpsc::unbounded_channel();
        let standby = stand_by(UnixListener::bind(&peer).unwrap(), arrivals);
        let _standby = AbortOnDropHandle::new(tokio::spawn(standby));
        let flags = [
            "etcd-adapter",
            "--journal-endpoints=127.0.0.1:1",
            "--listen-client-urls=http://127.0.0.1:0",
            "--advertise-client-urls=http://127.0.0.1:0",
            &format!("--data-dir={}", dir.path().display()),
        ];
        let config = Config::load(flags, BTreeMap::new()).unwrap();
        let mut served =
            ServedPositionWriter::open(dir.path(), 7, ServedPositionWriterRole::Adapter).unwrap();
        served.advance(Position(1)).unwrap();
        let standby_adapters = Arc::new(StandbyAdapters::new(&config).unwrap());
        standby_adapters.learn(vec![format!("unix://{}", peer.display())]);
        let _probing = standby_adapters.start_probing();
        let listeners = ClientListener::open_all(&config.listen_client).await;
        let listener = Arc::new(listeners.unwrap().remove(0));
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        client.write_all(b"a request").await.unwrap();
        let failover = Failover::new(&config, vec![listener], standby_adapters).unwrap();
        let _forwarding = failover.begin();
        timeout(PATIENCE, arrived.recv()).await.unwrap();

        failover.is_forked.send_replace(true);
        let read = timeout(PATIENCE, client.read_u8()).await;
        assert!(matches!(read, Ok(Err(_))), "{read:?}");
    }
}
