//! Members are added, promoted, moved and removed while clients write.

use std::time::Duration;

use journal_client::MembershipChange;
use local_cluster::members::{Member, Program, stock};
use local_cluster::{Deployment, SlowSyncs, let_pass, skipped};
use proto::etcd::kv_client::KvClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{
    AlarmRequest, MemberAddRequest, MemberPromoteRequest, MemberUpdateRequest, MoveLeaderRequest,
    PutRequest, RangeRequest,
};
use proto::{MemberRole, NodeId};

use crate::leader::make_leader;
use crate::operator::*;

const REMOVED: &str = "this member was removed from the cluster";
const UNHEALTHY: &str = "etcdserver: unhealthy cluster";

async fn start(count: usize) -> Deployment {
    Deployment::drop_in(count).start().await.unwrap()
}

/// `kubeadm reset` wipes the machine as soon as the member is not listed, whatever became of its
/// call.
async fn reset(leaving: &Member, id: u64, staying: &Member) {
    let ask = async {
        loop {
            let _ = try_remove(leaving, id).await;
            let_pass(Duration::from_millis(100), "the pace of kubeadm's calls").await;
        }
    };
    let unlisted = staying.wait_until("without the member", async || {
        is_unlisted(staying, id).await
    });
    tokio::select! {
        biased;
        unlisted = unlisted => unlisted.unwrap(),
        () = ask => {}
    }
    leaving.wipe().unwrap();
}

/// With kubeadm's TLS. The oldest members leave, so each removal also moves the leaders.
#[tokio::test]
async fn kubeadm_grows_a_cluster_to_three_and_shrinks_it_to_one() {
    let mut members = Deployment::drop_in(1).tls().start().await.unwrap();
    let first = members[0].clone();
    let mut writer = members.record();
    let first_id = listed_id(&first).await;
    let (second, second_id) = join(&mut members, &first, &mut writer).await;
    let (third, third_id) = join(&mut members, &second, &mut writer).await;
    wait_for_voters(&[&first, &second, &third]).await;
    wait_for_id(&second, second_id).await;
    wait_for_id(&third, third_id).await;

    reset(&first, first_id, &third).await;
    reset(&second, second_id, &third).await;
    writer.wait_for_write(&third).await.unwrap();
    wait_for_voters(&[&third]).await;
    let last = try_remove(&third, third_id).await.unwrap_err();
    assert_eq!(
        last.message(),
        "etcdserver: re-configuration failed due to not enough started members"
    );
    third.kill9();
    third.start_as(Program::Ours).unwrap();
    writer.check(&[third]).await.unwrap();
}

/// The promotion outlasts kubeadm's call. Two members would not survive the loss that follows.
#[tokio::test]
async fn a_third_member_counts_as_soon_as_its_slow_promotion_is_reported() {
    let syncs = match SlowSyncs::build() {
        Ok(syncs) => syncs,
        Err(error) => return skipped(&format!("{error:#}")),
    };
    let mut members = Deployment::drop_in(2).prepare().await.unwrap();
    members.iter().for_each(|member| syncs.attach(member));
    members.start().await.unwrap();
    let first = members[0].clone();
    let second = members[1].clone();
    let first_id = listed_id(&first).await;
    let mut writer = members.record();
    let third = members.add().unwrap();
    let id = add(&second, &third, true).await;
    third.start_as(Program::Ours).unwrap();
    wait_for_id(&third, id).await;

    syncs.delay(Duration::from_millis(200)).unwrap();
    let is_promoted = async || {
        let mut request = tonic::Request::new(MemberPromoteRequest { id });
        request.set_timeout(Duration::from_secs(2));
        let answer = cluster(&second).member_promote(request).await;
        answer.is_ok()
            || record_of(&third, &second)
                .await
                .is_some_and(|it| !it.is_learner)
    };
    second.wait_until("promoted", is_promoted).await.unwrap();
    first.kill9();
    syncs.delay(Duration::ZERO).unwrap();

    writer.add(&third);
    remove(&second, first_id).await;
    wait_for_voters(&[&second, &third]).await;
    writer.check(&[second, third]).await.unwrap();
}

