//! Space levels: how much disk space is left, as a level that decides what is still admitted (disk
//! pressure).
//!
//! This module does no I/O. There are four thresholds of free space:
//! `low > urgent > reserve > floor`. The level is named after the lowest threshold that the free
//! space is under. The level gets worse as soon as the free space falls under a threshold. It gets
//! better only when the free space exceeds the threshold by a margin (hysteresis), so that creating
//! or deleting one file does not make the level flap.

use std::fmt;

use crate::config::SpaceThreshold;

/// The free disk space, as a level that decides which writes are admitted. Each level also refuses
/// all writes that the levels before it refuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum SpaceLevel {
    /// Everything is admitted.
    Ok = 0,
    /// Below `low`: a leader refuses ordinary entries.
    Low = 1,
    /// Below `urgent`: a leader refuses urgent entries too.
    Urgent = 2,
    /// Below `reserve`: a follower accepts only those entries that release disk space (such as
    /// trims), and a limited amount of ordinary entries (see `ReserveBytesTaken`).
    Reserve = 3,
    /// Below `floor`: the node writes only the data that it needs to vote.
    Floor = 4,
}

impl SpaceLevel {
    const ALL: [SpaceLevel; 5] = [
        SpaceLevel::Ok,
        SpaceLevel::Low,
        SpaceLevel::Urgent,
        SpaceLevel::Reserve,
        SpaceLevel::Floor,
    ];

    /// Decodes a level from a message. A level that this version does not know counts as the worst.
    pub fn from_wire(level: u32) -> SpaceLevel {
        SpaceLevel::ALL
            .get(level as usize)
            .copied()
            .unwrap_or(SpaceLevel::Floor)
    }

    /// Whether a leader may admit an entry.
    pub fn admits(self, urgent: bool) -> bool {
        self < if urgent {
            SpaceLevel::Urgent
        } else {
            SpaceLevel::Low
        }
    }
}

impl fmt::Display for SpaceLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["ok", "low", "urgent", "reserve", "floor"][*self as usize])
    }
}

/// Bytes of ordinary entries that a follower has accepted since its disk fell below `reserve`.
///
/// Raft replicates entries in order, so a follower receives an entry that frees space (a trim) only
/// after it has accepted the ordinary entries before it. The follower therefore accepts a limited
/// amount of ordinary entries. Without the limit, ordinary entries would use up the reserve down to
/// `floor`, where nothing is accepted.
#[derive(Debug, Default)]
pub struct ReserveBytesTaken {
    taken_bytes: u64,
}

impl ReserveBytesTaken {
    const BYTES_MAX: u64 = 8 << 20;

    /// Whether the follower accepts a request that has this many bytes of ordinary entries in it.
    pub fn takes(&mut self, space_level: SpaceLevel, ordinary_bytes: u64) -> bool {
        if space_level < SpaceLevel::Reserve {
            self.taken_bytes = 0;
            return true;
        }
        let taken_bytes = self.taken_bytes + ordinary_bytes;
        let takes = space_level < SpaceLevel::Floor && taken_bytes <= ReserveBytesTaken::BYTES_MAX;
        if takes {
            self.taken_bytes = taken_bytes;
        }
        takes
    }
}

/// The thresholds of one disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpaceThresholds {
    /// low, urgent, reserve, floor; each above the next.
    bytes: [u64; 4],
}

impl SpaceThresholds {
    /// Derives the thresholds for a disk of this size from `space-low`, or returns why that is
    /// invalid for the disk.
    pub fn of(space_low: SpaceThreshold, total_bytes: u64) -> Result<SpaceThresholds, String> {
        let low = space_low.bytes_of(total_bytes);
        if low >= total_bytes {
            return Err(format!(
                "space-low ({space_low}) is more than the whole disk has ({total_bytes} bytes): nothing would ever be \
                 admitted; lower it or give the journal a larger disk"
            ));
        }
        let eighth = low / 8;
        if eighth == 0 {
            return Err(format!(
                "space-low ({space_low}) keeps no space free for votes: raise it"
            ));
        }
        Ok(SpaceThresholds {
            bytes: [low, 6 * eighth, 4 * eighth, eighth],
        })
    }

