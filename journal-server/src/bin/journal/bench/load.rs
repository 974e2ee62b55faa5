//! Generates load for any target, in a closed or an open loop.
//!
//! The generator shares the machine with what it measures, so it must be cheap. It uses single-threaded runtimes and
//! one histogram per load. A closed loop has one task per appender, and an open loop has one task per entry.

use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::cpu;
use super::report::{Latencies, Load};

/// A system that stores values and acknowledges each.
pub trait Target: Send + Sync + 'static {
    /// Stores one value. `worker` identifies the appender, for targets that spread appenders over connections.
    fn put(&self, worker: usize, number: u64) -> impl Future<Output = Result<(), FailedCall>> + Send;
}

/// A failed call.
pub struct FailedCall {
    /// Whether it certainly had no effect.
    pub had_no_effect: bool,
    pub why: String,
}

/// Length of the warm-up and of the measurement.
#[derive(Debug, Clone, Copy)]
pub struct Times {
    pub warm_up: Duration,
    pub duration: Duration,
}

/// The parameters of a load.
pub struct Plan {
    pub entry_bytes: usize,
    pub times: Times,
    pub server_pids: Vec<u32>,
}

/// How long to wait for outstanding answers after the measurement has ended. Entries without an answer by then count as
/// unknown.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit on entries in flight in an open loop. Above the limit, entries wait in the generator, and their latency still
/// counts from when they were due.
const IN_FLIGHT_MAX: usize = 100_000;
/// The shortest sleep of the pacer, the thread that announces which entries are due. Entries that become due meanwhile
/// are sent together, and their latency counts from when they were due. Without this minimum, the pacer would wake up
/// once per entry, tens of thousands of times a second, and take much of a core from the system under test.
const PACER_SLEEP_MIN: Duration = Duration::from_micros(200);
/// How long an appender waits after a failure, because its loop would otherwise spin while the target refuses every
/// call at once.
const AFTER_FAILURE: Duration = Duration::from_millis(5);

/// Closed loop: `appenders` tasks, each of which waits for its answer before it sends the next entry.
pub async fn closed<T: Target>(target: Arc<T>, appenders: usize, plan: &Plan) -> Load {
    let counters = Arc::new(Counters::default());
    let workers: Vec<_> = (0..appenders)
        .map(|worker| {
            let (target, counters) = (target.clone(), counters.clone());
            tokio::spawn(async move {
                let mut number = worker as u64;
                let mut before = Instant::now();
                while !counters.over.load(Ordering::Relaxed) {
                    let outcome = target.put(worker, number).await;
                    let now = Instant::now();
                    let failed = outcome.is_err();
                    counters.count(now - before, outcome);
                    number += appenders as u64;
                    before = now;
                    if failed {
                        tokio::time::sleep(AFTER_FAILURE).await;
                        before = Instant::now();
                    }
                }
            })
        })
        .collect();
    let window = counters.watch(plan).await;
    let last = tokio::time::timeout(ANSWER_TIMEOUT, futures::future::join_all(workers)).await;
    if last.is_err() {
        counters.fail(FailedCall { had_no_effect: false, why: "no answer within the timeout".into() });
    }
    counters.load("closed", Some(appenders), None, plan, window)
}

