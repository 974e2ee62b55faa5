//! The trace of a simulation: all events in order, folded into one hash and optionally printed.
//!
//! Two runs of the same seed must produce the same hash. The hash covers everything that could
//! reveal nondeterminism, including every delivered byte. It leaves out only what is allowed to
//! differ between runs.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::clock;

/// How much of the trace is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Only the hash.
    Nothing,
    /// Also one line for each fault, each start or end of a process, and each answer to a client.
    Events,
    /// Also delivered bytes, new connections and the positions of readers.
    Everything,
}

/// Cheap to clone; clones are the same trace.
#[derive(Clone)]
pub struct Trace(Arc<Inner>);

struct Inner {
    begun: Instant,
    detail: Detail,
    state: Mutex<State>,
}

struct State {
    hash: u64,
    count: u64,
    /// The newest lines, for the report of a failure.
    recent: std::collections::VecDeque<String>,
    happened: BTreeMap<&'static str, u64>,
}

/// How many of the newest lines are kept for the report of a failure.
const RECENT: usize = 60;
const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

impl Trace {
    /// Simulated time starts now. Must be called within the simulation's runtime.
    pub fn new(detail: Detail) -> Trace {
        let state = State {
            hash: FNV_OFFSET,
            count: 0,
            recent: Default::default(),
            happened: BTreeMap::new(),
        };
        Trace(Arc::new(Inner {
            begun: Instant::now(),
            detail,
            state: Mutex::new(state),
        }))
    }

    /// Milliseconds of simulated time.
    pub fn now_ms(&self) -> u64 {
        self.0.begun.elapsed().as_millis() as u64
    }

    /// The time of day on a machine whose clock is right, in milliseconds since 1970.
    pub fn wall_clock_ms(&self) -> u64 {
        1_700_000_000_000 + self.now_ms()
    }

    /// Records an event that is printed as a line.
    pub fn event(&self, what: impl Display) {
        let now = self.now_ms();
        clock::advance_to(now);
        let line = format!("{:>6}.{:03} {what}", now / 1000, now % 1000);
        {
            let mut state = self.0.state.lock();
            line.bytes().for_each(|byte| state.feed(u64::from(byte)));
            state.count += 1;
            if state.recent.len() == RECENT {
                state.recent.pop_front();
            }
            state.recent.push_back(line.clone());
        }
        if self.0.detail != Detail::Nothing {
            println!("{line}");
        }
    }

    /// Records an event, and counts it under `kind`. The counts show whether a world has tested
    /// anything.
    pub fn counted(&self, kind: &'static str, what: impl Display) {
        self.event(format_args!("{kind}: {what}"));
        self.add(kind, 1);
    }

    /// Counts events under `kind` without recording them.
    pub fn add(&self, kind: &'static str, count: u64) {
        if count > 0 {
            *self.0.state.lock().happened.entry(kind).or_default() += count;
        }
    }

    /// The number of counted events of each kind.
    pub fn happened(&self) -> BTreeMap<&'static str, u64> {
        self.0.state.lock().happened.clone()
    }

    /// Records bytes that a receiver read.
    pub fn delivered(&self, pipe: u64, bytes: &[u8]) {
        let now = self.now_ms();
        clock::advance_to(now);
        let crc = crc32fast::hash(bytes);
        {
            let mut state = self.0.state.lock();
            for word in [now, pipe, bytes.len() as u64, u64::from(crc)] {
                state.feed(word);
            }
            state.count += 1;
        }
        if self.0.detail == Detail::Everything {
            println!(
                "{:>6}.{:03} pipe {pipe}: {} bytes, {crc:08x}",
                now / 1000,
                now % 1000,
                bytes.len()
            );
        }
    }

    /// Adds a number to the hash, so the number must be the same in every run of a seed. Prints it,
    /// labelled with `what`, only at [`Detail::Everything`].
    pub fn number(&self, what: &'static str, number: u64) {
        let now = self.now_ms();
        clock::advance_to(now);
        {
            let mut state = self.0.state.lock();
            state.feed(now);
            state.feed(number);
            state.count += 1;
        }
        if self.0.detail == Detail::Everything {
            println!("{:>6}.{:03} {what} {number}", now / 1000, now % 1000);
        }
    }

    pub fn hash(&self) -> u64 {
        self.0.state.lock().hash
    }

    /// The number of events so far.
    pub fn count(&self) -> u64 {
        self.0.state.lock().count
    }

    /// The newest lines.
    pub fn recent(&self) -> Vec<String> {
        self.0.state.lock().recent.iter().cloned().collect()
    }
}

impl State {
    /// FNV-1a, a word at a time.
    fn feed(&mut self, word: u64) {
        self.hash = (self.hash ^ word).wrapping_mul(FNV_PRIME);
        self.hash ^= self.hash >> 29;
    }
}
