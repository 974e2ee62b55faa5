use bytes::Bytes;
use etcd_state::command::{Command, DeleteRange, EntryBody, Hello, Op, Put, Txn};
use etcd_state::mvcc::{self, At, State, ValueLost, Values};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proto::Position;

use super::refresh::{add, lease_bytes};
use super::*;

const DEFAULTS: Defaults = Defaults { quota: Some(1 << 30), file_system_bytes: Some(400 << 20) };

fn of(text: &str) -> Option<InForce> {
    InForce::of_store(Some((2, text.as_bytes())), false, DEFAULTS, None)
}

fn quota(in_force: &InForce, key: &str) -> u64 {
    in_force.of_key(key.as_bytes()).quota.unwrap()
}

fn put(key: &str) -> Put {
    Put { key: key.to_owned().into(), ..Put::default() }
}

fn fill(partition: &Partition, bytes: u64) {
    partition.set_size(Size { bytes, ..Size::default() });
}

#[test]
fn a_printed_table_is_read_again() {
    let text = "# tenants\r\n tier small\n a 1536 essential /a/ a # two\n   /b/\n\nother 4GiB\nb default /a/b";
    let table = Table::parse(text.as_bytes()).unwrap();
    assert_eq!(table.partitions[0].prefixes, ["/a/", "a", "/b/"]);
    assert_eq!(table.partitions[1].quota, Quota::Bytes(4 << 30));
    for table in [table, Table::built_in(), Table::default()] {
        assert_eq!(Table::parse(table.to_string().as_bytes()), Ok(table));
    }
}

#[test]
fn a_wrong_table_gets_its_line_and_the_reason() {
    let many: String = (0..=PARTITIONS_MAX).map(|n| format!("t{n} 1MiB /{n}/\n")).collect();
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
        (format!("a 1MiB {prefixes}").as_str(), 1, "at most 5000 prefixes"),
        (format!("a 1MiB /{}", "x".repeat(600)).as_str(), 1, "a prefix has"),
        ("#".repeat(TABLE_BYTES_MAX + 1).as_str(), 1, "longer than"),
    ] {
        let invalid = Table::parse(text.as_bytes()).unwrap_err();
        assert!(invalid.line == line && invalid.reason.contains(reason), "{invalid}, instead of: {reason}");
    }
    assert_eq!(Table::parse(b"\n\xff").unwrap_err().line, 2);
}

#[test]
fn the_store_decides_which_table_is_in_force() {
    assert!(InForce::of_store(None, false, DEFAULTS, None).is_none());
    assert!(of("# none").is_none());
    let built_in = InForce::of_store(None, true, DEFAULTS, None).unwrap();
    assert_eq!((quota(&built_in, "/registry/pods/a"), quota(&built_in, "/registry/events/a")), (1 << 30, 100 << 20));

    let invalid = of("nonsense").unwrap();
    assert!(matches!(invalid.origin, Origin::Invalid(_)) && invalid.table == Table::built_in());

    let tier = &TIERS[1];
    let only_tier = of(&format!("tier {}", tier.name)).unwrap();
    assert_eq!(only_tier.table.partitions, Table::built_in().partitions);
    assert_eq!(
        (quota(&only_tier, "/registry/pods/a"), quota(&only_tier, "/registry/events/a")),
        (tier.bytes, 100 << 20)
    );

    let own = of("events default /e/\nother 5").unwrap();
    assert_eq!((quota(&own, "/e/a"), quota(&own, "/registry/pods/a")), (100 << 20, 5));
}

#[test]
fn a_full_partition_refuses_creations_first() {
    let in_force = of("a 1000 /a/").unwrap();
    let is_refused = |key| in_force.refusing(&Command::Put(put(key)), |key| key == b"/a/old").is_some();
    for (bytes, expected) in [(999, [false, false]), (1000, [true, false]), (1249, [true, false]), (1250, [true, true])]
    {
        fill(in_force.of_key(b"/a/"), bytes);
        assert_eq!(["/a/new", "/a/old"].map(is_refused), expected, "{bytes}");
        assert!(!is_refused("/b"));
    }
}

#[test]
fn creations_that_are_under_way_count_towards_the_quota() {
    let in_force = of("a 1000 /a/").unwrap();
    let is_refused = |key| in_force.refusing(&Command::Put(put(key)), |key| key == b"/a/old").is_some();
    let growth = in_force.growth(&Command::Put(Put { value: vec![0; 2000].into(), ..put("/a/large") }));
    assert_eq!(["/a/new", "/a/old"].map(is_refused), [true, false]);
    drop(growth);
    assert!(!is_refused("/a/new"));
}

