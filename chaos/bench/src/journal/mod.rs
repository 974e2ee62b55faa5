//! The load on a bare journal: appends in a closed loop. [`jetstream`] puts the same load on NATS.

pub mod jetstream;
mod load;

use std::sync::Arc;

use bytes::Bytes;
use journal_client::{Cluster, Entry, Journal, RemoteJournal, Settings, TcpConnector};
use proto::JournalId;
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};

use load::Target;

pub use load::{Load, Plan};

/// The size of each entry's payload.
const ENTRY_BYTES: usize = 256;
/// Number of append streams that the appenders share.
const STREAMS: usize = 4;

/// Runs `appenders` appenders, each of which waits for its answer before it sends the next entry.
pub async fn closed(
    endpoints: &[String],
    journal: JournalId,
    appenders: usize,
    plan: &Plan,
) -> anyhow::Result<Load> {
    let mut journals = Vec::new();
    for _ in 0..STREAMS {
        // Each stream has a connection of its own.
        let cluster = Cluster::new(
            endpoints.iter().map(String::as_str),
            Arc::new(TcpConnector::new(None, false)?),
            Settings::default(),
        )?;
        journals.push(cluster.journal_with_id(journal));
    }
    let streams = Streams {
        journals,
        value: value(),
    };
    Ok(load::closed(Arc::new(streams), appenders, plan).await)
}

/// Pseudo-random bytes. All entries may have the same, because neither nodes nor JetStream
/// compress.
fn value() -> Bytes {
    let mut value = vec![0; ENTRY_BYTES];
    StdRng::seed_from_u64(1).fill_bytes(&mut value);
    value.into()
}

/// A set of append streams, all of which go to the leader of one journal.
struct Streams {
    journals: Vec<RemoteJournal>,
    value: Bytes,
}

impl Target for Streams {
    async fn put(&self, worker: usize) -> Result<(), String> {
        let journal = &self.journals[worker % self.journals.len()];
        let answer = journal.append(Entry::new(self.value.clone())).await;
        answer.map(drop).map_err(|error| error.to_string())
    }
}
