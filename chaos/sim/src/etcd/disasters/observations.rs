//! What clients, restores and the archive showed in a world with disasters, and the invariants over it.
//!
//! Each write creates a key of its own, and no key is ever changed. So a state is a chain of writes, and all states of
//! a world form a tree, which branches wherever a restore went back.
//!
//! 1. **No revision has two meanings** ([`Observations::state`]). A revision always names the same write, after the
//!    same earlier write, and a write has one revision.
//! 2. **No linearizable read misses an acknowledged write**, except for the three cases of [`Excuse`].
//! 3. **An adapter that remembers a journal moves only to a later one.** This limits the excuses to adapters that could
//!    not know better.
//! 4. **A copy holds a history that really happened** ([`Observations::copy`]): a chain of that tree, with every
//!    acknowledged write below the position that the copy claims.
//! 5. **An adapter destroys no last copy** ([`Observations::check_dropped`]). It drops an acknowledged write from its
//!    data directory only if the journal that it moves to holds that write.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use journal_client::Description;
use local_cluster::check::Verdict;
use local_cluster::check::history::Counts;
use parking_lot::Mutex;
use proto::Position;

use crate::invariants::Invariants;

/// A restore raises the revision above this value. The revisions below it belong to clusters that began empty.
const RAISED: i64 = 1_000_000_000;

/// A position beyond the end of every journal.
const END: Position = Position(u64::MAX);

/// The keys of a cluster at one revision.
pub struct State {
    /// The cluster id that clients see.
    pub cluster: u64,
    pub revision: i64,
    /// The revision at which each key was written.
    pub keys: BTreeMap<Bytes, i64>,
}

/// An acknowledged write.
pub struct Write {
    pub key: Bytes,
    pub cluster: u64,
    pub revision: i64,
    /// The key of the journal that took the write.
    pub journal: u64,
    /// The write's position in that journal is in this range.
    pub positions: Range<Position>,
    /// When the answer arrived, in the order of [`Observations::moment`].
    pub answered: u64,
}

struct Read {
    adapter: String,
    journal: u64,
    called: u64,
    keys: BTreeSet<Bytes>,
}

/// The content of a store, a snapshot or an archive, which claims to hold all of `journal` below `position`.
struct Backup {
    what: String,
    journal: u64,
    position: Position,
    keys: BTreeSet<Bytes>,
}

/// One run of a restore or a salvage, complete or not.
#[derive(Default)]
struct Restore {
    keeps_positions: bool,
    /// Whether it told the operator that writes beyond its source may be lost.
    reported_loss: bool,
    /// The number of writes to the source's journal that it reported as lost, if it gave one.
    lost: Option<usize>,
}

/// Why a read may miss a write that was acknowledged before the read began. There are no other excuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Excuse {
    /// The reader's journal comes from a restore that is later than the write's journal. The write is beyond the source
    /// of that restore (`Description::filled_from`), and the restore reported that such writes may be lost. If it
    /// counted them, the excuse holds for no more than that number.
    ReportedLoss,
    /// The reader's journal is the older one, and is on other nodes than the write's journal. A restore onto new nodes
    /// cannot close the journal on the old nodes, so that journal works again if the operator brings them back.
    OldNodes,
    /// The operator created an empty journal, and an adapter began a new cluster on it. By invariant 3, that adapter
    /// had lost its data directory, so it could not tell this from the first start of a cluster. The excuse ends once
    /// the adapters run with `--initial-cluster-state=existing`.
    EmptyJournal,
}

/// Clones share their state.
#[derive(Clone)]
pub struct Observations {
    invariants: Invariants,
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    /// The key of the journal with which the world began.
    first_journal: u64,
    moment: u64,
    sent: BTreeSet<Bytes>,
    writes: Vec<Write>,
    reads: Vec<Read>,
    copies: Vec<Backup>,
    /// The revision of each write that was seen.
    revisions: BTreeMap<Bytes, Revision>,
    /// The write at each revision that was seen. `None` for a revision at which a cluster began or was restored.
    written: BTreeMap<Revision, Option<Bytes>>,
    /// The last write before each revision that was seen in a state.
    previous: BTreeMap<Revision, Option<Bytes>>,
    /// By the time at which they began. That time is also the generation of the journal that they publish.
    restores: BTreeMap<u64, Restore>,
}

/// A revision, with its cluster id if it is below [`RAISED`], and otherwise with 0. Every cluster that begins empty
/// counts from 1, and clients can tell such clusters apart by their ids. Raised revisions must be unique everywhere.
type Revision = (u64, i64);

fn revision(cluster: u64, revision: i64) -> Revision {
    (if revision < RAISED { cluster } else { 0 }, revision)
}

/// The journals of a world, by their keys.
pub type Journals = BTreeMap<u64, Description>;

impl Observations {
    pub fn new(invariants: Invariants, first_journal: u64) -> Observations {
        Observations { invariants, inner: Arc::new(Mutex::new(Inner { first_journal, ..Inner::default() })) }
    }

    /// The next number in the order of all calls and answers.
    pub fn moment(&self) -> u64 {
        let mut inner = self.inner.lock();
        inner.moment += 1;
        inner.moment
    }

