//! A log that must be repaired before it can run, because synced frames or the state at its purge
//! mark are unreadable. The log waits for repair by its peers, and refuses everything else.
//!
//! **Nothing is guessed.** A hole is filled only with entries that are proven to be the lost ones
//! (`shared/open_hole.rs`). Alternatively, the caller may cut the log at the hole, after other
//! nodes have confirmed that the entries in the hole cannot have been committed. Before a cut, the
//! node stores a newer vote ([`DamagedLog::store_vote`]). That vote makes the node reject older
//! leaders, so it cannot later help one of them commit the dropped entries.

use std::collections::BTreeSet;
use std::io;

use crate::format::scan::{FileReadWindow, FrameRead, read_frame, second_copy};
use crate::format::{FrameKind, TRAILER_BYTES, decode_trailer};
use crate::metrics::LogMetrics;
use crate::recover::continuation::{LogOpenContext, WriterContinuation};
use crate::recover::replay::{SegmentFinding, SegmentReplayer};
use crate::recover::{LogRecoveryReport, read_header};
use crate::repair::rewrite::{RepairContext, SegmentEndState, rewrite};
use crate::shared::index::SegmentStretch;
use crate::shared::open_hole::OpenHole;
use crate::shared::preallocated::PreallocatedSegment;
use crate::types::{Error, Hole, LogEntry, LogId, ReplicatedStateRecord, Vote, next_position};

pub struct DamagedLog {
    pub(crate) location: LogOpenContext,
    /// All holes that are not repaired on disk yet. A hole is called complete once peers have
    /// supplied all its entries.
    open_holes: Vec<OpenHole>,
    /// Those of `open_holes` that are not complete, and so still wait for entries.
    holes: Vec<Hole>,
    vote: Option<Vote>,
    purged: Option<LogId>,
    last: Option<LogId>,
    committed: Option<LogId>,
    state_lost: bool,
    chain_lost: bool,
    report: LogRecoveryReport,
    findings: Vec<SegmentFinding>,
    continuation: WriterContinuation,
    failed: Option<(io::ErrorKind, String)>,
    metrics: LogMetrics,
}

/// Maximum number of unreadable positions that one call of [`DamagedLog::read`] returns, so that a
/// large hole does not make the answer large. The caller asks again for the rest.
const BAD_MAX: usize = 4096;

impl std::fmt::Debug for DamagedLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DamagedLog")
            .field("dir", &self.location.dir)
            .field("holes", &self.holes)
            .field("state_lost", &self.state_lost)
            .finish_non_exhaustive()
    }
}

impl DamagedLog {
    pub(crate) fn new(
        location: LogOpenContext,
        mut replay: SegmentReplayer,
        unused: Option<(u64, PreallocatedSegment)>,
    ) -> DamagedLog {
        let lookup = Box::new(|position| {
            Err(Error::Refused {
                why: format!("the log below {position} is damaged"),
            })
        });
        let registers = &replay.registers;
        let vote = registers.vote;
        let committed = registers.committed;
        let purged = registers.outline.purged();
        let last = registers.outline.last();
        let open_holes = std::mem::take(&mut replay.open_holes);
        let holes: Vec<Hole> = open_holes
            .iter()
            .map(|open_hole| open_hole.hole.clone())
            .collect();
        for hole in &holes {
            tracing::error!(trouble = %proto::Trouble::DAMAGED, journal = &*location.options.name, "damaged: {hole}");
        }
        if replay.state_lost {
            tracing::error!(
                trouble = %proto::Trouble::DAMAGED,
                journal = &*location.options.name,
                "damaged: the state at the purge mark is lost"
            );
        }
        let mut continuation =
            WriterContinuation::on(&location, &mut replay, unused, lookup, false);
        continuation.index.set_written(purged, last);
        let metrics = LogMetrics::new(&location.ids, &location.options);
        let damaged = DamagedLog {
            location,
            open_holes,
            holes,
            vote,
            purged,
            last,
            committed,
            state_lost: replay.state_lost,
            chain_lost: replay.chain_lost,
            report: replay.report,
            findings: replay.findings,
            continuation,
            failed: None,
            metrics,
        };
        damaged
            .metrics
            .damaged_frames
            .increment(damaged.report.damaged_frames);
        damaged
            .metrics
            .damaged_segments
            .set(damaged.damaged_segments() as f64);
        damaged
    }

    /// The journal's name in log lines.
    pub fn name(&self) -> &str {
        &self.location.options.name
    }

    /// The holes that still wait for entries from peers, lowest position first.
    pub fn holes(&self) -> &[Hole] {
        &self.holes
    }

