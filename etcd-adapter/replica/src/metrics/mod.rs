//! Metrics: the counters and histograms that `/metrics` shows.
//!
//! Each task updates the metrics of its own work. Plain counters and histograms need no lock. The
//! measured speed of apply also helps to decide when a checkpoint is due.

pub mod certificates;
pub mod declared;
pub mod recent;
pub mod slow_requests;
pub mod traffic;
pub mod writers;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use crate::metrics::certificates::OwnCertificates;
use crate::metrics::recent::RecentRates;
use crate::metrics::slow_requests::SlowRequestLog;
use crate::metrics::writers::WritesByClient;
use etcd_state::command::Command;
use etcd_state::mvcc::{ApplyResult, CommandAnswer, OpAnswer, OpResult};
use proto::Trouble;

pub use declared::{ADAPTER, ETCD, SUPERVISOR};
pub use etcd_memory::AtomicCount;
pub use journal_service::metrics::Histogram;

/// Bucket bounds of a histogram: each is twice the one before it.
const fn doubles<const N: usize>(first: f64) -> [f64; N] {
    let mut bounds = [first; N];
    let mut i = 1;
    while i < N {
        bounds[i] = bounds[i - 1] * 2.0;
        i += 1;
    }
    bounds
}

// etcd's bucket bounds, in seconds unless a comment says otherwise.
const DISK: &[f64] = &doubles::<14>(0.001);
const QUICK: &[f64] = &doubles::<16>(0.0001);
const HASHES: &[f64] = &doubles::<15>(0.01);
const TTLS: &[f64] = &doubles::<24>(1.0);
pub const DEFRAGMENTATIONS: &[f64] = &doubles::<13>(0.1);
const SNAPSHOTS: &[f64] = &doubles::<17>(0.01);
pub const TRANSFERS: &[f64] = &doubles::<10>(0.1);
/// The bounds of `PAUSES` and `COMPACTIONS` are in milliseconds.
const PAUSES: &[f64] = &doubles::<13>(1.0);
const COMPACTIONS: &[f64] = &doubles::<14>(100.0);
/// The bounds of `DISK`, and 15 ms, because the dashboard shows the share of writes within that
/// time.
const REQUESTS: &[f64] = &[
    0.001, 0.002, 0.004, 0.008, 0.015, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048,
    4.096, 8.192,
];
/// Prometheus's default buckets, which the gRPC servers of etcd use.
pub const CALLS: &[f64] = &[
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
/// An apply that takes longer counts as slow, as in etcd.
const SLOW_APPLY: Duration = Duration::from_millis(100);
/// The mean apply time is meaningful only after this many entries have been applied.
const MEASURED_ENTRIES: u64 = 100_000;
/// Linearizable reads ask the journal for its tail. If such a request takes longer than this, it
/// counts as a slow read, as in etcd.
const SLOW_READ: Duration = Duration::from_millis(500);

/// Byte counters for a set of connections.
#[derive(Default)]
pub struct TrafficCounters {
    pub received: AtomicCount,
    pub sent: AtomicCount,
}

/// The kinds of proposals and reads whose duration is measured. The names are etcd's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    Range,
    ReadonlyTxn,
    Put,
    DeleteRange,
    Txn,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
    Alarm,
}

impl RequestKind {
    pub const ALL: [RequestKind; 9] = [
        RequestKind::Range,
        RequestKind::ReadonlyTxn,
        RequestKind::Put,
        RequestKind::DeleteRange,
        RequestKind::Txn,
        RequestKind::Compaction,
        RequestKind::LeaseGrant,
        RequestKind::LeaseRevoke,
        RequestKind::Alarm,
    ];

    pub fn of(command: &Command) -> Option<RequestKind> {
        Some(match command {
            Command::Put(_) => RequestKind::Put,
            Command::DeleteRange(_) => RequestKind::DeleteRange,
            Command::Txn(_) => RequestKind::Txn,
            Command::Compact { .. } => RequestKind::Compaction,
            Command::LeaseGrant { .. } => RequestKind::LeaseGrant,
            Command::LeaseRevoke { .. } => RequestKind::LeaseRevoke,
            Command::Alarm { .. } => RequestKind::Alarm,
            _ => return None,
        })
    }
}

/// How long requests of one kind took, separately for success and failure.
pub struct RequestDurations {
    pub done: Histogram,
    pub failed: Histogram,
}

