//! Journeys: each installs one shape of the product on machines of its own, and follows the pages of `docs/` from the
//! first to the last, while clients write. See `docs/TESTING.md`.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]

mod members;
mod ports;
mod separate;
mod undelete;
