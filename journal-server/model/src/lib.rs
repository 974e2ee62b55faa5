//! A model of what this project adds to Raft (ADR 12 and 37), for the model checker Stateright.
//! The code and its proofs are in `journal-server/src/raft/`: `notices.rs`, `follower_tail.rs`,
//! `confirm.rs`, and `check_tail` in `mod.rs`. The model shares no code with them, so change both.
//! `make model` runs it, and `docs/internals/testing.md` gives its bounds and what it leaves out.
//!
//! The model has no queue of messages, and little volatile state. It still has every behaviour
//! that could break a property:
//!
//! - **Messages.** A leader's log, and what was acknowledged to it, only grow. So a message is an
//!   old view of its sender. A step may use any such view at any later time, or never, which covers
//!   delay, loss, duplication and reordering.
//! - **A follower's disk.** A follower replies and votes only after its sync. So it accepts and
//!   syncs in one step, and a crash before that step is a lost message.
//! - **Readers.** Every node delivers as early as it may, which is the worst case for a tail check.
//!   A node that waits for its own tail may see any part of what was delivered anywhere.
//! - **Elections.** Any voter may win at any time, because no timer or lease is modelled. A lost
//!   election only raises terms, and a higher term only makes a node refuse more. As in openraft, a
//!   node grants one vote in a term, and follows that term's winner even if it voted for another.
//! - **Tail checks.** A check changes nothing, so one at a time is enough. It reads all votes when
//!   it arrives. The code reads them later, but terms only rise, so it refuses at least as often.

mod guards;
pub mod properties;
mod raft;
#[cfg(test)]
mod tests;

use stateright::{Model, Property};

pub use guards::Guard;
use guards::Guard::*;
use raft::{A, B, D, Log, Members, NodeId, Nodes, nodes};

/// How D replaces a voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Through a joint configuration.
    Joint,
    /// One step adds D and another removes the voter, in either order. openraft uses no joint
    /// configuration for such a step.
    SingleSteps,
    /// One step removes a voter, and another replaces B by D. Among two voters, that needs no joint
    /// configuration either, because every old majority shares a voter with every new one.
    AmongTwo,
}

/// The bounds of a search, and the guards that it removes.
#[derive(Debug, Clone, Copy)]
pub struct Journal {
    /// The number of terms, at most 4. Each begins with an entry of its leader. A log holds at most
    /// 8 entries, and a change of members needs two.
    pub terms: u8,
    /// The number of entries that clients append, in all terms together.
    pub entries: u8,
    /// The voter that D may replace. Without one, D does not exist.
    pub leaves: Option<NodeId>,
    pub change: Change,
    pub removed: &'static [Guard],
    /// The names of the properties to check.
    pub properties: &'static [&'static str],
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The term of each node's vote.
    votes: [u8; 4],
    logs: [Log; 4],
    /// The first element is term 1.
    terms: [Term; 4],
    entries: u8,
    /// The longest log that a reader has seen, at any node.
    delivered: Log,
    /// Two readers have seen different entries at one position.
    is_forked: bool,
    waiting: Option<Check>,
    /// Ends the behaviour.
    answer: Option<Answer>,
}

/// One term: its leader's memory, and its messages, which outlive the leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Term {
    leader: NodeId,
    phase: Phase,
    log: Log,
    synced: u8,
    /// What openraft has committed.
    tail: u8,
    /// The members in openraft's metrics, which lag behind the log.
    published: Members,
    /// For each follower: what it has synced and acknowledged, the highest notice that may reach
    /// it, and the leader's record of that notice.
    matched: [u8; 4],
    notice: [u8; 4],
    announced: [u8; 4],
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Unused,
    Candidate(Nodes),
    /// Lasts even after a vote in a later term, because the metrics may show that vote late.
    Leading,
    /// Only the leader's messages are left.
    Ended,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Check {
    at_follower: bool,
    term: u8,
    /// What readers had seen, and what the leader had announced, when the check arrived.
    seen: u8,
    announced: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Answer {
    check: Check,
    tail: u8,
    has_waited: bool,
}

/// What can happen in a term. Nodes A to D are printed as 0 to 3. Any other number is a tail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Vote { candidate: NodeId, voter: NodeId },
    Append,
    ChangeMembers(Members),
    PublishMembers,
    Sync,
    Crash,
    Replicate(NodeId, u8),
    Truncate(NodeId),
    Commit(u8),
    Announce(NodeId, u8),
    RefuseAsFull(NodeId),
    BreakStream(NodeId),
    CheckAtLeader,
    CheckAtFollower(NodeId),
    EndWait(u8),
}

