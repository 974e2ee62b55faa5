//! The work of `etcd-adapter restore --merge`: reads the kinds that have left a main state, and
//! puts them back into it. The caller publishes the result, or writes it to a file.
//!
//! A merge changes its sources only by closing them, and a closed journal stays readable under its
//! name. The markers go when the merged state is published, in one step. So a merge may be killed at
//! any point, and run again.

use std::collections::BTreeMap;

use anyhow::{Context, bail, ensure};
use etcd_state::kind::ObjectKind;
use journal_client::Cluster;
use journal_view::format::plural;
use proto::JournalName;

use super::{ShardedJournals, TemporaryState, WorkSpaceFactory, is_split_of};
use crate::archive::archive_of;
use crate::archive::branches::{self, branches};
use crate::archive::moment::Moment;
use crate::archive::store::Archive;
use crate::restore::{LinePrinter, PointInTimeJournal};
use crate::transfer::ClusterContent;

/// Where the kinds are that the operator has named no source for.
#[derive(Clone, Copy)]
pub enum KindsLocation<'a> {
    Journals(&'a ShardedJournals, Moment),
    /// The place of the main journal's archive, and that journal's name.
    Archive(&'a str, &'a JournalName, Moment),
    /// The main state comes from a file or an adapter.
    Nowhere,
}

#[derive(Clone, Copy)]
pub struct ObjectKindMergeJob<'a> {
    /// The kinds whose journals and archives are not read. They begin empty, unless the main state
    /// holds them.
    pub without: &'a [ObjectKind],
    pub work: WorkSpaceFactory<'a>,
    /// The time, in milliseconds since 1970.
    pub now_ms: u64,
    pub print: LinePrinter<'a>,
}

