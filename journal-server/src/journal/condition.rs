//! The conditional append (compare-and-append, ADR 43): a stream's entry is admitted only if every
//! client entry at or above the position `at` came from that stream.
//!
//! The check is optimistic. No stream waits for another one, because the transport may stop polling
//! a stream at any await, and a lock that such a stream held would stop all writers of the journal.
//!
//! 1. At its first entry, the stream notes `AppendConflictCounters::count`, which rises before or
//!    as any stream gives Raft an entry. If an unconditional stream is in the middle of a message,
//!    that is a conflict already.
//! 2. It waits until Raft has worked off its queue. Every entry that the noted count covers is then
//!    in the log, or is rejected. (`RaftGroup::undecided` cannot tell that, because it also falls
//!    when a client goes away.)
//! 3. It reads the log from `at` to its end, committed or not. A client entry there is a conflict.
//! 4. It puts each entry into Raft's queue in one step with a check that only this stream has
//!    raised the count since.
//!
//! **So the log has no other client entry between `at` and an entry of the stream.** An entry that
//! entered the queue before step 1 is found by step 3, and a later one by step 4. Raft takes the
//! stream's entry only in the stream's term, during which this node's log only grows. And Raft
//! commits an entry only together with the whole log that preceded it on its leader. So every
//! reader sees what this leader has checked, even if the leader is deposed.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use journal_log::EntryKind;

use super::RaftGroup;
use crate::raft::outcomes::{AppendOutcomeQueue, UncommittedOutcome};
use crate::raft::{ProposedEntry, is_planted, reading};
use crate::refusal::{Refusal, RefusalReason};

/// Limits the positions that one check reads. The check ends at the first client entry, so only
/// trims, elections and changes of members count. A journal that is trimmed every minute collects
/// this many in 45 days without an append.
const SCAN_POSITIONS_MAX: u64 = 1 << 16;
/// Limits one read of the check, in bytes. It is small, because the first entry usually decides.
const SCAN_BYTES: usize = 64 << 10;

/// What the append streams of a group have given to Raft.
#[derive(Default)]
pub(super) struct AppendConflictCounters {
    /// Rises before each unconditional message, and with each conditional entry.
    count: u64,
    /// Number of unconditional messages that are being given to Raft now.
    unconditional: usize,
}

/// While this guard lives, an unconditional stream may give entries to Raft.
pub(super) struct Unconditional<'a>(&'a RaftGroup);

impl Drop for Unconditional<'_> {
    fn drop(&mut self) {
        self.0.activity.lock().unconditional -= 1;
    }
}

impl RaftGroup {
    /// Makes the next entry of every conditional stream a conflict.
    pub(super) fn begin_unconditional(&self) -> Unconditional<'_> {
        let mut activity = self.activity.lock();
        activity.count += 1;
        activity.unconditional += 1;
        Unconditional(self)
    }
}

/// The condition of one stream.
pub(super) struct AppendCondition {
    at: u64,
    /// The value of `AppendConflictCounters::count` while the condition holds. `None` until the log
    /// is checked.
    count: Option<u64>,
}

impl AppendCondition {
    pub fn new(at: u64) -> AppendCondition {
        // Position 0 never holds a client entry, and is below the start of every journal.
        AppendCondition {
            at: at.max(1),
            count: None,
        }
    }

    /// Steps 1 to 3. After the stream's first entry, it only spares the admission of entries that
    /// step 4 would reject.
    pub async fn check(&mut self, group: &RaftGroup) -> Result<(), Refusal> {
        let count = {
            let activity = group.activity.lock();
            if activity.unconditional > 0 || self.count.is_some_and(|count| count != activity.count)
            {
                return Err(self.overtaken());
            }
            activity.count
        };
        if self.count.is_none() {
            if !is_planted!(QueueIgnored) {
                group.replica.flush_proposals().await?;
            }
            self.scan(group).await?;
            self.count = Some(count);
        }
        Ok(())
    }

