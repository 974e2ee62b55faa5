//! The load loop: one thread for all connections, as a closed or an open loop.
//!
//! In a closed loop every client waits for its answer before it sends the next operation. In an
//! open loop, operations are due at fixed times, whether or not earlier ones were answered. Latency
//! is then measured from the due time, so a stall adds to the latency of every operation that was
//! due during the stall (no coordinated omission).

use std::collections::{HashMap, VecDeque};
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use mio::{Events, Interest, Poll, Token, Waker};
use prost::Message;
use proto::etcd::WatchResponse;

use super::connection::{CallEvent, Connection};
use super::plan::LoadPlan;
use super::profile::{self, Kind, Profile, Work};
use super::report::{Counters, Outcome};

const FILL_CLIENTS: usize = 256;
/// Timeout for an answer. Exceeding it aborts the run.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How often an open loop checks for due operations.
const PACE: Duration = Duration::from_micros(250);
const WAKER: Token = Token(usize::MAX);
/// Of the watch messages that contain events, one in this many is decoded to measure latencies.
const SAMPLE_EVERY: u64 = 16;
/// Watchers use the call numbers from this one on. Lower numbers belong to the clients' unary
/// calls.
const WATCHES: u64 = 1 << 32;

pub fn run(plan: &LoadPlan) -> anyhow::Result<Outcome> {
    let mut work = Work::new(
        plan.profile,
        plan.clients,
        plan.keys,
        plan.value_bytes,
        plan.seed,
    );
    if plan.profile.reads() || plan.profile == Profile::Nodes {
        let filling = LoadPlan {
            connections: plan.connections.min(8),
            ..plan.clone()
        };
        Driver::open(&filling, FILL_CLIENTS)?.fill(&mut work)?;
    }
    Driver::open(plan, plan.clients)?.load(&mut work, plan)
}

struct Driver {
    poll: Poll,
    connections: Vec<Connection>,
    /// Number of connections for unary calls. The connections after them carry watches.
    unary: usize,
    /// Whether a connection has something to write.
    dirty: Vec<bool>,
    /// Whether each socket's send buffer is full. Polling reports when the socket is writable
    /// again.
    full: Vec<bool>,
    calls: Vec<Call>,
    origin: Instant,
    request: Vec<u8>,
}

#[derive(Clone, Copy)]
struct Call {
    kind: Kind,
    due: Instant,
}

impl Driver {
    fn open(plan: &LoadPlan, clients: usize) -> anyhow::Result<Driver> {
        let addresses = plan
            .endpoints
            .iter()
            .map(|text| resolve(text))
            .collect::<anyhow::Result<Vec<_>>>()?;
        ensure!(!addresses.is_empty(), "no endpoint is given");
        let poll = Poll::new()?;
        let mut connections = Vec::new();
        for number in 0..plan.connections.max(1) {
            let (address, authority) = &addresses[number % addresses.len()];
            connections.push(Connection::open(*address, authority)?);
        }
        let mut driver = Driver {
            poll,
            unary: connections.len(),
            dirty: vec![true; connections.len()],
            full: vec![false; connections.len()],
            connections,
            calls: vec![
                Call {
                    kind: Kind::Put,
                    due: Instant::now()
                };
                clients
            ],
            origin: Instant::now(),
            request: Vec::new(),
        };
        for number in 0..driver.connections.len() {
            driver.register(number)?;
        }
        Ok(driver)
    }

    fn register(&mut self, number: usize) -> anyhow::Result<()> {
        let both = Interest::READABLE.add(Interest::WRITABLE);
        self.poll
            .registry()
            .register(&mut self.connections[number].socket, Token(number), both)?;
        Ok(())
    }

    /// Writes all keys, in order.
    fn fill(&mut self, work: &mut Work) -> anyhow::Result<()> {
        let count = work.keys();
        let mut next = 0;
        let mut done = 0;
        let mut free: Vec<usize> = (0..self.calls.len()).rev().collect();
        let mut events = Events::with_capacity(256);
        let mut last_answer = Instant::now();
        while done < count {
            while next < count
                && let Some(client) = free.pop()
            {
                let op = work.fill(next, &mut self.request);
                self.send(client, op.kind, op.path, Instant::now())?;
                next += 1;
            }
            self.flush()?;
            self.poll.poll(&mut events, Some(Duration::from_secs(1)))?;
            let mut failure = None;
            self.take(&events, |call, call_event| match call_event {
                CallEvent::Answered { .. } => {
                    done += 1;
                    free.push(call as usize);
                }
                CallEvent::Failed { why, .. } => failure = Some(why.to_owned()),
                CallEvent::Message { .. } => {}
            })?;
            if let Some(why) = failure {
                bail!("cannot write the keys for the reads: {why}");
            }
            if !events.is_empty() {
                last_answer = Instant::now();
            }
            ensure!(
                last_answer.elapsed() < TIMEOUT,
                "no answer to puts for {TIMEOUT:?}"
            );
        }
        Ok(())
    }

