//! The membership reconciler: changes the members of each Raft group that this node leads, step by
//! step, until they match the catalogue. It also records the initial members in the catalogue.
//!
//! The catalogue records which change of members is wanted. This module only executes that change,
//! and computes each small step from the group's current membership. Every node runs the reconciler
//! whenever the catalogue changes, and also on a timer: five times a second while a change of
//! members is under way, and every ten seconds otherwise. So the next leader finishes what a dead
//! leader left half-way.
//!
//! **No leader takes a group back to an earlier change.** A leader notes its term first, then reads
//! the catalogue linearizably, and proposes steps only in that term. It reports the group as done
//! only if the members are committed, and a majority has then confirmed the term. So every later
//! leader reads the catalogue later, too.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use journal_client::assert_promise;
use journal_service::log::RetryLog;
use proto::journal::{CheckTailRequest, journal_client::JournalClient};
use proto::peer::{ProposeRequest, peer_client::PeerClient};
use proto::{JournalId, NodeId};
use tokio::sync::mpsc;

use crate::journal::{Leadership, RaftGroup};
use crate::node::catalogue::{RaftGroups, next_change};
use crate::raft::{RaftCommandError, RaftRole};
use crate::state::{
    self, Catalogue, CommandOutcome, ControlCommand, GroupMembershipView, MemberStep,
};

/// Longest time between two runs of the reconciler while no change of members is under way.
const INTERVAL: Duration = Duration::from_secs(10);
/// The interval while a change is under way, or after a run that failed.
const INTERVAL_BUSY: Duration = Duration::from_millis(200);
/// `system`, the journal that stores the catalogue, keeps a copy of the catalogue (a version) for
/// each change. `system` is trimmed once it holds more versions than this.
const VERSIONS_MAX: usize = 256;
/// With this many versions or fewer, `system` is never trimmed, however large they are.
const VERSIONS_MIN: usize = 16;
/// With more than `VERSIONS_MIN` versions, `system` is also trimmed once they use more memory than
/// this.
const VERSIONS_BYTES_MAX: usize = 1 << 20;
/// Longest time to wait for the catalogue's leader, or for one membership step; the next run tries
/// again. The wait is bounded because it holds up the membership changes of all groups.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn reconcile(groups: Arc<RaftGroups>, mut lost: mpsc::Receiver<u64>) {
    let stop = groups.shared().stop.clone();
    let mut catalogue = groups.system().replica().watch_state();
    let mut system_leadership = groups.system().watch_leadership();
    let mut retries = RetryLog::default();
    loop {
        let busy = match reconcile_once(&groups).await {
            Ok(busy) => {
                retries.succeeded();
                busy
            }
            Err(error) => {
                retries.failed(format_args!(
                    "the change of members is not complete yet: {error:#}"
                ));
                true
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            node = lost.recv() => if let Some(node) = node {
                quarantine(&groups, node).await;
            },
            () = next_change(&mut catalogue) => {}
            () = next_change(&mut system_leadership) => {}
            () = tokio::time::sleep(if busy { INTERVAL_BUSY } else { INTERVAL }) => {}
        }
    }
}

