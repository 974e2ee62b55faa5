//! Refusals that several parts of this server return, worded once.

pub use journal_client::{Refusal, RefusalReason};

/// `leader` is the leader's address.
pub fn not_leader(leader: Option<String>) -> Refusal {
    let message = match &leader {
        Some(address) => format!("this node does not lead the journal; {address} does"),
        None => "this node does not lead the journal, and knows of no leader".to_owned(),
    };
    Refusal::new(RefusalReason::NotLeader, message).with_leader(leader)
}

pub fn moved(leader: Option<String>) -> Refusal {
    Refusal::new(
        RefusalReason::Moved,
        "the leadership of the journal is being moved",
    )
    .with_leader(leader)
}

pub fn no_quorum() -> Refusal {
    Refusal::new(
        RefusalReason::NoQuorum,
        "the leader cannot reach a quorum of the journal's nodes",
    )
}

/// A new leader does not know the tail until it has committed its first entry.
pub fn nothing_committed() -> Refusal {
    Refusal::new(
        RefusalReason::NotReady,
        "the new leader has not committed its first entry yet",
    )
}

pub fn closed() -> Refusal {
    Refusal::new(
        RefusalReason::Closed,
        "the journal is closed, because a restore replaces it",
    )
}

pub fn shutting_down() -> Refusal {
    Refusal::new(RefusalReason::ShuttingDown, "this node is shutting down")
}

/// Uses the reason `ShuttingDown`, because that makes the client go to another node.
pub fn removed() -> Refusal {
    let message =
        "this node was removed from the cluster: it serves no clients, and can be shut down";
    Refusal::new(RefusalReason::ShuttingDown, message)
}

pub fn no_such_journal(which: impl std::fmt::Display) -> Refusal {
    Refusal::new(
        RefusalReason::NoSuchJournal,
        format!("there is no journal {which}"),
    )
}
