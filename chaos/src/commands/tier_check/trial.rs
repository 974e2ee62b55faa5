//! The trial of a tier on an empty adapter: a fill, a load through a compaction and a checkpoint,
//! and the verdict.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use etcd_load::{API_SERVERS, LoadPlan, Outcome, Profile};
use etcd_recovery::transfer::ProgressLinePrinter;
use etcd_recovery::transfer::remote::AdapterDialer;
use etcd_replica::partitions::needs::size;
use etcd_replica::partitions::{ClusterSizeTier, TABLE_KEY};
use etcd_server::api::SharedApiState;
use futures::StreamExt;
use journal_client::TcpConnector;
use journal_client::transport::Channel;
use journal_service::metrics::ProcessMetrics;
use proto::etcd::kv_client::KvClient;
use proto::etcd::{CompactionRequest, PutRequest, RequestOp, TxnRequest, request_op};
use tokio::time::{Instant, sleep, timeout};

const OBJECT_BYTES: usize = 1024;
/// What one version adds to the logical size: its value, its key of 30 bytes, and a fixed 64.
const VERSION_BYTES: u64 = OBJECT_BYTES as u64 + 30 + 64;
/// Puts in one Txn of the fill, and Txns in flight. Together they stay within a partition's share
/// of the write path.
const FILL_PUTS: u64 = 100;
const FILL_CALLS: usize = 8;
/// Txns in flight while history is written. Each counts as many megabytes, so a partition queues
/// only one for certain.
const HISTORY_CALLS: usize = 2;
/// Attempts for each Txn of the fill, which writes much faster than the tier allows, and so may
/// time out.
const FILL_TRIES: u32 = 5;
/// Calls in flight, as of a few API servers.
const CLIENTS: usize = 600;
/// Kubernetes' interval between two compactions. A compaction must end before the next one.
const COMPACT_EVERY: Duration = Duration::from_secs(300);
/// Time limit for the checkpoint. After this time the nodes would alert that there is none.
const CHECKPOINT_MAX: Duration = Duration::from_secs(900);
const POLL_EVERY: Duration = Duration::from_millis(200);
/// Limit on the median latency, in microseconds.
const MEDIAN_MAX_US: u64 = 100_000;
/// Limit on any one write, in microseconds. It allows an election in the journal, and is half of
/// the time after which a Kubernetes controller gives up its leadership.
const LONGEST_MAX_US: u64 = 5_000_000;
/// The part of the writes and events that must have arrived when the load stops. The others are
/// still in flight.
const DELIVERED_MIN: f64 = 0.95;

pub struct Trial<'a> {
    pub tier: &'a ClusterSizeTier,
    pub shared: &'a SharedApiState,
    pub address: &'a str,
    /// The directory that holds the store.
    pub dir: &'a Path,
    /// The shortest duration of the load.
    pub duration: Duration,
}

/// What the load measured.
#[derive(Clone, Copy, Default)]
struct Measured {
    failed: u64,
    writes_per_second: f64,
    events_per_second: f64,
    median_us: u64,
    longest_us: u64,
    /// The peak of the process's memory and the store together.
    memory_bytes: u64,
    store_bytes: u64,
}

/// Stops the load's thread when the trial ends or is interrupted.
struct Stop(Arc<AtomicBool>);

