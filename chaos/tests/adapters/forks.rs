//! Nodes return to old images of their disks. Every process that meets the second branch says so
//! and keeps its data, and a node that has merely lost entries heals.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use journal_server::view::format::plural;
use local_cluster::{
    Adapter, Deployment, Node, Options, Running, Signal, Timers, eventually, let_pass, run,
};

use crate::support::{put, read_source, serves, wait_archiver_metric};

async fn start(adapters: usize) -> Deployment {
    let flags = [
        "--segment-size=4MiB",
        "--entry-max=2MiB",
        "--replace-after=5s",
    ]
    .map(String::from)
    .into();
    let options = Options {
        nodes: Some(3),
        flags,
        timers: Timers::Short,
        ..Options::default()
    };
    Deployment::standalone(adapters)
        .nodes(options)
        .start()
        .await
        .unwrap()
}

fn image_of(node: &Node) -> PathBuf {
    node.dir().with_extension("image")
}

/// Copies the directories at one moment, as a hypervisor does.
fn take_images(nodes: &[Node]) {
    nodes.iter().for_each(Node::pause);
    for node in nodes {
        run(Command::new("cp")
            .arg("-a")
            .arg(node.dir())
            .arg(image_of(node)))
        .unwrap();
    }
    nodes.iter().for_each(Node::resume);
}

fn start_from_image(node: &Node) {
    node.wipe().unwrap();
    std::fs::rename(image_of(node), node.dir()).unwrap();
    node.start().unwrap();
}

fn start_archiver(deployment: &Deployment) -> Running {
    deployment
        .archiver(&["--every=200ms", "--verify-every=0s"])
        .unwrap()
}

fn tool(deployment: &Deployment, args: &[&str]) -> Result<String, String> {
    run(deployment
        .tool("etcd-adapter", args)
        .args(["--work-dir", &deployment.path("")]))
}

async fn wait_archived(deployment: &Deployment, keys: usize) {
    let has_keys = async || {
        read_source(deployment, &deployment.archive(), &[])
            .is_ok_and(|printed| printed.contains(&format!(" {}", plural(keys, "key"))))
    };
    eventually(&format!("the archive has {keys} keys"), has_keys)
        .await
        .unwrap();
}

fn recover(deployment: &Deployment, flags: &[&str]) -> Result<String, String> {
    tool(
        deployment,
        &[
            &[
                "recover",
                "--yes",
                "--endpoints",
                &deployment.endpoints().join(","),
            ],
            flags,
        ]
        .concat(),
    )
}

fn is_only_fork(metrics: &str) -> bool {
    let troubles: Vec<_> = metrics
        .lines()
        .filter(|it| it.contains("_trouble{") && it.ends_with(" 1"))
        .collect();
    matches!(troubles[..], [only] if only.contains("\"forked\""))
}

async fn assert_forked(adapter: &Adapter) {
    let reports = async || {
        adapter
            .page("/readyz")
            .await
            .is_ok_and(|page| page.body.contains("do not wipe it"))
            && adapter
                .page("/metrics")
                .await
                .is_ok_and(|page| is_only_fork(&page.body))
    };
    adapter
        .wait_until("reporting the fork", reports)
        .await
        .unwrap();
    adapter.client().put("refused", "x").await.unwrap_err();
    adapter.client().get("early").await.unwrap_err();
}

async fn assert_node_forked(node: &Node) {
    let reports = async || {
        node.ready()
            .await
            .is_err_and(|why| why.contains("do not wipe it") && why.contains("forked"))
            && node
                .page("/metrics")
                .await
                .is_ok_and(|page| is_only_fork(&page.body))
    };
    eventually("the node reports the fork", reports)
        .await
        .unwrap();
}

fn has_entry(dir: &Path, prefix: &str) -> bool {
    let mut entries = std::fs::read_dir(dir).unwrap();
    entries.any(|entry| {
        entry
            .unwrap()
            .file_name()
            .to_string_lossy()
            .starts_with(prefix)
    })
}

