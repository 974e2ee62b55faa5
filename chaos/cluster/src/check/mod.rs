//! Checks the answers that clients got against the final content of the journal.
//!
//! - committed: the entry is there exactly once, at the position that was answered;
//! - rejected: it is not there;
//! - unknown: it is there at most once;
//! - if append A was answered before append B was called, A has the lower position;
//! - entries that one appender appended one after the other are in that order;
//! - a linearizable read of the tail returns a position above all entries that were acknowledged
//!   before the read began;
//! - such a read never returns a lower tail than a read that was answered before it began;
//! - positions rise, and every entry was sent by a client and is unchanged.

pub mod counter;
pub mod health;
pub mod history;
pub mod traffic;

use std::collections::BTreeMap;
use std::fmt;

use proto::Position;

use crate::check::history::{Counts, EntryId, History, Outcome};

/// A violation of the journal's contract.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    /// An acknowledged entry that is missing, or at another position.
    Lost {
        id: EntryId,
        position: Position,
        found: Option<Position>,
    },
    Twice {
        id: EntryId,
        positions: Vec<Position>,
    },
    RejectedIsThere {
        id: EntryId,
        position: Position,
        why: String,
    },
    /// The entry `id` is not after the position `acknowledged`. It must be, because the append at
    /// that position was acknowledged before the append of `id` began.
    RealTimeOrder {
        id: EntryId,
        position: Position,
        acknowledged: Position,
    },
    OutOfOrder {
        id: EntryId,
        position: Position,
        previous: EntryId,
        at: Position,
    },
    StaleTail {
        tail: Position,
        acknowledged: Position,
    },
    TailFalls {
        tail: Position,
        before: Position,
    },
    PositionsFall {
        position: Position,
        after: Position,
    },
    Altered {
        position: Position,
    },
    NeverSent {
        id: EntryId,
        position: Position,
    },
}

/// The result of a check without violations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verdict {
    pub outcomes: Counts,
    /// Number of entries with an unknown outcome that are in the journal.
    pub unknown_there: usize,
    pub entries: usize,
}

/// Limit on reported violations. One is enough to fail the test, a few more help to see a pattern.
const LISTED_MAX: usize = 20;

/// Checks a history. `entries` must be the whole journal, from its start to its linearizable tail.
/// Read the journal only after all appends of the history have been answered.
pub fn check(
    history: &History,
    entries: &[(Position, impl AsRef<[u8]>)],
) -> Result<Verdict, Vec<Violation>> {
    check_from(history, Position::NONE, entries)
}

/// Like `check`, for a journal that was trimmed below `start`. Entries below `start` may be
/// missing.
pub fn check_from(
    history: &History,
    start: Position,
    entries: &[(Position, impl AsRef<[u8]>)],
) -> Result<Verdict, Vec<Violation>> {
    let mut violations = Vec::new();
    let places = places(entries, &mut violations);
    let mut unknown_there = 0;

    let sent: BTreeMap<EntryId, &Outcome> = history
        .appends
        .iter()
        .map(|append| (append.id, &append.outcome))
        .collect();
    for (id, positions) in &places {
        if positions.len() > 1 {
            violations.push(Violation::Twice {
                id: *id,
                positions: positions.clone(),
            });
        }
        if !sent.contains_key(id) {
            violations.push(Violation::NeverSent {
                id: *id,
                position: positions[0],
            });
        }
    }
    for (id, outcome) in &sent {
        let found = places.get(id).map(|positions| positions[0]);
        match (outcome, found) {
            (Outcome::Committed(position), None) if *position < start => {}
            (Outcome::Committed(position), found) if found != Some(*position) => {
                violations.push(Violation::Lost {
                    id: *id,
                    position: *position,
                    found,
                });
            }
            (Outcome::Rejected(why), Some(position)) => {
                violations.push(Violation::RejectedIsThere {
                    id: *id,
                    position,
                    why: why.clone(),
                });
            }
            (Outcome::Unknown(_), Some(_)) => unknown_there += 1,
            _ => {}
        }
    }
    check_times(history, &places, &mut violations);
    check_tails(history, &mut violations);
    check_order(history, &mut violations);

    if !violations.is_empty() {
        violations.truncate(LISTED_MAX);
        return Err(violations);
    }
    Ok(Verdict {
        outcomes: history.counts(),
        unknown_there,
        entries: entries.len(),
    })
}

/// The positions of each entry id, in the order of the journal.
fn places(
    entries: &[(Position, impl AsRef<[u8]>)],
    violations: &mut Vec<Violation>,
) -> BTreeMap<EntryId, Vec<Position>> {
    let mut places: BTreeMap<EntryId, Vec<Position>> = BTreeMap::new();
    let mut last = Position::NONE;
    for (position, payload) in entries {
        if *position <= last {
            violations.push(Violation::PositionsFall {
                position: *position,
                after: last,
            });
        }
        last = *position;
        match EntryId::of(payload.as_ref()) {
            Some(id) => places.entry(id).or_default().push(*position),
            None => violations.push(Violation::Altered {
                position: *position,
            }),
        }
    }
    places
}

