//! What keeps a cluster from switching, and changes of the members before a switch.

use local_cluster::let_pass;
use local_cluster::members::{Engine, Member, Program, stock};
use proto::etcd::cluster_client::ClusterClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{
    MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MoveLeaderRequest, StatusRequest,
};

use super::{
    AFTER, COPY, HOLDING_MIB, Log, begin_switch, fill, pause_at, setup, switch, three, wait_engine,
    wait_reason, wrap,
};

/// An empty variable counts as a missing one.
#[tokio::test]
async fn a_missing_variable_never_changes_the_engine() {
    let Some(setup) = setup("3.6", 1) else { return };
    let members = setup.start_as(Program::Stock).await.unwrap();
    let member = &members[0];
    let stays_on = async |engine| {
        member.set_variable("ETCD_ENGINE", "");
        let mut log = Log::from_now(member);
        member.replace(Program::Ours).await.unwrap();
        let_pass(2 * AFTER, "no switch may begin meanwhile").await;
        let mut steps = log.steps().iter();
        assert_eq!(steps.find(|step| !step.contains("to ask for it")), None);
        member.wait_engine(engine).await.unwrap();
    };
    stays_on(Engine::Etcd).await;
    wait_reason(member, "set ETCD_ENGINE=journal").await;

    // A takeover needs the variable, too.
    let [etcd, away] = ["etcd.stock", "away"].map(|name| member.bin().join(name));
    member.stop().await.unwrap();
    std::fs::rename(&etcd, &away).unwrap();
    member.start().unwrap();
    assert!(!member.wait_end().await.unwrap().success());
    std::fs::rename(&away, &etcd).unwrap();

    switch(&members, Engine::Journal).await;
    stays_on(Engine::Journal).await;
}

/// One member still runs stock etcd, and one lacks the variable.
#[tokio::test]
async fn the_status_names_each_missing_member_and_the_time_left() {
    let Some(setup) = setup("3.6", 3) else { return };
    let setup = setup.variable("ETCD_SWITCH_AFTER", "1h");
    let members = setup.start_as(Program::Stock).await.unwrap();
    members[1].set_variable("ETCD_ENGINE", "");
    for member in &members[..2] {
        member.replace(Program::Ours).await.unwrap();
    }
    let [second, third] = [1, 2].map(|number| members[number].peer_endpoint());
    wait_reason(&members[0], &format!(": m1 at {second}, m2 at {third}\n")).await;
    wait_reason(&members[0], "switch begins in 35").await;
}

