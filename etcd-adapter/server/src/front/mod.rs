//! Client connections: listeners, TLS, protocol detection, and the pages for clients that do not
//! speak gRPC.

pub mod access;
pub mod capacity;
pub mod connection;
pub mod guests;
pub mod health;
mod http1;
pub mod kinds;
pub mod listen;
pub mod metrics;
pub(crate) mod offline;
pub mod pages;
pub mod passed;
mod replaying;
pub mod self_signed;
pub mod standby_service;
pub mod status;
pub mod usage;
