use std::sync::Arc;

use bytes::Bytes;
use etcd_state::command::{
    AuthCommand, Caller, Command, DeleteRange, EntryBody, Hello, Op, Put, Txn,
};
use etcd_state::mvcc::{
    self, ApplyResult, MetaKey, MvccState, StateRestorer, ValueLost, ValueReader, VersionId,
};
use parking_lot::RwLock;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proto::Position;

use super::*;
use crate::store::{MemoryEngine, Store};
use crate::view::{PublishedState, ReadView};

const DEFAULTS: PartitionQuotaDefaults = PartitionQuotaDefaults {
    quota: Some(1 << 30),
    file_system_bytes: Some(400 << 20),
};

fn of(text: &str) -> Option<PartitionTableInForce> {
    PartitionTableInForce::of_store(Some((2, text.as_bytes())), false, DEFAULTS, None)
}

fn quota(in_force: &PartitionTableInForce, key: &str) -> u64 {
    in_force.of_key(key.as_bytes()).quota.unwrap()
}

fn put(key: &str) -> Put {
    Put {
        key: key.to_owned().into(),
        ..Put::default()
    }
}

fn fill(partition: &Partition, bytes: u64) {
    partition.set_size(PartitionSize {
        bytes,
        ..PartitionSize::default()
    });
}

#[test]
fn the_reported_quota_follows_the_fullest_partition() {
    let in_force = of("a 1000 /a/\nb 4000 /b/\nevents 100 /events/").unwrap();
    let sum = 1000 + 4000 + 100 + 2 * (1 << 30);
    assert_eq!(in_force.reported_quota(0), Some(sum));
    fill(in_force.of_key(b"/a/"), 500);
    fill(in_force.of_key(b"/b/"), 1000);
    fill(in_force.of_key(b"/events/"), 100);
    assert_eq!(in_force.reported_quota(1600), Some(3200));
    fill(in_force.of_key(b"/b/"), 4000);
    assert_eq!(in_force.reported_quota(4600), Some(4600));
}

#[test]
fn a_printed_table_is_read_again() {
    let text = "# tenants\r\n tier small\n a 1536 essential /a/ a # two\n   /b/\n\nother 4GiB\nb default /a/b";
    let table = PartitionTable::parse(text.as_bytes()).unwrap();
    assert_eq!(table.partitions[0].prefixes, ["/a/", "a", "/b/"]);
    assert_eq!(table.partitions[1].quota, PartitionQuota::Bytes(4 << 30));
    for table in [table, PartitionTable::built_in(), PartitionTable::default()] {
        assert_eq!(
            PartitionTable::parse(table.to_string().as_bytes()),
            Ok(table)
        );
    }
}

#[test]
fn a_wrong_table_gets_its_line_and_the_reason() {
    let many: String = (0..=PARTITIONS_MAX)
        .map(|n| format!("t{n} 1MiB /{n}/\n"))
        .collect();
    let prefixes: String = (0..=PREFIXES_MAX).map(|n| format!(" /{n}/")).collect();
    for (text, line, reason) in [
        ("a 1MiB /a/\nb lots /b/", 2, "write the quota"),
        ("a 0 /a/", 1, "above 0"),
        ("a", 1, "write NAME QUOTA"),
        ("\na 1MiB\nb 1MiB /b/", 2, "has no prefix"),
        ("/a/", 1, "before the first prefix"),
        ("a 1MiB /a/\na 1MiB /b/", 2, "defined in line 1"),
        ("a 1MiB /a/\nb 1MiB /a/", 2, "used in line 1"),
        ("a 1MiB /a/*", 1, "plain prefixes"),
        ("a 1MiB /a/ essential", 1, "after the quota"),
        ("a\" 1MiB /a/", 1, "a name has"),
        ("system 1MiB /a/", 1, "is fixed"),
        ("other 1MiB /a/", 1, "takes no prefix"),
        ("tier enormous", 1, "one of"),
        ("tier small\ntier small", 2, "already"),
        (many.as_str(), PARTITIONS_MAX + 1, "at most 1000 partitions"),
        (
            format!("a 1MiB {prefixes}").as_str(),
            1,
            "at most 5000 prefixes",
        ),
        (
            format!("a 1MiB /{}", "x".repeat(600)).as_str(),
            1,
            "a prefix has",
        ),
        ("#".repeat(TABLE_BYTES_MAX + 1).as_str(), 1, "longer than"),
    ] {
        let invalid = PartitionTable::parse(text.as_bytes()).unwrap_err();
        assert!(
            invalid.line == line && invalid.reason.contains(reason),
            "{invalid}, instead of: {reason}"
        );
    }
    assert_eq!(PartitionTable::parse(b"\n\xff").unwrap_err().line, 2);
}

