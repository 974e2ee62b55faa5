//! Snapshots: everything that can be read at one position, for readers that take long (checkpoints,
//! backups, hashes).
//!
//! Opening a snapshot copies nothing. Apply opens it between two batches of entries: it notes the
//! position, revisions and hashes, and makes the store keep its present rows, even if they are
//! deleted later. A walk of the index then lists the versions that belong to the snapshot. The list
//! is exact although apply continues, because the walk ignores newer versions, and the index drops
//! no compacted versions during a walk. The walk ends before the reader gets the snapshot, so a
//! slow reader cannot delay the index's cleanup. Sweeps (deletions of compacted rows) go on while a
//! snapshot is open. They copy few live rows then, because the snapshot keeps the old files beside
//! the new ones.
//!
//! An open snapshot keeps disk space in use. So when the store runs short of space, the oldest
//! snapshot is revoked (closed), and its reader gets an error. Short reads and watchers never hold
//! a snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use proto::{JournalId, Position};
use tokio::sync::{Notify, oneshot};

use crate::process::liveness;
use crate::store::{EngineSnapshot, StoreError};
use crate::view::ReadView;
use etcd_state::mvcc::{Key, Revision, Row, VersionId, etcd_row};

/// Number of keys that a walk visits each time it locks the index.
const STEP_KEYS: usize = 1000;
/// Limits on one piece, which is what one call of [`Snapshot::rows`] reads. They are small, because
/// reading a piece keeps a core busy for some milliseconds, and a reader pauses only between
/// pieces. Pieces of 4 MiB doubled the 99th percentile of put latency on a machine with two cores.
const PIECE_ROWS: usize = 1024;
pub const PIECE_BYTES: usize = 1 << 20;

/// Why a snapshot cannot be read any more.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotClosed {
    #[error("the snapshot was closed, because the store runs short of space")]
    Revoked,
    #[error("the adapter is stopping")]
    Stopped,
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The snapshots of one adapter. Cheap to clone.
#[derive(Clone, Default)]
pub struct SnapshotRegistry(Arc<Mutex<Registry>>);

#[derive(Default)]
struct Registry {
    requests: Vec<Request>,
    /// Wakes apply for a request.
    requested: Arc<Notify>,
    /// The open snapshots by their numbers, which follow the order in which they were opened.
    open: BTreeMap<u64, Content>,
    next: u64,
    walks: IndexHold,
    /// Apply has ended, and opens no more snapshots.
    ended: bool,
}

struct Request {
    /// Open the snapshot after the marker of this checkpoint. `None`: as soon as possible.
    marker_of: Option<JournalId>,
    opened: oneshot::Sender<(Snapshot, IndexHold)>,
}

/// While a clone of this value exists, the index keeps the versions that a compaction made
/// obsolete.
#[derive(Clone, Default)]
pub struct IndexHold(Arc<()>);

/// The storage engine's snapshot of the rows and records, or `None` once it is revoked.
type Content = Arc<Mutex<Option<Box<dyn EngineSnapshot>>>>;

impl SnapshotRegistry {
    /// Opens a snapshot as soon as apply is between two batches.
    pub async fn open(&self) -> Result<Snapshot, SnapshotClosed> {
        self.request(None).await
    }

    /// Opens a snapshot of the state after the marker of a checkpoint. Call this before the marker
    /// is proposed, because apply must have the request when it reaches the marker. The call itself
    /// makes the request, so the future may be polled later.
    pub fn open_after_marker(
        &self,
        checkpoint: JournalId,
    ) -> impl Future<Output = Result<Snapshot, SnapshotClosed>> + use<> {
        self.request(Some(checkpoint))
    }

    fn request(
        &self,
        marker_of: Option<JournalId>,
    ) -> impl Future<Output = Result<Snapshot, SnapshotClosed>> + use<> {
        let (opened, opening) = oneshot::channel();
        let mut registry = self.0.lock();
        if !registry.ended {
            registry.requests.push(Request { marker_of, opened });
            registry.requested.notify_one();
        }
        async move {
            let (mut snapshot, walk) = opening.await.map_err(|_| SnapshotClosed::Stopped)?;
            snapshot.list().await;
            drop(walk);
            Ok(snapshot)
        }
    }

    /// Notified when [`SnapshotRegistry::serve`] has a new request. Only apply may wait for it.
    pub fn requested(&self) -> Arc<Notify> {
        self.0.lock().requested.clone()
    }