    fn load(&mut self, work: &mut Work, plan: &LoadPlan) -> anyhow::Result<Outcome> {
        let watchers = if matches!(plan.profile, Profile::Watch | Profile::Kubernetes) {
            plan.watchers
        } else {
            0
        };
        self.watch(work, plan, watchers)?;
        let is_stamped = plan.profile == Profile::Watch && watchers > 0;
        let begun = Instant::now();
        let from = begun + plan.warm_up;
        let upto = begun + plan.warm_up + plan.length;
        let mut counters = Counters::new(plan, from, upto);
        let pacer = plan
            .rate
            .map(|rate| Pacer::start(&self.poll, rate, begun))
            .transpose()?;
        let mut late: VecDeque<Instant> = VecDeque::new();
        let mut free: VecDeque<usize> = (0..self.calls.len()).collect();
        let mut events = Events::with_capacity(1024);
        let mut answered = Vec::new();
        // A put's stamp is its send time, which is written into its value and so comes back in its
        // watch event. `stamps` holds the stamp of each client's current put, and `answers` maps a
        // stamp to the time at which the put was answered. Together they give the delay from a
        // put's answer to its event.
        let mut stamps = vec![0; self.calls.len()];
        let mut answers: HashMap<u64, Instant> = HashMap::new();
        let mut last_answer = begun;
        let mut sent = 0u64;
        loop {
            let now = Instant::now();
            counters.tick(now);
            if now >= upto
                || plan
                    .stop
                    .as_ref()
                    .is_some_and(|stop| stop.load(Ordering::Relaxed))
            {
                break;
            }
            // Begin the operations that are due.
            if let Some(pacer) = &pacer {
                while let Some(due) = pacer.due(sent, now) {
                    late.push_back(due);
                    sent += 1;
                }
                ensure!(
                    late.len() < 10_000_000,
                    "the servers do not keep up: lower the rate"
                );
            }
            while let Some(client) = free.front().copied() {
                let due = match plan.rate {
                    None => now,
                    Some(_) => match late.pop_front() {
                        Some(due) => due,
                        None => break,
                    },
                };
                free.pop_front();
                // Add the client number, so that operations sent at the same time get different
                // stamps.
                let stamp = now.duration_since(self.origin).as_nanos() as u64 + client as u64;
                stamps[client] = stamp;
                let op = work.next(client, stamp, &mut self.request);
                self.send(client, op.kind, op.path, due)?;
            }
            self.flush()?;
            self.poll
                .poll(&mut events, Some(Duration::from_millis(100)))?;
            let now = Instant::now();
            let origin = self.origin;
            self.take(&events, |call, call_event| match call_event {
                CallEvent::Answered { head, .. } => {
                    let failure = work.answered(call as usize, head).err();
                    answered.push((call as usize, failure.map(str::to_owned)));
                }
                CallEvent::Failed { status, why, .. } if call < WATCHES => {
                    work.failed(call as usize);
                    answered.push((call as usize, Some(format!("status {status}: {why}"))));
                }
                CallEvent::Failed { why, .. } => counters.watch_ended(why),
                CallEvent::Message { message, .. } => {
                    let sample = counters.take_events(profile::events(message), now, SAMPLE_EVERY);
                    if sample && is_stamped {
                        each_stamp(message, |stamp| {
                            let sent = origin + Duration::from_nanos(stamp);
                            let after_answer = answers
                                .get(&stamp)
                                .map_or(Duration::ZERO, |at| now.duration_since(*at));
                            counters
                                .event_latency(now.saturating_duration_since(sent), after_answer);
                        });
                    }
                }
            })?;
            for (client, failure) in answered.drain(..) {
                last_answer = now;
                if is_stamped {
                    answers.insert(stamps[client], now);
                }
                let Call { kind, due } = self.calls[client];
                counters.count(kind, now, now.duration_since(due), failure);
                free.push_back(client);
            }
            let waits = free.len() < self.calls.len();
            ensure!(
                !waits || last_answer.elapsed() < TIMEOUT,
                "no answer for {TIMEOUT:?}"
            );
        }
        drop(pacer);
        Ok(counters.finish(plan))
    }

