//! A follower is ready only if it is in contact with its leader and has caught up. A rolling
//! restart depends on this, because it stops the next node as soon as the restarted node is ready.

use std::time::Duration;

use bytes::Bytes;
use journal_client::{Entry, Journal, ReadJournal};
use local_cluster::{Timers, eventually};
use proto::JournalId;

use crate::support::{give_leadership, start_with_proxies};

#[tokio::test]
async fn a_follower_without_leader_contact_is_not_ready() {
    let (cluster, _, leader) = start_with_proxies("quiet", Timers::Production).await;
    let (number, follower) = cluster.others(leader).next().unwrap();
    cluster.isolate(number);
    eventually("the follower reports the reason", async || {
        follower
            .ready()
            .await
            .is_err_and(|why| why.contains("quiet: its leader has not contacted this node for"))
    })
    .await
    .unwrap();
    cluster.heal();
    eventually("the follower is ready again", async || {
        follower.ready().await.is_ok()
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn one_broken_link_between_two_leaders_leaves_all_nodes_ready() {
    let (cluster, journal, _) = start_with_proxies("linked", Timers::Production).await;
    give_leadership(&cluster, JournalId::SYSTEM, 0).await;
    give_leadership(&cluster, journal.id(), 1).await;
    cluster.link(0, 1).hold();
    cluster.link(1, 0).hold();
    eventually("the third node leads both journals", async || {
        cluster
            .status(2)
            .await
            .is_ok_and(|status| status.groups.iter().all(|group| group.leads()))
    })
    .await
    .unwrap();
    cluster.wait_ready().await.unwrap();
}

/// One-way delay of the links to the restarted node. It makes catching up slow enough to observe.
const ONE_WAY: Duration = Duration::from_millis(150);
/// How many bytes are appended while the node is down.
const MISSED_BYTES: usize = 16 << 20;

#[tokio::test]
async fn a_restarted_node_is_ready_once_it_has_caught_up() {
    let (cluster, journal, leader) = start_with_proxies("busy", Timers::Calm).await;
    let (offline, node) = cluster.others(leader).next().unwrap();
    node.kill9();
    let payload = Bytes::from(vec![7; 64 << 10]);
    for _ in 0..MISSED_BYTES / payload.len() {
        journal.append(Entry::new(payload.clone())).await.unwrap();
    }
    let tail = journal.check_tail().await.unwrap().tail;
    for other in (0..3).filter(|other| *other != offline) {
        cluster
            .link(other, offline)
            .set(|link| link.outbound.delay = ONE_WAY);
    }

    node.start().unwrap();
    eventually("the node is ready", async || node.ready().await.is_ok())
        .await
        .unwrap();
    let held = cluster
        .status(offline)
        .await
        .unwrap()
        .group(journal.id())
        .unwrap()
        .tail;
    assert!(
        held >= tail.0,
        "the node is ready, but has only entries below {held} of {tail}"
    );
}
