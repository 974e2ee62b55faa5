//! Restores a journal from a [`RestoreSource`]: the file of a backup, or the data directory of a
//! stopped node.
//!
//! The new journal has exactly the entries that clients wrote, each with its time, its writer and
//! its position, because readers store how far they have read. It is written into a filling, and is
//! published only once it is complete (ADR 28). So a restore can be interrupted at any point, and
//! run again.
//!
//! Checkpoints are not restored. A journal with the policy `checkpointed` is of no use without
//! them, and is refused.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, anyhow, bail, ensure};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use journal_client::{
    Appender, Cluster, Entry, EntryRun, Error, FilledFrom, FillingJournal, Journal,
    JournalFillingKind, JournalIdentity, JournalInfo, NewFillingJournal, OriginalEntryStamp,
    ReadJournal, RefusalReason, RemoteJournal, Retention, RetiredJournal, TailEntry, TrimPolicy,
};
use journal_log::disk::Fs;
use journal_service::values::size_text;
use proto::tool::{JOURNAL_TOOL, TOOL};
use proto::{JournalName, Position};

use crate::api::stopped_journal;
use crate::state::stem;
use crate::view::format::plural;

/// The new journal begins this many positions before the first entry to copy. Each leader that is
/// elected before the copy starts uses up one position, and must not take the position of that
/// entry.
const LEADERS_MAX: u64 = 64;
/// Payload bytes that are copied between two reports of the progress.
const REPORT_BYTES: usize = 64 << 20;

/// Receives lines for the operator.
type Report<'a> = &'a mut (dyn FnMut(String) + Send);

/// A copy of a journal.
pub struct RestoreSource {
    /// The name under which the journal was in use.
    pub name: String,
    pub identity: JournalIdentity,
    pub start: Position,
    pub tail: Position,
    /// The entries below this position are known to be committed. Later ones are restored, too, but
    /// they may be those of a deposed leader.
    pub committed: Position,
    /// The last entry, if it is not known to be committed.
    pub last_in_doubt: Option<TailEntry>,
    pub quota_bytes: u64,
    pub retention: Retention,
    /// The runs from `start` to `tail`. The stream ends without an error only if the whole source
    /// is intact.
    pub runs: BoxStream<'static, anyhow::Result<EntryRun>>,
}

impl RestoreSource {
    /// Opens the journal `name` in the data directory of a stopped node, and reports what a restore
    /// from there lacks. The caller must hold the lock of the directory.
    pub async fn of_directory(
        fs: Arc<dyn Fs>,
        dir: &Path,
        name: &JournalName,
        report: Report<'_>,
    ) -> anyhow::Result<RestoreSource> {
        let journal = stopped_journal(fs, dir, name, false)?;
        let description = journal.description();
        ensure!(
            description.policy == TrimPolicy::Free,
            "{name} has the policy `checkpointed`, which is reserved for etcd adapters: run `{TOOL} recover {}`, \
             unless that was done",
            dir.display()
        );
        let last = description.tail.0.saturating_sub(1);
        report(format!(
            "this copy of {name} ends at {last}, in term {}: later entries that only other nodes or readers hold are \
             not restored",
            description.term
        ));
        if description.closed {
            report(format!(
                "{name} was closed in the old cluster: later entries are only in its replacement"
            ));
        }
        if !journal.others().is_empty() {
            report(format!(
                "the directory also has these journals: {}",
                journal.others().join(", ")
            ));
        }
        let mut last_in_doubt = None;
        let mut in_doubt =
            runs_to_the_end(&journal, journal.committed().max(description.start)).await?;
        while let Some(mut run) = in_doubt.try_next().await? {
            last_in_doubt = run.entries.pop().or(last_in_doubt);
        }
        Ok(RestoreSource {
            name: stem(&description.name).to_owned(),
            identity: description.identity(),
            start: description.start,
            tail: description.tail,
            committed: journal.committed(),
            last_in_doubt,
            quota_bytes: journal.quota_bytes(),
            retention: journal.retention(),
            runs: runs_to_the_end(&journal, description.start).await?,
        })
    }

