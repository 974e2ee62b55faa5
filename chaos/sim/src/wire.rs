//! The simulated network: hosts, links between them, and faults of links.
//!
//! Connections behave like TCP where it matters. Bytes arrive in order, but may arrive late or
//! never. A cut link holds bytes back and delivers them when the link is restored, unless one side
//! has closed the connection meanwhile. If a process is killed, its machine resets its connections;
//! a machine without power sends nothing at all. Every message gets its own random latency, so
//! messages on different connections can be reordered.
//!
//! The kernel tells a dead path from a slow process. If a cut or a lack of power leaves bytes
//! unacknowledged for [`USER_TIMEOUT`], the side that opened the connection gives it up. A frozen
//! process loses no connection that way, because its kernel still acknowledges.
//!
//! Work can take time ([`Wire::slow_processor`]). Each chunk that a host sends or reads, and each
//! new connection, then waits for that host's one processor. So retries cause congestion.
//!
//! [`Wire`] owns all of this state; [`super::pipe`] has the two ends of a connection.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use journal_client::Connector;
use journal_server::process::env::{AcceptedConnection, BoxedIo, Listener, Net};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustls_pki_types::CertificateDer;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::pipe::End;
use super::trace::Trace;

/// A machine. Its address is derived from its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(pub u8);

impl Host {
    pub fn address(self) -> String {
        format!("10.0.0.{}:7400", self.0)
    }

    /// Hosts are spread over three zones in turn.
    fn zone(self) -> usize {
        usize::from(self.0 % 3)
    }

    fn of(address: &str) -> Option<Host> {
        let address: SocketAddr = address.parse().ok()?;
        match address.ip() {
            std::net::IpAddr::V4(ip) => Some(Host(ip.octets()[3])),
            std::net::IpAddr::V6(_) => None,
        }
    }
}

impl std::fmt::Display for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "h{}", self.0)
    }
}

/// How a process on a host ended, as seen by its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndOf {
    /// The machine is up and resets the connections of the process.
    Process,
    /// The machine does not answer any more.
    Power,
}

/// How a firewall treats the calls that it blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Block {
    /// It answers each packet with a reset.
    Refused,
    /// It drops each packet.
    Silent,
}

/// The latency of messages.
#[derive(Debug, Clone, Copy)]
pub struct Latency {
    pub least: Duration,
    /// Added to `least`, uniformly distributed.
    pub spread: Duration,
    /// On average, one in this many messages has a latency spike. 0 means that no message has one.
    pub spike_in: u32,
    /// The most that a spike adds to the latency.
    pub spike: Duration,
    /// Added between two zones, in each direction. The index is the third zone.
    pub zones: [Duration; 3],
}

#[derive(Clone)]
pub struct Wire {
    state: Arc<Mutex<Switch>>,
    changed: Arc<Notify>,
    trace: Trace,
}

