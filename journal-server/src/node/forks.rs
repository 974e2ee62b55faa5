//! What a node does after its disk has gone back in time (ADR 40). `raft/forks.rs` already keeps
//! contradicting branches apart. While a node has met such a branch, or is quarantined, it
//! compares all its branches with its peers, and comes to one of two decisions:
//!
//! - **It is forked** if a leader with a majority contradicts it. It records that, restarts, and
//!   opens no log again. Its data may be the only copy of acknowledged entries, so it retires only
//!   once an operator has published the next generation. If neither side has a majority, both nodes
//!   report the trouble and keep running.
//! - **It heals** if it is quarantined, no peer contradicts it, and every group has a leader with a
//!   majority that does not count this node. It retires, and the automatic exchange admits it under
//!   its new id.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use proto::journal::{Fork, JournalInfo, Stage};
use proto::peer::{Comparison, control_reply, control_request};
use proto::tool::TOOL;
use proto::{JournalId, NodeId, NodeKind, Trouble};
use tokio::time::{Instant, sleep};

use crate::node::catalogue::RaftGroups;
use crate::node::retirement::NodeRetirement;
use crate::process::fatal::ExitReason;
use crate::process::health::HealthCheckHandle;
use crate::raft::forks::PeerBranchContradiction;

/// Pause between two comparisons, and half of the longest wait for an answer.
const INTERVAL: Duration = Duration::from_millis(500);
/// A finding must hold for this many election timeouts, because a deposed leader claims its
/// majority for one more.
const ELECTIONS: u32 = 2;
/// Interval at which a forked node looks for the next generation.
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);

/// What the operator of a quarantined node must know.
pub fn advice_when_quarantined(kind: NodeKind) -> &'static str {
    match kind {
        NodeKind::Managed => {
            "this node lost what it had acknowledged: once the other members work without it and none reports \
             `forked`, remove this member, move its data directory away, and add it again (guides/members.md)"
        }
        NodeKind::Standalone => {
            "this node lost what it had acknowledged: do not wipe it. Unless replace-after is 0, it sets its data \
             aside and joins under a new id, once a quorum works without it (standalone/operate.md)"
        }
    }
}

/// Runs while the node's groups run.
pub async fn watch(
    retirement: Arc<NodeRetirement>,
    groups: Arc<RaftGroups>,
    check: HealthCheckHandle,
) {
    let peers = &groups.shared().peers;
    let config = &retirement.config;
    let may_heal = !config.replace_after.is_zero() && config.kind == NodeKind::Standalone;
    let hold = ELECTIONS * config.raft.election_max;
    let mut quarantined = Since::default();
    let mut outvoted = Since::default();
    let mut is_spared = Since::default();
    loop {
        sleep(INTERVAL).await;
        peers
            .forks()
            .forget(|node| peers.quarantined().has_left(node));
        let is_quarantined = peers.quarantined().contains(groups.shared().node());
        let answers = if is_quarantined || !peers.forks().met().is_empty() {
            ask(&groups).await
        } else {
            Vec::new()
        };
        let found = answers
            .iter()
            .flat_map(|(node, answer)| peers.forks().compare(*node, &answer.branches));
        let by_majority: Vec<PeerBranchContradiction> =
            found.filter(|it| it.has_majority).collect();
        let met = peers.forks().met();
        match met.first_key_value() {
            None => check.ok(),
            Some((node, found)) => check.degraded(Trouble::FORKED, describe(&groups, *node, found)),
        }
        if outvoted.holds(!by_majority.is_empty(), hold) {
            match retirement
                .identity
                .record_fork(fork_of(&groups, &by_majority))
                .await
            {
                Ok(()) => {
                    return retirement
                        .fatal_error
                        .fail(ExitReason::Retired, "this node is forked");
                }
                Err(error) => tracing::warn!(
                    "the fork cannot be recorded yet, so make space and do not restart this process: {error}"
                ),
            }
        }
        let is_due = quarantined.holds(is_quarantined, config.replace_after);
        if is_spared.holds(met.is_empty() && works_without_this_node(&answers), hold)
            && is_due
            && may_heal
        {
            return retirement
                .retire("this node lost entries, and a quorum works without it")
                .await;
        }
    }
}

/// Runs in place of the groups on a node that has started with a recorded fork.
pub async fn keep(retirement: &NodeRetirement, fork: &Fork, check: HealthCheckHandle) {
    let kind = retirement.config.kind;
    let afterwards = match kind {
        NodeKind::Standalone => "",
        NodeKind::Managed => ", and only then replace this member",
    };
    let why = format!(
        "the quorum has another branch of `{}` from position {} on, and this node may hold the only copy of \
         acknowledged writes: do not wipe it. Run `{TOOL} recover`{afterwards} (troubleshooting/quorum-loss.md)",
        fork.journal, fork.position
    );
    tracing::error!(trouble = %Trouble::FORKED, "this node runs no journal: {why}");
    check.not_ready(Trouble::FORKED, why);
    if kind == NodeKind::Standalone {
        let ends_fork = |it: &JournalInfo| {
            let is_related =
                [0, it.lineage].contains(&fork.lineage) || it.replaces.contains(&fork.lineage);
            it.stage() == Stage::Published && it.generation > fork.generation && is_related
        };
        loop {
            let survey = retirement.admin.survey().await;
            let groups = survey
                .nodes
                .values()
                .flatten()
                .flat_map(|node| &node.groups);
            if groups
                .filter_map(|group| group.journal.as_ref())
                .any(ends_fork)
            {
                retirement
                    .retire("a later generation has ended its fork")
                    .await;
                break;
            }
            sleep(SURVEY_INTERVAL).await;
        }
    }
    // The check must live for as long as the process.
    std::future::pending().await
}

