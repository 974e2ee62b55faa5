//! New clusters: forming, the peer port, failover, and the service manager.

use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::sync::Arc;

use journal_client::tls::TlsIdentity;
use journal_client::{ClientSettings, Cluster, TcpConnector, TlsFiles};
use local_cluster::members::{Member, Program};
use local_cluster::{CertificateFiles, Deployment, PATIENCE, certificate_files};
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{AlarmRequest, MemberListRequest, StatusRequest};

use crate::operator::{cluster, id_of, list, node_status, wait_for_voters};

#[tokio::test]
async fn three_members_form_and_outlive_the_loss_of_one() {
    for setup in [Deployment::drop_in(3), Deployment::drop_in(3).tls()] {
        let members = setup.start().await.unwrap();
        let writer = members.record();
        wait_for_voters(&members.iter().collect::<Vec<_>>()).await;
        assert!(
            members[0]
                .page("/readyz?verbose")
                .await
                .unwrap()
                .body
                .contains("[+]engine journal\n")
        );

        // The adapter works through the other nodes while its own is down, and the node comes back
        // by itself.
        members[1].kill_child("node").unwrap();
        writer.wait_for_write(&members[1]).await.unwrap();
        members[1]
            .wait_until("running a node", async || {
                node_status(&members[1]).await.is_some()
            })
            .await
            .unwrap();
        members[0].kill9();
        writer.wait_for_write(&members[2]).await.unwrap();

        // kubeadm rewrites the list at an upgrade.
        members[0].set_flag("initial-cluster", &format!("m0={}", members[0].peer_url()));
        members[0].start_as(Program::Ours).unwrap();
        writer.check(&members).await.unwrap();
        assert_eq!(list(&members[0]).await.unwrap().len(), 3);
    }
}

#[tokio::test]
async fn mt_1_another_member_serves_the_clients_but_not_the_status() {
    for setup in [Deployment::drop_in(2), Deployment::drop_in(2).tls()] {
        let members = setup.start().await.unwrap();
        let member = &members[0];
        let writer = members.record();
        writer.wait_for_write(member).await.unwrap();
        let has_standby = async || {
            member
                .page("/metrics")
                .await
                .is_ok_and(|it| it.body.contains("\nadapter_standby_adapters 1"))
        };
        member
            .wait_until("knowing a standby adapter", has_standby)
            .await
            .unwrap();
        // With a damaged record, no new adapter process can start.
        std::fs::write(
            member.data_dir().join("member/adapter/record.json"),
            "damaged",
        )
        .unwrap();
        member.kill_child("child").unwrap();
        member
            .wait_until("forwarding its clients", async || {
                is_forwarded(member).await
            })
            .await
            .unwrap();
        let listed = cluster(member)
            .member_list(MemberListRequest::default())
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            listed.header.unwrap().member_id,
            0,
            "the id of the other member must not be shown"
        );
        // The refusal fails `etcdctl endpoint health`, and shows no member's id.
        let refused = MaintenanceClient::new(member.channel())
            .alarm(AlarmRequest::default())
            .await
            .unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unavailable, "{refused}");
        writer.check(&members).await.unwrap();
    }
}

/// A store keeps four times its largest file free. So a huge sparse file makes the disk count as
/// full.
#[tokio::test]
async fn a_member_that_lacks_space_fails_over_and_raises_no_alarm() {
    let members = Deployment::drop_in(2).start().await.unwrap();
    let member = &members[0];
    let huge = |member: &Member| member.data_dir().join("member/adapter/store/huge");
    let fill = |member: &Member| {
        let file = std::fs::File::create(huge(member)).unwrap();
        file.set_len(8 << 40).unwrap();
    };
    let has_alarm = async || {
        members[1]
            .page("/health")
            .await
            .is_ok_and(|page| page.body.contains("NOSPACE"))
    };
    fill(member);
    member
        .wait_until("forwarding its clients", async || {
            is_forwarded(member).await
        })
        .await
        .unwrap();
    members.record().check(&members).await.unwrap();
    assert!(!has_alarm().await);

    fill(&members[1]);
    member
        .wait_until("showing that no member has space", has_alarm)
        .await
        .unwrap();

    for member in members.iter() {
        std::fs::remove_file(huge(member)).unwrap();
    }
    members.record().check(&members).await.unwrap();
    assert!(!member.log_text().contains("alarm NOSPACE raised"));
}

async fn is_forwarded(member: &Member) -> bool {
    let mut client = MaintenanceClient::new(member.channel());
    client
        .status(StatusRequest {})
        .await
        .is_err_and(|status| status.message().starts_with("failed-over"))
}

/// The first member is killed while it waits for the others, and was given a wrong list.
#[tokio::test]
async fn an_interrupted_first_start_can_be_repeated_and_corrected() {
    let members = Deployment::drop_in(2).prepare().await.unwrap();
    members[0].set_flag("initial-cluster-token", "a mistake");
    members
        .iter()
        .for_each(|member| member.start_as(Program::Ours).unwrap());
    members[0]
        .wait_log("was started with another initial-cluster")
        .await
        .unwrap();
    assert!(members[0].data_dir().join("member/snap").is_file());
    members.iter().for_each(Member::kill9);

    members[0].remove_flag("initial-cluster-token");
    members
        .iter()
        .for_each(|member| member.start_as(Program::Ours).unwrap());
    members.record().check(&members).await.unwrap();
}

