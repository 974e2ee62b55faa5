//! The remote journal against scripted nodes: failures, transfers, stale hints.
//!
//! The nodes have no sockets and no threads, so every test pauses the clock, and may sleep and
//! assert times.

#![allow(clippy::unwrap_used)]

mod appending;
mod counting;
mod learning;
mod reading;
mod single_calls;
mod slowness;
mod transfers;
mod world;

use std::sync::Arc;

use journal_client::{Journal, conformance};

#[tokio::test(start_paused = true)]
async fn the_remote_journal_passes_the_suite() {
    // Skip the conformance suite's tests (clauses) about checkpoints, because a checkpoint needs
    // its own journal and the scripted nodes have only one.
    let fresh = || async { Arc::new(world::World::new(3).journal()) as Arc<dyn Journal> };
    let count = conformance::run_without_checkpoints(fresh).await;
    println!("{count} clauses");
}
