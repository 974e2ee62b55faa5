//! `journal salvage`: copies the journals of one remaining node of a lost cluster into a new cluster.
//!
//! Every entry keeps its position, because other programs have stored positions: readers store how far they have read,
//! and adapters identify leases and producers by positions. The new journal therefore begins shortly before the old
//! journal's first entry, which may be far above position 1. At each position where the old journal holds no entry, the
//! new journal gets an empty entry. Opening the old node's logs runs the same recovery as a start of that node. Nothing
//! else in its directory changes.
//!
//! A journal that was trimmed up to its checkpoints is of no use without them, so the checkpoints are copied, too. A
//! checkpoint beyond the end of the log is skipped (ADR 17).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use journal_client::{Cluster, ContentHash, Entry, Journal, NewJournal, Registered, RemoteJournal, TrimPolicy};
use journal_log::disk::real::RealFs;
use journal_log::{self, Kind, Log, Opened, Options};
use journal_server::state::{self, Catalogue, GroupState, JournalRecord};
use proto::{JournalId, JournalName, Lineage, Position};

use crate::connect::Connection;
use crate::data_dir::{DataDir, GroupDir};
use crate::exit::{Damage, Usage};

#[derive(clap::Args)]
#[command(after_help = "\
Use this command when a majority of the nodes is permanently lost, so that the cluster has no quorum. Stop the
surviving nodes, choose the one with the highest last positions (`journal verify` shows them), and start a new cluster
of empty nodes. Entries that only the lost nodes had are lost. Do not use the journals before they are restored.

Examples:
  journal salvage /var/lib/journal                # all journals of the node
  journal salvage /var/lib/journal kubernetes")]
pub struct Args {
    /// The data directory of a stopped node, or a copy of it
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Copy only these journals
    #[arg(value_name = "JOURNAL")]
    journals: Vec<JournalName>,
}

/// Limit on bytes that are read in one step.
const WINDOW_BYTES: usize = 1 << 20;
/// The new journal begins this many positions before the first entry to copy. Each leader that is elected before the
/// copy starts uses up one position, and must not take the position of that entry. The spare positions that no leader
/// uses get empty entries.
const LEADERS_MAX: u64 = 64;

pub async fn run(connection: &Connection, args: Args) -> anyhow::Result<()> {
    let data = DataDir::open(&args.dir)?;
    let groups: BTreeMap<u64, GroupDir> = data.groups()?.into_iter().map(|group| (group.ids.group, group)).collect();
    let system = groups.get(&0).ok_or_else(|| Usage("the node never belonged to a cluster".into()))?;
    let GroupState::Catalogue(catalogue) = state_of(&open(system)?, GroupState::Catalogue(Catalogue::default()))?
    else {
        unreachable!("the group 0 is the catalogue");
    };
    if let Some(name) = args.journals.iter().find(|name| catalogue.by_name(name.as_str()).is_none()) {
        return Err(Usage(format!("the node has no journal {name}")).into());
    }
    let cluster = connection.cluster()?;
    // Maps old journal ids to new ones. The loop goes by rising id, and a parent is older than its children, so each
    // parent is restored before its children need its new id.
    let mut restored: BTreeMap<u64, JournalId> = BTreeMap::new();
    for (id, record) in catalogue.journals.iter().filter(|(_, record)| record.checkpoint.is_none()) {
        let name: JournalName = record.name.parse()?;
        if args.journals.is_empty() || args.journals.contains(&name) {
            let group = groups.get(id).with_context(|| format!("the node has no log of {name}"))?;
            let parent = restored.get(&record.parent).copied();
            ensure!(
                record.parent == 0 || parent.is_some(),
                "{name} belongs to another journal: restore that one too, in the same call"
            );
            let log = open(group)?;
            let (new, start) = create(&cluster, &name, record, parent, &log).await?;
            let last = end_of(&log).saturating_sub(1);
            let outcome = async {
                copy(&cluster, &name, record, &log, start).await?;
                let copied = restore_checkpoints(&cluster.journal_with_id(new), &catalogue, *id, last, &groups).await?;
                // A journal needs a checkpoint if one stands in for its early entries. That is so if a checkpoint
                // allowed a trim (`covered` is above 0), or if the journal began with a checkpoint. A first position
                // above 1 proves the latter only for a `checkpointed` journal, because a `free` journal also begins
                // there after it was trimmed and then restored.
                let began_with_checkpoint = record.first > 1 && record.policy == state::TrimPolicy::Checkpointed;
                ensure!(
                    copied > 0 || (record.covered == 0 && !began_with_checkpoint),
                    "no checkpoint was restored, and the first entries were trimmed: use another node or a backup"
                );
                anyhow::Ok(())
            };
            outcome.await.with_context(|| {
                format!("{name} is incomplete in the new cluster: delete it there before you try again")
            })?;
            restored.insert(*id, new);
            println!("{name} is restored up to {last}");
        }
    }
    Ok(())
}

