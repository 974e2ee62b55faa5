//! Fault injection: corrupts or withholds the entries that one adapter receives from the journal.
//! Tests then check the effect on that adapter and on the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use etcd_state::checkpoint::CheckpointManifest;
use etcd_state::command::{Command, decode, encode};
use futures::StreamExt;
use journal_client::{
    AppendError, AppendTicket, Appender, CheckedTail, Entry, EntryRun, Error, Journal,
    JournalDescription, MemoryJournal, ReadJournal, Refusal, RefusalReason, RegisteredCheckpoint,
    TailStream, TrimPolicy,
};
use parking_lot::Mutex;
use proto::{JournalId, Position};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// One adapter's connection to a journal, into which a test can inject faults. Clones share the
/// faults.
#[derive(Clone)]
pub struct FaultyJournal {
    journal: Arc<dyn Journal>,
    /// All traffic is held once the adapter reaches this step of a checkpoint.
    holds_at: Arc<Mutex<Option<Step>>>,
    /// All traffic is held once the adapter sends its next put.
    holds_at_put: Arc<AtomicBool>,
    /// How long the nodes' disks take to write a piece of a checkpoint.
    piece_takes: Arc<Mutex<Duration>>,
    /// How long the answer to a piece travels after the piece is written.
    round_trip: Arc<Mutex<Duration>>,
    /// Whether `journal` holds the pieces of a checkpoint.
    has_pieces: bool,
    /// The next piece of a checkpoint is stored with a flipped bit. The entry's checksum is
    /// computed after the flip, so the journal does not notice.
    corrupts_piece: Arc<AtomicBool>,
    /// The next put arrives with a different value than was written.
    corrupts_put: Arc<AtomicBool>,
    /// Number of calls to `silence_tails`. A tail stream goes silent if this number rises after the
    /// stream was opened.
    silenced: watch::Sender<u64>,
    /// Traffic is held in both directions, and delivered once the hold ends.
    held: watch::Sender<bool>,
    /// Tail checks wait, as for the followers' disks, but a majority confirms the leader.
    syncing: watch::Sender<bool>,
    /// Appends reach the journal, but no entries reach the adapter.
    tails_paused: watch::Sender<bool>,
    /// The tail streams pause again after they have delivered the next run (batch of entries).
    pauses_after_run: Arc<AtomicBool>,
    /// `check_tail` fails with `Error::Shorter`, as if the journal had lost its last entries.
    shorter: Arc<AtomicBool>,
    /// The journal reports `TrimPolicy::Free`, which lets any client trim it. Adapters need
    /// `TrimPolicy::Checkpointed`.
    any_trim: Arc<AtomicBool>,
    /// The journal has no space for any entry.
    full: Arc<AtomicBool>,
}

/// A step in writing a checkpoint: one call from the adapter to the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Begin,
    Piece,
    Manifest,
    Register,
}

impl FaultyJournal {
    pub fn wrap(journal: &MemoryJournal) -> FaultyJournal {
        FaultyJournal {
            journal: Arc::new(journal.clone()),
            holds_at: Arc::default(),
            holds_at_put: Arc::default(),
            piece_takes: Arc::default(),
            round_trip: Arc::default(),
            has_pieces: false,
            corrupts_piece: Arc::default(),
            corrupts_put: Arc::default(),
            silenced: watch::Sender::new(0),
            held: watch::Sender::new(false),
            syncing: watch::Sender::new(false),
            tails_paused: watch::Sender::new(false),
            pauses_after_run: Arc::default(),
            shorter: Arc::default(),
            any_trim: Arc::default(),
            full: Arc::default(),
        }
    }

    pub fn allow_any_trim(&self) {
        self.any_trim.store(true, Ordering::SeqCst);
    }

    pub fn set_full(&self, full: bool) {
        self.full.store(full, Ordering::SeqCst);
    }

    pub fn corrupt_next_piece(&self) {
        self.corrupts_piece.store(true, Ordering::SeqCst);
    }

    pub fn corrupt_next_put(&self) {
        self.corrupts_put.store(true, Ordering::SeqCst);
    }

    pub fn hold(&self, held: bool) {
        self.held.send_replace(held);
    }

    pub fn stall_tail_checks(&self, syncing: bool) {
        self.syncing.send_replace(syncing);
    }

