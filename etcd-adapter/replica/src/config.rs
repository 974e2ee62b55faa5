//! The settings of a replica, as plain values. `etcd-server` reads them from flags.

use std::path::PathBuf;
use std::time::Duration;

use etcd_state::kind::ObjectKind;
use proto::{JournalName, NodeId, Position};

use crate::process::store_space::{self, FileSystemSharing};

/// The value of `quota-backend-bytes` when the flag is 0, in bytes.
pub const QUOTA_DEFAULT: u64 = 2 << 30;
/// If an adapter writes no journal entry for this long, the other adapters propose a command that
/// records the silent adapter as gone. Tests use a shorter time.
pub const SILENT_MAX: Duration = Duration::from_secs(30);
/// An adapter that has been stopped for this long leaves the member list. Until then, it may be
/// under repair. Tests use a shorter time.
pub const ABSENCE_MAX: Duration = Duration::from_secs(24 * 3600);
/// How long compacted rows are kept for reads that are in progress. Tests use a shorter time.
pub const FORGET_AFTER: Duration = Duration::from_secs(10);
/// Mean interval between checks whether a checkpoint is due. Each check sends a request to the
/// journal.
pub const CHECKPOINT_EVERY: Duration = Duration::from_secs(10);
/// An unfinished checkpoint that has not grown for this long is replaced by a new checkpoint. The
/// simulation uses a shorter time.
pub const CHECKPOINT_IDLE: Duration = Duration::from_secs(60);
/// A checkpoint is due at this age of the last one, however little was written. It is well below a
/// day, which is the shortest time after which a bucket's rule can expire an archived object.
pub const CHECKPOINT_AGE_MAX: Duration = Duration::from_secs(6 * 3600);
/// A journal entry may be this many bytes larger than the request that it contains.
const ENTRY_OVERHEAD_BYTES: u64 = 64 << 10;

/// The part of an adapter's configuration that its replica needs.
#[derive(Debug, Clone)]
pub struct ReplicaConfig {
    pub name: String,
    pub data_dir: PathBuf,
    /// Where a second copy of the record is kept, because a reboot empties a data directory on
    /// tmpfs.
    pub record_dir: Option<PathBuf>,
    /// A member's file system counts as shared. There is no flag for it.
    pub file_system: FileSystemSharing,
    pub source: JournalSource,
    /// `--initial-cluster-state=existing`: the adapter must not begin an empty cluster.
    pub joins_existing: bool,
    /// The journal node beside this adapter. There is no flag for it: the program `etcd` sets it.
    pub node: Option<OwnNodeConfig>,
    pub client_urls: Vec<String>,
    pub peer_urls: Vec<String>,
    pub limits: ReplicaLimits,
    pub compaction: AutoCompaction,
    pub auto_disarm: bool,
    /// A checkpoint is written only after the journal has grown by at least this many bytes since
    /// the last one. The exception is a smaller growth whose entries would take long to replay.
    /// `None`: this adapter writes no checkpoints.
    pub checkpoint_tail_bytes: Option<u64>,
    /// Mean interval between checks whether a checkpoint is due. There is no flag for it.
    pub checkpoint_every: Duration,
    /// An unfinished checkpoint that has not grown for this long is replaced by a new one. There is
    /// no flag for it.
    pub checkpoint_idle: Duration,
    /// See [`CHECKPOINT_AGE_MAX`]. There is no flag for it.
    pub checkpoint_age_max: Duration,
    /// A replay of the journal is disputed, and stops, if its state hash differs from the hashes
    /// that other adapters wrote into the journal. To let the replay continue, the operator sets
    /// this to the position of that difference.
    pub accept_replay: Option<Position>,
    /// If an adapter writes no journal entry for this long, the other adapters propose a command
    /// that records the silent adapter as gone. There is no flag, because all adapters of a journal
    /// must use the same value.
    pub silence: Duration,
    /// See [`ABSENCE_MAX`]. There is no flag for it.
    pub absence: Duration,
    /// How long compacted rows are kept for reads that are in progress. There is no flag for it.
    pub forget_after: Duration,
    /// The highest feature level that this adapter reports as supported. There is no flag for it.
    pub level: u32,
    /// How long all members must support a level before it rises by itself. There is no flag for
    /// it.
    pub level_wait: Duration,
    /// Measures the disk space of a file system.
    pub space: store_space::MeasureSpace,
    /// Whether the adapter has a peer port, and so can be a standby adapter.
    pub listens_for_peers: bool,
}

