//! A pure function from old and live keys to ordered writes, and to the reasons for everything that
//! is left out.
//!
//! An owner and its dependents form a *family*, which is written in one Txn if it fits, owners
//! first. With a pause between them, the owner's controller would create the dependents anew, with
//! other UIDs. With a dependent before its owner, the garbage collector would delete the dependent.
//! No order protects a dependent from the collector's cache of absent owners
//! ([`UndeletePlan::has_objects`], and ADR 39).
//!
//! Two families never share a Txn, because an API server of Kubernetes 1.38 silently drops the rest
//! of a revision for a watcher whose buffer is full. That buffer can be as small as ten events.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etcd_state::mvcc::Revision;
use etcd_state::object::{KubernetesObject, ParsedKubernetesValue};
use proto::tool::TOOL;

use super::deleted::DeletedKeys;
use super::keys::{
    CLAIMS, CRDS, KeySelection, KeyVersion, NAMESPACES, SERVICES, VersionByKey, printable,
};

/// The most writes in one Txn, which is the default of `--max-txn-ops`.
const TXN_WRITES_MAX: usize = 128;
/// The most bytes of keys and values in a Txn of several writes. The default of
/// `--max-request-bytes` is 1.5 MiB.
const TXN_BYTES_MAX: usize = 1 << 20;
/// The kinds that give permissions to users.
const BINDINGS: [&str; 2] = ["rolebindings", "clusterrolebindings"];
/// How an operator ends deletions whose controllers were deleted too.
const RELEASE: &str = "delete the webhook configurations and APIServices whose Services are gone, set the reclaim \
    policy Retain on the volumes of the claims that are left, and then remove the finalizers of the objects that are \
    listed as `held`";

#[derive(Clone, Debug)]
pub struct PlannedWrite {
    pub key: Bytes,
    /// `None` deletes the key.
    pub value: Option<Bytes>,
    /// The write happens only if the key was last changed at this revision. 0 means that the key
    /// must not exist.
    pub revision: Revision,
}

/// One Txn.
#[derive(Debug, Default)]
pub struct PlannedTxn {
    pub writes: Vec<PlannedWrite>,
    /// The API servers need time to serve the CRDs of earlier steps.
    pub waits: bool,
}

/// Where the writes of a family may begin.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    /// No running API server watches these keys.
    AnyTxn,
    NewTxn,
    /// In a new Txn that [waits](PlannedTxn::waits).
    AfterPause,
}

/// Why a key is not written, although it differs from the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkipReason {
    BarePod,
    UnfinishedJob,
    MaybeRevoked,
    WasDeleting,
    OfPod,
    Replaced,
    ReplacedClaim,
    StillDeleting,
    NoOwner,
    NoNamespace,
    AddressInUse,
}

#[derive(Debug, Default)]
pub struct UndeletePlan {
    pub steps: Vec<PlannedTxn>,
    /// Nothing may be written unless this is empty.
    pub refusals: BTreeSet<String>,
    /// The number of keys that exist, and are left as they are.
    pub existing: usize,
    /// The number of missing keys that stay deleted, because other deletions have removed them.
    pub deleted_later: usize,
    /// The keys that an earlier run has brought back, with the revisions of their creation.
    pub restored: BTreeMap<Bytes, Revision>,
    /// The other keys that exist, and must still exist at the final check, with the revisions of
    /// their creation.
    pub kept: BTreeMap<Bytes, Revision>,
    /// The namespaces and CRDs that an exact plan writes although they were being deleted at
    /// the moment.
    pub doomed: Vec<Bytes>,
    pub skipped: BTreeMap<Bytes, SkipReason>,
    /// The objects whose deletion has not ended, with the finalizers that they wait for.
    pub held: BTreeMap<Bytes, Vec<String>>,
    /// The node ports of the Services to be created. The API servers keep the ports in use under a
    /// key of their own, which only their periodic repair brings up to date.
    pub node_ports: BTreeSet<u64>,
    /// The numbers of the skipped keys that are not listed, by kind.
    pub transient: BTreeMap<&'static str, usize>,
    /// The claims to be created whose volumes were deleted.
    pub without_volume: Vec<Bytes>,
    /// The number of Kubernetes' values to be created whose owners and deletion times cannot be
    /// read.
    pub opaque: usize,
    /// The encrypted objects that may well have a deletion time, and are to be created or get new
    /// contents.
    pub unsure: BTreeSet<Bytes>,
    /// Whether an object of Kubernetes is to be created. Any object may be an owner, because its
    /// dependents can be unselected, encrypted or in another journal. The garbage collector may then
    /// remember it as absent, and only its restart ends that.
    pub has_objects: bool,
}

