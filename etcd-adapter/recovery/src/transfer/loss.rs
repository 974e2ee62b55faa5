//! Reports the data loss when a journal is replaced, as in a restore: the client writes that the
//! old journal has, and its replacement lacks.

use std::time::Duration;

use etcd_state::command::{AuthCommand, Command, decode};
use futures::StreamExt;
use journal_client::{Cluster, JournalDescription, ReadJournal};
use journal_view::format::plural;
use proto::{JournalName, Position};
use tokio::time::timeout;

use super::SourcePosition;

/// Longest wait for the next entries of the replaced journal. After it, the report says that the
/// count is unknown.
const RUN_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn report(
    cluster: &Cluster,
    name: &JournalName,
    source: Option<SourcePosition>,
    replaced: Option<&JournalDescription>,
    report: &mut dyn FnMut(String),
) {
    let not_closed = format!(
        "May be lost: all writes after the source's end. The old `{name}` is not on these nodes, so it could not be \
         closed: never start its nodes again. An adapter that holds more than the source sets its store aside."
    );
    let Some(replaced) = replaced else {
        report(not_closed);
        if source.is_none() {
            report(
                "The source does not name its journal, so adapters and an archiver that have used another journal will \
                 not follow this one: see their logs."
                    .to_owned(),
            );
        }
        return;
    };
    let kept = &replaced.name;
    match source {
        Some(SourcePosition { journal, position })
            if journal.key == replaced.identity().key
                && replaced.closed
                && position > replaced.tail =>
        {
            report(format!(
                "Not restored: all writes to `{kept}` since it lost entries that the source holds."
            ));
        }
        Some(SourcePosition { journal, position }) if journal.key == replaced.identity().key => {
            let beyond = format!("positions {position} to {} of `{kept}`", replaced.tail);
            report(match count_writes(cluster, replaced, position).await {
                Some(0) => format!("Not lost: `{kept}` holds no write beyond the source."),
                Some(writes) => {
                    let writes = plural(writes, "write");
                    format!("Not restored: {writes} beyond the source, at the {beyond}.")
                }
                None => format!("Not restored: all writes beyond the source, at the {beyond}."),
            });
        }
        Some(SourcePosition { journal, .. }) => {
            report(format!(
                "Not restored: all writes to `{kept}`, because the source comes from another journal."
            ));
            if !replaced.is_replacement_of(&journal) {
                report(not_closed);
            }
        }
        None => report(format!(
            "Not restored: all writes to `{kept}` since the source was saved."
        )),
    }
}

/// Counts the writes of clients from `from` to the journal's end. `None` if some entries cannot be
/// read.
async fn count_writes(
    cluster: &Cluster,
    journal: &JournalDescription,
    from: Position,
) -> Option<usize> {
    let mut next = from;
    let mut writes = 0;
    let mut runs = cluster.journal_with_id(journal.id).tail(from).await.ok()?;
    while next < journal.tail {
        let run = timeout(RUN_TIMEOUT, runs.next()).await.ok()??.ok()?;
        for entry in run.entries {
            writes += decode(entry.payload)
                .ok()?
                .commands
                .iter()
                .filter(|command| is_write(command))
                .count();
        }
        next = run.to;
    }
    Some(writes)
}

/// Whether a client sent the command to change keys, leases, users or roles.
fn is_write(command: &Command) -> bool {
    match command {
        Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_) => true,
        Command::LeaseGrant { .. } | Command::LeaseRevoke { .. } => true,
        Command::Auth(command) => !matches!(
            command,
            AuthCommand::Login { .. } | AuthCommand::Renew { .. }
        ),
        _ => false,
    }
}
