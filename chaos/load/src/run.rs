//! The load loop: one thread for all connections, as a closed or an open loop.
//!
//! In a closed loop every client waits for its answer before it sends the next operation. In an
//! open loop, operations are due at fixed times, whether or not earlier ones were answered. Latency
//! is then measured from the due time, so a stall adds to the latency of every operation that was
//! due during the stall (no coordinated omission).

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use prost::Message;
use proto::etcd::WatchResponse;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::sleep;

use super::connection::{Answers, CallEvent, Connection, Events};
use super::plan::LoadPlan;
use super::profile::{self, Kind, Profile, Work};
use super::report::{Counters, Outcome};

const FILL_CLIENTS: usize = 256;
/// Timeout for an answer. Exceeding it aborts the run.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How often an open loop checks for due operations.
const PACE: Duration = Duration::from_micros(250);
/// Of the watch messages that contain events, one in this many is decoded to measure latencies.
const SAMPLE_EVERY: u64 = 16;
/// Watchers use the call numbers from this one on. Lower numbers belong to the clients' unary
/// calls.
const WATCHES: u64 = 1 << 32;

/// Runs the load on this thread, and blocks it until the end.
pub fn run(plan: &LoadPlan) -> anyhow::Result<Outcome> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(fill_and_load(plan))
}

async fn fill_and_load(plan: &LoadPlan) -> anyhow::Result<Outcome> {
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
        let mut driver = Driver::open(&filling, FILL_CLIENTS).await?;
        driver.fill(&mut work).await?;
    }
    let mut driver = Driver::open(plan, plan.clients).await?;
    driver.load(&mut work, plan).await
}

struct Driver {
    /// The connections for unary calls.
    connections: Vec<Connection>,
    /// The connections for watches.
    watching: Vec<Connection>,
    events: Events,
    inbox: UnboundedReceiver<anyhow::Result<CallEvent>>,
    /// The [`Pacer`] wakes the loop with this.
    tick: Arc<Notify>,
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
    async fn open(plan: &LoadPlan, clients: usize) -> anyhow::Result<Driver> {
        ensure!(!plan.endpoints.is_empty(), "no endpoint is given");
        let (events, inbox) = unbounded_channel();
        Ok(Driver {
            connections: connect(plan, plan.connections.max(1), &events).await?,
            watching: Vec::new(),
            events,
            inbox,
            tick: Arc::default(),
            calls: vec![
                Call {
                    kind: Kind::Put,
                    due: Instant::now()
                };
                clients
            ],
            origin: Instant::now(),
            request: Vec::new(),
        })
    }

    /// Writes all keys, in order.
    async fn fill(&mut self, work: &mut Work) -> anyhow::Result<()> {
        let count = work.keys();
        let mut next = 0;
        let mut done = 0;
        let mut free: Vec<usize> = (0..self.calls.len()).rev().collect();
        let mut last_answer = Instant::now();
        while done < count {
            while next < count
                && let Some(client) = free.pop()
            {
                let op = work.fill(next, &mut self.request);
                self.send(client, op.kind, op.path, Instant::now());
                next += 1;
            }
            for event in self.next_events().await? {
                match event {
                    CallEvent::Answered { call, .. } => {
                        done += 1;
                        free.push(call as usize);
                        last_answer = Instant::now();
                    }
                    CallEvent::Failed { why, .. } => {
                        bail!("cannot write the keys for the reads: {why}")
                    }
                    CallEvent::Message(_) => {}
                }
            }
            ensure!(
                last_answer.elapsed() < TIMEOUT,
                "no answer to puts for {TIMEOUT:?}"
            );
        }
        Ok(())
    }

