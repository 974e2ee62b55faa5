//! The supervisor's policy: decides on failover, restart, and the backoff between restarts, based
//! on the reports of its adapter process and of other adapters. Pure: the caller passes the time.
//!
//! When the journal changes its leader, no adapter is ready for some seconds, and then all become
//! ready almost at once. A single "ready" answer may thus mean merely that another adapter
//! recovered a moment earlier. So an adapter fails its clients over only if it stays unready while
//! other adapters answer "ready" twice, some time apart. Otherwise all adapters would push their
//! clients to each other.
//!
//! A frozen adapter process owns the connections that it has accepted, so its clients can fail over
//! only once it is killed. A silent process is killed after one and a half seconds if all of this
//! holds:
//!
//! - It accepts clients, so that a kill helps them.
//! - It neither uses a processor nor waits for one. So a busy machine, or long work on an entry, is
//!   no reason.
//! - Meanwhile, a standby adapter has answered that it is ready and has applied at least as far. So
//!   the clients can be served, and the writes that the store has not flushed yet are not the last
//!   copy. The standby adapter need not be further, because a quiet journal has few new entries.
//!
//! That evidence may mislead, so these kills have a rate limit. It never delays a failover.
//! Instead, after repeated kills the clients stay at the standby adapter for longer and longer
//! ([`Probation`]), and a process without clients is not killed early.
//!
//! Any other silent or stuck process is killed after ten seconds if a standby adapter is ready.
//! Otherwise it gets a minute, because all machines may be slow, and a restart would add work. It
//! is still killed then, because one bug can hang all adapters.

use std::time::Duration;

use journal_client::Backoff;
use proto::Position;
use tokio::time::Instant;

use super::link::ReportToSupervisor;
use crate::drain::SPREAD;

/// Consecutive checks without a report after which the adapter process counts as dead: ten seconds.
/// The supervisor counts checks instead of seconds because the whole machine may be paused. No
/// reports arrive during such a pause, but no checks run either, so the pause does not count as
/// silence.
const SILENT_CHECKS_MAX: u32 = 20;
/// The same limit while no standby adapter is ready: a minute.
const SILENT_CHECKS_ALONE_MAX: u32 = 120;
/// Consecutive reports of stuck work after which the process is killed although no standby adapter
/// is ready. They take fifty seconds, and the first one comes after ten.
const STUCK_REPORTS_ALONE_MAX: u32 = 250;
/// Consecutive checks without a report, and without any work between them, after which the adapter
/// process counts as frozen: a second and a half. Kubernetes' controllers exit if they cannot renew
/// their lease for ten seconds.
const FROZEN_CHECKS: u32 = 3;
/// The longest [`Probation`], and so the time between two kills of an adapter that always freezes.
/// An adapter that does not freeze for this long after its probation begins anew.
const FROZEN_KILL_EVERY: Duration = Duration::from_secs(600);
/// How long the adapter process may be unready before its clients are sent to a ready adapter. An
/// adapter that stays unready ends the streams that require a leader, with the error "no leader".
/// The wait is short enough that the clients leave before they get that error.
const SEND_AWAY_AFTER: Duration = Duration::from_secs(1);
/// Minimum time between the first and the last "ready" answer from other adapters before the
/// clients are failed over. When the journal is back after an outage, all adapters notice in less
/// than this time. So an adapter that is still unready by then has a problem of its own.
const READY_TWICE: Duration = Duration::from_millis(500);
/// How long the adapter process must be ready after a failover before it gets its clients back. The
/// supervisor waits because the process may be about to fail again.
const TRUSTED_AFTER: Duration = Duration::from_secs(5);
/// Age at which another adapter's last "ready" answer expires.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(5);
/// How long a planned restart waits for another adapter to answer that it would serve the clients.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// The supervisor's next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SupervisorAction {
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
    report: ReportToSupervisor,
    /// When the readiness of the adapter process last changed.
    since: Instant,
    /// The time since which other adapters have been continuously ready while this adapter was not.
    others_since: Option<Instant>,
    /// Number of checks since the last report.
    silent: u32,
    /// The check since which the silent process has not run, and the number of checks since then,
    /// with that one.
    still: Option<(Instant, u32)>,
    /// The process is frozen, and a standby adapter can take its place.
    is_replaceable: bool,
    /// Number of consecutive reports of stuck work.
    stuck: u32,
    /// Set by the last kill of a frozen process. It outlives the process.
    probation: Option<Probation>,
    /// Number of `Accept` and `SendAway` orders sent so far.
    orders: u64,
    /// The adapter process had to send its clients away.
    sent_away: bool,
    renewal: Option<Renewal>,
}

