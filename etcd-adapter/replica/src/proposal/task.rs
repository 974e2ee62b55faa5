//! The task that sends this adapter's entries: its `Hello`, batches of commands, and status
//! reports. When an append stream breaks, the task resends the unresolved entries (sent, but not
//! seen applied), or gives them up if they are too old.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use journal_client::{
    AppendError, AppendTicket, Appender, Backoff, Entry, Journal, RefusalReason, assert_promise,
};
use journal_service::log::RetryLog;
use proto::{Position, Trouble};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use super::outbox::{PendingCommand, ProposalOutbox, ProposalSenderAction, ReplyWaiter, SentEntry};
use super::queues::PartitionQueues;
use super::users::UserWriteLimits;
use super::{
    ProposalInbox, ProposeError, Proposer, ProposerShared, REQUEST_MEMORY_PER_QUEUES,
    SENT_BYTES_MAX, is_urgent,
};
use crate::end::AdapterEndReason;
use crate::metrics::AdapterMetrics;
use crate::name::DirectoryIdentity;
use crate::partitions::{PARTITION_BYTES_MAX, PendingGrowth, QuotaAdmission};
use etcd_state::command::{self, EntryBody, Hello, HelloNode, JournaledStatusReport};

/// Maximum bytes of commands in one entry (a batch), or less if the journal has a lower limit on
/// entries. A single command may be larger. The limit is a partition's whole share, so that one
/// commit on a slow disk can carry all of that.
pub(super) const BATCH_BYTES_MAX: usize = PARTITION_BYTES_MAX;
/// A command that leaves its share's queue waits for an entry that is under way, and for its own.
const ENTRIES_AFTER_QUEUE: u32 = 2;
/// Bytes that an entry holds beside its commands, at most.
const ENVELOPE_BYTES_MAX: usize = 4 << 10;
/// Entries under way at once: one that the nodes are syncing, and one in transit to them. More
/// would make batches smaller, and each batch costs work on every node.
const IN_FLIGHT_MAX: usize = 2;
/// Limits the entries whose append is unanswered. They include applied ones, which no longer count
/// as under way.
const UNANSWERED_MAX: usize = 16;
/// Interval between two status reports.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// Time for which ordinary commands are refused after the journal reported a lack of space, unless
/// the journal's leader changes first ([`Proposer::on_new_leader`]).
const OUT_OF_SPACE_FOR: Duration = Duration::from_secs(1);
/// Shortest interval between two log lines about a lack of space. The lines are limited because the
/// lack may last for days.
const OUT_OF_SPACE_LOG_EVERY: Duration = Duration::from_secs(60);
/// Bytes of memory for requests in [`ProposalSendingLoop::for_tests`].
#[cfg(test)]
const REQUEST_MEMORY_OF_TESTS: usize = 1 << 30;

/// The description of an adapter in its `Hello`.
#[derive(Debug, Clone)]
pub struct SelfDescription {
    pub name: String,
    pub identity: DirectoryIdentity,
    pub node: Option<HelloNode>,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
}

/// What an append carries. The numbers are sequence numbers.
#[derive(Clone, Copy)]
enum Attempt {
    Hello,
    First(u64),
    /// An unresolved entry of a broken stream.
    Again(u64),
}

/// An append under way.
struct InFlight {
    attempt: Attempt,
    sent: Instant,
    /// Resolves to the outcome.
    ticket: AppendTicket,
}

type StatusReports = Box<dyn Fn() -> JournaledStatusReport + Send + Sync>;
type Nonces = Box<dyn FnMut() -> u64 + Send + Sync>;

/// The state of the task that [`ProposalSendingLoop::run`] runs.
pub struct ProposalSendingLoop {
    shared: Arc<ProposerShared>,
    journal: Arc<dyn Journal>,
    description: SelfDescription,
    status_report: StatusReports,
    nonce: Nonces,
    metrics: Arc<AdapterMetrics>,
    quotas: Option<QuotaAdmission>,
    hello: Option<Entry>,
    batch_bytes_max: usize,
    /// Whether the journal has acknowledged an entry on the present append stream.
    acknowledged: bool,
    /// When a lack of space was last logged.
    out_of_space_logged: Option<Instant>,
}

/// Why a stream ended, and what must happen next.
enum Break {
    /// Send the unresolved entries again on another stream.
    Stream,
    /// The journal refused an entry for lack of space.
    OutOfSpace,
    /// Send a new `Hello` first.
    NeedsHello,
    Fatal(AdapterEndReason),
}

fn contradiction(seq: u64, position: Position) -> AdapterEndReason {
    AdapterEndReason::Failed(anyhow::anyhow!(
        "this adapter's entry {seq} at position {position} was skipped, although no earlier one is missing"
    ))
}

