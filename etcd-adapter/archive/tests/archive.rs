//! Tests archives of an in-memory journal. The tests set the journal's clock, and an adapter writes real checkpoints.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use etcd_adapter::adapter::Adapter;
use etcd_adapter::auth::Credentials;
use etcd_adapter::config::Config;
use etcd_archive::as_of::AsOf;
use etcd_archive::copy::{Copier, Open};
use etcd_archive::journal::ArchivedJournal;
use etcd_archive::metrics::Metrics;
use etcd_archive::moment::{Moment, end_in_archive, end_in_journal};
use etcd_archive::restore::{env, ephemeral, restore, verify};
use etcd_archive::store::{Archive, Contents, Timeline};
use futures::FutureExt;
use journal_client::{ContentHash, Journal, MemoryJournal, Registered};
use proto::Position;
use proto::etcd::{PutRequest, RangeRequest};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum entry size of the test journals. A request must fit into an entry, but an adapter's default request
/// limit is larger than this size. So the tests lower that limit with the flag `REQUEST_BYTES_MAX`.
const ENTRY_BYTES_MAX: usize = 1 << 20;
const REQUEST_BYTES_MAX: &str = "--max-request-bytes=500000";

/// A temporary directory in memory. The tests keep archives there, because the archiver syncs each file that it writes.
/// On a slow disk the archiver would fall behind, and entries would be trimmed from the journal before it has copied
/// them.
fn memory_dir() -> TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap()
}

/// A cluster of one adapter.
struct World {
    journal: MemoryJournal,
    /// The journal's clock, in milliseconds since 1970.
    clock: Arc<AtomicU64>,
    adapter: Adapter,
    /// The metrics that all archivers share.
    metrics: Arc<Metrics>,
    _dir: TempDir,
}

impl World {
    async fn begin() -> World {
        let journal = MemoryJournal::with_entry_bytes_max("archived", ENTRY_BYTES_MAX);
        let clock = Arc::new(AtomicU64::new(1_000_000));
        let now = clock.clone();
        journal.set_clock(move || now.load(Ordering::Relaxed));
        let dir = tempfile::tempdir().unwrap();
        let flags = ["--checkpoint-tail-bytes=20000", "--listen-client-urls=http://127.0.0.1:0", REQUEST_BYTES_MAX];
        let flags =
            ["etcd-adapter", "--ephemeral", "--advertise-client-urls=http://127.0.0.1:1"].into_iter().chain(flags);
        let config = Config::load(flags, BTreeMap::new()).unwrap();
        let config = Config { checkpoint_every: Duration::from_millis(50), ..config };
        let adapter = Adapter::start_in(config, env(dir.path()), Some(Arc::new(journal.clone())), None).await.unwrap();
        World { journal, clock, adapter, metrics: Arc::default(), _dir: dir }
    }

    /// Advances the journal's clock by a millisecond and puts a key. Returns the new time and the revision.
    async fn put(&self, value: usize) -> (u64, i64) {
        let now = self.clock.fetch_add(1, Ordering::Relaxed) + 1;
        put(&self.adapter, value).await;
        (now, self.adapter.shared.replica.view.revision())
    }

    /// Starts an archiver, which copies the journal's entries and every checkpoint until the returned task is aborted.
    fn archive(&self, archive: &Archive) -> JoinHandle<()> {
        self.archive_with(archive, Duration::from_millis(1), None)
    }

    /// Like `archive`, but with the given checkpoint interval and retention time.
    fn archive_with(&self, archive: &Archive, checkpoint_every: Duration, keep: Option<Duration>) -> JoinHandle<()> {
        let journal = self.journal.clone();
        let open: Open = Arc::new(move || {
            let journal: Arc<dyn Journal> = Arc::new(journal.clone());
            async { Ok(journal) }.boxed()
        });
        let (every, metrics) = (Duration::from_millis(20), self.metrics.clone());
        let copier = Copier { open, archive: archive.clone(), every, checkpoint_every, keep, metrics };
        tokio::spawn(async move { copier.run(std::future::pending()).await.unwrap() })
    }

    async fn timeline(&self) -> Timeline {
        Timeline::of(&self.journal.describe().await.unwrap())
    }
}

async fn put(adapter: &Adapter, value: usize) {
    let value = format!("{value} {}", "x".repeat(400)).into_bytes().into();
    let request = PutRequest { key: b"k"[..].into(), value, ..PutRequest::default() };
    adapter.shared.put(&Credentials::default(), request).await.unwrap();
}

