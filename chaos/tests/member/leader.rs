//! The leader and the term that `Status` shows while the leadership moves, and the stop of a leader.

use futures::future::join_all;
use local_cluster::members::Member;
use local_cluster::{Deployment, eventually};
use proto::NodeId;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{MoveLeaderRequest, StatusRequest};

use crate::operator::{id_of, journal, node_status, status};

/// Moves all leaderships of the nodes to this member's, and leaves that of the adapters alone.
pub async fn make_leader(member: &Member) {
    let node = node_status(member).await.unwrap();
    let admin = journal(member);
    let leads_all = async || {
        for group in &node.groups {
            let to = Some(NodeId(node.node_id));
            let _ = admin.transfer_leader(group.id(), to).await;
        }
        let now = node_status(member).await;
        now.is_some_and(|now| now.groups.iter().all(|group| group.leads()))
    };
    member.wait_until("leading", leads_all).await.unwrap();
}

/// The term with which `at` first shows this leader.
async fn term_of(leader: &Member, at: &Member) -> u64 {
    let id = id_of(leader).await;
    let shown = async || Some(status(at).await).filter(|status| status.leader == id);
    let shown = eventually("the leader is shown", shown).await.unwrap();
    shown.raft_term
}

#[tokio::test]
async fn a_new_leader_is_never_shown_with_the_old_term() {
    let members = Deployment::drop_in(3).start().await.unwrap();
    make_leader(&members[0]).await;
    let old = term_of(&members[0], &members[2]).await;
    make_leader(&members[1]).await;
    let new = term_of(&members[1], &members[2]).await;
    assert!(new > old, "the term went from {old} to {new}");
}

/// Several calls ask at once, because none of them may get an earlier answer of the member's node.
#[tokio::test]
async fn a_moved_leader_names_itself_at_once() {
    // Otherwise a slow move would count as a lost leader, which `Status` shows as 0.
    let setup = Deployment::drop_in(2).flags(["--election-timeout=5000"]);
    let members = setup.start().await.unwrap();
    make_leader(&members[0]).await;
    for round in 0..4 {
        let mut old = MaintenanceClient::new(members[round % 2].channel());
        let target = &members[1 - round % 2];
        let target_id = id_of(target).await;
        let new = MaintenanceClient::new(target.channel());
        let ask = async || new.clone().status(StatusRequest {}).await.unwrap();
        assert_ne!(ask().await.get_ref().leader, target_id);
        let request = MoveLeaderRequest { target_id };
        old.move_leader(request).await.unwrap();
        for shown in join_all((0..10).map(|_| ask())).await {
            assert_eq!(shown.get_ref().leader, target_id, "round {round}");
        }
    }
}

#[tokio::test]
async fn the_last_member_hands_nothing_to_those_that_have_stopped() {
    let members = Deployment::drop_in(3).start().await.unwrap();
    let last = &members[2];
    make_leader(last).await;
    let before = last.log_text().len();
    for member in members.iter() {
        assert!(member.stop().await.unwrap().unwrap().success());
    }
    let log = &last.log_text()[before..];
    assert!(!log.contains("could not be handed over"), "{log}");
}
