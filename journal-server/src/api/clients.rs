//! Limits for clients (admission control): their connections, the memory of requests and answers
//! that are under way, and their turns on the node's threads (fair scheduling).
//!
//! A client is identified by the first name of its certificate or, without TLS, its address. Each
//! client has a share of each of the node's memory budgets ([`BudgetKind`]), so that a client's
//! load slows down only that client (backpressure), and the node's memory has a bound. Calls from
//! other nodes of the cluster are not charged, because replication must not wait for clients.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::api::backlog::CallBacklog;
use crate::api::caller::CallerIdentity;
use crate::journal::IntakePolicy;

/// Connection limit for all clients together. Each connection uses a file descriptor, and some
/// descriptors must be left for the segments.
const NODE_CONNECTIONS: usize = 4096;
/// Connection limit for one client.
const CLIENT_CONNECTIONS: usize = 1024;
/// Extra connections beyond [`NODE_CONNECTIONS`]. They are reserved for other nodes, because
/// clients must not be able to block the heartbeats of those nodes.
const PEER_CONNECTIONS: usize = 256;
/// Approximate limit on the bytes that one client has sent, over all its connections, and that this
/// node has not read yet. HTTP/2's flow control enforces the limit.
const CLIENT_WINDOW_BYTES: u32 = 64 << 20;
/// Bounds of the flow control window of one connection, in bytes.
const WINDOW_BYTES_MIN: u32 = 1 << 20;
const WINDOW_BYTES_MAX: u32 = 16 << 20;
/// How long a request may wait for its client's budget. The limit breaks a deadlock: several
/// requests of one client may each hold a part of the budget, and each wait for more.
pub const BUDGET_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which the tasks of all clients together may run before they yield to Raft and the
/// sockets. It is far below the heartbeat interval, and long enough that yielding has no measurable
/// cost.
const TIME_SLICE: Duration = Duration::from_millis(10);

/// The lock that a client's task must acquire to run. Its value is the time for which client tasks
/// have run since the last yield.
type NodeTurn = Arc<tokio::sync::Mutex<Duration>>;

/// Where a client's task runs. Each place has turns of its own, so that neither waits for the
/// other.
#[derive(Debug, Clone)]
pub enum TaskPlace {
    MainThread,
    /// The runtime of the serving threads. One turn serves all of them. So clients take at most
    /// one thread at a time, and leave the others to the connections between nodes.
    ServingThreads(Handle),
}

/// One value for each [`TaskPlace`].
type ByPlace<T> = [T; 2];

impl TaskPlace {
    /// The index into a [`ByPlace`].
    fn index(&self) -> usize {
        match self {
            TaskPlace::MainThread => 0,
            TaskPlace::ServingThreads(_) => 1,
        }
    }

    /// Yields until the tasks that are ready in this place have run.
    ///
    /// One yield is not enough. tokio keeps the tasks that other threads have woken in a second
    /// queue, and rarely takes from it while the first queue has tasks. A heartbeat would wait there
    /// behind a flood of calls. Each yield runs some of these tasks, so their number bounds the wait
    /// even if new ones keep coming.
    async fn yield_to_ready_tasks(&self) {
        let runtime = match self {
            TaskPlace::MainThread => Handle::current().metrics(),
            TaskPlace::ServingThreads(runtime) => runtime.metrics(),
        };
        for _ in 0..=runtime.global_queue_depth() {
            tokio::task::yield_now().await;
            if runtime.global_queue_depth() == 0 {
                break;
            }
        }
    }
}

/// The memory budgets of a node. They are separate, because a reader decides how long its answers
/// stay in memory. So no reader delays a request, and no reader of another program's journal delays
/// an adapter. The journal's policy chooses the budget, and not the caller's name, because an
/// adapter may share its address or its certificate with other programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BudgetKind {
    /// Requests that are being received, or wait to be handled.
    Requests,
    /// Unsent answers, except those of the next budget.
    Reads,
    /// Unsent runs of the journals with the policy `Checkpointed`, and of their checkpoints.
    CheckpointedReads,
}

/// The free bytes of each budget, in the order of `BudgetKind::ALL`.
type FreeBytes = [Arc<Semaphore>; BudgetKind::ALL.len()];

