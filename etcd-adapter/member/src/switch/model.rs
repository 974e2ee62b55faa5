//! A model of three members that switch back and forth, under the real [`Rule`]. At any step a
//! member may crash, give up, or be reverted to stock etcd, and any entry may be lost, delayed or
//! repeated. After the way back, a member keeps the journal, and deletes it once etcd has served.

use std::collections::BTreeSet;

use super::rule::{Action, Done, Entry, Rule, Step, Terms, Verdict};
use crate::settings::Engine;

const MEMBERS: usize = 3;
const RUNS: u64 = 400;
const STEPS: usize = 600;

/// A defect that the model must find.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Defect {
    ChecksBeforeGuarding,
    UnguardsAtAStart,
    GoesOnAfterACrash,
    ReleasesAtTheCommit,
    ReleasesAfterACrash,
}

/// A member's directory, by its guard file.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Disk {
    Of(Engine),
    Undecided { attempt: u64, to: Engine },
}

#[derive(Clone, Copy, Debug)]
struct Member {
    disk: Disk,
    /// The number of switches that the directory's data has been through.
    era: usize,
    serves: bool,
    part: Option<(u64, Done)>,
    /// The member is between setting the guard file and saying `Checked`.
    is_checking: bool,
    /// The era of the journal that the way back has kept. It is on the member's disk.
    kept: Option<usize>,
    /// How many entries this member has read.
    read: usize,
}

struct World {
    defect: Option<Defect>,
    random: u64,
    members: [Member; MEMBERS],
    /// The rule after each entry.
    journal: Vec<Rule>,
    in_flight: Vec<Entry>,
    /// For each era, the number of acknowledged writes.
    writes: Vec<u64>,
    /// The eras in which a majority has served at the same time.
    served: BTreeSet<usize>,
    /// The eras whose journal is deleted.
    deleted: BTreeSet<usize>,
    /// What has happened, to show that the runs reach every situation.
    seen: BTreeSet<String>,
}

