//! Standby adapters: the adapters on other machines, and which of them would serve this adapter's
//! clients in a failover.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use etcd_replica::failover::served;
use futures::future::join_all;
use journal_client::TcpConnector;
use journal_client::tls::{Reloading, ServerTlsFiles, TlsError};
use journal_client::transport::Io;
use parking_lot::Mutex;
use proto::Trouble;
use rustls::ClientConfig;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use xxhash_rust::xxh3::xxh3_64;

use crate::config::{Config, PeerConfig, SocketAddress, Url};
use crate::tunnel::{FailoverTunnel, GREETING, StandbyAnswer, StandbyTunnelRequest};

/// How long a standby adapter may take to answer before it counts as not ready.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Interval between probes of all standby adapters, while none is needed.
const PROBE_EVERY_IDLE: Duration = Duration::from_secs(30);
/// Interval between probes while a standby adapter is needed, or while one has failed fewer than
/// [`WARN_AFTER`] probes in a row and may still be starting.
const PROBE_EVERY_NEEDED: Duration = Duration::from_secs(1);
/// Failures in a row after which a standby adapter is logged as unusable. Fewer may only mean that
/// it is starting.
const WARN_AFTER: u32 = 5;

/// All standby adapters that are known.
pub struct StandbyAdapters {
    /// This adapter's name.
    name: String,
    /// This adapter's data directory. It holds the file with the served position, which also tells
    /// which journal the adapter belongs to.
    data_dir: PathBuf,
    peers: PeerConfig,
    /// Whether authentication was enabled when the adapter process last reported it.
    has_users: AtomicBool,
    tls: Option<Arc<Reloading<ClientConfig, ServerTlsFiles>>>,
    tcp: TcpConnector,
    known: Mutex<BTreeMap<String, StandbyState>>,
    needed: watch::Sender<bool>,
}

#[derive(Debug, Clone, Default)]
struct StandbyState {
    /// The time of the last probe, if the standby adapter answered "ready" to it.
    ready: Option<Instant>,
    /// At that answer, it had applied everything that this adapter had.
    has_caught_up: bool,
    failures: u32,
}

impl StandbyAdapters {
    pub fn new(config: &Config) -> Result<StandbyAdapters, TlsError> {
        let for_tunnels = |tls: &ServerTlsFiles| {
            let mut config = tls.client_config()?;
            config.alpn_protocols = vec![GREETING.to_vec()];
            Ok(config)
        };
        let tls = config
            .peers
            .tls
            .clone()
            .map(|tls| Reloading::new(tls, for_tunnels))
            .transpose()?;
        let standby_adapters = StandbyAdapters {
            name: config.name.clone(),
            data_dir: config.data_dir.clone(),
            peers: config.peers.clone(),
            has_users: AtomicBool::new(false),
            tls: tls.map(Arc::new),
            tcp: TcpConnector::new(None, true)?
                .patient()
                .with_local_address(config.peers.local_address),
            known: Mutex::default(),
            needed: watch::Sender::new(false),
        };
        standby_adapters.learn(
            config
                .peers
                .known
                .iter()
                .map(|url| url.text.clone())
                .collect(),
        );
        Ok(standby_adapters)
    }

    /// Replaces the list of standby adapters. Adapters that remain in the list keep their state.
    pub fn learn(&self, urls: Vec<String>) {
        let mut known = self.known.lock();
        let before = std::mem::take(&mut *known);
        known.extend(urls.into_iter().map(|url| {
            let state = before.get(&url).cloned().unwrap_or_default();
            (url, state)
        }));
        if known.keys().any(|url| !before.contains_key(url)) {
            // Wake the probing task, so that a new standby adapter is probed soon.
            self.needed.send_modify(|_| ());
        }
    }

    /// Sets whether authentication is enabled. While it is, clients are forwarded only to
    /// authenticated peers.
    pub fn set_has_users(&self, has_users: bool) {
        self.has_users.store(has_users, Ordering::Relaxed);
    }

    /// How many standby adapters were ready when they last answered.
    pub fn count(&self) -> usize {
        self.known
            .lock()
            .values()
            .filter(|known| known.ready.is_some())
            .count()
    }

    /// The time of the latest "ready" answer. Only standby adapters whose last probe succeeded
    /// count.
    pub fn last_ready(&self) -> Option<Instant> {
        self.known
            .lock()
            .values()
            .filter_map(|known| known.ready)
            .max()
    }

    /// Like [`StandbyAdapters::last_ready`], for the standby adapters that had applied everything
    /// that this one had.
    pub fn last_caught_up(&self) -> Option<Instant> {
        self.known
            .lock()
            .values()
            .filter(|known| known.has_caught_up)
            .filter_map(|known| known.ready)
            .max()
    }

