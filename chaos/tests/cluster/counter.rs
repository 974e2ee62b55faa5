//! Eight writers increment a counter by conditional appends, while the leader meets one fault after
//! the other.

use std::sync::Arc;
use std::time::Duration;

use journal_client::Journal;
use local_cluster::check::check;
use local_cluster::check::counter::Counter;
use local_cluster::{Cluster, Options, eventually};

use crate::support::give_leadership;

#[tokio::test]
async fn a_counter_rises_by_exactly_one_while_leaders_fail() {
    let cluster = Cluster::start(Options {
        links: true,
        ..Options::default()
    })
    .await
    .unwrap();
    let id = cluster.journal("counter").await.unwrap().id();
    let client = || Arc::new(cluster.client().unwrap().journal_with_id(id)) as Arc<dyn Journal>;
    let counter = Counter::start(&[client(), client()], Duration::from_millis(10));
    let rises = async || {
        let before = counter.acknowledged();
        eventually("the counter rises", async || {
            counter.acknowledged() >= before + 20
        })
        .await
        .unwrap();
    };
    let leader = async || {
        cluster.wait_ready().await.unwrap();
        rises().await;
        cluster.leader_of(id).await.unwrap()
    };

    let killed = cluster.node(leader().await);
    killed.kill9();
    rises().await;
    killed.start().unwrap();

    let paused = cluster.node(leader().await);
    paused.pause();
    rises().await;
    paused.resume();

    cluster.isolate(leader().await);
    rises().await;
    cluster.heal();

    give_leadership(&cluster, id, (leader().await + 1) % 3).await;
    rises().await;

    cluster.nodes().iter().for_each(|node| node.kill9());
    cluster
        .nodes()
        .iter()
        .for_each(|node| node.start().unwrap());
    rises().await;

    let race = counter.end().await.unwrap();
    let verdict = check(&race.history, &race.entries).unwrap();
    println!(
        "    counted to {}, with {} conflicts and {} resent; {verdict}",
        race.value, race.conflicts, race.resent
    );
    assert!(race.conflicts > 0, "the writers did not race");
}
