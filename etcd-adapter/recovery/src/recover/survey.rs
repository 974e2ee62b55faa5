//! What a recovery knows: the answers of the nodes and the adapters, their logs, and the other
//! copies. Only data.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use etcd_replica::summary::StoreSummary;
use etcd_state::kind::ObjectKind;
use journal_client::{JournalDescription, JournalIdentity, NodeStatus};
use proto::journal::{GroupStatus, Stage};
use proto::{BranchMark, JournalId, Lineage, ListedJournalName, NodeId, NodeKind, Position};

use crate::archive::store::{ArchivePart, Timeline};
use crate::transfer::remote::AdapterSummaryFetchError;

#[derive(Debug, Clone)]
pub struct RecoverySurvey {
    pub nodes: journal_client::NodeSurvey,
    /// The journal of the name, if a majority has just confirmed its tail.
    pub serving: Option<JournalDescription>,
    /// By address.
    pub adapters: BTreeMap<String, Result<StoreSummary, AdapterSummaryFetchError>>,
    /// The addresses at which the adapter of another journal answers, each with that journal's
    /// name. They are not among `adapters`.
    pub other_adapters: BTreeMap<String, String>,
    /// The adapters that are members in some copy, by name, each with its address.
    pub expected: BTreeMap<String, String>,
    /// The names of those that are not stopped in some copy.
    pub running: BTreeSet<String>,
    /// The names of the members of the program `etcd` in the sources that were read, by the
    /// addresses of their nodes.
    pub members: BTreeMap<String, String>,
    /// The addresses of adapters that the operator has named. While no copy lists the adapters, the
    /// hints count too.
    pub named: Vec<String>,
    /// The stores and snapshots that the operator has named.
    pub stores: Vec<(CopyLocation, StoreSummary)>,
    pub logs: Vec<SurveyedLog>,
    /// The logs that cannot be opened, each with the reason.
    pub damaged: Vec<(CopyLocation, String)>,
    /// The branches of the name in the archive. Usually there is one, if there is an archive.
    pub archive: Result<Vec<SurveyedTimeline>, String>,
    /// The times of the last committed entries of the logs that a later journal may have replaced.
    pub log_times: BTreeMap<CopyLocation, u64>,
    /// The copies that contradict other copies of their journal, each with the reason.
    pub forked: BTreeMap<CopyLocation, String>,
    /// The pairs of copies in which a replay or a comparison of entries has found a difference.
    pub differing: BTreeSet<(CopyLocation, CopyLocation)>,
    /// After a fork, the copy that the operator has named.
    pub chosen: Option<CopyLocation>,
    /// After a fork, the copies of the branches that do not continue, each with the position below
    /// which it is known to have the chosen branch. They are no witness, and only that beginning
    /// of a log may be a source.
    pub apart: BTreeMap<CopyLocation, Position>,
}

impl Default for RecoverySurvey {
    fn default() -> RecoverySurvey {
        RecoverySurvey {
            nodes: Default::default(),
            serving: None,
            adapters: BTreeMap::new(),
            other_adapters: BTreeMap::new(),
            expected: BTreeMap::new(),
            running: BTreeSet::new(),
            members: BTreeMap::new(),
            named: Vec::new(),
            stores: Vec::new(),
            logs: Vec::new(),
            damaged: Vec::new(),
            archive: Ok(Vec::new()),
            log_times: BTreeMap::new(),
            forked: BTreeMap::new(),
            differing: BTreeSet::new(),
            chosen: None,
            apart: BTreeMap::new(),
        }
    }
}

/// The journal of the name in a node's data directory.
#[derive(Debug, Clone)]
pub struct SurveyedLog {
    pub location: CopyLocation,
    /// Whether a node runs on this log.
    pub is_running: bool,
    /// Whether it lies in a retired directory of its node.
    pub is_retired: bool,
    /// `tail` is the end of the log, and `term` the term of its last entry.
    pub description: JournalDescription,
    /// The entries from this position on may be those of a deposed leader.
    pub committed: Position,
    /// The last mark of each of its latest terms, committed or not.
    pub marks: Vec<BranchMark>,
    /// The names of the other journals in the directory.
    pub others: Vec<String>,
}

