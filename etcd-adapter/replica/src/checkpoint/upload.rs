//! Writes the pieces of a checkpoint into its journal, and reads them back.
//!
//! An upload must not slow down clients. So the threads that serve clients do none of the reading
//! and compressing. After each step of that work, the task rests as long as the step took, so a
//! checkpoint uses at most half of one core. This is a rate limit without any setting. A lower one
//! has its price, too: the journal grows until the checkpoint is registered, and the snapshot keeps
//! compacted rows in the store.
//!
//! Pieces are pipelined, so the distance to the nodes does not limit the rate. If the nodes' disks
//! cannot keep up, the pipeline fills. The task then waits for all answers, and rests after that
//! wait as it does after a step of work. So slow disks keep time for clients.
//!
//! The [`CheckpointWriter`] puts each piece into the journal once, in order, also across an
//! election. If it fails, the checkpoint is never registered.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use journal_client::{CheckpointWriter, Journal, TailEntry};
use parking_lot::Mutex;
use proto::Position;
use tokio::time::{Instant, sleep, timeout};

use super::{CheckpointCounters, CheckpointGiveUpReason};
use crate::env::BlockingMode;
use crate::snapshot::{Snapshot, SnapshotClosed};
use crate::store::read_records;
use etcd_state::checkpoint::{
    CheckpointDecoder, CheckpointEncoder, CheckpointItem, CheckpointManifest, UnreadableCheckpoint,
};
use etcd_state::mvcc::{ContentHasher, StateRestorer, UnusableState};

/// The longest rest. Other adapters treat a checkpoint as abandoned if it gets no new piece for a
/// long time, so this limit is far below that time.
const REST_MAX: Duration = Duration::from_secs(10);
/// Bytes of unanswered pieces at which the pipeline is full. That is enough for 40 MB/s if an
/// append takes 50 ms. More would lengthen the wait of a client's write behind the pieces.
const IN_FLIGHT_BYTES_MAX: u64 = 2 << 20;
/// Longest wait for the next part of a checkpoint that is read back.
const READ_BACK_MAX: Duration = Duration::from_secs(30);
/// Interval between two progress lines in the log.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// Encodes a snapshot as the pieces of a checkpoint.
pub struct SnapshotPieceEncoder {
    snapshot: Snapshot,
    encoder: CheckpointEncoder,
    /// The manifest, which describes the checkpoint and is written at its end. Its content hash is
    /// the sum of the hashes of the rows that are encoded so far.
    pub manifest: CheckpointManifest,
}

impl SnapshotPieceEncoder {
    /// Reads, checks and encodes the records (all state other than rows). Blocks for as long as
    /// that takes.
    pub fn open(
        snapshot: Snapshot,
        piece_bytes_max: usize,
    ) -> Result<SnapshotPieceEncoder, CheckpointGiveUpReason> {
        let (origin, records) = read_records(snapshot.records()?).map_err(SnapshotClosed::from)?;
        let mut encoder = CheckpointEncoder::with_pieces_of(piece_bytes_max)?;
        let mut restore = StateRestorer::new();
        for (key, record) in records {
            encoder.record(key, &record)?;
            restore
                .record(key, record)
                .map_err(|why| SnapshotClosed::Store(why.into()))?;
        }
        // Check the stored records against the hash that the state in memory had. The content hash
        // would not reveal a damaged record, because it covers only the rows. One such record would
        // make an adapter refuse to load the checkpoint.
        let found = restore.without_rows().records_hash();
        let expected = snapshot.records_hash;
        if found != expected {
            return Err(
                SnapshotClosed::Store(UnusableState::Hash { found, expected }.into()).into(),
            );
        }
        let manifest = CheckpointManifest {
            position: origin.entry,
            checksum: origin.checksum,
            revision: snapshot.revision,
            compact_revision: snapshot.compact_revision,
            state_hash: snapshot.hash,
            ..CheckpointManifest::default()
        };
        Ok(SnapshotPieceEncoder {
            snapshot,
            encoder,
            manifest,
        })
    }

