//! One round of a recovery: a survey, a plan, and the [`Phase`] that is due.

use std::time::Duration;

use humantime::format_duration;
use journal_client::NamedNode;
use proto::tool::TOOL;
use tokio::time::{Instant, timeout};

use super::outage::OutageState;
use super::plan::{
    self, RecoveryInvocationMode, RecoveryOptions, RecoveryPlan, RecoverySource, RecoveryStep,
};
use super::report::listing;
use super::survey::{RecoverySurvey, SurveyedJournal, main_of};
use super::{FencedProcessKind, LONG, Recoverer, RecoveryEvent, RecoveryOutcome, members};
use crate::blocked::{BlockedCause, RecoveryBlocked};
use crate::foreign;

/// Another instance counts as dead if its filling has not grown for this many timeouts. A live one
/// needs up to two for its last survey, and some time for the fence.
const FILLING_STALLED: u32 = 4;

pub(super) enum RoundOutcome {
    Done(RecoveryOutcome),
    /// Only time is missing.
    Waiting,
    /// Something was learned.
    Again,
    /// Something was changed.
    Acted,
}

/// The phases of a recovery that has a plan, in their order. Each round derives its phase from the
/// survey, so a recovery goes back to an earlier phase if the cluster has changed. Without a plan,
/// the journal works, and [`Recoverer::finish`] ends the recovery.
enum Phase {
    /// Read and verify this source (`source.rs`).
    Read(RecoverySource),
    /// Show the copies, the plan and its loss to the operator.
    Show,
    /// Wait for what this text names.
    Wait(String),
    /// Take the plan's step (`act.rs`).
    Act,
}

impl Phase {
    fn of(
        outage: &OutageState,
        survey: &RecoverySurvey,
        plan: &RecoveryPlan,
        waits_for: Option<&str>,
    ) -> Phase {
        let is_unattended = outage.mode.is_unattended();
        let is_read = outage.sources.read_for(survey, plan).is_some();
        let unread = plan.source.clone().filter(|_| !is_read);
        match (unread, waits_for) {
            // An operator sees the plan at once. The archiver reads nothing until it may act.
            (_, Some(why)) if is_unattended => Phase::Wait(why.to_owned()),
            (Some(source), _) => Phase::Read(source),
            (None, _) if !is_unattended && !outage.shown.has_plan => Phase::Show,
            (None, Some(why)) => Phase::Wait(why.to_owned()),
            (None, None) => Phase::Act,
        }
    }
}

impl Recoverer {
    pub(super) async fn round(
        &self,
        outage: &mut OutageState,
    ) -> Result<RoundOutcome, RecoveryBlocked> {
        let mode = outage.mode;
        let (survey, plan) = self.decide(outage).await.inspect_err(|_| {
            if !outage.waits.has_begun {
                outage.waits.evidence = None;
            }
        })?;
        // The archiver goes on without the archive, because a site that is disconnected must heal,
        // too.
        if let Err(why) = &survey.archive
            && !mode.is_unattended()
        {
            return Err(BlockedCause::Failed
                .because(format!("cannot read the archive (or leave it out): {why}")));
        }
        let Some(plan) = plan else {
            return self.finish(outage, &survey).await;
        };
        if outage.published.is_some() {
            return Err(BlockedCause::Failed
                .because("the new journal is published, but does not work: run this again"));
        }
        let waits_for = self.waits_for(outage, &survey, &plan);
        // Only `Phase::Show` leads on to another phase in the same round.
        loop {
            match Phase::of(outage, &survey, &plan, waits_for.as_deref()) {
                Phase::Read(source) => {
                    if mode.is_unattended() {
                        self.fence(&plan.lost, survey.missing()).await?;
                    }
                    self.read(outage, survey, plan.old.identity, source).await?;
                    return Ok(RoundOutcome::Again);
                }
                Phase::Show => {
                    self.check_adapters_known(mode, &survey)?;
                    if let Some(outcome) = self.show(outage, &survey, &plan).await? {
                        return Ok(RoundOutcome::Done(outcome));
                    }
                }
                Phase::Wait(why) => {
                    self.tell(outage, &format!("waiting {why}"));
                    return Ok(RoundOutcome::Waiting);
                }
                Phase::Act => {
                    self.check_adapters_known(mode, &survey)?;
                    return self.act(outage, &survey, &plan).await;
                }
            }
        }
    }

