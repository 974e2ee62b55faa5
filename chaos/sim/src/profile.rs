//! The kind of cluster that a seed simulates, chosen at random when the run starts. Each seed
//! enables only some kinds of faults, and has its own latencies and load. Many small, different
//! clusters find more bugs than a single cluster that has every fault at once.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::adapter_profile::AdapterProfile;
use super::planted_bugs::PlantedBug;
use super::slowness::Slowness;
use super::wire::Latency;

/// A fault, or an operator's action.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A process is killed. The page cache stays.
    Kill,
    /// A machine loses power, and with it some or all of its unsynced writes.
    Power,
    /// A kill or power failure in the middle of a disk operation: between a write and its sync, or
    /// during either.
    StopWithin,
    PowerOfAll,
    KillOfAll,
    CleanRestart,
    /// The power fails during a clean stop.
    PowerInStop,
    /// A process is paused. Its traffic is held back in both directions, and delivered all at once
    /// afterwards.
    Freeze,
    /// A process is killed, and one bit on its disk is flipped before it starts again.
    Flip,
    /// Two machines cannot reach each other.
    Cut,
    /// The link between two machines is cut in one direction only.
    CutOneWay,
    /// One machine cannot reach any other node, but clients still reach it.
    Isolate,
    /// Connections are reset.
    Reset,
    SlowLink,
    SlowDisk,
    SyncFails,
    WriteFails,
    /// A disk has little or no free space.
    FullDisk,
    /// A leader transfers its leadership.
    Transfer,
    Trim,
    /// Members are added, removed and replaced.
    Members,
    /// A disk is lost, and its node is replaced.
    Wipe,
}

const KINDS: [Kind; 22] = [
    Kind::Kill,
    Kind::Power,
    Kind::StopWithin,
    Kind::PowerOfAll,
    Kind::KillOfAll,
    Kind::CleanRestart,
    Kind::PowerInStop,
    Kind::Freeze,
    Kind::Flip,
    Kind::Cut,
    Kind::CutOneWay,
    Kind::Isolate,
    Kind::Reset,
    Kind::SlowLink,
    Kind::SlowDisk,
    Kind::SyncFails,
    Kind::WriteFails,
    Kind::FullDisk,
    Kind::Transfer,
    Kind::Trim,
    Kind::Members,
    Kind::Wipe,
];

/// How fast a node's disk is.
#[derive(Debug, Clone, Copy)]
pub struct DiskSpeed {
    pub least: Duration,
    pub spread: Duration,
    /// One in this many operations takes up to `spike` longer. 0 means none.
    pub spike_in: u32,
    pub spike: Duration,
}

/// Size limits of a node. They are small, so that a segment and a journal's ring (its recent
/// entries, kept in memory) fill up within seconds.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    pub segment_bytes: u64,
    pub ring_bytes: u64,
    pub entry_bytes_max: u64,
    pub disk_bytes: u64,
    /// The setting `history`.
    pub history: Duration,
}

/// The default capacity of a disk, in bytes. It is so large that the disk never fills up by itself.
pub const DISK_BYTES: u64 = 1 << 40;

/// The default of the setting `history`, which no world outlasts.
pub const DAY: Duration = Duration::from_secs(24 * 3600);

impl DiskSpeed {
    pub fn draw(&self, rng: &mut StdRng) -> Duration {
        let mut time = self.least + self.spread.mul_f64(rng.random::<f64>());
        if self.spike_in > 0 && rng.random_range(0..self.spike_in) == 0 {
            time += self.spike.mul_f64(rng.random::<f64>());
        }
        time
    }
}

