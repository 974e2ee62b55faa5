//! Appends: the outcome is reported correctly, whatever happens to the leader and the connection.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use journal_client::{AppendError, Entry, Journal, ReadJournal, RefusalReason};
use tokio::time::{Instant, timeout};

use crate::world::{
    OnAppend, World, assert_rejected, assert_unknown, entry, read, test_settings,
    with_leader_timeout,
};

#[tokio::test(start_paused = true)]
async fn a_lost_answer_is_unknown_and_no_entry_is_sent_twice() {
    for step in [OnAppend::TakeAndCut, OnAppend::Cut] {
        let world = World::new(3);
        let journal = world.journal();
        journal.append(entry("first")).await.unwrap();
        world.on_append(0, [step.clone()]);
        assert_unknown(&journal.append(entry("lost")).await);
        journal.append(entry("after")).await.unwrap();
        let taken = matches!(step, OnAppend::TakeAndCut);
        let there: &[&str] = if taken {
            &["first", "lost", "after"]
        } else {
            &["first", "after"]
        };
        assert_eq!(world.texts(), there);
    }
}

#[tokio::test(start_paused = true)]
async fn an_outcome_unknown_to_the_server_is_unknown() {
    let world = World::new(1);
    let journal = world.journal();
    world.on_append(0, [OnAppend::TakeAndReplyUnknown]);
    assert_unknown(&journal.append(entry("perhaps")).await);
    journal.append(entry("after")).await.unwrap();
    assert_eq!(world.texts(), ["perhaps", "after"]);
}

#[tokio::test(start_paused = true)]
async fn entries_not_sent_to_a_dead_leader_go_to_the_next() {
    let world = World::new(3);
    // With a limit of one byte, the client sends one entry at a time, and the other entries wait in
    // its queue.
    world.script(0, |script| script.inflight_bytes_max = Some(1));
    let journal = Arc::new(world.journal());
    journal.append(entry("before")).await.unwrap();
    world.on_append(0, [OnAppend::Hang]);
    let append = |text: String| {
        let journal = journal.clone();
        tokio::spawn(async move { journal.append(entry(text)).await })
    };
    let sent = append("sent".into());
    world
        .until(|world| read(&world.counts(0).entries) == 2)
        .await;
    let waiting: Vec<_> = (0..20).map(|n| append(format!("waiting {n}"))).collect();
    tokio::time::sleep(Duration::from_millis(50)).await;
    world.kill(0);
    world.elect(Some(1));
    for outcome in join_all(waiting).await {
        outcome
            .unwrap()
            .expect("an unsent entry goes to the next leader");
    }
    assert_unknown(&sent.await.unwrap());
    assert_eq!(world.texts().len(), 21);
}

#[tokio::test(start_paused = true)]
async fn a_silent_leader_is_left_at_the_long_deadline() {
    let world = World::new(3);
    let journal = world.journal();
    journal.append(entry("before")).await.unwrap();
    world.freeze(0);
    let begun = Instant::now();
    let sent = journal.append(entry("sent")).await;
    assert_unknown(&sent);
    world.elect(Some(2));
    journal.append(entry("after")).await.unwrap();
    // No node names another leader meanwhile, so only the unanswered ping ends the stream.
    let late = begun.elapsed().checked_sub(journal_client::LONG_DEADLINE);
    assert!(late.unwrap() < Duration::from_secs(3), "{late:?}");
    assert_eq!(world.texts(), ["before", "after"]);
}

#[tokio::test(start_paused = true)]
async fn a_newer_term_ends_streams_to_the_old_leader() {
    let world = World::new(3);
    let journal = Arc::new(world.journal());
    journal.append(entry("before")).await.unwrap();
    // The old leader still believes that it leads, and answers no appends.
    world.on_append(0, [OnAppend::Hang]);
    world.script(0, |script| script.deposed = Some(1));
    let sent = tokio::spawn({
        let journal = journal.clone();
        async move { journal.append(entry("sent")).await }
    });
    world
        .until(|world| read(&world.counts(0).entries) == 2)
        .await;
    world.elect(Some(1));
    let begun = Instant::now();
    let mut tail = journal
        .tail_at(
            proto::Position(2),
            journal_client::TailSourceNode::Node(world.address(2)),
        )
        .await
        .unwrap();
    futures::StreamExt::next(&mut tail).await.unwrap().unwrap();
    assert_unknown(&sent.await.unwrap());
    assert!(
        begun.elapsed() < Duration::from_secs(1),
        "{:?}",
        begun.elapsed()
    );
    journal.append(entry("after")).await.unwrap();
    assert_eq!(world.texts(), ["before", "after"]);
}

