//! Unary calls: the linearizable tail, trims, names, and the operator's calls.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use journal_client::{Error, Journal, ReadJournal, RefusalReason, TrimPolicy};
use proto::{JournalName, Position};
use tokio::time::Instant;

use crate::world::{JOURNAL, NAME, OnCall, World, entry, read, test_settings, with_leader_timeout};

fn name(text: &str) -> JournalName {
    text.parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn check_tail_shares_requests_sent_after_the_call() {
    let world = World::new(3);
    let journal = Arc::new(world.journal());
    journal.append(entry("first")).await.unwrap();
    world.script(0, |script| script.hold_checks = true);
    let ask = || {
        let journal = journal.clone();
        tokio::spawn(async move { journal.check_tail().await.unwrap().tail })
    };
    let early = ask();
    world
        .until(|world| read(&world.counts(0).checks) == 1)
        .await;
    // The node has already computed the answer that it holds back, so that answer misses the entry
    // appended next. The late callers ask after this append, so they must get a newer answer.
    let position = journal.append(entry("second")).await.unwrap();
    let late: Vec<_> = (0..100).map(|_| ask()).collect();
    tokio::time::sleep(Duration::from_millis(20)).await;
    world.script(0, |script| script.hold_checks = false);
    assert_eq!(
        early.await.unwrap(),
        position,
        "the early caller is answered with the old tail"
    );
    for tail in join_all(late).await {
        assert!(
            tail.unwrap() > position,
            "a caller was answered with a tail from before its call"
        );
    }
    assert_eq!(
        read(&world.counts(0).checks),
        2,
        "a hundred callers should share one request"
    );
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_check_tail_does_not_cancel_others() {
    let world = World::new(1);
    let journal = Arc::new(world.journal());
    world.script(0, |script| script.hold_checks = true);
    let leaves = tokio::time::timeout(Duration::from_millis(50), journal.check_tail());
    let stays = {
        let journal = journal.clone();
        tokio::spawn(async move { journal.check_tail().await })
    };
    assert!(leaves.await.is_err());
    world.script(0, |script| script.hold_checks = false);
    stays.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn check_tail_is_repeated_at_the_next_leader() {
    let world = World::new(3);
    let journal = Arc::new(world.journal());
    journal.check_tail().await.unwrap();
    world.script(0, |script| script.hold_checks = true);
    let asked = {
        let journal = journal.clone();
        tokio::spawn(async move { journal.check_tail().await })
    };
    world
        .until(|world| read(&world.counts(0).checks) == 2)
        .await;
    world.kill(0);
    world.elect(Some(2));
    assert_eq!(asked.await.unwrap().unwrap().term, 2);
}

/// The leader restarts with a damaged log and waits for repair. A client that asked only this node
/// would never learn of the next leader.
#[tokio::test(start_paused = true)]
async fn an_old_leader_that_restarts_unready_is_left() {
    let world = World::new(3);
    let journal = world.journal();
    journal.check_tail().await.unwrap();
    world.kill(0);
    world.elect(Some(1));
    world.script(0, |script| script.unready = true);
    world.revive(0);
    assert_eq!(journal.check_tail().await.unwrap().term, 2);
}

/// A node of another cluster takes over the leader's address. It has a journal with the same id and
/// claims to lead a newer term, so only its cluster id shows that it is the wrong node.
#[tokio::test(start_paused = true)]
async fn a_node_of_another_cluster_at_the_leaders_address_is_ignored() {
    for unchecked in [false, true] {
        let world = World::new(3);
        let journal = world.journal();
        journal.append(entry("first")).await.unwrap();
        world.script(0, |script| {
            (script.cluster, script.ignores_cluster, script.deposed) =
                (Some("another"), unchecked, Some(9));
        });
        world.cut(0);
        world.elect(Some(1));
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert_eq!(journal.check_tail().await.unwrap().term, 2);
        journal.append(entry("second")).await.unwrap();
        assert_eq!(
            read(&world.counts(0).append_streams),
            1,
            "entries were sent to it"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_tail_that_went_back_is_an_error() {
    let world = World::new(1);
    let journal = world.journal();
    for n in 0..5 {
        journal.append(entry(n.to_string())).await.unwrap();
    }
    world.script(0, |script| script.false_tail = Some(3));
    assert!(matches!(
        journal.check_tail().await,
        Err(Error::Shorter {
            tail: Position(3),
            ..
        })
    ));
}

#[tokio::test(start_paused = true)]
async fn calls_end_at_the_leader_timeout() {
    let world = World::new(3);
    (0..3).for_each(|node| world.freeze(node));
    let journal = world.journal_with(with_leader_timeout(Duration::from_millis(300)));
    let begun = Instant::now();
    assert!(matches!(
        journal.check_tail().await,
        Err(Error::Unavailable(_))
    ));
    assert!(matches!(
        journal.trim(Position(1)).await,
        Err(Error::Unavailable(_))
    ));
    assert!(journal.describe().await.is_err());
    // Each call may take `leader_timeout`, plus the time to finish an attempt that is still running
    // at that deadline.
    assert!(
        begun.elapsed() < Duration::from_secs(6),
        "{:?}",
        begun.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn a_trim_finds_the_leader() {
    let world = World::new(3);
    let journal = world.journal();
    let position = journal.append(entry("first")).await.unwrap();
    world.kill(0);
    world.elect(Some(1));
    assert_eq!(
        journal.trim(position.next()).await.unwrap(),
        position.next()
    );
}

#[tokio::test(start_paused = true)]
async fn names_are_resolved_and_created() {
    let world = World::new(3);
    let cluster = world.cluster(test_settings());
    let seven = cluster.journal(&name(NAME)).await.unwrap();
    assert_eq!(seven.id(), JOURNAL);
    assert_eq!(
        seven.describe().await.unwrap().policy,
        TrimPolicy::Checkpointed
    );
    let absent = cluster.journal(&name("absent")).await.err().unwrap();
    assert!(matches!(absent, Error::Refused(why) if why.reason == RefusalReason::NoSuchJournal));
    let made = cluster
        .journal_or_create(&name("absent"), TrimPolicy::Free, 0)
        .await
        .unwrap();
    made.append(entry("in")).await.unwrap();
    assert!(world.with_log(|log| log.created.contains(&"absent".to_owned())));
    assert!(cluster.journal(&name("absent")).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_name_is_resolved_while_some_nodes_are_gone() {
    let world = World::new(3);
    world.kill(0);
    world.freeze(1);
    let begun = Instant::now();
    world
        .cluster(test_settings())
        .journal(&name(NAME))
        .await
        .unwrap();
    assert!(
        begun.elapsed() < Duration::from_millis(800),
        "{:?}",
        begun.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn admin_calls_follow_leader_hints() {
    let world = World::new(3);
    world.kill(0);
    world.elect(Some(2));
    let admin = world.cluster(test_settings()).admin();
    let (journal, new) = admin
        .create(&name("queue"), TrimPolicy::Free, 0)
        .await
        .unwrap();
    assert!(new && journal.policy == TrimPolicy::Free && journal.name == "queue");
    let (_, new) = admin
        .create(&name("queue"), TrimPolicy::Free, 0)
        .await
        .unwrap();
    assert!(!new);
    let listed: Vec<_> = admin
        .list()
        .await
        .unwrap()
        .into_iter()
        .map(|j| j.name)
        .collect();
    assert_eq!(listed, ["queue", NAME]);
    let failed = admin.set_quota(&name("queue"), 1).await;
    assert!(matches!(failed, Err(Error::Unavailable(_))), "{failed:?}");
}

#[tokio::test(start_paused = true)]
async fn uncertain_calls_are_repeated_only_if_idempotent() {
    let world = World::new(1);
    let admin = world.cluster(test_settings()).admin();
    world.script(0, |script| script.catalogue.push_back(OnCall::DoAndCut));
    let (_, new) = admin
        .create(&name("queue"), TrimPolicy::Free, 0)
        .await
        .unwrap();
    assert!(!new, "the second attempt found what the first had made");
    world.script(0, |script| script.catalogue.push_back(OnCall::DoAndCut));
    let outcome = admin.delete(&name("queue")).await;
    assert!(matches!(outcome, Err(Error::Unconfirmed(_))), "{outcome:?}");
    assert_eq!(world.with_log(|log| log.deleted.len()), 1);
    // Even a delete is repeated if it certainly did not happen: here, the node is down and refuses
    // the connection.
    world.kill(0);
    let revived = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        world.revive(0);
    };
    let queue = name("queue");
    let (deleted, ()) = tokio::join!(admin.delete(&queue), revived);
    deleted.unwrap();
}
