//! A model of three members that switch back and forth, under the real [`SwitchRuleState`]. At any
//! step a member may crash, give up, or be reverted to stock etcd, and any entry may be lost,
//! delayed or repeated. In a migration, the feeder's copy lags behind etcd, and its rounds may
//! arrive late. After the rollback, a member keeps the journal, and deletes it once etcd has
//! served. A member may also lose `ETCD_ENGINE` at a restart, while its `Ready` stays in the
//! journal.

use std::collections::{BTreeMap, BTreeSet};

use super::rule::{
    CompletedStep, FeedProgress, ImportBase, ImportedJournal, SwitchAction, SwitchAttempt,
    SwitchEntry, SwitchRuleState, SwitchStep, SwitchTerms, SwitchVerdict,
};
use crate::settings::ServingEngine;

const MEMBERS: usize = 3;
const RUNS: u64 = 200;
const STEPS: usize = 2000;
const FEEDER: usize = 0;
/// Why a member ends an attempt while its engine serves.
const IMPATIENT: &str = "impatient";
/// The rule only passes these values on.
const BASE: ImportBase = ImportBase {
    revision: 1,
    compact_revision: -1,
};
const IMPORT: ImportedJournal = ImportedJournal { journal: 1, sum: 0 };
const FED: FeedProgress = FeedProgress { tail: 1, sum: 0 };

/// A defect that the model must find.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Defect {
    ChecksBeforeGuarding,
    UnguardsAtAStart,
    GoesOnAfterACrash,
    ReleasesAtTheCommit,
    ReleasesAfterACrash,
    SealsTheFeedersFile,
    AcceptsALateRound,
    AbortsWhenImpatient,
    TakesAnOldReadyForConsent,
}

/// How far a member has got before it joins. Only the feeder is ever `Imported` or `Fed`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Warming {
    Begun,
    Imported,
    Warm,
    Fed,
}

/// A member's directory, by its guard file.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Disk {
    Of(ServingEngine),
    Undecided { attempt: u64, to: ServingEngine },
}

#[derive(Clone, Copy, Debug)]
struct Member {
    disk: Disk,
    /// The number of switches that the directory's data has been through.
    era: usize,
    serves: bool,
    /// `ETCD_ENGINE` names the other engine.
    is_asked: bool,
    warming: Option<(u64, Warming)>,
    part: Option<(u64, CompletedStep)>,
    /// The member is between setting the guard file and saying `Checked`.
    is_checking: bool,
    /// The era of the journal that the rollback has kept. It is on the member's disk.
    kept: Option<usize>,
    /// How many entries this member has read.
    read: usize,
}

struct World {
    defect: Option<Defect>,
    random: u64,
    members: [Member; MEMBERS],
    /// The rule after each entry.
    journal: Vec<SwitchRuleState>,
    in_flight: Vec<SwitchEntry>,
    /// For each attempt in a migration, the number of writes that its journal has.
    copies: BTreeMap<u64, u64>,
    /// Repeated appends of the feeder's last round, each with its attempt and its number of writes.
    late_rounds: Vec<(u64, u64)>,
    /// For each era, the number of acknowledged writes.
    writes: Vec<u64>,
    /// The eras in which a majority has served at the same time.
    served: BTreeSet<usize>,
    /// The eras whose journal is deleted.
    deleted: BTreeSet<usize>,
    /// What has happened, to show that the runs reach every situation.
    seen: BTreeSet<String>,
}

fn other(engine: ServingEngine) -> ServingEngine {
    if engine == ServingEngine::Etcd {
        ServingEngine::Journal
    } else {
        ServingEngine::Etcd
    }
}

impl World {
    fn below(&mut self, bound: usize) -> usize {
        self.random = self
            .random
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        (self.random >> 33) as usize % bound
    }

