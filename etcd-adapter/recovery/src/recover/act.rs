//! The phase in which a recovery changes the cluster: it closes the old journal, retires nodes, or
//! publishes the new journal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use journal_client::{JournalFillingKind, JournalIdentity, NamedNode, ReadJournal, Superseded};
use journal_view::format::plural;
use proto::Position;
use proto::tool::TOOL;
use tokio::time::{Instant, timeout};

use super::outage::{OutageState, VerifiedSource};
use super::plan::{RecoveryPlan, RecoveryStep};
use super::report::RecoveryReport;
use super::round::RoundOutcome;
use super::survey::{CopyLocation, RecoverySurvey, SurveyedJournal};
use super::{Recoverer, RecoveryEvent, RecoveryOutcome};
use crate::archive::moment::time;
use crate::blocked::{BlockedCause, RecoveryBlocked};
use crate::transfer::{self, DestinationJournal};

/// The catalogue's limit on the clusters that one publication supersedes.
const SUPERSEDED_CLUSTERS_MAX: usize = 16;
/// The catalogue's limit on the nodes of those clusters.
const SUPERSEDED_NODES_MAX: usize = 64;

impl Recoverer {
    /// Asks the fence, and only then takes the survey that allows the step, because the fence may
    /// take minutes, in which the old majority may return. Returns `None` if that survey leads to
    /// another plan.
    async fn confirm(
        &self,
        outage: &mut OutageState,
        survey: &RecoverySurvey,
        plan: &RecoveryPlan,
    ) -> Result<Option<RecoverySurvey>, RecoveryBlocked> {
        let fenced = survey.missing();
        self.fence(&plan.lost, fenced.clone()).await?;
        let (now, Some(next)) = self.decide(outage).await? else {
            return Ok(None);
        };
        let is_same = (next.old.identity, next.is_lost, &next.step)
            == (plan.old.identity, plan.is_lost, &plan.step)
            && next.lost.iter().all(|node| plan.lost.contains(node))
            && now.missing().iter().all(|adapter| fenced.contains(adapter))
            && (next.source.is_none() || outage.sources.read_for(&now, &next).is_some());
        outage.waits.has_begun |= is_same;
        Ok(is_same.then_some(now))
    }

    pub(super) async fn act(
        &self,
        outage: &mut OutageState,
        survey: &RecoverySurvey,
        plan: &RecoveryPlan,
    ) -> Result<RoundOutcome, RecoveryBlocked> {
        // `waits_for` has recorded this evidence, and the clock never goes back, whatever the
        // survey says.
        let has_held = |(journal, since): (_, Instant)| {
            journal == plan.old.identity && since.elapsed() >= self.wait_for_evidence(survey, plan)
        };
        assert!(
            !plan.is_lost || outage.waits.evidence.is_some_and(has_held),
            "a recovery acts before its evidence has held"
        );
        assert!(outage.mode.may_change(), "a dry run acts");
        if let RecoveryStep::Fill { cluster_id, holder } = &plan.step {
            return self
                .publish(outage, survey, plan, cluster_id, *holder)
                .await;
        }
        if self.confirm(outage, survey, plan).await?.is_none() {
            return Ok(RoundOutcome::Again);
        }
        match (&plan.step, &survey.serving) {
            (RecoveryStep::Close, Some(journal)) => {
                self.tell(outage, &format!("closing the journal `{}`", self.name));
                outage.has_acted = true;
                let cluster = self.cluster.within(&journal.cluster_id, &journal.nodes)?;
                cluster
                    .journal_with_id(journal.id)
                    .close()
                    .await
                    .context("cannot close the journal")?;
            }
            (RecoveryStep::Retire(nodes), _) => {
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
                outage.sources.failed_reads.clear();
                outage.sources.skipped.clear();
            }
            _ => {
                return Err(BlockedCause::Failed.because("the cluster has changed: run this again"));
            }
        }
        Ok(RoundOutcome::Acted)
    }

