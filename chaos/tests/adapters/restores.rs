//! Restores that are killed, repeated, or made after a quorum loss, and the archiver that
//! follows them.

use std::net::TcpListener;
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::task::Poll;

use etcd_recovery::metrics::now_ms;
use etcd_recovery::restore::{env, restore};
use etcd_recovery::transfer::DestinationJournal;
use futures::{StreamExt, stream};
use journal_client::{JournalFillingKind, ReadJournal};
use journal_server::view::format::plural;
use local_cluster::{Deployment, Options, Process, Running, eventually, run, sibling_program};
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{WatchCreateRequest, WatchRequest};

use crate::support::{lose_disks, put, read_source, serves, wait_archiver_metric};

const LOSS: &str = "Not restored: 1 write beyond the source";

/// The API server uses another adapter than the one that the command is given.
#[tokio::test]
async fn a_replacement_needs_yes_and_stopped_api_servers() {
    let mut deployment = start().await;
    let other = deployment.add().unwrap();
    let adapter = &deployment[0];
    other.restart().await.unwrap();
    put(&other, "kept").await;
    let snapshot = deployment.path("snapshot.db");
    run_restore(&deployment, &other.client_url(), &["--file", &snapshot]).unwrap();
    put(adapter, "undone").await;

    let endpoint = format!("--endpoint={}", adapter.client_url());
    let plan = run_restore(&deployment, &snapshot, &["--replace", &endpoint]).unwrap_err();
    assert!(plan.contains(LOSS) && plan.contains("with --yes"), "{plan}");

    let create = RequestUnion::CreateRequest(WatchCreateRequest {
        key: "/registry/namespaces/".into(),
        range_end: "/registry/namespaces0".into(),
        ..Default::default()
    });
    let request = WatchRequest {
        request_union: Some(create),
    };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut api_server = WatchClient::new(other.channel());
    let mut watch = api_server.watch(requests).await.unwrap().into_inner();
    assert!(watch.message().await.unwrap().unwrap().created);
    let replace = || run_restore(&deployment, &snapshot, &["--replace", "--yes", &endpoint]);
    let refused = replace().unwrap_err();
    assert!(refused.contains("stop all API servers"), "{refused}");
    serves(adapter, &["undone"], &[]).await;

    // A restore may be the remedy for an adapter that does not answer.
    other.stop().await.unwrap();
    let printed = replace().unwrap();
    assert!(printed.contains("cannot tell"), "{printed}");
    serves(adapter, &["kept"], &["undone"]).await;
    // The adapter has found its last entry in the closed journal.
    adapter
        .wait_log("the old store is kept: delete it")
        .await
        .unwrap();
}

/// A dropped future sends no further request, like a killed process. Each round lets the restore go
/// further.
#[tokio::test]
async fn a_killed_restore_is_invisible_and_can_be_run_again() {
    let deployment = start().await;
    put(&deployment[0], "kept").await;
    let name = "kubernetes".parse().unwrap();
    let cluster = deployment.cluster();
    let old = Arc::new(cluster.client().unwrap().journal(&name).await.unwrap());
    let before = old.describe().await.unwrap();
    let mut content = restore(old, &before, &env(deployment.dir())).await.unwrap();
    put(&deployment[0], "undone").await;

    let mut polls = 1;
    let mut invisible = 0;
    let lines = loop {
        let destination = DestinationJournal::new(
            cluster.client().unwrap(),
            name.clone(),
            JournalFillingKind::Replacement,
        );
        let mut lines = Vec::new();
        let filling = async {
            let published = destination
                .publish(&mut content, now_ms(), &mut |_, _| ())
                .await?;
            destination
                .report_loss(&content, published.closed.as_ref(), &mut |line| {
                    lines.push(line)
                })
                .await;
            anyhow::Ok(())
        };
        let filled = at_most(polls, filling).await;
        let visible = cluster
            .client()
            .unwrap()
            .journal(&name)
            .await
            .unwrap()
            .describe()
            .await
            .unwrap();
        if visible.identity() == before.identity() {
            invisible += 1;
        } else {
            assert!(
                visible.checkpoints.iter().any(|it| it.registered.is_some()),
                "incomplete after {polls} polls"
            );
        }
        // A request of the previous round may arrive late, and make this round fail.
        if filled.is_some_and(|filled| {
            filled
                .inspect_err(|error| assert!(polls < 10_000, "{error:#}"))
                .is_ok()
        }) {
            break lines;
        }
        polls += 1 + polls / 3;
    };
    assert!(
        invisible >= 4 && lines[0].starts_with("Not restored: "),
        "{invisible} rounds, {lines:?}"
    );
    serves(&deployment[0], &["kept"], &["undone"]).await;
}

