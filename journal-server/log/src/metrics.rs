//! Metrics of the storage engine, labelled by journal. The handles are created once for each log.

use proto::metric::{Counter, Gauge, Histogram};

use crate::types::{LogOptions, OwnerIds};

proto::declare_metrics! {
    /// The metrics of a log.
    METRICS:
    Histogram journal_segment_durable_seconds(journal)
        "Append: from being given to this node's log until it is synced; the oldest entry of each write";
    Histogram journal_segment_sync_seconds(journal) "One sync of a journal's segment";
    Histogram journal_segment_write_seconds(journal) "One write of a journal's segment, without the sync";
    Histogram journal_segment_batch_bytes(journal) "Bytes that one write put into a segment";
    Histogram journal_segment_batch_entries(journal) "Entries that one write put into a segment";
    Histogram journal_segment_queue_age_seconds(journal) "How long the oldest entry of a write waited in the queue";
    Counter journal_segment_rotations_total(journal) "Segments begun";
    Counter journal_segment_torn_frames_cut_total(journal)
        "Torn log ends (writes that a crash interrupted) that were cut at a start";
    Counter journal_segment_damaged_frames_found_total(journal) "Synced frames that could not be read";
    Counter journal_segment_frames_repaired_total(journal) "Damaged frames filled from other nodes";
    Gauge journal_segment_damaged_segments(journal) "Segments with open holes";
    Counter journal_segment_scrubbed_bytes_total(journal) "Bytes that the scrubber has read";
    Counter journal_segment_scrub_passes_total(journal) "Times that the scrubber has read all of the journal";
    Gauge journal_segment_scrub_progress_ratio(journal) "Completed share of the scrubber's current pass";
}

pub(crate) struct LogMetrics {
    pub sync_seconds: Histogram,
    pub write_seconds: Histogram,
    pub batch_bytes: Histogram,
    pub batch_entries: Histogram,
    pub queue_age_seconds: Histogram,
    /// Time from the call that appends entries until a sync has made them durable.
    pub durable_seconds: Histogram,
    pub rotations: Counter,
    pub torn_frames: Counter,
    pub damaged_frames: Counter,
    pub repaired: Counter,
    pub damaged_segments: Gauge,
    pub scrub_bytes: Counter,
    pub scrub_passes: Counter,
    /// Completed share of the scrubber's current pass, from 0 to 1.
    pub scrub_progress: Gauge,
}

impl LogMetrics {
    pub(crate) fn new(ids: &OwnerIds, options: &LogOptions) -> Self {
        let journal = options
            .metrics_label
            .map_or_else(|| ids.group.to_string(), str::to_owned);
        LogMetrics {
            sync_seconds: journal_segment_sync_seconds.series([&journal]),
            write_seconds: journal_segment_write_seconds.series([&journal]),
            batch_bytes: journal_segment_batch_bytes.series([&journal]),
            batch_entries: journal_segment_batch_entries.series([&journal]),
            queue_age_seconds: journal_segment_queue_age_seconds.series([&journal]),
            durable_seconds: journal_segment_durable_seconds.series([&journal]),
            rotations: journal_segment_rotations_total.series([&journal]),
            torn_frames: journal_segment_torn_frames_cut_total.series([&journal]),
            damaged_frames: journal_segment_damaged_frames_found_total.series([&journal]),
            repaired: journal_segment_frames_repaired_total.series([&journal]),
            damaged_segments: journal_segment_damaged_segments.series([&journal]),
            scrub_bytes: journal_segment_scrubbed_bytes_total.series([&journal]),
            scrub_passes: journal_segment_scrub_passes_total.series([&journal]),
            scrub_progress: journal_segment_scrub_progress_ratio.series([&journal]),
        }
    }
}

impl std::fmt::Debug for LogMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LogMetrics")
    }
}
