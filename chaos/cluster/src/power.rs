//! Power cuts (power loss) on a real file system.
//!
//! Each node and each server keeps its data on a disk of its own, which is ext4 or xfs on a loop
//! device. A cut kills all processes, and shuts the file systems down without a flush, so the page
//! cache is lost. Whatever has reached the loop device stays, so a cut does not model a disk's own
//! cache.
//!
//! The disks are mounted in a mount namespace that only the test's thread and its children are in.
//! The kernel removes the mounts and frees the loop devices when they have ended, even if the test
//! is killed. So use such a deployment only on the thread that has prepared it, as all tasks of a
//! `#[tokio::test]` do.
//!
//! Many steps of a server are too short for a test to hit them from outside. So a preloaded library
//! (`shim/halt.c`) halts the server at a line of its log, and the test then cuts the power.

use std::cell::Cell;
use std::fs::{self, File, Permissions};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::SystemTime;

use anyhow::{Context, anyhow, ensure};

use crate::deployment::{Deployment, Setup};
use crate::eventually::eventually;
use crate::node::Node;
use crate::process::Signal;
use crate::server::Server;
use crate::skipped::skipped;
use crate::tool::run;

/// The size of a disk in bytes. It is well above the gigabyte that a node keeps free. The image is
/// sparse.
const DISK_BYTES: u64 = 4 << 30;
/// The size in bytes of a block of the file system, and of the ranges that are written back.
const BLOCK_BYTES: usize = 4096;
/// The major number of Linux's loop devices.
const LOOP_MAJOR: u32 = 7;

thread_local! {
    static HAS_OWN_MOUNTS: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread is in a mount namespace of its own.
pub(crate) fn has_own_mounts() -> bool {
    HAS_OWN_MOUNTS.get()
}

fn enter_own_mounts() -> anyhow::Result<()> {
    if !has_own_mounts() {
        sys::unshare_mounts().context("cannot make a mount namespace")?;
        // Otherwise a mount below a shared one would appear on the host, too.
        succeed(Command::new("mount").args(["--make-rprivate", "/"]))?;
        HAS_OWN_MOUNTS.set(true);
    }
    Ok(())
}

/// What a power cut does to the data that no process has synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unsynced {
    /// It is lost, unless the kernel has happened to write it.
    Lost,
    /// A random half of the dirty pages and all changes of names are written first, as the kernel
    /// may do at any time.
    PartlyKept,
}

