//! Reads a group's log for Raft and for tail streams. A read that reaches a hole (damaged entries) waits until the hole
//! is repaired. A read that fails with an I/O error is retried with backoff, because returning the error would stop the
//! replica.

use std::io;
use std::time::Duration;

use tokio::time::Instant;

use crate::process::offload::Offload;
use journal_log::{Error, Log, LogEntry};

/// How long a read waits for a hole to be filled, or for the disk to answer again, before it fails and the group stops.
pub const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// First and longest pause before a failed read is retried. The pause doubles with each attempt. Reads can fail for a
/// moment while a storage path fails over or a volume is reattached.
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// Reads entries of `[from, to)`, up to `max_bytes`. The first entry is returned even if it is larger.
pub async fn read(log: &Log, offload: Offload, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<LogEntry>> {
    if let Some(entries) = log.read_cached(from, to, max_bytes) {
        return Ok(entries);
    }
    let deadline = Instant::now() + READ_TIMEOUT;
    let mut pause = RETRY_MIN;
    let mut holes = log.watch_holes();
    loop {
        holes.mark_unchanged();
        let reader = log.clone();
        match offload.run(move || Ok(reader.read_blocking(from, to, max_bytes))).await? {
            Err(Error::Damaged { hole }) => {
                let filled = async {
                    // If the hole was filled meanwhile, do not wait, because no further change may come.
                    let still =
                        log.holes().iter().any(|open| (open.segment, open.offset) == (hole.segment, hole.offset));
                    !still || holes.changed().await.is_ok()
                };
                if !tokio::time::timeout_at(deadline, filled).await.unwrap_or(false) {
                    return Err(Error::Damaged { hole }.into());
                }
            }
            // `Invalid` is retried, too, because the read may have seen bytes from before a repair.
            Err(Error::Io { .. } | Error::Invalid { .. }) if Instant::now() + pause < deadline => {
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(RETRY_MAX);
            }
            Err(error) => return Err(io::Error::other(error)),
            Ok(entries) => return Ok(entries),
        }
    }
}
