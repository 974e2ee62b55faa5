//! The handle to one journal's log (its WAL). A call that changes the log only queues a request.
//! Entries are readable at once, and become durable later, in exactly the order of the calls. One
//! writer empties the queue with group commit.
//!
//! The log has two views. This handle's view includes every request, even one that is still queued.
//! The writer's view includes only the requests that it has turned into frames. Readers see the
//! handle's view. They get recent entries, including all unsynced ones, from an in-memory cache
//! (the ring). They read older entries from the segments, at offsets that the index provides.
//!
//! The queue has no limit of its own, because admission control (backpressure) limits the bytes
//! before entries reach Raft. Admission control must check [`Log::queued_bytes`] before it admits
//! more entries.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::watch;
use tokio::time::Instant;

use super::types::{
    DoneCallback, Error, Hole, LogEntry, LogId, ReplicatedStateRecord, SegmentFileInfo, Vote,
    id_or_none, next_position,
};
use crate::format::RaftHints;
use crate::format::outline::{LogIdOutline, ReplicatedStateVersions};
use crate::read;
use crate::read::scrub::Scrubber;
use crate::shared::{LockedLogState, LogShared, WriterQueueItem, failed_error};

/// Maximum number of chain checksums from other nodes that a log remembers. A few are enough,
/// because each node reports only the checksum at its own purge mark.
const REPORTED_CHAINS_MAX: usize = 8;

/// A handle to the log of one journal on this node. Cheap to clone.
#[derive(Clone)]
pub struct Log {
    pub(crate) shared: Arc<LogShared>,
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log")
            .field("ids", &self.shared.ids)
            .field("last", &self.last())
            .finish()
    }
}

impl Log {
    /// The journal's name in log lines.
    pub fn name(&self) -> &str {
        &self.shared.options.name
    }

    /// Appends entries, which must directly follow the last entry of the log. They are readable
    /// when this returns. `done` is called when a sync covers them and all earlier requests.
    ///
    /// If one sync makes several appends durable, only the `done` of the newest append is called.
    /// The other callbacks are dropped without a call. After a failure every `done` is called with
    /// the error.
    pub fn append(&self, entries: Vec<LogEntry>, done: DoneCallback) {
        let Some(first) = entries.first().map(|entry| entry.id) else {
            return self.after_durable(done);
        };
        let weight: usize = entries.iter().map(LogEntry::weight).sum();
        let refused = {
            let mut state = self.shared.state.lock();
            if let Some(why) = &state.failed {
                Some(failed_error(why))
            } else if state.closing {
                Some(io::Error::other("the log is closed"))
            } else if let Err(error) = state.outline.add_entries(first, &entries) {
                Some(error)
            } else {
                for entry in &entries {
                    state.ring.push(entry.clone());
                }
                self.shared
                    .queued_bytes
                    .fetch_add(weight, Ordering::Relaxed);
                state.queue.push_back(WriterQueueItem::Entries {
                    entries,
                    done,
                    requested: Instant::now(),
                });
                self.shared.wake_writer(state);
                return;
            }
        };
        done(Err(refused.expect("an accepted append has returned above")));
    }

    /// Stores the vote. `done` is called when the vote and all requests before it are durable.
    pub fn save_vote(&self, vote: Vote, done: DoneCallback) {
        self.enqueue_answered(done, |state, done| {
            state.vote = Some(vote);
            WriterQueueItem::Vote { vote, done }
        });
    }

    /// Calls `done` when all requests before it are durable.
    pub fn after_durable(&self, done: DoneCallback) {
        self.enqueue_answered(done, |_, done| WriterQueueItem::Barrier(done));
    }

    /// Removes everything after `last`; the next append follows `last`.
    pub fn truncate_after(&self, last: Option<LogId>) {
        self.enqueue(|shared, state| {
            let first_removed = next_position(last);
            if first_removed >= next_position(state.outline.last()) {
                return Ok(None);
            }
            if last.is_some_and(|last| !state.outline.contains(last))
                || first_removed < next_position(state.outline.purged())
            {
                return Err(format!(
                    "requested to truncate after {}, which is not in the log",
                    id_or_none(last)
                ));
            }
            state.outline.cut(first_removed);
            state.versions.cut(first_removed);
            state.ring.cut(first_removed);
            if next_position(state.durable) > first_removed {
                state.durable = last;
            }
            shared.forget_holes(|hole| hole.first >= first_removed);
            Ok(Some(WriterQueueItem::Truncate(last)))
        });
    }

