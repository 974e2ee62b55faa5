//! The faults of a round. Each fault repairs itself when its time is over.

use std::time::Duration;

use local_cluster::{Adapter, Cluster, Node, Signal, SlowDiskLibrary};
use proto::JournalId;
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::sleep;

#[derive(Debug, Clone, Copy)]
enum NodeFault {
    Kill,
    KillMajority,
    KillAll,
    Stop,
    Freeze,
    Isolate,
    /// The node receives the calls of the next node, but that node receives no answers.
    HoldAnswers,
    SlowDisk,
    FailedSync,
    TransferLeadership,
}

#[derive(Debug, Clone, Copy)]
enum AdapterFault {
    Kill,
    KillAndLoseStore,
    KillAllAndLoseStores,
    Stop,
    /// These two hit only the supervisor's child, so the supervisor forwards the clients to another
    /// adapter.
    KillChild,
    FreezeChild,
}

/// A fault, with the random choices for its injection.
#[derive(Debug)]
struct Plan<F> {
    fault: F,
    /// The number of the node or adapter.
    target: usize,
    delay: Duration,
    duration: Duration,
}

impl<F: Copy> Plan<F> {
    /// Returns `None` in a fifth of the cases, so that faults of the other kind also occur alone.
    fn draw(random: &mut StdRng, faults: &[F], targets: usize) -> Option<Plan<F>> {
        // A fault is shorter than an election, longer than an election, or longer than the timeout
        // of a request.
        let longest = *[500, 4_000, 4_000, 12_000].choose(random).unwrap();
        let plan = Plan {
            fault: *faults.choose(random).unwrap(),
            target: random.random_range(0..targets),
            delay: Duration::from_millis(random.random_range(0..3_000)),
            duration: Duration::from_millis(random.random_range(longest / 4..longest)),
        };
        random.random_bool(0.8).then_some(plan)
    }
}

pub struct Faults<'a> {
    pub cluster: &'a Cluster,
    pub adapters: &'a [Adapter],
    pub journal: JournalId,
    pub disks: SlowDiskLibrary,
}

impl Faults<'_> {
    /// Injects up to one fault of the nodes and one of the adapters, which may overlap. Returns the
    /// number of faults.
    pub async fn inject_and_repair(&self, random: &mut StdRng) -> usize {
        let of_nodes = {
            use NodeFault::*;
            [
                Kill,
                KillMajority,
                KillAll,
                Stop,
                Freeze,
                Isolate,
                HoldAnswers,
                SlowDisk,
                FailedSync,
                TransferLeadership,
            ]
        };
        let of_adapters = {
            use AdapterFault::*;
            [
                Kill,
                KillAndLoseStore,
                KillAllAndLoseStores,
                Stop,
                KillChild,
                FreezeChild,
            ]
        };
        let mut node_plan = Plan::draw(random, &of_nodes, self.cluster.nodes().len());
        let adapter_plan = Plan::draw(random, &of_adapters, self.adapters.len());
        if random.random_bool(0.5)
            && let Some(plan) = &mut node_plan
        {
            plan.target = self.cluster.leader_of(self.journal).await.unwrap();
        }
        let count = usize::from(node_plan.is_some()) + usize::from(adapter_plan.is_some());
        tokio::join!(self.hit_nodes(node_plan), self.hit_adapters(adapter_plan));
        count
    }

    async fn hit_nodes(&self, plan: Option<Plan<NodeFault>>) {
        let Some(Plan {
            fault,
            target,
            delay,
            duration,
        }) = plan
        else {
            return;
        };
        sleep(delay).await;
        let cluster = self.cluster;
        let next = (target + 1) % cluster.nodes().len();
        let node = cluster.node(target);
        println!("      {}: {fault:?} for {duration:?}", node.name());
        match fault {
            NodeFault::Kill => kill_nodes([node], duration).await,
            NodeFault::KillMajority => kill_nodes([node, cluster.node(next)], duration).await,
            NodeFault::KillAll => kill_nodes(cluster.nodes(), duration).await,
            NodeFault::Stop => {
                node.terminate();
                let end = node
                    .wait_end()
                    .await
                    .expect("a node stops when it is asked to");
                assert!(end.success(), "{}: {end}", node.name());
                sleep(duration).await;
                node.start().unwrap();
            }
            NodeFault::Freeze => {
                node.pause();
                sleep(duration).await;
                node.resume();
            }
            NodeFault::Isolate => {
                cluster.isolate(target);
                sleep(duration).await;
                cluster.heal();
            }
            NodeFault::HoldAnswers => {
                cluster
                    .link(next, target)
                    .set(|link| link.inbound.held = true);
                sleep(duration).await;
                cluster.heal();
            }
            NodeFault::SlowDisk => {
                self.disks.slow_down(node, duration / 4).unwrap();
                sleep(duration).await;
                self.disks.speed_up(node).unwrap();
            }
            NodeFault::FailedSync => {
                self.disks.fail(node).unwrap();
                node.wait_end()
                    .await
                    .expect("a node exits after a failed sync");
                self.disks.speed_up(node).unwrap();
                sleep(duration).await;
                node.start().unwrap();
            }
            NodeFault::TransferLeadership => {
                // The call may fail, for example while the successor is still catching up after the
                // last round.
                let _ = cluster
                    .client()
                    .unwrap()
                    .admin()
                    .transfer_leader(self.journal, None)
                    .await;
            }
        }
    }

    async fn hit_adapters(&self, plan: Option<Plan<AdapterFault>>) {
        let Some(Plan {
            fault,
            target,
            delay,
            duration,
        }) = plan
        else {
            return;
        };
        sleep(delay).await;
        let adapter = &self.adapters[target];
        println!("      {}: {fault:?} for {duration:?}", adapter.name());
        let down = match fault {
            AdapterFault::KillChild => return signal(adapter.child("child"), Signal::Kill),
            AdapterFault::FreezeChild => {
                let child = adapter.child("child");
                signal(child, Signal::Stop);
                sleep(duration).await;
                return signal(child, Signal::Continue);
            }
            AdapterFault::Stop => {
                adapter.stop().await.unwrap();
                std::slice::from_ref(adapter)
            }
            AdapterFault::Kill | AdapterFault::KillAndLoseStore => std::slice::from_ref(adapter),
            AdapterFault::KillAllAndLoseStores => self.adapters,
        };
        down.iter().for_each(Adapter::kill9);
        sleep(duration).await;
        for adapter in down {
            if matches!(
                fault,
                AdapterFault::KillAndLoseStore | AdapterFault::KillAllAndLoseStores
            ) {
                std::fs::remove_dir_all(adapter.data_dir()).unwrap();
            }
            adapter.start().unwrap();
        }
    }
}

async fn kill_nodes<'a>(nodes: impl IntoIterator<Item = &'a Node> + Copy, duration: Duration) {
    nodes.into_iter().for_each(Node::kill9);
    sleep(duration).await;
    nodes.into_iter().for_each(|node| node.start().unwrap());
}

/// Signals a supervisor's child. The child may be gone, because a supervisor replaces a child that
/// stays frozen.
fn signal(child: Option<u32>, signal: Signal) {
    if let Some(child) = child {
        signal.send_to(child);
    }
}
