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

use crate::name::Identity;
use crate::process::liveness::Liveness;
use crate::record::Record;
use crate::store::{Memory, Origin, Store, StoreError};

/// The environment of an adapter. Where a field is `None`, the adapter behaves as in production.
#[derive(Clone, Default)]
pub struct Env {
    /// How nodes are reached, instead of TCP.
    pub connector: Option<Arc<dyn Connector>>,
    /// Confines the adapter to the journals of one cluster.
    pub own_cluster: Option<OwnCluster>,
    /// The metrics of a member's other processes, by the path of their page.
    pub other_metrics: BTreeMap<&'static str, ReadMetrics>,
    /// Gets the peer URLs of all members, and whether authentication is enabled, again and again,
    /// if the adapter has a node. It may block.
    pub keep_peer_urls: Option<KeepPeerUrls>,
    /// Wraps the adapter's journal.
    pub wrap_journal: Option<WrapJournal>,
    /// Where the store is, instead of the data directory.
    pub data_directory: Option<Arc<dyn DataDirectory>>,
    /// A store that this process has filled, and still has open. The first start takes it, and need
    /// not read it.
    pub open_store: Arc<Mutex<Option<OpenStore>>>,
    pub random: Random,
    /// The time of day has three uses: timestamps in entries for people to read, the expiry of
    /// users' tokens, and the amount by which a restore raises the revision. Nothing else depends
    /// on it.
    pub wall_clock: WallClock,
    pub blocking_mode: BlockingMode,
    pub replays: Replays,
    pub hashes: Hashes,
    pub observer: Option<Arc<dyn Observer>>,
    /// Reports to the supervisor that this process makes progress.
    pub liveness: Liveness,
}

/// An open store in the data directory, with the state that it holds.
pub struct OpenStore {
    pub store: Store,
    pub origin: Origin,
    pub state: MvccState,
}

/// Returns the id of the cluster that a member's node belongs to, once it belongs to one.
pub type OwnCluster = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// Returns the metrics page of another process.
pub type ReadMetrics = Arc<dyn Fn() -> BoxFuture<'static, io::Result<String>> + Send + Sync>;

/// Records what a member needs to know for its connections with peers before it can read the
/// journal.
pub type KeepPeerUrls = Arc<dyn Fn(Vec<String>, bool) + Send + Sync>;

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
    fn identity(&self, drawn: Identity) -> io::Result<Identity> {
        Ok(drawn)
    }
    /// The record of the journal that the adapter has run on. The default implementation saves
    /// none.
    fn record(&self) -> io::Result<Option<Record>> {
        Ok(None)
    }
    /// Replaces the record atomically.
    fn keep_record(&self, _: &Record) -> io::Result<()> {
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
    fn set_aside(&self, _: &Record) -> io::Result<String> {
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
pub struct InMemory {
    store: Mutex<Arc<Memory>>,
    new: Mutex<Arc<Memory>>,
    identity: Mutex<Option<Identity>>,
    record: Mutex<Option<Record>>,
    /// The key of a journal, and the marks of its terms.
    marks: Mutex<(u64, Vec<BranchMark>)>,
    /// The stores that were set aside, each with its place.
    kept: Mutex<Vec<(String, Arc<InMemory>)>>,
}

impl InMemory {
    pub fn of(store: Arc<Memory>) -> InMemory {
        InMemory {
            store: Mutex::new(store),
            ..InMemory::default()
        }
    }

    /// The present store.
    pub fn memory(&self) -> Arc<Memory> {
        self.store.lock().clone()
    }

    /// A copy of the data that would survive if the process were killed now: the store up to its
    /// last flush.
    pub fn killed(&self) -> InMemory {
        let left = self.memory().copy();
        left.crash();
        InMemory {
            identity: Mutex::new(*self.identity.lock()),
            record: Mutex::new(self.record.lock().clone()),
            marks: Mutex::new(self.marks.lock().clone()),
            kept: Mutex::new(self.kept.lock().clone()),
            ..InMemory::of(Arc::new(left))
        }
    }

    /// The data directories of the stores that were set aside.
    pub fn kept_directories(&self) -> Vec<Arc<InMemory>> {
        self.kept
            .lock()
            .iter()
            .map(|(_, directory)| directory.clone())
            .collect()
    }
}

impl DataDirectory for InMemory {
    fn open(&self) -> Result<Store, StoreError> {
        Ok(Store::memory(self.memory()))
    }

    fn open_new(&self) -> Result<Store, StoreError> {
        let new = Arc::new(Memory::new());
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

    fn identity(&self, drawn: Identity) -> io::Result<Identity> {
        Ok(*self.identity.lock().get_or_insert(drawn))
    }

    fn record(&self) -> io::Result<Option<Record>> {
        Ok(self.record.lock().clone())
    }

    fn keep_record(&self, record: &Record) -> io::Result<()> {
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

    fn set_aside(&self, record: &Record) -> io::Result<String> {
        let store = std::mem::take(&mut *self.store.lock());
        let directory = InMemory {
            record: Mutex::new(Some(record.clone())),
            ..InMemory::of(store)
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
pub struct Random(Arc<dyn Fn() -> u64 + Send + Sync>);

impl Random {
    pub fn new(next: impl Fn() -> u64 + Send + Sync + 'static) -> Random {
        Random(Arc::new(next))
    }

    pub fn next(&self) -> u64 {
        (self.0)()
    }

    /// A number below `below`, evenly distributed or nearly so.
    pub fn below(&self, below: u64) -> u64 {
        self.next() % below.max(1)
    }
}

impl Default for Random {
    /// A cryptographic generator, seeded by the operating system.
    fn default() -> Random {
        Random::new(rand::random)
    }
}

/// How many times this process has replayed the journal because its state differed from that of
/// other adapters. Counts only the replays since all adapters last agreed. Each replay builds the
/// adapter anew within the same process. The count survives a replay, because it is part of
/// [`Env`].
#[derive(Clone, Debug, Default)]
pub struct Replays(Arc<AtomicU32>);

impl Replays {
    /// Counts another replay and returns true, or returns false if the count has reached `most`.
    pub fn begin(&self, most: u32) -> bool {
        let another = |replays: u32| (replays < most).then_some(replays + 1);
        self.0
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, another)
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
pub struct Hashes(Arc<Mutex<BTreeMap<Position, Noted>>>);

#[derive(Debug, Default)]
struct Noted {
    hash: Option<u128>,
    revision: Option<Revision>,
}

impl Hashes {
    pub fn at(positions: impl IntoIterator<Item = Position>) -> Hashes {
        Hashes(Arc::new(Mutex::new(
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
pub trait Observer: Send + Sync {
    fn wants(&self, key: &[u8]) -> bool;
    fn on_change(&self, change: Change<'_>);
}

/// One change of a key.
pub struct Change<'a> {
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
pub struct Worker(Option<Runtime>);

impl Worker {
    pub fn begin(blocking_mode: BlockingMode, name: &str) -> io::Result<Worker> {
        if blocking_mode == BlockingMode::Tasks {
            return Ok(Worker(None));
        }
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name(name)
            .enable_time()
            .build()?;
        runtime.spawn(journal_service::env::keep_blocking_thread());
        Ok(Worker(Some(runtime)))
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

impl Drop for Worker {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
