//! An operator who grows a cluster from one node, shrinks it, and replaces its nodes, while groups
//! are founded and deleted. Every log has a delay of its own, the power fails, and one machine is
//! lost for good at any step.
//!
//! - **A reported change survives the loss of any minority,** so a majority of the new voters must
//!   have synced it in every group.
//! - **The documented commands end every outage.** While the catalogue has a quorum, the lost member
//!   can be removed or replaced, and checkpoints go on. Otherwise `recover` makes a new cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use journal_client::{AdminClient, MembershipChange, NodeStatus, RecordedMemberChange, TrimPolicy};
use journal_server::config::{Config, InitialCluster, StartMode};
use journal_server::journal::RaftGroup;
use journal_server::node::catalogue::RaftGroups;
use journal_server::state::Catalogue;
use proto::{JournalId, NodeId};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::site::Slot;
use super::{HEALS, OPERATOR, RECOVERS, Recovery, Wait};
use crate::node::End;
use crate::wire::Host;
use crate::world::fork;

/// The machine of the client that creates and deletes journals.
const CREATOR: Host = Host(112);
/// The operator looks often, so that a change that is reported too early is caught.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The time limit for one command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);
/// A catalogue that does not answer for this long has no quorum.
const ANSWERS: Wait = Wait {
    within: Duration::from_secs(15),
    every: Duration::from_millis(200),
};

/// What the operator wants to change. The numbers are slots.
#[derive(Debug, Clone, Copy)]
enum Resize {
    Add(usize),
    Promote(usize),
    Remove(usize),
    Replace { old: usize, new: usize },
}

/// The member that was lost for good.
struct LostMember {
    slot: usize,
    node: NodeId,
}

impl Recovery {
    pub(super) async fn resize(&mut self) -> anyhow::Result<()> {
        // With its list of one, the first machine would form a cluster whenever it is emptied.
        let first = self.slots[0].machine.clone();
        first.configure(Config {
            start: StartMode::Join,
            ..first.config()
        });
        let mut creator = JoinSet::new();
        let admin = self.client(CREATOR).admin();
        creator.spawn(create_and_delete(admin, fork(&mut self.rng)));
        let lost = self.resize_until_loss().await?;
        creator.shutdown().await;
        for slot in &self.slots {
            *slot.machine.log_delays() = Default::default();
        }
        if !self.get_over(&lost).await? {
            self.world.trace.counted("lost-quorum", lost.node);
            self.give_initial_cluster(lost.slot);
            first.end(End::Kill, "it loses its initial-cluster");
        }
        Ok(())
    }

    /// The first list is out of date, so the successor of the lost member gets a new one.
    fn give_initial_cluster(&self, slot: usize) {
        let Slot {
            name,
            address,
            machine,
            ..
        } = &self.slots[slot];
        let start = StartMode::Form(InitialCluster {
            members: [(name.clone(), address.address())].into(),
            token: "recovered".to_owned(),
        });
        machine.configure(Config {
            start,
            ..machine.config()
        });
        machine.end(End::Kill, "it gets an initial-cluster");
    }

    async fn resize_until_loss(&mut self) -> anyhow::Result<LostMember> {
        for _ in 0..self.rng.random_range(1..8) {
            let (resize, recorded) = self.begin_resize().await?;
            if self.rng.random_bool(0.5) {
                self.pause(Duration::ZERO, Duration::from_secs(1)).await;
                self.cut_power().await;
            }
            self.await_report(resize, recorded).await?;
        }
        let (resize, recorded) = self.begin_resize().await?;
        let longest = *[300, 1500, 6000].choose(&mut self.rng).expect("not empty");
        let time = Duration::from_millis(self.rng.random_range(0..longest));
        if let Ok(reported) = timeout(time, self.await_report(resize, recorded)).await {
            reported?;
        }
        let system = self.newest_groups()?.system().status();
        let member = system.nodes.iter().choose(&mut self.rng);
        let (node, member) = member.context("the cluster has no members")?;
        let slot = self.slot_named(&member.name)?;
        self.world.trace.counted("lost-machine", &member.name);
        let machine = self.slots[slot].machine.clone();
        self.take_disk(&machine, false).await;
        let node = NodeId(*node);
        Ok(LostMember { slot, node })
    }

