//! An etcd server on a replica (`etcd-replica`). This crate owns the sockets, etcd's services, and
//! the supervisor. It may not know how entries are applied or stored, how a journal is recovered,
//! or that it can be part of a member.
//!
//! [`api`] implements etcd's services, and [`gateway`] serves them as JSON. [`front`] owns the
//! sockets, HTTP/1.1 and the health and metrics pages. [`adapter`] starts and stops these parts in
//! order. [`client`] reads such pages.
//!
//! The process that an operator starts is a [`supervisor`]. It owns the sockets, runs the adapter
//! as its child, and fails clients over to another machine's adapter while the local adapter cannot
//! serve them. [`program`] has the main functions of both processes.
//!
//! Five modules lie below these. [`config`] reads the settings once, [`auth`] identifies clients,
//! [`drain`] ends their connections, and the [`tunnel`] carries them to a standby adapter. In the
//! program `etcd`, [`nodes`] keeps the journal's nodes in agreement with the members.
//!
//! Imports go one way: `program → {supervisor, adapter} → front → gateway → api`.

pub mod adapter;
pub mod api;
pub mod auth;
pub mod client;
pub mod config;
pub mod drain;
pub mod front;
pub mod gateway;
pub mod nodes;
pub mod program;
pub mod supervisor;
pub mod tunnel;
