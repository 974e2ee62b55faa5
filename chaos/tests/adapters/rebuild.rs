//! `etcd-adapter rebuild`, and the archiver that does the same: disks are lost, and the cluster goes on.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use futures::StreamExt;
use journal_client::{Entry, Journal, ReadJournal};
use local_cluster::{Adapter, Cluster, Node, Options, Process, get, sibling_program};
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{WatchCreateRequest, WatchRequest, WatchResponse};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

use crate::support::{Client, Deployment, TIMEOUT, metric_value, wait_until};

const NOTHING_LOST: &str = "Verdict: no known adapter acknowledged more.";
/// A raised revision is above this.
const RAISED: i64 = 1_000_000_000;

/// The survivor lacks the last write.
#[tokio::test]
async fn a_rebuild_keeps_the_adapters_writes_and_its_clients() {
    let site = Site::start(1).await;
    let (adapter, mut client) = (site.adapter(0), site.deployment.client(0));
    let process = adapter.child();
    site.put("early").await;
    site.node(2).kill9();
    let revision = site.put("late").await;
    let mut watching = watch(&client, revision + 1).await;
    site.lose_disks(&[0, 1]);
    site.node(2).start().unwrap();

    site.rebuild(&["--fence=false"]).fails_with("the fence does not hold for n1").await;
    assert!(!site.node(2).dir().join("retired").exists());
    let printed = site.rebuild(&["--fence=true"]).succeeds().await;
    assert!(printed.contains("from the adapter a1") && printed.contains(NOTHING_LOST), "{printed}");
    assert!(site.node(2).dir().join("retired").exists());

    // The client does what Kubernetes' reflector does: it resumes its watch, is told to list anew, and watches again.
    let raised = site.put("after").await;
    assert!(raised > RAISED && adapter.child() == process);
    assert!(!matches!(timeout(TIMEOUT, watching.message()).await.unwrap(), Ok(Some(it)) if !it.canceled));
    wait_until("the same client reads", async || client.get("late").await.is_ok_and(|it| it.is_some())).await;
    assert!(next(&mut watch(&client, revision + 1).await).await.compact_revision > RAISED);
    assert_eq!(next(&mut watch(&client, raised).await).await.events[0].kv.as_ref().unwrap().key, "after");
    assert!(site.rebuild(&["--fence=true"]).succeeds().await.contains("there is nothing to rebuild"));
}

#[tokio::test]
#[ignore = "it takes a minute: make soak runs it"]
async fn volumes_that_are_mounted_late_or_return_do_no_harm() {
    let site = Site::start(1).await;
    site.put("first").await;
    site.unmount(&[0, 1]);
    let rebuild = site.rebuild(&["--fence=true", "--wait=10m"]);
    rebuild.prints("waiting 10m").await;
    site.mount(&[0, 1]);
    assert!(rebuild.succeeds().await.contains("there is nothing to rebuild"));
    assert!(site.put("second").await < RAISED && !site.node(2).dir().join("retired").exists());

    // This time the old majority returns only after the rebuild, in the place of the new one.
    site.unmount(&[0, 1]);
    site.rebuild(&["--fence=true"]).succeeds().await;
    let raised = site.put("third").await;
    site.mount(&[0, 1]);
    wait_until("the old nodes retire", async || [0, 1].iter().all(|it| site.node(*it).dir().join("retired").exists()))
        .await;
    site.rebuild(&["--fence=true"]).succeeds().await;
    assert!(site.put("fourth").await > raised + 100);
    serves(site.adapter(0), &["first", "second", "third"]).await;
}

