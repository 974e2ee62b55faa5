//! Why a recovery cannot go on. The recovery decides it, and the archiver's metrics report it.

use std::fmt;

/// Why a recovery cannot go on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryBlocked {
    pub cause: BlockedCause,
    pub why: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockedCause {
    /// The old majority may return.
    MayReturn,
    /// A node or an adapter still sees a leader.
    HasLeader,
    /// The copies hold two branches.
    Forked,
    /// Another journal has the name.
    OtherJournal,
    /// An adapter runs, but does not hand out its state.
    AdapterRefuses,
    /// The fence does not hold for a lost voter or a silent adapter.
    Fence,
    NoSource,
    MaxLoss,
    /// A step has failed.
    Failed,
}

impl BlockedCause {
    /// Whether a person is needed. Without evidence there may be no outage at all, and an outage
    /// pages by itself.
    pub fn pages(self) -> bool {
        !matches!(self, BlockedCause::MayReturn | BlockedCause::HasLeader)
    }

    pub fn because(self, why: impl Into<String>) -> RecoveryBlocked {
        RecoveryBlocked {
            cause: self,
            why: why.into(),
        }
    }
}

impl fmt::Display for RecoveryBlocked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

impl std::error::Error for RecoveryBlocked {}

impl From<anyhow::Error> for RecoveryBlocked {
    fn from(error: anyhow::Error) -> RecoveryBlocked {
        BlockedCause::Failed.because(format!("{error:#}"))
    }
}

impl From<journal_client::Error> for RecoveryBlocked {
    fn from(error: journal_client::Error) -> RecoveryBlocked {
        anyhow::Error::new(error).into()
    }
}
