//! The benchmarks. [`figures`] measures the recorded figures and owns their targets, [`long_run`]
//! keeps a control plane under faults for hours, and [`seed`] writes a large database of etcd. This
//! crate may not run a node or an adapter in its own process: it measures the programs that
//! `local-cluster` starts, and takes only constants and formats from their crates.

pub mod figures;
pub mod long_run;
pub mod seed;
