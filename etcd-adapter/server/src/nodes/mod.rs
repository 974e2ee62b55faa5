//! Membership of the program `etcd`: keeps the journal's nodes in agreement with the members that
//! have a node.
//!
//! The catalogue and the member list cannot change atomically. Yet **the list must show no change
//! before every Raft group has committed it**, because operators count the majority by that list,
//! and kubeadm wipes a machine as soon as it is not listed. So the order is fixed:
//!
//! 1. `MemberAdd` writes the record.
//! 2. The new member adds its node as a learner ([`JournalNodeManager::enter`]), and then names it
//!    in its `Hello`.
//! 3. `MemberPromote` promotes the node ([`JournalNodeManager::promote`]), and then the record. A
//!    member that was added as a voter promotes its own node ([`JournalNodeManager::follow`]), and
//!    is listed as unstarted until the node votes.
//! 4. `MemberRemove` removes the node from every Raft group ([`JournalNodeManager::remove`]), and
//!    then the record.
//!
//! A node that has a record is never added again, and the catalogue promotes no node that it does
//! not list. So after step 4 has removed the node, step 3 cannot take effect. If step 2 names a
//! node while step 4 runs, apply refuses the removal of the record, and the client must call again.
//! Each step may be interrupted and repeated.
//!
//! No change depends on the call that began it. A member takes its own steps whenever it runs, and
//! the catalogue finishes a change that it has recorded. Every member then changes the record that
//! such a promotion or removal has left behind.

mod own;
mod roster;
mod start;
mod vote;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, bail};
use etcd_replica::Replica;
use etcd_replica::config::{JournalSource, OwnNodeConfig, ReplicaConfig};
use etcd_replica::end::AdapterEndReason;
use etcd_replica::env::AdapterEnv;
use etcd_replica::view::ReadView;
use etcd_state::command::{Command, Hello, HelloNode};
use etcd_state::mvcc::{CommandRefusal, Member, MvccState};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use journal_client::{Cluster, Error, Journal, MembershipChange, ReadJournal, RemoteJournal};
use parking_lot::Mutex;
use proto::{JournalId, NodeId, Position};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};

use own::OwnNodeStatus;
pub use own::ShownLeader;
use roster::{NodeRoster, RosterStep};
pub use start::start_replica;
pub use vote::MissingVote;

/// Pause between two steps of a change, which takes about 250 ms in all.
const STEP_EVERY: Duration = Duration::from_millis(50);
/// Time between two looks at a node that is catching up, or does not vote yet.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Time between two reads of the catalogue while the member list is unchanged. These reads find the
/// changes that an operator has made with `journal members`, and the calls that were left half
/// done.
const READ_EVERY: Duration = Duration::from_secs(10);
/// How long a promotion or a removal may stay half done before a member finishes it, because its
/// call may still be under way, or be repeated. Some versions of kubeadm fail if they repeat a
/// promotion that is complete.
const FINISH_AFTER: Duration = Duration::from_secs(2);
/// Pause after a step that failed.
const RETRY: Duration = Duration::from_millis(250);
/// A step that has failed for this long is logged. Shorter failures are elections, or the changes
/// of other members.
const LOG_AFTER: Duration = Duration::from_secs(3);

/// The nodes of the journal that an adapter runs on.
pub struct JournalNodeManager {
    cluster: Cluster,
    journal: Arc<dyn Journal>,
    journal_id: JournalId,
    /// Whether the adapter belongs to a member, which runs a node beside it.
    is_member: bool,
    /// A member's own node comes first.
    endpoints: Vec<String>,
    /// Opened at its first use, because most plain adapters never need it.
    catalogue: OnceLock<RemoteJournal>,
    /// Why the own node did not vote when it was last asked.
    missing_vote: Mutex<Option<MissingVote>>,
    seen: watch::Sender<OwnNodeStatus>,
    /// Notified when a client's call waits for a newer `seen`.
    refresh_wanted: Notify,
    /// The own node has left the journal to standalone nodes, so the member needs no vote.
    has_grown: AtomicBool,
}

/// Why a member's node has not left the journal.
#[derive(Debug, thiserror::Error)]
pub enum NodeNotRemoved {
    /// Nothing was changed.
    #[error("{0}")]
    Refused(String),
    /// The removal may be under way.
    #[error("the journal has not finished the removal in time")]
    Timeout,
}

/// Why a member's node does not vote yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeNotPromoted {
    /// The node has not caught up, or another change is under way.
    NotReady,
    /// The promotion may be under way.
    Timeout,
}

