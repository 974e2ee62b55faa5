//! Errors, grouped by what the caller can do about them.

use proto::Position;

/// A definite refusal: the request had no effect and will have none.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct Refusal {
    pub reason: RefusalReason,
    pub message: String,
    /// Address of the leader, if the refusing node knows it.
    pub leader: Option<String>,
}

impl Refusal {
    pub fn new(reason: RefusalReason, message: impl Into<String>) -> Self {
        Refusal {
            reason,
            message: message.into(),
            leader: None,
        }
    }

    /// Adds the leader's address to the refusal, so that the caller can retry at the leader.
    pub fn with_leader(self, leader: Option<String>) -> Self {
        Refusal { leader, ..self }
    }
}

/// Why a request was refused. Reasons are distinguished only where a program may want to react
/// differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum RefusalReason {
    /// The server gave no reason, or one that this version does not know.
    Unspecified,
    NotLeader,
    Moved,
    NoQuorum,
    OutOfSpace,
    Quota,
    TooLarge,
    BadChecksum,
    StreamEnded,
    ShuttingDown,
    NoSuchJournal,
    Forbidden,
    Invalid,
    ChangeUnderWay,
    Exists,
    WrongCluster,
    NotReady,
    Rate,
    /// The journal has ended, because a replacement takes its name. See
    /// [`Cluster::latest`](crate::Cluster::latest).
    Closed,
    /// The journal does not hold the branch that this client has read, for example because nodes
    /// have returned to old images of their disks. What the client has read may be the last copy of
    /// acknowledged entries.
    Forked,
    /// The condition of [`Journal::appender_at`](crate::Journal::appender_at) does not hold, or
    /// cannot be checked. Read the journal, then try again.
    Conflict,
    /// A majority has just confirmed the leader, but the tail is not certain until a follower has
    /// synced the newest entries.
    Syncing,
}

impl RefusalReason {
    /// Whether the same request may succeed a little later, perhaps on another node.
    pub fn is_transient(self) -> bool {
        matches!(
            self,
            RefusalReason::NotLeader
                | RefusalReason::Moved
                | RefusalReason::NoQuorum
                | RefusalReason::OutOfSpace
                | RefusalReason::StreamEnded
                | RefusalReason::ShuttingDown
                | RefusalReason::ChangeUnderWay
                | RefusalReason::WrongCluster
                | RefusalReason::NotReady
                | RefusalReason::Rate
                | RefusalReason::Syncing
        )
    }

    /// Whether the refusal concerns only the node that was asked, or only this moment. If so, the
    /// current or next leader will accept the same request, so this library retries it
    /// automatically. The library returns all other transient refusals (no disk space, too many
    /// urgent entries, a membership change in progress) to the caller at once.
    pub fn is_node_specific(self) -> bool {
        matches!(
            self,
            RefusalReason::NotLeader
                | RefusalReason::Moved
                | RefusalReason::NoQuorum
                | RefusalReason::StreamEnded
                | RefusalReason::ShuttingDown
                | RefusalReason::WrongCluster
                | RefusalReason::NotReady
                | RefusalReason::Syncing
        )
    }
}

/// An append that was not acknowledged. The two cases differ in what is safe: after `Rejected` the
/// entry may be sent again; after `Unknown` sending it again may append it twice. There can be
/// no third case, so a `match` needs no wildcard. New causes are new [`RefusalReason`]s.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// The entry is not in the journal and never will be.
    #[error("rejected: {0}")]
    Rejected(Refusal),
    /// The entry may be in the journal already, may appear later, or may never appear. The caller
    /// can find out only by reading the journal and looking for the entry.
    #[error("outcome unknown: {0}")]
    Unknown(String),
}

/// A failed call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// No node answered in time, or the nodes that answered cannot serve the call, for example
    /// because they have no leader. It is safe to repeat the call, because either the call had no
    /// effect or a repetition is harmless.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// A change was sent and no answer came: it may have happened, or may yet happen. Read the
    /// state before repeating the call.
    #[error("not confirmed: {0}")]
    Unconfirmed(String),
    /// A node answered something that the protocol forbids.
    #[error("protocol violated: {0}")]
    Protocol(String),
    /// The journal's tail is below a tail that this client saw earlier. The journal has lost
    /// entries, so nothing that was read from the journal can be trusted.
    #[error(
        "the journal has lost entries: it ends at position {tail}, but earlier it reached {seen}"
    )]
    Shorter { tail: Position, seen: Position },
}

impl Error {
    /// Whether the same call may succeed a little later. After `Unconfirmed`, repeat only a call
    /// that does no harm if it happens twice.
    pub fn is_transient(&self) -> bool {
        match self {
            Error::Unavailable(_) | Error::Unconfirmed(_) => true,
            Error::Refused(refusal) => refusal.reason.is_transient(),
            Error::Protocol(_) | Error::Shorter { .. } => false,
        }
    }

    /// Whether the call was refused with [`RefusalReason::Forked`].
    pub fn is_fork(&self) -> bool {
        matches!(self, Error::Refused(refusal) if refusal.reason == RefusalReason::Forked)
    }
}

/// Why a tail stream ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TailError {
    /// The entries asked for are trimmed. Reading can continue at `start`.
    #[error("the requested entries were trimmed: the journal begins at {start} now")]
    Gap { start: Position },
    /// A run did not begin where the last one ended, or a checksum was wrong. The client never
    /// skips such a run.
    #[error("invalid data received at position {at}: {why}")]
    Broken { at: Position, why: String },
    #[error(transparent)]
    Failed(#[from] Error),
}
