//! Plans and proposed moments, without a cluster.

use etcd_replica::env::{Change, Observer};
use etcd_state::mvcc::{At, Row};
use futures::StreamExt;
use journal_client::{Entry, Journal, MemoryJournal, ReadJournal, Run};
use proto::Position;
use serde_json::{Value, json};

use super::history::History;
use super::*;
use crate::archive::moment::Moment;
use crate::archive::store::Archive;

const SHOP: &str = "namespaces/shop";
const DEFINITION: &str = "apiextensions.k8s.io/customresourcedefinitions/widgets.example.com";
const WIDGET: &str = "example.com/widgets/shop/w";

type Pair = (Bytes, Item);

fn shop() -> Selection {
    Selection::new(
        "/registry",
        &["shop".into()],
        &["widgets.example.com".into()],
        &[],
        false,
    )
    .unwrap()
}

fn raw(path: &str, bytes: impl Into<Bytes>) -> Pair {
    (
        format!("/registry/{path}").into(),
        Item::new(bytes.into(), 5, 5, 0),
    )
}

/// An object whose UID is its name.
fn with(path: &str, change: impl FnOnce(&mut Value)) -> Pair {
    let key = format!("/registry/{path}");
    let place = shop().place(key.as_bytes());
    let metadata = json!({ "name": place.name, "namespace": place.namespace, "uid": place.name });
    let mut object = json!({ "apiVersion": "v1", "kind": "Any", "metadata": metadata });
    change(&mut object);
    raw(path, object.to_string())
}

fn plain(path: &str) -> Pair {
    with(path, |_| ())
}

fn owned(path: &str, kind: &str, owner: &str) -> Pair {
    let owner = json!([{ "kind": kind, "name": owner, "uid": owner, "controller": true }]);
    with(path, |it| it["metadata"]["ownerReferences"] = owner)
}

fn deleting(path: &str) -> Pair {
    with(path, |it| {
        it["metadata"]["deletionTimestamp"] = "2026-12-24T14:03:11Z".into()
    })
}

fn definition(version: &str) -> Pair {
    with(DEFINITION, |it| {
        (it["apiVersion"], it["kind"]) = (
            "apiextensions.k8s.io/v1".into(),
            "CustomResourceDefinition".into(),
        );
        it["spec"] = json!({ "versions": [{ "name": version }] });
    })
}

fn widget() -> Pair {
    with(WIDGET, |it| it["apiVersion"] = "example.com/v1".into())
}

fn plan_of(old: &[Pair], live: &[Pair], is_unverified: bool) -> Plan {
    plan::missing(
        &shop(),
        &old.iter().cloned().collect(),
        &live.iter().cloned().collect(),
        is_unverified,
    )
}

fn name(key: &Bytes) -> &str {
    std::str::from_utf8(key)
        .unwrap()
        .rsplit('/')
        .next()
        .unwrap()
}

fn written(plan: &Plan) -> Vec<&str> {
    plan.writes().map(|write| name(&write.key)).collect()
}

#[track_caller]
fn assert_refused(plan: Plan, text: &str) {
    assert!(
        plan.refusals.len() == 1 && plan.refusals.iter().all(|it| it.contains(text)),
        "{:?}",
        plan.refusals
    );
}

#[test]
fn a_namespace_selects_its_keys_and_no_others() {
    let has = |(key, item): Pair| shop().contains(&key) && shop().has(&key, &item);
    for path in [
        SHOP,
        "pods/shop/a",
        "services/specs/shop/a",
        "other.io/things/shop/a",
        "example.com/widgets/b/a",
    ] {
        assert!(has(plain(path)), "{path}");
    }
    for path in [
        "namespaces/shop2",
        "pods/shop2/a",
        "other.io/shop/a",
        "minions/shop",
        "pods/a/shop",
        "a/shop/b/c",
    ] {
        assert!(!has(plain(path)), "{path}");
    }
    assert!(!has(with(
        "things/shop/a",
        |it| it["metadata"]["namespace"] = "".into()
    )));
}

