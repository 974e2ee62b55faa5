//! The clients of a world that heals itself. Each adapter has one, which calls it about once a second.

use std::time::Duration;

use proto::etcd::kv_client::KvClient;
use proto::etcd::{PutRequest, RangeRequest};
use rand::Rng;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use super::ledger::{Answer, Content, Ledger};
use crate::etcd::client::{Endpoint, all};
use crate::etcd::history::CallHistory;
use crate::trace::Trace;

/// The time limit for a call. It is short, so that a client notices soon when its adapter serves again.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct Client {
    pub endpoint: Endpoint,
    pub value_bytes: usize,
    pub ledger: Ledger,
    pub history: CallHistory,
    pub trace: Trace,
}

impl Client {
    /// Writes and reads for ever.
    pub async fn work(self, mut rng: StdRng) {
        loop {
            sleep(Duration::from_millis(rng.random_range(100..1900))).await;
            let _ = if rng.random_bool(0.7) { self.put().await } else { self.list().await };
        }
    }

    /// Writes a new key. Returns whether the write was acknowledged.
    pub async fn put(&self) -> bool {
        let (key, machine) = (self.ledger.new_key(), &self.endpoint.machine);
        let request = PutRequest { key: key.clone(), value: vec![b'v'; self.value_bytes].into(), ..Default::default() };
        let Some(status) = machine.apply_status() else { return false };
        let from = status.lock().applied;
        self.call(async {
            let answer = KvClient::new(self.endpoint.channel.clone()).put(request).await.ok()?.into_inner();
            Some((answer.header?.revision, Content::Put { key, positions: from..status.lock().applied }))
        })
        .await
    }

    /// Lists all keys with a linearizable read. Returns whether the read was answered.
    pub async fn list(&self) -> bool {
        let (key, range_end) = all();
        let request = RangeRequest { key, range_end, keys_only: true, ..Default::default() };
        self.call(async {
            let answer = KvClient::new(self.endpoint.channel.clone()).range(request).await.ok()?.into_inner();
            let keys = answer.kvs.into_iter().map(|kv| (kv.key, kv.mod_revision));
            Some((answer.header?.revision, Content::List(keys.collect())))
        })
        .await
    }

    /// Records the answer of a call, unless another process began to serve meanwhile, because the answer may then come
    /// from either journal.
    async fn call(&self, call: impl Future<Output = Option<(i64, Content)>>) -> bool {
        let (machine, called_ms) = (&self.endpoint.machine, self.trace.wall_clock_ms());
        let Some(serving) = machine.served().pop() else { return false };
        let Ok(Some((revision, content))) = timeout(CALL_TIMEOUT, call).await else { return false };
        if machine.served().pop().is_none_or(|after| after.start != serving.start) {
            return false;
        }
        let opened = self.history.opened(&machine.name);
        let journal = opened.iter().find(|journal| journal.identity().key == serving.journal);
        let journal = journal.expect("an adapter describes its journal before it serves").identity();
        let (adapter, answered_ms) = (machine.name.clone(), self.trace.wall_clock_ms());
        self.ledger.record(Answer { adapter, journal, called_ms, answered_ms, revision, content });
        true
    }
}
