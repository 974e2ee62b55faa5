//! This adapter's copy of the journal's state.
//!
//! At its start, an adapter opens a store ([`boot`]), applies the entries that the store lacks ([`replay`], checked by
//! [`history`]), notices a restored journal ([`generation`]), and takes its [`name`]. It reports its [`progress`]
//! meanwhile.
//!
//! A write goes to the journal as a [`proposal`], comes back through [`apply`], and ends in the [`store`]. Reads use
//! the [`view`]. A [`linearizable`] read first waits until this adapter has applied the journal up to its tail.
//! Watchers get new changes from [`watch`] and older ones from [`past`]. Long readers hold a [`snapshot`].
//!
//! In the background, [`lease_clock`] decides when leases expire, [`auto_compaction`] when to compact, [`checkpoint`]
//! writes checkpoints, and [`agreement`] compares state hashes. [`mod@env`] is what the simulation replaces.

pub mod agreement;
pub mod apply;
pub mod auto_compaction;
pub mod boot;
pub mod checkpoint;
pub mod env;
pub mod generation;
pub mod history;
pub mod lease_clock;
pub mod linearizable;
pub mod name;
pub mod past;
pub mod progress;
pub mod proposal;
pub mod replay;
pub mod snapshot;
pub mod store;
pub mod view;
pub mod watch;
