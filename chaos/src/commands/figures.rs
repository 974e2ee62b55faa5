//! `chaos figures`: measures every figure.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{bail, ensure};
use chaos_bench::figures::{self, Plan, Table};
use local_cluster::procfs;
use tokio::signal::unix::{SignalKind, signal};

#[derive(clap::Args)]
pub struct Args {
    /// Working directory, on the disk to be measured
    #[arg(long, default_value = "data/figures")]
    dir: PathBuf,
    /// Run only the benchmarks whose names begin with one of these
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    only: Vec<String>,
    /// Seconds of warm-up before each load is measured
    #[arg(long, value_name = "S", default_value_t = 5)]
    warm_up: u64,
    /// Seconds of each load that are measured
    #[arg(long, value_name = "S", default_value_t = 30)]
    duration: u64,
    /// Seconds of each load on adapters that are measured; the loads of pods scale with it
    #[arg(long, value_name = "S", default_value_t = 10)]
    adapter_duration: u64,
    /// Pairs of runs per comparison; the median is reported
    #[arg(long, value_name = "N", default_value_t = 3)]
    pairs: usize,
    /// Number of faults in each failover figure
    #[arg(long, value_name = "N", default_value_t = 20)]
    kills: usize,
    /// Size of the figures `undelete`, `kwok_*` and `member_switch_*`, and length of `kinds_leases`;
    /// less than 100 is for a rehearsal
    #[arg(long, value_name = "PERCENT", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100))]
    large_percent: u32,
    /// The root of the repository
    #[arg(long, default_value = ".")]
    repository: PathBuf,
    /// Do not write docs/reference/figures.md
    #[arg(long)]
    dry: bool,
}

pub fn run(args: Args) -> anyhow::Result<()> {
    let document = args.repository.join("docs/reference/figures.md");
    ensure!(
        args.dry || document.is_file(),
        "{} does not exist: set --repository",
        document.display()
    );
    let plan = Plan {
        dir: args.dir,
        repository: args.repository.clone(),
        only: args.only,
        warm_up_s: args.warm_up,
        duration_s: args.duration,
        adapter_duration_s: args.adapter_duration,
        pairs: args.pairs,
        kills: args.kills,
        large_percent: args.large_percent,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let table = runtime.block_on(measure_until_signal(&plan));
    // After a signal, a load may still run on another thread.
    runtime.shutdown_background();
    let table = table?;
    eprintln!("{}", table.runs());
    if !args.dry && !table.figures.is_empty() {
        let commit = git(&args.repository, &["rev-parse", "--short=12", "HEAD"]);
        figures::write_into(
            &document,
            &table.markdown(&procfs::machine(), &commit, &plan.lengths()),
        )?;
        eprintln!("==> {} updated", document.display());
    }
    table
        .figures
        .iter()
        .for_each(|figure| println!("{}", figure.line()));
    ensure!(
        table.missing.is_empty(),
        "not measured: {}",
        table.missing.join("; ")
    );
    ensure!(
        !table.figures.is_empty(),
        "--only matches no figure: {} has their names",
        document.display()
    );
    Ok(())
}

/// A signal drops the measurement instead of ending the process, so that its cgroups and
/// directories are removed.
async fn measure_until_signal(plan: &Plan) -> anyhow::Result<Table> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        table = Box::pin(figures::measure(plan)) => return Ok(table),
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    bail!("stopped by a signal; no figure was recorded")
}

fn git(repository: &std::path::Path, args: &[&str]) -> String {
    let answer = Command::new("git")
        .arg("-C")
        .arg(repository)
        .args(args)
        .output();
    let answer = answer.map(|answer| String::from_utf8_lossy(&answer.stdout).trim().to_owned());
    answer
        .ok()
        .filter(|commit| !commit.is_empty())
        .unwrap_or_else(|| "unknown".into())
}
