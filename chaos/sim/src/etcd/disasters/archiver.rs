//! The archiver of a world with disasters, and the checks of its archive.

use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_recovery::archive::copy::Copier;
use etcd_recovery::archive::moment::Moment;
use etcd_recovery::archive::store::{Archive, Timeline};
use etcd_recovery::rehearsal::verify;
use etcd_recovery::restore::choose;
use etcd_state::command::{self, Command, Put};
use journal_client::{Run, TailEntry};
use proto::Position;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::nodes::Nodes;
use super::sources::{Source, env};
use super::{Disasters, name};
use crate::cluster::RECOVERY;
use crate::planted_bugs::PlantedBug;
use crate::wire::Host;
use crate::world::World;

const HOST: Host = Host(120);
/// `--every` and `--checkpoint-every`. It is short, because the journal is trimmed every few seconds.
const EVERY: Duration = Duration::from_millis(300);

pub struct Archiver {
    pub archive: Archive,
    /// The site whose nodes its flags name.
    site: usize,
    process: AbortOnDropHandle<()>,
}

impl Archiver {
    pub fn start(nodes: &Nodes) -> anyhow::Result<Archiver> {
        let archive = Archive::open_with("memory:///archive", [])?;
        Ok(Archiver { process: run(&archive, nodes), site: nodes.site, archive })
    }

    /// Kills the archiver, and starts it with the addresses of the operator's site.
    pub fn restart(&mut self, world: &World, nodes: &Nodes) {
        world.trace.event("the archiver restarts");
        (self.process, self.site) = (run(&self.archive, nodes), nodes.site);
    }

    pub fn point_at_site(&mut self, world: &World, nodes: &Nodes) {
        if self.site != nodes.site {
            self.restart(world, nodes);
        }
    }
}

fn run(archive: &Archive, nodes: &Nodes) -> AbortOnDropHandle<()> {
    let copier = Copier::new(nodes.client(HOST), name(), archive.clone());
    let copier = Copier { every: EVERY, checkpoint_every: EVERY, ..copier };
    AbortOnDropHandle::new(tokio::spawn(async move { drop(copier.run(std::future::pending::<()>()).await) }))
}

impl Disasters {
    /// Waits until the archive has caught up with the recovered cluster. Then verifies and restores every timeline.
    pub(super) async fn check_archive(&mut self) -> anyhow::Result<()> {
        self.archive_catches_up().await?;
        self.archiver.process.abort();
        let archive = self.archiver.archive.clone();
        for (timeline, _) in archive.timelines().await? {
            let contents = archive.contents(timeline).await?;
            // A timeline cannot be restored to its end if the archiver missed a trim, and then lost the journal.
            if contents.end().is_none_or(|end| contents.bases_before(end).next().is_none()) {
                continue;
            }
            if self.world.bug == Some(PlantedBug::ArchiveSpliced) {
                splice(&archive, timeline).await?;
            }
            let verified = timeout(RECOVERY, verify(&archive, timeline, &env())).await?;
            verified.with_context(|| format!("the timeline {timeline} does not verify"))?;
            let source = Source::Archive(Some(timeline), Moment::Newest);
            timeout(RECOVERY, self.read(&source)).await?.with_context(|| format!("{source} cannot be restored"))?;
        }
        Ok(())
    }

    async fn archive_catches_up(&mut self) -> anyhow::Result<()> {
        let journal = self.look_at_journal().await.context("the journal cannot be described")?;
        let (archive, deadline) = (&self.archiver.archive, Instant::now() + RECOVERY);
        loop {
            // The archiver rightly refuses a journal that does not continue the archived cluster.
            let latest = archive.timelines().await?.into_iter().map(|(it, _)| it).max_by_key(|it| it.generation);
            if latest.is_some_and(|it| it != Timeline::of(&journal) && !journal.is_replacement_of(&it.identity())) {
                self.log("leaves the archive with its own cluster");
                return Ok(());
            }
            if let Ok((timeline, contents)) = choose(archive, Some(name().as_str()), Moment::Newest).await
                && timeline == Timeline::of(&journal)
                && contents.end().is_some_and(|end| end >= journal.tail && contents.bases_before(end).next().is_some())
            {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "the archiver does not follow the journal");
            sleep(EVERY / 2).await;
        }
    }
}

/// For `PlantedBug::ArchiveSpliced`: appends a write that the journal never had. No hash covers the end of an archive,
/// so the archive still verifies.
async fn splice(archive: &Archive, timeline: Timeline) -> anyhow::Result<()> {
    let directory = archive.entries(timeline);
    let Some(part) = archive.parts(&directory).await?.pop() else { return Ok(()) };
    let Some(last) = archive.read(&part).await?.into_iter().flat_map(|run| run.entries).next_back() else {
        return Ok(());
    };
    let Ok(mut body) = command::decode(last.payload.clone()) else { return Ok(()) };
    (body.seq, body.status_report) = (body.seq + 1, None);
    body.commands = vec![Command::Put(Put { key: "k/spliced".into(), ..Put::default() })];
    body.callers.clear();
    let payload = command::encode(&body);
    let entry = TailEntry { position: part.to, crc: crc32fast::hash(&payload), payload, ..last };
    let to = Position(part.to.0 + 1);
    archive.write(&directory, vec![Run { from: part.to, to, entries: vec![entry], watermark: to, term: 1 }]).await?;
    Ok(())
}
