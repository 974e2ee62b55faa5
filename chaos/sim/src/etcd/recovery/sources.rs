//! The operator's `etcd-adapter restore`. It is the production code, without its flags.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::{Cursor, Empty};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use etcd_file::{DatabaseReader, UnappliedWalTail};
use etcd_recovery::archive::moment::Moment;
use etcd_recovery::archive::store::Timeline;
use etcd_recovery::recover::WorkSpace;
use etcd_recovery::restore::{self, LinePrinter, PointInTimeJournal, read_adapter, read_store};
use etcd_recovery::transfer::remote::AdapterDialer;
use etcd_recovery::transfer::{ClusterContent, DestinationJournal};
use etcd_replica::env::{DataDirectory, InMemoryDirectory};
use etcd_replica::store::Store;
use journal_client::{Cluster, JournalDescription, JournalFillingKind, JournalStage, ReadJournal};
use proto::Position;
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use super::site::connect;
use super::states::State;
use super::{OPERATOR, Recovery, name};
use crate::planted_bugs::PlantedBug;
use crate::wire::EndOf;

/// The operator gives up on a command that has not got further within this time.
const PATIENCE: Duration = Duration::from_secs(3);

/// What `--from` names.
pub enum Source {
    /// A running adapter.
    Adapter(usize),
    /// The data directory of a stopped adapter, or a store that an adapter has set aside.
    Directory(Arc<InMemoryDirectory>),
    /// One of the saved snapshot files.
    Snapshot(usize),
    /// The archive, with `--timeline` and `--at`.
    Archive(Option<Timeline>, Moment),
    /// A running or closed journal.
    Journal(String, Moment),
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Source::Adapter(number) => write!(f, "the adapter {}", number + 1),
            Source::Directory(_) => write!(f, "a data directory"),
            Source::Snapshot(number) => write!(f, "the snapshot {number}"),
            Source::Archive(None, moment) => write!(f, "the archive at {moment}"),
            Source::Archive(Some(timeline), moment) => {
                write!(f, "the archive's timeline {timeline} at {moment}")
            }
            Source::Journal(name, moment) => write!(f, "the journal {name} at {moment}"),
        }
    }
}

/// When a command is killed. A step is one wait of the command after it has read its source,
/// usually for an answer.
#[derive(Debug, Clone, Copy)]
pub enum Kill {
    Never,
    AfterSteps(u32),
    /// This many steps after a node has closed the old journal. These last steps are few, but
    /// matter most.
    AfterClosing(u32),
}

impl Recovery {
    /// Draws a kind of source, and returns one of that kind, if there is one.
    pub(super) async fn draw_source(&mut self) -> Option<Source> {
        let number = self.rng.random_range(0..self.adapters.len());
        let machine = self.adapters[number].machine.clone();
        match self.rng.random_range(0..5) {
            0 => machine.apply_status().map(|_| Source::Adapter(number)),
            1 => {
                let (directory, _) = machine.directory();
                let mut directories = directory.kept_directories();
                directories.push(directory);
                let stopped = directories.choose(&mut self.rng)?.killed();
                stopped
                    .open()
                    .ok()?
                    .origin()
                    .ok()?
                    .map(|_| Source::Directory(Arc::new(stopped)))
            }
            2 => (!self.snapshots.is_empty())
                .then(|| Source::Snapshot(self.rng.random_range(0..self.snapshots.len()))),
            3 => {
                let (timeline, _) = *self
                    .surroundings
                    .archive
                    .timelines()
                    .await
                    .ok()?
                    .choose(&mut self.rng)?;
                let end = self
                    .surroundings
                    .archive
                    .contents(timeline)
                    .await
                    .ok()?
                    .end()?;
                let is_default = self.rng.random_bool(0.5);
                Some(if is_default {
                    Source::Archive(None, Moment::Newest)
                } else {
                    Source::Archive(Some(timeline), self.moment_before(end))
                })
            }
            _ => {
                let cluster = self.client(OPERATOR);
                let mut journals = timeout(PATIENCE / 3, cluster.admin().list())
                    .await
                    .ok()?
                    .ok()?;
                journals.retain(|it| {
                    it.name.starts_with("kubernetes")
                        && it.parent.is_none()
                        && it.stage != JournalStage::Filling
                });
                let journal = journals.choose(&mut self.rng)?;
                let end = cluster
                    .journal_with_id(journal.id)
                    .describe()
                    .await
                    .ok()?
                    .tail;
                Some(Source::Journal(
                    journal.name.clone(),
                    self.moment_before(end),
                ))
            }
        }
    }

    fn moment_before(&mut self, end: Position) -> Moment {
        match self.rng.random_range(0..20) {
            back @ 1..10 => Moment::Position(Position(end.0.saturating_sub(back))),
            _ => Moment::Newest,
        }
    }

    /// The journal that has the name at the site that is in use.
    pub(super) async fn look_at_journal(&self) -> Option<JournalDescription> {
        let (_, journal) = self.client(OPERATOR).latest(&name(), None).await.ok()?;
        self.ledger.saw(&journal);
        Some(journal)
    }

