//! What happens in a world. A scripted story has no operator. It injects one kind of fault, and
//! checks what the cluster does about it, and what it leaves alone. It then ends like a random
//! world, with all invariants.

use std::time::Duration;

use anyhow::{Context, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep};

use super::ledger::Excuse;
use super::{HOLD, REPLACE_AFTER, Recovery, Wait};
use crate::etcd::machine::End;
use crate::profile::Profile;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Story {
    /// Random disasters, and an operator who makes mistakes. The world has two sites, no spares and
    /// no recovery.
    Disasters,
    /// Random faults, and no operator.
    Healing,
    /// Random faults, and an operator whose restore races the recovery.
    Mixed,
    /// An operator returns one node, a majority or all nodes to old images of their disks.
    Images,
    /// An operator has two journals, and starts everything from copies of running directories, or
    /// loses a majority.
    Copies,
    /// An operator grows a cluster from one node, shrinks it and replaces nodes, until a machine is
    /// lost for good.
    Resizing,
    /// An operator restores production's archive on a second site, while the bucket has faults.
    /// Then production is lost.
    Drills,
    /// A spare takes the place of a dead voter within 40 s, and the voter returns as a spare. This
    /// story alone runs with the default of `replace-after`.
    VoterKilled,
    /// Each node in turn is down for longer than `replace-after`. No node gets its data anew.
    RollingReboot,
    /// Partitions of random shapes, each longer than all waits, cause no recovery and no removal.
    Partitions,
    /// The spare or the catalogue's leader dies during an exchange.
    BrokenExchange,
    /// A zone fails, and the only spare is in the zone of another voter. No exchange happens.
    ZoneFails,
    /// A node returns empty again and again, and waits longer for each admission.
    AlwaysEmpty,
    /// The volumes of one or two nodes are missing for a random time.
    MissingVolumes,
    /// Two disks are lost. The survivor is current or stale, and the adapters keep or lose their
    /// stores.
    TwoDisksLost,
    /// The survivor is a deposed leader, whose log ends in entries that were never committed.
    DeposedSurvivor,
    /// All disks of the nodes are lost.
    OnlyAdapters,
    /// All disks of the nodes and all stores of the adapters are lost.
    OnlyArchive,
    /// The old majority runs on behind a partition, and the fence says so. No node retires.
    TwinsFenced,
    /// The old majority runs on behind a partition, and the fence denies it. The old side is
    /// superseded, and the loss is reported.
    TwinsDenied,
    /// Two archivers recover, and are killed at random steps. An adapter starts in the middle.
    RecoverersKilled,
}

/// The checks that a cluster needs to judge a node: twice `replace-after`.
const WINDOW: Duration = REPLACE_AFTER.saturating_mul(2);
/// The wait for an event that a story expects.
const EXPECTED: Wait = Wait {
    within: Duration::from_secs(60),
    every: Duration::from_millis(50),
};

impl Story {
    pub fn is_random(self) -> bool {
        self == Story::Healing || self.has_operator()
    }

    pub(super) fn has_operator(self) -> bool {
        matches!(
            self,
            Story::Disasters
                | Story::Mixed
                | Story::Images
                | Story::Copies
                | Story::Resizing
                | Story::Drills
        )
    }

    pub fn set(self, profile: &mut Profile, rng: &mut StdRng) {
        if self == Story::Disasters {
            (profile.extra_nodes, profile.two_sites) = (profile.nodes, true);
            return;
        }
        if self.is_random() && self.zones().is_none() && rng.random_bool(0.1) {
            profile.nodes = 5;
        }
        // Two machines for spares, and enough for the twins of a majority.
        (profile.extra_nodes, profile.heals) = (2 + profile.nodes / 2 + 1, true);
        if self == Story::Resizing {
            (profile.nodes, profile.extra_nodes) = (1, 3);
        }
        if self == Story::Drills {
            (profile.extra_nodes, profile.two_sites) = (profile.nodes, true);
        }
        // The smallest sizes that adapters accept, because filling new segments with zeros costs
        // CPU time.
        (profile.sizes.entry_bytes_max, profile.sizes.segment_bytes) = (192 << 10, 384 << 10);
    }

    /// The zones of the voters and the spares, if the story needs certain ones.
    pub(super) fn zones(self) -> Option<Vec<usize>> {
        match self {
            Story::VoterKilled
            | Story::RollingReboot
            | Story::BrokenExchange
            | Story::AlwaysEmpty
            | Story::Resizing => Some(vec![0, 1, 2, 3]),
            Story::ZoneFails => Some(vec![0, 1, 2, 1]),
            Story::Disasters | Story::Images | Story::Copies | Story::Drills => Some(vec![0, 1, 2]),
            _ => None,
        }
    }
}