    /// Opens the requested snapshots. With `None`, opens those that are wanted as soon as possible.
    /// With a checkpoint's id, opens those that wait for that checkpoint's marker. Only apply may
    /// call this, and only when everything that it applied is written.
    pub fn serve(&self, marker_of: Option<JournalId>, view: &ReadView) -> Result<(), StoreError> {
        loop {
            let request = {
                let mut registry = self.0.lock();
                registry
                    .requests
                    .retain(|request| !request.opened.is_closed());
                let next = registry
                    .requests
                    .iter()
                    .position(|request| request.marker_of == marker_of);
                next.map(|next| registry.requests.swap_remove(next))
            };
            let Some(request) = request else {
                return Ok(());
            };
            // If the requester has just gone, the send fails, which drops the snapshot and so
            // closes it.
            let _ = request.opened.send((self.open_now(view)?, self.walk()));
        }
    }

    fn open_now(&self, view: &ReadView) -> Result<Snapshot, StoreError> {
        let content = Arc::new(Mutex::new(Some(view.store().hold()?)));
        let number = {
            let mut registry = self.0.lock();
            registry.next += 1;
            let number = registry.next;
            registry.open.insert(number, content.clone());
            number
        };
        Ok(view.with_state(|state| Snapshot {
            position: state.applied(),
            revision: state.revision(),
            compact_revision: state.compact_revision(),
            hash: state.hash(),
            records_hash: state.records_hash(),
            content,
            places: Vec::new(),
            is_sorted: false,
            read: 0,
            _registration: Registration {
                snapshots: self.clone(),
                number,
            },
            view: view.clone(),
        }))
    }

    /// Makes the index keep its compacted versions until the returned value is dropped. Only for a
    /// walk of the index that takes seconds at most.
    pub fn walk(&self) -> IndexHold {
        self.0.lock().walks.clone()
    }

    /// Whether the index may drop compacted versions: no walk of the index is under way.
    pub fn may_forget(&self) -> bool {
        Arc::strong_count(&self.0.lock().walks.0) == 1
    }

    /// Whether any snapshot is open.
    pub fn any_open(&self) -> bool {
        !self.0.lock().open.is_empty()
    }

    /// Closes the oldest snapshot, whose reader gets an error. Returns whether there was one.
    pub fn revoke_oldest(&self) -> bool {
        let oldest = self.0.lock().open.pop_first();
        // If the reader is reading a piece, `content.lock()` waits until it has finished.
        oldest.map(|(_, content)| content.lock().take()).is_some()
    }

    /// Opens no more snapshots, because apply has ended. Requests that wait get an error.
    pub fn end(&self) {
        let mut registry = self.0.lock();
        registry.ended = true;
        registry.requests.clear();
    }
}

/// Removes the snapshot from the registry when it is dropped.
struct Registration {
    snapshots: SnapshotRegistry,
    number: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        // The variable keeps the content alive until the registry's lock is released, because
        // freeing the content may take long.
        let _content = self.snapshots.0.lock().open.remove(&self.number);
    }
}

/// A version that belongs to a snapshot. Small, because there are millions of them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyVersionInSnapshot {
    main: Revision,
    sub: u32,
    /// The row's length in etcd's encoding ([`etcd_row::length`]).
    length: u32,
}

impl KeyVersionInSnapshot {
    fn at(self) -> VersionId {
        VersionId {
            main: self.main,
            sub: self.sub,
        }
    }
}

/// Everything that can be read at or above the compact revision, as of one position.
pub struct Snapshot {
    /// The next position to apply.
    pub position: Position,
    pub revision: Revision,
    pub compact_revision: Revision,
    pub hash: u128,
    /// [`MvccState::records_hash`](etcd_state::mvcc::MvccState::records_hash)
    pub records_hash: u128,
    content: Content,
    /// The versions that belong to the snapshot.
    places: Vec<KeyVersionInSnapshot>,
    /// Whether `places` is sorted yet.
    is_sorted: bool,
    /// How many of `places` have been read.
    read: usize,
    _registration: Registration,
    view: ReadView,
}

