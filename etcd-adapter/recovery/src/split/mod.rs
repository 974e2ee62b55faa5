//! The work of `etcd-adapter split`: moves kinds of objects from the main journal into journals of
//! their own (ADR 48). [`merge`] is the way back.
//!
//! 1. Begin a filling, and write a fence that names the filling's lineage, by compare-and-set.
//! 2. Copy the kind from a snapshot that contains this fence, and read the copy back.
//! 3. Publish the filling. The kind's adapters now serve it.
//! 4. Mark the fence as done, and delete the old keys.
//!
//! # Why a run may be killed, or race another
//!
//! - **The copy is complete.** Apply refuses every write of the kind after the fence, and the old
//!   keys are deleted only after the fence is done.
//! - **Only the filling that the fence names is published.** A run reads the fence, begins its
//!   filling, and then replaces the fence that it has read. Beginning a filling deletes the earlier
//!   one, and fails once one is published. So a run that replaces the fence has first made sure
//!   that the earlier filling is never published.
//! - **A lost journal is never made again from the old keys.** A run copies only if there is no
//!   fence, or if the nodes still hold an unfinished filling, which shows that none was published.
//!   So a run that fails leaves its filling there.
//! - **The old keys are never the last copy.** A filling is published only after it was read back
//!   from the nodes. A run deletes only after it has published the journal, or a majority of the
//!   nodes has confirmed it.
//!
//! Signals, the time of day and stdout come from the caller, because the simulation runs this
//! module too.

mod journals;
mod main_store;
pub mod merge;

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use etcd_replica::fence::Fence;
use etcd_replica::store::Store;
pub use etcd_state::kind::Kind;
use etcd_state::mvcc::ContentHash;
use journal_client::{Filling, FillingKind, NewFilling, ReadJournal, TrimPolicy};
use proto::{JournalName, Position};

pub use self::journals::Journals;
use self::journals::{KindJournal, Listing, lost, nodes_text, unfenced};
pub use self::main_store::MainStore;
use self::main_store::Stored;
use crate::recover::Work;
use crate::restore::{Print, read_adapter, restore};
use crate::transfer::{Content, FIRST, Line};

/// Gives a new place for a temporary copy of a state.
pub type NewWork<'a> = &'a dyn Fn() -> anyhow::Result<Work>;

/// A state with the guard of its temporary files.
pub struct Held {
    pub content: Content,
    pub guard: Box<dyn Any>,
}

pub struct Split<'a> {
    pub journals: &'a Journals,
    pub main: &'a MainStore,
    /// The nodes for the kinds' journals. Empty for the nodes that a fence names, or else for those
    /// of the main journal.
    pub nodes: &'a [String],
    pub work: NewWork<'a>,
    /// The time, in milliseconds since 1970.
    pub now_ms: u64,
    pub print: Print<'a>,
}

/// The move of one kind, as far as it has got.
pub struct Move {
    pub kind: Kind,
    pub next: Next,
    journal: KindJournal,
    nodes: Vec<String>,
    stored: Stored,
}

/// What a [`Move`] still needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// All steps, with this kind of filling.
    Copy(FillingKind),
    /// The journal with this lineage is published. Only the last step remains.
    Finish(u64),
    Nothing,
}

