//! Benchmarks of a journal, for the figures: appends in a closed or an open loop (`load`), the
//! `lag` of a tail reader behind the acknowledgements, and the round trip of the network under them
//! ([`ping`]). [`jetstream`] puts the same load on NATS.

pub mod jetstream;
mod lag;
mod load;
pub mod ping;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use etcd_load::Latency;
use journal_client::{
    Appender, Cluster, Entry, Journal, ReadJournal, RemoteJournal, Settings, TailFrom, TcpConnector,
};
use proto::JournalId;
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};

use lag::Lag;
use load::Target;

pub use load::{Load, Plan};

/// The size of each entry's payload.
const ENTRY_BYTES: usize = 256;
/// Number of append streams that the appenders share.
const STREAMS: usize = 4;

/// A journal to be measured. Each load ends by trimming all its entries, to free the disk for the
/// next load.
pub struct Bench {
    pub endpoints: Vec<String>,
    pub journal: JournalId,
    pub plan: Plan,
}

impl Bench {
    /// Runs `appenders` appenders, each of which waits for its answer before it sends the next
    /// entry.
    pub async fn closed(&self, appenders: usize) -> anyhow::Result<Load> {
        let streams = self.streams(appenders.min(STREAMS), None)?;
        let load = load::closed(streams, appenders, &self.plan).await;
        self.trim().await?;
        Ok(load)
    }

    /// Keeps `in_flight` entries in flight on one appender.
    pub async fn pipelined(&self, in_flight: usize, is_conditional: bool) -> anyhow::Result<Load> {
        let journal = self.connect()?;
        let at = journal.check_tail().await?.tail;
        let appender = if is_conditional {
            journal.appender_at(at).await?
        } else {
            journal.appender().await?
        };
        let load = load::closed(
            Arc::new(Pipeline {
                appender,
                value: value(),
            }),
            in_flight,
            &self.plan,
        )
        .await;
        self.trim().await?;
        Ok(load)
    }

    /// Appends `rate` entries per second. Also returns how long after its acknowledgement an entry
    /// reached a tail reader at the node with the address `tail_node`.
    pub async fn open(&self, rate: u64, tail_node: String) -> anyhow::Result<(Load, Latency)> {
        let lag = Arc::new(Lag::default());
        let endpoints = self.endpoints.clone();
        let connect = move || connect(&endpoints, TailFrom::Node(tail_node));
        let reader = lag::Reader::start(connect, self.journal, lag.clone())?;
        let load = load::open(self.streams(STREAMS, Some(lag.clone()))?, rate, &self.plan).await;
        reader.stop()?;
        self.trim().await?;
        Ok((load, lag.take()))
    }

    /// Opens the journal over a connection of its own.
    fn connect(&self) -> anyhow::Result<RemoteJournal> {
        Ok(connect(&self.endpoints, TailFrom::default())?.journal_with_id(self.journal))
    }

    fn streams(&self, count: usize, lag: Option<Arc<Lag>>) -> anyhow::Result<Arc<Streams>> {
        let journals = (0..count)
            .map(|_| self.connect())
            .collect::<anyhow::Result<_>>()?;
        Ok(Arc::new(Streams {
            journals,
            value: value(),
            lag,
        }))
    }

    /// Ignores a failed trim, because the next load reports it if space runs out.
    async fn trim(&self) -> anyhow::Result<()> {
        let journal = self.connect()?;
        if let Ok(tail) = journal.check_tail().await {
            let _ = journal.trim(tail.tail).await;
        }
        Ok(())
    }
}

/// Pseudo-random bytes, so that compression in the network or the disk cannot improve the results.
fn value() -> Bytes {
    let mut value = vec![0; ENTRY_BYTES];
    StdRng::seed_from_u64(1).fill_bytes(&mut value);
    value.into()
}

fn connect(endpoints: &[String], tail_from: TailFrom) -> anyhow::Result<Cluster> {
    let settings = Settings {
        tail_from,
        ..Settings::default()
    };
    Ok(Cluster::new(
        endpoints.iter().map(String::as_str),
        Arc::new(TcpConnector::new(None, false)?),
        settings,
    )?)
}

/// A set of append streams, all of which go to the leader of one journal. Reports acknowledged
/// positions to `lag`.
struct Streams {
    journals: Vec<RemoteJournal>,
    value: Bytes,
    lag: Option<Arc<Lag>>,
}

impl Target for Streams {
    async fn put(&self, worker: usize) -> Result<(), String> {
        let journal = &self.journals[worker % self.journals.len()];
        let position = journal
            .append(Entry::new(self.value.clone()))
            .await
            .map_err(|error| error.to_string())?;
        if let Some(lag) = &self.lag {
            lag.answered(position, Instant::now());
        }
        Ok(())
    }
}

/// One appender that all workers share.
struct Pipeline {
    appender: Box<dyn Appender>,
    value: Bytes,
}

impl Target for Pipeline {
    async fn put(&self, _: usize) -> Result<(), String> {
        let ticket = self
            .appender
            .append(vec![Entry::new(self.value.clone())])
            .await
            .remove(0);
        ticket.await.map(drop).map_err(|error| error.to_string())
    }
}
