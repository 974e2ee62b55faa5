//! Which machines a fault of a run hits, and how long it lasts.

use std::time::Duration;

use local_cluster::{Fault, StatusWatch, let_pass};
use rand::seq::IteratorRandom;

use super::{REVISIONS, Run};

/// A fault lasts at least this long, which is longer than an election and than a client's timeout.
const FAULT_MIN: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The largest minority of the machines, with the journal's leader. A fault that loses data
    /// hits only the leader, and one of adapters hits any one adapter.
    Leader,
    /// The largest minority, without the leader.
    Followers,
    All,
}

/// Each fault hits the leader. The most common ones also hit the others.
pub fn each_with_targets(faults: Vec<Fault>) -> Vec<(Fault, Target)> {
    let targets = |fault| match fault {
        Fault::Kill => &[Target::Leader, Target::Followers, Target::All][..],
        Fault::Freeze | Fault::CutOff => &[Target::Leader, Target::Followers],
        Fault::SlowSyncs | Fault::HangDisk | Fault::StepClock => &[Target::Leader, Target::All],
        _ if fault.hinders_new_connections() => &[Target::All],
        _ => &[Target::Leader],
    };
    let with_targets = |fault| targets(fault).iter().map(move |target| (fault, *target));
    faults.into_iter().flat_map(with_targets).collect()
}

impl Run {
    /// Injects the fault, ends it, and waits until every server follows the traffic again.
    pub async fn inject(&mut self, fault: Fault, target: Target) {
        println!("    {fault:?}: {target:?}");
        let watch = || StatusWatch::with_own_clients(&self.deployment);
        self.status.get_or_insert_with(watch);
        let victims = self.choose(fault, target).await;
        if fault.hinders_new_connections() {
            self.deployment.wait_connected().await.unwrap();
        }
        let meanwhile = async {
            if fault.hinders_new_connections() {
                self.kill_leader().await;
            } else if fault.ends_leadership() && target != Target::All {
                self.go_on_without(&victims).await;
            } else {
                let_pass(2 * FAULT_MIN, "the length of the fault").await;
            }
        };
        let deployment = &self.deployment;
        deployment.during(fault, &victims, meanwhile).await.unwrap();
        deployment.wait_ready().await.unwrap();
        let calm = let_pass(FAULT_MIN, "the time between two faults");
        tokio::join!(self.wait_for_writes(), calm);
        self.faults += 1;
    }

    async fn kill_leader(&self) {
        let victims = self.choose(Fault::Kill, Target::Leader).await;
        let meanwhile = self.go_on_without(&victims);
        let killed = self.deployment.during(Fault::Kill, &victims, meanwhile);
        killed.await.unwrap();
    }

    /// Waits until the other machines have a leader, and have taken writes. So the victims are
    /// behind when they return, and a fault that has missed the leader fails the test.
    async fn go_on_without(&self, victims: &[usize]) {
        let others = self.machines_but(victims);
        let writes = async {
            self.deployment.leader_among(&others).await.unwrap();
            let server = &self.deployment[others[0]];
            let goal = self.wait_for_revision(server, 0).await + REVISIONS / 2;
            self.wait_for_revision(server, goal).await;
        };
        tokio::join!(writes, let_pass(FAULT_MIN, "the length of the fault"));
    }

    async fn choose(&self, fault: Fault, target: Target) -> Vec<usize> {
        let all = self.machines_but(&[]);
        if target == Target::All {
            return all;
        }
        if fault.needs_adapter() {
            return (0..self.deployment.len()).sample(&mut rand::rng(), 1);
        }
        let leader = self.deployment.leader_among(&all).await.unwrap();
        let count = if fault.loses_data() { 1 } else { all.len() / 2 };
        let followers = self.machines_but(&[leader]).into_iter();
        let mut victims = followers.sample(&mut rand::rng(), count);
        if target == Target::Leader {
            victims[0] = leader;
        }
        victims
    }

    fn machines_but(&self, left_out: &[usize]) -> Vec<usize> {
        let all = self.deployment.machines();
        all.filter(|it| !left_out.contains(it)).collect()
    }
}
