//! The ports that ask for no certificate, and the URLs that a command has not been given by its
//! operator.

use std::net::{Ipv4Addr, SocketAddr};

use local_cluster::{Cluster, Deployment, PATIENCE, get};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::support::one_node;

/// Sends a request from this address, and returns the connection and the status line of the answer.
async fn ask(
    from: Ipv4Addr,
    to: SocketAddr,
    request: &str,
) -> std::io::Result<(TcpStream, String)> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    let mut stream = socket.connect(to).await?;
    let mut status = [0; 12];
    stream.write_all(request.as_bytes()).await?;
    stream.read_exact(&mut status).await?;
    Ok((stream, String::from_utf8_lossy(&status).into_owned()))
}

#[tokio::test]
async fn a_node_answers_no_call_that_a_browser_could_send() {
    let cluster = Cluster::start(one_node()).await.unwrap();
    let call = "POST /journal.v1.Cluster/Status HTTP/1.1\r\nHost: evil.example\r\nContent-Type: application/grpc\r\n\
        Content-Length: 5\r\n\r\n\0\0\0\0\0";
    assert_eq!(
        ask(Ipv4Addr::LOCALHOST, cluster.node(0).endpoint(), call)
            .await
            .unwrap()
            .1,
        "HTTP/1.1 405"
    );
}

#[tokio::test]
async fn a_foreign_host_name_gets_probes_but_no_status() {
    let deployment = Deployment::standalone(1)
        .nodes(one_node())
        .start()
        .await
        .unwrap();
    let node = deployment.cluster().node(0);
    for port in [
        deployment[0].metrics_endpoint(),
        node.metrics_endpoint(),
        node.endpoint(),
    ] {
        for (host, path, expected) in [
            ("evil.example", "/status.json", "HTTP/1.1 421"),
            ("evil.example", "/livez", "HTTP/1.1 200"),
            ("localhost:8080", "/", "HTTP/1.1 200"),
        ] {
            let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n");
            let (_, status) = ask(Ipv4Addr::LOCALHOST, port, &request).await.unwrap();
            assert_eq!(status, expected, "{path} as {host} at {port}");
        }
    }
}

/// Discards what has arrived, and does not wait for more.
fn is_closed_by_server(stream: &TcpStream) -> bool {
    loop {
        match stream.try_read(&mut [0; 1024]) {
            Ok(0) => return true,
            Ok(_) => {}
            Err(error) => return error.kind() != std::io::ErrorKind::WouldBlock,
        }
    }
}

/// Each connection is a probe itself, and then stays open. The node gets more than its main port
/// would admit.
#[tokio::test]
async fn idle_connections_keep_no_probe_out() {
    let deployment = Deployment::standalone(1)
        .nodes(one_node())
        .start()
        .await
        .unwrap();
    let adapter = &deployment[0];
    let node = deployment.cluster().node(0);
    let _archiver = deployment.archiver(&[]).unwrap();
    let archiver = deployment.archiver_metrics();
    adapter
        .wait_until("archived", async || {
            get(archiver, "/metrics", PATIENCE).await.is_ok()
        })
        .await
        .unwrap();
    for (port, count) in [(node.metrics_endpoint(), 1100), (archiver, 100)] {
        let probe = async |number: u32| {
            let request = "GET /livez HTTP/1.1\r\nHost: x\r\n\r\n";
            let asked = ask(Ipv4Addr::new(127, 0, 0, 2), port, request).await;
            let (stream, _) = asked.unwrap_or_else(|error| panic!("probe {number}: {error}"));
            stream
        };
        let mut oldest = probe(0).await;
        let mut held = Vec::new();
        for number in 1..count {
            held.push(probe(number).await);
            // This process may have only 1,024 open files, for all its tests.
            held.retain(|stream| !is_closed_by_server(stream));
        }
        let closed = tokio::time::timeout(PATIENCE, oldest.read_to_end(&mut Vec::new())).await;
        assert!(closed.is_ok(), "{port} keeps every connection");
    }
}

#[tokio::test]
async fn with_a_ca_an_advertised_url_gets_no_plain_text() {
    let deployment = Deployment::standalone(2)
        .nodes(one_node())
        .tls()
        .prepare()
        .await
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    deployment[1].set_flag(
        "advertise-client-urls",
        &format!("http://{}", listener.local_addr().unwrap()),
    );
    deployment.start().await.unwrap();
    let mut command = deployment.tool(
        "etcd-adapter",
        &[
            "partitions",
            "tier",
            "small",
            "--endpoints",
            &deployment[0].client_url(),
        ],
    );
    let files = deployment[0].client_certificate().unwrap();
    command
        .arg("--cacert")
        .arg(files.ca)
        .arg("--cert")
        .arg(files.cert)
        .arg("--key")
        .arg(files.key);
    let _tool = deployment.spawn(command).unwrap();
    let (mut stream, _) = tokio::time::timeout(PATIENCE, listener.accept())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        stream.read_u8().await.unwrap(),
        etcd_server::front::connection::TLS_FIRST_BYTE
    );
}