#[tokio::test]
async fn a_new_voter_is_listed_as_unstarted_until_its_node_votes() {
    let mut members = start(1).await;
    let first = members[0].clone();
    let new = members.add().unwrap();
    add(&first, &new, false).await;
    new.start_as(Program::Ours).unwrap();
    let is_started = async || {
        record_of(&new, &first)
            .await
            .is_some_and(|it| !it.name.is_empty())
    };
    first
        .wait_until("listing it as started", is_started)
        .await
        .unwrap();
    let nodes = node_status(&first).await.unwrap().members;
    assert!(nodes.iter().all(|it| it.is(MemberRole::Voter)), "{nodes:?}");
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn cluster_api_replaces_the_leader_of_one_and_of_three() {
    for count in [1, 3] {
        replace_the_leader(start(count).await).await;
    }
}

/// Cluster API adds a machine, moves the leadership to it, and removes an old machine at once.
pub async fn replace_the_leader(mut members: Deployment) {
    let first = members[0].clone();
    let mut writer = members.record();
    let (new, new_id) = join(&mut members, &first, &mut writer).await;
    let old_id = status(&first).await.leader;
    let name = list(&first)
        .await
        .unwrap()
        .into_iter()
        .find(|member| member.id == old_id)
        .unwrap()
        .name;
    let (old, staying): (Vec<_>, Vec<_>) = members
        .iter()
        .cloned()
        .partition(|member| member.name() == name);
    let mut maintenance = MaintenanceClient::new(old[0].channel());
    // On a busy machine, the call may time out, or another adapter may take the leadership first.
    let moved = async || match maintenance
        .move_leader(MoveLeaderRequest { target_id: new_id })
        .await
    {
        Err(status) if status.code() == tonic::Code::Unavailable => false,
        Err(status) if status.message() == "etcdserver: not leader" => true,
        answer => answer.map(|_| true).unwrap(),
    };
    old[0]
        .wait_until("moving the leadership", moved)
        .await
        .unwrap();
    remove(&new, old_id).await;

    assert!(
        old[0].wait_end().await.unwrap().success(),
        "etcd exits with 0, so that systemd leaves it stopped"
    );
    assert!(old[0].log_text().contains(REMOVED));
    wait_for_voters(&staying.iter().collect::<Vec<_>>()).await;
    old[0].start_as(Program::Ours).unwrap();
    assert!(!old[0].wait_end().await.unwrap().success());
    let log = old[0].log_text();
    let last = log.lines().last().unwrap();
    assert!(
        last.contains(REMOVED) && last.contains("/member aside"),
        "{last}"
    );
    writer.check(&staying).await.unwrap();
}

/// The test first moves the journal's leadership twice, so the adapters' leader cannot be right by
/// chance.
#[tokio::test]
async fn the_leader_that_clients_see_and_move_is_the_journals() {
    let members = start(3).await;
    let all_show = async |leader: &Member| {
        let id = listed_id(leader).await;
        for member in members.iter() {
            let line = format!(
                "\netcd_server_is_leader {}\n",
                u8::from(member.name() == leader.name())
            );
            let shows = async || {
                let page = member.page("/metrics").await;
                page.is_ok_and(|page| page.body.contains(&line))
                    && status(member).await.leader == id
            };
            member
                .wait_until("showing the leader", shows)
                .await
                .unwrap();
        }
    };
    for member in &members[..2] {
        make_leader(member).await;
        all_show(member).await;
    }

    let target_id = listed_id(&members[2]).await;
    let move_at = async |member: &Member, target_id: u64| {
        let request = MoveLeaderRequest { target_id };
        let answer = MaintenanceClient::new(member.channel())
            .move_leader(request)
            .await;
        answer.map(drop).map_err(|it| it.message().to_owned())
    };
    assert_eq!(
        move_at(&members[0], target_id).await.unwrap_err(),
        "etcdserver: not leader"
    );
    assert_eq!(
        move_at(&members[1], 1).await.unwrap_err(),
        "etcdserver: bad leader transferee"
    );
    move_at(&members[1], target_id).await.unwrap();
    let drained = node_status(&members[1]).await.unwrap();
    assert!(!drained.groups.iter().any(|it| it.leads()), "{drained:?}");
    all_show(&members[2]).await;
}

/// The steps of etcd's own tests of a reconfiguration. They wait for the line in the log, and then
/// repeat neither `etcdctl endpoint health` nor the removal.
#[tokio::test]
async fn an_announced_member_is_healthy_and_can_replace_the_other() {
    let mut members = start(1).await;
    let mut old = members[0].clone();
    for (is_learner, checks_health) in [(false, true), (true, true), (false, false), (true, false)]
    {
        let old_id = listed_id(&old).await;
        let new = members.add().unwrap();
        let both = [&old, &new].map(|it| format!("{}={}", it.name(), it.peer_url()));
        new.set_flag("initial-cluster", &both.join(","));
        let id = add(&old, &new, is_learner).await;
        new.start_as(Program::Ours).unwrap();
        new.wait_log("ready to serve client requests")
            .await
            .unwrap();
        if is_learner {
            promote(&old, id).await;
            // As in etcd, a learner may hear of its promotion only after the call has returned.
            let knows = async || !status(&new).await.is_learner;
            new.wait_until("promoted", knows).await.unwrap();
        }
        if checks_health {
            new.client().get("health").await.unwrap();
            let alarms = MaintenanceClient::new(new.channel())
                .alarm(AlarmRequest::default())
                .await;
            assert_eq!(alarms.unwrap().into_inner().alarms, []);
            let node = node_status(&new).await.unwrap();
            let mut groups = node.groups.iter();
            assert!(
                groups.all(|group| group.voters.contains(&node.node_id)),
                "healthy without a vote: {node:?}"
            );
        }
        match try_remove(&new, old_id).await {
            // On a busy machine, the removal may outlast the call.
            Err(status) if status.message() != UNHEALTHY => remove(&new, old_id).await,
            answer => answer.unwrap(),
        }
        old.wipe().unwrap();
        wait_for_voters(&[&new]).await;
        old = new;
    }
}

/// Unlike in etcd, a voter that never starts does not cost a cluster of one its majority.
#[tokio::test]
async fn a_join_can_be_given_up_at_each_step() {
    let mut members = start(1).await;
    let first = members[0].clone();
    let writer = members.record();
    let new = members.add().unwrap();
    new.start_as(Program::Ours).unwrap();
    assert!(!new.wait_end().await.unwrap().success());
    assert!(new.log_text().contains("run `etcdctl member add` first"));

    let id = add(&first, &new, false).await;
    writer.wait_for_write(&first).await.unwrap();
    try_remove(&first, id).await.unwrap();
    assert_eq!(
        try_remove(&first, id).await.unwrap_err().message(),
        "etcdserver: member not found"
    );

    let id = add(&first, &new, true).await;
    let early = cluster(&first)
        .member_promote(MemberPromoteRequest { id })
        .await
        .unwrap_err();
    assert_eq!(
        early.message(),
        "etcdserver: can only promote a learner member which is in sync with leader"
    );
    new.start_as(Program::Ours).unwrap();
    wait_for_id(&new, id).await;
    let mut kv = KvClient::new(new.channel());
    kv.range(RangeRequest {
        key: "a".into(),
        serializable: true,
        ..Default::default()
    })
    .await
    .unwrap();
    assert!(status(&new).await.is_learner);
    let put = kv
        .put(PutRequest {
            key: "a".into(),
            ..Default::default()
        })
        .await
        .unwrap_err();
    assert_eq!(put.message(), "etcdserver: rpc not supported for learner");
    assert!(
        node_status(&first)
            .await
            .unwrap()
            .groups
            .iter()
            .all(|group| group.voters.len() == 1)
    );
    new.wipe().unwrap();
    remove(&first, id).await;
    wait_for_voters(&[&first]).await;

    let id = add(&first, &new, true).await;
    new.start_as(Program::Ours).unwrap();
    wait_for_id(&new, id).await;
    // The learner's node cannot catch up while it listens at another port.
    new.stop().await.unwrap();
    let announced = || {
        new.log_text()
            .matches("ready to serve client requests")
            .count()
    };
    let before = announced();
    new.set_flag(
        "listen-peer-urls",
        &format!("http://{}", members.free_address()),
    );
    new.start().unwrap();
    let waits = async || {
        new.page("/readyz")
            .await
            .is_ok_and(|page| page.body.contains("node has caught up"))
    };
    new.wait_until("waiting for its node", async || {
        waits().await || announced() > before
    })
    .await
    .unwrap();
    assert_eq!(announced(), before);
    new.stop().await.unwrap();
    new.set_flag("listen-peer-urls", &new.peer_url());
    new.start().unwrap();
    promote(&first, id).await;
    remove(&first, id).await;
    new.wipe().unwrap();
    wait_for_voters(&[&first]).await;
    writer.check(&[first]).await.unwrap();
}

/// The test takes the first step of a removal itself, and kills the adapters before the second.
#[tokio::test]
async fn an_interrupted_removal_finishes_by_itself() {
    let members = start(2).await;
    let leaving = &members[0];
    let staying = &members[1];
    let writer = members.record();
    let node = NodeId(node_status(leaving).await.unwrap().node_id);
    let admin = journal(staying);
    let asked = async || {
        admin
            .change_members(MembershipChange::Remove { node })
            .await
            .is_ok()
    };
    staying
        .wait_until("removing the node", asked)
        .await
        .unwrap();
    members
        .iter()
        .for_each(|member| member.kill_child("child").unwrap());
    wait_for_voters(&[staying]).await;
    leaving.wait_end().await.unwrap();
    writer.check(&members[1..]).await.unwrap();
}

/// The stopped member leads nothing, so the call reaches the journal while that member's last
/// report is still recent.
#[tokio::test]
async fn cl_2_3_no_member_is_removed_or_added_just_after_a_stop() {
    let members = start(3).await;
    let mut by_role = Vec::new();
    for member in members.iter() {
        let leads = node_status(member)
            .await
            .unwrap()
            .groups
            .iter()
            .any(|group| group.leads());
        by_role.push((leads, member, listed_id(member).await));
    }
    by_role.sort_by_key(|(leads, ..)| *leads);
    let [(_, stopped, stopped_id), (_, other, id), (_, asked, _)] = by_role[..] else {
        unreachable!("three members")
    };
    let writer = members.record();
    stopped.kill9();
    let is_refused = async || try_remove(asked, id).await.unwrap_err().message() == UNHEALTHY;
    asked
        .wait_until("refusing the removal", is_refused)
        .await
        .unwrap();
    assert_eq!(node_status(asked).await.unwrap().members.len(), 3);
    let learner = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".into()],
        is_learner: true,
    };
    assert_eq!(
        cluster(asked)
            .member_add(learner)
            .await
            .unwrap_err()
            .message(),
        UNHEALTHY
    );
    writer.wait_for_write(other).await.unwrap();
    remove(asked, stopped_id).await;
    wait_for_voters(&[asked, other]).await;
    writer.check(&[asked.clone(), other.clone()]).await.unwrap();
}

