//! Detects divergence: a state that differs from the state of other adapters at the same position.
//! [`agreement`] compares state hashes with the running adapters, and [`history`] compares a replay
//! with the hashes in the journal.

pub mod agreement;
pub mod history;