#[test]
fn a_part_of_a_selection_without_keys_is_named() {
    let items = Items::from([plain(SHOP), plain("a/b/c"), definition("v1")]);
    let without = |namespace: &str, name: &str| {
        let definitions = ["widgets.example.com".into()];
        let selection = Selection::new(
            "/registry",
            &[namespace.into()],
            &definitions,
            &[name.into()],
            false,
        )
        .unwrap();
        selection.part_without(&items).map(str::to_owned)
    };
    assert_eq!(
        [
            without("shop", "/registry/a/"),
            without("b", "/registry/a/b/c")
        ],
        [None, None]
    );
    assert_eq!(without("typo", "/registry/a/").as_deref(), Some("typo"));
    assert_eq!(without("shop", "/typo/").as_deref(), Some("/typo/"));
    assert_eq!(
        without("shop", "/registry/a/b").as_deref(),
        Some("/registry/a/b")
    );
}

#[test]
fn the_stores_own_keys_cannot_be_selected() {
    let select =
        |name: &str, is_prefix| Selection::new("/registry", &[], &[], &[name.into()], is_prefix);
    assert!(
        Selection::new("/registry", &[], &[], &[], false).is_err() && select("", true).is_err()
    );
    for name in [
        "/",
        "/etcd",
        "/etcd-adapter/",
        "/etcd-adapter/partitions",
        "compact",
        "compact_rev_key",
    ] {
        assert!(
            select(name, true).unwrap().check_writable().is_err(),
            "{name}"
        );
    }
    assert!(
        select("compact_rev_key", false)
            .unwrap()
            .check_writable()
            .is_err()
    );
    select("/registry/", false)
        .unwrap()
        .check_writable()
        .unwrap();
}

#[test]
fn owners_come_first_and_families_stay_together() {
    let mut old = vec![
        plain(SHOP),
        definition("v1"),
        raw("secrets/shop/secret", "k8s:enc:aescbc:v1:a:x"),
    ];
    old.extend([
        plain("serviceaccounts/shop/robot"),
        plain("serviceaccounts/shop/default"),
    ]);
    old.extend((0..123).map(|number| plain(&format!("configmaps/shop/{number}"))));
    old.extend([
        owned("deployments/shop/child", "Any", "parent"),
        owned("jobs/shop/grandchild", "Any", "child"),
    ]);
    old.extend([
        plain("z/shop/parent"),
        owned("x/shop/hen", "Any", "egg"),
        owned("y/shop/egg", "Any", "hen"),
    ]);
    let plan = plan_of(&old, &[], true);
    assert!(plan.refusals.is_empty() && plan.has_dependents && plan.opaque == 1);
    let steps: Vec<_> = plan
        .steps
        .iter()
        .map(|step| (step.writes.len(), step.waits))
        .collect();
    assert_eq!(steps, [(1, false), (126, true), (6, false)]);
    assert_eq!(
        written(&plan)[..4],
        ["widgets.example.com", "shop", "default", "robot"]
    );
    assert_eq!(
        written(&plan)[127..],
        ["parent", "child", "grandchild", "hen", "egg", "secret"]
    );
    assert!(plan.writes().all(|write| write.revision == 0));

    // After an interruption at any step, the next plan has the rest, and knows what to check.
    for taken in 0..=plan.steps.len() {
        let writes = plan.steps[..taken].iter().flat_map(|step| &step.writes);
        let live: Vec<_> = writes
            .map(|it| {
                (
                    it.key.clone(),
                    Item::new(it.value.clone().unwrap(), 9, 9, 0),
                )
            })
            .collect();
        let next = plan_of(&old, &live, true);
        assert_eq!(written(&next), written(&plan)[live.len()..]);
        assert!(next.refusals.is_empty() && next.restored.len() == live.len());
    }
}

#[test]
fn a_large_value_has_a_txn_of_its_own() {
    let old = [
        raw("a/a", "x"),
        raw("a/b", vec![0; 1_400_000]),
        raw("a/c", vec![0; 600_000]),
        raw("a/d", "x"),
    ];
    assert_eq!(
        plan_of(&old, &[], false)
            .steps
            .iter()
            .map(|step| step.writes.len())
            .collect::<Vec<_>>(),
        [1, 1, 2]
    );
}

