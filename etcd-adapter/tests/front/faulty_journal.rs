//! Fault injection: one adapter receives the journal's entries corrupted or not at all, to test the effect on that
//! adapter and on the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use etcd_state::checkpoint::Manifest;
use etcd_state::command::{Command, decode, encode};
use futures::StreamExt;
use journal_client::{
    AppendError, Appender, Description, Entry, Error, Journal, MemoryJournal, Reason, Refusal, Registered, Run, Tail,
    TailStream, Ticket, TrimPolicy,
};
use parking_lot::Mutex;
use proto::{JournalId, Position};
use tokio::sync::watch;
use tokio::time::sleep;

/// The connection of one adapter to the journal. Clones share its faults.
#[derive(Clone)]
pub struct Way {
    journal: Arc<dyn Journal>,
    /// All traffic is held once the adapter reaches this step of a checkpoint.
    ends_at: Arc<Mutex<Option<Step>>>,
    /// How long the nodes' disks take to write a piece of a checkpoint.
    piece_takes: Arc<Mutex<Duration>>,
    /// The next piece of a checkpoint is stored with a flipped bit, and with a matching checksum.
    corrupts: Arc<AtomicBool>,
    /// The next put arrives with a different value than was written.
    mishears: Arc<AtomicBool>,
    /// How often the open tail streams were silenced.
    silenced: watch::Sender<u64>,
    /// Traffic is held in both directions, and delivered once the hold ends.
    held: watch::Sender<bool>,
    /// Appends reach the journal, but no entries reach the adapter.
    deaf: watch::Sender<bool>,
    /// No entries arrive after the next run.
    hears_one: Arc<AtomicBool>,
    /// The journal has lost its last entries, and its client knows it.
    shorter: Arc<AtomicBool>,
    /// The journal was not created for adapters, so all of its users may trim it.
    free: Arc<AtomicBool>,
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

impl Way {
    pub fn to(journal: &MemoryJournal) -> Way {
        Way {
            journal: Arc::new(journal.clone()),
            ends_at: Arc::default(),
            piece_takes: Arc::default(),
            corrupts: Arc::default(),
            mishears: Arc::default(),
            silenced: watch::Sender::new(0),
            held: watch::Sender::new(false),
            deaf: watch::Sender::new(false),
            hears_one: Arc::default(),
            shorter: Arc::default(),
            free: Arc::default(),
            full: Arc::default(),
        }
    }

    pub fn let_anybody_trim(&self) {
        self.free.store(true, Ordering::SeqCst);
    }

    pub fn fill_up(&self, full: bool) {
        self.full.store(full, Ordering::SeqCst);
    }

    pub fn corrupt_a_piece(&self) {
        self.corrupts.store(true, Ordering::SeqCst);
    }

    pub fn mishear_a_put(&self) {
        self.mishears.store(true, Ordering::SeqCst);
    }

    pub fn hold(&self, held: bool) {
        self.held.send_replace(held);
    }

    pub fn deafen(&self, deaf: bool) {
        self.deaf.send_replace(deaf);
    }

    /// Lets a single run arrive.
    pub fn hear_one(&self) {
        self.hears_one.store(true, Ordering::SeqCst);
        self.deafen(false);
    }

    pub fn lose_the_end(&self) {
        self.shorter.store(true, Ordering::SeqCst);
    }

    /// The open tail streams deliver nothing more, and do not end.
    pub fn silence_tails(&self) {
        self.silenced.send_modify(|times| *times += 1);
    }

    /// Holds all traffic as soon as this adapter reaches this step of a checkpoint.
    pub fn end_at(&self, step: Step) {
        *self.ends_at.lock() = Some(step);
    }

    pub fn slow_down(&self, piece_takes: Duration) {
        *self.piece_takes.lock() = piece_takes;
    }

    /// Whether the adapter has reached the step that was passed to `end_at`.
    pub fn has_ended(&self) -> bool {
        *self.held.borrow()
    }

    async fn pass(&self, step: Step) {
        if self.ends_at.lock().take_if(|end| *end == step).is_some() {
            self.hold(true);
        }
        self.open().await;
    }

