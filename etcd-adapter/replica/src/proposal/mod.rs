//! Proposals: packs client commands into journal entries (batching), and returns the replies that
//! apply computes.
//!
//! [`Proposer`] is the handle: it takes commands and waits for their replies. One task
//! ([`ProposalSendingLoop`]) packs waiting commands into entries and sends them; the applier
//! reports their outcomes. A command gets its reply only when this adapter applies it, and not when
//! the journal acknowledges the append. A command takes effect at most once, whatever happens to
//! connections, leaders and processes.
//!
//! Backpressure: a client's command uses a share of the write path, and waits in that share's queue
//! while the share is in flight (`shares.rs`). Before that, a user without the role `root` must
//! stay within a limit of its own. Overload is bounded by bytes and by time: a command is refused
//! with [`ProposeError::TooMany`] if it finds the queue full, or has waited so long that it could
//! not be answered within its request timeout (`latency.rs`).

mod latency;
mod outbox;
mod queues;
mod shares;
mod task;
mod users;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use proto::Position;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

use latency::SendToApplyLatency;
pub use outbox::OwnEntryReport;
use outbox::{PendingCommand, ProposalOutbox, ProposalSenderAction, ReplyWaiter, SentEntry};
use queues::{PartitionQueues, QueueAdmissionOutcome};
pub use shares::WriteShareId;
use task::BATCH_BYTES_MAX;
pub use task::{ProposalSendingLoop, SelfDescription};
use users::UserWriteLimits;

use crate::partitions::{WriteOp, writes};
use etcd_state::command::{Caller, Command, encoded_len, quota_cost};
use etcd_state::mvcc::CommandReply;

/// Bytes of the commands that are sent and not yet applied, above which only status reports are
/// sent. The shares keep the clients' commands far below it, but this adapter's own have no share.
const SENT_BYTES_MAX: usize = 64 << 20;
/// The queues of the ordinary partitions may hold the memory for requests divided by this number,
/// and so may those of the essential ones. A queued command keeps its request's memory. One flood
/// then takes a sixteenth of that memory, which is well below the share of its connection (a
/// fifth), so the connection still accepts other requests. That matters because an API server sends
/// the Leases of all namespaces over one connection.
const REQUEST_MEMORY_PER_QUEUES: usize = 8;
/// Time after which a command from [`Proposer::submit`] is dropped if it is not sent yet.
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long [`Proposer::is_out_of_space`] stays true after a refusal for lack of space. It turns
/// false earlier if the journal accepts an ordinary (not urgent) command.
const OUT_OF_SPACE_MAX: Duration = Duration::from_secs(60);
/// Bytes that the estimate of a command's size adds to the command's contents.
const COMMAND_OVERHEAD_BYTES: usize = 128;
/// Bytes that the estimate adds for each operation and each comparison of a Txn.
const OP_OVERHEAD_BYTES: usize = 80;
/// Bytes that the estimate adds for each string in a list, such as a list of URLs.
const TEXT_OVERHEAD_BYTES: usize = 8;

/// Why a command has no reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposeError {
    /// No reply arrived within the request timeout. The command may still take effect during one
    /// more request timeout.
    Timeout,
    /// The journal or a quota refuses the command for lack of space. The command is not in the
    /// journal.
    OutOfSpace,
    /// Too many bytes of commands wait already, or the command has waited too long. It was not
    /// sent.
    TooMany,
    /// The command is longer than an entry of the journal can be.
    TooLarge,
    /// The command needs this feature level, which is not in force yet. It was not sent, because
    /// adapters of the previous release would stop at it.
    NeedsLevel(u32),
    /// This adapter stops.
    Stopped,
    /// Clients are served by another adapter now, and this command was not sent from here.
    FailedOver,
}

pub type ProposeResult = Result<CommandReply, ProposeError>;

/// Takes commands. Cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    shared: Arc<ProposerShared>,
}

struct ProposerShared {
    inbox: Mutex<ProposalInbox>,
    outbox: Mutex<ProposalOutbox>,
    /// Wakes the task.
    wake: Arc<Notify>,
    users: UserWriteLimits,
    /// Commands enter and are admitted only under the lock of `inbox`, so none slips past a stop or
    /// a failover.
    partitions: PartitionQueues<PendingCommand>,
    /// Length of the longest command that fits into an entry.
    command_bytes_max: AtomicUsize,
    /// The feature level in force, as far as this adapter has applied the journal. It never falls,
    /// so a command that has passed it once may be sent at any later time.
    level_in_force: AtomicU32,
    timeout: Duration,
}

