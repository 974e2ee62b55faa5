//! The history of calls and answers, and payloads that identify their entry.

use bytes::{BufMut, Bytes, BytesMut};
use proto::Position;
use tokio::time::Instant;

/// Identifies an entry: its appender, and its number among the entries of that appender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    pub appender: u32,
    pub number: u64,
}

impl EntryId {
    /// A payload of `size` bytes that contains this id. The id also determines the filler bytes
    /// after it, so that [`EntryId::of`] can detect a change in any byte.
    pub fn payload(self, size: usize) -> Bytes {
        let mut payload = BytesMut::with_capacity(size.max(NAME_BYTES));
        payload.put_slice(MAGIC);
        payload.put_u32(self.appender);
        payload.put_u64(self.number);
        while payload.len() < size {
            payload.put_u8(self.filler(payload.len()));
        }
        payload.freeze()
    }

    /// The id in a payload. Returns `None` if any byte differs from the payload that
    /// [`EntryId::payload`] makes for that id.
    pub fn of(payload: &[u8]) -> Option<EntryId> {
        let (magic, rest) = payload.split_at_checked(MAGIC.len())?;
        let appender = u32::from_be_bytes(rest.get(..4)?.try_into().ok()?);
        let number = u64::from_be_bytes(rest.get(4..12)?.try_into().ok()?);
        let id = EntryId { appender, number };
        let intact = (NAME_BYTES..payload.len()).all(|at| payload[at] == id.filler(at));
        (magic == MAGIC && intact).then_some(id)
    }

    fn filler(self, at: usize) -> u8 {
        (self.number as usize)
            .wrapping_mul(31)
            .wrapping_add(self.appender as usize)
            .wrapping_add(at) as u8
    }
}

const MAGIC: &[u8] = b"mark";
const NAME_BYTES: usize = 16;

/// The answer to an append.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Committed(Position),
    Rejected(String),
    Unknown(String),
}

/// One append, from call to answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append {
    pub id: EntryId,
    pub called: Instant,
    pub answered: Instant,
    pub outcome: Outcome,
}

/// One read of the linearizable tail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TailCheck {
    pub called: Instant,
    pub answered: Instant,
    pub tail: Position,
}

/// All calls of a test, in no particular order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct History {
    pub appends: Vec<Append>,
    pub tail_checks: Vec<TailCheck>,
}

/// Number of appends by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub committed: usize,
    pub rejected: usize,
    pub unknown: usize,
}

impl History {
    pub fn counts(&self) -> Counts {
        let mut counts = Counts::default();
        for append in &self.appends {
            match append.outcome {
                Outcome::Committed(_) => counts.committed += 1,
                Outcome::Rejected(_) => counts.rejected += 1,
                Outcome::Unknown(_) => counts.unknown += 1,
            }
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_identifies_its_entry_and_any_change_is_detected() {
        let id = EntryId {
            appender: 7,
            number: 1 << 40,
        };
        let payload = id.payload(256);
        assert_eq!(payload.len(), 256);
        assert_eq!(EntryId::of(&payload), Some(id));
        for at in 0..payload.len() {
            let mut flipped = payload.to_vec();
            flipped[at] ^= 0x10;
            assert_ne!(EntryId::of(&flipped), Some(id), "byte {at}");
        }
        assert_eq!(EntryId::of(b"mar"), None);
        assert_eq!(EntryId::of(b""), None);
    }
}
