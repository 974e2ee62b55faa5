//! The counters that crash recovery reports to its caller.

/// The outcome of recovery.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    pub segments: usize,
    /// Frames read in full.
    pub frames: u64,
    /// Bytes that were cut, from the first torn frame to the last non-zero byte after it.
    pub torn_bytes: u64,
    /// Torn ends that were cut, at most one for each segment that was being written.
    pub torn_frames: u64,
    /// Frames that were synced and cannot be read.
    pub damaged_frames: u64,
    /// The log ends with a clean-stop mark.
    pub clean: bool,
}
