//! The disk under a node: its free space, and its health, which is judged by the latency of its
//! syncs.
//!
//! [`NodeDisk`] is the one handle for space and health. A leader consults it before admitting an
//! entry, and a follower before accepting an entry. The logs' writers report every sync to it. The
//! decision logic is in `space_level` and `slow`. This file takes the samples, publishes the
//! results and updates the metrics. It does not move leaderships away from a slow disk. The
//! maintenance loop, which watches [`NodeDisk::transfers`], does that.
//!
//! The free space includes the space of the [`history`], and each sample first deletes the history
//! that the disk has no room for. So the space level is what it would be without history.

mod checkpoint_space;
mod estimate;
pub mod history;
pub mod mounts;
mod slow;
mod space_level;
mod urgent_rate_limit;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use journal_service::metrics::{Histogram, SYNC_BOUNDS};
use parking_lot::Mutex;
use proto::{NodeKind, Trouble};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::Config;
use crate::process::env::NodeEnv;
use crate::process::fatal::{ExitReason, FatalError};
use crate::process::health::HealthCheckHandle;
use crate::process::latencies::{LatencySummary, RecentLatencies};
use crate::process::metrics::{self, Gauge};
pub use checkpoint_space::CheckpointDiskUsage;
use estimate::{MeasuredSpace, SpaceEstimate};
use history::RetainedHistoryFiles;
use journal_log::disk::{DiskSpace, Fs};
pub use slow::{DiskAction, DiskHealth, DiskLatencyMonitor, SLOW_SYNC_WINDOW, TRANSFER_PAUSE};
use space_level::ReserveBytesTaken;
pub use space_level::{SpaceLevel, SpaceThresholds};
pub use urgent_rate_limit::UrgentRateLimit;

/// Bounds of the interval between two samples of the free space. Within these bounds, the interval
/// is the time in which writes at `FAST_DISK_BYTES_PER_SECOND` would reach the `low` threshold,
/// where ordinary entries are refused. The node counts its own entries between two samples (see
/// `estimate`), so samples mainly detect other users of the disk.
const SAMPLE_MIN: Duration = Duration::from_millis(200);
const SAMPLE_MAX: Duration = Duration::from_secs(2);
const FAST_DISK_BYTES_PER_SECOND: u64 = 2_000_000_000;

/// Time between two checks of the syncs under way.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Why a node cannot work on its disk.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("cannot read the free space of {0}: {1}")]
    Unreadable(PathBuf, #[source] std::io::Error),
    #[error("{0}")]
    SpaceThresholds(String),
}

/// The node's disk. Clones share its state.
#[derive(Debug, Clone)]
pub struct NodeDisk(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    thresholds: SpaceThresholds,
    quota: Option<u64>,
    kind: NodeKind,
    history: Arc<RetainedHistoryFiles>,
    space_level: AtomicU8,
    space_levels: watch::Sender<SpaceLevel>,
    reserve_use: Mutex<ReserveBytesTaken>,
    total_bytes: AtomicU64,
    lacks_inodes: AtomicBool,
    estimate: Mutex<SpaceEstimate>,
    /// Bytes that ordinary entries must now leave free for checkpoints.
    kept_free: AtomicU64,
    /// The amount that [`NodeDisk::keep_free_for`] computed last. It may exceed `kept_free`,
    /// because an increase takes effect one call later.
    kept_free_next: AtomicU64,
    health: AtomicU8,
    transfers: watch::Sender<u64>,
    syncs: Mutex<Syncs>,
    all_syncs: Histogram,
}

#[derive(Debug)]
struct Syncs {
    watch: DiskLatencyMonitor,
    next: u64,
    /// When each sync under way began, by sequence number. The first is the oldest.
    under_way: BTreeMap<u64, Instant>,
    recent: RecentLatencies,
}

