//! The files of the history: segments that the logs no longer need, which this node keeps in the
//! directory `history` for as long as the disk has room (ADR 17). `node/reach.rs` reads them.
//!
//! Raft, the catalogue, a start and a recovery know nothing of these files. So the node may delete
//! any of them at any time, without a majority, and so may an operator. For the same reason there
//! is no state besides the files: each name says all that is known of its file.
//!
//! A failure here never stops the node. A segment that cannot be moved is deleted by its log.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use journal_log::disk::{DiskSpace, Fs};
use journal_log::{PurgedSegmentTaker, SegmentFileInfo};
use proto::NodeKind;

use crate::process::env::{NodeEnv, WallClock};
use crate::state::RegisteredCheckpoint;

/// The history takes at most this many bytes on any disk, which bounds the number of its files.
const BYTES_MAX: u64 = 64 << 30;
/// The same on a member, whose data directory `kubeadm upgrade` copies to the root file system.
const MEMBER_BYTES_MAX: u64 = 1 << 30;
/// A member's history grows only if this many times its limit and its journals are spare. A full
/// history needs twice its size to stay. The rest takes a copy of the data directory, which also
/// holds the store and etcd's old files.
const AMPLE_FACTOR: u64 = 4;
/// The history leaves one part in this many of the file system free, because a kubelet on the same
/// file system evicts pods once less than 15 % are free.
const FREE_PART: u64 = 6;
/// It also leaves this percentage free, up to `WARNING_BYTES_MAX`. That is twice the reserve of an
/// adapter on the same file system, below which the alert `EtcdAdapterDiskFilling` fires.
const WARNING_PERCENT: u64 = 30;
const WARNING_BYTES_MAX: u64 = 8 << 30;
/// The name of the history's directory, in the node's data directory.
pub const DIR: &str = "history";
const SUFFIX: &str = ".old";

/// The bytes that no other use has a claim on. `space` counts the history as free. `needed_bytes`
/// must stay free for ordinary entries to be admitted, and `quota_left` is what the journals leave
/// of the node's quota.
pub fn spare_bytes(space: DiskSpace, needed_bytes: u64, quota_left: Option<u64>) -> u64 {
    let for_kubelet = space.total_bytes / FREE_PART;
    let for_adapter = (space.total_bytes / 100 * WARNING_PERCENT).min(WARNING_BYTES_MAX);
    let left_free = needed_bytes.max(for_kubelet).max(for_adapter);
    let on_disk = space.free_bytes.saturating_sub(left_free);
    let in_quota = quota_left.map_or(u64::MAX, |left| left.saturating_sub(needed_bytes));
    on_disk.min(in_quota)
}

/// What the history may take of the disk. The default is nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct HistoryDiskLimit {
    /// Beyond this size, the oldest files are deleted.
    bytes: u64,
    pub takes_new_files: bool,
}

impl HistoryDiskLimit {
    /// The history gets only half of the spare space. The other half takes what is written until
    /// the next sample.
    ///
    /// A member stops taking files long before it deletes any for lack of space. Otherwise
    /// kubeadm's `cp -r` would lower the limit, and then fail at the files that it has displaced.
    pub fn of(kind: NodeKind, spare_bytes: u64, journal_bytes: u64) -> HistoryDiskLimit {
        let half = spare_bytes / 2;
        match kind {
            NodeKind::Standalone => HistoryDiskLimit {
                bytes: half.min(BYTES_MAX),
                takes_new_files: half > 0,
            },
            NodeKind::Managed => {
                let node_bytes = MEMBER_BYTES_MAX.saturating_add(journal_bytes);
                HistoryDiskLimit {
                    bytes: half.min(MEMBER_BYTES_MAX),
                    takes_new_files: spare_bytes / AMPLE_FACTOR >= node_bytes,
                }
            }
        }
    }
}

