//! Recorded journals (golden files): entries that old releases wrote must keep their effect.
//!
//! A bug fix may change the effect of an old entry. A replay of the journal would then yield other
//! revisions than those that clients already hold. The other tests cannot detect this, because they
//! compare the present program only with itself or with the correct behaviour. So each release adds
//! a recording to `recorded/`, and changes none of the older ones:
//!
//!     RECORD=0.2.0 cargo test --workspace --test mvcc -- --ignored record
//!
//! A change that breaks this test needs a new feature level (see the rule in `etcd_state`). Until
//! the first release, the file may be recorded again instead.
//!
//! A file has three kinds of lines. `> ` is followed by the payload of the next entry. `= ` is
//! followed by the revision, state hash and content hash after the previous entry. `kv ` is
//! followed by a revision and etcd's HashKV at that revision.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::PathBuf;

use bytes::Bytes;
use etcd_state::command::*;
use etcd_state::mvcc::{Alarm, ContentHasher};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use proto::Position;

use crate::generate;
use crate::replica::Replica;

fn files() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/mvcc/recorded")
}

/// The line that records the present state.
fn state_line(replica: &Replica) -> String {
    let state = replica.state.read();
    format!(
        "= {} {:032x} {:032x}",
        state.revision(),
        state.hash(),
        ContentHasher::of(&state)
    )
}

fn kv_hash(replica: &Replica, revision: i64) -> String {
    format!("kv {revision} {}", replica.kv_hash(revision).hash)
}

fn from_hex(text: &str) -> Bytes {
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    text.as_bytes().chunks(2).map(byte).collect()
}

#[test]
fn recorded_journals_replay_to_the_recorded_states() {
    let mut succeeded = BTreeSet::new();
    for file in std::fs::read_dir(files()).unwrap() {
        let path = file.unwrap().path();
        let (mut replica, _memory) = Replica::memory();
        let mut position = Position::NONE;
        for (n, line) in std::fs::read_to_string(&path).unwrap().lines().enumerate() {
            let place = || {
                format!(
                    "{}:{}, after the entry at {position}",
                    path.display(),
                    n + 1
                )
            };
            let found = match line.split_once(' ') {
                Some((">", payload)) => {
                    position = position.next();
                    let Ok(body) = decode(from_hex(payload)) else {
                        continue;
                    };
                    let applied = replica.apply(position, &body);
                    replica.write();
                    let done = body
                        .commands
                        .iter()
                        .zip(&applied.replies)
                        .filter(|(_, reply)| reply.result.is_ok());
                    succeeded.extend(done.map(|(command, _)| kind(command)));
                    continue;
                }
                Some(("=", _)) => state_line(&replica),
                Some(("kv", rest)) => {
                    kv_hash(&replica, rest.split(' ').next().unwrap().parse().unwrap())
                }
                _ => panic!("{}: {line}", place()),
            };
            assert_eq!(found, line, "{}", place());
        }
    }
    assert_eq!(
        succeeded.len(),
        KINDS,
        "only these succeed in any recording: {succeeded:?}"
    );
}

/// Checkpoints hold the state's records, and adapters of the previous release must load them until
/// the level rises. So this checksum of all records that the first recording writes changes only if
/// that file is recorded again.
#[test]
fn the_records_of_level_1_keep_their_bytes() {
    let (mut replica, _memory) = Replica::memory();
    let recording = std::fs::read_to_string(files().join("0.1.0.txt")).unwrap();
    let mut checksum = 0u64;
    for (payload, position) in recording
        .lines()
        .filter_map(|line| line.strip_prefix("> "))
        .zip(1..)
    {
        let Ok(body) = decode(from_hex(payload)) else {
            continue;
        };
        let applied = replica.apply(Position(position), &body);
        replica.write();
        let state = replica.state.read();
        assert_eq!(state.level(), 1);
        let bytes = applied
            .dirty
            .iter()
            .filter_map(|key| state.record(*key))
            .flatten();
        checksum = bytes.fold(checksum, |sum, byte| {
            sum.wrapping_mul(0x100_0000_01b3)
                .wrapping_add(u64::from(byte) + 1)
        });
    }
    assert_eq!(checksum, 4_287_367_185_875_857_711);
}

const KINDS: usize = 22;

/// Numbers the kinds of commands, so that the test above can check that each kind succeeds in some
/// recording. A new kind needs a number here, and [`record`] must write a command of that kind.
fn kind(command: &Command) -> usize {
    match command {
        Command::Put(_) => 0,
        Command::DeleteRange(_) => 1,
        Command::Txn(_) => 2,
        Command::Compact { .. } => 3,
        Command::LeaseGrant { .. } => 4,
        Command::LeaseRevoke { .. } => 5,
        Command::KeepAlive { .. } => 6,
        Command::Expire { .. } => 7,
        Command::Alarm { .. } => 8,
        Command::MemberAdd { .. } => 9,
        Command::MemberPromote { .. } => 10,
        Command::MemberRemove { .. } => 11,
        Command::MemberUpdate { .. } => 12,
        Command::MoveLeader { .. } => 13,
        Command::Hello(_) => 14,
        Command::Gone { .. } => 15,
        Command::RaiseLevel { .. } => 16,
        Command::Downgrade { .. } => 17,
        Command::Note { .. } => 18,
        Command::Restored { .. } => 19,
        Command::Auth(_) => 20,
        Command::MemberForget { .. } => 21,
    }
}

