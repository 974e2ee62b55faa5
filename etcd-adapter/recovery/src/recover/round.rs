//! One round of a recovery: a survey, a plan, and at most one step.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use etcd_state::mvcc::Member;
use humantime::format_duration;
use journal_client::{FillingKind, JournalIdentity, NamedNode, ReadJournal, Superseded};
use proto::Position;
use tokio::time::{Instant, timeout};

use super::ask::Seen;
use super::plan::{self, Mode, Orders, Plan, Source, Step};
use super::read::{SourceError, Work};
use super::report::{Chosen, Report, listing};
use super::survey::{Known, Place, Survey};
use super::{Event, Fenced, LONG, Outcome, Recoverer, members};
use crate::archive::moment::time;
use crate::blocked::{Blocked, Cause};
use crate::foreign;
use crate::transfer::{self, Content, Destination};

/// Another instance counts as dead if its filling has not grown for this many timeouts. A live one
/// needs up to two for its last survey, and some time for the fence.
const FILLING_STALLED: u32 = 4;
/// Attempts to read a log or the archive, before the next source is taken.
const READ_TRIES: u32 = 3;
/// Limits of the catalogue on the clusters and nodes that one publication supersedes.
const SUPERSEDED_MAX: (usize, usize) = (16, 64);

/// What one instance has observed during one outage. Losing it only makes the next instance wait
/// and read again.
#[derive(Default)]
pub(super) struct Outage {
    mode: Mode,
    seen: Seen,
    /// When a node or an adapter first answered although the journal did not work. Silence does not
    /// count, because the cluster may have gone on behind a partition.
    began_ms: Option<u64>,
    /// The old journal, and since when the first two conditions hold for it.
    evidence: Option<(JournalIdentity, Instant)>,
    /// Whether the fence has held. From then on the wait is not repeated, because the recovery
    /// itself restarts nodes.
    has_begun: bool,
    /// Whether this instance has changed anything.
    pub has_acted: bool,
    /// Whether the operator has seen the copies and the plan.
    pub has_shown: bool,
    /// The copies in the last survey.
    pub listing: Vec<String>,
    /// When each adapter last answered, by name and by address.
    heard: BTreeMap<String, Instant>,
    /// The progress of another instance's filling, and when it last changed.
    filling: Option<((u64, u64), Instant)>,
    read: Option<Read>,
    failed_reads: BTreeMap<Place, u32>,
    skipped: BTreeMap<Place, String>,
    published: Option<Box<Report>>,
    /// The text of the last event, which is not repeated.
    told: String,
}

/// A source that was read and verified.
struct Read {
    old: JournalIdentity,
    /// The survey by which it was chosen.
    survey: Survey,
    chosen: Chosen,
    content: Content,
    _guard: Box<dyn Any>,
}

pub(super) enum Round {
    Done(Outcome),
    /// Only time is missing.
    Waiting,
    /// Something was learned.
    Again,
    /// Something was changed.
    Acted,
}

impl Outage {
    pub fn new(mode: Mode) -> Outage {
        Outage {
            mode,
            ..Outage::default()
        }
    }

    /// Whether the sources were read, and none will do without a person.
    pub fn is_exhausted(&self, blocked: &Blocked) -> bool {
        matches!(blocked.cause, Cause::MaxLoss | Cause::Forked)
            || blocked.cause == Cause::NoSource && !self.skipped.is_empty()
    }

    pub fn forget_reads(&mut self) {
        (self.read, self.failed_reads, self.skipped) = Default::default();
        self.seen.forked.clear();
    }

    /// The source that was read, if it has all that the plan's source has.
    fn read_for(&self, survey: &Survey, plan: &Plan) -> Option<&Read> {
        let read = self
            .read
            .as_ref()
            .filter(|it| it.old == plan.old.identity && it.survey.apart == survey.apart)?;
        let Chosen {
            source, verified, ..
        } = &read.chosen;
        // A log with a later term may have other entries after the verified ones.
        let covers = |best: &Source| {
            best.end <= *verified || best.end <= source.end && best.term <= source.term
        };
        let mut hashed = survey.witnesses(read.old).filter(|(_, it)| it.hash != 0);
        let is_best = plan.source.as_ref().is_none_or(covers)
            && hashed.all(|(_, it)| Position(it.applied) <= *verified);
        // A journal that is not closed yet grows, and is read again afterwards.
        (is_best || plan.step == Step::Close).then_some(read)
    }