    pub fn pause_tails(&self, tails_paused: bool) {
        self.tails_paused.send_replace(tails_paused);
    }

    /// Lets the paused tail streams deliver a single run (batch of entries).
    pub fn deliver_one_run(&self) {
        self.pauses_after_run.store(true, Ordering::SeqCst);
        self.pause_tails(false);
    }

    pub fn lose_last_entries(&self) {
        self.shorter.store(true, Ordering::SeqCst);
    }

    /// The open tail streams deliver nothing more, and do not end.
    pub fn silence_tails(&self) {
        self.silenced.send_modify(|times| *times += 1);
    }

    /// Holds all traffic as soon as this adapter reaches this step of a checkpoint.
    pub fn hold_at(&self, step: Step) {
        *self.holds_at.lock() = Some(step);
    }

    /// Holds all traffic as soon as this adapter sends an entry with a put. That entry is held too.
    pub fn hold_at_put(&self) {
        self.holds_at_put.store(true, Ordering::SeqCst);
    }

    pub fn slow_down(&self, piece_takes: Duration) {
        *self.piece_takes.lock() = piece_takes;
    }

    pub fn delay_pieces(&self, round_trip: Duration) {
        *self.round_trip.lock() = round_trip;
    }

    /// Whether traffic is held. After `hold_at` or `hold_at_put`, this shows that the adapter has
    /// got that far.
    pub fn is_held(&self) -> bool {
        *self.held.borrow()
    }

    async fn reach_step(&self, step: Step) {
        if self.holds_at.lock().take_if(|end| *end == step).is_some() {
            self.hold(true);
        }
        self.wait_while_held().await;
    }

    async fn wait_while_held(&self) {
        let _ = self.held.subscribe().wait_for(|held| !held).await;
    }

    fn corrupt_run(&self, mut run: EntryRun) -> EntryRun {
        for entry in &mut run.entries {
            let Ok(mut body) = decode(entry.payload.clone()) else {
                continue;
            };
            let put = body.commands.iter_mut().find_map(|command| match command {
                Command::Put(put) => Some(put),
                _ => None,
            });
            if let Some(put) = put
                && self.corrupts_put.swap(false, Ordering::SeqCst)
            {
                put.value = Bytes::from_static(b"corrupted");
                entry.payload = encode(&body);
            }
        }
        run
    }
}

#[async_trait]
impl ReadJournal for FaultyJournal {
    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        self.wait_while_held().await;
        let faulty = self.clone();
        let silenced = *self.silenced.borrow();
        let runs = self.journal.tail(from).await?.then(move |run| {
            let faulty = faulty.clone();
            async move {
                faulty.wait_while_held().await;
                let _ = faulty
                    .tails_paused
                    .subscribe()
                    .wait_for(|tails_paused| !tails_paused)
                    .await;
                if faulty.pauses_after_run.swap(false, Ordering::SeqCst) {
                    faulty.pause_tails(true);
                }
                if *faulty.silenced.borrow() > silenced {
                    std::future::pending::<()>().await;
                }
                run.map(|run| faulty.corrupt_run(run))
            }
        });
        Ok(runs.boxed())
    }

    async fn check_tail(&self) -> Result<CheckedTail, Error> {
        self.wait_while_held().await;
        let _ = self.syncing.subscribe().wait_for(|syncing| !syncing).await;
        let actual = self.journal.check_tail().await?;
        if self.shorter.load(Ordering::SeqCst) {
            Err(Error::Shorter {
                tail: actual.start,
                seen: actual.tail,
            })
        } else {
            Ok(actual)
        }
    }

    async fn describe(&self) -> Result<JournalDescription, Error> {
        let policy = if self.any_trim.load(Ordering::SeqCst) {
            TrimPolicy::Free
        } else {
            TrimPolicy::Checkpointed
        };
        Ok(JournalDescription {
            policy,
            ..self.journal.describe().await?
        })
    }

    fn read_checkpoint(&self, id: JournalId) -> Arc<dyn ReadJournal> {
        self.checkpoint(id)
    }
}

#[async_trait]
impl Journal for FaultyJournal {
    async fn append(&self, entry: Entry) -> Result<Position, AppendError> {
        self.journal.append(entry).await
    }

    async fn check_leader(&self) -> Result<(), Error> {
        self.wait_while_held().await;
        self.journal.check_leader().await
    }

