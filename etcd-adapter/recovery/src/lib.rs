//! Backup, restore and disaster recovery of a cluster's state. This crate owns the archive's
//! layout, and every step that fills a new journal. It may not know the adapter's server or the
//! command line, so that the simulation can run it.
//!
//! [`transfer`] moves a whole state between etcd's files and journals. The [`archive`] keeps a
//! journal's history, and [`restore`] goes back to one moment of it, or to another copy. A
//! [`rehearsal`] tries a new release on the entries of an archive or a journal. [`recover`] brings
//! a journal back after a quorum loss or a fork, from the furthest copy. [`undelete`] brings back
//! a part of an earlier state, while the cluster runs. [`split`] moves a kind of objects into a
//! journal of its own, and back.
//!
//! Imports go one way: `recover → split, rehearsal, undelete → restore → archive, transfer`.

pub mod archive;
pub mod blocked;
mod foreign;
pub mod metrics;
pub mod recover;
pub mod rehearsal;
pub mod restore;
pub mod split;
pub mod transfer;
pub mod undelete;
pub mod work;

// It keeps RocksDB's static objects alive while the harness of the tests exits.
#[cfg(test)]
use local_cluster as _;
