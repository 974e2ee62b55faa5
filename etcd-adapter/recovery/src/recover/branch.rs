//! Groups the copies of a journal by their branches, and sets apart those that do not continue
//! (ADR 40). Pure.
//!
//! # When two copies have the same branch
//!
//! Positions prove nothing, because after a fork two branches have the same positions. The proof
//! comes from marks. A log has the last mark of each of its terms, an adapter that of each term
//! that it has read, and the archive that of its last entry.
//!
//! 1. One process draws the nonce of a term, and writes each position of that term once, after one
//!    prefix. So two copies with marks of the same term are equal up to the lower of the two
//!    positions ([`shared_end`]). This holds for uncommitted entries too, and needs no entry, so it
//!    outlasts a trim.
//! 2. A copy is therefore a prefix of another if the other has a mark that includes its last mark
//!    ([`Marked::is_in`]). A prefix of a prefix is a prefix, so one copy can vouch for another. But
//!    two copies that merely begin with the same prefix are not compared by that.
//! 3. Two copies whose marks give one position to two terms differ. If both know that position to
//!    be committed, that is a fork. Otherwise one may be a deposed leader's log.
//! 4. An adapter never applies a branch that contradicts its mark. So its store is a prefix of the
//!    branch of its marks, also if a crash has left the store behind them, or empty.
//!
//! Marks may also prove nothing: a snapshot has none, and two copies may have no term in common.
//! After a fork, such a copy is a branch of its own. Without a sign of a fork, the recovery goes
//! on, and the report names the copy ([`uncompared`]).
//!
//! The first rule fails if a leader's machine returns to a snapshot of its memory. So a difference
//! in entries or state hashes overrules equal marks, and so does the verdict of a working journal.
//!
//! # When two journals are branches
//!
//! A later generation continues an earlier one, unless that one went on beside it, as production
//! does beside a drill ([`crate::archive::branches`]).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use journal_client::JournalIdentity;
use proto::tool::TOOL;
use proto::{BranchMark, Position};

use super::plan::RecoveryOptions;
use super::survey::{CopyLocation, RecoverySurvey, SurveyedJournal, SurveyedTimeline};
use crate::archive::branches::went_on;
use crate::archive::moment::time;
use crate::blocked::{BlockedCause, RecoveryBlocked};

/// What one copy shows of its branch.
#[derive(Clone)]
struct Marked {
    location: CopyLocation,
    /// In ascending order.
    marks: Vec<BranchMark>,
    /// For a log, the position from which its entries may be a deposed leader's.
    committed: Option<Position>,
    /// For a state, the next position to apply.
    applied: Position,
    /// For a state that is right, its hash. Otherwise 0.
    hash: u128,
}

impl Marked {
    fn of(survey: &RecoverySurvey, location: &CopyLocation) -> Marked {
        let state = survey.summaries().find(|(other, _)| other == location);
        let state = state.map(|(_, summary)| summary);
        let log = survey.logs.iter().find(|log| log.location == *location);
        let archived = survey.archived().find(|it| it.location() == *location);
        let mut marks = Vec::new();
        let of_state = state.iter().flat_map(|it| &it.marks);
        let of_log = log.iter().flat_map(|it| &it.marks);
        // This also bounds and orders the marks, which come from the network.
        for mark in of_state
            .map(|it| BranchMark::from(*it))
            .chain(of_log.copied())
        {
            mark.add_to(&mut marks);
        }
        marks.extend(archived.and_then(|it| it.mark));
        Marked {
            location: location.clone(),
            marks,
            committed: log.map(|it| it.committed),
            applied: Position(state.map_or(0, |it| it.applied)),
            hash: state.filter(|it| !it.disagrees).map_or(0, |it| it.hash),
        }
    }

