//! Entry points for fuzzing the readers. Only tests and the fuzz target use this module.

use std::io::Cursor;

use bytes::Bytes;
use etcd_state::mvcc::VersionId;

use crate::{DatabaseReader, EtcdFileError, LiveDatabase, UnappliedWalTail, wal};

/// Reads arbitrary bytes as a write-ahead log, as a single request from such a log, and as a
/// database. The request decoder is called directly, because random bytes in a log fail the
/// checksum and would never reach it. Returns the outcome of reading the bytes as a database.
pub fn read(bytes: &[u8]) -> &'static str {
    let _ = log(bytes);
    let _ = wal::command(Bytes::copy_from_slice(bytes));
    match database(bytes) {
        Ok(()) => "read",
        Err(EtcdFileError::Page { .. }) => "a damaged page",
        Err(EtcdFileError::Malformed(_)) => "malformed content",
        Err(_) => "refused",
    }
}

fn database(bytes: &[u8]) -> Result<(), EtcdFileError> {
    let mut reader = DatabaseReader::new(Cursor::new(bytes))?;
    let _ = live(Bytes::copy_from_slice(bytes));
    while !reader.rows()?.is_empty() {}
    Ok(())
}

fn live(bytes: Bytes) -> Result<(), EtcdFileError> {
    let file = LiveDatabase::opened_by(move || Ok(Cursor::new(bytes.clone())));
    file.head()?;
    file.rows(VersionId::start_of(3))?;
    file.leases().map(drop)
}

fn log(bytes: &[u8]) -> Result<(), EtcdFileError> {
    let mut tail = UnappliedWalTail::new(vec![("log".into(), bytes.len() as u64, bytes)], 0);
    tail.try_for_each(|command| command.map(drop))
}
