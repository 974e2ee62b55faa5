//! The adapters of a world that loses disks. Each has a client of its own, which keeps calling it
//! whatever happens.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use etcd_replica::env::{DataDirectory, InMemoryDirectory, WallClock};
use etcd_state::mvcc::{Revision, VersionId};
use journal_client::JournalIdentity;
use journal_client::transport::Channel;
use proto::Position;
use proto::etcd::kv_client::KvClient;
use proto::etcd::{PutRequest, RangeRequest, ResponseHeader};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use super::ledger::{Call, Ledger};
use super::{Recovery, Story, Wait};
use crate::etcd::client::{self, Endpoint};
use crate::etcd::history::CallHistory;
use crate::etcd::machine::{End, Machine, MachineOptions, WALL_CLOCK_MS};
use crate::planted_bugs::PlantedBug;
use crate::wire::Host;
use crate::world::World;

/// The machine of the adapters' clients.
const CLIENTS: Host = Host(111);
/// The first host number of the adapters' machines.
const FIRST_ADAPTER: u8 = 31;
/// The time limit for a call. It is short, so that a client notices soon when its adapter serves
/// again.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The size of a value whose entry an adapter compresses.
const COMPRESSED_BYTES: usize = 5000;

#[derive(Clone)]
pub struct Adapter {
    pub machine: Arc<Machine>,
    /// The nodes that its flags name.
    pub endpoints: Vec<String>,
    channel: Channel,
    /// The client's pause between two calls, in milliseconds.
    pause_ms: Range<u64>,
    value_bytes: usize,
    /// Its data directory at the last look.
    held: Held,
    pub history: CallHistory,
    ledger: Ledger,
}

#[derive(Clone, Default)]
struct Held {
    wipes: u32,
    /// The number of journals that the adapter had opened.
    opened: usize,
    /// The keys in the flushed part of its store, and in its kept stores.
    keys: BTreeSet<Bytes>,
}

/// The adapters of a world, not yet started.
pub fn all(
    world: &World,
    story: Story,
    endpoints: &[String],
    ledger: &Ledger,
    rng: &mut StdRng,
) -> Vec<Adapter> {
    let net = world.wire.boot(CLIENTS);
    let history = CallHistory::new(world.invariants.clone());
    // All machines have the same time, because revisions may repeat if a clock is set back.
    let trace = world.trace.clone();
    let runs = world.bug != Some(PlantedBug::ClockStopped);
    let clock = WallClock::new(move || {
        if runs {
            trace.wall_clock_ms()
        } else {
            WALL_CLOCK_MS
        }
    });
    // A checkpoint is due after 20,000 bytes. With small values, most worlds end before the first
    // one.
    let value_bytes = if rng.random_bool(0.3) { 4000 } else { 10 };
    let (pause_ms, value_bytes) = match story {
        Story::Disasters => (10..150, 2000),
        Story::Images | Story::Copies => (50..400, value_bytes),
        Story::Resizing => (200..1200, 4000),
        Story::Mixed | Story::Drills => (50..600, value_bytes),
        _ => (100..1900, value_bytes),
    };
    let adapter = |number| {
        let options = MachineOptions {
            name: format!("a{}", number + 1),
            host: Host(FIRST_ADAPTER + number),
            endpoints: endpoints.to_vec(),
            bug: world.bug,
            uploads: Default::default(),
            clock: Some(clock.clone()),
            seed: rng.random(),
        };
        let Endpoint { machine, channel } = Endpoint::new(
            &net,
            &Machine::new(options, &world.wire, &world.trace, &history),
        );
        let endpoints = endpoints.to_vec();
        let pause_ms = pause_ms.clone();
        let history = history.clone();
        let ledger = ledger.clone();
        Adapter {
            machine,
            endpoints,
            channel,
            pause_ms,
            value_bytes,
            held: Held::default(),
            history,
            ledger,
        }
    };
    (0..world
        .profile
        .adapters
        .as_ref()
        .map_or(0, |profile| profile.adapters as u8))
        .map(adapter)
        .collect()
}