/// The time after the kill of a frozen process in which the clients stay at a standby adapter, as
/// long as one serves. It is zero after a first kill, five seconds after a second one, and then
/// doubles (backoff).
#[derive(Clone, Copy)]
struct Probation {
    length: Duration,
    ends: Instant,
}

impl Probation {
    /// The probation for a kill at `now`.
    fn after(last: Option<Probation>, now: Instant) -> Probation {
        let length = match last {
            Some(last) if now < last.ends + FROZEN_KILL_EVERY => {
                (2 * last.length).clamp(TRUSTED_AFTER, FROZEN_KILL_EVERY)
            }
            _ => Duration::ZERO,
        };
        Probation {
            length,
            ends: now + length,
        }
    }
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
            report: ReportToSupervisor::default(),
            since: now,
            others_since: None,
            silent: 0,
            still: None,
            is_replaceable: false,
            stuck: 0,
            probation: None,
            orders: 0,
            sent_away: false,
            renewal: None,
        }
    }

    /// The policy for the next adapter process.
    pub fn next(&self, now: Instant) -> SupervisionPolicy {
        SupervisionPolicy {
            probation: self.probation,
            ..SupervisionPolicy::begin(now)
        }
    }

    pub fn receive(&mut self, report: ReportToSupervisor, now: Instant) {
        if report.ready != self.report.ready {
            self.since = now;
        }
        self.stuck = if report.stuck.is_some() {
            self.stuck + 1
        } else {
            0
        };
        self.report = report;
        self.silent = 0;
        self.still = None;
        self.is_replaceable = false;
    }

    /// A check, to be called after each half second without a report. `has_run` says whether the
    /// process has run since the last check. `caught_up` is the time of the last "ready" answer
    /// from an adapter that had applied as far.
    pub fn on_silence(&mut self, now: Instant, has_run: bool, caught_up: Option<Instant>) {
        self.silent += 1;
        let (since, checks) = self
            .still
            .filter(|_| !has_run)
            .map_or((now, 1), |(since, checks)| (since, checks + 1));
        self.still = Some((since, checks));
        self.is_replaceable = checks >= FROZEN_CHECKS && caught_up.is_some_and(|at| at > since);
    }

    /// Begins a planned restart. It ends a probation, because the operator may have fixed the cause
    /// of the freezes.
    pub fn renew(&mut self, now: Instant) {
        self.probation = None;
        self.renewal.get_or_insert(Renewal {
            begun: now,
            left: None,
        });
    }

    pub fn is_renewing(&self) -> bool {
        self.renewal.is_some()
    }

    /// Whether the next decision depends on which other adapters are ready.
    pub fn needs_others(&self) -> bool {
        self.report.lacks_space
            || !self.report.ready
            || !self.report.accepts
            || self.renewal.is_some()
            || self.silent > 0
            || self.stuck > 0
    }

    /// Whether a ready process may take its clients back from a standby adapter that serves them.
    fn is_trusted(&self, now: Instant) -> bool {
        let is_steady = !self.sent_away || now.duration_since(self.since) >= TRUSTED_AFTER;
        is_steady && self.probation.is_none_or(|probation| now >= probation.ends)
    }

    /// Decides the next step. `other` is the time of the last "ready" answer from another adapter.
    pub fn decide(&mut self, now: Instant, other: Option<Instant>) -> SupervisorAction {
        let others_serve = other.is_some_and(|at| now.duration_since(at) < ANSWER_AGE_MAX);
        let (silent_max, stuck_max) = if others_serve {
            (SILENT_CHECKS_MAX, 0)
        } else {
            (SILENT_CHECKS_ALONE_MAX, STUCK_REPORTS_ALONE_MAX)
        };
        if self.silent > silent_max {
            return SupervisorAction::Kill("it reports nothing any more".into());
        }
        if self.is_replaceable && self.report.accepts {
            self.probation = Some(Probation::after(self.probation, now));
            return SupervisorAction::Kill("it is frozen, and a standby adapter is ready".into());
        }
        // Only `stuck` gets the process killed. An entry that merely takes long to apply
        // (`report.inside`) does not, because the next process would have to apply the same entry.
        if let Some(stuck) = &self.report.stuck
            && self.stuck > stuck_max
        {
            return SupervisorAction::Kill(format!("its work does not advance: {stuck}"));
        }
        // The adapter process has not executed the last order yet.
        if self.report.orders != self.orders {
            return SupervisorAction::Nothing;
        }
        let ReportToSupervisor { accepts, ready, .. } = self.report;
        let is_ready_since = |then: Instant| other.is_some_and(|at| at > then);
        self.others_since = match other {
            Some(at) if !ready && at > self.since => Some(self.others_since.unwrap_or(at)),
            _ => None,
        };
        let others_are_better = is_ready_since(self.others_since.unwrap_or(now) + READY_TWICE);
        // A lack of space is no change of the leader, and writes wait for this failover.
        let must_leave = self.report.lacks_space && is_ready_since(self.since)
            || now.duration_since(self.since) >= SEND_AWAY_AFTER && others_are_better;
        let is_trusted = self.is_trusted(now);
        let step = match &mut self.renewal {
            Some(Renewal {
                left: Some(left), ..
            }) if now.duration_since(*left) < SPREAD && others_serve => SupervisorAction::Forward,
            Some(Renewal {
                begun,
                left: left @ None,
            }) if accepts && now.duration_since(*begun) < ANSWER_MAX => {
                if !is_ready_since(*begun) {
                    return SupervisorAction::Nothing;
                }
                *left = Some(now);
                SupervisorAction::SendAway
            }
            Some(_) => SupervisorAction::End,
            None => match (accepts, ready) {
                (false, true) if is_trusted || !others_serve => SupervisorAction::Accept,
                (true, false) if must_leave => {
                    self.sent_away = true;
                    SupervisorAction::SendAway
                }
                (true, _) => SupervisorAction::Nothing,
                (false, _) => SupervisorAction::Forward,
            },
        };
        self.orders += u64::from(matches!(
            step,
            SupervisorAction::Accept | SupervisorAction::SendAway
        ));
        step
    }
}

