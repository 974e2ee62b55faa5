//! Everything outside the program that a simulator replaces (dependency injection): the connection
//! to the journal, where the store is, randomness, the time of day, and whether there are threads.
//! Durations are measured by tokio's clock, which can be paused.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use etcd_state::mvcc::{MvccState, Revision, Row};
use futures::future::BoxFuture;
use journal_client::{Connector, Journal};
pub use journal_service::env::{BlockingMode, WallClock};
use parking_lot::Mutex;
use proto::{BranchMark, Position};
use tokio::runtime::{Builder, Runtime};
use tokio_util::task::AbortOnDropHandle;

use crate::name::DirectoryIdentity;
use crate::process::liveness::ProcessLivenessMonitor;
use crate::record::LocalJournalRecord;
use crate::store::{MemoryEngine, Store, StoreError, StoreJournalPosition};

/// The environment of an adapter. Where a field is `None`, the adapter behaves as in production.
#[derive(Clone, Default)]
pub struct AdapterEnv {
    /// How nodes are reached, instead of TCP.
    pub connector: Option<Arc<dyn Connector>>,
    /// Confines the adapter to the journals of one cluster.
    pub own_cluster: Option<OwnClusterIdGetter>,
    /// The metrics of a member's other processes, by the path of their page.
    pub other_metrics: BTreeMap<&'static str, MetricsPageReader>,
    /// Gets the peer URLs of all members, and whether authentication is enabled, again and again,
    /// if the adapter has a node. It may block.
    pub keep_peer_urls: Option<PeerUrlsRecorder>,
    /// Wraps the adapter's journal.
    pub wrap_journal: Option<WrapJournal>,
    /// Where the store is, instead of the data directory.
    pub data_directory: Option<Arc<dyn DataDirectory>>,
    /// A store that this process has filled, and still has open. The first start takes it, and need
    /// not read it.
    pub open_store: Arc<Mutex<Option<OpenStore>>>,
    pub random: RandomSource,
    /// The time of day has three uses: timestamps in entries for people to read, the expiry of
    /// users' tokens, and the amount by which a restore raises the revision. Nothing else depends
    /// on it.
    pub wall_clock: WallClock,
    pub blocking_mode: BlockingMode,
    pub replays: DivergenceReplayCounter,
    pub hashes: HashesAtPositions,
    pub observer: Option<Arc<dyn ChangeObserver>>,
    /// Reports to the supervisor that this process makes progress.
    pub liveness: ProcessLivenessMonitor,
}

/// An open store in the data directory, with the state that it holds.
pub struct OpenStore {
    pub store: Store,
    pub origin: StoreJournalPosition,
    pub state: MvccState,
}

/// Returns the id of the cluster that a member's node belongs to, once it belongs to one.
pub type OwnClusterIdGetter = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// Returns the metrics page of another process.
pub type MetricsPageReader = Arc<dyn Fn() -> BoxFuture<'static, io::Result<String>> + Send + Sync>;

/// Records what a member needs to know for its connections with peers before it can read the
/// journal.
pub type PeerUrlsRecorder = Arc<dyn Fn(Vec<String>, bool) + Send + Sync>;

/// Wraps a journal in another one.
pub type WrapJournal = Arc<dyn Fn(Arc<dyn Journal>) -> Arc<dyn Journal> + Send + Sync>;

/// Keeps the store between two runs of the process.
pub trait DataDirectory: Send + Sync {
    /// Opens the store that the last run left, or an empty one.
    fn open(&self) -> Result<Store, StoreError>;
    /// Opens an empty store beside the existing store, to be filled from a checkpoint.
    fn open_new(&self) -> Result<Store, StoreError>;
    /// Puts the new store in the place of the old store, which is deleted. Both must be closed.
    fn replace(&self) -> io::Result<()>;
    /// Deletes any existing store.
    fn discard(&self) -> io::Result<()>;
    /// The identity that an earlier process left beside the store. If there is none, saves and
    /// returns `drawn`, a new random identity. The default implementation saves nothing.
    fn identity(&self, drawn: DirectoryIdentity) -> io::Result<DirectoryIdentity> {
        Ok(drawn)
    }
    /// The record of the journal that the adapter has run on. The default implementation saves
    /// none.
    fn record(&self) -> io::Result<Option<LocalJournalRecord>> {
        Ok(None)
    }
    /// Replaces the record atomically.
    fn keep_record(&self, _: &LocalJournalRecord) -> io::Result<()> {
        Ok(())
    }
    /// The furthest mark up to which the adapter has applied the journal with this key.
    fn mark(&self, journal: u64) -> Option<BranchMark> {
        self.marks(journal).pop()
    }
    /// The last mark of each of the latest terms that the adapter has read, in ascending order.
    fn marks(&self, _journal: u64) -> Vec<BranchMark> {
        Vec::new()
    }
    /// Records such a mark. A directory on a file system gets it with the served position instead,
    /// in the same write.
    fn keep_mark(&self, _journal: u64, _: BranchMark) {}
    /// Whether the directory holds the files of an etcd member.
    fn has_etcd_files(&self) -> bool {
        false
    }
    /// Moves the store, which must be closed, into a data directory of its own with this record.
    /// Returns the place of that directory.
    fn set_aside(&self, _: &LocalJournalRecord) -> io::Result<String> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// The places of the stores that were set aside.
    fn kept(&self) -> Vec<String> {
        Vec::new()
    }
    /// Deletes a store that was set aside.
    fn delete_kept(&self, _place: &str) -> io::Result<()> {
        Ok(())
    }
    /// Deletes everything that the adapter has written, except the stores that were set aside.
    fn clear(&self) -> io::Result<()> {
        self.discard()
    }
    /// Where the store is, for log lines and errors.
    fn place(&self) -> String;
}

