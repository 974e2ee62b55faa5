//! Moves a data directory to the replacement of its journal.
//!
//! The old store is first set aside, and then the record is changed. So wherever the process ends,
//! the old store exists under the record of its own journal. It is deleted only when space is
//! short, and only if the replacement or the closed journal has all its positions. Positions do not
//! prove the same history, so that is no reason to delete it while there is room.
//!
//! A store stays redundant only while each later replacement has all of the journal before it.

use anyhow::{Context, anyhow};
use proto::Position;

use super::begin::Sources;
use super::find::check_continues;
use crate::end::End;
use crate::record::Record;

/// A store that this start has set aside.
pub(super) struct SetAside {
    /// Where it is kept.
    pub place: String,
    record: Record,
    /// The position of its last entry. `None` if positions do not tell what the store holds.
    last: Option<Position>,
}

impl Sources<'_> {
    /// Sets aside the store of the journal in `earlier`, if it holds anything, and records the
    /// replacement.
    pub(super) async fn follow(&self, earlier: Record) -> Result<Option<SetAside>, End> {
        check_continues(&earlier, self.description).map_err(End::CannotContinue)?;
        let place = self.data_directory.place();
        let origin = self.open(|data_directory| {
            let store = data_directory.open()?;
            store.flush()?;
            store.origin()
        });
        let last = match origin.await {
            Ok(None) => {
                self.keep_earlier_stores()?;
                self.data_directory
                    .discard()
                    .with_context(|| format!("cannot delete the store in {place}"))?;
                self.record_replacement()?;
                return Ok(None);
            }
            Ok(Some(origin)) => (origin.journal == earlier.identity.key && !earlier.is_ahead)
                .then_some(origin.entry),
            Err(error) if error.is_damage() => None,
            Err(error) => {
                return Err(anyhow!(error)
                    .context(format!("cannot open the store in {place}"))
                    .into());
            }
        };
        let is_redundant = self.replacement_holds(&earlier, last);
        if !is_redundant {
            self.keep_earlier_stores()?;
        }
        let kept = self.data_directory.set_aside(&earlier);
        let place = kept.with_context(|| format!("cannot set aside the store in {place}"))?;
        let old = SetAside {
            place,
            record: earlier,
            last,
        };
        if is_redundant {
            if let Some(space) = self.store_space {
                space.mark_redundant(&old.place);
            }
            tracing::info!(
                place = old.place,
                "the old store is kept: delete it once you have checked the new journal"
            );
        } else {
            tracing::warn!(
                place = old.place,
                "the old store is kept, because it may hold writes that the restored journal lacks: read it with \
                 etcd-adapter restore, and delete it when it is no longer needed"
            );
        }
        self.record_replacement()?;
        Ok(Some(old))
    }

    /// The stores that earlier replacements have made redundant may be the last copies again,
    /// because this replacement is not known to have all of the journal that held their writes.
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
            .keep_record(&Record::of(self.description))
            .context("cannot write the record")
    }

    /// Deletes the old store if a journal holds all of it. Call this only if the new store lacks
    /// space. Returns whether the old store was deleted.
    pub(super) async fn make_room(&self, old: &SetAside) -> anyhow::Result<bool> {
        if !self.replacement_holds(&old.record, old.last) && !self.closed_journal_holds(old).await {
            return Ok(false);
        }
        tracing::warn!(
            place = old.place,
            "deleting the old store to make room: the new or the closed journal holds all of it"
        );
        self.data_directory
            .delete_kept(&old.place)
            .with_context(|| format!("cannot delete {}", old.place))?;
        Ok(true)
    }

    fn replacement_holds(&self, old: &Record, last: Option<Position>) -> bool {
        let source = self
            .description
            .filled_from
            .as_ref()
            .filter(|source| source.key == old.identity.key);
        source
            .zip(last)
            .is_some_and(|(source, last)| last < source.position)
    }

    async fn closed_journal_holds(&self, old: &SetAside) -> bool {
        // `checkpoint` opens any journal of the same nodes by its id.
        let Ok(closed) = self.journal.read_checkpoint(old.record.id).describe().await else {
            return false;
        };
        closed.closed
            && old.record.is_of(&closed)
            && old.last.is_some_and(|last| last < closed.tail)
    }
}
