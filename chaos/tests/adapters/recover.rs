//! `etcd-adapter rebuild`, and the archiver that does the same: disks are lost, and the cluster goes on.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use futures::StreamExt;
use journal_client::{Entry, Journal, ReadJournal};
use local_cluster::{Client, Cluster, Deployment, Node, Options, Running, run};
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

use crate::support::{TIMEOUT, lose_disks, metric_value, put, restart_nodes, serves, wait_archiver_metric, wait_until};

const NOTHING_LOST: &str = "Verdict: no known adapter acknowledged more.";
const SHORT_WAIT: &str = "--wait=500ms";
/// A raised revision is above this.
const RAISED: i64 = 1_000_000_000;

/// The survivor lacks the last write.
#[tokio::test]
async fn a_rebuild_keeps_the_adapters_writes_and_its_clients() {
    let deployment = start(1).await;
    let nodes = deployment.cluster().nodes();
    let (adapter, mut client) = (&deployment[0], deployment.client(0));
    let process = adapter.child("child");
    put(&deployment[0], "early").await;
    nodes[2].kill9();
    let revision = put(&deployment[0], "late").await;
    let mut watching = watch(&client, revision + 1).await;
    lose_disks(&nodes[..2]);
    nodes[2].start().unwrap();

    fails_with(rebuild(&deployment, &["--fence=false"]), "the fence does not hold for n1").await;
    assert!(!nodes[2].dir().join("retired").exists());
    let printed = rebuild(&deployment, &["--fence=true"]).finish().await.unwrap();
    assert!(printed.contains("from the adapter a1") && printed.contains(NOTHING_LOST), "{printed}");
    assert!(nodes[2].dir().join("retired").exists());

    // The client does what Kubernetes' reflector does: it resumes its watch, is told to list anew, and watches again.
    let raised = put(&deployment[0], "after").await;
    assert!(raised > RAISED && adapter.child("child") == process);
    assert!(!matches!(timeout(TIMEOUT, watching.message()).await.unwrap(), Ok(Some(it)) if !it.canceled));
    wait_until("the same client reads", async || client.get("late").await.is_ok_and(|it| it.is_some())).await;
    assert!(next(&mut watch(&client, revision + 1).await).await.compact_revision > RAISED);
    assert_eq!(next(&mut watch(&client, raised).await).await.events[0].kv.as_ref().unwrap().key, "after");
    assert!(rebuild(&deployment, &["--fence=true"]).finish().await.unwrap().contains("there is nothing to rebuild"));
}

#[tokio::test]
#[ignore = "it takes a minute: make soak runs it"]
async fn volumes_that_are_mounted_late_or_return_do_no_harm() {
    let deployment = start(1).await;
    let nodes = deployment.cluster().nodes();
    put(&deployment[0], "first").await;
    unmount(&nodes[..2]);
    let waiting = rebuild(&deployment, &["--fence=true", "--wait=10m"]);
    waiting.wait_printed("waiting 10m").await.unwrap();
    mount(&nodes[..2]);
    assert!(waiting.finish().await.unwrap().contains("there is nothing to rebuild"));
    assert!(put(&deployment[0], "second").await < RAISED && !nodes[2].dir().join("retired").exists());

    // This time the old majority returns only after the rebuild, in the place of the new one.
    unmount(&nodes[..2]);
    rebuild(&deployment, &["--fence=true"]).finish().await.unwrap();
    let raised = put(&deployment[0], "third").await;
    mount(&nodes[..2]);
    wait_until("the old nodes retire", async || nodes[..2].iter().all(|node| node.dir().join("retired").exists()))
        .await;
    rebuild(&deployment, &["--fence=true"]).finish().await.unwrap();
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
        wait_current(deployment.cluster(), 2).await;
        deployment[0].wipe().unwrap();
        nodes[2].kill9();
        lose_disks(&nodes[..2]);
        deployment[1].start().unwrap();
    };
    put_beyond_the_second_adapter("late").await;
    nodes[2].start().unwrap();
    let printed = rebuild(&deployment, &["--fence=true", "--wait=15s"]).finish().await.unwrap();
    for expected in ["from the log in retired/", "the adapter a2 (", "writes through a1 from", "`audit` is not rebuilt"]
    {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
    deployment[0].start().unwrap();
    serves(&deployment[1], &["late"], &[]).await;
    let retired = std::fs::read_dir(nodes[2].dir().join("retired")).unwrap().next().unwrap().unwrap().path();
    let copy = deployment.dir().join("copy");
    assert!(Command::new("cp").arg("-a").arg(retired).arg(&copy).status().unwrap().success());
    run(deployment.tool("journal", &["salvage"]).arg(copy).arg("audit")).unwrap();

    // The rebuilt journal begins with a checkpoint. The survivor loses it after it has retired, because a node does not
    // start without one of its logs.
    let client = deployment.cluster().client().unwrap();
    let old = client.journal(&"kubernetes".parse().unwrap()).await.unwrap().describe().await.unwrap();
    put_beyond_the_second_adapter("lost").await;
    nodes[2].start().unwrap();
    let (admin, survivor) = (client.admin(), nodes[2].endpoint().to_string());
    wait_until("the survivor retires", async || admin.retire(&survivor, &old.cluster_id).await.is_ok()).await;
    let mut retired = std::fs::read_dir(nodes[2].dir().join("retired")).unwrap().map(|it| it.unwrap().path());
    let retired = retired.find(|dir| dir.to_string_lossy().contains(&old.cluster_id)).unwrap();
    std::fs::remove_dir_all(retired.join("groups").join(old.checkpoints[0].id.to_string())).unwrap();
    let printed = rebuild(&deployment, &["--fence=true", "--wait=15s"]).finish().await.unwrap();
    assert!(printed.contains("from the adapter a2") && !printed.contains(NOTHING_LOST), "{printed}");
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
    fails_with(rebuild(&deployment, &["--fence=true"]), "has a copy of `kubernetes`").await;
    deployment[1].start().unwrap();
    let no_adapter = format!("--endpoints={}", nodes[0].endpoint());
    fails_with(rebuild(&deployment, &["--fence=true", &no_adapter]), "refuses").await;

    let printed = rebuild(&deployment, &["--fence=true"]).finish().await.unwrap();
    assert!(printed.contains("from the adapter a2") && printed.contains("writes through a1 from"), "{printed}");
    deployment[0].start().unwrap();
    serves(&deployment[0], &["early"], &[]).await;
    assert_eq!(metric_value(&deployment[0], "adapter_kept_stores").await, 1);
    serves(&deployment[1], &["early"], &[]).await;
    assert_eq!(metric_value(&deployment[1], "adapter_kept_stores").await, 0);
}