    /// Leaves out the entries that may never have been committed.
    fn without_uncommitted(mut self) -> Marked {
        if let Some(committed) = self.committed {
            self.marks.retain(|it| it.since < committed);
            let last = Position(committed.0.saturating_sub(1));
            for mark in &mut self.marks {
                mark.position = mark.position.min(last);
            }
        }
        self
    }

    fn last(&self) -> Option<Position> {
        self.marks.last().map(|it| it.position)
    }

    /// Whether this whole copy is a prefix of the branch that has these marks. A store that was
    /// just filled from a checkpoint is beyond its own marks, which then say nothing about it.
    fn is_in(&self, branch: &[BranchMark]) -> bool {
        self.marks.last().is_some_and(|last| {
            self.applied.0 <= last.position.0.saturating_add(1)
                && branch.iter().any(|it| it.includes(last))
        })
    }

    fn contradicts(&self, other: &Marked) -> bool {
        let contradicts = |own: &BranchMark| other.marks.iter().any(|it| it.contradicts(own));
        self.marks.iter().any(contradicts)
    }

    /// Whether neither copy can be a prefix of the other.
    fn differs_from(&self, other: &Marked, survey: &RecoverySurvey) -> bool {
        let was_found = |one: &Marked, other: &Marked| {
            let pair = (one.location.clone(), other.location.clone());
            survey.differing.contains(&pair)
        };
        let has_other_hash = self.applied == other.applied
            && self.hash != other.hash
            && self.hash.min(other.hash) != 0;
        has_other_hash
            || self.contradicts(other)
            || was_found(self, other)
            || was_found(other, self)
    }
}

/// The position below which the two branches are known to be equal.
fn shared_end(one: &[BranchMark], other: &[BranchMark]) -> Position {
    let ends = one.iter().filter_map(|own| {
        let same = other.iter().find(|it| it.has_term_of(own))?;
        Some(own.position.min(same.position).0.saturating_add(1))
    });
    Position(ends.max().unwrap_or(0))
}

/// The copies of one journal.
fn copies_of(survey: &RecoverySurvey, name: &str, journal: JournalIdentity) -> Vec<Marked> {
    let copies = survey.copies(name).into_iter();
    copies
        .filter(|(_, it)| it.identity == journal)
        .map(|(location, _)| Marked::of(survey, &location))
        .collect()
}

/// The committed parts of the copies of a journal that are not set apart, furthest first.
fn continuing(survey: &RecoverySurvey, journal: JournalIdentity) -> Vec<Marked> {
    let places = survey
        .ends(journal)
        .into_iter()
        .map(|(location, _)| location);
    let mut copies: Vec<Marked> = places
        .filter(|location| !survey.apart.contains_key(location))
        .map(|location| Marked::of(survey, &location).without_uncommitted())
        .collect();
    copies.sort_by_key(|it| Reverse(it.last()));
    copies
}

/// The position below which the marks of the continuing copies show the entries of this log to be
/// committed, although its node may not have known that.
pub fn confirmed_end(
    survey: &RecoverySurvey,
    journal: JournalIdentity,
    log: &CopyLocation,
) -> Position {
    let log = Marked::of(survey, log);
    let copies = continuing(survey, journal).into_iter();
    let ends = copies.map(|copy| shared_end(&copy.marks, &log.marks));
    ends.max().unwrap_or(Position::NONE)
}

/// The copies in the survey `now` whose marks neither contradict the source's branch nor belong to
/// it. `before` is the survey by which the source was chosen.
pub fn uncompared(
    [before, now]: [&RecoverySurvey; 2],
    journal: JournalIdentity,
    source: &CopyLocation,
) -> Vec<CopyLocation> {
    // After a fork, such copies are set apart.
    if now.chosen.is_some() {
        return Vec::new();
    }
    let source = Marked::of(before, source);
    let mut branch = source.marks.clone();
    let source = source.without_uncommitted();
    let mut uncompared = Vec::new();
    for copy in continuing(now, journal) {
        if copy.is_in(&branch) || source.is_in(&copy.marks) {
            branch.extend(copy.marks);
        } else if copy.location != source.location && !copy.marks.is_empty() {
            uncompared.push(copy.location);
        }
    }
    uncompared
}

