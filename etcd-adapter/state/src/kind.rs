//! The kinds of Kubernetes objects that can have a journal of their own.
//!
//! Two keys say what a store lacks, so checkpoints, snapshots and archives carry them. The *marker*
//! says that the main store lacks a kind. The *label* says that the kind's own store holds nothing
//! else. Both are true in every copy. Only the nodes' catalogue says where a kind is.

use std::fmt;
use std::str::FromStr;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectKind {
    Events,
    Leases,
    Pods,
}

impl ObjectKind {
    pub const ALL: [ObjectKind; 3] = [ObjectKind::Events, ObjectKind::Leases, ObjectKind::Pods];

    pub fn name(self) -> &'static str {
        match self {
            ObjectKind::Events => "events",
            ObjectKind::Leases => "leases",
            ObjectKind::Pods => "pods",
        }
    }

    /// The keys of all objects of this kind begin with this.
    pub fn prefix(self) -> &'static str {
        match self {
            ObjectKind::Events => "/registry/events/",
            ObjectKind::Leases => "/registry/leases/",
            ObjectKind::Pods => "/registry/pods/",
        }
    }

    /// The first key above all keys with the [`ObjectKind::prefix`].
    pub fn prefix_end(self) -> &'static str {
        match self {
            ObjectKind::Events => "/registry/events0",
            ObjectKind::Leases => "/registry/leases0",
            ObjectKind::Pods => "/registry/pods0",
        }
    }

    /// The key in the main store that says that this kind has left it.
    pub fn marker_key(self) -> &'static str {
        match self {
            ObjectKind::Events => "/etcd-adapter/moved/events",
            ObjectKind::Leases => "/etcd-adapter/moved/leases",
            ObjectKind::Pods => "/etcd-adapter/moved/pods",
        }
    }

    /// The key in this kind's own store that says that the store holds only this kind.
    pub fn label_key(self) -> &'static str {
        match self {
            ObjectKind::Events => "/etcd-adapter/kind/events",
            ObjectKind::Leases => "/etcd-adapter/kind/leases",
            ObjectKind::Pods => "/etcd-adapter/kind/pods",
        }
    }

    /// The group and the resource, as the API server's `--etcd-servers-overrides` names them.
    pub fn resource(self) -> &'static str {
        match self {
            ObjectKind::Events => "/events",
            ObjectKind::Leases => "coordination.k8s.io/leases",
            ObjectKind::Pods => "/pods",
        }
    }

    /// The ports of this kind's adapter are so much higher than those of the main adapter.
    pub fn port_offset(self) -> u16 {
        match self {
            ObjectKind::Events => 100,
            ObjectKind::Leases => 200,
            ObjectKind::Pods => 300,
        }
    }

    /// Whether a request for these keys, given as etcd's requests give them, begins inside the
    /// [`ObjectKind::prefix`] or reaches into it.
    pub fn overlaps(self, key: &[u8], range_end: &[u8]) -> bool {
        let prefix = self.prefix().as_bytes();
        key.starts_with(prefix) || range_contains(key, range_end, prefix)
    }

    /// The name of the main journal and the kind, if this is the name of a kind's journal.
    pub fn of_journal(name: &str) -> Option<(&str, ObjectKind)> {
        let (main, kind) = name.rsplit_once('-')?;
        Some((main, kind.parse().ok()?))
    }

    /// The kind of the object with this key.
    pub fn of_key(key: &[u8]) -> Option<ObjectKind> {
        ObjectKind::ALL
            .into_iter()
            .find(|kind| key.starts_with(kind.prefix().as_bytes()))
    }
}

/// Whether the range from `start` to `range_end` contains `key`. Unlike a
/// [`KeyRange`](crate::mvcc::KeyRange), this needs no owned keys.
pub(crate) fn range_contains(start: &[u8], range_end: &[u8], key: &[u8]) -> bool {
    match range_end {
        b"" => key == start,
        b"\0" => key >= start,
        _ => key >= start && key < range_end,
    }
}

impl fmt::Display for ObjectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("only events, leases and pods can be split off")]
pub struct UnknownKind;

impl FromStr for ObjectKind {
    type Err = UnknownKind;

    fn from_str(text: &str) -> Result<ObjectKind, UnknownKind> {
        ObjectKind::ALL
            .into_iter()
            .find(|kind| kind.name() == text)
            .ok_or(UnknownKind)
    }
}
