//! Restores that are killed, repeated, or made after the loss of a majority, and the archiver that follows them.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::task::Poll;

use etcd_recovery::metrics::now_ms;
use etcd_recovery::restore::{env, restore};
use etcd_recovery::transfer::Destination;
use journal_client::{FillingKind, ReadJournal};
use local_cluster::{Adapter, Cluster, Options, Process, Signal, get, sibling_program};
use tempfile::TempDir;

use crate::support::{Client, Deployment, TIMEOUT, wait_until};

/// A dropped future sends no further request, like a killed process. Each round lets the restore go further.
#[tokio::test]
async fn a_killed_restore_is_invisible_and_can_be_run_again() {
    let site = Site::start(1, 1).await;
    site.put("kept").await;
    let (name, cluster) = ("kubernetes".parse().unwrap(), site.cluster());
    let old = Arc::new(cluster.client().unwrap().journal(&name).await.unwrap());
    let before = old.describe().await.unwrap();
    let mut content = restore(old, &before, &env(site.dir.path())).await.unwrap();
    site.put("undone").await;

    let (mut polls, mut invisible) = (1, 0);
    let lines = loop {
        let destination = Destination::new(cluster.client().unwrap(), name.clone(), FillingKind::Replacement);
        let mut lines = Vec::new();
        let filled = at_most(polls, destination.fill(&mut content, now_ms(), &mut |line| lines.push(line))).await;
        let visible = cluster.client().unwrap().journal(&name).await.unwrap().describe().await.unwrap();
        if visible.identity() == before.identity() {
            invisible += 1;
        } else {
            assert!(visible.checkpoints.iter().any(|it| it.registered.is_some()), "incomplete after {polls} polls");
        }
        // A request of the previous round may arrive late, and make this round fail.
        if filled.is_some_and(|filled| filled.inspect_err(|error| assert!(polls < 10_000, "{error:#}")).is_ok()) {
            break lines;
        }
        polls += 1 + polls / 3;
    };
    assert!(invisible >= 4 && lines[1].starts_with("Not restored: "), "{invisible} rounds, {lines:?}");
    serves(&site.deployment.adapters[0], &["kept"], &["undone"]).await;
}

/// Runs a future, and drops it instead of polling it more than `polls` times.
async fn at_most<T>(mut polls: u32, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    let limited = std::future::poll_fn(|context| {
        let Some(left) = polls.checked_sub(1) else { return Poll::Ready(None) };
        polls = left;
        future.as_mut().poll(context).map(Some)
    });
    limited.await
}

