//! Readiness: decides whether the next machine may be restarted, and reports each reason why not as
//! a trouble.
//!
//! A node is ready if it can serve clients ([`troubles`]), and has the vote that it should have
//! ([`missing_vote`]). Only this node's own vote counts, because the absence of one node must not
//! make the others unready.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::{JournalId, MemberRole, Trouble};
use tokio::time::Instant;

use crate::journal::{Leadership, RaftGroup};
use crate::node::catalogue::RaftGroups;
use crate::process::health::{HealthCheckHandle, HealthRegistry};
use crate::raft::{RaftRole, ReplicaStatus};
use crate::refusal::{self, RefusalReason};
use crate::state::{Catalogue, JournalRecord};

/// A node counts as starting for at most this long after it becomes unready. While it is starting,
/// its readiness is checked more often.
const STARTING_MAX: Duration = Duration::from_secs(10);
/// The report of a trouble names at most this many of the affected journals, and only counts the
/// rest. A few are enough, because a cause that affects hundreds of journals is rarely in the
/// journals themselves.
const REASONS_MAX: usize = 3;

/// Holds a separate health check for each current trouble, because a check can report only one
/// trouble, and every trouble must appear in the metrics and raise its alert.
pub struct ReadinessChecks {
    checks: BTreeMap<Trouble, HealthCheckHandle>,
    vote: HealthCheckHandle,
    unready_since: Option<Instant>,
}

impl ReadinessChecks {
    /// `starting` is the health check that has kept the node unready during its start.
    pub fn new(health: &HealthRegistry, starting: HealthCheckHandle) -> ReadinessChecks {
        let checks = BTreeMap::from([(Trouble::STARTING, starting)]);
        ReadinessChecks {
            checks,
            vote: health.check("vote"),
            unready_since: None,
        }
    }

    /// A missing vote is reported only while there are no `troubles`, because they explain it.
    pub fn update(
        &mut self,
        health: &HealthRegistry,
        troubles: BTreeMap<Trouble, String>,
        missing_vote: Option<String>,
    ) {
        self.unready_since =
            (!troubles.is_empty()).then(|| self.unready_since.unwrap_or_else(Instant::now));
        // Set the new troubles before clearing the old ones, because otherwise the node would
        // briefly appear ready.
        for (trouble, why) in &troubles {
            let check = self
                .checks
                .entry(*trouble)
                .or_insert_with(|| health.check(format!("journals: {trouble}")));
            check.not_ready(*trouble, why);
        }
        match missing_vote.filter(|_| troubles.is_empty()) {
            Some(why) => self.vote.cannot_vote(Trouble::FOLLOWER_BEHIND, why),
            None => self.vote.ok(),
        }
        self.checks
            .retain(|trouble, _| troubles.contains_key(trouble));
    }

    pub fn is_starting(&self) -> bool {
        self.unready_since
            .is_some_and(|since| since.elapsed() < STARTING_MAX)
    }
}

/// Why clients should not be sent to this node. Empty if it serves.
pub fn troubles(is_removed: bool, groups: &RaftGroups) -> BTreeMap<Trouble, String> {
    let only = |trouble, why: &str| BTreeMap::from([(trouble, why.to_owned())]);
    if is_removed {
        return only(Trouble::NODE_REMOVED, &refusal::removed().message);
    }
    if groups
        .shared()
        .peers
        .quarantined()
        .contains(groups.shared().node())
    {
        let own = groups
            .system()
            .status()
            .nodes
            .remove(&groups.shared().node())
            .unwrap_or_default();
        return only(
            Trouble::NODE_QUARANTINED,
            super::forks::advice_when_quarantined(own.kind),
        );
    }
    let members = groups.system().status().nodes;
    if !members.is_empty() && !members.contains_key(&groups.shared().node()) {
        return only(
            Trouble::NO_CLUSTER,
            "this node is not a member, as far as it knows",
        );
    }
    // The node may still understand every entry. But if it were ready, the operator would put the
    // previous release back on all machines, and each would stop at the first entry that it replays.
    let in_force = groups.with_catalogue(|catalogue| catalogue.level);
    let known = groups.shared().env.level;
    if in_force > known {
        let why = format!(
            "the cluster is at feature level {in_force}, and this build knows {known}: upgrade this node"
        );
        return only(Trouble::UPGRADE_NEEDED, &why);
    }
    let closed = groups
        .closed()
        .into_iter()
        .map(|(id, why)| (id, (Trouble::JOURNAL_STOPPED, why)));
    let running = groups
        .all()
        .into_iter()
        .filter_map(|group| Some((group.id(), trouble_of(&group)?)));
    let name = |id: u64| {
        groups
            .name_of(id)
            .unwrap_or_else(|| format!("journal {id}"))
    };
    let counted = closed
        .chain(running)
        .filter(|(id, _)| groups.with_catalogue(|catalogue| counts(catalogue, *id)));
    by_trouble(counted.map(|(id, (trouble, why))| (trouble, format!("{}: {why}", name(id)))))
}

