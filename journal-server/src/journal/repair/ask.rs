//! Asks the other members for entries that are missing here.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::JournalId;
use proto::peer::FetchRequest;
use proto::tool::JOURNAL_TOOL;

use crate::journal::SharedGroupResources;
use crate::journal::repair::registry::RepairAnswer;
use crate::raft::log_entry_in;
use journal_log::{Hole, LogEntry, LogId, Vote};

/// Longest time to wait for a member's answer. After that, the member is asked again in the next
/// round.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// A member that may have the missing entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepairSource {
    pub node: u64,
    pub name: String,
    pub address: String,
}

/// A member's answer, or why there is none.
#[derive(Debug, Clone)]
pub struct PeerAnswer {
    pub source: RepairSource,
    pub state: Result<RepairAnswer, String>,
}

/// The members to ask. They come from three lists in the node file: the last known members of this
/// group, those of `system` (the catalogue's group), and the members that the cluster had when this
/// node formed or joined it.
pub fn sources(shared: &SharedGroupResources, group: u64) -> Vec<RepairSource> {
    let file = shared.identity.file();
    let of_group = file.groups.get(&JournalId(group)).into_iter().flatten();
    let of_system = file.groups.get(&JournalId::SYSTEM).into_iter().flatten();
    let of_cluster = file.cluster.iter().flat_map(|cluster| &cluster.members);
    let mut sources = BTreeMap::new();
    for member in of_group.chain(of_system).chain(of_cluster) {
        let node = member.node_id.0;
        sources.entry(node).or_insert(RepairSource {
            node,
            name: member.name.clone(),
            address: member.address.clone(),
        });
    }
    sources.remove(&shared.node());
    sources.into_values().collect()
}

/// Moves the members that did not answer to the end of `sources`. Asking such a member may take
/// seconds, and for the next hole it need not be asked at all if the other members can fill that
/// hole.
pub fn move_silent_last(sources: &mut [RepairSource], answers: &[PeerAnswer]) {
    sources.sort_by_key(|source| {
        answers
            .iter()
            .any(|answer| answer.source == *source && answer.state.is_err())
    });
}

/// Asks one member for all entries that it holds at the positions of a hole, page by page, and
/// passes the entries to `offer`. Returns the first page's answer, because it describes the state
/// of the member's log.
pub async fn ask<F>(
    shared: &SharedGroupResources,
    group: u64,
    source: &RepairSource,
    hole: &Hole,
    mut offer: impl FnMut(Vec<LogEntry>) -> F,
) -> PeerAnswer
where
    F: Future<Output = Result<(), String>>,
{
    let mut at = hole.first;
    let mut first: Option<RepairAnswer> = None;
    while at <= hole.last {
        let page = match page(shared, group, source, at, hole.last + 1).await {
            Ok(page) => page,
            Err(why) => {
                // If a later page fails, the answer of the first page is still valid.
                let state = first.ok_or(why);
                return PeerAnswer {
                    source: source.clone(),
                    state,
                };
            }
        };
        let seen = page
            .entries
            .iter()
            .map(|entry| entry.id.position)
            .chain(page.damaged.iter().copied())
            .max();
        let entries = page.entries.clone();
        first.get_or_insert(page);
        if !entries.is_empty()
            && let Err(why) = offer(entries).await
        {
            return PeerAnswer {
                source: source.clone(),
                state: Err(why),
            };
        }
        match seen {
            Some(seen) if seen >= at => at = seen + 1,
            _ => break,
        }
    }
    PeerAnswer {
        source: source.clone(),
        state: first.ok_or_else(|| "there is nothing to ask for".to_owned()),
    }
}

async fn page(
    shared: &SharedGroupResources,
    group: u64,
    source: &RepairSource,
    from: u64,
    to: u64,
) -> Result<RepairAnswer, String> {
    let peer = shared.peers.get(source.node, &source.address);
    let request = peer.stamped(FetchRequest {
        group_id: group,
        from,
        to,
    });
    let mut client = peer.bulk();
    let reply = match tokio::time::timeout(FETCH_TIMEOUT, client.fetch(request)).await {
        Ok(Ok(reply)) => reply.into_inner(),
        Ok(Err(status)) => return Err(format!("cannot be asked: {}", status.message())),
        Err(_) => return Err("does not answer".to_owned()),
    };
    if !reply.known {
        return Err("does not hold this group (yet)".to_owned());
    }
    let writers = reply.writers.into_iter().collect();
    let entries = reply
        .entries
        .into_iter()
        .map(|entry| log_entry_in(entry, &writers));
    let entries = entries
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| error.to_string())?;
    Ok(RepairAnswer {
        entries,
        vote: reply.vote.map(|v| Vote {
            term: v.term,
            node: v.node_id,
            committed: v.committed,
        }),
        last: reply.last.map(|id| LogId::new(id.term, id.position)),
        first: reply.first,
        damaged: reply.damaged,
        cut: reply
            .cut
            .map(|id| (LogId::new(id.term, id.position), reply.cut_chain)),
    })
}

