//! Logs what an operator must know about the cluster: which members answer, whether they are enough
//! for a majority, and which node leads each journal. Each change is logged once, with the names of
//! nodes and journals.
//!
//! openraft logs the same facts many times a second, and names nodes by id, so openraft's log lines
//! are off by default.

use std::collections::{BTreeMap, BTreeSet};

use proto::Trouble;
use tokio::time::Instant;

use crate::node::catalogue::RaftGroups;
use crate::node::peer_disks::SILENCE;
use crate::raft::ReplicaStatus;

/// A change since the last check.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    Lost {
        node: String,
    },
    Back {
        node: String,
    },
    MajorityLost {
        missing: String,
    },
    MajorityBack,
    Leads {
        journal: String,
        leader: String,
        term: u64,
    },
}

impl Change {
    fn log(&self) {
        match self {
            Change::Lost { node } => {
                tracing::warn!(trouble = %Trouble::NODE_DOWN, node, "a node does not answer any more");
            }
            Change::Back { node } => tracing::info!(node, "a node answers again"),
            Change::MajorityLost { missing } => {
                let trouble = Trouble::NO_QUORUM;
                tracing::error!(
                    %trouble,
                    missing,
                    "too few nodes answer: nothing can be written until a quorum does"
                );
            }
            Change::MajorityBack => tracing::info!("a quorum of the nodes answers again"),
            Change::Leads {
                journal,
                leader,
                term,
            } => tracing::info!(journal, leader, term, "new leader"),
        }
    }
}

/// What this node last observed.
#[derive(Debug, Default)]
pub(super) struct ChangeLogger {
    members: BTreeMap<u64, Contact>,
    lacks_majority: bool,
    /// The term of the last leader that was reported for each journal.
    leaders: BTreeMap<u64, u64>,
}

#[derive(Debug)]
struct Contact {
    /// When the member was first seen in the membership. A new member has a grace period before it
    /// counts as lost.
    since: Instant,
    lost: bool,
}

impl ChangeLogger {
    /// Compares the cluster with its state at the last call, and logs the differences. `system` is
    /// the status of the catalogue's Raft group.
    pub fn log_changes(
        &mut self,
        system: &ReplicaStatus,
        groups: &RaftGroups,
        answers: impl Fn(u64) -> bool,
    ) {
        let mut changes = self.of_members(groups.shared().node(), system, &answers, Instant::now());
        let is_journal = |id: &u64| {
            groups.with_catalogue(|catalogue| {
                catalogue
                    .journals
                    .get(id)
                    .is_none_or(|record| record.checkpoint.is_none())
            })
        };
        // Skip the groups of checkpoints, because they live only for minutes and their leaders do
        // not matter.
        let journals = groups
            .all()
            .into_iter()
            .filter(|group| is_journal(&group.id()));
        let leaders = journals.filter_map(|group| {
            let mut status = group.status();
            // Ignore a leader that does not answer. After a restart, this node reads the last
            // leader from its own disk, and that leader may have failed since.
            status
                .leader
                .take_if(|(id, _)| *id != groups.shared().node() && !answers(*id));
            Some((group.id(), groups.name_of(group.id())?, status))
        });
        changes.extend(self.of_leaders(leaders));
        changes.iter().for_each(Change::log);
    }

