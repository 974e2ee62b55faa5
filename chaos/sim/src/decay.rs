//! A disk that keeps failing during a repair.
//!
//! A repair rewrites a damaged segment in one blocking call, so no task of the simulation can
//! inject a fault in the middle of it. This file system wrapper does: it recognizes a repair by the
//! temporary file beside the segment, and injects one fault into each of the next repairs.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use journal_log::disk::fault::{DiskFault, DiskOpKind, FaultDisk};
use journal_log::disk::{DiskSpace, File, Fs};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;

use super::flip::{self, Damage};
use super::trace::Trace;

/// The faults that a machine's next repairs will meet. Clones share their state.
#[derive(Clone)]
pub struct Decay(Arc<Mutex<State>>);

struct State {
    name: String,
    trace: Trace,
    rng: StdRng,
    /// The number of repairs that still get a fault.
    left: u32,
    /// The number of repairs that got one.
    disturbed: u32,
}

impl Decay {
    pub fn new(name: String, trace: Trace, rng: StdRng) -> Decay {
        Decay(Arc::new(Mutex::new(State {
            name,
            trace,
            rng,
            left: 0,
            disturbed: 0,
        })))
    }

    /// Injects a fault into each of the next `repairs` repairs.
    pub fn disturb(&self, repairs: u32) {
        self.0.lock().left = repairs;
    }

    /// The number of repairs that have met a fault so far.
    pub fn disturbed(&self) -> u32 {
        self.0.lock().disturbed
    }

    /// Mounts the disk for a new process.
    pub fn mount(&self, disk: FaultDisk, data_dir: &'static Path) -> Arc<dyn Fs> {
        Arc::new(DecayingFs {
            fs: disk.mount(),
            disk,
            data_dir,
            decay: self.clone(),
        })
    }
}

impl std::fmt::Debug for Decay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Decay")
    }
}

#[derive(Debug)]
struct DecayingFs {
    fs: Arc<dyn Fs>,
    disk: FaultDisk,
    data_dir: &'static Path,
    decay: Decay,
}

impl DecayingFs {
    /// Injects a fault into the repair that has just created `file`, at `new`, to replace the
    /// segment `old`.
    fn disturb(&self, old: &Path, new: &Path, file: Arc<dyn File>) -> Arc<dyn File> {
        let State {
            name,
            trace,
            rng,
            left,
            disturbed,
        } = &mut *self.decay.0.lock();
        (*left, *disturbed) = (*left - 1, *disturbed + 1);
        let log = |what: String| {
            trace.event(format_args!(
                "FAULT {name} repairs {}: {what}",
                old.display()
            ))
        };
        match rng.random_range(0..8) {
            0..3 => {
                // The first reads of a repair copy the old file, and the later ones check the new
                // file.
                let skip = rng.random_range(0..10);
                let times = rng.random_range(1..5);
                log(format!("{times} reads fail after {skip} successful ones"));
                self.disk.fail(DiskFault {
                    times,
                    ..DiskFault::eio(DiskOpKind::Read, skip)
                });
            }
            kind @ 3..6 => {
                let damage = if kind == 3 {
                    Damage::UnreadablePage
                } else {
                    Damage::Flip
                };
                let at = flip::within(&self.disk, self.data_dir, &[old.to_owned()], damage, rng)
                    .map(|(_, at)| at);
                log(format!("{damage:?} at {at:?} of the old file"));
            }
            _ => {
                log("a bit of the new file flips".to_owned());
                let flip = Mutex::new(Some((rng.random(), 1 << rng.random_range(0..8))));
                return Arc::new(NewFile {
                    file,
                    disk: self.disk.clone(),
                    path: new.to_owned(),
                    flip,
                });
            }
        }
        file
    }
}

impl Fs for DecayingFs {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.fs.create_dir(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.fs.open(path)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = self.fs.create(path)?;
        if self.decay.0.lock().left == 0
            || path.extension().is_none_or(|extension| extension != "tmp")
        {
            return Ok(file);
        }
        let old = path.with_extension("seg");
        let is_repair = path
            .parent()
            .is_some_and(|dir| self.disk.files(dir).contains(&old));
        Ok(if is_repair {
            self.disturb(&old, path, file)
        } else {
            file
        })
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
        self.fs.sync_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.fs.list(dir)
    }

    fn space(&self, dir: &Path) -> io::Result<DiskSpace> {
        self.fs.space(dir)
    }
}

/// The new file of a repair. One of its bits flips after it is written, just before the repair
/// reads it back.
#[derive(Debug)]
struct NewFile {
    file: Arc<dyn File>,
    disk: FaultDisk,
    path: PathBuf,
    /// The place of the flip, as a share of the file's length, and the bit. `None` once the bit has
    /// flipped.
    flip: Mutex<Option<(f64, u8)>>,
}

impl File for NewFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, buffers: &[io::IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.file.write_all_at(buffers, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn drop_cache(&self) -> io::Result<()> {
        if let Some((share, mask)) = self.flip.lock().take() {
            self.disk
                .flip(&self.path, (self.file.len()? as f64 * share) as u64, mask);
        }
        self.file.drop_cache()
    }
}