pub(super) struct Switch {
    rng: StdRng,
    latency: Latency,
    /// The links that are cut, as `(from, to)`. Each direction is cut separately.
    cut: BTreeSet<(Host, Host)>,
    /// The calls that a firewall blocks, as `(caller, callee)`.
    blocked: BTreeMap<(Host, Host), Block>,
    /// Machines whose process is paused.
    frozen: BTreeSet<Host>,
    /// Additional latency of all links of a host.
    slow: BTreeMap<Host, Duration>,
    /// The hosts on which work takes time.
    processors: BTreeMap<Host, Processor>,
    /// Addresses that a new machine has taken over: that machine, and the hosts that still reach
    /// the old one.
    moved: BTreeMap<Host, (Host, Vec<Host>)>,
    /// The certificates that hosts show when they call. There is no TLS that checks them.
    certificates: BTreeMap<Host, CertificateDer<'static>>,
    /// For each machine: the number of its newest process, whether that process runs, and whether
    /// the machine has power.
    hosts: BTreeMap<Host, HostState>,
    listeners: BTreeMap<Host, mpsc::Sender<AcceptedConnection>>,
    pub pipes: BTreeMap<u64, Pipe>,
    next_pipe: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct HostState {
    number: u32,
    up: bool,
    power: bool,
}

/// Does the work of a host, in the order in which the work arrives.
struct Processor {
    /// The time that sending or reading one chunk takes.
    per_chunk: Duration,
    busy_until: Instant,
}

impl Processor {
    /// Queues work, and returns when it is done.
    fn occupy(&mut self, time: Duration) -> Instant {
        self.busy_until = self.busy_until.max(Instant::now()) + time;
        self.busy_until
    }
}

/// The bytes of one write.
pub(super) struct Chunk {
    /// The reader gets the bytes no earlier than this.
    pub due: Instant,
    /// Whether `due` includes the wait for the reader's processor.
    is_queued: bool,
    pub bytes: Bytes,
}

/// One direction of a connection.
pub(super) struct Pipe {
    pub from: (Host, u32),
    pub to: (Host, u32),
    /// The host that has opened the connection, and the host that has accepted it.
    call: (Host, Host),
    pub chunks: VecDeque<Chunk>,
    pub bytes: usize,
    /// The arrival time of the chunk that was sent last. The next chunk arrives no earlier, even if
    /// its random latency is shorter, so that the chunks stay in order.
    last_arrival: Instant,
    /// The writer closed the connection. The reader sees the close after it has read all chunks.
    pub fin: bool,
    /// The reader closed the connection. The writer gets an error when it writes.
    pub reader_closed: bool,
    /// The connection was reset. Both ends get an error.
    pub reset: bool,
    /// Since when a broken path has kept bytes from being acknowledged.
    pub unacknowledged_since: Option<Instant>,
    /// One end gave the connection up after [`USER_TIMEOUT`]. The other end gets a reset when the
    /// path works again.
    pub timed_out: bool,
    pub reader: Option<Waker>,
    pub writer: Option<Waker>,
    /// How many of the connection's two ends still exist. The pipe is removed when this reaches 0.
    pub ends: u8,
}

/// Limit on the bytes in flight in one direction. At the limit the writer waits, as with a full
/// socket buffer.
pub(super) const PIPE_BYTES: usize = 1 << 20;
/// The `TCP_USER_TIMEOUT` of connections to nodes, which also limits a connect.
pub(super) const USER_TIMEOUT: Duration = Duration::from_secs(2);
/// A new connection costs each side as much as this many chunks, because of the TLS handshake.
const HANDSHAKE_CHUNKS: u32 = 20;

impl Wire {
    pub fn new(seed: u64, latency: Latency, trace: Trace) -> Wire {
        let switch = Switch {
            rng: StdRng::seed_from_u64(seed),
            latency,
            cut: BTreeSet::new(),
            blocked: BTreeMap::new(),
            frozen: BTreeSet::new(),
            slow: BTreeMap::new(),
            processors: BTreeMap::new(),
            moved: BTreeMap::new(),
            certificates: BTreeMap::new(),
            hosts: BTreeMap::new(),
            listeners: BTreeMap::new(),
            pipes: BTreeMap::new(),
            next_pipe: 1,
        };
        Wire {
            state: Arc::new(Mutex::new(switch)),
            changed: Arc::new(Notify::new()),
            trace,
        }
    }

    // ---- hosts -----------------------------------------------------------------------------

    /// A process starts on the host, which has power from now on. Connections of earlier processes
    /// are reset. The returned network works only for this process.
    pub fn boot(&self, host: Host) -> HostNet {
        let mut switch = self.state.lock();
        let state = switch.hosts.entry(host).or_default();
        state.number += 1;
        (state.up, state.power) = (true, true);
        let number = state.number;
        switch.reset_if(|pipe| {
            let old = |end: (Host, u32)| end.0 == host && end.1 < number;
            old(pipe.from) || old(pipe.to)
        });
        switch.on_paths_changed();
        drop(switch);
        self.changed.notify_waiters();
        HostNet {
            wire: self.clone(),
            host,
            process: number,
        }
    }

    /// The process on the host ends. Nothing that it sends from now on arrives.
    pub fn end(&self, host: Host, end: EndOf) {
        let mut switch = self.state.lock();
        let state = switch.hosts.entry(host).or_default();
        state.up = false;
        state.power = end == EndOf::Process;
        let listener = switch.listeners.remove(&host);
        match end {
            EndOf::Process => switch.reset_if(|pipe| pipe.from.0 == host || pipe.to.0 == host),
            // Wake the dead process's tasks that wait on a connection, so that they get an error.
            // The peers' tasks are woken too, but they see no change and keep waiting.
            EndOf::Power => switch.wake_if(|pipe| pipe.from.0 == host || pipe.to.0 == host),
        }
        switch.on_paths_changed();
        drop(switch);
        drop(listener);
        self.changed.notify_waiters();
    }

