//! The main store, as a split reads and writes it through a running adapter.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use etcd_replica::fence::{Fence, PAST_FENCE_METADATA};
use etcd_replica::partitions::KUBERNETES_KEY;
use etcd_replica::summary::Summary;
use etcd_state::kind::Kind;
use etcd_state::mvcc::Revision;
use futures::future::join_all;
use journal_client::transport::Channel;
use proto::etcd::auth_client::AuthClient;
use proto::etcd::kv_client::KvClient;
use proto::etcd::request_op::Request::{RequestDeleteRange, RequestPut};
use proto::etcd::{
    AuthStatusRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse,
    RequestOp, TxnRequest, compare,
};
use tonic::metadata::AsciiMetadataValue;

use crate::restore::Print;
use crate::transfer::remote::{Dialer, Unheard, call, log_in, request};
use crate::undelete::{Target, Write};

/// Longest wait for an adapter's summary, which is how long a dead machine delays a split.
const SUMMARY_MAX: Duration = Duration::from_secs(10);
/// The most old keys that one Txn deletes. It is a tenth of what an adapter allows, because all
/// other writes wait while the Txn is applied.
const STEP_KEYS: i64 = 10_000;

/// A connection to one adapter of the main journal.
pub struct MainStore {
    pub(super) address: String,
    pub(super) dialer: Dialer,
    pub(super) summary: Summary,
    /// The summaries of all adapters that have answered, this one included.
    pub(super) summaries: Vec<Summary>,
    target: Target,
}

/// A fence's key, as it was read.
#[derive(Clone, PartialEq)]
pub(super) struct Stored {
    pub fence: Option<Fence>,
    /// 0 if the key does not exist.
    pub revision: Revision,
}

