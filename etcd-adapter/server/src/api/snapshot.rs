//! The Snapshot RPC: streams the whole state as an etcd database, split into messages as etcd
//! splits it.
//!
//! The file is generated from a snapshot of the store while it is sent, so there is no second copy
//! of the data. The memory for generating the file is claimed once and charged to the client's
//! connection. A slow client loses its stream when other clients need the memory, or when the store
//! needs the disk space that the snapshot pins. A slow client therefore never delays writes.
//!
//! As in etcd, the file holds the state of one member, which may be behind. The file is sent even
//! if there is no leader, because a backup may be needed most at such a time.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etcd_file::{DatabaseWriter, RunningChecksum, SnapshotStamp};
use etcd_memory::answers::with_current_payer;
use etcd_memory::{HeldResponseMemory, ResponseMemoryClaim, SendProgress};
use etcd_replica::snapshot::{KeyVersionInSnapshot, PIECE_BYTES, Snapshot, SnapshotClosed};
use etcd_replica::store::{StoreError, origin_among};
use etcd_replica::view::ReadError;
use proto::etcd::SnapshotResponse;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use super::{SharedApiState, status, status_of_read};
use crate::config::STORAGE_VERSION;
use etcd_state::mvcc::{MetaKey, StateRestorer};

/// Bytes of the file in one message, as in etcd.
const BLOB_BYTES: u64 = 32 << 10;
/// The snapshot's rows are read in pieces. This many pieces are in memory at once: one as rows, one
/// as pages of the file, and one that is being sent.
const PIECES: usize = 3;
/// A client that reads nothing for this long loses its stream, because the stream's open snapshot
/// keeps the store from dropping old rows.
const READ_TIMEOUT: Duration = Duration::from_secs(300);

type Message = Result<SnapshotResponse, Status>;

pub fn stream(
    shared: Arc<SharedApiState>,
    checksum: RunningChecksum,
) -> Response<ReceiverStream<Message>> {
    let (sender, messages) = mpsc::channel(2);
    let sending = Arc::<SendProgress>::default();
    let mut response = Response::new(ReceiverStream::new(messages));
    response
        .extensions_mut()
        .insert(HeldResponseMemory::by_pieces(&sending));
    tokio::spawn(with_current_payer(async move {
        let sent = tokio::select! {
            biased;
            // The client has disconnected.
            () = sender.closed() => Ok(()),
            sent = send(&shared, checksum, &sending, &sender) => sent,
        };
        if let Err(status) = sent {
            let _ = sender.send(Err(status)).await;
        }
    }));
    response
}

/// Answers with a [`StoreSummary`](etcd_replica::summary::StoreSummary) instead of the snapshot.
pub fn summary(shared: &SharedApiState) -> Result<Response<ReceiverStream<Message>>, Status> {
    let summary = shared
        .replica
        .view
        .record_failure(shared.replica.summary().map_err(ReadError::from))
        .map_err(status_of_read)?;
    let blob = serde_json::to_vec(&summary)
        .map_err(|error| Status::internal(error.to_string()))?
        .into();
    let (sender, messages) = mpsc::channel(1);
    // This cannot fail, because the channel is empty and open.
    let _ = sender.try_send(Ok(SnapshotResponse {
        blob,
        ..SnapshotResponse::default()
    }));
    Ok(Response::new(ReceiverStream::new(messages)))
}

async fn send(
    shared: &SharedApiState,
    checksum: RunningChecksum,
    sending: &Arc<SendProgress>,
    messages: &mpsc::Sender<Message>,
) -> Result<(), Status> {
    let began = Instant::now();
    let claim = claim(shared, sending).await?;
    let snapshot = shared
        .replica
        .snapshots
        .open()
        .await
        .map_err(|closed| status_of(shared, closed))?;
    let mut file = {
        let term = shared.raft_term();
        run_blocking(shared, move || File::begin(snapshot, term, checksum))
    }
    .await?;
    let bytes = file.bytes;
    let mut left = bytes;
    // Finishing the claim marks its memory as held by a response that is being sent. If the client
    // stops reading while other clients wait for memory, the adapter ends this stream to free that
    // memory.
    let _held = claim.finish(usize::MAX);
    loop {
        let mut written = Bytes::from(std::mem::take(&mut file.written));
        while let Some(message) = next_message(&mut written, &mut left) {
            match timeout(READ_TIMEOUT, messages.send(Ok(message))).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Ok(()),
                Err(_) => {
                    return Err(Status::deadline_exceeded(
                        "etcdserver: the client does not read the snapshot any more",
                    ));
                }
            }
        }
        if file.writer.is_none() {
            break;
        }
        file.written = written.into();
        file = run_blocking(shared, || file.write_next_piece()).await?;
    }
    shared.metrics.snapshots.observe(began.elapsed());
    tracing::info!(
        "a client has saved a snapshot of {bytes} bytes within {:.1} s",
        began.elapsed().as_secs_f64()
    );
    Ok(())
}

