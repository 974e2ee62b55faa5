//! What clients were told in a world that heals itself, and the invariants over it. Each write creates a key of its own.
//!
//! 1. **A revision has one meaning**: it names the same write in every answer.
//! 2. **Revisions never fall**: a call returns at least the revision of every answer that arrived before it began.
//! 3. **No generation answers after its successor has.**
//! 4. **Every lost write is in the report.** If a read misses an acknowledged write, a rebuild lies between them, and
//!    its verdict covers that write.
//! 5. **No write is lost while the adapter that acknowledged it lives.**
//!
//! A fence that lies allows two working clusters. Invariants 3 and 5 then do not hold, and 2 holds within each adapter.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use etcd_recovery::rebuild::{self, Report};
use journal_client::JournalIdentity;
use local_cluster::check::Verdict;
use local_cluster::check::history::Counts;
use parking_lot::Mutex;
use proto::Position;

use crate::trace::Trace;

/// A call that succeeded.
pub struct Answer {
    pub adapter: String,
    pub journal: JournalIdentity,
    pub called_ms: u64,
    pub answered_ms: u64,
    pub revision: i64,
    pub content: Content,
}

pub enum Content {
    /// The write's position in its journal is in the range `positions`.
    Put { key: Bytes, positions: Range<Position> },
    /// All keys, each with the revision of its write.
    List(BTreeMap<Bytes, i64>),
}

/// Clones share their state.
#[derive(Clone)]
pub struct Ledger {
    trace: Trace,
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    sent: usize,
    answers: Vec<Answer>,
    /// The reports of all rebuilds, including those that never published their journal.
    reports: Vec<Report>,
    /// The times at which adapters were killed.
    failures: Vec<(String, u64)>,
    fence_lies: bool,
}

impl Ledger {
    pub fn new(trace: Trace) -> Ledger {
        Ledger { trace, inner: Arc::default() }
    }

    /// The key for the next write.
    pub fn new_key(&self) -> Bytes {
        let mut inner = self.inner.lock();
        inner.sent += 1;
        Bytes::from(format!("k/{:04}", inner.sent))
    }

    pub fn record(&self, answer: Answer) {
        self.inner.lock().answers.push(answer);
    }

    pub fn record_report(&self, report: &Report) {
        self.inner.lock().reports.push(report.clone());
    }

    pub fn adapter_fails(&self, name: &str) {
        self.inner.lock().failures.push((name.to_owned(), self.trace.wall_clock_ms()));
    }

    pub fn has_adapter_failed(&self) -> bool {
        !self.inner.lock().failures.is_empty()
    }

    pub fn has_answers_of(&self, generation: u64) -> bool {
        self.inner.lock().answers.iter().any(|answer| answer.journal.generation == generation)
    }

    /// From now on, the fence claims that no earlier machine runs.
    pub fn make_fence_lie(&self) {
        self.inner.lock().fence_lies = true;
    }

    pub fn fence_lies(&self) -> bool {
        self.inner.lock().fence_lies
    }

    /// Checks all invariants, and counts the lost writes.
    pub fn check(&self) -> anyhow::Result<Verdict> {
        let inner = self.inner.lock();
        let entries = inner.check_meanings()?;
        let mut lost = BTreeSet::new();
        for later in &inner.answers {
            for earlier in inner.answers.iter().filter(|earlier| earlier.answered_ms < later.called_ms) {
                let pair = || format!("{}, and later {}", describe(earlier), describe(later));
                inner.check_order(earlier, later).with_context(pair)?;
                if let (Content::Put { key, positions }, Content::List(keys)) = (&earlier.content, &later.content)
                    && !keys.contains_key(key)
                    && later.journal.generation >= earlier.journal.generation
                {
                    inner.check_loss(earlier, positions, later.journal).with_context(pair)?;
                    lost.insert(key);
                }
            }
        }
        lost.iter().for_each(|key| self.trace.counted("lost-write", format_args!("{key:?}")));
        let committed = inner.answers.iter().filter(|answer| matches!(answer.content, Content::Put { .. })).count();
        let outcomes = Counts { committed, rejected: 0, unknown: inner.sent - committed };
        Ok(Verdict { outcomes, unknown_there: entries - committed, entries })
    }
}

impl Inner {
    /// Returns the number of writes that were seen.
    fn check_meanings(&self) -> anyhow::Result<usize> {
        let mut written: BTreeMap<i64, &Bytes> = BTreeMap::new();
        for answer in &self.answers {
            let writes = match &answer.content {
                Content::Put { key, .. } => vec![(key, answer.revision)],
                Content::List(keys) => keys.iter().map(|(key, revision)| (key, *revision)).collect(),
            };
            for (key, revision) in writes {
                let known = *written.entry(revision).or_insert(key);
                ensure!(known == key, "revision {revision} has two meanings: {known:?} and {key:?}");
            }
        }
        Ok(written.len())
    }

    fn check_order(&self, earlier: &Answer, later: &Answer) -> anyhow::Result<()> {
        let is_superseded = later.journal.generation < earlier.journal.generation;
        if is_superseded && self.fence_lies && later.adapter != earlier.adapter {
            return Ok(());
        }
        ensure!(!is_superseded, "a generation answers after its successor");
        ensure!(later.revision >= earlier.revision, "the revision has fallen");
        Ok(())
    }

    /// Checks that a read of the journal `read_on` may miss this write.
    fn check_loss(&self, write: &Answer, positions: &Range<Position>, read_on: JournalIdentity) -> anyhow::Result<()> {
        // Go back through the rebuilds, to the one whose source was not later than the write's journal.
        let mut journal = read_on;
        let report = loop {
            ensure!(journal.generation > write.journal.generation, "a read misses a write, and no rebuild lost it");
            let report = self.reports.iter().find(|report| report.new == journal).context("a rebuild has no report")?;
            if report.old.generation <= write.journal.generation {
                break report;
            }
            journal = report.old;
        };
        let is_beyond = report.old != write.journal || positions.end > report.verified;
        let is_unheard = report.unheard.contains(&write.adapter);
        let is_reported = match report.verdict {
            rebuild::Verdict::NothingLost => false,
            rebuild::Verdict::MayBeLost => is_unheard || report.unheard.is_empty(),
            rebuild::Verdict::Lost { to } => is_unheard || positions.start < to,
        };
        ensure!(is_beyond && is_reported, "a lost write is not in the report: {report:?}");
        // The generation of a rebuilt journal is the time of the rebuild.
        let meanwhile = write.answered_ms..=report.new.generation;
        let has_failed = self.failures.iter().any(|(name, at)| *name == write.adapter && meanwhile.contains(at));
        ensure!(has_failed || self.fence_lies, "a write is lost although its adapter lives: {report:?}");
        Ok(())
    }
}

fn describe(answer: &Answer) -> String {
    let what = match &answer.content {
        Content::Put { key, positions } => format!("wrote {key:?} at a position in {positions:?}"),
        Content::List(keys) => format!("listed {} keys", keys.len()),
    };
    let Answer { adapter, journal, called_ms, revision, .. } = answer;
    format!("{adapter} {what} (revision {revision}, generation {}, called at {called_ms})", journal.generation)
}