    /// Whether this journal was restored from this source, and is still open. Two nodes may know
    /// the same entries to be committed, and hold different ones after them, so the last of those
    /// is compared, too.
    async fn is_restored_in(
        &self,
        cluster: &Cluster,
        holder: &JournalInfo,
    ) -> anyhow::Result<bool> {
        if holder.filled_from
            != Some(FilledFrom {
                key: self.identity.key,
                position: self.committed,
            })
        {
            return Ok(false);
        }
        let journal = cluster.journal_with_id(holder.id);
        let bounds = match journal.check_tail().await {
            Err(Error::Refused(why)) if why.reason == RefusalReason::Closed => return Ok(false),
            bounds => bounds?,
        };
        let Some(last) = &self.last_in_doubt else {
            return Ok(true);
        };
        if !(bounds.start..bounds.tail).contains(&last.position) {
            return Ok(bounds.tail >= self.tail);
        }
        let mut runs = journal.tail(last.position).await?;
        loop {
            let run = runs.next().await.context("the journal's stream ended")??;
            if run.to > last.position {
                return Ok(run.entries.first() == Some(last));
            }
        }
    }
}

/// Unlike a tail stream, this stream ends at the tail.
async fn runs_to_the_end(
    journal: &RetiredJournal,
    from: Position,
) -> anyhow::Result<BoxStream<'static, anyhow::Result<EntryRun>>> {
    let tail = journal.description().tail;
    let runs = stream::try_unfold(
        (journal.tail(from).await?, from),
        move |(mut runs, next)| async move {
            if next >= tail {
                return anyhow::Ok(None);
            }
            let run = runs.next().await.context("the log ends too early")??;
            let next = run.to;
            Ok(Some((run, (runs, next))))
        },
    );
    Ok(runs.boxed())
}

/// Creates the journal `name` from the source. Another journal of that name is closed and kept if
/// `replace` is set, and is an error otherwise. An earlier restore from the same source is never
/// replaced, because it may have new entries.
pub async fn restore(
    cluster: &Cluster,
    name: &JournalName,
    mut source: RestoreSource,
    replace: bool,
    now_ms: u64,
    report: Report<'_>,
) -> anyhow::Result<()> {
    // Readers of the source may follow a journal of its name, but must not take a copy beside it
    // for their own.
    let kind = if name.as_str() == source.name {
        JournalFillingKind::Replacement
    } else {
        JournalFillingKind::Copy
    };
    let admin = cluster.admin();
    let holder = admin
        .list()
        .await?
        .into_iter()
        .find(|it| it.name == name.as_str());
    if let Some(holder) = &holder {
        if source.is_restored_in(cluster, holder).await? {
            bail!(
                "the journal {name} was already restored from this source, and is left unchanged"
            );
        }
        ensure!(
            kind == JournalFillingKind::Replacement,
            "the journal {name} exists already: restore under another name, or `{JOURNAL_TOOL} delete {name}`"
        );
        ensure!(
            replace,
            "the journal {name} exists already: --replace closes it and takes its name"
        );
    }
    let new = NewFillingJournal {
        name: name.clone(),
        policy: TrimPolicy::Free,
        first: first_for(source.start),
        parent: None,
        kind,
        source: Some(source.identity),
        source_position: source.committed,
        generation_above: 0,
        now_ms,
    };
    let filling = admin
        .begin_filling(new)
        .await
        .with_context(|| format!("cannot create {name}"))?;
    // A journal may have taken the name since the check above, for example by a late publication of
    // an interrupted restore. Publishing would close that journal.
    let is_expected = filling
        .closes()
        .is_none_or(|closes| holder.is_some_and(|holder| holder.id == closes.id));
    let filled = if is_expected {
        fill(&filling, &mut source, report).await
    } else {
        Err(anyhow!(
            "another journal has taken the name {name} meanwhile"
        ))
    };
    let entries = match filled {
        Ok(entries) => entries,
        Err(error) => {
            // If this fails, too, the next restore deletes the filling.
            drop(filling.abandon().await);
            return Err(error.context(format!(
                "{name} is not restored, and the command can be run again"
            )));
        }
    };
    let published = filling.publish().await;
    let published =
        published.with_context(|| format!("{name} may not be restored: run the command again"))?;
    report(format!(
        "{name} is restored with {}, from {} to {}",
        plural(entries, "entry"),
        source.start,
        source.tail
    ));
    if let Some(advice) = limits_advice(name, source.retention) {
        report(advice);
    }
    if let Some(closed) = published.closed {
        report(format!(
            "the former {name} is closed at {}, and is kept as {}",
            closed.tail, closed.name
        ));
    }
    Ok(())
}

