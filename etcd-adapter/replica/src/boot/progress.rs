//! The progress of an adapter's start: its present step, the rate, and what is left. A start may
//! take long, and no client is served meanwhile. The log, `/readyz` and `/metrics` all take the
//! progress from here.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use journal_service::stderr;
use parking_lot::Mutex;
use proto::{Position, Trouble};
use tokio::time::{Instant, timeout};

use crate::apply::{Applier, SharedApplyStatus};
use crate::metrics::AdapterMetrics;
use crate::process::progress_bar::{self, TerminalProgressBar, UPDATE_EVERY, write_left};
use crate::record::JournalForked;

/// Interval between two progress lines in the log.
const LOG_EVERY: Duration = Duration::from_secs(5);

/// The step that a start is in.
#[derive(Default)]
pub struct BootProgress(Mutex<BootStep>);

#[derive(Clone, Default)]
pub enum BootStep {
    /// Finding the journal and the state to start from.
    #[default]
    Finding,
    /// The journal does not answer, for this reason.
    Waiting(String),
    /// The adapter cannot continue its cluster, for this reason.
    Refused(String),
    /// The journal has another branch than this adapter has served.
    Forked(JournalForked),
    /// Reading the store that an earlier process left. The string says where the store is.
    Reading(String),
    Loading(Arc<CheckpointLoadProgress>),
    Replaying(Arc<ReplayProgress>),
    /// A learner, or a member that joins, waits for its node.
    CatchingUp,
}

impl BootProgress {
    pub fn step(&self) -> BootStep {
        self.0.lock().clone()
    }

    pub fn enter(&self, step: BootStep) {
        *self.0.lock() = step;
    }

    /// Enters `step`, and runs `work` to its end. Meanwhile logs the progress, or draws a progress
    /// bar if the log goes to a terminal.
    pub async fn follow<T>(&self, step: BootStep, work: impl Future<Output = T>) -> T {
        self.enter(step);
        let mut work = pin!(work);
        let mut bar = stderr::terminal().map(TerminalProgressBar);
        let every = if bar.is_some() {
            UPDATE_EVERY
        } else {
            LOG_EVERY
        };
        loop {
            match (timeout(every, &mut work).await, &mut bar) {
                (Ok(ended), _) => return ended,
                (Err(_), Some(bar)) => bar.draw(&self.step().drawn()),
                (Err(_), None) => tracing::info!("{}", self.step()),
            }
        }
    }
}

impl BootStep {
    /// This step as a line of a progress bar.
    fn drawn(&self) -> progress_bar::ProgressLine {
        let without_progress = |step| progress_bar::ProgressLine {
            step,
            done: 0,
            total: 0,
            took: Duration::ZERO,
            unit: ("", 1),
        };
        match self {
            BootStep::Finding => without_progress("finding the journal and the store"),
            BootStep::Waiting(_) | BootStep::Refused(_) | BootStep::Forked(_) => {
                without_progress("waiting for the journal")
            }
            BootStep::CatchingUp => without_progress("waiting for the node"),
            BootStep::Reading(_) => without_progress("reading the store"),
            BootStep::Loading(it) => progress_bar::ProgressLine {
                step: "loading the checkpoint",
                done: it.loaded(),
                total: it.bytes,
                took: it.took(),
                unit: ("MB", 1_000_000),
            },
            BootStep::Replaying(it) => {
                let done = it.applied().0 - it.from.0;
                progress_bar::ProgressLine {
                    step: "replaying the journal",
                    done,
                    total: done + it.left(),
                    took: it.took(),
                    unit: ("entries", 1),
                }
            }
        }
    }

    /// The trouble (the name of a condition, for operators) that an adapter reports while it is in
    /// this step.
    pub fn trouble(&self) -> Trouble {
        match self {
            BootStep::Waiting(_) => Trouble::NO_JOURNAL,
            BootStep::Refused(_) => Trouble::CANNOT_CONTINUE,
            BootStep::Forked(_) => Trouble::FORKED,
            BootStep::Replaying(replay) if replay.is_disputed() => Trouble::DISAGREES,
            _ => Trouble::STARTING,
        }
    }
}

impl fmt::Display for BootStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BootStep::Finding => write!(f, "finding the journal and the store"),
            BootStep::Waiting(why) => write!(f, "waiting for the journal: {why}"),
            BootStep::Refused(why) => f.write_str(why),
            BootStep::Forked(fork) => f.write_str(&fork.advice()),
            BootStep::Reading(place) => write!(f, "reading the store in {place}"),
            BootStep::Loading(loading) => loading.fmt(f),
            BootStep::Replaying(replay) => replay.fmt(f),
            BootStep::CatchingUp => f.write_str(
                "waiting until this new member's node has caught up through its peer URL",
            ),
        }
    }
}