    /// Runs a restore.
    pub(super) async fn restore(
        &mut self,
        source: &Source,
        kind: JournalFillingKind,
        kill: Kill,
    ) -> anyhow::Result<()> {
        // The last request of a killed command may or may not have arrived.
        let in_flight = Duration::from_millis(self.rng.random_range(0..4));
        // Each run gets a time of its own, by which the ledger finds the run that published a
        // journal.
        sleep(Duration::from_millis(1)).await;
        self.log(format_args!(
            "restores from {source} as {kind:?}, killed: {kill:?}"
        ));
        self.ledger.restore_begins();
        let trace = &self.world.trace;
        let (cluster, dialer) = connect(&self.world, OPERATOR, self.addresses());
        let start = Cell::new(None);
        let has_read = Cell::new(false);
        let print = |line: String| {
            trace.event(format_args!("the command prints: {line}"));
            if self.world.bug != Some(PlantedBug::LossUnreported) {
                self.ledger.restore_prints(&line);
            }
        };
        let read = async {
            start.set(Some(self.start_of_restore()));
            let content =
                timeout(PATIENCE * 2, self.read(source, &cluster, &dialer, &print)).await??;
            has_read.set(true);
            Ok(((), content))
        };
        let publish = async |destination: &DestinationJournal, content: &mut ClusterContent| {
            destination
                .publish(content, trace.wall_clock_ms(), &mut |_, _| ())
                .await
        };
        let command = async {
            restore::run(
                &DestinationJournal::new(cluster.clone(), name(), kind),
                read,
                publish,
                &print,
            )
            .await
            .map(drop)
        };
        let is_killed = self.killer(kill, || has_read.get());
        let ended = timeout(PATIENCE * 4, run_until(is_killed, in_flight, command)).await;
        self.world.wire.end(OPERATOR, EndOf::Process);
        if let Some(start) = start
            .get()
            .filter(|_| kind == JournalFillingKind::Replacement)
        {
            self.count_race(start).await;
        }
        let journal = self
            .look_at_journal()
            .await
            .map(|it| (it.id, it.generation, it.closed));
        self.log(format_args!(
            "sees the journal, its generation, and whether it is closed: {journal:?}"
        ));
        ended.ok().flatten().context("the command is killed")?
    }

    /// Says before each step of a command whether the command is killed.
    pub(super) fn killer(&self, kill: Kill, has_read: impl Fn() -> bool) -> impl FnMut() -> bool {
        let closed = self.closed_journals();
        let mut steps = 0;
        move || {
            let (counts, limit) = match kill {
                Kill::Never => return false,
                Kill::AfterSteps(limit) => (has_read(), limit),
                Kill::AfterClosing(limit) => (self.closed_journals() > closed, limit),
            };
            steps += u32::from(counts);
            steps > limit
        }
    }

    /// Reads a source, and gives its content to the ledger.
    pub(super) async fn read(
        &self,
        source: &Source,
        cluster: &Cluster,
        dialer: &AdapterDialer,
        print: LinePrinter<'_>,
    ) -> anyhow::Result<ClusterContent> {
        let WorkSpace { env, file, .. } = WorkSpace::in_memory();
        let content = match source {
            Source::Adapter(number) => {
                let address = self.adapters[*number].machine.host.address();
                read_adapter((&address, dialer.clone()), file, &env, print).await?
            }
            Source::Snapshot(number) => {
                let mut reader = DatabaseReader::new(Cursor::new(&self.snapshots[*number]))?;
                let store = Store::memory(Arc::default());
                ClusterContent::read(
                    &mut reader,
                    None::<UnappliedWalTail<Empty>>,
                    store,
                    &mut |_, _| (),
                )
                .await?
            }
            Source::Directory(directory) => {
                let record = directory.record()?.context("it has no record")?;
                let store = directory.open()?;
                let (_, state) = store.load()?.context("the store is empty")?;
                read_store((record.identity, store, state), None, print)?
            }
            Source::Archive(timeline, moment) => {
                let archive = &self.surroundings.archive;
                let timeline = timeline.map(|it| it.to_string());
                PointInTimeJournal::of_archive(
                    archive,
                    timeline.as_deref(),
                    Some(name().as_str()),
                    *moment,
                )
                .await?
                .replay(&env)
                .await?
            }
            Source::Journal(name, moment) => {
                PointInTimeJournal::of_journal(cluster, &name.parse()?, *moment)
                    .await?
                    .replay(&env)
                    .await?
            }
        };
        let Some(claim) = content.source else {
            self.world
                .invariants
                .violated(format!("{source} does not name its journal"));
            return Ok(content);
        };
        let state = State {
            cluster: claim.journal.lineage.0,
            revision: content.state().revision(),
            keys: keys_of(&content)?,
        };
        self.ledger.copy(source.to_string(), claim, state);
        Ok(content)
    }
}

/// The keys of a content, each with the revision of its write, as `restore --file` writes them.
pub fn keys_of(content: &ClusterContent) -> anyhow::Result<BTreeMap<Bytes, i64>> {
    let mut file = Vec::new();
    content.write_file(&mut file, &mut |_, _| ())?;
    let mut reader = DatabaseReader::new(Cursor::new(file))?;
    let mut keys = BTreeMap::new();
    loop {
        let rows = reader.rows()?;
        if rows.is_empty() {
            return Ok(keys);
        }
        keys.extend(
            rows.into_iter()
                .map(|row| (Bytes::copy_from_slice(&row.key), row.at.main)),
        );
    }
}

/// Runs a command, and asks `is_killed` before each of its steps. Drops a killed command after
/// `delay`.
pub async fn run_until<T>(
    mut is_killed: impl FnMut() -> bool,
    delay: Duration,
    command: impl Future<Output = T>,
) -> Option<T> {
    let mut command = pin!(command);
    let ended = poll_fn(|context| {
        if is_killed() {
            Poll::Ready(None)
        } else {
            command.as_mut().poll(context).map(Some)
        }
    });
    let ended = ended.await;
    if ended.is_none() {
        sleep(delay).await;
    }
    ended
}
