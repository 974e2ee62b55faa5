//! The work of `etcd-adapter split`: moves kinds of objects from the main journal into journals of
//! their own (ADR 48). [`merge`] undoes that. Both are restores.
//!
//! 1. Replay the main journal. This is the plan, and shows that the state fits into the work
//!    directory and onto the nodes.
//! 2. Begin a filling for each kind.
//! 3. Close the main journal, and replay the rest of it.
//! 4. Fill and publish the kinds' journals.
//! 5. Publish a main journal that has markers in the place of the kinds.
//!
//! # Why a run may be killed, or race another
//!
//! - **Every copy is complete,** because it comes from a closed journal, which is kept.
//! - **No write to a kind's journal is lost.** A run never replaces an open journal of a kind. It
//!   keeps one that was filled from the closed main journal, and fails on any other.
//! - **A lost journal is never made again from the old keys.** A run that finds the main journal
//!   closed copies a kind only if the nodes still hold its filling, which shows that none was
//!   published. So a run that fails leaves its fillings there.
//!
//! Signals, the time of day and stdout come from the caller, because the simulation runs this
//! module too.

mod journals;
pub mod merge;

use std::any::Any;
use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use etcd_replica::summary::member_names;
pub use etcd_state::kind::ObjectKind;
use journal_client::{
    FilledFrom, FillingJournal, JournalDescription, JournalFillingKind, JournalIdentity,
    NewFillingJournal, ReadJournal, TrimPolicy,
};
use journal_view::format::plural;
use proto::Position;
use proto::tool::TOOL;

pub use self::journals::ShardedJournals;
use crate::restore::LinePrinter;
use crate::transfer::{ClusterContent, DestinationJournal, FIRST, ProgressLinePrinter};
use crate::work::WorkSpace;

/// Gives a new place for a temporary copy of a state.
pub type WorkSpaceFactory<'a> = &'a dyn Fn() -> anyhow::Result<WorkSpace>;

/// A state with the guard of its temporary files.
pub struct TemporaryState {
    pub content: ClusterContent,
    pub guard: Box<dyn Any>,
}

pub struct SplitJob<'a> {
    pub journals: &'a ShardedJournals,
    /// The main journal, as [`ShardedJournals::of_main`] has found it.
    pub main: JournalDescription,
    pub work: WorkSpace,
    /// Gives the time, in milliseconds since 1970.
    pub now_ms: &'a dyn Fn() -> u64,
    pub print: LinePrinter<'a>,
}

pub struct SplitPlan {
    /// The kinds that have journals of their own afterwards.
    pub moved: BTreeSet<ObjectKind>,
    /// Those of them that the main state still holds.
    leaving: BTreeSet<ObjectKind>,
    /// Those of them that have no journal yet.
    to_copy: BTreeSet<ObjectKind>,
}

