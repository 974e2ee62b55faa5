//! Fetches a snapshot from the furthest of some running adapters. This needs no journal, and so no majority.
//!
//! An adapter answers a write only after it has applied it. So the furthest of all adapters has every acknowledged
//! write, unless it was killed and has lost the unflushed end of its store. Its status then names a later position.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use etcd_adapter::transfer::Line;
use futures::future::join_all;
use journal_client::TcpConnector;
use journal_client::transport::{Channel, ChannelOptions, channel};
use proto::Position;
use proto::etcd::auth_client::AuthClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{AuthenticateRequest, SnapshotRequest, StatusRequest};
use tokio::time::timeout;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request, Response, Status};

use crate::ask::Certificates;

/// Longest wait for a login, a status, or the next piece of a snapshot. It is longer than an adapter's own request
/// timeout, so that the adapter's reason arrives first.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Longest wait for a connection, which is how long a dead machine delays the command.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Attempts to log in. The first one times out if the adapter has not noticed yet that its journal is lost.
const LOGIN_TRIES: u32 = 3;

/// How to reach adapters, and log in.
#[derive(clap::Args)]
pub struct Access {
    #[command(flatten)]
    pub certificates: Certificates,
    /// A user with the role root, if authentication is enabled and the certificate is not such a user's
    #[arg(long, value_name = "NAME:PASSWORD", env = "ETCDCTL_USER", hide_env_values = true)]
    user: Option<String>,
}

/// Whether `--from` names adapters: URLs with a port and without a path. An archive's URL has a path, or no port.
pub fn names_adapters(from: &str) -> bool {
    from.split(',').all(|url| {
        url.parse::<http::Uri>().is_ok_and(|url| {
            matches!(url.scheme_str(), Some("http" | "https")) && url.port().is_some() && url.path() == "/"
        })
    })
}

/// An adapter that has answered.
struct Asked<'a> {
    url: &'a str,
    channel: Channel,
    cluster: u64,
    revision: i64,
    /// The next position to apply.
    position: u64,
    /// The journal had entries below this position, as far as the adapter knows.
    known: u64,
}

/// A snapshot in a file without a name, which the kernel deletes when the process ends.
pub struct Fetched {
    pub file: File,
    pub url: String,
    /// The revision that the adapter reported before it sent the snapshot.
    pub revision: i64,
    /// The adapters that could not be asked.
    pub silent: Vec<String>,
    /// The highest position that an adapter knows of beyond its store.
    pub known: Position,
}

impl Access {
    /// Asks all adapters, prints their answers, and saves the snapshot of the furthest in `work`.
    pub async fn fetch(&self, urls: &str, work: &Path) -> anyhow::Result<Fetched> {
        let (mut asked, mut silent) = (Vec::new(), Vec::new());
        for (url, answer) in urls.split(',').zip(join_all(urls.split(',').map(|url| self.ask(url))).await) {
            match answer {
                Ok(answer) => {
                    println!("{url} is at revision {}, position {}.", answer.revision, answer.position);
                    asked.push(answer);
                }
                Err(error) => {
                    println!("{url} could not be asked: {error:#}");
                    silent.push(url.to_owned());
                }
            }
        }
        ensure!(
            asked.windows(2).all(|pair| pair[0].cluster == pair[1].cluster),
            "these adapters belong to different clusters: name only those of the cluster that you want back"
        );
        let known = Position(asked.iter().filter(|it| it.known > it.position).map(|it| it.known).max().unwrap_or(0));
        // Compare revisions first, because positions begin anew with each restore, while revisions only rise.
        let furthest = asked.into_iter().max_by_key(|it| (it.revision, it.position));
        let furthest = furthest.context("no adapter could be asked")?;
        // Log in again, because a token from a login without a journal may have expired during the wait for the others.
        let saved = async { furthest.save(&self.log_in(furthest.channel.clone()).await?, work).await };
        // If the transfer fails, do not fall back to another adapter, because that one may lack acknowledged writes.
        let file = saved.await.with_context(|| format!("cannot get a snapshot from {}", furthest.url))?;
        Ok(Fetched { file, url: furthest.url.to_owned(), revision: furthest.revision, silent, known })
    }

