//! Reads the database of a running etcd, without a lock and without its help.
//!
//! Each read opens the path again, because a defragmentation or a leader's snapshot replaces the
//! file. It never locks the file, because etcd must lock it again after a defragmentation. Each
//! result comes from one transaction ([`LiveTransaction`]). If etcd commits during a read, the read
//! returns the leaves that it had finished before, or begins again. Two results may come from
//! different transactions, so the caller must look at the [`LastCompaction`] of each: without a
//! compaction, etcd only adds rows at the end.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::PathBuf;

use etcd_state::mvcc::{Alarm, AuthState, Member, Revision, Row, VersionId, etcd_row};

use crate::bolt::{BoltDatabase, BucketItem, LiveTransaction};
use crate::buckets::{KEY, LEASE};
use crate::reader::{self, OUT_OF_ORDER};
use crate::{EtcdFileError, LastCompaction};

/// How many windows one read opens before it fails. A window needs a few pages, which its
/// predecessor has brought into the cache, so it is much shorter than the sync of a commit.
const WINDOWS_MAX: u32 = 1000;
/// A piece ends with the leaf at which its keys and values reach this many bytes.
const PIECE_BYTES: usize = 1 << 20;

/// The database of an etcd that may be running.
pub struct LiveDatabase<F = File> {
    open: Box<dyn Fn() -> io::Result<F> + Send + Sync>,
}

/// Consecutive rows of one transaction.
#[derive(Debug)]
pub struct RowChunk {
    pub compaction: LastCompaction,
    /// Empty only in the last piece.
    pub rows: Vec<Row>,
    /// The transaction has no further row. Only then is the last revision certainly complete.
    pub is_last: bool,
}

/// Where the history ends.
#[derive(Debug)]
pub struct HistoryEnd {
    pub revision: Revision,
    pub compaction: LastCompaction,
    pub last_row: Option<Row>,
}

/// All that a database holds beside rows and leases.
#[derive(Debug)]
pub struct DatabaseMetadata {
    pub auth: AuthState,
    pub alarms: Vec<Alarm>,
    pub members: Vec<Member>,
}

/// Consecutive items of one bucket and one transaction.
struct Items {
    compaction: LastCompaction,
    items: Vec<BucketItem>,
    is_last: bool,
}

impl LiveDatabase<File> {
    pub fn at(path: PathBuf) -> LiveDatabase<File> {
        LiveDatabase::opened_by(move || File::open(&path))
    }
}

impl<F: Read + Seek> LiveDatabase<F> {
    pub(crate) fn opened_by(
        open: impl Fn() -> io::Result<F> + Send + Sync + 'static,
    ) -> LiveDatabase<F> {
        LiveDatabase {
            open: Box::new(open),
        }
    }

    /// The first rows at or after a place.
    pub fn rows(&self, from: VersionId) -> Result<RowChunk, EtcdFileError> {
        let mut key = Vec::new();
        etcd_row::put_key(&mut key, from, false);
        let found = self.items(KEY, &key)?;
        let mut rows: Vec<Row> = Vec::with_capacity(found.items.len());
        for item in found.items {
            let row = reader::row_of(item, found.compaction.revision)?;
            if row.at < from || rows.last().is_some_and(|last| row.at <= last.at) {
                return Err(OUT_OF_ORDER);
            }
            rows.push(row);
        }
        Ok(RowChunk {
            compaction: found.compaction,
            rows,
            is_last: found.is_last,
        })
    }

    pub fn head(&self) -> Result<HistoryEnd, EtcdFileError> {
        self.read_whole(|database| {
            let compaction = reader::compaction(database)?;
            let rows = database.bucket(KEY)?.ok_or(EtcdFileError::NoDatabase)?;
            let last_row = rows
                .last(database)?
                .map(|item| reader::row_of(item, compaction.revision))
                .transpose()?;
            let revision = last_row.as_ref().map_or(1, |row| row.at.main);
            Ok(HistoryEnd {
                revision: revision.max(compaction.revision),
                compaction,
                last_row,
            })
        })
    }

    /// Also fails if a newer etcd has written the database.
    pub fn records(&self) -> Result<DatabaseMetadata, EtcdFileError> {
        self.read_whole(|database| {
            reader::check_storage_version(database)?;
            Ok(DatabaseMetadata {
                auth: reader::auth(database)?,
                alarms: reader::alarms(database)?,
                members: reader::members(database)?,
            })
        })
    }