/// Number of entries between two recorded states.
const RECORD_STATE_EVERY: u64 = 5;
const RANDOM_ENTRIES: usize = 250;
const RANDOM_AUTH_ENTRIES: usize = 100;

struct Recorder {
    replica: Replica,
    position: Position,
    /// For each adapter name: that adapter's latest producer, and the sequence number of the
    /// producer's next entry.
    producers: BTreeMap<&'static str, (Position, u64)>,
    lines: String,
}

impl Recorder {
    fn append(&mut self, payload: Bytes) {
        self.position = self.position.next();
        let hex = payload.iter().fold(String::new(), |mut hex, byte| {
            let _ = write!(hex, "{byte:02x}");
            hex
        });
        let _ = writeln!(self.lines, "> {hex}");
        if let Ok(body) = decode(payload) {
            self.replica.apply(self.position, &body);
            self.replica.write();
        }
        if self.position.0.is_multiple_of(RECORD_STATE_EVERY) {
            self.record_state();
        }
    }

    fn record_state(&mut self) {
        let (revision, compacted) = {
            let state = self.replica.state.read();
            (state.revision(), state.compact_revision().max(1))
        };
        let _ = writeln!(self.lines, "{}", state_line(&self.replica));
        if self.position.0.is_multiple_of(10 * RECORD_STATE_EVERY) {
            for revision in [compacted, (compacted + revision) / 2, revision] {
                let _ = writeln!(self.lines, "{}", kv_hash(&self.replica, revision));
            }
        }
    }

    fn hello(&mut self, name: &'static str) {
        let current = self
            .replica
            .state
            .read()
            .member_named(name)
            .and_then(|member| member.producer);
        let hello = Hello {
            name: name.into(),
            peer_urls: vec![format!("http://{name}:2380")],
            client_urls: vec![
                format!("http://{name}:2379"),
                "http://localhost:2379".into(),
            ],
            nonce: 1000 + self.position.0,
            replaces: current.unwrap_or(Position::NONE),
            level: 1,
            node: None,
        };
        self.append(encode(&EntryBody::hello(hello)));
        self.producers.insert(name, (self.position, 1));
    }

    /// Writes an entry as the adapter `name`. If that adapter has no live producer, writes a new
    /// `Hello` first.
    fn propose(&mut self, name: &'static str, commands: Vec<Command>) {
        self.propose_with_callers(name, commands, vec![]);
    }

    /// Like `propose`, with a caller for each command.
    fn propose_with_callers(
        &mut self,
        name: &'static str,
        commands: Vec<Command>,
        callers: Vec<Option<Caller>>,
    ) {
        let lives = |recorder: &Recorder| {
            let (producer, _) = recorder.producers.get(name)?;
            recorder
                .replica
                .state
                .read()
                .producer(*producer)
                .map(|_| ())
        };
        if lives(self).is_none() {
            self.hello(name);
        }
        let (producer, seq) = self.producers[name];
        self.producers.insert(name, (producer, seq + 1));
        let status_report = (seq % 7 == 1).then(|| {
            let applied = self.position.next();
            let state = self.replica.state.read();
            let hash = state.hash();
            let revision = state.revision();
            let time_ms = 1_700_000_000_000 + 1000 * applied.0;
            JournaledStatusReport {
                applied,
                hash,
                revision,
                time_ms,
                flushed: Position(1),
                level: 1,
                ready: seq > 1,
                listens: false,
            }
        });
        self.append(encode(&EntryBody {
            producer,
            seq,
            status_report,
            commands,
            callers,
        }));
    }

    fn member(&self, name: &str) -> u64 {
        self.replica.state.read().member_named(name).unwrap().id
    }
}

#[test]
#[ignore = "writes a new file"]
fn record() {
    let name = std::env::var("RECORD").expect("RECORD is set to the name of the file");
    let (replica, _memory) = Replica::memory();
    let position = Position::NONE;
    let producers = BTreeMap::new();
    let mut recorder = Recorder {
        replica,
        position,
        producers,
        lines: String::new(),
    };
    members(&mut recorder);
    leases(&mut recorder);
    random_commands(&mut recorder);
    users(&mut recorder);
    recorder.append(encode(&EntryBody::restored(1, 1000)));
    recorder.record_state();
    std::fs::write(files().join(format!("{name}.txt")), recorder.lines).unwrap();
}

