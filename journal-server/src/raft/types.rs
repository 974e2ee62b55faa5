//! openraft's type parameters, and the conversions between openraft's types and those of the log
//! (disk) and of the peers' messages (wire).

use std::collections::BTreeSet;
use std::fmt;
use std::io;

use bytes::Bytes;
use openraft::impls::leader_id_std;
use openraft::type_config::alias;
use openraft::{EntryPayload, RaftTypeConfig};
use prost::Message;
use proto::peer;

use super::responder::AppendResponder;
use super::runtime::{RaftRuntime, nonce};
use crate::state::{CommandOutcome, GroupMember, check_known_fields, member_out, members_in};
use journal_log::{self, EntryKind, EntryStamp, WriterNameTable};

/// openraft's parameters. A log id is (term, position). It needs no node id, because a term has at
/// most one leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type D = EntryContent;
    type R = CommandOutcome;
    type NodeId = u64;
    type Node = GroupMember;
    type Term = u64;
    type LeaderId = leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, GroupMember>;
    type Payload = EntryPayload<EntryContent, Membership>;
    type Entry = openraft::impls::Entry<CommittedLeaderId, Self::Payload>;
    type AsyncRuntime = RaftRuntime;
    type Responder<T>
        = AppendResponder<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(super) type CommittedLeaderId = alias::CommittedLeaderIdOf<TypeConfig>;
pub(super) type RaftLogId = alias::LogIdOf<TypeConfig>;
pub(super) type RaftVote = alias::VoteOf<TypeConfig>;
pub(super) type OpenraftEntry = alias::EntryOf<TypeConfig>;
pub(super) type Membership = openraft::Membership<u64, GroupMember>;
pub(super) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(super) type WriteResult = Result<
    openraft::raft::ClientWriteResponse<TypeConfig>,
    openraft::errors::ClientWriteError<TypeConfig>,
>;

/// The payload of an entry that is not a membership.
#[derive(Clone, PartialEq, Eq)]
pub struct EntryContent {
    /// Any kind except [`EntryKind::Membership`].
    pub kind: EntryKind,
    pub crc: u32,
    pub stamp: EntryStamp,
    pub body: Bytes,
}

impl fmt::Debug for EntryContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}[{} B]", self.kind, self.body.len())
    }
}

impl fmt::Display for EntryContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl fmt::Display for CommandOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

// ---- disk ----------------------------------------------------------------------------------

pub(super) fn log_id(id: journal_log::LogId) -> RaftLogId {
    RaftLogId::new(CommittedLeaderId::from(leader_of(id.term)), id.position)
}

fn leader_of(term: u64) -> CommittedLeaderId {
    CommittedLeaderId::new(term)
}

pub(super) fn stored_id(id: &RaftLogId) -> journal_log::LogId {
    journal_log::LogId {
        term: **id.committed_leader_id(),
        position: id.index(),
    }
}

pub(super) fn vote(vote: journal_log::Vote) -> RaftVote {
    if vote.committed {
        RaftVote::new_committed(vote.term, vote.node)
    } else {
        RaftVote::new(vote.term, vote.node)
    }
}

pub(super) fn stored_vote(vote: &RaftVote) -> journal_log::Vote {
    let leader = vote.leader_id();
    journal_log::Vote {
        term: leader.term,
        node: leader.voted_for,
        committed: vote.is_committed(),
    }
}

pub(super) fn log_entry(entry: OpenraftEntry) -> journal_log::LogEntry {
    let id = stored_id(&entry.log_id);
    match entry.payload {
        // Only a new leader has such a payload, once: `entry` never returns it. The body is the
        // nonce of its term.
        EntryPayload::Blank => {
            journal_log::LogEntry::new(id, EntryKind::Blank, nonce().to_le_bytes().to_vec())
        }
        EntryPayload::Normal(EntryContent {
            kind,
            crc,
            stamp,
            body,
        }) => journal_log::LogEntry {
            id,
            kind,
            crc,
            stamp,
            body,
        },
        EntryPayload::Membership(membership) => journal_log::LogEntry::new(
            id,
            EntryKind::Membership,
            membership_out(&membership).encode_to_vec(),
        ),
    }
}