/// Longest pause between restarts when processes keep exiting at the same position of the journal.
/// It is long because each restart costs the journal a replay, and an operator has to investigate
/// anyway.
const PAUSE_AT_ONE_PLACE_MAX: Duration = Duration::from_secs(300);
/// The backoff is reset if a process ran for this long and got further in the journal than its
/// predecessor, because it then probably died of a different cause.
const LIVED_LONG: Duration = Duration::from_secs(60);

/// Counts the restarts, and adjusts their backoff.
pub struct RestartCounter {
    /// The highest served position of any process of this adapter.
    reached: Position,
    /// Number of consecutive processes that ended at that position.
    pub at_one_place: u64,
    /// Number of all processes that ended by themselves or were killed.
    pub unplanned: u64,
}

impl RestartCounter {
    pub fn new(reached: Position) -> RestartCounter {
        RestartCounter {
            reached,
            at_one_place: 0,
            unplanned: 0,
        }
    }

    /// Records how far the running process has got. Once it has passed the position at which the
    /// others ended, that trouble is over.
    pub fn advanced(&mut self, reached: Position) {
        if reached > self.reached {
            self.at_one_place = 0;
        }
    }

    /// Like [`RestartCounter::died`], for a process whose disk takes no files. The journal's entries
    /// are not the cause, so the pause stays short, and service returns soon after the repair.
    pub fn died_of_disk(&mut self, backoff: &mut Backoff) -> Duration {
        self.at_one_place = 0;
        self.unplanned += 1;
        *backoff = backoff.up_to(Backoff::RESTART.longest());
        backoff.next_delay()
    }

