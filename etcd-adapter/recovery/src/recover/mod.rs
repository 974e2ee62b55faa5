//! Makes a cluster work again from the furthest copy of its journal (disaster recovery). This is
//! the only code that chooses among copies: for `etcd-adapter recover`, for the archiver, and for
//! a member that continues by itself ([`RecoveryInvocationMode`]).
//!
//! Each round takes a [`RecoverySurvey`] (`ask.rs`), lets `plan.rs` decide, and runs one phase
//! (`round.rs`):
//!
//! 1. It groups the copies by their branches (`branch.rs`), and reads and verifies the furthest
//!    source of the branch that continues (`source.rs`). This changes nothing, and is all that a
//!    dry run does.
//! 2. If the old journal still takes writes, it closes that journal.
//! 3. If the quorum is lost, it retires the survivors, which set their data aside. The empty
//!    nodes then form a new cluster by themselves. For this, the evidence must have held for
//!    [`Recoverer::wait`].
//! 4. It writes the state into a filling, gives the [`RecoveryReport`], and publishes the filling
//!    as the next generation. That one catalogue command is the commit. Adapters follow as after
//!    any restore, and raise the revision.
//!
//! Before each change, the fence must hold, and a survey after the fence must lead to the same
//! plan.
//!
//! Nothing is deleted, and every step can be seen in the next survey. So a recovery may be killed
//! at any point, and any instance continues another's work. Of several instances only one
//! publishes, because the command is refused once the name has changed hands. This module uses only
//! tokio's clock, and reaches the machine only through a [`RecoveryHost`], because the simulation
//! runs it too.

mod act;
mod ask;
mod branch;
mod given;
mod members;
mod outage;
mod plan;
mod read;
mod report;
mod round;
mod source;
mod survey;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use etcd_state::kind::ObjectKind;
use journal_client::{Cluster, JournalIdentity};
use proto::tool::TOOL;
use proto::{JournalName, Position};
use tokio::time::{Instant, sleep, timeout};

pub use self::given::GivenCopy;
use self::outage::OutageState;
pub use self::plan::RecoveryInvocationMode;
pub use self::report::{LossVerdict, RecoveryReport, SWITCH_JOURNAL};
use self::round::RoundOutcome;
use self::survey::is_ahead;
pub use self::survey::{
    CopyLocation, RecoverySurvey, SurveyedJournal, SurveyedLog, SurveyedTimeline,
};
use crate::archive::store::{Archive, ArchivedRecoveryReport};
use crate::blocked::{BlockedCause, RecoveryBlocked};
use crate::metrics::ArchiverMetrics;
use crate::split::ShardedJournals;
use crate::transfer::remote::AdapterDialer;
pub use crate::work::WorkSpace;

/// Limit on waits for slow things, in units of [`Recoverer::timeout`]: a minute by default.
const LONG: u32 = 12;

/// Limit on the rounds in a row that only read a source, or find that the plan has changed. Each
/// may read or write a whole state. The reads of sources that turn out to be unusable do not count.
const AGAIN_MAX: usize = 10;

/// What a recovery needs from the machine that it runs on.
#[async_trait(?Send)]
pub trait RecoveryHost {
    /// Succeeds only if no earlier machine of this name still runs. Must change nothing.
    async fn fence(&self, kind: FencedProcessKind, name: &str, address: &str)
    -> Result<(), String>;
    fn work(&self) -> anyhow::Result<WorkSpace>;
    /// The time in milliseconds since 1970.
    fn now_ms(&self) -> u64;
    fn on_event(&self, event: RecoveryEvent<'_>);
    /// Lets the simulation falsify a survey.
    fn on_survey(&self, _: &mut RecoverySurvey) {}
}

/// What the fence is asked about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FencedProcessKind {
    /// A lost voter. An empty node of its name answers at its address.
    Node,
    /// An adapter that does not answer. Nothing else suggests that it has ended, and it may hold
    /// the newest writes.
    Adapter,
}