impl ProposerShared {
    /// Whether an entry can hold a command whose size was estimated as `bytes`. The estimate is
    /// never too low, so the exact size is computed only if the estimate exceeds the limit.
    fn fits(&self, command: &Command, caller: Option<&Caller>, bytes: usize) -> bool {
        let bytes_max = self.command_bytes_max.load(Ordering::Relaxed);
        bytes <= bytes_max || encoded_len(command) + caller.map_or(0, of_caller) <= bytes_max
    }

    /// Refuses content of the feature level `needed`, unless that level is in force.
    fn check_level(&self, needed: u32) -> Result<(), ProposeError> {
        if needed > self.level_in_force.load(Ordering::Relaxed) {
            return Err(ProposeError::NeedsLevel(needed));
        }
        Ok(())
    }
}

#[derive(Default)]
struct ProposalInbox {
    waiting: VecDeque<PendingCommand>,
    /// Reads that the next entry will confirm.
    readers: Vec<oneshot::Sender<()>>,
    /// The next entry is to contain a status report, and is sent even if no command waits.
    report_due: bool,
    /// What the task must do next because of entries that were applied, such as sending a new
    /// `Hello`.
    action: Option<ProposalSenderAction>,
    /// Until this time, the adapter itself refuses ordinary commands, because the journal has just
    /// reported a lack of space.
    out_of_space_until: Option<Instant>,
    /// When the journal last refused a command for lack of space. Reset to `None` once this adapter
    /// applies an ordinary command that it sent after the refusal.
    out_of_space: Option<Instant>,
    last_applied: Option<Instant>,
    latency: SendToApplyLatency,
    stopped: bool,
    /// Clients are served by another adapter.
    failed_over: bool,
    /// This process is ending its producer in order to stop, so it must not begin another one.
    leaving: bool,
}

impl ProposalInbox {
    fn lacks_space_for(&self, command: &Command) -> bool {
        self.out_of_space_until
            .is_some_and(|until| until > Instant::now())
            && !is_urgent(command)
    }
}

impl Proposer {
    /// Proposes a command, and waits until this adapter has applied it, for at most the request
    /// timeout. `caller` is the client that sent it, or `None` for a command of the adapter's own.
    pub async fn propose(&self, command: Command, caller: Option<Caller>) -> ProposeResult {
        self.propose_for(command, caller, false, WriteShareId::Store)
            .await
    }

    /// Like [`Proposer::propose`]. If `is_limited`, the command first waits until its caller has
    /// few enough commands under way, so that users take turns. It then waits for the turn of its
    /// `share`.
    pub async fn propose_for(
        &self,
        command: Command,
        caller: Option<Caller>,
        is_limited: bool,
        share: WriteShareId,
    ) -> ProposeResult {
        self.ask(
            command,
            caller,
            is_limited,
            Some(share),
            ReplyWaiter::WaitsUntil,
        )
        .await
    }

    /// Like [`Proposer::propose`], for a command that the adapter itself issues. It is sent even
    /// during a failover, when another adapter serves the clients and this one refuses their
    /// commands. It needs no share, because such commands are few.
    pub async fn propose_here(&self, command: Command) -> ProposeResult {
        self.ask(command, None, false, None, ReplyWaiter::StaysUntil)
            .await
    }

