//! Gets the state of a running adapter through its client port. This needs no journal, and so no
//! majority.

use std::io::{ErrorKind, Write};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use etcd_file::CRC_METADATA;
use etcd_replica::summary::{SUMMARY_METADATA, StoreSummary};
use etcd_state::mvcc::Member;
use journal_client::Connector;
use journal_client::transport::{Channel, ChannelOptions};
use proto::etcd::auth_client::AuthClient;
use proto::etcd::cluster_client::ClusterClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{AuthenticateRequest, MemberListRequest, SnapshotRequest};
use tokio::time::timeout;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request, Response, Status};

/// Longest wait for a login, a status, or the next piece of a snapshot. It is longer than an
/// adapter's own request timeout, so that the adapter's reason arrives first.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Longest wait for a connection, which is how long a dead machine delays a command.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Attempts to log in. The first one times out if the adapter has not noticed yet that its journal
/// is lost.
const LOGIN_TRIES: u32 = 3;

/// Why an adapter gave no summary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdapterSummaryFetchError {
    Silent(String),
    /// Its machine answers that no program listens there.
    Closed(String),
    /// A server is there, but TLS, the login or the call failed.
    Refuses(String),
}

/// How to reach adapters.
#[derive(Clone)]
pub struct AdapterDialer {
    pub connector: Arc<dyn Connector>,
    /// `NAME:PASSWORD` of a user with the role `root`.
    pub user: Option<String>,
}

impl AdapterDialer {
    pub fn channel(&self, address: &str) -> anyhow::Result<Channel> {
        // Ping rarely, because an adapter closes a connection that pings too often, as etcd does.
        let options = ChannelOptions {
            keep_alive_interval: TIMEOUT,
            keep_alive_timeout: TIMEOUT,
            connect_timeout: CONNECT_TIMEOUT,
            retries_unseen: true,
            ..ChannelOptions::default()
        };
        Ok(journal_client::transport::channel(
            address,
            self.connector.clone(),
            &options,
        )?)
    }

    /// Asks an adapter for its summary, for at most `max_wait`.
    pub async fn summary(
        &self,
        address: &str,
        max_wait: Duration,
    ) -> Result<StoreSummary, AdapterSummaryFetchError> {
        let asking = async {
            // Connect once by hand, because a failed call does not tell a wrong certificate from a
            // dead machine.
            self.connector
                .connect(address)
                .await
                .map_err(|error| match error.kind() {
                    ErrorKind::InvalidData | ErrorKind::InvalidInput => {
                        AdapterSummaryFetchError::Refuses(error.to_string())
                    }
                    ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => {
                        AdapterSummaryFetchError::Refuses(error.to_string())
                    }
                    ErrorKind::ConnectionRefused => {
                        AdapterSummaryFetchError::Closed(error.to_string())
                    }
                    _ => AdapterSummaryFetchError::Silent(error.to_string()),
                })?;
            self.ask_summary(address)
                .await
                .map_err(|error| AdapterSummaryFetchError::Refuses(format!("{error:#}")))
        };
        timeout(max_wait, asking)
            .await
            .unwrap_or_else(|_| Err(AdapterSummaryFetchError::Silent("no answer".into())))
    }

    async fn ask_summary(&self, address: &str) -> anyhow::Result<StoreSummary> {
        let channel = self.channel(address)?;
        ask_summary(
            channel.clone(),
            &log_in(channel, self.user.as_deref()).await?,
        )
        .await
    }

    /// The id of an adapter's cluster, and the members as that adapter knows them.
    pub async fn members(&self, address: &str) -> anyhow::Result<(u64, Vec<Member>)> {
        let channel = self.channel(address)?;
        // Not linearizable, because the journal is closed if a restore is run again.
        let list = MemberListRequest {
            linearizable: false,
        };
        let request = request(list, &log_in(channel.clone(), self.user.as_deref()).await?);
        let list = call(ClusterClient::new(channel).member_list(request)).await?;
        let member = |it: proto::etcd::Member| Member {
            id: it.id,
            name: it.name,
            peer_urls: it.peer_ur_ls,
            client_urls: it.client_ur_ls,
            learner: it.is_learner,
            ..Member::default()
        };
        Ok((
            list.header.unwrap_or_default().cluster_id,
            list.members.into_iter().map(member).collect(),
        ))
    }

