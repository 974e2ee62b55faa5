//! Scenarios that test checkpoints. In some, the adapter that uploads a checkpoint is killed, is
//! replaced or has diverged. In others, disks or nodes fail.
//!
//! Each scenario runs until the journal has been trimmed up to a checkpoint that was written after
//! the fault. Then an adapter starts without a store, so it must load a checkpoint. At the end, the
//! checks of every simulation compare each registered checkpoint with the journal, and compare the
//! adapters with each other.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use etcd_state::checkpoint::{CheckpointDecoder, CheckpointItem, UnreadableCheckpoint};
use etcd_state::command;
use etcd_state::mvcc::{MvccState, StateRestorer, VersionId};
use futures::StreamExt;
use journal_client::{ReadJournal, RetiredJournal};
use journal_server::api::stopped_journal;
use journal_server::node::catalogue::RaftGroups;
use proto::Position;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::adapters::Adapters;
use super::client::{Client, key};
use super::history::Outcome;
use super::machine::{End, Machine};
use super::reference::Reference;
use super::uploads::{Held, Step};
use crate::cluster::{RECOVERY, TestCluster, eventually};
use crate::node;
use crate::profile::DiskSpeed;
use crate::world::World;

/// The size of each value that the scenarios write.
const VALUE_BYTES: usize = 90_000;
/// The number of keys that get such a value. Together, the values make a checkpoint of several
/// pieces.
const VALUES: u64 = 4;
/// Pause between two writes.
const WRITE_EVERY: Duration = ms(400);
/// The number of old revisions that remain readable when a scenario compacts.
const VERSIONS_KEPT: i64 = 2;
/// Timeout for the journal to be trimmed up to a new checkpoint. It is long, because if an adapter
/// is killed during an upload, another adapter takes over only after the upload has been idle for a
/// while.
const TRIM_TIMEOUT: Duration = Duration::from_secs(300);

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// An adapter is killed while it writes a checkpoint. The seed chooses the step of the upload.
pub async fn dead_uploader(adapters: &mut Adapters, rng: &mut StdRng) -> anyhow::Result<()> {
    let mut writer = adapters.client(100);
    if rng.random_bool(0.5) {
        write_until_trimmed(adapters, &mut writer).await?;
    }
    let held = adapters
        .uploads
        .hold(*Step::ENDS.choose(rng).expect("not empty"));
    let held = write_until(&mut writer, held).await?;
    let machine = writer_of(adapters, &held);
    let end = *[End::Kill, End::KillEmpty, End::Power]
        .choose(rng)
        .expect("not empty");
    machine.set_enabled(false);
    machine.end(end);
    let downtime = ms(*[100, 3_000, 12_000].choose(rng).expect("not empty"));
    tokio::spawn(async move {
        sleep(downtime).await;
        machine.set_enabled(true);
    });
    write_until_trimmed(adapters, &mut writer).await?;
    drop(held);
    cold_start(adapters).await
}

/// Two adapters write a checkpoint at once.
pub async fn two_uploaders(adapters: &mut Adapters, rng: &mut StdRng) -> anyhow::Result<()> {
    let mut writer = adapters.client(100);
    if rng.random_bool(0.3) {
        // Pause two adapters just after each has decided that a checkpoint is due, then release
        // both at almost the same time.
        let one = adapters.uploads.hold(Step::Begin);
        let other = adapters.uploads.hold(Step::Begin);
        let one = write_until(&mut writer, one).await?;
        let other = write_until(&mut writer, other).await?;
        drop(one);
        sleep(ms(rng.random_range(0..10))).await;
        drop(other);
    } else {
        // Pause the first adapter's upload until a second adapter has replaced it with its own
        // upload. Then let the first adapter continue: it must leave the second upload alone.
        let steps = [Step::Begun, Step::Piece(1), Step::Written, Step::Register];
        let first = adapters
            .uploads
            .hold(*steps.choose(rng).expect("not empty"));
        let first = write_until(&mut writer, first).await?;
        let second = adapters
            .uploads
            .hold(*steps.choose(rng).expect("not empty"));
        let second = write_until(&mut writer, second).await?;
        ensure!(
            first.adapter != second.adapter,
            "{} writes two checkpoints at once",
            first.adapter
        );
        let unfinished = unfinished(adapters);
        drop(first);
        sleep(ms(rng.random_range(0..4000))).await;
        ensure!(
            self::unfinished(adapters) == unfinished,
            "the replaced adapter aborted its successor's upload"
        );
    }
    write_until_trimmed(adapters, &mut writer).await?;
    cold_start(adapters).await
}

