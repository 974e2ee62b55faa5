//! Five years pass for an adapter with the real store, and for its archiver. No resource may grow
//! with the age of the cluster, but only with its data.
//!
//! The clock is simulated, and moves in steps. Each step has a put, a flush, an archive part and
//! one turn of every timer, as a minute of a quiet cluster has. `YEARS_STEPS` sets their number.
//! With 2,628,000, each step is one minute. The journal is in memory, so this says nothing about
//! the nodes.
//!
//! The resources are those of the whole process, so these tests take turns.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use etcd_recovery::archive::copy::{ArchiveCopier, JournalToArchive};
use etcd_recovery::archive::store::{Archive, Timeline};
use etcd_recovery::rehearsal::verify;
use etcd_recovery::work::WorkSpace;
use etcd_replica::env::{AdapterEnv, BlockingMode, WallClock};
use etcd_server::adapter::Adapter;
use etcd_server::auth::Credentials;
use etcd_server::config::Config;
use futures::FutureExt;
use journal_client::{MemoryJournal, ReadJournal, TrimPolicy};
use local_cluster::procfs;
use proto::etcd::{CompactionRequest, PutRequest};
use tempfile::TempDir;
use tokio::sync::Mutex;
use tokio::time::{Instant, advance, sleep};

const YEARS: Duration = Duration::from_secs(5 * 365 * 24 * 3600);
/// The resources are measured this many times.
const SAMPLES: u32 = 20;
/// The archive keeps this many steps, and gets a checkpoint four times as often.
const KEPT_STEPS: u32 = 100;
/// The time that the background tasks get in each step.
const SETTLE: Duration = Duration::from_millis(50);
/// What a count may rise by from the first half of the years to the last quarter. It is the rise
/// and fall of the store's small files.
const COUNT_SLACK: u64 = 32;
/// The same for bytes that belong to no data, such as RocksDB's MANIFEST.
const BYTES_SLACK: u64 = 2 << 20;
/// RocksDB begins a new MANIFEST a little after this one has 1 MiB.
const MANIFEST_BYTES_MAX: u64 = 1100 << 10;
/// The archive keeps all parts since a checkpoint, which comes at least every 360 steps.
const FILES_SLACK: u64 = 400;
/// The slack for memory, because memtables come and go.
const MEMORY_SLACK: u64 = 4 << 20;

static TURN: Mutex<()> = Mutex::const_new(());

fn steps() -> u32 {
    std::env::var("YEARS_STEPS").map_or(5000, |text| text.parse().unwrap())
}

#[derive(Debug, Clone, Copy)]
enum Use {
    /// One key is overwritten, and never compacted. That is the default, here and in etcd.
    NoCompaction,
    /// Each put creates a key, so the compactions find no garbage.
    OnlyNewKeys,
    /// One key is overwritten, with a compaction every five steps.
    Kubernetes,
}

impl Use {
    fn compacts_at(self, step: u32) -> bool {
        match self {
            Use::NoCompaction => false,
            // Rarely, because each sweep reads the whole index.
            Use::OnlyNewKeys => step.is_multiple_of(360),
            Use::Kubernetes => step.is_multiple_of(5),
        }
    }
}

#[derive(Debug, Default)]
struct Sample {
    data_bytes: u64,
    /// The resources that must stay level while the data is small.
    counts: BTreeMap<&'static str, u64>,
    /// The resources that may grow as the data does.
    sizes: BTreeMap<&'static str, Size>,
}

#[derive(Debug)]
struct Size {
    value: u64,
    /// What it may grow by for each 1,000 bytes of new data. The test's values compress well.
    per_kilobyte: u64,
    /// What it may grow by besides.
    slack: u64,
}

struct Cluster {
    dir: TempDir,
    journal: MemoryJournal,
    archive: Archive,
    clock: WallClock,
}

impl Cluster {
    fn new() -> Cluster {
        let dir = local_cluster::tempdir_in_memory();
        let dir = dir.unwrap_or_else(|| tempfile::tempdir().unwrap());
        // The years end now, because the archiver deletes nothing that the real clock calls young.
        let first_ms = WallClock::default().now_ms() - YEARS.as_millis() as u64;
        let began = Instant::now();
        let now_ms = move || first_ms + began.elapsed().as_millis() as u64;
        let journal = MemoryJournal::new("kubernetes");
        journal.set_clock(now_ms);
        journal.set_policy(TrimPolicy::Checkpointed);
        Cluster {
            archive: Archive::open(dir.path().join("archive").to_str().unwrap()).unwrap(),
            dir,
            journal,
            clock: WallClock::new(now_ms),
        }
    }