impl Adapter {
    /// Writes and reads for ever.
    pub async fn work(self, mut rng: StdRng) {
        let mut is_answered = true;
        loop {
            let backoff_ms = if is_answered {
                0
            } else {
                rng.random_range(100..400)
            };
            sleep(Duration::from_millis(
                rng.random_range(self.pause_ms.clone()).max(backoff_ms),
            ))
            .await;
            is_answered = if rng.random_bool(0.65) {
                self.put().await
            } else {
                self.list().await.is_some()
            };
        }
    }

    /// Writes a new key. Returns whether the write was acknowledged.
    pub async fn put(&self) -> bool {
        let key = self.ledger.new_key();
        // Keys end in their number, so this is every tenth write.
        let bytes = if key.ends_with(b"3") {
            COMPRESSED_BYTES
        } else {
            self.value_bytes
        };
        let request = PutRequest {
            key: key.clone(),
            value: vec![b'v'; bytes].into(),
            ..Default::default()
        };
        let mut kv = KvClient::new(self.channel.clone());
        let serving = self.machine.served().pop();
        let applied = || {
            serving.as_ref().map_or(Position::NONE, |serving| {
                serving.apply_status.lock().applied
            })
        };
        let from = applied();
        let Some((call, _)) = self.call(kv.put(request), |answer| answer.header).await else {
            return false;
        };
        self.ledger.write(call, key, from..applied());
        true
    }

    /// Lists all keys with a linearizable read.
    pub async fn list(&self) -> Option<BTreeSet<Bytes>> {
        let (key, range_end) = client::all();
        let request = RangeRequest {
            key,
            range_end,
            keys_only: true,
            ..Default::default()
        };
        let mut kv = KvClient::new(self.channel.clone());
        let (call, answer) = self.call(kv.range(request), |answer| answer.header).await?;
        self.ledger.read(
            call,
            answer
                .kvs
                .iter()
                .map(|kv| (kv.key.clone(), kv.mod_revision))
                .collect(),
        );
        Some(answer.kvs.into_iter().map(|kv| kv.key).collect())
    }

    /// Returns `None` if the call failed, or if another process began to serve meanwhile, because
    /// the answer may then come from either journal.
    async fn call<T>(
        &self,
        call: impl Future<Output = tonic::Result<tonic::Response<T>>>,
        header_of: fn(&T) -> Option<ResponseHeader>,
    ) -> Option<(Call, T)> {
        let before = self.machine.served().pop();
        let called = self.ledger.moment();
        let answer = timeout(CALL_TIMEOUT, call).await.ok()?.ok()?.into_inner();
        let serving = self
            .machine
            .served()
            .pop()
            .filter(|after| before.is_some_and(|it| it.start == after.start))?;
        let opened = self.history.opened(&self.machine.name);
        let journal = opened
            .iter()
            .find(|journal| journal.identity().key == serving.journal);
        let journal = journal.expect("an adapter describes its journal before it serves");
        let header = header_of(&answer).unwrap_or_default();
        Some((
            self.ledger
                .answered(&self.machine.name, journal, called, &header),
            answer,
        ))
    }

    /// The journal that the data directory names.
    pub fn recorded(&self) -> Option<JournalIdentity> {
        self.machine
            .directory()
            .0
            .record()
            .ok()?
            .map(|record| record.identity)
    }

    /// The keys in its store.
    pub fn keys(&self) -> BTreeSet<Bytes> {
        keys_in(&self.machine.directory().0)
    }

    /// The keys in its store and in its kept stores.
    pub fn all_keys(&self) -> BTreeSet<Bytes> {
        let kept = self.machine.directory().0.kept_directories();
        kept.iter()
            .flat_map(|kept| keys_in(kept))
            .chain(self.keys())
            .collect()
    }