    /// Restores the machine's power, without starting a process. If the machine was off, it resets
    /// its old connections.
    pub fn power(&self, host: Host) {
        let mut switch = self.state.lock();
        let state = switch.hosts.entry(host).or_default();
        if !state.power {
            state.power = true;
            switch.reset_if(|pipe| pipe.from.0 == host || pipe.to.0 == host);
        }
        drop(switch);
        self.changed.notify_waiters();
    }

    /// New connections to the address of `old` reach `new`, as after a change in DNS. The hosts in
    /// `unaware` still reach `old`.
    pub fn move_address(&self, old: Host, new: Host, unaware: &[Host]) {
        self.state.lock().moved.insert(old, (new, unaware.to_vec()));
    }

    /// These hosts show a certificate on their new connections.
    pub fn certify(&self, hosts: &[Host]) -> anyhow::Result<()> {
        for host in hosts {
            let made = rcgen::generate_simple_self_signed([host.to_string()])?;
            let certificate = made.cert.der().clone();
            self.state.lock().certificates.insert(*host, certificate);
        }
        Ok(())
    }

    /// From now on, each chunk occupies the host's processor for this time.
    pub fn slow_processor(&self, host: Host, per_chunk: Duration) {
        let processor = Processor {
            per_chunk,
            busy_until: Instant::now(),
        };
        self.state.lock().processors.insert(host, processor);
    }

    /// Gives a slow processor to other work for this time.
    pub fn stall_processor(&self, host: Host, time: Duration) {
        if let Some(processor) = self.state.lock().processors.get_mut(&host) {
            processor.occupy(time);
        }
    }

    /// From now on, work takes no time on any host.
    pub fn restore_processors(&self) {
        self.state.lock().processors.clear();
    }

    // ---- links -----------------------------------------------------------------------------

    /// Whether `from` cannot reach `to`.
    pub fn is_cut(&self, from: Host, to: Host) -> bool {
        self.state.lock().is_cut(from, to)
    }

    /// Cuts the link from `from` to `to`, in this direction only.
    pub fn cut(&self, from: Host, to: Host) {
        let mut switch = self.state.lock();
        switch.cut.insert((from, to));
        switch.on_paths_changed();
    }

    pub fn restore_link(&self, from: Host, to: Host) {
        let mut switch = self.state.lock();
        if switch.cut.remove(&(from, to)) {
            switch.redeliver(from, to);
            switch.on_paths_changed();
        }
        drop(switch);
        self.changed.notify_waiters();
    }

    /// Blocks the connections that `caller` opens to `callee`, including those that are open.
    /// Connections that `callee` opens to `caller` still carry data both ways.
    pub fn block(&self, caller: Host, callee: Host, block: Block) {
        let mut switch = self.state.lock();
        switch.blocked.insert((caller, callee), block);
        match block {
            Block::Refused => switch.reset_if(|pipe| pipe.call == (caller, callee)),
            Block::Silent => switch.on_paths_changed(),
        }
    }

    fn unblock_all(&self) {
        let mut switch = self.state.lock();
        for (caller, callee) in std::mem::take(&mut switch.blocked).into_keys() {
            switch.redeliver(caller, callee);
            switch.redeliver(callee, caller);
            switch.on_paths_changed();
            self.changed.notify_waiters();
        }
    }

    /// Pauses all traffic of the machine until [`Wire::thaw`].
    pub fn freeze(&self, host: Host) {
        self.state.lock().frozen.insert(host);
    }

    pub fn thaw(&self, host: Host) {
        let mut switch = self.state.lock();
        if switch.frozen.remove(&host) {
            let links: BTreeSet<(Host, Host)> = switch
                .pipes
                .values()
                .map(|pipe| (pipe.from.0, pipe.to.0))
                .filter(|(from, to)| *from == host || *to == host)
                .collect();
            links
                .into_iter()
                .for_each(|(from, to)| switch.redeliver(from, to));
        }
        drop(switch);
        self.changed.notify_waiters();
    }