    /// The key for the next write.
    pub fn new_key(&self) -> Bytes {
        let mut inner = self.inner.lock();
        let key = Bytes::from(format!("k/{:04}", inner.sent.len()));
        inner.sent.insert(key.clone());
        key
    }

    pub fn write(&self, write: Write) {
        let mut inner = self.inner.lock();
        if let Err(why) = inner.name(revision(write.cluster, write.revision), Some(&write.key)) {
            self.invariants.violated(format!("the answer to a put: {why}"));
        }
        inner.writes.push(write);
    }

    /// Records a linearizable read of all keys.
    pub fn read(&self, adapter: &str, journal: u64, called: u64, state: State) {
        self.state(adapter, &state);
        let (adapter, keys) = (adapter.to_owned(), state.keys.into_keys().collect());
        self.inner.lock().reads.push(Read { adapter, journal, called, keys });
    }

    /// Records a copy that claims to hold all of `journal` below `position`.
    pub fn copy(&self, what: &str, journal: u64, position: Position, state: State) {
        self.state(what, &state);
        let (what, keys) = (what.to_owned(), state.keys.into_keys().collect());
        self.inner.lock().copies.push(Backup { what, journal, position, keys });
    }

    /// Checks that a state is a chain in the tree of all states.
    fn state(&self, what: &str, state: &State) {
        if let Err(why) = self.inner.lock().add_chain(state) {
            self.invariants.violated(format!("{what} at revision {}: {why}", state.revision));
        }
    }

    pub fn restore_begins(&self, now_ms: u64, keeps_positions: bool) {
        self.inner.lock().restores.insert(now_ms, Restore { keeps_positions, ..Restore::default() });
    }

    /// Records a line that the running restore prints.
    pub fn restore_prints(&self, line: &str) {
        if let Some(restore) = self.inner.lock().restores.values_mut().next_back() {
            restore.reported_loss |= line.contains("will lack all writes") || line.contains("only other nodes");
            let counted = line.strip_prefix("Not restored: ").and_then(|rest| rest.split(' ').next()?.parse().ok());
            restore.lost = restore.lost.or(counted).or(line.starts_with("Not lost").then_some(0));
        }
    }

    /// The keys of all acknowledged writes.
    pub fn acknowledged(&self) -> BTreeSet<Bytes> {
        self.inner.lock().writes.iter().map(|write| write.key.clone()).collect()
    }

    /// Checks the journals that an adapter served one after the other, without losing its data directory.
    pub fn check_succession(&self, journals: &Journals, adapter: &str, served: &[u64]) {
        for pair in served.windows(2).filter(|pair| pair[0] != pair[1]) {
            let (before, after) = (&journals[&pair[0]], &journals[&pair[1]]);
            if after.generation <= before.generation {
                let (before, after) = (describe(before), describe(after));
                self.invariants.violated(format!("{adapter} left {before} for {after}, which is not a later one"));
            }
        }
    }

    /// Checks the keys that an adapter has dropped from its data directory, while it opened the journals `opened`.
    pub fn check_dropped(&self, journals: &Journals, adapter: &str, keys: &BTreeSet<Bytes>, opened: &[u64]) {
        let inner = self.inner.lock();
        let is_held = |write: &&Write| {
            // The write's own journal counts only if the adapter has stayed on it.
            let mut holders = opened.iter().filter(|key| **key != write.journal).chain(opened.last());
            holders.any(|journal| write.positions.start < inner.reach(journals, *journal, END, write.journal))
        };
        if let Some(write) = inner.writes.iter().filter(|write| keys.contains(&write.key)).find(|it| !is_held(it)) {
            let key = &write.key;
            self.invariants.violated(format!("{adapter} destroyed its copy of {key:?}, which its journal lacks"));
        }
    }

    /// Checks all reads and copies. Returns the verdict, and how often each excuse was needed.
    pub fn check(&self, journals: &Journals, may_begin_empty: bool) -> (Verdict, String) {
        let inner = self.inner.lock();
        let mut excused: BTreeMap<Excuse, usize> = BTreeMap::new();
        let unexcused = inner.reads.iter().find_map(|read| {
            let earlier = inner.writes.iter().filter(|write| write.answered < read.called);
            let journal = &journals[&read.journal];
            let mut uncounted = inner.restore_of(journal).and_then(|restore| restore.lost).unwrap_or(usize::MAX);
            for write in earlier.filter(|write| !read.keys.contains(&write.key)) {
                if journal.filled_from.is_some_and(|source| source.key == write.journal) {
                    let Some(left) = uncounted.checked_sub(1) else { return Some((read, write)) };
                    uncounted = left;
                }
                let excuse = inner.excuse(journals, read.journal, write);
                match excuse.filter(|excuse| *excuse != Excuse::EmptyJournal || may_begin_empty) {
                    Some(excuse) => *excused.entry(excuse).or_default() += 1,
                    None => return Some((read, write)),
                }
            }
            None
        });
        if let Some((read, write)) = unexcused {
            self.invariants.violated(format!(
                "a read of {} on {} misses the acknowledged write {:?} (revision {} on {})",
                read.adapter,
                describe(&journals[&read.journal]),
                write.key,
                write.revision,
                describe(&journals[&write.journal])
            ));
        }
        for copy in &inner.copies {
            let is_due = |write: &&Write| {
                write.positions.end <= inner.reach(journals, copy.journal, copy.position, write.journal)
            };
            if let Some(write) = inner.writes.iter().filter(is_due).find(|write| !copy.keys.contains(&write.key)) {
                let (what, position, key) = (&copy.what, copy.position, &write.key);
                self.invariants.violated(format!("{what} reaches {position}, but lacks the earlier write {key:?}"));
            }
        }
        let (committed, entries) = (inner.writes.len(), inner.revisions.len());
        let outcomes = Counts { committed, rejected: 0, unknown: inner.sent.len() - committed };
        let summary = format!("{} reads, {} copies, excused: {excused:?}", inner.reads.len(), inner.copies.len());
        (Verdict { outcomes, unknown_there: entries.saturating_sub(committed), entries }, summary)
    }
}

