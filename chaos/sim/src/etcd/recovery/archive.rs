//! The checks of the archive, at the end of a world with an operator.

use anyhow::Context;
use etcd_recovery::archive::moment::Moment;
use etcd_recovery::archive::store::{Archive, Timeline};
use etcd_recovery::recover::WorkSpace;
use etcd_recovery::rehearsal::verify;
use etcd_state::command::{self, Command, Put};
use journal_client::{EntryRun, TailEntry};
use proto::Position;
use tokio::time::timeout;

use super::site::connect;
use super::sources::Source;
use super::{OPERATOR, RECOVERS, Recovery};
use crate::cluster::RECOVERY;
use crate::planted_bugs::PlantedBug;

impl Recovery {
    /// Waits until the archive has caught up with the recovered cluster. Then verifies and restores
    /// every timeline.
    pub(super) async fn check_archive(&mut self) -> anyhow::Result<()> {
        self.archive_catches_up().await?;
        self.archiver_tasks.shutdown().await;
        // After a fork, the timelines may hold different branches.
        if self.count("two-branches") > 0 {
            self.ledger.suspend();
        }
        let archive = self.surroundings.archive.clone();
        for (timeline, _) in archive.timelines().await? {
            let contents = archive.contents(timeline).await?;
            // A timeline cannot be restored to its end if the archiver missed a trim, and then lost
            // the journal.
            if contents
                .end()
                .is_none_or(|end| contents.bases_before(end).next().is_none())
            {
                continue;
            }
            // The archiver may have lost the journal before it had copied the first entry.
            if contents.checkpoints.is_empty() && contents.timed_parts().next().is_none() {
                continue;
            }
            if self.world.bug == Some(PlantedBug::ArchiveSpliced) {
                splice(&archive, timeline).await?;
            }
            let verified = timeout(
                RECOVERY,
                verify(&archive, timeline, &WorkSpace::in_memory().env),
            )
            .await?;
            verified.with_context(|| format!("the timeline {timeline} does not verify"))?;
            let source = Source::Archive(Some(timeline), Moment::Newest);
            let (cluster, dialer) = connect(&self.world, OPERATOR, self.addresses());
            let read = timeout(RECOVERY, self.read(&source, &cluster, &dialer, &drop)).await?;
            read.with_context(|| format!("{source} cannot be restored"))?;
        }
        Ok(())
    }

    async fn archive_catches_up(&self) -> anyhow::Result<()> {
        let journal = self
            .look_at_journal()
            .await
            .context("the journal cannot be described")?;
        let archive = &self.surroundings.archive;
        let has_caught_up = async || {
            // The archiver rightly refuses a journal that does not continue the archived cluster.
            let latest = archive
                .timelines()
                .await?
                .into_iter()
                .map(|(it, _)| it)
                .max_by_key(|it| it.generation);
            if latest.is_some_and(|it| {
                it != Timeline::of(&journal) && !journal.is_replacement_of(&it.identity())
            }) {
                self.log("leaves the archive with its own cluster");
                return Ok(());
            }
            let contents = archive.contents(Timeline::of(&journal)).await?;
            let end = contents
                .end()
                .filter(|end| *end >= journal.tail)
                .context("it lacks entries")?;
            contents
                .bases_before(end)
                .next()
                .map(drop)
                .context("it lacks a checkpoint")
        };
        RECOVERS
            .until("the archiver follows the journal", has_caught_up)
            .await
    }
}

/// For `PlantedBug::ArchiveSpliced`: appends a write that the journal never had. No hash covers the
/// end of an archive, so the archive still verifies.
async fn splice(archive: &Archive, timeline: Timeline) -> anyhow::Result<()> {
    let directory = archive.entries(timeline);
    let Some(part) = archive.parts(&directory).await?.pop() else {
        return Ok(());
    };
    let Some(last) = archive
        .read(&part)
        .await?
        .into_iter()
        .flat_map(|run| run.entries)
        .next_back()
    else {
        return Ok(());
    };
    let Ok(mut body) = command::decode(last.payload.clone()) else {
        return Ok(());
    };
    (body.seq, body.status_report) = (body.seq + 1, None);
    body.commands = vec![Command::Put(Put {
        key: "k/spliced".into(),
        ..Put::default()
    })];
    body.callers.clear();
    let payload = command::encode(&body);
    let entry = TailEntry {
        position: part.to,
        crc: crc32fast::hash(&payload),
        payload,
        ..last
    };
    let to = Position(part.to.0 + 1);
    archive
        .write(
            &directory,
            vec![EntryRun {
                from: part.to,
                to,
                entries: vec![entry],
                watermark: to,
                term: 1,
                mark: None,
            }],
        )
        .await?;
    Ok(())
}
