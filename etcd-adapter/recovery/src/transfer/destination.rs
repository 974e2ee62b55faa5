//! The new journal that a state is written to.
//!
//! The state goes into a *filling*: a journal that no lookup by name finds until it is published.
//! So a transfer may be killed at any point, and run again. This module uses no signals, clock,
//! threads or stdout, because the simulation runs it too.

use anyhow::{Context, bail, ensure};
use etcd_state::kind::ObjectKind;
use journal_client::{
    Cluster, Error, FillingJournal, FillingPublishOutcome, JournalDescription, JournalFillingKind,
    JournalStage, NewFillingJournal, ReadJournal, TrimPolicy,
};
use proto::tool::{JOURNAL_TOOL, TOOL};
use proto::{JournalName, Position};

use super::{ClusterContent, FIRST, RowProgressCallback, loss};
use crate::foreign;

/// The journal that a transfer will create.
pub struct DestinationJournal {
    cluster: Cluster,
    name: JournalName,
    kind: JournalFillingKind,
}

impl DestinationJournal {
    pub fn new(
        cluster: Cluster,
        name: JournalName,
        kind: JournalFillingKind,
    ) -> DestinationJournal {
        DestinationJournal {
            cluster,
            name,
            kind,
        }
    }

    pub fn name(&self) -> &JournalName {
        &self.name
    }

    /// Fails if a filling cannot succeed, so that the caller finds out before it reads a large
    /// source. Returns the journal that would be replaced. Changes nothing.
    pub async fn check(&self) -> anyhow::Result<Option<JournalDescription>> {
        let name = &self.name;
        let journals = self.cluster.admin().list().await.map_err(|error| {
            let advice = match error {
                Error::Unavailable(_) => {
                    format!("no quorum of the journal's nodes answers. If the nodes use TLS, pass an administrator's \
                     certificate (--journal-ca-file, --journal-cert-file, --journal-key-file). If the quorum is lost \
                     for good, run `{TOOL} recover`, or start new nodes (see troubleshooting/quorum-loss.md)")
                }
                Error::Refused(ref refusal) if refusal.reason.is_transient() => {
                    format!("the nodes are not ready: see `{JOURNAL_TOOL} status`. New nodes form no cluster while a node runs on an \
                     old data directory (see troubleshooting/quorum-loss.md)")
                }
                _ => "cannot list the journals of the cluster".to_owned(),
            };
            anyhow::Error::new(error).context(advice)
        })?;
        let Some(holder) = journals
            .iter()
            .find(|journal| journal.name == name.as_str())
        else {
            return Ok(None);
        };
        let advice = match self.kind {
            JournalFillingKind::Import => {
                format!("if it was never used, run `{JOURNAL_TOOL} delete {name}`")
            }
            _ => "add --replace to close it and take its name".to_owned(),
        };
        ensure!(
            matches!(self.kind, JournalFillingKind::Replacement),
            "the journal `{name}` exists already: choose another name with --journal, or, {advice}"
        );
        let journal = self.cluster.journal_with_id(holder.id);
        let described = journal
            .describe()
            .await
            .with_context(|| format!("cannot describe the journal `{name}`"))?;
        let replaceable = foreign::check(&journal, &described).await;
        replaceable.with_context(|| {
            format!("`{name}` is not replaced: choose another name with --journal")
        })?;
        Ok(Some(described))
    }

    /// Fails if a replacement would get the content of a journal with another name. The adapters of
    /// this name would then serve the other journal's data, and those of the other would not
    /// follow. Also fails for the store of a kind under a name that is not that kind's.
    pub async fn check_name(&self, content: &ClusterContent) -> anyhow::Result<()> {
        self.check_kind(content)?;
        let Some(source) = content
            .source
            .filter(|_| self.kind == JournalFillingKind::Replacement)
        else {
            return Ok(());
        };
        let name = &self.name;
        let journals = self.cluster.admin().list().await?;
        let related: Vec<&str> = journals
            .iter()
            .filter(|it| it.stage == JournalStage::Published && it.parent.is_none())
            .filter(|it| it.lineage == source.journal.lineage)
            .map(|it| it.name.as_str())
            .collect();
        let recorded = content.journal_name.as_deref();
        if let Some(other) = foreign::other_journal(name.as_str(), recorded, &related) {
            bail!(
                "the source comes from the journal `{other}`, so it cannot replace `{name}`: pass --journal {other}, \
                 or leave out --replace to make a separate cluster. Nothing was changed"
            );
        }
        Ok(())
    }

