//! The faults of a run. They hit machines in both shapes: a machine is a member, or a node with the
//! adapter of its number.

use std::time::Duration;

use local_cluster::{Node, Server, Signal, eventually, let_pass};
use proto::journal::GroupStatus;
use rand::seq::IteratorRandom;

use super::{REVISIONS, Run};
use crate::operator::node_status;

/// A fault lasts at least this long, which is longer than an election and than a client's timeout.
const FAULT_MIN: Duration = Duration::from_secs(2);
/// The delay of each sync on slow disks. A write that waits for two syncs nearly times out.
const SLOW_SYNC: Duration = Duration::from_millis(450);

/// The largest minority of the machines: one of three, or two of five.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The minority includes the journal's leader.
    Leader,
    Followers,
}

#[derive(Debug, Clone, Copy)]
pub enum Fault {
    Kill(Target),
    Freeze(Target),
    /// Clients still reach the servers that are cut off.
    CutOff(Target),
    KillAll,
    /// Kills the process that serves one server's clients. Its supervisor starts it again.
    KillAdapter,
    /// Slows down the syncs of all machines.
    SlowSyncs,
}

impl Fault {
    pub const ALL: [Fault; 9] = [
        Fault::Kill(Target::Leader),
        Fault::Kill(Target::Followers),
        Fault::Freeze(Target::Leader),
        Fault::Freeze(Target::Followers),
        Fault::CutOff(Target::Leader),
        Fault::CutOff(Target::Followers),
        Fault::KillAll,
        Fault::KillAdapter,
        Fault::SlowSyncs,
    ];
}

impl Run {
    /// Injects the fault, ends it, and waits until every server follows the traffic again.
    pub async fn inject(&mut self, fault: Fault) {
        self.inject_and_end(fault).await;
        self.faults += 1;
        self.deployment.wait_ready().await.unwrap();
        let calm = let_pass(FAULT_MIN, "the time between two faults");
        tokio::join!(self.wait_for_writes(), calm);
    }

    async fn inject_and_end(&self, fault: Fault) {
        let deployment = &self.deployment;
        match fault {
            Fault::Kill(target) => {
                let victims = self.choose(target).await;
                self.nodes(&victims).for_each(Node::kill9);
                self.servers(&victims).for_each(Server::kill9);
                self.go_on_without(&victims).await;
                self.start_again(&victims);
            }
            Fault::Freeze(target) => {
                let victims = self.choose(target).await;
                self.servers(&victims).for_each(|it| it.send(Signal::Stop));
                self.nodes(&victims).for_each(Node::pause);
                self.go_on_without(&victims).await;
                self.nodes(&victims).for_each(Node::resume);
                self.servers(&victims)
                    .for_each(|it| it.send(Signal::Continue));
            }
            Fault::CutOff(target) => {
                let victims = self.choose(target).await;
                deployment.cut_off_zones(&victims);
                self.go_on_without(&victims).await;
                deployment.join_zones();
            }
            Fault::KillAll => {
                deployment.kill_all();
                self.start_again(&self.machines_but(&[]));
            }
            Fault::KillAdapter => {
                let server = deployment.iter().choose(&mut rand::rng()).unwrap();
                let kill = async || server.kill_child("child");
                server.wait_until("hit", kill).await.unwrap();
            }
            Fault::SlowSyncs => {
                self.syncs.delay(SLOW_SYNC).unwrap();
                let_pass(2 * FAULT_MIN, "the length of the fault").await;
                self.syncs.delay(Duration::ZERO).unwrap();
            }
        }
    }

    /// Waits until the other machines have a leader, and have taken writes. So the victims are
    /// behind when they return, and a fault that has missed the leader fails the test.
    async fn go_on_without(&self, victims: &[usize]) {
        let others = self.machines_but(victims);
        let writes = async {
            self.leader_among(&others).await;
            let server = &self.deployment[others[0]];
            let goal = self.wait_for_revision(server, 0).await + REVISIONS / 2;
            self.wait_for_revision(server, goal).await;
        };
        tokio::join!(writes, let_pass(FAULT_MIN, "the length of the fault"));
    }

    async fn choose(&self, target: Target) -> Vec<usize> {
        let all = self.machines_but(&[]);
        let leader = self.leader_among(&all).await;
        let followers = self.machines_but(&[leader]).into_iter();
        let mut victims = followers.choose_multiple(&mut rand::rng(), all.len() / 2);
        if target == Target::Leader {
            victims[0] = leader;
        }
        victims
    }

    /// Waits until one of these machines leads the adapters' journal.
    async fn leader_among(&self, machines: &[usize]) -> usize {
        let leads = |group: &GroupStatus| {
            let journal = group.journal.as_ref();
            group.leads() && journal.is_some_and(|it| it.name == "kubernetes")
        };
        let find = async || {
            for &machine in machines {
                let status = if self.deployment.has_members() {
                    node_status(&self.deployment[machine]).await
                } else {
                    self.deployment.cluster().status(machine).await.ok()
                };
                if status.is_some_and(|it| it.groups.iter().any(leads)) {
                    return Some(machine);
                }
            }
            None
        };
        let what = format!("one of the machines {machines:?} leads");
        eventually(&what, find).await.unwrap()
    }

    /// A separate adapter has lost its store, because that was in its machine's memory.
    fn start_again(&self, machines: &[usize]) {
        self.nodes(machines).for_each(|node| node.start().unwrap());
        let deployment = &self.deployment;
        for &machine in machines.iter().filter(|it| **it < deployment.len()) {
            if !deployment.has_members() {
                deployment[machine].wipe().unwrap();
            }
            deployment.start_server(machine).unwrap();
        }
    }

    fn machines_but(&self, left_out: &[usize]) -> Vec<usize> {
        let count = self.deployment.journal_endpoints().len();
        (0..count).filter(|it| !left_out.contains(it)).collect()
    }

    fn servers(&self, machines: &[usize]) -> impl Iterator<Item = &Server> {
        machines.iter().filter_map(|it| self.deployment.get(*it))
    }

    fn nodes(&self, machines: &[usize]) -> impl Iterator<Item = &Node> {
        let nodes = self.deployment.nodes();
        machines.iter().filter_map(|it| nodes.get(*it))
    }
}
