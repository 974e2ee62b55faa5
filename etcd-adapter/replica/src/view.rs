//! The read path: range reads and read-only Txns at the published revision (MVCC snapshot reads).
//!
//! Apply updates the in-memory index first, then writes the changes to the store, and then
//! publishes their revision. So the index may hold newer revisions, but a read never returns
//! anything above the published one. A long read runs in steps. Between steps it releases the index
//! lock and yields, so that other connections of the same thread are served. Afterwards it checks
//! that no compaction deleted what it was reading.
//!
//! The values of a long read are fetched in parts, on several threads if some are free. That is
//! safe, because a row never changes, and because the check for a compaction comes after the last
//! part.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use etcd_memory::ResponseMemoryClaim;
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use journal_client::assert_promise;
use parking_lot::{Mutex, RwLock};
use proto::{Position, mvccpb};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, timeout};

use crate::env::BlockingMode;
use crate::process::liveness;
use crate::store::{Store, StoreError};
use etcd_state::command::{AlarmKind, Compare, Op, Range, SortOrder, SortTarget, Txn};
use etcd_state::mvcc::{
    CommandRefusal, ComparisonScan, FoundKey, MvccState, RangeResult, RangeScan, Revision, Row,
    RowRef, ValueLost, ValueReader, VersionId,
};

/// Maximum number of keys that one step of a read visits while it holds the index lock. Small,
/// because apply waits for that lock.
const STEP_KEYS: usize = 1000;
/// Maximum number of values that a read fetches before it yields.
const FETCH_ROWS: usize = 256;
/// A read also yields once it has fetched about this many bytes of keys and values. Both limits are
/// small enough that one message of a streamed range has parts for several threads.
const FETCH_BYTES: usize = 512 << 10;
/// Memory overhead in bytes for each key of a response that is being built. It covers the index
/// entry that was found, the message and its envelope, but not the key and value themselves.
const KEY_BYTES: usize = 224;
/// Each page of a paginated read reports how many keys remain in the range. That count is cached
/// for the next page, so that the keys need not be counted again. The cache holds at most this many
/// counts.
const PAGES_MAX: usize = 4096;
/// A count is cached only if the start and end keys of its range together have at most this many
/// bytes. This bounds the cache's memory, because clients choose the keys, and the cache stores
/// them with each of [`PAGES_MAX`] counts.
const PAGE_KEY_BYTES_MAX: usize = 4 << 10;

/// Interval at which a reader checks whether the applied entries are published yet. Publishing
/// takes one write to the store.
const PUBLISHED_EVERY: Duration = Duration::from_millis(1);
/// Longest wait until applied entries are published. Without a limit the wait could be long,
/// because entries are published in batches: an entry that is slow to apply also delays the earlier
/// entries of its batch.
const PUBLISHED_MAX: Duration = Duration::from_secs(1);

