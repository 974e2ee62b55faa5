//! A fence arrives while clients write and list pods through all adapters, and one adapter then
//! loses its store. No put and no list may succeed at or after the fence's revision.

use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use etcd_state::kind::Kind;
use proto::etcd::kv_client::KvClient;
use proto::etcd::request_op::Request;
use proto::etcd::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, compare};
use rand::Rng;
use rand::rngs::StdRng;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::adapters::Adapters;
use super::client::Client;
use super::machine::End;
use crate::cluster::RECOVERY;

const KIND: Kind = Kind::Pods;
/// The number of the first client that uses pods.
const FIRST_CLIENT: u32 = 400;
/// The pause between two calls. It is short, so that some puts are in flight when the fence comes.
const PAUSE: Duration = Duration::from_millis(20);

pub async fn under_load(adapters: &mut Adapters, rng: &mut StdRng) -> anyhow::Result<()> {
    adapters.load();
    let stop = CancellationToken::new();
    let mut clients = JoinSet::new();
    for number in 0..3 {
        clients.spawn(use_pods(
            adapters.client(FIRST_CLIENT + number),
            stop.clone(),
        ));
    }
    sleep(Duration::from_millis(rng.random_range(1000..2000))).await;
    let fenced_at = put_fence(adapters, None).await?;
    adapters.machines[0].end(End::KillEmpty);
    let old_keys = DeleteRangeRequest {
        key: KIND.prefix().into(),
        range_end: KIND.prefix_end().into(),
        prev_kv: false,
    };
    put_fence(adapters, Some(Request::RequestDeleteRange(old_keys))).await?;
    adapters.all_answer().await?;
    sleep(Duration::from_secs(1)).await;
    stop.cancel();
    let newest = clients.join_all().await.into_iter().max().unwrap_or(0);
    ensure!(newest > 0, "no call for pods has succeeded");
    ensure!(
        newest < fenced_at,
        "a call for pods succeeded at revision {newest}, behind the fence of {fenced_at}"
    );
    Ok(())
}

/// Returns the highest revision at which a call has succeeded.
async fn use_pods(mut client: Client, stop: CancellationToken) -> i64 {
    let pod = Bytes::from(format!("{}{}", KIND.prefix(), client.number));
    let mut newest = 0;
    while !stop.is_cancelled() {
        let at = client.rng.random_range(0..client.endpoints.len());
        client.use_endpoint(at);
        let outcome = if client.rng.random_bool(0.5) {
            client.put(pod.clone(), 0).await
        } else {
            let serializable = client.rng.random_bool(0.5);
            let [key, end] = [KIND.prefix(), KIND.prefix_end()].map(Bytes::from);
            client.read(key, end, 0, serializable).await
        };
        newest = newest.max(outcome.revision().unwrap_or(0));
        sleep(PAUSE).await;
    }
    newest
}

/// Puts the fence, together with another operation, and returns the revision.
async fn put_fence(adapters: &Adapters, other: Option<Request>) -> anyhow::Result<i64> {
    let always = Compare {
        result: compare::CompareResult::Greater.into(),
        target: compare::CompareTarget::Mod.into(),
        key: KIND.fence_key().into(),
        target_union: Some(compare::TargetUnion::ModRevision(-1)),
        ..Default::default()
    };
    let put = Request::RequestPut(PutRequest {
        key: KIND.fence_key().into(),
        ..Default::default()
    });
    let ops = [Some(put), other].into_iter().filter(Option::is_some);
    let txn = TxnRequest {
        compare: vec![always],
        success: ops.map(|request| RequestOp { request }).collect(),
        failure: Vec::new(),
    };
    let deadline = Instant::now() + RECOVERY;
    loop {
        for endpoint in &adapters.endpoints {
            let mut kv = KvClient::new(endpoint.channel.clone());
            if let Ok(Ok(done)) = timeout(Duration::from_secs(2), kv.txn(txn.clone())).await {
                return Ok(done.into_inner().header.map_or(0, |it| it.revision));
            }
        }
        ensure!(Instant::now() < deadline, "the fence cannot be put");
        sleep(PAUSE).await;
    }
}
