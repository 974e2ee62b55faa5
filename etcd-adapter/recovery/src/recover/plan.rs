//! Decides the next step of a recovery from one survey. Pure.
//!
//! The *old* journal is the one that continues: the latest one of the name that anything has a copy
//! of. After a fork, the operator names it (`branch.rs`). If the catalogue of its cluster has a
//! leader, the new journal is published there. Otherwise the cluster is given up, but only on
//! evidence:
//!
//! 1. at the addresses of a majority of its voters, nodes of the same names answer without the old
//!    data, unless the operator has given them up, and all nodes of the initial cluster answer;
//! 2. no node or adapter that answers has a leader of its cluster.
//!
//! The driver adds the time for which both must hold, and the third condition: the fence. Silence
//! is never evidence.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use journal_client::{JournalIdentity, NamedNode};
use proto::Position;
use proto::tool::{JOURNAL_TOOL, TOOL};

use super::survey::{CopyLocation, RecoverySurvey, SurveyedJournal};
use super::{branch, members};
use crate::blocked::{BlockedCause, RecoveryBlocked};
use crate::transfer::remote::AdapterSummaryFetchError;

/// A cluster counts as working if a node has seen a leader within this time. A working one stays
/// below a second.
const LEADER_GONE: Duration = Duration::from_secs(2);

/// The way out if too few nodes can vote, although most have their data.
const SET_ASIDE: &str = "If a node reports `node-quarantined` or `forked`, and no quorum works without it: stop it, move \
                         its data directory aside, start it empty, and name the old directory as a PLACE";

/// Who runs a recovery.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RecoveryInvocationMode {
    /// The archiver. It acts only after a quorum loss, and never closes a journal.
    #[default]
    Watch,
    /// An operator without `--yes`. Nothing is changed.
    Look,
    /// An operator with `--yes`.
    Act,
    /// A member that continues alone: after `--force-new-cluster`, or from a copy of its directory.
    /// Its node has formed a cluster. No adapter is asked, and no evidence is needed.
    Force,
}

impl RecoveryInvocationMode {
    /// Whether no operator has asked for this recovery, or sees its plan.
    pub(super) fn is_unattended(self) -> bool {
        self == RecoveryInvocationMode::Watch
    }

    pub(super) fn may_change(self) -> bool {
        self != RecoveryInvocationMode::Look
    }

    /// Whether the recovery asks running adapters, and gives way to another instance.
    pub(super) fn asks_others(self) -> bool {
        self != RecoveryInvocationMode::Force
    }

    /// Whether the recovery ends only once the adapters and the nodes run on the journal.
    pub(super) fn awaits_adapters(self) -> bool {
        matches!(
            self,
            RecoveryInvocationMode::Look | RecoveryInvocationMode::Act
        )
    }
}

/// What a plan depends on, apart from the survey.
pub struct RecoveryOptions<'a> {
    pub name: &'a str,
    pub mode: RecoveryInvocationMode,
    /// Any copy of the branch that continues after a fork.
    pub continues: Option<&'a str>,
    /// The sources that were found unusable, each with the reason.
    pub skipped: &'a BTreeMap<CopyLocation, String>,
}

