//! Memory pools that only count bytes and never block. When a pool is over its limit, the code that
//! uses it refuses requests or drops data.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::answers::MemoryPayer;
use super::count::AtomicCount;
use super::requests::{ConnectionCharges, LargeRequestMemoryPool};

/// An account updates its pool only when its usage has changed by this many bytes, so that
/// connections do not contend for the pool's counter on each call. This is also the amount that
/// each connection may always hold, however full the pool is.
const STEP_BYTES: usize = 64 << 10;

/// One part of the memory budget, shared by all threads.
pub struct MemoryPool {
    bytes_max: usize,
    held: AtomicUsize,
    /// Requests that were refused because their connection held too much.
    pub refused: AtomicCount,
}

impl MemoryPool {
    pub fn new(bytes_max: usize) -> Arc<MemoryPool> {
        Arc::new(MemoryPool {
            bytes_max,
            held: AtomicUsize::new(0),
            refused: AtomicCount::default(),
        })
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    pub fn held(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    pub fn is_full(&self) -> bool {
        self.held() >= self.bytes_max
    }

    /// The fair share of one connection: a quarter of what is free. What the connection takes is no
    /// longer free, so one connection gets at most a fifth of the pool (a quarter of the other four
    /// fifths), and ten greedy connections together leave a tenth free.
    pub fn share(&self) -> usize {
        self.bytes_max.saturating_sub(self.held()) / 4
    }

    /// Counts `bytes` in place of the `counted` bytes that the caller has counted so far.
    pub(super) fn replace(&self, counted: usize, bytes: usize) {
        // One step, so that no other thread sees both amounts at once. The difference wraps if it
        // is negative.
        self.held
            .fetch_add(bytes.wrapping_sub(counted), Ordering::Relaxed);
    }

    /// Counts these bytes in the pool until the returned [`PoolCharge`] is dropped.
    pub fn count(self: &Arc<Self>, bytes: usize) -> PoolCharge {
        self.held.fetch_add(bytes, Ordering::Relaxed);
        PoolCharge {
            pool: self.clone(),
            bytes: AtomicUsize::new(bytes),
        }
    }
}

/// Bytes that are counted in a pool until this is dropped.
pub struct PoolCharge {
    pool: Arc<MemoryPool>,
    bytes: AtomicUsize,
}

impl PoolCharge {
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.pool.held.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn remove(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.pool.held.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Takes over the bytes of another share of the same pool.
    pub fn absorb(&mut self, mut other: PoolCharge) {
        *self.bytes.get_mut() += std::mem::take(other.bytes.get_mut());
    }
}

impl Drop for PoolCharge {
    fn drop(&mut self) {
        self.pool
            .held
            .fetch_sub(*self.bytes.get_mut(), Ordering::Relaxed);
    }
}

/// The memory that one connection holds.
pub struct ConnectionAccount {
    held: usize,
    /// The part of `held` that is already counted in the pool.
    counted: usize,
    /// Identifies this connection in the accounting of large responses.
    pub payer: MemoryPayer,
    pub charges: ConnectionCharges,
}

impl ConnectionAccount {
    /// An account whose large messages share their memory with no other connection. For tests; an
    /// adapter uses [`MemoryBudget::account`](super::MemoryBudget::account).
    pub fn new(pool: Arc<MemoryPool>) -> ConnectionAccount {
        ConnectionAccount::with(LargeRequestMemoryPool::new(pool).charges(None))
    }

    pub(super) fn with(charges: ConnectionCharges) -> ConnectionAccount {
        ConnectionAccount {
            held: 0,
            counted: 0,
            payer: MemoryPayer::default(),
            charges,
        }
    }

    /// Sets the bytes that the connection holds now.
    pub fn set(&mut self, bytes: usize) {
        self.held = bytes;
        if bytes.abs_diff(self.counted) >= STEP_BYTES || (bytes == 0 && self.counted > 0) {
            self.charges.replace(self.counted, bytes);
            self.counted = bytes;
        }
    }

    /// Whether the connection holds more than its fair share.
    pub fn is_over(&self) -> bool {
        !self.allows(self.held)
    }

    /// Whether this many bytes would be within the connection's fair share.
    pub fn allows(&self, bytes: usize) -> bool {
        bytes <= STEP_BYTES || bytes <= self.charges.share()
    }

    pub fn count_refused(&self) {
        self.charges.count_refused();
    }
}

impl Drop for ConnectionAccount {
    fn drop(&mut self) {
        self.charges.replace(self.counted, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// A connection that takes as much as it may, in steps.
    fn greedy(pool: &Arc<MemoryPool>) -> ConnectionAccount {
        let mut account = ConnectionAccount::new(pool.clone());
        while !account.is_over() {
            account.set(account.held + STEP_BYTES);
        }
        account
    }

    #[test]
    fn greedy_connections_leave_memory_for_a_new_one() {
        let pool = MemoryPool::new(100 * MIB);
        let first = greedy(&pool);
        assert!((19 * MIB..21 * MIB).contains(&first.held), "{}", first.held);
        let others: Vec<_> = (0..9).map(|_| greedy(&pool)).collect();
        assert!(!pool.is_full());
        assert!(greedy(&pool).held > MIB);
        drop((first, others));
        assert_eq!(pool.held(), 0);
    }

    #[test]
    fn small_connections_are_never_over_their_share() {
        let pool = MemoryPool::new(0);
        let mut account = ConnectionAccount::new(pool.clone());
        account.set(STEP_BYTES);
        assert!(!account.is_over());
        account.set(STEP_BYTES + 1);
        assert!(account.is_over());
        account.set(0);
        assert_eq!(pool.held(), 0);
    }
}
