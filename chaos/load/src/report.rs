//! The results of a run: counters while it runs, and the report afterwards.

use std::fs;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::Serialize;

use super::plan::LoadPlan;
use super::profile::{KINDS, Kind};

/// Counts answers between the end of the warm-up and the end of the run.
pub struct Counters {
    from: Instant,
    upto: Instant,
    kinds: Vec<Histogram<u64>>,
    failed: u64,
    first_failure: Option<String>,
    /// The number of answers in each second of the run.
    seconds: Vec<u64>,
    events: u64,
    messages: u64,
    event_latencies: Histogram<u64>,
    /// Time from a put's answer to its event; 0 if the event came first.
    event_lags: Histogram<u64>,
    cpu: Option<Cpu>,
    pids: Vec<u32>,
}

struct Cpu {
    client: f64,
    servers: Vec<f64>,
}

/// The results of a run.
#[derive(Debug, Clone, Serialize)]
pub struct Outcome {
    pub endpoints: Vec<String>,
    pub profile: String,
    pub clients: usize,
    pub rate: Option<u64>,
    pub seconds: f64,
    pub answers: u64,
    pub per_second: f64,
    pub all: Latency,
    pub kinds: Vec<(&'static str, Latency)>,
    pub failed: u64,
    pub first_failure: Option<String>,
    pub client_cpu_us: f64,
    pub server_cpu_us: Option<f64>,
    /// Server CPU time per answer for each of [`LoadPlan::server_pids`], in that order.
    pub each_server_cpu_us: Vec<f64>,
    pub events_per_second: Option<f64>,
    pub server_cpu_us_per_event: Option<f64>,
    pub event_latency: Option<Latency>,
    pub event_lag: Option<Latency>,
    pub each_second: Vec<u64>,
}

/// Latency percentiles, in microseconds.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Latency {
    pub count: u64,
    pub p50_us: u64,
    pub p99_us: u64,
    pub p999_us: u64,
    pub max_us: u64,
}

impl Latency {
    pub fn line(&self) -> String {
        let [p50, p99, p999, max] = [self.p50_us, self.p99_us, self.p999_us, self.max_us].map(time);
        format!("p50 {p50}   p99 {p99}   p99.9 {p999}   max {max}")
    }
}

/// The CPU time that the living threads of a process have used, in seconds, with nanosecond
/// resolution. The kernel's total for the process is only sampled: a thread that runs at a timer
/// tick is charged for the whole tick. That total is too high if threads wake briefly at each tick,
/// so this function adds up the exact times of the threads.
pub fn cpu_seconds(pid: u32) -> Option<f64> {
    let mut nanoseconds = 0u64;
    for task in fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten() {
        // The thread may have ended since it was listed.
        let Ok(schedstat) = fs::read_to_string(task.path().join("schedstat")) else {
            continue;
        };
        nanoseconds += schedstat
            .split_ascii_whitespace()
            .next()?
            .parse::<u64>()
            .ok()?;
    }
    Some(nanoseconds as f64 / 1e9)
}

/// An empty histogram of microseconds.
pub fn histogram() -> Histogram<u64> {
    // From a microsecond to a minute, with a resolution of 0.1 %.
    Histogram::new_with_bounds(1, 60_000_000, 3).expect("the bounds are in order")
}

pub fn latency(histogram: &Histogram<u64>) -> Latency {
    Latency {
        count: histogram.len(),
        p50_us: histogram.value_at_quantile(0.5),
        p99_us: histogram.value_at_quantile(0.99),
        p999_us: histogram.value_at_quantile(0.999),
        max_us: histogram.max(),
    }
}

impl Counters {
    pub fn new(plan: &LoadPlan, from: Instant, upto: Instant) -> Counters {
        Counters {
            from,
            upto,
            kinds: KINDS.iter().map(|_| histogram()).collect(),
            failed: 0,
            first_failure: None,
            seconds: vec![0; upto.duration_since(from).as_secs() as usize + 1],
            events: 0,
            messages: 0,
            event_latencies: histogram(),
            event_lags: histogram(),
            cpu: None,
            pids: plan.server_pids.clone(),
        }
    }

    /// The first call after the warm-up records the CPU times from which the measurement starts;
    /// other calls do nothing. Call it often, so that the times are recorded soon after the warm-up
    /// ends.
    pub fn tick(&mut self, now: Instant) {
        if self.cpu.is_none() && now >= self.from {
            self.cpu = Some(self.cpu_now());
        }
    }

    fn cpu_now(&self) -> Cpu {
        let of = |pid: &u32| cpu_seconds(*pid).unwrap_or(0.0);
        Cpu {
            client: of(&std::process::id()),
            servers: self.pids.iter().map(of).collect(),
        }
    }

    fn counts(&self, now: Instant) -> bool {
        now >= self.from && now < self.upto
    }

    pub fn count(&mut self, kind: Kind, now: Instant, latency: Duration, failure: Option<String>) {
        if !self.counts(now) {
            return;
        }
        if let Some(why) = failure {
            self.failed += 1;
            self.first_failure.get_or_insert(why);
            return;
        }
        self.kinds[kind as usize].saturating_record(latency.as_micros() as u64);
        if let Some(second) = self
            .seconds
            .get_mut(now.duration_since(self.from).as_secs() as usize)
        {
            *second += 1;
        }
    }