impl BudgetKind {
    pub const ALL: [BudgetKind; 3] = [
        BudgetKind::Requests,
        BudgetKind::Reads,
        BudgetKind::CheckpointedReads,
    ];

    /// The budget for the runs of a journal.
    pub fn of_runs(intake: IntakePolicy) -> BudgetKind {
        if intake.is_checkpointed() {
            BudgetKind::CheckpointedReads
        } else {
            BudgetKind::Reads
        }
    }

    /// The size of the budget for all clients together, in bytes.
    fn node_bytes(self) -> usize {
        match self {
            BudgetKind::Requests => 1 << 30,
            BudgetKind::Reads | BudgetKind::CheckpointedReads => 512 << 20,
        }
    }

    /// The largest share of one client, in bytes. It holds the largest entry as a line of JSON.
    pub fn client_bytes(self) -> usize {
        self.node_bytes() / 4
    }

    /// Caps a charge at a client's whole share, because a larger charge could never be granted.
    fn permits(self, bytes: usize) -> u32 {
        bytes.min(self.client_bytes()) as u32
    }
}

/// All clients of a node.
#[derive(Debug)]
pub struct ClientRegistry {
    bytes: FreeBytes,
    connections: Arc<AtomicUsize>,
    turn: ByPlace<NodeTurn>,
    known: Mutex<HashMap<String, Weak<ClientAccount>>>,
}

/// One client, for as long as it has a connection.
#[derive(Debug)]
pub struct ClientAccount {
    name: String,
    bytes: FreeBytes,
    node_bytes: FreeBytes,
    connections: AtomicUsize,
    /// A task of this client takes this lock before it waits for `node_turn`. So each client has at
    /// most one task waiting there, and clients take turns.
    turn: ByPlace<tokio::sync::Mutex<()>>,
    node_turn: ByPlace<NodeTurn>,
    pub(super) backlog: Arc<CallBacklog>,
    /// The backlog of the connections that carry a node's calls. It is separate, because a member's
    /// node has the same name as its adapter.
    pub(super) peer_backlog: Arc<CallBacklog>,
}

/// Bytes taken from the memory budgets of a client and of the node. Dropping the charge returns
/// them.
#[derive(Debug)]
pub struct MemoryCharge {
    client: OwnedSemaphorePermit,
    node: OwnedSemaphorePermit,
}

/// Counts a connection against the limits until this is dropped.
#[derive(Debug)]
pub struct ConnectionSlot {
    pub client: Arc<ClientAccount>,
    /// The flow control window: how many bytes the other end may send on this connection ahead of
    /// this node's reads.
    pub window_bytes: u32,
    all: Arc<AtomicUsize>,
}

impl Default for ClientRegistry {
    fn default() -> Self {
        let bytes = BudgetKind::ALL.map(|budget| Arc::new(Semaphore::new(budget.node_bytes())));
        ClientRegistry {
            bytes,
            connections: Arc::default(),
            turn: Default::default(),
            known: Mutex::default(),
        }
    }
}

impl ClientRegistry {
    /// The client that this caller belongs to. Counts no connection.
    pub fn client(&self, caller: &CallerIdentity, address: IpAddr) -> Arc<ClientAccount> {
        let name = match caller {
            CallerIdentity::Anonymous => address.to_string(),
            CallerIdentity::Certified { names } => names.first().cloned().unwrap_or_default(),
        };
        let mut known = self.known.lock();
        known.retain(|_, client| client.strong_count() > 0);
        let client = known.get(&name).and_then(Weak::upgrade).unwrap_or_else(|| {
            Arc::new(ClientAccount {
                name: name.clone(),
                bytes: BudgetKind::ALL
                    .map(|budget| Arc::new(Semaphore::new(budget.client_bytes()))),
                node_bytes: self.bytes.clone(),
                connections: AtomicUsize::new(0),
                turn: Default::default(),
                node_turn: self.turn.clone(),
                backlog: Arc::default(),
                peer_backlog: Arc::default(),
            })
        });
        known.insert(name, Arc::downgrade(&client));
        client
    }

