//! The program `etcd` as a single server.

use local_cluster::members::{Engine, MemberOptions, Members, Program};

/// Only the supervisor is killed, so its children must end with it, or they would keep the ports and the directory.
#[tokio::test]
async fn a_killed_member_keeps_its_writes_and_its_fence() {
    let members = Members::start(MemberOptions::default(), Program::Ours).await.unwrap();
    let (member, writer) = (&members[0], members.writer().unwrap());
    writer.wait_for_write(member).await.unwrap();
    assert_eq!(member.children().len(), 2);
    assert!(member.kill_supervisor());
    assert!(member.data_dir().join("member/snap").is_file());

    member.start(Program::Ours).unwrap();
    member.wait_engine(Engine::Journal).await.unwrap();
    writer.check(&members).await.unwrap();
    assert!(member.stop().await.unwrap().unwrap().success());
}