/// The image and a stale node form a majority, whose branch outgrows the first one before the two
/// meet.
#[tokio::test]
async fn a_node_from_an_old_image_causes_a_fork_that_every_holder_reports() {
    let deployment = start(2).await;
    let ([holder, other], cluster) = (&deployment[..], deployment.cluster()) else {
        unreachable!()
    };
    let [kept, imaged, stale] = cluster.nodes() else {
        unreachable!()
    };
    let archiver = start_archiver(&deployment);
    put(holder, "early").await;
    other.stop().await.unwrap();
    stale.kill9();
    take_images(std::slice::from_ref(imaged));
    put(holder, "late-1").await;
    // A node reports a fork only for entries that its disk knows to be committed (ADR 40). The
    // second write needs the kept node, and so records the commit of the first one there.
    cluster.wait_caught_up(0, "kubernetes").await.unwrap();
    put(holder, "late-2").await;
    wait_archived(&deployment, 3).await;
    archiver.stop().await.unwrap();
    holder.send(Signal::Stop);
    kept.kill9();
    imaged.kill9();

    start_from_image(imaged);
    stale.start().unwrap();
    other.start().unwrap();
    for number in 0..20 {
        put(other, &format!("second-{number}")).await;
    }
    holder.send(Signal::Continue);
    let _archiver = start_archiver(&deployment);
    kept.start().unwrap();
    wait_archiver_metric(&deployment, "archive_forked", |value| value == 1).await;
    for has_restarted in [false, true] {
        if has_restarted {
            holder.kill9();
            holder.start().unwrap();
            kept.kill9();
            kept.start().unwrap();
        }
        assert_forked(holder).await;
        assert_node_forked(kept).await;
        put(other, "the majority works").await;
    }
    wait_archived(&deployment, 3).await;
    assert!(!has_entry(&kept.dir(), "retired"));

    let asked = recover(&deployment, &[]).unwrap_err();
    assert!(asked.contains("has two branches"), "{asked}");
    recover(&deployment, &["--continue", holder.name()]).unwrap();
    for adapter in [holder, other] {
        serves(
            adapter,
            &["early", "late-1", "late-2"],
            &["second-0", "refused"],
        )
        .await;
    }
    wait_archiver_metric(&deployment, "archive_forked", |value| value == 0).await;
    cluster.wait_ready().await.unwrap();
    assert!(has_entry(&kept.dir(), "retired"));
    for node in cluster.nodes() {
        assert!(!node.log_text().contains("panicked"), "{}", node.log_end());
    }
}

/// The adapter and the archiver stay connected, and meet a journal that is shorter than what they
/// have read.
#[tokio::test]
async fn all_nodes_from_old_images_stop_the_adapter_and_the_archiver() {
    let deployment = start(1).await;
    let adapter = &deployment[0];
    let nodes = deployment.cluster().nodes();
    let _archiver = start_archiver(&deployment);
    put(adapter, "early").await;
    take_images(nodes);
    for key in ["late-1", "late-2"] {
        put(adapter, key).await;
    }
    wait_archived(&deployment, 3).await;
    nodes.iter().for_each(Node::kill9);
    nodes.iter().for_each(start_from_image);
    assert_forked(adapter).await;
    wait_archiver_metric(&deployment, "archive_forked", |value| value == 1).await;

    // The operator chooses the shorter branch, so the adapter's store remains the only copy of the
    // other.
    recover(&deployment, &["--continue", nodes[0].name()]).unwrap();
    serves(adapter, &["early"], &["late-1", "refused"]).await;
    assert!(has_entry(&adapter.data_dir(), "kept-"));
    wait_archiver_metric(&deployment, "archive_forked", |value| value == 0).await;
}

#[tokio::test]
async fn a_node_that_has_lost_entries_heals_but_only_beside_a_majority() {
    let deployment = start(1).await;
    let adapter = &deployment[0];
    let cluster = deployment.cluster();
    let journal = cluster
        .client()
        .unwrap()
        .journal(&"kubernetes".parse().unwrap())
        .await
        .unwrap()
        .id();
    // Only a leader that has seen the lost entries acknowledged detects the loss, so the node is a
    // follower.
    let leader = cluster.leader_of(journal).await.unwrap();
    let number = (leader + 1) % 3;
    let node = cluster.node(number);
    let third = cluster.node((leader + 2) % 3);
    let old = cluster.status(number).await.unwrap().node_id;
    take_images(std::slice::from_ref(node));
    // This write needs the node's acknowledgement.
    third.pause();
    put(adapter, "late").await;
    third.resume();
    node.kill9();
    put(adapter, "later").await;
    start_from_image(node);
    let is_quarantined = async || {
        node.ready()
            .await
            .is_err_and(|why| why.contains("do not wipe it"))
    };
    eventually("the node is quarantined", is_quarantined)
        .await
        .unwrap();

    third.kill9();
    let_pass(
        Duration::from_secs(11),
        "longer than `replace-after`, and than two election timeouts",
    )
    .await;
    assert!(!has_entry(&node.dir(), "retired"), "{}", node.log_end());
    third.start().unwrap();
    let has_healed = async || {
        cluster
            .status(number)
            .await
            .is_ok_and(|it| it.node_id != old && it.ready)
    };
    eventually("the node votes under a new id", has_healed)
        .await
        .unwrap();
    assert!(has_entry(&node.dir(), "retired"));
    third.kill9();
    serves(adapter, &["late", "later"], &[]).await;
}
