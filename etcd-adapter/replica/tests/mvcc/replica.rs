//! A replica (state and store) for tests. Tests apply entries to it and write them one batch at a
//! time, as the adapter's applier task does.

use std::sync::Arc;

use bytes::Bytes;
use etcd_memory::ResponseMemoryClaim;
use etcd_replica::store::{
    MemoryEngine, Store, StoreBatch, StoreJournalPosition, StoreWithBatch, SweepDepth,
};
use etcd_replica::view::{ReadError, ReadOnlyTxnAnswer, ReadView};
use etcd_state::command::{Command, EntryBody, Hello, Range, Txn};
use etcd_state::mvcc::*;
use futures::executor::block_on;
use parking_lot::RwLock;
use proto::Position;

use crate::model::{Event, Kv, Seen};

pub const CLUSTER: u64 = 77;

pub struct Replica {
    pub state: Arc<RwLock<MvccState>>,
    pub store: Store,
    pub batch: StoreBatch,
}

pub fn origin(entry: Position) -> StoreJournalPosition {
    StoreJournalPosition {
        journal: 1,
        entry,
        checksum: 0,
        dispute: None,
    }
}

/// The entries of one producer: its hello at position 1, then one entry for each list of commands.
pub fn entries(commands: impl IntoIterator<Item = Vec<Command>>) -> Vec<(Position, EntryBody)> {
    let hello = Hello {
        name: "one".to_owned(),
        peer_urls: vec!["http://one:2380".to_owned()],
        client_urls: vec![],
        nonce: 1,
        replaces: Position::NONE,
        level: 1,
        node: None,
    };
    let mut entries = vec![(Position(1), EntryBody::hello(hello))];
    for (i, commands) in commands.into_iter().enumerate() {
        let seq = i as u64 + 1;
        let body = EntryBody {
            producer: Position(1),
            seq,
            status_report: None,
            commands,
            callers: vec![],
        };
        entries.push((Position(seq + 1), body));
    }
    entries
}

impl Replica {
    pub fn memory() -> (Replica, Arc<MemoryEngine>) {
        let memory = Arc::new(MemoryEngine::new());
        (Replica::open(Store::memory(memory.clone())), memory)
    }

    /// Opens a store as a process does at startup: loads the flushed state, or begins with an empty
    /// state.
    pub fn open(store: Store) -> Replica {
        let state = store
            .load()
            .unwrap()
            .map_or_else(|| MvccState::new(CLUSTER), |(_, state)| state);
        let state = Arc::new(RwLock::new(state));
        store.attach(state.clone());
        Replica {
            state,
            store,
            batch: StoreBatch::default(),
        }
    }

    pub fn apply(&mut self, position: Position, body: &EntryBody) -> ApplyResult {
        let values = StoreWithBatch {
            store: &self.store,
            batch: &self.batch,
        };
        let applied = apply(&mut self.state.write(), position, body, &values).unwrap();
        self.batch.add(applied.changes.clone(), &applied.dirty);
        applied
    }

    /// Like `apply`, in steps of `keys` keys. Checks between the steps that the data visible to
    /// readers does not change, and that a lease is visible either with all its keys or not at all.
    pub fn apply_in_steps(
        &mut self,
        position: Position,
        body: &EntryBody,
        keys: usize,
    ) -> ApplyResult {
        let published = self.state.read().revision();
        self.state.write().set_published(published);
        let before = self.live(published);
        let values = StoreWithBatch {
            store: &self.store,
            batch: &self.batch,
        };
        let mut entry = EntryInProgress::begin(position, body);
        loop {
            let step = entry
                .advance(&mut self.state.write(), &values, keys)
                .unwrap();
            match step {
                NextApplyStep::Finish => break,
                NextApplyStep::Decide => entry.decide(&self.state.read(), &values).unwrap(),
                NextApplyStep::Advance => assert!(!self.state.read().is_whole()),
            }
            assert_eq!(
                self.live(published),
                before,
                "readers see a partly applied entry"
            );
            self.check_leases();
        }
        self.check_leases();
        let applied = entry.finish();
        self.batch.add(applied.changes.clone(), &applied.dirty);
        applied
    }

