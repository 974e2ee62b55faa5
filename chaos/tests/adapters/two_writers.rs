//! Two adapters on one journal: each serves the writes that the other has acknowledged.

use bytes::Bytes;
use local_cluster::{Client, Deployment};
use proto::etcd::compare::{CompareTarget, TargetUnion};
use proto::etcd::request_op::Request;
use proto::etcd::{Compare, PutRequest, RequestOp, TxnRequest};

/// How often each client writes.
const ROUNDS: u64 = 50;

#[tokio::test]
async fn a_linearizable_read_sees_writes_of_the_other_adapter() {
    let deployment = Deployment::standalone(2).start().await.unwrap();
    let mut readers = tokio::task::JoinSet::new();
    for number in 0..8 {
        let mut one = deployment.client(number % 2);
        let mut other = deployment.client((number + 1) % 2);
        readers.spawn(async move {
            let key = format!("register/{number}");
            for count in 0..ROUNDS {
                let value = count.to_string();
                let revision = one.put(&key, value.clone()).await.unwrap();
                let (found, mod_revision) = other
                    .get(&key)
                    .await
                    .unwrap()
                    .expect("the key was just written");
                assert_eq!((found, mod_revision), (Bytes::from(value), revision));
                std::mem::swap(&mut one, &mut other);
            }
        });
    }
    readers.join_all().await;
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn concurrent_compare_and_swap_loses_no_increment() {
    let deployment = Deployment::standalone(2).start().await.unwrap();
    deployment.client(0).put("counter", "0").await.unwrap();
    let mut counters = tokio::task::JoinSet::new();
    for number in 0..8 {
        let mut client = deployment.client(number % 2);
        counters.spawn(async move {
            let mut succeeded = 0u64;
            for _ in 0..ROUNDS {
                succeeded += u64::from(increment(&mut client).await);
            }
            succeeded
        });
    }
    let mut succeeded = 0;
    while let Some(count) = counters.join_next().await {
        succeeded += count.unwrap();
    }
    for number in 0..2 {
        let (value, _) = deployment
            .client(number)
            .get("counter")
            .await
            .unwrap()
            .unwrap();
        assert_eq!(std::str::from_utf8(&value).unwrap(), succeeded.to_string());
    }
    // An increment fails only if another one succeeds meanwhile.
    assert!(succeeded >= ROUNDS, "too few increments: {succeeded}");
    println!("    {succeeded} increments");
    deployment.stop().await.unwrap();
}

/// Increments the counter, unless another client changes it between this function's read and write.
/// Returns whether the increment succeeded.
async fn increment(client: &mut Client) -> bool {
    let (value, mod_revision) = client.get("counter").await.unwrap().unwrap();
    let value: u64 = std::str::from_utf8(&value).unwrap().parse().unwrap();
    let key = Bytes::from("counter");
    let put = PutRequest {
        key: key.clone(),
        value: (value + 1).to_string().into(),
        ..Default::default()
    };
    let unchanged = Compare {
        target: CompareTarget::Mod.into(),
        key,
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Default::default()
    };
    let success = vec![RequestOp {
        request: Some(Request::RequestPut(put)),
    }];
    let txn = TxnRequest {
        compare: vec![unchanged],
        success,
        failure: Vec::new(),
    };
    client.kv.txn(txn).await.unwrap().into_inner().succeeded
}