/// The API servers of all tenants share the compactor's key, so none of them may be able to close it.
#[test]
fn a_full_system_partition_takes_tables_and_compactions() {
    let in_force = of("all 1 /etcd-adapter/partitions compact").unwrap();
    assert_eq!(&*in_force.of_key(b"compact_rev_key2").name, "all");
    in_force.all().iter().for_each(|partition| fill(partition, u64::MAX));
    let refusing = |command| in_force.refusing(&command, |_| true).map(|partition| &*partition.name);
    assert_eq!(refusing(Command::Put(put(TABLE_KEY))), None);
    assert_eq!(refusing(Command::Put(Put { value: i64::MAX.to_string().into(), ..put(COMPACTOR_KEY) })), None);
    assert_eq!(refusing(Command::Put(Put { value: vec![0; 20].into(), ..put(COMPACTOR_KEY) })), Some(SYSTEM));
    assert_eq!(refusing(Command::LeaseGrant { id: 0, ttl: 9 }), Some(SYSTEM));
}

#[test]
fn large_values_in_the_compactors_key_stop_before_lease_grants_do() {
    let in_force = of("a 1000 /a/").unwrap();
    fill(in_force.system(), 1 << 29);
    let large = Command::Put(Put { value: vec![0; 20].into(), ..put(COMPACTOR_KEY) });
    assert!(in_force.refusing(&large, |_| true).is_some());
    assert!(in_force.refusing(&Command::LeaseGrant { id: 0, ttl: 9 }, |_| true).is_none());
}

#[test]
fn a_txn_is_essential_only_if_all_its_writes_are() {
    let in_force = of("a 1MiB essential /a/\nb 1MiB /b/").unwrap();
    let name = |success, failure| &*in_force.of_command(&Command::Txn(Txn { compare: vec![], success, failure })).name;
    let nested = Op::Txn(Txn { failure: vec![Op::Put(put("/b/1"))], ..Txn::default() });
    assert_eq!(name(vec![Op::Put(put("/a/1"))], vec![]), "a");
    assert_eq!(name(vec![Op::Put(put("/a/1"))], vec![nested]), "b");
    assert_eq!(name(vec![], vec![]), OTHER);
}

struct NoValues;

impl Values for NoValues {
    fn values(&self, places: &[At]) -> Result<Vec<Bytes>, ValueLost> {
        assert!(places.is_empty(), "no command reads a value");
        Ok(Vec::new())
    }
}

fn command() -> impl Strategy<Value = Command> {
    let key = || prop_oneof![9 => "/[ab/]{0,4}", 1 => Just(COMPACTOR_KEY.to_owned())];
    let delete = |(key, end): (String, String)| DeleteRange { key: key.into(), range_end: end.into(), prev_kv: false };
    prop_oneof![
        8 => (key(), 0..99usize).prop_map(|(key, len)| Command::Put(Put { value: vec![0; len].into(), ..put(&key) })),
        2 => (key(), key()).prop_map(delete).prop_map(Command::DeleteRange),
        2 => (1..40i64).prop_map(|revision| Command::Compact { revision }),
        1 => Just(Command::LeaseGrant { id: 0, ttl: 9 }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// For any table, and at any step of forgetting. Each size is also compared with the versions that the index holds.
    #[test]
    fn the_sizes_add_up_to_the_logical_size(
        prefixes in btree_map("/[ab/]{0,3}", 0..4usize, 1..12),
        steps in vec((command(), 0..3usize), 1..80),
    ) {
        let line = |n: usize| {
            let own: Vec<&str> = prefixes.iter().filter(|(_, owner)| **owner == n).map(|(it, _)| it.as_str()).collect();
            if own.is_empty() { String::new() } else { format!("p{n} default {}\n", own.join(" ")) }
        };
        let in_force = of(&(0..4).map(line).collect::<String>()).unwrap();
        let owner = |key: &[u8]| match prefixes.iter().rfind(|(prefix, _)| key.starts_with(prefix.as_bytes())) {
            Some((_, owner)) => format!("p{owner}"),
            None if key == COMPACTOR_KEY.as_bytes() => SYSTEM.to_owned(),
            None => OTHER.to_owned(),
        };
        let mut state = State::new(1);
        let hello = Hello {
            name: "one".into(),
            peer_urls: vec!["http://one:2380".into()],
            client_urls: vec![],
            nonce: 1,
            replaces: Position::NONE,
            level: 1,
            node: None,
        };
        let hello = EntryBody::hello(hello);
        mvcc::apply(&mut state, Position(1), &hello, &NoValues).unwrap();
        let mut rows = Vec::new();
        for (seq, (command, forgets)) in (1..).zip(steps) {
            let body = EntryBody { producer: Position(1), seq, commands: vec![command], ..hello.clone() };
            let applied = mvcc::apply(&mut state, Position(seq + 1), &body, &NoValues).unwrap();
            prop_assert_eq!(applied.replies.len(), 1);
            rows.extend(applied.changes);
            let floor = state.compact_revision().max(0);
            state.forget(floor, forgets);
            let mut total = lease_bytes(&state);
            for partition in in_force.all() {
                let mut size = Size::default();
                add(&mut size, &state, &partition.ranges);
                let mut expected = 0;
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
