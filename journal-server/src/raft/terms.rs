//! Fork detection between logs: records where each term begins, and its random nonce, so that two
//! branches can be compared (ADR 40).
//!
//! Raft assumes that equal log ids mean equal logs. That fails once a node returns to an old image
//! of its disk, because it has forgotten votes and acknowledgements: a second leader may then write
//! other entries at the same positions, even in the same term. So the first entry of every term
//! holds a random number, the *nonce*.
//!
//! A leader writes each position only once, and a process that starts must win an election before
//! it writes. So two logs are equal up to a position if the term at that position begins at the
//! same position and has the same nonce in both. The list of terms is stored with the replicated
//! state, so that this comparison also works after a trim, which a checksum over the entries would
//! not.

use futures::FutureExt;
use journal_log::{EntryKind, Log, LogEntry};
use parking_lot::Mutex;
use proto::peer::{Branch, TermStart};
use proto::{BranchMark, Position};

use crate::process::offload::BlockingOffload;
use crate::state;

/// The first entries of the latest terms, committed or not, in ascending order and without a gap.
#[derive(Debug, Default)]
pub struct TermStarts(Mutex<Vec<TermStart>>);

impl TermStarts {
    /// Reads the trimmed terms from the log's last version, and the others from the log.
    pub(super) async fn load(&self, log: &Log, offload: BlockingOffload) {
        let saved = log
            .versions()
            .last()
            .map(|version| state::terms_of(&version.bytes))
            .unwrap_or_default();
        let purged_term = log.purged().map_or(0, |id| id.term);
        let mut terms: Vec<TermStart> = saved
            .iter()
            .copied()
            .filter(|it| it.term <= purged_term)
            .collect();
        if terms.last().is_some_and(|last| last.term != purged_term) {
            terms.clear();
        }
        let mut starts = log.term_bounds();
        starts.dedup_by_key(|id| id.term);
        starts.retain(|id| id.term > purged_term);
        for id in latest(&starts) {
            let nonce = match saved.iter().find(|it| it.term == id.term) {
                Some(saved) => saved.nonce,
                None => read(log, offload, id.position)
                    .await
                    .map_or(0, |entry| entry.crc),
            };
            terms.push(TermStart {
                term: id.term,
                position: id.position,
                nonce,
            });
        }
        self.replace(&terms);
    }

    pub(super) fn replace(&self, terms: &[TermStart]) {
        *self.0.lock() = latest(terms).to_vec();
    }

    pub(super) fn on_append(&self, entries: &[LogEntry]) {
        let mut terms = self.0.lock();
        let newest = terms.last().map_or(0, |it| it.term);
        if entries.last().is_some_and(|last| last.id.term > newest) {
            let starts = entries
                .iter()
                .filter(|entry| entry.kind == EntryKind::Blank && entry.id.term > newest);
            terms.extend(starts.map(|it| TermStart {
                term: it.id.term,
                position: it.id.position,
                nonce: it.crc,
            }));
            *terms = latest(&terms).to_vec();
        }
    }

    /// Forgets the terms that begin at or above `end`.
    pub(super) fn truncate(&self, end: u64) {
        self.0.lock().retain(|it| it.position < end);
    }

    /// The terms that begin at or below `position`.
    pub(super) fn up_to(&self, position: u64) -> Vec<TermStart> {
        self.0
            .lock()
            .iter()
            .copied()
            .filter(|it| it.position <= position)
            .collect()
    }

    pub fn newest(&self) -> u64 {
        self.0.lock().last().map_or(0, |it| it.term)
    }

    /// Where the first term above `position` begins.
    pub fn next_after(&self, position: u64) -> Option<u64> {
        self.0
            .lock()
            .iter()
            .rev()
            .map(|it| it.position)
            .take_while(|start| *start > position)
            .last()
    }

    /// The mark of a committed position, without a checksum. `None` if its term is forgotten.
    pub fn mark(&self, position: u64) -> Option<BranchMark> {
        mark_in(&self.0.lock(), position)
    }

