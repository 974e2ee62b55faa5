//! Apply's part in checkpoints (see [`crate::replica::checkpoint`]): what it does after a marker, and with the content
//! hashes that adapters report.
//!
//! A batch ends after a marker, so that the store then holds exactly the state of the marker's position. The content
//! hash is computed on another thread, because it visits every key. Nothing is forgotten meanwhile.

use journal_client::Description;
use proto::JournalId;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::replica::checkpoint::note::Note;
use etcd_state::mvcc::ContentHash;

/// The checkpoint whose marker is in this entry, if the entry took effect.
pub(super) fn marker(body: &EntryBody, applied: &Applied) -> Option<JournalId> {
    if applied.outcome != Outcome::Taken {
        return None;
    }
    body.commands.iter().find_map(|command| match Note::read(command)? {
        Note::Marker { checkpoint } => Some(checkpoint),
        Note::Content { .. } => None,
    })
}

impl Applier {
    /// Compares the replay with the checkpoints that are registered now, where it passes their positions.
    pub fn check_against(&mut self, journal: &Description) {
        let registered = journal.checkpoints.iter().filter_map(|checkpoint| checkpoint.registered);
        self.registered = registered.map(|checkpoint| (checkpoint.position, checkpoint.hash.0)).collect();
    }

    /// Called after a marker while the adapter catches up, before the batch is written, so that a difference is written
    /// with it. It may block for long, because no client is served yet.
    pub(super) fn compare_with_checkpoint(&mut self, marker: Position) {
        let Some(registered) = self.registered.get(&marker).filter(|_| self.subscribers.is_none()) else { return };
        let mut hash = self.view.with_state(ContentHash::new);
        while let Ok(false) = self.view.with_state(|state| hash.step(state.index(), STEP_KEYS)) {
            self.work.advance(STEP_KEYS);
        }
        let agrees = hash.finish() == *registered;
        tracing::info!(position = %marker, agrees, "the replay is compared with a checkpoint");
        self.history.on_checkpoint(marker, agrees);
    }

    /// Called after a marker, when everything up to it is written.
    pub(super) fn pass_marker(&mut self, checkpoint: JournalId, marker: Position) -> Result<(), Fatal> {
        let Some(subscribers) = &self.subscribers else { return Ok(()) };
        self.snapshots.serve(Some(checkpoint), &self.view)?;
        self.votes.lock().begin(marker);
        let mut hash = self.view.with_state(ContentHash::new);
        let (view, proposer, walk) = (self.view.clone(), subscribers.proposer.clone(), self.snapshots.walk());
        let stop = CancellationToken::new();
        // Cancels the hash of an earlier marker if it is still being computed, because that attempt was replaced.
        self.hashing = Some(stop.clone().drop_guard());
        self.drive.begin(move || {
            let _walk = walk;
            while !stop.is_cancelled() {
                match view.with_state(|state| hash.step(state.index(), STEP_KEYS)) {
                    Ok(false) => {}
                    Ok(true) => return proposer.submit(Note::Content { marker, hash: hash.finish() }.command()),
                    // The index has forgotten something in spite of `walk`. Then this adapter has nothing to report.
                    Err(_) => return,
                }
            }
        });
        Ok(())
    }

    /// Takes the content hashes that an entry reports, and compares them with this adapter's own.
    pub(super) fn compare_content_hashes(&mut self, body: &EntryBody) -> Result<(), Fatal> {
        for note in body.commands.iter().filter_map(Note::read) {
            let Note::Content { marker, hash } = note else { continue };
            let compared = self.votes.lock().on_report(marker, body.producer, hash, self.own);
            for (reporter, agrees) in compared {
                let verdict = self.agreement.compare_content(self.own, reporter, agrees, Instant::now());
                self.act_on(verdict, reporter, marker)?;
            }
        }
        Ok(())
    }
}