    async fn scan(&self, group: &RaftGroup) -> Result<(), Refusal> {
        let log = group.replica.log();
        let at = self.at;
        let mut end = log.last().map_or(0, |last| last.position + 1);
        if at > end {
            // A later leader may have given the client this position. Only a majority can rule that
            // out.
            let tail = group.check_tail().await?.tail;
            let why = format!(
                "position {at} is beyond the journal's tail, {tail}: pass a position that you have read"
            );
            return Err(Refusal::new(RefusalReason::Invalid, why));
        }
        if is_planted!(UncommittedIgnored) {
            end = group.progress().tail;
        }
        let untrimmed = || {
            let start = group.progress().start.max(log.first_position());
            let why = || {
                conflict(
                    &format!("position {at} is trimmed, so the condition cannot be checked"),
                    start,
                )
            };
            if at < start { Err(why()) } else { Ok(()) }
        };
        untrimmed()?;
        let mut next = at;
        while next < end {
            if next - at >= SCAN_POSITIONS_MAX {
                return Err(conflict(
                    &format!("position {at} is too far behind the tail to be checked"),
                    at,
                ));
            }
            let read = reading::read(log, group.shared.offload(), next, end, SCAN_BYTES).await;
            untrimmed()?;
            let unreadable = |why: String| {
                Refusal::new(
                    RefusalReason::NotReady,
                    format!("cannot read position {next}: {why}"),
                )
            };
            let entries = read.map_err(|error| unreadable(error.to_string()))?;
            if let Some(entry) = entries
                .iter()
                .find(|entry| matches!(entry.kind, EntryKind::Entry | EntryKind::Urgent))
            {
                return Err(conflict(
                    &format!("the journal has an entry at position {}", entry.id.position),
                    at,
                ));
            }
            next = entries
                .last()
                .ok_or_else(|| unreadable("the log has become shorter".into()))?
                .id
                .position
                + 1;
        }
        Ok(())
    }

    /// Step 4. At the first conflict, rejects that entry and all later ones.
    pub async fn propose(
        &mut self,
        group: &RaftGroup,
        term: u64,
        entries: Vec<ProposedEntry>,
        outcomes: &Arc<AppendOutcomeQueue>,
    ) -> Result<(), Refusal> {
        debug_assert!(self.count.is_some(), "the log was not checked");
        let mut entries = entries.into_iter();
        while let Some(entry) = entries.next() {
            let slot = entry.slot;
            let mut proposal = pin!(group.replica.propose(term, [entry], outcomes));
            // The entry enters the queue within one poll, so a lock around each poll makes that and
            // the check one step.
            let is_queued = poll_fn(|cx| {
                let mut activity = group.activity.lock();
                if self.count != Some(activity.count) {
                    return false.into();
                }
                debug_assert_eq!(activity.unconditional, 0, "another stream is proposing");
                proposal.as_mut().poll(cx).map(|()| {
                    activity.count += 1;
                    self.count = Some(activity.count);
                    true
                })
            });
            if !is_queued.await {
                // Settle the entry while `proposal` lives, because its responder answers `Unknown`
                // when it is dropped.
                let why = self.overtaken();
                for slot in [slot].into_iter().chain(entries.map(|entry| entry.slot)) {
                    outcomes.settle(slot, UncommittedOutcome::Rejected(why.clone()));
                }
                return Err(why);
            }
        }
        Ok(())
    }

    fn overtaken(&self) -> Refusal {
        conflict("another writer has appended an entry", self.at)
    }
}

fn conflict(what: &str, read_from: u64) -> Refusal {
    Refusal::new(
        RefusalReason::Conflict,
        format!("{what}: read from position {read_from}, then try again"),
    )
}

#[cfg(test)]
mod tests {
    use futures::poll;
    use journal_log::{LogEntry, LogId};

    use super::*;
    use crate::journal::{AppendStream, ClientEntry, test_group};
    use crate::raft::EntryContent;
    use crate::raft::outcomes::OutcomeRun;

    /// More entries than a task gives to Raft in one poll.
    const LONG: usize = 1000;

    fn entries(count: usize) -> Vec<ClientEntry> {
        vec![
            ClientEntry {
                payload: "x".into(),
                crc: crc32fast::hash(b"x"),
                urgent: false,
                stamp: None
            };
            count
        ]
    }

    fn open(group: &Arc<RaftGroup>, at: Option<u64>) -> AppendStream {
        group.append(Arc::default()).unwrap().conditional(at)
    }