    async fn open(&self) {
        let _ = self.held.subscribe().wait_for(|held| !held).await;
    }

    fn hear(&self, mut run: Run) -> Run {
        for entry in &mut run.entries {
            let Ok(mut body) = decode(entry.payload.clone()) else { continue };
            let put = body.commands.iter_mut().find_map(|command| match command {
                Command::Put(put) => Some(put),
                _ => None,
            });
            if let Some(put) = put
                && self.mishears.swap(false, Ordering::SeqCst)
            {
                put.value = Bytes::from_static(b"misheard");
                entry.payload = encode(&body);
            }
        }
        run
    }
}

#[async_trait]
impl Journal for Way {
    /// Adapters use this method only for the pieces of checkpoints.
    async fn append(&self, mut entry: Entry) -> Result<Position, AppendError> {
        let is_manifest = Manifest::decode(&entry.payload).is_ok_and(|manifest| manifest.is_some());
        self.pass(if is_manifest { Step::Manifest } else { Step::Piece }).await;
        let takes = *self.piece_takes.lock();
        sleep(takes).await;
        if self.corrupts.swap(false, Ordering::SeqCst) {
            let mut piece = entry.payload.to_vec();
            piece[entry.payload.len() / 2] ^= 1;
            entry = Entry::new(piece);
        }
        self.journal.append(entry).await
    }

    async fn appender(&self) -> Result<Box<dyn Appender>, Error> {
        self.open().await;
        let inner = self.journal.appender().await?;
        Ok(Box::new(Stream { way: self.clone(), inner }))
    }

    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        self.open().await;
        let way = self.clone();
        let silenced = *self.silenced.borrow();
        let heard = self.journal.tail(from).await?.then(move |run| {
            let way = way.clone();
            async move {
                way.open().await;
                let _ = way.deaf.subscribe().wait_for(|deaf| !deaf).await;
                if way.hears_one.swap(false, Ordering::SeqCst) {
                    way.deafen(true);
                }
                if *way.silenced.borrow() > silenced {
                    std::future::pending::<()>().await;
                }
                run.map(|run| way.hear(run))
            }
        });
        Ok(heard.boxed())
    }

    async fn check_tail(&self) -> Result<Tail, Error> {
        self.open().await;
        let said = self.journal.check_tail().await?;
        if self.shorter.load(Ordering::SeqCst) {
            Err(Error::Shorter { tail: said.start, seen: said.tail })
        } else {
            Ok(said)
        }
    }

    async fn trim(&self, before: Position) -> Result<Position, Error> {
        self.journal.trim(before).await
    }

    async fn describe(&self) -> Result<Description, Error> {
        let policy = if self.free.load(Ordering::SeqCst) { TrimPolicy::Free } else { TrimPolicy::Checkpointed };
        Ok(Description { policy, ..self.journal.describe().await? })
    }

    async fn begin_checkpoint(&self, replaces: Option<JournalId>, bytes_max: u64) -> Result<JournalId, Error> {
        let begun = self.journal.begin_checkpoint(replaces, bytes_max).await;
        self.pass(Step::Begin).await;
        begun
    }

    async fn finish_checkpoint(&self, id: JournalId, checkpoint: Registered) -> Result<(), Error> {
        self.pass(Step::Register).await;
        self.journal.finish_checkpoint(id, checkpoint).await
    }

    fn checkpoint(&self, id: JournalId) -> Arc<dyn Journal> {
        Arc::new(Way { journal: self.journal.checkpoint(id), ..self.clone() })
    }
}

struct Stream {
    way: Way,
    inner: Box<dyn Appender>,
}

#[async_trait]
impl Appender for Stream {
    async fn append(&self, entries: Vec<Entry>) -> Vec<Ticket> {
        self.way.open().await;
        if self.way.full.load(Ordering::SeqCst) {
            let refused = || AppendError::Rejected(Refusal::new(Reason::OutOfSpace, "the disks are full"));
            let answered = entries.iter().map(|_| {
                let (answer, ticket) = Ticket::new();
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
