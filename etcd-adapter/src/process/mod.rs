//! Process infrastructure that is independent of etcd's semantics. For clients: [`drain`], the failover [`tunnel`], and
//! the [`served`] position. For the machine and its operator: [`store_space`], [`liveness`], [`supervisor_stats`],
//! [`log_format`] and [`progress_bar`].

pub mod drain;
pub mod liveness;
pub mod log_format;
pub mod progress_bar;
pub mod served;
pub mod store_space;
pub mod supervisor_stats;
pub mod tunnel;
