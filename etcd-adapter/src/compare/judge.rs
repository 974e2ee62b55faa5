//! Judges a canary against its baselines. Pure: it does no I/O and reads no clock.
//!
//! The latency of clients' requests is not compared, because the load on adapters is uneven: among
//! identical adapters, the busiest is slower in most windows. The measures are those that are the
//! same for all processes. Each is compared window by window, so that a burst or a checkpoint,
//! which affects only some windows, decides nothing.

use std::fmt;

use super::sample::{CallCounts, ProcessSample};
use journal_server::view::format::plural;

/// The number of windows in a comparison. A window is the time between two rounds.
pub const WINDOWS: usize = 30;
/// The canary is worse if one measure is too high in this many windows.
const WORSE_WINDOWS: usize = 27;
/// A measure is too high above this multiple of the worst baseline's value, plus the measure's
/// margin.
const FACTOR: f64 = 1.25;
/// The canary is worse if it alone fails in this many windows. Fewer may be an election or a lost
/// packet.
const FAILED_WINDOWS: usize = 3;
/// The canary fails in a window if its share of successful reads or writes is this much below the
/// usual one.
const SHARE_MARGIN: f64 = 0.05;
/// The fewest unsuccessful calls with which a share counts, because single calls fail for reasons
/// of their own.
const UNSUCCESSFUL_MIN: f64 = 5.0;
/// The fewest commands or syncs with which a window counts, because an idle cluster tests nothing.
const LOAD_MIN: f64 = 5.0;
/// Seconds by which the start time of one process may vary, because the kernel's boot time is
/// rounded to a second.
const START_JITTER: f64 = 1.5;

/// The samples of all processes at one moment. A process that does not answer has none.
#[derive(Clone, Debug)]
pub struct SampleRound {
    /// Seconds since the first round.
    pub at: f64,
    pub canary: Option<ProcessSample>,
    pub baselines: Vec<Option<ProcessSample>>,
}

#[derive(Debug, PartialEq)]
pub enum CanaryVerdict {
    Pass,
    Worse(String),
    TooLittleData(String),
}

impl fmt::Display for CanaryVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CanaryVerdict::Pass => f.write_str("pass"),
            CanaryVerdict::Worse(why) => write!(f, "worse: {why}"),
            CanaryVerdict::TooLittleData(why) => write!(f, "too little data: {why}"),
        }
    }
}

