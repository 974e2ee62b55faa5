//! etcd's files: the database that each member keeps and that `etcdctl snapshot save` writes, and
//! the member's log. This crate owns the formats of these files. It may not know the journal, or an
//! adapter's store.
//!
//! [`DatabaseWriter`] writes an adapter's state as an etcd database. `etcdutl` accepts that file,
//! and a real etcd can start from it. [`DatabaseReader`] reads a database, and [`LiveDatabase`]
//! reads that of a running etcd. [`UnappliedWalTail`] reads a stopped member's write-ahead log, and
//! returns the entries that the member's database still lacks. All readers yield the types of
//! `etcd-state`, so that the result can be imported into a journal.
//!
//! A file may come from anywhere, so no number in it is trusted. A reader uses little memory, even
//! if the file claims huge sizes. A reader refuses content that the types of `etcd-state` cannot
//! represent exactly.

mod bolt;
mod buckets;
mod checksum;
#[cfg(feature = "testing")]
pub mod fuzz;
mod live;
mod reader;
mod stamp;
mod wal;
mod writer;

use std::io;

use bytes::Bytes;
use prost::Message;

pub use checksum::{CRC_METADATA, RunningChecksum};
pub use live::{DatabaseMetadata, HistoryEnd, LiveDatabase, RowChunk};
pub use reader::{DatabaseReader, LastCompaction};
pub use stamp::SnapshotStamp;
pub use wal::{LogEnd, UnappliedWalTail};
pub use writer::{DatabaseWriter, LayoutMismatch};

/// Why a file of etcd cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum EtcdFileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("a running etcd uses it: stop that etcd, or save a snapshot of it")]
    InUse,
    #[error("etcd changes it too often for a consistent read")]
    Busy,
    #[error("it is not an etcd database")]
    NoDatabase,
    #[error("it has {found} bytes and should have {expected}: copy it again")]
    Short { found: u64, expected: u64 },
    #[error("its checksum is wrong, so it was changed after it was saved: use another copy")]
    Checksum,
    #[error("its page {page} is damaged ({why}): use another copy")]
    Page { page: u64, why: &'static str },
    #[error("it has a malformed {0}: use another copy")]
    Malformed(&'static str),
    #[error("it was written by etcd {0}, which this program does not know: upgrade this program")]
    Newer(String),
    /// The log has requests whose effect depends on the permissions at the time etcd applied them.
    #[error(
        "its log has requests that only etcd can apply, because authentication is enabled, or because they change \
         users or roles: start that etcd again, and import a snapshot of it"
    )]
    AuthInLog,
    #[error("the directory has no write-ahead log of etcd")]
    NoLog,
    #[error("the log is damaged at byte {offset} of {file}: {why}")]
    Log {
        file: String,
        offset: u64,
        why: &'static str,
    },
    #[error("the log lacks the entries {from} to {to}: use another member's directory")]
    Gap { from: u64, to: u64 },
    #[error(
        "the log has a request of kind {0}, which this program does not know: upgrade this program"
    )]
    UnknownRequest(u64),
    #[error(
        "the log has a request with fields that this program does not know: upgrade this program"
    )]
    UnknownFields,
}

/// Decodes a message. Returns `None` if the message is malformed or has unknown fields. Decoding
/// drops unknown fields, so they show as a difference between the original length and the
/// re-encoded length.
fn decode_lossless<M: Message + Default>(bytes: Bytes) -> Option<M> {
    let length = bytes.len();
    M::decode(bytes)
        .ok()
        .filter(|message| message.encoded_len() == length)
}
