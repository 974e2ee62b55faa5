//! Access to an adapter through a Unix socket and through TLS.

use std::path::{Path, PathBuf};

use local_cluster::kubernetes::{Intervals, Storage};
use local_cluster::{CertificateFiles, certificate_files, issue};

use crate::support::Stack;

/// The names in the certificates.
const ADAPTER: &str = "adapter";
const CALLER: &str = "operator";

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn api_servers_use_unix_sockets_and_tls() {
    let stack = Stack::start_with(1, |home, free_port| {
        let tls = home.join("tls");
        issue(&tls, &[ADAPTER]).unwrap();
        let serving = certificate_files(&tls, ADAPTER);
        vec![
            format!("--listen-client-http-urls=unix://{},https://127.0.0.1:{free_port}", socket(home).display()),
            format!("--cert-file={}", serving.cert.display()),
            format!("--key-file={}", serving.key.display()),
            format!("--trusted-ca-file={}", serving.ca.display()),
            "--client-cert-auth".into(),
        ]
    })
    .await;
    let home = stack.home(0);
    let by_socket = Storage { endpoints: vec![format!("unix://{}", socket(&home).display())], certificate_files: None };
    let caller: CertificateFiles = certificate_files(&home.join("tls"), CALLER);
    let by_tls = Storage {
        endpoints: vec![format!("https://127.0.0.1:{}", stack.free_port(0))],
        certificate_files: Some(caller),
    };

    let first = stack.plane.api_server(0, &by_socket, &Intervals::default()).unwrap();
    println!("by a unix socket: ready after {:.2} s", stack.plane.ready(&first).await.unwrap().as_secs_f64());
    let second = stack.plane.api_server(1, &by_tls, &Intervals::default()).unwrap();
    println!("by TLS: ready after {:.2} s", stack.plane.ready(&second).await.unwrap().as_secs_f64());
    // The load writes through both servers, and checks that each server shows the writes of the other.
    stack.drive(&[&first, &second], "load", &["--for=10s"]).await;
    stack.drive(&[&first, &second], "caches", &[]).await;
    stack.stop(vec![first, second]).await;
}

fn socket(home: &Path) -> PathBuf {
    home.join("etcd.sock")
}
