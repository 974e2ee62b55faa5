//! The task that makes checkpoints: it checks whether one is due, writes it, waits for its
//! confirmation, and registers it.
//!
//! Only an unreadable store stops the adapter. After any other error the task gives up the attempt,
//! and tries again later.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use journal_client::{
    Error, Journal, JournalDescription, RefusalReason, RegisteredCheckpoint, assert_promise,
};
use journal_service::log::RetryLog;
use parking_lot::Mutex;
use proto::{JournalId, Position};
use tokio::time::{Instant, sleep, timeout};

use super::due::{CheckpointSchedule, SinceCheckpoint};
use super::note::CheckpointNoteCommand;
use super::upload::{CheckpointUpload, SnapshotPieceEncoder};
use super::votes::{CheckpointHashVerdict, ContentHashVotes};
use super::{CheckpointCounters, CheckpointGiveUpReason};
use crate::env::{BlockingMode, RandomSource, WallClock};
use crate::proposal::Proposer;
use crate::snapshot::{SnapshotClosed, SnapshotRegistry};
use crate::store::StoreError;
use crate::view::{ReadError, ReadView};
use etcd_state::checkpoint::CheckpointManifest;
use etcd_state::mvcc::MvccState;

/// Time within which the adapters must report their content hashes. It is longer than the silence
/// after which an adapter is declared gone, so that a dead adapter no longer counts as live when
/// the time is up. It is shorter than the time after which another adapter replaces an unfinished
/// checkpoint.
const REPORTS_MAX: Duration = Duration::from_secs(45);
const REPORTS_EVERY: Duration = Duration::from_millis(100);
/// How long to keep retrying a registration that gets no answer.
const REGISTER_MAX: Duration = Duration::from_secs(50);
/// Pause between two attempts to register.
const REGISTER_EVERY: Duration = Duration::from_secs(1);
/// Time limit for reading the manifest of the newest checkpoint. The next check tries again.
const MANIFEST_MAX: Duration = Duration::from_secs(10);
/// Extra bytes in [`bytes_max`]. They cover the records of members and producers, and the writes
/// that are applied between the estimate and the checkpoint's marker.
const MARGIN_BYTES: u64 = 16 << 20;

/// The most bytes that a checkpoint of this state can have. The estimate starts from the state's
/// logical size, because a row takes fewer bytes in a checkpoint than it adds to that size. Users,
/// roles and logins are added separately, because the logical size leaves them out. Another 1/64 is
/// added, because compression can enlarge data, though by less than 1 %.
pub fn bytes_max(state: &MvccState) -> u64 {
    let bytes = plain_bytes(state);
    bytes + bytes / 64 + MARGIN_BYTES
}

/// The size of a checkpoint of this state before compression, or slightly more.
fn plain_bytes(state: &MvccState) -> u64 {
    state.logical_bytes() + state.auth().record_bytes()
}

/// Everything that the task works with.
pub struct CheckpointTask {
    pub journal: Arc<dyn Journal>,
    pub view: ReadView,
    pub snapshots: SnapshotRegistry,
    pub proposer: Proposer,
    /// The content hashes that apply has received.
    pub votes: Arc<Mutex<ContentHashVotes>>,
    pub progress: Arc<Mutex<CheckpointCounters>>,
    /// Whether the store has enough free disk space. A checkpoint needs extra space, because its
    /// snapshot keeps the store from dropping old rows.
    pub has_space: Box<dyn Fn() -> bool + Send + Sync>,
    /// Returns false if another adapter is known to have a different state.
    pub agrees: Box<dyn Fn() -> bool + Send + Sync>,
    pub blocking_mode: BlockingMode,
    pub random: RandomSource,
    pub wall_clock: WallClock,
    /// Length of the longest entry that the journal takes.
    pub piece_bytes_max: usize,
    /// Mean time between two checks whether a checkpoint is due.
    pub every: Duration,
}

impl CheckpointTask {
    /// Makes checkpoints for as long as the adapter runs.
    pub async fn run(self, mut schedule: CheckpointSchedule) {
        let mut retries = RetryLog::default();
        loop {
            // Adapters check at random times, so that two rarely begin at once.
            let below = u64::try_from(self.every.as_millis()).unwrap_or(u64::MAX);
            sleep(self.every / 2 + Duration::from_millis(self.random.below(below))).await;
            let id = match self.begin(&mut schedule).await {
                Ok(id) => id,
                Err(error) => {
                    retries.failed(format_args!("no checkpoint can be begun: {error}"));
                    continue;
                }
            };
            retries.succeeded();
            let Some(id) = id else { continue };
            let began = Instant::now();
            let result = self.write_and_register(id).await;
            let mut progress = self.progress.lock();
            progress.written_bytes = 0;
            let Err(why) = result else {
                progress.registered += 1;
                schedule.succeeded();
                continue;
            };
            progress.given_up += 1;
            schedule.failed(id, began.elapsed(), Instant::now());
            tracing::info!(%id, "checkpoint given up, another one follows: {why}");
            if let CheckpointGiveUpReason::Snapshot(SnapshotClosed::Store(error)) = why {
                // Mark the store as broken. This ends the process, as every error of the store
                // does.
                let _ = self.view.record_failure::<()>(Err(ReadError::Store(error)));
            }
        }
    }

