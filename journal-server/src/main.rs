//! The entry point: loads the configuration, sets up logging, starts the runtime and the server,
//! and then handles signals until the process exits.

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::sync::Arc;

use journal_log::disk::real::RealFs;
use journal_server::config::{self, Config};
use journal_server::process::address_override::AddressOverrideConnector;
use journal_server::process::env::NodeEnv;
use journal_server::process::fatal::{self, ExitReason, FatalCause, FatalError};
use journal_server::reload;
use journal_server::server::NodeServer;
use journal_service::command_line::print_completions;
use journal_service::service_manager::ServiceManager;
use journal_service::stderr;
use tokio::signal::unix::{SignalKind, signal};

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The allocator's settings. After a burst of load, a background thread of the allocator returns
/// the freed memory to the system within a second or so. Without that thread, jemalloc returns
/// memory only during allocator calls, and an idle node makes none.
#[cfg(feature = "jemalloc")]
#[allow(unsafe_code)]
mod allocator {
    use std::ffi::CStr;

    const SETTINGS: &CStr = c"background_thread:true,dirty_decay_ms:1000,muzzy_decay_ms:0";

    // SAFETY: jemalloc looks for this name, and expects the address of a C string's first byte.
    #[unsafe(export_name = "_rjem_malloc_conf")]
    pub static MALLOC_CONF: &u8 = &SETTINGS.to_bytes_with_nul()[0];
}

/// The recommended limit on open files: enough for 3 TB of journals and thousands of connections.
/// With a lower limit, the node starts with a warning.
const FILES_MIN: u64 = 65_536;

fn main() -> ExitCode {
    let matches = config::command().get_matches();
    if print_completions(config::command, &matches) {
        return ExitCode::SUCCESS;
    }
    let config = match Config::from_matches(&matches) {
        Ok(config) => config,
        Err(error) => {
            eprintln!("journal-server: {error}");
            return code(ExitReason::Config);
        }
    };
    if let Err(error) = config.log.begin("journal-server") {
        eprintln!("journal-server: cannot start the log thread: {error}");
        return code(ExitReason::Start);
    }
    fatal::exit_on_panic();
    raise_open_file_limit();
    // Raft and all calls run on one thread, because handing their small steps from thread to thread
    // would cost more than the steps. Tail checks are correct only on one thread (`raft/mod.rs`).
    // Disks and connections have threads of their own (ADR 2).
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let exit = match runtime {
        Ok(runtime) => {
            runtime.spawn(journal_service::env::keep_blocking_thread());
            let exit = runtime.block_on(run(config));
            // Do not wait for blocking work, because a disk that hangs must not delay the exit.
            runtime.shutdown_background();
            exit
        }
        Err(error) => {
            tracing::error!("cannot start the async runtime: {error}");
            ExitReason::Start
        }
    };
    stderr::flush();
    if exit == ExitReason::Retired {
        let error = restart();
        eprintln!("journal-server: cannot restart after retiring, start this node again: {error}");
    }
    code(exit)
}

/// Replaces this process by a new run of the program, so that a retired node needs no service
/// manager to start again. Returns only if that fails.
fn restart() -> std::io::Error {
    let mut args = std::env::args_os();
    let name = args.next().unwrap_or_default();
    match std::env::current_exe() {
        Ok(program) => Command::new(program).arg0(name).args(args).exec(),
        Err(error) => error,
    }
}

/// Raises the limit of open files, because every segment and every connection needs a file
/// descriptor. The usual soft limit is 1024.
fn raise_open_file_limit() {
    match rlimit::increase_nofile_limit(u64::MAX) {
        Ok(files) if files >= FILES_MIN => {}
        Ok(files) => tracing::warn!(
            "no more than {files} files may be open, and each segment and connection needs one: raise LimitNOFILE"
        ),
        Err(error) => tracing::warn!("the limit of open files cannot be raised: {error}"),
    }
}

fn code(exit: ExitReason) -> ExitCode {
    ExitCode::from(exit as u8)
}

async fn run(config: Config) -> ExitReason {
    let started = async {
        let start = |why: String| FatalCause {
            exit: ExitReason::Start,
            why,
        };
        let connector = reload::connector(&config);
        let connector = connector.map_err(|error| FatalCause {
            exit: ExitReason::Config,
            why: error.to_string(),
        })?;
        let mut terminate =
            signal(SignalKind::terminate()).map_err(|error| start(error.to_string()))?;
        let mut interrupt =
            signal(SignalKind::interrupt()).map_err(|error| start(error.to_string()))?;
        let fatal_error = FatalError::with_watchdog();
        let name = config.name.clone();
        let manager = ServiceManager(config.notify_socket.clone());
        let connector = AddressOverrideConnector::around(Arc::new(connector), config.dial.clone());
        let server = NodeServer::start(
            config,
            NodeEnv::production(Arc::new(RealFs)),
            connector,
            fatal_error,
        )
        .await?;
        tracing::info!(name, node = %server.node_id, address = %server.address, "listening");
        // Do not wait for a quorum, because an operator may start the nodes one after the other.
        manager.ready();
        tokio::select! {
            biased;
            _ = server.fatal_error().failed() => {}
            _ = terminate.recv() => tracing::info!("stop requested, shutting down"),
            _ = interrupt.recv() => tracing::info!("interrupted"),
        }
        if server
            .fatal_error()
            .failure()
            .is_none_or(|failure| failure.exit != ExitReason::Retired)
        {
            manager.stopping();
        }
        Ok::<_, FatalCause>(server)
    };
    match started.await {
        Ok(server) => server.shutdown().await,
        Err(failure) => {
            tracing::error!("cannot start: {failure}");
            failure.exit
        }
    }
}
