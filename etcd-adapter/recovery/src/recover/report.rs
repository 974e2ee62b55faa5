//! The report of a rebuild: where each copy ends, and what is lost. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use etcd_replica::summary::Summary;
use journal_client::JournalIdentity;
use proto::Position;

use super::plan::Source;
use super::survey::{Place, Survey};
use crate::archive::moment::time;

const NOTHING_LOST: &str = "Verdict: no known adapter acknowledged more.";

/// What was learned by reading a source.
#[derive(Debug, Clone)]
pub struct Chosen {
    pub source: Source,
    /// The source has every committed entry below this position. Only for a log, this may be below its end.
    pub verified: Position,
    /// The time of its state, in milliseconds since 1970.
    pub time_ms: u64,
    /// The adapters that are members in its state, by name, each with its address.
    pub known: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub old: JournalIdentity,
    /// The journal that is about to be published.
    pub new: JournalIdentity,
    pub source: Place,
    pub end: Position,
    /// The rebuilt journal holds every acknowledged entry below this position.
    pub verified: Position,
    pub time_ms: u64,
    /// The adapters that may have acknowledged writes from `verified` on.
    pub unheard: Vec<String>,
    pub verdict: Verdict,
    /// One line about each copy.
    pub notes: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// All adapters that are members in the source have answered, and none has served further.
    NothingLost,
    /// Some adapters are unheard, or no adapter is known at all.
    MayBeLost,
    /// The journal is known to have reached `to`, which is beyond the source.
    Lost { to: Position },
}

/// Whether this text of a report says that writes are lost, or may be.
pub fn is_lossy(text: &str) -> bool {
    !text.lines().any(|line| line == NOTHING_LOST)
}

impl Report {
    /// `before` is the survey by which the source was chosen, and `now` the latest. Both count, because an adapter may
    /// have died or come back meanwhile. `skipped` has the reasons why other sources were not used.
    pub fn new(
        old: JournalIdentity,
        chosen: &Chosen,
        [before, now]: [&Survey; 2],
        skipped: &BTreeMap<Place, String>,
    ) -> Report {
        let Chosen { source: Source { place, end }, verified, time_ms, known } = chosen.clone();
        let all = before.summaries().chain(now.summaries()).map(|(_, it)| it);
        let summaries: Vec<&Summary> = all.filter(|it| it.journal() == old).collect();
        let served = |it: &Summary| Position(it.served.unwrap_or(0).max(it.applied));
        // An adapter that disagrees was not compared with the source, so its positions prove nothing about a log.
        let is_clear = |it: &Summary| it.served.is_some() && !it.disagrees;
        let is_heard = |name: &String| {
            let its = || summaries.iter().filter(|it| it.name == *name);
            its().any(|it| is_clear(it)) && its().all(|it| served(it) <= verified)
        };
        let mut names: BTreeSet<String> = known.into_keys().chain(summaries.iter().map(|it| it.name.clone())).collect();
        // An adapter that the operator has named may have started after the end of the source.
        let never_answered = |address: &String| !matches!(before.adapters.get(address), Some(Ok(_)));
        let named = now.silent().into_iter().filter(|(_, it)| now.named.contains(it) && never_answered(it));
        names.extend(named.map(|(name, _)| name));
        let unheard: Vec<String> = names.into_iter().filter(|name| !is_heard(name)).collect();

        let logs = || now.logs.iter().filter(|log| log.description.identity() == old);
        let archived = now.archived().filter(|it| it.journal.identity == old);
        let reached = summaries.iter().map(|it| served(it)).chain(logs().map(|log| log.committed));
        let verdict = match reached.chain(archived.map(|it| it.end)).max() {
            Some(to) if to > end => Verdict::Lost { to },
            _ if unheard.is_empty() && !summaries.is_empty() => Verdict::NothingLost,
            _ => Verdict::MayBeLost,
        };

        let mut notes = Vec::new();
        for log in logs() {
            let (place, tail, term) = (&log.place, log.description.tail, log.description.term);
            notes.push(format!("{place} ends at {tail} in term {term}, and is committed up to {}", log.committed));
        }
        for (place, it) in before.summaries().chain(now.summaries()).collect::<BTreeMap<_, _>>() {
            let served = it.served.map_or("an unknown position".into(), |served| served.to_string());
            notes.push(if it.journal() == old {
                let doubt = if it.disagrees { ", but its state may be wrong" } else { "" };
                format!("{place} ends at {}, and has served up to {served}{doubt}", it.applied)
            } else {
                format!("{place} holds an earlier journal")
            });
        }
        notes.extend(now.silent().iter().map(|(name, address)| format!("the adapter {name} ({address}) is silent")));
        let silent_nodes = now.nodes.nodes.iter().filter(|(_, answer)| answer.is_err());
        notes.extend(silent_nodes.map(|(address, _)| format!("the node at {address} is silent, and may have a log")));
        notes.extend(archived.map(|it| format!("the archive ends at {}", it.end)));
        notes.extend(now.archive.as_ref().err().map(|why| format!("the archive cannot be read: {why}")));
        let unusable = skipped.iter().chain(now.damaged.iter().map(|(place, why)| (place, why)));
        notes.extend(unusable.map(|(place, why)| format!("{place} is skipped: {why}")));
        let others: BTreeSet<&str> = logs().flat_map(|log| &log.others).map(String::as_str).collect();
        notes.extend(others.iter().map(|name| format!("the journal `{name}` is not rebuilt by this run")));
        Report { old, new: old, source: place, end, verified, time_ms, unheard, verdict, notes }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { source, end, verified, unheard, .. } = self;
        // A state has no time if all its adapters had stopped.
        let when = if self.time_ms == 0 { "time unknown".into() } else { format!("{} UTC", time(self.time_ms)) };
        writeln!(f, "Rebuild of {} UTC from {source}, up to position {end} ({when}):", time(self.new.generation))?;
        self.notes.iter().try_for_each(|note| writeln!(f, "- {note}"))?;
        let through = if unheard.is_empty() { "any adapter".into() } else { unheard.join(", ") };
        let may = format!("writes through {through} from position {verified} ({when}) on may be lost");
        match self.verdict {
            Verdict::NothingLost => f.write_str(NOTHING_LOST),
            Verdict::MayBeLost => write!(f, "Verdict: {may}."),
            Verdict::Lost { to } => write!(f, "Verdict: the positions {end} to {to} are lost, and {may}."),
        }
    }
}
