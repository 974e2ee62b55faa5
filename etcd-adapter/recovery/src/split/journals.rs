//! Asks the nodes' catalogue where the kinds are, and compares that with the markers of a state.
//!
//! | The main state | The kind's journal is open | It is closed | There is none |
//! |---|---|---|---|
//! | has the marker | split off | a restore or a merge must follow | [`ShardedJournals::lost`] |
//! | has none | [`ShardedJournals::unaccounted`] | merged back | never split off |

use std::collections::BTreeSet;

use anyhow::{Context, anyhow, bail, ensure};
use etcd_state::kind::ObjectKind;
use journal_client::{
    Cluster, Error, JournalDescription, JournalIdentity, JournalInfo, JournalStage, ReadJournal,
    RefusalReason, TrimPolicy,
};
use proto::journal::DiskStatus;
use proto::tool::TOOL;
use proto::{JournalName, ListedJournalName};

use super::WorkSpaceFactory;
use crate::archive::journal::bounds;
use crate::archive::moment::Moment;
use crate::restore::{LinePrinter, PointInTimeJournal};
use crate::transfer::{ClusterContent, loss};
use crate::work::WorkSpace;

/// A main journal, and the nodes that it shares with the journals of its kinds.
pub struct ShardedJournals {
    pub main: JournalName,
    pub cluster: Cluster,
}

impl ShardedJournals {
    pub(super) fn name_of(&self, kind: ObjectKind) -> String {
        format!("{}-{kind}", self.main)
    }

    pub(super) async fn list(&self) -> anyhow::Result<Vec<JournalInfo>> {
        let journals = self.cluster.admin().list().await;
        journals.context("cannot list the journals")
    }

    /// The main journal, open or closed.
    pub async fn of_main(&self) -> anyhow::Result<Option<JournalDescription>> {
        self.find(|it| it.name == self.main.as_str()).await
    }

    /// The journal of a kind, open or closed. One that was merely created has the generation 0, and
    /// does not count.
    pub async fn of_kind(&self, kind: ObjectKind) -> anyhow::Result<Option<JournalDescription>> {
        let name = self.name_of(kind);
        self.find(|it| {
            it.name == name && it.generation > 0 && it.policy == TrimPolicy::Checkpointed
        })
        .await
    }

    async fn find(
        &self,
        matches: impl Fn(&JournalInfo) -> bool,
    ) -> anyhow::Result<Option<JournalDescription>> {
        let Some(listed) = self.list().await?.into_iter().find(matches) else {
            return Ok(None);
        };
        let journal = self.cluster.journal_with_id(listed.id);
        // Any node describes a journal, but only its leader knows that it is open.
        let closed = match journal.check_tail().await {
            Ok(_) => false,
            Err(Error::Refused(refusal)) if refusal.reason == RefusalReason::Closed => true,
            Err(error) => return Err(error).context(format!("cannot reach `{}`", listed.name)),
        };
        Ok(Some(JournalDescription {
            closed,
            tail: bounds(&journal).await?.tail,
            ..journal.describe().await?
        }))
    }

    /// The newest state of the main journal. If `work` holds an earlier one, only the rest is read.
    pub async fn replay_main(&self, work: &WorkSpace) -> anyhow::Result<ClusterContent> {
        let past =
            PointInTimeJournal::of_journal(&self.cluster, &self.main, Moment::Newest).await?;
        past.replay(&work.env).await
    }

    /// The unfinished filling for the journal of a kind.
    pub(super) async fn filling_of(&self, kind: ObjectKind) -> anyhow::Result<Option<JournalInfo>> {
        let name = self.name_of(kind);
        let mut journals = self.list().await?.into_iter();
        Ok(journals.find(|it| {
            it.stage == JournalStage::Filling && ListedJournalName::parse(&it.name).stem == name
        }))
    }

    /// The kinds whose journals take writes.
    pub async fn open_kinds(&self) -> anyhow::Result<BTreeSet<ObjectKind>> {
        let mut open = BTreeSet::new();
        for kind in ObjectKind::ALL {
            if self.of_kind(kind).await?.is_some_and(|it| !it.closed) {
                open.insert(kind);
            }
        }
        Ok(open)
    }

    /// Fails unless this journal still has the name of the main journal.
    pub(super) async fn check_is_main(&self, journal: JournalIdentity) -> anyhow::Result<()> {
        ensure!(
            self.of_main()
                .await?
                .is_some_and(|it| it.identity() == journal),
            "another command has replaced the main journal meanwhile"
        );
        Ok(())
    }

    /// Fails if a node that answers lacks room for a copy of this state. Call it before closing a
    /// journal, because the cluster then takes no writes until that copy is published.
    pub(super) async fn check_room(&self, content: &ClusterContent) -> anyhow::Result<()> {
        for (address, status) in self.cluster.admin().status_of_all().await {
            if let Some(disk) = status.ok().and_then(|it| it.disk) {
                check_disk(&address, &disk, content.state().logical_bytes())?;
            }
        }
        Ok(())
    }

    /// Fails if a kind has an open journal, although it is not among those that have `moved`.
    pub async fn check_accounted(&self, moved: &BTreeSet<ObjectKind>) -> anyhow::Result<()> {
        match self.open_kinds().await?.difference(moved).next() {
            Some(&kind) => Err(self.unaccounted(kind)),
            None => Ok(()),
        }
    }

