//! The outcomes of one append stream, in the order in which its entries arrived.
//!
//! Each entry gets a slot in [`AppendOutcomeQueue`]. Raft's task settles a slot (sets its outcome)
//! by calling the entry's `AppendResponder`. Slots are nearly always settled in order. The stream's
//! task takes consecutive equal outcomes as one run, and answers each run with one message.
//!
//! Invariants: every issued slot is answered exactly once, in order; an outcome that is set never
//! changes; a settled slot holds no resources of the node, even if the stream never takes its
//! outcome.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::Arc;

use journal_client::assert_promise;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::refusal::Refusal;

/// An outcome other than committed: the entry was rejected, or its outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UncommittedOutcome {
    Rejected(Refusal),
    Unknown(String),
}

/// A run of equal outcomes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutcomeRun {
    Committed { first: u64, last: u64 },
    Rejected { count: u64, why: Refusal },
    Unknown { count: u64, why: String },
}

/// Resources of the node that several entries share. They are released when the last of these
/// entries has its outcome.
pub type EntryResources = Arc<dyn Debug + Send + Sync>;

#[derive(Debug, Default)]
pub struct AppendOutcomeQueue {
    slots: Mutex<Slots>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct Slots {
    /// The number of the first slot in `pending`. All earlier slots are answered.
    base: u64,
    pending: VecDeque<Slot>,
    /// Bytes of the entries in `pending`.
    bytes: usize,
    /// The position of the last entry that was answered as committed.
    last_committed: Option<u64>,
    /// When the front of the queue was last settled.
    settled: Option<Instant>,
}

#[derive(Debug)]
struct Slot {
    bytes: usize,
    outcome: Outcome,
}

#[derive(Debug)]
enum Outcome {
    /// No outcome yet. Setting one replaces this variant, which drops the entry's share of the
    /// resources.
    Open(
        #[expect(
            dead_code,
            reason = "held only so that dropping it releases the resources"
        )]
        EntryResources,
    ),
    At(u64),
    Settled(UncommittedOutcome),
}

impl AppendOutcomeQueue {
    /// Allocates the next slot for an entry of size `bytes`, and returns the slot's number.
    pub fn allocate_slot(&self, bytes: usize, resources: EntryResources) -> u64 {
        let mut slots = self.slots.lock();
        slots.bytes += bytes;
        slots.pending.push_back(Slot {
            bytes,
            outcome: Outcome::Open(resources),
        });
        slots.base + slots.pending.len() as u64 - 1
    }

    /// The total size of the entries whose outcomes `take_settled` has not returned yet. The stream
    /// limits this number (backpressure), which also bounds the memory of the waiting answers.
    pub fn unanswered_bytes(&self) -> usize {
        self.slots.lock().bytes
    }

    pub fn committed(&self, slot: u64, position: u64) {
        self.set(slot, Outcome::At(position));
    }

    pub fn settle(&self, slot: u64, outcome: UncommittedOutcome) {
        self.set(slot, Outcome::Settled(outcome));
    }

    fn set(&self, slot: u64, outcome: Outcome) {
        let mut slots = self.slots.lock();
        debug_assert!(
            slot < slots.base + slots.pending.len() as u64,
            "slot {slot} was never issued"
        );
        let Some(index) = slot.checked_sub(slots.base) else {
            return;
        };
        let Some(slot) = slots.pending.get_mut(index as usize) else {
            return;
        };
        if let Outcome::At(position) = outcome {
            debug_assert!(
                matches!(
                    slot.outcome,
                    Outcome::Open(_) | Outcome::Settled(UncommittedOutcome::Unknown(_))
                ),
                "the entry at {position} was rejected or committed before"
            );
        }
        if matches!(slot.outcome, Outcome::Open(_)) {
            slot.outcome = outcome;
            // Wake the stream's task only for the front slot, because answers go out in order, so a
            // later slot has to wait for the front anyway.
            if index == 0 {
                slots.settled = Some(Instant::now());
                drop(slots);
                self.changed.notify_one();
            }
        }
    }

    /// Settles all entries that are still open, because the stream ends now.
    pub fn settle_open(&self, outcome: &UncommittedOutcome) {
        let mut slots = self.slots.lock();
        for slot in &mut slots.pending {
            if matches!(slot.outcome, Outcome::Open(_)) {
                slot.outcome = Outcome::Settled(outcome.clone());
            }
        }
        drop(slots);
        self.changed.notify_one();
    }

    /// Whether no entry waits for an answer.
    pub fn is_empty(&self) -> bool {
        self.slots.lock().pending.is_empty()
    }

    /// When the slot at the front of the queue was last settled. That is when the latest outcomes
    /// became ready for `take_settled`, whether or not they have been taken since.
    pub fn settled(&self) -> Option<Instant> {
        self.slots.lock().settled
    }

