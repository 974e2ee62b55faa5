//! Checks the runs of a tail stream, so that a reader never misses an entry without noticing.

use std::sync::Arc;

use proto::Position;
use proto::journal as wire;

use crate::error::TailError;
use crate::journal::{EntryRun, TailEntry};

#[doc(hidden)]
impl From<EntryRun> for wire::TailRun {
    fn from(run: EntryRun) -> wire::TailRun {
        let mut writers: Vec<String> = Vec::new();
        let entry = |entry: TailEntry| {
            let writer = match writers.iter().position(|known| **known == *entry.writer) {
                _ if entry.writer.is_empty() => 0,
                Some(index) => index + 1,
                None => {
                    writers.push(entry.writer.to_string());
                    writers.len()
                }
            };
            let TailEntry {
                position,
                payload,
                crc,
                time_ms,
                ..
            } = entry;
            wire::TailEntry {
                position: position.0,
                payload,
                crc,
                time_ms,
                writer: writer as u32,
            }
        };
        wire::TailRun {
            from: run.from.0,
            to: run.to.0,
            entries: run.entries.into_iter().map(entry).collect(),
            watermark: run.watermark.0,
            term: run.term,
            writers,
            mark: run.mark.map(Into::into),
        }
    }
}

/// The state of a reader, which determines how the next run must begin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TailRunVerifier {
    /// The next run begins here.
    pub next: Position,
    pub watermark: Position,
    pub term: u64,
}

impl TailRunVerifier {
    pub fn new(from: Position) -> Self {
        TailRunVerifier {
            next: from,
            watermark: Position::NONE,
            term: 0,
        }
    }

    /// Accepts a run if it begins where the last one ended, its entries lie in order within its
    /// range, and their checksums and writers are valid. Anything else is an error.
    pub fn verify_next_run(&mut self, run: wire::TailRun) -> Result<EntryRun, TailError> {
        let broken = |at: u64, why: String| {
            Err(TailError::Broken {
                at: Position(at),
                why,
            })
        };
        if run.from != self.next.0 {
            return broken(
                self.next.0,
                format!("the node sent a run that begins at {} instead", run.from),
            );
        }
        if run.to < run.from {
            return broken(
                run.from,
                format!(
                    "a run ends at {1}, before its start at {0}",
                    run.from, run.to
                ),
            );
        }
        let writers: Vec<Arc<str>> = run.writers.into_iter().map(Into::into).collect();
        let mut lowest = run.from;
        let mut entries = Vec::with_capacity(run.entries.len());
        for entry in run.entries {
            if entry.position < lowest || entry.position >= run.to {
                return broken(
                    entry.position,
                    format!("the entry is outside the range [{lowest}, {})", run.to),
                );
            }
            let crc = crc32fast::hash(&entry.payload);
            if crc != entry.crc {
                let why = format!(
                    "the entry has the checksum {crc:08x}, but {:08x} was expected",
                    entry.crc
                );
                return broken(entry.position, why);
            }
            let writer = match entry.writer.checked_sub(1) {
                None => Arc::default(),
                Some(index) => match writers.get(index as usize) {
                    Some(writer) => writer.clone(),
                    None => {
                        return broken(
                            entry.position,
                            format!("bad writer {} of {}", entry.writer, writers.len()),
                        );
                    }
                },
            };
            lowest = entry.position + 1;
            entries.push(TailEntry {
                position: Position(entry.position),
                payload: entry.payload,
                crc,
                time_ms: entry.time_ms,
                writer,
            });
        }
        self.next = Position(run.to);
        self.watermark = self
            .watermark
            .max(Position(run.watermark))
            .max(self.tail_lower_bound(&entries));
        self.term = self.term.max(run.term);
        Ok(EntryRun {
            from: Position(run.from),
            to: self.next,
            entries,
            watermark: self.watermark,
            term: self.term,
            mark: run.mark.map(Into::into),
        })
    }

