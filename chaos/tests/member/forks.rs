//! Two of three members return to old copies of their directories.

use std::process::Command;

use etcd_replica::directory::StoreDirectory;
use etcd_replica::env::DataDirectory;
use etcd_replica::record::JournalForked;
use local_cluster::{Deployment, Timers, run};

use crate::operator::*;

#[tokio::test]
async fn a_member_with_the_first_branch_reports_the_fork_and_keeps_its_data() {
    let members = Deployment::drop_in(3)
        .timers(Timers::Short)
        .start()
        .await
        .unwrap();
    let [holder, others @ ..] = &members[..] else {
        unreachable!()
    };
    let put = async |number: usize, key: &str| {
        let member = &members[number];
        member
            .wait_until("taking a write", async || {
                member.client().put(key, "x").await.is_ok()
            })
            .await
            .unwrap();
    };
    put(0, "early").await;
    members.stop().await.unwrap();
    for member in others {
        run(Command::new("cp")
            .arg("-a")
            .arg(member.data_dir())
            .arg(members.path(&format!("{}.image", member.name()))))
        .unwrap();
    }
    members.start().await.unwrap();
    put(0, "late").await;
    holder.stop().await.unwrap();
    for member in others {
        member.wipe().unwrap();
    }
    for member in others {
        std::fs::rename(
            members.path(&format!("{}.image", member.name())),
            member.data_dir(),
        )
        .unwrap();
        member.start().unwrap();
    }
    put(1, "second").await;

    for _ in 0..2 {
        holder.kill9();
        holder.start().unwrap();
        let reports = async || {
            let says = |page: local_cluster::Page| {
                page.status == 503 && page.body.contains("do not wipe it")
            };
            node_status(holder)
                .await
                .is_some_and(|status| status.fork.is_some())
                && holder.page("/readyz").await.is_ok_and(says)
        };
        holder
            .wait_until("reporting the fork", reports)
            .await
            .unwrap();
        holder.client().put("refused", "x").await.unwrap_err();
        holder.client().get("early").await.unwrap_err();
        put(2, "the majority works").await;
    }

    let id = listed_id(&members[1]).await;
    let endpoints = members.endpoints().join(",");
    let args = [
        "recover",
        "--yes",
        "--continue",
        &holder.endpoint().to_string(),
        "--endpoints",
        &endpoints,
    ];
    // The command cannot end with success, because a member's node does not join anew by itself.
    let printed = run(members
        .tool("etcd-adapter", &args)
        .args(["--work-dir", &members.path("")]))
    .unwrap_err();
    assert!(printed.contains("replace that member"), "{printed}");
    for member in &members[..] {
        let has_late = async || {
            member
                .client()
                .get("late")
                .await
                .is_ok_and(|value| value.is_some())
        };
        member
            .wait_until("serving the first branch", has_late)
            .await
            .unwrap();
    }
    assert_eq!(listed_id(&members[1]).await, id);
    let troubles = node_status(holder).await.unwrap().troubles.concat();
    assert!(
        troubles.contains("only then replace this member"),
        "{troubles}"
    );
    assert!(!holder.log_text().contains("panicked"));
}

/// An adapter without a store answers no call, so it cannot tell the command of its fork.
#[tokio::test]
async fn recover_fails_beside_a_forked_member_without_a_store() {
    let members = Deployment::drop_in(3).start().await.unwrap();
    let forked = &members[2];
    forked.stop().await.unwrap();
    let directory = StoreDirectory::below(&forked.data_dir().join("member/adapter"));
    let record = directory.record().unwrap().unwrap();
    let record = record.with_fork(JournalForked("another branch".into()));
    directory.keep_record(&record).unwrap();
    directory.discard().unwrap();
    forked.start().unwrap();
    let votes = async || node_status(forked).await.is_some_and(|it| it.ready);
    forked.wait_until("voting", votes).await.unwrap();

    let endpoint = format!("--endpoints={}", members[0].endpoint());
    let printed = run(&mut members.tool("etcd-adapter", &["recover", &endpoint])).unwrap_err();
    assert!(
        printed.contains("m2 runs, and does not answer"),
        "{printed}"
    );
}