    fn report(&self, survey: &Survey, plan: &Plan) -> Option<Report> {
        let Read {
            old,
            survey: before,
            chosen,
            ..
        } = self.read_for(survey, plan)?;
        let now = if plan.step == Step::Close {
            before
        } else {
            survey
        };
        Some(Report::new(*old, chosen, [before, now], &self.skipped))
    }
}

impl Recoverer {
    /// Reads a copy for its member list, unless adapters are known already. The first round reports
    /// any failure.
    pub(super) async fn find_adapters(&self, outage: &mut Outage) {
        let Ok(survey) = self.survey(&mut outage.seen, outage.mode).await else {
            return;
        };
        if !survey.expected.is_empty() {
            return;
        }
        let mut journals: Vec<_> = survey
            .copies(self.name.as_str())
            .into_iter()
            .map(|(_, it)| it.identity)
            .collect();
        journals.sort_by_key(|it| it.generation);
        let furthest =
            |old: JournalIdentity| Some((old, plan::furthest(&survey, old, &outage.skipped)?));
        if let Some((old, source)) = journals.into_iter().rev().find_map(furthest) {
            let _ = self.read(outage, survey.clone(), old, source.clone()).await;
            // After a fork, the copy fails its comparison with the others. Its member list is still
            // good.
            if outage.read.is_none() {
                let places = survey
                    .copies(self.name.as_str())
                    .into_iter()
                    .map(|(place, _)| place);
                let apart = places.filter(|place| *place != source.place).collect();
                let _ = self
                    .read(outage, Survey { apart, ..survey }, old, source)
                    .await;
                outage.read = None;
            }
        }
    }

    pub(super) async fn round(&self, outage: &mut Outage) -> Result<Round, Blocked> {
        let mode = outage.mode;
        let (survey, plan) = self.decide(outage).await.inspect_err(|_| {
            outage.evidence = outage.evidence.filter(|_| outage.has_begun);
        })?;
        // The archiver goes on without the archive, because a site that is disconnected must heal,
        // too.
        if let (Err(why), true) = (&survey.archive, mode != Mode::Watch) {
            return Err(
                Cause::Failed.because(format!("cannot read the archive (or leave it out): {why}"))
            );
        }
        let Some(plan) = plan else {
            return self.finish(outage, &survey).await;
        };
        if outage.published.is_some() {
            return Err(Cause::Failed
                .because("the new journal is published, but does not work: run this again"));
        }
        let waits_for = self.waits_for(outage, &survey, &plan);
        // An operator sees the plan at once. The archiver reads nothing until it may act.
        if mode != Mode::Watch || waits_for.is_none() {
            if let Some(source) = plan
                .source
                .clone()
                .filter(|_| outage.read_for(&survey, &plan).is_none())
            {
                if mode == Mode::Watch {
                    self.fence(&plan.lost, survey.missing()).await?;
                }
                return self
                    .read(outage, survey, plan.old.identity, source)
                    .await
                    .map(|()| Round::Again);
            }
            if mode != Mode::Force
                && survey.adapters.is_empty()
                && survey.expected.is_empty()
                && self.gone.is_empty()
            {
                return Err(Cause::Fence.because(
                    "no copy lists the adapters, which may hold the newest writes: name their addresses with \
                     --endpoints, or give them up with --gone",
                ));
            }
            if mode != Mode::Watch
                && !outage.has_shown
                && let Some(outcome) = self.show(outage, &survey, &plan).await?
            {
                return Ok(Round::Done(outcome));
            }
        }
        if let Some(why) = waits_for {
            self.tell(outage, &format!("waiting {why}"));
            return Ok(Round::Waiting);
        }
        // `waits_for` has recorded this evidence, and the clock never goes back, whatever the
        // survey says.
        let has_held = |(journal, since): (_, Instant)| {
            journal == plan.old.identity && since.elapsed() >= self.wait
        };
        assert!(
            !plan.is_lost || outage.evidence.is_some_and(has_held),
            "a recovery acts before its evidence has held"
        );
        assert!(mode != Mode::Look, "a dry run acts");
        self.act(outage, &survey, &plan).await
    }

