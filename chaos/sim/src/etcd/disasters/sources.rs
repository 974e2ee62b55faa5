//! `etcd-adapter restore` and `journal salvage`: the same calls of the library that these commands make.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::{Cursor, Empty};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use etcd_file::{Reader, Tail};
use etcd_recovery::archive::as_of::AsOf;
use etcd_recovery::archive::journal::ArchivedJournal;
use etcd_recovery::archive::moment::{Moment, end_in_archive, end_in_journal};
use etcd_recovery::archive::store::Timeline;
use etcd_recovery::restore::{choose, restore};
use etcd_recovery::transfer::{Content, Destination};
use etcd_replica::env::{DataDirectory, Drive, Env, InMemory};
use etcd_replica::store::Store;
use journal_client::{FillingKind, Journal, ReadJournal, Stage};
use journal_log::disk::fault::FaultDisk;
use journal_server::salvage::salvage;
use proto::Position;
use rand::Rng;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use super::observations::State;
use super::{Disasters, OPERATOR, name};
use crate::node::DATA_DIR;
use crate::planted_bugs::PlantedBug;
use crate::wire::EndOf;

/// The operator gives up on a command that has not got further within this time.
const PATIENCE: Duration = Duration::from_secs(3);

/// What `--from` names.
pub enum Source {
    /// A running adapter.
    Adapter(usize),
    /// The data directory of a stopped adapter, or a store that an adapter has set aside.
    Directory(Arc<InMemory>),
    /// One of the saved snapshot files.
    Snapshot(usize),
    /// The archive, with `--timeline` and `--at`.
    Archive(Option<Timeline>, Moment),
    /// A running or closed journal.
    Journal(String, Moment),
    /// The disk of a stopped node.
    Salvage(FaultDisk),
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Source::Adapter(number) => write!(f, "the adapter a{}", number + 1),
            Source::Directory(_) => write!(f, "a data directory"),
            Source::Snapshot(number) => write!(f, "the snapshot {number}"),
            Source::Archive(None, moment) => write!(f, "the archive at {moment}"),
            Source::Archive(Some(timeline), moment) => write!(f, "the archive's timeline {timeline} at {moment}"),
            Source::Journal(name, moment) => write!(f, "the journal {name} at {moment}"),
            Source::Salvage(_) => write!(f, "a node's disk"),
        }
    }
}

/// When a command is killed. A step is one wait of the command, usually for an answer.
#[derive(Debug, Clone, Copy)]
pub enum Kill {
    Never,
    AfterSteps(u32),
    /// This many steps after a node has closed the old journal. These last steps are few, but matter most.
    AfterClosing(u32),
}

/// The environment of a replay.
pub fn env() -> Env {
    Env { data_directory: Some(Arc::new(InMemory::default())), drive: Drive::Tasks, ..Env::default() }
}

impl Disasters {
    /// Draws one of the sources that exist.
    pub(super) async fn any_source(&mut self) -> Option<Source> {
        for _ in 0..5 {
            if let Some(source) = self.draw_source().await {
                return Some(source);
            }
        }
        None
    }

    async fn draw_source(&mut self) -> Option<Source> {
        let number = self.rng.random_range(0..self.adapters.len());
        let machine = self.adapters[number].machine.clone();
        match self.rng.random_range(0..7) {
            0 => machine.apply_status().map(|_| Source::Adapter(number)),
            1 => {
                let (directory, _) = machine.directory();
                let mut directories = directory.kept_directories();
                directories.push(directory);
                let stopped = directories.choose(&mut self.rng)?.killed();
                stopped.open().ok()?.origin().ok()?.map(|_| Source::Directory(Arc::new(stopped)))
            }
            2 => (!self.snapshots.is_empty()).then(|| Source::Snapshot(self.rng.random_range(0..self.snapshots.len()))),
            3 => {
                let (timeline, _) = *self.archiver.archive.timelines().await.ok()?.choose(&mut self.rng)?;
                let end = self.archiver.archive.contents(timeline).await.ok()?.end()?;
                let is_default = self.rng.random_bool(0.5);
                Some(if is_default {
                    Source::Archive(None, Moment::Newest)
                } else {
                    Source::Archive(Some(timeline), self.moment_before(end))
                })
            }
            4 => {
                let cluster = self.nodes.client(OPERATOR);
                let mut journals = timeout(PATIENCE / 3, cluster.admin().list()).await.ok()?.ok()?;
                journals.retain(|it| {
                    it.name.starts_with("kubernetes") && it.parent.is_none() && it.stage != Stage::Filling
                });
                let journal = journals.choose(&mut self.rng)?;
                let end = cluster.journal_with_id(journal.id).describe().await.ok()?.tail;
                Some(Source::Journal(journal.name.clone(), self.moment_before(end)))
            }
            _ => self.nodes.stopped_disks().choose(&mut self.rng).cloned().map(Source::Salvage),
        }
    }

    fn moment_before(&mut self, end: Position) -> Moment {
        match self.rng.random_range(0..20) {
            back @ 1..10 => Moment::Position(Position(end.0.saturating_sub(back))),
            _ => Moment::Newest,
        }
    }

