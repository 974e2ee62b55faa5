//! Clients that use a member in other ways than etcd's Go client does.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use journal_client::TlsFiles;
use journal_client::tls::CertificateRole;
use local_cluster::{Client, Deployment, PATIENCE};
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::ClientConnection;
use tonic::{Status, Streaming};

async fn with_budget(bytes: &str) -> Deployment {
    let setup = Deployment::drop_in(1).variable("ETCD_MAX_CLIENT_MEMORY_BYTES", bytes);
    setup.start().await.unwrap()
}

/// Creates a watch on a stream of its own, as jetcd does.
async fn watch(client: &Client, key: String) -> Result<Streaming<WatchResponse>, Status> {
    let create = WatchCreateRequest {
        key: key.into(),
        ..Default::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut watches = WatchClient::new(client.channel.clone());
    let mut responses = watches.watch(requests).await?.into_inner();
    let created = responses.message().await?.unwrap();
    assert!(!created.canceled, "{created:?}");
    Ok(responses)
}

/// The budget is that of a container of 1 GiB.
#[tokio::test]
async fn one_connection_holds_ten_thousand_watches_and_writes() {
    let members = with_budget("256MiB").await;
    let mut client = members.client(0);
    let watches = stream::iter(0..10_000).map(|number| watch(&client, format!("key/{number}")));
    let mut watches: Vec<_> = watches.buffered(100).try_collect().await.unwrap();
    for (number, bytes) in [(0, 10), (9_999, 1 << 20)] {
        let key = format!("key/{number}");
        let put = timeout(PATIENCE, client.put(&key, vec![7; bytes])).await;
        put.expect("the put hangs").unwrap();
        let response = watches[number].message().await.unwrap().unwrap();
        assert_eq!(response.events.len(), 1);
    }
}

#[tokio::test]
async fn a_refused_stream_is_logged_once_and_stops_no_other_call() {
    const REMEDY: &str = "raise ETCD_MAX_CLIENT_MEMORY_BYTES";
    let members = with_budget("16MiB").await;
    let mut client = members.client(0);
    let mut open = Vec::new();
    while let Ok(responses) = watch(&client, "quiet".into()).await {
        open.push(responses);
        assert!(open.len() < 1000, "the streams have no limit");
    }
    let refusal = watch(&client, "quiet".into()).await.unwrap_err();
    assert!(refusal.message().contains("not enough memory"), "{refusal}");
    client.put("key", "value").await.unwrap();
    watch(&members.client(0), "quiet".into()).await.unwrap();
    members[0].stop().await.unwrap();
    assert_eq!(members[0].log_text().matches(REMEDY).count(), 1);
}

/// Node.js sends such a name. rustls does not, so the test edits its first message.
#[tokio::test]
async fn an_ip_address_as_the_servers_name_is_not_logged() {
    const HANDSHAKE_RECORD: u8 = 22;
    let members = Deployment::drop_in(1).tls().start().await.unwrap();
    let member = &members[0];
    let tls = TlsFiles {
        ca: member.client_certificate().unwrap().ca,
        identity: None,
        server_name: None,
    };
    let config = Arc::new(tls.client_config(CertificateRole::Adapter).unwrap());
    let mut client = ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap();
    let mut hello = Vec::new();
    client.write_tls(&mut hello).unwrap();
    let at = memchr::memmem::find(&hello, b"localhost").unwrap();
    hello[at..][..9].copy_from_slice(b"127.0.0.1");

    let mut socket = TcpStream::connect(member.endpoint()).await.unwrap();
    socket.write_all(&hello).await.unwrap();
    assert_eq!(socket.read_u8().await.unwrap(), HANDSHAKE_RECORD);
    drop(socket);
    member.stop().await.unwrap();
    assert!(!member.log_text().contains("SNI "), "{}", member.log_end());
}
