use super::*;

fn key(key: &str) -> Key {
    key.as_bytes().into()
}

fn put(index: &mut KeyIndex, name: &str, main: Revision) {
    let before = index.latest(name.as_bytes()).filter(|v| !v.is_tombstone());
    let (create, version) = before.map_or((main, 1), |v| (v.create, v.version + 1));
    let at = VersionId { main, sub: 0 };
    index.insert(
        &key(name),
        Version {
            at,
            create,
            version,
            lease: 0,
            size: 1,
            digest: 0,
        },
    );
}

fn delete(index: &mut KeyIndex, name: &str, main: Revision) {
    let at = VersionId { main, sub: 0 };
    index.insert(
        &key(name),
        Version {
            at,
            create: 0,
            version: 0,
            lease: 0,
            size: 0,
            digest: 0,
        },
    );
}

fn all() -> KeyRange {
    KeyRange::new(Bytes::from_static(b"\0"), Bytes::from_static(b"\0"))
}

fn keys_at(index: &KeyIndex, revision: Revision) -> Vec<String> {
    let mut keys = Vec::new();
    let mut from = None;
    loop {
        from = index.walk(
            &all(),
            VersionId::end_of(revision),
            from.as_ref(),
            2,
            &mut |key, version| {
                keys.push(format!("{}@{}", key.escape_ascii(), version.at.main));
                true
            },
        );
        if from.is_none() {
            return keys;
        }
    }
}

/// The history of one key, and the versions that remain after each compaction.
#[test]
fn a_compaction_keeps_the_versions_visible_at_its_revision() {
    let history = || {
        let mut index = KeyIndex::default();
        put(&mut index, "foo", 2);
        put(&mut index, "foo", 3);
        delete(&mut index, "foo", 4);
        put(&mut index, "foo", 5);
        delete(&mut index, "foo", 6);
        put(&mut index, "other", 7);
        index
    };
    let left = |floor| {
        let mut index = history();
        index.forget(floor, usize::MAX);
        (2..=7)
            .filter(|main| {
                index.knows(
                    b"foo",
                    VersionId {
                        main: *main,
                        sub: 0,
                    },
                )
            })
            .collect::<Vec<_>>()
    };
    assert_eq!(left(1), [2, 3, 4, 5, 6]);
    assert_eq!(left(2), [2, 3, 4, 5, 6]);
    assert_eq!(left(3), [3, 4, 5, 6]);
    assert_eq!(
        left(4),
        [4, 5, 6],
        "a tombstone at the floor is still reported to watchers"
    );
    assert_eq!(left(5), [5, 6]);
    assert_eq!(left(6), [6]);
    assert_eq!(left(7), [0; 0]);
}

#[test]
fn a_tombstone_is_kept_until_the_floor_passes_it() {
    let mut index = KeyIndex::default();
    put(&mut index, "a", 2);
    delete(&mut index, "a", 3);
    put(&mut index, "b", 4);
    index.forget(3, usize::MAX);
    assert!(index.knows(b"a", VersionId { main: 3, sub: 0 }));
    assert!(!index.knows(b"a", VersionId { main: 2, sub: 0 }));
    assert_eq!(
        index.forget(3, usize::MAX),
        0,
        "nothing more to do at this floor"
    );
    index.forget(4, usize::MAX);
    assert_eq!(
        (index.latest(b"a"), index.versions(), index.prunable.len()),
        (None, 1, 0)
    );
}

/// Garbage collection takes one step for each changed key, however many versions the key has.
/// Otherwise each put of a frequently updated key would cost a step, and memory to queue that step.
#[test]
fn forgetting_costs_one_step_per_changed_key() {
    let mut index = KeyIndex::default();
    for main in 2..1000 {
        put(&mut index, &format!("k{}", main % 10), main);
    }
    (1000..2000).for_each(|main| put(&mut index, &format!("once {main}"), main));
    delete(&mut index, "k5", 2000);
    assert_eq!(index.forget(1500, usize::MAX), 10);
    assert_eq!(
        (index.versions(), index.forget(1500, usize::MAX)),
        (10 + 1000 + 1, 0)
    );
    assert_eq!(
        (index.forget(2001, usize::MAX), index.versions()),
        (1, 9 + 1000),
        "one prunable key"
    );
}

#[test]
fn forgetting_gives_the_same_result_for_any_step_size() {
    let build = || {
        let mut index = KeyIndex::default();
        for main in 2..200 {
            let name = format!("k{}", main * 7 % 13);
            if main % 5 == 0 {
                delete(&mut index, &name, main)
            } else {
                put(&mut index, &name, main)
            }
        }
        index
    };
    let mut large = build();
    let mut small = build();
    large.forget(150, usize::MAX);
    let mut rounds = 0;
    while small.forget(150, 1) == 1 {
        rounds += 1;
    }
    assert!(rounds > 10);
    assert_eq!(
        (large.versions(), large.logical_bytes()),
        (small.versions(), small.logical_bytes())
    );
    for revision in 150..200 {
        assert_eq!(keys_at(&large, revision), keys_at(&small, revision));
        assert_eq!(keys_at(&large, revision), keys_at(&build(), revision));
    }
}

