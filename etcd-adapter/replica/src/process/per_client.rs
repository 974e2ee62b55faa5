//! Fair queuing by per-client limits.
//!
//! A shared queue is first come, first served, so one client can fill it. If each client must first
//! get a permit from a semaphore of its own, it has only a few places in the shared queue, and its
//! other requests wait where they delay no other client. The clients then take turns.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// Idle clients are forgotten when the map has doubled, but not while it has fewer clients than
/// this.
const PRUNE_FROM: usize = 64;

/// One semaphore for each client. A semaphore exists only while a request holds or awaits its
/// permits. `K` identifies a client.
pub struct PerClientSemaphores<K = String> {
    permits: usize,
    clients: Mutex<Clients<K>>,
}

struct Clients<K> {
    semaphores: BTreeMap<K, Weak<Semaphore>>,
    /// Number of clients that were active when idle ones were last forgotten.
    active: usize,
}

impl<K: Ord> PerClientSemaphores<K> {
    pub fn new(permits: usize) -> Self {
        PerClientSemaphores {
            permits,
            clients: Mutex::new(Clients {
                semaphores: BTreeMap::new(),
                active: 0,
            }),
        }
    }

    pub fn of<Q>(&self, client: &Q) -> Arc<Semaphore>
    where
        K: Borrow<Q>,
        Q: Ord + ToOwned<Owned = K> + ?Sized,
    {
        let mut clients = self.clients.lock();
        if let Some(semaphore) = clients.semaphores.get(client).and_then(Weak::upgrade) {
            return semaphore;
        }
        if clients.semaphores.len() >= PRUNE_FROM.max(2 * clients.active) {
            clients
                .semaphores
                .retain(|_, semaphore| semaphore.strong_count() > 0);
            clients.active = clients.semaphores.len();
        }
        let semaphore = Arc::new(Semaphore::new(self.permits));
        clients
            .semaphores
            .insert(client.to_owned(), Arc::downgrade(&semaphore));
        semaphore
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_clients_are_forgotten_and_active_ones_are_not() {
        let limits: PerClientSemaphores = PerClientSemaphores::new(1);
        let _held = limits.of("active").try_acquire_owned().unwrap();
        for client in 0..10 * PRUNE_FROM {
            assert!(limits.of(&client.to_string()).try_acquire_owned().is_ok());
        }
        assert!(limits.of("active").try_acquire_owned().is_err());
        assert!(limits.clients.lock().semaphores.len() <= PRUNE_FROM);
    }
}