/// Adds the forks that the records, ends, hashes and marks of the copies show.
pub fn mark_forks(survey: &mut RecoverySurvey, name: &str) {
    let mut forked = BTreeMap::new();
    for (location, it) in survey.summaries() {
        // Adapters that run on a journal compare their hashes themselves.
        let differs = survey
            .witnesses(it.journal())
            .take_while(|(other, _)| *other != location)
            .find(|(_, other)| {
                other.applied == it.applied
                    && other.hash != it.hash
                    && other.hash.min(it.hash) != 0
                    && !it.has_leader
            });
        if let Some(fork) = &it.fork {
            forked.insert(location.clone(), fork.clone());
        } else if let Some((other, _)) = differs.filter(|_| !it.disagrees) {
            forked.insert(
                location.clone(),
                format!("it differs from {other} at the same position"),
            );
        }
    }
    // The tail of a working journal was asked after the ends of these copies, and that of a closed
    // one is final.
    let closed = survey.closed().map(|log| &log.description);
    for journal in survey.serving.iter().chain(closed) {
        let id = journal.identity();
        let states = survey
            .witnesses(id)
            .map(|(location, it)| (location, Position(it.applied)));
        let logs = survey
            .logs_of(id)
            .filter(|log| !log.is_running)
            .map(|log| (log.location.clone(), log.committed));
        let archived = survey.archive_of(id).map(|it| (it.location(), it.end));
        // The entry that closes a journal lies at its tail.
        let limit = if journal.closed {
            journal.tail.next()
        } else {
            journal.tail
        };
        let ahead = states
            .chain(logs)
            .chain(archived)
            .filter(|(_, end)| *end > limit);
        forked.extend(ahead.map(|(location, _)| {
            (
                location,
                format!("it has more than the journal, which ends at {limit}"),
            )
        }));
    }
    survey.forked.extend(forked);
    let copies = survey.copies(name).into_iter();
    let journals: BTreeMap<_, _> = copies
        .map(|(_, it)| (it.identity.key, it.identity))
        .collect();
    for journal in journals.into_values() {
        mark_contradictions(survey, name, journal);
    }
}

/// Compares the committed marks of all copies of a journal with each other, because the branches
/// may never have met. Of two copies that contradict each other, the working journal's log stays
/// unmarked, or else the further copy.
fn mark_contradictions(survey: &mut RecoverySurvey, name: &str, journal: JournalIdentity) {
    let is_on_nodes = survey.is_on_nodes(journal);
    let is_journal = |copy: &Marked| {
        let mut running = survey.logs.iter().filter(|log| log.is_running);
        is_on_nodes && running.any(|log| log.location == copy.location)
    };
    let mut copies: Vec<Marked> = copies_of(survey, name, journal)
        .into_iter()
        .filter(|copy| !survey.forked.contains_key(&copy.location))
        .map(Marked::without_uncommitted)
        .collect();
    copies.sort_by_key(|copy| Reverse((is_journal(copy), copy.last())));
    let mut unmarked: Vec<Marked> = Vec::new();
    for copy in copies {
        let Some(other) = unmarked.iter().find(|it| it.contradicts(&copy)) else {
            unmarked.push(copy);
            continue;
        };
        let why = if is_on_nodes {
            "it differs from the journal".to_owned()
        } else {
            format!("it differs from {}", other.location)
        };
        survey.forked.insert(copy.location, why);
    }
}

