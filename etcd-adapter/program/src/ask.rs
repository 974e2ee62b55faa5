//! `etcd-adapter hash` and `etcd-adapter usage`: commands that query the state of running adapters.
//!
//! With `--ca-file`, all addresses are contacted over TLS. An address may also be a URL; an `https` URL is never
//! contacted in plain text.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use clap::Args;
use futures::future::join_all;
use http::header::{AUTHORIZATION, HOST};
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use journal_client::Tls;
use journal_client::tls::Identity;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

/// How long one request may take, with its connection.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Limit on the size of a page, in bytes, in case another kind of server answers.
const PAGE_BYTES_MAX: usize = 256 << 20;

#[derive(Args)]
struct Adapters {
    /// Client addresses of adapters
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    #[command(flatten)]
    certificates: Certificates,
}

/// The TLS files for calls to adapters.
#[derive(Args)]
pub struct Certificates {
    /// Use TLS, and verify the adapters' certificates with these CA certificates
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// The client certificate to present
    #[arg(long, value_name = "FILE", requires = "key_file", requires = "ca_file")]
    cert_file: Option<PathBuf>,
    /// The private key of --cert-file
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    key_file: Option<PathBuf>,
}

#[derive(Args)]
#[command(mut_arg("endpoints", |arg| {
    arg.default_value("127.0.0.1:2381").help("Metrics addresses of adapters (their --listen-metrics-urls)")
}))]
#[command(after_help = "\
Examples:
  etcd-adapter hash --endpoints 10.0.0.11:2381,10.0.0.12:2381
  etcd-adapter hash --ca-file ca.crt --cert-file client.crt --key-file client.key")]
pub struct HashArgs {
    #[command(flatten)]
    adapters: Adapters,
}

#[derive(Args)]
#[command(after_help = "\
Examples:
  etcd-adapter usage                    # by kind of object
  etcd-adapter usage /registry/pods/ --endpoints 10.0.0.11:2379")]
pub struct UsageArgs {
    /// Key prefix; empty or ending in `/`
    #[arg(default_value = "/registry/", value_parser = prefix)]
    prefix: String,
    #[command(flatten)]
    adapters: Adapters,
}

fn prefix(text: &str) -> Result<String, &'static str> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte));
    if is_plain { Ok(text.into()) } else { Err("use only letters, digits and `/._-:`") }
}

/// Prints the state hashes of adapters, one per line. Adapters at equal positions have equal hashes.
pub async fn hash(HashArgs { adapters }: HashArgs) -> anyhow::Result<()> {
    let ask = async |address: &str| adapters.certificates.page(address, "/adapter/hash", None).await;
    adapters.each(ask, |address, page| println!("{address} {page}")).await
}

/// The page `/adapter/usage`.
#[derive(Deserialize)]
struct Usage {
    parts: Vec<Part>,
    clients: Vec<Client>,
}

/// The usage of all keys below one prefix.
#[derive(Deserialize)]
struct Part {
    part: String,
    keys: u64,
    bytes: u64,
    versions: u64,
    /// `None` for prefixes of more than two path segments, because changes are counted only down to that depth.
    changes: Option<u64>,
}

/// The write counts of one client.
#[derive(Deserialize)]
struct Client {
    client: String,
    writes: u64,
    bytes: u64,
}

/// Interval between the two samples from which changes and writes per second are computed.
const SAMPLED: Duration = Duration::from_secs(5);

/// Prints the store's usage by key prefix and the writes by client, each sorted by bytes, largest first.
pub async fn usage(UsageArgs { prefix, adapters }: UsageArgs) -> anyhow::Result<()> {
    let sample = async |address: &str| -> anyhow::Result<Usage> {
        let page = adapters.certificates.page(address, &format!("/adapter/usage?prefix={prefix}"), None).await?;
        serde_json::from_str(&page).context("the adapter runs another release: use that release's etcd-adapter")
    };
    let samples = async |address: &str| {
        let before = sample(address).await?;
        sleep(SAMPLED).await;
        Ok((before, sample(address).await?))
    };
    let print = |address: &str, (before, now): (Usage, Usage)| {
        if adapters.endpoints.len() > 1 {
            println!("\n{address}:");
        }
        print_parts(before.parts, now.parts);
        print_clients(&before.clients, now.clients);
    };
    adapters.each(samples, print).await
}

/// The average rate per second over [`SAMPLED`]. It is 0 if `now` is below `before`, which happens if the adapter
/// process restarted between the samples and so reset its counters.
fn per_second(before: u64, now: u64) -> String {
    format!("{:.1}", now.saturating_sub(before) as f64 / SAMPLED.as_secs_f64())
}

