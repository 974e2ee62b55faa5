//! Queries stock etcd over HTTP, for example for its health and its member list. The queries use
//! only its peer and metrics pages, which need no login.

use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use etcd_server::client;
use http::{Request, Response, header};
use journal_client::transport::Io;
use serde::{Deserialize, Serialize};

/// How long a question may take. etcd gives up a health check after its request timeout, which is 7
/// s by default.
pub const TIMEOUT: Duration = Duration::from_secs(10);
/// Limit on the size of a page, in bytes. The largest is `/metrics`, with a few hundred KiB.
const PAGE_BYTES_MAX: usize = 32 << 20;

/// etcd's member list, in the order of the ids.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StockMemberList {
    pub cluster_id: u64,
    pub members: Vec<StockMemberListEntry>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StockMemberListEntry {
    pub id: u64,
    /// Empty if the member has never started.
    pub name: String,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    pub client_urls: Vec<String>,
    #[serde(rename = "isLearner")]
    pub is_learner: bool,
}

impl StockMemberList {
    /// Reads the page `/members`.
    pub fn of(page: Response<Bytes>) -> anyhow::Result<StockMemberList> {
        let id = page
            .headers()
            .get("x-etcd-cluster-id")
            .and_then(|id| u64::from_str_radix(id.to_str().ok()?, 16).ok());
        let members =
            serde_json::from_slice(&body_of(page)?).context("etcd's member list is malformed")?;
        Ok(StockMemberList {
            cluster_id: id.context("etcd names no cluster id")?,
            members,
        })
    }
}

/// A minor release of etcd, such as 3.5.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EtcdMinorRelease(pub u32, pub u32);

impl EtcdMinorRelease {
    /// Reads a text that begins with a version, such as `3.5.16`.
    pub fn of(version: &str) -> Option<EtcdMinorRelease> {
        let mut numbers = version.split('.').map(|number| number.parse().ok());
        Some(EtcdMinorRelease(numbers.next()??, numbers.next()??))
    }
}

impl std::fmt::Display for EtcdMinorRelease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// What one member says about itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StockMemberStatus {
    pub id: u64,
    pub is_leader: bool,
    /// The size of the database without its free pages.
    pub bytes_in_use: u64,
    /// About the number of versions: one for each key, and one for each revision since the last
    /// compaction.
    pub versions: u64,
    pub release: EtcdMinorRelease,
}

impl StockMemberStatus {
    /// Reads the page `/metrics`.
    pub fn of(page: Response<Bytes>) -> anyhow::Result<StockMemberStatus> {
        let body = body_of(page)?;
        let text = String::from_utf8_lossy(&body);
        let after = |start: &str| text.lines().find_map(|line| line.strip_prefix(start));
        let value = |name: &str| {
            let value = after(&format!("{name} ")).and_then(|value| value.parse::<f64>().ok());
            value
                .map(|value| value as u64)
                .with_context(|| format!("etcd's metrics lack {name}"))
        };
        let id = after("etcd_server_id{server_id=\"")
            .and_then(|id| u64::from_str_radix(id.split_once('"')?.0, 16).ok());
        let release = after("etcd_server_version{server_version=\"").and_then(EtcdMinorRelease::of);
        // etcd does not promise to keep these metrics.
        let of_store = |name: &str| value(&format!("etcd_debugging_mvcc_{name}")).unwrap_or(0);
        let revisions = of_store("current_revision").saturating_sub(of_store("compact_revision"));
        Ok(StockMemberStatus {
            id: id.context("etcd's metrics lack etcd_server_id")?,
            is_leader: value("etcd_server_is_leader")? == 1,
            bytes_in_use: value("etcd_mvcc_db_total_size_in_use_in_bytes")?,
            versions: of_store("keys_total").saturating_add(revisions),
            release: release.context("etcd's metrics lack etcd_server_version")?,
        })
    }
}

/// The body of a page. Fails unless its status is a success.
pub fn body_of(page: Response<Bytes>) -> anyhow::Result<Bytes> {
    let status = page.status();
    ensure!(
        status.is_success(),
        "etcd answers {status}: {}",
        String::from_utf8_lossy(page.body()).trim()
    );
    Ok(page.into_body())
}

/// Sends one GET request over this connection. The caller sets the time limit.
pub async fn get(connection: impl Io, path: &str) -> anyhow::Result<Response<Bytes>> {
    let request = Request::get(path)
        .header(header::HOST, "localhost")
        .body(Bytes::new())?;
    client::send(connection, request, PAGE_BYTES_MAX).await
}