    async fn start_adapter(&self, name: &str) -> Adapter {
        let flags = [
            "etcd-adapter",
            &format!("--name={name}"),
            &format!("--data-dir={}", self.dir.path().join(name).display()),
            "--journal-endpoints=127.0.0.1:1",
            "--listen-client-urls=http://127.0.0.1:0",
            "--advertise-client-urls=http://127.0.0.1:0",
            "--serving-threads=0",
            "--checkpoint-tail-bytes=10000",
            // The ring of recent events grows to a sixteenth of this, and would look like a leak.
            "--max-client-memory-bytes=16MiB",
        ];
        let config = Config::load(flags, BTreeMap::new()).unwrap();
        // Each step stands for a minute.
        let minutes = config.checkpoint_age_max.as_secs() / 60;
        let config = Config {
            checkpoint_age_max: YEARS / steps() * minutes as u32,
            ..config
        };
        let env = AdapterEnv {
            blocking_mode: BlockingMode::Tasks,
            wall_clock: self.clock.clone(),
            ..AdapterEnv::default()
        };
        let journal = Arc::new(self.journal.clone());
        let started = Adapter::start_in(config, env, Some(journal), None);
        started.await.unwrap()
    }

    fn start_archiver(&self, step: Duration) {
        let journal = self.journal.clone();
        let copier = ArchiveCopier {
            open: Arc::new(move |_| JournalToArchive::of(journal.clone()).boxed()),
            name: "kubernetes".parse().unwrap(),
            archive: self.archive.clone(),
            every: Duration::from_secs(30),
            checkpoint_every: step * KEPT_STEPS / 4,
            check_every: step * 10,
            keep: Some(step * KEPT_STEPS),
            metrics: Arc::default(),
        };
        tokio::spawn(async move { copier.run(std::future::pending::<()>()).await });
    }

    /// Also tries the archive, and lets an adapter with a new name come and go.
    async fn sample(&self, adapter: &Adapter, number: u32) -> Sample {
        let view = &adapter.shared.replica.view;
        let description = self.journal.describe().await.unwrap();
        let store = Usage::below(&self.dir.path().join("aged/store"));
        let manifest_bytes = manifest_bytes(&self.dir.path().join("aged/store"));
        assert!(manifest_bytes < MANIFEST_BYTES_MAX, "{manifest_bytes}");
        let archive = Usage::below(&self.dir.path().join("archive"));
        let maps = fs::read_to_string("/proc/self/maps").unwrap();
        let mapped_tables = maps.lines().filter(|line| line.contains(".sst")).count();
        let pid = std::process::id();
        // tokio's threads for the archive's files depend on the speed of this machine.
        let threads = procfs::threads(pid).into_iter();
        let own_threads = threads.filter(|it| !it.name.starts_with("tokio")).count();
        let counts = [
            ("store files", store.files),
            ("archive directories", archive.directories),
            ("mapped files", mapped_tables as u64),
            ("descriptors", procfs::descriptors(pid) as u64),
            ("threads", own_threads as u64),
            ("members", view.with_state(|it| it.members().count()) as u64),
        ];
        let memory = procfs::allocated_bytes();
        let size = |value, per_kilobyte, slack| Size {
            value,
            per_kilobyte,
            slack,
        };
        let sizes = [
            ("store bytes", size(store.bytes, 300, BYTES_SLACK)),
            (
                "journal bytes",
                size(description.disk_bytes, 300, BYTES_SLACK),
            ),
            ("archive bytes", size(archive.bytes, 300, BYTES_SLACK)),
            ("archive files", size(archive.files, 0, FILES_SLACK)),
            ("memory", size(memory, 3000, MEMORY_SLACK)),
        ];
        let timeline = Timeline::of(&description);
        let env = WorkSpace::in_memory().env;
        verify(&self.archive, timeline, &env).await.unwrap();

        let name = format!("guest-{number}");
        let began = std::time::Instant::now();
        let guest = self.start_adapter(&name).await;
        // This is only printed, because a test asserts no speed.
        println!("a new adapter starts in {:?}", began.elapsed());
        guest.shutdown().await;
        fs::remove_dir_all(self.dir.path().join(name)).unwrap();
        Sample {
            data_bytes: view.logical_bytes(),
            counts: counts.into(),
            sizes: sizes.into(),
        }
    }
}

