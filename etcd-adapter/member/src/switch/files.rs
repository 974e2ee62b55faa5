//! A member's durable state in a switch, and the changes between its states.
//!
//! `member/snap` says which engine may start, and each change of it is one atomic rename:
//!
//! | `member/snap` | May start |
//! |---|---|
//! | a directory | stock etcd |
//! | a file, the guard file | the adapter |
//! | a guard file that names an attempt ([`UndecidedAttempt`]) | neither, until the attempt's verdict has been read |
//!
//! That rename is the last step of a commit and of an abort. The steps before it may be
//! repeated, so a member that crashes reads the verdict again, and begins anew.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_replica::directory::StoreDirectory;
use etcd_replica::env::DataDirectory;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::rule::{MemberNodeId, SwitchTerms, SwitchVerdict};
use crate::directory::{
    DirectoryState, ETCD_SNAP, MemberDirectory, MemberOrigin, MemberOriginRecord, NodePlan,
    create_dir, rename,
};
use crate::settings::{MemberSettings, ServingEngine};

/// The line of a guard file that names an attempt begins with this.
const UNDECIDED: &str = "undecided: ";
/// The line of a guard file that commits a takeover begins with this, and continues with the
/// member's record.
const TAKEN_OVER: &str = "taken over: ";
/// The plan of a provisional node: one that holds nothing of value, because etcd has the data.
const PROVISIONAL: &str = "switch-node.json";
/// Why the last attempt has failed, or that one is under way.
const TRIED: &str = "switch-tried";
/// The files that stock etcd gets when the rollback commits.
const NEXT: &str = "etcd-next";
/// What the rollback has kept of the journal, see [`JournalKeptByRollback`].
const KEPT: &str = "switch-kept.json";
/// Temporary copies of the data.
const WORK: &str = "switch-work";
/// The rate at which a copy is deleted beside a running etcd, in bytes per second.
const DELETED_BYTES_PER_SECOND: f64 = 400e6;

/// The attempt in which this member may have said `Checked`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UndecidedAttempt {
    /// The lineage of the journal `switch`. In another journal, the same position would be another
    /// attempt.
    pub lineage: u64,
    pub attempt: u64,
    pub node: MemberNodeId,
    pub plan: NodePlan,
    pub terms: SwitchTerms,
}

/// Names the journal and the store that the rollback keeps until stock etcd has served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JournalKeptByRollback {
    /// The lineage of the journal `switch`, which identifies the cluster of the nodes.
    pub lineage: u64,
    pub nodes: Vec<String>,
    /// The key of the journal that the store's record names.
    pub store: Option<u64>,
}

pub struct SwitchFiles<'a> {
    directory: MemberDirectory,
    settings: &'a MemberSettings,
}

