//! A cluster of real journal-server processes on this machine.
//!
//! A [`Cluster`] owns the directories, ports, logs and processes of its nodes, and kills the processes when it is
//! dropped. A directory that the caller chose is kept, so the same cluster can restart from that directory on the same
//! ports.
//!
//! [`Node`] and [`Adapter`] control one process each. [`proxy`] injects network faults, and [`SlowDiskLibrary`] disk
//! faults. [`etcd`] and [`kubernetes`] start those programs beside a cluster, and [`procfs`] measures processes.
//!
//! [`members`] is a cluster of another kind: etcd members, each of which is stock etcd or our program `etcd`.
//!
//! This crate owns the processes and their faults, and may not know the servers' code: it runs their programs.
//!
//! This crate sends no Raft messages. It touches the files of a running node only if a test explicitly asks for that.

mod adapter;
pub mod check;
mod client;
mod cluster;
pub mod etcd;
mod http;
pub mod kubernetes;
mod layout;
pub mod members;
mod node;
mod ports;
mod process;
pub mod procfs;
pub mod proxy;
mod skipped;
mod slow_disk;
mod tls;
mod zones;

pub use adapter::{Adapter, AdapterOptions, tempdir_in_memory};
pub use cluster::{Cluster, Options};
pub use http::{Page, get};
pub use node::Node;
pub use ports::{Ports, is_free};
pub use process::{Process, Signal, sibling_program};
pub use skipped::skipped;
pub use slow_disk::SlowDiskLibrary;
pub use tls::{CertificateFiles, Renewal, certificate_files, issue};
