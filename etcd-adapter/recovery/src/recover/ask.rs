//! Collects the input of a disaster recovery (a *survey*): queries the adapters, the nodes and the
//! archive, and opens the logs.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use journal_client::transport::check_address;
use journal_client::{
    Error, JournalDescription, JournalIdentity, NodeStatus, ReadJournal, RefusalReason,
    RemoteJournal, RetiredJournal,
};
use proto::journal::{Fork, Stage};
use proto::{Lineage, Position};
use tokio::time::{Instant, timeout};

use super::given::GivenCopyContent;
use super::plan::works;
use super::read::EntryComparison;
use super::survey::{
    CopyLocation, RecoverySurvey, SurveyedJournal, SurveyedLog, SurveyedTimeline, directory_of,
    group_on,
};
use super::{LONG, Recoverer, RecoveryInvocationMode};
use crate::archive::branches::{UnendedTimeline, branches};
use crate::archive::moment::{Moment, end_in_journal};
use crate::archive::store::{Archive, ArchiveReadError, ArchivedJournalRecord};
use crate::blocked::{BlockedCause, RecoveryBlocked};
use crate::foreign::other_journal;

/// Limit on the adapters that are learned from copies, because a member list may name any number.
const EXPECTED_MAX: usize = 256;

/// What one survey passes to the next. A recovery that starts without it comes to the same result.
#[derive(Default)]
pub struct SeenInEarlierSurveys {
    /// See [`RecoverySurvey::expected`].
    pub expected: BTreeMap<String, String>,
    /// See [`RecoverySurvey::running`].
    running: BTreeSet<String>,
    /// See [`RecoverySurvey::members`].
    pub members: BTreeMap<String, String>,
    /// A retired directory never changes, and opening its log may take long.
    retired: BTreeMap<CopyLocation, Result<RetiredJournal, Error>>,
    /// The logs of the last survey.
    pub logs: BTreeMap<CopyLocation, RetiredJournal>,
    /// See [`RecoverySurvey::log_times`]. Each time has the committed position at which it was
    /// read.
    log_times: BTreeMap<CopyLocation, (Position, u64)>,
    /// See [`RecoverySurvey::forked`].
    pub forked: BTreeMap<CopyLocation, String>,
    /// See [`RecoverySurvey::differing`].
    pub differing: BTreeSet<(CopyLocation, CopyLocation)>,
    /// The last journal that was seen to work.
    serving: Option<JournalIdentity>,
    /// The last listing of the archive, and until when it may be used.
    archive: Option<(Instant, Result<Vec<SurveyedTimeline>, String>)>,
}

impl SeenInEarlierSurveys {
    pub fn forget_forks(&mut self) {
        self.forked.clear();
        self.differing.clear();
    }

    /// Adds the adapters of one copy to those that each survey asks.
    pub fn expect(&mut self, known: &BTreeMap<String, String>, departed: &BTreeSet<String>) {
        for (name, address) in known {
            if self.expected.len() < EXPECTED_MAX {
                self.expected
                    .entry(name.clone())
                    .or_insert_with(|| address.clone());
            }
            if self.expected.contains_key(name) && !departed.contains(name) {
                self.running.insert(name.clone());
            }
        }
    }
}

impl Recoverer {
    /// The latest journal of the name, if a majority confirms its tail. This needs only the right
    /// to read it.
    pub(super) async fn serving(
        &self,
        may_work: impl Fn(&str) -> bool,
    ) -> Option<(RemoteJournal, JournalDescription)> {
        let (journal, description) = self.cluster.latest(&self.name, None).await.ok()?;
        if !may_work(&description.cluster_id) {
            return None;
        }
        let tail = timeout(self.timeout, journal.check_tail())
            .await
            .ok()?
            .ok()?;
        Some((
            journal,
            JournalDescription {
                start: tail.start,
                tail: tail.tail,
                ..description
            },
        ))
    }