impl Drop for Stop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Trial<'_> {
    /// Returns the reasons why the tier does not hold.
    pub async fn run(&self) -> anyhow::Result<Vec<String>> {
        let ClusterSizeTier {
            name,
            writes_per_second,
            watchers,
            ..
        } = *self.tier;
        // Checkpoints during the fill would cost time and disk space, and test nothing.
        self.shared.replica.checkpoints.lock().is_held = true;
        let dialer = AdapterDialer {
            connector: Arc::new(TcpConnector::new(None, false)?),
            user: None,
        };
        let mut kv = KvClient::new(dialer.channel(self.address)?);
        kv.put(PutRequest {
            key: TABLE_KEY.into(),
            value: format!("tier {name}").into(),
            ..Default::default()
        })
        .await?;
        let compact_to = self.fill(&kv).await.context("cannot fill the store")?;

        println!("Sending {writes_per_second} writes a second, with {watchers} watchers.");
        let stop = Stop(Arc::default());
        let plan = self.plan(stop.0.clone());
        let mut load = tokio::task::spawn_blocking(move || etcd_load::run(&plan));
        let mut measured = Measured::default();
        let mut faults = Vec::new();
        tokio::select! {
            upkeep = self.upkeep(kv.clone(), compact_to) => faults.extend(upkeep.err().map(|why| format!("{why:#}"))),
            Err(error) = self.keep_compacting(kv) => faults.push(format!("{error:#}")),
            () = self.sample_memory(&mut measured) => {}
            ended = &mut load => {
                ended?.context("the load has failed")?;
                bail!("the load has ended early");
            }
        }
        drop(stop);
        let outcome: Outcome = load.await?.context("the load has failed")?;
        let measured = Measured {
            failed: outcome.failed,
            writes_per_second: outcome.per_second,
            events_per_second: outcome.events_per_second.unwrap_or_default(),
            median_us: outcome.all.p50_us,
            longest_us: outcome.all.max_us,
            ..measured
        };
        println!(
            "Writes: {:.0} a second for {:.0} s; {}.",
            outcome.per_second,
            outcome.seconds,
            outcome.all.line()
        );
        println!(
            "Peak memory: {}, with a store of {}.",
            size(measured.memory_bytes),
            size(measured.store_bytes)
        );
        faults.extend(measured.faults(self.tier));
        faults.extend(
            outcome
                .first_failure
                .map(|why| format!("the first failure was: {why}")),
        );
        Ok(faults)
    }

    /// Writes the tier's objects, and then history up to its bytes. Returns the revision at which a
    /// compaction drops as many versions as the tier writes between two compactions.
    async fn fill(&self, kv: &KvClient<Channel>) -> anyhow::Result<i64> {
        let ClusterSizeTier {
            bytes,
            objects,
            writes_per_second,
            ..
        } = *self.tier;
        let versions = bytes.div_ceil(VERSION_BYTES);
        let began = Instant::now();
        let dropped = versions.min(objects + writes_per_second * COMPACT_EVERY.as_secs());
        println!(
            "Filling {} with {objects} objects of 1 KiB and their history.",
            size(bytes)
        );
        let mut line = ProgressLinePrinter::new("filled", bytes);
        self.write(kv, 0..objects, &mut line).await?;
        let revision = self.write(kv, objects..dropped, &mut line).await?;
        self.write(kv, dropped..versions, &mut line).await?;
        drop(line);
        let filled = self
            .shared
            .replica
            .view
            .with_state(|state| state.logical_bytes());
        ensure!(filled >= bytes, "it holds only {}", size(filled));
        println!("Filled in {} s.", began.elapsed().as_secs());
        Ok(revision)
    }

    /// Writes these versions, going round the objects. Returns the last revision.
    async fn write(
        &self,
        kv: &KvClient<Channel>,
        versions: Range<u64>,
        line: &mut ProgressLinePrinter,
    ) -> anyhow::Result<i64> {
        let objects = self.tier.objects;
        let end = versions.end;
        let put = |version: u64| {
            // Two partitions, because each has the tier's bytes as its quota, and the load must
            // find neither full.
            let object = version % objects;
            let is_first = version < objects;
            let key = format!(
                "/registry/{}/check/{object:09}",
                ["pods", "jobs"][object as usize % 2]
            )
            .into();
            // A put with `ignore_value` stores a whole version, but its entry in the journal is
            // tiny.
            let value = if is_first {
                etcd_load::value(&mut rand::rng(), OBJECT_BYTES)
            } else {
                Vec::new()
            };
            let put = PutRequest {
                key,
                value: value.into(),
                ignore_value: !is_first,
                ..Default::default()
            };
            RequestOp {
                request: Some(request_op::Request::RequestPut(put)),
            }
        };
        let txns = versions.step_by(FILL_PUTS as usize).map(|first| {
            let success = (first..end.min(first + FILL_PUTS)).map(&put).collect();
            send(
                kv.clone(),
                TxnRequest {
                    success,
                    ..Default::default()
                },
            )
        });
        let calls = if end <= objects {
            FILL_CALLS
        } else {
            HISTORY_CALLS
        };
        let mut answers = futures::stream::iter(txns).buffer_unordered(calls);
        let mut last = 0;
        while let Some(revision) = answers.next().await {
            last = last.max(revision?);
            line.show(0, self.shared.replica.view.logical_bytes());
        }
        Ok(last)
    }

    fn plan(&self, stop: Arc<AtomicBool>) -> LoadPlan {
        LoadPlan {
            endpoints: vec![self.address.to_owned()],
            profile: Profile::Kubernetes,
            clients: CLIENTS,
            connections: API_SERVERS,
            rate: Some(self.tier.writes_per_second),
            watchers: self.tier.watchers as usize,
            keys: 1,
            value_bytes: OBJECT_BYTES,
            warm_up: Duration::ZERO,
            // Longer than the upkeep can take, because `stop` ends the load.
            length: self.duration + 2 * COMPACT_EVERY + CHECKPOINT_MAX,
            seed: 1,
            server_pids: Vec::new(),
            stop: Some(stop),
        }
    }

    /// Compacts, writes a checkpoint, and waits for the rest of the duration.
    async fn upkeep(&self, mut kv: KvClient<Channel>, revision: i64) -> anyhow::Result<()> {
        let began = Instant::now();
        let metrics = &self.shared.metrics;
        let checkpoints = &self.shared.replica.checkpoints;
        println!("Compacting under load.");
        kv.compact(CompactionRequest {
            revision,
            physical: false,
        })
        .await
        .context("the compaction was refused")?;
        let dropped = self.tier.writes_per_second * COMPACT_EVERY.as_secs() * VERSION_BYTES;
        let took = wait(
            ProgressLinePrinter::new("compacted", dropped),
            COMPACT_EVERY,
            || (metrics.compaction.count() == 0).then(|| metrics.forgotten.get() * VERSION_BYTES),
        );
        println!(
            "Compacted in {} s.",
            took.await.context("the compaction is too slow")?.as_secs()
        );

        println!("Writing a checkpoint under load.");
        let earlier = checkpoints.lock().registered;
        checkpoints.lock().is_held = false;
        let compressed = self.shared.replica.view.logical_bytes() / 4;
        let took = wait(
            ProgressLinePrinter::new("written", compressed),
            CHECKPOINT_MAX,
            || {
                let progress = *checkpoints.lock();
                (progress.registered == earlier).then_some(progress.written_bytes)
            },
        );
        println!(
            "The checkpoint took {} s.",
            took.await.context("the checkpoint is too slow")?.as_secs()
        );
        let rest = self.duration.saturating_sub(began.elapsed());
        if !rest.is_zero() {
            println!("The load goes on for {} s.", rest.as_secs());
            sleep(rest).await;
        }
        Ok(())
    }

    /// Compacts as an API server does. Returns only on an error.
    async fn keep_compacting(&self, mut kv: KvClient<Channel>) -> anyhow::Result<()> {
        // Leave the first interval to the compaction that `upkeep` measures.
        sleep(COMPACT_EVERY).await;
        loop {
            let revision = self.shared.replica.view.revision();
            sleep(COMPACT_EVERY).await;
            kv.compact(CompactionRequest {
                revision,
                physical: false,
            })
            .await
            .context("a compaction was refused")?;
        }
    }

    /// Records the peaks. Never returns.
    async fn sample_memory(&self, measured: &mut Measured) {
        loop {
            let store = bytes_below(self.dir);
            // The resident size would count the store a second time, because its files are read
            // through mmap.
            let process = ProcessMetrics::read().map_or(0, |process| process.own_bytes);
            measured.store_bytes = measured.store_bytes.max(store);
            measured.memory_bytes = measured.memory_bytes.max(store + process);
            sleep(Duration::from_secs(1)).await;
        }
    }
}