impl ProposalSendingLoop {
    /// `current` is the producer that the store has for this name. `status_report` makes a status
    /// report, and `nonce` draws a random number. `request_memory_bytes` is the memory for all
    /// requests of clients.
    pub fn new(
        journal: Arc<dyn Journal>,
        description: SelfDescription,
        current: Position,
        timeout: Duration,
        request_memory_bytes: usize,
        status_report: impl Fn() -> JournaledStatusReport + Send + Sync + 'static,
        nonce: impl FnMut() -> u64 + Send + Sync + 'static,
    ) -> (Proposer, ProposalSendingLoop) {
        let wake = Arc::new(tokio::sync::Notify::new());
        let queued_bytes_max = request_memory_bytes / REQUEST_MEMORY_PER_QUEUES;
        let shared = Arc::new(ProposerShared {
            inbox: parking_lot::Mutex::new(ProposalInbox {
                report_due: true,
                ..ProposalInbox::default()
            }),
            outbox: parking_lot::Mutex::new(ProposalOutbox::new(current, description.identity)),
            partitions: PartitionQueues::new(queued_bytes_max, wake.clone()),
            wake,
            users: UserWriteLimits::new(queued_bytes_max / 2),
            command_bytes_max: AtomicUsize::new(usize::MAX),
            level_in_force: AtomicU32::new(1),
            timeout,
        });
        let proposals = ProposalSendingLoop {
            shared: shared.clone(),
            journal,
            description,
            status_report: Box::new(status_report),
            nonce: Box::new(nonce),
            metrics: Arc::default(),
            quotas: None,
            hello: None,
            batch_bytes_max: BATCH_BYTES_MAX,
            acknowledged: false,
            out_of_space_logged: None,
        };
        (Proposer { shared }, proposals)
    }

    /// The proposals of an adapter `a` that has never sent an entry, with nonces from 1 on.
    #[cfg(test)]
    pub(crate) fn for_tests(journal: Arc<dyn Journal>) -> (Proposer, ProposalSendingLoop) {
        let description = SelfDescription {
            name: "a".into(),
            identity: DirectoryIdentity::default(),
            node: None,
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
        };
        let status_report = || JournaledStatusReport {
            applied: Position(1),
            hash: 0,
            revision: 1,
            time_ms: 0,
            flushed: Position(1),
            level: 1,
            ready: true,
            listens: false,
        };
        let mut nonces = 0;
        let nonce = move || {
            nonces += 1;
            nonces
        };
        ProposalSendingLoop::new(
            journal,
            description,
            Position::NONE,
            Duration::from_secs(7),
            REQUEST_MEMORY_OF_TESTS,
            status_report,
            nonce,
        )
    }

    /// Limits batches and commands to what an entry of the journal can hold, because an entry that
    /// the journal never takes would be sent again for ever.
    pub fn fit_into(&mut self, entry_bytes_max: u64) {
        let bytes_max = usize::try_from(entry_bytes_max)
            .unwrap_or(usize::MAX)
            .saturating_sub(ENVELOPE_BYTES_MAX);
        self.batch_bytes_max = self.batch_bytes_max.min(bytes_max);
        self.shared
            .command_bytes_max
            .store(bytes_max, Ordering::Relaxed);
    }

    /// Lowers the size limits, so that later entries are shorter than the entry `seq`, whether that
    /// entry holds one command or many. The limits count plain bytes, because the next entry may
    /// not compress.
    fn fit_below(&mut self, seq: u64) {
        let outbox = self.shared.outbox.lock();
        let length = outbox
            .unresolved
            .iter()
            .find(|sent| sent.seq == seq)
            .map(|sent| sent.entry.payload.len());
        drop(outbox);
        if let Some(length) = length {
            self.batch_bytes_max = self.batch_bytes_max.min(length / 2);
            self.fit_into(length as u64 - 1);
        }
    }

    /// Records measurements in `metrics`.
    pub fn measured_by(mut self, metrics: Arc<AdapterMetrics>) -> ProposalSendingLoop {
        self.metrics = metrics;
        self
    }

    /// Checks each command of a client against `quotas` before it is sent.
    pub fn limited_by(mut self, quotas: QuotaAdmission) -> ProposalSendingLoop {
        self.quotas = Some(quotas);
        self
    }

    /// Sends entries until `stop` is cancelled, or until this process must not send any more.
    pub async fn run(mut self, stop: CancellationToken) -> Result<(), AdapterEndReason> {
        let ended = stop.clone().run_until_cancelled(self.run_stream()).await;
        Proposer {
            shared: self.shared,
        }
        .stop();
        match ended {
            Some(ended) => Err(ended),
            None => Ok(()),
        }
    }

    async fn run_stream(&mut self) -> AdapterEndReason {
        let mut backoff = Backoff::CALL;
        let mut retries = RetryLog::default();
        loop {
            let appender = match self.journal.appender().await {
                Ok(appender) => appender,
                Err(error) => {
                    retries.failed(format_args!("no append stream: {error}"));
                    self.forget_unwanted();
                    sleep(backoff.next_delay()).await;
                    continue;
                }
            };
            retries.succeeded();
            self.acknowledged = false;
            match self.on_stream(appender).await {
                Break::Fatal(ended) => return ended,
                Break::NeedsHello => self.prepare_hello(),
                Break::OutOfSpace => {
                    {
                        let mut inbox = self.shared.inbox.lock();
                        let now = Instant::now();
                        inbox.out_of_space = Some(now);
                        inbox.out_of_space_until = Some(now + OUT_OF_SPACE_FOR);
                    }
                    // The refused entry is not in the journal, but its sequence number is spent.
                    // Apply skips all entries after such a gap in a producer's numbers. So begin a
                    // new producer, to let urgent commands such as deletes take effect.
                    self.prepare_hello();
                }
                Break::Stream => {}
            }
            self.drop_readers();
            // Resend at once if the stream acknowledged an entry, because the journal worked until
            // this failure.
            if self.acknowledged {
                backoff.reset();
            } else {
                sleep(backoff.next_delay()).await;
            }
        }
    }

