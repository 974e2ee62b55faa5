//! The state of this node that belongs to no single Raft group: identity, health, disk, and the
//! health that its peers report. The loop that exchanges health reports and acts on them is in
//! [`maintenance`].

mod calls;
pub mod catalogue;
mod changes;
mod charts;
pub mod checkpoints;
mod clocks;
pub mod exchange;
pub mod forks;
pub mod forming;
pub(crate) mod gauges;
mod last_resort;
mod level;
mod links;
pub mod maintenance;
pub mod membership;
pub(crate) mod peer_disks;
pub mod reach;
mod readiness;
pub mod retention;
pub mod retirement;
mod spread;
mod synced_catalogue;

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use proto::peer::NodeHealth;
use proto::{NodeId, NodeKind, Trouble, journal as wire};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::config::Config;
use crate::identity::{NodeFileMember, NodeIdentity};
use crate::journal::repair::registry::RepairLogRegistry;
use crate::journal::{NodeAdmission, RaftGroup};
use crate::node::calls::CallOutcomes;
use crate::node::catalogue::RaftGroups;
use crate::node::charts::ChartSamples;
use crate::node::clocks::{ClockReading, MajorityWallClock};
use crate::node::exchange::checks::FailureDetector;
use crate::node::forming::ClusterFormer;
use crate::node::last_resort::LastResortLeaderHandoff;
use crate::node::links::{PeerReachability, WorseLinks};
use crate::node::peer_disks::{PeerDisks, PeerStatusReport, SILENCE};
use crate::node::spread::{LeaderBalancer, LeadershipsPerNode};
use crate::process::disk::{DiskHealth, NodeDisk, SpaceLevel, UrgentRateLimit};
use crate::process::env::WallClock;
use crate::process::health::{HealthCheckHandle, HealthRegistry};
use crate::process::metrics::{self, Counter};
use crate::refusal::{self, Refusal, RefusalReason};
use crate::state::{NameStage, TrimPolicy};

pub struct LocalNode {
    name: String,
    kind: NodeKind,
    zone: String,
    /// Set if this node leads only as a last resort.
    last_resort: Option<Mutex<LastResortLeaderHandoff>>,
    spread: Mutex<LeaderBalancer>,
    address: String,
    identity: NodeIdentity,
    pub disk: NodeDisk,
    health: HealthRegistry,
    pub forming: ClusterFormer,
    repairs: Arc<RepairLogRegistry>,
    started: Instant,
    peer_disks: Mutex<PeerDisks>,
    clocks: Mutex<MajorityWallClock>,
    links: Mutex<PeerReachability>,
    checks: Mutex<FailureDetector>,
    pub charts: Mutex<ChartSamples>,
    pub calls: Mutex<CallOutcomes>,
    removal: RemovalStatus,
    urgent: Urgent,
    handover: Handover,
}

/// State of the leadership transfer for lack of space. If only the leader is short of disk space,
/// it transfers its leaderships instead of refusing entries.
#[derive(Debug, Default)]
struct Handover {
    /// Notified when an entry arrives that another leader would admit.
    wanted: Notify,
    /// When the first of the transfers began that have failed in a row.
    failing_since: Mutex<Option<Instant>>,
}

impl Handover {
    fn on_attempt(&self, began: Instant, has_failed: bool) {
        let mut since = self.failing_since.lock();
        *since = has_failed.then(|| since.unwrap_or(began));
    }

    /// Whether entries are refused for lack of space instead of being redirected to the next
    /// leader, because clients must not retry for ever. One failure is not enough, because a
    /// successor is chosen by reports that may be as old as [`SILENCE`].
    fn is_stuck(&self, now: Instant) -> bool {
        let since = *self.failing_since.lock();
        since.is_some_and(|since| now - since >= SILENCE)
    }
}