    /// Begins a checkpoint if one is due and no other adapter is writing one. Returns its id.
    async fn begin(&self, schedule: &mut CheckpointSchedule) -> Result<Option<JournalId>, Error> {
        let description = self.journal.describe().await?;
        let mut since = SinceCheckpoint::of(&description, self.wall_clock.now_ms());
        let is_full = self.proposer.is_out_of_space();
        if is_full {
            since.next_bytes = timeout(MANIFEST_MAX, self.next_bytes(&description))
                .await
                .ok()
                .flatten();
        }
        if !schedule.is_due(&since, is_full, Instant::now()) {
            return Ok(None);
        }
        let unfinished = description
            .checkpoints
            .iter()
            .find(|it| it.registered.is_none());
        // A checkpoint with a `bytes_max` of 0 has no writer, so it may be replaced at once.
        if let Some(id) = unfinished.filter(|it| it.bytes_max > 0).map(|it| it.id) {
            let tail = self
                .journal
                .read_checkpoint(id)
                .check_tail()
                .await
                .ok()
                .map(|it| it.tail);
            if !schedule.is_abandoned(id, tail, Instant::now()) {
                return Ok(None);
            }
        }
        let is_fit = self.proposer.producer().is_some() && (self.has_space)() && (self.agrees)();
        let state_bytes = self.view.with_state(plain_bytes);
        let is_ready =
            schedule.is_ready(Instant::now()) || (is_full && schedule.has_shrunk(state_bytes));
        if !is_ready || !is_fit || self.progress.lock().is_held {
            return Ok(None);
        }
        schedule.begins(state_bytes);
        match self
            .journal
            .begin_checkpoint(unfinished.map(|it| it.id), self.view.with_state(bytes_max))
            .await
        {
            // Another adapter was faster.
            Err(Error::Refused(refusal)) if refusal.reason == RefusalReason::ChangeUnderWay => {
                Ok(None)
            }
            begun => begun.map(Some),
        }
    }

    /// Estimates the size of a checkpoint of the present state, assuming that it compresses as well
    /// as the newest checkpoint did. Without a checkpoint, it assumes no compression. `None` if the
    /// manifest cannot be read.
    async fn next_bytes(&self, journal: &JournalDescription) -> Option<u64> {
        let Some((id, newest)) = journal
            .checkpoints
            .iter()
            .rev()
            .find_map(|it| Some((it.id, it.registered?)))
        else {
            return Some(self.view.with_state(plain_bytes));
        };
        let mut runs = self
            .journal
            .read_checkpoint(id)
            .tail(Position(newest.end.0.checked_sub(1)?))
            .await
            .ok()?;
        let last_piece = loop {
            if let Some(piece) = runs.next().await?.ok()?.entries.into_iter().next() {
                break piece;
            }
        };
        let manifest = CheckpointManifest::decode(&last_piece.payload).ok()??;
        let ratio = newest.bytes as f64 / manifest.bytes.max(1) as f64;
        Some((self.view.with_state(plain_bytes) as f64 * ratio) as u64)
    }

