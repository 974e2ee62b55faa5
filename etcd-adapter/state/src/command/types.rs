//! The types of an entry and of its commands.

use bytes::Bytes;
use proto::{NodeId, Position};

use super::auth::{AuthCommand, Caller};

/// The highest feature level (version of the set of commands) that this program understands. An
/// adapter stops applying when it reaches an entry of a higher level, or another adapter's entry
/// that it cannot read. It is then not ready, refuses writes and reports `upgrade-needed`.
///
/// The level that the cluster uses, the *level in force*, may be lower. The leading adapter raises
/// it with [`Command::RaiseLevel`] once all members have supported a higher level for a day, or at
/// an operator's command.
pub const LEVEL: u32 = 1;

/// The decoded content of one journal entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryBody {
    /// The id of the producer that wrote the entry. A producer is an adapter from one `Hello`
    /// command to the next, and its id is the position of that `Hello`. The field is
    /// [`Position::NONE`] only in the entry of the `Hello` itself, and in an entry with
    /// [`Command::Restored`].
    pub producer: Position,
    /// The sequence number of the entry within its producer: 1 for the first entry after the
    /// `Hello`.
    pub seq: u64,
    /// The producer's status report, which it writes at least once a second.
    pub status_report: Option<JournaledStatusReport>,
    pub commands: Vec<Command>,
    /// The caller of each command, if a client sent it. Trailing `None`s are omitted, so the list
    /// may be shorter than `commands`.
    pub callers: Vec<Option<Caller>>,
}

impl EntryBody {
    /// The entry that begins a producer.
    pub fn hello(hello: Hello) -> EntryBody {
        EntryBody::alone(Command::Hello(hello))
    }

    /// The first entry of a journal that was restored: see [`Command::Restored`].
    pub fn restored(generation: u64, raise: u64) -> EntryBody {
        EntryBody::alone(Command::Restored { generation, raise })
    }

    fn alone(command: Command) -> EntryBody {
        EntryBody {
            producer: Position::NONE,
            seq: 0,
            status_report: None,
            commands: vec![command],
            callers: Vec::new(),
        }
    }

    /// The caller of the command at this index. `None` if an adapter proposed the command by
    /// itself.
    pub fn caller(&self, command: usize) -> Option<&Caller> {
        self.callers.get(command)?.as_ref()
    }
}

/// An adapter's status report. `hash` does not affect the state; the other adapters only compare it
/// with their own hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournaledStatusReport {
    /// The next position that this adapter will apply.
    pub applied: Position,
    /// The hash of this adapter's state after all entries before `applied`.
    pub hash: u128,
    /// The newest revision that this adapter has served to clients. If a restore loses the
    /// journal's newest entries, new revisions must continue above this one, because clients must
    /// never see the revision fall.
    pub revision: i64,
    /// The adapter's clock in milliseconds since 1970, which helps to find a point in time in the
    /// journal. The adapters' clocks differ, and may be set back.
    pub time_ms: u64,
    /// The position from which this adapter would replay after a crash of its process.
    pub flushed: Position,
    /// The highest feature level that this adapter understands.
    pub level: u32,
    /// Whether the adapter is ready to serve clients.
    pub ready: bool,
    /// Whether the adapter listens for peers, and so can be a standby adapter. It does not affect
    /// the state.
    pub listens: bool,
}