/// Yields between two steps of a long read, so that other connections of this thread are served.
async fn yield_to_others() {
    liveness::advanced();
    tokio::task::yield_now().await;
}

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Refused(#[from] CommandRefusal),
    /// The versions that the response must show may be deleted by now, because the response was
    /// built too late.
    #[error("the versions to be read were deleted by a compaction")]
    Late,
    /// The store is broken: the process must end.
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Lost(#[from] ValueLost),
}

/// The answer to a range request.
#[derive(Debug, Default)]
pub struct RangePage {
    /// The current revision, even if the request read an older one.
    pub revision: Revision,
    pub kvs: Vec<mvccpb::KeyValue>,
    pub more: bool,
    pub count: i64,
}

/// The answer to a Txn that has reads only.
#[derive(Debug)]
pub struct ReadOnlyTxnAnswer {
    /// The revision at which all parts were read.
    pub revision: Revision,
    pub succeeded: bool,
    /// One page for each range of the branch that ran.
    pub pages: Vec<RangePage>,
}

/// The state that reads may show: the state after the last entry whose changes are written to the
/// store.
#[derive(Debug, Clone, Copy)]
pub struct PublishedState {
    pub revision: Revision,
    pub applied: Position,
    pub compact_revision: Revision,
    pub logical_bytes: u64,
    pub written_bytes: u64,
    pub learners: bool,
    /// Authentication is enabled.
    pub auth: bool,
    /// See [`MvccState::is_split`].
    pub is_split: bool,
    /// The term of the adapters' leader: [`MvccState::term`].
    pub term: u64,
}

impl PublishedState {
    pub fn of(state: &MvccState) -> PublishedState {
        PublishedState {
            revision: state.revision(),
            applied: state.applied(),
            compact_revision: state.compact_revision(),
            logical_bytes: state.logical_bytes(),
            written_bytes: state.index().written_bytes(),
            learners: state.has_learners(),
            auth: state.auth().is_enabled(),
            is_split: state.is_split(),
            term: state.term(),
        }
    }
}

/// The readable part of the store. Cheap to clone.
#[derive(Clone)]
pub struct ReadView(Arc<Inner>);

struct Inner {
    state: Arc<RwLock<MvccState>>,
    store: Store,
    /// How many parts of one read are fetched at once.
    read_threads: usize,
    /// One permit for each thread that may fetch a part. All reads share them.
    fetchers: Arc<Semaphore>,
    revision: AtomicI64,
    applied: AtomicU64,
    shown: AtomicU64,
    /// A copy of the state's compact revision, so that most calls need no lock.
    compact_revision: AtomicI64,
    logical_bytes: AtomicU64,
    written_bytes: AtomicU64,
    learners: AtomicBool,
    auth: AtomicBool,
    is_split: bool,
    term: AtomicU64,
    /// Reads below this revision are unsafe, because versions that are visible only below it may be
    /// deleted already.
    forgotten: AtomicI64,
    /// Cached counts for pagination: the number of keys in the rest of a range, by revision, start
    /// key and range end.
    pages: Mutex<Pages>,
    /// The first store error, if there was any.
    broken: Mutex<Option<String>>,
    /// The published revision and logical size, for the tasks that wait for a change.
    changes: watch::Sender<(Revision, u64)>,
    membership: Notify,
}

type PageKey = (Revision, Bytes, Bytes);

#[derive(Default)]
struct Pages {
    counts: BTreeMap<PageKey, u64>,
    order: VecDeque<PageKey>,
}

impl ReadView {
    pub fn new(state: Arc<RwLock<MvccState>>, store: Store) -> ReadView {
        let published = PublishedState::of(&state.read());
        let read_threads = store.read_threads();
        ReadView(Arc::new(Inner {
            state,
            store,
            read_threads,
            fetchers: Arc::new(Semaphore::new(if read_threads > 1 {
                read_threads
            } else {
                0
            })),
            revision: AtomicI64::new(published.revision),
            applied: AtomicU64::new(published.applied.0),
            shown: AtomicU64::new(0),
            compact_revision: AtomicI64::new(published.compact_revision),
            logical_bytes: AtomicU64::new(published.logical_bytes),
            written_bytes: AtomicU64::new(published.written_bytes),
            learners: AtomicBool::new(published.learners),
            auth: AtomicBool::new(published.auth),
            is_split: published.is_split,
            term: AtomicU64::new(published.term),
            forgotten: AtomicI64::new(0),
            pages: Mutex::new(Pages::default()),
            broken: Mutex::default(),
            changes: watch::Sender::new((published.revision, published.logical_bytes)),
            membership: Notify::new(),
        }))
    }

    /// Makes everything up to this revision readable. Only the applier calls this, after the
    /// changes are written.
    ///
    /// The versions that a compaction makes unreadable are deleted long after this call, so a read
    /// that began just before the compaction still finds them.
    pub fn publish(&self, published: PublishedState) {
        // A view shows one `MvccState` for its whole life, because a rebuilt store gets a new view.
        // Even a restore of the journal only raises that state's revision.
        let PublishedState {
            revision, applied, ..
        } = published;
        assert_promise!(
            revision >= self.revision(),
            "the revision must not go back: {revision} after {}",
            self.revision()
        );
        assert_promise!(
            applied >= self.applied(),
            "the position must not go back: {applied} after {}",
            self.applied()
        );
        self.0.shown.store(applied.0, Ordering::Release);
        self.0
            .logical_bytes
            .store(published.logical_bytes, Ordering::Relaxed);
        self.0
            .written_bytes
            .store(published.written_bytes, Ordering::Release);
        self.0.learners.store(published.learners, Ordering::Release);
        // Store this before the revision, so that a reader that sees protected data also sees that
        // it must check permissions.
        self.0.auth.store(published.auth, Ordering::Release);
        self.0.term.store(published.term, Ordering::Release);
        // The revision is stored before the compact revision, because a reader that saw the new
        // compact revision with the old current revision could conclude that the current revision
        // is compacted.
        self.0.revision.store(published.revision, Ordering::Release);
        self.0
            .compact_revision
            .store(published.compact_revision, Ordering::Release);
        self.0.applied.store(published.applied.0, Ordering::Release);
        let now = (revision, published.logical_bytes);
        self.0
            .changes
            .send_if_modified(|before| std::mem::replace(before, now) != now);
    }

    /// Changes whenever another revision or logical size is published. The size also falls between
    /// entries, which the next status report publishes.
    pub fn changes(&self) -> watch::Receiver<(Revision, u64)> {
        self.0.changes.subscribe()
    }

    /// Wakes the one task that keeps a member's node in agreement with the member list.
    pub fn membership(&self) -> &Notify {
        &self.0.membership
    }

    /// Announces that the versions which are visible only below revision `floor` will be deleted.
    /// Call it before deleting them, because a read that misses a version checks this floor to tell
    /// whether the version was deleted on purpose or the store is broken.
    pub fn will_forget(&self, floor: Revision) {
        self.0.forgotten.fetch_max(floor, Ordering::AcqRel);
    }

    pub fn revision(&self) -> Revision {
        self.0.revision.load(Ordering::Acquire)
    }

    /// The next position to apply.
    pub fn applied(&self) -> Position {
        Position(self.0.applied.load(Ordering::Acquire))
    }

    /// No reader has seen an entry at or above this position. It differs from [`ReadView::applied`]
    /// during a publication, in which a reader can see the new revision before the new applied
    /// position.
    pub fn shown_below(&self) -> Position {
        Position(self.0.shown.load(Ordering::Acquire)).max(self.applied())
    }

    pub fn compact_revision(&self) -> Revision {
        self.0.compact_revision.load(Ordering::Acquire)
    }

    /// Whether everything that compactions made unreadable is deleted, in the index and in the
    /// store.
    pub fn is_swept(&self) -> bool {
        self.store().fully_swept() >= self.compact_revision()
    }

    /// The term of the adapters. It rises with each change of their leader.
    pub fn term(&self) -> u64 {
        self.0.term.load(Ordering::Acquire)
    }

    pub fn logical_bytes(&self) -> u64 {
        self.0.logical_bytes.load(Ordering::Relaxed)
    }

    /// The published value of [`etcd_state::mvcc::KeyIndex::written_bytes`].
    pub fn written_bytes(&self) -> u64 {
        self.0.written_bytes.load(Ordering::Acquire)
    }

    /// Whether this member is a learner. Takes no lock while the cluster has no learners.
    pub fn is_learner(&self, id: u64) -> bool {
        let learner = |state: &MvccState| state.member(id).is_some_and(|member| member.learner);
        self.0.learners.load(Ordering::Acquire) && self.with_state(learner)
    }

    /// Whether authentication is enabled. Takes no lock.
    pub fn has_auth(&self) -> bool {
        self.0.auth.load(Ordering::Acquire)
    }

    /// Whether the store has a marker or a label, which never changes. Takes no lock.
    pub fn is_split(&self) -> bool {
        self.0.is_split
    }

    pub fn has_alarm(&self, kind: AlarmKind) -> bool {
        self.0.state.read().alarms().any(|alarm| alarm.kind == kind)
    }

    /// Reads the state under its lock: leases, members, alarms. The state may be ahead of what is
    /// published, so use [`ReadView::published`] for data that clients see. `inspect` must be
    /// short, because apply waits for the lock.
    pub fn with_state<T>(&self, inspect: impl FnOnce(&MvccState) -> T) -> T {
        inspect(&self.0.state.read())
    }

    /// Like [`ReadView::with_state`], but returns only once what was read is published, or after a
    /// second at most. The wait matters for a failover: a standby adapter catches up only to the
    /// served position, which covers what is published. A client that had seen unpublished data
    /// might not find it on the standby adapter.
    pub async fn published<T>(&self, inspect: impl FnOnce(&MvccState) -> T) -> T {
        let (seen, applied) = self.with_state(|state| (inspect(state), state.applied()));
        let is_published = async {
            while self.applied() < applied {
                sleep(PUBLISHED_EVERY).await;
            }
        };
        let _ = timeout(PUBLISHED_MAX, is_published).await;
        seen
    }

    /// Like [`ReadView::with_state`], but returns `None` instead of waiting for the lock.
    pub fn try_with_state<T>(&self, inspect: impl FnOnce(&MvccState) -> T) -> Option<T> {
        self.0.state.try_read().map(|state| inspect(&state))
    }

    pub fn store(&self) -> &Store {
        &self.0.store
    }

    /// The first store error, if there was any. The applier checks this and ends the process,
    /// because a store error must never become a response to a client.
    pub fn broken(&self) -> Option<String> {
        self.0.broken.lock().clone()
    }

    /// Records the error if the store failed, for [`ReadView::broken`].
    pub fn record_failure<T>(&self, read: Result<T, ReadError>) -> Result<T, ReadError> {
        if let Err(error @ (ReadError::Store(_) | ReadError::Lost(_))) = &read {
            self.0
                .broken
                .lock()
                .get_or_insert_with(|| error.to_string());
        }
        read
    }

    /// Answers a range request. `claim` reserves memory for the response. If that memory is
    /// refused, the page has no keys and must not be sent.
    pub async fn range(
        &self,
        request: &Range,
        claim: &mut ResponseMemoryClaim,
    ) -> Result<RangePage, ReadError> {
        loop {
            claim.restart();
            let published = self.revision();
            let revision = if request.revision <= 0 {
                published
            } else {
                request.revision
            };
            match self.range_at(request, revision, published, claim).await {
                // The request asked for the current revision, and that revision was compacted
                // during the read. Retry at the new current revision.
                Err(ReadError::Refused(CommandRefusal::Compacted))
                    if request.revision <= 0 && published < self.revision() => {}
                answer => return self.record_failure(answer),
            }
        }
    }

    async fn range_at(
        &self,
        request: &Range,
        revision: Revision,
        published: Revision,
        claim: &mut ResponseMemoryClaim,
    ) -> Result<RangePage, ReadError> {
        self.check(revision, published)?;
        let page = async {
            let selection = self
                .select(request.clone(), VersionId::end_of(revision), claim)
                .await?;
            let kvs = self
                .fetch(&selection.found, request.keys_only, claim)
                .await?;
            self.expect_next_page(request, revision, &selection);
            Ok(RangePage {
                revision: published,
                kvs,
                more: selection.more,
                count: selection.count,
            })
        };
        // The read fails only if its versions may be deleted by now, which happens long after the
        // compaction itself. If the read failed as soon as its revision was compacted, a client
        // that compacts all the time would keep every long read from finishing.
        match self.unless_swept(VersionId::end_of(revision), page.await) {
            Err(ReadError::Late) => Err(CommandRefusal::Compacted.into()),
            page => page,
        }
    }

    /// Reads a range that was part of an applied Txn. `bound` is the range's place within the Txn's
    /// revision, so the read sees the Txn's earlier writes but not its later ones.
    pub async fn range_in_txn(
        &self,
        request: Range,
        bound: VersionId,
        claim: &mut ResponseMemoryClaim,
    ) -> Result<RangePage, ReadError> {
        let keys_only = request.keys_only;
        let page = async {
            let selection = self.select(request, bound, claim).await?;
            let kvs = self.fetch(&selection.found, keys_only, claim).await?;
            Ok(RangePage {
                revision: bound.main,
                kvs,
                more: selection.more,
                count: selection.count,
            })
        };
        self.unless_swept(bound, page.await)
    }

    /// Returns [`ReadError::Late`] if versions visible at `bound` may be deleted by now. In that
    /// case `read` is discarded, even if it is an error about a missing row, because the deletion
    /// explains that error.
    pub(super) fn unless_swept<T>(
        &self,
        bound: VersionId,
        read: Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        if VersionId::end_of(self.0.forgotten.load(Ordering::Acquire)) > bound {
            Err(ReadError::Late)
        } else {
            self.record_failure(read)
        }
    }

    /// Answers a read-only Txn, all of it at one revision. If `claim` is refused the memory for the
    /// response, the pages lack their keys.
    pub async fn txn(
        &self,
        txn: &Txn,
        claim: &mut ResponseMemoryClaim,
    ) -> Result<ReadOnlyTxnAnswer, ReadError> {
        loop {
            claim.restart();
            let revision = self.revision();
            // If versions that the read needs were deleted meanwhile, retry at the current
            // revision.
            match self.unless_swept(
                VersionId::end_of(revision),
                self.txn_at(txn, revision, claim).await,
            ) {
                Err(ReadError::Late) => {}
                read => return read,
            }
        }
    }

    async fn txn_at(
        &self,
        txn: &Txn,
        revision: Revision,
        claim: &mut ResponseMemoryClaim,
    ) -> Result<ReadOnlyTxnAnswer, ReadError> {
        self.0.state.read().check_budget(None, txn)?;
        let now = VersionId::end_of(revision);
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded = self.comparison_holds(compare, now).await?;
            if !succeeded {
                break;
            }
        }
        let branch = if succeeded {
            &txn.success
        } else {
            &txn.failure
        };
        let ranges = || {
            branch.iter().filter_map(|op| {
                if let Op::Range(range) = op {
                    Some(range)
                } else {
                    None
                }
            })
        };
        ranges()
            .map(|range| range.revision)
            .filter(|requested| *requested != 0)
            .try_for_each(|requested| self.check(requested, revision))?;
        let pages = async {
            let mut pages = Vec::new();
            for range in ranges() {
                let bound = if range.revision > 0 {
                    VersionId::end_of(range.revision)
                } else {
                    now
                };
                let selection = self.select(range.clone(), bound, claim).await?;
                let kvs = self.fetch(&selection.found, range.keys_only, claim).await?;
                pages.push(RangePage {
                    revision,
                    kvs,
                    more: selection.more,
                    count: selection.count,
                });
            }
            Ok::<_, ReadError>(pages)
        };
        let oldest = ranges()
            .map(|range| range.revision)
            .filter(|requested| *requested > 0)
            .min()
            .unwrap_or(revision);
        match self.unless_swept(VersionId::end_of(oldest), pages.await) {
            Err(ReadError::Late) if oldest < revision => Err(CommandRefusal::Compacted.into()),
            pages => Ok(ReadOnlyTxnAnswer {
                revision,
                succeeded,
                pages: pages?,
            }),
        }
    }

    /// Whether a comparison holds at `bound`. The values are read without the index lock.
    async fn comparison_holds(
        &self,
        compare: &Compare,
        bound: VersionId,
    ) -> Result<bool, ReadError> {
        let mut comparison = ComparisonScan::new(compare, bound);
        loop {
            let last = comparison.step(self.0.state.read().index(), STEP_KEYS);
            let places = comparison.wanted();
            self.0
                .store
                .visit(&places, &mut |_, row| comparison.compare_value(row.value))?;
            // An empty `places` does not mean that the range has ended, because this step may have
            // visited only deleted keys. So stop only after the last step, or once the comparison
            // has failed.
            if last || comparison.has_failed() {
                return Ok(comparison.holds());
            }
            yield_to_others().await;
        }
    }

    /// Reads the versions that the write at `revision` replaced, for `prev_kv` in its response.
    pub async fn replaced(
        &self,
        places: &[VersionId],
        revision: Revision,
        claim: &mut ResponseMemoryClaim,
    ) -> Result<Vec<mvccpb::KeyValue>, ReadError> {
        // Return before the `unless_swept` check below, which assumes that the write created
        // `revision`. A write that replaced nothing may have created no revision.
        if places.is_empty() {
            return Ok(Vec::new());
        }
        // Claim the memory before allocating it, because a delete may have replaced millions of
        // versions. If the claim is refused, the loop below keeps no rows. It only adds their sizes
        // to the claim, so that the caller knows how much memory to wait for.
        let len = if claim.grow(KEY_BYTES * places.len()) {
            places.len()
        } else {
            0
        };
        // Filled by index, because the store visits the places in an order of its own.
        let mut kvs = vec![mvccpb::KeyValue::default(); len];
        for (number, part) in places.chunks(FETCH_ROWS).enumerate() {
            // Claim twice the row's size, because the bytes are in memory as a row and again as
            // they are sent. This cannot be claimed in advance, because the size is known only once
            // the row is read.
            let mut visitor = |i: usize, row: RowRef<'_>| {
                if claim.grow(2 * (row.key.len() + row.value.len())) {
                    kvs[number * FETCH_ROWS + i] = key_value(&row.to_row(part[i]));
                }
            };
            let read = self
                .0
                .store
                .visit(part, &mut visitor)
                .map_err(ReadError::from);
            self.unless_swept(VersionId::end_of(revision - 1), read)?;
            if part.len() == FETCH_ROWS {
                yield_to_others().await;
            }
        }
        Ok(kvs)
    }

    fn check(&self, revision: Revision, published: Revision) -> Result<(), ReadError> {
        if revision > published {
            return Err(CommandRefusal::FutureRevision.into());
        }
        if revision < self.compact_revision() {
            Err(CommandRefusal::Compacted.into())
        } else {
            Ok(())
        }
    }

    async fn select(
        &self,
        request: Range,
        bound: VersionId,
        claim: &mut ResponseMemoryClaim,
    ) -> Result<RangeResult, ReadError> {
        // Only a request with an explicit revision can have a cached count, because clients ask for
        // further pages at the revision of the first page.
        let cached_count = match request.revision {
            ..=0 => None,
            revision => self
                .0
                .pages
                .lock()
                .counts
                .get(&page_key(&request, revision))
                .copied(),
        };
        let mut scan = RangeScan::new(request, bound);
        if let Some(count) = cached_count {
            scan = scan.with_count(count);
        }
        let mut claimed = 0;
        while !scan.step(self.0.state.read().index(), STEP_KEYS) {
            // Claim the memory before the scan continues, because this scan and many concurrent
            // ones may each find millions of keys.
            let found = scan.found_bytes();
            if !claim.grow(found - claimed) {
                return Ok(RangeResult::default());
            }
            claimed = found;
            yield_to_others().await;
        }
        // A sort by value reads the values of all keys found, so their memory is claimed too.
        if !claim.grow(scan.value_bytes()) {
            return Ok(RangeResult::default());
        }
        let mut values = Vec::new();
        loop {
            let places = scan.values_to_sort(values.len(), FETCH_ROWS, FETCH_BYTES);
            if places.is_empty() {
                let selection = scan.finish(&ValuesRead(Cell::new(values)))?;
                debug_assert!(
                    selection.found.iter().all(|it| it.version.at <= bound),
                    "a read shows nothing above its revision"
                );
                return Ok(selection);
            }
            values.extend(self.0.store.values(&places)?);
            yield_to_others().await;
        }
    }

    async fn fetch(
        &self,
        found: &[FoundKey],
        keys_only: bool,
        claim: &mut ResponseMemoryClaim,
    ) -> Result<Vec<mvccpb::KeyValue>, ReadError> {
        let value = |found: &FoundKey| {
            if keys_only {
                0
            } else {
                found.version.size as usize
            }
        };
        // Claim twice the size of each key and value, because the bytes are in memory as they are
        // read and again as they are sent.
        let cost = |found: &FoundKey| 2 * (found.key.len() + value(found)) + KEY_BYTES;
        if !claim.grow(found.iter().map(cost).sum()) {
            return Ok(Vec::new());
        }
        if keys_only {
            return Ok(found.iter().map(key_only).collect());
        }
        if part_len(found) == found.len() {
            return Ok(read_part(&self.0.store, found)?);
        }
        let mut kvs = Vec::with_capacity(found.len());
        let mut left = found;
        let mut parts = FuturesOrdered::new();
        loop {
            while parts.len() < self.0.read_threads && !left.is_empty() {
                let part;
                (part, left) = left.split_at(part_len(left));
                parts.push_back(self.fetch_part(part));
            }
            let Some(part) = parts.next().await else {
                return Ok(kvs);
            };
            kvs.extend(part?);
        }
    }

    /// Reads one part of a long read, on another thread if one is free. Otherwise this thread reads
    /// it, so no read waits for the threads that another client uses.
    ///
    /// The caller has claimed the part's memory. A cancelled call releases its claim while its
    /// parts are still being read. But each of them keeps its permit until it ends, so the permits
    /// limit that memory, too.
    async fn fetch_part(&self, part: &[FoundKey]) -> Result<Vec<mvccpb::KeyValue>, StoreError> {
        if let Ok(permit) = self.0.fetchers.clone().try_acquire_owned() {
            let store = self.0.store.clone();
            let part = part.to_vec();
            let read = BlockingMode::Threads.run(move || {
                let _permit = permit;
                read_part(&store, &part)
            });
            // A runtime that is ending runs no more threads. That must not count as a failure of
            // the store.
            if let Some(kvs) = read.await {
                return kvs;
            }
        }
        let kvs = read_part(&self.0.store, part);
        yield_to_others().await;
        kvs
    }

    /// Caches how many keys remain after this page, because a client that got a page with `more`
    /// set asks for the next one at the same revision.
    fn expect_next_page(&self, request: &Range, revision: Revision, page: &RangeResult) {
        let in_key_order =
            request.sort_target == SortTarget::Key && request.sort_order != SortOrder::Descend;
        let predictable = page.more && in_key_order && !request.has_filters();
        let Some(last) = page.found.last().filter(|_| predictable) else {
            return;
        };
        if last.key.len() + request.range_end.len() > PAGE_KEY_BYTES_MAX {
            return;
        }
        let next = Bytes::from([&last.key[..], &[0]].concat());
        let rest = (page.count as u64).saturating_sub(page.found.len() as u64);
        // Copied, because a slice of the request would keep the whole message in memory.
        let key = (revision, next, Bytes::copy_from_slice(&request.range_end));
        let mut pages = self.0.pages.lock();
        if pages.counts.insert(key.clone(), rest).is_none() {
            pages.order.push_back(key);
        }
        debug_assert_eq!(pages.order.len(), pages.counts.len());
        if pages.order.len() > PAGES_MAX {
            let oldest = pages
                .order
                .pop_front()
                .expect("the cache is above its limit");
            pages.counts.remove(&oldest);
        }
    }
}

