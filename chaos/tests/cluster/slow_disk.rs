//! Disks that still work, but are a thousand times slower.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use journal_client::transport::{ChannelOptions, channel};
use journal_client::{Journal, ReadJournal, Refusal, RefusalReason, TailSourceNode, TcpConnector};
use local_cluster::{Cluster, Options, SlowDiskLibrary, Timers, eventually, let_pass};
use proto::Position;
use proto::journal::CheckTailRequest;
use proto::journal::journal_client::JournalClient;

use crate::metrics::metric_value;
use crate::support::{ClusterTest, append, skipped};

/// Raises the sync time at which a disk counts as degraded to 300 ms. A busy machine may delay a
/// sync, too. Only the injected delays should trigger the fault handling.
const TOLERANT: [&str; 1] = ["--disk-slow=3s"];
/// A sync time at which a disk counts as slow with `TOLERANT`.
const SLOW: Duration = Duration::from_millis(3500);

#[tokio::test]
async fn a_leader_with_a_slow_disk_transfers_leadership() {
    let Some((disks, mut test)) = with_slow_disks(&TOLERANT).await else {
        return;
    };
    let slow = test.leader().await;
    disks.slow_down(&test, slow, SLOW);
    test.wait_for_other_leader(slow).await;
    eventually("the metrics show the slow disk", async || {
        metric_value(test.cluster.node(slow), "journal_disk_health").await == Some(2.0)
    })
    .await
    .unwrap();
    test.wait_for_appends().await;
    disks.speed_up(&test, slow);
    test.cluster.wait_ready().await.unwrap();
    test.end().await;

    // Then the disk fails completely.
    disks.fail(&test, slow);
    append(&test.journal, "accepted by the others")
        .await
        .unwrap();
    let end = test.cluster.node(slow).wait_end().await;
    let code = end.and_then(|end| end.code());
    assert_eq!(
        code,
        Some(4),
        "{end:?}; {}",
        test.cluster.node(slow).log_end()
    );
}

/// A slow disk triggers a request to transfer leadership at most once a minute. Here the request
/// comes while the other nodes are slow too, so it must stay pending. When they recover, leadership
/// must move at once, and not only with the next request.
#[tokio::test]
async fn a_slow_leader_transfers_once_another_node_has_recovered() {
    let Some((disks, mut test)) = with_slow_disks(&TOLERANT).await else {
        return;
    };
    let slow = test.leader().await;
    let others = (0..3).filter(|number| *number != slow);
    others
        .clone()
        .for_each(|number| disks.slow_down(&test, number, Duration::from_millis(800)));
    let_pass(
        Duration::from_secs(3),
        "the other nodes report their slow disks",
    )
    .await;
    disks.slow_down(&test, slow, SLOW);
    let_pass(Duration::from_secs(6), "the leadership must stay meanwhile").await;
    assert_eq!(
        test.leader().await,
        slow,
        "leadership moved to another slow node"
    );
    others.for_each(|number| disks.speed_up(&test, number));
    test.wait_for_other_leader(slow).await;
    disks.speed_up(&test, slow);
    test.end().await;
}

/// A follower with a reader may deliver what the leader has synced, so a tail check waits for it.
#[tokio::test]
async fn the_leader_is_confirmed_while_tail_checks_wait_for_followers() {
    let mut options = Options::default();
    let Some(disks) = SlowDiskLibrary::preload(&mut options).unwrap() else {
        return skipped("no C compiler to build the slow disk");
    };
    let cluster = Cluster::start(options).await.unwrap();
    let journal = cluster.journal("syncing").await.unwrap();
    let leader = cluster.leader_of(journal.id()).await.unwrap();
    let (_, follower) = cluster.others(leader).next().unwrap();
    let from_follower = TailSourceNode::Node(follower.endpoint().to_string());
    let mut tail = journal.tail_at(Position(1), from_follower).await.unwrap();
    let first = append(&journal, "first").await.unwrap();
    while tail.next().await.unwrap().unwrap().to <= first {}
    let connector = Arc::new(TcpConnector::new(None, false).unwrap());
    let address = cluster.node(leader).endpoint().to_string();
    let channel = channel(&address, connector, &ChannelOptions::default()).unwrap();
    let request = CheckTailRequest {
        journal_id: journal.id().0,
        no_wait: true,
        ..Default::default()
    };
    let is_syncing = async || {
        let answer = JournalClient::new(channel.clone())
            .check_tail(request)
            .await;
        let refusal = answer.err().and_then(|status| Refusal::of_status(&status));
        refusal.is_some_and(|refusal| refusal.reason == RefusalReason::Syncing)
    };

    for (_, follower) in cluster.others(leader) {
        disks.slow_down(follower, Duration::from_secs(2)).unwrap();
    }
    let appends = async {
        loop {
            append(&journal, "slow").await.unwrap();
        }
    };
    let checks = async {
        eventually("the leader waits for a sync", is_syncing)
            .await
            .unwrap();
        let (tail, confirmed) = tokio::join!(biased; journal.check_tail(), journal.check_leader());
        confirmed.unwrap();
        assert!(tail.unwrap().tail > first.next());
    };
    tokio::select! {
        biased;
        () = appends => {}
        () = checks => {}
    }
}

