//! Encodes the state as the store's `meta` records, and rebuilds a state from these records. The
//! state hash has an encoding of its own ([`super::hash`]), so the encoding of the records may
//! change between releases.
//!
//! Applying an entry returns the keys of the records that it changed ([`MetaKey`]). These records
//! are encoded only when a batch of entries is written to the store ([`super::MvccState::record`]).
//! So each record is encoded once per batch, however often it changed. The key index and the
//! leases' key lists have no record, because they are rebuilt from `log`, the store's table of all
//! versions.

use bytes::Bytes;
use proto::{NodeId, Position};

use super::auth::AuthState;
use super::hash;
use super::lease::LeaseCountsByUser;
use super::members::{Member, MemberRegistry, Producer};
pub use super::meta_key::MetaKey;
use super::state::MvccState;
use super::types::{Alarm, Key, Lease, Revision, Row, Version};
use crate::command::wire::{FieldReader, MalformedBytes, put_bytes, put_int, put_texts, put_uint};
use crate::command::{alarm, alarm_byte, put_status_report, status_report};

/// The version of the records' format.
const FORMAT: u8 = 1;

impl MvccState {
    /// Encodes the record `key` from the present state. Returns `None` if the state has no such
    /// lease, producer, member or login.
    pub fn record(&self, key: MetaKey) -> Option<Vec<u8>> {
        match key {
            MetaKey::Scalars => Some(scalars(self)),
            MetaKey::Lease(id) => self.leases.get(&id).map(lease_record),
            MetaKey::Producer(id) => self.registry.producers.get(&id).map(producer_record),
            MetaKey::Member(id) => self.registry.members.get(&id).map(member_record),
            MetaKey::Past => Some(past_record(&self.registry)),
            MetaKey::Auth => Some(self.auth.record()),
            MetaKey::Token(digest) => self.auth.token_record(digest),
        }
    }

    /// Moves this state to another journal. There it counts as the state after the entry at
    /// `position`. Members, producers and logins are dropped, and leases count as renewed at
    /// `position`.
    pub fn move_to(&mut self, cluster: u64, position: Position) {
        self.cluster = cluster;
        self.applied = position.next();
        self.registry = MemberRegistry::default();
        self.leases
            .values_mut()
            .for_each(|lease| lease.renewed_at = position);
        self.auth.log_out();
        self.sum_records();
    }

    /// Lists the members of the etcd cluster that this state was imported from, so that they keep
    /// their ids. Call it after [`MvccState::move_to`]. The first `Hello` gives each of them the
    /// node at its peer URL.
    pub fn keep_members(&mut self, members: impl IntoIterator<Item = Member>) {
        let kept = |member: Member| {
            (
                member.id,
                Member {
                    added: true,
                    producer: None,
                    node: None,
                    ..member
                },
            )
        };
        self.registry.members.extend(members.into_iter().map(kept));
        self.sum_records();
    }

    /// Ends all alarms, in a copy of the state that leaves its cluster.
    pub fn disarm(&mut self) {
        self.alarms.clear();
    }

    fn sum_records(&mut self) {
        let leases = self
            .leases
            .iter()
            .map(|(id, lease)| hash::of_lease(*id, lease));
        self.sums.leases = leases.fold(0, u128::wrapping_add);
        self.sums.registry = hash::of_registry(&self.registry);
    }
}

fn scalars(state: &MvccState) -> Vec<u8> {
    let mut out = vec![FORMAT];
    put_uint(&mut out, state.cluster);
    put_uint(&mut out, state.applied.0);
    out.extend_from_slice(&state.sums.events.to_be_bytes());
    // The state hash lets `StateRestorer` detect a copy whose rows and records do not belong
    // together.
    out.extend_from_slice(&state.hash().to_be_bytes());
    put_int(&mut out, state.revision);
    put_int(&mut out, state.compact_revision);
    put_uint(&mut out, state.level.into());
    put_uint(&mut out, state.alarms.len() as u64);
    for entry in &state.alarms {
        out.push(alarm_byte(entry.kind));
        put_uint(&mut out, entry.member);
    }
    out.push(state.downgrade.is_some().into());
    if let Some(target) = &state.downgrade {
        put_bytes(&mut out, target.as_bytes());
    }
    put_uint(&mut out, state.generation);
    out
}

/// Reads two fields of the [`MetaKey::Scalars`] record: the next position to apply, and the compact
/// revision.
pub fn read_scalars(record: Bytes) -> Result<(Position, Revision), UnusableState> {
    let mut restore = StateRestorer::new();
    restore.record(MetaKey::Scalars, record)?;
    Ok((restore.state.applied, restore.state.compact_revision))
}

fn lease_record(lease: &Lease) -> Vec<u8> {
    let mut out = Vec::with_capacity(16);
    put_int(&mut out, lease.ttl);
    put_uint(&mut out, lease.renewed_at.0);
    if let Some(user) = &lease.tenant {
        put_bytes(&mut out, user.as_bytes());
    }
    out
}

