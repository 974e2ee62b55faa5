//! Newtypes for numbers and names that could be confused with each other.

use std::fmt;
use std::str::FromStr;

/// The place of an entry in its journal: its Raft log index. Positions rise; not every position
/// holds an entry. Zero is not a position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position(pub u64);

impl Position {
    /// Stands for "no position", and is below the first one.
    pub const NONE: Position = Position(0);

    /// The position after this one.
    pub fn next(self) -> Position {
        Position(self.0 + 1)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies a journal permanently: the position of the catalogue entry that created the journal.
/// A name may be reused, but an id is never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JournalId(pub u64);

impl JournalId {
    /// The catalogue's own group. No other journal gets this id, because the entries that create
    /// journals are always above position 0.
    pub const SYSTEM: JournalId = JournalId(0);
}

impl fmt::Display for JournalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A random number that is drawn when a journal is created. A journal that replaces it, after a
/// restore or a recovery, keeps the number. No other journal has it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lineage(pub u64);

impl Lineage {
    /// Number of other lineages that one journal may stand in for. The limit keeps the catalogue
    /// small.
    pub const REPLACED_MAX: usize = 16;
}

/// Sixteen hex digits.
impl fmt::Display for Lineage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Identifies the data directory of a journal-server: a random number drawn when the directory is
/// created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

/// Sixteen hex digits, as in file names, logs and the operator's tool.
impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for NodeId {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u64::from_str_radix(text, 16).map(NodeId)
    }
}

/// The name of a journal: 1 to 64 characters of `a-z 0-9 - _ .`, beginning with a letter or digit.
/// `system` is reserved for the catalogue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JournalName(String);

/// Why a text is not a journal name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` cannot name a journal: {why}")]
pub struct InvalidName {
    text: String,
    why: &'static str,
}

impl JournalName {
    /// The catalogue's own group.
    pub const SYSTEM: &'static str = "system";
    /// The length limit of a name, in bytes.
    pub const BYTES_MAX: usize = 64;

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for JournalName {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = |why| {
            Err(InvalidName {
                text: text.chars().take(80).collect(),
                why,
            })
        };
        let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_.".contains(c);
        match text.chars().next() {
            None => invalid("it is empty"),
            Some(first) if !first.is_ascii_alphanumeric() => {
                invalid("it must begin with a letter or a digit")
            }
            _ if text.len() > Self::BYTES_MAX => invalid("it is longer than 64 characters"),
            _ if !text.chars().all(allowed) => {
                invalid("only a-z, 0-9, '-', '_' and '.' are allowed")
            }
            _ if text == Self::SYSTEM => invalid("the name is reserved for the catalogue"),
            _ => Ok(JournalName(text.to_owned())),
        }
    }
}

impl fmt::Display for JournalName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked_when_parsed() {
        for good in ["kubernetes", "a", "audit.2026-11", "0_x"] {
            assert_eq!(good.parse::<JournalName>().unwrap().as_str(), good);
        }
        let long = "x".repeat(65);
        for bad in [
            "",
            "-a",
            "Upper",
            "a b",
            "system",
            "ä",
            long.as_str(),
            "a/b",
        ] {
            assert!(bad.parse::<JournalName>().is_err(), "{bad} was accepted");
        }
    }

    #[test]
    fn a_printed_node_id_parses() {
        let id = NodeId(0x00ff_0000_0000_1234);
        assert_eq!(id.to_string().parse::<NodeId>().unwrap(), id);
    }
}
