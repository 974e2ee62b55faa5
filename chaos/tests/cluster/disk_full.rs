//! Small disks that fill up, and recover when space is freed.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use journal_client::{
    AppendError, CheckpointContentHash, Entry, Journal, ReadJournal, RefusalReason,
    RegisteredCheckpoint, TrimPolicy,
};
use local_cluster::{Deployment, Options, eventually, let_pass};
use proto::Position;
use tokio::time::timeout;

use crate::metrics::metric_value;
use crate::support::{append, skipped};

/// Size of each node's file system.
const DISK: &str = "104m";
/// A segment size and space thresholds that are small enough for a file system of size `DISK`.
const FLAGS: [&str; 2] = ["--segment-size=1MiB", "--space-low=32MiB"];

#[tokio::test]
async fn one_full_disk_does_not_stop_appends() {
    let Some(OnSmallDisks {
        deployment, disks, ..
    }) = &cluster_on_small_disks().await
    else {
        return;
    };
    let cluster = deployment.cluster();
    let journal = cluster.journal("small").await.unwrap();
    let warning = "is on tmpfs: it is memory";
    cluster.node(0).wait_log(warning).await.unwrap();
    let leader = cluster.leader_of(journal.id()).await.unwrap();
    let [full, third] = [0, 1].map(|which| cluster.others(leader).nth(which).unwrap().0);
    disks[full].fill();
    for number in 0..200 {
        append(&journal, &format!("{number}")).await.unwrap();
    }
    eventually("the metrics show the low disk space", async || {
        metric_value(cluster.node(full), "journal_space_level")
            .await
            .is_some_and(|level| level > 0.0)
    })
    .await
    .unwrap();

    assert_eq!(cluster.node(0).log_text().matches(warning).count(), 1);

    // Once another node is down, every commit needs the node whose disk is full. Appends must then
    // be refused instead of hanging, and a trim must still be possible.
    cluster.node(third).kill9();
    eventually("ordinary entries are refused", async || {
        let answer = append(&journal, "too much").await;
        matches!(answer, Err(AppendError::Rejected(why)) if why.reason == RefusalReason::OutOfSpace)
    })
    .await
    .unwrap();
    journal
        .trim(journal.check_tail().await.unwrap().tail)
        .await
        .unwrap();

    // A node that starts without any free space exits. It uses exit code 1, which tells the service
    // manager to restart it.
    disks[third].fill_completely();
    cluster.node(third).start().unwrap();
    let end = cluster.node(third).wait_end().await;
    assert_eq!(end.and_then(|end| end.code()), Some(1), "{end:?}");
    disks.iter().for_each(SmallDisk::empty);
    cluster.node(third).start().unwrap();
    cluster.wait_ready().await.unwrap();
}

#[tokio::test]
async fn a_full_leader_steps_down_and_a_full_majority_recovers() {
    let Some(OnSmallDisks {
        deployment, disks, ..
    }) = &cluster_on_small_disks().await
    else {
        return;
    };
    let cluster = deployment.cluster();
    let journal = cluster.journal("small").await.unwrap();
    let first = append(&journal, "before").await.unwrap();

    let leader = cluster.leader_of(journal.id()).await.unwrap();
    disks[leader].fill();
    eventually("another node leads", async || {
        cluster.leader_of(journal.id()).await.unwrap() != leader
    })
    .await
    .unwrap();
    append(&journal, "at the new leader").await.unwrap();

    disks.iter().for_each(SmallDisk::fill);
    eventually("appends are refused with a definite answer", async || {
        // The leader may accept an entry before it learns that the disks are full. That entry, and
        // all later entries of the same stream, get no outcome until there is space. So each
        // attempt uses a new client, which opens a new stream.
        let short_timeout = journal_client::ClientSettings {
            leader_timeout: Duration::from_secs(1),
            ..Default::default()
        };
        let journal = cluster
            .client_with(short_timeout)
            .unwrap()
            .journal_with_id(journal.id());
        let answer = timeout(Duration::from_secs(2), append(&journal, "too much")).await;
        matches!(answer, Ok(Err(AppendError::Rejected(_))))
    })
    .await
    .unwrap();
    // Reads, trims and linearizable tails still work.
    let tail = journal.check_tail().await.unwrap();
    assert!(tail.tail > first);
    journal.trim(first.next()).await.unwrap();
    assert!(
        cluster.nodes().iter().all(|node| node.runs()),
        "a full disk ended a node"
    );

    disks.iter().for_each(SmallDisk::empty);
    eventually("appends are accepted again", async || {
        append(&journal, "after").await.is_ok()
    })
    .await
    .unwrap();
}