    /// What the run just accepted proves about the tail. If the run has entries, the tail is at
    /// least the run's end (`self.next`), even if the node reports a lower watermark. A run without
    /// entries gives no bound.
    fn tail_lower_bound(&self, entries: &[TailEntry]) -> Position {
        if entries.is_empty() {
            Position::NONE
        } else {
            self.next
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn entry(position: u64, payload: Vec<u8>) -> wire::TailEntry {
        let crc = crc32fast::hash(&payload);
        wire::TailEntry {
            position,
            payload: payload.into(),
            crc,
            time_ms: 0,
            writer: 0,
        }
    }

    /// Consecutive runs of a journal. The runs have random lengths, and random positions hold no
    /// entry.
    fn any_runs() -> impl Strategy<Value = Vec<wire::TailRun>> {
        let piece = (
            proptest::collection::vec(
                proptest::option::weighted(0.8, proptest::collection::vec(any::<u8>(), 0..40)),
                0..6,
            ),
            any::<u8>(),
        );
        (1..1000u64, proptest::collection::vec(piece, 1..6)).prop_map(|(start, pieces)| {
            let mut next = start;
            let mut runs = Vec::new();
            for (held, ahead) in pieces {
                let from = next;
                let mut entries = Vec::new();
                for payload in held {
                    entries.extend(payload.map(|payload| entry(next, payload)));
                    next += 1;
                }
                let watermark = next + u64::from(ahead % 3);
                runs.push(wire::TailRun {
                    from,
                    to: next,
                    entries,
                    watermark,
                    term: 3,
                    ..Default::default()
                });
            }
            runs
        })
    }

    fn read(runs: &[wire::TailRun]) -> Result<Vec<EntryRun>, TailError> {
        let mut reader = TailRunVerifier::new(Position(runs[0].from));
        runs.iter()
            .map(|run| reader.verify_next_run(run.clone()))
            .collect()
    }

    proptest! {
        #[test]
        fn valid_runs_are_accepted_unchanged(runs in any_runs()) {
            let read = read(&runs).unwrap();
            for (run, wire) in read.iter().zip(&runs) {
                prop_assert_eq!((run.from.0, run.to.0), (wire.from, wire.to));
                let entries: Vec<_> =
                    run.entries.iter().map(|e| entry(e.position.0, e.payload.to_vec())).collect();
                prop_assert_eq!(&entries, &wire.entries);
                prop_assert_eq!(&wire::TailRun::from(run.clone()).entries, &wire.entries);
            }
            prop_assert!(read.windows(2).all(|pair| pair[0].watermark <= pair[1].watermark));
        }

        #[test]
        fn a_missing_run_is_detected(runs in any_runs(), lost in any::<prop::sample::Index>()) {
            let lost = lost.index(runs.len());
            prop_assume!(runs[lost].from < runs[lost].to && lost + 1 < runs.len());
            let mut fewer = runs.clone();
            fewer.remove(lost);
            let mut reader = TailRunVerifier::new(Position(runs[0].from));
            let outcome: Result<Vec<_>, _> = fewer.into_iter().map(|run| reader.verify_next_run(run)).collect();
            let is_broken = matches!(outcome, Err(TailError::Broken { .. }));
            prop_assert!(is_broken);
        }

        #[test]
        fn a_flipped_bit_is_detected(
            runs in any_runs(), which in any::<prop::sample::Index>(), bit in any::<prop::sample::Index>(),
        ) {
            let mut flipped = runs.clone();
            let mut payloads: Vec<_> = flipped
                .iter_mut()
                .flat_map(|run| &mut run.entries)
                .filter(|entry| !entry.payload.is_empty())
                .collect();
            prop_assume!(!payloads.is_empty());
            let which = which.index(payloads.len());
            let at = payloads[which].position;
            let mut payload = payloads[which].payload.to_vec();
            let bit = bit.index(payload.len() * 8);
            payload[bit / 8] ^= 1 << (bit % 8);
            payloads[which].payload = payload.into();
            let outcome = read(&flipped);
            let is_broken = matches!(&outcome, Err(TailError::Broken { at: Position(p), .. }) if *p == at);
            prop_assert!(is_broken, "{outcome:?}");
        }

        #[test]
        fn misplaced_entries_are_detected(runs in any_runs(), shift in 1..5u64) {
            let mut wrong = runs.clone();
            let Some(run) = wrong.iter_mut().find(|run| !run.entries.is_empty()) else {
                return Ok(());
            };
            let first = run.entries[0].clone();
            run.entries.push(first);
            prop_assert!(read(&wrong).is_err(), "an entry came twice");

            let mut wrong = runs.clone();
            for run in &mut wrong {
                let to = run.to;
                if let Some(last) = run.entries.last_mut() {
                    last.position = to + shift - 1;
                }
            }
            prop_assert!(read(&wrong).is_err(), "an entry beyond its run");
        }
    }

    #[test]
    fn an_entry_has_the_writer_that_its_run_names() {
        let run = |writer| wire::TailRun {
            from: 1,
            to: 2,
            entries: vec![wire::TailEntry {
                writer,
                time_ms: 5,
                ..entry(1, vec![])
            }],
            writers: vec!["a".into(), "b".into()],
            ..Default::default()
        };
        let read = |writer| TailRunVerifier::new(Position(1)).verify_next_run(run(writer));
        let named = [0, 1, 2].map(|writer| read(writer).unwrap().entries[0].writer.to_string());
        assert_eq!(named, ["", "a", "b"]);
        assert!(
            matches!(read(3), Err(TailError::Broken { .. })),
            "a name was invented"
        );
    }

    #[test]
    fn watermarks_of_empty_runs_never_go_back() {
        let mut reader = TailRunVerifier::new(Position(7));
        let empty = |watermark| wire::TailRun {
            from: 7,
            to: 7,
            watermark,
            term: 1,
            ..Default::default()
        };
        assert_eq!(
            reader.verify_next_run(empty(9)).unwrap().watermark,
            Position(9)
        );
        assert_eq!(
            reader.verify_next_run(empty(8)).unwrap().watermark,
            Position(9)
        );
        assert_eq!(reader.next, Position(7));
    }
}
