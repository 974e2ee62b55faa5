//! Runs the same loads, from the same client, against one adapter, three adapters and etcd in turn.

use std::collections::BTreeMap;

use anyhow::Context;
use etcd_load::{Commits, Outcome, Profile};

use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use super::scene::{self, ADAPTERS, Scene, closed_loop};
use local_cluster::etcd;

/// A load that is run on both the adapters and etcd.
struct Load {
    name: &'static str,
    profile: Profile,
    clients: usize,
    keys: u64,
    /// If set, names an earlier load. This load then sends at a fixed rate (an open loop): half of the rate that the
    /// earlier load reached on the same servers.
    half_of: Option<&'static str>,
}

const fn load(name: &'static str, profile: Profile, clients: usize, keys: u64) -> Load {
    Load { name, profile, clients, keys, half_of: None }
}

const LOADS: [Load; 12] = [
    load("put_1", Profile::Put, 1, 10_000),
    load("put_256", Profile::Put, 256, 10_000),
    load("put_1000", Profile::Put, 1000, 10_000),
    load("txn_1", Profile::Txn, 1, 10_000),
    load("txn_256", Profile::Txn, 256, 10_000),
    load("txn_1000", Profile::Txn, 1000, 10_000),
    load("get_256", Profile::Get, 256, 10_000),
    load("get_serializable_256", Profile::GetSerializable, 256, 10_000),
    load("range_1000_keys", Profile::Range, 16, 10_000),
    load("nodes_256", Profile::Nodes, 256, 10_000),
    load("watch_100", Profile::Watch, 64, 10_000),
    Load { half_of: Some("watch_100"), ..load("watch_100_half", Profile::Watch, 256, 10_000) },
];

/// The target for one figure of a load.
struct Target {
    load: &'static str,
    name: &'static str,
    what: &'static str,
    of: fn(&Outcome) -> Option<f64>,
    comparison: Comparison,
    target: f64,
    /// The unit `x` means that the figure is a ratio: the adapters' value divided by etcd's.
    unit: &'static str,
}

const fn target_for(
    load: &'static str,
    name: &'static str,
    what: &'static str,
    of: fn(&Outcome) -> Option<f64>,
    comparison: Comparison,
    target: f64,
) -> Target {
    Target { load, name, what, of, comparison, target, unit: "x" }
}

fn rate(outcome: &Outcome) -> Option<f64> {
    Some(outcome.per_second)
}

fn p50(outcome: &Outcome) -> Option<f64> {
    Some(outcome.all.p50_us as f64)
}

fn p99(outcome: &Outcome) -> Option<f64> {
    Some(outcome.all.p99_us as f64)
}

fn cpu(outcome: &Outcome) -> Option<f64> {
    outcome.server_cpu_us
}

fn client_cpu(outcome: &Outcome) -> Option<f64> {
    Some(outcome.client_cpu_us)
}

fn event_rate(outcome: &Outcome) -> Option<f64> {
    outcome.events_per_second
}

fn event_cpu(outcome: &Outcome) -> Option<f64> {
    outcome.server_cpu_us_per_event
}

fn event_lag_ms(outcome: &Outcome) -> Option<f64> {
    Some(outcome.event_lag?.p99_us as f64 / 1e3)
}

fn commit_lag_ms(outcome: &Outcome) -> Option<f64> {
    Some(outcome.event_after_commit?.p99_us as f64 / 1e3)
}

const SIXTH: f64 = 1.0 / 6.0;
const THIRD: f64 = 1.0 / 3.0;