    async fn decide(&self, outage: &mut Outage) -> Result<(Survey, Option<Plan>), Blocked> {
        let mut survey = self.survey(&mut outage.seen, outage.mode).await?;
        for (address, answer) in &survey.adapters {
            let names = answer.iter().flat_map(|summary| [&summary.name, address]);
            outage
                .heard
                .extend(names.map(|name| (name.clone(), Instant::now())));
        }
        if survey.answers().next().is_some() || survey.summaries().next().is_some() {
            outage.began_ms.get_or_insert_with(|| self.site.now_ms());
        }
        let name = self.name.as_str();
        let continues = self.continues.as_deref();
        let plan = plan::plan(
            &mut survey,
            &Orders {
                name,
                mode: outage.mode,
                continues,
                skipped: &outage.skipped,
            },
        );
        let latest = survey
            .copies(name)
            .into_iter()
            .map(|(_, it)| it.identity)
            .max_by_key(|it| it.generation);
        outage.listing = listing(&survey, latest, &outage.skipped);
        if let Ok(Some(plan)) = &plan {
            let checked = survey
                .logs_of(plan.old.identity)
                .try_for_each(|log| foreign::check_policy(&log.description));
            checked.map_err(|other| Cause::OtherJournal.because(other.to_string()))?;
        }
        match plan {
            Ok(plan) => Ok((survey, plan)),
            Err(mut blocked) => {
                if blocked.cause == Cause::HasLeader {
                    (outage.began_ms, outage.has_begun) = (None, false);
                }
                if blocked.cause == Cause::MayReturn && outage.has_acted {
                    blocked.why.insert_str(
                        0,
                        "a node that has retired is silent while it restarts. If this lasts: ",
                    );
                }
                if blocked.cause == Cause::NoSource {
                    let unusable = outage
                        .skipped
                        .iter()
                        .chain(survey.damaged.iter().map(|(place, why)| (place, why)));
                    blocked
                        .why
                        .extend(unusable.map(|(place, why)| format!("; {place}: {why}")));
                }
                Err(blocked)
            }
        }
    }

    /// Ends a recovery whose journal works. For an operator, the adapters and the nodes must run on
    /// it, too.
    async fn finish(&self, outage: &mut Outage, survey: &Survey) -> Result<Round, Blocked> {
        if let (Some(serving), Mode::Look | Mode::Act) = (&survey.serving, outage.mode) {
            // An earlier run may have been interrupted before the old majority returned.
            if outage.mode == Mode::Act {
                self.retire_strays(&Known::of(serving)).await;
            }
            self.end_forks(outage.mode, survey).await?;
            let running: Vec<_> = survey.adapters.values().flatten().collect();
            let behind = running
                .iter()
                .filter(|it| it.journal() != serving.identity() || !it.has_leader);
            // A silent adapter is no reason to wait, unless it restarts for the new journal, or
            // none answers.
            let is_awaited = |name: &String| {
                running.is_empty() || outage.has_acted && outage.heard.contains_key(name)
            };
            let silent = survey
                .missing()
                .into_iter()
                .map(|(name, _)| name)
                .filter(is_awaited);
            if let Some(name) = behind.map(|it| it.name.clone()).chain(silent).next() {
                return Err(Cause::Failed.because(format!(
                    "the journal works, but the adapter {name} does not run on it yet. It may be stopped or still \
                     loading: see its /readyz. If the nodes have new addresses, put them into its JOURNAL_ENDPOINTS"
                )));
            }
            if running.is_empty() {
                return Ok(Round::Done(Outcome::Unserved));
            }
        }
        Ok(Round::Done(
            outage
                .published
                .take()
                .map_or(Outcome::Serving, Outcome::Recovered),
        ))
    }

    /// Fails while a node is forked. The plan has found no other history of this journal there, so
    /// the node may retire.
    async fn end_forks(&self, mode: Mode, survey: &Survey) -> Result<(), Blocked> {
        let Some((address, node)) = survey.answers().find(|(_, node)| node.fork.is_some()) else {
            return Ok(());
        };
        let next = if survey.has_members() {
            "keep its data directory, and replace that member (drop-in.md)".to_owned()
        } else if mode == Mode::Look {
            "with --yes, it sets its data aside and joins anew".to_owned()
        } else {
            let retired = self.cluster.admin().retire(address, &node.cluster_id).await;
            retired.map_or_else(
                |error| format!("it does not retire: {error}"),
                |()| "it has set its data aside".into(),
            )
        };
        Err(Cause::Failed.because(format!(
            "the journal works, but the node {} was forked: {next}",
            node.name
        )))
    }