fn other(engine: Engine) -> Engine {
    if engine == Engine::Etcd {
        Engine::Journal
    } else {
        Engine::Etcd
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
        match self.below(200) {
            0..=1 => self.crash(node),
            2 => self.give_up(node),
            3..=69 if !self.in_flight.is_empty() => self.deliver(),
            70..=109 => self.members[node].read = self.journal.len() - 1,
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

    fn deliver(&mut self) {
        let which = self.below(self.in_flight.len());
        let entry = match self.below(30) {
            0 => return drop(self.in_flight.swap_remove(which)),
            1..=3 => self.in_flight[which].clone(),
            _ => self.in_flight.swap_remove(which),
        };
        let mut rule = self.journal.last().unwrap().clone();
        rule.apply(self.journal.len() as u64, entry);
        self.journal.push(rule);
    }

    fn say(&mut self, node: usize, attempt: u64, step: Step) {
        self.in_flight.push(Entry::Step {
            attempt,
            node: node as u64,
            step,
        });
    }

    /// The member is killed. It comes back as this program, or as stock etcd, which serves unless
    /// it meets a guard file.
    fn crash(&mut self, node: usize) {
        let is_reverted = self.below(2) == 0;
        let last = self.journal.len() - 1;
        let member = &mut self.members[node];
        let disk = member.disk;
        let done = member.part.map(|(_, done)| done);
        self.seen.insert(match disk {
            Disk::Of(engine) => format!("crash on {engine:?} after {done:?}"),
            Disk::Undecided { to, .. } => format!("crash guarded for {to:?} after {done:?}"),
        });
        if member.kept.is_some() {
            self.seen.insert("crash while the journal is kept".into());
        }
        if self.defect == Some(Defect::ReleasesAfterACrash) {
            self.deleted.extend(member.kept.take());
        }
        let goes_on = self.defect == Some(Defect::GoesOnAfterACrash);
        let part = member.part.filter(|_| goes_on);
        let serves = is_reverted && disk == Disk::Of(Engine::Etcd);
        *member = Member {
            part,
            serves,
            is_checking: false,
            read: last,
            ..*member
        };
        if let (Disk::Undecided { to, .. }, Some(Defect::UnguardsAtAStart)) = (disk, self.defect) {
            member.disk = Disk::Of(other(to));
        }
    }

    fn give_up(&mut self, node: usize) {
        self.members[node].is_checking = false;
        if let Some((attempt, _)) = self.members[node].part.take() {
            self.say(node, attempt, Step::Abort { why: String::new() });
        }
    }

    fn act(&mut self, node: usize) -> Result<(), &'static str> {
        let Member {
            disk,
            part,
            read,
            era,
            is_checking,
            ..
        } = self.members[node];
        let rule = self.journal[read].clone();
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
        let checked = Step::Checked { hash: "".into() };
        let action = if is_checking {
            Some(Action::Check)
        } else {
            attempt.next(node as u64, done)
        };
        let written = self.writes.get(era).copied().unwrap_or(0);
        let member = &mut self.members[node];
        match action {
            None => {}
            Some(Action::Stop) => {
                (member.serves, member.part) = (false, Some((id, Done::Stopped)));
                self.say(node, id, Step::Stopped { index: written });
            }
            Some(Action::Import) => {
                member.part = Some((id, Done::Imported));
                self.say(node, id, Step::Imported { journal: 1 });
            }
            Some(Action::Check) => {
                if is_checking {
                    member.part = Some((id, Done::Checked));
                }
                member.is_checking = !is_checking;
                if is_checking == (self.defect == Some(Defect::ChecksBeforeGuarding)) {
                    (member.disk, member.serves) = (guard_file, false);
                } else {
                    self.say(node, id, checked);
                }
            }
            Some(Action::End(verdict)) => {
                member.part = None;
                if verdict == Verdict::Committed && disk != guard_file {
                    return Err("an attempt has committed without a guard file");
                }
            }
        }
        Ok(())
    }

    /// A member that takes part in no attempt.
    fn act_alone(&mut self, node: usize, rule: &Rule) -> Result<(), &'static str> {
        let has_majority = self.has_majority();
        let member = &mut self.members[node];
        let engine = match member.disk {
            Disk::Of(engine) => engine,
            Disk::Undecided { attempt, to } => {
                let attempt = rule
                    .attempt(attempt)
                    .ok_or("the rule has forgotten a guarded member's attempt")?;
                match attempt.verdict {
                    None => self.say(node, attempt.id, Step::Abort { why: String::new() }),
                    Some(Verdict::Aborted(_)) => {
                        member.disk = Disk::Of(other(to));
                        self.seen.insert(format!("guard file for {to:?} removed"));
                    }
                    Some(Verdict::Committed) => {
                        if attempt.stopped[&attempt.importer().unwrap()] != self.writes[member.era]
                        {
                            return Err("an acknowledged write is lost");
                        }
                        member.kept = (to == Engine::Etcd).then_some(member.era);
                        if self.defect == Some(Defect::ReleasesAtTheCommit) {
                            self.deleted.extend(member.kept.take());
                        }
                        (member.disk, member.era) = (Disk::Of(to), member.era + 1);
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
        let terms = Terms {
            to: other(engine),
            nodes: (0..MEMBERS as u64)
                .map(|node| (node, String::new()))
                .collect(),
        };
        match rule.open() {
            Some(open) if open.terms == terms && !open.joined.contains(&(node as u64)) => {
                member.part = Some((open.id, Done::Joined));
                self.say(node, open.id, Step::Joined);
            }
            Some(open) => self.say(node, open.id, Step::Abort { why: String::new() }),
            None if rule.not_ready(&terms).contains(&(node as u64)) => {
                self.in_flight.push(Entry::Ready {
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
    let disk = Disk::Of(Engine::Etcd);
    let member = Member {
        disk,
        era: 0,
        serves: true,
        part: None,
        is_checking: false,
        kept: None,
        read: 0,
    };
    let mut seen = BTreeSet::new();
    for seed in 0..runs {
        let members = [member; MEMBERS];
        let journal = vec![Rule::default()];
        let in_flight = Default::default();
        let served = Default::default();
        let deleted = Default::default();
        let mut world = World {
            defect,
            random: seed,
            members,
            journal,
            in_flight,
            writes: vec![0],
            served,
            deleted,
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
        "crash on Etcd after Some(Imported)",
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
    ] {
        assert!(
            explore(Some(defect), 10 * RUNS).is_err(),
            "{defect:?} was not found"
        );
    }
}