fn producer_record(producer: &Producer) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    put_uint(&mut out, producer.member);
    put_uint(&mut out, producer.nonce);
    put_uint(&mut out, producer.last_seq);
    put_uint(&mut out, producer.last_entry.0);
    put_uint(&mut out, producer.level.into());
    out.push(producer.status_report.is_some().into());
    if let Some(status_report) = &producer.status_report {
        put_status_report(&mut out, status_report);
    }
    out
}

fn member_record(member: &Member) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    put_bytes(&mut out, member.name.as_bytes());
    put_texts(&mut out, &member.peer_urls);
    put_texts(&mut out, &member.client_urls);
    out.push(member.learner.into());
    out.push(member.added.into());
    put_uint(&mut out, member.producer.unwrap_or(Position::NONE).0);
    put_uint(&mut out, member.node.unwrap_or_default().0);
    out
}

fn past_record(registry: &MemberRegistry) -> Vec<u8> {
    let mut out = Vec::new();
    put_uint(&mut out, registry.leader.0);
    put_uint(&mut out, registry.term);
    put_uint(&mut out, registry.barred.len() as u64);
    for name in &registry.barred {
        put_bytes(&mut out, name.as_bytes());
    }
    put_uint(&mut out, registry.nonces.len() as u64);
    for (position, nonce) in &registry.nonces {
        put_uint(&mut out, position.0);
        put_uint(&mut out, *nonce);
    }
    out
}

/// Why a state could not be rebuilt. After such an error the store is useless, and is deleted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnusableState {
    #[error("a record is malformed: {0}")]
    Record(#[from] MalformedBytes),
    #[error("the record with the applied position and the revision is missing")]
    NoScalars,
    #[error("the stored data has the hash {found:032x}, but {expected:032x} was expected")]
    Hash { found: u128, expected: u128 },
    #[error("the row {0} is out of order, or above the state's revision")]
    Row(super::types::VersionId),
}

impl Version {
    /// The version that a row holds.
    pub fn of(row: &Row) -> Version {
        Version {
            at: row.at,
            create: row.create,
            version: row.version,
            lease: row.lease,
            size: row.value.len() as u32,
            digest: if row.is_tombstone() {
                0
            } else {
                hash::of_value(&row.value)
            },
        }
    }
}

/// The parts of a state other than its rows, as read from an etcd database file.
#[derive(Clone, Debug)]
pub struct ImportedStateMetadata {
    pub revision: Revision,
    /// -1 if there was no compaction.
    pub compact_revision: Revision,
    /// The id and the TTL, in seconds, of each lease.
    pub leases: Vec<(i64, i64)>,
    pub alarms: Vec<Alarm>,
    pub auth: AuthState,
}

/// The state hash that the rebuilt state must have.
#[derive(Debug)]
enum ExpectedHash {
    /// The hash is in the scalars record, which has not been added yet.
    Unknown,
    Hash(u128),
    /// Any hash is accepted, because an imported state has no hash to compare with.
    Any,
}

/// Rebuilds a state: the caller adds all records first, and then all rows in revision order.
#[derive(Debug)]
pub struct StateRestorer {
    state: MvccState,
    expected: ExpectedHash,
}

impl StateRestorer {
    #[allow(clippy::new_without_default)]
    pub fn new() -> StateRestorer {
        StateRestorer {
            state: MvccState::new(0),
            expected: ExpectedHash::Unknown,
        }
    }

    /// Begins a state from `imported` instead of from stored records. The state has no members. The
    /// caller adds its rows next.
    pub fn import(imported: ImportedStateMetadata) -> StateRestorer {
        let mut state = MvccState::new(0);
        state.revision = imported.revision;
        state.compact_revision = imported.compact_revision;
        let lease = |ttl| Lease {
            ttl,
            renewed_at: Position::NONE,
            keys: Default::default(),
            tenant: None,
        };
        state.leases = imported
            .leases
            .into_iter()
            .map(|(id, ttl)| (id, lease(ttl)))
            .collect();
        state.alarms = imported.alarms.into_iter().collect();
        state.auth = imported.auth;
        StateRestorer {
            state,
            expected: ExpectedHash::Any,
        }
    }

    /// The state without its keys, built from the records alone.
    pub fn without_rows(mut self) -> MvccState {
        self.state.sum_records();
        self.state
    }

    /// Adds one record.
    pub fn record(&mut self, key: MetaKey, bytes: Bytes) -> Result<(), UnusableState> {
        let reader = FieldReader::new(bytes);
        match key {
            MetaKey::Scalars => self.scalars(reader)?,
            MetaKey::Lease(id) => {
                let lease = lease(reader, &mut self.state.tenant_leases)?;
                self.state.leases.insert(id, lease);
            }
            MetaKey::Producer(id) => {
                self.state.registry.producers.insert(id, producer(reader)?);
            }
            MetaKey::Member(id) => {
                self.state.registry.members.insert(id, member(id, reader)?);
            }
            MetaKey::Past => past(reader, &mut self.state.registry)?,
            MetaKey::Auth => self.state.auth.restore(reader)?,
            MetaKey::Token(digest) => self.state.auth.restore_token(digest, reader)?,
        }
        Ok(())
    }