impl Journal {
    fn has(&self, guard: Guard) -> bool {
        !self.removed.contains(&guard)
    }

    /// Whether the guard lets a step pass: its condition holds, or it is removed.
    fn passes(&self, guard: Guard, condition: bool) -> bool {
        condition || !self.has(guard)
    }

    fn nodes(&self) -> std::ops::Range<NodeId> {
        A..D + usize::from(self.leaves.is_some())
    }

    fn configurations(&self, members: Members) -> [Nodes; 2] {
        let old = nodes(|node| node != D);
        let new = nodes(|node| Some(node) != self.leaves);
        match members {
            Members::Old => [old, old],
            Members::Joint => [old, new],
            Members::Four => [old | new; 2],
            Members::Two => [old & new; 2],
            Members::New => [new, new],
            Members::OtherTwo => [new & nodes(|node| node != B); 2],
        }
    }

    fn next_members(&self, members: Members) -> &'static [Members] {
        if self.leaves.is_none() {
            return &[];
        }
        match (members, self.change) {
            (Members::Old, Change::Joint) => &[Members::Joint],
            (Members::Old, Change::SingleSteps) => &[Members::Four, Members::Two],
            (Members::Old, Change::AmongTwo) => &[Members::Two],
            (Members::Two, Change::AmongTwo) => &[Members::OtherTwo],
            (Members::Joint | Members::Four | Members::Two, _) => &[Members::New],
            (Members::New | Members::OtherTwo, _) => &[],
        }
    }

    fn majorities(&self, members: Members, nodes: Nodes) -> [bool; 2] {
        let configurations = self.configurations(members);
        configurations.map(|voters| 2 * (voters & nodes).count_ones() > voters.count_ones())
    }

    /// openraft's own majority, for votes and commits.
    fn is_quorum(&self, members: Members, nodes: Nodes) -> bool {
        self.majorities(members, nodes) == [true, true]
    }

    fn is_majority(&self, members: Members, nodes: Nodes) -> bool {
        let [old, new] = self.majorities(members, nodes);
        (old || new) && self.passes(EveryConfiguration, old && new)
    }

    /// Raft as openraft runs it. `None` if the step is not possible.
    fn raft_step(&self, s: &mut State, term: u8, step: Step) -> Option<()> {
        let mut t = *s.term(term);
        let leads = t.phase == Phase::Leading && s.votes[t.leader] == term;
        let members = t.log.members();
        match step {
            Step::Vote { candidate, voter } => {
                let log = s.logs[candidate];
                let granted = match t.phase {
                    Phase::Unused if s.votes[candidate] < term => 1 << candidate,
                    Phase::Candidate(granted) if s.votes[t.leader] == term => granted,
                    _ => return None,
                };
                let [old, new] = self.configurations(log.members());
                let is_voter = |node: NodeId| (old | new) & (1 << node) != 0;
                // A node that has removed itself may still campaign, but a learner may not.
                require(is_voter(voter) && (is_voter(candidate) || candidate != D))?;
                require(s.votes[voter] < term && s.logs[voter].last_id() <= log.last_id())?;
                s.votes[candidate] = term;
                s.votes[voter] = term;
                t.leader = candidate;
                t.phase = Phase::Candidate(granted | 1 << voter);
                if self.is_quorum(log.members(), granted | 1 << voter) {
                    t.phase = Phase::Leading;
                    t.log = log.with(term, log.members());
                    t.synced = log.tail();
                    // The worst case: the new leader knows of no commit since the start.
                    t.tail = 1;
                    t.published = log.members();
                    s.logs[candidate] = t.log;
                }
            }
            Step::Append => {
                require(leads && s.entries < self.entries)?;
                s.entries += 1;
                t.log = t.log.with(term, members);
                s.logs[t.leader] = t.log;
            }
            Step::ChangeMembers(next) => {
                require(leads)?;
                require(self.passes(MetricsLagOneStep, t.published == members))?;
                // The leader may know of any commit, also of one in an earlier term.
                let is_committed = |tail| {
                    let log = t.log.up_to(tail);
                    log.members() == members && s.delivered.holds(log)
                };
                require((1..=t.log.tail()).any(is_committed))?;
                // openraft first commits an entry of the leader's term. A joint change is safe even
                // without that.
                let has_committed = t.log.up_to(t.tail).last_term() == term;
                require(has_committed || self.change == Change::Joint)?;
                t.log = t.log.with(term, next);
                s.logs[t.leader] = t.log;
            }
            Step::PublishMembers => {
                require(leads && t.published != members)?;
                t.published = members;
            }
            Step::Sync => {
                require(leads && t.synced < t.log.tail())?;
                t.synced += 1;
            }
            // Any other node loses only steps that it could still take, and it need not take them.
            Step::Crash => {
                require(leads)?;
                s.logs[t.leader] = t.log.up_to(t.synced);
                s.waiting.take_if(|it| it.is_at_leader_of(term));
                t.announced = [0; 4];
                if self.has(RestartEndsLeadership) || t.synced < t.log.tail() {
                    t.phase = Phase::Ended;
                }
            }
            Step::Replicate(follower, tail) => {
                require(s.votes[follower] <= term)?;
                s.votes[follower] = term;
                let sent = t.log.up_to(tail);
                if !s.logs[follower].holds(sent) {
                    s.logs[follower] = sent;
                }
                t.matched[follower] = t.matched[follower].max(tail);
            }
            // The follower removes a conflicting entry, and gets none in its place.
            Step::Truncate(follower) => {
                let log = s.logs[follower];
                require(s.votes[follower] == term && !t.log.holds(log) && !log.holds(t.log))?;
                s.logs[follower] = log.up_to(log.tail() - 1);
            }
            Step::Commit(tail) => {
                let holders = nodes(|node| t.matched[node] >= tail);
                let holders = holders | u8::from(t.synced >= tail) << t.leader;
                require(leads && tail > t.tail && t.log.up_to(tail).last_term() == term)?;
                require(self.is_quorum(members, holders))?;
                if self.has(TailRisesWithCommit) || s.delivered.tail() >= tail {
                    t.tail = tail;
                }
                s.deliver(t.log.up_to(tail));
            }
            _ => return None,
        }
        *s.term(term) = t;
        Some(())
    }

    /// The leader's side of `notices.rs`.
    fn notice_step(&self, s: &mut State, term: u8, step: Step) -> Option<()> {
        let State { votes, logs, .. } = *s;
        let t = s.term(term);
        match step {
            Step::Announce(follower, tail) => {
                let is_deposed = votes[t.leader] > term;
                let members = if is_deposed && !self.has(NoticeNeedsLeader) {
                    logs[t.leader].members()
                } else {
                    t.published
                };
                let is_majority = self.is_majority(members, 1 << t.leader | 1 << follower);
                require(tail > t.announced[follower].max(t.tail))?;
                require(self.passes(LeaderHasSynced, tail <= t.synced))?;
                require(self.passes(NoticeIsOfTerm, t.log.up_to(tail).last_term() == term))?;
                require(self.passes(NoticeNeedsCurrentMembers, t.published == t.log.members()))?;
                require(self.passes(NoticeNeedsMajority, is_majority))?;
                t.announced[follower] = tail;
                t.notice[follower] = t.notice[follower].max(tail);
            }
            Step::RefuseAsFull(follower) => {
                let kept = t.matched[follower].min(t.announced[follower]);
                t.announced[follower] = kept;
                if !self.has(FullKeepsAcknowledged) {
                    t.announced[follower] = 0;
                }
                if self.has(FullKeepsOtherStreams) {
                    t.notice[follower] = kept;
                }
            }
            // With its guard, a broken stream changes nothing.
            Step::BreakStream(follower) => {
                require(!self.has(BrokenStreamCounts))?;
                t.announced[follower] = 0;
            }
            _ => return None,
        }
        Some(())
    }

    /// The follower's side of `notices.rs`: `NoticeCommitEvaluator`.
    fn deliver_notices(&self, s: &mut State, term: u8) {
        let t = *s.term(term);
        for follower in self.nodes().filter(|node| t.notice[*node] > 0) {
            let notice = t.log.up_to(t.notice[follower]);
            let may_accept = s.votes[follower] <= term;
            let ends_later = s.logs[follower].last_id() >= notice.last_id();
            let both = if (may_accept && !self.has(FollowerHasSynced))
                || (ends_later && !self.has(FollowerHasMatched))
            {
                notice
            } else {
                notice.up_to(t.matched[follower])
            };
            if self.passes(DeliveryIsOfTerm, both.last_term() == term) {
                s.deliver(both);
            }
        }
    }

    /// `check_tail` with `confirm`, and `tail_for` with `ask_leader`.
    fn check_step(&self, s: &mut State, term: u8, step: Step) -> Option<()> {
        let t = *s.term(term);
        let committed = t.log.up_to(t.tail);
        let has_committed = committed.last_term() == term;
        let has_own_vote = s.votes[t.leader] == term;
        let announced = t.announced_tail();
        let check = Check {
            at_follower: step != Step::CheckAtLeader,
            term,
            seen: s.delivered.tail(),
            announced,
        };
        match step {
            Step::CheckAtLeader => {
                let has_answered = |node: NodeId| s.logs[node].holds(committed);
                let confirms = |node| {
                    s.votes[node] <= term || (has_answered(node) && !self.has(CheckAsksAnew))
                };
                let is_confirmed = self.is_majority(t.published, nodes(confirms) | 1 << t.leader);
                require(self.passes(CheckNeedsCommit, has_committed))?;
                require(self.passes(CheckNeedsMajority, is_confirmed))?;
                require(self.passes(CheckReadsOwnVote, has_own_vote))?;
                if announced <= t.tail || !self.has(CheckCoversAnnounced) {
                    require(self.passes(CheckEndsInTerm, has_committed))?;
                    s.answer(check, t.tail);
                } else if self.has(CheckWaits) {
                    s.waiting = Some(check);
                } else {
                    s.answer(check, announced);
                }
            }
            Step::CheckAtFollower(follower) => {
                let is_majority = self.is_majority(t.published, 1 << t.leader | 1 << follower);
                require(self.passes(ReplyNeedsCommit, has_committed))?;
                require(self.passes(ReplyNeedsMajority, is_majority))?;
                require(self.passes(ReplyReadsOwnVote, has_own_vote))?;
                // The code demands an equal term, which a lower one may have become by then.
                require(self.passes(FollowerReadsOwnVote, s.votes[follower] <= term))?;
                if announced <= t.tail || !self.has(FollowerCoversAnnounced) {
                    s.answer(check, t.tail);
                } else if self.has(FollowerWaits) {
                    s.waiting = Some(check);
                } else {
                    s.answer(check, announced);
                }
            }
            Step::EndWait(tail) => {
                let check = s.waiting?;
                let own = s.delivered.up_to(tail);
                if check.at_follower {
                    require(tail >= check.announced)?;
                    require(self.passes(FollowerEndsInTerm, own.last_term() == term))?;
                    s.answer(check, check.announced);
                } else {
                    // Only a later leader can raise this node's tail above its own commit.
                    require(tail == t.tail || (tail > t.tail && !has_own_vote))?;
                    require(tail >= check.announced.min(announced) || own.last_term() > term)?;
                    require(self.passes(CheckEndsInTerm, own.last_term() == term))?;
                    s.answer(check, tail);
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// A leader that has voted in a later term has synced its log, and begins no further check. So
    /// once no check waits there, the worst that it can do is to announce all that it may.
    fn retire(&self, s: &mut State, term: u8) {
        let t = *s.term(term);
        if t.phase != Phase::Leading || s.votes[t.leader] == term {
            return;
        }
        s.term(term).synced = t.log.tail();
        let needed = [NoticeNeedsLeader, CheckReadsOwnVote, ReplyReadsOwnVote];
        if s.waiting.is_some_and(|it| it.is_at_leader_of(term))
            || !needed.iter().all(|guard| self.has(*guard))
        {
            return;
        }
        for follower in self.nodes().filter(|node| *node != t.leader) {
            for tail in 1..=t.log.tail() {
                self.notice_step(s, term, Step::Announce(follower, tail));
            }
        }
        s.term(term).phase = Phase::Ended;
    }

    /// Resets what no later step can tell apart, so that such states count as one.
    fn forget(&self, s: &mut State, term: u8) {
        let State {
            votes, delivered, ..
        } = *s;
        let t = s.term(term);
        let has_ended = t.phase == Phase::Ended;
        for node in self.nodes() {
            let is_old = t.log.up_to(t.matched[node]).last_term() < term;
            if has_ended || t.matched[node] <= t.tail || (is_old && self.has(DeliveryIsOfTerm)) {
                t.matched[node] = 0;
            }
            let is_late = votes[node] > term && self.has(FollowerHasMatched);
            let is_spent = has_ended && delivered.holds(t.log.up_to(t.notice[node]));
            if t.notice[node] <= t.tail || is_late || is_spent {
                t.notice[node] = 0;
            }
            if has_ended || t.announced[node] <= t.tail {
                t.announced[node] = 0;
            }
        }
        if has_ended {
            t.synced = 0;
            t.tail = 0;
            t.published = Members::Old;
            if self.nodes().all(|node| votes[node] > term) && t.notice == [0; 4] {
                t.leader = A;
                t.log = Log::default();
            }
        }
    }
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

impl Term {
    fn announced_tail(&self) -> u8 {
        self.announced.into_iter().fold(0, u8::max)
    }
}

impl Check {
    fn is_at_leader_of(self, term: u8) -> bool {
        !self.at_follower && self.term == term
    }
}

impl State {
    fn term(&mut self, term: u8) -> &mut Term {
        &mut self.terms[usize::from(term) - 1]
    }

    fn deliver(&mut self, log: Log) {
        if log.holds(self.delivered) {
            self.delivered = log;
        }
        self.is_forked |= !self.delivered.holds(log);
    }

    /// Whether the wait is over. The check then ends at once, because a later look would find
    /// only a higher tail.
    fn is_settled(&self, check: Check) -> bool {
        let t = &self.terms[usize::from(check.term) - 1];
        if check.at_follower {
            self.delivered.tail() >= check.announced
        } else {
            t.tail >= check.announced.min(t.announced_tail())
        }
    }

    /// Keeps only what the properties need to judge the answer.
    fn answer(&mut self, check: Check, tail: u8) {
        let has_waited = self.waiting.is_some();
        *self = State {
            delivered: self.delivered,
            answer: Some(Answer {
                check,
                tail,
                has_waited,
            }),
            ..State::default()
        };
    }
}

impl Model for Journal {
    type State = State;
    type Action = (u8, Step);

    /// A leads term 1, and every node has its first entry.
    fn init_states(&self) -> Vec<State> {
        let log = Log::default().with(1, Members::Old);
        let mut s = State {
            votes: [1; 4],
            logs: [log; 4],
            delivered: log,
            ..State::default()
        };
        *s.term(1) = Term {
            leader: A,
            phase: Phase::Leading,
            log,
            synced: 1,
            tail: 1,
            ..Term::default()
        };
        vec![s]
    }

    fn actions(&self, s: &State, actions: &mut Vec<(u8, Step)>) {
        if s.answer.is_some() {
            return;
        }
        if let Some(check) = s.waiting {
            actions.extend((1..=s.delivered.tail()).map(|tail| (check.term, Step::EndWait(tail))));
            if s.is_settled(check) {
                return;
            }
        }
        for (term, t) in (1..=self.terms).zip(&s.terms) {
            let mut offer = |step| actions.push((term, step));
            let followers = || self.nodes().filter(|node| *node != t.leader);
            let tails = || 1..=t.log.tail();
            match t.phase {
                // Terms are used in their order, because elections among different nodes commute.
                Phase::Unused => {
                    for candidate in self.nodes() {
                        let voters = self.nodes().filter(|voter| *voter != candidate);
                        voters.for_each(|voter| offer(Step::Vote { candidate, voter }));
                    }
                    return;
                }
                Phase::Candidate(_) => {
                    let candidate = t.leader;
                    followers().for_each(|voter| offer(Step::Vote { candidate, voter }));
                }
                Phase::Leading | Phase::Ended => {
                    for follower in followers().filter(|node| s.votes[*node] <= term) {
                        tails().for_each(|tail| offer(Step::Replicate(follower, tail)));
                        offer(Step::Truncate(follower));
                    }
                }
            }
            if t.phase == Phase::Leading {
                offer(Step::Append);
                for next in self.next_members(t.log.members()) {
                    offer(Step::ChangeMembers(*next));
                }
                offer(Step::PublishMembers);
                offer(Step::Sync);
                offer(Step::Crash);
                for tail in tails().filter(|tail| *tail > t.tail) {
                    offer(Step::Commit(tail));
                    followers().for_each(|follower| offer(Step::Announce(follower, tail)));
                }
                for follower in followers().filter(|node| t.announced[*node] > 0) {
                    offer(Step::RefuseAsFull(follower));
                    offer(Step::BreakStream(follower));
                }
                if s.waiting.is_none() {
                    offer(Step::CheckAtLeader);
                    followers().for_each(|follower| offer(Step::CheckAtFollower(follower)));
                }
            }
        }
    }

    fn next_state(&self, before: &State, (term, step): (u8, Step)) -> Option<State> {
        let mut s = *before;
        match step {
            Step::Announce(..) | Step::RefuseAsFull(_) | Step::BreakStream(_) => {
                self.notice_step(&mut s, term, step)?;
            }
            Step::CheckAtLeader | Step::CheckAtFollower(_) | Step::EndWait(_) => {
                self.check_step(&mut s, term, step)?;
            }
            _ => self.raft_step(&mut s, term, step)?,
        }
        require(s != *before)?;
        for term in 1..=self.terms {
            self.retire(&mut s, term);
            self.deliver_notices(&mut s, term);
            self.forget(&mut s, term);
        }
        (s != *before).then_some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = properties::all();
        all.retain(|property| self.properties.contains(&property.name));
        all
    }
}
