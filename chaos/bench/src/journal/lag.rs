//! Measures the time between an entry's acknowledgement and its arrival at a tail reader on another
//! node.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use etcd_load::{Latency, histogram, latency};
use futures::StreamExt;
use hdrhistogram::Histogram;
use journal_client::{Cluster, ReadJournal};
use parking_lot::Mutex;
use proto::{JournalId, Position};

/// Matches acknowledgements with arrivals, in whatever order they come.
#[derive(Default)]
pub struct Lag(Mutex<Pairs>);

#[derive(Default)]
struct Pairs {
    /// Positions for which only one of the two events, acknowledgement or arrival, was seen so far.
    /// The value is the time of that event, and whether it was the acknowledgement.
    unmatched: HashMap<Position, (Instant, bool)>,
    latencies: Option<Histogram<u64>>,
}

impl Lag {
    pub fn answered(&self, position: Position, at: Instant) {
        self.pair(position, at, true);
    }

    pub fn seen(&self, position: Position, at: Instant) {
        self.pair(position, at, false);
    }

    /// Summarises the latencies since the last call.
    pub fn take(&self) -> Latency {
        let mut pairs = self.0.lock();
        pairs.unmatched.clear();
        latency(&pairs.latencies.take().unwrap_or_else(histogram))
    }

    /// Notes one event for the position: its acknowledgement if `answer` is true, otherwise its
    /// arrival at the reader. Once both are known, records the lag. An entry that arrives before
    /// its acknowledgement has zero lag.
    fn pair(&self, position: Position, at: Instant, answer: bool) {
        let mut pairs = self.0.lock();
        let Some((other, other_is_answer)) = pairs.unmatched.remove(&position) else {
            pairs.unmatched.insert(position, (at, answer));
            return;
        };
        if other_is_answer == answer {
            return;
        }
        let (answered, seen) = if answer { (at, other) } else { (other, at) };
        let lag = seen.saturating_duration_since(answered);
        pairs
            .latencies
            .get_or_insert_with(histogram)
            .saturating_record(lag.as_micros() as u64);
    }
}

/// A tail reader with its own thread and connections. Dropping it stops it.
pub struct Reader {
    stop: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<anyhow::Result<()>>>,
}

impl Reader {
    /// Starts to read at the journal's current tail. Returns when the stream is open.
    pub fn start(
        connect: impl FnOnce() -> anyhow::Result<Cluster> + Send + 'static,
        id: JournalId,
        lag: Arc<Lag>,
    ) -> anyhow::Result<Reader> {
        let stop = Arc::new(AtomicBool::new(false));
        let (ready, is_ready) = std::sync::mpsc::channel();
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime.block_on(async {
                let journal = connect()?.journal_with_id(id);
                let from = journal.check_tail().await?.tail;
                let mut tail = journal.tail(from).await.context("cannot read the tail")?;
                let _ = ready.send(());
                while !stopped.load(Ordering::Relaxed) {
                    let Ok(run) =
                        tokio::time::timeout(Duration::from_millis(100), tail.next()).await
                    else {
                        continue;
                    };
                    let now = Instant::now();
                    let run = run.context("the tail stream ended")??;
                    run.entries
                        .iter()
                        .for_each(|entry| lag.seen(entry.position, now));
                }
                Ok(())
            })
        });
        // `recv` fails if the thread ended before it was ready. Ignore that here, because
        // `Reader::stop` returns the thread's error.
        let _ = is_ready.recv();
        Ok(Reader {
            stop,
            thread: Some(thread),
        })
    }

    pub fn stop(mut self) -> anyhow::Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        match self.thread.take().map(std::thread::JoinHandle::join) {
            Some(Ok(done)) => done.context("the tail reader failed"),
            Some(Err(_)) => anyhow::bail!("the tail reader panicked"),
            None => Ok(()),
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_counts_from_the_answer_and_is_never_negative() {
        let lag = Lag::default();
        let begun = Instant::now();
        let at = |ms| begun + Duration::from_millis(ms);
        lag.answered(Position(1), at(10));
        lag.seen(Position(1), at(13));
        lag.seen(Position(2), at(20));
        lag.answered(Position(2), at(25));
        lag.answered(Position(3), at(30));
        let figures = lag.take();
        assert_eq!(figures.count, 2, "one entry was never read");
        assert!((2_990..3_010).contains(&figures.max_us), "{figures:?}");
        assert_eq!(figures.p50_us, 0);
    }
}