#[tokio::test(start_paused = true)]
async fn a_candidate_without_votes_does_not_replace_the_leader() {
    let world = World::new(3);
    world.kill(1);
    world.script(2, |script| script.candidate = Some(2));
    let journal = world.journal_with(with_leader_timeout(Duration::from_secs(1)));
    for n in 0..3 {
        journal.append(entry(n.to_string())).await.unwrap();
        // After the cut, the client marks the leader (node 0) as failed. Its next search therefore
        // does not stop at node 0's answer, but also reads the answer of the candidate (node 2),
        // which carries a higher term.
        world.cut(0);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(world.texts(), ["0", "1", "2"]);
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_fails_to_open_ends_on_both_sides() {
    let world = World::new(3);
    world.elect(Some(1));
    let journal = world.journal_with(with_leader_timeout(Duration::from_millis(300)));
    journal.check_tail().await.unwrap();
    // There is no leader, but node 0 believes that it still leads term 1. It accepts append
    // streams, which the client abandons because it has seen term 2.
    world.script(0, |script| script.deposed = Some(1));
    world.elect(None);
    journal.append(entry("late")).await.unwrap_err();
    assert!(
        read(&world.counts(0).append_streams) > 0,
        "no stream was opened, so nothing was tested"
    );
    world
        .until(|world| read(&world.counts(0).open_streams) == 0)
        .await;
}

#[tokio::test(start_paused = true)]
async fn the_search_for_a_leader_ends_with_the_last_caller() {
    let world = World::new(3);
    world.elect(None);
    let journal = world.journal_with(with_leader_timeout(Duration::from_millis(100)));
    journal.append(entry("late")).await.unwrap_err();
    tokio::time::sleep(Duration::from_millis(500)).await;
    let asked = read(&world.counts(0).describes);
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(read(&world.counts(0).describes), asked);
}

#[tokio::test(start_paused = true)]
async fn stale_leader_hints_do_not_prevent_appends() {
    let world = World::new(3);
    world.elect(Some(2));
    // Both followers give wrong hints: the first names the second, and the second names an address
    // that does not exist.
    world.script(0, |script| script.hint = Some(world.address(1)));
    world.script(1, |script| script.hint = Some("gone:1".into()));
    let journal = world.journal();
    journal.append(entry("in")).await.unwrap();
    journal.check_tail().await.unwrap();
    assert_eq!(world.texts(), ["in"]);
}

#[tokio::test(start_paused = true)]
async fn an_append_waits_for_a_leader() {
    let world = World::new(3);
    world.elect(None);
    let journal = Arc::new(world.journal());
    let waiting = tokio::spawn({
        let journal = journal.clone();
        async move { journal.append(entry("waiting")).await }
    });
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!waiting.is_finished());
    world.elect(Some(1));
    waiting.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_unsent_entry_is_rejected_at_the_leader_timeout() {
    let world = World::new(3);
    world.elect(None);
    let journal = world.journal_with(with_leader_timeout(Duration::from_millis(300)));
    let begun = Instant::now();
    let outcome = journal.append(entry("late")).await;
    assert!(
        matches!(&outcome, Err(AppendError::Rejected(why)) if why.reason.is_transient()),
        "{outcome:?}"
    );
    let took = begun.elapsed();
    assert!(
        took >= Duration::from_millis(300) && took < Duration::from_secs(2),
        "{took:?}"
    );
    world.elect(Some(0));
    journal.append(entry("after")).await.unwrap();
    assert_eq!(world.texts(), ["after"]);
}

#[tokio::test(start_paused = true)]
async fn an_append_without_any_node_is_rejected() {
    let world = World::new(3);
    (0..3).for_each(|node| world.kill(node));
    let journal = world.journal_with(with_leader_timeout(Duration::from_millis(200)));
    let outcome = journal.append(entry("nowhere")).await;
    assert!(
        matches!(outcome, Err(AppendError::Rejected(_))),
        "{outcome:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_missing_journal_is_reported_at_once() {
    let world = World::new(3);
    let journal = world
        .cluster(test_settings())
        .journal_with_id(proto::JournalId(404));
    let begun = Instant::now();
    assert_rejected(
        &journal.append(entry("where?")).await,
        RefusalReason::NoSuchJournal,
    );
    assert!(journal.appender().await.is_err());
    assert!(journal.tail(proto::Position(1)).await.is_err());
    assert!(journal.check_tail().await.is_err());
    assert!(
        begun.elapsed() < Duration::from_secs(2),
        "{:?}",
        begun.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_rejects_ordinary_entries_only() {
    let world = World::new(1);
    let journal = world.journal();
    journal.append(entry("before")).await.unwrap();
    // All entries below go into one message. The node rejects the first entry, an ordinary one, and
    // with it all the others. The client must send the urgent entries again, because there may
    // still be space for them.
    world.on_append(
        0,
        [OnAppend::Reject {
            commit: 0,
            reason: RefusalReason::OutOfSpace,
        }],
    );
    let ordinary = join_all((0..5).map(|n| journal.append(entry(format!("ordinary {n}")))));
    let urgent = join_all((0..3).map(|n| journal.append(Entry::urgent(format!("urgent {n}")))));
    let (ordinary, urgent) = tokio::join!(biased; ordinary, urgent);
    for outcome in &ordinary {
        assert_rejected(outcome, RefusalReason::OutOfSpace);
    }
    assert!(urgent.iter().all(Result::is_ok), "{urgent:?}");
    assert_eq!(
        world.texts(),
        ["before", "urgent 0", "urgent 1", "urgent 2"]
    );
}

/// The client keeps a leader that has refused an entry. Otherwise, on a full disk, every entry
/// would start a search for the leader. A search is expensive, because it asks all nodes and delays
/// reads.
#[tokio::test(start_paused = true)]
async fn a_leader_that_refuses_an_entry_is_not_searched_again() {
    let world = World::new(3);
    let journal = world.journal();
    journal.append(entry("before")).await.unwrap();
    // From here on all nodes name a wrong leader, so a search would fail.
    for node in 0..3 {
        world.script(node, |script| script.hint = Some("gone:1".into()));
    }
    world.on_append(
        0,
        [OnAppend::Reject {
            commit: 0,
            reason: RefusalReason::OutOfSpace,
        }],
    );
    assert_rejected(
        &journal.append(entry("refused")).await,
        RefusalReason::OutOfSpace,
    );
    journal.append(entry("after")).await.unwrap();
    journal.check_tail().await.unwrap();
    assert_eq!(world.texts(), ["before", "after"]);
}

/// A program that reads and then appends leaves its tail stream unpolled, perhaps in the middle of
/// a search.
#[tokio::test(start_paused = true)]
async fn a_search_that_is_not_polled_stops_no_other_call() {
    let world = World::new(3);
    let journal = world.journal_with(with_leader_timeout(Duration::from_secs(60)));
    let mut unpolled = journal.trim(proto::Position(1));
    assert!(futures::poll!(&mut unpolled).is_pending());
    journal.append(entry("after")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_own_appender_ends_before_breaking_the_order() {
    let world = World::new(3);
    let journal = world.journal();
    let appender = journal.appender().await.unwrap();
    world.on_append(
        0,
        [OnAppend::Reject {
            commit: 2,
            reason: RefusalReason::NotLeader,
        }],
    );
    let entries = (0..5).map(|n| entry(n.to_string())).collect();
    let outcomes = join_all(appender.append(entries).await).await;
    assert!(outcomes[..2].iter().all(Result::is_ok));
    assert!(
        outcomes[2..]
            .iter()
            .all(|o| matches!(o, Err(AppendError::Rejected(_))))
    );
    let late = appender
        .append(vec![entry("late")])
        .await
        .pop()
        .unwrap()
        .await;
    assert_rejected(&late, RefusalReason::StreamEnded);
    assert_eq!(world.texts(), ["0", "1"]);
}

#[tokio::test(start_paused = true)]
async fn an_own_appender_survives_a_lost_idle_connection() {
    let world = World::new(3);
    let journal = world.journal();
    let appender = journal.appender().await.unwrap();
    for n in 0..3 {
        let ticket = appender
            .append(vec![entry(n.to_string())])
            .await
            .pop()
            .unwrap();
        ticket.await.unwrap();
        world.cut(0);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(world.texts(), ["0", "1", "2"]);
}

#[tokio::test(start_paused = true)]
async fn an_answer_for_too_many_entries_is_unknown() {
    let world = World::new(1);
    let journal = world.journal();
    world.on_append(0, [OnAppend::Overanswer]);
    assert_unknown(&journal.append(entry("strange")).await);
    journal.append(entry("after")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_unsent_entry_is_dropped_with_its_caller() {
    let world = World::new(1);
    world.elect(None);
    let journal = world.journal();
    let given_up = timeout(
        Duration::from_millis(100),
        journal.append(entry("given up")),
    )
    .await;
    assert!(given_up.is_err());
    world.elect(Some(0));
    journal.append(entry("after")).await.unwrap();
    assert_eq!(world.texts(), ["after"]);
}

#[tokio::test(start_paused = true)]
async fn concurrent_appends_share_messages() {
    let world = World::new(1);
    let journal = world.journal();
    journal.append(entry("warm")).await.unwrap();
    world.on_append(0, [OnAppend::Delay(Duration::from_millis(20))]);
    let outcomes = join_all((0..256).map(|n| journal.append(entry(n.to_string())))).await;
    assert!(outcomes.iter().all(Result::is_ok));
    let messages = read(&world.counts(0).messages);
    assert!(messages <= 6, "257 entries in {messages} messages");
    assert_eq!(read(&world.counts(0).append_streams), 1);
}

#[tokio::test(start_paused = true)]
async fn messages_are_bounded() {
    let world = World::new(1);
    world.script(0, |script| script.inflight_bytes_max = Some(1 << 20));
    let journal = world.journal();
    let payload = vec![b'x'; 30_000];
    let outcomes = join_all((0..200).map(|_| journal.append(Entry::new(payload.clone())))).await;
    assert!(outcomes.iter().all(Result::is_ok));
    assert!(read(&world.counts(0).largest_message) <= 256 << 10);

    // An entry that exceeds the limits on both message size and inflight bytes is still sent, in a
    // message of its own.
    let large = Entry::new(vec![b'y'; 2 << 20]);
    journal.append(large).await.unwrap();
    assert_eq!(read(&world.counts(0).largest_message), 2 << 20);
}

#[tokio::test(start_paused = true)]
async fn bytes_in_flight_stay_within_the_limit_of_the_node() {
    let world = World::new(1);
    world.script(0, |script| script.inflight_bytes_max = Some(1 << 20));
    world.on_append(0, (0..100).map(|_| OnAppend::Ignore));
    let appender = world.journal().appender().await.unwrap();
    let _tickets = appender
        .append((0..100).map(|_| Entry::new(vec![b'x'; 30_000])).collect())
        .await;
    let in_flight = || read(&world.counts(0).most_unanswered);
    while in_flight() < 900_000 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(in_flight() <= 1 << 20, "{} bytes in flight", in_flight());
}

#[tokio::test(start_paused = true)]
async fn callers_wait_while_too_many_bytes_are_unanswered() {
    let world = World::new(1);
    let settings = journal_client::ClientSettings {
        unanswered_bytes_max: 100_000,
        ..test_settings()
    };
    let journal = world.journal_with(settings);
    let appender = journal.appender().await.unwrap();
    world.on_append(0, [OnAppend::Delay(Duration::from_millis(300))]);
    let begun = Instant::now();
    let first = appender.append(vec![Entry::new(vec![0; 60_000])]).await;
    assert!(begun.elapsed() < Duration::from_millis(200));
    let second = appender.append(vec![Entry::new(vec![1; 60_000])]).await;
    assert!(
        begun.elapsed() >= Duration::from_millis(290),
        "the second did not wait for the first"
    );
    // A batch larger than the whole budget (`unanswered_bytes_max`) is accepted once all earlier
    // entries are answered.
    let third = appender
        .append((0..5).map(|_| Entry::new(vec![2; 60_000])).collect())
        .await;
    for ticket in first.into_iter().chain(second).chain(third) {
        ticket.await.unwrap();
    }
    // The whole budget is available again.
    let all = appender.append(vec![Entry::new(vec![3; 99_000])]).await;
    assert!(join_all(all).await.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn a_dropped_journal_answers_and_closes_its_streams() {
    let world = World::new(1);
    let journal = world.journal();
    journal.append(entry("in")).await.unwrap();
    let appender = journal.appender().await.unwrap();
    world
        .until(|world| read(&world.counts(0).open_streams) == 2)
        .await;
    let tickets = appender.append(vec![entry("last")]).await;
    drop((journal, appender));
    for ticket in tickets {
        ticket.await.unwrap();
    }
    world
        .until(|world| read(&world.counts(0).open_streams) == 0)
        .await;
    assert_eq!(world.texts(), ["in", "last"]);
}

#[test]
fn a_runtime_shutdown_answers_all_callers() {
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap()
    };
    let first = runtime();
    let (journal, appender) = first.block_on(async {
        let world = World::new(1);
        let journal = world.journal_with(with_leader_timeout(Duration::from_secs(1)));
        journal.append(entry("in")).await.unwrap();
        let appender = journal.appender().await.unwrap();
        world.script(0, |script| script.hold_checks = true);
        timeout(Duration::from_millis(50), journal.check_tail())
            .await
            .unwrap_err();
        (journal, appender)
    });
    drop(first);
    runtime().block_on(async {
        let outcome = timeout(Duration::from_secs(5), journal.append(entry("late"))).await;
        assert!(outcome.expect("no answer").is_err());
        let ticket = appender.append(vec![entry("late")]).await.pop().unwrap();
        assert!(
            timeout(Duration::from_secs(5), ticket)
                .await
                .expect("no answer")
                .is_err()
        );
        assert!(
            timeout(Duration::from_secs(5), journal.check_tail())
                .await
                .expect("no answer")
                .is_err()
        );
    });
}

#[tokio::test(start_paused = true)]
async fn a_conditional_appender_keeps_its_condition_at_the_next_leader() {
    let world = World::new(3);
    let journal = world.journal();
    let appender = journal
        .appender_at(journal.check_tail().await.unwrap().tail)
        .await
        .unwrap();
    world.on_append(0, [OnAppend::Move { commit: 1, to: 1 }]);
    for ticket in appender
        .append(vec![entry("old leader"), entry("new leader")])
        .await
    {
        ticket
            .await
            .expect("an appender does not conflict with its own entries");
    }
    world.elect(Some(2));
    world
        .until(|world| read(&world.counts(1).open_streams) == 0)
        .await;
    journal.append(entry("successor")).await.unwrap();
    assert_rejected(
        &appender.append_one(entry("late")).await,
        RefusalReason::Conflict,
    );
    assert_eq!(world.texts(), ["old leader", "new leader", "successor"]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_ignores_the_condition_gets_no_entry() {
    let world = World::new(3);
    world.script(1, |script| script.ignores_at = true);
    let journal = world.journal();
    let at = journal.check_tail().await.unwrap().tail;
    let appender = journal.appender_at(at).await.unwrap();
    world.on_append(0, [OnAppend::Move { commit: 0, to: 1 }]);
    let outcome = appender.append_one(entry("conditional")).await;
    assert!(
        matches!(outcome, Err(AppendError::Rejected(_))),
        "{outcome:?}"
    );
    assert!(matches!(
        journal.appender_at(at).await,
        Err(journal_client::Error::Protocol(_))
    ));
    assert_eq!(read(&world.counts(1).entries), 0);
}
