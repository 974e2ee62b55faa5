//! This adapter's copy of the journal's state.
//!
//! At its start, an adapter opens a store and applies the entries that the store lacks ([`boot`]), and takes its
//! [`name`].
//!
//! A write goes to the journal as a [`proposal`], comes back through [`apply`], and ends in the [`store`]. Reads use
//! the [`view`]. A [`linearizable`] read first waits until this adapter has applied the journal up to its tail.
//! Watchers get their changes from [`watch`]. Long readers hold a [`snapshot`].
//!
//! In the background, [`lease_clock`] decides when leases expire, [`auto_compaction`] when to compact, [`checkpoint`]
//! writes checkpoints, and [`divergence`] compares state hashes. [`mod@env`] is what the simulation replaces.

pub mod apply;
pub mod auto_compaction;
pub mod boot;
pub mod checkpoint;
pub mod divergence;
pub mod env;
pub mod lease_clock;
pub mod linearizable;
pub mod name;
pub mod proposal;
pub mod snapshot;
pub mod store;
pub mod view;
pub mod watch;
