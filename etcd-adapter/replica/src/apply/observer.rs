//! Shows the changes of a one-time replay to its caller, with the time and the user of each.

use std::sync::Arc;

use etcd_state::command::EntryBody;
use etcd_state::mvcc::{ApplyResult, Row, ValueLost, ValueReader, Version, VersionId};
use journal_client::TailEntry;

use super::Applier;
use crate::env::{ChangeObserver, KeyChange};
use crate::store::{StoreBatch, StoreWithBatch};

impl Applier {
    pub fn observe(&mut self, observer: Option<Arc<dyn ChangeObserver>>) {
        self.observer = observer;
    }

    /// Call this after an entry is applied, and before its changes are added to `batch`.
    pub(super) fn show_changes(
        &self,
        entry: &TailEntry,
        body: &EntryBody,
        applied: &ApplyResult,
        batch: &StoreBatch,
    ) -> Result<(), ValueLost> {
        let Some(observer) = &self.observer else {
            return Ok(());
        };
        for row in applied
            .changes
            .iter()
            .filter(|row| observer.wants(&row.key))
        {
            let before = match row.at.sub.checked_sub(1) {
                Some(sub) => VersionId { sub, ..row.at },
                None => VersionId::end_of(row.at.main - 1),
            };
            // The index still has this version, because it forgets versions only between batches.
            let version = self
                .state
                .read()
                .index()
                .at(&row.key, before)
                .copied()
                .filter(|it| !it.is_tombstone());
            let read = |Version {
                            at,
                            create,
                            version,
                            lease,
                            ..
                        }| {
                let value = match applied.changes.binary_search_by_key(&at, |row| row.at) {
                    Ok(index) => applied.changes[index].value.clone(),
                    Err(_) => StoreWithBatch {
                        store: &self.store,
                        batch,
                    }
                    .values(&[at])?
                    .pop()
                    .unwrap_or_default(),
                };
                Ok::<_, ValueLost>(Row {
                    at,
                    key: row.key.clone(),
                    value,
                    create,
                    version,
                    lease,
                })
            };
            let previous = version.map(read).transpose()?;
            let command = applied
                .replies
                .partition_point(|reply| reply.revision < row.at.main);
            let user = body.caller(command).map_or("", |caller| &caller.user);
            observer.on_change(KeyChange {
                position: entry.position,
                time_ms: entry.time_ms,
                user,
                row,
                previous,
            });
        }
        Ok(())
    }
}
