//! A counter for metrics.

use std::sync::atomic::{AtomicU64, Ordering};

/// A counter.
#[derive(Default)]
pub struct AtomicCount(AtomicU64);

impl AtomicCount {
    pub fn add(&self, more: u64) {
        if more > 0 {
            self.0.fetch_add(more, Ordering::Relaxed);
        }
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
