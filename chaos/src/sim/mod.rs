//! Whole clusters in one thread: the real server and the real client on a simulated network, disk and clock, all driven
//! by one random seed.
//!
//! The code that runs is the production code, except behind its injected interfaces: bytes cross `wire` instead of
//! sockets, files are on the fault-injecting disk of `journal-server`'s crash tests, threads are tasks. One process
//! runs one seed (`chaos sim --seed N`), because libraries below us ask the process for time and randomness, and get
//! both from `clock`. `docs/TESTING.md` lists what is checked.

mod adapter_profile;
pub mod clock;
mod cluster;
mod etcd;
mod faults;
mod flip;
mod invariants;
mod node;
mod operator;
mod pipe;
mod planted_bugs;
mod profile;
mod reader;
mod run;
mod scenarios;
mod trace;
mod wire;
mod world;

pub use planted_bugs::PlantedBug;
pub use run::{Options, Outcome, run};
pub use scenarios::Scenario;
pub use trace::Detail;
