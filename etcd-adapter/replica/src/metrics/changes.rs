//! Counts the changes of keys for each key prefix. The prefix is the first two parts of a key's path, such as
//! `/registry/pods/`.

use std::collections::HashMap;

use etcd_state::mvcc::{Applied, leading_parts};
use parking_lot::Mutex;

/// Maximum number of key prefixes with their own counter. All further prefixes are counted together, under the empty
/// prefix.
const PARTS_MAX: usize = 200;

#[derive(Default)]
pub struct Changes(Mutex<HashMap<Box<[u8]>, u64>>);

impl Changes {
    pub fn count(&self, applied: &Applied) {
        if applied.changes.is_empty() {
            return;
        }
        let mut counts = self.0.lock();
        for row in &applied.changes {
            let part = leading_parts(&row.key, 2);
            let part = if counts.len() < PARTS_MAX || counts.contains_key(part) { part } else { b"" };
            match counts.get_mut(part) {
                Some(count) => *count += 1,
                None => drop(counts.insert(part.into(), 1)),
            }
        }
    }

    /// Each key prefix, with its number of changes since the process started.
    pub fn all(&self) -> Vec<(Vec<u8>, u64)> {
        self.0.lock().iter().map(|(part, count)| (part.to_vec(), *count)).collect()
    }
}
