//! `local-cluster`: runs a cluster on this machine until Ctrl-C.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use clap::Parser;
use local_cluster::{
    Adapter, Cluster, NodeThreads, Options, Server, Timers, is_free, sibling_program,
    tempdir_in_memory,
};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

/// How long a process may take to stop before it is killed. This is a little more than a node's
/// `drain-timeout`.
const GRACE: Duration = Duration::from_secs(15);
/// The default port of `journal-server`.
const DEFAULT_PORT: u16 = 7400;

/// Runs journal nodes and adapters on this machine until Ctrl-C.
#[derive(Clone, clap::Parser)]
#[command(
    version,
    after_help = "The data in DIR is kept: the same command starts the same cluster again, on the same ports.\n\
    Logs are in DIR/<node>/log. Ctrl-C stops all nodes cleanly, a second Ctrl-C kills them."
)]
struct Args {
    /// Number of journal nodes [default: as many as DIR has, else 3]
    #[arg(long, value_name = "N")]
    nodes: Option<usize>,
    /// Number of adapters
    #[arg(long, value_name = "N", default_value_t = 0)]
    adapters: usize,
    /// Client port of the first adapter; adapter i uses P + 10 i
    #[arg(long, value_name = "P", default_value_t = 2379)]
    client_port: u16,
    /// Directory for journals and logs; adapters keep their stores in /dev/shm if it is large
    /// enough
    #[arg(long, default_value = "data")]
    dir: PathBuf,
    /// Port of the first node; node i uses P + 10 i [default: the one recorded in DIR, else 7400 or
    /// a free one]
    #[arg(long, value_name = "P")]
    base_port: Option<u16>,
    /// Print one JSON object when ready, instead of text
    #[arg(long)]
    json: bool,
    /// Seconds to wait for the cluster to become ready
    #[arg(long, value_name = "S", default_value_t = 60)]
    timeout: u64,
    /// The journal-server binary [default: the one next to this program]
    #[arg(long, value_name = "FILE")]
    server: Option<PathBuf>,
    /// The etcd-adapter binary [default: the one next to this program]
    #[arg(long, value_name = "FILE")]
    adapter: Option<PathBuf>,
    /// More flags for every journal-server
    #[arg(last = true, value_name = "FLAGS")]
    flags: Vec<String>,
}