/// The time since which a condition has held without a break.
#[derive(Default)]
struct Since(Option<Instant>);

impl Since {
    fn holds(&mut self, condition: bool, at_least: Duration) -> bool {
        self.0 = condition.then(|| self.0.unwrap_or_else(Instant::now));
        self.0.is_some_and(|since| since.elapsed() >= at_least)
    }
}

/// Exchanges branches with all members. Returns the answers by node id.
async fn ask(groups: &RaftGroups) -> Vec<(u64, Comparison)> {
    let peers = &groups.shared().peers;
    let mut members = groups.system().status().nodes;
    members.remove(&groups.shared().node());
    let own = Comparison {
        branches: peers.forks().all(),
        you_are_quarantined: false,
    };
    let answers = members.into_iter().map(|(node, member)| {
        let peer = peers.get(node, &member.address);
        let request = control_request::Kind::Compare(own.clone());
        async move {
            match peer.control(request, 2 * INTERVAL).await {
                Ok(control_reply::Kind::Compare(answer)) => Some((node, answer)),
                _ => None,
            }
        }
    });
    join_all(answers).await.into_iter().flatten().collect()
}

/// Whether every group of the catalogue's leader has a leader with a majority. Only leaders that
/// know of the quarantine count, because they send this node nothing, so it is no part of their
/// majority.
fn works_without_this_node(answers: &[(u64, Comparison)]) -> bool {
    let answers = || {
        answers
            .iter()
            .map(|(_, answer)| answer)
            .filter(|answer| answer.you_are_quarantined)
    };
    let led = |answer: &Comparison| {
        answer
            .branches
            .iter()
            .filter(|it| it.has_majority)
            .map(|it| it.group_id)
            .collect()
    };
    let all_led: BTreeSet<u64> = answers().flat_map::<Vec<u64>, _>(led).collect();
    let catalogue = answers().find(|answer| led(answer).contains(&JournalId::SYSTEM.0));
    catalogue.is_some_and(|answer| {
        answer
            .branches
            .iter()
            .all(|it| all_led.contains(&it.group_id))
    })
}

fn describe(groups: &RaftGroups, node: u64, found: &PeerBranchContradiction) -> String {
    let name = groups
        .system()
        .status()
        .nodes
        .remove(&node)
        .map_or_else(|| NodeId(node).to_string(), |it| it.name);
    format!(
        "{name} has another branch of `{}` from position {} on: wipe no node, and run `{TOOL} recover` \
         (troubleshooting/quorum-loss.md)",
        groups.name_of(found.group).unwrap_or_default(),
        found.position
    )
}

/// Names a journal of clients if one has forked, because its next generation ends the fork.
/// Otherwise any later generation does.
fn fork_of(groups: &RaftGroups, found: &[PeerBranchContradiction]) -> Fork {
    groups.with_catalogue(|catalogue| {
        let record = |it: &PeerBranchContradiction| {
            catalogue
                .journals
                .get(&it.group)
                .filter(|it| it.checkpoint.is_none())
        };
        let Some(first) = found
            .iter()
            .find(|it| record(it).is_some())
            .or(found.first())
        else {
            return Fork::default();
        };
        let newest = catalogue
            .journals
            .values()
            .map(|it| it.generation)
            .max()
            .unwrap_or(0);
        let (lineage, generation) =
            record(first).map_or((0, newest), |it| (it.lineage, it.generation));
        let journal = groups.name_of(first.group).unwrap_or_default();
        Fork {
            journal,
            position: first.position,
            lineage,
            generation,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_heals_only_if_every_group_works_without_it() {
        let answer = |you_are_quarantined, led: [bool; 2]| {
            let branch = |group_id: u64| proto::peer::Branch {
                group_id,
                has_majority: led[group_id as usize],
                ..Default::default()
            };
            (
                1,
                Comparison {
                    branches: vec![branch(0), branch(1)],
                    you_are_quarantined,
                },
            )
        };
        assert!(works_without_this_node(&[
            answer(true, [true, false]),
            answer(true, [false, true])
        ]));
        assert!(!works_without_this_node(&[
            answer(true, [true, false]),
            answer(false, [false, true])
        ]));
        assert!(!works_without_this_node(&[answer(true, [true, false])]));
        assert!(!works_without_this_node(&[answer(true, [false, true])]));
        assert!(!works_without_this_node(&[]));
    }
}