    /// The mark of the last position below `end` in each term, without checksums.
    pub fn marks_below(&self, end: u64) -> Vec<BranchMark> {
        let terms = self.0.lock();
        let starts = terms.iter().map(|it| it.position);
        let ends = starts.filter(|start| *start < end).skip(1).chain([end]);
        ends.filter_map(|end| mark_in(&terms, end.checked_sub(1)?))
            .collect()
    }

    /// The first position that is known to differ, if the branch of `mark` is not the one of this
    /// log. The log must be committed up to the mark. `entry` is the log's entry there. It shows a
    /// leader that has written a position twice, because its machine has returned to a snapshot of
    /// its memory.
    pub fn differs_from(&self, mark: BranchMark, entry: Option<&LogEntry>) -> Option<u64> {
        let position = match self
            .mark(mark.position.0)
            .filter(|own| own.contradicts(&mark))
        {
            Some(own) if own.since > mark.since => self.next_after(mark.since.0),
            Some(_) => Some(mark.since.0),
            None => entry
                .filter(|it| BranchMark::differ(checksum(it), mark.checksum))
                .map(|_| mark.position.0),
        };
        position.filter(|_| !is_planted!(ReadersUncompared))
    }
}

/// [`TermStarts::marks_below`] for a log on which no replica runs. Blocks while it reads.
pub fn marks_in_stopped(log: &Log, end: u64) -> Vec<BranchMark> {
    let terms = TermStarts::default();
    // An inline load never waits.
    let _ = terms.load(log, BlockingOffload::Inline).now_or_never();
    terms.marks_below(end)
}

/// The checksum of an entry in its mark.
pub fn checksum(entry: &LogEntry) -> u32 {
    entry.crc ^ entry.stamp.time_ms() as u32
}

/// Reads one entry. Does not wait for the repair of a damaged entry, because the comparison can do
/// without it.
pub async fn read(log: &Log, offload: BlockingOffload, position: u64) -> Option<LogEntry> {
    if let Some(mut cached) = log.read_cached(position, position + 1, 0) {
        return cached.pop();
    }
    let log = log.clone();
    offload
        .run(move || Ok(log.read_blocking(position, position + 1, 0)?))
        .await
        .ok()?
        .pop()
}

/// The first position that is known to differ, if the two branches cannot be one. `own_term` is
/// the term of this node's vote, read after `own`. Raft rules out each of the three cases as long
/// as no node forgets what it has synced:
///
/// - The two nodes know different entries to be committed.
/// - The other log lacks an entry that this node knows to be committed, although it has reached
///   this node's term. That log continues the log of a leader, and a leader holds all entries that
///   were committed before its term.
/// - One term has had two leaders. openraft would take their entries for the same.
pub(super) fn contradiction(own: &Branch, own_term: u64, theirs: &Branch) -> Option<u64> {
    let ours = latest(&own.terms);
    let their_terms = latest(&theirs.terms);
    let is_current = their_terms
        .last()
        .is_some_and(|newest| newest.term >= own_term);
    let end = if is_current {
        own.tail
    } else {
        own.tail.min(theirs.tail)
    };
    let differs = |position: &u64| {
        mark_in(ours, *position)
            .zip(mark_in(their_terms, *position))
            .is_some_and(|(a, b)| a.contradicts(&b))
    };
    let committed = ours
        .iter()
        .chain(their_terms)
        .map(|it| it.position)
        .filter(|it| *it < end)
        .filter(differs);
    let two_leaders = ours.iter().filter_map(|a| {
        let b = their_terms.iter().find(|b| b.term == a.term)?;
        (a.position != b.position || BranchMark::differ(a.nonce, b.nonce))
            .then_some(a.position.min(b.position))
    });
    committed.chain(two_leaders).min()
}

fn mark_in(terms: &[TermStart], position: u64) -> Option<BranchMark> {
    let start = terms.iter().rfind(|it| it.position <= position)?;
    Some(BranchMark {
        position: Position(position),
        since: Position(start.position),
        nonce: start.nonce,
        checksum: 0,
    })
}

