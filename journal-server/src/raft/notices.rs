//! Notices: a follower delivers an entry as soon as it and the leader have both synced it (ADR 37).
//! With three voters such an entry is committed, and the follower knows that one round trip before
//! openraft would tell it.
//!
//! The leader announces its syncs in notices on the replication stream ([`NoticeAnnouncer`]), and
//! the follower evaluates Raft's commit rule ([`NoticeCommitEvaluator`]). The rule has three parts,
//! and each prevents a loss:
//!
//! - **Both have synced the entry.** Otherwise one may crash, and then vote for a node that lacks
//!   the entry.
//! - **The entry is of the leader's term.** A majority does not protect an entry of an earlier
//!   term: a node whose log ends in a later term can still be elected, and overwrites it.
//! - **The two are a majority of every configuration.** This excludes learners, five voters, and a
//!   leader that does not vote.
//!
//! So a follower's tail may be above the leader's. No tail check may return less than a reader has
//! seen, and none may return an uncommitted position. Therefore the leader records each notice
//! before it sends it, and a tail check waits until what was announced is committed
//! ([`SyncNoticeContext::wait_for_announced_entries`]). This assumes that only a notice can take a
//! follower's tail above that of a leader that still answers tail checks (`without_early_commit` in
//! `network.rs`).
//!
//! openraft and the commit hints on disk know nothing of this. A notice must never become
//! openraft's `leader_commit`, because openraft would commit entries that the follower has accepted
//! but not synced.
//!
//! `journal-server/model` checks these rules in every order of events. Change it with this file.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use journal_client::assert_promise;
use journal_log::LogId;
use openraft::type_config::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::ReplicaStatus;
use super::progress::CommitProgressTracker;
use super::types::{self, RaftRoleReceiver, is_majority};
use crate::refusal::{Refusal, RefusalReason};

/// What one group's replica needs in order to send notices.
#[derive(Default)]
pub(super) struct SyncNoticeContext {
    /// The last entry that this node has synced.
    synced: watch::Sender<Option<LogId>>,
    memberships: Mutex<Memberships>,
    /// Set once Raft runs. Never set for the catalogue, whose callers wait for applied entries and
    /// gain nothing.
    metrics: OnceLock<RaftRoleReceiver>,
    /// Wakes its receivers only when an announcement is withdrawn.
    announced: watch::Sender<Announced>,
}

/// The last two memberships that this process has appended to its log.
#[derive(Default)]
struct Memberships {
    previous: Option<LogId>,
    last: Option<LogId>,
}

/// The highest entries that followers may have delivered because of a notice.
#[derive(Default)]
struct Announced {
    /// By the number of the replication stream.
    open: BTreeMap<u64, Option<LogId>>,
    ended: Option<LogId>,
}

impl Announced {
    fn highest(&self, term: u64) -> Option<LogId> {
        self.open
            .values()
            .chain([&self.ended])
            .flatten()
            .copied()
            .filter(|id| id.term == term)
            .max()
    }
}

impl std::fmt::Debug for SyncNoticeContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("notices")
    }
}

impl SyncNoticeContext {
    pub fn enable(&self, metrics: RaftRoleReceiver) {
        let _ = self.metrics.set(metrics);
    }

    /// Call this before the membership is appended to the log.
    pub fn on_membership(&self, at: LogId) {
        let mut memberships = self.memberships.lock();
        memberships.previous = memberships.last.replace(at);
    }

    /// Refuses a tail check if the voters in a leader's `status` are two steps behind its log. A
    /// majority of them may have no node in common with the majority that elects the next leader.
    pub fn check_lag(&self, status: &ReplicaStatus) -> Result<(), Refusal> {
        let is_unpublished =
            |at: LogId| at.term == status.term && Some(at.position) > status.members_at;
        if self.memberships.lock().previous.is_some_and(is_unpublished) {
            return Err(Refusal::new(
                RefusalReason::NotReady,
                "the members are changing",
            ));
        }
        Ok(())
    }

    pub fn on_synced(&self, last: LogId) {
        self.synced.send_replace(Some(last));
    }

