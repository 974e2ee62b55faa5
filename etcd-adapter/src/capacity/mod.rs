//! `etcd-adapter partitions` and `etcd-adapter tier`: show and change quotas, and check hardware.
//!
//! Both edit the text of the partition table (`text`) through a running adapter (`client`). `check` needs only the
//! journal's nodes, and runs its `trial` on an adapter of its own.

mod check;
pub mod client;
pub mod partitions;
mod text;
pub mod tier;
mod trial;