    /// The TTL of a lease, or `None` if there is no such lease.
    pub fn lease(&self, id: i64) -> Result<Option<i64>, EtcdFileError> {
        let key = id.to_be_bytes();
        self.read_whole(|database| {
            let Some(mut leases) = database.bucket(LEASE)? else {
                return Ok(None);
            };
            leases.seek(&key, database)?;
            let item = leases.next(database)?.filter(|item| item.key[..] == key);
            Ok(item.map(reader::lease).transpose()?.map(|(_, ttl)| ttl))
        })
    }

    /// The TTLs of the leases, by their ids. A lease that is granted or revoked during the call may
    /// be left out.
    pub fn leases(&self) -> Result<BTreeMap<i64, i64>, EtcdFileError> {
        let mut leases = BTreeMap::new();
        let mut from: Vec<u8> = Vec::new();
        loop {
            let Items { items, is_last, .. } = self.items(LEASE, &from)?;
            for item in items {
                // Without this check, a damaged tree could make the loop endless.
                if item.key[..] < from[..] {
                    return Err(EtcdFileError::Malformed("lease"));
                }
                from = item.key.to_vec();
                from.push(0);
                let (id, ttl) = reader::lease(item)?;
                leases.insert(id, ttl);
            }
            if is_last {
                return Ok(leases);
            }
        }
    }

    /// The first items of a bucket whose keys are at or above `from`.
    fn items(&self, bucket: &[u8], from: &[u8]) -> Result<Items, EtcdFileError> {
        self.read(|window| {
            let mut found = Items {
                compaction: reader::compaction(&mut window.database)?,
                items: Vec::new(),
                is_last: false,
            };
            let Some(mut cursor) = window.database.bucket(bucket)? else {
                found.is_last = true;
                return Ok(window.is_open()?.then_some(found));
            };
            cursor.seek(from, &mut window.database)?;
            let mut bytes = 0;
            while bytes < PIECE_BYTES && !found.is_last {
                let leaf = cursor.next_leaf(&mut window.database);
                if !window.is_open()? {
                    return Ok((!found.items.is_empty()).then_some(found));
                }
                let leaf = leaf?;
                found.is_last = leaf.is_empty();
                for item in leaf {
                    bytes += item.key.len() + item.value.len();
                    found.items.push(item);
                }
            }
            Ok(Some(found))
        })
    }

    /// Repeats `read` until no commit has interrupted it.
    fn read_whole<T>(
        &self,
        read: impl Fn(&mut BoltDatabase<F>) -> Result<T, EtcdFileError>,
    ) -> Result<T, EtcdFileError> {
        self.read(|window| {
            let found = read(&mut window.database)?;
            Ok(window.is_open()?.then_some(found))
        })
    }

    /// Opens windows until `read` returns something. An error counts only if its window is still
    /// open, because an overwritten page looks like a damaged one.
    fn read<T>(
        &self,
        read: impl Fn(&mut LiveTransaction<F>) -> Result<Option<T>, EtcdFileError>,
    ) -> Result<T, EtcdFileError> {
        for _ in 0..WINDOWS_MAX {
            let Some(mut window) = LiveTransaction::open((self.open)()?)? else {
                continue;
            };
            match read(&mut window) {
                Ok(Some(found)) => return Ok(found),
                Ok(None) => {}
                Err(error) => {
                    if window.is_open()? {
                        return Err(error);
                    }
                }
            }
        }
        Err(EtcdFileError::Busy)
    }
}

#[cfg(test)]
mod tests {
    use std::io::SeekFrom;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use etcd_state::mvcc::{ImportedStateMetadata, StateRestorer, Version};

    use super::*;
    use crate::bolt::PAGE_BYTES;
    use crate::{DatabaseWriter, RunningChecksum};

    /// Rows of the revisions from 2 on, three to a revision.
    fn rows(count: u32, value: &[u8]) -> Vec<Row> {
        let row = |number: u32| {
            let main = Revision::from(2 + number / 3);
            Row {
                at: VersionId {
                    main,
                    sub: number % 3,
                },
                key: format!("{number:05}").as_bytes().into(),
                value: Bytes::copy_from_slice(value),
                create: main,
                version: 1,
                lease: 0,
            }
        };
        (0..count).map(row).collect()
    }

