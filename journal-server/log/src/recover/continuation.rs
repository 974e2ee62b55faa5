//! Continues the log where the recovered frames end.

use std::path::PathBuf;
use std::sync::Arc;

use super::replay::SegmentReplayer;
use crate::disk::{File, Fs};
use crate::shared::index::SparseIndex;
use crate::shared::preallocated::{PreallocatedSegment, SegmentPreallocator};
use crate::types::{Error, LogOptions, OwnerIds};
use crate::write::layout::{
    ActiveSegment, ChainChecksumLookupFn, FrameLayoutPlanner, PreviousSegment,
};
use crate::write::ops::{DiskOpBatch, apply_effect};

/// The location and identity of a log.
#[derive(Debug, Clone)]
pub(crate) struct LogOpenContext {
    pub fs: Arc<dyn Fs>,
    pub dir: PathBuf,
    pub ids: OwnerIds,
    pub options: LogOptions,
    /// Number of holes that were repaired before this opening.
    pub repaired: u64,
}

impl LogOpenContext {
    pub(crate) fn writing(&self) -> impl FnOnce(std::io::Error) -> Error {
        Error::io(format!("writing to {}", self.dir.display()))
    }
}

/// The state needed to continue writing after recovery.
pub(crate) struct WriterContinuation {
    pub layout: FrameLayoutPlanner,
    pub preallocator: Arc<SegmentPreallocator>,
    pub index: SparseIndex,
    /// Set if writing must begin with a new segment, because the log has no segment yet or its last
    /// one is sealed. Holds the new segment's number, and the end of the previous segment.
    begins: Option<(u64, PreviousSegment)>,
}

impl WriterContinuation {
    /// Moves the state of the log, the index and the last segment out of `replay`.
    ///
    /// With `seals = false`, the last segment has no size limit, so it is never sealed. A log with
    /// holes needs this, because recovery normally reads only the footer of a sealed segment. If
    /// the segment were sealed, the next start would skip its frames and miss the holes.
    pub(crate) fn on(
        location: &LogOpenContext,
        replay: &mut SegmentReplayer,
        unused: Option<(u64, PreallocatedSegment)>,
        lookup: ChainChecksumLookupFn,
        seals: bool,
    ) -> WriterContinuation {
        let index = std::mem::take(&mut replay.index);
        let last_number = index
            .segments()
            .next_back()
            .map_or(0, |segment| segment.number);
        let preallocator = Arc::new(SegmentPreallocator::new(
            location.fs.clone(),
            &location.dir,
            location.options.segment_bytes,
            last_number,
        ));
        if let Some((number, next)) = unused {
            preallocator.put(number, next);
        }
        // A placeholder for a log that has no segment yet. `open_segment` replaces it before
        // anything is written.
        let mut active = ActiveSegment::new(0, Arc::new(NoFile), 0);
        let mut begins = Some((last_number + 1, PreviousSegment::NONE));
        if let Some(tail) = replay.tail.take() {
            assert!(
                tail.sealed || !tail.has_seal,
                "the writer continues a segment after its Seal"
            );
            let previous = PreviousSegment {
                end: tail.offset,
                truncations: tail.truncations,
                truncated_low: tail.truncated_low,
                versions: tail.versions,
            };
            begins = tail.sealed.then_some((last_number + 1, previous));
            active = ActiveSegment {
                number: tail.number,
                file: tail.file,
                file_bytes: tail.file_bytes,
                offset: tail.offset,
                synced: tail.offset,
                truncations: tail.truncations,
                truncated_low: tail.truncated_low,
                versions: tail.versions,
                index: tail.places,
                place_due: true,
                opened_upto: tail.opened_upto,
            };
        }
        let registers = std::mem::take(&mut replay.registers);
        let incarnation = replay.incarnation + 1;
        let mut options = location.options.clone();
        if !seals {
            options.segment_bytes = u64::MAX;
        }
        let layout = FrameLayoutPlanner::new(
            location.ids,
            incarnation,
            &options,
            registers,
            active,
            preallocator.clone(),
            lookup,
        );
        WriterContinuation {
            layout,
            preallocator,
            index,
            begins,
        }
    }

    /// Writes and syncs the frames that the callback `what` lays out. Begins a new segment first if
    /// necessary. The last argument of the callback says whether a segment was begun.
    pub(crate) fn write(
        &mut self,
        what: impl FnOnce(&mut FrameLayoutPlanner, &mut DiskOpBatch, bool) -> std::io::Result<()>,
    ) -> std::io::Result<()> {
        let mut ops = DiskOpBatch::default();
        let begins = self.begins.take();
        if let Some((number, previous)) = begins {
            self.layout.open_segment(&mut ops, number, previous)?;
        }
        what(&mut self.layout, &mut ops, begins.is_some())?;
        self.layout.finish(&mut ops)?;
        ops.perform(|file| file.sync())?;
        for effect in ops.effects.drain(..) {
            apply_effect(&mut self.index, effect);
        }
        Ok(())
    }
}

/// A placeholder file that is never written.
#[derive(Debug)]
struct NoFile;

impl File for NoFile {
    fn read_exact_at(&self, _: &mut [u8], _: u64) -> std::io::Result<()> {
        Err(std::io::ErrorKind::NotFound.into())
    }
    fn write_all_at(&self, _: &[std::io::IoSlice<'_>], _: u64) -> std::io::Result<()> {
        Err(std::io::ErrorKind::NotFound.into())
    }
    fn sync(&self) -> std::io::Result<()> {
        Err(std::io::ErrorKind::NotFound.into())
    }
    fn len(&self) -> std::io::Result<u64> {
        Ok(0)
    }
    fn drop_cache(&self) -> std::io::Result<()> {
        Ok(())
    }
}