#[test]
fn each_skipped_key_has_its_reason() {
    let service = |path: &str, address: &str, port: u64| {
        with(&format!("services/specs/{path}"), |it| {
            (it["kind"], it["spec"]) = (
                "Service".into(),
                json!({ "clusterIP": address, "ports": [{ "nodePort": port }] }),
            );
        })
    };
    let claim = with("persistentvolumeclaims/shop/claim", |it| {
        (it["kind"], it["spec"]) = (
            "PersistentVolumeClaim".into(),
            json!({ "volumeName": "disk" }),
        );
    });
    let by_hand = with("services/endpoints/shop/by-hand", |it| {
        it["metadata"]["managedFields"] = json!([{ "manager": "helm" }])
    });
    let mut leased = plain("a/shop/leased");
    let mut other = with("a/shop/replaced", |it| it["metadata"]["uid"] = "new".into());
    (leased.1.has_lease, other.1.created) = (true, 9);
    let old = [
        plain("pods/shop/bare"),
        owned("pods/shop/controlled", "Any", "exists"),
        plain("events/shop/event"),
        plain("services/endpoints/shop/automatic"),
        by_hand,
        leased,
        deleting("a/shop/was-deleting"),
        plain("a/shop/still-deleting"),
        plain("a/shop/exists"),
        plain("a/shop/replaced"),
        owned("a/shop/orphan", "Any", "replaced"),
        owned("a/shop/of-orphan", "Any", "orphan"),
        owned("a/shop/of-pod", "Pod", "bare"),
        owned("a/shop/of-live", "Any", "exists"),
        owned("a/shop/of-secret", "Secret", "secret"),
        plain("a/gone/homeless"),
        service("shop/address", "10.0.0.1", 0),
        service("shop/port", "10.0.0.2", 30_000),
        service("shop/headless", "None", 0),
        claim,
    ];
    let mut live = vec![
        plain(SHOP),
        plain("a/shop/exists"),
        other,
        deleting("a/shop/still-deleting"),
    ];
    live.extend([
        service("b/one", "10.0.0.1", 30_000),
        service("b/two", "None", 0),
    ]);
    live.push(raw("secrets/shop/secret", "k8s:enc:aescbc:v1:a:x"));
    let plan = plan_of(&old, &live, true);
    assert_eq!(
        written(&plan),
        ["of-live", "of-secret", "claim", "by-hand", "headless"]
    );
    let expected = [
        ("homeless", Skip::NoNamespace),
        ("of-orphan", Skip::NoOwner),
        ("of-pod", Skip::OfPod),
        ("orphan", Skip::NoOwner),
        ("replaced", Skip::Replaced),
        ("still-deleting", Skip::StillDeleting),
        ("was-deleting", Skip::WasDeleting),
        ("bare", Skip::BarePod),
        ("address", Skip::AddressInUse),
        ("port", Skip::AddressInUse),
    ];
    assert_eq!(
        plan.skipped
            .iter()
            .map(|(key, skip)| (name(key), *skip))
            .collect::<Vec<_>>(),
        expected
    );
    assert_eq!(
        plan.transient,
        [
            ("endpoints", 1),
            ("events", 1),
            ("keys with leases", 1),
            ("pods", 1)
        ]
        .into()
    );
    assert_eq!((plan.existing, plan.without_volume.len()), (1, 1));
}

#[test]
fn a_namespace_or_definition_in_deletion_is_refused() {
    for path in [SHOP, DEFINITION] {
        assert_refused(
            plan_of(&[deleting(path)], &[], true),
            "at that moment already",
        );
        assert_refused(
            plan_of(&[plain(path)], &[deleting(path)], true),
            "still terminating",
        );
    }
    assert_refused(
        plan_of(&[plain("a/shop/a")], &[deleting(SHOP)], true),
        "still terminating",
    );
}

