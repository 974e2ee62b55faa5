//! An operator who returns nodes to old images of their disks (ADR 40).
//!
//! One such node beside a working majority is no fork, and the cluster heals. A majority of them
//! begins a second branch, in which revisions get a second meaning. The invariant is that **no
//! revision has two meanings unless a fork was reported as soon as the two branches met**: a
//! process that holds a write of the first branch answers nothing from the second one, and reports
//! the fork. The [`Ledger`](super::ledger::Ledger) checks each branch by itself.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use etcd_recovery::archive::store::Timeline;
use etcd_recovery::blocked::BlockedCause;
use etcd_replica::env::DataDirectory;
use journal_client::{JournalDescription, ReadJournal};
use journal_log::disk::fault::FaultDisk;
use proto::Position;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::time::sleep;

use super::adapters::{Adapter, CALL_TIMEOUT};
use super::operator::Flags;
use super::sources::Kill;
use super::{OPERATOR, RECOVERS, REPLACE_AFTER, Recovery, Wait, archiver};
use crate::etcd::machine::End;

/// The wait for a process that can reach the other branch. It covers the timeouts of connections
/// that were cut.
const MEETS: Wait = Wait {
    within: Duration::from_secs(20),
    every: Duration::from_millis(100),
};
/// The wait for an event that only some worlds have.
const MAYBE: Wait = Wait {
    within: Duration::from_secs(8),
    every: Duration::from_millis(100),
};

/// The processes that hold the first branch.
struct Holders {
    journal: JournalDescription,
    adapters: Vec<usize>,
    /// The slot of the node that has kept its disk.
    node: Option<usize>,
    /// The end of the archive, if it is beyond the images.
    archived: Option<Position>,
}

impl Adapter {
    fn has_reported_fork(&self) -> bool {
        self.machine
            .directory()
            .0
            .record()
            .is_ok_and(|record| record.is_some_and(|it| it.contradiction().is_some()))
    }
}

impl Recovery {
    pub(super) async fn images(&mut self) -> anyhow::Result<()> {
        if self.rng.random_bool(0.25) {
            self.roll_by_readiness().await?;
        }
        let mut slots: Vec<usize> = (0..self.slots.len()).collect();
        slots.shuffle(&mut self.rng);
        if self.rng.random_bool(0.3) {
            return self.one_node_goes_back(slots[0]).await;
        }
        let keeps_disk = self.rng.random_bool(0.6).then(|| slots.pop()).flatten();
        let holders = self.majority_goes_back(&slots, keeps_disk).await?;
        self.branches_meet(&holders).await?;
        self.end_fork(&holders).await
    }

    /// A snapshot of a running machine's volume, with or without the writes that are not synced
    /// yet.
    fn image(&mut self, slot: usize) -> FaultDisk {
        let disk = self.slots[slot].machine.disk();
        if self.rng.random() {
            disk.durable()
        } else {
            disk.fork()
        }
    }

    pub(super) fn put_image(&self, slot: usize, image: FaultDisk) {
        self.world
            .trace
            .counted("old-image", &self.slots[slot].name);
        self.slots[slot].machine.put_disk(image);
        self.power_on(slot);
    }

    async fn one_node_goes_back(&mut self, slot: usize) -> anyhow::Result<()> {
        let image = self.image(slot);
        self.pause(Duration::from_millis(200), Duration::from_secs(2))
            .await;
        self.power_off(slot).await;
        // Both other nodes have all entries after this write.
        self.write_through(0, RECOVERS).await?;
        let retired = self.count("retirement");
        self.put_image(slot, image);
        sleep(REPLACE_AFTER).await;
        self.heals().await?;
        if self.count("retirement") > retired {
            self.world
                .trace
                .counted("healed-by-itself", &self.slots[slot].name);
        }
        Ok(())
    }

    /// Lets the nodes in `slots` begin a second branch, which the holders of the first one may not
    /// reach yet.
    async fn majority_goes_back(
        &mut self,
        slots: &[usize],
        node: Option<usize>,
    ) -> anyhow::Result<Holders> {
        let mut adapters: Vec<usize> = (0..self.adapters.len()).collect();
        // A killed adapter then has a store from before the images, and only its mark shows what it
        // has served.
        self.adapters
            .iter()
            .for_each(|adapter| adapter.machine.flush());
        if self.rng.random_bool(0.7) {
            let early = adapters.pop().context("the world has no adapter")?;
            self.stop_adapter(early, End::Kill);
            sleep(Duration::from_millis(10)).await;
        }
        let images: Vec<FaultDisk> = slots.iter().map(|slot| self.image(*slot)).collect();
        self.write_through(0, RECOVERS).await?;
        let journal = RECOVERS
            .until("the journal answers", async || {
                self.look_at_journal().await.context("no")
            })
            .await?;
        self.pause(Duration::ZERO, Duration::from_secs(2)).await;
        for &number in &adapters {
            self.write_through(number, RECOVERS).await?;
        }
        sleep(Duration::from_millis(500)).await;

        self.log("returns a majority to its images");
        for slot in 0..self.slots.len() {
            self.power_off(slot).await;
        }
        for &number in &adapters {
            self.adapters[number]
                .history
                .allow_exit("it is not the same journal, or it lost entries");
            match self.rng.random_range(0..4) {
                0 => self.stop_adapter(number, End::Kill),
                1 => self.stop_adapter(number, End::Stop),
                2 => self.partition(&[self.adapters[number].machine.host], true),
                _ => {}
            }
        }
        if self.rng.random() {
            self.partition(&archiver::HOSTS, true);
        }
        sleep(2 * CALL_TIMEOUT).await;
        let archived = self
            .archive_end(&journal)
            .await
            .filter(|end| *end > journal.tail);
        self.world.trace.counted("two-branches", journal.tail);
        self.ledger.suspend();
        self.ledger.resume();
        self.members
            .forget_branch(node.map(|slot| self.slots[slot].machine.host));
        slots
            .iter()
            .zip(images)
            .for_each(|(slot, image)| self.put_image(*slot, image));

        let works = async || {
            ensure!(self.has_majority().await, "the catalogue has no leader");
            let cluster = self.client(OPERATOR);
            Ok(cluster.journal_with_id(journal.id).check_tail().await?)
        };
        RECOVERS.until("the images form a majority", works).await?;
        // The second branch stays shorter than the first one, or outgrows it, or is even trimmed
        // beyond its end.
        for number in (0..self.adapters.len()).filter(|number| !adapters.contains(number)) {
            self.adapters[number].machine.set_enabled(true);
            self.write_through(number, RECOVERS).await?;
            self.pause(Duration::ZERO, Duration::from_secs(4)).await;
            let is_trimmed = async || {
                self.look_at_journal()
                    .await
                    .filter(|it| it.start > journal.tail)
                    .context("no")
            };
            if journal.tail.0 % 4 == 0 && MAYBE.until("it is trimmed", is_trimmed).await.is_ok() {
                self.world.trace.counted("trimmed-fork", journal.tail);
            }
        }
        Ok(Holders {
            journal,
            adapters,
            node,
            archived,
        })
    }

