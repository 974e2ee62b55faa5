//! Proposals: every write takes effect exactly once, whatever happens to append streams, leaders
//! and processes.

use std::sync::Arc;
use std::time::Duration;

use etcd_replica::end::AdapterEndReason;
use etcd_server::adapter::Adapter;
use etcd_server::config::Config;
use journal_client::{Journal, MemoryJournal, PlannedOutcome, RefusalReason};
use local_cluster::{PATIENCE, eventually};
use proto::etcd::kv_client::KvClient;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{
    AlarmRequest, AlarmType, CompactionRequest, HashKvRequest, LeaseGrantRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, StatusRequest,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

use crate::simulated::Simulated;
use crate::world::{bytes, calm, until_reported};

fn config(name: &str, flags: &[&str]) -> Config {
    let listen = "http://127.0.0.1:0";
    let args = [
        "etcd-adapter",
        "--ephemeral",
        "--name",
        name,
        "--listen-client-urls",
        listen,
    ];
    let config = calm([&args[..], &["--advertise-client-urls", listen], flags].concat());
    Config {
        forget_after: Duration::from_secs(1),
        ..config
    }
}

async fn try_to_start(journal: &MemoryJournal, name: &str) -> Result<Adapter, AdapterEndReason> {
    let config = config(name, &[]);
    Adapter::start_on(config, Some(Arc::new(journal.clone()))).await
}

async fn start(journal: &MemoryJournal, name: &str) -> (Adapter, Channel) {
    let adapter = try_to_start(journal, name).await.unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", adapter.addresses[0])).unwrap();
    let channel = endpoint.connect_lazy();
    (adapter, channel)
}

fn journal() -> MemoryJournal {
    MemoryJournal::new("speaking")
}

async fn version_of(channel: &Channel, key: &str) -> i64 {
    let request = RangeRequest {
        key: bytes(key),
        ..Default::default()
    };
    let response = KvClient::new(channel.clone())
        .range(request)
        .await
        .unwrap()
        .into_inner();
    response.kvs.first().map_or(0, |kv| kv.version)
}

async fn hash_of(channel: &Channel, revision: i64) -> u32 {
    let request = HashKvRequest { revision };
    MaintenanceClient::new(channel.clone())
        .hash_kv(request)
        .await
        .unwrap()
        .into_inner()
        .hash
}

/// Sends writes through two adapters, while the journal loses answers, entries and leaders. The
/// seed determines the faults.
async fn every_write_once(seed: u64) {
    let journal = journal();
    let (one, first) = start(&journal, "one").await;
    let (other, second) = start(&journal, "other").await;
    let faults_ended = CancellationToken::new();
    let mut writers = tokio::task::JoinSet::new();
    for number in 0..6 {
        let channel = if number % 2 == 0 {
            first.clone()
        } else {
            second.clone()
        };
        let faults_ended = faults_ended.clone();
        writers.spawn(async move {
            let key = format!("once/{number}");
            let mut written = 0;
            let mut kv = KvClient::new(channel);
            let mut left_after_faults = 5;
            while left_after_faults > 0 {
                let put = PutRequest {
                    key: bytes(&key),
                    ..Default::default()
                };
                kv.put(put)
                    .await
                    .unwrap_or_else(|status| panic!("seed {seed}: {status}"));
                written += 1;
                if faults_ended.is_cancelled() {
                    left_after_faults -= 1;
                }
            }
            (key, written)
        });
    }
    let mut rng = StdRng::seed_from_u64(seed);
    for _ in 0..20 {
        #[expect(
            clippy::disallowed_methods,
            reason = "the faults come at random moments"
        )]
        tokio::time::sleep(Duration::from_millis(rng.random_range(10..120))).await;
        match rng.random_range(0..5) {
            0 => journal.next(PlannedOutcome::Rejected(RefusalReason::NoQuorum)),
            1 => journal.next(PlannedOutcome::UnknownAndThere),
            2 => journal.next(PlannedOutcome::UnknownAndGone),
            3 => journal.change_leader(),
            _ => {
                // Several unknown outcomes in a row: some entries are in the journal, and some are
                // not.
                journal.next(PlannedOutcome::UnknownAndThere);
                journal.next(PlannedOutcome::UnknownAndGone);
                journal.next(PlannedOutcome::UnknownAndThere);
            }
        }
    }
    faults_ended.cancel();
    while let Some(ended) = writers.join_next().await {
        let (key, written) = ended.unwrap();
        for channel in [&first, &second] {
            assert_eq!(
                version_of(channel, &key).await,
                written,
                "seed {seed}: {key}"
            );
        }
    }
    assert_eq!(
        hash_of(&first, 0).await,
        hash_of(&second, 0).await,
        "seed {seed}"
    );
    one.shutdown().await;
    other.shutdown().await;
}