impl JournalNodeManager {
    /// `cluster` is the client that `journal` uses.
    pub fn new(
        cluster: Cluster,
        journal: Arc<dyn Journal>,
        journal_id: JournalId,
        config: &ReplicaConfig,
    ) -> JournalNodeManager {
        let endpoints = match &config.source {
            JournalSource::Cluster(source) => source.endpoints.clone(),
            JournalSource::Ephemeral => Vec::new(),
        };
        JournalNodeManager {
            cluster,
            journal,
            journal_id,
            is_member: config.node.is_some(),
            endpoints,
            catalogue: OnceLock::new(),
            missing_vote: Mutex::new(config.node.map(|_| MissingVote::at_start())),
            seen: watch::Sender::new(OwnNodeStatus::default()),
            refresh_wanted: Notify::new(),
            has_grown: false.into(),
        }
    }

    /// Prepares the node's part of the adapter's `Hello`, and adds the node to the journal if its
    /// member is new. Fails if the member list has no place for this node, and changes nothing
    /// then.
    pub async fn enter(
        &self,
        own: OwnNodeConfig,
        config: &ReplicaConfig,
        view: &ReadView,
    ) -> Result<HelloNode, AdapterEndReason> {
        if view.with_state(|state| state.member_of(&config.name, Some(own.id)).is_some()) {
            return Ok(HelloNode {
                id: own.id,
                founders: Vec::new(),
            });
        }
        let url = config
            .peer_urls
            .first()
            .context("the member has no peer URL")?;
        let (scheme, address) = url
            .split_once("://")
            .context("the peer URL has no scheme")?;
        let mut failures = Failures::default();
        loop {
            let stepped = match self.roster().await {
                Ok(roster) => {
                    let mut node = HelloNode {
                        id: own.id,
                        founders: roster.founders(scheme),
                    };
                    match view.with_state(|state| state.member_for(&hello_of(config, &node))) {
                        // A restore has dropped the record. Like a plain adapter, this one lists
                        // itself again.
                        Err(CommandRefusal::HelloNotAdded) if own.is_retiring => {
                            node.founders.push((own.id, url.clone()))
                        }
                        Err(refusal) => return Err(AdapterEndReason::of_hello(refusal)),
                        Ok(_) => {}
                    }
                    match roster.to_join(own.id, address) {
                        step if step == RosterStep::Done || own.is_retiring => return Ok(node),
                        step => self.execute_step(step).await.map_err(anyhow::Error::from),
                    }
                }
                Err(error) => Err(error),
            };
            failures.pause_after(stepped).await;
        }
    }

    /// Runs for ever. Makes the adapter's own node match its member's record, and finishes the
    /// promotions and removals of all members.
    pub async fn follow(
        self: Arc<Self>,
        own: OwnNodeConfig,
        replica: Arc<Replica>,
        env: AdapterEnv,
    ) {
        let mut failures = Failures::default();
        let mut was_listed = true;
        let view = &replica.view;
        // Any member's change counts, because a read also tells the journal's client about new
        // nodes. So does a change of the own vote, because the node may have been removed.
        let look = || {
            let of = |member: &Member| {
                (
                    member.node,
                    member.learner,
                    member.peer_urls.first().cloned(),
                )
            };
            let members: Vec<_> = view.with_state(|state| {
                state
                    .members()
                    .filter(|member| member.node.is_some())
                    .map(of)
                    .collect()
            });
            (
                members,
                view.has_auth(),
                self.missing_vote
                    .lock()
                    .as_ref()
                    .map(|missing| missing.trouble),
            )
        };
        loop {
            let seen = look();
            let members = members_of(view);
            if let Some(keep) = env.keep_peer_urls.clone() {
                let urls = members
                    .iter()
                    .flat_map(|member| member.peer_urls.clone())
                    .collect();
                let has_users = view.has_auth();
                env.blocking_mode.run(move || keep(urls, has_users)).await;
            }
            if let Some(member) = members.iter().find(|member| member.node == Some(own.id)) {
                let roster = match self.roster().await {
                    Ok(roster) => roster,
                    Err(error) => {
                        failures.pause_after(Err(error)).await;
                        continue;
                    }
                };
                let is_listed = roster.node(own.id).is_some();
                self.has_grown.store(
                    !is_listed && roster.has_standalone_voter(),
                    Ordering::Relaxed,
                );
                let step = roster.to_match(member);
                if step != RosterStep::Done {
                    failures
                        .pause_after(self.execute_step(step).await.map_err(anyhow::Error::from))
                        .await;
                    continue;
                }
                failures = Failures::default();
                let has_left = std::mem::replace(&mut was_listed, is_listed) && !is_listed;
                if has_left && roster.has_standalone_voter() && !own.is_retiring {
                    tracing::warn!(
                        "this member's node has left the journal: remove the member, or set ETCD_JOURNAL_ENDPOINTS"
                    );
                }
                finish_promotions(&members, &roster, &replica).await;
                self.finish_removals(&members, &roster, &replica).await;
            }
            let until = Instant::now() + READ_EVERY;
            while Instant::now() < until && look() == seen {
                let _ = timeout_at(until, view.membership().notified()).await;
            }
        }
    }

