//! journal-server: a replicated, fsync-batched, append-only log service. This crate owns the node,
//! and the operator's tool `journal`. It may not know etcd's API, or what the payload of a client's
//! entry means.
//!
//! [`server`] starts a node and its parts. A request comes in through [`api`], which checks the
//! caller; [`node`] owns the open journals; [`journal`] admits entries and serves readers; [`raft`]
//! replicates entries and stores them by means of the crate `journal-log`. [`state`] is the pure
//! state machine that applies the catalogue's entries.
//!
//! [`identity`] stores the ids of a node and its cluster. [`process`] holds the process-wide parts:
//! disk, health checks, metrics and fatal errors. [`view`] builds the cluster status that operators
//! see. `stopped` opens the logs of a stopped node, and [`restore`] fills a journal from such a log
//! or from a backup. [`tool`] is the program `journal`.
//!
//! [`config`] reads the settings once, and [`reload`] reads certificates and access rules whenever
//! they change. [`refusal`] has the refusals that several modules return.

pub mod api;
pub mod config;
#[cfg(feature = "testing")]
pub mod fuzz;
pub mod identity;
pub mod journal;
pub mod node;
pub mod process;
pub mod raft;
pub mod refusal;
pub mod reload;
pub mod restore;
pub mod server;
pub mod state;
mod stopped;
pub mod tool;

pub use journal_view as view;