/// etcd's procedure. While one member is stopped, each write needs both others, whose schemes may
/// differ.
#[tokio::test]
async fn peer_tls_is_turned_on_one_member_after_the_other() {
    let members = Deployment::drop_in(3).tls().prepare().await.unwrap();
    let set_peer_url = |member: &Member, url: &str| {
        member.set_flag("listen-peer-urls", url);
        member.set_flag("initial-advertise-peer-urls", url);
    };
    for member in members.iter() {
        set_peer_url(member, &member.peer_url().replace("https", "http"));
        member.set_flag(
            "initial-cluster",
            &members.initial_cluster().replace("https", "http"),
        );
    }
    members.start().await.unwrap();
    let writer = members.record();
    for (number, member) in members.iter().enumerate() {
        let update = MemberUpdateRequest {
            id: id_of(member).await,
            peer_ur_ls: vec![member.peer_url()],
        };
        let updated = async || cluster(member).member_update(update.clone()).await.is_ok();
        member
            .wait_until("updating the member", updated)
            .await
            .unwrap();
        member.stop().await.unwrap();
        for other in [1, 2] {
            writer
                .wait_for_write(&members[(number + other) % 3])
                .await
                .unwrap();
        }
        set_peer_url(member, &member.peer_url());
        member.restart().await.unwrap();
    }
    writer.check(&members).await.unwrap();
}

