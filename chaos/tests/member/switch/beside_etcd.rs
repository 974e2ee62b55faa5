//! The part of an attempt during which etcd still serves.

use std::process::Command;

use local_cluster::members::{Engine, Member, Program};
use local_cluster::{Deployment, Signal, run};
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest,
    LeaseLeasesRequest, LeaseRevokeRequest, PutRequest,
};

use super::{COPY, HOLDING_MIB, JOB, begin_switch, fill, first_at, pause_at, setup};
use super::{wait_engine, wait_reason};

/// Members of stock etcd with enough data for a test to pause their attempt.
async fn filled(version: &str, count: usize) -> Option<Deployment> {
    let setup = setup(version, count)?;
    let members = setup.start_as(Program::Stock).await.unwrap();
    fill(&members[0], HOLDING_MIB).await;
    Some(members)
}

async fn compact(member: &Member, revision: i64) {
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    member.client().kv.compact(request).await.unwrap();
}

async fn delete(member: &Member, key: &'static str, range_end: &'static str) {
    let request = DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..Default::default()
    };
    member.client().kv.delete_range(request).await.unwrap();
}

/// The member's hash of the history up to a revision, and the ids of its leases.
async fn content(member: &Member, revision: i64) -> (u32, Vec<i64>) {
    // This read waits until the member has applied that revision.
    member.client().get("any").await.unwrap();
    let mut maintenance = MaintenanceClient::new(member.channel());
    let hash = maintenance.hash_kv(HashKvRequest { revision }).await;
    let mut leases = LeaseClient::new(member.channel());
    let listed = leases.lease_leases(LeaseLeasesRequest {}).await.unwrap();
    let mut ids: Vec<i64> = listed.get_ref().leases.iter().map(|it| it.id).collect();
    ids.sort();
    (hash.unwrap().into_inner().hash, ids)
}

#[tokio::test]
async fn the_needs_of_a_switch_are_shown_before_it_begins() {
    let Some(setup) = setup("3.6", 1) else { return };
    let members = setup.start_as(Program::Stock).await.unwrap();
    let member = &members[0];
    member.set_variable("ETCD_SWITCH_AFTER", "1h");
    member.replace(Program::Ours).await.unwrap();
    let needs = ["MiB of memory", "MiB of disk", "s while etcd serves"];
    for words in needs {
        wait_reason(member, words).await;
    }
    let status = |flags: &[&str]| {
        let mut command = Command::new(member.bin().join("etcd"));
        command.arg("status").args(flags);
        run(command.env("ETCD_DATA_DIR", member.data_dir()))
    };
    let shows = async || {
        status(&[]).is_ok_and(|text| {
            text.contains("ETCD_SWITCH_AFTER") && needs.iter().all(|words| text.contains(words))
        })
    };
    member.wait_until("in `etcd status`", shows).await.unwrap();
    assert!(status(&["--check"]).is_err());
}

#[tokio::test]
async fn members_whose_files_differ_do_not_stop_etcd() {
    let Some(setup) = setup("3.6", 2) else { return };
    let members = setup.start_as(Program::Stock).await.unwrap();
    members.client(1).put("key", "precious").await.unwrap();
    members[1].stop().await.unwrap();
    let mut damage = Command::new("sed");
    damage
        .env("LC_ALL", "C")
        .args(["-i", "s/precious/precioux/g"]);
    run(damage.arg(members[1].data_dir().join("member/snap/db"))).unwrap();
    let mut logs = begin_switch(&members, Engine::Journal).await;
    for member in members.iter() {
        wait_reason(member, "etcd has other data than the import").await;
    }
    assert!(logs.iter_mut().all(|log| log.count("stopping") == 0));
}

