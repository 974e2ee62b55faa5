//! Admission of TLS handshakes. A client has no name before its handshake ends, so any host can
//! begin many handshakes and leave them silent.
//!
//! The number of handshakes under way is limited, because each uses a file descriptor. At the
//! limit, the oldest handshake of the address that has most is closed (eviction). Refusing the
//! newest one instead would let silent sockets keep every honest client out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The handshakes under way.
#[derive(Debug)]
pub struct PendingHandshakes {
    limit: usize,
    pending: Mutex<Pending>,
}

/// An IPv4 address, or the first 64 bits of an IPv6 address, because one host can use all addresses
/// with that prefix. `None` for a connection without an address.
type Source = Option<IpAddr>;
/// The handshakes of one source, by rising number. Dropping a sender closes its handshake.
type OfSource = BTreeMap<u64, oneshot::Sender<()>>;

#[derive(Debug, Default)]
struct Pending {
    next: u64,
    count: usize,
    by_source: BTreeMap<Source, OfSource>,
    /// For each source, how many handshakes it has, and the number of its oldest. The last item is
    /// evicted next.
    ranks: BTreeSet<(usize, Reverse<u64>, Source)>,
}

impl PendingHandshakes {
    pub fn new(limit: usize) -> PendingHandshakes {
        PendingHandshakes {
            limit,
            pending: Mutex::default(),
        }
    }

    /// Runs a handshake to its end. Returns an error if the handshake is evicted first.
    pub async fn run<T>(
        &self,
        address: Option<IpAddr>,
        handshake: impl Future<Output = T>,
    ) -> io::Result<T> {
        let source = address.map(|address| match address.to_canonical() {
            IpAddr::V6(address) => {
                Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into()
            }
            address => address,
        });
        let (sender, evicted) = oneshot::channel();
        let number = self.pending.lock().add(source, sender, self.limit);
        let _slot = Slot {
            handshakes: self,
            source,
            number,
        };
        tokio::select! {
            biased;
            done = handshake => Ok(done),
            _ = evicted => Err(io::Error::other("too many handshakes are under way, and this address has most")),
        }
    }
}

impl Pending {
    fn add(&mut self, source: Source, sender: oneshot::Sender<()>, limit: usize) -> u64 {
        if let Some((_, Reverse(oldest), most)) =
            self.ranks.last().copied().filter(|_| self.count >= limit)
        {
            self.change(most, |own| drop(own.remove(&oldest)));
        }
        let number = self.next;
        self.next += 1;
        self.change(source, |own| drop(own.insert(number, sender)));
        number
    }

    /// Changes the handshakes of one source, and keeps `count` and `ranks` up to date.
    fn change(&mut self, source: Source, change: impl FnOnce(&mut OfSource)) {
        let rank = |own: &OfSource| {
            own.keys()
                .next()
                .map(|oldest| (own.len(), Reverse(*oldest), source))
        };
        let mut own = self.by_source.remove(&source).unwrap_or_default();
        if let Some(rank) = rank(&own) {
            self.ranks.remove(&rank);
        }
        self.count -= own.len();
        change(&mut own);
        self.count += own.len();
        if let Some(rank) = rank(&own) {
            self.ranks.insert(rank);
            self.by_source.insert(source, own);
        }
    }
}

/// Counts a handshake until this is dropped.
struct Slot<'a> {
    handshakes: &'a PendingHandshakes,
    source: Source,
    number: u64,
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.handshakes
            .pending
            .lock()
            .change(self.source, |own| drop(own.remove(&self.number)));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Begins a silent handshake for each address, with a limit of three. Returns the indexes of
    /// the evicted ones.
    fn evicted(addresses: &[&str]) -> Vec<usize> {
        let handshakes = PendingHandshakes::new(3);
        let begin = |address: &&str| {
            let mut silent =
                Box::pin(handshakes.run(address.parse().ok(), std::future::pending::<()>()));
            assert!(
                (&mut silent).now_or_never().is_none(),
                "the newest handshake is always admitted"
            );
            silent
        };
        let mut all: Vec<_> = addresses.iter().map(begin).collect();
        let evicted = (0..all.len())
            .filter(|at| (&mut all[*at]).now_or_never().is_some())
            .collect();
        drop(all);
        let pending = handshakes.pending.lock();
        assert_eq!(
            (pending.count, pending.by_source.len(), pending.ranks.len()),
            (0, 0, 0)
        );
        evicted
    }

    #[test]
    fn the_oldest_handshake_of_the_busiest_address_is_evicted() {
        assert_eq!(
            evicted(&["10.0.0.1", "10.0.0.2", "10.0.0.2", "10.0.0.2", "10.0.0.3"]),
            [1, 2]
        );
        assert_eq!(
            evicted(&["10.0.0.1", "10.0.0.3", "10.0.0.2", "10.0.0.4"]),
            [0]
        );
        assert_eq!(
            evicted(&["fd00:1::1", "fd00:2::1", "fd00:2::2", "fd00:2::3"]),
            [1]
        );
        assert_eq!(
            evicted(&[
                "::ffff:10.0.0.1",
                "::ffff:10.0.0.2",
                "::ffff:10.0.0.2",
                "::ffff:10.0.0.3"
            ]),
            [1]
        );
    }
}