    /// Fails unless exactly the kinds that have `moved` have open journals.
    pub async fn check_split(&self, moved: &BTreeSet<ObjectKind>) -> anyhow::Result<()> {
        for &kind in moved {
            let journal = self.of_kind(kind).await?.ok_or_else(|| self.lost(kind))?;
            ensure!(
                !journal.closed,
                "the journal `{}` is closed: run the interrupted `{TOOL} restore` again, or restore the {kind}",
                journal.name
            );
        }
        self.check_accounted(moved).await
    }

    /// Fails unless a restore of this main state, or of this kind, fits the other journals. Only one
    /// store may take each kind.
    pub async fn check_fits(
        &self,
        content: &ClusterContent,
        work: WorkSpaceFactory<'_>,
    ) -> anyhow::Result<()> {
        let Some(kind) = content.state().label() else {
            let open = self.open_kinds().await?;
            if let Some(kind) = open.difference(content.state().moved()).next() {
                bail!(
                    "this state still holds {kind}: add --merge, and remove the override. Nothing was changed"
                );
            }
            return Ok(());
        };
        // The restore of the main journal will find this kind's journal.
        if self.of_main().await?.is_none() {
            return Ok(());
        }
        let work = work()?;
        let main = self.replay_main(&work).await;
        let main = main.context("cannot read the main journal: restore it first")?;
        let why = match main.split_at(kind) {
            None => "the main journal holds them itself",
            latest if content.split_at(kind) < latest => "they are from an earlier split",
            Some(_) => return Ok(()),
        };
        bail!(
            "these {kind} do not fit, because {why}: first restore the main journal to the same moment, or name them \
             with --merge-from in a merge. Nothing was changed"
        )
    }

    /// Closes the journals of all kinds, before a merged state replaces the main journal.
    ///
    /// The main journal closes first. Otherwise a killed run could leave an open main journal with
    /// old objects beside a closed journal with the newer ones, which looks like a finished merge.
    pub async fn close_kinds(&self, print: LinePrinter<'_>) -> anyhow::Result<()> {
        if !self.open_kinds().await?.is_empty()
            && let Some(main) = self.of_main().await?
        {
            self.cluster.journal_with_id(main.id).close().await?;
        }
        for kind in ObjectKind::ALL {
            // A split that still runs must not publish its filling later. If it has just done so,
            // the deletion fails, and the next run finds the journal.
            if let Some(filling) = self.filling_of(kind).await? {
                self.cluster.admin().delete(&filling.name.parse()?).await?;
            }
            if let Some(open) = self.of_kind(kind).await?.filter(|it| !it.closed) {
                self.cluster.journal_with_id(open.id).close().await?;
                let name = open.name;
                print(format!(
                    "The journal `{name}` is closed, and kept until you delete it."
                ));
            }
        }
        Ok(())
    }

    /// Reports which writes to the kinds' journals a new main state lacks, although it takes these
    /// kinds itself.
    pub async fn report_loss(
        &self,
        main: &ClusterContent,
        mut print: LinePrinter<'_>,
    ) -> anyhow::Result<()> {
        for kind in ObjectKind::ALL {
            if main.state().label().is_some() || main.state().moved().contains(&kind) {
                continue;
            }
            let name = self.name_of(kind);
            let journal = self.of_kind(kind).await?;
            let source = main.merged.get(&kind).copied();
            if source.is_some() {
                let name = name.parse()?;
                loss::report(&self.cluster, &name, source, journal.as_ref(), &mut print).await;
            } else if journal.is_some() {
                print(format!(
                    "Not restored: all writes to `{name}`, unless an earlier merge has put them into this state."
                ));
            }
        }
        Ok(())
    }

    /// The error for a kind that the main state lacks, and that has no journal.
    pub fn lost(&self, kind: ObjectKind) -> anyhow::Error {
        anyhow!(
            "{kind} were moved and their journal is lost: run `{TOOL} recover`, or restore them. {}",
            self.advise_empty(kind)
        )
    }

    pub fn advise_empty(&self, kind: ObjectKind) -> String {
        format!(
            "If no copy of them exists, `{TOOL} restore --from journal:{} --merge --without {kind} --replace` \
             begins them empty",
            self.main
        )
    }

    /// The error for an open journal of a kind that the main state holds itself. A main journal
    /// that has gone back to before the split leaves such a journal.
    pub fn unaccounted(&self, kind: ObjectKind) -> anyhow::Error {
        let main = &self.main;
        let name = self.name_of(kind);
        anyhow!(
            "the main store holds {kind}, but the open journal `{name}` may have newer ones. If the API servers have \
             last used that journal, stop them, and run `{TOOL} restore --from journal:{main} --merge \
             --merge-from journal:{name} --replace`. Otherwise merge with `--without {kind}`. See standalone/sharding.md"
        )
    }
}

/// A node must take the copy, and keep as much free for the copy's next checkpoint.
fn check_disk(address: &str, disk: &DiskStatus, copy_bytes: u64) -> anyhow::Result<()> {
    let needed = copy_bytes.saturating_mul(2);
    ensure!(
        disk.space_level == "ok" && disk.free_bytes >= needed,
        "the node {address} lacks room for a copy of the store: it needs {} MiB beyond its `space-low`, and has {} MiB \
         free in all. Nothing was changed",
        needed.div_ceil(1 << 20),
        disk.free_bytes >> 20
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_needs_twice_its_size_on_a_disk_that_is_not_low() {
        let fits = |level: &str, free_bytes| {
            let disk = DiskStatus {
                space_level: level.into(),
                free_bytes,
                ..DiskStatus::default()
            };
            check_disk("n1:7400", &disk, 100).is_ok()
        };
        assert!(fits("ok", 200));
        assert!(!fits("ok", 199));
        assert!(!fits("low", 200));
    }
}