impl MainStore {
    /// Asks the adapters at `addresses`, and all others that they know, and connects to a healthy
    /// one.
    pub async fn open(
        addresses: &[String],
        dialer: Dialer,
        print: Print<'_>,
    ) -> anyhow::Result<MainStore> {
        let mut failures = Vec::new();
        let given = ask_all(addresses, &dialer, &mut failures).await;
        let healthy = given.iter().filter(|(_, it)| !it.disagrees);
        let Some((address, summary)) = healthy.min_by_key(|(_, it)| !it.has_leader).cloned() else {
            bail!(
                "no adapter of --endpoints answers with a sound state: {}",
                failures.join("; ")
            );
        };
        let others: Vec<String> = summary
            .known
            .iter()
            .filter(|(name, _)| given.iter().all(|(_, it)| it.name != **name))
            .map(|(_, address)| address.clone())
            .filter(|address| !addresses.contains(address))
            .collect();
        let others = ask_all(&others, &dialer, &mut failures).await;
        // Safety does not depend on these adapters, because the fence holds on all of them.
        for failure in failures {
            print(format!(
                "This adapter cannot say whether an API server uses it: {failure}"
            ));
        }
        let channel = dialer.channel(&address)?;
        let token = log_in(channel.clone(), dialer.user.as_deref()).await?;
        Ok(MainStore {
            address,
            dialer,
            summary,
            summaries: given.into_iter().chain(others).map(|(_, it)| it).collect(),
            target: Target { channel, token },
        })
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.target.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    async fn range(&self, range: RangeRequest) -> anyhow::Result<RangeResponse> {
        let mut range = request(range, &self.target.token);
        range
            .metadata_mut()
            .insert(PAST_FENCE_METADATA, AsciiMetadataValue::from_static("true"));
        call(self.kv().range(range)).await
    }

    async fn get(&self, key: &'static str) -> anyhow::Result<RangeResponse> {
        let key = key.into();
        self.range(RangeRequest {
            key,
            ..Default::default()
        })
        .await
    }

    /// Whether an API server has ever run on this store.
    pub async fn holds_cluster(&self) -> anyhow::Result<bool> {
        Ok(self.get(KUBERNETES_KEY).await?.count > 0)
    }

    /// All kinds that have a fence.
    pub async fn fenced(&self) -> anyhow::Result<BTreeSet<Kind>> {
        let mut kinds = BTreeSet::new();
        for kind in Kind::ALL {
            if self.fence(kind).await?.fence.is_some() {
                kinds.insert(kind);
            }
        }
        Ok(kinds)
    }

    pub(super) async fn has_users(&self) -> anyhow::Result<bool> {
        let mut auth = AuthClient::new(self.target.channel.clone());
        let status = auth.auth_status(request(AuthStatusRequest {}, &self.target.token));
        Ok(call(status).await?.enabled)
    }

    pub(super) async fn fence(&self, kind: Kind) -> anyhow::Result<Stored> {
        let key = kind.fence_key();
        let Some(stored) = self.get(key).await?.kvs.pop() else {
            return Ok(Stored {
                fence: None,
                revision: 0,
            });
        };
        let fence = Fence::parse(&stored.value)
            .with_context(|| format!("the key {key} was not written by a split"))?;
        Ok(Stored {
            fence: Some(fence),
            revision: stored.mod_revision,
        })
    }

    /// Writes a fence by compare-and-set.
    pub(super) async fn set_fence(
        &self,
        kind: Kind,
        before: &Stored,
        fence: &Fence,
    ) -> anyhow::Result<()> {
        let write = Write {
            key: kind.fence_key().into(),
            value: Some(fence.to_value().into()),
            revision: before.revision,
        };
        let written = self.target.commit(&[write]).await?;
        ensure!(written.is_some(), "another run splits {kind} as well");
        Ok(())
    }

    /// The number of keys of a kind that the main store holds.
    pub(super) async fn count(&self, kind: Kind) -> anyhow::Result<i64> {
        let range = RangeRequest {
            count_only: true,
            ..all_of(kind)
        };
        Ok(self.range(range).await?.count)
    }

    /// Deletes the keys of a kind in steps, as long as its fence is `done`.
    pub(super) async fn delete(
        &self,
        kind: Kind,
        done: &Fence,
        print: Print<'_>,
    ) -> anyhow::Result<()> {
        loop {
            let page = RangeRequest {
                keys_only: true,
                limit: STEP_KEYS,
                ..all_of(kind)
            };
            let page = self.range(page).await?;
            let Some(last) = page.kvs.last() else {
                return Ok(());
            };
            print(format!(
                "{kind}: deleting the old keys, of which {} remain.",
                page.count
            ));
            let txn = deletion(kind, done, [&last.key[..], b"\0"].concat().into());
            let answer = call(self.kv().txn(request(txn, &self.target.token))).await?;
            ensure!(answer.succeeded, "the fence of {kind} has changed");
        }
    }
}

/// Returns each address that answers with its summary, and adds the others to `failures`.
async fn ask_all(
    addresses: &[String],
    dialer: &Dialer,
    failures: &mut Vec<String>,
) -> Vec<(String, Summary)> {
    let asked = addresses.iter().map(|it| dialer.summary(it, SUMMARY_MAX));
    let mut summaries = Vec::new();
    for (address, answer) in addresses.iter().zip(join_all(asked).await) {
        match answer {
            Ok(summary) => summaries.push((address.clone(), summary)),
            Err(Unheard::Silent(why) | Unheard::Refuses(why)) => {
                failures.push(format!("{address}: {why}"));
            }
        }
    }
    summaries
}

fn all_of(kind: Kind) -> RangeRequest {
    RangeRequest {
        key: kind.prefix().into(),
        range_end: kind.prefix_end().into(),
        ..Default::default()
    }
}

/// Deletes the keys of a kind below `range_end`. The Txn passes the fence, because it writes the
/// fence again. It compares the fence's value, so that two runs can delete side by side.
fn deletion(kind: Kind, done: &Fence, range_end: Bytes) -> TxnRequest {
    let value = Bytes::from(done.to_value());
    let is_done = Compare {
        result: compare::CompareResult::Equal.into(),
        target: compare::CompareTarget::Value.into(),
        key: kind.fence_key().into(),
        target_union: Some(compare::TargetUnion::Value(value.clone())),
        ..Default::default()
    };
    let put = RequestPut(PutRequest {
        key: kind.fence_key().into(),
        value,
        ..Default::default()
    });
    let delete = RequestDeleteRange(DeleteRangeRequest {
        key: kind.prefix().into(),
        range_end,
        ..Default::default()
    });
    TxnRequest {
        compare: vec![is_done],
        success: [put, delete]
            .map(|it| RequestOp { request: Some(it) })
            .into(),
        failure: Vec::new(),
    }
}