/// An adapter loses an old version of a key, and then writes a checkpoint. The state hash does not
/// cover old versions, so only the checkpoint's content hash can reveal the loss.
pub async fn diverged_uploader(adapters: &mut Adapters, rng: &mut StdRng) -> anyhow::Result<()> {
    adapters
        .history
        .allow_exit("differs from that of other adapters");
    if rng.random_bool(0.7) {
        // Add a third adapter, so that a majority has the correct state. In the runs with only two
        // adapters, neither state has a majority, and each adapter drops its store in turn.
        start(adapters, "a3").await?;
    }
    let mut writer = adapters.client(100);
    let Outcome::Done { revision } = writer.put(key(1), 0).await else {
        bail!("a write was refused")
    };
    for _ in 0..3 {
        writer.put(key(1), 0).await;
    }
    let diverged = adapters.machines[0].clone();
    let tail = adapters.journal.check_tail().await?.tail;
    eventually("the first adapter has applied the writes", || {
        diverged
            .apply_status()
            .is_some_and(|apply_status| apply_status.lock().applied >= tail)
    })
    .await?;
    diverged.flush();
    diverged.set_enabled(false);
    diverged.end(End::Kill);
    eventually("the first adapter has stopped", || {
        diverged.apply_status().is_none()
    })
    .await?;
    diverged.lose(VersionId::start_of(revision));
    // In most seeds, pause the uploads of the other adapters, so that the diverged adapter writes
    // the next checkpoint.
    let names: Vec<String> = adapters.machines[1..]
        .iter()
        .map(|machine| machine.name.clone())
        .collect();
    let mut others = Vec::new();
    if rng.random_bool(0.7) {
        others.extend(
            names
                .iter()
                .map(|name| adapters.uploads.hold_of(name, Step::Begin)),
        );
    }
    let newest = adapters.history.checkpoints().into_keys().last();
    diverged.set_enabled(true);
    let is_found = || {
        adapters
            .machines
            .iter()
            .any(|machine| !machine.exits().is_empty())
    };
    let deadline = Instant::now() + TRIM_TIMEOUT;
    while !is_found() && adapters.history.checkpoints().into_keys().last() == newest {
        ensure!(Instant::now() < deadline, "no adapter writes a checkpoint");
        // Do not compact, because a compaction would delete the lost version on the other adapters
        // too, and so hide the difference.
        put(&mut writer).await;
        sleep(WRITE_EVERY).await;
    }
    if !is_found() {
        adapters.history.violated(
            "a checkpoint is registered although the adapters had different contents".into(),
        );
    }
    drop(others);
    write_until_trimmed(adapters, &mut writer).await?;
    cold_start(adapters).await
}

/// The disks of all nodes fill up while a checkpoint is written.
pub async fn full_disks(
    cluster: &TestCluster,
    adapters: &mut Adapters,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let mut writer = adapters.client(100);
    write_until_trimmed(adapters, &mut writer).await?;
    let nodes = &cluster.world.nodes[..cluster.world.profile.nodes];
    let steps = [Step::Begun, Step::Piece(1), Step::Written, Step::Register];
    let held = adapters
        .uploads
        .hold(*steps.choose(rng).expect("not empty"));
    let held = write_until(&mut writer, held).await?;
    let deadline = Instant::now() + TRIM_TIMEOUT;
    while !matches!(put(&mut writer).await, Outcome::Refused { .. }) {
        ensure!(Instant::now() < deadline, "the disks do not fill up");
    }
    let used: u64 = nodes.iter().map(|node| node.disk().used_bytes()).sum();
    writer
        .delete(bulk(0))
        .await
        .context("a delete is refused")?;
    let compacted = writer
        .compact_at(writer.history.newest() - VERSIONS_KEPT)
        .await;
    ensure!(
        matches!(compacted, Outcome::Done { .. }),
        "a compaction is refused: {compacted:?}"
    );
    let machine = writer_of(adapters, &held);
    match rng.random_range(0..3) {
        // The upload continues, because the nodes still admit checkpoint pieces when they refuse
        // ordinary entries.
        0 => drop(held),
        1 => {
            machine.set_enabled(false);
            machine.end(End::KillEmpty);
            sleep(ms(rng.random_range(0..2000))).await;
            drop(held);
            machine.set_enabled(true);
        }
        // Simulate another program that fills the remaining space for a while, so that the nodes
        // refuse checkpoint pieces too.
        _ => {
            nodes.iter().for_each(|node| {
                node.disk()
                    .set_capacity(node.disk().used_bytes() + (1 << 20))
            });
            sleep(ms(1000)).await;
            drop(held);
            sleep(ms(rng.random_range(1000..20_000))).await;
            nodes.iter().for_each(|node| node.restore_disk_capacity());
        }
    }
    let deadline = Instant::now() + TRIM_TIMEOUT;
    while !matches!(write(&mut writer).await, Outcome::Done { .. }) {
        ensure!(Instant::now() < deadline, "the disks stay full");
        sleep(WRITE_EVERY).await;
    }
    write_until_trimmed(adapters, &mut writer).await?;
    let left: u64 = nodes.iter().map(|node| needed_bytes(node)).sum();
    ensure!(
        left < used,
        "no space was freed: {left} bytes are used now, {used} before"
    );
    cold_start(adapters).await
}