pub enum RecoveryEvent<'a> {
    Step(&'a str),
    /// Is not repeated while the reason stays the same.
    Blocked(&'a RecoveryBlocked),
    /// One line about each copy. An operator gets them before the plan, or else at the end.
    Copies(&'a [String]),
    /// What will be done, and what that loses.
    Plan(&'a str),
    /// Comes before the publication, so that a kill cannot hide a loss. The publication may still
    /// fail.
    Report(&'a RecoveryReport),
}

#[derive(Debug)]
pub enum RecoveryOutcome {
    Recovered(Box<RecoveryReport>),
    /// The cluster works. Another instance may have recovered it.
    Serving,
    /// The journal works, but all adapters are given up, so no client is served.
    Unserved,
    /// [`RecoveryInvocationMode::Look`] has found a plan.
    Planned,
    /// Members of the program `etcd` have no majority. The plan names the steps, and nothing was
    /// changed.
    Members,
}

/// What the recovery of a main journal has learned of the kinds that have journals of their own.
#[derive(Debug)]
pub struct SplitKinds {
    /// The markers, from the source, or else from the adapters of the working journal.
    pub moved: BTreeSet<ObjectKind>,
    /// The addresses of the main adapters, beside which the adapters of the kinds may run.
    pub adapters: Vec<String>,
}

pub struct Recoverer {
    pub cluster: Cluster,
    pub name: JournalName,
    /// The client addresses of adapters. Others are learned from the member lists in the copies.
    pub adapters: Vec<String>,
    /// Addresses at which an adapter may listen. Their silence means nothing once a copy lists the
    /// adapters.
    pub hints: Vec<String>,
    pub dialer: AdapterDialer,
    pub archive: Option<Archive>,
    pub given: Vec<GivenCopy>,
    /// The names or addresses of the silent nodes and adapters that the operator has given up.
    pub gone: Vec<String>,
    /// Any copy of the branch that continues. It counts only while there is a fork, so the command
    /// can be repeated.
    pub continues: Option<String>,
    /// How long the evidence must hold, so that a volume that is merely mounted late starts no
    /// recovery.
    pub wait: Duration,
    /// If writes may be lost, the source must end at most this long before the outage.
    pub max_loss: Option<Duration>,
    /// The source must end at this position or later.
    pub must_reach: Position,
    /// The pause between two rounds during an outage.
    pub poll: Duration,
    /// How long an adapter may take to answer. All other waits are multiples of it.
    pub timeout: Duration,
    pub host: Rc<dyn RecoveryHost>,
}

impl Recoverer {
    pub fn new(
        cluster: Cluster,
        name: JournalName,
        dialer: AdapterDialer,
        host: Rc<dyn RecoveryHost>,
    ) -> Recoverer {
        Recoverer {
            cluster,
            name,
            adapters: Vec::new(),
            hints: Vec::new(),
            dialer,
            archive: None,
            given: Vec::new(),
            gone: Vec::new(),
            continues: None,
            wait: Duration::from_secs(120),
            max_loss: None,
            must_reach: Position::NONE,
            poll: Duration::from_secs(1),
            timeout: Duration::from_secs(5),
            host,
        }
    }

    /// Recovers once. Gives up if it stays blocked for longer than nodes and adapters take to
    /// start, or if the copies keep changing.
    pub async fn run(
        &self,
        mode: RecoveryInvocationMode,
    ) -> Result<RecoveryOutcome, RecoveryBlocked> {
        let (outcome, _) = self.run_and_find_kinds(mode).await?;
        Ok(outcome)
    }

    /// Like [`Recoverer::run`]. Each of the kinds needs a recovery of its own.
    pub async fn run_and_find_kinds(
        &self,
        mode: RecoveryInvocationMode,
    ) -> Result<(RecoveryOutcome, SplitKinds), RecoveryBlocked> {
        let mut outage = OutageState::new(mode);
        let mut blocked_since = None;
        let mut again = 0;
        if mode.asks_others() {
            self.find_adapters(&mut outage).await;
        }
        let ended = loop {
            let round = self.round(&mut outage).await;
            // Most steps take effect at once, and the cluster is down until the last one.
            let pause = if matches!(round, Ok(RoundOutcome::Waiting)) {
                self.poll
            } else {
                self.poll / 4
            };
            match round {
                Ok(RoundOutcome::Done(outcome)) => break Ok(outcome),
                Ok(RoundOutcome::Waiting) => blocked_since = None,
                Ok(RoundOutcome::Acted) => {
                    blocked_since = None;
                    again = 0;
                }
                Ok(RoundOutcome::Again) if again >= AGAIN_MAX + outage.sources.failures() => {
                    break Err(BlockedCause::Failed.because(
                        format!("the copies keep changing, so something still writes to them: see `{TOOL} status`, \
                         and run this again"),
                    ));
                }
                Ok(RoundOutcome::Again) => again += 1,
                Err(blocked) => {
                    let patience = self.timeout * if outage.has_acted { LONG } else { 2 };
                    let is_late =
                        blocked_since.get_or_insert_with(Instant::now).elapsed() >= patience;
                    if is_late || outage.is_exhausted(&blocked) {
                        break Err(blocked);
                    }
                    self.tell_blocked(&mut outage, &blocked);
                }
            }
            sleep(pause).await;
        };
        if !outage.shown.has_plan {
            self.host
                .on_event(RecoveryEvent::Copies(&outage.shown.listing));
        }
        let kinds = SplitKinds {
            moved: outage.moved,
            adapters: outage.seen.expected.into_values().collect(),
        };
        Ok((ended?, kinds))
    }

    /// Recovers whenever the quorum is lost, for the archiver.
    pub async fn watch(&self, metrics: &ArchiverMetrics) -> Infallible {
        let mut outage = OutageState::new(RecoveryInvocationMode::Watch);
        let mut reported = None;
        let mut markers = None;
        let mut unaccounted = None;
        let mut surveyed = Instant::now();
        let note_report = |journal: JournalIdentity, is_lossy: bool| {
            if is_lossy {
                metrics
                    .recovery_loss
                    .store(journal.generation / 1000, Ordering::Relaxed);
            }
        };
        loop {
            let serving = self
                .serving(|_| true)
                .await
                .map(|(_, description)| description);
            if let Some(serving) = serving.as_ref().filter(|_| surveyed.elapsed() >= self.wait) {
                self.retire_strays(&SurveyedJournal::of(serving)).await;
                unaccounted = self.check_kinds(serving.identity(), &mut markers).await;
                surveyed = Instant::now();
            }
            let serving = serving.map(|it| it.identity());
            // Look for a report, because the instance that recovered this journal may be gone, or
            // have no metrics.
            if let Some(journal) = serving.filter(|it| it.generation > 0 && reported != Some(*it))
                && let Ok(report) = self.report_of(journal).await
            {
                note_report(journal, report.is_some_and(|report| report.is_lossy));
                reported = Some(journal);
            }
            let round = if serving.is_some() {
                Ok(RoundOutcome::Done(RecoveryOutcome::Serving))
            } else {
                self.round(&mut outage).await
            };
            if !matches!(round, Ok(RoundOutcome::Again | RoundOutcome::Acted)) {
                let cause = round.as_ref().err().map(|blocked| blocked.cause);
                *metrics.recovery_blocked.lock() = cause.or(unaccounted);
            }
            let pause = match round {
                Ok(RoundOutcome::Done(outcome)) => {
                    if let RecoveryOutcome::Recovered(report) = outcome {
                        note_report(report.new, report.is_lossy());
                    }
                    outage = OutageState::new(RecoveryInvocationMode::Watch);
                    self.timeout
                }
                Ok(RoundOutcome::Waiting | RoundOutcome::Again | RoundOutcome::Acted) => self.poll,
                Err(blocked) => {
                    self.tell_blocked(&mut outage, &blocked);
                    if outage.is_exhausted(&blocked) {
                        // Try all sources again, but seldom, because each attempt reads a whole
                        // state.
                        outage.forget_reads();
                        self.timeout * LONG
                    } else if blocked.cause == BlockedCause::Fence {
                        self.timeout
                    } else {
                        self.poll
                    }
                }
            };
            sleep(pause).await;
        }
    }

    /// Reports a kind that has an open journal, although the `serving` main journal holds it. The
    /// archivers recover their journals apart, so the main one may go back to before a split.
    ///
    /// A journal's `markers` never change, so they are read once.
    async fn check_kinds(
        &self,
        serving: JournalIdentity,
        markers: &mut Option<(JournalIdentity, BTreeSet<ObjectKind>)>,
    ) -> Option<BlockedCause> {
        let journals = ShardedJournals {
            main: self.name.clone(),
            cluster: self.cluster.fresh(),
        };
        let check = async {
            // Other alerts cover a catalogue or a journal that does not answer.
            let open = journals.open_kinds().await.unwrap_or_default();
            if !open.is_empty() && markers.as_ref().is_none_or(|(of, _)| *of != serving) {
                let work = self.host.work()?;
                let main = journals.replay_main(&work).await?;
                *markers = Some((serving, main.state().moved().clone()));
            }
            match markers
                .as_ref()
                .and_then(|(_, moved)| open.difference(moved).next())
            {
                Some(&kind) => Err(journals.unaccounted(kind)),
                None => Ok(()),
            }
        };
        // A replay would wait for ever for lost nodes, which this instance must recover.
        let outage = async {
            sleep(self.timeout).await;
            while self.serving(|_| true).await.is_some() {
                sleep(self.timeout).await;
            }
        };
        let error = tokio::select! {
            biased;
            checked = check => checked.err()?,
            () = outage => return None,
        };
        let blocked = BlockedCause::OtherJournal.because(format!("{error:#}"));
        self.host.on_event(RecoveryEvent::Blocked(&blocked));
        Some(blocked.cause)
    }

    /// Retires the nodes that are left in a cluster whose majority is gone, while another cluster
    /// serves the journal. Such a node formed the cluster of a recovery, just before the old
    /// majority returned. Or it has a volume from before an earlier recovery, which no node
    /// remembers. Once it is empty, the working cluster admits it.
    ///
    /// A node that may hold a later journal than `serving` stays. So does one with a later journal
    /// of a kind, because the recovery of a journal that works reads no retired directories. For the
    /// others, the conditions of a recovery apply.
    async fn retire_strays(&self, serving: &SurveyedJournal) {
        let nodes = self.cluster.admin().survey().await;
        let answers = nodes.nodes.values().flatten();
        let working: Vec<_> = answers
            .filter(|it| it.cluster_id == serving.cluster_id)
            .collect();
        for cluster in nodes
            .clusters()
            .into_iter()
            .filter(|cluster| *cluster != serving.cluster_id)
        {
            let strays = || {
                nodes
                    .nodes
                    .values()
                    .flatten()
                    .filter(|node| node.cluster_id == cluster)
            };
            let mut journals =
                strays().filter_map(|node| SurveyedJournal::on(node, self.name.as_str()));
            let is_dead = nodes
                .without_leader(cluster)
                .is_some_and(|time| time >= self.wait);
            let Ok(lost) = nodes.lost_voters(cluster) else {
                continue;
            };
            if !is_dead
                || !journals.all(|it| serving.continues(&it))
                || strays().any(|node| is_ahead(node, &working, self.name.as_str()))
                || self.fence(&lost, Vec::new()).await.is_err()
            {
                continue;
            }
            for address in nodes.survivors(cluster) {
                let step = match self.cluster.admin().retire(address, cluster).await {
                    Ok(()) => {
                        format!("retired the node at {address}, which was left in another cluster")
                    }
                    Err(error) => format!(
                        "cannot retire {address}, which is left in another cluster: {error}"
                    ),
                };
                self.host.on_event(RecoveryEvent::Step(&step));
            }
        }
    }

    /// The report in the archive of the recovery that made the working journal, if there is one.
    pub async fn last_report(&self) -> Option<ArchivedRecoveryReport> {
        self.report_of(self.serving(|_| true).await?.1.identity())
            .await
            .ok()?
    }

    async fn report_of(
        &self,
        journal: JournalIdentity,
    ) -> anyhow::Result<Option<ArchivedRecoveryReport>> {
        let Some(archive) = &self.archive else {
            return Ok(None);
        };
        Ok(timeout(self.timeout, archive.report(journal.into())).await??)
    }
}