/// A timeline of the name in the archive that no other has ended.
#[derive(Debug, Clone)]
pub struct SurveyedTimeline {
    pub journal: SurveyedJournal,
    pub end: Position,
    /// Whether a replay can reach `end`.
    pub is_restorable: bool,
    /// The last part that has entries.
    pub last: Option<ArchivePart>,
    /// The mark at the end of that part.
    pub mark: Option<BranchMark>,
    /// The generations of all timelines of its nodes.
    pub generations: Vec<u64>,
    /// See [`UnendedTimeline::copied_ms`](crate::archive::branches::UnendedTimeline::copied_ms).
    pub copied_ms: Option<u64>,
}

impl SurveyedTimeline {
    pub fn location(&self) -> CopyLocation {
        CopyLocation::Archive(self.journal.identity.into())
    }

    /// The time of its last entry, or 0.
    pub fn time_ms(&self) -> u64 {
        self.last.as_ref().map_or(0, |part| part.time_ms)
    }
}

/// A journal of the name, of which something has a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SurveyedJournal {
    pub identity: JournalIdentity,
    pub cluster_id: String,
    /// The other lineages that it stands in for. An adapter does not know them.
    pub replaces: Vec<Lineage>,
}

/// Where a copy is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum CopyLocation {
    /// `directory` is the name below `retired` that the log has, or gets when its node retires.
    Log {
        name: String,
        address: String,
        directory: String,
    },
    Adapter {
        name: String,
        address: String,
    },
    Archive(Timeline),
    /// A file or a directory on this machine.
    Given(String),
}

impl CopyLocation {
    /// The log that the node at this address runs on.
    pub fn running(address: &str, node: &NodeStatus) -> CopyLocation {
        CopyLocation::Log {
            name: node.name.clone(),
            address: address.to_owned(),
            directory: directory_of(node),
        }
    }

    /// Whether the operator may mean this copy by `text`.
    pub fn is_named(&self, text: &str) -> bool {
        match self {
            CopyLocation::Log {
                name,
                address,
                directory,
            } => [name, address, directory].iter().any(|it| *it == text),
            CopyLocation::Adapter { name, address } => name == text || address == text,
            CopyLocation::Archive(timeline) => text == "archive" || text == timeline.to_string(),
            CopyLocation::Given(path) => path == text,
        }
    }
}

impl fmt::Display for CopyLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CopyLocation::Log { name, address, .. } => write!(f, "the node {name} ({address})"),
            CopyLocation::Adapter { name, address } => write!(f, "the adapter {name} ({address})"),
            CopyLocation::Archive(timeline) => write!(f, "the archive ({timeline})"),
            CopyLocation::Given(path) => f.write_str(path),
        }
    }
}

impl SurveyedJournal {
    pub fn of(it: &JournalDescription) -> SurveyedJournal {
        SurveyedJournal {
            identity: it.identity(),
            cluster_id: it.cluster_id.clone(),
            replaces: it.replaces.clone(),
        }
    }

    fn in_summary(it: &StoreSummary) -> SurveyedJournal {
        SurveyedJournal {
            identity: it.journal(),
            cluster_id: it.cluster_id.clone(),
            replaces: Vec::new(),
        }
    }

    /// Whether this is the other journal, or a replacement of it.
    pub fn continues(&self, other: &SurveyedJournal) -> bool {
        let own = self.identity;
        let other = other.identity;
        own == other
            || own.generation > other.generation
                && (own.lineage == other.lineage || self.replaces.contains(&other.lineage))
    }