impl NodeDisk {
    /// Creates the handle, and takes the first sample of the free space. Blocks on the file system.
    pub fn open(
        fs: Arc<dyn Fs>,
        config: &Config,
        history: Arc<RetainedHistoryFiles>,
    ) -> Result<NodeDisk, DiskError> {
        let dir = config.data_dir.clone();
        let space = fs
            .space(&dir)
            .map_err(|error| DiskError::Unreadable(dir.clone(), error))?;
        let thresholds = SpaceThresholds::of(config.space_low, space.total_bytes)
            .map_err(DiskError::SpaceThresholds)?;
        let disk = NodeDisk(Arc::new(Inner {
            fs,
            dir,
            thresholds,
            quota: config.disk_quota,
            kind: config.kind,
            history,
            space_level: AtomicU8::new(SpaceLevel::Ok as u8),
            space_levels: watch::Sender::new(SpaceLevel::Ok),
            reserve_use: Mutex::default(),
            total_bytes: AtomicU64::new(0),
            lacks_inodes: AtomicBool::new(false),
            estimate: Mutex::default(),
            kept_free: AtomicU64::new(0),
            kept_free_next: AtomicU64::new(0),
            health: AtomicU8::new(DiskHealth::Ok as u8),
            transfers: watch::Sender::new(0),
            syncs: Mutex::new(Syncs {
                watch: DiskLatencyMonitor::new(config.slow_disk),
                next: 0,
                under_way: BTreeMap::new(),
                recent: RecentLatencies::default(),
            }),
            all_syncs: Histogram::new(SYNC_BOUNDS),
        }));
        // A start lists the history only if the disk has filled up meanwhile.
        if disk.history_limit(space).takes_new_files {
            disk.sampled(space, 0);
        } else {
            disk.sampled(disk.make_room(space), 0);
        }
        Ok(disk)
    }

    pub fn history(&self) -> &Arc<RetainedHistoryFiles> {
        &self.0.history
    }

    /// Deletes the history that a disk with this free space has no room for. Returns the space that
    /// would be free without any history. Blocks.
    fn make_room(&self, space: DiskSpace) -> DiskSpace {
        let without = |history_bytes: u64| DiskSpace {
            free_bytes: space.free_bytes.saturating_add(history_bytes),
            ..space
        };
        let limit_for = |history_bytes: u64| self.history_limit(without(history_bytes));
        without(self.0.history.prune(limit_for))
    }

    fn history_limit(&self, space: DiskSpace) -> history::HistoryDiskLimit {
        let needed_bytes = self.0.thresholds.low().saturating_add(self.kept_free());
        let journal_bytes = self.journal_bytes();
        let left_of = |quota: u64| quota.saturating_sub(journal_bytes);
        let spare_bytes = history::spare_bytes(space, needed_bytes, self.0.quota.map(left_of));
        history::HistoryDiskLimit::of(self.0.kind, spare_bytes, journal_bytes)
    }

    /// The data directory.
    pub fn dir(&self) -> &Path {
        &self.0.dir
    }

    /// The space level, which decides what is still admitted.
    pub fn space_level(&self) -> SpaceLevel {
        SpaceLevel::from_wire(self.0.space_level.load(Ordering::Relaxed).into())
    }

    /// Whether this node, as a follower, accepts a replication request that has this many bytes of
    /// ordinary entries.
    pub fn has_space_for(&self, ordinary_bytes: u64) -> bool {
        self.0
            .reserve_use
            .lock()
            .takes(self.space_level(), ordinary_bytes)
    }

    /// Counts entries that this node is about to write, so that the space level follows them
    /// without a new sample.
    pub fn count(&self, bytes: u64) {
        self.update(|estimate| estimate.taken += bytes);
    }

    /// The space level, published whenever it changes.
    pub fn space_levels(&self) -> watch::Receiver<SpaceLevel> {
        self.0.space_levels.subscribe()
    }