/// Why this node lacks a vote that it should have. `None` for a spare, and for a node that votes in
/// every journal.
pub fn missing_vote(groups: &RaftGroups) -> Option<String> {
    let statuses = groups
        .all()
        .into_iter()
        .map(|group| (group.id(), group.status()))
        .collect();
    groups.with_catalogue(|catalogue| missing_vote_in(groups.shared().node(), catalogue, &statuses))
}

/// The Raft groups decide whether a node votes, because the catalogue lists a voter as soon as its
/// vote is asked for.
fn missing_vote_in(
    own: u64,
    catalogue: &Catalogue,
    statuses: &BTreeMap<u64, ReplicaStatus>,
) -> Option<String> {
    let ids = catalogue
        .journals
        .keys()
        .copied()
        .chain([JournalId::SYSTEM.0])
        .filter(|id| counts(catalogue, *id));
    let groups: Vec<Option<&ReplicaStatus>> = ids.map(|id| statuses.get(&id)).collect();
    // In a joint configuration, a majority of the old voters is still needed, so only a vote in
    // both sets counts.
    let votes = |status: &ReplicaStatus| status.configs.iter().all(|voters| voters.contains(&own));
    let votes_everywhere = groups
        .iter()
        .all(|status| status.is_some_and(|status| status.initialized && votes(status)));
    // This node's logs may show a vote that is not committed yet.
    if votes_everywhere && catalogue.role_of(own) != MemberRole::Joining {
        return None;
    }
    // A new node that has not applied its own admission cannot know yet whether it is a spare.
    let Some(record) = catalogue.members.get(&own).filter(|record| !record.voter) else {
        return Some(
            "this node does not vote in every journal yet: wait until it has caught up".to_owned(),
        );
    };
    let is_predecessor = |id: &u64, name: &str| *id != own && name == record.member.name;
    let in_group = |status: &&ReplicaStatus| {
        status.configs.iter().flatten().any(|id| {
            status
                .nodes
                .get(id)
                .is_some_and(|it| is_predecessor(id, &it.name))
        })
    };
    let in_catalogue = catalogue
        .members
        .iter()
        .any(|(id, it)| it.voter && is_predecessor(id, &it.member.name));
    (in_catalogue || groups.iter().flatten().any(in_group)).then(|| {
        "this node does not have its predecessor's vote yet: wait, and if this lasts, see standalone/operate.md".to_owned()
    })
}

/// Whether the troubles of this group make the node unready. Those of an unfinished checkpoint do
/// not, because every checkpoint begins with an election on all nodes at once, and only its writer
/// uses it. Nor do those of a deleted journal, whose group is about to be closed.
fn counts(catalogue: &Catalogue, id: u64) -> bool {
    let is_finished = |record: &JournalRecord| {
        record
            .checkpoint
            .as_ref()
            .is_none_or(|it| it.registered.is_some())
    };
    id == JournalId::SYSTEM.0 || catalogue.journals.get(&id).is_some_and(is_finished)
}

fn by_trouble(reasons: impl Iterator<Item = (Trouble, String)>) -> BTreeMap<Trouble, String> {
    let mut all: BTreeMap<Trouble, Vec<String>> = BTreeMap::new();
    for (trouble, reason) in reasons {
        all.entry(trouble).or_default().push(reason);
    }
    let joined = all.into_iter().map(|(trouble, mut reasons)| {
        let more = reasons.len().saturating_sub(REASONS_MAX);
        reasons.truncate(REASONS_MAX);
        if more > 0 {
            reasons.push(format!("and {more} more"));
        }
        (trouble, reasons.join("; "))
    });
    joined.collect()
}

