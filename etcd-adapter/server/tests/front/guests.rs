//! Clients that have come from another machine by the shared name are sent home.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use etcd_server::adapter::Adapter;
use etcd_server::config::Config;
use etcd_server::front::guests::SHARED_NAME;
use etcd_server::front::self_signed;
use journal_client::{MemoryJournal, TrimPolicy};
use local_cluster::PATIENCE;
use openssl::ssl::{Ssl, SslContext, SslMethod, SslStream};
use tokio::net::TcpSocket;

use crate::world::calm;

/// Completes a handshake for this name, from this address.
async fn connect(server: SocketAddr, from: &str, name: &str) -> SslStream<TcpStream> {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(format!("{from}:0").parse().unwrap()).unwrap();
    let stream = socket.connect(server).await.unwrap().into_std().unwrap();
    stream.set_nonblocking(false).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let context = SslContext::builder(SslMethod::tls_client()).unwrap();
    let mut client = Ssl::new(&context.build()).unwrap();
    client.set_hostname(name).unwrap();
    client.connect(stream).unwrap()
}

/// Asks for a page. Returns whether the connection has answered.
fn is_served(client: &mut SslStream<TcpStream>) -> bool {
    let sent = client.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n");
    sent.is_ok() && client.read(&mut [0; 4096]).is_ok_and(|bytes| bytes > 0)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_guest_of_the_shared_name_is_sent_home() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config {
        guests_stay: Duration::from_millis(300),
        ..calm([
            "etcd-adapter",
            "--journal-endpoints=127.0.0.1:1",
            &format!("--data-dir={}", dir.path().display()),
            "--listen-client-urls=https://127.0.0.1:0",
            "--advertise-client-urls=https://127.0.0.1:0",
            "--auto-tls",
        ])
    };
    self_signed::ensure(&config).unwrap();
    let journal = Arc::new(MemoryJournal::new("guests"));
    journal.set_policy(TrimPolicy::Checkpointed);
    let adapter = Adapter::start_on(config, Some(journal)).await.unwrap();
    let server = adapter.addresses[0].parse().unwrap();
    let mut local = connect(server, "127.0.0.1", SHARED_NAME).await;
    let mut remote = connect(server, "127.0.0.2", "cp1.example.org").await;
    assert!(is_served(&mut local) && is_served(&mut remote));
    let mut guest = connect(server, "127.0.0.2", SHARED_NAME).await;
    let has_left = async || !is_served(&mut guest);
    local_cluster::eventually("the guest is sent home", has_left)
        .await
        .unwrap();
    assert!(is_served(&mut local) && is_served(&mut remote));
}
