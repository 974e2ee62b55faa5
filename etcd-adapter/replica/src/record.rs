//! The record in an adapter's data directory: which journal the adapter runs on. It is written
//! before the adapter serves. With it, the adapter recognises a journal that is not the
//! continuation of its cluster, even if the store is empty or damaged. A second copy in
//! `--record-dir` outlasts a data directory on tmpfs.

use std::io;

use journal_client::{Error, JournalDescription, JournalIdentity};
use proto::tool::TOOL;
use proto::{JournalId, Lineage};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalJournalRecord {
    /// The journal's name when the record was written. By it, a restore or a recovery tells the
    /// stores of two journals apart.
    pub name: String,
    pub cluster_id: String,
    pub id: JournalId,
    pub identity: JournalIdentity,
    /// The store holds entries that this journal has lost. The journal may have grown again since
    /// then, so positions no longer tell whether another copy has all that the store holds.
    pub is_ahead: bool,
    /// How the journal contradicts what this adapter has served. The adapter never runs on this
    /// journal again, even if the contradiction ends, because clients may have seen both branches.
    pub fork: Option<JournalForked>,
}

/// The journal has another branch than this adapter has served. The text says from which position
/// on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalForked(pub String);

impl std::fmt::Display for JournalForked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl JournalForked {
    pub fn of(error: &Error) -> Option<JournalForked> {
        error.is_fork().then(|| JournalForked(error.to_string()))
    }

    /// The text of the trouble.
    pub fn advice(&self) -> String {
        format!(
            "{self}, and this adapter may hold the only copy of acknowledged writes: do not wipe it, and do not \
             restart its machine. Run `{TOOL} recover` (troubleshooting/quorum-loss.md)"
        )
    }
}

/// The record as JSON, so that an operator can read it.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    journal: String,
    cluster_id: String,
    id: u64,
    key: u64,
    lineage: u64,
    generation: u64,
    is_ahead: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fork: Option<String>,
}

impl LocalJournalRecord {
    pub fn of(description: &JournalDescription) -> LocalJournalRecord {
        LocalJournalRecord {
            name: description.name.clone(),
            cluster_id: description.cluster_id.clone(),
            id: description.id,
            identity: description.identity(),
            is_ahead: false,
            fork: None,
        }
    }

    pub fn with_fork(self, fork: JournalForked) -> LocalJournalRecord {
        LocalJournalRecord {
            is_ahead: true,
            fork: Some(fork),
            ..self
        }
    }

    /// How the journal's branch contradicts the store, if it does.
    pub fn contradiction(&self) -> Option<String> {
        let fork = self.fork.as_ref().map(|fork| fork.0.as_str());
        fork.or(self
            .is_ahead
            .then_some("it holds entries that the journal lacks"))
            .map(str::to_owned)
    }

    /// Whether this is the record of that journal.
    pub fn is_of(&self, description: &JournalDescription) -> bool {
        self.identity.key == description.identity().key
            && self.identity.lineage == description.lineage
    }

    pub(crate) fn encode(&self) -> io::Result<Vec<u8>> {
        let JournalIdentity {
            key,
            lineage: Lineage(lineage),
            generation,
        } = self.identity;
        let file = File {
            journal: self.name.clone(),
            cluster_id: self.cluster_id.clone(),
            id: self.id.0,
            key,
            lineage,
            generation,
            is_ahead: self.is_ahead,
            fork: self.fork.clone().map(|fork| fork.0),
        };
        Ok(serde_json::to_vec(&file)?)
    }

    pub(crate) fn decode(bytes: &[u8]) -> io::Result<LocalJournalRecord> {
        let File {
            journal,
            cluster_id,
            id,
            key,
            lineage,
            generation,
            is_ahead,
            fork,
        } = serde_json::from_slice(bytes)?;
        let identity = JournalIdentity {
            key,
            lineage: Lineage(lineage),
            generation,
        };
        Ok(LocalJournalRecord {
            name: journal,
            cluster_id,
            id: JournalId(id),
            identity,
            is_ahead,
            fork: fork.map(JournalForked),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Like `fork`, a later field may forbid the adapter to serve.
    #[test]
    fn a_record_with_an_unknown_field_is_refused() {
        let known = r#""journal":"k","cluster_id":"c","id":3,"key":1,"lineage":2,"generation":0,"is_ahead":false"#;
        let decode = |more| LocalJournalRecord::decode(format!("{{{known}{more}}}").as_bytes());
        assert!(decode("").is_ok());
        assert!(decode(r#","later":true"#).is_err());
    }
}
