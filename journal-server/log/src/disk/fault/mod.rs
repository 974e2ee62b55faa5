//! Fault injection: a disk in memory for the crash tests and the simulator. It loses and tears
//! writes, flips bits, fills up and returns errors, always in the same way for the same seed. It
//! implements the same traits as the real disk, so tests run the same storage code on it that runs
//! in production.
//!
//! A [`FaultDisk`] is the hardware; [`FaultDisk::mount`] returns the file system as one process
//! sees it. A process ends by [`FaultDisk::kill`] (the page cache survives) or by
//! [`FaultDisk::crash`] (a power cut: any part of the unsynced data is kept or lost). After a
//! process has ended, every call on its mounts or files returns an error and changes nothing.
//!
//! The disk gives the guarantees of a journaled file system on a device that honours syncs: synced
//! data survives, a sector is written completely or not at all, and a rename is atomic. It
//! guarantees nothing more: unsynced sectors reach the device in any order. Unsynced changes of a
//! directory are also unordered, unless they concern the same name.

mod moves;
mod names;
mod pages;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt;
use std::io::{self, ErrorKind, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use self::moves::PendingRename;
use self::names::{SimulatedDirectoryNames, SimulatedInodeNumber};
use self::pages::SimulatedFileContent;
use super::real::map_descriptor_limit;
use super::{DiskSpace, File, Fs};

/// A disk. Clones are cheap and share the same disk; [`FaultDisk::fork`] makes another one.
#[derive(Clone)]
pub struct FaultDisk {
    state: Arc<Mutex<FaultDiskState>>,
}

/// The operations of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DiskOpKind {
    CreateDir,
    RemoveDir,
    SyncDir,
    Open,
    Create,
    Rename,
    Unlink,
    List,
    Space,
    Read,
    Write,
    Sync,
    DropCache,
}

impl DiskOpKind {
    /// True if the operation may change what is on the disk after a crash. Such an operation is
    /// called a step, and [`FaultDisk::stop_after`] counts steps.
    pub fn is_step(self) -> bool {
        !matches!(
            self,
            DiskOpKind::Open
                | DiskOpKind::List
                | DiskOpKind::Space
                | DiskOpKind::Read
                | DiskOpKind::DropCache
        )
    }
}

/// A fault: after `skip` more calls of one kind, the next `times` calls fail.
///
/// A failing write may have written any prefix of its data. A failing sync behaves as on ext4: a
/// part of the data is on the device, the rest never will be, and the next sync succeeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskFault {
    pub op: DiskOpKind,
    pub skip: u64,
    pub times: u64,
    pub errno: i32,
}

impl DiskFault {
    pub fn eio(op: DiskOpKind, skip: u64) -> DiskFault {
        DiskFault {
            op,
            skip,
            times: 1,
            errno: libc::EIO,
        }
    }
}

/// How much of the unsynced data a power cut loses.
#[derive(Debug, Clone, Copy)]
pub struct PowerCutLoss {
    /// Probability that a sector, a file length or a change of a name is kept.
    kept: f64,
    /// If true, the device wrote in order: once a sector, length or change of a name is lost, all
    /// later ones are too.
    ordered: bool,
    /// Set at the first loss if `ordered` is true. From then on, nothing is kept.
    ended: bool,
}

impl PowerCutLoss {
    /// Everything unsynced is lost.
    pub const ALL: PowerCutLoss = PowerCutLoss {
        kept: 0.0,
        ordered: false,
        ended: false,
    };
    /// Nothing is lost: all unsynced data reached the device before the power cut.
    pub const NONE: PowerCutLoss = PowerCutLoss {
        kept: 1.0,
        ordered: false,
        ended: false,
    };

    /// Draws a random kind of crash: how much is lost (from nothing to everything), and whether
    /// only a suffix is lost.
    pub fn draw(rng: &mut dyn Rng) -> PowerCutLoss {
        let kept = [0.0, 0.1, 0.5, 0.5, 0.9, 0.97, 1.0][rng.random_range(0..7)];
        PowerCutLoss {
            kept,
            ordered: rng.random_bool(0.25),
            ended: false,
        }
    }