    /// Counts the events of one watch message. Returns whether the caller should decode the message
    /// to measure latencies.
    pub fn take_events(&mut self, events: u64, now: Instant, sample_every: u64) -> bool {
        if !self.counts(now) || events == 0 {
            return false;
        }
        self.events += events;
        self.messages += 1;
        self.messages.is_multiple_of(sample_every)
    }

    /// Records two delays of an event: since its put was sent, and since its put was answered.
    pub fn event_latency(&mut self, after_put: Duration, after_answer: Duration) {
        self.event_latencies
            .saturating_record(after_put.as_micros() as u64);
        self.event_lags
            .saturating_record(after_answer.as_micros() as u64);
    }

    pub fn watch_ended(&mut self, why: &str) {
        self.failed += 1;
        self.first_failure
            .get_or_insert_with(|| format!("a watch ended: {why}"));
    }

    pub fn finish(self, plan: &LoadPlan) -> Outcome {
        let end = self.cpu_now();
        let begin = self.cpu.as_ref().unwrap_or(&end);
        let seconds = self
            .upto
            .min(Instant::now())
            .saturating_duration_since(self.from)
            .as_secs_f64()
            .max(1e-3);
        let mut all = histogram();
        self.kinds
            .iter()
            .for_each(|kind| all.add(kind).expect("all histograms have the same bounds"));
        let answers = all.len();
        let per = |cpu: f64, count: u64| cpu * 1e6 / count.max(1) as f64;
        let each_server: Vec<f64> = end
            .servers
            .iter()
            .zip(&begin.servers)
            .map(|(end, begin)| end - begin)
            .collect();
        let servers: f64 = each_server.iter().sum();
        let has_servers = !self.pids.is_empty();
        let watched = self.events > 0;
        let is_stamped = !self.event_latencies.is_empty();
        let kinds = KINDS
            .iter()
            .zip(&self.kinds)
            .filter(|(_, kind)| !kind.is_empty());
        let mut each_second = self.seconds;
        each_second.truncate(seconds as usize);
        Outcome {
            endpoints: plan.endpoints.clone(),
            profile: format!("{:?}", plan.profile).to_lowercase(),
            clients: plan.clients,
            rate: plan.rate,
            seconds,
            answers,
            per_second: answers as f64 / seconds,
            kinds: kinds
                .map(|((_, name), kind)| (*name, latency(kind)))
                .collect(),
            failed: self.failed,
            first_failure: self.first_failure,
            client_cpu_us: per(end.client - begin.client, answers),
            server_cpu_us: has_servers.then(|| per(servers, answers)),
            each_server_cpu_us: each_server
                .into_iter()
                .map(|cpu| per(cpu, answers))
                .collect(),
            events_per_second: watched.then(|| self.events as f64 / seconds),
            server_cpu_us_per_event: (watched && has_servers).then(|| per(servers, self.events)),
            event_latency: is_stamped.then(|| latency(&self.event_latencies)),
            event_lag: is_stamped.then(|| latency(&self.event_lags)),
            each_second,
            all: latency(&all),
        }
    }
}

impl Outcome {
    /// A human-readable summary.
    pub fn lines(&self) -> Vec<String> {
        let Outcome {
            profile,
            per_second,
            failed,
            ..
        } = self;
        let mut lines = vec![format!(
            "{profile:<16} {per_second:>9.0}/s   {}   failed {failed}",
            self.all.line()
        )];
        if self.kinds.len() > 1 {
            lines.extend(self.kinds.iter().map(|(name, one)| {
                let share = one.count as f64 * 100.0 / self.answers.max(1) as f64;
                format!(
                    "  {name:<14} {share:>8.1} %   p50 {}   p99 {}",
                    time(one.p50_us),
                    time(one.p99_us)
                )
            }));
        }
        let each: Vec<_> = self
            .each_server_cpu_us
            .iter()
            .map(|us| format!("{us:.1}"))
            .collect();
        let each = if each.len() > 1 {
            format!(" ({})", each.join(" + "))
        } else {
            String::new()
        };
        let servers = self
            .server_cpu_us
            .map_or("not measured".into(), |us| format!("{us:.1} µs{each}"));
        lines.push(format!(
            "  CPU time per answer: client {:.1} µs, servers {servers}",
            self.client_cpu_us
        ));
        if let (Some(rate), Some(latency), Some(lag)) =
            (self.events_per_second, self.event_latency, self.event_lag)
        {
            let cpu = self.server_cpu_us_per_event.map_or(String::new(), |us| {
                format!(", servers {us:.2} µs per event")
            });
            lines.push(format!(
                "  events {rate:.0}/s{cpu}; from put to event p50 {} p99 {}, from its answer p99 {}",
                time(latency.p50_us),
                time(latency.p99_us),
                time(lag.p99_us)
            ));
        }
        if let Some(why) = &self.first_failure {
            lines.push(format!("  first failure: {why}"));
        }
        lines.push(format!("  per second {}", sparkline(&self.each_second)));
        lines
    }
}

fn time(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} µs"),
        1_000..100_000 => format!("{:.2} ms", us as f64 / 1e3),
        _ => format!("{:.0} ms", us as f64 / 1e3),
    }
}

fn sparkline(values: &[u64]) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let most = values.iter().copied().max().unwrap_or(0).max(1);
    values
        .iter()
        .map(|value| BARS[(value * 7 / most) as usize])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_running_processes_have_cpu_time() {
        assert!(cpu_seconds(std::process::id()).is_some());
        assert_eq!(cpu_seconds(u32::MAX), None);
    }
}