/// Runs a future, and drops it instead of polling it more than `polls` times.
async fn at_most<T>(mut polls: u32, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    let limited = std::future::poll_fn(|context| {
        let Some(left) = polls.checked_sub(1) else {
            return Poll::Ready(None);
        };
        polls = left;
        future.as_mut().poll(context).map(Some)
    });
    limited.await
}

#[tokio::test]
async fn the_work_directory_of_a_killed_command_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let logs = tempfile::tempdir().unwrap();
    let work = format!("--work-dir={}", dir.path().display());
    let count = || std::fs::read_dir(dir.path()).unwrap().count();
    // This command waits for an adapter that never answers.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let from = format!("--from=http://{}", silent.local_addr().unwrap());
    let waiting = command(&["restore", &from, "--file=unused", &work]);
    let waiting = Process::spawn(waiting, &logs.path().join("log")).unwrap();
    let _connection = silent.accept().unwrap();
    let other = || {
        run(&mut command(&[
            "restore",
            "--from=http://127.0.0.1:1",
            "--file=unused",
            &work,
        ]))
    };
    assert!(other().unwrap_err().contains("could not be asked"));
    assert_eq!(count(), 1, "the directory of a running command stays");
    drop(waiting);
    assert_eq!(count(), 1);
    other().unwrap_err();
    assert_eq!(count(), 0);
}

/// The adapter is killed before it flushes its store again.
#[tokio::test]
async fn a_restore_says_that_a_killed_adapters_store_lacks_writes() {
    let deployment = start().await;
    let adapter = &deployment[0];
    let dir = adapter.data_dir().display().to_string();
    put(&deployment[0], "flushed").await;
    adapter.stop().await.unwrap();
    assert!(
        !read_source(&deployment, &dir, &[])
            .unwrap()
            .contains("Not in this source")
    );
    adapter.start().unwrap();
    adapter.wait_ready().await.unwrap();
    put(&deployment[0], "unflushed").await;
    adapter.kill9();
    lose_all_nodes(&deployment).await;

    let warns =
        |printed: String| printed.contains("Not in this source") || printed.contains(" 2 keys");
    eventually("the store is read with a warning", async || {
        read_source(&deployment, &dir, &[]).is_ok_and(warns)
    })
    .await
    .unwrap();
    adapter.start().unwrap();
    let answers = async || read_source(&deployment, &adapter.client_url(), &[]).is_ok_and(warns);
    eventually("the adapter is read with a warning", answers)
        .await
        .unwrap();
}

/// Both restores go onto new nodes, so the two journals have the same lineage, the same id and the
/// same positions.
#[tokio::test]
async fn two_restores_of_one_source_do_not_splice_in_the_archive() {
    let deployment = start().await;
    let _archiver = start_archiver(&deployment);
    let adapter = &deployment[0];
    put(&deployment[0], "kept").await;
    let snapshot = deployment.path("snapshot.db");
    run_restore(&deployment, &adapter.client_url(), &["--file", &snapshot]).unwrap();
    for keys in [&["abandoned"][..], &["second", "third"]] {
        lose_all_nodes(&deployment).await;
        run_restore(&deployment, &snapshot, &["--replace", "--yes"]).unwrap();
        serves(adapter, &["kept"], &["abandoned"]).await;
        for key in keys {
            put(&deployment[0], key).await;
        }
        archived(&deployment, 1 + keys.len(), &[]).await;
    }
    put(&deployment[0], "fourth").await;
    archived(&deployment, 4, &[]).await;
    lose_all_nodes(&deployment).await;
    let printed = run_restore(&deployment, &deployment.archive(), &["--replace", "--yes"]).unwrap();
    assert!(printed.contains(" 4 keys"), "{printed}");
    put(&deployment[0], "after").await;
    serves(
        adapter,
        &["kept", "second", "third", "fourth"],
        &["abandoned"],
    )
    .await;
}

