//! Makes checkpoints of an in-memory journal. The library's tests use this file too, and so does an
//! example.

use bytes::Bytes;
use etcd_replica::apply::Applier;
use etcd_replica::boot::{cluster_id, journal_key};
use etcd_replica::env::BlockingMode;
use etcd_replica::store::{MemoryEngine, Store};
use etcd_state::checkpoint::{CheckpointEncoder, CheckpointManifest};
use etcd_state::mvcc::{ContentHasher, MetaKey, MvccState};
use journal_client::{Entry, Journal, MemoryJournal, ReadJournal, RegisteredCheckpoint};
use proto::Position;

/// Applies a journal from its first entry on to a store of its own, and makes checkpoints from that
/// store.
pub struct Checkpoints {
    journal: MemoryJournal,
    store: Store,
    pub applier: Applier,
}

impl Checkpoints {
    pub async fn of(journal: &MemoryJournal) -> Checkpoints {
        let description = journal.describe().await.unwrap();
        let store = Store::memory(MemoryEngine::new().into());
        let state = MvccState::new(cluster_id(&description));
        let applier = Applier::new(
            state,
            store.clone(),
            journal_key(&description),
            BlockingMode::Tasks,
        );
        Checkpoints {
            journal: journal.clone(),
            store,
            applier,
        }
    }

    /// Registers a checkpoint that covers all current entries of the journal. Returns the position
    /// of the last entry.
    pub async fn register(&mut self) -> Position {
        self.register_changed(|_| ()).await
    }

    /// Like `register`, but lets `change` modify the pieces first.
    pub async fn register_changed(&mut self, change: impl FnOnce(&mut Vec<Bytes>)) -> Position {
        let tail = self.journal.check_tail().await.unwrap().tail;
        self.applier.catch_up(&self.journal, tail).await.unwrap();
        self.store.flush().unwrap();
        let (origin, state) = self.store.load().unwrap().unwrap();
        let content_hash = ContentHasher::of(&state);
        let revision = state.revision();
        let compact_revision = state.compact_revision();
        let state_hash = state.hash();

        let mut encoder = CheckpointEncoder::new().unwrap();
        let mut pieces = Vec::new();
        let mut held = self.store.hold().unwrap();
        for (key, record) in held.records().unwrap() {
            // Skip the store's origin record, which says from which journal the store was filled.
            // It is not part of the replicated state, so its key is the only one that is not a
            // `MetaKey`.
            if let Ok(key) = MetaKey::from_bytes(&key) {
                encoder.record(key, &record).unwrap();
            }
        }
        loop {
            let rows = held.rows(4096, 4 << 20).unwrap();
            if rows.is_empty() {
                break;
            }
            for row in rows
                .iter()
                .filter(|row| state.index().knows(&row.key, row.at))
            {
                encoder.row(row).unwrap();
                pieces.extend(encoder.piece());
            }
        }
        let position = origin.entry;
        let checksum = origin.checksum;
        let manifest = CheckpointManifest {
            position,
            checksum,
            revision,
            compact_revision,
            state_hash,
            content_hash,
            ..CheckpointManifest::default()
        };
        pieces.extend(encoder.finish(manifest).unwrap());
        change(&mut pieces);

        let bytes = pieces.iter().map(|piece| piece.len() as u64).sum();
        let id = self.journal.begin_checkpoint(None, bytes).await.unwrap();
        let own = self.journal.checkpoint(id);
        for piece in pieces {
            own.append(Entry::new(piece)).await.unwrap();
        }
        let end = own.check_tail().await.unwrap().tail;
        let hash = journal_client::CheckpointContentHash(content_hash);
        let registered = RegisteredCheckpoint {
            position,
            end,
            bytes,
            hash,
            registered_ms: 0,
            tail_bytes: 0,
        };
        self.journal
            .finish_checkpoint(id, registered)
            .await
            .unwrap();
        position
    }
}
