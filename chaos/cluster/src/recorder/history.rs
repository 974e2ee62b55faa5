//! What clients were told, and the rules that it must obey. This module does no I/O.
//!
//! Every put has a number of its own, which is part of its value. So each acknowledgement, each
//! value that is read, and each event of a watch states the same kind of fact: this put has that
//! revision. The rules are:
//!
//! - a put has at most one revision, and a revision has at most one put. A refused put has none;
//! - a put's revision is above every revision that any client had seen when the put was sent;
//! - a key is not changed more often than puts were sent for it, and not less often than puts are
//!   known to have changed it. So a loss can show even after the key is overwritten;
//! - a read is not older than any revision that a client had seen when the read began, and it
//!   returns the latest put of its key;
//! - a watcher receives every revision once, in order.
//!
//! Without watchers, a read is compared only with the puts whose revisions some answer has shown.

use std::collections::{BTreeMap, HashMap};

use anyhow::ensure;
use tokio::time::Instant;

/// How many violations an error lists. One defect often breaks a rule for thousands of puts.
const SHOWN_MAX: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Acknowledged {
        revision: i64,
    },
    /// The answer promises that the put has no effect.
    Refused,
    /// There is no answer, or an error that leaves the effect open.
    Unknown,
}

#[derive(Debug)]
pub struct Put {
    pub client: usize,
    pub key: usize,
    pub sent: Instant,
    /// When the call ended. It equals `sent` until then.
    pub ended: Instant,
    pub outcome: Outcome,
    /// The highest revision that any client had seen when the put was sent.
    floor: i64,
    /// The revision that the first answer about this put has shown.
    revision: Option<i64>,
}

impl Put {
    pub fn is_acknowledged(&self) -> bool {
        matches!(self.outcome, Outcome::Acknowledged { .. })
    }
}

/// A key with its value, as a read or a watch has returned it.
#[derive(Debug, Clone, Copy)]
pub struct Seen {
    pub key: usize,
    /// The put whose value this is.
    pub number: usize,
    pub revision: i64,
    /// etcd's count of the changes of the key.
    pub version: i64,
}

/// A linearizable read of one key.
#[derive(Debug)]
struct Read {
    key: usize,
    /// The revision whose state the read must show.
    revision: i64,
    /// The revision of the value that it returned.
    found: Option<i64>,
}

#[derive(Debug, Default)]
struct Key {
    sent: i64,
    /// The numbers of its puts, by revision.
    puts: BTreeMap<i64, usize>,
}

#[derive(Debug, Default)]
pub struct History {
    /// The index of a put is its number.
    pub puts: Vec<Put>,
    /// The highest revision that any client has seen.
    pub newest: i64,
    /// For each watcher, the last revision that it has received.
    pub watched: Vec<i64>,
    pub violations: Vec<String>,
    /// See [`super::Workload::is_recovered`].
    pub is_recovered: bool,
    /// The put of each known revision. `None` stands for a write of another client.
    revisions: HashMap<i64, Option<usize>>,
    keys: BTreeMap<usize, Key>,
    /// The reads that later events of the watchers can still prove wrong.
    reads: Vec<Read>,
}

impl History {
    /// Records a put before it is sent, and returns its number.
    pub fn send(&mut self, client: usize, key: usize) -> usize {
        let sent = Instant::now();
        let floor = self.newest;
        self.puts.push(Put {
            client,
            key,
            sent,
            ended: sent,
            outcome: Outcome::Unknown,
            floor,
            revision: None,
        });
        self.keys.entry(key).or_default().sent += 1;
        self.puts.len() - 1
    }

    pub fn answer(&mut self, number: usize, outcome: Outcome) {
        let put = &mut self.puts[number];
        (put.ended, put.outcome) = (Instant::now(), outcome);
        match (outcome, put.revision) {
            (Outcome::Acknowledged { revision }, _) | (Outcome::Refused, Some(revision)) => {
                self.learn(revision, Some(number));
            }
            _ => {}
        }
    }