#[tokio::test]
async fn a_single_member_survives_a_changed_address() {
    let mut members = Deployment::drop_in(1).tls().start().await.unwrap();
    let member = members[0].clone();
    let writer = members.record();
    writer.wait_for_write(&member).await.unwrap();
    let id = id_of(&member).await;
    let elsewhere = members.add().unwrap().peer_url();
    member.set_flag("listen-peer-urls", &elsewhere);
    member.set_flag("initial-advertise-peer-urls", &elsewhere);
    member.replace(Program::Ours).await.unwrap();
    assert_eq!(id_of(&member).await, id);
    writer.check(&members[..1]).await.unwrap();
}

#[tokio::test]
async fn only_peers_reach_the_node() {
    let members = Deployment::drop_in(1)
        .tls()
        .flags(["--peer-cert-allowed-cn=m0"])
        .start()
        .await
        .unwrap();
    let address = members[0].peer_endpoint().to_string();
    let dir = members.dir().join("tls");
    let is_answered = async |tls: Option<TlsFiles>| {
        let connector = Arc::new(TcpConnector::new(tls, false).unwrap());
        Cluster::new([&address], connector, ClientSettings::default())
            .unwrap()
            .admin()
            .status(&address)
            .await
            .is_ok()
    };
    let with = |CertificateFiles { ca, cert, key }| TlsFiles {
        ca,
        identity: Some(TlsIdentity { cert, key }),
        server_name: None,
    };
    let own = with(certificate_files(&dir, "m0"));
    members[0]
        .wait_until("answering a peer", async || {
            is_answered(Some(own.clone())).await
        })
        .await
        .unwrap();
    local_cluster::run(&mut members.tool("journal", &["status"])).unwrap();
    let other_dir = members.dir().join("other");
    local_cluster::issue(&other_dir, &["m0"]).unwrap();
    let forged = TlsFiles {
        ca: own.ca.clone(),
        ..with(certificate_files(&other_dir, "m0"))
    };
    let other_name = with(certificate_files(&dir, "m1"));
    for stranger in [
        None,
        Some(TlsFiles {
            identity: None,
            ..own.clone()
        }),
        Some(forged),
        Some(other_name),
    ] {
        assert!(!is_answered(stranger.clone()).await, "{stranger:?}");
    }
}

#[tokio::test]
async fn self_signed_peers_form_a_cluster_with_a_warning() {
    let members = Deployment::drop_in(2).prepare().await.unwrap();
    let https = |urls: String| urls.replace("http://", "https://");
    for member in members.iter() {
        member.set_flag("peer-auto-tls", "true");
        member.set_flag(
            "listen-peer-urls",
            &https(member.peer_url()).replace("127.0.0.1", "0.0.0.0"),
        );
        member.set_flag("initial-advertise-peer-urls", &https(member.peer_url()));
        member.set_flag("initial-cluster", &https(members.initial_cluster()));
        member.start_as(Program::Ours).unwrap();
    }
    members.record().check(&members).await.unwrap();
    members[0]
        .wait_log("the peer port is as open as etcd's")
        .await
        .unwrap();
}

/// systemd sends SIGTERM to all processes of a unit.
#[tokio::test]
async fn systemd_is_notified_and_the_adapter_stops_before_the_node() {
    let members = Deployment::drop_in(1).prepare().await.unwrap();
    let member = &members[0];
    let path = members.dir().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let next = || {
        let mut message = [0; 64];
        loop {
            let length = socket.recv(&mut message).unwrap();
            if !message.starts_with(b"EXTEND_TIMEOUT") {
                return String::from_utf8_lossy(&message[..length]).into_owned();
            }
        }
    };
    member.set_variable("NOTIFY_SOCKET", path.to_str().unwrap());
    member.start_as(Program::Ours).unwrap();
    assert_eq!(next(), "READY=1");
    // The notification means that the adapter serves. It may learn a moment later that its node
    // votes, and that its supervisor has stopped forwarding.
    let path = "/readyz?exclude=vote&exclude=linearizable_read";
    let page = member.page(path).await.unwrap();
    assert_eq!(page.status, 200, "{}", page.body);
    member.client().put("key", "value").await.unwrap();

    let all = member
        .children()
        .into_iter()
        .chain(member.pid())
        .map(|pid| pid.to_string());
    assert!(Command::new("kill").args(all).status().unwrap().success());
    assert_eq!(next(), "STOPPING=1");
    assert!(member.wait_end().await.unwrap().success());
    let log = member.log_text();
    assert!(log.find("stop requested").unwrap() < log.find("the node has stopped").unwrap());
    assert!(!log.contains(r#""level":"error""#), "{log}");
}

#[tokio::test]
async fn the_version_and_the_help_have_etcds_form() {
    let members = Deployment::drop_in(1).prepare().await.unwrap();
    let print = |flag: &str| {
        let output = Command::new(members[0].bin().join("etcd"))
            .arg(flag)
            .output()
            .unwrap();
        assert!(output.status.success(), "{flag}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(
        print("--version").starts_with("etcd Version: 3.")
            && print("-version").contains("Go OS/Arch: linux/")
    );
    assert!(
        print("--help").contains("--force-new-cluster") && !print("-h").contains("--ephemeral")
    );
}