/// Runs the reconciler once, over every group that this node leads. Returns true if there is more
/// to do soon.
async fn reconcile_once(groups: &Arc<RaftGroups>) -> anyhow::Result<bool> {
    // `get` fails only if the node is stopping, and then there is nothing to do.
    let Ok(system) = groups.get(JournalId::SYSTEM.0) else {
        return Ok(false);
    };
    report_lost_entries(groups).await;
    let with_term = |group: Arc<RaftGroup>| match group.leadership() {
        Leadership::Leading { term } => Some((group, term)),
        Leadership::Transferring(_) | Leadership::Not(_) => None,
    };
    let led: Vec<_> = groups.all().into_iter().filter_map(with_term).collect();
    let Some((one, _)) = led.first() else {
        // This node leads no group, but may become a leader at any time. So run the reconciler
        // often while a change is under way.
        return Ok(groups.with_catalogue(|catalogue| catalogue.change.is_some()));
    };
    if system.status().role == RaftRole::Stopped {
        // The replica of `system` has stopped, so this node no longer learns of membership changes.
        transfer_leaderships(groups, one).await;
        return Ok(false);
    }
    if matches!(system.leadership(), Leadership::Leading { .. }) {
        record_initial_members(groups).await?;
        trim_old_versions(groups).await?;
    }
    let Some(tail) = tokio::time::timeout(ANSWER_TIMEOUT, catalogue_tail(groups)).await?? else {
        return Ok(true);
    };
    let has_applied = tokio::time::timeout(ANSWER_TIMEOUT, groups.applied(tail))
        .await
        .is_ok();
    if !has_applied
        || groups
            .shared()
            .peers
            .quarantined()
            .contains(groups.shared().node())
    {
        transfer_leaderships(groups, one).await;
        return Ok(false);
    }
    let synced = tokio::time::timeout(ANSWER_TIMEOUT, groups.syncs.up_to(tail)).await?;
    let catalogue = synced.catalogue();
    let mut busy = catalogue.change.is_some();
    let mut failure = None;
    for (group, term) in led {
        if synced.has_deleted(group.id()) {
            continue;
        }
        // A group that can take no step now must not hold up the others.
        match steps(groups, &group, term, catalogue).await {
            Ok(more) => busy |= more,
            Err(error) => failure = Some(error.context(format!("journal {}", group.name()))),
        }
    }
    failure.map_or(Ok(busy), Err)
}

/// Records the members that the cluster was formed with. The first leader of `system` does this.
async fn record_initial_members(groups: &RaftGroups) -> anyhow::Result<()> {
    if groups.with_catalogue(|catalogue| catalogue.members.is_empty()) {
        let members = groups.system().status().nodes;
        groups
            .system()
            .command(&ControlCommand::Found { members })
            .await?;
    }
    Ok(())
}

/// Trims `system` once it holds many versions of the catalogue. Each version is a copy of the whole
/// catalogue, so older versions are never read. But until they are trimmed, they stay in memory,
/// and the log writes them again into every new segment.
async fn trim_old_versions(groups: &RaftGroups) -> anyhow::Result<()> {
    let system = groups.system();
    let log = system.replica().log();
    let versions = log.versions();
    let bytes: usize = versions.iter().map(|version| version.bytes.len()).sum();
    let many = versions.len() > VERSIONS_MAX
        || (versions.len() > VERSIONS_MIN && bytes > VERSIONS_BYTES_MAX);
    let progress = system.progress();
    // Wait until the entries of the previous trim are purged, because their versions are still
    // counted until then.
    if many && (progress.start <= 1 || log.first_position() >= progress.start) {
        system.trim(progress.applied).await?;
        tracing::info!(
            versions = versions.len(),
            bytes,
            before = progress.applied,
            "old versions of the catalogue trimmed"
        );
    }
    Ok(())
}

/// If this node has detected that another node lost acknowledged entries, reports that node to the
/// catalogue. Every run of the reconciler does so until the catalogue lists that node as
/// quarantined. The report is repeated because the catalogue may have had no leader to record it.
async fn report_lost_entries(groups: &RaftGroups) {
    let found: BTreeSet<u64> = groups
        .all()
        .iter()
        .flat_map(|group| group.replica().acknowledged().detected_losses())
        .collect();
    let is_unreported = |node: &u64| {
        groups.with_catalogue(|it| it.members.contains_key(node) && !it.quarantined.contains(node))
    };
    for node in found.into_iter().filter(is_unreported) {
        quarantine(groups, node).await;
    }
}

/// A failure needs no warning, because the loss has been logged, and each run reports it again.
async fn quarantine(groups: &RaftGroups, node: u64) {
    if let Err(error) = report(groups, ControlCommand::Quarantine { node }).await {
        tracing::debug!(node, "quarantine not recorded yet: {error:#}");
    }
}