#[test]
fn counts_match_walks_at_current_and_recent_revisions() {
    let mut index = KeyIndex::default();
    for main in 2..300 {
        let name = format!("k{:02}", main * 11 % 37);
        if main % 3 == 0 {
            delete(&mut index, &name, main)
        } else {
            put(&mut index, &name, main)
        }
    }
    for (from, end) in [
        ("\0", "\0"),
        ("k05", "k20"),
        ("k05", ""),
        ("k20", "k05"),
        ("k30", "\0"),
    ] {
        let range = KeyRange::new(
            Bytes::from_static(from.as_bytes()),
            Bytes::from_static(end.as_bytes()),
        );
        for revision in [299, 298, 250, 100, 3] {
            let mut walked = 0;
            index.walk(
                &range,
                VersionId::end_of(revision),
                None,
                usize::MAX,
                &mut |_, _| {
                    walked += 1;
                    true
                },
            );
            assert_eq!(
                index.count_at(&range, VersionId::end_of(revision)),
                Some(walked),
                "{from}..{end} at {revision}"
            );
        }
    }
    index.finish_restore(299);
    assert_eq!(
        index.count_at(&all(), VersionId::end_of(298)),
        None,
        "a restore keeps no deltas"
    );
    assert_eq!(
        index.count_at(&all(), VersionId::end_of(299)),
        Some(index.live())
    );
}

/// While a very large deletion is applied or written to the store, readers still read at the
/// revision before it. So the index must keep all deltas of the deletion, even beyond its limits.
/// Otherwise each page of a paginated list would have to walk all keys to compute its count.
#[test]
fn counts_before_an_unpublished_change_need_no_walk() {
    const KEYS: i64 = 3 * DELTAS_MAX as i64;
    let mut index = KeyIndex::default();
    let name = |n: i64| format!("k{n:07}");
    (0..KEYS).for_each(|n| put(&mut index, &name(n), 2 + n));
    let published = 1 + KEYS;
    index.set_published(published);
    let range =
        |from: &str, end: &str| KeyRange::new(from.to_owned().into(), end.to_owned().into());
    let ranges = [
        all(),
        range("k", "l"),
        range(&name(1000), &name(100_000)),
        range(&name(7), ""),
        range("l", "m"),
    ];
    let before = ranges
        .each_ref()
        .map(|range| index.count_at(range, VersionId::end_of(published)));
    for n in 0..KEYS {
        let at = VersionId {
            main: published + 1,
            sub: n as u32,
        };
        index.insert(
            &key(&name(n)),
            Version {
                at,
                create: 0,
                version: 0,
                lease: 0,
                size: 0,
                digest: 0,
            },
        );
        if n % 50_000 == 0 || n == KEYS - 1 {
            assert_eq!(
                ranges
                    .each_ref()
                    .map(|range| index.count_at(range, VersionId::end_of(published))),
                before,
                "{n}"
            );
        }
    }
    assert_eq!(
        before,
        [KEYS, KEYS, 99_000, 1, 0].map(|count| Some(count as u64))
    );
    assert_eq!(
        index.count_at(&all(), VersionId::end_of(published + 1)),
        Some(0)
    );
    // Once the revision is published, the deltas are dropped, although no key is created or deleted
    // any more.
    (0..2 * KEYS as usize / GROUP_MAX / GROUPS_AT_ONCE)
        .for_each(|_| index.set_published(published + 1));
    assert!(
        index.deltas_len <= DELTAS_MAX
            && index
                .count_at(&all(), VersionId::end_of(published))
                .is_none()
    );
    assert_eq!(
        index.count_at(&all(), VersionId::end_of(published + 1)),
        Some(0)
    );
}

#[test]
fn counts_before_the_oldest_kept_delta_need_a_walk() {
    let mut index = KeyIndex::default();
    let long = "k".repeat(DELTAS_BYTES_MAX / 8);
    for main in 2..20 {
        if main % 2 == 0 {
            put(&mut index, &long, main)
        } else {
            delete(&mut index, &long, main)
        }
    }
    let counts = [11, 10, 9].map(|revision| index.count_at(&all(), VersionId::end_of(revision)));
    assert_eq!(counts, [Some(0), None, None]);
}

#[test]
fn ranges_are_read_as_etcd_reads_them() {
    let range = |from: &'static str, end: &'static str| {
        KeyRange::new(
            Bytes::from_static(from.as_bytes()),
            Bytes::from_static(end.as_bytes()),
        )
    };
    assert!(range("a", "").contains(b"a") && !range("a", "").contains(b"aa"));
    assert!(range("a", "c").contains(b"b") && !range("a", "c").contains(b"c"));
    assert!(range("b", "\0").contains(b"\xff") && !range("b", "\0").contains(b"a"));
    assert!(!range("b", "a").contains(b"b") && !range("b", "b").contains(b"b"));
}