    /// Writes and registers the checkpoint that this adapter has begun.
    async fn write_and_register(&self, id: JournalId) -> Result<(), CheckpointGiveUpReason> {
        let began = Instant::now();
        let opening = self.snapshots.open_after_marker(id);
        let marker = CheckpointNoteCommand::Marker { checkpoint: id }.command();
        self.proposer
            .propose_here(marker)
            .await
            .map_err(CheckpointGiveUpReason::Marker)?;
        let snapshot = opening.await?;
        let piece_bytes_max = self.piece_bytes_max;
        let source = self
            .blocking_mode
            .run(move || SnapshotPieceEncoder::open(snapshot, piece_bytes_max));
        let source = source.await.ok_or(SnapshotClosed::Stopped)??;
        let position = source.manifest.position;
        tracing::info!(%id, %position, rows = source.rows(), "checkpoint begun");
        let mut upload = CheckpointUpload::new(
            self.journal.checkpoint(id),
            self.blocking_mode,
            self.progress.clone(),
        );
        // Upload the pieces while waiting for the adapters' content hashes. An error in either ends
        // both, so the upload stops as soon as two adapters differ.
        let written = upload.write(source);
        let (verdict, hash) = tokio::try_join!(self.wait_until_confirmed(position), written)?;
        match verdict {
            CheckpointHashVerdict::Confirmed(expected) | CheckpointHashVerdict::Alone(expected)
                if hash != expected =>
            {
                let why = format!(
                    "the rows up to position {position} do not have the expected content hash"
                );
                return Err(SnapshotClosed::Store(StoreError::Damaged(why)).into());
            }
            CheckpointHashVerdict::Alone(_) => upload.read_back(hash).await?,
            _ => {}
        }
        // Check again, because a differing hash may have been reported after the majority confirmed
        // the content.
        if self.verdict(position) == CheckpointHashVerdict::Disputed {
            return Err(CheckpointGiveUpReason::Disputed);
        }
        // Also require equal state hashes, because content hashes do not cover leases, users and
        // members. If adapters differ in those, this adapter may be the wrong one. An adapter that
        // then rebuilds its store would load the wrong state from this checkpoint.
        if !(self.agrees)() {
            return Err(CheckpointGiveUpReason::Disagrees);
        }
        // The journal will be trimmed up to this checkpoint, which is then the only copy of writes.
        assert_promise!(
            verdict == CheckpointHashVerdict::Confirmed(hash)
                || verdict == CheckpointHashVerdict::Alone(hash),
            "the checkpoint at {position} is not confirmed: {verdict:?}"
        );
        let CheckpointUpload {
            bytes, end, rested, ..
        } = upload;
        let hash = journal_client::CheckpointContentHash(hash);
        self.register(
            id,
            RegisteredCheckpoint {
                position,
                end,
                bytes,
                hash,
                registered_ms: 0,
                tail_bytes: 0,
            },
        )
        .await?;
        let seconds = began.elapsed().as_secs_f64();
        let rest = rested.as_secs_f64();
        let mb_per_second = bytes as f64 / 1e6 / seconds.max(0.001);
        tracing::info!(%id, %position, bytes, seconds, rest, mb_per_second, "checkpoint registered");
        Ok(())
    }

    fn verdict(&self, marker: Position) -> CheckpointHashVerdict {
        let Some(own) = self.proposer.producer() else {
            return CheckpointHashVerdict::Open;
        };
        let live: Vec<Position> = self
            .view
            .with_state(|state| state.producers().keys().copied().collect());
        self.votes.lock().verdict(marker, own, &live)
    }

    /// Waits until the adapters have confirmed the content, or until this adapter turns out to be
    /// the only live one.
    async fn wait_until_confirmed(
        &self,
        marker: Position,
    ) -> Result<CheckpointHashVerdict, CheckpointGiveUpReason> {
        let began = Instant::now();
        loop {
            match self.verdict(marker) {
                CheckpointHashVerdict::Open if began.elapsed() > REPORTS_MAX => {
                    return Err(CheckpointGiveUpReason::Unconfirmed);
                }
                CheckpointHashVerdict::Open => sleep(REPORTS_EVERY).await,
                CheckpointHashVerdict::Disputed => return Err(CheckpointGiveUpReason::Disputed),
                confirmed => return Ok(confirmed),
            }
        }
    }

    /// Registers the checkpoint. A call without an answer is repeated, which is safe because
    /// registering is idempotent.
    async fn register(&self, id: JournalId, checkpoint: RegisteredCheckpoint) -> Result<(), Error> {
        let began = Instant::now();
        loop {
            let Err(error) = self.journal.finish_checkpoint(id, checkpoint).await else {
                return Ok(());
            };
            if !error.is_transient() || began.elapsed() > REGISTER_MAX {
                return Err(error);
            }
            tracing::debug!(%id, "registering the checkpoint again: {error}");
            sleep(REGISTER_EVERY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use etcd_state::mvcc::{AuthState, ImportedStateMetadata, MetaKey, Role, StateRestorer, User};

    use super::*;

    /// `bytes_max` must cover users and roles, because the nodes refuse pieces beyond that size. No
    /// checkpoint could be finished then, so the journal would never be trimmed, and would fill the
    /// nodes' disks.
    #[test]
    fn a_checkpoint_may_be_as_long_as_its_users_and_roles() {
        let users: [(String, User); 0] = [];
        let auth = AuthState::new(
            false,
            1,
            users,
            [("r".repeat(2 * MARGIN_BYTES as usize), Role::new(Vec::new()))],
        );
        let imported = ImportedStateMetadata {
            revision: 1,
            compact_revision: -1,
            leases: Vec::new(),
            alarms: Vec::new(),
            auth,
        };
        let state = StateRestorer::import(imported).finish().unwrap();
        let record = state.record(MetaKey::Auth).unwrap();
        assert!(bytes_max(&state) > record.len() as u64);
    }
}