/// The name with its unit, and the margin of each measure, in the order of [`measures`]. A margin
/// covers what differs between machines with the same release: their disks, their distance to the
/// leader, and the age of a node's position gauge (half a second).
fn names_and_margins(is_node: bool) -> [(&'static str, f64); 4] {
    let work = if is_node {
        ("sync time (ms)", 1.0)
    } else {
        ("apply time per entry (ms)", 0.01)
    };
    [
        work,
        ("lag (ms)", 1000.0),
        ("memory (MiB)", 64.0),
        ("probe time (ms)", 10.0),
    ]
}

/// The measures of one process in one window. `lag` converts a position to the seconds by which it
/// is behind.
fn measures(
    before: ProcessSample,
    after: ProcessSample,
    lag: impl Fn(f64) -> f64,
) -> Option<[f64; 4]> {
    let probe = before.probe.and(after.probe)?;
    let count = after.work_count - before.work_count;
    (after.load - before.load >= LOAD_MIN && count > 0.0).then(|| {
        let work = (after.work_time - before.work_time) / count;
        [
            work * 1e3,
            lag(after.position) * 1e3,
            after.memory / f64::from(1 << 20),
            probe * 1e3,
        ]
    })
}

impl SampleRound {
    /// The sample of a baseline, unless it is of the wrong kind, or is the canary under another
    /// address.
    fn baseline(&self, number: usize) -> Option<ProcessSample> {
        let is_other = |it: &ProcessSample| {
            self.canary
                .is_none_or(|own| own.is_node == it.is_node && own.started != it.started)
        };
        self.baselines
            .get(number)
            .copied()
            .flatten()
            .filter(is_other)
    }

    /// The samples of each baseline that answered in this round and in `next`.
    fn baselines_until(&self, next: &SampleRound) -> Vec<(ProcessSample, ProcessSample)> {
        (0..self.baselines.len())
            .filter_map(|number| self.baseline(number).zip(next.baseline(number)))
            .collect()
    }

    fn furthest(&self) -> f64 {
        let all = (0..self.baselines.len())
            .filter_map(|number| self.baseline(number))
            .chain(self.canary);
        all.map(|sample| sample.position).fold(0.0, f64::max)
    }
}

/// Returns the verdict, and a line about each measure. Further rounds never undo
/// [`CanaryVerdict::Worse`]. `old` is the canary before its upgrade, if that is known.
pub fn judge(rounds: &[SampleRound], old: Option<ProcessSample>) -> (CanaryVerdict, Vec<String>) {
    let windows: Vec<_> = rounds
        .windows(2)
        .filter_map(|pair| window(&rounds[0], &pair[0], &pair[1]))
        .collect();
    let is_node = rounds
        .iter()
        .filter_map(|round| round.canary)
        .any(|canary| canary.is_node);
    let mut table = Vec::new();
    let mut highest = (0, "");
    for (i, (name, margin)) in names_and_margins(is_node)
        .into_iter()
        .enumerate()
        .filter(|_| !windows.is_empty())
    {
        let high = windows
            .iter()
            .filter(|(canary, worst)| canary[i] > worst[i] * FACTOR + margin)
            .count();
        let canary = median(windows.iter().map(|it| it.0[i]));
        let worst = median(windows.iter().map(|it| it.1[i]));
        let all = windows.len();
        table.push(format!(
            "{name}: canary {canary:.3}, worst baseline {worst:.3}, too high in {high} of {all} windows"
        ));
        highest = highest.max((high, name));
    }
    let (high, name) = highest;
    let missing = WINDOWS.saturating_sub(windows.len());
    let verdict = if let Some(why) = fault(rounds, old) {
        CanaryVerdict::Worse(why)
    } else if high >= WORSE_WINDOWS {
        CanaryVerdict::Worse(format!("{name} was too high in {}", plural(high, "window")))
    } else if missing > WINDOWS / 2 || high + missing >= WORSE_WINDOWS {
        // The second case: the missing windows could have made the canary worse.
        CanaryVerdict::TooLittleData(format!(
            "{missing} of {WINDOWS} windows had too few writes, a failed request, or no ready pair to compare"
        ))
    } else if rounds
        .last()
        .and_then(|round| round.canary.filter(|it| !it.refuses)?.probe)
        .is_none()
    {
        CanaryVerdict::TooLittleData(
            "the canary was not ready at the end, or failed a request".to_owned(),
        )
    } else {
        CanaryVerdict::Pass
    };
    (verdict, table)
}

/// The measures of the canary, and the highest of each among the baselines. `None` if the window
/// does not count.
fn window(
    first: &SampleRound,
    before: &SampleRound,
    after: &SampleRound,
) -> Option<([f64; 4], [f64; 4])> {
    let rate = (after.furthest() - first.furthest()) / (after.at - first.at);
    let lag = |position: f64| {
        if rate > 0.0 {
            (after.furthest() - position) / rate
        } else {
            0.0
        }
    };
    let baselines = before
        .baselines_until(after)
        .into_iter()
        .filter_map(|(from, to)| measures(from, to, lag));
    let worst = baselines.reduce(|a, b| std::array::from_fn(|i| a[i].max(b[i])))?;
    Some((
        measures(before.canary?, after.canary.filter(|it| !it.refuses)?, lag)?,
        worst,
    ))
}

/// An event that makes the canary worse whatever its measures are.
fn fault(rounds: &[SampleRound], old: Option<ProcessSample>) -> Option<String> {
    let canary: Vec<_> = rounds.iter().filter_map(|round| round.canary).collect();
    let is_restart = |it: &[ProcessSample]| {
        (it[1].started - it[0].started).abs() > START_JITTER || it[1].cpu < it[0].cpu
    };
    if canary.windows(2).any(is_restart) {
        return Some("the canary restarted".to_owned());
    }
    let mut disagrees = canary.iter().any(|sample| sample.disagrees);
    let mut failed = 0;
    let has_failed = |(from, to): &(ProcessSample, ProcessSample)| {
        to.probe.is_none() || to.refuses || to.failed_calls > from.failed_calls
    };
    for pair in rounds.windows(2) {
        let baselines = pair[0].baselines_until(&pair[1]);
        let own = pair[0].canary.zip(pair[1].canary);
        // The baselines count too, because a canary that rebuilds its store forgets its
        // disagreements.
        disagrees |= baselines
            .iter()
            .chain(&own)
            .any(|(from, to)| to.disagreements > from.disagreements);
        // If all baselines fail as well, the cause is not the canary.
        let own_failed = own.as_ref().map_or(
            pair[1].canary.is_none_or(|to| to.probe.is_none()),
            has_failed,
        );
        let is_worse = own.is_some_and(|own| has_low_share(own, &baselines, old));
        failed += usize::from(is_worse || (own_failed && !baselines.iter().all(has_failed)));
    }
    if disagrees {
        return Some("adapters disagreed about the state".to_owned());
    }
    (failed >= FAILED_WINDOWS).then(|| {
        format!(
            "the canary was not ready, or failed calls, in {}",
            plural(failed, "window")
        )
    })
}

/// Whether too few of the canary's reads or writes succeeded in a window. The usual share is the
/// lowest among the baselines in this window and the canary before its upgrade, because the cause
/// of a low share may also be the whole cluster, or a client that only the canary has.
fn has_low_share(
    (from, to): (ProcessSample, ProcessSample),
    baselines: &[(ProcessSample, ProcessSample)],
    old: Option<ProcessSample>,
) -> bool {
    (0..to.calls.len()).any(|kind| {
        let others = baselines
            .iter()
            .map(|(from, to)| to.calls[kind].since(from.calls[kind]));
        let usual = others
            .chain(old.map(|old| old.calls[kind]))
            .map(CallCounts::share)
            .fold(1.0, f64::min);
        let own = to.calls[kind].since(from.calls[kind]);
        own.all - own.successful >= UNSUCCESSFUL_MIN && own.share() < usual - SHARE_MARGIN
    })
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict on a canary and two baselines that apply 100 entries a second, each in 1 ms.
    /// `change` gets the number of each round, and alters the round.
    fn verdict(change: impl Fn(f64, &mut SampleRound)) -> String {
        verdict_after(None, change)
    }

    fn verdict_after(old: Option<ProcessSample>, change: impl Fn(f64, &mut SampleRound)) -> String {
        let round = |number: usize| {
            let at = number as f64;
            let sample = |started| {
                let count = 100.0 * at;
                let probe = Some(0.001);
                let idle = ProcessSample {
                    started,
                    cpu: at,
                    memory: 1e9,
                    probe,
                    ..ProcessSample::default()
                };
                Some(ProcessSample {
                    position: count,
                    work_time: count / 1e3,
                    work_count: count,
                    load: count,
                    ..idle
                })
            };
            let mut round = SampleRound {
                at,
                canary: sample(100.0),
                baselines: vec![sample(1.0), sample(2.0)],
            };
            change(at, &mut round);
            round
        };
        judge(&(0..=WINDOWS).map(round).collect::<Vec<_>>(), old)
            .0
            .to_string()
    }

    fn with_canary(change: impl Fn(f64, &mut ProcessSample)) -> String {
        verdict(|at, round| change(at, round.canary.as_mut().unwrap()))
    }

    fn slow_down(sample: &mut Option<ProcessSample>, factor: f64) {
        sample.as_mut().unwrap().work_time *= factor;
    }

    #[test]
    fn each_measure_is_worse_only_above_its_limit() {
        type Change = fn(&mut ProcessSample, f64);
        let cases: [(&str, Change, f64, f64); 4] = [
            ("apply time", |canary, by| canary.work_time *= by, 1.25, 1.3),
            ("lag", |canary, by| canary.position -= by, 90.0, 110.0),
            ("memory", |canary, by| canary.memory *= by, 1.3, 1.4),
            (
                "probe time",
                |canary, to| canary.probe = Some(to),
                0.011,
                0.012,
            ),
        ];
        for (name, change, allowed, too_high) in cases {
            assert_eq!(
                with_canary(|_, canary| change(canary, allowed)),
                "pass",
                "{name}"
            );
            assert!(
                with_canary(|_, canary| change(canary, too_high))
                    .starts_with(&format!("worse: {name}")),
                "{name}"
            );
        }
    }

    #[test]
    fn a_measure_must_be_too_high_in_27_windows() {
        assert_eq!(
            with_canary(|at, canary| canary.work_time += at.min(26.0)),
            "pass"
        );
        assert!(
            with_canary(|at, canary| canary.work_time += at.min(27.0))
                .starts_with("worse: apply time")
        );
    }

    #[test]
    fn the_worst_baseline_sets_the_limit() {
        let both_slow = |_: f64, round: &mut SampleRound| {
            slow_down(&mut round.canary, 3.0);
            slow_down(&mut round.baselines[1], 3.0);
        };
        assert_eq!(verdict(both_slow), "pass");
    }

    #[test]
    fn the_canary_is_not_its_own_baseline() {
        let listed_twice = |_: f64, round: &mut SampleRound| {
            slow_down(&mut round.canary, 3.0);
            round.baselines.push(round.canary);
        };
        assert!(verdict(listed_twice).starts_with("worse: apply time"));
    }

    #[test]
    fn one_restart_or_disagreement_is_worse() {
        let from_10 = |at: f64| f64::from(u8::from(at >= 10.0));
        assert!(
            with_canary(|at, canary| canary.started += 10.0 * from_10(at)).contains("restarted")
        );
        assert_eq!(
            with_canary(|at, canary| canary.started += from_10(at)),
            "pass"
        );
        assert!(with_canary(|at, canary| canary.disagrees = at == 10.0).contains("disagreed"));
        assert!(
            verdict(|at, round| round.baselines[0].as_mut().unwrap().disagreements = from_10(at))
                .contains("disagreed")
        );
        assert_eq!(
            with_canary(|_, canary| canary.disagreements = 4.0),
            "pass",
            "these were before the comparison"
        );
    }

    #[test]
    fn an_outage_is_worse_only_if_it_is_the_canarys_own() {
        let silent = |rounds: f64| {
            verdict(|at, round| {
                round.canary = round.canary.filter(|_| at < 5.0 || at >= 5.0 + rounds)
            })
        };
        assert_eq!(silent(2.0), "pass");
        assert!(silent(3.0).starts_with("worse: the canary was not ready"));
        assert!(with_canary(|at, canary| canary.failed_calls = at.min(3.0)).starts_with("worse"));
        let all_unready = |at: f64, round: &mut SampleRound| {
            let all = round
                .baselines
                .iter_mut()
                .chain([&mut round.canary])
                .flatten();
            all.filter(|_| at < 5.0)
                .for_each(|sample| sample.probe = None);
        };
        assert_eq!(verdict(all_unready), "pass");
    }

    #[test]
    fn a_canary_that_fails_real_requests_never_passes() {
        assert_eq!(with_canary(|at, canary| canary.refuses = at == 5.0), "pass");
        assert!(with_canary(|_, canary| canary.refuses = true).starts_with("worse"));
        let baselines_fail_too = |at: f64, round: &mut SampleRound| {
            round.canary.as_mut().unwrap().refuses = at < 30.0;
            round
                .baselines
                .iter_mut()
                .flatten()
                .for_each(|baseline| baseline.failed_calls = at);
        };
        assert!(verdict(baselines_fail_too).starts_with("too little data"));
    }

    #[test]
    fn the_share_of_successful_writes_must_not_fall() {
        let calls = |at: f64, share: f64| {
            [
                CallCounts {
                    all: 1e4 * at,
                    successful: 1e4 * at,
                },
                CallCounts {
                    all: 200.0 * at,
                    successful: 200.0 * at * share,
                },
            ]
        };
        let is_worse = |own: f64, baseline: f64, old: f64| {
            let verdict = verdict_after(
                Some(ProcessSample {
                    calls: calls(9.0, old),
                    ..ProcessSample::default()
                }),
                |at, round| {
                    round.canary.as_mut().unwrap().calls = calls(at, own);
                    round.baselines[0].as_mut().unwrap().calls = calls(at, baseline);
                },
            );
            verdict != "pass"
        };
        assert!(is_worse(0.9, 1.0, 1.0) && !is_worse(0.97, 1.0, 1.0));
        assert!(!is_worse(0.5, 0.5, 1.0) && !is_worse(0.5, 1.0, 0.5));
    }

    #[test]
    fn missing_evidence_never_passes() {
        let slow_with_a_gap = |at: f64, round: &mut SampleRound| {
            slow_down(&mut round.canary, 3.0);
            round.baselines.retain(|_| at > 5.0);
        };
        for verdict in [
            with_canary(|at, canary| canary.load = at),
            with_canary(|_, canary| canary.is_node = true),
            with_canary(|at, canary| canary.probe = canary.probe.filter(|_| at < 30.0)),
            verdict(|_, round| round.baselines = vec![None, round.canary]),
            verdict(slow_with_a_gap),
        ] {
            assert!(verdict.starts_with("too little data"), "{verdict}");
        }
    }
}
