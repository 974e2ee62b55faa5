//! Raises the revision on a restored journal, before an adapter serves it.
//!
//! A restore may lose the newest entries, and with them revisions that clients have seen. If the
//! adapters continued from the last remaining revision, they would reuse revisions, and clients
//! would mistake new objects for old ones. So each restore raises the journal's generation. The
//! first entry of the new generation raises the revision far above the old ones, and compacts all
//! earlier revisions ([`Command::Restored`](etcd_state::command::Command::Restored)). Clients that
//! ask for an old revision get an error, and list their keys again.
//!
//! If an adapter's state belongs to an older generation, the adapter appends that entry before it
//! serves. Every such adapter does so, because it cannot know whether another adapter has appended
//! the entry already. Only the first of these entries has an effect.
//!
//! The new revision comes from the clock alone, because the restored data does not show which
//! revisions other restores have given out. The clock counts `REVISIONS_PER_MS`, and a cluster
//! writes more slowly than that. So no revision is ever ahead of the clock, and a restore begins
//! above every revision that clients have seen, in any order of restores. A fixed step on top of
//! that would break this rule, because it would put the revision ahead of the clock.

use journal_client::{AppendError, Entry, Journal};

use etcd_state::command::{EntryBody, encode};
use etcd_state::mvcc::Revision;

/// Revisions that the clock counts in a millisecond. A cluster must write fewer than this, on
/// average over the time since its last restore. The factor is no larger, because Lua clients print
/// at most 14 digits exactly.
const REVISIONS_PER_MS: u64 = 100;
/// The clock counts revisions from the start of 2020, given here in milliseconds since 1970. With
/// this start, revisions have at most 14 digits until 2051.
const EPOCH_MS: u64 = 1_577_836_800_000;
/// The raise if the clock is not ahead of the restored revision. A cluster writes fewer revisions
/// than this in the period whose entries a restore can lose. But a second restore of the same data
/// then repeats revisions.
const RAISE_WITHOUT_CLOCK: u64 = 1_000_000_000;

/// The revision that the clock has reached at this time.
pub fn by_clock(now_ms: u64) -> Revision {
    let revisions = REVISIONS_PER_MS.saturating_mul(now_ms.saturating_sub(EPOCH_MS));
    Revision::try_from(revisions).unwrap_or(Revision::MAX)
}

/// The first entry of a generation, for a state at this revision.
pub fn first_entry(generation: u64, revision: Revision, now_ms: u64) -> EntryBody {
    let by_clock = by_clock(now_ms).unsigned_abs();
    let mut raise = by_clock.saturating_sub(revision.unsigned_abs());
    if raise == 0 {
        tracing::warn!(
            revision,
            by_clock,
            "the restored revision is ahead of the clock, raising it by a fixed step"
        );
        raise = RAISE_WITHOUT_CLOCK;
    }
    let entry = EntryBody::restored(generation, raise);
    // This entry bypasses the proposer's check of the level, and may follow a backup of any level.
    debug_assert_eq!(entry.level(), 1);
    entry
}

/// Appends the first entry of a generation. Returns false if the journal did not acknowledge it.
pub async fn begin(
    generation: u64,
    revision: Revision,
    now_ms: u64,
    journal: &dyn Journal,
) -> bool {
    // No adapter serves until this entry is in the journal. So the entry is urgent, and is admitted
    // even if the disks are nearly full.
    match journal
        .append(Entry::urgent(encode(&first_entry(
            generation, revision, now_ms,
        ))))
        .await
    {
        Ok(_) => true,
        Err(AppendError::Unknown(_)) => false,
        Err(AppendError::Rejected(refusal)) => {
            tracing::warn!(
                generation,
                "the journal was restored, but refuses the entry that raises the revision: {refusal}"
            );
            false
        }
    }
}
