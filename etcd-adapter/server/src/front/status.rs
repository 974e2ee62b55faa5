//! One view of the whole system: nodes, adapters, partitions and the archive. An adapter's status
//! page and the subcommand `status` both show a [`SystemStatus`].
//!
//! The page needs no login, so nothing here may depend on the names of keys. A partition's prefixes
//! are such names, and are left out. For the page, an adapter asks only the nodes. It knows the
//! other adapters from the status reports that they write to the journal. The subcommand asks each
//! adapter for its own [`AdapterReport`], too.
//!
//! The verdict follows from what clients get, and the nodes only explain it. It says that writes work
//! only if an adapter has just had an entry of its own applied. Nodes without a leader are no outage
//! as long as an adapter has.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use etcd_replica::Replica;
use etcd_replica::failover::supervisor_stats;
use etcd_replica::process::store_space::describe_disk_fault;
use etcd_replica::summary::{address_of, moved_names};
use etcd_state::command::AlarmKind;
use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::{Member, MvccState};
use journal_view::format::age;
use journal_view::live::PollResult;
use journal_view::{
    ClusterView, FailedCall, JournalView, NOT_A_MEMBER, NodeAnswers, NodeView, OutageCause,
    StatusVerdict, WriteAvailability,
};
use proto::{NodeId, Trouble};
use serde::{Deserialize, Serialize};

use super::health::HealthResponder;
use super::kinds::{KindStatus, account_for_kinds};