/// Ordinary entries fill the disks. Then only a checkpoint can free space, so the checkpoint must
/// be admitted although the disks are full.
#[tokio::test]
async fn a_checkpoint_frees_disks_that_a_journal_filled() {
    let Some(OnSmallDisks { deployment, .. }) = &cluster_on_small_disks().await else {
        return;
    };
    let cluster = deployment.cluster();
    let journal = cluster
        .journal_with("small", TrimPolicy::Checkpointed)
        .await
        .unwrap();
    let fill = async || loop {
        match journal.append(Entry::new(vec![7; 60 << 10])).await {
            Ok(_) => {}
            Err(AppendError::Rejected(why)) if why.reason == RefusalReason::OutOfSpace => return,
            Err(error) => panic!("{error}"),
        }
    };
    fill().await;
    let covered = journal.check_tail().await.unwrap().tail;
    let last = Position(covered.0 - 1);
    let id = journal.begin_checkpoint(None, 4 << 20).await.unwrap();
    let pieces = journal.checkpoint(id);
    let mut end = Position::NONE;
    // On a full disk, a node normally admits only urgent entries, and only at a limited rate. It
    // must admit these pieces of a checkpoint although they are not marked urgent and exceed that
    // rate.
    for _ in 0..40 {
        end = pieces
            .append(Entry::new(vec![8; 60 << 10]))
            .await
            .unwrap()
            .next();
    }
    let hash = CheckpointContentHash(1);
    let registered = RegisteredCheckpoint {
        position: last,
        end,
        bytes: 40 * (60 << 10),
        hash,
        registered_ms: 0,
        tail_bytes: 0,
    };
    journal.finish_checkpoint(id, registered).await.unwrap();
    eventually("entries are accepted again", async || {
        append(&journal, "after the trim").await.is_ok()
    })
    .await
    .unwrap();
    assert_eq!(
        journal.describe().await.unwrap().start,
        last,
        "with low space, one checkpoint must allow a trim"
    );
}

/// Fields are in the order in which they must be dropped: processes, mounts, directory.
pub struct OnSmallDisks {
    pub deployment: Deployment,
    pub disks: Vec<SmallDisk>,
    _dir: tempfile::TempDir,
}

async fn cluster_on_small_disks() -> Option<OnSmallDisks> {
    on_small_disks(Options::default(), "64KiB").await
}

/// Starts a cluster with one small disk per node. `None` if this user cannot mount them.
pub async fn on_small_disks(mut options: Options, entry_max: &str) -> Option<OnSmallDisks> {
    let dir = tempfile::tempdir().unwrap();
    let mut disks = Vec::new();
    for node in ["n1", "n2", "n3"] {
        match SmallDisk::mount(dir.path().join(node)) {
            Some(disk) => disks.push(disk),
            None => {
                skipped("this user cannot mount a small file system");
                return None;
            }
        }
    }
    options.dir = Some(dir.path().to_owned());
    options.flags.extend(FLAGS.map(str::to_owned));
    options.flags.push(format!("--entry-max={entry_max}"));
    let deployment = Deployment::standalone(0)
        .nodes(options)
        .start()
        .await
        .unwrap();
    let_pass(Duration::from_millis(500), "the nodes measure their disks").await;
    Some(OnSmallDisks {
        deployment,
        disks,
        _dir: dir,
    })
}

/// A file system in memory. It is unmounted when this value is dropped.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(at: PathBuf) -> Option<SmallDisk> {
        std::fs::create_dir_all(&at).ok()?;
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={DISK}"), "tmpfs"])
            .arg(&at)
            .output();
        mounted
            .is_ok_and(|mounted| mounted.status.success())
            .then_some(SmallDisk(at))
    }

    /// Fills the disk until about 10 MiB are free, which is below the threshold `reserve`, and
    /// above `floor`.
    pub fn fill(&self) {
        let ballast = std::fs::File::create(self.ballast()).unwrap();
        let free = free_bytes(&self.0);
        let megabyte = vec![0x5a; 1 << 20];
        for _ in 0..(free >> 20).saturating_sub(10) {
            use std::io::Write;
            (&ballast).write_all(&megabyte).unwrap();
        }
    }

    /// Fills the disk completely.
    fn fill_completely(&self) {
        let mut ballast = std::fs::File::create(self.ballast()).unwrap();
        std::io::copy(&mut std::io::repeat(0x5a), &mut ballast).unwrap_err();
    }

    pub fn empty(&self) {
        let _ = std::fs::remove_file(self.ballast());
    }

    fn ballast(&self) -> PathBuf {
        self.0.join("ballast")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because the nodes may still use the file system.
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}

fn free_bytes(at: &Path) -> u64 {
    let answer = Command::new("df")
        .args(["--output=avail", "-B1"])
        .arg(at)
        .output()
        .unwrap();
    String::from_utf8_lossy(&answer.stdout)
        .lines()
        .last()
        .unwrap()
        .trim()
        .parse()
        .unwrap()
}
