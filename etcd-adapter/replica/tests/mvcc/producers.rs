//! Producers are idempotent: a command takes effect at most once, even if streams break, entries
//! are delayed or sent again, or the adapter gives up and starts a new producer.

use std::collections::{BTreeMap, HashSet, VecDeque};

use bytes::Bytes;
use etcd_state::command::*;
use etcd_state::mvcc::*;
use proto::Position;

struct NoValues;

impl ValueReader for NoValues {
    fn values(&self, places: &[VersionId]) -> Result<Vec<Bytes>, ValueLost> {
        Err(ValueLost {
            at: places[0],
            why: "nothing here compares values".to_owned(),
        })
    }
}

fn hello(name: &str, nonce: u64, replaces: Position) -> EntryBody {
    let url = format!("http://{name}:2380");
    EntryBody::hello(Hello {
        name: name.to_owned(),
        peer_urls: vec![url],
        client_urls: vec![],
        nonce,
        replaces,
        level: 1,
        node: None,
    })
}

pub fn entry(producer: Position, seq: u64, commands: Vec<Command>) -> EntryBody {
    EntryBody {
        producer,
        seq,
        status_report: None,
        commands,
        callers: vec![],
    }
}

fn put(key: u8) -> Command {
    Command::Put(Put {
        key: vec![b'k', key].into(),
        ..Put::default()
    })
}

pub fn run(state: &mut MvccState, body: &EntryBody) -> ApplyResult {
    let position = state.applied();
    apply(state, position, body, &NoValues).unwrap()
}

pub fn only(applied: ApplyResult) -> Result<CommandAnswer, CommandRefusal> {
    assert_eq!(
        (applied.outcome, applied.replies.len()),
        (EntryOutcome::Taken, 1)
    );
    applied.replies.into_iter().next().unwrap().result
}

/// Number of times that a command took effect.
fn effects(state: &MvccState, key: u8) -> i64 {
    state
        .index()
        .latest(&[b'k', key])
        .map_or(0, |version| version.version)
}

// --- every interleaving -------------------------------------------------------------------------

const COMMANDS: u8 = 2;
const BREAKS_MAX: u8 = 2;
const HELLOS_MAX: u64 = 3;

/// One adapter with some commands to propose, its streams to the journal, and the journal.
#[derive(Clone)]
struct World {
    state: MvccState,
    /// The journal, reduced to the entries that concern this adapter.
    journal: Vec<EntryBody>,
    /// The entries in flight on each stream, in order. Only the last stream is open. The adapter
    /// has given up the others, but the network may still deliver their entries.
    streams: Vec<VecDeque<EntryBody>>,
    adapter: Adapter,
    breaks: u8,
}

/// What the adapter knows. It learns the outcome of its entries only by reading the journal.
#[derive(Clone, Debug)]
struct Adapter {
    read: MvccState,
    read_to: usize,
    /// The adapter's current producer, once it has seen its `Hello` applied.
    producer: Option<Position>,
    nonce: u64,
    next_seq: u64,
    /// Entries that the adapter has sent but has not yet seen applied. It must send them again
    /// after the stream breaks.
    unresolved: Vec<EntryBody>,
    waiting: Vec<u8>,
    answered: Vec<u8>,
}

impl World {
    fn begin() -> World {
        let read = MvccState::new(1);
        let adapter = Adapter {
            read: read.clone(),
            read_to: 0,
            producer: None,
            nonce: 1,
            next_seq: 1,
            unresolved: vec![],
            waiting: (0..COMMANDS).collect(),
            answered: vec![],
        };
        let mut world = World {
            state: read,
            journal: vec![],
            streams: vec![VecDeque::new()],
            adapter,
            breaks: 0,
        };
        world.send(hello("one", 1, Position::NONE));
        world
    }

    fn send(&mut self, body: EntryBody) {
        self.streams.last_mut().unwrap().push_back(body);
    }

    fn key(&self) -> String {
        let adapter = (
            &self.adapter.read_to,
            &self.adapter.producer,
            &self.adapter.unresolved,
            &self.adapter.waiting,
        );
        format!(
            "{:?}{:?}{adapter:?}{}{}",
            self.journal, self.streams, self.breaks, self.adapter.nonce
        )
    }