impl Recovery {
    /// Injects the faults of a story. Returns the kinds of events that must never have happened
    /// when the world ends.
    pub(super) async fn tell(&mut self, story: Story) -> anyhow::Result<&'static [&'static str]> {
        const NOTHING_COPIED: &[&str] = &[
            "admit",
            "remove",
            "retirement",
            "recovery",
            "page",
            "lost-write",
        ];
        const NOTHING_LOST: &[&str] = &["page", "lost-write"];
        self.members.look();
        let voter = *self
            .voters()
            .choose(&mut self.rng)
            .context("the cluster has no voters")?;
        Ok(match story {
            Story::Disasters => {
                self.disasters().await?;
                &[]
            }
            Story::Mixed => {
                self.races().await?;
                &[]
            }
            Story::Images => {
                self.images().await?;
                &["lost-write"]
            }
            Story::Copies => {
                self.copies().await?;
                &["lost-write"]
            }
            Story::Resizing => {
                self.resize().await?;
                &["lost-write"]
            }
            Story::Drills => {
                self.drills().await?;
                &[]
            }
            Story::Healing => {
                self.random_faults().await;
                &[]
            }
            Story::VoterKilled => {
                self.voter_killed(voter).await?;
                NOTHING_COPIED
            }
            Story::RollingReboot => {
                for slot in 0..self.slots.len() {
                    self.power_off(slot).await;
                    sleep(WINDOW * 2).await;
                    self.power_on(slot);
                    self.heals().await?;
                    self.pause(Duration::ZERO, WINDOW * 2).await;
                }
                NOTHING_COPIED
            }
            Story::Partitions => {
                for _ in 0..6 {
                    self.random_partition();
                    self.pause(HOLD * 2, HOLD * 4).await;
                    if self.rng.random_bool(0.7) {
                        self.reconnect();
                    }
                }
                NOTHING_COPIED
            }
            Story::BrokenExchange => {
                self.broken_exchange(voter).await?;
                NOTHING_COPIED
            }
            Story::ZoneFails => {
                self.lose_zone(0).await;
                sleep(WINDOW * 4).await;
                ensure!(
                    self.count("exchange") == 0,
                    "the spare in the zone of another voter was given a vote"
                );
                NOTHING_COPIED
            }
            Story::AlwaysEmpty => {
                self.always_empty().await?;
                NOTHING_LOST
            }
            Story::MissingVolumes => {
                let slots = if self.rng.random_bool(0.5) {
                    vec![voter]
                } else {
                    self.majority()
                };
                self.lose_disks(&slots, true).await;
                self.pause(Duration::ZERO, HOLD * 4).await;
                self.return_volumes().await;
                NOTHING_LOST
            }
            Story::TwoDisksLost => {
                self.two_disks_lost().await?;
                NOTHING_LOST
            }
            Story::DeposedSurvivor => {
                self.deposed_survivor().await?;
                NOTHING_LOST
            }
            Story::OnlyAdapters => {
                self.adapters[0].put().await;
                self.lose_disks(&(0..self.slots.len()).collect::<Vec<_>>(), false)
                    .await;
                self.expect("recovery", 1).await?;
                NOTHING_LOST
            }
            Story::OnlyArchive => {
                self.adapters[0].put().await;
                (0..self.adapters.len()).for_each(|adapter| self.stop_adapter(adapter, End::Power));
                self.lose_disks(&(0..self.slots.len()).collect::<Vec<_>>(), false)
                    .await;
                self.restart_all();
                self.expect("recovery", 1).await?;
                &["page"]
            }
            Story::TwinsFenced => {
                let slots = self.majority();
                self.make_twins(&slots);
                // In this time a recovery would be complete, and both sides would take writes.
                sleep(HOLD * 14).await;
                ensure!(self.count("fence-refusal") > 0, "the fence has not refused");
                ensure!(
                    self.count("retirement") == 0,
                    "a node retired although the fence refused"
                );
                NOTHING_LOST
            }
            Story::TwinsDenied => {
                self.twins_denied().await?;
                &["page"]
            }
            Story::RecoverersKilled => {
                self.recoverers_killed().await?;
                NOTHING_LOST
            }
        })
    }

    /// Waits until an event of this kind has happened `times` times.
    async fn expect(&self, kind: &str, times: u64) -> anyhow::Result<()> {
        let has_happened = async || {
            self.members.look();
            (self.count(kind) >= times)
                .then_some(())
                .context("it has not")
        };
        EXPECTED
            .until(&format!("this happens: {kind}"), has_happened)
            .await
    }

    async fn voter_killed(&mut self, voter: usize) -> anyhow::Result<()> {
        let killed = Instant::now();
        self.power_off(voter).await;
        self.expect("exchange", 1).await?;
        // The cluster now survives the loss of a second voter, which proves that the spare votes.
        sleep(Duration::from_secs(2)).await;
        ensure!(
            killed.elapsed() <= Duration::from_secs(40),
            "the exchange took {:?}",
            killed.elapsed()
        );
        self.power_off((voter + 1) % 3).await;
        self.write_through(0, EXPECTED).await?;
        self.restart_all();
        self.heals().await?;
        ensure!(
            !self.voters().contains(&voter),
            "the old voter did not return as a spare"
        );
        Ok(())
    }

    async fn broken_exchange(&mut self, voter: usize) -> anyhow::Result<()> {
        self.power_off(voter).await;
        self.expect("exchange", 1).await?;
        self.pause(Duration::ZERO, Duration::from_millis(400)).await;
        let victim = if self.rng.random_bool(0.5) {
            self.leader(true)
        } else {
            None
        };
        self.power_off(victim.unwrap_or(3)).await;
        self.pause(Duration::ZERO, WINDOW * 2).await;
        if self.rng.random_bool(0.5) {
            self.power_on(voter);
            sleep(WINDOW * 2).await;
        }
        Ok(())
    }

    async fn always_empty(&mut self) -> anyhow::Result<()> {
        for admissions in 1..=4 {
            self.lose_disks(&[3], false).await;
            self.expect("admit", admissions).await?;
            self.heals().await?;
        }
        let times = self.members.times_of("admit");
        for (pair, doublings) in times.windows(2).zip(0..) {
            let gap = Duration::from_millis(pair[1] - pair[0]);
            let backoff = WINDOW * (1 << doublings);
            ensure!(
                gap >= backoff.mul_f64(0.9),
                "admissions follow each other without a backoff: {times:?}"
            );
        }
        Ok(())
    }

    async fn two_disks_lost(&mut self) -> anyhow::Result<()> {
        let slots = self.majority();
        if self.rng.random_bool(0.6) {
            self.leave_behind_all_but(&slots).await;
        } else {
            // Only the survivor has the last write, which the archive gets later than this.
            self.write_through(0, EXPECTED).await?;
            sleep(Duration::from_millis(50)).await;
            (0..self.adapters.len()).for_each(|adapter| self.stop_adapter(adapter, End::Power));
            sleep(Duration::from_millis(50)).await;
        }
        self.lose_disks(&slots, false).await;
        self.reconnect();
        self.restart_all();
        self.expect("recovery", 1).await
    }

    async fn deposed_survivor(&mut self) -> anyhow::Result<()> {
        let leader = self.leader(false).context("the journal has no leader")?;
        // The leader still receives the adapters' entries, which they then resend to its successor.
        let deposed = self.slots[leader].machine.host;
        for other in self.slots.iter().map(|slot| slot.machine.host) {
            self.world.wire.cut(deposed, other);
            self.world.wire.cut(other, deposed);
        }
        tokio::join!(self.adapters[0].put(), self.adapters[1].put());
        self.write_through(0, EXPECTED).await?;
        let others: Vec<usize> = (0..self.slots.len())
            .filter(|slot| *slot != leader)
            .collect();
        self.lose_disks(&others, false).await;
        self.reconnect();
        self.expect("recovery", 1).await
    }

    async fn twins_denied(&mut self) -> anyhow::Result<()> {
        let slots = self.majority();
        self.ledger.allow(Excuse::FenceLies);
        self.make_twins(&slots);
        self.expect("recovery", 1).await?;
        // Both sides take writes now.
        self.write_through(1, EXPECTED).await?;
        self.write_through(0, EXPECTED).await?;
        let retired = self.count("retirement");
        self.reconnect();
        self.expect("retirement", retired + slots.len() as u64)
            .await?;
        self.heals().await
    }

    async fn recoverers_killed(&mut self) -> anyhow::Result<()> {
        self.archivers[1].restart();
        let slots = self.majority();
        self.leave_behind_all_but(&slots).await;
        self.stop_adapter(1, End::Kill);
        self.lose_disks(&slots, false).await;
        self.reconnect();
        self.expect("retirement", 1).await?;
        for _ in 0..self.rng.random_range(1..4) {
            for archiver in &self.archivers {
                archiver.kill_after(self.rng.random_range(0..150));
            }
            self.pause(Duration::ZERO, HOLD * 2).await;
            self.restart_all();
        }
        self.expect("recovery", 1).await
    }
}