fn open(group: &GroupDir) -> anyhow::Result<Log> {
    let options = Options { create: false, read_all: true, ..Options::default() };
    let dir = group.dir.display();
    let opened = journal_log::open(Arc::new(RealFs), &group.dir, group.ids, options);
    match opened.with_context(|| format!("cannot read {dir}"))? {
        Opened::Ready { log, .. } => Ok(log),
        Opened::Damaged(_) => {
            Err(Damage(format!("{dir} is damaged: see `journal verify` and `journal repair`")).into())
        }
    }
}

/// The group's state after the last entry of its log.
fn state_of(log: &Log, genesis: GroupState) -> anyhow::Result<GroupState> {
    let (mut state, mut at) = match log.versions().last() {
        Some(version) => (state::decode_version(&version.bytes)?.0, log.first_position().max(version.at.position + 1)),
        None => (genesis, log.first_position()),
    };
    let end = end_of(log);
    while at < end {
        for entry in log.read_blocking(at, end, WINDOW_BYTES)? {
            at = entry.id.position + 1;
            if entry.kind == Kind::Control {
                state.apply(entry.id.position, &state::decode_command(&entry.body)?);
            }
        }
    }
    Ok(state)
}

fn end_of(log: &Log) -> u64 {
    log.last().map_or(0, |last| last.position + 1)
}

/// Creates the journal in the new cluster. Returns its new id, and the first position to copy.
async fn create(
    cluster: &Cluster,
    name: &JournalName,
    record: &JournalRecord,
    parent: Option<JournalId>,
    log: &Log,
) -> anyhow::Result<(JournalId, u64)> {
    let state = state_of(log, GroupState::Journal(state::Journal::default()))?;
    // The log may begin above the state's `start`. This happens if a trim deleted entries, and
    // `journal repair --accept-loss` later cut the trim command off the log, so that the state does not show the trim.
    let start = state.start().max(log.first_position());
    let policy = match record.policy {
        state::TrimPolicy::Free => TrimPolicy::Free,
        state::TrimPolicy::Checkpointed => TrimPolicy::Checkpointed,
    };
    let continues = NewJournal {
        lineage: Some(Lineage(record.lineage)),
        generation: record.generation.saturating_add(1),
        first: Position(start.saturating_sub(LEADERS_MAX).max(1)),
        parent,
        ..NewJournal::new(name.clone(), policy)
    };
    let (created, new) = cluster.admin().create_as(&continues).await?;
    ensure!(new, "the new cluster already has a journal {name}, which was left unchanged");
    Ok((created.id, start))
}

/// Copies the entries from `start` on into the new journal. Then trims that journal to `start`, and sets the old quota.
async fn copy(
    cluster: &Cluster,
    name: &JournalName,
    record: &JournalRecord,
    log: &Log,
    start: u64,
) -> anyhow::Result<()> {
    let journal = cluster.journal(name).await?;
    fill(&journal, log, start).await?;
    // `fill` put empty entries below `start`. Trim them if the policy is `free`. A `checkpointed` journal keeps them,
    // because it refuses trims by clients.
    if record.policy == state::TrimPolicy::Free && start > journal.describe().await?.start.0 {
        journal.trim(Position(start)).await?;
    }
    if record.quota_bytes > 0
        && let Err(error) = cluster.admin().set_quota(name, record.quota_bytes).await
    {
        eprintln!("cannot set the quota of {name} to {} bytes: {error}", record.quota_bytes);
    }
    Ok(())
}