impl Unsynced {
    pub fn random() -> Unsynced {
        if rand::random() {
            Unsynced::Lost
        } else {
            Unsynced::PartlyKept
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    pub const ALL: [FileSystem; 2] = [FileSystem::Ext4, FileSystem::Xfs];

    fn format(self, image: &Path) -> anyhow::Result<()> {
        let (program, flags) = match self {
            // Few inodes and a small journal, because the image may be in memory.
            FileSystem::Ext4 => (
                "mkfs.ext4",
                format!("-q -b {BLOCK_BYTES} -N 20000 -J size=16"),
            ),
            FileSystem::Xfs => ("mkfs.xfs", format!("-q -b size={BLOCK_BYTES}")),
        };
        succeed(Command::new(program).args(flags.split(' ')).arg(image))
    }

    /// `discard` keeps the image small. Without `noauto_da_alloc`, ext4 would itself write out a
    /// file that a program renames over another without a sync.
    fn mount_flags(self) -> [&'static str; 4] {
        match self {
            FileSystem::Ext4 => ["-t", "ext4", "-o", "loop,discard,noauto_da_alloc"],
            FileSystem::Xfs => ["-t", "xfs", "-o", "loop,discard"],
        }
    }
}

impl Setup {
    /// Like [`Setup::prepare`], with disks whose power can be cut. With
    /// [`Setup::stores_in_memory`], an adapter's disk holds only its record, as in the package's
    /// unit. Returns `None`, and reports a skipped test, if this machine cannot have such disks.
    pub async fn prepare_on_disks(self) -> anyhow::Result<Option<Deployment>> {
        let mut deployment = self.prepare().await?;
        let prepared = deployment
            .mount_disks()
            .and_then(|()| deployment.preload_halt());
        if let Err(error) = prepared {
            skipped(&format!(
                "power cuts need root, loop devices, mkfs.ext4, mkfs.xfs and a C compiler: {error:#}"
            ));
            return Ok(None);
        }
        Ok(Some(deployment))
    }
}

/// The calls for a deployment from [`Setup::prepare_on_disks`].
impl Deployment {
    /// From their next start on, each node and server halts with all its processes once it has
    /// logged this text. `None` ends that. Stock etcd never halts, because it loads no library.
    pub fn halt_at(&self, text: Option<&str>) {
        self.set_variable_everywhere("HALT_AT", text.unwrap_or_default());
    }

    /// Starts everything, and returns when a node or a server has halted at this text of its log.
    pub async fn start_until(&self, text: &str) -> anyhow::Result<()> {
        let read = |log: &Path| fs::read(log).unwrap_or_default();
        let logs = self.logs();
        let lengths: Vec<usize> = logs.iter().map(|log| read(log).len()).collect();
        let is_logged = async || {
            logs.iter()
                .zip(&lengths)
                .any(|(log, length)| String::from_utf8_lossy(&read(log)[*length..]).contains(text))
        };
        let what = format!("a process logs `{text}`");
        self.halt_at(Some(text));
        let halted = tokio::select! {
            Err(error) = self.start() => Err(error),
            logged = eventually(&what, is_logged) => logged,
        };
        self.halt_at(None);
        halted
    }

    /// Cuts the power of all nodes and servers at once, and mounts their disks again. Stores in
    /// memory are lost. Nothing runs afterwards.
    pub async fn cut_power(&self, unsynced: Unsynced) -> anyhow::Result<()> {
        ensure!(!self.disks.is_empty(), "the deployment has no disks");
        // The processes end first, because none outlives its machine's power to see a disk error.
        self.kill_all();
        for disk in &self.disks {
            disk.shut_down(unsynced)?;
        }
        for disk in &self.disks {
            disk.remount().await?;
        }
        for server in self.iter().filter(|server| has_store_in_memory(server)) {
            if server.data_dir().exists() {
                server.wipe()?;
            }
        }
        Ok(())
    }

    /// Kills all nodes and servers at once. Unlike a power cut, that keeps the page cache.
    pub fn kill_all(&self) {
        self.nodes().iter().for_each(Node::pause);
        self.iter().for_each(|server| server.send(Signal::Stop));
        self.nodes().iter().for_each(Node::kill9);
        self.iter().for_each(Server::kill9);
    }

    /// The logs of all nodes and servers.
    pub fn logs(&self) -> Vec<PathBuf> {
        let nodes = self.nodes().iter().map(Node::log);
        nodes.chain(self.iter().map(Server::log)).collect()
    }

    fn set_variable_everywhere(&self, name: &str, value: &str) {
        self.set_variable(name, value);
        for node in self.nodes() {
            node.set_variable(name, value);
        }
    }

    fn mount_disks(&mut self) -> anyhow::Result<()> {
        let nodes = self.nodes().iter().map(Node::dir);
        let dirs: Vec<PathBuf> = nodes.chain(self.iter().map(disk_of)).collect();
        for (dir, file_system) in dirs.into_iter().zip(FileSystem::ALL.iter().cycle()) {
            self.disks.push(Disk::create(dir, *file_system)?);
        }
        for adapter in self.iter().filter(|server| has_store_in_memory(server)) {
            adapter.set_flag("record-dir", &disk_of(adapter).to_string_lossy());
        }
        Ok(())
    }

    fn preload_halt(&self) -> anyhow::Result<()> {
        let library = self.path("halt.so");
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("shim/halt.c");
        let flags = ["-shared", "-fPIC", "-O2", "-o"];
        succeed(Command::new("cc").args(flags).arg(&library).arg(source))?;
        self.set_variable_everywhere("LD_PRELOAD", &library);
        // A line for stdout is written by the thread that logs it, so that thread takes no further
        // step. A line for stderr is queued, so a standalone node halts a little later.
        for server in self.iter() {
            server.set_flag("log-outputs", "stdout");
        }
        Ok(())
    }
}

/// Where a server's disk is mounted. It is the server's default data directory.
fn disk_of(server: &Server) -> PathBuf {
    server.home().join("data")
}

fn has_store_in_memory(server: &Server) -> bool {
    server.data_dir() != disk_of(server)
}

/// A mounted file system. Its image is a file beside the mount point.
#[derive(Debug)]
pub struct Disk {
    dir: PathBuf,
    file_system: FileSystem,
}

impl Disk {
    /// Mounts an empty disk at `dir`, in this thread's own mount namespace.
    pub fn create(dir: PathBuf, file_system: FileSystem) -> anyhow::Result<Disk> {
        Disk::with_size(dir, file_system, DISK_BYTES)
    }

    /// Like `create`, with a size in bytes.
    pub fn with_size(dir: PathBuf, file_system: FileSystem, bytes: u64) -> anyhow::Result<Disk> {
        enter_own_mounts()?;
        let disk = Disk { dir, file_system };
        fs::create_dir_all(&disk.dir)?;
        File::create(disk.image())?.set_len(bytes)?;
        file_system.format(&disk.image())?;
        disk.mount()?;
        let root = disk.root()?;
        root.set_permissions(Permissions::from_mode(0o700))?;
        root.sync_all()?;
        Ok(disk)
    }

    /// The mount point.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn image(&self) -> PathBuf {
        self.dir.with_extension("img")
    }

    fn mount(&self) -> anyhow::Result<()> {
        succeed(
            Command::new("mount")
                .args(self.file_system.mount_flags())
                .arg(self.image())
                .arg(&self.dir),
        )
    }

    /// Opens the root of the file system. Fails unless this thread sees the mount, because a
    /// shutdown would otherwise stop the file system of the host.
    fn root(&self) -> anyhow::Result<File> {
        let root = File::open(&self.dir)?;
        let device = root.metadata()?.dev();
        let host = fs::metadata(self.image())?.dev();
        ensure!(
            device != host && rustix::fs::major(device) == LOOP_MAJOR,
            "{} is not mounted from a loop device",
            self.dir.display()
        );
        Ok(root)
    }

    pub fn shut_down(&self, unsynced: Unsynced) -> anyhow::Result<()> {
        let root = self.root()?;
        if unsynced == Unsynced::PartlyKept {
            write_back_half(&self.dir).context("cannot write pages back")?;
            // The sync of any changed inode commits the file system's journal, with names and sizes.
            root.set_modified(SystemTime::now())?;
            root.sync_all()?;
        }
        sys::shut_down(&root).context("cannot shut the file system down")
    }

    /// Makes every write to the file system wait.
    pub(crate) fn freeze(&self) -> anyhow::Result<FrozenDisk> {
        self.root()?;
        let script = r#"fsfreeze --freeze "$0" || exit; echo; read _; fsfreeze --unfreeze "$0""#;
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(&self.dir);
        // In a group of its own, the shell outlives a Ctrl-C.
        command.process_group(0);
        let mut shell = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut printed = shell.stdout.take().context("the shell has no output")?;
        let frozen = FrozenDisk(shell);
        printed
            .read_exact(&mut [0])
            .context("fsfreeze has failed")?;
        Ok(frozen)
    }

    pub async fn remount(&self) -> anyhow::Result<()> {
        // A killed child of a child, such as `etcdutl`, may still have a file open.
        let unmount = async || run(Command::new("umount").arg(&self.dir));
        eventually("the disk is unmounted", unmount).await?;
        self.mount()
    }
}

impl Drop for Disk {
    /// Lets the deployment remove its directory. The unmount is lazy, because a killed process may
    /// still have a file open.
    fn drop(&mut self) {
        let _ = run(Command::new("umount").arg("--lazy").arg(&self.dir));
    }
}

/// A shell that thaws a disk when its input ends. That also happens if this process is killed.
pub(crate) struct FrozenDisk(Child);

impl Drop for FrozenDisk {
    fn drop(&mut self) {
        // `wait` closes the input first.
        let _ = self.0.wait();
    }
}

/// A tmpfs in this thread's own mount namespace.
#[derive(Debug)]
pub(crate) struct Tmpfs(PathBuf);

impl Tmpfs {
    pub fn mount(dir: PathBuf, bytes: u64) -> anyhow::Result<Tmpfs> {
        enter_own_mounts()?;
        fs::create_dir_all(&dir)?;
        let flags = ["-t", "tmpfs", "-o", &format!("size={bytes}"), "none"];
        succeed(Command::new("mount").args(flags).arg(&dir))?;
        Ok(Tmpfs(dir))
    }

