//! How commands reach running adapters through their client ports.

use std::sync::Arc;

use etcd_recovery::transfer::remote::{AdapterDialer, log_in};
pub use etcd_recovery::transfer::remote::{call, request};
use etcd_replica::summary::address_of;
use journal_client::TcpConnector;
use journal_client::tls::CertificateRole;
use journal_client::transport::Channel;
use tonic::metadata::AsciiMetadataValue;

use crate::ask::CertificateFlags;

/// etcdctl's variable for `--endpoints`.
pub const ENDPOINTS: &str = "ETCDCTL_ENDPOINTS";

/// The addresses in the variable [`ENDPOINTS`].
pub fn endpoints_of_shell() -> Vec<String> {
    let list = std::env::var(ENDPOINTS).unwrap_or_default();
    let urls = list.split(',').filter(|url| !url.is_empty());
    urls.map(|url| address_of(url).to_owned()).collect()
}

/// How to reach adapters, and log in.
#[derive(clap::Args)]
// etcdctl's variables are for the client port. The commands for the metrics port, which has no TLS,
// do not read them.
#[command(
    mut_arg("cacert", |flag| flag.env("ETCDCTL_CACERT")),
    mut_arg("cert", |flag| flag.env("ETCDCTL_CERT")),
    mut_arg("key", |flag| flag.env("ETCDCTL_KEY"))
)]
pub struct AdapterCredentialFlags {
    #[command(flatten)]
    pub certificates: CertificateFlags,
    /// A user with the role root, if authentication is enabled and the certificate is not such a
    /// user's
    #[arg(
        long,
        value_name = "NAME:PASSWORD",
        env = "ETCDCTL_USER",
        hide_env_values = true
    )]
    user: Option<String>,
}

/// Whether a source is an adapter: a URL with a port and without a path. An archive's URL has a
/// path, or no port.
pub fn names_adapter(from: &str) -> bool {
    from.parse::<http::Uri>().is_ok_and(|url| {
        matches!(url.scheme_str(), Some("http" | "https"))
            && url.port().is_some()
            && url.path() == "/"
    })
}

impl AdapterCredentialFlags {
    /// The address in a URL, and how to reach it.
    pub fn dialer<'a>(&self, url: &'a str) -> anyhow::Result<(&'a str, AdapterDialer)> {
        let (address, tls) = self.certificates.address(url)?;
        let connector = Arc::new(TcpConnector::to(CertificateRole::Adapter, tls, true)?);
        Ok((
            address.trim_end_matches('/'),
            AdapterDialer {
                connector,
                user: self.user.clone(),
            },
        ))
    }

    pub fn channel(&self, url: &str) -> anyhow::Result<Channel> {
        let (address, dialer) = self.dialer(url)?;
        dialer.channel(address)
    }

    /// Logs in at an adapter, and sends it an HTTP request. Returns the body of the response.
    pub async fn send(
        &self,
        method: http::Method,
        url: &str,
        path: &str,
    ) -> anyhow::Result<String> {
        let token = self.log_in(self.channel(url)?).await?;
        let token = token.as_ref().map(|token| token.to_str()).transpose()?;
        self.certificates.send(method, url, path, token).await
    }

    /// Returns a token, or `None` if there is no `--user` or authentication is not enabled.
    pub async fn log_in(&self, channel: Channel) -> anyhow::Result<Option<AsciiMetadataValue>> {
        log_in(channel, self.user.as_deref()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_of_an_archive_does_not_name_an_adapter() {
        assert!(names_adapter("http://127.0.0.1:2379") && names_adapter("https://[::1]:2379/"));
        for archive in [
            "https://bucket.s3.eu-central-1.amazonaws.com",
            "https://minio:9000/backup",
            "s3://a:1",
            "a:1",
        ] {
            assert!(!names_adapter(archive), "{archive}");
        }
    }
}
