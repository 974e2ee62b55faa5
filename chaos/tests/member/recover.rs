//! The worst day of members: `recover` names the furthest copy, and `--force-new-cluster` continues
//! it.

use std::process::Command;

use local_cluster::members::Member;
use local_cluster::{Deployment, Recorder, Running, Signal, Timers, Workload, Written};
use proto::NodeId;

use crate::operator::*;

fn succeeds(program: &str, args: &[&str]) -> bool {
    Command::new(program).args(args).status().unwrap().success()
}

fn recover(members: &Deployment, args: &[&str]) -> Running {
    members
        .spawn(members.tool("etcd-adapter", &[&["recover"], args].concat()))
        .unwrap()
}

/// Repeats the command until it prints this text, because members answer only some time after their
/// start. It must fail.
pub async fn fails_with(members: &Deployment, args: &[&str], text: &str) -> String {
    let mut printed = String::new();
    let prints = async || {
        printed = recover(members, args).finish().await.unwrap_err();
        println!("{printed}");
        printed.contains(text)
    };
    members[0].wait_until(text, prints).await.unwrap();
    printed
}

async fn write(through: &[Member]) -> Written {
    Recorder::start(through, Workload::default())
        .check(through)
        .await
        .unwrap()
}

/// Returns the revision.
pub async fn put(member: &Member, key: &str) -> i64 {
    let puts = async || member.client().put(key, "x").await;
    member.wait_until("taking a write", puts).await.unwrap()
}

pub async fn has(member: &Member, key: &str) -> bool {
    let reads = async || member.client().get(key).await;
    let found = member.wait_until("answering a read", reads).await.unwrap();
    found.is_some()
}

pub async fn force(member: &Member) {
    member.set_flag("force-new-cluster", "true");
    member.restart().await.unwrap();
}

/// Of four members, `m0` is behind, and `m2` and `m3` are lost.
#[tokio::test]
async fn recover_names_the_furthest_copy_and_changes_nothing() {
    let members = Deployment::drop_in(4)
        .timers(Timers::Short)
        .prepare()
        .await
        .unwrap();
    let archive = members.path("archive");
    let behind = &members[0];
    let furthest = &members[1];
    std::fs::create_dir(&archive).unwrap();
    members.set_variable("ETCD_ARCHIVE", &archive);
    members.set_variable("ETCD_ARCHIVE_EVERY", "100ms");
    members.start().await.unwrap();
    let id = listed_id(behind).await;
    behind.stop().await.unwrap();
    let written = write(&members[1..]).await;
    let is_archived = async || {
        let dry_run = members.tool(
            "etcd-adapter",
            &["restore", "--from", &archive, "--replace"],
        );
        let printed = members.spawn(dry_run).unwrap().finish().await.unwrap_err();
        let revision = printed
            .split("It has revision ")
            .nth(1)
            .and_then(|rest| rest.split(',').next()?.parse().ok());
        revision.is_some_and(|revision: i64| revision >= written.revision())
    };
    furthest.wait_until("archived", is_archived).await.unwrap();
    recover(&members, &[]).finish().await.unwrap();
    // A node that has led may lead again after its start, and would then bring the other one up to
    // date.
    let leader = NodeId(node_status(&members[2]).await.unwrap().node_id);
    for group in node_status(furthest).await.unwrap().groups {
        let moved = async || {
            journal(furthest)
                .transfer_leader(group.id(), Some(leader))
                .await
                .is_ok()
        };
        furthest.wait_until("following", moved).await.unwrap();
    }
    furthest.stop().await.unwrap();
    members[2..].iter().for_each(|lost| lost.wipe().unwrap());

    let place = furthest.data_dir().display().to_string();
    fails_with(
        &members,
        &[&place, "--gone", "m0,m1,m2,m3"],
        &format!("The furthest copy is {place}/member/"),
    )
    .await;

    [behind, furthest]
        .iter()
        .for_each(|member| member.start().unwrap());
    let plan = fails_with(
        &members,
        &["--gone", "m2,m3", "--yes"],
        "The furthest member is m1",
    )
    .await;
    assert!(
        plan.contains("the adapter m0") && plan.contains("writes through m2, m3 from"),
        "{plan}"
    );
    assert_eq!(node_status(furthest).await.unwrap().members.len(), 4);

    // The adapter's answer does not speak for its node, which may hold more.
    Signal::Stop.send_to(furthest.child("node").unwrap());
    recover(&members, &["--gone", "m2,m3"])
        .wait_printed("the node of the member m1 is silent")
        .await
        .unwrap();

    // The archive makes up for the loss of that member, too.
    furthest.wipe().unwrap();
    force(behind).await;
    written.check(behind).await.unwrap();
    assert_eq!(listed_id(behind).await, id);
}

#[tokio::test]
async fn a_deposed_leaders_write_reuses_no_revision() {
    let members = Deployment::drop_in(3).start().await.unwrap();
    let deposed = &members[0];
    let others = &members[1..];
    let log = deposed
        .data_dir()
        .join("member/journal")
        .display()
        .to_string();
    let leads = async || {
        let node = node_status(deposed).await.unwrap();
        for group in &node.groups {
            let _ = journal(deposed)
                .transfer_leader(group.id(), Some(NodeId(node.node_id)))
                .await;
        }
        node.groups.iter().all(|group| group.leads())
    };
    deposed.wait_until("leading", leads).await.unwrap();
    deposed.client().put("key", "old").await.unwrap();
    others
        .iter()
        .for_each(|other| Signal::Stop.send_to(other.child("node").unwrap()));
    let mut client = deposed.client();
    tokio::spawn(async move { client.put("key", "unacknowledged").await });
    let has_appended = async || succeeds("grep", &["-rqF", "unacknowledged", &log]);
    deposed
        .wait_until("holding an unacknowledged put", has_appended)
        .await
        .unwrap();
    members.iter().for_each(Member::kill9);

    others.iter().for_each(|other| other.start().unwrap());
    let put = async || others[0].client().put("key", "acknowledged").await;
    let acknowledged = others[0]
        .wait_until("acknowledging a put", put)
        .await
        .unwrap();
    others.iter().for_each(|lost| lost.wipe().unwrap());

    force(deposed).await;
    let (value, revision) = deposed.client().get("key").await.unwrap().unwrap();
    assert!(value.starts_with(b"unacknowledged"), "{value:?}");
    assert!(
        revision > acknowledged,
        "revision {revision} has two meanings"
    );
}

