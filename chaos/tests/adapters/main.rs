//! Real adapter processes, with and without a journal, used by etcd's own client and by ours.
//!
//! Each file tests one topic, and all files are compiled into one test binary.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]
// These tests run in real time, so they wait for conditions and assert no times. See clippy.toml.
#![warn(clippy::disallowed_methods)]

mod backups;
mod capacity;
mod certificates;
mod clients;
mod etcdctl;
mod failover;
mod forks;
mod history;
mod huge_delete;
mod journal_failures;
mod keys_only;
mod load;
mod local_nodes;
mod local_users;
mod lost_for_good;
mod memory;
mod moving;
mod nearest;
mod open_ports;
mod other_programs;
mod patroni;
mod power;
mod recover;
mod replacements;
mod restores;
mod roll_out;
mod same_output;
mod soak;
mod space;
mod split;
#[path = "../support/adapters.rs"]
mod support;
mod terminal;
mod tier_check;
mod two_writers;
mod undelete;
mod usage;
