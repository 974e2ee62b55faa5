//! The rate limit on the bulk work of a switch, which shares its disk with the etcd that serves.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use etcd_state::mvcc::Row;
use futures::StreamExt;
use journal_client::{CheckedTail, Error, JournalDescription, ReadJournal, TailStream};
use parking_lot::Mutex;
use proto::{JournalId, Position};
use tokio::time::sleep;

/// The usual rate in bytes per second. It leaves most of a small cloud disk to etcd.
const BYTES_PER_SECOND: u64 = 40_000_000;
/// A larger database is read faster, so that one pass takes at most this many seconds. The base
/// must be read between two compactions, and Kubernetes begins one every five minutes.
const PASS_SECONDS_MAX: u64 = 150;
/// How much of the time before a piece counts towards it. So slow work does not rest, and a stall
/// is not followed by a burst.
const CREDIT_MAX: Duration = Duration::from_millis(200);
/// Limit on one rest. It is far below the time after which a checkpoint counts as silent.
const REST_MAX: Duration = Duration::from_secs(5);

/// Called with the percentage of the work that is done, whenever it changes.
pub type ProgressCallback = Arc<dyn Fn(u64) + Send + Sync>;

/// The rate limit of one piece of work.
pub struct WorkPace {
    bytes_per_second: f64,
    /// When the work so far may have ended.
    due: Instant,
    done_bytes: u64,
    /// The bytes of all the work, and where its progress goes.
    progress: Option<(u64, ProgressCallback)>,
}

/// The seconds of one pass over a database of this size in bytes.
pub fn pass_seconds(database_bytes: u64) -> f64 {
    database_bytes as f64 / rate_for(database_bytes)
}

/// The bytes per second for a database of this size in bytes.
pub fn rate_for(database_bytes: u64) -> f64 {
    BYTES_PER_SECOND.max(database_bytes / PASS_SECONDS_MAX) as f64
}

pub fn bytes_of(rows: &[Row]) -> u64 {
    let lengths = rows.iter().map(|row| row.key.len() + row.value.len());
    lengths.sum::<usize>() as u64
}

impl WorkPace {
    pub fn new(bytes_per_second: f64) -> WorkPace {
        WorkPace {
            bytes_per_second: bytes_per_second.max(1.0),
            due: Instant::now(),
            done_bytes: 0,
            progress: None,
        }
    }

    /// For work in the pause, when no etcd serves.
    pub fn unlimited() -> WorkPace {
        WorkPace::new(f64::INFINITY)
    }

    pub fn reporting(self, total_bytes: u64, report: ProgressCallback) -> WorkPace {
        WorkPace {
            progress: Some((total_bytes, report)),
            ..self
        }
    }

    /// Counts a piece of work, and returns how long the caller must rest.
    pub fn rest_after(&mut self, bytes: u64) -> Duration {
        self.rest_at(Instant::now(), bytes)
    }

    fn rest_at(&mut self, now: Instant, bytes: u64) -> Duration {
        let before = self.done_bytes;
        self.done_bytes += bytes;
        if let Some((total_bytes, report)) = &self.progress {
            // The total is an estimate, so only the end of the work is 100 %.
            let percent = |bytes: u64| (100 * bytes / (*total_bytes).max(1)).min(99);
            if percent(self.done_bytes) > percent(before) {
                report(percent(self.done_bytes));
            }
        }
        let seconds = (bytes as f64 / self.bytes_per_second).min(REST_MAX.as_secs_f64());
        let earliest = now.checked_sub(CREDIT_MAX).unwrap_or(now);
        self.due = self.due.max(earliest) + Duration::from_secs_f64(seconds);
        self.due.saturating_duration_since(now)
    }
}

/// A journal whose entries and checkpoints arrive no faster than a pace.
pub struct RateLimitedReadJournal {
    journal: Arc<dyn ReadJournal>,
    pace: Arc<Mutex<WorkPace>>,
}

impl RateLimitedReadJournal {
    pub fn new(journal: Arc<dyn ReadJournal>, pace: WorkPace) -> RateLimitedReadJournal {
        RateLimitedReadJournal {
            journal,
            pace: Arc::new(Mutex::new(pace)),
        }
    }
}

#[async_trait]
impl ReadJournal for RateLimitedReadJournal {
    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        let pace = self.pace.clone();
        let runs = self.journal.tail(from).await?.then(move |run| {
            let entries = run.iter().flat_map(|run| &run.entries);
            let bytes: usize = entries.map(|entry| entry.payload.len()).sum();
            let rest = pace.lock().rest_after(bytes as u64);
            async move {
                sleep(rest).await;
                run
            }
        });
        Ok(runs.boxed())
    }

    async fn check_tail(&self) -> Result<CheckedTail, Error> {
        self.journal.check_tail().await
    }

    async fn describe(&self) -> Result<JournalDescription, Error> {
        self.journal.describe().await
    }

    fn read_checkpoint(&self, id: JournalId) -> Arc<dyn ReadJournal> {
        Arc::new(RateLimitedReadJournal {
            journal: self.journal.read_checkpoint(id),
            pace: self.pace.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_keeps_its_rate_also_after_a_stall() {
        let mut pace = WorkPace::new(1000.0);
        let began = pace.due + Duration::from_secs(60);
        let mut now = began;
        for _ in 0..80 {
            now += pace.rest_at(now, 125);
        }
        assert_eq!(now - began, Duration::from_secs(10) - CREDIT_MAX);
    }

    #[test]
    fn the_largest_database_is_read_between_two_compactions() {
        assert_eq!(pass_seconds(1_000_000_000).round(), 25.0);
        assert_eq!(pass_seconds(8 << 30).round(), 150.0);
    }
}
