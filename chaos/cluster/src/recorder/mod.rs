//! The recording client. It writes through etcd's API while a test injects faults, records every
//! answer, and checks afterwards that no acknowledged write is lost, and that all answers agree.
//! `history.rs` has the rules, and `status.rs` compares the servers' status with the answers.

mod history;
mod status;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{RangeRequest, WatchCreateRequest, WatchRequest};
use proto::mvccpb::KeyValue;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::eventually::{PATIENCE, eventually};
use crate::server::{Client, Server};
use history::{History, Outcome, Put, Seen};
pub use status::StatusWatch;

/// The pause after a failed call, so that a server that is down causes no busy loop.
const RETRY: Duration = Duration::from_millis(20);
/// The errors that promise that a put has no effect. A lack of space is not among them, because
/// stock etcd applies the put that exceeds its quota.
const REFUSALS: [Code; 4] = [
    Code::InvalidArgument,
    Code::FailedPrecondition,
    Code::PermissionDenied,
    Code::Unauthenticated,
];

/// What the clients of a [`Recorder`] do.
#[derive(Debug, Clone)]
pub struct Workload {
    /// The number of clients for each server. Each has one call in flight, and repeats none.
    pub clients: usize,
    /// The pause between two puts of one client. The default leaves the processors to the servers.
    pub pause: Duration,
    /// How long a client waits for an answer before it sends its next call.
    pub timeout: Duration,
    /// The size of a value, at least 8. Values do not compress.
    pub value_bytes: usize,
    /// The number of keys that all clients share. By default each put has a key of its own, so that
    /// no later put hides its loss.
    pub keys: Option<usize>,
    /// After each put, its client reads a key through one of these servers.
    pub readers: Vec<Server>,
    /// One watcher begins at each of these servers, and resumes at any of them. Watchers begin at
    /// the first revision, so the test may compact only what [`Recorder::check_so_far`] has
    /// covered. Each revision must change one key.
    pub watchers: Vec<Server>,
    /// Whether the journal may be recovered meanwhile. A recovery writes a key again if no adapter
    /// has seen its last put, so the number of a key's changes is not checked.
    pub is_recovered: bool,
}

impl Default for Workload {
    fn default() -> Workload {
        Workload {
            clients: 1,
            pause: Duration::from_millis(20),
            timeout: Duration::from_secs(3),
            value_bytes: 32,
            keys: None,
            readers: Vec::new(),
            watchers: Vec::new(),
            is_recovered: false,
        }
    }
}

/// A put that was answered, or has timed out.
#[derive(Debug)]
pub struct EndedPut {
    /// The name of the server that it was sent to.
    pub server: String,
    pub sent: Instant,
    pub ended: Instant,
    pub is_acknowledged: bool,
}

/// Clients that write without end. Dropping it stops them.
pub struct Recorder {
    written: Written,
    /// The name of each client's server.
    servers: Vec<String>,
    clients: JoinSet<()>,
    stop: CancellationToken,
    status: Option<StatusWatch>,
}

impl Recorder {
    /// Starts to write through these servers, which need not be ready.
    pub fn start(servers: &[Server], workload: Workload) -> Recorder {
        let mut history = History::default();
        // An empty cluster has revision 1.
        (history.watched, history.is_recovered) =
            (vec![1; workload.watchers.len()], workload.is_recovered);
        let shared = Arc::new(Shared {
            prefix: format!("recorder-{:08x}/", rand::random::<u32>()),
            readers: workload.readers.iter().map(Server::client).collect(),
            history: Mutex::new(history),
            workload,
        });
        let watchers = (0..shared.workload.watchers.len())
            .map(|watcher| shared.clone().watch(watcher))
            .collect();
        let written = Written {
            shared,
            _watchers: watchers,
        };
        let mut recorder = Recorder {
            written,
            servers: Vec::new(),
            clients: JoinSet::new(),
            stop: <_>::default(),
            status: None,
        };
        servers.iter().for_each(|server| recorder.add(server));
        recorder
    }

    /// Keeps asking these servers for their status. The checks then fail if its first line has
    /// contradicted the clients.
    #[must_use]
    pub fn comparing_status(self, servers: &[Server]) -> Recorder {
        Recorder {
            status: Some(StatusWatch::start(servers)),
            ..self
        }
    }

