//! Loads a checkpoint into a new store: reads its pieces, writes their rows in bulk, and rebuilds
//! the state from them on the way.
//!
//! A checkpoint is trusted only if the rebuilt state matches the hashes in the catalogue and in the
//! checkpoint's manifest. The state hash covers the live data, and the content hash also covers the
//! history. The records (leases, members and all other state that is not rows) are written last. A
//! store without records counts as empty, so a store whose load was interrupted is never used.
//!
//! Memory use grows with the index but not with the values, because values are written as they
//! arrive. The runtime's threads only receive the pieces and read ahead. All other work runs on
//! other threads, so the process passes its liveness checks however large the state is.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use etcd_state::checkpoint::{
    CheckpointDecoder, CheckpointItem, CheckpointManifest, UnreadableCheckpoint,
};
use etcd_state::command::wire::MalformedBytes;
use etcd_state::mvcc::{ContentHasher, MetaKey, MvccState, Row, StateRestorer, UnusableState};
use futures::StreamExt;
use journal_client::{
    Error, ReadJournal, RefusalReason, RegisteredCheckpoint, TailError, TailStream,
};
use proto::Position;
use tokio::time::{sleep, timeout};

use crate::apply::CrossRuntimeJournal;
use crate::boot::progress::CheckpointLoadProgress;
use crate::env::BlockingMode;
use crate::store::{Store, StoreBatch, StoreError, StoreJournalPosition};

/// Bytes of keys and values that are written at once.
const PART_BYTES: usize = 32 << 20;
/// Longest wait for the next piece. After a timeout, the adapter tries the journal's other
/// registered checkpoint, which may be on nodes that do answer.
const PIECE_MAX: Duration = Duration::from_secs(30);
/// Pause before a stream that broke is opened again.
const RETRY: Duration = Duration::from_millis(200);

