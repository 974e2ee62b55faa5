//! One append stream. It admits a client's entries, applies backpressure, gives the entries to Raft
//! in order, and ends at the first rejection.
//!
//! - Once an entry is refused, the stream gives Raft no more entries, so the committed entries keep
//!   their order.
//! - If this node loses its leadership, or Raft rejects an entry, the stream ends at once. The
//!   entries that Raft has received but not decided get the outcome `Unknown`, so that no client
//!   waits for a deposed leader. The entries that never reached Raft are refused, and the stream's
//!   last message gives the reason.
//! - All streams of a node share one byte budget for undecided entries (inflight bytes). If a
//!   client does not read its answers, the server stops polling that client's stream. This does not
//!   hold up the other streams: the stalled stream still releases its part of the budget as Raft
//!   decides its entries, and it does not wait in the queue for more budget.
//! - If the leader's disk is slower than the followers' disks, the followers alone form the
//!   majority that commits. Entries are then decided, and their part of the budget is released,
//!   before the leader has written them. So a separate limit applies to the bytes that the leader's
//!   log still has to write. Above that limit, new entries wait, too.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use journal_client::assert_promise;
use proto::ENTRY_OVERHEAD_BYTES;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::Instant;

use super::condition::AppendCondition;
use super::{Leadership, NODE_INFLIGHT_BYTES, RaftGroup};
use crate::process::metrics::{self, Histogram};
use crate::raft::outcomes::{AppendOutcomeQueue, EntryResources, OutcomeRun, UncommittedOutcome};
use crate::raft::{EntryContent, ProposedEntry};
use crate::refusal::{self, Refusal, RefusalReason};
use journal_log::{EntryKind, EntryStamp};

/// New entries must wait while a journal's log has more than this many bytes left to write. The
/// node's byte budget cannot bound these bytes: an entry releases its budget once it is committed,
/// and the followers can commit it before the leader has written it.
const QUEUED_BYTES_MAX: usize = 64 << 20;
/// Interval at which a stream that waits for the log checks whether the log has caught up.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An entry as the client sent it.
#[derive(Debug, Clone)]
pub struct ClientEntry {
    pub payload: Bytes,
    pub crc: u32,
    pub urgent: bool,
    /// The stamp of an entry that is copied from another journal. Other entries are stamped when
    /// they are admitted.
    pub stamp: Option<Box<EntryStamp>>,
}

impl ClientEntry {
    fn weight(&self) -> usize {
        self.payload.len()
            + self.stamp.as_ref().map_or(0, |stamp| stamp.writer().len())
            + ENTRY_OVERHEAD_BYTES
    }
}

/// How long the stages of an append take. The time that an entry spends in the leader's own log is
/// missing here, because the log has its own metric for that.
pub(super) struct AppendStageTimers {
    admission: Histogram,
    commit: Histogram,
    answer: Histogram,
}

impl AppendStageTimers {
    pub fn of(journal: &str) -> AppendStageTimers {
        AppendStageTimers {
            admission: metrics::journal_append_admission_seconds.series([journal]),
            commit: metrics::journal_append_commit_seconds.series([journal]),
            answer: metrics::journal_append_answer_seconds.series([journal]),
        }
    }
}

pub struct AppendStream {
    group: Arc<RaftGroup>,
    /// The name in the client's certificate. Each entry of the stream is stamped with this name.
    writer: Arc<str>,
    term: u64,
    condition: Option<AppendCondition>,
    leadership: watch::Receiver<Leadership>,
    outcomes: Arc<AppendOutcomeQueue>,
    /// One pair for each client message whose entries went to Raft and are not all answered yet:
    /// the value of `issued` after the message's last entry, and the time at which that entry was
    /// proposed.
    fed: VecDeque<(u64, Instant)>,
    /// Number of entries that this stream has given to Raft.
    issued: u64,
    /// Number of entries whose outcomes `take_outcomes` has returned.
    answered: u64,
    waiting: Option<Waiting>,
    /// Entries that waited, and have their part of the byte budget now.
    granted: Option<GrantedEntries>,
    ended: Option<Refusal>,
    /// Set once the leadership has ended and every undecided entry has got the outcome `Unknown`.
    /// Later changes of the leadership do not matter to this stream.
    deposed: bool,
}

/// Entries that wait for the node's byte budget. Meanwhile the stream still sends answers for
/// earlier entries.
struct Waiting {
    entries: Vec<ClientEntry>,
    since: Instant,
    permits: u32,
}

struct GrantedEntries {
    entries: Vec<ClientEntry>,
    since: Instant,
    permit: OwnedSemaphorePermit,
}