    /// Sends entries on one append stream until it ends.
    async fn on_stream(&mut self, appender: Box<dyn Appender>) -> Break {
        if self.needs_hello() {
            self.prepare_hello();
        }
        let mut tickets: VecDeque<InFlight> = VecDeque::new();
        match &self.hello {
            Some(hello) => {
                self.send(
                    &*appender,
                    &mut tickets,
                    vec![(Attempt::Hello, hello.clone())],
                )
                .await
            }
            None => {
                let again: Vec<_> = {
                    let mut outbox = self.shared.outbox.lock();
                    outbox
                        .unresolved
                        .iter_mut()
                        .for_each(|sent| sent.readers.clear());
                    outbox
                        .unresolved
                        .iter()
                        .map(|sent| (Attempt::Again(sent.seq), sent.entry.clone()))
                        .collect()
                };
                if !again.is_empty() {
                    tracing::info!(
                        entries = again.len(),
                        "resending the unresolved entries of a broken stream"
                    );
                    self.send(&*appender, &mut tickets, again).await;
                }
            }
        }
        let mut status_reports = interval(REPORT_EVERY);
        status_reports.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let shared = self.shared.clone();
        loop {
            let woken = shared.wake.notified();
            if let Some(end) = self.take_action() {
                return end;
            }
            if self.has_room(&tickets)
                && self.hello.is_none()
                && let Some((seq, entry)) = self.next_entry()
            {
                self.send(&*appender, &mut tickets, vec![(Attempt::First(seq), entry)])
                    .await;
                continue;
            }
            tokio::select! {
                biased;
                (append, outcome) = next_ticket(&mut tickets) => {
                    if let Some(end) = self.on_outcome(&append, outcome) {
                        return end;
                    }
                }
                _ = status_reports.tick() => {
                    self.shared.inbox.lock().report_due = true;
                    self.forget_unwanted();
                    status_reports.reset_after(until_next_report((self.status_report)().time_ms));
                }
                () = woken => {}
            }
        }
    }

    /// Takes the outcome of an append. Returns why the stream must end, if it must.
    fn on_outcome(
        &mut self,
        append: &InFlight,
        outcome: Result<Position, AppendError>,
    ) -> Option<Break> {
        let position = match outcome {
            Ok(position) => position,
            Err(error) => return Some(self.on_failure(append.attempt, error)),
        };
        self.acknowledged = true;
        self.metrics.append.observe(append.sent.elapsed());
        let Attempt::First(seq) = append.attempt else {
            return None;
        };
        match self.shared.outbox.lock().acknowledge(seq, position) {
            ProposalSenderAction::Contradiction { .. } => {
                Some(Break::Fatal(contradiction(seq, position)))
            }
            _ => None,
        }
    }

    fn on_failure(&mut self, attempt: Attempt, error: AppendError) -> Break {
        self.metrics.appends_failed.add(1);
        match error {
            AppendError::Rejected(refusal)
                if matches!(
                    refusal.reason,
                    RefusalReason::OutOfSpace | RefusalReason::Quota
                ) =>
            {
                if self
                    .out_of_space_logged
                    .is_none_or(|logged| logged.elapsed() >= OUT_OF_SPACE_LOG_EVERY)
                {
                    self.out_of_space_logged = Some(Instant::now());
                    tracing::warn!(
                        trouble = %Trouble::NO_SPACE,
                        "the journal is out of space, refusing writes: {refusal}"
                    );
                }
                Break::OutOfSpace
            }
            AppendError::Rejected(refusal) if refusal.reason == RefusalReason::TooLarge => {
                tracing::warn!(
                    "the journal's leader has a lower entry-max than other nodes: {refusal}"
                );
                if let Attempt::First(seq) | Attempt::Again(seq) = attempt {
                    self.fit_below(seq);
                }
                Break::NeedsHello
            }
            error => {
                tracing::info!("an append stream ended: {error}");
                self.metrics.disconnected.add(1);
                Break::Stream
            }
        }
    }

    /// Whether another entry may be sent. An entry that came from a near follower is applied one
    /// round trip before the leader's answer arrives, and frees its place then.
    fn has_room(&self, tickets: &VecDeque<InFlight>) -> bool {
        let is_one_applied = || self.shared.outbox.lock().unresolved.len() < IN_FLIGHT_MAX;
        tickets.len() < IN_FLIGHT_MAX || (tickets.len() < UNANSWERED_MAX && is_one_applied())
    }

