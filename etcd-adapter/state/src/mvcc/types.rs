//! The types that the rest of `mvcc` shares: revisions, keys, versions, replies and refusals.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use proto::{NodeId, Position};

use crate::command::{AlarmKind, Range};
use crate::kind::ObjectKind;

/// etcd's counter: 1 on an empty store, one more for each command that changes a key.
pub type Revision = i64;

/// A key in an allocation of its own. The index, leases and rows share that allocation. A key is
/// never a slice of a journal entry, because a slice would keep the whole entry in memory.
pub type Key = Arc<[u8]>;

/// The place of one version: its revision, and its number among the changes of that revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VersionId {
    pub main: Revision,
    pub sub: u32,
}

impl VersionId {
    /// The place after all changes of a revision: the bound of a read at that revision.
    pub fn end_of(revision: Revision) -> VersionId {
        VersionId {
            main: revision,
            sub: u32::MAX,
        }
    }

    /// The first place of a revision: where a watch from that revision begins.
    pub fn start_of(revision: Revision) -> VersionId {
        VersionId {
            main: revision,
            sub: 0,
        }
    }
}

impl fmt::Display for VersionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.main, self.sub)
    }
}

/// One version of a key, without its value. `version` is 0 in a tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    pub at: VersionId,
    pub create: Revision,
    pub version: i64,
    pub lease: i64,
    /// The value's length in bytes.
    pub size: u32,
    /// The value's xxh3-64 hash; 0 in a tombstone.
    pub digest: u64,
}

impl Version {
    pub fn is_tombstone(&self) -> bool {
        self.version == 0
    }
}

/// One version of a key with its value, as the store keeps it and watchers receive it.
#[derive(Clone, PartialEq, Eq)]
pub struct Row {
    pub at: VersionId,
    pub key: Key,
    /// In a tombstone, the value is empty and the fields below are 0.
    pub value: Bytes,
    pub create: Revision,
    /// 0 in a tombstone.
    pub version: i64,
    pub lease: i64,
}

impl Row {
    pub fn is_tombstone(&self) -> bool {
        self.version == 0
    }
}

/// A row that borrows its bytes from the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowRef<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub create: Revision,
    pub version: i64,
    pub lease: i64,
}

impl RowRef<'_> {
    pub fn is_tombstone(&self) -> bool {
        self.version == 0
    }

    pub fn to_row(self, at: VersionId) -> Row {
        let RowRef {
            key,
            value,
            create,
            version,
            lease,
        } = self;
        Row {
            at,
            key: Key::from(key),
            value: Bytes::copy_from_slice(value),
            create,
            version,
            lease,
        }
    }
}

impl fmt::Debug for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.key.escape_ascii();
        if self.is_tombstone() {
            return write!(f, "{} {key} deleted", self.at);
        }
        let create = self.create;
        let version = self.version;
        let lease = self.lease;
        let size = self.value.len();
        write!(
            f,
            "{} {key} v{version} of {create}, lease {lease:x}, {size} bytes",
            self.at
        )
    }
}

/// Reads values by their place. The state machine needs values in two cases: to compare them in a
/// Txn, and for a put that keeps the old value. An implementation must hold every version that the
/// index knows, including versions that are not written to the store yet.
pub trait ValueReader {
    /// The values at these places, in this order.
    fn values(&self, places: &[VersionId]) -> Result<Vec<Bytes>, ValueLost>;

    /// Calls `visitor` with the value at each of these places, in any order. The values are not
    /// kept afterwards.
    fn for_each_value(
        &self,
        places: &[VersionId],
        visitor: &mut dyn FnMut(&[u8]),
    ) -> Result<(), ValueLost> {
        self.values(places)?.iter().for_each(|value| visitor(value));
        Ok(())
    }
}

/// The store could not return a value that the index knows. The process must then exit. The error
/// must never become a command's result, because the adapters would then diverge: the others can
/// read the value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the value at {at} cannot be read: {why}")]
pub struct ValueLost {
    pub at: VersionId,
    pub why: String,
}

