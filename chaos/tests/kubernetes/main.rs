//! Real API servers, a scheduler and controllers, with their state in adapters.
//!
//! Building these Kubernetes programs takes long, so only `make test-kubernetes` runs these tests.
//! The exceptions are `audit.rs`, `prebuilt.rs`, `quotas.rs` and the first test of `undelete.rs`,
//! which are part of `make test-all`. Each file tests one topic, and all files are compiled into
//! one test binary.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]
// These tests run in real time, so they wait for conditions and assert no times. See clippy.toml.
#![warn(clippy::disallowed_methods)]

mod addresses;
mod api;
mod audit;
mod demo;
mod faults;
mod kinds;
mod moved;
mod one_server;
mod partitions;
mod prebuilt;
mod quotas;
mod support;
mod switch;
mod two_servers;
mod undelete;
mod usage;