    async fn send(
        &self,
        appender: &dyn Appender,
        tickets: &mut VecDeque<InFlight>,
        entries: Vec<(Attempt, Entry)>,
    ) {
        let (attempts, entries): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
        let sent = Instant::now();
        let appended = appender.append(entries).await;
        for (attempt, ticket) in attempts.into_iter().zip(appended) {
            tickets.push_back(InFlight {
                attempt,
                sent,
                ticket,
            });
        }
    }

    /// Acts on the applier's reports.
    fn take_action(&mut self) -> Option<Break> {
        let action = self.shared.inbox.lock().action.take()?;
        match action {
            ProposalSenderAction::None => None,
            ProposalSenderAction::Replaced => Some(Break::Fatal(AdapterEndReason::NameTaken)),
            ProposalSenderAction::Contradiction { seq, position } => {
                Some(Break::Fatal(contradiction(seq, position)))
            }
            ProposalSenderAction::NeedsHello => Some(Break::NeedsHello),
            ProposalSenderAction::Started => {
                self.hello = None;
                self.shared.inbox.lock().report_due = true;
                self.propose_again();
                None
            }
        }
    }

    /// Whether a new stream must begin with a `Hello`. It must if this adapter has no producer. It
    /// also must if an unresolved entry is older than the request timeout: that entry's callers
    /// have given up, so it must not be resent, and only a new producer can continue without it.
    fn needs_hello(&self) -> bool {
        if self.hello.is_some() {
            return false;
        }
        let (stopped, leaving) = {
            let inbox = self.shared.inbox.lock();
            (inbox.stopped, inbox.leaving)
        };
        if leaving {
            return false;
        }
        let outbox = self.shared.outbox.lock();
        // Ignore the age of the entries once apply has stopped for good, because this adapter would
        // never see a new `Hello` applied.
        let oldest = outbox
            .unresolved
            .front()
            .filter(|_| !stopped)
            .map(|sent| sent.first_sent);
        outbox.producer().is_none()
            || oldest.is_some_and(|oldest| oldest.elapsed() > self.shared.timeout)
    }

    /// Makes a new `Hello`, unless an earlier one still awaits its outcome.
    fn prepare_hello(&mut self) {
        let mut outbox = self.shared.outbox.lock();
        if self.hello.is_some() && outbox.pending_hello().is_some() {
            return;
        }
        let nonce = self.description.identity.nonce((self.nonce)());
        let hello = Hello {
            name: self.description.name.clone(),
            peer_urls: self.description.peer_urls.clone(),
            client_urls: self.description.client_urls.clone(),
            nonce,
            replaces: outbox.current(),
            level: command::LEVEL,
            node: self.description.node.clone(),
        };
        tracing::info!(replaces = %hello.replaces, "sending Hello to begin a producer");
        self.hello = Some(Entry::urgent(self.encode(&EntryBody::hello(hello))));
        outbox.begin_hello(nonce);
    }

    /// Queues the commands of the unresolved entries again. Called once this process's new `Hello`
    /// is applied, when it is certain that those entries will never take effect. The commands keep
    /// their order, and come before commands that were never sent. Commands that are too large, or
    /// for which the journal has no space, are refused.
    fn propose_again(&self) {
        let unapplied = self.shared.outbox.lock().take_of_ended_producer();
        let mut inbox = self.shared.inbox.lock();
        let out_of_space = inbox
            .out_of_space_until
            .is_some_and(|until| until > Instant::now());
        let waiting = std::mem::take(&mut inbox.waiting);
        for pending in unapplied
            .into_iter()
            .flat_map(|sent| sent.commands)
            .chain(waiting)
        {
            // The caller of a dropped command gets `Timeout` or `Stopped`.
            if !pending.is_still_wanted() || inbox.stopped {
                continue;
            }
            let refusal = if inbox.failed_over
                && matches!(pending.waiter, ReplyWaiter::WaitsUntil(..))
            {
                Some(ProposeError::FailedOver)
            } else if self
                .shared
                .fits(&pending.command, pending.caller.as_ref(), pending.bytes)
            {
                (out_of_space && !is_urgent(&pending.command)).then_some(ProposeError::OutOfSpace)
            } else {
                Some(ProposeError::TooLarge)
            };
            match (refusal, pending.waiter) {
                (
                    Some(why),
                    ReplyWaiter::WaitsUntil(_, answer) | ReplyWaiter::StaysUntil(_, answer),
                ) => {
                    let _ = answer.send(Err(why));
                }
                (_, waiter) => inbox
                    .waiting
                    .push_back(PendingCommand { waiter, ..pending }),
            }
        }
    }

    /// Moves the commands whose partitions have their turn to those that wait to be sent.
    fn admit_queued(&self, inbox: &mut ProposalInbox) {
        let needed = inbox
            .latency
            .of_entries(ENTRIES_AFTER_QUEUE, self.shared.timeout);
        // A refusal makes room for a younger command. Admit that now, so that the entry is full.
        loop {
            let admitted = self.shared.partitions.admit();
            if admitted.is_empty() {
                return;
            }
            let answered = Instant::now() + needed;
            for (pending, permit) in admitted {
                if pending.is_late(answered) {
                    pending.refuse(ProposeError::TooMany);
                } else if inbox.lacks_space_for(&pending.command) {
                    // The journal would refuse the command, and with it the urgent commands in the
                    // same entry.
                    pending.refuse(ProposeError::OutOfSpace);
                } else {
                    inbox.waiting.push_back(PendingCommand {
                        share_permit: Some(permit),
                        ..pending
                    });
                }
            }
        }
    }

