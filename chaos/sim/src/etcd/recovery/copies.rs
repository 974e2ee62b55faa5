//! An operator who has a second journal, and who copies the directories of running processes.
//!
//! A copy takes time, so the nodes' disks in it are older than the adapters' directories. When the
//! operator puts it back, every adapter reports a fork. Whichever history the operator then
//! chooses, **the writes from before the copy must be there**, although the stores may lack them.
//! In the other worlds of this story, a majority of the disks is lost instead.
//!
//! Each command is told of the adapters of both journals, and **no journal may get the keys of the
//! other**. The [`Ledger`](super::ledger::Ledger) knows only the first journal.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use etcd_replica::env::{DataDirectory, WallClock};
use journal_client::TrimPolicy;
use proto::JournalName;
use proto::etcd::kv_client::KvClient;
use proto::etcd::{PutRequest, RangeRequest};
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use super::adapters::CALL_TIMEOUT;
use super::operator::Flags;
use super::sources::Kill;
use super::{OPERATOR, RECOVERS, Recovery};
use crate::etcd::client::Endpoint;
use crate::etcd::history::CallHistory;
use crate::etcd::machine::{End, Machine, MachineOptions};
use crate::wire::Host;

/// The machine of the second journal's adapter.
const ADAPTER: Host = Host(41);
/// The machine of that adapter's client.
const CLIENT: Host = Host(113);

fn events() -> JournalName {
    "events".parse().expect("a valid name")
}

/// Writes a key of the second journal. Each begins with `e/`.
async fn put(adapter: &Endpoint, key: &'static str) -> anyhow::Result<()> {
    let puts = async || {
        let request = PutRequest {
            key: key.into(),
            ..Default::default()
        };
        let mut kv = KvClient::new(adapter.channel.clone());
        timeout(CALL_TIMEOUT, kv.put(request)).await??;
        anyhow::Ok(())
    };
    RECOVERS.until("`events` takes a write", puts).await
}

/// All keys that an adapter serves.
async fn keys(adapter: &Endpoint) -> anyhow::Result<BTreeSet<Bytes>> {
    let lists = async || {
        let request = RangeRequest {
            key: Bytes::from_static(b"\0"),
            range_end: Bytes::from_static(b"\0"),
            keys_only: true,
            ..Default::default()
        };
        let mut kv = KvClient::new(adapter.channel.clone());
        let answer = timeout(CALL_TIMEOUT, kv.range(request)).await??;
        anyhow::Ok(answer.into_inner().kvs)
    };
    let found = RECOVERS.until("`events` answers a read", lists).await?;
    Ok(found.into_iter().map(|it| it.key).collect())
}

impl Recovery {
    pub(super) async fn copies(&mut self) -> anyhow::Result<()> {
        let second = self.start_events().await?;
        put(&second, "e/first").await?;
        if self.rng.random_bool(0.7) {
            self.start_from_copies(&second).await?;
        } else {
            put(&second, "e/copied").await?;
            let slots = self.majority();
            self.lose_disks(&slots, false).await;
            // The archiver recovers only the first journal.
            self.heals().await?;
            self.recover_journal(Some(events()), None).await?;
        }
        let served = keys(&second).await?;
        ensure!(
            served.iter().all(|key| key.starts_with(b"e/")),
            "`events` has the keys of another journal: {served:?}"
        );
        for key in ["e/first", "e/copied"] {
            ensure!(served.contains(key.as_bytes()), "`events` has lost {key}");
        }
        self.world.trace.counted("second-journal", served.len());
        // The rest of the world costs less without this adapter.
        second.machine.set_enabled(false);
        second.machine.end(End::Kill);
        Ok(())
    }