    /// Writes an adapter's snapshot to `file`, with a checksum that only this program accepts.
    /// `progress` gets the bytes received, and the bytes in all.
    pub async fn save(
        &self,
        address: &str,
        file: &mut impl Write,
        progress: &mut dyn FnMut(u64, u64),
    ) -> anyhow::Result<()> {
        let channel = self.channel(address)?;
        let token = log_in(channel.clone(), self.user.as_deref()).await?;
        let mut request = request(SnapshotRequest {}, &token);
        request
            .metadata_mut()
            .insert(CRC_METADATA, AsciiMetadataValue::from_static("true"));
        let mut pieces = call(MaintenanceClient::new(channel).snapshot(request)).await?;
        let mut bytes = 0;
        while let Some(piece) = timeout(TIMEOUT, pieces.message())
            .await
            .context("no answer")?
            .map_err(explain)?
        {
            file.write_all(&piece.blob)?;
            bytes += piece.blob.len() as u64;
            progress(bytes, piece.remaining_bytes.saturating_add(bytes));
        }
        Ok(file.flush()?)
    }
}

pub async fn ask_summary(
    channel: Channel,
    token: &Option<AsciiMetadataValue>,
) -> anyhow::Result<StoreSummary> {
    let mut request = request(SnapshotRequest {}, token);
    request
        .metadata_mut()
        .insert(SUMMARY_METADATA, AsciiMetadataValue::from_static("true"));
    let mut messages = call(MaintenanceClient::new(channel).snapshot(request)).await?;
    let message = messages
        .message()
        .await
        .map_err(explain)?
        .context("its answer is empty")?;
    serde_json::from_slice(&message.blob).context("it is no adapter of this release")
}

/// Logs in as `NAME:PASSWORD`. Returns a token, or `None` if there is no user or authentication is
/// not enabled.
pub async fn log_in(
    channel: Channel,
    user: Option<&str>,
) -> anyhow::Result<Option<AsciiMetadataValue>> {
    let Some(user) = user else { return Ok(None) };
    let (name, password) = user
        .split_once(':')
        .context("write --user as NAME:PASSWORD")?;
    let login = AuthenticateRequest {
        name: name.into(),
        password: password.into(),
    };
    let mut client = AuthClient::new(channel);
    let mut tries = 1;
    loop {
        match timeout(TIMEOUT, client.authenticate(login.clone()))
            .await
            .context("no answer")?
        {
            Ok(answer) => return Ok(Some(answer.into_inner().token.parse()?)),
            Err(status) if status.message().contains("authentication is not enabled") => {
                return Ok(None);
            }
            Err(status)
                if status.message().contains("request timed out") && tries < LOGIN_TRIES =>
            {
                tries += 1
            }
            Err(status) => return Err(explain(status)),
        }
    }
}

pub fn request<T>(message: T, token: &Option<AsciiMetadataValue>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.clone());
    }
    request
}

pub async fn call<T>(
    answer: impl Future<Output = Result<Response<T>, Status>>,
) -> anyhow::Result<T> {
    Ok(timeout(TIMEOUT, answer)
        .await
        .context("no answer")?
        .map_err(explain)?
        .into_inner())
}

fn explain(status: Status) -> anyhow::Error {
    let needs_root =
        status.code() == Code::PermissionDenied || status.message().contains("user name is empty");
    let message = if status.message().is_empty() {
        status.code().description()
    } else {
        status.message()
    };
    anyhow!(
        "{message}{}",
        if needs_root {
            " (pass --user root:PASSWORD)"
        } else {
            ""
        }
    )
}
