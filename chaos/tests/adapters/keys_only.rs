//! Compares ranges of keys only with etcd 3.6. The oracle cannot compare their leases, because its
//! etcd 3.7 omits them (etcd#22209).

use local_cluster::members::{Program, stock};
use local_cluster::{Channel, Deployment};
use proto::etcd::kv_client::KvClient;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::range_request::{SortOrder, SortTarget};
use proto::etcd::request_op::Request;
use proto::etcd::response_op::Response;
use proto::etcd::{LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use proto::mvccpb::KeyValue;

#[tokio::test]
async fn rg_3_keys_only_returns_leases_like_etcd_3_6() {
    let Some(stock) = stock("3.6") else { return };
    let setup = Deployment::drop_in(1).stock(stock);
    let etcd = setup.start_as(Program::Stock).await.unwrap();
    let adapter = Deployment::ephemeral().start().await.unwrap();

    let expected = answers(etcd[0].channel()).await;
    let leases: Vec<_> = expected[0].iter().map(|kv| kv.lease).collect();
    assert_eq!(leases, [7, 8, 0]);
    assert_eq!(answers(adapter[0].channel()).await, expected);

    // etcd 3.6 streams no ranges, so the stream must equal its last plain range.
    let mut kv = KvClient::new(adapter[0].channel());
    let mut stream = kv.range_stream(keys_only()).await.unwrap().into_inner();
    let mut streamed = Vec::new();
    while let Some(piece) = stream.message().await.unwrap() {
        streamed.extend(piece.range_response.unwrap().kvs);
    }
    assert_eq!(Some(&streamed), expected.last());
}

/// Writes keys with leases to a new server, and reads them in each way: sorted, in the past, in a
/// Txn that only reads, and in one that writes.
async fn answers(channel: Channel) -> Vec<Vec<KeyValue>> {
    for id in [7, 8] {
        let mut leases = LeaseClient::new(channel.clone());
        let grant = LeaseGrantRequest { id, ttl: 3600 };
        leases.lease_grant(grant).await.unwrap();
    }
    let mut kv = KvClient::new(channel);
    for (key, lease) in [("b", 7), ("c", 8), ("a", 7), ("b", 8), ("c", 0)] {
        kv.put(put(key, lease)).await.unwrap();
    }
    let sorted = |target: SortTarget| RangeRequest {
        sort_order: SortOrder::Descend.into(),
        sort_target: target.into(),
        ..keys_only()
    };
    let past = RangeRequest {
        revision: 4,
        ..keys_only()
    };
    let mut answers = Vec::new();
    for range in [
        keys_only(),
        sorted(SortTarget::Mod),
        sorted(SortTarget::Value),
        past,
    ] {
        answers.push(kv.range(range).await.unwrap().into_inner().kvs);
    }
    let read = || Request::RequestRange(keys_only());
    let write = Request::RequestPut(put("a", 8));
    for requests in [vec![read()], vec![read(), write, read()]] {
        let success = requests.into_iter().map(|request| RequestOp {
            request: Some(request),
        });
        let txn = TxnRequest {
            success: success.collect(),
            ..TxnRequest::default()
        };
        for answer in kv.txn(txn).await.unwrap().into_inner().responses {
            if let Some(Response::ResponseRange(range)) = answer.response {
                answers.push(range.kvs);
            }
        }
    }
    answers.push(kv.range(keys_only()).await.unwrap().into_inner().kvs);
    answers
}

fn keys_only() -> RangeRequest {
    RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        keys_only: true,
        ..RangeRequest::default()
    }
}

fn put(key: &'static str, lease: i64) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: key.into(),
        lease,
        ..PutRequest::default()
    }
}