impl Inner {
    /// Records which write has this revision.
    fn name(&mut self, at: Revision, key: Option<&Bytes>) -> Result<(), String> {
        let known = self.written.entry(at).or_insert_with(|| key.cloned());
        if known.as_ref() != key {
            return Err(format!("revision {} has two meanings: the write {key:?}, and {known:?}", at.1));
        }
        let Some(key) = key else { return Ok(()) };
        if !self.sent.contains(key) {
            return Err(format!("the write {key:?} never happened"));
        }
        match *self.revisions.entry(key.clone()).or_insert(at) {
            known if known == at => Ok(()),
            known => Err(format!("the write {key:?} has the revision {}, but happened at {}", at.1, known.1)),
        }
    }

    fn add_chain(&mut self, state: &State) -> Result<(), String> {
        let mut chain: Vec<(i64, Option<&Bytes>)> = state.keys.iter().map(|(key, at)| (*at, Some(key))).collect();
        chain.sort_unstable();
        if chain.last().is_none_or(|(last, _)| *last != state.revision) {
            chain.push((state.revision, None));
        }
        // A restore without `--replace` gives the old writes a new cluster id, so go by the first write.
        let first = chain[0].1.and_then(|key| self.revisions.get(key));
        let cluster = first.map_or(state.cluster, |(cluster, _)| *cluster);
        let mut previous: Option<&Bytes> = None;
        for (at, key) in chain {
            let at = revision(cluster, at);
            self.name(at, key)?;
            let known = self.previous.entry(at).or_insert_with(|| previous.cloned());
            if known.as_ref() != previous {
                return Err(format!("revision {} has two meanings: it follows {previous:?}, and {known:?}", at.1));
            }
            previous = key;
        }
        Ok(())
    }

    /// The restore that published a journal.
    fn restore_of(&self, journal: &Description) -> Option<&Restore> {
        self.restores.range(..=journal.generation).next_back().map(|(_, restore)| restore)
    }

    /// The position below which the entries of `origin` must be in the part of `journal` below `end`: because the two
    /// journals are the same, or because a chain of restores claims to have carried these entries there.
    fn reach(&self, journals: &Journals, journal: u64, end: Position, origin: u64) -> Position {
        if journal == origin {
            return end;
        }
        let Some(journal) = journals.get(&journal) else { return Position::NONE };
        let Some(source) = &journal.filled_from else { return Position::NONE };
        // A salvage copies entries to their old positions, so `end` also limits the part of its source. A restore puts
        // its whole source before the first entry.
        let keeps_positions = self.restore_of(journal).is_some_and(|restore| restore.keeps_positions);
        let end = if keeps_positions { end.min(source.position) } else { source.position };
        self.reach(journals, source.key, end, origin)
    }

    fn excuse(&self, journals: &Journals, read_on: u64, write: &Write) -> Option<Excuse> {
        if write.positions.end <= self.reach(journals, read_on, END, write.journal) {
            return None;
        }
        let (read_on, written_to) = (&journals[&read_on], &journals[&write.journal]);
        if read_on.generation > written_to.generation {
            let is_reported = self.restore_of(read_on).is_some_and(|restore| restore.reported_loss);
            return is_reported.then_some(Excuse::ReportedLoss);
        }
        // Journal ids rise within a cluster of nodes. There, a journal is closed or deleted before the next one takes
        // its name, so the earlier journal must not answer once the later one has taken a write.
        if read_on.cluster_id == written_to.cluster_id && read_on.id < written_to.id {
            return None;
        }
        let is_mistake = |it: &Description| it.generation == 0 && it.identity().key != self.first_journal;
        if is_mistake(read_on) || is_mistake(written_to) {
            return Some(Excuse::EmptyJournal);
        }
        (read_on.cluster_id != written_to.cluster_id).then_some(Excuse::OldNodes)
    }
}

fn describe(journal: &Description) -> String {
    format!("journal {} of the nodes {:.6} (generation {})", journal.id, journal.cluster_id, journal.generation)
}
