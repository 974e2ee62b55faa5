//! What root's commands take from a local user, who can bind any free port.
//!
//! The tests have several threads, because a proxy must go on while a command runs.

use std::os::unix::fs::chown;

use local_cluster::proxy::Proxy;
use local_cluster::{Deployment, eventually, run, skipped};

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
