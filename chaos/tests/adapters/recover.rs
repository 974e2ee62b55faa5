//! `etcd-adapter recover`, and the archiver that does the same: disks are lost, and the cluster
//! goes on.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use futures::StreamExt;
use journal_client::{Entry, Journal, MembershipChange, ReadJournal};
use journal_server::view::format::plural;
use local_cluster::{
    Client, Deployment, Node, Options, PATIENCE, Recorder, Running, Timers, Workload, eventually,
    let_pass, run,
};
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{WatchCreateRequest, WatchRequest, WatchResponse};
use proto::{JournalId, NodeId};
use tokio::time::timeout;
use tonic::Streaming;

use crate::support::{
    compressible, lose_disks, metric_value, put, read_source, restart_nodes, serves,
    wait_archiver_metric,
};

const NOTHING_LOST: &str = "Verdict: no known adapter acknowledged more.";
pub const SHORT_WAIT: &str = "--wait=500ms";
/// A raised revision is above this.
pub const RAISED: i64 = 1_000_000_000;

/// The survivor lacks the last write. No flag names an adapter, so the command finds them in the
/// survivor's log.
#[tokio::test]
async fn a_recovery_keeps_the_adapters_writes_and_its_clients() {
    let deployment = start(2).await;
    let nodes = deployment.cluster().nodes();
    let adapter = &deployment[0];
    let mut client = deployment.client(0);
    let process = adapter.child("child");
    put(&deployment[0], "early").await;
    deployment
        .cluster()
        .wait_caught_up(2, "kubernetes")
        .await
        .unwrap();
    // a2 lacks the last write too, because either of two equal copies may become the source. It is
    // killed, because a recovery does not wait for an adapter that was seen to stop. The
    // restart has flushed its store.
    deployment[1].restart().await.unwrap();
    deployment[1].kill9();
    nodes[2].kill9();
    let revision = put(&deployment[0], "late").await;
    let mut watching = watch(&client, revision + 1).await;
    lose_disks(&nodes[..2]);
    nodes[2].start().unwrap();

    let bare = |flags: &[&str]| tool(&deployment, &[&["recover", SHORT_WAIT], flags].concat());
    let refused = |flags: &[&str], text| fails_with(deployment.spawn(bare(flags)).unwrap(), text);
    tokio::join!(
        refused(&["--yes"], "recover --gone a2"),
        refused(&["--yes", "--fence=true"], "`true` answers only for nodes"),
        refused(
            &["--yes", "--gone=a2", "--fence=false"],
            "the fence does not hold for n1"
        ),
    );
    let planned = bare(&["--gone=a2"]).output().unwrap();
    let printed = String::from_utf8_lossy(&planned.stdout);
    assert_eq!(planned.status.code(), Some(3), "{planned:?}");
    for expected in [
        "- the node n3 (",
        "- the adapter a1 (",
        "continues from the adapter a1",
        "writes through a2 from",
    ] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
    assert!(!nodes[2].dir().join("retired").exists());
    deployment[1].start().unwrap();
    let printed = run(&mut bare(&["--yes"])).unwrap();
    assert!(
        printed.contains("from the adapter a1") && printed.contains(NOTHING_LOST),
        "{printed}"
    );
    assert!(nodes[2].dir().join("retired").exists());

    // The client does what Kubernetes' reflector does: it resumes its watch, is told to list anew,
    // and watches again.
    let raised = put(&deployment[0], "after").await;
    assert!(raised > RAISED && adapter.child("child") == process);
    assert!(
        !matches!(timeout(PATIENCE, watching.message()).await.unwrap(), Ok(Some(it)) if !it.canceled)
    );
    eventually("the same client reads", async || {
        client.get("late").await.is_ok_and(|it| it.is_some())
    })
    .await
    .unwrap();
    assert!(
        next(&mut watch(&client, revision + 1).await)
            .await
            .compact_revision
            > RAISED
    );
    assert_eq!(
        next(&mut watch(&client, raised).await).await.events[0]
            .kv
            .as_ref()
            .unwrap()
            .key,
        "after"
    );
    assert!(
        run(&mut bare(&[]))
            .unwrap()
            .contains("there is nothing to recover")
    );
}