    fn keeps(&mut self, rng: &mut dyn Rng) -> bool {
        let kept = !self.ended && rng.random_bool(self.kept);
        self.ended |= self.ordered && !kept;
        kept
    }

    fn is_none(&self) -> bool {
        self.kept >= 1.0
    }
}

#[derive(Debug)]
struct FaultDiskState {
    dirs: BTreeMap<PathBuf, Dir>,
    moves: Vec<PendingRename>,
    files: BTreeMap<SimulatedInodeNumber, Inode>,
    next_file: SimulatedInodeNumber,
    /// Number of the process that may use the disk. Earlier processes have ended.
    process: u64,
    stopped: bool,
    stop_at: Option<u64>,
    steps: u64,
    counts: BTreeMap<DiskOpKind, u64>,
    faults: Vec<DiskFault>,
    capacity_bytes: u64,
    /// Decides what a failing call leaves on the disk.
    rng: SmallRng,
}

#[derive(Debug, Clone, Default)]
struct Dir {
    names: SimulatedDirectoryNames,
    /// Removed, but its parent directory is not synced yet.
    removed: bool,
}

#[derive(Debug, Clone, Default)]
struct Inode {
    pages: SimulatedFileContent,
    /// Number of handles that the current process has open.
    handles: u32,
}

/// The outcome of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskCallOutcome {
    Done,
    /// The machine stops during the call.
    Stopped,
    Failed(i32),
}

impl DiskCallOutcome {
    fn into_result(self) -> io::Result<()> {
        match self {
            DiskCallOutcome::Done => Ok(()),
            DiskCallOutcome::Stopped => Err(stopped_error()),
            DiskCallOutcome::Failed(errno) => {
                map_descriptor_limit(Err(io::Error::from_raw_os_error(errno)))
            }
        }
    }
}

const CAPACITY_BYTES: u64 = 1 << 40;

