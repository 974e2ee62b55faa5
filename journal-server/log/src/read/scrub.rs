//! The scrubber: rereads sealed segments in small steps, so that bit rot is found while other nodes
//! still have the entries.

use std::sync::Arc;

use crate::format::scan::{FileReadWindow, FrameRead, read_frame, second_copy};
use crate::format::{DATA_START, FrameKind};
use crate::repair::inspect_all;
use crate::shared::LogShared;
use crate::shared::index::Segment;
use crate::types::Error;

/// The outcome of one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScrubOutcome {
    /// The number of bytes read.
    Bytes(u64),
    /// All sealed segments were read once. The next step starts a new pass.
    PassDone,
}

/// Reads the sealed segments of a log. Reports damage as a hole of the log
/// ([`crate::Log::watch_holes`]). The hole is then repaired with entries from peers.
pub struct Scrubber {
    shared: Arc<LogShared>,
    /// The scrubber continues with the first sealed segment whose number is at least this.
    number: u64,
    /// The segment being read, its read buffer, and the offset at which the next step continues.
    reading: Option<(Segment, FileReadWindow, u64)>,
    done_bytes: u64,
}

impl Scrubber {
    pub(crate) fn new(shared: Arc<LogShared>) -> Scrubber {
        Scrubber {
            shared,
            number: 0,
            reading: None,
            done_bytes: 0,
        }
    }

    /// Reads about [`crate::LogOptions::scrub_step_bytes`] more bytes.
    pub fn step_blocking(&mut self) -> Result<ScrubOutcome, Error> {
        let shared = self.shared.clone();
        let Some((segment, mut window, mut offset)) = self.reading.take().or_else(|| self.next())
        else {
            self.number = 0;
            self.done_bytes = 0;
            shared.metrics.scrub_passes.increment(1);
            shared.metrics.scrub_progress.set(1.0);
            return Ok(ScrubOutcome::PassDone);
        };
        self.number = segment.number + 1;
        let from = offset;
        if offset == DATA_START {
            // Read from the device and not from the page cache.
            let dropping = |source| Error::Io {
                what: format!("reading {}", segment.path.display()),
                source,
            };
            segment.file.drop_cache().map_err(dropping)?;
        }
        let mut damaged = false;
        while offset < segment.end && offset - from < shared.options.scrub_step_bytes && !damaged {
            match self.good_frame_end(&segment, &mut window, offset)? {
                Some(end) => offset = end,
                None => damaged = true,
            }
        }
        let mut bytes = offset.min(segment.end) - from;
        if damaged {
            // Inspect the whole segment, which also finds any other damage in it.
            inspect_all(&shared, segment.number)?;
            bytes = segment.end - from;
        } else if offset < segment.end {
            self.reading = Some((segment, window, offset));
        }
        self.done_bytes += bytes;
        shared.metrics.scrub_bytes.increment(bytes);
        let all: u64 = shared
            .index
            .read()
            .segments()
            .filter(|it| it.sealed)
            .map(|it| it.end - DATA_START)
            .sum();
        shared
            .metrics
            .scrub_progress
            .set((self.done_bytes as f64 / all.max(1) as f64).min(1.0));
        Ok(ScrubOutcome::Bytes(bytes))
    }

    /// Frees the read buffer until the next pass.
    pub fn free_buffer(&mut self) {
        self.reading = None;
    }

    fn next(&self) -> Option<(Segment, FileReadWindow, u64)> {
        let index = self.shared.index.read();
        let segment = index
            .segments()
            .find(|segment| segment.sealed && segment.number >= self.number)?
            .clone();
        let piece = self.shared.options.scrub_step_bytes.min(256 << 10);
        let window = FileReadWindow::new(segment.file.clone(), segment.end, piece);
        Some((segment, window, DATA_START))
    }

    /// Returns the end offset of the frame at `offset`, if the frame is good or its content can be
    /// read elsewhere. `None` means damage.
    fn good_frame_end(
        &self,
        segment: &Segment,
        window: &mut FileReadWindow,
        offset: u64,
    ) -> Result<Option<u64>, Error> {
        let shared = &self.shared;
        let ids = &shared.ids;
        let number = segment.number;
        let reading = |source| Error::Io {
            what: format!("reading {}", segment.path.display()),
            source,
        };
        Ok(
            match read_frame(window, ids, number, offset, 0).map_err(reading)? {
                FrameRead::Entries(frame) => {
                    frame.bad_bodies().is_empty().then_some(frame.header.end())
                }
                FrameRead::Other(header, _) => Some(header.end()),
                FrameRead::BadPayload(header) if header.kind == FrameKind::Entries => None,
                // This frame holds no entries, so its bad payload leaves no hole. Its content can
                // be read elsewhere: in its second copy, or in later headers and State frames.
                FrameRead::BadPayload(header) => Some(header.end()),
                FrameRead::NoFrame => {
                    let copy = second_copy(window, ids, number, offset, 0).map_err(reading)?;
                    copy.map(|(header, _)| header.end())
                }
            },
        )
    }
}
