//! Runs the same loads, from the same client, against three adapters and etcd in turn, and some
//! against one adapter.

use std::collections::BTreeMap;

use anyhow::Context;
use etcd_load::{Commits, Outcome, Profile};
use local_cluster::Deployment;
use local_cluster::members::Stock;

use super::super::Comparison::{AtLeast, AtMost, NoTarget};
use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use super::scene::{self, ADAPTERS, closed_loop};

/// A load that is run on both the adapters and etcd.
struct Load {
    name: &'static str,
    profile: Profile,
    clients: usize,
    keys: u64,
    /// If set, names an earlier load. This load then sends at a fixed rate (an open loop): half of
    /// the rate that the earlier load reached on the same servers.
    half_of: Option<&'static str>,
}

const fn load(name: &'static str, profile: Profile, clients: usize, keys: u64) -> Load {
    Load {
        name,
        profile,
        clients,
        keys,
        half_of: None,
    }
}

const LOADS: [Load; 12] = [
    load("put_1", Profile::Put, 1, 10_000),
    load("put_256", Profile::Put, 256, 10_000),
    load("put_1000", Profile::Put, 1000, 10_000),
    load("txn_1", Profile::Txn, 1, 10_000),
    load("txn_256", Profile::Txn, 256, 10_000),
    load("txn_1000", Profile::Txn, 1000, 10_000),
    load("get_256", Profile::Get, 256, 10_000),
    load(
        "get_serializable_256",
        Profile::GetSerializable,
        256,
        10_000,
    ),
    load("range_1000_keys", Profile::Range, 16, 10_000),
    load("nodes_256", Profile::Nodes, 256, 10_000),
    load("watch_100", Profile::Watch, 64, 10_000),
    Load {
        half_of: Some("watch_100"),
        ..load("watch_100_half", Profile::Watch, 256, 10_000)
    },
];

/// One result of a load.
struct Measure {
    load: &'static str,
    what: &'static str,
    of: fn(&Outcome) -> Option<f64>,
    /// The unit `x` means that the result is a ratio: the adapters' value divided by etcd's.
    unit: &'static str,
}

const fn ratio(load: &'static str, what: &'static str, of: fn(&Outcome) -> Option<f64>) -> Measure {
    Measure {
        load,
        what,
        of,
        unit: "x",
    }
}

/// A number of adapters, and a figure's target for that number.
type Target = (usize, Comparison, f64);

/// Three adapters, without a target. It is for results that the shared cores limit, because real
/// adapters have cores of their own.
const THREE_WITHOUT_TARGET: Target = (3, NoTarget, 0.0);

