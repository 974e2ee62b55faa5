//! What clients, restores, recoveries and the archive showed in a world that loses disks, and the
//! invariants over it.
//!
//! 1. **No revision has two meanings** ([`States`]). A revision always names the same write, after
//!    the same earlier write. A write has one revision, unless a recovery found it in the
//!    unverified end of a log, and renumbered it.
//! 2. **Revisions never fall, and no generation answers after its successor has**, except for an
//!    [`Excuse`].
//! 3. **No linearizable read misses an acknowledged write**, except for an [`Excuse`].
//! 4. **An adapter that remembers a journal moves only to a later one.** This limits the excuses to
//!    adapters that could not know better.
//! 5. **A copy holds a history that really happened** ([`Ledger::copy`]): a chain in the tree of
//!    states, with every acknowledged write below the position that the copy claims.
//! 6. **An adapter destroys no last copy** ([`Ledger::dropped`]). It drops an acknowledged write
//!    from its data directory only if the journal that it moves to holds that write.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use etcd_recovery::recover::{self, CopyLocation, RecoveryReport};
use etcd_recovery::transfer::SourcePosition;
use journal_client::{JournalDescription, JournalIdentity};
use local_cluster::check::Verdict;
use local_cluster::check::history::Counts;
use parking_lot::Mutex;
use proto::Position;
use proto::etcd::ResponseHeader;

use super::states::{State, States};
use crate::invariants::Invariants;
use crate::trace::Trace;
use crate::world::World;

/// A position beyond the end of every journal.
const END: Position = Position(u64::MAX);

/// Why a call may miss what was answered before it began. There are no other excuses. The first two
/// concern only lost writes. The others mean that two journals work side by side, and hold only in
/// a world that [allows](Ledger::allow) them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excuse {
    /// The reader's journal comes from a restore that is later than the write's journal. The write
    /// is beyond the source of that restore (`JournalDescription::filled_from`), and the restore
    /// reported that such writes may be lost. If it counted them, the excuse holds for no more than
    /// that number.
    RestoreReported,
    /// A recovery lies between the two journals, and the verdict in its report covers the write.
    /// Unless the fence lies, the adapter that acknowledged the write must have failed before that
    /// recovery.
    RecoveryReported,
    /// The caller's journal is on other nodes. A restore onto new nodes cannot close the journal on
    /// the old nodes, so that journal works again if the operator brings them back.
    OldNodes,
    /// The operator created an empty journal, and an adapter began a new cluster on it. By
    /// invariant 4, that adapter had lost its data directory, so it could not tell this from the
    /// first start of a cluster. The excuse is not allowed if the adapters run with
    /// `--initial-cluster-state=existing`.
    EmptyJournal,
    /// The fence claims that no earlier machine runs. Another adapter may then serve the older
    /// journal there.
    FenceLies,
}

/// A call that succeeded.
#[derive(Debug)]
pub struct Call {
    adapter: String,
    journal: JournalIdentity,
    /// When the call began and ended, in the order of [`Ledger::moment`].
    moments: Range<u64>,
    answered_ms: u64,
    cluster: u64,
    revision: i64,
}

/// An acknowledged write.
struct Write {
    call: Call,
    key: Bytes,
    /// The write's position in its journal is in this range.
    positions: Range<Position>,
}

/// One run of a restore, complete or not.
#[derive(Default)]
struct Restore {
    /// Whether it told the operator that writes beyond its source may be lost.
    reported_loss: bool,
    /// The number of writes to the source's journal that it reported as lost, if it gave one.
    lost: Option<usize>,
}

/// Clones share their state.
#[derive(Clone)]
pub struct Ledger {
    trace: Trace,
    invariants: Invariants,
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    moment: u64,
    /// Whether answers and copies are ignored, because they may come from either of two branches.
    is_suspended: bool,
    allowed: BTreeSet<Excuse>,
    /// By their keys.
    journals: BTreeMap<u64, JournalDescription>,
    /// The key of the journal with which the world began.
    first_journal: Option<u64>,
    states: States,
    writes: Vec<Write>,
    /// The linearizable reads of all keys.
    reads: Vec<(Call, BTreeSet<Bytes>)>,
    /// Stores, snapshots and archives, each with its claim and its keys.
    copies: Vec<(String, SourcePosition, BTreeSet<Bytes>)>,
    /// The keys that an adapter has dropped, with the keys of the journals that it had open
    /// meanwhile.
    dropped: Vec<(String, BTreeSet<Bytes>, Vec<u64>)>,
    /// By the time at which they began. The journal that one publishes has a generation before the
    /// next one's time.
    restores: BTreeMap<u64, Restore>,
    /// The reports of all recoveries, including those that never published their journal.
    reports: Vec<RecoveryReport>,
    /// The keys of the journals in the operator's reports.
    by_hand: BTreeSet<u64>,
    /// The times at which adapters were ended.
    failures: Vec<(String, u64)>,
}

