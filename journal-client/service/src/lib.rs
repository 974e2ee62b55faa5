//! What every server of this project needs, whatever it serves. The crate knows neither the journal nor etcd.

pub mod stderr;