/// Whether this node was removed from its cluster. Its own copy of the catalogue cannot tell,
/// because a removed node may never receive the entries that remove it. So each peer, when it
/// answers a health report, says whether this node was removed. This node trusts the peer that has
/// applied the catalogue furthest.
#[derive(Debug, Default)]
struct RemovalStatus {
    /// How far the trusted peer had applied the catalogue when it answered.
    as_of: Mutex<u64>,
    removed: watch::Sender<bool>,
}

impl RemovalStatus {
    fn on_report(&self, health: &NodeHealth) {
        let mut as_of = self.as_of.lock();
        // Accept only a report that is based on more of the catalogue than the last accepted one.
        // `as_of` begins at 0, so this also ignores a node that has applied nothing.
        if health.catalogue_applied > *as_of {
            *as_of = health.catalogue_applied;
            let changed =
                |before: &mut bool| std::mem::replace(before, health.you_left) != health.you_left;
            if self.removed.send_if_modified(changed) && health.you_left {
                tracing::warn!(
                    trouble = %Trouble::NODE_REMOVED,
                    "this node was removed from its cluster: it may be shut down"
                );
            }
        }
    }
}

/// Rate limit and counters of the urgent entries that are admitted while ordinary ones are refused.
struct Urgent {
    urgent_rate_limit: Mutex<UrgentRateLimit>,
    admitted: Counter,
    refused: Counter,
}

impl Urgent {
    fn new() -> Urgent {
        let counter =
            |outcome: &'static str| metrics::journal_urgent_entries_total.series([outcome]);
        Urgent {
            urgent_rate_limit: Mutex::new(UrgentRateLimit::new(Instant::now())),
            admitted: counter("admitted"),
            refused: counter("refused"),
        }
    }
}

impl LocalNode {
    pub fn new(
        config: &Config,
        address: &str,
        identity: NodeIdentity,
        disk: NodeDisk,
        health: HealthRegistry,
        forming: ClusterFormer,
        repairs: Arc<RepairLogRegistry>,
    ) -> Arc<LocalNode> {
        Arc::new(LocalNode {
            name: config.name.clone(),
            kind: config.kind,
            zone: config.zone.clone(),
            last_resort: config.leads_last.then(Mutex::default),
            spread: Mutex::default(),
            address: address.to_owned(),
            identity,
            disk,
            health,
            forming,
            repairs,
            started: Instant::now(),
            peer_disks: Mutex::default(),
            clocks: Mutex::default(),
            links: Mutex::default(),
            checks: Mutex::new(FailureDetector::new(config.replace_after)),
            charts: Mutex::default(),
            calls: Mutex::default(),
            removal: RemovalStatus::default(),
            urgent: Urgent::new(),
            handover: Handover::default(),
        })
    }

    /// Marks this node as not ready, so that clients go to another node. The mark stays until the
    /// returned check is dropped.
    pub fn stopping(&self) -> HealthCheckHandle {
        let check = self.health.check("stop");
        check.not_ready(Trouble::STOPPING, "this node is stopping");
        check
    }

    /// Transfers all leaderships, unless no other node can be elected. The peers are asked first,
    /// because the report of one that has just stopped is still recent, and a transfer to it would
    /// wait for seconds.
    pub async fn transfer_before_stop(&self, groups: &RaftGroups) {
        let leads = groups
            .all()
            .iter()
            .any(|it| it.transferable_term().is_some());
        if !leads {
            return;
        }
        let is_reachable = |id| self.reachable(NodeId(id));
        let system = groups.system().replica();
        let electable = system
            .electable(is_reachable, maintenance::EXCHANGE_INTERVAL)
            .await;
        if !electable.is_empty() {
            groups
                .hand_over(|id| electable.contains(&id) && self.may_lead(id))
                .await;
        }
    }