/// Open loop: `rate` entries are due per second, whether or not earlier ones were answered. Latency counts
/// from the time at which an entry was due, so that a stall counts for all entries due during it (no
/// coordinated omission).
pub async fn open<T: Target>(target: Arc<T>, rate: u64, plan: &Plan) -> Load {
    let counters = Arc::new(Counters::default());
    // The pacer thread sends the numbers of due entries through this queue. A full queue delays the pacer, but does not
    // hide the delay, because latency counts from the due time. So a short queue suffices.
    let (due, mut due_numbers) = mpsc::channel::<Range<u64>>(64);
    let pace = Pace { begun: Instant::now(), every: Duration::from_nanos(1_000_000_000 / rate.max(1)) };
    let pacer = {
        let counters = counters.clone();
        std::thread::spawn(move || pace.run(&counters.over, &due))
    };
    let sending = {
        let counters = counters.clone();
        tokio::spawn(async move {
            let in_flight = Arc::new(AtomicUsize::new(0));
            while let Some(numbers) = due_numbers.recv().await {
                for number in numbers {
                    while in_flight.load(Ordering::Relaxed) >= IN_FLIGHT_MAX {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                    in_flight.fetch_add(1, Ordering::Relaxed);
                    let due = pace.due(number);
                    let (target, counters, in_flight) = (target.clone(), counters.clone(), in_flight.clone());
                    tokio::spawn(async move {
                        let outcome = target.put(number as usize, number).await;
                        counters.count(due.elapsed(), outcome);
                        in_flight.fetch_sub(1, Ordering::Relaxed);
                    });
                }
            }
            let deadline = Instant::now() + ANSWER_TIMEOUT;
            while in_flight.load(Ordering::Relaxed) > 0 && Instant::now() < deadline {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            in_flight.load(Ordering::Relaxed)
        })
    };
    let window = counters.watch(plan).await;
    let unanswered = sending.await.unwrap_or(0);
    for _ in 0..unanswered {
        counters.fail(FailedCall { had_no_effect: false, why: "no answer within the timeout".into() });
    }
    let _ = pacer.join();
    counters.load("open", None, Some(rate), plan, window)
}

/// The schedule of an open loop.
#[derive(Debug, Clone, Copy)]
struct Pace {
    begun: Instant,
    every: Duration,
}

impl Pace {
    fn due(&self, number: u64) -> Instant {
        self.begun + Duration::from_nanos((self.every.as_nanos() as u64).saturating_mul(number))
    }

    /// Sends the numbers of due entries. It runs on its own thread, because timers of the runtime round to
    /// milliseconds.
    fn run(&self, over: &AtomicBool, due: &mpsc::Sender<Range<u64>>) {
        let mut next = 0;
        while !over.load(Ordering::Relaxed) {
            let intervals = self.begun.elapsed().as_nanos() / self.every.as_nanos().max(1);
            let upto = u64::try_from(intervals).unwrap_or(u64::MAX) + 1;
            if upto <= next {
                let rest = self.due(next).saturating_duration_since(Instant::now());
                std::thread::sleep(rest.max(PACER_SLEEP_MIN));
                continue;
            }
            if due.blocking_send(next..upto).is_err() {
                return;
            }
            next = upto;
        }
    }
}

/// Counts outcomes between the end of the warm-up and the end of the measurement.
#[derive(Default)]
struct Counters {
    measuring: AtomicBool,
    over: AtomicBool,
    latencies: Mutex<Option<Latencies>>,
    rejected: AtomicU64,
    unknown: AtomicU64,
    first_failure: Mutex<Option<String>>,
}

/// The measured interval, and the CPU seconds spent in it.
struct Window {
    length: Duration,
    client_cpu: f64,
    server_cpu: f64,
}

impl Counters {
    fn count(&self, latency: Duration, outcome: Result<(), FailedCall>) {
        if !self.measuring.load(Ordering::Relaxed) {
            return;
        }
        match outcome {
            Ok(()) => {
                if let Some(latencies) = self.latencies.lock().as_mut() {
                    latencies.record(latency);
                }
            }
            Err(failed) => self.fail(failed),
        }
    }

    fn fail(&self, failed: FailedCall) {
        let count = if failed.had_no_effect { &self.rejected } else { &self.unknown };
        count.fetch_add(1, Ordering::Relaxed);
        self.first_failure.lock().get_or_insert(failed.why);
    }

    /// Sleeps through the warm-up, counts outcomes for the planned duration, and then tells the load to stop. Entries
    /// answered later are not counted.
    async fn watch(&self, plan: &Plan) -> Window {
        tokio::time::sleep(plan.times.warm_up).await;
        *self.latencies.lock() = Some(Latencies::new());
        let (client, servers) = (own_cpu(), cpu::seconds_of_all(&plan.server_pids));
        let begun = Instant::now();
        self.measuring.store(true, Ordering::Relaxed);
        tokio::time::sleep(plan.times.duration).await;
        self.measuring.store(false, Ordering::Relaxed);
        let length = begun.elapsed();
        let window = Window {
            length,
            client_cpu: own_cpu() - client,
            server_cpu: cpu::seconds_of_all(&plan.server_pids) - servers,
        };
        self.over.store(true, Ordering::Relaxed);
        window
    }

    fn load(&self, kind: &str, appenders: Option<usize>, rate: Option<u64>, plan: &Plan, window: Window) -> Load {
        let latency = self.latencies.lock().take().unwrap_or_else(Latencies::new).over(window.length);
        let per_answer = |seconds: f64| (seconds * 1e7 / latency.count.max(1) as f64).round() / 10.0;
        Load {
            kind: kind.into(),
            appenders,
            rate,
            entry_bytes: plan.entry_bytes,
            latency,
            rejected: self.rejected.load(Ordering::Relaxed),
            unknown: self.unknown.load(Ordering::Relaxed),
            client_cpu_us: per_answer(window.client_cpu),
            server_cpu_us: (!plan.server_pids.is_empty()).then(|| per_answer(window.server_cpu)),
            tail_lag: None,
            first_failure: self.first_failure.lock().take(),
        }
    }
}

fn own_cpu() -> f64 {
    cpu::seconds_of(std::process::id()).unwrap_or(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Sleeper(Duration);

    impl Target for Sleeper {
        async fn put(&self, _: usize, _: u64) -> Result<(), FailedCall> {
            tokio::time::sleep(self.0).await;
            Ok(())
        }
    }

    /// A target that answers nothing during one stall, and otherwise answers at once.
    struct Stalls {
        from: Instant,
        stall: Duration,
    }

    impl Target for Stalls {
        async fn put(&self, _: usize, _: u64) -> Result<(), FailedCall> {
            tokio::time::sleep(self.stall.saturating_sub(self.from.elapsed())).await;
            Ok(())
        }
    }

    struct Refuses;

    impl Target for Refuses {
        async fn put(&self, _: usize, number: u64) -> Result<(), FailedCall> {
            Err(FailedCall { had_no_effect: number.is_multiple_of(2), why: "no".into() })
        }
    }

    fn plan(warm_up: u64, duration: u64) -> Plan {
        let times = Times { warm_up: Duration::from_millis(warm_up), duration: Duration::from_millis(duration) };
        Plan { entry_bytes: 1, times, server_pids: Vec::new() }
    }

    #[tokio::test]
    async fn a_closed_loop_has_one_entry_in_flight_per_appender() {
        let load = closed(Arc::new(Sleeper(Duration::from_millis(10))), 20, &plan(50, 400)).await;
        // 20 appenders with 10 to 12 ms per entry: about 1,800 per second.
        assert!((900.0..2_100.0).contains(&load.latency.per_second), "{load:?}");
        assert!(load.latency.p50_us >= 9_900.0, "{load:?}");
    }

    #[tokio::test]
    async fn an_open_loop_keeps_its_rate() {
        let load = open(Arc::new(Sleeper(Duration::from_millis(20))), 1_000, &plan(100, 500)).await;
        assert!((900.0..1_100.0).contains(&load.latency.per_second), "{load:?}");
    }

    #[tokio::test]
    async fn a_stall_counts_for_all_entries_due_during_it() {
        let stall = Duration::from_millis(300);
        let target = Stalls { from: Instant::now(), stall };
        let load = open(Arc::new(target), 1_000, &plan(0, 600)).await;
        // Half of the entries were due during the stall. The earliest of these waited for almost the whole stall, so
        // p99 is high. The other half did not wait, so the median is low.
        assert!(load.latency.p99_us > 250_000.0, "{load:?}");
        assert!(load.latency.p50_us < 200_000.0, "{load:?}");
    }

    #[tokio::test]
    async fn rejected_and_unknown_entries_are_counted_separately() {
        let load = open(Arc::new(Refuses), 500, &plan(0, 200)).await;
        assert_eq!(load.latency.count, 0);
        assert!(load.rejected > 20 && load.unknown > 20, "{load:?}");
        assert_eq!(load.first_failure.as_deref(), Some("no"));
    }
}