    /// Counts one more connection of this client, or returns why it is refused. Connections of
    /// other nodes are counted here, too.
    pub fn admit(
        &self,
        caller: &CallerIdentity,
        address: IpAddr,
        is_peer: bool,
    ) -> Result<ConnectionSlot, String> {
        let client = self.client(caller, address);
        let connections = client.connections.fetch_add(1, Ordering::AcqRel) + 1;
        let all = self.connections.fetch_add(1, Ordering::AcqRel) + 1;
        // The more connections a client has, the smaller is the flow control window of each.
        let window_bytes = CLIENT_WINDOW_BYTES / connections as u32;
        let window_bytes = window_bytes.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        // From here on a refusal drops `admitted`, which decrements the connection counts again.
        let admitted = ConnectionSlot {
            client,
            window_bytes,
            all: self.connections.clone(),
        };
        if connections > CLIENT_CONNECTIONS {
            return Err(format!(
                "`{}` has {CLIENT_CONNECTIONS} connections already",
                admitted.client.name
            ));
        }
        if all > NODE_CONNECTIONS + if is_peer { PEER_CONNECTIONS } else { 0 } {
            return Err(format!(
                "clients have {NODE_CONNECTIONS} connections already"
            ));
        }
        Ok(admitted)
    }
}

impl ClientAccount {
    /// The name in the client's certificate, or its IP address.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The free bytes of this client's share of a budget, and those of the whole node.
    fn free(&self, budget: BudgetKind) -> (Arc<Semaphore>, Arc<Semaphore>) {
        let index = budget as usize;
        (self.bytes[index].clone(), self.node_bytes[index].clone())
    }

    /// Takes this many bytes, if they are free.
    pub fn try_charge(&self, budget: BudgetKind, bytes: usize) -> Option<MemoryCharge> {
        let permits = budget.permits(bytes);
        let (client, node) = self.free(budget);
        let client = client.try_acquire_many_owned(permits).ok()?;
        let node = node.try_acquire_many_owned(permits).ok()?;
        Some(MemoryCharge { client, node })
    }

    /// Takes this many bytes as soon as they are free. The client's own share is acquired before
    /// the node's budget, so that a client which used up its share takes nothing from the others
    /// while it waits.
    pub async fn charge(self: Arc<Self>, budget: BudgetKind, bytes: usize) -> MemoryCharge {
        let permits = budget.permits(bytes);
        let open = "the budget is never closed";
        let (client, node) = self.free(budget);
        let client = client.acquire_many_owned(permits).await.expect(open);
        let node = node.acquire_many_owned(permits).await.expect(open);
        MemoryCharge { client, node }
    }

    /// Whether no byte is free in this client's share of a budget, or in the node's. That holds
    /// whenever a call waits there, because a semaphore gives all free bytes to its first waiter.
    pub fn is_used_up(&self, budget: BudgetKind) -> bool {
        let (client, node) = self.free(budget);
        client.available_permits() == 0 || node.available_permits() == 0
    }

    /// Runs a task of this client with fair scheduling: however many tasks the client has, they
    /// delay neither Raft nor other clients. Once `is_exempt` returns true, the task runs like any
    /// other.
    ///
    /// A runtime takes its tasks in order, so a heartbeat would wait for thousands of calls that
    /// became ready before it. To prevent that, each poll of a client's task needs two locks, the
    /// client's and the node's. Normally both locks are free. At the end of a time slice, though, a
    /// task yields while it holds them. All other ready client tasks then block on the locks, which
    /// takes them out of the runtime's queue, and they return to that queue one at a time. The
    /// node's lock has at most one waiter of each client, so clients take turns (round robin).
    pub async fn run<T>(
        self: Arc<Self>,
        place: TaskPlace,
        task: impl Future<Output = T>,
        is_exempt: impl Fn() -> bool,
    ) -> T {
        let mut task = std::pin::pin!(task);
        while !is_exempt() {
            {
                let _own = self.turn[place.index()].lock().await;
                let mut used = self.node_turn[place.index()].lock().await;
                if *used >= TIME_SLICE {
                    *used = Duration::ZERO;
                    place.yield_to_ready_tasks().await;
                }
                let began = Instant::now();
                let polled = futures::poll!(&mut task);
                *used += began.elapsed();
                if let Poll::Ready(output) = polled {
                    return output;
                }
            }
            futures::pending!();
        }
        task.await
    }
}

