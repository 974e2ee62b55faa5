//! Building blocks of locks and elections: a lease, keys that are attached to it, and waiting until
//! earlier keys are deleted. A contender is a client that competes for a lock or in an election.
//!
//! The server never renews a lease for a waiting client, because the client may have vanished, and
//! only the expiry of its lease reveals that.

use std::sync::Arc;

use bytes::Bytes;
use etcd_memory::{RequestCharge, TenantMemory};
use etcd_replica::watch::{WatchOptions, WatchSession, WatchedKeys};
use etcd_state::command::Caller;
use proto::etcd::range_request::{SortOrder, SortTarget};
use proto::etcd::request_op::Request;
use proto::etcd::*;
use proto::mvccpb::KeyValue;
use tonic::Status;

use super::SharedApiState;
use crate::auth::Credentials;
use crate::drain::Drain;

/// TTL, in seconds, of the lease that is granted when the request names none. The same as in etcd's
/// client.
const TTL: i64 = 60;

/// Returns the request's lease, or grants a new lease if the request names none. The server does
/// not renew the lease.
pub async fn lease_or_own(
    shared: &SharedApiState,
    client: &Credentials,
    lease: i64,
) -> Result<i64, Status> {
    match lease {
        0 => shared.grant(client, 0, TTL).await.map(|granted| granted.id),
        lease => Ok(lease),
    }
}

/// `name/`, the prefix of all contenders' keys.
pub fn prefix_of(name: &Bytes) -> Vec<u8> {
    [&name[..], b"/"].concat()
}

/// A contender's own key. Clients compute the same key, so the format must match that of Go, which
/// writes a negative lease ID with a minus sign.
pub fn key_of(name: &Bytes, lease: i64) -> Bytes {
    let mut key = prefix_of(name);
    let sign = if lease < 0 { "-" } else { "" };
    key.extend_from_slice(format!("{sign}{:x}", lease.unsigned_abs()).as_bytes());
    key.into()
}

/// The end of the range of all keys with this prefix.
pub fn end_of(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(&[0])
}

/// A request that reads the oldest key under the prefix, by creation revision.
pub fn first_created(prefix: &[u8]) -> RangeRequest {
    RangeRequest {
        key: prefix.to_vec().into(),
        range_end: end_of(prefix),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    }
}

/// Creates the contender's key unless it exists, and reads the oldest key under the prefix. Returns
/// the response, whether the contender's key is new, and the contender's own key with its creation
/// revision and value.
pub async fn contend(
    shared: &SharedApiState,
    client: &Credentials,
    key: &Bytes,
    value: Bytes,
    lease: i64,
    prefix: &[u8],
) -> Result<(TxnResponse, bool, KeyValue), Status> {
    let op = |request| RequestOp {
        request: Some(request),
    };
    let read = RangeRequest {
        key: key.clone(),
        ..Default::default()
    };
    let write = PutRequest {
        key: key.clone(),
        value,
        lease,
        ..Default::default()
    };
    let absent = Compare {
        target: compare::CompareTarget::Create.into(),
        key: key.clone(),
        target_union: Some(compare::TargetUnion::CreateRevision(0)),
        ..Default::default()
    };
    let first = first_created(prefix);
    let request = TxnRequest {
        compare: vec![absent],
        success: vec![
            op(Request::RequestPut(write)),
            op(Request::RequestRange(read.clone())),
            op(Request::RequestRange(first.clone())),
        ],
        failure: vec![
            op(Request::RequestRange(read)),
            op(Request::RequestRange(first)),
        ],
    };
    let response = shared.txn(client, request).await?.message;
    let own = response.responses.iter().find_map(|op| match &op.response {
        Some(response_op::Response::ResponseRange(range)) => range.kvs.first().cloned(),
        _ => None,
    });
    let own =
        own.ok_or_else(|| super::status::internal("a key that was just written does not exist"))?;
    let new = response.succeeded;
    Ok((response, new, own))
}

/// Waits until all keys under the prefix that were created before `revision` are deleted.
/// `revision` is the creation revision of the waiting contender's own key. As in etcd, the wait
/// continues even if that key is deleted meanwhile.
pub async fn wait_for_earlier(
    shared: &Arc<SharedApiState>,
    client: &Credentials,
    drain: &Drain,
    charge: &RequestCharge,
    prefix: &[u8],
    revision: i64,
) -> Result<(), Status> {
    tokio::select! {
        biased;
        () = drain.stream_ends() => Err(super::status::STOPPED.into()),
        waited = wait_for_each_earlier(shared, client, charge, prefix, revision) => waited,
    }
}

async fn wait_for_each_earlier(
    shared: &Arc<SharedApiState>,
    client: &Credentials,
    charge: &RequestCharge,
    prefix: &[u8],
    revision: i64,
) -> Result<(), Status> {
    loop {
        let earlier = RangeRequest {
            sort_order: SortOrder::Descend.into(),
            max_create_revision: revision - 1,
            ..first_created(prefix)
        };
        let last = shared
            .range(client, earlier)
            .await?
            .message
            .kvs
            .pop()
            .map(|kv| (kv.key, kv.create_revision));
        let Some((key, created)) = last else {
            return Ok(());
        };
        // The key is another contender's, so it may be much longer than this call's request.
        let mut hold = charge.kept();
        hold.set(2 * key.len())?;
        wait_for_end(shared, client, key, created).await?;
    }
}

/// Opens a watch session whose events count in the limit of the caller's tenant. Keep that as long
/// as the session.
pub fn watch_for(
    shared: &SharedApiState,
    caller: &Caller,
) -> (WatchSession, Option<Arc<TenantMemory>>) {
    let session = WatchSession::open(&shared.replica.hub);
    let tenant = shared
        .is_tenant(caller)
        .then(|| shared.memory.tenants.of(&caller.user));
    tenant
        .iter()
        .for_each(|tenant| session.set_tenant(tenant.events.clone()));
    (session, tenant)
}

/// Waits until the key that was created at this revision is deleted.
async fn wait_for_end(
    shared: &Arc<SharedApiState>,
    client: &Credentials,
    key: Bytes,
    created: i64,
) -> Result<(), Status> {
    let (mut session, _tenant) = watch_for(shared, &shared.caller(client).await?);
    let keys = WatchedKeys::of_request(key.clone(), Bytes::new())
        .expect("a single key is a valid key range");
    session.create(
        0,
        WatchOptions {
            newest_only: true,
            ..WatchOptions::plain(keys)
        },
    );
    loop {
        let read = RangeRequest {
            key: key.clone(),
            serializable: true,
            ..Default::default()
        };
        if shared
            .range(client, read)
            .await?
            .message
            .kvs
            .first()
            .is_none_or(|kv| kv.create_revision != created)
        {
            return Ok(());
        }
        session.woken().await;
        session.take_newest();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_contenders_key_ends_in_its_lease_as_go_writes_it() {
        let name = Bytes::from_static(b"name");
        for (lease, key) in [
            (1, "name/1"),
            (0x7fff_0000, "name/7fff0000"),
            (-4, "name/-4"),
        ] {
            assert_eq!(key_of(&name, lease), key);
        }
    }
}