fn members(recorder: &mut Recorder) {
    let urls = |name: &str| vec![format!("http://{name}:2380")];
    let add = |name| Command::MemberAdd {
        peer_urls: urls(name),
        learner: true,
        learners_max: 1,
    };
    recorder.propose("one", vec![add("three"), add("four")]);
    recorder.hello("two");
    recorder.hello("three");
    let three = recorder.member("three");
    recorder.propose("one", vec![Command::MemberPromote { id: three }]);
    (0..8).for_each(|_| recorder.propose("three", vec![]));
    let term = recorder.replica.state.read().term();
    recorder.propose(
        "one",
        vec![
            Command::MemberPromote { id: three },
            Command::MoveLeader {
                target: three,
                term,
            },
        ],
    );
    recorder.propose(
        "one",
        vec![Command::MemberUpdate {
            id: three,
            peer_urls: urls("five"),
        }],
    );
    let two = recorder.member("two");
    let (producer, _) = recorder.producers["three"];
    recorder.propose(
        "one",
        vec![
            Command::MemberRemove {
                id: two,
                node: None,
            },
            Command::RaiseLevel { level: 2 },
        ],
    );
    recorder.hello("two");
    let last_entry = recorder
        .replica
        .state
        .read()
        .producer(producer)
        .unwrap()
        .last_entry;
    recorder.propose(
        "one",
        vec![
            Command::Gone {
                producer,
                last_entry,
            },
            Command::MemberForget { id: three },
            Command::Note {
                tag: 64,
                body: "later".into(),
            },
        ],
    );
    let target = Some("3.6.0".to_owned());
    recorder.propose(
        "one",
        vec![
            Command::Downgrade {
                target: target.clone(),
            },
            Command::Downgrade { target },
        ],
    );
    recorder.propose("one", vec![Command::Downgrade { target: None }]);
}

fn leases(recorder: &mut Recorder) {
    let put = |key: &'static str, lease| {
        Command::Put(Put {
            key: key.into(),
            lease,
            ..Put::default()
        })
    };
    recorder.propose(
        "one",
        [1, 2, 0]
            .map(|id| Command::LeaseGrant { id, ttl: 60 })
            .to_vec(),
    );
    let granted = recorder.position;
    recorder.propose(
        "one",
        vec![
            put("a", 1),
            put("b", 1),
            put("c", 2),
            put("a", 2),
            put("d", 9),
        ],
    );
    recorder.propose(
        "one",
        vec![Command::KeepAlive { id: 2 }, Command::KeepAlive { id: 9 }],
    );
    recorder.propose(
        "one",
        [1, 2]
            .map(|lease| Command::Expire {
                lease,
                renewed_at: granted,
            })
            .to_vec(),
    );
    recorder.propose(
        "one",
        vec![
            Command::LeaseRevoke { id: 2 },
            Command::LeaseRevoke { id: 2 },
        ],
    );
}

/// Enables authentication, and then records random commands from random users.
fn users(recorder: &mut Recorder) {
    let root = || "root".to_owned();
    let add = AuthCommand::UserAdd {
        name: root(),
        password: None,
    };
    let role = AuthCommand::UserGrantRole {
        user: root(),
        role: root(),
    };
    recorder.propose(
        "one",
        [add, role, AuthCommand::Enable].map(Command::Auth).into(),
    );
    let mut runner = TestRunner::deterministic();
    let command = prop_oneof![
        generate::command(),
        generate::auth_command().prop_map(Command::Auth)
    ];
    let called = vec((proptest::option::of(generate::caller()), command), 1..4);
    for _ in 0..RANDOM_AUTH_ENTRIES {
        let (callers, commands) = called
            .new_tree(&mut runner)
            .unwrap()
            .current()
            .into_iter()
            .unzip();
        recorder.propose_with_callers("one", commands, callers);
    }
}

/// Records random commands from two adapters. In between come entries that the state machine must
/// skip or ignore.
fn random_commands(recorder: &mut Recorder) {
    let mut runner = TestRunner::deterministic();
    let commands = vec(generate::any_command(), 0..4);
    for n in 0..RANDOM_ENTRIES {
        let name = if n % 3 == 0 { "two" } else { "one" };
        let commands = commands.new_tree(&mut runner).unwrap().current();
        match n % 25 {
            // Clears the alarms, because most later commands would be refused otherwise.
            7 => {
                let raised: Vec<_> = recorder.replica.state.read().alarms().collect();
                let clear = |Alarm { member, kind }| Command::Alarm {
                    action: AlarmAction::Deactivate,
                    member,
                    kind,
                };
                recorder.propose("one", raised.into_iter().map(clear).collect());
            }
            11 => recorder.append(Bytes::from_static(b"no adapter wrote this")),
            15 | 19 => {
                let (producer, seq) = recorder.producers[name];
                let seq = if n % 25 == 15 {
                    seq.saturating_sub(1)
                } else {
                    seq + 1
                };
                recorder.append(encode(&EntryBody {
                    producer,
                    seq,
                    status_report: None,
                    commands,
                    callers: vec![],
                }));
            }
            _ => recorder.propose(name, commands),
        }
    }
}
