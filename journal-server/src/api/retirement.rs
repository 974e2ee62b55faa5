//! The gRPC service `Retirement`: retires this node, and serves its logs to their very end, retired
//! or not.
//!
//! No other service shows these ends, because they hold entries that may never have been committed.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use proto::JournalName;
use proto::journal::{self as wire, retirement_server};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::directory::DataDirectoryReader;
use super::{caller, denied};
use crate::api::clients::{BudgetKind, CallCharges, ClientAccount};
use crate::api::rules::{AccessAction, AccessRules};
use crate::identity::retired;
use crate::node::retirement::NodeRetirement;
use crate::process::env::{BlockingMode, NodeEnv};
use crate::refusal::{self, Refusal, RefusalReason};
use crate::stopped::WINDOW_BYTES;

/// The node closes retired logs that were not read for this long, so that an operator can restore
/// or delete them. It also lists the directories again at this interval.
const IDLE: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub struct RetirementService {
    pub retirement: Arc<NodeRetirement>,
    pub logs: Arc<RetiredDataDirectories>,
    pub rules: AccessRules,
}

impl RetirementService {
    /// Adds what a recovery needs to this node's status.
    pub(super) fn add_to(&self, status: &mut wire::StatusReply) {
        self.retirement.describe(status);
        status.retired = self.logs.listed();
    }

    /// Works on a retired directory, or on the data that this node runs on. That data has the name
    /// that it keeps when the node retires, so a reader never gets the entries of two different
    /// logs.
    async fn with<T: Send + 'static>(
        &self,
        name: String,
        work: impl FnOnce(&mut DataDirectoryReader) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let is_own = self
            .retirement
            .directory_name()
            .is_some_and(|own| own == name);
        // A forked node has opened no log, so its data is read like a retired directory.
        if !is_own || self.retirement.is_forked() {
            return self.logs.with(name, is_own, work).await;
        }
        let groups = self
            .retirement
            .groups()
            .ok_or_else(|| Refusal::new(RefusalReason::Invalid, "its logs are not open"))?;
        self.logs
            .env
            .blocking(move || work(&mut DataDirectoryReader::running(groups)))
            .await
    }
}

#[tonic::async_trait]
impl retirement_server::Retirement for RetirementService {
    async fn retire(
        &self,
        request: Request<wire::RetireRequest>,
    ) -> Result<Response<wire::RetireReply>, Status> {
        let (_, extensions, wire::RetireRequest { cluster_id, gone }) = request.into_parts();
        self.rules
            .decide(
                caller(&extensions),
                AccessAction::Administer,
                JournalName::SYSTEM,
            )
            .map_err(denied)?;
        if self.retirement.belongs_to(&cluster_id) {
            self.retirement.on_request(&cluster_id, gone).await?;
            Err(Refusal::new(
                RefusalReason::NotReady,
                "this node has retired, and is restarting",
            )
            .into())
        } else if self
            .logs
            .listed()
            .iter()
            .any(|directory| directory.cluster_id == cluster_id)
        {
            Ok(Response::new(wire::RetireReply {}))
        } else {
            Err(Refusal::new(
                RefusalReason::Invalid,
                "this node has no data of that cluster",
            )
            .into())
        }
    }

    async fn describe_retired(
        &self,
        request: Request<wire::DescribeRetiredRequest>,
    ) -> Result<Response<wire::DescribeRetiredReply>, Status> {
        let (_, extensions, wire::DescribeRetiredRequest { directory, name }) =
            request.into_parts();
        let rules = self.rules.clone();
        let caller = caller(&extensions).clone();
        rules
            .decide(&caller, AccessAction::Read, &name)
            .map_err(denied)?;
        let describe = move |open: &mut DataDirectoryReader| {
            open.describe(&name, |other| {
                rules.decide(&caller, AccessAction::Read, other).is_ok()
            })
        };
        self.with(directory, describe).await.map(Response::new)
    }

