//! Which keys a command is about, and what a key's name says about its Kubernetes object.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use bytes::Bytes;
use etcd_replica::partitions::COMPACTOR_KEY;
use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::{Revision, Row};
use etcd_state::object::{KubernetesObject, OwnerReference, ParsedKubernetesValue};
use proto::tool::TOOL;

pub(super) const NAMESPACES: &str = "namespaces";
pub(super) const CRDS: &str = "apiextensions.k8s.io/customresourcedefinitions";
pub(super) const SERVICES: &str = "services/specs";
pub(super) const CLAIMS: &str = "persistentvolumeclaims";
pub(super) const VOLUMES: &str = "persistentvolumes";
/// Controllers create these objects as soon as they see a namespace.
const WITH_NAMESPACE: [(&str, &str); 2] = [
    ("serviceaccounts", "default"),
    ("configmaps", "kube-root-ca.crt"),
];
/// The prefix of the keys that configure the adapters.
const OWN_PREFIX: &str = "/etcd-adapter/";

/// A set of keys.
#[derive(Clone, Debug)]
pub struct KeySelection {
    /// The API servers' `--etcd-prefix`, with a slash at its end.
    root: String,
    namespaces: Vec<String>,
    keys: Vec<String>,
    prefixes: Vec<String>,
    /// The number of the first `prefixes` that the operator has named. The others belong to
    /// CRDs.
    named_prefixes: usize,
    /// The kinds that have left the store. Their keys are never selected.
    moved: Vec<ObjectKind>,
}

/// The parts of a key of Kubernetes: `KIND/NAME` or `KIND/NAMESPACE/NAME`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KubernetesKeyParts<'a> {
    /// Such as `pods`, `services/specs` or `example.com/widgets`.
    pub kind: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
}

/// One version of a key, with what its value shows.
#[derive(Clone, Debug)]
pub(super) struct KeyVersion {
    pub bytes: Bytes,
    pub value: ParsedKubernetesValue,
    pub created: Revision,
    pub modified: Revision,
    pub has_lease: bool,
    /// Whether this version is encrypted, and was written shortly before its key was deleted. It may
    /// have a deletion time then.
    pub is_suspect: bool,
}

pub(super) type VersionByKey = BTreeMap<Bytes, KeyVersion>;

impl KeySelection {
    /// Each of the `names` is a prefix if it ends with a slash or if `are_prefixes` is set, and
    /// otherwise one key.
    pub fn new(
        etcd_prefix: &str,
        namespaces: &[String],
        crds: &[String],
        names: &[String],
        are_prefixes: bool,
    ) -> anyhow::Result<KeySelection> {
        let all = || namespaces.iter().chain(crds).chain(names);
        ensure!(
            all().next().is_some() && all().all(|name| !name.is_empty()),
            "the selection is empty: pass --namespace, --crd, a prefix or a key"
        );
        let root = format!("{}/", etcd_prefix.trim_end_matches('/'));
        let (prefixes, keys): (Vec<_>, _) = names
            .iter()
            .cloned()
            .partition(|name| are_prefixes || name.ends_with('/'));
        let mut selection = KeySelection {
            root,
            namespaces: namespaces.to_vec(),
            keys,
            named_prefixes: prefixes.len(),
            prefixes,
            moved: Vec::new(),
        };
        for name in crds {
            let Some((plural, group)) = name.split_once('.') else {
                bail!("write a CRD's full name, such as widgets.example.com, instead of {name}")
            };
            selection
                .keys
                .push(format!("{}{CRDS}/{name}", selection.root));
            selection
                .prefixes
                .push(format!("{}{group}/{plural}/", selection.root));
        }
        Ok(selection)
    }

    /// Fails if the selection has keys whose old values must never be written.
    pub fn check_writable(&self) -> anyhow::Result<()> {
        let covers = |own: &str| self.prefixes.iter().any(|prefix| own.starts_with(prefix));
        let is_own = |name: &String| name.starts_with(OWN_PREFIX) || name == COMPACTOR_KEY;
        ensure!(
            !covers(OWN_PREFIX)
                && !covers(COMPACTOR_KEY)
                && !self.keys.iter().chain(&self.prefixes).any(is_own),
            "the selection includes {OWN_PREFIX} or {COMPACTOR_KEY}, which belong to the store as a whole: name a \
             longer prefix. To take the whole cluster back, use `{TOOL} restore`"
        );
        Ok(())
    }