impl<'a> SwitchFiles<'a> {
    pub fn of(settings: &'a MemberSettings) -> SwitchFiles<'a> {
        SwitchFiles {
            directory: MemberDirectory::of(settings),
            settings,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.member.join(name)
    }

    pub fn database(&self) -> PathBuf {
        self.path("snap/db")
    }

    pub fn tried(&self) -> PathBuf {
        self.path(TRIED)
    }

    pub fn work(&self) -> PathBuf {
        self.path(WORK)
    }

    /// The log of `etcd-next`. It is on the file system of etcd's log, so that it can be renamed.
    fn next_wal(&self) -> PathBuf {
        self.settings
            .wal_dir
            .as_ref()
            .map_or_else(|| self.path(NEXT).join("wal"), |dir| dir.join(NEXT))
    }

    /// The attempt that the guard file names. Fails if the directory does not show which engine has
    /// the data.
    pub fn undecided(&self) -> anyhow::Result<Option<UndecidedAttempt>> {
        let guard_file = self.path("snap");
        let root = self.directory.root.display();
        if self.directory.is_guarded() {
            return self.note(UNDECIDED);
        }
        let state = self.directory.state()?;
        let names = if matches!(state, DirectoryState::Journal(_)) {
            [NEXT, PROVISIONAL]
        } else {
            [NEXT, ETCD_SNAP]
        };
        ensure!(
            guard_file.try_exists()? || !names.iter().any(|name| self.path(name).exists()),
            "{} was deleted during a switch: remove this member, and add it again",
            guard_file.display()
        );
        ensure!(
            state != DirectoryState::Etcd
                || self.provisional()?.is_some()
                || self.directory.node_file()?.is_none(),
            "{root} holds both etcd's data and a journal that replaced it: move one away (the journal is {})",
            self.directory.node.display()
        );
        Ok(None)
    }

    pub fn provisional(&self) -> anyhow::Result<Option<NodePlan>> {
        self.directory.read(PROVISIONAL)
    }

    /// How the member's node starts, whether it is provisional or not.
    pub fn plan(&self) -> anyhow::Result<Option<NodePlan>> {
        match self.directory.state()? {
            DirectoryState::Journal(record) => Ok(record.node),
            _ => self.provisional(),
        }
    }

    /// Deletes the provisional node, which must have stopped, and records the plan of the next one.
    pub fn renew_node(&self, plan: &NodePlan) -> anyhow::Result<()> {
        let is_provisional =
            self.undecided()?.is_none() && self.directory.state()? == DirectoryState::Etcd;
        ensure!(
            is_provisional,
            "only a node beside etcd's data may be deleted"
        );
        // A node that is half deleted must never start, so the rename comes first.
        let old = self.directory.node.with_extension("old");
        remove(&old)?;
        unless_absent(rename(&self.directory.node, &old))?;
        remove(&old)?;
        self.forget_kept()?;
        self.directory.write(PROVISIONAL, plan)
    }

    pub fn kept(&self) -> anyhow::Result<Option<JournalKeptByRollback>> {
        self.directory.read(KEPT)
    }

    pub fn forget_kept(&self) -> anyhow::Result<()> {
        self.directory.remove(KEPT)
    }

    fn store_key(&self) -> io::Result<Option<u64>> {
        Ok(self.adapter().record()?.map(|record| record.identity.key))
    }

    /// Deletes the store that the rollback has kept. If `member` comes from a backup,
    /// `ETCD_STORE_DIR` may hold another store, which is set aside.
    pub fn clear_kept_store(&self, key: Option<u64>) -> io::Result<()> {
        if self.store_key()? == key {
            self.adapter().clear()
        } else {
            self.clear_adapter()
        }
    }

    /// Keeps this member out of further attempts, until the operator deletes the file.
    pub fn set_tried(&self, why: &str) -> anyhow::Result<()> {
        let text = format!("{why}\n");
        self.directory.write_text(TRIED, &text).or_else(|error| {
            // A full disk has no room for a second file, but the first block of this one can be
            // overwritten.
            let file = File::options()
                .write(true)
                .open(self.tried())
                .map_err(|_| error)?;
            let written = file.write_at(text.as_bytes(), 0)?;
            file.set_len(written as u64)?;
            Ok(file.sync_all()?)
        })
    }

    pub fn forget_tried(&self) -> anyhow::Result<()> {
        self.directory.remove(TRIED)
    }

    pub fn why_tried(&self) -> Option<String> {
        match fs::read_to_string(self.tried()) {
            Ok(why) => Some(why.trim().to_owned()),
            Err(error) => (error.kind() != ErrorKind::NotFound).then(|| error.to_string()),
        }
    }

    fn adapter(&self) -> StoreDirectory {
        StoreDirectory::below(&self.settings.config.data_dir)
    }

    /// Empties the adapter's directory. A store that has served is set aside, because after
    /// `member` was restored from a snapshot, a store in `ETCD_STORE_DIR` may be the last copy of
    /// later writes.
    pub fn clear_adapter(&self) -> io::Result<()> {
        if let Some(record) = self.adapter().record()? {
            unless_absent(self.adapter().set_aside(&record).map(drop))?;
        }
        self.adapter().clear()
    }

    /// Makes the data directory that `etcdutl` has restored durable, as `etcd-next`.
    pub fn set_next(&self, restored: &Path) -> io::Result<()> {
        let next = self.path(NEXT);
        let wal = self.next_wal();
        remove(&wal)?;
        remove(&next)?;
        rename(&restored.join("member"), &next)?;
        if self.settings.wal_dir.is_some() {
            create_dir(&wal)?;
            for file in fs::read_dir(next.join("wal"))? {
                let file = file?;
                fs::copy(file.path(), wal.join(file.file_name()))?;
            }
        }
        for dir in [&next.join("snap"), &wal] {
            fs::read_dir(dir)?.try_for_each(|file| File::open(file?.path())?.sync_all())?;
            File::open(dir)?.sync_all()?;
        }
        File::open(next)?.sync_all()
    }

    /// From here on, neither engine starts before the attempt's verdict has been read. Call it
    /// before saying `Checked`.
    pub fn guard(&self, undecided: &UndecidedAttempt) -> anyhow::Result<()> {
        self.directory
            .set_guard_file(&format!("{UNDECIDED}{}", serde_json::to_string(undecided)?))
    }

    /// Carries out the verdict of the attempt that the guard file names.
    pub fn settle(
        &self,
        undecided: &UndecidedAttempt,
        verdict: &SwitchVerdict,
    ) -> anyhow::Result<()> {
        let directory = &self.directory;
        match (verdict, undecided.terms.to) {
            (SwitchVerdict::Committed, ServingEngine::Journal) => {
                self.commit(&self.record(undecided))
            }
            (SwitchVerdict::Committed, ServingEngine::Etcd) => {
                create_dir(&directory.wal)?;
                for file in fs::read_dir(self.next_wal())? {
                    let file = file?;
                    rename(&file.path(), &directory.wal.join(file.file_name()))?;
                }
                unless_absent(rename(&self.path(NEXT).join("snap"), &self.path(ETCD_SNAP)))?;
                let nodes = undecided.terms.nodes.values().cloned().collect();
                directory.write(
                    KEPT,
                    &JournalKeptByRollback {
                        lineage: undecided.lineage,
                        nodes,
                        store: self.store_key()?,
                    },
                )?;
                directory.write(PROVISIONAL, &undecided.plan)?;
                directory.remove(TRIED)?;
                directory.remove_record()?;
                self.remove_guard_file()
            }
            (SwitchVerdict::Aborted(_), ServingEngine::Journal) => self.remove_guard_file(),
            (SwitchVerdict::Aborted(_), ServingEngine::Etcd) => directory.set_guard_file(""),
        }
    }

    /// Gives a guarded directory to the journal. Can be repeated, until the last step has removed
    /// the guard file's note.
    fn commit(&self, record: &MemberOriginRecord) -> anyhow::Result<()> {
        self.directory.keep_etcd_files()?;
        self.directory.keep_record(record)?;
        self.directory.remove(PROVISIONAL)?;
        self.directory.remove(TRIED)?;
        self.directory.set_guard_file("")
    }

    /// Commits the takeover of a single member, which needs no verdict.
    pub fn take_over(&self, record: &MemberOriginRecord) -> anyhow::Result<()> {
        self.directory
            .set_guard_file(&format!("{TAKEN_OVER}{}", serde_json::to_string(record)?))?;
        self.commit(record)
    }

    /// Completes a takeover that was interrupted after it had set the guard file.
    pub fn complete_takeover(&self) -> anyhow::Result<()> {
        self.note(TAKEN_OVER)?
            .map_or(Ok(()), |record| self.commit(&record))
    }

    /// The value in the guard file's line that begins with `start`.
    fn note<T: DeserializeOwned>(&self, start: &str) -> anyhow::Result<Option<T>> {
        if !self.directory.is_guarded() {
            return Ok(None);
        }
        let guard_file = self.path("snap");
        let text = fs::read_to_string(&guard_file)
            .with_context(|| format!("cannot read {}", guard_file.display()))?;
        let json = text.lines().find_map(|line| line.strip_prefix(start));
        json.map(serde_json::from_str)
            .transpose()
            .with_context(|| format!("{} is damaged", guard_file.display()))
    }

    fn record(
        &self,
        UndecidedAttempt {
            node, plan, terms, ..
        }: &UndecidedAttempt,
    ) -> MemberOriginRecord {
        let scheme = self
            .settings
            .peer_url
            .text
            .split_once("://")
            .map_or("http", |(scheme, _)| scheme);
        let others = terms.nodes.iter().filter(|(other, _)| *other != node);
        let peers = others
            .map(|(_, address)| format!("{scheme}://{address}"))
            .collect();
        // If --force-new-cluster is given, stock etcd has acted on it.
        MemberOriginRecord {
            node_id: Some(*node),
            was_forced: self.settings.force_new_cluster,
            ..MemberOriginRecord::new(MemberOrigin::Joined, Some(plan.clone()), peers)
        }
    }

    /// Without its `snap` directory, stock etcd could begin an empty cluster.
    fn remove_guard_file(&self) -> anyhow::Result<()> {
        let snap = self.path(ETCD_SNAP);
        ensure!(
            snap.is_dir(),
            "{} is missing: remove this member, and add it again",
            snap.display()
        );
        self.directory.remove_guard_file()
    }

    /// Deletes what an attempt has left. The member must not be undecided.
    pub fn tidy(&self) -> anyhow::Result<()> {
        if self.directory.state()? == DirectoryState::Etcd
            && self.provisional()?.is_some()
            && self.kept()?.is_none()
        {
            self.clear_adapter()?;
        }
        Ok([self.next_wal(), self.path(NEXT), self.work()]
            .iter()
            .try_for_each(|dir| remove(dir))?)
    }

    /// Like [`SwitchFiles::tidy`], beside a running etcd.
    pub fn tidy_slowly(&self) -> anyhow::Result<()> {
        remove_slowly(&self.work())?;
        // A store with a record has served, so it is not the copy of an attempt.
        if self.store_key()?.is_none() && self.kept()?.is_none() {
            for name in ["store.new", "store"] {
                remove_slowly(&self.settings.config.data_dir.join(name))?;
            }
        }
        self.tidy()
    }

    /// Fails unless a guard file can be set. That needs a file system that can exchange two names.
    pub fn check_exchange(&self) -> anyhow::Result<()> {
        let file = self.work().join("file");
        let dir = self.work().join("dir");
        remove(&self.work())?;
        create_dir(&dir)?;
        File::create(&file)?;
        let exchanged = renameat_with(CWD, &file, CWD, &dir, RenameFlags::EXCHANGE);
        exchanged.with_context(|| {
            format!(
                "the file system of {} cannot exchange names",
                self.work().display()
            )
        })
    }
}

fn unless_absent(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| {
        if error.kind() == ErrorKind::NotFound {
            Ok(())
        } else {
            Err(error)
        }
    })
}

pub fn remove(dir: &Path) -> io::Result<()> {
    unless_absent(fs::remove_dir_all(dir))
}

/// Deletes a directory file by file, with pauses. A file system that discards gigabytes at once
/// stalls the syncs of etcd.
pub fn remove_slowly(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            remove_slowly(&entry.path())?;
        } else {
            unless_absent(fs::remove_file(entry.path()))?;
            let seconds = metadata.len() as f64 / DELETED_BYTES_PER_SECOND;
            std::thread::sleep(Duration::from_secs_f64(seconds));
        }
    }
    remove(dir)
}