/// How many of these versions the next part of a read has. It has at least one, if there is any.
fn part_len(found: &[FoundKey]) -> usize {
    let mut bytes = 0;
    let within = found.iter().take(FETCH_ROWS).take_while(|found| {
        let is_first = bytes == 0;
        bytes += found.key.len() + found.version.size as usize;
        is_first || bytes <= FETCH_BYTES
    });
    within.count()
}

/// Reads the keys and values of a part into one buffer, because a page has thousands of them, and
/// allocating each separately would cost more than copying it.
fn read_part(store: &Store, part: &[FoundKey]) -> Result<Vec<mvccpb::KeyValue>, StoreError> {
    let places: Vec<VersionId> = part.iter().map(|found| found.version.at).collect();
    let mut kvs: Vec<_> = places
        .iter()
        .map(|at| mvccpb::KeyValue {
            mod_revision: at.main,
            ..Default::default()
        })
        .collect();
    let bytes = part
        .iter()
        .map(|found| found.key.len() + found.version.size as usize)
        .sum();
    let mut buffer = Vec::with_capacity(bytes);
    let mut spans = vec![(0, 0, 0); places.len()];
    store.visit(&places, &mut |i, row| {
        let start = buffer.len();
        buffer.extend_from_slice(row.key);
        let key_end = buffer.len();
        buffer.extend_from_slice(row.value);
        let kv = &mut kvs[i];
        kv.create_revision = row.create;
        kv.version = row.version;
        kv.lease = row.lease;
        spans[i] = (start, key_end, buffer.len());
    })?;
    let buffer = Bytes::from(buffer);
    for (kv, (start, key_end, end)) in kvs.iter_mut().zip(spans) {
        kv.key = buffer.slice(start..key_end);
        kv.value = buffer.slice(key_end..end);
    }
    Ok(kvs)
}