/// Checks real-time order: the position of each appended entry, and the result of each read of the
/// tail, must be above every position that was acknowledged before that call began.
fn check_times(
    history: &History,
    places: &BTreeMap<EntryId, Vec<Position>>,
    violations: &mut Vec<Violation>,
) {
    let mut acknowledged: Vec<_> = history
        .appends
        .iter()
        .filter_map(|append| match append.outcome {
            Outcome::Committed(position) => Some((append.answered, position)),
            Outcome::Rejected(_) | Outcome::Unknown(_) => None,
        })
        .collect();
    acknowledged.sort();
    // For each acknowledgement, the highest position acknowledged up to its time.
    let mut highest = Position::NONE;
    let highest: Vec<_> = acknowledged
        .iter()
        .map(|(at, position)| {
            highest = highest.max(*position);
            (*at, highest)
        })
        .collect();
    let before = |at| match highest.partition_point(|(answered, _)| *answered < at) {
        0 => Position::NONE,
        n => highest[n - 1].1,
    };

    for append in &history.appends {
        let acknowledged = before(append.called);
        for position in places
            .get(&append.id)
            .into_iter()
            .flatten()
            .filter(|at| **at <= acknowledged)
        {
            violations.push(Violation::RealTimeOrder {
                id: append.id,
                position: *position,
                acknowledged,
            });
        }
    }
    for check in &history.tail_checks {
        let acknowledged = before(check.called);
        if check.tail <= acknowledged {
            violations.push(Violation::StaleTail {
                tail: check.tail,
                acknowledged,
            });
        }
    }
}

/// Checks that the tail never goes back: each read must return at least the highest tail that was
/// returned before that read began.
fn check_tails(history: &History, violations: &mut Vec<Violation>) {
    let mut checks = history.tail_checks.clone();
    checks.sort_by_key(|check| check.answered);
    let mut highest = Position::NONE;
    let answered: Vec<_> = checks
        .iter()
        .map(|check| {
            highest = highest.max(check.tail);
            (check.answered, highest)
        })
        .collect();
    for check in &checks {
        let earlier = answered.partition_point(|(at, _)| *at < check.called);
        if let Some((_, before)) = answered[..earlier].last()
            && check.tail < *before
        {
            violations.push(Violation::TailFalls {
                tail: check.tail,
                before: *before,
            });
        }
    }
}

