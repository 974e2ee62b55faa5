//! Tail streams: they continue when a connection is lost, and detect every missing entry.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use journal_client::{
    ClientSettings, Journal, OwnNode, ReadJournal, RemoteJournal, TailError, TailSourceNode,
    TailStream,
};
use proto::Position;
use proto::journal as wire;
use proto::journal::tail_reply::Kind;
use tokio::time::{Instant, sleep, timeout};

use crate::world::{OnTail, World, entry, read, test_settings};

async fn fill(world: &World, count: usize) {
    let journal = world.journal();
    for n in 0..count {
        journal.append(entry(n.to_string())).await.unwrap();
    }
}

/// Reads `count` entries, and checks that each run begins where the last one ended.
async fn take(tail: &mut TailStream, next: &mut Position, count: usize) -> Vec<String> {
    let mut texts = Vec::new();
    while texts.len() < count {
        let run = timeout(Duration::from_secs(10), tail.next())
            .await
            .expect("no run arrived");
        let run = run.expect("the stream ended").expect("a run");
        assert_eq!(run.from, *next);
        *next = run.to;
        texts.extend(
            run.entries
                .iter()
                .map(|e| String::from_utf8(e.payload.to_vec()).unwrap()),
        );
    }
    texts
}

fn numbers(range: std::ops::Range<usize>) -> Vec<String> {
    range.map(|n| n.to_string()).collect()
}

async fn end_of(mut tail: TailStream) -> TailError {
    let end = loop {
        match timeout(Duration::from_secs(10), tail.next())
            .await
            .expect("nothing arrived")
        {
            Some(Ok(_)) => {}
            Some(Err(error)) => break error,
            None => panic!("the stream ended without an error"),
        }
    };
    assert!(
        tail.next().await.is_none(),
        "the stream continued after its end"
    );
    end
}