    /// The `low` threshold, which is the highest.
    pub fn low(&self) -> u64 {
        self.bytes[0]
    }

    /// The `urgent` threshold, below which a leader refuses all entries of clients.
    pub fn urgent(&self) -> u64 {
        self.bytes[1]
    }

    /// The new level, given the free space and the previous level `before`. `kept_free` is the
    /// space that is kept free for checkpoints. Only ordinary entries must leave it free, so it is
    /// added only to `low`, the threshold at which they are refused.
    pub fn evaluate(&self, free_bytes: u64, kept_free: u64, before: SpaceLevel) -> SpaceLevel {
        let mut thresholds = *self;
        thresholds.bytes[0] = thresholds.bytes[0].saturating_add(kept_free);
        let level = thresholds.level(free_bytes, false);
        if level >= before {
            level
        } else {
            // The level improves only as far as the free space exceeds the thresholds plus their
            // margins.
            thresholds.level(free_bytes, true).min(before)
        }
    }

    fn level(&self, free_bytes: u64, rising: bool) -> SpaceLevel {
        let under = |threshold: u64| {
            free_bytes < threshold.saturating_add(if rising { margin(threshold) } else { 0 })
        };
        SpaceLevel::ALL[self
            .bytes
            .iter()
            .take_while(|threshold| under(**threshold))
            .count()]
    }
}

