//! A client that runs for weeks must learn of membership changes even while its streams are never
//! interrupted.

use std::sync::Arc;
use std::time::Duration;

use journal_client::{Cluster, Journal, ReadJournal, RemoteJournal};
use tokio::time::sleep;

use crate::world::{JOURNAL, World, entry, test_settings};

/// The journal, opened by a client that is configured with the first three nodes only.
fn journal(world: &World) -> RemoteJournal {
    let configured = (0..3).map(|node| world.address(node));
    Cluster::new(configured, Arc::new(world.clone()), test_settings())
        .unwrap()
        .journal_with_id(JOURNAL)
}

#[tokio::test(start_paused = true)]
async fn new_members_are_known_when_the_leader_dies() {
    let world = World::new(5);
    world.change(|log| log.members = vec![0, 1, 2]);
    let journal = journal(&world);
    journal.append(entry("first")).await.unwrap();
    // The other members are replaced. The leader stays, and so do all streams to it.
    world.change(|log| log.members = vec![0, 3, 4]);
    sleep(Duration::from_secs(10)).await;
    journal.append(entry("second")).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    (0..3).for_each(|node| world.kill(node));
    world.elect(Some(3));
    assert_eq!(journal.check_tail().await.unwrap().term, 2);
}

#[tokio::test(start_paused = true)]
async fn a_leader_known_only_from_a_hint_is_found_again() {
    let world = World::new(4);
    world.change(|log| log.members = vec![0, 1, 2]);
    let journal = journal(&world);
    journal.append(entry("first")).await.unwrap();
    // Node 3, which the client does not know, joins and becomes the leader. The client learns its
    // address only from the old leader's final message on the append stream.
    world.change(|log| log.members = vec![1, 2, 3]);
    world.elect(Some(3));
    sleep(Duration::from_secs(1)).await;
    journal.append(entry("second")).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    (0..3).for_each(|node| world.kill(node));
    world.cut(3);
    sleep(Duration::from_secs(1)).await;
    journal.check_tail().await.unwrap();
}
