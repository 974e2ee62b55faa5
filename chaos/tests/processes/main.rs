//! The most telling tests with real processes, for `make test`. They need no other software and no
//! root, and they wait for events instead of measuring times. The long ones are in `../cluster` and
//! `../adapters`.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]
// These tests run in real time, so they wait for conditions and assert no times. See clippy.toml.
#![warn(clippy::disallowed_methods)]

mod failover;
mod killed;
mod last_copy;
mod member;
mod private_files;
mod reference;

#[expect(dead_code, unused_imports, reason = "the long tests use the rest")]
#[path = "../support/nodes.rs"]
mod nodes;
#[expect(dead_code, reason = "the long tests use the rest")]
#[path = "../support/adapters.rs"]
mod support;
