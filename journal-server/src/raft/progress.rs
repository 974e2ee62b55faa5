//! The progress of one group on this node: the high watermarks that readers follow.
//!
//! Only Raft's log storage (on commit), a leader's notices (`notices.rs`) and the state machine (on
//! apply and trim) advance them. They never decrease.

use tokio::sync::watch;

use super::terms::TermStarts;
use crate::state::GroupState;
use journal_log::LogId;

/// The positions that bound what a reader may see.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReadablePositions {
    /// One past the last committed position: the tail as this node knows it.
    pub tail: u64,
    /// The term of the last committed entry.
    pub tail_term: u64,
    /// The first readable position.
    pub start: u64,
    /// One past the last applied position.
    pub applied: u64,
    /// The term of the last applied entry.
    pub applied_term: u64,
    /// The position of the journal's closing entry, once that entry is applied.
    pub closed_at: Option<u64>,
}

impl ReadablePositions {
    /// The tail that clients see. The log of a closed journal still grows by Raft's own entries.
    pub fn end(&self) -> u64 {
        self.closed_at.unwrap_or(self.tail)
    }
}

#[derive(Debug)]
pub struct CommitProgressTracker {
    watermarks: watch::Sender<ReadablePositions>,
    /// The terms of the log. They cover a position before any watermark passes it.
    pub terms: TermStarts,
}

impl CommitProgressTracker {
    pub fn new(start: u64) -> Self {
        let watermarks = watch::Sender::new(ReadablePositions {
            tail: start,
            start,
            ..ReadablePositions::default()
        });
        CommitProgressTracker {
            watermarks,
            terms: TermStarts::default(),
        }
    }

    pub fn get(&self) -> ReadablePositions {
        *self.watermarks.borrow()
    }

    pub fn watch(&self) -> watch::Receiver<ReadablePositions> {
        self.watermarks.subscribe()
    }

    pub fn committed(&self, last: LogId) {
        self.watermarks.send_if_modified(|progress| {
            let moved = last.position >= progress.tail;
            if moved {
                progress.tail = last.position + 1;
                progress.tail_term = last.term;
            }
            moved
        });
    }

    /// Records the applied position and the state there. Wakes readers only if the state or the
    /// term has changed, because readers wait for commits and not for applied entries.
    pub fn applied(&self, last: LogId, state: &GroupState) {
        self.watermarks.send_if_modified(|progress| {
            progress.applied = progress.applied.max(last.position + 1);
            debug_assert!(
                progress.applied <= progress.tail,
                "{last} is applied, but not committed"
            );
            let before = *progress;
            progress.applied_term = progress.applied_term.max(last.term);
            progress.start = progress.start.max(state.start());
            progress.closed_at = progress.closed_at.or(state.closed_at());
            *progress != before
        });
    }
}
