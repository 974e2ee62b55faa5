//! The supervisor's policy: decides on failover, restart, and the backoff between restarts, based on the reports of its
//! adapter process and of other adapters. Pure: the caller passes the time.
//!
//! When the journal changes its leader, no adapter is ready for some seconds, and then all become ready almost at once.
//! A single "ready" answer may thus mean merely that another adapter recovered a moment earlier. So an adapter fails
//! its clients over only if it stays unready while other adapters answer "ready" twice, some time apart. Otherwise all
//! adapters would push their clients to each other.

use std::time::Duration;

use etcd_replica::process::drain::SPREAD;
use proto::Position;
use tokio::time::Instant;

use super::link::Report;

/// Consecutive checks without a report after which the adapter process counts as dead: ten seconds. The supervisor
/// counts checks instead of seconds because the whole machine may be paused. No reports arrive during such a pause, but
/// no checks run either, so the pause does not count as silence.
const SILENT_CHECKS_MAX: u32 = 20;
/// How long the adapter process may be unready before its clients are sent to a ready adapter. An adapter that stays
/// unready ends the streams that require a leader, with the error "no leader". The wait is short enough that the
/// clients leave before they get that error.
const SEND_AWAY_AFTER: Duration = Duration::from_secs(1);
/// Minimum time between the first and the last "ready" answer from other adapters before the clients are failed over.
/// When the journal is back after an outage, all adapters notice in less than this time. So an adapter that is still
/// unready by then has a problem of its own.
const READY_TWICE: Duration = Duration::from_millis(500);
/// How long the adapter process must be ready after a failover before it gets its clients back. The supervisor waits
/// because the process may be about to fail again.
const TRUSTED_AFTER: Duration = Duration::from_secs(5);
/// Age at which another adapter's last "ready" answer expires.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(5);
/// How long a planned restart waits for another adapter to answer that it would serve the clients.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// The supervisor's next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Nothing,
    /// Order the adapter process to accept clients, in place of the supervisor.
    Accept,
    /// Order the adapter process to send its clients to another adapter.
    SendAway,
    /// The supervisor accepts clients and forwards them to a standby adapter.
    Forward,
    /// Order the adapter process to stop gracefully.
    End,
    /// Kill the adapter process, for this reason.
    Kill(String),
}

/// The decisions about one adapter process.
pub struct SupervisionPolicy {
    report: Report,
    /// When the readiness of the adapter process last changed.
    since: Instant,
    /// The time since which other adapters have been continuously ready while this adapter was not.
    others_since: Option<Instant>,
    /// Number of checks since the last report.
    silent: u32,
    /// Number of `Accept` and `SendAway` orders sent so far.
    orders: u64,
    /// The adapter process had to send its clients away.
    sent_away: bool,
    renewal: Option<Renewal>,
}

/// A planned restart: a new adapter process will replace the present one.
struct Renewal {
    begun: Instant,
    /// When the clients were sent away.
    left: Option<Instant>,
}

impl SupervisionPolicy {
    pub fn begin(now: Instant) -> SupervisionPolicy {
        SupervisionPolicy {
            report: Report::default(),
            since: now,
            others_since: None,
            silent: 0,
            orders: 0,
            sent_away: false,
            renewal: None,
        }
    }

    pub fn receive(&mut self, report: Report, now: Instant) {
        if report.ready != self.report.ready {
            self.since = now;
        }
        self.report = report;
        self.silent = 0;
    }

    /// To be called every half second, whether a report has arrived or not.
    pub fn on_check(&mut self) {
        self.silent += 1;
    }

    /// Begins a planned restart.
    pub fn renew(&mut self, now: Instant) {
        self.renewal.get_or_insert(Renewal { begun: now, left: None });
    }

    /// Whether the next decision depends on which other adapters are ready.
    pub fn needs_others(&self) -> bool {
        self.report.lacks_space || !self.report.ready || !self.report.accepts || self.renewal.is_some()
    }

