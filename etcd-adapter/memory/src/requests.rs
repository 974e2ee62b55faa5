//! Admission control for the memory of requests. Each call has one [`RequestCharge`], which its
//! transport creates.
//!
//! A large message reserves memory before it is received or inflated, and keeps the reservation
//! until its call ends. If too little is free, the message waits, and flow control holds its client
//! back (backpressure). Client addresses take turns, and the smallest message of an address goes
//! first. While messages wait, a call that keeps its reservation for too long is evicted: its
//! transport ends it. So a client cannot lock others out, however many connections it opens.
//!
//! Small buffers need no reservation, and a call that may wait without a limit must not keep one.
//! Both use a [`FairShareHold`] instead, which counts against the connection's fair share, and is
//! refused above it. The open streams of trusted clients have a pool of their own, see
//! [`RequestCharge::keep_trusted`].

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::Status;

use super::answers::CHECK_EVERY;
use super::{MemoryPool, PoolCharge, TenantMemory};

/// Bytes of a message that are read without a reservation. A longer message asks for one only after
/// this many bytes have arrived, so that announcing a length reserves nothing. Half of an HTTP/2
/// stream's initial window.
pub const SMALL_BYTES: usize = 32 << 10;
/// A message is charged this many times its length, because it is copied when it is decoded or
/// proposed.
pub const COPIES: usize = 2;
/// Deadline for a message to arrive completely, including its wait for memory.
pub const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Checks without progress that a message may take to arrive after it got its reservation, while
/// other messages wait for memory. Two seconds, unless the connection's thread is overloaded.
const ARRIVAL_CHECKS: u32 = 8;
/// Bytes that must arrive between two checks to count as progress. That is 256 KiB per second.
const PROGRESS_BYTES: usize = 64 << 10;
/// Checks for which a call may run with a reservation while other messages wait. Ten seconds are
/// longer than the default request timeout, so this normally ends only calls that are not polled,
/// because their client does not read.
const EXECUTION_CHECKS: u32 = 40;
/// Bytes that a connection may always have in each of the two kinds of [`FairShareHold`], however
/// full the pool is. Enough for the beginning of a large message together with one read from the
/// socket, or for ten open streams.
const HOLD_BYTES_MIN: usize = 160 << 10;
/// Shortest time between two log lines about refusals, because clients repeat refused calls.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// The remote address of a connection. `None` for a unix socket.
pub type RemoteAddress = Option<Arc<str>>;

/// There is no memory for a request now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoRequestMemory;

/// The error for a request that the memory budget refuses. etcd has no such error. With the code
/// `Unavailable` and a text that it does not know, etcd's client repeats a read, and resumes a
/// watch or a renewal.
impl From<NoRequestMemory> for Status {
    fn from(_: NoRequestMemory) -> Status {
        Status::unavailable("etcdserver: not enough memory for the request")
    }
}

/// The kind of user that a connection has shown itself to be.
///
/// Fair shares alone do not protect a connection, because a client without credentials can fill the
/// pool with the idle streams of many connections. So the connections of each rank also count in a
/// pool of their own, which has half the size, and get their share from whichever pool gives more.
/// One tenant can fill only a part of the tenants' pool.
pub enum ConnectionUserClass {
    Tenant(Arc<TenantMemory>),
    Root,
}

/// The memory for large request messages: half of the pool of the connections. A reservation counts
/// in that pool, but is admitted by this half alone, so that large messages pass even if headers
/// and open streams fill the pool.
#[derive(Clone)]
pub struct LargeRequestMemoryPool {
    pool: Arc<MemoryPool>,
    /// The pool of [`ConnectionUserClass::Root`].
    of_root: Arc<MemoryPool>,
    state: Arc<Mutex<State>>,
}

/// A waiting message's place in the queue: its address, its bytes, and its ticket.
type Place = (RemoteAddress, usize, u64);

