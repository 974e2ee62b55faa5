//! The hashed encoding of one record of the state. The state hash is stored in journals, so this
//! encoding may change only by the rules in `hash.rs`.

use xxhash_rust::xxh3::xxh3_128;

/// The kind of a record. It is part of the hash, so that two records of different kinds get
/// different hashes even if their bytes are equal. Otherwise, removing one and adding the other
/// would leave the state hash unchanged.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(super) enum HashRecordKind {
    Version = 1,
    Lease = 2,
    Producer = 3,
    Member = 4,
    Past = 5,
    Scalars = 6,
    User = 7,
    Role = 8,
    Token = 9,
}

/// The hashed encoding of a record: each field is written with its field number. Fields that have
/// their default value (the number 0 or an empty list) are left out.
pub(super) struct RecordHashInput(Vec<u8>);

impl RecordHashInput {
    pub(super) fn new(kind: HashRecordKind, key: u64) -> RecordHashInput {
        let mut bytes = Vec::with_capacity(64);
        bytes.push(kind as u8);
        bytes.extend_from_slice(&key.to_le_bytes());
        RecordHashInput(bytes)
    }

    pub(super) fn uint(mut self, field: u8, n: u64) -> RecordHashInput {
        if n != 0 {
            self.0.push(field);
            self.0.extend_from_slice(&n.to_le_bytes());
        }
        self
    }

    pub(super) fn int(self, field: u8, n: i64) -> RecordHashInput {
        self.uint(field, n as u64)
    }

    pub(super) fn texts<'a>(
        mut self,
        field: u8,
        texts: impl IntoIterator<Item = &'a String>,
    ) -> RecordHashInput {
        for text in texts {
            self = self.bytes(field, text.as_bytes());
        }
        self
    }

    pub(super) fn bytes(mut self, field: u8, bytes: &[u8]) -> RecordHashInput {
        self.0.push(field);
        self.0
            .extend_from_slice(&(bytes.len() as u64).to_le_bytes());
        self.0.extend_from_slice(bytes);
        self
    }

    pub(super) fn hash(self) -> u128 {
        xxh3_128(&self.0)
    }
}