/// A recovery for which the first two conditions hold.
#[derive(Debug, Clone, PartialEq)]
pub struct RecoveryPlan {
    pub old: SurveyedJournal,
    /// Whether the cluster of the old journal is given up, so that the evidence must hold for some
    /// time.
    pub is_lost: bool,
    /// The nodes that the fence must answer for, apart from the silent adapters.
    pub lost: Vec<NamedNode>,
    /// `None` only in [`RecoveryStep::Retire`], because the log of a retired node may become
    /// readable, and a restore needs new nodes, too.
    pub source: Option<RecoverySource>,
    pub step: RecoveryStep,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecoveryStep {
    /// Close the old journal, which still takes writes, so that a copy can have all of them.
    Close,
    /// Retire these nodes in this order. Each has its address and the id of its cluster.
    Retire(Vec<(String, String)>),
    /// Fill a journal in this working cluster, and publish it in the place of `holder`.
    Fill {
        cluster_id: String,
        holder: Option<JournalIdentity>,
    },
    /// Members of the program `etcd` have no majority. Only an operator changes their member list.
    HandOver,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoverySource {
    pub location: CopyLocation,
    /// For a log of another branch, the end of the part that both branches have.
    pub end: Position,
    /// The term of a whole log's last entry; 0 for other sources.
    pub term: u64,
}

/// Returns `None` if the cluster works. Marks the copies that are forked, and those that do not
/// continue.
pub fn plan(
    survey: &mut RecoverySurvey,
    options: &RecoveryOptions<'_>,
) -> Result<Option<RecoveryPlan>, RecoveryBlocked> {
    if options.mode == RecoveryInvocationMode::Watch && survey.serving.is_some() {
        return Ok(None);
    }
    branch::mark_forks(survey, options.name);
    let Some(old) = branch::choose(survey, options)? else {
        check_adapters(survey)?;
        let why = format!(
            "no node, adapter or archive that answers has a copy of `{}`: name the adapters with --endpoints, or \
             another copy as a PLACE",
            options.name
        );
        return Err(may_return(survey, &why));
    };
    let survey = &*survey;
    let is_serving = survey
        .serving
        .as_ref()
        .is_some_and(|it| it.identity() == old.identity);
    // The working journal is in the branch that continues, unless the operator has chosen a forked
    // copy.
    let is_forked = |chosen: &CopyLocation| survey.forked.contains_key(chosen);
    let must_close = is_serving && !survey.chosen.as_ref().is_some_and(is_forked);
    // The lost voters, if the cluster of the old journal is given up.
    let mut lost = None;
    let step = if works(survey, &old.cluster_id) {
        // A leader claims its majority for a moment after it has lost it.
        let is_led = has_leader(survey, &old.cluster_id)
            && survey.nodes.lost_voters(&old.cluster_id).is_err();
        if options.mode == RecoveryInvocationMode::Watch || !is_led {
            return Err(BlockedCause::HasLeader
                .because("a node of the old cluster has a leader, or has only just started"));
        }
        if is_serving && survey.chosen.is_none() {
            return Ok(None);
        }
        if must_close {
            RecoveryStep::Close
        } else {
            fill(survey, options, &old.cluster_id)?
        }
    } else if options.mode == RecoveryInvocationMode::Force {
        let formed = led_cluster(survey);
        let formed = formed
            .ok_or_else(|| BlockedCause::Failed.because("the new cluster has not formed yet"))?;
        fill(survey, options, formed)?
    } else if survey.has_members() && options.mode != RecoveryInvocationMode::Watch {
        members::check_evidence(survey, &old)?;
        // The operator may have started the members anew. `fill` replaces their journal only if the
        // operator has chosen the old one.
        match led_cluster(survey) {
            Some(formed) => fill(survey, options, formed)?,
            None => RecoveryStep::HandOver,
        }
    } else {
        let (voters, step) = give_up(survey, options, &old, is_serving)?;
        lost = Some(voters);
        if must_close {
            RecoveryStep::Close
        } else {
            step
        }
    };
    check_adapters(survey)?;
    // `--force-new-cluster` on a member of the other branch would continue that branch.
    let shared = shared_part(survey, old.identity, options.skipped)
        .filter(|_| step != RecoveryStep::HandOver);
    // Of equal ends the last wins, which is a whole copy.
    let sources = shared
        .into_iter()
        .chain(furthest(survey, old.identity, options.skipped));
    let source = sources.max_by_key(|it| it.end);
    if source.is_none() && !matches!(step, RecoveryStep::Retire(_)) {
        return Err(no_source(survey, options.name, old.identity));
    }
    // The branches above make these hold for any survey.
    assert!(
        lost.is_some() || !matches!(step, RecoveryStep::Retire(_)),
        "nodes retire although their cluster is not given up"
    );
    if options.mode.is_unattended() {
        assert!(lost.is_some(), "the archiver acts without a quorum loss");
        assert_ne!(step, RecoveryStep::Close, "the archiver closes a journal");
    }
    Ok(Some(RecoveryPlan {
        old,
        is_lost: lost.is_some(),
        lost: lost.unwrap_or_default(),
        source,
        step,
    }))
}

/// Checks the evidence that the cluster of the old journal is lost. Returns the lost voters, and
/// the next step.
fn give_up(
    survey: &RecoverySurvey,
    options: &RecoveryOptions<'_>,
    old: &SurveyedJournal,
    is_serving: bool,
) -> Result<(Vec<NamedNode>, RecoveryStep), RecoveryBlocked> {
    let nodes = &survey.nodes;
    // If only the catalogue has lost its quorum, adapters have a leader until shortly after their
    // journal is closed.
    let led = survey
        .summaries()
        .find(|(_, it)| it.has_leader && it.cluster_id == old.cluster_id);
    if let Some((location, _)) = led.filter(|_| !is_serving && !survey.is_closed(old.identity)) {
        return Err(
            BlockedCause::HasLeader.because(format!("{location} has a leader of the old cluster"))
        );
    }
    let advice =
        "Bring the nodes back, or start empty ones in their place, or give them up with --gone";
    let lost = lost_voters(survey, &old.cluster_id);
    let mut lost =
        lost.map_err(|why| may_return(survey, &format!("{why}. {advice}. {SET_ASIDE}")))?;
    let initial = nodes.initial_cluster().map_err(|why| {
        may_return(
            survey,
            &format!("no new cluster can form: {why}. Start every node of one initial-cluster"),
        )
    })?;

    // Apart from the old cluster, this finds the cluster of an unfinished recovery that has lost
    // its majority in turn.
    let mut retire = Vec::new();
    for cluster in nodes
        .clusters()
        .into_iter()
        .filter(|cluster| !works(survey, cluster))
    {
        if let Ok(voters) = nodes.lost_voters(cluster) {
            lost.extend(voters);
            retire.extend(
                nodes
                    .survivors(cluster)
                    .into_iter()
                    .map(|it| (it.to_owned(), cluster.to_owned())),
            );
        }
    }
    lost.retain(|node| !nodes.is_gone(&node.name, &node.address));
    lost.sort_by(|a, b| a.address.cmp(&b.address));
    lost.dedup_by(|a, b| (&a.name, &a.address) == (&b.name, &b.address));
    if !retire.is_empty() {
        return Ok((lost, RecoveryStep::Retire(retire)));
    }
    let cluster_of = |node: &NamedNode| {
        Some(
            nodes
                .nodes
                .get(&node.address)?
                .as_ref()
                .ok()?
                .cluster_id
                .as_str(),
        )
    };
    let clusters: BTreeSet<_> = initial.iter().filter_map(cluster_of).collect();
    match Vec::from_iter(clusters)[..] {
        [formed] if works(survey, formed) => Ok((lost, fill(survey, options, formed)?)),
        _ => Err(BlockedCause::Failed.because("the new cluster has not formed yet")),
    }
}

/// Whether a node of the cluster has seen a leader of the catalogue a moment ago, or has only just
/// started.
pub fn works(survey: &RecoverySurvey, cluster_id: &str) -> bool {
    !cluster_id.is_empty()
        && survey
            .nodes
            .without_leader(cluster_id)
            .is_some_and(|time| time < LEADER_GONE)
}

/// Whether the leader of the catalogue says itself that it has a majority.
fn has_leader(survey: &RecoverySurvey, cluster_id: &str) -> bool {
    survey
        .answers()
        .filter(|(_, node)| node.cluster_id == cluster_id)
        .any(|(_, node)| {
            node.leaders.iter().any(|it| {
                it.node_id == node.node_id && Duration::from_millis(it.ago_ms) < LEADER_GONE
            })
        })
}

/// A cluster whose catalogue has a leader.
fn led_cluster(survey: &RecoverySurvey) -> Option<&str> {
    let mut clusters = survey.nodes.clusters().into_iter();
    clusters.find(|cluster| has_leader(survey, cluster))
}

/// The step that publishes in this cluster. A journal that has the name there is replaced only if
/// it is closed, or if the operator has chosen another branch.
fn fill(
    survey: &RecoverySurvey,
    options: &RecoveryOptions<'_>,
    cluster_id: &str,
) -> Result<RecoveryStep, RecoveryBlocked> {
    let nodes = survey
        .answers()
        .filter(|(_, node)| node.cluster_id == cluster_id);
    let holders = nodes.filter_map(|(address, node)| {
        Some((
            CopyLocation::running(address, node),
            SurveyedJournal::on(node, options.name)?,
        ))
    });
    let holder = holders
        .map(|(_, it)| it.identity)
        .max_by_key(|it| it.generation);
    let is_closed = survey
        .closed()
        .any(|it| Some(it.description.identity()) == holder);
    let is_given_up = is_closed || survey.serving.is_some() && survey.chosen.is_some();
    if holder.is_some() && (options.mode == RecoveryInvocationMode::Watch || !is_given_up) {
        let cause = if options.mode == RecoveryInvocationMode::Watch {
            BlockedCause::OtherJournal
        } else {
            BlockedCause::HasLeader
        };
        return Err(cause.because(format!(
            "the catalogue works, but its journal `{}` does not, or is an older one: see `{JOURNAL_TOOL} status`. {SET_ASIDE}",
            options.name
        )));
    }
    Ok(RecoveryStep::Fill {
        cluster_id: cluster_id.to_owned(),
        holder,
    })
}

/// The first condition.
fn lost_voters(survey: &RecoverySurvey, cluster_id: &str) -> Result<Vec<NamedNode>, String> {
    let nodes = &survey.nodes;
    if !cluster_id.is_empty()
        && (!nodes.members(cluster_id).is_empty() || !nodes.survivors(cluster_id).is_empty())
    {
        return nodes.lost_voters(cluster_id);
    }
    // No node remembers the old voters, so any address may be one.
    if nodes
        .nodes
        .iter()
        .any(|(address, answer)| answer.is_err() && !nodes.is_gone(address, address))
    {
        return Err(
            "no node that answers has the old data, but others may, whose names are unknown".into(),
        );
    }
    let initial = nodes.initial_cluster()?;
    if survey.has_members() {
        return Err(
            "these nodes belong to members of the program `etcd`, which never retire".into(),
        );
    }
    Ok(initial)
}

/// An adapter that refuses is not silent. It may hold the furthest copy, and the fault is probably
/// the caller's.
fn check_adapters(survey: &RecoverySurvey) -> Result<(), RecoveryBlocked> {
    for (_, address) in survey.missing() {
        if let Some(Err(AdapterSummaryFetchError::Refuses(why))) = survey.adapters.get(&address) {
            let why = format!(
                "the adapter at {address} refuses: {why}. Check --cacert, --cert and --user"
            );
            return Err(BlockedCause::AdapterRefuses.because(why));
        }
    }
    Ok(())
}

/// The furthest copy of a journal, in the branch that continues. Each is a whole state, so nothing
/// is merged.
///
/// Adapters and the archive hold only committed entries, so their ends can be compared. A log may
/// hold more, but also a deposed leader's entries. So the driver checks a log against the others,
/// and skips it if it differs. Among logs, the rule of Raft's elections decides.
pub fn furthest(
    survey: &RecoverySurvey,
    journal: JournalIdentity,
    skipped: &BTreeMap<CopyLocation, String>,
) -> Option<RecoverySource> {
    let archived = survey
        .archive_of(journal)
        .filter(|it| it.is_restorable)
        .map(|it| (it.location(), it.end));
    let states = survey
        .witnesses(journal)
        .filter(|(_, it)| it.applied > 0)
        .map(|(location, it)| (location, Position(it.applied)));
    // Of equal ends the last wins, which is an adapter, because its state needs no replay.
    let committed = archived
        .into_iter()
        .chain(states)
        .filter(|(location, _)| !skipped.contains_key(location));
    let committed = committed
        .max_by_key(|(_, end)| *end)
        .map(|(location, end)| RecoverySource {
            location,
            end,
            term: 0,
        });
    let logs = survey.logs_of(journal).filter(|log| {
        let it = &log.description;
        !skipped.contains_key(&log.location)
            && (it.start <= Position(1) || !it.checkpoints.is_empty())
            && committed.as_ref().is_none_or(|other| it.tail > other.end)
    });
    let log = logs.max_by_key(|log| (log.description.term, log.description.tail, log.committed));
    let committed_end = committed.as_ref().map(|it| it.end);
    let furthest = log
        .map(|it| RecoverySource {
            location: it.location.clone(),
            end: it.description.tail,
            term: it.description.term,
        })
        .or(committed);
    // The filters above make both hold for any survey.
    assert!(
        furthest.as_ref().map(|it| it.end) >= committed_end,
        "a copy with more committed entries is passed over"
    );
    assert!(
        furthest
            .as_ref()
            .is_none_or(|it| !skipped.contains_key(&it.location)),
        "an unusable source is chosen"
    );
    furthest
}

/// The longest beginning of the chosen branch that a log of another branch holds. It is the best
/// source if a crash has left the stores of the chosen branch behind the fork.
fn shared_part(
    survey: &RecoverySurvey,
    journal: JournalIdentity,
    skipped: &BTreeMap<CopyLocation, String>,
) -> Option<RecoverySource> {
    let parts = survey.logs.iter().filter_map(|log| {
        let it = &log.description;
        let end = it.tail.min(*survey.apart.get(&log.location)?);
        let mut checkpoints = it.checkpoints.iter().filter_map(|it| it.registered);
        let has_base = it.start <= Position(1) || checkpoints.any(|it| it.position < end);
        let is_usable = it.identity() == journal && !skipped.contains_key(&log.location);
        (is_usable && has_base && end > it.start).then(|| RecoverySource {
            location: log.location.clone(),
            end,
            term: 0,
        })
    });
    parts.max_by_key(|it| it.end)
}

/// Only a person may go back a generation, because the latest one may be a restore that has undone
/// the earlier one.
fn no_source(survey: &RecoverySurvey, name: &str, latest: JournalIdentity) -> RecoveryBlocked {
    let mut why = format!("no node, adapter or archive has a usable copy of the latest `{name}`");
    let earlier = survey.summaries().filter(|(_, it)| it.journal() != latest);
    if let Some((location, _)) = earlier.max_by_key(|(_, it)| (it.generation, it.applied)) {
        why += &format!(
            "; {location} holds an earlier one: to go back to it, run `{TOOL} restore --replace`"
        );
    }
    BlockedCause::NoSource.because(why)
}

/// Adds the errors of the silent nodes, because a wrong certificate looks like silence.
fn may_return(survey: &RecoverySurvey, why: &str) -> RecoveryBlocked {
    let errors = survey
        .nodes
        .nodes
        .iter()
        .filter_map(|(address, it)| Some((address, it.as_ref().err()?)));
    BlockedCause::MayReturn.because(errors.fold(why.to_owned(), |why, (address, error)| {
        format!("{why}; {address}: {error}")
    }))
}
