//! Bugs that the simulation plants in the rules of `notices.rs`, `terms.rs`, `suspicion.rs`,
//! `network.rs`, `journal/condition.rs` and a group's life, to prove that it would find them. Only
//! the feature `testing` compiles this module.

use std::cell::Cell;
use std::time::Duration;

use super::runtime::next_seed;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlantedFlaw {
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
    /// A poll needs no majority.
    MinorityElects,
    /// A conditional append does not wait until the entries in Raft's queue have reached the log.
    QueueIgnored,
    /// A conditional append looks only at committed entries.
    UncommittedIgnored,
    /// A leader gives a heartbeat up after 160 ms.
    ShortHeartbeatDeadline,
    /// A node acts on an entry of the catalogue that it has not synced.
    CatalogueUnsynced,
    /// A group reports a change of members that it has not committed.
    UncommittedDone,
}

thread_local! {
    static PLANTED: Cell<Option<PlantedFlaw>> = const { Cell::new(None) };
    static SUSPECTS_IN: Cell<u64> = const { Cell::new(0) };
}

/// Makes the followers on this thread suspect their leader without a reason, at one in `checks` of
/// their checks. 0 turns that off. This is no bug: no guarantee may depend on a suspicion.
pub fn suspect_at_random(checks: u64) {
    SUSPECTS_IN.set(checks);
}

/// How long a wrong suspicion lasts, if one begins now.
pub(super) fn wrong_suspicion() -> Option<Duration> {
    let checks = SUSPECTS_IN.get();
    (checks > 0 && next_seed().is_multiple_of(checks))
        .then(|| Duration::from_millis(next_seed() % 1000))
}

impl PlantedFlaw {
    /// Gives this flaw to all replicas that run on this thread.
    pub fn plant(self) {
        PLANTED.set(Some(self));
    }

    pub(crate) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }
}
