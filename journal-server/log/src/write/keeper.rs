//! The keeper: a thread beside the writer that preallocates the next segment and deletes segments
//! whose entries are all purged. It never touches bytes that the writer writes.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use crate::shared::LogShared;
use crate::shared::preallocated::PartlyZeroedSegment;

/// Time until the next attempt after a failure. The usual cause is a full disk, which has free
/// space again only after something is deleted.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The keeper fills the next segment with zeros, one piece at a time. The writer's syncs wait behind
/// a piece, so the pieces follow the load: the writer wakes the keeper as it fills the present
/// segment. Without that, the keeper pauses this long between two pieces.
const PIECE_PAUSE: Duration = Duration::from_secs(1);
/// The pause while the zeros lag behind the writes, as after large batches or a start. It leaves
/// most of the disk to the writer.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(4);

pub struct SegmentKeeper {
    shared: Arc<LogShared>,
    partial: Option<PartlyZeroedSegment>,
}

/// Whether a step left work for the next one.
#[derive(Debug, PartialEq, Eq)]
pub enum WorkLeft {
    Nothing,
    More,
}

impl SegmentKeeper {
    pub(crate) fn new(shared: Arc<LogShared>) -> Self {
        SegmentKeeper {
            shared,
            partial: None,
        }
    }

    /// Runs the keeper on the calling thread until the log is closed.
    pub fn run_blocking(mut self) {
        loop {
            let done = self.step();
            if self.wait(self.pause_after(&done)) {
                return;
            }
        }
    }

    /// Does a part of the pending work. If the disk is full, the log stays usable, and the step can
    /// be retried. Any other error is fatal for the log, as it is in the writer.
    pub fn step(&mut self) -> io::Result<WorkLeft> {
        if self.shared.state.lock().failed.is_some() {
            return Ok(WorkLeft::Nothing);
        }
        let done = self.remove_purged().and_then(|()| self.preallocate());
        self.shared
            .keeper
            .retries
            .store(done.is_err(), Ordering::Relaxed);
        if let Err(error) = &done
            && !is_full(error)
        {
            self.shared.fail(&error.to_string());
        }
        done
    }

    /// Deletes, oldest first, the segments whose entries are all purged. Only a *durable* purge
    /// counts, because a crash could undo an unsynced one. Each deletion must be durable before the
    /// next one begins, because a log opens only if its segment numbers are consecutive.
    fn remove_purged(&mut self) -> io::Result<()> {
        loop {
            // Wait for a running repair. A repair renames a rewritten copy over the segment's file,
            // which would bring a deleted segment back.
            let _patching = self.shared.patching.lock();
            let oldest = self.shared.index.read().purged_segment().cloned();
            let Some(segment) = oldest else { return Ok(()) };
            let file = self.shared.index.read().file_of(&segment);
            if let (Some(file), Some(taker)) = (file, &self.shared.options.purged_segments) {
                taker.offer(&file);
            }
            let preallocator = &self.shared.preallocator;
            match preallocator.fs.unlink(&segment.path) {
                // The file was moved away, or an earlier attempt deleted it and failed afterwards.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                unlinked => unlinked?,
            }
            preallocator.sync_names()?;
            self.shared.index.write().forget_oldest();
            tracing::debug!(
                journal = &*self.shared.options.name,
                segment = segment.number,
                "segment removed"
            );
        }
    }

    fn preallocate(&mut self) -> io::Result<WorkLeft> {
        let preallocator = &self.shared.preallocator;
        let is_flooded = self.shared.keeper.is_flooded.load(Ordering::Relaxed);
        if preallocator.is_ready() || is_flooded {
            return Ok(WorkLeft::Nothing);
        }
        let written_bytes = self.shared.index.read().written_bytes();
        let mut next = match self.partial.take() {
            Some(next) => next,
            None if self.shared.options.preallocates_at(written_bytes) => preallocator.begin()?,
            None => return Ok(WorkLeft::Nothing),
        };
        if preallocator.advance(&mut next)? {
            return Ok(WorkLeft::Nothing);
        }
        self.partial = Some(next);
        Ok(WorkLeft::More)
    }

    fn log_error(&self, error: &io::Error) {
        let journal = &*self.shared.options.name;
        if is_full(error) {
            tracing::warn!(journal, %error, "no disk space for the next segment, trying again")
        } else {
            tracing::error!(journal, %error, "preallocating or deleting a segment failed")
        }
    }

    /// Waits until there is work. Returns true if the keeper must stop.
    fn wait(&self, limit: Option<Duration>) -> bool {
        let keeper = &self.shared.keeper;
        let mut wakeup = keeper.state.lock();
        while !wakeup.requested && !wakeup.stop {
            match limit {
                Some(limit) => {
                    if keeper.wake.wait_for(&mut wakeup, limit).timed_out() {
                        break;
                    }
                }
                None => keeper.wake.wait(&mut wakeup),
            }
        }
        wakeup.requested = false;
        wakeup.stop
    }

