//! The in-memory state that a recovery keeps between its rounds during one outage, such as its
//! timers and the sources that it has read. If that state is lost, the next recovery process only
//! has to wait and read again.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};

use etcd_state::kind::ObjectKind;
use journal_client::JournalIdentity;
use proto::Position;
use tokio::time::Instant;

use super::ask::SeenInEarlierSurveys;
use super::plan::{RecoveryInvocationMode, RecoveryPlan, RecoverySource, RecoveryStep};
use super::report::{ChosenSource, RecoveryReport};
use super::survey::{CopyLocation, RecoverySurvey};
use crate::blocked::{BlockedCause, RecoveryBlocked};
use crate::transfer::ClusterContent;

#[derive(Default)]
pub(super) struct OutageState {
    pub mode: RecoveryInvocationMode,
    pub seen: SeenInEarlierSurveys,
    pub waits: OutageWaits,
    pub sources: OutageSources,
    pub shown: ShownMessages,
    /// Whether this instance has changed anything.
    pub has_acted: bool,
    /// The report, once this instance has published the new journal.
    pub published: Option<Box<RecoveryReport>>,
    /// See [`SplitKinds::moved`](super::SplitKinds::moved).
    pub moved: BTreeSet<ObjectKind>,
}

/// The times that decide how long a recovery waits.
#[derive(Default)]
pub(super) struct OutageWaits {
    /// When a node or an adapter first answered although the journal did not work. Silence does not
    /// count, because the cluster may have gone on behind a partition.
    pub began_ms: Option<u64>,
    /// The old journal, and since when the first two conditions hold for it.
    pub evidence: Option<(JournalIdentity, Instant)>,
    /// Whether the fence has held. From then on the wait is not repeated, because the recovery
    /// itself restarts nodes.
    pub has_begun: bool,
    /// When each adapter last answered, by name and by address.
    pub heard: BTreeMap<String, Instant>,
    /// The progress of another instance's filling, and when it last changed.
    pub filling: Option<((u64, u64), Instant)>,
}

/// The results of reading sources.
#[derive(Default)]
pub(super) struct OutageSources {
    pub read: Option<VerifiedSource>,
    pub failed_reads: BTreeMap<CopyLocation, u32>,
    /// The sources that were found unusable, each with the reason.
    pub skipped: BTreeMap<CopyLocation, String>,
}

/// A source that was read and verified.
pub(super) struct VerifiedSource {
    pub old: JournalIdentity,
    /// The survey by which it was chosen.
    pub survey: RecoverySurvey,
    pub chosen: ChosenSource,
    pub content: ClusterContent,
    pub _guard: Box<dyn Any>,
}

/// What the operator has seen.
#[derive(Default)]
pub(super) struct ShownMessages {
    /// Whether the operator has seen the copies and the plan.
    pub has_plan: bool,
    /// The copies in the last survey.
    pub listing: Vec<String>,
    /// The text of the last event, which is not repeated.
    pub told: String,
}

impl OutageState {
    pub fn new(mode: RecoveryInvocationMode) -> OutageState {
        OutageState {
            mode,
            ..OutageState::default()
        }
    }

    /// Whether the sources were read, and none will do without a person.
    pub fn is_exhausted(&self, blocked: &RecoveryBlocked) -> bool {
        // Until an adapter follows the new journal, it still reports the fork that has just ended.
        if self.published.is_some() {
            return false;
        }
        matches!(blocked.cause, BlockedCause::MaxLoss | BlockedCause::Forked)
            || blocked.cause == BlockedCause::NoSource && !self.sources.skipped.is_empty()
    }

    pub fn forget_reads(&mut self) {
        self.sources = OutageSources::default();
        self.seen.forget_forks();
    }
}

impl OutageSources {
    /// The number of failed reads. It is bounded, because a source is skipped after a few.
    pub fn failures(&self) -> usize {
        self.failed_reads.values().map(|it| *it as usize).sum()
    }

    /// The source that was read, if it has all that the plan's source has.
    pub fn read_for(
        &self,
        survey: &RecoverySurvey,
        plan: &RecoveryPlan,
    ) -> Option<&VerifiedSource> {
        let read = self.read.as_ref().filter(|it| {
            it.old == plan.old.identity && it.survey.apart.keys().eq(survey.apart.keys())
        })?;
        let ChosenSource {
            source, verified, ..
        } = &read.chosen;
        // A log with a later term may have other entries after the verified ones.
        let covers = |best: &RecoverySource| {
            best.end <= *verified || best.end <= source.end && best.term <= source.term
        };
        let mut hashed = survey.witnesses(read.old).filter(|(_, it)| it.hash != 0);
        let is_best = plan.source.as_ref().is_none_or(covers)
            && hashed.all(|(_, it)| Position(it.applied) <= *verified);
        // A journal that is not closed yet grows, and is read again afterwards.
        (is_best || plan.step == RecoveryStep::Close).then_some(read)
    }

    pub fn report(&self, survey: &RecoverySurvey, plan: &RecoveryPlan) -> Option<RecoveryReport> {
        let VerifiedSource {
            old,
            survey: before,
            chosen,
            ..
        } = self.read_for(survey, plan)?;
        let now = if plan.step == RecoveryStep::Close {
            before
        } else {
            survey
        };
        Some(RecoveryReport::new(
            *old,
            chosen,
            [before, now],
            &self.skipped,
        ))
    }
}