    /// The journal that has this name on a running node.
    pub fn on(node: &NodeStatus, name: &str) -> Option<SurveyedJournal> {
        let it = group_on(node, name)?.journal.as_ref()?;
        let key = JournalIdentity::key_of(&node.cluster_id, JournalId(it.id));
        Some(SurveyedJournal {
            identity: JournalIdentity {
                key,
                lineage: Lineage(it.lineage),
                generation: it.generation,
            },
            cluster_id: node.cluster_id.clone(),
            replaces: it.replaces.iter().copied().map(Lineage).collect(),
        })
    }
}

/// The name of the main journal, given that name or the name of a kind's journal.
pub fn main_of(name: &str) -> &str {
    ObjectKind::of_journal(name).map_or(name, |(main, _)| main)
}

/// Whether a node holds a later main journal than the `working` nodes, or a later journal of one of
/// its kinds. `name` is any of these journals.
pub fn is_ahead(node: &NodeStatus, working: &[&NodeStatus], name: &str) -> bool {
    let main = main_of(name);
    let of_kinds = ObjectKind::ALL.map(|kind| format!("{main}-{kind}"));
    let mut names = of_kinds.iter().map(String::as_str).chain([main]);
    names.any(|name| {
        let generation =
            |node: &NodeStatus| SurveyedJournal::on(node, name).map(|it| it.identity.generation);
        let latest = working.iter().filter_map(|&it| generation(it)).max();
        latest.is_some() && generation(node) > latest
    })
}

/// The name that a node's data gets when the node retires.
pub fn directory_of(node: &NodeStatus) -> String {
    format!("{}-{}", node.cluster_id, NodeId(node.node_id))
}

/// A node's replica of the journal that has this name.
pub fn group_on<'a>(node: &'a NodeStatus, name: &str) -> Option<&'a GroupStatus> {
    let has_name = |group: &&GroupStatus| {
        group
            .journal
            .iter()
            .any(|it| it.name == name && it.stage() == Stage::Published)
    };
    node.groups.iter().find(has_name)
}

impl RecoverySurvey {
    /// The nodes that have answered, by address.
    pub fn answers(&self) -> impl Iterator<Item = (&str, &NodeStatus)> {
        self.nodes
            .nodes
            .iter()
            .filter_map(|(address, it)| Some((address.as_str(), it.as_ref().ok()?)))
    }

    /// Whether the nodes belong to members of the program `etcd`. If no node answers, the states
    /// tell.
    pub fn has_members(&self) -> bool {
        if self.answers().next().is_none() {
            return self.summaries().any(|(_, it)| !it.members.is_empty());
        }
        // A standalone node may have voted beside members, and be the only one that is left.
        self.answers().any(|(_, node)| {
            let mut listed = node.membership.iter().flat_map(|it| &it.nodes);
            node.kind() == NodeKind::Managed || listed.any(|it| it.kind() == NodeKind::Managed)
        })
    }

    /// The name of the member whose node has this address.
    pub fn member_at(&self, address: &str) -> Option<&str> {
        let mut lists = self.summaries().map(|(_, it)| &it.members);
        let name = lists.find_map(|members| members.get(address));
        name.or(self.members.get(address)).map(String::as_str)
    }

    /// The adapters that have answered, and the given stores and snapshots.
    pub fn summaries(&self) -> impl Iterator<Item = (CopyLocation, &StoreSummary)> {
        let adapters = self.adapters.iter().filter_map(|(address, answer)| {
            let summary = answer.as_ref().ok()?;
            Some((
                CopyLocation::Adapter {
                    name: summary.name.clone(),
                    address: address.clone(),
                },
                summary,
            ))
        });
        self.stores
            .iter()
            .map(|(location, it)| (location.clone(), it))
            .chain(adapters)
    }