    pub fn restore_all_links(&self) {
        let frozen: Vec<_> = self.state.lock().frozen.iter().copied().collect();
        frozen.into_iter().for_each(|host| self.thaw(host));
        let cut: Vec<_> = self.state.lock().cut.iter().copied().collect();
        cut.into_iter()
            .for_each(|(from, to)| self.restore_link(from, to));
        self.unblock_all();
        self.state.lock().slow.clear();
    }

    /// Adds latency to everything to and from the host.
    pub fn slow(&self, host: Host, by: Duration) {
        if by.is_zero() {
            self.state.lock().slow.remove(&host);
        } else {
            self.state.lock().slow.insert(host, by);
        }
    }

    /// Resets every connection between the two hosts.
    pub fn reset(&self, a: Host, b: Host) {
        let between =
            |pipe: &Pipe| (pipe.from.0, pipe.to.0) == (a, b) || (pipe.from.0, pipe.to.0) == (b, a);
        self.state.lock().reset_if(between);
    }

    pub(super) fn lock(&self) -> parking_lot::MutexGuard<'_, Switch> {
        self.state.lock()
    }

    pub(super) fn trace(&self) -> &Trace {
        &self.trace
    }
}

impl Switch {
    fn latency(&mut self, from: Host, to: Host) -> Duration {
        let Latency {
            least,
            spread,
            spike_in,
            spike,
            zones,
        } = self.latency;
        let mut latency = least + spread.mul_f64(self.rng.random::<f64>());
        if spike_in > 0 && self.rng.random_range(0..spike_in) == 0 {
            latency += spike.mul_f64(self.rng.random::<f64>());
        }
        if from.zone() != to.zone() {
            latency += zones[3 - from.zone() - to.zone()];
        }
        let slow = |host| self.slow.get(&host).copied().unwrap_or_default();
        latency + slow(from) + slow(to)
    }

    pub fn is_cut(&self, from: Host, to: Host) -> bool {
        self.cut.contains(&(from, to)) || self.frozen.contains(&from) || self.frozen.contains(&to)
    }

    /// Whether a firewall drops the packets of this call.
    fn is_dropped(&self, call: (Host, Host)) -> bool {
        self.blocked.get(&call) == Some(&Block::Silent)
    }

    /// Whether the bytes in this pipe are held back.
    pub fn holds_back(&self, pipe: &Pipe) -> bool {
        self.is_cut(pipe.from.0, pipe.to.0) || self.is_dropped(pipe.call)
    }

    /// Whether the two kernels cannot exchange the packets of this call.
    fn breaks(&self, call: (Host, Host)) -> bool {
        self.is_broken(call.0, call.1) || self.is_dropped(call)
    }

    /// Whether the kernels of two hosts cannot exchange packets in both directions.
    fn is_broken(&self, a: Host, b: Host) -> bool {
        let has_power = |host| self.hosts.get(&host).is_some_and(|state| state.power);
        self.cut.contains(&(a, b)) || self.cut.contains(&(b, a)) || !has_power(a) || !has_power(b)
    }

    /// Starts the user timeout for bytes that are on a broken path, and stops it on the other paths.
    fn on_paths_changed(&mut self) {
        let now = Instant::now();
        let mut pipes = std::mem::take(&mut self.pipes);
        for pipe in pipes.values_mut() {
            if self.breaks(pipe.call) {
                if pipe.last_arrival > now {
                    pipe.unacknowledged_since.get_or_insert(now);
                }
            } else if pipe.timed_out {
                pipe.reset = true;
                wake(&mut pipe.writer);
            } else {
                pipe.unacknowledged_since = None;
                continue;
            }
            // The reading task also waits for the user timeout of the opposite pipe.
            wake(&mut pipe.reader);
        }
        self.pipes = pipes;
    }

    /// Queues work of the size of `chunks` chunks on a host, and returns when it is done.
    fn work(&mut self, host: Host, chunks: u32) -> Instant {
        match self.processors.get_mut(&host) {
            Some(processor) => processor.occupy(processor.per_chunk * chunks),
            None => Instant::now(),
        }
    }

