//! Finds the journal of a kind.
//!
//! Its name always comes from the name of the main journal, and never from the fence. A copy of a
//! cluster has the fences of the original, and must not close the original's journals.

use anyhow::Context;
use etcd_replica::config::kind::journal_of;
use etcd_replica::fence::Fence;
use etcd_state::kind::Kind;
use journal_client::{
    Cluster, Description, Error, JournalIdentity, JournalInfo, ReadJournal, Reason, Stage,
};
use proto::{JournalName, Lineage};

/// A main journal, and the way to the journals of its kinds.
pub struct Journals {
    pub main: JournalName,
    /// The nodes of the main journal.
    pub cluster: Cluster,
}

/// The name of a kind's journal, on the nodes where the journal is or will be.
pub(super) struct KindJournal {
    pub cluster: Cluster,
    pub name: JournalName,
}

/// What the nodes hold under a [`KindJournal`]'s name, at one moment.
pub(super) struct Listing {
    /// The journal that has the name. It is closed, or a majority of its nodes has confirmed its tail.
    pub holder: Option<Description>,
    /// The unfinished filling of a split.
    pub filling: Option<JournalName>,
}

impl Journals {
    /// Whether this journal has the name of the main journal now.
    pub(super) async fn is_main(&self, journal: JournalIdentity) -> anyhow::Result<bool> {
        let journals = self.cluster.admin().list().await;
        let journals = journals.context("cannot list the journals as an administrator")?;
        Ok(journals.iter().any(|it| {
            it.stage == Stage::Published
                && it.name == self.main.as_str()
                && it.lineage == journal.lineage
                && it.generation == journal.generation
        }))
    }

    /// `nodes` is empty for the nodes of the main journal.
    pub(super) fn of(&self, kind: Kind, nodes: &[String]) -> anyhow::Result<KindJournal> {
        let cluster = if nodes.is_empty() {
            self.cluster.clone()
        } else {
            self.cluster.with_endpoints(nodes.to_vec())?
        };
        let name = journal_of(&self.main, kind).map_err(anyhow::Error::msg)?;
        Ok(KindJournal { cluster, name })
    }
}

impl KindJournal {
    pub async fn list(&self) -> anyhow::Result<Listing> {
        let name = &self.name;
        let listing = async {
            let journals = self.cluster.admin().list().await?;
            let prefix = format!("{name}.filling-");
            // The fillings of restores and recoveries name their source.
            let is_of_split = |it: &&JournalInfo| {
                it.stage == Stage::Filling
                    && it.name.starts_with(&prefix)
                    && it.filled_from.is_none()
            };
            let filling = journals.iter().find(is_of_split);
            let filling = filling
                .map(|it| it.name.parse::<JournalName>())
                .transpose()?;
            let has_name =
                |it: &&JournalInfo| it.stage == Stage::Published && it.name == name.as_str();
            let holder = match journals.iter().find(has_name) {
                Some(holder) => {
                    let journal = self.cluster.journal_with_id(holder.id);
                    // Any node describes a journal, but only its leader knows that it is open.
                    let closed = match journal.check_tail().await {
                        Ok(_) => false,
                        Err(Error::Refused(refusal)) if refusal.reason == Reason::Closed => true,
                        Err(error) => return Err(error.into()),
                    };
                    Some(Description {
                        closed,
                        ..journal.describe().await?
                    })
                }
                None => None,
            };
            anyhow::Ok(Listing { holder, filling })
        };
        listing
            .await
            .with_context(|| format!("cannot look for the journal `{name}`"))
    }
}

impl Listing {
    /// The journal that the fence names, or a replacement of it.
    pub fn behind(&self, fence: &Fence) -> Option<&Description> {
        let lineage = Lineage(fence.lineage);
        let holder = self.holder.as_ref();
        holder.filter(|it| it.lineage == lineage || it.replaces.contains(&lineage))
    }

    /// The journal that has the name, if it takes writes and a split may have made it. A journal
    /// that was created or imported has the generation 0.
    pub fn open(&self) -> Option<&Description> {
        let holder = self.holder.as_ref();
        holder.filter(|it| !it.closed && it.generation > 0)
    }
}

/// The error for a fence that is done, and whose journal is missing.
pub(super) fn lost(kind: Kind, name: &JournalName, nodes: &[String]) -> anyhow::Error {
    anyhow::anyhow!(
        "{kind} were moved and their journal is lost: run `etcd-adapter recover`. `{name}` is not on {}. If it has \
         moved to other nodes, run `etcd-adapter split {kind} --to-journal-endpoints NODES --yes`",
        nodes_text(nodes)
    )
}

/// The error for an open journal of a kind that no fence names. A main journal that has gone back to
/// before the split leaves such a journal, with the only copy of all later writes of the kind.
pub(super) fn unfenced(
    kind: Kind,
    main: &JournalName,
    name: &JournalName,
    nodes: &[String],
) -> anyhow::Error {
    // `--merge-from journal:NAME` looks only on the nodes of the main journal.
    let (save, source) = if nodes.is_empty() {
        (String::new(), format!("journal:{name}"))
    } else {
        let nodes = nodes.join(",");
        let save = format!(
            "`etcd-adapter restore --from journal:{name} --journal-endpoints {nodes} --file {kind}.db`, and then "
        );
        (save, format!("{kind}.db"))
    };
    anyhow::anyhow!(
        "the main store has no fence for the journal `{name}`, which may hold the only copy of the newest {kind}: \
         keep it. If the API servers have last used that journal, stop them, and take its {kind} into the main store \
         with {save}`etcd-adapter restore --from journal:{main} --merge --merge-from {source} --replace`. See \
         lost-majority.md"
    )
}

/// For messages.
pub(super) fn nodes_text(nodes: &[String]) -> String {
    if nodes.is_empty() {
        "the nodes of the main journal".to_owned()
    } else {
        format!("the nodes {}", nodes.join(","))
    }
}