/// The result of a command, for its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandReply {
    /// The revision after the command, for the response header.
    pub revision: Revision,
    pub result: Result<CommandAnswer, CommandRefusal>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandAnswer {
    Put {
        /// The previous version, if `prev_kv` was set and the key existed.
        prev: Option<VersionId>,
    },
    DeleteRange {
        deleted: i64,
        /// In key order; empty unless `prev_kv` was set.
        prev: Vec<VersionId>,
    },
    Txn(TxnAnswer),
    Compact,
    LeaseGrant {
        id: i64,
        ttl: i64,
    },
    LeaseRevoke,
    /// A TTL of 0 means that there is no such lease.
    KeepAlive {
        id: i64,
        ttl: i64,
    },
    /// `expired` is false if the lease was renewed or revoked in the meantime.
    Expire {
        expired: bool,
    },
    Alarms(Vec<Alarm>),
    /// The members after a membership change.
    Members {
        /// The member that was added, if any.
        added: Option<Member>,
        members: Vec<Member>,
    },
    MoveLeader,
    /// The entry started a producer, whose id is the entry's position.
    Hello {
        member: u64,
    },
    /// `gone` is false if the producer wrote another entry, or ended, in the meantime. It is also
    /// false if `MemberForget` has had no effect.
    Gone {
        gone: bool,
    },
    /// The feature level now in force, whether or not the command raised it.
    Level {
        level: u32,
    },
    Downgrade,
    /// The journal was restored. `first` is false if an earlier entry has already recorded this
    /// restore.
    Restored {
        first: bool,
    },
    /// The change of users, roles or logins succeeded.
    Auth,
    Noted,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnAnswer {
    pub succeeded: bool,
    /// One for each operation of the branch that ran.
    pub ops: Vec<OpAnswer>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpAnswer {
    /// The revision for the header of this part of the response. In etcd, the header of a nested
    /// Txn is empty.
    pub revision: Revision,
    pub result: OpResult,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// A range read that has not run yet. The adapter that answers the client runs it with
    /// `RangeScan::new(request, bound)`. It must do so before garbage collection removes the
    /// versions that are visible at `bound`.
    Range {
        request: Range,
        bound: VersionId,
    },
    Put {
        prev: Option<VersionId>,
    },
    DeleteRange {
        deleted: i64,
        prev: Vec<VersionId>,
    },
    Txn(TxnAnswer),
    Empty,
}

/// Why a command had no effect. Where etcd has the same error, the text is etcd's own, without the
/// prefix `etcdserver: `, and is part of etcd's API.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandRefusal {
    #[error("key not found")]
    KeyNotFound,
    #[error("requested lease not found")]
    LeaseNotFound,
    #[error("lease already exists")]
    LeaseExists,
    #[error("mvcc: required revision has been compacted")]
    Compacted,
    #[error("mvcc: required revision is a future revision")]
    FutureRevision,
    #[error("mvcc: database space exceeded")]
    NoSpace,
    #[error("corrupt cluster")]
    Corrupt,
    #[error("member not found")]
    MemberNotFound,
    #[error("Peer URLs already exists")]
    PeerUrlsExist,
    #[error("can only promote a learner member")]
    NotLearner,
    #[error("can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    #[error("too many learner members in cluster")]
    TooManyLearners,
    #[error("bad leader transferee")]
    BadTransferee,
    /// The leader has changed since the command was proposed.
    #[error("not leader")]
    NotLeader,
    #[error("cluster has a downgrade job in progress")]
    DowngradeInProgress,
    #[error(transparent)]
    Auth(#[from] AuthRefusal),
    /// A `Hello` whose `replaces` is not the member's current producer, or whose nonce was seen
    /// before.
    #[error("another process has this name")]
    HelloOutdated,
    /// A `Hello` of a member that was removed.
    #[error("the member was removed")]
    HelloRemoved,
    /// A `Hello` from the peer URL of this member, but without the member's node.
    #[error("member {0:x} has lost its data: remove it and add it again")]
    HelloLostData(u64),
    /// A `Hello` with a node that no member has or waits for.
    #[error("no member of the cluster has this peer URL: run `etcdctl member add` first")]
    HelloNotAdded,
    /// A `MemberRemove` that does not name the member's node.
    #[error("the member has a node, which must be removed first")]
    MemberHasNode,
    /// The Txn would visit too many keys: see `budget`.
    #[error("too many keys in the ranges of txn request")]
    TooManyKeys,
    /// The request is for keys of a kind whose marker is in this store.
    #[error("{0} have moved to a journal of their own: set --etcd-servers-overrides")]
    Moved(ObjectKind),
    /// The command would enable authentication in a store with a marker or a label.
    #[error(
        "authentication would not cover the other stores of this split cluster: first merge them \
         with `{tool} restore --merge`",
        tool = proto::tool::TOOL
    )]
    AuthOfPart,
    /// The store has this kind's label, and the request is for another resource.
    #[error(
        "this adapter has only the keys below {}: correct --etcd-servers and \
         --etcd-servers-overrides",
        .0.prefix()
    )]
    OtherKind(ObjectKind),
    /// The command would change this marker or label.
    #[error(
        "the key {0} says which kinds this store holds, so it is left to `{tool} split` and \
         `{tool} restore --merge`",
        tool = proto::tool::TOOL
    )]
    KindKey(&'static str),
    /// A `Hello` or `Restored` must be in an entry that belongs to no producer, and a `Hello` must
    /// have a name. The command breaks one of these rules.
    #[error("a `Hello` has no name, or a `Hello` or `Restored` is in an entry that has a producer")]
    Misplaced,
    /// A panic while the command was decided: a bug, with the same result on every adapter.
    #[error("internal error: {0}")]
    Panicked(String),
}