impl FaultDisk {
    /// Creates an empty disk. The seed decides what failing calls leave on it.
    pub fn new(seed: u64) -> FaultDisk {
        let state = FaultDiskState {
            dirs: BTreeMap::from([(PathBuf::from("/"), Dir::default())]),
            moves: Vec::new(),
            files: BTreeMap::new(),
            next_file: 1,
            process: 0,
            stopped: false,
            stop_at: None,
            steps: 0,
            counts: BTreeMap::new(),
            faults: Vec::new(),
            capacity_bytes: CAPACITY_BYTES,
            rng: SmallRng::seed_from_u64(seed),
        };
        FaultDisk {
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// The file system as the current process sees it. Paths are absolute.
    pub fn mount(&self) -> Arc<dyn Fs> {
        let process = self.state.lock().process;
        Arc::new(Mount {
            state: self.state.clone(),
            process,
        })
    }

    /// Kills the process, but not the machine: all written data is still in the page cache.
    pub fn kill(&self) {
        let mut state = self.state.lock();
        state.dirs.values_mut().for_each(|dir| dir.names.kill());
        state.end_process();
    }

    /// Cuts the power, with a random loss. Disarms all faults.
    pub fn crash(&self, rng: &mut dyn Rng) {
        let loss = PowerCutLoss::draw(rng);
        self.crash_with(loss, rng);
    }

    /// Cuts the power, with a given loss.
    pub fn crash_with(&self, mut loss: PowerCutLoss, rng: &mut dyn Rng) {
        let mut state = self.state.lock();
        // With `PowerCutLoss::ordered`, everything after the first loss is lost too, so the order
        // of this loop matters. `files` is sorted by file number, which is the order in which the
        // files were created.
        for inode in state.files.values_mut() {
            inode.pages.crash(&mut loss, rng);
        }
        let mut removed = Vec::new();
        for (path, dir) in &mut state.dirs {
            if dir.removed && loss.keeps(rng) {
                removed.push(path.clone());
            } else {
                dir.removed = false;
                dir.names.crash(&mut loss, rng);
            }
        }
        for path in removed {
            state.dirs.remove(&path);
        }
        state.crash_moves(&mut loss, rng);
        state.end_process();
    }

    /// Replaces the disk by an empty one.
    pub fn wipe(&self) {
        let mut state = self.state.lock();
        state.dirs = BTreeMap::from([(PathBuf::from("/"), Dir::default())]);
        state.moves.clear();
        state.files.clear();
        state.end_process();
    }

    /// Lets `steps` more steps complete, and stops the machine during the next one. That step
    /// happens in part or not at all, and every later call returns an error, until `kill` or
    /// `crash` ends the process.
    pub fn stop_after(&self, steps: u64) {
        let mut state = self.state.lock();
        state.stop_at = Some(state.steps + steps + 1);
    }

    pub fn is_stopped(&self) -> bool {
        self.state.lock().stopped
    }

    /// Arms a fault. Several faults can be armed at once. If more than one is due for a call, the
    /// fault that was armed first applies.
    pub fn fail(&self, fault: DiskFault) {
        self.state.lock().faults.push(fault);
    }

    /// Disarms all faults, and cancels [`FaultDisk::stop_after`]. Flipped and unreadable bytes
    /// remain.
    pub fn heal(&self) {
        let mut state = self.state.lock();
        state.faults.clear();
        state.stop_at = None;
    }

    pub fn set_capacity(&self, bytes: u64) {
        self.state.lock().capacity_bytes = bytes;
    }

    /// Bytes used by files. An unlinked file still counts while it is open, or while a crash could
    /// restore its name.
    pub fn used_bytes(&self) -> u64 {
        self.state.lock().used_bytes()
    }

    /// Flips bits of a byte permanently. Returns false if the file does not exist or is too short.
    pub fn flip(&self, path: &Path, offset: u64, mask: u8) -> bool {
        let mut state = self.state.lock();
        state
            .inode_mut(path)
            .is_some_and(|inode| inode.pages.flip(offset, mask))
    }

    /// Makes the pages of a range unreadable. A page becomes readable again when a write covers the
    /// whole page. A write that covers only a part of such a page fails, because the kernel would
    /// have to read the rest of it first.
    pub fn make_unreadable(&self, path: &Path, range: Range<u64>) {
        let mut state = self.state.lock();
        if let Some(inode) = state.inode_mut(path) {
            inode.pages.make_unreadable(range);
        }
    }

    /// Number of steps by all processes so far.
    pub fn steps(&self) -> u64 {
        self.state.lock().steps
    }

    /// Number of calls of one kind so far, including failed ones.
    pub fn count(&self, op: DiskOpKind) -> u64 {
        self.state.lock().counts.get(&op).copied().unwrap_or(0)
    }

    /// True if a power cut could lose anything.
    pub fn has_unsynced(&self) -> bool {
        let state = self.state.lock();
        state
            .dirs
            .values()
            .any(|dir| dir.removed || dir.names.has_unsynced())
            || !state.moves.is_empty()
            || state.files.values().any(|inode| inode.pages.has_unsynced())
    }

    /// Returns a copy of the disk, with both its durable content and its page cache. The copy has
    /// no armed faults, and no process uses it yet.
    pub fn fork(&self) -> FaultDisk {
        let state = self.state.lock();
        let mut copy = FaultDiskState {
            dirs: state.dirs.clone(),
            moves: state.moves.clone(),
            files: state.files.clone(),
            next_file: state.next_file,
            process: state.process,
            stopped: false,
            stop_at: None,
            steps: state.steps,
            counts: state.counts.clone(),
            faults: Vec::new(),
            capacity_bytes: state.capacity_bytes,
            rng: state.rng.clone(),
        };
        copy.end_process();
        FaultDisk {
            state: Arc::new(Mutex::new(copy)),
        }
    }

    /// Returns another disk with only the durable content of this one.
    pub fn durable(&self) -> FaultDisk {
        let copy = self.fork();
        copy.crash_with(PowerCutLoss::ALL, &mut SmallRng::seed_from_u64(0));
        copy
    }

    /// The files of a directory, sorted by name. Empty if the directory does not exist.
    pub fn files(&self, dir: &Path) -> Vec<PathBuf> {
        self.state.lock().list(dir).unwrap_or_default()
    }

    /// The bytes of a file on the device, without the page cache.
    pub fn durable_bytes(&self, path: &Path) -> Option<Vec<u8>> {
        self.state
            .lock()
            .inode_mut(path)
            .map(|inode| inode.pages.durable_bytes())
    }
}

impl fmt::Debug for FaultDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state.lock();
        f.debug_struct("FaultDisk")
            .field("process", &state.process)
            .field("steps", &state.steps)
            .field("files", &state.files.len())
            .field("stopped", &state.stopped)
            .finish()
    }
}