/// One file of the history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistorySegmentFile {
    /// The id of the node that has kept it. Another node of this directory cannot read it.
    node: u64,
    journal: u64,
    /// When it was kept, in milliseconds since 1970, by this node's clock.
    kept_ms: u64,
    /// The id and the record of the checkpoint whose pieces it holds. `None` if it holds entries of
    /// the journal itself.
    pub checkpoint: Option<(u64, RegisteredCheckpoint)>,
    pub segment: SegmentFileInfo,
}

impl HistorySegmentFile {
    /// The size of the file, without the zeros of a segment that was ended early.
    pub fn bytes(&self) -> u64 {
        self.segment.frames_end
    }

    /// Orders the files of a journal. A checkpoint follows the entries that it covers.
    fn rank(&self) -> (u64, bool) {
        match self.checkpoint {
            Some((_, registered)) => (registered.position.saturating_add(1), true),
            None => (self.segment.positions.end, false),
        }
    }

    fn name(&self) -> String {
        let SegmentFileInfo {
            positions,
            frames_end,
            ..
        } = &self.segment;
        let mut numbers = vec![self.node, self.journal, self.kept_ms];
        numbers.extend([positions.start, positions.end, *frames_end]);
        if let Some((id, it)) = self.checkpoint {
            let hash = u128::from_be_bytes(it.hash);
            numbers.extend([id, it.position, it.end, it.bytes, it.time_ms]);
            numbers.extend([(hash >> 64) as u64, hash as u64]);
        }
        let numbers: Vec<String> = numbers.iter().map(|it| format!("{it:x}")).collect();
        numbers.join("-") + SUFFIX
    }

    /// `None` for a name that no node has made.
    fn at(path: PathBuf) -> Option<HistorySegmentFile> {
        let name = path.file_name()?.to_str()?.strip_suffix(SUFFIX)?;
        let numbers = name.split('-').map(|it| u64::from_str_radix(it, 16).ok());
        let numbers: Vec<u64> = numbers.collect::<Option<_>>()?;
        let (first, rest) = numbers.split_first_chunk::<6>()?;
        let [node, journal, kept_ms, from, to, frames_end] = *first;
        let checkpoint = match *rest {
            [] => None,
            [id, position, end, bytes, time_ms, high, low] => {
                let hash = ((u128::from(high) << 64) | u128::from(low)).to_be_bytes();
                let registered = RegisteredCheckpoint {
                    position,
                    end,
                    bytes,
                    hash,
                    time_ms,
                };
                Some((id, registered))
            }
            _ => return None,
        };
        Some(HistorySegmentFile {
            node,
            journal,
            kept_ms,
            checkpoint,
            segment: SegmentFileInfo {
                path,
                positions: from..to,
                frames_end,
            },
        })
    }
}

/// The total size of these files.
pub fn bytes_of<'a>(files: impl IntoIterator<Item = &'a HistorySegmentFile>) -> u64 {
    let sizes = files.into_iter().map(HistorySegmentFile::bytes);
    sizes.fold(0, u64::saturating_add)
}

/// The directory `history` of a node. The methods that use the disk block.
#[derive(Debug)]
pub struct RetainedHistoryFiles {
    fs: Arc<dyn Fs>,
    clock: WallClock,
    dir: PathBuf,
    node: u64,
    /// The setting `history`.
    age: Duration,
    /// Whether the last sample has left the history room for new files.
    has_room: AtomicBool,
    /// The size that the last sample has allowed.
    limit_bytes: AtomicU64,
    has_warned: AtomicBool,
}

impl RetainedHistoryFiles {
    pub fn new(
        env: &NodeEnv,
        data_dir: &Path,
        node: u64,
        age: Duration,
    ) -> Arc<RetainedHistoryFiles> {
        Arc::new(RetainedHistoryFiles {
            fs: env.fs.clone(),
            clock: env.wall_clock.clone(),
            dir: data_dir.join(DIR),
            node,
            age,
            has_room: AtomicBool::new(!age.is_zero()),
            limit_bytes: AtomicU64::new(BYTES_MAX),
            has_warned: AtomicBool::new(false),
        })
    }

    pub fn age(&self) -> Duration {
        self.age
    }

    pub fn is_on(&self) -> bool {
        !self.age.is_zero()
    }