    /// Shows the copies, the plan and its loss. Returns an outcome if nothing more is to be done.
    async fn show(
        &self,
        outage: &mut Outage,
        survey: &Survey,
        plan: &Plan,
    ) -> Result<Option<Outcome>, Blocked> {
        self.fence(&plan.lost, survey.missing()).await?;
        let report = outage.report(survey, plan);
        let name = &self.name;
        self.site.on_event(Event::Copies(
            report
                .as_ref()
                .map_or(&outage.listing, |report| &report.notes),
        ));
        outage.has_shown = true;
        if let (Step::HandOver, Some(report)) = (&plan.step, &report) {
            self.site
                .on_event(Event::Plan(&members::steps(survey, report)));
            return Ok(Some(Outcome::Members));
        }
        let mut text = "Plan:".to_owned();
        if matches!(
            plan.step,
            Step::Close
                | Step::Fill {
                    holder: Some(_),
                    ..
                }
        ) {
            text += &format!(" The present `{name}` is closed, and kept.");
        }
        if plan.is_lost && !matches!(plan.step, Step::Fill { .. }) {
            text += " The remaining nodes set their data aside, and the nodes form a new cluster.";
        }
        text += &match &report {
            Some(report) => format!(" `{name}` continues from {}.", report.source),
            None => {
                " No copy can be read yet: unless that changes, `etcd-adapter restore` must follow."
                    .to_owned()
            }
        };
        if !plan.lost.is_empty() {
            text += &format!(
                " No earlier machine of these nodes may still run: {}.",
                names(&plan.lost)
            );
        }
        text.extend(report.map(|report| format!("\n{}", report.loss())));
        self.site.on_event(Event::Plan(&text));
        Ok((outage.mode == Mode::Look).then_some(Outcome::Planned))
    }

    /// What the recovery still waits for, although it has a plan.
    fn waits_for(&self, outage: &mut Outage, survey: &Survey, plan: &Plan) -> Option<String> {
        let since = match outage.evidence {
            Some((journal, since)) if journal == plan.old.identity => since,
            _ => {
                outage.has_begun = false;
                Instant::now()
            }
        };
        outage.evidence = plan.is_lost.then_some((plan.old.identity, since));
        if plan.is_lost && since.elapsed() < self.wait {
            return Some(format!(
                "{} for the data of a majority to come back",
                format_duration(self.wait)
            ));
        }
        // An adapter that restarts is silent for a while, and may hold the furthest copy.
        let patience = self.wait.max(self.timeout * FILLING_STALLED);
        let was_heard = |name: &String| {
            outage
                .heard
                .get(name)
                .is_some_and(|at| at.elapsed() < patience)
        };
        if let Some((name, _)) = survey.missing().iter().find(|(name, _)| was_heard(name)) {
            return Some(format!(
                "for the adapter {name}, which has stopped answering"
            ));
        }
        self.is_being_filled(outage, survey)
            .then(|| "for another command, which fills the journal".to_owned())
    }

    /// A new filling deletes the earlier one. So two instances would undo each other's work for
    /// ever, unless the second waits while the filling of the first grows.
    fn is_being_filled(&self, outage: &mut Outage, survey: &Survey) -> bool {
        let Some(progress) = survey.filling(self.name.as_str()) else {
            return false;
        };
        let changed = match outage.filling {
            Some((before, changed)) if before == progress => changed,
            _ => outage.filling.insert((progress, Instant::now())).1,
        };
        outage.mode != Mode::Force && changed.elapsed() < self.timeout * FILLING_STALLED
    }

    /// The third condition. Answers alone do not prove it, because a machine that was declared dead
    /// may run on behind a partition while another has its name.
    pub(super) async fn fence(
        &self,
        lost: &[NamedNode],
        silent: Vec<(String, String)>,
    ) -> Result<(), Blocked> {
        let lost = lost
            .iter()
            .map(|node| (Fenced::Node, node.name.clone(), node.address.clone()));
        for (kind, name, address) in lost.chain(
            silent
                .iter()
                .map(|it| (Fenced::Adapter, it.0.clone(), it.1.clone())),
        ) {
            let answer = timeout(self.timeout * LONG, self.site.fence(kind, &name, &address)).await;
            if let Err(why) = answer.unwrap_or_else(|_| Err("no answer".into())) {
                let all = silent
                    .iter()
                    .map(|(name, _)| name.as_str())
                    .collect::<Vec<_>>()
                    .join(",");
                return Err(Cause::Fence.because(match kind {
                    Fenced::Node => format!("the fence does not hold for {name} ({address}): {why}"),
                    Fenced::Adapter => format!(
                        "the adapter {name} ({address}) is silent, and may hold the newest writes ({why}). Make it \
                         answer, or give it up with `recover --gone {all}`"
                    ),
                }));
            }
        }
        Ok(())
    }