impl SkipReason {
    pub fn reason(self) -> &'static str {
        match self {
            SkipReason::BarePod => "it is a Pod without a controller, and would run a second time",
            SkipReason::UnfinishedJob => {
                "it is a Job that had not finished, and would run a second time: if it should, add its key"
            }
            SkipReason::MaybeRevoked => {
                "it grants permissions, and a snapshot does not show whether they were revoked: if not, add its key"
            }
            SkipReason::WasDeleting => {
                "it was being deleted at that moment already: take an earlier moment"
            }
            SkipReason::OfPod => "it belongs to a Pod",
            SkipReason::Replaced => {
                "the key was created anew, and holds another value now: to get the old one, delete it"
            }
            SkipReason::ReplacedClaim => {
                "the claim was created anew, and deleting it can destroy its volume: to get the old claim, first set \
                 the reclaim policy Retain on that volume, and then delete the new claim"
            }
            SkipReason::StillDeleting => {
                "it is still being deleted, and can come back once it is gone"
            }
            SkipReason::NoOwner => {
                "its owner neither exists nor comes back: add the owner's key, or undelete the owner first"
            }
            SkipReason::NoNamespace => {
                "its namespace neither exists nor comes back: add --namespace, or undelete the namespace first"
            }
            SkipReason::AddressInUse => {
                "another Service has its address or node port now: delete that one, or create this one anew"
            }
        }
    }

    /// Whether the key should have come back, so that the result is partial.
    pub fn is_loss(self) -> bool {
        !matches!(
            self,
            SkipReason::BarePod | SkipReason::UnfinishedJob | SkipReason::OfPod
        )
    }
}

impl UndeletePlan {
    pub fn writes(&self) -> impl Iterator<Item = &PlannedWrite> {
        self.steps.iter().flat_map(|step| &step.writes)
    }

    /// Adds writes that should be in one Txn.
    fn add(&mut self, family: Vec<PlannedWrite>, start: Start) {
        let size =
            |write: &PlannedWrite| 2 * write.key.len() + write.value.as_ref().map_or(0, Bytes::len);
        let fits = |step: &PlannedTxn, more: &[PlannedWrite]| {
            step.writes.len() + more.len() <= TXN_WRITES_MAX
                && step.writes.iter().chain(more).map(size).sum::<usize>() <= TXN_BYTES_MAX
        };
        if start != Start::AnyTxn || !self.steps.last().is_some_and(|step| fits(step, &family)) {
            self.steps.push(PlannedTxn {
                writes: Vec::new(),
                waits: start == Start::AfterPause,
            });
        }
        for write in family {
            match self.steps.last_mut() {
                Some(step)
                    if step.writes.is_empty() || fits(step, std::slice::from_ref(&write)) =>
                {
                    step.writes.push(write);
                }
                _ => self.steps.push(PlannedTxn {
                    writes: vec![write],
                    waits: false,
                }),
            }
        }
    }
}