    async fn archive_end(&self, journal: &JournalDescription) -> Option<Position> {
        self.surroundings
            .archive
            .contents(Timeline::of(journal))
            .await
            .ok()?
            .end()
    }

    async fn branches_meet(&mut self, holders: &Holders) -> anyhow::Result<()> {
        self.reconnect();
        self.restart_all();
        let reported = MEETS
            .until("every holder reports the fork", async || {
                self.all_report(holders).await
            })
            .await;
        // The report outlasts a restart.
        for &number in &holders.adapters {
            if self.rng.random_bool(0.3) {
                self.end_adapter(number, End::Kill).await;
            }
        }
        self.pause(CALL_TIMEOUT, 2 * REPLACE_AFTER).await;
        for adapter in holders
            .adapters
            .iter()
            .map(|number| &self.adapters[*number])
        {
            if self.ledger.has_answers_from(&adapter.machine.name) {
                bail!(
                    "revisions have two meanings: {} has answered from both branches",
                    adapter.machine.name
                );
            }
        }
        if holders.archived.is_some() {
            let end = self.archive_end(&holders.journal).await;
            ensure!(
                end == holders.archived,
                "revisions have two meanings: the archive holds both branches"
            );
        }
        reported?;
        self.all_report(holders)
            .await
            .context("a report has ended")?;
        for number in (0..self.adapters.len()).filter(|number| !holders.adapters.contains(number)) {
            self.write_through(number, RECOVERS)
                .await
                .context("the fork has stopped the working majority")?;
        }
        Ok(())
    }

    async fn all_report(&self, holders: &Holders) -> anyhow::Result<()> {
        for adapter in holders
            .adapters
            .iter()
            .map(|number| &self.adapters[*number])
        {
            ensure!(
                adapter.has_reported_fork(),
                "{} reports none",
                adapter.machine.name
            );
        }
        ensure!(
            holders.archived.is_none() || self.archivers[0].is_forked(),
            "the archiver reports none"
        );
        if let Some(slot) = holders.node.map(|slot| &self.slots[slot]) {
            let status = self
                .client(OPERATOR)
                .admin()
                .status(&slot.address.address())
                .await?;
            ensure!(
                status.fork.is_some(),
                "{} reports {:?}",
                slot.name,
                status.troubles
            );
        }
        Ok(())
    }

    /// Runs `recover`, and chooses any copy. The forked adapters keep their stores.
    async fn end_fork(&mut self, holders: &Holders) -> anyhow::Result<()> {
        self.ledger.suspend();
        let asked = self.recover(&Flags::default(), Kill::Never).await;
        ensure!(
            asked
                .as_ref()
                .is_err_and(|it| it.cause == BlockedCause::Forked),
            "`recover` has not asked for a choice"
        );
        let mut copies: Vec<_> = self
            .adapters
            .iter()
            .map(|it| (it.machine.name.clone(), it.keys()))
            .collect();
        let stores = copies.clone();
        copies.extend(
            self.slots
                .iter()
                .map(|slot| (slot.name.clone(), Default::default())),
        );
        let (name, keys) = copies
            .choose(&mut self.rng)
            .context("there is no copy")?
            .clone();
        let flags = Flags {
            continues: Some(name),
            ..Flags::default()
        };
        let recovers = async || Ok(self.recover(&flags, Kill::Never).await?);
        RECOVERS.until("`recover` ends the fork", recovers).await?;
        self.heals().await?;
        let missing = &keys - &self.all_serve().await?;
        ensure!(missing.is_empty(), "the chosen branch has lost {missing:?}");
        for &number in &holders.adapters {
            let (name, keys) = &stores[number];
            let held = self.adapters[number].all_keys();
            ensure!(
                keys.is_subset(&held),
                "{name} has destroyed its copy of the first branch"
            );
        }
        self.world
            .trace
            .counted("ended-fork", format_args!("{flags:?}"));
        self.pause(CALL_TIMEOUT, CALL_TIMEOUT).await;
        self.ledger.resume();
        Ok(())
    }
}