/// One request of a client or an adapter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    Put(Put),
    DeleteRange(DeleteRange),
    Txn(Txn),
    Compact {
        revision: i64,
    },
    /// If `id` is 0, the id is chosen when the command is applied. `ttl` is in seconds, and the
    /// proposing adapter has already raised it to the minimum TTL if it was lower.
    LeaseGrant {
        id: i64,
        ttl: i64,
    },
    LeaseRevoke {
        id: i64,
    },
    KeepAlive {
        id: i64,
    },
    /// Ends a lease, because an adapter has measured on its own clock that a full TTL has passed
    /// since the lease was renewed at the position `renewed_at`. Has no effect if the lease was
    /// renewed again after that position.
    Expire {
        lease: i64,
        renewed_at: Position,
    },
    Alarm {
        action: AlarmAction,
        member: u64,
        kind: AlarmKind,
    },
    MemberAdd {
        peer_urls: Vec<String>,
        learner: bool,
        /// Maximum number of learners, counting the new member. It comes from the proposer's flags.
        learners_max: u32,
    },
    MemberPromote {
        id: u64,
    },
    MemberRemove {
        id: u64,
        /// The member's node, which the proposer has removed from the journal first. The command is
        /// refused if the member has another node by now, because that node may vote.
        node: Option<NodeId>,
    },
    MemberUpdate {
        id: u64,
        peer_urls: Vec<String>,
    },
    /// Makes the member `target` the leader of the adapters. Takes effect only if `term` is still
    /// the adapters' current term, which rises with each change of their leader.
    MoveLeader {
        target: u64,
        term: u64,
    },
    /// Allowed only as the single command of an entry without a producer.
    Hello(Hello),
    /// Ends a producer that has stopped. `last_entry` is the position of that producer's last
    /// entry, as far as the sender knows. If the producer has written a later entry, it may still
    /// be running, so the command is ignored. This check does not apply when a producer ends
    /// itself.
    Gone {
        producer: Position,
        last_entry: Position,
    },
    /// Takes an adapter that has left off the member list. Unlike `MemberRemove`, it does not bar
    /// the name. Has no effect if the adapter runs again.
    MemberForget {
        id: u64,
    },
    /// Raises the level in force, if every member has a live producer that has announced support
    /// for the new level.
    RaiseLevel {
        level: u32,
    },
    /// etcd's downgrade job, which is only recorded and never executed: `Some(version)` enables it,
    /// `None` cancels it.
    Downgrade {
        target: Option<String>,
    },
    /// The journal was restored, and the newest entries of the old journal may be lost. So the
    /// revision rises by `raise`, above every revision that clients may have seen, and the history
    /// is compacted. Clients then list again instead of trusting their caches. The command also
    /// ends all producers, clears all alarms, renews all leases, and removes the members that were
    /// not added by an operator. The other members lose their nodes, because the journal may be on
    /// other nodes now.
    ///
    /// `generation` counts the restores of the journal. The command takes effect only if
    /// `generation` is above the state's generation, so it takes effect once, even if several
    /// adapters propose it. Allowed only as the single command of an entry without a producer.
    Restored {
        generation: u64,
        raise: u64,
    },
    /// Changes users, roles or logins.
    Auth(AuthCommand),
    /// A message from an adapter to the others, at a position of the journal. A note does not
    /// change the state. So an adapter can ignore a note whose tag it does not know, and a new tag
    /// needs no new feature level.
    Note {
        /// One of [`NOTES`].
        tag: u8,
        body: Bytes,
    },
}

/// The tags of notes.
pub const NOTES: std::ops::RangeInclusive<u8> = 64..=127;

/// Starts a producer. This is a compare-and-set: the `Hello` is accepted only if `replaces` is the
/// current producer of the adapter's member, which is found by `node`, or else by `name`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    /// A number that is new for each `Hello`. A `Hello` whose nonce was used before is refused, so
    /// a repeated `Hello` has no effect. The lower half is random. The upper half identifies the
    /// adapter's data directory, and therefore stays the same across restarts.
    pub nonce: u64,
    /// The current producer of the member `name`, as far as the adapter knows; [`Position::NONE`]
    /// if the member has no producer.
    pub replaces: Position,
    /// The highest feature level that this adapter understands.
    pub level: u32,
    /// `None` for a plain adapter.
    pub node: Option<HelloNode>,
}

/// The journal node that runs beside an adapter, in the program `etcd`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HelloNode {
    pub id: NodeId,
    /// Nodes that vote although the state may not list them, each with its peer URL. These are the
    /// nodes that formed the cluster, or that a state was imported or restored into. Each becomes a
    /// member, unless it was removed.
    pub founders: Vec<(NodeId, String)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Put {
    pub key: Bytes,
    pub value: Bytes,
    pub lease: i64,
    pub prev_kv: bool,
    pub ignore_value: bool,
    pub ignore_lease: bool,
}

