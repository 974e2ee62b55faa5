//! The few tests with real processes that show the product best, for `make test`. They need no
//! other software and no root. A new one first passes 200 rounds of `make repeat`. Other tests with
//! real processes belong in `../adapters`, `../cluster` and `../member`.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]
// These tests run in real time, so they wait for conditions and assert no times. See clippy.toml.
#![warn(clippy::disallowed_methods)]

mod failover;
mod killed;
mod last_copy;
mod lost_data;
mod member;
mod private_files;
mod reference;

#[expect(dead_code, unused_imports, reason = "the long tests use the rest")]
#[path = "../support/nodes.rs"]
mod nodes;
#[expect(dead_code, reason = "the long tests use the rest")]
#[path = "../support/adapters.rs"]
mod support;