    fn of_members(
        &mut self,
        own: u64,
        system: &ReplicaStatus,
        answers: impl Fn(u64) -> bool,
        now: Instant,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        self.members.retain(|id, _| system.nodes.contains_key(id));
        for (id, member) in system.nodes.iter().filter(|(id, _)| **id != own) {
            let contact = self.members.entry(*id).or_insert(Contact {
                since: now,
                lost: false,
            });
            let lost = !answers(*id) && now.duration_since(contact.since) >= SILENCE;
            if std::mem::replace(&mut contact.lost, lost) != lost {
                let node = member.name.clone();
                changes.push(if lost {
                    Change::Lost { node }
                } else {
                    Change::Back { node }
                });
            }
        }
        let is_lost = |id: &u64| self.members.get(id).is_some_and(|contact| contact.lost);
        let lacks = |config: &BTreeSet<u64>| {
            config.iter().filter(|id| is_lost(id)).count() * 2 >= config.len() && !config.is_empty()
        };
        let lacks_majority = system.configs.iter().any(lacks);
        if std::mem::replace(&mut self.lacks_majority, lacks_majority) != lacks_majority {
            let missing = system
                .nodes
                .iter()
                .filter(|(id, _)| is_lost(id))
                .map(|(_, member)| member.name.as_str());
            let missing = missing.collect::<Vec<_>>().join(", ");
            changes.push(if lacks_majority {
                Change::MajorityLost { missing }
            } else {
                Change::MajorityBack
            });
        }
        changes
    }

    fn of_leaders(
        &mut self,
        journals: impl Iterator<Item = (u64, String, ReplicaStatus)>,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        let mut seen = BTreeMap::new();
        for (id, journal, status) in journals {
            let before = self.leaders.get(&id).copied().unwrap_or_default();
            // A term has at most one leader, so report a leader only if its term is above the last
            // reported term.
            let leader = status.leader.filter(|_| status.term > before);
            seen.insert(
                id,
                if leader.is_some() {
                    status.term
                } else {
                    before
                },
            );
            if let Some((_, member)) = leader {
                changes.push(Change::Leads {
                    journal,
                    leader: member.name,
                    term: status.term,
                });
            }
        }
        self.leaders = seen;
        changes
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::state::GroupMember;

    const MOMENT: Duration = Duration::from_millis(500);

    fn member(id: u64) -> GroupMember {
        GroupMember::standalone(format!("n{id}"), format!("h{id}:1"))
    }

    fn status(term: u64, leader: Option<u64>) -> ReplicaStatus {
        ReplicaStatus {
            term,
            leader: leader.map(|id| (id, member(id))),
            configs: vec![[1, 2, 3].into()],
            nodes: (1..=3).map(|id| (id, member(id))).collect(),
            ..ReplicaStatus::default()
        }
    }

    #[test]
    fn a_lost_node_is_logged_once_and_once_when_it_returns() {
        let mut changes = ChangeLogger::default();
        let start = Instant::now();
        let mut observe = |after: Duration, answering: &[u64]| {
            changes.of_members(
                1,
                &status(1, None),
                |id| answering.contains(&id),
                start + after,
            )
        };
        assert_eq!(
            observe(Duration::ZERO, &[]),
            [],
            "the others have had no time to answer"
        );
        assert_eq!(observe(MOMENT, &[2, 3]), []);
        let node = || "n3".to_owned();
        assert_eq!(observe(SILENCE, &[2]), [Change::Lost { node: node() }]);
        assert_eq!(observe(SILENCE + MOMENT, &[2]), []);
        let missing = "n2, n3".to_owned();
        assert_eq!(
            observe(2 * SILENCE, &[]),
            [
                Change::Lost { node: "n2".into() },
                Change::MajorityLost { missing }
            ]
        );
        assert_eq!(
            observe(3 * SILENCE, &[3]),
            [Change::Back { node: node() }, Change::MajorityBack]
        );
    }

    #[test]
    fn each_new_leader_of_a_journal_is_reported_once() {
        let mut changes = ChangeLogger::default();
        let mut observe = |term, leader| {
            changes.of_leaders([(7, "audit".to_owned(), status(term, leader))].into_iter())
        };
        let leads = |leader: &str, term| {
            [Change::Leads {
                journal: "audit".into(),
                leader: leader.into(),
                term,
            }]
        };
        assert_eq!(observe(1, None), []);
        assert_eq!(observe(1, Some(2)), leads("n2", 1));
        assert_eq!(observe(1, Some(2)), []);
        assert_eq!(observe(2, None), [], "an election is under way");
        assert_eq!(observe(3, Some(1)), leads("n1", 3));
    }
}
