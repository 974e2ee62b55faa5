//! Generates load for any target, in a closed loop.
//!
//! The generator shares the machine with what it measures, so it must be cheap. It uses
//! a single-threaded runtime, one histogram per load, and one task per appender.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use etcd_load::{Latency, histogram, latency};
use hdrhistogram::Histogram;
use parking_lot::Mutex;

/// A system that stores values and acknowledges each.
pub trait Target: Send + Sync + 'static {
    /// Stores one value. `worker` identifies the appender, for targets that spread appenders over
    /// connections.
    fn put(&self, worker: usize) -> impl Future<Output = Result<(), String>> + Send;
}

/// The parameters of a load.
pub struct Plan {
    pub warm_up: Duration,
    pub duration: Duration,
    /// The processes whose CPU time is counted.
    pub server_pids: Vec<u32>,
}

/// The result of one load.
#[derive(Debug)]
pub struct Load {
    pub per_second: f64,
    pub latency: Latency,
    pub failed: u64,
    pub first_failure: Option<String>,
    /// CPU microseconds that this process used per answer.
    client_cpu_us: f64,
    /// CPU microseconds that the servers used per answer.
    server_cpu_us: f64,
}

impl Load {
    pub fn line(&self) -> String {
        let Load {
            per_second,
            failed,
            client_cpu_us,
            server_cpu_us,
            ..
        } = self;
        let cpu = format!(
            "CPU time per answer: client {client_cpu_us:.1} µs, servers {server_cpu_us:.1} µs"
        );
        format!(
            "{per_second:.0}/s   {}   failed {failed}   {cpu}",
            self.latency.line()
        )
    }
}

/// How long to wait for outstanding answers after the measurement has ended. Entries without an
/// answer by then count as failed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an appender waits after a failure, because its loop would otherwise spin while the
/// target refuses every call at once.
const AFTER_FAILURE: Duration = Duration::from_millis(5);

/// Closed loop: `appenders` tasks, each of which waits for its answer before it sends the next
/// entry.
pub async fn closed<T: Target>(target: Arc<T>, appenders: usize, plan: &Plan) -> Load {
    let counters = Arc::new(Counters::default());
    let workers: Vec<_> = (0..appenders)
        .map(|worker| {
            let target = target.clone();
            let counters = counters.clone();
            tokio::spawn(async move {
                let mut before = Instant::now();
                while !counters.over.load(Ordering::Relaxed) {
                    let outcome = target.put(worker).await;
                    let now = Instant::now();
                    let failed = outcome.is_err();
                    counters.count(now - before, outcome);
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
        counters.fail("no answer within the timeout".into());
    }
    counters.load(window)
}

/// Counts outcomes between the end of the warm-up and the end of the measurement.
#[derive(Default)]
struct Counters {
    measuring: AtomicBool,
    over: AtomicBool,
    latencies: Mutex<Option<Histogram<u64>>>,
    failed: AtomicU64,
    first_failure: Mutex<Option<String>>,
}

/// The measured interval, and the CPU seconds spent in it.
struct Window {
    length: Duration,
    client_cpu: f64,
    server_cpu: f64,
}

impl Counters {
    fn count(&self, latency: Duration, outcome: Result<(), String>) {
        if !self.measuring.load(Ordering::Relaxed) {
            return;
        }
        match outcome {
            Ok(()) => {
                if let Some(latencies) = self.latencies.lock().as_mut() {
                    latencies.saturating_record(latency.as_micros() as u64);
                }
            }
            Err(failed) => self.fail(failed),
        }
    }

    fn fail(&self, why: String) {
        self.failed.fetch_add(1, Ordering::Relaxed);
        self.first_failure.lock().get_or_insert(why);
    }

    /// Sleeps through the warm-up, counts outcomes for the planned duration, and then tells the
    /// load to stop. Entries answered later are not counted.
    async fn watch(&self, plan: &Plan) -> Window {
        tokio::time::sleep(plan.warm_up).await;
        *self.latencies.lock() = Some(histogram());
        let client = cpu_seconds(&[std::process::id()]);
        let servers = cpu_seconds(&plan.server_pids);
        let begun = Instant::now();
        self.measuring.store(true, Ordering::Relaxed);
        tokio::time::sleep(plan.duration).await;
        self.measuring.store(false, Ordering::Relaxed);
        let length = begun.elapsed();
        let window = Window {
            length,
            client_cpu: cpu_seconds(&[std::process::id()]) - client,
            server_cpu: cpu_seconds(&plan.server_pids) - servers,
        };
        self.over.store(true, Ordering::Relaxed);
        window
    }

    fn load(&self, window: Window) -> Load {
        let latency = latency(&self.latencies.lock().take().unwrap_or_else(histogram));
        let per_answer = |seconds: f64| seconds * 1e6 / latency.count.max(1) as f64;
        Load {
            per_second: latency.count as f64 / window.length.as_secs_f64(),
            latency,
            failed: self.failed.load(Ordering::Relaxed),
            first_failure: self.first_failure.lock().take(),
            client_cpu_us: per_answer(window.client_cpu),
            server_cpu_us: per_answer(window.server_cpu),
        }
    }
}

/// Total CPU time of these processes. A process that has ended counts as zero.
fn cpu_seconds(pids: &[u32]) -> f64 {
    pids.iter()
        .map(|pid| etcd_load::cpu_seconds(*pid).unwrap_or(0.0))
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A target that takes this long for each answer, or refuses every call.
    struct Answers(Option<Duration>);

    impl Target for Answers {
        async fn put(&self, _: usize) -> Result<(), String> {
            tokio::time::sleep(self.0.ok_or("no")?).await;
            Ok(())
        }
    }

    const PLAN: Plan = Plan {
        warm_up: Duration::ZERO,
        duration: Duration::from_secs(1),
        server_pids: Vec::new(),
    };

    #[tokio::test(start_paused = true)]
    async fn a_closed_loop_has_one_entry_in_flight_per_appender() {
        let load = closed(
            Arc::new(Answers(Some(Duration::from_millis(300)))),
            20,
            &PLAN,
        )
        .await;
        assert_eq!((load.latency.count, load.failed), (3 * 20, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn failures_are_not_counted_as_answers() {
        let load = closed(Arc::new(Answers(None)), 1, &PLAN).await;
        assert_eq!(
            (load.latency.count, load.first_failure.as_deref()),
            (0, Some("no"))
        );
    }
}
