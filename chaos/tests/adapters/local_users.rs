//! What root's commands take from a local user, who can bind any free port, and lock any readable
//! file.
//!
//! The tests have several threads, because a proxy must go on while a command runs.

use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{chown, fchown};
use std::process::Command;

use local_cluster::proxy::Proxy;
use local_cluster::{Deployment, eventually, repository, run, sibling_program, skipped};

const NOBODY: u32 = 65534;

/// A port of the user `nobody`, which answers as the first adapter's metrics port does.
async fn false_port(deployment: &Deployment) -> Option<Proxy> {
    let port = Proxy::start_as(Some(NOBODY), deployment[0].metrics_endpoint()).await;
    let why = |error| {
        skipped(&format!(
            "only root can give a port to another user: {error}"
        ))
    };
    port.map_err(why).ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_take_no_nodes_from_another_users_port() {
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let Some(port) = false_port(&deployment).await else {
        return;
    };
    let data_dir = tempfile::tempdir().unwrap();
    std::fs::write(data_dir.path().join("file"), "").unwrap();
    let history = || {
        let mut command = deployment.tool("etcd-adapter", &["history", "greeting"]);
        command
            .env(
                "ETCD_LISTEN_METRICS_URLS",
                format!("http://{}", port.address()),
            )
            .env("ETCD_DATA_DIR", data_dir.path())
            .env_remove("JOURNAL_ENDPOINTS");
        run(&mut command)
    };
    let printed = history().unwrap_err();
    assert!(printed.contains("belongs to the user 65534"), "{printed}");

    // A server need not run as root.
    chown(data_dir.path(), Some(NOBODY), None).unwrap();
    let is_believed = async || history().map(drop);
    eventually("the page is believed", is_believed)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_roll_out_ignores_another_users_port_and_lock() {
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let adapter = &deployment[0];
    let Some(port) = false_port(&deployment).await else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    for name in ["old", "new"] {
        std::fs::write(dir.path().join(name), name).unwrap();
    }
    // Each run ends before it changes anything, because it lacks the flags of a rehearsal.
    let roll_out = |canary: SocketAddr| {
        let canary = format!("http://{canary}");
        let mut command = Command::new(repository().join("etcd-adapter/deploy/roll-out"));
        command
            .current_dir(dir.path())
            .args(["--new", "new", "--installed", "old", "--with"])
            .arg(sibling_program("etcd-adapter").unwrap())
            .args(["--canary", &canary, "--baseline", &canary])
            .args(["--client", &adapter.client_url()]);
        run(&mut command).unwrap_err()
    };
    let printed = roll_out(port.address());
    assert!(printed.contains("a port of the user 65534"), "{printed}");

    // The same port at another address gets no request.
    let beside = TcpListener::bind(("127.0.0.2", adapter.metrics_endpoint().port())).unwrap();
    fchown(&beside, Some(NOBODY), None).unwrap();
    let lock = File::open(dir.path()).unwrap();
    lock.lock().unwrap();
    let begins = async || {
        let printed = roll_out(adapter.metrics_endpoint());
        assert!(!printed.contains("another roll-out"), "{printed}");
        let has_begun = printed.contains("the flags of its rehearsal");
        has_begun.then_some(()).ok_or(printed)
    };
    eventually("the roll-out begins", begins).await.unwrap();
}