/// Makes the live keys of a prefix equal to the old ones. `live` must be all keys of that prefix.
pub(super) fn exact(old: &VersionByKey, live: &VersionByKey) -> UndeletePlan {
    let mut plan = UndeletePlan::default();
    for key in old.keys().chain(live.keys()).collect::<BTreeSet<_>>() {
        let then = old.get(key);
        let now = live.get(key);
        if then.or(now).is_some_and(|item| item.has_lease) {
            *plan.transient.entry("keys with leases").or_default() += 1;
        } else if then
            .zip(now)
            .is_some_and(|(then, now)| then.bytes == now.bytes && !now.has_lease)
        {
            plan.existing += 1;
        } else {
            let is_doomed = |it: &KubernetesObject| {
                it.is_deleting && ["Namespace", "CustomResourceDefinition"].contains(&&*it.kind)
            };
            plan.doomed.extend(
                then.and_then(KeyVersion::object)
                    .is_some_and(is_doomed)
                    .then(|| key.clone()),
            );
            let value = then.map(|it| it.bytes.clone());
            let revision = now.map_or(0, |it| it.modified);
            plan.add(
                vec![PlannedWrite {
                    key: key.clone(),
                    value,
                    revision,
                }],
                Start::AnyTxn,
            );
        }
    }
    plan
}

/// What the API server needs in order to decode this value. A custom resource's version is checked
/// against its CRD instead.
pub(super) fn encoding(selection: &KeySelection, key: &[u8], item: &KeyVersion) -> Option<String> {
    match &item.value {
        ParsedKubernetesValue::Encrypted(name) => Some(format!("the encryption key {name}")),
        ParsedKubernetesValue::Object(it) if selection.crd_of(key).is_none() => {
            Some(format!("the apiVersion {}", it.api_version))
        }
        ParsedKubernetesValue::Object(_) | ParsedKubernetesValue::Opaque => None,
    }
}

/// Creates the `deleted` keys that do not exist. Besides the selected keys, `live` must have the
/// namespaces, CRDs, owners and volumes of the missing ones, all Services, and samples of
/// their kinds.
pub(super) fn missing(
    selection: &KeySelection,
    old: &VersionByKey,
    deleted: &DeletedKeys,
    live: &VersionByKey,
    is_unverified: bool,
) -> UndeletePlan {
    let mut planner = Planner {
        selection,
        old,
        deleted,
        live,
        wanted: BTreeMap::new(),
        plan: UndeletePlan::default(),
    };
    planner.choose();
    let parents = planner.drop_orphans();
    planner.check(is_unverified);
    planner.check_containers();
    planner.order(&parents);
    planner.plan
}

struct Planner<'a> {
    selection: &'a KeySelection,
    old: &'a VersionByKey,
    deleted: &'a DeletedKeys,
    live: &'a VersionByKey,
    /// The keys to create.
    wanted: BTreeMap<&'a Bytes, &'a KeyVersion>,
    plan: UndeletePlan,
}

/// For each old key, the old keys of its owners.
type Parents<'a> = BTreeMap<&'a Bytes, Vec<&'a Bytes>>;