impl ReplicaConfig {
    /// The settings for a replay of a journal that the caller supplies. A replay serves no clients,
    /// so its limits allow no request. They therefore fit the entries of any journal.
    pub fn for_replay() -> ReplicaConfig {
        ReplicaConfig {
            name: "default".into(),
            data_dir: "default.etcd".into(),
            record_dir: None,
            file_system: FileSystemSharing::Own,
            source: JournalSource::Ephemeral,
            joins_existing: false,
            node: None,
            client_urls: Vec::new(),
            peer_urls: Vec::new(),
            limits: ReplicaLimits {
                request_bytes: 0,
                txn_ops: 0,
                quota_bytes: Some(QUOTA_DEFAULT),
                learners: 0,
                strict_members: true,
                election_timeout: Duration::from_secs(1),
            },
            compaction: AutoCompaction::Off,
            auto_disarm: false,
            checkpoint_tail_bytes: None,
            checkpoint_every: CHECKPOINT_EVERY,
            checkpoint_idle: CHECKPOINT_IDLE,
            checkpoint_age_max: CHECKPOINT_AGE_MAX,
            accept_replay: None,
            silence: SILENT_MAX,
            absence: ABSENCE_MAX,
            forget_after: FORGET_AFTER,
            level: etcd_state::command::LEVEL,
            level_wait: journal_service::level::WAIT,
            space: store_space::measure,
            listens_for_peers: false,
        }
    }
}

/// The journal node that runs beside an adapter, and belongs to the same member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnNodeConfig {
    pub id: NodeId,
    /// The operator has named standalone journal nodes. So this node is about to be removed, or was
    /// removed, and the adapter never adds it to the journal.
    pub is_retiring: bool,
}

/// Where the entries come from.
#[derive(Debug, Clone)]
pub enum JournalSource {
    /// A journal in the memory of this process.
    Ephemeral,
    Cluster(JournalConfig),
}

impl JournalSource {
    /// The kind that the journal holds. `None` for the main journal.
    pub fn kind(&self) -> Option<ObjectKind> {
        match self {
            JournalSource::Cluster(journal) => journal.kind,
            JournalSource::Ephemeral => None,
        }
    }
}

#[derive(Debug, Clone)]
pub struct JournalConfig {
    /// With `--kind`, this is the name of the kind's journal.
    pub name: JournalName,
    /// The value of `--journal`. It differs from `name` only with `--kind`.
    pub main_name: JournalName,
    pub kind: Option<ObjectKind>,
    pub endpoints: Vec<String>,
    pub tls: Option<journal_client::TlsFiles>,
    pub allow_plaintext: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaLimits {
    pub request_bytes: usize,
    pub txn_ops: usize,
    /// Limit for the logical size of the data, in bytes. `None` means no limit.
    pub quota_bytes: Option<u64>,
    pub learners: usize,
    /// Whether adding a voter requires that enough of the current voters have started.
    pub strict_members: bool,
    /// etcd's election timeout. The request timeout and the minimum lease TTL are derived from it.
    pub election_timeout: Duration,
}

impl ReplicaLimits {
    /// The quota as etcd reports it. "No limit" is -1 rather than 0, because monitoring alerts
    /// divide the data's size by the quota.
    pub fn reported_quota(&self) -> i64 {
        self.quota_bytes.map_or(-1, |quota| quota as i64)
    }

    /// How long a request may take, by etcd's formula.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout
    }

    /// The minimum TTL of a lease, in seconds, by etcd's formula.
    pub fn lease_ttl_min(&self) -> i64 {
        let ticks = (3 * self.election_timeout.as_millis() as i64 + 1) / 2;
        (ticks + 999) / 1000
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoCompaction {
    Off,
    Periodic(Duration),
    Revisions(i64),
}

/// The size in bytes of the largest request that fits into an entry of `entry_bytes_max` bytes.
pub fn request_bytes_max(entry_bytes_max: u64) -> u64 {
    entry_bytes_max.saturating_sub(ENTRY_OVERHEAD_BYTES)
}

#[cfg(test)]
impl ReplicaConfig {
    /// The settings of a replica whose journal is on a node that never answers.
    pub(crate) fn on_journal(name: &str, kind: Option<ObjectKind>) -> ReplicaConfig {
        let journal = JournalConfig {
            name: name.parse().unwrap(),
            main_name: "kubernetes".parse().unwrap(),
            kind,
            endpoints: vec!["127.0.0.1:1".into()],
            tls: None,
            allow_plaintext: false,
        };
        ReplicaConfig {
            source: JournalSource::Cluster(journal),
            ..ReplicaConfig::for_replay()
        }
    }
}
