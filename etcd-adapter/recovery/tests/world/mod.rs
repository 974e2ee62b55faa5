//! What the tests of archives share: an adapter on a journal whose clock they set.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use etcd_recovery::archive::copy::{ArchiveCopier, JournalOpener, JournalToArchive};
use etcd_recovery::archive::journal::ArchivedJournal;
use etcd_recovery::archive::moment::{Moment, end_in_archive};
use etcd_recovery::archive::store::{Archive, Timeline, TimelineContents};
use etcd_recovery::metrics::ArchiverMetrics;
use etcd_recovery::rehearsal::verify;
use etcd_recovery::restore::{env, restore};
use etcd_server::adapter::Adapter;
use etcd_server::auth::Credentials;
use etcd_server::config::Config;
use futures::FutureExt;
use journal_client::{MemoryJournal, ReadJournal};
use local_cluster::{PATIENCE, eventually};
use proto::Position;
use proto::etcd::{PutRequest, RangeRequest};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The maximum entry size of the test journals. A request must fit into an entry, but an adapter's
/// default request limit is larger than this size. So the tests lower that limit with the flag
/// `REQUEST_BYTES_MAX`.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;
pub const REQUEST_BYTES_MAX: &str = "--max-request-bytes=500000";

/// A temporary directory in memory. The tests keep archives there, because the archiver syncs each
/// file that it writes. On a slow disk the archiver would fall behind, and entries would be trimmed
/// from the journal before it has copied them.
pub fn memory_dir() -> TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap()
}

/// A cluster of one adapter.
pub struct World {
    pub journal: MemoryJournal,
    /// The journal's clock, in milliseconds since 1970.
    pub clock: Arc<AtomicU64>,
    pub adapter: Adapter,
    /// The metrics that all archivers share.
    pub metrics: Arc<ArchiverMetrics>,
    pub _dir: TempDir,
}

impl World {
    pub async fn begin() -> World {
        let journal = MemoryJournal::with_entry_bytes_max("archived", ENTRY_BYTES_MAX);
        let clock = Arc::new(AtomicU64::new(1_000_000));
        let now = clock.clone();
        journal.set_clock(move || now.load(Ordering::Relaxed));
        let dir = tempfile::tempdir().unwrap();
        let flags = [
            "--checkpoint-tail-bytes=20000",
            "--listen-client-urls=http://127.0.0.1:0",
            REQUEST_BYTES_MAX,
        ];
        // The election timeout raises the request timeout to 45 s, so that a slow machine fails no
        // put.
        let first = [
            "etcd-adapter",
            "--ephemeral",
            "--advertise-client-urls=http://127.0.0.1:1",
        ];
        let flags = first
            .into_iter()
            .chain(["--election-timeout=20000"])
            .chain(flags);
        let config = Config::load(flags, BTreeMap::new()).unwrap();
        let config = Config {
            checkpoint_every: Duration::from_millis(50),
            ..config
        };
        let adapter = Adapter::start_in(
            config,
            env(dir.path()),
            Some(Arc::new(journal.clone())),
            None,
        )
        .await
        .unwrap();
        World {
            journal,
            clock,
            adapter,
            metrics: Arc::default(),
            _dir: dir,
        }
    }

    /// Advances the journal's clock by a millisecond and puts a key. Returns the new time and the
    /// revision.
    pub async fn put(&self, value: usize) -> (u64, i64) {
        let now = self.clock.fetch_add(1, Ordering::Relaxed) + 1;
        put(&self.adapter, value).await;
        (now, self.adapter.shared.replica.view.revision())
    }

    /// Puts these values while an archiver runs, and returns the results of [`World::put`]. Waits
    /// for the archiver more often than a checkpoint is due, so that no entry is trimmed before it
    /// is archived.
    pub async fn put_without_gap(
        &self,
        archive: &Archive,
        values: Range<usize>,
    ) -> Vec<(u64, i64)> {
        let timeline = self.timeline().await;
        let mut puts = Vec::new();
        for value in values {
            if puts.len().is_multiple_of(25) {
                let tail = self.journal.check_tail().await.unwrap().tail;
                until(archive, timeline, |contents| contents.end() >= Some(tail)).await;
            }
            puts.push(self.put(value).await);
        }
        puts
    }

    /// Starts an archiver, which copies the journal's entries and every checkpoint until the
    /// returned task is aborted.
    pub fn archive(&self, archive: &Archive) -> JoinHandle<()> {
        self.archive_with(archive, Duration::from_millis(1), None)
    }

    /// Like `archive`, but with the given checkpoint interval and retention time.
    pub fn archive_with(
        &self,
        archive: &Archive,
        checkpoint_every: Duration,
        keep: Option<Duration>,
    ) -> JoinHandle<()> {
        let journal = self.journal.clone();
        let open: JournalOpener = Arc::new(move |_| JournalToArchive::of(journal.clone()).boxed());
        let name = "archived".parse().unwrap();
        let every = Duration::from_millis(20);
        let metrics = self.metrics.clone();
        let copier = ArchiveCopier {
            open,
            name,
            archive: archive.clone(),
            every,
            checkpoint_every,
            check_every: Duration::from_millis(400),
            keep,
            metrics,
        };
        tokio::spawn(async move { copier.run(std::future::pending()).await.unwrap() })
    }