fn print_parts(mut before: Vec<Part>, mut now: Vec<Part>) {
    now.sort_by_key(|part| std::cmp::Reverse(part.bytes));
    for parts in [&mut before, &mut now] {
        let sum = |value: fn(&Part) -> u64| parts.iter().map(value).sum::<u64>();
        let (keys, bytes, versions) = (sum(|it| it.keys), sum(|it| it.bytes), sum(|it| it.versions));
        let changes = parts.iter().map(|part| part.changes).sum();
        parts.push(Part { part: "in all".into(), keys, bytes, versions, changes });
    }
    println!("{:>12} {:>10} {:>10} {:>12} {:>10}  PART", "BYTES", "KEYS", "VERSIONS", "CHANGES", "A SECOND");
    for Part { part, keys, bytes, versions, changes } in &now {
        let earlier = before.iter().find(|earlier| earlier.part == *part).and_then(|earlier| earlier.changes);
        let columns = changes.map(|changes| (changes.to_string(), per_second(earlier.unwrap_or(changes), changes)));
        let (changes, rate) = columns.unwrap_or_else(|| ("-".into(), "-".into()));
        let part = if part.is_empty() { "(other keys)" } else { part };
        println!("{bytes:>12} {keys:>10} {versions:>10} {changes:>12} {rate:>10}  {part}");
    }
    println!("BYTES counts only the newest values. VERSIONS counts all versions that are not compacted.\n");
}

fn print_clients(before: &[Client], mut now: Vec<Client>) {
    now.sort_by_key(|client| std::cmp::Reverse(client.bytes));
    println!("{:>12} {:>12} {:>10}  CLIENT", "WRITTEN", "WRITES", "A SECOND");
    for Client { client, writes, bytes } in &now {
        let earlier = before.iter().find(|earlier| earlier.client == *client).map_or(0, |earlier| earlier.writes);
        println!("{bytes:>12} {writes:>12} {:>10}  {client}", per_second(earlier, *writes));
    }
    let seconds = SAMPLED.as_secs();
    println!("Changes and writes are counted since this adapter process started. Rates are averages over {seconds} s.");
}

impl Certificates {
    fn tls(&self) -> Option<Tls> {
        let identity = self.cert_file.clone().zip(self.key_file.clone()).map(|(cert, key)| Identity { cert, key });
        self.ca_file.clone().map(|ca| Tls { ca, identity, server_name: None })
    }

    /// Returns an address without its scheme, and the TLS settings for it.
    pub fn address<'a>(&self, address: &'a str) -> anyhow::Result<(&'a str, Option<Tls>)> {
        Ok(match (address.strip_prefix("https://"), address.strip_prefix("http://")) {
            (Some(bare), _) => (
                bare,
                Some(self.tls().context("an https address needs --ca-file to verify the adapter's certificate")?),
            ),
            (_, Some(bare)) => (bare, None),
            (None, None) => (address, self.tls()),
        })
    }

    /// Fetches an HTTP page from an adapter.
    pub async fn page(&self, address: &str, path: &str, token: Option<&str>) -> anyhow::Result<String> {
        let (bare, tls) = self.address(address)?;
        let asking = async {
            let stream = TcpStream::connect(bare).await?;
            let Some(tls) = tls else { return get(stream, bare, path, token).await };
            let host = bare.rsplit_once(':').map_or(bare, |(host, _)| host).trim_matches(['[', ']']);
            let mut config = tls.client_config()?;
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
            let stream = TlsConnector::from(Arc::new(config)).connect(tls.server_name_of(host)?, stream).await?;
            get(stream, bare, path, token).await
        };
        timeout(TIMEOUT, asking).await.context("no answer")?
    }
}

impl Adapters {
    /// Asks all adapters at the same time, and prints their answers in order. Fails if any adapter does not respond.
    async fn each<T>(
        &self,
        ask: impl AsyncFn(&str) -> anyhow::Result<T>,
        print: impl Fn(&str, T),
    ) -> anyhow::Result<()> {
        let answers = join_all(self.endpoints.iter().map(|address| ask(address))).await;
        let mut failures = Vec::new();
        for (address, answer) in self.endpoints.iter().zip(answers) {
            match answer {
                Ok(answer) => print(address, answer),
                Err(error) => failures.push(format!("{address}: {error:#}")),
            }
        }
        ensure!(failures.is_empty(), failures.join("\n"));
        Ok(())
    }
}

async fn get(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    host: &str,
    path: &str,
    token: Option<&str>,
) -> anyhow::Result<String> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let mut request = Request::get(path).header(HOST, host).body(Empty::<Bytes>::new())?;
    if let Some(token) = token {
        request.headers_mut().insert(AUTHORIZATION, token.parse()?);
    }
    let (head, body) = sender.send_request(request).await.context("no adapter answers there")?.into_parts();
    let body = Limited::new(body, PAGE_BYTES_MAX).collect().await.map_err(|error| anyhow!(error))?;
    let page = String::from_utf8_lossy(&body.to_bytes()).into_owned();
    match head.status {
        StatusCode::OK => Ok(page),
        StatusCode::FORBIDDEN => bail!("{}", page.trim_end()),
        status => {
            // Show only the first line of the page, because another server may send a whole HTML document.
            let reason = page.lines().next().map(|line| format!(": {line}")).unwrap_or_default();
            bail!("unexpected response: {status}{reason}")
        }
    }
}