/// Two disks are lost after a split. The recovery of the main journal retires the survivor, so the
/// only copy of the events then lies in a retired directory. `status` and the archivers run here
/// too, because a split cluster is costly to start.
#[tokio::test]
async fn a_recovery_brings_back_each_kind_with_its_own_keys() {
    const SECRET: &str = "/registry/secrets/shop/key";
    const POD: &str = "/registry/pods/shop/web";
    const EVENT: &str = "/registry/events/shop/started";

    let setup = Deployment::standalone(1).nodes(small());
    let deployment = setup.kinds(&["events", "pods"]).start().await.unwrap();
    let main = &deployment[0];
    let pods = &deployment.kind("pods")[0];
    let events = &deployment.kind("events")[0];
    put(main, SECRET).await;
    deployment.split_all().await.unwrap();
    put(pods, POD).await;
    put(events, EVENT).await;
    let endpoints = format!("--endpoints={}", main.endpoint());
    let check = || run(&mut deployment.tool("etcd-adapter", &["status", "--check", &endpoints]));
    let check_passes = async || {
        eventually("the check passes", async || check())
            .await
            .unwrap()
    };
    let check_fails_with = async |text: &str| {
        eventually(text, async || check().is_err_and(|it| it.contains(text)))
            .await
            .unwrap()
    };
    let printed = check_passes().await;
    for name in ["kubernetes-events", "kubernetes-pods"] {
        assert!(printed.contains(name), "{printed}");
    }
    let page = main.page("/status.json").await.unwrap();
    assert!(page.body.contains(r#""journal":"kubernetes-pods""#));

    // The events survive only in the log of n3, and the pods also in their adapter.
    deployment
        .cluster()
        .wait_caught_up(2, "kubernetes-events")
        .await
        .unwrap();
    events.wipe().unwrap();
    check_fails_with("Writes have stopped: for events, no adapter is ready").await;
    lose_disks(&deployment.cluster().nodes()[..2]);

    let planned = ["recover", SHORT_WAIT, "--gone=a1", &endpoints];
    let planned = tool(&deployment, &planned).output().unwrap();
    let printed = String::from_utf8_lossy(&planned.stdout);
    assert_eq!(planned.status.code(), Some(3), "{planned:?}");
    for name in ["kubernetes", "kubernetes-events", "kubernetes-pods"] {
        let plan = format!("`{name}` continues from");
        assert!(printed.contains(&plan), "{printed}");
    }
    assert!(!printed.contains("not part of this recovery"), "{printed}");
    let recovery = recover(&deployment, &["--gone=a1"]);
    let printed = recovery.finish().await.unwrap_err();
    assert!(
        printed.contains("events do not work: the journal works, but no adapter runs on it"),
        "{printed}"
    );
    let (_, of_kinds) = printed.split_once("The journal for pods").unwrap();
    assert!(!of_kinds.contains("a quorum to come back"), "{printed}");
    events.start().unwrap();
    serves(main, &[SECRET], &[]).await;
    serves(pods, &[POD], &[]).await;
    serves(events, &[EVENT], &[]).await;
    assert!(main.client().get(POD).await.is_err());
    assert!(pods.client().get(SECRET).await.is_err());
    assert!(put(pods, POD).await > RAISED);
    check_passes().await;

    let _main_archiver = archiver(&deployment, &[]);
    check_fails_with("only some journals are archived").await;
    let kinds = ["--kind=events", "--kind=pods"];
    let _archivers = kinds.map(|kind| archiver(&deployment, &[kind]));
    check_passes().await;
    let from = format!("--from={}", deployment.archive());
    let list = |kind: &[&str]| {
        let args = [&["archive", "list", &from], kind].concat();
        run(&mut deployment.tool("etcd-adapter", &args)).unwrap()
    };
    eventually("the pods are archived", async || {
        list(&["--kind=pods"]).contains("kubernetes-pods")
    })
    .await
    .unwrap();
    assert!(!list(&[]).contains("kubernetes-pods"));
}

/// The new nodes have other addresses. The old majority returns during the last call of the fence,
/// and is then lost again.
#[tokio::test]
async fn new_addresses_take_over_unless_the_old_majority_has_returned() {
    let deployment = start(1).await;
    let new = Deployment::standalone(0)
        .nodes(small())
        .prepare()
        .await
        .unwrap();
    let adapter = &deployment[0];
    let nodes = deployment.cluster().nodes();
    let both = [deployment.journal_endpoints(), new.journal_endpoints()]
        .concat()
        .join(",");
    adapter.set_flag("journal-endpoints", &both);
    adapter.restart().await.unwrap();
    put(adapter, "first").await;
    nodes.iter().for_each(Node::kill9);
    new.cluster()
        .nodes()
        .iter()
        .for_each(|node| node.start().unwrap());
    eventually("the adapter has lost its journal", async || {
        !adapter.is_ready().await
    })
    .await
    .unwrap();

    let [script, log, asked, go] = ["fence", "tool-log", "asked", "go"].map(|name| new.path(name));
    let waits = format!(
        "if grep -q ^writing {log}; then touch {asked}; until [ -e {go} ]; do sleep 0.1; done; fi"
    );
    std::fs::write(&script, waits).unwrap();
    let flags = [
        "recover",
        "--yes",
        SHORT_WAIT,
        "--endpoints",
        &adapter.client_url(),
        "--fence",
        &format!("sh {script}"),
    ];
    let mut slow = tool(&new, &flags)
        .stdout(File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let printed = || std::fs::read_to_string(&log).unwrap();
    eventually("the fence is asked for the last time", async || {
        std::fs::exists(&asked).unwrap()
    })
    .await
    .unwrap();
    nodes.iter().for_each(|node| node.start().unwrap());
    put(adapter, "revived").await;
    std::fs::write(&go, "").unwrap();
    eventually("the command notices", async || {
        printed()
            .rsplit("writing")
            .next()
            .unwrap()
            .contains("blocked")
    })
    .await
    .unwrap();
    slow.kill().and_then(|()| slow.wait()).unwrap();
    assert!(!printed().contains("is recovered"), "{}", printed());

    nodes[..2].iter().for_each(Node::kill9);
    let command = |flags: &[&str]| {
        tool(
            &new,
            &[
                &["recover", "--yes", SHORT_WAIT, "--journal-endpoints", &both],
                flags,
            ]
            .concat(),
        )
    };
    let printed = run(&mut command(&["--gone=n1,n2"])).unwrap();
    assert!(
        printed.contains(NOTHING_LOST) && nodes[2].dir().join("retired").exists(),
        "{printed}"
    );
    assert!(put(adapter, "after").await > RAISED);
    serves(adapter, &["first", "revived"], &[]).await;
}

/// The only copy is the directory of a deposed leader. Its last write has the revision of an
/// acknowledged one.
#[tokio::test]
async fn a_deposed_leaders_write_gets_a_revision_that_no_client_knows() {
    let deployment = start(1).await;
    let cluster = deployment.cluster();
    let adapter = &deployment[0];
    put(adapter, "early").await;
    // No store survives, so the recovery must read this value from a compressed entry.
    adapter.client().put("long", compressible()).await.unwrap();
    let journal = cluster.journal("kubernetes").await.unwrap().id();
    let leader = cluster.leader_of(journal).await.unwrap();
    let followers: Vec<&Node> = cluster.others(leader).map(|(_, node)| node).collect();
    followers.iter().for_each(|node| node.kill9());
    let mut client = adapter.client();
    let lost = tokio::spawn(async move { client.put("lock", "never acknowledged").await });
    let mut search = Command::new("grep");
    search.args(["-rqF", "never acknowledged"]);
    search.arg(cluster.node(leader).dir());
    eventually("the leader holds the write", async || run(&mut search))
        .await
        .unwrap();
    lost.abort();
    adapter.wipe().unwrap();
    cluster.node(leader).kill9();
    followers.iter().for_each(|node| node.start().unwrap());
    adapter.restart().await.unwrap();
    let acknowledged = put(adapter, "lock").await;
    adapter.wipe().unwrap();
    let disk = deployment.path("disk");
    std::fs::rename(cluster.node(leader).dir(), &disk).unwrap();
    lose_disks(cluster.nodes());
    cluster.wait_ready().await.unwrap();

    let refused = run(&mut deployment.tool("journal", &["restore", "kubernetes", "--from", &disk]))
        .unwrap_err();
    assert!(refused.contains("run `etcd-adapter recover"), "{refused}");
    let printed = run(&mut tool(
        &deployment,
        &["recover", &disk, "--gone=a1", "--yes", SHORT_WAIT],
    ))
    .unwrap_err();
    assert!(
        printed.contains("writes through a1 from") && printed.contains("start the adapters"),
        "{printed}"
    );
    adapter.restart().await.unwrap();
    let lock = adapter.client().get("lock").await.unwrap();
    assert!(
        lock.as_ref().is_none_or(|(_, revision)| *revision > RAISED),
        "{lock:?}, acknowledged: {acknowledged}"
    );
    serves(adapter, &["early"], &[]).await;
    let (long, _) = adapter.client().get("long").await.unwrap().unwrap();
    assert_eq!(long, compressible());
}

/// The exchange of n1 for n4 stops half-way, because the leader of `audit` cannot reach n4. Then n3
/// loses its disk, too.
#[tokio::test]
async fn a_catalogue_without_a_majority_is_recovered_from_the_working_journal() {
    let mut options = Options {
        extra_nodes: 1,
        links: true,
        ..small()
    };
    options.flags.push("--replace-after=0s".into());
    let deployment = Deployment::standalone(1)
        .nodes(options)
        .start()
        .await
        .unwrap();
    let cluster = deployment.cluster();
    let adapter = &deployment[0];
    let nodes = cluster.nodes();
    let admin = cluster.client().unwrap().admin();
    let journal = cluster.journal("kubernetes").await.unwrap().id();
    let audit = cluster.journal("audit").await.unwrap().id();
    let old = cluster.status(0).await.unwrap().node_id;
    nodes[3].start().unwrap();
    eventually("n4 answers", async || cluster.status(3).await.is_ok())
        .await
        .unwrap();
    for (led, leader) in [(JournalId::SYSTEM, 1), (journal, 1), (audit, 0)] {
        let to = Some(NodeId(cluster.status(leader).await.unwrap().node_id));
        let leads = async || {
            let _ = admin.transfer_leader(led, to).await;
            cluster.leader_of(led).await.ok() == Some(leader)
        };
        eventually("the leadership has moved", leads).await.unwrap();
    }
    cluster.link(0, 3).cut();
    cluster.link(2, 3).cut();
    let replace = MembershipChange::Replace {
        old: NodeId(old),
        new_address: nodes[3].endpoint().to_string(),
    };
    eventually("the exchange begins", async || {
        admin.change_members(replace.clone()).await.is_ok()
    })
    .await
    .unwrap();
    let has_left = async || {
        Some(
            !cluster
                .status(1)
                .await
                .ok()?
                .group(journal)?
                .voters
                .contains(&old),
        )
    };
    eventually("n1 has left the journal", async || {
        has_left().await == Some(true)
    })
    .await
    .unwrap();
    nodes[2].kill9();
    lose_disks(&nodes[..1]);
    lose_disks(&nodes[2..3]);
    cluster.heal();
    put(adapter, "without a catalogue").await;

    let recorder = Recorder::start(
        &deployment,
        Workload {
            is_recovered: true,
            ..Workload::default()
        },
    );
    let printed = recover(&deployment, &[]).finish().await.unwrap();
    assert!(
        printed.contains("closing the journal") && printed.contains(NOTHING_LOST),
        "{printed}"
    );
    recorder.check(&deployment).await.unwrap();
    serves(adapter, &["without a catalogue"], &[]).await;
    cluster.client().unwrap().admin().list().await.unwrap();
}

/// Each command gets the addresses of both adapters.
#[tokio::test]
async fn no_journal_gets_the_data_of_another() {
    let mut deployment = start(1).await;
    let create = ["create", "events", "--policy", "checkpointed"];
    run(&mut deployment.tool("journal", &create)).unwrap();
    let events = deployment.add().unwrap();
    events.set_flag("journal", "events");
    events.restart().await.unwrap();
    put(&deployment[0], "pod").await;
    put(&events, "event").await;

    let url = events.client_url();
    let snapshot = deployment.path("events.db");
    let restore = |from: &str, flags: &[&str]| {
        run(tool(&deployment, &["restore", "--from", from]).args(flags))
    };
    restore(&url, &["--file", &snapshot]).unwrap();
    for from in [url.as_str(), snapshot.as_str(), "journal:events"] {
        let refused = restore(from, &["--replace", "--yes"]).unwrap_err();
        assert!(refused.contains("pass --journal events"), "{refused}");
    }
    recover(&deployment, &[&snapshot])
        .wait_printed("comes from the journal `events`")
        .await
        .unwrap();

    lose_disks(&deployment.cluster().nodes()[..2]);
    for journal in ["--journal=kubernetes", "--journal=events"] {
        let printed = recover(&deployment, &[journal]).finish().await.unwrap();
        assert!(printed.contains(NOTHING_LOST), "{printed}");
    }
    serves(&deployment[0], &["pod"], &["event"]).await;
    serves(&events, &["event"], &["pod"]).await;
}

#[tokio::test]
async fn a_fork_ends_with_the_history_of_an_adapter() {
    end_a_fork("a1", ["true", "other"]).await;
}

#[tokio::test]
#[ignore = "it takes two minutes: make soak runs it"]
async fn a_fork_ends_with_the_history_of_a_returned_node_or_of_the_majority() {
    end_a_fork("n1", ["true", "other"]).await;
    end_a_fork("n2", ["other", "true"]).await;
}

/// n1, n2, a1 and the archive have the key `true`. Then n2 returns from an earlier image, and
/// writes `other` with n3 and a2.
async fn end_a_fork(continues: &str, [kept, set_aside]: [&str; 2]) {
    let deployment = start(2).await;
    let cluster = deployment.cluster();
    let image = deployment.path("image");
    let nodes = cluster.nodes();
    let copy =
        |from: &Path, to: &Path| run(Command::new("cp").arg("-a").arg(from).arg(to)).unwrap();
    put(&deployment[0], "common").await;
    deployment[1].stop().await.unwrap();
    cluster.wait_caught_up(1, "kubernetes").await.unwrap();
    nodes[2].kill9();
    restart_nodes(&nodes[1..2], |node| drop(copy(&node.dir(), image.as_ref())));
    let archiver = deployment
        .archiver(&["--every=100ms", "--verify-every=0s"])
        .unwrap();
    put(&deployment[0], "true").await;
    // A node reports a fork only for entries that its disk knows to be committed (ADR 40). The
    // second write needs n1, and so records the commit of the first one there.
    cluster.wait_caught_up(0, "kubernetes").await.unwrap();
    put(&deployment[0], "true").await;
    wait_archived(&deployment, 2).await;
    archiver.stop().await.unwrap();
    deployment[0].stop().await.unwrap();
    nodes[0].kill9();
    restart_nodes(&nodes[1..2], |node| {
        node.wipe().unwrap();
        copy(image.as_ref(), &node.dir());
    });
    nodes[2].start().unwrap();
    deployment[1].start().unwrap();
    put(&deployment[1], "other").await;
    nodes[0].start().unwrap();
    deployment[0].start().unwrap();
    let _archiver = deployment
        .archiver(&["--every=100ms", "--verify-every=0s"])
        .unwrap();
    eventually("n1 is forked", async || {
        cluster.status(0).await.is_ok_and(|it| it.fork.is_some())
    })
    .await
    .unwrap();
    deployment[0]
        .wait_log("handing out the store")
        .await
        .unwrap();

    let printed = recover(&deployment, &[&deployment.archive()])
        .finish()
        .await
        .unwrap_err();
    let (_, other) = printed
        .split_once("Another is in")
        .unwrap_or_else(|| panic!("{printed}"));
    assert!(
        ["the adapter a1", "the node n1", "the archive"]
            .iter()
            .all(|it| other.contains(it)),
        "{printed}"
    );
    assert!(
        !other.contains("adapter a2") && !other.contains("node n2"),
        "{printed}"
    );
    for expected in [
        "the other branch are not continued",
        "there is nothing to recover",
    ] {
        let printed = recover(
            &deployment,
            &[&deployment.archive(), "--continue", continues],
        )
        .finish()
        .await
        .unwrap();
        assert!(printed.contains(expected), "{printed}");
    }
    for adapter in deployment.iter() {
        serves(adapter, &["common", kept], &[set_aside]).await;
        assert_eq!(metric_value(adapter, "adapter_kept_stores").await, 1);
    }
    cluster.wait_ready().await.unwrap();
    assert!(nodes[0].dir().join("retired").exists());
    let journals = cluster.client().unwrap().admin().list().await.unwrap();
    assert!(
        journals
            .iter()
            .any(|journal| journal.name.contains(".closed-")),
        "{journals:?}"
    );
    put(&deployment[0], "after").await;
    wait_archived(&deployment, 3).await;
}

#[tokio::test]
#[ignore = "it takes a minute: make soak runs it"]
async fn volumes_that_are_mounted_late_or_return_do_no_harm() {
    let deployment = start(1).await;
    let nodes = deployment.cluster().nodes();
    put(&deployment[0], "first").await;
    unmount(&nodes[..2]);
    let waiting = recover(&deployment, &["--wait=10m"]);
    waiting.wait_printed("waiting 10m").await.unwrap();
    mount(&nodes[..2]);
    assert!(
        waiting
            .finish()
            .await
            .unwrap()
            .contains("there is nothing to recover")
    );
    assert!(
        put(&deployment[0], "second").await < RAISED && !nodes[2].dir().join("retired").exists()
    );

    // This time the old majority returns only after the recovery, in the place of the new one.
    unmount(&nodes[..2]);
    recover(&deployment, &[]).finish().await.unwrap();
    let raised = put(&deployment[0], "third").await;
    mount(&nodes[..2]);
    eventually("the old nodes retire", async || {
        nodes[..2]
            .iter()
            .all(|node| node.dir().join("retired").exists())
    })
    .await
    .unwrap();
    recover(&deployment, &[]).finish().await.unwrap();
    assert!(put(&deployment[0], "fourth").await > raised + 100);
    serves(&deployment[0], &["first", "second", "third"], &[]).await;
}

#[tokio::test]
#[ignore = "it takes a minute: make soak runs it"]
async fn a_survivor_is_the_source_if_it_is_furthest_and_has_a_checkpoint() {
    let deployment = start(2).await;
    let nodes = deployment.cluster().nodes();
    let audit = deployment.cluster().journal("audit").await.unwrap();
    audit.append(Entry::new("kept")).await.unwrap();
    let put_beyond_the_second_adapter = async |key: &str| {
        deployment[1].stop().await.unwrap();
        put(&deployment[0], key).await;
        deployment
            .cluster()
            .wait_caught_up(2, "kubernetes")
            .await
            .unwrap();
        deployment[0].wipe().unwrap();
        nodes[2].kill9();
        lose_disks(&nodes[..2]);
        deployment[1].start().unwrap();
    };
    put_beyond_the_second_adapter("late").await;
    nodes[2].start().unwrap();
    let printed = recover(&deployment, &["--gone=a1", "--wait=15s"])
        .finish()
        .await
        .unwrap();
    for expected in [
        "from the node n3",
        "the adapter a2 (",
        "writes through a1 from",
        "`audit` is not part of",
    ] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
    // a2 must have seen a1 join, because the second recovery gives a1 up by its name.
    deployment[0].restart().await.unwrap();
    serves(&deployment[1], &["late"], &[]).await;
    let retired = std::fs::read_dir(nodes[2].dir().join("retired"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    let copy = deployment.dir().join("copy");
    assert!(
        Command::new("cp")
            .arg("-a")
            .arg(retired)
            .arg(&copy)
            .status()
            .unwrap()
            .success()
    );
    run(deployment
        .tool("journal", &["restore", "audit", "--from"])
        .arg(copy))
    .unwrap();

    // The recovered journal begins with a checkpoint. The survivor loses it after it has retired,
    // because a node does not start without one of its logs.
    let client = deployment.cluster().client().unwrap();
    let old = client
        .journal(&"kubernetes".parse().unwrap())
        .await
        .unwrap()
        .describe()
        .await
        .unwrap();
    put_beyond_the_second_adapter("lost").await;
    nodes[2].start().unwrap();
    let admin = client.admin();
    let survivor = nodes[2].endpoint().to_string();
    eventually("the survivor retires", async || {
        admin.retire(&survivor, &old.cluster_id).await.is_ok()
    })
    .await
    .unwrap();
    let mut retired = std::fs::read_dir(nodes[2].dir().join("retired"))
        .unwrap()
        .map(|it| it.unwrap().path());
    let retired = retired
        .find(|dir| dir.to_string_lossy().contains(&old.cluster_id))
        .unwrap();
    std::fs::remove_dir_all(
        retired
            .join("groups")
            .join(old.checkpoints[0].id.to_string()),
    )
    .unwrap();
    let printed = recover(&deployment, &["--gone=a1", "--wait=15s"])
        .finish()
        .await
        .unwrap();
    assert!(
        printed.contains("from the adapter a2") && !printed.contains(NOTHING_LOST),
        "{printed}"
    );
    serves(&deployment[1], &["late"], &[]).await;
}

#[tokio::test]
#[ignore = "it takes a minute: make soak runs it"]
async fn adapters_alone_are_enough_and_a_late_one_keeps_its_writes() {
    let deployment = start(2).await;
    let nodes = deployment.cluster().nodes();
    put(&deployment[0], "early").await;
    serves(&deployment[1], &["early"], &[]).await;
    deployment[1].stop().await.unwrap();
    put(&deployment[0], "late").await;
    deployment[0].stop().await.unwrap();
    lose_disks(nodes);
    fails_with(recover(&deployment, &[]), "has a copy of `kubernetes`").await;
    deployment[1].start().unwrap();
    let no_adapter = format!("--endpoints={}", nodes[0].endpoint());
    fails_with(recover(&deployment, &[&no_adapter]), "refuses").await;

    let printed = recover(&deployment, &["--gone=a1"]).finish().await.unwrap();
    assert!(
        printed.contains("from the adapter a2") && printed.contains("writes through a1 from"),
        "{printed}"
    );
    deployment[0].start().unwrap();
    serves(&deployment[0], &["early"], &[]).await;
    assert_eq!(metric_value(&deployment[0], "adapter_kept_stores").await, 1);
    serves(&deployment[1], &["early"], &[]).await;
    assert_eq!(metric_value(&deployment[1], "adapter_kept_stores").await, 1);
}

#[tokio::test]
#[ignore = "it takes a minute: make soak runs it"]
async fn an_adapter_that_has_started_after_the_end_of_all_other_copies_is_found() {
    let deployment = start(2).await;
    let nodes = deployment.cluster().nodes();
    deployment[0].stop().await.unwrap();
    deployment.client(1).put("early", "x").await.unwrap();
    deployment
        .cluster()
        .wait_caught_up(2, "kubernetes")
        .await
        .unwrap();
    nodes[2].kill9();
    deployment[1].stop().await.unwrap();
    deployment[0].start().unwrap();
    put(&deployment[0], "late").await;
    lose_disks(&nodes[..2]);
    nodes[2].start().unwrap();
    deployment[1].start().unwrap();

    let only_the_second = format!("--endpoints={}", deployment[1].endpoint());
    let output = tool(
        &deployment,
        &["recover", "--yes", "--wait=15s", &only_the_second],
    )
    .output()
    .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("from the adapter a1"),
        "{output:?}"
    );
    serves(&deployment[1], &["early", "late"], &[]).await;
}

#[tokio::test]
#[ignore = "it takes a minute: make soak runs it"]
async fn the_archiver_recovers_from_the_archive_within_its_limit() {
    let deployment = start(1).await;
    let nodes = deployment.cluster().nodes();
    // `echo` stands for a fence that knows the adapter to be dead.
    let strict = archiver(&deployment, &["--fence=echo", "--max-loss=1ms"]);
    put(&deployment[0], "archived").await;
    wait_archived(&deployment, 1).await;
    deployment[0].wipe().unwrap();
    lose_disks(nodes);
    strict.wait_printed("more than --max-loss").await.unwrap();
    wait_archiver_metric(&deployment, "archive_recovery_blocked", |value| value == 1).await;
    drop(strict);

    let lenient = archiver(&deployment, &["--fence=echo", "--max-loss=10m"]);
    lenient.wait_printed("from the archive").await.unwrap();
    lenient.wait_printed("is recovered").await.unwrap();
    deployment[0].start().unwrap();
    serves(&deployment[0], &["archived"], &[]).await;
    assert!(put(&deployment[0], "after").await > RAISED);
    drop(lenient);
    let _restarted = archiver(&deployment, &[]);
    wait_archiver_metric(
        &deployment,
        "archive_recovery_loss_timestamp_seconds",
        |value| value > 0,
    )
    .await;
    wait_archiver_metric(&deployment, "archive_recovery_blocked", |value| value == 0).await;
    let printed = recover(&deployment, &[&deployment.archive()])
        .finish()
        .await
        .unwrap();
    assert!(printed.contains("writes through a1 from"), "{printed}");
}

#[tokio::test]
#[ignore = "it takes two minutes: make soak runs it"]
async fn two_recoveries_may_be_killed_at_each_step() {
    let deployment = start(2).await;
    let nodes = deployment.cluster().nodes();
    // Enough data that a kill comes before the step has ended.
    for number in 0..40 {
        let value: Vec<u8> = (0..500_000).map(|_| rand::random()).collect();
        deployment
            .client(0)
            .put(&format!("large-{number}"), value)
            .await
            .unwrap();
    }
    let revision = put(&deployment[0], "kept").await;
    lose_disks(&nodes[..2]);
    let two = || [(); 2].map(|()| recover(&deployment, &[]));
    for step in ["reading", "Plan", "retiring", "writing", "Recovery of"] {
        let recoveries = two();
        let has_reached = |it: &Running| {
            it.printed().contains(step) || it.printed().contains("nothing to recover")
        };
        eventually(step, async || recoveries.iter().any(has_reached))
            .await
            .unwrap();
        if step == "retiring" || step == "writing" {
            let_pass(
                Duration::from_millis(100),
                "the first request of the step arrives",
            )
            .await;
        }
        println!(
            "killed at {step}: {:#?}",
            recoveries.each_ref().map(Running::printed)
        );
        drop(recoveries);
    }
    for recovery in two() {
        let printed = recovery.finish().await.unwrap();
        assert!(
            printed.contains(NOTHING_LOST) || printed.contains("nothing to recover"),
            "{printed}"
        );
    }
    for adapter in deployment.iter() {
        serves(adapter, &["kept", "large-39"], &[]).await;
    }
    assert!(put(&deployment[0], "after").await > revision + RAISED);
    let journals = deployment
        .cluster()
        .client()
        .unwrap()
        .admin()
        .list()
        .await
        .unwrap();
    assert!(
        journals
            .iter()
            .all(|journal| !journal.name.contains(".closed-")),
        "{journals:?}"
    );
}

pub async fn start(adapters: usize) -> Deployment {
    Deployment::standalone(adapters)
        .nodes(small())
        .start()
        .await
        .unwrap()
}

/// Small segments, because each start and each opening of a retired log reads them to their end.
pub fn small() -> Options {
    let flags = vec!["--segment-size=4MiB".into(), "--entry-max=2MiB".into()];
    Options {
        flags,
        timers: Timers::Short,
        ..Options::default()
    }
}

/// Waits until the newest moment of the archive has this number of keys.
async fn wait_archived(deployment: &Deployment, keys: usize) {
    let has_keys = |printed: String| printed.contains(&format!(" {}", plural(keys, "key")));
    eventually("the keys are archived", async || {
        read_source(deployment, &deployment.archive(), &[]).is_ok_and(has_keys)
    })
    .await
    .unwrap();
}

fn unmount(nodes: &[Node]) {
    restart_nodes(nodes, |node| {
        std::fs::rename(node.dir(), volume(node)).unwrap()
    });
}

fn mount(nodes: &[Node]) {
    restart_nodes(nodes, |node| {
        std::fs::remove_dir_all(node.dir()).unwrap();
        std::fs::rename(volume(node), node.dir()).unwrap();
    });
}

pub fn tool(deployment: &Deployment, args: &[&str]) -> Command {
    deployment.tool(
        "etcd-adapter",
        &[args, &["--work-dir", &deployment.path("")]].concat(),
    )
}

/// Starts a recovery with all adapters' addresses, and with a short wait unless it has its own.
fn recover(deployment: &Deployment, flags: &[&str]) -> Running {
    let mut command = tool(
        deployment,
        &[
            "recover",
            "--yes",
            "--endpoints",
            &deployment.endpoints().join(","),
        ],
    );
    command
        .args(flags)
        .args((!flags.iter().any(|flag| flag.starts_with("--wait"))).then_some(SHORT_WAIT));
    deployment.spawn(command).unwrap()
}

fn archiver(deployment: &Deployment, flags: &[&str]) -> Running {
    let adapters = deployment.endpoints().join(",");
    let quick = [
        "--every=100ms",
        "--verify-every=0s",
        SHORT_WAIT,
        "--endpoints",
        &adapters,
    ];
    deployment.archiver(&[&quick, flags].concat()).unwrap()
}

async fn fails_with(running: Running, text: &str) {
    let printed = running.finish().await.unwrap_err();
    assert!(printed.contains(text), "{text}: {printed}");
}

/// Where a node's data is while its volume is not mounted.
fn volume(node: &Node) -> PathBuf {
    node.home().join("volume")
}

/// Watches the key `after`.
pub async fn watch(client: &Client, start_revision: i64) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest {
        key: "after".into(),
        start_revision,
        ..Default::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests = futures::stream::iter([request]).chain(futures::stream::pending());
    let mut responses = WatchClient::new(client.channel.clone())
        .watch(requests)
        .await
        .unwrap()
        .into_inner();
    assert!(next(&mut responses).await.created);
    responses
}

pub async fn next(responses: &mut Streaming<WatchResponse>) -> WatchResponse {
    timeout(PATIENCE, responses.message())
        .await
        .unwrap()
        .unwrap()
        .unwrap()
}
