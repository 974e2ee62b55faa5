//! Slow nodes: a short timer may ask another node, but discards no work.

use std::time::Duration;

use futures::future::join_all;
use journal_client::{Error, Journal, ReadJournal, RefusalReason, TailSourceNode, TrimPolicy};
use proto::Position;
use tokio::time::{Instant, sleep};

use crate::world::{NAME, OnAppend, World, entry, read, test_settings};

fn slow_down(world: &World, node: usize, millis: u64) {
    world.script(node, |script| {
        script.answer_takes = Duration::from_millis(millis);
    });
}

#[tokio::test(start_paused = true)]
async fn slow_nodes_serve_a_new_client_without_repeated_calls() {
    let world = World::new(3);
    (0..3).for_each(|node| slow_down(&world, node, 2000));
    let cluster = world.cluster(test_settings());
    let name = NAME.parse().unwrap();
    cluster.latest(&name, None).await.unwrap();
    let journal = cluster.journal(&name).await.unwrap();
    journal.check_tail().await.unwrap();
    assert_eq!(read(&world.counts(0).checks), 1);
    // Two for the name, one for the search, and one while the leader is silent.
    assert!(read(&world.counts(1).describes) <= 4);
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_slow_disk_causes_few_questions() {
    let world = World::new(3);
    let journal = world.journal();
    let sync = OnAppend::Delay(Duration::from_millis(1500));
    world.on_append(0, vec![sync; 40]);
    for _ in 0..40 {
        journal.append(entry("slow")).await.unwrap();
    }
    let per_second = read(&world.counts(1).describes) / 60;
    assert!(per_second <= 4, "{per_second}");
    assert_eq!(read(&world.counts(0).append_streams), 1);
}

#[tokio::test(start_paused = true)]
async fn a_frozen_leader_is_left_soon_after_its_successor_is_elected() {
    for (election_ms, late_ms) in [(610, 60), (3010, 260)] {
        let world = World::new(3);
        let journal = world.journal();
        journal.check_tail().await.unwrap();
        world.freeze(0);
        let elected = async {
            sleep(Duration::from_millis(election_ms)).await;
            world.elect(Some(1));
            Instant::now()
        };
        let (tail, elected) = tokio::join!(biased; journal.check_tail(), elected);
        assert_eq!(tail.unwrap().term, 2);
        let late = elected.elapsed();
        assert!(late < Duration::from_millis(late_ms), "{late:?}");
    }
}

/// The nodes name a frozen node for a moment, so no newer term ends the call to it.
#[tokio::test(start_paused = true)]
async fn a_wrongly_named_leader_is_left_within_the_same_term() {
    let world = World::new(3);
    world.freeze(2);
    let hint = |hint: Option<String>| {
        (0..2).for_each(|node| world.script(node, |script| script.hint = hint.clone()));
    };
    hint(Some(world.address(2)));
    let journal = world.journal();
    let corrected = async {
        sleep(Duration::from_millis(100)).await;
        hint(None);
    };
    let begun = Instant::now();
    let (tail, ()) = tokio::join!(biased; journal.check_tail(), corrected);
    tail.unwrap();
    assert!(begun.elapsed() < Duration::from_millis(1500));
}

#[tokio::test(start_paused = true)]
async fn callers_expire_during_a_tail_check_that_goes_on() {
    let world = World::new(3);
    let journal = &world.journal();
    world.script(0, |script| script.hold_checks = true);
    let call = |after| async move {
        sleep(Duration::from_secs(after)).await;
        let begun = Instant::now();
        let failed = journal.check_tail().await;
        assert!(matches!(failed, Err(Error::Unavailable(_))), "{failed:?}");
        begun.elapsed().as_secs()
    };
    assert_eq!(join_all([0, 2].map(call)).await, [5, 5]);
    assert_eq!(read(&world.counts(0).checks), 1);
}

#[tokio::test(start_paused = true)]
async fn a_frozen_follower_delays_a_call_by_one_attempt() {
    let world = World::new(3);
    world.elect(Some(1));
    let cluster = world.cluster(test_settings());
    let name = NAME.parse().unwrap();
    let journal = cluster.journal(&name).await.unwrap();
    world.freeze(0);
    let begun = Instant::now();
    let frozen = TailSourceNode::Node(world.address(0));
    drop(journal.tail_at(Position(1), frozen).await.unwrap());
    cluster.latest(&name, None).await.unwrap();
    cluster.admin().delete(&name).await.unwrap();
    assert_eq!(begun.elapsed().as_secs(), 3);
}

#[tokio::test(start_paused = true)]
async fn an_operators_call_reaches_the_slowest_node_if_it_leads() {
    let world = World::new(3);
    slow_down(&world, 0, 2500);
    let admin = world.cluster(test_settings()).admin();
    let name = "queue".parse().unwrap();
    admin.create(&name, TrimPolicy::Free, 0).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_dropped_connection_costs_no_timeout() {
    let world = World::new(3);
    let journal = world.journal();
    journal.check_tail().await.unwrap();
    world.cut(0);
    let begun = Instant::now();
    journal.check_tail().await.unwrap();
    assert!(begun.elapsed() < Duration::from_millis(100));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_waits_for_syncs_is_kept_but_gives_no_tail() {
    let world = World::new(3);
    let journal = world.journal();
    journal.check_tail().await.unwrap();
    world.script(0, |script| script.syncing = true);
    journal.check_leader().await.unwrap();
    let refused = journal.check_tail().await;
    assert!(matches!(refused, Err(Error::Refused(why)) if why.reason == RefusalReason::Syncing));
    assert!(
        read(&world.counts(1).describes) <= 1,
        "it was searched again"
    );
    world.elect(None);
    journal.check_leader().await.unwrap_err();
}