/// The current tail of the catalogue, confirmed by a quorum round of its group (ReadIndex). None
/// while no leader is known.
pub(super) async fn catalogue_tail(groups: &RaftGroups) -> anyhow::Result<Option<u64>> {
    let system = groups.system();
    if let Ok(tail) = system.check_tail().await.map(|confirmed| confirmed.tail) {
        return Ok(Some(tail));
    }
    let Some((leader, member)) = system.status().leader else {
        return Ok(None);
    };
    let peer = groups.shared().peers.get(leader, &member.address);
    let mut client = JournalClient::new(peer.channel());
    let request = peer.stamped(CheckTailRequest {
        journal_id: JournalId::SYSTEM.0,
        ..Default::default()
    });
    Ok(Some(client.check_tail(request).await?.into_inner().tail))
}

/// Transfers all leaderships of this node. Called when this node cannot execute changes of members,
/// which only a group's leader can do. There are two causes: this node's copy of the catalogue is
/// no longer updated, or this node is quarantined and must itself be replaced. The successor is
/// chosen at random, because with a fixed choice, two nodes with the same problem could pass the
/// leaderships to each other for ever. `led` is any group that this node leads, and its voters are
/// the candidates.
async fn transfer_leaderships(groups: &RaftGroups, led: &RaftGroup) {
    let view = led.replica().view();
    let mut others = view.answering.clone();
    others.remove(&groups.shared().node());
    // Transfer only if the other nodes that answer form a majority, because a successor must be
    // elected without this node's vote.
    let suffice = |voters: &BTreeSet<u64>| 2 * voters.intersection(&others).count() > voters.len();
    if !view.configs.iter().all(suffice) {
        return;
    }
    let successors = &view.configs.last().cloned().unwrap_or_default() & &others;
    let chance = groups.shared().env.rng.next_u64() as usize;
    if let Some(chosen) = successors
        .iter()
        .copied()
        .nth(chance % successors.len().max(1))
    {
        tracing::warn!("this node cannot execute changes of members: transferring its leaderships");
        groups.hand_over(|node| node == chosen).await;
    }
}

/// Takes steps in `term` until the group has the members of the catalogue or must wait. Returns true
/// if there is more to do soon.
async fn steps(
    groups: &Arc<RaftGroups>,
    group: &Arc<RaftGroup>,
    term: u64,
    catalogue: &Catalogue,
) -> anyhow::Result<bool> {
    if catalogue.members.is_empty() {
        return Ok(true);
    }
    let replica = group.replica();
    let id = JournalId(group.id());
    for _ in 0..16 {
        let view = replica.view();
        let step = state::next_step(catalogue, id, &view);
        if give_way(
            groups,
            group,
            successors(groups.shared().node(), id, &view, &step),
        )
        .await?
        {
            return Ok(true);
        }
        step.assert_keeps_quorums(catalogue, id, &view);
        match &step {
            MemberStep::Done => {
                report_done(groups, group, term, catalogue).await?;
                return Ok(false);
            }
            MemberStep::WaitFor(nodes) => {
                let nodes = Vec::from_iter(nodes.iter().map(|id| NodeId(*id).to_string()));
                anyhow::bail!("waiting for {} to answer and catch up", nodes.join(" and "));
            }
            MemberStep::WaitForCommit => anyhow::bail!("waiting for a majority to commit a step"),
            _ => {
                tokio::time::timeout(ANSWER_TIMEOUT, replica.take_step(term, step.clone()))
                    .await??
            }
        }
        tracing::info!(journal = group.name(), ?step, "membership step taken");
    }
    Ok(true)
}

/// The nodes to which the leader `own` gives way instead of taking `step`. Empty if it stays a voter.
fn successors(
    own: u64,
    group: JournalId,
    view: &GroupMembershipView,
    step: &MemberStep,
) -> BTreeSet<u64> {
    let newest = view.configs.last().cloned().unwrap_or_default();
    match step {
        // A learner that is being promoted cannot lead yet, however much of the log it holds.
        MemberStep::SetVoters(voters) if !voters.contains(&own) => &newest & voters,
        // The catalogue's leader must have a copy of each checkpoint that it registers. A node that
        // is leaving gets none, and one that is joining may lack the journal.
        MemberStep::WaitForCommit if group == JournalId::SYSTEM && !newest.contains(&own) => {
            view.configs.iter().fold(newest, |both, set| &both & set)
        }
        _ => BTreeSet::new(),
    }
}

