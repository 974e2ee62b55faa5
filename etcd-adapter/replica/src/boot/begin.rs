//! Chooses the state that an adapter starts from. It takes the first of these sources that is
//! usable:
//!
//! 1. the local store, if it belongs to this journal and the journal still has the entries that
//!    come next;
//! 2. else the newest checkpoint that can be loaded;
//! 3. else an empty store, if the journal still has its first entry.
//!
//! A store of this journal that is behind or damaged is deleted only when it can be replaced: a
//! checkpoint was read completely, or the journal still has its first entry. A store that is ahead
//! of the journal, differs from it or belongs to another journal is never deleted, because it may
//! be the last copy of acknowledged writes. The start then fails with [`CannotContinue`]. If the
//! journal replaces the store's journal, the store is set aside (`follow.rs`).
//!
//! The list of checkpoints comes from any node and may be old. Also, while a checkpoint is being
//! loaded, newer checkpoints may be registered. The older checkpoint may then be deleted, and the
//! entries after it trimmed. So if a checkpoint or the entries after it are gone, the list is
//! fetched again, a limited number of times.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use etcd_state::mvcc::MvccState;
use futures::StreamExt;
use journal_client::{
    CheckedTail, Error, JournalDescription, JournalIdentity, ReadJournal, RegisteredCheckpoint,
    TailError,
};
use proto::{JournalId, Lineage, Position, Trouble};
use tokio::time::sleep;

use super::find::{is_unused, is_whole, recover_advice};
use super::load::{self, CheckpointLoadError, JournalMismatch};
use super::{RELEASE_RETRY, RELEASE_TRIES, cluster_id, journal_key};
use crate::boot::progress::{BootProgress, BootStep, CheckpointLoadProgress};
use crate::end::{AdapterEndReason, CannotContinue};
use crate::env::{BlockingMode, DataDirectory, OpenStore};
use crate::process::store_space::StoreSpace;
use crate::record::{JournalForked, LocalJournalRecord};
use crate::store::{Store, StoreError, StoreJournalPosition};

/// Maximum attempts to find a source in the journal before the start fails, and the pause between
/// attempts.
const TRIES_MAX: u32 = 10;
const RETRY: Duration = Duration::from_millis(500);

/// The condition of the local store at a start.
enum Local {
    Usable(Store, Box<MvccState>),
    /// The store has no record, and the journal replaces the one that is described here.
    Replaced(LocalJournalRecord),
    Unusable,
    Empty,
}

/// Finds the position from which an adapter without a store would begin. This is the position of
/// the newest checkpoint. If there is no checkpoint but the journal still has its first entry, it
/// is `Position::NONE`. Returns `None` if there is neither, because such an adapter could not begin
/// at all.
pub async fn newest(journal: &dyn ReadJournal) -> Result<Option<Position>, Error> {
    let newest = registered(journal.describe().await?)
        .map(|(_, checkpoint)| checkpoint.position)
        .max();
    let is_whole = is_whole(journal.check_tail().await?.start);
    Ok(newest.or(is_whole.then_some(Position::NONE)))
}

pub(super) fn registered(
    description: JournalDescription,
) -> impl Iterator<Item = (JournalId, RegisteredCheckpoint)> {
    description
        .checkpoints
        .into_iter()
        .filter_map(|checkpoint| Some((checkpoint.id, checkpoint.registered?)))
}

/// What an adapter needs at a start to find and load its state.
pub struct BootSources<'a> {
    pub journal: &'a Arc<dyn ReadJournal>,
    pub description: &'a JournalDescription,
    pub data_directory: Arc<dyn DataDirectory>,
    pub blocking_mode: BlockingMode,
    pub progress: &'a BootProgress,
    /// The position up to which clients of this adapter have seen this journal, as far as that is
    /// known.
    pub served: Position,
    pub store_space: Option<&'a StoreSpace>,
}