impl Ledger {
    pub fn new(world: &World, has_operator: bool) -> Ledger {
        let inner = Arc::new(Mutex::new(Inner {
            states: States::new(has_operator),
            ..Inner::default()
        }));
        Ledger {
            trace: world.trace.clone(),
            invariants: world.invariants.clone(),
            inner,
        }
    }

    pub fn allow(&self, excuse: Excuse) {
        self.inner.lock().allowed.insert(excuse);
    }

    /// Checks all that was recorded, and ignores answers and copies until [`Ledger::resume`].
    pub fn suspend(&self) {
        self.check();
        self.inner.lock().is_suspended = true;
    }

    /// Begins to record another branch, in which the revisions may have other meanings.
    pub fn resume(&self) {
        let inner = &mut *self.inner.lock();
        inner.states.forget_meanings();
        (
            inner.writes,
            inner.reads,
            inner.copies,
            inner.dropped,
            inner.is_suspended,
        ) = Default::default();
    }

    pub fn has_answers_from(&self, adapter: &str) -> bool {
        self.inner
            .lock()
            .calls()
            .any(|call| call.adapter == adapter)
    }

    pub fn fence_lies(&self) -> bool {
        self.inner.lock().allowed.contains(&Excuse::FenceLies)
    }

    /// Records a journal. The first one must be the one with which the world begins.
    pub fn saw(&self, journal: &JournalDescription) {
        let mut inner = self.inner.lock();
        let key = journal.identity().key;
        inner.first_journal.get_or_insert(key);
        inner.journals.entry(key).or_insert_with(|| journal.clone());
    }

    /// The next number in the order of all calls and answers.
    pub fn moment(&self) -> u64 {
        let mut inner = self.inner.lock();
        inner.moment += 1;
        inner.moment
    }

    /// The key for the next write.
    pub fn new_key(&self) -> Bytes {
        let sent = &mut self.inner.lock().states.sent;
        let key = Bytes::from(format!("k/{:04}", sent.len()));
        sent.insert(key.clone());
        key
    }

    /// Describes a call that began at the moment `called`, and has just been answered.
    pub fn answered(
        &self,
        adapter: &str,
        journal: &JournalDescription,
        called: u64,
        header: &ResponseHeader,
    ) -> Call {
        self.saw(journal);
        Call {
            adapter: adapter.to_owned(),
            journal: journal.identity(),
            moments: called..self.moment(),
            answered_ms: self.trace.wall_clock_ms(),
            cluster: header.cluster_id,
            revision: header.revision,
        }
    }

    pub fn write(&self, call: Call, key: Bytes, positions: Range<Position>) {
        let mut inner = self.inner.lock();
        if inner.is_suspended {
            return;
        }
        if let Err(why) = inner.states.name(call.cluster, call.revision, Some(&key)) {
            self.invariants
                .violated(format!("the answer to a put: {why}"));
        }
        inner.writes.push(Write {
            call,
            key,
            positions,
        });
    }

    /// Records a linearizable read of all keys, each with the revision of its write.
    pub fn read(&self, call: Call, keys: BTreeMap<Bytes, i64>) {
        if self.inner.lock().is_suspended {
            return;
        }
        let keys = self.state(
            &call.adapter,
            State {
                cluster: call.cluster,
                revision: call.revision,
                keys,
            },
        );
        self.inner.lock().reads.push((call, keys));
    }

    /// Records a copy, which claims to hold all of a journal below a position.
    pub fn copy(&self, what: String, claim: SourcePosition, state: State) {
        if self.inner.lock().is_suspended {
            return;
        }
        let keys = self.state(&what, state);
        self.inner.lock().copies.push((what, claim, keys));
    }

    /// Adds a state to the tree, and returns its keys.
    fn state(&self, what: &str, state: State) -> BTreeSet<Bytes> {
        if let Err(why) = self.inner.lock().states.add_chain(&state) {
            self.invariants
                .violated(format!("{what} at revision {}: {why}", state.revision));
        }
        state.keys.into_keys().collect()
    }

