//! All calls of clients with their outcomes, in the order in which they happened.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use journal_client::JournalDescription;
use parking_lot::Mutex;
use proto::Position;
use proto::mvccpb::KeyValue;

use crate::invariants::Invariants;

/// Identifies a write by its client and a number. The tag is part of the written value, so that the
/// write can be found in the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tag {
    pub client: u32,
    pub number: u64,
}

impl Tag {
    pub fn value(self) -> Bytes {
        format!("#{}.{}#", self.client, self.number).into()
    }

    /// The tag at the beginning of a value. Anything may follow it.
    pub fn of(value: &[u8]) -> Option<Tag> {
        let tag = value
            .strip_prefix(b"#")?
            .split(|byte| *byte == b'#')
            .next()?;
        let (client, number) = std::str::from_utf8(tag).ok()?.split_once('.')?;
        Some(Tag {
            client: client.parse().ok()?,
            number: number.parse().ok()?,
        })
    }
}

impl std::fmt::Display for Tag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.client, self.number)
    }
}

/// A client's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// A put or a Txn.
    Write(Tag),
    Read {
        key: Bytes,
        range_end: Bytes,
        /// 0 means the current revision.
        revision: i64,
        /// 0 means no limit.
        limit: i64,
        serializable: bool,
    },
    Compact {
        revision: i64,
    },
    Grant {
        lease: i64,
    },
    KeepAlive {
        lease: i64,
    },
    Revoke {
        lease: i64,
    },
}

/// The outcome of a call.
#[derive(Debug, Clone, PartialEq)]
pub enum Outcome {
    Done {
        revision: i64,
    },
    /// The outcome of a Txn, and what its reads found.
    Decided {
        revision: i64,
        succeeded: bool,
        found: Vec<KeyValue>,
    },
    Found {
        revision: i64,
        kvs: Vec<KeyValue>,
        count: i64,
    },
    KeptAlive {
        revision: i64,
        ttl: i64,
    },
    /// The call had no effect and never will.
    Refused {
        text: String,
    },
    Unknown {
        text: String,
    },
}

impl Outcome {
    /// The revision in the header of the answer.
    pub fn revision(&self) -> Option<i64> {
        match self {
            Outcome::Done { revision }
            | Outcome::Decided { revision, .. }
            | Outcome::Found { revision, .. }
            | Outcome::KeptAlive { revision, .. } => Some(*revision),
            Outcome::Refused { .. } | Outcome::Unknown { .. } => None,
        }
    }
}

/// One call, from its start to its outcome.
#[derive(Debug, Clone)]
pub struct Call {
    /// When the call began, as a number in the global order of events (`CallHistory::moment`).
    pub called: u64,
    /// When the call ended, in the same order.
    pub answered: u64,
    /// The adapter process that was called, as (host number, number of starts). `None` if the
    /// adapter restarted during the call.
    pub process: Option<(usize, u32)>,
    pub operation: Operation,
    pub outcome: Outcome,
}

/// A request that a watcher sent, or a response that it received.
#[derive(Debug, Clone)]
pub enum Note {
    /// The watcher requested events from this revision on. 0 means from the current revision.
    Began(i64),
    Created(i64),
    /// The events of one response, each as (is a deletion, key-value). For a deletion, only the key
    /// and the revision are set.
    Events(Vec<(bool, KeyValue)>),
    Progress(i64),
    /// The watch was cancelled, because a compaction to this revision removed revisions that the
    /// watcher needed.
    Compacted(i64),
}

#[derive(Debug, Clone, Default)]
pub struct Watched {
    pub name: String,
    pub key: Bytes,
    pub range_end: Bytes,
    pub notes: Vec<Note>,
}