/// A checkpoint that is being loaded.
pub struct CheckpointLoadProgress {
    position: Position,
    began: Instant,
    /// Total size of the checkpoint's pieces.
    pub bytes: u64,
    /// Bytes that are loaded so far.
    loaded: AtomicU64,
    rows: AtomicU64,
}

impl CheckpointLoadProgress {
    /// `position` and `bytes` come from the checkpoint's registration.
    pub fn new(position: Position, bytes: u64) -> CheckpointLoadProgress {
        CheckpointLoadProgress {
            position,
            began: Instant::now(),
            bytes,
            loaded: AtomicU64::new(0),
            rows: AtomicU64::new(0),
        }
    }

    /// Adds `bytes` to the loaded bytes, and sets the total of loaded rows.
    pub fn advance(&self, bytes: usize, rows: u64) {
        self.loaded.fetch_add(bytes as u64, Ordering::Relaxed);
        self.rows.store(rows, Ordering::Relaxed);
    }

    pub fn loaded(&self) -> u64 {
        self.loaded.load(Ordering::Relaxed)
    }

    pub fn rows(&self) -> u64 {
        self.rows.load(Ordering::Relaxed)
    }

    pub fn took(&self) -> Duration {
        self.began.elapsed()
    }
}

impl fmt::Display for CheckpointLoadProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CheckpointLoadProgress {
            position, bytes, ..
        } = self;
        let loaded = self.loaded();
        let rows = self.rows();
        let took = self.took().as_secs_f64().max(0.001);
        let mb = |bytes: u64| bytes as f64 / 1e6;
        write!(
            f,
            "loading the checkpoint at {position}: {:.0} of {:.0} MB, row {rows}",
            mb(loaded),
            mb(*bytes)
        )?;
        write!(f, ", {:.0} MB/s", mb(loaded) / took)?;
        write_left(f, took, loaded, bytes.saturating_sub(loaded))
    }
}

/// A replay of the journal.
pub struct ReplayProgress {
    from: Position,
    target: Position,
    began: Instant,
    apply_status: SharedApplyStatus,
    metrics: Arc<AdapterMetrics>,
    /// Number of entries that this process had applied before this replay began.
    before: u64,
}

impl ReplayProgress {
    pub fn new(applier: &Applier, target: Position) -> ReplayProgress {
        let apply_status = applier.apply_status.clone();
        let metrics = applier.metrics.clone();
        let from = apply_status.lock().applied;
        let before = metrics.entries.get();
        ReplayProgress {
            from,
            target,
            began: Instant::now(),
            apply_status,
            metrics,
            before,
        }
    }

    pub fn applied(&self) -> Position {
        self.apply_status.lock().applied
    }

    pub fn target(&self) -> Position {
        self.target
    }

    /// Entries that this process has applied.
    pub fn entries(&self) -> u64 {
        self.metrics.entries.get()
    }

    /// Entries that this replay has applied.
    pub fn replayed(&self) -> u64 {
        self.entries() - self.before
    }

    pub fn took(&self) -> Duration {
        self.began.elapsed()
    }

    /// Whether the replayed state differs from the state that adapters had when they first applied
    /// these entries.
    pub fn is_disputed(&self) -> bool {
        self.apply_status.lock().dispute.is_some()
    }

    pub fn left(&self) -> u64 {
        self.target.0.saturating_sub(self.applied().0)
    }
}

impl fmt::Display for ReplayProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dispute = self.apply_status.lock().dispute;
        if let Some(dispute) = dispute.filter(|_| self.left() == 0) {
            return write!(f, "{dispute}; see --accept-replay={}", dispute.differs);
        }
        let applied = self.applied();
        let target = self.target;
        let took = self.took().as_secs_f64().max(0.001);
        let rate = self.replayed() as f64 / took;
        write!(
            f,
            "replaying the journal: at {applied} of {target}, {rate:.0} entries/s"
        )?;
        write_left(f, took, applied.0 - self.from.0, self.left())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn progress_of_a_load_has_rate_and_remaining_time() {
        let progress = BootProgress::default();
        assert_eq!(
            progress.step().to_string(),
            "finding the journal and the store"
        );
        let loading = Arc::new(CheckpointLoadProgress::new(Position(4711), 900_000_000));
        let work = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            loading.advance(300_000_000, 1000);
            progress.step().to_string()
        };
        let shown = progress
            .follow(BootStep::Loading(loading.clone()), work)
            .await;
        let expected =
            "loading the checkpoint at 4711: 300 of 900 MB, row 1000, 150 MB/s, about 4 s left";
        assert_eq!(shown, expected);
    }
}
