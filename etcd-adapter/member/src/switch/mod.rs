//! The switch: all members of a running cluster change their engine together, from stock etcd to
//! the journal or back.
//!
//! While its engine serves, a member checks whether the cluster may switch ([`validate`]). When all
//! are ready, they stop, move the data ([`job`]), and commit or roll back ([`steps`]). The entries
//! of the small journal `switch` decide which ([`rule`], [`reader`]). The member's directory
//! survives a crash at any point ([`files`]). A single member that has no stock etcd needs none of
//! that, and imports its directory at once ([`takeover`]). The journal needs more disk [`space`]
//! than etcd, and after the way back it is [`kept`] until etcd has served.
//!
//! There are never two histories:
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

pub mod files;
mod job;
mod kept;
#[cfg(test)]
mod model;
mod reader;
mod rule;
pub mod space;
mod steps;
mod takeover;
mod validate;

use std::sync::Arc;

pub use job::work;
pub use takeover::take_over;

use super::MemberError;
use super::context::Member;
use super::directory::Record;
use super::journal;
use super::stock::{Pages, Stock};
use files::Files;
use steps::UNDER_WAY;

/// Call this before any engine starts. If the guard file names an attempt, waits for its verdict,
/// and carries it out.
pub async fn resume(member: &Arc<Member>) -> anyhow::Result<()> {
    let files = Files::of(&member.settings);
    files.complete_takeover()?;
    if let Some(undecided) = files.undecided()? {
        let _pages = Pages::open(member)?;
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

/// Lets stock etcd serve until the member must stop, or an attempt to switch has stopped it.
pub async fn serve_etcd(member: &Arc<Member>, mut stock: Stock) -> Result<(), MemberError> {
    // Another member may be guarded, and need a majority of the nodes for its verdict.
    if let Some(plan) = Files::of(&member.settings).provisional()? {
        member.node.start(&plan)?;
    }
    let handle = stock.handle();
    let validate = async {
        // One after the other, because a new attempt fills the store again.
        warn_if_left(kept::release(member, &handle).await);
        validate::until_all_have_joined(member, Some(handle.clone())).await
    };
    let (part, last) = tokio::select! {
        biased;
        error = stock.ended() => return Err(error),
        () = member.stop.cancelled() => {
            stock.shut_down().await;
            return Ok(());
        }
        joined = validate => joined,
    };
    Ok(part.switch(Some(stock), last).await?)
}

/// Lets the adapter serve until the member must stop, or an attempt to switch has stopped it.
pub async fn serve_journal(member: &Arc<Member>, record: Record) -> anyhow::Result<()> {
    let (part, last) = tokio::select! {
        biased;
        () = member.stop.cancelled() => return Ok(()),
        ended = journal::serve(member, record) => return ended,
        joined = validate::until_all_have_joined(member, None) => joined,
    };
    part.switch(None, last).await
}
