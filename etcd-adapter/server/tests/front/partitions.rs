//! Partitions: each has its own quota, and a full one stops no other.

use std::sync::Arc;

use etcd_replica::partitions::{
    COMPACTOR_KEY, KUBERNETES_KEY, PartitionTableInForce, PartitionTableOrigin, TABLE_KEY, TIERS,
};
use etcd_server::adapter::Adapter;
use etcd_state::command::{Command, Op, Put, Txn};
use futures::future::join_all;
use journal_client::MemoryJournal;
use local_cluster::eventually;
use proto::authpb::Permission;
use proto::authpb::permission::Type;
use proto::etcd::request_op::Request;
use proto::etcd::*;

use crate::faulty_journal::FaultyJournal;
use crate::space::{NO_SPACE, Replica};
use crate::transport::ask_http1;
use crate::users::{CHEAP_BCRYPT, Client, DENIED, connect};
use crate::world::{World, bytes, config};

const LEASE: &str = "/registry/leases/kube-node-lease/n";
const POD: &str = "/registry/pods/default/p";

fn in_force(adapter: &Adapter) -> Option<Arc<PartitionTableInForce>> {
    adapter.shared.replica.partitions.in_force()
}

fn put_of(key: &str, value: &str) -> PutRequest {
    PutRequest {
        key: bytes(key),
        value: bytes(value),
        ..Default::default()
    }
}

fn txn_of(success: Vec<Request>, failure: Vec<Request>) -> TxnRequest {
    let ops = |all: Vec<Request>| {
        all.into_iter()
            .map(|request| RequestOp {
                request: Some(request),
            })
            .collect()
    };
    TxnRequest {
        compare: Vec::new(),
        success: ops(success),
        failure: ops(failure),
    }
}

fn delete_of(key: &str, range_end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: bytes(key),
        range_end: bytes(range_end),
        prev_kv: false,
    }
}

/// Sets the table, and waits until it is in force.
async fn set_table(adapter: &Adapter, table: &str) {
    let put: PutResponse = connect(adapter)
        .ask("KV/Put", put_of(TABLE_KEY, table))
        .await
        .unwrap();
    let origin = PartitionTableOrigin::Key(put.header.unwrap().revision);
    eventually("the table is in force", async || {
        in_force(adapter).is_some_and(|it| it.origin == origin)
    })
    .await
    .unwrap();
}

/// Puts versions of 1,000 logical bytes until one is refused. Returns how many were accepted.
async fn fill(client: &Client, key: impl Fn(usize) -> String) -> usize {
    for n in 0..100 {
        let key = key(n);
        let error = client
            .error_of("KV/Put", put_of(&key, &"v".repeat(1000 - 64 - key.len())))
            .await;
        if !error.is_empty() {
            assert_eq!(error, NO_SPACE);
            return n;
        }
    }
    panic!("no put was refused");
}

async fn metrics(adapter: &Adapter) -> String {
    ask_http1(&adapter.addresses[0], "/metrics").await
}

#[tokio::test]
async fn a_hot_key_stops_at_125_percent_and_its_partition_reopens() {
    let one = Replica::start(&MemoryJournal::new("partitions"), "one", &[]).await;
    let client = connect(&one.adapter);
    set_table(&one.adapter, "hot 8000 /hot/").await;
    assert_eq!(fill(&client, |_| "/hot/key".into()).await, 10);
    eventually("it is full of history", async || {
        in_force(&one.adapter)
            .unwrap()
            .of_key(b"/hot/")
            .is_full_of_history()
    })
    .await
    .unwrap();
    assert_eq!(client.put("/hot/new").await, NO_SPACE);
    let revision = one.put(COMPACTOR_KEY, "1").await.unwrap();
    assert_eq!(client.put("/cold").await, "");
    let page = metrics(&one.adapter).await;
    assert!(
        page.contains("adapter_trouble{trouble=\"partition-full\"} 1"),
        "{page}"
    );
    assert!(
        page.contains("adapter_partition_refusals_total{partition=\"hot\"} 2"),
        "{page}"
    );

    assert_eq!(
        client
            .error_of(
                "KV/Compact",
                CompactionRequest {
                    revision,
                    physical: false
                }
            )
            .await,
        ""
    );
    eventually("the partition reopens", async || {
        client.put("/hot/new").await.is_empty()
    })
    .await
    .unwrap();
    assert_eq!(one.alarms().await, 0);
}