    pub fn rows(&self) -> usize {
        self.snapshot.versions()
    }

    /// Encodes the next rows, and returns the pieces that they complete, which may be none. Returns
    /// `None` after the last row. Blocks.
    fn next(&mut self) -> Result<Option<Vec<Bytes>>, CheckpointGiveUpReason> {
        let rows = self.snapshot.rows()?;
        if rows.is_empty() {
            return Ok(None);
        }
        let mut pieces = Vec::new();
        for row in &rows {
            // Hash the bytes that were read from the store, instead of taking the hash from the
            // index in memory. A damaged row is then noticed before the checkpoint is registered,
            // and not only when an adapter loads it.
            self.manifest.content_hash = self
                .manifest
                .content_hash
                .wrapping_add(ContentHasher::of_row(row));
            self.encoder.row(row)?;
            pieces.extend(std::iter::from_fn(|| self.encoder.piece()));
        }
        Ok(Some(pieces))
    }
}

/// The journal of one checkpoint, and what was written to it.
pub struct CheckpointUpload {
    journal: Arc<dyn Journal>,
    blocking_mode: BlockingMode,
    progress: Arc<Mutex<CheckpointCounters>>,
    writer: CheckpointWriter,
    /// Bytes of the acknowledged pieces.
    pub bytes: u64,
    /// The position after the last piece.
    pub end: Position,
    pub rested: Duration,
    logged: Instant,
}

impl CheckpointUpload {
    pub fn new(
        journal: Arc<dyn Journal>,
        blocking_mode: BlockingMode,
        progress: Arc<Mutex<CheckpointCounters>>,
    ) -> CheckpointUpload {
        let writer = CheckpointWriter::new(journal.clone());
        let logged = Instant::now();
        CheckpointUpload {
            journal,
            blocking_mode,
            progress,
            writer,
            bytes: 0,
            end: Position::NONE,
            rested: Duration::ZERO,
            logged,
        }
    }

    /// Appends all pieces. Returns the content hash of the rows in them.
    pub async fn write(
        &mut self,
        mut source: SnapshotPieceEncoder,
    ) -> Result<u128, CheckpointGiveUpReason> {
        loop {
            let began = Instant::now();
            let next = self.blocking_mode.run(move || {
                let encoded = source.next();
                (source, encoded)
            });
            let encoded;
            (source, encoded) = next.await.ok_or(SnapshotClosed::Stopped)?;
            let took = began.elapsed();
            let Some(pieces) = encoded? else { break };
            self.send(pieces).await?;
            self.rest_after(took).await;
        }
        let SnapshotPieceEncoder {
            encoder, manifest, ..
        } = source;
        self.send(encoder.finish(manifest)?).await?;
        self.drain().await?;
        self.end = self.writer.finish().await?;
        Ok(manifest.content_hash)
    }

    /// Sends pieces. Waits for answers only if the pipeline is full.
    async fn send(&mut self, pieces: Vec<Bytes>) -> Result<(), CheckpointGiveUpReason> {
        for piece in pieces {
            self.writer.take_answers().await?;
            self.note_progress();
            if self.writer.in_flight_bytes() >= IN_FLIGHT_BYTES_MAX {
                self.drain().await?;
            }
            self.writer.send(vec![piece]).await?;
        }
        Ok(())
    }

    /// Waits until all pieces are acknowledged, and then rests.
    async fn drain(&mut self) -> Result<(), CheckpointGiveUpReason> {
        let began = Instant::now();
        self.writer.flush().await?;
        self.note_progress();
        self.rest_after(began.elapsed()).await;
        Ok(())
    }

    fn note_progress(&mut self) {
        self.bytes = self.writer.written_bytes();
        self.progress.lock().written_bytes = self.bytes;
        if self.logged.elapsed() > LOG_EVERY {
            self.logged = Instant::now();
            tracing::info!(bytes = self.bytes, "writing the checkpoint");
        }
    }

    /// Rests after a step of work that took this long.
    async fn rest_after(&mut self, took: Duration) {
        let rest = took.min(REST_MAX);
        self.rested += rest;
        sleep(rest).await;
    }

