//! A hole in the log, and the proof that entries offered by peers are the ones that were lost.
//!
//! An id and a body checksum identify an entry; the chain checksum identifies a whole log up to an
//! id. So there are two proofs that offered entries are correct. First, their ids match the known
//! ids of the lost entries. Second, extending the chain from before the hole with these entries
//! gives the chain that the next readable frame records. One proof is enough, but if both can be
//! checked, both must hold.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::format::scan::EntriesFrame;
use crate::format::{FrameHeaderLogState, chain_after};
use crate::types::{Hole, LogEntry, LogId, chain_next};

/// The state of the log before a gap (a run of unreadable frames).
#[derive(Debug, Clone, Copy)]
pub(crate) struct GapStartState {
    pub last: Option<LogId>,
    pub chain: u64,
    pub truncations: u32,
    pub truncated_low: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct OpenHole {
    pub hole: Hole,
    /// If whole frames are lost, the state of the log before and after them. `None` if the hole
    /// lies in one readable frame, in which only the bodies of some entries are damaged.
    pub lost: Option<(GapStartState, FrameHeaderLogState)>,
    /// If `lost` is `None`, the positions of the frame's damaged bodies.
    bad_bodies: Vec<u64>,
    /// Entries offered by peers so far, kept in memory until the whole segment can be rewritten.
    pub offered: BTreeMap<u64, LogEntry>,
}

/// Why offered entries are refused.
pub(crate) type OfferRefusal = String;

impl OpenHole {
    /// A hole where whole frames are lost.
    pub(crate) fn frames(
        hole: Hole,
        start: GapStartState,
        header_state: FrameHeaderLogState,
    ) -> Self {
        OpenHole {
            hole,
            lost: Some((start, header_state)),
            bad_bodies: Vec::new(),
            offered: BTreeMap::new(),
        }
    }

    /// A hole in a readable frame that has some damaged bodies. The hole reaches from the first
    /// damaged body to the last, so it may include good entries.
    pub(crate) fn bodies(frame: &EntriesFrame, bad: &[u64]) -> Self {
        let header = &frame.header;
        let term = header.first().term;
        let begin = header.first().position;
        let first = bad[0];
        let last = bad[bad.len() - 1];
        let chain_upto =
            |position: u64| chain_after(header, &frame.records[..(position + 1 - begin) as usize]);
        let before = if first == begin {
            header.last
        } else {
            Some(LogId::new(term, first - 1))
        };
        let hole = Hole {
            first,
            last,
            identities: Some(
                (first..=last)
                    .map(|position| LogId::new(term, position))
                    .collect(),
            ),
            before,
            chain_before: Some(if first == begin {
                header.chain
            } else {
                chain_upto(first - 1)
            }),
            after: LogId::new(term, last),
            chain_after: Some(chain_upto(last)),
            segment: header.segment,
            offset: header.offset,
            end: header.end(),
        };
        OpenHole {
            hole,
            lost: None,
            bad_bodies: bad.to_vec(),
            offered: BTreeMap::new(),
        }
    }

    /// Shortens the hole, because the log was cut after `at`. `chain` is the chain checksum there,
    /// if it is known.
    pub(crate) fn end_at(&mut self, at: LogId, chain: Option<u64>) {
        if at.position >= self.hole.last {
            return;
        }
        self.hole.last = at.position;
        self.hole.after = at;
        self.hole.chain_after = chain;
        // Nothing is left if the log was cut below the hole.
        let remaining = (at.position + 1).saturating_sub(self.hole.first) as usize;
        if let Some(ids) = &mut self.hole.identities {
            ids.truncate(remaining);
        }
        self.offered.retain(|position, _| *position <= at.position);
    }

