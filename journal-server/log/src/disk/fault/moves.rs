//! Renames of directories on the simulated disk. Such a rename is atomic, and a power cut may undo
//! it until both parent directories are synced.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rand::{Rng, RngExt};

use super::{DiskCallOutcome, DiskOpKind, FaultDiskState, PowerCutLoss};

/// A rename of a directory that is not durable yet.
#[derive(Debug, Clone)]
pub(super) struct PendingRename {
    from: PathBuf,
    to: PathBuf,
    unsynced_parents: Vec<PathBuf>,
}

impl FaultDiskState {
    pub(super) fn move_dir(&mut self, process: u64, from: &Path, to: &Path) -> io::Result<()> {
        let outcome = self.begin(process, DiskOpKind::Rename)?;
        self.dir_mut(from)?;
        self.place(to)?;
        if self.dirs.contains_key(to) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        if outcome == DiskCallOutcome::Done || self.rng.random_bool(0.5) {
            self.move_tree(from, to);
            let unsynced_parents = [from, to]
                .into_iter()
                .filter_map(Path::parent)
                .map(Path::to_owned)
                .collect();
            self.moves.push(PendingRename {
                from: from.to_owned(),
                to: to.to_owned(),
                unsynced_parents,
            });
        }
        outcome.into_result()
    }

    pub(super) fn sync_moves(&mut self, synced: &Path) {
        self.moves.retain_mut(|it| {
            it.unsynced_parents.retain(|parent| parent != synced);
            !it.unsynced_parents.is_empty()
        });
    }

    /// Undoes a random set of the unsynced renames. A rename stays if its old name is in use again.
    pub(super) fn crash_moves(&mut self, loss: &mut PowerCutLoss, rng: &mut dyn Rng) {
        for PendingRename { from, to, .. } in std::mem::take(&mut self.moves).into_iter().rev() {
            if !loss.keeps(rng) && !self.dirs.contains_key(&from) {
                self.move_tree(&to, &from);
            }
        }
    }

    fn move_tree(&mut self, from: &Path, to: &Path) {
        let moved = |path: PathBuf| match path.strip_prefix(from) {
            Ok(rest) => to.components().chain(rest.components()).collect(),
            Err(_) => path,
        };
        self.dirs = std::mem::take(&mut self.dirs)
            .into_iter()
            .map(|(path, dir)| (moved(path), dir))
            .collect();
    }
}
