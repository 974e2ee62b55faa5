//! Clients that put, read and watch through all adapters, and record what they are told.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{RangeRequest, WatchCreateRequest, WatchRequest};
use proto::mvccpb::KeyValue;
use rand::Rng;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::history::{Answer, Call, History, Put};
use crate::support::{Client, Deployment, wait_until};

const KEYS: usize = 50;
const VALUE_BYTES: usize = 2048;
const CALLERS: usize = 6;
/// The average pause between two calls of one caller. The load is light, so that several soaks fit on one machine.
const PAUSE_MS: u64 = 60;
/// Longer than an adapter's own request timeout, so it applies only if the adapter is frozen.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

struct Shared {
    adapters: Vec<Client>,
    history: Mutex<History>,
    next_number: AtomicU64,
}

pub struct Clients {
    shared: Arc<Shared>,
    tasks: Mutex<JoinSet<()>>,
}

impl Clients {
    pub async fn start(deployment: &Deployment) -> Clients {
        let adapters: Vec<_> = deployment.adapters.iter().map(Client::of).collect();
        let watchers = adapters.len();
        let revision = deployment.client(0).put("begin", "").await.unwrap();
        let history = Mutex::new(History::new(revision, watchers));
        let shared = Arc::new(Shared { adapters, history, next_number: AtomicU64::new(0) });
        let mut tasks = JoinSet::new();
        for _ in 0..CALLERS {
            tasks.spawn(shared.clone().call_forever());
        }
        for watcher in 0..watchers {
            tasks.spawn(shared.clone().watch_forever(watcher));
        }
        Clients { shared, tasks: Mutex::new(tasks) }
    }

    /// Waits until every adapter takes a put and all watchers have received those puts. Then checks the history so far,
    /// and returns the revision up to which it was checked.
    pub async fn check(&self) -> i64 {
        let Shared { adapters, history, .. } = &*self.shared;
        for adapter in 0..adapters.len() {
            wait_until("an adapter takes a put", async || self.shared.put(adapter, 0).await.is_some()).await;
        }
        let revision = history.lock().newest();
        wait_until("all watchers have caught up", async || {
            self.pass_on_panic();
            (0..adapters.len()).all(|watcher| history.lock().watched_by(watcher) >= revision)
        })
        .await;
        history.lock().check_up_to(revision);
        revision
    }

    /// Stops the clients, checks the rest of the history, and returns a summary.
    pub async fn stop(self) -> String {
        let revision = self.check().await;
        let History { checked, failed, .. } = *self.shared.history.lock();
        format!("{revision} revisions, {checked} answers checked, {failed} calls failed")
    }

    /// The tasks never return, so a task that has ended has found a violation.
    fn pass_on_panic(&self) {
        if let Some(ended) = self.tasks.lock().try_join_next() {
            std::panic::resume_unwind(ended.unwrap_err().into_panic());
        }
    }
}

impl Shared {
    async fn call_forever(self: Arc<Self>) {
        loop {
            sleep(Duration::from_millis(rand::random_range(0..2 * PAUSE_MS))).await;
            let (adapter, key) = (rand::random_range(0..self.adapters.len()), rand::random_range(0..KEYS));
            let answered = if rand::random() { self.put(adapter, key).await } else { self.get(adapter, key).await };
            if answered.is_none() {
                self.history.lock().failed += 1;
            }
        }
    }

    async fn put(&self, adapter: usize, key: usize) -> Option<()> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let mut value = vec![0; VALUE_BYTES];
        rand::rng().fill(&mut value[..]);
        value[..8].copy_from_slice(&number.to_be_bytes());
        let mut client = self.adapters[adapter].clone();
        let floor = self.history.lock().newest();
        let revision = timeout(CALL_TIMEOUT, client.put(&format!("k/{key}"), value)).await.ok()?.ok()?;
        self.history.lock().answer(Answer { floor, revision, call: Call::Put(Put { key, number }) });
        Some(())
    }

    async fn get(&self, adapter: usize, key: usize) -> Option<()> {
        let request = RangeRequest { key: format!("k/{key}").into(), ..Default::default() };
        let mut client = self.adapters[adapter].kv.clone();
        let floor = self.history.lock().newest();
        let response = timeout(CALL_TIMEOUT, client.range(request)).await.ok()?.ok()?.into_inner();
        let call = Call::Get { key, found: response.kvs.first().map(put_of) };
        self.history.lock().answer(Answer { floor, revision: response.header.unwrap().revision, call });
        Some(())
    }

    /// Watches all keys. Whenever the stream ends, resumes it at a random adapter.
    async fn watch_forever(self: Arc<Self>, watcher: usize) {
        let mut adapter = watcher;
        loop {
            self.watch(watcher, adapter).await;
            sleep(Duration::from_millis(200)).await;
            adapter = rand::random_range(0..self.adapters.len());
        }
    }

    async fn watch(&self, watcher: usize, adapter: usize) {
        let start_revision = self.history.lock().watched_by(watcher) + 1;
        let create =
            WatchCreateRequest { key: "k/".into(), range_end: "k0".into(), start_revision, ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut client = WatchClient::new(self.adapters[adapter].channel.clone()).max_decoding_message_size(usize::MAX);
        let Ok(responses) = client.watch(stream::once(async { create }).chain(stream::pending())).await else { return };
        let mut responses = responses.into_inner();
        while let Ok(Some(response)) = responses.message().await {
            // The test compacts only revisions that all watchers have received.
            assert!(!response.canceled, "watcher {watcher} was cancelled: {response:?}");
            for kv in response.events.into_iter().map(|event| event.kv.unwrap()) {
                self.history.lock().event(watcher, kv.mod_revision, put_of(&kv));
            }
        }
    }
}

fn put_of(kv: &KeyValue) -> Put {
    let key = std::str::from_utf8(&kv.key["k/".len()..]).unwrap().parse().unwrap();
    Put { key, number: u64::from_be_bytes(kv.value[..8].try_into().unwrap()) }
}
