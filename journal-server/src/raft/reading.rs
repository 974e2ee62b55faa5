//! Reads a group's log for Raft and for tail streams. A read that reaches a hole (damaged entries)
//! waits until the hole is repaired. A read that fails with an I/O error is retried with backoff,
//! because returning the error would stop the replica.

use std::io;
use std::time::Duration;

use journal_client::Backoff;
use tokio::time::Instant;

use crate::process::offload::BlockingOffload;
use journal_log::{Error, Log, LogEntry};

/// How long a read waits for a hole to be filled, or for the disk to answer again, before it fails
/// and the group stops.
pub const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads entries of `[from, to)`, up to `max_bytes`. The first entry is returned even if it is
/// larger.
pub async fn read(
    log: &Log,
    offload: BlockingOffload,
    from: u64,
    to: u64,
    max_bytes: usize,
) -> io::Result<Vec<LogEntry>> {
    if let Some(entries) = log.read_cached(from, to, max_bytes) {
        return Ok(entries);
    }
    let deadline = Instant::now() + READ_TIMEOUT;
    let mut backoff = Backoff::CALL;
    let mut holes = log.watch_holes();
    loop {
        holes.mark_unchanged();
        let reader = log.clone();
        match offload
            .run(move || Ok(reader.read_blocking(from, to, max_bytes)))
            .await?
        {
            Err(Error::Damaged { hole }) => {
                let filled = async {
                    // If the hole was filled meanwhile, do not wait, because no further change may
                    // come.
                    let still = log
                        .holes()
                        .iter()
                        .any(|open| (open.segment, open.offset) == (hole.segment, hole.offset));
                    !still || holes.changed().await.is_ok()
                };
                if !tokio::time::timeout_at(deadline, filled)
                    .await
                    .unwrap_or(false)
                {
                    return Err(Error::Damaged { hole }.into());
                }
            }
            // Reads can fail for a moment while a storage path fails over or a volume is
            // reattached. `Invalid` is retried, too, because the read may have seen bytes from
            // before a repair.
            Err(error @ (Error::Io { .. } | Error::Invalid { .. })) => {
                let pause = backoff.next_delay();
                if Instant::now() + pause >= deadline {
                    return Err(io::Error::other(error));
                }
                tokio::time::sleep(pause).await;
            }
            Err(error) => return Err(io::Error::other(error)),
            Ok(entries) => return Ok(entries),
        }
    }
}