#[tokio::test]
async fn every_write_happens_at_most_once() {
    let seeds: Vec<u64> = match std::env::var("SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => (1..=12).collect(),
    };
    for chunk in seeds.chunks(4) {
        futures::future::join_all(chunk.iter().map(|seed| every_write_once(*seed))).await;
    }
}

#[tokio::test(start_paused = true)]
#[expect(clippy::disallowed_methods, reason = "the clock is paused")]
async fn srv_7_a_name_is_free_as_soon_as_its_adapter_has_stopped() {
    let journal = journal();
    let first = Simulated::start(&journal, "same", Arc::default(), &[]).await;
    first.adapter.shutdown().await;
    let stopped = Instant::now();
    Simulated::start(&journal, "same", Arc::default(), &[]).await;
    assert!(
        stopped.elapsed() < Duration::from_secs(1),
        "{:?}",
        stopped.elapsed()
    );
}

#[tokio::test]
async fn srv_7_a_name_in_use_is_refused() {
    let journal = journal();
    let (first, channel) = start(&journal, "same").await;
    let refused = try_to_start(&journal, "same").await.map(drop).unwrap_err();
    assert!(
        refused.is_for_good()
            && refused
                .to_string()
                .contains("another adapter runs under the name `same`")
    );
    KvClient::new(channel)
        .put(PutRequest {
            key: bytes("a"),
            ..Default::default()
        })
        .await
        .unwrap();
    first.shutdown().await;
    let (_second, channel) = start(&journal, "same").await;
    assert_eq!(version_of(&channel, "a").await, 1);
}

#[tokio::test]
async fn a_restarted_adapter_keeps_its_data_and_member_id() {
    let journal = journal();
    let (adapter, channel) = start(&journal, "one").await;
    for number in 0..50 {
        let put = PutRequest {
            key: bytes(&format!("k/{number}")),
            ..Default::default()
        };
        KvClient::new(channel.clone()).put(put).await.unwrap();
    }
    let header = |status: proto::etcd::StatusResponse| status.header.unwrap();
    let status = |channel: &Channel| {
        let mut client = MaintenanceClient::new(channel.clone());
        async move { client.status(StatusRequest {}).await.unwrap().into_inner() }
    };
    let before = header(status(&channel).await);
    let hash = hash_of(&channel, 0).await;
    adapter.shutdown().await;
    let (_again, channel) = start(&journal, "one").await;
    let after = header(status(&channel).await);
    assert_eq!(
        (after.member_id, after.cluster_id, after.revision),
        (before.member_id, before.cluster_id, before.revision)
    );
    assert_eq!(hash_of(&channel, before.revision).await, hash);
}

#[tokio::test(start_paused = true)]
#[expect(clippy::disallowed_methods, reason = "the clock is paused")]
async fn ls_10_a_restart_grants_leases_their_full_ttl() {
    let journal = journal();
    let Simulated {
        adapter, channel, ..
    } = Simulated::start(&journal, "one", Arc::default(), &[]).await;
    let left = |channel: &Channel| {
        let mut lease = LeaseClient::new(channel.clone());
        let ask = LeaseTimeToLiveRequest { id: 7, keys: false };
        async move { lease.lease_time_to_live(ask).await.unwrap().into_inner() }
    };
    LeaseClient::new(channel.clone())
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 600 })
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_millis(3500)).await;
    let before = left(&channel).await.ttl;
    assert!(before <= 597, "{before}");
    adapter.shutdown().await;
    let again = Simulated::start(&journal, "one", Arc::default(), &[]).await;
    let after = left(&again.channel).await;
    assert!(after.ttl >= 598 && after.granted_ttl == 600, "{after:?}");
}

