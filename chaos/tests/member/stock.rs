//! Our program on the directories of an etcd cluster, before the switch: stock etcd runs as its
//! child.

use std::sync::Arc;

use journal_client::tls::TlsIdentity;
use journal_client::{Connector, TcpConnector, TlsFiles};
use local_cluster::Deployment;
use local_cluster::members::{Engine, Program, stock};
use proto::etcd::MemberAddRequest;
use proto::etcd::cluster_client::ClusterClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// With kubeadm's TLS. One member is changed back, as a roll-back of the manifest would do.
#[tokio::test]
async fn a_rolling_change_keeps_the_cluster_on_etcd() {
    let Some(stock) = stock("3.6") else { return };
    let members = Deployment::drop_in(3)
        .stock(stock)
        .tls()
        .start_as(Program::Stock)
        .await
        .unwrap();
    let writer = members.record();
    members.replace_all(Program::Ours).await.unwrap();
    members.wait_engine(Engine::Etcd).await.unwrap();
    let explains = async || {
        members[1]
            .page("/readyz?verbose")
            .await
            .unwrap()
            .body
            .contains("[+]switch ")
    };
    members[1]
        .wait_until("saying what it waits for", explains)
        .await
        .unwrap();
    assert_eq!(members[1].page("/readyz").await.unwrap().body, "ok\n");
    assert!(
        members[1]
            .page("/metrics")
            .await
            .unwrap()
            .body
            .contains("etcd_server_has_leader 1")
    );
    members[0].replace(Program::Stock).await.unwrap();
    writer.check(&members).await.unwrap();
}

#[tokio::test]
async fn a_cleaner_of_temporary_files_locks_no_client_out() {
    let Some(stock) = stock("3.7") else { return };
    let setup = Deployment::drop_in(1).stock(stock);
    let members = setup.start_as(Program::Stock).await.unwrap();
    let member = &members[0];
    let temporary = members.path("tmp");
    std::fs::create_dir(&temporary).unwrap();
    member.set_variable("TMPDIR", &temporary);
    member.replace(Program::Ours).await.unwrap();
    member.client().put("before", "value").await.unwrap();
    std::fs::remove_dir_all(&temporary).unwrap();
    member.client().put("after", "value").await.unwrap();
    member.wait_ready().await.unwrap();
}

#[tokio::test]
async fn stock_etcd_and_its_supervisor_end_together() {
    let Some(stock) = stock("3.5") else { return };
    let members = Deployment::drop_in(1)
        .stock(stock)
        .start_as(Program::Stock)
        .await
        .unwrap();
    let member = &members[0];
    let writer = members.record();
    // etcd runs in another directory than its supervisor.
    member.set_flag("data-dir", "data");
    member.replace(Program::Ours).await.unwrap();
    writer.wait_for_write(member).await.unwrap();
    member.kill_child("stock").unwrap();
    assert!(!member.wait_end().await.unwrap().success());

    member.replace(Program::Ours).await.unwrap();
    writer.wait_for_write(member).await.unwrap();
    assert!(member.kill_supervisor(), "a child outlives the supervisor");
    member.replace(Program::Ours).await.unwrap();
    writer.check(&members).await.unwrap();
    assert!(member.stop().await.unwrap().unwrap().success());
}

/// etcd's private socket checks nothing, so the supervisor must keep strangers from speaking Raft.
#[tokio::test]
async fn only_peers_reach_the_peer_pages_of_stock_etcd() {
    let Some(stock) = stock("3.7") else { return };
    let members = Deployment::drop_in(1)
        .stock(stock)
        .tls()
        .start_as(Program::Stock)
        .await
        .unwrap();
    members[0].set_flag("peer-cert-allowed-cn", "m0");
    members[0].replace(Program::Ours).await.unwrap();
    let address = members[0].peer_endpoint();
    let is_answered = async |name: Option<&str>| -> std::io::Result<bool> {
        let mut connection = TcpConnector::new(None, false)
            .unwrap()
            .connect(&address.to_string())
            .await?;
        if let Some(name) = name {
            let files = local_cluster::certificate_files(&members.dir().join("tls"), name);
            let identity = Some(TlsIdentity {
                cert: files.cert,
                key: files.key,
            })
            .filter(|files| files.cert.exists());
            let tls = TlsFiles {
                ca: files.ca,
                identity,
                server_name: None,
            };
            let mut config = tls
                .client_config(journal_client::tls::CertificateRole::Node)
                .unwrap();
            // As etcd's Raft transport does.
            config.alpn_protocols.clear();
            let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
            connection = Box::new(connector.connect(address.ip().into(), connection).await?);
        }
        connection
            .write_all(b"GET /members HTTP/1.0\r\n\r\n")
            .await?;
        let mut answer = Vec::new();
        let _ = connection.read_to_end(&mut answer).await;
        Ok(String::from_utf8_lossy(&answer).contains("peerURLs"))
    };
    assert!(is_answered(Some("m0")).await.unwrap());
    for stranger in [None, Some("without a certificate"), Some("operator")] {
        assert!(
            !is_answered(stranger).await.unwrap_or(false),
            "{stranger:?}"
        );
    }
}

/// Cluster API replaces machines instead of images. The new member also starts while its cluster is
/// down.
#[tokio::test]
async fn an_empty_member_joins_an_etcd_cluster_as_etcd() {
    let Some(stock) = stock("3.6") else { return };
    let mut members = Deployment::drop_in(1)
        .stock(stock)
        .tls()
        .start_as(Program::Stock)
        .await
        .unwrap();
    let new = members.add().unwrap();
    let request = MemberAddRequest {
        peer_ur_ls: vec![new.peer_url()],
        is_learner: true,
    };
    ClusterClient::new(members[0].channel())
        .member_add(request)
        .await
        .unwrap();
    let writer = members.record();
    writer.wait_for_write(&members[0]).await.unwrap();
    members[0].stop().await.unwrap();

    new.start_as(Program::Ours).unwrap();
    new.wait_until("alive", async || {
        new.page("/livez")
            .await
            .is_ok_and(|page| page.status == 200)
    })
    .await
    .unwrap();
    assert_eq!(new.page("/readyz").await.unwrap().status, 503);
    members[0].replace(Program::Stock).await.unwrap();
    let is_learner = async || {
        new.page("/metrics")
            .await
            .is_ok_and(|page| page.body.contains("etcd_server_is_learner 1"))
    };
    new.wait_until("a learner of etcd", is_learner)
        .await
        .unwrap();
    assert!(new.data_dir().join("member/snap").is_dir());
    writer.check(&members[..1]).await.unwrap();
}