    /// Opens the watchers' streams, on separate connections.
    fn watch(&mut self, work: &Work, plan: &LoadPlan, watchers: usize) -> anyhow::Result<()> {
        if watchers == 0 {
            return Ok(());
        }
        let first = self.connections.len();
        let count = watchers.div_ceil(25);
        for number in 0..count {
            let (address, authority) = resolve(&plan.endpoints[number % plan.endpoints.len()])?;
            self.connections
                .push(Connection::open(address, &authority)?);
            self.dirty.push(true);
            self.full.push(false);
            self.register(first + number)?;
        }
        for watcher in 0..watchers {
            work.watch(watcher, &mut self.request);
            let number = first + watcher % count;
            self.connections[number].call(
                WATCHES + watcher as u64,
                profile::WATCH,
                &self.request,
                true,
            )?;
        }
        self.flush()?;
        // Wait until all watches are confirmed.
        let mut events = Events::with_capacity(256);
        let mut created = 0;
        let begun = Instant::now();
        while created < watchers {
            self.poll
                .poll(&mut events, Some(Duration::from_millis(100)))?;
            let mut failure = None;
            self.take(&events, |_, call_event| match call_event {
                CallEvent::Message { .. } => created += 1,
                CallEvent::Failed { why, .. } => failure = Some(why.to_owned()),
                CallEvent::Answered { .. } => {}
            })?;
            self.flush()?;
            if let Some(why) = failure {
                bail!("cannot watch: {why}");
            }
            ensure!(
                begun.elapsed() < TIMEOUT,
                "only {created} of {watchers} watches were created"
            );
        }
        Ok(())
    }

    fn send(
        &mut self,
        client: usize,
        kind: Kind,
        path: &'static str,
        due: Instant,
    ) -> anyhow::Result<()> {
        self.calls[client] = Call { kind, due };
        let number = client % self.unary;
        self.dirty[number] = true;
        self.connections[number].call(client as u64, path, &self.request, false)
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        for number in 0..self.connections.len() {
            if self.dirty[number] && !self.full[number] {
                let done = self.connections[number]
                    .flush()
                    .context("the connection has failed")?;
                self.full[number] = !done;
                self.dirty[number] = !done;
            }
        }
        Ok(())
    }

    fn take(
        &mut self,
        events: &Events,
        mut on_event: impl FnMut(u64, CallEvent<'_>),
    ) -> anyhow::Result<()> {
        for event in events.iter().filter(|event| event.token() != WAKER) {
            let Token(number) = event.token();
            if event.is_writable() {
                self.full[number] = false;
            }
            if event.is_readable() || event.is_error() || event.is_read_closed() {
                self.connections[number].read(|call_event| {
                    let call = match &call_event {
                        CallEvent::Answered { call, .. }
                        | CallEvent::Message { call, .. }
                        | CallEvent::Failed { call, .. } => *call,
                    };
                    on_event(call, call_event);
                })?;
                // Reading may have queued acknowledgements and window updates.
                self.dirty[number] = true;
            }
        }
        Ok(())
    }
}

fn resolve(endpoint: &str) -> anyhow::Result<(SocketAddr, String)> {
    ensure!(
        !endpoint.starts_with("https:"),
        "{endpoint}: the load client supports only plaintext"
    );
    let authority = endpoint.trim_start_matches("http://").trim_end_matches('/');
    let address = authority
        .to_socket_addrs()
        .with_context(|| format!("`{endpoint}` is not a host:port"))?
        .next();
    Ok((
        address.with_context(|| format!("`{endpoint}` has no address"))?,
        authority.to_owned(),
    ))
}

/// Calls `on_stamp` for each event of a watch response, with the stamp (the put's send time) in the
/// event's value.
fn each_stamp(message: &[u8], mut on_stamp: impl FnMut(u64)) {
    let Ok(response) = WatchResponse::decode(message) else {
        return;
    };
    for event in response.events {
        let value = event.kv.map(|kv| kv.value).unwrap_or_default();
        if let Some(stamp) = profile::stamp_of(&value) {
            on_stamp(stamp);
        }
    }
}

/// The schedule of an open loop. A dedicated thread wakes the loop when operations are due. The
/// timeout of the loop's own socket polling is too coarse for that, because it is rounded to
/// milliseconds.
struct Pacer {
    every: Duration,
    begun: Instant,
    stop: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Pacer {
    fn start(poll: &Poll, rate: u64, begun: Instant) -> anyhow::Result<Pacer> {
        let waker = Waker::new(poll.registry(), WAKER)?;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let every = Duration::from_nanos(1_000_000_000 / rate.max(1));
        let rest = every.max(PACE);
        let thread = std::thread::Builder::new()
            .name("pacer".into())
            .spawn(move || {
                while !stopped.load(Ordering::Relaxed) {
                    std::thread::sleep(rest);
                    if waker.wake().is_err() {
                        return;
                    }
                }
            })?;
        Ok(Pacer {
            every,
            begun,
            stop,
            thread: Some(thread),
        })
    }

    /// When operation `number` is due, if that time has come.
    fn due(&self, number: u64, now: Instant) -> Option<Instant> {
        let due = self.begun + Duration::from_nanos(self.every.as_nanos() as u64 * number);
        (due <= now).then_some(due)
    }
}

impl Drop for Pacer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
