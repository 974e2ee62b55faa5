//! Fork detection for clients: compares the branch that a client has read (its *mark*) with the
//! journal's (ADR 40).
//!
//! The refusal `Forked` stops an adapter for good. So a node gives it only if a majority has just
//! confirmed its leadership, or if the journal is closed. Any other node may itself be the one with
//! the wrong branch, and refers the client to the leader.

use std::time::Duration;

use proto::BranchMark;
use tokio::time::Instant;

use super::RaftGroup;
use crate::raft::{ConfirmedTail, RaftRole, terms};
use crate::refusal::{self, Refusal, RefusalReason};

/// Longest pause before a node that is behind a reader checks again whether it has become the
/// leader.
const RECHECK: Duration = Duration::from_millis(200);
/// Longest wait of such a node. After a fork it may never catch up, and only the leader can tell
/// the reader so.
const WAIT_MAX: Duration = Duration::from_secs(2);

impl RaftGroup {
    /// Returns once the committed entries of this node are known to include the branch of `mark`.
    /// A node that is behind the mark and does not lead refuses. With `may_wait`, it first waits a
    /// moment to catch up.
    pub async fn find_mark(&self, mark: BranchMark, may_wait: bool) -> Result<(), Refusal> {
        let mut changes = self.progress.watch();
        let began = Instant::now();
        loop {
            let progress = *changes.borrow_and_update();
            let mut differs = None;
            if mark.position.0 < progress.end() {
                let entry =
                    terms::read(self.replica.log(), self.shared.offload(), mark.position.0).await;
                differs = self.progress.terms.differs_from(mark, entry.as_ref());
                if differs.is_none() {
                    return Ok(());
                }
            }
            if let Some(end) = progress.closed_at {
                return Err(forked(differs.unwrap_or(end)));
            }
            match (self.check_tail().await, differs) {
                (Ok(_), Some(position)) => return Err(forked(position)),
                (Ok(confirmed), None) => self.check_mark(mark, confirmed)?,
                (Err(refusal), _) if refusal.reason == RefusalReason::Closed => {}
                (Err(_), None)
                    if may_wait && began.elapsed() < WAIT_MAX && !self.stop.is_cancelled() =>
                {
                    drop(tokio::time::timeout(RECHECK, changes.changed()).await)
                }
                (Err(refusal), _) => return Err(refusal),
            }
        }
    }

    /// Checks that a tail, which was confirmed after the client had sent `mark`, continues the
    /// branch of that mark. Reads no disk, because every linearizable read waits for this.
    pub fn check_mark(&self, mark: BranchMark, confirmed: ConfirmedTail) -> Result<(), Refusal> {
        let terms = &self.progress.terms;
        let position = mark.position.0;
        // A follower's terms are the leader's only once the follower has the first entry of the
        // leader's term.
        if terms.newest() != confirmed.term {
            return Err(refusal::not_leader(None));
        }
        let cached = self
            .replica
            .log()
            .read_cached(position, position.saturating_add(1), 0)
            .unwrap_or_default();
        match terms
            .differs_from(mark, cached.first())
            .or((position >= confirmed.tail).then_some(confirmed.tail))
        {
            None => Ok(()),
            Some(position) if self.status().role == RaftRole::Leader => Err(forked(position)),
            Some(_) => Err(refusal::not_leader(None)),
        }
    }

    /// The mark of a position that this node knows to be committed.
    pub fn mark_at(&self, position: u64) -> Option<BranchMark> {
        self.progress.terms.mark(position)
    }

    /// The mark of the last position below `end` in each term of this node's log.
    pub fn marks_below(&self, end: u64) -> Vec<BranchMark> {
        self.progress.terms.marks_below(end)
    }

    /// The mark of the last position below a confirmed tail.
    pub fn mark_of(&self, confirmed: ConfirmedTail) -> Option<BranchMark> {
        let terms = &self.progress.terms;
        terms
            .mark(confirmed.tail.checked_sub(1)?)
            .filter(|_| terms.newest() == confirmed.term)
    }
}

fn forked(position: u64) -> Refusal {
    Refusal::new(
        RefusalReason::Forked,
        format!(
            "the journal has lost or replaced the entries that were read from position {position} on"
        ),
    )
}
