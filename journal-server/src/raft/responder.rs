//! Records the outcome of a proposed entry in its append stream as soon as openraft commits the
//! entry.
//!
//! The responder does not wait until the entry is applied, because that would cost another channel
//! hop, and the outcome of an ordinary entry is already final at its commit. If openraft stops
//! without an answer, the outcome becomes `Unknown` when the responder is dropped.

use std::sync::Arc;

use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader};
use openraft::raft::responder;

use super::types::{RaftLogId, TypeConfig, WriteResult};
use crate::raft::outcomes::{AppendOutcomeQueue, UncommittedOutcome};
use crate::refusal::{self, Refusal};

/// Answers one entry of one append stream.
pub struct AppendResponder<T> {
    outcomes: Option<Arc<AppendOutcomeQueue>>,
    slot: u64,
    settle: fn(T) -> Option<UncommittedOutcome>,
}

impl AppendResponder<WriteResult> {
    pub(super) fn new(outcomes: Arc<AppendOutcomeQueue>, slot: u64) -> Self {
        AppendResponder {
            outcomes: Some(outcomes),
            slot,
            settle: settled,
        }
    }
}

impl<T: Send + 'static> responder::Responder<TypeConfig, T> for AppendResponder<T> {
    fn on_commit(&mut self, log_id: RaftLogId) {
        if let Some(outcomes) = self.outcomes.take() {
            outcomes.committed(self.slot, log_id.index());
        }
    }

    fn on_complete(mut self, result: T) {
        let Some(outcomes) = self.outcomes.take() else {
            return;
        };
        // The entry was not reported as committed, because otherwise `on_commit` would have taken
        // `self.outcomes`.
        let outcome = (self.settle)(result);
        let unknown = || {
            UncommittedOutcome::Unknown(
                "the entry was applied, but its commit was not reported".into(),
            )
        };
        outcomes.settle(self.slot, outcome.unwrap_or_else(unknown));
    }
}

impl<T> Drop for AppendResponder<T> {
    fn drop(&mut self) {
        if let Some(outcomes) = self.outcomes.take() {
            outcomes.settle(
                self.slot,
                UncommittedOutcome::Unknown(
                    "this node stopped before the outcome was known".into(),
                ),
            );
        }
    }
}

/// The outcome of an entry for which openraft returned an error; `None` if there was no error. Only
/// `ForwardToLeader` gives `Rejected`, because it means that openraft refused the entry before
/// writing it to the log. Every other error gives `Unknown`.
fn settled(result: WriteResult) -> Option<UncommittedOutcome> {
    match result {
        Ok(_) => None,
        Err(ClientWriteError::ForwardToLeader(forward)) => {
            Some(UncommittedOutcome::Rejected(forwarded(&forward)))
        }
        Err(other) => Some(UncommittedOutcome::Unknown(other.to_string())),
    }
}

pub(super) fn forwarded(forward: &ForwardToLeader<TypeConfig>) -> Refusal {
    let leader = forward
        .leader_node
        .as_ref()
        .map(|member| member.address.clone());
    match forward.reason {
        ForwardReason::NotLeader => refusal::not_leader(leader),
        ForwardReason::LeadershipTransfer => refusal::moved(leader),
        ForwardReason::LeaseExpired => refusal::no_quorum(),
    }
}
