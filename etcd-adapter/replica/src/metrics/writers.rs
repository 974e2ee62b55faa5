//! Counts the writes of each client.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// Maximum number of clients with their own counters. All further clients are counted together as
/// [`OTHER`], so that memory use and the number of metrics stay small.
const CLIENTS_MAX: usize = 100;
/// A client with a longer name is also counted as [`OTHER`].
const NAME_BYTES_MAX: usize = 128;
const OTHER: &str = "other";

/// The writes of one client since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteCounts {
    pub writes: u64,
    /// Total size of the write requests.
    pub bytes: u64,
}

#[derive(Default)]
pub struct WritesByClient(Mutex<BTreeMap<Box<str>, WriteCounts>>);

impl WritesByClient {
    pub fn count(&self, client: &str, bytes: usize) {
        let mut writers = self.0.lock();
        let may_begin = writers.len() < CLIENTS_MAX && client.len() <= NAME_BYTES_MAX;
        let client = if may_begin || writers.contains_key(client) {
            client
        } else {
            OTHER
        };
        match writers.get_mut(client) {
            Some(written) => {
                written.writes += 1;
                written.bytes += bytes as u64;
            }
            None => drop(writers.insert(
                client.into(),
                WriteCounts {
                    writes: 1,
                    bytes: bytes as u64,
                },
            )),
        }
    }

    /// All clients by name.
    pub fn all(&self) -> Vec<(Box<str>, WriteCounts)> {
        self.0
            .lock()
            .iter()
            .map(|(client, written)| (client.clone(), *written))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_beyond_the_limit_are_summed_as_other() {
        let writers = WritesByClient::default();
        let known = || (0..CLIENTS_MAX).map(|client| client.to_string());
        known()
            .chain(known())
            .for_each(|client| writers.count(&client, 3));
        ["late", &"long".repeat(NAME_BYTES_MAX)]
            .iter()
            .for_each(|client| writers.count(client, 10));
        let all = writers.all();
        assert_eq!(all.len(), CLIENTS_MAX + 1);
        let of = |name: &str| {
            all.iter()
                .find(|(client, _)| &**client == name)
                .map(|(_, written)| *written)
        };
        assert_eq!(
            of("7"),
            Some(WriteCounts {
                writes: 2,
                bytes: 6
            })
        );
        assert_eq!(
            of(OTHER),
            Some(WriteCounts {
                writes: 2,
                bytes: 20
            })
        );
    }
}
