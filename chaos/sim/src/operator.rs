//! The simulated operator: adds, promotes, removes and replaces nodes, one change after the other,
//! and puts new disks into machines whose disk was lost. The operator retries each change until the
//! change is done. After wiping a disk, it replaces that disk's node before it wipes another.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use journal_client::{AdminClient, MembershipChange};
use parking_lot::Mutex;
use proto::NodeId;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::node::End;
use super::wire::Host;
use super::world::World;

#[derive(Debug, Clone, Copy)]
enum Task {
    /// Adds a machine as a voter.
    Grow(Host),
    Remove(Host),
    /// Replaces the node with this id, which is on the first `Host`, with a new node on the second
    /// `Host`. The two hosts are the same if only the disk was lost.
    Replace(NodeId, Host, Host),
}

/// Clones share their state.
#[derive(Clone)]
pub struct Operator {
    admin: AdminClient,
    world: Arc<World>,
    tasks: mpsc::Sender<Task>,
    state: Arc<Mutex<State>>,
}

struct State {
    /// Machines that are part of the cluster, or are being added or removed.
    used: BTreeSet<Host>,
    busy: bool,
}

impl Operator {
    pub fn new(world: Arc<World>) -> Operator {
        let (tasks, to_do) = mpsc::channel(1);
        let used = world.nodes[..world.profile.nodes]
            .iter()
            .map(|node| node.host)
            .collect();
        let state = Arc::new(Mutex::new(State { used, busy: false }));
        let operator = Operator {
            admin: world.operator(),
            world,
            tasks,
            state,
        };
        tokio::spawn(operator.clone().work(to_do));
        operator
    }

    pub fn admin(&self) -> AdminClient {
        self.admin.clone()
    }

    pub fn used(&self) -> Vec<Host> {
        self.state.lock().used.iter().copied().collect()
    }

    pub fn is_used(&self, host: Host) -> bool {
        self.state.lock().used.contains(&host)
    }

    pub fn is_busy(&self) -> bool {
        self.state.lock().busy
    }

    /// Begins a random member change, unless one is in progress.
    pub fn change_something(&self, rng: &mut StdRng) {
        let members = self.world.members();
        let voters = members.voters();
        if self.is_busy() || members.changing || voters.len() < 3 {
            return;
        }
        let free: Vec<Host> = self
            .world
            .nodes
            .iter()
            .map(|node| node.host)
            .filter(|host| !self.is_used(*host))
            .collect();
        let free = free.choose(rng).copied();
        let voter = *voters.choose(rng).expect("checked above");
        let task = match (rng.random_range(0..3), free) {
            (0, Some(free)) if voters.len() < 6 => Task::Grow(free),
            (1, Some(free)) => match self.id_of(voter) {
                Some(id) => Task::Replace(id, voter, free),
                None => return,
            },
            _ if voters.len() > 3 => Task::Remove(voter),
            (_, Some(free)) => Task::Grow(free),
            _ => return,
        };
        self.begin(task);
    }

    /// Wipes the machine's disk and replaces its node with a new node on the same machine. Returns
    /// false and does nothing if that is unsafe now, for example during another member change.
    pub fn wipe(&self, host: Host) -> bool {
        let members = self.world.members();
        // Wipe only a voter of a stable cluster with at least three voters, because afterwards the
        // other voters hold the only copies of the data.
        if self.is_busy()
            || members.changing
            || members.voters().len() < 3
            || !members.voters().contains(&host)
        {
            return false;
        }
        let Some(id) = self.id_of(host) else {
            return false;
        };
        let node = self.world.node(host);
        node.set_enabled(false);
        node.end(End::PowerAll, "its disk is lost");
        node.wipe_when_ended();
        node.set_enabled(true);
        self.begin(Task::Replace(id, host, host));
        true
    }

    /// Begins to replace this node with a node on a spare machine. Does nothing while another
    /// change is in progress.
    pub fn replace_by_spare(&self, host: Host) -> bool {
        let spare = self
            .world
            .nodes
            .iter()
            .map(|node| node.host)
            .find(|host| !self.is_used(*host));
        let (Some(id), Some(spare), false) = (self.id_of(host), spare, self.is_busy()) else {
            return false;
        };
        self.begin(Task::Replace(id, host, spare));
        true
    }