    async fn ask(
        &self,
        command: Command,
        caller: Option<Caller>,
        is_limited: bool,
        share: Option<WriteShareId>,
        waiter: fn(Instant, oneshot::Sender<ProposeResult>) -> ReplyWaiter,
    ) -> ProposeResult {
        self.shared.check_level(command.level(caller.as_ref()))?;
        let deadline = Instant::now() + self.shared.timeout;
        let bytes = size_of(&command) + caller.as_ref().map_or(0, of_caller);
        if !self.shared.fits(&command, caller.as_ref(), bytes) {
            return Err(ProposeError::TooLarge);
        }
        let user_permit = match (&caller, &share) {
            (Some(caller), Some(share)) if is_limited => Some(
                self.shared
                    .users
                    .admit(&caller.user, share, &command, bytes, deadline)
                    .await?,
            ),
            _ => None,
        };
        let (answer, outcome) = oneshot::channel();
        let waiter = waiter(deadline, answer);
        let mut place = None;
        {
            let mut inbox = self.shared.inbox.lock();
            if inbox.stopped {
                return Err(ProposeError::Stopped);
            }
            if inbox.failed_over && matches!(waiter, ReplyWaiter::WaitsUntil(..)) {
                return Err(ProposeError::FailedOver);
            }
            if inbox.lacks_space_for(&command) {
                return Err(ProposeError::OutOfSpace);
            }
            let pending = PendingCommand {
                command,
                caller,
                bytes,
                waiter,
                user_permit,
                share_permit: None,
            };
            match share {
                None => inbox.waiting.push_back(pending),
                Some(share) => match self.shared.partitions.offer(share, bytes, pending) {
                    QueueAdmissionOutcome::Admitted(pending, permit) => {
                        inbox.waiting.push_back(PendingCommand {
                            share_permit: Some(permit),
                            ..pending
                        });
                    }
                    QueueAdmissionOutcome::Queued(queued) => place = Some(queued),
                    QueueAdmissionOutcome::Refused => return Err(ProposeError::TooMany),
                },
            }
        }
        if place.is_none() {
            self.shared.wake.notify_one();
        }
        match timeout_at(deadline, outcome).await {
            Ok(Ok(outcome)) => outcome,
            // The command was dropped without a reply. Before the deadline, that happens only when
            // this adapter stops.
            Ok(Err(_)) if Instant::now() < deadline => Err(ProposeError::Stopped),
            Err(_) if place.as_ref().is_some_and(|place| place.withdraw()) => {
                Err(ProposeError::TooMany)
            }
            Ok(Err(_)) | Err(_) => Err(ProposeError::Timeout),
        }
    }

    /// Proposes a command of this adapter's own, and does not wait. If the command cannot be sent
    /// soon, it is dropped. The caller then decides later, with newer information, whether to
    /// propose it again. If commands were kept instead, a lease expiry from before an outage would
    /// take effect right after the outage, before the lease's owner could renew it.
    pub fn submit(&self, command: Command) {
        if let Err(why) = self.shared.check_level(command.level(None)) {
            return tracing::debug!(?why, "dropping a command of this adapter");
        }
        let bytes = size_of(&command);
        let waiter = ReplyWaiter::DropAfter(Instant::now() + SUBMIT_TIMEOUT);
        let pending = PendingCommand {
            command,
            caller: None,
            bytes,
            waiter,
            user_permit: None,
            share_permit: None,
        };
        self.shared.inbox.lock().waiting.push_back(pending);
        self.shared.wake.notify_one();
    }

    /// Lets a read be confirmed by the entry that is about to be sent, if there is one. The
    /// receiver resolves once that entry is applied and visible to reads. This confirms the read,
    /// because the entry is first sent after this call, and so follows every write that was
    /// acknowledged before the call. The receiver fails if the entry must be sent again, or is
    /// given up.
    pub fn confirm_read(&self) -> Option<oneshot::Receiver<()>> {
        let mut inbox = self.shared.inbox.lock();
        if inbox.waiting.is_empty() {
            return None;
        }
        let (reader, arrived) = oneshot::channel();
        inbox.readers.push(reader);
        Some(arrived)
    }

    /// Sends a status report now. The receiver resolves once the report is applied and visible to
    /// reads, and fails if its append stream breaks first.
    pub fn report(&self) -> oneshot::Receiver<()> {
        let (reader, arrived) = oneshot::channel();
        let mut inbox = self.shared.inbox.lock();
        inbox.report_due = true;
        inbox.readers.push(reader);
        drop(inbox);
        self.shared.wake.notify_one();
        arrived
    }

    /// Ends this process's producer, so that the other adapters need not wait for a timeout to
    /// learn that it has stopped. No command can be sent after that.
    pub async fn leave(&self) {
        let Some(producer) = self.producer() else {
            return;
        };
        self.shared.inbox.lock().leaving = true;
        let _ = self
            .propose_here(Command::Gone {
                producer,
                last_entry: Position::NONE,
            })
            .await;
    }

