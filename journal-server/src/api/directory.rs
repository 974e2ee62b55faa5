//! Reads the journals of a data directory to the very end of their logs, including entries that may
//! never have been committed. A recovery compares and copies these logs, whether their node runs,
//! has retired, or is stopped.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;
use std::sync::Arc;

use journal_client::refusal::error_of_status;
use journal_client::{Error, RetiredJournal, RetiredLogReader};
use journal_log::disk::Fs;
use journal_log::{Log, LogEntry};
use parking_lot::Mutex;
use proto::JournalName;
use proto::journal::{self as wire, tail_reply};
use tonic::Status;

use super::journal::run_out;
use super::{checkpoint_out, journal_info};
use crate::config::ENTRY_BYTES_CEILING;
use crate::identity::{ClusterId, DirLock};
use crate::journal::CommittedRun;
use crate::node::catalogue::RaftGroups;
use crate::raft::terms;
use crate::refusal::{self, Refusal, RefusalReason};
use crate::state::{self, Catalogue, GroupState, NameStage};
use crate::stopped::{
    StoppedNodeDirectory, UnreadableData, WINDOW_BYTES, committed_of, end_of, state_of,
};

/// Opens a journal in the data directory of a stopped node. With `locks`, no node can start there
/// until the journal is dropped. This call and all reads block.
pub fn stopped_journal(
    fs: Arc<dyn Fs>,
    dir: &Path,
    name: &JournalName,
    locks: bool,
) -> anyhow::Result<RetiredJournal> {
    let failed = |status: Status| anyhow::anyhow!("{}", status.message());
    let mut directory = DataDirectoryReader::stopped(fs, dir, locks).map_err(failed)?;
    let described = directory
        .describe(name.as_str(), |_| true)
        .map_err(failed)?;
    Ok(RetiredJournal::new(
        described,
        Arc::new(Local(Mutex::new(directory))),
    )?)
}

struct Local(Mutex<DataDirectoryReader>);

#[tonic::async_trait]
impl RetiredLogReader for Local {
    async fn read(&self, journal_id: u64, from: u64) -> Result<wire::TailReply, Error> {
        self.0
            .lock()
            .read(journal_id, from)
            .map_err(|status| error_of_status(&status))
    }
}

/// An open data directory. All its methods block.
pub(super) struct DataDirectoryReader {
    pub catalogue: Catalogue,
    cluster: ClusterId,
    logs: Logs,
}

enum Logs {
    Running(Arc<RaftGroups>),
    /// The lock keeps a node, `journal restore` and `journal repair` out.
    Stopped {
        node: StoppedNodeDirectory,
        open: BTreeMap<u64, Log>,
        _lock: Option<DirLock>,
    },
}

impl DataDirectoryReader {
    pub fn running(groups: Arc<RaftGroups>) -> DataDirectoryReader {
        let catalogue = groups.with_catalogue(Catalogue::clone);
        let cluster = ClusterId(groups.shared().cluster());
        DataDirectoryReader {
            catalogue,
            cluster,
            logs: Logs::Running(groups),
        }
    }

    pub fn stopped(
        fs: Arc<dyn Fs>,
        path: &Path,
        locks: bool,
    ) -> Result<DataDirectoryReader, Status> {
        // Check first, because taking the lock would create a directory that an operator has just
        // deleted.
        fs.list(path).map_err(|error| unreadable(error.into()))?;
        let lock = locks.then(|| DirLock::acquire(path)).transpose();
        let _lock = lock.map_err(|error| Status::unavailable(error.to_string()))?;
        let (node, catalogue) =
            StoppedNodeDirectory::with_catalogue(fs, path).map_err(unreadable)?;
        let cluster = ClusterId(node.ids.cluster);
        Ok(DataDirectoryReader {
            catalogue,
            cluster,
            logs: Logs::Stopped {
                node,
                open: BTreeMap::new(),
                _lock,
            },
        })
    }

    fn log(&mut self, id: u64) -> Result<Log, UnreadableData> {
        Ok(match &mut self.logs {
            Logs::Running(groups) => groups.get(id)?.replica().log().clone(),
            Logs::Stopped { node, open, .. } => match open.entry(id) {
                Entry::Occupied(entry) => entry.get().clone(),
                Entry::Vacant(entry) => entry.insert(node.open(id)?).clone(),
            },
        })
    }