/// Gives every entry of the source its old position. Returns the number of entries.
async fn fill(
    filling: &FillingJournal,
    source: &mut RestoreSource,
    report: Report<'_>,
) -> anyhow::Result<usize> {
    let journal = filling.journal();
    let appender = journal.appender().await?;
    let mut next = Position::NONE;
    let mut entries = 0;
    let mut unreported = 0;
    while let Some(run) = source.runs.try_next().await? {
        for stretch in run.entries.chunk_by(|a, b| a.position.next() == b.position) {
            if next != stretch[0].position {
                skip_to(journal, stretch[0].position).await?;
            }
            append_in_place(&*appender, stretch).await?;
            next = stretch[stretch.len() - 1].position.next();
        }
        entries += run.entries.len();
        unreported += run
            .entries
            .iter()
            .map(|entry| entry.payload.len())
            .sum::<usize>();
        if unreported >= REPORT_BYTES {
            unreported = 0;
            report(format!("copied up to position {next} of {}", source.tail));
        }
    }
    // Readers have saved positions up to the old tail, so no new entry may get a lower one.
    skip_to(journal, source.tail).await?;
    if journal.check_tail().await?.start < source.start {
        journal.trim(source.start).await?;
    }
    // The quota comes last, because the source may have been slightly above it.
    if source.quota_bytes > 0 {
        filling
            .set_quota(source.quota_bytes)
            .await
            .context("cannot set the quota")?;
    }
    Ok(entries)
}

/// Appends entries of consecutive positions. Fails unless each gets its old position.
async fn append_in_place(appender: &dyn Appender, entries: &[TailEntry]) -> anyhow::Result<()> {
    let copy = |entry: &TailEntry| Entry {
        payload: entry.payload.clone(),
        crc: entry.crc,
        urgent: false,
        origin: Some(Box::new(OriginalEntryStamp {
            time_ms: entry.time_ms,
            writer: entry.writer.clone(),
        })),
    };
    let tickets = appender.append(entries.iter().map(copy).collect()).await;
    for (ticket, entry) in tickets.into_iter().zip(entries) {
        let got = ticket.await?;
        let wanted = entry.position;
        ensure!(
            got == wanted,
            "an entry got position {got} instead of {wanted}: the leader has changed"
        );
    }
    Ok(())
}

/// Uses up the positions below `position`, which held Raft's own records in the source. A trim that
/// deletes nothing takes one position, and unlike an empty entry it is invisible to readers.
async fn skip_to(journal: &RemoteJournal, position: Position) -> anyhow::Result<()> {
    let mut tail = journal.check_tail().await?.tail;
    while tail < position {
        journal.trim(Position::NONE).await?;
        let before = std::mem::replace(&mut tail, journal.check_tail().await?.tail);
        ensure!(tail > before, "the nodes' disks are full");
    }
    Ok(())
}

/// The position at which a filling begins, if its source begins at `start`.
fn first_for(Position(start): Position) -> Position {
    // A trimmed journal must not begin at 1, because readers take such a journal for the whole
    // history.
    Position(
        start
            .saturating_sub(LEADERS_MAX)
            .max(if start > 2 { 2 } else { 1 }),
    )
}

/// Tells the operator how to give a restored journal the limits of its source. A restore does not
/// set them, because a limit by age could delete the restored entries at once. `None` if the source
/// had no limit.
fn limits_advice(
    name: &JournalName,
    Retention { age_seconds, bytes }: Retention,
) -> Option<String> {
    let units = [(86_400, "d"), (3600, "h")];
    let (length, unit) = units
        .into_iter()
        .find(|(it, _)| age_seconds.is_multiple_of(*it))
        .unwrap_or((1, "s"));
    let age = (age_seconds > 0).then(|| format!(" --max-age {}{unit}", age_seconds / length));
    let flags = age
        .into_iter()
        .chain((bytes > 0).then(|| format!(" --max-size {}", size_text(bytes))));
    let flags = flags.reduce(|age, size| age + &size)?;
    Some(format!(
        "{name} has no limit yet. To set that of its source, run `{JOURNAL_TOOL} retention {name}{flags}`"
    ))
}
