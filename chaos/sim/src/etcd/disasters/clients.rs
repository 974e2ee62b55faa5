//! The clients of a world with disasters. Each adapter has its own, which keeps calling it whatever the operator does.

use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use proto::Position;
use proto::etcd::kv_client::KvClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{PutRequest, RangeRequest, SnapshotRequest, StatusRequest};
use rand::Rng;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use super::observations::{Observations, State, Write};
use crate::etcd::client::{Endpoint, all};
use crate::etcd::machine::Serving;

/// The time limit for a put or a read. It is short, so that a client notices soon when its adapter serves again.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit for the calls of the operator, as in `etcdctl`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of a value. With this size, a checkpoint is due after ten puts.
const VALUE_BYTES: usize = 2000;

#[derive(Clone)]
pub struct Client {
    pub endpoint: Endpoint,
    pub observations: Observations,
}

impl Client {
    /// Writes and reads for ever.
    pub async fn work(self, mut rng: StdRng) {
        loop {
            let answered = if rng.random_bool(0.6) { self.put().await } else { self.list().await.is_some() };
            sleep(Duration::from_millis(rng.random_range(if answered { 10..150 } else { 100..400 }))).await;
        }
    }

    /// Returns the answer, and the adapter process that gave it. Returns `None` if the call failed, or if another
    /// process began to serve meanwhile, because the answer may then come from either journal.
    async fn call<T>(&self, call: impl Future<Output = tonic::Result<tonic::Response<T>>>) -> Option<(T, Serving)> {
        let machine = &self.endpoint.machine;
        let before = machine.served().pop();
        let answer = timeout(CALL_TIMEOUT, call).await.ok()?.ok()?.into_inner();
        let serving = machine.served().pop().filter(|after| before.is_some_and(|before| before.start == after.start));
        Some((answer, serving?))
    }

    /// Writes a new key. Returns whether the write was acknowledged.
    pub async fn put(&self) -> bool {
        let key = self.observations.new_key();
        let request = PutRequest { key: key.clone(), value: vec![b'v'; VALUE_BYTES].into(), ..Default::default() };
        let mut kv = KvClient::new(self.endpoint.channel.clone());
        let from = self.endpoint.machine.apply_status().map_or(Position::NONE, |status| status.lock().applied);
        let Some((answer, serving)) = self.call(kv.put(request)).await else { return false };
        let header = answer.header.unwrap_or_default();
        self.observations.write(Write {
            key,
            cluster: header.cluster_id,
            revision: header.revision,
            journal: serving.journal,
            positions: from..serving.apply_status.lock().applied,
            answered: self.observations.moment(),
        });
        true
    }

    /// Lists all keys with a linearizable read.
    pub async fn list(&self) -> Option<Vec<Bytes>> {
        let (key, range_end) = all();
        let request = RangeRequest { key, range_end, keys_only: true, ..Default::default() };
        let (mut kv, called) = (KvClient::new(self.endpoint.channel.clone()), self.observations.moment());
        let (answer, serving) = self.call(kv.range(request)).await?;
        let header = answer.header.unwrap_or_default();
        let keys = answer.kvs.iter().map(|kv| (kv.key.clone(), kv.mod_revision)).collect();
        let state = State { cluster: header.cluster_id, revision: header.revision, keys };
        self.observations.read(&self.endpoint.machine.name, serving.journal, called, state);
        Some(answer.kvs.into_iter().map(|kv| kv.key).collect())
    }

    /// The revision that `etcdctl endpoint status` shows.
    pub async fn revision(&self) -> anyhow::Result<i64> {
        let mut client = MaintenanceClient::new(self.endpoint.channel.clone());
        let status = timeout(COMMAND_TIMEOUT, client.status(StatusRequest {})).await??;
        Ok(status.into_inner().header.context("the status has no header")?.revision)
    }

    /// The file that `etcdctl snapshot save` writes.
    pub async fn snapshot(&self) -> anyhow::Result<Vec<u8>> {
        let saving = async {
            let mut client = MaintenanceClient::new(self.endpoint.channel.clone());
            let (mut messages, mut file) = (client.snapshot(SnapshotRequest {}).await?.into_inner(), Vec::new());
            while let Some(message) = messages.message().await? {
                file.extend_from_slice(&message.blob);
            }
            Ok(file)
        };
        timeout(COMMAND_TIMEOUT, saving).await?
    }
}
