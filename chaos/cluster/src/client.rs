//! The cluster as its clients see it: connections, leaders, and the status of nodes.

use std::sync::Arc;

use anyhow::{Context, ensure};
use journal_client::tls::TlsIdentity;
use journal_client::{
    ClientSettings, Error, NodeStatus, ReadJournal, RefusalReason, RemoteJournal, TcpConnector,
    TlsFiles, TrimPolicy,
};
use proto::{JournalId, JournalName};

use super::surroundings::with_server_names;
use super::tls::{self, CertificateFiles, Renewal};
use super::{Cluster, Node, eventually};

pub(crate) fn connector(files: Option<CertificateFiles>) -> anyhow::Result<TcpConnector> {
    let tls = files.map(|files| TlsFiles {
        ca: files.ca,
        identity: files.cert.exists().then_some(TlsIdentity {
            cert: files.cert,
            key: files.key,
        }),
        server_name: None,
    });
    Ok(TcpConnector::new(tls, false)?)
}

impl Cluster {
    /// A client with its own connections.
    pub fn client(&self) -> anyhow::Result<journal_client::Cluster> {
        self.client_with(self.timers.client_settings())
    }

    pub fn client_with(&self, settings: ClientSettings) -> anyhow::Result<journal_client::Cluster> {
        Ok(journal_client::Cluster::new(
            self.endpoints(),
            with_server_names(self.connector()?),
            settings,
        )?)
    }

    /// Connects to the nodes as an ordinary client.
    pub fn connector(&self) -> anyhow::Result<TcpConnector> {
        connector(
            self.tls_dir()
                .map(|dir| tls::certificate_files(&dir, tls::CLIENT)),
        )
    }

    /// A client that uses TLS with these certificate files, or plaintext if `files` is `None`.
    pub fn client_with_certificate(
        &self,
        files: Option<CertificateFiles>,
        settings: ClientSettings,
    ) -> anyhow::Result<journal_client::Cluster> {
        Ok(journal_client::Cluster::new(
            self.endpoints(),
            Arc::new(connector(files)?),
            settings,
        )?)
    }

    /// Opens a journal. If the journal does not exist, creates it with the trim policy `Free`.
    pub async fn journal(&self, name: &str) -> anyhow::Result<RemoteJournal> {
        self.journal_with(name, TrimPolicy::Free).await
    }

    /// Opens a journal. If the journal does not exist, creates it with this policy.
    pub async fn journal_with(
        &self,
        name: &str,
        policy: TrimPolicy,
    ) -> anyhow::Result<RemoteJournal> {
        let name: JournalName = name.parse()?;
        let client = self.client()?;
        let open = async || match client.journal_or_create(&name, policy, 0).await {
            // Retry after a temporary refusal, for example because the catalogue does not know all
            // members yet.
            Err(Error::Refused(refusal)) if refusal.reason.is_transient() => Err(refusal),
            opened => Ok(opened),
        };
        let opened = eventually("the journal can be opened", open).await?;
        opened.with_context(|| format!("cannot open the journal {name}"))
    }

    /// Creates the journal that adapters use by default, unless it exists. Adapters never create
    /// their journal.
    pub async fn create_adapters_journal(&self) -> anyhow::Result<()> {
        let name = "kubernetes".parse()?;
        let admin = self.client()?.admin();
        let create = async || match admin.create(&name, TrimPolicy::Checkpointed, 0).await {
            Err(Error::Refused(refusal)) if refusal.reason == RefusalReason::Exists => Ok(()),
            created => created.map(drop),
        };
        eventually("the adapters' journal exists", create).await
    }

    /// The status that a node reports.
    pub async fn status(&self, number: usize) -> anyhow::Result<NodeStatus> {
        let address = self.node(number).endpoint().to_string();
        Ok(self.client()?.admin().status(&address).await?)
    }

    /// The number of the node that leads a journal. If several nodes report that they lead, returns
    /// the node with the highest term. Waits for a leader.
    pub async fn leader_of(&self, journal: JournalId) -> anyhow::Result<usize> {
        let admin = self.client()?.admin();
        let find = async || {
            let mut best = None;
            for (number, node) in self
                .nodes()
                .iter()
                .enumerate()
                .filter(|(_, node)| node.runs())
            {
                let Ok(status) = admin.status(&node.endpoint().to_string()).await else {
                    continue;
                };
                if let Some(group) = status.group(journal).filter(|group| group.leads()) {
                    best = best.max(Some((group.term, number)));
                }
            }
            best.map(|(_, number)| number)
        };
        eventually(&format!("journal {journal} has a leader"), find).await
    }

    /// Waits until node `number` has synced and applied all that this journal has committed so far.
    /// A write needs only a majority, so a test calls this before it kills a node whose files it
    /// relies on.
    ///
    /// The node's disk records that these entries are committed only with its next write.
    pub async fn wait_caught_up(&self, number: usize, journal: &str) -> anyhow::Result<()> {
        let journal = self.client()?.journal(&journal.parse()?).await?;
        let tail = journal.check_tail().await?.tail;
        let has_all = async || {
            let status = self.status(number).await?;
            let group = status.group(journal.id());
            let group = group.context("the node lacks the journal")?;
            ensure!(group.durable.min(group.applied) >= tail.0, "{group:?}");
            anyhow::Ok(())
        };
        eventually("the node has caught up", has_all).await
    }

    /// The certificate files of the node or client `name`, if the cluster uses TLS.
    pub fn certificate_files(&self, name: &str) -> Option<CertificateFiles> {
        self.tls_dir().map(|dir| tls::certificate_files(&dir, name))
    }

    /// A certificate for `name` that was issued by an unknown authority.
    pub fn forged_certificate(&self, name: &str) -> anyhow::Result<CertificateFiles> {
        tls::forge(
            &self.tls_dir().context("the cluster does not use TLS")?,
            name,
        )
    }

    /// Begins to replace the certificate authority and all certificates. The caller performs the
    /// steps through the returned [`Renewal`]. The steps only change files; they send no signal to
    /// any process.
    pub fn renew_certificates(&self) -> anyhow::Result<Renewal> {
        let names: Vec<_> = self.nodes().iter().map(Node::name).collect();
        Renewal::begin(
            &self.tls_dir().context("the cluster does not use TLS")?,
            &names,
        )
    }

    /// The running nodes except the one with this number.
    pub fn others(&self, number: usize) -> impl Iterator<Item = (usize, &Node)> {
        self.nodes()
            .iter()
            .enumerate()
            .filter(move |(other, node)| *other != number && node.runs())
    }
}