    /// Whether a check has compared a status with the clients.
    pub fn has_compared_status(&self) -> bool {
        self.status.as_ref().is_some_and(StatusWatch::has_judged)
    }

    fn check_status(&self) -> anyhow::Result<()> {
        let Some(status) = &self.status else {
            return Ok(());
        };
        let history = self.written.shared.history.lock();
        status.compare(&Vec::from_iter(
            history.puts.iter().map(|put| self.describe(put)),
        ))
    }

    fn describe(&self, put: &Put) -> EndedPut {
        EndedPut {
            server: self.servers[put.client].clone(),
            sent: put.sent,
            ended: put.ended,
            is_acknowledged: put.is_acknowledged(),
        }
    }

    /// Also writes through this server.
    pub fn add(&mut self, server: &Server) {
        let shared = &self.written.shared;
        for _ in 0..shared.workload.clients {
            self.clients.spawn(shared.clone().write(
                self.servers.len(),
                server.client(),
                self.stop.clone(),
            ));
            self.servers.push(server.name().into());
        }
    }

    /// The number of acknowledged puts so far.
    pub fn acknowledged(&self) -> usize {
        self.written.acknowledged()
    }

    /// The puts from number `first` on, in the order of sending, up to the first that is in flight.
    pub fn ended_puts(&self, first: usize) -> Vec<EndedPut> {
        let history = self.written.shared.history.lock();
        let puts = history.puts.iter().skip(first);
        puts.take_while(|put| put.ended > put.sent)
            .map(|put| self.describe(put))
            .collect()
    }

    /// Waits until each client of this server has an acknowledgement for a put that it sent after
    /// this call.
    pub async fn wait_for_write(&self, server: &Server) -> anyhow::Result<()> {
        let history = &self.written.shared.history;
        let since = history.lock().puts.len();
        let clients: Vec<_> = (0..self.servers.len())
            .filter(|client| self.servers[*client] == server.name())
            .collect();
        ensure!(
            !clients.is_empty(),
            "no client writes through {}",
            server.name()
        );
        let has_written = |client: &usize| {
            history.lock().puts[since..]
                .iter()
                .any(|put| put.client == *client && put.is_acknowledged())
        };
        server
            .wait_until("acknowledging writes", async || {
                clients.iter().all(has_written)
            })
            .await
    }

    /// Does [`Written::check`] on each of these servers, while the clients go on. Returns a
    /// revision that all watchers have received.
    pub async fn check_so_far(&self, servers: &[Server]) -> anyhow::Result<i64> {
        self.check_status()?;
        let revision = self.written.revision();
        for server in servers {
            self.written.check(server).await?;
        }
        Ok(revision)
    }

    /// Stops the clients, each after its call in flight.
    pub async fn end(self) -> Written {
        self.stop.cancel();
        self.clients.join_all().await;
        self.written
    }

    /// Waits for one more write through each of these servers, stops the clients, and checks the
    /// servers.
    pub async fn check(self, servers: &[Server]) -> anyhow::Result<Written> {
        for server in servers {
            self.wait_for_write(server).await?;
        }
        self.check_status()?;
        let written = self.end().await;
        for server in servers {
            written.check(server).await?;
        }
        Ok(written)
    }
}

/// What a [`Recorder`] has recorded.
pub struct Written {
    shared: Arc<Shared>,
    _watchers: JoinSet<()>,
}

impl Written {
    /// Reads all keys from this server, and waits until the watchers have caught up. Fails if any
    /// answer so far breaks a rule: for example, if the server lacks an acknowledged put, or has it
    /// at another revision.
    pub async fn check(&self, server: &Server) -> anyhow::Result<()> {
        self.read_all(server).await?;
        let revision = self.revision();
        let history = &self.shared.history;
        let has_caught_up = async || {
            let history = history.lock();
            !history.violations.is_empty()
                || history.watched.iter().all(|watched| *watched >= revision)
        };
        server
            .wait_until("watched up to its last revision", has_caught_up)
            .await?;
        history
            .lock()
            .check()
            .with_context(|| format!("after a read of all keys from {}", server.name()))
    }