    pub fn space(&self) -> DiskSpace {
        DiskSpace {
            total_bytes: self.0.total_bytes.load(Ordering::Relaxed),
            free_bytes: self.0.estimate.lock().free.bytes,
            lacks_inodes: self.0.lacks_inodes.load(Ordering::Relaxed),
        }
    }

    /// Sets how many bytes the journals of this node hold on disk. They count against the quota.
    pub fn set_journal_bytes(&self, bytes: u64) {
        let mut estimate = self.0.estimate.lock();
        estimate.journals = MeasuredSpace {
            bytes,
            taken: estimate.taken,
        };
    }

    pub fn journal_bytes(&self) -> u64 {
        self.0.estimate.lock().journals.bytes
    }

    /// Keeps space free for the next checkpoints of these journals, by refusing ordinary entries
    /// that much earlier. Call it periodically. An increase of the amount takes effect one call
    /// later. The amount rises when a checkpoint is registered, but deleting the oldest checkpoint
    /// frees space only a moment afterwards. Without the delay, ordinary entries would be refused
    /// needlessly in between.
    pub fn keep_free_for(&self, journals: impl IntoIterator<Item = CheckpointDiskUsage>) {
        let total_bytes = self.space().total_bytes;
        let usable_bytes = self
            .0
            .quota
            .unwrap_or(total_bytes)
            .min(total_bytes)
            .saturating_sub(self.0.thresholds.low());
        let now = checkpoint_space::kept_free(journals, usable_bytes);
        let before = self.0.kept_free_next.swap(now, Ordering::Relaxed);
        self.0.kept_free.store(now.min(before), Ordering::Relaxed);
    }

    fn kept_free(&self) -> u64 {
        self.0.kept_free.load(Ordering::Relaxed)
    }

    pub fn health(&self) -> DiskHealth {
        DiskHealth::from_wire(self.0.health.load(Ordering::Relaxed).into())
    }

    /// A counter that is incremented whenever the node should transfer its leaderships.
    pub fn transfers(&self) -> watch::Receiver<u64> {
        self.0.transfers.subscribe()
    }

    /// Sets whether a healthy majority remains without this node. A node whose disk hangs exits
    /// only in that case. Call it periodically, because the finding expires.
    pub fn set_peers_healthy(&self, healthy: bool) {
        self.0
            .syncs
            .lock()
            .watch
            .set_peers_healthy(Instant::now(), healthy);
    }

    /// Call it right before a sync, on any thread, and [`SyncTimer::finish`] right after the sync.
    pub fn sync_begins(&self) -> SyncTimer {
        let began = Instant::now();
        let mut syncs = self.0.syncs.lock();
        let number = syncs.next;
        syncs.next += 1;
        syncs.under_way.insert(number, began);
        SyncTimer {
            disk: self.clone(),
            number,
            began,
        }
    }

    /// Latencies of the recent syncs.
    pub fn sync_times(&self) -> LatencySummary {
        self.0.syncs.lock().recent.get(Instant::now())
    }

    /// Latencies of all syncs since the start.
    pub fn all_syncs(&self) -> &Histogram {
        &self.0.all_syncs
    }