/// The disk space that a node uses, without its history.
fn needed_bytes(node: &node::SimNode) -> u64 {
    let disk = node.disk();
    let files = node.history_files();
    let history = files.iter().filter_map(|path| disk.durable_bytes(path));
    let history_bytes: usize = history.map(|bytes| bytes.len()).sum();
    disk.used_bytes().saturating_sub(history_bytes as u64)
}

/// A majority of the nodes is lost right after the journal was trimmed. The surviving node must
/// hold everything that is needed to continue without the others.
pub async fn quorum_loss(
    cluster: &TestCluster,
    adapters: &mut Adapters,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let writer = adapters.client(100);
    let journal = adapters.journal.id().0;
    let nodes = &cluster.world.nodes[..cluster.world.profile.nodes];
    let survivor = nodes.choose(rng).expect("a cluster has nodes").clone();
    // In some runs, slow down the survivor's disk, so that the survivor may store a checkpoint
    // later than the other nodes do.
    let least = ms(*[0, 0, 100, 400].choose(rng).expect("not empty"));
    survivor.set_speed(DiskSpeed {
        least,
        ..cluster.world.profile.disk
    });
    let before = start_of(adapters);
    let writing = Writing::begin(writer, WRITE_EVERY);
    let deadline = Instant::now() + TRIM_TIMEOUT;
    while start_of(adapters) == before {
        ensure!(
            Instant::now() < deadline,
            "the journal is not trimmed further"
        );
        sleep(ms(1)).await;
    }
    let trimmed = start_of(adapters);
    let later = ms(*[0, 100, 10_000].choose(rng).expect("not empty")).mul_f64(rng.random());
    // A slow survivor should not fall two checkpoints behind, because it then holds none (ADR 17).
    let latest = if least.is_zero() { later } else { ms(100) };
    sleep(later.min(latest)).await;
    let end = *[node::End::Kill, node::End::Power, node::End::PowerAll]
        .choose(rng)
        .expect("not empty");
    for node in nodes.iter().filter(|node| node.host != survivor.host) {
        node.set_enabled(false);
        node.end(end, "a fault");
    }
    let starts = survivor.starts();
    if rng.random_bool(0.5) {
        survivor.end(node::End::PowerAll, "a fault");
        eventually("the remaining node starts again", || {
            survivor.starts() > starts
        })
        .await?;
    }
    eventually("the remaining node has opened the journal", || {
        survivor
            .server()
            .and_then(|it| it.groups()?.get(journal).ok())
            .is_some()
    })
    .await?;
    sleep(ms(rng.random_range(0..3000))).await;
    // Read the node's files as a recovery does. After a restart without a majority, the node itself
    // may not know which of its last entries are committed.
    let disk = survivor.disk().fork();
    let name = "kubernetes".parse()?;
    let copy = stopped_journal(disk.mount(), Path::new(node::DATA_DIR), &name, false)?;
    let groups = survivor.server().and_then(|server| server.groups());
    let groups = groups.context("the remaining node has ended")?;
    let trim_point = groups.with_catalogue(|catalogue| catalogue.trim_point(journal));
    // A later checkpoint has replaced the one that the trim has waited for.
    let is_overtaken = trim_point.is_some_and(|(point, _)| point > trimmed.0);
    let is_two_behind = is_overtaken && copy.description().checkpoints.is_empty();
    if least.is_zero() || !is_two_behind {
        let state = restored(&copy)
            .await
            .with_context(|| format!("{} cannot replace the others", survivor.name))?;
        adapters
            .history
            .record_state(&survivor.name, state.applied(), state.hash());
    }

    // Delete every adapter's store, so that all adapters must start from a checkpoint.
    for machine in &adapters.machines {
        machine.end(End::KillEmpty);
    }
    sleep(ms(rng.random_range(0..3000))).await;
    survivor.set_speed(cluster.world.profile.disk);
    nodes.iter().for_each(|node| node.set_enabled(true));
    cluster.recovers().await?;
    adapters.all_answer().await?;
    writing.end().await?;
    cold_start(adapters).await
}