    pub fn has_room(&self) -> bool {
        self.has_room.load(Ordering::Relaxed)
    }

    pub fn limit_bytes(&self) -> u64 {
        self.limit_bytes.load(Ordering::Relaxed)
    }

    /// Keeps the segments that the log of this journal purges.
    pub fn taker_for(self: &Arc<Self>, journal: u64) -> Arc<dyn PurgedSegmentTaker> {
        let files = self.clone();
        Arc::new(Taker { files, journal })
    }

    /// Moves a segment of a journal, or of one of its checkpoints, into the history if there is
    /// room.
    pub fn keep(
        &self,
        journal: u64,
        checkpoint: Option<(u64, RegisteredCheckpoint)>,
        segment: &SegmentFileInfo,
    ) {
        if !self.has_room() {
            return;
        }
        let kept = HistorySegmentFile {
            node: self.node,
            journal,
            kept_ms: self.clock.now_ms(),
            checkpoint,
            segment: segment.clone(),
        };
        let to = self.dir.join(kept.name());
        let exists = || self.fs.open(&segment.path).is_ok();
        let moved = match self.fs.rename(&segment.path, &to) {
            // Only for a segment that exists, so that an emptied data directory stays empty.
            Err(error) if error.kind() == ErrorKind::NotFound && exists() => {
                let created = self.fs.create_dir(&self.dir);
                created.and_then(|()| self.fs.rename(&segment.path, &to))
            }
            moved => moved,
        };
        self.note(moved.and_then(|()| self.fs.sync_dir(&self.dir)));
    }

    /// The files of a journal, oldest first.
    pub fn of_journal(&self, journal: u64) -> Vec<HistorySegmentFile> {
        let mut files = self.list();
        files.retain(|file| self.is_on() && file.node == self.node && file.journal == journal);
        files
    }

    /// Deletes the files of a journal that was deleted.
    pub fn forget(&self, journal: u64) {
        self.delete(&self.of_journal(journal));
    }

    /// Deletes the files that are too old, or that exceed the limit. `limit_for` gets the present
    /// size of the history, and returns the limit. Returns the bytes that may count as free:
    /// those that are freed, and those that can be freed at any time.
    pub fn prune(&self, limit_for: impl FnOnce(u64) -> HistoryDiskLimit) -> u64 {
        let files = self.list();
        let held_bytes = bytes_of(&files);
        let limit = if self.is_on() {
            limit_for(held_bytes)
        } else {
            HistoryDiskLimit::default()
        };
        self.has_room
            .store(limit.takes_new_files, Ordering::Relaxed);
        self.limit_bytes.store(limit.bytes, Ordering::Relaxed);
        let (own, mut unwanted): (Vec<HistorySegmentFile>, Vec<HistorySegmentFile>) =
            files.into_iter().partition(|file| file.node == self.node);
        let age_ms = u64::try_from(self.age.as_millis()).unwrap_or(u64::MAX);
        let old_below_ms = self.clock.now_ms().saturating_sub(age_ms);
        unwanted.extend(surplus(&own, old_below_ms, limit.bytes));
        if self.delete(&unwanted) {
            held_bytes
        } else {
            0
        }
    }

    /// All files, by journal, and oldest first.
    fn list(&self) -> Vec<HistorySegmentFile> {
        let paths = self.note(self.fs.list(&self.dir)).unwrap_or_default();
        let mut files: Vec<HistorySegmentFile> = paths
            .into_iter()
            .filter_map(HistorySegmentFile::at)
            .collect();
        files.sort_by_key(|file| (file.journal, file.rank()));
        files
    }

    /// Returns whether all these files are gone.
    fn delete(&self, files: &[HistorySegmentFile]) -> bool {
        let mut are_gone = true;
        for file in files {
            match self.fs.unlink(&file.segment.path) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                unlinked => are_gone &= self.note(unlinked).is_some(),
            }
        }
        if !files.is_empty() {
            self.note(self.fs.sync_dir(&self.dir));
        }
        are_gone
    }

    /// Logs only the first failure, because each sample of the free space would repeat it. A
    /// missing file or directory is normal.
    fn note<T>(&self, result: io::Result<T>) -> Option<T> {
        if let Err(error) = &result
            && error.kind() != ErrorKind::NotFound
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "the history's directory cannot be used");
        }
        result.ok()
    }
}