/// Reads back the number that the last `put` stored.
async fn get(adapter: &Adapter) -> usize {
    let request = RangeRequest { key: b"k"[..].into(), ..RangeRequest::default() };
    let made = adapter.shared.range(&Credentials::default(), request).await.unwrap();
    let value = String::from_utf8(made.message.kvs[0].value.to_vec()).unwrap();
    value.split(' ').next().unwrap().parse().unwrap()
}

/// Waits until the archive's contents satisfy `has`.
async fn until(archive: &Archive, timeline: Timeline, has: impl Fn(&Contents) -> bool) -> Contents {
    let waiting = async {
        loop {
            match archive.contents(timeline).await {
                Ok(contents) if has(&contents) => return contents,
                _ => sleep(Duration::from_millis(50)).await,
            }
        }
    };
    timeout(TIMEOUT, waiting).await.expect("the archive gets the expected contents")
}

/// The revision that the cluster had at a moment, according to a restore.
async fn restored(archive: &Archive, timeline: Timeline, time_ms: u64) -> anyhow::Result<i64> {
    let end = end_in_archive(archive, &archive.contents(timeline).await?, Moment::Time(time_ms)).await?;
    let (journal, history) = ArchivedJournal::open(archive, timeline, end.until).await?;
    let work = tempfile::tempdir()?;
    Ok(restore(Arc::new(journal), &history, work.path()).await?.state().revision())
}

/// Writes and archives entries, then restores moments before, between and after the archived checkpoints. Finally, runs
/// the archiver with a short retention period, and checks that moments within that period can still be restored, but
/// older ones cannot.
async fn any_moment_is_restored(archive: &Archive) {
    let world = World::begin().await;
    let copying = world.archive(archive);
    let (timeline, mut puts) = (world.timeline().await, Vec::new());
    until(archive, timeline, |contents| contents.end().is_some()).await;
    for value in 0..300 {
        puts.push(world.put(value).await);
    }
    until(archive, timeline, |contents| !contents.checkpoints.is_empty()).await;
    // The adapter writes the next checkpoint only when the new entries together are larger than the last checkpoint.
    // That checkpoint may hold all 300 puts, so write more than 300 new ones.
    for value in 300..1000 {
        puts.push(world.put(value).await);
    }
    let tail = world.journal.check_tail().await.unwrap().tail;
    let contents = until(archive, timeline, |it| it.checkpoints.len() > 1 && it.end() >= Some(tail)).await;
    copying.abort();
    for (time_ms, revision) in [puts[3], puts[299], puts[600], puts[999]] {
        assert_eq!(restored(archive, timeline, time_ms).await.unwrap(), revision, "at {time_ms}");
    }
    let work = tempfile::tempdir().unwrap();
    let (base, end) = verify(archive, timeline, work.path()).await.unwrap();
    assert!(contents.checkpoints.iter().any(|it| it.position > base && it.position < end), "a checkpoint is compared");

    const KEPT: usize = 100;
    let copying = world.archive_with(archive, Duration::from_millis(1), Some(Duration::from_millis(KEPT as u64)));
    let deleted = async {
        while !archive.contents(timeline).await.is_ok_and(|contents| contents.parts[0].from > Position(1)) {
            for value in 0..100 {
                puts.push(world.put(value).await);
            }
        }
    };
    timeout(TIMEOUT, deleted).await.expect("old moments are deleted");
    let tail = world.journal.check_tail().await.unwrap().tail;
    until(archive, timeline, |contents| contents.end() >= Some(tail)).await;
    copying.abort();
    let (time_ms, revision) = puts[puts.len() - 1 - KEPT];
    assert_eq!(restored(archive, timeline, time_ms).await.unwrap(), revision, "the oldest moment that is kept");
    assert!(
        restored(archive, timeline, puts[3].0).await.is_err(),
        "a moment outside the retention period was restored"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn any_moment_is_restored_from_a_directory() {
    let dir = memory_dir();
    any_moment_is_restored(&Archive::open(dir.path().to_str().unwrap()).unwrap()).await;
}

/// An S3 server with a bucket.
struct S3 {
    process: Child,
    port: u16,
    _dir: TempDir,
}

impl S3 {
    async fn start(program: &str) -> S3 {
        let dir = tempfile::tempdir().unwrap();
        let identities = dir.path().join("identities.json");
        let identity = r#"{"identities":[{"name":"t","credentials":[{"accessKey":"tests","secretKey":"secret"}],
            "actions":["Admin","Read","Write","List"]}]}"#;
        std::fs::write(&identities, identity).unwrap();
        let free: Vec<TcpListener> = (0..8).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
        let ports: Vec<u16> = free.iter().map(|listener| listener.local_addr().unwrap().port()).collect();
        drop(free);
        let names = ["master", "volume", "filer", "s3"]
            .iter()
            .flat_map(|part| [format!("{part}.port"), format!("{part}.port.grpc")]);
        let process = Command::new(program)
            .args(["-logtostderr=true", "server", "-ip=127.0.0.1", "-filer", "-s3", "-master.volumeSizeLimitMB=64"])
            .args([format!("-dir={}", dir.path().display()), format!("-s3.config={}", identities.display())])
            .args(names.zip(&ports).map(|(name, port)| format!("-{name}={port}")))
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let (filer, port) = (ports[4], ports[6]);
        let made = async {
            while !make_directory(filer, "/buckets/backup/") {
                sleep(Duration::from_millis(200)).await;
            }
        };
        timeout(TIMEOUT, made).await.expect("the server starts");
        S3 { process, port, _dir: dir }
    }

    fn archive(&self) -> Archive {
        let variables = [
            ("AWS_ACCESS_KEY_ID", "tests".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "secret".to_owned()),
            ("AWS_REGION", "us-east-1".to_owned()),
            ("AWS_ALLOW_HTTP", "true".to_owned()),
            ("AWS_ENDPOINT", format!("http://127.0.0.1:{}", self.port)),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value));
        Archive::open_with("s3://backup/clusters/one", variables).unwrap()
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

