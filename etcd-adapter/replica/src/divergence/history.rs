//! Detects a disputed replay: one that does not reach the state that adapters had when the entries
//! were new.
//!
//! If this release interprets an old entry differently from the release that first applied it, a
//! replay may give later changes different revisions than they had. Clients would not notice, and
//! would continue from revisions that now mean other changes. The journal has the evidence, because
//! each status report contains its adapter's state hash at a position.
//!
//! Status reports count as votes and not as proof, because the adapter that wrote a report may
//! itself have had a wrong state. So a replay is disputed only if it differs from a majority of the
//! producers that were live then. A producer votes against the replay once two of its reports in a
//! row differ from the replay's hashes. The dispute ends once a majority agrees with the replay,
//! again in two reports in a row. Such agreement means that those adapters have reached this
//! replay's state by replaying the journal themselves, or that an operator has accepted the same
//! result on one of them.
//!
//! State hashes leave out past versions: those that were overwritten or deleted, but can still be
//! read. Registered checkpoints cover these versions. At the position of such a checkpoint, a
//! replay must have the content hash that the adapters confirmed then.
//!
//! This module does no I/O. The applier passes in what it reads, and acts on the result.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use proto::Position;

/// Number of consecutive status reports with the same result that count as a vote.
const IN_A_ROW: u32 = 2;

/// Where the state of a replay begins to differ from the state that adapters had at the time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayDispute {
    /// The last position with the same state, according to the status reports.
    pub agreed: Position,
    /// The first known position with different states.
    pub differs: Position,
    /// True if the replay differs from a checkpoint's content hash. The difference may then be in
    /// past versions, which state hashes do not cover, so equal state hashes do not end the
    /// dispute.
    pub past: bool,
}

impl ReplayDispute {
    pub fn contains(&self, position: Position) -> bool {
        self.agreed < position && position <= self.differs
    }
}

impl fmt::Display for ReplayDispute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReplayDispute {
            agreed, differs, ..
        } = self;
        write!(
            f,
            "the replayed state differs from what adapters reported, starting between {agreed} and {differs}"
        )
    }
}

/// The result of a producer's last status reports.
#[derive(Clone, Copy, Debug)]
struct Vote {
    agrees: bool,
    in_a_row: u32,
    /// The last position at which the producer agreed with the replay.
    agreed: Position,
    /// The first position after `agreed` at which the producer differed. Meaningful only while
    /// `agrees` is false.
    differs: Position,
}

/// All evidence that a replay has met, including disputes that have ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayEvidenceTally {
    /// Status reports with the replay's state hash.
    pub agreed: u64,
    /// Status reports with another state hash.
    pub differed: u64,
    pub first_dispute: Option<ReplayDispute>,
}

/// The live producers at some moment of a replay, and their votes.
#[derive(Debug)]
pub struct ReplayVoteHistory {
    began: Position,
    live: BTreeMap<Position, Option<Vote>>,
    /// The position of the last registered checkpoint whose content hash the replay matched.
    confirmed: Position,
    dispute: Option<ReplayDispute>,
    /// The positions of the replayed entries that could begin a producer: about one for each start
    /// of an adapter.
    hellos: BTreeSet<Position>,
    /// The first replayed entry whose producer never existed.
    foreign: Option<Position>,
    evidence: ReplayEvidenceTally,
}

impl ReplayVoteHistory {
    /// `began` is where the replay begins, and `live` are the producers that are live at that
    /// position.
    pub fn new(began: Position, live: impl IntoIterator<Item = Position>) -> ReplayVoteHistory {
        let live = live.into_iter().map(|producer| (producer, None)).collect();
        ReplayVoteHistory {
            began,
            live,
            confirmed: Position::NONE,
            dispute: None,
            hellos: BTreeSet::new(),
            foreign: None,
            evidence: ReplayEvidenceTally::default(),
        }
    }

    /// Takes the producer that the entry at `position` names. A producer's id is the position of
    /// its `Hello`. So if the replay has passed that position without finding a `Hello`, the entry
    /// belongs to another branch.
    pub fn on_entry(&mut self, position: Position, producer: Position) {
        if producer == Position::NONE {
            self.hellos.insert(position);
        } else if producer >= self.began && !self.hellos.contains(&producer) {
            self.foreign.get_or_insert(position);
        }
    }