    /// All states that one step can lead to.
    fn steps(&self) -> Vec<World> {
        let mut worlds = Vec::new();
        let mut step = |change: &dyn Fn(&mut World)| {
            let mut world = self.clone();
            change(&mut world);
            worlds.push(world);
        };
        for i in 0..self.streams.len() {
            if !self.streams[i].is_empty() {
                // The next entry reaches the journal. On a broken stream it may also be lost.
                step(&|world| world.deliver(i));
                if i + 1 < self.streams.len() {
                    step(&|world| drop(world.streams[i].pop_front()));
                }
            }
        }
        if self.adapter.read_to < self.journal.len() {
            step(&|world| world.read_one());
        }
        if self.adapter.producer.is_some() && !self.adapter.waiting.is_empty() {
            step(&|world| world.send_next());
        }
        if self.breaks < BREAKS_MAX {
            step(&|world| world.break_stream());
            if self.adapter.nonce < HELLOS_MAX {
                step(&|world| world.give_up());
            }
        }
        worlds
    }

    fn deliver(&mut self, stream: usize) {
        let body = self.streams[stream].pop_front().unwrap();
        run(&mut self.state, &body);
        self.journal.push(body);
    }

    fn send_next(&mut self) {
        let command = self.adapter.waiting.remove(0);
        let body = entry(
            self.adapter.producer.unwrap(),
            self.adapter.next_seq,
            vec![put(command)],
        );
        self.adapter.next_seq += 1;
        self.adapter.unresolved.push(body.clone());
        self.send(body);
    }

    /// The stream breaks. The unresolved entries are sent again unchanged, in order.
    fn break_stream(&mut self) {
        self.breaks += 1;
        self.streams.push(VecDeque::new());
        if self.adapter.producer.is_none() {
            self.send(self.adapter.hello());
        }
        for body in self.adapter.unresolved.clone() {
            self.send(body);
        }
    }

    /// The adapter writes a new `Hello`. Once the `Hello` is applied, the old producer's entries
    /// that are still in flight can no longer take effect.
    fn give_up(&mut self) {
        self.breaks += 1;
        self.adapter.nonce += 1;
        self.adapter.producer = None;
        self.streams.push(VecDeque::new());
        self.send(self.adapter.hello());
    }

    fn read_one(&mut self) {
        let body = &self.journal[self.adapter.read_to];
        self.adapter.read_to += 1;
        let applied = run(&mut self.adapter.read, body);
        self.adapter.note(body, &applied);
    }
}

impl Adapter {
    fn hello(&self) -> EntryBody {
        let current = self
            .read
            .member_named("one")
            .and_then(|member| member.producer);
        hello("one", self.nonce, current.unwrap_or(Position::NONE))
    }

    fn note(&mut self, body: &EntryBody, applied: &ApplyResult) {
        if applied.outcome != EntryOutcome::Taken {
            return;
        }
        match &body.commands[0] {
            Command::Hello(hello)
                if applied.replies[0].result.is_ok() && hello.nonce == self.nonce =>
            {
                self.producer = Some(applied.position);
                self.next_seq = 1;
                // This `Hello` has ended the old producer, so that producer's unresolved entries
                // can never be applied. The new producer can therefore send their commands again.
                for lost in std::mem::take(&mut self.unresolved).iter().rev() {
                    let Command::Put(put) = &lost.commands[0] else {
                        panic!("only puts are sent")
                    };
                    self.waiting.insert(0, put.key[1]);
                }
            }
            Command::Put(put) => {
                assert!(!self.answered.contains(&put.key[1]), "answered twice");
                self.answered.push(put.key[1]);
                self.unresolved.retain(|other| other != body);
            }
            _ => {}
        }
    }
}

/// Explores all interleavings of two commands and two faults. In a fault, either the stream breaks,
/// or the adapter gives up its producer and starts a new one. Entries may be delayed for any time,
/// and those on a broken stream may be lost.
#[test]
fn no_interleaving_applies_a_command_twice_or_out_of_order() {
    let mut seen = HashSet::new();
    let mut worlds = vec![World::begin()];
    let mut ended = 0;
    let mut effective = BTreeMap::new();
    while let Some(world) = worlds.pop() {
        for command in 0..COMMANDS {
            let effects = effects(&world.state, command);
            assert!(
                effects <= 1,
                "a command took effect {effects} times: {:#?}",
                world.journal
            );
            let answered = world.adapter.answered.contains(&command);
            assert!(
                !answered || effects == 1,
                "an answered command has no effect: {:#?}",
                world.journal
            );
        }
        assert!(
            effects(&world.state, 0) >= effects(&world.state, 1),
            "out of order: {:#?}",
            world.journal
        );
        let next = world.steps();
        if next.is_empty() {
            ended += 1;
            *effective.entry(world.adapter.answered.len()).or_insert(0) += 1;
        }
        worlds.extend(next.into_iter().filter(|world| seen.insert(world.key())));
    }
    // The exploration must not be trivial, and some of its final states must have every command
    // applied.
    assert!(
        seen.len() > 1000 && ended > 10,
        "{} worlds, {ended} ends",
        seen.len()
    );
    assert!(
        effective.contains_key(&(COMMANDS as usize)),
        "{effective:?}"
    );
}

