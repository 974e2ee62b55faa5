//! Bugs that the simulation plants in the rules of `notices.rs` and `terms.rs`, to prove that it would find them. No
//! program that is released calls [`Flaw::plant`].

use std::cell::Cell;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    /// A tail check ignores what the leader has announced.
    AnnouncedIgnored,
    /// A tail check returns what the leader has announced, without waiting until it is committed.
    AnnouncedAnswered,
    /// The leader announces entries before it has synced them.
    Unsynced,
    /// Entries of earlier terms are announced and delivered.
    EarlierTerm,
    /// A reader's mark is compared by its position alone.
    ReadersUncompared,
}

thread_local! {
    static PLANTED: Cell<Option<Flaw>> = const { Cell::new(None) };
}

impl Flaw {
    /// Gives this flaw to all replicas that run on this thread.
    pub fn plant(self) {
        PLANTED.set(Some(self));
    }

    pub(super) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }
}
