//! What a rebuild knows: the answers of the nodes and the adapters, the retired logs, and the archive. Only data.

use std::collections::BTreeMap;
use std::fmt;

use crate::transfer::remote::Unheard;
use etcd_replica::summary::Summary;
use journal_client::{Description, JournalIdentity, NodeStatus};
use proto::journal::Stage;
use proto::{JournalId, Lineage, Position};

use crate::archive::store::Part;

#[derive(Debug, Clone)]
pub struct Survey {
    pub nodes: journal_client::Survey,
    /// The journal of the name, if a majority has just confirmed its leader.
    pub serving: Option<Description>,
    /// By address.
    pub adapters: BTreeMap<String, Result<Summary, Unheard>>,
    /// The adapters that are members in some copy, by name, each with its address.
    pub expected: BTreeMap<String, String>,
    /// The addresses of adapters that the operator has named.
    pub named: Vec<String>,
    pub logs: Vec<Log>,
    /// The retired logs that cannot be opened, each with the reason.
    pub damaged: Vec<(Place, String)>,
    /// `None` if there is no archive, or if it holds no journal of the name.
    pub archive: Result<Option<Archived>, String>,
}

/// The journal of the name in a retired directory.
#[derive(Debug, Clone)]
pub struct Log {
    pub place: Place,
    /// `tail` is the end of the log, and `term` the term of its last entry.
    pub description: Description,
    /// The entries from this position on may be those of a deposed leader.
    pub committed: Position,
    /// The names of the other journals in the directory.
    pub others: Vec<String>,
}

/// The latest timeline of the name in the archive.
#[derive(Debug, Clone)]
pub struct Archived {
    pub journal: Known,
    pub end: Position,
    /// Whether a replay can reach `end`.
    pub is_restorable: bool,
    /// The last part that has entries.
    pub last: Option<Part>,
}

/// A journal of the name, of which something has a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Known {
    pub identity: JournalIdentity,
    pub cluster_id: String,
    /// The other lineages that it stands in for. An adapter does not know them.
    pub replaces: Vec<Lineage>,
}

/// Where a copy is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    Log { address: String, directory: String },
    Adapter { name: String, address: String },
    Archive,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Log { address, directory } => write!(f, "the log in retired/{directory} on {address}"),
            Place::Adapter { name, address } => write!(f, "the adapter {name} ({address})"),
            Place::Archive => f.write_str("the archive"),
        }
    }
}

impl Known {
    pub fn of(it: &Description) -> Known {
        Known { identity: it.identity(), cluster_id: it.cluster_id.clone(), replaces: it.replaces.clone() }
    }

    /// Whether this is the other journal, or a replacement of it.
    pub fn continues(&self, other: &Known) -> bool {
        let (own, other) = (self.identity, other.identity);
        own == other
            || own.generation > other.generation
                && (own.lineage == other.lineage || self.replaces.contains(&other.lineage))
    }

    /// The journal that has this name on a running node.
    pub fn on(node: &NodeStatus, name: &str) -> Option<Known> {
        let mut journals = node.groups.iter().filter_map(|group| group.journal.as_ref());
        let it = journals.find(|it| it.name == name && it.stage() == Stage::Published)?;
        let key = JournalIdentity::key_of(&node.cluster_id, JournalId(it.id));
        Some(Known {
            identity: JournalIdentity { key, lineage: Lineage(it.lineage), generation: it.generation },
            cluster_id: node.cluster_id.clone(),
            replaces: it.replaces.iter().copied().map(Lineage).collect(),
        })
    }
}

impl Survey {
    /// The adapters that have answered.
    pub fn summaries(&self) -> impl Iterator<Item = (Place, &Summary)> {
        self.adapters.iter().filter_map(|(address, answer)| {
            let summary = answer.as_ref().ok()?;
            Some((Place::Adapter { name: summary.name.clone(), address: address.clone() }, summary))
        })
    }

    /// The adapters whose states are right, and belong to this journal. They hold only committed entries.
    pub fn witnesses(&self, journal: JournalIdentity) -> impl Iterator<Item = (Place, &Summary)> {
        self.summaries().filter(move |(_, it)| it.journal() == journal && !it.disagrees)
    }

    pub fn archived(&self) -> Option<&Archived> {
        self.archive.as_ref().ok()?.as_ref()
    }

    /// The journals that the adapters and the archive hold.
    pub fn copies(&self) -> impl Iterator<Item = (Place, Known)> {
        let known =
            |it: &Summary| Known { identity: it.journal(), cluster_id: it.cluster_id.clone(), replaces: vec![] };
        let archived = self.archived().map(|it| (Place::Archive, it.journal.clone()));
        self.summaries().map(move |(place, it)| (place, known(it))).chain(archived)
    }

    /// The name and address of each adapter that has not answered. Adapters count by name, because all of them may
    /// advertise one loopback address. An address whose name is unknown stands for the name.
    pub fn silent(&self) -> Vec<(String, String)> {
        let by_name = self.expected.iter().filter(|(name, _)| self.summaries().all(|(_, it)| it.name != **name));
        let mut silent: Vec<_> = by_name.map(|(name, address)| (name.clone(), address.clone())).collect();
        for address in &self.named {
            if !matches!(self.adapters.get(address), Some(Ok(_))) && silent.iter().all(|(_, other)| other != address) {
                silent.push((address.clone(), address.clone()));
            }
        }
        silent
    }

    /// The id of a filling of this name, and a number that rises while it is written.
    pub fn filling(&self, name: &str) -> Option<(u64, u64)> {
        let groups = || self.nodes.nodes.values().flatten().flat_map(|node| &node.groups);
        let journals = groups().filter_map(|group| group.journal.as_ref()).filter(|it| it.stage() == Stage::Filling);
        // A long name is cut before the suffix.
        let is_named = |listed: &str| listed.rsplit_once('.').is_some_and(|(stem, _)| name.starts_with(stem));
        let id = journals.filter(|it| is_named(&it.name)).map(|it| it.id).max()?;
        let checkpoints = groups().filter(|group| group.journal.as_ref().is_some_and(|it| it.parent == id));
        Some((id, checkpoints.map(|group| group.tail).max().unwrap_or(0)))
    }
}