    fn check_adapters_known(
        &self,
        mode: RecoveryInvocationMode,
        survey: &RecoverySurvey,
    ) -> Result<(), RecoveryBlocked> {
        let is_none_known =
            survey.adapters.is_empty() && survey.expected.is_empty() && self.gone.is_empty();
        if mode.asks_others() && is_none_known {
            return Err(BlockedCause::Fence.because(
                "no copy lists the adapters, which may hold the newest writes: name their addresses with \
                 --endpoints, or give them up with --gone",
            ));
        }
        Ok(())
    }

    /// Takes a survey, and makes a plan from it.
    pub(super) async fn decide(
        &self,
        outage: &mut OutageState,
    ) -> Result<(RecoverySurvey, Option<RecoveryPlan>), RecoveryBlocked> {
        let mut survey = self.survey(&mut outage.seen, outage.mode).await?;
        for (address, answer) in &survey.adapters {
            let names = answer.iter().flat_map(|summary| [&summary.name, address]);
            outage
                .waits
                .heard
                .extend(names.map(|name| (name.clone(), Instant::now())));
        }
        if survey.answers().next().is_some() || survey.summaries().next().is_some() {
            outage
                .waits
                .began_ms
                .get_or_insert_with(|| self.host.now_ms());
        }
        let name = self.name.as_str();
        let continues = self.continues.as_deref();
        let plan = plan::plan(
            &mut survey,
            &RecoveryOptions {
                name,
                mode: outage.mode,
                continues,
                skipped: &outage.sources.skipped,
            },
        );
        let latest = survey
            .copies(name)
            .into_iter()
            .map(|(_, it)| it.identity)
            .max_by_key(|it| it.generation);
        outage.shown.listing = listing(&survey, latest, &outage.sources.skipped);
        if let Ok(Some(plan)) = &plan {
            let checked = survey
                .logs_of(plan.old.identity)
                .try_for_each(|log| foreign::check_policy(&log.description));
            checked.map_err(|other| BlockedCause::OtherJournal.because(other.to_string()))?;
        }
        match plan {
            Ok(plan) => Ok((survey, plan)),
            Err(mut blocked) => {
                if blocked.cause == BlockedCause::HasLeader {
                    outage.waits.began_ms = None;
                    outage.waits.has_begun = false;
                }
                if blocked.cause == BlockedCause::MayReturn && outage.has_acted {
                    blocked.why.insert_str(
                        0,
                        "a node that has retired is silent while it restarts. If this lasts: ",
                    );
                }
                if blocked.cause == BlockedCause::NoSource {
                    let unusable = outage
                        .sources
                        .skipped
                        .iter()
                        .chain(survey.damaged.iter().map(|(location, why)| (location, why)));
                    blocked
                        .why
                        .extend(unusable.map(|(location, why)| format!("; {location}: {why}")));
                }
                Err(blocked)
            }
        }
    }