#[test]
fn a_custom_resource_needs_its_definition_and_version() {
    assert_refused(
        plan_of(&[widget()], &[plain(SHOP)], true),
        &format!("add the key /registry/{DEFINITION}"),
    );
    assert_refused(
        plan_of(&[widget()], &[plain(SHOP), definition("v2")], true),
        "the version v1",
    );
    assert!(
        plan_of(&[widget()], &[plain(SHOP), definition("v1")], false)
            .refusals
            .is_empty()
    );
}

#[test]
fn a_value_that_no_live_value_resembles_is_refused() {
    let secret = |path, key| raw(path, format!("k8s:enc:aescbc:v1:{key}:x"));
    let beta = with("a/shop/a", |it| it["apiVersion"] = "v1beta1".into());
    for (old, same, other, text) in [
        (
            secret("secrets/shop/a", 1),
            secret("secrets/b/a", 1),
            secret("secrets/b/b", 2),
            "key aescbc:v1:1",
        ),
        (
            beta,
            with("a/b/a", |it| it["apiVersion"] = "v1beta1".into()),
            plain("a/b/b"),
            "apiVersion v1beta1",
        ),
    ] {
        let old = [plain(SHOP), old];
        assert_refused(plan_of(&old, &[plain(SHOP), other.clone()], true), text);
        assert_refused(plan_of(&old, &[plain(SHOP)], false), "add --unverified");
        assert!(plan_of(&old, &[plain(SHOP)], true).refusals.is_empty());
        assert!(
            plan_of(&old, &[plain(SHOP), same.clone(), other.clone()], false)
                .refusals
                .is_empty()
        );
        // A live value counts also if it is in the selection, and was written anew since the
        // moment.
        let wide = [old.to_vec(), vec![(other.0.clone(), same.1)]].concat();
        assert_refused(plan_of(&wide, &[plain(SHOP), other], true), text);
    }
    assert_refused(
        plan_of(&[("/acme/pods/a/a".into(), plain("pods/a/a").1)], &[], true),
        "--etcd-prefix",
    );
}

#[test]
fn an_exact_plan_compares_revisions_and_spares_leases() {
    let leased = |path| (raw(path, "").0, Item::new("x".into(), 5, 5, 1));
    let old = [
        raw("changed", "1"),
        raw("deleted", "1"),
        leased("old-lease"),
        raw("same", "1"),
    ];
    let live = [
        raw("changed", "2"),
        raw("new", "1"),
        leased("new-lease"),
        raw("same", "1"),
    ];
    let plan = plan::exact(&old.into(), &live.into());
    let writes: Vec<_> = plan
        .writes()
        .map(|it| (name(&it.key), it.value.is_some(), it.revision))
        .collect();
    assert_eq!(
        writes,
        [
            ("changed", true, 5),
            ("deleted", true, 0),
            ("new", false, 5)
        ]
    );
    let doomed = with(SHOP, |it| {
        (it["kind"], it["metadata"]["deletionTimestamp"]) = ("Namespace".into(), "now".into())
    });
    assert_eq!(plan::exact(&[doomed].into(), &Items::new()).doomed.len(), 1);
}

