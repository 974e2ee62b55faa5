//! `chaos sim`: runs the simulation of a cluster, once for each seed. With `--seed`, the simulation
//! runs in this process. With `--seeds`, each seed runs in a child process.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use chaos_sim::{Detail, PlantedBug, Scenario};
use tokio::process::Command;
use tokio::task::JoinSet;

#[derive(clap::Args)]
#[command(group(clap::ArgGroup::new("which").required(true).args(["seed", "seeds"])))]
pub struct Args {
    /// Run one seed, in this process
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Run the seeds from A up to, but not including, B, each in its own process
    #[arg(long, value_name = "A..B", value_parser = range)]
    seeds: Option<Range<u64>>,
    /// Number of seeds to run in parallel
    #[arg(long, value_name = "N", default_value_t = 2)]
    jobs: usize,
    /// Nodes that form the cluster [default: 3 or 5, depending on the seed]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(3..=5))]
    nodes: Option<u8>,
    /// Number of adapters, with clients that use them
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=3))]
    adapters: Option<u8>,
    /// Run this scripted scenario instead of random faults
    #[arg(long, value_name = "NAME", value_parser = scenario)]
    scenario: Option<NamedValue<Scenario>>,
    /// Add this bug, which the simulation must find
    #[arg(long, value_name = "NAME", value_parser = bug)]
    bug: Option<NamedValue<PlantedBug>>,
    /// Print all faults, starts, stops and answers
    #[arg(long)]
    trace: bool,
    /// Print all delivered messages too
    #[arg(long)]
    trace_all: bool,
    /// Print the logs of the nodes, filtered like RUST_LOG
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// Seconds of real time after which a seed counts as hung
    #[arg(long, value_name = "S", default_value_t = 120)]
    timeout: u64,
}

/// The exit code when the simulation finds a violation. Any other non-zero code means that the
/// simulation itself failed.
const FOUND: i32 = 10;

/// Precedes the counts in the output of a seed, which have the form `KIND=COUNT`.
const HAPPENED: &str = ": happened: ";

pub fn run(args: Args) -> anyhow::Result<()> {
    match (args.seed, args.seeds.clone()) {
        (Some(seed), _) => one(seed, &args),
        (None, Some(seeds)) => tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?
            .block_on(many(seeds, &args)),
        (None, None) => bail!("use --seed or --seeds"),
    }
}

fn one(seed: u64, args: &Args) -> anyhow::Result<()> {
    if let Some(filter) = &args.log {
        let filter = tracing_subscriber::EnvFilter::try_new(filter)?;
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .without_time()
            .with_ansi(false)
            .init();
    }
    let detail = match (args.trace, args.trace_all) {
        (_, true) => Detail::Everything,
        (true, false) => Detail::Events,
        (false, false) => Detail::Nothing,
    };
    let scenario = args.scenario.as_ref().map(|scenario| scenario.value);
    let bug = args.bug.as_ref().map(|bug| bug.value);
    let outcome = chaos_sim::run(
        seed,
        chaos_sim::Options {
            nodes: args.nodes.map(usize::from),
            adapters: args.adapters.map(usize::from),
            detail,
            scenario,
            bug,
        },
    );
    let simulated = outcome.simulated.as_secs_f64();
    if !outcome.happened.is_empty() {
        let counts: Vec<String> = outcome
            .happened
            .iter()
            .map(|(kind, count)| format!("{kind}={count}"))
            .collect();
        println!("seed {seed}{HAPPENED}{}", counts.join(" "));
    }
    match outcome.verdict {
        Ok(verdict) => {
            println!(
                "seed {seed}: {simulated:.1} s simulated, {} events; {verdict}",
                outcome.events
            );
            println!("seed {seed}: trace {:016x}", outcome.hash);
            Ok(())
        }
        Err(why) => {
            if detail == Detail::Nothing {
                outcome
                    .recent
                    .iter()
                    .for_each(|line| println!("    {line}"));
            }
            println!(
                "seed {seed}: FAILED after {simulated:.1} s simulated, {} events",
                outcome.events
            );
            why.iter().for_each(|why| println!("seed {seed}: {why}"));
            println!("seed {seed}: trace {:016x}", outcome.hash);
            println!("replay: {}", replay(seed, args));
            // Exit at once, because the remaining state of the simulation need not be cleaned up.
            #[expect(clippy::exit, reason = "this program is not shipped")]
            std::process::exit(FOUND);
        }
    }
}

/// The flags that determine the simulated world, in addition to the seed.
fn world_flags(args: &Args) -> Vec<String> {
    let nodes = args.nodes.map(|nodes| format!("--nodes={nodes}"));
    let adapters = args
        .adapters
        .map(|adapters| format!("--adapters={adapters}"));
    let scenario = args
        .scenario
        .as_ref()
        .map(|scenario| format!("--scenario={}", scenario.name));
    let bug = args.bug.as_ref().map(|bug| format!("--bug={}", bug.name));
    [nodes, adapters, scenario, bug]
        .into_iter()
        .flatten()
        .collect()
}