#[derive(Debug)]
struct Taker {
    files: Arc<RetainedHistoryFiles>,
    journal: u64,
}

impl PurgedSegmentTaker for Taker {
    fn offer(&self, segment: &SegmentFileInfo) {
        self.files.keep(self.journal, None, segment);
    }
}

/// The files to delete. Beyond `bytes_max`, the journal with the largest history loses its oldest
/// file, so that a busy journal does not displace the history of a quiet one.
fn surplus(
    files: &[HistorySegmentFile],
    old_below_ms: u64,
    bytes_max: u64,
) -> Vec<HistorySegmentFile> {
    let mut surplus = Vec::new();
    let mut journals: Vec<(u64, &[HistorySegmentFile])> = Vec::new();
    for journal in files.chunk_by(|one, next| one.journal == next.journal) {
        let (expired, rest) = journal.split_at(expired_count(journal, old_below_ms));
        surplus.extend_from_slice(expired);
        journals.push((bytes_of(rest), rest));
    }
    let sizes = journals.iter().map(|(bytes, _)| *bytes);
    let mut total_bytes = sizes.fold(0, u64::saturating_add);
    while total_bytes > bytes_max
        && let Some(largest) = journals.iter_mut().max_by_key(|(bytes, _)| *bytes)
        && let (bytes, [oldest, rest @ ..]) = *largest
    {
        *largest = (bytes.saturating_sub(oldest.bytes()), rest);
        total_bytes = total_bytes.saturating_sub(oldest.bytes());
        surplus.push(oldest.clone());
    }
    surplus
}