/// Why a group that runs here cannot serve clients. None if it can.
fn trouble_of(group: &RaftGroup) -> Option<(Trouble, String)> {
    let status = group.status();
    let leads = status.role == RaftRole::Leader;
    if status.role == RaftRole::Stopped {
        let why = format!(
            "it has stopped on this node: {}",
            status.fatal.unwrap_or_default()
        );
        return Some((Trouble::JOURNAL_STOPPED, why));
    }
    if let Some(frozen) = group.replica().frozen() {
        return Some((Trouble::UPGRADE_NEEDED, frozen));
    }
    if status.leader.is_none() {
        return Some((
            Trouble::NO_LEADER,
            "this node knows of no leader".to_owned(),
        ));
    }
    match group.leadership() {
        Leadership::Not(why) if leads && why.reason == RefusalReason::NoQuorum => {
            let why = "its leader, this node, cannot reach a quorum of its nodes";
            Some((Trouble::NO_QUORUM, why.to_owned()))
        }
        Leadership::Not(_) if leads => Some((
            Trouble::NO_LEADER,
            "its new leader, this node, is not ready yet".to_owned(),
        )),
        _ if leads => None,
        _ => group.replica().follower_trouble(status.term),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{GroupMember, MemberRecord};

    #[test]
    fn only_a_spare_is_ready_without_a_vote_in_every_group() {
        // Node 11 is the successor of node 1, and node 4 is a spare.
        let member = |id: u64| GroupMember::standalone(format!("n{}", id % 10), String::new());
        let all = [1, 2, 3, 4, 11];
        let is_ready = |own, listed: &[u64], system: &[&[u64]], journal: &[&[u64]]| {
            let members = all
                .map(|id| (id, MemberRecord::new(member(id), listed.contains(&id))))
                .into();
            let catalogue = Catalogue {
                members,
                journals: [(7, Default::default())].into(),
                ..Default::default()
            };
            let status = |configs: &[&[u64]]| ReplicaStatus {
                configs: configs
                    .iter()
                    .map(|voters| voters.iter().copied().collect())
                    .collect(),
                nodes: all.map(|id| (id, member(id))).into(),
                initialized: !configs.is_empty(),
                ..ReplicaStatus::default()
            };
            missing_vote_in(
                own,
                &catalogue,
                &[(0, status(system)), (7, status(journal))].into(),
            )
            .is_none()
        };
        let old: &[u64] = &[1, 2, 3];
        let new: &[u64] = &[11, 2, 3];
        let with_spare: &[u64] = &[4, 2, 3];
        assert!(is_ready(2, old, &[old], &[old]) && is_ready(4, old, &[old], &[old]));
        assert!(
            is_ready(2, new, &[old], &[old, new]),
            "the vote of another node does not count"
        );
        assert!(!is_ready(11, old, &[old], &[old]));
        assert!(!is_ready(11, new, &[old], &[new]));
        assert!(!is_ready(11, new, &[old, new], &[new]));
        assert!(!is_ready(11, new, &[new], &[]));
        assert!(is_ready(11, new, &[new], &[new]));
        assert!(
            !is_ready(11, with_spare, &[old], &[with_spare]),
            "its predecessor still votes in one group"
        );
        assert!(is_ready(11, with_spare, &[with_spare], &[with_spare]));
        assert!(
            !is_ready(12, old, &[old], &[old]),
            "the catalogue does not list it yet"
        );
    }

    #[test]
    fn each_trouble_of_the_journals_is_reported_until_it_ends() {
        let health = HealthRegistry::default();
        let mut readiness = ReadinessChecks::new(&health, health.check("groups"));
        let upgrade = Trouble::UPGRADE_NEEDED;
        let leader = Trouble::NO_LEADER;
        let mut report = |reasons: &[(Trouble, &str)]| {
            let reasons = reasons
                .iter()
                .map(|(trouble, why)| (*trouble, (*why).to_owned()));
            readiness.update(&health, by_trouble(reasons), None);
            (health.ready(), health.troubles())
        };
        let both = [
            (leader, "a"),
            (upgrade, "b"),
            (leader, "c"),
            (leader, "d"),
            (leader, "e"),
            (leader, "f"),
        ];
        let expected = [
            "no-leader: a; c; d; and 2 more".to_owned(),
            "upgrade-needed: b".to_owned(),
        ];
        assert_eq!(report(&both), (false, expected.to_vec()));
        assert_eq!(
            report(&[(upgrade, "b")]),
            (false, vec!["upgrade-needed: b".to_owned()])
        );
        assert_eq!(report(&[]), (true, vec![]));
    }
}
