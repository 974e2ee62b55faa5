//! The central decision of crash recovery: is an unreadable frame a torn write, or data corruption?
//! The decision is a pure function of the scan's results.

/// The cause of an unreadable frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BadFrame {
    /// A torn write: a crash interrupted it before it was acknowledged. Recovery cuts the frame and
    /// everything after it, without asking other nodes.
    Torn,
    /// Corruption of a frame that had been synced. Never cut it, because its entries may have been
    /// acknowledged.
    Damaged,
}

/// Classifies the unreadable frame at `at`. Every frame header records in `synced_upto` the offset
/// up to which the segment was synced when that frame was written. `synced_offsets` are these
/// values from the readable frames after `at`. `followed` is true if another segment was begun
/// after the frame's segment.
///
/// The writer syncs one write batch before it lays out the next. So the headers of every batch
/// prove that all earlier batches were synced. Only the last batch has no such proof. Recovery
/// cannot tell whether that batch was never acknowledged, or was synced with no later frame to
/// record the sync.
///
/// To supply the proof for the last batch, the writer adds a Mark frame (the idle mark) ten
/// milliseconds after the last write. That mark may share a disk block with the batch, so one bad
/// block can destroy both the batch and its proof. So after two seconds, and at a clean stop, the
/// writer adds another mark, which has a copy in the next block.
///
/// A following segment is a proof too, because a segment is sealed and synced before the first
/// write to the next segment.
///
/// The caller checks one more proof. A segment is deleted only after a purge mark that covers it is
/// synced. So if segments are gone and no frame before `at` holds such a purge mark, then the mark
/// is in a frame at or after `at`, and that frame was synced.
pub(crate) fn classify(
    at: u64,
    synced_offsets: impl IntoIterator<Item = u64>,
    followed: bool,
) -> BadFrame {
    let is_proven = synced_offsets
        .into_iter()
        .any(|synced_upto| synced_upto > at);
    if is_proven || followed {
        BadFrame::Damaged
    } else {
        BadFrame::Torn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_proven_to_be_synced_is_never_torn() {
        let rows: &[(&str, &[u64], bool, BadFrame)] = &[
            ("nothing after it", &[], false, BadFrame::Torn),
            (
                "frames of its own write batch after it",
                &[4096, 4096],
                false,
                BadFrame::Torn,
            ),
            (
                "a frame whose synced_upto ends just before it",
                &[8192],
                false,
                BadFrame::Torn,
            ),
            (
                "a frame of the next write batch",
                &[8193],
                false,
                BadFrame::Damaged,
            ),
            (
                "frames of its own write batch, then one of the next",
                &[4096, 4096, 9000],
                false,
                BadFrame::Damaged,
            ),
            ("a mark", &[8500], false, BadFrame::Damaged),
            ("a segment that follows", &[], true, BadFrame::Damaged),
            (
                "a segment that follows, and frames of its own write batch",
                &[4096],
                true,
                BadFrame::Damaged,
            ),
        ];
        for (what, synced_offsets, followed, verdict) in rows {
            assert_eq!(
                classify(8192, synced_offsets.iter().copied(), *followed),
                *verdict,
                "{what}"
            );
        }
    }
}
