//! `chaos load`: runs a load against an etcd endpoint, or against two in turn, and reports the
//! results.

use std::time::Duration;

use etcd_load::{LoadPlan, Outcome, Profile};

#[derive(clap::Args)]
pub struct Args {
    /// Endpoints, plaintext; connections are spread over them
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        default_value = "127.0.0.1:2379"
    )]
    endpoints: Vec<String>,
    /// Endpoints to compare with; runs alternate between --endpoints and these, and the ratios are
    /// reported
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    against: Vec<String>,
    #[arg(long, value_enum, default_value = "put")]
    profile: Profile,
    /// Number of clients, each with one operation in flight; with --rate, the limit on operations
    /// in flight
    #[arg(long, value_name = "N", default_value_t = 256)]
    clients: usize,
    /// Connections that the clients share
    #[arg(long, value_name = "N", default_value_t = 8)]
    connections: usize,
    /// Operations per second, due at fixed times; without it, each client sends the next one after
    /// the answer
    #[arg(long, value_name = "N")]
    rate: Option<u64>,
    /// Watchers of all keys, for the profile `watch`
    #[arg(long, value_name = "N", default_value_t = 100)]
    watchers: usize,
    /// Number of keys that are written or read
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    keys: u64,
    #[arg(long, value_name = "BYTES", default_value_t = 512)]
    value_bytes: usize,
    /// Seconds of warm-up before the measurement
    #[arg(long, value_name = "S", default_value_t = 2)]
    warm_up: u64,
    /// Seconds that are measured
    #[arg(long, value_name = "S", default_value_t = 10)]
    seconds: u64,
    /// Number of runs against each set of endpoints; the medians are compared
    #[arg(long, value_name = "N", default_value_t = 1)]
    pairs: usize,
    /// Server processes whose CPU time per answer is reported
    #[arg(long, value_name = "PID,...", value_delimiter = ',')]
    server_pids: Vec<u32>,
    /// Like --server-pids, for the servers of --against
    #[arg(long, value_name = "PID,...", value_delimiter = ',')]
    against_pids: Vec<u32>,
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Print all results as JSON
    #[arg(long)]
    json: bool,
}

pub fn run(args: Args) -> anyhow::Result<()> {
    anyhow::ensure!(
        args.clients > 0 && args.seconds > 0 && args.pairs > 0,
        "clients, seconds and pairs must be at least 1"
    );
    anyhow::ensure!(args.value_bytes >= 8, "--value-bytes: at least 8");
    let plan = |endpoints: &[String], server_pids: &[u32], seed| LoadPlan {
        endpoints: endpoints.to_vec(),
        profile: args.profile,
        clients: args.clients,
        connections: args.connections.min(args.clients),
        rate: args.rate,
        watchers: args.watchers,
        keys: args.keys.max(1),
        value_bytes: args.value_bytes,
        warm_up: Duration::from_secs(args.warm_up),
        length: Duration::from_secs(args.seconds),
        seed,
        server_pids: server_pids.to_vec(),
        stop: None,
    };
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for pair in 0..args.pairs as u64 {
        let side = |name: &str, plan: LoadPlan| -> anyhow::Result<Outcome> {
            let outcome = etcd_load::run(&plan)?;
            if !args.json {
                println!("{name}");
                outcome.lines().iter().for_each(|line| println!("  {line}"));
            }
            Ok(outcome)
        };
        let seed = args.seed + pair;
        ours.push(side(
            &args.endpoints.join(","),
            plan(&args.endpoints, &args.server_pids, seed),
        )?);
        if !args.against.is_empty() {
            theirs.push(side(
                &args.against.join(","),
                plan(&args.against, &args.against_pids, seed),
            )?);
        }
    }
    if args.json {
        println!(
            "{}",
            serde_json::to_string_pretty(&serde_json::json!({ "runs": ours, "against": theirs }))?
        );
    } else if !theirs.is_empty() {
        compare(&ours, &theirs);
    }
    Ok(())
}

fn compare(ours: &[Outcome], theirs: &[Outcome]) {
    let ratio = |what: &str, of: &dyn Fn(&Outcome) -> Option<f64>| {
        let side = |runs: &[Outcome]| median(runs.iter().filter_map(of).collect());
        if let (Some(ours), Some(theirs)) = (side(ours), side(theirs))
            && theirs > 0.0
        {
            println!("ratio {what:<24} {:.2}", ours / theirs);
        }
    };
    ratio("answers per second", &|run| Some(run.per_second));
    ratio("p50", &|run| Some(run.all.p50_us as f64));
    ratio("p99", &|run| Some(run.all.p99_us as f64));
    ratio("server CPU", &|run| run.server_cpu_us);
    ratio("events per second", &|run| run.events_per_second);
    ratio("server CPU per event", &|run| run.server_cpu_us_per_event);
}

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}
