//! A client that moves to another adapter by the shared name passes no supervisor. It must still
//! get no stale read, and miss no event (ADR 53). The soak moves clients between adapters that lag,
//! and the members' tests move them during a switch.

use std::time::Duration;

use local_cluster::{Adapter, Deployment, Node, Signal, eventually, run};
use tokio::time::timeout;

use crate::recover::{RAISED, SHORT_WAIT, next, small, start, tool, watch};
use crate::support::{put, serves};

/// How long an adapter that must stay silent is given to say something wrong.
const SILENCE: Duration = Duration::from_secs(3);

/// The first answer that a client gets after it has moved here.
async fn first_read(adapter: &Adapter, key: &str) -> Option<i64> {
    let read = async || adapter.client().get(key).await;
    let found = eventually("the adapter answers", read).await.unwrap();
    found.map(|(_, revision)| revision)
}

#[tokio::test]
async fn an_adapter_that_has_slept_through_a_restore_serves_nothing_of_the_old_state() {
    let deployment = start(2).await;
    let [awake, asleep] = &deployment[..] else {
        unreachable!()
    };
    let snapshot = deployment.path("early.db");
    put(awake, "early").await;
    let save = [
        "restore",
        "--from",
        &awake.client_url(),
        "--file",
        &snapshot,
    ];
    run(&mut tool(&deployment, &save)).unwrap();
    let undone = put(awake, "undone").await;
    serves(asleep, &["undone"], &[]).await;

    asleep.send(Signal::Stop);
    let restore = ["restore", "--from", &snapshot, "--replace", "--yes"];
    run(&mut tool(&deployment, &restore)).unwrap();
    let after = put(awake, "after").await;
    asleep.send(Signal::Continue);

    assert_eq!(first_read(asleep, "undone").await, None);
    assert_eq!(first_read(asleep, "after").await, Some(after));
    // The end of a failover would also end these watches.
    asleep.wait_ready().await.unwrap();
    let mut from_old_state = watch(&asleep.client(), undone + 1).await;
    assert!(next(&mut from_old_state).await.compact_revision > RAISED);
    let mut from_new_state = watch(&asleep.client(), after).await;
    assert_eq!(next(&mut from_new_state).await.events.len(), 1);
}

/// The machine of n3 and a2 hangs while the others are replaced. The recovery never reaches it.
#[tokio::test]
async fn an_old_machine_that_still_runs_after_a_recovery_serves_no_read() {
    let old = start(2).await;
    let new = Deployment::standalone(0).nodes(small());
    let new = new.prepare().await.unwrap();
    let [survivor, forgotten] = &old[..] else {
        unreachable!()
    };
    let both = [old.journal_endpoints(), new.journal_endpoints()].concat();
    survivor.set_flag("journal-endpoints", &both.join(","));
    survivor.restart().await.unwrap();
    put(survivor, "after").await;
    serves(forgotten, &["after"], &[]).await;

    forgotten.send(Signal::Stop);
    old.nodes()[2].pause();
    old.nodes()[..2].iter().for_each(Node::kill9);
    for node in new.nodes() {
        node.start().unwrap();
    }
    let endpoints = format!("--endpoints={}", survivor.client_url());
    let gone = "--gone=n1,n2,n3,a2";
    let recover = ["recover", "--yes", SHORT_WAIT, gone, &endpoints];
    run(&mut tool(&new, &recover)).unwrap();
    assert!(put(survivor, "after").await > RAISED);
    // The old machine could fail over to this adapter, and would then be right by luck.
    survivor.stop().await.unwrap();
    old.nodes()[2].resume();
    forgotten.send(Signal::Continue);

    let is_unready = async || !forgotten.is_ready().await;
    let mut client = forgotten.client();
    let read = timeout(SILENCE, client.get("after")).await;
    assert!(!matches!(read, Ok(Ok(_))), "{read:?}");
    eventually("the old adapter is unready", is_unready)
        .await
        .unwrap();
    let written = timeout(SILENCE, client.put("after", "lost")).await;
    assert!(!matches!(written, Ok(Ok(_))), "{written:?}");
}

#[tokio::test]
async fn an_address_that_now_belongs_to_another_cluster_serves_no_read() {
    let start = || Deployment::standalone(1).tls().start();
    let (ours, theirs) = tokio::try_join!(start(), start()).unwrap();
    let mut client = ours.client(0);
    client.put("key", "ours").await.unwrap();
    ours[0].stop().await.unwrap();

    let taken = format!("{},{}", theirs[0].client_url(), ours[0].client_url());
    theirs[0].set_flag("listen-client-urls", &taken);
    theirs[0].restart().await.unwrap();
    put(&theirs[0], "key").await;
    let is_refused = async || match ours.client(0).get("key").await {
        Ok(value) => panic!("the other cluster has answered: {value:?}"),
        Err(error) => format!("{error:?}")
            .contains("certificate")
            .then_some(())
            .ok_or(error),
    };
    eventually("the certificate is refused", is_refused)
        .await
        .unwrap();
}
