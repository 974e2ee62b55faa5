//! The test bed: real processes on this machine, and the clients that check them.
//!
//! A [`Deployment`] starts the product in either of its deployments, and a [`Recorder`] writes to it and
//! checks the answers. The parts of a deployment are its [`Server`]s, which are adapters or
//! [`members`], and the [`Cluster`] of its journal nodes. Tests of the journal alone use a
//! `Cluster` directly, and [`check`] for their appends.
//!
//! A deployment or cluster owns the directories, ports, logs and processes of its parts, and kills
//! the processes when it is dropped. Any number of them can run on one machine at the same time,
//! also in different processes.
//!
//! The servers are calm by default ([`Timers`]), and a test waits for a condition with
//! [`eventually()`].
//!
//! [`Fault`] lists what can happen to a machine, and [`Deployment::during`] injects it. For tests
//! that need finer control, [`proxy`] injects network faults, and [`SlowDiskLibrary`] the disk faults of one node.
//! [`SlowSyncs`], [`DiskLimit`] and [`CpuQuota`] slow down whole servers, also those of stock etcd.
//! [`kubernetes`] starts a control plane beside a deployment. [`procfs`] measures
//! processes. [`installed`] has machines, on which a test installs the product from the package's
//! files, with the commands of the documentation. [`Deployment::cut_power`] takes the power from a
//! real file system.
//!
//! This crate owns the processes and their faults, and may not know the servers' code: it runs
//! their programs.
//!
//! This crate sends no Raft messages. It touches the files of a running node only if a test
//! explicitly asks for that.

mod cgroup;
pub mod check;
mod client;
mod cluster;
mod connections;
mod cpu_quota;
mod deployment;
mod disk_limit;
mod eventually;
mod exit;
mod faults;
mod freezer;
mod http;
pub mod installed;
pub mod kubernetes;
mod layout;
pub mod members;
mod node;
mod peers;
mod ports;
mod power;
mod process;
pub mod procfs;
pub mod proxy;
mod recorder;
mod server;
mod shared_name;
mod skipped;
mod slow_disk;
mod slow_syncs;
mod surroundings;
mod threads;
mod timers;
mod tls;
mod tool;
mod zones;

pub use cluster::{Cluster, Options};
pub use cpu_quota::CpuQuota;
pub use deployment::{Deployment, Setup, tempdir_in_memory};
pub use disk_limit::DiskLimit;
pub use eventually::{Attempt, PATIENCE, eventually, let_pass};
pub use faults::Fault;
pub use http::{Page, get};
pub use journal_client::transport::Channel;
pub use node::Node;
pub use peers::{build_peer, peer, repository};
pub use ports::{Ports, is_free};
pub use power::{Disk, FileSystem, Unsynced};
pub use process::{Process, Signal, sibling_program};
pub use recorder::{EndedPut, Recorder, StatusWatch, Workload, Written};
pub use server::{Adapter, Client, Server};
pub use skipped::skipped;
pub use slow_disk::SlowDiskLibrary;
pub use slow_syncs::SlowSyncs;
pub use threads::{MainThreadHangs, NodeThreads, serving_threads};
pub use timers::Timers;
pub use tls::{CertificateFiles, Renewal, certificate_files, issue};
pub use tool::{Running, run, write_script};