    fn step(&mut self) -> Result<(), &'static str> {
        let node = self.below(MEMBERS);
        match self.below(400) {
            0..=1 => self.crash(node),
            2..=3 => self.give_up(node),
            4..=5 => self.deliver_late_round(),
            6..=11 => self.members[node].is_asked = true,
            12..=139 if !self.in_flight.is_empty() => self.deliver()?,
            140..=239 => self.members[node].read = self.journal.len() - 1,
            _ => self.act(node)?,
        }
        let eras: BTreeSet<_> = self
            .members
            .iter()
            .filter(|member| member.serves)
            .map(|member| member.era)
            .collect();
        if eras.len() > 1 {
            return Err("two engines serve");
        }
        if self.has_majority() {
            self.served.extend(&eras);
        }
        if self
            .deleted
            .iter()
            .any(|era| !self.served.contains(&(era + 1)))
        {
            return Err("a journal is deleted before etcd has served");
        }
        for era in eras {
            self.writes.resize(self.writes.len().max(era + 1), 0);
            self.writes[era] += 1;
            if era + 1 < self.writes.len() {
                return Err("an engine serves after its successor");
            }
        }
        Ok(())
    }

    fn has_majority(&self) -> bool {
        2 * self.members.iter().filter(|member| member.serves).count() > MEMBERS
    }

    /// The feeder's producer has ended before it says `Fed`, so the round has no effect.
    fn deliver_late_round(&mut self) {
        if let Some((attempt, writes)) = self.late_rounds.pop()
            && self.defect == Some(Defect::AcceptsALateRound)
        {
            self.copies.insert(attempt, writes);
        }
    }

    fn deliver(&mut self) -> Result<(), &'static str> {
        let which = self.below(self.in_flight.len());
        let entry = match self.below(60) {
            0 => {
                self.in_flight.swap_remove(which);
                return Ok(());
            }
            1..=3 => self.in_flight[which].clone(),
            _ => self.in_flight.swap_remove(which),
        };
        let mut rule = self.journal.last().unwrap().clone();
        let stopping = rule.open().filter(|open| open.have_all_joined());
        let stopping = stopping.map(|open| open.id);
        if let SwitchEntry::Step {
            attempt,
            step: SwitchStep::Withdraw { .. },
            ..
        } = &entry
            && stopping == Some(*attempt)
        {
            self.seen.insert("a withdrawal after the last join".into());
        }
        rule.apply(self.journal.len() as u64, entry);
        let verdict = stopping.and_then(|id| rule.attempt(id)?.verdict.clone());
        if matches!(verdict, Some(SwitchVerdict::Aborted(why)) if why.contains(IMPATIENT)) {
            return Err("impatience has caused an outage");
        }
        self.journal.push(rule);
        Ok(())
    }

    fn say(&mut self, node: usize, attempt: u64, step: SwitchStep) {
        self.in_flight.push(SwitchEntry::Step {
            attempt,
            node: node as u64,
            step,
        });
    }

    /// The member is killed. It comes back as this program, or as stock etcd, which serves unless
    /// it meets a guard file.
    fn crash(&mut self, node: usize) {
        let is_reverted = self.below(2) == 0;
        let keeps_variable = self.below(4) > 0;
        let last = self.journal.len() - 1;
        let member = &mut self.members[node];
        let disk = member.disk;
        let done = member.part.map(|(_, done)| done);
        self.seen.insert(match disk {
            Disk::Of(engine) => format!("crash on {engine:?} after {done:?}"),
            Disk::Undecided { to, .. } => format!("crash guarded for {to:?} after {done:?}"),
        });
        if let Some((_, warming)) = member.warming {
            self.seen.insert(format!("crash while {warming:?}"));
        }
        if member.kept.is_some() {
            self.seen.insert("crash while the journal is kept".into());
        }
        if self.defect == Some(Defect::ReleasesAfterACrash) {
            self.deleted.extend(member.kept.take());
        }
        let goes_on = self.defect == Some(Defect::GoesOnAfterACrash);
        let part = member.part.filter(|_| goes_on);
        let serves = is_reverted && disk == Disk::Of(ServingEngine::Etcd);
        *member = Member {
            warming: None,
            part,
            serves,
            is_asked: keeps_variable || goes_on,
            is_checking: false,
            read: last,
            ..*member
        };
        if let (Disk::Undecided { to, .. }, Some(Defect::UnguardsAtAStart)) = (disk, self.defect) {
            member.disk = Disk::Of(other(to));
        }
    }

    fn give_up(&mut self, node: usize) {
        let member = &mut self.members[node];
        member.is_checking = false;
        let why = IMPATIENT.to_owned();
        let withdraw = if self.defect == Some(Defect::AbortsWhenImpatient) {
            SwitchStep::Abort { why }
        } else {
            SwitchStep::Withdraw { why }
        };
        match (member.warming.take(), member.part) {
            // A member that has joined goes on until it has read the outcome.
            (Some((attempt, _)), _) | (None, Some((attempt, CompletedStep::Joined))) => {
                self.say(node, attempt, withdraw);
            }
            (None, Some((attempt, _))) => {
                member.part = None;
                self.say(node, attempt, SwitchStep::Abort { why: String::new() });
            }
            (None, None) => {}
        }
    }

    /// A step while etcd serves.
    fn warm_up(&mut self, node: usize, attempt: &SwitchAttempt, warming: Warming) {
        let id = attempt.id;
        let is_feeder = node == FEEDER;
        let may_load = attempt.base.is_some() && attempt.import.is_some();
        let next = match warming {
            Warming::Begun if is_feeder && attempt.have_all_begun() => {
                self.say(node, id, SwitchStep::Base(BASE));
                self.say(node, id, SwitchStep::Imported(IMPORT));
                Warming::Imported
            }
            Warming::Begun | Warming::Imported if may_load => {
                self.say(node, id, SwitchStep::Warm);
                Warming::Warm
            }
            Warming::Warm if is_feeder && attempt.are_all_warm() => {
                let era = self.members[node].era;
                let writes = self.writes.get(era).copied().unwrap_or(0);
                self.copies.insert(id, writes);
                self.late_rounds.push((id, writes));
                self.say(node, id, SwitchStep::Fed(FED));
                Warming::Fed
            }
            Warming::Warm | Warming::Fed if attempt.fed.is_some() => return self.join(node, id),
            unchanged => unchanged,
        };
        self.members[node].warming = Some((id, next));
    }

    fn join(&mut self, node: usize, attempt: u64) {
        self.members[node].warming = None;
        self.members[node].part = Some((attempt, CompletedStep::Joined));
        self.say(node, attempt, SwitchStep::Joined);
    }

    fn act(&mut self, node: usize) -> Result<(), &'static str> {
        let Member {
            disk,
            warming,
            part,
            read,
            era,
            is_checking,
            ..
        } = self.members[node];
        let rule = self.journal[read].clone();
        if let Some((id, warming)) = warming {
            match rule.open().filter(|open| open.id == id) {
                Some(attempt) => self.warm_up(node, attempt, warming),
                None => self.members[node].warming = None,
            }
            return Ok(());
        }
        let Some((id, done)) = part else {
            return self.act_alone(node, &rule);
        };
        let Some(attempt) = rule.attempt(id) else {
            self.members[node].part = None;
            return Ok(());
        };
        let guard_file = Disk::Undecided {
            attempt: id,
            to: attempt.terms.to,
        };
        let checked = SwitchStep::Checked { hash: "".into() };
        let action = if is_checking {
            Some(SwitchAction::Check)
        } else {
            attempt.next(node as u64, done)
        };
        let written = self.writes.get(era).copied().unwrap_or(0);
        let member = &mut self.members[node];
        match action {
            None => {}
            Some(SwitchAction::Stop) if !member.is_asked => return Err("an engine stops unasked"),
            Some(SwitchAction::Stop) => {
                member.serves = false;
                member.part = Some((id, CompletedStep::Stopped));
                self.say(node, id, SwitchStep::Stopped { index: written });
            }
            Some(SwitchAction::Seal) => {
                member.part = Some((id, CompletedStep::Sealed));
                let is_wrong = self.defect == Some(Defect::SealsTheFeedersFile);
                let file = if is_wrong { FEEDER } else { node };
                self.copies.insert(id, attempt.stopped[&(file as u64)]);
                self.say(node, id, SwitchStep::Sealed(FED));
            }
            Some(SwitchAction::Check) => {
                if is_checking {
                    member.part = Some((id, CompletedStep::Checked));
                }
                member.is_checking = !is_checking;
                if is_checking == (self.defect == Some(Defect::ChecksBeforeGuarding)) {
                    member.disk = guard_file;
                    member.serves = false;
                } else {
                    self.say(node, id, checked);
                }
            }
            Some(SwitchAction::End(verdict)) => {
                member.part = None;
                if verdict == SwitchVerdict::Committed && disk != guard_file {
                    return Err("an attempt has committed without a guard file");
                }
            }
        }
        Ok(())
    }

    /// A member that takes part in no attempt.
    fn act_alone(&mut self, node: usize, rule: &SwitchRuleState) -> Result<(), &'static str> {
        let has_majority = self.has_majority();
        let member = &mut self.members[node];
        let engine = match member.disk {
            Disk::Of(engine) => engine,
            Disk::Undecided { attempt, to } => {
                let attempt = rule
                    .attempt(attempt)
                    .ok_or("the rule has forgotten a guarded member's attempt")?;
                match attempt.verdict {
                    None => self.say(node, attempt.id, SwitchStep::Abort { why: String::new() }),
                    Some(SwitchVerdict::Aborted(_)) => {
                        member.disk = Disk::Of(other(to));
                        self.seen.insert(format!("guard file for {to:?} removed"));
                    }
                    Some(SwitchVerdict::Committed) => {
                        let moved = match to {
                            ServingEngine::Journal => self.copies[&attempt.id],
                            ServingEngine::Etcd => attempt.stopped[&attempt.sealer().unwrap()],
                        };
                        if moved != self.writes[member.era] {
                            return Err("an acknowledged write is lost");
                        }
                        member.kept = (to == ServingEngine::Etcd).then_some(member.era);
                        if self.defect == Some(Defect::ReleasesAtTheCommit) {
                            self.deleted.extend(member.kept.take());
                        }
                        member.disk = Disk::Of(to);
                        member.era += 1;
                        self.seen.insert(format!("committed to {to:?}"));
                    }
                }
                return Ok(());
            }
        };
        if !std::mem::replace(&mut member.serves, true) {
            return Ok(());
        }
        if let Some(era) = member.kept {
            // Deleting the journal and forgetting it are two steps, so that a crash can come
            // between them.
            if has_majority && !self.deleted.insert(era) {
                member.kept = None;
                self.seen.insert("the journal is released".into());
            }
            return Ok(());
        }
        let terms = SwitchTerms {
            to: other(engine),
            nodes: (0..MEMBERS as u64)
                .map(|node| (node, String::new()))
                .collect(),
        };
        match rule.open() {
            None if !member.is_asked => {}
            Some(_)
                if !member.is_asked && self.defect != Some(Defect::TakesAnOldReadyForConsent) =>
            {
                self.seen.insert("an attempt after a lost variable".into());
            }
            Some(open) if open.terms == terms && !open.begun.contains(&(node as u64)) => {
                if terms.to == ServingEngine::Etcd {
                    self.join(node, open.id);
                } else {
                    member.warming = Some((open.id, Warming::Begun));
                    self.say(node, open.id, SwitchStep::Alive);
                }
            }
            Some(open) => self.say(node, open.id, SwitchStep::Abort { why: String::new() }),
            None if rule.not_ready(&terms).contains(&(node as u64)) => {
                self.in_flight.push(SwitchEntry::Ready {
                    node: node as u64,
                    terms,
                });
            }
            None => {}
        }
        Ok(())
    }
}