struct State {
    bytes_max: usize,
    held: PoolCharge,
    /// The reservations, by ticket.
    holders: BTreeMap<u64, Holder>,
    queue: BTreeMap<Place, Arc<Signal>>,
    /// The address whose message was admitted last. The next address in the queue has the turn.
    last: RemoteAddress,
    tickets: u64,
    refusal_logged: Option<Instant>,
}

struct Holder {
    bytes: usize,
    /// At 0, the call is evicted if other messages wait.
    checks_left: u32,
}

/// Tells a call that it was admitted, and its transport that the call was evicted.
struct Signal {
    admitted: Notify,
    /// Bytes of the message that have arrived since the last check.
    received: AtomicUsize,
    evicted: AtomicBool,
    transport: Waker,
}

impl State {
    /// Gives reservations to waiting messages, in turn, as far as they fit. A message fits whatever
    /// its size if no other reservation exists.
    fn admit(&mut self) {
        loop {
            let after_last = (
                Bound::Excluded((self.last.clone(), usize::MAX, u64::MAX)),
                Bound::Unbounded,
            );
            let next = self
                .queue
                .range(after_last)
                .next()
                .or(self.queue.first_key_value());
            let Some((place, signal)) = next.map(|(place, signal)| (place.clone(), signal.clone()))
            else {
                return;
            };
            let held = self.held.bytes();
            let bytes = place.1;
            if held > 0 && held + bytes > self.bytes_max {
                return;
            }
            self.queue.remove(&place);
            self.held.add(bytes);
            signal.admitted.notify_one();
            self.holders.insert(
                place.2,
                Holder {
                    bytes,
                    checks_left: ARRIVAL_CHECKS,
                },
            );
            self.last = place.0;
        }
    }
}

impl LargeRequestMemoryPool {
    pub fn new(pool: Arc<MemoryPool>) -> LargeRequestMemoryPool {
        let state = State {
            bytes_max: pool.bytes_max() / 2,
            held: pool.count(0),
            holders: BTreeMap::new(),
            queue: BTreeMap::new(),
            last: None,
            tickets: 0,
            refusal_logged: None,
        };
        let of_root = MemoryPool::new(pool.bytes_max() / 2);
        LargeRequestMemoryPool {
            pool,
            of_root,
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// The charges of a new connection from this address.
    pub fn charges(&self, address: RemoteAddress) -> ConnectionCharges {
        ConnectionCharges(Arc::new(Connection {
            memory: self.clone(),
            address,
            buffers: AtomicUsize::new(0),
            kept: AtomicUsize::new(0),
            counted: Mutex::new(0),
            rank: OnceLock::new(),
        }))
    }

    /// Counts a request that is refused for lack of memory, and logs the remedy.
    fn count_refused(&self, address: &RemoteAddress) {
        self.pool.refused.add(1);
        let mut state = self.state.lock();
        if state
            .refusal_logged
            .is_some_and(|at| at.elapsed() < LOG_EVERY)
        {
            return;
        }
        state.refusal_logged = Some(Instant::now());
        drop(state);
        tracing::warn!(
            address = address.as_deref().unwrap_or("local"),
            "a client is refused for lack of memory: raise ETCD_MAX_CLIENT_MEMORY_BYTES"
        );
    }

    /// Checks a reservation until it ends, and evicts its call if the reservation is overdue while
    /// other messages wait. This runs on the call's own thread and counts checks instead of time.
    /// So if that thread is too busy to read a message, the client is not blamed.
    async fn supervise(self, place: Place, signal: Arc<Signal>) {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            let mut state = self.state.lock();
            let State { holders, queue, .. } = &mut *state;
            let Some(holder) = holders.get_mut(&place.2) else {
                if queue.contains_key(&place) {
                    continue;
                }
                return;
            };
            if signal.received.swap(0, Ordering::Relaxed) < PROGRESS_BYTES {
                holder.checks_left = holder.checks_left.saturating_sub(1);
            }
            if holder.checks_left == 0 && !queue.is_empty() {
                break;
            }
        }
        self.pool.refused.add(1);
        signal.evicted.store(true, Ordering::Release);
        signal.transport.wake_by_ref();
    }
}

/// Creates the [`RequestCharge`] of each call on one connection. Cheap to clone.
#[derive(Clone)]
pub struct ConnectionCharges(Arc<Connection>);

struct Connection {
    memory: LargeRequestMemoryPool,
    address: RemoteAddress,
    /// Bytes in the holds of [`RequestCharge::buffer`]. Counted apart from `kept`, so that a
    /// connection with many open streams can still send messages.
    buffers: AtomicUsize,
    /// Bytes in the holds of [`RequestCharge::kept`].
    kept: AtomicUsize,
    /// Bytes that the connection's holds and account have counted in the pool. Locked while `rank`
    /// is set.
    counted: Mutex<usize>,
    /// The pool of this rank counts `counted`, too.
    rank: OnceLock<ConnectionUserClass>,
}

impl Connection {
    fn count_refused(&self) {
        self.memory.count_refused(&self.address);
    }