// --- the rules one by one -----------------------------------------------------------------------

#[test]
fn only_the_next_entry_of_a_live_producer_is_taken() {
    let mut state = MvccState::new(1);
    run(&mut state, &hello("one", 1, Position::NONE));
    let producer = Position(1);
    let outcome = |state: &mut MvccState, seq| {
        run(state, &entry(producer, seq, vec![put(seq as u8)])).outcome
    };
    assert_eq!(
        outcome(&mut state, 2),
        EntryOutcome::Skipped(EntrySkipReason::Early { expected: 1 })
    );
    assert_eq!(outcome(&mut state, 1), EntryOutcome::Taken);
    assert_eq!(
        outcome(&mut state, 1),
        EntryOutcome::Skipped(EntrySkipReason::Repeated)
    );
    assert_eq!(outcome(&mut state, 2), EntryOutcome::Taken);
    assert_eq!(
        run(&mut state, &entry(Position(9), 1, vec![])).outcome,
        EntryOutcome::Skipped(EntrySkipReason::NotLive)
    );
    assert_eq!(
        run(&mut state, &entry(Position::NONE, 0, vec![put(1)])).outcome,
        EntryOutcome::Skipped(EntrySkipReason::Misplaced)
    );
    assert_eq!((effects(&state, 1), effects(&state, 2)), (1, 1));
}

#[test]
fn a_skipped_entry_changes_only_the_applied_position() {
    let mut state = MvccState::new(1);
    run(&mut state, &hello("one", 1, Position::NONE));
    let before = state.hash();
    let skipped = run(&mut state, &entry(Position(1), 5, vec![put(1)]));
    assert_eq!(
        (skipped.hash, skipped.changes.len(), skipped.replies.len()),
        (before, 0, 0)
    );
    assert_eq!(state.applied(), Position(3));
}

#[test]
fn a_hello_is_a_compare_and_set_that_ends_its_predecessor() {
    let mut state = MvccState::new(1);
    let first = only(run(&mut state, &hello("one", 1, Position::NONE))).unwrap();
    assert_eq!(
        only(run(&mut state, &hello("one", 2, Position::NONE))),
        Err(CommandRefusal::HelloOutdated)
    );
    assert_eq!(
        only(run(&mut state, &hello("one", 2, Position(9)))),
        Err(CommandRefusal::HelloOutdated)
    );
    let second = only(run(&mut state, &hello("one", 3, Position(1)))).unwrap();
    assert_eq!(first, second, "the member stays the same");
    assert_eq!(
        run(&mut state, &entry(Position(1), 1, vec![put(1)])).outcome,
        EntryOutcome::Skipped(EntrySkipReason::NotLive)
    );
    assert_eq!(
        run(&mut state, &entry(Position(4), 1, vec![put(1)])).outcome,
        EntryOutcome::Taken
    );
}

/// A delayed copy of a `Hello` must not start a producer again after that producer has ended. The
/// copy is recognized by its nonce.
#[test]
fn a_hello_with_a_used_nonce_is_refused() {
    let mut state = MvccState::new(1);
    run(&mut state, &hello("one", 1, Position::NONE));
    run(&mut state, &hello("two", 2, Position::NONE));
    let gone = Command::Gone {
        producer: Position(1),
        last_entry: Position(1),
    };
    assert_eq!(
        only(run(&mut state, &entry(Position(2), 1, vec![gone]))),
        Ok(CommandAnswer::Gone { gone: true })
    );
    assert_eq!(
        only(run(&mut state, &hello("one", 1, Position::NONE))),
        Err(CommandRefusal::HelloOutdated)
    );
    assert!(only(run(&mut state, &hello("one", 3, Position::NONE))).is_ok());
}

#[test]
fn gone_has_no_effect_if_the_producer_wrote_a_later_entry() {
    let mut state = MvccState::new(1);
    run(&mut state, &hello("one", 1, Position::NONE));
    run(&mut state, &hello("two", 2, Position::NONE));
    run(&mut state, &entry(Position(1), 1, vec![]));
    let gone = |last| Command::Gone {
        producer: Position(1),
        last_entry: Position(last),
    };
    assert_eq!(
        only(run(&mut state, &entry(Position(2), 1, vec![gone(1)]))),
        Ok(CommandAnswer::Gone { gone: false })
    );
    assert_eq!(
        only(run(&mut state, &entry(Position(2), 2, vec![gone(3)]))),
        Ok(CommandAnswer::Gone { gone: true })
    );
    assert_eq!(
        state.producers().keys().copied().collect::<Vec<_>>(),
        [Position(2)]
    );
}