    /// Shortens the hole, because everything up to `mark` is purged.
    pub(crate) fn forget_upto(&mut self, mark: LogId, chain: Option<u64>) {
        if mark.position < self.hole.first {
            return;
        }
        let purged = (mark.position + 1 - self.hole.first) as usize;
        self.hole.first = mark.position + 1;
        self.hole.before = Some(mark);
        self.hole.chain_before = chain;
        if let Some(ids) = &mut self.hole.identities {
            ids.drain(..purged.min(ids.len()));
        }
        self.offered.retain(|position, _| *position > mark.position);
    }

    /// True if none of the damaged entries is needed any more.
    pub(crate) fn is_void(&self) -> bool {
        !self.has_damage_in(&(0..u64::MAX))
    }

    /// Whether the hole has a damaged entry at one of these positions. The good entries in a hole
    /// do not count.
    pub(crate) fn has_damage_in(&self, positions: &Range<u64>) -> bool {
        let common = positions.start.max(self.hole.first)
            ..positions.end.min(self.hole.last.saturating_add(1));
        match self.lost {
            Some(_) => !common.is_empty(),
            None => self
                .bad_bodies
                .iter()
                .any(|position| common.contains(position)),
        }
    }

    /// Accepts entries that may belong in this hole. Once every position has an entry, all entries
    /// are verified together. If the verification fails, all are dropped, so that another peer can
    /// offer its entries.
    pub(crate) fn offer(&mut self, entries: &[LogEntry]) -> Result<(), OfferRefusal> {
        for entry in entries {
            let position = entry.id.position;
            if !self.lacks(position) || !self.may_be(entry.id) {
                continue;
            }
            if crc32fast::hash(&entry.body) != entry.crc {
                return Err(format!(
                    "the entry offered for {} has a bad checksum",
                    entry.id
                ));
            }
            self.offered.insert(position, entry.clone());
        }
        if !self.is_complete() {
            return Ok(());
        }
        self.verify().inspect_err(|_| self.offered.clear())
    }

    /// True if all missing entries have been offered.
    pub(crate) fn is_complete(&self) -> bool {
        self.offered.len() as u64 == self.hole.last + 1 - self.hole.first
    }

    /// Whether this position is missing.
    pub(crate) fn lacks(&self, position: u64) -> bool {
        self.hole.first <= position && position <= self.hole.last
    }

    /// Whether an entry with this id may belong in the hole. Checks only this id, not the other
    /// offered entries.
    fn may_be(&self, id: LogId) -> bool {
        let identity = self
            .hole
            .identities
            .as_ref()
            .and_then(|ids| ids.get((id.position - self.hole.first) as usize));
        let low = self.hole.before.map_or(0, |before| before.term);
        identity.is_none_or(|identity| *identity == id)
            && low <= id.term
            && id.term <= self.hole.after.term
    }

    fn verify(&self) -> Result<(), OfferRefusal> {
        let hole = &self.hole;
        let mut below = hole.before.map_or(0, |id| id.term);
        for (i, entry) in self.offered.values().enumerate() {
            let identity = hole.identities.as_ref().map(|ids| ids[i]);
            if let Some(identity) = identity.filter(|identity| *identity != entry.id) {
                return Err(format!("{} was offered for {identity}", entry.id));
            }
            if entry.id.term < below {
                return Err(format!(
                    "{} cannot follow an entry of term {below}",
                    entry.id
                ));
            }
            below = entry.id.term;
        }
        if self.offered.values().next_back().map(|entry| entry.id) != Some(hole.after) {
            return Err(format!("the offered entries do not end at {}", hole.after));
        }
        let chain = hole
            .chain_before
            .ok_or("the chain below the hole is not known")?;
        let over = |chain, entry: &LogEntry| {
            chain_next(chain, entry.id, entry.kind, entry.crc, &entry.stamp)
        };
        match hole.chain_after {
            Some(arrives) if self.offered.values().fold(chain, over) == arrives => Ok(()),
            Some(_) => Err("the chain checksum differs: the offered entries are not the lost ones".into()),
            None if hole.identities.is_some() => Ok(()),
            None => Err("the offered entries cannot be verified (no ids or chain): this node must be replaced".into()),
        }
    }
}
