//! Apply's part in checkpoints (see [`crate::checkpoint`]): what apply does after a marker, and how
//! it compares the content hashes that adapters report.
//!
//! A marker is the entry that names a checkpoint, and the checkpoint holds the state after that
//! entry. So apply ends its write batch at a marker, which leaves exactly that state in the store.
//! The content hash is computed on another thread, because it visits every key. The index drops no
//! compacted versions meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;

use journal_client::JournalDescription;
use parking_lot::Mutex;
use proto::{JournalId, Position};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::STEP_KEYS;
use super::comparison::StateHashComparison;
use crate::checkpoint::note::CheckpointNoteCommand;
use crate::checkpoint::votes::ContentHashVotes;
use crate::end::AdapterEndReason;
use crate::env::BlockingMode;
use crate::process::liveness::ApplyWorkTracker;
use crate::proposal::Proposer;
use crate::snapshot::IndexHold;
use crate::view::ReadView;
use etcd_state::command::EntryBody;
use etcd_state::mvcc::{ApplyResult, ContentHasher, EntryOutcome};

/// The checkpoint whose marker is in this entry, if the entry took effect.
pub(super) fn marker(body: &EntryBody, applied: &ApplyResult) -> Option<JournalId> {
    if applied.outcome != EntryOutcome::Taken {
        return None;
    }
    body.commands
        .iter()
        .find_map(|command| match CheckpointNoteCommand::read(command)? {
            CheckpointNoteCommand::Marker { checkpoint } => Some(checkpoint),
            CheckpointNoteCommand::Content { .. } => None,
        })
}

/// The content hashes at the markers of checkpoints.
pub struct MarkerHashes {
    view: ReadView,
    blocking_mode: BlockingMode,
    /// The content hashes that adapters report after the markers of checkpoints.
    pub votes: Arc<Mutex<ContentHashVotes>>,
    /// The running computation of this adapter's own content hash. Dropping the guard cancels the
    /// computation.
    hashing: Option<DropGuard>,
    /// Content hashes of the checkpoints that were registered at the start, by the positions of
    /// their markers.
    registered: BTreeMap<Position, u128>,
}

impl MarkerHashes {
    pub(super) fn new(view: ReadView, blocking_mode: BlockingMode) -> MarkerHashes {
        MarkerHashes {
            view,
            blocking_mode,
            votes: Arc::default(),
            hashing: None,
            registered: BTreeMap::new(),
        }
    }

    /// Remembers the checkpoints that are registered now, so that the replayed state can be
    /// compared with each checkpoint at that checkpoint's position.
    pub fn check_against(&mut self, journal: &JournalDescription) {
        let registered = journal
            .checkpoints
            .iter()
            .filter_map(|checkpoint| checkpoint.registered);
        self.registered = registered
            .map(|checkpoint| (checkpoint.position, checkpoint.hash.0))
            .collect();
    }

    /// Compares the replayed content with the checkpoint that is registered at this marker, if
    /// there is one. Called before the batch is written, so that a mismatch is stored as a dispute
    /// in the same batch. Hashing the content blocks this thread for long. That delays no client,
    /// because the comparison is skipped once the adapter serves clients (has subscribers).
    pub(super) fn agrees_with_checkpoint(
        &self,
        marker: Position,
        work: &ApplyWorkTracker,
    ) -> Option<bool> {
        let registered = self.registered.get(&marker)?;
        let mut hash = self.view.with_state(ContentHasher::new);
        while let Ok(false) = self
            .view
            .with_state(|state| hash.step(state.index(), STEP_KEYS))
        {
            work.advance(STEP_KEYS);
        }
        let agrees = hash.finish() == *registered;
        tracing::info!(position = %marker, agrees, "the replay is compared with a checkpoint");
        Some(agrees)
    }

    /// Computes the content hash in the background, and then proposes it. Called when everything up
    /// to the checkpoint's marker is written.
    pub(super) fn report_content_hash(
        &mut self,
        marker: Position,
        walk: IndexHold,
        proposer: Proposer,
    ) {
        debug_assert_eq!(
            self.view.applied(),
            marker.next(),
            "a marker ends its batch"
        );
        self.votes.lock().begin(marker);
        let mut hash = self.view.with_state(ContentHasher::new);
        let view = self.view.clone();
        let stop = CancellationToken::new();
        // Replacing the guard cancels the hash computation for an earlier marker, if it is still
        // running. That hash is no longer needed, because this checkpoint replaces the earlier one.
        self.hashing = Some(stop.clone().drop_guard());
        self.blocking_mode.begin(move || {
            let _walk = walk;
            while !stop.is_cancelled() {
                match view.with_state(|state| hash.step(state.index(), STEP_KEYS)) {
                    Ok(false) => {}
                    Ok(true) => {
                        return proposer.submit(
                            CheckpointNoteCommand::Content {
                                marker,
                                hash: hash.finish(),
                            }
                            .command(),
                        );
                    }
                    // The index has dropped versions that the hash needs, although holding `walk`
                    // should prevent that. The hash cannot be completed, so report none.
                    Err(_) => return,
                }
            }
        });
    }

    /// Lets the reports of the producers that a `Hello` has ended count for the new producer.
    pub(super) fn on_hello(&self, hello: &ApplyResult) {
        let mut votes = self.votes.lock();
        for replaced in &hello.ended {
            votes.replace_producer(*replaced, hello.position);
        }
    }

    /// Takes the content hashes that an entry reports, and compares them with this adapter's own.
    pub(super) fn compare_content_hashes(
        &self,
        body: &EntryBody,
        own: Option<Position>,
        comparison: &mut StateHashComparison,
    ) -> Result<(), AdapterEndReason> {
        for note in body.commands.iter().filter_map(CheckpointNoteCommand::read) {
            let CheckpointNoteCommand::Content { marker, hash } = note else {
                continue;
            };
            let compared = self
                .votes
                .lock()
                .on_report(marker, body.producer, hash, own);
            for (reporter, agrees) in compared {
                comparison.on_content(own, reporter, marker, agrees)?;
            }
        }
        Ok(())
    }
}