/// The resources that a client's message holds until Raft has decided all its entries: a part of
/// the node's byte budget, and one count in `messages`. A transfer of the leadership waits until
/// that counter is 0.
#[derive(Debug)]
struct UndecidedMessage {
    _permit: OwnedSemaphorePermit,
    messages: Arc<AtomicU64>,
}

impl UndecidedMessage {
    fn hold(permit: OwnedSemaphorePermit, messages: &Arc<AtomicU64>) -> EntryResources {
        messages.fetch_add(1, Ordering::AcqRel);
        Arc::new(UndecidedMessage {
            _permit: permit,
            messages: messages.clone(),
        })
    }
}

impl Drop for UndecidedMessage {
    fn drop(&mut self) {
        self.messages.fetch_sub(1, Ordering::AcqRel);
    }
}

impl RaftGroup {
    /// Opens an append stream for `writer`, if this node leads.
    pub fn append(self: &Arc<Self>, writer: Arc<str>) -> Result<AppendStream, Refusal> {
        drop(self.hold_open()?);
        let leadership = self.leadership.watch();
        let term = match &*leadership.borrow() {
            Leadership::Leading { term } => *term,
            Leadership::Transferring(refusal) | Leadership::Not(refusal) => {
                return Err(refusal.clone());
            }
        };
        // A client asks again for a stream that is refused. A refused entry would end its appender.
        self.entry_time_ms()?;
        Ok(AppendStream {
            group: self.clone(),
            writer,
            term,
            condition: None,
            leadership,
            outcomes: Arc::new(AppendOutcomeQueue::default()),
            fed: VecDeque::new(),
            issued: 0,
            answered: 0,
            waiting: None,
            granted: None,
            ended: None,
            deposed: false,
        })
    }

    /// The time for an entry that is admitted now.
    fn entry_time_ms(&self) -> Result<u64, Refusal> {
        self.intake()
            .time_ms(&self.shared.env.wall_clock, &*self.shared.admission)
    }

    /// Whether the disk is so far behind, for this journal or for the whole node, that new entries
    /// must wait. For the whole node, the measure is memory. Each log keeps its unwritten entries
    /// in its ring buffer, even if all rings together then exceed their budget. Undecided entries
    /// alone can cause an excess of up to `NODE_INFLIGHT_BYTES`, so only a larger excess shows that
    /// the disk is behind.
    fn is_log_behind(&self) -> bool {
        self.replica.log().queued_bytes() > QUEUED_BYTES_MAX
            || self.shared.options.ring_budget.excess() > NODE_INFLIGHT_BYTES
    }
}

impl AppendStream {
    /// With a position, the stream admits an entry only if every client entry at or above `at` is
    /// its own.
    pub fn conditional(mut self, at: Option<u64>) -> AppendStream {
        self.condition = at.map(AppendCondition::new);
        self
    }

