//! Automatic recovery of a single member that starts from a file-level backup of its running
//! directory, such as the one that kubeadm makes before an upgrade.
//!
//! A copy takes time, so it may have the log of an earlier moment than the adapter's marks. To the
//! adapter that is a fork (ADR 40), which only an operator may end, because either branch may hold
//! writes that matter. But if the adapter has read every entry of the journal, the journal has no
//! branch of its own, and there is nothing to choose. The member then recovers by itself, before
//! its adapter starts.
//!
//! The source is the log, or the store if that is further. The recovery raises the revision,
//! because clients have seen writes that the copy lacks. It deletes nothing. The member's archive
//! is left out, because the operator may have put the copy back in order to undo later writes.

use std::time::Duration;

use anyhow::Context;
use etcd_recovery::recover::{GivenCopy, Recoverer, RecoveryInvocationMode};
use etcd_replica::boot;
use etcd_replica::env::AdapterEnv;
use etcd_replica::record::{JournalForked, LocalJournalRecord};
use futures::StreamExt;
use journal_client::{
    Backoff, CheckedTail, Cluster, Error, JournalStage, ReadJournal, RefusalReason,
};
use proto::{BranchMark, Position};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::begin::wait_for_cluster;
use super::context::MemberContext;
use super::force::recoverer;
use super::peers::nodes_in;
use super::stock::StockMetricsPageServer;

/// Longest wait for the node, after which the adapter starts all the same, because it can hand out
/// its store. If it then records a fork, the next start waits for the node's cluster without a
/// limit, and then this long for the journal.
const NODE_MAX: Duration = Duration::from_secs(60);
/// Number of positions that are read to find the journal's last entry. Each start of the node adds
/// a position without an entry.
const POSITIONS_READ: u64 = 100;

/// Recovers if this is a single member whose log is an earlier copy of what its adapter has served.
/// The node must run. After a failure, the adapter reports the fork.
pub async fn continue_from_copy(member: &MemberContext) {
    if let Err(error) = recover_if_behind(member).await {
        tracing::warn!("cannot continue from a copy of the data directory: {error:#}");
    }
}

async fn recover_if_behind(member: &MemberContext) -> anyhow::Result<()> {
    let config = &member.settings.config;
    let env = AdapterEnv::default();
    let directory = boot::data_directory(&config.replica(), &env);
    // The adapter reports a record that cannot be read.
    let Ok(Some(record)) = directory.record() else {
        return Ok(());
    };
    let marks = directory.marks(record.identity.key);
    let Some(&last) = marks.last() else {
        return Ok(());
    };
    if !is_single(member)? {
        return Ok(());
    }
    let _pages = StockMetricsPageServer::open(member)?;
    let finding = find_fork(member, &record, last);
    let found = if record.fork.is_some() {
        finding.await?
    } else {
        timeout(NODE_MAX, finding).await.unwrap_or(Ok(None))?
    };
    let Some((cluster, fork)) = found else {
        return Ok(());
    };
    let journal = cluster.journal_with_id(record.id);
    let end = timeout(NODE_MAX, end_if_read(&journal, &marks)).await;
    let Some(must_reach) = end.context("the journal cannot be read")?? else {
        return Ok(());
    };
    let log = |line: &str| tracing::warn!("continuing from a copy of the data directory: {line}");
    log("the journal lacks writes that this member has served");
    member.adapter.stop().await;
    // From now on, an interrupted start is finished by the next one.
    boot::record_fork(&config.replica(), &env, &fork);
    let dir = config.data_dir.clone();
    let open = move || GivenCopy::stopped_adapter(&dir).or_else(|_| GivenCopy::without_store(&dir));
    let served = spawn_blocking(open).await??;
    Recoverer {
        given: vec![served.of_adapter(&config.name)],
        continues: Some(config.data_dir.display().to_string()),
        must_reach,
        ..recoverer(member, cluster, log)?
    }
    .run(RecoveryInvocationMode::Force)
    .await?;
    Ok(())
}

/// Whether this member's node is the only node of its journal.
fn is_single(member: &MemberContext) -> anyhow::Result<bool> {
    let Some(file) = member.directory.node_file()? else {
        return Ok(false);
    };
    let nodes = nodes_in(&file);
    let is_alone = nodes.len() == 1 && nodes.iter().all(|node| node.node_id == file.node_id);
    Ok(is_alone && member.settings.journal_endpoints.is_empty())
}

/// Compares the adapter's `last` mark with the journal, unless that journal was replaced.
async fn find_fork(
    member: &MemberContext,
    record: &LocalJournalRecord,
    last: BranchMark,
) -> anyhow::Result<Option<(Cluster, JournalForked)>> {
    let cluster = wait_for_cluster(member).await?;
    let own = (
        record.id,
        record.identity.lineage,
        record.identity.generation,
    );
    let is_published =
        cluster.admin().list().await?.iter().any(|it| {
            it.stage == JournalStage::Published && (it.id, it.lineage, it.generation) == own
        });
    if !is_published {
        return Ok(None);
    }
    let journal = cluster.journal_with_id(record.id);
    journal.remember(last);
    let fork = match check_tail_until(Instant::now() + NODE_MAX, || journal.check_tail()).await {
        Ok(()) => record.fork.clone(),
        Err(error) if error.is_fork() => JournalForked::of(&error),
        Err(Error::Refused(it)) if it.reason == RefusalReason::Closed => record.fork.clone(),
        Err(error) => return Err(error).context("cannot check the journal's tail"),
    };
    Ok(fork.map(|fork| (cluster, fork)))
}

/// Repeats the check while its error may pass, for example until the node has elected itself.
async fn check_tail_until<F: Future<Output = Result<CheckedTail, Error>>>(
    deadline: Instant,
    check_tail: impl Fn() -> F,
) -> Result<(), Error> {
    let mut backoff = Backoff::CALL;
    loop {
        match check_tail().await {
            Err(error) if error.is_transient() && Instant::now() < deadline => {
                sleep(backoff.next_delay()).await;
            }
            checked => return checked.map(drop),
        }
    }
}

/// The position after the journal's last entry, if the adapter with these marks has read that
/// entry, and so all entries.
async fn end_if_read(
    journal: &dyn ReadJournal,
    marks: &[BranchMark],
) -> anyhow::Result<Option<Position>> {
    let described = journal.describe().await?;
    let from = Position(described.tail.0.saturating_sub(POSITIONS_READ));
    let mut next = described.start.max(from);
    let mut end = (next == described.start).then_some(Position::NONE);
    let mut runs = journal.tail(next).await?;
    while next < described.tail {
        let run = runs.next().await.context("the journal ends too early")??;
        // A run ends with its term, so its mark names the term of all its entries.
        if let Some(position) = run.entries.last().map(|entry| entry.position) {
            let mark = run.mark.map(|mark| BranchMark { position, ..mark });
            let is_read = mark.is_some_and(|mark| marks.iter().any(|it| it.includes(&mark)));
            end = is_read.then_some(position.next());
        }
        next = run.to;
    }
    Ok(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_check_of_the_tail_ends_with_its_error() {
        let lasting = Error::Protocol("wrong".into());
        let passing = Error::Unavailable("no leader".into());
        for (error, limit) in [(lasting, 3600), (passing, 0)] {
            let deadline = Instant::now() + Duration::from_secs(limit);
            let fails = || std::future::ready(Err(error.clone()));
            assert_eq!(check_tail_until(deadline, fails).await, Err(error.clone()));
        }
    }
}
