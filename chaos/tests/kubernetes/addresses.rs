//! Access to an adapter through a Unix socket and through TLS.

use local_cluster::kubernetes::{Intervals, Storage};
use local_cluster::{certificate_files, issue};

use crate::support::{Stack, adapters, plane};

/// The names in the certificates.
const ADAPTER: &str = "adapter";
const CALLER: &str = "operator";

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn api_servers_use_unix_sockets_and_tls() {
    let stack = Stack {
        plane: plane(),
        deployment: adapters(1).prepare().await.unwrap(),
    };
    let deployment = &stack.deployment;
    let tls = stack.deployment.dir().join("tls");
    issue(&tls, &[ADAPTER]).unwrap();
    let serving = certificate_files(&tls, ADAPTER);
    let socket = format!("unix://{}", deployment.path("etcd.sock"));
    let https = format!("https://{}", deployment.free_address());
    deployment[0].set_flags([
        format!("--listen-client-http-urls={socket},{https}"),
        format!("--cert-file={}", serving.cert.display()),
        format!("--key-file={}", serving.key.display()),
        format!("--trusted-ca-file={}", serving.ca.display()),
        "--client-cert-auth".into(),
    ]);
    deployment.start().await.unwrap();
    let by_socket = Storage {
        endpoints: vec![socket],
        certificate_files: None,
    };
    let by_tls = Storage {
        endpoints: vec![https],
        certificate_files: Some(certificate_files(&tls, CALLER)),
    };

    let first = stack
        .plane
        .api_server(0, &by_socket, &Intervals::default())
        .unwrap();
    println!(
        "by a unix socket: ready after {:.2} s",
        stack.plane.ready(&first).await.unwrap().as_secs_f64()
    );
    let second = stack
        .plane
        .api_server(1, &by_tls, &Intervals::default())
        .unwrap();
    println!(
        "by TLS: ready after {:.2} s",
        stack.plane.ready(&second).await.unwrap().as_secs_f64()
    );
    // The load writes through both servers, and checks that each server shows the writes of the
    // other.
    stack
        .drive(&[&first, &second], "load", &["--for=10s"])
        .await;
    stack.drive(&[&first, &second], "caches", &[]).await;
    stack.stop(vec![first, second]).await;
}
