//! Process infrastructure that is independent of etcd's semantics. For clients: [`per_client`].
//! For the machine and its operator: [`store_space`], [`memory_limits`],
//! [`liveness`] and [`progress_bar`]. Background [`tasks`] stop together.

pub mod liveness;
pub mod memory_limits;
pub mod per_client;
pub mod private_files;
pub mod progress_bar;
pub mod store_space;
pub mod tasks;