#[derive(Debug, Clone)]
pub struct Profile {
    /// For scenarios that go through a list of cases.
    pub seed: u64,
    pub nodes: usize,
    /// The number of spare machines, which can join the cluster later.
    pub extra_nodes: usize,
    /// Whether the spare machines form a second cluster instead.
    pub two_sites: bool,
    /// Whether the cluster heals by itself: it exchanges voters, and the archiver recovers.
    pub heals: bool,
    /// Whether the world mostly waits.
    pub is_idle: bool,
    pub kinds: Vec<Kind>,
    /// The average time between two faults.
    pub pause: Duration,
    /// The maximum duration of a fault.
    pub outage: Duration,
    pub faults: usize,
    pub latency: Latency,
    pub disk: DiskSpeed,
    pub sizes: Sizes,
    pub appenders: u32,
    pub streamers: u32,
    pub think_time: Duration,
    pub entry_bytes: usize,
    /// The position at which the journal begins.
    pub first: u64,
    /// `None` in a cluster without adapters.
    pub adapters: Option<AdapterProfile>,
    /// `None` in a world without a liveness phase.
    pub slowness: Option<Slowness>,
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl Profile {
    /// Adds adapters, and raises the size limits for their entries.
    pub fn with_adapters(&mut self, adapters: AdapterProfile) {
        self.sizes.entry_bytes_max = 512 << 10;
        self.sizes.segment_bytes = self.sizes.segment_bytes.max(1 << 20);
        self.sizes.ring_bytes = self.sizes.ring_bytes.max(1 << 20);
        self.adapters = Some(adapters);
        // Let the journal begin at position 1. If it began later, an adapter would need a
        // checkpoint for the state before the first entry, and a new journal has none.
        self.first = 1;
    }

    /// Adjusts the profile so that the planted bug can be detected. Only `FailuresHidden` needs
    /// this. That bug shows only after many disk failures, because the peers repair the damage of a
    /// single one. Few random profiles have that many, so enable only disk failures and power
    /// failures.
    pub fn expose(&mut self, bug: PlantedBug) {
        if bug == PlantedBug::FailuresHidden {
            self.kinds = vec![
                Kind::WriteFails,
                Kind::SyncFails,
                Kind::Power,
                Kind::PowerOfAll,
            ];
        }
    }

    /// Whether the world is long and mostly idle, so that frequent polls would be much of its cost.
    pub fn is_long(&self) -> bool {
        self.is_idle || self.heals || self.slowness.is_some()
    }

    /// Lets the history expire in one world of four, and turns it off in another, so that archives
    /// still get gaps.
    pub fn vary_history(&mut self) {
        self.sizes.history = [DAY, ms(5000), DAY, Duration::ZERO][(self.seed % 4) as usize];
    }

    /// Gives two of three worlds a latency between each pair of zones.
    pub fn draw_zones(&mut self, rng: &mut StdRng) {
        if rng.random_ratio(2, 3) {
            self.latency.zones = [(); 3].map(|()| ms(rng.random_range(2..12)));
        }
    }

    pub fn draw(seed: u64, rng: &mut StdRng, nodes: Option<usize>) -> Profile {
        let drawn = if rng.random_bool(0.3) { 5 } else { 3 };
        let share = *[0.2, 0.4, 0.7].choose(rng).expect("not empty");
        let mut kinds: Vec<Kind> = KINDS
            .into_iter()
            .filter(|_| rng.random_bool(share))
            .collect();
        if kinds.is_empty() {
            kinds.push(KINDS[rng.random_range(0..KINDS.len())]);
        }
        // A bit flip destroys synced data on one node, which then depends on the copies of the
        // other nodes. So disable the faults that would remove another copy.
        if kinds.contains(&Kind::Flip) {
            kinds.retain(|kind| !matches!(kind, Kind::Wipe | Kind::Members));
        }
        let latency = Latency {
            least: ms(rng.random_range(0..2)),
            spread: ms(*[1, 3, 10].choose(rng).expect("not empty")),
            spike_in: *[0, 50, 300].choose(rng).expect("not empty"),
            spike: ms(rng.random_range(20..300)),
            zones: Default::default(),
        };
        let disk = DiskSpeed {
            least: ms(rng.random_range(0..2)),
            spread: ms(*[1, 4, 20].choose(rng).expect("not empty")),
            spike_in: *[0, 20, 200].choose(rng).expect("not empty"),
            spike: ms(rng.random_range(20..400)),
        };
        Profile {
            seed,
            nodes: nodes.unwrap_or(drawn),
            extra_nodes: 2,
            two_sites: false,
            heals: false,
            is_idle: false,
            kinds,
            pause: ms(*[150, 400, 900].choose(rng).expect("not empty")),
            outage: ms(*[300, 1000, 3000].choose(rng).expect("not empty")),
            faults: rng.random_range(8..24),
            latency,
            disk,
            sizes: Sizes {
                segment_bytes: *[128 << 10, 256 << 10, 1 << 20]
                    .choose(rng)
                    .expect("not empty"),
                ring_bytes: *[64 << 10, 256 << 10].choose(rng).expect("not empty"),
                entry_bytes_max: 64 << 10,
                disk_bytes: DISK_BYTES,
                history: DAY,
            },
            appenders: rng.random_range(1..4),
            streamers: rng.random_range(0..3),
            think_time: ms(*[5, 20, 60].choose(rng).expect("not empty")),
            entry_bytes: *[40, 300, 3000].choose(rng).expect("not empty"),
            first: *[1, 1, 70, 1 << 40].choose(rng).expect("not empty"),
            adapters: None,
            slowness: None,
        }
    }
}
