//! An archived timeline as a read-only journal.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use async_trait::async_trait;
use futures::{StreamExt, future, stream};
use journal_client::{
    CheckedTail, Checkpoint, EntryRun, Error, JournalDescription, ReadJournal, RefusalReason,
    RegisteredCheckpoint, TailError, TailStream, TrimPolicy,
};
use object_store::path::Path;
use proto::tool::TOOL;
use proto::{JournalId, Lineage, Position};
use tokio::time::sleep;

use crate::archive::store::{Archive, Timeline};

/// How often a closed journal is asked for its end, and the pause between attempts. Together they
/// allow a follower to lag by five seconds.
const DESCRIBE_TRIES: u32 = 50;
const DESCRIBE_RETRY: Duration = Duration::from_millis(100);

/// A read-only journal that reads from an archive. Its first entry is the one after its oldest
/// checkpoint.
#[derive(Clone)]
pub struct ArchivedJournal {
    archive: Archive,
    timeline: Timeline,
    /// The archive directory that holds this journal's entries.
    entries: Path,
    description: JournalDescription,
}

impl ArchivedJournal {
    /// Opens a timeline for a replay up to `until`. The returned journal has the checkpoints from
    /// which a replay can reach `until`, and all entries after the oldest of these checkpoints. The
    /// replay begins with the newest checkpoint that is not damaged. The returned
    /// `JournalDescription` lists all archived checkpoints, even those that the returned journal
    /// lacks. With that list, the replay can compare its state with each checkpoint that it passes.
    pub async fn open(
        archive: &Archive,
        timeline: Timeline,
        until: Position,
    ) -> anyhow::Result<(ArchivedJournal, JournalDescription)> {
        let contents = archive.contents(timeline).await?;
        let oldest = contents.bases_before(until).next().with_context(|| {
            format!("the archive lacks entries or a checkpoint before {until}: see `{TOOL} archive list`")
        })?;
        ArchivedJournal::after(archive, timeline, oldest..until, until).await
    }

    /// Like `open`, but the returned journal has only the checkpoints whose positions are in
    /// `bases`. The range must start at a position from
    /// [`TimelineContents::bases_before`](crate::archive::store::TimelineContents::bases_before).
    pub async fn after(
        archive: &Archive,
        timeline: Timeline,
        bases: Range<Position>,
        until: Position,
    ) -> anyhow::Result<(ArchivedJournal, JournalDescription)> {
        let record = archive.record(timeline).await?;
        let checkpoints = archive.complete_checkpoints(timeline).await?;
        let history = JournalDescription {
            id: JournalId(record.id),
            name: record.name,
            policy: TrimPolicy::Checkpointed,
            lineage: timeline.lineage,
            generation: timeline.generation,
            replaces: record.replaces.into_iter().map(Lineage).collect(),
            filled_from: None,
            closed: false,
            start: bases.start.next(),
            tail: until,
            term: 0,
            leader: None,
            cluster_id: record.cluster_id,
            nodes: Vec::new(),
            entry_bytes_max: record.entry_bytes_max,
            disk_bytes: 0,
            checkpoints: checkpoints.iter().map(described).collect(),
        };
        let mut description = history.clone();
        description
            .checkpoints
            .retain(|checkpoint| bases.contains(&Position(checkpoint.id.0)));
        let entries = archive.entries(timeline);
        Ok((
            ArchivedJournal {
                archive: archive.clone(),
                timeline,
                entries,
                description,
            },
            history,
        ))
    }
}

/// Describes an archived checkpoint. The archive stores no checkpoint ids, so the position serves
/// as the id.
fn described(registered: &RegisteredCheckpoint) -> Checkpoint {
    Checkpoint {
        id: JournalId(registered.position.0),
        bytes_max: registered.bytes,
        begun_ms: registered.registered_ms,
        registered: Some(*registered),
    }
}

/// The start and the tail of a journal, which may be closed.
pub(crate) async fn bounds(journal: &dyn ReadJournal) -> Result<CheckedTail, Error> {
    match journal.check_tail().await {
        Err(Error::Refused(refusal)) if refusal.reason == RefusalReason::Closed => {}
        other => return other,
    }
    // Any node may answer `describe`, and only one that has applied the closing entry knows the
    // final tail.
    for _ in 0..DESCRIBE_TRIES {
        let JournalDescription {
            start,
            tail,
            term,
            closed,
            ..
        } = journal.describe().await?;
        if closed {
            return Ok(CheckedTail { start, tail, term });
        }
        sleep(DESCRIBE_RETRY).await;
    }
    Err(Error::Unavailable(
        "the journal is closed, but no node has reported its end".into(),
    ))
}

/// Cuts a tail stream off before the position `until`.
pub(crate) fn up_to(tail: TailStream, until: Position) -> TailStream {
    let cut = move |ended: &mut bool, run: Result<EntryRun, TailError>| {
        run.map(|mut run| {
            // End the stream after the run that reaches `until`, because a running journal would
            // send more runs.
            *ended = run.to >= until;
            run.entries.retain(|entry| entry.position < until);
            run.to = run.to.min(until);
            run.watermark = run.watermark.min(until);
            run
        })
    };
    tail.scan(false, move |ended, run| {
        future::ready((!*ended).then(|| cut(ended, run)))
    })
    .boxed()
}

#[async_trait]
impl ReadJournal for ArchivedJournal {
    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        // After the last entry the stream stays pending instead of ending, because readers expect a
        // tail stream to wait for more entries, as it does on a running journal.
        Ok(up_to(
            self.archive.runs(self.entries.clone(), from),
            self.description.tail,
        )
        .chain(stream::pending())
        .boxed())
    }

    async fn check_tail(&self) -> Result<CheckedTail, Error> {
        let JournalDescription {
            start, tail, term, ..
        } = self.description;
        Ok(CheckedTail { start, tail, term })
    }

    async fn describe(&self) -> Result<JournalDescription, Error> {
        Ok(self.description.clone())
    }

    fn read_checkpoint(&self, id: JournalId) -> Arc<dyn ReadJournal> {
        let entries = self.archive.checkpoint(self.timeline, Position(id.0));
        // A checkpoint is a journal of its own, whose entries (pieces) begin at position 1. Its
        // tail is left unbounded, because the reader knows the end from the checkpoint's metadata.
        let description = JournalDescription {
            start: Position(1),
            tail: Position(u64::MAX),
            ..self.description.clone()
        };
        Arc::new(ArchivedJournal {
            entries,
            description,
            ..self.clone()
        })
    }
}