impl SplitJob<'_> {
    /// Finds out what each kind needs, and prints it. Changes nothing.
    pub async fn plan(&self, wanted: &BTreeSet<ObjectKind>) -> anyhow::Result<SplitPlan> {
        let content = self.replay().await?;
        content.flush()?;
        let mut published = content.state().moved().clone();
        for kind in ObjectKind::ALL {
            let journal = self.journals.of_kind(kind).await?;
            if journal.is_some_and(|it| is_split_of(it.filled_from, self.main.identity())) {
                published.insert(kind);
            }
        }
        self.journals.check_split(&published).await?;
        let to_copy = wanted - &published;
        for &kind in &to_copy {
            self.check_may_copy(kind).await?;
            let keys = content.keys_of(kind);
            let name = self.journals.name_of(kind);
            let keys = plural(keys, "key");
            (self.print)(format!("{kind}: {keys} will move to the journal `{name}`."));
        }
        let moved = wanted | &published;
        let leaving = &moved - content.state().moved();
        ensure!(
            !self.main.closed || !leaving.is_empty(),
            "the main journal is closed: run the interrupted command again"
        );
        if !self.main.closed && !leaving.is_empty() {
            self.journals.check_room(&content).await?;
        }
        Ok(SplitPlan {
            moved,
            leaving,
            to_copy,
        })
    }

    async fn check_may_copy(&self, kind: ObjectKind) -> anyhow::Result<()> {
        let name = self.journals.name_of(kind);
        let is_taken = self.journals.list().await?.iter().any(|it| it.name == name);
        ensure!(
            !is_taken || self.journals.of_kind(kind).await?.is_some(),
            "the journal `{name}` was not made by a split, which needs its name: find out what it holds"
        );
        let filling = self.journals.filling_of(kind).await?;
        let has_begun = filling.is_some_and(|it| is_split_of(it.filled_from, self.main.identity()));
        ensure!(
            !self.main.closed || has_begun,
            "the main journal is closed: run the interrupted command again. If this is that command, `{name}` is \
             lost, and {}",
            self.advise_merge()
        );
        Ok(())
    }

    fn advise_merge(&self) -> String {
        let main = &self.journals.main;
        format!("`{TOOL} restore --from journal:{main} --merge --replace` takes the split back")
    }

    /// The newest state of the main journal. Fails if it cannot be split.
    async fn replay(&self) -> anyhow::Result<ClusterContent> {
        let content = self.journals.replay_main(&self.work).await;
        let content = content.context("cannot copy the main journal to --work-dir")?;
        self.journals.check_is_main(self.main.identity()).await?;
        let state = content.state();
        ensure!(
            member_names(state).is_empty(),
            "members have no kinds: first grow into standalone, as standalone/grow.md describes"
        );
        ensure!(
            !state.auth().is_enabled(),
            "authentication would not cover the kinds: split needs a store without it"
        );
        Ok(content)
    }

    pub async fn carry_out(&self, plan: &SplitPlan) -> anyhow::Result<()> {
        if plan.leaving.is_empty() {
            return Ok(());
        }
        let mut fillings = Vec::new();
        for &kind in &plan.to_copy {
            fillings.push((kind, self.begin(kind).await?));
        }
        let published = self.close_and_publish(plan, fillings).await;
        published.with_context(|| {
            format!(
                "the main journal may be closed, and take no writes: run this command again, or else {}. The cause",
                self.advise_merge()
            )
        })
    }

    async fn begin(&self, kind: ObjectKind) -> anyhow::Result<FillingJournal> {
        let name = self.journals.name_of(kind);
        let new = NewFillingJournal {
            name: name.parse()?,
            policy: TrimPolicy::Checkpointed,
            first: FIRST,
            parent: None,
            // The kind's adapters may know a journal that a merge has closed.
            kind: JournalFillingKind::Successor,
            source: Some(self.main.identity()),
            source_position: Position::NONE,
            generation_above: 0,
            now_ms: (self.now_ms)(),
        };
        let filling = self.journals.cluster.admin().begin_filling(new).await;
        let filling = filling.with_context(|| format!("cannot create the journal `{name}`"))?;
        let is_newer = |holder: &JournalDescription| {
            !holder.closed || is_split_of(holder.filled_from, self.main.identity())
        };
        if filling.closes().is_some_and(is_newer) {
            filling.abandon().await?;
            bail!("another run has published the journal `{name}`");
        }
        // This call waits until the journal has a leader.
        filling.journal().check_tail().await?;
        Ok(filling)
    }

    async fn close_and_publish(
        &self,
        plan: &SplitPlan,
        fillings: Vec<(ObjectKind, FillingJournal)>,
    ) -> anyhow::Result<()> {
        let ShardedJournals { main, cluster } = self.journals;
        cluster.journal_with_id(self.main.id).close().await?;
        (self.print)(format!("The journal `{main}` is closed."));
        let (mut rest, mut parts) = self.replay().await?.split(&plan.leaving)?;
        for (kind, filling) in fillings {
            let mut part = parts.remove(&kind).context("a kind is not in the plan")?;
            let keys = plural(part.keys_of(kind), "key");
            (self.print)(format!("{kind}: copying {keys}."));
            let mut line = ProgressLinePrinter::new("written", part.state().logical_bytes());
            let mut show = |rows, bytes| line.show(rows, bytes);
            part.write(filling.journal(), &mut show).await?;
            drop(line);
            self.publish(filling).await?;
        }
        (self.print)("Copying all other keys.".to_owned());
        let destination = DestinationJournal::new(
            cluster.clone(),
            main.clone(),
            JournalFillingKind::Replacement,
        );
        let mut line = ProgressLinePrinter::new("written", rest.state().logical_bytes());
        let mut show = |rows, bytes| line.show(rows, bytes);
        let filling = destination
            .write(&mut rest, (self.now_ms)(), &mut show)
            .await?;
        drop(line);
        // Another run may have split off other kinds meanwhile.
        self.journals.check_split(&plan.moved).await?;
        self.publish(filling).await
    }

    async fn publish(&self, filling: FillingJournal) -> anyhow::Result<()> {
        self.journals.check_is_main(self.main.identity()).await?;
        let published = filling.publish().await?;
        let name = published.description.name;
        (self.print)(format!("The journal `{name}` is published."));
        if let Some(JournalDescription { name, .. }) = published.closed {
            (self.print)(format!(
                "The earlier one is kept as `{name}` until you delete it."
            ));
        }
        Ok(())
    }
}

/// Whether a kind's journal with this source comes from a split of `main`. That split is unfinished
/// as long as `main` has its name.
fn is_split_of(source: Option<FilledFrom>, main: JournalIdentity) -> bool {
    source.is_some_and(|it| it.key == main.key)
}
