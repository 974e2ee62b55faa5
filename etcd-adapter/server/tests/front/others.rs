//! Tests of the rules of etcd's Cluster and Maintenance services, and of rules that belong to no
//! single service.

use proto::etcd::cluster_client::ClusterClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::*;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::world::{World, bytes, from};

#[tokio::test]
async fn hdr_1_4_headers_carry_ids_and_a_term() {
    let mut world = World::new().await;
    world.put("k", "1").await;
    let range = world
        .range(RangeRequest {
            key: bytes("k"),
            ..Default::default()
        })
        .await
        .unwrap()
        .header
        .unwrap();
    assert!(range.cluster_id != 0 && range.member_id != 0 && range.raft_term > 0);
    let mut cluster = ClusterClient::new(world.channel.clone());
    let list = cluster
        .member_list(MemberListRequest { linearizable: true })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        list.header.unwrap(),
        ResponseHeader {
            revision: 0,
            ..range
        }
    );
}

#[tokio::test]
async fn mt_1_2_status_has_the_fields_that_clients_read() {
    let world = World::new().await;
    let status = MaintenanceClient::new(world.channel.clone())
        .status(StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    let version: Vec<u32> = status
        .version
        .split('.')
        .map(|part| part.parse().unwrap())
        .collect();
    assert!(
        version[..] >= [3, 5, 13][..],
        "kube-apiserver asks for progress from 3.5.13 on"
    );
    assert_eq!(
        status.leader,
        status.header.unwrap().member_id,
        "the only member leads"
    );
    assert_eq!(
        (
            &status.storage_version[..],
            status.is_learner,
            status.errors.len()
        ),
        ("3.7.0", false, 0)
    );
    assert!(status.raft_applied_index > 0 && status.raft_index >= status.raft_applied_index);
    assert!(status.raft_term > 0 && status.db_size >= status.db_size_in_use && status.db_size > 0);
}

#[tokio::test]
async fn cl_1_the_members_are_the_running_adapters() {
    let world = World::new().await;
    let mut cluster = ClusterClient::new(world.channel.clone());
    let list = cluster
        .member_list(MemberListRequest { linearizable: true })
        .await
        .unwrap()
        .into_inner();
    let [member] = &list.members[..] else {
        panic!("{list:?}")
    };
    assert_eq!(member.id, list.header.unwrap().member_id);
    assert!(!member.name.is_empty() && !member.client_ur_ls.is_empty() && !member.is_learner);
}

#[tokio::test]
async fn cl_4_5_an_unstarted_learner_can_be_removed_but_not_promoted() {
    let world = World::new().await;
    let mut cluster = ClusterClient::new(world.channel.clone());
    let urls = vec!["http://127.0.0.1:1".to_owned()];
    let add = MemberAddRequest {
        peer_ur_ls: urls,
        is_learner: true,
    };
    let added = cluster.member_add(add.clone()).await.unwrap().into_inner();
    let learner = added.member.unwrap();
    assert_eq!((added.members.len(), learner.is_learner), (2, true));
    let again = cluster.member_add(add).await.unwrap_err();
    assert_eq!(
        (again.code(), again.message()),
        (
            Code::FailedPrecondition,
            "etcdserver: Peer URLs already exists"
        )
    );
    let early = cluster
        .member_promote(MemberPromoteRequest { id: learner.id })
        .await
        .unwrap_err();
    assert_eq!(
        early.message(),
        "etcdserver: can only promote a learner member which is in sync with leader"
    );
    let removed = cluster
        .member_remove(MemberRemoveRequest { id: learner.id })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(removed.members.len(), 1);
}

/// Without the limit, the URLs could make an entry too large for the journal, and that entry would
/// block all later entries.
#[tokio::test]
async fn member_urls_above_the_request_limit_are_refused() {
    let world = World::with(&["--max-request-bytes=1000"]).await;
    let mut cluster = ClusterClient::new(world.channel.clone());
    let urls = |count: u16| {
        (1..=count)
            .map(|port| format!("http://127.0.0.1:{port}"))
            .collect::<Vec<_>>()
    };
    let large = "etcdserver: request is too large";
    let add = MemberAddRequest {
        peer_ur_ls: urls(60),
        is_learner: false,
    };
    let refused = cluster.member_add(add).await.unwrap_err();
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::InvalidArgument, large)
    );
    let add = MemberAddRequest {
        peer_ur_ls: urls(10),
        is_learner: false,
    };
    let id = cluster
        .member_add(add)
        .await
        .unwrap()
        .into_inner()
        .member
        .unwrap()
        .id;
    let update = |count| MemberUpdateRequest {
        id,
        peer_ur_ls: urls(count),
    };
    let refused = cluster.member_update(update(60)).await.unwrap_err();
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::InvalidArgument, large)
    );
    assert!(cluster.member_update(update(20)).await.is_ok());
}

