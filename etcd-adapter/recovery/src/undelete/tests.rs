//! Plans and groups of deletions, without a cluster.

use std::sync::Arc;

use async_trait::async_trait;
use etcd_replica::env::{ChangeObserver, KeyChange};
use etcd_state::mvcc::{Row, VersionId};
use futures::StreamExt;
use journal_client::{
    CheckedTail, CheckpointContentHash, Entry, EntryRun, Error, Journal, JournalDescription,
    MemoryJournal, ReadJournal, RegisteredCheckpoint, TailStream,
};
use proto::{JournalId, Position};
use serde_json::{Value, json};

use super::history::{KeyEventObserver, REMEMBERED, RecentDeletionGroups, UndeleteHistoryStart};
use super::*;
use crate::archive::moment::Moment;
use crate::archive::store::Archive;

const SHOP: &str = "namespaces/shop";
const CRD: &str = "apiextensions.k8s.io/customresourcedefinitions/widgets.example.com";
const WIDGET: &str = "example.com/widgets/shop/w";

type Pair = (Bytes, KeyVersion);

fn shop() -> KeySelection {
    KeySelection::new(
        "/registry",
        &["shop".into()],
        &["widgets.example.com".into()],
        &[],
        false,
    )
    .unwrap()
}

/// The split has deleted these keys from the main store, which refuses to read or write them.
#[test]
fn a_selection_leaves_out_the_kinds_that_have_moved() {
    use etcd_state::kind::ObjectKind::Leases;

    let lease = "/registry/leases/shop/lock";
    let mut selection = shop();
    assert!(selection.contains(lease.as_bytes()));
    assert!(selection.leave_out(Leases).unwrap());
    assert!(!selection.contains(lease.as_bytes()));
    assert!(selection.contains(b"/registry/secrets/shop/key"));

    let named =
        |name: &str| KeySelection::new("/registry", &[], &[], &[name.into()], false).unwrap();
    assert!(!named("/registry/secrets/").leave_out(Leases).unwrap());
    assert!(named("/registry/").leave_out(Leases).unwrap());
    assert!(named(lease).leave_out(Leases).is_err());
}

