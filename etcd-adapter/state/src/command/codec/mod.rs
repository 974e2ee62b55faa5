//! The encoding of an entry.
//!
//! ```text
//! entry   = header, flags:1 (1 = report), [report], count, command*
//! header  = format:1 = 1, level, producer, seq
//! report  = applied, hash:16, revision, time_ms, flushed, level, flags:1 (1 = ready, 2 = listens)
//! command = [caller], tag:1, fields
//! caller  = 128 or 129 (the command is essential), user, revision of users and roles
//! ```
//!
//! `:n` marks a field of exactly n bytes, and `[report]` is present if `flags` is 1. Other numbers
//! are varints (signed ones are zig-zag encoded). Strings and lists are prefixed with their length.
//!
//! The header is the same in every release, because it decides whether an adapter stops at an entry
//! that it cannot read, or skips it as stray bytes (ADR 55).
//!
//! Tags from 64 to 127 are notes: messages between adapters that do not change the state. A note
//! begins with its length, so that an adapter can skip an unknown note. A later release may also
//! append fields to a note, because an older program ignores the bytes after the fields that it
//! knows.
//!
//! Commands of clients have a caller ([`Caller`]). Commands that an adapter proposes by itself have
//! none.
//!
//! A long entry is compressed ([`format`](mod@format)). Decoding never panics, whatever the input,
//! and each entry has only one plain encoding, apart from its level.

mod auth;
mod commands;
mod format;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use proto::Position;

use super::wire::{FieldReader, MalformedBytes, put_int, put_uint};
use super::{Caller, Command, EntryBody, JournaledStatusReport, LEVEL, Op};
pub(crate) use auth::{permission, put_permission};
pub(crate) use commands::{alarm, alarm_byte};
use commands::{command, put_command};
pub use format::decoded_len;

/// Maximum depth of nested Txns. An adapter refuses to propose a deeper Txn, and an entry that
/// contains one cannot be read. The depth is limited because decoding and apply recurse, and a stack
/// overflow cannot be caught.
pub const TXN_DEPTH_MAX: usize = 128;

/// Maximum number of commands in one entry.
const COMMANDS_MAX: usize = 1 << 16;

const FORMAT: u8 = 1;
const FLAG_REPORT: u8 = 1;
/// The tag that precedes the caller of a command. No command has this tag.
const CALLER: u8 = 128;
/// Stands in the place of [`CALLER`] if the command is essential.
const ESSENTIAL_CALLER: u8 = 129;

/// The first fields of an entry, which every release can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryHeader {
    /// See [`EntryBody::level`].
    pub level: u32,
    /// See [`EntryBody::producer`].
    pub producer: Position,
    /// See [`EntryBody::seq`].
    pub seq: u64,
}

/// Why an entry could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes begin like an entry, but this program cannot read the rest. If the state
    /// [expects](crate::mvcc::MvccState::expects) the entry, a newer version wrote it, and the
    /// adapter stops applying before it. Otherwise no version applies it.
    #[error("the entry cannot be read: {why}")]
    UnknownContent {
        header: EntryHeader,
        why: MalformedBytes,
    },
    /// A newer version wrote the entry, so the adapter stops applying before it.
    #[error("the entry has format {format}, which this program does not know")]
    UnknownFormat { format: u8 },
    /// The signature shows that an adapter wrote the entry. The adapter stops, because the entry may
    /// hold acknowledged writes.
    #[error("the entry cannot be decompressed")]
    Damaged,
    /// No adapter can have written these bytes. Every adapter skips the entry.
    #[error("the entry is malformed: {0}")]
    Malformed(#[from] MalformedBytes),
}

/// Encodes an entry. The entry's content must already be validated.
pub fn encode(body: &EntryBody) -> Bytes {
    let mut out = Vec::with_capacity(64 + body.commands.iter().map(size_hint).sum::<usize>());
    out.push(FORMAT);
    put_uint(&mut out, body.level().into());
    put_uint(&mut out, body.producer.0);
    put_uint(&mut out, body.seq);
    out.push(if body.status_report.is_some() {
        FLAG_REPORT
    } else {
        0
    });
    if let Some(status_report) = &body.status_report {
        put_status_report(&mut out, status_report);
    }
    put_uint(&mut out, body.commands.len() as u64);
    for (i, command) in body.commands.iter().enumerate() {
        if let Some(caller) = body.caller(i) {
            out.push(if caller.is_essential {
                ESSENTIAL_CALLER
            } else {
                CALLER
            });
            auth::put_caller(&mut out, caller);
        }
        put_command(&mut out, command);
    }
    if body.producer == Position::NONE {
        format::pack_signed(out)
    } else {
        format::pack(out)
    }
}