impl Split<'_> {
    /// Finds out what each kind needs, and prints it. Changes nothing.
    pub async fn plan(&self, kinds: &BTreeSet<Kind>) -> anyhow::Result<Vec<Move>> {
        self.check_journal().await?;
        let mut moves = Vec::new();
        for &kind in kinds {
            moves.push(self.plan_one(kind).await?);
        }
        Ok(moves)
    }

    /// Fails unless the adapter serves the main journal that the flags name.
    async fn check_journal(&self) -> anyhow::Result<()> {
        let name = &self.journals.main;
        let is_served = self.journals.is_main(self.main.summary.journal()).await?;
        ensure!(
            is_served && !self.main.summary.is_ephemeral,
            "the adapter {} does not serve the journal `{name}` of these nodes: name the main adapters with \
             --endpoints, and check --journal and --journal-endpoints",
            self.main.address
        );
        Ok(())
    }

    async fn plan_one(&self, kind: Kind) -> anyhow::Result<Move> {
        let stored = self.main.fence(kind).await?;
        let nodes = self.nodes_for(kind, stored.fence.as_ref())?;
        let journal = self.journals.of(kind, &nodes)?;
        let listing = journal.list().await?;
        let keys = self.main.count(kind).await?;
        // The listing is judged by this fence, so the fence must have been in force at that time.
        ensure!(
            self.main.fence(kind).await?.fence == stored.fence,
            "another run splits {kind} as well"
        );
        let name = &journal.name;
        let main = &self.journals.main;
        let place = nodes_text(&nodes);
        let next = match (
            next_step(kind, main, &journal, &nodes, &stored, &listing, keys)?,
            &stored.fence,
        ) {
            (Next::Finish(_), Some(fence))
                if fence.is_done && fence.nodes == nodes && keys == 0 =>
            {
                Next::Nothing
            }
            (next, _) => next,
        };
        (self.print)(match next {
            Next::Copy(_) => {
                format!("{kind}: {keys} keys move to the journal `{name}`, on {place}.")
            }
            Next::Finish(_) => format!(
                "{kind}: the journal `{name}` on {place} is published. The main store has {keys} old keys to delete."
            ),
            Next::Nothing => format!("{kind}: already in the journal `{name}`, on {place}."),
        });
        Ok(Move {
            kind,
            next,
            journal,
            nodes,
            stored,
        })
    }

    fn nodes_for(&self, kind: Kind, fence: Option<&Fence>) -> anyhow::Result<Vec<String>> {
        let mut given = self.nodes.to_vec();
        given.sort();
        let Some(fence) = fence else {
            return Ok(given);
        };
        if given.is_empty() || given == fence.nodes {
            return Ok(fence.nodes.clone());
        }
        // Other nodes cannot show whether the journal was published.
        ensure!(
            fence.is_done,
            "the split of {kind} has begun on {}: leave out --to-journal-endpoints",
            nodes_text(&fence.nodes)
        );
        Ok(given)
    }

    /// Fails if a kind must be copied, and the cluster does not allow that now.
    pub async fn check(&self, moves: &[Move]) -> anyhow::Result<()> {
        let to_copy = moves.iter().filter(|it| matches!(it.next, Next::Copy(_)));
        let kinds: Vec<&str> = to_copy.map(|it| it.kind.name()).collect();
        if kinds.is_empty() {
            return Ok(());
        }
        ensure!(
            self.main.summary.members.is_empty() && !self.main.has_users().await?,
            "split needs the separate shape without authentication"
        );
        // The copy needs this place only once the kinds are fenced, when a failure is an outage.
        drop((self.work)()?);
        // Events have no watch cache, but every API server watches the namespaces.
        for watched in kinds.into_iter().chain(["namespaces"]) {
            let summaries = self.main.summaries.iter();
            let mut clients = summaries
                .filter_map(|it| it.watchers.get(watched))
                .flatten();
            if let Some(client) = clients.next() {
                bail!(
                    "{client} still watches {watched} at the main port: stop all API servers first"
                );
            }
        }
        Ok(())
    }

    /// Makes the [`Split::check`], and takes all remaining steps.
    pub async fn carry_out(&self, moves: Vec<Move>) -> anyhow::Result<()> {
        self.check(&moves).await?;
        self.take_steps(moves).await.context(
            "the split is unfinished, and requests for its kinds may fail: run this command again. The cause",
        )
    }

    async fn take_steps(&self, moves: Vec<Move>) -> anyhow::Result<()> {
        let mut begun = Vec::new();
        for planned in &moves {
            match planned.next {
                Next::Copy(filling) => begun.push((planned, self.begin(planned, filling).await?)),
                Next::Finish(lineage) => self.finish(planned, lineage).await?,
                Next::Nothing => {}
            }
        }
        if begun.is_empty() {
            return Ok(());
        }
        // One snapshot serves all kinds, because it takes most of the time.
        (self.print)("Reading the main store.".to_owned());
        let work = (self.work)()?;
        let adapter = (self.main.address.as_str(), self.main.dialer.clone());
        let source = read_adapter(adapter, work.file, &work.env, &drop).await?;
        for (planned, (filling, fence)) in begun {
            self.copy(planned.kind, &source, &filling, &fence).await?;
            filling.publish().await?;
            (self.print)(format!(
                "{}: the journal `{}` is published.",
                planned.kind, fence.journal
            ));
            self.finish(planned, fence.lineage).await?;
        }
        Ok(())
    }

    /// Begins a filling, and writes the fence that names it.
    async fn begin(&self, planned: &Move, kind: FillingKind) -> anyhow::Result<(Filling, Fence)> {
        let KindJournal { cluster, name } = &planned.journal;
        let new = NewFilling {
            name: name.clone(),
            policy: TrimPolicy::Checkpointed,
            first: FIRST,
            parent: None,
            kind,
            source: None,
            source_position: Position::NONE,
            generation_above: 0,
            now_ms: self.now_ms,
        };
        let filling = cluster.admin().begin_filling(new).await;
        let filling = filling.with_context(|| format!("cannot create the journal `{name}`"))?;
        if filling.closes().is_some_and(|holder| !holder.closed) {
            filling.abandon().await?;
            bail!("another run has published the journal `{name}`");
        }
        // This call, unlike the next one, waits until the journal has a leader.
        filling.journal().check_tail().await?;
        let fence = Fence {
            journal: name.to_string(),
            lineage: filling.journal().describe().await?.lineage.0,
            nodes: planned.nodes.clone(),
            is_done: false,
        };
        self.main
            .set_fence(planned.kind, &planned.stored, &fence)
            .await?;
        (self.print)(format!(
            "{}: the main store refuses them from now on.",
            planned.kind
        ));
        Ok((filling, fence))
    }

    /// Writes a kind into its filling, and reads it back from the nodes.
    async fn copy(
        &self,
        kind: Kind,
        source: &Content,
        filling: &Filling,
        fence: &Fence,
    ) -> anyhow::Result<()> {
        ensure!(
            source.fences()?.get(&kind) == Some(fence),
            "another run splits {kind} as well"
        );
        let work = (self.work)()?;
        let mut content = source.take(kind, fence, new_store(&work)?).await?;
        (self.print)(format!("{kind}: copying {} keys.", content.keys_of(kind)));
        let mut line = Line::new("written", content.state().logical_bytes());
        let mut show = |rows, bytes| line.show(rows, bytes);
        content.write(filling.journal(), &mut show).await?;
        drop(line);
        let written = ContentHash::of(content.state());
        drop(content);
        drop(work);

        let work = (self.work)()?;
        let journal = filling.journal();
        let description = journal.describe().await?;
        let reader = Arc::new(journal.cluster().journal_with_id(journal.id()));
        let read = restore(reader, &description, &work.env).await;
        let read = read.context("the copy cannot be read back")?;
        ensure!(
            ContentHash::of(read.state()) == written,
            "the nodes return another copy of {kind} than they were given"
        );
        Ok(())
    }

    /// Marks the fence as done, and deletes the old keys. The journal must be published.
    async fn finish(&self, planned: &Move, lineage: u64) -> anyhow::Result<()> {
        let kind = planned.kind;
        let stored = self.main.fence(kind).await?;
        let fence = stored.fence.clone().filter(|it| it.lineage == lineage);
        let fence = fence.with_context(|| format!("the fence of {kind} has changed"))?;
        let done = Fence {
            nodes: planned.nodes.clone(),
            is_done: true,
            ..fence.clone()
        };
        if fence != done {
            self.main.set_fence(kind, &stored, &done).await?;
        }
        self.main.delete(kind, &done, self.print).await?;
        (self.print)(format!("{kind}: moved."));
        Ok(())
    }
}