#[test]
fn the_store_decides_which_table_is_in_force() {
    assert!(PartitionTableInForce::of_store(None, false, DEFAULTS, None).is_none());
    assert!(of("# none").is_none());
    let built_in = PartitionTableInForce::of_store(None, true, DEFAULTS, None).unwrap();
    assert_eq!(
        (
            quota(&built_in, "/registry/pods/a"),
            quota(&built_in, "/registry/events/a")
        ),
        (1 << 30, 100 << 20)
    );

    let invalid = of("nonsense").unwrap();
    assert!(
        matches!(invalid.origin, PartitionTableOrigin::Invalid(_))
            && invalid.table == PartitionTable::built_in()
    );

    let tier = &TIERS[1];
    let only_tier = of(&format!("tier {}", tier.name)).unwrap();
    assert_eq!(
        only_tier.table.partitions,
        PartitionTable::built_in().partitions
    );
    assert_eq!(
        (
            quota(&only_tier, "/registry/pods/a"),
            quota(&only_tier, "/registry/events/a")
        ),
        (tier.bytes, 100 << 20)
    );

    let own = of("events default /e/\nother 5").unwrap();
    assert_eq!(
        (quota(&own, "/e/a"), quota(&own, "/registry/pods/a")),
        (100 << 20, 5)
    );
}

#[test]
fn custom_resources_have_a_built_in_partition() {
    let in_force = PartitionTableInForce::of_store(None, true, DEFAULTS, None).unwrap();
    for (key, name) in [
        ("/registry/example.com/widgets/default/w", "custom"),
        (
            "/registry/gateway.networking.k8s.io/gateways/default/g",
            "custom",
        ),
        ("/registry/pods.example.com/widgets/w", "custom"),
        (
            "/registry/apiextensions.k8s.io/customresourcedefinitions/widgets.example.com",
            OTHER,
        ),
        (
            "/registry/apiregistration.k8s.io/apiservices/v1.apps",
            OTHER,
        ),
        ("/registry/secrets/default/tls.example.com", OTHER),
        ("/registry/minions/node.example.com", "nodes"),
        ("/acme/example.com/widgets/w", OTHER),
    ] {
        assert_eq!(&*in_force.of_key(key.as_bytes()).name, name, "{key}");
    }
}

/// A state with one adapter, and that adapter's admission.
struct World {
    state: Arc<RwLock<MvccState>>,
    quotas: QuotaAdmission,
}

impl World {
    fn new() -> World {
        let state = Arc::new(RwLock::new(MvccState::new(1)));
        let name = "one".into();
        let replaces = Position::NONE;
        let hello = Hello {
            name,
            peer_urls: vec![],
            client_urls: vec![],
            nonce: 1,
            replaces,
            level: 1,
            node: None,
        };
        mvcc::apply(
            &mut state.write(),
            Position(1),
            &EntryBody::hello(hello),
            &NoValues,
        )
        .unwrap();
        let view = ReadView::new(state.clone(), Store::memory(Arc::new(MemoryEngine::new())));
        World {
            state,
            quotas: QuotaAdmission {
                view,
                partitions: PartitionsHandle::default(),
                quota_bytes: Some(320_000),
            },
        }
    }

    /// Applies a command, past admission.
    fn run(&self, command: Command, caller: Option<Caller>) -> ApplyResult {
        let mut state = self.state.write();
        let position = state.applied();
        let commands = vec![command];
        let callers = vec![caller];
        let producer = Position(1);
        let seq = position.0 - 1;
        let body = EntryBody {
            producer,
            seq,
            status_report: None,
            commands,
            callers,
        };
        let applied = mvcc::apply(&mut state, position, &body, &NoValues).unwrap();
        assert_eq!(applied.replies.len(), 1);
        self.quotas.view.publish(PublishedState::of(&state));
        applied
    }

    fn may_queue(&self, in_force: &PartitionTableInForce, command: Command) -> bool {
        self.quotas
            .may_queue(Some(in_force), &command, &Caller::default())
    }
}

