//! The new journal that a state is written to.

use std::sync::Arc;

use anyhow::{Context, ensure};
use journal_client::{Cluster, FillingKind, NewFilling, Settings, TcpConnector, TrimPolicy};
use proto::{JournalName, Position};

use super::{Content, FIRST, Line};
use crate::config::Journal;

/// The journal that a transfer will create.
pub struct Destination {
    cluster: Cluster,
    name: JournalName,
}

impl Destination {
    /// Fails if the journal exists.
    pub async fn new(journal: Journal) -> anyhow::Result<Destination> {
        let Journal { name, endpoints, tls, allow_plaintext, .. } = journal;
        let connector = Arc::new(TcpConnector::new(tls, allow_plaintext)?);
        let destination = Destination { cluster: Cluster::new(endpoints, connector, Settings::default())?, name };
        let journals = destination.cluster.admin().list().await.context("cannot list the journals of the cluster")?;
        ensure!(journals.iter().all(|journal| journal.name != destination.name.as_str()), destination.exists());
        Ok(destination)
    }

    fn exists(&self) -> String {
        let name = &self.name;
        format!(
            "the journal `{name}` exists already: choose another name with --journal, or, if an interrupted import or \
             restore left it behind, run `journal delete {name}`"
        )
    }

    /// Creates the journal with this content. On failure, no journal is left behind. Set `raise` if clients may
    /// remember revisions above those of the content. The journal then gets a higher generation than the content, which
    /// marks it as restored. The first adapter that sees this raises the revision above the remembered ones, so that
    /// clients list their keys again.
    pub async fn fill(&self, content: &mut Content, raise: bool) -> anyhow::Result<()> {
        let name = &self.name;
        let new = NewFilling {
            name: name.clone(),
            policy: TrimPolicy::Checkpointed,
            first: FIRST,
            parent: None,
            kind: if raise { FillingKind::Copy } else { FillingKind::Import },
            source: None,
            source_position: Position::NONE,
            generation_above: content.state().generation(),
            now_ms: std::time::UNIX_EPOCH.elapsed()?.as_millis() as u64,
        };
        let filling = self.cluster.admin().begin_filling(new).await;
        let filling = filling.with_context(|| format!("cannot create the journal `{name}`"))?;
        let mut line = Line::new("written", content.state().logical_bytes());
        let written = async { content.write(filling.journal(), &mut |rows, bytes| line.show(rows, bytes)).await };
        if let Err(error) = super::unless_stopped(written).await {
            drop(filling.abandon().await);
            return Err(error.context(format!("the journal `{name}` could not be filled, and is deleted again")));
        }
        filling.publish().await?;
        drop(line);
        let state = content.state();
        let (keys, leases, users) = (state.index().live(), state.leases().len(), state.auth().users().len());
        println!(
            "The journal `{name}` has revision {}, {keys} keys, {leases} leases and {users} users.",
            state.revision()
        );
        if raise {
            println!("The first adapter raises the revision, so that clients list anew.");
        }
        println!(
            "Next: start adapters with --journal {name}, and with the --quota-backend-bytes that the cluster had."
        );
        Ok(())
    }
}
