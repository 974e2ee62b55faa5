//! Decides when a feature level rises by itself. Nodes and adapters follow the same rule (ADR 15).
//!
//! A rise rules out a rollback to the previous release. So it waits until all members have supported
//! the level for a day. Every member keeps this count, so a change of leader does not restart it.
//! The count is in memory only: a restart can delay the rise, but never bring it forward.

use std::time::Duration;

use tokio::time::Instant;

/// How long all members must support a level before it rises. A day covers one cycle of a cluster's
/// load.
pub const WAIT: Duration = Duration::from_secs(24 * 3600);
/// The most time that one check counts, because a process that was paused has not watched the
/// members meanwhile.
const STEP_MAX: Duration = Duration::from_secs(5);

/// For how long all members have supported a level.
#[derive(Debug, Default)]
pub struct LevelSupportTimer {
    level: u32,
    lasted: Duration,
    /// The time of the previous check, if all members were present at it.
    checked: Option<Instant>,
}

impl LevelSupportTimer {
    /// Takes the highest level that all members support, or `None` if a member is down. Returns
    /// that level once it has lasted for `wait`. Call it about once a second.
    ///
    /// While a member is down, the count stands still and no level is returned, because the member
    /// may come back with an older release. A change of the common level, as after a rollback,
    /// restarts the count.
    pub fn check(&mut self, common: Option<u32>, now: Instant, wait: Duration) -> Option<u32> {
        let previous = std::mem::replace(&mut self.checked, common.map(|_| now));
        let level = common?;
        if level != self.level {
            (self.level, self.lasted) = (level, Duration::ZERO);
        } else if let Some(previous) = previous {
            self.lasted += now.saturating_duration_since(previous).min(STEP_MAX);
        }
        (self.lasted >= wait).then_some(level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = WAIT.as_secs();

    /// Checks once a second through phases of a common level and a length. Returns the second at
    /// which level 2 is due.
    fn due_at(phases: &[(Option<u32>, u64)]) -> Option<u64> {
        let mut support = LevelSupportTimer::default();
        let began = Instant::now();
        let checks = phases
            .iter()
            .flat_map(|(common, seconds)| (0..*seconds).map(move |_| *common));
        let mut is_due = |common, second| {
            support.check(common, began + Duration::from_secs(second), WAIT) == Some(2)
        };
        checks
            .zip(0..)
            .find(|(common, second)| is_due(*common, *second))
            .map(|(_, second)| second)
    }

    #[test]
    fn a_level_is_due_a_day_after_the_last_upgrade() {
        assert_eq!(
            due_at(&[(Some(1), 2 * DAY), (Some(2), 2 * DAY)]),
            Some(3 * DAY)
        );
    }

    #[test]
    fn a_rollback_restarts_the_day() {
        assert_eq!(
            due_at(&[(Some(2), DAY - 1), (Some(1), 1), (Some(2), 2 * DAY)]),
            Some(2 * DAY)
        );
    }

    #[test]
    fn the_time_of_a_member_that_is_down_does_not_count() {
        assert_eq!(
            due_at(&[(Some(2), 101), (None, 2 * DAY - 101), (Some(2), DAY)]),
            Some(3 * DAY - 100)
        );
    }

    #[test]
    fn a_pause_of_the_process_does_not_count() {
        let mut support = LevelSupportTimer::default();
        let began = Instant::now();
        support.check(Some(2), began, WAIT);
        assert_eq!(support.check(Some(2), began + 2 * WAIT, WAIT), None);
    }
}