/// At first the wiped member keeps its old flags, as a static pod does.
#[tokio::test]
async fn a_wiped_member_is_refused_until_it_is_added_again() {
    let members = start(3).await;
    let wiped = &members[0];
    let second = &members[1];
    let third = &members[2];
    let writer = members.record();
    let id = listed_id(wiped).await;
    let third_id = listed_id(third).await;
    wiped.wipe().unwrap();
    for (starts, state, engine) in [
        (1, "new", "etcd"),
        (2, "new", "journal"),
        (3, "existing", "journal"),
    ] {
        wiped.set_flag("initial-cluster-state", state);
        wiped.set_variable("ETCD_ENGINE", engine);
        wiped.start_as(Program::Ours).unwrap();
        assert!(!wiped.wait_end().await.unwrap().success());
        assert_eq!(
            wiped
                .log_text()
                .matches("has lost its data: remove it and add it again")
                .count(),
            starts
        );
    }
    let is_missed = async || {
        node_status(second)
            .await
            .is_some_and(|it| it.members.iter().any(|it| !it.reachable))
    };
    second
        .wait_until("missing the wiped node", is_missed)
        .await
        .unwrap();
    let is_missed = async || {
        node_status(third)
            .await
            .is_some_and(|it| it.members.iter().any(|it| !it.reachable))
    };
    third
        .wait_until("missing the wiped node", is_missed)
        .await
        .unwrap();
    assert_eq!(
        try_remove(second, third_id).await.unwrap_err().message(),
        UNHEALTHY
    );
    let fourth = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".into()],
        is_learner: false,
    };
    assert_eq!(
        cluster(second)
            .member_add(fourth)
            .await
            .unwrap_err()
            .message(),
        UNHEALTHY
    );
    let secured = MemberUpdateRequest {
        id: third_id,
        peer_ur_ls: vec![third.peer_url().replace("http", "https")],
    };
    assert!(
        cluster(second)
            .member_update(secured)
            .await
            .unwrap_err()
            .message()
            .contains("--peer-cert-file")
    );

    remove(second, id).await;
    add(second, wiped, false).await;
    wiped.start_as(Program::Ours).unwrap();
    wait_for_voters(&[second, third, wiped]).await;
    writer.check(&members).await.unwrap();
}

