//! Fetches a snapshot from the furthest of some running adapters. This needs no journal, and so no majority.
//!
//! An adapter answers a write only after it has applied it. So the furthest of all adapters has every acknowledged
//! write, unless it was killed and has lost the unflushed end of its store. Its status then names a later position.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use etcd_recovery::transfer::Line;
use etcd_recovery::transfer::remote::{Dialer, log_in};
pub use etcd_recovery::transfer::remote::{call, request};
use futures::future::join_all;
use journal_client::TcpConnector;
use journal_client::transport::Channel;
use proto::Position;
use proto::etcd::StatusRequest;
use proto::etcd::maintenance_client::MaintenanceClient;
use tonic::metadata::AsciiMetadataValue;

use crate::ask::Certificates;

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
        // If the transfer fails, do not fall back to another adapter, because that one may lack acknowledged writes.
        let file = self.save(furthest.url, work).await;
        let file = file.with_context(|| format!("cannot get a snapshot from {}", furthest.url))?;
        Ok(Fetched { file, url: furthest.url.to_owned(), revision: furthest.revision, silent, known })
    }

    async fn ask<'a>(&self, url: &'a str) -> anyhow::Result<Asked<'a>> {
        let channel = self.channel(url)?;
        let token = self.log_in(channel.clone()).await?;
        let mut client = MaintenanceClient::new(channel);
        let status = call(client.status(request(StatusRequest {}, &token))).await?;
        let header = status.header.context("its status has no header")?;
        let (cluster, revision) = (header.cluster_id, header.revision);
        let (position, known) = (status.raft_applied_index.saturating_add(1), status.raft_index.saturating_add(1));
        Ok(Asked { url, cluster, revision, position, known })
    }

    async fn save(&self, url: &str, work: &Path) -> anyhow::Result<File> {
        let ((address, dialer), mut file, mut line) = (self.dialer(url)?, tempfile::tempfile_in(work)?, None);
        let mut show = |bytes, total| line.get_or_insert_with(|| Line::new("received", total)).show(0, bytes);
        dialer.save(address, &mut file, &mut show).await?;
        Ok(file)
    }

    /// The address in a URL, and how to reach it.
    pub fn dialer<'a>(&self, url: &'a str) -> anyhow::Result<(&'a str, Dialer)> {
        let (address, tls) = self.certificates.address(url)?;
        let connector = Arc::new(TcpConnector::new(tls, true)?);
        Ok((address.trim_end_matches('/'), Dialer { connector, user: self.user.clone() }))
    }

    pub fn channel(&self, url: &str) -> anyhow::Result<Channel> {
        let (address, dialer) = self.dialer(url)?;
        dialer.channel(address)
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
        assert!(names_adapters("http://127.0.0.1:2379") && names_adapters("https://a:2379/,https://[::1]:2379"));
        for archive in ["https://bucket.s3.eu-central-1.amazonaws.com", "https://minio:9000/backup", "s3://a:1", "a:1"]
        {
            assert!(!names_adapters(archive), "{archive}");
        }
    }
}
