//! The story `drills`: a careful operator restores production's archive on a second site, whose
//! archiver has the same prefix. The [bucket](super::bucket) has its faults meanwhile, and at the
//! end production loses its quorum. In some worlds, the drill is held during that outage.
//!
//! 1. After its next listing, the moment that the archiver calls restorable is restored exactly.
//!    The archive then heals.
//! 2. Both archivers report the two branches, and neither deletes an object of the other.
//! 3. No restore and no recovery chooses the drill. The operator names production, which then has
//!    every acknowledged write that any of its copies had.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use etcd_recovery::archive::copy::ArchiveCopier;
use etcd_recovery::archive::moment::Moment;
use etcd_recovery::archive::store::Timeline;
use etcd_recovery::metrics::ArchiverMetrics;
use etcd_recovery::recover::WorkSpace;
use etcd_recovery::restore::{PointInTimeJournal, choose};
use etcd_recovery::transfer::DestinationJournal;
use etcd_replica::env::WallClock;
use journal_client::JournalFillingKind;
use proto::etcd::PutRequest;
use proto::etcd::kv_client::KvClient;
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};

use super::adapters::CALL_TIMEOUT;
use super::archiver::HOSTS;
use super::bucket::{Refuses, Side};
use super::site::connect;
use super::sources::{Source, keys_of};
use super::{HOLD, OPERATOR, RECOVERS, Recovery, name};
use crate::etcd::client::Endpoint;
use crate::etcd::history::CallHistory;
use crate::etcd::machine::{End, Machine, MachineOptions};
use crate::node::SimNode;
use crate::wire::Host;

/// The time between two listings of the archive, which is ten minutes in production.
pub const CHECK_EVERY: Duration = Duration::from_secs(2);
/// Production's `--keep`.
pub const KEEP: Duration = Duration::from_secs(8);
/// The time within which an archiver has listed the archive again.
const NEXT_CHECK: Duration = CHECK_EVERY.saturating_add(Duration::from_millis(1500));

const DRILL_ADAPTER: Host = Host(41);
const DRILL_CLIENT: Host = Host(112);
const DRILL_ARCHIVER: Host = Host(122);

/// The programs of the second site, apart from its nodes.
struct Drill {
    adapter: Arc<Machine>,
    archiver: JoinHandle<()>,
    metrics: Arc<ArchiverMetrics>,
}

impl Recovery {
    pub(super) async fn drills(&mut self) -> anyhow::Result<()> {
        self.pause(Duration::ZERO, KEEP).await;
        self.upset_bucket().await?;
        let production = self.restorable().context("nothing is restorable")?.0;
        // Then only production's own machines have its last writes.
        let is_archiver_cut_off = self.rng.random_bool(0.4);
        let mut held = None;
        if is_archiver_cut_off {
            self.partition(&[HOSTS[0]], true);
            self.write_through(0, RECOVERS).await?;
            if self.rng.random() {
                self.world.trace.counted("drill-in-outage", production);
                held = Some(self.lose_production(true).await?);
            }
        }
        let drill = self.hold_drill(is_archiver_cut_off).await?;
        if held.is_none() {
            self.write_through(0, RECOVERS).await?;
        }
        sleep(CHECK_EVERY).await;
        if !is_archiver_cut_off {
            self.both_report_branches(&drill).await?;
            for _ in 0..self.rng.random_range(0..3) {
                self.upset_bucket().await?;
            }
        }
        if self.rng.random() {
            self.end_drill(&drill).await;
        }
        let taken = self.surroundings.bucket.taken();
        ensure!(taken.is_empty(), "the other side has deleted {taken:?}");
        let held = match held {
            Some(held) => held,
            None => self.lose_production(is_archiver_cut_off).await?,
        };
        self.recover_production(production, held).await?;
        self.end_drill(&drill).await;
        self.log("deletes the drill's folder");
        for (_, path) in self.surroundings.bucket.objects_of(Side::Drill) {
            self.surroundings.bucket.lose(&path).await;
        }
        Ok(())
    }

    /// The timeline and the moment that production's archiver calls restorable.
    fn restorable(&self) -> Option<(Timeline, u64)> {
        let metrics = self.archivers[0].metrics();
        let restorable = metrics.restorable.lock();
        let time_ms = restorable.time_ms().filter(|it| *it > 0);
        restorable.timeline().zip(time_ms)
    }

