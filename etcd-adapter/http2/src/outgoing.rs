//! Queues of the streams that have data to send and are blocked by flow control: by their own window or by the
//! connection's.
//!
//! Each stream is in at most one queue, and remembers its place there, so it can be removed in logarithmic time. A
//! client can change the windows of all streams at once, through its setting for the initial window. Such a change does
//! not iterate over the streams. Instead, the blocked streams are sorted by the initial window that they need, so
//! [`Outgoing::pop`] finds the unblocked ones when the session next sends.

use std::collections::{BTreeMap, BTreeSet};

/// The place of a stream in the queues.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Place {
    #[default]
    Nowhere,
    /// The stream waits for the connection's window. The number is its key in that queue, where the lowest goes first.
    Turn(u64),
    /// The stream waits for its own window. That window opens with a WINDOW_UPDATE, or when the client raises its
    /// setting for the initial window above this value.
    Closed(i64),
}

#[derive(Debug, Default)]
pub struct Outgoing {
    turns: BTreeMap<u64, usize>,
    next: u64,
    closed: BTreeSet<(i64, usize)>,
}

impl Outgoing {
    /// Queues the stream that occupies this slot of the session. The stream's window is `credit + initial`, where
    /// `initial` is the client's setting for the initial window.
    pub fn insert(&mut self, slot: usize, credit: i64, initial: i64) -> Place {
        if credit + initial <= 0 {
            self.closed.insert((-credit, slot));
            return Place::Closed(-credit);
        }
        let turn = self.next;
        self.next += 1;
        self.turns.insert(turn, slot);
        Place::Turn(turn)
    }

    pub fn remove(&mut self, slot: usize, place: Place) {
        let removed = match place {
            Place::Nowhere => true,
            Place::Turn(turn) => self.turns.remove(&turn) == Some(slot),
            Place::Closed(needed) => self.closed.remove(&(needed, slot)),
        };
        debug_assert!(removed, "{slot} is not in its place");
    }

    /// The slot whose stream sends next. Streams that were unblocked by an increase of the initial window come first.
    pub fn pop(&mut self, initial: i64) -> Option<usize> {
        if self.closed.first().is_some_and(|(needed, _)| *needed < initial) {
            return self.closed.pop_first().map(|(_, slot)| slot);
        }
        self.turns.pop_first().map(|(_, slot)| slot)
    }

    pub fn clear(&mut self) {
        self.turns.clear();
        self.closed.clear();
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.turns.len() + self.closed.len()
    }
}