/// The record of everything that clients and adapters did in a simulation. Clones share the same
/// record.
#[derive(Clone)]
pub struct CallHistory {
    pub invariants: Invariants,
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    moment: u64,
    calls: Vec<Call>,
    watched: Vec<Watched>,
    hashes: BTreeMap<Position, (String, u128)>,
    /// The content hash of each checkpoint that was registered, by its position.
    checkpoints: BTreeMap<Position, u128>,
    /// Leases that a client keeps alive all the time.
    kept: Vec<i64>,
    /// The journals that each adapter has opened, in order.
    opened: BTreeMap<String, Vec<JournalDescription>>,
    /// The newest revision in any answer.
    newest: i64,
    /// The exit reasons that the scenario allows. Any other exit of an adapter is a violation.
    expected: Vec<&'static str>,
}

impl CallHistory {
    pub fn new(invariants: Invariants) -> CallHistory {
        CallHistory {
            invariants,
            inner: Arc::default(),
        }
    }

    pub fn violated(&self, why: String) {
        self.invariants.violated(why);
    }

    /// The next number in the order of all events.
    pub fn moment(&self) -> u64 {
        let mut inner = self.inner.lock();
        inner.moment += 1;
        inner.moment
    }

    pub fn call(&self, call: Call) {
        let mut inner = self.inner.lock();
        inner.newest = inner.newest.max(call.outcome.revision().unwrap_or(0));
        inner.calls.push(call);
    }

    pub fn newest(&self) -> i64 {
        self.inner.lock().newest
    }

    pub fn watched(&self, watched: Watched) {
        self.inner.lock().watched.push(watched);
    }

    /// Allows processes to exit by themselves for this reason.
    pub fn allow_exit(&self, reason: &'static str) {
        self.inner.lock().expected.push(reason);
    }

    /// Records that an adapter process exited by itself. That is a violation, unless `allow_exit`
    /// allowed the reason.
    pub fn exited(&self, name: &str, reason: &str) {
        let expected = self
            .inner
            .lock()
            .expected
            .iter()
            .any(|expected| reason.contains(expected));
        if !expected {
            self.violated(format!("{name} exited: {reason}"));
        }
    }

    pub fn record_kept_lease(&self, lease: i64) {
        self.inner.lock().kept.push(lease);
    }

    /// Records the state hash of an adapter that has applied everything below `applied`.
    pub fn record_state(&self, name: &str, applied: Position, hash: u128) {
        let (other, before) = self
            .inner
            .lock()
            .hashes
            .entry(applied)
            .or_insert_with(|| (name.to_owned(), hash))
            .clone();
        if before != hash {
            self.violated(format!(
                "state hashes differ at {applied}: {name} has {hash:032x}, {other} {before:032x}"
            ));
        }
    }

    /// Records a registered checkpoint.
    pub fn record_checkpoint(&self, position: Position, content: u128) {
        let before = *self
            .inner
            .lock()
            .checkpoints
            .entry(position)
            .or_insert(content);
        if before != content {
            self.violated(format!(
                "content hash at {position} changed from {before:032x} to {content:032x}"
            ));
        }
    }

    /// Records the journal that an adapter has opened.
    pub fn record_journal(&self, adapter: &str, journal: &JournalDescription) {
        let mut inner = self.inner.lock();
        let opened = inner.opened.entry(adapter.to_owned()).or_default();
        if opened
            .last()
            .is_none_or(|last| last.identity() != journal.identity())
        {
            opened.push(journal.clone());
        }
    }

    /// The journals that an adapter has opened, in order.
    pub fn opened(&self, adapter: &str) -> Vec<JournalDescription> {
        self.inner
            .lock()
            .opened
            .get(adapter)
            .cloned()
            .unwrap_or_default()
    }

    pub fn checkpoints(&self) -> BTreeMap<Position, u128> {
        self.inner.lock().checkpoints.clone()
    }

    pub fn calls(&self) -> Vec<Call> {
        self.inner.lock().calls.clone()
    }

    pub fn all_watched(&self) -> Vec<Watched> {
        self.inner.lock().watched.clone()
    }

    pub fn hashes(&self) -> BTreeMap<Position, (String, u128)> {
        self.inner.lock().hashes.clone()
    }

    pub fn kept(&self) -> Vec<i64> {
        self.inner.lock().kept.clone()
    }
}
