//! Disk space that ordinary entries must leave free for checkpoints.
//!
//! This module does no I/O. A journal that etcd adapters use is trimmed only up to a checkpoint. So
//! if the disk has no space for the next checkpoint, nothing can be trimmed, and the disk stays
//! full for ever. Therefore ordinary entries are refused early enough to leave that space. For each
//! journal, the space kept free is the size of its newest checkpoint, minus the part of the next
//! checkpoint that is already written. The next checkpoint may still run out of space, if it is
//! much larger. In that case it is discarded, and the older of the journal's two registered
//! checkpoints is deleted, so that the next attempt has more space.
//!
//! Two rules limit the harm on a disk that is too small for the checkpoints:
//!
//! - A journal without a registered checkpoint reserves no space. Its first checkpoint may never
//!   fit, and reserving space for it would only stop writes earlier.
//! - No more than half of the disk is kept free, because one journal's checkpoints may be too large
//!   for this disk, and journals without checkpoints must stay usable then.

/// The disk space that the checkpoints of one journal use, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckpointDiskUsage {
    /// Size of the newest registered checkpoint; 0 if there is none.
    pub newest: u64,
    /// Bytes of the next checkpoint that are written already.
    pub next: u64,
}

/// The bytes that ordinary entries must leave free. `usable_bytes` is the space that ordinary
/// entries could use on the empty disk.
pub fn kept_free(
    journals: impl IntoIterator<Item = CheckpointDiskUsage>,
    usable_bytes: u64,
) -> u64 {
    let missing = journals
        .into_iter()
        .map(|sizes| sizes.newest.saturating_sub(sizes.next));
    missing
        .fold(0u64, u64::saturating_add)
        .min(usable_bytes / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_kept_for_the_next_checkpoint_of_each_journal() {
        let sizes = |newest, next| CheckpointDiskUsage { newest, next };
        let table = [
            (vec![], 0),
            // No space is kept free for the first checkpoint of a journal.
            (vec![sizes(0, 0)], 0),
            (vec![sizes(0, 70)], 0),
            (vec![sizes(100, 0)], 100),
            (vec![sizes(100, 70)], 30),
            (vec![sizes(100, 130)], 0),
            (vec![sizes(100, 70), sizes(0, 50), sizes(40, 0)], 70),
            // Too large for this disk.
            (vec![sizes(900, 0)], 500),
            (vec![sizes(u64::MAX, 0), sizes(u64::MAX, 0)], 500),
        ];
        for (journals, expected) in table {
            assert_eq!(
                kept_free(journals.iter().copied(), 1000),
                expected,
                "{journals:?}"
            );
        }
    }
}