    pub(super) async fn survey(
        &self,
        seen: &mut SeenInEarlierSurveys,
        mode: RecoveryInvocationMode,
    ) -> Result<RecoverySurvey, RecoveryBlocked> {
        let mut survey = RecoverySurvey {
            archive: self.archived(seen).await,
            members: seen.members.clone(),
            named: self.adapters.clone(),
            ..RecoverySurvey::default()
        };
        for given in &self.given {
            if let Some(summary) = given.summary() {
                seen.expect(&summary.known, &summary.departed);
                survey
                    .stores
                    .push((given.location.clone(), summary.clone()));
            }
        }
        if mode.asks_others() {
            self.ask_adapters(&mut survey, seen).await;
        }
        // Ask the nodes last, because a silent adapter takes long, and the evidence must be fresh.
        survey.nodes = journal_client::NodeSurvey {
            gone: self.gone.clone(),
            ..self.cluster.admin().survey().await
        };
        self.check_stores(&survey)?;
        let serving = self
            .serving(|cluster| works(&survey, cluster) || self.has_voters(&survey, cluster))
            .await;
        survey.serving = serving.as_ref().map(|(_, description)| description.clone());
        // The forks of one journal say nothing about its replacement, which another instance may
        // have published.
        if let Some(journal) = survey.serving.as_ref().map(JournalDescription::identity)
            && seen.serving.replace(journal) != Some(journal)
        {
            seen.forget_forks();
        }
        self.open_logs(&mut survey, seen).await?;
        self.read_log_times(&mut survey, seen).await;
        self.find_forks(serving, &survey, seen).await;
        survey.forked.clone_from(&seen.forked);
        survey.differing.clone_from(&seen.differing);
        self.host.on_survey(&mut survey);
        Ok(survey)
    }

    /// Finds out how long each log went on, if another copy has a later journal. A log that cannot
    /// be read proves nothing.
    async fn read_log_times(&self, survey: &mut RecoverySurvey, seen: &mut SeenInEarlierSurveys) {
        let copies = survey.copies(self.name.as_str());
        let latest = copies.iter().map(|(_, it)| it.identity.generation).max();
        let is_earlier = |log: &&SurveyedLog| Some(log.description.generation) < latest;
        for SurveyedLog {
            location,
            committed,
            ..
        } in survey.logs.iter().filter(is_earlier)
        {
            let known = seen.log_times.get(location);
            if known.is_none_or(|(read_at, _)| read_at != committed)
                && let Some(log) = seen.logs.get(location)
                && let reading = end_in_journal(log, Moment::Position(*committed))
                && let Ok(Ok(end)) = timeout(self.timeout, reading).await
            {
                let read = (*committed, end.time_ms.unwrap_or(0));
                seen.log_times.insert(location.clone(), read);
            }
            if let Some((_, time_ms)) = seen.log_times.get(location) {
                survey.log_times.insert(location.clone(), *time_ms);
            }
        }
    }

