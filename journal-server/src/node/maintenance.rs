//! The maintenance loop of a node: exchanges health reports with the peers, and acts on them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use journal_client::LONG_DEADLINE;
use journal_service::level::LevelSupportTimer;
use proto::peer::{control_reply, control_request};
use proto::{NodeId, Trouble};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::node::LocalNode;
use crate::node::calls::EndedCall;
use crate::node::catalogue::RaftGroups;
use crate::node::changes::ChangeLogger;
use crate::node::charts::ChartSample;
use crate::node::clocks::ClockReading;
use crate::node::gauges::GroupGauges;
use crate::node::peer_disks::SILENCE;
use crate::node::readiness::{self, ReadinessChecks};
use crate::process::disk::{DiskHealth, NodeDisk};
use crate::process::health::HealthCheckHandle;
use crate::state::GroupMember;

/// Interval at which nodes exchange health reports.
pub(super) const EXCHANGE_INTERVAL: Duration = Duration::from_millis(500);
/// The interval of the loop while this node is starting, so that it notices soon when it is ready.
const EXCHANGE_INTERVAL_STARTING: Duration = Duration::from_millis(20);

/// The last exchange of health reports that this node began with a peer.
struct Exchange {
    began: Instant,
    task: JoinHandle<()>,
}

impl Exchange {
    /// Whether a starting node may begin the next exchange. Only a failed one is repeated early,
    /// because every node without a leader counts as starting. On slow machines, a report in each
    /// round would use up the processors that the election needs.
    fn may_repeat(&self, is_reachable: bool) -> bool {
        self.began.elapsed() >= EXCHANGE_INTERVAL || (self.task.is_finished() && !is_reachable)
    }
}

/// The newest addresses of these members of `system`. The catalogue has a new address before any
/// group has it, and a group may need that address to reach the majority that records it.
fn listed_addresses(
    groups: &RaftGroups,
    members: &BTreeMap<u64, GroupMember>,
) -> BTreeMap<u64, String> {
    groups.with_catalogue(|catalogue| {
        let newest = members.iter().map(|(id, member)| {
            let member = catalogue.members.get(id).map_or(member, |it| &it.member);
            (*id, member.address.clone())
        });
        newest.collect()
    })
}