    /// The state's revision, as read from the records.
    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    /// Adds the next row. The caller may omit rows that were overwritten or deleted before the last
    /// compaction. But if it adds an old version of a deleted key, it must add the key's tombstone
    /// too, or else the key would be live again.
    pub fn row(&mut self, row: &Row) -> Result<(), UnusableState> {
        self.version(&row.key, Version::of(row))
    }

    /// Like [`StateRestorer::row`], for a row whose value is hashed already.
    pub fn version(&mut self, key: &Key, version: Version) -> Result<(), UnusableState> {
        if version.at.main > self.state.revision {
            return Err(UnusableState::Row(version.at));
        }
        // A row after all others needs no lookup, which would be a third of the index's work for
        // it.
        let index = &self.state.index;
        if version.at <= index.newest()
            && index
                .latest(key)
                .is_some_and(|latest| latest.at >= version.at)
        {
            return Err(UnusableState::Row(version.at));
        }
        self.state.index.insert(key, version);
        Ok(())
    }

    /// Rebuilds the parts of the state that have no record, and checks the state hash.
    pub fn finish(mut self) -> Result<MvccState, UnusableState> {
        let state = &mut self.state;
        state.index.forget(state.compact_revision, usize::MAX);
        let mut live = 0u128;
        let leases = &mut state.leases;
        state.index.each_live(|key, version| {
            live = live.wrapping_add(hash::of_version(key, version));
            if let Some(lease) = leases.get_mut(&version.lease) {
                lease.keys.insert(key.clone());
            }
        });
        state.sums.live = live;
        state.sum_records();
        state.index.finish_restore(state.revision);
        match (self.expected, state.hash()) {
            (ExpectedHash::Unknown, _) => Err(UnusableState::NoScalars),
            (ExpectedHash::Hash(expected), found) if found != expected => {
                Err(UnusableState::Hash { found, expected })
            }
            _ => Ok(self.state),
        }
    }

    fn scalars(&mut self, mut reader: FieldReader) -> Result<(), UnusableState> {
        if reader.byte()? != FORMAT {
            return Err(MalformedBytes::Unknown("format").into());
        }
        let state = &mut self.state;
        state.cluster = reader.uint()?;
        state.applied = Position(reader.uint()?);
        state.sums.events = reader.u128()?;
        self.expected = ExpectedHash::Hash(reader.u128()?);
        state.revision = reader.int()?;
        state.compact_revision = reader.int()?;
        state.level = reader.u32()?;
        for _ in 0..reader.count()? {
            state.alarms.insert(Alarm {
                kind: alarm(reader.byte()?)?,
                member: reader.uint()?,
            });
        }
        state.downgrade = if reader.bool()? {
            Some(reader.text()?)
        } else {
            None
        };
        state.generation = reader.uint()?;
        Ok(reader.end()?)
    }
}

fn lease(
    mut reader: FieldReader,
    tenants: &mut LeaseCountsByUser,
) -> Result<Lease, MalformedBytes> {
    let ttl = reader.int()?;
    let renewed_at = Position(reader.uint()?);
    let tenant = if reader.left() > 0 {
        Some(tenants.add(&reader.text()?))
    } else {
        None
    };
    reader.end()?;
    Ok(Lease {
        ttl,
        renewed_at,
        keys: Default::default(),
        tenant,
    })
}

fn producer(mut reader: FieldReader) -> Result<Producer, MalformedBytes> {
    let producer = Producer {
        member: reader.uint()?,
        nonce: reader.uint()?,
        last_seq: reader.uint()?,
        last_entry: Position(reader.uint()?),
        level: reader.u32()?,
        status_report: if reader.bool()? {
            Some(status_report(&mut reader)?)
        } else {
            None
        },
    };
    reader.end()?;
    Ok(producer)
}

fn member(id: u64, mut reader: FieldReader) -> Result<Member, MalformedBytes> {
    let member = Member {
        id,
        name: reader.text()?,
        peer_urls: reader.texts()?,
        client_urls: reader.texts()?,
        learner: reader.bool()?,
        added: reader.bool()?,
        producer: Some(Position(reader.uint()?)).filter(|producer| *producer != Position::NONE),
        node: Some(NodeId(reader.uint()?)).filter(|node| node.0 != 0),
    };
    reader.end()?;
    Ok(member)
}

fn past(mut reader: FieldReader, registry: &mut MemberRegistry) -> Result<(), MalformedBytes> {
    registry.leader = Position(reader.uint()?);
    registry.term = reader.uint()?;
    registry.barred = reader.texts()?.into_iter().collect();
    for _ in 0..reader.count()? {
        registry
            .nonces
            .insert(Position(reader.uint()?), reader.uint()?);
    }
    reader.end()
}
