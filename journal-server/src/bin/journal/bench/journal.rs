//! Lets the load generator write to a journal: one append per entry, through the client library.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use journal_client::{AppendError, Cluster, Entry, Journal, RemoteJournal};
use proto::JournalId;

use super::lag::Lag;
use super::load::{FailedCall, Target};

/// A set of append streams, all of which go to the leader of one journal.
pub struct Streams {
    journals: Vec<RemoteJournal>,
    value: Bytes,
    lag: Option<Arc<Lag>>,
}

impl Streams {
    /// Opens one stream per cluster handle, each with a connection of its own. Reports acknowledged positions
    /// to `lag`.
    pub fn open(clusters: &[Cluster], id: JournalId, value: Bytes, lag: Option<Arc<Lag>>) -> Streams {
        let journals = clusters.iter().map(|cluster| cluster.journal_with_id(id)).collect();
        Streams { journals, value, lag }
    }
}

impl Target for Streams {
    async fn put(&self, worker: usize, _: u64) -> Result<(), FailedCall> {
        let journal = &self.journals[worker % self.journals.len()];
        match journal.append(Entry::new(self.value.clone())).await {
            Ok(position) => {
                if let Some(lag) = &self.lag {
                    lag.answered(position, Instant::now());
                }
                Ok(())
            }
            Err(AppendError::Rejected(refusal)) => Err(FailedCall { had_no_effect: true, why: refusal.message }),
            Err(AppendError::Unknown(why)) => Err(FailedCall { had_no_effect: false, why }),
        }
    }
}