    /// The position of the first entry whose producer never existed.
    pub fn foreign(&self) -> Option<Position> {
        self.foreign
    }

    pub fn add_producer(&mut self, producer: Position) {
        self.live.insert(producer, None);
    }

    pub fn remove_producer(&mut self, producer: Position) {
        self.live.remove(&producer);
    }

    /// Takes a producer's status report: `agrees` is whether its adapter had this replay's state at
    /// `position`.
    pub fn on_report(&mut self, producer: Position, position: Position, agrees: bool) {
        let Some(vote) = self.live.get_mut(&producer) else {
            return;
        };
        self.evidence.agreed += u64::from(agrees);
        self.evidence.differed += u64::from(!agrees);
        let before = vote.unwrap_or(Vote {
            agrees,
            in_a_row: 0,
            agreed: self.began,
            differs: position,
        });
        let turned = before.agrees != agrees;
        *vote = Some(Vote {
            agrees,
            in_a_row: if turned { 1 } else { before.in_a_row + 1 },
            agreed: if agrees { position } else { before.agreed },
            differs: if turned { position } else { before.differs },
        });
        let votes = |agrees| {
            self.live
                .values()
                .flatten()
                .filter(move |v| v.agrees == agrees && v.in_a_row >= IN_A_ROW)
        };
        let is_majority = |agrees| 2 * votes(agrees).count() > self.live.len();
        if self.dispute.is_some_and(|dispute| !dispute.past) && is_majority(true) {
            self.dispute = None;
        } else if self.dispute.is_none() && is_majority(false) {
            // Narrow down where the difference began, using the producers that vote against the
            // replay. It began after the latest position at which any of them agreed, and no later
            // than the earliest position at which any of them differed.
            let agreed = votes(false)
                .map(|vote| vote.agreed)
                .max()
                .unwrap_or(self.began);
            let differs = votes(false)
                .map(|vote| vote.differs)
                .min()
                .unwrap_or(position);
            let agreed = agreed.min(Position(differs.0.saturating_sub(1)));
            self.begin(ReplayDispute {
                agreed,
                differs,
                past: false,
            });
        }
    }

    /// Records whether the replay's content hash `agrees` with the checkpoint that is registered at
    /// `position`. A majority of the adapters had that checkpoint's content.
    pub fn on_checkpoint(&mut self, position: Position, agrees: bool) {
        if agrees {
            self.confirmed = position;
            self.dispute = self.dispute.filter(|dispute| !dispute.past);
        } else if self.dispute.is_none() {
            self.begin(ReplayDispute {
                agreed: self.confirmed,
                differs: position,
                past: true,
            });
        }
    }

    fn begin(&mut self, dispute: ReplayDispute) {
        self.dispute = Some(dispute);
        self.evidence.first_dispute.get_or_insert(dispute);
    }

    pub fn evidence(&self) -> ReplayEvidenceTally {
        self.evidence
    }

    /// The evidence against the replay so far.
    pub fn dispute(&self) -> Option<ReplayDispute> {
        self.dispute
    }

