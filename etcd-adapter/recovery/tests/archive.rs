//! Tests archives of an in-memory journal. The tests set the journal's clock, and an adapter writes
//! real checkpoints.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]
#![warn(clippy::disallowed_methods)]

mod world;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etcd_recovery::archive::as_of::JournalAsOf;
use etcd_recovery::archive::journal::ArchivedJournal;
use etcd_recovery::archive::moment::{Moment, end_in_journal};
use etcd_recovery::archive::store::{Archive, TimelineContents};
use etcd_recovery::rehearsal::{self, verify};
use etcd_recovery::restore::env;
use etcd_server::adapter::Adapter;
use etcd_server::config::Config;
use etcd_state::command::{EntryBody, decode, encode};
use futures::StreamExt;
use journal_client::{CheckpointContentHash, Entry, Journal, ReadJournal, RegisteredCheckpoint};
use local_cluster::PATIENCE;
use proto::Position;
use tokio::time::timeout;
use world::{
    REQUEST_BYTES_MAX, World, any_moment_is_restored, get, memory_dir, put, restored, until,
};

#[tokio::test(flavor = "multi_thread")]
async fn any_moment_is_restored_from_a_directory() {
    let dir = memory_dir();
    any_moment_is_restored(&Archive::open(dir.path().to_str().unwrap()).unwrap()).await;
}

/// The journal is trimmed while the archiver is down, so the archive gets a gap: entries that were
/// never copied. Restoring a moment after the gap needs a newer checkpoint, so the archiver must
/// copy one at once. The test restarts the archiver with a checkpoint interval of a year, so that
/// the gap is the only possible reason for that copy.
#[tokio::test(flavor = "multi_thread")]
async fn a_gap_after_a_trim_is_counted_and_ended_by_the_next_checkpoint() {
    let dir = memory_dir();
    let world = World::begin().await;
    let archive = Archive::open(dir.path().to_str().unwrap()).unwrap();
    let copying = world.archive(&archive);
    let timeline = world.timeline().await;
    world.put_without_gap(&archive, 0..300).await;
    until(&archive, timeline, |contents| {
        !contents.checkpoints.is_empty()
    })
    .await;
    copying.abort();
    let trimmed = async {
        loop {
            // Read the archive's end again in each round, because a write that the aborted archiver
            // had begun may still complete.
            let archived = archive.contents(timeline).await.unwrap().end().unwrap();
            if world.journal.check_tail().await.unwrap().start > archived {
                return archived;
            }
            for value in 0..100 {
                world.put(value).await;
            }
        }
    };
    let archived = timeout(PATIENCE, trimmed)
        .await
        .expect("the journal is trimmed up to its checkpoints");

    let copying = world.archive_with(&archive, Duration::from_secs(365 * 24 * 3600), None);
    let contents = until(&archive, timeline, |contents| {
        contents.stretches().len() >= 2
    })
    .await;
    copying.abort();
    // A checkpoint that was still being written may have caused a second trim.
    assert_ne!(world.metrics.gaps.load(Ordering::Relaxed), 0);
    let work = tempfile::tempdir().unwrap();
    let (base, end) = verify(&archive, timeline, &env(work.path())).await.unwrap();
    assert!(
        base > archived && end >= contents.end().unwrap(),
        "replayed from {base} to {end}"
    );
    assert!(
        ArchivedJournal::open(&archive, timeline, archived.next())
            .await
            .is_err(),
        "a moment in the gap"
    );
}