/// Decides from the fence and the nodes whether a kind must be copied. The main store has `keys`
/// keys of the kind.
fn next_step(
    kind: Kind,
    main: &JournalName,
    journal: &KindJournal,
    nodes: &[String],
    stored: &Stored,
    listing: &Listing,
    keys: i64,
) -> anyhow::Result<Next> {
    let name = &journal.name;
    if let Some(fence) = &stored.fence
        && let Some(published) = listing.behind(fence)
    {
        ensure!(
            !published.closed,
            "the journal `{name}` is closed: run the interrupted `etcd-adapter restore` again, or restore {kind}"
        );
        return Ok(Next::Finish(fence.lineage));
    }
    // In a copy of the cluster, the journal has another lineage. No key is left to delete, so it
    // need not be proved to be this split's. Its adapters check its label.
    if let Some(fence) = &stored.fence
        && fence.is_done
        && keys == 0
        && listing.open().is_some()
    {
        return Ok(Next::Finish(fence.lineage));
    }
    let filling = match &listing.holder {
        None => FillingKind::Copy,
        // A merge has left it, and the kind's adapters follow only a journal that stands in for it.
        Some(holder) if holder.closed => FillingKind::Successor,
        Some(_) if listing.open().is_some() => return Err(unfenced(kind, main, name, nodes)),
        Some(_) => bail!(
            "the journal `{name}` was not made by this split, which needs its name. It was created or imported: \
             find out what it holds"
        ),
    };
    match &stored.fence {
        Some(fence) if fence.is_done => Err(lost(kind, name, nodes)),
        Some(_) if listing.filling.is_none() => bail!(
            "the split of {kind} has begun, and its journal `{name}` is lost. If API servers have used it, run \
             `etcd-adapter recover --kind {kind}`, and then this command again. Otherwise the main store still holds \
             all {kind}, and `etcd-adapter restore --from journal:{main} --merge --replace` takes the split back"
        ),
        Some(_) | None => Ok(Next::Copy(filling)),
    }
}

/// The empty store of a place for a copy.
fn new_store(work: &Work) -> anyhow::Result<Store> {
    let directory = work.env.data_directory.as_ref();
    Ok(directory.context("there is no place for a store")?.open()?)
}
