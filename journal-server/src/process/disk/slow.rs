//! Slow disk detection: rates a disk that answers slowly or not at all, and decides what to do
//! about it.
//!
//! | A sync takes, by default | Health | Reaction |
//! |---|---|---|
//! | 100 ms (a tenth of `disk-slow`) | degraded | The node logs and reports it. |
//! | 1 s (`disk-slow`) | slow | The node transfers its leaderships to healthier nodes, at most once a minute. |
//! | 10 s (ten times `disk-slow`), and has not returned | failed | The node exits with code 5. |
//!
//! This file only decides. `NodeDisk::watch_health` logs and exits, and the task in `node/` that
//! exchanges health reports with the peers transfers the leaderships.
//!
//! The inputs are the latency of each sync, the age of the oldest sync under way, and the disk
//! health that the peers report. A node exits only while the other nodes form a healthy majority.
//! Otherwise a fault of storage that all nodes share would make all of them exit at once.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::SlowDiskThresholds;

/// The recent health of the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum DiskHealth {
    Ok = 0,
    Degraded = 1,
    /// The node should not lead.
    Slow = 2,
    /// The node should exit.
    Failed = 3,
}

impl DiskHealth {
    /// Decodes a level from a message. A level that this version does not know counts as the worst.
    pub fn from_wire(level: u32) -> DiskHealth {
        match level {
            0 => DiskHealth::Ok,
            1 => DiskHealth::Degraded,
            2 => DiskHealth::Slow,
            _ => DiskHealth::Failed,
        }
    }
}

impl fmt::Display for DiskHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["ok", "degraded", "slow", "failed"][*self as usize])
    }
}

/// What the node has to do now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskAction {
    pub health: DiskHealth,
    /// The duration of the sync that decides the health. That sync may still be under way.
    pub took: Duration,
    /// Transfer the leaderships now. Set at most once in [`TRANSFER_PAUSE`].
    pub transfer: bool,
    /// Exit, because the disk hangs and a healthy majority remains without this node.
    pub exit: bool,
}

/// How long a slow sync counts against the disk.
pub const SLOW_SYNC_WINDOW: Duration = Duration::from_secs(10);

/// Shortest time between two requests to transfer leaderships, because a cluster whose disks are
/// all slow must not spend its time on elections.
pub const TRANSFER_PAUSE: Duration = Duration::from_secs(60);

/// How long the finding that the peers are healthy permits an exit. The maintenance loop renews it
/// twice in this time. That loop stands still while it transfers leaderships, which can take
/// seconds on a disk that hangs. By then the peers' disks may hang, too.
const PEERS_HEALTHY_FOR: Duration = Duration::from_secs(1);

/// Watches one disk.
#[derive(Debug)]
pub struct DiskLatencyMonitor {
    limits: SlowDiskThresholds,
    /// The end and the duration of the last sync that took at least `limits.degraded`.
    last_degraded: Option<(Instant, Duration)>,
    /// The end and the duration of the last sync that took at least `limits.slow`.
    last_slow: Option<(Instant, Duration)>,
    last_transfer: Option<Instant>,
    /// When a healthy majority without this node was last found. `None` if the last look found
    /// none.
    peers_healthy_at: Option<Instant>,
}

impl DiskLatencyMonitor {
    pub fn new(limits: SlowDiskThresholds) -> DiskLatencyMonitor {
        DiskLatencyMonitor {
            limits,
            last_degraded: None,
            last_slow: None,
            last_transfer: None,
            peers_healthy_at: None,
        }
    }

    /// Records whether a healthy majority remains without this node at `now`.
    pub fn set_peers_healthy(&mut self, now: Instant, healthy: bool) {
        self.peers_healthy_at = healthy.then_some(now);
    }

    /// Records a sync that ended at `now` and lasted `took`.
    pub fn synced(&mut self, now: Instant, took: Duration) {
        if took >= self.limits.degraded {
            self.last_degraded = Some((now, took));
        }
        if took >= self.limits.slow {
            self.last_slow = Some((now, took));
        }
    }

