//! Runs the checks, the rules, the catalogue and the membership reconciler against a model of the
//! machines.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proto::JournalId;
use proto::peer::NodeHealth;

use super::*;
use crate::state::{
    CheckpointCatalogueRecord, CommandOutcome, GroupMembershipView, GroupState, JournalRecord,
    MemberRecord, MemberStep, RegisteredCheckpoint, next_step,
};

const DEFAULT: Duration = Duration::from_secs(30);

/// A machine keeps its name and address. A new disk gives it a new node id.
struct Machine {
    member: GroupMember,
    zone: String,
    node: u64,
    runs: bool,
    ready: bool,
    checkpoints_held: Vec<u64>,
}

/// The catalogue's leader, which all running machines can reach, and one Raft group.
struct World {
    machines: Vec<Machine>,
    catalogue: Catalogue,
    group: GroupMembershipView,
    checks: FailureDetector,
    now: Instant,
    position: u64,
    voters: usize,
    /// The first word and the time of each step.
    steps: Vec<(String, Instant)>,
}

impl World {
    /// A machine for each letter of `zones`, with `-` for no zone. The first `voters` vote. All
    /// have run for a window.
    fn new(zones: &str, voters: usize, replace_after: Duration) -> World {
        let machine = |(node, zone): (u64, char)| Machine {
            member: GroupMember::standalone(format!("n{node}"), format!("h{node}:1")),
            zone: zone.to_string().replace('-', ""),
            node,
            runs: true,
            ready: true,
            checkpoints_held: Vec::new(),
        };
        let machines: Vec<Machine> = (0..).zip(zones.chars()).map(machine).collect();
        let record = |it: &Machine| {
            (
                it.node,
                MemberRecord::new(it.member.clone(), it.node < voters as u64),
            )
        };
        let mut world = World {
            catalogue: Catalogue {
                members: machines.iter().map(record).collect(),
                ..Catalogue::default()
            },
            group: GroupMembershipView {
                configs: vec![(0..voters as u64).collect()],
                is_committed: true,
                ..GroupMembershipView::default()
            },
            machines,
            checks: FailureDetector::new(replace_after),
            now: Instant::now(),
            position: 100,
            voters,
            steps: Vec::new(),
        };
        world.run(2 * replace_after.as_secs());
        world
    }

    fn apply(&mut self, command: &ControlCommand) {
        self.position += 1;
        let mut state = GroupState::Catalogue(std::mem::take(&mut self.catalogue));
        let outcome = state.apply(self.position, command);
        assert!(
            !matches!(outcome, CommandOutcome::Refused(_)),
            "{command:?}: {outcome:?}"
        );
        let GroupState::Catalogue(catalogue) = state else {
            unreachable!("made as a catalogue")
        };
        self.catalogue = catalogue;
    }

    fn wipe(&mut self, machine: usize) {
        self.position += 1;
        self.machines[machine].node = self.position;
    }

    fn run(&mut self, seconds: u64) {
        (0..2 * seconds).for_each(|_| self.tick());
    }

    /// Runs until the next step is recorded, and returns its first word and the seconds that have
    /// passed.
    fn next(&mut self) -> (String, u64) {
        let begun = self.now;
        let steps = self.steps.len();
        while self.steps.len() == steps {
            assert!(
                self.now - begun < Duration::from_secs(7200),
                "no step: {:?}",
                self.catalogue
            );
            self.tick();
        }
        (self.steps[steps].0.clone(), (self.now - begun).as_secs())
    }

    fn tick(&mut self) {
        self.now += INTERVAL;
        self.reconcile();
        let mut answers = ProbeAnswers::new();
        for Machine {
            member,
            zone,
            node,
            ready,
            checkpoints_held,
            ..
        } in self.machines.iter().filter(|it| it.runs)
        {
            answers.insert(member.clone(), *node);
            if self.group.nodes.contains_key(node) {
                let zone = zone.clone();
                let checkpoints_held = checkpoints_held.clone();
                let health = NodeHealth {
                    serves: *ready,
                    zone,
                    checkpoints_held,
                    ..NodeHealth::default()
                };
                self.checks.on_report(*node, &health, self.now);
            }
        }
        self.checks.check(&self.catalogue, self.now);
        let Some(command) = decide(&self.catalogue, &self.checks, &answers, self.now, 0) else {
            return;
        };
        let majority_before = self.zone_with_majority();
        self.apply(&command);
        let ControlCommand::AutomaticChange { change, step, .. } = command else {
            return;
        };
        self.steps
            .push((step.text.split(':').next().unwrap().to_owned(), self.now));

        let members = || self.catalogue.members.values();
        assert_eq!(members().filter(|it| it.voter).count(), self.voters);
        assert!(
            [None, majority_before].contains(&self.zone_with_majority()),
            "{change:?}: {:?}",
            self.catalogue
        );
        for machine in &self.machines {
            assert!(
                (1..=2).contains(&members().filter(|it| it.member == machine.member).count()),
                "{change:?}"
            );
            assert_ne!(
                change,
                MemberChange::Remove { node: machine.node },
                "its disk still exists"
            );
        }
    }

