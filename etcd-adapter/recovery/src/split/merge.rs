//! The work of `etcd-adapter restore --merge`: reads the kinds that have left a main state, and
//! puts them back into it. The caller publishes the result, or writes it to a file.
//!
//! A merge changes its sources only by closing them, and a closed journal stays readable under its
//! name. The fences go when the merged state is published, in one step. So a merge may be killed at
//! any point, and run again.

use std::collections::BTreeMap;

use anyhow::{Context, bail, ensure};
use etcd_replica::config::kind::{archive_of, journal_of};
use etcd_replica::fence::Fence;
use etcd_state::kind::Kind;
use journal_client::{Cluster, Error};
use proto::JournalName;

use super::journals::{lost, nodes_text};
use super::{Held, Journals, NewWork, new_store};
use crate::archive::moment::Moment;
use crate::archive::store::Archive;
use crate::restore::{Past, Print};
use crate::transfer::Content;

/// Where the kinds are that the operator has named no source for.
#[derive(Clone, Copy)]
pub enum Beside<'a> {
    Journals(&'a Journals, Moment),
    /// The place of the main journal's archive, and that journal's name.
    Archive(&'a str, &'a JournalName, Moment),
    /// The main state comes from a file or an adapter.
    Nowhere,
}

#[derive(Clone, Copy)]
pub struct Merge<'a> {
    pub work: NewWork<'a>,
    /// The time, in milliseconds since 1970.
    pub now_ms: u64,
    pub print: Print<'a>,
}