/// Tries to transfer the leadership. Returns false if each of the `successors` has a slow disk or is
/// silent. A leader must not wait for a healthy successor, because this change may be the one that
/// replaces the slow disks. The others elect a new leader once it has removed itself.
async fn give_way(
    groups: &RaftGroups,
    group: &RaftGroup,
    mut successors: BTreeSet<u64>,
) -> anyhow::Result<bool> {
    successors.retain(|node| groups.shared().admission.may_lead(*node));
    if successors.is_empty() {
        return Ok(false);
    }
    if let Err(refusal) = group.transfer(None, |it| successors.contains(&it)).await {
        anyhow::bail!("the leadership is not handed over: {refusal}");
    }
    Ok(true)
}

/// Tells the catalogue that the group has completed the pending change, if it waits for that.
async fn report_done(
    groups: &RaftGroups,
    group: &RaftGroup,
    term: u64,
    catalogue: &Catalogue,
) -> anyhow::Result<()> {
    let group_id = group.id();
    let pending = catalogue.change.as_ref();
    let Some(change) = pending.filter(|change| change.groups.contains(&group_id)) else {
        return Ok(());
    };
    // The replica is asked, because a closed journal refuses the tail checks of clients.
    let confirmation = group.replica().check_tail(ANSWER_TIMEOUT);
    let confirmed = tokio::time::timeout(ANSWER_TIMEOUT, confirmation).await??;
    anyhow::ensure!(confirmed.term == term, "another node has led meanwhile");
    assert_promise!(
        group.status().members_at < Some(confirmed.tail),
        "the members of group {group_id} are reported, but not committed"
    );
    let change_id = change.id;
    tracing::info!(
        journal = group.name(),
        change = change_id,
        "change of members completed"
    );
    let reconciled = ControlCommand::ChangeReconciled {
        change_id,
        group_id,
    };
    report(groups, reconciled).await
}

/// Proposes a command to the catalogue, wherever its leader is. If the command is lost, the next
/// run proposes it again.
async fn report(groups: &RaftGroups, command: ControlCommand) -> anyhow::Result<()> {
    let answer = async {
        match groups.system().command(&command).await {
            Ok(CommandOutcome::Refused(why)) => anyhow::bail!("{why}"),
            Ok(_) => return Ok(()),
            Err(RaftCommandError::Unknown(why)) => anyhow::bail!("{why}"),
            Err(RaftCommandError::Refused(_)) => {}
        }
        let Some((leader, member)) = groups.system().status().leader else {
            anyhow::bail!("no leader is known")
        };
        let peer = groups.shared().peers.get(leader, &member.address);
        let mut client = PeerClient::new(peer.channel());
        let request = peer.stamped(ProposeRequest {
            command: state::encode_command(&command),
        });
        let reply = client.propose(request).await?.into_inner();
        anyhow::ensure!(reply.accepted, "{}", reply.why);
        Ok(())
    };
    let in_time = async { tokio::time::timeout(ANSWER_TIMEOUT, answer).await? };
    let reported = in_time.await;
    reported.map_err(|error| error.context("the report did not reach the catalogue"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_learner_is_not_asked_to_lead() {
        let view = GroupMembershipView {
            configs: vec![BTreeSet::from([5, 7, 9])],
            caught_up: BTreeSet::from([1, 5, 7, 9]),
            ..GroupMembershipView::default()
        };
        let successors = |voters: &[u64]| {
            let step = MemberStep::SetVoters(voters.iter().copied().collect());
            successors(9, JournalId(3), &view, &step)
        };
        assert_eq!(successors(&[1, 5, 7]), BTreeSet::from([5, 7]));
        assert!(successors(&[1]).is_empty());
        assert!(successors(&[5, 9]).is_empty());
    }

    #[test]
    fn a_leaving_leader_of_the_catalogue_gives_way_to_a_voter_of_both_sets() {
        let view = GroupMembershipView {
            configs: vec![[5, 7, 9].into(), [1, 5, 7].into()],
            ..GroupMembershipView::default()
        };
        let of = |own| successors(own, JournalId::SYSTEM, &view, &MemberStep::WaitForCommit);
        assert_eq!((of(9), of(5)), ([5, 7].into(), [].into()));
    }
}