    /// Creates the second journal, and starts an adapter on it.
    async fn start_events(&mut self) -> anyhow::Result<Endpoint> {
        let admin = self.client(OPERATOR).admin();
        let name = events();
        let creates = async || anyhow::Ok(admin.create(&name, TrimPolicy::Checkpointed, 0).await?);
        RECOVERS.until("`events` exists", creates).await?;
        let trace = self.world.trace.clone();
        let options = MachineOptions {
            name: "e1".into(),
            host: ADAPTER,
            endpoints: self.addresses(),
            bug: None,
            uploads: Default::default(),
            clock: Some(WallClock::new(move || trace.wall_clock_ms())),
            seed: self.rng.random(),
        };
        let world = &self.world;
        let history = CallHistory::new(world.invariants.clone());
        let machine = Machine::new(options, &world.wire, &world.trace, &history);
        machine.set_journal(events());
        machine.set_enabled(true);
        Ok(Endpoint::new(&world.wire.boot(CLIENT), &machine))
    }

    async fn start_from_copies(&mut self, second: &Endpoint) -> anyhow::Result<()> {
        let mut machines: Vec<Arc<Machine>> =
            self.adapters.iter().map(|it| it.machine.clone()).collect();
        machines.push(second.machine.clone());
        machines.iter().for_each(|machine| machine.flush());
        self.pause(Duration::ZERO, Duration::from_secs(2)).await;
        self.write_through(0, RECOVERS).await?;
        put(second, "e/copied").await?;

        self.log("copies the running directories");
        let before = self.ledger.acknowledged();
        let disks = Vec::from_iter(self.slots.iter().map(|slot| slot.machine.disk().fork()));
        for number in 0..self.adapters.len() {
            self.write_through(number, RECOVERS).await?;
        }
        put(second, "e/late").await?;
        let mut directories = Vec::new();
        for machine in &machines {
            // The store is then further than the logs, and otherwise behind them.
            if self.rng.random_bool(0.25) {
                machine.flush();
            }
            directories.push(machine.directory().0.killed());
        }
        self.pause(Duration::ZERO, Duration::from_millis(500)).await;

        self.log("puts the copies back");
        self.ledger.suspend();
        for machine in &machines {
            machine.set_enabled(false);
            machine.end(End::Kill);
        }
        for slot in 0..self.slots.len() {
            self.power_off(slot).await;
        }
        sleep(2 * CALL_TIMEOUT).await;
        self.world.trace.counted("two-branches", "from copies");
        self.members.forget_branch(None);
        for (slot, disk) in disks.into_iter().enumerate() {
            self.put_image(slot, disk);
        }
        for (machine, directory) in machines.iter().zip(directories) {
            machine.put_directory(directory);
            machine.set_enabled(true);
        }
        let all_report = async || {
            for machine in &machines {
                let record = machine.directory().0.record()?;
                let is_forked = record.is_some_and(|it| it.fork.is_some());
                ensure!(is_forked, "{} reports none", machine.name);
            }
            anyhow::Ok(())
        };
        RECOVERS
            .until("every adapter reports the fork", all_report)
            .await?;

        let node = self.slots[0].name.clone();
        let mut names = Vec::from_iter(self.adapters.iter().map(|it| it.machine.name.clone()));
        names.push(node.clone());
        let chosen = names.choose(&mut self.rng).context("there is no copy")?;
        self.recover_journal(None, Some(chosen.clone())).await?;
        self.heals().await?;
        let missing = &before - &self.all_serve().await?;
        ensure!(
            missing.is_empty(),
            "writes from before the copy are lost: {missing:?}"
        );
        let chosen = if self.rng.random_bool(0.7) {
            second.machine.name.clone()
        } else {
            node
        };
        self.recover_journal(Some(events()), Some(chosen)).await?;
        self.world.trace.counted("ended-copy", before.len());
        self.pause(CALL_TIMEOUT, CALL_TIMEOUT).await;
        self.ledger.resume();
        Ok(())
    }

    /// Runs `recover` until it succeeds.
    async fn recover_journal(
        &mut self,
        journal: Option<JournalName>,
        continues: Option<String>,
    ) -> anyhow::Result<()> {
        let flags = Flags {
            journal,
            hints: vec![ADAPTER.address()],
            continues,
            ..Flags::default()
        };
        let recovers = async || anyhow::Ok(self.recover(&flags, Kill::Never).await?);
        RECOVERS
            .until("`recover` succeeds", recovers)
            .await
            .map(drop)
    }
}
