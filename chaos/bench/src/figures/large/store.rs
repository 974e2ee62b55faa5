//! One adapter with a large store, and the nodes below it. Watches the machine's memory and disk
//! meanwhile.

use std::cell::RefCell;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use journal_client::{ReadJournal, Registered, RemoteJournal};
use local_cluster::{Adapter, Deployment, Options, Timers, procfs, tempdir_in_memory};
use proto::etcd::{PutRequest, RangeRequest, RequestOp, TxnRequest, request_op};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use super::super::{Plan, print_step};

/// A run is aborted when the machine has fewer bytes of memory or of disk left than this.
const MARGIN_BYTES: u64 = 1 << 30;
/// Disk space in bytes that a node needs beside its data: its `space-low`, and segments that are
/// not full.
const NODE_BYTES: u64 = 3 << 29;
const PRINT_EVERY: Duration = Duration::from_secs(30);
/// Time limit for a start of the adapter, and for a checkpoint.
const STEP_MAX: Duration = Duration::from_secs(1800);
/// How long the fill repeats a transaction that fails.
const RETRY_MAX: Duration = Duration::from_secs(180);
/// Puts in one transaction of the fill: as many as the adapter takes, and about 512 KiB at most.
const TXN_PUTS: u64 = 128;
const TXN_BYTES: u64 = 512 << 10;
const TXNS_IN_FLIGHT: usize = 8;
/// Keys per page, as kube-apiserver requests them.
const PAGE: i64 = 500;

/// The objects of a store.
#[derive(Clone, Copy)]
pub struct Objects {
    pub count: u64,
    pub value_bytes: u64,
    /// Whether the objects are written to a thousand namespaces in turn. Otherwise they are written
    /// in the order of their keys.
    pub scattered: bool,
}

impl Objects {
    pub fn bytes(self) -> u64 {
        self.count * self.value_bytes
    }

    fn txn(self, numbers: std::ops::Range<u64>) -> TxnRequest {
        let mut rng = StdRng::seed_from_u64(numbers.start);
        let put = |number: u64| {
            let namespace = if self.scattered {
                number % 1000
            } else {
                number / 1000
            };
            let key = format!("/registry/pods/namespace-{namespace:05}/pod-{number:010}").into();
            let value = etcd_load::value(&mut rng, self.value_bytes as usize).into();
            let put = PutRequest {
                key,
                value,
                ..Default::default()
            };
            RequestOp {
                request: Some(request_op::Request::RequestPut(put)),
            }
        };
        TxnRequest {
            success: numbers.map(put).collect(),
            ..Default::default()
        }
    }
}

/// What a run needs of the machine, in bytes.
pub struct Needs {
    pub memory: u64,
    /// The disk space of one node: the least that will do, and the most that it may use.
    pub disk: [u64; 2],
}

/// What was in use at one moment, in bytes.
#[derive(Clone, Copy)]
struct Sample {
    heap: u64,
    tmpfs: u64,
    disk: u64,
}

impl Sample {
    /// The adapter's memory, with its store.
    fn memory(&self) -> u64 {
        self.heap + self.tmpfs
    }
}

/// A deployment with one adapter, and the samples of its use of memory and disk.
pub struct LargeStore {
    pub adapter: Adapter,
    deployment: Deployment,
    journal: RemoteJournal,
    samples: RefCell<Vec<Sample>>,
    /// Where the logs are kept after the run, without the ending of their names.
    logs: PathBuf,
}

pub fn gb(bytes: u64) -> f64 {
    bytes as f64 / 1e9
}

impl LargeStore {
    /// Starts three nodes, or one if the disk is too small for three, and the adapter.
    pub async fn start(
        plan: &Plan,
        name: &str,
        needs: Needs,
        checkpoint_tail_bytes: u64,
    ) -> anyhow::Result<LargeStore> {
        let disk = plan.fresh(name)?;
        let memory = tempdir_in_memory().context("not enough memory for the adapter's store")?;
        let free_memory = procfs::available_bytes()
            .unwrap_or(0)
            .min(procfs::free_bytes(memory.path())?);
        let free_disk = procfs::free_bytes(disk.path())?.saturating_sub(MARGIN_BYTES);
        let [least, most] = needs.disk.map(|bytes| bytes + NODE_BYTES);
        for (what, needed, free) in [
            ("memory", needs.memory, free_memory),
            ("disk", least, free_disk),
        ] {
            ensure!(
                needed <= free,
                "needs {:.1} GB of {what}, but only {:.1} GB can be used",
                gb(needed),
                gb(free)
            );
        }
        let nodes = if free_disk >= 3 * most { 3 } else { 1 };
        let quota = most.min(free_disk);
        print_step(format!(
            "journal nodes: {nodes}, each with at most {:.1} GB of disk",
            gb(quota)
        ));
        let nodes = Options {
            nodes: Some(nodes),
            // The figures show the space that a node needs, and history takes only spare space.
            flags: vec![format!("--disk-quota={quota}"), "--history=0".into()],
            ..Options::default()
        };
        let flags = [
            "--quota-backend-bytes=-1".into(),
            format!("--checkpoint-tail-bytes={checkpoint_tail_bytes}"),
        ];
        let deployment = Deployment::separate(1)
            .timers(Timers::Production)
            .below(&plan.dir)
            .stores_in_memory()
            .nodes(nodes)
            .flags(flags)
            .start()
            .await?;
        let journal = deployment.cluster().journal("kubernetes").await?;
        let logs = plan.dir.join(name);
        Ok(LargeStore {
            adapter: deployment[0].clone(),
            deployment,
            journal,
            samples: RefCell::default(),
            logs,
        })
    }