    /// Removes the records and the nodes that interrupted removals have left. `members` was read
    /// before `roster`, so a node that is named there and not listed here was removed. The next
    /// read of the catalogue repeats a failed step.
    async fn finish_removals(&self, members: &[Member], roster: &NodeRoster, replica: &Replica) {
        for member in members
            .iter()
            .filter(|member| roster.is_half_removed(member))
        {
            sleep(FINISH_AFTER).await;
            if replica
                .view
                .with_state(|state| state.member(member.id).is_some())
            {
                tracing::info!(member = %format_args!("{:x}", member.id), "removing a member whose node has left");
                replica.proposer.submit(Command::MemberRemove {
                    id: member.id,
                    node: member.node,
                });
            }
        }
        // The local records may lack a member that was just added, so decide on a linearizable
        // read.
        if roster.to_remove_stray(members) != RosterStep::Done
            && replica.reads.confirm().await.is_ok()
        {
            let _ = self
                .execute_step(roster.to_remove_stray(&members_of(&replica.view)))
                .await;
        }
    }

    /// Returns once the member's node, if it has one, has left every Raft group.
    pub async fn remove(
        &self,
        member: &Member,
        view: &ReadView,
        timeout: Duration,
    ) -> Result<(), NodeNotRemoved> {
        // The refusal that the last attempt got.
        let mut refusal = None::<journal_client::Refusal>;
        let removing = async {
            let mut is_lasting = false;
            loop {
                let roster = self.roster().await;
                match roster.map(|roster| (roster.to_remove(member), roster)) {
                    Ok((RosterStep::Done, _)) => return true,
                    // A lasting refusal counts only now, because another caller may have removed
                    // the node first.
                    Ok((RosterStep::Ask(_), _)) if is_lasting => return false,
                    Ok((step, roster)) => {
                        refusal = None;
                        if let Err(Error::Refused(refused)) = self.execute_step(step).await {
                            refusal = Some(refused);
                        }
                        // The node may be the last voter only until a new member's node votes.
                        is_lasting = refusal.as_ref().is_some_and(|it| !it.reason.is_transient())
                            && !roster.awaits_promotion(&members_of(view));
                    }
                    Err(error) => tracing::debug!("cannot read the list of nodes: {error:#}"),
                }
                sleep(STEP_EVERY).await;
            }
        };
        if tokio::time::timeout(timeout, removing).await == Ok(true) {
            return Ok(());
        }
        Err(refusal.map_or(NodeNotRemoved::Timeout, |refusal| {
            NodeNotRemoved::Refused(refusal.message)
        }))
    }

    /// Whether the node is in every Raft group, and follows their leaders closely.
    async fn has_caught_up(&self, id: NodeId) -> bool {
        let Ok(roster) = self.roster().await else {
            return false;
        };
        self.is_in_sync(id, &roster).await
    }

    async fn is_in_sync(&self, id: NodeId, roster: &NodeRoster) -> bool {
        let Some(node) = roster.node(id).filter(|_| !roster.is_changing) else {
            return false;
        };
        self.cluster
            .admin()
            .status(&node.address)
            .await
            .is_ok_and(|status| status.node_id == id.0 && status.ready)
    }

    /// Returns once the member is no learner, or its node has caught up.
    pub async fn wait_as_learner(&self, id: NodeId, replica: &Replica) {
        while replica.is_learner() && !self.has_caught_up(id).await {
            sleep(LOOK_EVERY).await;
        }
    }

    /// Whether enough nodes of voting members answer now to add a member.
    pub async fn may_add(&self, view: &ReadView) -> bool {
        let Ok(roster) = self.roster().await else {
            return false;
        };
        let (voters, needed) = roster.quorum_to_add(&members_of(view));
        let admin = self.cluster.admin();
        let mut answers = FuturesUnordered::new();
        for node in voters {
            let admin = &admin;
            answers.push(async move { vote::counts(admin.status(&node.address).await, node.id) });
        }
        let mut answered = 0;
        while answered < needed {
            let Some(counts) = answers.next().await else {
                return false;
            };
            answered += usize::from(counts);
        }
        true
    }