#[rustfmt::skip]
const TARGETS: [Target; 28] = [
    target_for("put_1", "p50", "1 client, puts: p50", p50, Comparison::AtMost, 0.8),
    target_for("put_256", "rate", "256 clients, puts/s", rate, Comparison::AtLeast, 5.0),
    target_for("put_256", "p99", "256 clients, puts: p99", p99, Comparison::AtMost, 0.5),
    target_for("put_256", "cpu", "256 clients, server CPU time per put", cpu, Comparison::AtMost, SIXTH),
    Target { unit: "µs", ..target_for("put_256", "client", "256 clients, the load client's CPU time per put", client_cpu, Comparison::AtMost, 3.0) },
    target_for("put_1000", "rate", "1000 clients, puts/s", rate, Comparison::AtLeast, 5.0),
    target_for("put_1000", "p99", "1000 clients, puts: p99", p99, Comparison::AtMost, 0.5),
    target_for("put_1000", "cpu", "1000 clients, server CPU time per put", cpu, Comparison::AtMost, SIXTH),
    target_for("txn_1", "p50", "1 client, Kubernetes' transactions: p50", p50, Comparison::AtMost, 0.8),
    target_for("txn_256", "rate", "256 clients, Kubernetes' transactions/s", rate, Comparison::AtLeast, 5.0),
    target_for("txn_256", "p99", "256 clients, Kubernetes' transactions: p99", p99, Comparison::AtMost, 0.5),
    target_for("txn_256", "cpu", "256 clients, server CPU time per transaction", cpu, Comparison::AtMost, SIXTH),
    Target { unit: "µs", ..target_for("txn_256", "client", "256 clients, the load client's CPU time per transaction", client_cpu, Comparison::AtMost, 3.0) },
    target_for("txn_1000", "rate", "1000 clients, Kubernetes' transactions/s", rate, Comparison::AtLeast, 5.0),
    target_for("txn_1000", "p99", "1000 clients, Kubernetes' transactions: p99", p99, Comparison::AtMost, 0.5),
    target_for("txn_1000", "cpu", "1000 clients, server CPU time per transaction", cpu, Comparison::AtMost, SIXTH),
    target_for("get_256", "rate", "256 clients, linearizable gets/s", rate, Comparison::AtLeast, 2.0),
    target_for("get_256", "cpu", "256 clients, server CPU time per linearizable get", cpu, Comparison::AtMost, 0.5),
    target_for("get_serializable_256", "rate", "256 clients, serializable gets/s", rate, Comparison::AtLeast, 2.0),
    target_for("get_serializable_256", "cpu", "256 clients, server CPU time per serializable get", cpu, Comparison::AtMost, 0.5),
    target_for("range_1000_keys", "rate", "ranges of 1000 keys a second", rate, Comparison::AtLeast, 2.0),
    target_for("range_1000_keys", "cpu", "server CPU time per range of 1000 keys", cpu, Comparison::AtMost, 0.5),
    target_for("nodes_256", "rate", "256 clients, the requests of 100,000 nodes: answers/s", rate, Comparison::AtLeast, 3.0),
    target_for("nodes_256", "cpu", "256 clients, the requests of 100,000 nodes: server CPU time per answer", cpu, Comparison::AtMost, THIRD),
    target_for("watch_100", "rate", "100 watchers of everything, events/s", event_rate, Comparison::AtLeast, 3.0),
    target_for("watch_100", "cpu", "100 watchers of everything, server CPU time per event", event_cpu, Comparison::AtMost, THIRD),
    Target { unit: "ms", ..target_for("watch_100_half", "lag_p99", "100 watchers, half of the full rate: delay from a put's answer to its event, p99", event_lag_ms, Comparison::Below, 5.0) },
    Target { unit: "ms", ..target_for("watch_100_half", "commit_p99", "100 watchers, half of the full rate: delay from a put's commit, as read at the journal's leader, to its event, p99", commit_lag_ms, Comparison::Below, 5.0) },
];