    /// Those of them whose states are right, and belong to this journal. They hold only committed
    /// entries.
    pub fn witnesses(
        &self,
        journal: JournalIdentity,
    ) -> impl Iterator<Item = (CopyLocation, &StoreSummary)> {
        self.summaries().filter(move |(location, it)| {
            it.journal() == journal && !it.disagrees && !self.apart.contains_key(location)
        })
    }

    /// The last marks of the states and of the archive, as far as they belong to this journal.
    pub fn marks(&self, journal: JournalIdentity) -> Vec<(CopyLocation, BranchMark)> {
        let states = self
            .witnesses(journal)
            .filter_map(|(location, it)| Some((location, BranchMark::from(*it.marks.last()?))));
        states
            .chain(
                self.archive_of(journal)
                    .and_then(|it| Some((it.location(), it.mark?))),
            )
            .collect()
    }

    pub fn logs_of(&self, journal: JournalIdentity) -> impl Iterator<Item = &SurveyedLog> {
        self.logs.iter().filter(move |log| {
            log.description.identity() == journal && !self.apart.contains_key(&log.location)
        })
    }

    pub fn archived(&self) -> impl Iterator<Item = &SurveyedTimeline> {
        self.archive.iter().flatten()
    }

    pub fn archive_of(&self, journal: JournalIdentity) -> Option<&SurveyedTimeline> {
        self.archived()
            .find(|it| it.journal.identity == journal && !self.apart.contains_key(&it.location()))
    }

    /// The time of a copy's last entry, or 0 if it is not known.
    pub fn written_ms(&self, location: &CopyLocation) -> u64 {
        let states = self
            .summaries()
            .map(|(location, it)| (location, it.time_ms));
        let archived = self.archived().map(|it| (it.location(), it.time_ms()));
        let logs = self.log_times.clone();
        let found = states
            .chain(archived)
            .chain(logs)
            .find(|it| it.0 == *location);
        found.map_or(0, |(_, time_ms)| time_ms)
    }

    /// The logs of running nodes whose journal is closed, but still has the name.
    pub fn closed(&self) -> impl Iterator<Item = &SurveyedLog> {
        self.logs
            .iter()
            .filter(|log| log.is_running && log.description.closed)
    }

    /// Whether this journal works, or is closed and still has the name. Each survey then compares
    /// the copies with it.
    pub fn is_on_nodes(&self, journal: JournalIdentity) -> bool {
        let closed = self.closed().map(|log| &log.description);
        let mut journals = self.serving.iter().chain(closed);
        journals.any(|it| it.identity() == journal)
    }

    /// How far each copy of this journal shows that its branch has come, also if it is set apart.
    pub fn ends(&self, journal: JournalIdentity) -> Vec<(CopyLocation, Position)> {
        let mut ends = Vec::new();
        for (location, it) in self.summaries().filter(|(_, it)| it.journal() == journal) {
            ends.push((location, Position(it.applied.max(it.served.unwrap_or(0)))));
        }
        let logs = self.logs.iter();
        for log in logs.filter(|log| log.description.identity() == journal) {
            ends.push((log.location.clone(), log.description.tail));
        }
        let archived = self.archived().filter(|it| it.journal.identity == journal);
        ends.extend(archived.map(|it| (it.location(), it.end)));
        ends
    }

    /// Whether a node knows that this journal is closed.
    pub fn is_closed(&self, journal: JournalIdentity) -> bool {
        self.logs_of(journal)
            .any(|log| log.description.closed && log.committed == log.description.tail)
    }

