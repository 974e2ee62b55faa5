//! The contract of a journal, in words and types. Every implementation of [`Journal`] passes the
//! conformance suite, and callers rely on nothing else.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use proto::{BranchMark, JournalId, Lineage, Position};
use tokio::sync::oneshot;

use crate::checkpoint::{Checkpoint, RegisteredCheckpoint};
use crate::error::{AppendError, Error, TailError};
use crate::identity::FilledFrom;

/// One opaque payload, with an end-to-end checksum: the writer computes it, the nodes store it, and
/// the reader verifies it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub payload: Bytes,
    /// CRC-32 (IEEE) of the payload.
    pub crc: u32,
    /// Whether the entry is admitted even when ordinary entries are refused for lack of disk space.
    /// The server limits the rate of urgent entries. The flag has no effect unless the journal has
    /// the policy [`TrimPolicy::Checkpointed`].
    #[doc(hidden)]
    pub urgent: bool,
    /// Set for an entry that is copied from another journal. Only a
    /// [`FillingJournal`](crate::FillingJournal) accepts it.
    #[doc(hidden)]
    pub origin: Option<Box<OriginalEntryStamp>>,
}

/// The time and the writer that a copied entry had in its first journal: see [`TailEntry`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OriginalEntryStamp {
    pub time_ms: u64,
    pub writer: Arc<str>,
}

impl Entry {
    pub fn new(payload: impl Into<Bytes>) -> Self {
        let payload = payload.into();
        let crc = crc32fast::hash(&payload);
        Entry {
            payload,
            crc,
            urgent: false,
            origin: None,
        }
    }

    #[doc(hidden)]
    pub fn urgent(payload: impl Into<Bytes>) -> Self {
        Entry {
            urgent: true,
            ..Entry::new(payload)
        }
    }
}

/// The reading half of a [`Journal`], whose guarantees hold here too. A journal that cannot be
/// written, such as one in an archive, implements only this trait.
///
/// Only this project implements the traits of this crate. In tests, use
/// [`MemoryJournal`](crate::MemoryJournal).
#[async_trait]
pub trait ReadJournal: Send + Sync + 'static {
    /// Streams the journal from `from` on, without end: first the existing entries, then each new
    /// entry. The entries arrive in batches ([`EntryRun`]), and the implementation checks that each
    /// run begins where the previous one ended.
    ///
    /// If `from` is above the tail, the stream waits. If `from` is below `start`, the stream ends
    /// with [`TailError::Gap`].
    async fn tail(&self, from: Position) -> Result<TailStream, Error>;

    /// The linearizable tail: above every entry that was acknowledged before the call.
    async fn check_tail(&self) -> Result<CheckedTail, Error>;

    /// The journal's description as the nearest node knows it: not linearizable.
    async fn describe(&self) -> Result<JournalDescription, Error>;

    /// The journal that holds the pieces of a checkpoint, for reading.
    #[doc(hidden)]
    fn read_checkpoint(&self, id: JournalId) -> Arc<dyn ReadJournal>;

    /// Declares that the caller has read the journal up to `mark`, for example in an earlier
    /// process. The marks of the runs that this value delivers are remembered without this call.
    /// From then on, appends, tail checks and tail streams are refused with
    /// [`RefusalReason::Forked`](crate::RefusalReason::Forked) if the journal does not hold that
    /// branch. The default does nothing, which suits a journal that cannot lose entries.
    fn remember(&self, _mark: BranchMark) {}
}

/// One journal, for reading ([`ReadJournal`]) and for writing.
///
/// - **Acknowledged means durable.** An append returns a position only when a majority of the
///   journal's nodes holds the entry on disk. Afterwards every reader sees the entry at that
///   position, exactly once, until the entry is trimmed.
/// - **Order.** The committed entries of one [`Appender`] keep the order of its calls; their
///   positions rise. Between appenders there is only real-time order: if one append was answered
///   before another was called, the first has the lower position.
/// - **Readable entries are `[start, tail)`.** An append moves `tail`, a trim moves `start`;
///   neither ever goes back. Not every position holds an entry.
/// - The implementation sends an entry again only after a node has rejected it for certain, for
///   example because the leadership was moving to another node.
/// - **A closed journal has ended.** Every acknowledged entry is below its final tail. `append`,
///   `check_tail`, `trim` and new checkpoints are refused with
///   [`RefusalReason::Closed`](crate::RefusalReason::Closed). A tail stream delivers all entries,
///   and then ends with that refusal. The checkpoints stay readable.
#[async_trait]
pub trait Journal: ReadJournal {
    /// Appends one entry, over a stream that all callers share. Concurrent calls have no order
    /// among themselves.
    ///
    /// If a refusal concerns the node and not the entry (no leader yet, leadership moved), the
    /// implementation retries until its deadline. It never retries after an unknown outcome.
    /// Dropping the future cancels the append, unless the entry was sent already.
    async fn append(&self, entry: Entry) -> Result<Position, AppendError>;