    /// Stops all processes, and keeps the logs, because a run is too long to repeat it for them.
    pub async fn stop(self) {
        if let Err(error) = self.deployment.stop().await {
            print_step(format!("{error:#}"));
        }
        for (log, ending) in [
            (self.adapter.log(), "adapter.log"),
            (self.deployment.cluster().node(0).log(), "node.log"),
        ] {
            let kept = self.logs.with_extension(ending);
            if std::fs::copy(log, &kept).is_ok() {
                print_step(format!("log kept in {}", kept.display()));
            }
        }
    }

    /// Runs one phase, and prints its progress. Aborts it before the machine's memory or disk runs
    /// out.
    pub async fn phase<T>(
        &self,
        name: &str,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(T, Duration)> {
        let began = Instant::now();
        let result = tokio::select! {
            result = work => result,
            Err(error) = self.watch(name, began) => Err(error),
        };
        let took = began.elapsed();
        self.print(
            &format!("{name}: {}", if result.is_ok() { "done" } else { "FAILED" }),
            took,
        )
        .await;
        Ok((result.with_context(|| name.to_owned())?, took))
    }

    async fn watch(&self, name: &str, began: Instant) -> anyhow::Result<()> {
        let mut printed = began;
        loop {
            sleep(Duration::from_secs(1)).await;
            self.sample();
            ensure!(
                procfs::available_bytes().is_none_or(|free| free > MARGIN_BYTES),
                "the memory is running out"
            );
            ensure!(
                procfs::free_bytes(self.deployment.dir())? > MARGIN_BYTES,
                "the disk is running out"
            );
            if printed.elapsed() >= PRINT_EVERY {
                printed = Instant::now();
                self.print(name, began.elapsed()).await;
            }
        }
    }

    fn sample(&self) -> Sample {
        let heap = self
            .adapter
            .pids()
            .into_iter()
            .filter_map(procfs::anonymous_bytes)
            .sum();
        let tmpfs = procfs::bytes_in(&self.adapter.data_dir());
        let disk = procfs::bytes_in(self.deployment.dir());
        let sample = Sample { heap, tmpfs, disk };
        self.samples.borrow_mut().push(sample);
        sample
    }

    async fn print(&self, name: &str, took: Duration) {
        let Sample {
            heap, tmpfs, disk, ..
        } = self.sample();
        let page = self.metrics().await;
        let sum = |name: &str| sum_of(&page, name);
        let failed =
            sum("grpc_server_handled_total") - sum(r#"grpc_server_handled_total{grpc_code="OK""#);
        print_step(format!(
            "{name}, {:.0} s: heap {:.2} GB, tmpfs {:.2} GB, disk {:.1} GB; {} versions, {failed} failed calls; \
             checkpoints: {} registered, {} given up, {:.2} GB of the next",
            took.as_secs_f64(),
            gb(heap),
            gb(tmpfs),
            gb(disk),
            sum("adapter_versions"),
            sum("adapter_checkpoints_registered_total"),
            sum("adapter_checkpoints_given_up_total"),
            gb(sum("adapter_checkpoint_written_bytes") as u64),
        ));
    }

    /// The adapter's metrics page, or nothing if it does not answer.
    pub async fn metrics(&self) -> String {
        self.adapter
            .page("/metrics")
            .await
            .map(|page| page.body)
            .unwrap_or_default()
    }

    /// The most memory that the adapter has used, and a description of the run's peaks.
    pub fn peaks(&self) -> (u64, String) {
        let samples = self.samples.borrow();
        let peak = |of: fn(&Sample) -> u64| samples.iter().map(of).max().unwrap_or(0);
        let [heap, tmpfs, disk] =
            [peak(|it| it.heap), peak(|it| it.tmpfs), peak(|it| it.disk)].map(gb);
        let nodes = self.deployment.cluster().nodes().len();
        let text = format!(
            "peaks: heap {heap:.2} GB, tmpfs {tmpfs:.2} GB, disk {disk:.1} GB; journal nodes: {nodes}"
        );
        (peak(Sample::memory), text)
    }

    /// Writes the objects with these numbers. Repeats a transaction that fails, because a journal
    /// with a full disk refuses writes until it is trimmed.
    pub async fn fill(
        &self,
        objects: Objects,
        numbers: std::ops::Range<u64>,
    ) -> anyhow::Result<()> {
        let kv = self.adapter.client().kv;
        let puts = TXN_PUTS.min(TXN_BYTES / objects.value_bytes);
        let end = numbers.end;
        let write = |first: u64| {
            let mut kv = kv.clone();
            let txn = objects.txn(first..end.min(first + puts));
            let began = Instant::now();
            async move {
                while let Err(status) = kv.txn(txn.clone()).await {
                    ensure!(
                        began.elapsed() < RETRY_MAX,
                        "object {first} cannot be written: {status}"
                    );
                    sleep(Duration::from_millis(500)).await;
                }
                anyhow::Ok(())
            }
        };
        stream::iter(numbers.step_by(puts as usize))
            .map(write)
            .buffer_unordered(TXNS_IN_FLIGHT)
            .try_collect()
            .await
    }

    /// Lists the objects in pages at one revision, as kube-apiserver does, and checks them. Stops
    /// after `pages_max` pages. Returns the bytes of the listed values, and the time of the slowest
    /// page.
    pub async fn list(
        &self,
        objects: Objects,
        pages_max: usize,
    ) -> anyhow::Result<(u64, Duration)> {
        let mut kv = self.adapter.client().kv;
        let key = "/registry/pods/".into();
        let range_end = "/registry/pods0".into();
        let mut request = RangeRequest {
            key,
            range_end,
            limit: PAGE,
            ..Default::default()
        };
        let mut listed = 0;
        let mut slowest = Duration::ZERO;
        for _ in 0..pages_max {
            let began = Instant::now();
            let page = kv.range(request.clone()).await?.into_inner();
            slowest = slowest.max(began.elapsed());
            let count = listed + page.count as u64;
            ensure!(
                count == objects.count,
                "the store has {count} objects, not {}",
                objects.count
            );
            let is_whole = page
                .kvs
                .iter()
                .all(|it| it.value.len() as u64 == objects.value_bytes);
            ensure!(is_whole, "a value has the wrong length");
            listed += page.kvs.len() as u64;
            let Some(last) = page.kvs.last().filter(|_| page.more) else {
                break;
            };
            request.key = [&last.key[..], &[0]].concat().into();
            if request.revision == 0 {
                request.revision = page.header.map_or(0, |header| header.revision);
            }
        }
        Ok((listed * objects.value_bytes, slowest))
    }

    /// The newest registered checkpoint.
    pub async fn newest_checkpoint(&self) -> anyhow::Result<Option<Registered>> {
        Ok(self
            .journal
            .describe()
            .await?
            .checkpoints
            .iter()
            .rev()
            .find_map(|it| it.registered))
    }

    /// Waits until a checkpoint after `older` is registered.
    pub async fn checkpoint_after(&self, older: Option<Registered>) -> anyhow::Result<Registered> {
        let began = Instant::now();
        while began.elapsed() < STEP_MAX {
            let newest = self.newest_checkpoint().await.unwrap_or_default();
            if let Some(newer) =
                newest.filter(|it| older.is_none_or(|older| it.position > older.position))
            {
                return Ok(newer);
            }
            sleep(Duration::from_millis(500)).await;
        }
        bail!(
            "no checkpoint after {STEP_MAX:?}; {}",
            self.adapter.log_end()
        )
    }

    /// Stops the adapter, and starts it again with or without its store. Returns the time from the
    /// start of the process to ready, and checks afterwards that it has all objects.
    pub async fn restart(&self, objects: Objects, keeps_store: bool) -> anyhow::Result<Duration> {
        // An adapter that has to be killed starts from its last flush, and the time of that start
        // counts.
        let _ = self.adapter.stop().await;
        if !keeps_store {
            self.adapter.wipe()?;
        }
        let start = async {
            self.adapter.start()?;
            self.adapter.wait_ready_within(STEP_MAX).await
        };
        let name = if keeps_store {
            "start with the store"
        } else {
            "start without the store"
        };
        let ((), took) = self.phase(name, start).await?;
        self.list(objects, 10)
            .await
            .with_context(|| format!("after the {name}"))?;
        Ok(took)
    }
}

/// The sum of the values of a metrics page whose lines begin with `name`.
pub fn sum_of(page: &str, name: &str) -> f64 {
    let lines = page.lines().filter(|line| line.starts_with(name));
    lines
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .fold(0.0, |sum, value| sum + value)
}