/// As with `cp -r`, the journal is copied first, and the adapter's directory after a further write.
#[tokio::test]
async fn a_single_member_serves_from_a_copy_of_its_running_directory() {
    let members = Deployment::drop_in(1).start().await.unwrap();
    let member = &members[0];
    let journal = member.data_dir().join("member/journal");
    let copy = members.path("copy");
    for store in ["empty", "stale", "further"] {
        // The stop flushes the store.
        member.restart().await.unwrap();
        let copied = format!("copied-{store}");
        put(member, &copied).await;
        let node = member.child("node").unwrap();
        Signal::Stop.send_to(node);
        assert!(succeeds("cp", &["-r", journal.to_str().unwrap(), &copy]));
        Signal::Continue.send_to(node);
        let late = format!("late-{store}");
        let served = put(member, &late).await;
        if store == "further" {
            member.stop().await.unwrap();
        } else {
            member.kill9();
        }
        if store == "empty" {
            std::fs::remove_dir_all(member.data_dir().join("member/adapter/store")).unwrap();
        }
        std::fs::remove_dir_all(&journal).unwrap();
        std::fs::rename(&copy, &journal).unwrap();

        member.restart().await.unwrap();
        assert!(has(member, &copied).await, "{store}");
        assert!(store != "further" || has(member, &late).await);
        assert!(put(member, "after").await > served, "{store}");
    }
    assert!(!member.log_text().contains("do not wipe"));
}

/// The only copy is the directory of a node, such as the small third one.
#[tokio::test]
async fn members_that_began_anew_continue_from_a_nodes_directory() {
    let members = Deployment::drop_in(1).start().await.unwrap();
    let member = &members[0];
    let copy = members.path("copy");
    put(member, "kept").await;
    member.stop().await.unwrap();
    std::fs::rename(member.data_dir().join("member/journal"), &copy).unwrap();
    member.wipe().unwrap();
    member.restart().await.unwrap();

    fails_with(&members, &[&copy, "--yes"], "has two branches").await;
    let continues = recover(&members, &[&copy, "--continue", &copy, "--yes"]);
    continues.finish().await.unwrap();
    assert!(has(member, "kept").await);
}

/// `m0` and `m1` acknowledge writes. Then `m1` returns from an earlier image, and forms a majority
/// with `m2`.
#[tokio::test]
async fn a_fork_is_shown_and_the_chosen_branch_continues() {
    let members = Deployment::drop_in(3)
        .timers(Timers::Short)
        .start()
        .await
        .unwrap();
    let honest = &members[0];
    let returned = &members[1];
    let others = &members[1..];
    let data = returned.data_dir().display().to_string();
    let image = members.path("image");
    let store = honest.data_dir().join("member/adapter/store");
    let stale_store = members.path("stale-store");
    write(&members).await;
    honest.stop().await.unwrap();
    assert!(succeeds(
        "cp",
        &["-a", store.to_str().unwrap(), &stale_store]
    ));
    honest.restart().await.unwrap();
    members[2].stop().await.unwrap();
    returned.stop().await.unwrap();
    assert!(succeeds("cp", &["-a", &data, &image]));
    returned.restart().await.unwrap();
    let written = write(&members[..1]).await;
    honest.stop().await.unwrap();
    // A crash leaves the store behind the log.
    std::fs::remove_dir_all(&store).unwrap();
    std::fs::rename(&stale_store, &store).unwrap();
    returned.wipe().unwrap();
    assert!(succeeds("cp", &["-a", &image, &data]));
    others.iter().for_each(|other| other.start().unwrap());
    write(others).await;

    honest.start().unwrap();
    let warns = async || {
        let page = honest.page("/readyz").await;
        page.is_ok_and(|it| {
            it.status == 503 && it.body.contains("forked") && it.body.contains("do not wipe")
        })
    };
    honest
        .wait_until("reporting the fork", warns)
        .await
        .unwrap();
    let has_stopped = async || {
        node_status(honest)
            .await
            .is_some_and(|node| node.fork.is_some())
    };
    honest
        .wait_until("keeping its log apart", has_stopped)
        .await
        .unwrap();
    fails_with(&members, &[], "has two branches").await;
    recover(&members, &["--continue", "m0", "--yes"])
        .wait_printed("is recovered")
        .await
        .unwrap();
    write(others).await;
    written.check(returned).await.unwrap();
    assert!(!honest.is_ready().await, "its node cannot vote");

    assert_eq!(list(returned).await.unwrap().len(), 3);
    remove(returned, record_of(honest, returned).await.unwrap().id).await;
    honest.wipe().unwrap();
    add(returned, honest, false).await;
    honest.set_flag("initial-cluster-state", "existing");
    honest.restart().await.unwrap();
    written.check(honest).await.unwrap();
    recover(&members, &[]).finish().await.unwrap();
}
