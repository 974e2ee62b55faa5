//! A program with an adapter's certificate takes the port of a node that is down, on a machine that
//! the two share.

use std::process::Command;
use std::sync::Arc;

use journal_client::tls::{ServerTlsFiles, ServerTlsOptions, TlsIdentity};
use local_cluster::{Cluster, Node, Options, PATIENCE, eventually, run, sibling_program};
use tokio::net::TcpListener;

#[tokio::test]
async fn an_adapters_certificate_neither_answers_nor_votes_for_a_node() {
    let cluster = Cluster::prepare(Options::default()).await.unwrap();
    let journal = |arguments: &str| {
        let mut command = Command::new(sibling_program("journal").unwrap());
        for (name, file) in [("CA", "ca.crt"), ("CERT", "tls.crt"), ("KEY", "tls.key")] {
            command.env(format!("JOURNAL_{name}_FILE"), format!("pki/admin/{file}"));
        }
        command
            .env("JOURNAL_ENDPOINTS", cluster.endpoints()[..2].join(","))
            .env("JOURNAL_TIMEOUT", "60s");
        run(command
            .current_dir(cluster.dir())
            .args(arguments.split(' ')))
    };
    journal("certificates pki --node n1=127.0.0.1 --node n2=127.0.0.1 --node n3=127.0.0.1 --adapter a=127.0.0.1")
        .unwrap();
    let file = |holder: &str, name: &str| cluster.dir().join("pki").join(holder).join(name);
    let start = |node: &Node, holder: &str, peers: &str| {
        let files = [("ca", "ca.crt"), ("cert", "tls.crt"), ("key", "tls.key")];
        let files =
            files.map(|(flag, name)| format!("--{flag}-file={}", file(holder, name).display()));
        node.set_flags(
            files
                .into_iter()
                .chain([format!("--tls-peer-names={peers}")]),
        );
        node.start().unwrap();
    };
    cluster
        .nodes()
        .iter()
        .for_each(|node| start(node, &format!("node-{}", node.name()), "journal:node:*"));
    cluster.wait_ready().await.unwrap();
    journal("create audit").unwrap();
    let third = cluster.node(2);
    third.kill9();

    // The false node. One answer to a probe could make the others retire, so it must not get a
    // request.
    let identity = TlsIdentity {
        cert: file("adapter-a", "tls.crt"),
        key: file("adapter-a", "tls.key"),
    };
    let tls = ServerTlsFiles {
        identity,
        clients: None,
        options: ServerTlsOptions::default(),
    };
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls.server_config(&[b"h2"]).unwrap()));
    let listener = TcpListener::bind(third.endpoint()).await.unwrap();
    for _ in 0..5 {
        let (stream, _) = tokio::time::timeout(PATIENCE, listener.accept())
            .await
            .unwrap()
            .unwrap();
        assert!(
            acceptor.accept(stream).await.is_err(),
            "a node has taken an adapter for a node"
        );
    }
    drop(listener);
    // A child that another test is just starting keeps the listener until its `exec`.
    let is_closed = async || local_cluster::is_free(third.endpoint().port());
    eventually("the port is free", is_closed).await.unwrap();

    // The false voter: a real node, which the leader would send every entry to.
    start(third, "adapter-a", "journal:*");
    journal("append audit not-for-adapters").unwrap();
    let has = |text: &str, path| {
        Command::new("grep")
            .args(["-rq", text])
            .arg(path)
            .status()
            .unwrap()
            .success()
    };
    let is_refused = async || {
        assert!(
            !has("not-for-adapters", third.dir()),
            "the false voter has received the entry"
        );
        let refusal = "TLS connection refused: received fatal alert";
        third.log_text().contains(refusal)
    };
    eventually("the nodes refuse the false voter", is_refused)
        .await
        .unwrap();
    let why = "`journal:adapter:a` is refused, because the other end must be a node";
    let says_why = async || {
        journal("status")
            .unwrap_or_else(|printed| printed)
            .contains(why)
    };
    eventually("the tool refuses it, too", says_why)
        .await
        .unwrap();
    assert!(
        !has("not-for-adapters", third.dir()) && has("not-for-adapters", cluster.node(0).dir())
    );
}
