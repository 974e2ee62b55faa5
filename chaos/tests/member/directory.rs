//! The data directory under an operator who errs: stock etcd meets the guard file, files are
//! deleted, and `--force-new-cluster` is used and forgotten.

use std::process::Command;

use local_cluster::members::{Member, Program, Stock, stock};
use local_cluster::{Deployment, Recorder, Signal, Workload};
use proto::etcd::RangeRequest;
use proto::etcd::kv_client::KvClient;

use crate::operator::{join, list, status, wait_for_voters};

/// The name, size and time of change of each file. Stock etcd touches the directories to see
/// whether it may write.
fn files(member: &Member) -> String {
    let listed = Command::new("find")
        .arg(member.data_dir())
        .args(["-type", "f", "-printf", "%p %s %T@\n"])
        .output()
        .unwrap();
    String::from_utf8(listed.stdout).unwrap()
}

/// Starts the member, which must exit with an error that contains `why`.
async fn refuses(member: &Member, why: &str) {
    let before = member.log_text().len();
    member.start_as(Program::Ours).unwrap();
    assert!(!member.wait_end().await.unwrap().success());
    assert!(member.log_text()[before..].contains(why), "{why}");
}

async fn stock_etcd_exits(member: &Member) {
    let before = files(member);
    member.start_as(Program::Stock).unwrap();
    assert!(!member.wait_end().await.unwrap().success());
    assert_eq!(files(member), before);
}

#[tokio::test]
async fn stock_etcd_exits_on_a_forming_and_on_a_formed_directory() {
    for version in Stock::VERSIONS {
        let Some(stock) = stock(version) else {
            continue;
        };
        let members = Deployment::drop_in(2).stock(stock).prepare().await.unwrap();
        let member = &members[0];
        member.start_as(Program::Ours).unwrap();
        member.wait_log("forming the cluster").await.unwrap();
        member.kill9();
        stock_etcd_exits(member).await;

        member.set_flag("initial-cluster", &format!("m0={}", member.peer_url()));
        member.start_as(Program::Ours).unwrap();
        member.wait_ready().await.unwrap();
        member.stop().await.unwrap();
        stock_etcd_exits(member).await;
        member.set_flag("force-new-cluster", "true");
        member.set_flag("wal-dir", members.dir().join("wal").to_str().unwrap());
        stock_etcd_exits(member).await;
    }
}

#[tokio::test]
async fn a_deleted_guard_file_is_set_again_unless_stock_etcd_came_first() {
    let Some(stock) = stock("3.7") else { return };
    let members = Deployment::drop_in(1).stock(stock).start().await.unwrap();
    let member = &members[0];
    let writer = members.record();
    let guard_file = member.data_dir().join("member/snap");
    std::fs::remove_file(&guard_file).unwrap();
    member
        .wait_until("guarded again", async || guard_file.is_file())
        .await
        .unwrap();
    let written = writer.check(&members).await.unwrap();

    member.stop().await.unwrap();
    std::fs::remove_file(&guard_file).unwrap();
    member.replace(Program::Stock).await.unwrap();
    member.stop().await.unwrap();
    let before = files(member);
    refuses(
        member,
        "holds both etcd's data and a journal that replaced it: move one away",
    )
    .await;
    assert_eq!(files(member), before);

    for name in ["snap", "wal"] {
        std::fs::rename(
            member.data_dir().join("member").join(name),
            members.dir().join(name),
        )
        .unwrap();
    }
    member.replace(Program::Ours).await.unwrap();
    written.check(member).await.unwrap();
    assert!(guard_file.is_file());
}

#[tokio::test]
async fn a_directory_that_has_lost_a_part_begins_no_empty_cluster() {
    let members = Deployment::drop_in(1).prepare().await.unwrap();
    let member = &members[0];
    let wal = members.dir().join("wal");
    let away = members.dir().join("away");
    member.set_flag("discovery-srv", "example.org");
    refuses(member, "use --initial-cluster").await;
    assert!(!member.data_dir().join("member").exists());
    member.remove_flag("discovery-srv");
    member.set_flag("wal-dir", wal.to_str().unwrap());
    member.start_as(Program::Ours).unwrap();
    let written = members.record().check(&members).await.unwrap();
    member.stop().await.unwrap();

    for (part, why) in [
        (wal, "has lost its data: remove it and add it again"),
        (member.data_dir().join("member"), "member.json is gone"),
        (
            member.data_dir().join("member/member.json"),
            "has the guard file, but no member.json",
        ),
    ] {
        std::fs::rename(&part, &away).unwrap();
        refuses(member, why).await;
        std::fs::rename(&away, &part).unwrap();
    }
    // The store is only a copy. Discovery counts only for an empty directory.
    std::fs::remove_dir_all(member.data_dir().join("member/adapter")).unwrap();
    member.set_flag("discovery-srv", "example.org");
    member.replace(Program::Ours).await.unwrap();
    written.check(member).await.unwrap();
}

