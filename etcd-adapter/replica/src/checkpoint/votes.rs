//! Which content hashes the adapters reported for the last markers, and whether a checkpoint may be
//! registered.
//!
//! This module does no I/O. Apply passes in the reports in the order of the journal.

use std::collections::BTreeMap;

use proto::Position;

/// Number of markers that are remembered. One would be too few, because an abandoned attempt may
/// write its marker late. That marker would then displace the marker of the attempt that is under
/// way.
const MARKERS_MAX: usize = 4;

/// The reported content hashes by marker.
#[derive(Debug, Default)]
pub struct ContentHashVotes(BTreeMap<Position, Reports>);

/// The content hashes at one marker.
#[derive(Debug, Default)]
struct Reports {
    /// The hashes, by the producer that reported each.
    reported: BTreeMap<Position, u128>,
    /// Hashes that an adapter reported under an earlier producer. The key is the adapter's current
    /// producer.
    inherited: BTreeMap<Position, u128>,
}

impl Reports {
    fn of(&self, producer: Position) -> Option<u128> {
        self.reported
            .get(&producer)
            .or_else(|| self.inherited.get(&producer))
            .copied()
    }
}

/// Whether the adapters agree about the content at a marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckpointHashVerdict {
    /// Too few adapters have reported their hashes.
    Open,
    /// Two adapters differ.
    Disputed,
    /// A majority of the live adapters has reported this hash, and no report differs.
    Confirmed(u128),
    /// This adapter has this hash, and is the only live adapter.
    Alone(u128),
}

impl ContentHashVotes {
    /// Begins to collect reports for the marker at this position. Reports about any position that
    /// is not a remembered marker are ignored.
    pub fn begin(&mut self, marker: Position) {
        self.0.entry(marker).or_default();
        while self.0.len() > MARKERS_MAX {
            self.0.pop_first();
        }
    }

    /// Records the report of a producer. `own` is this adapter's producer. Returns the comparisons
    /// that this report makes possible, as pairs: the other producer, and whether its hash equals
    /// this adapter's hash. A comparison needs both hashes. So this adapter's report is compared
    /// with all earlier reports, and each later report is compared when it arrives.
    pub fn on_report(
        &mut self,
        marker: Position,
        producer: Position,
        hash: u128,
        own: Option<Position>,
    ) -> Vec<(Position, bool)> {
        let Some(reports) = self.0.get_mut(&marker) else {
            return Vec::new();
        };
        if reports.reported.insert(producer, hash) == Some(hash) {
            return Vec::new();
        }
        let Some((own, own_hash)) = own.and_then(|own| Some((own, reports.of(own)?))) else {
            return Vec::new();
        };
        let is_compared = |other: Position| other != own && (producer == own || other == producer);
        let others = reports
            .reported
            .iter()
            .filter(|(other, _)| is_compared(**other));
        others
            .map(|(other, hash)| (*other, *hash == own_hash))
            .collect()
    }

    /// A `Hello` has replaced a producer. The reports of the old producer count for the new one.
    /// Otherwise no checkpoint could be confirmed while the journal is out of space, because each
    /// adapter whose writes are refused then begins a new producer every second.
    pub fn replace_producer(&mut self, replaced: Position, next: Position) {
        for reports in self.0.values_mut() {
            let hash = reports.of(replaced);
            reports.inherited.remove(&replaced);
            reports.inherited.extend(hash.map(|hash| (next, hash)));
        }
    }