    /// The health report that this node sends to its peers.
    pub fn health_report(&self, groups: &RaftGroups) -> NodeHealth {
        NodeHealth {
            space_level: self.disk.space_level() as u32,
            free_bytes: self.disk.space().free_bytes,
            disk: self.disk.health() as u32,
            sync_p99_us: self.disk.sync_times().p99.as_micros() as u64,
            level: self.identity.level(),
            checkpoints_held: groups.checkpoints_held(),
            serves: self.health.serves(),
            zone: self.zone.clone(),
            address: self.address.clone(),
            leads_last: self.last_resort.is_some(),
            ..NodeHealth::default()
        }
    }

    /// The health report as an answer to `node`. It also tells `node` whether it still belongs to
    /// the cluster.
    pub fn answer(&self, node: NodeId, groups: &RaftGroups) -> NodeHealth {
        // Read `applied` before the catalogue, so that `you_left` reflects every entry below that
        // position.
        let catalogue_applied = groups.system().progress().applied;
        let you_left = groups.with_catalogue(|catalogue| catalogue.removed.contains(&node.0));
        // `node` also counts as quarantined if this node, as a leader, has detected that `node`
        // lost entries. The catalogue may not say so yet, because it may have no leader to record
        // the loss.
        let you_are_quarantined = groups
            .all()
            .iter()
            .any(|it| it.replica().acknowledged().is_quarantined(node.0));
        let links = self.links.lock().own_links(Instant::now());
        let time_ms = groups.shared().env.wall_clock.now_ms();
        NodeHealth {
            catalogue_applied,
            you_left,
            you_are_quarantined,
            reaches: links.reaches.into_iter().collect(),
            reached_by: links.reached_by.into_iter().collect(),
            time_ms,
            ..self.health_report(groups)
        }
    }

    /// Whether this node was removed from its cluster, as far as other nodes have reported.
    pub fn watch_removed(&self) -> watch::Receiver<bool> {
        self.removal.removed.subscribe()
    }

    fn is_removed(&self) -> bool {
        *self.removal.removed.borrow()
    }

    /// Takes the report with which another member has called this node.
    pub fn on_call(&self, from: NodeId, health: NodeHealth) {
        self.links.lock().on_call(from.0, Instant::now());
        self.on_report(from, health);
    }

    pub fn on_report(&self, from: NodeId, health: NodeHealth) {
        self.checks
            .lock()
            .on_report(from.0, &health, Instant::now());
        let space_level = SpaceLevel::from_wire(health.space_level);
        let disk = DiskHealth::from_wire(health.disk);
        let NodeHealth {
            level,
            checkpoints_held,
            leads_last,
            ..
        } = health;
        let report = PeerStatusReport {
            at: Instant::now(),
            space_level,
            disk,
            level,
            checkpoints_held,
            leads_last,
        };
        self.peer_disks.lock().on_report(from.0, report);
    }

    /// Whether entries (`urgent` or ordinary) are refused, because too few of the nodes that answer
    /// have space.
    fn is_short_of_space(&self, urgent: bool) -> bool {
        !self
            .peer_disks
            .lock()
            .admit(self.disk.space_level(), urgent)
    }

    /// The voters that must still receive this checkpoint before the entries that it covers are
    /// trimmed.
    fn lack_checkpoint(&self, checkpoint: u64, groups: &RaftGroups) -> BTreeSet<u64> {
        let mut nodes = self
            .peer_disks
            .lock()
            .lack_checkpoint(checkpoint, self.disk.space_level());
        if !groups.checkpoints_held().contains(&checkpoint) {
            nodes.insert(self.identity.node_id().0);
        }
        nodes
    }

    pub fn reachable(&self, node: NodeId) -> bool {
        self.peer_disks.lock().is_reachable(node.0)
    }