    fn begin(&self, task: Task) {
        self.world.trace.event(format_args!("operator: {task:?}"));
        {
            let mut state = self.state.lock();
            state.busy = true;
            if let Task::Grow(new) | Task::Replace(_, _, new) = task {
                state.used.insert(new);
                self.world.node(new).set_enabled(true);
            }
        }
        self.tasks
            .try_send(task)
            .expect("only one task runs at a time");
    }

    async fn work(self, mut tasks: mpsc::Receiver<Task>) {
        while let Some(task) = tasks.recv().await {
            match task {
                Task::Grow(host) => self.grow(host).await,
                Task::Remove(host) => self.remove(host).await,
                Task::Replace(gone, old, new) => self.replace(gone, old, new).await,
            }
            self.world
                .trace
                .event(format_args!("operator: done with {task:?}"));
            self.state.lock().busy = false;
        }
    }

    async fn grow(&self, host: Host) {
        self.repeat(
            || async { self.world.members().has(host) },
            || async {
                Some(MembershipChange::AddLearner {
                    address: host.address(),
                })
            },
        )
        .await;
        self.repeat(
            || async { self.world.members().voters().contains(&host) },
            || async {
                Some(MembershipChange::Promote {
                    node: self.id_of(host)?,
                })
            },
        )
        .await;
    }

    async fn remove(&self, host: Host) {
        self.repeat(
            || async { !self.world.members().has(host) },
            || async {
                Some(MembershipChange::Remove {
                    node: self.id_of(host)?,
                })
            },
        )
        .await;
        self.retire(host);
    }

    async fn replace(&self, gone: NodeId, old: Host, new: Host) {
        let is_member = |id: NodeId| {
            self.world
                .members()
                .list
                .iter()
                .any(|(member, _, _)| *member == id)
        };
        self.repeat(
            || async { !is_member(gone) && self.world.members().voters().contains(&new) },
            || async {
                Some(MembershipChange::Replace {
                    old: gone,
                    new_address: new.address(),
                })
            },
        )
        .await;
        if old != new {
            self.retire(old);
        }
    }

    /// Stops the machine and wipes its disk, so that it can be added again.
    fn retire(&self, host: Host) {
        let node = self.world.node(host);
        node.set_enabled(false);
        node.end(End::Kill, "it was removed from the cluster");
        self.state.lock().used.remove(&host);
        node.wipe_when_ended();
    }

    fn id_of(&self, host: Host) -> Option<NodeId> {
        self.world
            .members()
            .list
            .iter()
            .find(|(_, member, _)| *member == host)
            .map(|(id, _, _)| *id)
    }

    /// Requests the change repeatedly until `done` returns true.
    async fn repeat<D, C>(&self, done: impl Fn() -> D, change: impl Fn() -> C)
    where
        D: Future<Output = bool>,
        C: Future<Output = Option<MembershipChange>>,
    {
        let mut requested_at: Option<Instant> = None;
        loop {
            sleep(Duration::from_millis(100)).await;
            let members = self.world.members();
            // While all nodes are down, the member list is empty. Do not call `done` then, because
            // it would take the empty list for a finished removal.
            if members.list.is_empty() || members.changing {
                continue;
            }
            if done().await {
                return;
            }
            // Wait a second before repeating a request, because the nodes may not have applied the
            // last one yet.
            if requested_at.is_some_and(|at| at.elapsed() < Duration::from_secs(1)) {
                continue;
            }
            let Some(change) = change().await else {
                continue;
            };
            requested_at = Some(Instant::now());
            let answer = timeout(Duration::from_secs(10), self.admin.change_members(change)).await;
            match answer {
                Ok(Ok(change)) => self
                    .world
                    .trace
                    .event(format_args!("operator gets: {}", change.message)),
                Ok(Err(error)) => self
                    .world
                    .trace
                    .event(format_args!("operator gets: {error}")),
                Err(_) => self.world.trace.event("operator gets no answer"),
            }
        }
    }
}