pub(super) fn entry(entry: journal_log::LogEntry) -> io::Result<OpenraftEntry> {
    let payload = match entry.kind {
        EntryKind::Blank | EntryKind::Entry | EntryKind::Urgent | EntryKind::Control => {
            let journal_log::LogEntry {
                kind,
                crc,
                stamp,
                body,
                ..
            } = entry;
            EntryPayload::Normal(EntryContent {
                kind,
                crc,
                stamp,
                body,
            })
        }
        EntryKind::Membership => {
            let wire = peer::Membership::decode(&entry.body[..]).map_err(io::Error::other)?;
            check_known_fields(&wire, &entry.body).map_err(io::Error::other)?;
            EntryPayload::Membership(membership_in(wire).map_err(io::Error::other)?)
        }
    };
    Ok(OpenraftEntry {
        log_id: log_id(entry.id),
        payload,
    })
}

// ---- wire ----------------------------------------------------------------------------------

/// A message that no correct peer sends.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed message from a peer: {0}")]
pub struct MalformedMessage(pub String);

pub(super) fn malformed(what: impl Into<String>) -> MalformedMessage {
    MalformedMessage(what.into())
}

pub(super) fn id_out(id: &RaftLogId) -> peer::LogId {
    let id = stored_id(id);
    peer::LogId {
        term: id.term,
        position: id.position,
    }
}

/// Terms and positions from a peer must be below this limit. It is half of the highest number that
/// the log can store, so that an accepted term or position still has room to grow.
const NUMBERS_END: u64 = journal_log::NUMBERS_END / 2;

fn number_in(what: &str, number: u64) -> Result<u64, MalformedMessage> {
    if number < NUMBERS_END {
        Ok(number)
    } else {
        Err(malformed(format!("{what} {number} is impossibly high")))
    }
}

pub(super) fn id_in(id: peer::LogId) -> Result<RaftLogId, MalformedMessage> {
    let term = number_in("term", id.term)?;
    let position = number_in("position", id.position)?;
    Ok(log_id(journal_log::LogId { term, position }))
}

pub(super) fn maybe_id_in(id: Option<peer::LogId>) -> Result<Option<RaftLogId>, MalformedMessage> {
    id.map(id_in).transpose()
}

pub(super) fn vote_out(from: &RaftVote) -> peer::Vote {
    let vote = stored_vote(from);
    peer::Vote {
        term: vote.term,
        node_id: vote.node,
        committed: vote.committed,
    }
}

pub(super) fn vote_in(from: Option<peer::Vote>) -> Result<RaftVote, MalformedMessage> {
    let from = from.ok_or_else(|| malformed("the vote is missing"))?;
    let term = number_in("term", from.term)?;
    Ok(vote(journal_log::Vote {
        term,
        node: from.node_id,
        committed: from.committed,
    }))
}

/// Converts an entry for the wire. Adds the name of its writer (the client that appended it) to
/// `writers`, the table of names for the message that will carry the entry.
pub fn log_entry_out(
    entry: journal_log::LogEntry,
    writers: &mut WriterNameTable,
) -> peer::LogEntry {
    peer::LogEntry {
        position: entry.id.position,
        term: entry.id.term,
        kind: entry.kind as u32,
        crc: entry.crc,
        time_ms: entry.stamp.time_ms(),
        writer: writers.number_of(entry.stamp.writer()),
        body: entry.body,
    }
}

/// The writer names that a message carries.
pub fn writers_out(writers: &WriterNameTable) -> Vec<String> {
    writers
        .names()
        .iter()
        .map(|name| name.to_string())
        .collect()
}