/// A data directory in memory, for as long as this value lives.
#[derive(Default)]
pub struct InMemoryDirectory {
    store: Mutex<Arc<MemoryEngine>>,
    new: Mutex<Arc<MemoryEngine>>,
    identity: Mutex<Option<DirectoryIdentity>>,
    record: Mutex<Option<LocalJournalRecord>>,
    /// The key of a journal, and the marks of its terms.
    marks: Mutex<(u64, Vec<BranchMark>)>,
    /// The stores that were set aside, each with its place.
    kept: Mutex<Vec<(String, Arc<InMemoryDirectory>)>>,
}

impl InMemoryDirectory {
    pub fn of(store: Arc<MemoryEngine>) -> InMemoryDirectory {
        InMemoryDirectory {
            store: Mutex::new(store),
            ..InMemoryDirectory::default()
        }
    }

    /// The present store.
    pub fn memory(&self) -> Arc<MemoryEngine> {
        self.store.lock().clone()
    }

    /// A copy of the data that would survive if the process were killed now: the store up to its
    /// last flush.
    pub fn killed(&self) -> InMemoryDirectory {
        let left = self.memory().copy();
        left.crash();
        InMemoryDirectory {
            identity: Mutex::new(*self.identity.lock()),
            record: Mutex::new(self.record.lock().clone()),
            marks: Mutex::new(self.marks.lock().clone()),
            kept: Mutex::new(self.kept.lock().clone()),
            ..InMemoryDirectory::of(Arc::new(left))
        }
    }

    /// The data directories of the stores that were set aside.
    pub fn kept_directories(&self) -> Vec<Arc<InMemoryDirectory>> {
        self.kept
            .lock()
            .iter()
            .map(|(_, directory)| directory.clone())
            .collect()
    }
}

impl DataDirectory for InMemoryDirectory {
    fn open(&self) -> Result<Store, StoreError> {
        Ok(Store::memory(self.memory()))
    }

    fn open_new(&self) -> Result<Store, StoreError> {
        let new = Arc::new(MemoryEngine::new());
        *self.new.lock() = new.clone();
        Ok(Store::memory(new))
    }

    fn replace(&self) -> io::Result<()> {
        *self.store.lock() = std::mem::take(&mut *self.new.lock());
        Ok(())
    }

    fn discard(&self) -> io::Result<()> {
        *self.store.lock() = Arc::default();
        Ok(())
    }

    fn identity(&self, drawn: DirectoryIdentity) -> io::Result<DirectoryIdentity> {
        Ok(*self.identity.lock().get_or_insert(drawn))
    }

    fn record(&self) -> io::Result<Option<LocalJournalRecord>> {
        Ok(self.record.lock().clone())
    }

    fn keep_record(&self, record: &LocalJournalRecord) -> io::Result<()> {
        *self.record.lock() = Some(record.clone());
        Ok(())
    }

    fn marks(&self, journal: u64) -> Vec<BranchMark> {
        let (key, marks) = self.marks.lock().clone();
        if key == journal { marks } else { Vec::new() }
    }

    fn keep_mark(&self, journal: u64, mark: BranchMark) {
        let mut kept = self.marks.lock();
        if kept.0 != journal {
            *kept = (journal, Vec::new());
        }
        mark.add_to(&mut kept.1);
    }

    fn set_aside(&self, record: &LocalJournalRecord) -> io::Result<String> {
        let store = std::mem::take(&mut *self.store.lock());
        let directory = InMemoryDirectory {
            record: Mutex::new(Some(record.clone())),
            ..InMemoryDirectory::of(store)
        };
        let mut kept = self.kept.lock();
        let place = format!("kept-{:016x}.{}", record.identity.key, kept.len());
        kept.push((place.clone(), Arc::new(directory)));
        Ok(place)
    }

    fn kept(&self) -> Vec<String> {
        self.kept
            .lock()
            .iter()
            .map(|(place, _)| place.clone())
            .collect()
    }

    fn delete_kept(&self, place: &str) -> io::Result<()> {
        self.kept.lock().retain(|(kept, _)| kept != place);
        Ok(())
    }

