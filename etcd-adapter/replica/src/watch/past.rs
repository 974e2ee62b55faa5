//! Reads past changes for watchers: the store's rows in the order of their revisions, and the
//! versions that these rows replaced.

use crate::view::{ReadError, ReadView};
use etcd_state::mvcc::{MvccState, Revision, Row, Version, VersionId};

/// Maximum number of rows in one piece of history.
const HISTORY_ROWS: usize = 4096;
/// Number of rows whose previous versions are looked up each time the index is locked. Small,
/// because apply waits for that lock.
const STEP_ROWS: usize = 1000;

/// A piece of history.
#[derive(Debug)]
pub struct PastEvents {
    pub rows: Vec<Row>,
    /// The place (revision and sub-revision) where the next piece begins. `rows` has everything
    /// from the requested place up to `next`. `next` lies in the middle of a revision only if that
    /// revision is larger than a piece.
    pub next: VersionId,
}

impl ReadView {
    /// Reads the first piece of the rows between `from` and the end of the revision `upto`. The
    /// piece holds whole revisions. Only a revision of more than about `bytes_max` bytes is split,
    /// and then the piece holds just a part of that revision.
    pub fn history(
        &self,
        from: VersionId,
        upto: Revision,
        bytes_max: usize,
    ) -> Result<PastEvents, ReadError> {
        let scan = |from, upto, rows_max| {
            let rows = self
                .store()
                .scan(from, VersionId::start_of(upto + 1), rows_max, bytes_max);
            self.record_failure(rows.map_err(ReadError::from))
        };
        let after = |row: &Row| VersionId {
            sub: row.at.sub + 1,
            ..row.at
        };
        let mut rows = scan(from, upto, HISTORY_ROWS)?;
        let Some(last) = rows.last() else {
            return Ok(PastEvents {
                rows,
                next: VersionId::start_of(upto + 1),
            });
        };
        let revision = last.at.main;
        let mut next = after(last);
        if scan(next, revision, 1)?.is_empty() {
            return Ok(PastEvents {
                rows,
                next: VersionId::start_of(revision + 1),
            });
        }
        // The scan stopped within a revision. Leave that revision to the next piece, unless it is
        // the only revision in this piece.
        let before = rows.partition_point(|row| row.at.main < revision);
        if before > 0 {
            rows.truncate(before);
            return Ok(PastEvents {
                rows,
                next: VersionId::start_of(revision),
            });
        }
        let mut bytes: usize = rows.iter().map(size_of_row).sum();
        while bytes < bytes_max {
            let more = scan(next, revision, HISTORY_ROWS)?;
            let Some(last) = more.last() else {
                return Ok(PastEvents {
                    rows,
                    next: VersionId::start_of(revision + 1),
                });
            };
            next = after(last);
            bytes += more.iter().map(size_of_row).sum::<usize>();
            rows.extend(more);
        }
        Ok(PastEvents { rows, next })
    }

    /// The version that the key had before the revision of this row, for `prev_kv` of watchers.
    /// `None` if a compaction deleted it, as in etcd. Also `None` if the row's revision created the
    /// key, even if that revision first deleted an older version of the key.
    pub fn previous(&self, row: &Row) -> Result<Option<Row>, ReadError> {
        if row.create == row.at.main {
            return Ok(None);
        }
        let before = VersionId::end_of(row.at.main - 1);
        let version = self.with_state(|state| replaced(state, row));
        let read = version.map_or(Ok(Vec::new()), |version| self.store().rows(&[version.at]));
        match self.unless_swept(before, read.map_err(ReadError::from)) {
            Err(ReadError::Late) => Ok(None),
            read => Ok(read?.pop()),
        }
    }

    /// Like [`ReadView::previous`], for many rows in one read of the store. One read pays off
    /// because the rows are close together in the history, and so are their previous versions. The
    /// result is cut short if it would exceed `bytes_max`, but it always covers the first row.
    pub fn all_previous(
        &self,
        rows: &[&Row],
        bytes_max: usize,
    ) -> Result<Vec<Option<Row>>, ReadError> {
        let mut places = Vec::with_capacity(rows.len());
        let mut bytes = 0;
        for some in rows.chunks(STEP_ROWS) {
            self.with_state(|state| {
                for row in some {
                    let version = replaced(state, row);
                    bytes += version.map_or(0, |version| row.key.len() + version.size as usize);
                    if bytes > bytes_max && !places.is_empty() {
                        break;
                    }
                    places.push(version.map(|version| version.at));
                }
            });
            if bytes > bytes_max {
                break;
            }
        }
        let existing: Vec<VersionId> = places.iter().flatten().copied().collect();
        match self.store().rows(&existing) {
            Ok(found) => {
                let mut found = found.into_iter();
                Ok(places
                    .into_iter()
                    .map(|place| place.and_then(|_| found.next()))
                    .collect())
            }
            // The read fails as a whole if a compaction has deleted one of the versions meanwhile.
            // So read each on its own, which gives `None` for a deleted version.
            Err(_) => rows[..places.len()]
                .iter()
                .map(|row| self.previous(row))
                .collect(),
        }
    }

    /// Approximate size of these rows in memory, with the versions before them.
    pub fn size_with_previous(&self, rows: &[Row]) -> usize {
        let before = |state: &MvccState, row| {
            replaced(state, row).map_or(0, |version| version.size as usize)
        };
        self.with_state(|state| {
            rows.iter()
                .map(|row| size_of_row(row) + before(state, row))
                .sum()
        })
    }
}

/// The version that the key had before the revision of this row.
fn replaced(state: &MvccState, row: &Row) -> Option<Version> {
    let version = state
        .index()
        .at(&row.key, VersionId::end_of(row.at.main - 1));
    version
        .filter(|version| row.create != row.at.main && !version.is_tombstone())
        .copied()
}

/// Approximate size of a row in memory.
pub fn size_of_row(row: &Row) -> usize {
    row.key.len() + row.value.len() + 96
}