    /// The number of acknowledged puts that this server lacks.
    pub async fn lost(self, server: &Server) -> anyhow::Result<usize> {
        self.read_all(server).await?;
        Ok(self.shared.history.lock().lost())
    }

    async fn read_all(&self, server: &Server) -> anyhow::Result<()> {
        let mut client = server.client();
        let read = async || {
            self.shared
                .read(&mut client, None, PATIENCE)
                .await
                .map(drop)
        };
        eventually(&format!("{} returns all keys", server.name()), read).await
    }

    /// The highest revision that any client has seen.
    pub fn revision(&self) -> i64 {
        self.shared.history.lock().newest
    }

    /// The number of acknowledged puts.
    pub fn acknowledged(&self) -> usize {
        self.shared
            .history
            .lock()
            .puts
            .iter()
            .filter(|put| put.is_acknowledged())
            .count()
    }

    /// The number of puts that were refused, or got no answer.
    pub fn failed(&self) -> usize {
        self.shared
            .history
            .lock()
            .puts
            .iter()
            .filter(|put| !put.is_acknowledged())
            .count()
    }

    /// Like `failed`, for the puts that had ended before this moment.
    pub fn failed_before(&self, moment: Instant) -> usize {
        let history = self.shared.history.lock();
        let has_failed = |put: &&Put| !put.is_acknowledged() && put.ended < moment;
        history.puts.iter().filter(has_failed).count()
    }

    /// The longest time between two acknowledgements, of whichever clients.
    pub fn longest_pause(&self) -> Duration {
        let history = self.shared.history.lock();
        let mut times: Vec<_> = history
            .puts
            .iter()
            .filter(|put| put.is_acknowledged())
            .map(|put| put.ended)
            .collect();
        times.sort();
        times
            .windows(2)
            .map(|two| two[1] - two[0])
            .max()
            .unwrap_or_default()
    }

    /// The longest time that one put took, whatever its outcome.
    pub fn longest_call(&self) -> Duration {
        self.shared
            .history
            .lock()
            .puts
            .iter()
            .map(|put| put.ended - put.sent)
            .max()
            .unwrap_or_default()
    }

    /// The longest time that a client needed for an acknowledgement, with the puts that failed
    /// before it.
    pub fn longest_wait(&self) -> Duration {
        let mut waiting = HashMap::new();
        let wait = |put: &Put| {
            let since = *waiting.entry(put.client).or_insert(put.sent);
            if put.is_acknowledged() {
                waiting.remove(&put.client);
            }
            put.ended - since
        };
        self.shared
            .history
            .lock()
            .puts
            .iter()
            .map(wait)
            .max()
            .unwrap_or_default()
    }
}

impl std::fmt::Display for Written {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let count = |outcome| {
            self.shared
                .history
                .lock()
                .puts
                .iter()
                .filter(|put| put.outcome == outcome)
                .count()
        };
        let refused = count(Outcome::Refused);
        let unknown = count(Outcome::Unknown);
        write!(
            f,
            "{} puts acknowledged, {refused} refused, {unknown} with an unknown outcome",
            self.acknowledged()
        )
    }
}

/// What the tasks of one recorder share.
struct Shared {
    /// All keys begin with it, so that recorders do not disturb each other.
    prefix: String,
    workload: Workload,
    readers: Vec<Client>,
    history: Mutex<History>,
}