/// One member's limit on the pause holds the switch back until another member, which has said
/// `Ready`, is reverted.
#[tokio::test]
#[ignore = "run by `make soak`"]
async fn a_reverted_member_prevents_the_pause() {
    let Some(members) = three(0).await else {
        return;
    };
    let writer = members.record();
    members[2].set_variable("ETCD_SWITCH_PAUSE_MAX", "1ms");
    let mut logs = begin_switch(&members, Engine::Journal).await;
    wait_reason(&members[2], "raise ETCD_SWITCH_PAUSE_MAX").await;
    wait_reason(
        &members[0],
        &format!("why they wait: m2 at {}", members[2].peer_endpoint()),
    )
    .await;
    members[0].replace(Program::Stock).await.unwrap();
    members[2].set_variable("ETCD_SWITCH_PAUSE_MAX", "5m");
    members[2].replace(Program::Ours).await.unwrap();
    wait_reason(
        &members[2],
        &format!("do not answer: m0 at {}", members[0].peer_endpoint()),
    )
    .await;
    let_pass(3 * AFTER, "no switch may begin meanwhile").await;
    assert!(logs.iter_mut().all(|log| log.count("stopping") == 0));

    // The roll-back of kubeadm also puts back an older directory, which has no node.
    members[0].stop().await.unwrap();
    std::fs::remove_dir_all(members[0].data_dir().join("member/journal")).unwrap();
    members[0].start_as(Program::Ours).unwrap();
    wait_engine(&members, Engine::Journal).await;
    writer.check(&members).await.unwrap();
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn a_member_added_during_an_attempt_ends_it() {
    let Some(setup) = setup("3.6", 3) else { return };
    let members = setup
        .flags(["--strict-reconfig-check=false"])
        .start_as(Program::Stock)
        .await
        .unwrap();
    fill(&members[0], HOLDING_MIB).await;
    let writer = members.record();
    let mut logs = begin_switch(&members, Engine::Journal).await;
    pause_at(&members[0], &mut logs[0], "loading", COPY).await;
    let added = add(&members[0], "http://127.0.0.1:1").await;
    wait_reason(&members[0], "etcd's members have changed").await;
    wait_reason(&members[0], &format!("member {added:x} has not started")).await;
    assert!(logs.iter_mut().all(|log| log.count("stopping") == 0));
    writer.check(&members).await.unwrap();
}

/// The estimate of a migration is always 0.7 s.
#[tokio::test]
async fn a_pause_that_only_just_fits_its_limit_is_not_begun() {
    let Some(setup) = setup("3.6", 1) else { return };
    let setup = setup.variable("ETCD_SWITCH_PAUSE_MAX", "1s");
    let members = setup.start_as(Program::Stock).await.unwrap();
    begin_switch(&members, Engine::Journal).await;
    wait_reason(&members[0], "raise ETCD_SWITCH_PAUSE_MAX").await;
}

/// After the commit, nothing could serve any more.
#[tokio::test]
async fn the_rollback_waits_until_stock_etcd_would_serve() {
    let Some(setup) = setup("3.6", 1) else { return };
    let members = setup.start().await.unwrap();
    let member = &members[0];
    let writer = members.record();
    let stock = member.bin().join("etcd.stock");
    let away = member.bin().join("away");
    std::fs::rename(&stock, &away).unwrap();
    std::os::unix::fs::symlink(member.bin().join("etcd"), &stock).unwrap();
    member.set_flag("election-timeout", "1000");
    member.set_flag("heartbeat-interval", "900");
    begin_switch(&members, Engine::Etcd).await;
    wait_reason(member, "etcd.stock is a copy of this program").await;
    std::fs::rename(&away, &stock).unwrap();
    wait_reason(member, "heartbeat-interval").await;
    writer.wait_for_write(member).await.unwrap();

    member.remove_flag("heartbeat-interval");
    begin_switch(&members, Engine::Etcd).await;
    wait_engine(&members, Engine::Etcd).await;
    writer.check(&members).await.unwrap();
}

#[tokio::test]
async fn a_migration_waits_for_v2_to_end_and_for_a_rollback() {
    let (Some(setup), Some(newer)) = (setup("3.5", 1), stock("3.6")) else {
        return;
    };
    let members = setup
        .flags(["--enable-v2=true"])
        .start_as(Program::Stock)
        .await
        .unwrap();
    let member = &members[0];
    let writer = members.record();
    let mut log = Log::from_now(member);
    member.replace(Program::Ours).await.unwrap();
    wait_reason(member, "remove --enable-v2").await;

    let [etcd, etcdutl, away] =
        ["etcd.stock", "etcdutl", "away"].map(|name| member.bin().join(name));
    member.stop().await.unwrap();
    std::fs::rename(&etcd, &away).unwrap();
    member.start().unwrap();
    assert!(
        !member.wait_end().await.unwrap().success(),
        "the takeover is not refused"
    );
    assert!(
        member
            .log_text()
            .contains("remove --enable-v2. Until then, put the etcd that ran here at")
    );
    std::fs::rename(&away, &etcd).unwrap();

    member.set_flag("enable-v2", "false");
    std::fs::rename(&etcdutl, &away).unwrap();
    member.start().unwrap();
    wait_reason(
        member,
        "a rollback would be impossible: there is no etcdutl beside this program",
    )
    .await;
    std::os::unix::fs::symlink(newer.etcdutl, &etcdutl).unwrap();
    wait_reason(member, "etcdutl is of etcd 3.6: install the one of 3.5").await;
    assert_eq!(log.count("stopping"), 0);
    std::fs::rename(&away, &etcdutl).unwrap();
    wait_engine(&members, Engine::Journal).await;
    writer.check(&members).await.unwrap();
}

/// Until etcd has published its name, it is healthy, but SIGTERM kills it. In a real cluster, an
/// election has dropped that proposal. Here, etcd refuses the proposal for its size.
#[tokio::test]
async fn a_migration_waits_until_etcd_can_stop_cleanly() {
    let Some(setup) = setup("3.6", 1) else { return };
    let members = setup.start_as(Program::Stock).await.unwrap();
    let member = &members[0];
    let writer = members.record();
    writer.wait_for_write(member).await.unwrap();
    let flags = member.home().join("flags");
    std::fs::write(&flags, "--max-request-bytes=1 --log-level=error").unwrap();
    wrap(member, "etcd.stock", r#"exec "$real" $(cat "$home/flags")"#);
    let mut logs = begin_switch(&members, Engine::Journal).await;
    wait_reason(member, "etcd has not finished its start").await;
    assert_eq!(logs[0].count("beginning"), 0);

    std::fs::write(&flags, "").unwrap();
    member.restart().await.unwrap();
    wait_engine(&members, Engine::Journal).await;
    writer.check(&members).await.unwrap();
}

#[tokio::test]
async fn a_directory_from_before_the_switch_says_what_to_do() {
    let Some(setup) = setup("3.6", 2) else { return };
    let members = setup.start_as(Program::Stock).await.unwrap();
    begin_switch(&members, Engine::Journal).await;
    wait_engine(&members, Engine::Journal).await;
    members[0].kill9();
    let data = members[0].data_dir();
    let newer = members.dir().join("newer");
    std::fs::rename(&data, &newer).unwrap();
    std::fs::rename(newer.join("member/etcd-before"), &data).unwrap();
    members[0].start().unwrap();
    // The log, because an etcd without a leader takes seconds to answer `/readyz`.
    members[0]
        .wait_log("the others run on the journal, and this directory is older: remove this")
        .await
        .unwrap();
}

/// Adds a learner, and returns its id.
async fn add(through: &Member, url: &str) -> u64 {
    let request = MemberAddRequest {
        peer_ur_ls: vec![url.into()],
        is_learner: true,
    };
    let add = async || {
        ClusterClient::new(through.channel())
            .member_add(request.clone())
            .await
    };
    through
        .wait_until("adding a member", add)
        .await
        .unwrap()
        .into_inner()
        .member
        .unwrap()
        .id
}

/// Cluster API replaces each machine: it adds a member, promotes it, moves the leader, and removes
/// the old member.
#[tokio::test]
#[ignore = "run by `make soak`"]
async fn new_machines_join_etcd_and_then_switch() {
    for count in [1, 3] {
        let Some(setup) = setup("3.6", count) else {
            return;
        };
        let mut members = setup.start_as(Program::Stock).await.unwrap();
        let mut writer = members.record();
        for old in 0..count {
            let new = members.add().unwrap();
            let listed = members[old..]
                .iter()
                .map(|member| format!("{}={}", member.name(), member.peer_url()));
            new.set_flag("initial-cluster", &listed.collect::<Vec<_>>().join(","));
            let old = &members[old];
            let id = add(old, &new.peer_url()).await;
            new.start_as(Program::Ours).unwrap();
            let mut cluster = ClusterClient::new(old.channel());
            let is_promoted = async || {
                cluster
                    .member_promote(MemberPromoteRequest { id })
                    .await
                    .is_ok()
            };
            new.wait_until("promoted", is_promoted).await.unwrap();
            new.wait_engine(Engine::Etcd).await.unwrap();
            writer.add(&new);

            let mut maintenance = MaintenanceClient::new(old.channel());
            let status = maintenance
                .status(StatusRequest {})
                .await
                .unwrap()
                .into_inner();
            let old_id = status.header.unwrap().member_id;
            if status.leader == old_id {
                maintenance
                    .move_leader(MoveLeaderRequest { target_id: id })
                    .await
                    .unwrap();
            }
            let mut cluster = ClusterClient::new(new.channel());
            let is_removed = async || {
                cluster
                    .member_remove(MemberRemoveRequest { id: old_id })
                    .await
                    .is_ok()
            };
            new.wait_until("removing a member", is_removed)
                .await
                .unwrap();
            old.kill9();
        }
        wait_engine(&members[count..], Engine::Journal).await;
        writer.check(&members[count..]).await.unwrap();
        println!("{count} machines were replaced, and have switched");
    }
}
