//! The client library of the journal, a replicated log. This program connects to a cluster, appends
//! an entry and reads it back:
//!
//! ```no_run
#![doc = include_str!("../examples/hello.rs")]
//! ```
//!
//! [`Journal`] is the contract, and [`ReadJournal`] its reading half. [`RemoteJournal`] implements
//! it against a [`Cluster`], and [`MemoryJournal`] within a process, for your tests.
//! [`ClusterBuilder::tls`] reaches nodes on other machines. An append that fails with
//! [`AppendError::Unknown`] may be in the journal, so the library never sends it again.

// This crate owns the contract of a journal, and the connections to its nodes. It may not know how
// a node replicates or stores entries, or what a payload means. The `conformance` suite checks that
// both implementations fulfil the contract.
//
// Only `refusal`, the remote journal, `checkpoint` and `fuzz` use wire types, and only `transport`
// uses sockets. Hidden items are for this project's servers and tools, and may change at any time.

mod backoff;
mod channel;
mod checkpoint;
mod checkpoint_writer;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod conformance;
mod error;
#[doc(hidden)]
pub mod exit;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzz;
mod identity;
mod journal;
mod memory;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod promise;
#[doc(hidden)]
pub mod refusal;
mod remote;
#[doc(hidden)]
pub mod resolver;
mod retry;
#[doc(hidden)]
pub mod tls;
#[doc(hidden)]
pub mod transport;

pub use error::{AppendError, Error, Refusal, RefusalReason, TailError};
pub use identity::JournalIdentity;
pub use journal::{
    AppendTicket, Appender, CheckedTail, Entry, EntryRun, Journal, JournalDescription, ReadJournal,
    TailEntry, TailStream, TrimPolicy,
};
pub use memory::MemoryJournal;
#[doc(inline)]
pub use proto::journal::Retention;
#[doc(inline)]
pub use proto::{BranchMark, InvalidName, JournalId, JournalName, Lineage, Position};
pub use remote::{
    AdminClient, BuildError, ClientSettings, Cluster, ClusterBuilder, JournalInfo, JournalStage,
    RemoteJournal, TailSourceNode,
};
#[doc(inline)]
pub use tls::{TlsError, TlsFiles, TlsIdentity};
#[doc(inline)]
pub use transport::InvalidAddress;

#[doc(hidden)]
pub use self::{
    backoff::Backoff,
    checkpoint::{Checkpoint, CheckpointContentHash, RegisteredCheckpoint},
    checkpoint_writer::{CheckpointWriteError, CheckpointWriter},
    identity::FilledFrom,
    journal::OriginalEntryStamp,
    memory::PlannedOutcome,
    remote::{
        ArchiveReport, FillingJournal, FillingPublishOutcome, JournalFillingKind,
        JournalWithHistory, MembershipChange, NewFillingJournal, NewJournal, NodeStatus,
        NodeSurvey, OwnNode, RecordedMemberChange, RetiredJournal, RetiredLogReader,
        TailRunVerifier,
    },
    transport::{Connector, TcpConnector},
};
#[doc(hidden)]
pub use proto::journal::{NamedNode, RetiredDirectory, Superseded};

/// How long work may wait for a peer when nothing shows that the peer has failed. A shorter timer
/// may ask another node, but only evidence, such as a closed connection or a newer term, discards
/// work sooner. Otherwise, when all machines are slow, each attempt would be discarded shortly
/// before its answer, and its retry would add to the load.
#[doc(hidden)]
pub const LONG_DEADLINE: std::time::Duration = std::time::Duration::from_secs(10);
