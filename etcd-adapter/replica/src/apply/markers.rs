//! Apply's part in checkpoints (see [`crate::checkpoint`]): what apply does after a marker, and how
//! it compares the content hashes that adapters report.
//!
//! A marker is the entry that names a checkpoint, and the checkpoint holds the state after that
//! entry. So apply ends its write batch at a marker, which leaves exactly that state in the store.
//! The content hash is computed on another thread, because it visits every key. The index drops no
//! compacted versions meanwhile.

use journal_client::Description;
use proto::JournalId;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::checkpoint::note::Note;
use etcd_state::mvcc::ContentHash;

/// The checkpoint whose marker is in this entry, if the entry took effect.
pub(super) fn marker(body: &EntryBody, applied: &Applied) -> Option<JournalId> {
    if applied.outcome != Outcome::Taken {
        return None;
    }
    body.commands
        .iter()
        .find_map(|command| match Note::read(command)? {
            Note::Marker { checkpoint } => Some(checkpoint),
            Note::Content { .. } => None,
        })
}

impl Applier {
    /// Remembers the checkpoints that are registered now, so that the replayed state can be
    /// compared with each checkpoint at that checkpoint's position.
    pub fn check_against(&mut self, journal: &Description) {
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
    pub(super) fn compare_with_checkpoint(&mut self, marker: Position) {
        let Some(registered) = self
            .registered
            .get(&marker)
            .filter(|_| self.subscribers.is_none())
        else {
            return;
        };
        let mut hash = self.view.with_state(ContentHash::new);
        while let Ok(false) = self
            .view
            .with_state(|state| hash.step(state.index(), STEP_KEYS))
        {
            self.work.advance(STEP_KEYS);
        }
        let agrees = hash.finish() == *registered;
        tracing::info!(position = %marker, agrees, "the replay is compared with a checkpoint");
        self.history.on_checkpoint(marker, agrees);
    }

    /// Opens the snapshot for a checkpoint, if one is requested, and starts computing the content
    /// hash. Called when everything up to the checkpoint's marker is written.
    pub(super) fn pass_marker(
        &mut self,
        checkpoint: JournalId,
        marker: Position,
    ) -> Result<(), End> {
        let Some(subscribers) = &self.subscribers else {
            return Ok(());
        };
        self.snapshots.serve(Some(checkpoint), &self.view)?;
        self.votes.lock().begin(marker);
        let mut hash = self.view.with_state(ContentHash::new);
        let view = self.view.clone();
        let proposer = subscribers.proposer.clone();
        let walk = self.snapshots.walk();
        let stop = CancellationToken::new();
        // Replacing the guard cancels the hash computation for an earlier marker, if it is still
        // running. That hash is no longer needed, because this checkpoint replaces the earlier one.
        self.hashing = Some(stop.clone().drop_guard());
        self.drive.begin(move || {
            let _walk = walk;
            while !stop.is_cancelled() {
                match view.with_state(|state| hash.step(state.index(), STEP_KEYS)) {
                    Ok(false) => {}
                    Ok(true) => {
                        return proposer.submit(
                            Note::Content {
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
        Ok(())
    }

    /// Takes the content hashes that an entry reports, and compares them with this adapter's own.
    pub(super) fn compare_content_hashes(&mut self, body: &EntryBody) -> Result<(), End> {
        for note in body.commands.iter().filter_map(Note::read) {
            let Note::Content { marker, hash } = note else {
                continue;
            };
            let compared = self
                .votes
                .lock()
                .on_report(marker, body.producer, hash, self.own);
            for (reporter, agrees) in compared {
                let verdict =
                    self.agreement
                        .compare_content(self.own, reporter, agrees, Instant::now());
                self.act_on(verdict, reporter, marker)?;
            }
        }
        Ok(())
    }
}
