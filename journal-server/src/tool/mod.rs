//! `journal`: the operator's command line tool. It is in the library, because the program `etcd`
//! runs it too.
//!
//! One file per command. Results go to standard output, progress and errors to standard error; the
//! exit codes of `exit` are for scripts.

mod append;
mod backup;
mod certificates;
mod checkpoints;
mod confirm;
mod connect;
mod data_dir;
mod dump;
mod exit;
mod journals;
mod level;
mod members;
mod repair;
mod restore;
mod retention;
pub mod status;
mod tail;
mod transfer;
mod trim;
mod verify;

use std::ffi::OsString;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use journal_client::exit::ExitCode;
use journal_service::command_line::{
    completions, print_completions, print_usage, version, with_installed_names,
};
pub(crate) use journal_view::format;
use proto::tool::JOURNAL_TOOL;

use connect::ConnectionFlags;

#[derive(Parser)]
#[command(
    name = "journal",
    version = version(),
    about = "Operate, monitor and repair a journal cluster",
    after_help = exit::HELP,
    propagate_version = true,
    arg_required_else_help = true
)]
struct Cli {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Show members, leaders, lag, disks and sync times
    Status(status::Args),

    /// Create a journal
    Create(journals::CreateArgs),
    /// Delete a journal and everything in it
    Delete(journals::DeleteArgs),
    /// List the journals
    List(journals::ListArgs),
    /// Show or set the disk quota of a journal
    Quota(journals::QuotaArgs),
    /// Show or set the limits by age and size beyond which a journal is trimmed
    Retention(retention::Args),

    /// List and change the members of the cluster
    #[command(subcommand)]
    Members(members::MembersCommand),
    /// Move the leadership of one journal, or all leaderships of a node
    TransferLeader(transfer::Args),
    /// Raise the feature level now, instead of a day after an upgrade
    RaiseLevel(level::Args),

    /// Append entries from arguments, standard input or a file
    Append(append::Args),
    /// Read entries
    Tail(tail::Args),
    /// Trim the entries below a position
    Trim(trim::Args),
    /// Copy a journal to a file
    Backup(backup::BackupArgs),
    /// Create a journal from the file of a backup, or from the data directory of a stopped node
    Restore(restore::Args),

    /// Check the data directory of a stopped node for damage
    Verify(verify::Args),
    /// Show the frames of a data directory, a log or a segment
    Dump(dump::Args),
    /// Delete a stopped node's damaged entries, if no peer can restore them
    Repair(repair::Args),

    /// Make or renew a certificate authority's files for nodes, adapters and clients
    Certificates(certificates::Args),
}

fn command() -> clap::Command {
    let command = Cli::command().subcommand(completions("journal"));
    with_installed_names(command).bin_name(JOURNAL_TOOL.to_string())
}

/// Runs a command line, which begins with the program's name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let matches = match command().try_get_matches_from(args) {
        Ok(matches) => matches,
        Err(error) => return print_usage(&error).into(),
    };
    if print_completions(command, &matches) {
        return ExitCode::SUCCESS;
    }
    let cli = match Cli::from_arg_matches(&matches) {
        Ok(cli) => cli,
        Err(error) => return print_usage(&error).into(),
    };
    // Raise the limit on open files, because commands that read a data directory open all its
    // segments at once. Ignore a failure here: if the limit turns out to be too low, opening a
    // segment reports the error.
    let _ = rlimit::increase_nofile_limit(u64::MAX);
    let hint = cli.connection.hint();
    let is_check = matches!(
        cli.command,
        Command::Verify(_) | Command::Status(status::Args { check: true, .. })
    );
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let done = match runtime {
        Ok(runtime) => {
            let done = runtime.block_on(run(cli));
            // A blocked terminal read or a slow name lookup must not delay a finished command.
            runtime.shutdown_background();
            done
        }
        Err(error) => Err(error.into()),
    };
    exit::code(done, hint, is_check)
}

async fn run(cli: Cli) -> anyhow::Result<()> {
    let connection = &cli.connection;
    match cli.command {
        Command::Status(args) => status::run(connection, args).await,
        Command::Create(args) => journals::create(connection, args).await,
        Command::Delete(args) => journals::delete(connection, args).await,
        Command::List(args) => journals::list(connection, args).await,
        Command::Quota(args) => journals::quota(connection, args).await,
        Command::Retention(args) => retention::run(connection, args).await,
        Command::Members(command) => members::run(connection, command).await,
        Command::TransferLeader(args) => transfer::run(connection, args).await,
        Command::RaiseLevel(args) => level::run(connection, args).await,
        Command::Append(args) => append::run(connection, args).await,
        Command::Tail(args) => tail::run(connection, args).await,
        Command::Trim(args) => trim::run(connection, args).await,
        Command::Backup(args) => backup::backup(connection, args).await,
        Command::Restore(args) => restore::run(connection, args).await,
        Command::Verify(args) => verify::run(args),
        Command::Dump(args) => dump::run(args),
        Command::Repair(args) => repair::run(args),
        Command::Certificates(args) => certificates::run(args),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_valid() {
        command().debug_assert();
    }

    #[test]
    fn every_connection_flag_has_an_environment_variable() {
        let command = Cli::command();
        let connection = command
            .get_arguments()
            .filter(|arg| arg.get_help_heading() == Some("Connection"));
        let missing: Vec<_> = connection
            .filter(|arg| arg.get_env().is_none())
            .map(clap::Arg::get_id)
            .collect();
        assert!(
            missing.is_empty(),
            "no environment variable for {missing:?}"
        );
    }

    #[test]
    fn every_command_has_examples_that_parse() {
        assert_eq!(
            journal_service::command_line::help_faults(&command()),
            [""; 0]
        );
    }
}