    /// Decides the next step. `other` is the time of the last "ready" answer from another adapter.
    pub fn decide(&mut self, now: Instant, other: Option<Instant>) -> Step {
        if self.silent > SILENT_CHECKS_MAX {
            return Step::Kill("it reports nothing any more".into());
        }
        // Only `stuck` gets the process killed. An entry that merely takes long to apply (`report.inside`) does not,
        // because the next process would have to apply the same entry.
        if let Some(stuck) = &self.report.stuck {
            return Step::Kill(format!("its work does not advance: {stuck}"));
        }
        // The adapter process has not executed the last order yet.
        if self.report.orders != self.orders {
            return Step::Nothing;
        }
        let Report { accepts, ready, .. } = self.report;
        let is_ready_since = |then: Instant| other.is_some_and(|at| at > then);
        self.others_since = match other {
            Some(at) if !ready && at > self.since => Some(self.others_since.unwrap_or(at)),
            _ => None,
        };
        let others_are_better = is_ready_since(self.others_since.unwrap_or(now) + READY_TWICE);
        let others_serve = other.is_some_and(|at| now.duration_since(at) < ANSWER_AGE_MAX);
        let step = match &mut self.renewal {
            Some(Renewal { left: Some(left), .. }) if now.duration_since(*left) < SPREAD && others_serve => {
                Step::Forward
            }
            Some(Renewal { begun, left: left @ None }) if accepts && now.duration_since(*begun) < ANSWER_MAX => {
                if !is_ready_since(*begun) {
                    return Step::Nothing;
                }
                *left = Some(now);
                Step::SendAway
            }
            Some(_) => Step::End,
            None => match (accepts, ready) {
                (false, true)
                    if !self.sent_away || !others_serve || now.duration_since(self.since) >= TRUSTED_AFTER =>
                {
                    Step::Accept
                }
                (true, false) if now.duration_since(self.since) >= SEND_AWAY_AFTER && others_are_better => {
                    self.sent_away = true;
                    Step::SendAway
                }
                (true, _) => Step::Nothing,
                (false, _) => Step::Forward,
            },
        };
        self.orders += u64::from(matches!(step, Step::Accept | Step::SendAway));
        step
    }
}

/// Initial pause of the restart backoff.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Longest pause between restarts when processes keep exiting at the same position of the journal. It is long because
/// each restart costs the journal a replay, and an operator has to investigate anyway.
const PAUSE_AT_ONE_PLACE_MAX: Duration = Duration::from_secs(300);
/// The backoff is reset if a process ran for this long and got further in the journal than its predecessor, because it
/// then probably died of a different cause.
const LIVED_LONG: Duration = Duration::from_secs(60);

/// The backoff between restarts.
pub struct Restarts {
    pause: Duration,
    /// The highest served position of any process of this adapter.
    reached: Position,
    /// Number of consecutive processes that ended at that position.
    pub at_one_place: u64,
}

impl Restarts {
    pub fn new(reached: Position) -> Restarts {
        Restarts { pause: PAUSE_MIN, reached, at_one_place: 0 }
    }

