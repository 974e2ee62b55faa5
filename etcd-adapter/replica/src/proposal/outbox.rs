//! Entries that this adapter has sent and not seen applied: the producer's side of at-most-once
//! delivery (idempotent producer).
//!
//! The [`ProposalOutbox`] only keeps state: it runs no task and does no I/O. The sending task adds
//! entries to it, and the applier reports their outcomes. Each of the two holds its lock only for a
//! moment.
//!
//! - A sequence number belongs to one entry, for ever. An entry is sent again with the same bytes.
//! - A caller is answered only when its entry comes back through the journal's tail and is applied.
//!   The outcome of an append decides when to send again, nothing else.
//! - A new `Hello` ends the old producer, and apply skips the entries of an ended producer. So once
//!   that `Hello` is applied, the unresolved entries (sent, but not seen applied) have not taken
//!   effect and never will.

use std::collections::VecDeque;

use journal_client::assert_promise;
use proto::Position;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use super::queues::SharePermit;
use super::{ProposeError, ProposeResult};
use crate::name::DirectoryIdentity;
use crate::partitions::PendingGrowth;
use etcd_state::command::{Caller, Command};
use etcd_state::mvcc::CommandReply;

/// Bytes that an entry costs beside its commands.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// One command, with its deadline for being sent, and the channel for its reply if a caller waits.
pub struct PendingCommand {
    pub command: Command,
    /// The client that sent the command, if it is not the adapter's own.
    pub caller: Option<Caller>,
    pub bytes: usize,
    pub waiter: ReplyWaiter,
    /// Counts the command against its user's limit, until the command is applied or dropped.
    pub user_permit: Option<OwnedSemaphorePermit>,
    /// The same for its partition's share. `None` while the command waits in the partition's queue.
    pub share_permit: Option<SharePermit<PendingCommand>>,
}

pub enum ReplyWaiter {
    WaitsUntil(Instant, oneshot::Sender<ProposeResult>),
    /// Like `WaitsUntil`, but the command is sent even while another adapter serves the clients (a
    /// failover). Its caller is a part of this adapter, and so cannot move to the other one.
    StaysUntil(Instant, oneshot::Sender<ProposeResult>),
    DropAfter(Instant),
}

impl PendingCommand {
    /// Whether the command should still be sent. A caller that times out closes its channel, but
    /// the deadline is checked too. After a pause of the whole process, the sending task may run
    /// before the caller has noticed its timeout.
    pub fn is_still_wanted(&self) -> bool {
        match &self.waiter {
            ReplyWaiter::WaitsUntil(until, answer) | ReplyWaiter::StaysUntil(until, answer) => {
                Instant::now() < *until && !answer.is_closed()
            }
            ReplyWaiter::DropAfter(until) => Instant::now() < *until,
        }
    }

    /// Whether this is a client's command, and its caller gives up before `answered`.
    pub fn is_late(&self, answered: Instant) -> bool {
        matches!(self.waiter, ReplyWaiter::WaitsUntil(until, _) if until < answered)
    }

    /// Drops the command, and tells its caller why.
    pub fn refuse(self, why: ProposeError) {
        if let ReplyWaiter::WaitsUntil(_, answer) | ReplyWaiter::StaysUntil(_, answer) = self.waiter
        {
            let _ = answer.send(Err(why));
        }
    }
}

/// An entry that was sent and is not seen applied yet.
pub struct SentEntry {
    pub seq: u64,
    pub entry: journal_client::Entry,
    pub commands: Vec<PendingCommand>,
    /// Reads that arrived before this entry was first sent, and are confirmed by it. If the entry
    /// is sent again, these reads stop waiting for it, and ask the journal for its tail instead.
    pub readers: Vec<oneshot::Sender<()>>,
    pub first_sent: Instant,
    /// Counts the commands against their partitions' quotas.
    pub growth: PendingGrowth,
}

impl SentEntry {
    /// The entry's size: the sum of the sizes that were estimated when its commands were proposed,
    /// plus an overhead. Without the overhead, an entry with only a status report would count as
    /// zero bytes.
    fn bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES
            + self
                .commands
                .iter()
                .map(|pending| pending.bytes)
                .sum::<usize>()
    }
}