/// Converts an entry from the wire. Also verifies its checksum, because an entry that was damaged
/// on the wire must not reach the disk.
pub fn log_entry_in(
    from: peer::LogEntry,
    writers: &WriterNameTable,
) -> Result<journal_log::LogEntry, MalformedMessage> {
    let id = stored_id(&id_in(peer::LogId {
        term: from.term,
        position: from.position,
    })?);
    let kind = u8::try_from(from.kind).ok().and_then(EntryKind::from_u8);
    let kind = kind.ok_or_else(|| malformed(format!("unknown entry kind {}", from.kind)))?;
    let writer = writers.writer(from.writer);
    let writer = writer
        .ok_or_else(|| malformed(format!("the entry at {id} has an invalid writer index")))?;
    if crc32fast::hash(&from.body) != from.crc {
        return Err(malformed(format!(
            "the entry at {id} does not match its checksum"
        )));
    }
    let stamp = EntryStamp::new(from.time_ms, writer);
    Ok(journal_log::LogEntry {
        id,
        kind,
        crc: from.crc,
        stamp,
        body: from.body,
    })
}

pub(super) fn entry_out(from: OpenraftEntry, writers: &mut WriterNameTable) -> peer::LogEntry {
    log_entry_out(log_entry(from), writers)
}

pub(super) fn entry_in(
    from: peer::LogEntry,
    writers: &WriterNameTable,
) -> Result<OpenraftEntry, MalformedMessage> {
    entry(log_entry_in(from, writers)?).map_err(|error| malformed(error.to_string()))
}

pub(super) fn membership_out(membership: &Membership) -> peer::Membership {
    let config = |set: &BTreeSet<u64>| peer::VoterSet {
        node_ids: set.iter().copied().collect(),
    };
    let member = |(node, member): (&u64, &GroupMember)| member_out(*node, member);
    peer::Membership {
        configs: membership.get_joint_config().iter().map(config).collect(),
        members: membership.nodes().map(member).collect(),
    }
}

pub(super) fn membership_in(from: peer::Membership) -> Result<Membership, MalformedMessage> {
    let configs = from
        .configs
        .into_iter()
        .map(|set| set.node_ids.into_iter().collect())
        .collect();
    let nodes = members_in(from.members).map_err(|error| malformed(error.to_string()))?;
    Membership::new(configs, nodes).map_err(|error| malformed(error.to_string()))
}

/// Follows openraft's role, vote and membership.
pub type RaftRoleReceiver = openraft::type_config::alias::WatchReceiverOf<
    TypeConfig,
    openraft::metrics::RaftServerMetrics<TypeConfig>,
>;

/// Whether `nodes` are a majority of every configuration that is in force.
pub fn is_majority(configs: &[BTreeSet<u64>], nodes: &BTreeSet<u64>) -> bool {
    configs
        .iter()
        .all(|voters| 2 * voters.intersection(nodes).count() > voters.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_or_position_that_is_too_high_is_refused() {
        let far = [1 << 61, 1 << 62, u64::MAX];
        for number in far {
            assert!(
                vote_in(Some(peer::Vote {
                    term: number,
                    node_id: 1,
                    committed: false
                }))
                .is_err()
            );
            for (term, position) in [(number, 7), (7, number)] {
                assert!(id_in(peer::LogId { term, position }).is_err());
                let entry = peer::LogEntry {
                    position,
                    term,
                    kind: EntryKind::Blank as u32,
                    ..Default::default()
                };
                assert!(entry_in(entry, &WriterNameTable::default()).is_err());
            }
        }
        let near = peer::LogId {
            term: (1 << 61) - 1,
            position: (1 << 61) - 1,
        };
        assert_eq!(id_out(&id_in(near).unwrap()), near);
    }

    /// A follower encodes a membership anew, so it would store the entry without the field.
    #[test]
    fn a_membership_with_an_unknown_field_is_refused() {
        let nodes = std::collections::BTreeMap::from([(1, GroupMember::standalone("a", "a:1"))]);
        let membership = Membership::new(vec![BTreeSet::from([1])], nodes).unwrap();
        let known = membership_out(&membership).encode_to_vec();
        let read = |body: Vec<u8>| {
            let id = journal_log::LogId::new(1, 1);
            entry(journal_log::LogEntry::new(id, EntryKind::Membership, body))
        };
        assert!(read([&known[..], &[0xc0, 0x3e, 1]].concat()).is_err());
        assert!(read(known).is_ok());
    }
}
