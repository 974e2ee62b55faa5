//! Runs one seed, from an empty cluster to a verdict.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use local_cluster::check::Verdict;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::adapter_profile;
use super::clock;
use super::cluster::TestCluster;
use super::etcd;
use super::faults::Faults;
use super::panics;
use super::planted_bugs::PlantedBug;
use super::profile::Profile;
use super::scenarios::Scenario;
use super::trace::{Detail, Trace};
use super::world::{World, fork};

/// The result of a seed.
#[derive(Debug)]
pub struct Outcome {
    pub hash: u64,
    pub events: u64,
    pub simulated: Duration,
    pub verdict: Result<Verdict, Vec<String>>,
    /// The newest events, to explain a failure.
    pub recent: Vec<String>,
    /// How often each kind of counted event happened.
    pub happened: BTreeMap<&'static str, u64>,
}

/// How a seed is run.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    pub nodes: Option<usize>,
    /// The number of adapters to run with the nodes, if any.
    pub adapters: Option<usize>,
    pub detail: Detail,
    /// A fixed scenario, instead of faults drawn from the seed.
    pub scenario: Option<Scenario>,
    /// A bug that the simulation should find.
    pub bug: Option<PlantedBug>,
}

const ADAPTERS_SEED_MASK: u64 = 0x6164_6170_7465_7273;
const ZONES_SEED_MASK: u64 = 0x7a_6f6e_6573;

/// Runs the simulation of a seed. If the program overrides the system calls for time and randomness
/// (see [`super::clock`]), the process keeps the simulated clock even after this function returns.
pub fn run(seed: u64, options: Options) -> Outcome {
    clock::begin(seed);
    panics::record();
    // Run each seed on a new thread, because some random state is initialized only once per thread.
    // On a reused thread, that state would not come from this seed.
    let world = std::thread::Builder::new()
        .name(format!("seed {seed}"))
        .stack_size(64 << 20);
    let world = world
        .spawn(move || run_here(seed, options))
        .expect("cannot start a thread");
    world
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn run_here(seed: u64, options: Options) -> Outcome {
    journal_server::raft::seed_thread(seed);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    let runtime = runtime.expect("cannot build a runtime");
    runtime.block_on(async {
        let trace = Trace::new(options.detail);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut profile = Profile::draw(seed, &mut rng, options.nodes);
        profile.draw_zones(&mut StdRng::seed_from_u64(seed ^ ZONES_SEED_MASK));
        profile.vary_history();
        let adapters = options
            .adapters
            .or(options.scenario.and_then(Scenario::adapters));
        if let Some(adapters) = adapters {
            // Use a separate generator, so that adding adapters does not change the random choices
            // for the nodes.
            let mut rng = StdRng::seed_from_u64(seed ^ ADAPTERS_SEED_MASK);
            profile.with_adapters(adapter_profile::AdapterProfile::draw(&mut rng, adapters));
        }
        if let Some(scenario) = options.scenario {
            scenario.set(&mut profile, &mut rng);
        }
        if let Some(bug) = options.bug {
            profile.expose(bug);
            panics::survive_broken_promises();
            if let PlantedBug::Raft(flaw) = bug {
                flaw.plant();
            }
        }
        trace.event(format_args!("seed {seed}: {profile:?}"));
        let world = World::new(&mut rng, profile, options.bug, trace.clone());
        let ended = simulate(&world, &mut rng, options.scenario).await;
        if trace.happened().contains_key("fork") && !trace.happened().contains_key("two-branches") {
            world
                .invariants
                .violated("a fork was reported, although no majority has gone back in time".into());
        }
        let mut why = world.invariants.violations();
        why.extend(panics::first());
        let verdict = match ended {
            Ok(verdict) if why.is_empty() => Ok(verdict),
            Ok(_) => Err(why),
            Err(error) => {
                why.push(format!("{error:#}"));
                Err(why)
            }
        };
        Outcome {
            hash: trace.hash(),
            events: trace.count(),
            simulated: Duration::from_millis(trace.now_ms()),
            verdict,
            recent: trace.recent(),
            happened: trace.happened(),
        }
    })
}

async fn simulate(
    world: &Arc<World>,
    rng: &mut StdRng,
    scenario: Option<Scenario>,
) -> anyhow::Result<Verdict> {
    if let Some(Scenario::Recovery(story)) = scenario {
        return etcd::recovery::simulate(world, fork(rng), story).await;
    }
    if scenario == Some(Scenario::Split) {
        return etcd::recovery::split::simulate(world, fork(rng)).await;
    }
    if world.profile.adapters.is_some() {
        return etcd::simulate(world, rng, scenario.and_then(Scenario::of_adapters)).await;
    }
    let mut cluster = TestCluster::begin(world.clone()).await?;
    match scenario {
        Some(scenario) => scenario.run(&mut cluster, rng).await?,
        None => {
            cluster.load();
            let mut faults = Faults::new(
                world.clone(),
                fork(rng),
                cluster.journals[0].clone(),
                cluster.operator.clone(),
            );
            faults.run().await;
            faults.heal().await;
            cluster.recovers().await?;
        }
    }
    cluster.end().await
}
