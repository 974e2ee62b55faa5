//! Compares the data after each switch with two witnesses that share no code with the switch: one
//! watch that runs from the first revision on, and a stock etcd that starts from etcd's last file.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use local_cluster::members::{Engine, Member, Program, Stock};
use local_cluster::{Channel, Deployment, PATIENCE, let_pass, run};
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::request_op::Request;
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest,
};
use proto::mvccpb::event::EventType;
use proto::mvccpb::{Event, KeyValue};
use rand::random_range;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{setup, switch};
use crate::takeover::etcdctl;

/// TTLs in seconds of the leases that expire during the test, and of those that do not.
const SHORT: i64 = 3;
const LONG: i64 = 3000;

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn both_switches_agree_with_a_watch_and_with_stock_etcd() {
    for version in Stock::VERSIONS {
        let Some(setup) = setup(version, 3) else {
            continue;
        };
        let members = setup.start_as(Program::Stock).await.unwrap();
        there_and_back(&members, version).await;
    }
}

async fn there_and_back(members: &Deployment, version: &str) {
    let first = &members[0];
    add_users(first);
    let users = users_of(first);
    let mut watcher = Watcher::start(first.channel(), 2);
    let mut load = Load::default();
    for to in [Engine::Journal, Engine::Etcd] {
        load.take_steps(first, 100).await;
        let compacted = compact_at_a_deletion(first, &mut watcher).await;
        load.take_steps(first, 100).await;
        let hashed = revision_of(first).await;
        let hash = hash_at(first, hashed).await;

        load.switch_meanwhile(members, to).await;

        let last = revision_of(first).await;
        let events = watcher.until(last).await;
        for member in members.iter() {
            compare_with_watch(member, &events, compacted, last).await;
            load.compare_leases(member, &keys_at(&events, last)).await;
            assert_eq!(hash_at(member, hashed).await, hash);
            assert_eq!(hash_at(member, last).await, hash_at(first, last).await);
            assert_eq!(users_of(member), users);
        }
        if to == Engine::Journal {
            compare_with_last_file(first, version).await;
        }
        println!("etcd {version}, to {to:?}: the revisions {compacted} to {last} agree");
    }
}

/// Compares the keys at some revisions, and the replay from the compact revision.
async fn compare_with_watch(member: &Member, events: &[Event], compacted: i64, last: i64) {
    let between = [(); 4].map(|()| random_range(compacted..last));
    for revision in [compacted, last].into_iter().chain(between) {
        let is_equal = read_at(member, revision).await == keys_at(events, revision);
        assert!(is_equal, "{} has other keys at {revision}", member.name());
    }
    let replayed = Watcher::start(member.channel(), compacted)
        .until(last)
        .await;
    let kept = events.iter().filter(|it| changed_at(it) >= compacted);
    assert!(
        replayed.iter().eq(kept),
        "{} replays other events",
        member.name()
    );
}

async fn compare_with_last_file(member: &Member, version: &str) {
    let alone = setup(version, 1).unwrap().prepare().await.unwrap();
    let etcd = &alone[0];
    let mut restore = Command::new(etcd.bin().join("etcdutl"));
    restore.args(["snapshot", "restore", "--skip-hash-check"]);
    restore.arg(member.data_dir().join("member/etcd-before/member/snap/db"));
    restore.args(["--name", etcd.name()]);
    restore.args(["--initial-cluster", &alone.initial_cluster()]);
    restore.args(["--initial-advertise-peer-urls", &etcd.peer_url()]);
    run(restore.arg("--data-dir").arg(etcd.data_dir())).unwrap();
    // The running etcd would add revisions of its own, because leases expire.
    let mut status = Command::new(etcd.bin().join("etcdutl"));
    status.args(["snapshot", "status", "--write-out=json"]);
    let status = status.arg(etcd.data_dir().join("member/snap/db")).output();
    let status: serde_json::Value = serde_json::from_slice(&status.unwrap().stdout).unwrap();
    let last = status["revision"].as_i64().unwrap();

    etcd.replace(Program::Stock).await.unwrap();
    assert!(read_at(member, last).await == read_at(etcd, last).await);
    assert_eq!(hash_at(member, last).await, hash_at(etcd, last).await);
}

/// Watches all keys, and resumes after a broken connection, as etcd's clients do.
pub struct Watcher {
    events: watch::Receiver<Vec<Event>>,
    _task: AbortOnDropHandle<()>,
}

impl Watcher {
    pub fn start(channel: Channel, first: i64) -> Watcher {
        let (sender, events) = watch::channel(Vec::new());
        let _task = AbortOnDropHandle::new(tokio::spawn(watch_all(channel, first, sender)));
        Watcher { events, _task }
    }

