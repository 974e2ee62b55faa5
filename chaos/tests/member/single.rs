//! The program `etcd` as a single server.

use std::process::Command;

use local_cluster::members::Member;
use local_cluster::{Deployment, run};
use proto::etcd::cluster_client::ClusterClient;
use proto::etcd::{MemberAddRequest, MemberListRequest};

/// A member's machine has no file named `etcd-adapter` or `journal`.
fn etcd(member: &Member, line: &str) -> Result<String, String> {
    let mut etcd = Command::new(member.bin().join("etcd"));
    etcd.args(line.split(' '))
        .current_dir(member.home())
        .env_clear();
    run(etcd
        .env("JOURNAL_ENDPOINTS", member.peer_endpoint().to_string())
        .env("JOURNAL_TIMEOUT", "60s"))
}

#[tokio::test]
async fn a_member_speaks_of_itself_as_etcd_and_by_its_name() {
    let members = Deployment::drop_in(1).start().await.unwrap();
    let member = &members[0];
    let help = etcd(member, "help").unwrap();
    assert!(help.lines().count() <= 50, "{help}");
    for (line, expected) in [
        ("help restore", "\n  etcd restore --from"),
        ("journal status --help", "\n  etcd journal status"),
        ("undelete --exact /shop/", "`etcd history`"),
        (
            &format!("status --endpoints {}", member.endpoint()),
            "\nMEMBER ",
        ),
    ] {
        let prints = async || {
            let (Ok(text) | Err(text)) = etcd(member, line);
            if text.contains(expected) {
                Ok(text)
            } else {
                Err(text)
            }
        };
        let text = member.wait_until(expected, prints).await.unwrap();
        assert!(!text.contains("etcd-adapter "), "{text}");
        assert!(
            !text.contains(&format!("\n{}", member.peer_endpoint())),
            "{text}"
        );
    }
}

/// No adapter of the test listens at the default address.
#[tokio::test]
async fn commands_ask_the_adapters_in_etcdctls_variable() {
    let members = Deployment::drop_in(1).start().await.unwrap();
    let member = &members[0];
    for (line, expected) in [
        ("status", "STATE HASH"),
        ("status", "LARGEST KINDS"),
        ("usage /", "in all"),
        ("partitions", "pods"),
        ("raise-level 1", "is in force"),
    ] {
        let key = "/registry/namespaces/kube-system";
        member.client().put(key, "value").await.unwrap();
        let args: Vec<&str> = line.split(' ').collect();
        let mut command = members.tool("etcd-adapter", &args);
        command.env("ETCDCTL_ENDPOINTS", member.client_url());
        wait_printed(member, command, expected).await;
    }
}

/// With kubeadm's TLS, and with the node outside the data directory.
#[tokio::test]
async fn commands_find_a_members_settings_in_its_directory() {
    let members = Deployment::drop_in(1).tls().prepare().await.unwrap();
    let member = &members[0];
    member.set_flag("wal-dir", &members.path("wal"));
    members.start().await.unwrap();
    member.client().put("/shop/cart", "full").await.unwrap();
    for (line, expected) in [
        ("history /shop/", "/shop/cart"),
        ("journal list", "kubernetes"),
        ("status", "STATE HASH"),
    ] {
        let mut etcd = Command::new(member.bin().join("etcd"));
        etcd.args(line.split(' '))
            .env_clear()
            .env("ETCD_DATA_DIR", member.data_dir());
        wait_printed(member, etcd, expected).await;
    }
}

/// Repeats a command until it succeeds, and prints this text.
async fn wait_printed(member: &Member, mut command: Command, text: &str) {
    let prints = async || match run(&mut command) {
        Ok(printed) if printed.contains(text) => Ok(()),
        other => Err(other),
    };
    let what = format!("printing `{text}`");
    member.wait_until(&what, prints).await.unwrap();
}

async fn ids(member: &Member) -> Vec<u64> {
    let list = async || {
        ClusterClient::new(member.channel())
            .member_list(MemberListRequest { linearizable: true })
            .await
    };
    let listed = member
        .wait_until("listing the members", list)
        .await
        .unwrap();
    listed
        .into_inner()
        .members
        .iter()
        .map(|member| member.id)
        .collect()
}

/// The restore may be the remedy for adapters that do not answer, so it must not depend on them.
#[tokio::test]
async fn a_restore_refuses_a_learner_and_needs_no_member_list() {
    let members = Deployment::drop_in(1).start().await.unwrap();
    let member = &members[0];
    let writer = members.record();
    let written = writer.check(&members).await.unwrap();
    let restore = |url: &str| {
        etcd(
            member,
            &format!("restore --from journal:kubernetes --replace --yes --endpoint {url}"),
        )
    };

    let add = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".into()],
        is_learner: true,
    };
    ClusterClient::new(member.channel())
        .member_add(add)
        .await
        .unwrap();
    let refused = restore(&member.client_url()).unwrap_err();
    assert!(
        refused.contains("is a learner: promote or remove it first"),
        "{refused}"
    );
    assert!(!etcd(member, "journal list").unwrap().contains("closed"));

    let printed = restore(&members.free_address().to_string()).unwrap();
    assert!(printed.contains("The members get new ids"), "{printed}");
    assert!(
        etcd(member, "journal list")
            .unwrap()
            .contains("kubernetes.closed-")
    );
    written.check(member).await.unwrap();
    assert_eq!(ids(member).await.len(), 1);
}

/// In a container, a directory that the archiver made would vanish with the container.
#[tokio::test]
async fn a_missing_archive_directory_stops_only_the_archiver() {
    let members = Deployment::drop_in(1)
        .variable("ETCD_ARCHIVE", "backup")
        .variable("ETCD_ARCHIVE_EVERY", "1s")
        .start()
        .await
        .unwrap();
    let member = &members[0];
    member.wait_log("backup is no directory").await.unwrap();
    members.record().check(&members).await.unwrap();
    assert!(!member.home().join("backup").exists());

    std::fs::create_dir(member.home().join("backup")).unwrap();
    let answers = async || {
        member
            .page("/metrics/archive")
            .await
            .is_ok_and(|page| page.status == 200)
    };
    member
        .wait_until("serving the archiver's metrics", answers)
        .await
        .unwrap();
    let has_begun = async || {
        etcd(member, "archive list --from backup")
            .unwrap()
            .contains("kubernetes")
    };
    member.wait_until("archiving", has_begun).await.unwrap();
    assert!(member.stop().await.unwrap().unwrap().success());
    assert!(
        !member.log_text().contains("and is killed"),
        "{}",
        member.log_end()
    );
}