    /// Requests a random change, under new delays. There is no record if the change has ended before
    /// any request was answered.
    async fn begin_resize(&mut self) -> anyhow::Result<(Resize, Option<RecordedMemberChange>)> {
        let groups = RECOVERS.until("a node runs", async || self.newest_groups());
        let catalogue = groups.await?.with_catalogue(Catalogue::clone);
        let resize = self.draw_resize(&catalogue)?;
        self.log(format_args!("wants to {resize:?}"));
        if let Resize::Add(new) | Resize::Replace { new, .. } = resize {
            self.lose_disks(&[new], false).await;
        }
        self.delay_logs(&catalogue);
        let id = |slot: usize| {
            let mut members = catalogue.members.iter();
            let member = members.find(|(_, it)| it.member.name == self.slots[slot].name);
            NodeId(*member.expect("the slot of a member").0)
        };
        let address = |slot: usize| self.slots[slot].address.address();
        let change = match resize {
            Resize::Add(slot) => MembershipChange::AddLearner {
                address: address(slot),
            },
            Resize::Promote(slot) => MembershipChange::Promote { node: id(slot) },
            Resize::Remove(slot) => MembershipChange::Remove { node: id(slot) },
            Resize::Replace { old, new } => MembershipChange::Replace {
                old: id(old),
                new_address: address(new),
            },
        };
        let admin = self.client(OPERATOR).admin();
        let request = async || {
            let answer = admin.change_members(change.clone()).await;
            // An earlier request may have taken effect without an answer.
            let now = self.newest_groups()?.with_catalogue(Catalogue::clone);
            let has_ended = now.members != catalogue.members && now.change.is_none();
            match answer {
                Err(_) if has_ended => Ok(None),
                answer => Ok(Some(answer?)),
            }
        };
        let recorded = HEALS.until("the change is recorded", request).await?;
        Ok((resize, recorded))
    }

    fn draw_resize(&mut self, catalogue: &Catalogue) -> anyhow::Result<Resize> {
        let mut voters = Vec::new();
        for record in catalogue.members.values() {
            let slot = self.slot_named(&record.member.name)?;
            if !record.voter {
                return Ok(Resize::Promote(slot));
            }
            voters.push(slot);
        }
        let old = *voters.choose(&mut self.rng).context("no node votes")?;
        let free = (0..self.slots.len()).filter(|slot| !voters.contains(slot));
        let Some(new) = free.choose(&mut self.rng) else {
            return Ok(Resize::Remove(old));
        };
        Ok(match self.rng.random_range(0..10) {
            0..2 => Resize::Replace { old, new },
            lot if lot >= 14 - 3 * voters.len() => Resize::Remove(old),
            _ => Resize::Add(new),
        })
    }

    /// Draws the delays of all logs anew. One log may stall for longer than any step waits.
    fn delay_logs(&mut self, catalogue: &Catalogue) {
        for slot in &self.slots {
            let longest = *[0, 20, 150].choose(&mut self.rng).expect("not empty");
            let mut delays = slot.machine.log_delays();
            delays.vary(self.rng.random(), Duration::from_millis(longest));
            let journal = catalogue.journals.keys().choose(&mut self.rng);
            let (group, seconds) = match self.rng.random_range(0..6) {
                0 => (JournalId::SYSTEM.0, 0.0..3.0),
                1 => (*journal.expect("the adapters have one"), 4.0..9.0),
                _ => continue,
            };
            delays.stall(
                group,
                Duration::from_secs_f64(self.rng.random_range(seconds)),
            );
        }
    }

    /// Cuts the power of some machines, or kills their nodes, which start again at once.
    async fn cut_power(&mut self) {
        let share = *[0.5, 1.0].choose(&mut self.rng).expect("not empty");
        for slot in &self.slots {
            if self.rng.random_bool(share) {
                // A kill loses the batches that are not written yet, and keeps everything else.
                let end = *[End::Kill, End::Power]
                    .choose(&mut self.rng)
                    .expect("not empty");
                slot.machine.end(end, "it crashes");
            }
        }
        self.world.trace.counted("power-cut", share);
    }

    /// Waits as `journal members --wait` does, and checks the groups whenever a command or a status
    /// reports the change. Then stops the node that has left.
    async fn await_report(
        &mut self,
        resize: Resize,
        recorded: Option<RecordedMemberChange>,
    ) -> anyhow::Result<()> {
        let admin = self.client(OPERATOR).admin();
        let deadline = Instant::now() + HEALS.within;
        let mut is_listed = false;
        while let Some(recorded) = &recorded
            && admin.remaining(recorded).await != Ok(None)
        {
            ensure!(Instant::now() < deadline, "{resize:?} does not finish");
            if !is_listed {
                let answers = admin.status_of_all().await;
                is_listed = answers.values().flatten().any(|it| self.lists(it, resize));
                if is_listed {
                    self.check_committed("a status");
                }
            }
            sleep(LOOK_EVERY).await;
        }
        self.check_committed("--wait");
        self.world
            .trace
            .counted("resized", format_args!("{resize:?}"));
        if let Resize::Remove(old) | Resize::Replace { old, .. } = resize {
            let machine = self.slots[old].machine.clone();
            self.take_disk(&machine, false).await;
        }
        Ok(())
    }

    /// Whether a status shows the new voter of a change as a voter.
    fn lists(&self, status: &NodeStatus, resize: Resize) -> bool {
        let (Resize::Promote(new) | Resize::Replace { new, .. }) = resize else {
            return false;
        };
        let Some(server) = self.slots[new].machine.server() else {
            return false;
        };
        let mut members = status.members.iter();
        members.any(|it| it.node_id == server.node_id.0 && it.role == "voter")
    }