    /// The events up to this revision. Panics unless every revision arrives once.
    pub async fn until(&mut self, last: i64) -> Vec<Event> {
        let has_all = |events: &Vec<Event>| events.last().map(changed_at) >= Some(last);
        let events = timeout(PATIENCE, self.events.wait_for(has_all)).await;
        let mut events = events.unwrap().expect("the watch has failed").clone();
        events.retain(|event| changed_at(event) <= last);
        events
    }
}

async fn watch_all(channel: Channel, mut next: i64, events: watch::Sender<Vec<Event>>) {
    loop {
        let create = WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: next,
            ..Default::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let requests = tokio_stream::once(request).chain(tokio_stream::pending());
        let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        if let Ok(mut responses) = client.watch(requests).await {
            while let Ok(Some(response)) = responses.get_mut().message().await {
                assert_eq!(response.compact_revision, 0);
                for revision in response
                    .events
                    .chunk_by(|a, b| changed_at(a) == changed_at(b))
                {
                    assert_eq!(changed_at(&revision[0]), next);
                    next += 1;
                }
                events.send_modify(|events| events.extend(response.events));
                if response.canceled {
                    break;
                }
            }
        }
        let_pass(
            Duration::from_millis(50),
            "the client's pause before it reconnects",
        )
        .await;
    }
}

fn changed_at(event: &Event) -> i64 {
    event.kv.as_ref().unwrap().mod_revision
}

/// The keys at a revision, from the events alone. Panics unless their versions go on counting.
fn keys_at(events: &[Event], revision: i64) -> Vec<KeyValue> {
    let mut keys: BTreeMap<Bytes, KeyValue> = BTreeMap::new();
    for event in events.iter().filter(|it| changed_at(it) <= revision) {
        let kv = event.kv.clone().unwrap();
        let before = keys.remove(&kv.key);
        if event.r#type() == EventType::Delete {
            assert!(before.is_some(), "{kv:?} did not exist");
            continue;
        }
        let expected = before.map_or((kv.mod_revision, 1), |it| {
            (it.create_revision, it.version + 1)
        });
        assert_eq!((kv.create_revision, kv.version), expected);
        keys.insert(kv.key.clone(), kv);
    }
    keys.into_values().collect()
}

/// Random transactions and leases. A request may fail, because the members restart.
#[derive(Default)]
struct Load {
    /// For each lease, the TTLs that it may have. `None` means that it has ended.
    leases: BTreeMap<i64, Vec<Option<i64>>>,
}

impl Load {
    /// Returns when the new engine has all acknowledged writes, and the data changes no more.
    async fn switch_meanwhile(&mut self, members: &Deployment, to: Engine) {
        let writer = members.record();
        let has_switched = CancellationToken::new();
        let switching = async {
            switch(members, to).await;
            has_switched.cancel();
        };
        let writing = async {
            while !has_switched.is_cancelled() {
                self.take_steps(&members[random_range(0..members.len())], 5)
                    .await;
                let_pass(Duration::from_millis(50), "the pace of the load").await;
            }
        };
        tokio::join!(switching, writing);
        self.take_steps(&members[0], 50).await;
        writer.check(members).await.unwrap();
        let have_expired = async || {
            let leases = leases_of(&members[0]).await;
            leases.values().all(|(ttl, _)| *ttl >= LONG)
        };
        let expired = members[0].wait_until("without short leases", have_expired);
        expired.await.unwrap();
    }

    async fn take_steps(&mut self, member: &Member, count: usize) {
        let mut client = member.client();
        let mut leases = LeaseClient::new(client.channel.clone());
        for _ in 0..count {
            // The ids are reused, and half of them are negative. Each id keeps its TTL.
            let id: i64 = 2 * random_range(-10..10i64) + 1;
            let long = (id % 3 != 0).then_some(LONG + id.abs());
            let (is_done, ttl) = match random_range(0..10) {
                0 | 1 => {
                    let ttl = long.unwrap_or(SHORT);
                    let granted = leases.lease_grant(LeaseGrantRequest { id, ttl }).await;
                    (granted.is_ok(), long)
                }
                2 => {
                    let revoked = leases.lease_revoke(LeaseRevokeRequest { id }).await;
                    (revoked.is_ok(), None)
                }
                _ => {
                    let _ = client.kv.txn(random_txn(id)).await;
                    continue;
                }
            };
            let possible = self.leases.entry(id).or_insert_with(|| vec![None]);
            if is_done {
                possible.clear();
            }
            possible.push(ttl);
        }
    }

