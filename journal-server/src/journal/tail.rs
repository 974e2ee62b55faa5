//! Tail streams: read a journal from a position on, then follow new commits. Any node serves them.
//! A stream consists of runs ([`CommittedRun`]), and each run begins where the previous one ended.

use std::sync::Arc;

use journal_client::assert_promise;
use proto::BranchMark;
use tokio::sync::watch;

use super::closing::is_closing;
use super::{IntakePolicy, RaftGroup};
use crate::raft::progress::ReadablePositions;
use crate::raft::terms::checksum;
use crate::refusal::Refusal;
use journal_log::{EntryKind, LogEntry};

/// The positions `[from, to)` of a journal, with all client entries among them. Positions that hold
/// Raft's own entries or control entries do not appear in `entries`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedRun {
    pub from: u64,
    pub to: u64,
    pub entries: Vec<LogEntry>,
    pub watermark: u64,
    pub term: u64,
    pub mark: Option<BranchMark>,
}

/// Why a tail stream ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TailEnd {
    /// The requested positions were trimmed.
    Gap {
        start: u64,
    },
    /// This node lacks the requested entries, although the journal still has them. The node caught
    /// up from a Raft snapshot, so its log begins only at `holds_from`.
    Behind {
        holds_from: u64,
    },
    /// This node cannot read its own log.
    Failed(String),
    Stopped,
    /// The journal is closed, and the reader has all its entries.
    Closed,
    /// This node does not hold the branch that the reader has read.
    Refused(Refusal),
}

pub struct TailCursor {
    group: Arc<RaftGroup>,
    progress: watch::Receiver<ReadablePositions>,
    next: u64,
    /// The reader's mark, until it is found in this node's branch.
    mark: Option<BranchMark>,
    _reader: Arc<()>,
}

impl RaftGroup {
    /// A cursor at `from`. With 0, it begins at the journal's start, and its first run is empty.
    pub fn tail(self: &Arc<Self>, from: u64) -> TailCursor {
        TailCursor {
            group: self.clone(),
            progress: self.progress.watch(),
            next: from,
            mark: None,
            _reader: self.replica.add_reader(),
        }
    }
}

impl TailCursor {
    /// Makes the cursor deliver nothing unless this node holds the branch of `mark`.
    pub fn after(self, mark: Option<BranchMark>) -> TailCursor {
        TailCursor { mark, ..self }
    }

    /// The kind of the journal that the cursor reads.
    pub fn intake(&self) -> IntakePolicy {
        self.group.intake()
    }

    /// Returns the next run as soon as there is one.
    pub async fn next(&mut self) -> Result<CommittedRun, TailEnd> {
        // Compare before reporting a gap, because a reader answers a gap by dropping what it has
        // read.
        if let Some(mark) = self.mark {
            self.group
                .find_mark(mark, true)
                .await
                .map_err(TailEnd::Refused)?;
            self.mark = None;
        }
        loop {
            let progress = *self.progress.borrow_and_update();
            let holds_from = self
                .group
                .replica
                .log()
                .purged()
                .map_or(1, |purged| purged.position + 1);
            if self.next == 0 {
                self.next = progress.start;
                return Ok(CommittedRun {
                    from: self.next,
                    to: self.next,
                    entries: Vec::new(),
                    watermark: progress.end(),
                    term: progress.tail_term,
                    mark: None,
                });
            }
            if self.next < progress.start {
                return Err(TailEnd::Gap {
                    start: progress.start,
                });
            }
            if progress.closed_at.is_some_and(|end| self.next >= end) {
                return Err(TailEnd::Closed);
            }
            if self.next < holds_from {
                return Err(TailEnd::Behind { holds_from });
            }
            if self.next < progress.tail {
                match self.read(progress).await {
                    Ok(run) if run.from == run.to => return Err(TailEnd::Closed),
                    Ok(run) => return Ok(run),
                    // The journal was trimmed between reading the progress and reading the log.
                    // Retry with the new progress.
                    Err(_) if self.was_trimmed() => continue,
                    // Entries that a notice has committed are uncommitted for openraft, which may
                    // truncate them just before it installs a snapshot that covers them.
                    Err(_)
                        if self
                            .group
                            .replica
                            .log()
                            .last()
                            .is_none_or(|last| last.position + 1 < progress.tail) =>
                    {
                        return Err(TailEnd::Behind {
                            holds_from: progress.tail,
                        });
                    }
                    Err(error) => return Err(TailEnd::Failed(error.to_string())),
                }
            }
            tokio::select! {
                biased;
                () = self.group.stop.cancelled() => return Err(TailEnd::Stopped),
                changed = self.progress.changed() => if changed.is_err() { return Err(TailEnd::Stopped) },
            }
        }
    }

