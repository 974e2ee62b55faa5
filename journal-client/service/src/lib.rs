//! What every server of this project needs, whatever it serves. This crate owns the reading of
//! settings, the log's output, the format of metrics pages, and the messages to systemd. It may not
//! know the journal, or etcd's API.

pub mod command_line;
pub mod env;
pub mod level;
pub mod log;
mod log_format;
pub mod metrics;
pub mod moment;
pub mod mounts;
pub mod service_manager;
pub mod settings;
pub mod stderr;
pub mod values;