/// Sends a Txn of the fill, and returns its revision. A repeated Txn only adds history.
async fn send(mut kv: KvClient<Channel>, txn: TxnRequest) -> anyhow::Result<i64> {
    let mut tries = 1;
    loop {
        match kv.txn(txn.clone()).await {
            Ok(answer) => return Ok(answer.into_inner().header.unwrap_or_default().revision),
            Err(status) if tries == FILL_TRIES => bail!("{}", status.message()),
            Err(_) => tries += 1,
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// Shows the bytes that `progress` returns, until it returns `None`. Returns how long that took.
async fn wait(
    mut line: ProgressLinePrinter,
    max: Duration,
    progress: impl Fn() -> Option<u64>,
) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let done = async {
        while let Some(bytes) = progress() {
            line.show(0, bytes);
            sleep(POLL_EVERY).await;
        }
    };
    ensure!(
        timeout(max, done).await.is_ok(),
        "it has not ended after {} s",
        max.as_secs()
    );
    Ok(began.elapsed())
}

/// The size of all files below a directory. Errors are ignored, because the store deletes files
/// meanwhile.
fn bytes_below(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() {
            bytes_below(&entry.path())
        } else {
            metadata.len()
        })
    });
    sizes.sum()
}

impl Measured {
    fn faults(&self, tier: &ClusterSizeTier) -> Vec<String> {
        let Measured {
            failed,
            writes_per_second: writes,
            events_per_second: events,
            ..
        } = *self;
        let due = writes * API_SERVERS as f64;
        let slow = |what: &str, us: u64, max: u64| {
            (us > max).then(|| {
                format!(
                    "the {what} write took {} ms, and may take {} ms",
                    us / 1000,
                    max / 1000
                )
            })
        };
        let large = |what: &str, bytes: u64, max: u64| {
            (bytes > max).then(|| {
                format!(
                    "the {what} took {}, and may take {}",
                    size(bytes),
                    size(max)
                )
            })
        };
        let faults = [
            (failed > 0).then(|| format!("{failed} writes or watches failed")),
            (writes < tier.writes_per_second as f64 * DELIVERED_MIN).then(|| {
                format!(
                    "only {writes:.0} of {} writes a second were answered",
                    tier.writes_per_second
                )
            }),
            (events < due * DELIVERED_MIN)
                .then(|| format!("watchers got only {events:.0} of {due:.0} events a second")),
            slow("median", self.median_us, MEDIAN_MAX_US),
            slow("slowest", self.longest_us, LONGEST_MAX_US),
            large(
                "adapter with its store",
                self.memory_bytes,
                tier.memory_bytes,
            ),
            // An adapter refuses writes when less than 15 % of the file system is free.
            large("store", self.store_bytes, tier.store_bytes / 100 * 85),
        ];
        faults.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use etcd_replica::partitions::TIERS;

    use super::*;

    #[test]
    fn any_one_missed_limit_fails_the_tier() {
        let tier = &TIERS[0];
        let rate = tier.writes_per_second as f64;
        let good = Measured {
            writes_per_second: rate,
            events_per_second: 3.0 * rate,
            ..Measured::default()
        };
        assert_eq!(good.faults(tier), [""; 0]);
        for bad in [
            Measured { failed: 1, ..good },
            Measured {
                writes_per_second: 0.9 * rate,
                ..good
            },
            Measured {
                events_per_second: 2.0 * rate,
                ..good
            },
            Measured {
                median_us: 101_000,
                ..good
            },
            Measured {
                longest_us: 5_001_000,
                ..good
            },
            Measured {
                memory_bytes: tier.memory_bytes + 1,
                ..good
            },
            Measured {
                store_bytes: tier.store_bytes,
                ..good
            },
        ] {
            assert_eq!(bad.faults(tier).len(), 1);
        }
    }
}
