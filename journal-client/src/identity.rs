//! A journal's identity: its key, lineage and generation. With these, a reader tells journals of
//! the same name apart, and recognises the one that has replaced its own after a restore (ADR 28).

use proto::{JournalId, Lineage, Position};
use xxhash_rust::xxh3::xxh3_64;

use crate::journal::JournalDescription;

/// What a reader remembers of its journal, in order to recognise that journal and its replacements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalIdentity {
    /// No two journals have the same key, even if they were filled from the same source.
    pub key: u64,
    pub lineage: Lineage,
    pub generation: u64,
}

impl JournalIdentity {
    /// The key of a journal: a hash of its cluster's id and its own id.
    pub fn key_of(cluster_id: &str, id: JournalId) -> u64 {
        xxh3_64(format!("{cluster_id}/{id}").as_bytes())
    }
}

/// The source of a filling. The filling holds everything that the journal with this key has below
/// this position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FilledFrom {
    pub key: u64,
    pub position: Position,
}

impl JournalDescription {
    pub fn identity(&self) -> JournalIdentity {
        let key = JournalIdentity::key_of(&self.cluster_id, self.id);
        JournalIdentity {
            key,
            lineage: self.lineage,
            generation: self.generation,
        }
    }

    /// Whether this journal was published in the place of `earlier`, or of a replacement of it. A
    /// journal that was merely created never is, because its generation is 0.
    pub fn is_replacement_of(&self, earlier: &JournalIdentity) -> bool {
        self.generation > earlier.generation
            && (self.lineage == earlier.lineage || self.replaces.contains(&earlier.lineage))
    }
}
