//! Tracks which ids a log holds. The outline stores no entries, only the purge mark, the first id
//! of each term, and the last id. It is small and does no I/O, so checking whether an id is in the
//! log needs no disk access.
//!
//! Invariants: The ids in `term_starts` increase in both position and term. `term_starts` is empty
//! exactly when the log holds no entry, and then `last == purged`. The log holds the positions
//! `[term_starts[0].position, last.position]`.

use crate::types::{LogId, ReplicatedStateRecord, next_position};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LogIdOutline {
    purged: Option<LogId>,
    term_starts: Vec<LogId>,
    last: Option<LogId>,
}

impl LogIdOutline {
    /// The outline of a log that begins after `mark`.
    pub(crate) fn starting_after(mark: Option<LogId>) -> Self {
        LogIdOutline {
            purged: mark,
            term_starts: Vec::new(),
            last: mark,
        }
    }

    pub(crate) fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// The last id present, or the purge mark.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.last
    }

    pub(crate) fn term_starts(&self) -> &[LogId] {
        &self.term_starts
    }

    /// The lowest present position, or the position of the next entry if there is none.
    pub(crate) fn first_position(&self) -> u64 {
        self.term_starts
            .first()
            .map_or_else(|| next_position(self.purged), |id| id.position)
    }

    /// Whether an entry with this id may come next. An empty log accepts any first id.
    pub(crate) fn accepts(&self, id: LogId) -> bool {
        match self.last {
            None => true,
            Some(last) => id.position == last.position + 1 && id.term >= last.term,
        }
    }

    pub(crate) fn push(&mut self, first: LogId, count: u64) {
        debug_assert!(count > 0);
        let continues =
            !self.term_starts.is_empty() && self.last.is_some_and(|last| last.term == first.term);
        if !continues {
            self.term_starts.push(first);
        }
        self.last = Some(LogId::new(first.term, first.position + count - 1));
    }

    /// The id at a position that is present or is the purge mark.
    pub(crate) fn id_at(&self, position: u64) -> Option<LogId> {
        if let Some(mark) = self.purged.filter(|mark| mark.position == position) {
            return Some(mark);
        }
        if self.last.is_none_or(|last| position > last.position) {
            return None;
        }
        let after = self
            .term_starts
            .partition_point(|start| start.position <= position);
        let start = self.term_starts.get(after.checked_sub(1)?)?;
        Some(LogId::new(start.term, position))
    }

    /// Whether exactly this id is in the log, or is the purge mark.
    pub(crate) fn contains(&self, id: LogId) -> bool {
        self.id_at(id.position) == Some(id)
    }

    /// Removes every position from `first_removed` on.
    pub(crate) fn cut(&mut self, first_removed: u64) {
        if next_position(self.last) <= first_removed {
            return;
        }
        let keep = self
            .term_starts
            .partition_point(|start| start.position < first_removed);
        self.term_starts.truncate(keep);
        self.last = match self.term_starts.last() {
            Some(start) => Some(LogId::new(start.term, first_removed - 1)),
            None => self.purged,
        };
    }

    /// Removes everything up to an id that the log holds.
    pub(crate) fn purge(&mut self, upto: LogId) {
        assert!(
            self.contains(upto),
            "the purge mark {upto} is not in the log"
        );
        let next = LogId::new(0, upto.position + 1);
        let following = self.id_at(next.position);
        let keep_from = self
            .term_starts
            .partition_point(|start| start.position <= upto.position);
        self.term_starts.drain(..keep_from);
        if let Some(following) = following
            && self
                .term_starts
                .first()
                .is_none_or(|start| start.position != following.position)
        {
            self.term_starts.insert(0, following);
        }
        self.purged = Some(upto);
        if self.term_starts.is_empty() {
            self.last = Some(upto);
        }
    }

    /// True if the outline already holds the id of an entry at or above `position`.
    pub(crate) fn holds_past(&self, position: u64) -> bool {
        !self.term_starts.is_empty() && self.last.is_some_and(|last| last.position >= position)
    }

    /// During recovery: creates the outline for the part of the log before the oldest segment. Only
    /// the last id and the purge mark of that part are known. Until [`LogIdOutline::is_complete`]
    /// returns true, the ids between `purged` and `last` may be unknown.
    pub(crate) fn unknown_upto(last: Option<LogId>, purged: Option<LogId>) -> Self {
        LogIdOutline {
            purged,
            term_starts: Vec::new(),
            last,
        }
    }

    /// During recovery: removes every position from `first_removed` on, whether or not its id is
    /// known. The log then continues after `before`.
    pub(crate) fn cut_after(&mut self, first_removed: u64, before: Option<LogId>) {
        if next_position(self.last) <= first_removed {
            return;
        }
        let keep = self
            .term_starts
            .partition_point(|start| start.position < first_removed);
        self.term_starts.truncate(keep);
        // The last remaining term may be too high: recovery cannot read the entries in a hole, so
        // it gives them all the term of the hole's last entry. `before` has the true term, because
        // it comes from the Truncate frame. So if the term of `before` is lower, it replaces the
        // guessed term.
        let stated = before.filter(|before| before.position + 1 == first_removed);
        if let (Some(stated), Some(start)) = (stated, self.term_starts.last_mut())
            && stated.term < start.term
        {
            start.term = stated.term;
            if self.term_starts.len() > 1
                && self.term_starts[self.term_starts.len() - 2].term == stated.term
            {
                self.term_starts.pop();
            }
        }
        self.last = match self.term_starts.last() {
            Some(start) => Some(LogId::new(start.term, first_removed - 1)),
            None => before,
        };
    }

    /// During recovery: sets the purge mark, even if the outline does not contain that id.
    pub(crate) fn mark_purged(&mut self, mark: LogId) {
        let last = self.last.filter(|last| last.position > mark.position);
        if !self.term_starts.is_empty() && self.contains(mark) {
            self.purge(mark);
        }
        // If the last id is above the mark, keep it, even if `term_starts` is empty. The entries up
        // to that id may lie before the oldest segment, and then recovery knows only the last of
        // their ids.
        self.purged = Some(mark);
        self.last = last.or(Some(mark));
        if last.is_none() {
            self.term_starts.clear();
        }
    }

    /// During recovery: applies the last id and the purge mark from a segment's footer.
    pub(crate) fn settle(&mut self, last: Option<LogId>, purged: Option<LogId>) {
        if self.term_starts.is_empty() {
            self.last = last;
        }
        if let Some(mark) = purged {
            self.mark_purged(mark);
        }
    }

    /// True if the outline knows the id at every position from the purge mark to the last id.
    pub(crate) fn is_complete(&self) -> bool {
        match self.term_starts.first() {
            Some(first) => first.position <= next_position(self.purged),
            None => self.last == self.purged,
        }
    }

    /// Resets the outline: the log begins after `mark`.
    pub(crate) fn reset(&mut self, mark: Option<LogId>) {
        *self = LogIdOutline::starting_after(mark);
    }
}

