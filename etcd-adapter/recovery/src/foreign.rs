//! Recognises the journal of another program. A replay skips every entry that no adapter wrote, so
//! an archive, a restore or a recovery of such a journal would seem to succeed, and yield none of
//! its entries.

use std::fmt;
use std::time::Duration;

use etcd_state::command::{DecodeError, decode};
use futures::StreamExt;
use journal_client::{Description, ReadJournal, TrimPolicy};

/// Number of entries among which one must be an adapter's. One entry would not do, because a stray
/// `journal append` must not keep a cluster from its backups.
const ENTRIES_READ: usize = 1000;
/// Time limit for reading them, because a tail stream waits for ever for nodes that are gone.
const READ_MAX: Duration = Duration::from_secs(10);

/// The journal of this name is not one of etcd adapters.
#[derive(Debug)]
pub struct OtherProgram(String);

impl fmt::Display for OtherProgram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the journal `{}` is not one of etcd adapters: copy the journal of another program with `journal backup` \
             and `journal restore`, which also reads a node's data directory after a lost majority",
            self.0
        )
    }
}

impl std::error::Error for OtherProgram {}

/// Fails if the journal has a policy that adapters refuse.
pub fn check_policy(description: &Description) -> Result<(), OtherProgram> {
    match description.policy {
        TrimPolicy::Checkpointed => Ok(()),
        TrimPolicy::Free => Err(OtherProgram(description.name.clone())),
    }
}

/// Like [`check_policy`], but also fails if no adapter wrote any of the first entries. Entries that
/// cannot be read prove nothing, because damage must not block a restore.
pub async fn check(
    journal: &dyn ReadJournal,
    description: &Description,
) -> Result<(), OtherProgram> {
    check_policy(description)?;
    let has_only_foreign = async {
        let mut runs = journal.tail(description.start).await.ok()?;
        let mut next = description.start;
        let mut foreign = 0;
        while next < description.tail && foreign < ENTRIES_READ {
            let run = runs.next().await?.ok()?;
            for entry in run.entries {
                if !matches!(decode(entry.payload), Err(DecodeError::Malformed(_))) {
                    return None;
                }
                foreign += 1;
            }
            next = run.to;
        }
        (foreign > 0).then_some(())
    };
    match tokio::time::timeout(READ_MAX, has_only_foreign).await {
        Ok(Some(())) => Err(OtherProgram(description.name.clone())),
        Ok(None) | Err(_) => Ok(()),
    }
}