    /// Records that a process ended by itself or was killed. Returns how long to wait before the
    /// next start.
    pub fn died(&mut self, backoff: &mut Backoff, reached: Position, lived: Duration) -> Duration {
        if reached > self.reached {
            self.reached = reached;
            self.at_one_place = 0;
            if lived > LIVED_LONG {
                backoff.reset();
            }
        }
        self.at_one_place += 1;
        self.unplanned += 1;
        let longest = if self.at_one_place > 1 {
            PAUSE_AT_ONE_PLACE_MAX
        } else {
            Backoff::RESTART.longest()
        };
        *backoff = backoff.up_to(longest);
        backoff.next_delay()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor::link::LongEntryProgress;

    /// An adapter process that executes orders at once, and a clock in milliseconds.
    struct Scene {
        begun: Instant,
        policy: SupervisionPolicy,
        report: ReportToSupervisor,
        other: Option<u64>,
    }

    impl Scene {
        fn begin() -> Scene {
            let begun = Instant::now();
            Scene {
                begun,
                policy: SupervisionPolicy::begin(begun),
                report: ReportToSupervisor::default(),
                other: None,
            }
        }

        /// A scene whose adapter process is serving.
        fn serving() -> Scene {
            let mut scene = Scene::begin();
            assert_eq!(scene.at(0, true), SupervisorAction::Accept);
            assert_eq!(scene.at(100, true), SupervisorAction::Nothing);
            scene
        }

        fn after(&self, millis: u64) -> Instant {
            self.begun + Duration::from_millis(millis)
        }

        fn at(&mut self, millis: u64, ready: bool) -> SupervisorAction {
            let now = self.after(millis);
            self.report.ready = ready;
            self.policy.receive(self.report.clone(), now);
            let step = self
                .policy
                .decide(now, self.other.map(|other| self.after(other)));
            if let SupervisorAction::Accept | SupervisorAction::SendAway = step {
                self.report.accepts = step == SupervisorAction::Accept;
                self.report.orders += 1;
            }
            step
        }

        /// The process is silent from `millis` on. For each check, `evidence` says whether the
        /// process has run, and whether a standby adapter then answers that it has caught up.
        /// Returns the milliseconds until the kill.
        fn silent_from(&mut self, millis: u64, evidence: impl Fn(u64) -> (bool, bool)) -> u64 {
            let mut caught_up = Some(self.after(millis));
            let kills = |silence: &u64| {
                let now = self.after(millis + silence);
                let (has_run, answers) = evidence(*silence);
                self.policy.on_silence(now, has_run, caught_up);
                assert!(self.policy.needs_others());
                if answers {
                    caught_up = Some(now + Duration::from_millis(5));
                }
                matches!(
                    self.policy.decide(now, caught_up),
                    SupervisorAction::Kill(_)
                )
            };
            (500..100_000).step_by(500).find(kills).unwrap()
        }

        /// The process freezes beside a standby adapter, and is replaced. Returns when that is.
        fn freeze(&mut self, millis: u64) -> u64 {
            assert_eq!(self.silent_from(millis, |_| (false, true)), 1500);
            self.policy = self.policy.next(self.after(millis + 1500));
            self.report = ReportToSupervisor::default();
            millis + 1500
        }

        /// The process is ready from `millis` on, while a standby adapter serves. Returns when the
        /// process gets its clients.
        fn clients_return(&mut self, millis: u64) -> u64 {
            let accepts = |at: &u64| {
                self.other = Some(*at);
                self.at(*at, true) == SupervisorAction::Accept
            };
            let returned = (millis..1 << 30).step_by(500).find(accepts).unwrap();
            assert_eq!(self.at(returned, true), SupervisorAction::Nothing);
            returned
        }
    }

    #[test]
    fn an_adapter_without_space_fails_over_at_the_first_answer() {
        let mut scene = Scene::serving();
        scene.other = Some(150);
        scene.report.lacks_space = true;
        assert_eq!(scene.at(200, false), SupervisorAction::Nothing);
        scene.other = Some(210);
        assert_eq!(scene.at(400, false), SupervisorAction::SendAway);
    }

    #[test]
    fn the_supervisor_forwards_until_the_adapter_process_is_ready() {
        let mut scene = Scene::begin();
        assert_eq!(scene.at(0, false), SupervisorAction::Forward);
        assert_eq!(scene.at(5000, true), SupervisorAction::Accept);
        // Nothing else is decided until the order is executed.
        let report = ReportToSupervisor {
            ready: true,
            ..ReportToSupervisor::default()
        };
        scene.policy.receive(report, scene.after(5100));
        assert_eq!(
            scene.policy.decide(scene.after(5100), None),
            SupervisorAction::Nothing
        );
    }

    #[test]
    fn clients_stay_unless_a_standby_adapter_is_ready() {
        let mut scene = Scene::serving();
        scene.other = Some(900);
        assert_eq!(scene.at(1000, false), SupervisorAction::Nothing);
        assert_eq!(
            scene.at(60_000, false),
            SupervisorAction::Nothing,
            "an answer from before this adapter became unready does not count"
        );
        scene.other = Some(59_900);
        assert_eq!(
            scene.at(60_100, false),
            SupervisorAction::Nothing,
            "once is not enough"
        );
        scene.other = Some(60_900);
        assert_eq!(scene.at(61_000, false), SupervisorAction::SendAway);
        assert_eq!(scene.at(61_100, false), SupervisorAction::Forward);
        scene.other = Some(62_000);
        assert_eq!(
            scene.at(62_000, true),
            SupervisorAction::Forward,
            "the adapter may be about to fail again"
        );
        scene.other = Some(67_000);
        assert_eq!(scene.at(67_000, true), SupervisorAction::Accept);
    }

    /// In each case, this adapter becomes unready after one second, because the journal changes its
    /// leader or because the adapter itself fails. Each moment lists the time, whether this adapter
    /// is ready, and when another adapter last answered "ready". The last field of a case says
    /// whether the clients must be sent away.
    #[test]
    fn clients_leave_only_to_adapters_that_stay_ready() {
        type Moment = (u64, bool, Option<u64>);
        let scenes: [(&str, &[Moment], bool); 6] = [
            (
                "all are back within a moment",
                &[
                    (5000, false, None),
                    (5100, false, Some(5050)),
                    (5300, true, Some(5050)),
                ],
                false,
            ),
            (
                "two others are back first",
                &[
                    (5100, false, Some(5050)),
                    (5200, false, Some(5150)),
                    (5400, true, None),
                ],
                false,
            ),
            (
                "it is back when the second probe is answered",
                &[(5100, false, Some(5050)), (6050, true, Some(6000))],
                false,
            ),
            (
                "another one was ready, and is not",
                &[
                    (5100, false, Some(5050)),
                    (6100, false, None),
                    (7100, false, Some(7050)),
                ],
                false,
            ),
            (
                "it is cut off",
                &[(2100, false, Some(1100)), (2200, false, Some(2150))],
                true,
            ),
            (
                "it stays away after a failover",
                &[(5100, false, Some(5050)), (6100, false, Some(6050))],
                true,
            ),
        ];
        for (name, moments, leaves) in scenes {
            let mut scene = Scene::serving();
            scene.at(1000, false);
            let steps = moments.iter().map(|(at, ready, other)| {
                scene.other = *other;
                scene.at(*at, *ready)
            });
            assert_eq!(
                steps
                    .collect::<Vec<_>>()
                    .contains(&SupervisorAction::SendAway),
                leaves,
                "{name}"
            );
        }
    }

    #[test]
    fn clients_return_at_once_if_no_standby_adapter_serves() {
        let mut scene = Scene::serving();
        scene.at(1000, false);
        scene.other = Some(1100);
        scene.at(1100, false);
        scene.other = Some(2000);
        assert_eq!(scene.at(2000, false), SupervisorAction::SendAway);
        scene.other = None;
        assert_eq!(scene.at(3000, true), SupervisorAction::Accept);
    }

    #[test]
    fn an_upgrade_waits_until_clients_have_moved() {
        let mut scene = Scene::serving();
        scene.other = Some(50);
        scene.policy.renew(scene.after(1000));
        assert_eq!(
            scene.at(1000, true),
            SupervisorAction::Nothing,
            "an earlier answer does not count: that adapter may restart, too"
        );
        scene.other = Some(1200);
        assert_eq!(scene.at(1300, true), SupervisorAction::SendAway);
        scene.other = Some(9000);
        assert_eq!(scene.at(10_000, true), SupervisorAction::Forward);
        scene.other = Some(11_000);
        assert_eq!(scene.at(11_400, true), SupervisorAction::End);
    }

    #[test]
    fn an_upgrade_without_standby_adapters_ends_soon() {
        let mut scene = Scene::serving();
        scene.policy.renew(scene.after(1000));
        assert_eq!(scene.at(3900, true), SupervisorAction::Nothing);
        assert_eq!(scene.at(4000, true), SupervisorAction::End);
        // The other adapter fails while it serves.
        let mut scene = Scene::serving();
        scene.policy.renew(scene.after(1000));
        scene.other = Some(1100);
        assert_eq!(scene.at(1100, true), SupervisorAction::SendAway);
        scene.other = None;
        assert_eq!(scene.at(1500, true), SupervisorAction::End);
    }

    #[test]
    fn only_a_silent_or_stuck_adapter_process_is_killed() {
        let mut scene = Scene::serving();
        for second in 1..100 {
            assert_eq!(
                scene.at(1000 * second, false),
                SupervisorAction::Nothing,
                "the journal may be away for long"
            );
        }
        assert_eq!(
            scene.silent_from(100_000, |_| (false, false)),
            60_500,
            "an earlier answer does not count"
        );
        scene.report.stuck = Some("serve-1".into());
        scene.other = Some(169_000);
        assert!(
            matches!(scene.at(170_000, true), SupervisorAction::Kill(why) if why.ends_with("serve-1"))
        );
    }

    #[test]
    fn without_a_standby_a_stuck_process_gets_a_minute() {
        let mut scene = Scene::serving();
        let stuck = Some("serve-1".to_owned());
        for millis in (10_000..100_000).step_by(200) {
            scene.report.stuck = stuck.clone().filter(|_| millis != 50_000);
            assert_eq!(
                scene.at(millis, true),
                SupervisorAction::Nothing,
                "it advanced once"
            );
        }
        assert!(scene.policy.needs_others());
        assert_eq!(scene.at(100_000, true), SupervisorAction::Nothing);
        assert!(matches!(scene.at(100_200, true), SupervisorAction::Kill(_)));
    }

    #[test]
    fn only_a_frozen_process_with_a_standby_is_killed_early() {
        let killed_after =
            |evidence: fn(u64) -> (bool, bool)| Scene::serving().silent_from(100, evidence);
        assert_eq!(killed_after(|_| (false, true)), 1500);
        assert_eq!(
            killed_after(|_| (true, true)),
            10_500,
            "it is busy or starved"
        );
        assert_eq!(
            killed_after(|silence| (silence <= 3000, true)),
            4000,
            "it freezes after long work"
        );
        assert_eq!(
            killed_after(|silence| (false, silence >= 3000)),
            3500,
            "the standby adapter was behind"
        );
        assert_eq!(
            killed_after(|silence| (silence <= 3000, silence < 3000)),
            60_500,
            "it may have applied more"
        );
        assert_eq!(
            Scene::begin().silent_from(0, |_| (false, true)),
            10_500,
            "it has no clients"
        );
    }

    /// The supervisor wakes before its child, and runs one check.
    #[test]
    fn a_pause_of_the_machine_is_no_silence() {
        let mut scene = Scene::serving();
        for hour in 1..10 {
            let now = scene.after(hour * 3_600_000);
            scene.policy.on_silence(now, false, Some(now));
            assert_eq!(
                scene.policy.decide(now, Some(now)),
                SupervisorAction::Nothing
            );
            assert_eq!(
                scene.at(hour * 3_600_000 + 10, true),
                SupervisorAction::Nothing
            );
        }
    }

    #[test]
    fn repeated_freezes_fail_over_at_once_and_return_later() {
        let mut scene = Scene::serving();
        let mut millis = 1000;
        for seconds in [0, 5, 10, 20, 40, 80, 160, 320, 600, 600] {
            millis = scene.freeze(millis);
            let returned = scene.clients_return(millis);
            assert_eq!(returned - millis, 1000 * seconds);
            millis = returned + 60_000;
        }
        millis = scene.freeze(millis + 540_000);
        assert_eq!(scene.clients_return(millis), millis, "after ten minutes");
    }

    #[test]
    fn a_probation_ends_without_a_standby_or_with_a_reload() {
        let mut scene = Scene::serving();
        let mut millis = scene.freeze(1000);
        millis = scene.clients_return(millis);
        millis = scene.freeze(millis);
        scene.other = Some(millis);
        assert_eq!(scene.at(millis, true), SupervisorAction::Forward);
        scene.other = None;
        assert_eq!(scene.at(millis, true), SupervisorAction::Accept);
        assert_eq!(scene.at(millis, true), SupervisorAction::Nothing);

        millis = scene.freeze(millis);
        scene.policy.renew(scene.after(millis));
        assert_eq!(scene.at(millis, true), SupervisorAction::End);
        scene.policy = scene.policy.next(scene.after(millis));
        assert_eq!(scene.clients_return(millis), millis);
    }

    /// Killing the process would not help, because the next process would have to apply the same
    /// entry.
    #[test]
    fn a_long_entry_never_gets_the_process_killed() {
        let mut scene = Scene::serving();
        for second in 1..10_000 {
            scene.report.inside = Some(LongEntryProgress {
                position: 7,
                keys: second,
                seconds: second,
            });
            assert_eq!(scene.at(1000 * second, true), SupervisorAction::Nothing);
        }
    }

    #[test]
    fn repeated_crashes_at_one_position_are_backed_off() {
        let mut restarts = RestartCounter::new(Position(5));
        let mut backoff = Backoff::RESTART;
        let pauses = [9, 9, 9, 9]
            .map(|reached| restarts.died(&mut backoff, Position(reached), Duration::from_secs(90)));
        assert!(
            pauses.is_sorted() && pauses[3] == Duration::from_millis(800),
            "{pauses:?}"
        );
        assert_eq!(restarts.at_one_place, 4);
        let longest = (0..20)
            .map(|_| restarts.died(&mut backoff, Position(9), Duration::ZERO))
            .max();
        assert_eq!(longest, Some(PAUSE_AT_ONE_PLACE_MAX));
        assert_eq!(
            restarts.died(&mut backoff, Position(10), Duration::from_secs(90)),
            Duration::from_millis(100)
        );
        assert_eq!(restarts.at_one_place, 1);
    }

    #[test]
    fn the_count_of_exits_at_one_position_ends_with_its_cause() {
        let mut restarts = RestartCounter::new(Position(5));
        let mut backoff = Backoff::RESTART;
        for _ in 0..20 {
            restarts.died(&mut backoff, Position(5), Duration::ZERO);
        }
        restarts.advanced(Position(5));
        assert_eq!(restarts.at_one_place, 20);
        restarts.advanced(Position(6));
        assert_eq!(restarts.at_one_place, 0);
        let pause = restarts.died_of_disk(&mut backoff);
        assert_eq!(pause, Backoff::RESTART.longest());
        assert_eq!(restarts.at_one_place, 0);
    }

    #[test]
    fn progress_ends_the_long_backoff() {
        let mut restarts = RestartCounter::new(Position(5));
        let mut backoff = Backoff::RESTART;
        let longest = (0..20)
            .map(|_| restarts.died(&mut backoff, Position(5), Duration::ZERO))
            .max();
        assert_eq!(longest, Some(PAUSE_AT_ONE_PLACE_MAX));
        assert_eq!(
            restarts.died(&mut backoff, Position(6), Duration::ZERO),
            Backoff::RESTART.longest()
        );
    }
}