    /// Records the keys that an adapter has dropped from its data directory, while it opened the
    /// journals `opened`.
    pub fn dropped(&self, adapter: &str, keys: BTreeSet<Bytes>, opened: Vec<u64>) {
        let mut inner = self.inner.lock();
        if !inner.is_suspended {
            inner.dropped.push((adapter.to_owned(), keys, opened));
        }
    }

    pub fn restore_begins(&self) {
        self.inner
            .lock()
            .restores
            .insert(self.trace.wall_clock_ms(), Restore::default());
    }

    /// Records a line that the running restore prints.
    pub fn restore_prints(&self, line: &str) {
        if let Some(restore) = self.inner.lock().restores.values_mut().next_back() {
            restore.reported_loss |= line.contains("will lack all writes");
            let counted = line
                .strip_prefix("Not restored: ")
                .and_then(|rest| rest.split(' ').next()?.parse().ok());
            restore.lost = restore
                .lost
                .or(counted)
                .or(line.starts_with("Not lost").then_some(0));
        }
    }

    /// Whether the operator has published this generation.
    pub fn is_restored(&self, generation: u64) -> bool {
        self.inner.lock().restore_of(generation).is_some()
    }

    pub fn record_report(&self, report: &RecoveryReport, is_by_hand: bool) {
        let mut inner = self.inner.lock();
        inner.reports.push(report.clone());
        inner.by_hand.extend(is_by_hand.then_some(report.new.key));
    }

    pub fn adapter_fails(&self, name: &str) {
        self.inner
            .lock()
            .failures
            .push((name.to_owned(), self.trace.wall_clock_ms()));
    }

    pub fn has_adapter_failed(&self) -> bool {
        !self.inner.lock().failures.is_empty()
    }

    pub fn has_answers_of(&self, generation: u64) -> bool {
        self.inner
            .lock()
            .calls()
            .any(|call| call.journal.generation == generation)
    }

    /// The keys of all acknowledged writes.
    pub fn acknowledged(&self) -> BTreeSet<Bytes> {
        self.inner
            .lock()
            .writes
            .iter()
            .map(|write| write.key.clone())
            .collect()
    }

    /// Checks two journals that an adapter served one after the other, without losing its data
    /// directory.
    pub fn check_succession(&self, adapter: &str, before: u64, after: u64) {
        let journals = &self.inner.lock().journals;
        if before != after && journals[&after].generation <= journals[&before].generation {
            let before = describe(&journals[&before]);
            let after = describe(&journals[&after]);
            self.invariants.violated(format!(
                "{adapter} left {before} for {after}, which is not a later one"
            ));
        }
    }

    /// Checks the remaining invariants, and counts the lost writes.
    pub fn check(&self) -> Verdict {
        let inner = self.inner.lock();
        let mut lost = BTreeMap::new();
        let reads = inner.check_reads(&mut lost);
        let checks = [
            inner.check_renumbered(),
            inner.check_order(),
            reads,
            inner.check_copies(),
            inner.check_dropped(),
        ];
        checks
            .into_iter()
            .filter_map(Result::err)
            .for_each(|why| self.invariants.violated(format!("{why:#}")));
        lost.iter().for_each(|(key, excuse)| {
            self.trace
                .counted("lost-write", format_args!("{key:?}: {excuse:?}"))
        });
        let committed = inner.writes.len();
        let entries = inner.states.revisions.len();
        let outcomes = Counts {
            committed,
            rejected: 0,
            unknown: inner.states.sent.len() - committed,
        };
        Verdict {
            outcomes,
            unknown_there: entries.saturating_sub(committed),
            entries,
        }
    }
}

impl Inner {
    fn calls(&self) -> impl Iterator<Item = &Call> {
        self.writes
            .iter()
            .map(|write| &write.call)
            .chain(self.reads.iter().map(|(call, _)| call))
    }

    fn check_renumbered(&self) -> anyhow::Result<()> {
        for (key, revisions) in self
            .states
            .revisions
            .iter()
            .filter(|(_, revisions)| revisions.len() > 1)
        {
            let write = self.writes.iter().find(|write| write.key == key);
            let renumbering = self.reports.iter().filter(|report| {
                let is_unverified = |it: &Write| {
                    it.call.journal == report.old && it.positions.end > report.verified
                };
                matches!(
                    report.source,
                    CopyLocation::Log { .. } | CopyLocation::Given(_)
                ) && report.verified < report.end
                    && write.is_none_or(is_unverified)
            });
            ensure!(
                revisions.len() <= 1 + renumbering.count(),
                "the write {key:?} has the revisions {revisions:?}"
            );
        }
        Ok(())
    }

