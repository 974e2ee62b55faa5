//! Decides the next step of a rebuild from one survey. Pure.
//!
//! The *old* journal is the latest one of the name that anything has a copy of. It may be rebuilt only on evidence:
//!
//! 1. at the addresses of a majority of its voters, nodes of the same names answer without the old data, and all nodes
//!    of the initial cluster answer;
//! 2. no node or adapter that answers has a leader of its cluster.
//!
//! The driver adds the time for which both must hold, and the third condition: the fence. Silence is never evidence.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::transfer::remote::Unheard;
use journal_client::{JournalIdentity, NamedNode};
use proto::Position;

use super::survey::{Known, Place, Survey};
use crate::blocked::{Blocked, Cause};

/// A cluster counts as working if a node has seen a leader within this time. A working one stays below a second.
const LEADER_GONE: Duration = Duration::from_secs(2);

/// A rebuild for which the first two conditions hold.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    pub old: Known,
    /// The nodes that the fence must answer for, apart from the silent adapters.
    pub lost: Vec<NamedNode>,
    pub step: Step,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Retire these nodes in this order. Each has its address and the id of its cluster.
    Retire(Vec<(String, String)>),
    /// The new cluster has formed: fill a journal there from this source.
    Fill(Source),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    pub place: Place,
    pub end: Position,
}

/// Returns `None` if the journal works. `skipped` are the sources that were found unusable.
pub fn plan(survey: &Survey, name: &str, skipped: &BTreeSet<Place>) -> Result<Option<Plan>, Blocked> {
    if let Some(serving) = survey.serving.as_ref().map(Known::of) {
        return match survey.copies().find(|(_, copy)| !serving.continues(copy)) {
            None => Ok(None),
            Some((place, _)) => Err(other_journal(name, &place)),
        };
    }
    let nodes = &survey.nodes;
    let Some(old) = old_journal(survey, name)? else {
        check_adapters(survey)?;
        let why = format!("no node, adapter or archive that answers has a copy of `{name}`");
        return Err(may_return(survey, &why));
    };
    if works(survey, &old.cluster_id) {
        return Err(Cause::HasLeader.because("a node of the old cluster has a leader, or has only just started"));
    }
    if let Some((place, _)) = survey.summaries().find(|(_, it)| it.has_leader && it.cluster_id == old.cluster_id) {
        return Err(Cause::HasLeader.because(format!("{place} has a leader of the old cluster")));
    }
    let mut lost = lost_voters(survey, &old.cluster_id).map_err(|why| may_return(survey, &why))?;
    check_adapters(survey)?;

    // Apart from the old cluster, this finds the cluster of an unfinished rebuild that has lost its majority in turn.
    let mut retire = Vec::new();
    for cluster in nodes.clusters().into_iter().filter(|cluster| !works(survey, cluster)) {
        if let Ok(voters) = nodes.lost_voters(cluster) {
            lost.extend(voters);
            retire.extend(nodes.survivors(cluster).into_iter().map(|it| (it.to_owned(), cluster.to_owned())));
        }
    }
    lost.sort_by(|a, b| a.address.cmp(&b.address));
    lost.dedup_by(|a, b| (&a.name, &a.address) == (&b.name, &b.address));
    if !retire.is_empty() {
        return Ok(Some(Plan { old, lost, step: Step::Retire(retire) }));
    }
    check_formed(survey, name)?;
    let source = furthest(survey, old.identity, skipped).ok_or_else(|| no_source(survey, name, old.identity))?;
    Ok(Some(Plan { old, lost, step: Step::Fill(source) }))
}

/// Whether a node of the cluster has seen a leader a moment ago.
pub fn works(survey: &Survey, cluster_id: &str) -> bool {
    survey.nodes.without_leader(cluster_id).is_some_and(|time| time < LEADER_GONE)
}

/// The latest journal of the name. Fails unless it continues all others, because only one cluster can go on.
fn old_journal(survey: &Survey, name: &str) -> Result<Option<Known>, Blocked> {
    let on_nodes = survey.nodes.nodes.values().flatten().filter_map(|node| {
        let known = Known::on(node, name)?;
        Some((format!("the node {}", node.name), known))
    });
    let mut all: Vec<_> = on_nodes.chain(survey.copies().map(|(place, known)| (place.to_string(), known))).collect();
    // Retired directories are never deleted, so they may hold a cluster that the operator has given up.
    let is_related = |log: &Known| all.is_empty() || all.iter().any(|(_, it)| it.continues(log) || log.continues(it));
    let logs = survey.logs.iter().map(|log| (log.place.to_string(), Known::of(&log.description)));
    let logs: Vec<_> = logs.filter(|(_, log)| is_related(log)).collect();
    all.extend(logs);
    let Some((holder, old)) = all.iter().max_by_key(|(_, it)| (it.identity.generation, it.replaces.len())) else {
        return Ok(None);
    };
    match all.iter().find(|(_, it)| !old.continues(it)) {
        None => Ok(Some(old.clone())),
        Some((other, _)) => Err(Cause::OtherJournal.because(format!(
            "{holder} and {other} hold different journals `{name}`: choose one with `etcd-adapter restore --replace`"
        ))),
    }
}