    async fn refusal_at(group: &Arc<RaftGroup>, at: u64) -> Option<RefusalReason> {
        let mut stream = open(group, Some(at));
        stream.offer(entries(1)).await;
        stream.ended().map(|(why, _)| why.reason)
    }

    #[tokio::test]
    async fn a_queued_entry_of_a_client_that_is_gone_is_a_conflict() {
        let (_shared, group) = test_group::open().await;
        let at = group.progress().tail;
        open(&group, None).offer(entries(1)).await;
        assert_eq!(
            group.replica.log().last().unwrap().position + 1,
            at,
            "the entry must still be in the queue"
        );
        assert_eq!(refusal_at(&group, at).await, Some(RefusalReason::Conflict));
    }

    #[tokio::test]
    async fn an_entry_that_arrives_during_the_check_is_a_conflict() {
        let (_shared, group) = test_group::open().await;
        let mut condition = AppendCondition::new(group.progress().tail);
        condition.check(&group).await.unwrap();
        assert_eq!(refusal_at(&group, condition.at).await, None);
        let outcomes = Arc::new(AppendOutcomeQueue::default());
        let entry = ProposedEntry {
            slot: outcomes.allocate_slot(0, Arc::new(())),
            data: EntryContent {
                kind: EntryKind::Entry,
                crc: 0,
                stamp: Default::default(),
                body: Default::default(),
            },
        };
        let why = condition
            .propose(&group, group.status().term, vec![entry], &outcomes)
            .await
            .unwrap_err();
        assert_eq!(
            outcomes.take_settled(),
            [OutcomeRun::Rejected { count: 1, why }]
        );
    }

    /// The ordinary entry must not wait for the stalled stream, and no entry of that stream may
    /// follow it.
    #[tokio::test]
    async fn an_ordinary_entry_cuts_a_stalled_conditional_message() {
        let (_shared, group) = test_group::open().await;
        let mut stream = open(&group, Some(group.progress().tail));
        stream.offer(entries(1)).await;
        let mut stalled = Box::pin(stream.offer(entries(LONG)));
        assert!(poll!(&mut stalled).is_pending());
        test_group::append(&group, "ordinary".into()).await;
        let ordinary = group.progress().tail - 1;
        stalled.await;
        let outcomes = stream.take_outcomes();
        let [
            OutcomeRun::Committed { first, last },
            OutcomeRun::Rejected { count, why },
        ] = &outcomes[..]
        else {
            panic!("{outcomes:?}")
        };
        assert_eq!(
            (last + 1, last - first + count, why.reason),
            (ordinary, LONG as u64, RefusalReason::Conflict)
        );
        group.replica.flush_proposals().await.unwrap();
        assert_eq!(group.replica.log().last().unwrap().position, ordinary);
    }

    #[tokio::test]
    async fn a_stalled_ordinary_message_is_a_conflict() {
        let (_shared, group) = test_group::open().await;
        let mut stream = open(&group, None);
        let mut stalled = Box::pin(stream.offer(entries(LONG)));
        assert!(poll!(&mut stalled).is_pending());
        group.replica.flush_proposals().await.unwrap();
        let end = group.replica.log().last().unwrap().position + 1;
        assert_eq!(refusal_at(&group, end).await, Some(RefusalReason::Conflict));
        drop(stalled);
        assert_eq!(refusal_at(&group, end).await, None);
    }

    /// The test writes into the log in Raft's place, because so many trims would take long.
    #[tokio::test]
    async fn the_check_reads_a_bounded_number_of_positions() {
        let (_shared, group) = test_group::open().await;
        let term = group.status().term;
        let at = group.progress().tail;
        let blank = |position| LogEntry::new(LogId::new(term, position), EntryKind::Blank, "");
        let end = at + SCAN_POSITIONS_MAX + SCAN_BYTES as u64 / 8;
        group
            .replica
            .log()
            .append((at..end).map(blank).collect(), Box::new(drop));
        assert_eq!(
            AppendCondition::new(at)
                .scan(&group)
                .await
                .map_err(|why| why.reason),
            Err(RefusalReason::Conflict)
        );
        assert_eq!(
            AppendCondition::new(end - SCAN_POSITIONS_MAX)
                .scan(&group)
                .await,
            Ok(())
        );
    }
}
