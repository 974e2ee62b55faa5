//! A probe between an adapter and its journal. It checks what the adapter proposes against what the
//! adapter has received, and can inject bugs.
//!
//! Lease expiry is checked here, because only the probe knows both of the times involved: when the
//! adapter process received a renewal, and when it proposed the expiry. The probe also reports each
//! step of a checkpoint upload to [`Uploads`], which may pause the upload there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use etcd_replica::checkpoint::note::CheckpointNoteCommand;
use etcd_replica::lease_clock::GRACE;
use etcd_state::checkpoint::CheckpointManifest;
use etcd_state::command::{self, Command};
use futures::StreamExt;
use journal_client::{
    AppendError, AppendTicket, Appender, CheckedTail, Entry, EntryRun, Error, Journal,
    JournalDescription, ReadJournal, RegisteredCheckpoint, TailEntry, TailStream,
};
use parking_lot::Mutex;
use proto::{JournalId, Position};
use tokio::time::Instant;

use super::history::CallHistory;
use super::uploads::{Step, Uploads};
use crate::planted_bugs::PlantedBug;

/// The probe of one adapter process.
pub struct JournalProbe {
    journal: Arc<dyn Journal>,
    checks: Arc<EntryChecks>,
    bug: Option<PlantedBug>,
    uploads: Uploads,
}

/// A probe between a checkpoint's own journal and the adapter that writes or reads the checkpoint.
struct PiecesProbe {
    journal: Arc<dyn Journal>,
    adapter: String,
    uploads: Uploads,
}

/// The append stream of a checkpoint.
struct UploadProbe {
    appender: Box<dyn Appender>,
    adapter: String,
    uploads: Uploads,
    /// Pieces that the adapter has sent.
    sent: AtomicU32,
}

struct EntryChecks {
    name: String,
    history: CallHistory,
    bug: Option<PlantedBug>,
    state: Mutex<State>,
}

struct State {
    began: Instant,
    /// When the process received each entry.
    received_at: BTreeMap<Position, Instant>,
    /// The producer ids under which this process has sent entries.
    own_producers: BTreeSet<Position>,
    /// The times at which this process received its own entries back from the journal.
    own_received_at: Vec<Instant>,
    ttls: BTreeMap<i64, Duration>,
    /// The newest term from which this process received an entry.
    term: u64,
    /// When this process received the first entry from the journal's newest leader. `None` until
    /// the leader changes after the process has received an entry of its own. Earlier changes do
    /// not matter, because the adapter's lease clock starts only with that entry.
    leader_changed_at: Option<Instant>,
    /// The producer and sequence number of each proposed entry, to recognise entries that are sent
    /// again.
    proposed: BTreeSet<(Position, u64)>,
    /// For `PlantedBug::Renumbered`: the last sequence number given to an entry, by producer.
    renumbered: BTreeMap<Position, u64>,
    /// For `PlantedBug::UnaskedTail`: the tail up to which this process has received the journal.
    /// `None` until it has received an entry of its own.
    received_to: Option<CheckedTail>,
    /// For `PlantedBug::LostEntry`: counts down the received entries. The entry that brings it to 0
    /// is dropped.
    until_lost: u32,
    /// The content hashes that this process has reported, by the position of the marker.
    contents: BTreeMap<Position, u128>,
}

/// The longest time between an adapter's decision to expire a lease and the sending of that
/// proposal.
const PROPOSAL_DELAY: Duration = Duration::from_secs(2);
/// If a process receives none of its own entries for longer than this, that gap must not count
/// towards a lease's TTL.
///
/// The adapter's lease clock stops when the last applied entry of its own is 2 s old. The adapter
/// checks that age every 0.1 s. This value is the sum of the two, plus a margin of 0.5 s. A lease
/// whose TTL ran out before the gap still expires, but the adapter may delay proposing that expiry
/// for as long as its lease clock is stopped.
const CLOCK_GAP_MAX: Duration = Duration::from_millis(2600);

