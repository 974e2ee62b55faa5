//! How the CPU time of a put grows with the number of keys, and with the number of adapters.

use anyhow::Context;
use etcd_load::{LoadPlan, Outcome, Profile};
use local_cluster::Deployment;

use super::super::side::{Side, stock};
use super::super::{Comparison, Figure, Plan, Table, median, print_step, range, ratios, worst};
use super::scene::{self, closed_loop};

const KEYS: &str = "growth_keys";
const ADAPTERS: &str = "growth_adapters";

const VALUE_BYTES: usize = 1000;
const FEW_KEYS: u64 = 20_000;
const MANY_KEYS: u64 = 1_000_000;
const FEW_ADAPTERS: usize = 2;
const MANY_ADAPTERS: usize = 16;
/// Two cores carry this many puts a second even if every one of the many adapters applies them.
const RATE_ON_ADAPTERS: u64 = 1000;

/// The µs of CPU time that a put took in each pair of runs.
#[derive(Default)]
struct Costs {
    small: Vec<f64>,
    large: Vec<f64>,
}

impl Costs {
    fn push(&mut self, small: f64, large: f64) {
        self.small.push(small);
        self.large.push(large);
    }

    fn figure(self, name: &'static str, case: &'static str, what: &str) -> Figure {
        let ratios = ratios(&self.large, &self.small);
        let note = format!(
            "{}; from {:.0} to {:.0} µs",
            range(&ratios, 2),
            median(self.small),
            median(self.large)
        );
        Figure {
            name: name.into(),
            case: case.into(),
            what: what.to_owned().into(),
            unit: "x",
            comparison: Comparison::NoTarget,
            target: 0.0,
            value: Some(median(ratios)),
            note,
        }
    }
}

pub async fn measure(plan: &Plan, table: &mut Table) {
    if plan.wants(&[KEYS]) {
        for side in Side::ROUND {
            let result = with_more_keys(plan, side, table).await;
            table.record_part(&format!("{KEYS}, {}", side.name()), result);
        }
    }
    if plan.wants(&[ADAPTERS]) {
        let result = with_more_adapters(plan, table).await;
        table.record_part(ADAPTERS, result);
    }
}

/// Both clusters serve all pairs, because filling the large one takes minutes.
async fn with_more_keys(plan: &Plan, side: Side, table: &mut Table) -> anyhow::Result<()> {
    let large = start_filled(plan, side, MANY_KEYS).await?;
    let small = start_filled(plan, side, FEW_KEYS).await?;
    let cost = async |servers: &Deployment, keys: u64| {
        let seconds = plan.adapter_duration_s;
        let puts = closed_loop(Profile::Put, 256, keys, VALUE_BYTES, seconds);
        of_all_servers(&scene::load(servers, KEYS, puts).await?)
    };
    let mut costs = Costs::default();
    for number in 1..=plan.pairs {
        print_step(format!("pair {number} of {}: puts", plan.pairs));
        let with_few = cost(&small, FEW_KEYS).await?;
        let with_many = cost(&large, MANY_KEYS).await?;
        costs.push(with_few, with_many);
    }
    let what = format!(
        "256 clients put values of 1 KB: all servers' CPU time for a put with {MANY_KEYS} keys, \
         relative to {FEW_KEYS}"
    );
    table.push(costs.figure(KEYS, side.name(), &what));
    Ok(())
}

async fn start_filled(plan: &Plan, side: Side, keys: u64) -> anyhow::Result<Deployment> {
    print_step(format!("{}: writing {keys} keys", side.name()));
    let servers = side.start(side.setup(plan, &stock(plan)?)).await?;
    scene::fill(&servers, keys, VALUE_BYTES).await?;
    Ok(servers)
}

async fn with_more_adapters(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let mut busiest_node = Costs::default();
    let mut all_servers = Costs::default();
    for number in 1..=plan.pairs {
        print_step(format!(
            "pair {number} of {}: puts through {FEW_ADAPTERS} and {MANY_ADAPTERS} adapters",
            plan.pairs
        ));
        let few = put_through(plan, FEW_ADAPTERS).await?;
        let many = put_through(plan, MANY_ADAPTERS).await?;
        busiest_node.push(of_busiest_node(&few), of_busiest_node(&many));
        all_servers.push(of_all_servers(&few)?, of_all_servers(&many)?);
    }
    let what = format!(
        "{RATE_ON_ADAPTERS} puts of 1 KB a second: CPU time for a put with {MANY_ADAPTERS} \
         adapters, relative to {FEW_ADAPTERS}"
    );
    table.push(busiest_node.figure(ADAPTERS, "the busiest node", &what));
    table.push(all_servers.figure(ADAPTERS, "all servers", &what));
    Ok(())
}

/// Spreads the puts over all adapters of a new cluster.
async fn put_through(plan: &Plan, adapters: usize) -> anyhow::Result<Outcome> {
    let servers = scene::adapters(plan, adapters).await?;
    let seconds = plan.adapter_duration_s;
    let puts = LoadPlan {
        connections: MANY_ADAPTERS,
        rate: Some(RATE_ON_ADAPTERS),
        ..closed_loop(Profile::Put, 256, FEW_KEYS, VALUE_BYTES, seconds)
    };
    scene::load(&servers, ADAPTERS, puts).await
}

fn of_all_servers(outcome: &Outcome) -> anyhow::Result<f64> {
    outcome.server_cpu_us.context("a server has ended")
}

fn of_busiest_node(outcome: &Outcome) -> f64 {
    // `scene::pids` lists the three nodes first.
    let nodes = outcome.each_server_cpu_us.iter().take(3);
    worst(&nodes.copied().collect::<Vec<_>>())
}
