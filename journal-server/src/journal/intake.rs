//! Admission by the kind of journal. According to its record in the catalogue, a journal accepts
//! entries, the pieces of a checkpoint, or nothing.
//!
//! A finished checkpoint frees disk space, because the journal whose state it holds can then be
//! trimmed up to the checkpoint's position. So the pieces of a checkpoint are admitted even while
//! ordinary entries are refused for lack of space. Urgent entries are admitted then, too, but under
//! a rate limit. That limit does not apply to pieces, because they would exhaust it and delay the
//! adapters' urgent entries for minutes.
//!
//! Both exceptions belong to the policy `Checkpointed`, because only such a journal must write in
//! order to free space. A `Free` journal frees its space by a trim, so its entries never pass its
//! quota, or use the space that the adapters need on a full disk.

use super::NodeAdmission;
use super::append::ClientEntry;
use crate::process::env::WallClock;
use crate::refusal::{Refusal, RefusalReason};
use crate::state::{JournalRecord, TrimPolicy};

/// Disk space that a checkpoint's log may use in addition to its pieces: frame headers, a few bytes
/// for each piece, and the fixed overhead of a log.
const LOG_OVERHEAD_BYTES: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IntakePolicy {
    /// `quota_bytes` limits the journal's disk space on each node. With 0, only the disk limits the
    /// journal.
    Entries {
        quota_bytes: u64,
        policy: TrimPolicy,
    },
    /// The pieces of a checkpoint that is being written.
    Pieces { bytes_max: u64 },
    /// The journal accepts nothing, because it stores a checkpoint that is complete and registered.
    Closed,
}

impl Default for IntakePolicy {
    fn default() -> IntakePolicy {
        IntakePolicy::Entries {
            quota_bytes: 0,
            policy: TrimPolicy::Free,
        }
    }
}

impl From<&JournalRecord> for IntakePolicy {
    fn from(record: &JournalRecord) -> IntakePolicy {
        match &record.checkpoint {
            None => IntakePolicy::Entries {
                quota_bytes: record.quota_bytes,
                policy: record.policy,
            },
            Some(checkpoint) if checkpoint.registered.is_some() => IntakePolicy::Closed,
            Some(checkpoint) => IntakePolicy::Pieces {
                bytes_max: checkpoint.bytes_max,
            },
        }
    }
}

impl IntakePolicy {
    /// The time for the entries that are admitted now. A journal that has or may get a limit by age
    /// needs the time of a majority (`node/clocks.rs`). The other journals do not wait for it,
    /// because their times delete nothing.
    pub fn time_ms(self, clock: &WallClock, admission: &dyn NodeAdmission) -> Result<u64, Refusal> {
        let unknown = || {
            Refusal::new(
                RefusalReason::NotReady,
                "the leader has not heard the clocks of a majority yet",
            )
        };
        match self {
            IntakePolicy::Entries {
                policy: TrimPolicy::Free,
                ..
            } => admission.time_ms(clock).ok_or_else(unknown),
            _ => Ok(clock.now_ms()),
        }
    }

    /// Whether the journal has the policy `Checkpointed`. The journal of a checkpoint has it, too.
    pub fn is_checkpointed(self) -> bool {
        match self {
            IntakePolicy::Entries { policy, .. } => policy == TrimPolicy::Checkpointed,
            IntakePolicy::Pieces { .. } | IntakePolicy::Closed => true,
        }
    }

    /// Whether the entry counts as urgent. In a `Free` journal, every entry is ordinary.
    pub fn is_urgent(self, entry: &ClientEntry) -> bool {
        entry.urgent && self.is_checkpointed()
    }

    /// Whether the journal's quota is used up. `written_bytes` is as for [`IntakePolicy::admit`].
    pub fn is_over_quota(self, written_bytes: impl Fn() -> u64) -> bool {
        matches!(self, IntakePolicy::Entries { quota_bytes, .. } if quota_bytes > 0 && written_bytes() >= quota_bytes)
    }

