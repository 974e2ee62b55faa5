//! `chaos long-run`: keeps a control plane on one shape under faults.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use chaos_bench::figures::Shape;
use chaos_bench::long_run::{self, Plan};

#[derive(clap::Args)]
pub struct Args {
    /// members, separate or etcd
    #[arg(value_parser = parse_shape)]
    shape: Shape,
    /// Length of the run
    #[arg(long, default_value_t = 120)]
    minutes: u64,
    /// The same seed gives the same faults, in every shape and for every length
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Seconds from one fault to the next; fewer are for a rehearsal
    #[arg(long, value_name = "S", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    fault_every: u64,
    /// The run creates a directory with its shape's name here, for its data, logs and results
    #[arg(long, default_value = "data/long-run")]
    dir: PathBuf,
    /// The root of the repository
    #[arg(long, default_value = ".")]
    repository: PathBuf,
}

fn parse_shape(name: &str) -> anyhow::Result<Shape> {
    let shape = Shape::ROUND.into_iter().find(|shape| shape.name() == name);
    shape.context("the shapes are members, separate and etcd")
}

pub fn run(args: Args) -> anyhow::Result<()> {
    let plan = Plan {
        shape: args.shape,
        length: Duration::from_secs(60 * args.minutes),
        seed: args.seed,
        fault_every: Duration::from_secs(args.fault_every),
        dir: std::path::absolute(args.dir.join(args.shape.name()))?,
        repository: args.repository,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(Box::pin(long_run::run(&plan)))
}