impl MemoryCharge {
    /// Adds another charge of the same client and budget.
    pub fn merge(&mut self, other: MemoryCharge) {
        self.client.merge(other.client);
        self.node.merge(other.node);
    }

    /// Returns all but this many bytes to the budgets.
    pub fn shrink_to(&mut self, bytes: usize) {
        let surplus = self.client.num_permits().saturating_sub(bytes);
        drop((self.client.split(surplus), self.node.split(surplus)));
    }
}

/// The part of a client's budget that the messages of one call hold. A request message holds its
/// charge from the arrival of its first byte until the handler takes the message, or the call ends.
///
/// A handler that charges its answers puts a second `CallCharges` into the extensions of its
/// response. That one holds the charge of each answer until the answer is encoded. `ChargedAnswer`
/// then moves the charge to the encoded bytes. If the budget is not [`BudgetKind::Reads`], the
/// handler puts its `BudgetKind` there, too.
#[derive(Debug, Clone, Default)]
pub struct CallCharges(Arc<Mutex<Option<MemoryCharge>>>);

impl CallCharges {
    /// Takes the charge out. Keep the charge for as long as you keep the charged messages.
    pub fn take(&self) -> Option<MemoryCharge> {
        self.0.lock().take()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_none()
    }

    pub(super) fn add(&self, charge: MemoryCharge) {
        match &mut *self.0.lock() {
            Some(all) => all.merge(charge),
            none => *none = Some(charge),
        }
    }
}

/// Bytes of an answer, with their charge on the client's budget.
struct ChargedBytes {
    bytes: Bytes,
    _charge: MemoryCharge,
}

