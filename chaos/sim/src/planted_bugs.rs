//! Deliberate bugs, planted to prove that the simulation can find bugs. Most make a disk skip a
//! sync and still report success, as real disks and storage software have done.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use journal_log::disk::{DiskSpace, File, Fs};
use journal_server::raft::PlantedFlaw;

/// A bug that the simulation should find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlantedBug {
    /// A file sync reports success and does nothing.
    NothingSynced,
    /// Like `NothingSynced`, but only for segments. The node file is still synced, so the node
    /// keeps its identity.
    SegmentsNotSynced,
    /// Data found in the page cache at startup is treated as synced.
    CacheTrusted,
    /// A sync of a directory does nothing.
    NamesNotSynced,
    /// A failed sync or write is reported as done.
    FailuresHidden,
    /// An adapter treats the entries that it has received as the whole journal, and never checks
    /// the tail.
    UnaskedTail,
    /// An adapter gives an entry a new sequence number when it resends the entry, which defeats
    /// deduplication.
    Renumbered,
    /// An adapter skips one entry that it reads from the journal.
    LostEntry,
    /// Each adapter assumes that the content hashes of all other adapters equal its own.
    ContentUnchecked,
    /// An adapter empties its data directory at each start, and so runs on any journal.
    PastForgotten,
    /// An adapter deletes the stores that it has set aside.
    KeptDeleted,
    /// The adapters' clocks stand still, so that restores raise the revision to the same value.
    ClockStopped,
    /// A restore does not say that it loses writes.
    LossUnreported,
    /// The archive ends with an entry from another branch.
    ArchiveSpliced,
    /// The fence takes a machine that does not answer for one that no longer runs.
    SilenceAsEvidence,
    /// A recovery takes the log of a surviving node, even if an adapter has more.
    SurvivorWins,
    /// A recovery does not see that production's machines have gone on beside a drill.
    DrillWins,
    /// The archiver lists the archive only when it copies a checkpoint.
    ArchiveUnlisted,
    /// A follower answers a tail check from its own log and that of the other follower.
    QuorumRead,
    /// A follower delivers too early, a tail check ignores that followers deliver early, a node
    /// overlooks a fork, a minority begins an election, a conditional append overlooks an entry, a
    /// leader gives a heartbeat up after 160 ms, or a rule of a group's life is broken.
    Raft(PlantedFlaw),
}