    /// Restores what the archiver calls restorable. The ledger checks the state. Returns its keys.
    async fn restore_reported(&self) -> anyhow::Result<BTreeSet<Bytes>> {
        let Some((timeline, time_ms)) = self.restorable() else {
            self.world.trace.counted("unrestorable", "no moment");
            return Ok(BTreeSet::new());
        };
        let source = Source::Archive(Some(timeline), Moment::Time(time_ms));
        let (cluster, dialer) = connect(&self.world, OPERATOR, self.addresses());
        let read = timeout(HOLD, self.read(&source, &cluster, &dialer, &drop)).await;
        let content = read.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let content = content.with_context(|| format!("{source} is called restorable"))?;
        self.world.trace.counted("restored-moment", source);
        Ok(keys_of(&content)?.into_keys().collect())
    }

    /// Lets the bucket expire or lose objects, and refuse requests until the next listing.
    async fn upset_bucket(&mut self) -> anyhow::Result<()> {
        let bucket = self.surroundings.bucket.clone();
        let mut objects = bucket.objects_of(Side::Production);
        let mut refusals = vec![Refuses::Nothing, Refuses::Deletions];
        if self.rng.random_bool(0.4) {
            let age_max = self.rng.random_range(CHECK_EVERY..KEEP);
            objects.extend(bucket.objects_of(Side::Drill));
            objects.retain(|(age, _)| *age > age_max);
            let age = format_args!("{age_max:?}");
            self.world.trace.counted("expiry", age);
        } else {
            // The newest objects matter most.
            let newest = objects.into_iter().rev();
            let newest = newest.take(self.rng.random_range(3..20));
            let count = self.rng.random_range(1..3);
            objects = newest.sample(&mut self.rng, count);
            refusals.extend([Refuses::Writes; 2]);
        }
        for (_, path) in objects {
            self.world.trace.counted("lost-object", &path);
            bucket.lose(&path).await;
        }
        let refuses = *refusals.choose(&mut self.rng).expect("not empty");
        self.world
            .trace
            .event(format_args!("the bucket refuses {refuses:?}"));
        bucket.refuse(refuses);
        sleep(NEXT_CHECK).await;
        self.restore_reported().await?;

        bucket.refuse(Refuses::Nothing);
        let now_ms = self.world.trace.wall_clock_ms();
        let has_healed = async || {
            let restorable = self.restorable().filter(|(_, time_ms)| *time_ms > now_ms);
            restorable.context("it cannot restore the present")
        };
        RECOVERS.until("the archive heals", has_healed).await?;
        self.restore_reported().await.map(drop)
    }

    fn second_site(&self) -> &[Arc<SimNode>] {
        &self.world.nodes[self.slots.len()..]
    }

