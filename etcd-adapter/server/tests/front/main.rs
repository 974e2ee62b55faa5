//! These tests run an adapter inside the test process, and check it over its sockets, rule by rule.
//!
//! A test whose name begins with an id (`w_7`, `kv_r2`) checks the rule with that id in
//! `RULES.md`.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]
#![warn(clippy::disallowed_methods)]

mod answers;
mod attacks;
mod away;
mod behind;
mod calls;
mod certificates;
#[path = "../../../replica/tests/support/checkpoint.rs"]
mod checkpoint;
mod checkpoints;
mod cold;
mod dashboards;
mod divergence;
mod elections;
mod faulty_journal;
mod flood;
mod found;
mod gateway;
mod guests;
mod import;
mod keys;
mod kinds;
mod learners;
mod leases;
mod locks;
mod long;
mod lost_contact;
mod others;
mod partitions;
mod peers;
mod process;
mod proposals;
mod requests;
mod shares;
mod simulated;
mod space;
mod starts;
mod strangers;
mod tenants;
mod transport;
mod upkeep;
mod users;
mod watches;
mod world;
