//! The phase in which a recovery reads its source. It changes nothing.

use etcd_state::mvcc::Member;
use journal_client::JournalIdentity;
use proto::Position;

use super::outage::{OutageState, VerifiedSource};
use super::plan::{self, RecoveryOptions, RecoverySource};
use super::read::SourceError;
use super::survey::{CopyLocation, RecoverySurvey, SurveyedJournal};
use super::{Recoverer, branch};
use crate::blocked::{BlockedCause, RecoveryBlocked};
use crate::work::WorkSpace;

/// Attempts to read a log or the archive, before the next source is taken.
const READ_TRIES: u32 = 3;

impl Recoverer {
    /// Reads a copy for its member list, unless adapters are known already. The first round reports
    /// any failure.
    pub(super) async fn find_adapters(&self, outage: &mut OutageState) {
        let Ok(survey) = self.survey(&mut outage.seen, outage.mode).await else {
            return;
        };
        if !survey.expected.is_empty() {
            return;
        }
        let name = self.name.as_str();
        let options = RecoveryOptions {
            name,
            mode: outage.mode,
            continues: self.continues.as_deref(),
            skipped: &outage.sources.skipped,
        };
        // A drill's adapters have the same names as production's, at other addresses. So take those
        // of the chosen branch, or else of one that is not only in the archive.
        let chosen = branch::choose(&mut survey.clone(), &options);
        let is_preferred = |location: &CopyLocation, it: &SurveyedJournal| match &chosen {
            Ok(chosen) => chosen
                .as_ref()
                .is_some_and(|old| old.identity == it.identity),
            Err(_) => !matches!(location, CopyLocation::Archive(_)),
        };
        let mut copies = survey.copies(name);
        copies.sort_by_key(|(location, it)| (is_preferred(location, it), it.identity.generation));
        let journals = Vec::from_iter(copies.into_iter().map(|(_, it)| it.identity));
        let furthest = |old: JournalIdentity| {
            Some((old, plan::furthest(&survey, old, &outage.sources.skipped)?))
        };
        if let Some((old, source)) = journals.into_iter().rev().find_map(furthest) {
            let _ = self.read(outage, survey.clone(), old, source.clone()).await;
            // After a fork, the copy fails its comparison with the others. Its member list is still
            // good.
            if outage.sources.read.is_none() {
                let places = survey
                    .copies(self.name.as_str())
                    .into_iter()
                    .map(|(location, _)| location);
                let others = places.filter(|location| *location != source.location);
                let apart = others.map(|location| (location, Position::NONE)).collect();
                let _ = self
                    .read(outage, RecoverySurvey { apart, ..survey }, old, source)
                    .await;
                outage.sources.read = None;
            }
        }
    }

    /// Reads and verifies a source, and keeps it for the next rounds.
    pub(super) async fn read(
        &self,
        outage: &mut OutageState,
        survey: RecoverySurvey,
        old: JournalIdentity,
        source: RecoverySource,
    ) -> Result<(), RecoveryBlocked> {
        let location = source.location.clone();
        self.tell(
            outage,
            &format!("reading {location}, which ends at position {}", source.end),
        );
        outage.sources.read = None;
        let WorkSpace { env, file, guard } = self.host.work()?;
        let read = async {
            let (mut content, chosen) = self
                .read_source(old, source, (&survey, &outage.seen), (&env, file))
                .await?;
            // Members of the program `etcd` keep their ids, unless neither an adapter nor the
            // source lists them.
            content.members = match self.present_members(&survey).await {
                _ if !survey.has_members() => Vec::new(),
                Some(members) => members,
                None if !content.members.is_empty() => std::mem::take(&mut content.members),
                None => content.state().members().cloned().collect(),
            };
            Ok::<_, SourceError>((content, chosen))
        };
        let (content, mut chosen) = match read.await {
            Ok(read) => read,
            Err(error) => return self.on_failed_read(outage, &survey, location, &error),
        };
        // A journal that no adapter has written to is as new as its generation.
        chosen.time_ms = chosen.time_ms.max(old.generation);
        outage.seen.expect(&chosen.known, &chosen.departed);
        outage.moved.clone_from(content.state().moved());
        for member in content.members.iter().filter(|it| !it.name.is_empty()) {
            if let Some(address) = member.address() {
                let name = member.name.clone();
                outage.seen.members.insert(address.to_owned(), name);
            }
        }
        outage.sources.read = Some(VerifiedSource {
            old,
            survey,
            chosen,
            content,
            _guard: guard,
        });
        Ok(())
    }

    /// The members of the program `etcd`, as the furthest adapter that is not forked lists them.
    /// The source may have no list, because a snapshot has none, and a forked adapter is offline.
    async fn present_members(&self, survey: &RecoverySurvey) -> Option<Vec<Member>> {
        let answers = survey
            .adapters
            .iter()
            .filter_map(|(address, it)| Some((address, it.as_ref().ok()?)));
        let listing = answers.filter(|(_, it)| it.fork.is_none() && survey.has_members());
        let (address, _) =
            listing.max_by_key(|(_, it)| (it.has_leader, it.generation, it.applied))?;
        Some(self.dialer.members(address).await.ok()?.1)
    }

    fn on_failed_read(
        &self,
        outage: &mut OutageState,
        survey: &RecoverySurvey,
        location: CopyLocation,
        error: &SourceError,
    ) -> Result<(), RecoveryBlocked> {
        // An adapter that answers is never skipped, because it is certain to hold acknowledged
        // writes.
        if matches!(location, CopyLocation::Adapter { .. }) {
            return Err(BlockedCause::Failed.because(format!("cannot read {location}: {error:#}")));
        }
        // Only the uncommitted end of a log can be a deposed leader's.
        if let SourceError::Differs(other, end) = error
            && !survey.apart.contains_key(&location)
            && survey
                .logs
                .iter()
                .any(|log| log.location == location && *end <= log.committed)
        {
            outage.seen.forked.insert(
                other.clone(),
                format!("it differs from {location} below {end}"),
            );
            outage.seen.differing.insert((location, other.clone()));
            return Ok(());
        }
        self.tell(outage, &format!("cannot use {location}: {error:#}"));
        let failed = outage
            .sources
            .failed_reads
            .entry(location.clone())
            .or_default();
        *failed += 1;
        if *failed >= READ_TRIES || matches!(error, SourceError::Differs(..)) {
            outage
                .sources
                .skipped
                .insert(location, format!("{error:#}"));
        }
        Ok(())
    }
}