/// Groups the copies of a journal, so that each group is one branch. A log counts with its
/// uncommitted entries, because it would continue with them.
fn branches(survey: &RecoverySurvey, name: &str, journal: JournalIdentity) -> Vec<Vec<Marked>> {
    let mut copies = copies_of(survey, name, journal);
    let is_forked = |copy: &Marked| survey.forked.contains_key(&copy.location);
    if !copies.iter().any(is_forked) {
        return vec![copies];
    }
    // A journal on the nodes was compared with every copy, so those that agree with it are one
    // branch.
    let mut agreeing = Vec::new();
    if survey.is_on_nodes(journal) {
        agreeing.extend(copies.extract_if(.., |copy| !is_forked(copy)));
    }
    // A copy can be a prefix only of one that comes before it in this order.
    copies.sort_by_key(|copy| Reverse(copy.last()));
    let mut branches: Vec<Vec<Marked>> = Vec::new();
    for copy in copies {
        match branches.iter().position(|it| is_prefix(&copy, it, survey)) {
            Some(number) => branches[number].push(copy),
            None => branches.push(vec![copy]),
        }
    }
    if !agreeing.is_empty() {
        branches.insert(0, agreeing);
    }
    branches
}

fn is_prefix(copy: &Marked, branch: &[Marked], survey: &RecoverySurvey) -> bool {
    branch.iter().any(|it| copy.is_in(&it.marks))
        && !branch.iter().any(|it| copy.differs_from(it, survey))
}

/// The copies of a journal that are not of the branch of `chosen`, each with the position below
/// which it is known to be of that branch all the same.
fn apart_from(
    survey: &RecoverySurvey,
    name: &str,
    journal: JournalIdentity,
    chosen: &CopyLocation,
) -> BTreeMap<CopyLocation, Position> {
    let (own, others): (Vec<_>, Vec<_>) = branches(survey, name, journal)
        .into_iter()
        .partition(|branch| branch.iter().any(|copy| copy.location == *chosen));
    let own = own.concat();
    let is_forked = |location: &CopyLocation| survey.forked.contains_key(location);
    let mut apart = BTreeMap::new();
    for copy in others.into_iter().flatten() {
        // A copy that ends before the fork belongs to both branches.
        let is_overruled =
            survey.is_on_nodes(journal) && is_forked(&copy.location) != is_forked(chosen);
        if is_overruled || !is_prefix(&copy, &own, survey) {
            let ends = own.iter().map(|it| shared_end(&it.marks, &copy.marks));
            let shared = ends.max().unwrap_or(Position::NONE);
            apart.insert(copy.location, shared);
        }
    }
    apart
}

/// How well a copy shows that this cluster has run on its journal.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// A drill writes to the same archive.
    Archived,
    /// An operator may have taken the disk of a drill's machine.
    Given,
    /// One of the cluster's servers has the copy.
    OnServer,
}

impl Evidence {
    fn of(location: &CopyLocation) -> Evidence {
        match location {
            CopyLocation::Archive(_) => Evidence::Archived,
            CopyLocation::Given(_) => Evidence::Given,
            CopyLocation::Log { .. } | CopyLocation::Adapter { .. } => Evidence::OnServer,
        }
    }

    /// The best evidence for any journal of the nodes that have this one.
    fn for_nodes(survey: &RecoverySurvey, name: &str, journal: &SurveyedJournal) -> Evidence {
        let copies = survey.copies(name).into_iter();
        let of_nodes = copies.filter(|(_, it)| it.cluster_id == journal.cluster_id);
        let best = of_nodes.map(|(location, _)| Evidence::of(&location)).max();
        best.unwrap_or(Evidence::Archived)
    }
}