/// The members compare their copies only with what our own reader finds in etcd's file. This test
/// compares them with etcd's hash.
#[tokio::test]
async fn etcd_is_copied_exactly_while_it_serves() {
    check_exact_copy("3.6").await;
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn other_versions_of_etcd_are_copied_exactly() {
    check_exact_copy("3.5").await;
    check_exact_copy("3.7").await;
}

/// One member's copy is paused, so that all the changes fall between the base and the stop.
async fn check_exact_copy(version: &str) {
    let Some(members) = filled(version, 3).await else {
        return;
    };
    let member = &members[0];
    let mut client = member.client();
    let old = client.put("fill/0", "overwritten").await.unwrap();
    let writer = members.record();
    let mut logs = begin_switch(&members, Engine::Journal).await;
    let copy = pause_at(member, &mut logs[0], "loading", COPY).await;
    for log in logs.chunks_mut(1) {
        first_at(log, "loading").await;
    }

    let mut leases = LeaseClient::new(member.channel());
    for id in [1, 2, 3] {
        let grant = LeaseGrantRequest { id, ttl: 600 };
        leases.lease_grant(grant).await.unwrap();
    }
    for lease in [1, 2] {
        let put = PutRequest {
            key: format!("leased/{lease}").into(),
            lease,
            ..Default::default()
        };
        client.kv.put(put).await.unwrap();
    }
    let revoke = LeaseRevokeRequest { id: 1 };
    leases.lease_revoke(revoke).await.unwrap();
    delete(member, "fill/1", "fill/3").await;
    compact(member, old).await;
    for member in members.iter() {
        let mut maintenance = MaintenanceClient::new(member.channel());
        maintenance.defragment(DefragmentRequest {}).await.unwrap();
    }
    fill(member, 2).await;
    let last = client.put("last", "write").await.unwrap();
    let of_etcd = content(member, last).await;
    assert_eq!(logs[0].count("stopping"), 0, "the copy was paused too late");

    Signal::Continue.send_to(copy);
    wait_engine(&members, Engine::Journal).await;
    writer.check(&members).await.unwrap();
    for member in members.iter() {
        assert_eq!(content(member, last).await, of_etcd, "etcd {version}");
    }
    println!("etcd {version}: {} attempts", logs[0].count("beginning"));
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn a_compaction_that_overtakes_the_feeder_costs_no_pause() {
    let Some(members) = filled("3.6", 1).await else {
        return;
    };
    let member = &members[0];
    let mut client = member.client();
    client.put("deleted", "copied").await.unwrap();
    let mut logs = begin_switch(&members, Engine::Journal).await;
    let feeder = pause_at(member, &mut logs[0], "imported", JOB).await;
    delete(member, "deleted", "").await;
    compact(member, client.put("last", "write").await.unwrap()).await;
    Signal::Continue.send_to(feeder);
    wait_engine(&members, Engine::Journal).await;
    member.wait_log("has overtaken the copy").await.unwrap();
    assert_eq!(logs[0].wait_count("stopping").await, 1);
    assert_eq!(member.client().get("deleted").await.unwrap(), None);
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn a_slow_etcd_ends_the_attempt_without_a_pause() {
    let Some(members) = filled("3.6", 1).await else {
        return;
    };
    let member = &members[0];
    let mut logs = begin_switch(&members, Engine::Journal).await;
    pause_at(member, &mut logs[0], "loading", COPY).await;
    let etcd = member.child("stock").unwrap();
    Signal::Stop.send_to(etcd);
    member.wait_log("etcd has become slow").await.unwrap();
    assert_eq!(logs[0].count("stopping"), 0);
    Signal::Continue.send_to(etcd);
    wait_engine(&members, Engine::Journal).await;
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn a_member_that_is_stopped_in_an_attempt_begins_another() {
    let Some(members) = filled("3.6", 3).await else {
        return;
    };
    let writer = members.record();
    let mut logs = begin_switch(&members, Engine::Journal).await;
    pause_at(&members[0], &mut logs[0], "loading", COPY).await;
    members[0].replace(Program::Ours).await.unwrap();
    wait_engine(&members, Engine::Journal).await;
    for log in &mut logs {
        assert_eq!(log.wait_count("stopping").await, 1);
    }
    writer.check(&members).await.unwrap();
}