/// A disk as seen by one process.
struct Mount {
    state: Arc<Mutex<FaultDiskState>>,
    process: u64,
}

impl fmt::Debug for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Mount({})", self.process)
    }
}

impl Mount {
    fn handle(
        &self,
        state: &mut FaultDiskState,
        file: SimulatedInodeNumber,
        path: &Path,
    ) -> Arc<dyn File> {
        state
            .files
            .get_mut(&file)
            .expect("every name refers to an existing file")
            .handles += 1;
        Arc::new(Handle {
            state: self.state.clone(),
            process: self.process,
            file,
            path: path.into(),
        })
    }
}

impl Fs for Mount {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let outcome = state.begin(self.process, DiskOpKind::CreateDir)?;
        if outcome == DiskCallOutcome::Done || state.rng.random_bool(0.5) {
            for part in dir.ancestors() {
                if state.dirs.get(part).is_none_or(|old| old.removed) {
                    state.dirs.insert(part.into(), Dir::default());
                }
            }
        }
        outcome.into_result()
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let mut state = self.state.lock();
        state.begin(self.process, DiskOpKind::Open)?.into_result()?;
        let file = state.number(path).ok_or(ErrorKind::NotFound)?;
        Ok(self.handle(&mut state, file, path))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let mut state = self.state.lock();
        let outcome = state.begin(self.process, DiskOpKind::Create)?;
        let file = state.next_file;
        let (names, name) = state.place(path)?;
        if names.get(&name).is_some() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        if outcome != DiskCallOutcome::Done && state.rng.random_bool(0.5) {
            outcome.into_result()?;
        }
        state.place(path)?.0.link(name, file);
        state.next_file += 1;
        state.files.insert(file, Inode::default());
        outcome.into_result()?;
        Ok(self.handle(&mut state, file, path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.dirs.contains_key(from) {
            return state.move_dir(self.process, from, to);
        }
        let outcome = state.begin(self.process, DiskOpKind::Rename)?;
        let (_, to_name) = state.place(to)?;
        let (names, from_name) = state.place(from)?;
        let file = names.get(&from_name).ok_or(ErrorKind::NotFound)?;
        if outcome == DiskCallOutcome::Done || state.rng.random_bool(0.5) {
            if from.parent() == to.parent() {
                state.place(from)?.0.rename(from_name, to_name);
            } else {
                state.place(from)?.0.unlink(from_name);
                state.place(to)?.0.link(to_name, file);
            }
        }
        outcome.into_result()
    }

    fn unlink(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let outcome = state.begin(self.process, DiskOpKind::Unlink)?;
        let (names, name) = state.place(path)?;
        if names.get(&name).is_none() {
            return Err(ErrorKind::NotFound.into());
        }
        if outcome == DiskCallOutcome::Done || state.rng.random_bool(0.5) {
            state.place(path)?.0.unlink(name);
        }
        outcome.into_result()
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let outcome = state.begin(self.process, DiskOpKind::RemoveDir)?;
        if !state.list(dir)?.is_empty() {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }
        if outcome == DiskCallOutcome::Done || state.rng.random_bool(0.5) {
            state.dir_mut(dir)?.removed = true;
        }
        outcome.into_result()
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let outcome = state.begin(self.process, DiskOpKind::SyncDir)?;
        let names = &mut state.dir_mut(dir)?.names;
        match outcome {
            DiskCallOutcome::Done => {
                names.sync();
                state.sync_moves(dir);
                state
                    .dirs
                    .retain(|path, it| !it.removed || path.parent() != Some(dir));
                state.forget_files();
            }
            // In these two cases the sync never ran, so the changes stay unsynced. `EMFILE` (too
            // many open files) means that the directory could not even be opened.
            DiskCallOutcome::Stopped | DiskCallOutcome::Failed(libc::EMFILE) => {}
            DiskCallOutcome::Failed(_) => names.fail_sync(),
        }
        outcome.into_result()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut state = self.state.lock();
        state.begin(self.process, DiskOpKind::List)?.into_result()?;
        state.list(dir)
    }

    fn space(&self, _dir: &Path) -> io::Result<DiskSpace> {
        let mut state = self.state.lock();
        state
            .begin(self.process, DiskOpKind::Space)?
            .into_result()?;
        let total_bytes = state.capacity_bytes;
        Ok(DiskSpace {
            total_bytes,
            free_bytes: total_bytes.saturating_sub(state.used_bytes()),
            lacks_inodes: false,
        })
    }
}

/// An open file of one process.
struct Handle {
    state: Arc<Mutex<FaultDiskState>>,
    process: u64,
    file: SimulatedInodeNumber,
    path: PathBuf,
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Handle({})", self.path.display())
    }
}