impl Snapshot {
    /// Walks the index, and fills `places` with every version that can be read from the compact
    /// revision up to the snapshot's revision. A content hash covers the same versions.
    async fn list(&mut self) {
        let floor = self.compact_revision;
        let bound = VersionId::end_of(self.revision);
        // Reserved exactly, because a growing list could take twice the memory.
        self.places
            .reserve_exact(self.view.with_state(|state| state.index().versions()) as usize);
        let mut next = Some(Key::from([]));
        while let Some(from) = next {
            let places = &mut self.places;
            next = self.view.with_state(|state| {
                state
                    .index()
                    .content(&from, floor, bound, STEP_KEYS, &mut |key, version| {
                        let VersionId { main, sub } = version.at;
                        let length = etcd_row::length(key, version) as u32;
                        places.push(KeyVersionInSnapshot { main, sub, length });
                    })
            });
            liveness::advanced();
            tokio::task::yield_now().await;
        }
    }

    /// Puts the versions in order. There may be millions of them, so sorting is left to the reader,
    /// which blocks anyway. The thread that opens a snapshot must not sort, because it also sends
    /// writes or serves clients.
    fn sort(&mut self) {
        if !std::mem::replace(&mut self.is_sorted, true) {
            self.places.sort_unstable();
        }
    }

    /// How many versions the snapshot has, which is the number of its rows.
    pub fn versions(&self) -> usize {
        self.places.len()
    }

    /// The length of each version in etcd's encoding, in the order of the history. The first call
    /// may block, because it sorts the versions.
    pub fn lengths(&mut self) -> impl Iterator<Item = usize> {
        self.sort();
        self.places.iter().map(|place| place.length as usize)
    }

    /// The records of the state: leases, members, producers and the rest that has no revisions.
    pub fn records(&self) -> Result<Vec<(Vec<u8>, Bytes)>, SnapshotClosed> {
        Ok(self
            .content
            .lock()
            .as_mut()
            .ok_or(SnapshotClosed::Revoked)?
            .records()?)
    }

    /// The next rows, in the order of their places. Empty after the last one. Blocks for as long as
    /// reading a piece takes.
    pub fn rows(&mut self) -> Result<Vec<Row>, SnapshotClosed> {
        self.sort();
        while self.read < self.places.len() {
            let mut content = self.content.lock();
            let mut rows = content
                .as_mut()
                .ok_or(SnapshotClosed::Revoked)?
                .rows(PIECE_ROWS, PIECE_BYTES)?;
            drop(content);
            if rows.is_empty() {
                return Err(StoreError::Missing(self.places[self.read].at()).into());
            }
            let places = &self.places;
            let read = &mut self.read;
            // Keep only the rows that `places` lists, because the store may still hold compacted
            // rows. It is enough to compare each row with the next unread place, because both are
            // sorted, and every place has its row.
            rows.retain(|row| {
                let belongs = places.get(*read).is_some_and(|place| place.at() == row.at);
                *read += usize::from(belongs);
                belongs
            });
            if !rows.is_empty() {
                return Ok(rows);
            }
        }
        Ok(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use etcd_state::mvcc::{ImportedStateMetadata, MvccState, StateRestorer};
    use parking_lot::RwLock;

    use super::*;
    use crate::store::{MemoryEngine, Store};

    /// Sorting when the snapshot is opened would block the thread that sends the adapter's writes.
    #[test]
    fn versions_are_sorted_when_they_are_read() {
        let row = |main, key: &str| {
            let at = VersionId::start_of(main);
            let key = key.as_bytes().into();
            let value = Bytes::from_static(b"v");
            Row {
                at,
                key,
                value,
                create: main,
                version: 1,
                lease: 0,
            }
        };
        let rows = vec![row(2, "b"), row(3, "a")];
        let auth = MvccState::new(1).auth().clone();
        let imported = ImportedStateMetadata {
            revision: 3,
            compact_revision: -1,
            leases: Vec::new(),
            alarms: Vec::new(),
            auth,
        };
        let mut restore = StateRestorer::import(imported);
        rows.iter().for_each(|row| restore.row(row).unwrap());
        let store = Store::memory(Arc::new(MemoryEngine::new()));
        store.append(rows.clone()).unwrap();
        let view = ReadView::new(Arc::new(RwLock::new(restore.finish().unwrap())), store);
        let snapshots = SnapshotRegistry::default();
        let checkpoint = JournalId(1);
        let opening = snapshots.open_after_marker(checkpoint);
        snapshots.serve(Some(checkpoint), &view).unwrap();
        let mut snapshot = futures::executor::block_on(opening).unwrap();
        assert!(!snapshot.places.is_sorted());
        assert_eq!(snapshot.rows().unwrap(), rows);
    }
}
