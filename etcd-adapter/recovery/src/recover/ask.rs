//! Takes a survey: asks the nodes, the adapters and the archive.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use journal_client::transport::check_address;
use journal_client::{Description, Error, ReadJournal, Reason, RetiredJournal};
use proto::Lineage;
use tokio::time::{Instant, timeout};

use super::plan::works;
use super::survey::{Archived, Known, Log, Place, Survey};
use super::{LONG, Rebuilder};
use crate::archive::moment::Moment;
use crate::archive::store::Archive;
use crate::blocked::{Blocked, Cause};
use crate::restore::choose;

/// Limit on the adapters that are learned from copies, because a member list may name any number.
const EXPECTED_MAX: usize = 256;

/// What one survey passes to the next. It saves work, and a rebuild that starts without it comes to the same result.
#[derive(Default)]
pub struct Seen {
    expected: BTreeMap<String, String>,
    /// A retired directory never changes, and opening its log may take long.
    pub logs: BTreeMap<Place, Result<RetiredJournal, Error>>,
    /// The last listing of the archive, and until when it may be used.
    archive: Option<(Instant, Result<Option<Archived>, String>)>,
}

impl Seen {
    /// Adds adapters to those that each survey asks.
    pub fn expect(&mut self, known: &BTreeMap<String, String>) {
        for (name, address) in known {
            if self.expected.len() < EXPECTED_MAX {
                self.expected.entry(name.clone()).or_insert_with(|| address.clone());
            }
        }
    }
}

impl Rebuilder {
    /// The latest journal of the name, if a majority confirms its leader. This needs only the right to read it.
    pub(super) async fn serving(&self, may_work: impl Fn(&str) -> bool) -> Option<Description> {
        let (journal, description) = self.cluster.latest(&self.name, None).await.ok()?;
        let works = may_work(&description.cluster_id)
            && timeout(self.timeout, journal.check_tail()).await.is_ok_and(|tail| tail.is_ok());
        works.then_some(description)
    }

    pub(super) async fn survey(&self, seen: &mut Seen) -> Result<Survey, Blocked> {
        let mut survey = Survey {
            archive: self.archived(seen).await,
            nodes: journal_client::Survey::default(),
            serving: None,
            adapters: BTreeMap::new(),
            expected: BTreeMap::new(),
            named: self.adapters.clone(),
            logs: Vec::new(),
            damaged: Vec::new(),
        };
        self.ask_adapters(&mut survey, seen).await;
        // Ask the nodes last, because a silent adapter takes long, and the evidence must be fresh.
        survey.nodes = self.cluster.admin().survey().await;
        survey.serving = self.serving(|cluster| works(&survey, cluster)).await;
        if survey.serving.is_none() {
            self.open_logs(&mut survey, seen).await?;
        }
        self.site.on_survey(&mut survey);
        Ok(survey)
    }

    /// Asks the known adapters, and then those that their answers name.
    async fn ask_adapters(&self, survey: &mut Survey, seen: &mut Seen) {
        loop {
            let known = self.adapters.iter().chain(seen.expected.values()).filter(|it| check_address(it).is_ok());
            let unasked: BTreeSet<String> = known.filter(|it| !survey.adapters.contains_key(*it)).cloned().collect();
            if unasked.is_empty() {
                break;
            }
            let answers = join_all(unasked.iter().map(|address| self.dialer.summary(address, self.timeout))).await;
            answers.iter().flatten().for_each(|summary| seen.expect(&summary.known));
            survey.adapters.extend(unasked.into_iter().zip(answers));
        }
        survey.expected.clone_from(&seen.expected);
    }

    async fn open_logs(&self, survey: &mut Survey, seen: &mut Seen) -> Result<(), Blocked> {
        for (address, directory) in survey.nodes.retired() {
            let place = Place::Log { address: address.to_owned(), directory: directory.name.clone() };
            let opened = match seen.logs.get(&place) {
                Some(opened) => opened.clone(),
                None => self.cluster.admin().retired_journal(address, &directory.name, &self.name).await,
            };
            match &opened {
                Ok(log) => survey.logs.push(Log {
                    place: place.clone(),
                    description: log.description().clone(),
                    committed: log.committed(),
                    others: log.others().to_vec(),
                }),
                Err(Error::Refused(it)) if it.reason == Reason::NoSuchJournal => {}
                Err(Error::Refused(it)) if it.reason == Reason::Invalid => {
                    survey.damaged.push((place.clone(), it.to_string()));
                }
                // Do not go on without it, because it may be the furthest copy.
                Err(error) => return Err(Cause::Failed.because(format!("cannot open {place}: {error}"))),
            }
            seen.logs.insert(place, opened);
        }
        Ok(())
    }

    /// Lists the archive only now and then, because object stores charge for each request, and one that cannot be
    /// reached would delay every survey.
    async fn archived(&self, seen: &mut Seen) -> Result<Option<Archived>, String> {
        let Some(archive) = &self.archive else { return Ok(None) };
        if let Some((_, listed)) = seen.archive.as_ref().filter(|(until, _)| Instant::now() < *until) {
            return listed.clone();
        }
        let listed = match timeout(self.timeout * LONG, list(archive, self.name.as_str())).await {
            Ok(listed) => listed.map_err(|error| format!("{error:#}")),
            Err(_) => Err("no answer".to_owned()),
        };
        let good_for = if listed.is_ok() { self.wait / 4 } else { self.wait.max(self.timeout * LONG) };
        seen.archive = Some((Instant::now() + good_for, listed.clone()));
        listed
    }
}

async fn list(archive: &Archive, name: &str) -> anyhow::Result<Option<Archived>> {
    if archive.timelines().await?.is_empty() {
        return Ok(None);
    }
    let (timeline, contents) = choose(archive, Some(name), Moment::Newest).await?;
    let record = archive.record(timeline).await?;
    let replaces = record.replaces.into_iter().map(Lineage).collect();
    let end = contents.end().unwrap_or_default();
    let archived = Archived {
        journal: Known { identity: timeline.identity(), cluster_id: record.cluster_id, replaces },
        end,
        is_restorable: contents.bases_before(end).next().is_some(),
        last: contents.timed_parts().next_back().cloned(),
    };
    Ok((record.name == name).then_some(archived))
}
