//! Random faults. They overlap, and follow each other both faster and slower than the cluster
//! heals.

use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::ledger::Excuse;
use super::{HOLD, REPLACE_AFTER, Recovery};
use crate::etcd::machine::End;

#[derive(Debug, Clone, Copy)]
pub enum Fault {
    LoseMachine,
    LoseDisk,
    LoseZone,
    LoseMajority,
    LoseAllDisks,
    Twins,
    Partition,
    LoseAdapter,
    KillArchiver,
    MachinesReturn,
    VolumesReturn,
}

/// The faults, each with its weight.
const FAULTS: [(Fault, u32); 11] = [
    (Fault::LoseMachine, 4),
    (Fault::LoseDisk, 4),
    (Fault::LoseZone, 3),
    (Fault::LoseMajority, 4),
    (Fault::LoseAllDisks, 1),
    (Fault::Twins, 1),
    (Fault::Partition, 2),
    (Fault::LoseAdapter, 2),
    (Fault::KillArchiver, 2),
    (Fault::MachinesReturn, 2),
    (Fault::VolumesReturn, 3),
];

impl Recovery {
    pub(super) async fn random_faults(&mut self) {
        for _ in 0..self.rng.random_range(2..5) {
            self.random_fault(|_| true).await;
        }
    }

    pub(super) async fn random_fault(&mut self, is_possible: fn(Fault) -> bool) {
        let weight = |(fault, weight): &(Fault, u32)| if is_possible(*fault) { *weight } else { 0 };
        let (fault, _) = *FAULTS
            .choose_weighted(&mut self.rng, weight)
            .expect("weights are valid");
        self.inject(fault).await;
        let healing = (REPLACE_AFTER + Duration::from_secs(4)).max(HOLD * 2);
        let longest = *[Duration::from_millis(500), healing, healing]
            .choose(&mut self.rng)
            .expect("not empty");
        self.pause(longest / 3, longest).await;
    }

    /// The slots of a random majority of the voters.
    pub(super) fn majority(&mut self) -> Vec<usize> {
        self.voters()
            .into_iter()
            .sample(&mut self.rng, self.world.profile.nodes / 2 + 1)
    }

    /// Cuts off all nodes except those in `slots`, so that they miss a write.
    pub(super) async fn leave_behind_all_but(&mut self, slots: &[usize]) {
        let others = (0..self.slots.len()).filter(|slot| !slots.contains(slot));
        self.partition(
            &others
                .map(|slot| self.slots[slot].machine.host)
                .collect::<Vec<_>>(),
            true,
        );
        for _ in 0..5 {
            if self.adapters[0].put().await {
                return;
            }
        }
    }

    pub(super) async fn inject(&mut self, fault: Fault) {
        // A write just before the fault is the one that the fewest copies have.
        self.adapters
            .choose(&mut self.rng)
            .expect("at least one adapter")
            .put()
            .await;
        self.world.trace.event(format_args!("FAULT {fault:?}"));
        let slot = self.rng.random_range(0..self.slots.len());
        let either = self.rng.random_bool(0.5);
        match fault {
            Fault::LoseMachine => self.power_off(slot).await,
            Fault::LoseDisk => self.lose_disks(&[slot], either).await,
            Fault::LoseZone => {
                let slots = self.lose_zone(self.slots[slot].zone).await;
                if either {
                    self.pause(Duration::ZERO, REPLACE_AFTER * 3).await;
                    self.lose_disks(&slots, false).await;
                }
            }
            Fault::LoseMajority => {
                let slots = self.majority();
                let is_stale = self.rng.random_bool(0.4);
                if is_stale {
                    self.leave_behind_all_but(&slots).await;
                }
                self.lose_disks(&slots, either).await;
                if is_stale {
                    self.reconnect();
                }
            }
            Fault::LoseAllDisks => {
                self.lose_disks(&(0..self.slots.len()).collect::<Vec<_>>(), either)
                    .await
            }
            Fault::Twins
                if self
                    .slots
                    .iter()
                    .all(|slot| slot.machine.host == slot.address) =>
            {
                let slots = self.majority();
                if either {
                    self.ledger.allow(Excuse::FenceLies);
                }
                self.make_twins(&slots);
                // The silent machines slow every survey down, so a recovery needs about six times
                // `HOLD` here.
                self.pause(HOLD, HOLD * 10).await;
                if self.rng.random_bool(0.5) {
                    self.reconnect();
                    self.pause(Duration::ZERO, HOLD).await;
                }
                self.power_off_twins().await;
                self.reconnect();
            }
            Fault::Twins => {}
            Fault::Partition => self.random_partition(),
            Fault::LoseAdapter => {
                let adapter = self.rng.random_range(0..self.adapters.len());
                self.stop_adapter(adapter, if either { End::Kill } else { End::Power });
            }
            Fault::KillArchiver => self.archivers[usize::from(either)].restart(),
            Fault::MachinesReturn => {
                self.reconnect();
                self.restart_all();
            }
            Fault::VolumesReturn => self.return_volumes().await,
        }
    }

    pub(super) fn random_partition(&mut self) {
        let side: Vec<_> = self
            .hosts()
            .into_iter()
            .filter(|_| self.rng.random_bool(0.4))
            .collect();
        let both_ways = self.rng.random_bool(0.7);
        self.partition(&side, both_ways);
    }
}
