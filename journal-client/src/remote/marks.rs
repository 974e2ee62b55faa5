//! Fork detection in the client (ADR 40): remembers which branch the client has read, as a *mark*.
//! The client sends its last mark with every tail stream, append stream and tail check, and the
//! nodes decide whether the journal has forked.
//!
//! A node compares only when a call begins. So a stream that is open already may deliver another
//! branch than a second stream does, or than the one whose tail the leader has confirmed. This
//! module catches these cases. It gives no verdict, because it cannot know which branch has the
//! majority. The call is merely repeated with the last mark.

use parking_lot::Mutex;
use proto::{BranchMark, journal as wire};

#[derive(Default)]
pub(crate) struct BranchMarks(Mutex<State>);

#[derive(Default)]
struct State {
    /// The furthest mark that a reader was given.
    read: Option<BranchMark>,
    /// The mark of the last tail check.
    confirmed: Option<BranchMark>,
}

impl BranchMarks {
    pub fn last(&self) -> Option<wire::Mark> {
        self.0.lock().read.map(Into::into)
    }

    pub fn remember(&self, mark: BranchMark) {
        self.0.lock().advance(mark);
    }

    /// Returns whether a run with this mark may be delivered, and if so, remembers the mark.
    pub fn on_run(&self, mark: Option<wire::Mark>) -> bool {
        let Some(mark) = mark.map(BranchMark::from) else {
            return true;
        };
        let mut state = self.0.lock();
        // A confirmed mark stops only one run, because it may itself be of a branch that the
        // journal has lost.
        let contradicts = state
            .confirmed
            .take_if(|confirmed| confirmed.contradicts(&mark))
            .is_some()
            || state.read.is_some_and(|read| read.contradicts(&mark));
        if !contradicts {
            state.advance(mark);
        }
        !contradicts
    }

    /// Returns whether a tail with this mark may be reported.
    pub fn on_tail(&self, mark: Option<wire::Mark>) -> bool {
        let mut state = self.0.lock();
        state.confirmed = mark.map(BranchMark::from);
        state
            .read
            .zip(state.confirmed)
            .is_none_or(|(read, confirmed)| !read.contradicts(&confirmed))
    }
}

impl State {
    fn advance(&mut self, mark: BranchMark) {
        if self.read.is_none_or(|read| read.position < mark.position) {
            self.read = Some(mark);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(since: u64, position: u64, nonce: u32) -> Option<wire::Mark> {
        Some(wire::Mark {
            position,
            since,
            nonce,
            checksum: 0,
        })
    }

    #[test]
    fn two_streams_cannot_splice_two_branches() {
        let marks = BranchMarks::default();
        assert!(marks.on_run(mark(1, 150, 7)) && marks.on_run(mark(1, 90, 7)));
        assert!(
            !marks.on_run(mark(101, 200, 8)),
            "another leader has written from 101 on"
        );
        assert!(
            !marks.on_run(mark(1, 200, 8)),
            "another leader has begun at the same position"
        );
        assert_eq!(marks.last(), mark(1, 150, 7));
        assert!(marks.on_run(mark(151, 200, 8)));
    }

    #[test]
    fn a_tail_and_a_run_of_two_branches_answer_no_read() {
        let run = mark(1, 150, 7);
        let tail = mark(101, 120, 8);
        let marks = BranchMarks::default();
        assert!(marks.on_run(run) && !marks.on_tail(tail));
        let marks = BranchMarks::default();
        assert!(marks.on_tail(tail) && !marks.on_run(run));
    }
}