/// Checks, for each appender, that the positions of its acknowledged entries rise with the entries'
/// numbers.
fn check_order(history: &History, violations: &mut Vec<Violation>) {
    let acknowledged: BTreeMap<EntryId, Position> = history
        .appends
        .iter()
        .filter_map(|append| match append.outcome {
            Outcome::Committed(position) => Some((append.id, position)),
            Outcome::Rejected(_) | Outcome::Unknown(_) => None,
        })
        .collect();
    let mut last: Option<(EntryId, Position)> = None;
    for (id, position) in acknowledged {
        if let Some((previous, at)) = last
            && previous.appender == id.appender
            && position <= at
        {
            violations.push(Violation::OutOfOrder {
                id,
                position,
                previous,
                at,
            });
        }
        last = Some((id, position));
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} committed, {} rejected, {} unknown of which {} are in the journal; {} entries compared, no violation",
            self.outcomes.committed,
            self.outcomes.rejected,
            self.outcomes.unknown,
            self.unknown_there,
            self.entries
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::history::{Append, TailCheck};
    use bytes::Bytes;
    use tokio::time::{Duration, Instant};

    /// Builds a history, with times in milliseconds.
    struct Case {
        begun: Instant,
        history: History,
        entries: Vec<(Position, Bytes)>,
    }

    const COMMITTED: fn(u64) -> Outcome = |position| Outcome::Committed(Position(position));
    const UNKNOWN: fn() -> Outcome = || Outcome::Unknown("lost".into());

    impl Case {
        fn new() -> Case {
            Case {
                begun: Instant::now(),
                history: History::default(),
                entries: Vec::new(),
            }
        }

        fn answered(
            mut self,
            (appender, number): (u32, u64),
            (called, answered): (u64, u64),
            outcome: Outcome,
        ) -> Case {
            let at = |ms| self.begun + Duration::from_millis(ms);
            let id = EntryId { appender, number };
            self.history.appends.push(Append {
                id,
                called: at(called),
                answered: at(answered),
                outcome,
            });
            self
        }

        fn entry(mut self, position: u64, appender: u32, number: u64) -> Case {
            self.entries
                .push((Position(position), EntryId { appender, number }.payload(64)));
            self
        }

        fn tail(mut self, called: u64, tail: u64) -> Case {
            let called = self.begun + Duration::from_millis(called);
            self.history.tail_checks.push(TailCheck {
                called,
                answered: called,
                tail: Position(tail),
            });
            self
        }

        fn verdict(&self) -> Result<Verdict, Vec<Violation>> {
            check(&self.history, &self.entries)
        }

        fn only_violation(&self) -> Violation {
            let violations = self.verdict().unwrap_err();
            assert_eq!(violations.len(), 1, "{violations:?}");
            violations[0].clone()
        }
    }

    #[test]
    fn a_correct_history_passes() {
        let case = Case::new()
            .answered((1, 0), (0, 10), COMMITTED(3))
            .answered((2, 0), (5, 15), COMMITTED(2))
            .answered((1, 1), (20, 30), Outcome::Rejected("full".into()))
            .answered((1, 2), (40, 50), UNKNOWN())
            .answered((2, 1), (41, 51), UNKNOWN())
            .tail(60, 4)
            .entry(2, 2, 0)
            .entry(3, 1, 0)
            .entry(7, 1, 2);
        let verdict = case.verdict().unwrap();
        assert_eq!(
            verdict.outcomes,
            Counts {
                committed: 2,
                rejected: 1,
                unknown: 2
            }
        );
        assert_eq!(verdict.unknown_there, 1);
    }

    #[test]
    fn a_missing_or_moved_acknowledged_entry_is_lost() {
        let gone = Case::new().answered((1, 0), (0, 1), COMMITTED(3));
        assert!(matches!(
            gone.only_violation(),
            Violation::Lost { found: None, .. }
        ));
        let moved = Case::new()
            .answered((1, 0), (0, 1), COMMITTED(3))
            .entry(4, 1, 0);
        assert!(matches!(
            moved.only_violation(),
            Violation::Lost {
                found: Some(Position(4)),
                ..
            }
        ));
    }

    #[test]
    fn a_rejected_entry_must_be_absent() {
        let case = Case::new()
            .answered((1, 0), (0, 1), Outcome::Rejected("full".into()))
            .entry(3, 1, 0);
        assert!(matches!(
            case.only_violation(),
            Violation::RejectedIsThere { .. }
        ));
    }

    #[test]
    fn duplicates_are_violations() {
        let case = Case::new()
            .answered((1, 0), (0, 1), UNKNOWN())
            .entry(3, 1, 0)
            .entry(4, 1, 0);
        assert!(matches!(case.only_violation(), Violation::Twice { .. }));
    }

    #[test]
    fn foreign_and_altered_entries_are_violations() {
        assert!(matches!(
            Case::new().entry(3, 9, 9).only_violation(),
            Violation::NeverSent { .. }
        ));
        let mut case = Case::new().answered((1, 0), (0, 1), UNKNOWN());
        case.entries.push((
            Position(3),
            Bytes::from_static(b"mark and then something else"),
        ));
        assert!(matches!(
            case.only_violation(),
            Violation::Altered {
                position: Position(3)
            }
        ));
    }

    #[test]
    fn a_later_append_has_a_higher_position() {
        let case = Case::new()
            .answered((1, 0), (0, 10), COMMITTED(5))
            .answered((2, 0), (20, 30), UNKNOWN())
            .entry(4, 2, 0)
            .entry(5, 1, 0);
        assert!(matches!(
            case.only_violation(),
            Violation::RealTimeOrder {
                acknowledged: Position(5),
                ..
            }
        ));
    }

    #[test]
    fn one_appenders_entries_keep_the_order_of_its_calls() {
        // Both appends were in flight at once, so real time allows either order. But they come from
        // one appender, so entry 0 must precede entry 1.
        let case = Case::new()
            .answered((1, 0), (0, 10), COMMITTED(5))
            .answered((1, 1), (1, 10), COMMITTED(4))
            .entry(4, 1, 1)
            .entry(5, 1, 0);
        assert!(matches!(
            case.only_violation(),
            Violation::OutOfOrder { .. }
        ));
    }

    #[test]
    fn a_linearizable_tail_is_above_earlier_acknowledgements() {
        let case = Case::new()
            .answered((1, 0), (0, 10), COMMITTED(5))
            .tail(11, 5)
            .entry(5, 1, 0);
        assert!(matches!(case.only_violation(), Violation::StaleTail { .. }));
    }

    #[test]
    fn a_linearizable_tail_does_not_fall() {
        let case = Case::new().tail(10, 5).tail(11, 4);
        assert_eq!(
            case.only_violation(),
            Violation::TailFalls {
                tail: Position(4),
                before: Position(5)
            }
        );
        assert!(
            Case::new().tail(10, 5).tail(10, 4).verdict().is_ok(),
            "calls at the same time have no order"
        );
    }

    #[test]
    fn only_trimmed_entries_may_be_missing() {
        let case = Case::new().answered((1, 0), (0, 1), COMMITTED(3)).answered(
            (1, 1),
            (2, 3),
            COMMITTED(4),
        );
        let case = case.entry(4, 1, 1);
        assert!(check_from(&case.history, Position(4), &case.entries).is_ok());
        assert!(check_from(&case.history, Position(3), &case.entries).is_err());
    }

    #[test]
    fn positions_rise() {
        let case = Case::new()
            .answered((1, 0), (0, 10), UNKNOWN())
            .answered((2, 0), (0, 10), UNKNOWN())
            .entry(5, 1, 0)
            .entry(4, 2, 0);
        assert!(matches!(
            case.only_violation(),
            Violation::PositionsFall { .. }
        ));
    }
}