/// All metrics of an adapter.
pub struct AdapterMetrics {
    pub writers: WritesByClient,
    pub recent: RecentRates,
    /// Time from first sending an entry until the journal acknowledges it as durable.
    pub append: Histogram,
    /// Duration of one write batch of the local store.
    pub commit: Histogram,
    /// Duration of one flush of the local store.
    pub flush: Histogram,
    /// Time from a request for the journal's tail to its answer.
    pub round_trip: Histogram,
    /// Time to apply a batch of received entries and make their changes visible.
    pub apply: Histogram,
    /// Duration of successful and of failed range requests, including the confirmation that the
    /// read is linearizable.
    pub ranges_done: Histogram,
    pub ranges_failed: Histogram,
    /// Request durations, indexed by [`RequestKind`].
    requests: [RequestDurations; RequestKind::ALL.len()],
    slow: SlowRequestLog,
    pub hash: Histogram,
    pub hash_kv: Histogram,
    /// Snapshots that were sent to clients.
    pub snapshots: Histogram,
    /// Duration of one step of a compaction. A step either removes old versions from the index,
    /// which it locks exclusively, or deletes a part of the old rows from the store.
    pub compaction_pause: Histogram,
    /// Total duration of a compaction, from its first step to its last, pauses included.
    pub compaction: Histogram,
    /// Unix time in seconds at which the last compaction ended; 0 if none has since the start.
    pub compacted_at: AtomicU64,
    /// Duration of one round in which a watch stream sent events for all its watchers.
    pub watch_turn: Histogram,
    /// Duration of such a round, divided by the number of events that it sent.
    pub watch_event: Histogram,
    /// Time to send the response to a watcher's creation or cancellation.
    pub watch_control: Histogram,
    /// Time to send one progress notification.
    pub watch_progress: Histogram,
    pub watch_receive_failures: AtomicCount,
    pub keep_alive_receive_failures: AtomicCount,
    /// Append streams that broke.
    pub disconnected: AtomicCount,
    pub lease_ttl: Histogram,
    pub slow_applies: AtomicCount,
    pub slow_reads: AtomicCount,
    pub reads_failed: AtomicCount,
    pub reads_confirmed: AtomicCount,
    pub tail_requests: AtomicCount,
    pub appends_failed: AtomicCount,
    /// Commands of clients that got no reply, also because the client gave up.
    pub proposals_failed: AtomicCount,
    pub puts: AtomicCount,
    pub deletes: AtomicCount,
    pub ranges: AtomicCount,
    pub txns: AtomicCount,
    pub put_bytes: AtomicCount,
    pub events: AtomicCount,
    pub leases_granted: AtomicCount,
    pub leases_revoked: AtomicCount,
    pub leases_renewed: AtomicCount,
    pub leases_expired: AtomicCount,
    pub entries: AtomicCount,
    pub commands: AtomicCount,
    pub panics: AtomicCount,
    pub forgotten: AtomicCount,
    pub certificates: OwnCertificates,
    /// Connections that ended during the TLS handshake.
    pub tls_failures: AtomicCount,
    /// Traffic with clients.
    pub clients: TrafficCounters,
    /// Traffic with the journal's nodes.
    pub journal: TrafficCounters,
    pub promotions: AtomicCount,
    /// Learners that were not promoted, by reason.
    pub promotions_refused: [AtomicCount; 4],
}

impl Default for AdapterMetrics {
    fn default() -> Self {
        let disk = || Histogram::new(DISK);
        let quick = || Histogram::new(QUICK);
        AdapterMetrics {
            writers: WritesByClient::default(),
            recent: RecentRates::default(),
            append: disk(),
            commit: disk(),
            flush: disk(),
            round_trip: quick(),
            apply: quick(),
            ranges_done: quick(),
            ranges_failed: quick(),
            requests: RequestKind::ALL.map(|_| RequestDurations {
                done: Histogram::new(REQUESTS),
                failed: Histogram::new(REQUESTS),
            }),
            slow: SlowRequestLog::new(slow_requests::TOO_LONG),
            hash: Histogram::new(HASHES),
            hash_kv: Histogram::new(HASHES),
            snapshots: Histogram::new(SNAPSHOTS),
            compaction_pause: Histogram::new(PAUSES),
            compaction: Histogram::new(COMPACTIONS),
            compacted_at: AtomicU64::new(0),
            watch_turn: disk(),
            watch_event: disk(),
            watch_control: disk(),
            watch_progress: disk(),
            watch_receive_failures: AtomicCount::default(),
            keep_alive_receive_failures: AtomicCount::default(),
            disconnected: AtomicCount::default(),
            lease_ttl: Histogram::new(TTLS),
            slow_applies: AtomicCount::default(),
            slow_reads: AtomicCount::default(),
            reads_failed: AtomicCount::default(),
            reads_confirmed: AtomicCount::default(),
            tail_requests: AtomicCount::default(),
            appends_failed: AtomicCount::default(),
            proposals_failed: AtomicCount::default(),
            puts: AtomicCount::default(),
            deletes: AtomicCount::default(),
            ranges: AtomicCount::default(),
            txns: AtomicCount::default(),
            put_bytes: AtomicCount::default(),
            events: AtomicCount::default(),
            leases_granted: AtomicCount::default(),
            leases_revoked: AtomicCount::default(),
            leases_renewed: AtomicCount::default(),
            leases_expired: AtomicCount::default(),
            entries: AtomicCount::default(),
            commands: AtomicCount::default(),
            panics: AtomicCount::default(),
            forgotten: AtomicCount::default(),
            certificates: OwnCertificates::default(),
            tls_failures: AtomicCount::default(),
            clients: TrafficCounters::default(),
            journal: TrafficCounters::default(),
            promotions: AtomicCount::default(),
            promotions_refused: Default::default(),
        }
    }
}

