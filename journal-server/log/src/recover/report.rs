//! The counters that crash recovery reports to its caller.

/// The outcome of recovery.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogRecoveryReport {
    pub segments: usize,
    /// Frames read in full.
    pub frames: u64,
    /// Bytes that were cut, from the first torn frame to the last non-zero byte after it.
    pub torn_bytes: u64,
    /// Number of torn ends that were cut. A segment's torn end counts once, however many frames it
    /// spans.
    pub torn_frames: u64,
    /// Frames that were synced and cannot be read.
    pub damaged_frames: u64,
    /// The log ends with a clean-stop mark.
    pub clean: bool,
}