    /// Every copy of a journal of this name.
    pub fn copies(&self, name: &str) -> Vec<(CopyLocation, SurveyedJournal)> {
        let running = self.answers().filter_map(|(at, node)| {
            Some((
                CopyLocation::running(at, node),
                SurveyedJournal::on(node, name)?,
            ))
        });
        let mut all: Vec<_> = running.collect();
        all.extend(
            self.summaries()
                .map(|(location, it)| (location, SurveyedJournal::in_summary(it))),
        );
        all.extend(
            self.archived()
                .map(|it| (it.location(), it.journal.clone())),
        );
        // Retired directories are never deleted, so they may hold a cluster that the operator has
        // given up.
        let counts = |(location, log): &(CopyLocation, SurveyedJournal)| {
            self.logs
                .iter()
                .any(|it| it.location == *location && !it.is_retired)
                || all.is_empty()
                || all
                    .iter()
                    .any(|(_, it)| it.continues(log) || log.continues(it))
        };
        let stopped = self.logs.iter().filter(|log| !log.is_running);
        let stopped: Vec<_> = stopped
            .map(|log| (log.location.clone(), SurveyedJournal::of(&log.description)))
            .filter(counts)
            .collect();
        all.extend(stopped);
        all
    }

    /// The silent adapters that have not left, and that the operator has not given up.
    pub fn missing(&self) -> Vec<(String, String)> {
        self.silent()
            .into_iter()
            .filter(|(name, address)| !self.nodes.is_gone(name, address))
            .filter(|(name, address)| !self.has_left(name, address))
            .collect()
    }

    /// Whether a silent adapter is stopped by all evidence: a running adapter has seen it stop, no
    /// copy has it running, and its machine says that nothing listens.
    ///
    /// A recovery does not wait for it. It could hold an acknowledged write that the copies lack
    /// only if it had both started and stopped while that running adapter was cut off. So could an
    /// adapter that no copy knows. The report still names it as unheard.
    pub fn has_left(&self, name: &str, address: &str) -> bool {
        // An address that several adapters advertise, as on loopback, says nothing about one.
        let owners = self.expected.values().filter(|it| *it == address).count();
        let is_closed = matches!(
            self.adapters.get(address),
            Some(Err(AdapterSummaryFetchError::Closed(_)))
        );
        let is_named = self.named.iter().any(|it| it == address);
        let mut running = self.adapters.values().flatten();
        running.any(|witness| witness.departed.contains(name))
            && !self.running.contains(name)
            && is_closed
            && owners == 1
            && !is_named
    }

    /// A member whose node answers, and whose adapter is [missing](RecoverySurvey::missing).
    pub fn silent_running_member(&self) -> Option<&str> {
        let missing = self.missing();
        let mut running = self.answers().filter_map(|(at, _)| self.member_at(at));
        running.find(|member| missing.iter().any(|(name, _)| name == member))
    }

    /// The name and address of each adapter that has not answered. Adapters count by name, because
    /// all of them may advertise one loopback address. An address whose name is unknown stands for
    /// the name.
    pub fn silent(&self) -> Vec<(String, String)> {
        let by_name = self
            .expected
            .iter()
            .filter(|(name, _)| self.summaries().all(|(_, it)| it.name != **name));
        let mut silent: Vec<_> = by_name
            .map(|(name, address)| (name.clone(), address.clone()))
            .collect();
        for address in &self.named {
            if !matches!(self.adapters.get(address), Some(Ok(_)))
                && silent.iter().all(|(_, other)| other != address)
            {
                silent.push((address.clone(), address.clone()));
            }
        }
        silent
    }

    /// The id of a filling of this name, and a number that rises while it is written.
    pub fn filling(&self, name: &str) -> Option<(u64, u64)> {
        let groups = || {
            self.nodes
                .nodes
                .values()
                .flatten()
                .flat_map(|node| &node.groups)
        };
        let journals = groups()
            .filter_map(|group| group.journal.as_ref())
            .filter(|it| it.stage() == Stage::Filling);
        let id = journals
            .filter(|it| ListedJournalName::parse(&it.name).belongs_to(name))
            .map(|it| it.id)
            .max()?;
        let checkpoints =
            groups().filter(|group| group.journal.as_ref().is_some_and(|it| it.parent == id));
        Some((id, checkpoints.map(|group| group.tail).max().unwrap_or(0)))
    }
}
