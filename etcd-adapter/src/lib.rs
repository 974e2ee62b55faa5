//! An etcd server that computes its whole state from a journal, and holds no durable state of its own.
//!
//! The pure crate `etcd-state` defines the format and the meaning of entries. [`replica`] follows the journal, applies
//! its entries, keeps the resulting state, and makes this adapter's writes and reads linearizable. [`api`] implements
//! etcd's services, and [`gateway`] serves them as JSON. [`front`] owns the sockets, HTTP/1.1 and the health and
//! metrics pages, and uses [`http2`] for HTTP/2. [`memory`] bounds the memory that is held for clients. [`adapter`]
//! starts and stops these parts in order. [`transfer`] moves a whole state between etcd's files and journals.
//!
//! [`auth`] identifies clients. [`config`] reads the settings once, [`metrics`] holds the counters, and [`process`]
//! contains the process infrastructure that is independent of etcd's semantics.
//!
//! The process that an operator starts is a supervisor ([`supervisor`]). It owns the sockets, runs the adapter as its
//! child, and fails clients over to another machine's adapter while the local adapter cannot serve them.
//! [`failover`] has the parts of this that both processes use.
//!
//! Imports go one way: `adapter → front → gateway → api → replica → {failover, memory, metrics, config} → process`.

pub mod adapter;
pub mod api;
pub mod auth;
pub mod config;
pub mod failover;
pub mod front;
pub mod gateway;
pub mod http2;
pub mod memory;
pub mod metrics;
pub mod process;
pub mod replica;
pub mod supervisor;
pub mod transfer;

/// Lets unit tests share files with `tests/`, because those files refer to the crate by name.
#[cfg(test)]
extern crate self as etcd_adapter;