    fn reconcile(&mut self) {
        self.group.caught_up = self
            .machines
            .iter()
            .filter(|it| it.runs && it.ready)
            .map(|it| it.node)
            .collect();
        loop {
            self.catalogue.system.configs = self.group.configs.clone();
            match next_step(&self.catalogue, JournalId::SYSTEM, &self.group) {
                MemberStep::WaitFor(_) | MemberStep::WaitForCommit => return,
                MemberStep::Done => break,
                step => self.group.apply_step(&step),
            }
        }
        if let Some(change_id) = self.catalogue.change.as_ref().map(|change| change.id) {
            self.apply(&ControlCommand::ChangeReconciled {
                change_id,
                group_id: 0,
            });
        }
    }

    fn zone_with_majority(&self) -> Option<String> {
        let zones = || {
            self.catalogue
                .members
                .values()
                .filter(|it| it.voter)
                .map(|it| &it.zone)
        };
        zones()
            .find(|zone| {
                !zone.is_empty() && 2 * zones().filter(|it| it == zone).count() > self.voters
            })
            .cloned()
    }

    /// The machines whose present node votes in the Raft group.
    fn voting(&self) -> Vec<usize> {
        (0..self.machines.len())
            .filter(|it| self.group.configs[0].contains(&self.machines[*it].node))
            .collect()
    }

    fn words(&self) -> Vec<&str> {
        self.steps.iter().map(|(word, _)| word.as_str()).collect()
    }

    /// Checks that every machine is one member, and that no change is pending.
    fn assert_whole(&self) {
        let nodes: BTreeMap<u64, GroupMember> = self
            .machines
            .iter()
            .map(|it| (it.node, it.member.clone()))
            .collect();
        assert_eq!(
            (&self.group.nodes, &self.catalogue.change),
            (&nodes, &None),
            "{:?}",
            self.words()
        );
        assert_eq!(self.voting().len(), self.voters);
    }
}

#[test]
fn a_killed_voter_is_exchanged_and_returns_as_a_spare() {
    let mut world = World::new("----", 3, DEFAULT);
    world.machines[1].runs = false;
    assert_eq!(world.next(), ("exchange".into(), 32));
    world.run(600);
    world.machines[1].runs = true;
    world.run(600);
    assert_eq!(
        (world.voting(), world.words()),
        (vec![0, 2, 3], vec!["exchange"])
    );
    world.assert_whole();
}

#[test]
fn short_outages_cause_no_step_but_a_crash_loop_does() {
    let mut world = World::new("----", 3, DEFAULT);
    let mut cycle = |down, up| {
        for _ in 0..10 {
            world.machines[1].runs = false;
            world.run(down);
            world.machines[1].runs = true;
            world.run(up);
        }
        world.steps.len()
    };
    assert_eq!((cycle(25, 60), cycle(10, 2)), (0, 1));
}

#[test]
fn a_rolling_reboot_admits_and_removes_no_node() {
    for zones in ["---", "----", "abca"] {
        let mut world = World::new(zones, 3, DEFAULT);
        for machine in 0..zones.len() {
            world.machines[machine].runs = false;
            world.run(120);
            world.machines[machine].runs = true;
            world.run(5);
        }
        world.run(600);
        assert!(
            world.words().iter().all(|word| *word == "exchange")
                && world.steps.len() <= zones.len()
        );
        world.assert_whole();
    }
}

#[test]
fn steps_need_a_ready_majority_and_silence_a_fit_one() {
    let mut world = World::new("-----", 3, DEFAULT);
    (world.machines[0].ready, world.machines[1].ready) = (false, false);
    world.wipe(4);
    world.run(600);
    assert_eq!(world.words(), [""; 0]);
    world.machines[1].ready = true;
    assert_eq!(
        [(); 3].map(|()| world.next()),
        [
            ("admit".into(), 0),
            ("remove".into(), 0),
            ("exchange".into(), 54)
        ]
    );
}