/// Deletes the keys from `key` to `range_end`. As in etcd, an empty end means only `key`, and a
/// single zero byte means everything from `key` on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteRange {
    pub key: Bytes,
    pub range_end: Bytes,
    pub prev_kv: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    pub compare: Vec<Compare>,
    pub success: Vec<Op>,
    pub failure: Vec<Op>,
}

impl Txn {
    /// Whether any comparison or operation has a range instead of a single key.
    pub fn has_ranges(&self) -> bool {
        let is_range = |op: &Op| match op {
            Op::Range(range) => !range.range_end.is_empty(),
            Op::DeleteRange(delete) => !delete.range_end.is_empty(),
            Op::Txn(txn) => txn.has_ranges(),
            Op::Put(_) | Op::Empty => false,
        };
        self.compare
            .iter()
            .any(|compare| !compare.range_end.is_empty())
            || self.success.iter().chain(&self.failure).any(is_range)
    }

    /// Whether the work of this Txn depends on the stored data, so that even a short Txn may take
    /// long: it has a range, or reads a stored value.
    pub fn has_variable_cost(&self) -> bool {
        let varies = |op: &Op| match op {
            Op::Range(range) => !range.range_end.is_empty(),
            Op::DeleteRange(delete) => !delete.range_end.is_empty(),
            Op::Put(put) => put.ignore_value,
            Op::Txn(txn) => txn.has_variable_cost(),
            Op::Empty => false,
        };
        let reads = |compare: &Compare| {
            !compare.range_end.is_empty() || matches!(compare.target, CompareTarget::Value(_))
        };
        self.compare.iter().any(reads) || self.success.iter().chain(&self.failure).any(varies)
    }

    /// Number of comparisons and operations in both branches, including those of nested Txns.
    pub fn operations(&self) -> usize {
        let nested = |op: &Op| {
            if let Op::Txn(txn) = op {
                txn.operations()
            } else {
                0
            }
        };
        let ops = self.success.iter().chain(&self.failure);
        self.compare.len() + ops.map(|op| 1 + nested(op)).sum::<usize>()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Range(Range),
    Put(Put),
    DeleteRange(DeleteRange),
    Txn(Txn),
    /// A request without content: [`super::validate()`] refuses it, and apply ignores it.
    Empty,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    pub key: Bytes,
    pub range_end: Bytes,
    pub result: CompareResult,
    pub target: CompareTarget,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareResult {
    Equal,
    Greater,
    Less,
    NotEqual,
    /// An enum value that etcd does not define. The comparison is true.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareTarget {
    Version(i64),
    Create(i64),
    Mod(i64),
    Value(Bytes),
    Lease(i64),
    /// An enum value that etcd does not define. It compares as equal to anything.
    Unknown,
}

/// A range read. It occurs in entries only as part of a Txn.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Range {
    pub key: Bytes,
    pub range_end: Bytes,
    /// Zero or less: no limit.
    pub limit: i64,
    /// Zero or less: the current revision.
    pub revision: i64,
    pub sort_order: SortOrder,
    pub sort_target: SortTarget,
    pub keys_only: bool,
    pub count_only: bool,
    pub mod_revision_min: i64,
    pub mod_revision_max: i64,
    pub create_revision_min: i64,
    pub create_revision_max: i64,
}

impl Range {
    /// Whether the read filters keys by their create or mod revision.
    pub fn has_filters(&self) -> bool {
        let Range {
            mod_revision_min,
            mod_revision_max,
            create_revision_min,
            create_revision_max,
            ..
        } = self;
        [
            *mod_revision_min,
            *mod_revision_max,
            *create_revision_min,
            *create_revision_max,
        ] != [0; 4]
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortOrder {
    #[default]
    None,
    Ascend,
    Descend,
    /// An enum value that etcd does not define. [`super::validate()`] refuses it.
    Unknown,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortTarget {
    #[default]
    Key,
    Version,
    Create,
    Mod,
    Value,
    /// An enum value that etcd does not define. [`super::validate()`] refuses it.
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmAction {
    Activate,
    Deactivate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlarmKind {
    NoSpace,
    Corrupt,
}