    /// Reads and verifies a source, and keeps it for the next rounds.
    async fn read(
        &self,
        outage: &mut Outage,
        survey: Survey,
        old: JournalIdentity,
        source: Source,
    ) -> Result<(), Blocked> {
        let place = source.place.clone();
        self.tell(
            outage,
            &format!("reading {place}, which ends at position {}", source.end),
        );
        outage.read = None;
        let Work { env, file, guard } = self.site.work()?;
        let read = async {
            let (mut content, chosen) = self
                .read_source(old, source, (&survey, &outage.seen), (&env, file))
                .await?;
            // Members of the program `etcd` keep their ids, unless neither an adapter nor the
            // source lists them.
            content.members = match self.present_members(&survey).await {
                _ if !survey.has_members() => Vec::new(),
                Some(members) => members,
                None if !content.members.is_empty() => std::mem::take(&mut content.members),
                None => content.state().members().cloned().collect(),
            };
            Ok::<_, SourceError>((content, chosen))
        };
        let (mut content, mut chosen) = match read.await {
            Ok(read) => read,
            Err(error) => return self.on_failed_read(outage, &survey, place, &error),
        };
        // A journal that no adapter has written to is as new as its generation.
        chosen.time_ms = chosen.time_ms.max(old.generation);
        // An adapter deletes its old store if the new journal holds all of it, so claim only what
        // is verified. After a fork, positions do not tell what a store holds.
        let position = if survey.apart.is_empty() {
            chosen.verified
        } else {
            Position::NONE
        };
        content.source = Some(transfer::Source {
            journal: old,
            position,
        });
        outage.seen.expect(&chosen.known);
        outage.read = Some(Read {
            old,
            survey,
            chosen,
            content,
            _guard: guard,
        });
        Ok(())
    }

    /// The members of the program `etcd`, as the furthest adapter that is not forked lists them.
    /// The source may have no list, because a snapshot has none, and a forked adapter is offline.
    async fn present_members(&self, survey: &Survey) -> Option<Vec<Member>> {
        let answers = survey
            .adapters
            .iter()
            .filter_map(|(address, it)| Some((address, it.as_ref().ok()?)));
        let listing = answers.filter(|(_, it)| it.fork.is_none() && survey.has_members());
        let (address, _) =
            listing.max_by_key(|(_, it)| (it.has_leader, it.generation, it.applied))?;
        Some(self.dialer.members(address).await.ok()?.1)
    }

    fn on_failed_read(
        &self,
        outage: &mut Outage,
        survey: &Survey,
        place: Place,
        error: &SourceError,
    ) -> Result<(), Blocked> {
        // An adapter that answers is never skipped, because it is certain to hold acknowledged
        // writes.
        if matches!(place, Place::Adapter { .. }) {
            return Err(Cause::Failed.because(format!("cannot read {place}: {error:#}")));
        }
        // Only the uncommitted end of a log can be a deposed leader's.
        if let SourceError::Differs(other, end) = error
            && survey
                .logs
                .iter()
                .any(|log| log.place == place && *end <= log.committed)
        {
            outage.seen.forked.insert(
                other.clone(),
                format!("it differs from {place} below {end}"),
            );
            return Ok(());
        }
        self.tell(outage, &format!("cannot use {place}: {error:#}"));
        let failed = outage.failed_reads.entry(place.clone()).or_default();
        *failed += 1;
        if *failed >= READ_TRIES || matches!(error, SourceError::Differs(..)) {
            outage.skipped.insert(place, format!("{error:#}"));
        }
        Ok(())
    }