/// Whether this copy of an earlier journal is a branch beside the `latest` one. That does not count
/// while the latest one works, because a recovery then has nothing to choose.
fn is_beside(
    survey: &RecoverySurvey,
    name: &str,
    copy: (&CopyLocation, &SurveyedJournal),
    latest: &SurveyedJournal,
) -> bool {
    let (location, journal) = copy;
    let serving = survey.serving.as_ref().map(|it| it.identity());
    if serving == Some(latest.identity) {
        return false;
    }
    // The archive has compared its own timelines.
    let is_archived = survey
        .archived()
        .any(|it| it.journal.identity == latest.identity);
    if matches!(location, CopyLocation::Archive(_)) && is_archived {
        return true;
    }
    // Nodes close their own journal when they replace it. A snapshot does not name its nodes.
    if journal.cluster_id.is_empty() || journal.cluster_id == latest.cluster_id {
        return false;
    }
    // This cluster may never have moved to the latest journal. That one may come from a drill
    // during the outage, and lack the writes that were not archived yet.
    if Evidence::of(location) > Evidence::for_nodes(survey, name, latest) {
        return true;
    }
    let has_nodes = |it: &SurveyedJournal| it.cluster_id == latest.cluster_id;
    let copies = survey.copies(name).into_iter().map(|(_, it)| it);
    let of_copies = copies.filter(has_nodes).map(|it| it.identity.generation);
    let archived = survey.archived().filter(|it| has_nodes(&it.journal));
    let of_archive = archived.flat_map(|it| it.generations.iter().copied());
    went_on(
        journal.identity.generation,
        survey.written_ms(location),
        of_copies.chain(of_archive),
    )
}

/// Says which branch is the original, if another one is known to be a restored copy.
fn which_is_which(survey: &RecoverySurvey, name: &str, latest: &SurveyedJournal) -> Option<String> {
    let is_on_no_server = Evidence::for_nodes(survey, name, latest) < Evidence::OnServer;
    let is_foreign =
        |it: &&SurveyedTimeline| it.journal.identity == latest.identity && is_on_no_server;
    let copy = survey.archived().find(|it| it.copied_ms.is_some());
    let copy = copy.or_else(|| survey.archived().find(is_foreign))?;
    let restored = &copy.journal;
    let is_original = |it: &SurveyedJournal| {
        // A snapshot does not name its nodes, and may come from the restored copy.
        let has_other_nodes = !it.cluster_id.is_empty() && it.cluster_id != restored.cluster_id;
        has_other_nodes && (restored.continues(it) || it.continues(restored))
    };
    let originals = survey.copies(name).into_iter();
    let originals = originals.filter(|(_, it)| is_original(it));
    let (original, _) = originals.max_by_key(|(location, _)| survey.written_ms(location))?;
    Some(format!(
        " The one in {} is a copy from {} UTC, as a drill makes. The original is in {original}.",
        copy.location(),
        time(copy.copied_ms.unwrap_or(restored.identity.generation)),
    ))
}