/// Number of bytes that a command takes in a plain entry, without its caller.
pub fn encoded_len(command: &Command) -> usize {
    let mut out = Vec::with_capacity(size_hint(command));
    put_command(&mut out, command);
    out.len()
}

/// Decodes an entry. Keys and values are slices of `payload`, or of what it expands to.
pub fn decode(payload: Bytes) -> Result<EntryBody, DecodeError> {
    let is_signed = payload.starts_with(&format::SIGNATURE);
    let entry = format::unpack(payload)?;
    let mut reader = FieldReader::new(entry);
    match reader.byte()? {
        FORMAT => {}
        format if is_signed => return Err(DecodeError::UnknownFormat { format }),
        _ => return Err(MalformedBytes::Unknown("format").into()),
    }
    let header = EntryHeader {
        level: reader.u32()?,
        producer: Position(reader.uint()?),
        seq: reader.uint()?,
    };
    if header.level == 0 {
        return Err(MalformedBytes::Number.into());
    }
    body(header, reader).map_err(|why| {
        if header.producer != Position::NONE || is_signed {
            DecodeError::UnknownContent { header, why }
        } else {
            DecodeError::Malformed(why)
        }
    })
}

/// Reads everything after the header.
fn body(header: EntryHeader, mut reader: FieldReader) -> Result<EntryBody, MalformedBytes> {
    let EntryHeader {
        level,
        producer,
        seq,
    } = header;
    if level > LEVEL {
        return Err(MalformedBytes::Unknown("feature level"));
    }
    let status_report = match reader.byte()? {
        0 => None,
        FLAG_REPORT => Some(status_report(&mut reader)?),
        _ => return Err(MalformedBytes::Unknown("flag")),
    };
    let count = reader.count()?;
    if count > COMMANDS_MAX {
        return Err(MalformedBytes::Number);
    }
    let mut commands = Vec::with_capacity(count.min(reader.left() / 4 + 1));
    let mut callers: Vec<Option<Caller>> = Vec::new();
    for i in 0..count {
        let mut tag = reader.byte()?;
        if matches!(tag, CALLER | ESSENTIAL_CALLER) {
            callers.resize(i, None);
            callers.push(Some(Caller {
                is_essential: tag == ESSENTIAL_CALLER,
                ..auth::caller(&mut reader)?
            }));
            tag = reader.byte()?;
        }
        commands.push(command(tag, &mut reader)?);
    }
    reader.end()?;
    Ok(EntryBody {
        producer,
        seq,
        status_report,
        commands,
        callers,
    })
}

fn size_hint(command: &Command) -> usize {
    match command {
        Command::Put(put) => put.key.len() + put.value.len() + 24,
        Command::Txn(txn) => {
            64 + txn
                .success
                .iter()
                .chain(&txn.failure)
                .map(op_size_hint)
                .sum::<usize>()
        }
        _ => 64,
    }
}

fn op_size_hint(op: &Op) -> usize {
    match op {
        Op::Put(put) => put.key.len() + put.value.len() + 24,
        _ => 64,
    }
}

pub(crate) fn put_status_report(out: &mut Vec<u8>, status_report: &JournaledStatusReport) {
    put_uint(out, status_report.applied.0);
    out.extend_from_slice(&status_report.hash.to_be_bytes());
    put_int(out, status_report.revision);
    put_uint(out, status_report.time_ms);
    put_uint(out, status_report.flushed.0);
    put_uint(out, status_report.level.into());
    out.push(u8::from(status_report.ready) | (u8::from(status_report.listens) << 1));
}

pub(crate) fn status_report(
    reader: &mut FieldReader,
) -> Result<JournaledStatusReport, MalformedBytes> {
    let applied = Position(reader.uint()?);
    let hash = reader.u128()?;
    let revision = reader.int()?;
    let time_ms = reader.uint()?;
    let flushed = Position(reader.uint()?);
    let level = reader.u32()?;
    let flags @ 0..4 = reader.byte()? else {
        return Err(MalformedBytes::Unknown("flag"));
    };
    Ok(JournaledStatusReport {
        applied,
        hash,
        revision,
        time_ms,
        flushed,
        level,
        ready: flags & 1 != 0,
        listens: flags & 2 != 0,
    })
}
