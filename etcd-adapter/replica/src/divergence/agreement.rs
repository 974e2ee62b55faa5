//! Compares this adapter's state hashes with those of the other adapters, and decides which adapter
//! rebuilds its store.
//!
//! All adapters must have the same state hash at the same position. Every status report contains
//! its adapter's state hash at a position, and this adapter compares it with its own recent hashes.
//! An adapter in the minority rebuilds its store: it drops the store and replays the journal. In a
//! tie, the oldest adapter (the one whose producer began first) rebuilds at once, and the others
//! rebuild only if the disagreement persists.
//!
//! State hashes do not cover old versions of keys, which stay readable after an overwrite or a
//! delete. The content hashes that adapters report for each checkpoint cover these versions.
//! Content hashes are compared in the same way, and another adapter agrees only if its last state
//! hash and its last content hash both match this adapter's.
//!
//! This module does no I/O and reads no clock: the applier passes in the time, and acts on the
//! verdict. A report cannot be compared if its position is older than the remembered hashes. Such a
//! report counts neither as agreement nor as disagreement.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use proto::Position;
use tokio::time::Instant;

use etcd_state::command::JournaledStatusReport;

/// Number of this adapter's state hashes that are remembered. Status reports about older positions
/// cannot be compared.
const HASHES_MAX: usize = 1 << 16;
/// In a tie, the oldest adapter rebuilds its store at once. Any other adapter waits until the
/// disagreement has lasted this long.
const TIE_WAIT: Duration = Duration::from_secs(30);

/// The result of comparing another adapter's report with this adapter's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgreementVerdict {
    /// The report is about a position whose hash is not remembered.
    Unknown,
    /// The other adapter has the same state.
    Agrees,
    /// The other adapter has a different state. If `rebuild` is set, this adapter must drop its
    /// store and replay the journal.
    Disagrees { rebuild: bool },
}

/// This adapter's recent state hashes, and the last comparisons with each other live adapter.
/// Another adapter is identified by its producer, which is the position of its `Hello`.
pub struct HashAgreement {
    hashes: VecDeque<(Position, u128)>,
    compared: BTreeMap<Position, LastComparison>,
}

/// The last comparisons with one producer.
struct LastComparison {
    state: bool,
    content: bool,
    /// Since when the producer has agreed (both hashes match) or disagreed without a change.
    since: Instant,
}

impl LastComparison {
    fn agrees(&self) -> bool {
        self.state && self.content
    }
}

impl HashAgreement {
    /// `applied` is the next position to apply, and `hash` is the state hash before that position.
    pub fn new(applied: Position, hash: u128) -> HashAgreement {
        HashAgreement {
            hashes: VecDeque::from([(applied, hash)]),
            compared: BTreeMap::new(),
        }
    }

    /// Remembers `hash` as the state hash after all entries below `applied`.
    pub fn record_hash(&mut self, applied: Position, hash: u128) {
        if self.hashes.back().is_some_and(|(last, _)| *last >= applied) {
            return;
        }
        self.hashes.push_back((applied, hash));
        if self.hashes.len() > HASHES_MAX {
            self.hashes.pop_front();
        }
    }

    /// Forgets producers that are gone.
    pub fn retain(&mut self, is_live: impl Fn(Position) -> bool) {
        self.compared.retain(|producer, _| is_live(*producer));
    }

    /// Whether the state hash in a status report equals this adapter's hash at the same position.
    /// `None` if the position is not remembered any more.
    pub fn agrees(&self, status_report: JournaledStatusReport) -> Option<bool> {
        // Positions without an entry change nothing, so use the last remembered hash at or below
        // the reported position.
        let after = self
            .hashes
            .partition_point(|(position, _)| *position <= status_report.applied);
        let (_, hash) = self.hashes.get(after.checked_sub(1)?)?;
        Some(*hash == status_report.hash)
    }