    /// Takes the applier's reports about this adapter's entries, in the order of the journal, once
    /// reads can see the entries' effects. Answers the callers that wait for them.
    pub fn on_applied(&self, reports: Vec<OwnEntryReport>) {
        let mut answered = Vec::new();
        let mut action = ProposalSenderAction::None;
        {
            let mut outbox = self.shared.outbox.lock();
            for report in reports {
                match outbox.on_applied(report, &mut answered) {
                    ProposalSenderAction::None => {}
                    // A later action replaces an earlier one, unless the earlier one is final.
                    next if !is_final(action) => action = next,
                    _ => {}
                }
            }
        }
        if !answered.is_empty() || action != ProposalSenderAction::None {
            let mut inbox = self.shared.inbox.lock();
            if let Some((sent, _)) = answered.last() {
                inbox.last_applied = Some(sent.first_sent);
                inbox.latency.observe(sent.first_sent.elapsed());
            }
            if let Some(refused) = inbox.out_of_space {
                let needs_space = |pending: &PendingCommand| !is_urgent(&pending.command);
                let proves_space = |(sent, _): &(SentEntry, _)| {
                    sent.first_sent > refused && sent.commands.iter().any(needs_space)
                };
                if answered.iter().any(proves_space) {
                    tracing::info!("the journal has space again, and takes writes");
                    inbox.out_of_space = None;
                }
            }
            if action != ProposalSenderAction::None
                && !inbox.leaving
                && !inbox.action.is_some_and(is_final)
            {
                inbox.action = Some(action);
            }
        }
        for (sent, replies) in answered {
            // Before the replies, so that a client's next put does not count this one twice.
            drop(sent.growth);
            for (pending, reply) in sent.commands.into_iter().zip(replies) {
                if let ReplyWaiter::WaitsUntil(_, answer) | ReplyWaiter::StaysUntil(_, answer) =
                    pending.waiter
                {
                    let _ = answer.send(Ok(reply));
                }
            }
            for reader in sent.readers {
                let _ = reader.send(());
            }
        }
        self.shared.wake.notify_one();
    }

    /// The time at which this adapter first sent the latest of its own entries that it has applied.
    /// The journal accepted entries at least until then. The time of applying would not prove this,
    /// because the journal may deliver the entry long after it stopped accepting new entries.
    pub fn last_applied(&self) -> Option<Instant> {
        self.shared.inbox.lock().last_applied
    }

    /// Whether the journal refuses ordinary commands for lack of space, judging by this adapter's
    /// recent appends.
    pub fn is_out_of_space(&self) -> bool {
        self.shared
            .inbox
            .lock()
            .out_of_space
            .is_some_and(|refused| refused.elapsed() < OUT_OF_SPACE_MAX)
    }

    /// Called when the journal has a new leader. Stops refusing ordinary commands for lack of
    /// space, because perhaps only the old leader's disk was short of space.
    pub fn on_new_leader(&self) {
        self.shared.inbox.lock().out_of_space_until = None;
    }

    /// Called with the feature level in force, before the entry that has raised it is answered.
    pub fn set_level_in_force(&self, level: u32) {
        self.shared.level_in_force.store(level, Ordering::Relaxed);
    }

    /// Whether this process sent a `Hello` with this nonce.
    pub fn has_sent_hello(&self, nonce: u64) -> bool {
        self.shared.outbox.lock().has_sent_hello(nonce)
    }

    /// This process's producer, while it lives.
    pub fn producer(&self) -> Option<Position> {
        self.shared.outbox.lock().producer()
    }

    /// Returns the number of entries that were sent but are not applied yet, and the number of
    /// commands that wait to be sent.
    pub fn depth(&self) -> (usize, usize) {
        let queued = self.shared.partitions.queued_commands();
        (
            self.shared.outbox.lock().unresolved.len(),
            self.shared.inbox.lock().waiting.len() + queued,
        )
    }

    /// Refuses new commands and drops the waiting ones. Called once apply has stopped, because this
    /// adapter could never answer them. Status reports are still sent, and commands that were sent
    /// may still take effect.
    pub fn refuse(&self) {
        let mut inbox = self.shared.inbox.lock();
        inbox.stopped = true;
        self.shared.partitions.withdraw_all();
        inbox.waiting.clear();
        inbox.readers.clear();
    }

    /// Sets whether clients are served by another adapter. If so, unsent commands of clients fail
    /// with [`ProposeError::FailedOver`]. Callers of commands that were sent keep waiting.
    pub fn set_failed_over(&self, failed_over: bool) {
        let mut inbox = self.shared.inbox.lock();
        inbox.failed_over = failed_over;
        if !failed_over {
            return;
        }
        for pending in std::mem::take(&mut inbox.waiting)
            .into_iter()
            .chain(self.shared.partitions.withdraw_all())
        {
            match pending.waiter {
                ReplyWaiter::WaitsUntil(_, answer) => {
                    drop(answer.send(Err(ProposeError::FailedOver)))
                }
                waiter => inbox
                    .waiting
                    .push_back(PendingCommand { waiter, ..pending }),
            }
        }
    }

