//! The record in which an adapter's snapshot names its source. It is a key of the bucket `meta`,
//! which etcd ignores.

/// The journal and the position at which a snapshot was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotStamp {
    pub key: u64,
    pub lineage: u64,
    pub generation: u64,
    /// The snapshot holds all entries below this position.
    pub position: u64,
    /// The snapshot's revision. An etcd that starts from the file keeps the stamp while the data
    /// changes, so the stamp is valid only while the database has this revision.
    pub revision: i64,
}

impl SnapshotStamp {
    pub(crate) fn encode(self) -> Vec<u8> {
        let SnapshotStamp {
            key,
            lineage,
            generation,
            position,
            revision,
        } = self;
        [key, lineage, generation, position, revision.cast_unsigned()]
            .map(u64::to_be_bytes)
            .concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<SnapshotStamp> {
        let (numbers, []) = bytes.as_chunks::<8>() else {
            return None;
        };
        let numbers: [[u8; 8]; 5] = numbers.try_into().ok()?;
        let [key, lineage, generation, position, revision] = numbers.map(u64::from_be_bytes);
        Some(SnapshotStamp {
            key,
            lineage,
            generation,
            position,
            revision: revision.cast_signed(),
        })
    }
}
