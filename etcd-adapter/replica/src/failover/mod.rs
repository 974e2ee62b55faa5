//! The parts of failover that the supervisor and the adapter process share: the [`served`] position
//! that a standby adapter must have reached, and the [`supervisor_stats`].
//!
//! `supervisor/policy.rs` decides when to fail over, `supervisor/failover.rs` forwards the clients,
//! and `front/standby_service.rs` serves them on the standby adapter.

pub mod served;
pub mod supervisor_stats;