    /// Makes `upto` the purge mark. Entries up to the mark cannot be read any more, and the keeper
    /// deletes segments that hold only purged entries. A mark beyond the end of the log empties the
    /// log.
    pub fn purge(&self, upto: LogId) {
        self.enqueue(|shared, state| {
            // The log already begins after `upto`, so there is nothing to remove.
            if upto.position < next_position(state.outline.purged())
                || upto.position < state.outline.first_position()
            {
                return Ok(None);
            }
            if state.outline.contains(upto) {
                state.outline.purge(upto);
            } else if upto.position >= next_position(state.outline.last()) {
                state.outline.reset(Some(upto));
                state.ring.clear();
                state.durable = None;
            } else {
                return Err(format!(
                    "requested to purge up to {upto}, which is not in the log"
                ));
            }
            state.versions.purge(upto);
            shared.forget_holes(|hole| hole.last <= upto.position);
            Ok(Some(WriterQueueItem::Purge(upto)))
        });
    }

    /// Records the id that Raft knows to be committed. The headers of later frames carry this hint,
    /// so it needs no extra write.
    pub fn commit_hint(&self, committed: LogId) {
        self.hint(|hints| hints.committed = Some(committed));
    }

    /// Records the last id applied to the replicated state. The headers of later frames carry this
    /// hint, too.
    pub fn applied_hint(&self, applied: LogId) {
        self.hint(|hints| hints.applied = Some(applied));
    }

    /// Queues a hint behind all earlier requests, because the hint may refer to entries and
    /// versions in those requests. Recovery uses only the last hint on disk, and drops it if its
    /// entry is not in the log. So if a hint reached the disk before its entry, a crash could leave
    /// the log with no hint at all.
    fn hint(&self, note: impl FnOnce(&mut RaftHints)) {
        let mut state = self.shared.state.lock();
        if state.queue.is_empty() {
            return note(&mut state.hints);
        }
        if !matches!(state.queue.back(), Some(WriterQueueItem::Hints(_))) {
            state
                .queue
                .push_back(WriterQueueItem::Hints(RaftHints::default()));
        }
        if let Some(WriterQueueItem::Hints(last)) = state.queue.back_mut() {
            note(last);
        }
    }

    /// Stores a version of the state. This call takes no `done` callback, because a lost version
    /// can be computed again by applying entries.
    pub fn save_version(&self, version: ReplicatedStateRecord) {
        self.enqueue(|shared, state| {
            let weight = version.bytes.len();
            shared.queued_bytes.fetch_add(weight, Ordering::Relaxed);
            state.versions.save(version.clone());
            Ok(Some(WriterQueueItem::Version(version)))
        });
    }

    /// Installs a snapshot: the log then begins after `version.at`, whose chain checksum is
    /// `chain`. If the log contains exactly that id, the entries after it are kept; otherwise all
    /// entries are removed.
    pub fn install_snapshot(&self, version: ReplicatedStateRecord, chain: u64, done: DoneCallback) {
        let shared = self.shared.clone();
        self.enqueue_answered(done, move |state, done| {
            let at = version.at;
            if at.position < next_position(state.outline.purged()) {
                return WriterQueueItem::Barrier(done);
            }
            let kept = state.outline.contains(at);
            if kept {
                state.outline.purge(at);
                state.versions.install(version.clone());
                shared.forget_holes(|hole| hole.last <= at.position);
            } else {
                state.outline.reset(Some(at));
                state.versions = ReplicatedStateVersions::new(vec![version.clone()]);
                state.ring.clear();
                state.durable = None;
                shared.forget_holes(|_| true);
            }
            shared
                .queued_bytes
                .fetch_add(version.bytes.len(), Ordering::Relaxed);
            WriterQueueItem::Snapshot {
                version,
                chain,
                kept,
                done,
            }
        });
    }

    pub fn vote(&self) -> Option<Vote> {
        self.shared.state.lock().vote
    }

    pub fn purged(&self) -> Option<LogId> {
        self.shared.state.lock().outline.purged()
    }

    /// The lowest present position, or the position of the next entry if there is none.
    pub fn first_position(&self) -> u64 {
        self.shared.state.lock().outline.first_position()
    }

    /// The last entry present, or the purge mark.
    pub fn last(&self) -> Option<LogId> {
        self.shared.state.lock().outline.last()
    }