    /// The connection's fair share.
    fn share(&self) -> usize {
        let of_rank = match self.rank.get() {
            Some(ConnectionUserClass::Tenant(tenant)) => tenant.share(),
            Some(ConnectionUserClass::Root) => self.memory.of_root.share(),
            None => 0,
        };
        self.memory.pool.share().max(of_rank)
    }

    /// Counts `bytes` in place of `before`.
    fn replace(&self, before: usize, bytes: usize) {
        let mut counted = self.counted.lock();
        *counted = *counted + bytes - before;
        self.memory.pool.replace(before, bytes);
        self.replace_in_rank(before, bytes);
    }

    fn replace_in_rank(&self, before: usize, bytes: usize) {
        match self.rank.get() {
            Some(ConnectionUserClass::Tenant(tenant)) => tenant.replace(before, bytes),
            Some(ConnectionUserClass::Root) => self.memory.of_root.replace(before, bytes),
            None => {}
        }
    }
}

impl fmt::Debug for ConnectionCharges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionCharges").finish_non_exhaustive()
    }
}

impl ConnectionCharges {
    pub(super) fn share(&self) -> usize {
        self.0.share()
    }

    pub(super) fn replace(&self, before: usize, bytes: usize) {
        self.0.replace(before, bytes);
    }

    /// Counts and logs a request of this connection that is refused for lack of memory.
    pub fn count_refused(&self) {
        self.0.count_refused();
    }

    pub fn has_rank(&self) -> bool {
        self.0.rank.get().is_some()
    }

    /// Gives the connection this rank, unless it has one.
    pub fn set_rank(&self, rank: ConnectionUserClass) {
        let counted = self.0.counted.lock();
        if self.0.rank.set(rank).is_ok() {
            self.0.replace_in_rank(0, *counted);
        }
    }

    /// The charge of a new call. `transport` is woken if the call is evicted, and must then end the
    /// call.
    pub fn begin(&self, transport: Waker) -> RequestCharge {
        let signal = Arc::new(Signal {
            admitted: Notify::new(),
            received: AtomicUsize::new(0),
            evicted: AtomicBool::new(false),
            transport,
        });
        let kept = Mutex::new(FairShareHold {
            connection: self.0.clone(),
            is_kept: true,
            bytes: 0,
        });
        RequestCharge(Arc::new(Call {
            connection: self.0.clone(),
            signal,
            place: Mutex::new(None),
            kept,
            trusted: OnceLock::new(),
        }))
    }

    /// Bytes of the reservations of all connections together, above which messages wait.
    pub fn bytes_max(&self) -> usize {
        self.0.memory.pool.bytes_max() / 2
    }
}

