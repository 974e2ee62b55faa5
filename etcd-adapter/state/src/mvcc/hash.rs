//! The state hash: an order-independent 128-bit checksum over the whole replicated state.
//!
//! The state hash is a sum: adding a record adds the record's hash, and removing the record
//! subtracts that hash. So the sum costs a few additions for each entry, does not depend on the
//! order of changes, and can be recomputed from a copy. Two adapters at the same position must have
//! equal sums. State that may differ between adapters is left out: the progress of garbage
//! collection, and the position up to which the store is flushed. A field of a status report is
//! included only if it affects how later entries are applied.
//!
//! The journal holds these hashes, because each adapter writes its hash in its status reports. Each
//! replay is compared with the hashes in the journal. So the hash at an old position must never
//! change:
//!
//! - The hashed encoding is defined here, in `hash_record.rs` and in `auth/hash.rs`, separately
//!   from the store's encoding.
//! - A field with its default value (the number 0 or an empty list) is left out. So a later release
//!   can add a field without changing old hashes, because the field has its default value at all
//!   old positions.
//! - Any other change of the encoding needs a new feature level ([`super::MvccState::level`]), and
//!   the entry that raises the level must recompute the hashes of the scalars (such as the
//!   revision) and of the registry (members and producers). The encoding of key versions and leases
//!   never changes, because there may be millions of them, and rehashing them would take too long
//!   for one entry.

use proto::Position;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::hash_record::{HashRecordKind, RecordHashInput};
use super::members::{Member, MemberRegistry, Producer};
use super::state::MvccState;
use super::types::{Alarm, Lease, Version};
use crate::command::AlarmKind;

/// The sums that are updated with each change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct HashSums {
    /// The sum of the hashes of the current versions of all live keys.
    pub live: u128,
    /// The sum of the hashes of all versions and tombstones ever written, including compacted ones.
    pub events: u128,
    pub leases: u128,
    /// The sum of the hashes of producers and members, plus [`of_past`].
    pub registry: u128,
}

/// The hash of one version of a key. Both `HashSums::events` and `HashSums::live` use it. It must
/// stay the same at all feature levels, because checkpoints are verified with it, and recomputing
/// it for all versions would take seconds.
pub(super) fn of_version(key: &[u8], version: &Version) -> u128 {
    let mut record = [0u8; 192];
    let fields = [
        version.at.main as u64,
        version.at.sub.into(),
        version.create as u64,
        version.version as u64,
        version.lease as u64,
        version.size.into(),
        version.digest,
    ];
    record[0] = HashRecordKind::Version as u8;
    for (i, field) in fields.iter().enumerate() {
        record[1 + 8 * i..9 + 8 * i].copy_from_slice(&field.to_le_bytes());
    }
    let head = 1 + 8 * fields.len();
    match record.get_mut(head..head + key.len()) {
        Some(place) => {
            place.copy_from_slice(key);
            xxh3_128(&record[..head + key.len()])
        }
        None => xxh3_128(&[&record[..head], key].concat()),
    }
}

pub(super) fn of_lease(id: i64, lease: &Lease) -> u128 {
    RecordHashInput::new(HashRecordKind::Lease, id as u64)
        .int(1, lease.ttl)
        .uint(2, lease.renewed_at.0)
        .hash()
}

/// The hash of a producer. Of the stored copy of the producer's last status report, it includes
/// only the `ready` flag, because no command reads the other fields of that copy.
pub(super) fn of_producer(id: Position, producer: &Producer) -> u128 {
    RecordHashInput::new(HashRecordKind::Producer, id.0)
        .uint(1, producer.member)
        .uint(2, producer.nonce)
        .uint(3, producer.last_seq)
        .uint(4, producer.last_entry.0)
        .uint(5, producer.level.into())
        .uint(
            6,
            producer
                .status_report
                .is_some_and(|status_report| status_report.ready)
                .into(),
        )
        .hash()
}

pub(super) fn of_member(id: u64, member: &Member) -> u128 {
    RecordHashInput::new(HashRecordKind::Member, id)
        .texts(1, [&member.name])
        .texts(2, &member.peer_urls)
        .texts(3, &member.client_urls)
        .uint(4, member.learner.into())
        .uint(5, member.added.into())
        .uint(6, member.producer.unwrap_or(Position::NONE).0)
        .uint(7, member.node.unwrap_or_default().0)
        .hash()
}

/// The hash of the leader and its term, the names of removed members, and the nonces of past
/// `Hello`s.
pub(super) fn of_past(registry: &MemberRegistry) -> u128 {
    let record = RecordHashInput::new(HashRecordKind::Past, 0)
        .uint(1, registry.leader.0)
        .uint(5, registry.term);
    let record = record.texts(2, &registry.barred);
    registry
        .nonces
        .iter()
        .fold(record, |record, (at, nonce)| {
            record.uint(3, at.0).uint(4, *nonce)
        })
        .hash()
}

