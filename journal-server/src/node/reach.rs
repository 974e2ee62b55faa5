//! The history of the adapters' journals on this node: which deleted checkpoints the node keeps,
//! what it holds of a journal, and reads of trimmed entries (ADR 17). `process/disk/history.rs` has
//! the files, and limits their age and their size.
//!
//! A replay of an old moment needs a checkpoint before it, and all entries in between. Every purged
//! segment is kept, but only some checkpoints, because they would otherwise take half of the space.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use journal_log::{LogEntry, OwnerIds, SegmentFileInfo};
use parking_lot::Mutex;
use proto::journal::{self as wire, HeldHistory, Span};
use tokio::sync::oneshot;

use crate::journal::RaftGroup;
use crate::node::catalogue::RaftGroups;
use crate::node::checkpoints::is_complete;
use crate::process::disk::history::{HistorySegmentFile, bytes_of};
use crate::state::{JournalRecord, RegisteredCheckpoint, TrimPolicy};

/// A checkpoint is kept once the entries since the last kept one take this many times its size, or
/// span this part of the setting `history`. That bounds the replay of any one moment, and what is
/// lost at once when the oldest checkpoint goes.
const SPACING: u32 = 8;
/// Interval at which the history in this node's status is refreshed.
const REFRESH_EVERY: Duration = Duration::from_secs(2);
/// The search for a journal's first entry reads this many bytes at a time, and this many positions
/// at most. Only Raft's own entries come before it.
const PROBE_BYTES: usize = 4096;
const PROBED_POSITIONS: u64 = 1024;

/// A registered checkpoint, with the id of its journal.
type OfJournal = (u64, RegisteredCheckpoint);

/// What this node remembers about the history, besides its files.
#[derive(Default)]
pub struct HistoryBookkeeping {
    /// The registered checkpoints of the last catalogue, by id. The catalogue forgets a checkpoint
    /// when it deletes it, which is when the history needs its record.
    registered: Mutex<BTreeMap<u64, OfJournal>>,
    /// The closed checkpoints that go into the history once their deletion is synced, by id.
    to_keep: Mutex<BTreeMap<u64, (OfJournal, Vec<SegmentFileInfo>)>>,
    /// The last description of each journal, because a status must not wait for the disk.
    described: Mutex<BTreeMap<u64, HeldHistory>>,
}

impl HistoryBookkeeping {
    /// The checkpoints that were deleted since the last call, although their journal stays.
    pub(super) fn deleted_checkpoints(
        &self,
        records: &BTreeMap<u64, JournalRecord>,
    ) -> BTreeMap<u64, OfJournal> {
        let registered = records.iter().filter_map(|(id, record)| {
            Some((
                *id,
                (record.parent, record.checkpoint.as_ref()?.registered?),
            ))
        });
        let mut deleted = std::mem::replace(&mut *self.registered.lock(), registered.collect());
        deleted.retain(|id, (journal, _)| {
            !records.contains_key(id) && records.get(&*journal).is_some_and(has_history)
        });
        deleted
    }

    /// What this node held of a journal a moment ago. `None` for a journal without history.
    pub fn described(&self, journal: u64) -> Option<HeldHistory> {
        self.described.lock().get(&journal).cloned()
    }
}

/// Only the adapters' journals have history. Any other journal is trimmed because a client or a
/// limit asks for that, so its trimmed entries must not be read again.
pub(super) fn has_history(record: &JournalRecord) -> bool {
    record.policy == TrimPolicy::Checkpointed && record.checkpoint.is_none()
}

fn is_with_history(groups: &RaftGroups, journal: &RaftGroup) -> bool {
    groups.with_catalogue(|it| it.journals.get(&journal.id()).is_some_and(has_history))
}

/// Keeps the history in this node's status current. Never returns.
pub async fn run(groups: Arc<RaftGroups>) {
    loop {
        let mut described = BTreeMap::new();
        for journal in groups.all() {
            if let Some(held) = describe(&groups, &journal).await {
                described.insert(journal.id(), held);
            }
        }
        *groups.reach.described.lock() = described;
        tokio::time::sleep(REFRESH_EVERY).await;
    }
}

/// Closes the group of a deleted checkpoint, and notes its segments for [`keep_checkpoint`] if a
/// checkpoint is due in the history.
pub(super) async fn close_checkpoint(
    groups: &RaftGroups,
    pieces: &RaftGroup,
    checkpoint: OfJournal,
) {
    let (journal, registered) = checkpoint;
    let shared = groups.shared();
    let mut is_kept = false;
    if shared.history.has_room()
        && is_complete(pieces, registered.end)
        && let Ok(parent) = groups.get(journal)
    {
        let (files, spans) = held_entries(groups, &parent).await;
        let limit_bytes = shared.history.limit_bytes();
        is_kept = is_due(
            &files,
            &spans,
            registered,
            shared.history.age(),
            limit_bytes,
        );
    }
    let log = pieces.replica().log();
    if is_kept {
        // Without a footer, each read would scan the whole segment.
        log.end_segment();
    }
    pieces.close().await;
    if is_kept {
        let closed = (checkpoint, log.segment_files());
        groups.reach.to_keep.lock().insert(pieces.id(), closed);
    }
}

