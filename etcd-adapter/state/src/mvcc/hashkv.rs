//! etcd's `HashKV`, bit for bit: a CRC-32C over the versions in the order of their revisions,
//! encoded as etcd stores them.
//!
//! The hash covers the *logical* content, so it does not depend on how many compacted rows this
//! adapter has deleted yet. If the state is compacted while rows are added, the caller must start
//! over.
//!
//! One behaviour of etcd is not copied. etcd computes a hash during each compaction, and caches it
//! until the member restarts. If a request names the revision of that compaction, etcd returns the
//! cached hash, with the previous `compact_revision`. This module always answers for the present
//! compact revision, as a restarted etcd member does.

use super::etcd_row;
use super::index::KeyIndex;
use super::types::{Revision, Row, VersionId};

/// The answer of `HashKV`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    pub hash: u32,
    pub revision: Revision,
    pub compact_revision: Revision,
}

/// A hash in progress. Rows must be added in revision order.
#[derive(Debug)]
pub struct KvHasher {
    revision: Revision,
    compact_revision: Revision,
    crc: u32,
    /// A row at or below the compact revision is hashed only if it is visible at this bound. The
    /// bound is computed when the first such row is added.
    bound: Option<VersionId>,
    buffer: Vec<u8>,
}

impl KvHasher {
    /// Begins a hash. `revision` must be readable, and `compact_revision` must be the state's.
    pub fn new(revision: Revision, compact_revision: Revision) -> KvHasher {
        // The hash begins with the name of the bucket in which etcd stores versions.
        KvHasher {
            revision,
            compact_revision,
            crc: crc32c::crc32c(b"key"),
            bound: None,
            buffer: Vec::new(),
        }
    }

    /// Adds the next row.
    pub fn row(&mut self, index: &KeyIndex, row: &Row) {
        if row.at.main > self.revision || !self.is_kept(index, row) {
            return;
        }
        self.buffer.clear();
        etcd_row::put_key(&mut self.buffer, row.at, row.is_tombstone());
        etcd_row::put_value(&mut self.buffer, row);
        self.crc = crc32c::crc32c_append(self.crc, &self.buffer);
    }

    /// Hashes all the given rows.
    pub fn over<'a>(mut self, index: &KeyIndex, rows: impl IntoIterator<Item = &'a Row>) -> KvHash {
        for row in rows {
            self.row(index, row);
        }
        self.finish()
    }

    pub fn finish(self) -> KvHash {
        KvHash {
            hash: self.crc,
            revision: self.revision,
            compact_revision: self.compact_revision,
        }
    }

    /// Whether a row belongs to the hash. All rows above the compact revision belong to it. An
    /// older row belongs to it only if the row is its key's current value at `revision`. There is
    /// one exception, copied from etcd: if no key at all is live at `revision`, the hash includes
    /// the older rows that the compaction has left, which are the values current at the compact
    /// revision.
    fn is_kept(&mut self, index: &KeyIndex, row: &Row) -> bool {
        if row.at.main > self.compact_revision {
            return true;
        }
        let bound = *self.bound.get_or_insert_with(|| {
            let anything = index.any_live_at(VersionId::end_of(self.revision));
            VersionId::end_of(if anything {
                self.revision
            } else {
                self.compact_revision
            })
        });
        !row.is_tombstone()
            && index
                .at(&row.key, bound)
                .is_some_and(|version| version.at == row.at)
    }
}
