//! How a program connects to a cluster over TCP.

use std::sync::Arc;

use super::{ClientSettings, Cluster};
use crate::tls::{TlsError, TlsFiles};
use crate::transport::{InvalidAddress, TcpConnector};

/// The options of a [`Cluster`]. Without any, the client connects only to nodes on this machine.
#[derive(Debug, Clone)]
#[must_use]
pub struct ClusterBuilder {
    endpoints: Vec<String>,
    tls: Option<TlsFiles>,
    allows_plaintext: bool,
    settings: ClientSettings,
}

/// Why [`ClusterBuilder::build`] has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl Cluster {
    /// `endpoints` are addresses (`host:port`) of some of the nodes. The client learns the others.
    pub fn builder(endpoints: impl IntoIterator<Item = impl Into<String>>) -> ClusterBuilder {
        ClusterBuilder {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            tls: None,
            allows_plaintext: false,
            settings: ClientSettings::default(),
        }
    }
}

impl ClusterBuilder {
    /// Encrypts every connection. The files are read again when they change.
    pub fn tls(mut self, files: TlsFiles) -> ClusterBuilder {
        self.tls = Some(files);
        self
    }

    /// Allows connections without TLS to other machines, too.
    pub fn allow_plaintext(mut self) -> ClusterBuilder {
        self.allows_plaintext = true;
        self
    }

    pub fn settings(mut self, settings: ClientSettings) -> ClusterBuilder {
        self.settings = settings;
        self
    }

    /// Checks the addresses and reads the certificates. Connections are opened on first use.
    pub fn build(self) -> Result<Cluster, BuildError> {
        let connector = Arc::new(TcpConnector::new(self.tls, self.allows_plaintext)?);
        Ok(Cluster::new(self.endpoints, connector, self.settings)?)
    }
}