/// Adapters start without a store, over slow links, while the journal is trimmed again and again.
pub async fn cold_starts(
    cluster: &TestCluster,
    adapters: &mut Adapters,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let mut writer = adapters.client(100);
    write_until_trimmed(adapters, &mut writer).await?;
    let writing = Writing::begin(writer, WRITE_EVERY / 2);
    let before = start_of(adapters);
    let new = start(adapters, "a3").await?;
    for _ in 0..4 {
        cluster
            .world
            .wire
            .slow(new.host, ms(*[0, 50, 200].choose(rng).expect("not empty")));
        new.end(End::KillEmpty);
        sleep(ms(rng.random_range(0..500))).await;
        adapters.all_answer().await?;
    }
    cluster.world.wire.slow(new.host, ms(0));
    writing.end().await?;
    ensure!(
        start_of(adapters) > before,
        "the journal was not trimmed meanwhile"
    );
    Ok(())
}

fn bulk(number: u64) -> Bytes {
    format!("bulk/{number}").into()
}

async fn put(writer: &mut Client) -> Outcome {
    let number = writer.rng.random_range(0..VALUES);
    writer.put_with(bulk(number), 0, VALUE_BYTES).await
}

/// Puts a value, and compacts from time to time, so that checkpoints do not grow.
async fn write(writer: &mut Client) -> Outcome {
    if writer.rng.random_range(0..4) == 0 {
        writer
            .compact_at((writer.history.newest() - VERSIONS_KEPT).max(1))
            .await;
    }
    put(writer).await
}

/// A client that writes in the background.
struct Writing {
    task: JoinHandle<Client>,
    stop: CancellationToken,
}

impl Writing {
    fn begin(mut writer: Client, every: Duration) -> Writing {
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            while !stopped.is_cancelled() {
                write(&mut writer).await;
                sleep(every).await;
            }
            writer
        });
        Writing { task, stop }
    }

    async fn end(self) -> anyhow::Result<Client> {
        self.stop.cancel();
        Ok(timeout(RECOVERY, self.task)
            .await
            .context("a write is not answered")??)
    }
}

/// Writes until an upload is paused at the chosen step.
async fn write_until(
    writer: &mut Client,
    mut held: oneshot::Receiver<Held>,
) -> anyhow::Result<Held> {
    let deadline = Instant::now() + TRIM_TIMEOUT;
    loop {
        write(writer).await;
        match timeout(WRITE_EVERY, &mut held).await {
            Ok(held) => return Ok(held?),
            Err(_) => ensure!(Instant::now() < deadline, "no adapter writes a checkpoint"),
        }
    }
}

fn writer_of(adapters: &Adapters, held: &Held) -> Arc<Machine> {
    let named = |machine: &&Arc<Machine>| machine.name == held.adapter;
    adapters
        .machines
        .iter()
        .rfind(named)
        .expect("adapters run on machines")
        .clone()
}

/// Writes until the journal is trimmed up to the tail that it has now. Then waits until the nodes
/// have deleted the files of replaced checkpoints.
pub(super) async fn write_until_trimmed(
    adapters: &Adapters,
    writer: &mut Client,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + TRIM_TIMEOUT;
    let tail = timeout(RECOVERY, adapters.journal.check_tail())
        .await??
        .tail;
    while start_of(adapters) < tail {
        ensure!(
            Instant::now() < deadline,
            "the journal is not trimmed up to {tail}"
        );
        write(writer).await;
        sleep(WRITE_EVERY).await;
    }
    eventually(
        "the nodes have deleted the files of old checkpoints",
        || !has_leftover_files(&adapters.world),
    )
    .await
}

