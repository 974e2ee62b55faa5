//! An operator who replaces or restarts the nodes one by one, waits only for readiness, and
//! mistypes addresses. This must never cost the majority: while one node is down, the other two
//! acknowledge a write.

use std::time::Duration;

use anyhow::{Context, ensure};
use journal_client::MembershipChange;
use proto::NodeId;
use rand::RngExt;
use rand::seq::SliceRandom;
use tokio::time::timeout;

use super::{OPERATOR, RECOVERS, Recovery, Wait};
use crate::wire::Host;

/// The operator asks often, so that a node that is ready too early is caught. The limit is below
/// the time after which silence alone leads to a step.
const READY: Wait = Wait {
    within: Duration::from_secs(25),
    every: Duration::from_millis(50),
};
/// No machine has this address.
const NOWHERE: Host = Host(99);

impl Recovery {
    pub(super) async fn roll_by_readiness(&mut self) -> anyhow::Result<()> {
        let mut slots: Vec<usize> = (0..self.slots.len()).collect();
        slots.shuffle(&mut self.rng);
        for &slot in &slots {
            self.wait_ready(slot).await?;
        }
        for (turn, &slot) in slots.iter().enumerate() {
            self.log(format_args!(
                "takes {} down, because the node before it is ready",
                self.slots[slot].name
            ));
            self.power_off(slot).await;
            if self.rng.random_bool(0.3) {
                self.mistype_address(
                    slots[(turn + 1) % slots.len()],
                    slots[(turn + 2) % slots.len()],
                )
                .await?;
            }
            self.write_through(0, RECOVERS)
                .await
                .context("the quorum is lost")?;
            if self.rng.random_bool(0.7) {
                self.lose_disks(&[slot], false).await;
            }
            self.power_on(slot);
            self.wait_ready(slot).await?;
        }
        self.world.trace.counted("rolled", slots.len());
        Ok(())
    }

    /// Returns the node's id.
    async fn wait_ready(&self, slot: usize) -> anyhow::Result<NodeId> {
        let admin = self.client(OPERATOR).admin();
        let address = self.slots[slot].address.address();
        let is_ready = async || {
            let status = admin.status(&address).await?;
            ensure!(status.ready, "{:?}", status.troubles);
            Ok(NodeId(status.node_id))
        };
        READY
            .until(&format!("{} is ready", self.slots[slot].name), is_ready)
            .await
    }

    /// Gives a running node an address at which another node answers, or none.
    async fn mistype_address(&mut self, slot: usize, other: usize) -> anyhow::Result<()> {
        let node = self.wait_ready(slot).await?;
        let address = if self.rng.random() {
            NOWHERE
        } else {
            self.slots[other].address
        }
        .address();
        let admin = self.client(OPERATOR).admin();
        let answer = timeout(
            Duration::from_secs(2),
            admin.change_members(MembershipChange::SetAddress { node, address }),
        )
        .await;
        self.world
            .trace
            .counted("mistyped-address", format_args!("{answer:?}"));
        ensure!(!matches!(answer, Ok(Ok(_))), "a wrong address was recorded");
        Ok(())
    }
}