/// The first condition.
fn lost_voters(survey: &Survey, cluster_id: &str) -> Result<Vec<NamedNode>, String> {
    let nodes = &survey.nodes;
    if !nodes.members(cluster_id).is_empty() || !nodes.survivors(cluster_id).is_empty() {
        return nodes.lost_voters(cluster_id);
    }
    // No node remembers the old voters, so any address may be one.
    if nodes.nodes.values().any(Result::is_err) {
        return Err("no node that answers has the old data, but others may".into());
    }
    let initial = nodes.initial_cluster()?;
    if initial.iter().any(|node| journal_client::Survey::is_etcd_member(&node.name)) {
        return Err("these nodes belong to members of the program `etcd`, which are never rebuilt".into());
    }
    Ok(initial)
}

/// An adapter that refuses is not silent. It may hold the furthest copy, and the fault is probably the caller's.
fn check_adapters(survey: &Survey) -> Result<(), Blocked> {
    for (_, address) in survey.silent() {
        if let Some(Err(Unheard::Refuses(why))) = survey.adapters.get(&address) {
            let why = format!("the adapter at {address} refuses: {why}. Check --cacert, --cert and --user");
            return Err(Cause::AdapterRefuses.because(why));
        }
    }
    Ok(())
}

/// Checks that the nodes of the initial cluster are in one working cluster, in which the name is free.
fn check_formed(survey: &Survey, name: &str) -> Result<(), Blocked> {
    let initial = survey.nodes.initial_cluster().map_err(|why| may_return(survey, &why))?;
    let nodes = || initial.iter().filter_map(|node| survey.nodes.nodes.get(&node.address)?.as_ref().ok());
    if let Some(node) = nodes().find(|node| Known::on(node, name).is_some()) {
        let why = format!("the node {} runs an older journal `{name}`, and has not retired yet", node.name);
        return Err(Cause::OtherJournal.because(why));
    }
    let clusters: Vec<_> = nodes().map(|node| node.cluster_id.as_str()).collect();
    if clusters.iter().all(|cluster| *cluster == clusters[0] && !cluster.is_empty() && works(survey, cluster)) {
        Ok(())
    } else {
        Err(Cause::Failed.because("the new cluster has not formed yet"))
    }
}

/// The furthest copy of a journal. Each is a whole state, so nothing is merged.
///
/// Adapters and the archive hold only committed entries, so their ends can be compared. A log may hold more, but also
/// a deposed leader's entries. So the driver checks a log against the others, and skips it if it differs. Among logs,
/// the rule of Raft's elections decides.
fn furthest(survey: &Survey, journal: JournalIdentity, skipped: &BTreeSet<Place>) -> Option<Source> {
    let archived = survey.archived().filter(|it| it.journal.identity == journal && it.is_restorable);
    let archived = archived.map(|it| Source { place: Place::Archive, end: it.end });
    let adapters = survey.witnesses(journal).map(|(place, it)| Source { place, end: Position(it.applied) });
    // Of equal ends the last wins, which is an adapter, because its state needs no replay.
    let committed = archived.into_iter().chain(adapters).filter(|it| !skipped.contains(&it.place));
    let committed = committed.max_by_key(|it| it.end);
    let logs = survey.logs.iter().filter(|log| {
        let it = &log.description;
        it.identity() == journal
            && !skipped.contains(&log.place)
            && (it.start <= Position(1) || !it.checkpoints.is_empty())
            && committed.as_ref().is_none_or(|other| it.tail > other.end)
    });
    let log = logs.max_by_key(|log| (log.description.term, log.description.tail));
    let committed_end = committed.as_ref().map(|it| it.end);
    let furthest = log.map(|log| Source { place: log.place.clone(), end: log.description.tail }).or(committed);
    // The filters above make both hold for any survey.
    assert!(furthest.as_ref().map(|it| it.end) >= committed_end, "a copy with more committed entries is passed over");
    assert!(furthest.as_ref().is_none_or(|it| !skipped.contains(&it.place)), "an unusable source is chosen");
    furthest
}

/// Only a person may go back a generation, because the latest one may be a restore that has undone the earlier one.
fn no_source(survey: &Survey, name: &str, latest: JournalIdentity) -> Blocked {
    let mut why = format!("no retired log, adapter or archive has a usable copy of the latest `{name}`");
    let earlier = survey.summaries().filter(|(_, it)| it.journal() != latest);
    if let Some((place, _)) = earlier.max_by_key(|(_, it)| (it.generation, it.applied)) {
        why += &format!("; {place} holds an earlier one: to go back to it, run `etcd-adapter restore --replace`");
    }
    Cause::NoSource.because(why)
}

fn other_journal(name: &str, place: &Place) -> Blocked {
    Cause::OtherJournal.because(format!(
        "the journal `{name}` works, but does not continue the one in {place}: to bring that one back, run \
         `etcd-adapter restore --replace`"
    ))
}

/// Adds the errors of the silent nodes, because a wrong certificate looks like silence.
fn may_return(survey: &Survey, why: &str) -> Blocked {
    let errors = survey.nodes.nodes.iter().filter_map(|(address, it)| Some((address, it.as_ref().err()?)));
    Cause::MayReturn.because(errors.fold(why.to_owned(), |why, (address, error)| format!("{why}; {address}: {error}")))
}