    /// Waits until something may have been settled.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Takes the settled outcomes at the front, merged into runs.
    pub fn take_settled(&self) -> Vec<OutcomeRun> {
        let mut slots = self.slots.lock();
        let mut runs: Vec<OutcomeRun> = Vec::new();
        while let Some(slot) = slots.pending.front() {
            if matches!(slot.outcome, Outcome::Open(_)) {
                break;
            }
            let slot = slots.pending.pop_front().expect("the front was just seen");
            slots.base += 1;
            slots.bytes -= slot.bytes;
            debug_assert!(slots.bytes == 0 || !slots.pending.is_empty());
            if let Outcome::At(position) = slot.outcome {
                let previous = slots.last_committed.replace(position);
                assert_promise!(
                    previous < Some(position),
                    "position {position} is acknowledged after {previous:?}"
                );
            }
            match (slot.outcome, runs.last_mut()) {
                (Outcome::At(position), Some(OutcomeRun::Committed { last, .. }))
                    if *last + 1 == position =>
                {
                    *last = position;
                }
                (Outcome::At(position), _) => {
                    runs.push(OutcomeRun::Committed {
                        first: position,
                        last: position,
                    });
                }
                (
                    Outcome::Settled(UncommittedOutcome::Rejected(why)),
                    Some(OutcomeRun::Rejected { count, why: seen }),
                ) if why == *seen => {
                    *count += 1;
                }
                (Outcome::Settled(UncommittedOutcome::Rejected(why)), _) => {
                    runs.push(OutcomeRun::Rejected { count: 1, why })
                }
                (
                    Outcome::Settled(UncommittedOutcome::Unknown(why)),
                    Some(OutcomeRun::Unknown { count, why: seen }),
                ) if why == *seen => {
                    *count += 1;
                }
                (Outcome::Settled(UncommittedOutcome::Unknown(why)), _) => {
                    runs.push(OutcomeRun::Unknown { count: 1, why })
                }
                (Outcome::Open(_), _) => unreachable!("open slots end the loop"),
            }
        }
        runs
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::refusal;

    fn nothing() -> EntryResources {
        Arc::new(())
    }

    #[test]
    fn answers_keep_the_order_of_the_entries() {
        let outcomes = AppendOutcomeQueue::default();
        for _ in 0..4 {
            outcomes.allocate_slot(10, nothing());
        }
        outcomes.committed(1, 8);
        outcomes.committed(2, 9);
        assert_eq!(outcomes.take_settled(), []);
        outcomes.committed(0, 7);
        assert_eq!(
            outcomes.take_settled(),
            [OutcomeRun::Committed { first: 7, last: 9 }]
        );
        assert_eq!(outcomes.unanswered_bytes(), 10);
        outcomes.settle(3, UncommittedOutcome::Rejected(refusal::no_quorum()));
        assert_eq!(
            outcomes.take_settled(),
            [OutcomeRun::Rejected {
                count: 1,
                why: refusal::no_quorum()
            }]
        );
        assert!(outcomes.is_empty());
    }

    #[test]
    fn a_gap_between_positions_begins_a_new_run() {
        let outcomes = AppendOutcomeQueue::default();
        for (slot, position) in [5, 6, 9].into_iter().enumerate() {
            outcomes.allocate_slot(1, nothing());
            outcomes.committed(slot as u64, position);
        }
        let runs = [
            OutcomeRun::Committed { first: 5, last: 6 },
            OutcomeRun::Committed { first: 9, last: 9 },
        ];
        assert_eq!(outcomes.take_settled(), runs);
    }

    #[test]
    fn a_settled_outcome_is_never_changed() {
        let outcomes = AppendOutcomeQueue::default();
        outcomes.allocate_slot(1, nothing());
        outcomes.allocate_slot(1, nothing());
        outcomes.committed(0, 3);
        outcomes.settle_open(&UncommittedOutcome::Unknown("gone".into()));
        outcomes.committed(1, 4);
        let unknown = OutcomeRun::Unknown {
            count: 1,
            why: "gone".into(),
        };
        assert_eq!(
            outcomes.take_settled(),
            [OutcomeRun::Committed { first: 3, last: 3 }, unknown]
        );
    }

    #[test]
    fn decided_entries_release_their_resources() {
        let outcomes = AppendOutcomeQueue::default();
        let first = nothing();
        let second = nothing();
        for held in [&first, &first, &second] {
            outcomes.allocate_slot(10, held.clone());
        }
        outcomes.committed(1, 4);
        assert_eq!(
            Arc::strong_count(&first),
            2,
            "one of the two is not decided"
        );
        outcomes.committed(0, 3);
        assert_eq!(
            (Arc::strong_count(&first), Arc::strong_count(&second)),
            (1, 2)
        );
        outcomes.settle_open(&UncommittedOutcome::Unknown("gone".into()));
        assert_eq!(Arc::strong_count(&second), 1);
        assert_eq!(
            outcomes.unanswered_bytes(),
            30,
            "answers must count until they are taken"
        );
    }
}