/// Time without an entry after which an adapter counts as down. A running adapter writes one at
/// least once a second.
const SILENT_MAX: Duration = Duration::from_secs(3);
/// Time without an applied entry of its own after which an adapter's writes count as stopped, and no
/// longer as slow. Kubernetes' controllers give up after as long.
const STALLED_AFTER: Duration = Duration::from_secs(10);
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
    /// Whether it takes its clients' writes itself, which is so even if it is too slow to be ready.
    accepts_clients: bool,
    /// Whether its clients are forwarded to a standby adapter that is ready.
    is_forwarded: bool,
    /// Whether none of its entries has come back for [`STALLED_AFTER`].
    is_overdue: bool,
    /// The nodes that do not answer it. Empty while it has the journal.
    cannot_call: Vec<FailedCall>,
    /// Why its disk takes no files, as a clause.
    disk_fault: Option<String>,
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
        let is_forwarding = supervisor_stats::stats().is_some_and(|it| it.is_forwarding);
        let mut report = AdapterReport {
            journal: health.journal.clone(),
            own,
            is_forwarded: is_forwarding && supervisor_stats::has_standby(),
            disk_fault: describe_disk_fault(&health.name, &health.dirs),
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
        let silence = replica.proposer.last_applied().map(|sent| sent.elapsed());
        report.is_current = silence.is_some_and(|it| it < SILENT_MAX);
        report.is_overdue = silence.is_some_and(|it| it >= STALLED_AFTER);
        report.revision = replica.view.revision();
        report.is_corrupt = replica.view.has_alarm(AlarmKind::Corrupt);
        report.adapters = adapters_in_journal(replica, report.is_current);
        if replica.is_offline {
            return report;
        }
        let is_failed_over = replica.proposer.is_failed_over();
        report.is_forwarded |= is_failed_over && supervisor_stats::has_standby();
        report.accepts_clients = !is_failed_over && !is_forwarding && !replica.is_learner();
        if replica.is_ready() && !is_failed_over {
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

    /// Whether it has just had an entry applied, and has space for those of clients.
    fn proves_writes(&self) -> bool {
        self.is_current && !self.own.has(Trouble::NO_SPACE)
    }

    /// Whether its clients have just had writes applied, or could have.
    fn serves_writes(&self) -> bool {
        self.proves_writes() && self.accepts_clients
    }

    pub(super) fn lacks_journal(&self) -> bool {
        (self.is_overdue || self.own.has(Trouble::NO_JOURNAL)) && !self.is_current
    }

    /// Whether its clients' writes wait for the journal, and no other adapter takes them.
    fn is_stalled(&self) -> bool {
        self.lacks_journal() && !self.is_forwarded
    }

    /// Takes the nodes' answers to this adapter itself, which may differ from those to an operator.
    pub(super) fn note_failed_calls(&mut self, answers: &PollResult) {
        if !self.lacks_journal() {
            return;
        }
        let failed = |node: &NodeView| {
            Some(FailedCall {
                node_id: node.id.clone(),
                address: node.address.clone(),
                why: node.silence()?.to_owned(),
            })
        };
        self.cannot_call = match answers {
            Ok(answers) => {
                let nodes = ClusterView::of(answers.clone()).nodes;
                let members = nodes.iter().filter(|node| node.role != NOT_A_MEMBER);
                members.filter_map(failed).collect()
            }
            Err(why) => vec![FailedCall {
                why: why.clone(),
                ..FailedCall::default()
            }],
        };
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
        // A member may have answered at two addresses.
        let faults = BTreeSet::from_iter(reports.iter().filter_map(|it| it.disk_fault.as_ref()));
        system
            .view
            .problems
            .extend(faults.iter().map(|it| disk_problem(it)));
        system.view.verdict = system.judge(reports, unaccounted);
        if let Some(fault) = faults.first() {
            system.blame_disk(fault);
        }
        system
    }

    fn judge(
        &self,
        reports: &[AdapterReport],
        unaccounted: Option<StatusVerdict>,
    ) -> StatusVerdict {
        let is_proven = reports
            .iter()
            .any(|it| it.proves_writes() && (self.view.nodes.is_empty() || !self.is_foreign(it)));
        let unproven = (!is_proven).then(|| {
            let why = if reports.iter().any(|it| it.is_current) {
                "the adapters that answer are short of space"
            } else {
                "no write has been applied in the last seconds"
            };
            StatusVerdict::unknown(why, SEE_ADAPTER_DOWN).with_cause(self.cause_among_nodes())
        });
        let findings = [
            self.judge_nodes(reports),
            self.judge_stalled(reports),
            self.judge_adapters(reports),
            self.judge_space(reports),
            unaccounted,
            unproven,
        ];
        let verdict =
            StatusVerdict::worst(findings.into_iter().flatten(), self.view.problems.len());
        let warns = matches!(
            verdict.writes,
            WriteAvailability::AtRisk | WriteAvailability::Stopped
        );
        match self.judge_forwarded(reports) {
            Some(forwarded) if !warns => forwarded,
            _ if is_proven => verdict.despite_writes(),
            _ => verdict,
        }
    }

    /// Adds the fault of a disk on the operator's own machine, unless all is well, or an adapter has
    /// reported that disk. A process whose disk takes no files may be unable to report anything.
    pub fn add_disk_fault(&mut self, fault: &str) {
        let StatusVerdict {
            writes, sentence, ..
        } = &self.view.verdict;
        if *writes != WriteAvailability::Work && !sentence.contains("the disk of") {
            self.view.problems.push(disk_problem(fault));
            self.blame_disk(fault);
        }
    }

    fn blame_disk(&mut self, fault: &str) {
        let verdict = &self.view.verdict;
        if verdict.writes == WriteAvailability::Work || verdict.sentence.contains("the disk of") {
            return;
        }
        let mut cause = OutageCause::of_disk(fault.to_owned());
        // One disk does not explain the silence of other machines.
        if self.view.nodes.iter().filter(|node| !node.answers).count() > 1 {
            cause.advice = format!("{} {}", verdict.advice, cause.advice);
        }
        self.view.verdict = verdict.clone().with_cause(Some(cause));
    }

    fn cause_among_nodes(&self) -> Option<OutageCause> {
        let voters = self.own_journal()?.voters.iter().map(String::as_str);
        self.view.cause(&Vec::from_iter(voters))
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
            let problem = self.view.problems.first();
            let why = problem.and_then(|it| it.split_once("no node answers: "));
            let cause = why.and_then(|(_, why)| OutageCause::of_certificate(why));
            let verdict = if !reports.is_empty() && reports.iter().all(AdapterReport::is_stalled) {
                let which = format!("Writes through {}", stalled_names(reports).join(" and "));
                let advice =
                    format!("{CHECK}. If they are lost, follow troubleshooting/quorum-loss.md.");
                StatusVerdict::stopped(&which, "no node answers", &advice)
            } else {
                let advice = format!("{CHECK} (guides/monitoring.md).");
                StatusVerdict::unknown("no node answers", &advice)
            };
            return Some(verdict.with_cause(cause));
        }
        if reports.iter().any(|it| self.is_foreign(it)) {
            let why = "an adapter belongs to another cluster than the nodes";
            return Some(StatusVerdict::unknown(
                why,
                "Correct --endpoints or --journal-endpoints.",
            ));
        }
        if let Some(journal) = self.own_journal() {
            let finding = self.view.finding(journal, "Writes")?;
            // The observer may be cut off, or may have asked during an election.
            let is_about_silence = journal.leader.is_none() || self.lacks_majority();
            let is_served = reports
                .iter()
                .any(|it| it.serves_writes() || it.is_forwarded);
            return Some(if is_about_silence && is_served {
                finding.doubted()
            } else {
                finding
            });
        }
        let why = format!("the nodes show no journal `{}`", self.journal);
        let advice = "If this cluster has had data, follow troubleshooting/quorum-loss.md. Otherwise check the journal's name and \
                      the access rules, or create the journal as standalone/install.md describes.";
        // The nodes do not show a journal to a caller that may not use it.
        let is_missing = !reports.is_empty() && reports.iter().all(|it| !it.is_current);
        Some(if is_missing {
            StatusVerdict::stopped("Writes", &why, advice)
        } else {
            StatusVerdict::unknown(&why, advice)
        })
    }

    /// The adapters whose clients get no writes, whatever the nodes say of themselves.
    fn judge_stalled(&self, reports: &[AdapterReport]) -> Option<StatusVerdict> {
        let names = stalled_names(reports);
        let which = match names.len() {
            0 => return None,
            count if count < self.adapters.len() => {
                format!("Writes through {}", names.join(" and "))
            }
            _ => "Writes".to_owned(),
        };
        let cause = self.cause_among_adapters(reports.iter().filter(|it| it.is_stalled()));
        let mut verdict = match cause.or_else(|| self.cause_among_nodes()) {
            Some(OutageCause { fact, advice }) => StatusVerdict::stopped(&which, &fact, &advice),
            None => StatusVerdict::stopped(
                &which,
                "the journal does not answer in time",
                "Read the log there, and look at the problems below.",
            ),
        };
        let serving = reports.iter().filter(|it| it.serves_writes());
        let serving = BTreeSet::from_iter(serving.map(|it| &*it.own.name));
        if !serving.is_empty() {
            let serving = Vec::from_iter(serving).join(" and ");
            verdict.advice = format!("Clients of {serving} are served. {}", verdict.advice);
        }
        Some(verdict)
    }

    /// The links to the leader that these adapters lack.
    fn cause_among_adapters<'a>(
        &self,
        reports: impl Iterator<Item = &'a AdapterReport>,
    ) -> Option<OutageCause> {
        let leader = self.own_journal().and_then(|it| it.leader.as_deref());
        let is_needed = |call: &FailedCall| {
            call.node_id.is_none() || leader.is_none_or(|name| self.view.callee(call) == name)
        };
        // A member may have answered at two addresses.
        let by_name = BTreeMap::from_iter(reports.map(|it| (&*it.own.name, it)));
        let calls = by_name
            .into_iter()
            .flat_map(|(name, report)| report.cannot_call.iter().map(move |call| (name, call)));
        self.view
            .cause_of_calls(calls.filter(|(_, call)| is_needed(call)))
    }

    /// An adapter that cannot call the leader forwards its clients only to one that is ready.
    fn judge_forwarded(&self, reports: &[AdapterReport]) -> Option<StatusVerdict> {
        let cause = self.cause_among_adapters(reports.iter().filter(|it| it.is_forwarded))?;
        let but = format!("{}, so another adapter serves those clients", cause.fact);
        Some(StatusVerdict::limited(&but, &cause.advice))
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
            [] if reports.iter().any(AdapterReport::serves_writes) => Some(StatusVerdict::limited(
                "no adapter is ready",
                SEE_ADAPTER_DOWN,
            )),
            [] if (are_all_known || self.own_journal().is_some_and(is_unused))
                && !reports.iter().any(|it| it.is_forwarded) =>
            {
                Some(no_adapter().with_cause(self.cause_among_nodes()))
            }
            _ if reports.is_empty() => Some(StatusVerdict::unknown(
                "no adapter answers",
                "Run this on an adapter's machine, or check --endpoints, the certificate and the user \
                 (guides/monitoring.md).",
            )),
            _ => Some(
                StatusVerdict::unknown(
                    "no adapter that answers has the journal's newest entries",
                    SEE_ADAPTER_DOWN,
                )
                .with_cause(self.cause_among_nodes()),
            ),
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
        let full: Vec<String> = full.map(|it| format!("`{}`", it.name)).collect();
        let why = match &full[..] {
            [] => return None,
            [one] => format!("the partition {one} is full"),
            several => format!("the partitions {} are full", several.join(" and ")),
        };
        let advice = "Delete keys or raise the quota, as guides/quotas.md describes.";
        Some(StatusVerdict::stopped(
            "Some writes",
            &format!("{why}, so new keys are refused there"),
            advice,
        ))
    }
}