/// `Gone` normally takes effect only if `last_entry` is the position of the producer's last entry.
/// A producer that ends itself is exempt, because a stopping process does not know which of its
/// entries is applied last.
#[test]
fn cl_1_a_producer_ends_itself_and_its_member_stays_in_the_list() {
    let mut state = MvccState::new(1);
    run(&mut state, &hello("one", 1, Position::NONE));
    run(&mut state, &entry(Position(1), 1, vec![put(1)]));
    let gone = Command::Gone {
        producer: Position(1),
        last_entry: Position::NONE,
    };
    let ended = run(&mut state, &entry(Position(1), 2, vec![gone]));
    assert_eq!(ended.ended, [Position(1)]);
    let members: Vec<_> = state
        .members()
        .map(|member| (&member.name[..], member.producer))
        .collect();
    assert_eq!(members, [("one", None)]);
    assert!(
        only(run(&mut state, &hello("one", 2, Position::NONE))).is_ok(),
        "its name is free"
    );
}

#[test]
fn at_most_a_hundred_past_members_are_remembered() {
    let mut state = MvccState::new(1);
    for number in 0..250 {
        let producer = run(
            &mut state,
            &hello(&format!("pod-{number}"), number, Position::NONE),
        )
        .position;
        let gone = Command::Gone {
            producer,
            last_entry: Position::NONE,
        };
        run(&mut state, &entry(producer, 1, vec![gone]));
        assert!(state.members().count() <= 101);
    }
    assert!(state.member_named("pod-249").is_some());
}

#[test]
fn only_a_stopped_adapter_is_forgotten_and_it_may_return() {
    let mut state = MvccState::new(1);
    run(&mut state, &hello("one", 1, Position::NONE));
    let two = run(&mut state, &hello("two", 2, Position::NONE)).position;
    let id = state.member_named("two").unwrap().id;
    let forget = |seq| entry(Position(1), seq, vec![Command::MemberForget { id }]);
    run(&mut state, &forget(1));
    assert!(state.member(id).is_some(), "it still runs");
    let gone = Command::Gone {
        producer: two,
        last_entry: Position::NONE,
    };
    run(&mut state, &entry(two, 1, vec![gone]));
    assert_eq!(state.common_level(), None);
    run(&mut state, &forget(2));
    assert!(state.member(id).is_none());
    assert!(state.common_level().is_some());
    assert_eq!(
        only(run(&mut state, &hello("two", 3, Position::NONE))),
        Ok(CommandAnswer::Hello { member: id })
    );
}

#[test]
fn a_hello_beside_other_commands_is_refused() {
    let mut state = MvccState::new(1);
    let mut both = hello("one", 1, Position::NONE);
    both.commands.push(put(1));
    assert_eq!(
        run(&mut state, &both).outcome,
        EntryOutcome::Skipped(EntrySkipReason::Misplaced)
    );
    run(&mut state, &hello("one", 1, Position::NONE));
    let inner = hello("two", 2, Position::NONE).commands;
    assert_eq!(
        only(run(&mut state, &entry(Position(2), 1, inner))),
        Err(CommandRefusal::Misplaced)
    );
}

#[test]
fn apply_reports_the_producers_that_an_entry_ended() {
    let mut state = MvccState::new(1);
    let first = run(&mut state, &hello("a", 1, Position::NONE)).position;
    let written = run(&mut state, &entry(first, 1, vec![put(1)]));
    assert!(written.ended.is_empty());
    let second = run(&mut state, &hello("a", 2, first));
    assert_eq!(second.ended, [first]);
    let producer = second.position;
    let last_entry = second.position;
    let gone = run(
        &mut state,
        &entry(
            producer,
            1,
            vec![Command::Gone {
                producer,
                last_entry,
            }],
        ),
    );
    assert_eq!(gone.ended, [producer]);
    let third = run(&mut state, &hello("a", 3, Position::NONE)).position;
    let id = state.member_named("a").unwrap().id;
    assert_eq!(
        run(
            &mut state,
            &entry(third, 1, vec![Command::MemberRemove { id, node: None }])
        )
        .ended,
        [third]
    );
}

// --- members ------------------------------------------------------------------------------------

fn status_report(ready: bool, level: u32) -> JournaledStatusReport {
    JournaledStatusReport {
        applied: Position(1),
        hash: 0,
        revision: 1,
        time_ms: 0,
        flushed: Position(1),
        level,
        ready,
        listens: false,
    }
}