/// Why a change of users and roles is refused, or why a caller is not permitted. The texts are
/// etcd's own, without the prefix `etcdserver: `, and are part of etcd's API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthRefusal {
    #[error("root user does not exist")]
    RootUserMissing,
    #[error("root user does not have root role")]
    RootRoleMissing,
    #[error("user name already exists")]
    UserExists,
    #[error("user name is empty")]
    UserEmpty,
    #[error("user name not found")]
    UserNotFound,
    #[error("role name already exists")]
    RoleExists,
    #[error("role name is empty")]
    RoleEmpty,
    #[error("role name not found")]
    RoleNotFound,
    #[error("role is not granted to the user")]
    RoleNotGranted,
    #[error("permission is not granted to the role")]
    PermissionNotGranted,
    #[error("invalid auth management")]
    Management,
    #[error("permission denied")]
    PermissionDenied,
    #[error("authentication is not enabled")]
    NotEnabled,
    #[error("revision of auth store is old")]
    OldRevision,
}

/// One raised alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    pub kind: AlarmKind,
    pub member: u64,
}

/// One lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The granted TTL in seconds.
    pub ttl: i64,
    /// The position at which the lease was granted or last renewed.
    pub renewed_at: Position,
    /// The live keys attached to the lease. They are not in the lease's stored record, because they
    /// are rebuilt from the versions.
    pub keys: BTreeSet<Key>,
    /// The user that was granted the lease, if that user lacked the role `root`. Only admission
    /// reads it, so it is not part of the state hash. etcd's files cannot hold it.
    pub tenant: Option<Arc<str>>,
}

/// One item of MemberList.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    pub id: u64,
    /// Empty until a process with this member's peer URLs has written a `Hello`.
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    pub learner: bool,
    /// Whether an operator added the member, or it is a founder. Such a member outlasts a
    /// restore.
    pub added: bool,
    /// Its current producer, if one is live.
    pub producer: Option<Position>,
    /// The journal node in its data directory; `None` for a plain adapter, and before the member
    /// has started. The node was added to the journal before it was recorded here. So if the
    /// journal does not list it, it was removed.
    pub node: Option<NodeId>,
}