/// Splits the next message off `written`. Returns `None` if `written` is too short for a message.
/// `left` is the number of bytes of the file that have not been sent.
fn next_message(written: &mut Bytes, left: &mut u64) -> Option<SnapshotResponse> {
    // Once `left` is 0, only the file's checksum remains in `written`. It is sent in a message of
    // its own.
    let length = if *left > 0 {
        BLOB_BYTES.min(*left) as usize
    } else {
        written.len()
    };
    if length == 0 || written.len() < length {
        return None;
    }
    *left = left.saturating_sub(length as u64);
    Some(SnapshotResponse {
        header: None,
        remaining_bytes: *left,
        blob: written.split_to(length),
        version: STORAGE_VERSION.into(),
    })
}

/// Claims the memory that is needed to send a snapshot.
async fn claim(
    shared: &SharedApiState,
    sending: &Arc<SendProgress>,
) -> Result<ResponseMemoryClaim, Status> {
    let versions = shared
        .replica
        .view
        .with_state(|state| state.index().versions()) as usize;
    let piece = PIECE_BYTES + shared.message_bytes_max();
    let mut attempt = shared.attempt(
        shared.memory.answers.claim_of(sending),
        status::TOO_MANY_REQUESTS,
    );
    loop {
        attempt
            .claim()
            .grow(versions * size_of::<KeyVersionInSnapshot>() + PIECES * piece);
        if let Some(built) = attempt.finish(()).await? {
            return Ok(built.claim);
        }
    }
}

/// Runs blocking work on a separate thread.
async fn run_blocking<T: Send + 'static>(
    shared: &SharedApiState,
    work: impl FnOnce() -> Result<T, SnapshotClosed> + Send + 'static,
) -> Result<T, Status> {
    shared
        .blocking_mode
        .run(work)
        .await
        .unwrap_or(Err(SnapshotClosed::Stopped))
        .map_err(|closed| status_of(shared, closed))
}

fn status_of(shared: &SharedApiState, closed: SnapshotClosed) -> Status {
    match closed {
        SnapshotClosed::Revoked => Status::resource_exhausted(
            "etcdserver: the snapshot was closed, because this member needs its space: save it faster, or from another member",
        ),
        SnapshotClosed::Stopped => status::STOPPED.into(),
        SnapshotClosed::Store(error) => match shared
            .replica
            .view
            .record_failure::<()>(Err(ReadError::Store(error)))
        {
            Err(error) => status_of_read(error),
            Ok(()) => status::STOPPED.into(),
        },
    }
}

/// A file that is being written.
struct File {
    snapshot: Snapshot,
    /// `None` once the file is complete.
    writer: Option<DatabaseWriter>,
    bytes: u64,
    /// Bytes of the file that are written and not sent yet.
    written: Vec<u8>,
}

impl File {
    fn begin(
        mut snapshot: Snapshot,
        term: u64,
        checksum: RunningChecksum,
    ) -> Result<File, SnapshotClosed> {
        let mut restore = StateRestorer::new();
        let records = snapshot.records()?;
        let origin = origin_among(&records);
        for (key, record) in records {
            // The only key that is not a `MetaKey` is that of the store's own bookkeeping record.
            // Skip that record, because it is not part of the replicated state.
            let Ok(key) = MetaKey::from_bytes(&key) else {
                continue;
            };
            match key {
                // Every kind is listed explicitly, so that the compiler forces a decision on
                // whether a new kind is backed up.
                MetaKey::Scalars
                | MetaKey::Lease(_)
                | MetaKey::Producer(_)
                | MetaKey::Member(_)
                | MetaKey::Past
                | MetaKey::Auth => {
                    restore.record(key, record).map_err(StoreError::from)?;
                }
                // Logins are not backed up, because they are valid only in the cluster that issued
                // them.
                MetaKey::Token(_) => {}
            }
        }
        let mut written = Vec::new();
        let state = restore.without_rows();
        let stamp = origin.map(|origin| SnapshotStamp {
            key: origin.journal,
            lineage: state.cluster(),
            generation: state.generation(),
            position: snapshot.position.0,
            revision: snapshot.revision,
        });
        let writer = DatabaseWriter::new(
            &state,
            term,
            stamp,
            snapshot.lengths(),
            checksum,
            &mut written,
        );
        Ok(File {
            snapshot,
            bytes: writer.bytes(),
            writer: Some(writer),
            written,
        })
    }

    /// Writes the next piece.
    fn write_next_piece(mut self) -> Result<File, SnapshotClosed> {
        let rows = self.snapshot.rows()?;
        match self.writer.take() {
            Some(writer) if rows.is_empty() => {
                let damaged = |_| {
                    StoreError::Damaged(
                        "the lengths of the stored rows differ from the index".into(),
                    )
                };
                writer.finish(&mut self.written).map_err(damaged)?;
            }
            Some(mut writer) => {
                writer.rows(&rows, &mut self.written);
                self.writer = Some(writer);
            }
            None => {}
        }
        Ok(self)
    }
}