    /// One past the highest position that this leader has announced in `term`, or 0.
    pub fn announced_tail(&self, term: u64) -> u64 {
        tail_after(self.announced.borrow().highest(term))
    }

    /// Waits until every position below `announced_tail` is committed here, or is known to be
    /// delivered nowhere. Also returns once a later leader has committed an entry, after which the
    /// caller must not answer.
    pub async fn wait_for_announced_entries(
        &self,
        term: u64,
        announced_tail: u64,
        progress: &CommitProgressTracker,
    ) {
        let mut progress = progress.watch();
        let mut announced = self.announced.subscribe();
        loop {
            let needed =
                announced_tail.min(tail_after(announced.borrow_and_update().highest(term)));
            let now = *progress.borrow_and_update();
            if now.tail >= needed || now.tail_term > term {
                return;
            }
            tokio::select! {
                biased;
                _ = progress.changed() => {}
                _ = announced.changed() => {}
            }
        }
    }

    /// Whether this node leads `term`, and is a majority together with `follower` for every entry
    /// that it has synced.
    fn commits_with(&self, follower: u64, term: u64) -> bool {
        let Some(metrics) = self.metrics.get() else {
            return false;
        };
        let appended = self.memberships.lock().last.filter(|at| at.term == term);
        let metrics = metrics.borrow_watched();
        let vote = types::stored_vote(&metrics.vote);
        let membership = &metrics.membership_config;
        // A membership is in force once it is in the log, but openraft publishes it a moment later.
        let is_current = membership.log_id().as_ref().map(types::stored_id) >= appended;
        let both = BTreeSet::from([metrics.id, follower]);
        (vote.term, vote.node, vote.committed) == (term, metrics.id, true)
            && is_current
            && is_majority(membership.membership().get_joint_config(), &both)
    }
}

fn tail_after(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| last.position + 1)
}

/// The leader's side of one replication stream.
pub(super) struct NoticeAnnouncer {
    notices: Arc<SyncNoticeContext>,
    stream: u64,
    follower: u64,
    term: u64,
    /// The entry before the first that this stream carries.
    begins_after: Option<LogId>,
    /// The last entry of the requests that were sent.
    sent: watch::Sender<Option<LogId>>,
    /// As the follower's last reply says. Notices cost a message each, so only a follower with
    /// readers gets them.
    has_readers: watch::Sender<bool>,
    replies: Mutex<Replies>,
}

#[derive(Default)]
struct Replies {
    matched: Option<LogId>,
    is_full: bool,
}

impl NoticeAnnouncer {
    pub fn new(
        notices: Arc<SyncNoticeContext>,
        follower: u64,
        term: u64,
        begins_after: Option<LogId>,
    ) -> Arc<NoticeAnnouncer> {
        let mut stream = 0;
        notices.announced.send_if_modified(|announced| {
            stream = announced
                .open
                .last_key_value()
                .map_or(0, |(last, _)| last + 1);
            announced.open.insert(stream, None);
            false
        });
        Arc::new(NoticeAnnouncer {
            notices,
            stream,
            follower,
            term,
            begins_after,
            sent: watch::Sender::new(None),
            has_readers: watch::Sender::new(false),
            replies: Mutex::default(),
        })
    }

    pub fn on_sent(&self, last: Option<LogId>) {
        self.sent
            .send_if_modified(|sent| std::mem::replace(sent, last) != last);
    }

    pub fn on_reply(&self, matched: Option<LogId>, has_readers: bool) {
        let mut replies = self.replies.lock();
        replies.matched = replies.matched.max(matched);
        self.has_readers
            .send_if_modified(|had| std::mem::replace(had, has_readers) != has_readers);
    }

    /// The follower has refused entries for lack of space. It has answered all earlier requests and
    /// reads no later ones, so it delivers nothing above what it has acknowledged. Withdraws the
    /// rest, which may never be committed: reads must go on while disks are full.
    pub fn on_full(&self) {
        let mut replies = self.replies.lock();
        replies.is_full = true;
        self.notices.announced.send_modify(|announced| {
            announced
                .open
                .entry(self.stream)
                .and_modify(|last| *last = (*last).min(replies.matched));
        });
    }