impl File for Handle {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin(self.process, DiskOpKind::Read)?.into_result()?;
        state.open_file(self.file).pages.read(buffer, offset)
    }

    fn write_all_at(&self, buffers: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let mut outcome = state.begin(self.process, DiskOpKind::Write)?;
        let len: u64 = buffers.iter().map(|it| it.len() as u64).sum();
        let mut allowed = match outcome {
            DiskCallOutcome::Done => len,
            DiskCallOutcome::Stopped | DiskCallOutcome::Failed(_) => {
                state.rng.random_range(0..=len)
            }
        };
        // On a full disk, a write succeeds as far as there is space.
        let had = SimulatedFileContent::allocated(state.open_file(self.file).pages.len());
        let max_len = had + state.capacity_bytes.saturating_sub(state.used_bytes());
        if SimulatedFileContent::allocated(offset + allowed) > max_len {
            allowed = max_len.saturating_sub(offset).min(allowed);
            if outcome == DiskCallOutcome::Done {
                outcome = DiskCallOutcome::Failed(libc::ENOSPC);
            }
        }
        let pages = &mut state.open_file(self.file).pages;
        let accepted = pages.accept(offset, allowed);
        if accepted < allowed {
            allowed = accepted;
            if outcome == DiskCallOutcome::Done {
                outcome = DiskCallOutcome::Failed(libc::EIO);
            }
        }
        // The kernel fills a page from all buffers before it lets the page be written back.
        let parts: Vec<&[u8]> = buffers.iter().map(|buffer| &buffer[..]).collect();
        if allowed > 0 {
            pages.write(&parts.concat()[..allowed as usize], offset);
        }
        outcome.into_result()
    }

    fn sync(&self) -> io::Result<()> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let outcome = state.begin(self.process, DiskOpKind::Sync)?;
        let FaultDiskState { files, rng, .. } = state;
        let pages = &mut files
            .get_mut(&self.file)
            .expect("an open file is never freed")
            .pages;
        match outcome {
            DiskCallOutcome::Done => pages.sync(),
            DiskCallOutcome::Stopped => {}
            DiskCallOutcome::Failed(_) => pages.fail_sync(rng),
        }
        outcome.into_result()
    }

    fn len(&self) -> io::Result<u64> {
        let mut state = self.state.lock();
        state.alive(self.process)?;
        Ok(state.open_file(self.file).pages.len())
    }

    fn drop_cache(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        state
            .begin(self.process, DiskOpKind::DropCache)?
            .into_result()?;
        state.open_file(self.file).pages.drop_cache();
        Ok(())
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        if state.process == self.process {
            let inode = state.open_file(self.file);
            inode.handles -= 1;
            if inode.handles == 0 {
                state.forget_files();
            }
        }
    }
}