    /// Sets whether a standby adapter is needed now. While one is needed, all are probed more
    /// often.
    pub fn need(&self, needed: bool) {
        self.needed
            .send_if_modified(|before| std::mem::replace(before, needed) != needed);
    }

    /// Probes all standby adapters periodically until the returned handle is dropped. Logs a broken
    /// standby adapter even outside a failover, so that an operator can repair it before it is
    /// needed.
    pub fn start_probing(self: &Arc<Self>) -> AbortOnDropHandle<()> {
        let all = self.clone();
        let mut needed = all.needed.subscribe();
        AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                let is_needed = *needed.borrow_and_update();
                let urls: Vec<String> = all.known.lock().keys().cloned().collect();
                join_all(urls.iter().map(|url| all.probe(url))).await;
                let is_new =
                    |known: &StandbyState| known.ready.is_none() && known.failures < WARN_AFTER;
                let unsure = all.known.lock().values().any(is_new);
                let _ = timeout(
                    if is_needed || unsure {
                        PROBE_EVERY_NEEDED
                    } else {
                        PROBE_EVERY_IDLE
                    },
                    needed.changed(),
                )
                .await;
            }
        }))
    }

    /// Opens a tunnel to a standby adapter, as soon as one is ready.
    pub async fn tunnel(&self) -> FailoverTunnel {
        loop {
            for url in self.ready_in_turn() {
                if let Some(tunnel) = self.probe(&url).await {
                    return tunnel;
                }
            }
            sleep(PROBE_EVERY_NEEDED / 4).await;
        }
    }

    /// The URLs of the standby adapters that are ready. The first URL depends on this adapter's
    /// name, so that not all adapters choose the same standby adapter (load balancing).
    fn ready_in_turn(&self) -> Vec<String> {
        let known = self.known.lock();
        let ready = known.iter().filter(|(_, known)| known.ready.is_some());
        let mut ready: Vec<String> = ready.map(|(url, _)| url.clone()).collect();
        let first = xxh3_64(self.name.as_bytes()) as usize % ready.len().max(1);
        ready.rotate_left(first);
        ready
    }

    async fn probe(&self, url: &str) -> Option<FailoverTunnel> {
        let tunnel = timeout(ANSWER_MAX, self.open(url)).await;
        let tunnel = tunnel.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let mut known = self.known.lock();
        let state = known.get_mut(url)?;
        match &tunnel {
            Ok(tunnel) => {
                if state.failures >= WARN_AFTER {
                    tracing::info!(url, "standby adapter available again");
                }
                let has_caught_up = served::read(&self.data_dir)
                    .is_some_and(|(_, served)| tunnel.applied >= served);
                *state = StandbyState {
                    ready: Some(Instant::now()),
                    has_caught_up,
                    failures: 0,
                };
            }
            Err(why) => {
                state.ready = None;
                state.failures = state.failures.saturating_add(1);
                // Warn only about a broken standby adapter. One that answers "not ready" is
                // reachable, so it does not count as broken.
                let is_only_unready = why.get_ref().and_then(|why| why.downcast_ref())
                    == Some(&StandbyAnswer::NotReady);
                if state.failures == WARN_AFTER && !is_only_unready {
                    tracing::warn!(
                        trouble = %Trouble::NO_STANDBY,
                        url,
                        "standby adapter unavailable for a failover: {why}"
                    );
                }
            }
        }
        tunnel.ok()
    }

    async fn open(&self, url: &str) -> io::Result<FailoverTunnel> {
        let url = crate::config::url(url).map_err(io::Error::other)?;
        self.peers
            .check(&url, self.has_users.load(Ordering::Relaxed))
            .map_err(io::Error::other)?;
        let (journal, _) = served::read(&self.data_dir)
            .ok_or_else(|| io::Error::other("this adapter's journal is not known yet"))?;
        let request = StandbyTunnelRequest {
            mark: served::mark(&self.data_dir, journal).unwrap_or_default(),
            ..StandbyTunnelRequest::by(&self.name, journal)
        };
        FailoverTunnel::open(self.connect(&url).await?, request).await
    }

    async fn connect(&self, url: &Url) -> io::Result<Box<dyn Io>> {
        let stream: Box<dyn Io> = match &url.place {
            SocketAddress::Tcp(address) => Box::new(self.tcp.connect_tcp(address).await?),
            SocketAddress::Unix(path) => Box::new(UnixStream::connect(path).await?),
        };
        self.secure(stream, url).await
    }

    /// Does the TLS handshake, if the URL asks for it.
    async fn secure(&self, stream: Box<dyn Io>, url: &Url) -> io::Result<Box<dyn Io>> {
        if !url.tls {
            return Ok(stream);
        }
        let tls = self
            .tls
            .clone()
            .ok_or_else(|| io::Error::other("its URL needs TLS: set --peer-cert-file"))?;
        let host = url
            .host()
            .ok_or_else(|| io::Error::other("its URL has no valid host name"))?;
        let config = tls.for_connection().await;
        Ok(Box::new(
            tokio_rustls::TlsConnector::from(config)
                .connect(host, stream)
                .await?,
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use etcd_replica::failover::served::{ServedPositionWriter, ServedPositionWriterRole};
    use proto::Position;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::front::connection::{admitted, certificates};
    use crate::front::listen::ClientListener;
    use crate::front::self_signed;

    /// Whether a supervisor with these flags would forward its clients to a stranger that listens
    /// at `url`, and answers "ready". With TLS, the stranger has a self-signed certificate. `DIR`
    /// stands for a temporary directory.
    async fn trusts_a_stranger(url: &str, flags: &str, has_users: bool) -> bool {
        let dir = tempfile::tempdir().unwrap();
        let in_dir = |text: &str| text.replace("DIR", dir.path().to_str().unwrap());
        let flags = in_dir(&format!(
            "etcd-adapter --journal-endpoints=h:1 --data-dir=DIR --advertise-client-urls=http://a:1 --auto-tls \
             --listen-peer-urls=https://127.0.0.1:1 --peer-auto-tls {flags}"
        ));
        let config = Config::load(flags.split_whitespace(), BTreeMap::new()).unwrap();
        self_signed::ensure(&config).unwrap();
        ServedPositionWriter::open(dir.path(), 7, ServedPositionWriterRole::Adapter)
            .unwrap()
            .advance(Position(1))
            .unwrap();
        let url = crate::config::url(&in_dir(url)).unwrap();
        let listener = ClientListener::open_all(std::slice::from_ref(&url))
            .await
            .unwrap()
            .remove(0);
        let bound = url.text.replace("127.0.0.1:0", &listener.address());
        let tls = certificates(config.peers.tls.as_ref())
            .unwrap()
            .filter(|_| url.tls);
        let _stranger = AbortOnDropHandle::new(tokio::spawn(async move {
            let (mut io, _) = admitted(listener.next().await, tls, false).await.unwrap();
            io.read_exact(&mut [0; 48]).await.unwrap();
            io.write_u8(StandbyAnswer::Ready as u8).await.unwrap();
            io.write_u64(1).await.unwrap();
            io.flush().await.unwrap();
            let _ = io.read_u8().await;
        }));
        let all = StandbyAdapters::new(&config).unwrap();
        all.set_has_users(has_users);
        all.open(&bound).await.is_ok()
    }

    #[tokio::test]
    async fn protected_clients_are_never_forwarded_to_a_stranger() {
        for url in [
            "http://127.0.0.1:0",
            "https://127.0.0.1:0",
            "unix://DIR/peer",
            "unixs://DIR/peer",
        ] {
            assert!(
                trusts_a_stranger(url, "", false).await,
                "{url}: these clients have no protection"
            );
            assert!(
                !trusts_a_stranger(url, "", true).await,
                "{url}: there are users"
            );
            assert!(
                !trusts_a_stranger(url, "--listen-client-urls=https://127.0.0.1:1", false).await,
                "{url}"
            );
        }
    }

    #[test]
    fn adapters_of_different_names_choose_different_standbys() {
        const URLS: [&str; 3] = ["http://a:2380", "http://b:2380", "http://c:2380"];
        let chosen_by = |number: u32| {
            let args = [
                "etcd-adapter",
                "--ephemeral",
                &format!("--name=adapter-{number}"),
            ];
            let all = StandbyAdapters::new(&Config::load(args, BTreeMap::new()).unwrap()).unwrap();
            all.learn(URLS.map(str::to_owned).to_vec());
            all.known
                .lock()
                .values_mut()
                .for_each(|known| known.ready = Some(Instant::now()));
            let ready = all.ready_in_turn();
            assert_eq!(
                ready.iter().collect::<BTreeSet<_>>().len(),
                URLS.len(),
                "the others are tried, too"
            );
            ready[0].clone()
        };
        let chosen: BTreeSet<String> = (0..30).map(chosen_by).collect();
        assert_eq!(chosen.len(), URLS.len(), "{chosen:?}");
    }
}
