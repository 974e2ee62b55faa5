//! The program `etcd`, which takes the place of an etcd member. This crate owns the member's data
//! directory, its child processes, and the switch between stock etcd and the journal. It may not
//! know the command line of `etcd-adapter`, and the node and the adapter that it starts may not
//! know this crate.
//!
//! The process that an operator starts is a supervisor. It reads etcd's `settings`, locks the
//! `directory`, and owns the `ports`. What the directory holds decides which engine serves. On the
//! engine `journal`, the supervisor has two `children`, a node and an adapter, and perhaps an
//! `archiver`. An empty directory must `begin` first. The `switch` changes the engine.

mod archiver;
mod begin;
mod child;
mod children;
mod context;
mod copy;
mod directory;
mod error;
mod force;
mod journal;
mod metrics;
mod own_url;
mod peers;
pub mod place;
mod ports;
mod settings;
pub mod shell;
mod stock;
mod switch;

// It keeps RocksDB's static objects alive while the harness of the tests exits.
#[cfg(test)]
use local_cluster as _;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::anyhow;
use etcd_server::config;
use journal_client::exit::ExitCode;
use journal_service::command_line::print_usage;
use journal_service::service_manager::ServiceManager;
use journal_service::settings::environment;
use tokio::signal::unix::{SignalKind, signal};

use context::MemberContext;
use directory::{DirectoryState, MemberOrigin, MemberOriginRecord};
use error::{MemberError, code_of};
use etcd_server::program;
use etcd_server::program::USAGE;
pub use metrics::ARCHIVER_PATH;
use settings::{GivenFlags, MemberSettings, ServingEngine};
pub use shell::is_named;
use stock::{StockMetricsPageServer, StockProcess};

pub fn main(args: Vec<OsString>) -> ExitCode {
    let environment = environment();
    if let Some(assignment) = environment.get(children::ASSIGNMENT) {
        return child::main(assignment);
    }
    if args.get(1).is_some_and(|word| word == "journal") {
        shell::set_up(&args);
        return journal_server::tool::main(args[1..].to_vec());
    }
    if args
        .first()
        .is_some_and(|program| Path::new(program).ends_with(stock::PROGRAM))
    {
        eprintln!(
            "etcd: {} is a copy of this program: put the etcd that ran here in its place",
            stock::PROGRAM
        );
        return ExitCode::from(USAGE);
    }
    if args
        .get(1)
        .is_some_and(|word| stock::COMMANDS.iter().any(|command| word == command))
    {
        eprintln!("etcd: {:#}", stock::exec(&args[1..]));
        return ExitCode::FAILURE;
    }
    let matches = match settings::parse(args.clone()) {
        Ok(matches) => matches,
        Err(error) => return print_usage(&error).into(),
    };
    if matches.get_flag("version") {
        program::print_version();
        return ExitCode::SUCCESS;
    }
    let settings = match GivenFlags::collect(&matches, &environment).and_then(MemberSettings::of) {
        Ok(settings) => settings,
        Err(error) => {
            eprintln!("etcd: {error}");
            return ExitCode::from(USAGE);
        }
    };
    let manager = ServiceManager(environment.get("NOTIFY_SOCKET").cloned());
    let name = args.first().map(PathBuf::from).unwrap_or_default();
    let log = settings.config.log.clone();
    program::run(
        "etcd",
        log,
        false,
        supervise(settings, &name, manager),
        code_of,
    )
}

/// Runs the member until a signal stops it. A second signal ends it at once.
async fn supervise(
    settings: MemberSettings,
    name: &Path,
    manager: ServiceManager,
) -> Result<(), MemberError> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // A member has no planned restart, and certificates are reloaded without a signal.
    let _ignored = signal(SignalKind::hangup())?;
    let member = MemberContext::open(settings, config::program(name)?).await?;
    let signals = async {
        for is_first in [true, false] {
            tokio::select! {
                biased;
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            if is_first {
                manager.stopping();
                member.stop.cancel();
            }
        }
    };
    let notify = async {
        manager
            .extend_timeout_during(member.was_ready.cancelled())
            .await;
        manager.ready();
        std::future::pending().await
    };
    let run = async {
        let ended = run_engines(&member).await;
        // Clients are still served during the archiver's last write, because an object store may be
        // slow.
        member.archiver.stop().await;
        // A gRPC client waits a second after a failed connection. If it is refused now, that
        // backoff passes while this member restarts. If it waited in the accept queue, the backoff
        // would begin only when this process exits.
        member
            .ports
            .clients
            .iter()
            .for_each(|listener| listener.refuse());
        // The adapter stops before the node, because it needs the journal to finish its calls and
        // to hand over its leadership.
        member.adapter.stop().await;
        member.node.stop().await;
        ended
    };
    tokio::select! {
        biased;
        () = signals => Ok(()),
        () = notify => Ok(()),
        ended = run => ended,
        never = member.record_notes() => match never {},
    }
}

/// Runs what the directory calls for, again and again. Each step returns when it has changed the
/// directory's state, or when the member must stop.
async fn run_engines(member: &Arc<MemberContext>) -> Result<(), MemberError> {
    let stop = &member.stop;
    let mut is_start = true;
    while !stop.is_cancelled()
        && stop
            .run_until_cancelled(switch::resume(member))
            .await
            .transpose()?
            .is_some()
    {
        if std::mem::take(&mut is_start)
            && stop
                .run_until_cancelled(force::decide(member))
                .await
                .transpose()?
                .is_none()
        {
            break;
        }
        match member.directory.state()? {
            DirectoryState::Empty => {
                let pages = StockMetricsPageServer::open(member)?;
                if stop
                    .run_until_cancelled(begin::decide(member))
                    .await
                    .transpose()?
                    == Some(ServingEngine::Etcd)
                {
                    drop(pages);
                    run_etcd(member).await?;
                }
            }
            DirectoryState::Etcd
                if member.settings.engine == Some(ServingEngine::Journal)
                    && stock::beside(stock::PROGRAM).is_none() =>
            {
                stop.run_until_cancelled(switch::take_over(member))
                    .await
                    .transpose()?;
            }
            DirectoryState::Etcd => run_etcd(member).await?,
            DirectoryState::Guarded => {
                return Err(MemberError::Failed(anyhow!(
                    "{} has the guard file, but no member.json: part of it is lost. Bring it back whole, or remove this \
                 member and add it again",
                    member.directory.member.display()
                )));
            }
            DirectoryState::Journal(record) if record.origin == MemberOrigin::Forming => {
                let _pages = StockMetricsPageServer::open(member)?;
                stop.run_until_cancelled(begin::form(member, record))
                    .await
                    .transpose()?;
            }
            DirectoryState::Journal(
                ref record @ MemberOriginRecord {
                    origin: MemberOrigin::Forcing(ref kept),
                    ..
                },
            ) => {
                let _pages = StockMetricsPageServer::open(member)?;
                stop.run_until_cancelled(force::finish(member, record.clone(), kept))
                    .await
                    .transpose()?;
            }
            DirectoryState::Journal(record) => switch::serve_journal(member, record).await?,
        }
    }
    Ok(())
}

async fn run_etcd(member: &Arc<MemberContext>) -> Result<(), MemberError> {
    // After the rollback, clients must not wait for the archiver's last write.
    tokio::join!(
        switch::serve_etcd(member, StockProcess::start(member)?),
        member.archiver.stop()
    )
    .0
}
