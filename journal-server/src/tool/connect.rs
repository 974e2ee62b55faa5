//! The connection flags, which all commands share. `etcd-adapter` reaches nodes with the same
//! flags.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use clap::builder::FalseyValueParser;
use journal_client::tls::TlsIdentity;
use journal_client::{
    AdminClient, ClientSettings, Cluster, RemoteJournal, TailSourceNode, TcpConnector, TlsFiles,
};
use journal_service::values::duration;
use proto::JournalName;

use crate::tool::exit::UsageError;

/// The default address of a node on this machine.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:7400";

#[derive(Args, Debug, Clone)]
#[command(next_help_heading = "Connection")]
pub struct ConnectionFlags {
    /// Addresses of some of the nodes; the others are found through them
    #[arg(
        long = "journal-endpoints",
        global = true,
        env = "JOURNAL_ENDPOINTS",
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        default_value = DEFAULT_ENDPOINT
    )]
    endpoints: Vec<String>,
    /// Certificates of the authorities that issued the nodes' certificates (PEM); enables TLS
    #[arg(
        long = "journal-ca-file",
        global = true,
        env = "JOURNAL_CA_FILE",
        value_name = "FILE"
    )]
    ca_file: Option<PathBuf>,
    /// Client certificate chain (PEM)
    #[arg(
        long = "journal-cert-file",
        global = true,
        env = "JOURNAL_CERT_FILE",
        value_name = "FILE"
    )]
    cert_file: Option<PathBuf>,
    /// Private key of the client certificate (PEM)
    #[arg(
        long = "journal-key-file",
        global = true,
        env = "JOURNAL_KEY_FILE",
        value_name = "FILE"
    )]
    key_file: Option<PathBuf>,
    /// Name in the nodes' certificates, if it is not the host of the address
    #[arg(
        long = "journal-server-name",
        global = true,
        env = "JOURNAL_SERVER_NAME",
        value_name = "NAME"
    )]
    server_name: Option<String>,
    /// Allow connections to other machines without TLS
    #[arg(
        long = "journal-allow-plaintext",
        global = true,
        env = "JOURNAL_ALLOW_PLAINTEXT"
    )]
    #[arg(value_parser = FalseyValueParser::new())]
    allow_plaintext: bool,
    /// How long to wait for a leader, or for nodes that do not answer
    #[arg(
        long,
        global = true,
        env = "JOURNAL_TIMEOUT",
        value_name = "TIME",
        default_value = "5s"
    )]
    #[arg(value_parser = duration)]
    timeout: Duration,
}

impl ConnectionFlags {
    pub fn cluster(&self) -> anyhow::Result<Cluster> {
        self.cluster_read_from(TailSourceNode::default())
    }

    /// A client that reads tails from `tail_from`.
    pub fn cluster_read_from(&self, tail_from: TailSourceNode) -> anyhow::Result<Cluster> {
        let settings = ClientSettings {
            leader_timeout: self.timeout,
            tail_from,
            ..ClientSettings::default()
        };
        let connector =
            TcpConnector::new(self.tls()?, self.allow_plaintext).context("cannot set up TLS")?;
        let endpoints = self.endpoints.iter().map(|endpoint| endpoint.trim());
        let cluster = Cluster::new(endpoints, Arc::new(connector), settings);
        Ok(cluster.map_err(|error| UsageError(format!("--journal-endpoints: {error}")))?)
    }

    pub fn admin(&self) -> anyhow::Result<AdminClient> {
        Ok(self.cluster()?.admin())
    }

    /// Opens the journal with that name.
    pub async fn journal(&self, name: &JournalName) -> anyhow::Result<RemoteJournal> {
        let journal = self.cluster()?.journal(name).await;
        journal.with_context(|| format!("cannot open the journal {name}"))
    }

    /// Advice to print if no node answers: which TLS flags may be missing. The error alone may not
    /// show this. A node that requires a client certificate closes the connection if the client
    /// presents none, and with TLS 1.3 the client does not always learn why.
    pub fn hint(&self) -> Option<&'static str> {
        match (&self.ca_file, &self.cert_file) {
            (Some(_), None) => Some(
                "nodes with TLS may require a client certificate, and none was given: \
                 use --journal-cert-file and --journal-key-file",
            ),
            (None, None) => Some(
                "if the nodes use TLS, use --journal-ca-file, --journal-cert-file and --journal-key-file",
            ),
            _ => None,
        }
    }

    fn tls(&self) -> anyhow::Result<Option<TlsFiles>> {
        let identity = match (&self.cert_file, &self.key_file) {
            (Some(cert), Some(key)) => Some(TlsIdentity {
                cert: cert.clone(),
                key: key.clone(),
            }),
            (None, None) => None,
            _ => {
                return Err(UsageError(
                    "--journal-cert-file and --journal-key-file must be given together".into(),
                )
                .into());
            }
        };
        match &self.ca_file {
            Some(ca) => Ok(Some(TlsFiles {
                ca: ca.clone(),
                identity,
                server_name: self.server_name.clone(),
            })),
            None if identity.is_some() || self.server_name.is_some() => {
                let why = "TLS requires --journal-ca-file, the authorities that issued the nodes' certificates";
                Err(UsageError(why.into()).into())
            }
            None => Ok(None),
        }
    }
}
