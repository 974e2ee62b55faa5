//! The seed's random choices for adapters and their clients.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

/// A fault of an adapter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The process is killed. Its store survives up to the last flush.
    Kill,
    /// The process is killed, and its store is lost.
    KillEmpty,
    /// The machine loses power: connections are not reset, and the store is lost.
    Power,
    /// A clean stop, and a start some time later.
    Restart,
    /// The adapter and one node cannot reach each other.
    Cut,
    /// One direction of a link between the adapter and a node is cut.
    CutOneWay,
    /// The adapter is cut off from all nodes, but clients still reach the adapter.
    Isolate,
    /// The adapter's connections to a node are reset.
    Reset,
    /// All links of the adapter get additional latency.
    Slow,
    /// The adapter that writes the next checkpoint is killed at some step of the upload.
    KillUploader,
}

const KINDS: [Kind; 10] = [
    Kind::Kill,
    Kind::KillEmpty,
    Kind::Power,
    Kind::Restart,
    Kind::Cut,
    Kind::CutOneWay,
    Kind::Isolate,
    Kind::Reset,
    Kind::Slow,
    Kind::KillUploader,
];

#[derive(Debug, Clone)]
pub struct AdapterProfile {
    pub adapters: usize,
    pub kinds: Vec<Kind>,
    /// The number of faults to inject.
    pub faults: usize,
    /// The average time between two faults.
    pub pause: Duration,
    /// The maximum duration of a fault.
    pub outage: Duration,
    pub clients: u32,
    /// A client's average pause between two calls.
    pub think_time: Duration,
    pub keys: u64,
    pub watchers: u32,
    /// The number of keepers. A keeper is a client that keeps one lease alive.
    pub keepers: u32,
    /// On average, one in this many client calls is a compaction.
    pub compact_in: u32,
    /// Whether the store has partitions, one of which a client floods.
    pub floods: bool,
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl AdapterProfile {
    pub fn draw(rng: &mut StdRng, adapters: usize) -> AdapterProfile {
        let share = *[0.2, 0.5, 0.8].choose(rng).expect("not empty");
        let kinds = KINDS
            .into_iter()
            .filter(|_| rng.random_bool(share))
            .collect();
        AdapterProfile {
            adapters,
            kinds,
            faults: rng.random_range(2..14),
            pause: ms(*[200, 500, 1200].choose(rng).expect("not empty")),
            outage: ms(*[300, 1500, 4000].choose(rng).expect("not empty")),
            clients: rng.random_range(3..7),
            think_time: ms(*[15, 40, 100].choose(rng).expect("not empty")),
            keys: *[3, 8, 20].choose(rng).expect("not empty"),
            watchers: rng.random_range(1..4),
            keepers: rng.random_range(0..3),
            compact_in: *[20, 60, 400].choose(rng).expect("not empty"),
            floods: rng.random_bool(0.5),
        }
    }

    /// Removes the random faults and sets a fixed, light load, for a scripted scenario.
    pub fn set_for_scenario(&mut self) {
        self.kinds.clear();
        self.clients = 3;
        self.think_time = ms(50);
        self.keys = 8;
        self.watchers = 2;
        self.keepers = 1;
        self.compact_in = 400;
        self.floods = false;
    }
}