/// The journal that continues. After a fork, fails unless the operator has chosen, and sets
/// [`RecoverySurvey::chosen`] and [`RecoverySurvey::apart`].
pub fn choose(
    survey: &mut RecoverySurvey,
    options: &RecoveryOptions<'_>,
) -> Result<Option<SurveyedJournal>, RecoveryBlocked> {
    let name = options.name;
    let copies = survey.copies(options.name);
    let serving = survey.serving.as_ref().map(SurveyedJournal::of);
    // Not every copy knows what its journal replaces, and a snapshot does not know its cluster.
    let rank = |it: &&SurveyedJournal| {
        (
            it.identity.generation,
            it.replaces.len(),
            !it.cluster_id.is_empty(),
        )
    };
    let journals = || copies.iter().map(|(_, it)| it).chain(&serving);
    let Some(latest) = journals().max_by_key(rank) else {
        return Ok(None);
    };
    let contradicts = |(location, it): &&(CopyLocation, SurveyedJournal)| {
        if it.identity == latest.identity {
            return survey.forked.contains_key(location);
        }
        // An earlier generation that still works may have taken writes since the later one was
        // published. So may one that was closed just now, on the way to ending this fork.
        let has_worked = match &serving {
            Some(serving) => serving.identity == it.identity,
            None => {
                it.cluster_id != latest.cluster_id
                    && survey
                        .closed()
                        .any(|log| log.description.identity() == it.identity)
            }
        };
        !latest.continues(it) || has_worked || is_beside(survey, name, (location, it), latest)
    };
    let others: Vec<_> = copies.iter().filter(contradicts).collect();
    if others.is_empty() {
        return Ok(Some(latest.clone()));
    }
    let is_meant = |location: &CopyLocation| {
        options
            .continues
            .is_some_and(|text| location.is_named(text))
    };
    let mut meant: Vec<_> = copies
        .iter()
        .filter(|(location, _)| is_meant(location))
        .collect();
    // A member's name stands for its node if its adapter has no store to answer from.
    if meant.is_empty() && options.continues.is_some() {
        meant.extend(copies.iter().filter(|(location, _)| {
            matches!(location, CopyLocation::Log { address, .. } if survey.member_at(address) == options.continues)
        }));
    }
    let is_adapter = |(location, _): &&(CopyLocation, SurveyedJournal)| {
        matches!(location, CopyLocation::Adapter { .. })
    };
    let is_archive = |(location, _): &&&(CopyLocation, SurveyedJournal)| {
        matches!(location, CopyLocation::Archive(_))
    };
    let is_ambiguous = meant.iter().any(is_adapter) && !meant.iter().all(is_adapter)
        || meant.iter().filter(is_archive).count() > 1;
    // A node's name also fits its retired logs. The log that it runs on comes first, and wins a
    // tie.
    let chosen = meant
        .into_iter()
        .rev()
        .max_by_key(|(_, it)| it.identity.generation);
    let Some((chosen, known)) = chosen.filter(|_| !is_ambiguous) else {
        return Err(ask_for_choice(survey, options, latest, &others));
    };
    let old = journals()
        .filter(|it| it.identity == known.identity)
        .max_by_key(rank)
        .unwrap_or(known)
        .clone();
    let mut apart = apart_from(survey, name, old.identity, chosen);
    for (location, it) in copies.iter().filter(|(_, it)| it.identity != old.identity) {
        if !old.continues(it) || others.iter().any(|(other, _)| other == location) {
            apart.insert(location.clone(), Position::NONE);
        }
    }
    survey.chosen = Some(chosen.clone());
    survey.apart = apart;
    Ok(Some(old))
}

/// Lists the branches. `others` are the copies that contradict the `latest` journal.
fn ask_for_choice(
    survey: &RecoverySurvey,
    options: &RecoveryOptions<'_>,
    latest: &SurveyedJournal,
    others: &[&(CopyLocation, SurveyedJournal)],
) -> RecoveryBlocked {
    let name = options.name;
    let which = which_is_which(survey, name, latest).unwrap_or_default();
    let latest = latest.identity;
    let mut journals = vec![latest];
    for (_, it) in others {
        if !journals.contains(&it.identity) {
            journals.push(it.identity);
        }
    }
    let mut listed = Vec::new();
    for journal in journals {
        let with_reason = |Marked { location, .. }: &Marked| match survey.forked.get(location) {
            Some(why) => format!("{location}: {why}"),
            None if journal != latest => format!("{location}: it has another journal of this name"),
            None => location.to_string(),
        };
        for branch in branches(survey, name, journal) {
            let copies: Vec<String> = branch.iter().map(with_reason).collect();
            listed.extend((!copies.is_empty()).then(|| copies.join("; and in ")));
        }
    }
    if listed.len() == 1 {
        listed.insert(0, "no copy that answers".to_owned());
    }
    let unclear = options.continues.map(|text| {
        format!(" `{text}` does not name exactly one copy: use its address or its timeline.")
    });
    BlockedCause::Forked.because(format!(
        "`{name}` has two branches. One is in {}.{which} Wipe none of them. Name any copy of the branch that continues \
         with `{TOOL} recover --continue NAME`; the other is kept.{}",
        listed.join(". Another is in "),
        unclear.unwrap_or_default(),
    ))
}
