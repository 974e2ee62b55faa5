//! Clients that write through every member and record the acknowledgements, to check them afterwards.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use parking_lot::Mutex;
use proto::etcd::kv_client::KvClient;
use proto::etcd::{PutRequest, RangeRequest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{Channel, Member, TIMEOUT};

/// Pause between two puts of one client, so that the clients leave the processors to the members.
const INTERVAL: Duration = Duration::from_millis(20);
/// How long a client waits for an answer before it sends its next put.
const PUT_TIMEOUT: Duration = Duration::from_secs(3);

/// One acknowledged put. Each put has a key of its own.
#[derive(Debug, Clone)]
pub struct Acknowledged {
    pub key: Bytes,
    pub revision: i64,
    /// The member that answered.
    pub member: String,
    pub sent: Instant,
    pub answered: Instant,
}

/// One client for each member. Dropping it stops the clients.
pub struct Writer {
    prefix: String,
    acknowledged: Arc<Mutex<Vec<Acknowledged>>>,
    clients: JoinSet<()>,
}

impl Writer {
    pub fn begin(members: &[Member]) -> anyhow::Result<Writer> {
        let prefix = format!("writer-{:08x}/", rand::random::<u32>());
        let mut writer = Writer { prefix, acknowledged: Arc::default(), clients: JoinSet::new() };
        members.iter().try_for_each(|member| writer.add(member))?;
        Ok(writer)
    }

    /// Also writes through this member.
    pub fn add(&mut self, member: &Member) -> anyhow::Result<()> {
        let prefix = format!("{}{}/", self.prefix, self.clients.len());
        self.clients.spawn(write(member.channel()?, member.name().into(), prefix, self.acknowledged.clone()));
        Ok(())
    }

    /// The number of acknowledged puts so far.
    pub fn count(&self) -> usize {
        self.acknowledged.lock().len()
    }

    /// Waits until a put that is sent after this call has been acknowledged by this member.
    pub async fn wait_for_write(&self, member: &Member) -> anyhow::Result<()> {
        let since = Instant::now();
        let is_new = |put: &Acknowledged| put.sent > since && put.member == member.name();
        member.wait_until("acknowledging writes", async || self.acknowledged.lock().iter().any(is_new)).await
    }

    /// Stops the clients.
    pub async fn end(mut self) -> Written {
        self.clients.shutdown().await;
        Written { acknowledged: self.acknowledged.lock().clone(), prefix: self.prefix }
    }

    /// Waits for one more write through each of these members, stops the clients, and checks the members.
    pub async fn check(self, members: &[Member]) -> anyhow::Result<Written> {
        for member in members {
            self.wait_for_write(member).await?;
        }
        let written = self.end().await;
        for member in members {
            written.check(member).await?;
        }
        Ok(written)
    }
}

async fn write(channel: Channel, member: String, prefix: String, acknowledged: Arc<Mutex<Vec<Acknowledged>>>) {
    let mut kv = KvClient::new(channel);
    for number in 0u64.. {
        let (key, sent) = (Bytes::from(format!("{prefix}{number}")), Instant::now());
        let request = PutRequest { key: key.clone(), value: key.clone(), ..Default::default() };
        if let Ok(Ok(response)) = timeout(PUT_TIMEOUT, kv.put(request)).await {
            let revision = response.into_inner().header.map_or(0, |header| header.revision);
            acknowledged.lock().push(Acknowledged {
                key,
                revision,
                member: member.clone(),
                sent,
                answered: Instant::now(),
            });
        }
        sleep(INTERVAL).await;
    }
}

/// What a [`Writer`] has recorded.
#[derive(Debug, Clone)]
pub struct Written {
    prefix: String,
    /// In the order of the answers.
    pub acknowledged: Vec<Acknowledged>,
}

impl Written {
    /// Checks that no revision was used twice or went back, and that the member has every acknowledged put at the
    /// acknowledged revision.
    pub async fn check(&self, member: &Member) -> anyhow::Result<()> {
        self.check_order()?;
        let stored = self.read(member).await?;
        for put in &self.acknowledged {
            let found = stored.get(&put.key);
            ensure!(found == Some(&put.revision), "{} has revision {found:?} for {put:?}", member.name());
        }
        Ok(())
    }

    /// The longest time between two acknowledgements, of whichever members.
    pub fn longest_pause(&self) -> Duration {
        self.acknowledged.windows(2).map(|two| two[1].answered - two[0].answered).max().unwrap_or_default()
    }

    fn check_order(&self) -> anyhow::Result<()> {
        ensure!(!self.acknowledged.is_empty(), "no put was acknowledged");
        let mut puts: Vec<_> = self.acknowledged.iter().collect();
        puts.sort_by_key(|put| put.revision);
        let mut sent_last = puts[0];
        for two in puts.windows(2) {
            let (lower, put) = (two[0], two[1]);
            ensure!(lower.revision != put.revision, "a revision was used twice: {lower:?} and {put:?}");
            sent_last = std::cmp::max_by_key(sent_last, lower, |put| put.sent);
            ensure!(sent_last.sent <= put.answered, "the revision went back: {put:?}, and then {sent_last:?}");
        }
        Ok(())
    }

    /// The revision of each key, by a linearizable read.
    async fn read(&self, member: &Member) -> anyhow::Result<HashMap<Bytes, i64>> {
        let mut kv = KvClient::new(member.channel()?).max_decoding_message_size(usize::MAX);
        let (key, range_end) = (self.prefix.clone().into(), self.prefix.replace('/', "0").into());
        let request = RangeRequest { key, range_end, ..Default::default() };
        let deadline = Instant::now() + TIMEOUT;
        let response = loop {
            match timeout(TIMEOUT, kv.range(request.clone())).await.context("no answer to a read")? {
                Err(_) if Instant::now() < deadline => sleep(INTERVAL).await,
                answer => break answer.with_context(|| format!("cannot read from {}", member.name()))?,
            }
        };
        let intact = response.into_inner().kvs.into_iter().filter(|kv| kv.key == kv.value);
        Ok(intact.map(|kv| (kv.key, kv.mod_revision)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_or_falling_revision_is_found() {
        let start = Instant::now();
        // Each put is a revision, and the seconds at which it was sent and answered.
        let check = |puts: &[(i64, u64, u64)]| {
            let at = |seconds| start + Duration::from_secs(seconds);
            let put = |&(revision, sent, answered): &(i64, u64, u64)| Acknowledged {
                key: Bytes::new(),
                revision,
                member: String::new(),
                sent: at(sent),
                answered: at(answered),
            };
            Written { prefix: String::new(), acknowledged: puts.iter().map(put).collect() }.check_order().is_ok()
        };
        assert!(check(&[(3, 0, 2), (2, 1, 3), (4, 4, 5)]));
        assert!(!check(&[(2, 0, 2), (2, 1, 3)]));
        assert!(!check(&[(4, 0, 1), (3, 0, 5), (2, 2, 3)]));
        assert!(!check(&[]));
    }
}