    pub fn is_failed_over(&self) -> bool {
        self.shared.inbox.lock().failed_over
    }

    /// Fails all callers because this adapter stops, and refuses new commands.
    pub fn stop(&self) {
        self.refuse();
        self.shared.outbox.lock().take_unresolved();
    }
}

/// Whether the action is final: no later report replaces it.
fn is_final(action: ProposalSenderAction) -> bool {
    matches!(
        action,
        ProposalSenderAction::Replaced | ProposalSenderAction::Contradiction { .. }
    )
}

/// Whether a command is admitted when space is short. This is true of all commands that use no
/// quota: they either free space, or are essential to the cluster. A Txn that only deletes counts
/// as such a command, because a Kubernetes API server deletes with such Txns.
fn is_urgent(command: &Command) -> bool {
    quota_cost(command) == 0
}

/// Whether the command has a put with `ignore_value`.
fn keeps_a_value(command: &Command) -> bool {
    let mut any = false;
    writes(command, &mut |write| {
        any |= matches!(write, WriteOp::Put(put) if put.ignore_value)
    });
    any
}

/// Upper bound on the encoded size of a `Caller` in an entry.
fn of_caller(caller: &Caller) -> usize {
    const NUMBERS_BYTES: usize = 21;
    NUMBERS_BYTES + caller.user.len()
}