impl AdapterMetrics {
    /// Creates the metrics. Requests that take at least `slow` are logged.
    pub fn with_slow_from(slow: Duration) -> AdapterMetrics {
        AdapterMetrics {
            slow: SlowRequestLog::new(slow),
            ..AdapterMetrics::default()
        }
    }

    /// Records the time that it took to apply a batch of entries and make it visible.
    pub fn applied(&self, took: Duration) {
        self.apply.observe(took);
        self.slow_applies.add(u64::from(took > SLOW_APPLY));
    }

    /// Records a finished request. `key` is the first key in the request.
    pub fn request(&self, kind: RequestKind, done: bool, took: Duration, key: &[u8]) {
        self.slow.ended(kind, done, took, key);
        let requests = &self.requests[kind as usize];
        if done {
            requests.done.observe(took)
        } else {
            requests.failed.observe(took)
        }
    }

    pub fn requests(&self, kind: RequestKind) -> &RequestDurations {
        &self.requests[kind as usize]
    }

    /// Records one round of a watch stream, which sent `events` events.
    pub fn watched(&self, events: usize, took: Duration) {
        self.watch_turn.observe(took);
        self.watch_event
            .observe(took / u32::try_from(events).unwrap_or(u32::MAX).max(1));
    }

    /// Records that a compaction has finished deleting its rows, and how long it took.
    pub fn compacted(&self, took: Duration) {
        self.compaction.observe_millis(took);
        let now = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        self.compacted_at.store(now.as_secs(), Ordering::Relaxed);
    }

    /// Records a request for the journal's tail. `readers` is the number of linearizable reads that
    /// its answer confirmed.
    pub fn observe_tail_request(&self, took: Duration, readers: usize) {
        self.round_trip.observe(took);
        self.tail_requests.add(1);
        self.reads_confirmed.add(readers as u64);
        self.slow_reads.add(u64::from(took > SLOW_READ));
    }

    /// The speed of apply: entries per second of the time spent applying. `None` if too few entries
    /// have been applied for a reliable mean.
    pub fn entries_per_second(&self) -> Option<f64> {
        let entries = self.entries.get();
        (entries >= MEASURED_ENTRIES)
            .then(|| entries as f64 / self.apply.sum().as_secs_f64().max(0.001))
    }

    /// Counts the commands of an entry, and their effects.
    pub fn entry(&self, applied: &ApplyResult) {
        self.entries.add(1);
        self.commands.add(applied.replies.len() as u64);
        self.events.add(applied.changes.len() as u64);
        let rows = applied.changes.iter().filter(|row| !row.is_tombstone());
        self.put_bytes.add(
            rows.map(|row| (row.key.len() + row.value.len()) as u64)
                .sum(),
        );
        for reply in &applied.replies {
            match &reply.result {
                Ok(CommandAnswer::Put { .. }) => self.puts.add(1),
                Ok(CommandAnswer::DeleteRange { .. }) => self.deletes.add(1),
                Ok(CommandAnswer::Txn(txn)) => {
                    self.txns.add(1);
                    self.ops(&txn.ops);
                }
                Ok(CommandAnswer::LeaseGrant { ttl, .. }) => {
                    self.leases_granted.add(1);
                    self.lease_ttl
                        .observe(Duration::from_secs(u64::try_from(*ttl).unwrap_or(0)));
                }
                Ok(CommandAnswer::LeaseRevoke) => self.leases_revoked.add(1),
                Ok(CommandAnswer::KeepAlive { ttl, .. }) => {
                    self.leases_renewed.add(u64::from(*ttl > 0))
                }
                Ok(CommandAnswer::Expire { expired }) => {
                    self.leases_expired.add(u64::from(*expired));
                    self.leases_revoked.add(u64::from(*expired));
                }
                Err(etcd_state::mvcc::CommandRefusal::Panicked(what)) => {
                    tracing::error!(
                        trouble = %Trouble::BUG,
                        position = %applied.position,
                        "evaluating a command panicked: {what}"
                    );
                    self.panics.add(1);
                }
                _ => {}
            }
        }
    }

    fn ops(&self, ops: &[OpAnswer]) {
        for op in ops {
            match &op.result {
                OpResult::Range { .. } => self.ranges.add(1),
                OpResult::Put { .. } => self.puts.add(1),
                OpResult::DeleteRange { .. } => self.deletes.add(1),
                OpResult::Txn(txn) => self.ops(&txn.ops),
                OpResult::Empty => {}
            }
        }
    }
}
