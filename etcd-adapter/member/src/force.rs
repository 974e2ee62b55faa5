//! `--force-new-cluster`: after the loss of a majority, one member continues alone.
//!
//! The member sets its node's directory aside, forms a new cluster of one node, and salvages the journal into it. That
//! is a restore, so the adapter raises the revision and drops the other members. Nothing is deleted: the old directory
//! stays. If the adapter's store holds more than the node did, the store is restored instead. The record names the old
//! directory before anything moves, so an interrupted start is finished by the next one.
//!
//! The flag counts once, also if it is refused. It counts again only after a start without it, so a flag that is left
//! in place cannot take a member out of its cluster later.

use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use etcd_recovery::transfer::{Content, Destination};
use etcd_replica::boot::read_stopped;
use futures::future::join_all;
use journal_client::{Cluster, FillingKind, ReadJournal};
use journal_log::disk::real::RealFs;
use journal_server::identity::NodeFile;
use journal_server::salvage::salvage;
use journal_service::env::WallClock;

use super::begin::{lost_data, wait_for_cluster};
use super::context::Member;
use super::directory::{NodePlan, Origin, Record, State, free_name, rename};
use super::peers::nodes_in;

const KEPT: &str = "journal-before-force";

/// Acts on the flag at the start of the process: records that a new cluster must be formed, or refuses.
pub async fn decide(member: &Member) -> anyhow::Result<()> {
    let Member { settings, directory, .. } = member;
    let State::Journal(record) = directory.state()? else { return Ok(()) };
    if !settings.force_new_cluster || !matches!(record.origin, Origin::Formed | Origin::Joined) {
        return Ok(());
    }
    if record.was_forced {
        tracing::warn!("--force-new-cluster was set at the last start too, and has no effect: remove it");
        return Ok(());
    }
    let file = directory.node_file()?;
    ensure!(record.node_id.is_none() || record.node_id == file.as_ref().map(|it| it.node_id.0), lost_data(settings));
    // A node that has left the cluster lacks all later writes.
    let file = file.filter(|file| nodes_in(file).iter().any(|node| node.node_id == file.node_id));
    let file = file.filter(|_| settings.journal_endpoints.is_empty()).context(
        "--force-new-cluster: this member's node is not part of the journal: use another member, or see \
         lost-majority.md. Nothing was changed",
    )?;
    let others = nodes_in(&file).iter().filter(|node| node.node_id != file.node_id);
    let others: Vec<String> = others.map(|node| node.address.clone()).collect();
    if others.is_empty() {
        return Ok(());
    }
    tracing::info!("--force-new-cluster: checking whether the other members have a majority");
    if have_majority(member, &file, others).await? {
        // A service manager starts the member again and again, until some day the others happen to be down.
        directory.keep_record(&Record { was_forced: true, ..record })?;
        bail!(
            "--force-new-cluster: the cluster still works without this member: start it without the flag. No data was \
             changed"
        );
    }
    let kept = free_name(KEPT, |name| directory.node.with_file_name(name).exists());
    let address = settings.address.clone();
    let node = NodePlan { forms_with: vec![address.clone()], address, token: String::new() };
    directory.keep_record(&Record { was_forced: true, ..Record::new(Origin::Forcing(kept), Some(node), Vec::new()) })
}

/// Whether the other nodes have a majority. This member's node does not run, so only they can confirm the journal's
/// tail. A majority that answers counts too, even without a leader, because it may only be slow to elect one.
async fn have_majority(member: &Member, file: &NodeFile, others: Vec<String>) -> anyhow::Result<bool> {
    let (cluster, name) = (member.cluster(others.clone())?, member.journal_name()?);
    if async { cluster.journal(&name).await?.check_tail().await }.await.is_ok() {
        return Ok(true);
    }
    let admin = cluster.admin();
    let answers = join_all(others.iter().map(|address| admin.status(address))).await;
    let answering: Vec<u64> = answers.iter().flatten().filter(|it| !it.removed).map(|it| it.node_id).collect();
    let voters = || nodes_in(file).iter().filter(|node| node.voter);
    Ok(2 * voters().filter(|node| answering.contains(&node.node_id.0)).count() > voters().count())
}

/// Forms the new cluster, and fills its journal from the old node's directory, which gets the name `kept`.
pub async fn finish(member: &Member, record: Record, kept: &str) -> anyhow::Result<()> {
    let Member { directory, node, .. } = member;
    let old = directory.node.with_file_name(kept);
    if !old.exists() {
        rename(&directory.node, &old).with_context(|| format!("cannot move the journal to {}", old.display()))?;
    }
    tracing::warn!(kept = %old.display(), "forcing a new cluster: writes that only other members hold are lost");
    node.start(record.node.as_ref().context("the record of a forced member names no node")?)?;
    let salvaged = async {
        let (cluster, names) = (wait_for_cluster(member).await?, [member.journal_name()?]);
        let report = &mut |line: String| tracing::info!("forcing a new cluster: {line}");
        salvage(Arc::new(RealFs), &old, &cluster, &names, true, WallClock::default().now_ms(), report).await?;
        prefer_store(member, cluster).await
    };
    tokio::select! {
        biased;
        error = node.failed() => return Err(error),
        salvaged = salvaged => salvaged.with_context(|| {
            format!("--force-new-cluster cannot copy {}: start again, or see lost-majority.md", old.display())
        })?,
    }
    directory.keep_record(&Record { origin: Origin::Joined, ..record })
}

/// Replaces the salvaged journal if the store is further. That happens if the member's node has lagged or was down,
/// because the adapter acknowledges what any majority holds.
async fn prefer_store(member: &Member, cluster: Cluster) -> anyhow::Result<()> {
    // The adapter deals with a store that is missing or unreadable, and keeps one that holds more than its journal.
    let Ok((identity, store, state)) = read_stopped(&member.settings.config.data_dir) else { return Ok(()) };
    let name = member.journal_name()?;
    let salvaged = cluster.journal(&name).await?;
    let (description, tail) = (salvaged.describe().await?, salvaged.check_tail().await?.tail);
    let is_of_journal = description.filled_from.is_some_and(|from| from.key == identity.key);
    let is_disputed = store.origin()?.is_some_and(|origin| origin.dispute.is_some());
    if is_of_journal && !is_disputed && state.applied() > tail {
        tracing::info!("forcing a new cluster: the store is further than the node, and is restored instead");
        let destination = Destination::new(cluster, name, FillingKind::Replacement);
        let mut content = Content::of_store(identity, store, state);
        destination.publish(&mut content, WallClock::default().now_ms(), &mut |_, _| ()).await?;
    }
    Ok(())
}