/// Where the adapters' journal begins.
fn start_of(adapters: &Adapters) -> Position {
    let group = |groups: Arc<RaftGroups>| groups.get(adapters.journal.id().0).ok();
    let groups = adapters
        .world
        .nodes
        .iter()
        .filter_map(|node| group(node.server()?.groups()?));
    Position(
        groups
            .map(|group| group.progress().start)
            .max()
            .unwrap_or(0),
    )
}

/// The id of the checkpoint that is being written, according to the node with the most up-to-date
/// catalogue.
fn unfinished(adapters: &Adapters) -> Option<u64> {
    let nodes = adapters
        .world
        .nodes
        .iter()
        .filter_map(|node| node.server()?.groups());
    nodes
        .max_by_key(|groups| groups.system().progress().applied)?
        .with_catalogue(|catalogue| {
            let mut checkpoints = catalogue.checkpoints(adapters.journal.id().0);
            checkpoints
                .find(|(_, checkpoint)| checkpoint.registered.is_none())
                .map(|(id, _)| id)
        })
}

/// Whether any node still has files of a journal that the node's catalogue does not list.
fn has_leftover_files(world: &World) -> bool {
    world.nodes.iter().any(|node| {
        let Some(groups) = node.server().and_then(|server| server.groups()) else {
            return false;
        };
        let known: BTreeSet<u64> =
            groups.with_catalogue(|catalogue| catalogue.journals.keys().copied().collect());
        let directories = node.disk().files(Path::new(node::GROUPS_DIR));
        let ids = directories
            .iter()
            .filter_map(|path| path.file_name()?.to_str()?.parse::<u64>().ok());
        ids.into_iter().any(|id| id > 0 && !known.contains(&id))
    })
}

/// Starts another adapter.
async fn start(adapters: &mut Adapters, name: &str) -> anyhow::Result<Arc<Machine>> {
    let new = adapters.add(name);
    new.set_enabled(true);
    let endpoint = adapters.endpoint(&new);
    adapters.endpoints.push(endpoint);
    adapters.all_answer().await?;
    Ok(new)
}

/// Starts an adapter without a store, and waits until all adapters answer.
async fn cold_start(adapters: &mut Adapters) -> anyhow::Result<()> {
    start(adapters, "new").await.map(drop)
}

/// The state that can be restored from one node alone: its newest checkpoint, plus the entries
/// after that checkpoint.
async fn restored(journal: &RetiredJournal) -> anyhow::Result<MvccState> {
    let start = journal.description().start;
    let checkpoints = journal.description().checkpoints.iter();
    let (id, registered) = checkpoints
        .filter_map(|it| Some((it.id, it.registered?)))
        .max_by_key(|(_, registered)| registered.position)
        .with_context(|| format!("its journal begins at {start}, and it has no checkpoint"))?;
    ensure!(
        registered.position >= start,
        "its journal begins at {start}, after its checkpoint"
    );
    let pieces = journal.read_checkpoint(id);
    let mut decoder = CheckpointDecoder::new()?;
    let mut restore = StateRestorer::new();
    let mut rows = Vec::new();
    for (_, piece) in entries(&*pieces, Position(1), registered.end).await? {
        decoder.piece(&piece, &mut |item| {
            match item {
                CheckpointItem::Record(key, record) => restore
                    .record(key, record)
                    .expect("checkpoints hold known records"),
                CheckpointItem::Row(row) => {
                    restore.row(&row).expect("checkpoints hold rows in order");
                    rows.push(row);
                }
            }
            Ok::<_, UnreadableCheckpoint>(())
        })?;
    }
    let mut reference = Reference::beginning_with(restore.finish()?, rows);
    let next = registered.position.next();
    for (position, payload) in entries(journal, next, journal.committed()).await? {
        if let Ok(body) = command::decode(payload) {
            reference.take(position, &body)?;
        }
    }
    Ok(reference.state)
}

/// The entries that a node has in `[from, to)`.
async fn entries(
    journal: &dyn ReadJournal,
    from: Position,
    to: Position,
) -> anyhow::Result<Vec<(Position, Bytes)>> {
    let mut runs = journal.tail(from).await?;
    let mut at = from;
    let mut found = Vec::new();
    while at < to {
        let run = runs.next().await.context("the log ends too early")??;
        at = run.to;
        let entries = run.entries.into_iter().filter(|it| it.position < to);
        found.extend(entries.map(|it| (it.position, it.payload)));
    }
    Ok(found)
}
