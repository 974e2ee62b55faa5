//! Readiness: decides whether clients may be sent to this node, and reports each reason why not as a trouble.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::{JournalId, Trouble};
use tokio::time::Instant;

use crate::journal::{Group, Leadership};
use crate::node::catalogue::Groups;
use crate::process::health::{Check, Health};
use crate::raft::Role;
use crate::refusal::{self, Reason};
use crate::state::{Catalogue, JournalRecord};

/// A node counts as starting for at most this long after it becomes unready. While it is starting, its readiness is
/// checked more often.
const STARTING_MAX: Duration = Duration::from_secs(10);
/// The report of a trouble names at most this many of the affected journals, and only counts the rest. A few are
/// enough, because a cause that affects hundreds of journals is rarely in the journals themselves.
const REASONS_MAX: usize = 3;

/// Holds a separate health check for each current trouble, because a check can report only one trouble, and every
/// trouble must appear in the metrics and raise its alert.
pub struct Readiness {
    checks: BTreeMap<Trouble, Check>,
    unready_since: Option<Instant>,
}

impl Readiness {
    /// `starting` is the health check that has kept the node unready during its start.
    pub fn new(starting: Check) -> Readiness {
        Readiness { checks: BTreeMap::from([(Trouble::STARTING, starting)]), unready_since: None }
    }

    pub fn update(&mut self, health: &Health, troubles: BTreeMap<Trouble, String>) {
        self.unready_since = (!troubles.is_empty()).then(|| self.unready_since.unwrap_or_else(Instant::now));
        // Set the new troubles before clearing the old ones, because otherwise the node would briefly appear ready.
        for (trouble, why) in &troubles {
            let check = self.checks.entry(*trouble).or_insert_with(|| health.check(format!("journals: {trouble}")));
            check.not_ready(*trouble, why);
        }
        self.checks.retain(|trouble, _| troubles.contains_key(trouble));
    }

    pub fn is_starting(&self) -> bool {
        self.unready_since.is_some_and(|since| since.elapsed() < STARTING_MAX)
    }
}

/// Why clients should not be sent to this node. Empty if it is ready.
pub fn troubles(is_removed: bool, groups: &Groups) -> BTreeMap<Trouble, String> {
    let only = |trouble, why: &str| BTreeMap::from([(trouble, why.to_owned())]);
    if is_removed {
        return only(Trouble::NODE_REMOVED, &refusal::removed().message);
    }
    if groups.shared().peers.quarantined().contains(groups.shared().node()) {
        return only(Trouble::NODE_QUARANTINED, "this node lost what it had acknowledged, and must be replaced");
    }
    let members = groups.system().status().nodes;
    if !members.is_empty() && !members.contains_key(&groups.shared().node()) {
        return only(Trouble::NO_CLUSTER, "this node is not a member, as far as it knows");
    }
    let closed = groups.closed().into_iter().map(|(id, why)| (id, (Trouble::JOURNAL_STOPPED, why)));
    let running = groups.all().into_iter().filter_map(|group| Some((group.id(), trouble_of(&group)?)));
    let name = |id: u64| groups.name_of(id).unwrap_or_else(|| format!("journal {id}"));
    let counted = closed.chain(running).filter(|(id, _)| groups.with_catalogue(|catalogue| counts(catalogue, *id)));
    by_trouble(counted.map(|(id, (trouble, why))| (trouble, format!("{}: {why}", name(id)))))
}

/// Whether the troubles of this group make the node unready. Those of an unfinished checkpoint do not, because every
/// checkpoint begins with an election on all nodes at once, and only its writer uses it. Nor do those of a deleted
/// journal, whose group is about to be closed.
fn counts(catalogue: &Catalogue, id: u64) -> bool {
    let is_finished = |record: &JournalRecord| record.checkpoint.as_ref().is_none_or(|it| it.registered.is_some());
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
fn trouble_of(group: &Group) -> Option<(Trouble, String)> {
    let status = group.status();
    let leads = status.role == Role::Leader;
    if status.role == Role::Stopped {
        let why = format!("it has stopped on this node: {}", status.fatal.unwrap_or_default());
        return Some((Trouble::JOURNAL_STOPPED, why));
    }
    if let Some(frozen) = group.replica().frozen() {
        return Some((Trouble::UPGRADE_NEEDED, frozen));
    }
    if status.leader.is_none() {
        return Some((Trouble::NO_LEADER, "this node knows of no leader".to_owned()));
    }
    match group.leadership() {
        Leadership::Not(why) if leads && why.reason == Reason::NoQuorum => {
            let why = "its leader, this node, cannot reach a majority of its nodes";
            Some((Trouble::NO_MAJORITY, why.to_owned()))
        }
        Leadership::Not(_) if leads => {
            Some((Trouble::NO_LEADER, "its new leader, this node, is not ready yet".to_owned()))
        }
        _ if leads => None,
        _ => group.replica().follower_trouble(status.term),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_trouble_of_the_journals_is_reported_until_it_ends() {
        let health = Health::default();
        let mut readiness = Readiness::new(health.check("groups"));
        let (upgrade, leader) = (Trouble::UPGRADE_NEEDED, Trouble::NO_LEADER);
        let mut report = |reasons: &[(Trouble, &str)]| {
            let reasons = reasons.iter().map(|(trouble, why)| (*trouble, (*why).to_owned()));
            readiness.update(&health, by_trouble(reasons));
            (health.ready(), health.troubles())
        };
        let both = [(leader, "a"), (upgrade, "b"), (leader, "c"), (leader, "d"), (leader, "e"), (leader, "f")];
        let expected = ["no-leader: a; c; d; and 2 more".to_owned(), "upgrade-needed: b".to_owned()];
        assert_eq!(report(&both), (false, expected.to_vec()));
        assert_eq!(report(&[(upgrade, "b")]), (false, vec!["upgrade-needed: b".to_owned()]));
        assert_eq!(report(&[]), (true, vec![]));
    }
}