#[tokio::test]
#[ignore = "it takes a minute: make soak runs it"]
async fn a_survivor_is_the_source_if_it_is_furthest_and_has_a_checkpoint() {
    let site = Site::start(2).await;
    let audit = site.cluster().journal("audit").await.unwrap();
    audit.append(Entry::new("kept")).await.unwrap();
    let put_beyond_the_second_adapter = async |key: &str| {
        site.adapter(1).stop(TIMEOUT).await;
        site.put(key).await;
        site.wait_current(2).await;
        site.lose_store(0);
        site.node(2).kill9();
        site.lose_disks(&[0, 1]);
        site.adapter(1).start().unwrap();
    };
    put_beyond_the_second_adapter("late").await;
    site.node(2).start().unwrap();
    let printed = site.rebuild(&["--fence=true", "--wait=15s"]).succeeds().await;
    for expected in ["from the log in retired/", "the adapter a2 (", "writes through a1 from", "`audit` is not rebuilt"]
    {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
    site.adapter(0).start().unwrap();
    serves(site.adapter(1), &["late"]).await;
    let retired = std::fs::read_dir(site.node(2).dir().join("retired")).unwrap().next().unwrap().unwrap().path();
    let copy = site.dir.path().join("copy");
    assert!(Command::new("cp").arg("-a").arg(retired).arg(&copy).status().unwrap().success());
    let mut salvage = Command::new(sibling_program("journal").unwrap());
    salvage.env("JOURNAL_ENDPOINTS", site.cluster().endpoints().join(",")).arg("salvage").arg(copy).arg("audit");
    let salvaged = salvage.output().unwrap();
    assert!(salvaged.status.success(), "{salvaged:?}");

    // The rebuilt journal begins with a checkpoint. The survivor loses it after it has retired, because a node does not
    // start without one of its logs.
    let client = site.cluster().client().unwrap();
    let old = client.journal(&"kubernetes".parse().unwrap()).await.unwrap().describe().await.unwrap();
    put_beyond_the_second_adapter("lost").await;
    site.node(2).start().unwrap();
    let (admin, survivor) = (client.admin(), site.node(2).endpoint().to_string());
    wait_until("the survivor retires", async || admin.retire(&survivor, &old.cluster_id).await.is_ok()).await;
    let mut retired = std::fs::read_dir(site.node(2).dir().join("retired")).unwrap().map(|it| it.unwrap().path());
    let retired = retired.find(|dir| dir.to_string_lossy().contains(&old.cluster_id)).unwrap();
    std::fs::remove_dir_all(retired.join("groups").join(old.checkpoints[0].id.to_string())).unwrap();
    let printed = site.rebuild(&["--fence=true", "--wait=15s"]).succeeds().await;
    assert!(printed.contains("from the adapter a2") && !printed.contains(NOTHING_LOST), "{printed}");
    serves(site.adapter(1), &["late"]).await;
}

#[tokio::test]
#[ignore = "it takes a minute: make soak runs it"]
async fn adapters_alone_are_enough_and_a_late_one_keeps_its_writes() {
    let site = Site::start(2).await;
    site.put("early").await;
    serves(site.adapter(1), &["early"]).await;
    site.adapter(1).stop(TIMEOUT).await;
    site.put("late").await;
    site.adapter(0).stop(TIMEOUT).await;
    site.lose_disks(&[0, 1, 2]);
    site.rebuild(&["--fence=true"]).fails_with("has a copy of `kubernetes`").await;
    site.adapter(1).start().unwrap();
    let no_adapter = format!("--endpoints={}", site.node(0).endpoint());
    site.rebuild(&["--fence=true", &no_adapter]).fails_with("refuses").await;

    let printed = site.rebuild(&["--fence=true"]).succeeds().await;
    assert!(printed.contains("from the adapter a2") && printed.contains("writes through a1 from"), "{printed}");
    site.adapter(0).start().unwrap();
    serves(site.adapter(0), &["early"]).await;
    assert_eq!(metric_value(site.adapter(0), "adapter_kept_stores").await, 1);
    serves(site.adapter(1), &["early"]).await;
    assert_eq!(metric_value(site.adapter(1), "adapter_kept_stores").await, 0);
}

#[tokio::test]
#[ignore = "it takes a minute: make soak runs it"]
async fn an_adapter_that_has_started_after_the_end_of_all_other_copies_is_found() {
    let site = Site::start(2).await;
    site.adapter(0).stop(TIMEOUT).await;
    site.deployment.client(1).put("early", "x").await.unwrap();
    site.node(2).kill9();
    site.adapter(1).stop(TIMEOUT).await;
    site.adapter(0).start().unwrap();
    site.put("late").await;
    site.lose_disks(&[0, 1]);
    site.node(2).start().unwrap();
    site.adapter(1).start().unwrap();

    let only_the_second = format!("--endpoints={}", site.adapter(1).endpoint());
    let output = site.command(&["rebuild", "--fence=true", "--wait=15s", &only_the_second]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("from the adapter a1"), "{output:?}");
    serves(site.adapter(1), &["early", "late"]).await;
}

#[tokio::test]
#[ignore = "it takes a minute: make soak runs it"]
async fn the_archiver_rebuilds_from_the_archive_within_its_limit() {
    let site = Site::start(1).await;
    let strict = site.archiver(&["--fence=true", "--max-loss=1ms"]);
    site.put("archived").await;
    let mut newest = site.command(&["restore", "--file=unused", "--dry-run", "--from", &site.archive()]);
    wait_until("the key is archived", async || {
        String::from_utf8_lossy(&newest.output().unwrap().stdout).contains(" 1 keys")
    })
    .await;
    site.lose_store(0);
    site.lose_disks(&[0, 1, 2]);
    strict.prints("more than --max-loss").await;
    site.wait_metric("archive_rebuild_blocked", |value| value == 1).await;
    drop(strict);

    let archiver = site.archiver(&["--fence=true", "--max-loss=10m"]);
    archiver.prints("from the archive").await;
    archiver.prints("is rebuilt").await;
    site.adapter(0).start().unwrap();
    serves(site.adapter(0), &["archived"]).await;
    assert!(site.put("after").await > RAISED);
    drop(archiver);
    let _restarted = site.archiver(&[]);
    site.wait_metric("archive_rebuild_loss_timestamp_seconds", |value| value > 0).await;
    site.wait_metric("archive_rebuild_blocked", |value| value == 0).await;
    let printed = site.rebuild(&["--fence=true", "--archive", &site.archive()]).succeeds().await;
    assert!(printed.contains("writes through a1 from"), "{printed}");
}

#[tokio::test]
#[ignore = "it takes two minutes: make soak runs it"]
async fn two_rebuilders_may_be_killed_at_each_step() {
    let site = Site::start(2).await;
    // Enough data that a kill comes before the step has ended.
    for number in 0..40 {
        let value: Vec<u8> = (0..500_000).map(|_| rand::random()).collect();
        site.deployment.client(0).put(&format!("large-{number}"), value).await.unwrap();
    }
    let revision = site.put("kept").await;
    site.adapter(1).stop(TIMEOUT).await;
    site.lose_disks(&[0, 1]);
    let two = || [(); 2].map(|()| site.rebuild(&["--fence=true", "--archive", &site.archive()]));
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
            site.adapter(1).start().unwrap();
        }
    }
    for rebuild in two() {
        let printed = rebuild.succeeds().await;
        assert!(printed.contains(NOTHING_LOST), "{printed}");
    }
    for adapter in &site.deployment.adapters {
        serves(adapter, &["kept", "large-39"]).await;
    }
    assert!(site.put("after").await > revision + RAISED);
    let journals = site.cluster().client().unwrap().admin().list().await.unwrap();
    assert!(journals.iter().all(|journal| !journal.name.contains(".closed-")), "{journals:?}");
}