    /// Compares the copies with the working journal, or with a closed one, or else the logs with
    /// each other. A comparison that fails proves nothing.
    async fn find_forks(
        &self,
        serving: Option<(RemoteJournal, JournalDescription)>,
        survey: &RecoverySurvey,
        seen: &mut SeenInEarlierSurveys,
    ) {
        let differing = |compared: anyhow::Result<Vec<EntryComparison>>| {
            compared.into_iter().flatten().filter(|it| !it.is_equal)
        };
        let of_journal = |it: EntryComparison| {
            (
                it.location,
                format!("it differs from the journal below position {}", it.end),
            )
        };
        let latest = survey
            .logs
            .iter()
            .max_by_key(|log| (log.description.generation, log.description.term));
        let mut forked = Vec::new();
        if let Some((journal, description)) = &serving {
            forked.extend(
                differing(self.compare(journal, description, survey, seen).await).map(of_journal),
            );
            // A mark can be compared even if its entry is trimmed. Running adapters compare their
            // own.
            let marks = survey.marks(description.identity()).into_iter();
            for (location, mark) in
                marks.filter(|(location, _)| !matches!(location, CopyLocation::Adapter { .. }))
            {
                let reader = journal.cluster().journal_with_id(description.id);
                reader.remember(mark);
                let checked = timeout(self.timeout, reader.check_tail()).await;
                forked.extend(
                    checked
                        .ok()
                        .and_then(Result::err)
                        .filter(Error::is_fork)
                        .map(|it| (location, it.to_string())),
                );
            }
        } else if let Some(log) = survey.closed().find_map(|log| seen.logs.get(&log.location)) {
            forked.extend(
                differing(self.compare(log, log.description(), survey, seen).await).map(of_journal),
            );
        } else if let Some(latest) =
            latest.filter(|it| survey.logs_of(it.description.identity()).count() > 1)
            && let Some(log) = seen.logs.get(&latest.location)
        {
            // Leave out the archive, because an outage may last long, and object stores charge for
            // each request.
            let logs = RecoverySurvey {
                logs: survey.logs.clone(),
                ..RecoverySurvey::default()
            };
            let compared = self.compare(log, log.description(), &logs, seen).await;
            for EntryComparison { location, end, .. } in
                differing(compared).filter(|it| it.end <= latest.committed)
            {
                forked.push((
                    latest.location.clone(),
                    format!("it differs from {location} below position {end}"),
                ));
                forked.push((
                    location,
                    format!("it differs from {} below position {end}", latest.location),
                ));
            }
        }
        for (address, node) in survey.answers() {
            let why = |fork: &Fork| {
                format!(
                    "its `{}` differs from position {} on",
                    fork.journal, fork.position
                )
            };
            forked.extend(
                node.fork
                    .as_ref()
                    .map(|fork| (CopyLocation::running(address, node), why(fork))),
            );
        }
        seen.forked.extend(forked);
    }

    /// Whether a majority of the journal's voters answers. The journal may then work even without
    /// the catalogue.
    fn has_voters(&self, survey: &RecoverySurvey, cluster_id: &str) -> bool {
        let nodes = || {
            survey
                .answers()
                .map(|(_, node)| node)
                .filter(|node| node.cluster_id == cluster_id)
        };
        let answers = |id: &&u64| nodes().any(|node: &NodeStatus| node.node_id == **id);
        let mut groups = nodes().filter_map(|node| group_on(node, self.name.as_str()));
        groups.any(|group| 2 * group.voters.iter().filter(answers).count() > group.voters.len())
    }

    /// Asks the known adapters, and then those that their answers name.
    async fn ask_adapters(&self, survey: &mut RecoverySurvey, seen: &mut SeenInEarlierSurveys) {
        loop {
            let known = self
                .adapters
                .iter()
                .chain(&self.hints)
                .chain(seen.expected.values());
            let is_asked = |address: &String| {
                survey.adapters.contains_key(address) || survey.other_adapters.contains_key(address)
            };
            let unasked = known.filter(|it| check_address(it).is_ok() && !is_asked(it));
            let unasked: BTreeSet<String> = unasked.cloned().collect();
            if unasked.is_empty() {
                break;
            }
            let answers = join_all(
                unasked
                    .iter()
                    .map(|address| self.dialer.summary(address, self.timeout)),
            )
            .await;
            for (address, answer) in unasked.into_iter().zip(answers) {
                match answer {
                    // The adapters of several journals may share a machine, and their names.
                    Ok(summary) if summary.journal_name != self.name.as_str() => {
                        survey.other_adapters.insert(address, summary.journal_name);
                    }
                    answer => {
                        if let Ok(summary) = &answer {
                            seen.expect(&summary.known, &summary.departed);
                        }
                        survey.adapters.insert(address, answer);
                    }
                }
            }
        }
        survey.expected.clone_from(&seen.expected);
        survey.running.clone_from(&seen.running);
        // A snapshot lists no adapters. Those that this machine's settings name may hold more, and
        // must not be passed over because they are silent, or refuse the caller's certificate.
        if survey.expected.is_empty() {
            survey.named.extend_from_slice(&self.hints);
        }
        let others = &survey.other_adapters;
        survey.named.retain(|address| !others.contains_key(address));
    }