    /// Describes the journal that has this name. `may_read` gets the name of a journal.
    pub fn describe(
        &mut self,
        name: &str,
        may_read: impl Fn(&str) -> bool,
    ) -> Result<wire::DescribeRetiredReply, Status> {
        let may_read = |id: u64| self.catalogue.name_for_rules(id).is_some_and(&may_read);
        let id = self
            .catalogue
            .by_name(name)
            .map(|(id, _)| id)
            .filter(|id| may_read(*id));
        let id = id
            .ok_or_else(|| refusal::no_such_journal(format!("named `{name}` in this directory")))?;
        let journals = self.catalogue.journals.iter().filter(|(other, it)| {
            **other != id
                && it.stage == NameStage::Published
                && it.checkpoint.is_none()
                && may_read(**other)
        });
        let others = journals.map(|(_, it)| it.name.clone()).collect();
        Ok(wire::DescribeRetiredReply {
            others,
            ..self.describe_log(id).map_err(unreadable)?
        })
    }

    fn describe_log(&mut self, id: u64) -> Result<wire::DescribeRetiredReply, UnreadableData> {
        let log = self.log(id)?;
        let (start, committed, closed_at) = match &self.logs {
            Logs::Running(groups) => {
                let progress = groups.get(id)?.progress();
                (progress.start, progress.tail, progress.closed_at)
            }
            Logs::Stopped { .. } => {
                let state = state_of(
                    &log,
                    GroupState::Journal(state::JournalGroupState::default()),
                )?;
                (state.start(), committed_of(&log), state.closed_at())
            }
        };
        let first = self
            .catalogue
            .journals
            .get(&id)
            .map_or(1, |record| record.first);
        // The log begins above the state's `start` if `journal repair --accept-loss` has cut off a
        // trim command.
        let start = start.max(log.first_position()).max(first);
        // Only Raft's own entries follow the closing entry.
        let tail = closed_at.unwrap_or_else(|| end_of(&log)).max(start);
        let listed: Vec<_> = self
            .catalogue
            .checkpoints(id)
            .map(|(id, it)| (id, it.clone()))
            .collect();
        let mut checkpoints = Vec::new();
        for (id, checkpoint) in listed {
            let Some(registered) = checkpoint.registered.filter(|it| it.position < tail) else {
                continue;
            };
            match self.log(id) {
                Ok(pieces) if end_of(&pieces) >= registered.end => {
                    checkpoints.push(checkpoint_out(id, &checkpoint, &log));
                }
                Ok(_) | Err(UnreadableData::Lasting(_)) => {}
                Err(error @ UnreadableData::Transient(_)) => return Err(error),
            }
        }
        let description = wire::DescribeReply {
            journal: Some(journal_info(id, self.catalogue.journals.get(&id))),
            start,
            tail,
            term: log.last().map_or(0, |last| last.term),
            cluster_id: self.cluster.to_string(),
            entry_bytes_max: ENTRY_BYTES_CEILING,
            disk_bytes: log.bytes_above(0),
            checkpoints,
            closed: closed_at.is_some(),
            ..wire::DescribeReply::default()
        };
        let committed = committed.min(tail);
        let end = tail.min(end_of(&log));
        let marks = match &self.logs {
            Logs::Running(groups) => groups.get(id)?.marks_below(end),
            Logs::Stopped { .. } => terms::marks_in_stopped(&log, end),
        };
        let description = Some(description);
        let marks = marks.into_iter().map(Into::into).collect();
        Ok(wire::DescribeRetiredReply {
            description,
            committed,
            others: Vec::new(),
            marks,
        })
    }

    pub fn read(&mut self, id: u64, from: u64) -> Result<wire::TailReply, Status> {
        let log = self.log(id).map_err(unreadable)?;
        let start = log.first_position().max(1);
        let end = end_of(&log);
        if from < start {
            return Ok(wire::TailReply {
                kind: Some(tail_reply::Kind::Gap(wire::Gap { start })),
            });
        }
        let entries = if from < end {
            log.read_blocking(from, end, WINDOW_BYTES)
        } else {
            Ok(Vec::new())
        };
        let mut entries = entries.map_err(|error| unreadable(error.into()))?;
        let to = entries.last().map_or(from, |last| last.id.position + 1);
        entries.retain(LogEntry::is_from_client);
        let term = log.last().map_or(0, |last| last.term);
        let run = run_out(CommittedRun {
            from,
            to,
            entries,
            watermark: end,
            term,
            mark: None,
        });
        Ok(wire::TailReply {
            kind: Some(tail_reply::Kind::Run(run)),
        })
    }
}

/// A running node has not opened the log, for example because it is damaged.
impl From<Refusal> for UnreadableData {
    fn from(refusal: Refusal) -> UnreadableData {
        UnreadableData::Lasting(refusal.message)
    }
}

fn unreadable(error: UnreadableData) -> Status {
    match error {
        UnreadableData::Lasting(why) => Refusal::new(RefusalReason::Invalid, why).into(),
        UnreadableData::Transient(why) => Status::unavailable(why),
    }
}