    /// Records that a process ended by itself or was killed. Returns how long to wait before the next start.
    pub fn died(&mut self, reached: Position, lived: Duration) -> Duration {
        if reached > self.reached {
            (self.reached, self.at_one_place) = (reached, 0);
            if lived > LIVED_LONG {
                self.pause = PAUSE_MIN;
            }
        }
        self.at_one_place += 1;
        let most = if self.at_one_place > 1 { PAUSE_AT_ONE_PLACE_MAX } else { PAUSE_MAX };
        let pause = self.pause.min(most);
        self.pause = (pause * 2).min(most);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor::link::Inside;

    /// An adapter process that executes orders at once, and a clock in milliseconds.
    struct Scene {
        begun: Instant,
        policy: SupervisionPolicy,
        report: Report,
        other: Option<u64>,
    }

    impl Scene {
        fn begin() -> Scene {
            let begun = Instant::now();
            Scene { begun, policy: SupervisionPolicy::begin(begun), report: Report::default(), other: None }
        }

        /// A scene whose adapter process is serving.
        fn serving() -> Scene {
            let mut scene = Scene::begin();
            assert_eq!(scene.at(0, true), Step::Accept);
            assert_eq!(scene.at(100, true), Step::Nothing);
            scene
        }

        fn after(&self, millis: u64) -> Instant {
            self.begun + Duration::from_millis(millis)
        }

        fn at(&mut self, millis: u64, ready: bool) -> Step {
            let now = self.after(millis);
            self.report.ready = ready;
            self.policy.receive(self.report.clone(), now);
            let step = self.policy.decide(now, self.other.map(|other| self.after(other)));
            if let Step::Accept | Step::SendAway = step {
                self.report.accepts = step == Step::Accept;
                self.report.orders += 1;
            }
            step
        }
    }

    #[test]
    fn the_supervisor_forwards_until_the_adapter_process_is_ready() {
        let mut scene = Scene::begin();
        assert_eq!(scene.at(0, false), Step::Forward);
        assert_eq!(scene.at(5000, true), Step::Accept);
        // Nothing else is decided until the order is executed.
        let report = Report { ready: true, ..Report::default() };
        scene.policy.receive(report, scene.after(5100));
        assert_eq!(scene.policy.decide(scene.after(5100), None), Step::Nothing);
    }

    #[test]
    fn clients_stay_unless_a_standby_adapter_is_ready() {
        let mut scene = Scene::serving();
        scene.other = Some(900);
        assert_eq!(scene.at(1000, false), Step::Nothing);
        assert_eq!(
            scene.at(60_000, false),
            Step::Nothing,
            "an answer from before this adapter became unready does not count"
        );
        scene.other = Some(59_900);
        assert_eq!(scene.at(60_100, false), Step::Nothing, "once is not enough");
        scene.other = Some(60_900);
        assert_eq!(scene.at(61_000, false), Step::SendAway);
        assert_eq!(scene.at(61_100, false), Step::Forward);
        scene.other = Some(62_000);
        assert_eq!(scene.at(62_000, true), Step::Forward, "the adapter may be about to fail again");
        scene.other = Some(67_000);
        assert_eq!(scene.at(67_000, true), Step::Accept);
    }

    /// In each case, this adapter becomes unready after one second, because the journal changes its leader or because
    /// the adapter itself fails. Each moment lists the time, whether this adapter is ready, and when another adapter
    /// last answered "ready". The last field of a case says whether the clients must be sent away.
    #[test]
    fn clients_leave_only_to_adapters_that_stay_ready() {
        type Moment = (u64, bool, Option<u64>);
        let scenes: [(&str, &[Moment], bool); 6] = [
            (
                "all are back within a moment",
                &[(5000, false, None), (5100, false, Some(5050)), (5300, true, Some(5050))],
                false,
            ),
            (
                "two others are back first",
                &[(5100, false, Some(5050)), (5200, false, Some(5150)), (5400, true, None)],
                false,
            ),
            (
                "it is back when the second probe is answered",
                &[(5100, false, Some(5050)), (6050, true, Some(6000))],
                false,
            ),
            (
                "another one was ready, and is not",
                &[(5100, false, Some(5050)), (6100, false, None), (7100, false, Some(7050))],
                false,
            ),
            ("it is cut off", &[(2100, false, Some(1100)), (2200, false, Some(2150))], true),
            ("it stays away after a failover", &[(5100, false, Some(5050)), (6100, false, Some(6050))], true),
        ];
        for (name, moments, leaves) in scenes {
            let mut scene = Scene::serving();
            scene.at(1000, false);
            let steps = moments.iter().map(|(at, ready, other)| {
                scene.other = *other;
                scene.at(*at, *ready)
            });
            assert_eq!(steps.collect::<Vec<_>>().contains(&Step::SendAway), leaves, "{name}");
        }
    }

    #[test]
    fn clients_return_at_once_if_no_standby_adapter_serves() {
        let mut scene = Scene::serving();
        scene.at(1000, false);
        scene.other = Some(1100);
        scene.at(1100, false);
        scene.other = Some(2000);
        assert_eq!(scene.at(2000, false), Step::SendAway);
        scene.other = None;
        assert_eq!(scene.at(3000, true), Step::Accept);
    }

    #[test]
    fn an_upgrade_waits_until_clients_have_moved() {
        let mut scene = Scene::serving();
        scene.other = Some(50);
        scene.policy.renew(scene.after(1000));
        assert_eq!(
            scene.at(1000, true),
            Step::Nothing,
            "an earlier answer does not count: that adapter may restart, too"
        );
        scene.other = Some(1200);
        assert_eq!(scene.at(1300, true), Step::SendAway);
        scene.other = Some(9000);
        assert_eq!(scene.at(10_000, true), Step::Forward);
        scene.other = Some(11_000);
        assert_eq!(scene.at(11_400, true), Step::End);
    }

    #[test]
    fn an_upgrade_without_standby_adapters_ends_soon() {
        let mut scene = Scene::serving();
        scene.policy.renew(scene.after(1000));
        assert_eq!(scene.at(3900, true), Step::Nothing);
        assert_eq!(scene.at(4000, true), Step::End);
        // The other adapter fails while it serves.
        let mut scene = Scene::serving();
        scene.policy.renew(scene.after(1000));
        scene.other = Some(1100);
        assert_eq!(scene.at(1100, true), Step::SendAway);
        scene.other = None;
        assert_eq!(scene.at(1500, true), Step::End);
    }

    #[test]
    fn only_a_silent_or_stuck_adapter_process_is_killed() {
        let mut scene = Scene::serving();
        for second in 1..100 {
            scene.policy.on_check();
            assert_eq!(scene.at(1000 * second, false), Step::Nothing, "the journal may be away for long");
        }
        (0..SILENT_CHECKS_MAX).for_each(|_| scene.policy.on_check());
        assert_eq!(scene.policy.decide(scene.after(100_000), None), Step::Nothing);
        scene.policy.on_check();
        assert!(matches!(scene.policy.decide(scene.after(101_000), None), Step::Kill(_)));
        scene.report.stuck = Some("serve-1".into());
        assert!(matches!(scene.at(102_000, true), Step::Kill(why) if why.ends_with("serve-1")));
    }

    /// Killing the process would not help, because the next process would have to apply the same entry.
    #[test]
    fn a_long_entry_never_gets_the_process_killed() {
        let mut scene = Scene::serving();
        for second in 1..10_000 {
            scene.report.inside = Some(Inside { position: 7, keys: second, seconds: second });
            scene.policy.on_check();
            assert_eq!(scene.at(1000 * second, true), Step::Nothing);
        }
    }

    #[test]
    fn repeated_crashes_at_one_position_are_backed_off() {
        let mut restarts = Restarts::new(Position(5));
        let pauses = [9, 9, 9, 9].map(|reached| restarts.died(Position(reached), Duration::from_secs(90)));
        assert!(pauses.is_sorted() && pauses[3] == 8 * PAUSE_MIN, "{pauses:?}");
        assert_eq!(restarts.at_one_place, 4);
        let longest = (0..20).map(|_| restarts.died(Position(9), Duration::ZERO)).max();
        assert_eq!(longest, Some(PAUSE_AT_ONE_PLACE_MAX));
        assert_eq!((restarts.died(Position(10), Duration::from_secs(90)), restarts.at_one_place), (PAUSE_MIN, 1));
    }

    #[test]
    fn progress_ends_the_long_backoff() {
        let mut restarts = Restarts::new(Position(5));
        let longest = (0..20).map(|_| restarts.died(Position(5), Duration::ZERO)).max();
        assert_eq!(longest, Some(PAUSE_AT_ONE_PLACE_MAX));
        assert_eq!(restarts.died(Position(6), Duration::ZERO), PAUSE_MAX);
    }
}