    /// Samples the free space, and reports every change of the space level, for ever. A node may be
    /// short of space when it starts, so the level that [`NodeDisk::open`] found is reported first.
    pub async fn watch_space(self, env: NodeEnv, check: HealthCheckHandle) {
        let gauges = Gauges::new();
        let mut reported = SpaceLevel::Ok;
        let mut reported_inodes = false;
        let mut warned = false;
        loop {
            let space_level = self.space_level();
            gauges.set(&self, space_level);
            if space_level != reported {
                self.log_level_change(reported, space_level, &check);
                reported = space_level;
            }
            // The check has one trouble at a time, and a lack of space is the worse one.
            let lacks_inodes = space_level == SpaceLevel::Ok && self.space().lacks_inodes;
            if lacks_inodes && !reported_inodes {
                let trouble = Trouble::DISK_FILLING;
                let why = "the disk has hardly any free inodes";
                tracing::error!(%trouble, dir = %self.0.dir.display(), "{why}");
                check.degraded(trouble, why);
            } else if !lacks_inodes && reported_inodes && space_level == SpaceLevel::Ok {
                tracing::info!("the disk has free inodes again");
                check.ok();
            }
            reported_inodes = lacks_inodes;
            tokio::time::sleep(self.until_next_sample()).await;
            let disk = self.clone();
            let sample = move || disk.0.fs.space(disk.dir()).map(|it| disk.make_room(it));
            let taken = self.0.estimate.lock().taken;
            match env.blocking(sample).await {
                Ok(space) => {
                    warned = false;
                    self.sampled(space, taken);
                }
                // A warning is enough, because if the disk is gone, the next write fails. The last
                // space level stays in force.
                Err(error) if !warned => {
                    warned = true;
                    tracing::warn!(dir = %self.0.dir.display(), %error, "cannot read the free space");
                }
                Err(_) => {}
            }
        }
    }

