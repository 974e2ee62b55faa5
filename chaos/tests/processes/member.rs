//! The program `etcd` as a single server.

use local_cluster::Deployment;
use local_cluster::members::{Engine, Program};

/// Only the supervisor is killed, so its children must end with it, or they would keep the ports and the directory.
#[tokio::test]
async fn a_killed_member_keeps_its_writes_and_its_guard_file() {
    let members = Deployment::members(1).start().await.unwrap();
    let (member, writer) = (&members[0], members.record());
    writer.wait_for_write(member).await.unwrap();
    assert_eq!(member.children().len(), 2);
    assert!(member.kill_supervisor());
    assert!(member.data_dir().join("member/snap").is_file());

    member.start_as(Program::Ours).unwrap();
    member.wait_engine(Engine::Journal).await.unwrap();
    writer.check(&members).await.unwrap();
    assert!(member.stop().await.unwrap().unwrap().success());
}

/// A member's machine has no file named `etcd-adapter`.
#[tokio::test]
async fn the_program_etcd_runs_the_subcommands() {
    let members = Deployment::members(1).start().await.unwrap();
    let member = &members[0];
    let mut etcd = std::process::Command::new(member.bin().join("etcd"));
    etcd.args(["partitions", "table", "--endpoints", &member.client_url()]).env_remove("ETCDCTL_USER");
    let output = etcd.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// As `kubeadm reset` leaves it. An adapter dies of its missing files sooner or later.
#[tokio::test]
async fn a_data_directory_that_is_emptied_under_a_member_stays_empty() {
    let members = Deployment::members(1).start().await.unwrap();
    let member = &members[0];
    std::fs::rename(member.data_dir().join("member"), members.dir().join("deleted")).unwrap();
    member.kill_child("child").unwrap();
    assert!(!member.wait_end().await.unwrap().success());
    assert!(member.log_text().contains("the data directory was emptied"), "{}", member.log_end());
    assert_eq!(std::fs::read_dir(member.data_dir()).unwrap().count(), 0);
}
