//! The connection flags, which all commands share.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use clap::builder::FalseyValueParser;
use journal_client::tls::Identity;
use journal_client::{Admin, Cluster, RemoteJournal, Settings, TailFrom, TcpConnector, Tls};
use proto::JournalName;

use crate::exit::Usage;

/// The default address of a node on this machine.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:7400";

#[derive(Args, Debug, Clone)]
#[command(next_help_heading = "Connection")]
pub struct Connection {
    /// Addresses of some of the nodes; the others are found through them
    #[arg(
        long,
        global = true,
        env = "JOURNAL_ENDPOINTS",
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        default_value = DEFAULT_ENDPOINT
    )]
    endpoints: Vec<String>,
    /// Certificates of the authorities that issued the nodes' certificates (PEM); enables TLS
    #[arg(long, global = true, env = "JOURNAL_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Client certificate chain (PEM)
    #[arg(long, global = true, env = "JOURNAL_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Private key of the client certificate (PEM)
    #[arg(long, global = true, env = "JOURNAL_TLS_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// Name in the nodes' certificates, if it is not the host of the address
    #[arg(long, global = true, env = "JOURNAL_TLS_SERVER_NAME", value_name = "NAME")]
    tls_server_name: Option<String>,
    /// Allow connections to other machines without TLS
    #[arg(long, global = true, env = "JOURNAL_ALLOW_PLAINTEXT", value_parser = FalseyValueParser::new())]
    allow_plaintext: bool,
    /// Seconds to wait for a leader, or for nodes that do not answer
    #[arg(long, global = true, env = "JOURNAL_TIMEOUT", value_name = "SECONDS", default_value_t = 5.0)]
    timeout: f64,
}

impl Connection {
    pub fn cluster(&self) -> anyhow::Result<Cluster> {
        self.cluster_read_from(TailFrom::default())
    }

    /// A client that reads tails from `tail_from`.
    pub fn cluster_read_from(&self, tail_from: TailFrom) -> anyhow::Result<Cluster> {
        let leader_timeout = Duration::try_from_secs_f64(self.timeout)
            .map_err(|_| Usage(format!("--timeout {}: not a valid number of seconds", self.timeout)))?;
        let settings = Settings { leader_timeout, tail_from, ..Settings::default() };
        let connector = TcpConnector::new(self.tls()?, self.allow_plaintext).context("cannot set up TLS")?;
        let endpoints = self.endpoints.iter().map(|endpoint| endpoint.trim());
        let cluster = Cluster::new(endpoints, Arc::new(connector), settings);
        Ok(cluster.map_err(|error| Usage(format!("--endpoints: {error}")))?)
    }

    pub fn admin(&self) -> anyhow::Result<Admin> {
        Ok(self.cluster()?.admin())
    }

    /// Opens the journal with that name.
    pub async fn journal(&self, name: &JournalName) -> anyhow::Result<RemoteJournal> {
        let journal = self.cluster()?.journal(name).await;
        journal.with_context(|| format!("cannot open the journal {name}"))
    }

    /// Advice to print if no node answers: which TLS flags may be missing. The error alone may not show this. A node
    /// that requires a client certificate closes the connection if the client presents none, and with TLS 1.3 the
    /// client does not always learn why.
    pub fn hint(&self) -> Option<&'static str> {
        match (&self.tls_ca, &self.tls_cert) {
            (Some(_), None) => Some(
                "nodes with TLS may require a client certificate, and none was given: \
                 use --tls-cert and --tls-key",
            ),
            (None, None) => Some("if the nodes use TLS, use --tls-ca, --tls-cert and --tls-key"),
            _ => None,
        }
    }

    fn tls(&self) -> anyhow::Result<Option<Tls>> {
        let identity = match (&self.tls_cert, &self.tls_key) {
            (Some(cert), Some(key)) => Some(Identity { cert: cert.clone(), key: key.clone() }),
            (None, None) => None,
            _ => return Err(Usage("--tls-cert and --tls-key must be given together".into()).into()),
        };
        match &self.tls_ca {
            Some(ca) => Ok(Some(Tls { ca: ca.clone(), identity, server_name: self.tls_server_name.clone() })),
            None if identity.is_some() || self.tls_server_name.is_some() => {
                Err(Usage("TLS requires --tls-ca, the authorities that issued the nodes' certificates".into()).into())
            }
            None => Ok(None),
        }
    }
}
