//! Rebuilds a journal whose cluster has lost its majority for good, from the furthest copy (disaster recovery).
//!
//! Each round takes a [`Survey`] (`ask.rs`), and lets `plan.rs` decide. Once the evidence has held for
//! [`Rebuilder::wait`] and the fence agrees, the rounds do this:
//!
//! 1. They retire the survivors, which set their data aside. The empty nodes then form a new cluster by themselves.
//! 2. They read the furthest source (`read.rs`), and write its state into a filling.
//! 3. They check the evidence once more, give the [`Report`], and publish the filling as the next generation. That one
//!    catalogue command is the commit. Adapters follow as after any restore, and raise the revision.
//!
//! Nothing is deleted, and every step can be seen in the next survey. So a rebuild may be killed at any point, and any
//! instance continues another's work. Of several instances only one publishes, because the command is refused once the
//! name is taken. This module uses only tokio's clock, and reaches the machine only through a [`Site`], because the
//! simulation runs it too.

mod ask;
mod plan;
mod read;
mod report;
mod survey;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::transfer::remote::Dialer;
use crate::transfer::{self, Content, Destination};
use anyhow::Context;
use async_trait::async_trait;
use humantime::format_duration;
use journal_client::{Cluster, FillingKind, JournalIdentity, NamedNode, ReadJournal, Superseded};
use proto::{JournalName, Position};
use tokio::time::{Instant, sleep, timeout};

use self::ask::Seen;
use self::plan::{Plan, Source, Step};
use self::read::Differs;
pub use self::read::{File, Work};
use self::report::{Chosen, is_lossy};
pub use self::report::{Report, Verdict};
pub use self::survey::{Archived, Known, Log, Place, Survey};
use crate::archive::moment::time;
use crate::archive::store::Archive;
use crate::blocked::{Blocked, Cause};
use crate::metrics::Metrics;

/// Limit on waits for slow things, in units of [`Rebuilder::timeout`]: a minute by default.
const LONG: u32 = 12;
/// Another instance counts as dead if its filling has not grown for this many timeouts. A live one needs up to two for
/// its last survey, and some time for the fence.
const FILLING_STALLED: u32 = 4;
/// Attempts to read a log or the archive, before the next source is taken.
const READ_TRIES: u32 = 3;
/// Limits of the catalogue on the clusters and nodes that one publication supersedes.
const SUPERSEDED_MAX: (usize, usize) = (16, 64);