impl Merge<'_> {
    /// Closes a running main journal and those of its kinds, and merges all that they hold. No
    /// acknowledged write is lost, even if clients still write.
    pub async fn close_and_read(&self, journals: &Journals) -> anyhow::Result<Held> {
        let beside = Beside::Journals(journals, Moment::Newest);
        let cluster = &journals.cluster;
        // Closing cannot be undone, so the whole merge is tried first.
        let trial = Merge {
            print: &drop,
            ..*self
        };
        let main = trial
            .replay(cluster, &journals.main, Moment::Newest)
            .await?;
        drop(trial.read(&main.content, &[], beside).await?);
        drop(main);

        let closing = async {
            // The main journal is first, so that no split can write a fence any more.
            cluster.journal(&journals.main).await?.close().await?;
            let main = self.replay(cluster, &journals.main, Moment::Newest).await?;
            let fences = main.content.fences()?;
            for kind in Kind::ALL {
                self.close(journals, kind, fences.get(&kind)).await?;
            }
            let merged = self.read(&main.content, &[], beside).await?;
            let source = merged
                .content
                .source
                .context("the replay names no journal")?;
            ensure!(
                journals.is_main(source.journal).await?,
                "another command has replaced the main journal meanwhile"
            );
            anyhow::Ok(merged)
        };
        closing.await.context(
            "the journals may be closed, and take no writes: run this command again. The cause",
        )
    }

    /// Closes the journals of all kinds, before a merged state from other sources replaces the main
    /// journal. The `fences` say where they are.
    pub async fn close_kinds(
        &self,
        journals: &Journals,
        fences: &BTreeMap<Kind, Fence>,
    ) -> anyhow::Result<()> {
        for kind in Kind::ALL {
            let fence = fences.get(&kind);
            let has_own_nodes = fence.is_some_and(|it| !it.nodes.is_empty());
            match self.close(journals, kind, fence).await {
                // The loss of these nodes may be the reason for the restore.
                Err(error)
                    if has_own_nodes
                        && matches!(error.downcast_ref(), Some(Error::Unavailable(_))) =>
                {
                    (self.print)(format!(
                        "May be lost: all later writes of {kind}. Their journal could not be closed, so never start \
                         its nodes or adapters again ({error:#})."
                    ));
                }
                Err(error) => return Err(error),
                // The report on the main journal does not count these writes.
                Ok(()) if fence.is_some() => (self.print)(format!(
                    "Not restored: all writes of {kind} beyond their source."
                )),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Reads the fences of the main journal in use, when none of its adapters answers.
    pub async fn present_fences(
        &self,
        journals: &Journals,
    ) -> anyhow::Result<BTreeMap<Kind, Fence>> {
        let quiet = Merge {
            print: &drop,
            ..*self
        };
        let main = quiet
            .replay(&journals.cluster, &journals.main, Moment::Newest)
            .await?;
        main.content.fences()
    }

    /// Gives the fences of a main state the nodes of the `present` fences, which are those of the
    /// cluster that gets this state. The source's fences may name the nodes of another cluster,
    /// whose journals a later merge, restore or recovery would close.
    pub async fn place_kinds(
        &self,
        main: Held,
        present: &BTreeMap<Kind, Fence>,
    ) -> anyhow::Result<Held> {
        let mut changed = BTreeMap::new();
        for (kind, fence) in main.content.fences()? {
            let nodes = present.get(&kind).map(|it| it.nodes.clone());
            let nodes = nodes.unwrap_or_default();
            if nodes != fence.nodes {
                (self.print)(format!(
                    "The source has its {kind} on {}, but this cluster will look for them on {}. `etcd-adapter \
                     split {kind} --to-journal-endpoints NODES --yes` changes that.",
                    nodes_text(&fence.nodes),
                    nodes_text(&nodes)
                ));
                changed.insert(kind, Fence { nodes, ..fence });
            }
        }
        if changed.is_empty() {
            return Ok(main);
        }
        let work = (self.work)()?;
        let store = new_store(&work)?;
        Ok(Held {
            content: main.content.with_fences(&changed, store).await?,
            guard: work.guard,
        })
    }

    async fn close(
        &self,
        journals: &Journals,
        kind: Kind,
        fence: Option<&Fence>,
    ) -> anyhow::Result<()> {
        let nodes = fence.map_or(&[][..], |it| &it.nodes[..]);
        let journal = journals.of(kind, nodes)?;
        // A split that still runs must not publish its filling later. If it has just done so, the
        // deletion fails, and the next run finds the journal.
        let listing = journal.list().await?;
        if let Some(filling) = &listing.filling {
            journal.cluster.admin().delete(filling).await?;
        }
        if let Some(open) = listing.open() {
            journal.cluster.journal_with_id(open.id).close().await?;
            (self.print)(format!(
                "The journal `{}` on {} is closed, and kept until you delete it.",
                journal.name,
                nodes_text(nodes)
            ));
        }
        Ok(())
    }

    /// Merges a main state with each kind that has left it. Changes nothing. `given` are the
    /// sources that the operator has named.
    pub async fn read(
        &self,
        main: &Content,
        given: &[Held],
        beside: Beside<'_>,
    ) -> anyhow::Result<Held> {
        if let Some(kind) = main.state().label() {
            bail!("the source holds only {kind}: name the main journal or its copy with --from");
        }
        let fences = main.fences()?;
        let mut kinds = BTreeMap::new();
        for Held { content, .. } in given {
            let label = content.state().label();
            let kind = label.context("a source of --merge-from is not the store of a kind")?;
            ensure!(
                kinds.insert(kind, content).is_none(),
                "--merge-from names two sources of {kind}"
            );
            // A main state from before the split has no fence, and only older objects of the kind.
            let Some(fence) = fences.get(&kind) else {
                (self.print)(format!(
                    "Not restored: the {} keys of {kind} that the main state holds itself. Those of --merge-from \
                     take their place.",
                    main.keys_of(kind)
                ));
                (self.print)(format!(
                    "Check the source of {kind}: the main state has no fence that shows whether it comes from this cluster."
                ));
                continue;
            };
            if !content.is_behind(kind, fence)? {
                (self.print)(format!(
                    "Check the source of {kind}: it comes from another cluster, or from another split of this one."
                ));
            }
        }
        let mut found = Vec::new();
        for (&kind, fence) in fences.iter().filter(|(kind, _)| !kinds.contains_key(*kind)) {
            let Some(held) = self.find(kind, fence, beside).await? else {
                (self.print)(format!(
                    "The split of {kind} was unfinished, and the nodes have no journal of it, so they stay as they were \
                     when it began. If API servers have used that journal, their writes are not restored."
                ));
                continue;
            };
            ensure!(
                held.content.is_behind(kind, fence)?,
                "the {kind} beside this source come from another cluster, or from another split of this one: name \
                 their source with --merge-from"
            );
            found.push((kind, held));
        }
        kinds.extend(found.iter().map(|(kind, held)| (*kind, &held.content)));
        for (kind, content) in &kinds {
            let keys = content.keys_of(*kind);
            (self.print)(format!("Merging {keys} keys of {kind}."));
        }
        let work = (self.work)()?;
        let content = main.merge(&kinds, self.now_ms, new_store(&work)?).await?;
        Ok(Held {
            content,
            guard: work.guard,
        })
    }

    /// Reads a kind from its place beside the main source. `None` if its split was unfinished, and
    /// the nodes have no journal of it. The main state then still holds it.
    async fn find(
        &self,
        kind: Kind,
        fence: &Fence,
        beside: Beside<'_>,
    ) -> anyhow::Result<Option<Held>> {
        let found = match beside {
            // The journal may be published and in use although the fence is not done.
            Beside::Journals(journals, moment) => {
                let journal = journals.of(kind, &fence.nodes)?;
                let listing = journal.list().await?;
                if !fence.is_done && listing.behind(fence).is_none() {
                    return Ok(None);
                }
                if listing.holder.is_none() {
                    return Err(lost(kind, &journal.name, &fence.nodes));
                }
                self.replay(&journal.cluster, &journal.name, moment).await
            }
            // Only the nodes show whether it was published, because it may have had no archiver.
            _ if !fence.is_done => bail!(
                "the split of {kind} is unfinished in this source, but their journal may have taken writes: name \
                 its copy with --merge-from. Or restore without --merge, and then merge from `journal:NAME`, which \
                 looks for that journal"
            ),
            Beside::Archive(place, main, moment) => {
                let name = journal_of(main, kind).map_err(anyhow::Error::msg)?;
                let opened = async {
                    let archive = Archive::open(&archive_of(place, kind))?;
                    let past = Past::of_archive(&archive, None, Some(name.as_str()), moment);
                    self.hold(past.await?).await
                };
                opened.await
            }
            Beside::Nowhere => {
                bail!("{kind} are not in this source: name their snapshot with --merge-from")
            }
        };
        let advice = || format!("cannot read the {kind} (--merge-from names another source)");
        found.map(Some).with_context(advice)
    }

    async fn replay(
        &self,
        cluster: &Cluster,
        name: &JournalName,
        moment: Moment,
    ) -> anyhow::Result<Held> {
        self.hold(Past::of_journal(cluster, name, moment).await?)
            .await
    }

    async fn hold(&self, past: Past) -> anyhow::Result<Held> {
        (self.print)(format!(
            "Source: the journal `{}` as it was at {}.",
            past.history.name, past.end
        ));
        let work = (self.work)()?;
        Ok(Held {
            content: past.replay(&work.env).await?,
            guard: work.guard,
        })
    }
}

/// Fails if a main state holds a kind that has a journal of its own now. After a restore of that
/// state, two stores would accept the kind. `present` are the fences of the running cluster, as far
/// as they are known.
pub async fn check_not_before_split(
    journals: &Journals,
    content: &Content,
    present: &BTreeMap<Kind, Fence>,
) -> anyhow::Result<()> {
    for kind in Kind::ALL {
        // A main journal whose name is too long has no kinds.
        if content.state().is_fenced(kind) || journal_of(&journals.main, kind).is_err() {
            continue;
        }
        let is_split =
            present.contains_key(&kind) || journals.of(kind, &[])?.list().await?.open().is_some();
        ensure!(
            !is_split,
            "this state still holds {kind}: add --merge, and remove the override. Nothing was changed"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recover::Work;

    fn no_work() -> anyhow::Result<Work> {
        bail!("nothing is read")
    }

    #[tokio::test]
    async fn an_unfinished_split_is_not_merged_without_the_nodes() {
        let merge = Merge {
            work: &no_work,
            now_ms: 0,
            print: &drop,
        };
        let main: JournalName = "kubernetes".parse().unwrap();
        let archive = Beside::Archive("memory:///main", &main, Moment::Newest);
        let unfinished = Fence::default();
        for beside in [archive, Beside::Nowhere] {
            let found = merge.find(Kind::Pods, &unfinished, beside).await;
            assert!(found.is_err_and(|it| it.to_string().contains("may have taken writes")));
        }
    }
}