#[cfg(test)]
mod tests {
    use journal_client::JournalIdentity;

    use super::*;
    use crate::settings::tests::load;

    fn put(path: PathBuf, text: &str) {
        create_dir(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn plan() -> NodePlan {
        NodePlan {
            address: "a:1".into(),
            forms_with: vec!["a:1".into()],
            token: String::new(),
        }
    }

    /// Calls `test` with the directory of an etcd member, once with and once without `--wal-dir`.
    fn with_etcd(test: impl Fn(&SwitchFiles<'_>)) {
        for flag in ["", "--wal-dir=DIR/wal"] {
            let dir = tempfile::tempdir().unwrap();
            let flags =
                format!("--data-dir=DIR/data {flag}").replace("DIR", dir.path().to_str().unwrap());
            let settings = load(&flags, &[]).unwrap();
            let files = SwitchFiles::of(&settings);
            put(files.database(), "old");
            put(files.directory.wal.join("0.wal"), "old");
            files.renew_node(&plan()).unwrap();
            test(&files);
        }
    }

    fn guard(files: &SwitchFiles<'_>, to: ServingEngine) -> UndecidedAttempt {
        if to == ServingEngine::Etcd {
            put(files.work().join("member/snap/db"), "new");
            put(files.work().join("member/wal/0.wal"), "new");
            files.set_next(&files.work()).unwrap();
        }
        let terms = SwitchTerms {
            to,
            nodes: [(3, "a:1".into())].into(),
        };
        let undecided = UndecidedAttempt {
            lineage: 1,
            attempt: 2,
            node: 3,
            plan: plan(),
            terms,
        };
        files.guard(&undecided).unwrap();
        assert_eq!(files.undecided().unwrap().as_ref(), Some(&undecided));
        undecided
    }

    /// Returns the texts of etcd's database and log, or `None` if the journal serves. The verdict
    /// is carried out twice, as after a crash just before the last rename.
    fn switch(
        files: &SwitchFiles<'_>,
        to: ServingEngine,
        verdict: &SwitchVerdict,
    ) -> Option<[String; 2]> {
        let undecided = guard(files, to);
        files.settle(&undecided, verdict).unwrap();
        files.guard(&undecided).unwrap();
        files.settle(&undecided, verdict).unwrap();
        assert_eq!(files.undecided().unwrap(), None);
        files.tidy().unwrap();
        assert_eq!(files.plan().unwrap(), Some(plan()));
        if matches!(files.directory.state().unwrap(), DirectoryState::Journal(_)) {
            return None;
        }
        Some(
            [files.database(), files.directory.wal.join("0.wal")]
                .map(|file| fs::read_to_string(file).unwrap()),
        )
    }

    #[test]
    fn each_verdict_leaves_one_engine_with_its_own_files() {
        with_etcd(|files| {
            let aborted = SwitchVerdict::Aborted(String::new());
            assert_eq!(
                switch(files, ServingEngine::Journal, &aborted).unwrap(),
                ["old", "old"]
            );
            assert_eq!(
                switch(files, ServingEngine::Journal, &SwitchVerdict::Committed),
                None
            );
            assert!(files.renew_node(&plan()).is_err());
            assert_eq!(switch(files, ServingEngine::Etcd, &aborted), None);
            assert_eq!(
                switch(files, ServingEngine::Etcd, &SwitchVerdict::Committed).unwrap(),
                ["new", "new"]
            );
            assert_eq!(
                switch(files, ServingEngine::Journal, &SwitchVerdict::Committed),
                None
            );
        });
    }

    #[test]
    fn the_rollback_keeps_the_store_and_deletes_no_other() {
        for (key_now, kept_aside) in [(7, 0), (8, 1)] {
            with_etcd(|files| {
                let store = files.settings.config.data_dir.join("store/CURRENT");
                let serve = |key| {
                    put(store.clone(), "");
                    let identity = JournalIdentity {
                        key,
                        lineage: proto::Lineage(1),
                        generation: 0,
                    };
                    let name = String::new();
                    let cluster_id = String::new();
                    let id = proto::JournalId(1);
                    let record = etcd_replica::record::LocalJournalRecord {
                        name,
                        cluster_id,
                        id,
                        identity,
                        is_ahead: false,
                        fork: None,
                    };
                    files.adapter().keep_record(&record).unwrap();
                };
                switch(files, ServingEngine::Journal, &SwitchVerdict::Committed);
                serve(7);
                switch(files, ServingEngine::Etcd, &SwitchVerdict::Committed);
                assert!(store.exists());
                serve(key_now);
                // Twice, as after a crash.
                (0..2).for_each(|_| {
                    files
                        .clear_kept_store(files.kept().unwrap().unwrap().store)
                        .unwrap()
                });
                assert_eq!(
                    (store.exists(), files.adapter().kept().len()),
                    (false, kept_aside)
                );
            });
        }
    }

    #[test]
    fn a_guard_file_that_is_deleted_before_the_verdict_is_missed() {
        for to in [ServingEngine::Journal, ServingEngine::Etcd] {
            with_etcd(|files| {
                if to == ServingEngine::Etcd {
                    switch(files, ServingEngine::Journal, &SwitchVerdict::Committed);
                }
                guard(files, to);
                fs::remove_file(files.path("snap")).unwrap();
                assert!(
                    files
                        .undecided()
                        .unwrap_err()
                        .to_string()
                        .contains("was deleted during a switch")
                );
            });
        }
    }
}