    /// Admits an entry, or returns why not. `written_bytes` is the disk space that the journal's
    /// log takes.
    pub fn admit(
        self,
        entry: &ClientEntry,
        written_bytes: impl Fn() -> u64,
        admission: &dyn NodeAdmission,
    ) -> Result<(), Refusal> {
        let bytes = entry.payload.len();
        let urgent = self.is_urgent(entry);
        match self {
            IntakePolicy::Entries { .. } if !self.is_over_quota(&written_bytes) => {
                admission.admit(urgent, bytes)
            }
            IntakePolicy::Entries { .. } if urgent => admission.admit_urgent(bytes),
            IntakePolicy::Entries { .. } => {
                admission.admit(false, bytes)?;
                Err(Refusal::new(
                    RefusalReason::Quota,
                    "the journal's quota of disk space is used up: trim the journal or raise its quota",
                ))
            }
            IntakePolicy::Pieces { bytes_max } => {
                if written_bytes()
                    >= bytes_max
                        .saturating_add(bytes_max / 64)
                        .saturating_add(LOG_OVERHEAD_BYTES)
                {
                    let why = format!(
                        "the checkpoint is larger than the {bytes_max} bytes that were announced for it"
                    );
                    return Err(Refusal::new(RefusalReason::Quota, why));
                }
                admission.admit_piece()
            }
            IntakePolicy::Closed => Err(Refusal::new(
                RefusalReason::Invalid,
                "the checkpoint is registered, and takes no more entries",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{CheckpointCatalogueRecord, RegisteredCheckpoint};

    /// A disk that is low on space: ordinary entries are refused, and urgent entries have reached
    /// their rate limit.
    struct LowOnSpace;

    impl NodeAdmission for LowOnSpace {
        fn may_lead(&self, _: u64) -> bool {
            true
        }

        fn admit(&self, urgent: bool, bytes: usize) -> Result<(), Refusal> {
            if urgent {
                self.admit_urgent(bytes)
            } else {
                Err(Refusal::new(RefusalReason::OutOfSpace, "low"))
            }
        }

        fn admit_urgent(&self, _: usize) -> Result<(), Refusal> {
            Err(Refusal::new(RefusalReason::Rate, "too many"))
        }

        fn admit_piece(&self) -> Result<(), Refusal> {
            Ok(())
        }
    }

    #[test]
    fn checkpoints_are_admitted_where_entries_are_refused() {
        let checkpoint = |registered| {
            let checkpoint = Some(CheckpointCatalogueRecord {
                bytes_max: 64 << 20,
                begun_ms: 0,
                registered,
            });
            IntakePolicy::from(&JournalRecord {
                checkpoint,
                ..JournalRecord::default()
            })
        };
        let registered = RegisteredCheckpoint {
            position: 9,
            end: 2,
            bytes: 1,
            hash: [0; 16],
            time_ms: 0,
        };
        let journal = IntakePolicy::from(&JournalRecord {
            quota_bytes: 100,
            policy: TrimPolicy::Checkpointed,
            ..JournalRecord::default()
        });
        let table = [
            (journal, false, 0, Err(RefusalReason::OutOfSpace)),
            (journal, true, 0, Err(RefusalReason::Rate)),
            (journal, false, 100, Err(RefusalReason::OutOfSpace)),
            (checkpoint(None), false, 0, Ok(())),
            (checkpoint(None), true, 0, Ok(())),
            // The last piece of a checkpoint that is as large as was announced.
            (checkpoint(None), false, 64 << 20, Ok(())),
            (checkpoint(None), false, 66 << 20, Err(RefusalReason::Quota)),
            (
                checkpoint(Some(registered)),
                false,
                0,
                Err(RefusalReason::Invalid),
            ),
        ];
        for (intake, urgent, written_bytes, expected) in table {
            let entry = ClientEntry {
                payload: "a piece".into(),
                crc: 0,
                urgent,
                stamp: None,
            };
            let admitted = intake
                .admit(&entry, || written_bytes, &LowOnSpace)
                .map_err(|why| why.reason);
            assert_eq!(
                admitted, expected,
                "{intake:?}, urgent: {urgent}, {written_bytes} bytes"
            );
        }
    }

    /// The rate limit answers only for an entry that counts as urgent.
    #[test]
    fn only_a_checkpointed_journal_has_urgent_entries() {
        let entry = ClientEntry {
            payload: "urgent".into(),
            crc: 0,
            urgent: true,
            stamp: None,
        };
        for (policy, expected) in [
            (TrimPolicy::Checkpointed, RefusalReason::Rate),
            (TrimPolicy::Free, RefusalReason::OutOfSpace),
        ] {
            let intake = IntakePolicy::Entries {
                quota_bytes: 100,
                policy,
            };
            for written_bytes in [0, 100] {
                let refused = intake.admit(&entry, || written_bytes, &LowOnSpace);
                assert_eq!(
                    refused.unwrap_err().reason,
                    expected,
                    "{policy:?}, {written_bytes} bytes"
                );
            }
        }
    }
}
