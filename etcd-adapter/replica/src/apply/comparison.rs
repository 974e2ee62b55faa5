//! Compares this adapter's state with the status reports of other adapters: with old reports during
//! a replay, and with current reports afterwards.

use proto::{Position, Trouble};
use tokio::time::Instant;

use super::SharedApplyStatus;
use crate::divergence::agreement::{AgreementVerdict, HashAgreement};
use crate::divergence::history::{ReplayDispute, ReplayEvidenceTally, ReplayVoteHistory};
use crate::end::AdapterEndReason;
use crate::env::{DivergenceReplayCounter, HashesAtPositions};
use crate::view::ReadView;
use etcd_state::command::{EntryBody, JournaledStatusReport};
use etcd_state::mvcc::{ApplyResult, CommandAnswer, CommandReply, EntryOutcome, Member};

/// Maximum number of replays in a row that this adapter tries in order to end a disagreement about
/// the state. A disagreement that survives this many replays would survive further replays too.
const REPLAYS_MAX: u32 = 2;

/// This adapter's recent state hashes, and the results of comparing them with those of others.
pub struct StateHashComparison {
    view: ReadView,
    apply_status: SharedApplyStatus,
    agreement: HashAgreement,
    /// Compares the replayed state with the hashes that adapters reported earlier. Used until the
    /// adapter serves clients.
    history: ReplayVoteHistory,
    pub(super) replays: DivergenceReplayCounter,
    hashes: Option<HashesAtPositions>,
}

impl StateHashComparison {
    pub(super) fn new(
        view: ReadView,
        apply_status: SharedApplyStatus,
        replays: DivergenceReplayCounter,
    ) -> StateHashComparison {
        view.with_state(|state| StateHashComparison {
            view: view.clone(),
            apply_status,
            agreement: HashAgreement::new(state.applied(), state.hash()),
            history: ReplayVoteHistory::new(state.applied(), state.producers().keys().copied()),
            replays,
            hashes: None,
        })
    }

    /// The dispute, if the replayed state differs from the state that adapters reported when they
    /// first applied the same entries.
    pub fn dispute(&self) -> Option<ReplayDispute> {
        self.history.dispute()
    }

    pub fn evidence(&self) -> ReplayEvidenceTally {
        self.history.evidence()
    }

    /// The first replayed entry that belongs to another branch, because its producer never existed
    /// in this one.
    pub fn foreign_entry(&self) -> Option<Position> {
        self.history.foreign()
    }

    /// Sets the dispute with which the replay continues. The caller passes the dispute that an
    /// earlier process found, or `None` if an operator has accepted the replayed state.
    pub fn resume(&mut self, dispute: Option<ReplayDispute>) {
        self.history.resume(dispute);
        self.apply_status.lock().dispute = dispute;
    }

    /// Makes the replay note its state hashes in `hashes`, from the present position on.
    pub fn note_hashes(&mut self, hashes: HashesAtPositions) {
        self.view
            .with_state(|state| hashes.note(state.applied(), state.hash(), state.revision()));
        self.hashes = Some(hashes);
    }

    /// Compares the replayed state with the state hashes that adapters reported in the journal when
    /// they first applied these entries.
    pub(super) fn compare_with_history(&mut self, all: &[(EntryBody, ApplyResult)]) {
        for (body, applied) in all {
            self.agreement
                .record_hash(applied.position.next(), applied.hash);
            self.hashes.iter().for_each(|hashes| {
                hashes.note(applied.position.next(), applied.hash, applied.revision)
            });
            self.history.on_entry(applied.position, body.producer);
            applied
                .ended
                .iter()
                .for_each(|producer| self.history.remove_producer(*producer));
            if begins_producer(applied) {
                self.history.add_producer(applied.position);
            }
            if let (Some(status_report), EntryOutcome::Taken) =
                (applied.status_report, applied.outcome)
                && let Some(agrees) = self.agreement.agrees(status_report)
            {
                self.history
                    .on_report(body.producer, status_report.applied, agrees);
            }
        }
        self.apply_status.lock().dispute = self.history.dispute();
    }

    /// Records whether the replayed content is that of the checkpoint at this marker.
    pub(super) fn on_checkpoint(&mut self, marker: Position, agrees: bool) {
        self.history.on_checkpoint(marker, agrees);
    }