#[tokio::test]
async fn the_work_directory_of_a_killed_command_is_deleted() {
    let (dir, logs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let work = format!("--work-dir={}", dir.path().display());
    let count = || std::fs::read_dir(dir.path()).unwrap().count();
    // This command waits for an adapter that never answers.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let from = format!("--from=http://{}", silent.local_addr().unwrap());
    let waiting = command(&["restore", &from, "--file=unused", "--dry-run", &work]);
    let waiting = Process::spawn(waiting, &logs.path().join("log")).unwrap();
    let _connection = silent.accept().unwrap();
    let other = || run(command(&["restore", "--from=http://127.0.0.1:1", "--file=unused", "--dry-run", &work]));
    assert!(other().unwrap_err().contains("no adapter could be asked"));
    assert_eq!(count(), 1, "the directory of a running command stays");
    drop(waiting);
    assert_eq!(count(), 1);
    other().unwrap_err();
    assert_eq!(count(), 0);
}

/// The remaining node and the second adapter both lack the last writes.
#[tokio::test]
async fn a_lost_majority_loses_no_write_that_an_adapter_holds() {
    let site = Site::start(3, 2).await;
    let [furthest, behind] = &site.deployment.adapters[..] else { unreachable!() };
    site.put("early").await;
    serves(behind, &["early"], &[]).await;
    behind.stop(TIMEOUT).await;
    site.cluster().node(2).kill9();
    site.put("late").await;
    site.lose_all_nodes().await;
    behind.start().unwrap();

    let (furthest_url, behind_url) = (url(furthest), url(behind));
    let answers = async || site.restore(&behind_url, &["--file=unused", "--dry-run"]).is_ok();
    wait_until("the second adapter hands out its store", answers).await;
    let from = format!("{furthest_url},{behind_url},http://127.0.0.1:1");
    let printed = site.restore(&from, &["--replace"]).unwrap();
    for expected in [
        &format!("Source: the adapter {furthest_url}."),
        "May be lost: the last writes that were acknowledged by http://127.0.0.1:1.",
        "so it could not be closed",
    ] {
        assert!(printed.contains(expected), "{printed}");
    }
    for adapter in [furthest, behind] {
        serves(adapter, &["early", "late"], &[]).await;
    }
}

/// The adapter is killed before it flushes its store again.
#[tokio::test]
async fn a_restore_says_that_a_killed_adapters_store_lacks_writes() {
    let site = Site::start(1, 1).await;
    let (adapter, dry_run) = (&site.deployment.adapters[0], ["--file=unused", "--dry-run"]);
    let dir = adapter.dir().display().to_string();
    site.put("flushed").await;
    adapter.stop(TIMEOUT).await;
    assert!(!site.restore(&dir, &dry_run).unwrap().contains("Not in this source"));
    adapter.start().unwrap();
    adapter.wait_ready(TIMEOUT).await.unwrap();
    site.put("unflushed").await;
    adapter.kill9();
    site.lose_all_nodes().await;

    let warns = |printed: String| printed.contains("Not in this source") || printed.contains(" 2 keys");
    wait_until("the store is read with a warning", async || site.restore(&dir, &dry_run).is_ok_and(warns)).await;
    adapter.start().unwrap();
    let answers = async || site.restore(&url(adapter), &dry_run).is_ok_and(warns);
    wait_until("the adapter is read with a warning", answers).await;
}

/// Both restores go onto new nodes, so the two journals have the same lineage, the same id and the same positions.
#[tokio::test]
async fn two_restores_of_one_source_do_not_splice_in_the_archive() {
    let site = Site::start(1, 1).await;
    let (_archiver, adapter) = (site.archiver(), &site.deployment.adapters[0]);
    site.put("kept").await;
    let snapshot = site.path("snapshot.db");
    site.restore(&url(adapter), &["--file", &snapshot]).unwrap();
    for keys in [&["abandoned"][..], &["second", "third"]] {
        site.lose_all_nodes().await;
        site.restore(&snapshot, &["--replace"]).unwrap();
        serves(adapter, &["kept"], &["abandoned"]).await;
        for key in keys {
            site.put(key).await;
        }
        site.archived(1 + keys.len(), &[]).await;
    }
    site.put("fourth").await;
    site.archived(4, &[]).await;
    site.lose_all_nodes().await;
    let printed = site.restore(&site.path("archive"), &["--replace"]).unwrap();
    assert!(printed.contains(" 4 keys"), "{printed}");
    site.put("after").await;
    serves(adapter, &["kept", "second", "third", "fourth"], &["abandoned"]).await;
}

#[tokio::test]
async fn the_archiver_follows_a_replacement_but_not_a_created_journal() {
    let site = Site::start(1, 1).await;
    let (mut archiver, adapter) = (site.archiver(), &site.deployment.adapters[0]);
    site.put("kept").await;
    site.archived(1, &[]).await;
    let (snapshot, first) = (site.path("snapshot.db"), site.timelines().remove(0));
    site.restore(&url(adapter), &["--file", &snapshot]).unwrap();

    // The archiver misses both a write and the replacement.
    archiver.signal(Signal::Terminate);
    wait_until("the archiver stops", async || archiver.ended().is_some()).await;
    site.put("undone").await;
    assert!(site.restore(&snapshot, &[]).unwrap_err().contains("add --replace"));
    assert!(site.restore(&snapshot, &["--replace", "--journal=typo"]).unwrap_err().contains("--journal kubernetes"));
    let node = site.cluster().node(0).dir().display().to_string();
    assert!(site.restore(&node, &["--replace"]).unwrap_err().contains("journal salvage"));
    for flags in [&["--replace", "--dry-run"][..], &["--replace"]] {
        serves(adapter, &["undone"], &[]).await;
        let printed = site.restore(&snapshot, flags).unwrap();
        assert!(printed.contains("Not restored: 1 writes beyond the source"), "{printed}");
    }
    serves(adapter, &["kept"], &["undone"]).await;
    let journals = site.cluster().client().unwrap().admin().list().await.unwrap();
    let closed = journals.iter().find(|journal| journal.name.contains(".closed-")).unwrap();
    let printed = site.restore(&format!("journal:{}", closed.name), &["--file=unused", "--dry-run"]).unwrap();
    assert!(printed.contains(" 2 keys"), "{printed}");
    let _archiver = site.archiver();
    site.put("second").await;
    site.put("third").await;
    site.archived(3, &[]).await;
    site.archived(2, &["--timeline", &first]).await;

    site.lose_all_nodes().await;
    site.cluster().create_adapters_journal().await.unwrap();
    site.wait_refuses(1).await;
    assert_eq!(site.timelines().len(), 2);
    site.restore(&site.path("archive"), &["--replace"]).unwrap();
    site.wait_refuses(0).await;
    site.put("fourth").await;
    site.archived(4, &[]).await;
}

struct Site {
    deployment: Deployment,
    dir: TempDir,
}

impl Site {
    async fn start(nodes: usize, adapters: usize) -> Site {
        let options = Options { nodes: Some(nodes), ..Options::default() };
        Site { deployment: Deployment::on(options, adapters, |_| Vec::new()).await, dir: tempfile::tempdir().unwrap() }
    }

    fn cluster(&self) -> &Cluster {
        self.deployment.cluster.as_ref().unwrap()
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Puts a key through the first adapter, which may be restarting.
    async fn put(&self, key: &str) {
        wait_until("a put succeeds", async || self.deployment.client(0).put(key, "x").await.is_ok()).await;
    }

    /// Starts new, empty nodes at the old addresses.
    async fn lose_all_nodes(&self) {
        let nodes = self.cluster().nodes();
        nodes.iter().for_each(|node| node.kill9());
        for node in nodes {
            node.wipe().unwrap();
            node.start().unwrap();
        }
        self.cluster().wait_ready().await.unwrap();
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = command(args);
        command.arg(format!("--journal-endpoints={}", self.cluster().endpoints().join(",")));
        command.arg("--work-dir").arg(self.dir.path());
        command
    }

    fn restore(&self, from: &str, flags: &[&str]) -> Result<String, String> {
        run(self.command(&[&["restore", "--from", from], flags].concat()))
    }

    /// A port of an adapter that no test starts.
    fn archiver_metrics(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.cluster().adapter_port(9, 0)))
    }

    fn archiver(&self) -> Process {
        let (to, listen) = (self.path("archive"), format!("--metrics-listen={}", self.archiver_metrics()));
        let command = self.command(&["archive", "run", "--to", &to, "--every=100ms", "--verify-every=0s", &listen]);
        Process::spawn(command, Path::new(&self.path("archiver.log"))).unwrap()
    }

    /// Waits until a restore from the archive has this number of keys.
    async fn archived(&self, keys: usize, flags: &[&str]) {
        let flags = [&["--file=unused", "--dry-run"], flags].concat();
        let has_keys = |printed: String| printed.contains(&format!(" {keys} keys"));
        let what = format!("the archive has {keys} keys");
        wait_until(&what, async || self.restore(&self.path("archive"), &flags).is_ok_and(has_keys)).await;
    }

    fn timelines(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.path("archive")).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    async fn wait_refuses(&self, value: u8) {
        let line = format!("\narchive_refuses_journal {value}\n");
        let metrics = async || get(self.archiver_metrics(), "/metrics", TIMEOUT).await;
        wait_until(&line, async || metrics().await.is_ok_and(|page| page.body.contains(&line))).await;
    }
}

/// Waits until linearizable reads find the keys `present`, and not the keys `absent`.
async fn serves(adapter: &Adapter, present: &[&str], absent: &[&str]) {
    for (key, expected) in present.iter().map(|key| (key, true)).chain(absent.iter().map(|key| (key, false))) {
        let what = format!("{} has {key}: {expected}", adapter.name());
        wait_until(&what, async || Client::of(adapter).get(key).await.is_ok_and(|it| it.is_some() == expected)).await;
    }
}

fn url(adapter: &Adapter) -> String {
    format!("http://{}", adapter.endpoint())
}

fn command(args: &[&str]) -> Command {
    let mut command = Command::new(sibling_program("etcd-adapter").unwrap());
    command.args(args);
    command
}

/// Runs a command to its end. Returns its output, as `Err` if it failed.
fn run(mut command: Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() { Ok(text) } else { Err(text) }
}
