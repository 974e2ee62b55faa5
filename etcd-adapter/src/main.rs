//! The programs `etcd-adapter` and `etcd`, which are one file. This crate owns the command line,
//! what the subcommands print, and the check that only `compare` runs. It may not know how an entry
//! is applied or a request is served: the libraries beside `src/` do that work.
//!
//! Without a subcommand, the program is an adapter ([`etcd_server::program`]), and takes etcd's
//! flags. The subcommands move states into and out of journals ([`etcd_recovery`]), and query
//! running adapters. Under the name `etcd`, the program has the same subcommands, and otherwise
//! takes the place of an etcd member ([`etcd_member`]).

mod archive;
mod ask;
mod capacity;
mod compare;
mod conclusion;
mod flags;
mod history;
mod import;
mod kinds;
mod level;
mod local;
mod places;
mod port_owner;
mod recover;
mod rehearse;
mod rescue;
mod restore;
mod split;
mod status;
mod undelete;
mod usage;

use std::ffi::OsString;

use anyhow::Context;
use clap::{FromArgMatches, Subcommand};
use etcd_server::config::{self, ConfigLoadError};
use etcd_server::program::{self, USAGE};
use etcd_server::supervisor::CHILD;
use journal_client::exit::{self, ExitCode};
use journal_service::command_line::{
    completions, print_completions, print_usage, with_installed_names,
};
use journal_service::log::LoggingConfig;
use journal_service::stderr;
use proto::tool::TOOL;

use crate::conclusion::{CommandConclusion, UNDECIDED};

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The log filter of commands: warnings, and the progress of a replay.
const COMMAND_LOG: &str = "warn,etcd_replica::boot::progress=info";

const HELP: &str = "\
Without a command, this program is an adapter. Every flag can also be set by a variable: ETCD_NAME for --name, but \
JOURNAL_ENDPOINTS for --journal-endpoints, and likewise for all --journal-* flags. Most other etcd flags are accepted \
but have no effect; a warning lists them.

Exit codes:
  0  success, or stopped on request
  1  failed; a command has changed nothing, unless its message says otherwise
  2  invalid command line or configuration
  3  of a command: the plan needs --yes, or `compare` has too little data
     of an adapter: it was removed, or another has taken its name; do not start it again

Examples:
  etcd-adapter --ephemeral        # to try it out: no journal, no files
  etcd-adapter --name cp1 --data-dir /run/etcd-adapter --journal-endpoints 127.0.0.1:7400
  etcd-adapter --config-file etcd.yaml --journal-endpoints 127.0.0.1:7400";

#[derive(Subcommand)]
enum Command {
    /// Show whether writes work, what to do, and the nodes, adapters, partitions and the archive
    Status(status::Args),
    /// Create a journal from an etcd snapshot or a stopped etcd's data directory, with the same
    /// revisions
    Import(import::Args),
    /// Restore to a point in time, to a snapshot, or to the state of one adapter
    Restore(restore::Args),
    /// After a quorum loss or a fork: find the furthest copy, and make the cluster work again
    Recover(recover::Args),
    /// Show what has changed in a namespace, a prefix or a key, and when
    History(history::Args),
    /// Bring back a deleted namespace, CRD, prefix or key, while the cluster runs
    Undelete(undelete::Args),
    /// Back up continuously to object storage or a directory, and look at the backup
    #[command(subcommand)]
    Archive(archive::ArchiveCommand),
    /// Replay a journal or an archive with this release, and compare the states with those that
    /// adapters reported
    Rehearse(rehearse::Args),
    /// Watch one upgraded adapter or node beside the others, and say whether it is worse
    Compare(compare::Args),
    /// Raise the feature level now, instead of a day after an upgrade
    RaiseLevel(level::Args),
    /// Show each partition's use, quota and write rate, or change the partition table or the tier
    Partitions(capacity::partitions::Args),
    /// Move pods, leases or events into a journal of their own, and print the API servers' flags
    Split(split::Args),
    /// Show what fills the store, which keys are written most, and what writes them
    Usage(usage::Args),
}

fn command() -> clap::Command {
    let command = Command::augment_subcommands(config::command())
        .subcommand(completions("etcd-adapter"))
        .args_conflicts_with_subcommands(true)
        .after_help(HELP);
    with_installed_names(command)
}

/// Whether this command line starts an etcd member. Only the first argument can name a subcommand.
/// etcd refuses any word in that place, so no command line of etcd changes its meaning.
fn is_member(args: &[OsString]) -> bool {
    !has_subcommand(args) && is_named_etcd(args)
}

fn is_named_etcd(args: &[OsString]) -> bool {
    args.first()
        .is_some_and(|program| etcd_member::is_named(program.as_ref()))
}

fn has_subcommand(args: &[OsString]) -> bool {
    args.get(1)
        .and_then(|word| word.to_str())
        .is_some_and(Command::has_subcommand)
}

fn main() {
    exit::after(run)
}

