//! Opens the logs in the data directory of a stopped node. That runs the same crash recovery as a
//! start of the node, and changes nothing else in the directory.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use journal_log::disk::Fs;
use journal_log::{EntryKind, Log, LogOptions, OpenedLog, OwnerIds};
use proto::tool::JOURNAL_TOOL;

use crate::identity::NodeFile;
use crate::process::fatal::ExitReason;
use crate::state::{self, Catalogue, GroupState};

/// Limit on bytes that are read in one step.
pub const WINDOW_BYTES: usize = 1 << 20;

/// Why data cannot be read. A recovery goes on without data that is lost, but must not pass over
/// data that may be readable at the next attempt.
#[derive(Debug, thiserror::Error)]
pub enum UnreadableData {
    /// The data is damaged or missing, so another attempt would fail, too.
    #[error("{0}")]
    Lasting(String),
    /// The disk has failed, or the process lacks memory or files.
    #[error("{0}")]
    Transient(String),
}

impl UnreadableData {
    fn of_kind(kind: io::ErrorKind, why: String) -> UnreadableData {
        if ExitReason::of_io(kind) == ExitReason::DataDir {
            UnreadableData::Lasting(why)
        } else {
            UnreadableData::Transient(why)
        }
    }

    fn of_log(error: &journal_log::Error, why: String) -> UnreadableData {
        use journal_log::Error::{Damaged, Failed, Invalid, Io, Lost, Purged, Refused};
        match error {
            Io { source, .. } => UnreadableData::of_kind(source.kind(), why),
            Invalid { .. }
            | Lost(_)
            | Damaged { .. }
            | Purged { .. }
            | Refused { .. }
            | Failed(_) => UnreadableData::Lasting(why),
        }
    }
}

impl From<io::Error> for UnreadableData {
    fn from(error: io::Error) -> UnreadableData {
        UnreadableData::of_kind(error.kind(), error.to_string())
    }
}

impl From<journal_log::Error> for UnreadableData {
    fn from(error: journal_log::Error) -> UnreadableData {
        UnreadableData::of_log(&error, error.to_string())
    }
}

impl From<state::BadState> for UnreadableData {
    fn from(error: state::BadState) -> UnreadableData {
        UnreadableData::Lasting(error.to_string())
    }
}

/// The data directory of a stopped node.
pub struct StoppedNodeDirectory {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    pub ids: OwnerIds,
}

impl StoppedNodeDirectory {
    /// Also returns the catalogue as of the last entry that the node has.
    pub fn with_catalogue(
        fs: Arc<dyn Fs>,
        dir: &Path,
    ) -> Result<(StoppedNodeDirectory, Catalogue), UnreadableData> {
        let path = dir.join("node");
        let file = NodeFile::load(&*fs, &path);
        let file =
            file.map_err(|error| UnreadableData::Lasting(format!("{}: {error}", path.display())))?;
        let Some(cluster) = file.cluster else {
            return Err(UnreadableData::Lasting(
                "the node never belonged to a cluster".into(),
            ));
        };
        let ids = OwnerIds {
            cluster: cluster.id.0,
            node: file.node_id.0,
            group: 0,
        };
        let node = StoppedNodeDirectory {
            fs,
            dir: dir.to_owned(),
            ids,
        };
        match state_of(&node.open(0)?, GroupState::Catalogue(Catalogue::default()))? {
            GroupState::Catalogue(catalogue) => Ok((node, catalogue)),
            GroupState::Journal(_) => Err(UnreadableData::Lasting(
                "the log of `system` holds no catalogue".into(),
            )),
        }
    }

    pub fn open(&self, group: u64) -> Result<Log, UnreadableData> {
        // The label keeps these logs out of the metrics of a running node's journals, which may
        // have the same ids.
        let options = LogOptions {
            create: false,
            read_all: true,
            metrics_label: Some("retired"),
            ..LogOptions::default()
        };
        let dir = self.dir.join("groups").join(group.to_string());
        match journal_log::open(
            self.fs.clone(),
            &dir,
            OwnerIds { group, ..self.ids },
            options,
        ) {
            Ok(OpenedLog::Ready { log, .. }) => Ok(log),
            Ok(OpenedLog::Damaged(_)) => Err(UnreadableData::Lasting(format!(
                "{} is damaged: see `{JOURNAL_TOOL} verify` and `{JOURNAL_TOOL} repair`",
                dir.display()
            ))),
            Err(error) => Err(UnreadableData::of_log(
                &error,
                format!("cannot read {}: {error}", dir.display()),
            )),
        }
    }
}

/// The group's state after the last entry of its log.
pub fn state_of(log: &Log, genesis: GroupState) -> Result<GroupState, UnreadableData> {
    let (mut state, mut at) = match log.versions().last() {
        Some(version) => (
            state::decode_version(&version.bytes)?.0,
            log.first_position().max(version.at.position + 1),
        ),
        None => (genesis, log.first_position()),
    };
    let end = end_of(log);
    while at < end {
        for entry in log.read_blocking(at, end, WINDOW_BYTES)? {
            at = entry.id.position + 1;
            if entry.kind == EntryKind::Control {
                state.apply(entry.id.position, &state::decode_command(&entry.body)?);
            }
        }
    }
    Ok(state)
}

/// The position after the last entry that the node knew to be committed.
pub fn committed_of(log: &Log) -> u64 {
    log.recovered_commit()
        .max(log.purged())
        .map_or(0, |last| last.position + 1)
}

pub fn end_of(log: &Log) -> u64 {
    log.last().map_or(0, |last| last.position + 1)
}