#[test]
fn a_leader_that_restarts_or_pauses_accuses_no_member() {
    let mut world = World::new("----", 3, DEFAULT);
    world.now += Duration::from_secs(3600);
    world.checks.check(&world.catalogue, world.now);
    world.run(600);
    assert_eq!(world.words(), [""; 0]);
    world.machines[1].runs = false;
    world.checks = FailureDetector::new(DEFAULT);
    assert_eq!(world.next(), ("exchange".into(), 55));
}

#[test]
fn no_zone_gains_a_majority() {
    // The zones, the number of voters, the machine that fails, and the spare that gets its vote.
    let table = [
        ("abca", 3, 1, None),
        ("abcad", 3, 1, Some(4)),
        ("abcdb", 3, 1, Some(4)),
        ("aaca", 3, 0, Some(3)),
        ("aacc", 3, 0, None),
        ("aaaa", 3, 0, Some(3)),
        ("a--a", 3, 1, None),
        ("aabbcc", 5, 0, Some(5)),
        ("aabbcb", 5, 0, None),
    ];
    for (zones, voters, failing, spare) in table {
        let mut world = World::new(zones, voters, DEFAULT);
        world.machines[failing].runs = false;
        world.run(300);
        assert_eq!(
            world.voting().into_iter().find(|it| *it >= voters),
            spare,
            "{zones}"
        );
    }
}

#[test]
fn a_spare_needs_the_newest_checkpoint_and_no_quarantine() {
    let mut world = World::new("-----", 3, DEFAULT);
    let registered = Some(RegisteredCheckpoint {
        position: 1,
        end: 2,
        bytes: 3,
        hash: [0; 16],
        time_ms: 0,
    });
    let checkpoint = |registered| {
        let checkpoint = Some(CheckpointCatalogueRecord {
            bytes_max: 9,
            begun_ms: 0,
            registered,
        });
        JournalRecord {
            parent: 5,
            checkpoint,
            ..JournalRecord::default()
        }
    };
    let journals = [
        JournalRecord::default(),
        checkpoint(registered),
        checkpoint(registered),
        checkpoint(None),
    ];
    world.catalogue.journals = (5..).zip(journals).collect();
    world
        .machines
        .iter_mut()
        .for_each(|machine| machine.checkpoints_held = vec![7]);
    world.machines[4].checkpoints_held = vec![6];
    world.apply(&ControlCommand::Quarantine { node: 3 });
    world.machines[1].runs = false;
    world.run(300);
    assert_eq!(world.words(), [""; 0]);
    world.machines[4].checkpoints_held.push(7);
    world.next();
    assert_eq!(
        world.catalogue.change.unwrap().what,
        MemberChange::Exchange { old: 1, new: 4 }
    );
}

#[test]
fn a_wiped_voter_is_taken_in_however_long_it_catches_up() {
    let mut world = World::new("abc", 3, DEFAULT);
    world.wipe(1);
    world.machines[1].ready = false;
    assert_eq!(world.next(), ("admit".into(), 2));
    world.run(600);
    world.machines[1].ready = true;
    assert_eq!(world.next(), ("exchange".into(), 0));
    world.run(600);
    assert_eq!(world.words(), ["admit", "exchange", "remove"]);
    world.assert_whole();
}

/// No voter is fit here: the leader has just started, and so have the successors.
#[test]
fn successors_vote_at_once_one_after_the_other() {
    for zones in ["abc", "abca"] {
        let mut world = World::new(zones, 3, DEFAULT);
        world.checks = FailureDetector::new(DEFAULT);
        for machine in 0..3 {
            world.wipe(machine);
            world.run(5);
            assert_eq!(world.voting(), [0, 1, 2]);
        }
        world.assert_whole();
    }
}

#[test]
fn a_volume_may_return_after_any_step() {
    for steps in 0..=3 {
        let mut world = World::new("abc", 3, DEFAULT);
        world.wipe(1);
        (0..steps).for_each(|_| drop(world.next()));
        world.machines[1].node = 1;
        world.run(600);
        world.assert_whole();
    }
}