fn raw(path: &str, bytes: impl Into<Bytes>) -> Pair {
    (
        format!("/registry/{path}").into(),
        KeyVersion::new(bytes.into(), 5, 5, 0),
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

fn crd(version: &str) -> Pair {
    with(CRD, |it| {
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

fn plan_of(old: &[Pair], live: &[Pair], is_unverified: bool) -> UndeletePlan {
    plan::missing(
        &shop(),
        &old.iter().cloned().collect(),
        &DeletedKeys::Keys(old.iter().map(|(key, _)| key.clone()).collect()),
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

fn written(plan: &UndeletePlan) -> Vec<&str> {
    plan.writes().map(|write| name(&write.key)).collect()
}

#[track_caller]
fn assert_refused(plan: UndeletePlan, text: &str) {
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
    let items = VersionByKey::from([plain(SHOP), plain("a/b/c"), crd("v1")]);
    let without = |namespace: &str, name: &str| {
        let crds = ["widgets.example.com".into()];
        let selection = KeySelection::new(
            "/registry",
            &[namespace.into()],
            &crds,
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
        |name: &str, is_prefix| KeySelection::new("/registry", &[], &[], &[name.into()], is_prefix);
    assert!(
        KeySelection::new("/registry", &[], &[], &[], false).is_err() && select("", true).is_err()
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
fn owners_come_first_and_each_family_has_its_own_txn() {
    let mut old = vec![
        plain(SHOP),
        crd("v1"),
        raw("secrets/shop/secret", "k8s:enc:aescbc:v1:a:x"),
    ];
    old.extend([
        plain("serviceaccounts/shop/robot"),
        plain("serviceaccounts/shop/default"),
    ]);
    old.extend((0..123).map(|number| plain(&format!("configmaps/shop/{number}"))));
    old.extend([
        owned("deployments/shop/child", "Any", "parent"),
        owned("replicasets/shop/grandchild", "Any", "child"),
    ]);
    old.extend([
        plain("z/shop/parent"),
        owned("x/shop/hen", "Any", "egg"),
        owned("y/shop/egg", "Any", "hen"),
    ]);
    let plan = plan_of(&old, &[], true);
    assert!(plan.refusals.is_empty() && plan.opaque == 1);
    let steps: Vec<_> = plan
        .steps
        .iter()
        .map(|step| (step.writes.len(), step.waits))
        .collect();
    assert_eq!(steps[..2], [(1, false), (2, true)]);
    assert_eq!(steps[2..126], [(1, false); 124]);
    assert_eq!(steps[126..], [(3, false), (2, false), (1, false)]);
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
                    KeyVersion::new(it.value.clone().unwrap(), 9, 9, 0),
                )
            })
            .collect();
        let next = plan_of(&old, &live, true);
        assert_eq!(written(&next), written(&plan)[live.len()..]);
        assert!(next.refusals.is_empty() && next.restored.len() == live.len());
    }
}

/// None of these shows an owner or a dependent, but each may have had one.
#[test]
fn every_object_needs_the_restart_and_no_other_key_does() {
    let live = [plain(SHOP), crd("v1")];
    let has_objects = |old: Pair| plan_of(&[old], &live, true).has_objects;
    assert!(has_objects(widget()));
    assert!(has_objects(raw("secrets/shop/a", "k8s:enc:aescbc:v1:a:x")));
    assert!(has_objects(raw(WIDGET, "an unknown format")));

    assert!(!has_objects(("/app/color".into(), raw("", "red").1)));
    // The plan does not write these.
    assert!(!has_objects(plain(SHOP)));
    assert!(!has_objects(plain("pods/shop/a")));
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
        ("homeless", SkipReason::NoNamespace),
        ("of-orphan", SkipReason::NoOwner),
        ("of-pod", SkipReason::OfPod),
        ("orphan", SkipReason::NoOwner),
        ("replaced", SkipReason::Replaced),
        ("still-deleting", SkipReason::StillDeleting),
        ("was-deleting", SkipReason::WasDeleting),
        ("bare", SkipReason::BarePod),
        ("address", SkipReason::AddressInUse),
        ("port", SkipReason::AddressInUse),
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
fn a_namespace_or_crd_in_deletion_is_refused() {
    for path in [SHOP, CRD] {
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
fn a_hanging_namespace_gets_advice_about_its_finalizers() {
    const HELD: &str = "a/shop/held";
    let held = with(HELD, |it| {
        it["metadata"]["deletionTimestamp"] = "2026-12-24T14:03:11Z".into();
        it["metadata"]["finalizers"] = json!(["example.com/cleanup"]);
    });
    let old = [SHOP, HELD, "deployments/shop/controller"].map(plain);
    let hanging = plan_of(&old, &[deleting(SHOP), held.clone()], true);
    assert_eq!(hanging.held[&held.0], ["example.com/cleanup"]);
    assert_refused(hanging, "remove the finalizers");

    // The namespace was forced away, and perhaps created anew.
    let mut anew = plain(SHOP);
    anew.1.created = 9;
    for live in [vec![held.clone()], vec![anew, held.clone()]] {
        assert_refused(plan_of(&old, &live, true), "removed before its objects");
    }
    // A namespace that was never deleted is no reason to refuse.
    let plan = plan_of(&old, &[plain(SHOP), held], true);
    assert!(plan.refusals.is_empty(), "{:?}", plan.refusals);
}

#[test]
fn the_advice_for_a_new_claim_warns_of_its_volume() {
    const CLAIM: &str = "persistentvolumeclaims/shop/data";
    let mut new = with(CLAIM, |it| it["metadata"]["uid"] = "new".into());
    new.1.created = 9;
    let plan = plan_of(&[plain(CLAIM)], &[plain(SHOP), new.clone()], true);
    let skip = plan.skipped[&new.0];
    assert!(skip.is_loss() && skip.reason().contains("can destroy its volume"));
}

#[test]
fn a_plan_names_the_node_ports_that_come_back() {
    let service = with("services/specs/shop/web", |it| {
        it["kind"] = "Service".into();
        it["spec"] = json!({ "ports": [{ "nodePort": 31_080 }, { "port": 80 }] });
    });
    let plan = plan_of(&[service], &[plain(SHOP)], true);
    assert_eq!(plan.node_ports, BTreeSet::from([31_080]));
}

#[test]
fn running_jobs_and_a_snapshots_bindings_need_their_keys() {
    const RUNNING: &str = "jobs/shop/running";
    const BINDING: &str = "rolebindings/shop/admin";
    let finished = with("jobs/shop/finished", |it| {
        it["apiVersion"] = "batch/v1".into();
        it["kind"] = "Job".into();
        it["status"] = json!({ "conditions": [{ "type": "Complete", "status": "True" }] });
    });
    let old = [finished, plain(RUNNING), plain(BINDING)];
    let of_group = plan_of(&old, &[plain(SHOP)], true);
    assert_eq!(written(&of_group), ["finished", "admin"]);

    let of_snapshot = |keys: &[String]| {
        let selection = KeySelection::new("/registry", &["shop".into()], &[], keys, false).unwrap();
        let old = VersionByKey::from(old.clone());
        let live = VersionByKey::from([plain(SHOP)]);
        plan::missing(&selection, &old, &DeletedKeys::Unknown, &live, true)
    };
    let skipped: Vec<_> = of_snapshot(&[]).skipped.into_values().collect();
    assert_eq!(
        skipped,
        [SkipReason::UnfinishedJob, SkipReason::MaybeRevoked]
    );
    let keys = [RUNNING, BINDING].map(|path| format!("/registry/{path}"));
    assert_eq!(
        written(&of_snapshot(&keys)),
        ["finished", "running", "admin"]
    );
}

#[test]
fn a_custom_resource_needs_its_crd_and_version() {
    assert_refused(
        plan_of(&[widget()], &[plain(SHOP)], true),
        &format!("add the key /registry/{CRD}"),
    );
    assert_refused(
        plan_of(&[widget()], &[plain(SHOP), crd("v2")], true),
        "the version v1",
    );
    assert!(
        plan_of(&[widget()], &[plain(SHOP), crd("v1")], false)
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
    let leased = |path| (raw(path, "").0, KeyVersion::new("x".into(), 5, 5, 1));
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
    assert_eq!(
        plan::exact(&[doomed].into(), &VersionByKey::new())
            .doomed
            .len(),
        1
    );
}

#[derive(Clone)]
enum Did {
    Put(Pair),
    Delete(&'static str),
}

const WHOLE: UndeleteHistoryStart = UndeleteHistoryStart::Window(Position::NONE);

fn everything() -> KeySelection {
    KeySelection::new("/registry", &[], &[], &["/registry/".into()], false).unwrap()
}

/// The deletions among these changes of the `initial` keys, and the keys after them. A change's
/// position is its time in seconds.
fn replayed(
    initial: &[Pair],
    start: UndeleteHistoryStart,
    changes: &[(u64, Did)],
) -> (FoundDeletions, VersionByKey) {
    let history = KeyEventObserver::new(everything(), start, |_| ());
    let mut items = VersionByKey::from_iter(initial.to_vec());
    for (second, did) in changes.iter().cloned() {
        let (key, new) = match did {
            Did::Put((key, item)) => (key, Some(item)),
            Did::Delete(path) => (raw(path, "").0, None),
        };
        let row = |item: Option<KeyVersion>| {
            let version = item.is_some().into();
            let value = item.map(|it| it.bytes).unwrap_or_default();
            Row {
                at: VersionId::default(),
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
        history.on_change(KeyChange {
            position,
            time_ms,
            user: "",
            row: &row(new),
            previous,
        });
    }
    (history.deletions(), items)
}

/// The first position, the end and the size of each group.
fn groups(initial: &[Pair], changes: &[(u64, Did)]) -> Vec<(u64, u64, usize)> {
    let (deletions, _) = replayed(initial, WHOLE, changes);
    let groups = deletions.groups.iter();
    groups
        .map(|it| (it.began.until.0, it.until.0, it.keys))
        .collect()
}

/// The plan for the first group after `start`, once all these changes have happened.
fn undone(initial: &[Pair], start: UndeleteHistoryStart, changes: &[(u64, Did)]) -> UndeletePlan {
    let (deletions, live) = replayed(initial, start, changes);
    let mut old = live.clone();
    let keys = deletions.rewind(&mut old);
    let deleted = DeletedKeys::with_consequences(&everything(), &old, keys);
    plan::missing(&everything(), &old, &deleted, &live, true)
}

fn encrypted(path: &str, version: &str) -> Pair {
    raw(path, format!("k8s:enc:aescbc:v1:one:{version}"))
}

#[test]
fn the_deletion_of_an_encrypted_namespace_begins_with_its_change() {
    use Did::{Delete, Put};
    let [account, a, b] = ["serviceaccounts/shop/default", "a/shop/a", "a/shop/b"];
    let initial = [SHOP, account, a, b].map(|path| encrypted(path, "first"));
    let change = |version| Put(encrypted(SHOP, version));
    // A label changes, and later the namespace is deleted. Two finalizers hold it for long.
    let changes = [
        (10, change("labelled")),
        (1000, change("terminating")),
        (1005, Delete(account)),
        (1006, change("two left")),
        (2000, change("still two left")),
        (2001, Delete(a)),
        (3000, Delete(b)),
        (3001, Delete(SHOP)),
    ];
    assert_eq!(groups(&initial, &changes), [(1000, 3002, 4)]);
    let plan = undone(
        &initial,
        UndeleteHistoryStart::Moment(Position(1000)),
        &changes,
    );
    let (deletions, _) = replayed(
        &initial,
        UndeleteHistoryStart::Moment(Position(1000)),
        &changes,
    );
    assert_eq!(deletions.younger(), 0, "a later moment would be too late");
    let namespace = plan.writes().next().unwrap();
    assert_eq!(namespace.value, Some(encrypted(SHOP, "labelled").1.bytes));
    assert_eq!(written(&plan).len(), 4);
    assert_eq!(Vec::from_iter(plan.unsure.iter().map(name)), ["shop"]);

    // The operator has deleted an object first, and a client has removed the namespace's key.
    let changes = [
        (10, change("labelled")),
        (1000, Delete(a)),
        (2000, Delete(SHOP)),
    ];
    assert_eq!(
        groups(&initial, &changes),
        [(1000, 1001, 1), (2000, 2001, 1)]
    );
}

#[test]
fn an_encrypted_object_that_changed_just_before_its_deletion_is_unsure() {
    let [held, quiet] = ["a/shop/held", "a/shop/quiet"];
    let initial = [plain(SHOP), encrypted(held, "1"), encrypted(quiet, "1")];
    let changes = [
        (10, Did::Put(encrypted(held, "2"))),
        (20, Did::Delete(held)),
        (21, Did::Delete(quiet)),
    ];
    let plan = undone(
        &initial,
        UndeleteHistoryStart::Moment(Position(20)),
        &changes,
    );
    assert_eq!(Vec::from_iter(plan.unsure.iter().map(name)), ["held"]);
}

#[test]
fn the_deletion_of_an_encrypted_claim_begins_with_its_last_change() {
    let claim = "persistentvolumeclaims/shop/data";
    let changes = [
        (10, Did::Put(encrypted(claim, "bound"))),
        (20, Did::Put(encrypted(claim, "terminating"))),
        (21, Did::Delete(claim)),
    ];
    assert_eq!(groups(&[encrypted(claim, "new")], &changes), [(20, 22, 1)]);
}

#[test]
fn a_pause_or_five_minutes_end_a_group_of_deletions() {
    use Did::{Delete, Put};
    let [a, b, c] = ["a/shop/a", "a/shop/b", "a/shop/c"];
    let pod = "pods/shop/p";
    let of_pod = "a/shop/of-pod";
    let mut initial = [SHOP, a, b, c, pod].map(plain).to_vec();
    initial.push(owned(of_pod, "Pod", "p"));
    let changes = [(1, Delete(a)), (100, Delete(b)), (120, Delete(c))];
    assert_eq!(groups(&initial, &changes), [(1, 2, 1), (100, 121, 2)]);
    // Neither Pods nor the end of a deletion keep a group going.
    let changes = [
        (1, Put(deleting(a))),
        (20, Delete(pod)),
        (25, Delete(of_pod)),
        (30, Delete(a)),
        (50, Delete(b)),
    ];
    assert_eq!(groups(&initial, &changes), [(1, 2, 1), (50, 51, 1)]);

    let churn: Vec<_> = (1..=20)
        .flat_map(|turn| [(20 * turn, Delete(a)), (20 * turn + 1, Put(plain(a)))])
        .collect();
    assert_eq!(groups(&initial, &churn), [(20, 321, 1), (340, 401, 1)]);
    assert!(replayed(&initial, WHOLE, &churn).0.groups[0].goes_on);
}

/// A routine deletion happens every minute, and the mistake in the third minute.
#[test]
fn a_long_list_has_the_newest_and_the_largest_groups() {
    use Did::{Delete, Put};
    let [routine, mistake] = ["a/shop/routine", "a/shop/mistake"];
    let mut changes = Vec::new();
    for minute in 1..=100 {
        changes.push((60 * minute, Delete(routine)));
        changes.push((60 * minute + 1, Put(plain(routine))));
        if minute == 3 {
            changes.push((60 * minute + 2, Delete(mistake)));
        }
    }
    let (deletions, _) = replayed(&[routine, mistake].map(plain), WHOLE, &changes);
    let notable = deletions.notable_groups();
    let minutes: Vec<u64> = notable.iter().map(|it| it.began.until.0 / 60).collect();
    let expected: Vec<u64> = std::iter::once(3).chain(82..=100).collect();
    assert_eq!(minutes, expected);
}

#[test]
fn a_long_replay_remembers_only_the_latest_deletions() {
    let mut recent: RecentDeletionGroups<usize> = RecentDeletionGroups::default();
    for key in 0..=2 * REMEMBERED {
        assert_eq!(recent.insert(key, 1), None);
    }
    assert_eq!(recent.get(&(REMEMBERED - 1)), None);
    assert_eq!(recent.insert(REMEMBERED, 2), Some(1));
    assert_eq!(recent.get(&REMEMBERED), Some(2));
}

#[test]
fn what_was_deleted_later_stays_deleted() {
    use Did::Delete;
    let pruned = "configmaps/shop/settings";
    let job = "jobs/shop/payout";
    let binding = "rolebindings/shop/former-admin";
    let initial = [SHOP, pruned, job, binding].map(plain);
    let changes = [
        (10, Delete(pruned)),
        (50, Delete(job)),
        (51, Delete(binding)),
    ];
    let plan = undone(
        &initial,
        UndeleteHistoryStart::Moment(Position(10)),
        &changes,
    );
    assert_eq!(written(&plan), ["settings"]);
    assert!(plan.skipped.is_empty() && plan.deleted_later == 2);
    // An earlier group stays deleted, too.
    for start in [
        UndeleteHistoryStart::Moment(Position(50)),
        UndeleteHistoryStart::Window(Position(20)),
    ] {
        assert_eq!(
            written(&undone(&initial, start, &changes)),
            ["former-admin"]
        );
    }
}

/// A binding in another namespace is revoked while Kubernetes is still at work.
#[test]
fn consequences_belong_to_their_cause_however_late() {
    use Did::{Delete, Put};
    let [parent, child, grandchild] = ["c/shop/parent", "b/shop/child", "a/shop/grandchild"];
    let binding = "rolebindings/other/revoked";
    let mut initial = [SHOP, "namespaces/other", parent, binding]
        .map(plain)
        .to_vec();
    initial.push(owned(child, "Any", "parent"));
    initial.push(owned(grandchild, "Any", "child"));
    let later = [
        (500, Delete(child)),
        (510, Delete(binding)),
        (5000, Delete(grandchild)),
    ];

    let collected = [&[(1, Delete(parent))][..], &later[..]].concat();
    assert_eq!(groups(&initial, &collected), [(1, 2, 3), (510, 511, 1)]);
    let plan = undone(
        &initial,
        UndeleteHistoryStart::Moment(Position(1)),
        &collected,
    );
    assert_eq!(written(&plan), ["parent", "child", "grandchild"]);

    let begins = [(1, Put(deleting(SHOP))), (100, Delete(parent))];
    let emptied = [&begins[..], &later[..], &[(9000, Delete(SHOP))][..]].concat();
    assert_eq!(groups(&initial, &emptied), [(1, 2, 4), (510, 511, 1)]);
    let plan = undone(
        &initial,
        UndeleteHistoryStart::Moment(Position(1)),
        &emptied,
    );
    assert_eq!(written(&plan), ["shop", "parent", "child", "grandchild"]);
    let too_late = undone(
        &initial,
        UndeleteHistoryStart::Moment(Position(100)),
        &emptied,
    );
    assert_refused(too_late, "at that moment already");
}

#[test]
fn a_clean_up_of_recreated_objects_is_never_proposed() {
    use Did::{Delete, Put};
    let key = "secrets/shop/password";
    let initial = [plain(SHOP), raw(key, "original")];
    let changes = [
        (10, Delete(key)),
        (11, Put(raw(key, "regenerated"))),
        (100, Delete(key)),
    ];
    let (mistake, _) = replayed(&initial, WHOLE, &changes[..2]);
    assert!(mistake.only_group().is_some());
    for start in [WHOLE, UndeleteHistoryStart::Window(Position(50))] {
        let (deletions, _) = replayed(&initial, start, &changes);
        assert!(deletions.only_group().is_none());
        assert_eq!(deletions.groups.last().unwrap().earlier, Some(Position(10)));
    }
    let plan = undone(
        &initial,
        UndeleteHistoryStart::Moment(Position(10)),
        &changes,
    );
    let values: Vec<_> = plan.writes().map(|it| it.value.clone()).collect();
    assert_eq!(values, [Some(Bytes::from("original"))]);
}

#[test]
fn the_moment_lies_before_the_whole_first_entry() {
    use Did::{Delete, Put};
    let [a, b, c] = ["a/shop/a", "a/shop/b", "a/shop/c"];
    let initial = [a, b].map(plain);
    let changes = [
        (1, Put(raw(b, "new"))),
        (1, Delete(a)),
        (2, Put(plain(c))),
        (3, Delete(c)),
    ];
    let (deletions, mut items) = replayed(&initial, WHOLE, &changes);
    assert_eq!(deletions.younger(), 1);
    assert_eq!(deletions.rewind(&mut items), BTreeSet::from([plain(a).0]));
    let values: Vec<_> = items.into_values().map(|it| it.bytes).collect();
    assert_eq!(values, initial.map(|(_, item)| item.bytes));
}

/// A journal that learns only by a read that its first two entries are gone, as a history does.
struct Damaged(MemoryJournal);

#[async_trait]
impl ReadJournal for Damaged {
    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        self.0.trim(Position(3)).await?;
        self.0.tail(from).await
    }

    async fn check_tail(&self) -> Result<CheckedTail, Error> {
        self.0.check_tail().await
    }

    async fn describe(&self) -> Result<JournalDescription, Error> {
        self.0.describe().await
    }

    fn read_checkpoint(&self, id: JournalId) -> Arc<dyn ReadJournal> {
        self.0.read_checkpoint(id)
    }
}

#[tokio::test]
async fn damage_in_the_oldest_history_spares_later_moments() {
    let journal = MemoryJournal::new("damaged");
    for _ in 0..3 {
        journal.append(Entry::new("x")).await.unwrap();
    }
    let id = journal.begin_checkpoint(None, 1 << 20).await.unwrap();
    let piece = journal.checkpoint(id).append(Entry::new("x")).await;
    let checkpoint = RegisteredCheckpoint {
        position: Position(2),
        end: piece.unwrap().next(),
        bytes: 1,
        hash: CheckpointContentHash(0),
        registered_ms: 0,
        tail_bytes: 0,
    };
    journal.finish_checkpoint(id, checkpoint).await.unwrap();
    let damaged = Arc::new(Damaged(journal));
    let source = HistorySource::of_journal(damaged).await.unwrap();
    assert!(source.has_lost(Moment::Position(Position(2))));
    source.find(Moment::Position(Position(3))).await.unwrap();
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
        let run = EntryRun {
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
    let source = HistorySource::of_archive(archive, None, None, Moment::Newest)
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
    // The search for a group ends after its time, or at the gap.
    for (minutes, until) in [(2, 6), (20, 11)] {
        let end = source.end_after(Position(3), 60_000 * minutes).await;
        assert_eq!(end.unwrap().until, Position(until));
    }
}