fn run() -> ExitCode {
    journal_client::promise::exit_if_broken();
    let mut args: Vec<_> = std::env::args_os().collect();
    if is_named_etcd(&args) {
        proto::tool::use_names_of_member();
        // etcd's command line has no subcommands, so its parser does not know `help`.
        if args.get(1).is_some_and(|word| word == "help") {
            args.remove(1);
            args.push("--help".into());
        }
    }
    // Test frameworks start a program named `etcd`, and may ask for an adapter without files.
    let is_ephemeral = std::env::var("ETCD_EPHEMERAL").is_ok_and(|value| value == "true");
    if !is_ephemeral && is_member(&args) {
        return etcd_member::main(args);
    }
    if has_subcommand(&args) {
        etcd_member::shell::set_up(&args);
    }
    // This word is no subcommand, because only a supervisor may use it.
    let is_child = args.get(1).is_some_and(|arg| arg == CHILD);
    if is_child {
        args.remove(1);
    }
    let words = args.iter().cloned().map(config::with_two_dashes);
    let matches = match command().try_get_matches_from(words) {
        Ok(matches) => matches,
        Err(error) => return print_usage(&error).into(),
    };
    if print_completions(command, &matches) {
        return ExitCode::SUCCESS;
    }
    let Some(name) = matches.subcommand_name() else {
        return program::main(&matches, args, is_child);
    };
    let done = match Command::from_arg_matches(&matches) {
        Ok(command) => start(command),
        Err(error) => return print_usage(&error).into(),
    };
    stderr::flush();
    match done {
        Ok(CommandConclusion::Done) => ExitCode::SUCCESS,
        Ok(CommandConclusion::Undecided(why)) => {
            eprintln!("{TOOL} {name}: {why}");
            ExitCode::from(UNDECIDED)
        }
        Err(error) => {
            eprintln!("{TOOL} {name}: {error:#}");
            if error.is::<ConfigLoadError>() {
                ExitCode::from(USAGE)
            } else {
                ExitCode::FAILURE
            }
        }
    }
}

/// Starts logging and a runtime, and runs a subcommand.
fn start(command: Command) -> anyhow::Result<CommandConclusion> {
    let is_server = matches!(
        command,
        Command::Archive(archive::ArchiveCommand::Run(_) | archive::ArchiveCommand::Serve(_))
    );
    let level = std::env::var("RUST_LOG")
        .unwrap_or_else(|_| if is_server { "info" } else { COMMAND_LOG }.into());
    let (process, json) = match &command {
        Command::Archive(archive::ArchiveCommand::Run(run)) => ("etcd-archiver", run.is_log_json),
        _ => ("etcd-adapter", false),
    };
    LoggingConfig {
        level,
        json,
        outputs: Vec::new(),
    }
    .begin(process)?;
    etcd_replica::process::private_files::begin();
    // Reading a state blocks this thread for short periods. Worker threads keep the connections
    // running meanwhile.
    let runtime = tokio::runtime::Runtime::new().context("cannot start the async runtime")?;
    let done = runtime.block_on(async {
        match command {
            Command::Status(args) => status::run(args).await?,
            Command::Import(args) => import::run(args).await?,
            Command::Restore(args) => return restore::run(args).await,
            Command::Recover(args) => return recover::run(args).await,
            Command::History(args) => history::run(args).await?,
            Command::Undelete(args) => return undelete::run(args).await,
            Command::Archive(command) => archive::run(command).await?,
            Command::Rehearse(args) => rehearse::run(args).await?,
            Command::Compare(args) => return compare::run(args).await,
            Command::RaiseLevel(args) => level::raise(args).await?,
            Command::Partitions(args) => capacity::partitions::run(args).await?,
            Command::Split(args) => return split::run(args).await,
            Command::Usage(args) => usage::run(args).await?,
        }
        Ok(CommandConclusion::Done)
    });
    runtime.shutdown_background();
    done
}

#[cfg(test)]
mod tests {
    // It keeps RocksDB's static objects alive while the harness exits.
    use local_cluster as _;

    use super::*;

    #[test]
    fn every_command_has_examples_that_parse() {
        command().debug_assert();
        assert_eq!(
            journal_service::command_line::help_faults(&command()),
            [""; 0]
        );
    }

    #[test]
    fn etcd_is_a_member_unless_its_first_word_is_a_subcommand() {
        let starts_member =
            |line: &str| is_member(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
        for line in [
            "etcd",
            "etcd --help",
            "etcd --name restore",
            "etcd -data-dir usage",
            "etcd grpc-proxy start",
        ] {
            assert!(starts_member(line), "{line}");
        }
        for line in [
            "etcd partitions",
            "/bin/etcd restore --from x",
            "etcd raise-level 2",
            "etcd-adapter",
        ] {
            assert!(!starts_member(line), "{line}");
        }
    }

    #[test]
    fn a_value_may_be_named_like_a_subcommand() {
        let matches = command().get_matches_from([
            "etcd-adapter",
            "--name",
            "restore",
            "--data-dir",
            "usage",
        ]);
        assert_eq!(matches.subcommand_name(), None);
    }
}