impl<'a> Planner<'a> {
    /// Decides about each key, as far as its owners do not matter.
    fn choose(&mut self) {
        let Planner {
            selection,
            old,
            live,
            ..
        } = *self;
        let services = live
            .iter()
            .filter(|(key, _)| selection.place(key).kind == SERVICES);
        let services = services.filter_map(|(_, item)| item.object());
        let addresses: BTreeSet<_> = services.clone().flat_map(|it| &it.addresses).collect();
        let ports: BTreeSet<_> = services.flat_map(|it| &it.node_ports).collect();
        for (key, item) in old {
            if !self.deleted.contains(key) {
                self.leave(key, item);
                continue;
            }
            let is_taken = item.object().is_some_and(|it| {
                it.addresses.iter().any(|it| addresses.contains(it))
                    || it.node_ports.iter().any(|it| ports.contains(it))
            });
            let is_bare = !item.owners().iter().any(|owner| owner.is_controller);
            // A new namespace or CRD serves as well as the old one, and so does what
            // controllers put into it.
            let place = selection.place(key);
            let is_routine = selection.is_container(key) || selection.is_in_every_namespace(key);
            if item.is_deleting() && selection.is_container(key) {
                self.plan.refusals.insert(format!(
                    "{} was being deleted at that moment already, and would be deleted again: find the position of \
                     its change `deleting` with `{TOOL} history`, and pass it as --at, or take an older snapshot",
                    printable(key)
                ));
            }
            let skip = match (live.get(key), selection.transient_kind(key, item)) {
                (None, Some("pods")) if is_bare => SkipReason::BarePod,
                (None, Some(kind)) => {
                    *self.plan.transient.entry(kind).or_default() += 1;
                    continue;
                }
                (None, None) if item.is_deleting() => SkipReason::WasDeleting,
                (None, None) if is_taken => SkipReason::AddressInUse,
                (None, None) => match self.risk(key, item) {
                    Some(skip) => skip,
                    None => {
                        self.wanted.insert(key, item);
                        continue;
                    }
                },
                (Some(now), None) if now.is_deleting() && !item.is_deleting() => {
                    SkipReason::StillDeleting
                }
                (Some(now), None)
                    if now.created != item.created && !now.is_same_object(item) && !is_routine =>
                {
                    if place.kind == CLAIMS {
                        SkipReason::ReplacedClaim
                    } else {
                        SkipReason::Replaced
                    }
                }
                (Some(now), transient) => {
                    self.plan.existing += 1;
                    if transient.is_none() && !now.is_deleting() {
                        let is_restored = now.created != item.created && now.is_same_object(item);
                        let keys = if is_restored {
                            &mut self.plan.restored
                        } else {
                            &mut self.plan.kept
                        };
                        keys.insert(key.clone(), now.created);
                    }
                    continue;
                }
            };
            self.plan.skipped.insert(key.clone(), skip);
        }
    }

    /// Counts a key that the chosen deletions have not touched.
    fn leave(&mut self, key: &Bytes, item: &KeyVersion) {
        let is_lasting = self.selection.transient_kind(key, item).is_none();
        let Some(now) = self.live.get(key) else {
            self.plan.deleted_later += usize::from(is_lasting);
            return;
        };
        self.plan.existing += 1;
        if is_lasting && !now.is_deleting() {
            self.plan.kept.insert(key.clone(), now.created);
        }
    }

    /// Why this object comes back only if the operator names its key.
    fn risk(&self, key: &[u8], item: &KeyVersion) -> Option<SkipReason> {
        let kind = self.selection.place(key).kind;
        if self.selection.names_alone(key) {
            None
        } else if kind == "jobs" && !item.object().is_some_and(|job| job.is_finished) {
            // Its Pods do not come back, and they may have done their work since the moment.
            Some(SkipReason::UnfinishedJob)
        } else if BINDINGS.contains(&kind) && matches!(self.deleted, DeletedKeys::Unknown) {
            Some(SkipReason::MaybeRevoked)
        } else {
            None
        }
    }