    /// Ends a recovery whose journal works. For an operator, the adapters and the nodes must run on
    /// it, too.
    async fn finish(
        &self,
        outage: &mut OutageState,
        survey: &RecoverySurvey,
    ) -> Result<RoundOutcome, RecoveryBlocked> {
        if let Some(serving) = &survey.serving
            && outage.mode.awaits_adapters()
        {
            // An earlier run may have been interrupted before the old majority returned.
            if outage.mode.may_change() {
                self.retire_strays(&SurveyedJournal::of(serving)).await;
            }
            self.end_forks(outage.mode, survey).await?;
            let running: Vec<_> = survey.adapters.values().flatten().collect();
            let behind = running
                .iter()
                .filter(|it| it.journal() != serving.identity() || !it.has_leader);
            // A silent adapter is no reason to wait, unless it restarts for the new journal, or
            // none answers.
            let is_awaited = |name: &String| {
                running.is_empty() || outage.has_acted && outage.waits.heard.contains_key(name)
            };
            let silent = survey
                .missing()
                .into_iter()
                .map(|(name, _)| name)
                .filter(is_awaited);
            if let Some(name) = behind.map(|it| it.name.clone()).chain(silent).next() {
                return Err(BlockedCause::Failed.because(format!(
                    "the journal works, but the adapter {name} does not run on it yet. It may be stopped or still \
                     loading: see its /readyz. If the nodes have new addresses, put them into its JOURNAL_ENDPOINTS"
                )));
            }
            // A forked adapter without a store answers no call, so only its silence shows the fork.
            if let Some(name) = survey.silent_running_member() {
                return Err(BlockedCause::Failed.because(format!(
                    "the journal works, but the member {name} runs, and does not answer: see its /readyz. If it is \
                     forked, keep its data directory, and replace that member (guides/members.md)"
                )));
            }
            let Some(furthest) = running.iter().max_by_key(|it| it.applied) else {
                return Ok(RoundOutcome::Done(RecoveryOutcome::Unserved));
            };
            // A source that was read, but not published, may be older than the working journal.
            if outage.published.is_none() {
                outage.moved = furthest.moved_kinds();
            }
        }
        Ok(RoundOutcome::Done(outage.published.take().map_or(
            RecoveryOutcome::Serving,
            RecoveryOutcome::Recovered,
        )))
    }

    /// Fails while a node is forked. The plan has found no other branch of this journal there, so
    /// the node may retire.
    async fn end_forks(
        &self,
        mode: RecoveryInvocationMode,
        survey: &RecoverySurvey,
    ) -> Result<(), RecoveryBlocked> {
        let Some((address, node)) = survey.answers().find(|(_, node)| node.fork.is_some()) else {
            return Ok(());
        };
        let next = if survey.has_members() {
            "keep its data directory, and replace that member (guides/members.md)".to_owned()
        } else if !mode.may_change() {
            "with --yes, it sets its data aside and joins anew".to_owned()
        } else {
            let retired = self.cluster.admin().retire(address, &node.cluster_id).await;
            retired.map_or_else(
                |error| format!("it does not retire: {error}"),
                |()| "it has set its data aside".into(),
            )
        };
        Err(BlockedCause::Failed.because(format!(
            "the journal works, but the node {} was forked: {next}",
            node.name
        )))
    }

    /// Shows the copies, the plan and its loss. Returns an outcome if nothing more is to be done.
    async fn show(
        &self,
        outage: &mut OutageState,
        survey: &RecoverySurvey,
        plan: &RecoveryPlan,
    ) -> Result<Option<RecoveryOutcome>, RecoveryBlocked> {
        self.fence(&plan.lost, survey.missing()).await?;
        let report = outage.sources.report(survey, plan);
        let name = &self.name;
        self.host.on_event(RecoveryEvent::Copies(
            report
                .as_ref()
                .map_or(&outage.shown.listing, |report| &report.notes),
        ));
        outage.shown.has_plan = true;
        if let (RecoveryStep::HandOver, Some(report)) = (&plan.step, &report) {
            self.host
                .on_event(RecoveryEvent::Plan(&members::steps(survey, report)));
            return Ok(Some(RecoveryOutcome::Members));
        }
        let mut text = "Plan:".to_owned();
        if matches!(
            plan.step,
            RecoveryStep::Close
                | RecoveryStep::Fill {
                    holder: Some(_),
                    ..
                }
        ) {
            text += &format!(" The present `{name}` is closed, and kept.");
        }
        if plan.is_lost && !matches!(plan.step, RecoveryStep::Fill { .. }) {
            text += " The remaining nodes set their data aside, and the nodes form a new cluster.";
        }
        text += &match &report {
            Some(report) => format!(" `{name}` continues from {}.", report.source),
            None => {
                format!(
                    " No copy can be read yet: unless that changes, `{TOOL} restore` must follow."
                )
            }
        };
        if !plan.lost.is_empty() {
            text += &format!(
                " No earlier machine of these nodes may still run: {}.",
                names(&plan.lost)
            );
        }
        text.extend(report.map(|report| format!("\n{}", report.loss())));
        self.host.on_event(RecoveryEvent::Plan(&text));
        Ok((!outage.mode.may_change()).then_some(RecoveryOutcome::Planned))
    }

