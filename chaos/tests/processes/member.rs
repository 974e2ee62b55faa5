//! The program `etcd`.

use local_cluster::Deployment;
use local_cluster::members::{Engine, Program};

/// Only the supervisor is killed, so its children must end with it, or they would keep the ports
/// and the directory.
#[tokio::test]
async fn a_killed_member_keeps_its_writes_and_its_guard_file() {
    let members = Deployment::members(1).start().await.unwrap();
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