    /// Compares the status report of producer `reporter`. `own` is this adapter's producer, if it
    /// has one.
    pub fn compare(
        &mut self,
        own: Option<Position>,
        reporter: Position,
        status_report: JournaledStatusReport,
        now: Instant,
    ) -> AgreementVerdict {
        let Some(agrees) = self.agrees(status_report) else {
            return AgreementVerdict::Unknown;
        };
        self.classify(own, reporter, now, |compared| compared.state = agrees)
    }

    /// Records whether producer `reporter` has the same content hash for a checkpoint as this
    /// adapter.
    pub fn compare_content(
        &mut self,
        own: Option<Position>,
        reporter: Position,
        agrees: bool,
        now: Instant,
    ) -> AgreementVerdict {
        self.classify(own, reporter, now, |compared| compared.content = agrees)
    }

    fn classify(
        &mut self,
        own: Option<Position>,
        reporter: Position,
        now: Instant,
        update: impl FnOnce(&mut LastComparison),
    ) -> AgreementVerdict {
        let compared = self.compared.entry(reporter).or_insert(LastComparison {
            state: true,
            content: true,
            since: now,
        });
        let before = compared.agrees();
        update(compared);
        if compared.agrees() != before {
            compared.since = now;
        }
        let since = compared.since;
        if compared.agrees() {
            return AgreementVerdict::Agrees;
        }
        let (with_us, against) = self.votes();
        // A producer is the position of its `Hello`, so the oldest adapter has the lowest producer.
        let first = own.is_some_and(|own| self.compared.keys().all(|other| own < *other));
        let our_turn = first || now.saturating_duration_since(since) > TIE_WAIT;
        AgreementVerdict::Disagrees {
            rebuild: against > with_us || (against == with_us && our_turn),
        }
    }

    /// How many other adapters were compared.
    pub fn compared_producers(&self) -> usize {
        self.compared.len()
    }

    /// Whether all adapters that were compared have this adapter's state.
    pub fn is_unanimous(&self) -> bool {
        self.votes().1 == 0
    }

    /// Whether this adapter's state lacks a majority among the compared adapters, counting this
    /// one. Then this adapter may be the wrong one, and should not serve clients.
    pub fn is_doubtful(&self) -> bool {
        let (with_us, against) = self.votes();
        against >= with_us
    }