    async fn compare_leases(&self, member: &Member, keys: &[KeyValue]) {
        let mut found = leases_of(member).await;
        for (id, possible) in &self.leases {
            let (ttl, attached) = found.remove(id).unzip();
            assert!(
                possible.contains(&ttl),
                "the lease {id} has the TTL {ttl:?}"
            );
            let leased = keys.iter().filter(|kv| kv.lease == *id);
            let leased: Vec<Bytes> = leased.map(|kv| kv.key.clone()).collect();
            assert_eq!(attached.unwrap_or_default(), leased, "the lease {id}");
        }
        assert!(found.is_empty(), "these were never granted: {found:?}");
    }
}

fn random_txn(lease: i64) -> TxnRequest {
    let prefix = format!("/registry/pods/{}", random_range(0..20));
    let key = || format!("{prefix}/{}", random_range(0..12));
    let put = |key: String, lease: i64| {
        let length = [0, 1, 40, 300, 2100, 4200][random_range(0..6usize)];
        Request::RequestPut(PutRequest {
            key: key.into(),
            value: vec![rand::random::<u8>(); length].into(),
            lease,
            ..Default::default()
        })
    };
    let delete = |key: String, range_end: String| {
        Request::RequestDeleteRange(DeleteRangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            prev_kv: false,
        })
    };
    let nested = |request| Request::RequestTxn(txn(vec![request]));
    let one = key();
    txn(match random_range(0..12) {
        0 => vec![delete(format!("{prefix}/"), format!("{prefix}0"))],
        // Nested transactions may change one key twice in a revision.
        1 => vec![
            nested(put(one.clone(), 0)),
            nested(delete(one, String::new())),
        ],
        2..=4 => vec![put(one, 0), delete(key(), String::new()), put(key(), 0)],
        5..=8 => vec![put(one, lease)],
        _ => vec![put(one, 0)],
    })
}

fn txn(requests: Vec<Request>) -> TxnRequest {
    let op = |request| RequestOp {
        request: Some(request),
    };
    TxnRequest {
        success: requests.into_iter().map(op).collect(),
        ..Default::default()
    }
}

/// Returns the compact revision, whose tombstone a watch must still replay.
async fn compact_at_a_deletion(member: &Member, watcher: &mut Watcher) -> i64 {
    let mut client = member.client();
    client.put("deleted", "").await.unwrap();
    let delete = DeleteRangeRequest {
        key: "deleted".into(),
        ..Default::default()
    };
    let deleted = client.kv.delete_range(delete).await.unwrap();
    let revision = deleted.into_inner().header.unwrap().revision;
    watcher.until(revision).await;
    let compact = CompactionRequest {
        revision,
        physical: true,
    };
    client.kv.compact(compact).await.unwrap();
    revision
}

async fn revision_of(member: &Member) -> i64 {
    member.client().put("last", "").await.unwrap()
}

async fn read_at(member: &Member, revision: i64) -> Vec<KeyValue> {
    let all = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        ..Default::default()
    };
    let mut kv = member.client().kv.max_decoding_message_size(usize::MAX);
    kv.range(all).await.unwrap().into_inner().kvs
}

/// The hash of the history up to a revision, and the compact revision.
async fn hash_at(member: &Member, revision: i64) -> (u32, i64) {
    let mut maintenance = MaintenanceClient::new(member.channel());
    let answer = maintenance.hash_kv(HashKvRequest { revision }).await;
    let answer = answer.unwrap().into_inner();
    (answer.hash, answer.compact_revision)
}

/// The TTL and the keys of each lease.
async fn leases_of(member: &Member) -> BTreeMap<i64, (i64, Vec<Bytes>)> {
    let mut client = LeaseClient::new(member.channel());
    let listed = client.lease_leases(LeaseLeasesRequest {}).await.unwrap();
    let mut found = BTreeMap::new();
    for id in listed.get_ref().leases.iter().map(|lease| lease.id) {
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let mut lease = client
            .lease_time_to_live(request)
            .await
            .unwrap()
            .into_inner();
        lease.keys.sort();
        found.insert(id, (lease.granted_ttl, lease.keys));
    }
    found
}

fn add_users(member: &Member) {
    for line in [
        "role add reader",
        "role grant-permission reader read /a /b",
        "role grant-permission reader readwrite /c",
        "user add guest --no-password",
        "user grant-role guest reader",
    ] {
        etcdctl(member, line);
    }
}

fn users_of(member: &Member) -> [String; 4] {
    [
        "auth status",
        "user list",
        "role list",
        "user get guest --detail",
    ]
    .map(|line| etcdctl(member, line))
}
