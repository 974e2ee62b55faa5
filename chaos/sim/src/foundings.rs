//! Checks that no node id founds a log twice. A node that created a group's directory again after
//! it had removed it would be a voter that has forgotten its votes and its entries.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use journal_log::disk::{DiskSpace, File, Fs};
use parking_lot::Mutex;

use super::invariants::Invariants;
use super::node::GROUPS_DIR;

/// The directories that a machine's present node has removed. Clones share their state.
#[derive(Clone)]
pub struct Foundings {
    name: String,
    invariants: Invariants,
    removed: Arc<Mutex<BTreeSet<PathBuf>>>,
}

impl Foundings {
    pub fn new(name: String, invariants: Invariants) -> Foundings {
        Foundings {
            name,
            invariants,
            removed: Arc::default(),
        }
    }

    /// Call this if the disk has lost synced data, because its node then cannot know better.
    pub fn forget(&self) {
        self.removed.lock().clear();
    }

    pub fn watch(&self, fs: Arc<dyn Fs>) -> Arc<dyn Fs> {
        let foundings = self.clone();
        Arc::new(WatchedFs { fs, foundings })
    }

    fn on_created(&self, dir: &Path) {
        // Only a node with a new id creates the catalogue's log.
        if dir == Path::new(GROUPS_DIR).join("0") {
            self.forget();
        } else if self.removed.lock().remove(dir) {
            let why = format!("{} founds {} a second time", self.name, dir.display());
            self.invariants.violated(why);
        }
    }
}

impl std::fmt::Debug for Foundings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Foundings")
    }
}

#[derive(Debug)]
struct WatchedFs {
    fs: Arc<dyn Fs>,
    foundings: Foundings,
}

impl Fs for WatchedFs {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.fs.create_dir(dir)?;
        self.foundings.on_created(dir);
        Ok(())
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.fs.remove_dir(dir)?;
        if dir.parent() == Some(Path::new(GROUPS_DIR)) {
            self.foundings.removed.lock().insert(dir.to_owned());
        }
        Ok(())
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.fs.open(path)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.fs.create(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.fs.rename(from, to)
    }

    fn unlink(&self, path: &Path) -> io::Result<()> {
        self.fs.unlink(path)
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