    fn check_order(&self) -> anyhow::Result<()> {
        for later in self.calls() {
            for earlier in self
                .calls()
                .filter(|earlier| earlier.moments.end < later.moments.start)
            {
                let is_superseded = later.journal.generation < earlier.journal.generation;
                if (is_superseded || later.revision < earlier.revision)
                    && self.side_by_side(earlier, later).is_none()
                {
                    let why = if is_superseded {
                        "a generation answers after its successor"
                    } else {
                        "the revision has fallen"
                    };
                    bail!("{why}: {earlier:?}, and later {later:?}");
                }
            }
        }
        Ok(())
    }

    /// Adds the writes that a read has missed to `lost`, each with an excuse.
    fn check_reads(&self, lost: &mut BTreeMap<Bytes, Excuse>) -> anyhow::Result<()> {
        for (read, keys) in &self.reads {
            let journal = &self.journals[&read.journal.key];
            let mut uncounted = self
                .restore_of(journal.generation)
                .and_then(|it| it.lost)
                .unwrap_or(usize::MAX);
            let earlier = self
                .writes
                .iter()
                .filter(|write| write.call.moments.end < read.moments.start);
            for write @ Write {
                call,
                key,
                positions,
            } in earlier.filter(|write| !keys.contains(&write.key))
            {
                let what = || {
                    format!(
                        "{read:?} misses the acknowledged write {key:?} at {positions:?} of {call:?}"
                    )
                };
                if journal
                    .filled_from
                    .is_some_and(|source| source.key == call.journal.key)
                {
                    uncounted = uncounted
                        .checked_sub(1)
                        .context("the restore counted fewer")
                        .with_context(what)?;
                }
                lost.insert(key.clone(), self.excuse(write, read).with_context(what)?);
            }
        }
        Ok(())
    }

    fn check_copies(&self) -> anyhow::Result<()> {
        for (what, SourcePosition { journal, position }, keys) in &self.copies {
            for Write {
                call,
                key,
                positions,
            } in self
                .writes
                .iter()
                .filter(|write| !keys.contains(&write.key))
            {
                let is_beyond =
                    positions.end > self.reach(journal.key, *position, call.journal.key);
                ensure!(
                    is_beyond,
                    "{what} reaches {position}, but lacks the earlier write {key:?}"
                );
            }
        }
        Ok(())
    }

    fn check_dropped(&self) -> anyhow::Result<()> {
        for (adapter, keys, opened) in &self.dropped {
            for Write {
                call,
                key,
                positions,
            } in self.writes.iter().filter(|write| keys.contains(&write.key))
            {
                // The write's own journal counts only if the adapter has stayed on it.
                let mut holders = opened
                    .iter()
                    .filter(|it| **it != call.journal.key)
                    .chain(opened.last());
                let is_held = holders.any(|journal| {
                    // A recovered journal may hold more than it claims, and only a read shows that.
                    let shows = |(read, keys): &(Call, BTreeSet<Bytes>)| {
                        read.journal.key == *journal
                            && !self.reports.is_empty()
                            && keys.contains(key)
                    };
                    positions.start < self.reach(*journal, END, call.journal.key)
                        || self.reads.iter().any(shows)
                });
                ensure!(
                    is_held,
                    "{adapter} destroyed its copy of {key:?}, which its journal lacks"
                );
            }
        }
        Ok(())
    }

    /// Why a read may miss this write.
    fn excuse(&self, write: &Write, read: &Call) -> anyhow::Result<Excuse> {
        let mut journal = read.journal;
        let written_to = write.call.journal;
        ensure!(
            write.positions.end > self.reach(journal.key, END, written_to.key),
            "its journal claims to hold it"
        );
        if journal.generation <= written_to.generation {
            return self
                .side_by_side(&write.call, read)
                .context("no restore or recovery has lost it");
        }
        // Go back through the recoveries, to a restore or to the recovery whose source was not
        // later than the write.
        while let Some(report) = self.reports.iter().find(|report| report.new == journal) {
            if report.old.generation <= written_to.generation {
                if self.is_on_old_nodes_after(&write.call, report) {
                    return Ok(Excuse::OldNodes);
                }
                return self
                    .check_report(write, report)
                    .map(|()| Excuse::RecoveryReported);
            }
            journal = report.old;
        }
        let is_reported = self
            .restore_of(journal.generation)
            .is_some_and(|restore| restore.reported_loss);
        ensure!(is_reported, "no restore or recovery has reported the loss");
        Ok(Excuse::RestoreReported)
    }