impl BootSources<'_> {
    /// Opens or fills a store. Returns it with the state that it holds.
    pub async fn begin(&self) -> Result<(Store, MvccState), AdapterEndReason> {
        let record = self
            .data_directory
            .record()
            .context("cannot read the record in the data directory")?;
        let has_old = match record {
            Some(earlier) if !earlier.is_of(self.description) => {
                self.follow(&earlier).await?;
                false
            }
            record => match self.reopen(record).await? {
                Local::Usable(store, state) => return Ok((store, *state)),
                Local::Replaced(earlier) => {
                    self.follow(&earlier).await?;
                    false
                }
                Local::Unusable => true,
                Local::Empty => false,
            },
        };
        let filled = self.fill(has_old).await?;
        if let Some(space) = self.store_space
            && space.falls_short(1).unwrap_or(false)
        {
            space.delete_redundant();
        }
        Ok(filled)
    }

    /// Begins with a store that is open already. If it does not fit the journal, it is closed, and
    /// treated like any store that a start finds.
    pub async fn adopt(&self, open: OpenStore) -> Result<(Store, MvccState), AdapterEndReason> {
        if self
            .check_state_fits_journal(open.origin, &open.state)
            .await
            .is_err()
        {
            drop(open);
            return self.begin().await;
        }
        let applied = open.state.applied();
        let revision = open.state.revision();
        tracing::info!(%applied, revision, "the open store is taken over");
        Ok((open.store, open.state))
    }

    /// Fills a new store. `has_old` says that there is an unusable store, which the new one
    /// replaces.
    async fn fill(&self, mut has_old: bool) -> Result<(Store, MvccState), AdapterEndReason> {
        let place = self.data_directory.place();
        let mut unusable = Vec::new();
        for _ in 0..TRIES_MAX {
            self.progress.enter(BootStep::Finding);
            let description = ask_until_answered("checkpoints", || self.journal.describe()).await;
            let usable = registered(description).filter(|(id, _)| !unusable.contains(id));
            let Some((id, checkpoint)) = usable.max_by_key(|(_, checkpoint)| checkpoint.position)
            else {
                if is_whole(tail_of(&**self.journal).await.start) {
                    return self.begin_at_the_first_entry().await;
                }
                sleep(RETRY).await;
                continue;
            };
            let new = self.open(|data_directory| data_directory.open_new()).await;
            let new = new
                .with_context(|| format!("cannot create a new store next to the one in {place}"))?;
            let position = checkpoint.position;
            match self.load(id, checkpoint, new).await {
                Ok(state) => {
                    let store = self.open(|data_directory| {
                        data_directory.replace()?;
                        data_directory.open()
                    });
                    let store = store
                        .await
                        .with_context(|| format!("cannot replace the store in {place}"))?;
                    return Ok((store, state));
                }
                Err(
                    why @ (CheckpointLoadError::Deleted
                    | CheckpointLoadError::Mismatch(JournalMismatch::Behind { .. })),
                ) => {
                    tracing::warn!(
                        "the checkpoint at {position} is too old, asking for a newer one: {why}"
                    );
                    sleep(RETRY).await;
                }
                // Writing the new store failed, perhaps because the old store takes the space.
                // Deleting the old store is safe, because this error is returned only after the
                // whole checkpoint was read and verified.
                Err(CheckpointLoadError::Store(error)) if has_old => {
                    tracing::warn!(
                        "deleting the old store in {place} to make room for the new one: {error}"
                    );
                    self.data_directory
                        .discard()
                        .with_context(|| format!("cannot delete the store in {place}"))?;
                    has_old = false;
                }
                Err(CheckpointLoadError::Store(error)) => {
                    if self.store_space.is_some_and(StoreSpace::delete_redundant) {
                        continue;
                    }
                    let kept = self.data_directory.kept().join(", ");
                    let advice = if kept.is_empty() {
                        kept
                    } else {
                        format!(" (to make room, move {kept} elsewhere)")
                    };
                    return Err(anyhow!(error)
                        .context(format!("cannot fill the store in {place}{advice}"))
                        .into());
                }
                Err(why) => {
                    tracing::error!("the checkpoint at {position} cannot be used: {why}");
                    unusable.push(id);
                }
            }
        }
        let start = tail_of(&**self.journal).await.start;
        let checkpoint = if unusable.is_empty() {
            "no checkpoint"
        } else {
            "no checkpoint that can be used"
        };
        let why = format!(
            "the journal begins at {start} and has {checkpoint}: nothing could fill the store in {place}, and nothing \
             was deleted"
        );
        if has_old {
            let why = format!(
                "{why}; wait for another adapter's checkpoint, or {recover}",
                recover = recover_advice()
            );
            return Err(AdapterEndReason::CannotContinue(CannotContinue(why)));
        }
        Err(AdapterEndReason::Failed(anyhow!(why)))
    }

    /// Opens the local store, and checks that the adapter can follow the journal from the store's
    /// state.
    async fn reopen(&self, record: Option<LocalJournalRecord>) -> Result<Local, AdapterEndReason> {
        let place = self.data_directory.place();
        let reading = self.open(|data_directory| {
            let store = data_directory.open()?;
            if let Some(found) = store.load()? {
                return Ok(Some((found, store)));
            }
            // The store has no records, so it counts as empty. It may still hold rows from an
            // interrupted load of a checkpoint. Delete it, because the next load may need that
            // space.
            drop(store);
            data_directory.discard()?;
            Ok(None)
        });
        let was_ahead = record.as_ref().is_some_and(|record| record.is_ahead);
        let refuse = |why: &dyn std::fmt::Display| -> Result<Local, AdapterEndReason> {
            let why = format!(
                "the store in {place} cannot be used, because {why}: {recover}",
                recover = recover_advice()
            );
            Err(AdapterEndReason::CannotContinue(CannotContinue(why)))
        };
        let why = match self
            .progress
            .follow(BootStep::Reading(place.clone()), reading)
            .await
        {
            Ok(None) => return Ok(Local::Empty),
            Ok(Some(((origin, state), store))) => {
                match self.check_state_fits_journal(origin, &state).await {
                    Ok(()) => {
                        let applied = state.applied();
                        let revision = state.revision();
                        tracing::info!(%applied, revision, "the store is reopened");
                        return Ok(Local::Usable(store, Box::new(state)));
                    }
                    Err(why @ JournalMismatch::Behind { .. }) if !was_ahead => why.to_string(),
                    Err(JournalMismatch::Behind { .. }) => {
                        return refuse(&"it holds entries that the journal has lost");
                    }
                    Err(JournalMismatch::Foreign) if record.is_none() => {
                        return self.classify_unrecorded(origin, &state);
                    }
                    Err(why) => {
                        if let Some(record) = record {
                            let record = match why {
                                JournalMismatch::Foreign => LocalJournalRecord {
                                    is_ahead: true,
                                    ..record
                                },
                                _ => record.with_fork(JournalForked(format!(
                                    "the journal contradicts the store: {why}"
                                ))),
                            };
                            self.data_directory
                                .keep_record(&record)
                                .context("cannot write the record")?;
                        }
                        return refuse(&why);
                    }
                }
            }
            Err(error) if error.is_damage() => {
                // The store's position is unknown. The journal holds as much if it has all that
                // clients have seen here.
                self.progress.enter(BootStep::Finding);
                let is_empty = record.is_none()
                    && ask_until_answered("tail", || is_unused(&**self.journal)).await;
                if was_ahead || is_empty || self.served > tail_of(&**self.journal).await.tail {
                    return refuse(&format_args!(
                        "it may hold more than the journal, and {error}"
                    ));
                }
                error.to_string()
            }
            Err(error) => {
                return Err(anyhow!(error)
                    .context(format!("cannot open the store in {place}"))
                    .into());
            }
        };
        tracing::warn!("the store in {place} cannot be used, and will be rebuilt: {why}");
        Ok(Local::Unusable)
    }

    /// Decides about a store of another journal, which a first start has left before it could write
    /// its record. The store shows the journal's key and lineage, and a lower bound of its
    /// generation. The bound is exact if a client has seen the store, because an adapter enters the
    /// generation before it serves. So no client is taken back to an older generation.
    fn classify_unrecorded(
        &self,
        origin: StoreJournalPosition,
        state: &MvccState,
    ) -> Result<Local, AdapterEndReason> {
        let identity = JournalIdentity {
            key: origin.journal,
            lineage: Lineage(state.cluster()),
            generation: state.generation(),
        };
        if !self.description.is_replacement_of(&identity) {
            return Err(AdapterEndReason::CannotContinue(CannotContinue(format!(
                "the store in {} cannot be used, because {}: if the journal `{}` has the data that you want, \
                 move this adapter's data directory away. Otherwise {}",
                self.data_directory.place(),
                JournalMismatch::Foreign,
                self.description.name,
                recover_advice()
            ))));
        }
        Ok(Local::Replaced(LocalJournalRecord {
            name: self.description.name.clone(),
            // The store does not name the journal's nodes.
            cluster_id: String::new(),
            id: JournalId(0),
            identity,
            is_ahead: false,
            fork: None,
        }))
    }

    async fn begin_at_the_first_entry(&self) -> Result<(Store, MvccState), AdapterEndReason> {
        tracing::info!("beginning with the first entry of the journal");
        let store = self.open(|data_directory| {
            data_directory.discard()?;
            data_directory.open()
        });
        let store = store.await.with_context(|| {
            format!(
                "cannot replace the store in {}",
                self.data_directory.place()
            )
        })?;
        Ok((store, MvccState::new(cluster_id(self.description))))
    }

    /// Fills a new store from a checkpoint, and closes the store.
    async fn load(
        &self,
        id: JournalId,
        checkpoint: RegisteredCheckpoint,
        new: Store,
    ) -> Result<MvccState, CheckpointLoadError> {
        let RegisteredCheckpoint {
            position, bytes, ..
        } = checkpoint;
        tracing::info!(%position, bytes, "loading a checkpoint");
        let journal = journal_key(self.description);
        let pieces = self.journal.read_checkpoint(id);
        let loading = Arc::new(CheckpointLoadProgress::new(position, bytes));
        let loaded = load::load(
            pieces,
            checkpoint,
            new,
            journal,
            self.blocking_mode,
            &loading,
        );
        let (origin, state) = self
            .progress
            .follow(BootStep::Loading(loading.clone()), loaded)
            .await?;
        self.check_state_fits_journal(origin, &state).await?;
        tracing::info!(rows = loading.rows(), took = ?loading.took(), "the checkpoint is loaded");
        Ok(state)
    }

    /// Checks that a state belongs to this journal, and that the journal has the entries that come
    /// next.
    async fn check_state_fits_journal(
        &self,
        origin: StoreJournalPosition,
        state: &MvccState,
    ) -> Result<(), JournalMismatch> {
        self.progress.enter(BootStep::Finding);
        if origin.journal != journal_key(self.description)
            || state.cluster() != cluster_id(self.description)
        {
            return Err(JournalMismatch::Foreign);
        }
        let applied = state.applied();
        let CheckedTail { start, tail, .. } = tail_of(&**self.journal).await;
        if applied < start {
            return Err(JournalMismatch::Behind { applied, start });
        }
        if applied > tail {
            return Err(JournalMismatch::Ahead { applied, tail });
        }
        if origin.entry < start {
            return Ok(());
        }
        // The store's last applied entry must match the journal's entry at that position. Retry if
        // the journal does not answer, because that proves nothing about the store.
        loop {
            let run = match self.journal.tail(origin.entry).await {
                Ok(mut tail) => tail.next().await,
                Err(error) => Some(Err(TailError::Failed(error))),
            };
            match run {
                Some(Ok(run)) if run.to > origin.entry => {
                    let there = run.entries.first();
                    let same = there
                        .is_some_and(|it| it.position == origin.entry && it.crc == origin.checksum);
                    return if same {
                        Ok(())
                    } else {
                        Err(JournalMismatch::Differs(origin.entry))
                    };
                }
                // The entry was trimmed since the check above, so it cannot be compared. The state
                // is still usable if the journal has the entries that come next.
                Some(Err(TailError::Gap { start })) => {
                    return if applied < start {
                        Err(JournalMismatch::Behind { applied, start })
                    } else {
                        Ok(())
                    };
                }
                Some(Err(TailError::Failed(error))) if error.is_fork() => {
                    return Err(JournalMismatch::Differs(origin.entry));
                }
                Some(Err(error)) => {
                    tracing::warn!("the store's last entry cannot be compared yet: {error}");
                    sleep(RETRY).await;
                }
                Some(Ok(_)) | None => sleep(RETRY).await,
            }
        }
    }

    pub(super) async fn open<T: Send + 'static>(
        &self,
        with: impl Fn(&dyn DataDirectory) -> Result<T, StoreError> + Copy + Send + 'static,
    ) -> Result<T, StoreError> {
        open(&self.data_directory, self.blocking_mode, with).await
    }
}

