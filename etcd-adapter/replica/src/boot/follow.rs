//! Moves a data directory to the replacement of its journal.
//!
//! The old store is first set aside, and then the record is changed. So wherever the process ends,
//! the old store exists under the record of its own journal. It is deleted only when space is
//! short, and only if a journal is shown to hold its data. Positions do not show that, because after
//! a fork two branches have the same positions.

use anyhow::{Context, anyhow};
use etcd_state::mvcc::ContentHasher;
use futures::StreamExt;
use proto::tool::TOOL;
use tokio::time::timeout;

use super::begin::{BootSources, registered};
use super::find::{READ_MAX, check_continues};
use super::progress::BootStep;
use crate::end::AdapterEndReason;
use crate::record::LocalJournalRecord;
use crate::store::StoreJournalPosition;

impl BootSources<'_> {
    /// Sets aside the store of the journal in `earlier`, if it holds anything, and records the
    /// replacement.
    pub(super) async fn follow(
        &self,
        earlier: &LocalJournalRecord,
    ) -> Result<(), AdapterEndReason> {
        check_continues(earlier, self.description).map_err(AdapterEndReason::CannotContinue)?;
        self.keep_earlier_stores()?;
        let place = self.data_directory.place();
        let origin = self.open(|data_directory| {
            let store = data_directory.open()?;
            store.flush()?;
            store.origin()
        });
        let is_redundant = match origin.await {
            Ok(None) => {
                self.data_directory
                    .discard()
                    .with_context(|| format!("cannot delete the store in {place}"))?;
                return Ok(self.record_replacement()?);
            }
            Ok(Some(origin)) => self.is_redundant(earlier, origin).await,
            Err(error) if error.is_damage() => false,
            Err(error) => {
                return Err(anyhow!(error)
                    .context(format!("cannot open the store in {place}"))
                    .into());
            }
        };
        let kept = self.data_directory.set_aside(earlier);
        let place = kept.with_context(|| format!("cannot set aside the store in {place}"))?;
        if let Some(space) = self.store_space.filter(|_| is_redundant) {
            space.mark_redundant(&place);
            tracing::info!(
                place,
                "the old store is kept: delete it once you have checked the new journal"
            );
        } else {
            tracing::warn!(
                place,
                "the old store is kept, because it may hold writes that the restored journal lacks: read it with \
                 `{TOOL} restore`, and delete it when it is no longer needed"
            );
        }
        Ok(self.record_replacement()?)
    }

    /// The stores of earlier replacements may be the last copies again, because the journals that
    /// held their data may be lost.
    fn keep_earlier_stores(&self) -> anyhow::Result<()> {
        let Some(space) = self.store_space else {
            return Ok(());
        };
        space
            .unmark_redundant()
            .context("cannot protect the kept stores from deletion")
    }

    fn record_replacement(&self) -> anyhow::Result<()> {
        tracing::info!(
            generation = self.description.generation,
            "following the replacement of the journal"
        );
        self.data_directory
            .keep_record(&LocalJournalRecord::of(self.description))
            .context("cannot write the record")
    }

    /// Whether the old store may be deleted once space is short.
    async fn is_redundant(&self, old: &LocalJournalRecord, origin: StoreJournalPosition) -> bool {
        if self.store_space.is_none() || old.is_ahead || origin.journal != old.identity.key {
            return false;
        }
        let checksum = timeout(READ_MAX, self.checksum_in_closed(old, origin)).await;
        checksum == Ok(Some(origin.checksum)) || self.replacement_holds(origin).await
    }

    /// The checksum that the closed journal has at the position of the store's last entry.
    async fn checksum_in_closed(
        &self,
        old: &LocalJournalRecord,
        origin: StoreJournalPosition,
    ) -> Option<u32> {
        if old.cluster_id != self.description.cluster_id {
            return None;
        }
        // `read_checkpoint` opens any journal of the same nodes by its id.
        let journal = self.journal.read_checkpoint(old.id);
        let described = journal.describe().await.ok()?;
        if !described.closed || !old.is_of(&described) || described.tail <= origin.entry {
            return None;
        }
        let mut runs = journal.tail(origin.entry).await.ok()?;
        let run = runs.next().await?.ok()?;
        let entry = run.entries.first()?;
        (entry.position == origin.entry).then_some(entry.crc)
    }

    /// Whether the replacement has a checkpoint with exactly the store's keys and values.
    async fn replacement_holds(&self, origin: StoreJournalPosition) -> bool {
        let source = self.description.filled_from.as_ref();
        if !source.is_some_and(|it| it.key == origin.journal && origin.entry < it.position) {
            return false;
        }
        let hashing = self.open(|data_directory| {
            let loaded = data_directory.open()?.load()?;
            Ok(loaded.map(|(_, state)| ContentHasher::of(&state)))
        });
        let step = BootStep::Reading(self.data_directory.place());
        let Ok(Some(hash)) = self.progress.follow(step, hashing).await else {
            return false;
        };
        registered(self.description.clone()).any(|(_, checkpoint)| checkpoint.hash.0 == hash)
    }
}
