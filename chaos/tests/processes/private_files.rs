//! Other local users cannot read an adapter's data.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use local_cluster::Options;

use crate::support::Deployment;

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

/// The path, and all paths below it.
fn tree(path: PathBuf) -> Vec<PathBuf> {
    let below = std::fs::read_dir(&path).into_iter().flatten().flat_map(|entry| tree(entry.unwrap().path()));
    below.chain([path.clone()]).collect()
}

#[tokio::test]
async fn files_are_private_and_sockets_keep_the_usual_mode() {
    let dir = tempfile::tempdir().unwrap();
    let (socket, usual) = (dir.path().join("metrics"), dir.path().join("usual"));
    let deployment = Deployment::on_each(Options { nodes: Some(1), ..Options::default() }, 1, |_, _, port| {
        vec![format!("--listen-metrics-urls=http://127.0.0.1:{},unix://{}", port + 2, socket.display())]
    })
    .await;
    let _usual = UnixListener::bind(&usual).unwrap();
    assert_eq!(mode(&socket), mode(&usual));

    deployment.client(0).put("secret", "value").await.unwrap();
    let adapter = &deployment.adapters[0];
    adapter.stop(crate::support::TIMEOUT).await;
    let paths = tree(adapter.dir());
    assert!(paths.iter().any(|path| path.extension().is_some_and(|it| it == "sst")), "{paths:?}");
    let open: Vec<_> = paths.iter().filter(|path| mode(path) & 0o077 != 0).collect();
    assert!(open.is_empty(), "{open:?}");
    deployment.stop().await;
}