    /// Restores the archive on the second site, and writes there.
    async fn hold_drill(&mut self, has_same_period: bool) -> anyhow::Result<Drill> {
        let nodes = self.second_site();
        nodes.iter().for_each(|node| node.set_enabled(true));
        let endpoints = Vec::from_iter(nodes.iter().map(|node| node.host.address()));
        let world = self.world.clone();
        let archive = self.surroundings.bucket.archive_for(Side::Drill);
        let (cluster, _) = connect(&world, DRILL_ARCHIVER, endpoints.clone());
        let destination =
            DestinationJournal::new(cluster.clone(), name(), JournalFillingKind::Replacement);
        let restore = async || {
            destination.check().await?;
            let past = PointInTimeJournal::of_archive(&archive, None, None, Moment::Newest).await?;
            let mut content = past.replay(&WorkSpace::in_memory().env).await?;
            let now_ms = world.trace.wall_clock_ms();
            destination
                .publish(&mut content, now_ms, &mut |_, _| ())
                .await
        };
        let published = RECOVERS.until("the drill is restored", restore).await?;
        world
            .trace
            .counted("drill", Timeline::of(&published.description));

        // With a shorter period, a drill would take an archive without new entries for ended.
        let is_shorter = !has_same_period && self.rng.random();
        let copier = ArchiveCopier {
            every: self.surroundings.copy_every,
            checkpoint_every: self.surroundings.copy_every,
            check_every: CHECK_EVERY,
            keep: Some(if is_shorter { CHECK_EVERY * 2 } else { KEEP }),
            ..ArchiveCopier::new(cluster, name(), archive)
        };
        let metrics = copier.metrics.clone();
        let archiver = spawn_local(async move { drop(copier.run(pending::<()>()).await) });
        let trace = world.trace.clone();
        let options = MachineOptions {
            name: "drill".into(),
            host: DRILL_ADAPTER,
            endpoints,
            bug: None,
            uploads: Default::default(),
            clock: Some(WallClock::new(move || trace.wall_clock_ms())),
            seed: self.rng.random(),
        };
        let history = CallHistory::new(world.invariants.clone());
        let adapter = Machine::new(options, &world.wire, &world.trace, &history);
        adapter.set_enabled(true);
        let channel = Endpoint::new(&world.wire.boot(DRILL_CLIENT), &adapter).channel;
        // The ledger does not know this key, so it reports any state of production that has it.
        let put = async || {
            let request = PutRequest {
                key: "k/drill".into(),
                ..PutRequest::default()
            };
            let mut kv = KvClient::new(channel.clone());
            Ok(timeout(CALL_TIMEOUT, kv.put(request)).await??)
        };
        RECOVERS.until("the drill takes a write", put).await?;
        Ok(Drill {
            adapter,
            archiver,
            metrics,
        })
    }

    async fn both_report_branches(&self, drill: &Drill) -> anyhow::Result<()> {
        sleep(NEXT_CHECK).await;
        let production = self.archivers[0].metrics();
        ensure!(production.is_forked(), "production reports no drill");
        ensure!(drill.metrics.is_forked(), "the drill reports no original");
        let chosen = choose(&self.surroundings.archive, None, Moment::Newest).await;
        ensure!(chosen.is_err(), "a restore chooses between two branches");
        Ok(())
    }

    async fn end_drill(&self, drill: &Drill) {
        drill.archiver.abort();
        drill.adapter.set_enabled(false);
        drill.adapter.end(End::Power);
        for node in self.second_site() {
            node.halt(crate::node::End::Power, "the drill ends").await;
        }
    }

    /// Loses most or all of production's machines. Returns the keys that its archive holds.
    async fn lose_production(&mut self, leaves_survivor: bool) -> anyhow::Result<BTreeSet<Bytes>> {
        let held = self.restore_reported().await?;
        let nodes = self.slots.len();
        let is_total = !leaves_survivor && self.rng.random();
        let count = if is_total { nodes } else { nodes / 2 + 1 };
        let lost = (0..nodes).sample(&mut self.rng, count);
        if self.rng.random() {
            (0..self.adapters.len()).for_each(|adapter| self.stop_adapter(adapter, End::Power));
            sleep(Duration::from_millis(50)).await;
        }
        self.lose_disks(&lost, false).await;
        Ok(held)
    }

    /// The archiver has time to recover, and then the operator does.
    async fn recover_production(
        &mut self,
        production: Timeline,
        mut held: BTreeSet<Bytes>,
    ) -> anyhow::Result<()> {
        self.reconnect();
        self.restart_all();
        self.pause(Duration::ZERO, HOLD * 3).await;
        if let Some(cause) = self.archivers[0].page() {
            self.world.trace.counted("page", format_args!("{cause:?}"));
        }
        self.original = Some(production);
        held.extend(self.recover_by_the_page().await?);
        let served = self.all_serve().await?;
        let missing = &(&held & &self.ledger.acknowledged()) - &served;
        ensure!(
            missing.is_empty(),
            "the recovery has dropped writes that a copy held: {missing:?}"
        );
        Ok(())
    }

    /// The names of production's copies, as the operator reads them from the plan.
    pub(super) fn copies_of_original(&self) -> Option<Vec<String>> {
        let adapters = self.adapters.iter().filter(|it| !it.keys().is_empty());
        let mut names = Vec::from_iter(adapters.map(|it| it.machine.name.clone()));
        names.push(self.original?.to_string());
        names.extend(self.slots.iter().map(|slot| slot.name.clone()));
        Some(names)
    }
}
