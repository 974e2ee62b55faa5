//! The segment log as openraft's log storage.
//!
//! openraft awaits every call here inside the task that also sends heartbeats and counts votes, so
//! nothing here blocks: appends, truncations, purges and hints are only queued. The exception is
//! `save_vote`, which waits for the disk. Entries are readable from the log's in-memory ring buffer
//! as soon as `append` returns.
//!
//! `save_committed` is the journal's commit hook: it advances the watermark that tail streams
//! follow, before openraft applies the entries.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::oneshot;

use super::election_timer::VoteSaves;
use super::notices::SyncNoticeContext;
use super::types::{self, OpenraftEntry, RaftLogId, RaftVote, TypeConfig};
use crate::process::offload::BlockingOffload;
use crate::raft::progress::CommitProgressTracker;
use journal_log::{EntryKind, Log, LogEntry, LogId};

/// Limits the entries in one replication request, in bytes. A larger entry travels alone.
pub const REPLICATE_BYTES_MAX: usize = 1 << 20;
/// Limits the bytes that are read at once to apply entries, or for openraft's own scans.
const SCAN_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Clone)]
pub struct LogStore {
    log: Log,
    progress: Arc<CommitProgressTracker>,
    notices: Arc<SyncNoticeContext>,
    offload: BlockingOffload,
    /// The vote with which this node has started.
    recovered_vote: Option<journal_log::Vote>,
    pub(super) vote_saves: Arc<VoteSaves>,
}

impl LogStore {
    pub(super) fn new(
        log: Log,
        progress: Arc<CommitProgressTracker>,
        notices: Arc<SyncNoticeContext>,
        offload: BlockingOffload,
    ) -> Self {
        LogStore {
            recovered_vote: log.vote(),
            log,
            progress,
            notices,
            offload,
            vote_saves: Arc::default(),
        }
    }

    /// Returns an error if the log has failed. A failed log accepts no more changes, so its content
    /// differs from what Raft expects. If Raft continued, it would report new entries as committed
    /// although the log never stored them, and readers would see older entries at those positions.
    fn check(&self) -> io::Result<()> {
        match self.log.failed() {
            None => Ok(()),
            Some(why) => Err(io::Error::other(format!("the disk failed: {why}"))),
        }
    }

    /// Reads `[from, to)`, as much as `max_bytes` allows but at least one entry.
    async fn read(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<OpenraftEntry>> {
        let entries =
            crate::raft::reading::read(&self.log, self.offload, from, to, max_bytes).await?;
        entries.into_iter().map(types::entry).collect()
    }

    /// Streams the entries of `range`, and reads at most [`SCAN_BYTES_MAX`] ahead. openraft may ask
    /// for ranges that reach beyond the log on either side. Positions outside the log are left out.
    fn scan(&self, range: impl RangeBounds<u64>) -> BoxStream<'static, io::Result<OpenraftEntry>> {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(last) => last + 1,
            Bound::Excluded(to) => *to,
            Bound::Unbounded => u64::MAX,
        };
        let from = from.max(self.log.first_position());
        let to = to.min(self.log.last().map_or(0, |id| id.position + 1));
        let parts = stream::try_unfold((self.clone(), from), move |(store, from)| async move {
            if from >= to {
                return Ok(None);
            }
            let entries = store.read(from, to, SCAN_BYTES_MAX).await?;
            if entries.is_empty() {
                return Err(io::Error::other(format!(
                    "the entry at {from} is missing from the log"
                )));
            }
            let next = from + entries.len() as u64;
            Ok(Some((
                stream::iter(entries.into_iter().map(Ok::<OpenraftEntry, io::Error>)),
                (store, next),
            )))
        });
        parts.try_flatten().boxed()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<OpenraftEntry>> {
        self.scan(range).try_collect().await
    }

