//! Reads all rows of a store at a start, on several threads.
//!
//! Most of a start's work is to decompress and hash values. Reader threads do that, each for its
//! own pieces (ranges of revisions). The calling thread takes their results piece by piece, so it
//! sees the versions in the order of their places, exactly as if it had read them itself. The
//! caller still checks the rebuilt state against its hash.

use std::ops::Range;
use std::sync::mpsc;
use std::thread;

use super::engine::{StorageEngine, StoreError};
use etcd_state::mvcc::{Key, Revision, Version, VersionId};

/// Limits on the rows that are read at once.
const BATCH_ROWS: usize = 1024;
const BATCH_BYTES: usize = 1 << 20;
/// Batches by which a reader may be ahead of the caller. That is about one piece, so that a reader
/// can work while the caller takes the piece of another. A batch holds no values, so all of them
/// usually take less than 40 MB.
const BATCHES_AHEAD: usize = 256;

/// Consecutive versions of one piece. An empty batch ends the piece.
type Batch = Result<Vec<(Key, Version)>, StoreError>;

/// Divides the revisions up to and including `last` into pieces of about the same number of bytes.
pub(super) fn pieces(engine: &dyn StorageEngine, last: Revision) -> Vec<Range<Revision>> {
    let end = last.saturating_add(1);
    let piece = |from: Revision| (from < end).then(|| from..engine.piece_end(from, end));
    std::iter::successors(piece(0), |before| piece(before.end)).collect()
}

/// Calls `take` with each version in `pieces`, in order. Stops at the first error.
pub(super) fn each_version(
    engine: &dyn StorageEngine,
    pieces: &[Range<Revision>],
    threads: usize,
    mut take: impl FnMut(&Key, Version) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let mut take_all = |batch: Vec<(Key, Version)>| {
        batch
            .iter()
            .try_for_each(|(key, version)| take(key, *version))
    };
    if threads <= 1 {
        return pieces
            .iter()
            .flat_map(|piece| batches(engine, piece))
            .try_for_each(|batch| take_all(batch?));
    }
    let failed = |error: &dyn std::fmt::Display| {
        StoreError::Engine(format!("a reader thread failed: {error}"))
    };
    thread::scope(|scope| {
        // After an error, these receivers are dropped before the scope waits for the threads, which
        // ends the threads.
        let mut readers = Vec::new();
        for first in 0..threads {
            let (sender, reader) = mpsc::sync_channel(BATCHES_AHEAD);
            let own = pieces.iter().skip(first).step_by(threads);
            let read = move || {
                own.flat_map(|piece| batches(engine, piece))
                    .all(|batch| sender.send(batch).is_ok())
            };
            thread::Builder::new()
                .name("load".into())
                .spawn_scoped(scope, read)
                .map_err(|error| failed(&error))?;
            readers.push(reader);
        }
        for reader in readers.iter().cycle().take(pieces.len()) {
            loop {
                let batch = reader.recv().map_err(|error| failed(&error))??;
                if batch.is_empty() {
                    break;
                }
                take_all(batch)?;
            }
        }
        Ok(())
    })
}

/// The batches of one piece. The last one is empty, or an error.
fn batches(engine: &dyn StorageEngine, piece: &Range<Revision>) -> impl Iterator<Item = Batch> {
    let mut from = Some(VersionId::start_of(piece.start));
    let end = VersionId::start_of(piece.end);
    std::iter::from_fn(move || {
        let rows = engine.scan(from.take()?, end, BATCH_ROWS, BATCH_BYTES);
        Some(rows.map(|rows| {
            from = rows.last().map(|last| VersionId {
                main: last.at.main,
                sub: last.at.sub + 1,
            });
            rows.iter()
                .map(|row| (row.key.clone(), Version::of(row)))
                .collect()
        }))
    })
}

#[cfg(test)]
mod tests {
    use etcd_state::mvcc::Row;

    use super::*;
    use crate::store::MemoryEngine;

    /// Revision 3 has more rows than a batch, and the revisions from 4 to 8 have none.
    fn filled() -> (MemoryEngine, Vec<Row>) {
        let places = [(1, 1), (2, 5), (3, 2500), (9, 1), (10, 7)].into_iter();
        let places =
            places.flat_map(|(main, rows)| (0..rows).map(move |sub| VersionId { main, sub }));
        let row = |at: VersionId| {
            let key = at.to_string().as_bytes().into();
            let value = at.to_string().into();
            Row {
                at,
                key,
                value,
                create: at.main,
                version: 1,
                lease: 0,
            }
        };
        let engine = MemoryEngine::new();
        let rows = places.map(row).collect::<Vec<_>>();
        engine.write(&rows, &[]).unwrap();
        (engine, rows)
    }

    #[test]
    fn any_number_of_threads_reads_the_same_versions_in_order() {
        let (engine, rows) = filled();
        let expected = rows
            .iter()
            .filter(|row| row.at.main <= 9)
            .map(|row| (row.key.clone(), Version::of(row)));
        let expected: Vec<_> = expected.collect();
        for pieces in [pieces(&engine, 9), vec![0..2, 2..3, 3..5, 5..7, 7..10]] {
            for threads in [1, 2, 3, 8] {
                let mut found = Vec::new();
                let take = |key: &Key, version| {
                    found.push((key.clone(), version));
                    Ok(())
                };
                each_version(&engine, &pieces, threads, take).unwrap();
                assert!(found == expected, "{threads} threads, {pieces:?}");
            }
        }
    }

    #[test]
    fn an_error_ends_readers_that_are_far_ahead() {
        let pieces: Vec<_> = (0..10 * BATCHES_AHEAD as Revision)
            .map(|from| from..from + 1)
            .collect();
        let read = each_version(&filled().0, &pieces, 2, |_, version| {
            Err(StoreError::Missing(version.at))
        });
        assert!(
            matches!(
                read,
                Err(StoreError::Missing(VersionId { main: 1, sub: 0 }))
            ),
            "{read:?}"
        );
    }
}