impl Shared {
    async fn write(
        self: Arc<Self>,
        client_number: usize,
        mut client: Client,
        stop: CancellationToken,
    ) {
        let Workload {
            pause,
            timeout: max_wait,
            keys,
            ..
        } = self.workload;
        let any_key = || keys.map(|keys| rand::random_range(0..keys));
        while !stop.is_cancelled() {
            let (key, number) = {
                let mut history = self.history.lock();
                let key = any_key().unwrap_or(history.puts.len());
                (key, history.send(client_number, key))
            };
            let outcome =
                match timeout(max_wait, client.put(&self.key(key), self.value(number))).await {
                    Ok(Ok(revision)) => Outcome::Acknowledged { revision },
                    Ok(Err(status)) if REFUSALS.contains(&status.code()) => Outcome::Refused,
                    _ => Outcome::Unknown,
                };
            self.history.lock().answer(number, outcome);
            let reader = self.readers.choose(&mut rand::rng()).cloned();
            if let Some(mut reader) = reader {
                let key = any_key().filter(|_| rand::random()).unwrap_or(key);
                // A read that fails shows nothing, so it breaks no rule.
                let _ = self.read(&mut reader, Some(key), max_wait).await;
            }
            let pause = if matches!(outcome, Outcome::Acknowledged { .. }) {
                pause
            } else {
                pause.max(RETRY)
            };
            if !pause.is_zero() {
                stop.run_until_cancelled(sleep(pause)).await;
            }
        }
    }

    /// Reads one key, or all keys, and records the answer.
    async fn read(
        &self,
        client: &mut Client,
        key: Option<usize>,
        max_wait: Duration,
    ) -> anyhow::Result<()> {
        let (start, end) = match key {
            Some(key) => (self.key(key), String::new()),
            None => (self.prefix.clone(), self.prefix.replace('/', "0")),
        };
        let request = RangeRequest {
            key: start.into(),
            range_end: end.into(),
            ..Default::default()
        };
        let floor = self.history.lock().newest;
        let response = timeout(max_wait, client.kv.range(request))
            .await??
            .into_inner();
        let found: Vec<_> = response
            .kvs
            .iter()
            .filter_map(|kv| self.decode(kv))
            .collect();
        self.history.lock().read(
            key,
            floor,
            response.header.map_or(0, |header| header.revision),
            &found,
        );
        Ok(())
    }

    /// Watches all keys. Whenever the stream ends, resumes it at a random server.
    async fn watch(self: Arc<Self>, watcher: usize) {
        let servers = &self.workload.watchers;
        let mut at = watcher;
        loop {
            let start_revision = self.history.lock().watched[watcher] + 1;
            let create = WatchCreateRequest {
                key: "\0".into(),
                range_end: "\0".into(),
                start_revision,
                ..Default::default()
            };
            let create = WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            };
            let mut client =
                WatchClient::new(servers[at].channel()).max_decoding_message_size(usize::MAX);
            if let Ok(mut responses) = client
                .watch(stream::iter([create]).chain(stream::pending()))
                .await
            {
                while let Ok(Some(response)) = responses.get_mut().message().await {
                    if response.canceled {
                        let violation = format!("watcher {watcher} was cancelled: {response:?}");
                        return self.history.lock().violations.push(violation);
                    }
                    for kv in response
                        .events
                        .into_iter()
                        .map(|event| event.kv.unwrap_or_default())
                    {
                        let seen = self.decode(&kv);
                        self.history.lock().event(watcher, kv.mod_revision, seen);
                    }
                }
            }
            sleep(10 * RETRY).await;
            at = rand::random_range(0..servers.len());
        }
    }

    fn key(&self, key: usize) -> String {
        format!("{}{key}", self.prefix)
    }

    /// The put's number, and then bytes that follow from that number.
    fn value(&self, number: usize) -> Vec<u8> {
        let mut value = vec![0; self.workload.value_bytes];
        StdRng::seed_from_u64(number as u64).fill_bytes(&mut value);
        value[..8].copy_from_slice(&(number as u64).to_be_bytes());
        value
    }

    /// Returns `None` for a key of another client. Records a violation if a key or a value is
    /// damaged.
    fn decode(&self, kv: &KeyValue) -> Option<Seen> {
        let key = String::from_utf8_lossy(kv.key.strip_prefix(self.prefix.as_bytes())?)
            .parse()
            .ok();
        let number = kv
            .value
            .first_chunk()
            .map(|bytes| u64::from_be_bytes(*bytes) as usize);
        let Some((key, number)) = key.zip(number.filter(|number| kv.value == self.value(*number)))
        else {
            self.history
                .lock()
                .violations
                .push(format!("a key or its value is damaged: {kv:?}"));
            return None;
        };
        Some(Seen {
            key,
            number,
            revision: kv.mod_revision,
            version: kv.version,
        })
    }
}
