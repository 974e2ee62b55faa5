//! The space that is available now: the last measurements, minus the entries that the node has
//! taken since.
//!
//! This module does no I/O. Measurements are hundreds of milliseconds apart. Without the count, a
//! fast writer would run past the threshold `low` in that time, and use up the space that is kept
//! for the next checkpoint, which is the only way out of a full disk. With it, only the entries
//! that were taken but not yet written at the last measurement are missing, and flow control limits
//! those, however fast the disk is.

/// A measured number of bytes, and the value that [`SpaceEstimate::taken`] had before the
/// measurement began.
#[derive(Debug, Clone, Copy, Default)]
pub struct MeasuredSpace {
    pub bytes: u64,
    pub taken: u64,
}

#[derive(Debug, Default)]
pub struct SpaceEstimate {
    /// Bytes of all entries that the node has taken since it started, as a leader or as a follower.
    pub taken: u64,
    /// The free space of the file system.
    pub free: MeasuredSpace,
    /// The space that the journals hold, which counts against the quota.
    pub journals: MeasuredSpace,
}

impl SpaceEstimate {
    /// Bytes that the node may still write: its free space or the rest of its quota, whichever is
    /// less.
    pub fn available(&self, quota: Option<u64>) -> u64 {
        let free = self.free.bytes.saturating_sub(self.taken - self.free.taken);
        let used = self
            .journals
            .bytes
            .saturating_add(self.taken - self.journals.taken);
        quota.map_or(free, |quota| free.min(quota.saturating_sub(used)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured(bytes: u64, taken: u64) -> MeasuredSpace {
        MeasuredSpace { bytes, taken }
    }

    #[test]
    fn a_quota_counts_like_a_full_disk() {
        for (free, used, quota, expected) in [
            (1000, 400, None, 1000),
            (1000, 400, Some(500), 100),
            (50, 400, Some(500), 50),
            (1000, 600, Some(500), 0),
        ] {
            let estimate = SpaceEstimate {
                taken: 0,
                free: measured(free, 0),
                journals: measured(used, 0),
            };
            assert_eq!(
                estimate.available(quota),
                expected,
                "{estimate:?} with {quota:?}"
            );
        }
    }

    #[test]
    fn an_entry_counts_until_a_later_measurement_includes_it() {
        let mut estimate = SpaceEstimate {
            taken: 70,
            free: measured(1000, 0),
            journals: measured(400, 0),
        };
        assert_eq!(
            (estimate.available(None), estimate.available(Some(500))),
            (930, 30)
        );
        // A sample of the free space says nothing about the quota.
        estimate.free = measured(930, 70);
        assert_eq!(
            (estimate.available(None), estimate.available(Some(500))),
            (930, 30)
        );
        estimate.journals = measured(480, 70);
        assert_eq!(estimate.available(Some(500)), 20);
    }
}