    /// Whether a reader at the follower can learn only from openraft that `committed` is committed.
    pub fn is_awaited(&self, committed: Option<LogId>) -> bool {
        *self.has_readers.borrow() && self.last_announced() < committed
    }

    fn last_announced(&self) -> Option<LogId> {
        self.notices
            .announced
            .borrow()
            .open
            .get(&self.stream)
            .copied()
            .flatten()
    }

    /// Waits for the next notice, and records it as announced.
    pub async fn next(&self) -> LogId {
        let mut synced = self.notices.synced.subscribe();
        let mut sent = self.sent.subscribe();
        let mut has_readers = self.has_readers.subscribe();
        loop {
            drop(has_readers.wait_for(|has_readers| *has_readers).await);
            let own = *synced.borrow_and_update();
            let theirs = *sent.borrow_and_update();
            let both = if is_planted!(Unsynced) {
                theirs
            } else {
                own.min(theirs)
            };
            if let Some(notice) = both.filter(|both| self.announce(*both)) {
                assert_promise!(Some(notice) <= own, "{notice} is announced, but not synced");
                assert_promise!(
                    notice.term == self.term,
                    "{notice} is announced in another term"
                );
                return notice;
            }
            tokio::select! {
                biased;
                _ = synced.changed() => {}
                _ = sent.changed() => {}
            }
        }
    }

    /// Whether the follower has synced an entry of this stream, and refused none. A full follower
    /// gets one new stream after the other. If each carried a notice, one would sooner or later
    /// break before the refusal arrives. Its notice could never be withdrawn, and reads would wait
    /// until there is space.
    fn takes_entries(&self, replies: &Replies) -> bool {
        !replies.is_full && replies.matched > self.begins_after
    }

    fn announce(&self, notice: LogId) -> bool {
        let replies = self.replies.lock();
        let is_due = self.takes_entries(&replies)
            && Some(notice) > self.last_announced()
            && is_of_term(notice, self.term)
            && self.notices.commits_with(self.follower, self.term);
        if is_due {
            self.notices.announced.send_if_modified(|announced| {
                let before = announced.open.insert(self.stream, Some(notice));
                // Only this announcer changes the record of its stream, and only under the lock on
                // `replies`.
                assert!(
                    before.is_some_and(|before| before < Some(notice)),
                    "notice {notice:?} after {before:?}"
                );
                // This compares two local records, so it holds whatever the follower has replied.
                assert!(
                    announced.highest(notice.term) >= Some(notice),
                    "a tail check would miss {notice:?}"
                );
                false
            });
        }
        is_due
    }
}

impl Drop for NoticeAnnouncer {
    /// The follower may still receive what was sent, so the announcement stays in force.
    fn drop(&mut self) {
        self.notices.announced.send_if_modified(|announced| {
            let last = announced.open.remove(&self.stream);
            // `new` gave this announcer a number that no open stream had, and only this line
            // removes it.
            assert!(
                last.is_some(),
                "the notices of stream {} were forgotten",
                self.stream
            );
            announced.ended = announced.ended.max(last.flatten());
            false
        });
    }
}

fn is_of_term(id: LogId, term: u64) -> bool {
    id.term == term || is_planted!(EarlierTerm)
}

/// The follower's side of one replication stream.
pub(super) struct NoticeCommitEvaluator {
    progress: Arc<CommitProgressTracker>,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    notice: Option<LogId>,
    /// This node's last `Matched` reply, which is exactly what the leader would count. The end of
    /// the log on disk is not: it may hold entries of another leader, or entries that are about to
    /// be truncated.
    matched: Option<LogId>,
    /// The term of the leader that got this reply.
    term: u64,
}

impl NoticeCommitEvaluator {
    pub fn new(progress: Arc<CommitProgressTracker>) -> Arc<NoticeCommitEvaluator> {
        Arc::new(NoticeCommitEvaluator {
            progress,
            known: Mutex::default(),
        })
    }

    pub fn on_notice(&self, notice: LogId) {
        self.update(|known| known.notice = Some(notice));
    }