impl ObjectKindMergeJob<'_> {
    /// Closes a running main journal and those of its kinds, and merges all that they hold. No
    /// acknowledged write is lost, even if clients still write.
    pub async fn close_and_read(
        &self,
        journals: &ShardedJournals,
    ) -> anyhow::Result<TemporaryState> {
        let kinds_location = KindsLocation::Journals(journals, Moment::Newest);
        let cluster = &journals.cluster;
        // Closing cannot be undone, so the whole merge is tried first.
        let trial = ObjectKindMergeJob {
            print: &drop,
            ..*self
        };
        let main = trial
            .replay(cluster, &journals.main, Moment::Newest)
            .await?;
        let merged = trial.read(&main.content, &[], kinds_location).await?;
        if journals.of_main().await?.is_some_and(|it| !it.closed) {
            journals.check_room(&merged.content).await?;
        }
        drop(merged);
        drop(main);

        let closing = async {
            cluster.journal(&journals.main).await?.close().await?;
            let main = self.replay(cluster, &journals.main, Moment::Newest).await?;
            let source = main.content.source.context("the replay names no journal")?;
            journals.close_kinds(self.print).await?;
            let merged = self.read(&main.content, &[], kinds_location).await?;
            journals.check_is_main(source.journal).await?;
            anyhow::Ok(merged)
        };
        closing.await.context(
            "the journals may be closed, and take no writes: run this command again. The cause",
        )
    }

    /// Merges a main state with each kind that has left it. Changes nothing. `given` are the
    /// sources that the operator has named.
    pub async fn read(
        &self,
        main: &ClusterContent,
        given: &[TemporaryState],
        kinds_location: KindsLocation<'_>,
    ) -> anyhow::Result<TemporaryState> {
        if let Some(kind) = main.state().label() {
            bail!("the source holds only {kind}: name the main journal or its copy with --from");
        }
        let mut kinds = BTreeMap::new();
        for TemporaryState { content, .. } in given {
            let label = content.state().label();
            let kind = label.context("a source of --merge-from is not the store of a kind")?;
            ensure!(
                kinds.insert(kind, content).is_none() && !self.without.contains(&kind),
                "--merge-from and --without name the {kind} twice"
            );
            if main.split_at(kind).is_none() {
                (self.print)(format!(
                    "Not restored: the {} of {kind} that the main state holds itself. Those of --merge-from \
                     take their place.",
                    plural(main.keys_of(kind), "key")
                ));
            }
            if main.split_at(kind) != content.split_at(kind) {
                (self.print)(format!(
                    "Check the source of {kind}: it and the main state do not come from the same split."
                ));
            }
        }
        let mut found = Vec::new();
        for kind in ObjectKind::ALL
            .into_iter()
            .filter(|it| !kinds.contains_key(it))
        {
            if self.without.contains(&kind) {
                (self.print)(format!(
                    "Not restored: all {kind} that were split off. The merged state has {} of {kind}.",
                    plural(main.keys_of(kind), "key")
                ));
                continue;
            }
            let held = self.find(kind, main, kinds_location).await.with_context(|| {
                format!(
                    "cannot merge the {kind} (name their copy with --merge-from, or give them up with --without {kind})"
                )
            })?;
            found.extend(held.map(|held| (kind, held)));
        }
        kinds.extend(found.iter().map(|(kind, held)| (*kind, &held.content)));
        for (kind, content) in &kinds {
            let keys = plural(content.keys_of(*kind), "key");
            (self.print)(format!("Merging {keys} of {kind}."));
        }
        let work = (self.work)()?;
        let directory = work.env.data_directory.as_ref();
        let store = directory.context("there is no place for a store")?.open()?;
        let content = main.merge(&kinds, self.now_ms, store).await?;
        Ok(TemporaryState {
            content,
            guard: work.guard,
        })
    }

    /// Reads a kind from its place beside the main source. `None` if the main state holds it.
    async fn find(
        &self,
        kind: ObjectKind,
        main: &ClusterContent,
        kinds_location: KindsLocation<'_>,
    ) -> anyhow::Result<Option<TemporaryState>> {
        let is_moved = main.state().moved().contains(&kind);
        let main_journal = main.source.map(|it| it.journal);
        match kinds_location {
            KindsLocation::Journals(journals, moment) => {
                let Some(journal) = journals.of_kind(kind).await? else {
                    ensure!(!is_moved, journals.lost(kind));
                    return Ok(None);
                };
                let is_leaving =
                    main_journal.is_some_and(|it| is_split_of(journal.filled_from, it));
                if !is_moved && !is_leaving {
                    ensure!(journal.closed, journals.unaccounted(kind));
                    return Ok(None);
                }
                let name = journal.name.parse()?;
                Ok(Some(self.replay(&journals.cluster, &name, moment).await?))
            }
            KindsLocation::Archive(place, main_name, moment) => {
                if !is_moved {
                    check_archive_is_older(place, main_name.as_str(), moment, kind, main).await?;
                    return Ok(None);
                }
                let name = format!("{main_name}-{kind}");
                let archive = Archive::open(&archive_of(place, kind))?;
                let main_journal = main_journal.context("the main state names no journal")?;
                let of_main = (&Archive::open(place)?, main_journal.into());
                let timeline = branches::beside(of_main, &archive, &name, moment).await?;
                let timeline = timeline.map(|it| it.to_string());
                let past = PointInTimeJournal::of_archive(
                    &archive,
                    timeline.as_deref(),
                    Some(&name),
                    moment,
                )
                .await?;
                let held = self.hold(past).await?;
                ensure!(
                    held.content.split_at(kind) >= main.split_at(kind),
                    "their archive is from an earlier split"
                );
                Ok(Some(held))
            }
            KindsLocation::Nowhere if is_moved => bail!("they are not in this source"),
            KindsLocation::Nowhere => Ok(None),
        }
    }

    async fn replay(
        &self,
        cluster: &Cluster,
        name: &JournalName,
        moment: Moment,
    ) -> anyhow::Result<TemporaryState> {
        self.hold(PointInTimeJournal::of_journal(cluster, name, moment).await?)
            .await
    }

    async fn hold(&self, past: PointInTimeJournal) -> anyhow::Result<TemporaryState> {
        (self.print)(format!(
            "Source: the journal `{}` as it was at {}.",
            past.history.name, past.end
        ));
        let work = (self.work)()?;
        Ok(TemporaryState {
            content: past.replay(&work.env).await?,
            guard: work.guard,
        })
    }
}

/// Fails if the archive of a kind was written after the main journal began, although the main state
/// holds that kind itself. `place` is the main journal's archive.
pub async fn check_archive_is_older(
    place: &str,
    main_name: &str,
    moment: Moment,
    kind: ObjectKind,
    main: &ClusterContent,
) -> anyhow::Result<()> {
    let archive = Archive::open(&archive_of(place, kind))?;
    let written_ms = last_written_ms(&archive, &format!("{main_name}-{kind}"), moment).await?;
    // A generation is the time of its restore, and a merge closes the kinds first.
    let began_ms = main.source.map_or(0, |it| it.journal.generation);
    ensure!(
        written_ms <= began_ms,
        "the main state holds {kind}, but their own archive may have newer ones"
    );
    Ok(())
}

/// The time of the last entry of the journal that had this name at a moment, or 0 if there was none.
async fn last_written_ms(archive: &Archive, name: &str, moment: Moment) -> anyhow::Result<u64> {
    let branches = branches(archive, Some(name), moment).await?;
    let parts = branches.iter().flat_map(|it| it.contents.timed_parts());
    Ok(parts.map(|it| it.time_ms).max().unwrap_or(0))
}
