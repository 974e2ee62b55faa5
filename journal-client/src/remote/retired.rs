//! Retires the nodes of a cluster that has lost its quorum, and reads the journals that they have
//! set aside.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::{StreamExt, future, stream};
use proto::journal::{self as wire, tail_reply};
use proto::{BranchMark, JournalId, JournalName, Position};

use super::admin::RepeatPolicy;
use super::{AdminClient, ClientSettings, TailRunVerifier, description};
use crate::error::{Error, TailError};
use crate::journal::{CheckedTail, EntryRun, JournalDescription, ReadJournal, TailStream};

/// Longest wait for an answer about a retired journal. It is long, because the node may first have
/// to read and verify the whole log. Keep-alives detect a dead node much earlier.
const OPEN_TIMEOUT: Duration = Duration::from_secs(600);

#[doc(hidden)]
impl AdminClient {
    /// Makes the node at this address set its data of this cluster aside, and waits until it has
    /// restarted empty. May be repeated. The node refuses with
    /// [`RefusalReason::NotReady`](crate::RefusalReason) unless its own
    /// [`NodeSurvey`](super::NodeSurvey) shows that the quorum is lost. Takes about
    /// [`ClientSettings::admin_timeout`] at most.
    pub async fn retire(&self, address: &str, cluster_id: &str) -> Result<(), Error> {
        self.retire_without(address, cluster_id, &[]).await
    }

    /// Like [`AdminClient::retire`], but the silent nodes in `gone` count as lost: see
    /// [`NodeSurvey::gone`](super::NodeSurvey::gone).
    pub async fn retire_without(
        &self,
        address: &str,
        cluster_id: &str,
        gone: &[String],
    ) -> Result<(), Error> {
        let settings = ClientSettings {
            leader_timeout: self.settings.admin_timeout,
            ..self.settings.clone()
        };
        let retire = |address: &str| {
            let mut node = self.nodes.retirement(address)?;
            let request = wire::RetireRequest {
                cluster_id: cluster_id.to_owned(),
                gone: gone.to_vec(),
            };
            Ok(async move { node.retire(request).await })
        };
        AdminClient::new(self.nodes.clone(), settings)
            .ask(Some(address), RepeatPolicy::Always, retire)
            .await
            .map(drop)
    }

    /// Opens a journal in a retired directory of the node at this address, or in the data that the
    /// node runs on, if `directory` is the name that this data would get. Refused with
    /// [`RefusalReason::NoSuchJournal`](crate::RefusalReason) if the directory has no such journal,
    /// and with [`RefusalReason::Invalid`](crate::RefusalReason) if the log is damaged or missing.
    pub async fn retired_journal(
        &self,
        address: &str,
        directory: &str,
        name: &JournalName,
    ) -> Result<RetiredJournal, Error> {
        let admin = AdminClient::new(
            self.nodes.clone(),
            ClientSettings {
                admin_timeout: OPEN_TIMEOUT,
                ..self.settings.clone()
            },
        );
        let describe = |address: &str| {
            let mut node = self.nodes.retirement(address)?;
            let request = wire::DescribeRetiredRequest {
                directory: directory.to_owned(),
                name: name.to_string(),
            };
            Ok(async move { node.describe_retired(request).await })
        };
        let reply = admin
            .ask(Some(address), RepeatPolicy::Always, describe)
            .await?;
        RetiredJournal::new(
            reply,
            Arc::new(OnNode {
                admin,
                address: address.into(),
                directory: directory.into(),
            }),
        )
    }
}

/// The logs of one data directory.
#[async_trait]
pub trait RetiredLogReader: Send + Sync {
    /// The next run of a journal or a checkpoint.
    async fn read(&self, journal_id: u64, from: u64) -> Result<wire::TailReply, Error>;
}

struct OnNode {
    admin: AdminClient,
    address: String,
    directory: String,
}

#[async_trait]
impl RetiredLogReader for OnNode {
    async fn read(&self, journal_id: u64, from: u64) -> Result<wire::TailReply, Error> {
        let read = |address: &str| {
            let mut node = self.admin.nodes.retirement(address)?;
            let request = wire::ReadRetiredRequest {
                directory: self.directory.clone(),
                journal_id,
                from,
            };
            Ok(async move { node.read_retired(request).await })
        };
        self.admin
            .ask(Some(&self.address), RepeatPolicy::Always, read)
            .await
    }
}