#[test]
fn an_added_member_outlives_its_process() {
    let mut state = MvccState::new(1);
    run(&mut state, &hello("one", 1, Position::NONE));
    let one = |seq, command| entry(Position(1), seq, vec![command]);
    let peer_urls = vec!["http://two:2380".to_owned()];
    let add = Command::MemberAdd {
        peer_urls,
        learner: true,
        learners_max: 1,
    };
    let Ok(CommandAnswer::Members {
        added: Some(added),
        members,
    }) = only(run(&mut state, &one(1, add.clone())))
    else {
        panic!("not added")
    };
    assert_eq!(
        (members.len(), &added.name[..], added.learner),
        (2, "", true)
    );
    assert_eq!(
        only(run(&mut state, &one(2, add))),
        Err(CommandRefusal::PeerUrlsExist)
    );
    let third = Command::MemberAdd {
        peer_urls: vec!["http://3".to_owned()],
        learner: true,
        learners_max: 1,
    };
    assert_eq!(
        only(run(&mut state, &one(3, third))),
        Err(CommandRefusal::TooManyLearners)
    );

    let promote = Command::MemberPromote { id: added.id };
    assert_eq!(
        only(run(&mut state, &one(4, promote.clone()))),
        Err(CommandRefusal::LearnerNotReady)
    );
    let two = state.applied();
    assert_eq!(
        only(run(&mut state, &hello("two", 2, Position::NONE))),
        Ok(CommandAnswer::Hello { member: added.id })
    );
    assert_eq!(
        only(run(&mut state, &one(5, promote.clone()))),
        Err(CommandRefusal::LearnerNotReady)
    );
    let mut ready = entry(two, 1, vec![]);
    ready.status_report = Some(status_report(true, 1));
    run(&mut state, &ready);
    assert!(only(run(&mut state, &one(6, promote.clone()))).is_ok());
    assert_eq!(
        only(run(&mut state, &one(7, promote))),
        Err(CommandRefusal::NotLearner)
    );

    let last_entry = state.producer(two).unwrap().last_entry;
    run(
        &mut state,
        &one(
            8,
            Command::Gone {
                producer: two,
                last_entry,
            },
        ),
    );
    let member = state.member(added.id).unwrap();
    assert_eq!(
        (&member.name[..], member.producer),
        ("two", None),
        "an operator's member stays in the list"
    );
    assert_eq!(
        only(run(&mut state, &hello("two", 3, Position::NONE))),
        Ok(CommandAnswer::Hello { member: added.id })
    );
}

#[test]
fn a_removed_member_is_barred_until_it_is_added_anew() {
    let mut state = MvccState::new(1);
    run(&mut state, &hello("one", 1, Position::NONE));
    let Ok(CommandAnswer::Hello { member }) =
        only(run(&mut state, &hello("two", 2, Position::NONE)))
    else {
        panic!()
    };
    let one = |seq, command| entry(Position(1), seq, vec![command]);
    assert!(
        only(run(
            &mut state,
            &one(
                1,
                Command::MemberRemove {
                    id: member,
                    node: None
                }
            )
        ))
        .is_ok()
    );
    assert_eq!(
        only(run(
            &mut state,
            &one(
                2,
                Command::MemberRemove {
                    id: member,
                    node: None
                }
            )
        )),
        Err(CommandRefusal::MemberNotFound)
    );
    assert_eq!(
        run(&mut state, &entry(Position(2), 1, vec![put(1)])).outcome,
        EntryOutcome::Skipped(EntrySkipReason::NotLive)
    );
    assert_eq!(
        only(run(&mut state, &hello("two", 3, Position::NONE))),
        Err(CommandRefusal::HelloRemoved)
    );
    let peer_urls = vec!["http://two:2380".to_owned()];
    run(
        &mut state,
        &one(
            3,
            Command::MemberAdd {
                peer_urls,
                learner: false,
                learners_max: 1,
            },
        ),
    );
    assert!(only(run(&mut state, &hello("two", 4, Position::NONE))).is_ok());
}

