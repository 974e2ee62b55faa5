//! Load generator for any server that implements the etcd API, with requests like those of
//! kube-apiserver. The client needs so little CPU time that it does not dominate the measurement.
//! This crate owns the requests, their pace and their statistics. It may not know the journal or
//! the adapter's server, because it must treat etcd and adapters alike.
//!
//! `plan` has the parameters of a load, and `profile` builds its requests. `connection` makes
//! gRPC calls with `h2`. `run` has the loop that sends the requests. `report` presents the results.

mod connection;
mod plan;
mod profile;
mod report;
mod run;

pub use plan::LoadPlan;
pub use profile::{API_SERVERS, Profile, value};
pub use report::{Latency, Outcome, cpu_seconds, histogram, latency};
pub use run::run;
