//! Watchdog for the background work of a switch: the copy in a migration, and the rehearsal in a
//! rollback. It aborts that work if disk space or memory runs short, so that the engine keeps
//! serving. It also aborts a migration that takes too long, or during which etcd becomes slow.

use std::time::Duration;

use anyhow::{Context, anyhow};
use tokio::time::{sleep, timeout};

use super::files::SwitchFiles;
use super::steps::{AttemptFailure, SwitchRetryRule, UNDER_WAY};
use super::{blocking, memory, space};
use crate::context::MemberContext;
use crate::settings::MemberSettings;
use crate::stock::StockHandle;

/// Interval between two checks of etcd, the disk and the memory.
const WATCH_EVERY: Duration = Duration::from_secs(1);
/// The attempt ends after this many health checks in a row that fail, or take longer than etcd's
/// election timeout.
const SLOW_ANSWERS_MAX: u32 = 3;
/// Time limit for an attempt, because nothing trims its journal or sweeps its stores.
const ATTEMPT_MAX: Duration = Duration::from_secs(30 * 60);

/// Work that has begun. If the member dies now, it begins no other by itself.
pub struct RiskyWorkGuard {
    kills_before: u64,
}

impl RiskyWorkGuard {
    /// Writes `switch-tried`.
    pub async fn begin(member: &MemberContext) -> anyhow::Result<RiskyWorkGuard> {
        let kills_before = memory::kills();
        let tried = blocking(member, |settings| {
            SwitchFiles::of(settings).set_tried(UNDER_WAY)
        });
        tried.await.context("cannot write switch-tried")?;
        Ok(RiskyWorkGuard { kills_before })
    }

    /// Whether the kernel has since killed any of the member's processes for lack of memory.
    pub fn has_exhausted_memory(&self) -> bool {
        memory::kills() > self.kills_before
    }
}

/// Returns when the work must end. `stock` is the etcd that serves, or `None` on the journal.
pub async fn watch(member: &MemberContext, stock: Option<&StockHandle>) -> AttemptFailure {
    let why = match stock {
        Some(stock) => watch_etcd(member, stock).await,
        None => until_short(member, space::check_rehearsing, 0).await,
    };
    let retry = SwitchRetryRule::Later;
    AttemptFailure { why, retry }
}

async fn watch_etcd(member: &MemberContext, stock: &StockHandle) -> anyhow::Error {
    let status = stock.status().await;
    let database_bytes = status.map_or(0, |status| status.bytes_in_use);
    tokio::select! {
        why = until_short(member, space::check_imported, database_bytes) => why,
        () = until_slow(member, stock) => anyhow!("etcd has become slow or unhealthy: if this \
            recurs, switch at a quieter time, and do not defragment meanwhile"),
        () = sleep(ATTEMPT_MAX) => anyhow!("the attempt has lasted for {ATTEMPT_MAX:?}: compact \
            etcd's history, or delete objects"),
    }
}

/// Returns when disk space runs short, or the memory beside etcd's database of this size in bytes.
async fn until_short(
    member: &MemberContext,
    check_space: fn(&MemberSettings) -> anyhow::Result<()>,
    database_bytes: u64,
) -> anyhow::Error {
    loop {
        sleep(WATCH_EVERY).await;
        let has_room = blocking(member, move |settings| {
            check_space(settings)?;
            memory::check(memory::RESERVE_BYTES, database_bytes)
        });
        if let Err(why) = has_room.await {
            return why;
        }
    }
}

async fn until_slow(member: &MemberContext, stock: &StockHandle) {
    let slow_from = member.settings.config.limits.election_timeout;
    let mut slow_answers = 0;
    while slow_answers < SLOW_ANSWERS_MAX {
        sleep(WATCH_EVERY).await;
        match timeout(slow_from, stock.health()).await {
            Ok(Ok(())) => slow_answers = 0,
            Ok(Err(_)) | Err(_) => slow_answers += 1,
        }
    }
}