/// The hash of the state's single values, such as the revision. Leaves out the applied position,
/// because two adapters with the same state may differ in it: some positions hold no entry, and
/// each adapter moves past those at its own pace.
pub(super) fn of_scalars(state: &MvccState) -> u128 {
    let record = RecordHashInput::new(HashRecordKind::Scalars, 0)
        .int(1, state.revision)
        .int(2, state.compact_revision)
        .uint(3, state.level.into())
        .texts(4, &state.downgrade);
    let kind = |kind| match kind {
        AlarmKind::NoSpace => 1,
        AlarmKind::Corrupt => 2,
    };
    let raised = |record: RecordHashInput, alarm: &Alarm| {
        record.uint(5, kind(alarm.kind)).uint(6, alarm.member)
    };
    let record = state.alarms.iter().fold(record, raised);
    record
        .uint(7, state.auth.is_enabled().into())
        .uint(8, state.auth.revision().wrapping_sub(1))
        .uint(9, state.generation)
        .hash()
}

/// The sum over producers and members.
pub(super) fn of_registry(registry: &MemberRegistry) -> u128 {
    let producers = registry
        .producers
        .iter()
        .map(|(id, producer)| of_producer(*id, producer));
    let members = registry
        .members
        .iter()
        .map(|(id, member)| of_member(*id, member));
    producers
        .chain(members)
        .fold(of_past(registry), u128::wrapping_add)
}

/// The digest of a value, which the index keeps in `Version::digest`.
pub(super) fn of_value(value: &[u8]) -> u64 {
    xxh3_64(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{AccessType, JournaledStatusReport, PasswordHash, Permission};
    use crate::mvcc::auth::hash::{of_role, of_token, of_user};
    use crate::mvcc::{AuthToken, Role, User, VersionId};

    /// Journals hold sums of these hashes, so they must not change by mistake.
    #[test]
    fn the_hash_of_each_kind_of_record_is_stable() {
        let at = VersionId { main: 7, sub: 1 };
        let version = Version {
            at,
            create: 3,
            version: 2,
            lease: -5,
            size: 1,
            digest: of_value(b"v"),
        };
        let lease = Lease {
            ttl: 60,
            renewed_at: Position(9),
            keys: Default::default(),
            tenant: None,
        };
        let producer = producer();
        let member = Member {
            id: 8,
            name: "one".into(),
            peer_urls: vec!["http://one:2380".into()],
            client_urls: vec![],
            learner: true,
            added: false,
            node: None,
            producer: Some(Position(4)),
        };
        let mut state = MvccState::new(1);
        state.registry.leader = Position(4);
        state.registry.term = 8;
        state.registry.barred.insert("two".into());
        state.registry.nonces.insert(Position(4), 77);
        let user = User {
            password: Some(PasswordHash("hash".into())),
            roles: ["reader".into()].into(),
        };
        let permission = Permission {
            access: AccessType::Write,
            key: "a".into(),
            range_end: "b".into(),
        };
        let role = Role::new(vec![permission]);
        let hashes = [
            of_version(b"k", &version),
            of_lease(-5, &lease),
            of_producer(Position(4), &producer),
            of_member(8, &member),
            of_past(&state.registry),
            of_scalars(&state),
            of_user(&"alice".into(), &user),
            of_role(&"reader".into(), &role),
            of_token(
                5 << 64 | 6,
                &AuthToken {
                    user: "alice".into(),
                    until: 7,
                },
            ),
        ];
        let expected = [
            0x56ff6698088a900d5fc7b0ca90ebc0b8,
            0x0b7d7a6fca711e23de9ab12d6930d20c,
            0x9006d92bde649b9e139561c4400f01ed,
            0x6d1fae971ab4b15853bf4a1a4c53b404,
            0x652707d90538f8545eca686358b257b3,
            0x957b58f99bd0b4e57879ac3e92c8a1a8,
            0x0dd9d99e14c6321ef722df7eef2dbb3f,
            0x08d989ae697ceafed39f953bb0af8f06,
            0x4a3dc24700d734f229293db68d13f5fa,
        ];
        assert_eq!(hashes, expected, "{hashes:#034x?}");
    }

    fn producer() -> Producer {
        Producer {
            member: 8,
            nonce: 77,
            last_seq: 3,
            last_entry: Position(6),
            level: 1,
            status_report: None,
        }
    }

    #[test]
    fn a_new_field_with_its_default_changes_no_hash() {
        let record = || RecordHashInput::new(HashRecordKind::Lease, 1).uint(1, 5);
        assert_eq!(record().uint(2, 0).texts(3, &[]).hash(), record().hash());
        assert_ne!(record().uint(2, 1).hash(), record().hash());
    }

    #[test]
    fn informational_fields_of_status_reports_are_not_hashed() {
        let hash = |status_report| {
            of_producer(
                Position(4),
                &Producer {
                    status_report,
                    ..producer()
                },
            )
        };
        let status_report = JournaledStatusReport {
            applied: Position(5),
            hash: 1,
            revision: 1,
            time_ms: 0,
            flushed: Position(4),
            level: 1,
            ready: false,
            listens: false,
        };
        assert_eq!(hash(Some(status_report)), hash(None));
        assert_ne!(
            hash(Some(JournaledStatusReport {
                ready: true,
                ..status_report
            })),
            hash(None)
        );
    }
}