/// Moves the segments of a closed checkpoint into the history, if they are due there.
pub(super) async fn keep_checkpoint(groups: &RaftGroups, id: u64) {
    let Some(((journal, registered), segments)) = groups.reach.to_keep.lock().remove(&id) else {
        return;
    };
    let history = groups.shared().history.clone();
    let keep = move || {
        for segment in &segments {
            history.keep(journal, Some((id, registered)), segment);
        }
    };
    groups.shared().env.blocking(keep).await;
}

/// Whether the history needs this checkpoint. `spans` are the journal's positions on this node.
fn is_due(
    files: &[HistorySegmentFile],
    spans: &[Span],
    new: RegisteredCheckpoint,
    age: Duration,
    limit_bytes: u64,
) -> bool {
    let Some((_, last)) = whole_checkpoints(files).pop() else {
        return true;
    };
    let next = last.position.saturating_add(1);
    let is_reached = spans
        .iter()
        .any(|it| it.from <= next && new.position < it.to);
    let is_between =
        |file: &&HistorySegmentFile| file.checkpoint.is_none() && file.segment.positions.end > next;
    let entry_bytes = bytes_of(files.iter().filter(is_between));
    let time = Duration::from_millis(new.time_ms.abs_diff(last.time_ms));
    // Otherwise a small limit would delete the only checkpoint, and all entries after it would be
    // of no use.
    let takes_half = last.bytes.saturating_add(entry_bytes) > limit_bytes / 2;
    !is_reached
        || takes_half
        || entry_bytes / u64::from(SPACING) > new.bytes
        || time >= age / SPACING
}

fn span_of(file: &HistorySegmentFile) -> Span {
    Span {
        from: file.segment.positions.start,
        to: file.segment.positions.end,
    }
}

/// The checkpoints that have all their pieces in these files, oldest first, each with its id.
fn whole_checkpoints(files: &[HistorySegmentFile]) -> Vec<(u64, RegisteredCheckpoint)> {
    let whole = files
        .chunk_by(|one, next| one.checkpoint == next.checkpoint)
        .filter_map(|pieces| {
            let (id, registered) = pieces.first()?.checkpoint?;
            let spans = Span::joined(pieces.iter().map(span_of).collect());
            let is_whole = |span: &Span| span.from <= 1 && registered.end <= span.to;
            spans.iter().any(is_whole).then_some((id, registered))
        });
    whole.collect()
}

/// The files of a journal's history, and all positions of the journal that this node holds.
async fn held_entries(
    groups: &RaftGroups,
    journal: &RaftGroup,
) -> (Vec<HistorySegmentFile>, Vec<Span>) {
    let history = groups.shared().history.clone();
    let progress = journal.progress();
    // Look at the log first, so that a segment that moves meanwhile is seen at least once.
    let from = if history.is_on() {
        journal.replica().log().first_on_disk()
    } else {
        progress.start
    };
    let in_log = Span {
        from,
        to: progress.end(),
    };
    let id = journal.id();
    let list = move || history.of_journal(id);
    let files = groups.shared().env.blocking(list).await;
    let entries = files.iter().filter(|file| file.checkpoint.is_none());
    let spans = Span::joined(entries.map(span_of).chain([in_log]).collect());
    (files, spans)
}

/// What this node holds of a journal. `None` for a journal without history.
pub async fn describe(groups: &RaftGroups, journal: &RaftGroup) -> Option<HeldHistory> {
    if !is_with_history(groups, journal) {
        return None;
    }
    let mut checkpoints: BTreeMap<u64, RegisteredCheckpoint> = groups.with_catalogue(|catalogue| {
        let listed = catalogue.checkpoints(journal.id());
        let registered = listed.filter_map(|(id, it)| Some((id, it.registered?)));
        registered.collect()
    });
    let complete = groups.checkpoints_held();
    checkpoints.retain(|id, _| complete.contains(id));
    let (files, spans) = held_entries(groups, journal).await;
    checkpoints.extend(whole_checkpoints(&files));
    let has_beginning = spans.first().is_some_and(|span| span.from <= 1);
    let first_ms = if has_beginning {
        first_ms(groups, journal).await
    } else {
        None
    };
    Some(HeldHistory {
        spans,
        checkpoints: checkpoints.into_iter().map(checkpoint_out).collect(),
        first_ms: first_ms.unwrap_or(0),
        disk_bytes: bytes_of(&files),
    })
}

fn checkpoint_out((id, it): (u64, RegisteredCheckpoint)) -> wire::Checkpoint {
    wire::Checkpoint {
        id,
        bytes_max: it.bytes,
        begun_ms: it.time_ms,
        registered: Some(wire::RegisteredCheckpoint {
            position: it.position,
            end: it.end,
            bytes: it.bytes,
            hash: Bytes::copy_from_slice(&it.hash),
            registered_ms: it.time_ms,
            tail_bytes: 0,
        }),
        disk_bytes: 0,
    }
}

