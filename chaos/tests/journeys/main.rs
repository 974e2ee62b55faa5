//! Journeys: each installs one deployment of the product on machines of its own, and follows the pages
//! of `docs/` from the first to the last, while clients write. See `docs/internals/testing.md`.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]
// These tests run in real time, so they wait for conditions and assert no times. See clippy.toml.
#![warn(clippy::disallowed_methods)]

mod drop_in;
mod ports;
mod purge;
mod standalone;
mod undelete;