    async fn load(&mut self, work: &mut Work, plan: &LoadPlan) -> anyhow::Result<Outcome> {
        let watchers = if matches!(plan.profile, Profile::Watch | Profile::Kubernetes) {
            plan.watchers
        } else {
            0
        };
        self.watch(work, plan, watchers).await?;
        let is_stamped = plan.profile == Profile::Watch && watchers > 0;
        let begun = Instant::now();
        let from = begun + plan.warm_up;
        let upto = begun + plan.warm_up + plan.length;
        let mut counters = Counters::new(plan, from, upto);
        let pacer = plan
            .rate
            .map(|rate| Pacer::start(self.tick.clone(), rate, begun))
            .transpose()?;
        let mut late: VecDeque<Instant> = VecDeque::new();
        let mut free: VecDeque<usize> = (0..self.calls.len()).collect();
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
                self.send(client, op.kind, op.path, due);
            }
            let events = self.next_events().await?;
            let now = Instant::now();
            let origin = self.origin;
            for event in events {
                match event {
                    CallEvent::Answered { call, message } => {
                        let failure = work.answered(call as usize, &message).err();
                        answered.push((call as usize, failure.map(str::to_owned)));
                    }
                    CallEvent::Failed { call, why } if call < WATCHES => {
                        work.failed(call as usize);
                        answered.push((call as usize, Some(why)));
                    }
                    CallEvent::Failed { why, .. } => counters.watch_ended(&why),
                    CallEvent::Message(message) => {
                        let sample =
                            counters.take_events(profile::events(&message), now, SAMPLE_EVERY);
                        if sample && is_stamped {
                            each_stamp(&message, |stamp| {
                                let sent = origin + Duration::from_nanos(stamp);
                                let after_answer = answers
                                    .get(&stamp)
                                    .map_or(Duration::ZERO, |at| now.duration_since(*at));
                                counters.event_latency(
                                    now.saturating_duration_since(sent),
                                    after_answer,
                                );
                            });
                        }
                    }
                }
            }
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
    async fn watch(&mut self, work: &Work, plan: &LoadPlan, watchers: usize) -> anyhow::Result<()> {
        self.watching = connect(plan, watchers.div_ceil(25), &self.events).await?;
        for (watcher, connection) in (0..watchers).zip(self.watching.iter().cycle()) {
            work.watch(watcher, &mut self.request);
            let call = WATCHES + watcher as u64;
            connection.call(call, profile::WATCH, &self.request, Answers::Stream);
        }
        // Wait until all watches are confirmed.
        let mut created = 0;
        let begun = Instant::now();
        while created < watchers {
            for event in self.next_events().await? {
                match event {
                    CallEvent::Message(_) => created += 1,
                    CallEvent::Failed { why, .. } => bail!("cannot watch: {why}"),
                    CallEvent::Answered { .. } => {}
                }
            }
            ensure!(
                begun.elapsed() < TIMEOUT,
                "only {created} of {watchers} watches were created"
            );
        }
        Ok(())
    }

    fn send(&mut self, client: usize, kind: Kind, path: &'static str, due: Instant) {
        self.calls[client] = Call { kind, due };
        let connection = &self.connections[client % self.connections.len()];
        connection.call(client as u64, path, &self.request, Answers::One);
    }

    /// Waits briefly for events, and returns all that have arrived. Fails if a connection has ended.
    async fn next_events(&mut self) -> anyhow::Result<Vec<CallEvent>> {
        let mut events = Vec::new();
        tokio::select! {
            biased;
            _ = self.inbox.recv_many(&mut events, usize::MAX) => {}
            () = self.tick.notified() => {}
            () = sleep(Duration::from_millis(100)) => {}
        }
        events.into_iter().collect()
    }
}

/// Opens `count` connections, to the plan's endpoints in turn.
async fn connect(
    plan: &LoadPlan,
    count: usize,
    events: &Events,
) -> anyhow::Result<Vec<Connection>> {
    let mut connections = Vec::new();
    for endpoint in plan.endpoints.iter().cycle().take(count) {
        connections.push(Connection::open(endpoint, events).await?);
    }
    Ok(connections)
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
/// runtime's timers are too coarse for that, because they are rounded to milliseconds.
struct Pacer {
    every: Duration,
    begun: Instant,
    stop: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Pacer {
    fn start(tick: Arc<Notify>, rate: u64, begun: Instant) -> anyhow::Result<Pacer> {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let every = Duration::from_nanos(1_000_000_000 / rate.max(1));
        let rest = every.max(PACE);
        let thread = std::thread::Builder::new()
            .name("pacer".into())
            .spawn(move || {
                while !stopped.load(Ordering::Relaxed) {
                    std::thread::sleep(rest);
                    tick.notify_one();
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