    /// `own` is this adapter's producer, and `live` lists all producers that are live now.
    pub fn verdict(
        &self,
        marker: Position,
        own: Position,
        live: &[Position],
    ) -> CheckpointHashVerdict {
        let Some(reports) = self.0.get(&marker) else {
            return CheckpointHashVerdict::Open;
        };
        // Look for a difference in all reports, including those of ended producers. An adapter
        // whose hash is in the minority ends its producer in order to replay the journal, but its
        // report must still block the checkpoint.
        let mut hashes = reports.reported.values();
        let first = hashes.next();
        if hashes.any(|other| Some(other) != first) {
            return CheckpointHashVerdict::Disputed;
        }
        let Some(hash) = reports.of(own) else {
            return CheckpointHashVerdict::Open;
        };
        let confirm = live
            .iter()
            .filter(|producer| reports.of(**producer).is_some())
            .count();
        match live {
            [only] if *only == own => CheckpointHashVerdict::Alone(hash),
            _ if 2 * confirm > live.len() => CheckpointHashVerdict::Confirmed(hash),
            _ => CheckpointHashVerdict::Open,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MARKER: Position = Position(100);
    const OWN: Position = Position(1);
    const B: Position = Position(2);
    const C: Position = Position(3);
    const D: Position = Position(4);
    const E: Position = Position(5);

    fn votes(reports: &[(Position, u128)]) -> ContentHashVotes {
        let mut votes = ContentHashVotes::default();
        votes.begin(MARKER);
        for (producer, hash) in reports {
            votes.on_report(MARKER, *producer, *hash, Some(OWN));
        }
        votes
    }

    #[test]
    fn a_checkpoint_needs_an_undisputed_majority() {
        type Case<'a> = (
            &'a [(Position, u128)],
            &'a [Position],
            CheckpointHashVerdict,
        );
        let cases: &[Case<'_>] = &[
            (&[], &[OWN], CheckpointHashVerdict::Open),
            (&[(B, 7)], &[OWN, B], CheckpointHashVerdict::Open),
            (&[(OWN, 7)], &[OWN], CheckpointHashVerdict::Alone(7)),
            (&[(OWN, 7)], &[B], CheckpointHashVerdict::Open),
            (&[(OWN, 7)], &[OWN, B], CheckpointHashVerdict::Open),
            (
                &[(OWN, 7), (B, 7)],
                &[OWN, B],
                CheckpointHashVerdict::Confirmed(7),
            ),
            (
                &[(OWN, 7), (B, 7)],
                &[OWN, B, C],
                CheckpointHashVerdict::Confirmed(7),
            ),
            (
                &[(OWN, 7), (B, 7)],
                &[OWN, B, C, D],
                CheckpointHashVerdict::Open,
            ),
            (
                &[(OWN, 7), (B, 7)],
                &[OWN, C, D],
                CheckpointHashVerdict::Open,
            ),
            (
                &[(OWN, 7), (B, 7), (C, 8)],
                &[OWN, B, C],
                CheckpointHashVerdict::Disputed,
            ),
            (
                &[(OWN, 7), (B, 8), (C, 8)],
                &[OWN],
                CheckpointHashVerdict::Disputed,
            ),
            (
                &[(B, 7), (C, 8)],
                &[OWN, B, C],
                CheckpointHashVerdict::Disputed,
            ),
        ];
        for (reports, live, verdict) in cases {
            assert_eq!(
                votes(reports).verdict(MARKER, OWN, live),
                *verdict,
                "{reports:?} of {live:?}"
            );
        }
    }

    #[test]
    fn each_other_adapter_is_compared_once_both_have_reported() {
        let mut votes = votes(&[(B, 7), (C, 8)]);
        assert_eq!(
            votes.on_report(MARKER, OWN, 7, Some(OWN)),
            [(B, true), (C, false)]
        );
        assert_eq!(votes.on_report(MARKER, D, 7, Some(OWN)), [(D, true)]);
        assert_eq!(
            votes.on_report(MARKER, D, 7, Some(OWN)),
            [],
            "a repeated report is ignored"
        );
        assert_eq!(votes.on_report(MARKER, B, 9, None), []);
    }

    #[test]
    fn a_report_counts_for_the_next_producer_of_its_adapter() {
        let mut votes = votes(&[(OWN, 7), (B, 7)]);
        votes.replace_producer(OWN, C);
        votes.replace_producer(B, D);
        assert_eq!(
            votes.verdict(MARKER, C, &[C, D]),
            CheckpointHashVerdict::Confirmed(7)
        );
        assert_eq!(votes.on_report(MARKER, E, 8, Some(C)), [(E, false)]);
        assert_eq!(
            votes.verdict(MARKER, C, &[C, D, E]),
            CheckpointHashVerdict::Disputed
        );
    }

    /// A differing report counts only against the producer that sent it (`B`), because that adapter
    /// may have rebuilt its store since. If the report counted against the adapter's new producer
    /// (`D`), the disagreement would remain, and would prevent all later checkpoints.
    #[test]
    fn no_producer_is_compared_by_the_report_of_an_earlier_one() {
        let mut votes = votes(&[(B, 7)]);
        votes.replace_producer(B, D);
        assert_eq!(votes.on_report(MARKER, OWN, 8, Some(OWN)), [(B, false)]);
    }

    #[test]
    fn reports_about_unknown_positions_and_old_markers_are_not_kept() {
        let mut votes = votes(&[(OWN, 7)]);
        votes.on_report(Position(u64::MAX), OWN, 7, None);
        (101..=104).for_each(|marker| votes.begin(Position(marker)));
        assert_eq!(
            votes.0.keys().map(|marker| marker.0).collect::<Vec<_>>(),
            [101, 102, 103, 104]
        );
    }
}