#[tokio::test]
#[ignore = "it takes a minute: make soak runs it"]
async fn an_adapter_that_has_started_after_the_end_of_all_other_copies_is_found() {
    let deployment = start(2).await;
    let nodes = deployment.cluster().nodes();
    deployment[0].stop().await.unwrap();
    deployment.client(1).put("early", "x").await.unwrap();
    nodes[2].kill9();
    deployment[1].stop().await.unwrap();
    deployment[0].start().unwrap();
    put(&deployment[0], "late").await;
    lose_disks(&nodes[..2]);
    nodes[2].start().unwrap();
    deployment[1].start().unwrap();

    let only_the_second = format!("--endpoints={}", deployment[1].endpoint());
    let output = tool(&deployment, &["rebuild", "--fence=true", "--wait=15s", &only_the_second]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("from the adapter a1"), "{output:?}");
    serves(&deployment[1], &["early", "late"], &[]).await;
}

#[tokio::test]
#[ignore = "it takes a minute: make soak runs it"]
async fn the_archiver_rebuilds_from_the_archive_within_its_limit() {
    let deployment = start(1).await;
    let nodes = deployment.cluster().nodes();
    let strict = archiver(&deployment, &["--fence=true", "--max-loss=1ms"]);
    put(&deployment[0], "archived").await;
    let mut newest = tool(&deployment, &["restore", "--file=unused", "--dry-run", "--from", &deployment.archive()]);
    wait_until("the key is archived", async || {
        String::from_utf8_lossy(&newest.output().unwrap().stdout).contains(" 1 keys")
    })
    .await;
    deployment[0].wipe().unwrap();
    lose_disks(nodes);
    strict.wait_printed("more than --max-loss").await.unwrap();
    wait_archiver_metric(&deployment, "archive_rebuild_blocked", |value| value == 1).await;
    drop(strict);

    let lenient = archiver(&deployment, &["--fence=true", "--max-loss=10m"]);
    lenient.wait_printed("from the archive").await.unwrap();
    lenient.wait_printed("is rebuilt").await.unwrap();
    deployment[0].start().unwrap();
    serves(&deployment[0], &["archived"], &[]).await;
    assert!(put(&deployment[0], "after").await > RAISED);
    drop(lenient);
    let _restarted = archiver(&deployment, &[]);
    wait_archiver_metric(&deployment, "archive_rebuild_loss_timestamp_seconds", |value| value > 0).await;
    wait_archiver_metric(&deployment, "archive_rebuild_blocked", |value| value == 0).await;
    let printed = rebuild(&deployment, &["--fence=true", "--archive", &deployment.archive()]).finish().await.unwrap();
    assert!(printed.contains("writes through a1 from"), "{printed}");
}