    /// Tells the ledger which keys have vanished from the data directory since the last look.
    fn look(&mut self) {
        let (directory, wipes) = self.machine.directory();
        let mut keys = keys_in(&directory.killed());
        keys.extend(
            directory
                .kept_directories()
                .iter()
                .flat_map(|kept| keys_in(kept)),
        );
        let opened = self.history.opened(&self.machine.name);
        opened.iter().for_each(|journal| self.ledger.saw(journal));
        let before = std::mem::replace(
            &mut self.held,
            Held {
                wipes,
                opened: opened.len(),
                keys,
            },
        );
        let dropped = &before.keys - &self.held.keys;
        if before.wipes == wipes && !dropped.is_empty() {
            let meanwhile = opened[before.opened.saturating_sub(1)..]
                .iter()
                .map(|it| it.identity().key);
            self.ledger
                .dropped(&self.machine.name, dropped, meanwhile.collect());
        }
    }

    /// Checks the journals that the adapter has served one after the other, without losing its data
    /// directory.
    pub fn check_succession(&self) {
        for pair in self
            .machine
            .served()
            .windows(2)
            .filter(|pair| pair[0].wipes == pair[1].wipes)
        {
            self.ledger
                .check_succession(&self.machine.name, pair[0].journal, pair[1].journal);
        }
    }
}

impl Recovery {
    pub(super) fn look_at_adapters(&mut self) {
        self.adapters.iter_mut().for_each(Adapter::look);
    }

    /// Waits until an adapter acknowledges a write.
    pub(super) async fn write_through(&self, number: usize, wait: Wait) -> anyhow::Result<()> {
        let adapter = &self.adapters[number];
        let writes = async || {
            ensure!(
                adapter.machine.apply_status().is_some(),
                "it does not serve"
            );
            ensure!(adapter.put().await, "the write fails");
            Ok(())
        };
        wait.until(&format!("{} takes a write", adapter.machine.name), writes)
            .await
    }

    /// The adapters that serve.
    pub(super) fn running_adapters(&self) -> Vec<usize> {
        (0..self.adapters.len())
            .filter(|number| self.adapters[*number].machine.apply_status().is_some())
            .collect()
    }

    /// Ends an adapter's process. The machine starts the next one, if it is enabled.
    fn end_process(&mut self, number: usize, end: End) {
        self.look_at_adapters();
        let machine = &self.adapters[number].machine;
        self.ledger.adapter_fails(&machine.name);
        machine.end(end);
    }

    /// Ends an adapter's process. The adapter stays down until [`Recovery::restart_all`].
    pub(super) fn stop_adapter(&mut self, number: usize, end: End) {
        self.adapters[number].machine.set_enabled(false);
        self.end_process(number, end);
    }

    /// Ends an adapter's process, and waits until the next one has started, if the machine is
    /// enabled.
    pub(super) async fn end_adapter(&mut self, number: usize, end: End) {
        let machine = self.adapters[number].machine.clone();
        let starts = machine.starts();
        let was_enabled = machine.is_enabled();
        self.log(format_args!("ends {}: {end:?}", machine.name));
        self.end_process(number, end);
        loop {
            sleep(Duration::from_millis(5)).await;
            if !was_enabled || machine.starts() > starts {
                return;
            }
        }
    }

    /// Gives an adapter the addresses of the site that is in use, and restarts it cleanly if they
    /// are new to it.
    pub(super) async fn point_at_site(&mut self, number: usize) {
        let endpoints = self.addresses();
        let adapter = &mut self.adapters[number];
        adapter.machine.configure(&endpoints, self.joins_existing);
        if std::mem::replace(&mut adapter.endpoints, endpoints) != adapter.endpoints {
            self.end_adapter(number, End::Stop).await;
        }
    }
}

/// The keys in the store of a data directory.
fn keys_in(directory: &InMemoryDirectory) -> BTreeSet<Bytes> {
    let rows = directory.open().and_then(|it| {
        it.scan(
            VersionId::default(),
            VersionId::end_of(Revision::MAX),
            usize::MAX,
            usize::MAX,
        )
    });
    rows.expect("the ordered map cannot fail")
        .into_iter()
        .map(|row| Bytes::copy_from_slice(&row.key))
        .collect()
}
