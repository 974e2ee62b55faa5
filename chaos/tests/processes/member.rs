//! The program `etcd`.

use std::time::Duration;

use local_cluster::members::{Engine, Program};
use local_cluster::{Deployment, NodeThreads, Recorder, Workload};

/// The recorder fails on a lost write, a stale read or a skipped event.
#[tokio::test]
async fn three_members_with_tls_serve_while_one_is_killed() {
    let setup = Deployment::drop_in(3).threads(NodeThreads::ByCores);
    let members = setup.tls().start().await.unwrap();
    let workload = Workload {
        pause: Duration::from_millis(200),
        readers: members.to_vec(),
        watchers: members[..1].to_vec(),
        ..Workload::default()
    };
    let recorder = Recorder::start(&members, workload);
    recorder.wait_for_write(&members[0]).await.unwrap();
    members[0].kill9();
    for other in &members[1..] {
        recorder.wait_for_write(other).await.unwrap();
    }
    members[0].restart().await.unwrap();
    recorder.check(&members).await.unwrap();
}

/// Only the supervisor is killed, so its children must end with it, or they would keep the ports
/// and the directory.
#[tokio::test]
async fn a_killed_member_keeps_its_writes_and_its_guard_file() {
    let members = Deployment::drop_in(1).start().await.unwrap();
    let member = &members[0];
    let writer = members.record();
    writer.wait_for_write(member).await.unwrap();
    assert_eq!(member.children().len(), 2);
    assert!(member.kill_supervisor());
    assert!(member.data_dir().join("member/snap").is_file());

    member.start_as(Program::Ours).unwrap();
    member.wait_engine(Engine::Journal).await.unwrap();
    writer.check(&members).await.unwrap();
    assert!(member.stop().await.unwrap().unwrap().success());
}

/// As `kubeadm reset` leaves it. An adapter dies of its missing files sooner or later.
#[tokio::test]
async fn a_data_directory_that_is_emptied_under_a_member_stays_empty() {
    let members = Deployment::drop_in(1).start().await.unwrap();
    let member = &members[0];
    std::fs::rename(
        member.data_dir().join("member"),
        members.dir().join("deleted"),
    )
    .unwrap();
    member.kill_child("child").unwrap();
    assert!(!member.wait_end().await.unwrap().success());
    assert!(
        member.log_text().contains("the data directory was emptied"),
        "{}",
        member.log_end()
    );
    assert_eq!(std::fs::read_dir(member.data_dir()).unwrap().count(), 0);
}