/// Creates a directory through the HTTP API of the SeaweedFS filer. Returns whether that succeeded.
fn make_directory(port: u16, path: &str) -> bool {
    let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)) else { return false };
    let request = format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    let mut answer = String::new();
    let done = stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut answer));
    done.is_ok() && answer.starts_with("HTTP/1.1 201")
}

#[tokio::test(flavor = "multi_thread")]
async fn any_moment_is_restored_from_an_s3_server() {
    let found = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../.ci/conda"))
        .arg("weed")
        .stderr(Stdio::inherit())
        .output();
    let program = String::from_utf8(found.unwrap().stdout).unwrap();
    if program.trim().is_empty() {
        println!("skipped: there is no SeaweedFS");
        if let Some(list) = std::env::var_os("SKIPPED_LIST") {
            let mut list = std::fs::OpenOptions::new().append(true).open(list).unwrap();
            writeln!(list, "the archive on an S3 server: there is no SeaweedFS").unwrap();
        }
        return;
    }
    let server = S3::start(program.trim()).await;
    any_moment_is_restored(&server.archive()).await;
}

/// The journal is trimmed while the archiver is down, so the archive gets a gap: entries that were never copied.
/// Restoring a moment after the gap needs a newer checkpoint, so the archiver must copy one at once. The test restarts
/// the archiver with a checkpoint interval of a year, so that the gap is the only possible reason for that copy.
#[tokio::test(flavor = "multi_thread")]
async fn a_gap_after_a_trim_is_counted_and_ended_by_the_next_checkpoint() {
    let (dir, world) = (memory_dir(), World::begin().await);
    let archive = Archive::open(dir.path().to_str().unwrap()).unwrap();
    let (copying, timeline) = (world.archive(&archive), world.timeline().await);
    for value in 0..300 {
        world.put(value).await;
    }
    until(&archive, timeline, |contents| !contents.checkpoints.is_empty()).await;
    copying.abort();
    let trimmed = async {
        loop {
            // Read the archive's end again in each round, because a write that the aborted archiver had begun may still
            // complete.
            let archived = archive.contents(timeline).await.unwrap().end().unwrap();
            if world.journal.check_tail().await.unwrap().start > archived {
                return archived;
            }
            for value in 0..100 {
                world.put(value).await;
            }
        }
    };
    let archived = timeout(TIMEOUT, trimmed).await.expect("the journal is trimmed up to its checkpoints");

    let copying = world.archive_with(&archive, Duration::from_secs(365 * 24 * 3600), None);
    let contents = until(&archive, timeline, |contents| contents.stretches().len() == 2).await;
    copying.abort();
    assert_eq!(world.metrics.gaps.load(Ordering::Relaxed), 1);
    let work = tempfile::tempdir().unwrap();
    let (base, end) = verify(&archive, timeline, work.path()).await.unwrap();
    assert!(base > archived && end >= contents.end().unwrap(), "replayed from {base} to {end}");
    assert!(ArchivedJournal::open(&archive, timeline, archived.next()).await.is_err(), "a moment in the gap");
}