    /// Takes as many of the commands that can still be answered as fit into one entry.
    fn take_batch(&self, inbox: &mut ProposalInbox) -> Vec<PendingCommand> {
        let answered = Instant::now() + inbox.latency.of_entries(1, self.shared.timeout);
        let mut batch: Vec<PendingCommand> = Vec::new();
        let mut bytes = 0;
        while let Some(pending) = inbox.waiting.pop_front() {
            if !pending.is_still_wanted() {
                continue;
            }
            if pending.is_late(answered) {
                pending.refuse(ProposeError::TooMany);
            } else if batch.is_empty() || bytes + pending.bytes <= self.batch_bytes_max {
                bytes += pending.bytes;
                batch.push(pending);
            } else {
                inbox.waiting.push_front(pending);
                break;
            }
        }
        batch
    }

    /// Refuses the commands that exceed a quota, and returns the growth of the others. This may
    /// wait for the state's lock while the outbox is locked, so no holder of the state's lock may
    /// call the [`Proposer`].
    fn enforce_quotas(&self, batch: &mut Vec<PendingCommand>) -> PendingGrowth {
        let mut growth = PendingGrowth::default();
        let Some(quotas) = &self.quotas else {
            return growth;
        };
        let in_force = quotas.partitions.in_force();
        let is_refused = |PendingCommand {
                              command, caller, ..
                          }: &mut PendingCommand| {
            caller.as_ref().is_some_and(|caller| {
                !quotas.may_send(in_force.as_deref(), command, caller, &mut growth)
            })
        };
        for refused in batch.extract_if(.., is_refused) {
            refused.refuse(ProposeError::OutOfSpace);
        }
        growth
    }

    /// Packs waiting commands into the next entry. Returns `None` if there is nothing to send.
    fn next_entry(&mut self) -> Option<(u64, Entry)> {
        let mut outbox = self.shared.outbox.lock();
        let producer = outbox.ready_producer()?;
        let (mut batch, readers, reports) = {
            let mut inbox = self.shared.inbox.lock();
            self.admit_queued(&mut inbox);
            // Sent commands stay in the outbox until they are applied, even if their callers give
            // up. While the outbox is full, only status reports are sent.
            let batch = if outbox.bytes() >= SENT_BYTES_MAX || inbox.stopped {
                Vec::new()
            } else {
                self.take_batch(&mut inbox)
            };
            if batch.is_empty() && !inbox.report_due {
                return None;
            }
            (
                batch,
                std::mem::take(&mut inbox.readers),
                std::mem::take(&mut inbox.report_due),
            )
        };
        // If all commands are refused, the entry is sent without any, because it confirms the
        // reads.
        let growth = self.enforce_quotas(&mut batch);
        let seq = outbox.next_sequence_number();
        let status_report = reports.then(|| (self.status_report)());
        let urgent = batch.iter().all(|pending| is_urgent(&pending.command));
        // The commands are moved into the body and back out of it, so that nothing is copied.
        let mut body = EntryBody {
            producer,
            seq,
            status_report,
            commands: Vec::with_capacity(batch.len()),
            callers: Vec::with_capacity(batch.len()),
        };
        let mut waiters = Vec::with_capacity(batch.len());
        for PendingCommand {
            command,
            caller,
            bytes,
            waiter,
            user_permit,
            share_permit,
        } in batch
        {
            body.commands.push(command);
            body.callers.push(caller);
            // The body needs the command and its caller only until it is encoded.
            let rejoin = move |command, caller| PendingCommand {
                command,
                caller,
                bytes,
                waiter,
                user_permit,
                share_permit,
            };
            waiters.push((bytes, rejoin));
        }
        let payload = self.encode(&body);
        debug_assert!(
            command::decoded_len(&payload)
                <= ENVELOPE_BYTES_MAX + waiters.iter().map(|(bytes, _)| bytes).sum::<usize>(),
            "the estimate of a command's size is never too low"
        );
        debug_assert!(
            command::decode(payload.clone()).is_ok(),
            "every adapter would stop at an entry that its own writer cannot read"
        );
        let batch = body.commands.into_iter().zip(body.callers).zip(waiters);
        let batch = batch
            .map(|((command, caller), (_, rejoin))| rejoin(command, caller))
            .collect();
        let entry = if urgent {
            Entry::urgent(payload)
        } else {
            Entry::new(payload)
        };
        outbox.push(SentEntry {
            seq,
            entry: entry.clone(),
            commands: batch,
            readers,
            first_sent: Instant::now(),
            growth,
        });
        Some((seq, entry))
    }

    /// The [`Proposer`] has checked the level of each command. This also covers what the task adds:
    /// its `Hello`, and its status reports.
    fn encode(&self, body: &EntryBody) -> Bytes {
        assert_promise!(
            self.shared.check_level(body.level()).is_ok(),
            "adapters of the previous release would stop at an entry above the level in force"
        );
        command::encode(body)
    }