impl FaultDiskState {
    fn alive(&self, process: u64) -> io::Result<()> {
        if self.stopped || self.process != process {
            Err(stopped_error())
        } else {
            Ok(())
        }
    }

    fn begin(&mut self, process: u64, op: DiskOpKind) -> io::Result<DiskCallOutcome> {
        self.alive(process)?;
        *self.counts.entry(op).or_default() += 1;
        if op.is_step() {
            self.steps += 1;
            if self.stop_at == Some(self.steps) {
                self.stopped = true;
                return Ok(DiskCallOutcome::Stopped);
            }
        }
        let mut outcome = DiskCallOutcome::Done;
        for fault in self.faults.iter_mut().filter(|fault| fault.op == op) {
            if fault.skip > 0 {
                fault.skip -= 1;
            } else if outcome == DiskCallOutcome::Done {
                outcome = DiskCallOutcome::Failed(fault.errno);
                fault.times = fault.times.saturating_sub(1);
            }
        }
        self.faults.retain(|fault| fault.times > 0);
        Ok(outcome)
    }

    fn end_process(&mut self) {
        self.process += 1;
        self.stopped = false;
        self.stop_at = None;
        self.faults.clear();
        self.files.values_mut().for_each(|inode| inode.handles = 0);
        self.forget_files();
    }

    fn dir_mut(&mut self, dir: &Path) -> io::Result<&mut Dir> {
        let found = self.dirs.get_mut(dir).filter(|it| !it.removed);
        found.ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// Returns the table of names of the directory that contains `path`, and the file name of
    /// `path`.
    fn place(&mut self, path: &Path) -> io::Result<(&mut SimulatedDirectoryNames, OsString)> {
        let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(ErrorKind::InvalidInput.into());
        };
        Ok((&mut self.dir_mut(dir)?.names, name.into()))
    }

    fn number(&mut self, path: &Path) -> Option<SimulatedInodeNumber> {
        let (names, name) = self.place(path).ok()?;
        names.get(&name)
    }

    fn inode_mut(&mut self, path: &Path) -> Option<&mut Inode> {
        let file = self.number(path)?;
        self.files.get_mut(&file)
    }

    fn open_file(&mut self, file: SimulatedInodeNumber) -> &mut Inode {
        self.files
            .get_mut(&file)
            .expect("an open file is never freed")
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let found = self
            .dirs
            .get(dir)
            .filter(|it| !it.removed)
            .ok_or(ErrorKind::NotFound)?;
        let mut paths: Vec<PathBuf> = found.names.live().map(|(name, _)| dir.join(name)).collect();
        let below = self
            .dirs
            .iter()
            .filter(|(path, it)| !it.removed && path.parent() == Some(dir));
        paths.extend(below.map(|(path, _)| path.clone()));
        paths.sort_unstable();
        Ok(paths)
    }

    fn used_bytes(&self) -> u64 {
        self.files
            .values()
            .map(|inode| SimulatedFileContent::allocated(inode.pages.len()))
            .sum()
    }

    /// Frees the files that are unreachable: they have no open handle, no name, and no name that a
    /// crash could restore.
    fn forget_files(&mut self) {
        let named: BTreeSet<SimulatedInodeNumber> = self
            .dirs
            .values()
            .flat_map(|dir| dir.names.files())
            .collect();
        self.files
            .retain(|file, inode| inode.handles > 0 || named.contains(file));
    }
}

fn stopped_error() -> io::Error {
    io::Error::other("the machine has stopped")
}

#[cfg(test)]
mod tests;
