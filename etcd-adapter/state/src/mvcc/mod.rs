//! The MVCC state machine: etcd's semantics as a pure function of the journal.
//!
//! [`apply()`] takes one entry at its position and changes the [`MvccState`]. The same entries give
//! the same state, the same revisions and the same state hash on every adapter, however many
//! entries it applies at once and however often its process was restarted. Nothing here is async,
//! reads a clock, draws randomness, or depends on the order of a hash map. The only I/O is reading
//! values that a command's decision needs ([`ValueReader`]), and these reads must return the same
//! bytes on every adapter.
//!
//! The state machine first decides all effects of a command, and only then changes the state. So a
//! panic during the decision leaves the state intact, and the command is just refused with an
//! internal error. The decision is deterministic, so every adapter panics and refuses the command
//! in the same way.
//!
//! Reads are not answered here. A command's reply holds no values. It refers to versions of keys by
//! their place ([`VersionId`]): their revision, and their number among the changes of that
//! revision. The adapter that answers the client fetches these versions from its store. It must do
//! so before garbage collection removes them ([`MvccState::forget`]).

mod alarms;
mod apply;
mod auth;
mod budget;
mod compaction;
mod compare;
mod content;
pub mod etcd_row;
mod hash;
mod hash_record;
mod hashkv;
mod heads;
mod ids;
mod index;
mod key_range;
mod kinds;
mod lease;
mod members;
mod meta;
mod meta_key;
mod permissions;
mod range;
mod state;
mod tree;
mod txn;
mod types;
mod usage;

pub use apply::{
    ApplyResult, EntryInProgress, EntryOutcome, EntrySkipReason, NextApplyStep, apply,
};
pub use auth::{AuthRefusal, AuthState, AuthToken, Role, User};
pub use compare::ComparisonScan;
pub use content::ContentHasher;
pub use hashkv::{KvHash, KvHasher};
pub use index::{KeyIndex, VERSION_BYTES};
pub use key_range::KeyRange;
pub use lease::LeaseCountsByUser;
pub use members::{Member, Producer};
pub use meta::{ImportedStateMetadata, MetaKey, StateRestorer, UnusableState, read_scalars};
pub use range::{FoundKey, RangeResult, RangeScan};
pub use state::MvccState;
pub use tree::LiveTotals;
pub use types::{
    Alarm, CommandAnswer, CommandRefusal, CommandReply, Key, Lease, OpAnswer, OpResult, Revision,
    Row, RowRef, TxnAnswer, ValueLost, ValueReader, Version, VersionId,
};
pub use usage::{KeyTotals, KeyUsage, UsageReport, UsageScan};
