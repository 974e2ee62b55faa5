//! Why an adapter ends, or fails to start. The reason decides what happens to its store, which may
//! be the last copy of the cluster. So each match that makes this decision names every reason, and
//! has no wildcard arm.

use std::fmt;

use etcd_state::mvcc::CommandRefusal;
use proto::Position;

use crate::record::JournalForked;

/// Why an adapter ends, or fails to start.
///
/// This is no [`std::error::Error`], so that `?` cannot hide a reason in an [`anyhow::Error`], from
/// which it would come back as [`AdapterEndReason::Failed`]. The same holds for [`JournalForked`]
/// and [`CannotContinue`].
#[derive(Debug)]
pub enum AdapterEndReason {
    /// A replacement of the journal was published.
    Replaced { generation: u64 },
    /// The journal's tail is lower than a position that this adapter has already seen.
    Shorter { tail: Position, seen: Position },
    /// The journal has another branch than this adapter has served.
    Forked(JournalForked),
    /// The store does not fit the journal. Only a start ends in this way.
    CannotContinue(CannotContinue),
    /// The state differs from that of other adapters.
    Diverged { position: Position },
    /// The journal has trimmed the entries that the store needs next.
    Gap { start: Position, applied: Position },
    /// This adapter's member was removed.
    Removed,
    /// The member list has no place for this adapter.
    NoMember(CommandRefusal),
    /// Another running adapter had this name first.
    NameInUse(String),
    /// Another process has taken the name from this adapter.
    NameTaken,
    /// The data directory of a running member was emptied, as `kubeadm reset` does.
    Emptied,
    /// Any other error, such as a failure of the store.
    Failed(anyhow::Error),
}

/// The adapter cannot continue its cluster on this journal. The text says why, and what ends the
/// trouble.
#[derive(Debug, Clone)]
pub struct CannotContinue(pub String);

impl AdapterEndReason {
    /// The end of an adapter whose `Hello` is refused for good.
    pub fn of_hello(refusal: CommandRefusal) -> AdapterEndReason {
        if refusal == CommandRefusal::HelloRemoved {
            AdapterEndReason::Removed
        } else {
            AdapterEndReason::NoMember(refusal)
        }
    }

    /// Whether the adapter must stay down. A restart would fail again, take the name away from
    /// another adapter, or write into a directory that must stay empty.
    pub fn is_for_good(&self) -> bool {
        match self {
            AdapterEndReason::Removed
            | AdapterEndReason::NoMember(_)
            | AdapterEndReason::NameInUse(_)
            | AdapterEndReason::NameTaken
            | AdapterEndReason::Emptied => true,
            AdapterEndReason::Replaced { .. }
            | AdapterEndReason::Shorter { .. }
            | AdapterEndReason::Forked(_)
            | AdapterEndReason::CannotContinue(_)
            | AdapterEndReason::Diverged { .. }
            | AdapterEndReason::Gap { .. }
            | AdapterEndReason::Failed(_) => false,
        }
    }

    /// Gives up the reason's type, for a command that works on a temporary store and only shows the
    /// text.
    pub fn into_error(self) -> anyhow::Error {
        match self {
            AdapterEndReason::Failed(error) => error,
            other => anyhow::Error::msg(other),
        }
    }
}

impl<E: Into<anyhow::Error>> From<E> for AdapterEndReason {
    fn from(error: E) -> AdapterEndReason {
        AdapterEndReason::Failed(error.into())
    }
}

impl fmt::Display for AdapterEndReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AdapterEndReason::Replaced { generation } => {
                write!(f, "the journal was replaced by generation {generation}")
            }
            AdapterEndReason::Shorter { tail, seen } => write!(
                f,
                "the journal ends at {tail}, and this adapter has seen it reach {seen}: it is not the same journal, or \
                 it lost entries"
            ),
            AdapterEndReason::Forked(fork) => fork.fmt(f),
            AdapterEndReason::CannotContinue(why) => f.write_str(&why.0),
            AdapterEndReason::Diverged { position } => {
                write!(
                    f,
                    "this adapter's state at {position} differs from that of other adapters"
                )
            }
            AdapterEndReason::Gap { start, applied } => {
                write!(
                    f,
                    "the journal begins at {start} now, and this adapter has applied up to {applied} only"
                )
            }
            AdapterEndReason::Removed => f.write_str("this member was removed from the cluster"),
            AdapterEndReason::NoMember(refusal) => refusal.fmt(f),
            AdapterEndReason::NameInUse(name) => {
                write!(
                    f,
                    "another adapter runs under the name `{name}`: each needs its own --name"
                )
            }
            AdapterEndReason::NameTaken => {
                f.write_str("another process has this adapter's name: each needs its own --name")
            }
            AdapterEndReason::Emptied => {
                f.write_str("the data directory was emptied while this member ran")
            }
            AdapterEndReason::Failed(error) => error.fmt(f),
        }
    }
}
