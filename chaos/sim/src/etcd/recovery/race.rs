//! The story `mixed`: the quorum is lost, and the operator restores although the archiver recovers
//! by itself.
//!
//! A restore and a recovery *race* if both are between reading their source and publishing at the
//! same time. That takes less than a second, so the operator aims at it. The output counts the
//! races, and who published.

use std::time::Duration;

use anyhow::{Context, ensure};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::faults::Fault;
use super::sources::Source;
use super::{HOLD, Recovery, Wait};

/// The operator's wait for the recovery, which may also be blocked.
const PATIENCE: Wait = Wait {
    within: HOLD.saturating_mul(6),
    every: Duration::from_millis(10),
};

/// The moment at which a restore began to read its source.
#[derive(Clone, Copy)]
pub struct Start {
    now_ms: u64,
    fills_ended: u32,
    fills_published: u32,
}

impl Recovery {
    pub(super) async fn races(&mut self) -> anyhow::Result<()> {
        for _ in 0..if self.rng.random_bool(0.3) { 2 } else { 1 } {
            self.work_and_save_snapshot().await;
            if self.rng.random_bool(0.4) {
                // Old machines and volumes stay away, because they would serve on beside a restore.
                self.random_fault(|fault| !matches!(fault, Fault::Twins | Fault::VolumesReturn))
                    .await;
            }
            let fault = if self.rng.random_bool(0.8) {
                Fault::LoseMajority
            } else {
                Fault::LoseAllDisks
            };
            self.inject(fault).await;
            self.reconnect();
            self.restart_all();
            if self.rng.random_bool(0.3) {
                self.hit_adapters().await;
            }
            // The operator may set the survivors' data aside, at any step of the recovery that
            // retires them.
            if self.rng.random_bool(0.3) {
                self.pause(Duration::ZERO, HOLD * 2).await;
                self.start_new_nodes().await?;
            }
            let adapter = self
                .running_adapters()
                .pop()
                .filter(|_| self.rng.random_bool(0.5))
                .map(Source::Adapter);
            self.await_recovery().await;
            if !self.has_majority().await {
                self.start_new_nodes().await?;
            }
            if self.rng.random_bool(0.8) {
                self.restore_somehow(adapter).await;
            } else {
                self.recover_somehow().await;
            }
            self.wait_or_hurry().await;
        }
        Ok(())
    }

    /// Returns a short time after the nodes have formed a new cluster, in most cases only if the
    /// archiver has read its source.
    async fn await_recovery(&mut self) {
        let is_first = self.rng.random_bool(0.3);
        let fills = &self.surroundings.fills;
        let is_due = async || {
            ensure!(
                (fills.is_under_way() || is_first)
                    && self.world.leader(0).is_some()
                    && self.has_majority().await
            );
            Ok(())
        };
        let _ = PATIENCE.until("the recovery reads", is_due).await;
        let longest = *[400, 1000, 1500].choose(&mut self.rng).expect("not empty");
        self.pause(Duration::ZERO, Duration::from_millis(longest))
            .await;
    }

    pub(super) fn start_of_restore(&self) -> Start {
        let fills = &self.surroundings.fills;
        Start {
            now_ms: self.world.trace.wall_clock_ms(),
            fills_ended: fills.ended(),
            fills_published: fills.published.get(),
        }
    }

    /// Counts a race if a recovery was under way during the restore that has just ended.
    pub(super) async fn count_race(&self, start: Start) {
        let fills = &self.surroundings.fills;
        if fills.begun.get() == start.fills_ended {
            return;
        }
        let has_ended = async || (!fills.is_under_way()).then_some(()).context("it goes on");
        let _ = PATIENCE
            .until("the recovery ends its attempt", has_ended)
            .await;
        let generation = self
            .look_at_journal()
            .await
            .map_or(0, |journal| journal.generation);
        let is_restored = generation >= start.now_ms && self.ledger.is_restored(generation);
        let outcome = match (is_restored, fills.published.get() > start.fills_published) {
            (true, false) => "race-restore-published",
            (false, true) => "race-recovery-published",
            (true, true) => "race-both-published",
            (false, false) => "race-neither-published",
        };
        self.world
            .trace
            .counted("race", "a restore and a recovery were under way at once");
        self.world
            .trace
            .counted(outcome, format_args!("generation {generation}"));
    }
}