/// A read-only journal in a retired directory. Unlike a running journal, it includes the entries
/// that were not known to be committed, because the lost nodes may have acknowledged them.
#[derive(Clone)]
pub struct RetiredJournal {
    logs: Arc<dyn RetiredLogReader>,
    description: JournalDescription,
    committed: Position,
    marks: Vec<BranchMark>,
    others: Vec<String>,
    quota_bytes: u64,
    retention: wire::Retention,
}

impl RetiredJournal {
    pub fn new(
        reply: wire::DescribeRetiredReply,
        logs: Arc<dyn RetiredLogReader>,
    ) -> Result<RetiredJournal, Error> {
        let described = reply.description.unwrap_or_default();
        Ok(RetiredJournal {
            logs,
            quota_bytes: described
                .journal
                .as_ref()
                .map_or(0, |journal| journal.quota_bytes),
            retention: described
                .journal
                .as_ref()
                .and_then(|journal| journal.retention)
                .unwrap_or_default(),
            description: description(described)?,
            committed: Position(reply.committed),
            marks: reply.marks.into_iter().map(BranchMark::from).collect(),
            others: reply.others,
        })
    }

    /// Has the ids of the old cluster, the term of the last entry, and only the checkpoints that
    /// can be read.
    pub fn description(&self) -> &JournalDescription {
        &self.description
    }

    /// The entries below this position were committed. Later ones may be those of a deposed leader.
    pub fn committed(&self) -> Position {
        self.committed
    }

    /// The last mark of each of the log's latest terms, committed or not, in ascending order.
    pub fn marks(&self) -> &[BranchMark] {
        &self.marks
    }

    /// The names of the other journals in the directory.
    pub fn others(&self) -> &[String] {
        &self.others
    }

    pub fn quota_bytes(&self) -> u64 {
        self.quota_bytes
    }

    pub fn retention(&self) -> wire::Retention {
        self.retention
    }

    async fn read(&self, reader: &mut TailRunVerifier) -> Result<EntryRun, TailError> {
        let from = reader.next.0;
        match self.logs.read(self.description.id.0, from).await?.kind {
            Some(tail_reply::Kind::Run(run)) if run.to > from => reader.verify_next_run(run),
            Some(tail_reply::Kind::Gap(gap)) => Err(TailError::Gap {
                start: Position(gap.start),
            }),
            _ => Err(TailError::Broken {
                at: reader.next,
                why: "the retired log ends too early".into(),
            }),
        }
    }
}

#[async_trait]
impl ReadJournal for RetiredJournal {
    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        let runs = stream::try_unfold(
            (self.clone(), TailRunVerifier::new(from)),
            |(journal, mut reader)| async move {
                if reader.next >= journal.description.tail {
                    // Readers expect a tail stream to wait after the last entry.
                    future::pending::<()>().await;
                }
                let run = journal.read(&mut reader).await?;
                Ok::<_, TailError>(Some((run, (journal, reader))))
            },
        );
        Ok(runs.boxed())
    }

    async fn check_tail(&self) -> Result<CheckedTail, Error> {
        let JournalDescription {
            start, tail, term, ..
        } = self.description;
        Ok(CheckedTail { start, tail, term })
    }

    async fn describe(&self) -> Result<JournalDescription, Error> {
        Ok(self.description.clone())
    }

    fn read_checkpoint(&self, id: JournalId) -> Arc<dyn ReadJournal> {
        let registered = self
            .description
            .checkpoints
            .iter()
            .find(|it| it.id == id)
            .and_then(|it| it.registered);
        // For an unknown id, let the node answer the first read with an error.
        let tail = registered.map_or(Position(u64::MAX), |it| it.end);
        let description = JournalDescription {
            id,
            start: Position(1),
            tail,
            checkpoints: vec![],
            ..self.description.clone()
        };
        Arc::new(RetiredJournal {
            description,
            ..self.clone()
        })
    }
}
