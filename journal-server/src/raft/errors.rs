//! Why a call between two nodes has failed, on each of its sides.

use std::time::Duration;

use openraft::errors::{Fatal, RaftError};
use proto::NodeId;

use super::forks::PeerBranchContradiction;
use super::types::{MalformedMessage, TypeConfig};
use crate::refusal::Refusal;

/// Why this node has not served a peer's request.
#[derive(Debug, thiserror::Error)]
pub enum PeerRequestError {
    #[error(transparent)]
    Malformed(#[from] MalformedMessage),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Forked(#[from] PeerBranchContradiction),
    #[error("{0} is quarantined, and takes part in no election")]
    Quarantined(NodeId),
    #[error("the leader and this follower are no majority")]
    NoMajority,
    #[error(transparent)]
    Stopped(Box<RaftError<TypeConfig>>),
}

impl From<RaftError<TypeConfig>> for PeerRequestError {
    fn from(error: RaftError<TypeConfig>) -> Self {
        PeerRequestError::Stopped(Box::new(error))
    }
}

impl From<Fatal<TypeConfig>> for PeerRequestError {
    fn from(fatal: Fatal<TypeConfig>) -> Self {
        RaftError::Fatal(fatal).into()
    }
}

/// Why a call on a control stream has brought no answer.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// The text of the peer's [`PeerRequestError`].
    #[error("{0}")]
    Refused(String),
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
    #[error("{}: {}", .0.code(), .0.message())]
    Broken(tonic::Status),
    #[error("the control stream has ended")]
    Ended,
    #[error("the control stream is stuck")]
    Stuck,
    #[error("a control reply without content")]
    Empty,
}