    /// The id of the last entry that is synced on this node. If the log holds no synced entry,
    /// returns the newest synced purge mark instead.
    pub fn durable(&self) -> Option<LogId> {
        self.shared.state.lock().durable
    }

    /// The last id that the log would have after a crash at this moment. A queued truncation or
    /// snapshot changes [`Log::durable`] at once, but changes this id only when it is synced.
    pub fn written(&self) -> Option<LogId> {
        self.shared.state.lock().written
    }

    /// The commit hint found at startup, if exactly that id was in the log or was the purge mark.
    pub fn recovered_commit(&self) -> Option<LogId> {
        self.shared.state.lock().recovered_commit
    }

    /// The applied hint found at startup, if exactly that id was in the log or was the purge mark.
    pub fn recovered_applied(&self) -> Option<LogId> {
        self.shared.state.lock().recovered_applied
    }

    /// The versions of the replicated state, oldest first. If the first one is at or below the
    /// purge mark, it serves as Raft's snapshot.
    pub fn versions(&self) -> Vec<ReplicatedStateRecord> {
        self.shared.state.lock().versions.as_slice().to_vec()
    }

    /// The id at a position, if the log holds an entry or its purge mark there.
    pub fn log_id_at(&self, position: u64) -> Option<LogId> {
        self.shared.state.lock().outline.id_at(position)
    }

    /// The first id of each term that has entries in the log, followed by the log's last id unless
    /// that is already in the list.
    pub fn term_bounds(&self) -> Vec<LogId> {
        let state = self.shared.state.lock();
        let mut bounds = state.outline.term_starts().to_vec();
        if let (Some(first), Some(last)) = (bounds.last().copied(), state.outline.last())
            && first != last
        {
            bounds.push(last);
        }
        bounds
    }

    /// The chain checksum at a position that is present or is the purge mark. The entry must be
    /// written already: the chain of an entry that is still queued is not known.
    pub fn chain_at_blocking(&self, position: u64) -> Result<u64, Error> {
        read::chain_at(&self.shared, position)
    }

    /// The purge mark and its chain checksum. `None` if there is no mark, or if the checksum is not
    /// known.
    pub fn purge_mark(&self) -> Option<(LogId, u64)> {
        self.shared.state.lock().purged_chain
    }

    /// Records the chain checksum that another node reports for `at`. A purge up to `at` must store
    /// the checksum at `at`, and normally computes it from the frame of that entry. If `at` is in a
    /// hole, the frame cannot be read, so the purge uses the reported checksum instead. The part of
    /// the hole above `at` remains. Entries offered to repair that part are accepted only if they
    /// continue the chain from the reported checksum.
    pub fn note_chain(&self, at: LogId, chain: u64) {
        let mut state = self.shared.state.lock();
        if state.outline.contains(at) && !state.reported_chains.contains(&(at, chain)) {
            state.reported_chains.truncate(REPORTED_CHAINS_MAX - 1);
            state.reported_chains.push_front((at, chain));
        }
    }

    /// Reads entries of `[from, to)` from memory, up to `max_bytes`. The first entry is returned
    /// whatever its size. `None` if `from` is not in memory.
    pub fn read_cached(&self, from: u64, to: u64, max_bytes: usize) -> Option<Vec<LogEntry>> {
        let state = self.shared.state.lock();
        if from < next_position(state.outline.purged()) {
            return None;
        }
        let mut out = Vec::new();
        let mut bytes = 0;
        let is_cached = state.ring.read(from, to, max_bytes, &mut bytes, &mut out);
        (is_cached && !out.is_empty()).then_some(out)
    }

    /// Reads and verifies entries of `[from, to)`, up to `max_bytes`, but at least one entry if the
    /// range has any. Stops early at the end of the log or before a hole. If `from` itself is in a
    /// hole, returns [`Error::Damaged`].
    pub fn read_blocking(
        &self,
        from: u64,
        to: u64,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        read::read_blocking(&self.shared, from, to, max_bytes)
    }

    /// Like [`Log::read_blocking`], but from [`Log::first_on_disk`] on. Damage in a purged entry is
    /// not repaired.
    pub fn read_with_purged(
        &self,
        positions: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        read::purged::read_with_purged(&self.shared, positions, max_bytes)
    }