impl PlantedBug {
    pub const ALL: [(&'static str, PlantedBug); 30] = [
        ("nothing-synced", PlantedBug::NothingSynced),
        ("segments-not-synced", PlantedBug::SegmentsNotSynced),
        ("cache-trusted", PlantedBug::CacheTrusted),
        ("names-not-synced", PlantedBug::NamesNotSynced),
        ("failures-hidden", PlantedBug::FailuresHidden),
        ("unasked-tail", PlantedBug::UnaskedTail),
        ("renumbered", PlantedBug::Renumbered),
        ("lost-entry", PlantedBug::LostEntry),
        ("content-unchecked", PlantedBug::ContentUnchecked),
        ("past-forgotten", PlantedBug::PastForgotten),
        ("kept-deleted", PlantedBug::KeptDeleted),
        ("clock-stopped", PlantedBug::ClockStopped),
        ("loss-unreported", PlantedBug::LossUnreported),
        ("archive-spliced", PlantedBug::ArchiveSpliced),
        ("silence-as-evidence", PlantedBug::SilenceAsEvidence),
        ("survivor-wins", PlantedBug::SurvivorWins),
        ("drill-wins", PlantedBug::DrillWins),
        ("archive-unlisted", PlantedBug::ArchiveUnlisted),
        ("quorum-read", PlantedBug::QuorumRead),
        (
            "announced-ignored",
            PlantedBug::Raft(PlantedFlaw::AnnouncedIgnored),
        ),
        (
            "announced-answered",
            PlantedBug::Raft(PlantedFlaw::AnnouncedAnswered),
        ),
        (
            "unsynced-announced",
            PlantedBug::Raft(PlantedFlaw::Unsynced),
        ),
        ("earlier-term", PlantedBug::Raft(PlantedFlaw::EarlierTerm)),
        (
            "readers-uncompared",
            PlantedBug::Raft(PlantedFlaw::ReadersUncompared),
        ),
        (
            "minority-elects",
            PlantedBug::Raft(PlantedFlaw::MinorityElects),
        ),
        (
            "short-heartbeat-deadline",
            PlantedBug::Raft(PlantedFlaw::ShortHeartbeatDeadline),
        ),
        ("queue-ignored", PlantedBug::Raft(PlantedFlaw::QueueIgnored)),
        (
            "uncommitted-ignored",
            PlantedBug::Raft(PlantedFlaw::UncommittedIgnored),
        ),
        (
            "catalogue-unsynced",
            PlantedBug::Raft(PlantedFlaw::CatalogueUnsynced),
        ),
        (
            "uncommitted-done",
            PlantedBug::Raft(PlantedFlaw::UncommittedDone),
        ),
    ];
}

/// Wraps the file system so that it has the bug.
pub fn fs(bug: Option<PlantedBug>, fs: Arc<dyn Fs>) -> Arc<dyn Fs> {
    match bug {
        None => fs,
        Some(bug) => Arc::new(FaultyFs { bug, fs }),
    }
}

#[derive(Debug)]
struct FaultyFs {
    bug: PlantedBug,
    fs: Arc<dyn Fs>,
}

#[derive(Debug)]
struct FaultyFile {
    bug: PlantedBug,
    segment: bool,
    /// For `CacheTrusted`: the number of syncs still to skip. 0 for a file that this process
    /// created.
    skipped_syncs: AtomicU8,
    file: Arc<dyn File>,
}

impl FaultyFs {
    fn file(&self, path: &Path, existed: bool, file: Arc<dyn File>) -> Arc<dyn File> {
        let segment = path.components().any(|part| part.as_os_str() == "groups");
        let skipped_syncs = AtomicU8::new(if existed { RECOVERY_SYNCS } else { 0 });
        Arc::new(FaultyFile {
            bug: self.bug,
            segment,
            skipped_syncs,
            file,
        })
    }
}

impl Fs for FaultyFs {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.fs.create_dir(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.fs.open(path).map(|file| self.file(path, true, file))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.fs
            .create(path)
            .map(|file| self.file(path, false, file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.fs.rename(from, to)
    }

    fn unlink(&self, path: &Path) -> io::Result<()> {
        self.fs.unlink(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.fs.remove_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        match self.bug {
            PlantedBug::NamesNotSynced => Ok(()),
            _ => self.fs.sync_dir(dir),
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.fs.list(dir)
    }

    fn space(&self, dir: &Path) -> io::Result<DiskSpace> {
        self.fs.space(dir)
    }
}

/// The number of syncs that `CacheTrusted` skips on a file that existed before this process. It
/// covers all syncs that recovery makes on a segment, plus a margin.
const RECOVERY_SYNCS: u8 = 6;

impl FaultyFile {
    fn skips_sync(&self) -> bool {
        self.skipped_syncs
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
                left.checked_sub(1)
            })
            .is_ok()
    }

    fn hide(&self, result: io::Result<()>) -> io::Result<()> {
        match result {
            Err(error)
                if self.bug == PlantedBug::FailuresHidden
                    && error.raw_os_error() == Some(libc::EIO) =>
            {
                Ok(())
            }
            result => result,
        }
    }
}

impl File for FaultyFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, buffers: &[io::IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.hide(self.file.write_all_at(buffers, offset))
    }

    fn sync(&self) -> io::Result<()> {
        match self.bug {
            PlantedBug::NothingSynced => Ok(()),
            PlantedBug::SegmentsNotSynced if self.segment => Ok(()),
            PlantedBug::CacheTrusted if self.skips_sync() => Ok(()),
            _ => self.hide(self.file.sync()),
        }
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn drop_cache(&self) -> io::Result<()> {
        match self.bug {
            PlantedBug::CacheTrusted => Ok(()),
            _ => self.file.drop_cache(),
        }
    }
}