fn files(dir: &Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Flips a bit in each data file (part) of the archive below `directory`, which is `entries` or `checkpoints`.
fn damage(archive: &Path, directory: &str) {
    let is_part = |path: &Path| !path.ends_with("registered") && path.iter().any(|name| name == directory);
    for part in files(archive).into_iter().filter(|path| is_part(path)) {
        // Skip a file that has vanished. It was the temporary file of a write that completed after the listing.
        let Ok(mut bytes) = std::fs::read(&part) else { continue };
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(&part, bytes).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_in_an_archive_is_reported_and_never_restored() {
    let (dir, world) = (memory_dir(), World::begin().await);
    let archive = Archive::open(dir.path().to_str().unwrap()).unwrap();
    let (copying, timeline) = (world.archive(&archive), world.timeline().await);
    until(&archive, timeline, |contents| contents.end().is_some()).await;
    let mut last = (0, 0);
    for value in 0..100 {
        last = world.put(value).await;
    }
    let tail = world.journal.check_tail().await.unwrap().tail;
    until(&archive, timeline, |contents| !contents.checkpoints.is_empty() && contents.end() >= Some(tail)).await;
    copying.abort();
    damage(dir.path(), "checkpoints");
    assert_eq!(restored(&archive, timeline, last.0).await.unwrap(), last.1, "the entries alone are enough");

    damage(dir.path(), "entries");
    let work = tempfile::tempdir().unwrap();
    let verified =
        timeout(TIMEOUT, verify(&archive, timeline, work.path())).await.expect("the verification ends at the damage");
    assert!(verified.is_err(), "a damaged entry was applied");
}

/// The test changes the content hash that the archive records for a checkpoint. All objects stay readable, so a trial
/// restore can notice the change only by comparing hashes.
#[tokio::test(flavor = "multi_thread")]
async fn a_trial_restore_fails_if_a_content_hash_differs() {
    let (dir, world) = (memory_dir(), World::begin().await);
    let archive = Archive::open(dir.path().to_str().unwrap()).unwrap();
    // The archiver measures its checkpoint interval on the journal's clock, which stands still after the last put. With
    // an interval above zero, the newest checkpoint might never become due for copying.
    let (copying, timeline) = (world.archive_with(&archive, Duration::ZERO, None), world.timeline().await);
    until(&archive, timeline, |contents| contents.end().is_some()).await;
    for value in 0..100 {
        world.put(value).await;
    }
    until(&archive, timeline, |contents| !contents.checkpoints.is_empty()).await;
    // Stop the adapter, so that it writes no further checkpoint. The test changes the hash of the newest checkpoint,
    // which must stay the newest: a trial restore replays from the second-newest checkpoint, and compares hashes only
    // at the newest.
    world.adapter.shutdown().await;
    let checkpoints = world.journal.describe().await.unwrap().checkpoints;
    let newest = checkpoints.iter().rev().find_map(|it| it.registered).unwrap();
    let has_newest = |contents: &Contents| contents.checkpoints.iter().any(|it| it.position == newest.position);
    until(&archive, timeline, |contents| has_newest(contents) && contents.end() > Some(newest.position)).await;
    copying.abort();
    verify(&archive, timeline, memory_dir().path()).await.unwrap();

    archive.register(timeline, Registered { hash: ContentHash(newest.hash.0 ^ 1), ..newest }).await.unwrap();
    let error = verify(&archive, timeline, memory_dir().path()).await.unwrap_err().to_string();
    assert!(
        error.starts_with("the replayed state differs") && error.ends_with(&format!(" {}", newest.position)),
        "{error}"
    );
}

/// An earlier moment can also be served without an archive, directly from the running journal, if that journal still
/// holds the history up to that moment.
#[tokio::test(flavor = "multi_thread")]
async fn an_earlier_moment_is_served_without_a_change_to_the_cluster() {
    let (world, mut puts) = (World::begin().await, Vec::new());
    for value in 0..30 {
        puts.push(world.put(value).await);
    }
    let position = end_in_journal(&world.journal, Moment::Time(puts[9].0)).await.unwrap().until;
    let past = AsOf::new(Arc::new(world.journal.clone()), position).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1"];
    let config = ephemeral(flags.into_iter().chain([REQUEST_BYTES_MAX]).map(String::from)).unwrap();
    let then = Adapter::start_in(config, env(dir.path()), Some(Arc::new(past)), None).await.unwrap();
    assert_eq!((get(&then).await, get(&world.adapter).await), (9, 29));
    put(&then, 1000).await;
    world.put(30).await;
    assert_eq!((get(&then).await, get(&world.adapter).await), (1000, 30));
    assert!(position < world.journal.check_tail().await.unwrap().tail && position > Position(1));
}