    /// Runs a restore or a salvage.
    pub(super) async fn restore(&mut self, source: &Source, kind: FillingKind, kill: Kill) -> anyhow::Result<()> {
        self.log(format_args!("restores from {source} as {kind:?}, killed: {kill:?}"));
        let mut content = match source {
            Source::Salvage(_) => None,
            _ => Some(timeout(PATIENCE * 2, self.read(source)).await??),
        };
        // Each run gets a time of its own, by which the checks find the run that published a journal.
        sleep(Duration::from_millis(1)).await;
        let (cluster, now_ms) = (self.nodes.client(OPERATOR), self.now_ms());
        self.observations.restore_begins(now_ms, content.is_none());
        let (observations, trace) = (self.observations.clone(), self.world.trace.clone());
        let is_heard = self.world.bug != Some(PlantedBug::LossUnreported);
        let mut print = move |line: String| {
            trace.event(format_args!("the command prints: {line}"));
            if is_heard {
                observations.restore_prints(&line);
            }
        };
        let command = async {
            if let Source::Salvage(disk) = source {
                let (fs, replace) = (disk.fork().mount(), kind == FillingKind::Replacement);
                return salvage(fs, Path::new(DATA_DIR), &cluster, &[name()], replace, now_ms, &mut print).await;
            }
            let destination = Destination::new(cluster.clone(), name(), kind);
            destination.check().await?;
            destination.fill(content.as_mut().context("the source was read")?, now_ms, &mut print).await.map(drop)
        };
        // The last request of a killed command may or may not have arrived.
        let in_flight = Duration::from_millis(self.rng.random_range(0..4));
        let (closed, mut steps) = (self.nodes.closed_journals(), 0);
        let is_killed = || {
            let (counts, limit) = match kill {
                Kill::Never => return false,
                Kill::AfterSteps(limit) => (true, limit),
                Kill::AfterClosing(limit) => (self.nodes.closed_journals() > closed, limit),
            };
            steps += u32::from(counts);
            steps > limit
        };
        let ended = timeout(PATIENCE * 3, run_until(is_killed, in_flight, command)).await;
        self.world.wire.end(OPERATOR, EndOf::Process);
        let journal = self.look_at_journal().await.map(|it| (it.id, it.generation, it.closed));
        self.log(format_args!("sees the journal, its generation, and whether it is closed: {journal:?}"));
        ended.ok().flatten().context("the command is killed")?
    }

    /// Reads a source, and checks its content.
    pub(super) async fn read(&self, source: &Source) -> anyhow::Result<Content> {
        let content = match source {
            Source::Adapter(number) => read_file(&self.adapters[*number].client.snapshot().await?).await?,
            Source::Snapshot(number) => read_file(&self.snapshots[*number]).await?,
            Source::Directory(directory) => {
                let (record, store) = (directory.record()?.context("it has no record")?, directory.open()?);
                let (_, state) = store.load()?.context("the store is empty")?;
                Content::of_store(record.identity, store, state)
            }
            Source::Archive(timeline, moment) => {
                let archive = &self.archiver.archive;
                let (timeline, contents) = match timeline {
                    Some(timeline) => (*timeline, archive.contents(*timeline).await?),
                    None => choose(archive, Some(name().as_str()), *moment).await?,
                };
                let end = end_in_archive(archive, &contents, *moment).await?;
                let (journal, history) = ArchivedJournal::open(archive, timeline, end.until).await?;
                restore(Arc::new(journal), &history, &env()).await?
            }
            Source::Journal(name, moment) => {
                let running: Arc<dyn Journal> = Arc::new(self.nodes.client(OPERATOR).journal(&name.parse()?).await?);
                let end = end_in_journal(&*running, *moment).await?;
                let journal = AsOf::new(running, end.until).await?;
                let history = journal.describe().await?;
                restore(Arc::new(journal), &history, &env()).await?
            }
            Source::Salvage(_) => bail!("only a salvage reads a node's disk"),
        };
        let Some(claim) = content.source else {
            self.world.invariants.violated(format!("{source} does not name its journal"));
            return Ok(content);
        };
        let state =
            State { cluster: claim.journal.lineage.0, revision: content.state().revision(), keys: keys_of(&content)? };
        self.observations.copy(&source.to_string(), claim.journal.key, claim.position, state);
        Ok(content)
    }
}

async fn read_file(file: &[u8]) -> anyhow::Result<Content> {
    let mut reader = Reader::new(Cursor::new(file))?;
    Content::read(&mut reader, None::<Tail<Empty>>, Store::memory(Arc::default()), &mut |_, _| ()).await
}

/// The keys of a content, each with the revision of its write, as `restore --file` writes them.
fn keys_of(content: &Content) -> anyhow::Result<BTreeMap<Bytes, i64>> {
    let mut file = Vec::new();
    content.write_file(&mut file, &mut |_, _| ())?;
    let (mut reader, mut keys) = (Reader::new(Cursor::new(file))?, BTreeMap::new());
    loop {
        let rows = reader.rows()?;
        if rows.is_empty() {
            return Ok(keys);
        }
        keys.extend(rows.into_iter().map(|row| (Bytes::copy_from_slice(&row.key), row.at.main)));
    }
}

/// Runs a command, and asks `is_killed` before each of its steps. Drops a killed command after `delay`.
async fn run_until<T>(
    mut is_killed: impl FnMut() -> bool,
    delay: Duration,
    command: impl Future<Output = T>,
) -> Option<T> {
    let mut command = pin!(command);
    let ended =
        poll_fn(|context| if is_killed() { Poll::Ready(None) } else { command.as_mut().poll(context).map(Some) });
    let ended = ended.await;
    if ended.is_none() {
        sleep(delay).await;
    }
    ended
}