    /// The durable vote. The vote is known even if its frame is damaged, because every later frame
    /// repeats it. A log without a readable header after such damage does not open.
    pub fn vote(&self) -> Option<Vote> {
        self.vote
    }

    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// The last id of the log, including holes.
    pub fn last(&self) -> Option<LogId> {
        self.last
    }

    /// The commit hint, if exactly that id is in this node's log. The entry itself may be in a
    /// hole.
    pub fn committed(&self) -> Option<LogId> {
        self.committed
    }

    /// True if the state at the purge mark is lost as well. Entries from peers cannot restore that
    /// state, so the node must be replaced.
    pub fn is_state_lost(&self) -> bool {
        self.state_lost
    }

    pub fn report(&self) -> &LogRecoveryReport {
        &self.report
    }

    pub fn findings(&self) -> &[SegmentFinding] {
        &self.findings
    }

    /// The readable versions of the state, oldest first.
    pub fn versions(&self) -> &[ReplicatedStateRecord] {
        self.continuation.layout.registers.versions.as_slice()
    }

    /// Number of holes repaired so far.
    pub fn repaired(&self) -> u64 {
        self.location.repaired
    }

    /// Number of segments with holes.
    pub fn damaged_segments(&self) -> u64 {
        self.open_holes
            .iter()
            .map(|open_hole| open_hole.hole.segment)
            .collect::<BTreeSet<u64>>()
            .len() as u64
    }

    /// The fatal error after which nothing is written any more.
    pub fn failed(&self) -> Option<io::Error> {
        self.failed
            .as_ref()
            .map(|(kind, why)| io::Error::new(*kind, why.clone()))
    }

    /// Reads `[from, to)`, and returns the readable entries and the unreadable positions. The
    /// entries are limited to `max_bytes`, but the first one is returned whatever its size. A hole
    /// counts as readable once peers have supplied all its entries.
    pub fn read(&self, from: u64, to: u64, max_bytes: usize) -> (Vec<LogEntry>, Vec<u64>) {
        let mut entries = Vec::new();
        let mut bad = Vec::new();
        let mut at = from.max(next_position(self.purged));
        let end = to.min(next_position(self.last));
        let mut bytes = 0;
        while at < end && bytes < max_bytes && bad.len() < BAD_MAX {
            let before = at;
            // Ignore the error: each position that cannot be read is added to `bad` below.
            let _ = self.read_stretch(&mut at, end, max_bytes, &mut bytes, &mut entries);
            if at == before && bytes < max_bytes {
                bad.push(at);
                at += 1;
            }
        }
        (entries, bad)
    }

    fn read_stretch(
        &self,
        at: &mut u64,
        end: u64,
        max_bytes: usize,
        bytes: &mut usize,
        out: &mut Vec<LogEntry>,
    ) -> io::Result<()> {
        if let Some(open_hole) = self
            .open_holes
            .iter()
            .find(|open_hole| open_hole.lacks(*at))
        {
            // Serve the peers' entries from memory, because they reach the file only once all holes
            // of the segment are complete.
            if open_hole.is_complete() {
                for (_, entry) in open_hole.offered.range(*at..end) {
                    if !out.is_empty() && *bytes + entry.weight() > max_bytes {
                        *bytes = max_bytes;
                        break;
                    }
                    *bytes += entry.weight();
                    *at += 1;
                    out.push(entry.clone());
                }
            }
            return Ok(());
        }
        let Some(SegmentStretch {
            segment,
            mut offset,
            limit,
        }) = self.continuation.index.find(*at)
        else {
            return Ok(());
        };
        let stop = end.min(limit);
        let ids = &self.location.ids;
        let mut window = FileReadWindow::new(segment.file.clone(), segment.end, 256 << 10);
        while *at < stop && offset < segment.end && *bytes < max_bytes {
            match read_frame(&mut window, ids, segment.number, offset, 0)? {
                FrameRead::Entries(frame) => {
                    offset = frame.header.end();
                    for entry in frame.entries(*at, stop) {
                        let Ok(entry) = entry else { return Ok(()) };
                        if entry.id.position != *at {
                            return Ok(());
                        }
                        if !out.is_empty() && *bytes + entry.weight() > max_bytes {
                            *bytes = max_bytes;
                            return Ok(());
                        }
                        *bytes += entry.weight();
                        *at += 1;
                        out.push(entry);
                    }
                }
                FrameRead::Other(header, _) => offset = header.end(),
                FrameRead::BadPayload(header)
                    if header.kind != FrameKind::Entries || header.last_position() < *at =>
                {
                    offset = header.end();
                }
                // Without a second copy, stop here. `read` then lists positions as unreadable until
                // it reaches one that the index locates after the damage.
                FrameRead::BadPayload(_) | FrameRead::NoFrame => {
                    match second_copy(&mut window, ids, segment.number, offset, 0)? {
                        Some((header, _)) => offset = header.end(),
                        None => return Ok(()),
                    }
                }
            }
        }
        Ok(())
    }