fn files(dir: &Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    entries
        .flat_map(|path| {
            if path.is_dir() {
                files(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

/// Flips a bit in each data file (part) of the archive below `directory`, which is `entries` or
/// `checkpoints`.
fn damage(archive: &Path, directory: &str) {
    let is_part =
        |path: &Path| !path.ends_with("registered") && path.iter().any(|name| name == directory);
    for part in files(archive).into_iter().filter(|path| is_part(path)) {
        // Skip a file that has vanished. It was the temporary file of a write that completed after
        // the listing.
        let Ok(mut bytes) = std::fs::read(&part) else {
            continue;
        };
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(&part, bytes).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_in_an_archive_is_reported_and_never_restored() {
    let dir = memory_dir();
    let world = World::begin().await;
    let archive = Archive::open(dir.path().to_str().unwrap()).unwrap();
    let copying = world.archive(&archive);
    let timeline = world.timeline().await;
    until(&archive, timeline, |contents| contents.end().is_some()).await;
    let mut last = (0, 0);
    for value in 0..100 {
        last = world.put(value).await;
    }
    let tail = world.journal.check_tail().await.unwrap().tail;
    until(&archive, timeline, |contents| {
        !contents.checkpoints.is_empty() && contents.end() >= Some(tail)
    })
    .await;
    copying.abort();
    damage(dir.path(), "checkpoints");
    assert_eq!(
        restored(&archive, timeline, last.0).await.unwrap(),
        last.1,
        "the entries alone are enough"
    );

    damage(dir.path(), "entries");
    let work = tempfile::tempdir().unwrap();
    let verified = timeout(PATIENCE, verify(&archive, timeline, &env(work.path())))
        .await
        .expect("the verification ends at the damage");
    assert!(verified.is_err(), "a damaged entry was applied");
}

/// The test changes the content hash that the archive records for a checkpoint. All objects stay
/// readable, so a trial restore can notice the change only by comparing hashes.
#[tokio::test(flavor = "multi_thread")]
async fn a_trial_restore_fails_if_a_content_hash_differs() {
    let dir = memory_dir();
    let world = World::begin().await;
    let archive = Archive::open(dir.path().to_str().unwrap()).unwrap();
    // The archiver measures its checkpoint interval on the journal's clock, which stands still
    // after the last put. With an interval above zero, the newest checkpoint might never become due
    // for copying.
    let copying = world.archive_with(&archive, Duration::ZERO, None);
    let timeline = world.timeline().await;
    until(&archive, timeline, |contents| contents.end().is_some()).await;
    for value in 0..100 {
        world.put(value).await;
    }
    until(&archive, timeline, |contents| {
        !contents.checkpoints.is_empty()
    })
    .await;
    // Stop the adapter, so that it writes no further checkpoint. The test changes the hash of the
    // newest checkpoint, which must stay the newest: a trial restore replays from the second-newest
    // checkpoint, and compares hashes only at the newest.
    world.adapter.shutdown().await;
    let checkpoints = world.journal.describe().await.unwrap().checkpoints;
    let newest = checkpoints
        .iter()
        .rev()
        .find_map(|it| it.registered)
        .unwrap();
    let has_newest = |contents: &TimelineContents| {
        contents
            .checkpoints
            .iter()
            .any(|it| it.position == newest.position)
    };
    until(&archive, timeline, |contents| {
        has_newest(contents) && contents.end() > Some(newest.position)
    })
    .await;
    copying.abort();
    verify(&archive, timeline, &env(memory_dir().path()))
        .await
        .unwrap();

    archive
        .register(
            timeline,
            RegisteredCheckpoint {
                hash: CheckpointContentHash(newest.hash.0 ^ 1),
                ..newest
            },
        )
        .await
        .unwrap();
    let error = verify(&archive, timeline, &env(memory_dir().path()))
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("the replayed state differs")
            && error.ends_with(&format!(" {}", newest.position)),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_journal_is_rehearsed_from_its_older_checkpoint() {
    let world = World::begin().await;
    let trimmed = async {
        while world.journal.check_tail().await.unwrap().start == Position(1) {
            world.put(0).await;
        }
    };
    timeout(PATIENCE, trimmed)
        .await
        .expect("the journal is trimmed up to its checkpoints");
    world.adapter.shutdown().await;
    let checkpoints = world.journal.describe().await.unwrap().checkpoints;
    let bases: Vec<_> = checkpoints
        .iter()
        .filter_map(|it| Some(it.registered?.position))
        .collect();
    let rehearse = async |since: Option<Position>| {
        let journal = Arc::new(world.journal.clone());
        let work = memory_dir();
        rehearsal::of_journal(journal, since.map(Moment::Position), &env(work.path())).await
    };
    assert_eq!(rehearse(None).await.unwrap().from, bases[0].next());
    assert_eq!(
        rehearse(Some(bases[1].next())).await.unwrap().from,
        bases[1].next()
    );
    assert!(
        rehearse(Some(bases[0])).await.is_err(),
        "these entries are trimmed"
    );
}

/// The archive ends with an entry whose producer began at a position at which this history has no
/// `Hello`.
#[tokio::test(flavor = "multi_thread")]
async fn a_trial_restore_fails_at_an_entry_of_another_branch() {
    let world = World::begin().await;
    let archive = Archive::open("memory:///spliced").unwrap();
    world.put(0).await;
    world.adapter.shutdown().await;
    let timeline = archive
        .begin(&world.journal.describe().await.unwrap())
        .await
        .unwrap();
    let run = world
        .journal
        .tail(Position(1))
        .await
        .unwrap()
        .next()
        .await
        .unwrap()
        .unwrap();
    archive
        .write(&archive.entries(timeline), vec![run.clone()])
        .await
        .unwrap();
    verify(&archive, timeline, &env(memory_dir().path()))
        .await
        .unwrap();

    let last = run.entries.last().unwrap();
    let body = EntryBody {
        producer: last.position,
        ..decode(last.payload.clone()).unwrap()
    };
    let position = world
        .journal
        .append(Entry::new(encode(&body)))
        .await
        .unwrap();
    let spliced = world
        .journal
        .tail(run.to)
        .await
        .unwrap()
        .next()
        .await
        .unwrap()
        .unwrap();
    archive
        .write(&archive.entries(timeline), vec![spliced])
        .await
        .unwrap();
    let error = verify(&archive, timeline, &env(memory_dir().path()))
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with(&format!(
            "the entry at {position} belongs to another branch"
        )),
        "{error}"
    );
}

/// An earlier moment can also be served without an archive, directly from the running journal, if
/// that journal still holds the history up to that moment.
#[tokio::test(flavor = "multi_thread")]
async fn an_earlier_moment_is_served_without_a_change_to_the_cluster() {
    let world = World::begin().await;
    let mut puts = Vec::new();
    for value in 0..30 {
        puts.push(world.put(value).await);
    }
    let position = end_in_journal(&world.journal, Moment::Time(puts[9].0))
        .await
        .unwrap()
        .until;
    let past = JournalAsOf::new(Arc::new(world.journal.clone()), position)
        .await
        .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let flags = [
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:1",
    ];
    let config = Config::ephemeral(
        flags
            .into_iter()
            .chain([REQUEST_BYTES_MAX])
            .map(String::from),
    )
    .unwrap();
    let then = Adapter::start_in(config, env(dir.path()), Some(Arc::new(past)), None)
        .await
        .unwrap();
    assert_eq!((get(&then).await, get(&world.adapter).await), (9, 29));
    put(&then, 1000).await;
    world.put(30).await;
    assert_eq!((get(&then).await, get(&world.adapter).await), (1000, 30));
    assert!(position < world.journal.check_tail().await.unwrap().tail && position > Position(1));
}