#[test]
fn each_change_of_the_leading_producer_begins_a_term() {
    let mut state = MvccState::new(1);
    assert_eq!((state.leader(), state.term()), (0, 0));
    let member = |state: &mut MvccState, name: &str, nonce| match only(run(
        state,
        &hello(name, nonce, Position::NONE),
    )) {
        Ok(CommandAnswer::Hello { member }) => member,
        other => panic!("{other:?}"),
    };
    let one = member(&mut state, "one", 1);
    let two = member(&mut state, "two", 2);
    assert_eq!(
        (state.leader(), state.term(), state.next_leader()),
        (one, 1, two)
    );
    let mv = |target, term| Command::MoveLeader { target, term };
    assert_eq!(
        only(run(&mut state, &entry(Position(1), 1, vec![mv(5, 1)]))),
        Err(CommandRefusal::BadTransferee)
    );
    assert!(only(run(&mut state, &entry(Position(1), 2, vec![mv(two, 1)]))).is_ok());
    assert_eq!((state.leader(), state.term()), (two, 2));
    // A second request to move the leader in term 1 is refused, because the first request has ended
    // that term.
    assert_eq!(
        only(run(&mut state, &entry(Position(1), 3, vec![mv(one, 1)]))),
        Err(CommandRefusal::NotLeader)
    );
    let gone = Command::Gone {
        producer: Position(2),
        last_entry: Position(2),
    };
    run(&mut state, &entry(Position(1), 4, vec![gone]));
    assert_eq!((state.leader(), state.term()), (one, 3));
    // A restarted adapter loses the leadership if another adapter is running.
    run(&mut state, &hello("two", 3, Position::NONE));
    run(&mut state, &hello("one", 4, Position(1)));
    assert_eq!(
        (state.leader(), state.term(), state.next_leader()),
        (two, 4, one)
    );
}

/// A note (`Command::Note`) must leave the state unchanged, because adapters of different versions
/// read the same entry, and only some of them understand the note.
#[test]
fn a_note_has_no_effect_on_the_state() {
    let applied = |notes: Vec<Command>| {
        let mut state = MvccState::new(1);
        run(&mut state, &hello("one", 1, Position::NONE));
        run(
            &mut state,
            &entry(Position(1), 1, [vec![put(1)], notes, vec![put(2)]].concat()),
        )
    };
    let with = applied(vec![Command::Note {
        tag: 127,
        body: Bytes::from_static(b"of a later version"),
    }]);
    assert_eq!(with.replies[1].result, Ok(CommandAnswer::Noted));
    let without = applied(vec![]);
    assert_eq!((with.hash, with.revision), (without.hash, 3));
}

#[test]
fn the_level_rises_when_every_member_has_announced_it() {
    let mut state = MvccState::new(1);
    run(&mut state, &hello("one", 1, Position::NONE));
    run(&mut state, &hello("two", 2, Position::NONE));
    let raise = |seq, level| {
        let mut raise = entry(Position(1), seq, vec![Command::RaiseLevel { level: 2 }]);
        raise.status_report = Some(status_report(true, level));
        raise
    };
    assert_eq!(
        only(run(&mut state, &raise(1, 2))),
        Ok(CommandAnswer::Level { level: 1 })
    );
    assert_eq!(
        only(run(&mut state, &raise(2, 2))),
        Ok(CommandAnswer::Level { level: 1 }),
        "`two` is still at level 1"
    );
    assert_eq!(state.common_level(), Some(1));
    let mut other = entry(Position(2), 1, vec![]);
    other.status_report = Some(status_report(true, 2));
    run(&mut state, &other);
    assert_eq!(state.common_level(), Some(2));
    assert_eq!(
        only(run(&mut state, &raise(3, 2))),
        Ok(CommandAnswer::Level { level: 2 })
    );
}

#[test]
fn a_member_that_is_down_holds_the_level_until_it_is_removed() {
    let mut state = MvccState::new(1);
    run(&mut state, &hello("one", 1, Position::NONE));
    run(&mut state, &hello("two", 2, Position::NONE));
    let mut gone = entry(
        Position(1),
        1,
        vec![Command::Gone {
            producer: Position(2),
            last_entry: Position(2),
        }],
    );
    gone.status_report = Some(status_report(true, 2));
    assert_eq!(
        only(run(&mut state, &gone)),
        Ok(CommandAnswer::Gone { gone: true })
    );
    let raise = |seq| entry(Position(1), seq, vec![Command::RaiseLevel { level: 2 }]);
    assert_eq!(
        only(run(&mut state, &raise(2))),
        Ok(CommandAnswer::Level { level: 1 })
    );
    let id = state.member_named("two").unwrap().id;
    run(
        &mut state,
        &entry(
            Position(1),
            3,
            vec![Command::MemberRemove { id, node: None }],
        ),
    );
    assert_eq!(
        only(run(&mut state, &raise(4))),
        Ok(CommandAnswer::Level { level: 2 })
    );
}

// --- alarms and panics --------------------------------------------------------------------------