    /// Offers entries from a peer for the holes. A segment is rewritten once peers have supplied
    /// the entries of all its holes. Returns true when no hole is left; then call
    /// [`DamagedLog::reopen`].
    ///
    /// [`Error::Refused`] means that the offered entries are not the lost ones. The caller can then
    /// try the entries of another peer.
    pub fn fill(&mut self, entries: &[LogEntry]) -> Result<bool, Error> {
        self.check_usable()?;
        let mut refused = None;
        for open_hole in &mut self.open_holes {
            if let Err(why) = open_hole.offer(entries) {
                refused = Some(format!("{why} ({})", open_hole.hole));
            }
        }
        while let Some(number) = self.complete_segment() {
            match self.repair(number) {
                Err(Error::Io { what, source }) => {
                    self.failed = Some((source.kind(), source.to_string()));
                    return Err(Error::Io { what, source });
                }
                done => done?,
            }
        }
        self.holes = self
            .open_holes
            .iter()
            .filter(|open_hole| !open_hole.is_complete())
            .map(|open_hole| open_hole.hole.clone())
            .collect();
        self.metrics
            .damaged_segments
            .set(self.damaged_segments() as f64);
        match refused {
            Some(why) => Err(Error::Refused { why }),
            None => Ok(self.open_holes.is_empty()),
        }
    }

    /// Returns a segment that can be rewritten, because peers have supplied the entries of all its
    /// holes. The last segment must also wait until that is true for every other segment. Until
    /// then, `store_vote` and `cut` may still append frames to the last segment's present file.
    fn complete_segment(&self) -> Option<u64> {
        let last = self.continuation.index.segments().next_back()?.number;
        let is_complete = |number: u64| {
            let waits = |open_hole: &&OpenHole| open_hole.hole.segment == number || number == last;
            self.open_holes
                .iter()
                .filter(waits)
                .all(OpenHole::is_complete)
        };
        self.open_holes
            .iter()
            .map(|open_hole| open_hole.hole.segment)
            .filter(|number| is_complete(*number))
            .min()
    }

    fn repair(&mut self, number: u64) -> Result<(), Error> {
        let Some(segment) = self.continuation.index.segment(number) else {
            return Ok(());
        };
        let layout = &self.continuation.layout;
        let end = match self.continuation.index.segment(number + 1) {
            Some(next) => match read_header(&next.file, next.file_bytes) {
                Ok(header) => SegmentEndState::Followed(header),
                Err(_) => {
                    return Err(Error::Refused {
                        why: "the next segment cannot be read any more".into(),
                    });
                }
            },
            None => {
                let last = (layout.registers.outline.last(), layout.registers.chain);
                SegmentEndState::Last {
                    last: (!self.chain_lost).then_some(last),
                    header_state: layout.header_state(),
                }
            }
        };
        let (of_segment, rest): (Vec<OpenHole>, Vec<OpenHole>) = self
            .open_holes
            .iter()
            .cloned()
            .partition(|open_hole| open_hole.hole.segment == number);
        let context = RepairContext {
            ids: &self.location.ids,
            options: &self.location.options,
            preallocator: &self.continuation.preallocator,
            // Require no other positions. If the old file has new damage, the recovery in `reopen`
            // finds that hole.
            required: 0..0,
        };
        let replay = rewrite(
            &context,
            segment,
            &end,
            &of_segment.iter().collect::<Vec<_>>(),
        )?;
        self.continuation.index.replace(number, &replay.index);
        for open_hole in &of_segment {
            tracing::info!(journal = self.name(), "repaired: {}", open_hole.hole);
        }
        self.metrics.repaired.increment(of_segment.len() as u64);
        self.location.repaired += of_segment.len() as u64;
        self.open_holes = rest;
        Ok(())
    }

    /// Makes a vote durable. Refuses a vote that is older than the stored one.
    pub fn store_vote(&mut self, vote: Vote) -> Result<(), Error> {
        if let Some(old) = self
            .vote
            .filter(|old| (vote.term, vote.committed) < (old.term, old.committed))
        {
            let why = format!(
                "a newer vote is stored: term={} committed={}",
                old.term, old.committed
            );
            return Err(Error::Refused { why });
        }
        self.write(|continuation| continuation.write(|layout, ops, _| layout.vote(ops, vote)))?;
        self.vote = Some(vote);
        Ok(())
    }