/// The versions of the replicated state from the purge mark on, oldest first. If the first version
/// is at or below the purge mark, it serves as Raft's snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ReplicatedStateVersions(Vec<ReplicatedStateRecord>);

impl ReplicatedStateVersions {
    pub(crate) fn new(versions: Vec<ReplicatedStateRecord>) -> Self {
        ReplicatedStateVersions(versions)
    }

    pub(crate) fn as_slice(&self) -> &[ReplicatedStateRecord] {
        &self.0
    }

    /// Saves a version. Drops all versions at the same id or a higher id, because they come from an
    /// earlier execution of the same entries.
    pub(crate) fn save(&mut self, version: ReplicatedStateRecord) {
        self.0.retain(|old| old.at < version.at);
        self.0.push(version);
    }

    /// Makes a snapshot's version the first one, and removes all versions at or below its id.
    /// Returns how many versions were removed.
    pub(crate) fn install(&mut self, version: ReplicatedStateRecord) -> usize {
        let before = self.0.len();
        self.0.retain(|old| old.at > version.at);
        self.0.insert(0, version);
        before + 1 - self.0.len()
    }

    /// The index of the version in force at `mark`, which is the newest version at or below `mark`.
    pub(crate) fn base(&self, mark: LogId) -> Option<usize> {
        self.0
            .partition_point(|version| version.at <= mark)
            .checked_sub(1)
    }

    pub(crate) fn keep_first(&mut self, count: usize) {
        self.0.truncate(count);
    }

    /// Removes all versions older than the version in force at `upto`. Only a truncation below
    /// `upto` could bring an older version back into force, and the log cannot be truncated below
    /// its purge mark.
    pub(crate) fn purge(&mut self, upto: LogId) {
        let keep_from = self
            .0
            .partition_point(|version| version.at <= upto)
            .saturating_sub(1);
        self.0.drain(..keep_from);
    }

    pub(crate) fn cut(&mut self, first_removed: u64) {
        self.0.retain(|version| version.at.position < first_removed);
    }

    /// Keeps only the versions whose id is in the log, or at or below its purge mark. Returns how
    /// many it dropped.
    pub(crate) fn drop_unknown(&mut self, outline: &LogIdOutline) -> usize {
        let before = self.0.len();
        self.0.retain(|version| {
            outline.purged().is_some_and(|mark| version.at <= mark) || outline.contains(version.at)
        });
        before - self.0.len()
    }
}