    /// Like [`Log::first_position`], but includes the purged entries in the segments that the log
    /// still has.
    pub fn first_on_disk(&self) -> u64 {
        let first = self.first_position();
        let place = self.shared.index.read().places().next();
        place.map_or(first, |place| place.position.min(first))
    }

    /// The segments that hold synced entries, oldest first. Their files may be moved away only once
    /// the log is closed, and only if it is never opened again.
    pub fn segment_files(&self) -> Vec<SegmentFileInfo> {
        let index = self.shared.index.read();
        let files = index.segments().filter_map(|it| index.file_of(it));
        files.collect()
    }

    /// Makes the writer seal the segment that it writes, and begin another one.
    pub fn end_segment(&self) {
        let last = self.shared.index.read().segments().next_back().cloned();
        if let Some(last) = last {
            self.shared.end_segment(last.number);
        }
    }

    /// Offers entries from a peer to repair holes. They are accepted only if they are provably the
    /// lost entries: their ids and the resulting chain checksum must match. A segment is rewritten
    /// once two conditions hold: the entries of all its holes have been offered, and the writer has
    /// moved on to another segment. Until then the offered entries are kept, and the next offer
    /// retries the rewrite.
    pub fn patch_blocking(&self, entries: &[LogEntry]) -> Result<(), Error> {
        super::repair::patch_blocking(&self.shared, entries)
    }

    /// Returns a scrubber, which rereads sealed segments in small steps to find damage.
    pub fn scrubber(&self) -> Scrubber {
        Scrubber::new(self.shared.clone())
    }

    /// Reads all open holes again, and closes those that can be read now.
    pub fn recheck_blocking(&self) -> Result<(), Error> {
        super::repair::recheck(&self.shared)
    }

    /// The holes that reads have found and that are still open.
    pub fn holes(&self) -> Vec<Hole> {
        self.shared
            .holes
            .lock()
            .iter()
            .map(|open_hole| open_hole.hole.clone())
            .collect()
    }

    /// Number of segments with holes that are not repaired yet.
    pub fn damaged_segments(&self) -> u64 {
        let holes = self.shared.holes.lock();
        holes
            .iter()
            .map(|open_hole| open_hole.hole.segment)
            .collect::<BTreeSet<u64>>()
            .len() as u64
    }

    /// Number of holes repaired by this process, including those found at startup.
    pub fn repaired(&self) -> u64 {
        self.shared.repaired.load(Ordering::Relaxed)
    }

    /// Changes whenever a hole is found or repaired; the value is the number of open holes.
    pub fn watch_holes(&self) -> watch::Receiver<usize> {
        self.shared.holes_count.subscribe()
    }

    pub fn disk_bytes(&self) -> u64 {
        self.shared.index.read().disk_bytes() + self.shared.preallocator.disk_bytes()
    }

    /// Disk space in use, excluding the preallocated segment and the unused part of the last
    /// segment. A trim reduces it.
    pub fn written_bytes(&self) -> u64 {
        self.shared.index.read().written_bytes()
    }

    /// Disk space of the synced entries above a position. The result may be too low; the error is
    /// smaller than [`crate::LogOptions::index_step_bytes`] plus one frame.
    pub fn bytes_above(&self, position: u64) -> u64 {
        self.shared.index.read().bytes_above(position)
    }

    /// Bytes of entries and versions that are queued or being written, and not synced yet.
    pub fn queued_bytes(&self) -> usize {
        self.shared.queued_bytes.load(Ordering::Relaxed)
    }

    /// The fatal error after which nothing is written any more.
    pub fn failed(&self) -> Option<String> {
        self.shared
            .state
            .lock()
            .failed
            .as_ref()
            .map(|why| why.to_string())
    }

    /// Waits for the fatal error after which nothing is written any more, and returns it.
    pub async fn failure(&self) -> String {
        let mut has_failed = self.shared.has_failed.subscribe();
        // `wait_for` cannot fail, because `self.shared` owns the sender and outlives this call.
        let _ = has_failed.wait_for(|failed| *failed).await;
        self.failed().unwrap_or_default()
    }

    /// Closes the log: the writer writes the queued requests and a clean-stop mark, syncs, and
    /// exits.
    pub fn close(&self) {
        let mut state = self.shared.state.lock();
        state.closing = true;
        self.shared.wake_writer(state);
        self.shared.keeper.stop();
    }