    /// The journal that the stream appends to, as the label of metrics.
    pub fn metrics_label(&self) -> &str {
        self.group.metrics_label()
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    /// Whether more entries may be offered now.
    pub fn is_open(&self) -> bool {
        self.ended.is_none()
            && self.waiting.is_none()
            && self.outcomes.unanswered_bytes() < self.group.shared.limits.stream_bytes
    }

    /// Whether entries wait for the node's byte budget, or for the journal's log.
    pub fn waits(&self) -> bool {
        self.waiting.is_some()
    }

    /// Whether every entry has its answer.
    pub fn is_idle(&self) -> bool {
        self.outcomes.is_empty() && self.waiting.is_none()
    }

    /// `None` until the stream has ended. Then returns why it ended, and whether every entry has
    /// its answer.
    pub fn ended(&self) -> Option<(&Refusal, bool)> {
        self.ended
            .as_ref()
            .map(|why| (why, self.outcomes.is_empty()))
    }

    /// Admits entries and gives them to Raft, in order; ends the stream at the first entry that is
    /// refused. If the entries must wait, the stream is not open until
    /// [`AppendStream::feed_granted`] has given them to Raft.
    pub async fn offer(&mut self, entries: Vec<ClientEntry>) {
        if self.ended.is_some() {
            return;
        }
        let since = Instant::now();
        // The check may read the disk, so it comes before the entries take their part of the
        // budget.
        if let Some(condition) = &mut self.condition
            && let Err(why) = condition.check(&self.group).await
        {
            // If the leadership has ended, the check may have read another log. The next leader
            // must decide.
            return self.end(self.not_leading().unwrap_or(why));
        }
        // A message larger than the whole budget takes all of it.
        let weight = entries
            .iter()
            .map(ClientEntry::weight)
            .sum::<usize>()
            .min(NODE_INFLIGHT_BYTES);
        let permits = u32::try_from(weight).expect("the budget fits 32 bits");
        let inflight = &self.group.shared.inflight;
        let permit =
            (!self.group.is_log_behind()).then(|| inflight.clone().try_acquire_many_owned(permits));
        match permit {
            Some(Ok(permit)) => {
                self.feed(GrantedEntries {
                    entries,
                    since,
                    permit,
                })
                .await
            }
            _ => {
                self.waiting = Some(Waiting {
                    entries,
                    since,
                    permits,
                })
            }
        }
    }

    /// Gives Raft the entries that waited, if they have their budget now.
    pub async fn feed_granted(&mut self) {
        if let Some(granted) = self.granted.take() {
            self.feed(granted).await;
        }
    }

    async fn feed(
        &mut self,
        GrantedEntries {
            entries,
            since,
            permit,
        }: GrantedEntries,
    ) {
        debug_assert!(self.ended.is_none(), "an entry would follow a refused one");
        if let Some(why) = self.not_leading() {
            return self.end(why);
        }
        let group = self.group.clone();
        let _open = match group.hold_open() {
            Ok(open) => open,
            Err(why) => return self.end(why),
        };
        let message = UndecidedMessage::hold(permit, &self.group.undecided);
        let stamp = match group.entry_time_ms() {
            Ok(time_ms) => EntryStamp::new(time_ms, self.writer.clone()),
            Err(why) => return self.end(why),
        };
        let mut feed = Vec::with_capacity(entries.len());
        let mut refused = None;
        for entry in entries {
            if let Err(why) = self.admit(&entry) {
                refused = Some(why);
                break;
            }
            self.group.shared.admission.on_admitted(entry.weight());
            let slot = self.outcomes.allocate_slot(entry.weight(), message.clone());
            // A follower that is short of space decides by the kind, too.
            let kind = if group.intake().is_urgent(&entry) {
                EntryKind::Urgent
            } else {
                EntryKind::Entry
            };
            let stamp = entry.stamp.map_or_else(|| stamp.clone(), |copied| *copied);
            let data = EntryContent {
                kind,
                crc: entry.crc,
                stamp,
                body: entry.payload,
            };
            feed.push(ProposedEntry { slot, data });
        }
        let fed = feed.len() as u64;
        self.issued += fed;
        let proposed = match &mut self.condition {
            Some(condition) => {
                condition
                    .propose(&group, self.term, feed, &self.outcomes)
                    .await
            }
            None => {
                let _proposing = (fed > 0).then(|| group.begin_unconditional());
                group.replica.propose(self.term, feed, &self.outcomes).await;
                Ok(())
            }
        };
        if fed > 0 {
            let now = Instant::now();
            *self.group.appended.lock() = Some(now);
            self.group.stages.admission.record(now - since);
            self.fed.push_back((self.issued, now));
        }
        if let Some(why) = proposed.err().or(refused) {
            self.end(why);
        }
    }

    fn admit(&self, entry: &ClientEntry) -> Result<(), Refusal> {
        let limit = self.group.shared.limits.entry_bytes;
        if entry.payload.len() > limit {
            let message = format!(
                "an entry of {} bytes is over the limit of {limit}",
                entry.payload.len()
            );
            return Err(Refusal::new(RefusalReason::TooLarge, message));
        }
        if crc32fast::hash(&entry.payload) != entry.crc {
            return Err(Refusal::new(
                RefusalReason::BadChecksum,
                "the payload does not match its checksum",
            ));
        }
        let written_bytes = || self.group.replica.log().written_bytes();
        self.group
            .intake()
            .admit(entry, written_bytes, &*self.group.shared.admission)
    }

    /// Ends the stream: it takes no more entries. The stream's last message refuses every entry
    /// that has not reached Raft, including the entries that the server has not read yet.
    pub fn end(&mut self, why: Refusal) {
        self.ended.get_or_insert(why);
        self.waiting = None;
        self.granted = None;
    }

    fn not_leading(&self) -> Option<Refusal> {
        match &*self.leadership.borrow() {
            Leadership::Leading { term } if *term == self.term => None,
            Leadership::Leading { .. } => Some(refusal::not_leader(None)),
            Leadership::Transferring(why) | Leadership::Not(why) => Some(why.clone()),
        }
    }

    /// Waits until an outcome may be ready, waiting entries have got their budget, or the
    /// leadership has changed.
    pub async fn changed(&mut self) {
        // The `budget` future waits in the queue of the semaphore `inflight`. It is local, so that
        // the stream leaves the queue whenever this function returns. The stream may not be polled
        // again for a long time. If it stayed in the queue, it would be granted budget without
        // using it, and would block all streams behind it.
        let budget = async {
            let Some(waiting) = &self.waiting else {
                return std::future::pending().await;
            };
            while self.group.is_log_behind() {
                tokio::time::sleep(LOG_POLL_INTERVAL).await;
            }
            self.group
                .shared
                .inflight
                .clone()
                .acquire_many_owned(waiting.permits)
                .await
        };
        tokio::select! {
            biased;
            () = self.outcomes.changed() => {}
            // Watch the leadership even after the stream has ended, because the stream may still
            // have undecided entries. If the leadership is lost, they must get the outcome
            // `Unknown`.
            changed = self.leadership.changed(), if !self.deposed => self.on_leadership_change(changed.is_ok()),
            budget = budget => {
                let Some(Waiting { entries, since, .. }) = self.waiting.take() else { return };
                match budget {
                    Ok(permit) => self.granted = Some(GrantedEntries { entries, since, permit }),
                    Err(_) => self.end(refusal::shutting_down()),
                }
            }
        }
    }

    fn on_leadership_change(&mut self, runs: bool) {
        let why = if runs {
            self.not_leading()
        } else {
            Some(refusal::shutting_down())
        };
        let Some(why) = why else { return };
        self.end(why);
        // During a transfer, the leader waits until Raft has decided the entries. If the leadership
        // ends in any other way, the undecided entries become `Unknown` now.
        if !runs || !matches!(&*self.leadership.borrow(), Leadership::Transferring(_)) {
            self.deposed = true;
            self.settle_open();
        }
    }

    /// Removes from `fed` the messages whose entries are all answered. If they were `committed`,
    /// records their latencies.
    fn measure(&mut self, committed: bool) {
        let settled = self.outcomes.settled();
        while let Some((_, fed)) = self.fed.front().filter(|(upto, _)| *upto <= self.answered) {
            if let Some(settled) = settled.filter(|_| committed) {
                let took = settled.saturating_duration_since(*fed);
                self.group.stages.commit.record(took);
                self.group
                    .shared
                    .append_latencies
                    .lock()
                    .record(settled, took);
            }
            self.fed.pop_front();
        }
        if let Some(settled) = settled.filter(|_| committed) {
            self.group.stages.answer.record(settled.elapsed());
        }
    }

    fn settle_open(&self) {
        let why = "the leadership ended before the entry was decided".to_owned();
        self.outcomes.settle_open(&UncommittedOutcome::Unknown(why));
    }

    /// Takes the outcomes that can be answered now, in order.
    pub fn take_outcomes(&mut self) -> Vec<OutcomeRun> {
        let mut runs = self.outcomes.take_settled();
        let rejection = runs.iter().find_map(|run| match run {
            OutcomeRun::Rejected { why, .. } => Some(why.clone()),
            _ => None,
        });
        if let (Some(why), None) = (rejection, &self.ended) {
            // Raft rejected an entry, so the stream ends. Raft has already received the later
            // entries and may still commit them, so they get the outcome `Unknown`.
            self.end(why);
            self.settle_open();
            runs.extend(self.outcomes.take_settled());
        }
        let answered: u64 = runs.iter().map(count).sum();
        self.answered += answered;
        debug_assert!(self.answered <= self.issued, "an entry is answered twice");
        for run in &runs {
            if let OutcomeRun::Committed { last, .. } = *run {
                assert_promise!(
                    last < self.group.progress().tail,
                    "position {last} is acknowledged, but a tail check would miss it"
                );
            }
        }
        if let Some(last) = runs.last() {
            self.measure(matches!(last, OutcomeRun::Committed { .. }));
        }
        runs
    }
}

impl Drop for AppendStream {
    fn drop(&mut self) {
        // The client is gone, so its entries need no answers any more.
        self.settle_open();
    }
}

fn count(run: &OutcomeRun) -> u64 {
    match run {
        OutcomeRun::Committed { first, last } => last - first + 1,
        OutcomeRun::Rejected { count, .. } | OutcomeRun::Unknown { count, .. } => *count,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::IntakePolicy;
    use crate::journal::test_group::{self, MajorityClockStatus};
    use crate::state::TrimPolicy;

    #[tokio::test]
    async fn no_stream_opens_before_its_entries_can_get_a_time() {
        let (_shared, group) = test_group::open_with(MajorityClockStatus::NotHeard).await;
        let refusal_with = |policy| {
            group.set_intake(IntakePolicy::Entries {
                quota_bytes: 0,
                policy,
            });
            group.append(Arc::default()).err().map(|why| why.reason)
        };
        assert_eq!(
            refusal_with(TrimPolicy::Free),
            Some(RefusalReason::NotReady)
        );
        assert_eq!(refusal_with(TrimPolicy::Checkpointed), None);
    }
}