    fn clear(&self) -> io::Result<()> {
        *self.identity.lock() = None;
        *self.record.lock() = None;
        *self.marks.lock() = Default::default();
        self.discard()
    }

    fn place(&self) -> String {
        "memory".into()
    }
}

/// The only source of random numbers. In production they must be impossible to guess, because
/// users' auth tokens and the ids of leases are made of them.
#[derive(Clone)]
pub struct RandomSource(Arc<dyn Fn() -> u64 + Send + Sync>);

impl RandomSource {
    pub fn new(next: impl Fn() -> u64 + Send + Sync + 'static) -> RandomSource {
        RandomSource(Arc::new(next))
    }

    pub fn next(&self) -> u64 {
        (self.0)()
    }

    /// A number below `below`, evenly distributed or nearly so.
    pub fn below(&self, below: u64) -> u64 {
        self.next() % below.max(1)
    }
}

impl Default for RandomSource {
    /// A cryptographic generator, seeded by the operating system.
    fn default() -> RandomSource {
        RandomSource::new(rand::random)
    }
}

/// How many times this process has replayed the journal because its state differed from that of
/// other adapters. Counts only the replays since all adapters last agreed. Each replay builds the
/// adapter anew within the same process. The count survives a replay, because it is part of
/// [`AdapterEnv`].
#[derive(Clone, Debug, Default)]
pub struct DivergenceReplayCounter(Arc<AtomicU32>);

impl DivergenceReplayCounter {
    /// Counts another replay and returns true, or returns false if the count has reached `most`.
    pub fn begin(&self, most: u32) -> bool {
        let another = |replays: u32| (replays < most).then_some(replays + 1);
        self.0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, another)
            .is_ok()
    }

    /// Resets the count, because all adapters have the same state again.
    pub fn reset(&self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

/// The state hashes and revisions of a one-time replay at positions that its caller has chosen.
/// Each covers the entries below its position.
#[derive(Clone, Debug, Default)]
pub struct HashesAtPositions(Arc<Mutex<BTreeMap<Position, Noted>>>);

#[derive(Debug, Default)]
struct Noted {
    hash: Option<u128>,
    revision: Option<Revision>,
}

impl HashesAtPositions {
    pub fn at(positions: impl IntoIterator<Item = Position>) -> HashesAtPositions {
        HashesAtPositions(Arc::new(Mutex::new(
            positions
                .into_iter()
                .map(|position| (position, Noted::default()))
                .collect(),
        )))
    }

    /// `None` if the replay began after this position.
    pub fn get(&self, position: Position) -> Option<u128> {
        self.0.lock().get(&position)?.hash
    }

    /// The revision at this position, or where the replay began if that is later.
    pub fn revision(&self, position: Position) -> Option<Revision> {
        self.0.lock().get(&position)?.revision
    }

    /// Notes the state at `position`. It holds for all later positions until the next entry.
    pub(crate) fn note(&self, position: Position, hash: u128, revision: Revision) {
        for (at, noted) in self.0.lock().iter_mut() {
            if *at >= position {
                *noted = Noted {
                    hash: Some(hash),
                    revision: Some(revision),
                };
            }
            noted.revision.get_or_insert(revision);
        }
    }
}

/// Receives the changes of a one-time replay in their order, on apply's thread.
pub trait ChangeObserver: Send + Sync {
    fn wants(&self, key: &[u8]) -> bool;
    fn on_change(&self, change: KeyChange<'_>);
}

/// One change of a key.
pub struct KeyChange<'a> {
    pub position: Position,
    /// When the journal's leader admitted the entry, in milliseconds since 1970.
    pub time_ms: u64,
    /// The etcd user that sent the command, or an empty text.
    pub user: &'a str,
    pub row: &'a Row,
    /// The version that this change replaces. `None` if the key did not exist.
    pub previous: Option<Row>,
}

/// A thread with a runtime of its own, for tasks that may keep it busy for long. In simulation
/// there is no such thread, and the tasks run beside all others.
pub struct WorkerThread(Option<Runtime>);

impl WorkerThread {
    pub fn begin(blocking_mode: BlockingMode, name: &str) -> io::Result<WorkerThread> {
        if blocking_mode == BlockingMode::Tasks {
            return Ok(WorkerThread(None));
        }
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name(name)
            .enable_time()
            .build()?;
        runtime.spawn(journal_service::env::keep_blocking_thread());
        Ok(WorkerThread(Some(runtime)))
    }

    /// Runs a task on this worker. Dropping the handle ends the task as soon as it waits for
    /// something.
    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> AbortOnDropHandle<T> {
        AbortOnDropHandle::new(match &self.0 {
            Some(runtime) => runtime.spawn(task),
            None => tokio::spawn(task),
        })
    }

    /// Ends all tasks, and returns once they have released everything.
    pub async fn end(mut self) {
        if let Some(runtime) = self.0.take() {
            // Dropping a runtime blocks until its thread has ended.
            let _ = tokio::task::spawn_blocking(move || drop(runtime)).await;
        }
    }
}

impl Drop for WorkerThread {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
