//! Raises the revision on a restored journal, before an adapter serves it.
//!
//! A restore may lose the newest entries, and with them revisions that clients have seen. If the adapters continued
//! from the last remaining revision, they would reuse revisions, and clients would mistake new objects for old ones. So
//! each restore raises the journal's generation. The first entry of the new generation raises the revision far above
//! the old ones, and compacts all earlier revisions ([`Command::Restored`](etcd_state::command::Command::Restored)).
//! Clients that ask for an old revision get an error, and list their keys again.
//!
//! If an adapter's state belongs to an older generation, the adapter appends that entry before it serves. Every such
//! adapter does so, because it cannot know whether another adapter has appended the entry already. Only the first of
//! these entries has an effect.

use journal_client::{AppendError, Entry, Journal};

use etcd_state::command::{EntryBody, encode};
use etcd_state::mvcc::Revision;

/// A restore raises the revision by at least this much. A cluster writes fewer revisions than this in the period whose
/// entries a restore can lose.
const RAISE: u64 = 1_000_000_000;
/// The new revision is also at least this number times the milliseconds since 1970. This matters if the same data is
/// restored twice, because adding `RAISE` alone would give the same revision both times. No cluster writes this many
/// revisions per millisecond, so the second restore starts above every revision that clients saw after the first. The
/// factor is no larger, because the new revision has 14 digits already, and Lua clients print at most 14 digits
/// exactly.
const REVISIONS_PER_MS: u64 = 10;

/// Appends the first entry of a generation. Returns false if the journal did not acknowledge it.
pub async fn begin(generation: u64, revision: Revision, now_ms: u64, journal: &dyn Journal) -> bool {
    let raise = RAISE.max((REVISIONS_PER_MS * now_ms).saturating_sub(revision.unsigned_abs()));
    // No adapter serves until this entry is in the journal. So the entry is urgent, and is admitted even if the disks
    // are nearly full.
    match journal.append(Entry::urgent(encode(&EntryBody::restored(generation, raise)))).await {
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