/// The alert `etcdDatabaseQuotaLowSpace` fires above 95 %.
#[tokio::test]
async fn etcds_quota_alert_sees_a_full_partition() {
    let one = Replica::start(&MemoryJournal::new("partitions"), "one", &[]).await;
    set_table(&one.adapter, "a 8000 /a/").await;
    fill(&connect(&one.adapter), |n| format!("/a/{n}")).await;
    let fires = async || {
        let page = metrics(&one.adapter).await;
        let value = |name: &str| -> f64 {
            let text = page.lines().find_map(|line| line.strip_prefix(name));
            text.unwrap().parse().unwrap()
        };
        value("etcd_mvcc_db_total_size_in_bytes ") / value("etcd_server_quota_backend_bytes ")
            > 0.95
    };
    eventually("the alert fires", fires).await.unwrap();
}

/// A Txn of a hundred bytes stores a mebibyte, because its puts keep their values.
#[tokio::test]
async fn concurrent_puts_and_kept_values_stop_at_125_percent() {
    const QUOTA: u64 = 4 << 20;
    let value = "v".repeat(200 << 10);
    let key = |number: usize| format!("/a/{number}");
    let keep = |number| {
        Request::RequestPut(PutRequest {
            ignore_value: true,
            ..put_of(&key(number), "")
        })
    };
    for puts in [
        (0..5).map(keep).collect(),
        vec![Request::RequestPut(put_of("/a/0", &value))],
    ] {
        let world = World::with(&["--max-client-memory-bytes=4GiB"]).await;
        let client = connect(&world.adapter);
        let shared = &world.adapter.shared;
        set_table(&world.adapter, &format!("a {QUOTA} /a/")).await;
        for number in 0..5 {
            assert_eq!(
                client
                    .error_of("KV/Put", put_of(&key(number), &value))
                    .await,
                ""
            );
        }
        let txn = txn_of(puts, vec![]);
        let anonymous = Default::default();
        let outcomes = join_all((0..40).map(|_| shared.txn(&anonymous, txn.clone()))).await;
        assert!(outcomes.iter().any(|outcome| {
            outcome
                .as_ref()
                .is_err_and(|status| status.message() == NO_SPACE)
        }));
        let bytes = shared.replica.view.logical_bytes();
        assert!((QUOTA..=QUOTA / 4 * 5).contains(&bytes), "{bytes}");
    }
}

/// The second adapter has applied none of the first one's puts when it admits its own.
#[tokio::test]
async fn an_adapter_that_lags_does_not_take_a_partition_beyond_125_percent() {
    const QUOTA: u64 = 8 << 20;
    let journal = MemoryJournal::new("partitions");
    let prompt = FaultyJournal::wrap(&journal);
    let lagging = FaultyJournal::wrap(&journal);
    let start = async |name, journal: &FaultyJournal| {
        let flags = ["--name", name, "--max-client-memory-bytes=4GiB"];
        Adapter::start_on(
            config(&flags, "http://127.0.0.1:0"),
            Some(Arc::new(journal.clone())),
        )
        .await
        .unwrap()
    };
    let one = start("one", &prompt).await;
    let two = start("two", &lagging).await;
    let put = put_of("/a/key", &"v".repeat(200 << 10));
    let anonymous = Default::default();
    set_table(&one, &format!("a {QUOTA} /a/")).await;
    eventually("both have partitions", async || in_force(&two).is_some())
        .await
        .unwrap();
    lagging.pause_tails(true);
    while one.shared.put(&anonymous, put.clone()).await.is_ok() {}

    let revision = one.shared.replica.view.revision();
    let resume = async {
        eventually("the lagging adapter has sent a put", async || {
            one.shared.replica.view.revision() > revision
        })
        .await
        .unwrap();
        lagging.pause_tails(false);
    };
    tokio::join!(
        join_all((0..30).map(|_| two.shared.put(&anonymous, put.clone()))),
        resume
    );
    one.shared.confirm().await.unwrap();
    let bytes = one.shared.replica.view.logical_bytes();
    assert!((QUOTA..=QUOTA / 4 * 5).contains(&bytes), "{bytes}");
}