fn replay(seed: u64, args: &Args) -> String {
    let flags: String = world_flags(args)
        .into_iter()
        .map(|flag| format!(" {flag}"))
        .collect();
    format!("chaos sim --seed {seed}{flags} --trace")
}

/// A value that was chosen by name.
#[derive(Debug, Clone)]
struct NamedValue<T> {
    name: String,
    value: T,
}

fn named<T: Copy>(text: &str, all: &[(&str, T)]) -> Result<NamedValue<T>, String> {
    let found = all.iter().find(|(name, _)| *name == text);
    let names: Vec<&str> = all.iter().map(|(name, _)| *name).collect();
    let (name, value) = found.ok_or_else(|| format!("expected one of {}", names.join(", ")))?;
    Ok(NamedValue {
        name: name.to_string(),
        value: *value,
    })
}

fn scenario(text: &str) -> Result<NamedValue<Scenario>, String> {
    named(text, &Scenario::ALL)
}

fn bug(text: &str) -> Result<NamedValue<PlantedBug>, String> {
    named(text, &PlantedBug::ALL)
}

struct Done {
    seed: u64,
    ok: bool,
    output: String,
    took: Duration,
}

async fn many(seeds: Range<u64>, args: &Args) -> anyhow::Result<()> {
    ensure!(args.jobs > 0, "--jobs must be at least 1");
    let program = std::env::current_exe().context("cannot find this program")?;
    let begun = Instant::now();
    let total = seeds.end.saturating_sub(seeds.start);
    let mut done = 0u64;
    let mut failed = BTreeMap::new();
    let mut slowest = (Duration::ZERO, 0);
    // For each kind of event: how often it happened, and in how many worlds.
    let mut happened: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    let mut left = seeds.clone();
    let mut running = JoinSet::new();
    let mut reported_at = Instant::now();
    loop {
        while running.len() < args.jobs
            && let Some(seed) = left.next()
        {
            let mut command = Command::new(&program);
            command.args(["sim", "--seed", &seed.to_string()]);
            command.args(world_flags(args));
            command
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .kill_on_drop(true);
            running.spawn(child(seed, command, Duration::from_secs(args.timeout)));
        }
        let Some(one) = running.join_next().await else {
            break;
        };
        let one = one.context("the task of a seed panicked")?;
        done += 1;
        slowest = slowest.max((one.took, one.seed));
        for (kind, count) in counts_in(&one.output) {
            let (times, worlds) = happened.entry(kind.to_owned()).or_default();
            (*times, *worlds) = (*times + count, *worlds + 1);
        }
        if !one.ok {
            println!("{}", one.output.trim_end());
            failed.insert(one.seed, one.took);
        }
        if reported_at.elapsed() > Duration::from_secs(10) {
            reported_at = Instant::now();
            println!(
                "    {done} of {total} seeds, {} failed, {:.0} s",
                failed.len(),
                begun.elapsed().as_secs_f64()
            );
        }
    }
    for (kind, (times, worlds)) in happened {
        println!("{kind}: {times} times, in {worlds} worlds");
    }
    for seed in failed.keys() {
        println!("failed: {}", replay(*seed, args));
    }
    println!(
        "simulation: {done} seeds ({}..{}), {} failed, {:.0} s, slowest {:.1} s (seed {})",
        seeds.start,
        seeds.end,
        failed.len(),
        begun.elapsed().as_secs_f64(),
        slowest.0.as_secs_f64(),
        slowest.1,
    );
    ensure!(failed.is_empty(), "{} of {done} seeds failed", failed.len());
    Ok(())
}

fn counts_in(output: &str) -> impl Iterator<Item = (&str, u64)> {
    let counts = output
        .lines()
        .filter_map(|line| line.split_once(HAPPENED))
        .flat_map(|(_, counts)| counts.split(' '));
    counts
        .filter_map(|count| count.split_once('='))
        .filter_map(|(kind, count)| Some((kind, count.parse().ok()?)))
}

async fn child(seed: u64, mut command: Command, timeout: Duration) -> Done {
    let begun = Instant::now();
    let (ok, text) = match tokio::time::timeout(timeout, command.output()).await {
        Ok(Ok(output)) => {
            let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
            if !output.status.success() && output.status.code() != Some(FOUND) {
                text += &String::from_utf8_lossy(&output.stderr);
                text += &format!(
                    "\nseed {seed}: the simulation itself ended with {}",
                    output.status
                );
            }
            (output.status.success(), text)
        }
        Ok(Err(error)) => (false, format!("seed {seed}: cannot run: {error}")),
        Err(_) => (
            false,
            format!("seed {seed}: hung: not finished within {timeout:?}"),
        ),
    };
    Done {
        seed,
        ok,
        output: text,
        took: begun.elapsed(),
    }
}

fn range(text: &str) -> Result<Range<u64>, String> {
    let expected = || "expected A..B, such as 0..300".to_owned();
    let (from, to) = text.split_once("..").ok_or_else(expected)?;
    match (from.parse(), to.parse()) {
        (Ok(from), Ok(to)) if from < to => Ok(from..to),
        _ => Err(expected()),
    }
}