#[tokio::test]
async fn cl_2_a_voter_is_added_only_if_enough_members_have_started() {
    let add = async |world: &World, port: u16, is_learner| {
        let add = MemberAddRequest {
            peer_ur_ls: vec![format!("http://127.0.0.1:{port}")],
            is_learner,
        };
        ClusterClient::new(world.channel.clone())
            .member_add(add)
            .await
    };
    let world = World::new().await;
    add(&world, 1, false).await.unwrap();
    let refused = add(&world, 2, false).await.unwrap_err();
    let expected = "etcdserver: re-configuration failed due to not enough started members";
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::Unknown, expected)
    );
    add(&world, 2, true).await.unwrap();

    let lenient = World::with(&["--strict-reconfig-check=false"]).await;
    for port in 1..5 {
        add(&lenient, port, false).await.unwrap();
    }
}

#[tokio::test]
async fn cl_3_the_only_member_that_answers_cannot_be_removed() {
    let mut world = World::new().await;
    let mut cluster = ClusterClient::new(world.channel.clone());
    let list = cluster
        .member_list(MemberListRequest { linearizable: true })
        .await
        .unwrap()
        .into_inner();
    let add = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
        is_learner: false,
    };
    // The added member has not started, so it does not answer. The running member is therefore
    // still the only one that answers, and cannot be removed.
    let added = cluster
        .member_add(add)
        .await
        .unwrap()
        .into_inner()
        .member
        .unwrap();
    let refused = cluster
        .member_remove(MemberRemoveRequest {
            id: list.members[0].id,
        })
        .await
        .unwrap_err();
    let expected = "etcdserver: re-configuration failed due to not enough started members";
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::Unknown, expected)
    );
    cluster
        .member_remove(MemberRemoveRequest { id: added.id })
        .await
        .unwrap();
    world.put("k", "v").await;
}

#[tokio::test]
async fn mt_12_one_downgrade_at_a_time_is_shown_until_canceled() {
    use downgrade_request::DowngradeAction::{self, Cancel, Enable, Validate};
    let world = World::new().await;
    let mut maintenance = MaintenanceClient::new(world.channel.clone());
    let ask = |action: DowngradeAction| DowngradeRequest {
        action: action.into(),
        version: "3.6".into(),
    };
    assert_eq!(
        maintenance
            .downgrade(ask(Enable))
            .await
            .unwrap()
            .into_inner()
            .version,
        "3.7"
    );
    for action in [Enable, Validate] {
        let refused = maintenance.downgrade(ask(action)).await.unwrap_err();
        let expected = "etcdserver: cluster has a downgrade job in progress";
        assert_eq!(
            (refused.code(), refused.message()),
            (Code::FailedPrecondition, expected)
        );
    }
    let status = maintenance
        .status(StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    let enabled = DowngradeInfo {
        enabled: true,
        target_version: "3.6.0".into(),
    };
    assert_eq!(status.downgrade_info, Some(enabled));
    maintenance.downgrade(ask(Cancel)).await.unwrap();
    let status = maintenance
        .status(StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(status.downgrade_info, Some(DowngradeInfo::default()));
    maintenance.downgrade(ask(Validate)).await.unwrap();
}

#[tokio::test]
async fn w_19_21_a_stream_survives_unknown_and_closed_requests() {
    let mut world = World::new().await;
    let (requests, stream) = tokio::sync::mpsc::channel(8);
    let mut client = WatchClient::new(world.channel.clone());
    requests
        .send(WatchRequest {
            request_union: None,
        })
        .await
        .unwrap();
    let union = Some(RequestUnion::CreateRequest(from("a", 0)));
    requests
        .send(WatchRequest {
            request_union: union,
        })
        .await
        .unwrap();
    let mut responses = client
        .watch(ReceiverStream::new(stream))
        .await
        .unwrap()
        .into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    drop(requests);
    #[expect(
        clippy::disallowed_methods,
        reason = "gives a faulty adapter the time to end the stream"
    )]
    tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    let revision = world.put("a", "1").await;
    let response = responses.message().await.unwrap().unwrap();
    assert_eq!(
        response.events[0].kv.as_ref().unwrap().mod_revision,
        revision
    );
}

#[tokio::test]
async fn kv_c2_compacted_revisions_are_unreadable_at_once() {
    let mut world = World::new().await;
    let first = world.put("k", "1").await;
    let second = world.put("k", "2").await;
    world
        .kv
        .compact(CompactionRequest {
            revision: second,
            physical: true,
        })
        .await
        .unwrap();
    let past = RangeRequest {
        key: bytes("k"),
        revision: first,
        ..Default::default()
    };
    assert_eq!(
        world.range(past.clone()).await.unwrap_err().code(),
        Code::OutOfRange
    );
    assert!(
        world
            .range(RangeRequest {
                revision: second,
                ..past
            })
            .await
            .is_ok()
    );
}