    pub fn dir(&self) -> &Path {
        &self.0
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = run(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

/// Writes a random half of the blocks of all files below `dir` to the disk, if they are dirty.
fn write_back_half(dir: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            write_back_half(&entry.path())?;
        } else if metadata.is_file() {
            let file = File::open(entry.path())?;
            for offset in (0..metadata.len()).step_by(BLOCK_BYTES) {
                if rand::random() {
                    sys::begin_write_back(&file, offset, BLOCK_BYTES)?;
                }
            }
            sys::wait_for_write_back(&file)?;
        }
    }
    Ok(())
}

pub(crate) fn succeed(command: &mut Command) -> anyhow::Result<()> {
    let printed = run(command);
    printed
        .map(drop)
        .map_err(|printed| anyhow!("{command:?}: {}", printed.trim()))
}

/// System calls that the standard library does not offer.
#[allow(unsafe_code)]
mod sys {
    use std::fs::File;
    use std::io;
    use std::os::fd::AsRawFd;

    /// `EXT4_IOC_SHUTDOWN`, which equals `XFS_IOC_GOINGDOWN`.
    const SHUTDOWN: libc::c_ulong = 0x8004_587D;
    /// `EXT4_GOING_FLAGS_NOLOGFLUSH`, which writes neither data nor the file system's journal.
    const NO_FLUSH: u32 = 2;