    /// How long the evidence must hold. A kind does not wait again once its main journal has moved
    /// to the new cluster, because all journals share their nodes.
    pub(super) fn wait_for_evidence(
        &self,
        survey: &RecoverySurvey,
        plan: &RecoveryPlan,
    ) -> Duration {
        let RecoveryStep::Fill { cluster_id, .. } = &plan.step else {
            return self.wait;
        };
        let main = main_of(self.name.as_str());
        let mut journals = survey
            .answers()
            .filter_map(|(_, node)| SurveyedJournal::on(node, main));
        let is_new = |it: SurveyedJournal| {
            it.cluster_id == *cluster_id && it.identity.generation > plan.old.identity.generation
        };
        if main != self.name.as_str() && journals.any(is_new) {
            return Duration::ZERO;
        }
        self.wait
    }

    /// What the recovery still waits for, although it has a plan.
    fn waits_for(
        &self,
        outage: &mut OutageState,
        survey: &RecoverySurvey,
        plan: &RecoveryPlan,
    ) -> Option<String> {
        let since = match outage.waits.evidence {
            Some((journal, since)) if journal == plan.old.identity => since,
            _ => {
                outage.waits.has_begun = false;
                Instant::now()
            }
        };
        outage.waits.evidence = plan.is_lost.then_some((plan.old.identity, since));
        if plan.is_lost && since.elapsed() < self.wait_for_evidence(survey, plan) {
            return Some(format!(
                "{} for the data of a quorum to come back",
                format_duration(self.wait)
            ));
        }
        // An adapter that restarts is silent for a while, and may hold the furthest copy.
        let patience = self.wait.max(self.timeout * FILLING_STALLED);
        let was_heard = |name: &String| {
            outage
                .waits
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
    fn is_being_filled(&self, outage: &mut OutageState, survey: &RecoverySurvey) -> bool {
        let Some(progress) = survey.filling(self.name.as_str()) else {
            return false;
        };
        let changed = match outage.waits.filling {
            Some((before, changed)) if before == progress => changed,
            _ => outage.waits.filling.insert((progress, Instant::now())).1,
        };
        outage.mode.asks_others() && changed.elapsed() < self.timeout * FILLING_STALLED
    }

    /// The third condition. Answers alone do not prove it, because a machine that was declared dead
    /// may run on behind a partition while another has its name.
    pub(super) async fn fence(
        &self,
        lost: &[NamedNode],
        silent: Vec<(String, String)>,
    ) -> Result<(), RecoveryBlocked> {
        let lost = lost.iter().map(|node| {
            (
                FencedProcessKind::Node,
                node.name.clone(),
                node.address.clone(),
            )
        });
        for (kind, name, address) in lost.chain(
            silent
                .iter()
                .map(|it| (FencedProcessKind::Adapter, it.0.clone(), it.1.clone())),
        ) {
            let answer = timeout(self.timeout * LONG, self.host.fence(kind, &name, &address)).await;
            if let Err(why) = answer.unwrap_or_else(|_| Err("no answer".into())) {
                let all = silent
                    .iter()
                    .map(|(name, _)| name.as_str())
                    .collect::<Vec<_>>()
                    .join(",");
                return Err(BlockedCause::Fence.because(match kind {
                    FencedProcessKind::Node => format!("the fence does not hold for {name} ({address}): {why}"),
                    FencedProcessKind::Adapter => format!(
                        "the adapter {name} ({address}) is silent, and may hold the newest writes ({why}). Make it \
                         answer, or give it up with `{TOOL} recover --gone {all}`. An adapter that has started without \
                         a store is silent too, and loses nothing if it is given up"
                    ),
                }));
            }
        }
        Ok(())
    }

    pub(super) fn tell(&self, outage: &mut OutageState, step: &str) {
        if outage.shown.told != step {
            step.clone_into(&mut outage.shown.told);
            self.host.on_event(RecoveryEvent::Step(step));
        }
    }

    pub(super) fn tell_blocked(&self, outage: &mut OutageState, blocked: &RecoveryBlocked) {
        if outage.shown.told != blocked.why {
            outage.shown.told.clone_from(&blocked.why);
            self.host.on_event(RecoveryEvent::Blocked(blocked));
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