    /// Fails if the operator has named a store or a snapshot of another journal.
    fn check_stores(&self, survey: &RecoverySurvey) -> Result<(), RecoveryBlocked> {
        let name = self.name.as_str();
        for (location, store) in &survey.stores {
            let groups = survey.answers().flat_map(|(_, node)| &node.groups);
            let related: Vec<&str> = groups
                .filter_map(|group| group.journal.as_ref())
                .filter(|it| it.stage() == Stage::Published && it.parent == 0)
                .filter(|it| it.lineage == store.lineage)
                .map(|it| it.name.as_str())
                .collect();
            let recorded = Some(store.journal_name.as_str()).filter(|it| !it.is_empty());
            if let Some(other) = other_journal(name, recorded, &related) {
                return Err(BlockedCause::OtherJournal.because(format!(
                    "{location} comes from the journal `{other}`, and not from `{name}`: leave it out, or pass \
                     --journal {other}"
                )));
            }
        }
        Ok(())
    }

    async fn open_logs(
        &self,
        survey: &mut RecoverySurvey,
        seen: &mut SeenInEarlierSurveys,
    ) -> Result<(), RecoveryBlocked> {
        let admin = self.cluster.admin();
        let mut opened = Vec::new();
        for (address, node) in survey.answers() {
            let running = CopyLocation::running(address, node);
            let own = directory_of(node);
            if group_on(node, self.name.as_str()).is_some() {
                // A failure need not stop a recovery, because the log is opened again once its node
                // has retired.
                let log = timeout(
                    self.timeout,
                    admin.retired_journal(address, &own, &self.name),
                )
                .await;
                let log = log.unwrap_or_else(|_| Err(Error::Unavailable("no answer".into())));
                opened.push((running, (true, false), log));
            }
            // A journal that works is later than those of retired directories, or has all that they
            // hold.
            let retired = node
                .retired
                .iter()
                .filter(|_| survey.serving.is_none())
                .map(|it| it.name.clone());
            // A forked node does not run on its data.
            for directory in retired.chain(node.fork.as_ref().map(|_| own.clone())) {
                let location = CopyLocation::Log {
                    name: node.name.clone(),
                    address: address.into(),
                    directory: directory.clone(),
                };
                let log = match seen.retired.get(&location) {
                    Some(log) => log.clone(),
                    None => admin.retired_journal(address, &directory, &self.name).await,
                };
                match &log {
                    Err(Error::Refused(it))
                        if matches!(
                            it.reason,
                            RefusalReason::NoSuchJournal | RefusalReason::Invalid
                        ) => {}
                    // Do not go on without it, because it may be the furthest copy.
                    Err(error) => {
                        return Err(BlockedCause::Failed
                            .because(format!("cannot open a log of {location}: {error}")));
                    }
                    Ok(_) => {}
                }
                seen.retired.insert(location.clone(), log.clone());
                opened.push((location, (false, directory != own), log));
            }
        }
        for given in &self.given {
            if let GivenCopyContent::Log(log) = &given.held {
                opened.push((given.location.clone(), (false, false), Ok((**log).clone())));
            }
        }
        seen.logs.clear();
        for (location, (is_running, is_retired), log) in opened {
            match log {
                Ok(log) => {
                    let description = log.description().clone();
                    let others = log.others().to_vec();
                    let committed = log.committed();
                    survey.logs.push(SurveyedLog {
                        location: location.clone(),
                        is_running,
                        is_retired,
                        description,
                        committed,
                        marks: log.marks().to_vec(),
                        others,
                    });
                    seen.logs.insert(location, log);
                }
                Err(Error::Refused(it)) if it.reason == RefusalReason::NoSuchJournal => {}
                Err(error) => survey.damaged.push((location, error.to_string())),
            }
        }
        Ok(())
    }