/// The applier's report about an entry that concerns this adapter.
#[derive(Debug)]
pub enum OwnEntryReport {
    /// An entry of this adapter took effect.
    Applied {
        producer: Position,
        seq: u64,
        replies: Vec<CommandReply>,
    },
    /// An entry of this adapter was skipped, although its producer is live.
    Skipped {
        producer: Position,
        seq: u64,
        position: Position,
    },
    /// A `Hello` in this adapter's name began a producer.
    Started { nonce: u64, position: Position },
    /// Apply refused a `Hello` in this adapter's name. `current` is the producer that has the name.
    Refused { nonce: u64, current: Position },
    /// The producer in this adapter's name was declared gone.
    Gone { producer: Position },
}

/// What the sending task must do because of an [`OwnEntryReport`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposalSenderAction {
    None,
    /// This process's `Hello` was applied: no unresolved entry ever took effect.
    Started,
    /// Send `Hello` again.
    NeedsHello,
    /// Another process has this adapter's name.
    Replaced,
    /// Apply skipped an entry, although the journal acknowledged that entry and all that were sent
    /// before it.
    Contradiction {
        seq: u64,
        position: Position,
    },
}

/// The state of the producer's side.
pub struct ProposalOutbox {
    identity: DirectoryIdentity,
    /// This process's producer, once its `Hello` was applied and as long as it lives.
    producer: Option<Position>,
    /// The producer that the store has for this adapter's name.
    current: Position,
    /// The nonce of the `Hello` that is under way.
    pending_hello: Option<u64>,
    /// The nonces of all `Hello`s that this process sent.
    nonces: Vec<u64>,
    seq: u64,
    pub unresolved: VecDeque<SentEntry>,
    /// Bytes of the unresolved entries.
    bytes: usize,
    /// The sequence number and position of each entry of this adapter that apply skipped. No entry
    /// may be both here and in `acknowledged`: that would be a
    /// [`ProposalSenderAction::Contradiction`]. Both lists are kept, because either the skip or the
    /// acknowledgement may be reported first.
    skipped: VecDeque<(u64, Position)>,
    /// This adapter's entries that were acknowledged when they were first sent. All earlier entries
    /// of the same stream were acknowledged, too.
    acknowledged: VecDeque<(u64, Position)>,
    /// True from the moment when this process's `Hello` is applied until `take_unresolved` removes
    /// the entries of the earlier producer.
    unsettled: bool,
}

/// Maximum length of each of the lists `skipped` and `acknowledged`. Older entries are no longer
/// checked for a contradiction.
const SKIPPED_MAX: usize = 1024;

impl ProposalOutbox {
    pub fn new(current: Position, identity: DirectoryIdentity) -> Self {
        ProposalOutbox {
            identity,
            producer: None,
            current,
            pending_hello: None,
            nonces: Vec::new(),
            seq: 0,
            unresolved: VecDeque::new(),
            bytes: 0,
            skipped: VecDeque::new(),
            acknowledged: VecDeque::new(),
            unsettled: false,
        }
    }

    pub fn producer(&self) -> Option<Position> {
        self.producer
    }

    /// The producer for which entries may be numbered now. `None` until `take_unresolved` has
    /// removed the entries of the earlier producer.
    pub fn ready_producer(&self) -> Option<Position> {
        self.producer.filter(|_| !self.unsettled)
    }

    /// The producer that the next `Hello` must replace.
    pub fn current(&self) -> Position {
        self.current
    }

    pub fn pending_hello(&self) -> Option<u64> {
        self.pending_hello
    }

    /// Whether this process sent a `Hello` with this nonce.
    pub fn has_sent_hello(&self, nonce: u64) -> bool {
        self.nonces.contains(&nonce)
    }

    /// A `Hello` with this nonce is about to be sent.
    pub fn begin_hello(&mut self, nonce: u64) {
        self.pending_hello = Some(nonce);
        self.nonces.push(nonce);
    }