    /// Waits, after [`Log::close`], until no segment repair is running.
    pub fn wait_for_patches_blocking(&self) {
        drop(self.shared.patching.lock());
    }

    fn enqueue_answered(
        &self,
        done: DoneCallback,
        make: impl FnOnce(&mut LockedLogState, DoneCallback) -> WriterQueueItem,
    ) {
        let refused = {
            let mut state = self.shared.state.lock();
            if let Some(why) = &state.failed {
                failed_error(why)
            } else if state.closing {
                io::Error::other("the log is closed")
            } else {
                let item = make(&mut state, done);
                if matches!(item, WriterQueueItem::Snapshot { .. }) {
                    state.rewinds_queued += 1;
                }
                state.queue.push_back(item);
                self.shared.wake_writer(state);
                return;
            }
        };
        done(Err(refused));
    }

    /// Enqueues a request that has no callback. A request that contradicts the log is a bug in the
    /// caller: the log stops with a fatal error, because a guess could lose entries.
    fn enqueue(
        &self,
        make: impl FnOnce(&LogShared, &mut LockedLogState) -> Result<Option<WriterQueueItem>, String>,
    ) {
        let result = {
            let mut state = self.shared.state.lock();
            if state.failed.is_some() || state.closing {
                return;
            }
            make(&self.shared, &mut state).map(|item| {
                let Some(item) = item else { return };
                if matches!(
                    item,
                    WriterQueueItem::Truncate(_) | WriterQueueItem::Purge(_)
                ) {
                    state.rewinds_queued += 1;
                }
                state.queue.push_back(item);
                self.shared.wake_writer(state);
            })
        };
        if let Err(why) = result {
            self.shared.fail(&why);
        }
    }
}

impl LogIdOutline {
    /// Adds appended entries, or returns an error if they do not continue the log.
    fn add_entries(&mut self, first: LogId, entries: &[LogEntry]) -> io::Result<()> {
        let mut trial_last = self.last();
        for entry in entries {
            let fits = match trial_last {
                None => true,
                Some(last) => entry.id.position == last.position + 1 && entry.id.term >= last.term,
            };
            if !fits {
                return Err(io::Error::other(Error::Refused {
                    why: format!(
                        "entry {} cannot follow {}",
                        entry.id,
                        id_or_none(trial_last)
                    ),
                }));
            }
            trial_last = Some(entry.id);
        }
        let mut term_start = first;
        let mut count = 0;
        for entry in entries {
            if entry.id.term != term_start.term {
                self.push(term_start, count);
                term_start = entry.id;
                count = 0;
            }
            count += 1;
        }
        self.push(term_start, count);
        debug_assert_eq!(self.last(), trial_last);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::fault::FaultDisk;
    use crate::{EntryKind, LogOptions, OpenedLog, OwnerIds, WriterStep};

    #[test]
    fn bytes_above_counts_the_entries_after_a_position() {
        const ENTRY_BYTES: u64 = 10_000;
        let ids = OwnerIds {
            cluster: 1,
            node: 1,
            group: 1,
        };
        let options = LogOptions {
            segment_bytes: 128 << 10,
            index_step_bytes: 16 << 10,
            ..LogOptions::default()
        };
        let opened = crate::open(FaultDisk::new(5).mount(), Path::new("/1"), ids, options);
        let Ok(OpenedLog::Ready {
            log, mut writer, ..
        }) = opened
        else {
            panic!("an empty disk is not damaged")
        };
        assert_eq!(log.bytes_above(0), 0);
        for position in 1..=50 {
            let entry = LogEntry::new(
                LogId::new(1, position),
                EntryKind::Entry,
                vec![7; ENTRY_BYTES as usize],
            );
            log.append(vec![entry], Box::new(|_| ()));
            let WriterStep::Write(batch) = writer.next_batch() else {
                panic!("there is something to write")
            };
            let result = writer.perform(&batch);
            writer.report_synced_or_failed(batch, result);
        }
        // The log has five segments, whose headers and other frames take some kilobytes each.
        for (position, entries) in [(0, 50), (1, 49), (25, 25), (49, 1), (50, 0), (99, 0)] {
            let bytes = log.bytes_above(position);
            let expected = entries * ENTRY_BYTES;
            assert!(
                bytes + 30_000 > expected && bytes < expected + 80_000,
                "{bytes} above {position}"
            );
        }
        assert_eq!(log.bytes_above(50), 0, "nothing is above the last entry");
    }
}