    /// How long to wait after a step if nothing wakes the keeper. `None` means without a limit.
    fn pause_after(&self, done: &io::Result<WorkLeft>) -> Option<Duration> {
        match done {
            Ok(WorkLeft::Nothing) => None,
            Ok(WorkLeft::More) if self.is_behind() => Some(CATCH_UP_PAUSE),
            Ok(WorkLeft::More) => Some(PIECE_PAUSE),
            Err(error) => {
                self.log_error(error);
                Some(RETRY_DELAY)
            }
        }
    }

    /// The zeros begin at a quarter of the present segment, and advance twice as fast as its writes.
    fn is_behind(&self) -> bool {
        let preallocator = &self.shared.preallocator;
        let written = self.shared.index.read().newest_segment_bytes();
        let due = 2 * written.saturating_sub(self.shared.options.segment_bytes / 4);
        preallocator.disk_bytes() + preallocator.piece_bytes() < due
    }
}

pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Runs the keeper on a thread of its own until the log is closed.
pub fn spawn_keeper_thread(keeper: SegmentKeeper, name: String) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name(name)
        .spawn(move || keeper.run_blocking())
}

/// Runs the keeper as a task, on simulated time.
pub fn drive_keeper(mut keeper: SegmentKeeper) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    Box::pin(async move {
        let shared = keeper.shared.clone();
        loop {
            let done = keeper.step();
            let woken = shared.keeper.notify.notified();
            match keeper.pause_after(&done) {
                None => woken.await,
                Some(pause) => drop(tokio::time::timeout(pause, woken).await),
            }
            let mut wakeup = shared.keeper.state.lock();
            wakeup.requested = false;
            if wakeup.stop {
                return;
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::fault::FaultDisk;
    use crate::{
        EntryKind, Log, LogEntry, LogId, LogOptions, LogWriter, OpenedLog, OwnerIds, WriterStep,
    };

    fn open_empty(disk: &FaultDisk, segment_bytes: u64) -> (Log, LogWriter, SegmentKeeper) {
        let ids = OwnerIds {
            cluster: 1,
            node: 1,
            group: 1,
        };
        let options = LogOptions {
            segment_bytes,
            ..LogOptions::default()
        };
        let opened = crate::open(disk.mount(), Path::new("/1"), ids, options);
        let Ok(OpenedLog::Ready {
            log,
            writer,
            keeper,
            ..
        }) = opened
        else {
            panic!("an empty disk is not damaged")
        };
        (log, writer, keeper)
    }

    /// Appends an entry, and returns whether the writer has woken the keeper.
    fn append_wakes(log: &Log, writer: &mut LogWriter, position: u64, bytes: usize) -> bool {
        let entry = LogEntry::new(LogId::new(1, position), EntryKind::Entry, vec![7; bytes]);
        log.append(vec![entry], Box::new(|_| ()));
        let WriterStep::Write(batch) = writer.next_batch() else {
            panic!("there is something to write")
        };
        let result = writer.perform(&batch);
        writer.report_synced_or_failed(batch, result);
        std::mem::take(&mut log.shared.keeper.state.lock().requested)
    }

    /// A burst of zeros would delay the syncs of a quiet journal. A large entry spans several pieces,
    /// but wakes the keeper only once.
    #[test]
    fn zeros_follow_the_writes_and_are_ready_in_time() {
        const SEGMENT_BYTES: u64 = 1 << 20;
        for entry_bytes in [300, 10_000] {
            let (log, mut writer, mut keeper) = open_empty(&FaultDisk::new(1), SEGMENT_BYTES);
            let mut position = 0;
            while !log.shared.preallocator.is_ready() {
                position += 1;
                let mut is_due = append_wakes(&log, &mut writer, position, entry_bytes);
                while is_due {
                    let done = keeper.step();
                    is_due = keeper.pause_after(&done) == Some(CATCH_UP_PAUSE);
                }
            }
            let percent = 100 * log.written_bytes() / SEGMENT_BYTES;
            assert!((70..80).contains(&percent), "ready at {percent} %");
        }
    }

    /// After a failed step, write batches must not wake the keeper before its `RETRY_DELAY` is
    /// over, because each attempt creates a file and logs a line, and a busy journal writes
    /// thousands of batches a second.
    #[test]
    fn write_batches_do_not_hasten_the_retry_on_a_full_disk() {
        const SEGMENT_BYTES: u64 = 1 << 20;
        const ENTRY_BYTES: usize = 100_000;
        let disk = FaultDisk::new(1);
        let (log, mut writer, mut keeper) = open_empty(&disk, SEGMENT_BYTES);
        disk.set_capacity(disk.used_bytes() + SEGMENT_BYTES);
        let mut wakes_keeper = |position| append_wakes(&log, &mut writer, position, ENTRY_BYTES);
        // From a quarter of the segment on, the writer wakes the keeper to get a preallocated
        // segment.
        assert_eq!([1, 2, 3].map(&mut wakes_keeper), [false, false, true]);
        assert!(
            keeper.step().is_err_and(|error| is_full(&error)),
            "the preallocated segment must not fit"
        );
        assert_eq!(
            [4, 5].map(&mut wakes_keeper),
            [false, false],
            "the writer woke the keeper during its pause"
        );
        assert_eq!(log.failed(), None);
    }
}