    /// Returns once the node votes in every Raft group. A repeated call waits for the promotion that
    /// an earlier one has begun, even if it may not begin one.
    pub async fn promote(
        &self,
        id: NodeId,
        may_begin: bool,
        deadline: Instant,
    ) -> Result<(), NodeNotPromoted> {
        let mut late = NodeNotPromoted::NotReady;
        let promoting = async {
            loop {
                let Ok(roster) = self.roster().await else {
                    sleep(RETRY).await;
                    continue;
                };
                match roster.node(id) {
                    Some(node) if node.votes => return Ok(()),
                    Some(node) if node.is_joining => late = NodeNotPromoted::Timeout,
                    _ if !may_begin || !self.is_in_sync(id, &roster).await => {
                        return Err(NodeNotPromoted::NotReady);
                    }
                    _ => {
                        late = NodeNotPromoted::Timeout;
                        // The next roster shows whether this had an effect.
                        let _ = self
                            .execute_step(RosterStep::Ask(MembershipChange::Promote { node: id }))
                            .await;
                    }
                }
                sleep(STEP_EVERY).await;
            }
        };
        let promoted = timeout_at(deadline, promoting).await;
        promoted.unwrap_or(Err(late))
    }

    async fn execute_step(&self, step: RosterStep) -> Result<(), Error> {
        let RosterStep::Ask(change) = step else {
            return Ok(());
        };
        self.cluster.admin().change_members(change.clone()).await?;
        tracing::info!(?change, "changing the nodes of the journal");
        Ok(())
    }

    /// A linearizable read of the catalogue's nodes. A stale list would not do, because a list from
    /// before a node was added looks like one from after its removal.
    async fn roster(&self) -> anyhow::Result<NodeRoster> {
        let catalogue = self
            .catalogue
            .get_or_init(|| self.cluster.journal_with_id(JournalId::SYSTEM));
        let tail = catalogue.check_tail().await?.tail;
        let mut addresses = self.journal.describe().await?.nodes;
        addresses.extend_from_slice(&self.endpoints);
        addresses.sort();
        addresses.dedup();
        let admin = self.cluster.admin();
        let mut answers = FuturesUnordered::new();
        for address in &addresses {
            answers.push(admin.status(address));
        }
        while let Some(answer) = answers.next().await {
            let Ok(status) = answer else { continue };
            let is_current = status
                .group(JournalId::SYSTEM)
                .is_some_and(|system| system.applied >= tail.0);
            if is_current && status.follows_changes() && !status.members.is_empty() {
                return Ok(NodeRoster::of(&status));
            }
        }
        bail!("no node with a current list of the nodes has answered")
    }
}

/// Promotes the records that interrupted promotions have left. The next read of the catalogue
/// repeats a failed step.
async fn finish_promotions(members: &[Member], roster: &NodeRoster, replica: &Replica) {
    let half_promoted = members.iter().filter(|it| roster.is_half_promoted(it));
    for &Member { id, .. } in half_promoted {
        sleep(FINISH_AFTER).await;
        let is_learner = |state: &MvccState| state.member(id).is_some_and(|member| member.learner);
        if replica.view.with_state(is_learner) {
            tracing::info!(member = %format_args!("{id:x}"), "promoting a member whose node votes");
            replica.proposer.submit(Command::MemberPromote { id });
        }
    }
}

/// Whether [`JournalNodeManager::enter`] has added this node to a cluster, in which it has no vote
/// yet. The list of founders is empty for a node that had its record already.
fn is_joining(node: &HelloNode) -> bool {
    !node.founders.is_empty() && node.founders.iter().all(|(id, _)| *id != node.id)
}

fn members_of(view: &ReadView) -> Vec<Member> {
    view.with_state(|state| state.members().cloned().collect())
}

/// A `Hello` that is only tried on the local state.
fn hello_of(config: &ReplicaConfig, node: &HelloNode) -> Hello {
    Hello {
        name: config.name.clone(),
        peer_urls: config.peer_urls.clone(),
        client_urls: Vec::new(),
        nonce: 0,
        replaces: Position::NONE,
        level: config.level,
        node: Some(node.clone()),
    }
}

/// Paces the steps of a change, and logs once if they keep failing.
#[derive(Default)]
struct Failures {
    since: Option<Instant>,
    is_logged: bool,
}

impl Failures {
    async fn pause_after(&mut self, stepped: anyhow::Result<()>) {
        let Err(error) = stepped else {
            return sleep(STEP_EVERY).await;
        };
        if self.since.get_or_insert_with(Instant::now).elapsed() >= LOG_AFTER && !self.is_logged {
            self.is_logged = true;
            tracing::warn!("this member's node cannot follow the member list yet: {error:#}");
        }
        sleep(RETRY).await;
    }
}