    /// Records a read of one key, or of all keys if `key` is `None`. `floor` was `newest` when the
    /// read began, and `revision` is from the answer's header.
    pub fn read(&mut self, key: Option<usize>, floor: i64, revision: i64, found: &[Seen]) {
        if revision < floor {
            self.violations.push(format!(
                "a read is stale: it shows revision {revision}, after {floor} was seen"
            ));
        }
        self.newest = self.newest.max(revision);
        found.iter().for_each(|seen| self.see(*seen));
        let found: HashMap<_, _> = found.iter().map(|seen| (seen.key, seen.revision)).collect();
        let keys = key.map_or_else(|| self.keys.keys().copied().collect(), |key| vec![key]);
        let read = |key| Read {
            key,
            revision: revision.max(floor),
            found: found.get(&key).copied(),
        };
        self.reads.extend(keys.into_iter().map(read));
    }

    /// Records an event of a watch. `seen` is `None` for a key of another client.
    pub fn event(&mut self, watcher: usize, revision: i64, seen: Option<Seen>) {
        let last = std::mem::replace(&mut self.watched[watcher], revision);
        if revision != last + 1 {
            self.violations.push(format!(
                "watcher {watcher} skipped or repeated a revision: {revision} after {last}"
            ));
        }
        match seen {
            Some(seen) => self.see(seen),
            None => self.learn(revision, None),
        }
    }

    fn see(&mut self, seen: Seen) {
        if self
            .puts
            .get(seen.number)
            .is_none_or(|put| put.key != seen.key)
        {
            return self.violations.push(format!(
                "a key has a value that was not sent for it: {seen:?}"
            ));
        }
        if seen.version > self.keys[&seen.key].sent && !self.is_recovered {
            self.violations.push(format!(
                "a key was changed more often than puts were sent for it: {seen:?}"
            ));
        }
        self.learn(seen.revision, Some(seen.number));
        let puts = &self.keys[&seen.key].puts;
        let known_changes = puts.len() - puts.range(seen.revision + 1..).count();
        if seen.version < known_changes as i64 && !self.is_recovered {
            self.violations.push(format!(
                "an overwritten put is lost: {seen:?} after {known_changes} changes"
            ));
        }
    }

    /// Records that this revision belongs to this put, or to a write of another client.
    fn learn(&mut self, revision: i64, number: Option<usize>) {
        self.newest = self.newest.max(revision);
        let known = *self.revisions.entry(revision).or_insert(number);
        if known != number {
            self.violations.push(format!(
                "revision {revision} is used twice: by the puts {known:?} and {number:?}"
            ));
        }
        let Some(number) = number else { return };
        let put = &mut self.puts[number];
        let why = if *put.revision.get_or_insert(revision) != revision {
            "a put has changed its revision, or took effect twice"
        } else if put.outcome == Outcome::Refused {
            "a refused put took effect"
        } else if revision <= put.floor {
            "a put is ordered before an earlier answer"
        } else {
            self.keys
                .entry(put.key)
                .or_default()
                .puts
                .insert(revision, number);
            return;
        };
        self.violations.push(format!(
            "{why}: revision {revision} for put {number}, {put:?}"
        ));
    }

    /// The reads that did not return the latest put of their key, each with that put.
    fn wrong_reads(&self) -> impl Iterator<Item = (&Read, Option<&Put>)> {
        self.reads.iter().filter_map(|read| {
            let latest = self
                .keys
                .get(&read.key)
                .and_then(|key| key.puts.range(..=read.revision).next_back());
            let is_wrong = latest.map(|(revision, _)| *revision) != read.found;
            is_wrong.then(|| (read, latest.map(|(_, number)| &self.puts[*number])))
        })
    }

    /// The number of times that a read since the last check has missed an acknowledged put.
    pub fn lost(&self) -> usize {
        self.wrong_reads()
            .filter(|(_, latest)| latest.is_some_and(Put::is_acknowledged))
            .count()
    }