    /// Drops all entries from `from` on. `from` must be the first position of the lowest hole. Call
    /// this only after other nodes have confirmed that none of these entries can have been
    /// committed. Returns an error if this node knows that one of the entries was committed.
    pub fn cut(&mut self, from: u64) -> Result<(), Error> {
        if let Some(committed) = self.committed.filter(|id| id.position >= from) {
            return Err(Error::Refused {
                why: format!("this node knows that {committed} was committed"),
            });
        }
        self.cut_anyway(from)
    }

    /// The operator's last resort when no peer has the missing entries: drops everything from the
    /// lowest hole on, acknowledged or not. Returns the first and last lost position.
    pub fn accept_loss(&mut self) -> Result<Option<(u64, u64)>, Error> {
        let Some(first) = self.holes.iter().map(|hole| hole.first).min() else {
            return Ok(None);
        };
        let last = self.last.map_or(first, |last| last.position);
        self.cut_anyway(first)?;
        tracing::warn!(
            journal = self.name(),
            first,
            last,
            "positions were given up by the operator"
        );
        Ok(Some((first, last)))
    }

    /// Returns the error with which [`DamagedLog::accept_loss`] would refuse, if any. Changes
    /// nothing.
    pub fn check_accept_loss(&self) -> Result<(), Error> {
        let Some(first) = self.holes.iter().map(|hole| hole.first).min() else {
            return Ok(());
        };
        self.end_after_cut(first)?;
        self.check_writable()
    }

    /// The log's last id and chain checksum after a cut at `from`. Refuses if the log cannot be cut
    /// there.
    fn end_after_cut(&self, from: u64) -> Result<(Option<LogId>, u64), Error> {
        let refused = |why: &str| Err(Error::Refused { why: why.into() });
        let Some(lowest) = self.holes.iter().min_by_key(|hole| hole.first) else {
            return refused("nothing is missing");
        };
        if from != lowest.first {
            return refused("only the lowest hole can be cut, together with all later entries");
        }
        if from < next_position(self.purged) {
            return refused("the hole lies below the purge mark");
        }
        let before = lowest.before;
        let chain = lowest.chain_before;
        let Some(chain) = chain.filter(|_| from == 0 || before.is_some()) else {
            return refused("the entry before the hole is not known: this node must be replaced");
        };
        Ok((before, chain))
    }

    fn cut_anyway(&mut self, from: u64) -> Result<(), Error> {
        let (before, chain) = self.end_after_cut(from)?;
        self.write(|continuation| {
            continuation.write(|layout, ops, _| layout.truncate_to(ops, before, chain))
        })?;
        self.open_holes.clear();
        self.holes.clear();
        self.last = before;
        Ok(())
    }

    fn check_writable(&self) -> Result<(), Error> {
        self.check_usable()?;
        if self.open_holes.is_empty() {
            return Err(Error::Refused {
                why: "the log has no holes left, and must be reopened".into(),
            });
        }
        if self.chain_lost {
            return Err(Error::Refused {
                why: "the hole at the end of the log must be repaired first".into(),
            });
        }
        Ok(())
    }

    fn write(
        &mut self,
        what: impl FnOnce(&mut WriterContinuation) -> io::Result<()>,
    ) -> Result<(), Error> {
        self.check_writable()?;
        let written = self
            .erase_trailers()
            .and_then(|()| what(&mut self.continuation));
        written.map_err(|error| {
            self.failed = Some((error.kind(), error.to_string()));
            self.location.writing()(error)
        })
    }

    /// Erases the trailers of segments with holes. If a segment has a trailer and another segment
    /// follows, recovery may skip its frames, and would then miss the holes. Without the trailer,
    /// every start reads the segment frame by frame and finds the holes again.
    fn erase_trailers(&self) -> io::Result<()> {
        for open_hole in &self.open_holes {
            let Some(segment) = self.continuation.index.segment(open_hole.hole.segment) else {
                continue;
            };
            let file = &segment.file;
            let Some(at) = segment.file_bytes.checked_sub(TRAILER_BYTES) else {
                continue;
            };
            let mut trailer = [0; TRAILER_BYTES as usize];
            // Erase only a valid trailer, because recovery ignores an unreadable trailer anyway.
            if file.read_exact_at(&mut trailer, at).is_ok()
                && decode_trailer(&trailer, &self.location.ids, segment.number).is_some()
            {
                file.zero(at, at + TRAILER_BYTES)?;
                file.sync()?;
            }
        }
        Ok(())
    }

    fn check_usable(&self) -> Result<(), Error> {
        if let Some((_, why)) = &self.failed {
            return Err(Error::Failed(why.clone()));
        }
        if self.state_lost {
            return Err(Error::Refused {
                why: "the journal's state is lost: this node must be replaced".into(),
            });
        }
        Ok(())
    }
}
