//! Live migration from stock etcd to the journal, and the rollback. Both are a *switch*: all
//! members of a running cluster change their engine together, in an atomic commit. A member takes
//! part only if its `ETCD_ENGINE` names the other engine.
//!
//! One *attempt* at a switch has these phases:
//!
//! 1. Preflight: while its engine serves, each member checks whether the cluster may switch
//!    ([`validate`]). The attempt begins when all are ready. It needs [`memory`], and the journal
//!    needs more disk [`space`] than etcd.
//! 2. Pre-copy, only in a migration ([`warm`]): while etcd serves, the members import its data up
//!    to one revision ([`base`]), and append its later writes to the journal ([`feed`]). Each
//!    member fills its own store ([`copy`]). A rate limit protects etcd's disk ([`pace`]).
//! 3. Cutover ([`steps`]): the members stop their engines, move the last writes, and commit or
//!    abort. A rollback moves all data in this phase.
//! 4. Cleanup: after a rollback, the journal is [`kept`] until etcd has served.
//!
//! The members coordinate through the small journal `switch`, whose entries decide the outcome
//! ([`rule`], [`reader`]). Each [`job`] on the data runs in a child [`process`]. The member's
//! directory survives a crash at any point ([`files`]). A single member that has no stock etcd
//! needs no attempt, and imports its directory at once ([`takeover`]).
//!
//! There are never two branches (no split brain):
//!
//! 1. A member says `Checked` only after its guard file names the attempt, and only if its engine
//!    has not run since it said `Stopped`. A process that starts takes no part in an attempt that
//!    its predecessor had joined.
//! 2. An attempt commits only if every member has said `Checked`. So then every old engine is
//!    guarded, and the new data has every acknowledged write.
//! 3. A member with such a guard file starts an engine only after it has read the verdict. Stock
//!    etcd exits at the guard file.
//! 4. A member without such a guard file may restart its old engine at any time. The attempt then
//!    lacks its `Checked`.
//!
//! The copy is complete, and an attempt does no harm to the engine that serves:
//!
//! 5. No compaction passes a reader of etcd's file, because it could delete a tombstone, and a
//!    deleted key would return. etcd commits the revision of a compaction before it deletes. Each
//!    read of the base must find the base's compaction. Each later read must find a compaction at or
//!    below the last revision that is appended.
//! 6. The seal covers every acknowledged write, because it reads the file with the highest index.
//! 7. A member that gives up early causes no outage. Before the stop, it ends an attempt by
//!    `Withdraw`, which has no effect once all have joined.
//! 8. A crash is not repeated. A member writes `switch-tried` when an attempt begins, and deletes it
//!    only at a commit, or after an orderly end before the stop. Otherwise an attempt that exhausts
//!    the memory would kill etcd again and again. A rehearsal of the rollback does the same.
//! 9. Nothing is resumed. The end of an attempt kills its processes, and deletes its copy.

mod base;
mod copy;
mod feed;
pub mod files;
mod harm;
mod job;
mod kept;
mod memory;
#[cfg(test)]
mod model;
mod pace;
mod process;
mod reader;
mod rule;
pub mod space;
mod steps;
mod takeover;
#[cfg(test)]
mod tests;
mod validate;
mod warm;

use std::sync::Arc;

pub use job::work;
pub use takeover::take_over;

use super::context::MemberContext;
use super::directory::MemberOriginRecord;
use super::error::MemberError;
use super::journal;
use super::settings::MemberSettings;
use super::stock::{StockMetricsPageServer, StockProcess};
use files::SwitchFiles;
use steps::UNDER_WAY;

/// Call this before any engine starts. If the guard file names an attempt, waits for its verdict,
/// and carries it out.
pub async fn resume(member: &Arc<MemberContext>) -> anyhow::Result<()> {
    let files = SwitchFiles::of(&member.settings);
    files.complete_takeover()?;
    if let Some(undecided) = files.undecided()? {
        let _pages = StockMetricsPageServer::open(member)?;
        member.node.start(&undecided.plan)?;
        tokio::select! {
            biased;
            error = member.node.failed() => return Err(error),
            decided = steps::decide(member, &undecided) => decided?,
        }
    }
    if files.why_tried().is_some_and(|why| why == UNDER_WAY) {
        steps::give_up(&files, "the member was restarted");
    }
    warn_if_left(files.tidy());
    Ok(())
}

fn warn_if_left(deleted: anyhow::Result<()>) {
    if let Err(error) = deleted {
        tracing::warn!("cannot delete the files that a switch has left: {error:#}");
    }
}

/// Runs work on files on another thread, because this one carries etcd's connections.
async fn blocking<T: Send + 'static>(
    member: &MemberContext,
    work: impl FnOnce(&MemberSettings) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let settings = member.settings.clone();
    tokio::task::spawn_blocking(move || work(&settings)).await?
}

/// A member that is stopped while its engine still serves may begin another attempt by itself.
///
/// But systemd also stops a service as soon as the kernel has killed any of its processes for lack
/// of memory. So the count of [`memory::kills`] must still be `kills_before`.
fn leave_if_stopping(member: &MemberContext, kills_before: u64) {
    let files = SwitchFiles::of(&member.settings);
    let is_under_way = files.why_tried().is_some_and(|why| why == UNDER_WAY);
    if is_under_way && memory::kills() > kills_before {
        steps::give_up(&files, "the kernel has killed a process for lack of memory");
    } else if is_under_way && member.stop.is_cancelled() {
        warn_if_left(files.forget_tried());
    }
}

/// Lets stock etcd serve until the member must stop, or an attempt to switch has stopped it.
pub async fn serve_etcd(
    member: &Arc<MemberContext>,
    mut stock: StockProcess,
) -> Result<(), MemberError> {
    // Another member may be guarded, and need a majority of the nodes for its verdict.
    if let Some(plan) = SwitchFiles::of(&member.settings).provisional()? {
        member.node.start(&plan)?;
    }
    let handle = stock.handle();
    let kills = memory::kills();
    let validate = async {
        // One after the other, because a new attempt fills the store again.
        warn_if_left(kept::release(member, &handle).await);
        validate::until_all_have_joined(member, Some(handle.clone())).await
    };
    let (part, joined) = tokio::select! {
        biased;
        ended = stock.ended() => {
            // systemd sends its signal to etcd, too.
            leave_if_stopping(member, kills);
            return Err(MemberError::EtcdEnded(ended?));
        }
        () = member.stop.cancelled() => {
            leave_if_stopping(member, kills);
            stock.shut_down().await;
            return Ok(());
        }
        joined = validate => joined,
    };
    Ok(part.switch(Some(stock), joined).await?)
}

/// Lets the adapter serve until the member must stop, or an attempt to switch has stopped it.
pub async fn serve_journal(
    member: &Arc<MemberContext>,
    record: MemberOriginRecord,
) -> anyhow::Result<()> {
    let kills = memory::kills();
    let (part, joined) = tokio::select! {
        biased;
        () = member.stop.cancelled() => {
            leave_if_stopping(member, kills);
            return Ok(());
        }
        ended = journal::serve(member, record) => return ended,
        joined = validate::until_all_have_joined(member, None) => joined,
    };
    part.switch(None, joined).await
}
