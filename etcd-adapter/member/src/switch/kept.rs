//! Cleanup after a rollback: keeps the journal and the store as a fallback until stock etcd has
//! served, and then deletes them.
//!
//! They are the only copies that do not depend on `etcdutl` and on etcd's start. Meanwhile the
//! journal is closed, so that no adapter accepts a write that etcd would lack. The file
//! [`JournalKeptByRollback`] is written before stock etcd may start, and is deleted last. So a
//! member that is killed at any point goes on from there.

use std::time::Duration;

use anyhow::Context;
use journal_client::Cluster;
use tokio::time::{sleep, timeout};

use super::files::{JournalKeptByRollback, SwitchFiles};
use super::reader::SwitchJournalReader;
use super::{blocking, job};
use crate::context::MemberContext;
use crate::stock::{StockHandle, until_ready};

/// How long a member tries to delete the journal. Its next start tries again.
const DELETE_MAX: Duration = Duration::from_secs(30);
/// Pause between two tries.
const DELETE_AGAIN: Duration = Duration::from_millis(500);

/// Closes the adapters' journal. Call it only once the rollback has committed.
pub async fn close(member: &MemberContext, cluster: &Cluster) -> anyhow::Result<()> {
    cluster
        .journal(&member.journal_name()?)
        .await?
        .close()
        .await?;
    Ok(())
}

/// Waits until stock etcd answers a linearizable read, which shows that a majority of the members
/// run on their new files. Then deletes what was kept. Returns at once if nothing is kept.
pub async fn release(member: &MemberContext, stock: &StockHandle) -> anyhow::Result<()> {
    let files = SwitchFiles::of(&member.settings);
    let Some(kept) = files.kept()? else {
        return Ok(());
    };
    member.set_switch_status("keeps the journal until etcd has served");
    until_ready(stock).await;
    tracing::info!("switch: releasing");
    let store = kept.store;
    blocking(member, move |settings| {
        Ok(SwitchFiles::of(settings).clear_kept_store(store)?)
    })
    .await?;
    let delete = async {
        while let Err(error) = delete_journal(member, &kept).await {
            tracing::debug!("cannot delete the journal yet: {error:#}");
            sleep(DELETE_AGAIN).await;
        }
    };
    timeout(DELETE_MAX, delete)
        .await
        .context("too few nodes answer to delete the journal")?;
    files.forget_kept()
}

async fn delete_journal(
    member: &MemberContext,
    kept: &JournalKeptByRollback,
) -> anyhow::Result<()> {
    let cluster = member.cluster(kept.nodes.clone())?;
    // If this directory comes from a backup, other nodes may be at these addresses, with a journal
    // that is in use. The nodes that have handed back to etcd never get another one
    // (`check_provisional`).
    if SwitchJournalReader::open(&cluster).await?.lineage == kept.lineage {
        job::delete(&cluster, member.journal_name()?.as_str()).await?;
    }
    Ok(())
}