    /// The report, if its loss is acceptable.
    fn check_loss(
        &self,
        outage: &OutageState,
        survey: &RecoverySurvey,
        plan: &RecoveryPlan,
    ) -> Result<RecoveryReport, RecoveryBlocked> {
        let report = outage
            .sources
            .report(survey, plan)
            .context("the source is not the furthest any more")?;
        if report.end < self.must_reach {
            return Err(BlockedCause::MaxLoss.because(format!(
                "the furthest usable copy is {}, which ends at position {}, below {}",
                report.source, report.end, self.must_reach
            )));
        }
        let began_ms = outage.waits.began_ms.unwrap_or_else(|| self.host.now_ms());
        let loss = Duration::from_millis(began_ms.saturating_sub(report.time_ms));
        if report.is_lossy() && self.max_loss.is_some_and(|max| loss > max) {
            return Err(BlockedCause::MaxLoss.because(format!(
                "the furthest copy is {}, which ends at {} UTC, but the outage was first seen at {} UTC: that is more \
                 than --max-loss. Bring back an adapter or a disk, or accept the loss with `{TOOL} recover`",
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
        outage: &mut OutageState,
        survey: &RecoverySurvey,
        plan: &RecoveryPlan,
        cluster_id: &str,
        holder: Option<JournalIdentity>,
    ) -> Result<RoundOutcome, RecoveryBlocked> {
        // Check first, because writing takes long.
        self.fence(&plan.lost, survey.missing()).await?;
        let report = self.check_loss(outage, survey, plan)?;
        outage.waits.has_begun = true;
        let old = plan.old.identity;
        let name = &self.name;
        let VerifiedSource {
            content, chosen, ..
        } = outage.sources.read.as_mut().context("no source was read")?;
        // An adapter that lacks space deletes its old store if the new journal claims to hold all
        // of it. So claim only what is verified, and nothing if a store may have another branch.
        let is_adapter = |location: &CopyLocation| matches!(location, CopyLocation::Adapter { .. });
        let position = if report.is_forked || report.uncompared.iter().any(is_adapter) {
            Position::NONE
        } else {
            chosen.verified
        };
        content.source = Some(transfer::SourcePosition {
            journal: old,
            position,
        });
        assert!(
            chosen.verified <= chosen.source.end,
            "more is verified than the source holds"
        );
        // The holders of every branch follow the new journal.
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
        self.host.on_event(RecoveryEvent::Step(&format!(
            "writing {} to the new journal",
            plural(content.state().index().live(), "key")
        )));
        let cluster = self
            .cluster
            .within(cluster_id, &survey.nodes.survivors(cluster_id))?;
        let destination =
            DestinationJournal::new(cluster, name.clone(), JournalFillingKind::Replacement);
        let filling = destination
            .write(content, self.host.now_ms(), &mut |_, _| ())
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
            let report = RecoveryReport {
                new,
                ..self.check_loss(outage, &now, plan)?
            };
            Ok::<_, RecoveryBlocked>(Some((superseded(&now, plan, cluster_id), report)))
        };
        let (superseded, report) = match prepared.await {
            Ok(Some(prepared)) => prepared,
            other => {
                // A filling that cannot be deleted does no harm, because it stays invisible.
                let _ = filling.abandon().await;
                return other.map(|_| RoundOutcome::Again);
            }
        };
        self.host.on_event(RecoveryEvent::Report(&report));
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
        if !outage.mode.awaits_adapters() {
            return Ok(RoundOutcome::Done(RecoveryOutcome::Recovered(Box::new(
                report,
            ))));
        }
        outage.forget_reads();
        outage.published = Some(Box::new(report));
        Ok(RoundOutcome::Acted)
    }
}

/// The lost cluster, and those that it had superseded in turn, as far as retired directories name
/// them. Their members become spares, and so do the empty nodes that answer, because no node
/// remembers the spares if all disks were lost.
fn superseded(survey: &RecoverySurvey, plan: &RecoveryPlan, own: &str) -> Option<Superseded> {
    let old = &plan.old;
    let earlier = survey
        .logs
        .iter()
        .map(|log| SurveyedJournal::of(&log.description))
        .filter(|log| old.continues(log));
    let earlier: BTreeSet<String> = earlier
        .map(|log| log.cluster_id)
        .filter(|id| *id != old.cluster_id)
        .collect();
    let clusters = std::iter::once(old.cluster_id.clone())
        .chain(earlier)
        .filter(|id| !id.is_empty() && id != own);
    let clusters: Vec<_> = clusters.take(SUPERSEDED_CLUSTERS_MAX).collect();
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
        nodes: nodes.into_values().take(SUPERSEDED_NODES_MAX).collect(),
        clusters,
    })
}