    /// Reads all pieces from the journal, and checks that they hold rows of this content hash.
    pub async fn read_back(&mut self, content_hash: u128) -> Result<(), CheckpointGiveUpReason> {
        let start = self.journal.check_tail().await?.start;
        let mut tail = self.journal.tail(start).await?;
        let mut reading = PieceReader {
            decoder: CheckpointDecoder::new()?,
            content_hash: 0,
        };
        loop {
            let run = timeout(READ_BACK_MAX, tail.next())
                .await
                .ok()
                .flatten()
                .ok_or(CheckpointGiveUpReason::Silent)??;
            let began = Instant::now();
            let next = self.blocking_mode.run(move || {
                let manifest = reading.read(&run.entries);
                (reading, manifest)
            });
            let manifest;
            (reading, manifest) = next.await.ok_or(SnapshotClosed::Stopped)?;
            if let Some(manifest) = manifest? {
                let is_right = [manifest.content_hash, reading.content_hash] == [content_hash; 2];
                return if is_right {
                    Ok(())
                } else {
                    Err(CheckpointGiveUpReason::Different)
                };
            }
            self.rest_after(began.elapsed()).await;
        }
    }
}

struct PieceReader {
    decoder: CheckpointDecoder,
    content_hash: u128,
}

impl PieceReader {
    /// Reads some pieces. Returns the manifest if it has reached the end of the checkpoint. Blocks.
    fn read(
        &mut self,
        pieces: &[TailEntry],
    ) -> Result<Option<CheckpointManifest>, UnreadableCheckpoint> {
        let PieceReader {
            decoder,
            content_hash,
        } = self;
        for piece in pieces {
            let manifest = decoder.piece(&piece.payload, &mut |item| {
                if let CheckpointItem::Row(row) = item {
                    *content_hash = content_hash.wrapping_add(ContentHasher::of_row(&row));
                }
                Ok::<_, UnreadableCheckpoint>(())
            })?;
            if manifest.is_some() {
                return Ok(manifest);
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use etcd_state::mvcc::{ImportedStateMetadata, MetaKey, MvccState};
    use parking_lot::RwLock;
    use proto::JournalId;

    use super::*;
    use crate::snapshot::SnapshotRegistry;
    use crate::store::{MemoryEngine, Store, StoreBatch, StoreJournalPosition};
    use crate::view::ReadView;

    #[test]
    fn no_checkpoint_is_made_of_a_damaged_record() {
        let with_lease = |ttl: i64| {
            let auth = MvccState::new(1).auth().clone();
            let imported = ImportedStateMetadata {
                revision: 1,
                compact_revision: -1,
                leases: vec![(7, ttl)],
                alarms: Vec::new(),
                auth,
            };
            StateRestorer::import(imported).finish().unwrap()
        };
        let store = Store::memory(Arc::new(MemoryEngine::new()));
        let view = ReadView::new(Arc::new(RwLock::new(with_lease(60))), store.clone());
        let open_after_write = |written: &MvccState| {
            let records = StoreBatch::of_records(BTreeSet::from([MetaKey::Lease(7)]));
            let origin = StoreJournalPosition {
                journal: 1,
                entry: Position(1),
                checksum: 0,
                dispute: None,
            };
            store.write(&records.seal(written, origin)).unwrap();
            let snapshots = SnapshotRegistry::default();
            let checkpoint = JournalId(1);
            let opening = snapshots.open_after_marker(checkpoint);
            snapshots.serve(Some(checkpoint), &view).unwrap();
            SnapshotPieceEncoder::open(futures::executor::block_on(opening).unwrap(), 1 << 20)
                .map(drop)
        };
        assert!(open_after_write(&with_lease(60)).is_ok());
        let refused = open_after_write(&with_lease(61));
        assert!(
            matches!(
                refused,
                Err(CheckpointGiveUpReason::Snapshot(SnapshotClosed::Store(_)))
            ),
            "{refused:?}"
        );
    }
}