#[test]
fn alarms_refuse_growth_or_every_write() {
    let raised = |kind| {
        let mut state = MvccState::new(1);
        run(&mut state, &hello("one", 1, Position::NONE));
        let activate = Command::Alarm {
            action: AlarmAction::Activate,
            member: 5,
            kind,
        };
        run(
            &mut state,
            &entry(
                Position(1),
                1,
                vec![Command::LeaseGrant { id: 1, ttl: 5 }, put(1), activate],
            ),
        );
        state
    };
    let delete = Command::DeleteRange(DeleteRange {
        key: Bytes::from_static(b"k\x01"),
        ..DeleteRange::default()
    });
    let put_txn = |key| Txn {
        success: vec![Op::Put(Put {
            key: vec![key].into(),
            ..Put::default()
        })],
        ..Txn::default()
    };
    // A Txn counts as growing the database even if its only put is in the branch that does not run.
    let never = Txn {
        failure: put_txn(b'x').success,
        ..Txn::default()
    };
    let growing = [
        put(2),
        Command::Txn(put_txn(b'x')),
        Command::Txn(never),
        Command::LeaseGrant { id: 2, ttl: 1 },
    ];
    let others = [
        delete,
        Command::Txn(Txn::default()),
        Command::Compact { revision: 2 },
        Command::LeaseRevoke { id: 1 },
    ];
    let results = |kind, commands: &[Command]| {
        let mut state = raised(kind);
        let applied = run(&mut state, &entry(Position(1), 2, commands.to_vec()));
        applied
            .replies
            .into_iter()
            .map(|reply| reply.result.err())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        results(AlarmKind::NoSpace, &growing),
        vec![Some(CommandRefusal::NoSpace); 4]
    );
    assert_eq!(results(AlarmKind::NoSpace, &others), vec![None; 4]);
    assert_eq!(
        results(AlarmKind::Corrupt, &growing),
        vec![Some(CommandRefusal::Corrupt); 4]
    );
    assert_eq!(
        results(AlarmKind::Corrupt, &others),
        vec![Some(CommandRefusal::Corrupt); 4]
    );
    // A keep-alive does not count as a write, so even the `Corrupt` alarm lets it through.
    assert_eq!(
        results(AlarmKind::Corrupt, &[Command::KeepAlive { id: 1 }]),
        vec![None]
    );
}

#[test]
fn clearing_an_alarm_needs_the_matching_member_id() {
    let mut state = MvccState::new(1);
    run(&mut state, &hello("one", 1, Position::NONE));
    let alarm = |action, member| Command::Alarm {
        action,
        member,
        kind: AlarmKind::NoSpace,
    };
    let raised = Alarm {
        kind: AlarmKind::NoSpace,
        member: 5,
    };
    let mut answer = |seq, command| only(run(&mut state, &entry(Position(1), seq, vec![command])));
    assert_eq!(
        answer(1, alarm(AlarmAction::Activate, 5)),
        Ok(CommandAnswer::Alarms(vec![raised]))
    );
    assert_eq!(
        answer(2, alarm(AlarmAction::Deactivate, 6)),
        Ok(CommandAnswer::Alarms(vec![]))
    );
    assert_eq!(answer(3, put(1)), Err(CommandRefusal::NoSpace));
    assert_eq!(
        answer(4, alarm(AlarmAction::Deactivate, 5)),
        Ok(CommandAnswer::Alarms(vec![raised]))
    );
    assert!(answer(5, put(1)).is_ok());
}

/// A store that panics. It stands for any bug in the code that decides a command's outcome.
struct Bug;

impl ValueReader for Bug {
    fn values(&self, _: &[VersionId]) -> Result<Vec<Bytes>, ValueLost> {
        panic!("a bug")
    }
}

#[test]
fn a_panic_fails_the_command_and_changes_no_state() {
    let mut state = MvccState::new(1);
    run(&mut state, &hello("one", 1, Position::NONE));
    run(&mut state, &entry(Position(1), 1, vec![put(1)]));
    // The put with `ignore_value` reads the old value from `Bug`, and so panics. The Txn's delete
    // must then have no effect either, because a Txn takes effect as a whole or not at all.
    let delete = DeleteRange {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        prev_kv: false,
    };
    let keep = Put {
        key: vec![b'k', 1].into(),
        ignore_value: true,
        ..Put::default()
    };
    let poison = Command::Txn(Txn {
        success: vec![Op::Put(keep), Op::DeleteRange(delete)],
        ..Txn::default()
    });
    let body = entry(Position(1), 2, vec![put(2), poison, put(3)]);
    let position = state.applied();
    let applied = apply(&mut state, position, &body, &Bug).unwrap();
    let results: Vec<_> = applied
        .replies
        .iter()
        .map(|reply| reply.result.clone())
        .collect();
    assert!(results[0].is_ok() && results[2].is_ok());
    assert_eq!(
        results[1],
        Err(CommandRefusal::Panicked("a bug".to_owned()))
    );
    assert_eq!(
        (effects(&state, 1), effects(&state, 2), effects(&state, 3)),
        (1, 1, 1)
    );
    assert_eq!(state.revision(), 4);
}