    async fn appender(&self) -> Result<Box<dyn Appender>, Error> {
        self.wait_while_held().await;
        let inner = self.journal.appender().await?;
        if self.has_pieces {
            return Ok(Box::new(Pieces {
                faulty: self.clone(),
                inner,
                busy_until: Mutex::new(Instant::now()),
            }));
        }
        Ok(Box::new(Stream {
            faulty: self.clone(),
            inner,
        }))
    }

    async fn appender_at(&self, _: Position) -> Result<Box<dyn Appender>, Error> {
        unreachable!("adapters append without a condition")
    }

    async fn trim(&self, before: Position) -> Result<Position, Error> {
        self.journal.trim(before).await
    }

    async fn begin_checkpoint(
        &self,
        replaces: Option<JournalId>,
        bytes_max: u64,
    ) -> Result<JournalId, Error> {
        let begun = self.journal.begin_checkpoint(replaces, bytes_max).await;
        self.reach_step(Step::Begin).await;
        begun
    }

    async fn finish_checkpoint(
        &self,
        id: JournalId,
        checkpoint: RegisteredCheckpoint,
    ) -> Result<(), Error> {
        self.reach_step(Step::Register).await;
        self.journal.finish_checkpoint(id, checkpoint).await
    }

    fn checkpoint(&self, id: JournalId) -> Arc<dyn Journal> {
        Arc::new(FaultyJournal {
            journal: self.journal.checkpoint(id),
            has_pieces: true,
            ..self.clone()
        })
    }
}

/// The append stream of a checkpoint.
struct Pieces {
    faulty: FaultyJournal,
    inner: Box<dyn Appender>,
    /// When the nodes' disks will have written the pieces that were sent so far.
    busy_until: Mutex<Instant>,
}

#[async_trait]
impl Appender for Pieces {
    async fn append(&self, entries: Vec<Entry>) -> Vec<AppendTicket> {
        let mut tickets = Vec::new();
        for mut entry in entries {
            let is_manifest =
                CheckpointManifest::decode(&entry.payload).is_ok_and(|manifest| manifest.is_some());
            self.faulty
                .reach_step(if is_manifest {
                    Step::Manifest
                } else {
                    Step::Piece
                })
                .await;
            if self.faulty.corrupts_piece.swap(false, Ordering::SeqCst) {
                let mut piece = entry.payload.to_vec();
                piece[entry.payload.len() / 2] ^= 1;
                entry = Entry::new(piece);
            }
            let written =
                Instant::now().max(*self.busy_until.lock()) + *self.faulty.piece_takes.lock();
            *self.busy_until.lock() = written;
            let answered = written + *self.faulty.round_trip.lock();
            let outcome = self.inner.append(vec![entry]).await.remove(0);
            let (answer, ticket) = AppendTicket::new();
            tokio::spawn(async move {
                sleep_until(answered).await;
                let _ = answer.send(outcome.await);
            });
            tickets.push(ticket);
        }
        tickets
    }

    fn term(&self) -> u64 {
        self.inner.term()
    }
}

fn has_put(entry: &Entry) -> bool {
    let is_put = |command: &Command| matches!(command, Command::Put(_));
    decode(entry.payload.clone()).is_ok_and(|body| body.commands.iter().any(is_put))
}

struct Stream {
    faulty: FaultyJournal,
    inner: Box<dyn Appender>,
}

#[async_trait]
impl Appender for Stream {
    async fn append(&self, entries: Vec<Entry>) -> Vec<AppendTicket> {
        if self.faulty.holds_at_put.load(Ordering::SeqCst) && entries.iter().any(has_put) {
            self.faulty.holds_at_put.store(false, Ordering::SeqCst);
            self.faulty.hold(true);
        }
        self.faulty.wait_while_held().await;
        if self.faulty.full.load(Ordering::SeqCst) {
            let refused = || {
                AppendError::Rejected(Refusal::new(
                    RefusalReason::OutOfSpace,
                    "the disks are full",
                ))
            };
            let answered = entries.iter().map(|_| {
                let (answer, ticket) = AppendTicket::new();
                answer.send(Err(refused())).unwrap();
                ticket
            });
            return answered.collect();
        }
        self.inner.append(entries).await
    }

    fn term(&self) -> u64 {
        self.inner.term()
    }
}