    /// Returns two counts: the adapters that have this adapter's state, including this one, and the
    /// adapters that have a different state.
    fn votes(&self) -> (usize, usize) {
        let against = self
            .compared
            .values()
            .filter(|compared| !compared.agrees())
            .count();
        (1 + self.compared.len() - against, against)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLDER: Position = Position(3);
    const OWN: Position = Position(5);
    const YOUNGER: Position = Position(7);
    const YOUNGEST: Position = Position(9);

    fn status_report(applied: u64, hash: u128) -> JournaledStatusReport {
        JournaledStatusReport {
            applied: Position(applied),
            hash,
            revision: 1,
            time_ms: 0,
            flushed: Position(1),
            level: 1,
            ready: true,
            listens: false,
        }
    }

    /// An adapter whose state hash was 100 at position 10, and is 200 at its current position, 20.
    fn replica() -> HashAgreement {
        let mut agreement = HashAgreement::new(Position(10), 100);
        agreement.record_hash(Position(20), 200);
        agreement
    }

    fn at(seconds: u64, begin: Instant) -> Instant {
        begin + Duration::from_secs(seconds)
    }

    #[test]
    fn positions_without_entries_keep_the_previous_hash() {
        let mut replica = replica();
        let now = Instant::now();
        assert_eq!(
            replica.compare(Some(OWN), YOUNGER, status_report(10, 100), now),
            AgreementVerdict::Agrees
        );
        assert_eq!(
            replica.compare(Some(OWN), YOUNGER, status_report(19, 100), now),
            AgreementVerdict::Agrees
        );
        assert_eq!(
            replica.compare(Some(OWN), YOUNGER, status_report(25, 200), now),
            AgreementVerdict::Agrees
        );
    }

    #[test]
    fn positions_older_than_the_kept_hashes_are_not_compared() {
        let mut replica = replica();
        let now = Instant::now();
        assert_eq!(
            replica.compare(Some(OWN), YOUNGER, status_report(9, 1), now),
            AgreementVerdict::Unknown
        );
        for position in 21..=20 + HASHES_MAX as u64 {
            replica.record_hash(Position(position), 1);
        }
        assert_eq!(
            replica.compare(Some(OWN), YOUNGER, status_report(20, 5), now),
            AgreementVerdict::Unknown
        );
        assert_eq!(
            replica.compare(Some(OWN), YOUNGER, status_report(21, 1), now),
            AgreementVerdict::Agrees
        );
    }

    #[test]
    fn a_minority_is_rebuilt_whatever_its_age() {
        let now = Instant::now();
        let mut alone = replica();
        alone.compare(Some(YOUNGEST), OLDER, status_report(20, 7), now);
        let verdict = alone.compare(Some(YOUNGEST), YOUNGER, status_report(20, 7), now);
        assert_eq!(verdict, AgreementVerdict::Disagrees { rebuild: true });
        assert!(alone.is_doubtful());
        let mut among_two = replica();
        among_two.compare(Some(OLDER), YOUNGER, status_report(20, 200), now);
        let verdict = among_two.compare(Some(OLDER), YOUNGEST, status_report(20, 7), at(90, now));
        assert_eq!(verdict, AgreementVerdict::Disagrees { rebuild: false });
        assert!(!among_two.is_doubtful());
    }

    #[test]
    fn of_two_that_disagree_the_older_is_rebuilt_first() {
        let now = Instant::now();
        let mut older = replica();
        assert_eq!(
            older.compare(Some(OWN), YOUNGER, status_report(20, 7), now),
            AgreementVerdict::Disagrees { rebuild: true }
        );
        let mut younger = replica();
        assert_eq!(
            younger.compare(Some(OWN), OLDER, status_report(20, 7), now),
            AgreementVerdict::Disagrees { rebuild: false }
        );
        assert!(
            younger.is_doubtful(),
            "with two adapters, either may be the wrong one"
        );
        let still = younger.compare(Some(OWN), OLDER, status_report(20, 7), at(31, now));
        assert_eq!(still, AgreementVerdict::Disagrees { rebuild: true });
    }

    #[test]
    fn if_a_replay_does_not_help_the_other_adapter_is_rebuilt() {
        let now = Instant::now();
        let mut corrupt = replica();
        assert_eq!(
            corrupt.compare(Some(OWN), OLDER, status_report(20, 7), now),
            AgreementVerdict::Disagrees { rebuild: false }
        );
        // The other adapter has rebuilt its store and come back with a new producer. So `corrupt`
        // is now the older of the two, and must rebuild in the tie.
        corrupt.retain(|producer| producer != OLDER);
        let verdict = corrupt.compare(Some(OWN), YOUNGER, status_report(20, 7), at(3, now));
        assert_eq!(verdict, AgreementVerdict::Disagrees { rebuild: true });
    }

    #[test]
    fn agreement_is_unanimous_again_once_all_reports_match() {
        let now = Instant::now();
        let mut replica = replica();
        replica.compare(Some(OWN), OLDER, status_report(20, 7), now);
        assert_eq!(
            replica.compare(Some(OWN), YOUNGER, status_report(20, 200), now),
            AgreementVerdict::Agrees
        );
        assert!(!replica.is_unanimous());
        assert_eq!(
            replica.compare(Some(OWN), OLDER, status_report(20, 200), now),
            AgreementVerdict::Agrees
        );
        assert!(replica.is_unanimous());
    }

    #[test]
    fn equal_state_hashes_do_not_end_a_disagreement_about_content() {
        let now = Instant::now();
        let mut replica = replica();
        let differs = replica.compare_content(Some(OWN), OLDER, false, now);
        assert_eq!(differs, AgreementVerdict::Disagrees { rebuild: false });
        assert_eq!(
            replica.compare(Some(OWN), OLDER, status_report(20, 200), now),
            differs
        );
        assert_eq!(
            replica.compare_content(Some(OWN), OLDER, true, now),
            AgreementVerdict::Agrees
        );
        assert!(replica.is_unanimous());
    }
}