#[tokio::test]
async fn all_adapters_skip_an_entry_that_no_adapter_wrote() {
    let journal = journal();
    let (_one, first) = start(&journal, "one").await;
    let put = PutRequest {
        key: bytes("a"),
        ..Default::default()
    };
    KvClient::new(first.clone()).put(put.clone()).await.unwrap();
    journal
        .append(journal_client::Entry::new("not an entry of ours"))
        .await
        .unwrap();
    KvClient::new(first.clone()).put(put).await.unwrap();
    let (_other, second) = start(&journal, "other").await;
    assert_eq!(
        (
            version_of(&first, "a").await,
            version_of(&second, "a").await
        ),
        (2, 2)
    );
}

#[tokio::test(start_paused = true)]
async fn without_space_deletes_pass_and_writes_are_refused() {
    let journal = journal();
    let one = Simulated::start(&journal, "one", Arc::default(), &[]).await;
    let channel = one.channel.clone();
    let mut kv = KvClient::new(channel.clone());
    let put = PutRequest {
        key: bytes("a"),
        ..Default::default()
    };
    kv.put(put.clone()).await.unwrap();
    // The journal rejects only the next entry, which may be a status report instead of a put. So
    // the loop below repeats the put until the adapter refuses it.
    journal.next(PlannedOutcome::Rejected(RefusalReason::OutOfSpace));
    use proto::etcd::request_op::Request;
    let op = |request| proto::etcd::RequestOp {
        request: Some(request),
    };
    let refused = loop {
        if let Err(status) = kv.put(put.clone()).await {
            break status;
        }
    };
    assert_eq!(
        refused.message(),
        "etcdserver: mvcc: database space exceeded"
    );
    assert_eq!(
        alarms(&channel).await,
        [AlarmType::Nospace],
        "`etcdctl endpoint health` reads this alarm"
    );
    let delete = proto::etcd::DeleteRangeRequest {
        key: bytes("a"),
        ..Default::default()
    };
    // A Kubernetes API server deletes with a Txn of this shape: a delete on success, and a read on
    // failure.
    let txn = proto::etcd::TxnRequest {
        success: vec![op(Request::RequestDeleteRange(delete.clone()))],
        failure: vec![op(Request::RequestRange(proto::etcd::RangeRequest {
            key: bytes("a"),
            ..Default::default()
        }))],
        ..Default::default()
    };
    assert!(kv.txn(txn).await.unwrap().into_inner().succeeded);
    let deleted = kv.delete_range(delete).await.unwrap().into_inner();
    assert_eq!(deleted.deleted, 0, "the txn did not delete the key");
    #[expect(clippy::disallowed_methods, reason = "the clock is paused")]
    tokio::time::sleep(Duration::from_millis(1200)).await;
    kv.put(put).await.unwrap();
    assert_eq!(
        alarms(&channel).await,
        [],
        "the alarm must clear without a disarm"
    );
}

async fn alarms(channel: &Channel) -> Vec<AlarmType> {
    let listed = MaintenanceClient::new(channel.clone())
        .alarm(AlarmRequest::default())
        .await
        .unwrap();
    listed
        .into_inner()
        .alarms
        .iter()
        .map(|alarm| alarm.alarm())
        .collect()
}

