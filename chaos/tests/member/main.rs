//! The program `etcd`: real members, alone and in clusters, beside stock etcd and in its place.
//!
//! Each file tests one topic, and all files are compiled into one test binary.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]

mod changes;
mod directory;
mod forks;
mod grow;
mod health;
mod installers;
mod new;
mod operator;
mod recover;
mod small_third;
mod stock;
mod switch;
mod takeover;
