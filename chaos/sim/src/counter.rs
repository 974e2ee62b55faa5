//! Worlds in which eight writers increment a counter by conditional appends, under the random
//! faults of the seed.

use std::sync::Arc;

use journal_client::Journal;
use local_cluster::check::counter::Counter;
use rand::rngs::StdRng;

use super::cluster::{TestCluster, eventually};
use super::faults::Faults;
use super::profile::{Kind, Profile};
use super::world::fork;

/// Leaves the trims to the writers, because a trim at a random position could remove the counter's
/// value.
pub fn set(profile: &mut Profile) {
    for kind in profile.kinds.iter_mut().filter(|kind| **kind == Kind::Trim) {
        *kind = Kind::Transfer;
    }
}

pub async fn run(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let world = cluster.world.clone();
    let journals: Vec<_> = cluster
        .journals
        .iter()
        .map(|journal| journal.clone() as Arc<dyn Journal>)
        .collect();
    let counter = Counter::start(&journals, world.profile.think_time);
    let mut faults = Faults::new(
        world.clone(),
        fork(rng),
        cluster.journals[0].clone(),
        cluster.operator.clone(),
    );
    faults.run().await;
    faults.heal().await;
    cluster.recovers().await?;
    let healed = counter.acknowledged();
    eventually("the counter rises again", || {
        counter.acknowledged() > healed
    })
    .await?;
    let race = counter.end().await?;
    for (kind, count) in [
        ("increment", race.value),
        ("conflict", race.conflicts),
        ("resent", race.resent),
    ] {
        world.trace.add(kind, count);
    }
    cluster.add_history(race.history);
    Ok(())
}