impl JournalProbe {
    pub fn new(
        journal: Arc<dyn Journal>,
        name: String,
        history: CallHistory,
        bug: Option<PlantedBug>,
        uploads: Uploads,
    ) -> JournalProbe {
        let state = State {
            began: Instant::now(),
            received_at: BTreeMap::new(),
            own_producers: BTreeSet::new(),
            own_received_at: Vec::new(),
            ttls: BTreeMap::new(),
            term: 0,
            leader_changed_at: None,
            proposed: BTreeSet::new(),
            renumbered: BTreeMap::new(),
            received_to: None,
            until_lost: 60,
            contents: BTreeMap::new(),
        };
        let checks = Arc::new(EntryChecks {
            name,
            history,
            bug,
            state: Mutex::new(state),
        });
        JournalProbe {
            journal,
            checks,
            bug,
            uploads,
        }
    }

    /// The name of the adapter, without the number of the process.
    fn adapter(&self) -> &str {
        self.checks.name.split('/').next().unwrap_or_default()
    }
}

#[async_trait]
impl ReadJournal for JournalProbe {
    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        let checks = self.checks.clone();
        let tail = self.journal.tail(from).await?;
        Ok(tail
            .map(move |run| run.map(|run| checks.record_run(run)))
            .boxed())
    }

    async fn check_tail(&self) -> Result<CheckedTail, Error> {
        if self.bug == Some(PlantedBug::UnaskedTail) {
            // The planted bug: treat the entries that this process has received as the whole
            // journal.
            let to = self.checks.state.lock().received_to;
            if let Some(tail) = to {
                // Without a delay the adapter would check again in a busy loop.
                tokio::time::sleep(Duration::from_millis(1)).await;
                return Ok(tail);
            }
        }
        self.journal.check_tail().await
    }

    async fn describe(&self) -> Result<JournalDescription, Error> {
        let description = self.journal.describe().await?;
        self.checks
            .history
            .record_journal(self.adapter(), &description);
        Ok(description)
    }

    fn read_checkpoint(&self, id: JournalId) -> Arc<dyn ReadJournal> {
        self.checkpoint(id)
    }
}

#[async_trait]
impl Journal for JournalProbe {
    async fn check_leader(&self) -> Result<(), Error> {
        self.journal.check_leader().await
    }

    async fn append(&self, entry: Entry) -> Result<Position, AppendError> {
        self.journal.append(entry).await
    }