    /// Drops waiting commands and reads whose callers are gone, so that they do not gather while
    /// the journal is unreachable.
    fn forget_unwanted(&self) {
        let mut inbox = self.shared.inbox.lock();
        inbox.waiting.retain(PendingCommand::is_still_wanted);
        inbox.readers.retain(|reader| !reader.is_closed());
    }

    /// Drops the reads that wait for an entry to confirm them, because the stream has ended, and
    /// only an entry's first attempt confirms reads. Each read then asks the journal for its tail
    /// instead.
    fn drop_readers(&self) {
        self.shared.inbox.lock().readers.clear();
        self.shared
            .outbox
            .lock()
            .unresolved
            .iter_mut()
            .for_each(|sent| sent.readers.clear());
    }
}

/// Time until the next status report, given the wall clock. Reports move to its whole seconds, so
/// that the reports of all idle adapters share the nodes' syncs (group commit). They move by at
/// most a tenth of the interval each time, so a wrong clock only costs that saving.
fn until_next_report(time_ms: u64) -> Duration {
    let past = Duration::from_millis(time_ms % REPORT_EVERY.as_millis() as u64);
    REPORT_EVERY - past.min(REPORT_EVERY / 10)
}

/// The next outcome of an append on the stream. Never returns if none is under way.
async fn next_ticket(
    tickets: &mut VecDeque<InFlight>,
) -> (InFlight, Result<Position, AppendError>) {
    let outcome = poll_fn(|context| match tickets.front_mut() {
        Some(append) => Pin::new(&mut append.ticket).poll(context),
        None => std::task::Poll::Pending,
    })
    .await;
    let append = tickets
        .pop_front()
        .expect("the front ticket has just resolved");
    (append, outcome)
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use futures::StreamExt;
    use journal_client::MemoryJournal;

    use super::*;
    use crate::proposal::{OwnEntryReport, SUBMIT_TIMEOUT, WriteShareId};
    use etcd_state::command::{Command, Compare, CompareResult, CompareTarget, Op, Put, Txn};

    fn alone() -> (Proposer, ProposalSendingLoop) {
        ProposalSendingLoop::for_tests(Arc::new(MemoryJournal::new("saying")))
    }

    fn next_batch(proposals: &ProposalSendingLoop) -> Vec<PendingCommand> {
        proposals.take_batch(&mut proposals.shared.inbox.lock())
    }

    /// A proposer whose `Hello` was applied at position 1.
    fn started() -> (Proposer, ProposalSendingLoop) {
        let (proposer, mut proposals) = alone();
        proposals.shared.outbox.lock().begin_hello(1);
        proposer.on_applied(vec![OwnEntryReport::Started {
            nonce: 1,
            position: Position(1),
        }]);
        assert!(proposals.take_action().is_none());
        (proposer, proposals)
    }

    /// A second `Hello` is applied after the task has taken the action for the first one.
    #[tokio::test(start_paused = true)]
    async fn an_entry_of_the_live_producer_is_not_proposed_again() {
        let (proposer, mut proposals) = started();
        proposals.shared.outbox.lock().begin_hello(2);
        proposer.on_applied(vec![OwnEntryReport::Started {
            nonce: 2,
            position: Position(2),
        }]);
        proposals.propose_again();
        proposer.submit(Command::Put(Put::default()));
        proposals.next_entry().unwrap();
        assert!(proposals.take_action().is_none());
        assert_eq!(proposer.depth(), (1, 0));
    }

    #[test]
    fn status_reports_move_to_whole_seconds_and_are_never_late() {
        for mut time_ms in 0..1000 {
            for _ in 0..10 {
                let pause = until_next_report(time_ms).as_millis() as u64;
                assert!((900..=1000).contains(&pause));
                time_ms += pause;
            }
            assert_eq!(time_ms % 1000, 0);
        }
    }

    /// If the expiry were kept, it would be sent right after an outage, and would end the lease
    /// before a waiting renewal arrives.
    #[tokio::test(start_paused = true)]
    async fn an_expiry_that_could_not_be_sent_is_dropped() {
        let (proposer, proposals) = alone();
        let expire = Command::Expire {
            lease: 1,
            renewed_at: Position(3),
        };
        let batch = || next_batch(&proposals).len();
        proposer.submit(expire.clone());
        assert_eq!(batch(), 1);
        proposer.submit(expire);
        tokio::time::advance(SUBMIT_TIMEOUT).await;
        assert_eq!(batch(), 0);
    }

    /// The sending task must check the deadline itself, because after a pause of the whole process
    /// it may run before the caller notices its timeout.
    #[tokio::test(start_paused = true)]
    async fn an_expired_command_is_not_sent() {
        let (proposer, proposals) = alone();
        let mut proposal = Box::pin(proposer.propose(Command::Put(Put::default()), None));
        assert!(futures::poll!(&mut proposal).is_pending());
        tokio::time::advance(proposals.shared.timeout).await;
        assert!(next_batch(&proposals).is_empty());
        assert_eq!(proposal.await, Err(ProposeError::Timeout));
    }

    /// After an outage longer than the request timeout (7 s here), the task sends a `Hello` instead
    /// of the old entry. Otherwise a write would take effect long after its caller was told that it
    /// timed out.
    #[tokio::test(start_paused = true)]
    async fn after_a_long_outage_old_commands_are_not_sent() {
        for (outage, needs_hello) in [
            (Duration::from_secs(6), false),
            (Duration::from_secs(8), true),
        ] {
            let (proposer, mut proposals) = started();
            proposer.submit(Command::Put(Put::default()));
            assert!(
                proposals.next_entry().is_some(),
                "it is under way, and never arrives"
            );
            tokio::time::advance(outage).await;
            let journal = proposals.journal.clone();
            tokio::spawn(proposals.run(CancellationToken::new()));
            let run = journal
                .tail(Position(1))
                .await
                .unwrap()
                .next()
                .await
                .unwrap()
                .unwrap();
            let first = command::decode(run.entries[0].payload.clone()).unwrap();
            assert_eq!(
                matches!(first.commands[..], [Command::Hello(_)]),
                needs_hello,
                "after {outage:?}: {first:?}"
            );
        }
    }

    /// A longer batch would be refused and sent again for ever.
    #[tokio::test]
    async fn no_batch_is_longer_than_an_entry_of_the_journal_may_be() {
        let (proposer, mut proposals) = alone();
        let entry_bytes_max = 128 << 10;
        proposals.fit_into(entry_bytes_max);
        let big = || bytes::Bytes::from(vec![7; 10 << 10]);
        for _ in 0..100 {
            proposer.submit(Command::Put(Put {
                value: big(),
                ..Default::default()
            }));
            let key = bytes::Bytes::new();
            let target = CompareTarget::Value(big());
            let compare = Compare {
                range_end: key.clone(),
                key,
                result: CompareResult::Equal,
                target,
            };
            proposer.submit(Command::Txn(Txn {
                compare: vec![compare],
                ..Default::default()
            }));
            proposer.submit(Command::MemberUpdate {
                id: 1,
                peer_urls: vec!["http://a:1".repeat(1 << 10)],
            });
        }
        let mut left = 300;
        while left > 0 {
            let batch = next_batch(&proposals);
            left -= batch.len();
            let commands = batch.into_iter().map(|pending| pending.command).collect();
            let status_report = Some((proposals.status_report)());
            let body = EntryBody {
                producer: Position(u64::MAX),
                seq: u64::MAX,
                status_report,
                commands,
                callers: vec![],
            };
            // The plain length must fit, because other values may not compress.
            let plain_bytes = command::decoded_len(&command::encode(&body));
            assert!(plain_bytes as u64 <= entry_bytes_max);
        }
    }

    /// A put with `ignore_value` is short, but makes every adapter write the existing value again,
    /// which may exceed a megabyte. If only its own length counted, thousands of such puts would
    /// fit into one entry.
    #[tokio::test]
    async fn a_put_that_keeps_its_value_has_an_entry_for_itself() {
        let (proposer, proposals) = alone();
        let put = |ignore_value| Put {
            key: "k".into(),
            ignore_value,
            ..Default::default()
        };
        for ignore_value in [false, true, true, false, false] {
            proposer.submit(Command::Put(put(ignore_value)));
            proposer.submit(Command::Txn(Txn {
                success: vec![Op::Put(put(ignore_value))],
                ..Default::default()
            }));
        }
        let batch = || next_batch(&proposals).len();
        assert_eq!([(); 7].map(|()| batch()), [2, 1, 1, 1, 1, 4, 0]);
    }

    /// Otherwise the command would be resent for ever, and would block all later commands.
    #[tokio::test]
    async fn a_command_larger_than_an_entry_is_refused_at_once() {
        let (proposer, mut proposals) = alone();
        proposals.fit_into(128 << 10);
        let put = Put {
            value: vec![7; 128 << 10].into(),
            ..Default::default()
        };
        assert_eq!(
            proposer.propose(Command::Put(put), None).await,
            Err(ProposeError::TooLarge)
        );
        assert_eq!(proposer.depth(), (0, 0));
    }

    /// Every command has level 1 so far, so the level in force is put below that.
    #[tokio::test]
    async fn a_command_above_the_level_in_force_is_not_sent() {
        let (proposer, proposals) = started();
        let put = || Command::Put(Put::default());
        proposer.set_level_in_force(0);
        let refused = Err(ProposeError::NeedsLevel(1));
        assert_eq!(proposer.propose(put(), None).await, refused);
        assert_eq!(proposer.propose_here(put()).await, refused);
        proposer.submit(put());
        assert!(next_batch(&proposals).is_empty());

        proposer.set_level_in_force(1);
        proposer.submit(put());
        assert_eq!(next_batch(&proposals).len(), 1);
    }

    /// The queues are limited, because each command in them is held in memory.
    #[tokio::test]
    async fn a_command_above_the_waiting_limit_is_refused_at_once() {
        let (proposer, _proposals) = alone();
        let value = bytes::Bytes::from(vec![7; 16 << 10]);
        let put = || {
            let put = Put {
                value: value.clone(),
                ..Default::default()
            };
            Box::pin(proposer.propose(Command::Put(put), None))
        };
        let mut waiting = Vec::new();
        let refusal = loop {
            let mut next = put();
            match futures::poll!(tokio::task::unconstrained(&mut next)) {
                Poll::Pending => waiting.push(next),
                Poll::Ready(outcome) => break outcome,
            }
            assert!(
                waiting.len() * value.len() < REQUEST_MEMORY_OF_TESTS / REQUEST_MEMORY_PER_QUEUES
            );
        };
        assert_eq!(refusal, Err(ProposeError::TooMany));
        waiting.pop();
        assert!(
            futures::poll!(put()).is_pending(),
            "a caller that gives up frees its place in the queue"
        );
    }

    /// The last entries took these numbers of milliseconds. Then a put waits for its entry, or
    /// behind a full share for its turn.
    #[tokio::test(start_paused = true)]
    async fn only_a_command_that_would_be_answered_too_late_is_refused() {
        for (story, latencies, is_queued, waits, is_sent) in [
            ("fast machines", [5; 4], false, 6900, true),
            ("a stall", [5, 5, 5000, 5000], false, 6900, true),
            ("a stall under load", [5, 5, 5000, 5000], true, 6900, true),
            ("slow syncs", [2000, 4000, 2000, 4000], false, 4900, true),
            ("slow syncs", [2000, 4000, 2000, 4000], false, 5100, false),
            ("the slowness may be over", [60_000; 4], true, 3400, true),
            ("overload", [500; 4], true, 5900, true),
            ("overload", [500; 4], true, 6100, false),
        ] {
            let (proposer, mut proposals) = started();
            for (seq, latency) in (1..).zip(latencies) {
                drop(proposer.report());
                proposals.next_entry().unwrap();
                tokio::time::advance(Duration::from_millis(latency)).await;
                proposer.on_applied(vec![OwnEntryReport::Applied {
                    producer: Position(1),
                    seq,
                    replies: Vec::new(),
                }]);
            }
            let put = |bytes| {
                Command::Put(Put {
                    value: vec![7; bytes].into(),
                    ..Default::default()
                })
            };
            let share = WriteShareId::Store;
            let ahead = put(if is_queued { PARTITION_BYTES_MAX } else { 0 });
            let mut ahead = Box::pin(proposer.propose_for(ahead, None, false, share));
            assert!(futures::poll!(&mut ahead).is_pending());
            let ahead = next_batch(&proposals);
            let mut proposal = Box::pin(proposer.propose(put(0), None));
            assert!(futures::poll!(&mut proposal).is_pending());
            tokio::time::advance(Duration::from_millis(waits)).await;
            drop(ahead);
            assert_eq!(proposals.next_entry().is_some(), is_sent, "{story}");
            if !is_sent {
                assert_eq!(proposal.await, Err(ProposeError::TooMany), "{story}");
            }
        }
    }

    /// A read that stops waiting for an entry sends its own request. The channels that such reads
    /// leave behind would pile up while a write waits for an unreachable journal.
    #[tokio::test]
    async fn abandoned_reads_are_dropped_before_an_entry_is_sent() {
        let (proposer, proposals) = alone();
        proposer.submit(Command::Put(Put::default()));
        for _ in 0..100 {
            drop(proposer.confirm_read().unwrap());
        }
        let _waiting = proposer.confirm_read().unwrap();
        proposals.forget_unwanted();
        assert_eq!(proposals.shared.inbox.lock().readers.len(), 1);
    }

    /// Sent commands stay in memory until they are applied, even after their callers give up. So
    /// the task stops sending commands once the sent ones reach `SENT_BYTES_MAX`.
    #[tokio::test(start_paused = true)]
    async fn while_apply_stalls_only_status_reports_are_sent() {
        let (proposer, mut proposals) = started();
        let value = bytes::Bytes::from(vec![7; SENT_BYTES_MAX / 4]);
        for _ in 0..5 {
            proposer.submit(Command::Put(Put {
                value: value.clone(),
                ..Default::default()
            }));
        }
        let next = |proposals: &mut ProposalSendingLoop| {
            let entry = proposals
                .next_entry()
                .map(|(_, entry)| command::decode(entry.payload).unwrap());
            entry.map(|body| body.commands.len())
        };
        for _ in 0..4 {
            assert_eq!(next(&mut proposals), Some(1));
        }
        assert_eq!(next(&mut proposals), None);
        drop(proposer.report());
        assert_eq!(next(&mut proposals), Some(0));
        proposer.on_applied(vec![OwnEntryReport::Applied {
            producer: Position(1),
            seq: 1,
            replies: Vec::new(),
        }]);
        assert_eq!(next(&mut proposals), Some(1));
    }

    #[tokio::test]
    async fn commands_are_refused_once_apply_has_stopped() {
        let (proposer, mut proposals) = started();
        proposer.refuse();
        assert_eq!(
            proposer.propose(Command::Put(Put::default()), None).await,
            Err(ProposeError::Stopped)
        );
        proposer.submit(Command::Put(Put::default()));
        let (_, entry) = proposals.next_entry().unwrap();
        assert!(command::decode(entry.payload).unwrap().commands.is_empty());
    }
}