/// The terms that a log remembers. The limit bounds the size of versions and messages to about a
/// kilobyte more.
fn latest<T>(terms: &[T]) -> &[T] {
    &terms[terms.len().saturating_sub(BranchMark::TERMS_MAX)..]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each term is given as its number, its first position and its nonce.
    fn branch(tail: u64, terms: &[(u64, u64, u32)]) -> Branch {
        let terms = terms
            .iter()
            .map(|&(term, position, nonce)| TermStart {
                term,
                position,
                nonce,
            })
            .collect();
        Branch {
            tail,
            terms,
            ..Branch::default()
        }
    }

    #[test]
    fn what_raft_allows_is_no_contradiction() {
        let own = branch(150, &[(1, 1, 7), (2, 100, 8), (3, 150, 9)]);
        let behind = branch(50, &[(1, 1, 7)]);
        let deposed = branch(90, &[(1, 1, 7)]);
        let overwrites_the_uncommitted = branch(300, &[(1, 1, 7), (2, 100, 8), (4, 160, 5)]);
        let unreadable = branch(150, &[(1, 1, 0), (2, 100, 0)]);
        let forgotten = branch(900, &[(80, 800, 3)]);
        for theirs in [
            behind,
            deposed,
            overwrites_the_uncommitted,
            unreadable,
            forgotten,
            Branch::default(),
        ] {
            assert_eq!(contradiction(&own, 3, &theirs), None, "{theirs:?}");
        }
        assert_eq!(
            contradiction(&own, 5, &branch(90, &[(1, 1, 7), (4, 95, 2)])),
            None,
            "it cannot be elected again"
        );
    }

    #[test]
    fn each_kind_of_fork_is_found_at_its_first_position() {
        let own = branch(150, &[(1, 1, 7), (5, 140, 8)]);
        assert_eq!(
            contradiction(&own, 5, &branch(300, &[(1, 1, 7), (2, 100, 3)])),
            Some(100),
            "in a lower term"
        );
        assert_eq!(
            contradiction(&own, 5, &branch(100, &[(1, 1, 7), (6, 100, 3)])),
            Some(100),
            "before any commit"
        );
        let uncommitted = branch(140, &[(1, 1, 7), (5, 140, 3)]);
        assert_eq!(
            contradiction(&branch(140, &[(1, 1, 7), (5, 140, 8)]), 6, &uncommitted),
            Some(140),
            "equal ids"
        );
    }

    #[test]
    fn each_term_has_the_mark_of_its_last_position() {
        let terms = TermStarts::default();
        terms.replace(&branch(0, &[(1, 1, 7), (2, 100, 8), (3, 120, 9)]).terms);
        let below = |end| {
            let marks = terms.marks_below(end).into_iter();
            Vec::from_iter(marks.map(|it| (it.since.0, it.position.0, it.nonce)))
        };
        assert_eq!(below(121), [(1, 99, 7), (100, 119, 8), (120, 120, 9)]);
        assert_eq!(below(120), [(1, 99, 7), (100, 119, 8)]);
        assert!(below(1).is_empty() && below(0).is_empty());
    }

    #[test]
    fn a_mark_is_compared_without_its_entry() {
        let terms = TermStarts::default();
        terms.replace(&branch(0, &[(1, 1, 7), (2, 100, 8), (3, 120, 9)]).terms);
        let mark = |since, position, nonce| BranchMark {
            position: Position(position),
            since: Position(since),
            nonce,
            checksum: 1,
        };
        assert_eq!(terms.differs_from(mark(1, 99, 7), None), None);
        assert_eq!(terms.differs_from(mark(1, 150, 7), None), Some(100));
        assert_eq!(terms.differs_from(mark(100, 110, 5), None), Some(100));
        let written_twice =
            LogEntry::new(journal_log::LogId::new(1, 99), EntryKind::Entry, "other");
        assert_eq!(
            terms.differs_from(mark(1, 99, 7), Some(&written_twice)),
            Some(99)
        );
    }
}
