//! Compares `mvcc` and `store` with a simple reference model, and compares replicas (a state with
//! its store) with each other. The results must not depend on batching, the storage engine, garbage
//! collection or restarts.

#![allow(clippy::unwrap_used)]
#![warn(clippy::disallowed_methods)]

mod agreement;
mod determinism;
mod engines;
mod generate;
mod golden;
mod held;
mod model;
mod nodes;
mod producers;
mod recorded;
mod replica;
mod sweeps;
