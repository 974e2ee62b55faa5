//! A client that sets a partition table and floods one small partition. The keys of all other
//! clients are in an essential partition.
//!
//! Its puts are recorded like all others, so the checker finds a refused put that took effect. Once
//! the faults have ended, the partition must fill and reopen on every adapter, so no such world
//! passes without a full partition.

use std::time::Duration;

use anyhow::ensure;
use etcd_replica::partitions::TABLE_KEY;
use proto::etcd::PutRequest;
use proto::etcd::kv_client::KvClient;
use rand::RngExt;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::client::{Client, key};
use super::history::{CallHistory, Operation, Outcome};
use crate::cluster::RECOVERY;

/// The newest versions of all flooded keys take half of their quota, so a compaction alone reopens
/// the partition.
const TABLE: &str = "flood 4KiB f/\nclients default essential k/\n";
const KEYS: u32 = 7;
const VALUE_BYTES: usize = 200;
/// The partition takes about 19 puts. This many leave room for a compaction that frees it in
/// between.
const ACCEPTED_MAX: u32 = 60;
const PAUSE: Duration = Duration::from_millis(150);
/// The number of the essential key that this client writes.
const OWN_KEY: u64 = 950;

pub struct Flood {
    client: Client,
}

fn is_no_space(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Refused { text } if text.contains("database space exceeded"))
}

impl Flood {
    pub fn new(client: Client) -> Flood {
        Flood { client }
    }

    /// Floods until `stop`, which must come after the last fault, and then checks the partition.
    pub async fn run(mut self, stop: CancellationToken) -> anyhow::Result<()> {
        let mut has_table = false;
        while !stop.is_cancelled() {
            let at = self.client.rng.random_range(0..self.client.endpoints.len());
            self.client.use_endpoint(at);
            if has_table {
                self.put().await;
            } else {
                has_table = self.set_table().await;
            }
            sleep(PAUSE).await;
        }
        let deadline = Instant::now() + RECOVERY;
        while !has_table {
            ensure!(
                Instant::now() < deadline,
                "the partition table cannot be set"
            );
            has_table = self.set_table().await;
            sleep(PAUSE).await;
        }
        self.fills().await?;
        self.reopens().await
    }

    async fn set_table(&self) -> bool {
        let mut kv = KvClient::new(self.client.endpoints[self.client.at].channel.clone());
        let put = PutRequest {
            key: TABLE_KEY.into(),
            value: TABLE.into(),
            ..Default::default()
        };
        matches!(
            timeout(Duration::from_secs(2), kv.put(put)).await,
            Ok(Ok(_))
        )
    }

    async fn put(&mut self) -> Outcome {
        let key = format!("f/{}", self.client.rng.random_range(0..KEYS));
        self.client.put_with(key.into(), 0, VALUE_BYTES).await
    }

    async fn fills(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + RECOVERY;
        for at in 0..self.client.endpoints.len() {
            let mut accepted = 0;
            loop {
                self.client.use_endpoint(at);
                let outcome = self.put().await;
                if is_no_space(&outcome) {
                    break;
                }
                accepted += u32::from(matches!(outcome, Outcome::Done { .. }));
                ensure!(
                    accepted <= ACCEPTED_MAX && Instant::now() < deadline,
                    "the flooded partition does not fill"
                );
                sleep(PAUSE / 10).await;
            }
        }
        Ok(())
    }

    /// Does what Kubernetes' compactor does: a put of an essential key, and then a compaction.
    async fn reopens(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + RECOVERY;
        loop {
            if let Outcome::Done { revision } = self.client.put(key(OWN_KEY), 0).await
                && let Outcome::Done { .. } = self.client.compact_at(revision).await
            {
                break;
            }
            ensure!(
                Instant::now() < deadline,
                "a full partition blocks an essential key or a compaction"
            );
            sleep(PAUSE).await;
        }
        let deadline = Instant::now() + RECOVERY;
        for at in 0..self.client.endpoints.len() {
            loop {
                self.client.use_endpoint(at);
                if let Outcome::Done { .. } = self.put().await {
                    break;
                }
                ensure!(
                    Instant::now() < deadline,
                    "the flooded partition does not reopen after a compaction"
                );
                sleep(PAUSE * 4).await;
            }
        }
        Ok(())
    }
}

/// Checks that no other client than `flooder` was refused for lack of space. A full disk of a node
/// gives the same error, so a world with that fault is exempt. Returns the number of the flooder's
/// refused puts.
pub fn check(history: &CallHistory, flooder: u32, has_full_disks: bool) -> usize {
    let mut refused = 0;
    for call in history
        .calls()
        .into_iter()
        .filter(|call| is_no_space(&call.outcome))
    {
        match call.operation {
            Operation::Write(tag) if tag.client == flooder => refused += 1,
            _ if has_full_disks => {}
            other => history.violated(format!(
                "{other:?} was refused for the sake of another partition"
            )),
        }
    }
    refused
}
