//! What must always hold, and what must happen sometimes for a search to mean anything.

use stateright::Property;

use crate::raft::{Log, Members, nodes};
use crate::{Answer, Journal, Phase, State};

/// Readers agree, and every node that could be elected holds every entry that one has seen.
pub const DURABLE: &str = "no delivered entry is lost";
/// A tail check covers every entry that a reader had seen when the check arrived.
pub const FRESH: &str = "no tail is stale";
/// A tail check returns only committed positions. So, with [`FRESH`], no tail ever falls.
pub const COMMITTED: &str = "no tail is uncommitted";
/// The entry before the returned tail is of the answer's term. A later leader's entry might have
/// closed the journal.
pub const OF_TERM: &str = "no tail ends in another term";

pub fn all() -> Vec<Property<Journal>> {
    let always = Property::<Journal>::always;
    let sometimes = Property::<Journal>::sometimes;
    vec![
        always(DURABLE, is_durable),
        always(FRESH, |_, s| {
            s.answer.is_none_or(|it| it.tail >= it.check.seen)
        }),
        always(COMMITTED, |_, s| {
            s.answer.is_none_or(|it| it.tail <= s.delivered.tail())
        }),
        always(OF_TERM, |_, s| {
            let last_term = |tail| s.delivered.up_to(tail).last_term();
            s.answer
                .is_none_or(|it| last_term(it.tail) == it.check.term)
        }),
        sometimes("notice", |_, s| by_notice(s).is_some()),
        sometimes("notice, joint", |_, s| by_notice(s).is_some_and(is_joint)),
        sometimes("notice, two", |_, s| {
            by_notice(s).is_some_and(|log| log.members() == Members::Two)
        }),
        sometimes("notice, other two", |_, s| {
            by_notice(s).is_some_and(|log| log.members() == Members::OtherTwo)
        }),
        sometimes("notice, new and later", |_, s| {
            by_notice(s).is_some_and(is_new_and_later)
        }),
        sometimes("follower", |_, s| by_follower(s).is_some()),
        sometimes("follower, joint", |_, s| {
            by_follower(s).is_some_and(is_joint)
        }),
        sometimes("follower, new and later", |_, s| {
            by_follower(s).is_some_and(is_new_and_later)
        }),
        sometimes("leader", |_, s| {
            after_wait(s).is_some_and(|it| !it.check.at_follower)
        }),
    ]
}

fn is_durable(journal: &Journal, s: &State) -> bool {
    let could_win = |log: Log| {
        let voters = nodes(|voter| s.logs[voter].last_id() <= log.last_id());
        journal.is_quorum(log.members(), voters)
    };
    let is_harmless = |node: usize| s.logs[node].holds(s.delivered) || !could_win(s.logs[node]);
    // An answer has erased the logs.
    s.answer.is_some() || (!s.is_forked && journal.nodes().all(is_harmless))
}

/// The log that a follower has delivered, if its leader has not committed all of it yet.
fn by_notice(s: &State) -> Option<Log> {
    let t = &s.terms[usize::from(s.delivered.last_term()) - 1];
    (t.phase == Phase::Leading && t.tail < s.delivered.tail()).then_some(s.delivered)
}

/// The answer to a check that had to wait for an announced entry.
fn after_wait(s: &State) -> Option<Answer> {
    s.answer.filter(|it| it.has_waited)
}

/// The log below such an answer of a follower.
fn by_follower(s: &State) -> Option<Log> {
    let answer = after_wait(s).filter(|it| it.check.at_follower)?;
    Some(s.delivered.up_to(answer.tail))
}

fn is_joint(log: Log) -> bool {
    log.members() == Members::Joint
}

/// Whether the members have changed, and there was an election.
fn is_new_and_later(log: Log) -> bool {
    log.members() == Members::New && log.last_term() > 1
}
