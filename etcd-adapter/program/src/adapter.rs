//! The entry point: reads the configuration, starts logging and a runtime, and runs in one of three roles. As the
//! supervisor, it starts a second copy of this program, the adapter process. As the adapter process, it serves clients.
//! With `--ephemeral`, it runs as an adapter without a supervisor, because the journal is then in the adapter's memory,
//! and a supervisor's restart would lose it. The subcommands `hash` and `usage` print the state of running adapters,
//! and `import` and `restore` create a journal from etcd's files.

mod adapter_process;
mod alone;
mod ask;
mod import;

use std::fs::File;
use std::process::ExitCode;

use anyhow::Context;
use etcd_adapter::adapter::is_for_good;
use etcd_adapter::config::{Config, LoadError, Log, Output, Source, VERSION};
use etcd_adapter::process::log_format::EtcdJson;
use etcd_adapter::standby::{self, CHILD, Launch};
use journal_service::stderr::{self, Lines};
use tracing_subscriber::fmt::writer::{BoxMakeWriter, Tee};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Exit code for a bad command line, as with etcd.
const USAGE: u8 = 2;

fn main() -> ExitCode {
    let mut args: Vec<_> = std::env::args_os().collect();
    match args.get(1).and_then(|arg| arg.to_str()) {
        Some("hash") => return ask::hash(std::env::args().skip(2)),
        Some("usage") => return ask::usage(std::env::args().skip(2)),
        Some("import") => return import::run(import::Kind::Import, args.into_iter().skip(2)),
        Some("restore") => return import::run(import::Kind::Restore, args.into_iter().skip(2)),
        _ => {}
    }
    let is_child = args.get(1).is_some_and(|arg| arg == CHILD);
    if is_child {
        args.remove(1);
    }
    let config = match Config::from_process(args.clone()) {
        Ok(config) => config,
        Err(LoadError::Usage(usage)) => usage.exit(),
        Err(LoadError::Version) => {
            // The same lines as `etcd --version`, because scripts parse them.
            println!("etcd Version: {VERSION}");
            println!("Git SHA: {}", env!("CARGO_PKG_VERSION"));
            println!("Go Version: none");
            println!("Go OS/Arch: {}/{}", std::env::consts::OS, std::env::consts::ARCH);
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            eprintln!("etcd-adapter: {error}");
            return ExitCode::from(USAGE);
        }
    };
    if let Err(error) = begin_log(&config.log) {
        eprintln!("etcd-adapter: {error:#}");
        return ExitCode::FAILURE;
    }
    // Connections and the store's files need many descriptors. The default soft limit is often 1024.
    if let Err(error) = rlimit::increase_nofile_limit(u64::MAX) {
        tracing::warn!("the limit of open files cannot be raised: {error}");
    }
    // A single-threaded runtime is enough. In an adapter process it runs the journal client and the background tasks.
    // Apply, the catch-up reader and client connections run on threads with their own runtimes.
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!("cannot start the async runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    let ended = runtime.block_on(async {
        match config.source {
            _ if is_child => adapter_process::run(config).await,
            Source::Ephemeral => alone::run(config).await,
            Source::Cluster(_) => {
                let launch = Launch::again(args, &config)?;
                standby::run(config, launch).await
            }
        }
    });
    runtime.shutdown_background();
    let code = ended.map_or_else(|error| code_of(&error), |()| ExitCode::SUCCESS);
    stderr::flush();
    code
}

fn code_of(error: &anyhow::Error) -> ExitCode {
    // This process is the supervisor, and its adapter process has exited. Pass on the exit code without logging,
    // because the adapter process has already logged the reason.
    if let Some(standby::AdapterExited(status)) = error.downcast_ref() {
        return status.code().and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from);
    }
    tracing::error!("the adapter exits with an error: {error:#}");
    if is_for_good(error) { ExitCode::from(standby::FOR_GOOD) } else { ExitCode::FAILURE }
}

fn begin_log(log: &Log) -> anyhow::Result<()> {
    let writers = log.outputs.iter().map(writer).collect::<anyhow::Result<Vec<_>>>()?;
    let writer = writers.into_iter().reduce(|one, other| BoxMakeWriter::new(Tee::new(one, other)));
    let writer = writer.map_or_else(to_stderr, Ok)?;
    let filter = tracing_subscriber::EnvFilter::new(&log.level);
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer);
    // Ignore failed writes to the log, which occur if its reader is gone. The subscriber would report them on stderr,
    // and if that write failed too, the process would end.
    let builder = builder.log_internal_errors(false);
    if log.json {
        builder.event_format(EtcdJson).init()
    } else {
        builder.with_ansi(false).init()
    }
    Ok(())
}

fn to_stderr() -> anyhow::Result<BoxMakeWriter> {
    let lines = Lines::to_stderr()?;
    Ok(BoxMakeWriter::new(move || lines.clone()))
}

fn writer(output: &Output) -> anyhow::Result<BoxMakeWriter> {
    Ok(match output {
        Output::Stderr => to_stderr()?,
        Output::Stdout => BoxMakeWriter::new(std::io::stdout),
        Output::File(path) => {
            // Open in append mode, because log rotation may truncate the file. The next line then goes to the file's
            // new end, and not to the old offset.
            let file = File::options().create(true).append(true).open(path);
            BoxMakeWriter::new(file.with_context(|| format!("the log {} cannot be written", path.display()))?)
        }
    })
}
