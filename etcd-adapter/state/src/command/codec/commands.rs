//! The encoding of a command: its tag, and its fields in a fixed order.

use proto::{NodeId, Position};

use super::super::wire::{FieldReader, MalformedBytes, put_bytes, put_int, put_texts, put_uint};
use super::super::*;
use super::{TXN_DEPTH_MAX, auth};

/// The tags of commands. They are on disk, so a number must never be reused for something else.
mod tag {
    pub const PUT: u8 = 1;
    pub const DELETE_RANGE: u8 = 2;
    pub const TXN: u8 = 3;
    pub const COMPACT: u8 = 4;
    pub const LEASE_GRANT: u8 = 5;
    pub const LEASE_REVOKE: u8 = 6;
    pub const KEEP_ALIVE: u8 = 7;
    pub const EXPIRE: u8 = 8;
    pub const ALARM: u8 = 9;
    pub const MEMBER_ADD: u8 = 10;
    pub const MEMBER_PROMOTE: u8 = 11;
    pub const MEMBER_REMOVE: u8 = 12;
    pub const MEMBER_UPDATE: u8 = 13;
    pub const MOVE_LEADER: u8 = 14;
    pub const HELLO: u8 = 15;
    pub const GONE: u8 = 16;
    pub const RAISE_LEVEL: u8 = 17;
    pub const DOWNGRADE: u8 = 18;
    pub const RESTORED: u8 = 19;
    // Tags 20..=32 belong to `auth`.
    pub const MEMBER_FORGET: u8 = 33;
    // Tags 34..=45 are reserved for future commands.
    pub const MEMBER_REMOVE_WITH_NODE: u8 = 46;
    pub const HELLO_WITH_NODE: u8 = 47;
    pub const OP_RANGE: u8 = 48;
    pub const OP_EMPTY: u8 = 49;
    // Tags of notes (`NOTES`) in use: 64 for a checkpoint's position, 65 for its content hash.
}

pub(super) fn put_command(out: &mut Vec<u8>, command: &Command) {
    match command {
        Command::Put(put) => put_put(out, put),
        Command::DeleteRange(delete) => put_delete(out, delete),
        Command::Txn(txn) => put_txn(out, txn),
        Command::Compact { revision } => {
            out.push(tag::COMPACT);
            put_int(out, *revision);
        }
        Command::LeaseGrant { id, ttl } => {
            out.push(tag::LEASE_GRANT);
            put_int(out, *id);
            put_int(out, *ttl);
        }
        Command::LeaseRevoke { id } => {
            out.push(tag::LEASE_REVOKE);
            put_int(out, *id);
        }
        Command::KeepAlive { id } => {
            out.push(tag::KEEP_ALIVE);
            put_int(out, *id);
        }
        Command::Expire { lease, renewed_at } => {
            out.push(tag::EXPIRE);
            put_int(out, *lease);
            put_uint(out, renewed_at.0);
        }
        Command::Alarm {
            action,
            member,
            kind,
        } => {
            out.push(tag::ALARM);
            out.push(matches!(action, AlarmAction::Activate).into());
            put_uint(out, *member);
            out.push(alarm_byte(*kind));
        }
        Command::MemberAdd {
            peer_urls,
            learner,
            learners_max,
        } => {
            out.push(tag::MEMBER_ADD);
            put_texts(out, peer_urls);
            out.push((*learner).into());
            put_uint(out, (*learners_max).into());
        }
        Command::MemberPromote { id } => {
            out.push(tag::MEMBER_PROMOTE);
            put_uint(out, *id);
        }
        Command::MemberRemove { id, node } => {
            out.push(if node.is_some() {
                tag::MEMBER_REMOVE_WITH_NODE
            } else {
                tag::MEMBER_REMOVE
            });
            put_uint(out, *id);
            if let Some(node) = node {
                put_uint(out, node.0);
            }
        }
        Command::MemberUpdate { id, peer_urls } => {
            out.push(tag::MEMBER_UPDATE);
            put_uint(out, *id);
            put_texts(out, peer_urls);
        }
        Command::MoveLeader { target, term } => {
            out.push(tag::MOVE_LEADER);
            put_uint(out, *target);
            put_uint(out, *term);
        }
        Command::Hello(hello) => put_hello(out, hello),
        Command::Gone {
            producer,
            last_entry,
        } => {
            out.push(tag::GONE);
            put_uint(out, producer.0);
            put_uint(out, last_entry.0);
        }
        Command::MemberForget { id } => {
            out.push(tag::MEMBER_FORGET);
            put_uint(out, *id);
        }
        Command::RaiseLevel { level } => {
            out.push(tag::RAISE_LEVEL);
            put_uint(out, (*level).into());
        }
        Command::Downgrade { target } => {
            out.push(tag::DOWNGRADE);
            out.push(target.is_some().into());
            if let Some(target) = target {
                put_bytes(out, target.as_bytes());
            }
        }
        Command::Restored { generation, raise } => {
            out.push(tag::RESTORED);
            put_uint(out, *generation);
            put_uint(out, *raise);
        }
        Command::Auth(command) => auth::put_command(out, command),
        Command::Note { tag, body } => {
            debug_assert!(NOTES.contains(tag), "{tag} is not the tag of a note");
            out.push(*tag);
            put_bytes(out, body);
        }
    }
}