    /// Fails if any answer so far breaks a rule.
    pub fn check(&mut self) -> anyhow::Result<()> {
        let describe = |(read, latest)| {
            format!("a put is lost, or a read is wrong: {read:?} instead of {latest:?}")
        };
        let wrong: Vec<_> = self.wrong_reads().map(describe).collect();
        self.violations.extend(wrong);
        let complete = self.watched.iter().copied().max().unwrap_or(i64::MAX);
        self.reads.retain(|read| read.revision > complete);
        let count = self.violations.len();
        let shown = &self.violations[..self.violations.len().min(SHOWN_MAX)];
        ensure!(count == 0, "{count} violations:\n{}", shown.join("\n"));
        ensure!(
            self.puts.iter().any(Put::is_acknowledged),
            "no put was acknowledged"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Seen = Seen {
        key: 0,
        number: 0,
        revision: 2,
        version: 1,
    };
    const SECOND: Seen = Seen {
        key: 0,
        number: 1,
        revision: 3,
        version: 2,
    };
    /// The effect that the put without an answer may have.
    const OPEN: Seen = Seen {
        key: 1,
        number: 2,
        revision: 4,
        version: 1,
    };

    /// Two acknowledged puts of key 0, and then a put of key 1 that has no answer yet. One watcher
    /// has seen nothing.
    fn history() -> History {
        let mut history = History {
            watched: vec![1],
            ..History::default()
        };
        for revision in [2, 3] {
            let number = history.send(0, 0);
            history.answer(number, Outcome::Acknowledged { revision });
        }
        history.send(0, 1);
        history
    }

    #[track_caller]
    fn assert_found(text: &str, act: impl FnOnce(&mut History)) {
        let mut history = history();
        act(&mut history);
        let error = history.check().unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
    }

    #[test]
    fn a_put_without_an_answer_may_take_effect_or_not() {
        let mut history = history();
        history.read(None, 3, 3, &[SECOND]);
        history.read(None, 3, 4, &[SECOND, OPEN]);
        history.read(Some(0), 2, 2, &[FIRST]);
        [FIRST, SECOND, OPEN]
            .into_iter()
            .for_each(|seen| history.event(0, seen.revision, Some(seen)));
        history.event(0, 5, None);
        history.check().unwrap();
    }

    #[test]
    fn a_history_without_an_acknowledgement_proves_nothing() {
        assert!(History::default().check().is_err());
    }

    #[test]
    fn a_lost_put_is_found_and_counted() {
        assert_found("is lost", |history| history.read(None, 3, 3, &[]));
        assert_found("is lost", |history| history.read(None, 3, 9, &[FIRST]));
        // The server has gone back to a revision before the put.
        let mut history = history();
        history.read(None, 3, 2, &[FIRST]);
        assert_eq!(history.lost(), 1);
    }

    #[test]
    fn a_lost_put_is_found_after_its_key_was_overwritten() {
        let without_first = Seen {
            version: 1,
            ..SECOND
        };
        assert_found("overwritten put is lost", |history| {
            history.read(None, 3, 3, &[without_first])
        });
    }

    #[test]
    fn a_changed_reused_or_falling_revision_is_found() {
        assert_found("changed its revision", |history| {
            history.read(
                None,
                3,
                9,
                &[Seen {
                    revision: 9,
                    ..SECOND
                }],
            )
        });
        assert_found("used twice", |history| {
            history.answer(2, Outcome::Acknowledged { revision: 3 })
        });
        assert_found("ordered before", |history| {
            history.answer(2, Outcome::Acknowledged { revision: 1 })
        });
    }

    #[test]
    fn a_repeated_refused_or_invented_put_is_found() {
        assert_found("more often", |history| {
            history.read(Some(1), 3, 5, &[Seen { version: 2, ..OPEN }])
        });
        assert_found("not sent for it", |history| {
            history.read(Some(1), 3, 3, &[Seen { key: 1, ..SECOND }])
        });
        assert_found("a refused put", |history| {
            history.read(Some(1), 3, 4, &[OPEN]);
            history.answer(2, Outcome::Refused);
        });
    }

    #[test]
    fn a_stale_or_wrong_read_is_found() {
        assert_found("is stale", |history| history.read(Some(0), 3, 2, &[FIRST]));
        assert_found("read is wrong", |history| {
            history.read(Some(0), 2, 2, &[SECOND])
        });
        // Only the watcher shows, after a first check, that the read has missed a put.
        assert_found("read is wrong", |history| {
            history.read(Some(1), 3, 4, &[]);
            history.check().unwrap();
            [FIRST, SECOND, OPEN]
                .into_iter()
                .for_each(|seen| history.event(0, seen.revision, Some(seen)));
        });
    }

    #[test]
    fn a_watcher_that_skips_repeats_or_disagrees_is_found() {
        assert_found("skipped or repeated", |history| {
            history.event(0, 3, Some(SECOND))
        });
        assert_found("skipped or repeated", |history| {
            (0..2).for_each(|_| history.event(0, 2, Some(FIRST)))
        });
        assert_found("used twice", |history| history.event(0, 2, None));
    }
}