    /// Whether the operator has brought back nodes that this recovery had given up, and they have
    /// answered the call. A report cannot know of a later call.
    fn is_on_old_nodes_after(&self, call: &Call, report: &RecoveryReport) -> bool {
        let old = &self.journals[&call.journal.key];
        let new = self.journals.get(&report.new.key);
        self.allowed.contains(&Excuse::OldNodes)
            && call.answered_ms > report.new.generation
            && new.is_some_and(|new| new.cluster_id != old.cluster_id)
    }

    /// Checks that this recovery may have lost this write.
    fn check_report(
        &self,
        Write {
            call, positions, ..
        }: &Write,
        report: &RecoveryReport,
    ) -> anyhow::Result<()> {
        // A verdict knows nothing of a journal of which no copy is left, and which worked beside
        // the recovered one.
        let is_by_hand = self.by_hand.contains(&report.new.key);
        let side_by_side = [Excuse::OldNodes, Excuse::EmptyJournal];
        if is_by_hand
            && report.old != call.journal
            && side_by_side.iter().any(|it| self.allowed.contains(it))
        {
            return Ok(());
        }
        let is_beyond = report.old != call.journal || positions.end > report.verified;
        let is_unheard = report.unheard.contains(&call.adapter);
        let is_in_verdict = match report.verdict {
            recover::LossVerdict::NothingLost => false,
            recover::LossVerdict::MayBeLost => is_unheard || report.unheard.is_empty(),
            recover::LossVerdict::Lost { to } => is_unheard || positions.start < to,
        };
        ensure!(
            is_beyond && (is_in_verdict || report.is_forked),
            "a lost write is not in the report: {report:?}"
        );
        // The generation of a recovered journal is the time of the recovery.
        let meanwhile = call.answered_ms..=report.new.generation;
        let has_failed = self
            .failures
            .iter()
            .any(|(name, at)| *name == call.adapter && meanwhile.contains(at));
        let fence_lies = self.allowed.contains(&Excuse::FenceLies);
        // The operator may give up an adapter that lives.
        ensure!(
            has_failed || fence_lies || is_by_hand,
            "a write is lost although its adapter lives: {report:?}"
        );
        Ok(())
    }

    /// Why the journal of the later call may know nothing of the earlier call.
    fn side_by_side(&self, earlier: &Call, later: &Call) -> Option<Excuse> {
        let first = &self.journals[&earlier.journal.key];
        let second = &self.journals[&later.journal.key];
        // Journal ids rise within a cluster of nodes. There, a journal is closed or deleted before
        // the next one takes its name, so it must not answer once the next one has.
        if first.cluster_id == second.cluster_id && second.id <= first.id {
            return None;
        }
        let is_mistake = |it: &JournalDescription| {
            it.generation == 0 && Some(it.identity().key) != self.first_journal
        };
        let excuse = if is_mistake(first) || is_mistake(second) {
            Excuse::EmptyJournal
        } else if first.cluster_id == second.cluster_id {
            return None;
        } else if self.allowed.contains(&Excuse::OldNodes) {
            Excuse::OldNodes
        } else if second.generation < first.generation && later.adapter != earlier.adapter {
            Excuse::FenceLies
        } else {
            return None;
        };
        self.allowed.contains(&excuse).then_some(excuse)
    }

    /// The restore that published this generation.
    fn restore_of(&self, generation: u64) -> Option<&Restore> {
        let is_recovered = self
            .reports
            .iter()
            .any(|report| report.new.generation == generation);
        self.restores
            .range(..=generation)
            .next_back()
            .map(|(_, restore)| restore)
            .filter(|_| !is_recovered)
    }

    /// The position below which the entries of `origin` must be in the part of `journal` below
    /// `end`: because the two journals are the same, or because a chain of restores and recoveries
    /// claims to have carried these entries there.
    fn reach(&self, journal: u64, end: Position, origin: u64) -> Position {
        if journal == origin {
            return end;
        }
        if let Some(report) = self.reports.iter().find(|report| report.new.key == journal) {
            return self.reach(report.old.key, report.verified, origin);
        }
        let Some(journal) = self.journals.get(&journal) else {
            return Position::NONE;
        };
        let Some(source) = &journal.filled_from else {
            return Position::NONE;
        };
        // A restore puts its whole source before the first entry.
        self.reach(source.key, source.position, origin)
    }
}

fn describe(journal: &JournalDescription) -> String {
    format!(
        "journal {} of the nodes {:.6} (generation {})",
        journal.id, journal.cluster_id, journal.generation
    )
}