    /// Moves the cursor back, so that the next run begins at `from`.
    pub fn go_back(&mut self, from: u64) {
        assert_promise!(from <= self.next, "a tail cursor must not skip positions");
        self.next = from;
    }

    fn was_trimmed(&self) -> bool {
        let log = self.group.replica.log();
        let purged = log.purged().map_or(0, |purged| purged.position);
        self.next <= purged || self.next < self.progress.borrow().start
    }

    /// Reads the next run. The run covers no position if the closing entry is next.
    async fn read(&mut self, progress: ReadablePositions) -> std::io::Result<CommittedRun> {
        let from = self.next;
        let max_bytes = self.group.shared.limits.tail_run_bytes;
        let log = self.group.replica.log();
        let offload = self.group.shared.offload();
        // A run ends with its term, so that the marks of a stream cover every position.
        let terms = &self.group.progress.terms;
        let end = progress
            .end()
            .min(terms.next_after(from).unwrap_or(u64::MAX));
        let read = crate::raft::reading::read(log, offload, from, end, max_bytes).await?;
        let Some(last) = read.last() else {
            return Err(std::io::Error::other(format!(
                "nothing can be read at {from}"
            )));
        };
        // The log has checked the positions of what it read from the disk.
        let read_to = last.id.position + 1;
        assert_promise!(
            read[0].id.position == from && read_to == from + read.len() as u64,
            "the run from {from} to {read_to} skips a position"
        );
        assert_promise!(
            read_to <= end,
            "the run up to {read_to} passes its limit, {end}"
        );
        // The closing entry may be committed without being applied yet, so `progress` may not show
        // it.
        let closed_at = read
            .iter()
            .find(|entry| is_closing(entry))
            .map(|entry| entry.id.position);
        let to = closed_at.unwrap_or(read_to);
        let last = read.iter().rfind(|entry| entry.id.position < to);
        let mark = last.and_then(|last| {
            Some(BranchMark {
                checksum: checksum(last),
                ..terms.mark(last.id.position)?
            })
        });
        let is_entry =
            |entry: &LogEntry| matches!(entry.kind, EntryKind::Entry | EntryKind::Urgent);
        let entries = read.into_iter().filter(is_entry).collect();
        self.next = to;
        Ok(CommittedRun {
            from,
            to,
            entries,
            watermark: closed_at.unwrap_or(progress.end()),
            term: progress.tail_term,
            mark,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::test_group;

    /// The test truncates in openraft's place, because the snapshot would follow within the same
    /// instant.
    #[tokio::test]
    async fn a_delivered_entry_that_is_truncated_before_a_snapshot_is_no_data_loss() {
        let (_shared, group) = test_group::open().await;
        test_group::append(&group, "delivered".into()).await;
        let log = group.replica().log();
        let tail = group.progress().tail;
        log.truncate_after(log.log_id_at(tail - 2));
        assert_eq!(
            group.tail(tail - 1).next().await,
            Err(TailEnd::Behind { holds_from: tail })
        );
    }
}
