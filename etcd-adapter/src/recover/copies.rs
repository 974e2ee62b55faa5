//! Opens the archive, snapshots and data directories that the operator passes to `recover` as
//! PLACEs, and gives the recovery of each journal the copies of that journal.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use etcd_recovery::archive::store::Archive;
use etcd_recovery::recover::{CopyLocation, GivenCopy, Recoverer};
use etcd_recovery::work::WorkDir;
use etcd_replica::directory::is_data_directory;
use etcd_server::config::JournalConfig;
use etcd_state::kind::ObjectKind;
use journal_client::RetiredJournal;
use journal_log::disk::real::RealFs;
use journal_server::api::stopped_journal;
use proto::JournalName;

use crate::flags::WorkDirFlags;
use crate::import;
use crate::places::place_of;
use crate::rescue::names_adapter;

#[derive(Default)]
pub struct GivenCopies {
    /// The archive of the main journal, which has those of the kinds inside.
    archive: Option<String>,
    /// The directories of stopped nodes, each with the one of its journals that holds its lock.
    nodes: Vec<(String, RetiredJournal)>,
    /// The snapshots and the stores that no recovery has got yet.
    states: Vec<GivenCopy>,
    /// They hold the temporary copies of the snapshots.
    work_dirs: Vec<WorkDir>,
}

impl GivenCopies {
    /// Adds a PLACE, for a run that begins with the journal `first`.
    pub async fn open(
        &mut self,
        place: &str,
        first: &JournalConfig,
        work: &WorkDirFlags,
    ) -> anyhow::Result<()> {
        let path = Path::new(place);
        ensure!(
            !names_adapter(place),
            "name a running adapter with --endpoints"
        );
        if path.is_file() {
            let dir = work.begin()?;
            let content = import::read(path, None, dir.path()).await?;
            self.work_dirs.push(dir);
            return self.add_state(GivenCopy::snapshot(place, content)?, first);
        }
        if is_data_directory(path) {
            return self.add_state(GivenCopy::stopped_adapter(path)?, first);
        }
        if path.join("node").is_file() {
            let advice = "it must be writable, and its node stopped; the data of a retired node is in a directory below `retired`";
            let log = open_log(path, &first.name, true).context(advice)?;
            self.nodes.push((place.to_owned(), log));
            return Ok(());
        }
        ensure!(
            place.contains("://") || path.try_exists()?,
            "it does not exist"
        );
        let archive = Archive::open(&place_of(place, first.kind))?;
        ensure!(
            !archive.timelines().await?.is_empty(),
            "it holds no archive, and is no data directory of a node (with `node`) or an adapter (with `record.json`)"
        );
        ensure!(
            self.archive.replace(place.to_owned()).is_none(),
            "name only one archive"
        );
        Ok(())
    }

    fn add_state(&mut self, state: GivenCopy, first: &JournalConfig) -> anyhow::Result<()> {
        if let Some(kind) = first.kind {
            ensure!(
                state.kind() == Some(kind),
                "it is no copy of the journal for {kind}"
            );
        }
        self.states.push(state);
        Ok(())
    }

    /// Gives a recovery the copies of its journal.
    pub fn hand_over(&mut self, journal: &JournalConfig, to: &mut Recoverer) -> anyhow::Result<()> {
        if let Some(main) = &self.archive {
            to.archive = Some(Archive::open(&place_of(main, journal.kind))?);
        }
        let name = journal.name.as_str();
        for (place, locked) in &self.nodes {
            if locked.description().name == name {
                to.given.push(GivenCopy::log(place, locked.clone()));
            } else if locked.others().iter().any(|other| other == name) {
                let log = open_log(Path::new(place), &journal.name, false);
                let log = log.with_context(|| format!("cannot use {place}"))?;
                to.given.push(GivenCopy::log(place, log));
            }
        }
        let is_own = |state: &GivenCopy| match (state.kind(), journal.kind) {
            // The operator may have named the journal of a kind with --journal.
            (Some(held), None) => name.ends_with(&format!("-{held}")),
            (held, wanted) => held == wanted,
        };
        to.given.extend(self.states.extract_if(.., |it| is_own(it)));
        Ok(())
    }

    /// The snapshots and stores of kinds that no recovery has got.
    pub fn unused(&self) -> impl Iterator<Item = (ObjectKind, &CopyLocation)> {
        let states = self.states.iter();
        states.filter_map(|it| Some((it.kind()?, it.location())))
    }
}

fn open_log(dir: &Path, name: &JournalName, locks: bool) -> anyhow::Result<RetiredJournal> {
    stopped_journal(Arc::new(RealFs), dir, name, locks)
}