/// The values for a sort by value, which were read beforehand in steps. `values` can ignore its
/// `places`, because the sort asks for all values in one call, in the order in which they were
/// read.
struct ValuesRead(Cell<Vec<Bytes>>);

impl ValueReader for ValuesRead {
    fn values(&self, _places: &[VersionId]) -> Result<Vec<Bytes>, ValueLost> {
        Ok(self.0.take())
    }
}

fn page_key(request: &Range, revision: Revision) -> PageKey {
    (revision, request.key.clone(), request.range_end.clone())
}

/// A version as etcd's clients see it.
pub fn key_value(row: &Row) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: Bytes::copy_from_slice(&row.key),
        create_revision: row.create,
        mod_revision: row.at.main,
        version: row.version,
        value: row.value.clone(),
        lease: row.lease,
    }
}

/// Keeps the lease, as etcd 3.6 does. etcd 3.7 omits it, which breaks clients (etcd#22209).
fn key_only(found: &FoundKey) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: Bytes::copy_from_slice(&found.key),
        create_revision: found.version.create,
        mod_revision: found.version.at.main,
        version: found.version.version,
        value: Bytes::new(),
        lease: found.version.lease,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{MemoryEngine, RocksOptions};
    use etcd_state::mvcc::{ImportedStateMetadata, StateRestorer, Version};

    #[tokio::test]
    async fn a_long_read_is_the_same_with_and_without_free_threads() {
        const KEYS: i64 = 5 * FETCH_ROWS as i64 + 1;
        let row = |n: i64| {
            let at = VersionId::start_of(n + 2);
            let key = format!("k{:05}", n * 97 % KEYS);
            Row {
                at,
                key: key.as_bytes().into(),
                value: key.into(),
                create: at.main,
                version: 1,
                lease: 0,
            }
        };
        let mut rows = (0..KEYS).map(row).collect::<Vec<_>>();
        let auth = MvccState::new(1).auth().clone();
        let imported = ImportedStateMetadata {
            revision: KEYS + 1,
            compact_revision: -1,
            leases: vec![],
            alarms: vec![],
            auth,
        };
        let mut restore = StateRestorer::import(imported);
        rows.iter().for_each(|row| restore.row(row).unwrap());
        let dir = tempfile::tempdir().unwrap();
        let store = Store::rocks(dir.path(), &RocksOptions::default()).unwrap();
        store.append(rows.clone()).unwrap();
        let view = ReadView::new(Arc::new(RwLock::new(restore.finish().unwrap())), store);
        rows.sort_by(|a, b| a.key.cmp(&b.key));
        let expected: Vec<_> = rows.iter().map(key_value).collect();
        let all = Range {
            key: "k".into(),
            range_end: "l".into(),
            ..Default::default()
        };
        let permits = view.0.fetchers.available_permits();
        assert!(
            view.range(&all, &mut ResponseMemoryClaim::unbounded())
                .await
                .unwrap()
                .kvs
                == expected
        );
        assert_eq!(
            view.0.fetchers.forget_permits(permits),
            permits,
            "a permit was not returned"
        );
        assert!(
            view.range(&all, &mut ResponseMemoryClaim::unbounded())
                .await
                .unwrap()
                .kvs
                == expected
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_state_is_shown_once_it_is_published() {
        let state = Arc::new(RwLock::new(MvccState::new(1)));
        let view = ReadView::new(state.clone(), Store::memory(Arc::new(MemoryEngine::new())));
        state.write().advance(Position(5));
        let mut shown = std::pin::pin!(view.published(MvccState::applied));
        assert!(
            timeout(PUBLISHED_MAX / 2, &mut shown).await.is_err(),
            "a standby adapter may not have it"
        );
        view.publish(PublishedState::of(&state.read()));
        assert_eq!(timeout(2 * PUBLISHED_EVERY, shown).await, Ok(Position(5)));
    }

    #[test]
    fn a_remembered_page_keeps_no_message_alive() {
        let state = Arc::new(RwLock::new(MvccState::new(1)));
        let view = ReadView::new(state, Store::memory(Arc::new(MemoryEngine::new())));
        let version = Version {
            at: VersionId::end_of(1),
            create: 1,
            version: 1,
            lease: 0,
            size: 0,
            digest: 0,
        };
        let message = Bytes::from(vec![b'x'; 1 << 20]);
        let remembers = |last: &[u8], range_end: Bytes| {
            let page = RangeResult {
                found: vec![FoundKey {
                    key: last.into(),
                    version,
                }],
                more: true,
                count: 9,
            };
            view.expect_next_page(
                &Range {
                    range_end,
                    ..Default::default()
                },
                1,
                &page,
            );
            view.0.pages.lock().counts.len()
        };
        assert_eq!(remembers(b"a", message.slice(..10)), 1);
        assert!(
            message.is_unique(),
            "the cache keeps the whole message alive for ten bytes of it"
        );
        assert_eq!(remembers(b"b", message.clone()), 1);
        assert_eq!(remembers(&message, Bytes::new()), 1);
    }
}