/// Exchanges health reports with the peers, adds up the disk space of the journals, decides
/// readiness, and transfers leaderships away when the disk is slow or short of space, a link is
/// broken, or this node leads too many journals. Runs until the node stops.
pub async fn run(
    node: Arc<LocalNode>,
    groups: Arc<RaftGroups>,
    disk: NodeDisk,
    starting: HealthCheckHandle,
    stop: CancellationToken,
) {
    let mut transfers = disk.transfers();
    let mut space_levels = disk.space_levels();
    let mut changes = ChangeLogger::default();
    let mut gauges = GroupGauges::default();
    let mut readiness = ReadinessChecks::new(&node.health, starting);
    let mut transfer_requested = false;
    let mut support = LevelSupportTimer::default();
    let mut raising: Option<JoinHandle<()>> = None;
    let mut exchanges: BTreeMap<u64, Exchange> = BTreeMap::new();
    loop {
        let own = groups.shared().node();
        let mut status = groups.system().status();
        changes.log_changes(&status, &groups, |id| node.reachable(NodeId(id)));
        status.nodes.remove(&own);
        let listed = listed_addresses(&groups, &status.nodes);
        groups.shared().peers.set_listed(&listed);
        exchanges.retain(|id, last| {
            status.nodes.contains_key(id)
                && readiness.is_starting()
                && !last.may_repeat(node.reachable(NodeId(*id)))
        });
        for (id, member) in &status.nodes {
            if exchanges.contains_key(id) {
                continue;
            }
            let peer = groups.shared().peers.get(*id, &member.address);
            let node = node.clone();
            let own_groups = groups.clone();
            let id = *id;
            let began = Instant::now();
            let task = groups.shared().tasks.spawn(async move {
                let health = control_request::Kind::Health(node.health_report(&own_groups));
                let asked = ClockReading::of(&own_groups.shared().env.wall_clock);
                let answer = peer.control(health, LONG_DEADLINE).await;
                let call = EndedCall {
                    node: id,
                    address: &peer.address(),
                    began,
                    error: answer.as_ref().err(),
                    is_heard: node.reachable(NodeId(id)),
                };
                node.calls.lock().on_call(call, Instant::now());
                if let Ok(control_reply::Kind::Health(health)) = answer {
                    node.removal.on_report(&health);
                    // A clock is known only to within the round trip, so a late answer would make
                    // a right clock seem to be ahead.
                    if began.elapsed() < SILENCE {
                        node.clocks.lock().on_answer(id, asked, health.time_ms);
                    }
                    // If a peer reports that this node is quarantined, believe it, provided that
                    // the peer has applied at least as much of the catalogue as this node. Believe
                    // it even if other peers have applied more and report no quarantine, because
                    // this peer may be the only one to know that this node lost acknowledged
                    // entries.
                    if health.you_are_quarantined
                        && health.catalogue_applied >= own_groups.system().progress().applied
                    {
                        own_groups.shared().peers.quarantined().on_report();
                    }
                    node.links
                        .lock()
                        .on_answer(id, &health, began, Instant::now());
                    node.on_report(NodeId(id), health);
                }
            });
            exchanges.insert(id, Exchange { began, task });
        }
        // Any one set serves for the clocks, because a majority of each set answers.
        let mut other_voters = status.configs.first().cloned().unwrap_or_default();
        other_voters.remove(&own);
        node.clocks.lock().set_voters(other_voters);
        node.peer_disks
            .lock()
            .set_voters(own, status.configs.clone());
        let quarantined = |id: &u64| groups.shared().peers.quarantined().contains(*id);
        node.peer_disks
            .lock()
            .set_quarantined(status.nodes.keys().copied().filter(quarantined).collect());
        let unable = node.peer_disks.lock().unable_to_vote();
        node.links
            .lock()
            .set_voters(own, status.configs.clone(), unable);
        node.transfer_when_short_of_space(&groups).await;
        node.transfer_around_broken_link(&groups);
        node.transfer_as_last_resort(&groups).await;
        node.transfer_to_spread_leaders(&groups).await;
        // The disk monitor asks for a transfer of the leaderships when the disk is slow. At that
        // moment there may be no other node that is fit to lead, and the monitor repeats its
        // request only rarely. So keep the request pending for as long as the disk stays slow.
        let health = disk.health();
        transfer_requested &= health >= DiskHealth::Slow;
        if transfer_requested && node.peer_disks.lock().should_transfer(health) {
            let mut successors = node.links.lock().callable(Instant::now());
            successors.retain(|id| node.peer_disks.lock().is_better(*id, health));
            if !successors.is_empty() {
                tracing::warn!(trouble = %Trouble::DISK_SLOW, "the disk is slow: giving leadership away");
                groups.hand_over(|id| successors.contains(&id)).await;
                transfer_requested = false;
            }
        }
        disk.set_peers_healthy(node.peer_disks.lock().may_exit());
        disk.set_journal_bytes(
            groups
                .all()
                .iter()
                .map(|group| group.replica().log().disk_bytes())
                .sum(),
        );
        disk.keep_free_for(groups.checkpoint_sizes().into_values());
        node.removal
            .on_report(&node.answer(NodeId(groups.shared().node()), &groups));
        gauges.update(&node, &groups);
        let now = Instant::now();
        node.charts
            .lock()
            .sample_if_due(now, || ChartSample::measure(&node, &groups, now));
        if let Some(raise) = node.level_raise(&groups, &mut support)
            && raising.as_ref().is_none_or(JoinHandle::is_finished)
        {
            let system = groups.system().clone();
            raising = Some(groups.shared().tasks.spawn(async move {
                match system.command(&raise).await {
                    Ok(_) => tracing::info!(?raise, "feature level raised"),
                    Err(error) => tracing::debug!(?raise, "feature level not raised yet: {error}"),
                }
            }));
        }
        let missing_vote = readiness::missing_vote(&groups);
        readiness.update(
            &node.health,
            readiness::troubles(node.is_removed(), &groups),
            missing_vote,
        );
        let pause = if readiness.is_starting() {
            EXCHANGE_INTERVAL_STARTING
        } else {
            EXCHANGE_INTERVAL
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            request = transfers.changed() => transfer_requested |= request.is_ok(),
            // React at once if the space level changes, or if an entry arrives that only another
            // leader would admit. In both cases clients may have to wait until this node has
            // transferred its leaderships.
            _ = space_levels.changed() => {}
            () = node.handover.wanted.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}