#[tokio::test]
async fn a_node_with_a_hung_disk_exits() {
    let Some((disks, mut test)) = with_slow_disks(&[]).await else {
        return;
    };
    let hung = test.leader().await;
    disks.slow_down(&test, hung, Duration::from_secs(120));
    let end = test.cluster.node(hung).wait_end().await;
    let code = end.and_then(|end| end.code());
    assert_eq!(
        code,
        Some(5),
        "{end:?}; {}",
        test.cluster.node(hung).log_end()
    );
    test.wait_for_appends().await;
    test.end().await;
}

#[tokio::test]
async fn when_all_disks_hang_no_node_exits() {
    // With this flag, a disk counts as failed after three seconds.
    let Some((disks, mut test)) = with_slow_disks(&["--disk-slow=300ms"]).await else {
        return;
    };
    // A node exits because of a failed disk only if the nodes with healthy disks form a majority. A
    // delay of eight seconds makes every disk count as failed, and gives each node time to learn
    // that the other disks are slow, too.
    (0..3).for_each(|number| disks.slow_down(&test, number, Duration::from_secs(8)));
    eventually("a disk counts as failed", async || {
        let pages = test
            .cluster
            .nodes()
            .iter()
            .map(|node| node.page("/readyz?verbose"));
        let pages = futures::future::join_all(pages).await;
        pages
            .into_iter()
            .flatten()
            .any(|page| page.body.contains("the disk hangs"))
    })
    .await
    .unwrap();
    let_pass(Duration::from_secs(4), "no node may exit meanwhile").await;
    for node in test.cluster.nodes() {
        assert!(
            node.runs(),
            "{} exited: {:?}; {}",
            node.name(),
            node.end(),
            node.log_end()
        );
    }
    (0..3).for_each(|number| disks.speed_up(&test, number));
    test.cluster.wait_ready().await.unwrap();
    test.end().await;
    append(&test.journal, "after the hang").await.unwrap();
    assert!(
        test.cluster.nodes().iter().all(|node| node.runs()),
        "a node exited afterwards"
    );
}

/// Slows the disks of a test's nodes, by node number.
struct Disks(SlowDiskLibrary);

impl Disks {
    fn slow_down(&self, test: &ClusterTest, number: usize, by: Duration) {
        self.0.slow_down(test.cluster.node(number), by).unwrap();
    }

    fn fail(&self, test: &ClusterTest, number: usize) {
        self.0.fail(test.cluster.node(number)).unwrap();
    }

    fn speed_up(&self, test: &ClusterTest, number: usize) {
        self.0.speed_up(test.cluster.node(number)).unwrap();
    }
}

async fn with_slow_disks(flags: &[&str]) -> Option<(Disks, ClusterTest)> {
    let mut options = Options {
        flags: flags.iter().copied().map(str::to_owned).collect(),
        timers: Timers::Production,
        ..Options::default()
    };
    let Some(disks) = SlowDiskLibrary::preload(&mut options).unwrap() else {
        skipped("no C compiler to build the slow disk");
        return None;
    };
    Some((Disks(disks), ClusterTest::begin_with(options).await))
}