    /// Rates the disk at `now` and decides what to do. `waiting` is the age of the oldest
    /// unfinished sync.
    pub fn evaluate(&mut self, now: Instant, waiting: Duration) -> DiskAction {
        let took = [self.last_slow, self.last_degraded]
            .into_iter()
            .flatten()
            .filter(|(ended, _)| now.saturating_duration_since(*ended) < SLOW_SYNC_WINDOW)
            .map(|(_, took)| took)
            .fold(waiting, Duration::max);
        let health = if waiting >= self.limits.failed {
            DiskHealth::Failed
        } else if took >= self.limits.slow {
            DiskHealth::Slow
        } else if took >= self.limits.degraded {
            DiskHealth::Degraded
        } else {
            DiskHealth::Ok
        };
        let pause_is_over = self
            .last_transfer
            .is_none_or(|at| now.saturating_duration_since(at) >= TRANSFER_PAUSE);
        let transfer = health >= DiskHealth::Slow && pause_is_over;
        if transfer {
            self.last_transfer = Some(now);
        }
        let peers_healthy = self
            .peers_healthy_at
            .is_some_and(|at| now.saturating_duration_since(at) < PEERS_HEALTHY_FOR);
        DiskAction {
            health,
            took,
            transfer,
            exit: health == DiskHealth::Failed && peers_healthy,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: SlowDiskThresholds = SlowDiskThresholds {
        degraded: Duration::from_millis(100),
        slow: Duration::from_secs(1),
        failed: Duration::from_secs(10),
    };

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn the_age_of_the_sync_under_way_decides_at_once() {
        let start = Instant::now();
        let table = [
            (0, DiskHealth::Ok),
            (99, DiskHealth::Ok),
            (100, DiskHealth::Degraded),
            (999, DiskHealth::Degraded),
            (1000, DiskHealth::Slow),
            (9999, DiskHealth::Slow),
            (10_000, DiskHealth::Failed),
        ];
        for (waiting, expected) in table {
            assert_eq!(
                DiskLatencyMonitor::new(LIMITS)
                    .evaluate(start, ms(waiting))
                    .health,
                expected,
                "{waiting} ms"
            );
        }
    }

    #[test]
    fn a_slow_sync_is_remembered_for_ten_seconds() {
        let start = Instant::now();
        let mut watch = DiskLatencyMonitor::new(LIMITS);
        watch.synced(start, ms(1500));
        watch.synced(start + ms(2000), ms(150));
        watch.synced(start + ms(3000), ms(1));
        assert_eq!(
            watch.evaluate(start + ms(9_999), ms(0)).health,
            DiskHealth::Slow
        );
        assert_eq!(
            watch.evaluate(start + ms(10_000), ms(0)).health,
            DiskHealth::Degraded
        );
        assert_eq!(
            watch.evaluate(start + ms(12_000), ms(0)).health,
            DiskHealth::Ok
        );
    }

    #[test]
    fn a_verdict_names_the_sync_that_has_caused_it() {
        let start = Instant::now();
        let mut watch = DiskLatencyMonitor::new(LIMITS);
        watch.synced(start, ms(1500));
        watch.synced(start + ms(2000), ms(150));
        assert_eq!(watch.evaluate(start + ms(3000), ms(0)).took, ms(1500));
        assert_eq!(watch.evaluate(start + ms(11_000), ms(0)).took, ms(150));
        assert_eq!(watch.evaluate(start + ms(11_000), ms(700)).took, ms(700));
    }

    #[test]
    fn leadership_is_transferred_at_most_once_a_minute() {
        let start = Instant::now();
        let mut watch = DiskLatencyMonitor::new(LIMITS);
        let asked: Vec<u64> = (0..200)
            .map(|second| second * 1000)
            .filter(|at| watch.evaluate(start + ms(*at), ms(2000)).transfer)
            .collect();
        assert_eq!(asked, [0, 60_000, 120_000, 180_000]);
    }

    #[test]
    fn a_degraded_disk_moves_no_leadership() {
        let start = Instant::now();
        let mut watch = DiskLatencyMonitor::new(LIMITS);
        for second in 0..120 {
            let now = start + ms(second * 1000);
            watch.synced(now, ms(900));
            watch.set_peers_healthy(now, true);
            let verdict = watch.evaluate(now, ms(900));
            assert_eq!(
                (verdict.health, verdict.transfer, verdict.exit),
                (DiskHealth::Degraded, false, false)
            );
        }
    }

    #[test]
    fn a_node_exits_only_while_its_peers_are_healthy() {
        let start = Instant::now();
        let mut watch = DiskLatencyMonitor::new(LIMITS);
        watch.set_peers_healthy(start, false);
        let alone = watch.evaluate(start, ms(60_000));
        assert_eq!((alone.health, alone.exit), (DiskHealth::Failed, false));
        watch.set_peers_healthy(start, true);
        assert!(watch.evaluate(start, ms(60_000)).exit);
        assert!(!watch.evaluate(start, ms(9_999)).exit);
    }

    #[test]
    fn an_old_finding_of_healthy_peers_permits_no_exit() {
        let start = Instant::now();
        let mut watch = DiskLatencyMonitor::new(LIMITS);
        watch.set_peers_healthy(start, true);
        let later = watch.evaluate(start + LIMITS.failed, LIMITS.failed);
        assert_eq!((later.health, later.exit), (DiskHealth::Failed, false));
    }
}