/// The bytes by which the free space must exceed a threshold before the level gets better again.
fn margin(threshold: u64) -> u64 {
    (threshold / 10).min(256 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;
    use SpaceThreshold::{Bytes, Percent};
    use proptest::prelude::*;

    fn thresholds() -> SpaceThresholds {
        SpaceThresholds::of(Bytes(1000), 10_000).unwrap()
    }

    #[test]
    fn the_lower_thresholds_are_shares_of_the_highest() {
        let mebibytes = |low| {
            SpaceThresholds::of(low, 8000 << 20)
                .unwrap()
                .bytes
                .map(|bytes| bytes >> 20)
        };
        assert_eq!(mebibytes(Bytes(1 << 30)), [1024, 768, 512, 128]);
        assert_eq!(mebibytes(Percent(10.0)), [800, 600, 400, 100]);
    }

    #[test]
    fn the_level_falls_at_the_threshold_and_rises_a_tenth_above_it() {
        let table = [
            (1000, SpaceLevel::Ok, SpaceLevel::Ok),
            (999, SpaceLevel::Ok, SpaceLevel::Low),
            (1050, SpaceLevel::Low, SpaceLevel::Low),
            (1099, SpaceLevel::Low, SpaceLevel::Low),
            (1100, SpaceLevel::Low, SpaceLevel::Ok),
            (749, SpaceLevel::Low, SpaceLevel::Urgent),
            (0, SpaceLevel::Ok, SpaceLevel::Floor),
            // The level can improve by several steps at once, but only as far as the margins allow.
            (800, SpaceLevel::Floor, SpaceLevel::Urgent),
            (825, SpaceLevel::Floor, SpaceLevel::Low),
            (5000, SpaceLevel::Floor, SpaceLevel::Ok),
            (130, SpaceLevel::Floor, SpaceLevel::Floor),
        ];
        for (free, before, expected) in table {
            assert_eq!(
                thresholds().evaluate(free, 0, before),
                expected,
                "{free} bytes after {before}"
            );
        }
    }

    #[test]
    fn space_that_is_kept_free_concerns_ordinary_entries_only() {
        let table = [
            (3000, SpaceLevel::Ok, SpaceLevel::Ok),
            (2999, SpaceLevel::Ok, SpaceLevel::Low),
            (3299, SpaceLevel::Low, SpaceLevel::Low),
            (3300, SpaceLevel::Low, SpaceLevel::Ok),
            (750, SpaceLevel::Ok, SpaceLevel::Low),
            (749, SpaceLevel::Ok, SpaceLevel::Urgent),
        ];
        for (free, before, expected) in table {
            assert_eq!(
                thresholds().evaluate(free, 2000, before),
                expected,
                "{free} bytes after {before}"
            );
        }
    }

    #[test]
    fn each_level_refuses_what_the_one_before_refuses() {
        assert!(SpaceLevel::Ok.admits(false) && SpaceLevel::Ok.admits(true));
        assert!(!SpaceLevel::Low.admits(false) && SpaceLevel::Low.admits(true));
        for space_level in [SpaceLevel::Urgent, SpaceLevel::Reserve, SpaceLevel::Floor] {
            assert!(
                !space_level.admits(false) && !space_level.admits(true),
                "{space_level}"
            );
        }
    }

    #[test]
    fn entries_in_flight_never_use_up_the_reserve() {
        const MIB: u64 = 1 << 20;
        let mut reserve_use = ReserveBytesTaken::default();
        let table = [
            (SpaceLevel::Urgent, 100 * MIB, true),
            (SpaceLevel::Reserve, 5 * MIB, true),
            (SpaceLevel::Reserve, 3 * MIB, true),
            (SpaceLevel::Reserve, 1, false),
            // A request with only a trim has 0 bytes of ordinary entries, so it is still accepted.
            (SpaceLevel::Reserve, 0, true),
            (SpaceLevel::Floor, 0, false),
            (SpaceLevel::Reserve, 1, false),
            // A level better than `reserve` resets the count of accepted bytes.
            (SpaceLevel::Urgent, 1, true),
            (SpaceLevel::Reserve, 8 * MIB + 1, false),
            (SpaceLevel::Reserve, 8 * MIB, true),
        ];
        for (number, (space_level, ordinary_bytes, taken)) in table.into_iter().enumerate() {
            assert_eq!(
                reserve_use.takes(space_level, ordinary_bytes),
                taken,
                "line {number}: {ordinary_bytes} bytes at {space_level}"
            );
        }
    }

    #[test]
    fn impossible_thresholds_are_refused_with_their_numbers() {
        let error = SpaceThresholds::of(Percent(0.0), 10_000).unwrap_err();
        assert!(
            error.contains("space-low (0%) keeps no space free"),
            "{error}"
        );
        let error = SpaceThresholds::of(Bytes(1 << 30), 1 << 20).unwrap_err();
        assert!(error.contains("more than the whole disk has"), "{error}");
    }

    proptest! {
        #[test]
        fn less_space_never_admits_more(a in 0u64..2000, b in 0u64..2000, kept in 0u64..900, before in 0u32..5) {
            let before = SpaceLevel::from_wire(before);
            let less = a.min(b);
            let more = a.max(b);
            prop_assert!(thresholds().evaluate(less, kept, before) >= thresholds().evaluate(more, kept, before));
            prop_assert!(thresholds().evaluate(a, kept, before) >= thresholds().evaluate(a, 0, before));
        }

        #[test]
        fn a_steady_disk_gives_a_steady_level(free in 0u64..2000, kept in 0u64..900, before in 0u32..5) {
            let once = thresholds().evaluate(free, kept, SpaceLevel::from_wire(before));
            prop_assert_eq!(thresholds().evaluate(free, kept, once), once);
        }

        #[test]
        fn the_level_is_never_better_than_the_thresholds(free in 0u64..2000, before in 0u32..5) {
            prop_assert!(thresholds().evaluate(free, 0, SpaceLevel::from_wire(before)) >= thresholds().evaluate(free, 0, SpaceLevel::Ok));
        }
    }
}