    /// Moves this thread into a new mount namespace.
    pub fn unshare_mounts() -> io::Result<()> {
        // SAFETY: unshare does not access memory.
        check(unsafe { libc::unshare(libc::CLONE_NEWNS) })
    }

    /// Makes all further I/O of this file's file system fail, until it is mounted again.
    pub fn shut_down(file: &File) -> io::Result<()> {
        let flags = NO_FLUSH;
        // SAFETY: the request only reads one `u32`, which outlives the call, and the file is open.
        check(unsafe { libc::ioctl(file.as_raw_fd(), SHUTDOWN, &raw const flags) })
    }

    pub fn begin_write_back(file: &File, offset: u64, bytes: usize) -> io::Result<()> {
        sync_range(file, offset, bytes, libc::SYNC_FILE_RANGE_WRITE)
    }

    /// Waits for the writes that have begun, and begins no other.
    pub fn wait_for_write_back(file: &File) -> io::Result<()> {
        // A length of zero means the whole file.
        sync_range(file, 0, 0, libc::SYNC_FILE_RANGE_WAIT_BEFORE)
    }

    fn sync_range(file: &File, offset: u64, bytes: usize, flags: libc::c_uint) -> io::Result<()> {
        let file = file.as_raw_fd();
        // SAFETY: the call does not access memory, and the file is open.
        check(unsafe { libc::sync_file_range(file, offset as i64, bytes as i64, flags) })
    }

    fn check(result: libc::c_int) -> io::Result<()> {
        if result == 0 {
            Ok(())
        } else {
            Err(io::Error::last_os_error())
        }
    }
}