/// Opens a store. This may block for long, so it runs on another thread, while this thread keeps
/// answering probes and systemd. Retries after an I/O error, because the store may still be locked
/// by its previous user, which is about to release it. That user is a process that is exiting or,
/// if the adapter restarted within this process, a background task from before the restart.
pub(super) async fn open<T: Send + 'static>(
    data_directory: &Arc<dyn DataDirectory>,
    blocking_mode: BlockingMode,
    open: impl Fn(&dyn DataDirectory) -> Result<T, StoreError> + Copy + Send + 'static,
) -> Result<T, StoreError> {
    let mut tries = 0;
    loop {
        let data_directory = data_directory.clone();
        let opened = blocking_mode.run(move || open(&*data_directory)).await;
        match opened.unwrap_or_else(|| Err(StoreError::Engine("opening was interrupted".into()))) {
            Err(StoreError::Open(_)) if tries < RELEASE_TRIES => {
                tries += 1;
                sleep(RELEASE_RETRY).await;
            }
            opened => return opened,
        }
    }
}

/// Waits until the journal answers, and returns its tail.
pub async fn tail_of(journal: &dyn ReadJournal) -> CheckedTail {
    ask_until_answered("tail", || journal.check_tail()).await
}

/// Asks the journal until it answers.
async fn ask_until_answered<T, F: Future<Output = Result<T, Error>>>(
    what: &str,
    ask: impl Fn() -> F,
) -> T {
    loop {
        match ask().await {
            Ok(answer) => return answer,
            Err(error) => {
                tracing::warn!(trouble = %Trouble::NO_JOURNAL, "waiting for the journal's {what}: {error}");
                sleep(RETRY).await;
            }
        }
    }
}
