//! The program `etcd`: real members, alone and in clusters, beside stock etcd and in its place.
//!
//! Each file tests one topic, and all files are compiled into one test binary.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]
// These tests run in real time, so they wait for conditions and assert no times. See clippy.toml.
#![warn(clippy::disallowed_methods)]

mod alerts;
mod backup;
mod certificates;
mod changes;
mod clients;
mod directory;
mod forks;
mod grow;
mod health;
mod installers;
mod leader;
mod merged;
mod new;
mod operator;
mod recover;
mod robustness;
mod serving_threads;
mod single;
mod small_third;
mod stock;
mod surroundings;
mod switch;
mod takeover;
mod tokens;
