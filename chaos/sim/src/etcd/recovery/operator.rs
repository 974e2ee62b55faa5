//! The operator's `etcd-adapter recover`. It is the production code, without its flags and files.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context;
use async_trait::async_trait;
use etcd_recovery::blocked::{BlockedCause, RecoveryBlocked};
use etcd_recovery::recover::{
    FencedProcessKind, GivenCopy, Recoverer, RecoveryEvent, RecoveryHost, RecoveryInvocationMode,
    RecoveryOutcome, WorkSpace,
};
use etcd_replica::env::DataDirectory;
use journal_server::api::stopped_journal;
use proto::JournalName;
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use super::archiver::Surroundings;
use super::site::connect;
use super::sources::{Kill, Source, run_until};
use super::{HEALS, OPERATOR, Recovery, name};
use crate::node::DATA_DIR;
use crate::wire::EndOf;

/// What the operator adds to `etcd-adapter recover --yes`.
#[derive(Debug, Default)]
pub struct Flags {
    /// The probability with which each snapshot, stopped node and stopped adapter is named as a
    /// PLACE.
    pub places: f64,
    pub gone: Vec<String>,
    pub continues: Option<String>,
    /// `--journal`, if it is not the default.
    pub journal: Option<JournalName>,
    /// The addresses of the adapters in this machine's settings.
    pub hints: Vec<String>,
}

impl Recovery {
    /// Runs the command with the archive and the addresses of all adapters. A killed command counts
    /// as failed.
    pub(super) async fn recover(
        &mut self,
        flags: &Flags,
        kill: Kill,
    ) -> Result<RecoveryOutcome, RecoveryBlocked> {
        sleep(Duration::from_millis(1)).await;
        self.log(format_args!("recovers with {flags:?}, killed: {kill:?}"));
        let given = self.places(flags.places).await;
        let in_flight = Duration::from_millis(self.rng.random_range(0..4));
        let (cluster, dialer) = connect(&self.world, OPERATOR, self.addresses());
        let recoverer = Recoverer {
            adapters: self
                .adapters
                .iter()
                .map(|adapter| adapter.machine.host.address())
                .collect(),
            archive: Some(self.surroundings.archive.clone()),
            hints: flags.hints.clone(),
            given,
            gone: flags.gone.clone(),
            continues: flags.continues.clone(),
            wait: Duration::from_secs(1),
            poll: Duration::from_millis(300),
            timeout: Duration::from_secs(1),
            ..Recoverer::new(
                cluster,
                flags.journal.clone().unwrap_or_else(name),
                dialer,
                Rc::new(Shell(self.surroundings.clone())),
            )
        };
        let running = run_until(
            self.killer(kill, || true),
            in_flight,
            recoverer.run(RecoveryInvocationMode::Act),
        );
        let ended = timeout(HEALS.within, running).await.ok().flatten();
        self.world.wire.end(OPERATOR, EndOf::Process);
        self.look_at_journal().await;
        let ended =
            ended.unwrap_or_else(|| Err(BlockedCause::Failed.because("the command is killed")));
        if let Err(blocked) = &ended {
            self.log(format_args!("gets: {:?}: {blocked}", blocked.cause));
        }
        ended
    }

    /// Opens some of the copies that lie around. Leaves out those that the command would refuse.
    async fn places(&mut self, share: f64) -> Vec<GivenCopy> {
        let mut given = Vec::new();
        for (number, disk) in self.stopped_disks().into_iter().enumerate() {
            if self.rng.random_bool(share) {
                let log = stopped_journal(disk.mount(), Path::new(DATA_DIR), &name(), false);
                given.extend(log.map(|log| GivenCopy::log(&format!("disk-{number}"), log)));
            }
        }
        for number in 0..self.snapshots.len() {
            if self.rng.random_bool(share) {
                let (cluster, dialer) = connect(&self.world, OPERATOR, self.addresses());
                let content = self
                    .read(&Source::Snapshot(number), &cluster, &dialer, &drop)
                    .await;
                given.extend(
                    content.and_then(|it| GivenCopy::snapshot(&format!("snapshot-{number}"), it)),
                );
            }
        }
        for machine in self
            .adapters
            .iter()
            .map(|it| &it.machine)
            .filter(|it| !it.is_enabled())
        {
            let open = || {
                let directory = machine.directory().0.killed();
                let record = directory.record()?.context("it has no record")?;
                let store = directory.open()?;
                let (_, state) = store.load()?.context("the store is empty")?;
                GivenCopy::store(
                    &format!("store-{}", machine.name),
                    record,
                    (store, state),
                    None,
                )
            };
            given.extend(self.rng.random_bool(share).then(open).and_then(Result::ok));
        }
        given
    }

    /// Any name that `--continue` might get. With `prefers_adapters`, that of an adapter with keys,
    /// if there is one.
    pub(super) fn draw_copy(&mut self, prefers_adapters: bool) -> Option<String> {
        let stores = self
            .adapters
            .iter()
            .filter(|adapter| !adapter.keys().is_empty());
        let mut names: Vec<String> = stores.map(|adapter| adapter.machine.name.clone()).collect();
        if names.is_empty() || !prefers_adapters {
            names.extend(["archive".to_owned(), self.slots[0].name.clone()]);
        }
        names.choose(&mut self.rng).cloned()
    }

    /// Gives up every adapter without a look, names any copy, and may kill the command and run it
    /// again.
    pub(super) async fn recover_somehow(&mut self) {
        let gone = self
            .adapters
            .iter()
            .map(|adapter| adapter.machine.host.address())
            .collect();
        let flags = Flags {
            places: 0.5,
            gone,
            continues: self.draw_copy(false),
            ..Flags::default()
        };
        loop {
            let kill = match self.rng.random_range(0..10) {
                0..3 => Kill::AfterSteps(self.rng.random_range(1..300)),
                3..5 => Kill::AfterClosing(self.rng.random_range(0..4)),
                _ => Kill::Never,
            };
            if self.recover(&flags, kill).await.is_ok() || self.rng.random_bool(0.6) {
                return;
            }
        }
    }
}

/// The operator's machine. There is no `--fence`.
struct Shell(Rc<Surroundings>);

#[async_trait(?Send)]
impl RecoveryHost for Shell {
    async fn fence(&self, kind: FencedProcessKind, _: &str, _: &str) -> Result<(), String> {
        if kind == FencedProcessKind::Node {
            Ok(())
        } else {
            Err("there is no --fence".into())
        }
    }

    fn work(&self) -> anyhow::Result<WorkSpace> {
        Ok(WorkSpace::in_memory())
    }

    fn now_ms(&self) -> u64 {
        self.0.now_ms()
    }

    fn on_event(&self, event: RecoveryEvent<'_>) {
        let trace = &self.0.world.trace;
        match event {
            RecoveryEvent::Step(text) | RecoveryEvent::Plan(text) => {
                trace.event(format_args!("the command prints: {text}"))
            }
            RecoveryEvent::Copies(lines) => {
                trace.event(format_args!("the command prints: {lines:?}"))
            }
            RecoveryEvent::Blocked(_) => {}
            RecoveryEvent::Report(report) => {
                trace.counted("recovery-by-hand", report.to_string().replace('\n', " "));
                self.0.ledger.record_report(report, true);
            }
        }
    }
}
