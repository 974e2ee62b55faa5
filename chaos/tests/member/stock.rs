//! Our program on the directories of an etcd cluster, before the switch: stock etcd runs as its child.

use local_cluster::members::{Engine, MemberOptions, Members, Program};

use crate::support::stock;

/// With kubeadm's TLS. One member is changed back, as a roll-back of the manifest would do.
#[tokio::test]
async fn a_rolling_change_keeps_the_cluster_on_etcd() {
    let Some(stock) = stock("3.6") else { return };
    let options = MemberOptions { count: 3, stock: Some(stock), tls: true, ..Default::default() };
    let members = Members::start(options, Program::Stock).await.unwrap();
    let writer = members.writer().unwrap();
    members.replace_all(Program::Ours).await.unwrap();
    members.wait_engine(Engine::Etcd).await.unwrap();
    members[0].replace(Program::Stock).await.unwrap();
    writer.check(&members).await.unwrap();
}
