//! `chaos long-run`: keeps a control plane on one deployment under faults.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use chaos_bench::figures::Side;
use chaos_bench::long_run::{self, Faults, Plan, Row, Site};

#[derive(clap::Args)]
pub struct Args {
    /// drop-in, standalone or etcd
    #[arg(value_parser = parse_side)]
    side: Side,
    /// Put the members' stores on tmpfs
    #[arg(long)]
    tmpfs: bool,
    /// Give the API server only the address of its own machine
    #[arg(long)]
    without_name: bool,
    /// Try each fault of the table this often on the API server's machine, instead of drawing faults
    #[arg(long, value_name = "N", conflicts_with_all = ["minutes", "seed", "fault_every"])]
    trials: Option<usize>,
    /// Try only these faults, such as PodUpgrade
    #[arg(long, value_name = "FAULT,...", value_delimiter = ',', requires = "trials", value_parser = parse_row)]
    only: Vec<Row>,
    /// Length of the run
    #[arg(long, default_value_t = 120)]
    minutes: u64,
    /// The same seed gives the same faults for every length, and on etcd as on members
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Seconds from one fault to the next; fewer are for a rehearsal
    #[arg(long, value_name = "S", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    fault_every: u64,
    /// The run creates a directory with its side's name here, for its data, logs and results
    #[arg(long, default_value = "data/long-run")]
    dir: PathBuf,
    /// The root of the repository
    #[arg(long, default_value = ".")]
    repository: PathBuf,
}

fn parse_side(name: &str) -> anyhow::Result<Side> {
    let side = Side::ROUND.into_iter().find(|side| side.name() == name);
    side.context("the sides are drop-in, standalone and etcd")
}

fn parse_row(name: &str) -> anyhow::Result<Row> {
    let row = Row::ALL.into_iter().find(|row| format!("{row:?}") == name);
    row.with_context(|| format!("the faults are {:?}", Row::ALL))
}

fn faults(args: &Args, site: Site) -> anyhow::Result<Faults> {
    let Some(count) = args.trials else {
        return Ok(Faults::Drawn {
            length: Duration::from_secs(60 * args.minutes),
            seed: args.seed,
            every: Duration::from_secs(args.fault_every),
        });
    };
    let mut rows = site.rows();
    for row in &args.only {
        ensure!(rows.contains(row), "{} has only {rows:?}", site.name());
    }
    if args.only.is_empty() {
        rows.retain(|row| row.target().is_some());
    } else {
        rows.retain(|row| args.only.contains(row));
    }
    Ok(Faults::Trials { rows, count })
}

pub fn run(args: Args) -> anyhow::Result<()> {
    let is_members = args.side == Side::DropIn;
    ensure!(is_members || !args.tmpfs, "--tmpfs is only for members");
    let site = Site {
        side: args.side,
        has_tmpfs: args.tmpfs || args.side == Side::Standalone,
        uses_name: !args.without_name,
    };
    let plan = Plan {
        site,
        faults: faults(&args, site)?,
        dir: std::path::absolute(args.dir.join(site.name()))?,
        repository: args.repository,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(Box::pin(long_run::run(&plan)))
}