/// What a rebuild needs from the machine that it runs on.
#[async_trait(?Send)]
pub trait Site {
    /// Succeeds only if no earlier machine of this name still runs. Must change nothing.
    async fn fence(&self, name: &str, address: &str) -> Result<(), String>;
    fn work(&self) -> anyhow::Result<Work>;
    /// The time in milliseconds since 1970.
    fn now_ms(&self) -> u64;
    fn on_event(&self, event: Event<'_>);
    /// Lets the simulation falsify a survey.
    fn on_survey(&self, _: &mut Survey) {}
}

pub enum Event<'a> {
    Step(&'a str),
    /// Is not repeated while the reason stays the same.
    Blocked(&'a Blocked),
    /// Comes before the publication, so that a kill cannot hide a loss. The publication may still fail.
    Report(&'a Report),
}

#[derive(Debug)]
pub enum Outcome {
    Rebuilt(Report),
    /// The journal works. Another instance may have rebuilt it.
    Serving,
}

pub struct Rebuilder {
    pub cluster: Cluster,
    pub name: JournalName,
    /// The client addresses of adapters. Others are learned from the member lists in the copies.
    pub adapters: Vec<String>,
    pub dialer: Dialer,
    pub archive: Option<Archive>,
    /// How long the evidence must hold, so that a volume that is merely mounted late starts no rebuild.
    pub wait: Duration,
    /// If writes may be lost, the source must end at most this long before the outage.
    pub max_loss: Option<Duration>,
    /// The pause between two rounds during an outage.
    pub poll: Duration,
    /// How long an adapter may take to answer. All other waits are multiples of it.
    pub timeout: Duration,
    pub site: Rc<dyn Site>,
}

/// What one instance has observed during one outage. Losing it only makes the next instance wait again.
#[derive(Default)]
struct Outage {
    seen: Seen,
    /// When a node or an adapter first answered although the journal did not work. Silence does not count, because the
    /// cluster may have gone on behind a partition.
    began_ms: Option<u64>,
    /// The old journal, and since when the first two conditions hold for it.
    evidence: Option<(JournalIdentity, Instant)>,
    /// Whether the fence has held. From then on the wait is not repeated, because the rebuild itself restarts nodes.
    has_begun: bool,
    /// When each adapter last answered, by name and by address.
    heard: BTreeMap<String, Instant>,
    /// The progress of another instance's filling, and when it last changed.
    filling: Option<((u64, u64), Instant)>,
    failed_reads: BTreeMap<Place, u32>,
    skipped: BTreeMap<Place, String>,
    /// The text of the last event, which is not repeated.
    told: String,
}

enum Round {
    Done(Outcome),
    /// Only time is missing.
    Waiting,
    /// Something was done or learned.
    Again,
}

impl Rebuilder {
    pub fn new(cluster: Cluster, name: JournalName, dialer: Dialer, site: Rc<dyn Site>) -> Rebuilder {
        let [wait, poll, timeout] = [120, 1, 5].map(Duration::from_secs);
        let (adapters, archive, max_loss) = (Vec::new(), None, None);
        Rebuilder { cluster, name, adapters, dialer, archive, wait, max_loss, poll, timeout, site }
    }

    /// Rebuilds once, for an operator. Gives up if it stays blocked for longer than nodes take to start.
    pub async fn run(&self) -> Result<Outcome, Blocked> {
        let (mut outage, mut blocked_since) = (Outage::default(), None);
        loop {
            match self.round(&mut outage, true).await {
                Ok(Round::Done(outcome)) => {
                    // An earlier run may have been interrupted before the old majority returned.
                    if let (Outcome::Serving, Some(serving)) = (&outcome, self.serving(|_| true).await) {
                        self.retire_strays(&Known::of(&serving)).await;
                    }
                    return Ok(outcome);
                }
                Ok(Round::Waiting) => blocked_since = None,
                Ok(Round::Again) => {}
                Err(blocked) => {
                    let patience = self.timeout * if outage.has_begun { LONG } else { 2 };
                    let is_late = blocked_since.get_or_insert_with(Instant::now).elapsed() >= patience;
                    if is_late || blocked.cause == Cause::Fence || outage.is_exhausted(&blocked) {
                        return Err(blocked);
                    }
                    self.tell_blocked(&mut outage, &blocked);
                }
            }
            sleep(self.poll).await;
        }
    }

    /// Rebuilds whenever it is needed, for the archiver.
    pub async fn watch(&self, metrics: &Metrics) -> Infallible {
        let (mut outage, mut reported, mut surveyed) = (Outage::default(), None, Instant::now());
        let note_report = |journal: JournalIdentity, text: &str| {
            if is_lossy(text) {
                metrics.rebuild_loss.store(journal.generation / 1000, Ordering::Relaxed);
            }
        };
        loop {
            let serving = self.serving(|_| true).await;
            if let Some(serving) = serving.as_ref().filter(|_| surveyed.elapsed() >= self.wait) {
                self.retire_strays(&Known::of(serving)).await;
                surveyed = Instant::now();
            }
            let serving = serving.map(|it| it.identity());
            // Look for a report, because the instance that rebuilt this journal may be gone, or have no metrics.
            if let Some(journal) = serving.filter(|it| it.generation > 0 && reported != Some(*it))
                && let Ok(text) = self.report_of(journal).await
            {
                text.iter().for_each(|text| note_report(journal, text));
                reported = Some(journal);
            }
            let round = if serving.is_some() {
                Ok(Round::Done(Outcome::Serving))
            } else {
                self.round(&mut outage, false).await
            };
            if !matches!(round, Ok(Round::Again)) {
                *metrics.rebuild_blocked.lock() = round.as_ref().err().map(|blocked| blocked.cause);
            }
            let pause = match round {
                Ok(Round::Done(outcome)) => {
                    if let Outcome::Rebuilt(report) = outcome {
                        note_report(report.new, &report.to_string());
                    }
                    outage = Outage::default();
                    self.timeout
                }
                Ok(Round::Waiting | Round::Again) => self.poll,
                Err(blocked) => {
                    self.tell_blocked(&mut outage, &blocked);
                    if outage.is_exhausted(&blocked) {
                        // Try all sources again, but seldom, because each attempt reads a whole state.
                        (outage.failed_reads, outage.skipped) = Default::default();
                        self.timeout * LONG
                    } else if blocked.cause == Cause::Fence {
                        self.timeout
                    } else {
                        self.poll
                    }
                }
            };
            sleep(pause).await;
        }
    }

    /// Retires the nodes that are left in a cluster whose majority is gone, while another cluster serves the journal.
    /// Such a node formed the cluster of a rebuild, just before the old majority returned. Or it has a volume from before
    /// an earlier rebuild, which no node remembers. Once it is empty, the working cluster admits it.
    ///
    /// A node that may hold a later journal than `serving` stays. For the others, the conditions of a rebuild apply.
    async fn retire_strays(&self, serving: &Known) {
        let nodes = self.cluster.admin().survey().await;
        for cluster in nodes.clusters().into_iter().filter(|cluster| *cluster != serving.cluster_id) {
            let strays = || nodes.nodes.values().flatten().filter(|node| node.cluster_id == cluster);
            let mut journals = strays().filter_map(|node| Known::on(node, self.name.as_str()));
            let is_dead = nodes.without_leader(cluster).is_some_and(|time| time >= self.wait);
            let Ok(lost) = nodes.lost_voters(cluster) else { continue };
            if !is_dead || !journals.all(|it| serving.continues(&it)) || self.fence(&lost, Vec::new()).await.is_err() {
                continue;
            }
            for address in nodes.survivors(cluster) {
                let step = match self.cluster.admin().retire(address, cluster).await {
                    Ok(()) => format!("retired the node at {address}, which was left in another cluster"),
                    Err(error) => format!("cannot retire {address}, which is left in another cluster: {error}"),
                };
                self.site.on_event(Event::Step(&step));
            }
        }
    }

    /// The report in the archive of the rebuild that made the working journal, if there is one.
    pub async fn last_report(&self) -> Option<String> {
        self.report_of(self.serving(|_| true).await?.identity()).await.ok()?
    }

    async fn report_of(&self, journal: JournalIdentity) -> anyhow::Result<Option<String>> {
        let Some(archive) = &self.archive else { return Ok(None) };
        timeout(self.timeout, archive.report(journal.into())).await?
    }

    async fn round(&self, outage: &mut Outage, is_by_hand: bool) -> Result<Round, Blocked> {
        let (survey, plan) = match self.decide(outage).await {
            Ok((survey, Some(plan))) => (survey, plan),
            Ok((_, None)) => return Ok(Round::Done(Outcome::Serving)),
            Err(blocked) => {
                outage.evidence = outage.evidence.filter(|_| outage.has_begun);
                return Err(blocked);
            }
        };
        // The archiver goes on without the archive, because a site that is disconnected must heal, too.
        if let (Err(why), true) = (&survey.archive, is_by_hand) {
            return Err(Cause::Failed.because(format!("cannot read the archive (or leave out --archive): {why}")));
        }
        if let Some(why) = self.waits_for(outage, &survey, &plan) {
            self.tell(outage, &format!("waiting {why}"));
            return Ok(Round::Waiting);
        }
        self.fence(&plan.lost, survey.silent()).await?;
        // `waits_for` has recorded this evidence, and the clock never goes back, whatever the survey says.
        let has_held = |(journal, since): (_, Instant)| journal == plan.old.identity && since.elapsed() >= self.wait;
        assert!(outage.evidence.is_some_and(has_held), "the rebuild acts before its evidence has held");
        outage.has_begun = true;
        match plan.step {
            Step::Retire(nodes) => {
                for (address, cluster) in nodes {
                    self.tell(outage, &format!("the fence holds: retiring the node at {address}"));
                    let retired = self.cluster.admin().retire(&address, &cluster).await;
                    retired.map_err(|error| Cause::Failed.because(format!("cannot retire {address}: {error}")))?;
                }
                Ok(Round::Again)
            }
            Step::Fill(source) => self
                .fill(outage, &survey, &plan.old, source)
                .await
                .map_err(|error| error.downcast().unwrap_or_else(|error| Cause::Failed.because(format!("{error:#}")))),
        }
    }

    async fn decide(&self, outage: &mut Outage) -> Result<(Survey, Option<Plan>), Blocked> {
        let survey = self.survey(&mut outage.seen).await?;
        for (address, answer) in &survey.adapters {
            let names = answer.iter().flat_map(|summary| [&summary.name, address]);
            outage.heard.extend(names.map(|name| (name.clone(), Instant::now())));
        }
        if survey.nodes.nodes.values().any(Result::is_ok) || survey.summaries().next().is_some() {
            outage.began_ms.get_or_insert_with(|| self.site.now_ms());
        }
        let skipped: BTreeSet<Place> = outage.skipped.keys().cloned().collect();
        match plan::plan(&survey, self.name.as_str(), &skipped) {
            Ok(plan) => Ok((survey, plan)),
            Err(mut blocked) => {
                if blocked.cause == Cause::HasLeader {
                    (outage.began_ms, outage.has_begun) = (None, false);
                }
                if blocked.cause == Cause::NoSource {
                    let unusable = outage.skipped.iter().chain(survey.damaged.iter().map(|(place, why)| (place, why)));
                    blocked.why.extend(unusable.map(|(place, why)| format!("; {place}: {why}")));
                }
                Err(blocked)
            }
        }
    }

    /// What the rebuild still waits for, although the evidence is there.
    fn waits_for(&self, outage: &mut Outage, survey: &Survey, plan: &Plan) -> Option<String> {
        let since = match outage.evidence {
            Some((journal, since)) if journal == plan.old.identity => since,
            _ => {
                outage.has_begun = false;
                outage.evidence.insert((plan.old.identity, Instant::now())).1
            }
        };
        if since.elapsed() < self.wait {
            let lost: Vec<&str> = plan.lost.iter().map(|node| node.name.as_str()).collect();
            let (wait, lost) = (format_duration(self.wait), lost.join(", "));
            return Some(format!("{wait} for the data of a majority to come back (lost: {lost})"));
        }
        // An adapter that restarts is silent for a while, and may hold the furthest copy.
        let patience = self.wait.max(self.timeout * FILLING_STALLED);
        let was_heard = |name: &String| outage.heard.get(name).is_some_and(|at| at.elapsed() < patience);
        if let Some((name, _)) = survey.silent().iter().find(|(name, _)| was_heard(name)) {
            return Some(format!("for the adapter {name}, which has stopped answering"));
        }
        self.is_being_filled(outage, survey).then(|| "for another command, which fills the journal".to_owned())
    }

    /// A new filling deletes the earlier one. So two instances would undo each other's work for ever, unless the second
    /// waits while the filling of the first grows.
    fn is_being_filled(&self, outage: &mut Outage, survey: &Survey) -> bool {
        let Some(progress) = survey.filling(self.name.as_str()) else { return false };
        let changed = match outage.filling {
            Some((before, changed)) if before == progress => changed,
            _ => outage.filling.insert((progress, Instant::now())).1,
        };
        changed.elapsed() < self.timeout * FILLING_STALLED
    }

    /// The third condition. Answers alone do not prove it, because a machine that was declared dead may run on behind
    /// a partition while another has its name.
    async fn fence(&self, lost: &[NamedNode], silent: Vec<(String, String)>) -> Result<(), Blocked> {
        let lost = lost.iter().map(|node| (node.name.clone(), node.address.clone()));
        for (name, address) in lost.chain(silent) {
            let answer = timeout(self.timeout * LONG, self.site.fence(&name, &address)).await;
            if let Err(why) = answer.unwrap_or_else(|_| Err("no answer".into())) {
                return Err(Cause::Fence.because(format!("the fence does not hold for {name} ({address}): {why}")));
            }
        }
        Ok(())
    }

    /// Reads the source, fills a journal with it, and publishes that.
    async fn fill(&self, outage: &mut Outage, survey: &Survey, old: &Known, source: Source) -> anyhow::Result<Round> {
        let (place, identity) = (source.place.clone(), old.identity);
        self.tell(outage, &format!("the fence holds: reading {place}, which ends at position {}", source.end));
        let Work { env, file, guard: _guard } = self.site.work()?;
        let read = match (&place, outage.seen.logs.get(&place)) {
            (Place::Adapter { address, .. }, _) => self.read_adapter(identity, source, address, &env, file).await,
            (Place::Archive, _) => self.read_archive(identity, source, survey, &env).await,
            (Place::Log { .. }, Some(Ok(log))) => {
                self.read_log((Arc::new(log.clone()), log.committed()), source, survey, &env).await
            }
            (Place::Log { .. }, _) => anyhow::bail!("{place} is not open"),
        };
        let (mut content, mut chosen) = match read {
            Ok(read) => read,
            Err(error) => return self.on_failed_read(outage, place, error),
        };
        // A journal that no adapter has written to is as new as its generation.
        chosen.time_ms = chosen.time_ms.max(identity.generation);
        // An adapter deletes its old store if the new journal holds all of it, so claim only what is verified.
        content.source = Some(transfer::Source { journal: identity, position: chosen.verified });
        outage.seen.expect(&chosen.known);
        match self.confirm(outage, survey, old, &chosen).await? {
            Some((now, _)) if !self.is_being_filled(outage, &now) => {}
            _ => return Ok(Round::Again),
        }
        self.tell(outage, &format!("writing {} keys to the new cluster", content.state().index().live()));
        self.publish(outage, survey, old, &chosen, &mut content).await
    }

    fn on_failed_read(&self, outage: &mut Outage, place: Place, error: anyhow::Error) -> anyhow::Result<Round> {
        // An adapter that answers is never skipped, because it is certain to hold acknowledged writes.
        if matches!(place, Place::Adapter { .. }) {
            return Err(error.context(format!("cannot read {place}")));
        }
        self.tell(outage, &format!("cannot use {place}: {error:#}"));
        let failed = outage.failed_reads.entry(place.clone()).or_default();
        *failed += 1;
        if *failed >= READ_TRIES || error.is::<Differs>() {
            outage.skipped.insert(place, format!("{error:#}"));
        }
        Ok(Round::Again)
    }

    /// Checks that the conditions still hold, and that the loss is acceptable. Returns the new survey and the report,
    /// or `None` if the choice must be made again.
    async fn confirm(
        &self,
        outage: &mut Outage,
        before: &Survey,
        old: &Known,
        chosen: &Chosen,
    ) -> Result<Option<(Survey, Report)>, Blocked> {
        let (now, Some(plan)) = self.decide(outage).await? else { return Ok(None) };
        let is_best = plan.old.identity == old.identity
            && matches!(&plan.step, Step::Fill(best) if best.end <= chosen.source.end)
            && now.witnesses(old.identity).all(|(_, it)| Position(it.applied) <= chosen.verified);
        if !is_best {
            return Ok(None);
        }
        self.fence(&plan.lost, now.silent()).await?;
        let report = Report::new(old.identity, chosen, [before, &now], &outage.skipped);
        let began_ms = outage.began_ms.unwrap_or_else(|| self.site.now_ms());
        let loss = Duration::from_millis(began_ms.saturating_sub(report.time_ms));
        if report.verdict != Verdict::NothingLost && self.max_loss.is_some_and(|max| loss > max) {
            return Err(Cause::MaxLoss.because(format!(
                "the furthest copy is {}, which ends at {} UTC, but the outage was first seen at {} UTC: that is more \
                 than --max-loss. Bring back an adapter or a disk, or accept the loss with `etcd-adapter rebuild`",
                report.source,
                time(report.time_ms),
                time(began_ms)
            )));
        }
        Ok(Some((now, report)))
    }

    async fn publish(
        &self,
        outage: &mut Outage,
        before: &Survey,
        old: &Known,
        chosen: &Chosen,
        content: &mut Content,
    ) -> anyhow::Result<Round> {
        // Adapters delete their old stores on this claim. `read.rs` caps `verified` at the end of the source, and
        // `fill` overwrites what the source says about itself.
        let claim = content.source.map(|it| (it.journal, it.position));
        assert!(claim == Some((old.identity, chosen.verified)), "the new journal claims what was not verified");
        assert!(chosen.verified <= chosen.source.end, "more is verified than the source holds");
        let destination = Destination::new(self.cluster.fresh(), self.name.clone(), FillingKind::Replacement);
        let filling = destination.write(content, self.site.now_ms(), &mut |_, _| ()).await?;
        let prepared = async {
            let mut logs = outage.seen.logs.values().flatten();
            if let Some(log) = logs.find(|log| log.description().identity() == old.identity && log.quota_bytes() > 0) {
                filling.set_quota(log.quota_bytes()).await?;
            }
            let new = filling.journal().describe().await?.identity();
            let confirmed = self.confirm(outage, before, old, chosen).await?;
            anyhow::Ok(confirmed.map(|(now, report)| (superseded(&now, old), Report { new, ..report })))
        };
        let (superseded, report) = match prepared.await {
            Ok(Some(prepared)) => prepared,
            other => {
                // A filling that cannot be deleted does no harm, because it stays invisible.
                let _ = filling.abandon().await;
                return other.map(|_| Round::Again);
            }
        };
        self.site.on_event(Event::Report(&report));
        if let Some(archive) = &self.archive {
            let kept = timeout(self.timeout, archive.keep_report(report.new.into(), format!("{report}\n"))).await;
            if let Err(error) = kept.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                self.tell(outage, &format!("the report is not archived: {error:#}"));
            }
        }
        filling.publish_superseding(superseded).await.context("the new journal may not be published yet")?;
        self.tell(outage, &format!("the journal `{}` is rebuilt", self.name));
        Ok(Round::Done(Outcome::Rebuilt(report)))
    }

    fn tell(&self, outage: &mut Outage, step: &str) {
        if outage.told != step {
            step.clone_into(&mut outage.told);
            self.site.on_event(Event::Step(step));
        }
    }

    fn tell_blocked(&self, outage: &mut Outage, blocked: &Blocked) {
        if outage.told != blocked.why {
            outage.told.clone_from(&blocked.why);
            self.site.on_event(Event::Blocked(blocked));
        }
    }
}

impl Outage {
    /// Whether the sources were read, and none will do.
    fn is_exhausted(&self, blocked: &Blocked) -> bool {
        blocked.cause == Cause::MaxLoss || blocked.cause == Cause::NoSource && !self.skipped.is_empty()
    }
}

/// The old cluster, and those that it had superseded in turn, as far as retired directories name them. Their members
/// become spares, and so do the empty nodes that answer, because no node remembers the spares if all disks were lost.
fn superseded(survey: &Survey, old: &Known) -> Superseded {
    let earlier = survey.logs.iter().map(|log| Known::of(&log.description)).filter(|log| old.continues(log));
    let earlier: BTreeSet<String> = earlier.map(|log| log.cluster_id).filter(|id| *id != old.cluster_id).collect();
    let clusters: Vec<_> = std::iter::once(old.cluster_id.clone()).chain(earlier).take(SUPERSEDED_MAX.0).collect();
    let members = clusters.iter().rev().flat_map(|cluster| survey.nodes.members(cluster));
    let empty = survey.nodes.nodes.values().flatten().filter(|node| node.cluster_id.is_empty());
    let empty = empty.map(|it| NamedNode { node_id: it.node_id, name: it.name.clone(), address: it.address.clone() });
    // Of several nodes with one address, the last and newest counts.
    let nodes: BTreeMap<_, _> = members.chain(empty).map(|node| (node.address.clone(), node)).collect();
    Superseded { nodes: nodes.into_values().take(SUPERSEDED_MAX.1).collect(), clusters }
}
