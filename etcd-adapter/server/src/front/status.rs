//! One view of the whole system: nodes, adapters, partitions and the archive. An adapter's status
//! page and the subcommand `status` both show a [`SystemStatus`].
//!
//! The page needs no login, so nothing here may depend on the names of keys. A partition's prefixes
//! are such names, and are left out. For the page, an adapter asks only the nodes. It knows the
//! other adapters from the status reports that they write to the journal. The subcommand asks each
//! adapter for its own [`AdapterReport`], too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use etcd_replica::Replica;
use etcd_replica::summary::{address_of, moved_names};
use etcd_state::command::AlarmKind;
use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::{Member, MvccState};
use journal_view::format::age;
use journal_view::live::PollResult;
use journal_view::{ClusterView, JournalView, NodeAnswers, NodeView, StatusVerdict};
use proto::{NodeId, Trouble};
use serde::{Deserialize, Serialize};

use super::health::HealthResponder;
use super::kinds::{KindStatus, account_for_kinds};

/// Time without an entry after which an adapter counts as down. A running adapter writes one at
/// least once a second.
const SILENT_MAX: Duration = Duration::from_secs(3);
/// The age of the archive from which it is a problem, in milliseconds. The alert `ArchiveBehind`
/// has the same limit.
const ARCHIVE_AGE_MAX_MS: u64 = 600_000;
const SEE_ADAPTER_DOWN: &str =
    "Start or repair the adapters, as troubleshooting/index.md describes.";