/// The time of the first entry of a journal that begins at position 1.
async fn first_ms(groups: &RaftGroups, journal: &RaftGroup) -> Option<u64> {
    let known = groups.reach.described(journal.id());
    if let Some(known) = known.filter(|known| known.first_ms > 0) {
        return Some(known.first_ms);
    }
    let mut from = 1;
    while from < PROBED_POSITIONS {
        let entries = read(groups, journal, None, from..PROBED_POSITIONS, PROBE_BYTES).await;
        let entries = entries.ok()?;
        if let Some(first) = entries.iter().find(|entry| entry.is_from_client()) {
            return Some(first.stamp.time_ms());
        }
        from = entries.last()?.id.position + 1;
    }
    None
}

/// Reads committed entries of a journal, trimmed or not, or the pieces of its deleted `checkpoint`.
/// The result is empty if this node does not hold the first of the `positions`.
pub async fn read(
    groups: &RaftGroups,
    journal: &RaftGroup,
    checkpoint: Option<u64>,
    positions: Range<u64>,
    max_bytes: usize,
) -> Result<Vec<LogEntry>, journal_log::Error> {
    let entries = read_once(groups, journal, checkpoint, positions.clone(), max_bytes).await;
    if !matches!(entries, Err(journal_log::Error::Purged { .. })) {
        return entries;
    }
    // Their purge is under way. They can be read again as soon as it is durable.
    let (done, synced) = oneshot::channel();
    let log = journal.replica().log();
    log.after_durable(Box::new(move |result| drop(done.send(result))));
    drop(synced.await);
    read_once(groups, journal, checkpoint, positions, max_bytes).await
}

async fn read_once(
    groups: &RaftGroups,
    journal: &RaftGroup,
    checkpoint: Option<u64>,
    mut positions: Range<u64>,
    max_bytes: usize,
) -> Result<Vec<LogEntry>, journal_log::Error> {
    let shared = groups.shared();
    let progress = journal.progress();
    if checkpoint.is_none() {
        positions.end = positions.end.min(progress.end());
    }
    let is_allowed = shared.history.is_on() || positions.start >= progress.start;
    if positions.is_empty() || !is_allowed || !is_with_history(groups, journal) {
        return Ok(Vec::new());
    }
    let id = journal.id();
    let ids = OwnerIds {
        cluster: shared.cluster(),
        node: shared.node(),
        group: checkpoint.unwrap_or(id),
    };
    let log = journal.replica().log().clone();
    let history = shared.history.clone();
    let fs = shared.env.fs.clone();
    let read = move || {
        let from = positions.start;
        if checkpoint.is_none() && from >= log.first_on_disk() {
            let entries = log.read_with_purged(positions.clone(), max_bytes);
            // After a failure, look among the files if the segment has moved there meanwhile.
            if entries.is_ok() || from >= log.first_on_disk() {
                return entries;
            }
        }
        let holds = |file: &HistorySegmentFile| {
            file.checkpoint.map(|(id, _)| id) == checkpoint
                && file.segment.positions.contains(&from)
        };
        match history.of_journal(id).into_iter().find(holds) {
            Some(file) => file.segment.read_blocking(&*fs, &ids, positions, max_bytes),
            None => Ok(Vec::new()),
        }
    };
    shared.env.blocking(read).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::disk::history::tests::{checkpoint, entries};

    /// All files and checkpoints have the same size, and each position takes a millisecond.
    #[test]
    fn a_checkpoint_is_kept_only_where_a_replay_needs_it() {
        let is_due_at = |position: u64, files: &[HistorySegmentFile], age_ms: u64| {
            let (_, new) = checkpoint(position).checkpoint.unwrap();
            let held = files.iter().filter(|file| file.checkpoint.is_none());
            let spans = Span::joined(held.map(span_of).collect());
            is_due(files, &spans, new, Duration::from_millis(age_ms), u64::MAX)
        };
        let mut files = vec![checkpoint(5), entries(0), entries(10), entries(20)];
        assert!(!is_due_at(25, &files, 1000));
        assert!(is_due_at(25, &files, 160), "an eighth of the age");
        assert!(is_due_at(25, &files[1..], 1000), "the first one");
        let mut with_gap = files.clone();
        with_gap.remove(2);
        assert!(is_due_at(25, &with_gap, 1000), "the first after a gap");
        let mut with_loss = files.clone();
        with_loss[0].segment.positions.start = 4;
        assert!(is_due_at(25, &with_loss, 1000), "the last one lacks pieces");
        files.extend((3..9).map(|number| entries(10 * number)));
        assert!(is_due_at(85, &files, 1000), "nine times its size");
    }

    #[test]
    fn a_second_checkpoint_is_kept_before_the_limit_is_reached() {
        let files = [checkpoint(5), entries(0), entries(10), entries(20)];
        let spans = [Span { from: 0, to: 30 }];
        let (_, new) = checkpoint(25).checkpoint.unwrap();
        let is_due_with = |limit| is_due(&files, &spans, new, Duration::from_secs(1), limit);
        assert!(is_due_with(7 * new.bytes));
        assert!(!is_due_with(9 * new.bytes));
    }
}
