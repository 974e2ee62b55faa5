//! journal-server: a replicated, fsync-batched, append-only log service.
//!
//! [`server`] starts a node and its parts. A request comes in through [`api`], which checks the caller; [`node`] has the
//! journals that are open; [`journal`] admits entries and serves readers; [`raft`] replicates entries and writes them
//! into the crate `journal-log`. What the entries of the catalogue decide is in [`state`], which is pure.
//!
//! [`identity`] is who a node is, from its first start on. [`process`] is what a node has once: its disk, its health, its
//! metrics and its way to end. [`view`] is what operators see of a cluster.
//!
//! [`config`] reads the settings once, and [`reload`] reads certificates and access rules whenever they change.
//! [`refusal`] is how a node tells a caller why it refuses a request.

pub mod api;
pub mod config;
#[doc(hidden)]
pub mod fuzz;
pub mod identity;
pub mod journal;
pub mod node;
pub mod process;
pub mod raft;
pub mod refusal;
pub mod reload;
pub mod server;
pub mod state;
pub mod view;
