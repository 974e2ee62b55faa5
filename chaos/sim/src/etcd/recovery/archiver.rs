//! The archivers of a world that loses disks. If the world heals, they recover, with a fence that
//! knows the truth.

use std::cell::{Cell, RefCell};
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use async_trait::async_trait;
use etcd_recovery::archive::copy::ArchiveCopier;
use etcd_recovery::archive::store::Archive;
use etcd_recovery::blocked::BlockedCause;
use etcd_recovery::metrics::ArchiverMetrics;
use etcd_recovery::recover::{
    self, CopyLocation, FencedProcessKind, Recoverer, RecoveryEvent, RecoveryHost, RecoverySurvey,
    WorkSpace,
};
use etcd_replica::env::DataDirectory;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::bucket::Bucket;
use super::ledger::Ledger;
use super::site::{Twins, connect};
use super::{HOLD, Recovery, Story, drills, name};
use crate::etcd::machine::Machine;
use crate::planted_bugs::PlantedBug;
use crate::wire::{EndOf, Host};
use crate::world::World;

pub const HOSTS: [Host; 2] = [Host(120), Host(121)];
/// A killed archiver is started again after this time.
const RESTART: Duration = Duration::from_millis(200);

/// The flags and the surroundings of all archivers.
pub struct Surroundings {
    pub world: Arc<World>,
    pub endpoints: RefCell<Vec<String>>,
    pub adapters: Vec<Arc<Machine>>,
    pub story: Story,
    pub bucket: Bucket,
    pub archive: Archive,
    /// The time between copies of entries, and of checkpoints. The archive lags by up to this time.
    pub copy_every: Duration,
    pub max_loss: Duration,
    pub twins: Twins,
    pub ledger: Ledger,
    pub fills: Fills,
}

/// Counts the attempts of all archivers to read a source and publish it.
#[derive(Default)]
pub struct Fills {
    pub begun: Cell<u32>,
    pub published: Cell<u32>,
    /// Each attempt holds a clone for as long as it runs.
    guard: Rc<()>,
}

impl Fills {
    pub fn ended(&self) -> u32 {
        self.begun.get() + 1 - Rc::strong_count(&self.guard) as u32
    }

    pub fn is_under_way(&self) -> bool {
        self.ended() < self.begun.get()
    }
}

impl Recovery {
    /// Gives the archiver the addresses of the site that is in use, and restarts it if they are new
    /// to it.
    pub(super) fn point_archiver_at_site(&self) {
        if self.surroundings.endpoints.replace(self.addresses()) != self.addresses() {
            self.archivers[0].restart();
        }
    }
}

/// The machine of an archiver, which restarts the archiver whenever it is killed.
#[derive(Default)]
pub struct Archiver {
    restart: Notify,
    /// The waits of the recovery after which the process is killed.
    steps_left: Cell<Option<u32>>,
    metrics: parking_lot::Mutex<Arc<ArchiverMetrics>>,
}

impl Archiver {
    /// The archiver runs from the first call of [`Archiver::restart`] on.
    pub fn new(
        host: Host,
        surroundings: Rc<Surroundings>,
        tasks: &mut JoinSet<()>,
    ) -> Rc<Archiver> {
        let archiver = Rc::new(Archiver::default());
        let own = archiver.clone();
        tasks.spawn_local(async move {
            own.restart.notified().await;
            loop {
                own.run_until_killed(host, &surroundings).await;
                surroundings.world.trace.counted("archiver-killed", host);
                surroundings.world.wire.end(host, EndOf::Process);
                sleep(RESTART).await;
            }
        });
        archiver
    }

    pub fn restart(&self) {
        self.restart.notify_one();
    }

    pub fn kill_after(&self, steps: u32) {
        self.steps_left.set(Some(steps));
    }

    pub fn metrics(&self) -> Arc<ArchiverMetrics> {
        self.metrics.lock().clone()
    }

    pub fn is_forked(&self) -> bool {
        self.metrics.lock().forked.load(Ordering::Relaxed) > 0
    }

    /// Why the archiver pages, if it does.
    pub fn page(&self) -> Option<BlockedCause> {
        let blocked = *self.metrics.lock().recovery_blocked.lock();
        blocked.filter(|cause| cause.pages())
    }