    /// Takes the next sequence number. This producer never uses it again.
    pub fn next_sequence_number(&mut self) -> u64 {
        debug_assert!(self.producer.is_some(), "only a producer numbers entries");
        self.seq += 1;
        self.seq
    }

    /// An entry is about to be sent for the first time.
    pub fn push(&mut self, sent: SentEntry) {
        // Replies are matched by number, so a wrong number would acknowledge another entry's writes.
        let follows = self
            .unresolved
            .back()
            .is_none_or(|last| last.seq + 1 == sent.seq);
        assert_promise!(
            follows && sent.seq == self.seq,
            "entry {} does not have the next sequence number",
            sent.seq
        );
        self.bytes += sent.bytes();
        self.unresolved.push_back(sent);
    }

    /// Bytes of the unresolved entries, whether or not a caller still waits for them.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes all unresolved entries, once it is certain that they never took effect.
    pub fn take_unresolved(&mut self) -> VecDeque<SentEntry> {
        self.unsettled = false;
        self.bytes = 0;
        std::mem::take(&mut self.unresolved)
    }

    /// Takes the unresolved entries, unless they belong to the present producer and so may still
    /// take effect. That happens if a second `Hello` is applied while the sending task acts on the
    /// first, because the task then gets another [`ProposalSenderAction::Started`] after it has
    /// sent entries.
    pub fn take_of_ended_producer(&mut self) -> VecDeque<SentEntry> {
        if self.unsettled {
            self.take_unresolved()
        } else {
            VecDeque::new()
        }
    }

    /// Processes a report of the applier. Replies to applied entries are appended to `answered`.
    pub fn on_applied(
        &mut self,
        report: OwnEntryReport,
        answered: &mut Vec<(SentEntry, Vec<CommandReply>)>,
    ) -> ProposalSenderAction {
        match report {
            OwnEntryReport::Applied {
                producer,
                seq,
                replies,
            } => {
                debug_assert!(
                    self.producer != Some(producer) || seq <= self.seq,
                    "entry {seq} took effect, but this producer has numbered only {}",
                    self.seq
                );
                if self.producer == Some(producer)
                    && self.unresolved.front().is_some_and(|sent| sent.seq == seq)
                {
                    let sent = self.unresolved.pop_front().expect("it is at the front");
                    self.bytes -= sent.bytes();
                    debug_assert_eq!(self.bytes == 0, self.unresolved.is_empty());
                    answered.push((sent, replies));
                }
                ProposalSenderAction::None
            }
            OwnEntryReport::Skipped {
                producer,
                seq,
                position,
            } => {
                if self.producer != Some(producer) {
                    return ProposalSenderAction::None;
                }
                remember(&mut self.skipped, (seq, position));
                if self.acknowledged.contains(&(seq, position)) {
                    ProposalSenderAction::Contradiction { seq, position }
                } else {
                    ProposalSenderAction::None
                }
            }
            OwnEntryReport::Started { nonce, position } => {
                self.current = position;
                if self.nonces.contains(&nonce) {
                    self.producer = Some(position);
                    self.seq = 0;
                    self.skipped.clear();
                    self.acknowledged.clear();
                    self.unsettled = true;
                    if self.pending_hello == Some(nonce) {
                        self.pending_hello = None;
                    }
                    return ProposalSenderAction::Started;
                }
                match self.producer.take() {
                    // The nonce has this data directory's identity, so this is a delayed `Hello` of
                    // the process that ran before the restart. That process is dead, so take the
                    // name from it.
                    None if self.identity.drew(nonce) => ProposalSenderAction::NeedsHello,
                    _ => ProposalSenderAction::Replaced,
                }
            }
            OwnEntryReport::Refused { nonce, current } => {
                self.current = current;
                if self.pending_hello == Some(nonce) && self.producer != Some(current) {
                    self.pending_hello = None;
                    ProposalSenderAction::NeedsHello
                } else {
                    ProposalSenderAction::None
                }
            }
            OwnEntryReport::Gone { producer } => {
                if self.current == producer {
                    self.current = Position::NONE;
                }
                if self.producer == Some(producer) {
                    self.producer = None;
                    ProposalSenderAction::NeedsHello
                } else {
                    ProposalSenderAction::None
                }
            }
        }
    }