    /// Opens an append stream for this caller alone, to the current leader.
    async fn appender(&self) -> Result<Box<dyn Appender>, Error>;

    /// Opens a conditional appender: **an entry is admitted only if every entry at or above `at`
    /// came from this appender.** Otherwise the entry is rejected with
    /// [`RefusalReason::Conflict`](crate::RefusalReason::Conflict), and the appender ends. The
    /// condition is checked for each entry, and not by this call. The entries of one call are not
    /// atomic.
    ///
    /// - **Compare and append.** Read the journal, and pass the `to` of the last [`EntryRun`].
    /// - **Takeover.** The successor appends one ordinary entry, reads up to it, and passes the
    ///   position after it. No entry of the earlier writer can follow.
    /// - **Exactly once.** After `Unknown`, pass the position after the last acknowledged entry (or
    ///   the same `at`, if there is none), and send the other entries again. If the first of them
    ///   is acknowledged, the earlier attempt is not in the journal and never will be. After
    ///   `Conflict`, read from there to see which entries have arrived.
    ///
    /// After `Conflict`, always read from `at`, then try again. The read may find no entry: the
    /// other entry may never be committed, and `Conflict` is also the answer if `at` is trimmed, or
    /// is followed by very many positions without an entry. An `at` beyond the end of the journal
    /// is rejected as [`RefusalReason::Invalid`](crate::RefusalReason::Invalid).
    async fn appender_at(&self, at: Position) -> Result<Box<dyn Appender>, Error>;

    /// Succeeds if a majority confirms the journal's leader. Makes one attempt. Unlike
    /// [`ReadJournal::check_tail`] it waits for no disk, so it succeeds while disks stall.
    async fn check_leader(&self) -> Result<(), Error> {
        self.check_tail().await.map(drop)
    }

    /// Trims the entries below `before`. Returns the new `start`, which may be higher than asked.
    /// A `before` above the tail is refused.
    async fn trim(&self, before: Position) -> Result<Position, Error>;

    /// Begins a checkpoint whose pieces may take at most `bytes_max` bytes in total. A journal has
    /// at most one unfinished checkpoint, so if several callers try to begin one, only one
    /// succeeds. If an unfinished checkpoint exists, the call is refused unless `replaces` names
    /// it. The replaced checkpoint is deleted, and its writer gets
    /// [`RefusalReason::NoSuchJournal`](crate::RefusalReason::NoSuchJournal). A cluster refuses the
    /// call unless the journal has the policy [`TrimPolicy::Checkpointed`].
    #[doc(hidden)]
    async fn begin_checkpoint(
        &self,
        replaces: Option<JournalId>,
        bytes_max: u64,
    ) -> Result<JournalId, Error>;

    /// Registers a checkpoint whose pieces are all appended. May be repeated. Once two checkpoints
    /// are registered, the journal is trimmed automatically up to the older of the two, and any
    /// earlier checkpoint is deleted.
    #[doc(hidden)]
    async fn finish_checkpoint(
        &self,
        id: JournalId,
        checkpoint: RegisteredCheckpoint,
    ) -> Result<(), Error>;

    /// The journal that holds the pieces of a checkpoint. It accepts entries only while the
    /// checkpoint is unfinished.
    #[doc(hidden)]
    fn checkpoint(&self, id: JournalId) -> Arc<dyn Journal>;
}

/// An ordered, pipelined append stream. It ends at the first entry whose final outcome is rejected
/// or unknown.
///
/// As long as every entry is acknowledged, an appender fails over from leader to leader. It leaves
/// a leader as soon as it learns of a newer term. Entries that a leader rejected because it was
/// transferring its leadership are sent to the next leader, in order.
///
/// The appender ends at the first entry that is rejected for another reason, or is `Unknown`. Later
/// entries that are already in flight may still be appended, or become `Unknown`. All other later
/// entries are rejected ([`RefusalReason::StreamEnded`](crate::RefusalReason)). The caller then
/// opens another appender.
#[async_trait]
pub trait Appender: Send + Sync {
    /// Sends entries in the order of the calls, and returns one ticket for each entry, in order.
    /// Backpressure: waits while too many bytes are unanswered.
    async fn append(&self, entries: Vec<Entry>) -> Vec<AppendTicket>;

