//! Entry points for fuzzers that act as peers of a node. Only `chaos/fuzz/` and `tests/fuzz/` call
//! them.
//!
//! Each message from a peer is either refused or translated into openraft's types. Translating an
//! accepted message back must yield the original message. No bytes from the network may cause a
//! panic here.

use journal_log::WriterNameTable;
use proto::peer;

use super::{state_machine, types};

/// Translates the entries of a request into openraft's types, and then back, as a node does when it
/// sends them on.
pub fn entries(entries: Vec<peer::LogEntry>, writers: Vec<String>) {
    let writers: WriterNameTable = writers.into_iter().collect();
    for message in entries {
        let Ok(entry) = types::entry_in(message.clone(), &writers) else {
            continue;
        };
        let again = types::entry_out(entry, &mut WriterNameTable::default());
        assert_eq!(
            (again.position, again.term, again.kind),
            (message.position, message.term, message.kind)
        );
        // Memberships and blank entries are encoded anew, so their bytes may differ. Other bodies
        // must not change.
        if again.kind != journal_log::EntryKind::Membership as u32
            && again.kind != journal_log::EntryKind::Blank as u32
        {
            assert_eq!((again.crc, again.body), (message.crc, message.body));
        }
    }
}

pub fn vote(message: peer::Vote) {
    if let Ok(vote) = types::vote_in(Some(message)) {
        assert_eq!(types::vote_out(&vote), message);
    }
}

pub fn membership(message: peer::Membership) {
    if let Ok(membership) = types::membership_in(message) {
        let again = types::membership_in(types::membership_out(&membership));
        assert_eq!(
            again.as_ref(),
            Ok(&membership),
            "it reads back as another membership"
        );
    }
}

/// Decodes a version of the replicated state, as it would come from a snapshot or from disk.
pub fn version(bytes: &[u8]) {
    let _ = state_machine::voters_of(bytes);
}