    /// Records that this entry was acknowledged when it was first sent, as were all earlier entries
    /// of its stream. So no sequence number is missing before this entry, and apply must execute it
    /// as long as its producer lives. Returns a contradiction if apply has skipped it.
    pub fn acknowledge(&mut self, seq: u64, position: Position) -> ProposalSenderAction {
        remember(&mut self.acknowledged, (seq, position));
        if self.skipped.contains(&(seq, position)) {
            ProposalSenderAction::Contradiction { seq, position }
        } else {
            ProposalSenderAction::None
        }
    }
}

fn remember(list: &mut VecDeque<(u64, Position)>, what: (u64, Position)) {
    list.push_back(what);
    if list.len() > SKIPPED_MAX {
        list.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(seq: u64) -> SentEntry {
        SentEntry {
            growth: PendingGrowth::default(),
            seq,
            entry: journal_client::Entry::new("x"),
            commands: Vec::new(),
            readers: Vec::new(),
            first_sent: Instant::now(),
        }
    }

    fn not_started() -> ProposalOutbox {
        ProposalOutbox::new(Position::NONE, DirectoryIdentity::default())
    }

    fn started() -> ProposalOutbox {
        let mut outbox = not_started();
        outbox.begin_hello(7);
        assert_eq!(
            outbox.on_applied(
                OwnEntryReport::Started {
                    nonce: 7,
                    position: Position(3)
                },
                &mut Vec::new()
            ),
            ProposalSenderAction::Started
        );
        outbox
    }

    fn applied(producer: u64, seq: u64) -> OwnEntryReport {
        OwnEntryReport::Applied {
            producer: Position(producer),
            seq,
            replies: Vec::new(),
        }
    }

    #[tokio::test]
    async fn an_entry_is_answered_once_however_often_it_arrives() {
        let mut outbox = started();
        let seq = outbox.next_sequence_number();
        outbox.push(sent(seq));
        let mut answered = Vec::new();
        outbox.on_applied(applied(3, 1), &mut answered);
        outbox.on_applied(applied(3, 1), &mut answered);
        assert_eq!(answered.len(), 1);
        assert!(outbox.unresolved.is_empty());
    }

    #[tokio::test]
    async fn the_same_number_from_another_producer_is_ignored() {
        let mut outbox = started();
        let seq = outbox.next_sequence_number();
        outbox.push(sent(seq));
        let mut answered = Vec::new();
        outbox.on_applied(applied(2, 1), &mut answered);
        assert!(answered.is_empty());
    }

    /// When a `Hello` replaces a producer, apply reports the start of the new producer first, and
    /// then the end of the old one. The second report must not end the new producer.
    #[tokio::test]
    async fn a_late_end_of_the_previous_producer_is_ignored() {
        let mut outbox = started();
        outbox.take_unresolved();
        for _ in 0..2 {
            let seq = outbox.next_sequence_number();
            outbox.push(sent(seq));
        }
        outbox.begin_hello(8);
        let started = OwnEntryReport::Started {
            nonce: 8,
            position: Position(9),
        };
        let mut answered = Vec::new();
        let reports = [
            applied(3, 1),
            applied(3, 2),
            started,
            OwnEntryReport::Gone {
                producer: Position(3),
            },
        ];
        let actions: Vec<ProposalSenderAction> = reports
            .into_iter()
            .map(|report| outbox.on_applied(report, &mut answered))
            .collect();
        assert_eq!(
            actions,
            [
                ProposalSenderAction::None,
                ProposalSenderAction::None,
                ProposalSenderAction::Started,
                ProposalSenderAction::None
            ]
        );
        assert_eq!(answered.len(), 2);
        assert!(outbox.take_unresolved().is_empty());
        assert_eq!(
            (outbox.ready_producer(), outbox.current()),
            (Some(Position(9)), Position(9))
        );
    }

    #[tokio::test]
    async fn a_newer_hello_of_the_same_name_ends_this_process() {
        let theirs = DirectoryIdentity(5).nonce(99);
        let action_of = |mut outbox: ProposalOutbox, nonce| {
            outbox.on_applied(
                OwnEntryReport::Started {
                    nonce,
                    position: Position(9),
                },
                &mut Vec::new(),
            )
        };
        assert_eq!(
            [action_of(started(), 99), action_of(started(), theirs)],
            [ProposalSenderAction::Replaced; 2]
        );
        assert_eq!(
            [
                action_of(not_started(), 99),
                action_of(not_started(), theirs)
            ],
            [
                ProposalSenderAction::NeedsHello,
                ProposalSenderAction::Replaced
            ]
        );
    }

    #[tokio::test]
    async fn a_refused_hello_is_sent_again_with_the_current_producer() {
        let mut outbox = not_started();
        outbox.begin_hello(7);
        let refused = || OwnEntryReport::Refused {
            nonce: 7,
            current: Position(5),
        };
        assert_eq!(
            outbox.on_applied(refused(), &mut Vec::new()),
            ProposalSenderAction::NeedsHello
        );
        assert_eq!(outbox.current(), Position(5));
        // If a `Hello` is in the journal twice, apply accepts the first copy and refuses the
        // second. That refusal needs no action.
        let mut outbox = started();
        let duplicate = OwnEntryReport::Refused {
            nonce: 7,
            current: Position(3),
        };
        assert_eq!(
            outbox.on_applied(duplicate, &mut Vec::new()),
            ProposalSenderAction::None
        );
    }

    #[tokio::test]
    async fn new_numbers_wait_until_old_ones_are_resolved() {
        let mut outbox = started();
        assert_eq!(outbox.ready_producer(), None);
        outbox.take_unresolved();
        assert_eq!(outbox.ready_producer(), Some(Position(3)));
    }

    #[tokio::test]
    async fn an_acknowledged_entry_cannot_be_skipped() {
        let skipped = || OwnEntryReport::Skipped {
            producer: Position(3),
            seq: 1,
            position: Position(5),
        };
        let contradiction = ProposalSenderAction::Contradiction {
            seq: 1,
            position: Position(5),
        };
        let mut outbox = started();
        assert_eq!(
            outbox.on_applied(skipped(), &mut Vec::new()),
            ProposalSenderAction::None
        );
        assert_eq!(outbox.acknowledge(1, Position(5)), contradiction);
        let mut outbox = started();
        assert_eq!(
            outbox.acknowledge(1, Position(5)),
            ProposalSenderAction::None
        );
        assert_eq!(outbox.on_applied(skipped(), &mut Vec::new()), contradiction);
        // A duplicate of the entry at another position must be skipped, so that skip is no
        // contradiction.
        let mut outbox = started();
        outbox.acknowledge(1, Position(5));
        let copy = OwnEntryReport::Skipped {
            producer: Position(3),
            seq: 1,
            position: Position(6),
        };
        assert_eq!(
            outbox.on_applied(copy, &mut Vec::new()),
            ProposalSenderAction::None
        );
    }

    #[tokio::test]
    async fn after_gone_a_new_producer_numbers_from_one() {
        let mut outbox = started();
        assert_eq!(outbox.next_sequence_number(), 1);
        assert_eq!(
            outbox.on_applied(
                OwnEntryReport::Gone {
                    producer: Position(3)
                },
                &mut Vec::new()
            ),
            ProposalSenderAction::NeedsHello
        );
        assert_eq!(
            (outbox.producer(), outbox.current()),
            (None, Position::NONE)
        );
        outbox.begin_hello(8);
        assert_eq!(
            outbox.on_applied(
                OwnEntryReport::Started {
                    nonce: 8,
                    position: Position(12)
                },
                &mut Vec::new()
            ),
            ProposalSenderAction::Started
        );
        assert_eq!(outbox.next_sequence_number(), 1);
    }
}