#[tokio::test]
async fn a_txn_with_a_put_in_a_full_partition_is_refused_whole() {
    let world = World::new().await;
    let client = connect(&world.adapter);
    set_table(
        &world.adapter,
        "vital 1MiB essential /vital/\nfull 8000 /full/",
    )
    .await;
    assert_eq!(fill(&client, |n| format!("/full/{n}")).await, 8);
    let put = |key: &str| Request::RequestPut(put_of(key, ""));
    let revision = world.adapter.shared.replica.view.revision();
    for txn in [
        txn_of(vec![put("/vital/a"), put("/full/new")], vec![]),
        txn_of(vec![put("/vital/a")], vec![put("/full/new")]),
        txn_of(
            vec![
                put("/vital/a"),
                Request::RequestTxn(txn_of(vec![], vec![put("/full/new")])),
            ],
            vec![],
        ),
    ] {
        assert_eq!(client.error_of("KV/Txn", txn).await, NO_SPACE);
    }
    assert_eq!(world.adapter.shared.replica.view.revision(), revision);
    let finishes = vec![
        put("/vital/a"),
        put("/full/0"),
        Request::RequestDeleteRange(delete_of("/full/1", "")),
    ];
    assert_eq!(
        client.error_of("KV/Txn", txn_of(finishes, vec![])).await,
        ""
    );
}

#[tokio::test]
async fn essential_writes_pass_the_alarm_until_half_of_the_reserve() {
    let journal = MemoryJournal::new("partitions");
    let one = Replica::start(&journal, "one", &[]).await;
    let two = Replica::start(&journal, "two", &[]).await;
    one.put(KUBERNETES_KEY, "").await.unwrap();
    eventually("both have partitions", async || {
        in_force(&one.adapter).and(in_force(&two.adapter)).is_some()
    })
    .await
    .unwrap();
    one.set_free_bytes(140_000);
    one.raise_alarm().await;
    eventually("the alarm is raised", async || two.alarms().await == 1)
        .await
        .unwrap();
    for replica in [&one, &two] {
        let client = connect(&replica.adapter);
        assert_eq!(
            [
                client.put(LEASE).await,
                client.put(COMPACTOR_KEY).await,
                client.put(POD).await
            ],
            ["", "", NO_SPACE]
        );
        assert_eq!(
            client
                .error_of("Lease/LeaseGrant", LeaseGrantRequest { id: 0, ttl: 600 })
                .await,
            ""
        );
    }
    // An adapter that replays the journal knows no table yet, and must accept the same writes.
    let three = Replica::start(&journal, "three", &[]).await;
    let state_of = |replica: &Replica| {
        let apply_status = *replica.adapter.apply_status().lock();
        (apply_status.applied, apply_status.hash)
    };
    eventually("the replay gives the same hash", async || {
        state_of(&three) == state_of(&two)
    })
    .await
    .unwrap();

    one.set_free_bytes(70_000);
    eventually("essential writes stop", async || {
        connect(&one.adapter).put(LEASE).await == NO_SPACE
    })
    .await
    .unwrap();
    assert_eq!(
        connect(&one.adapter).put(COMPACTOR_KEY).await,
        "",
        "only a compaction can heal the cluster"
    );
}

#[tokio::test]
async fn the_grants_of_tenants_are_not_essential() {
    let world = World::with(&[CHEAP_BCRYPT]).await;
    set_table(&world.adapter, "a 1MiB a/").await;
    let (root, alice) = connect(&world.adapter).enable_auth().await;
    assert_eq!(
        root.error_of(
            "Maintenance/Alarm",
            AlarmRequest {
                action: 1,
                member_id: 1,
                alarm: 1
            }
        )
        .await,
        ""
    );
    let grant = async |client: &Client| {
        client
            .error_of("Lease/LeaseGrant", LeaseGrantRequest { id: 0, ttl: 600 })
            .await
    };
    assert_eq!([grant(&root).await, grant(&alice).await], ["", NO_SPACE]);
}

#[tokio::test]
async fn a_total_above_the_flag_raises_no_alarm_and_keeps_none() {
    let journal = MemoryJournal::new("partitions");
    let flags = ["--quota-backend-bytes=10000", "--auto-disarm"];
    let one = Replica::start(&journal, "one", &flags).await;
    one.put(KUBERNETES_KEY, "").await.unwrap();
    eventually("it has partitions", async || {
        in_force(&one.adapter).is_some()
    })
    .await
    .unwrap();
    for key in [LEASE, POD, "/registry/secrets/s"] {
        one.put(key, &"v".repeat(7000)).await.unwrap();
    }
    one.put("/registry/events/e", &"v".repeat(18_000))
        .await
        .unwrap();

    // The first requests after the start already meet the table and its sizes.
    let one = one.restart(&journal).await;
    let client = connect(&one.adapter);
    assert_eq!(
        [
            client.put("/registry/events/e").await,
            client.put(POD).await
        ],
        [NO_SPACE, ""]
    );
    assert_eq!(one.alarms().await, 0);
    let status: StatusResponse = client
        .ask("Maintenance/Status", StatusRequest {})
        .await
        .unwrap();
    assert!(
        status.db_size > 34_000 && status.db_size_quota > status.db_size,
        "{status:?}"
    );

    let alarm = AlarmRequest {
        action: 1,
        member_id: status.header.unwrap().member_id,
        alarm: 1,
    };
    assert_eq!(client.error_of("Maintenance/Alarm", alarm).await, "");
    eventually("the alarm is disarmed", async || one.alarms().await == 0)
        .await
        .unwrap();
}

