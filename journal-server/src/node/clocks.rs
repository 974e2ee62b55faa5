//! The time by the clocks of a majority of the voters, so that one wrong clock (clock skew) cannot
//! make retention delete a recent entry (ADR 44). Each node reports its clock when it answers a
//! health report. This module does no I/O.
//!
//! An entry's age is the difference of two times. It seems too high if the entry's time is behind,
//! or if the present time is ahead. So each of the two is bounded from its dangerous side:
//!
//! - [`MajorityWallClock::stamp`] gives an entry a time that a majority of the clocks *has not
//!   passed* by more than [`TOLERANCE_MS`]. That holds for every entry, because a limit may be set
//!   later.
//! - [`MajorityWallClock::old_below`] counts back from a time that a majority of the clocks *has
//!   reached*.
//!
//! While fewer than a majority of the clocks are wrong, each of these majorities has a right one.
//! So the entry was admitted no later than its time plus the tolerance, and the present is no
//! earlier than the second time. An entry whose time is below `old_below` is therefore truly old,
//! whichever node stamped it and whichever leads now.
//!
//! If all voters answer, both times are the median. If only a bare majority answers, they are its
//! latest and its earliest clock, so a wrong clock among them keeps entries for longer. A single
//! voter can only trust its own clock.
//!
//! Between two answers, a node advances the others' clocks by the time that has passed here. So the
//! argument assumes that a machine's monotonic clock and its time of day do not both stand still
//! while it goes on leading.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use crate::node::peer_disks::SILENCE;
use crate::process::env::WallClock;

/// A leader stamps entries with its own clock while that differs from the majority's by at most
/// this many milliseconds. Its own clock is more exact, because the others' are known only to
/// within a round trip, which counts only if it takes less than this.
const TOLERANCE_MS: u64 = 2000;

/// Both clocks of this node at one moment.
#[derive(Debug, Clone, Copy)]
pub struct ClockReading {
    at: Instant,
    time_ms: u64,
}

impl ClockReading {
    pub fn of(clock: &WallClock) -> ClockReading {
        ClockReading {
            at: Instant::now(),
            time_ms: clock.now_ms(),
        }
    }
}

/// Another node's clock showed `time_ms` at some moment after `asked`.
#[derive(Debug)]
struct Reading {
    asked: ClockReading,
    time_ms: u64,
}

impl Reading {
    fn is_recent(&self, now: ClockReading) -> bool {
        now.at.saturating_duration_since(self.asked.at) < SILENCE
    }

    /// The latest time that this clock can show now. Both local clocks measure the time since the
    /// question, because the monotonic one stands still while a machine is suspended, and the time
    /// of day may be set back.
    fn latest(&self, now: ClockReading) -> u64 {
        let monotonic_ms = now.at.saturating_duration_since(self.asked.at).as_millis() as u64;
        self.time_ms
            .saturating_add(monotonic_ms.max(now.time_ms.saturating_sub(self.asked.time_ms)))
    }
}

#[derive(Debug, Default)]
pub struct MajorityWallClock {
    /// The other voters. `None` until they are known, because this node alone would otherwise count
    /// as a majority.
    voters: Option<BTreeSet<u64>>,
    readings: BTreeMap<u64, Reading>,
}

impl MajorityWallClock {
    pub fn set_voters(&mut self, voters: BTreeSet<u64>) {
        self.voters = Some(voters);
    }

    pub fn on_answer(&mut self, node: u64, asked: ClockReading, time_ms: u64) {
        self.readings.insert(node, Reading { asked, time_ms });
    }

    /// The other voters' last readings, the newest first, and how many of them form a majority with
    /// this node.
    fn others(&self) -> Option<(Vec<&Reading>, usize)> {
        let voters = self.voters.as_ref()?;
        let mut readings: Vec<&Reading> = voters
            .iter()
            .filter_map(|node| self.readings.get(node))
            .collect();
        readings.sort_by_key(|reading| Reverse(reading.asked.at));
        Some((readings, voters.len().div_ceil(2)))
    }

    /// The time for an entry that is admitted now. `None` until a majority has answered once.
    pub fn stamp(&self, now: ClockReading) -> Option<u64> {
        let (readings, needed) = self.others()?;
        // An old reading counts only where the majority needs it. Late answers must not stop the
        // appends, but a dead node's reading is only as right as the local clocks that advance it.
        let counted = readings
            .iter()
            .enumerate()
            .filter(|(rank, reading)| *rank < needed || reading.is_recent(now));
        let mut times: Vec<u64> = counted
            .map(|(_, reading)| reading.latest(now))
            .chain([now.time_ms])
            .collect();
        times.sort_unstable();
        let majority = *times.get(needed)?;
        Some(if majority.abs_diff(now.time_ms) <= TOLERANCE_MS {
            now.time_ms
        } else {
            majority
        })
    }