/// kubespray renumbers the names when its inventory changes.
#[tokio::test]
async fn members_keep_their_ids_when_names_and_addresses_change() {
    let mut members = start(3).await;
    let writer = members.record();
    let mut ids = Vec::new();
    for (number, member) in members.iter().enumerate() {
        ids.push(listed_id(member).await);
        member.set_flag("name", &format!("m{}", number + 1));
        member.replace(Program::Ours).await.unwrap();
        wait_for_id(member, ids[number]).await;
        assert_eq!(
            record_of(member, member).await.unwrap().name,
            format!("m{}", number + 1)
        );
    }
    // The last member moves to the peer port of a member that never starts.
    let place = members.add().unwrap();
    let moved = members[2].clone();
    let update = MemberUpdateRequest {
        id: ids[2],
        peer_ur_ls: vec![place.peer_url()],
    };
    moved.stop().await.unwrap();
    let updated = async || {
        cluster(&members[0])
            .member_update(update.clone())
            .await
            .is_ok()
    };
    members[0]
        .wait_until("updating the member", updated)
        .await
        .unwrap();
    moved.set_flag("listen-peer-urls", &place.peer_url());
    moved.set_flag("initial-advertise-peer-urls", &place.peer_url());
    moved.start_as(Program::Ours).unwrap();
    wait_for_voters(&[&members[0], &members[1], &place]).await;
    members[0].kill9();
    writer.check(&members[1..3]).await.unwrap();
}

#[tokio::test]
async fn a_stock_etcd_that_joins_fails_and_can_be_removed() {
    let Some(stock) = stock("3.6") else { return };
    let mut members = Deployment::drop_in(1).stock(stock).start().await.unwrap();
    let first = members[0].clone();
    let writer = members.record();
    let new = members.add().unwrap();
    let id = add(&first, &new, false).await;
    new.start_as(Program::Stock).unwrap();
    assert!(!new.wait_end().await.unwrap().success());
    try_remove(&first, id).await.unwrap();
    wait_for_voters(&[&first]).await;
    writer.check(&[first]).await.unwrap();
}