    /// Asks the fence, and only then takes the survey that allows the step, because the fence may
    /// take minutes, in which the old majority may return. Returns `None` if that survey leads to
    /// another plan.
    async fn confirm(
        &self,
        outage: &mut Outage,
        survey: &Survey,
        plan: &Plan,
    ) -> Result<Option<Survey>, Blocked> {
        let fenced = survey.missing();
        self.fence(&plan.lost, fenced.clone()).await?;
        let (now, Some(next)) = self.decide(outage).await? else {
            return Ok(None);
        };
        let is_same = (next.old.identity, next.is_lost, &next.step)
            == (plan.old.identity, plan.is_lost, &plan.step)
            && next.lost.iter().all(|node| plan.lost.contains(node))
            && now.missing().iter().all(|adapter| fenced.contains(adapter))
            && (next.source.is_none() || outage.read_for(&now, &next).is_some());
        outage.has_begun |= is_same;
        Ok(is_same.then_some(now))
    }

    async fn act(
        &self,
        outage: &mut Outage,
        survey: &Survey,
        plan: &Plan,
    ) -> Result<Round, Blocked> {
        if let Step::Fill { cluster_id, holder } = &plan.step {
            return self
                .publish(outage, survey, plan, (cluster_id, *holder))
                .await;
        }
        if self.confirm(outage, survey, plan).await?.is_none() {
            return Ok(Round::Again);
        }
        match (&plan.step, &survey.serving) {
            (Step::Close, Some(journal)) => {
                self.tell(outage, &format!("closing the journal `{}`", self.name));
                outage.has_acted = true;
                let cluster = self.cluster.within(&journal.cluster_id, &journal.nodes)?;
                cluster
                    .journal_with_id(journal.id)
                    .close()
                    .await
                    .context("cannot close the journal")?;
            }
            (Step::Retire(nodes), _) => {
                for (address, cluster) in nodes {
                    self.tell(outage, &format!("retiring the node at {address}"));
                    outage.has_acted = true;
                    let retired = self
                        .cluster
                        .admin()
                        .retire_without(address, cluster, &self.gone)
                        .await;
                    retired.with_context(|| format!("cannot retire {address}"))?;
                }
                // A log that its node could not serve may be readable now.
                (outage.failed_reads, outage.skipped) = Default::default();
            }
            _ => return Err(Cause::Failed.because("the cluster has changed: run this again")),
        }
        Ok(Round::Acted)
    }

    /// The report, if its loss is acceptable.
    fn check_loss(&self, outage: &Outage, survey: &Survey, plan: &Plan) -> Result<Report, Blocked> {
        let report = outage
            .report(survey, plan)
            .context("the source is not the furthest any more")?;
        let began_ms = outage.began_ms.unwrap_or_else(|| self.site.now_ms());
        let loss = Duration::from_millis(began_ms.saturating_sub(report.time_ms));
        if report.verdict.is_lossy() && self.max_loss.is_some_and(|max| loss > max) {
            return Err(Cause::MaxLoss.because(format!(
                "the furthest copy is {}, which ends at {} UTC, but the outage was first seen at {} UTC: that is more \
                 than --max-loss. Bring back an adapter or a disk, or accept the loss with `etcd-adapter recover`",
                report.source,
                time(report.time_ms),
                time(began_ms)
            )));
        }
        Ok(report)
    }