pub(super) fn command(tag: u8, reader: &mut FieldReader) -> Result<Command, MalformedBytes> {
    Ok(match tag {
        tag::PUT => Command::Put(put(reader)?),
        tag::DELETE_RANGE => Command::DeleteRange(delete(reader)?),
        tag::TXN => Command::Txn(txn(reader, 1)?),
        tag::COMPACT => Command::Compact {
            revision: reader.int()?,
        },
        tag::LEASE_GRANT => Command::LeaseGrant {
            id: reader.int()?,
            ttl: reader.int()?,
        },
        tag::LEASE_REVOKE => Command::LeaseRevoke { id: reader.int()? },
        tag::KEEP_ALIVE => Command::KeepAlive { id: reader.int()? },
        tag::EXPIRE => Command::Expire {
            lease: reader.int()?,
            renewed_at: Position(reader.uint()?),
        },
        tag::ALARM => Command::Alarm {
            action: if reader.bool()? {
                AlarmAction::Activate
            } else {
                AlarmAction::Deactivate
            },
            member: reader.uint()?,
            kind: alarm(reader.byte()?)?,
        },
        tag::MEMBER_ADD => Command::MemberAdd {
            peer_urls: reader.texts()?,
            learner: reader.bool()?,
            learners_max: reader.u32()?,
        },
        tag::MEMBER_PROMOTE => Command::MemberPromote { id: reader.uint()? },
        tag::MEMBER_REMOVE => Command::MemberRemove {
            id: reader.uint()?,
            node: None,
        },
        tag::MEMBER_REMOVE_WITH_NODE => Command::MemberRemove {
            id: reader.uint()?,
            node: Some(node_id(reader)?),
        },
        tag::MEMBER_UPDATE => Command::MemberUpdate {
            id: reader.uint()?,
            peer_urls: reader.texts()?,
        },
        tag::MOVE_LEADER => Command::MoveLeader {
            target: reader.uint()?,
            term: reader.uint()?,
        },
        tag::HELLO | tag::HELLO_WITH_NODE => {
            Command::Hello(hello(reader, tag == tag::HELLO_WITH_NODE)?)
        }
        tag::GONE => Command::Gone {
            producer: Position(reader.uint()?),
            last_entry: Position(reader.uint()?),
        },
        tag::MEMBER_FORGET => Command::MemberForget { id: reader.uint()? },
        tag::RAISE_LEVEL => Command::RaiseLevel {
            level: reader.u32()?,
        },
        tag::DOWNGRADE => Command::Downgrade {
            target: if reader.bool()? {
                Some(reader.text()?)
            } else {
                None
            },
        },
        tag::RESTORED => Command::Restored {
            generation: reader.uint()?,
            raise: reader.uint()?,
        },
        tag if auth::TAGS.contains(&tag) => Command::Auth(auth::command(tag, reader)?),
        tag if NOTES.contains(&tag) => Command::Note {
            tag,
            body: reader.bytes()?,
        },
        _ => return Err(MalformedBytes::Unknown("command")),
    })
}

fn put_hello(out: &mut Vec<u8>, hello: &Hello) {
    out.push(if hello.node.is_some() {
        tag::HELLO_WITH_NODE
    } else {
        tag::HELLO
    });
    put_bytes(out, hello.name.as_bytes());
    put_texts(out, &hello.peer_urls);
    put_texts(out, &hello.client_urls);
    put_uint(out, hello.nonce);
    put_uint(out, hello.replaces.0);
    put_uint(out, hello.level.into());
    if let Some(node) = &hello.node {
        put_uint(out, node.id.0);
        put_uint(out, node.founders.len() as u64);
        for (id, url) in &node.founders {
            put_uint(out, id.0);
            put_bytes(out, url.as_bytes());
        }
    }
}

fn hello(reader: &mut FieldReader, has_node: bool) -> Result<Hello, MalformedBytes> {
    Ok(Hello {
        name: reader.text()?,
        peer_urls: reader.texts()?,
        client_urls: reader.texts()?,
        nonce: reader.uint()?,
        replaces: Position(reader.uint()?),
        level: reader.u32()?,
        node: if has_node {
            Some(hello_node(reader)?)
        } else {
            None
        },
    })
}