/// In order, and each name once, although a member may have answered at two addresses.
fn stalled_names(reports: &[AdapterReport]) -> Vec<&str> {
    let stalled = reports.iter().filter(|it| it.is_stalled());
    Vec::from_iter(BTreeSet::from_iter(stalled.map(|it| &*it.own.name)))
}

fn disk_problem(fault: &str) -> String {
    format!("{}: {fault}", Trouble::DISK_LOW)
}

/// A running adapter follows its journal, and appends to it every second.
fn is_unused(journal: &JournalView) -> bool {
    let silence = journal.appended_ago_ms.map(Duration::from_millis);
    let is_silent = silence.is_none_or(|it| it >= STALLED_AFTER);
    journal.leader.is_some() && (journal.readers.is_empty() || is_silent)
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
                appended_ago_ms: Some(500),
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
                "Some writes have stopped: the partition `events` is full, so new keys are refused there.",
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

    fn sentence(nodes: PollResult, reports: &[AdapterReport]) -> String {
        let system = SystemStatus::of("k", nodes, reports, &BTreeMap::new());
        system.view.verdict.sentence
    }

    fn named(name: &str, mut report: AdapterReport) -> AdapterReport {
        report.own.name = name.into();
        report
    }

    #[test]
    fn healthy_nodes_and_ready_adapters_do_not_prove_that_writes_work() {
        let ready = |is_overdue| {
            let report = AdapterReport {
                is_overdue,
                ..report(Ready, &[], Unknown)
            };
            [named("b", report.clone()), report]
        };
        assert_eq!(
            sentence(nodes(None), &ready(false)),
            "It is unknown whether writes work: no write has been applied in the last seconds."
        );
        assert_eq!(
            sentence(nodes(None), &ready(true)),
            "Writes have stopped: the journal does not answer in time."
        );
        assert_eq!(
            sentence(nodes(None), &[report(Unready, &["no-space"], Ready)]),
            "It is unknown whether writes work: the adapters that answer are short of space."
        );
    }

    #[test]
    fn an_adapter_that_cannot_call_the_leader_is_named_with_that_link() {
        let mut own_view = nodes(None);
        let answers = own_view.as_mut().unwrap();
        answers.insert("n1".into(), Err("refused".into()));
        let mut stalled = report(Unready, &["no-journal"], Unknown);
        stalled.note_failed_calls(&own_view);
        let serving = named("b", report(Ready, &[], Ready));
        let expected = "Writes through a have stopped: a cannot call n1 at n1.";
        assert_eq!(sentence(nodes(None), &[stalled.clone(), serving]), expected);
        assert_eq!(sentence(own_view.clone(), &[stalled.clone()]), expected);
        stalled.is_forwarded = true;
        assert_eq!(
            sentence(own_view, &[stalled]),
            "Writes work, but a cannot call n1 at n1, so another adapter serves those clients."
        );
    }

    #[test]
    fn the_nodes_show_an_outage_of_adapters_that_do_not_answer() {
        let mut idle = nodes(None);
        assert!(sentence(idle.clone(), &[]).starts_with("It is unknown"));
        for node in idle.iter_mut().flat_map(|it| it.values_mut().flatten()) {
            node.groups[0].appended_ago_ms = Some(10_000);
        }
        let expected = "Writes have stopped: no adapter is ready.";
        assert_eq!(sentence(idle, &[]), expected);
    }

    #[test]
    fn an_election_is_no_outage_while_an_adapter_has_writes_applied() {
        let mut electing = nodes(None);
        for node in electing.iter_mut().flat_map(|it| it.values_mut().flatten()) {
            node.groups[0].role = "candidate".into();
        }
        let serving = AdapterReport {
            accepts_clients: true,
            ..report(Ready, &[], Ready)
        };
        assert!(sentence(electing.clone(), &[serving]).starts_with("Writes work, but"));
        assert_eq!(
            sentence(electing, &[report(Unready, &[], Unknown)]),
            "Writes have stopped: the nodes have no leader."
        );
    }

    #[test]
    fn the_verdict_names_a_disk_or_a_certificate_if_no_node_answers() {
        let mut stalled = report(Unready, &["no-journal"], Unknown);
        let expired = Err("invalid peer certificate: Expired".to_owned());
        assert!(sentence(expired, &[stalled.clone()]).ends_with("a certificate is refused."));
        stalled.disk_fault = Some("the disk of a at /d is full".into());
        assert_eq!(
            sentence(Err("refused".into()), &[stalled]),
            "Writes through a have stopped: no node answers, and the disk of a at /d is full."
        );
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
