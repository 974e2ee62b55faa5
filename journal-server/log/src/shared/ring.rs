//! The ring: a cache of the newest entries in memory, for readers near the end of the log. The
//! cache always holds all unsynced entries, because it is the only place where readers can find
//! them.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::types::{LogEntry, RingBudget};

#[derive(Debug)]
pub(crate) struct EntryRing {
    /// Entries at consecutive positions, oldest first.
    entries: VecDeque<LogEntry>,
    bytes: usize,
    bytes_max: usize,
    budget: Arc<RingBudget>,
}

impl EntryRing {
    pub(crate) fn new(bytes_max: usize, budget: Arc<RingBudget>) -> Self {
        EntryRing {
            entries: VecDeque::new(),
            bytes: 0,
            bytes_max,
            budget,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn first(&self) -> Option<u64> {
        self.entries.front().map(|entry| entry.id.position)
    }

    pub(crate) fn push(&mut self, entry: LogEntry) {
        let follows = self
            .entries
            .back()
            .is_none_or(|last| last.id.position + 1 == entry.id.position);
        assert!(
            follows,
            "entry {} does not follow the last entry of the ring",
            entry.id
        );
        self.bytes += entry.weight();
        self.budget.charge(entry.weight());
        self.entries.push_back(entry);
    }

    pub(crate) fn cut(&mut self, first_removed: u64) {
        while self
            .entries
            .back()
            .is_some_and(|last| last.id.position >= first_removed)
        {
            let last = self.entries.pop_back().expect("there is a last entry");
            self.give_back(last.weight());
        }
    }

    pub(crate) fn clear(&mut self) {
        self.entries.clear();
        self.give_back(self.bytes);
    }

    fn give_back(&mut self, bytes: usize) {
        self.bytes -= bytes;
        debug_assert!(self.bytes == 0 || !self.entries.is_empty());
        self.budget.give_back(bytes);
    }

    /// Evicts the oldest entries until the ring holds at most `bytes_max` bytes, and at most as
    /// many bytes as are still free in the budget that all rings share. Entries above `durable`
    /// always stay.
    pub(crate) fn evict(&mut self, durable: Option<u64>) {
        self.evict_to(durable, self.bytes_max);
    }

    /// Evicts all synced entries and frees their memory.
    pub(crate) fn shrink(&mut self, durable: Option<u64>) {
        self.evict_to(durable, 0);
        self.entries.shrink_to_fit();
    }

    fn evict_to(&mut self, durable: Option<u64>, bytes: usize) {
        let Some(durable) = durable else { return };
        while self.bytes > bytes.min(self.budget.free())
            && self
                .entries
                .front()
                .is_some_and(|first| first.id.position <= durable)
        {
            let first = self.entries.pop_front().expect("there is a first entry");
            self.give_back(first.weight());
        }
    }

    /// Appends entries of `[from, to)` to `out` until they reach `max_bytes`. If `out` is empty,
    /// the first entry is appended whatever its size. Returns false if `from` is not in the ring.
    pub(crate) fn read(
        &self,
        from: u64,
        to: u64,
        max_bytes: usize,
        bytes: &mut usize,
        out: &mut Vec<LogEntry>,
    ) -> bool {
        let Some(first) = self.first() else {
            return false;
        };
        let Some(skip) = from
            .checked_sub(first)
            .and_then(|skip| usize::try_from(skip).ok())
        else {
            return false;
        };
        if skip >= self.entries.len() {
            return false;
        }
        let count = usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX);
        let end = skip.saturating_add(count).min(self.entries.len());
        for entry in self.entries.range(skip..end) {
            if !out.is_empty() && *bytes + entry.weight() > max_bytes {
                break;
            }
            *bytes += entry.weight();
            out.push(entry.clone());
        }
        true
    }
}

impl Drop for EntryRing {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{EntryKind, LogId};

    #[test]
    fn busy_rings_have_equal_parts_of_their_budget() {
        const BUDGET: usize = 1 << 20;
        const OWN_MAX: usize = 100 << 10;
        const RINGS: usize = 40;
        let budget = Arc::new(RingBudget::new(BUDGET));
        let mut rings: Vec<EntryRing> = (0..RINGS)
            .map(|_| EntryRing::new(OWN_MAX, budget.clone()))
            .collect();
        let entry =
            |position| LogEntry::new(LogId::new(1, position), EntryKind::Entry, vec![0; 100]);
        let slack = 10 * entry(0).weight();
        let write = |ring: &mut EntryRing, positions: std::ops::Range<u64>| {
            for position in positions {
                ring.push(entry(position));
                ring.evict(Some(position));
            }
        };
        for position in 0..1000 {
            rings
                .iter_mut()
                .for_each(|ring| write(ring, position..position + 1));
        }
        for ring in &rings {
            assert!(
                ring.bytes.abs_diff(BUDGET / (RINGS + 1)) < slack,
                "{}",
                ring.bytes
            );
        }
        // Idle rings free their memory. The shared budget then has room, so only the busy ring's
        // own limit applies.
        rings[1..]
            .iter_mut()
            .for_each(|ring| ring.shrink(Some(999)));
        write(&mut rings[0], 1000..2000);
        assert!(
            rings[0].bytes.abs_diff(OWN_MAX) < slack,
            "{}",
            rings[0].bytes
        );
        // Unsynced entries stay, even if they exceed the budget.
        (2000..20_000).for_each(|position| rings[0].push(entry(position)));
        rings[0].evict(Some(1999));
        assert_eq!(budget.excess(), rings[0].bytes - BUDGET);
        drop(rings);
        assert_eq!(budget.free(), BUDGET);
    }
}