    /// Monitors the latency of syncs. Returns only after raising a fatal error, which happens if
    /// the disk hangs and a healthy majority remains without this node.
    pub async fn watch_health(self, check: HealthCheckHandle, fatal_error: FatalError) {
        let mut ticks = tokio::time::interval(HEALTH_CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let gauge = metrics::journal_disk_health.series([]);
        gauge.set(0.0);
        loop {
            ticks.tick().await;
            let now = Instant::now();
            let (verdict, waiting) = self.evaluate(now);
            let before = self.0.health.swap(verdict.health as u8, Ordering::Relaxed);
            if before != verdict.health as u8 {
                gauge.set(f64::from(verdict.health as u8));
                let trouble = Trouble::DISK_SLOW;
                match verdict.health {
                    DiskHealth::Ok => {
                        tracing::info!("the disk is healthy again");
                        check.ok();
                    }
                    DiskHealth::Failed => {
                        tracing::error!(%trouble, ?waiting, "the disk hangs");
                        check.not_ready(
                            trouble,
                            format!("the disk hangs: a write has been waiting for {waiting:.1?}"),
                        );
                    }
                    health => {
                        tracing::warn!(%trouble, %health, took = ?verdict.took, "the disk is slow");
                        check.degraded(trouble, format!("the disk is {health}"));
                    }
                }
            }
            if verdict.transfer {
                self.0.transfers.send_modify(|count| *count += 1);
            }
            if verdict.exit {
                fatal_error.fail(
                    ExitReason::HungDisk,
                    format!("a write has been waiting for the disk for {waiting:.1?}"),
                );
                return;
            }
        }
    }

    fn evaluate(&self, now: Instant) -> (DiskAction, Duration) {
        let mut syncs = self.0.syncs.lock();
        let oldest = syncs.under_way.values().next();
        let waiting = oldest
            .map(|began| now.saturating_duration_since(*began))
            .unwrap_or_default();
        (syncs.watch.evaluate(now, waiting), waiting)
    }

    /// Records a sample, which began when the node had taken `taken` bytes.
    fn sampled(&self, space: DiskSpace, taken: u64) {
        self.0
            .total_bytes
            .store(space.total_bytes, Ordering::Relaxed);
        self.0
            .lacks_inodes
            .store(space.lacks_inodes, Ordering::Relaxed);
        self.update(|estimate| {
            estimate.free = MeasuredSpace {
                bytes: space.free_bytes,
                taken,
            }
        });
    }

    /// Changes the estimate, and publishes the resulting space level. The lock keeps the levels in
    /// order.
    fn update(&self, change: impl FnOnce(&mut SpaceEstimate)) {
        let inner = &*self.0;
        let mut estimate = inner.estimate.lock();
        change(&mut estimate);
        let before = self.space_level();
        let space_level =
            inner
                .thresholds
                .evaluate(estimate.available(inner.quota), self.kept_free(), before);
        if space_level != before {
            inner
                .space_level
                .store(space_level as u8, Ordering::Relaxed);
            inner.space_levels.send_replace(space_level);
        }
    }

    fn until_next_sample(&self) -> Duration {
        let free = self.0.estimate.lock().available(self.0.quota);
        let usable = free.saturating_sub(self.0.thresholds.low().saturating_add(self.kept_free()));
        let fills_in = Duration::from_millis(usable / (FAST_DISK_BYTES_PER_SECOND / 1000));
        fills_in.clamp(SAMPLE_MIN, SAMPLE_MAX)
    }

    fn log_level_change(
        &self,
        before: SpaceLevel,
        space_level: SpaceLevel,
        check: &HealthCheckHandle,
    ) {
        let free_bytes = self.space().free_bytes;
        let kept_free = self.kept_free();
        if space_level == SpaceLevel::Ok {
            tracing::info!(
                free_bytes,
                "disk space is sufficient again, admitting all entries"
            );
            return check.ok();
        }
        let trouble = Trouble::DISK_LOW;
        if space_level > before {
            tracing::error!(
                %trouble,
                %space_level,
                free_bytes,
                kept_for_checkpoints = kept_free,
                "the disk is filling up"
            )
        } else {
            tracing::info!(%space_level, free_bytes, kept_for_checkpoints = kept_free, "free disk space increased")
        }
        let refused = match space_level {
            SpaceLevel::Ok | SpaceLevel::Low => "ordinary entries are refused",
            SpaceLevel::Urgent => "all entries are refused",
            SpaceLevel::Reserve => "all entries are refused, even those from the leader",
            SpaceLevel::Floor => "nothing is written",
        };
        let for_checkpoint = match kept_free {
            0 => String::new(),
            bytes => format!(", {} MiB of them kept for the next checkpoint", bytes >> 20),
        };
        // A majority that needs this node refuses ordinary entries.
        check.cannot_vote(
            trouble,
            format!(
                "space is {space_level} ({} MiB free{for_checkpoint}): {refused}",
                free_bytes >> 20
            ),
        );
    }
}

/// One sync under way. Dropping it without [`SyncTimer::finish`] discards the measurement.
#[derive(Debug)]
pub struct SyncTimer {
    disk: NodeDisk,
    number: u64,
    began: Instant,
}

impl SyncTimer {
    /// Records that the sync ended, with or without an error, and returns how long it took.
    pub fn finish(self) -> Duration {
        let now = Instant::now();
        let took = now.saturating_duration_since(self.began);
        metrics::journal_sync_seconds.series([]).record(took);
        self.disk.0.all_syncs.observe(took);
        let mut syncs = self.disk.0.syncs.lock();
        syncs.watch.synced(now, took);
        syncs.recent.record(now, took);
        took
    }
}

impl Drop for SyncTimer {
    fn drop(&mut self) {
        self.disk.0.syncs.lock().under_way.remove(&self.number);
    }
}

struct Gauges {
    total: Gauge,
    free: Gauge,
    journal: Gauge,
    kept_free: Gauge,
    space_level: Gauge,
}

impl Gauges {
    fn new() -> Gauges {
        Gauges {
            total: metrics::journal_disk_total_bytes.series([]),
            free: metrics::journal_disk_free_bytes.series([]),
            journal: metrics::journal_disk_used_bytes.series([]),
            kept_free: metrics::journal_disk_kept_free_bytes.series([]),
            space_level: metrics::journal_space_level.series([]),
        }
    }

    fn set(&self, disk: &NodeDisk, space_level: SpaceLevel) {
        self.total.set(disk.space().total_bytes as f64);
        self.free.set(disk.space().free_bytes as f64);
        self.journal.set(disk.journal_bytes() as f64);
        self.kept_free.set(disk.kept_free() as f64);
        self.space_level.set(f64::from(space_level as u8));
    }
}

#[cfg(test)]
mod tests {
    use journal_log::disk::fault::FaultDisk;
    use tokio::time::sleep;

