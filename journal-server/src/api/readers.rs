//! Tracks which clients tail journals on this node, so that operators can list them. These clients
//! are usually etcd adapters.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use proto::journal as wire;

/// All tail streams of a node. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct TailReaders(Arc<Mutex<BTreeMap<u64, wire::Reader>>>);

/// One tail stream. Removed from the list when this is dropped.
#[derive(Debug)]
pub struct TailReaderRegistration {
    readers: TailReaders,
    number: u64,
}

impl TailReaders {
    pub fn begin(&self, journal_id: u64, name: &str, next: u64) -> TailReaderRegistration {
        let mut readers = self.0.lock();
        let number = readers.last_key_value().map_or(0, |(last, _)| last + 1);
        readers.insert(
            number,
            wire::Reader {
                journal_id,
                name: name.to_owned(),
                next,
            },
        );
        TailReaderRegistration {
            readers: self.clone(),
            number,
        }
    }

    pub fn list(&self) -> Vec<wire::Reader> {
        self.0.lock().values().cloned().collect()
    }
}

impl TailReaderRegistration {
    /// Records that all entries below `next` were sent to the reader.
    pub fn sent(&self, next: u64) {
        if let Some(reader) = self.readers.0.lock().get_mut(&self.number) {
            reader.next = next;
        }
    }
}

impl Drop for TailReaderRegistration {
    fn drop(&mut self) {
        self.readers.0.lock().remove(&self.number);
    }
}