/// Appends an entry for every position, so that each original entry gets its old position.
async fn fill(journal: &RemoteJournal, log: &Log, start: u64) -> anyhow::Result<()> {
    let payload = |entry: journal_log::LogEntry| match entry.kind {
        Kind::Entry | Kind::Urgent => entry.body,
        Kind::Blank | Kind::Control | Kind::Membership => Bytes::new(),
    };
    let end = end_of(log);
    let mut next = journal.check_tail().await?.tail.0;
    let mut skipped = log.read_blocking(start, next.min(end), WINDOW_BYTES)?.into_iter().map(payload);
    ensure!(skipped.all(|it| it.is_empty()), "the new journal begins at {next}, above the first entry");
    let stream = journal.appender().await?;
    while next < end {
        let payloads = match start.saturating_sub(next) {
            0 => log.read_blocking(next, end, WINDOW_BYTES)?.into_iter().map(payload).collect(),
            below => vec![Bytes::new(); below as usize],
        };
        for ticket in stream.append(payloads.into_iter().map(Entry::new).collect()).await {
            let position = ticket.await?;
            ensure!(
                position.0 == next,
                "an entry got position {position} instead of {next}: another program writes to the journal"
            );
            next += 1;
        }
    }
    Ok(())
}

/// Copies the registered checkpoints of the journal `old`, oldest first, and returns how many it copied. Skips a
/// checkpoint that is incomplete on this node, or that lies beyond the journal's `last` position.
async fn restore_checkpoints(
    journal: &RemoteJournal,
    catalogue: &Catalogue,
    old: u64,
    last: u64,
    groups: &BTreeMap<u64, GroupDir>,
) -> anyhow::Result<usize> {
    let mut copied = 0;
    for (id, checkpoint) in catalogue.checkpoints(old) {
        let Some(registered) = checkpoint.registered else { continue };
        // Skip a checkpoint beyond the end of the log. It covers entries that the restored journal does not have, so
        // the new cluster would refuse it.
        if registered.position > last {
            let position = registered.position;
            eprintln!("checkpoint {id} is not restored: it is at position {position}, and the log ends at {last}");
            continue;
        }
        let log = groups.get(&id).context("the node has no log of it").and_then(open);
        let log = match log {
            Ok(log) if end_of(&log) >= registered.end => log,
            Ok(_) => {
                eprintln!("checkpoint {id} is not restored: the node does not hold all of it");
                continue;
            }
            Err(error) => {
                eprintln!("checkpoint {id} is not restored: {error:#}");
                continue;
            }
        };
        let new = journal.begin_checkpoint(None, checkpoint.bytes_max).await?;
        let end = copy_pieces(&*journal.checkpoint(new), &log, registered.end).await?;
        let registered = Registered {
            position: Position(registered.position),
            end,
            bytes: registered.bytes,
            hash: ContentHash(u128::from_be_bytes(registered.hash)),
            registered_ms: 0,
            tail_bytes: 0,
        };
        journal.finish_checkpoint(new, registered).await?;
        copied += 1;
    }
    Ok(copied)
}

/// Appends the entries of `log` below `old_end` to `pieces`. Returns the position in `pieces` after the last appended
/// entry.
async fn copy_pieces(pieces: &dyn Journal, log: &Log, old_end: u64) -> anyhow::Result<Position> {
    let stream = pieces.appender().await?;
    let (mut at, mut end) = (log.first_position(), Position::NONE);
    while at < old_end {
        let entries = log.read_blocking(at, old_end, WINDOW_BYTES)?;
        at = entries.last().context("the log ends before the checkpoint does")?.id.position + 1;
        let pieces = entries.into_iter().filter(|entry| matches!(entry.kind, Kind::Entry | Kind::Urgent));
        for ticket in stream.append(pieces.map(|piece| Entry::new(piece.body)).collect()).await {
            end = ticket.await?.next();
        }
    }
    Ok(end)
}