fn hello_node(reader: &mut FieldReader) -> Result<HelloNode, MalformedBytes> {
    let id = node_id(reader)?;
    let founders = (0..reader.count()?).map(|_| Ok((node_id(reader)?, reader.text()?)));
    Ok(HelloNode {
        id,
        founders: founders.collect::<Result<_, MalformedBytes>>()?,
    })
}

/// No node has the id 0, which stands for "no node" in a member's record.
fn node_id(reader: &mut FieldReader) -> Result<NodeId, MalformedBytes> {
    Some(NodeId(reader.uint()?))
        .filter(|id| id.0 != 0)
        .ok_or(MalformedBytes::Unknown("node"))
}

pub(crate) fn alarm_byte(kind: AlarmKind) -> u8 {
    match kind {
        AlarmKind::NoSpace => 1,
        AlarmKind::Corrupt => 2,
    }
}

pub(crate) fn alarm(byte: u8) -> Result<AlarmKind, MalformedBytes> {
    match byte {
        1 => Ok(AlarmKind::NoSpace),
        2 => Ok(AlarmKind::Corrupt),
        _ => Err(MalformedBytes::Unknown("alarm")),
    }
}

const PUT_PREV_KV: u8 = 1;
const PUT_IGNORE_VALUE: u8 = 2;
const PUT_IGNORE_LEASE: u8 = 4;

fn put_put(out: &mut Vec<u8>, put: &Put) {
    out.push(tag::PUT);
    let flag = |on: bool, bit: u8| if on { bit } else { 0 };
    out.push(
        flag(put.prev_kv, PUT_PREV_KV)
            | flag(put.ignore_value, PUT_IGNORE_VALUE)
            | flag(put.ignore_lease, PUT_IGNORE_LEASE),
    );
    put_int(out, put.lease);
    put_bytes(out, &put.key);
    put_bytes(out, &put.value);
}

fn put(reader: &mut FieldReader) -> Result<Put, MalformedBytes> {
    let flags = reader.byte()?;
    if flags & !(PUT_PREV_KV | PUT_IGNORE_VALUE | PUT_IGNORE_LEASE) != 0 {
        return Err(MalformedBytes::Unknown("flag"));
    }
    Ok(Put {
        prev_kv: flags & PUT_PREV_KV != 0,
        ignore_value: flags & PUT_IGNORE_VALUE != 0,
        ignore_lease: flags & PUT_IGNORE_LEASE != 0,
        lease: reader.int()?,
        key: reader.bytes()?,
        value: reader.bytes()?,
    })
}

fn put_delete(out: &mut Vec<u8>, delete: &DeleteRange) {
    out.push(tag::DELETE_RANGE);
    out.push(delete.prev_kv.into());
    put_bytes(out, &delete.key);
    put_bytes(out, &delete.range_end);
}

fn delete(reader: &mut FieldReader) -> Result<DeleteRange, MalformedBytes> {
    Ok(DeleteRange {
        prev_kv: reader.bool()?,
        key: reader.bytes()?,
        range_end: reader.bytes()?,
    })
}

fn put_txn(out: &mut Vec<u8>, txn: &Txn) {
    out.push(tag::TXN);
    put_uint(out, txn.compare.len() as u64);
    for compare in &txn.compare {
        put_compare(out, compare);
    }
    for branch in [&txn.success, &txn.failure] {
        put_uint(out, branch.len() as u64);
        for op in branch {
            match op {
                Op::Range(range) => put_range(out, range),
                Op::Put(put) => put_put(out, put),
                Op::DeleteRange(delete) => put_delete(out, delete),
                Op::Txn(txn) => put_txn(out, txn),
                Op::Empty => out.push(tag::OP_EMPTY),
            }
        }
    }
}

fn txn(reader: &mut FieldReader, depth: usize) -> Result<Txn, MalformedBytes> {
    if depth > TXN_DEPTH_MAX {
        return Err(MalformedBytes::Deep);
    }
    let compare = (0..reader.count()?)
        .map(|_| compare(reader))
        .collect::<Result<_, _>>()?;
    let success = (0..reader.count()?)
        .map(|_| op(reader, depth))
        .collect::<Result<_, _>>()?;
    let failure = (0..reader.count()?)
        .map(|_| op(reader, depth))
        .collect::<Result<_, _>>()?;
    Ok(Txn {
        compare,
        success,
        failure,
    })
}