enum Did {
    Put(Pair),
    Delete(&'static str),
}

/// The newest deletions after these changes of the `initial` keys. A change's position is its time
/// in seconds.
fn newest(initial: &[Pair], changes: Vec<(u64, Did)>) -> Option<Deletions> {
    let history = History::new(shop(), Position::NONE, |_| ());
    let mut items = Items::from_iter(initial.to_vec());
    for (second, did) in changes {
        let (key, new) = match did {
            Did::Put((key, item)) => (key, Some(item)),
            Did::Delete(path) => (raw(path, "").0, None),
        };
        let row = |item: Option<Item>| {
            let version = item.is_some().into();
            let value = item.map(|it| it.bytes).unwrap_or_default();
            Row {
                at: At::default(),
                key: key[..].into(),
                value,
                create: 5,
                version,
                lease: 0,
            }
        };
        let previous = items.remove(&key).map(|item| row(Some(item)));
        items.extend(new.clone().map(|item| (key.clone(), item)));
        let position = Position(second);
        let time_ms = 1000 * second;
        history.on_change(Change {
            position,
            time_ms,
            user: "",
            row: &row(new),
            previous,
        });
    }
    history.newest()
}

#[test]
fn the_proposed_moment_is_before_the_newest_deletions() {
    use Did::{Delete, Put};
    let a = "a/shop/a";
    let b = "a/shop/b";
    let c = "a/shop/c";
    let pod = "pods/shop/p";
    let initial = [SHOP, a, b, c, pod].map(plain);
    let began = |changes| newest(&initial, changes).map(|it| it.began.until.0);
    assert_eq!(began(vec![(1, Delete(pod))]), None);
    assert_eq!(
        began(vec![
            (1, Delete(a)),
            (100, Delete(b)),
            (120, Delete(c)),
            (500, Delete(pod))
        ]),
        Some(100)
    );
    assert_eq!(
        began(vec![(1, Delete(a)), (25, Delete(pod)), (50, Delete(b))]),
        Some(50)
    );
    // A namespace may take long, and so may a finalizer.
    assert_eq!(
        began(vec![
            (1, Put(deleting(SHOP))),
            (100, Delete(a)),
            (900, Delete(SHOP))
        ]),
        Some(1)
    );
    assert_eq!(
        began(vec![(1, Put(deleting(a))), (900, Delete(a))]),
        Some(1)
    );
    assert_eq!(
        began(vec![
            (1, Put(deleting(a))),
            (100, Delete(b)),
            (900, Delete(a)),
            (901, Delete(c))
        ]),
        Some(901)
    );
    // An undelete ends the deletions, but a partial one does not change the moment.
    assert_eq!(
        began(vec![(1, Delete(a)), (2, Put(plain(a))), (3, Delete(b))]),
        Some(3)
    );
    assert_eq!(
        began(vec![(1, Delete(a)), (2, Delete(b)), (3, Put(plain(a)))]),
        Some(1)
    );

    // The moment lies before the whole entry in which the deletions began.
    let changes = vec![
        (1, Put(raw(b, "new"))),
        (1, Delete(a)),
        (2, Put(plain("a/shop/d"))),
        (3, Delete("a/shop/d")),
    ];
    let deletions = newest(&initial, changes).unwrap();
    let before: Vec<_> = deletions
        .before
        .into_values()
        .map(|item| item.map(|it| it.bytes))
        .collect();
    assert_eq!(
        (before, deletions.younger),
        (
            vec![Some(plain(a).1.bytes), Some(plain(b).1.bytes), None],
            1
        )
    );
}

#[tokio::test]
async fn a_moment_in_a_gap_or_after_the_end_is_refused() {
    let journal = MemoryJournal::new("gap");
    let archive = Archive::open("memory:///gap").unwrap();
    for minute in 1..=30 {
        journal.set_clock(move || 60_000 * minute);
        journal.append(Entry::new("x")).await.unwrap();
    }
    let timeline = archive
        .begin(&journal.describe().await.unwrap())
        .await
        .unwrap();
    let all = journal
        .tail(Position(1))
        .await
        .unwrap()
        .next()
        .await
        .unwrap()
        .unwrap();
    for entries in [&all.entries[..5], &all.entries[5..10], &all.entries[20..]] {
        let from = entries[0].position;
        let to = entries[entries.len() - 1].position.next();
        let run = Run {
            from,
            to,
            entries: entries.to_vec(),
            ..all.clone()
        };
        archive
            .write(&archive.entries(timeline), vec![run])
            .await
            .unwrap();
    }
    let source = Source::of_archive(archive, None, None, Moment::Newest)
        .await
        .unwrap();
    assert_eq!(
        source.find(Moment::Time(60_000 * 7)).await.unwrap().until,
        Position(8)
    );
    for moment in [15, 40]
        .into_iter()
        .flat_map(|at| [Moment::Time(60_000 * at), Moment::Position(Position(at))])
    {
        let refusal = source.find(moment).await.unwrap_err().to_string();
        assert!(
            refusal.contains("holds 1970-01-01 00:05:00 to 1970-01-01 00:10:00 UTC"),
            "{refusal}"
        );
    }
}
