//! Real requests through an adapter's client port, because no metric shows a port or a login that
//! does not work.

use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::{StreamExt, stream};
use proto::etcd::kv_client::KvClient;
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{DeleteRangeRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest};
use tokio::time::timeout;

use crate::rescue::{AdapterCredentialFlags, call, request};

/// The prefix of the key that is written. A random number follows, because two canaries may be
/// compared at once.
const PREFIX: &str = "/etcd-adapter/canary/";
/// Size of the value, which is that of a typical object of Kubernetes.
const VALUE_BYTES: usize = 4 << 10;
/// Longest time for all requests of one round. It allows for an election and for a slow login.
const ROUND_MAX: Duration = Duration::from_secs(20);

pub struct ProbeRequests<'a> {
    access: &'a AdapterCredentialFlags,
    url: String,
    /// All rounds use one key, so that a round deletes what a failed round has left.
    key: Bytes,
}

impl<'a> ProbeRequests<'a> {
    pub fn new(access: &'a AdapterCredentialFlags, url: String) -> ProbeRequests<'a> {
        ProbeRequests {
            access,
            url,
            key: format!("{PREFIX}{:08x}", rand::random::<u32>()).into(),
        }
    }

    /// Connects, logs in, and writes, reads, watches and deletes a key.
    pub async fn send(&self) -> anyhow::Result<()> {
        let sent = timeout(ROUND_MAX, self.round())
            .await
            .context("no answer")
            .and_then(|sent| sent);
        sent.with_context(|| format!("a request to the client port {} failed", self.url))
    }

    async fn round(&self) -> anyhow::Result<()> {
        let channel = self.access.channel(&self.url)?;
        let key = || self.key.clone();
        let token = self.access.log_in(channel.clone()).await.context("login")?;
        let value = Bytes::from(rand::random::<u64>().to_le_bytes().repeat(VALUE_BYTES / 8));
        let mut kv = KvClient::new(channel.clone());

        let put = PutRequest {
            key: key(),
            value: value.clone(),
            ..Default::default()
        };
        let revision = call(kv.put(request(put, &token)))
            .await
            .context("write")?
            .header
            .unwrap_or_default()
            .revision;

        let get = RangeRequest {
            key: key(),
            ..Default::default()
        };
        let read = call(kv.range(request(get, &token)))
            .await
            .context("read")?
            .kvs
            .pop();
        ensure!(
            read.is_some_and(|it| it.value == value),
            "read: it returned another value than was written"
        );

        let create = WatchCreateRequest {
            key: key(),
            start_revision: revision,
            ..Default::default()
        };
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let requests = request(stream::iter([create]).chain(stream::pending()), &token);
        let mut answers = call(WatchClient::new(channel).watch(requests))
            .await
            .context("watch")?;
        let mut events = Vec::new();
        let mut wait_for = async |count: usize| {
            while events.len() < count {
                let answer = answers.message().await?.context("the stream has ended")?;
                ensure!(
                    !answer.canceled,
                    "it was canceled: {}",
                    answer.cancel_reason
                );
                events.extend(
                    answer
                        .events
                        .into_iter()
                        .filter_map(|event| Some(event.kv?.value)),
                );
            }
            Ok(())
        };
        // The first event comes from the history, and the second is delivered as it happens.
        wait_for(1).await.context("watch")?;
        let delete = DeleteRangeRequest {
            key: key(),
            ..Default::default()
        };
        call(kv.delete_range(request(delete, &token)))
            .await
            .context("delete")?;
        wait_for(2).await.context("watch")?;
        ensure!(
            events == [value, Bytes::new()],
            "watch: it delivered other events than the write and the delete"
        );
        Ok(())
    }
}