    async fn read_retired(
        &self,
        request: Request<wire::ReadRetiredRequest>,
    ) -> Result<Response<wire::TailReply>, Status> {
        let (
            _,
            extensions,
            wire::ReadRetiredRequest {
                directory,
                journal_id,
                from,
            },
        ) = request.into_parts();
        let rules = self.rules.clone();
        let caller = caller(&extensions).clone();
        // Backpressure: the answer counts against the client's memory budget until it is sent.
        let charges = CallCharges::default();
        if let Some(client) = extensions.get::<Arc<ClientAccount>>().cloned() {
            charges.add(client.charge(BudgetKind::Reads, WINDOW_BYTES).await);
        }
        let read = move |open: &mut DataDirectoryReader| {
            let name = open
                .catalogue
                .name_for_rules(journal_id)
                .ok_or_else(|| refusal::no_such_journal(journal_id))?;
            rules
                .decide(&caller, AccessAction::Read, name)
                .map_err(|_| denied(rules.deny_id(&caller, journal_id)))?;
            open.read(journal_id, from)
        };
        let mut response = Response::new(self.with(directory, read).await?);
        response.extensions_mut().insert(charges);
        Ok(response)
    }
}

/// The retired directories of this node.
pub struct RetiredDataDirectories {
    env: NodeEnv,
    data_dir: PathBuf,
    listed: parking_lot::Mutex<Vec<wire::RetiredDirectory>>,
    /// By name. Locked during each use, because opening a log writes to it, and so must not happen
    /// twice at once.
    open: Arc<tokio::sync::Mutex<BTreeMap<String, (DataDirectoryReader, Instant)>>>,
}

impl RetiredDataDirectories {
    pub async fn find(
        env: NodeEnv,
        data_dir: &Path,
    ) -> std::io::Result<Arc<RetiredDataDirectories>> {
        let logs = RetiredDataDirectories {
            env,
            data_dir: data_dir.to_owned(),
            listed: Default::default(),
            open: Arc::default(),
        };
        logs.list().await?;
        Ok(Arc::new(logs))
    }

    pub fn listed(&self) -> Vec<wire::RetiredDirectory> {
        self.listed.lock().clone()
    }

    /// Closes idle logs, and notices deleted directories. Ends when no directory is left.
    pub async fn watch(self: Arc<Self>) {
        while !self.listed().is_empty() {
            tokio::time::sleep(IDLE).await;
            self.open
                .lock()
                .await
                .retain(|_, (_, used)| used.elapsed() < IDLE);
            // After an error the earlier list stays, because a recovery must know of every copy.
            drop(self.list().await);
        }
    }

    async fn list(&self) -> std::io::Result<()> {
        let fs = self.env.fs.clone();
        let dir = self.data_dir.clone();
        let listed = self.env.blocking(move || retired::list(&*fs, &dir)).await?;
        *self.listed.lock() = listed;
        Ok(())
    }

    async fn with<T: Send + 'static>(
        &self,
        name: String,
        is_own: bool,
        work: impl FnOnce(&mut DataDirectoryReader) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        // This also keeps a name such as `..` from reaching the logs of the running node.
        if !is_own && !self.listed().iter().any(|directory| directory.name == name) {
            return Err(Refusal::new(
                RefusalReason::Invalid,
                "this node has no retired directory of that name",
            )
            .into());
        }
        let path = if is_own {
            self.data_dir.clone()
        } else {
            retired::path(&self.data_dir, &name)
        };
        // This process holds the lock on its own directory already.
        let fs = self.env.fs.clone();
        let locks = self.env.blocking_mode == BlockingMode::Threads && !is_own;
        let mut open = self.open.clone().lock_owned().await;
        let work = move || {
            let (directory, used) = match open.entry(name) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert((
                    DataDirectoryReader::stopped(fs, &path, locks)?,
                    Instant::now(),
                )),
            };
            let result = work(directory);
            *used = Instant::now();
            result
        };
        self.env.blocking(work).await
    }
}
