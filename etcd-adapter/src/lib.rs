//! An etcd that is a function of the journal: it holds no durable state of its own.
//!
//! What an entry says and means is the crate `etcd-state`, which is pure. [`replica`] follows the journal, applies its
//! entries, keeps the resulting state, and makes writes and reads of this adapter linearizable. [`api`] translates
//! etcd's services, and [`gateway`] serves them as JSON; [`front`] owns sockets, pages and HTTP/1.1, over [`http2`];
//! [`memory`] bounds what clients make it hold. [`adapter`] starts these parts and ends them in order. [`transfer`]
//! moves a whole state between etcd's files and journals.
//!
//! [`auth`] tells who a client is. `periodic_tasks` is the work that no client asks for: lease expiry, auto-compaction,
//! feature levels and alarms. [`config`] reads the settings once, [`metrics`] counts, and [`process`] has what the
//! process needs besides etcd's semantics.
//!
//! The process that people start is a supervisor ([`standby`]): it owns the sockets, runs the adapter as its child, and
//! fails clients over to another machine's adapter while its own cannot serve them.
//!
//! Imports go one way: `adapter → front → gateway → api → replica → {memory, metrics, config} → process`.

pub mod adapter;
pub mod api;
pub mod auth;
pub mod config;
pub mod front;
pub mod gateway;
pub mod http2;
pub mod memory;
pub mod metrics;
mod periodic_tasks;
pub mod process;
pub mod replica;
pub mod standby;
pub mod transfer;

/// Tests here and in `tests/` share files, which name the crate.
#[cfg(test)]
extern crate self as etcd_adapter;
