//! Compaction: afterwards, nothing below its revision can be read.
//!
//! A compaction only sets one number. The versions that it makes unreadable are removed from the
//! index (*forgotten*) later, in small steps and at each adapter's own pace
//! ([`super::MvccState::forget`]). So decisions, answers and hashes must be the same however much
//! an adapter has forgotten.

use super::state::MvccState;
use super::types::{CommandRefusal, Revision};

/// Checks that the state can be compacted to a revision.
pub(super) fn check(state: &MvccState, revision: Revision) -> Result<(), CommandRefusal> {
    if revision <= state.compact_revision {
        return Err(CommandRefusal::Compacted);
    }
    if revision > state.revision {
        return Err(CommandRefusal::FutureRevision);
    }
    Ok(())
}