    pub fn on_matched(&self, term: u64, matched: Option<LogId>) {
        self.update(|known| {
            known.term = term;
            known.matched = matched;
        });
    }

    fn update(&self, change: impl FnOnce(&mut Known)) {
        let mut known = self.known.lock();
        change(&mut known);
        if let Some(both) = known
            .notice
            .min(known.matched)
            .filter(|both| is_of_term(*both, known.term))
        {
            assert_promise!(
                both.term == known.term,
                "{both} is delivered in another term"
            );
            self.progress.committed(both);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_follower_delivers_what_both_have_synced_in_the_leaders_term() {
        let progress = Arc::new(CommitProgressTracker::new(1));
        let delivery = NoticeCommitEvaluator::new(progress.clone());
        delivery.on_notice(LogId::new(3, 10));
        assert_eq!(progress.get().tail, 1, "the follower has synced nothing");
        delivery.on_matched(3, Some(LogId::new(1, 7)));
        assert_eq!(
            progress.get().tail,
            1,
            "the follower holds only entries of an earlier term"
        );
        delivery.on_matched(3, Some(LogId::new(3, 9)));
        assert_eq!(progress.get().tail, 10);
        delivery.on_matched(3, Some(LogId::new(3, 12)));
        assert_eq!(progress.get().tail, 11, "the leader has synced no more");
    }

    /// A stream of term 3 that has announced `position`.
    fn announced(notices: &Arc<SyncNoticeContext>, position: u64) -> Arc<NoticeAnnouncer> {
        let announcer = NoticeAnnouncer::new(notices.clone(), 2, 3, Some(LogId::new(3, 4)));
        notices.announced.send_modify(|it| {
            it.open
                .extend([(announcer.stream, Some(LogId::new(3, position)))])
        });
        announcer
    }

    #[test]
    fn a_full_follower_withdraws_only_the_notices_of_its_stream() {
        let notices = Arc::new(SyncNoticeContext::default());
        let progress = CommitProgressTracker::new(1);
        drop(announced(&notices, 7));
        let full = announced(&notices, 9);
        assert_eq!(
            (notices.announced_tail(3), notices.announced_tail(4)),
            (10, 0)
        );
        let mut check = Box::pin(notices.wait_for_announced_entries(3, 10, &progress));
        progress.committed(LogId::new(3, 5));
        full.on_reply(Some(LogId::new(3, 5)), true);
        full.on_full();
        assert!(
            (&mut check).now_or_never().is_none(),
            "the broken stream may have delivered position 7"
        );
        progress.committed(LogId::new(3, 7));
        assert!(check.now_or_never().is_some());
    }

    #[test]
    fn a_stream_carries_no_notice_before_the_follower_has_taken_an_entry() {
        let announcer = announced(&Arc::default(), 4);
        let takes_entries_after = |matched| {
            announcer.on_reply(Some(LogId::new(3, matched)), true);
            announcer.takes_entries(&announcer.replies.lock())
        };
        assert_eq!([4, 5].map(takes_entries_after), [false, true]);
    }

    #[test]
    fn a_commit_is_awaited_only_by_readers_that_got_no_notice() {
        let announcer = announced(&Arc::default(), 7);
        let is_awaited = |position| announcer.is_awaited(Some(LogId::new(3, position)));
        assert!(!is_awaited(8));
        announcer.on_reply(None, true);
        assert_eq!((is_awaited(7), is_awaited(8)), (false, true));
    }

    #[test]
    fn voters_that_are_two_steps_old_confirm_no_tail() {
        let notices = SyncNoticeContext::default();
        let is_allowed = |members_at| {
            let status = ReplicaStatus {
                term: 3,
                members_at: Some(members_at),
                ..ReplicaStatus::default()
            };
            notices.check_lag(&status).is_ok()
        };
        // This membership of an earlier leader was truncated.
        notices.on_membership(LogId::new(2, 5));
        notices.on_membership(LogId::new(3, 10));
        assert!(is_allowed(0));
        notices.on_membership(LogId::new(3, 11));
        assert_eq!([0, 10, 11].map(is_allowed), [false, true, true]);
    }
}
