//! The gRPC service `Retirement`: retires this node, and serves the logs of its retired directories read-only.
//!
//! No other service shows these logs, because they end in entries that may never have been committed. They are read as
//! `journal salvage` reads them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use journal_log::Log;
use proto::JournalName;
use proto::journal::{self as wire, retirement_server, tail_reply};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::journal::run_out;
use super::{caller, checkpoint_out, denied, journal_info};
use crate::api::clients::Client;
use crate::api::front::Charges;
use crate::api::rules::{Action, Rules};
use crate::config::ENTRY_BYTES_CEILING;
use crate::identity::{ClusterId, DirLock, retired};
use crate::journal::Run;
use crate::node::retirement::Retirement;
use crate::process::env::{Drive, Env};
use crate::process::fatal::ExitReason;
use crate::refusal::{self, Reason, Refusal};
use crate::salvage::{Survivor, WINDOW_BYTES, committed_of, end_of, is_client_entry, state_of};
use crate::state::{self, Catalogue, GroupState, Stage};

/// The node closes retired logs that were not read for this long, so that an operator can salvage or delete them. It
/// also lists the directories again at this interval.
const IDLE: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub struct RetirementService {
    pub retirement: Arc<Retirement>,
    pub logs: Arc<RetiredLogs>,
    pub rules: Rules,
}

impl RetirementService {
    /// Adds what a rebuild needs to this node's status.
    pub(super) fn add_to(&self, status: &mut wire::StatusReply) {
        self.retirement.describe(status);
        status.retired = self.logs.listed();
    }
}

#[tonic::async_trait]
impl retirement_server::Retirement for RetirementService {
    async fn retire(&self, request: Request<wire::RetireRequest>) -> Result<Response<wire::RetireReply>, Status> {
        let (_, extensions, wire::RetireRequest { cluster_id }) = request.into_parts();
        self.rules.decide(caller(&extensions), Action::Administer, JournalName::SYSTEM).map_err(denied)?;
        if self.retirement.belongs_to(&cluster_id) {
            self.retirement.on_request(&cluster_id).await?;
            Err(Refusal::new(Reason::NotReady, "this node has retired, and is restarting").into())
        } else if self.logs.listed().iter().any(|directory| directory.cluster_id == cluster_id) {
            Ok(Response::new(wire::RetireReply {}))
        } else {
            Err(Refusal::new(Reason::Invalid, "this node has no data of that cluster").into())
        }
    }

    async fn describe_retired(
        &self,
        request: Request<wire::DescribeRetiredRequest>,
    ) -> Result<Response<wire::DescribeRetiredReply>, Status> {
        let (_, extensions, wire::DescribeRetiredRequest { directory, name }) = request.into_parts();
        let (rules, caller) = (self.rules.clone(), caller(&extensions).clone());
        rules.decide(&caller, Action::Read, &name).map_err(denied)?;
        let describe = move |open: &mut Directory| {
            let may_read = |id: u64| {
                open.catalogue.name_for_rules(id).is_some_and(|it| rules.decide(&caller, Action::Read, it).is_ok())
            };
            let id = open.catalogue.by_name(&name).map(|(id, _)| id).filter(|id| may_read(*id));
            let id = id.ok_or_else(|| refusal::no_such_journal(format!("named `{name}` in the retired directory")))?;
            let journals = open.catalogue.journals.iter().filter(|(other, it)| {
                **other != id && it.stage == Stage::Published && it.checkpoint.is_none() && may_read(**other)
            });
            let others = journals.map(|(_, it)| it.name.clone()).collect();
            Ok(wire::DescribeRetiredReply { others, ..open.describe(id).map_err(unreadable)? })
        };
        self.logs.with(directory, describe).await.map(Response::new)
    }

    async fn read_retired(
        &self,
        request: Request<wire::ReadRetiredRequest>,
    ) -> Result<Response<wire::TailReply>, Status> {
        let (_, extensions, wire::ReadRetiredRequest { directory, journal_id, from }) = request.into_parts();
        let (rules, caller) = (self.rules.clone(), caller(&extensions).clone());
        // Backpressure: the answer counts against the client's memory budget until it is sent.
        let charges = Charges::default();
        if let Some(client) = extensions.get::<Arc<Client>>().cloned() {
            charges.add(client.charge(WINDOW_BYTES).await);
        }
        let read = move |open: &mut Directory| {
            let name = open.catalogue.name_for_rules(journal_id).ok_or_else(|| refusal::no_such_journal(journal_id))?;
            rules.decide(&caller, Action::Read, name).map_err(|_| denied(rules.deny_id(&caller, journal_id)))?;
            open.read(journal_id, from).map_err(unreadable)
        };
        let mut response = Response::new(wire::TailReply { kind: Some(self.logs.with(directory, read).await?) });
        response.extensions_mut().insert(charges);
        Ok(response)
    }
}

/// Whether the data is damaged or missing, so that another attempt would fail, too.
fn is_lasting(error: &anyhow::Error) -> bool {
    ExitReason::of(error) == ExitReason::DataDir
}

fn unreadable(error: anyhow::Error) -> Status {
    let why = format!("{error:#}");
    if is_lasting(&error) { Refusal::new(Reason::Invalid, why).into() } else { Status::unavailable(why) }
}