    /// Queues the chunks that have arrived in the pipe `number` for the reader's processor.
    pub fn receive(&mut self, number: u64) {
        let Some(pipe) = self.pipes.get_mut(&number) else {
            return;
        };
        let Some(processor) = self.processors.get_mut(&pipe.to.0) else {
            return;
        };
        let now = Instant::now();
        let waiting = pipe.chunks.iter_mut().filter(|chunk| !chunk.is_queued);
        for chunk in waiting.take_while(|chunk| chunk.due <= now) {
            chunk.due = processor.occupy(processor.per_chunk);
            chunk.is_queued = true;
        }
    }

    /// Whether the process at this end of a pipe still runs.
    pub fn runs(&self, end: (Host, u32)) -> bool {
        self.hosts
            .get(&end.0)
            .is_some_and(|state| state.up && state.number == end.1)
    }

    /// Sends a chunk through the pipe `number`. The chunk gets its own random latency.
    pub fn send(&mut self, number: u64, bytes: Bytes) {
        let Some(pipe) = self.pipes.get(&number) else {
            return;
        };
        let is_broken = self.breaks(pipe.call);
        let from = pipe.from.0;
        let to = pipe.to.0;
        let arrival = self.work(from, 1) + self.latency(from, to);
        let pipe = self.pipes.get_mut(&number).expect("just seen");
        if is_broken {
            pipe.unacknowledged_since.get_or_insert_with(Instant::now);
        }
        pipe.last_arrival = pipe.last_arrival.max(arrival);
        pipe.bytes += bytes.len();
        pipe.chunks.push_back(Chunk {
            due: pipe.last_arrival,
            is_queued: false,
            bytes,
        });
        wake(&mut pipe.reader);
    }

    fn reset_if(&mut self, which: impl Fn(&Pipe) -> bool) {
        for pipe in self.pipes.values_mut().filter(|pipe| which(pipe)) {
            pipe.reset = true;
            wake(&mut pipe.reader);
            wake(&mut pipe.writer);
        }
    }

    fn wake_if(&mut self, which: impl Fn(&Pipe) -> bool) {
        for pipe in self.pipes.values_mut().filter(|pipe| which(pipe)) {
            wake(&mut pipe.reader);
            wake(&mut pipe.writer);
        }
    }

    /// Call this when the link from `from` to `to` works again. The chunks that the link held back
    /// arrive after a newly drawn latency.
    fn redeliver(&mut self, from: Host, to: Host) {
        let latency = self.latency(from, to);
        let at = Instant::now() + latency;
        for pipe in self
            .pipes
            .values_mut()
            .filter(|pipe| pipe.from.0 == from && pipe.to.0 == to)
        {
            pipe.chunks
                .iter_mut()
                .for_each(|chunk| chunk.due = chunk.due.max(at));
            pipe.last_arrival = pipe.last_arrival.max(at);
            wake(&mut pipe.reader);
        }
        // Also wake the writers on host `to`. If a reader on host `from` has closed its connection,
        // the news of that close travels over the restored link, so the writer can now get its
        // error.
        for pipe in self
            .pipes
            .values_mut()
            .filter(|pipe| pipe.from.0 == to && pipe.to.0 == from)
        {
            wake(&mut pipe.writer);
        }
    }

    fn pipe(&mut self, from: (Host, u32), to: (Host, u32), call: (Host, Host)) -> u64 {
        let number = self.next_pipe;
        self.next_pipe += 1;
        let pipe = Pipe {
            from,
            to,
            call,
            chunks: VecDeque::new(),
            bytes: 0,
            last_arrival: Instant::now(),
            fin: false,
            reader_closed: false,
            reset: false,
            unacknowledged_since: None,
            timed_out: false,
            reader: None,
            writer: None,
            ends: 2,
        };
        self.pipes.insert(number, pipe);
        number
    }
}

pub(super) fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

/// The network as one process on a host sees it.
#[derive(Clone)]
pub struct HostNet {
    wire: Wire,
    host: Host,
    process: u32,
}

impl std::fmt::Debug for HostNet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "network of {}", self.host)
    }
}

fn refused(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionRefused, why.to_owned())
}

