//! Clusters of real processes under load, with every kind of fault that a machine can have.
//! Afterwards each test checks that all clients got correct answers.
//!
//! Each file tests one topic, and all files are compiled into one test binary.
//! `.config/nextest.toml` lists the tests that need the machine for themselves.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]
// These tests run in real time, so they wait for conditions and assert no times. See clippy.toml.
#![warn(clippy::disallowed_methods)]

mod alerts;
mod all_killed;
mod alone;
mod catalogue_past;
mod certificates_made;
mod certificates_renewed;
mod checkpoints;
mod closed;
mod conformance;
mod counter;
mod dead_path;
mod disk_full;
mod exchange;
mod file_flipped;
mod first_session;
mod five_nodes;
mod flood;
mod found_later;
mod impostors;
mod languages;
mod leader_cut_off;
mod live_page;
mod many_journals;
mod membership;
mod metrics;
mod moved;
mod never_committed;
mod new_node;
mod node_paused;
mod openings;
mod out_of_touch;
mod over_http;
mod planned_stop;
mod promoted_dead;
mod quota;
mod removed;
mod rules;
mod serving_threads;
mod sizes;
mod slow_disk;
mod stale;
mod stalled;
#[path = "../support/nodes.rs"]
mod support;
mod torn;
mod trimmed_beyond;
mod unread;
mod untrusted;
mod wrong_cluster;