fn op(reader: &mut FieldReader, depth: usize) -> Result<Op, MalformedBytes> {
    Ok(match reader.byte()? {
        tag::OP_RANGE => Op::Range(range(reader)?),
        tag::PUT => Op::Put(put(reader)?),
        tag::DELETE_RANGE => Op::DeleteRange(delete(reader)?),
        tag::TXN => Op::Txn(txn(reader, depth + 1)?),
        tag::OP_EMPTY => Op::Empty,
        _ => return Err(MalformedBytes::Unknown("operation")),
    })
}

fn put_compare(out: &mut Vec<u8>, compare: &Compare) {
    out.push(match compare.result {
        CompareResult::Equal => 0,
        CompareResult::Greater => 1,
        CompareResult::Less => 2,
        CompareResult::NotEqual => 3,
        CompareResult::Unknown => 4,
    });
    put_bytes(out, &compare.key);
    put_bytes(out, &compare.range_end);
    let mut number = |byte: u8, n: i64| {
        out.push(byte);
        put_int(out, n);
    };
    match &compare.target {
        CompareTarget::Version(n) => number(0, *n),
        CompareTarget::Create(n) => number(1, *n),
        CompareTarget::Mod(n) => number(2, *n),
        CompareTarget::Lease(n) => number(4, *n),
        CompareTarget::Value(value) => {
            out.push(3);
            put_bytes(out, value);
        }
        CompareTarget::Unknown => out.push(5),
    }
}

fn compare(reader: &mut FieldReader) -> Result<Compare, MalformedBytes> {
    Ok(Compare {
        result: match reader.byte()? {
            0 => CompareResult::Equal,
            1 => CompareResult::Greater,
            2 => CompareResult::Less,
            3 => CompareResult::NotEqual,
            4 => CompareResult::Unknown,
            _ => return Err(MalformedBytes::Unknown("comparison")),
        },
        key: reader.bytes()?,
        range_end: reader.bytes()?,
        target: match reader.byte()? {
            0 => CompareTarget::Version(reader.int()?),
            1 => CompareTarget::Create(reader.int()?),
            2 => CompareTarget::Mod(reader.int()?),
            3 => CompareTarget::Value(reader.bytes()?),
            4 => CompareTarget::Lease(reader.int()?),
            5 => CompareTarget::Unknown,
            _ => return Err(MalformedBytes::Unknown("comparison target")),
        },
    })
}

const RANGE_KEYS_ONLY: u8 = 1;
const RANGE_COUNT_ONLY: u8 = 2;

fn put_range(out: &mut Vec<u8>, range: &Range) {
    out.push(tag::OP_RANGE);
    out.push(
        if range.keys_only { RANGE_KEYS_ONLY } else { 0 }
            | if range.count_only {
                RANGE_COUNT_ONLY
            } else {
                0
            },
    );
    out.push(match range.sort_order {
        SortOrder::None => 0,
        SortOrder::Ascend => 1,
        SortOrder::Descend => 2,
        SortOrder::Unknown => 3,
    });
    out.push(match range.sort_target {
        SortTarget::Key => 0,
        SortTarget::Version => 1,
        SortTarget::Create => 2,
        SortTarget::Mod => 3,
        SortTarget::Value => 4,
        SortTarget::Unknown => 5,
    });
    put_bytes(out, &range.key);
    put_bytes(out, &range.range_end);
    for n in [
        range.limit,
        range.revision,
        range.mod_revision_min,
        range.mod_revision_max,
        range.create_revision_min,
        range.create_revision_max,
    ] {
        put_int(out, n);
    }
}

fn range(reader: &mut FieldReader) -> Result<Range, MalformedBytes> {
    let flags = reader.byte()?;
    if flags & !(RANGE_KEYS_ONLY | RANGE_COUNT_ONLY) != 0 {
        return Err(MalformedBytes::Unknown("flag"));
    }
    Ok(Range {
        keys_only: flags & RANGE_KEYS_ONLY != 0,
        count_only: flags & RANGE_COUNT_ONLY != 0,
        sort_order: match reader.byte()? {
            0 => SortOrder::None,
            1 => SortOrder::Ascend,
            2 => SortOrder::Descend,
            3 => SortOrder::Unknown,
            _ => return Err(MalformedBytes::Unknown("sort option")),
        },
        sort_target: match reader.byte()? {
            0 => SortTarget::Key,
            1 => SortTarget::Version,
            2 => SortTarget::Create,
            3 => SortTarget::Mod,
            4 => SortTarget::Value,
            5 => SortTarget::Unknown,
            _ => return Err(MalformedBytes::Unknown("sort option")),
        },
        key: reader.bytes()?,
        range_end: reader.bytes()?,
        limit: reader.int()?,
        revision: reader.int()?,
        mod_revision_min: reader.int()?,
        mod_revision_max: reader.int()?,
        create_revision_min: reader.int()?,
        create_revision_max: reader.int()?,
    })
}