/// Estimates the bytes that a command takes in an entry: never too few, and not many more. The
/// exception is a command with `ignore_value`, which counts as a whole batch, and so gets an entry
/// and its partition's share for itself. It writes a key's existing value again, and that value's
/// length is not known here, because a command ahead of it may replace the value.
fn size_of(command: &Command) -> usize {
    use etcd_state::command::{Compare, CompareTarget, Op, Put, Txn};
    fn of_put(put: &Put) -> usize {
        put.key.len() + put.value.len()
    }
    fn of_txn(txn: &Txn) -> usize {
        let compares: usize = txn.compare.iter().map(of_compare).sum();
        let ops: usize = txn.success.iter().chain(&txn.failure).map(of_op).sum();
        compares + ops
    }
    fn of_compare(compare: &Compare) -> usize {
        let value = match &compare.target {
            CompareTarget::Value(value) => value.len(),
            _ => 0,
        };
        OP_OVERHEAD_BYTES + compare.key.len() + compare.range_end.len() + value
    }
    fn of_texts(texts: &[String]) -> usize {
        texts
            .iter()
            .map(|text| TEXT_OVERHEAD_BYTES + text.len())
            .sum()
    }
    fn of_op(op: &Op) -> usize {
        OP_OVERHEAD_BYTES
            + match op {
                Op::Range(range) => range.key.len() + range.range_end.len(),
                Op::Put(put) => of_put(put),
                Op::DeleteRange(delete) => delete.key.len() + delete.range_end.len(),
                Op::Txn(txn) => of_txn(txn),
                Op::Empty => 0,
            }
    }
    let kept_values = if keeps_a_value(command) {
        BATCH_BYTES_MAX
    } else {
        0
    };
    COMMAND_OVERHEAD_BYTES
        + kept_values
        + match command {
            Command::Put(put) => of_put(put),
            Command::DeleteRange(delete) => delete.key.len() + delete.range_end.len(),
            Command::Txn(txn) => of_txn(txn),
            Command::MemberAdd { peer_urls, .. } | Command::MemberUpdate { peer_urls, .. } => {
                of_texts(peer_urls)
            }
            Command::Hello(hello) => {
                hello.name.len() + of_texts(&hello.peer_urls) + of_texts(&hello.client_urls)
            }
            Command::Downgrade { target } => target.as_ref().map_or(0, String::len),
            Command::Note { body, .. } => body.len(),
            Command::Auth(_) => encoded_len(command),
            Command::Compact { .. }
            | Command::Restored { .. }
            | Command::LeaseGrant { .. }
            | Command::LeaseRevoke { .. }
            | Command::KeepAlive { .. }
            | Command::Expire { .. }
            | Command::Alarm { .. }
            | Command::MemberPromote { .. }
            | Command::MemberRemove { .. }
            | Command::MemberForget { .. }
            | Command::MoveLeader { .. }
            | Command::Gone { .. }
            | Command::RaiseLevel { .. } => 0,
        }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use etcd_state::command::*;

    fn big() -> Bytes {
        vec![7; 10_000].into()
    }

    fn txn(compare: Vec<Compare>, ops: Vec<Op>) -> Txn {
        Txn {
            compare,
            success: ops.clone(),
            failure: ops,
        }
    }

    /// Each of these errors promises that the command was not sent, so the command must have left
    /// the queue.
    #[tokio::test(start_paused = true)]
    async fn a_queued_command_ends_with_a_timeout_a_failover_or_a_stop() {
        for error in [
            ProposeError::TooMany,
            ProposeError::FailedOver,
            ProposeError::Stopped,
        ] {
            let (proposer, _proposals) = ProposalSendingLoop::for_tests(Arc::new(
                journal_client::MemoryJournal::new("shares"),
            ));
            let put = || {
                let put = Command::Put(Put {
                    value: vec![7; 1 << 20].into(),
                    ..Default::default()
                });
                let share = WriteShareId::Partition {
                    name: "events".into(),
                    is_essential: false,
                };
                Box::pin(proposer.propose_for(put, None, false, share))
            };
            let mut admitted = put();
            let mut queued = put();
            assert!(
                futures::poll!(&mut admitted).is_pending()
                    && futures::poll!(&mut queued).is_pending()
            );
            assert_eq!(proposer.shared.partitions.queued_commands(), 1);
            match error {
                ProposeError::FailedOver => proposer.set_failed_over(true),
                ProposeError::Stopped => proposer.refuse(),
                _ => {}
            }
            assert_eq!(queued.await, Err(error));
            assert_eq!(proposer.shared.partitions.queued_commands(), 0);
        }
    }

    /// If a command's size were underestimated, the command could be packed into an entry that is
    /// too long for the journal.
    #[test]
    fn no_command_is_longer_in_an_entry_than_it_was_counted() {
        let put = Put {
            key: big(),
            value: big(),
            lease: i64::MIN,
            ..Default::default()
        };
        let delete = DeleteRange {
            key: big(),
            range_end: big(),
            prev_kv: true,
        };
        // Each number has its longest encoding.
        let range = Range {
            limit: i64::MIN,
            revision: i64::MIN,
            mod_revision_min: i64::MIN,
            mod_revision_max: i64::MIN,
            create_revision_min: i64::MIN,
            create_revision_max: i64::MIN,
            ..Default::default()
        };
        let result = CompareResult::Equal;
        let compare = |target| Compare {
            key: big(),
            range_end: big(),
            result,
            target,
        };
        let value = || compare(CompareTarget::Value(big()));
        let ops = || {
            vec![
                Op::Put(put.clone()),
                Op::DeleteRange(delete.clone()),
                Op::Range(range.clone()),
                Op::Empty,
            ]
        };
        let nested = Op::Txn(txn(
            vec![value(), compare(CompareTarget::Lease(i64::MIN))],
            ops(),
        ));
        let texts: Vec<String> = vec!["http://a:2380".repeat(100); 100];
        let hello = Hello {
            name: "a".repeat(10_000),
            peer_urls: texts.clone(),
            client_urls: texts.clone(),
            nonce: u64::MAX,
            replaces: Position(u64::MAX),
            level: u32::MAX,
            node: None,
        };
        let commands = [
            Command::Put(put.clone()),
            Command::DeleteRange(delete.clone()),
            Command::Txn(txn(vec![value()], ops())),
            Command::Txn(txn(vec![value(); 10], vec![nested; 10])),
            Command::Txn(txn(Vec::new(), vec![Op::Range(range.clone()); 100])),
            Command::MemberAdd {
                peer_urls: texts.clone(),
                learner: true,
                learners_max: u32::MAX,
            },
            Command::MemberUpdate {
                id: u64::MAX,
                peer_urls: texts.clone(),
            },
            Command::MemberUpdate {
                id: u64::MAX,
                peer_urls: vec![String::new(); 10_000],
            },
            Command::Hello(hello),
            Command::Downgrade {
                target: Some("3.6".repeat(1000)),
            },
            Command::Note {
                tag: 64,
                body: vec![0; 1000].into(),
            },
            Command::Expire {
                lease: i64::MIN,
                renewed_at: Position(u64::MAX),
            },
        ];
        for (i, command) in commands.iter().enumerate() {
            let counted = size_of(command);
            let takes = encoded_len(command);
            assert!(
                takes <= counted,
                "command {i} takes {takes} bytes, and is counted as {counted}"
            );
        }
    }
}
