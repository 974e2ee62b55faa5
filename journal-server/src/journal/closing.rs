//! Closes a journal for good, with a control entry in its own log (ADR 28).
//!
//! **No client entry follows the closing entry.** Entries are acknowledged and delivered when they
//! are committed, which is before they are applied, so they must be kept out of the log:
//!
//! - The leader that proposes the closing entry holds `RaftGroup::proposals` exclusively, and
//!   append streams hold it shared while they propose. So Raft has received all earlier entries of
//!   this leader first. The lock is released only once the closing entry is applied, or was
//!   rejected before it reached the log, or its term is over. Raft rejects entries of a stream
//!   whose term is over.
//! - A later leader serves no client until it has applied an entry of its own term
//!   (`leadership.rs`). If the closing entry is in its log, it has then applied that entry, too.
//!
//! **No tail is confirmed after [`RaftGroup::end`] has returned**, so no read misses a write to the
//! replacement. Only a leader that has applied the closing entry returns. Earlier leaders get no
//! confirmation from a majority, and later leaders have applied the entry.

use std::sync::Arc;

use journal_log::{EntryKind, EntryStamp, LogEntry};
use tokio::sync::RwLockReadGuard;

use super::{Leadership, RaftGroup};
use crate::raft::outcomes::{AppendOutcomeQueue, OutcomeRun};
use crate::raft::{EntryContent, ProposedEntry, RaftCommandError};
use crate::refusal::{self, Refusal, RefusalReason};
use crate::state::{self, ControlCommand};

impl RaftGroup {
    /// Closes the journal as its leader, and returns the final tail. Idempotent.
    /// ([`RaftGroup::close`] only stops the group on this node.)
    pub async fn end(self: &Arc<Self>) -> Result<u64, RaftCommandError> {
        let exclusive = self.proposals.clone().write_owned().await;
        let term = match self.leadership() {
            Leadership::Leading { term } => term,
            Leadership::Transferring(why) | Leadership::Not(why) => return Err(why.into()),
        };
        if let Some(tail) = self.progress().closed_at {
            return Ok(tail);
        }
        // A task holds the lock, because the caller may be cancelled while the outcome is open.
        let group = self.clone();
        let closing = self.shared.tasks.spawn(async move {
            let closed = group.propose_closing(term).await;
            drop(exclusive);
            closed
        });
        closing
            .await
            .unwrap_or_else(|error| Err(RaftCommandError::Unknown(error.to_string())))
    }

    /// Returns only once this node can propose no entry of `term` after the closing entry.
    async fn propose_closing(&self, term: u64) -> Result<u64, RaftCommandError> {
        debug_assert!(
            self.proposals.try_read().is_err(),
            "a client entry could follow the closing entry"
        );
        let mut progress = self.progress.watch();
        let mut status = self.replica.watch_status();
        let outcomes = Arc::new(AppendOutcomeQueue::default());
        let body = state::encode_command(&ControlCommand::Close);
        let entry = ProposedEntry {
            slot: outcomes.allocate_slot(0, Arc::new(())),
            data: EntryContent {
                kind: EntryKind::Control,
                crc: crc32fast::hash(&body),
                stamp: EntryStamp::default(),
                body,
            },
        };
        self.replica.propose(term, vec![entry], &outcomes).await;
        let unknown = || {
            RaftCommandError::Unknown("the leadership ended before the journal was closed".into())
        };
        loop {
            let closed_at = progress.borrow_and_update().closed_at;
            if let Some(tail) = closed_at {
                tracing::info!(
                    journal = self.name(),
                    id = self.id,
                    tail,
                    "journal closed for its replacement"
                );
                return Ok(tail);
            }
            if let Some(OutcomeRun::Rejected { why, .. }) = outcomes.take_settled().pop() {
                return Err(why.into());
            }
            if self.status().term > term {
                return Err(unknown());
            }
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return Err(unknown()),
                runs = status.changed() => if !runs { return Err(unknown()) },
                () = outcomes.changed() => {}
                _ = progress.changed() => {}
            }
        }
    }

    /// Refuses if the journal is closed or is being closed. Otherwise it is not closed while the
    /// guard lives.
    pub(super) fn hold_open(&self) -> Result<RwLockReadGuard<'_, ()>, Refusal> {
        let guard = self.proposals.try_read();
        if self.progress().closed_at.is_some() {
            return Err(refusal::closed());
        }
        // The reason is not `Closed`, because the closing may still fail.
        guard.map_err(|_| Refusal::new(RefusalReason::NotReady, "the journal is being closed"))
    }
}

/// Whether this entry closes its journal.
pub(super) fn is_closing(entry: &LogEntry) -> bool {
    entry.kind == EntryKind::Control
        && matches!(
            state::decode_command(&entry.body),
            Ok(ControlCommand::Close)
        )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::{ClientEntry, TailEnd, test_group};

    /// The stream was opened earlier, and offers its entry while the closing entry is not applied
    /// yet. The caller of `end` has gone away by then.
    #[tokio::test]
    async fn no_entry_is_proposed_after_the_closing_entry() {
        let (_shared, group) = test_group::open().await;
        test_group::append(&group, "before".into()).await;
        let tail = group.progress().tail;
        let mut stream = group.append(Arc::default()).unwrap();
        assert!(futures::poll!(Box::pin(group.end())).is_pending());
        let late = ClientEntry {
            payload: "late".into(),
            crc: crc32fast::hash(b"late"),
            urgent: false,
            stamp: None,
        };
        stream.offer(vec![late]).await;
        assert!(
            matches!(stream.ended(), Some((_, true))),
            "the entry must not reach Raft"
        );

        assert_eq!(group.end().await, Ok(tail));
        assert_eq!(
            group.replica().log().last().map(|last| last.position),
            Some(tail)
        );
        assert_eq!(group.check_tail().await, Err(refusal::closed()));
        assert_eq!(group.tail(tail + 5).next().await, Err(TailEnd::Closed));
    }
}