    /// The refusal for an entry if disk space is short. None if there is enough space.
    fn lacks_space(&self, urgent: bool) -> Option<Refusal> {
        let own = self.disk.space_level();
        let peer_disks = self.peer_disks.lock();
        if peer_disks.can_take_over(own, urgent) && !self.handover.is_stuck(Instant::now()) {
            // Wake the maintenance loop, which transfers the leadership. The refusal `moved` makes
            // the client send the entry again, and find the next leader.
            self.handover.wanted.notify_one();
            return Some(refusal::moved(None));
        }
        let out_of_space = |why| Some(Refusal::new(RefusalReason::OutOfSpace, why));
        if !own.admits(urgent) {
            return out_of_space(format!(
                "the leader's disk is short of space (level: {own})"
            ));
        }
        if peer_disks.admit(own, urgent) {
            None
        } else {
            out_of_space("too few of the nodes that answer have free disk space".to_owned())
        }
    }

    /// If only this node is short of disk space, transfers its leaderships to nodes that have
    /// enough.
    async fn transfer_when_short_of_space(&self, groups: &RaftGroups) {
        let began = Instant::now();
        let callable = self.links.lock().callable(began);
        let is_fit = |id| self.peer_disks.lock().has_space_to_lead(id) && callable.contains(&id);
        let has_failed = self
            .peer_disks
            .lock()
            .can_take_over(self.disk.space_level(), false)
            && !groups.hand_over(is_fit).await;
        self.handover.on_attempt(began, has_failed);
    }

    /// If another voter has better links, begins to transfer this node's leaderships there.
    fn transfer_around_broken_link(&self, groups: &Arc<RaftGroups>) {
        let is_fit = |id, why| match why {
            // A slow or full disk serves more clients than a leader that they cannot call.
            WorseLinks::Stranded => self.peer_disks.lock().space_level(id).is_some(),
            WorseLinks::Fewer => self.peer_disks.lock().has_space_to_lead(id),
        };
        let Some((why, successors)) = self.links.lock().successors(is_fit, Instant::now()) else {
            return;
        };
        let has_successor = |group: &Arc<RaftGroup>| {
            let voters = group.status().configs;
            let is_among_voters = voters.iter().flatten().any(|id| successors.contains(id));
            group.transferable_term().is_some() && is_among_voters
        };
        if !groups.all().iter().any(has_successor) {
            return;
        }
        self.links.lock().on_transfer();
        match why {
            WorseLinks::Stranded => tracing::warn!(
                address = self.address,
                "a majority cannot call this node, so check its address and its firewall: giving leadership away"
            ),
            WorseLinks::Fewer => tracing::warn!(
                "another voter has more working links than this node: giving leadership away"
            ),
        }
        // The health reports must go on meanwhile, or the ranks of the other nodes would change.
        let led = groups.clone();
        let transfer = async move { led.hand_over(|id| successors.contains(&id)).await };
        groups.shared().tasks.spawn(transfer);
    }

    /// If this node leads only as a last resort, transfers its leaderships to a voter that is fit
    /// to lead.
    async fn transfer_as_last_resort(&self, groups: &RaftGroups) {
        let Some(last_resort) = &self.last_resort else {
            return;
        };
        let successors = {
            let now = Instant::now();
            let mut last_resort = last_resort.lock();
            let as_good = self.links.lock().as_good(now);
            let disks = self.peer_disks.lock();
            let mut fit = disks.willing();
            if fit.is_empty()
                && disks.has_other_voters()
                && !std::mem::replace(&mut last_resort.has_warned, true)
            {
                tracing::warn!(
                    "every voter leads only as a last resort, so that setting has no effect"
                );
            }
            fit.retain(|id| disks.has_space_to_lead(*id) && as_good.contains(id));
            last_resort.successors(
                &fit,
                groups
                    .all()
                    .iter()
                    .any(|group| group.transferable_term().is_some()),
                now,
            )
        };
        if !successors.is_empty() {
            tracing::info!("this node leads only as a last resort: giving leadership away");
            groups.hand_over(|id| successors.contains(&id)).await;
        }
    }