    /// Drops the objects that Kubernetes would delete again. The garbage collector keeps an object
    /// while any of its owners exists. Objects that own each other stay, because nothing drops the
    /// first of them.
    fn drop_orphans(&mut self) -> Parents<'a> {
        let Planner {
            selection,
            old,
            live,
            ..
        } = *self;
        let then = OwnerLookup::among(selection, old);
        let now = OwnerLookup::among(selection, live);
        let parents: Parents<'a> = old
            .iter()
            .map(|(key, item)| (key, then.of(key, item)))
            .collect();
        loop {
            let why = |key: &Bytes, item: &KeyVersion| {
                let has_owner = parents[key]
                    .iter()
                    .any(|owner| self.wanted.contains_key(owner))
                    || now
                        .of(key, item)
                        .iter()
                        .any(|owner| !live[*owner].is_deleting());
                if selection
                    .namespace_of(key)
                    .is_some_and(|namespace| self.future(&namespace).is_none())
                {
                    Some(SkipReason::NoNamespace)
                } else if has_owner || item.owners().is_empty() {
                    None
                } else if item.is_of_pod() {
                    Some(SkipReason::OfPod)
                } else {
                    Some(SkipReason::NoOwner)
                }
            };
            let dropped: Vec<_> = self
                .wanted
                .iter()
                .filter_map(|(key, item)| Some((*key, why(key, item)?)))
                .collect();
            if dropped.is_empty() {
                break;
            }
            for (key, skip) in dropped {
                self.wanted.remove(key);
                self.plan.skipped.insert(key.clone(), skip);
            }
        }
        parents
    }

    /// What a key holds after the writes.
    fn future(&self, key: &Bytes) -> Option<&'a KeyVersion> {
        self.live.get(key).or_else(|| self.wanted.get(key).copied())
    }

    /// Finds the reasons to write nothing at all.
    fn check(&mut self, is_unverified: bool) {
        let Planner {
            selection,
            old,
            live,
            ..
        } = *self;
        let known: BTreeSet<_> = live
            .iter()
            .map(|(key, item)| (selection.place(key).kind, encoding(selection, key, item)))
            .collect();
        // What an interrupted run has written does not count, so that the same command works again.
        let is_restored = |key: &Bytes, now: &KeyVersion| {
            old.get(key)
                .is_some_and(|then| then.created != now.created && then.bytes == now.bytes)
        };
        let inhabited: BTreeSet<_> = live
            .iter()
            .filter(|(key, now)| !is_restored(key, now))
            .map(|(key, _)| selection.place(key).kind)
            .collect();
        let mut refusals = Vec::new();
        for (key, item) in &self.wanted {
            let kind = selection.place(key).kind;
            if kind.is_empty() {
                let is_kubernetes = matches!(item.value, ParsedKubernetesValue::Encrypted(_));
                if is_kubernetes || item.object().is_some_and(|it| !it.uid.is_empty()) {
                    refusals
                        .push("objects of Kubernetes lie outside --etcd-prefix: pass their API servers' prefix".into());
                }
                continue;
            }
            self.plan.has_objects = true;
            self.plan.opaque += usize::from(item.object().is_none());
            for key in selection.containers_of(key).chain([(*key).clone()]) {
                let future = self.future(&key);
                if future.is_some_and(|it| it.is_suspect || selection.may_hide_deletion(&key, it)) {
                    self.plan.unsure.insert(key);
                }
            }
            if selection
                .volume_of(item)
                .is_some_and(|volume| live.get(&volume).is_none_or(KeyVersion::is_deleting))
            {
                self.plan.without_volume.push((*key).clone());
            }
            let ports = item.object().into_iter().flat_map(|it| &it.node_ports);
            self.plan.node_ports.extend(ports);
            if let Some(crd) = selection.crd_of(key) {
                let version = item
                    .object()
                    .and_then(|it| Some(it.api_version.split_once('/')?.1.to_owned()));
                let name = printable(&crd);
                let found = self.future(&crd);
                match (found.map(KeyVersion::object), version) {
                    (None, _) => refusals.push(format!("the CRD of {kind} is missing: add the key {name}")),
                    (Some(Some(it)), Some(version)) if !it.versions.contains(&version) => refusals.push(format!(
                        "objects are stored in the version {version}, which {name} no longer has: add that version to \
                         the CRD first"
                    )),
                    _ => {}
                }
            }
            let needed = encoding(selection, key, item);
            if let Some(needed) = needed
                .as_ref()
                .filter(|_| !known.contains(&(kind, needed.clone())))
            {
                if inhabited.contains(kind) {
                    refusals.push(format!(
                        "no live value of {kind} has {needed}, and one value that the API servers cannot decode breaks \
                         all lists of its kind: let the API servers write one such value first"
                    ));
                } else if !is_unverified {
                    refusals.push(format!(
                        "the cluster has no other {kind}, so it is unknown whether the API servers can read values with \
                         {needed}: add --unverified if you have neither upgraded Kubernetes nor changed its encryption \
                         keys since the deletion. One unreadable object breaks all lists of {kind}"
                    ));
                }
            }
        }
        self.plan.refusals.extend(refusals);
    }

    /// Refuses while the deletion of a namespace or a CRD has not ended. A controller that
    /// came back would run the finalizers that are left, and these often destroy data.
    fn check_containers(&mut self) {
        let Planner {
            selection,
            old,
            deleted,
            live,
            ..
        } = *self;
        let mut containers: BTreeSet<Bytes> = self
            .wanted
            .keys()
            .flat_map(|key| selection.containers_of(key))
            .collect();
        let mut with_held = BTreeSet::new();
        for key in old.keys().filter(|key| deleted.contains(key)) {
            if selection.is_container(key) {
                containers.insert(key.clone());
            } else if let Some(now) = live.get(key).and_then(KeyVersion::object)
                && now.is_deleting
                && !now.finalizers.is_empty()
            {
                self.plan.held.insert(key.clone(), now.finalizers.clone());
                with_held.extend(selection.containers_of(key));
            }
        }
        for key in &containers {
            let name = printable(key);
            let now = live.get(key);
            let was_removed = old
                .get(key)
                .is_some_and(|then| now.is_none_or(|now| now.created != then.created));
            if now.is_some_and(KeyVersion::is_deleting) {
                self.plan.refusals.insert(format!(
                    "{name} is still terminating: wait until it is gone. If it stays, {RELEASE}. Do not force it \
                     away, because these objects would remain"
                ));
            } else if was_removed && with_held.contains(key) {
                self.plan.refusals.insert(format!(
                    "{name} was removed before its objects, and a controller that comes back would run their \
                     finalizers: create it anew for a while, {RELEASE}"
                ));
            }
        }
    }

    /// Packs the families into Txns: CRDs, namespaces, service accounts, other objects, and
    /// opaque values.
    fn order(&mut self, parents: &Parents<'a>) {
        let selection = self.selection;
        let keys: Vec<&Bytes> = self.wanted.keys().copied().collect();
        let index = |key: &Bytes| keys.binary_search(&key).ok();
        let mut ranks = Vec::new();
        let mut edges = Vec::new();
        for (number, key) in keys.iter().enumerate() {
            let place = selection.place(key);
            let namespace = selection
                .namespace_of(key)
                .filter(|_| selection.is_in_every_namespace(key));
            let namespace = namespace.and_then(|namespace| index(&namespace));
            let owners = parents[key].iter().filter_map(|owner| index(owner));
            edges.extend(owners.chain(namespace).map(|owner| (owner, number)));
            ranks.push(match place.kind {
                CRDS => Rank::Definition,
                NAMESPACES => Rank::Namespace,
                _ if namespace.is_some() => Rank::Namespace,
                _ if self.wanted[key].object().is_none() => Rank::Opaque,
                "serviceaccounts" => Rank::Account,
                _ => Rank::Object,
            });
        }
        let mut families = families(keys.len(), &edges);
        let rank = |family: &Vec<usize>| {
            let ranks = family.iter().map(|member| ranks[*member]);
            ranks
                .clone()
                .filter(|rank| *rank <= Rank::Namespace)
                .min()
                .or(ranks.max())
        };
        families.sort_by_cached_key(rank);
        let mut previous = None;
        for family in families {
            let is_kubernetes =
                |member: &usize| self.old[keys[*member]].value != ParsedKubernetesValue::Opaque;
            let start = if previous == Some(Rank::Definition) && rank(&family) != previous {
                Start::AfterPause
            } else if family.iter().any(is_kubernetes) {
                Start::NewTxn
            } else {
                Start::AnyTxn
            };
            previous = rank(&family);
            let write = |key: &Bytes| PlannedWrite {
                key: key.clone(),
                value: Some(self.old[key].bytes.clone()),
                revision: 0,
            };
            let writes = family.iter().map(|member| write(keys[*member])).collect();
            self.plan.add(writes, start);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Definition,
    Namespace,
    /// A controller deletes a token's Secret if its service account does not exist.
    Account,
    Object,
    /// These come last, because any other object may be their owner.
    Opaque,
}

/// The connected components of a graph whose edges lead from owners to dependents. Within each,
/// owners come first, and the members of cycles come last, with their dependents.
fn families(count: usize, edges: &[(usize, usize)]) -> Vec<Vec<usize>> {
    let mut dependents = vec![Vec::new(); count];
    let mut relatives = vec![Vec::new(); count];
    let mut waiting = vec![0usize; count];
    for &(owner, dependent) in edges {
        dependents[owner].push(dependent);
        relatives[owner].push(dependent);
        relatives[dependent].push(owner);
        waiting[dependent] += 1;
    }
    let mut turns = vec![usize::MAX; count];
    let mut ready: Vec<_> = (0..count).filter(|node| waiting[*node] == 0).collect();
    let mut turn = 0;
    while let Some(&node) = ready.get(turn) {
        turns[node] = turn;
        turn += 1;
        for &dependent in &dependents[node] {
            waiting[dependent] -= 1;
            ready.extend((waiting[dependent] == 0).then_some(dependent));
        }
    }
    let mut is_seen = vec![false; count];
    let mut families = Vec::new();
    for first in 0..count {
        let mut family = Vec::new();
        let mut next = vec![first];
        while let Some(node) = next.pop() {
            if !std::mem::replace(&mut is_seen[node], true) {
                family.push(node);
                next.extend(&relatives[node]);
            }
        }
        family.sort_by_key(|node| turns[*node]);
        families.extend((!family.is_empty()).then_some(family));
    }
    families
}

/// Finds the keys that owner references lead to.
pub(super) struct OwnerLookup<'a> {
    selection: &'a KeySelection,
    /// By `NAMESPACE/NAME`.
    by_name: BTreeMap<String, Vec<(&'a Bytes, &'a KeyVersion)>>,
}

