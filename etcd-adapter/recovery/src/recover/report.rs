//! The report of a recovery: where each copy ends, and what is lost. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use etcd_replica::summary::StoreSummary;
use journal_client::{JournalDescription, JournalIdentity};
use proto::Position;
use proto::tool::JOURNAL_TOOL;

use super::branch::uncompared;
use super::plan::RecoverySource;
use super::survey::{CopyLocation, RecoverySurvey, main_of};
use crate::archive::moment::time;
use crate::archive::store::ArchivedRecoveryReport;

/// The journal in which members agree on a switch. It holds no client's data, and needs no recovery.
pub const SWITCH_JOURNAL: &str = "switch";

/// What was learned by reading a source.
#[derive(Debug, Clone)]
pub struct ChosenSource {
    pub source: RecoverySource,
    /// The source has every committed entry below this position. Only for a log, this may be below
    /// its end.
    pub verified: Position,
    /// The time of its state, in milliseconds since 1970.
    pub time_ms: u64,
    /// The adapters that are members in its state, by name, each with its address.
    pub known: BTreeMap<String, String>,
    /// The names of those that are stopped in its state.
    pub departed: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryReport {
    pub old: JournalIdentity,
    /// The journal that is about to be published.
    pub new: JournalIdentity,
    pub source: CopyLocation,
    pub end: Position,
    /// The new journal holds every acknowledged entry below this position.
    pub verified: Position,
    pub time_ms: u64,
    /// The adapters that may have acknowledged writes from `verified` on.
    pub unheard: Vec<String>,
    /// What the branch that continues loses.
    pub verdict: LossVerdict,
    /// Whether the operator has chosen this branch, so that another does not continue.
    pub is_forked: bool,
    /// The positions at which the other branches of the old journal have entries of their own.
    /// They begin at 0 if the position of the fork is not known.
    pub dropped: Option<Range<Position>>,
    /// The copies that may hold another branch, because their marks prove nothing.
    pub uncompared: Vec<CopyLocation>,
    /// One line about each copy.
    pub notes: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossVerdict {
    /// All adapters that are members in the source have answered, and none has served further.
    NothingLost,
    /// Some adapters are unheard, or no adapter is known at all.
    MayBeLost,
    /// The journal is known to have reached `to`, which is beyond the source.
    Lost { to: Position },
}

impl RecoveryReport {
    /// `before` is the survey by which the source was chosen, and `now` the latest. An adapter
    /// counts as heard only if it answers now, because the old majority may have returned to it
    /// meanwhile. `skipped` has the reasons why other sources were not used.
    pub fn new(
        old: JournalIdentity,
        chosen: &ChosenSource,
        [before, now]: [&RecoverySurvey; 2],
        skipped: &BTreeMap<CopyLocation, String>,
    ) -> RecoveryReport {
        let ChosenSource {
            source: RecoverySource { location, end, .. },
            verified,
            time_ms,
            known,
            ..
        } = chosen.clone();
        let all = before
            .summaries()
            .chain(now.summaries())
            .filter(|(location, _)| !now.apart.contains_key(location));
        let summaries: Vec<&StoreSummary> = all
            .map(|(_, it)| it)
            .filter(|it| it.journal() == old)
            .collect();
        let served = |it: &StoreSummary| Position(it.served.unwrap_or(0).max(it.applied));
        // An adapter that disagrees was not compared with the source, so its positions prove
        // nothing about a log.
        let is_heard = |name: &String| {
            now.witnesses(old)
                .any(|(_, it)| it.name == *name && it.served.is_some())
                && summaries
                    .iter()
                    .filter(|it| it.name == *name)
                    .all(|it| served(it) <= verified)
        };
        let mut names: BTreeSet<String> = known
            .into_keys()
            .chain(summaries.iter().map(|it| it.name.clone()))
            .collect();
        names.remove("");
        let has_answers = !names.is_empty() && !summaries.is_empty();
        // An adapter that the operator has named may have started after the end of the source.
        let never_answered =
            |address: &String| !matches!(before.adapters.get(address), Some(Ok(_)));
        let named = now
            .silent()
            .into_iter()
            .filter(|(_, it)| now.named.contains(it) && never_answered(it));
        names.extend(named.map(|(name, _)| name));
        let unheard: Vec<String> = names.into_iter().filter(|name| !is_heard(name)).collect();

        let reached = summaries
            .iter()
            .map(|it| served(it))
            .chain(now.logs_of(old).map(|log| log.committed));
        let verdict = match reached.chain(now.archive_of(old).map(|it| it.end)).max() {
            Some(to) if to > end => LossVerdict::Lost { to },
            _ if unheard.is_empty() && has_answers => LossVerdict::NothingLost,
            _ => LossVerdict::MayBeLost,
        };
        let mut notes = listing(now, Some(old), skipped);
        let mut dropped: Option<Range<Position>> = None;
        for (other, to) in now.ends(old) {
            let Some(&from) = now.apart.get(&other).filter(|from| **from < to) else {
                continue;
            };
            let all = dropped.unwrap_or(from..to);
            dropped = Some(all.start.min(from)..all.end.max(to));
            if from == Position::NONE && to > end {
                notes.push(format!(
                    "{other} ends later, and shares no known term with the chosen branch: if it has that branch \
                     all the same, --continue that copy"
                ));
            }
        }
        let others: BTreeSet<&str> = now
            .logs_of(old)
            .flat_map(|log| {
                // The main journal and its kinds have recoveries of their own in the same command.
                let main = main_of(&log.description.name);
                log.others.iter().filter(move |it| main_of(it) != main)
            })
            .map(String::as_str)
            .filter(|name| *name != SWITCH_JOURNAL || !now.has_members())
            .collect();
        let stays = |name: &&str| {
            format!(
                "the journal `{name}` is not part of this recovery: if adapters use it, run this command with \
                 --journal {name}, and otherwise see `{JOURNAL_TOOL} restore`"
            )
        };
        notes.extend(others.iter().map(stays));
        RecoveryReport {
            old,
            new: old,
            uncompared: uncompared([before, now], old, &location),
            source: location,
            end,
            verified,
            time_ms,
            unheard,
            verdict,
            is_forked: now.chosen.is_some(),
            dropped,
            notes,
        }
    }

    /// Whether writes are lost, or may be.
    pub fn is_lossy(&self) -> bool {
        self.is_forked || self.verdict != LossVerdict::NothingLost
    }

    /// The form in which an archive keeps the report.
    pub fn record(&self) -> ArchivedRecoveryReport {
        let lines = self.to_string().lines().map(str::to_owned).collect();
        ArchivedRecoveryReport {
            is_lossy: self.is_lossy(),
            lines,
        }
    }

    /// The last line of the report.
    pub fn loss(&self) -> String {
        let RecoveryReport {
            end,
            verified,
            unheard,
            ..
        } = self;
        let through = if unheard.is_empty() {
            "any adapter".into()
        } else {
            unheard.join(", ")
        };
        let may = format!(
            "writes through {through} from position {verified} ({}) on may be lost",
            when(self.time_ms)
        );
        let lost = match self.verdict {
            LossVerdict::NothingLost => "no known adapter acknowledged more".to_owned(),
            LossVerdict::MayBeLost => may,
            LossVerdict::Lost { to } => format!("the positions {end} to {to} are lost, and {may}"),
        };
        let mut line = if self.is_forked {
            let positions = match &self.dropped {
                None => String::new(),
                Some(it) if it.start == Position::NONE => format!(" (below position {})", it.end),
                Some(it) => format!(" (at the positions {} to {})", it.start, it.end),
            };
            format!(
                "Verdict: the writes of the other branch are not continued{positions}. Its copies are kept. In the \
                 chosen branch, {lost}."
            )
        } else {
            format!("Verdict: {lost}.")
        };
        for location in &self.uncompared {
            line += &format!(
                " But {location} cannot be compared with the source, and may hold other writes if nodes have returned \
                 to old images."
            );
        }
        line
    }
}

/// A state has no time if all its adapters had stopped.
fn when(time_ms: u64) -> String {
    if time_ms == 0 {
        "time unknown".into()
    } else {
        format!("{} UTC", time(time_ms))
    }
}

/// One line about each copy, and about each machine that may have one. `journal` is the one that
/// continues.
pub fn listing(
    survey: &RecoverySurvey,
    journal: Option<JournalIdentity>,
    skipped: &BTreeMap<CopyLocation, String>,
) -> Vec<String> {
    let line = |location: &CopyLocation, of: JournalIdentity, end: String| {
        let mut line = format!("{location} ends at position {end}");
        if journal != Some(of) {
            let since = if of.generation == 0 {
                "the first".into()
            } else {
                format!("from {}", when(of.generation))
            };
            line += &format!(", in the journal {:016x} (generation: {since})", of.key);
        }
        if survey.apart.contains_key(location)
            || survey.chosen.is_none() && survey.forked.contains_key(location)
        {
            line += ", and holds another branch";
        }
        line
    };
    let mut lines = Vec::new();
    for (location, it) in survey.summaries() {
        let mut end = format!("{} ({})", it.applied, when(it.time_ms));
        end.extend(
            it.served
                .filter(|served| *served > it.applied)
                .map(|to| format!(", but has served up to {to}")),
        );
        end.extend(it.disagrees.then_some(", with a state that may be wrong"));
        lines.push(line(&location, it.journal(), end));
    }
    for log in &survey.logs {
        let JournalDescription { tail, term, .. } = log.description;
        let mut end = format!("{tail} in term {term}, committed up to {}", log.committed);
        if log.is_retired
            && let CopyLocation::Log { directory, .. } = &log.location
        {
            end += &format!(", in retired/{directory}");
        }
        lines.push(line(&log.location, log.description.identity(), end));
    }
    for it in survey.archived() {
        let end = format!("{} ({})", it.end, when(it.time_ms()));
        lines.push(line(&it.location(), it.journal.identity, end));
    }
    let state = |name: &str, address: &str| {
        if survey.nodes.is_gone(name, address) {
            "given up"
        } else {
            "silent"
        }
    };
    for (name, address) in survey.silent() {
        let state = if survey.has_left(&name, &address) {
            "stopped"
        } else {
            state(&name, &address)
        };
        lines.push(format!(
            "the adapter {name} ({address}) is {state}, and may have a copy"
        ));
    }
    for (address, journal) in &survey.other_adapters {
        lines.push(format!(
            "the adapter at {address} is left out, because it belongs to the journal `{journal}`"
        ));
    }
    let silent_nodes = survey
        .nodes
        .nodes
        .iter()
        .filter(|(_, answer)| answer.is_err());
    lines.extend(
        silent_nodes
            .map(|(address, _)| format!("the node at {address} is silent, and may have a copy")),
    );
    lines.extend(
        survey
            .archive
            .as_ref()
            .err()
            .map(|why| format!("the archive cannot be read: {why}")),
    );
    let unusable = skipped
        .iter()
        .chain(survey.damaged.iter().map(|(location, why)| (location, why)));
    lines.extend(unusable.map(|(location, why)| format!("{location} is skipped: {why}")));
    lines
}

impl fmt::Display for RecoveryReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RecoveryReport { source, end, .. } = self;
        let made = time(self.new.generation);
        writeln!(
            f,
            "Recovery of {made} UTC from {source}, up to position {end} ({}):",
            when(self.time_ms)
        )?;
        self.notes
            .iter()
            .try_for_each(|note| writeln!(f, "- {note}"))?;
        f.write_str(&self.loss())
    }
}
