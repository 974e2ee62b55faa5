//! The process-wide parts of a node, which all its journals share: its [`disk`], its [`health`]
//! checks, its [`fatal`] errors, its [`metrics`] and [`latencies`], and the threads for blocking
//! work ([`offload`]) and for connections ([`serving`]). [`address_override`] redirects connections
//! to other nodes, and [`mod@env`] holds the disk, network and random numbers, which a simulation
//! replaces.

pub mod address_override;
pub mod disk;
pub mod env;
pub mod fatal;
pub mod health;
pub mod latencies;
pub mod metrics;
pub mod offload;
pub mod serving;