#[tokio::test]
async fn the_archiver_follows_a_replacement_but_not_a_created_journal() {
    let deployment = start().await;
    let archiver = start_archiver(&deployment);
    let adapter = &deployment[0];
    put(&deployment[0], "kept").await;
    archived(&deployment, 1, &[]).await;
    let snapshot = deployment.path("snapshot.db");
    let first = timelines(&deployment).remove(0);
    run_restore(&deployment, &adapter.client_url(), &["--file", &snapshot]).unwrap();

    // The archiver misses both a write and the replacement.
    archiver.stop().await.unwrap();
    put(&deployment[0], "undone").await;
    assert!(
        run_restore(&deployment, &snapshot, &[])
            .unwrap_err()
            .contains("add --replace")
    );
    assert!(
        run_restore(
            &deployment,
            &snapshot,
            &["--replace", "--yes", "--journal=typo"]
        )
        .unwrap_err()
        .contains("--journal kubernetes")
    );
    let node = deployment.cluster().node(0).dir().display().to_string();
    assert!(
        run_restore(&deployment, &node, &["--replace", "--yes"])
            .unwrap_err()
            .contains("etcd-adapter recover")
    );
    let two = format!("{0},{0}", adapter.client_url());
    assert!(
        run_restore(&deployment, &two, &["--replace", "--yes"])
            .unwrap_err()
            .contains("--from takes one source")
    );
    let printed = run_restore(&deployment, &snapshot, &["--replace", "--yes"]).unwrap();
    assert!(printed.contains(LOSS), "{printed}");
    serves(adapter, &["kept"], &["undone"]).await;
    let journals = deployment
        .cluster()
        .client()
        .unwrap()
        .admin()
        .list()
        .await
        .unwrap();
    let closed = journals
        .iter()
        .find(|journal| journal.name.contains(".closed-"))
        .unwrap();
    let printed = read_source(&deployment, &format!("journal:{}", closed.name), &[]).unwrap();
    assert!(printed.contains(" 2 keys"), "{printed}");
    let _archiver = start_archiver(&deployment);
    put(&deployment[0], "second").await;
    put(&deployment[0], "third").await;
    archived(&deployment, 3, &[]).await;
    archived(&deployment, 2, &["--timeline", &first]).await;

    lose_all_nodes(&deployment).await;
    deployment
        .cluster()
        .create_adapters_journal()
        .await
        .unwrap();
    wait_archiver_metric(&deployment, "archive_refuses_journal", |value| value == 1).await;
    assert_eq!(timelines(&deployment).len(), 2);
    run_restore(&deployment, &deployment.archive(), &["--replace", "--yes"]).unwrap();
    wait_archiver_metric(&deployment, "archive_refuses_journal", |value| value == 0).await;
    put(&deployment[0], "fourth").await;
    archived(&deployment, 4, &[]).await;
}

async fn start() -> Deployment {
    let options = Options {
        nodes: Some(1),
        ..Options::default()
    };
    Deployment::standalone(1)
        .nodes(options)
        .start()
        .await
        .unwrap()
}

fn run_restore(deployment: &Deployment, from: &str, flags: &[&str]) -> Result<String, String> {
    run(deployment
        .tool(
            "etcd-adapter",
            &[
                "restore",
                "--from",
                from,
                "--work-dir",
                &deployment.path(""),
            ],
        )
        .args(flags))
}

/// Starts new, empty nodes at the old addresses, and waits until they are ready.
async fn lose_all_nodes(deployment: &Deployment) {
    lose_disks(deployment.cluster().nodes());
    deployment.cluster().wait_ready().await.unwrap();
}

fn start_archiver(deployment: &Deployment) -> Running {
    deployment
        .archiver(&["--every=100ms", "--verify-every=0s"])
        .unwrap()
}

/// Waits until a restore from the archive has this number of keys.
async fn archived(deployment: &Deployment, keys: usize, flags: &[&str]) {
    let has_keys = |printed: String| printed.contains(&format!(" {}", plural(keys, "key")));
    let what = format!("the archive has {keys} keys");
    eventually(&what, async || {
        read_source(deployment, &deployment.archive(), flags).is_ok_and(has_keys)
    })
    .await
    .unwrap();
}

fn timelines(deployment: &Deployment) -> Vec<String> {
    let entries = std::fs::read_dir(deployment.archive()).unwrap();
    entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

fn command(args: &[&str]) -> Command {
    let mut command = Command::new(sibling_program("etcd-adapter").unwrap());
    command.args(args);
    command
}
