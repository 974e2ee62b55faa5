//! The names in one directory of the simulated disk: the names that processes see, the durable
//! names that survive a power cut, and the changes that are not synced yet.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;

use rand::Rng;

use super::PowerCutLoss;

/// Number of a file on its disk. Names are reused, numbers are not.
pub(super) type SimulatedInodeNumber = u64;

#[derive(Debug, Clone, Default)]
pub(super) struct SimulatedDirectoryNames {
    live: BTreeMap<OsString, SimulatedInodeNumber>,
    durable: BTreeMap<OsString, SimulatedInodeNumber>,
    pending: Vec<Change>,
    /// True if a sync of the directory has failed. After such a failure, a real file system must be
    /// mounted again, which discards what was not synced. So `kill` then drops the directory's
    /// unsynced changes.
    failed: bool,
}

#[derive(Debug, Clone)]
enum Change {
    Link(OsString, SimulatedInodeNumber),
    Unlink(OsString),
    Rename(OsString, OsString),
}

impl SimulatedDirectoryNames {
    pub(super) fn get(&self, name: &OsString) -> Option<SimulatedInodeNumber> {
        self.live.get(name).copied()
    }

    pub(super) fn live(&self) -> impl Iterator<Item = (&OsString, SimulatedInodeNumber)> {
        self.live.iter().map(|(name, file)| (name, *file))
    }

    pub(super) fn link(&mut self, name: OsString, file: SimulatedInodeNumber) {
        self.change(Change::Link(name, file));
    }

    pub(super) fn unlink(&mut self, name: OsString) {
        self.change(Change::Unlink(name));
    }

    pub(super) fn rename(&mut self, from: OsString, to: OsString) {
        self.change(Change::Rename(from, to));
    }

    pub(super) fn sync(&mut self) {
        for change in std::mem::take(&mut self.pending) {
            change.apply(&mut self.durable);
        }
    }

    /// Simulates a failed sync. The pending changes stay visible to the process, but no later sync
    /// makes them durable.
    pub(super) fn fail_sync(&mut self) {
        self.pending.clear();
        self.failed = true;
    }

    /// Handles the end of a process without a power cut. Unsynced changes are lost only if a sync
    /// has failed.
    pub(super) fn kill(&mut self) {
        if std::mem::take(&mut self.failed) {
            self.live = self.durable.clone();
            self.pending.clear();
        }
    }

    /// Cuts the power. Keeps a random set of the unsynced changes. If a change is lost, later
    /// changes of the same names are lost as well.
    pub(super) fn crash(&mut self, loss: &mut PowerCutLoss, rng: &mut dyn Rng) {
        let mut unsettled = BTreeSet::new();
        for change in std::mem::take(&mut self.pending) {
            let kept = loss.keeps(rng) && change.names().all(|name| !unsettled.contains(name));
            if kept {
                change.apply(&mut self.durable);
            } else {
                unsettled.extend(change.names().cloned());
            }
        }
        self.live = self.durable.clone();
        self.failed = false;
    }

    /// Every file that has a name, or may have one after a crash.
    pub(super) fn files(&self) -> impl Iterator<Item = SimulatedInodeNumber> {
        let linked = self.pending.iter().filter_map(|change| match change {
            Change::Link(_, file) => Some(*file),
            _ => None,
        });
        self.live
            .values()
            .chain(self.durable.values())
            .copied()
            .chain(linked)
    }

    pub(super) fn has_unsynced(&self) -> bool {
        !self.pending.is_empty()
    }

    fn change(&mut self, change: Change) {
        change.apply(&mut self.live);
        self.pending.push(change);
    }
}

impl Change {
    fn apply(&self, names: &mut BTreeMap<OsString, SimulatedInodeNumber>) {
        match self {
            Change::Link(name, file) => {
                names.insert(name.clone(), *file);
            }
            Change::Unlink(name) => {
                names.remove(name);
            }
            Change::Rename(from, to) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
        }
    }

    fn names(&self) -> impl Iterator<Item = &OsString> {
        let (one, other) = match self {
            Change::Link(name, _) | Change::Unlink(name) => (name, None),
            Change::Rename(from, to) => (from, Some(to)),
        };
        std::iter::once(one).chain(other)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    fn seen(names: &SimulatedDirectoryNames) -> Vec<(String, SimulatedInodeNumber)> {
        names
            .live()
            .map(|(name, file)| (name.to_string_lossy().into_owned(), file))
            .collect()
    }

    fn outcomes(names: &SimulatedDirectoryNames) -> BTreeSet<Vec<(String, SimulatedInodeNumber)>> {
        (0..200)
            .map(|seed| {
                let mut rng = SmallRng::seed_from_u64(seed);
                let mut crashed = names.clone();
                crashed.crash(&mut PowerCutLoss::draw(&mut rng), &mut rng);
                seen(&crashed)
            })
            .collect()
    }

    #[test]
    fn a_rename_is_atomic() {
        let mut names = SimulatedDirectoryNames::default();
        names.link("tmp".into(), 1);
        names.sync();
        names.rename("tmp".into(), "name".into());
        let expected = [vec![("tmp".into(), 1)], vec![("name".into(), 1)]];
        assert_eq!(outcomes(&names), BTreeSet::from(expected));
    }

    #[test]
    fn unsynced_names_of_different_files_are_lost_independently() {
        let mut names = SimulatedDirectoryNames::default();
        names.link("a".into(), 1);
        names.link("b".into(), 2);
        let expected = [
            vec![],
            vec![("a".into(), 1)],
            vec![("b".into(), 2)],
            vec![("a".into(), 1), ("b".into(), 2)],
        ];
        assert_eq!(outcomes(&names), BTreeSet::from(expected));
    }

    #[test]
    fn a_lost_change_loses_later_changes_of_the_same_name() {
        let mut names = SimulatedDirectoryNames::default();
        names.link("tmp".into(), 1);
        names.rename("tmp".into(), "name".into());
        names.unlink("name".into());
        let expected = [vec![], vec![("tmp".into(), 1)], vec![("name".into(), 1)]];
        assert_eq!(outcomes(&names), BTreeSet::from(expected));
    }

    #[test]
    fn a_later_sync_does_not_recover_what_a_failed_sync_lost() {
        let mut names = SimulatedDirectoryNames::default();
        names.link("a".into(), 1);
        names.fail_sync();
        names.link("b".into(), 2);
        names.sync();
        assert_eq!(seen(&names).len(), 2);
        assert_eq!(outcomes(&names), BTreeSet::from([vec![("b".into(), 2)]]));
        names.kill();
        assert_eq!(seen(&names), [("b".into(), 2)]);
    }
}