impl<'a> OwnerLookup<'a> {
    pub fn among(selection: &'a KeySelection, items: &'a VersionByKey) -> OwnerLookup<'a> {
        let mut by_name: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (key, item) in items {
            let place = selection.place(key);
            by_name
                .entry(format!("{}/{}", place.namespace, place.name))
                .or_default()
                .push((key, item));
        }
        OwnerLookup { selection, by_name }
    }

    pub fn of(&self, key: &[u8], item: &KeyVersion) -> Vec<&'a Bytes> {
        let mut found = Vec::new();
        let namespaces = BTreeSet::from(["", self.selection.place(key).namespace]);
        for owner in item.owners() {
            // An opaque value hides its UID, so compare the kind with the resource, which is its
            // plural.
            let stem = owner.kind.to_lowercase();
            let is_owner = |(key, item): &&(&Bytes, &KeyVersion)| match item.object() {
                Some(object) => object.uid == owner.uid,
                None => {
                    let resource = self
                        .selection
                        .place(key)
                        .kind
                        .rsplit('/')
                        .next()
                        .unwrap_or_default();
                    resource.starts_with(stem.trim_end_matches('y'))
                }
            };
            let named = namespaces
                .iter()
                .filter_map(|namespace| self.by_name.get(&format!("{namespace}/{}", owner.name)));
            found.extend(named.flatten().filter(is_owner).map(|(key, _)| *key));
        }
        found
    }
}