#[test]
fn an_exchange_whose_spare_dies_is_displaced() {
    let interrupted = |zones| {
        let mut world = World::new(zones, 3, DEFAULT);
        world.machines[1].runs = false;
        world.next();
        world.machines[3].runs = false;
        world.run(300);
        world
    };
    assert_eq!(interrupted("-----").voting(), [0, 2, 4], "by another spare");

    let mut world = interrupted("----");
    assert!(world.catalogue.change.is_some());
    world.machines[1].runs = true;
    world.run(300);
    assert_eq!(
        (world.voting(), &world.catalogue.change),
        (vec![0, 1, 2], &None),
        "by the old voter"
    );

    let mut world = interrupted("----");
    world.wipe(3);
    world.machines[3].runs = true;
    world.run(300);
    assert_eq!(
        (world.voting(), &world.catalogue.change),
        (vec![0, 2, 3], &None),
        "by the spare's successor"
    );

    let mut world = interrupted("----");
    world.machines[1].runs = true;
    world.wipe(2);
    world.run(300);
    assert_eq!(
        (world.voting(), &world.catalogue.change),
        (vec![0, 1, 2], &None),
        "though another voter is wiped"
    );
}

#[test]
fn admissions_of_one_name_back_off_up_to_sixty_windows() {
    const WINDOW: u64 = 12;
    let mut world = World::new("---", 3, Duration::from_secs(WINDOW / 2));
    let admit = |world: &mut World| {
        let begun = world.now;
        world.wipe(1);
        while world.next().0 != "admit" {}
        (world.now - begun).as_secs() / WINDOW
    };
    assert_eq!(
        [(); 9].map(|()| admit(&mut world)),
        [0, 1, 2, 4, 8, 16, 32, 60, 60]
    );
    world.run(120 * WINDOW);
    world.assert_whole();
    assert_eq!(
        [(); 2].map(|()| admit(&mut world)),
        [0, 1],
        "the backoff ends after a quiet time"
    );
}

#[test]
fn a_node_of_another_name_is_not_admitted() {
    let mut world = World::new("---", 3, DEFAULT);
    world.wipe(1);
    world.machines[1].member.name = "other".into();
    world.run(600);
    assert_eq!(world.words(), [""; 0]);
}

#[test]
fn a_managed_node_is_never_touched() {
    // The managed node is the voter that is wiped, or the only spare.
    for (managed, expected) in [(1, &[][..]), (3, &["admit", "exchange", "remove"][..])] {
        let mut world = World::new("----", 3, DEFAULT);
        let member = &mut world.machines[managed].member;
        member.kind = proto::NodeKind::Managed;
        world
            .catalogue
            .members
            .get_mut(&(managed as u64))
            .unwrap()
            .member = member.clone();
        world.wipe(1);
        world.run(600);
        assert_eq!(world.words(), expected);
        assert!(!world.voting().contains(&3));
    }
}

#[test]
fn a_change_of_an_operator_blocks_all_steps() {
    let mut world = World::new("-----", 3, DEFAULT);
    (world.machines[1].runs, world.machines[3].runs) = (false, false);
    let member = world.machines[3].member.clone();
    world.apply(&ControlCommand::ChangeMembers(MemberChange::Replace {
        old: 1,
        new: 3,
        member,
    }));
    world.run(600);
    assert_eq!(world.words(), [""; 0]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// `World::tick` checks the invariants at each step. Disks are lost only while a majority of
    /// the voters keeps its own.
    #[test]
    fn any_faults_of_a_minority_heal_and_the_steps_end(
        (zones, voters) in prop_oneof![("[-abc]{3,5}", Just(3)), ("[-abc]{5,7}", Just(5))],
        faults in prop::collection::vec((0..7usize, 0..5u8, 0..12u64), 1..30),
    ) {
        let mut world = World::new(&zones, voters, Duration::from_secs(2));
        for (machine, fault, seconds) in faults {
            let machine = machine % zones.len();
            let others = world.machines.iter().filter(|it| it.member != world.machines[machine].member);
            let kept = others.filter(|it| world.catalogue.members.get(&it.node).is_some_and(|it| it.voter)).count();
            match fault {
                0 => world.machines[machine].runs = false,
                1 => world.machines[machine].ready = false,
                2 if 2 * kept > voters => world.wipe(machine),
                _ => (world.machines[machine].runs, world.machines[machine].ready) = (true, true),
            }
            world.run(seconds);
        }
        world.machines.iter_mut().for_each(|it| (it.runs, it.ready) = (true, true));
        // The longest backoff is 240 s here.
        for _ in 0..30 {
            if world.machines.iter().any(|it| !world.catalogue.members.contains_key(&it.node)) {
                world.run(10);
            }
        }
        world.run(30);
        world.assert_whole();
        prop_assert!(world.steps.last().is_none_or(|(_, at)| world.now - *at > Duration::from_secs(10)));
    }
}