    /// Checks that a majority of the catalogue's voters has synced that set of voters in every
    /// group. A node that does not run a group cannot be asked, and counts in favour.
    fn check_committed(&self, reporter: &str) {
        let Ok(groups) = self.newest_groups() else {
            return;
        };
        let catalogue = groups.with_catalogue(Catalogue::clone);
        let voters = catalogue.members.iter().filter(|(_, it)| it.voter);
        let voters: BTreeSet<u64> = voters.map(|(node, _)| *node).collect();
        let has_synced = |group: &RaftGroup| {
            let status = group.status();
            let durable = group.replica().log().durable();
            status.configs == [voters.clone()] && status.members_at <= durable.map(|it| it.position)
        };
        // A group that was founded with these voters has had no others.
        let changed = catalogue.journals.iter();
        let changed = changed.filter(|(_, it)| !it.voters.keys().eq(&voters));
        for id in changed.map(|(id, _)| *id).chain([JournalId::SYSTEM.0]) {
            let behind = self
                .running_groups()
                .filter(|it| voters.contains(&it.shared().node()))
                .filter(|it| it.get(id).is_ok_and(|group| !has_synced(&group)));
            if 2 * behind.count() >= voters.len() {
                self.world.invariants.violated(format!(
                    "{reporter} reports a change that group {id} has not committed"
                ));
            }
        }
    }

    /// Removes or replaces the lost member, and waits for a checkpoint. Returns false if that is
    /// impossible, because the catalogue has no quorum.
    async fn get_over(&mut self, lost: &LostMember) -> anyhow::Result<bool> {
        let deadline = Instant::now() + HEALS.within;
        let mut is_replaced = false;
        loop {
            let answers = async || self.has_majority().await.then_some(()).context("it fails");
            if ANSWERS.until("a list is answered", answers).await.is_err() {
                return Ok(false);
            }
            let catalogue = self.newest_groups()?.with_catalogue(Catalogue::clone);
            let is_member = catalogue.members.contains_key(&lost.node.0);
            if !is_member && catalogue.change.is_none() {
                break;
            }
            ensure!(
                Instant::now() < deadline,
                "the lost member cannot be removed: {:?}",
                catalogue.change
            );
            let mut change = MembershipChange::Remove { node: lost.node };
            is_replaced |= self.rng.random_bool(0.3);
            if is_replaced {
                self.power_on(lost.slot);
                change = MembershipChange::Replace {
                    old: lost.node,
                    new_address: self.slots[lost.slot].address.address(),
                };
            }
            if is_member {
                let admin = self.client(OPERATOR).admin();
                let answer = timeout(COMMAND_TIMEOUT, admin.change_members(change)).await;
                self.log(format_args!("gets: {answer:?}"));
            }
            sleep(Duration::from_secs(1)).await;
        }
        self.empty_former_members().await?;
        let before = self.count("checkpoint");
        let is_made = async || {
            (self.count("checkpoint") > before)
                .then_some(())
                .context("there is none")
        };
        HEALS.until("a new checkpoint is made", is_made).await?;
        self.world.trace.counted("removed-lost-member", lost.node);
        Ok(true)
    }

    async fn empty_former_members(&mut self) -> anyhow::Result<()> {
        let members = self.newest_groups()?.system().status().nodes;
        for machine in self.machines() {
            if members.values().all(|it| it.name != machine.name) {
                self.take_disk(&machine, false).await;
            }
        }
        Ok(())
    }

    fn slot_named(&self, name: &str) -> anyhow::Result<usize> {
        let slot = self.slots.iter().position(|slot| slot.name == name);
        slot.with_context(|| format!("{name} has no slot"))
    }

    fn running_groups(&self) -> impl Iterator<Item = Arc<RaftGroups>> {
        let servers = self.slots.iter().filter_map(|slot| slot.machine.server());
        servers.filter_map(|server| server.groups())
    }

    /// The groups of the running node that has applied most of the catalogue.
    fn newest_groups(&self) -> anyhow::Result<Arc<RaftGroups>> {
        let applied = |groups: &Arc<RaftGroups>| groups.system().progress().applied;
        let newest = self.running_groups().max_by_key(applied);
        newest.context("no node of the cluster runs")
    }
}

/// Creates and deletes a journal, again and again. The checkpoints alone would found few groups.
async fn create_and_delete(admin: AdminClient, mut rng: StdRng) {
    let name = "passing".parse().expect("a valid name");
    loop {
        let _ = timeout(COMMAND_TIMEOUT, admin.create(&name, TrimPolicy::Free, 0)).await;
        sleep(Duration::from_millis(rng.random_range(0..1500))).await;
        let _ = timeout(COMMAND_TIMEOUT, admin.delete(&name)).await;
        sleep(Duration::from_millis(rng.random_range(0..500))).await;
    }
}
