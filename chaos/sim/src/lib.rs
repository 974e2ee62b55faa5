//! Whole clusters in one thread: the real server and the real client on a simulated network, disk
//! and clock, all driven by one random seed. This crate owns the simulated worlds, their faults and
//! their checks. It may not know a real socket, disk or clock, because a seed must repeat its run
//! exactly.
//!
//! The production code runs unchanged, and only its injected interfaces are replaced. The module
//! `wire` replaces sockets, and tasks replace threads. Files live on the same fault-injecting disk
//! that `journal-server`'s crash tests use. One process runs only one seed (`chaos sim --seed N`),
//! because the module `clock`, which supplies time and randomness to third-party libraries, has one
//! state for the whole process. `docs/internals/testing.md` lists what is checked.

mod adapter_profile;
mod addresses;
pub mod clock;
mod cluster;
mod counter;
mod decay;
mod etcd;
mod failover;
mod faults;
mod flip;
mod foundings;
mod invariants;
mod log_delays;
mod node;
mod operator;
mod panics;
mod pipe;
mod planted_bugs;
mod profile;
mod reader;
mod repair;
mod retention;
mod run;
mod scenarios;
mod slowness;
mod spread;
mod stage;
mod trace;
mod wire;
mod world;
mod zones;

pub use planted_bugs::PlantedBug;
pub use run::{Options, Outcome, run};
pub use scenarios::Scenario;
pub use trace::Detail;