fn put_of(key: &str, value: impl Into<Bytes>) -> Command {
    Command::Put(Put {
        value: value.into(),
        ..put(key)
    })
}

#[test]
fn a_full_partition_refuses_creations_first_and_deletions_last() {
    let world = World::new();
    let in_force = of("a 1000 /a/").unwrap();
    world.run(put_of("/a/old", vec![0; 30]), None);
    let marked = r#"{"metadata":{"deletionTimestamp":"2026-01-01T00:00:00Z"}}"#;
    // The second put adds 100 bytes.
    let puts = [
        put_of("/a/new", ""),
        put_of("/a/old", vec![0; 30]),
        put_of("/a/old", marked),
        put_of("/a/old", ""),
    ];
    for (bytes, refused) in [
        (999, 0),
        (1000, 1),
        (1150, 1),
        (1151, 2),
        (1499, 2),
        (1500, 3),
        (1749, 3),
        (1750, 4),
    ] {
        fill(in_force.of_key(b"/a/"), bytes);
        let are_admitted = puts.clone().map(|put| world.may_queue(&in_force, put));
        assert_eq!(
            are_admitted,
            [0, 1, 2, 3].map(|number| number >= refused),
            "{bytes}"
        );
        assert!(world.may_queue(&in_force, put_of("/b", "")));
    }
}

#[test]
fn puts_in_flight_and_unmeasured_ones_count_before_sending() {
    let world = World::new();
    let in_force = of("a 1000 /a/").unwrap();
    let may_send = |command, growth: &mut PendingGrowth| {
        world
            .quotas
            .may_send(Some(&in_force), &command, &Caller::default(), growth)
    };
    let may_create = || may_send(put_of("/a/new", ""), &mut PendingGrowth::default());
    let mut entry = PendingGrowth::default();
    let large = put_of("/a/large", vec![0; 2000]);
    assert!(may_send(large.clone(), &mut entry) && !may_create());
    drop(entry);
    world.run(put_of("/b", vec![0; 2000]), None);
    assert!(
        may_create(),
        "the put was given up, and the other is in another partition"
    );
    world.run(large, None);
    assert!(!may_create());
}

/// The API servers of all tenants may share the compactor's key, so none of them may be able to
/// close `system`.
#[test]
fn keys_in_system_stop_no_table_no_compaction_and_no_lease() {
    let world = World::new();
    let in_force = of("all 1 /etcd-adapter/partitions compact").unwrap();
    assert_eq!(&*in_force.of_key(b"compact_rev_key2").name, "all");
    fill(in_force.system(), 1 << 29);
    assert!(!world.may_queue(&in_force, put_of(COMPACTOR_KEY, vec![0; 20])));
    in_force
        .all()
        .iter()
        .for_each(|partition| fill(partition, u64::MAX));
    let compactor = put_of(COMPACTOR_KEY, i64::MAX.to_string());
    for command in [
        put_of(TABLE_KEY, ""),
        compactor,
        Command::LeaseGrant { id: 0, ttl: 9 },
    ] {
        assert!(world.may_queue(&in_force, command));
    }
}

#[test]
fn the_leases_of_tenants_are_counted_across_restarts() {
    let world = World::new();
    let root = || "root".to_owned();
    let add = AuthCommand::UserAdd {
        name: root(),
        password: None,
    };
    for command in [
        add,
        AuthCommand::UserGrantRole {
            user: root(),
            role: root(),
        },
        AuthCommand::Enable,
    ] {
        world.run(Command::Auth(command), None);
    }
    for (id, user) in (1..).zip(["root", "alice", "alice", "alice", "bob"]) {
        world.run(
            Command::LeaseGrant { id, ttl: 9 },
            Some(Caller::new(user, 1)),
        );
    }
    world.run(Command::LeaseRevoke { id: 2 }, None);
    let renewed_at = world.state.read().lease(5).unwrap().renewed_at;
    world.run(
        Command::Expire {
            lease: 5,
            renewed_at,
        },
        None,
    );

    let state = world.state.read();
    let mut restore = StateRestorer::new();
    for key in state.leases().keys().map(|id| MetaKey::Lease(*id)) {
        restore
            .record(key, state.record(key).unwrap().into())
            .unwrap();
    }
    for tenants in [
        state.tenant_leases(),
        restore.without_rows().tenant_leases(),
    ] {
        assert_eq!(
            (
                tenants.of("alice"),
                tenants.total(),
                tenants.by_user().len()
            ),
            (2, 2, 1)
        );
    }
}