/// What one adapter knows without asking another process: the page `/adapter/status`.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct AdapterReport {
    pub journal: String,
    /// The id of the nodes' cluster. Empty while the adapter has no store.
    cluster_id: String,
    own: AdapterRow,
    /// Whether its own entries come back from the journal. That proves that writes work, and that
    /// it knows the present.
    pub is_current: bool,
    is_corrupt: bool,
    revision: i64,
    /// Whether this is a member whose archiver does not answer. Only the subcommand finds that out.
    #[serde(skip)]
    pub is_archiver_down: bool,
    /// All adapters, as the journal shows them.
    pub adapters: Vec<AdapterRow>,
    /// Empty unless the adapter has begun to serve.
    partitions: Vec<PartitionRow>,
    /// The kinds that have left this store, by name.
    pub(super) moved: Vec<String>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct AdapterRow {
    /// The member id, or 0 if it is not known yet.
    id: u64,
    /// The id of its own node, if this is a member of the program `etcd`.
    node: Option<u64>,
    pub name: String,
    pub address: String,
    pub state: AdapterReadiness,
    /// `None` unless the adapter itself has answered.
    pub troubles: Option<Vec<String>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AdapterReadiness {
    Ready,
    Learner,
    Unready,
    /// It writes nothing to the journal, although another adapter does.
    Down,
    #[default]
    Unknown,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct PartitionRow {
    pub name: String,
    pub bytes: u64,
    pub quota: Option<u64>,
    pub keys: u64,
}

#[derive(Serialize, Deserialize)]
pub struct SystemStatus {
    /// The nodes and the adapters' journal. The verdict and the problems are those of the whole
    /// system.
    #[serde(flatten)]
    pub view: ClusterView,
    pub journal: String,
    /// `None` unless an adapter that knows the present has answered.
    pub revision: Option<i64>,
    pub adapters: Vec<AdapterRow>,
    pub partitions: Vec<PartitionRow>,
    /// Says that the partitions are unknown or stale. Empty otherwise.
    pub partitions_note: String,
    /// The archive's age, as a sentence.
    pub archive: String,
    /// The kinds that have journals of their own. The verdict and the problems above cover them.
    pub kinds: Vec<KindStatus>,
    /// The kinds that have an open journal, or that the store lacks.
    #[serde(skip)]
    pub split_off: Vec<ObjectKind>,
    /// How many of the first problems are those of the nodes.
    #[serde(skip)]
    pub(super) node_problems: usize,
}

impl AdapterReport {
    pub(super) fn of(health: &HealthResponder) -> AdapterReport {
        let troubles = Some(health.troubles().iter().map(Trouble::to_string).collect());
        let own = AdapterRow {
            name: health.name.clone(),
            state: AdapterReadiness::Unready,
            troubles,
            ..AdapterRow::default()
        };
        let mut report = AdapterReport {
            journal: health.journal.clone(),
            own,
            ..AdapterReport::default()
        };
        let Some(shared) = health.store() else {
            return report;
        };
        let replica = &shared.replica;
        let summary = replica.summary().unwrap_or_default();
        report.cluster_id = summary.cluster_id;
        report.moved = replica.view.with_state(moved_names);
        report.own.id = replica.member_id.get().copied().unwrap_or_default();
        report.is_current = replica
            .proposer
            .last_applied()
            .is_some_and(|sent| sent.elapsed() < SILENT_MAX);
        report.revision = replica.view.revision();
        report.is_corrupt = replica.view.has_alarm(AlarmKind::Corrupt);
        report.adapters = adapters_in_journal(replica, report.is_current);
        if replica.is_offline {
            return report;
        }
        if replica.is_ready() && !replica.proposer.is_failed_over() {
            report.own.state = if replica.is_learner() {
                AdapterReadiness::Learner
            } else {
                AdapterReadiness::Ready
            };
        }
        let partition = |name: &str, bytes, quota, keys| PartitionRow {
            name: name.into(),
            bytes,
            quota,
            keys,
        };
        report.partitions = match replica.partitions.in_force() {
            Some(table) => table
                .all()
                .iter()
                .map(|it| partition(&it.name, it.size().bytes, it.quota, it.size().keys))
                .collect(),
            None => {
                let (bytes, keys) = replica
                    .view
                    .with_state(|state| (state.logical_bytes(), state.index().live()));
                vec![partition(
                    "(all keys)",
                    bytes,
                    shared.config.limits.quota_bytes,
                    keys,
                )]
            }
        };
        report
    }
}

fn adapters_in_journal(replica: &Replica, is_current: bool) -> Vec<AdapterRow> {
    let with_report = |state: &MvccState, member: &Member| {
        let report = member
            .producer
            .and_then(|id| state.producer(id)?.status_report);
        (member.clone(), report.is_some_and(|report| report.ready))
    };
    let members: Vec<_> = replica
        .view
        .with_state(|state| state.members().map(|it| with_report(state, it)).collect());
    let adapter = |(member, is_ready): (Member, bool)| {
        let silence = member
            .producer
            .and_then(|producer| replica.leases.lock().silent_for(producer));
        let state = match silence {
            _ if !is_current => AdapterReadiness::Unknown,
            None => AdapterReadiness::Down,
            Some(silence) if silence > SILENT_MAX => AdapterReadiness::Down,
            Some(_) if !is_ready => AdapterReadiness::Unready,
            Some(_) if member.learner => AdapterReadiness::Learner,
            Some(_) => AdapterReadiness::Ready,
        };
        let address = member
            .client_urls
            .first()
            .map_or("", |url| address_of(url))
            .to_owned();
        // A member that was added has no name until it starts.
        let name = if member.name.is_empty() {
            format!("{:x}", member.id)
        } else {
            member.name
        };
        AdapterRow {
            id: member.id,
            node: member.node.map(|node| node.0),
            name,
            address,
            state,
            troubles: None,
        }
    };
    members.into_iter().map(adapter).collect()
}

impl AdapterRow {
    /// Whether this adapter and the node are one member.
    pub fn runs(&self, node: &NodeView) -> bool {
        self.node
            .is_some_and(|id| node.node_id() == Some(NodeId(id)))
    }

    fn has(&self, trouble: Trouble) -> bool {
        self.troubles
            .iter()
            .flatten()
            .any(|it| *it == trouble.to_string())
    }
}

impl SystemStatus {
    /// `silent` has the addresses of adapters that were asked in vain, each with the reason.
    pub fn of(
        journal: &str,
        nodes: PollResult,
        reports: &[AdapterReport],
        silent: &BTreeMap<String, String>,
    ) -> SystemStatus {
        let best = reports
            .iter()
            .max_by_key(|it| (it.is_current, it.partitions.len(), it.adapters.len()));
        let adapters = combine(best, reports, silent);
        let mut view = match nodes {
            Ok(answers) => ClusterView::of(with_names_of_members(
                without_former_nodes(answers),
                &adapters,
            )),
            Err(why) => ClusterView {
                problems: vec![format!("{}: no node answers: {why}", Trouble::NODE_DOWN)],
                ..ClusterView::default()
            },
        };
        let (split_off, unaccounted) = account_for_kinds(&mut view, journal, best);
        view.journals.retain(|it| it.name == journal);
        let (partitions, partitions_note) = match best.filter(|it| !it.partitions.is_empty()) {
            None => (
                Vec::new(),
                "The partitions are unknown, because no adapter that serves has answered.",
            ),
            Some(it) if it.is_current => (it.partitions.clone(), ""),
            Some(it) => (
                it.partitions.clone(),
                "These sizes may be stale, because the adapter lacks the journal.",
            ),
        };
        let mut system = SystemStatus {
            node_problems: view.problems.len(),
            view,
            journal: journal.to_owned(),
            revision: best.filter(|it| it.is_current).map(|it| it.revision),
            adapters,
            partitions,
            partitions_note: partitions_note.to_owned(),
            archive: String::new(),
            kinds: Vec::new(),
            split_off,
        };
        system.add_problems_of_adapters(silent);
        system.add_archive(reports);
        if system.lacks_majority() {
            system.drop_consequences();
        }
        let findings = [
            system.judge_nodes(reports),
            system.judge_adapters(reports),
            system.judge_space(reports),
            unaccounted,
        ];
        system.view.verdict =
            StatusVerdict::worst(findings.into_iter().flatten(), system.view.problems.len());
        let proves_writes = |it: &AdapterReport| {
            it.is_current && (system.view.nodes.is_empty() || !system.is_foreign(it))
        };
        if reports.iter().any(proves_writes) {
            system.view.verdict = system.view.verdict.despite_writes();
        }
        system
    }

    /// A journal whose adapters were not asked. The nodes still show whether any adapter runs.
    pub(super) fn of_nodes(journal: &str, nodes: PollResult) -> SystemStatus {
        let mut system = SystemStatus::of(journal, nodes, &[], &BTreeMap::new());
        let unused = system.own_journal().filter(|it| is_unused(it));
        let findings = [system.judge_nodes(&[]), unused.map(|_| no_adapter())];
        system.view.verdict =
            StatusVerdict::worst(findings.into_iter().flatten(), system.view.problems.len());
        system.partitions_note.clear();
        system
    }

    pub(super) fn own_journal(&self) -> Option<&JournalView> {
        self.view.journals.iter().find(|it| it.name == self.journal)
    }

    /// Whether the adapter works on other nodes than those that were asked.
    fn is_foreign(&self, report: &AdapterReport) -> bool {
        report.is_current && report.cluster_id != self.view.cluster_id
    }

    fn names(&self, matches: impl Fn(&AdapterRow) -> bool) -> Vec<&str> {
        self.adapters
            .iter()
            .filter(|it| matches(it))
            .map(|it| it.name.as_str())
            .collect()
    }

    fn add_problems_of_adapters(&mut self, silent: &BTreeMap<String, String>) {
        let mut by_trouble: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for adapter in &self.adapters {
            let AdapterRow {
                name,
                address,
                state,
                troubles,
                ..
            } = adapter;
            troubles
                .iter()
                .flatten()
                .for_each(|trouble| by_trouble.entry(trouble).or_default().push(name));
            // A member that is down is one problem, which its node has reported already.
            if self
                .view
                .nodes
                .iter()
                .any(|node| adapter.runs(node) && !node.answers)
            {
                continue;
            }
            let what = match (state, silent.get(address).filter(|_| troubles.is_none())) {
                (_, Some(why)) => format!("gives no status: {why}"),
                (AdapterReadiness::Down, _) => "writes nothing to the journal".to_owned(),
                (AdapterReadiness::Unready, _) if troubles.as_ref().is_none_or(Vec::is_empty) => {
                    "is not ready".to_owned()
                }
                _ => continue,
            };
            self.view
                .problems
                .push(format!("{}: {name} {what}", Trouble::ADAPTER_DOWN));
        }
        if self.adapters.len() < 2 {
            // The verdict says that there is only one adapter.
            by_trouble.remove(Trouble::NO_STANDBY.to_string().as_str());
        }
        let lines = by_trouble
            .iter()
            .map(|(trouble, names)| format!("{trouble}: reported by {}", names.join(", ")));
        self.view.problems.extend(lines);
    }

    /// Whether too few voters answer for the journal to have a leader.
    fn lacks_majority(&self) -> bool {
        let journal = self.own_journal();
        journal.is_some_and(|journal| self.view.lacks_majority(journal))
    }

    /// Leaves out the problems that only repeat that a majority is down.
    fn drop_consequences(&mut self) {
        let consequences = [
            Trouble::NO_LEADER,
            Trouble::NO_QUORUM,
            Trouble::NO_JOURNAL,
            Trouble::STALE,
        ];
        let prefixes = consequences.map(|trouble| format!("{trouble}:"));
        let is_cause = |problem: &String| !prefixes.iter().any(|it| problem.starts_with(it));
        let of_nodes = self.view.problems.iter().take(self.node_problems);
        self.node_problems = of_nodes.filter(|it| is_cause(it)).count();
        self.view.problems.retain(is_cause);
    }

    fn add_archive(&mut self, reports: &[AdapterReport]) {
        let down = reports.iter().filter(|it| it.is_archiver_down);
        // A member may have answered at two addresses.
        let names: BTreeSet<&str> = down.map(|it| it.own.name.as_str()).collect();
        for name in names {
            let problem = format!("ArchiverDown: the archiver of {name} does not answer");
            self.view.problems.push(problem);
        }
        let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let archived_ms = self.own_journal().map(|it| it.archived_ms);
        self.archive = match archived_ms {
            None => "The archive's age is unknown, because no node shows the journal.".into(),
            Some(None) => "No archiver has reported to the nodes since they started.".into(),
            Some(Some(0)) => "The archive has no moment to restore.".into(),
            Some(Some(ms)) => format!(
                "The last moment that the archive can restore is {} old.",
                age(now_ms.saturating_sub(ms))
            ),
        };
        if let Some(ms) = archived_ms
            .flatten()
            .filter(|ms| now_ms.saturating_sub(*ms) > ARCHIVE_AGE_MAX_MS)
        {
            let what = if ms == 0 {
                "the archive has no moment to restore"
            } else {
                "the archive cannot restore the last ten minutes"
            };
            self.view.problems.push(format!("ArchiveBehind: {what}"));
        }
        if self.own_journal().is_some_and(|it| it.is_archive_forked) {
            let problem = "ArchiveForked: the archive holds another branch, as after a drill";
            self.view.problems.push(problem.into());
        }
    }

    fn judge_nodes(&self, reports: &[AdapterReport]) -> Option<StatusVerdict> {
        const CHECK: &str =
            "Check that the nodes run, and check the network and the certificate for them";
        if self.view.nodes.is_empty() {
            let cut_off = self.names(|it| it.has(Trouble::NO_JOURNAL));
            if cut_off.is_empty() || cut_off.len() < reports.len() {
                return Some(StatusVerdict::unknown(
                    "no node answers",
                    &format!("{CHECK} (guides/monitoring.md)."),
                ));
            }
            let which = cut_off.join(" and ");
            let advice =
                format!("{CHECK}. If they are lost, follow troubleshooting/quorum-loss.md.");
            return Some(StatusVerdict::stopped(
                &format!("Writes through {which}"),
                "no node answers",
                &advice,
            ));
        }
        if reports.iter().any(|it| self.is_foreign(it)) {
            let why = "an adapter belongs to another cluster than the nodes";
            return Some(StatusVerdict::unknown(
                why,
                "Correct --endpoints or --journal-endpoints.",
            ));
        }
        if let Some(journal) = self.own_journal() {
            return self.view.finding(journal, "Writes");
        }
        let why = format!("the nodes show no journal `{}`", self.journal);
        let advice = "If this cluster has had data, follow troubleshooting/quorum-loss.md. Otherwise check the journal's name and \
                      the access rules, or create the journal as dedicated/install.md describes.";
        // The nodes do not show a journal to a caller that may not use it.
        let is_missing = !reports.is_empty() && reports.iter().all(|it| !it.is_current);
        Some(if is_missing {
            StatusVerdict::stopped("Writes", &why, advice)
        } else {
            StatusVerdict::unknown(&why, advice)
        })
    }

    fn judge_adapters(&self, reports: &[AdapterReport]) -> Option<StatusVerdict> {
        let ready = self.names(|it| it.state == AdapterReadiness::Ready);
        let are_all_known = reports.iter().any(|it| !it.adapters.is_empty())
            && self
                .adapters
                .iter()
                .all(|it| it.state != AdapterReadiness::Unknown);
        match ready[..] {
            [_, _, ..] => None,
            [only] if are_all_known => {
                let advice =
                    format!("Start or repair a second adapter. Until then, do not restart {only}.");
                Some(StatusVerdict::at_risk(
                    &format!("only the adapter {only} is ready"),
                    &advice,
                ))
            }
            [] if are_all_known || self.own_journal().is_some_and(is_unused) => Some(no_adapter()),
            _ if reports.is_empty() => Some(StatusVerdict::unknown(
                "no adapter answers",
                "Name an adapter with --endpoints, and check the certificate and the user for it (guides/monitoring.md).",
            )),
            _ => Some(StatusVerdict::unknown(
                "no adapter that answers has the journal's newest entries",
                SEE_ADAPTER_DOWN,
            )),
        }
    }

    fn judge_space(&self, reports: &[AdapterReport]) -> Option<StatusVerdict> {
        if reports.iter().any(|it| it.is_corrupt) {
            return Some(StatusVerdict::stopped(
                "Writes",
                "the alarm CORRUPT is raised",
                "Follow troubleshooting/index.md.",
            ));
        }
        // An adapter that lacks space and is not ready has sent its clients to another one.
        if !self
            .names(|it| it.state == AdapterReadiness::Ready && it.has(Trouble::NO_SPACE))
            .is_empty()
        {
            let advice = "Free space, as guides/quotas.md describes.";
            return Some(StatusVerdict::stopped(
                "Writes",
                "a quota or a disk is full",
                advice,
            ));
        }
        let full = self
            .partitions
            .iter()
            .filter(|it| it.quota.is_some_and(|quota| it.bytes >= quota));
        let full: Vec<&str> = full.map(|it| it.name.as_str()).collect();
        let which = format!("Writes of new keys to {}", full.join(" and "));
        let advice = "Delete keys or raise the quota, as guides/quotas.md describes.";
        (!full.is_empty()).then(|| StatusVerdict::stopped(&which, "the partition is full", advice))
    }
}

/// A running adapter follows its journal, and appends to it every second.
fn is_unused(journal: &JournalView) -> bool {
    journal.leader.is_some() && (journal.readers.is_empty() || !journal.appended_recently)
}

fn no_adapter() -> StatusVerdict {
    StatusVerdict::stopped("Writes", "no adapter is ready", SEE_ADAPTER_DOWN)
}

/// Drops the silent addresses that no node lists. An adapter's settings name a node long after its
/// removal.
fn without_former_nodes(mut answers: NodeAnswers) -> NodeAnswers {
    let members = answers
        .values()
        .flatten()
        .flat_map(|status| &status.members);
    let listed: Vec<String> = members.map(|member| member.address.clone()).collect();
    answers
        .retain(|address, answer| answer.is_ok() || listed.is_empty() || listed.contains(address));
    answers
}

/// Calls each member's node by the member's name, instead of by its address. etcd lets members share
/// a name. Their nodes keep the addresses, because the view tells voters apart by name.
fn with_names_of_members(mut answers: NodeAnswers, adapters: &[AdapterRow]) -> NodeAnswers {
    let is_unique = |name: &str| adapters.iter().filter(|it| it.name == name).count() == 1;
    let rename = |node: u64, name: &mut String| {
        let member = adapters.iter().find(|it| it.node == Some(node));
        if let Some(member) = member.filter(|it| is_unique(&it.name)) {
            name.clone_from(&member.name);
        }
    };
    for status in answers.values_mut().flatten() {
        rename(status.node_id, &mut status.name);
        for listed in &mut status.members {
            rename(listed.node_id, &mut listed.name);
        }
    }
    answers
}

/// The adapters that the `best` report lists, and all others that were asked. An adapter's own
/// report wins.
fn combine(
    best: Option<&AdapterReport>,
    reports: &[AdapterReport],
    silent: &BTreeMap<String, String>,
) -> Vec<AdapterRow> {
    let mut adapters = best.map(|it| it.adapters.clone()).unwrap_or_default();
    for AdapterReport { own, .. } in reports {
        match adapters
            .iter_mut()
            .find(|it| it.name == own.name && (own.id == 0 || it.id == own.id))
        {
            Some(listed) => {
                listed.state = own.state;
                listed.troubles = own.troubles.clone();
            }
            None => adapters.push(own.clone()),
        }
    }
    for address in silent.keys() {
        if adapters.iter().all(|it| it.address != *address) {
            adapters.push(AdapterRow {
                name: address.clone(),
                address: address.clone(),
                ..AdapterRow::default()
            });
        }
    }
    adapters.sort_by(|a, b| a.name.cmp(&b.name));
    adapters
}

#[cfg(test)]
pub(super) mod tests {
    use journal_client::NodeStatus;
    use proto::journal::{GroupStatus, JournalInfo, MemberStatus, Reader};

    use super::AdapterReadiness::*;
    use super::*;

    /// Three sound nodes, and a former one.
    pub fn nodes(archived_ms: Option<u64>) -> PollResult {
        let member = |node_id| {
            let name = format!("n{node_id}");
            MemberStatus {
                node_id,
                address: name.clone(),
                name,
                role: "voter".into(),
                ..MemberStatus::default()
            }
        };
        let status = |node_id| NodeStatus {
            cluster_id: "c".into(),
            node_id,
            name: format!("n{node_id}"),
            live: true,
            ready: true,
            members: (1..=3).map(member).collect(),
            readers: vec![Reader {
                journal_id: 4,
                ..Reader::default()
            }],
            groups: vec![GroupStatus {
                journal: Some(JournalInfo {
                    id: 4,
                    name: "k".into(),
                    ..JournalInfo::default()
                }),
                role: if node_id == 1 { "leader" } else { "follower" }.into(),
                voters: vec![1, 2, 3],
                voter_sets: vec![(&BTreeSet::from([1, 2, 3])).into()],
                appended_recently: true,
                archived_ms,
                ..GroupStatus::default()
            }],
            ..NodeStatus::default()
        };
        let former = ("former".to_owned(), Err("refused".to_owned()));
        Ok((1..=3)
            .map(|id| (format!("n{id}"), Ok(status(id))))
            .chain([former])
            .collect())
    }

    /// The report of `a`, which has `troubles`, and sees `b` in the state `other`.
    pub fn report(
        state: AdapterReadiness,
        troubles: &[&str],
        other: AdapterReadiness,
    ) -> AdapterReport {
        let adapter = |name: &str, state| AdapterRow {
            name: name.into(),
            address: name.into(),
            state,
            ..AdapterRow::default()
        };
        AdapterReport {
            cluster_id: "c".into(),
            own: AdapterRow {
                troubles: Some(troubles.iter().map(|it| (*it).to_owned()).collect()),
                ..adapter("a", state)
            },
            is_current: other != Unknown,
            adapters: vec![adapter("a", Unknown), adapter("b", other)],
            ..AdapterReport::default()
        }
    }

    #[test]
    fn the_verdict_covers_adapters_partitions_and_the_archive() {
        let well = || report(Ready, &[], Ready);
        let none = || Err("refused".to_owned());
        let full = vec![PartitionRow {
            name: "events".into(),
            bytes: 9,
            quota: Some(9),
            keys: 1,
        }];
        let table = [
            (nodes(None), Some(well()), "All is well."),
            (
                nodes(Some(1)),
                Some(well()),
                "Writes work and would survive a failure, despite 1 problem.",
            ),
            (
                nodes(None),
                Some(report(Ready, &["quota"], Ready)),
                "Writes work and would survive a failure, despite",
            ),
            (
                nodes(None),
                Some(report(Ready, &[], Down)),
                "Writes work, but a failure would stop them: only the adapter a",
            ),
            (
                nodes(None),
                Some(report(Unready, &[], Down)),
                "Writes have stopped: no adapter is ready.",
            ),
            (
                nodes(None),
                Some(report(Ready, &["no-space"], Ready)),
                "Writes have stopped: a quota or a disk is full.",
            ),
            (
                nodes(None),
                Some(AdapterReport {
                    is_corrupt: true,
                    ..well()
                }),
                "Writes have stopped: the alarm CORRUPT",
            ),
            (
                nodes(None),
                Some(AdapterReport {
                    partitions: full,
                    ..well()
                }),
                "Writes of new keys to events have stopped",
            ),
            (
                nodes(None),
                Some(AdapterReport {
                    cluster_id: "d".into(),
                    ..well()
                }),
                "It is unknown whether writes work: an",
            ),
            (
                nodes(None),
                Some(report(Unready, &["stale"], Unknown)),
                "It is unknown whether writes work: no adapter",
            ),
            (
                nodes(None),
                None,
                "It is unknown whether writes work: no adapter answers.",
            ),
            (
                none(),
                None,
                "It is unknown whether writes work: no node answers.",
            ),
            (
                none(),
                Some(well()),
                "Writes work, but it is unknown whether they survive a failure: no node answers.",
            ),
            (
                none(),
                Some(report(Unready, &["no-journal"], Unknown)),
                "Writes through a have stopped: no node answers.",
            ),
        ];
        for (nodes, report, expected) in table {
            let view = SystemStatus::of("k", nodes, report.as_slice(), &BTreeMap::new()).view;
            assert!(
                view.verdict.sentence.starts_with(expected),
                "{expected}: {}",
                view.verdict.sentence
            );
            assert_eq!(view.is_sound(), expected == "All is well.", "{expected}");
        }
    }

    #[test]
    fn a_quorum_loss_is_listed_without_its_consequences() {
        let mut answers = nodes(None).unwrap();
        for name in ["n1", "n2"] {
            answers.insert(name.into(), Err("refused".into()));
        }
        let left = answers.get_mut("n3").unwrap().as_mut().unwrap();
        left.ready = false;
        left.troubles = vec!["no-leader: k; switch".into(), "disk-low: 1 %".into()];
        left.groups.push(GroupStatus::default());
        let reports = [report(Unready, &["no-journal", "stale"], Unknown)];
        let view = SystemStatus::of("k", Ok(answers), &reports, &BTreeMap::new()).view;
        let expected = [
            "node-down: n1 does not answer: refused",
            "node-down: n2 does not answer: refused",
            "disk-low: n3 is not ready: 1 %",
        ];
        assert_eq!(view.problems, expected);
        assert_eq!(view.journals.len(), 1, "the catalogue is not shown");
    }

    #[test]
    fn a_member_that_is_down_is_one_problem_under_one_name() {
        for (name, shown) in [("b", "b"), ("a", "n2")] {
            let mut answers = nodes(None).unwrap();
            answers.insert("n2".into(), Err("refused".into()));
            let mut report = report(Ready, &[], Down);
            report.adapters[0].node = Some(1);
            report.adapters[1].node = Some(2);
            report.adapters[1].name = name.into();
            let view = SystemStatus::of("k", Ok(answers), &[report], &BTreeMap::new()).view;
            assert_eq!(
                view.problems,
                [format!("node-down: {shown} does not answer: refused")]
            );
            assert!(
                view.verdict
                    .advice
                    .starts_with(&format!("Start or repair {shown}."))
            );
        }
    }

    #[test]
    fn an_adapter_that_gives_no_status_fails_the_check() {
        let silent = BTreeMap::from([("b".to_owned(), "refused".to_owned())]);
        let system = SystemStatus::of("k", nodes(None), &[report(Ready, &[], Ready)], &silent);
        assert_eq!(
            system.view.problems,
            ["adapter-down: b gives no status: refused"]
        );
    }
}