/// Explains to readers of `/readyz` why a hole is still open after all members were asked.
pub fn describe_all(answers: &[PeerAnswer], hole: &Hole) -> String {
    if answers.is_empty() {
        return format!("{hole} (no other members are known)");
    }
    if is_trimmed_everywhere(answers, hole) {
        // Waiting cannot help any more. Truncating the log at the hole is not allowed either,
        // because this node acknowledged the entries after the hole.
        return format!(
            "{hole} (every other member has trimmed it, so it can never be filled: this node must be \
             replaced, with `{JOURNAL_TOOL} members replace`)"
        );
    }
    if conflicts_everywhere(answers, hole) {
        return format!(
            "{hole} (every other member has other entries there, so the hole cannot be filled. After the next \
             election, this node may be able to discard the damaged entries. If it cannot, the node must be replaced, \
             with `{JOURNAL_TOOL} members replace`)"
        );
    }
    let reasons: Vec<String> = answers
        .iter()
        .map(|answer| describe(answer, hole))
        .collect();
    format!("{hole} ({})", reasons.join(", "))
}

/// Whether all other members have answered, and their logs begin after the hole. This is final,
/// because the first position of a log never moves back.
fn is_trimmed_everywhere(answers: &[PeerAnswer], hole: &Hole) -> bool {
    answers.iter().all(|answer| {
        answer
            .state
            .as_ref()
            .is_ok_and(|state| state.first > hole.last)
    })
}

/// Whether all other members have answered, and their logs are undamaged at all positions of the
/// hole. The hole is still open after their answers, so their entries there must differ from the
/// lost ones. Waiting does not help then: only this node held the lost entries, so no other node
/// can ever receive them.
fn conflicts_everywhere(answers: &[PeerAnswer], hole: &Hole) -> bool {
    let holds_all = |state: &RepairAnswer| {
        state.first <= hole.first
            && state.last.is_some_and(|last| last.position >= hole.last)
            && state.damaged.is_empty()
    };
    answers
        .iter()
        .all(|answer| answer.state.as_ref().is_ok_and(holds_all))
}

/// Explains to readers of `/readyz` what a member's answer means for a hole that is still open.
fn describe(answer: &PeerAnswer, hole: &Hole) -> String {
    let name = &answer.source.name;
    match &answer.state {
        Err(why) => format!("{name} {why}"),
        Ok(state) if state.first > hole.first => format!("{name} has trimmed it"),
        Ok(state) if state.last.is_none_or(|last| last.position < hole.first) => {
            format!("{name} does not have it")
        }
        Ok(state) if !state.damaged.is_empty() => format!("{name} is damaged there itself"),
        Ok(_) => format!("{name} has other entries there"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hole() -> Hole {
        Hole {
            first: 10,
            last: 12,
            identities: None,
            before: Some(LogId::new(1, 9)),
            chain_before: None,
            after: LogId::new(1, 12),
            chain_after: None,
            segment: 1,
            offset: 8192,
            end: 9000,
        }
    }

    fn answer(name: &str, state: Result<u64, &str>) -> PeerAnswer {
        let source = RepairSource {
            node: 1,
            name: name.to_owned(),
            address: String::new(),
        };
        let holding = |first| RepairAnswer {
            first,
            last: Some(LogId::new(1, 50)),
            ..RepairAnswer::default()
        };
        PeerAnswer {
            source,
            state: state.map(holding).map_err(str::to_owned),
        }
    }

    /// A running journal has only ten seconds to fill all of its holes, so it cannot wait for a
    /// silent member at each hole.
    #[test]
    fn members_that_do_not_answer_are_asked_last() {
        let answers = [answer("n1", Err("does not answer")), answer("n2", Ok(1))];
        let mut sources =
            [&answers[0], &answers[1], &answer("n3", Ok(1))].map(|answer| answer.source.clone());
        let names = |sources: &[RepairSource]| {
            sources
                .iter()
                .map(|source| source.name.clone())
                .collect::<Vec<_>>()
        };
        move_silent_last(&mut sources, &answers);
        assert_eq!(names(&sources), ["n2", "n3", "n1"]);
        // The next hole is filled before the silent member n1 is asked, so `answers` says nothing
        // about n1. It must still stay last.
        move_silent_last(&mut sources, &answers[1..]);
        assert_eq!(names(&sources), ["n2", "n3", "n1"]);
    }

    #[test]
    fn waiting_for_a_trimmed_hole_is_reported() {
        let text = describe_all(&[answer("n2", Ok(13)), answer("n3", Ok(40))], &hole());
        assert!(text.contains("must be replaced"), "{text}");
    }

    #[test]
    fn waiting_for_a_conflicting_hole_is_reported() {
        let text = describe_all(&[answer("n2", Ok(1)), answer("n3", Ok(4))], &hole());
        assert!(text.contains("must be replaced"), "{text}");
        let text = describe_all(
            &[answer("n2", Ok(1)), answer("n3", Err("does not answer"))],
            &hole(),
        );
        assert!(
            !text.contains("replaced") && text.contains("n2 has other entries there"),
            "{text}"
        );
    }

    #[test]
    fn a_node_waits_while_a_peer_may_have_the_entry() {
        for other in [Ok(12), Ok(1), Err("does not answer")] {
            let text = describe_all(&[answer("n2", Ok(13)), answer("n3", other)], &hole());
            assert!(
                !text.contains("replaced") && text.contains("n2 has trimmed it"),
                "{text}"
            );
        }
        assert!(describe_all(&[], &hole()).contains("no other members are known"));
    }
}