    /// Lists the archive only now and then, because object stores charge for each request, and one
    /// that cannot be reached would delay every survey.
    async fn archived(
        &self,
        seen: &mut SeenInEarlierSurveys,
    ) -> Result<Vec<SurveyedTimeline>, String> {
        let Some(archive) = &self.archive else {
            return Ok(Vec::new());
        };
        if let Some((_, listed)) = seen
            .archive
            .as_ref()
            .filter(|(until, _)| Instant::now() < *until)
        {
            return listed.clone();
        }
        let listed = match timeout(self.timeout * LONG, list(archive, self.name.as_str())).await {
            Ok(listed) => listed.map_err(|error| format!("{error:#}")),
            Err(_) => Err("no answer".to_owned()),
        };
        let good_for = if listed.is_ok() {
            self.wait / 4
        } else {
            self.wait.max(self.timeout * LONG)
        };
        seen.archive = Some((Instant::now() + good_for, listed.clone()));
        listed
    }
}

async fn list(archive: &Archive, name: &str) -> anyhow::Result<Vec<SurveyedTimeline>> {
    let timelines = archive.timelines().await?;
    let branches = branches(archive, Some(name), Moment::Newest).await?;
    let has_several = branches.len() > 1;
    let mut all = Vec::new();
    for UnendedTimeline {
        timeline,
        mut contents,
        copied_ms,
    } in branches
    {
        contents.parts = archive.without_unreadable_end(contents.parts).await?;
        let record = match archive.record(timeline).await {
            Ok(record) => Some(record),
            // A drill that is partly expired is still a branch, and must not hide the original.
            Err(ArchiveReadError::Missing(_)) if has_several => None,
            Err(error) => return Err(error.into()),
        };
        if record.as_ref().is_some_and(|it| it.name != name) {
            continue;
        }
        let end = contents.end().unwrap_or_default();
        let is_restorable = record.is_some() && contents.bases_before(end).next().is_some();
        let (cluster_id, replaces) = record
            .map(|it| (it.cluster_id, it.replaces))
            .unwrap_or_default();
        let has_nodes = |it: &ArchivedJournalRecord| it.cluster_id == cluster_id && it.name == name;
        let beside = timelines
            .iter()
            .filter(|it| it.1.as_ref().is_some_and(has_nodes));
        let generations = beside.map(|(it, _)| it.generation).collect();
        let last = contents.timed_parts().next_back().cloned();
        // A damaged part proves nothing.
        let runs = if let Some(part) = &last {
            archive.read(part).await.unwrap_or_default()
        } else {
            Vec::new()
        };
        all.push(SurveyedTimeline {
            journal: SurveyedJournal {
                identity: timeline.identity(),
                cluster_id,
                replaces: replaces.into_iter().map(Lineage).collect(),
            },
            end,
            is_restorable,
            last,
            mark: runs.last().and_then(|run| run.mark),
            generations,
            copied_ms,
        });
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::moment::tests::written;
    use crate::archive::store::Timeline;

    #[tokio::test]
    async fn an_archive_ends_with_its_last_readable_part() {
        let (journal, archive, contents) = written(1..=20).await;
        let timeline = Timeline::of(&journal.describe().await.unwrap());
        archive.forge_part(timeline, 21, 1_000_000_000).await;
        let archived = list(&archive, "clocks").await.unwrap().remove(0);
        assert_eq!(Some(archived.end), contents.end());
        assert_eq!(archived.last.as_ref(), contents.parts.last());
        assert!(archived.is_restorable);
    }

    #[tokio::test]
    async fn a_long_unreadable_end_is_not_passed_over() {
        let (journal, archive, _) = written(1..=20).await;
        let timeline = Timeline::of(&journal.describe().await.unwrap());
        for from in 21..100 {
            archive.forge_part(timeline, from, from + 1).await;
        }
        let error = list(&archive, "clocks").await.unwrap_err();
        assert!(error.to_string().contains("unreadable parts"), "{error}");
    }
}