#[test]
fn a_txn_is_essential_only_if_all_its_writes_are() {
    let in_force = of("a 1MiB essential /a/\nb 1MiB /b/").unwrap();
    let name = |success, failure| {
        &*in_force
            .of_command(&Command::Txn(Txn {
                compare: vec![],
                success,
                failure,
            }))
            .name
    };
    let nested = Op::Txn(Txn {
        failure: vec![Op::Put(put("/b/1"))],
        ..Txn::default()
    });
    assert_eq!(name(vec![Op::Put(put("/a/1"))], vec![]), "a");
    assert_eq!(name(vec![Op::Put(put("/a/1"))], vec![nested]), "b");
    assert_eq!(name(vec![], vec![]), OTHER);
}

struct NoValues;

impl ValueReader for NoValues {
    fn values(&self, places: &[VersionId]) -> Result<Vec<Bytes>, ValueLost> {
        assert!(places.is_empty(), "no command reads a value");
        Ok(Vec::new())
    }
}

fn command() -> impl Strategy<Value = Command> {
    let key = || prop_oneof![9 => "/[ab./]{0,5}", 1 => Just(COMPACTOR_KEY.to_owned())];
    let delete = |(key, end): (String, String)| DeleteRange {
        key: key.into(),
        range_end: end.into(),
        prev_kv: false,
    };
    prop_oneof![
        8 => (key(), 0..99usize).prop_map(|(key, len)| Command::Put(Put { value: vec![0; len].into(), ..put(&key) })),
        2 => (key(), key()).prop_map(delete).prop_map(Command::DeleteRange),
        2 => (1..40i64).prop_map(|revision| Command::Compact { revision }),
        1 => Just(Command::LeaseGrant { id: 0, ttl: 9 }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// For any table, and at any step of forgetting. Each size is also compared with the versions
    /// that the index holds.
    #[test]
    fn the_sizes_add_up_to_the_logical_size(
        prefixes in btree_map(prop_oneof![3 => "/[ab./]{0,3}", 1 => r"/([a.]/)?\*\.\*/"], 0..4usize, 1..12),
        steps in vec((command(), 0..3usize), 1..80),
    ) {
        let line = |n: usize| {
            let own: Vec<&str> = prefixes.iter().filter(|(_, owner)| **owner == n).map(|(it, _)| it.as_str()).collect();
            if own.is_empty() { String::new() } else { format!("p{n} default {}\n", own.join(" ")) }
        };
        let in_force = of(&(0..4).map(line).collect::<String>()).unwrap();
        // How closely a prefix matches. Groups come between their own prefix and all longer ones.
        let closeness = |key: &[u8], prefix: &str| match prefix.strip_suffix("*.*/") {
            Some(base) => {
                let name = key.strip_prefix(base.as_bytes())?.split(|byte| *byte == b'/').next()?;
                name.contains(&b'.').then_some(2 * base.len() + 1)
            }
            None => key.starts_with(prefix.as_bytes()).then_some(2 * prefix.len()),
        };
        let closest = |key: &[u8]| prefixes.iter().filter_map(|(it, owner)| Some((closeness(key, it)?, *owner))).max();
        let owner = |key: &[u8]| match closest(key) {
            Some((_, owner)) => format!("p{owner}"),
            None if key == COMPACTOR_KEY.as_bytes() => SYSTEM.to_owned(),
            None => OTHER.to_owned(),
        };
        let world = World::new();
        let mut rows = Vec::new();
        for (command, forgets) in steps {
            rows.extend(world.run(command, None).changes);
            let mut state = world.state.write();
            let floor = state.compact_revision().max(0);
            state.forget(floor, forgets);
            let mut total = 0;
            for partition in in_force.all() {
                let size = PartitionSize::of(partition, &state);
                let mut expected = PartitionSize::begin(partition, &state).bytes;
                for row in rows.iter().filter(|row| owner(&row.key) == *partition.name) {
                    prop_assert_eq!(&in_force.of_key(&row.key).name, &partition.name);
                    if state.index().knows(&row.key, row.at) {
                        expected += mvcc::VERSION_BYTES + (row.key.len() + row.value.len()) as u64;
                    }
                }
                prop_assert_eq!(size.bytes, expected);
                total += size.bytes;
            }
            prop_assert_eq!(total, state.logical_bytes());
        }
    }
}