/// Why a checkpoint was not loaded.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointLoadError {
    /// The checkpoint was deleted, because there are newer ones.
    #[error("it was deleted meanwhile")]
    Deleted,
    #[error("none of its pieces arrived for {PIECE_MAX:?}")]
    Silent,
    #[error(transparent)]
    Unreadable(#[from] UnreadableCheckpoint),
    #[error(transparent)]
    Unusable(#[from] UnusableState),
    #[error("its {0} is not the one that was recorded")]
    Differs(&'static str),
    #[error(transparent)]
    Mismatch(#[from] JournalMismatch),
    #[error("it was not loaded to its end")]
    Interrupted,
    /// The checkpoint was read to its end and is whole, but writing it to the store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Why an adapter cannot follow the journal from a given state.
#[derive(Debug, thiserror::Error)]
pub enum JournalMismatch {
    #[error("it belongs to another journal")]
    Foreign,
    #[error("it ends at {applied}, and the journal begins at {start}")]
    Behind { applied: Position, start: Position },
    #[error("it has applied up to {applied}, and the journal ends at {tail}")]
    Ahead { applied: Position, tail: Position },
    #[error("its entry at {0} differs from the journal's entry")]
    Differs(Position),
}

/// Fills `store` from a checkpoint. The store must be empty, and nothing else may use it. `journal`
/// is the hash that identifies the adapters' journal. `pieces` is the checkpoint's own journal,
/// which holds the checkpoint's pieces.
pub async fn load(
    pieces: Arc<dyn ReadJournal>,
    checkpoint: RegisteredCheckpoint,
    store: Store,
    journal: u64,
    blocking_mode: BlockingMode,
    loading: &CheckpointLoadProgress,
) -> Result<(StoreJournalPosition, MvccState), CheckpointLoadError> {
    let mut pieces = Pieces {
        journal: CrossRuntimeJournal::new(pieces),
        stream: None,
        next: Position::NONE.next(),
    };
    let mut filling = NewStore::begin(store, blocking_mode)?;
    loop {
        let next = match pieces.next(checkpoint.end).await {
            Ok(next) => next,
            Err(why) => {
                // Dropping the new store waits for its last write.
                blocking_mode.run(move || drop(filling)).await;
                return Err(why);
            }
        };
        let bytes = next.iter().map(Bytes::len).sum();
        let manifest;
        (manifest, filling) = blocking(blocking_mode, move || {
            Ok((filling.add_pieces(&next)?, filling))
        })
        .await?;
        loading.advance(bytes, filling.rows);
        if let Some(manifest) = manifest {
            return blocking(blocking_mode, move || {
                filling.finish(journal, checkpoint, manifest)
            })
            .await;
        }
    }
}

/// Runs work that takes long.
async fn blocking<T: Send + 'static>(
    blocking_mode: BlockingMode,
    work: impl FnOnce() -> Result<T, CheckpointLoadError> + Send + 'static,
) -> Result<T, CheckpointLoadError> {
    blocking_mode
        .run(work)
        .await
        .unwrap_or(Err(CheckpointLoadError::Interrupted))
}

/// The pieces of a checkpoint, in order. A stream that breaks is opened again where it broke.
struct Pieces {
    journal: CrossRuntimeJournal,
    stream: Option<TailStream>,
    next: Position,
}

impl Pieces {
    /// The next pieces below `end`.
    async fn next(&mut self, end: Position) -> Result<Vec<Bytes>, CheckpointLoadError> {
        timeout(PIECE_MAX, self.read(end))
            .await
            .unwrap_or(Err(CheckpointLoadError::Silent))
    }

    async fn read(&mut self, end: Position) -> Result<Vec<Bytes>, CheckpointLoadError> {
        while self.next < end {
            let run = match &mut self.stream {
                Some(stream) => stream.next().await,
                None => match self.journal.tail(self.next).await {
                    Ok(stream) => {
                        self.stream = Some(stream);
                        continue;
                    }
                    Err(error) => Some(Err(error.into())),
                },
            };
            match run {
                Some(Ok(run)) => {
                    self.next = run.to;
                    let entries = run.entries.into_iter().filter(|entry| entry.position < end);
                    let pieces: Vec<Bytes> = entries.map(|entry| entry.payload).collect();
                    if !pieces.is_empty() {
                        return Ok(pieces);
                    }
                }
                Some(Err(error)) if is_deleted(&error) => return Err(CheckpointLoadError::Deleted),
                // A checkpoint is never trimmed, so a gap means that pieces are lost.
                Some(Err(TailError::Gap { .. })) => break,
                ended => {
                    if let Some(Err(error)) = ended {
                        tracing::warn!(
                            "reading the checkpoint again from where its stream broke: {error}"
                        );
                    }
                    self.stream = None;
                    sleep(RETRY).await;
                }
            }
        }
        Err(UnreadableCheckpoint::from(MalformedBytes::Short).into())
    }
}

fn is_deleted(error: &TailError) -> bool {
    matches!(error, TailError::Failed(Error::Refused(why)) if why.reason == RefusalReason::NoSuchJournal)
}

/// A store that is being filled.
struct NewStore {
    decoder: CheckpointDecoder,
    restore: StateRestorer,
    records: BTreeSet<MetaKey>,
    writer: Writer,
    /// Rows that are not written yet.
    part: Vec<Row>,
    /// Size of the keys and values in `part`.
    bytes: usize,
    /// Number of rows decoded so far.
    rows: u64,
}

impl NewStore {
    fn begin(store: Store, blocking_mode: BlockingMode) -> Result<NewStore, CheckpointLoadError> {
        let decoder = CheckpointDecoder::new().map_err(UnreadableCheckpoint::from)?;
        let writer = Writer::begin(store, blocking_mode)?;
        Ok(NewStore {
            decoder,
            restore: StateRestorer::new(),
            records: BTreeSet::new(),
            writer,
            part: Vec::new(),
            bytes: 0,
            rows: 0,
        })
    }

    /// Decodes the next pieces and adds their contents. Returns the manifest once the checkpoint's
    /// last piece is decoded.
    fn add_pieces(
        &mut self,
        pieces: &[Bytes],
    ) -> Result<Option<CheckpointManifest>, CheckpointLoadError> {
        let NewStore {
            decoder,
            restore,
            records,
            writer,
            part,
            bytes,
            rows,
        } = self;
        let mut take = |item| {
            match item {
                CheckpointItem::Record(key, record) => {
                    restore.record(key, record)?;
                    records.insert(key);
                }
                CheckpointItem::Row(row) => {
                    restore.row(&row)?;
                    *rows += 1;
                    *bytes += row.key.len() + row.value.len();
                    part.push(row);
                    if *bytes >= PART_BYTES {
                        *bytes = 0;
                        writer.append(std::mem::take(part));
                    }
                }
            }
            Ok::<_, CheckpointLoadError>(())
        };
        for piece in pieces {
            if let Some(manifest) = decoder.piece(piece, &mut take)? {
                return Ok(Some(manifest));
            }
        }
        Ok(None)
    }

    /// Completes the state and verifies it, and then writes the records.
    fn finish(
        self,
        journal: u64,
        checkpoint: RegisteredCheckpoint,
        manifest: CheckpointManifest,
    ) -> Result<(StoreJournalPosition, MvccState), CheckpointLoadError> {
        let NewStore {
            restore,
            records,
            mut writer,
            part,
            ..
        } = self;
        writer.append(part);
        let state = restore.finish()?;
        let content = ContentHasher::of(&state);
        for (what, is_equal) in [
            (
                "position",
                manifest.position == checkpoint.position && manifest.position < state.applied(),
            ),
            ("state hash", manifest.state_hash == state.hash()),
            (
                "content hash",
                manifest.content_hash == content && checkpoint.hash.0 == content,
            ),
        ] {
            if !is_equal {
                return Err(CheckpointLoadError::Differs(what));
            }
        }
        let origin = StoreJournalPosition {
            journal,
            entry: manifest.position,
            checksum: manifest.checksum,
            dispute: None,
        };
        let store = writer.finish()?;
        store.write(&StoreBatch::of_records(records).seal(&state, origin))?;
        store.flush()?;
        Ok((origin, state))
    }
}

/// Writes rows on a second thread, while the first thread decodes further rows. After a failed
/// write, the writer discards all later rows, and reports the error only in `finish`. So the
/// checkpoint is still verified to its end, and the caller learns whether the checkpoint or the
/// store is at fault.
enum Writer {
    /// `parts` comes first, because dropping it lets the thread end.
    Thread {
        parts: SyncSender<Vec<Row>>,
        thread: WriterThread,
    },
    /// Writes on the calling thread, because a simulation has no other threads.
    Here(Result<Store, StoreError>),
}

impl Writer {
    fn begin(store: Store, blocking_mode: BlockingMode) -> Result<Writer, CheckpointLoadError> {
        if blocking_mode == BlockingMode::Tasks {
            return Ok(Writer::Here(Ok(store)));
        }
        let (parts, next) = mpsc::sync_channel::<Vec<Row>>(0);
        let thread = std::thread::Builder::new().name("load".into());
        let thread = thread.spawn(move || {
            next.into_iter().try_for_each(|part| store.append(part))?;
            Ok(store)
        });
        let thread = thread.map_err(|_| CheckpointLoadError::Interrupted)?;
        Ok(Writer::Thread {
            parts,
            thread: WriterThread(Some(thread)),
        })
    }

    fn append(&mut self, part: Vec<Row>) {
        match self {
            // Sending fails only if the thread has ended after an error. `finish` returns that
            // error.
            Writer::Thread { parts, .. } => drop(parts.send(part)),
            Writer::Here(written) => {
                if let Ok(store) = written
                    && let Err(error) = store.append(part)
                {
                    *written = Err(error);
                }
            }
        }
    }

    fn finish(self) -> Result<Store, StoreError> {
        match self {
            Writer::Thread { parts, mut thread } => {
                drop(parts);
                thread
                    .join()
                    .unwrap_or_else(|| Err(StoreError::Engine("writing rows panicked".into())))
            }
            Writer::Here(written) => written,
        }
    }
}

/// The thread that owns the new store. It is joined on drop, so that the store is closed when a
/// load has failed. The caller then deletes the store's directory, which fails while a closing
/// store still writes files there.
struct WriterThread(Option<JoinHandle<Result<Store, StoreError>>>);

impl WriterThread {
    fn join(&mut self) -> Option<Result<Store, StoreError>> {
        self.0.take()?.join().ok()
    }
}

impl Drop for WriterThread {
    fn drop(&mut self) {
        self.join();
    }
}