    /// Remembers this adapter's state hashes after each entry of a batch, and at the batch's end.
    pub(super) fn record_hashes(
        &mut self,
        all: &[(EntryBody, ApplyResult)],
        end: Position,
        hash: u128,
    ) {
        for (_, applied) in all {
            self.agreement
                .record_hash(applied.position.next(), applied.hash);
        }
        self.agreement.record_hash(end, hash);
        if all.iter().any(|(_, applied)| !applied.ended.is_empty()) {
            self.update_agreement_status();
        }
    }

    /// Compares another adapter's status report with this adapter's state hash at that position.
    pub(super) fn compare(
        &mut self,
        own: Option<Position>,
        reporter: Position,
        status_report: JournaledStatusReport,
    ) -> Result<(), AdapterEndReason> {
        // Compare only reports of other producers, and only once this process's `Hello` has set
        // `own`. Older reports are the job of `compare_with_history`.
        if own.is_none_or(|own| own == reporter) {
            return Ok(());
        }
        let verdict = self
            .agreement
            .compare(own, reporter, status_report, Instant::now());
        self.act_on(verdict, reporter, status_report.applied)
    }

    /// Takes the result of comparing two content hashes at a marker.
    pub(super) fn on_content(
        &mut self,
        own: Option<Position>,
        reporter: Position,
        marker: Position,
        agrees: bool,
    ) -> Result<(), AdapterEndReason> {
        let verdict = self
            .agreement
            .compare_content(own, reporter, agrees, Instant::now());
        self.act_on(verdict, reporter, marker)
    }

    /// Acts on the verdict from comparing this adapter's state at `position` with the state of
    /// `reporter`.
    fn act_on(
        &mut self,
        verdict: AgreementVerdict,
        reporter: Position,
        position: Position,
    ) -> Result<(), AdapterEndReason> {
        self.apply_status.lock().compared += u64::from(verdict != AgreementVerdict::Unknown);
        let mut replay = false;
        if let AgreementVerdict::Disagrees { rebuild } = verdict {
            // After `REPLAYS_MAX` replays that did not end the disagreement, do not replay again.
            // The adapter then keeps running but reports that it is not ready, because an operator
            // must investigate.
            replay = rebuild && self.replays.begin(REPLAYS_MAX);
            let is_other = |member: &&Member| member.producer == Some(reporter);
            let member = self.view.with_state(|state| {
                let member = state.members().find(is_other)?;
                Some(member.name.clone())
            });
            tracing::error!(
                trouble = %Trouble::DISAGREES,
                member,
                %position,
                rebuild,
                replay,
                "two adapters disagree about the state"
            );
            let mut apply_status = self.apply_status.lock();
            apply_status.disagreed += 1;
            apply_status.disagrees = Some(position);
        }
        self.update_agreement_status();
        // Reset the count of replays only once all other adapters have been compared and agree. One
        // agreeing adapter is not enough: it may run the same release as this one, while the others
        // run a release that computes a different state. If its report reset the count after each
        // replay, this adapter would replay for ever.
        let producers = self.view.with_state(|state| state.producers().len());
        if self.agreement.is_unanimous() && self.agreement.compared_producers() + 1 >= producers {
            self.replays.reset();
        }
        if replay {
            Err(AdapterEndReason::Diverged { position })
        } else {
            Ok(())
        }
    }

    /// Updates the status from all comparisons. Producers that are gone no longer count.
    fn update_agreement_status(&mut self) {
        self.view.with_state(|state| {
            self.agreement
                .retain(|producer| state.producer(producer).is_some());
        });
        let mut apply_status = self.apply_status.lock();
        apply_status.doubtful = self.agreement.is_doubtful();
        if self.agreement.is_unanimous()
            && let Some(position) = apply_status.disagrees.take()
        {
            tracing::info!(%position, "all adapters agree about the state again");
        }
    }
}

/// Whether the entry is a `Hello` that was accepted.
pub(super) fn begins_producer(applied: &ApplyResult) -> bool {
    matches!(
        applied.replies[..],
        [CommandReply {
            result: Ok(CommandAnswer::Hello { .. }),
            ..
        }]
    )
}