    async fn run_until_killed(&self, host: Host, surroundings: &Rc<Surroundings>) {
        let Surroundings {
            world,
            endpoints,
            adapters,
            archive,
            copy_every,
            max_loss,
            ..
        } = &**surroundings;
        let (cluster, dialer) = connect(world, host, endpoints.borrow().clone());
        let metrics = Arc::<ArchiverMetrics>::default();
        *self.metrics.lock() = metrics.clone();
        let recoverer = Recoverer {
            adapters: adapters
                .iter()
                .map(|adapter| adapter.host.address())
                .collect(),
            archive: Some(archive.clone()),
            wait: HOLD,
            max_loss: Some(*max_loss),
            timeout: Duration::from_secs(2),
            ..Recoverer::new(cluster.clone(), name(), dialer, surroundings.clone())
        };
        let mut watching = pin!(recoverer.watch(&metrics));
        let recovering = poll_fn(|context| match self.steps_left.take() {
            Some(0) => Poll::Ready(()),
            left => {
                self.steps_left.set(left.map(|left| left - 1));
                watching.as_mut().poll(context).map(|never| match never {})
            }
        });
        // One archiver fills the archive. The other only recovers.
        let copying = async {
            if host == HOSTS[0] {
                let mut copier = ArchiveCopier {
                    every: *copy_every,
                    checkpoint_every: *copy_every,
                    metrics: metrics.clone(),
                    ..ArchiveCopier::new(cluster.clone(), name(), archive.clone())
                };
                if surroundings.story == Story::Drills {
                    copier.check_every = drills::CHECK_EVERY;
                    copier.keep = Some(drills::KEEP);
                }
                if world.bug == Some(PlantedBug::ArchiveUnlisted) {
                    copier.check_every = Duration::from_secs(3600);
                }
                let _ = copier.run(pending::<()>()).await;
            }
            pending().await
        };
        tokio::select! {
            biased;
            () = self.restart.notified() => {}
            () = recovering, if world.profile.heals => {}
            () = copying => {}
        }
    }
}

#[async_trait(?Send)]
impl RecoveryHost for Surroundings {
    async fn fence(&self, _: FencedProcessKind, name: &str, address: &str) -> Result<(), String> {
        let is_twin = self.twins.lock().iter().any(|(twin, _)| twin == name);
        let is_adapter = self
            .adapters
            .iter()
            .any(|it| it.host.address() == address && runs_with_store(it));
        // The fence is asked only about machines that the archiver cannot reach.
        let trusts_silence = self.world.bug == Some(PlantedBug::SilenceAsEvidence);
        if (is_twin || is_adapter) && !self.ledger.fence_lies() && !trusts_silence {
            return Err(format!("an earlier {name} still runs"));
        }
        Ok(())
    }

    fn work(&self) -> anyhow::Result<WorkSpace> {
        self.fills.begun.update(|begun| begun + 1);
        Ok(WorkSpace {
            guard: Box::new(self.fills.guard.clone()),
            ..WorkSpace::in_memory()
        })
    }

    fn now_ms(&self) -> u64 {
        self.world.trace.wall_clock_ms()
    }

    fn on_event(&self, event: RecoveryEvent<'_>) {
        let trace = &self.world.trace;
        match event {
            RecoveryEvent::Step(step) if step.starts_with("retired the node") => {
                trace.counted("stray", step)
            }
            RecoveryEvent::Step(step) => {
                self.fills
                    .published
                    .update(|published| published + u32::from(step.ends_with("is recovered")));
                trace.event(format_args!("archiver: {step}"));
            }
            RecoveryEvent::Blocked(blocked) if blocked.cause == BlockedCause::Fence => {
                trace.counted("fence-refusal", &blocked.why)
            }
            RecoveryEvent::Blocked(blocked) => trace.event(format_args!(
                "archiver: {:?}: {}",
                blocked.cause, blocked.why
            )),
            RecoveryEvent::Copies(_) | RecoveryEvent::Plan(_) => {}
            RecoveryEvent::Report(report) => {
                let source = match report.source {
                    CopyLocation::Log { .. } | CopyLocation::Given(_) => "source-log",
                    CopyLocation::Adapter { .. } => "source-adapter",
                    CopyLocation::Archive(_) => "source-archive",
                };
                let verdict = match report.verdict {
                    recover::LossVerdict::NothingLost => "verdict-nothing-lost",
                    recover::LossVerdict::MayBeLost => "verdict-may-be-lost",
                    recover::LossVerdict::Lost { .. } => "verdict-lost",
                };
                trace.counted(
                    source,
                    format_args!("{:?} ends at {}", report.source, report.end),
                );
                trace.counted(
                    verdict,
                    format_args!("{:?}; unheard: {:?}", report.notes, report.unheard),
                );
                self.ledger.record_report(report, false);
            }
        }
    }

    fn on_survey(&self, survey: &mut RecoverySurvey) {
        if self.world.bug == Some(PlantedBug::SurvivorWins) && !survey.logs.is_empty() {
            for summary in survey.adapters.values_mut().flatten() {
                (summary.applied, summary.hash, summary.served) = (0, 0, Some(0));
            }
            survey.archive = Ok(Vec::new());
        }
        if self.world.bug == Some(PlantedBug::DrillWins) {
            // A recovery takes two journals of the same nodes for one branch.
            let own = survey
                .logs
                .first()
                .map(|it| it.description.cluster_id.clone());
            if let (Ok(branches), Some(own)) = (&mut survey.archive, own) {
                branches.drain(..branches.len().saturating_sub(1));
                for latest in branches {
                    latest.journal.cluster_id.clone_from(&own);
                }
            }
        }
    }
}

/// An adapter that has restarted without its store is not the earlier machine. It answers no call
/// until it has a journal.
fn runs_with_store(adapter: &Machine) -> bool {
    let stored = adapter
        .directory()
        .0
        .killed()
        .open()
        .and_then(|store| store.load());
    adapter.is_enabled()
        && (adapter.apply_status().is_some() || stored.is_ok_and(|state| state.is_some()))
}
