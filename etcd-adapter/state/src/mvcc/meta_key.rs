//! The names of the store's records. Records hold all parts of the state other than the versions of
//! keys.

use proto::Position;

use crate::command::wire::MalformedBytes;

/// The name of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MetaKey {
    /// The applied position, the revisions, the hashes and the alarms. The store writes this record
    /// with every batch of applied entries.
    Scalars,
    Lease(i64),
    Producer(Position),
    Member(u64),
    /// The leader and its term, the names of removed members, and the nonces of past `Hello`s.
    Past,
    /// All users and roles.
    Auth,
    /// A login, by the digest of its token.
    Token(u128),
}

const SCALARS: u8 = b's';
const LEASE: u8 = b'l';
const PRODUCER: u8 = b'p';
const MEMBER: u8 = b'm';
const PAST: u8 = b'o';
const AUTH: u8 = b'a';
const TOKEN: u8 = b't';

impl MetaKey {
    /// The record's key in the store.
    pub fn to_bytes(self) -> Vec<u8> {
        let numbered = |tag: u8, n: u64| [&[tag][..], &n.to_be_bytes()].concat();
        match self {
            MetaKey::Scalars => vec![SCALARS],
            MetaKey::Lease(id) => numbered(LEASE, id as u64),
            MetaKey::Producer(id) => numbered(PRODUCER, id.0),
            MetaKey::Member(id) => numbered(MEMBER, id),
            MetaKey::Past => vec![PAST],
            MetaKey::Auth => vec![AUTH],
            MetaKey::Token(digest) => [&[TOKEN][..], &digest.to_be_bytes()].concat(),
        }
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<MetaKey, MalformedBytes> {
        let (tag, rest) = bytes.split_first().ok_or(MalformedBytes::Short)?;
        let number = || {
            rest.try_into()
                .map(u64::from_be_bytes)
                .map_err(|_| MalformedBytes::Number)
        };
        match *tag {
            SCALARS if rest.is_empty() => Ok(MetaKey::Scalars),
            PAST if rest.is_empty() => Ok(MetaKey::Past),
            AUTH if rest.is_empty() => Ok(MetaKey::Auth),
            TOKEN => rest
                .try_into()
                .map(|rest| MetaKey::Token(u128::from_be_bytes(rest)))
                .map_err(|_| MalformedBytes::Number),
            LEASE => Ok(MetaKey::Lease(number()? as i64)),
            PRODUCER => Ok(MetaKey::Producer(Position(number()?))),
            MEMBER => Ok(MetaKey::Member(number()?)),
            _ => Err(MalformedBytes::Unknown("record")),
        }
    }
}
