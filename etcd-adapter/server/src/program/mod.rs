//! The program without a subcommand: reads the configuration, starts logging and a runtime, and
//! runs in one of three roles. As the supervisor, it starts a second copy of this program, the
//! adapter process. As the adapter process, it serves clients. With `--ephemeral`, it runs as an
//! adapter without a supervisor, because the journal is then in the adapter's memory, and a
//! supervisor's restart would lose it.

pub mod adapter_process;
mod alone;

use std::ffi::OsString;

use crate::config::{Config, JournalSource, VERSION};
use crate::supervisor::{self, LaunchCommand, SupervisorError};
use clap::ArgMatches;
use etcd_replica::end::AdapterEndReason;
use journal_client::exit::ExitCode;
use journal_service::command_line::RELEASE;
use journal_service::log::LoggingConfig;
use journal_service::stderr;
use proto::tool::TOOL;

/// Exit code for a bad command line, as with etcd.
pub const USAGE: u8 = 2;

/// `args` is the command line, which a supervisor passes on to its adapter processes.
pub fn main(matches: &ArgMatches, args: Vec<OsString>, is_child: bool) -> ExitCode {
    if matches.get_flag("version") {
        print_version();
        return ExitCode::SUCCESS;
    }
    let config = match Config::from_matches(matches) {
        Ok(config) => config,
        Err(error) => {
            eprintln!("{TOOL}: {error}");
            return ExitCode::from(USAGE);
        }
    };
    // A stray ETCD_EPHEMERAL must not put an empty cluster in the place of a member.
    let member = config.data_dir.join("member");
    if matches!(config.source, JournalSource::Ephemeral) && member.exists() {
        eprintln!(
            "{TOOL}: {} holds a cluster: drop --ephemeral or ETCD_EPHEMERAL",
            member.display()
        );
        return ExitCode::from(USAGE);
    }
    let log = config.log.clone();
    if is_child {
        let adapter = adapter_process::run(config, Default::default());
        return run(
            "etcd-adapter (adapter process)",
            log,
            true,
            adapter,
            code_of,
        );
    }
    match config.source {
        JournalSource::Ephemeral => run("etcd-adapter", log, false, alone::run(config), code_of),
        JournalSource::Cluster(_) => run(
            "etcd-adapter",
            log,
            false,
            supervise(config, args),
            code_of_supervisor,
        ),
    }
}

async fn supervise(config: Config, args: Vec<OsString>) -> Result<(), SupervisorError> {
    let launch = LaunchCommand::again(args, &config).map_err(anyhow::Error::from)?;
    supervisor::run(config, launch).await
}

/// Prints the lines of `etcd --version`, and then our own. It comes last, because installers take
/// etcd's version from the first line.
pub fn print_version() {
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    println!("etcd Version: {VERSION}");
    println!("Git SHA: {RELEASE}");
    println!("Go Version: none");
    println!("Go OS/Arch: {}/{architecture}", std::env::consts::OS);
    println!("kube-journal Version: {RELEASE}");
}

/// Starts logging and a runtime, and runs `role` on this thread. `code_of` logs an error, and
/// chooses the exit code.
pub fn run<E>(
    process: &str,
    log: LoggingConfig,
    is_child: bool,
    role: impl Future<Output = Result<(), E>>,
    code_of: fn(&E) -> ExitCode,
) -> ExitCode {
    if let Err(error) = log.begin(process) {
        eprintln!("{TOOL}: {error}");
        return ExitCode::FAILURE;
    }
    // Call this after the log has begun, so that a log file stays readable for its collector. Do
    // not call it in the supervisor, which stores no data, because adapter processes must inherit
    // the operator's umask for their sockets.
    if is_child {
        etcd_replica::process::private_files::begin();
    }
    // Connections and the store's files need many descriptors. The default soft limit is
    // often 1024.
    if let Err(error) = rlimit::increase_nofile_limit(u64::MAX) {
        tracing::warn!("the limit of open files cannot be raised: {error}");
    }
    // A single-threaded runtime is enough. In an adapter process it runs the journal client and the
    // background tasks. Apply, the catch-up reader and client connections run on threads with their
    // own runtimes. A member's node needs a single thread, because its tail checks are correct only
    // then (`journal-server/src/raft/traps.rs`).
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!("cannot start the async runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    runtime.spawn(journal_service::env::keep_blocking_thread());
    let ended = runtime.block_on(role);
    runtime.shutdown_background();
    let code = ended.map_or_else(|error| code_of(&error), |()| ExitCode::SUCCESS);
    stderr::flush();
    code
}

fn code_of_supervisor(error: &SupervisorError) -> ExitCode {
    match error {
        // Pass on the exit code without logging, because the adapter process has already logged the
        // reason.
        SupervisorError::AdapterExited(status) => status
            .code()
            .and_then(|code| u8::try_from(code).ok())
            .map_or(ExitCode::FAILURE, ExitCode::from),
        SupervisorError::Failed(error) => {
            tracing::error!("the adapter exits with an error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Logs why an adapter has ended, and chooses the exit code of its process.
pub fn code_of(end: &AdapterEndReason) -> ExitCode {
    tracing::error!("the adapter exits with an error: {end:#}");
    if end.is_for_good() {
        ExitCode::from(supervisor::FOR_GOOD)
    } else {
        ExitCode::FAILURE
    }
}