    pub async fn timeline(&self) -> Timeline {
        Timeline::of(&self.journal.describe().await.unwrap())
    }
}

pub async fn put(adapter: &Adapter, value: usize) {
    let value = format!("{value} {}", "x".repeat(400)).into_bytes().into();
    let request = PutRequest {
        key: b"k"[..].into(),
        value,
        ..PutRequest::default()
    };
    adapter
        .shared
        .put(&Credentials::default(), request)
        .await
        .unwrap();
}

/// Reads back the number that the last `put` stored.
pub async fn get(adapter: &Adapter) -> usize {
    let request = RangeRequest {
        key: b"k"[..].into(),
        ..RangeRequest::default()
    };
    let made = adapter
        .shared
        .range(&Credentials::default(), request)
        .await
        .unwrap();
    let value = String::from_utf8(made.message.kvs[0].value.to_vec()).unwrap();
    value.split(' ').next().unwrap().parse().unwrap()
}

/// Waits until the archive's contents satisfy `has`.
pub async fn until(
    archive: &Archive,
    timeline: Timeline,
    has: impl Fn(&TimelineContents) -> bool,
) -> TimelineContents {
    let found = async || archive.contents(timeline).await.ok().filter(&has);
    eventually("the archive has the expected contents", found)
        .await
        .unwrap()
}

/// The revision that the cluster had at a moment, according to a restore.
pub async fn restored(archive: &Archive, timeline: Timeline, time_ms: u64) -> anyhow::Result<i64> {
    let end = end_in_archive(
        archive,
        &archive.contents(timeline).await?,
        Moment::Time(time_ms),
    )
    .await?;
    let (journal, history) = ArchivedJournal::open(archive, timeline, end.until).await?;
    let work = tempfile::tempdir()?;
    Ok(restore(Arc::new(journal), &history, &env(work.path()))
        .await?
        .state()
        .revision())
}

/// Writes and archives entries, then restores moments before, between and after the archived
/// checkpoints. Finally, runs the archiver with a short retention period, and checks that moments
/// within that period can still be restored, but older ones cannot.
pub async fn any_moment_is_restored(archive: &Archive) {
    let world = World::begin().await;
    let copying = world.archive(archive);
    let timeline = world.timeline().await;
    let mut puts = world.put_without_gap(archive, 0..300).await;
    until(archive, timeline, |contents| {
        !contents.checkpoints.is_empty()
    })
    .await;
    // The adapter writes the next checkpoint only when the new entries are twice as large as the
    // last checkpoint. That checkpoint may hold all 300 puts, so write more than 600 new ones.
    puts.extend(world.put_without_gap(archive, 300..1000).await);
    let tail = world.journal.check_tail().await.unwrap().tail;
    let has_their_entries = |it: &TimelineContents| {
        it.checkpoints
            .iter()
            .all(|one| Some(one.position) < it.end())
    };
    until(archive, timeline, |it| {
        it.checkpoints.len() > 1 && it.end() >= Some(tail) && has_their_entries(it)
    })
    .await;
    copying.abort();
    for (time_ms, revision) in [puts[3], puts[299], puts[600], puts[999]] {
        assert_eq!(
            restored(archive, timeline, time_ms).await.unwrap(),
            revision,
            "at {time_ms}"
        );
    }
    let work = tempfile::tempdir().unwrap();
    let (base, end) = verify(archive, timeline, &env(work.path())).await.unwrap();
    // Read them only now, because a copy that the aborted archiver had begun may still have
    // completed.
    let contents = archive.contents(timeline).await.unwrap();
    assert!(
        contents
            .checkpoints
            .iter()
            .any(|it| it.position > base && it.position < end),
        "a checkpoint is compared"
    );

    const KEPT: usize = 100;
    let copying = world.archive_with(
        archive,
        Duration::from_millis(1),
        Some(Duration::from_millis(KEPT as u64)),
    );
    let deleted = async {
        while !archive
            .contents(timeline)
            .await
            .is_ok_and(|contents| contents.parts[0].from > Position(1))
        {
            puts.extend(world.put_without_gap(archive, 0..100).await);
        }
    };
    timeout(PATIENCE, deleted)
        .await
        .expect("old moments are deleted");
    let tail = world.journal.check_tail().await.unwrap().tail;
    until(archive, timeline, |contents| contents.end() >= Some(tail)).await;
    copying.abort();
    let (time_ms, revision) = puts[puts.len() - 1 - KEPT];
    assert_eq!(
        restored(archive, timeline, time_ms).await.unwrap(),
        revision,
        "the oldest moment that is kept"
    );
    assert!(
        restored(archive, timeline, puts[3].0).await.is_err(),
        "a moment outside the retention period was restored"
    );
}