    fn database(rows: &[Row], leases: Vec<(i64, i64)>) -> Bytes {
        let imported = ImportedStateMetadata {
            revision: rows.last().map_or(1, |row| row.at.main),
            compact_revision: -1,
            leases,
            alarms: Vec::new(),
            auth: AuthState::default(),
        };
        let state = StateRestorer::import(imported).finish().unwrap();
        let lengths = rows
            .iter()
            .map(|row| etcd_row::length(&row.key, &Version::of(row)));
        let mut file = Vec::new();
        let mut writer = DatabaseWriter::new(
            &state,
            2,
            None,
            lengths,
            RunningChecksum::crc32c(),
            &mut file,
        );
        writer.rows(rows, &mut file);
        writer.finish(&mut file).unwrap();
        file.into()
    }

    fn live(file: Bytes) -> LiveDatabase<io::Cursor<Bytes>> {
        LiveDatabase::opened_by(move || Ok(io::Cursor::new(file.clone())))
    }

    /// A file whose content is replaced in place after a number of reads.
    #[derive(Clone)]
    struct Overwritten {
        before: Bytes,
        after: Bytes,
        reads_left: Arc<AtomicUsize>,
        position: u64,
    }

    impl Read for Overwritten {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let left = self.reads_left.load(Ordering::Relaxed);
            self.reads_left
                .store(left.saturating_sub(1), Ordering::Relaxed);
            let content = if left > 0 { &self.before } else { &self.after };
            let mut rest = content.get(self.position as usize..).unwrap_or_default();
            let length = rest.read(buffer)?;
            self.position += length as u64;
            Ok(length)
        }
    }

    impl Seek for Overwritten {
        fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
            self.position = match to {
                SeekFrom::Start(position) => position,
                SeekFrom::End(0) => self.after.len() as u64,
                _ => return Err(io::ErrorKind::Unsupported.into()),
            };
            Ok(self.position)
        }
    }

    /// The tree has two levels of branches, and more than one piece.
    #[test]
    fn a_piece_begins_at_any_place() {
        let all = rows(700, &[7; 1900]);
        let file = live(database(&all, Vec::new()));
        for first in [0, 1, 2, 233, 234, 235, 698, 699] {
            let piece = file.rows(all[first].at).unwrap();
            assert_eq!(piece.rows, all[first..first + piece.rows.len()]);
            assert_eq!(piece.is_last, first + piece.rows.len() == all.len());
            assert_eq!(piece.is_last, first > 2);
        }
        let head = file.head().unwrap();
        assert_eq!(head.last_row.as_ref(), all.last());
        let beyond = file.rows(VersionId::start_of(head.revision + 1)).unwrap();
        assert!(beyond.rows.is_empty() && beyond.is_last);
    }

    #[test]
    fn leases_are_found_by_their_ids() {
        let leases: BTreeMap<i64, i64> = (-500..500).map(|n| (2 * n + 1, 600 + n)).collect();
        let file = live(database(&[], leases.clone().into_iter().collect()));
        assert_eq!(file.leases().unwrap(), leases);
        for id in [-1001, -999, -2, -1, 1, 2, 501, 999, 1001] {
            assert_eq!(file.lease(id).unwrap(), leases.get(&id).copied(), "{id}");
        }
    }

    /// The pages change after each possible number of reads. The two files have their first leaves
    /// at the same pages, so a reader without the check would mix their rows, or fail.
    #[test]
    fn pages_that_are_overwritten_in_a_window_do_not_count() {
        let old = rows(12, &[b'a'; 1900]);
        let new = rows(18, &[b'b'; 1900]);
        let before = database(&old, Vec::new());
        let after = database(&new, Vec::new());
        let mut was_cut_short = false;
        for reads in 0..60 {
            let file = Overwritten {
                before: before.clone(),
                after: after.clone(),
                reads_left: Arc::new(AtomicUsize::new(reads)),
                position: 0,
            };
            let file = LiveDatabase::opened_by(move || Ok(file.clone()));
            let RowChunk { rows, is_last, .. } = file.rows(VersionId::default()).unwrap();
            if is_last {
                assert!(rows == old || rows == new, "{reads}: {rows:?}");
            } else {
                assert!(!rows.is_empty() && old.starts_with(&rows), "{reads}");
                was_cut_short = true;
            }
        }
        assert!(was_cut_short, "no commit has met a window half-way");
    }

    /// The other meta may name pages that the transaction after the torn one overwrites.
    #[test]
    fn a_torn_meta_opens_no_window() {
        let mut file = database(&rows(3, b"v"), Vec::new()).to_vec();
        file[PAGE_BYTES + 40] ^= 1;
        assert!(matches!(live(file.into()).head(), Err(EtcdFileError::Busy)));
    }
}