    /// Streams the entries to apply, without the bodies that apply ignores. openraft holds all of
    /// them in memory at once, and they may amount to gigabytes. Such a backlog occurs when a new
    /// leader needs a lagging follower for its majority. The leader can commit nothing until the
    /// follower holds the first entry of the new term. So the follower receives its whole backlog
    /// first, and then has to apply all of it in one go.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<OpenraftEntry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.scan(range).map_ok(|mut entry| {
            if let EntryPayload::Normal(data) = &mut entry.payload {
                data.body = match data.kind {
                    // The copy frees the buffer that the entry was read into.
                    EntryKind::Control => Bytes::copy_from_slice(&data.body),
                    _ => Bytes::new(),
                };
            }
            entry
        })
    }

    /// At a start, does not tell openraft that the vote's node has won its election. openraft would
    /// grant it a whole lease, so a cluster would have no leader for that long after a restart of
    /// all nodes. A former leader would also campaign without a pre-vote.
    ///
    /// This is safe because no read relies on a lease, and no vote lies between the two forms of
    /// one vote. The node refuses the same candidates and leaders as before.
    async fn read_vote(&mut self) -> io::Result<Option<RaftVote>> {
        let vote = self.log.vote();
        if vote == self.recovered_vote {
            return Ok(vote.map(|vote| RaftVote::new(vote.term, vote.node)));
        }
        Ok(vote.map(types::vote))
    }

    /// Reads entries to replicate. Returns an empty list if they were purged meanwhile. Returning
    /// an error would stop this replica, because openraft would treat it as a failed disk. The
    /// empty list is harmless, because only a replication stream that openraft has already closed
    /// can get it, and such a stream ends by itself. openraft never purges entries that an open
    /// stream still needs.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> io::Result<Vec<OpenraftEntry>> {
        match self.read(start, end, REPLICATE_BYTES_MAX).await {
            Err(_) if start < self.log.first_position() => Ok(Vec::new()),
            read => read,
        }
    }

    async fn get_key_log_ids(
        &mut self,
        range: RangeInclusive<RaftLogId>,
    ) -> io::Result<Vec<RaftLogId>> {
        // The last log id of each term in the range, which is known without reading the disk.
        let first = types::stored_id(range.start());
        let last = types::stored_id(range.end());
        let bounds = self.log.term_bounds();
        let inside =
            |begin: &&LogId| begin.position > first.position && begin.position <= last.position;
        let ends = bounds
            .iter()
            .filter(inside)
            .filter_map(|begin| self.log.log_id_at(begin.position - 1));
        let mut ids: Vec<LogId> = ends.filter(|end| end.term != last.term).collect();
        ids.push(last);
        ids.dedup();
        Ok(ids.into_iter().map(types::log_id).collect())
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(LogState {
            last_purged_log_id: self.log.purged().map(types::log_id),
            last_log_id: self.log.last().map(types::log_id),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    /// Waits until the vote and all earlier appends are durable, because openraft treats the return
    /// of this call as proof that all earlier entries are flushed.
    async fn save_vote(&mut self, vote: &RaftVote) -> io::Result<()> {
        let (done, saved) = oneshot::channel();
        let vote = types::stored_vote(vote);
        self.log
            .save_vote(vote, Box::new(move |result| drop(done.send(result))));
        let saved = self.vote_saves.time(saved).await;
        saved.unwrap_or_else(|_| Err(io::Error::other("the segment writer is gone")))
    }

    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> io::Result<()> {
        self.check()?;
        if let Some(committed) = committed {
            let id = types::stored_id(&committed);
            self.log.commit_hint(id);
            self.progress.committed(id);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<RaftLogId>> {
        Ok(self.log.recovered_commit().map(types::log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = OpenraftEntry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<LogEntry> = entries.into_iter().map(types::log_entry).collect();
        if let Some(membership) = entries
            .iter()
            .rfind(|entry| entry.kind == EntryKind::Membership)
        {
            self.notices.on_membership(membership.id);
        }
        self.progress.terms.on_append(&entries);
        let last = entries.last().map(|entry| entry.id);
        let notices = self.notices.clone();
        let done = move |result: io::Result<()>| {
            if let (Ok(()), Some(last)) = (&result, last) {
                notices.on_synced(last);
            }
            callback.io_completed(result);
        };
        self.log.append(entries, Box::new(done));
        self.check()
    }

    async fn truncate_after(&mut self, last: Option<RaftLogId>) -> io::Result<()> {
        self.log.truncate_after(last.as_ref().map(types::stored_id));
        // openraft may truncate entries that a notice has committed, just before a snapshot. Their
        // terms stay true.
        self.progress.terms.truncate(
            last.map_or(0, |last| last.index() + 1)
                .max(self.progress.get().tail),
        );
        self.check()
    }

    async fn purge(&mut self, upto: RaftLogId) -> io::Result<()> {
        self.log.purge(types::stored_id(&upto));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::atomic::{AtomicU64, Ordering};

    use openraft::StorageError;
    use openraft::testing::log::{StoreBuilder, Suite};

    use super::*;
    use crate::raft::state_machine::StateMachine;
    use crate::state::{Catalogue, GroupState};
    use journal_log::disk::fault::FaultDisk;
    use journal_log::{self, LogOptions, OpenedLog, OwnerIds};

    /// Each store is a journal of its own on one disk, with real writer threads.
    struct Builder {
        disk: FaultDisk,
        made: AtomicU64,
    }

    struct Open(Log);

    impl Drop for Open {
        fn drop(&mut self) {
            self.0.close();
        }
    }

    impl StoreBuilder<TypeConfig, LogStore, StateMachine, Open> for Builder {
        async fn build(&self) -> Result<(Open, LogStore, StateMachine), StorageError<TypeConfig>> {
            let group = self.made.fetch_add(1, Ordering::Relaxed) + 1;
            let dir = format!("/{group}");
            let ids = OwnerIds {
                cluster: 1,
                node: 1,
                group,
            };
            let options = LogOptions {
                segment_bytes: 64 << 10,
                ..LogOptions::default()
            };
            let opened = journal_log::open(self.disk.mount(), Path::new(&dir), ids, options);
            let Ok(OpenedLog::Ready {
                log,
                writer,
                keeper,
                ..
            }) = opened
            else {
                panic!("an empty disk is not damaged")
            };
            journal_log::spawn_writer_thread(writer, "writer".into()).expect("there are threads");
            journal_log::spawn_keeper_thread(keeper, "keeper".into()).expect("there are threads");
            let genesis = GroupState::Catalogue(Catalogue::default());
            // The suite applies entries without committing them, so begin with a tail above all its
            // positions.
            let progress = Arc::new(CommitProgressTracker::new(u64::MAX));
            let machine = StateMachine::recover(
                log.clone(),
                progress.clone(),
                BlockingOffload::Inline,
                genesis,
            );
            let machine = machine.expect("an empty log has no state");
            Ok((
                Open(log.clone()),
                LogStore::new(log, progress, Arc::default(), BlockingOffload::Inline),
                machine,
            ))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn openrafts_own_storage_suite_passes_on_segments() {
        let builder = Builder {
            disk: FaultDisk::new(7),
            made: AtomicU64::new(0),
        };
        Suite::test_all(builder).await.unwrap();
    }

    #[tokio::test]
    async fn a_failed_log_commits_no_entry() {
        let disk = FaultDisk::new(7);
        let ids = OwnerIds {
            cluster: 1,
            node: 1,
            group: 1,
        };
        let opened = journal_log::open(disk.mount(), Path::new("/1"), ids, LogOptions::default());
        let Ok(OpenedLog::Ready { log, writer, .. }) = opened else {
            panic!("an empty disk is not damaged")
        };
        journal_log::spawn_writer_thread(writer, "writer".into()).expect("there are threads");
        let progress = Arc::new(CommitProgressTracker::new(1));
        let mut store = LogStore::new(
            log.clone(),
            progress.clone(),
            Arc::default(),
            BlockingOffload::Inline,
        );
        let entry = |term, position| {
            journal_log::LogEntry::new(
                LogId::new(term, position),
                journal_log::EntryKind::Blank,
                "",
            )
        };
        let append = async |entries| {
            let (done, answered) = oneshot::channel();
            log.append(entries, Box::new(move |result| drop(done.send(result))));
            answered.await.unwrap()
        };
        append(vec![entry(1, 0), entry(1, 1), entry(1, 2)])
            .await
            .unwrap();
        store
            .save_committed(Some(types::log_id(LogId::new(1, 0))))
            .await
            .unwrap();
        let before = progress.get();

        disk.fail(journal_log::disk::fault::DiskFault::eio(
            journal_log::disk::fault::DiskOpKind::Write,
            0,
        ));
        append(vec![entry(1, 3)]).await.unwrap_err();
        // A new leader has other entries at 1 and 2. The log fails to truncate, and still holds the
        // old entries.
        store
            .truncate_after(Some(types::log_id(LogId::new(1, 0))))
            .await
            .unwrap_err();
        assert_eq!(log.log_id_at(2), Some(LogId::new(1, 2)));
        store
            .save_committed(Some(types::log_id(LogId::new(2, 2))))
            .await
            .unwrap_err();
        assert_eq!(
            progress.get(),
            before,
            "the old entries must not be reported as committed"
        );
    }

    fn unwritten_store() -> LogStore {
        let ids = OwnerIds {
            cluster: 1,
            node: 1,
            group: 1,
        };
        let opened = journal_log::open(
            FaultDisk::new(7).mount(),
            Path::new("/1"),
            ids,
            LogOptions::default(),
        );
        let Ok(OpenedLog::Ready { log, .. }) = opened else {
            panic!("an empty disk is not damaged")
        };
        LogStore::new(
            log,
            Arc::new(CommitProgressTracker::new(1)),
            Arc::default(),
            BlockingOffload::Inline,
        )
    }

    fn entry(term: u64, position: u64, bytes: usize) -> OpenraftEntry {
        let body = vec![7; bytes];
        let entry = journal_log::LogEntry::new(
            LogId::new(term, position),
            journal_log::EntryKind::Entry,
            body,
        );
        types::entry(entry).unwrap()
    }

    /// openraft waits for these calls in the task that also sends heartbeats and counts votes.
    #[tokio::test(start_paused = true)]
    async fn only_a_vote_waits_for_the_writer() {
        // No writer thread runs for this store, so a call that waits for the disk never returns.
        let mut store = unwritten_store();
        let id = |position| types::log_id(LogId::new(1, position));
        let calls = async {
            let entries = [entry(1, 0, 10), entry(1, 1, 10), entry(1, 2, 10)];
            store.append(entries, IOFlushed::noop()).await.unwrap();
            store.save_committed(Some(id(0))).await.unwrap();
            store.truncate_after(Some(id(1))).await.unwrap();
            store.purge(id(0)).await.unwrap();
        };
        tokio::time::timeout(std::time::Duration::from_secs(5), calls)
            .await
            .expect("these calls must not wait for the disk");
        let vote = types::vote(journal_log::Vote {
            term: 2,
            node: 1,
            committed: false,
        });
        let saved =
            tokio::time::timeout(std::time::Duration::from_millis(50), store.save_vote(&vote))
                .await;
        assert!(
            saved.is_err(),
            "`save_vote` must wait until the vote is on disk"
        );
        let shown = store.log.vote().map(types::vote);
        assert_eq!(shown, Some(vote), "tail checks must see the vote at once");
    }

    #[tokio::test]
    async fn a_replication_request_is_bounded_and_never_empty() {
        let mut store = unwritten_store();
        let half = REPLICATE_BYTES_MAX / 2 + 1;
        let sizes = [half, half, 10, 10, 3 * REPLICATE_BYTES_MAX, 10];
        let entries = sizes
            .iter()
            .zip(0..)
            .map(|(bytes, position)| entry(1, position, *bytes));
        store
            .append(entries.collect::<Vec<_>>(), IOFlushed::noop())
            .await
            .unwrap();
        let mut from = 0;
        let mut taken = Vec::new();
        while from < sizes.len() as u64 {
            let count = store
                .limited_get_log_entries(from, sizes.len() as u64)
                .await
                .unwrap()
                .len();
            from += count as u64;
            taken.push(count);
        }
        assert_eq!(taken, [1, 3, 1, 1]);
    }

    #[tokio::test]
    async fn apply_holds_no_body_of_a_clients_entry() {
        let mut store = unwritten_store();
        let entries = (0..10).map(|position| entry(1, position, SCAN_BYTES_MAX / 4));
        store
            .append(entries.collect::<Vec<_>>(), IOFlushed::noop())
            .await
            .unwrap();
        let held: Vec<OpenraftEntry> = store
            .entries_stream(0..10)
            .await
            .try_collect()
            .await
            .unwrap();
        let sizes = held.into_iter().map(|it| types::log_entry(it).body.len());
        assert_eq!(sizes.collect::<Vec<_>>(), [0; 10]);
    }

    /// A leader that is deposed closes its replication streams, and may purge while one of them
    /// still reads.
    #[tokio::test]
    async fn reading_purged_entries_is_no_disk_error() {
        let mut store = unwritten_store();
        let entries = [entry(1, 0, 10), entry(1, 1, 10), entry(1, 2, 10)];
        store.append(entries, IOFlushed::noop()).await.unwrap();
        store.purge(types::log_id(LogId::new(1, 1))).await.unwrap();
        assert_eq!(store.limited_get_log_entries(1, 3).await.unwrap(), []);
        assert_eq!(store.limited_get_log_entries(2, 3).await.unwrap().len(), 1);
    }

    #[tokio::test]
    async fn a_commit_is_readable_before_it_is_applied() {
        let disk = FaultDisk::new(7);
        let ids = OwnerIds {
            cluster: 1,
            node: 1,
            group: 1,
        };
        let opened = journal_log::open(disk.mount(), Path::new("/1"), ids, LogOptions::default());
        let Ok(OpenedLog::Ready { log, .. }) = opened else {
            panic!("an empty disk is not damaged")
        };
        let progress = Arc::new(CommitProgressTracker::new(1));
        let reader = progress.watch();
        // `save_committed` alone must publish the commit, because no state machine or writer runs
        // here.
        let mut store = LogStore::new(log, progress, Arc::default(), BlockingOffload::Inline);
        store
            .save_committed(Some(types::log_id(LogId::new(3, 7))))
            .await
            .unwrap();
        assert!(reader.has_changed().unwrap());
        let progress = *reader.borrow();
        assert_eq!(
            (progress.tail, progress.tail_term, progress.applied),
            (8, 3, 0)
        );
    }
}