impl HostNet {
    /// Opens a connection, which takes one round trip and the work of a handshake. Waits while a
    /// process is frozen. Fails if the other machine is unreachable, or no process listens there.
    async fn open(&self, address: &str) -> io::Result<End> {
        let to = Host::of(address).ok_or_else(|| refused("no such address"))?;
        let moved = self.wire.lock().moved.get(&to).cloned();
        let to = moved
            .filter(|(_, unaware)| !unaware.contains(&self.host))
            .map_or(to, |(new, _)| new);
        timeout(USER_TIMEOUT, self.reach(to)).await??;
        self.wait_until(|switch| !switch.is_cut(self.host, to))
            .await?;
        if self.wire.lock().listeners.contains_key(&to) {
            self.shake_hands(to).await;
        }
        let mut switch = self.wire.lock();
        let call = (self.host, to);
        if switch.blocked.get(&call) == Some(&Block::Refused) {
            return Err(refused("connection refused by a firewall"));
        }
        let state = switch.hosts.get(&to).copied().unwrap_or_default();
        let listener = switch.listeners.get(&to).cloned().filter(|_| state.up);
        let listener = listener.ok_or_else(|| refused("connection refused"))?;
        let near = (self.host, self.process);
        let far = (to, state.number);
        let there = switch.pipe(near, far, call);
        let back = switch.pipe(far, near, call);
        let certificate = switch.certificates.get(&self.host).cloned();
        drop(switch);
        self.wire.trace.number("connection", there);
        let far_end = End::accepted(self.wire.clone(), there, back);
        let accepted = AcceptedConnection {
            io: Box::new(far_end),
            address: SocketAddr::from(([10, 0, 0, self.host.0], 1024)),
            has_tls: false,
            certificate,
        };
        let near_end = End::opened(self.wire.clone(), back, there);
        listener
            .try_send(accepted)
            .map_err(|_| refused("the listener's queue is full"))?;
        Ok(near_end)
    }

    /// Waits until the kernels have made one round trip.
    async fn reach(&self, to: Host) -> io::Result<()> {
        self.wait_until(|switch| !switch.breaks((self.host, to)))
            .await?;
        let round_trip = {
            let mut switch = self.wire.lock();
            switch.latency(self.host, to) + switch.latency(to, self.host)
        };
        sleep(round_trip).await;
        Ok(())
    }

    /// Waits for a state of the hosts and links. Fails if this process ends meanwhile.
    async fn wait_until(&self, done: impl Fn(&Switch) -> bool) -> io::Result<()> {
        loop {
            let changed = self.wire.changed.notified();
            if !self.wire.lock().runs((self.host, self.process)) {
                return Err(refused("this process has ended"));
            }
            if done(&self.wire.lock()) {
                return Ok(());
            }
            changed.await;
        }
    }

    /// Waits for both processors. Work that is queued stays so if the caller gives up.
    async fn shake_hands(&self, to: Host) {
        for host in [to, self.host] {
            let done = self.wire.lock().work(host, HANDSHAKE_CHUNKS);
            if done > Instant::now() {
                sleep_until(done).await;
            }
        }
    }
}

#[async_trait]
impl Net for HostNet {
    async fn listen(&self, _: SocketAddr) -> io::Result<Box<dyn Listener>> {
        let (sender, connections) = mpsc::channel(1024);
        let before = self.wire.lock().listeners.insert(self.host, sender);
        drop(before);
        self.wire.changed.notify_waiters();
        Ok(Box::new(Accepting {
            host: self.host,
            connections,
        }))
    }

    async fn connect(&self, address: &str) -> io::Result<BoxedIo> {
        Ok(Box::new(self.open(address).await?))
    }
}

#[async_trait]
impl Connector for HostNet {
    async fn connect(&self, address: &str) -> io::Result<Box<dyn journal_client::transport::Io>> {
        Ok(Box::new(self.open(address).await?))
    }
}

struct Accepting {
    host: Host,
    connections: mpsc::Receiver<AcceptedConnection>,
}

#[async_trait]
impl Listener for Accepting {
    async fn accept(&mut self) -> io::Result<AcceptedConnection> {
        match self.connections.recv().await {
            Some(accepted) => Ok(accepted),
            // The channel closes when the process ends. A dead process accepts nothing, so wait for
            // ever.
            None => std::future::pending().await,
        }
    }

    fn local_address(&self) -> io::Result<SocketAddr> {
        self.host.address().parse().map_err(io::Error::other)
    }
}
