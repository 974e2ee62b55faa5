//! The simulated network: hosts, links between them, and faults of links.
//!
//! Connections behave like TCP where it matters. Bytes arrive in order, but may arrive late or
//! never. A cut link holds bytes back and delivers them when the link is restored, unless one side
//! has closed the connection meanwhile. If a process is killed, its machine resets its connections;
//! a machine without power sends nothing at all. Every message gets its own random latency, so
//! messages on different connections can be reordered.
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
use journal_server::process::env::{Accepted, BoxedIo, Listener, Net};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep};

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
    /// Machines whose process is paused.
    frozen: BTreeSet<Host>,
    /// Additional latency of all links of a host.
    slow: BTreeMap<Host, Duration>,
    /// Addresses that a new machine has taken over: that machine, and the hosts that still reach
    /// the old one.
    moved: BTreeMap<Host, (Host, Vec<Host>)>,
    /// For each machine: the number of its newest process, whether that process runs, and whether
    /// the machine has power.
    hosts: BTreeMap<Host, HostState>,
    listeners: BTreeMap<Host, mpsc::Sender<(BoxedIo, SocketAddr)>>,
    pub pipes: BTreeMap<u64, Pipe>,
    next_pipe: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct HostState {
    number: u32,
    up: bool,
    power: bool,
}

/// One direction of a connection.
pub(super) struct Pipe {
    pub from: (Host, u32),
    pub to: (Host, u32),
    pub chunks: VecDeque<(Instant, Bytes)>,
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
    pub reader: Option<Waker>,
    pub writer: Option<Waker>,
    /// How many of the connection's two ends still exist. The pipe is removed when this reaches 0.
    pub ends: u8,
}

/// Limit on the bytes in flight in one direction. At the limit the writer waits, as with a full
/// socket buffer.
pub(super) const PIPE_BYTES: usize = 1 << 20;

impl Wire {
    pub fn new(seed: u64, latency: Latency, trace: Trace) -> Wire {
        let switch = Switch {
            rng: StdRng::seed_from_u64(seed),
            latency,
            cut: BTreeSet::new(),
            frozen: BTreeSet::new(),
            slow: BTreeMap::new(),
            moved: BTreeMap::new(),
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

    // ---- links -----------------------------------------------------------------------------

    /// Cuts the link from `from` to `to`, in this direction only.
    pub fn cut(&self, from: Host, to: Host) {
        self.state.lock().cut.insert((from, to));
    }

    pub fn restore_link(&self, from: Host, to: Host) {
        let mut switch = self.state.lock();
        if switch.cut.remove(&(from, to)) {
            switch.redeliver(from, to);
        }
        drop(switch);
        self.changed.notify_waiters();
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

    /// Whether the process at this end of a pipe still runs.
    pub fn runs(&self, end: (Host, u32)) -> bool {
        self.hosts
            .get(&end.0)
            .is_some_and(|state| state.up && state.number == end.1)
    }

    /// Sends a chunk through the pipe `number`. The chunk gets its own random latency.
    pub fn send(&mut self, number: u64, bytes: Bytes) {
        let Some((from, to)) = self.pipes.get(&number).map(|pipe| (pipe.from.0, pipe.to.0)) else {
            return;
        };
        let arrival = Instant::now() + self.latency(from, to);
        let pipe = self.pipes.get_mut(&number).expect("just seen");
        pipe.last_arrival = pipe.last_arrival.max(arrival);
        pipe.bytes += bytes.len();
        pipe.chunks.push_back((pipe.last_arrival, bytes));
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
                .for_each(|(arrival, _)| *arrival = (*arrival).max(at));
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

    fn pipe(&mut self, from: (Host, u32), to: (Host, u32)) -> u64 {
        let number = self.next_pipe;
        self.next_pipe += 1;
        let pipe = Pipe {
            from,
            to,
            chunks: VecDeque::new(),
            bytes: 0,
            last_arrival: Instant::now(),
            fin: false,
            reader_closed: false,
            reset: false,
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
    /// Opens a connection, which takes one round trip. Waits while the other machine is
    /// unreachable, and fails if no process listens there.
    async fn open(&self, address: &str) -> io::Result<End> {
        let to = Host::of(address).ok_or_else(|| refused("no such address"))?;
        let moved = self.wire.lock().moved.get(&to).cloned();
        let to = moved
            .filter(|(_, unaware)| !unaware.contains(&self.host))
            .map_or(to, |(new, _)| new);
        loop {
            let changed = self.wire.changed.notified();
            let round_trip = {
                let mut switch = self.wire.lock();
                if !switch.runs((self.host, self.process)) {
                    return Err(refused("this process has ended"));
                }
                let open = !switch.is_cut(self.host, to) && !switch.is_cut(to, self.host);
                let there = switch.hosts.get(&to).is_some_and(|state| state.power);
                (open && there)
                    .then(|| switch.latency(self.host, to) + switch.latency(to, self.host))
            };
            match round_trip {
                Some(round_trip) => {
                    sleep(round_trip).await;
                    break;
                }
                None => changed.await,
            }
        }
        let mut switch = self.wire.lock();
        let state = switch.hosts.get(&to).copied().unwrap_or_default();
        let listener = switch.listeners.get(&to).cloned().filter(|_| state.up);
        let listener = listener.ok_or_else(|| refused("connection refused"))?;
        let near = (self.host, self.process);
        let far = (to, state.number);
        let there = switch.pipe(near, far);
        let back = switch.pipe(far, near);
        drop(switch);
        self.wire.trace.number("connection", there);
        let far_end = End::new(self.wire.clone(), there, back);
        let peer = SocketAddr::from(([10, 0, 0, self.host.0], 1024));
        let near_end = End::new(self.wire.clone(), back, there);
        listener
            .try_send((Box::new(far_end), peer))
            .map_err(|_| refused("the listener's queue is full"))?;
        Ok(near_end)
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
    connections: mpsc::Receiver<(BoxedIo, SocketAddr)>,
}

#[async_trait]
impl Listener for Accepting {
    async fn accept(&mut self) -> io::Result<Accepted> {
        match self.connections.recv().await {
            Some((io, address)) => Ok(Accepted {
                io,
                address,
                has_tls: false,
            }),
            // The channel closes when the process ends. A dead process accepts nothing, so wait for
            // ever.
            None => std::future::pending().await,
        }
    }

    fn local_address(&self) -> io::Result<SocketAddr> {
        self.host.address().parse().map_err(io::Error::other)
    }
}