    /// If this node leads too many of the adapters' journals, transfers one of them.
    async fn transfer_to_spread_leaders(&self, groups: &RaftGroups) {
        let own = groups.shared().node();
        let journals = adapters_journals(groups);
        let mut counts = LeadershipsPerNode::new();
        for (leader, _) in journals.iter().filter_map(|group| group.status().leader) {
            *counts.entry(leader).or_default() += 1;
        }
        let fit = self.fit_to_share(groups);
        let now = Instant::now();
        let successor = self.spread.lock().successor(own, &counts, &fit, now);
        // The newest journal goes first, so that the main journal's writes seldom pause.
        let newest = journals
            .iter()
            .rfind(|group| group.transferable_term().is_some());
        let (Some(successor), Some(group)) = (successor, newest) else {
            return;
        };
        let journal = group.name();
        let may_lead = |node| self.may_lead(node);
        match group.transfer(Some(successor), may_lead).await {
            Ok(_) => tracing::info!(journal, "leadership transferred to spread the leaders"),
            Err(refusal) => tracing::info!(journal, "the leaders could not be spread: {refusal}"),
        }
    }

    /// The other voters that no rule would make give a leadership away again. There are none during
    /// a change of the members, because any voter may be the one that leaves.
    fn fit_to_share(&self, groups: &RaftGroups) -> BTreeSet<u64> {
        if groups.with_catalogue(|catalogue| catalogue.change.is_some()) {
            return BTreeSet::new();
        }
        let as_good = self.links.lock().as_good(Instant::now());
        let disks = self.peer_disks.lock();
        let mut fit = disks.willing();
        fit.retain(|id| disks.is_sound(*id) && as_good.contains(id));
        fit
    }

    /// Fails unless the node `id` answers at `address`.
    pub async fn check_address(&self, id: u64, address: &str) -> Result<(), Refusal> {
        let advice = "check the address, and start the node there first";
        let answer = self.forming.ask(address).await;
        let silent = |why| {
            Refusal::new(
                RefusalReason::Invalid,
                format!("no node answers at {address} ({why}): {advice}"),
            )
        };
        let there = answer.map_err(silent)?;
        if there.node_id.0 == id {
            return Ok(());
        }
        let why = format!(
            "another node, {} ({}), answers at {address}: {advice}",
            there.name, there.node_id
        );
        Err(Refusal::new(RefusalReason::Invalid, why))
    }

    /// The status of this node, without its groups and the members of the cluster.
    pub fn status(&self) -> wire::StatusReply {
        let space = self.disk.space();
        let syncs = self.disk.sync_times();
        wire::StatusReply {
            cluster_id: self
                .identity
                .cluster_id()
                .map(|id| id.to_string())
                .unwrap_or_default(),
            node_id: self.identity.node_id().0,
            name: self.name.clone(),
            kind: self.kind.into(),
            address: self.address.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_ms: self.started.elapsed().as_millis() as u64,
            live: self.health.live(),
            ready: self.health.ready(),
            troubles: self.health.troubles(),
            removed: self.is_removed(),
            newest_level: self.identity.level(),
            disk: Some(wire::DiskStatus {
                path: self.disk.dir().display().to_string(),
                total_bytes: space.total_bytes,
                free_bytes: space.free_bytes,
                journal_bytes: self.disk.journal_bytes(),
                space_level: self.disk.space_level().to_string(),
                sync_p50_us: syncs.p50.as_micros() as u64,
                sync_p99_us: syncs.p99.as_micros() as u64,
                sync_max_us: syncs.max.as_micros() as u64,
                health: self.disk.health().to_string(),
                segments_damaged: self.repairs.damaged_segments(),
                frames_repaired: self.repairs.repaired(),
                sync_counts: self.disk.all_syncs().counts(),
                sync_sum_us: self.disk.all_syncs().sum().as_micros() as u64,
            }),
            ..wire::StatusReply::default()
        }
    }