#[derive(Default)]
struct Usage {
    directories: u64,
    files: u64,
    bytes: u64,
}

impl Usage {
    fn below(dir: &Path) -> Usage {
        let mut usage = Usage::default();
        usage.add(dir);
        usage
    }

    /// A file may vanish meanwhile.
    fn add(&mut self, dir: &Path) {
        self.directories += 1;
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(found) if found.is_dir() => self.add(&entry.path()),
                Ok(found) => {
                    self.files += 1;
                    self.bytes += found.len();
                }
                Err(_) => {}
            }
        }
    }
}

fn manifest_bytes(store: &Path) -> u64 {
    let entries = fs::read_dir(store).unwrap().flatten();
    let manifests = entries.filter(|it| it.file_name().to_string_lossy().starts_with("MANIFEST"));
    let sizes = manifests.flat_map(|it| it.metadata()).map(|it| it.len());
    sizes.max().unwrap()
}

async fn write(adapter: &Adapter, usage: Use, step: u32) {
    let key = match usage {
        Use::OnlyNewKeys => format!("key-{step}"),
        Use::NoCompaction | Use::Kubernetes => "key".to_owned(),
    };
    let put = PutRequest {
        key: key.into(),
        value: format!("{step:0100}").into(),
        ..PutRequest::default()
    };
    let client = Credentials::default();
    adapter.shared.put(&client, put).await.unwrap();
    if usage.compacts_at(step) {
        let compaction = CompactionRequest {
            revision: adapter.shared.replica.view.revision(),
            physical: false,
        };
        adapter.shared.compact(&client, compaction).await.unwrap();
    }
}

async fn live_through_the_years(usage: Use) {
    let _turn = TURN.lock().await;
    let steps = steps();
    let step_length = YEARS / steps;
    let cluster = Cluster::new();
    let adapter = cluster.start_adapter("aged").await;
    cluster.start_archiver(step_length);
    let mut samples = Vec::new();
    for step in 1..=steps {
        advance(step_length).await;
        sleep(SETTLE).await;
        write(&adapter, usage, step).await;
        if step.is_multiple_of(steps / SAMPLES) {
            let sample = cluster.sample(&adapter, step).await;
            println!("{usage:?}, step {step}: {sample:?}");
            samples.push(sample);
        }
    }
    let flushes: u64 = adapter.shared.metrics.flush.counts().iter().sum();
    assert!(flushes >= u64::from(steps) * 9 / 10, "{flushes} flushes");
    let revision = adapter.shared.replica.view.revision();
    adapter.shutdown().await;
    let began = std::time::Instant::now();
    let restarted = cluster.start_adapter("aged").await;
    println!("{usage:?}: the aged store starts in {:?}", began.elapsed());
    assert_eq!(restarted.shared.replica.view.revision(), revision);
    restarted.shutdown().await;
    assert_level(&samples);
}

/// Compares the peaks of the last quarter with those of the first half, because most resources rise
/// and fall.
fn assert_level(samples: &[Sample]) {
    let early = &samples[..samples.len() / 2];
    let late = &samples[samples.len() * 3 / 4..];
    let peaks =
        |of: &dyn Fn(&Sample) -> u64| [early, late].map(|it| it.iter().map(of).max().unwrap());
    let mut grown = Vec::new();
    for name in samples[0].counts.keys() {
        let [before, after] = peaks(&|sample| sample.counts[name]);
        let slack = if *name == "members" { 0 } else { COUNT_SLACK };
        if after > before + slack {
            grown.push(format!("{name}: from {before} to {after}"));
        }
    }
    let [data_before, data_after] = peaks(&|sample| sample.data_bytes);
    let new_kilobytes = data_after.saturating_sub(data_before) / 1000;
    for (name, size) in &samples[0].sizes {
        let [before, after] = peaks(&|sample| sample.sizes[name].value);
        println!("{name}: from {before} to {after}, for {new_kilobytes} KB of new data");
        if after > before + size.per_kilobyte * new_kilobytes + size.slack {
            grown.push(format!("{name}: from {before} to {after}"));
        }
    }
    assert!(grown.is_empty(), "these grow with the years: {grown:#?}");
}

#[tokio::test(start_paused = true)]
async fn a_cluster_without_compactions_levels_off() {
    live_through_the_years(Use::NoCompaction).await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_only_creates_keys_levels_off() {
    live_through_the_years(Use::OnlyNewKeys).await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_under_kubernetes_levels_off() {
    live_through_the_years(Use::Kubernetes).await;
}