    /// Leaves out a kind that has a journal of its own, because the main store refuses its keys.
    /// Returns whether the selection could have had such keys, and fails if the operator has named
    /// them.
    pub fn leave_out(&mut self, kind: ObjectKind) -> anyhow::Result<bool> {
        let mut names = self.keys.iter().chain(&self.prefixes);
        ensure!(
            !names.any(|name| name.starts_with(kind.prefix())),
            "{kind} have a journal of their own, and do not come back: `{TOOL} history --kind {kind}` shows \
             their old versions"
        );
        self.moved.push(kind);
        let covers = |prefix: &String| kind.prefix().starts_with(prefix.as_str());
        let is_in_namespace = !self.namespaces.is_empty() && covers(&self.root);
        Ok(is_in_namespace || self.prefixes.iter().any(covers))
    }

    pub(super) fn is_moved(&self, key: &[u8]) -> bool {
        ObjectKind::of_key(key).is_some_and(|kind| self.moved.contains(&kind))
    }

    /// The prefix, if the selection is nothing else.
    pub fn only_prefix(&self) -> Option<&str> {
        match &self.prefixes[..] {
            [prefix] if self.keys.is_empty() && self.namespaces.is_empty() => Some(prefix),
            _ => None,
        }
    }

    /// A namespace, key or prefix that the operator has named, and that has none of these keys.
    pub(super) fn part_without(&self, items: &VersionByKey) -> Option<&str> {
        let in_namespace = |name: &str, place: KubernetesKeyParts<'_>| {
            name == if place.kind == NAMESPACES {
                place.name
            } else {
                place.namespace
            }
        };
        let namespace = self
            .namespaces
            .iter()
            .find(|it| !items.keys().any(|key| in_namespace(it, self.place(key))));
        let key = self
            .keys
            .iter()
            .find(|it| !items.contains_key(it.as_bytes()));
        let mut prefixes = self.prefixes.iter().take(self.named_prefixes);
        let prefix = prefixes.find(|it| !items.keys().any(|key| key.starts_with(it.as_bytes())));
        namespace.or(key).or(prefix).map(String::as_str)
    }

    /// Whether the selection may have this key. [`KeySelection::has`] also looks at the value.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let is_selected =
            self.names(key) || !self.namespaces.is_empty() && self.is_in_namespace(self.place(key));
        is_selected && !self.is_moved(key)
    }

    /// The key of a cluster-wide object can look like a key in a namespace, so a readable value
    /// must agree with it.
    pub(super) fn has(&self, key: &[u8], item: &KeyVersion) -> bool {
        let place = self.place(key);
        self.names(key)
            || self.is_in_namespace(place)
                && item
                    .object()
                    .is_none_or(|it| it.namespace == place.namespace)
    }

    /// Whether the operator has named exactly this key.
    pub(super) fn names_alone(&self, key: &[u8]) -> bool {
        self.keys.iter().any(|it| it.as_bytes() == key)
    }

    fn names(&self, key: &[u8]) -> bool {
        self.names_alone(key)
            || self
                .prefixes
                .iter()
                .any(|it| key.starts_with(it.as_bytes()))
    }

    fn is_in_namespace(&self, place: KubernetesKeyParts<'_>) -> bool {
        let namespace = if place.kind == NAMESPACES {
            place.name
        } else {
            place.namespace
        };
        self.namespaces.iter().any(|it| it == namespace)
    }

    /// All parts are empty if the key is not one of these API servers.
    pub(super) fn place<'a>(&self, key: &'a [u8]) -> KubernetesKeyParts<'a> {
        let parse = || {
            let path = std::str::from_utf8(key).ok()?.strip_prefix(&self.root)?;
            let (first, rest) = path.split_once('/')?;
            // The name of an API group has a dot, and the name of a resource has none.
            let rest = if first.contains('.') || first == "services" {
                rest.split_once('/')?.1
            } else {
                rest
            };
            let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
            let kind = path.strip_suffix(rest)?.strip_suffix('/')?;
            (!name.contains('/')).then_some(KubernetesKeyParts {
                kind,
                namespace,
                name,
            })
        };
        parse().unwrap_or_default()
    }

    /// The key of a cluster-wide object. With an empty name, it is the prefix of all objects of the
    /// kind.
    pub(super) fn key(&self, kind: &str, name: &str) -> Bytes {
        format!("{}{kind}/{name}", self.root).into()
    }

    pub(super) fn namespace_of(&self, key: &[u8]) -> Option<Bytes> {
        Some(self.place(key).namespace)
            .filter(|name| !name.is_empty())
            .map(|name| self.key(NAMESPACES, name))
    }

    /// The key of the CRD, if this is the key of a custom resource.
    pub(super) fn crd_of(&self, key: &[u8]) -> Option<Bytes> {
        let (group, plural) = self.place(key).kind.split_once('/')?;
        let is_built_in =
            ["services", "apiextensions.k8s.io", "apiregistration.k8s.io"].contains(&group);
        (!is_built_in).then(|| self.key(CRDS, &format!("{plural}.{group}")))
    }

    /// The keys of the namespace and of the CRD, as far as this key has them.
    pub(super) fn containers_of(&self, key: &[u8]) -> impl Iterator<Item = Bytes> + use<> {
        [self.namespace_of(key), self.crd_of(key)]
            .into_iter()
            .flatten()
    }

    pub(super) fn volume_of(&self, item: &KeyVersion) -> Option<Bytes> {
        item.object()
            .filter(|claim| !claim.volume.is_empty())
            .map(|claim| self.key(VOLUMES, &claim.volume))
    }

    /// Whether this is a namespace or a CRD, whose deletion takes other objects with it.
    pub(super) fn is_container(&self, key: &[u8]) -> bool {
        [NAMESPACES, CRDS].contains(&self.place(key).kind)
    }

    /// Whether controllers create this object in each namespace.
    pub(super) fn is_in_every_namespace(&self, key: &[u8]) -> bool {
        let place = self.place(key);
        WITH_NAMESPACE.contains(&(place.kind, place.name))
    }

    /// Whether this version is encrypted, and of a kind that always gets a deletion time before it
    /// is removed.
    pub(super) fn may_hide_deletion(&self, key: &[u8], item: &KeyVersion) -> bool {
        item.is_encrypted() && [NAMESPACES, CRDS, CLAIMS, VOLUMES].contains(&self.place(key).kind)
    }

    /// If an undelete never brings this key back, the name under which it counts such keys.
    pub(super) fn transient_kind(&self, key: &[u8], item: &KeyVersion) -> Option<&'static str> {
        // No controller makes the endpoints of a Service without a selector.
        let is_by_hand = item.object().is_some_and(|it| {
            it.owners.is_empty()
                && !it.managers.is_empty()
                && !it.managers.contains(&"kube-controller-manager".into())
        });
        match self.place(key).kind {
            "pods" => Some("pods"),
            "events" => Some("events"),
            "services/endpoints" | "endpointslices" if !is_by_hand => Some("endpoints"),
            _ => item.has_lease.then_some("keys with leases"),
        }
    }
}