/// The memory that the request of one call takes. Clones share it, and the last one frees it. The
/// transport keeps a clone until the call has ended, and passes another to the handler as an
/// extension of the HTTP request.
#[derive(Clone)]
pub struct RequestCharge(Arc<Call>);

struct Call {
    connection: Arc<Connection>,
    signal: Arc<Signal>,
    /// Set while the call has a reservation, or waits for one.
    place: Mutex<Option<Place>>,
    kept: Mutex<FairShareHold>,
    /// Set if the call counts in the pool for the streams of trusted clients.
    trusted: OnceLock<PoolCharge>,
}

impl RequestCharge {
    /// The charge among the extensions of a request. A request that came from no connection is not
    /// limited.
    pub fn of(extensions: &http::Extensions) -> RequestCharge {
        let unbounded = || {
            LargeRequestMemoryPool::new(MemoryPool::new(usize::MAX))
                .charges(None)
                .begin(Waker::noop().clone())
        };
        extensions.get().cloned().unwrap_or_else(unbounded)
    }

    /// Whether the call has a reservation, or waits for one.
    pub fn is_reserved(&self) -> bool {
        self.0.place.lock().is_some()
    }

    pub fn is_evicted(&self) -> bool {
        self.0.signal.evicted.load(Ordering::Acquire)
    }

    /// Waits until this many bytes are reserved for the call, in place of an earlier reservation. A
    /// caller that gives up must release or drop the charge.
    pub async fn reserve(&self, bytes: usize) {
        self.release();
        let Connection {
            memory, address, ..
        } = &*self.0.connection;
        let ticket = {
            let mut state = memory.state.lock();
            state.tickets += 1;
            let ticket = state.tickets;
            state
                .queue
                .insert((address.clone(), bytes, ticket), self.0.signal.clone());
            state.admit();
            ticket
        };
        let place = (address.clone(), bytes, ticket);
        *self.0.place.lock() = Some(place.clone());
        // A task of its own, because a connection polls no calls while its client does not read.
        // Only tests of the HTTP/2 session have no runtime.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(memory.clone().supervise(place, self.0.signal.clone()));
        }
        while !memory.state.lock().holders.contains_key(&ticket) {
            self.0.signal.admitted.notified().await;
        }
    }

    /// Records that this many more bytes of the message have arrived.
    pub fn received(&self, bytes: usize) {
        self.0.signal.received.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Grows the reservation to at least `bytes`. This never waits, because calls that wait while
    /// they hold memory could deadlock. Instead, one call at a time may exceed the limit, and the
    /// others are refused.
    pub fn grow(&self, bytes: usize) -> Result<(), NoRequestMemory> {
        let memory = &self.0.connection.memory;
        let ticket = self.ticket().ok_or(NoRequestMemory)?;
        let mut state = memory.state.lock();
        let State {
            bytes_max,
            held,
            holders,
            ..
        } = &mut *state;
        let holder = holders.get_mut(&ticket).ok_or(NoRequestMemory)?;
        if bytes <= holder.bytes {
            return Ok(());
        }
        if held.bytes() > holder.bytes.max(*bytes_max) {
            drop(state);
            self.0.connection.count_refused();
            return Err(NoRequestMemory);
        }
        held.add(bytes - holder.bytes);
        holder.bytes = bytes;
        Ok(())
    }

    /// Records that the message has arrived, and that the call begins to run.
    pub fn arrived(&self) {
        if let Some(ticket) = self.ticket()
            && let Some(holder) = self
                .0
                .connection
                .memory
                .state
                .lock()
                .holders
                .get_mut(&ticket)
        {
            holder.checks_left = EXECUTION_CHECKS;
        }
    }

    /// Ends the reservation, because the message was freed.
    pub fn release(&self) {
        self.0.release();
    }

    /// Charges this many bytes until the call ends, in place of its reservation. For a call that
    /// may wait for long.
    pub fn keep(&self, bytes: usize) -> Result<(), NoRequestMemory> {
        self.release();
        self.0.kept.lock().set(bytes)
    }

    /// Like [`RequestCharge::keep`], for a new stream of a trusted client. It counts in `streams`,
    /// where it takes nothing from its connection's other calls. One client may fill that pool,
    /// because all connections then still have their fair shares.
    pub fn keep_trusted(
        &self,
        bytes: usize,
        streams: &Arc<MemoryPool>,
    ) -> Result<(), NoRequestMemory> {
        if streams.is_full() {
            return self.keep(bytes);
        }
        self.0.trusted.get_or_init(|| streams.count(bytes));
        Ok(())
    }

    /// The memory that [`RequestCharge::keep_trusted`] has counted apart from the connection.
    pub fn trusted(&self) -> Option<&PoolCharge> {
        self.0.trusted.get()
    }

    /// An empty hold, for more memory that the call keeps while it waits.
    pub fn kept(&self) -> FairShareHold {
        FairShareHold {
            connection: self.0.connection.clone(),
            is_kept: true,
            bytes: 0,
        }
    }

    /// An empty hold, for a buffer that is needed only briefly.
    pub fn buffer(&self) -> FairShareHold {
        FairShareHold {
            connection: self.0.connection.clone(),
            is_kept: false,
            bytes: 0,
        }
    }

    fn ticket(&self) -> Option<u64> {
        self.0.place.lock().as_ref().map(|place| place.2)
    }
}

