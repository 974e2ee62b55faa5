//! The program `chaos`, which benchmarks and simulates clusters on this machine. This crate owns
//! only its command line, the check of a tier, and the tests in `tests/` that run whole programs.
//! It may not know what a figure or a world does: see [`chaos_bench`] and [`chaos_sim`]. No part of
//! `chaos/` is shipped.

mod commands;
mod interpose;

use clap::{Parser, Subcommand};

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[derive(Parser)]
#[command(
    name = "chaos",
    version,
    about = "Benchmarks real clusters on this machine, and simulates clusters under faults"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure every figure, and write the table.
    Figures(commands::figures::Args),
    /// Run a load against an etcd endpoint, or two in turn, and report the results.
    Load(commands::load::Args),
    /// Keep a control plane on one deployment under faults for hours (needs root).
    LongRun(commands::long_run::Args),
    /// Simulate whole clusters under faults, by seed.
    Sim(commands::sim::Args),
    /// Before go-live: test whether this machine and the journal's nodes hold a tier.
    TierCheck(commands::tier_check::Args),
}

fn main() -> std::process::ExitCode {
    let cli = Cli::parse();
    let done = match cli.command {
        Command::Figures(args) => commands::figures::run(args),
        Command::Load(args) => commands::load::run(args),
        Command::LongRun(args) => commands::long_run::run(args),
        Command::Sim(args) => commands::sim::run(args),
        Command::TierCheck(args) => commands::tier_check::run(args),
    };
    match done {
        Ok(()) => std::process::ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("chaos: {error:#}");
            std::process::ExitCode::FAILURE
        }
    }
}