    /// A snapshot names no journal, but the store of a kind has its label in every copy.
    fn check_kind(&self, content: &ClusterContent) -> anyhow::Result<()> {
        let name = &self.name;
        let label = content.state().label();
        match (label, ObjectKind::of_journal(name.as_str())) {
            (None, None) => Ok(()),
            (Some(held), Some((_, kind))) if held == kind => Ok(()),
            (Some(kind), _) => bail!(
                "the source holds only {kind}, so it cannot become `{name}`: pass --kind {kind}. Nothing was changed"
            ),
            (None, Some((main, kind))) => bail!(
                "the name `{name}` is reserved for the {kind} of `{main}`: choose another with --journal"
            ),
        }
    }

    /// Warns of the loss in general. Call this before [`DestinationJournal::publish`], because a
    /// command that is killed after it has published never gets to
    /// [`DestinationJournal::report_loss`].
    pub fn announce_loss(&self, report: &mut dyn FnMut(String)) {
        if !matches!(self.kind, JournalFillingKind::Import) {
            report(format!(
                "The new `{}` will lack all writes that the source lacks.",
                self.name
            ));
        }
    }

    /// Fills a journal with this content, and publishes it.
    ///
    /// Unless the kind is `Import`, the journal gets a higher generation than the content. The
    /// first adapter that sees this raises the revision above those that clients may remember, so
    /// that they list their keys again.
    pub async fn publish(
        &self,
        content: &mut ClusterContent,
        now_ms: u64,
        progress: RowProgressCallback<'_>,
    ) -> anyhow::Result<FillingPublishOutcome> {
        let name = &self.name;
        self.write(content, now_ms, progress).await?.publish().await.with_context(|| {
            format!(
                "the journal `{name}` may not be published yet: look at `{JOURNAL_TOOL} status`, or run this command again"
            )
        })
    }

    /// Writes the content into a filling, which the caller may then publish.
    pub async fn write(
        &self,
        content: &mut ClusterContent,
        now_ms: u64,
        progress: RowProgressCallback<'_>,
    ) -> anyhow::Result<FillingJournal> {
        self.check_kind(content)?;
        let name = &self.name;
        let new = NewFillingJournal {
            name: name.clone(),
            policy: TrimPolicy::Checkpointed,
            first: FIRST,
            parent: None,
            kind: self.kind,
            source: content.source.map(|source| source.journal),
            source_position: content
                .source
                .map_or(Position::NONE, |source| source.position),
            generation_above: content.generation_above.max(content.state().generation()),
            now_ms,
        };
        let filling = self
            .cluster
            .admin()
            .begin_filling_for(new, &content.replaces)
            .await;
        let filling = filling.with_context(|| format!("cannot create the journal `{name}`"))?;
        if let Err(error) = content.write(filling.journal(), progress).await {
            // A filling that cannot be deleted does no harm: it stays invisible, and the next
            // filling deletes it.
            let _ = filling.abandon().await;
            return Err(error.context(format!(
                "the journal `{name}` could not be filled, and nothing was changed"
            )));
        }
        Ok(filling)
    }

    /// Reports what a replacement with this content loses. `replaced` is the journal that it
    /// closes.
    pub async fn report_loss(
        &self,
        content: &ClusterContent,
        replaced: Option<&JournalDescription>,
        report: &mut dyn FnMut(String),
    ) {
        if matches!(self.kind, JournalFillingKind::Replacement) {
            loss::report(&self.cluster, &self.name, content.source, replaced, report).await;
        }
    }
}
