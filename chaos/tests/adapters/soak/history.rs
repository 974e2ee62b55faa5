//! What clients were told, and the rules that it must obey.
//!
//! Every write is a put with a unique value, so every revision holds exactly one event. The events that the watchers
//! receive are therefore a complete history, against which the answers to puts and reads are checked.

use std::collections::{BTreeMap, HashSet};

/// Identifies a put: the key that it writes, and a number that no other put has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Put {
    pub key: usize,
    pub number: u64,
}

/// A call that succeeded.
#[derive(Debug)]
pub struct Answer {
    /// The highest revision that any client had seen when the call began.
    pub floor: i64,
    /// The revision in the answer's header.
    pub revision: i64,
    pub call: Call,
}

#[derive(Debug)]
pub enum Call {
    Put(Put),
    /// A linearizable read of one key, and the put whose value it returned.
    Get {
        key: usize,
        found: Option<Put>,
    },
}

#[derive(Debug, Default)]
pub struct History {
    /// The highest revision that any client has seen.
    newest: i64,
    /// For each key, its puts by revision.
    versions: BTreeMap<usize, BTreeMap<i64, Put>>,
    applied: HashSet<Put>,
    /// For each watcher, the last revision that it has received.
    watched: Vec<i64>,
    /// Answers that wait for their check until a watcher has received their revision.
    unchecked: Vec<Answer>,
    pub checked: u64,
    pub failed: u64,
}

impl History {
    /// A history that begins after `revision`, at which none of the keys exists.
    pub fn new(revision: i64, watchers: usize) -> History {
        History { newest: revision, watched: vec![revision; watchers], ..History::default() }
    }

    pub fn newest(&self) -> i64 {
        self.newest
    }

    pub fn watched_by(&self, watcher: usize) -> i64 {
        self.watched[watcher]
    }

    /// Records an event, and panics if it breaks a rule.
    pub fn event(&mut self, watcher: usize, revision: i64, put: Put) {
        assert_eq!(revision, self.watched[watcher] + 1, "watcher {watcher} skipped or repeated a revision");
        if self.watched.iter().any(|watched| *watched >= revision) {
            let known = self.versions.get(&put.key).and_then(|versions| versions.get(&revision));
            assert_eq!(known, Some(&put), "watchers disagree about revision {revision}");
        } else {
            assert!(self.applied.insert(put), "{put:?} took effect a second time, at revision {revision}");
            self.versions.entry(put.key).or_default().insert(revision, put);
        }
        self.watched[watcher] = revision;
        self.newest = self.newest.max(revision);
    }

    pub fn answer(&mut self, answer: Answer) {
        self.newest = self.newest.max(answer.revision);
        self.unchecked.push(answer);
    }

    /// Checks the answers up to `revision`, which a watcher must have received. Panics if one breaks a rule.
    pub fn check_up_to(&mut self, revision: i64) {
        for answer in self.unchecked.extract_if(.., |answer| answer.revision <= revision) {
            let latest = |key| self.versions.get(&key)?.range(..=answer.revision).next_back();
            match answer.call {
                Call::Put(put) => {
                    assert!(answer.revision > answer.floor, "a put was ordered before an earlier answer: {answer:?}");
                    assert_eq!(latest(put.key), Some((&answer.revision, &put)), "a put was lost: {answer:?}");
                }
                Call::Get { key, found } => {
                    assert!(answer.revision >= answer.floor, "a read was stale: {answer:?}");
                    assert_eq!(latest(key).map(|(_, put)| *put), found, "a read found a wrong value: {answer:?}");
                }
            }
            self.checked += 1;
        }
    }
}

#[test]
fn each_kind_of_violation_is_detected() {
    const FIRST: Put = Put { key: 0, number: 1 };
    const SECOND: Put = Put { key: 0, number: 2 };
    const THIRD: Put = Put { key: 0, number: 3 };
    let message_of = |act: fn(&mut History)| {
        let outcome = std::panic::catch_unwind(|| {
            let mut history = History::new(1, 2);
            history.event(0, 2, FIRST);
            history.event(0, 3, SECOND);
            act(&mut history);
            history.check_up_to(3);
        });
        outcome.err().map_or_else(String::new, |panic| *panic.downcast::<String>().unwrap())
    };
    fn get(floor: i64, revision: i64, found: Put) -> Answer {
        Answer { floor, revision, call: Call::Get { key: 0, found: Some(found) } }
    }
    fn put(floor: i64, revision: i64, put: Put) -> Answer {
        Answer { floor, revision, call: Call::Put(put) }
    }
    assert_eq!(message_of(|history| history.answer(get(2, 2, FIRST))), "");
    assert_eq!(message_of(|history| history.answer(put(2, 3, SECOND))), "");
    assert!(message_of(|history| history.event(1, 3, SECOND)).contains("skipped"));
    assert!(message_of(|history| history.event(1, 2, SECOND)).contains("disagree"));
    assert!(message_of(|history| history.event(0, 4, FIRST)).contains("a second time"));
    assert!(message_of(|history| history.answer(put(2, 3, THIRD))).contains("lost"));
    assert!(message_of(|history| history.answer(put(3, 2, FIRST))).contains("ordered before"));
    assert!(message_of(|history| history.answer(get(3, 2, FIRST))).contains("stale"));
    assert!(message_of(|history| history.answer(get(3, 3, FIRST))).contains("wrong value"));
}