    /// Makes the node at `address` join this cluster. It becomes a member only by a later command.
    pub async fn admit_joining(
        &self,
        address: &str,
        groups: &RaftGroups,
    ) -> Result<(u64, crate::state::GroupMember), Refusal> {
        let (members, level) = groups.with_catalogue(|catalogue| {
            let members = catalogue
                .members
                .iter()
                .map(|(node, record)| NodeFileMember {
                    node_id: NodeId(*node),
                    name: record.member.name.clone(),
                    address: record.member.address.clone(),
                    voter: record.voter,
                    kind: record.member.kind,
                });
            (members.collect(), catalogue.level)
        });
        let joining = self.forming.admit(address, members, level).await?;
        let member = crate::state::GroupMember {
            name: joining.name,
            address: address.to_owned(),
            kind: joining.kind,
        };
        Ok((joining.node_id.0, member))
    }
}

/// The journals that adapters write and that run on this node, the oldest first. Checkpoints and
/// fillings are left out, because they are written only for a short time. So are the closed journals
/// that restores leave behind, for which the journal in use must not pause.
fn adapters_journals(groups: &RaftGroups) -> Vec<Arc<RaftGroup>> {
    let mut journals = groups.all();
    journals.retain(|group| group.progress().closed_at.is_none());
    groups.with_catalogue(|catalogue| {
        journals.retain(|group| {
            catalogue.journals.get(&group.id()).is_some_and(|record| {
                record.policy == TrimPolicy::Checkpointed
                    && record.stage == NameStage::Published
                    && record.checkpoint.is_none()
            })
        });
    });
    journals
}

impl NodeAdmission for LocalNode {
    fn may_lead(&self, node: u64) -> bool {
        self.peer_disks.lock().may_lead(node)
    }

    fn leads_last(&self, node: u64) -> bool {
        self.peer_disks.lock().leads_last(node)
    }

    fn reluctance(&self) -> u32 {
        let is_unfit =
            self.disk.health() >= DiskHealth::Slow || self.disk.space_level() > SpaceLevel::Ok;
        if is_unfit {
            2
        } else {
            self.last_resort.is_some().into()
        }
    }

    fn time_ms(&self, clock: &WallClock) -> Option<u64> {
        self.clocks.lock().stamp(ClockReading::of(clock))
    }

    fn admit(&self, urgent: bool, bytes: usize) -> Result<(), Refusal> {
        match self.lacks_space(false) {
            None => Ok(()),
            Some(_) if urgent => self.admit_urgent(bytes),
            Some(refusal) => Err(refusal),
        }
    }

    fn admit_urgent(&self, bytes: usize) -> Result<(), Refusal> {
        let refuse = |refusal| {
            self.urgent.refused.increment(1);
            Err(refusal)
        };
        if let Some(refusal) = self.lacks_space(true) {
            return refuse(refusal);
        }
        if let Err(wait) = self
            .urgent
            .urgent_rate_limit
            .lock()
            .pay(bytes, Instant::now())
        {
            let message = format!(
                "disk space is low, and urgent entries reached their rate limit: try again in {wait:.1?}"
            );
            return refuse(Refusal::new(RefusalReason::Rate, message));
        }
        self.urgent.admitted.increment(1);
        Ok(())
    }

    fn admit_piece(&self) -> Result<(), Refusal> {
        self.lacks_space(true).map_or(Ok(()), Err)
    }

    fn on_admitted(&self, bytes: usize) {
        self.disk.count(bytes as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handover_is_stuck_only_after_failures_for_as_long_as_a_report_counts() {
        let handover = Handover::default();
        let start = Instant::now();
        handover.on_attempt(start, true);
        assert!(!handover.is_stuck(start + SILENCE / 2));
        handover.on_attempt(start + SILENCE / 2, true);
        assert!(handover.is_stuck(start + SILENCE));
        handover.on_attempt(start + SILENCE, false);
        assert!(!handover.is_stuck(start + 2 * SILENCE));
    }
}
