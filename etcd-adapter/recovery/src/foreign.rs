//! Recognises the journal of another program. A replay skips every entry that no adapter wrote, so
//! an archive, a restore or a recovery of such a journal would seem to succeed, and yield none of
//! its entries. Also recognises the copy of another journal of adapters, which would take the place
//! of this journal's data.

use std::fmt;
use std::time::Duration;

use etcd_state::command::{DecodeError, decode};
use futures::StreamExt;
use journal_client::{JournalDescription, ReadJournal, TrimPolicy};
use proto::ListedJournalName;
use proto::tool::JOURNAL_TOOL;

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
            "the journal `{}` is not one of etcd adapters: copy the journal of another program with `{JOURNAL_TOOL} backup` \
             and `{JOURNAL_TOOL} restore`, which also reads a node's data directory after a quorum loss",
            self.0
        )
    }
}

impl std::error::Error for OtherProgram {}

/// Fails if the journal has a policy that adapters refuse.
pub fn check_policy(description: &JournalDescription) -> Result<(), OtherProgram> {
    match description.policy {
        TrimPolicy::Checkpointed => Ok(()),
        TrimPolicy::Free => Err(OtherProgram(description.name.clone())),
    }
}

/// Like [`check_policy`], but also fails if no adapter wrote any of the first entries. Entries that
/// cannot be read prove nothing, because damage must not block a restore.
pub async fn check(
    journal: &dyn ReadJournal,
    description: &JournalDescription,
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

/// The name of the journal that a copy comes from, unless that is the journal `name` or unknown.
///
/// `recorded` is the name that the copy itself has; a snapshot has none. `related` are the names of
/// the published journals that have the copy's lineage.
pub fn other_journal<'a>(
    name: &str,
    recorded: Option<&'a str>,
    related: &[&'a str],
) -> Option<&'a str> {
    if related.contains(&name) {
        return None;
    }
    let Some(listed) = recorded else {
        return related.first().copied();
    };
    let parsed = ListedJournalName::parse(listed);
    // An unfinished filling is no copy of the journal whose name it was to get.
    if parsed.is_filling() {
        return (listed != name).then_some(listed);
    }
    let is_own = listed == name || parsed.belongs_to(name);
    (!is_own).then_some(parsed.stem)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_belongs_to_the_journal_of_its_name_or_lineage() {
        let other = |recorded, related: &[&'static str]| other_journal("k", recorded, related);
        assert_eq!(other(Some("k"), &["staging"]), None);
        assert_eq!(other(Some("k.closed-3"), &[]), None);
        assert_eq!(other(Some("renamed"), &["k"]), None);
        assert_eq!(other(None, &[]), None);
        assert_eq!(other(Some("events"), &[]), Some("events"));
        assert_eq!(other(Some("events.closed-3"), &[]), Some("events"));
        assert_eq!(other(None, &["events"]), Some("events"));
    }
}