    async fn appender(&self) -> Result<Box<dyn Appender>, Error> {
        let appender = self.journal.appender().await?;
        Ok(Box::new(AppendProbe {
            appender,
            checks: self.checks.clone(),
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
        self.uploads.pass(self.adapter(), Step::Begin).await;
        let begun = self.journal.begin_checkpoint(replaces, bytes_max).await;
        if begun.is_ok() {
            self.uploads.pass(self.adapter(), Step::Begun).await;
        }
        begun
    }

    async fn finish_checkpoint(
        &self,
        id: JournalId,
        checkpoint: RegisteredCheckpoint,
    ) -> Result<(), Error> {
        self.uploads.pass(self.adapter(), Step::Register).await;
        let registered = self.journal.finish_checkpoint(id, checkpoint).await;
        if registered.is_ok() {
            self.uploads.pass(self.adapter(), Step::Registered).await;
        }
        registered
    }

    fn checkpoint(&self, id: JournalId) -> Arc<dyn Journal> {
        Arc::new(PiecesProbe {
            journal: self.journal.checkpoint(id),
            adapter: self.adapter().to_owned(),
            uploads: self.uploads.clone(),
        })
    }
}

#[async_trait]
impl ReadJournal for PiecesProbe {
    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        self.journal.tail(from).await
    }

    async fn check_tail(&self) -> Result<CheckedTail, Error> {
        self.journal.check_tail().await
    }

    async fn describe(&self) -> Result<JournalDescription, Error> {
        self.journal.describe().await
    }

    fn read_checkpoint(&self, id: JournalId) -> Arc<dyn ReadJournal> {
        self.checkpoint(id)
    }
}

#[async_trait]
impl Journal for PiecesProbe {
    async fn append(&self, piece: Entry) -> Result<Position, AppendError> {
        self.journal.append(piece).await
    }

    async fn appender(&self) -> Result<Box<dyn Appender>, Error> {
        let appender = self.journal.appender().await?;
        let adapter = self.adapter.clone();
        let uploads = self.uploads.clone();
        Ok(Box::new(UploadProbe {
            appender,
            adapter,
            uploads,
            sent: AtomicU32::new(0),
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
        self.journal.begin_checkpoint(replaces, bytes_max).await
    }

    async fn finish_checkpoint(
        &self,
        id: JournalId,
        checkpoint: RegisteredCheckpoint,
    ) -> Result<(), Error> {
        self.journal.finish_checkpoint(id, checkpoint).await
    }

    fn checkpoint(&self, id: JournalId) -> Arc<dyn Journal> {
        self.journal.checkpoint(id)
    }
}

#[async_trait]
impl Appender for UploadProbe {
    async fn append(&self, pieces: Vec<Entry>) -> Vec<AppendTicket> {
        let mut tickets = Vec::new();
        for piece in pieces {
            let is_last =
                CheckpointManifest::decode(&piece.payload).is_ok_and(|manifest| manifest.is_some());
            self.uploads
                .pass(
                    &self.adapter,
                    Step::Piece(self.sent.fetch_add(1, Ordering::Relaxed)),
                )
                .await;
            tickets.extend(self.appender.append(vec![piece]).await);
            if let Some(last) = tickets.pop_if(|_| is_last) {
                let appended = last.await;
                let (answer, ticket) = AppendTicket::new();
                if appended.is_ok() {
                    self.uploads.pass(&self.adapter, Step::Written).await;
                }
                let _ = answer.send(appended);
                tickets.push(ticket);
            }
        }
        tickets
    }

    fn term(&self) -> u64 {
        self.appender.term()
    }
}

struct AppendProbe {
    appender: Box<dyn Appender>,
    checks: Arc<EntryChecks>,
}

#[async_trait]
impl Appender for AppendProbe {
    async fn append(&self, entries: Vec<Entry>) -> Vec<AppendTicket> {
        let entries = entries
            .into_iter()
            .map(|entry| self.checks.check_sent(entry))
            .collect();
        self.appender.append(entries).await
    }

    fn term(&self) -> u64 {
        self.appender.term()
    }
}

impl EntryChecks {
    /// Checks an entry that the adapter sends.
    fn check_sent(&self, entry: Entry) -> Entry {
        let Ok(mut body) = command::decode(entry.payload.clone()) else {
            self.history.violated(format!(
                "{} sends an entry that cannot be decoded",
                self.name
            ));
            return entry;
        };
        let mut state = self.state.lock();
        let mut violations = Vec::new();
        if body.producer != Position::NONE {
            state.own_producers.insert(body.producer);
        }
        let first = state.proposed.insert((body.producer, body.seq));
        for command in body.commands.iter().filter(|_| first) {
            let Command::Expire { lease, renewed_at } = command else {
                continue;
            };
            let Some(ttl) = state.ttls.get(lease).copied() else {
                continue;
            };
            let since = state
                .received_at
                .get(renewed_at)
                .copied()
                .unwrap_or(state.began);
            let now = Instant::now();
            // Compute how much of the time since the renewal counts towards the TTL. Leave out each
            // long gap in which this process received none of its own entries, because renewals may
            // have been lost during such a gap.
            let times = || state.own_received_at.iter().copied().chain([now]);
            let gaps = times()
                .zip(times().skip(1))
                .filter(|(from, to)| *to - *from > CLOCK_GAP_MAX);
            let mut counted = now - since;
            let mut resumed = None;
            for (from, to) in gaps {
                counted = counted.saturating_sub(to.saturating_duration_since(from.max(since)));
                resumed = Some(to);
            }
            if counted < ttl {
                violations.push(format!(
                    "proposed the expiry of lease {lease} {:?} after its renewal, of which {counted:?} count; its \
                     TTL is {ttl:?}",
                    now - since
                ));
            }
            // No lease may expire for a period of `GRACE` after such a gap has ended or the
            // journal's leader has changed. The check skips the first `PROPOSAL_DELAY` of that
            // period, because the adapter may still send an expiry that it decided on before the
            // period began.
            for (ended, what) in [
                (resumed, "its entries were committed again"),
                (state.leader_changed_at, "another leader's first entry"),
            ] {
                if let Some(since) = ended
                    .map(|at| now - at)
                    .filter(|since| (PROPOSAL_DELAY..GRACE).contains(since))
                {
                    violations.push(format!(
                        "proposed the expiry of lease {lease} {since:?} after {what}"
                    ));
                }
            }
        }
        for note in body.commands.iter().filter_map(CheckpointNoteCommand::read) {
            if let CheckpointNoteCommand::Content { marker, hash } = note {
                state.contents.insert(marker, hash);
            }
        }
        let mut sent = entry;
        if self.bug == Some(PlantedBug::Renumbered) && body.producer != Position::NONE {
            let number = state.renumbered.entry(body.producer).or_default();
            *number += 1;
            body.seq = *number;
            sent = Entry {
                urgent: sent.urgent,
                ..Entry::new(command::encode(&body))
            };
        }
        drop(state);
        violations
            .into_iter()
            .for_each(|why| self.history.violated(format!("{}: {why}", self.name)));
        sent
    }

    /// Records a run of entries that the adapter receives.
    fn record_run(&self, mut run: EntryRun) -> EntryRun {
        let now = Instant::now();
        let mut state = self.state.lock();
        if run.term > state.term {
            // A new term means a new leader. Ignore the change if the process has not received an
            // entry of its own yet, because its lease clock starts only with that entry, and then
            // gives every lease its full TTL.
            state.leader_changed_at = (!state.own_received_at.is_empty()).then_some(now);
            state.term = run.term;
        }
        for entry in &run.entries {
            let Ok(body) = command::decode(entry.payload.clone()) else {
                continue;
            };
            state.received_at.entry(entry.position).or_insert(now);
            if state.own_producers.contains(&body.producer) {
                state.own_received_at.push(now);
            }
            for command in &body.commands {
                if let Command::LeaseGrant { id, ttl } = command {
                    state
                        .ttls
                        .insert(*id, Duration::from_secs(u64::try_from(*ttl).unwrap_or(0)));
                }
            }
        }
        if !state.own_received_at.is_empty() {
            state.received_to = Some(CheckedTail {
                start: Position(1),
                tail: run.to,
                term: run.term,
            });
        }
        if self.bug == Some(PlantedBug::ContentUnchecked) {
            run.entries
                .iter_mut()
                .for_each(|entry| state.replace_content_hashes(entry));
        }
        if self.bug == Some(PlantedBug::LostEntry) && self.name.starts_with("a1/") {
            run.entries.retain(|_| {
                state.until_lost = state.until_lost.wrapping_sub(1);
                state.until_lost != 0
            });
        }
        run
    }
}

impl State {
    /// For `PlantedBug::ContentUnchecked`: if the entry reports another adapter's content hash,
    /// replaces that hash with this process's hash for the same marker. The adapter then never sees
    /// a disagreement.
    fn replace_content_hashes(&self, entry: &mut TailEntry) {
        let Ok(mut body) = command::decode(entry.payload.clone()) else {
            return;
        };
        let mut changed = false;
        for command in &mut body.commands {
            let Some(CheckpointNoteCommand::Content { marker, hash }) =
                CheckpointNoteCommand::read(command)
            else {
                continue;
            };
            if let Some(own) = self.contents.get(&marker).filter(|own| **own != hash) {
                *command = CheckpointNoteCommand::Content { marker, hash: *own }.command();
                changed = true;
            }
        }
        if changed {
            entry.payload = command::encode(&body);
        }
    }
}