impl Call {
    fn release(&self) {
        let Some(place) = self.place.lock().take() else {
            return;
        };
        let mut state = self.connection.memory.state.lock();
        state.queue.remove(&place);
        if let Some(holder) = state.holders.remove(&place.2) {
            state.held.remove(holder.bytes);
        }
        state.admit();
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.release();
    }
}

/// Bytes that count against a connection's fair share until this is dropped.
pub struct FairShareHold {
    connection: Arc<Connection>,
    is_kept: bool,
    bytes: usize,
}

impl FairShareHold {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the bytes that are held. Only an increase can be refused.
    pub fn set(&mut self, bytes: usize) -> Result<(), NoRequestMemory> {
        // Count whole KiB, so that the many tiny requests do not contend for the pool's counter.
        let bytes = bytes & !1023;
        if bytes == self.bytes {
            return Ok(());
        }
        let connection = &*self.connection;
        let all = if self.is_kept {
            &connection.kept
        } else {
            &connection.buffers
        };
        let allowed = HOLD_BYTES_MIN.max(connection.share());
        if bytes > self.bytes && all.load(Ordering::Relaxed) + (bytes - self.bytes) > allowed {
            connection.count_refused();
            return Err(NoRequestMemory);
        }
        all.fetch_add(bytes, Ordering::Relaxed);
        all.fetch_sub(self.bytes, Ordering::Relaxed);
        connection.replace(self.bytes, bytes);
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for FairShareHold {
    fn drop(&mut self) {
        let _ = self.set(0);
    }
}

/// Bytes together with what charges them. With `Bytes::from_owner`, the charge ends when the last
/// slice is dropped.
pub struct ChargedBytes<C>(pub bytes::Bytes, pub C);

impl<C> AsRef<[u8]> for ChargedBytes<C> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::timeout;

    use super::*;

    const MIB: usize = 1 << 20;

    fn call(memory: &LargeRequestMemoryPool, address: &str) -> RequestCharge {
        memory
            .charges(Some(address.into()))
            .begin(Waker::noop().clone())
    }

    #[tokio::test(start_paused = true)]
    async fn addresses_take_turns_and_small_messages_go_first() {
        let memory = LargeRequestMemoryPool::new(MemoryPool::new(8 * MIB));
        let first = call(&memory, "a");
        first.reserve(4 * MIB).await;
        let order = Mutex::new(Vec::new());
        let waiters = [("a", 4), ("a", 4), ("a", 3), ("b", 4), ("b", 4)].map(|(address, size)| {
            let charge = call(&memory, address);
            let order = &order;
            async move {
                charge.reserve(size * MIB).await;
                order.lock().push((address, size));
            }
        });
        tokio::join!(biased; futures::future::join_all(waiters), async { first.release() });
        assert_eq!(
            *order.lock(),
            [("b", 4), ("a", 3), ("b", 4), ("a", 4), ("a", 4)]
        );
        assert_eq!(memory.pool.held(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn overdue_calls_are_evicted_only_while_others_wait() {
        let memory = LargeRequestMemoryPool::new(MemoryPool::new(8 * MIB));
        let [stalled, running, waiting] = ["a", "b", "c"].map(|address| call(&memory, address));
        stalled.reserve(2 * MIB).await;
        tokio::time::sleep(10 * ARRIVAL_CHECKS * CHECK_EVERY).await;
        running.reserve(2 * MIB).await;
        running.arrived();
        assert!(!stalled.is_evicted());
        let mut waits = std::pin::pin!(waiting.reserve(MIB));
        assert!(
            timeout(2 * ARRIVAL_CHECKS * CHECK_EVERY, &mut waits)
                .await
                .is_err()
        );
        assert!(stalled.is_evicted() && !running.is_evicted());
        assert!(
            timeout(EXECUTION_CHECKS * CHECK_EVERY, &mut waits)
                .await
                .is_err()
                && running.is_evicted()
        );
        drop(stalled);
        waits.await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_is_not_evicted_while_it_progresses_or_its_thread_stalls() {
        let memory = LargeRequestMemoryPool::new(MemoryPool::new(8 * MIB));
        let [slow, waiting] = ["a", "b"].map(|address| call(&memory, address));
        slow.reserve(4 * MIB).await;
        assert!(waiting.reserve(MIB).now_or_never().is_none());
        tokio::task::yield_now().await;
        tokio::time::advance(10 * ARRIVAL_CHECKS * CHECK_EVERY).await;
        for _ in 0..4 * ARRIVAL_CHECKS {
            slow.received(PROGRESS_BYTES);
            tokio::time::sleep(CHECK_EVERY).await;
        }
        assert!(!slow.is_evicted());
        for _ in 0..2 * ARRIVAL_CHECKS {
            slow.received(1000);
            tokio::time::sleep(CHECK_EVERY).await;
        }
        assert!(slow.is_evicted());
    }

    #[test]
    fn one_call_at_a_time_may_grow_beyond_the_limit() {
        let memory = LargeRequestMemoryPool::new(MemoryPool::new(8 * MIB));
        let [one, other] = ["a", "b"].map(|address| call(&memory, address));
        assert!(
            [&one, &other]
                .iter()
                .all(|call| call.reserve(MIB).now_or_never().is_some())
        );
        assert_eq!(
            (one.grow(9 * MIB), other.grow(2 * MIB), other.grow(MIB)),
            (Ok(()), Err(NoRequestMemory), Ok(()))
        );
        drop(one);
        assert_eq!((other.grow(2 * MIB), memory.pool.held()), (Ok(()), 2 * MIB));
    }

    #[test]
    fn waiting_calls_take_no_memory_from_large_messages() {
        let memory = LargeRequestMemoryPool::new(MemoryPool::new(8 * MIB));
        let mut waiting = Vec::new();
        while !memory.pool.is_full() {
            let charges = memory.charges(None);
            let calls = std::iter::repeat_with(|| charges.begin(Waker::noop().clone()));
            let before = memory.pool.held();
            waiting.extend(calls.take_while(|call| call.keep(16 << 10).is_ok()));
            assert!(
                memory.pool.held() - before <= 2 * MIB,
                "one connection takes more than its share"
            );
        }
        assert!(call(&memory, "a").reserve(4 * MIB).now_or_never().is_some());
        drop(waiting);
        assert_eq!(memory.pool.held(), 0);
    }
}