    /// Sets the dispute. The caller passes the dispute that was saved in the store when it
    /// continues a replay, or `None` when an operator has accepted the replay.
    pub fn resume(&mut self, dispute: Option<ReplayDispute>) {
        self.dispute = dispute;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Position = Position(1);
    const TWO: Position = Position(2);
    const THREE: Position = Position(3);

    fn of_three() -> ReplayVoteHistory {
        ReplayVoteHistory::new(ONE, [ONE, TWO, THREE])
    }

    fn report(
        history: &mut ReplayVoteHistory,
        status_reports: &[(Position, u64, bool)],
    ) -> Option<ReplayDispute> {
        status_reports.iter().for_each(|(producer, at, agrees)| {
            history.on_report(*producer, Position(*at), *agrees)
        });
        history.dispute()
    }

    #[test]
    fn a_majority_in_two_reports_in_a_row_counts_against_a_replay() {
        let mut history = of_three();
        let first = [
            (ONE, 10, true),
            (TWO, 11, true),
            (ONE, 20, false),
            (TWO, 21, false),
            (ONE, 30, false),
        ];
        assert_eq!(report(&mut history, &first), None);
        let dispute = ReplayDispute {
            agreed: Position(11),
            differs: Position(20),
            past: false,
        };
        assert_eq!(report(&mut history, &[(TWO, 31, false)]), Some(dispute));
        assert!(dispute.contains(Position(12)) && dispute.contains(Position(20)));
        assert!(!dispute.contains(Position(11)) && !dispute.contains(Position(21)));
    }

    /// Only a majority disputes a replay, because an adapter that differs may itself have had the
    /// wrong state.
    #[test]
    fn a_minority_or_a_half_is_ignored() {
        let against = |producer| {
            [
                (producer, 10, false),
                (producer, 20, false),
                (producer, 30, false),
            ]
        };
        assert_eq!(report(&mut of_three(), &against(TWO)), None);
        assert_eq!(
            report(&mut ReplayVoteHistory::new(ONE, [ONE, TWO]), &against(TWO)),
            None
        );
        assert!(report(&mut ReplayVoteHistory::new(ONE, [TWO]), &against(TWO)).is_some());
    }

    #[test]
    fn the_evidence_keeps_a_dispute_that_has_ended() {
        let mut history = ReplayVoteHistory::new(ONE, [ONE]);
        let first_dispute = report(&mut history, &[(ONE, 10, false), (ONE, 20, false)]);
        assert_eq!(
            report(
                &mut history,
                &[(ONE, 30, true), (ONE, 40, true), (ONE, 50, true)]
            ),
            None
        );
        assert!(first_dispute.is_some());
        assert_eq!(
            history.evidence(),
            ReplayEvidenceTally {
                agreed: 3,
                differed: 2,
                first_dispute
            }
        );
    }

    #[test]
    fn one_status_report_that_agrees_resets_the_count() {
        let status_reports = [(TWO, 10, false), (TWO, 20, true), (TWO, 30, false)];
        assert_eq!(
            report(&mut ReplayVoteHistory::new(ONE, [TWO]), &status_reports),
            None
        );
    }

    #[test]
    fn producers_that_have_ended_vote_no_more() {
        let mut history = of_three();
        report(&mut history, &[(TWO, 10, false), (TWO, 20, false)]);
        history.remove_producer(ONE);
        history.remove_producer(THREE);
        history.add_producer(Position(21));
        assert_eq!(
            report(&mut history, &[(TWO, 30, false)]),
            None,
            "one of two"
        );
        history.remove_producer(Position(21));
        assert!(report(&mut history, &[(TWO, 40, false)]).is_some());
    }

    /// A majority comes to agree if those adapters have replayed the journal too, or if an operator
    /// has accepted the same result on another adapter.
    #[test]
    fn a_dispute_ends_once_a_majority_agrees_in_two_reports_in_a_row() {
        let dispute = Some(ReplayDispute {
            agreed: ONE,
            differs: TWO,
            past: false,
        });
        let mut history = ReplayVoteHistory::new(ONE, [ONE]);
        history.resume(dispute);
        history.remove_producer(ONE);
        history.add_producer(TWO);
        assert_eq!(report(&mut history, &[(TWO, 10, true)]), dispute);
        assert_eq!(report(&mut history, &[(TWO, 20, true)]), None);
    }

    /// Only a matching checkpoint ends this dispute. Matching status reports do not, because the
    /// difference may be in past versions, which state hashes do not cover.
    #[test]
    fn a_checkpoint_dispute_ends_with_the_next_agreement() {
        let mut history = ReplayVoteHistory::new(ONE, [ONE]);
        history.on_checkpoint(Position(5), true);
        history.on_checkpoint(Position(9), false);
        let dispute = Some(ReplayDispute {
            agreed: Position(5),
            differs: Position(9),
            past: true,
        });
        assert_eq!(
            report(
                &mut history,
                &[(ONE, 10, true), (ONE, 20, true), (ONE, 30, true)]
            ),
            dispute
        );
        history.on_checkpoint(Position(40), true);
        assert_eq!(history.dispute(), None);
    }
}