    /// Fills a journal with the source that was read, and publishes it.
    async fn publish(
        &self,
        outage: &mut Outage,
        survey: &Survey,
        plan: &Plan,
        (cluster_id, holder): (&str, Option<JournalIdentity>),
    ) -> Result<Round, Blocked> {
        // Check first, because writing takes long.
        self.fence(&plan.lost, survey.missing()).await?;
        self.check_loss(outage, survey, plan)?;
        outage.has_begun = true;
        let old = plan.old.identity;
        let name = &self.name;
        let Read {
            content, chosen, ..
        } = outage.read.as_mut().context("no source was read")?;
        // Adapters delete their old stores on this claim. `read.rs` caps `verified` at the end of
        // the source, and `read` overwrites what the source says about itself.
        let is_verified = content
            .source
            .is_some_and(|it| it.journal == old && it.position <= chosen.verified);
        assert!(is_verified, "the new journal claims what was not verified");
        assert!(
            chosen.verified <= chosen.source.end,
            "more is verified than the source holds"
        );
        // The holders of every history follow the new journal.
        let journals: Vec<_> = survey
            .copies(name.as_str())
            .into_iter()
            .map(|(_, it)| it)
            .collect();
        content.generation_above = journals
            .iter()
            .map(|it| it.identity.generation)
            .max()
            .unwrap_or(0);
        content.replaces = journals.iter().map(|it| it.identity.lineage).collect();
        self.site.on_event(Event::Step(&format!(
            "writing {} keys to the new journal",
            content.state().index().live()
        )));
        let cluster = self
            .cluster
            .within(cluster_id, &survey.nodes.survivors(cluster_id))?;
        let destination = Destination::new(cluster, name.clone(), FillingKind::Replacement);
        let filling = destination
            .write(content, self.site.now_ms(), &mut |_, _| ())
            .await?;
        outage.has_acted = true;
        let prepared = async {
            let mut logs = outage.seen.logs.values();
            if let Some(log) =
                logs.find(|log| log.description().identity() == old && log.quota_bytes() > 0)
            {
                filling.set_quota(log.quota_bytes()).await?;
            }
            let new = filling.journal().describe().await?.identity();
            // Another journal may come from another instance, and have acknowledged writes since.
            let is_expected = filling.closes().map(|it| it.identity()) == holder;
            let Some(now) = self
                .confirm(outage, survey, plan)
                .await?
                .filter(|_| is_expected)
            else {
                return Ok(None);
            };
            let report = Report {
                new,
                ..self.check_loss(outage, &now, plan)?
            };
            Ok::<_, Blocked>(Some((superseded(&now, plan, cluster_id), report)))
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
            let kept = timeout(
                self.timeout,
                archive.keep_report(report.new.into(), &report.record()),
            )
            .await;
            if let Err(error) = kept.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                self.tell(outage, &format!("the report is not archived: {error:#}"));
            }
        }
        filling
            .publish_with(superseded)
            .await
            .context("the new journal may not be published yet")?;
        self.tell(outage, &format!("the journal `{name}` is recovered"));
        if outage.mode != Mode::Act {
            return Ok(Round::Done(Outcome::Recovered(Box::new(report))));
        }
        outage.forget_reads();
        outage.published = Some(Box::new(report));
        Ok(Round::Acted)
    }

    fn tell(&self, outage: &mut Outage, step: &str) {
        if outage.told != step {
            step.clone_into(&mut outage.told);
            self.site.on_event(Event::Step(step));
        }
    }

    pub(super) fn tell_blocked(&self, outage: &mut Outage, blocked: &Blocked) {
        if outage.told != blocked.why {
            outage.told.clone_from(&blocked.why);
            self.site.on_event(Event::Blocked(blocked));
        }
    }
}

fn names(nodes: &[NamedNode]) -> String {
    nodes
        .iter()
        .map(|node| node.name.as_str())
        .collect::<Vec<_>>()
        .join(", ")
}

/// The lost cluster, and those that it had superseded in turn, as far as retired directories name
/// them. Their members become spares, and so do the empty nodes that answer, because no node
/// remembers the spares if all disks were lost.
fn superseded(survey: &Survey, plan: &Plan, own: &str) -> Option<Superseded> {
    let old = &plan.old;
    let earlier = survey
        .logs
        .iter()
        .map(|log| Known::of(&log.description))
        .filter(|log| old.continues(log));
    let earlier: BTreeSet<String> = earlier
        .map(|log| log.cluster_id)
        .filter(|id| *id != old.cluster_id)
        .collect();
    let clusters = std::iter::once(old.cluster_id.clone())
        .chain(earlier)
        .filter(|id| !id.is_empty() && id != own);
    let clusters: Vec<_> = clusters.take(SUPERSEDED_MAX.0).collect();
    let members = clusters
        .iter()
        .rev()
        .flat_map(|cluster| survey.nodes.members(cluster));
    let empty = survey
        .answers()
        .map(|(_, node)| node)
        .filter(|node| node.cluster_id.is_empty());
    let empty = empty.map(|it| NamedNode {
        node_id: it.node_id,
        name: it.name.clone(),
        address: it.address.clone(),
        kind: it.kind,
    });
    // Of several nodes with one address, the last and newest counts.
    let nodes: BTreeMap<_, _> = members
        .chain(empty)
        .map(|node| (node.address.clone(), node))
        .collect();
    plan.is_lost.then(|| Superseded {
        nodes: nodes.into_values().take(SUPERSEDED_MAX.1).collect(),
        clusters,
    })
}
