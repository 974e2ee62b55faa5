//! Memory budget for everything that clients can make this process hold: one [`MemoryBudget`] for
//! all connections, in three fixed parts, so that no kind of use starves another. When a part is
//! full, clients get backpressure. This crate owns the accounts and the queues for memory. It may
//! not know the HTTP/2 server or the replica, which both charge it.
//!
//! - **Connections** (a quarter): requests, open calls, and data that a connection buffers. A
//!   request counts at its inflated and decoded size until its call ends, or until its stream has
//!   handled it. Large messages wait for a reservation in half of this part, see [`requests`].
//!   Small responses and non-gRPC responses count until they are sent. Each connection has a
//!   [`ConnectionAccount`] with a fair share, see [`MemoryPool::share`]. While a connection exceeds
//!   its share, its new requests are refused. Strangers cannot reduce the share of a user to
//!   nothing, see [`ConnectionUserClass`].
//! - **Answers** (half): each response above [`TINY_BYTES`] reserves its memory with a
//!   [`ResponseMemoryClaim`] before it is built, and waits if none is free. A
//!   [`HeldResponseMemory`] then holds the reservation until the client has read the response, or
//!   until the unread response is dropped to free memory for waiting responses. See [`answers`].
//! - **Watches** (a quarter): events that watch streams still hold. An event counts once, however
//!   many streams hold it. Above the limit, the streams that are furthest behind drop their queued
//!   events, and read them again from the store. The state of each watcher also counts. Watchers
//!   may use only half of this part, so that they leave memory for events. The watchers of one
//!   stream are limited to a fair share of that half.
//!
//! The open **streams** of trusted clients may take three quarters of the budget in addition,
//! because some clients open a stream for each watch. A client is trusted if it has the role `root`,
//! or if authentication is disabled.
//!
//! All connections and streams of a user without the role `root` also count together, see
//! [`TenantMemory`].
//!
//! Not counted: buffers of a fixed size, of which each connection has a few, and the read buffers
//! that the HPACK table of `h2` keeps.

pub mod answers;
mod claim;
mod count;
mod pool;
pub mod requests;
mod sending;
mod tenant;

use std::sync::Arc;

use answers::ResponseMemoryBudget;
pub use claim::{NoMemory, ResponseMemoryClaim, TINY_BYTES};
pub use count::AtomicCount;
pub use pool::{ConnectionAccount, MemoryPool, PoolCharge};
pub use requests::{
    ChargedBytes, ConnectionCharges, ConnectionUserClass, FairShareHold, NoRequestMemory,
    RequestCharge,
};
use requests::{LargeRequestMemoryPool, RemoteAddress};
pub use sending::{HeldResponseMemory, READ_TIMEOUT, SendProgress};
pub use tenant::{TenantMemory, TenantRegistry};

/// The memory budget of all clients together. Cheap to clone.
#[derive(Clone)]
pub struct MemoryBudget {
    pub connections: Arc<MemoryPool>,
    requests: LargeRequestMemoryPool,
    /// See [`RequestCharge::keep_trusted`]. With the budget of a machine of 1 GiB, it holds 10,000
    /// streams.
    pub streams: Arc<MemoryPool>,
    pub answers: ResponseMemoryBudget,
    pub watches: Arc<MemoryPool>,
    /// The half of `watches` that watchers may use. A watcher counts in both pools, but is admitted
    /// by this one alone. This pool counts no events, so a client can still create a watcher while
    /// other clients' events fill `watches`.
    pub watchers: Arc<MemoryPool>,
    /// Root's watchers also count here, and get their share from whichever pool gives more. So
    /// tenants that fill `watchers` cannot lock root out. At least a quarter of `watches` stays for
    /// events.
    pub root_watchers: Arc<MemoryPool>,
    /// Limits the encoded copies of large watch responses to an eighth of the budget. It admits
    /// them as `requests` admits messages. Its own pool is not reported, because the copies count
    /// as memory of their connections.
    pub watch_copies: LargeRequestMemoryPool,
    pub tenants: Arc<TenantRegistry>,
}

impl MemoryBudget {
    pub fn new(bytes_max: usize) -> MemoryBudget {
        let quarter = bytes_max / 4;
        let connections = MemoryPool::new(quarter);
        let watches = MemoryPool::new(quarter);
        MemoryBudget {
            tenants: Arc::new(TenantRegistry::new(&connections, &watches)),
            requests: LargeRequestMemoryPool::new(connections.clone()),
            connections,
            streams: MemoryPool::new(3 * quarter),
            answers: ResponseMemoryBudget::new(bytes_max - 2 * quarter),
            watches,
            watchers: MemoryPool::new(quarter / 2),
            root_watchers: MemoryPool::new(quarter / 4),
            watch_copies: LargeRequestMemoryPool::new(MemoryPool::new(quarter)),
        }
    }

    /// The account of a new connection from this address.
    pub fn account(&self, address: RemoteAddress) -> ConnectionAccount {
        ConnectionAccount::with(self.requests.charges(address))
    }
}