/// The same bytes, which hold the charge until they are dropped.
pub(super) fn with_charge(bytes: Bytes, charge: MemoryCharge) -> Bytes {
    Bytes::from_owner(ChargedBytes {
        bytes,
        _charge: charge,
    })
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.client.connections.fetch_sub(1, Ordering::AcqRel);
        self.all.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The only client of a node.
#[cfg(test)]
pub fn one_client() -> Arc<ClientAccount> {
    let address = std::net::Ipv4Addr::LOCALHOST.into();
    ClientRegistry::default()
        .admit(&CallerIdentity::Anonymous, address, false)
        .unwrap()
        .client
        .clone()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::serving::ServingThreads;

    fn named(name: &str) -> CallerIdentity {
        CallerIdentity::Certified {
            names: vec![name.to_owned()],
        }
    }

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[tokio::test]
    async fn one_client_cannot_use_up_the_budget_of_the_others() {
        let clients = ClientRegistry::default();
        let [greedy, other] =
            ["greedy", "other"].map(|name| clients.admit(&named(name), ADDRESS, false).unwrap());
        let held = greedy
            .client
            .try_charge(BudgetKind::Requests, usize::MAX)
            .unwrap();
        assert!(greedy.client.try_charge(BudgetKind::Requests, 1).is_none());
        let waits = greedy
            .client
            .clone()
            .charge(BudgetKind::Requests, usize::MAX);
        tokio::pin!(waits);
        assert!(futures::poll!(&mut waits).is_pending());
        let _other = other
            .client
            .try_charge(BudgetKind::Requests, usize::MAX)
            .expect("a waiting client must not hold the node's budget");
        drop(held);
        assert!(futures::poll!(&mut waits).is_ready());
    }

    #[test]
    fn the_readers_of_many_programs_leave_writers_and_adapters_alone() {
        let clients = ClientRegistry::default();
        let programs = ["a", "b", "c", "d"].map(|name| clients.client(&named(name), ADDRESS));
        let _unsent = programs
            .each_ref()
            .map(|program| program.try_charge(BudgetKind::Reads, usize::MAX).unwrap());
        let adapter = clients.client(&named("adapter"), ADDRESS);
        for client in [&adapter, &programs[0]] {
            assert!(client.is_used_up(BudgetKind::Reads));
            for budget in [BudgetKind::Requests, BudgetKind::CheckpointedReads] {
                assert!(
                    client.try_charge(budget, usize::MAX).is_some(),
                    "{budget:?}"
                );
            }
        }
    }

    /// Spawns a flood of one client, then a task of another client, a peer's and a heartbeat. Returns
    /// a future that checks that none of these three has waited for the flood.
    fn spawn_flood(runtime: &Handle, place: TaskPlace) -> impl Future<Output = ()> + use<> {
        const CALLS: usize = 2000;
        let clients = ClientRegistry::default();
        let [greedy, other] = ["greedy", "other"].map(|name| clients.client(&named(name), ADDRESS));
        let served = Arc::new(AtomicUsize::new(0));
        let call = |served: Arc<AtomicUsize>| async move {
            let began = Instant::now();
            while began.elapsed() < TIME_SLICE / 50 {}
            served.fetch_add(1, Ordering::Relaxed)
        };
        let spawn = |client: &Arc<ClientAccount>, is_exempt: bool| {
            let call = call(served.clone());
            runtime.spawn(client.clone().run(place.clone(), call, move || is_exempt))
        };
        let flood: Vec<_> = (0..CALLS).map(|_| spawn(&greedy, false)).collect();
        let of_other = spawn(&other, false);
        let of_peer = spawn(&greedy, true);
        let heartbeat = runtime.spawn(call(served.clone()));
        async move {
            for task in [of_other, of_peer, heartbeat] {
                let before = task.await.unwrap();
                assert!(before < CALLS / 10, "the task waited for {before} calls");
            }
            futures::future::try_join_all(flood)
                .await
                .expect("the flood is served, too");
        }
    }

    #[tokio::test]
    async fn a_flood_of_calls_delays_neither_raft_nor_other_clients() {
        spawn_flood(&Handle::current(), TaskPlace::MainThread).await;
    }

    /// A serving thread spawns the calls that its connection has received.
    #[tokio::test]
    async fn a_flood_from_another_thread_does_not_delay_raft() {
        let main = Handle::current();
        let spawner = std::thread::spawn(move || spawn_flood(&main, TaskPlace::MainThread));
        spawner.join().unwrap().await;
    }

    #[tokio::test]
    async fn a_flood_on_the_only_serving_thread_does_not_delay_peers() {
        let threads = ServingThreads::start(1).unwrap();
        let runtime = threads.runtime();
        // The thread is held until all tasks are in its queue.
        let (release, released) = std::sync::mpsc::channel::<()>();
        runtime.spawn(async move { released.recv() });
        let checked = spawn_flood(runtime, TaskPlace::ServingThreads(runtime.clone()));
        drop(release);
        checked.await;
    }

    #[test]
    fn connections_per_client_are_bounded() {
        let clients = ClientRegistry::default();
        let open: Vec<_> = (0..CLIENT_CONNECTIONS)
            .map(|_| clients.admit(&named("a"), ADDRESS, false).unwrap())
            .collect();
        assert!(clients.admit(&named("a"), ADDRESS, false).is_err());
        let ahead: u64 = open
            .iter()
            .map(|admitted| u64::from(admitted.window_bytes))
            .sum();
        assert!(
            ahead < 2 * CLIENT_CONNECTIONS as u64 * u64::from(WINDOW_BYTES_MIN),
            "{ahead}"
        );
        clients
            .admit(&named("b"), ADDRESS, false)
            .expect("another client has its own limit");
        drop(open);
        clients.admit(&named("a"), ADDRESS, false).unwrap();
    }

    #[test]
    fn clients_cannot_take_the_connections_of_other_nodes() {
        let clients = ClientRegistry::default();
        let admit =
            |name: usize, is_peer| clients.admit(&named(&name.to_string()), ADDRESS, is_peer);
        let _open: Vec<_> = (0..NODE_CONNECTIONS)
            .map(|it| admit(it / CLIENT_CONNECTIONS, false).unwrap())
            .collect();
        assert!(admit(NODE_CONNECTIONS, false).is_err());
        admit(NODE_CONNECTIONS, true).expect("another node must still be able to connect");
    }
}