#[tokio::test]
async fn a_full_store_takes_a_tier_which_replaces_the_flag() {
    let world = World::with(&["--quota-backend-bytes=5000"]).await;
    let client = connect(&world.adapter);
    fill(&client, |n| format!("{POD}{n}")).await;
    let alarms = async || {
        client
            .ask::<AlarmResponse>("Maintenance/Alarm", AlarmRequest::default())
            .await
            .unwrap()
            .alarms
    };
    eventually("the alarm is raised", async || !alarms().await.is_empty())
        .await
        .unwrap();
    set_table(&world.adapter, &format!("tier {}", TIERS[0].name)).await;
    assert_eq!(
        in_force(&world.adapter)
            .unwrap()
            .of_key(POD.as_bytes())
            .quota,
        Some(TIERS[0].bytes)
    );
    let disarm = AlarmRequest {
        action: 2,
        member_id: alarms().await[0].member_id,
        alarm: 1,
    };
    assert_eq!(client.error_of("Maintenance/Alarm", disarm).await, "");
    assert_eq!(
        client
            .error_of("KV/Put", put_of(POD, &"v".repeat(9000)))
            .await,
        ""
    );
}

#[tokio::test]
async fn every_write_of_the_table_is_checked() {
    let world = World::with(&[CHEAP_BCRYPT]).await;
    let (root, alice) = connect(&world.adapter).enable_auth().await;
    let perm = Some(Permission {
        perm_type: Type::Readwrite.into(),
        key: bytes("/"),
        range_end: bytes("0"),
    });
    let grant = AuthRoleGrantPermissionRequest {
        name: "a".into(),
        perm,
    };
    assert_eq!(root.error_of("Auth/RoleGrantPermission", grant).await, "");
    assert_eq!(
        alice.error_of("KV/DeleteRange", delete_of("/", "0")).await,
        "",
        "there is no table to protect"
    );

    let good = put_of(TABLE_KEY, "a 1MiB /a/");
    let bad = put_of(TABLE_KEY, "a 1MiB /a/\nb much /b/");
    let nested = Request::RequestTxn(txn_of(vec![], vec![Request::RequestPut(bad.clone())]));
    for error in [
        root.error_of("KV/Put", bad).await,
        root.error_of("KV/Txn", txn_of(vec![nested], vec![])).await,
    ] {
        assert!(error.contains("line 2: write the quota"), "{error}");
    }
    assert_eq!(
        root.error_of("Lease/LeaseGrant", LeaseGrantRequest { id: 7, ttl: 600 })
            .await,
        ""
    );
    assert!(
        root.error_of(
            "KV/Put",
            PutRequest {
                lease: 7,
                ..good.clone()
            }
        )
        .await
        .contains("cannot have a lease")
    );
    assert_eq!(alice.error_of("KV/Put", good.clone()).await, DENIED);
    assert_eq!(root.error_of("KV/Put", good).await, "");

    let in_txn = txn_of(
        vec![],
        vec![Request::RequestDeleteRange(delete_of(TABLE_KEY, ""))],
    );
    assert_eq!(alice.error_of("KV/Txn", in_txn).await, DENIED);
    assert_eq!(
        alice.error_of("KV/DeleteRange", delete_of("/", "0")).await,
        DENIED
    );
    eventually("it has partitions", async || {
        in_force(&world.adapter).is_some()
    })
    .await
    .unwrap();
    assert_eq!(
        root.error_of("KV/DeleteRange", delete_of(TABLE_KEY, ""))
            .await,
        ""
    );
    eventually("it has no partitions", async || {
        in_force(&world.adapter).is_none()
    })
    .await
    .unwrap();
}