struct Site {
    deployment: Deployment,
    dir: TempDir,
}

/// A command, which is killed on drop.
struct Running {
    process: Process,
    log: tempfile::NamedTempFile,
}

impl Site {
    async fn start(adapters: usize) -> Site {
        // Small segments, because each start and each opening of a retired log reads them to their end.
        let flags = vec!["--segment-size=4MiB".into(), "--entry-max=2MiB".into()];
        let deployment = Deployment::on(Options { flags, ..Options::default() }, adapters, |_| Vec::new()).await;
        Site { deployment, dir: tempfile::tempdir().unwrap() }
    }

    fn cluster(&self) -> &Cluster {
        self.deployment.cluster.as_ref().unwrap()
    }

    fn node(&self, number: usize) -> &Node {
        self.cluster().node(number)
    }

    fn adapter(&self, number: usize) -> &Adapter {
        &self.deployment.adapters[number]
    }

    fn archive(&self) -> String {
        self.dir.path().join("archive").display().to_string()
    }

    /// Puts a key through the first adapter, which may be restarting. Returns the revision.
    async fn put(&self, key: &str) -> i64 {
        let mut revision = None;
        wait_until(&format!("{key} is put"), async || {
            revision = self.deployment.client(0).put(key, "x").await.ok();
            revision.is_some()
        })
        .await;
        revision.unwrap()
    }