#[tokio::test(start_paused = true)]
async fn a_tail_continues_over_lost_connections() {
    let world = World::new(3);
    fill(&world, 5).await;
    let journal = world.journal();
    let mut next = Position(2);
    let mut tail = journal.tail(next).await.unwrap();
    assert_eq!(take(&mut tail, &mut next, 5).await, numbers(0..5));
    for n in 5..10 {
        world.cut(0);
        world.write(&n.to_string());
        assert_eq!(take(&mut tail, &mut next, 1).await, numbers(n..n + 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_tail_fails_over_when_its_node_dies() {
    let world = World::new(3);
    fill(&world, 3).await;
    let mut next = Position(2);
    world.script(0, |script| script.tails.push_back(OnTail::EndAfter(1)));
    let mut tail = world.journal().tail(next).await.unwrap();
    assert_eq!(take(&mut tail, &mut next, 1).await, numbers(0..1));
    world.kill(0);
    world.elect(Some(1));
    assert_eq!(take(&mut tail, &mut next, 2).await, numbers(1..3));
}

#[tokio::test(start_paused = true)]
async fn a_tail_leaves_a_node_that_is_behind() {
    let world = World::new(3);
    fill(&world, 3).await;
    world.script(0, |script| {
        script.tails.extend([OnTail::Behind, OnTail::Behind])
    });
    let mut next = Position(2);
    let mut tail = world.journal().tail(next).await.unwrap();
    assert_eq!(take(&mut tail, &mut next, 3).await, numbers(0..3));
}

#[tokio::test(start_paused = true)]
async fn entries_trimmed_while_reading_are_a_gap() {
    let world = World::new(1);
    fill(&world, 6).await;
    world.script(0, |script| script.tails.push_back(OnTail::EndAfter(2)));
    let journal = world.journal();
    let mut next = Position(2);
    let mut tail = journal.tail(next).await.unwrap();
    assert_eq!(take(&mut tail, &mut next, 2).await, numbers(0..2));
    journal.trim(Position(6)).await.unwrap();
    assert_eq!(end_of(tail).await, TailError::Gap { start: Position(6) });
}

#[tokio::test(start_paused = true)]
async fn invalid_runs_break_the_tail() {
    let good = |position| wire::TailEntry {
        position,
        payload: Bytes::from_static(b"x"),
        crc: crc32fast::hash(b"x"),
        ..Default::default()
    };
    let run = |from, to, entries| wire::TailRun {
        from,
        to,
        entries,
        watermark: to,
        term: 1,
        ..Default::default()
    };
    let flipped = wire::TailEntry { crc: 7, ..good(2) };
    let cases = [
        ("a hole", run(3, 4, vec![good(3)]), 2),
        ("a repetition", run(1, 2, vec![good(1)]), 2),
        ("a flipped bit", run(2, 3, vec![flipped]), 2),
        (
            "two entries at one position",
            run(2, 4, vec![good(2), good(2)]),
            2,
        ),
        ("an entry beyond its run", run(2, 3, vec![good(3)]), 3),
    ];
    for (what, run, position) in cases {
        let world = World::new(1);
        let reply = wire::TailReply {
            kind: Some(Kind::Run(run)),
        };
        world.script(0, |script| script.tails.push_back(OnTail::Reply(reply)));
        let tail = world.journal().tail(Position(2)).await.unwrap();
        match end_of(tail).await {
            TailError::Broken { at, .. } => assert_eq!(at, Position(position), "{what}"),
            other => panic!("{what}: {other}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_gap_is_a_protocol_violation() {
    let world = World::new(1);
    let reply = wire::TailReply {
        kind: Some(Kind::Gap(wire::Gap { start: 2 })),
    };
    world.script(0, |script| script.tails.push_back(OnTail::Reply(reply)));
    let tail = world.journal().tail(Position(2)).await.unwrap();
    assert!(matches!(end_of(tail).await, TailError::Failed(_)));
}

#[tokio::test(start_paused = true)]
async fn only_readers_that_prefer_the_leader_follow_it() {
    let world = World::new(3);
    fill(&world, 1).await;
    let journal = world.journal();
    let mut next = Position(2);
    let mut next_fixed = Position(2);
    let mut tail = journal.tail(next).await.unwrap();
    let fixed = TailSourceNode::Node(world.address(2));
    let mut tail_fixed = journal.tail_at(next, fixed).await.unwrap();
    take(&mut tail, &mut next, 1).await;
    take(&mut tail_fixed, &mut next_fixed, 1).await;
    assert_eq!(read(&world.counts(0).tails), 1);
    world.elect(Some(1));
    // The reader learns of the new term only while its stream is polled.
    let reading = tokio::spawn(async move {
        let mut seen = 0;
        while seen < 1 {
            seen += tail.next().await.unwrap().unwrap().entries.len();
        }
        tail
    });
    world.until(|world| read(&world.counts(1).tails) == 1).await;
    journal.append(entry("1")).await.unwrap();
    drop(reading.await.unwrap());
    take(&mut tail_fixed, &mut next_fixed, 1).await;
    assert_eq!(read(&world.counts(2).tails), 1);
}

#[tokio::test(start_paused = true)]
async fn a_tail_can_be_read_from_the_nearest_node() {
    let world = World::new(3);
    fill(&world, 2).await;
    world.kill(0);
    let settings = ClientSettings {
        tail_from: TailSourceNode::Nearest,
        ..test_settings()
    };
    let mut next = Position(2);
    let mut tail = world.journal_with(settings).tail(next).await.unwrap();
    assert_eq!(take(&mut tail, &mut next, 2).await, numbers(0..2));
}

/// A client on the machine of node 2. Its journal is busy from 1,000 bytes a second on.
struct BesideNode {
    world: World,
    journal: RemoteJournal,
    tail: TailStream,
    next: Position,
}

impl BesideNode {
    async fn new() -> BesideNode {
        BesideNode::with_own_node(Some(2)).await
    }

    /// With `None`, the client is on no node's machine after all.
    async fn with_own_node(node: Option<usize>) -> BesideNode {
        let world = World::new(3);
        let journal = world.journal();
        let own = TailSourceNode::Own(OwnNode {
            address: node.map(|node| world.address(node)),
            busy_bytes_per_second: 1000,
        });
        let next = Position(2);
        let tail = journal.tail_at(next, own).await.unwrap();
        BesideNode {
            world,
            journal,
            tail,
            next,
        }
    }

    /// Appends ten entries a second, and reads each. Returns the longest wait for an entry.
    async fn write(&mut self, seconds: u32, entry_bytes: usize) -> Duration {
        let mut longest = Duration::ZERO;
        for _ in 0..10 * seconds {
            sleep(Duration::from_millis(100)).await;
            let text = "x".repeat(entry_bytes);
            self.journal.append(entry(&text)).await.unwrap();
            let begun = Instant::now();
            assert_eq!(take(&mut self.tail, &mut self.next, 1).await, [text]);
            longest = longest.max(begun.elapsed());
            // An adapter goes on waiting for the next entry, too.
            let _ = timeout(Duration::from_millis(1), self.tail.next()).await;
        }
        longest
    }

    /// Whether the leader, and whether the own node, sends entries of this size.
    async fn senders(&mut self, entry_bytes: usize) -> [bool; 2] {
        self.write(3, entry_bytes).await;
        let sent = |world: &World| [0, 2].map(|node| read(&world.counts(node).tail_bytes));
        let before = sent(&self.world);
        self.write(1, entry_bytes).await;
        let after = sent(&self.world);
        [after[0] > before[0], after[1] > before[1]]
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_busy_journal_is_read_from_the_own_node_alone() {
    let mut client = BesideNode::new().await;
    assert_eq!(client.senders(10).await, [true, false]);
    assert_eq!(client.senders(500).await, [false, true]);
    assert_eq!(client.senders(10).await, [true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_client_without_a_node_reads_a_busy_journal_from_a_follower_that_works() {
    for fail in [World::freeze, World::kill] {
        let mut client = BesideNode::with_own_node(None).await;
        assert_eq!(client.senders(10).await, [true, false]);
        assert_eq!(client.senders(500).await, [false, false]);
        assert!(read(&client.world.counts(1).tail_bytes) > 0);

        fail(&client.world, 1);
        let longest = client.write(40, 500).await;
        assert!(longest < Duration::from_millis(220), "{longest:?}");
        assert_eq!(client.senders(500).await, [false, true]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_own_node_costs_a_fifth_of_a_second_at_most() {
    for fail in [World::freeze, World::kill] {
        let mut client = BesideNode::new().await;
        assert_eq!(client.senders(500).await, [false, true]);
        fail(&client.world, 2);
        let longest = client.write(1, 500).await;
        assert!(longest < Duration::from_millis(220), "{longest:?}");
        let longest = client.write(20, 500).await;
        assert!(longest < Duration::from_millis(20), "{longest:?}");

        client.world.revive(2);
        client.write(10, 500).await;
        assert_eq!(client.senders(500).await, [false, true]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_node_is_left_when_others_have_more() {
    let world = World::new(3);
    fill(&world, 2).await;
    world.script(2, |script| script.tails.push_back(OnTail::Silence));
    let journal = world.journal();
    let silent = TailSourceNode::Node(world.address(2));
    let mut next = Position(2);
    let mut tail = journal.tail_at(next, silent).await.unwrap();
    journal.check_tail().await.unwrap();
    let begun = Instant::now();
    assert_eq!(take(&mut tail, &mut next, 2).await, numbers(0..2));
    assert!(
        begun.elapsed() < Duration::from_secs(5),
        "{:?}",
        begun.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn a_client_that_only_reads_detects_a_cut_off_node() {
    let world = World::new(3);
    fill(&world, 2).await;
    world.script(2, |script| script.tails.push_back(OnTail::Silence));
    let mut next = Position(2);
    let mut tail = world
        .journal()
        .tail_at(next, TailSourceNode::Node(world.address(2)))
        .await
        .unwrap();
    assert_eq!(take(&mut tail, &mut next, 2).await, numbers(0..2));
}

/// The reader leaves a node that is silent for longer than the stall timeout, and a slow run looks
/// like silence until it has arrived completely. So the timeout must grow, or the reader would
/// leave every node before the run arrives.
#[tokio::test(start_paused = true)]
async fn a_run_that_is_slow_from_every_node_arrives() {
    let world = World::new(3);
    fill(&world, 2).await;
    (0..3).for_each(|node| {
        world.script(node, |script| {
            script.run_takes = Some(Duration::from_secs(3))
        })
    });
    let mut next = Position(2);
    let mut tail = world.journal().tail(next).await.unwrap();
    assert_eq!(take(&mut tail, &mut next, 2).await, numbers(0..2));
}

#[tokio::test(start_paused = true)]
async fn one_node_with_invalid_runs_does_not_break_the_tail() {
    let world = World::new(3);
    fill(&world, 2).await;
    let flipped = wire::TailEntry {
        position: 2,
        payload: Bytes::from_static(b"x"),
        crc: 7,
        ..Default::default()
    };
    let run = wire::TailRun {
        from: 2,
        to: 3,
        entries: vec![flipped],
        watermark: 3,
        term: 1,
        ..Default::default()
    };
    let reply = wire::TailReply {
        kind: Some(Kind::Run(run)),
    };
    // After node 0's invalid run, the reader tries node 1, which is down, and then node 0 again. So
    // node 0 sends the invalid run twice, which must not count as two nodes sending one.
    world.script(0, |script| {
        script
            .tails
            .extend([OnTail::Reply(reply.clone()), OnTail::Reply(reply)])
    });
    world.kill(1);
    let mut next = Position(2);
    let mut tail = world.journal().tail(next).await.unwrap();
    assert_eq!(take(&mut tail, &mut next, 2).await, numbers(0..2));
}

#[tokio::test(start_paused = true)]
async fn flow_control_bounds_the_bytes_sent_to_a_slow_reader() {
    let world = World::new(1);
    let payload = vec![b'x'; 256 << 10];
    let journal = world.journal();
    for _ in 0..64 {
        journal
            .append(journal_client::Entry::new(payload.clone()))
            .await
            .unwrap();
    }
    let mut tail = journal.tail(Position(2)).await.unwrap();
    tail.next().await.unwrap().unwrap();
    tokio::time::sleep(Duration::from_millis(300)).await;
    let sent = read(&world.counts(0).tail_bytes);
    // The limit is the flow-control window (2 MiB), plus 4 MiB for the runs that the node and the
    // client are processing.
    assert!(
        sent <= (2 << 20) + (4 << 20),
        "{sent} bytes to a reader that consumes nothing"
    );
    let mut count = 4;
    while count < 64 {
        count += tail.next().await.unwrap().unwrap().entries.len();
    }
}

/// Opening a tail fails when no node serves it in time. An open tail retries without end.
#[tokio::test(start_paused = true)]
async fn only_opening_a_tail_can_time_out() {
    let world = World::new(2);
    fill(&world, 1).await;
    (0..2).for_each(|node| world.kill(node));
    let journal = world.journal_with(crate::world::with_leader_timeout(Duration::from_millis(
        200,
    )));
    assert!(journal.tail(Position(2)).await.is_err());
    world.revive(0);
    let mut next = Position(2);
    let mut tail = journal.tail(next).await.unwrap();
    take(&mut tail, &mut next, 1).await;
    world.kill(0);
    assert!(
        timeout(Duration::from_millis(500), tail.next())
            .await
            .is_err()
    );
    world.revive(0);
    world.journal().append(entry("1")).await.unwrap();
    assert_eq!(take(&mut tail, &mut next, 1).await, numbers(1..2));
}