async fn keys(member: &Member) -> Vec<bytes::Bytes> {
    let all = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..Default::default()
    };
    let found = KvClient::new(member.channel())
        .range(all)
        .await
        .unwrap()
        .into_inner();
    found.kvs.into_iter().map(|pair| pair.key).collect()
}

#[tokio::test]
async fn force_new_cluster_acts_once_and_only_without_a_majority() {
    let mut members = Deployment::drop_in(3).start().await.unwrap();
    let member = members[0].clone();
    members.record().check(&members).await.unwrap();
    member.stop().await.unwrap();
    member.set_flag("force-new-cluster", "true");
    refuses(&member, "the cluster still works without this member").await;
    // The service manager repeats the start while the others are down for a moment.
    members[1..].iter().for_each(Member::kill9);
    member.start_as(Program::Ours).unwrap();
    member
        .wait_log("was set at the last start too")
        .await
        .unwrap();
    members[1..]
        .iter()
        .for_each(|other| other.start_as(Program::Ours).unwrap());
    member.remove_flag("force-new-cluster");
    member.replace(Program::Ours).await.unwrap();
    members.record().check(&members).await.unwrap();

    let had = keys(&member).await;
    let revision = status(&member).await.header.unwrap().revision;
    member.stop().await.unwrap();
    member.set_flag("force-new-cluster", "true");
    members[1..].iter().for_each(|lost| lost.wipe().unwrap());
    // The first attempt is interrupted.
    member.start_as(Program::Ours).unwrap();
    member.wait_log("forcing a new cluster").await.unwrap();
    member.kill9();
    member.replace(Program::Ours).await.unwrap();
    assert_eq!(
        (keys(&member).await, list(&member).await.unwrap().len()),
        (had, 1)
    );
    assert!(status(&member).await.header.unwrap().revision > revision);
    assert!(
        member
            .data_dir()
            .join("member/journal-before-force/node")
            .exists()
    );

    // With two members, the other has no majority, so only the record keeps the flag from acting
    // again.
    let mut writer = Recorder::start(&members[..1], Workload::default());
    let (new, _) = join(&mut members, &member, &mut writer).await;
    wait_for_voters(&[&member, &new]).await;
    member.replace(Program::Ours).await.unwrap();
    wait_for_voters(&[&member, &new]).await;
    writer.check(&[member, new]).await.unwrap();
}

/// The other members were only down. One of them has also lost its store, and so its record of the
/// journal.
#[tokio::test]
async fn a_majority_does_not_follow_a_member_that_was_forced_by_mistake() {
    let members = Deployment::drop_in(3).start().await.unwrap();
    let forced = &members[0];
    let others = &members[1..];
    members.record().check(&members).await.unwrap();
    forced.stop().await.unwrap();
    let written = Recorder::start(others, Workload::default())
        .check(others)
        .await
        .unwrap();
    others.iter().for_each(Member::kill9);
    forced.set_flag("force-new-cluster", "true");
    forced.replace(Program::Ours).await.unwrap();

    std::fs::remove_dir_all(others[0].data_dir().join("member/adapter")).unwrap();
    others
        .iter()
        .for_each(|member| member.start_as(Program::Ours).unwrap());
    for member in others {
        member.wait_ready().await.unwrap();
        written.check(member).await.unwrap();
    }
    Recorder::start(others, Workload::default())
        .check(others)
        .await
        .unwrap();
}

/// As with etcd, the member that continues has every write that it has acknowledged.
#[tokio::test]
async fn force_new_cluster_keeps_what_only_the_store_holds() {
    let members = Deployment::drop_in(3).start().await.unwrap();
    let member = &members[0];
    members.record().check(&members).await.unwrap();
    // The member's node hangs until it is killed. The adapter uses the other nodes.
    let node = member.child("node").unwrap();
    Signal::Stop.send_to(node);
    let written = Recorder::start(&members[..1], Workload::default())
        .check(&members[..1])
        .await
        .unwrap();
    // If the clients were failed over meanwhile, the adapter catches up before it takes them back.
    status(member).await;
    member.send(Signal::Terminate);
    member.wait_end().await.unwrap();
    members[1..].iter().for_each(|lost| lost.wipe().unwrap());

    member.set_flag("force-new-cluster", "true");
    member.replace(Program::Ours).await.unwrap();
    member
        .wait_log("/member/adapter, up to position")
        .await
        .unwrap();
    written.check(member).await.unwrap();
}
