//! The benchmarks. [`figures`] measures the rows of `docs/performance` and owns their targets, and [`journal`] generates
//! load for a journal. This crate may not know the servers' code: it measures the programs that `local-cluster` starts.

pub mod figures;
pub mod journal;