/// The outcomes of all repetitions, by number of adapters (0 for etcd) and load.
type Outcomes = BTreeMap<(usize, &'static str), Vec<Outcome>>;

/// Whether the plan includes any of these figures.
pub fn wanted(plan: &Plan) -> bool {
    LOADS.iter().any(|load| needs(plan, load))
}

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let etcd = etcd::program(&plan.repository)?;
    let mut outcomes = Outcomes::new();
    let mut lines = Vec::new();
    for number in 1..=plan.pairs {
        for adapters in ADAPTERS {
            print_step(format!("pair {number} of {}: {} over three nodes", plan.pairs, scene::side(adapters)));
            let scene = Scene::adapters(plan, adapters).await?;
            run_all(plan, scene, adapters, &mut outcomes, &mut lines).await?;
        }
        if let Some(etcd) = &etcd {
            print_step(format!("pair {number} of {}: three members of etcd", plan.pairs));
            let scene = Scene::etcd(plan, etcd).await?;
            run_all(plan, scene, 0, &mut outcomes, &mut lines).await?;
        }
    }
    let title = "Every load on adapters and on etcd, as `chaos load` reported it; CPU times are listed in this \
                 order: the journal's leader, its followers, adapters";
    table.appendix.push((title.into(), lines));
    for adapters in ADAPTERS {
        for target in TARGETS.iter().filter(|target| plan.wants(&[&name(adapters, target)])) {
            table.push(figure(adapters, target, &outcomes));
        }
    }
    Ok(())
}

fn name(adapters: usize, target: &Target) -> String {
    scene::name(adapters, &format!("{}_{}", target.load, target.name))
}

fn figure(adapters: usize, target: &Target, outcomes: &Outcomes) -> Figure {
    let side = |side: usize| outcomes.get(&(side, target.load)).map(Vec::as_slice).unwrap_or_default();
    let is_ratio = target.unit == "x";
    let values: Vec<f64> = if is_ratio {
        let pairs = side(adapters).iter().zip(side(0));
        pairs.filter_map(|(ours, theirs)| Some((target.of)(ours)? / (target.of)(theirs)?)).collect()
    } else {
        side(adapters).iter().filter_map(target.of).collect()
    };
    Figure {
        name: name(adapters, target).into(),
        what: format!("{}, {}{}", scene::side(adapters), target.what, if is_ratio { ", relative to etcd" } else { "" })
            .into(),
        unit: target.unit,
        comparison: target.comparison,
        target: target.target,
        value: (!values.is_empty()).then(|| median(values.clone())),
        note: if values.is_empty() { "etcd could not be built here".into() } else { range(&values, 2) },
    }
}

async fn run_all(
    plan: &Plan,
    scene: Scene,
    side: usize,
    outcomes: &mut Outcomes,
    lines: &mut Vec<String>,
) -> anyhow::Result<()> {
    for load in LOADS.iter().filter(|load| needs(plan, load)) {
        let mut loaded = closed_loop(load.profile, load.clients, load.keys, 256, plan.adapter_duration_s);
        if let Some(whole) = load.half_of {
            let whole = outcomes.get(&(side, whole)).and_then(|all| all.last());
            loaded.rate = Some((whole.context("the load with the full rate runs first")?.per_second / 2.0) as u64);
            // Record commit times only for adapters, because those of etcd (side 0) cannot be observed.
            loaded.commits = (side > 0).then(Commits::default);
        }
        let outcome = scene.load(load.name, loaded).await?;
        let who = scene::side(side);
        let line = format!("{who}, {}: {}", load.name, outcome.lines().join("; "));
        eprintln!("    {line}");
        lines.push(line);
        outcomes.entry((side, load.name)).or_default().push(outcome);
    }
    scene.stop().await
}

/// Whether any figure of the plan needs this load.
fn needs(plan: &Plan, load: &Load) -> bool {
    // If another load names `load` in `half_of`, it derives its rate from the result of `load`. So the figures of that
    // other load need `load` too.
    let halves = LOADS.iter().filter(|half| half.half_of == Some(load.name)).map(|half| half.name);
    let loads: Vec<_> = halves.chain([load.name]).collect();
    let of_load = |target: &&Target| loads.contains(&target.load);
    let mut names = TARGETS.iter().filter(of_load).flat_map(|target| ADAPTERS.map(|count| name(count, target)));
    plan.only.is_empty() || names.any(|name| plan.wants(&[&name]))
}