    /// Waits until a node has synced all that the journal holds now.
    async fn wait_current(&self, number: usize) {
        let journal = self.cluster().client().unwrap().journal(&"kubernetes".parse().unwrap()).await.unwrap();
        let tail = journal.check_tail().await.unwrap().tail.0;
        let durable = async || Some(self.cluster().status(number).await.ok()?.group(journal.id())?.durable);
        wait_until("the node is current", async || durable().await >= Some(tail)).await;
    }

    fn lose_store(&self, number: usize) {
        self.adapter(number).kill9();
        std::fs::remove_dir_all(self.adapter(number).dir()).unwrap();
    }

    fn restart(&self, numbers: &[usize], change: impl Fn(&Node)) {
        numbers.iter().for_each(|number| self.node(*number).kill9());
        for node in numbers.iter().map(|number| self.node(*number)) {
            change(node);
            node.start().unwrap();
        }
    }

    fn lose_disks(&self, numbers: &[usize]) {
        self.restart(numbers, |node| node.wipe().unwrap());
    }

    fn unmount(&self, numbers: &[usize]) {
        self.restart(numbers, |node| std::fs::rename(node.dir(), volume(node)).unwrap());
    }

    fn mount(&self, numbers: &[usize]) {
        self.restart(numbers, |node| {
            std::fs::remove_dir_all(node.dir()).unwrap();
            std::fs::rename(volume(node), node.dir()).unwrap();
        });
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(sibling_program("etcd-adapter").unwrap());
        command.args(args).arg(format!("--journal-endpoints={}", self.cluster().endpoints().join(",")));
        command.arg("--work-dir").arg(self.dir.path());
        command
    }

    /// Starts a command with all adapters' addresses, and with a short wait unless it has its own.
    fn spawn(&self, args: &[&str]) -> Running {
        let mut command = self.command(args);
        command.args(self.deployment.adapters.iter().map(|adapter| format!("--endpoints={}", adapter.endpoint())));
        command.args((!args.iter().any(|arg| arg.starts_with("--wait"))).then_some("--wait=500ms"));
        let log = tempfile::NamedTempFile::new().unwrap();
        Running { process: Process::spawn(command, log.path()).unwrap(), log }
    }

    fn rebuild(&self, flags: &[&str]) -> Running {
        self.spawn(&[&["rebuild"], flags].concat())
    }

    /// A port of an adapter that no test starts.
    fn archiver_metrics(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.cluster().adapter_port(9, 0)))
    }

    fn archiver(&self, flags: &[&str]) -> Running {
        let (to, listen) = (self.archive(), format!("--metrics-listen={}", self.archiver_metrics()));
        self.spawn(&[&["archive", "run", "--to", &to, "--every=100ms", "--verify-every=0s", &listen], flags].concat())
    }

    async fn wait_metric(&self, name: &str, holds: fn(u64) -> bool) {
        let value = |page: &str| page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        let page = async || get(self.archiver_metrics(), "/metrics", TIMEOUT).await;
        wait_until(name, async || page().await.is_ok_and(|page| value(&page.body).is_some_and(holds))).await;
    }
}

impl Running {
    fn printed(&self) -> String {
        std::fs::read_to_string(self.log.path()).unwrap()
    }

    async fn prints(&self, text: &str) {
        let deadline = Instant::now() + 2 * TIMEOUT;
        while !self.printed().contains(text) {
            assert!(Instant::now() < deadline, "no `{text}` in: {}", self.printed());
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn end(mut self, succeeds: bool) -> String {
        let deadline = Instant::now() + 3 * TIMEOUT;
        while self.process.ended().is_none() {
            assert!(Instant::now() < deadline, "it does not end: {}", self.printed());
            sleep(Duration::from_millis(50)).await;
        }
        println!("{}", self.printed());
        assert_eq!(self.process.ended().unwrap().success(), succeeds);
        self.printed()
    }

    async fn succeeds(self) -> String {
        self.end(true).await
    }

    async fn fails_with(self, text: &str) {
        assert!(self.end(false).await.contains(text), "{text}");
    }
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

/// Waits until linearizable reads find these keys.
async fn serves(adapter: &Adapter, keys: &[&str]) {
    for key in keys {
        let has_key = async || Client::of(adapter).get(key).await.is_ok_and(|it| it.is_some());
        wait_until(&format!("{} has {key}", adapter.name()), has_key).await;
    }
}
