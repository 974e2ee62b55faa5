//! How commands fetch the pages of running adapters.
//!
//! With `--cacert`, all addresses are contacted over TLS. An address may also be a URL; an `https`
//! URL is never contacted in plain text.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use clap::Args;
use etcd_server::client;
use futures::future::join_all;
use http::header::{AUTHORIZATION, HOST};
use http::{Method, Request, StatusCode};
use journal_client::TlsFiles;
use journal_client::tls::{CertificateRole, TlsIdentity};
use journal_client::transport::Io;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// How long one request may take, with its connection.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Limit on the size of a page, in bytes, in case another kind of server answers.
const PAGE_BYTES_MAX: usize = 256 << 20;

/// The TLS files for calls to adapters. The flags are spelled as in `etcdctl`.
#[derive(Args, Default)]
pub struct CertificateFlags {
    /// Use TLS, and verify the adapters' certificates with these CA certificates
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// The client certificate to present
    #[arg(long, value_name = "FILE", requires = "key", requires = "cacert")]
    cert: Option<PathBuf>,
    /// The private key of --cert
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

impl CertificateFlags {
    fn tls(&self) -> Option<TlsFiles> {
        let identity = self
            .cert
            .clone()
            .zip(self.key.clone())
            .map(|(cert, key)| TlsIdentity { cert, key });
        self.cacert.clone().map(|ca| TlsFiles {
            ca,
            identity,
            server_name: None,
        })
    }

    /// Returns an address without its scheme, and the TLS settings for it.
    pub fn address<'a>(&self, address: &'a str) -> anyhow::Result<(&'a str, Option<TlsFiles>)> {
        Ok(
            match (
                address.strip_prefix("https://"),
                address.strip_prefix("http://"),
            ) {
                (Some(bare), _) => (
                    bare,
                    Some(self.tls().context(
                        "an https address needs --cacert to verify the adapter's certificate",
                    )?),
                ),
                (_, Some(bare)) => (bare, None),
                (None, None) => (address, self.tls()),
            },
        )
    }

    /// Fetches an HTTP page from an adapter.
    pub async fn page(
        &self,
        address: &str,
        path: &str,
        token: Option<&str>,
    ) -> anyhow::Result<String> {
        self.send(Method::GET, address, path, token).await
    }

    /// Sends an HTTP request without a body, and returns the body of the response.
    pub async fn send(
        &self,
        method: Method,
        address: &str,
        path: &str,
        token: Option<&str>,
    ) -> anyhow::Result<String> {
        self.send_slow(Duration::ZERO, method, address, path, token)
            .await
    }

    /// Like [`CertificateFlags::send`], for a request on which the adapter may work for as long as
    /// `work`.
    pub async fn send_slow(
        &self,
        work: Duration,
        method: Method,
        address: &str,
        path: &str,
        token: Option<&str>,
    ) -> anyhow::Result<String> {
        let (bare, tls) = self.address(address)?;
        let asking = async {
            let stream = TcpStream::connect(bare).await?;
            let Some(tls) = tls else {
                return exchange(stream, method, bare, path, token).await;
            };
            let host = bare
                .rsplit_once(':')
                .map_or(bare, |(host, _)| host)
                .trim_matches(['[', ']']);
            let mut config = tls.client_config(CertificateRole::Adapter)?;
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
            let stream = TlsConnector::from(Arc::new(config))
                .connect(tls.server_name_of(host)?, stream)
                .await?;
            exchange(stream, method, bare, path, token).await
        };
        timeout(TIMEOUT + work, asking).await.context("no answer")?
    }
}

/// Asks all adapters at the same time, and prints their answers in order. Fails if any adapter does
/// not respond.
pub async fn each<T>(
    endpoints: &[String],
    ask: impl AsyncFn(&str) -> anyhow::Result<T>,
    print: impl Fn(&str, T),
) -> anyhow::Result<()> {
    let answers = join_all(endpoints.iter().map(|address| ask(address))).await;
    let mut failures = Vec::new();
    for (address, answer) in endpoints.iter().zip(answers) {
        match answer {
            Ok(answer) => print(address, answer),
            Err(error) => failures.push(format!("{address}: {error:#}")),
        }
    }
    ensure!(failures.is_empty(), failures.join("\n"));
    Ok(())
}

async fn exchange(
    stream: impl Io,
    method: Method,
    host: &str,
    path: &str,
    token: Option<&str>,
) -> anyhow::Result<String> {
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header(HOST, host)
        .body(Bytes::new())?;
    if let Some(token) = token {
        request.headers_mut().insert(AUTHORIZATION, token.parse()?);
    }
    let response = client::send(stream, request, PAGE_BYTES_MAX)
        .await
        .context("no adapter answers there")?;
    let page = String::from_utf8_lossy(response.body()).into_owned();
    match response.status() {
        StatusCode::OK => Ok(page),
        StatusCode::FORBIDDEN => bail!("{}", page.trim_end()),
        status => {
            // Show only the first line of the page, because another server may send a whole HTML
            // document.
            let reason = page
                .lines()
                .next()
                .map(|line| format!(": {line}"))
                .unwrap_or_default();
            bail!("unexpected response: {status}{reason}")
        }
    }
}
