//! The memory of each tenant, which is a user without the role `root`.
//!
//! A fair share for each connection or stream does not limit a user, because the user can open more
//! of them. So all connections and streams of a tenant also count together.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::MemoryPool;

/// Most bytes that one tenant's streams may hold in events, however large the budget is. It is
/// enough for a few streams with full queues.
const EVENTS_BYTES_MAX: usize = 64 << 20;
/// A tenant may use this fraction of the memory for watches, and of the tenants' reserve for
/// connections.
const PARTS: usize = 4;

pub struct TenantMemory {
    /// Counts the tenant's watchers. It has no limit of its own, because their sum is held to one
    /// fair share.
    pub watchers: Arc<MemoryPool>,
    /// Limits the events that the tenant's streams have not sent yet. An event counts once for each
    /// watcher.
    pub events: Arc<MemoryPool>,
    /// Bytes that the tenant's connections hold.
    connections: Mutex<usize>,
    /// The pool from which the connections of all tenants get a share when other clients have
    /// filled the budget.
    reserve: Arc<MemoryPool>,
}

impl TenantMemory {
    fn reserve_max(&self) -> usize {
        self.reserve.bytes_max() / PARTS
    }

    /// The bytes of the reserve that one connection may hold.
    pub(super) fn share(&self) -> usize {
        self.reserve_max()
            .saturating_sub(*self.connections.lock())
            .min(self.reserve.share())
    }

    /// Counts `bytes` of a connection in place of `before`. Only the tenant's own part counts in
    /// the reserve, because a connection may have taken any amount before its user was known.
    pub(super) fn replace(&self, before: usize, bytes: usize) {
        let mut held = self.connections.lock();
        let now = *held + bytes - before;
        self.reserve
            .replace((*held).min(self.reserve_max()), now.min(self.reserve_max()));
        *held = now;
    }
}

/// The tenants that have a connection or a stream.
pub struct TenantRegistry {
    events_bytes_max: usize,
    reserve: Arc<MemoryPool>,
    by_user: Mutex<BTreeMap<Box<str>, Weak<TenantMemory>>>,
}

impl TenantRegistry {
    pub(super) fn new(connections: &MemoryPool, watches: &MemoryPool) -> TenantRegistry {
        TenantRegistry {
            events_bytes_max: EVENTS_BYTES_MAX.min(watches.bytes_max() / PARTS),
            reserve: MemoryPool::new(connections.bytes_max() / 2),
            by_user: Mutex::default(),
        }
    }

    /// The caller must keep the result for as long as it counts memory there.
    pub fn of(&self, user: &str) -> Arc<TenantMemory> {
        let mut by_user = self.by_user.lock();
        if let Some(tenant) = by_user.get(user).and_then(Weak::upgrade) {
            return tenant;
        }
        by_user.retain(|_, tenant| tenant.strong_count() > 0);
        let tenant = Arc::new(TenantMemory {
            watchers: MemoryPool::new(usize::MAX),
            events: MemoryPool::new(self.events_bytes_max),
            connections: Mutex::new(0),
            reserve: self.reserve.clone(),
        });
        by_user.insert(user.into(), Arc::downgrade(&tenant));
        tenant
    }
}