/// Returns the situations that the runs have reached.
fn explore(defect: Option<Defect>, runs: u64) -> Result<BTreeSet<String>, String> {
    let disk = Disk::Of(ServingEngine::Etcd);
    let member = Member {
        disk,
        era: 0,
        serves: true,
        is_asked: true,
        warming: None,
        part: None,
        is_checking: false,
        kept: None,
        read: 0,
    };
    let mut seen = BTreeSet::new();
    for seed in 0..runs {
        let mut world = World {
            defect,
            random: seed,
            members: [member; MEMBERS],
            journal: vec![SwitchRuleState::default()],
            in_flight: Default::default(),
            copies: BTreeMap::new(),
            late_rounds: Vec::new(),
            writes: vec![0],
            served: Default::default(),
            deleted: Default::default(),
            seen,
        };
        (0..STEPS)
            .try_for_each(|_| world.step())
            .map_err(|why| format!("seed {seed}: {why}"))?;
        seen = world.seen;
    }
    Ok(seen)
}

#[test]
fn at_most_one_engine_ever_accepts_writes() {
    let seen = explore(None, RUNS).unwrap();
    let others = [
        "an attempt after a lost variable",
        "crash while Begun",
        "crash while Imported",
        "crash while Warm",
        "crash while Fed",
        "a withdrawal after the last join",
        "crash on Etcd after Some(Sealed)",
        "crash while the journal is kept",
        "the journal is released",
    ];
    let mut expected = others.map(String::from).to_vec();
    for engine in ["Etcd", "Journal"] {
        expected.extend([
            format!("committed to {engine}"),
            format!("guard file for {engine} removed"),
        ]);
        let unguarded = ["None", "Some(Joined)", "Some(Stopped)"];
        expected.extend(unguarded.map(|done| format!("crash on {engine} after {done}")));
        let guarded = ["None", "Some(Stopped)", "Some(Checked)"];
        expected.extend(guarded.map(|done| format!("crash guarded for {engine} after {done}")));
    }
    expected.retain(|situation| !seen.contains(situation));
    assert_eq!(expected, [""; 0], "these situations were never reached");
}

#[test]
fn the_model_finds_each_planted_defect() {
    use Defect::*;
    for defect in [
        ChecksBeforeGuarding,
        UnguardsAtAStart,
        GoesOnAfterACrash,
        ReleasesAtTheCommit,
        ReleasesAfterACrash,
        SealsTheFeedersFile,
        AcceptsALateRound,
        AbortsWhenImpatient,
        TakesAnOldReadyForConsent,
    ] {
        assert!(
            explore(Some(defect), 10 * RUNS).is_err(),
            "{defect:?} was not found"
        );
    }
}
