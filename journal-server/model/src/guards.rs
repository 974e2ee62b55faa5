//! The conditions that the proofs rely on. Each has a switch, so that a test can remove it.

/// A condition of the code in `journal-server/src/raft/`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guard {
    /// `NoticeAnnouncer::next` announces only what the leader has synced.
    LeaderHasSynced,
    /// `NoticeAnnouncer::announce` announces only entries of the leader's term.
    NoticeIsOfTerm,
    /// `commits_with`: the leader and the follower are a majority.
    NoticeNeedsMajority,
    /// `commits_with`: the members come from metrics that show this node as the term's leader.
    NoticeNeedsLeader,
    /// `commits_with`: the metrics show the last members that the leader has appended.
    NoticeNeedsCurrentMembers,
    /// `is_majority` asks for a majority of both the old and the new voters.
    EveryConfiguration,
    /// `NoticeCommitEvaluator` waits until the follower has synced the entry.
    FollowerHasSynced,
    /// `NoticeCommitEvaluator` uses the follower's reply to this leader, and not the end of its
    /// log.
    FollowerHasMatched,
    /// `NoticeCommitEvaluator::update` delivers only up to an entry of the leader's term.
    DeliveryIsOfTerm,
    /// `NoticeAnnouncer::drop` keeps the announcement of a broken stream.
    BrokenStreamCounts,
    /// `on_full` withdraws nothing that the follower has acknowledged.
    FullKeepsAcknowledged,
    /// `on_full` withdraws only notices of the stream that the follower has stopped reading.
    FullKeepsOtherStreams,
    /// A restarted leader, which has forgotten its notices, needs a new term to lead.
    RestartEndsLeadership,

    /// `check_tail`: the leader has applied an entry of its term.
    CheckNeedsCommit,
    /// `confirm`: a majority has not voted in a later term.
    CheckNeedsMajority,
    /// `confirm` counts only answers that were given after the check arrived (ADR 12).
    CheckAsksAnew,
    /// `confirm`: the leader itself has not voted in a later term.
    CheckReadsOwnVote,
    /// `check_tail` covers what the leader has announced.
    CheckCoversAnnounced,
    /// `check_tail` waits until that is committed.
    CheckWaits,
    /// `check_tail`: the last committed entry is of the leader's term.
    CheckEndsInTerm,

    /// `tail_for`: the leader has applied an entry of its term.
    ReplyNeedsCommit,
    /// `tail_for`: the leader and the follower are a majority.
    ReplyNeedsMajority,
    /// `tail_for`: the leader has not voted in a later term.
    ReplyReadsOwnVote,
    /// `ask_leader`: the follower has not voted in a later term.
    FollowerReadsOwnVote,
    /// `ask_leader` covers what the leader has announced.
    FollowerCoversAnnounced,
    /// `ask_leader` waits until the follower's own tail covers that.
    FollowerWaits,
    /// `ask_leader`: the follower's last committed entry is of the leader's term.
    FollowerEndsInTerm,

    /// `without_early_commit`: no follower learns of a commit before the leader's tail has risen.
    TailRisesWithCommit,
    /// `check_lag`: the metrics lag by at most one step of a change of members.
    MetricsLagOneStep,
}