    use super::history::tests::{FILE_BYTES, entries, offer};
    use super::*;
    use crate::process::env::BlockingMode;
    use crate::process::health::HealthRegistry;

    /// Another program takes the free space at once: first a part of it, then nearly all that
    /// writes can spare, then all of it.
    #[tokio::test(start_paused = true)]
    async fn history_goes_before_the_space_level_rises() {
        let device = FaultDisk::new(1);
        device.set_capacity(48 * FILE_BYTES);
        let env = NodeEnv {
            blocking_mode: BlockingMode::Tasks,
            ..NodeEnv::production(device.mount())
        };
        let flags = ["node", "--name=a", "--data-dir=/data", "--space-low=8MiB"];
        let config = Config::load(flags, Default::default()).unwrap();
        let files = RetainedHistoryFiles::new(&env, &config.data_dir, 1, config.history);
        let disk = NodeDisk::open(env.fs.clone(), &config, files.clone()).unwrap();
        let levels = disk.space_levels();
        let check = HealthRegistry::default().check("space");
        tokio::spawn(disk.clone().watch_space(env.clone(), check));
        for number in 0..12 {
            offer(&*env.fs, &files, 1, 10 * number);
        }
        let kept_with_free = async |mebibytes: u64| {
            device.set_capacity(device.used_bytes() + mebibytes * FILE_BYTES);
            sleep(2 * SAMPLE_MAX).await;
            let kept = files.of_journal(1);
            let starts = kept.iter().map(|file| file.segment.positions.start);
            (kept.len(), starts.min())
        };
        assert_eq!(kept_with_free(36).await, (12, Some(0)));
        assert_eq!(kept_with_free(12).await, (8, Some(40)));
        assert_eq!(kept_with_free(1).await, (0, None));
        assert!(!levels.has_changed().unwrap(), "writes were refused");
        kept_with_free(0).await;
        assert_eq!(disk.space_level(), SpaceLevel::Floor);
    }

    /// The history grows as far as it may, on disks with any amount of free space. Then kubeadm
    /// copies it, with the journals, and with a store and etcd's old files of the same size.
    #[test]
    fn a_copy_of_a_members_directory_displaces_no_history() {
        const GIB: u64 = 1 << 30;
        let mut sizes = Vec::new();
        for free in 0..60 {
            let env = NodeEnv::production(FaultDisk::new(1).mount());
            let flags = ["node", "--name=a", "--data-dir=/data", "--space-low=8MiB"];
            let mut config = Config::load(flags, Default::default()).unwrap();
            config.kind = NodeKind::Managed;
            env.fs.create_dir(&config.data_dir).unwrap();
            let files = RetainedHistoryFiles::new(&env, &config.data_dir, 1, config.history);
            let disk = NodeDisk::open(env.fs.clone(), &config, files.clone()).unwrap();
            disk.set_journal_bytes(GIB);
            let held_bytes = || history::bytes_of(&files.of_journal(1));
            let sample_with = |copy_bytes: u64| {
                disk.make_room(DiskSpace {
                    total_bytes: 60 * GIB,
                    free_bytes: (free * GIB).saturating_sub(held_bytes() + copy_bytes),
                    lacks_inodes: false,
                });
            };
            sample_with(0);
            for number in 0..8 {
                let mut segment = entries(10 * number).segment;
                segment.path = config.data_dir.join(number.to_string());
                segment.frames_end = GIB / 4;
                env.fs.create(&segment.path).unwrap();
                files.keep(1, None, &segment);
                sample_with(0);
            }
            let before = held_bytes();
            sample_with(before + 3 * GIB);
            assert_eq!(held_bytes(), before, "with {free} GiB free");
            sizes.push(before);
            sample_with(free * GIB);
            assert_eq!(held_bytes(), 0, "a full disk keeps no history");
        }
        sizes.dedup();
        assert_eq!(sizes, [0, GIB]);
    }
}