/// Defines one figure for each of its `targets`.
struct Row {
    name: &'static str,
    value: Measure,
    targets: &'static [Target],
    /// Related results, whose medians stand in the figure's note.
    notes: &'static [Measure],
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

const ROWS: &[Row] = &[
    Row {
        name: "p50",
        value: ratio("put_1", "1 client, puts: p50", p50),
        targets: &[(1, AtMost, 0.8), THREE_WITHOUT_TARGET],
        notes: &[],
    },
    Row {
        name: "rate",
        value: ratio("put_256", "256 clients, puts/s", rate),
        targets: &[(1, AtLeast, 5.0), THREE_WITHOUT_TARGET],
        notes: &[
            ratio("put_256", "server CPU", cpu),
            Measure {
                load: "put_256",
                what: "the load client's CPU",
                of: client_cpu,
                unit: "µs",
            },
            ratio("put_1000", "1000 clients", rate),
            ratio("put_1000", "server CPU with 1000 clients", cpu),
        ],
    },
    Row {
        name: "p99",
        value: ratio("put_256", "256 clients, puts: p99", p99),
        targets: &[(1, AtMost, 0.5), (3, AtMost, 0.5)],
        notes: &[ratio("put_1000", "1000 clients", p99)],
    },
    Row {
        name: "cpu",
        value: ratio("put_256", "256 clients, server CPU time per put", cpu),
        targets: &[(1, AtMost, 1.0 / 6.0)],
        notes: &[],
    },
    Row {
        name: "p50",
        value: ratio("txn_1", "1 client, Kubernetes' transactions: p50", p50),
        targets: &[THREE_WITHOUT_TARGET],
        notes: &[],
    },
    Row {
        name: "rate",
        value: ratio("txn_256", "256 clients, Kubernetes' transactions/s", rate),
        targets: &[(1, AtLeast, 5.0), THREE_WITHOUT_TARGET],
        notes: &[
            ratio("txn_256", "server CPU", cpu),
            Measure {
                load: "txn_256",
                what: "the load client's CPU",
                of: client_cpu,
                unit: "µs",
            },
            ratio("txn_1000", "1000 clients", rate),
            ratio("txn_1000", "server CPU with 1000 clients", cpu),
        ],
    },
    Row {
        name: "p99",
        value: ratio("txn_256", "256 clients, Kubernetes' transactions: p99", p99),
        targets: &[(1, AtMost, 0.5), (3, AtMost, 0.5)],
        notes: &[ratio("txn_1000", "1000 clients", p99)],
    },
    Row {
        name: "rate",
        value: ratio("get_256", "256 clients, linearizable gets/s", rate),
        targets: &[(1, AtLeast, 2.0), (3, AtLeast, 2.0)],
        notes: &[ratio("get_256", "server CPU", cpu)],
    },
    Row {
        name: "rate",
        value: ratio(
            "get_serializable_256",
            "256 clients, serializable gets/s",
            rate,
        ),
        targets: &[(3, AtLeast, 2.0)],
        notes: &[ratio("get_serializable_256", "server CPU", cpu)],
    },
    Row {
        name: "rate",
        value: ratio("range_1000_keys", "ranges of 1000 keys a second", rate),
        targets: &[(3, AtLeast, 2.0)],
        notes: &[ratio("range_1000_keys", "server CPU", cpu)],
    },
    Row {
        name: "rate",
        value: ratio(
            "nodes_256",
            "256 clients, the requests of 100,000 nodes: answers/s",
            rate,
        ),
        targets: &[(3, AtLeast, 3.0)],
        notes: &[],
    },
    Row {
        name: "cpu",
        value: ratio(
            "nodes_256",
            "256 clients, the requests of 100,000 nodes: server CPU time per answer",
            cpu,
        ),
        targets: &[(3, AtMost, 1.0 / 3.0)],
        notes: &[],
    },
    Row {
        name: "rate",
        value: ratio(
            "watch_100",
            "100 watchers of everything, events/s",
            event_rate,
        ),
        targets: &[(1, AtLeast, 3.0), (3, AtLeast, 3.0)],
        notes: &[ratio("watch_100", "server CPU", event_cpu)],
    },
    Row {
        name: "lag_p99",
        value: Measure {
            load: "watch_100_half",
            what: "100 watchers, half of the full rate: delay from a put's answer to its event, p99",
            of: event_lag_ms,
            unit: "ms",
        },
        targets: &[THREE_WITHOUT_TARGET],
        notes: &[],
    },
    Row {
        name: "commit_p99",
        value: Measure {
            load: "watch_100_half",
            what: "100 watchers, half of the full rate: delay from a put's commit, as read at the \
                   journal's leader, to its event, p99",
            of: commit_lag_ms,
            unit: "ms",
        },
        targets: &[THREE_WITHOUT_TARGET],
        notes: &[],
    },
];

/// The outcomes of all repetitions, by number of adapters (0 for etcd) and load.
type Outcomes = BTreeMap<(usize, &'static str), Vec<Outcome>>;

/// Whether the plan includes any of these figures.
pub fn wanted(plan: &Plan) -> bool {
    figures(plan).next().is_some()
}

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let etcd = Stock::build(&plan.repository, "3.7")?;
    let mut outcomes = Outcomes::new();
    let mut lines = Vec::new();
    for number in 1..=plan.pairs {
        for adapters in ADAPTERS
            .into_iter()
            .filter(|adapters| LOADS.iter().any(|load| needs(plan, *adapters, load)))
        {
            print_step(format!(
                "pair {number} of {}: {} over three nodes",
                plan.pairs,
                scene::side(adapters)
            ));
            let scene = scene::adapters(plan, adapters).await?;
            run_all(plan, scene, adapters, &mut outcomes, &mut lines).await?;
        }
        if let Some(etcd) = &etcd {
            print_step(format!(
                "pair {number} of {}: three members of etcd",
                plan.pairs
            ));
            let scene = scene::etcd(plan, etcd).await?;
            run_all(plan, scene, 0, &mut outcomes, &mut lines).await?;
        }
    }
    let title = "Every load on adapters and on etcd, as `chaos load` reported it; CPU times are listed in this \
                 order: the journal's leader, its followers, adapters";
    table.appendix.push((title.into(), lines));
    for (row, target) in figures(plan) {
        table.push(figure(row, target, &outcomes));
    }
    Ok(())
}

/// The figures that the plan includes.
fn figures(plan: &Plan) -> impl Iterator<Item = (&'static Row, Target)> {
    let all = ROWS
        .iter()
        .flat_map(|row| row.targets.iter().map(move |target| (row, *target)));
    all.filter(move |(row, (adapters, ..))| plan.wants(&[&name(*adapters, row)]))
}

fn name(adapters: usize, row: &Row) -> String {
    scene::name(adapters, &format!("{}_{}", row.value.load, row.name))
}

fn figure(row: &Row, (adapters, comparison, target): Target, outcomes: &Outcomes) -> Figure {
    let Measure { what, unit, .. } = row.value;
    let values = values_of(&row.value, adapters, outcomes);
    let mut note = if values.is_empty() {
        "etcd could not be built here".into()
    } else {
        range(&values, 2)
    };
    for measure in row.notes {
        let values = values_of(measure, adapters, outcomes);
        if !values.is_empty() {
            note.push_str(&format!(
                "; {} {:.2} {}",
                measure.what,
                median(values),
                measure.unit
            ));
        }
    }
    let relative = if unit == "x" {
        ", relative to etcd"
    } else {
        ""
    };
    Figure {
        name: name(adapters, row).into(),
        what: format!("{}, {what}{relative}", scene::side(adapters)).into(),
        unit,
        comparison,
        target,
        value: (!values.is_empty()).then(|| median(values)),
        note,
    }
}

/// The result of each repetition.
fn values_of(measure: &Measure, adapters: usize, outcomes: &Outcomes) -> Vec<f64> {
    let side = |side: usize| {
        outcomes
            .get(&(side, measure.load))
            .map(Vec::as_slice)
            .unwrap_or_default()
    };
    if measure.unit == "x" {
        let pairs = side(adapters).iter().zip(side(0));
        pairs
            .filter_map(|(ours, theirs)| Some((measure.of)(ours)? / (measure.of)(theirs)?))
            .collect()
    } else {
        side(adapters).iter().filter_map(measure.of).collect()
    }
}

async fn run_all(
    plan: &Plan,
    scene: Deployment,
    side: usize,
    outcomes: &mut Outcomes,
    lines: &mut Vec<String>,
) -> anyhow::Result<()> {
    for load in LOADS.iter().filter(|load| needs(plan, side, load)) {
        let mut loaded = closed_loop(
            load.profile,
            load.clients,
            load.keys,
            256,
            plan.adapter_duration_s,
        );
        if let Some(whole) = load.half_of {
            let whole = outcomes.get(&(side, whole)).and_then(|all| all.last());
            loaded.rate = Some(
                (whole
                    .context("the load with the full rate runs first")?
                    .per_second
                    / 2.0) as u64,
            );
            // Record commit times only for adapters, because those of etcd (side 0) cannot be
            // observed.
            loaded.commits = (side > 0).then(Commits::default);
        }
        let outcome = scene::load(&scene, load.name, loaded).await?;
        let who = scene::side(side);
        let line = format!("{who}, {}: {}", load.name, outcome.lines().join("; "));
        eprintln!("    {line}");
        lines.push(line);
        outcomes.entry((side, load.name)).or_default().push(outcome);
    }
    scene.stop().await
}

/// Whether any figure of the plan needs this load on this side: a number of adapters, or 0 for
/// etcd.
fn needs(plan: &Plan, side: usize, load: &Load) -> bool {
    // If another load names `load` in `half_of`, it derives its rate from the result of `load`. So
    // the figures of that other load need `load` too.
    let halves = LOADS
        .iter()
        .filter(|half| half.half_of == Some(load.name))
        .map(|half| half.name);
    let loads: Vec<_> = halves.chain([load.name]).collect();
    let of_side = figures(plan).filter(|(_, (adapters, ..))| side == 0 || side == *adapters);
    let mut measures = of_side.flat_map(|(row, _)| row.notes.iter().chain([&row.value]));
    measures.any(|measure| loads.contains(&measure.load))
}