#[test]
fn a_lost_value_fails_apply_instead_of_the_command() {
    let mut state = MvccState::new(1);
    run(&mut state, &hello("one", 1, Position::NONE));
    run(&mut state, &entry(Position(1), 1, vec![put(1)]));
    let keep = Command::Put(Put {
        key: vec![b'k', 1].into(),
        ignore_value: true,
        ..Put::default()
    });
    let position = state.applied();
    let lost = apply(
        &mut state,
        position,
        &entry(Position(1), 2, vec![keep]),
        &NoValues,
    )
    .unwrap_err();
    assert_eq!(lost.at, VersionId { main: 2, sub: 0 });
}

#[test]
fn a_restore_raises_the_revision_and_ends_all_producers() {
    let mut state = MvccState::new(1);
    run(&mut state, &hello("one", 1, Position::NONE));
    let producer = Position(1);
    let added = vec!["http://two:2380".to_owned()];
    let commands = vec![
        Command::LeaseGrant { id: 7, ttl: 60 },
        Command::Put(Put {
            key: "a".into(),
            lease: 7,
            ..Put::default()
        }),
        put(1),
        Command::DeleteRange(DeleteRange {
            key: vec![b'k', 1].into(),
            ..DeleteRange::default()
        }),
        Command::MemberAdd {
            peer_urls: added.clone(),
            learner: false,
            learners_max: 1,
        },
        Command::Alarm {
            action: AlarmAction::Activate,
            member: 1,
            kind: AlarmKind::NoSpace,
        },
    ];
    run(&mut state, &entry(producer, 1, commands));
    let before = state.revision();
    let key = *state.index().latest(b"a").unwrap();

    let restored = |generation| EntryBody::restored(generation, 1_000_000_000);
    let at = state.applied();
    let applied = run(&mut state, &restored(1));
    assert_eq!(applied.ended, [producer]);
    assert_eq!(only(applied), Ok(CommandAnswer::Restored { first: true }));
    assert_eq!(
        (state.revision(), state.compact_revision()),
        (before + 1_000_000_000, before + 1_000_000_000)
    );
    assert_eq!(
        (state.generation(), state.index().latest(b"a")),
        (1, Some(&key)),
        "keys stay as they were"
    );
    assert_eq!(state.lease(7).map(|lease| lease.renewed_at), Some(at));
    assert_eq!(
        state
            .members()
            .map(|member| member.peer_urls.clone())
            .collect::<Vec<_>>(),
        [added]
    );
    assert_eq!((state.producers().len(), state.alarms().count()), (0, 0));

    let hash = state.hash();
    assert_eq!(
        only(run(&mut state, &restored(1))),
        Ok(CommandAnswer::Restored { first: false }),
        "a repeat is ignored"
    );
    assert_eq!(state.hash(), hash);
    let late = run(&mut state, &entry(producer, 2, vec![put(2)]));
    assert_eq!(
        late.outcome,
        EntryOutcome::Skipped(EntrySkipReason::NotLive)
    );
    let producer = state.applied();
    run(&mut state, &hello("one", 2, Position::NONE));
    let raised = entry(
        producer,
        1,
        vec![Command::Restored {
            generation: 2,
            raise: 1,
        }],
    );
    assert_eq!(
        only(run(&mut state, &raised)),
        Err(CommandRefusal::Misplaced)
    );
}

/// The holder of a lease from before a restore may still revoke its id, and must not end another
/// client's lease. Each import is a new cluster. A restore may keep the cluster, but then raises
/// the revision.
#[test]
fn lease_ids_differ_between_restores_and_imports() {
    let granted = |cluster, generation, raise| {
        let mut state = MvccState::new(cluster);
        run(&mut state, &EntryBody::restored(generation, raise));
        run(&mut state, &hello("one", 1, Position::NONE));
        only(run(
            &mut state,
            &entry(Position(2), 1, vec![Command::LeaseGrant { id: 0, ttl: 60 }]),
        ))
        .unwrap()
    };
    assert_eq!(
        granted(1, 1, 1000),
        granted(1, 1, 1000),
        "all adapters choose the same id"
    );
    for other in [
        granted(2, 1, 1000),
        granted(1, 2, 1000),
        granted(1, 1, 2000),
    ] {
        assert_ne!(granted(1, 1, 1000), other);
    }
}
