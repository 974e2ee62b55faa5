//! The client through which an undelete reads and writes the running cluster. It sends ordinary
//! reads and Txns to one adapter.

use anyhow::Context;
use bytes::Bytes;
use etcd_replica::summary::StoreSummary;
use etcd_state::mvcc::Revision;
use journal_client::transport::Channel;
use proto::etcd::kv_client::KvClient;
use proto::etcd::request_op::Request::{RequestDeleteRange, RequestPut, RequestRange};
use proto::etcd::response_op::Response::ResponseRange;
use proto::etcd::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, compare,
};
use proto::mvccpb::KeyValue;
use tonic::metadata::AsciiMetadataValue;

use super::keys::{KeyVersion, VersionByKey};
use super::plan::PlannedWrite;
use crate::transfer::remote::{ask_summary, call, request};

/// The most keys in one read. With the largest values, an answer then has about 100 MB.
const READ_KEYS_MAX: usize = 64;

/// A connection to an adapter, with its login.
pub struct TargetAdapter {
    pub channel: Channel,
    pub token: Option<AsciiMetadataValue>,
}

impl TargetAdapter {
    /// Identifies the adapter's journal. With authentication, this fails unless the caller has the
    /// role `root`.
    pub async fn summary(&self) -> anyhow::Result<StoreSummary> {
        ask_summary(self.channel.clone(), &self.token).await
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Reads those of these keys that exist.
    pub(super) async fn get(
        &self,
        keys: impl Iterator<Item = &Bytes>,
    ) -> anyhow::Result<VersionByKey> {
        let get = |key: &Bytes| {
            RequestRange(RangeRequest {
                key: key.clone(),
                ..Default::default()
            })
        };
        let gets: Vec<_> = keys
            .map(|key| RequestOp {
                request: Some(get(key)),
            })
            .collect();
        let mut items = VersionByKey::new();
        for success in gets.chunks(READ_KEYS_MAX) {
            let txn = TxnRequest {
                success: success.to_vec(),
                ..Default::default()
            };
            for answer in call(self.kv().txn(request(txn, &self.token)))
                .await?
                .responses
            {
                if let Some(ResponseRange(range)) = answer.response {
                    items.extend(range.kvs.into_iter().map(item));
                }
            }
        }
        Ok(items)
    }

    /// Shows the keys below a prefix that ends with a slash to `visit`, until it returns false.
    pub(super) async fn scan(
        &self,
        prefix: &[u8],
        mut visit: impl FnMut(Bytes, KeyVersion) -> bool,
    ) -> anyhow::Result<()> {
        let range_end = Bytes::from(
            [
                prefix
                    .strip_suffix(b"/")
                    .context("a prefix must end with a slash")?,
                b"0",
            ]
            .concat(),
        );
        let mut page = RangeRequest {
            range_end,
            limit: READ_KEYS_MAX as i64,
            ..Default::default()
        };
        page.key = Bytes::copy_from_slice(prefix);
        loop {
            let answer = call(self.kv().range(request(page.clone(), &self.token))).await?;
            let Some(last) = answer.kvs.last() else {
                return Ok(());
            };
            page.key = [&last.key[..], b"\0"].concat().into();
            if !answer
                .kvs
                .into_iter()
                .map(item)
                .all(|(key, item)| visit(key, item))
                || !answer.more
            {
                return Ok(());
            }
        }
    }

    /// Makes all of these writes, and returns their revision, or makes none because a key has
    /// changed.
    pub async fn commit(&self, writes: &[PlannedWrite]) -> anyhow::Result<Option<Revision>> {
        let mut txn = TxnRequest::default();
        for PlannedWrite {
            key,
            value,
            revision,
        } in writes.iter().cloned()
        {
            txn.compare.push(Compare {
                result: compare::CompareResult::Equal.into(),
                target: compare::CompareTarget::Mod.into(),
                key: key.clone(),
                target_union: Some(compare::TargetUnion::ModRevision(revision)),
                ..Default::default()
            });
            let write = match value {
                Some(value) => RequestPut(PutRequest {
                    key,
                    value,
                    ..Default::default()
                }),
                None => RequestDeleteRange(DeleteRangeRequest {
                    key,
                    ..Default::default()
                }),
            };
            txn.success.push(RequestOp {
                request: Some(write),
            });
        }
        let answer = call(self.kv().txn(request(txn, &self.token))).await?;
        Ok(answer
            .succeeded
            .then(|| answer.header.unwrap_or_default().revision))
    }
}

fn item(kv: KeyValue) -> (Bytes, KeyVersion) {
    // Copies, because slices would keep the whole answer in memory.
    let item = KeyVersion::new(
        Bytes::copy_from_slice(&kv.value),
        kv.create_revision,
        kv.mod_revision,
        kv.lease,
    );
    (Bytes::copy_from_slice(&kv.key), item)
}
