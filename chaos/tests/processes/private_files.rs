//! Other local users cannot read an adapter's data, and a port without a certificate shows no key.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use local_cluster::{Deployment, PATIENCE, get};

use crate::support::one_node;

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

/// The path, and all paths below it.
fn tree(path: PathBuf) -> Vec<PathBuf> {
    let below = std::fs::read_dir(&path)
        .into_iter()
        .flatten()
        .flat_map(|entry| tree(entry.unwrap().path()));
    below.chain([path.clone()]).collect()
}

#[tokio::test]
async fn files_are_private_and_sockets_keep_the_usual_mode() {
    let setup = Deployment::standalone(1).nodes(one_node());
    let deployment = setup.prepare().await.unwrap();
    let adapter = &deployment[0];
    let socket = deployment.dir().join("metrics");
    let usual_mode = |name: &str| {
        let usual = deployment.dir().join(name);
        let _listener = UnixListener::bind(&usual).unwrap();
        mode(&usual)
    };
    let urls = format!(
        "http://{},unix://{}",
        adapter.metrics_endpoint(),
        socket.display()
    );
    adapter.set_flag("listen-metrics-urls", &urls);
    // The first test that opens an archive changes the umask of this process, perhaps right now.
    let before = usual_mode("before");
    deployment.start().await.unwrap();
    let usual = [before, usual_mode("after")];
    assert!(usual.contains(&mode(&socket)), "{usual:?}");

    deployment.client(0).put("secret", "value").await.unwrap();
    adapter.stop().await.unwrap();
    let paths = tree(adapter.data_dir());
    assert!(
        paths
            .iter()
            .any(|path| path.extension().is_some_and(|it| it == "sst")),
        "{paths:?}"
    );
    let open: Vec<_> = paths
        .iter()
        .filter(|path| mode(path) & 0o077 != 0)
        .collect();
    assert!(open.is_empty(), "{open:?}");
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn metrics_ports_name_no_key() {
    let deployment = Deployment::standalone(1)
        .nodes(one_node())
        .start()
        .await
        .unwrap();
    let adapter = &deployment[0];
    let node = deployment.cluster().node(0);
    deployment
        .client(0)
        .put("/payroll/key", "value")
        .await
        .unwrap();
    assert!(
        get(adapter.endpoint(), "/adapter/usage", PATIENCE)
            .await
            .unwrap()
            .body
            .contains("payroll")
    );
    for page in [
        adapter.page("/metrics").await,
        node.page("/metrics").await,
        node.page("/status.json").await,
    ] {
        assert!(page.is_ok_and(|page| page.status == 200 && !page.body.contains("payroll")));
    }
    for path in [
        "/adapter/usage",
        "/adapter/capacity",
        "/adapter/hash",
        "/debug/vars",
    ] {
        assert_eq!(adapter.page(path).await.unwrap().status, 404, "{path}");
    }
}
