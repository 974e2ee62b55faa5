//! A member whose node has threads for its connections.

use local_cluster::members::Member;
use local_cluster::{Deployment, MainThreadHangs, NodeThreads, serving_threads};

use crate::leader::make_leader;
use crate::operator::node_status;

async fn wait_for_threads(member: &Member, count: usize) {
    let has_them = async || member.child("node").map(serving_threads) == Some(count);
    let what = format!("a node with {count} serving threads");
    member.wait_until(&what, has_them).await.unwrap();
}

#[tokio::test]
async fn the_members_setting_gives_its_node_serving_threads() {
    let setup = Deployment::drop_in(1).threads(NodeThreads::ByCores);
    let setup = setup.variable("ETCD_SERVING_THREADS", "5");
    let members = setup.start().await.unwrap();
    let member = &members[0];
    wait_for_threads(member, 5).await;

    member.set_variable("JOURNAL_SERVING_THREADS", "6");
    member.restart().await.unwrap();
    wait_for_threads(member, 6).await;
}

/// The recorder fails on a lost write, a stale read or a skipped event.
#[tokio::test]
async fn a_member_whose_raft_thread_hangs_loses_the_lead() {
    let hangs = MainThreadHangs::build().unwrap();
    let mut setup = Deployment::drop_in(3).tls();
    for (name, value) in hangs.variables() {
        setup = setup.variable(&name, &value);
    }
    let members = setup.start().await.unwrap();
    let recorder = members.record();
    wait_for_threads(&members[0], 2).await;
    make_leader(&members[0]).await;

    let pid = members[0].child("node").unwrap();
    hangs.hang(pid).unwrap();
    let another_leads = async || {
        for other in &members[1..] {
            let node = node_status(other).await;
            if node.is_some_and(|node| node.groups.iter().any(|group| group.leads())) {
                return true;
            }
        }
        false
    };
    let replaced = members[1].wait_until("another leader", another_leads);
    replaced.await.unwrap();
    for member in members.iter() {
        recorder.wait_for_write(member).await.unwrap();
    }
    hangs.release(pid).unwrap();
    members.wait_ready().await.unwrap();
    recorder.check(&members).await.unwrap();
}
