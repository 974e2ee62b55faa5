//! Adapters in the simulation. The production adapter code runs against the simulated nodes, and
//! clients call it over gRPC.
//!
//! The differences from production are injected through [`etcd_replica::env`]: connections cross
//! the simulated network, the store is an ordered map that outlives the process (like files on
//! tmpfs), and tasks replace threads. All answers to clients are recorded ([`history`]) and checked
//! at the end against a state machine that replays the journal from its beginning ([`reference`],
//! [`checker`]).

mod adapters;
mod checker;
mod checkpoints;
mod client;
pub mod directions;
mod faults;
mod flood;
mod history;
mod keeper;
pub mod liveness;
mod machine;
mod probe;
pub mod recovery;
mod reference;
mod scenarios;
mod trimmed;
mod uploads;
mod watcher;

use std::sync::Arc;

use local_cluster::check::Verdict;
use rand::rngs::StdRng;

use super::cluster::TestCluster;
use super::faults::Faults;
use super::world::{World, fork};
use adapters::Adapters;
pub use scenarios::Scenario;

/// Runs a simulation with adapters: a scenario, or random faults drawn from the seed.
pub async fn simulate(
    world: &Arc<World>,
    rng: &mut StdRng,
    scenario: Option<Scenario>,
) -> anyhow::Result<Verdict> {
    let mut cluster = TestCluster::begin(world.clone()).await?;
    let mut adapters = Adapters::begin(world.clone(), fork(rng)).await?;
    match scenario {
        Some(scenario) => scenario.run(&mut cluster, &mut adapters, rng).await?,
        None => {
            adapters.load();
            let mut node_faults = Faults::new(
                world.clone(),
                fork(rng),
                cluster.journals[0].clone(),
                cluster.operator.clone(),
            );
            let mut adapter_faults = faults::Faults::new(&adapters, fork(rng));
            tokio::join!(node_faults.run(), adapter_faults.run());
            adapter_faults.heal().await;
            node_faults.heal().await;
            cluster.recovers().await?;
        }
    }
    let summary = adapters.end().await?;
    world.trace.event(format_args!("adapters: {summary}"));
    cluster.end().await
}