/// The put goes past admission, as the keys of an import do.
#[tokio::test]
async fn an_invalid_table_in_the_store_gives_the_built_in_one() {
    let world = World::new().await;
    let put = Put {
        key: TABLE_KEY.into(),
        value: "nonsense".into(),
        ..Put::default()
    };
    world
        .adapter
        .shared
        .replica
        .proposer
        .propose_here(Command::Put(put))
        .await
        .unwrap();
    eventually("it has partitions", async || {
        in_force(&world.adapter).is_some()
    })
    .await
    .unwrap();
    assert_eq!(
        &*in_force(&world.adapter)
            .unwrap()
            .of_key(POD.as_bytes())
            .name,
        "pods"
    );
    assert!(
        metrics(&world.adapter)
            .await
            .contains("trouble=\"partition-table\"")
    );
    set_table(&world.adapter, "a 1MiB /a/").await;
    assert!(
        !metrics(&world.adapter)
            .await
            .contains("trouble=\"partition-table\"")
    );
}

#[tokio::test]
async fn with_partitions_a_huge_range_delete_is_refused() {
    let world = World::new().await;
    let client = connect(&world.adapter);
    for part in 0..21 {
        let put = |n| {
            Op::Put(Put {
                key: format!("/a/{part:02}/{n:04}").into(),
                ..Put::default()
            })
        };
        let txn = Txn {
            success: (0..5000).map(put).collect(),
            ..Txn::default()
        };
        world
            .adapter
            .shared
            .replica
            .proposer
            .propose_here(Command::Txn(txn))
            .await
            .unwrap();
    }
    set_table(&world.adapter, "a default /a/").await;
    let halves = [("/a/", "/a/10"), ("/a/10", "/a0")]
        .map(|(key, end)| Request::RequestDeleteRange(delete_of(key, end)));
    for error in [
        client
            .error_of("KV/DeleteRange", delete_of("/a/", "/a0"))
            .await,
        client
            .error_of("KV/Txn", txn_of(halves.into(), vec![]))
            .await,
    ] {
        assert_eq!(
            error,
            "etcdserver: too many keys in the range to delete (105000 vs. 100000)"
        );
    }
    assert_eq!(
        client
            .error_of("KV/DeleteRange", delete_of("/a/", "/a/01"))
            .await,
        ""
    );
}

#[tokio::test]
async fn each_of_a_thousand_tenants_has_its_own_quota() {
    let journal = MemoryJournal::new("partitions");
    let one = Replica::start(&journal, "one", &[]).await;
    let two = Replica::start(&journal, "two", &[]).await;
    let table: String = (0..1000).map(|n| format!("t{n} 4000 /t{n}/\n")).collect();
    set_table(&one.adapter, &table).await;
    eventually("both have partitions", async || {
        in_force(&two.adapter).is_some()
    })
    .await
    .unwrap();
    let client = connect(&one.adapter);
    for tenant in [0, 99, 999] {
        fill(&client, |n| format!("/t{tenant}/pods/{n}")).await;
    }
    // The other adapter knows of these writes only by measuring.
    let full = |adapter: &Adapter| -> Vec<String> {
        in_force(adapter)
            .unwrap()
            .all()
            .iter()
            .filter(|it| it.is_full())
            .map(|it| it.name.to_string())
            .collect()
    };
    eventually("the other adapter has measured", async || {
        full(&two.adapter) == ["t0", "t99", "t999"]
    })
    .await
    .unwrap();
    let other = connect(&two.adapter);
    assert_eq!(
        [other.put("/t99/new").await, other.put("/t9/new").await],
        [NO_SPACE, ""]
    );
    // What a tenant's API server needs to compact, and to refresh its master lease.
    assert_eq!(other.put(COMPACTOR_KEY).await, "");
    assert_eq!(
        other
            .error_of("Lease/LeaseGrant", LeaseGrantRequest { id: 0, ttl: 600 })
            .await,
        ""
    );
    assert_eq!(
        metrics(&one.adapter)
            .await
            .matches("adapter_partition_bytes{")
            .count(),
        1002
    );

    set_table(
        &one.adapter,
        "t99 4000 /t99/\nmasters 1MiB essential /t99/masterleases/",
    )
    .await;
    assert_eq!(client.put("/t99/masterleases/10.0.0.1").await, "");
    let page = metrics(&one.adapter).await;
    assert_eq!(page.matches("adapter_partition_bytes{").count(), 4);
    assert!(
        page.contains("adapter_partition_refusals_total{partition=\"t99\"} 1"),
        "{page}"
    );
}