    /// Sends one entry, and waits for its outcome.
    async fn append_one(&self, entry: Entry) -> Result<Position, AppendError> {
        self.append(vec![entry]).await.remove(0).await
    }

    /// The term of the leader that received the last entries.
    fn term(&self) -> u64;
}

/// A future of one append's outcome. Dropping it does not cancel the append.
#[derive(Debug)]
pub struct AppendTicket(oneshot::Receiver<Result<Position, AppendError>>);

impl AppendTicket {
    /// Returns a ticket and the sender that resolves it. If the sender is dropped unused, the
    /// outcome is unknown.
    #[doc(hidden)]
    pub fn new() -> (oneshot::Sender<Result<Position, AppendError>>, AppendTicket) {
        let (answer, ticket) = oneshot::channel();
        (answer, AppendTicket(ticket))
    }
}

impl Future for AppendTicket {
    type Output = Result<Position, AppendError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map(|answer| {
            answer.unwrap_or_else(|_| {
                Err(AppendError::Unknown(
                    "the append stream closed without an answer".into(),
                ))
            })
        })
    }
}

pub type TailStream = BoxStream<'static, Result<EntryRun, TailError>>;

/// A gap-free part of the journal: `entries` has all entries at the positions `[from, to)`. Some
/// positions hold no entry. The next run of the stream begins at `to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryRun {
    pub from: Position,
    pub to: Position,
    pub entries: Vec<TailEntry>,
    /// The highest tail of the journal that a node has reported on this stream so far.
    pub watermark: Position,
    /// The newest Raft term that a node has reported on this stream so far.
    pub term: u64,
    /// Identifies the branch up to the end of this run, or a little further: see
    /// [`ReadJournal::remember`].
    pub mark: Option<BranchMark>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TailEntry {
    pub position: Position,
    pub payload: Bytes,
    pub crc: u32,
    /// When the leader admitted the entry, in milliseconds since 1970, by the leader's clock. Under
    /// [`TrimPolicy::Free`], the clocks of a majority overrule a wrong one. The time may go
    /// backward from one entry to the next, because leaders change and clocks are adjusted.
    pub time_ms: u64,
    /// The name in the certificate of the client that appended the entry; empty if the client had
    /// no certificate.
    pub writer: Arc<str>,
}

/// The result of [`ReadJournal::check_tail`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckedTail {
    pub start: Position,
    pub tail: Position,
    pub term: u64,
}

/// Who may trim a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrimPolicy {
    /// Any client with the right to trim: queues, audit logs.
    Free,
    /// Trimmed only below a registered checkpoint. Reserved for adapters, because the journal's own
    /// tools neither back up nor restore checkpoints.
    Checkpointed,
}

/// The result of [`ReadJournal::describe`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalDescription {
    pub id: JournalId,
    pub name: String,
    /// Who may trim the journal.
    pub policy: TrimPolicy,
    /// A random number that this journal shares only with the journals that were restored from it.
    pub lineage: Lineage,
    /// 0 for a journal that was created or imported. For a restore, its time in milliseconds since
    /// 1970, raised above every generation that the restore knew of. Readers need to know of a
    /// restore, because the restored journal may lack the newest entries of the original.
    pub generation: u64,
    /// The other lineages that this journal stands in for: see
    /// [`JournalDescription::is_replacement_of`].
    pub replaces: Vec<Lineage>,
    #[doc(hidden)]
    pub filled_from: Option<FilledFrom>,
    /// The journal has ended, and `tail` is final.
    pub closed: bool,
    pub start: Position,
    pub tail: Position,
    pub term: u64,
    pub leader: Option<String>,
    pub cluster_id: String,
    pub nodes: Vec<String>,
    pub entry_bytes_max: u64,
    /// The journal's size on the disk of the node that answered. The journal's checkpoints are not
    /// included.
    pub disk_bytes: u64,
    /// The registered checkpoints, ordered by position, and then the unfinished one, if there is
    /// one.
    #[doc(hidden)]
    pub checkpoints: Vec<Checkpoint>,
}
