//! The client library of the journal. This crate owns the contract of a journal, and the
//! connections to its nodes. It may not know how a node replicates or stores entries, or what a
//! payload means.
//!
//! [`Journal`] is the contract, and [`ReadJournal`] its reading half. [`RemoteJournal`] implements
//! it against a cluster, [`MemoryJournal`] within a process, and the `conformance` suite checks
//! that both fulfil the contract.
//!
//! Only [`refusal`], the remote journal, `checkpoint` and `fuzz` use wire types, and only
//! [`transport`] uses sockets. [`tls`] and [`Backoff`] are here because both `journal-server` and
//! `etcd-adapter` use them.

mod backoff;
mod channel;
mod checkpoint;
mod checkpoint_writer;
#[cfg(feature = "testing")]
pub mod conformance;
mod error;
#[cfg(feature = "testing")]
pub mod fuzz;
mod identity;
mod journal;
mod memory;
pub mod metrics;
pub mod promise;
pub mod refusal;
mod remote;
pub mod resolver;
mod retry;
pub mod tls;
pub mod transport;

pub use backoff::Backoff;
pub use checkpoint::{Checkpoint, ContentHash, RegisteredCheckpoint};
pub use checkpoint_writer::{CheckpointWriter, PieceError};
pub use error::{AppendError, Error, Refusal, RefusalReason, TailError};
pub use identity::{FilledFrom, JournalIdentity};
pub use journal::{
    AppendTicket, Appender, CheckedTail, Entry, EntryOrigin, EntryRun, Journal, JournalDescription,
    ReadJournal, TailEntry, TailStream, TrimPolicy,
};
pub use memory::{MemoryJournal, PlannedOutcome};
pub use proto::journal::{NamedNode, Retention, RetiredDirectory, Superseded};
pub use remote::{
    AdminClient, ArchiveReport, ClientSettings, Cluster, FillingJournal, FillingKind, JournalInfo,
    JournalStage, JournalWithHistory, MembershipChange, NewFillingJournal, NewJournal, NodeStatus,
    NodeSurvey, OwnNode, PublishedJournal, RecordedChange, RemoteJournal, RetiredJournal,
    RetiredLogs, RunReader, TailFrom,
};
pub use tls::TlsFiles;
pub use transport::{Connector, TcpConnector};

/// How long work may wait for a peer when nothing shows that the peer has failed. A shorter timer
/// may ask another node, but only evidence, such as a closed connection or a newer term, discards
/// work sooner. Otherwise, when all machines are slow, each attempt would be discarded shortly
/// before its answer, and its retry would add to the load.
pub const LONG_DEADLINE: std::time::Duration = std::time::Duration::from_secs(10);