    /// An entry with a time below the result is older than `age_ms`. `None` unless a majority has
    /// answered recently.
    pub fn old_below(&self, now: ClockReading, age_ms: u64) -> Option<u64> {
        let (readings, needed) = self.others()?;
        let recent = readings.iter().filter(|reading| reading.is_recent(now));
        let mut times: Vec<u64> = recent
            .map(|reading| reading.time_ms)
            .chain([now.time_ms])
            .collect();
        times.sort_unstable_by_key(|time_ms| Reverse(*time_ms));
        Some(
            times
                .get(needed)?
                .saturating_sub(age_ms)
                .saturating_sub(TOLERANCE_MS),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    const RIGHT: u64 = 1_800_000_000_000;
    const HOUR: u64 = 3_600_000;

    /// A node whose clock shows `own`, and which has just heard these clocks. `None` stands for a
    /// voter that is down.
    fn node(own: u64, others: &[Option<u64>]) -> (MajorityWallClock, ClockReading) {
        let mut clocks = MajorityWallClock::default();
        let now = ClockReading {
            at: Instant::now(),
            time_ms: own,
        };
        clocks.set_voters((0..others.len() as u64).collect());
        for (node, time_ms) in (0..).zip(others) {
            time_ms
                .iter()
                .for_each(|time_ms| clocks.on_answer(node, now, *time_ms));
        }
        (clocks, now)
    }

    proptest! {
        #[test]
        fn a_wrong_minority_makes_no_entry_seem_older(
            voters in 2..8usize,
            wrong in prop::collection::vec((0..8usize, RIGHT - HOUR..RIGHT + HOUR), 3),
            down in prop::collection::vec(prop::bool::weighted(0.3), 8),
        ) {
            let mut times = vec![RIGHT; voters];
            wrong.into_iter().take(voters / 2).for_each(|(node, time_ms)| times[node % voters] = time_ms);
            let others: Vec<_> = times[1..].iter().zip(down).map(|(time, down)| (!down).then_some(*time)).collect();
            let (clocks, now) = node(times[0], &others);
            let has_majority = 2 * (others.iter().flatten().count() + 1) > voters;
            let stamp = clocks.stamp(now);
            let old_below = clocks.old_below(now, HOUR);
            prop_assert_eq!((stamp.is_some(), old_below.is_some()), (has_majority, has_majority));
            prop_assert!(stamp.is_none_or(|stamp| stamp + TOLERANCE_MS >= RIGHT));
            prop_assert!(old_below.is_none_or(|below| below + TOLERANCE_MS + HOUR <= RIGHT));
        }
    }

    #[test]
    fn two_right_clocks_overrule_the_leaders() {
        for (own, stamp) in [
            (RIGHT - HOUR, RIGHT),
            (RIGHT + HOUR, RIGHT),
            (RIGHT + 5, RIGHT + 5),
        ] {
            let (clocks, now) = node(own, &[Some(RIGHT); 2]);
            assert_eq!(
                (clocks.stamp(now), clocks.old_below(now, 0)),
                (Some(stamp), Some(RIGHT - TOLERANCE_MS))
            );
        }
        assert_eq!(
            MajorityWallClock::default().stamp(node(RIGHT, &[]).1),
            None,
            "the voters are not known yet"
        );
    }

    #[test]
    fn old_readings_stamp_entries_but_delete_none() {
        let (clocks, asked) = node(RIGHT, &[Some(RIGHT); 2]);
        let set_back = ClockReading {
            at: asked.at + Duration::from_millis(HOUR),
            time_ms: 0,
        };
        let resumed = ClockReading {
            at: asked.at,
            time_ms: RIGHT + HOUR,
        };
        assert_eq!(
            [set_back, resumed].map(|now| clocks.stamp(now)),
            [Some(RIGHT + HOUR); 2]
        );
        assert_eq!(clocks.old_below(set_back, 0), None);
    }

    /// Both clocks of this node have stood still for an hour, so the reading of the dead node 1 is
    /// an hour behind, too.
    #[test]
    fn a_dead_voter_does_not_confirm_a_wrong_clock() {
        let (mut clocks, asked) = node(RIGHT, &[Some(RIGHT); 2]);
        let now = ClockReading {
            at: asked.at + SILENCE,
            ..asked
        };
        clocks.on_answer(0, now, RIGHT + HOUR);
        assert_eq!(clocks.stamp(now), Some(RIGHT + HOUR));
    }
}