fn main() -> std::process::ExitCode {
    match run(Args::parse()) {
        Ok(()) => std::process::ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("local-cluster: {error:#}");
            std::process::ExitCode::FAILURE
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn run(args: Args) -> anyhow::Result<()> {
    for number in 0..args.adapters {
        // An adapter has three ports: for clients, for other adapters, and for metrics.
        for port in (0..3).map(|offset| client_port(&args, number) + offset) {
            ensure!(
                is_free(port),
                "port {port} is in use: choose other ports with --client-port"
            );
        }
    }
    let request = args.clone();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;

    let cluster_exists = args.dir.join("cluster.json").exists();
    let nodes = args.nodes.unwrap_or(3) as u16;
    let default_is_free =
        (0..nodes).all(|node| (0..2).all(|port| is_free(DEFAULT_PORT + 10 * node + port)));
    let base_port = args
        .base_port
        .or((!cluster_exists && default_is_free).then_some(DEFAULT_PORT));
    let options = Options {
        nodes: args.nodes,
        dir: Some(args.dir.clone()),
        base_port,
        server: args.server,
        flags: args.flags,
        timers: Timers::Production,
        threads: NodeThreads::ByCores,
        ready_timeout: Duration::from_secs(args.timeout),
        ..Options::default()
    };

    let cluster = tokio::select! {
        biased;
        _ = interrupt.recv() => return Ok(()),
        _ = terminate.recv() => return Ok(()),
        started = Cluster::start_reporting(options, |line| eprintln!("    {line}")) => started?,
    };
    let memory = (args.adapters > 0).then(tempdir_in_memory).flatten();
    let memory = memory.as_ref().map(tempfile::TempDir::path);
    let adapters = tokio::select! {
        biased;
        _ = interrupt.recv() => return Ok(()),
        _ = terminate.recv() => return Ok(()),
        started = start_adapters(&request, &cluster, memory) => started?,
    };
    if request.json {
        print_json(&cluster, &adapters)
    } else {
        print_text(&cluster, &adapters)
    }

    let watch = async {
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            if let Some(dead) = cluster.nodes().iter().find(|node| node.end().is_some()) {
                return (dead.name().to_owned(), dead.log_end());
            }
            if let Some(dead) = adapters.iter().find(|adapter| !adapter.runs()) {
                return (dead.name().to_owned(), dead.log_end());
            }
        }
    };
    let died = tokio::select! {
        biased;
        _ = interrupt.recv() => None,
        _ = terminate.recv() => None,
        dead = watch => Some(dead),
    };
    if let Some((name, log_end)) = died {
        // The other processes keep running, because the user may have killed this one to see how
        // the cluster tolerates a failure.
        eprintln!("{name} ended; {log_end}\nthe others keep running; Ctrl-C stops them");
        tokio::select! {
            biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }

    eprintln!("\nstopping (press Ctrl-C again to kill)");
    let stopping = async {
        // Stop the adapters first, because they write to the journal until they have stopped.
        let mut killed = Vec::new();
        for adapter in &adapters {
            if adapter.stop_within(GRACE).await.is_err() {
                killed.push(adapter.name().to_owned());
            }
        }
        killed.extend(cluster.stop_within(GRACE).await);
        killed
    };
    let killed = tokio::select! {
        biased;
        _ = interrupt.recv() => return Ok(()),
        killed = stopping => killed,
    };
    ensure!(
        killed.is_empty(),
        "these processes did not stop in time and were killed: {}",
        killed.join(", ")
    );
    eprintln!("stopped; the data is in {}", cluster.dir().display());
    Ok(())
}

fn client_port(args: &Args, number: usize) -> u16 {
    args.client_port + 10 * number as u16
}

async fn start_adapters(
    args: &Args,
    cluster: &Cluster,
    memory: Option<&Path>,
) -> anyhow::Result<Vec<Adapter>> {
    if args.adapters > 0 {
        cluster.create_adapters_journal().await?;
    }
    let mut adapters = Vec::new();
    for number in 0..args.adapters {
        let name = format!("a{}", number + 1);
        let adapter = Server::adapter(
            &name,
            cluster.dir(),
            client_port(args, number),
            &cluster.endpoints(),
        )?;
        if let Some(memory) = memory {
            adapter.set_flag("data-dir", &memory.join(&name).to_string_lossy());
        }
        if let Some(program) = &args.adapter {
            adapter.set_program(std::path::absolute(program)?);
        }
        adapter.start()?;
        adapters.push(adapter);
    }
    for adapter in &adapters {
        adapter
            .wait_ready_within(Duration::from_secs(args.timeout))
            .await?;
    }
    Ok(adapters)
}

fn print_json(cluster: &Cluster, adapters: &[Adapter]) {
    let nodes: Vec<_> = cluster
        .nodes()
        .iter()
        .filter(|node| node.is_initial_member())
        .map(|node| {
            json!({
                "name": node.name(),
                "endpoint": node.endpoint().to_string(),
                "metrics": node.metrics_endpoint().to_string(),
                "pid": node.pid(),
                "dir": node.dir(),
                "log": node.log(),
            })
        })
        .collect();
    let adapters: Vec<_> = adapters
        .iter()
        .map(|adapter| {
            json!({
                "name": adapter.name(),
                "endpoint": adapter.endpoint().to_string(),
                "metrics": adapter.metrics_endpoint().to_string(),
                "pid": adapter.pid(),
                "dir": adapter.data_dir(),
                "log": adapter.log(),
            })
        })
        .collect();
    let page = json!({ "dir": cluster.dir(), "endpoints": cluster.endpoints(), "nodes": nodes, "adapters": adapters });
    println!("{page}");
}

fn print_text(cluster: &Cluster, adapters: &[Adapter]) {
    println!("ready");
    for node in cluster
        .nodes()
        .iter()
        .filter(|node| node.is_initial_member())
    {
        let pid = node.pid().map_or("-".into(), |pid| pid.to_string());
        println!(
            "  {:<4} {:<16} pid {:<8} metrics http://{}/metrics  log {}",
            node.name(),
            node.endpoint().to_string(),
            pid,
            node.metrics_endpoint(),
            node.log().display()
        );
    }
    for adapter in adapters {
        let pid = adapter.pid().map_or("-".into(), |pid| pid.to_string());
        println!(
            "  {:<4} {:<16} pid {:<8} metrics http://{}/metrics  log {}",
            adapter.name(),
            adapter.endpoint().to_string(),
            pid,
            adapter.metrics_endpoint(),
            adapter.log().display()
        );
    }
    println!();
    println!("  Paste this into another terminal:");
    print_variables(cluster, adapters);
    match adapters.first() {
        Some(adapter) => print_undo(adapter),
        None => print_log_example(),
    }
    println!();
    if cfg!(debug_assertions) {
        println!(
            "  These programs are unoptimised, so a put takes several times as long as in a release.\n  \
             To run the same cluster optimised: make run PROFILE=release\n"
        );
    }
    println!(
        "  Ctrl-C stops it; the data stays in {}",
        cluster.dir().display()
    );
}

/// Prints what a shell needs for the examples. The addresses are always set, because the shell may
/// name a real cluster.
fn print_variables(cluster: &Cluster, adapters: &[Adapter]) {
    if let Ok(tool) = sibling_program("journal")
        && let Some(folder) = tool.parent()
    {
        println!(r#"    export PATH="{}:$PATH""#, folder.display());
    }
    if let Some(adapter) = adapters.first() {
        println!("    export ETCDCTL_ENDPOINTS={}", adapter.endpoint());
    }
    println!(
        "    export JOURNAL_ENDPOINTS={}",
        cluster.endpoints().join(",")
    );
}

/// `.ci/test/bare` runs these lines. They name a moment, so that they also work a second time.
fn print_undo(adapter: &Adapter) {
    let url = format!("{}/v3/kv", adapter.endpoint());
    println!(
        r#"    curl -w '\n' {url}/put -d '{{"key": "Z3JlZXRpbmc=", "value": "aGVsbG8="}}'
    before=$(date -u +%FT%T.%3NZ)
    curl -w '\n' {url}/deleterange -d '{{"key": "Z3JlZXRpbmc="}}'
    etcd-adapter undelete greeting --at $before --check-after 1s --yes
    curl -w '\n' {url}/range -d '{{"key": "Z3JlZXRpbmc="}}'

  It writes the key `greeting`, deletes it, brings it back, and reads it. etcd's JSON has keys in base64.
  etcdctl works too, and docs/quickstart.md goes on from here."#
    );
}

fn print_log_example() {
    println!("    journal status");
    println!("    journal create greetings");
    println!("    journal append greetings hello world");
    println!("    journal tail greetings --follow");
}