#[tokio::test]
#[ignore = "it takes two minutes: make soak runs it"]
async fn two_rebuilders_may_be_killed_at_each_step() {
    let deployment = start(2).await;
    let nodes = deployment.cluster().nodes();
    // Enough data that a kill comes before the step has ended.
    for number in 0..40 {
        let value: Vec<u8> = (0..500_000).map(|_| rand::random()).collect();
        deployment.client(0).put(&format!("large-{number}"), value).await.unwrap();
    }
    let revision = put(&deployment[0], "kept").await;
    deployment[1].stop().await.unwrap();
    lose_disks(&nodes[..2]);
    let two = || [(); 2].map(|()| rebuild(&deployment, &["--fence=true", "--archive", &deployment.archive()]));
    for step in ["waiting", "retiring", "reading", "writing", "Verdict"] {
        let (rebuilds, deadline) = (two(), Instant::now() + 2 * TIMEOUT);
        let has_reached = |it: &Running| it.printed().contains(step) || it.printed().contains("nothing to rebuild");
        while !rebuilds.iter().any(has_reached) {
            assert!(Instant::now() < deadline, "{step}: {:#?}", rebuilds.each_ref().map(Running::printed));
            sleep(Duration::from_millis(2)).await;
        }
        if step == "retiring" || step == "writing" {
            // Let the first request of the step arrive.
            sleep(Duration::from_millis(100)).await;
        }
        println!("killed at {step}: {:#?}", rebuilds.each_ref().map(Running::printed));
        drop(rebuilds);
        if step == "retiring" {
            deployment[1].start().unwrap();
        }
    }
    for rebuild in two() {
        let printed = rebuild.finish().await.unwrap();
        assert!(printed.contains(NOTHING_LOST), "{printed}");
    }
    for adapter in deployment.iter() {
        serves(adapter, &["kept", "large-39"], &[]).await;
    }
    assert!(put(&deployment[0], "after").await > revision + RAISED);
    let journals = deployment.cluster().client().unwrap().admin().list().await.unwrap();
    assert!(journals.iter().all(|journal| !journal.name.contains(".closed-")), "{journals:?}");
}

async fn start(adapters: usize) -> Deployment {
    // Small segments, because each start and each opening of a retired log reads them to their end.
    let flags = vec!["--segment-size=4MiB".into(), "--entry-max=2MiB".into()];
    Deployment::separate(adapters).nodes(Options { flags, ..Options::default() }).start().await.unwrap()
}

/// Waits until a node has synced all that the journal holds now.
async fn wait_current(cluster: &Cluster, number: usize) {
    let journal = cluster.client().unwrap().journal(&"kubernetes".parse().unwrap()).await.unwrap();
    let tail = journal.check_tail().await.unwrap().tail.0;
    let durable = async || Some(cluster.status(number).await.ok()?.group(journal.id())?.durable);
    wait_until("the node is current", async || durable().await >= Some(tail)).await;
}

fn unmount(nodes: &[Node]) {
    restart_nodes(nodes, |node| std::fs::rename(node.dir(), volume(node)).unwrap());
}

fn mount(nodes: &[Node]) {
    restart_nodes(nodes, |node| {
        std::fs::remove_dir_all(node.dir()).unwrap();
        std::fs::rename(volume(node), node.dir()).unwrap();
    });
}

fn tool(deployment: &Deployment, args: &[&str]) -> Command {
    deployment.tool("etcd-adapter", &[args, &["--work-dir", &deployment.path("")]].concat())
}

/// Starts a rebuild with all adapters' addresses, and with a short wait unless it has its own.
fn rebuild(deployment: &Deployment, flags: &[&str]) -> Running {
    let mut command = tool(deployment, &["rebuild", "--endpoints", &deployment.endpoints().join(",")]);
    command.args(flags).args((!flags.iter().any(|flag| flag.starts_with("--wait"))).then_some(SHORT_WAIT));
    deployment.spawn(command).unwrap()
}

fn archiver(deployment: &Deployment, flags: &[&str]) -> Running {
    let adapters = deployment.endpoints().join(",");
    let quick = ["--every=100ms", "--verify-every=0s", SHORT_WAIT, "--endpoints", &adapters];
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
async fn watch(client: &Client, start_revision: i64) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest { key: "after".into(), start_revision, ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = futures::stream::iter([request]).chain(futures::stream::pending());
    let mut responses = WatchClient::new(client.channel.clone()).watch(requests).await.unwrap().into_inner();
    assert!(next(&mut responses).await.created);
    responses
}

async fn next(responses: &mut Streaming<WatchResponse>) -> WatchResponse {
    timeout(TIMEOUT, responses.message()).await.unwrap().unwrap().unwrap()
}