/// The number of a journal's oldest files that no recent moment needs. A replay of such a moment
/// begins at a checkpoint before it, so the newest old checkpoint stays, with all that follows.
fn expired_count(files: &[HistorySegmentFile], old_below_ms: u64) -> usize {
    let is_old = |file: &HistorySegmentFile| file.kept_ms < old_below_ms;
    if files.iter().all(is_old) {
        return files.len();
    }
    let is_old_checkpoint = |file: &&HistorySegmentFile| file.checkpoint.is_some() && is_old(file);
    let base = files.iter().rfind(is_old_checkpoint);
    base.map_or(0, |base| {
        files.partition_point(|file| file.rank() < base.rank())
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use journal_log::disk::fault::FaultDisk;

    use super::*;

    pub const FILE_BYTES: u64 = 1 << 20;

    /// A file with ten entries of journal 1, which was kept at the time `from + 10`.
    pub fn entries(from: u64) -> HistorySegmentFile {
        HistorySegmentFile {
            node: 1,
            journal: 1,
            kept_ms: from + 10,
            checkpoint: None,
            segment: SegmentFileInfo {
                path: PathBuf::new(),
                positions: from..from + 10,
                frames_end: FILE_BYTES,
            },
        }
    }

    /// A file with all pieces of a checkpoint, which was registered and kept at the time
    /// `position`.
    pub fn checkpoint(position: u64) -> HistorySegmentFile {
        let registered = RegisteredCheckpoint {
            position,
            end: 10,
            bytes: FILE_BYTES,
            hash: (u128::MAX - u128::from(position)).to_be_bytes(),
            time_ms: position,
        };
        HistorySegmentFile {
            kept_ms: position,
            checkpoint: Some((position, registered)),
            ..entries(0)
        }
    }

    /// Writes a segment with the entries from `from` on, and offers it to the history of a journal.
    pub fn offer(fs: &dyn Fs, files: &RetainedHistoryFiles, journal: u64, from: u64) {
        let segment = SegmentFileInfo {
            path: PathBuf::from(format!("/data/{journal}-{from}.seg")),
            ..entries(from).segment
        };
        fs.create_dir(Path::new("/data")).unwrap();
        let file = fs.create(&segment.path).unwrap();
        file.zero(0, FILE_BYTES).unwrap();
        files.keep(journal, None, &segment);
        fs.sync_dir(Path::new("/data")).unwrap();
    }

    #[test]
    fn a_name_says_all_that_is_known_of_its_file() {
        for mut file in [entries(20), checkpoint(25)] {
            file.segment.path = Path::new("/data/history").join(file.name());
            assert_eq!(
                HistorySegmentFile::at(file.segment.path.clone()),
                Some(file)
            );
        }
        for name in [
            "notes.txt",
            "1-2-3.old",
            "1-2-3-4-5-6-7.old",
            "1-2-3-4-5-x.old",
        ] {
            assert_eq!(HistorySegmentFile::at(name.into()), None, "{name}");
        }
    }

    #[test]
    fn every_recent_moment_keeps_a_checkpoint_before_it() {
        let files = [
            entries(0),
            checkpoint(15),
            entries(10),
            entries(20),
            checkpoint(35),
            entries(30),
        ];
        for (old_below_ms, count) in [(15, 0), (16, 1), (35, 1), (36, 4), (40, 4), (41, 6)] {
            let deleted = surplus(&files, old_below_ms, u64::MAX);
            assert_eq!(deleted, files[..count], "below {old_below_ms}");
        }
    }

    #[test]
    fn the_largest_history_gives_up_its_oldest_files() {
        let quiet = HistorySegmentFile {
            journal: 2,
            ..entries(0)
        };
        let files = [entries(0), entries(10), entries(20), quiet];
        for (room, count) in [(4, 0), (3, 1), (2, 2)] {
            assert_eq!(surplus(&files, 0, room * FILE_BYTES), files[..count]);
        }
        assert_eq!(surplus(&files, 0, 0).len(), 4);
    }

    #[test]
    fn history_takes_half_of_the_spare_space_at_most() {
        const GIB: u64 = 1 << 30;
        // In GiB: the disk, its free space, what writes need, the rest of the quota, and the limit.
        let table = [
            (60, 50, 1, None, 20),
            (60, 10, 1, None, 0),
            (30, 8, 1, None, 0),
            (30, 12, 1, None, 2),
            (60, 50, 30, None, 10),
            (60, 50, 1, Some(9), 4),
            (60, 50, 1, Some(0), 0),
            (6000, 5000, 1, None, 64),
        ];
        for (total, free, needed, quota_left, expected) in table {
            let space = DiskSpace {
                total_bytes: total * GIB,
                free_bytes: free * GIB,
                lacks_inodes: false,
            };
            let quota_left = quota_left.map(|left: u64| left * GIB);
            let spare = spare_bytes(space, needed * GIB, quota_left);
            let limit = HistoryDiskLimit::of(NodeKind::Standalone, spare, 0);
            assert_eq!(limit.bytes, expected * GIB);
        }
    }

    #[test]
    fn files_go_with_their_journal_their_node_or_the_setting() {
        let env = NodeEnv::production(FaultDisk::new(1).mount());
        let open = |node: u64, seconds: u64| {
            RetainedHistoryFiles::new(&env, Path::new("/data"), node, Duration::from_secs(seconds))
        };
        let files = open(1, 86_400);
        let count_after = |pruning: &RetainedHistoryFiles| {
            pruning.prune(|_| HistoryDiskLimit::of(NodeKind::Standalone, u64::MAX, 0));
            files.list().len()
        };
        offer(&*env.fs, &files, 1, 0);
        offer(&*env.fs, &files, 2, 0);
        assert_eq!(count_after(&open(1, 86_400)), 2, "a restart keeps them");
        files.forget(2);
        assert_eq!(count_after(&files), 1);
        assert_eq!(count_after(&open(2, 86_400)), 0, "the node has retired");
        offer(&*env.fs, &files, 1, 10);
        let off = open(1, 0);
        offer(&*env.fs, &off, 1, 20);
        assert_eq!(files.list().len(), 1);
        assert_eq!(count_after(&off), 0);
    }
}