    /// The places of the versions that are live at a revision.
    pub fn live(&self, revision: Revision) -> Vec<VersionId> {
        let state = self.state.read();
        let everything = KeyRange::new(Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
        let bound = VersionId::end_of(revision);
        let mut places = Vec::new();
        state
            .index()
            .walk(&everything, bound, None, usize::MAX, &mut |_, version| {
                places.push(version.at);
                true
            });
        assert_eq!(
            state.index().count_at(&everything, bound),
            Some(places.len() as u64)
        );
        places
    }

    fn check_leases(&self) {
        let state = self.state.read();
        let attached = state
            .leases()
            .iter()
            .flat_map(|(id, lease)| lease.keys.iter().map(|key| (*id, key)));
        let lives = |(id, key): (i64, &Key)| {
            state
                .index()
                .live_version(key)
                .is_some_and(|(_, live)| live.lease == id)
        };
        assert!(
            !state.is_whole() || attached.into_iter().all(lives),
            "a lease has keys that are gone"
        );
    }

    /// Writes everything applied since the last write.
    pub fn write(&mut self) {
        let sealed = {
            let state = self.state.read();
            std::mem::take(&mut self.batch).seal(&state, origin(Position(state.applied().0 - 1)))
        };
        self.store.write(&sealed).unwrap();
    }

    /// Runs `steps` steps of garbage collection on the index. If that finishes the collection, also
    /// sweeps the store.
    pub fn forget(&mut self, steps: usize) {
        let Some(flushed) = self.store.flushed().unwrap() else {
            return;
        };
        let floor = flushed.compact_revision;
        if self.state.write().forget(floor, steps) < steps {
            while self.store.sweep(floor, SweepDepth::Normal).unwrap() {}
        }
    }

    pub fn kv_hash(&self, revision: Revision) -> KvHash {
        let state = self.state.read();
        let rows = self
            .store
            .scan(
                VersionId::default(),
                VersionId::end_of(Revision::MAX),
                usize::MAX,
                usize::MAX,
            )
            .unwrap();
        KvHasher::new(revision, state.compact_revision()).over(state.index(), &rows)
    }

    /// A plain read.
    pub fn range(&self, request: &Range) -> Result<Seen, CommandRefusal> {
        let revision = self.state.read().readable(request.revision)?;
        Ok(self.read(request, VersionId::end_of(revision)))
    }

    /// Answers a read-only Txn from the view, without the journal.
    pub fn read_txn(&self, txn: &Txn) -> Result<Seen, CommandRefusal> {
        let view = ReadView::new(self.state.clone(), self.store.clone());
        let ReadOnlyTxnAnswer {
            revision,
            succeeded,
            pages,
        } = match block_on(view.txn(txn, &mut ResponseMemoryClaim::unbounded())) {
            Ok(read) => read,
            Err(ReadError::Refused(refusal)) => return Err(refusal),
            Err(error) => panic!("{error}"),
        };
        let seen = pages.into_iter().map(|page| {
            let kvs = page.kvs.into_iter().map(|kv| Kv {
                key: kv.key.to_vec(),
                value: kv.value,
                create: kv.create_revision,
                modified: kv.mod_revision,
                version: kv.version,
                lease: kv.lease,
            });
            (
                revision,
                Seen::Range {
                    kvs: kvs.collect(),
                    more: page.more,
                    count: page.count,
                },
            )
        });
        Ok(Seen::Txn(succeeded, seen.collect()))
    }

    fn read(&self, request: &Range, bound: VersionId) -> Seen {
        let state = self.state.read();
        let mut scan = RangeScan::new(request.clone(), bound);
        while !scan.step(state.index(), 2) {}
        let selection = scan.finish(&self.store).unwrap();
        let whole = RangeScan::new(request.clone(), bound)
            .run(state.index(), &self.store)
            .unwrap();
        assert_eq!(
            selection, whole,
            "a read in steps differs from a read at once"
        );
        let kvs = selection.found.iter().map(|found| {
            let kv = self.kv(found.version.at);
            assert_eq!(kv.key, found.key[..]);
            let value = if request.keys_only {
                Bytes::new()
            } else {
                kv.value
            };
            Kv {
                lease: found.version.lease,
                value,
                ..kv
            }
        });
        Seen::Range {
            kvs: kvs.collect(),
            more: selection.more,
            count: selection.count,
        }
    }

    fn kv(&self, at: VersionId) -> Kv {
        kv(&self.store.rows(&[at]).unwrap()[0])
    }

    pub fn seen(&self, answer: &CommandAnswer) -> Seen {
        match answer {
            CommandAnswer::Put { prev } => Seen::Put(prev.map(|at| self.kv(at))),
            CommandAnswer::DeleteRange { deleted, prev } => {
                Seen::Delete(*deleted, prev.iter().map(|at| self.kv(*at)).collect())
            }
            CommandAnswer::Txn(txn) => self.seen_txn(txn),
            CommandAnswer::LeaseGrant { id, ttl } | CommandAnswer::KeepAlive { id, ttl } => {
                Seen::Lease(*id, *ttl)
            }
            CommandAnswer::Expire { expired } => Seen::Flag(*expired),
            _ => Seen::Nothing,
        }
    }

    fn seen_txn(&self, txn: &TxnAnswer) -> Seen {
        let ops = txn.ops.iter().map(|op| {
            let seen = match &op.result {
                OpResult::Range { request, bound } => self.read(request, *bound),
                OpResult::Put { prev } => Seen::Put(prev.map(|at| self.kv(at))),
                OpResult::DeleteRange { deleted, prev } => {
                    Seen::Delete(*deleted, prev.iter().map(|at| self.kv(*at)).collect())
                }
                OpResult::Txn(txn) => self.seen_txn(txn),
                OpResult::Empty => Seen::Nothing,
            };
            (op.revision, seen)
        });
        Seen::Txn(txn.succeeded, ops.collect())
    }

    /// The events that a watcher with `prev_kv` gets for these changes. The changes must be in the
    /// store already.
    pub fn events(&self, changes: &[Row]) -> Vec<(i64, Event)> {
        let view = ReadView::new(self.state.clone(), self.store.clone());
        let event = |row: &Row| {
            let now = (!row.is_tombstone()).then(|| kv(row));
            (
                row.at.main,
                (
                    row.key.to_vec(),
                    now,
                    view.previous(row).unwrap().as_ref().map(kv),
                ),
            )
        };
        changes.iter().map(event).collect()
    }
}

pub fn kv(row: &Row) -> Kv {
    Kv {
        key: row.key.to_vec(),
        value: row.value.clone(),
        create: row.create,
        modified: row.at.main,
        version: row.version,
        lease: row.lease,
    }
}
