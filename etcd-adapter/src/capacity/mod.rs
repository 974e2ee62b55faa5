//! `etcd-adapter partitions` and `etcd-adapter tier`: show and change quotas.
//!
//! Both edit the text of the partition table (`text`) through a running adapter (`client`).

pub mod client;
pub mod partitions;
mod text;
pub mod tier;