impl KeyVersion {
    pub fn new(bytes: Bytes, created: Revision, modified: Revision, lease: i64) -> KeyVersion {
        KeyVersion {
            value: ParsedKubernetesValue::read(&bytes),
            bytes,
            created,
            modified,
            has_lease: lease != 0,
            is_suspect: false,
        }
    }

    pub fn of_row(row: &Row) -> KeyVersion {
        // A copy, because the row's value may be a slice that keeps a whole entry in memory.
        KeyVersion::new(
            Bytes::copy_from_slice(&row.value),
            row.create,
            row.at.main,
            row.lease,
        )
    }

    pub fn object(&self) -> Option<&KubernetesObject> {
        self.value.object()
    }

    pub fn is_encrypted(&self) -> bool {
        matches!(self.value, ParsedKubernetesValue::Encrypted(_))
    }

    pub fn is_deleting(&self) -> bool {
        self.object().is_some_and(|object| object.is_deleting)
    }

    pub fn uid(&self) -> Option<&str> {
        let uid = self.object().map(|object| &object.uid[..]);
        uid.filter(|uid| !uid.is_empty())
    }

    pub fn owners(&self) -> &[OwnerReference] {
        self.object().map_or(&[], |object| &object.owners)
    }

    /// Whether the object has owners, and all of them are Pods.
    pub fn is_of_pod(&self) -> bool {
        !self.owners().is_empty() && self.owners().iter().all(|owner| owner.kind == "Pod")
    }

    /// Whether both are versions of one object, as far as the values show it.
    pub fn is_same_object(&self, other: &KeyVersion) -> bool {
        let has_same_uid = self
            .object()
            .zip(other.object())
            .is_some_and(|(a, b)| !a.uid.is_empty() && a.uid == b.uid);
        has_same_uid || self.bytes == other.bytes
    }
}

/// A key, or a text from a value, without the characters that would control a terminal.
pub fn printable(bytes: impl AsRef<[u8]>) -> String {
    let escape = |c: char| {
        if c.is_control() {
            c.escape_default().to_string()
        } else {
            c.to_string()
        }
    };
    String::from_utf8_lossy(bytes.as_ref())
        .chars()
        .map(escape)
        .collect()
}
