//! `etcd-adapter partitions`: shows and changes the quotas and the tier.
//!
//! It edits the text of the partition table (`text`) through a running adapter (`client`).

pub mod client;
pub mod partitions;
mod text;
mod tier;
