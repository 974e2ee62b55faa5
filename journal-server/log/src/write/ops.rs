//! The writes and syncs of one write batch, in order. `layout.rs` lays them out, and the writer
//! performs them.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::disk::File;
use crate::format::SparseIndexItem;
use crate::shared::index::{Segment, SparseIndex};

/// Maximum number of slices in one vectored write: the limit of Linux (IOV_MAX).
const SLICES_MAX: usize = 1024;

#[derive(Debug)]
pub(crate) enum WritePart {
    Staged(Range<usize>),
    Body(Bytes),
}

#[derive(Debug)]
enum Op {
    Write {
        file: Arc<dyn File>,
        offset: u64,
        parts: Range<usize>,
    },
    Sync {
        file: Arc<dyn File>,
    },
}

/// A change of the index, applied in order once the batch is synced.
#[derive(Debug)]
pub(crate) enum IndexEffect {
    Opened(Segment),
    Sealed {
        segment: u64,
        end: u64,
        file_bytes: u64,
    },
    Place {
        segment: u64,
        place: SparseIndexItem,
    },
    Cut {
        first_removed: u64,
    },
    End {
        segment: u64,
        end: u64,
        file_bytes: u64,
    },
}

/// A list of write and sync operations, to be performed in order. The batch stops at the first
/// failure, because no operation may be skipped.
#[derive(Debug, Default)]
pub(crate) struct DiskOpBatch {
    /// Headers, tables and small bodies, in the order in which they are written.
    pub(crate) staged: Vec<u8>,
    pub(crate) parts: Vec<WritePart>,
    ops: Vec<Op>,
    /// The write that is still collecting parts: its offset in the file, and the index of its first
    /// part in `parts`.
    pub(crate) open: Option<(u64, usize)>,
    pub effects: Vec<IndexEffect>,
    pub entries: usize,
    pub bytes: u64,
    pub rotations: u32,
}

impl DiskOpBatch {
    pub(crate) fn is_empty(&self) -> bool {
        self.ops.is_empty() && self.open.is_none()
    }

    /// Whether a sync follows the last write.
    pub(crate) fn ends_synced(&self) -> bool {
        self.open.is_none() && !matches!(self.ops.last(), Some(Op::Write { .. }))
    }

    /// Whether the open write can take a body as a slice of its own, with staged bytes before and
    /// after it. A write must fit into one system call. Between two calls, the kernel could put a
    /// half-filled sector on the disk, which recovery would take for damage.
    pub(crate) fn has_spare_slices(&self) -> bool {
        let first_part = self.open.map_or(self.parts.len(), |(_, first)| first);
        self.parts.len() - first_part + 3 <= SLICES_MAX
    }

    /// Empties the batch for reuse, and keeps up to `keep` bytes of its staging memory.
    pub(crate) fn recycle(&mut self, keep: usize) {
        self.staged.clear();
        if self.staged.capacity() > keep {
            self.staged = Vec::new();
        }
        self.parts.clear();
        self.ops.clear();
        self.effects.clear();
        self.open = None;
        self.entries = 0;
        self.bytes = 0;
        self.rotations = 0;
    }

    pub(crate) fn begin_at(&mut self, offset: u64) {
        if self.open.is_none() {
            self.open = Some((offset, self.parts.len()));
        }
    }

    pub(crate) fn note_staged(&mut self, from: usize) {
        let to = self.staged.len();
        if to == from {
            return;
        }
        self.bytes += (to - from) as u64;
        let first_part = self.open.map_or(0, |(_, first)| first);
        let in_this_write = first_part < self.parts.len();
        match self.parts.last_mut() {
            Some(WritePart::Staged(range)) if in_this_write && range.end == from => range.end = to,
            _ => self.parts.push(WritePart::Staged(from..to)),
        }
    }

    pub(crate) fn stage(&mut self, bytes: &[u8]) {
        let from = self.staged.len();
        self.staged.extend_from_slice(bytes);
        self.note_staged(from);
    }

    pub(crate) fn stage_zeros(&mut self, count: usize) {
        let from = self.staged.len();
        self.staged.resize(from + count, 0);
        self.note_staged(from);
    }

    pub(crate) fn close_write(&mut self, file: &Arc<dyn File>) {
        if let Some((offset, first)) = self.open.take() {
            self.ops.push(Op::Write {
                file: file.clone(),
                offset,
                parts: first..self.parts.len(),
            });
        }
    }

    pub(crate) fn write_apart(&mut self, file: &Arc<dyn File>, offset: u64, bytes: &[u8]) {
        self.begin_at(offset);
        self.stage(bytes);
        self.close_write(file);
    }

    pub(crate) fn sync(&mut self, file: &Arc<dyn File>) {
        self.ops.push(Op::Sync { file: file.clone() });
    }

    /// Performs all writes, and calls `sync` for each sync.
    pub(crate) fn perform(
        &self,
        mut sync: impl FnMut(&dyn File) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut slices: Vec<io::IoSlice<'_>> = Vec::new();
        for op in &self.ops {
            match op {
                Op::Sync { file } => sync(file.as_ref())?,
                Op::Write {
                    file,
                    offset,
                    parts,
                } => {
                    debug_assert!(parts.len() <= SLICES_MAX);
                    slices.clear();
                    for part in &self.parts[parts.clone()] {
                        let slice = match part {
                            WritePart::Staged(range) => &self.staged[range.clone()],
                            WritePart::Body(body) => &body[..],
                        };
                        slices.push(io::IoSlice::new(slice));
                    }
                    file.write_all_at(&slices, *offset)?;
                }
            }
        }
        Ok(())
    }
}

/// Applies one change to the index.
pub(crate) fn apply_effect(index: &mut SparseIndex, effect: IndexEffect) {
    match effect {
        IndexEffect::Opened(segment) => index.add_segment(segment),
        IndexEffect::Place { segment, place } => index.add_place(segment, place),
        IndexEffect::Cut { first_removed } => index.cut(first_removed),
        IndexEffect::Sealed {
            segment,
            end,
            file_bytes,
        } => {
            if let Some(segment) = index.segment_mut(segment) {
                segment.end = end;
                segment.file_bytes = segment.file_bytes.max(file_bytes);
                segment.sealed = true;
            }
        }
        IndexEffect::End {
            segment,
            end,
            file_bytes,
        } => {
            if let Some(segment) = index.segment_mut(segment) {
                segment.end = end;
                segment.file_bytes = segment.file_bytes.max(file_bytes);
            }
        }
    }
}