#[tokio::test]
async fn an_entry_of_a_newer_level_stops_apply_but_not_the_process() {
    use etcd_state::command::LEVEL;
    let journal = journal();
    // This test waits for the request timeout, which the flag sets to 7 s.
    let config = config("one", &["--election-timeout=1000"]);
    let one = Adapter::start_on(config, Some(Arc::new(journal.clone())))
        .await
        .unwrap();
    let mut kv = KvClient::connect(format!("http://{}", one.addresses[0]))
        .await
        .unwrap();
    for _ in 0..5 {
        kv.put(PutRequest {
            key: bytes("a"),
            ..Default::default()
        })
        .await
        .unwrap();
    }
    let revision = kv
        .put(PutRequest {
            key: bytes("a"),
            ..Default::default()
        })
        .await
        .unwrap();
    let revision = revision.into_inner().header.unwrap().revision;
    kv.compact(CompactionRequest {
        revision,
        physical: false,
    })
    .await
    .unwrap();
    let level = LEVEL + 1;
    // The signature and a block of LZ4, which holds the header of an entry without a producer.
    let payload = [&b"\xf5kv\x02\x04\x40"[..], &[1, level as u8, 0, 0]].concat();
    journal
        .append(journal_client::Entry::new(payload))
        .await
        .unwrap();

    let page = async |path: &str| crate::transport::ask_http1(&one.addresses[0], path).await;
    let line = format!("[-]level failed: upgrade-needed: an entry needs level {level}");
    eventually(&line, async || page("/readyz").await.contains(&line))
        .await
        .unwrap();
    assert!(page("/livez").await.starts_with("HTTP/1.1 200"));
    // Serializable reads still return what this adapter has.
    let range = RangeRequest {
        key: bytes("a"),
        serializable: true,
        ..Default::default()
    };
    assert_eq!(kv.range(range).await.unwrap().into_inner().count, 1);
    let late = try_to_start(&journal, "late").await.map(drop).unwrap_err();
    assert!(
        late.to_string()
            .contains(&format!("an entry of level {level}")),
        "{late:#}"
    );
    // Linearizable reads time out, because they wait until this adapter has applied all entries,
    // and it cannot apply the entry of the newer level.
    let refused = kv
        .range(RangeRequest {
            key: bytes("a"),
            ..Default::default()
        })
        .await
        .unwrap_err();
    assert_eq!(refused.message(), "etcdserver: request timed out");
    // Background work continues: the rows that the compaction made obsolete are flushed and
    // dropped.
    let swept = format!("adapter_swept_revision {revision}\n");
    eventually(&swept, async || page("/metrics").await.contains(&swept))
        .await
        .unwrap();
    let metrics = page("/metrics").await;
    assert!(metrics.contains("adapter_versions 1\n"), "{metrics}");
}

/// Poses as an adapter: writes a `Hello`, and then a status report with a false state hash.
pub async fn report_false_hash(journal: &MemoryJournal, name: &str) {
    use etcd_state::command::{EntryBody, Hello, JournaledStatusReport, encode};
    let hello = Hello {
        name: name.into(),
        peer_urls: Vec::new(),
        client_urls: Vec::new(),
        nonce: 4711,
        replaces: proto::Position::NONE,
        level: 1,
        node: None,
    };
    let producer = journal
        .append(journal_client::Entry::new(encode(&EntryBody::hello(hello))))
        .await
        .unwrap();
    let status_report = JournaledStatusReport {
        applied: producer,
        hash: 1,
        revision: 1,
        time_ms: 0,
        flushed: producer,
        level: 1,
        ready: true,
        listens: false,
    };
    let body = EntryBody {
        producer,
        seq: 1,
        status_report: Some(status_report),
        commands: vec![],
        callers: vec![],
    };
    journal
        .append(journal_client::Entry::new(encode(&body)))
        .await
        .unwrap();
}

#[tokio::test]
async fn if_two_adapters_disagree_the_older_one_rebuilds() {
    let journal = journal();
    let (mut one, channel) = start(&journal, "one").await;
    KvClient::new(channel)
        .put(PutRequest {
            key: bytes("a"),
            ..Default::default()
        })
        .await
        .unwrap();
    report_false_hash(&journal, "liar").await;
    let ended = tokio::time::timeout(PATIENCE, one.failed()).await.unwrap();
    assert!(
        ended
            .to_string()
            .contains("differs from that of other adapters"),
        "{ended}"
    );
}

#[tokio::test]
async fn the_majority_serves_and_reports_a_disagreement() {
    let journal = journal();
    let (one, first) = start(&journal, "one").await;
    let (other, _) = start(&journal, "other").await;
    // The adapters must know that they agree, or the false hash would cause a tie.
    one.shared.confirm().await.unwrap();
    until_reported(&one).await;
    until_reported(&other).await;
    report_false_hash(&journal, "liar").await;
    KvClient::new(first)
        .put(PutRequest {
            key: bytes("a"),
            ..Default::default()
        })
        .await
        .unwrap();
    let metrics = crate::transport::ask_http1(&one.addresses[0], "/metrics").await;
    assert!(metrics.contains("adapter_disagrees 1\n"), "{metrics}");
    let ready = crate::transport::ask_http1(&one.addresses[0], "/readyz").await;
    assert!(ready.starts_with("HTTP/1.1 200"), "{ready}");
}