    async fn ask<'a>(&self, url: &'a str) -> anyhow::Result<Asked<'a>> {
        let channel = self.channel(url)?;
        let token = self.log_in(channel.clone()).await?;
        let mut client = MaintenanceClient::new(channel.clone());
        let status = call(client.status(request(StatusRequest {}, &token))).await?;
        let header = status.header.context("its status has no header")?;
        let (cluster, revision) = (header.cluster_id, header.revision);
        let (position, known) = (status.raft_applied_index.saturating_add(1), status.raft_index.saturating_add(1));
        Ok(Asked { url, channel, cluster, revision, position, known })
    }

    pub fn channel(&self, url: &str) -> anyhow::Result<Channel> {
        let (address, tls) = self.certificates.address(url)?;
        // Ping rarely, because an adapter closes a connection that pings too often, as etcd does.
        let options = ChannelOptions {
            keep_alive_interval: TIMEOUT,
            keep_alive_timeout: TIMEOUT,
            connect_timeout: CONNECT_TIMEOUT,
            ..ChannelOptions::default()
        };
        Ok(channel(address.trim_end_matches('/'), Arc::new(TcpConnector::new(tls, true)?), &options)?)
    }

    /// Returns a token, or `None` if there is no `--user` or authentication is not enabled.
    pub async fn log_in(&self, channel: Channel) -> anyhow::Result<Option<AsciiMetadataValue>> {
        let Some(user) = &self.user else { return Ok(None) };
        let (name, password) = user.split_once(':').context("write --user as NAME:PASSWORD")?;
        let login = AuthenticateRequest { name: name.into(), password: password.into() };
        let (mut client, mut tries) = (AuthClient::new(channel), 1);
        loop {
            match timeout(TIMEOUT, client.authenticate(login.clone())).await.context("no answer")? {
                Ok(answer) => return Ok(Some(answer.into_inner().token.parse()?)),
                Err(status) if status.message().contains("authentication is not enabled") => return Ok(None),
                Err(status) if status.message().contains("request timed out") && tries < LOGIN_TRIES => tries += 1,
                Err(status) => return Err(explain(status)),
            }
        }
    }
}

impl Asked<'_> {
    async fn save(&self, token: &Option<AsciiMetadataValue>, work: &Path) -> anyhow::Result<File> {
        let mut client = MaintenanceClient::new(self.channel.clone());
        let mut pieces = call(client.snapshot(request(SnapshotRequest {}, token))).await?;
        let mut file = BufWriter::new(tempfile::tempfile_in(work)?);
        let (mut line, mut bytes) = (None, 0);
        while let Some(piece) = timeout(TIMEOUT, pieces.message()).await.context("no answer")?.map_err(explain)? {
            file.write_all(&piece.blob)?;
            bytes += piece.blob.len() as u64;
            line.get_or_insert_with(|| Line::new("received", piece.remaining_bytes.saturating_add(bytes)))
                .show(0, bytes);
        }
        Ok(file.into_inner().map_err(|error| error.into_error())?)
    }
}

pub fn request<T>(message: T, token: &Option<AsciiMetadataValue>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.clone());
    }
    request
}

pub async fn call<T>(answer: impl Future<Output = Result<Response<T>, Status>>) -> anyhow::Result<T> {
    Ok(timeout(TIMEOUT, answer).await.context("no answer")?.map_err(explain)?.into_inner())
}

fn explain(status: Status) -> anyhow::Error {
    let needs_root = status.code() == Code::PermissionDenied || status.message().contains("user name is empty");
    anyhow!("{}{}", status.message(), if needs_root { " (pass --user root:PASSWORD)" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_of_an_archive_does_not_name_an_adapter() {
        assert!(names_adapters("http://127.0.0.1:2379") && names_adapters("https://a:2379/,https://[::1]:2379"));
        for archive in ["https://bucket.s3.eu-central-1.amazonaws.com", "https://minio:9000/backup", "s3://a:1", "a:1"]
        {
            assert!(!names_adapters(archive), "{archive}");
        }
    }
}