/// The retired directories of this node.
pub struct RetiredLogs {
    env: Env,
    data_dir: PathBuf,
    listed: parking_lot::Mutex<Vec<wire::RetiredDirectory>>,
    /// By name. Locked during each use, because opening a log writes to it, and so must not happen twice at once.
    open: Arc<tokio::sync::Mutex<BTreeMap<String, (Directory, Instant)>>>,
}

impl RetiredLogs {
    pub async fn find(env: Env, data_dir: &Path) -> std::io::Result<Arc<RetiredLogs>> {
        let logs = RetiredLogs { env, data_dir: data_dir.to_owned(), listed: Default::default(), open: Arc::default() };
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
            self.open.lock().await.retain(|_, (_, used)| used.elapsed() < IDLE);
            // After an error the earlier list stays, because a rebuild must know of every copy.
            drop(self.list().await);
        }
    }

    async fn list(&self) -> std::io::Result<()> {
        let (fs, dir) = (self.env.fs.clone(), self.data_dir.clone());
        let listed = self.env.blocking(move || retired::list(&*fs, &dir)).await?;
        *self.listed.lock() = listed;
        Ok(())
    }

    async fn with<T: Send + 'static>(
        &self,
        name: String,
        work: impl FnOnce(&mut Directory) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        // This also keeps a name such as `..` from reaching the logs of the running node.
        if !self.listed().iter().any(|directory| directory.name == name) {
            return Err(Refusal::new(Reason::Invalid, "this node has no retired directory of that name").into());
        }
        let (env, path) = (self.env.clone(), retired::path(&self.data_dir, &name));
        let mut open = self.open.clone().lock_owned().await;
        let work = move || {
            let (directory, used) = match open.entry(name) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert((Directory::open(&env, &path)?, Instant::now())),
            };
            let result = work(directory);
            *used = Instant::now();
            result
        };
        self.env.blocking(work).await
    }
}

/// An open retired directory. All its methods block.
struct Directory {
    survivor: Survivor,
    catalogue: Catalogue,
    logs: BTreeMap<u64, Log>,
    /// Keeps `journal salvage` and `journal repair` out.
    _lock: Option<DirLock>,
}

impl Directory {
    fn open(env: &Env, path: &Path) -> Result<Directory, Status> {
        // Check first, because taking the lock would create a directory that an operator has just deleted.
        env.fs.list(path).map_err(|error| unreadable(error.into()))?;
        let lock = (env.drive == Drive::Threads).then(|| DirLock::take(path)).transpose();
        let lock = lock.map_err(|error| Status::unavailable(error.to_string()))?;
        let (survivor, catalogue) = Survivor::with_catalogue(env.fs.clone(), path).map_err(unreadable)?;
        Ok(Directory { survivor, catalogue, logs: BTreeMap::new(), _lock: lock })
    }

    fn log(&mut self, id: u64) -> anyhow::Result<Log> {
        Ok(match self.logs.entry(id) {
            Entry::Occupied(entry) => entry.get().clone(),
            Entry::Vacant(entry) => entry.insert(self.survivor.open(id)?).clone(),
        })
    }

    fn describe(&mut self, id: u64) -> anyhow::Result<wire::DescribeRetiredReply> {
        let log = self.log(id)?;
        let state = state_of(&log, GroupState::Journal(state::Journal::default()))?;
        let first = self.catalogue.journals.get(&id).map_or(1, |record| record.first);
        let start = state.start().max(log.first_position()).max(first);
        let tail = end_of(&log).max(start);
        let listed: Vec<_> = self.catalogue.checkpoints(id).map(|(id, it)| (id, it.clone())).collect();
        let mut checkpoints = Vec::new();
        for (id, checkpoint) in listed {
            let Some(registered) = checkpoint.registered.filter(|it| it.position < tail) else { continue };
            match self.log(id) {
                Ok(pieces) if end_of(&pieces) >= registered.end => {
                    checkpoints.push(checkpoint_out(id, &checkpoint, &log));
                }
                Err(error) if !is_lasting(&error) => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        let description = wire::DescribeReply {
            journal: Some(journal_info(id, self.catalogue.journals.get(&id))),
            start,
            tail,
            term: log.last().map_or(0, |last| last.term),
            cluster_id: ClusterId(self.survivor.ids.cluster).to_string(),
            entry_bytes_max: ENTRY_BYTES_CEILING,
            disk_bytes: log.bytes_above(0),
            checkpoints,
            closed: state.closed_at().is_some(),
            ..wire::DescribeReply::default()
        };
        let committed = committed_of(&log);
        Ok(wire::DescribeRetiredReply { description: Some(description), committed, others: Vec::new() })
    }

    fn read(&mut self, id: u64, from: u64) -> anyhow::Result<tail_reply::Kind> {
        let log = self.log(id)?;
        let (start, end) = (log.first_position().max(1), end_of(&log));
        if from < start {
            return Ok(tail_reply::Kind::Gap(wire::Gap { start }));
        }
        let mut entries = if from < end { log.read_blocking(from, end, WINDOW_BYTES)? } else { Vec::new() };
        let to = entries.last().map_or(from, |last| last.id.position + 1);
        entries.retain(is_client_entry);
        let term = log.last().map_or(0, |last| last.term);
        Ok(tail_reply::Kind::Run(run_out(Run { from, to, entries, watermark: end, term })))
    }
}
