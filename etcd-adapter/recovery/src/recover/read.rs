//! Reads the state of a source, and checks that a log has the branch that was acknowledged.

use std::io::Empty;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use async_trait::async_trait;
use etcd_file::{DatabaseReader, UnappliedWalTail};
use etcd_replica::env::{AdapterEnv, HashesAtPositions};
use etcd_replica::summary::{departed_adapters, known_adapters, reported_ms};
use futures::{StreamExt, TryStreamExt};
use journal_client::{
    CheckedTail, Error, JournalDescription, JournalIdentity, ReadJournal, TailEntry, TailStream,
};
use proto::{JournalId, Position};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::ask::SeenInEarlierSurveys;
use super::branch::confirmed_end;
use super::given::GivenCopyContent;
use super::plan::RecoverySource;
use super::report::ChosenSource;
use super::survey::{CopyLocation, RecoverySurvey};
use super::{LONG, Recoverer, RecoveryEvent};
use crate::archive::as_of::JournalAsOf;
use crate::archive::journal::ArchivedJournal;
use crate::archive::store::Timeline;
use crate::restore::restore;
use crate::transfer::ClusterContent;
use crate::work::SeekableFile;

/// Why a source cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The log and this other copy differ below this position, so reading the log again would not
    /// help.
    #[error("it differs from {0} below {1}, so it ends in a deposed leader's entries")]
    Differs(CopyLocation, Position),
    #[error(transparent)]
    Failed(#[from] anyhow::Error),
}

/// The result of comparing one committed entry of a copy with a journal.
pub(super) struct EntryComparison {
    pub location: CopyLocation,
    /// The position after the entry.
    pub end: Position,
    pub is_equal: bool,
}

impl Recoverer {
    /// Reads the state of a source of the journal `old`.
    pub(super) async fn read_source(
        &self,
        old: JournalIdentity,
        source: RecoverySource,
        (survey, seen): (&RecoverySurvey, &SeenInEarlierSurveys),
        (env, file): (&AdapterEnv, Box<dyn SeekableFile>),
    ) -> Result<(ClusterContent, ChosenSource), SourceError> {
        let location = source.location.clone();
        let given = self
            .given
            .iter()
            .find(|it| it.location == location)
            .map(|it| &it.held);
        match (&location, given) {
            (CopyLocation::Adapter { address, .. }, _) => {
                Ok(self.read_adapter(old, source, address, env, file).await?)
            }
            (CopyLocation::Archive(_), _) => {
                Ok(self.read_archive(old, source, survey, env).await?)
            }
            (_, Some(GivenCopyContent::State(state))) => {
                let (summary, content) = (**state).clone();
                Ok((
                    content,
                    ChosenSource {
                        verified: source.end,
                        source,
                        time_ms: summary.time_ms,
                        known: summary.known,
                        departed: summary.departed,
                    },
                ))
            }
            _ => self.read_log(source, survey, seen, env).await,
        }
    }

    /// Reads the snapshot of the adapter at `address`.
    async fn read_adapter(
        &self,
        old: JournalIdentity,
        source: RecoverySource,
        address: &str,
        env: &AdapterEnv,
        mut file: Box<dyn SeekableFile>,
    ) -> anyhow::Result<(ClusterContent, ChosenSource)> {
        self.dialer.save(address, &mut file, &mut |_, _| ()).await?;
        // The adapter may have been killed since the survey, and have lost the end of its store.
        let summary = self.dialer.summary(address, self.timeout * LONG).await;
        let summary = summary
            .ok()
            .context("it stopped answering after its snapshot")?;
        ensure!(
            summary.journal() == old && summary.applied >= source.end.0,
            "it has gone back to an older state"
        );
        let store = env
            .data_directory
            .as_ref()
            .context("there is no place for a store")?
            .open()?;
        let content = ClusterContent::read(
            &mut DatabaseReader::new(file)?,
            None::<UnappliedWalTail<Empty>>,
            store,
            &mut |_, _| (),
        )
        .await?;
        ensure!(
            content.source.is_some_and(|it| it.journal == old),
            "its snapshot is of another journal"
        );
        Ok((
            content,
            ChosenSource {
                verified: source.end,
                source,
                time_ms: summary.time_ms,
                known: summary.known,
                departed: summary.departed,
            },
        ))
    }

    async fn read_archive(
        &self,
        old: JournalIdentity,
        source: RecoverySource,
        survey: &RecoverySurvey,
        env: &AdapterEnv,
    ) -> anyhow::Result<(ClusterContent, ChosenSource)> {
        let archive = self.archive.as_ref().context("there is no archive")?;
        let (journal, history) =
            ArchivedJournal::open(archive, Timeline::from(old), source.end).await?;
        let content = replay(Arc::new(journal), &history, env, self.timeout * LONG).await?;
        let written_ms = survey.written_ms(&source.location);
        let time_ms = reported_ms(content.state()).max(written_ms);
        let known = known_adapters(content.state());
        let departed = departed_adapters(content.state());
        Ok((
            content,
            ChosenSource {
                verified: source.end,
                source,
                time_ms,
                known,
                departed,
            },
        ))
    }

    /// Replays a log. Its entries from `committed` on may be a deposed leader's. So the log must
    /// have the last committed entries of the archive and the other logs, and its replay must pass
    /// through the state of each adapter. The writes after all of these, and after the marks of all
    /// copies, get new revisions. A log of another branch is replayed only up to the fork.
    async fn read_log(
        &self,
        source: RecoverySource,
        survey: &RecoverySurvey,
        seen: &SeenInEarlierSurveys,
        env: &AdapterEnv,
    ) -> Result<(ClusterContent, ChosenSource), SourceError> {
        let log = seen.logs.get(&source.location).context("it is not open")?;
        let confirmed = confirmed_end(survey, log.description().identity(), &source.location);
        let mut verified = log.committed().max(confirmed).min(source.end);
        let mut log: Arc<dyn ReadJournal> = Arc::new(log.clone());
        if survey.apart.contains_key(&source.location) {
            let shared = JournalAsOf::new(log, source.end).await;
            log = Arc::new(shared.map_err(anyhow::Error::from)?);
        }
        let history = &log.describe().await.map_err(anyhow::Error::from)?;
        for EntryComparison {
            location,
            end,
            is_equal,
        } in self.compare(&*log, history, survey, seen).await?
        {
            if !is_equal {
                return Err(SourceError::Differs(location, end));
            }
            verified = verified.max(end);
        }
        let witnesses: Vec<_> = survey
            .witnesses(history.identity())
            .map(|(location, it)| (location, Position(it.applied), it.hash))
            .collect();
        let hashed = witnesses.iter().filter(|(.., hash)| *hash != 0);
        let verified = hashed
            .map(|(_, position, _)| *position)
            .fold(verified, Position::max);
        let (mut content, revision) =
            replay_through(log, &witnesses, verified, env, self.timeout * LONG).await?;
        let time_ms = reported_ms(content.state());
        let known = known_adapters(content.state());
        let departed = departed_adapters(content.state());
        // Renumbering empties the member list of the state.
        content.members = content.state().members().cloned().collect();
        content.renumber_after(revision, self.host.now_ms()).await?;
        Ok((
            content,
            ChosenSource {
                verified: verified.min(source.end),
                source,
                time_ms,
                known,
                departed,
            },
        ))
    }

    /// Compares a journal with the archive and with each log, at the last committed entry that both
    /// have. One entry is enough, because its time of admission tells it from a resent copy, and
    /// two logs with the same entry have the same prefix. A copy that cannot be read proves
    /// nothing, and is left out.
    pub(super) async fn compare(
        &self,
        journal: &dyn ReadJournal,
        history: &JournalDescription,
        survey: &RecoverySurvey,
        seen: &SeenInEarlierSurveys,
    ) -> anyhow::Result<Vec<EntryComparison>> {
        let mut entries = Vec::new();
        let range = history.start..history.tail;
        let part = survey
            .archive_of(history.identity())
            .and_then(|it| it.last.as_ref());
        if let Some((archive, part)) = self.archive.as_ref().zip(part) {
            let runs = async { anyhow::Ok(timeout(self.timeout, archive.read(part)).await??) };
            let runs = runs.await.unwrap_or_else(|error| {
                self.host.on_event(RecoveryEvent::Step(&format!(
                    "the archive is not compared: {error:#}"
                )));
                Vec::new()
            });
            let last = runs
                .into_iter()
                .flat_map(|run| run.entries)
                .rfind(|it| range.contains(&it.position));
            entries.extend(last.map(|last| (CopyLocation::Archive(Timeline::of(history)), last)));
        }
        for log in survey.logs_of(history.identity()) {
            let last = Position(log.committed.min(history.tail).0.saturating_sub(1));
            if let Some(open) = seen
                .logs
                .get(&log.location)
                .filter(|_| last >= log.description.start.max(history.start))
                && let Ok(Ok(Some(entry))) = timeout(self.timeout, entry_at(open, last)).await
            {
                entries.push((log.location.clone(), entry));
            }
        }
        let mut compared = Vec::new();
        for (location, entry) in entries {
            let own = timeout(self.timeout * LONG, entry_at(journal, entry.position))
                .await
                .context("no answer")??;
            compared.push(EntryComparison {
                location,
                end: entry.position.next(),
                is_equal: own == Some(entry),
            });
        }
        Ok(compared)
    }
}

/// `None` if Raft has used the position.
async fn entry_at(
    journal: &dyn ReadJournal,
    position: Position,
) -> anyhow::Result<Option<TailEntry>> {
    let mut runs = journal.tail(position).await?;
    loop {
        let run = runs.try_next().await?.context("the log ends too early")?;
        if run.to > position {
            return Ok(run
                .entries
                .into_iter()
                .next()
                .filter(|entry| entry.position == position));
        }
    }
}

/// Replays a log. Fails with [`SourceError::Differs`] unless it has each of these state hashes at
/// its position. The checksum of the entry there would not do, because an adapter resends an entry
/// to the next leader, which may give it the same position after another prefix. Positions below
/// the replay's checkpoint need no check, because that is committed. A snapshot has the hash 0,
/// which is not checked.
///
/// Also returns the revision at `verified`.
pub(super) async fn replay_through(
    log: Arc<dyn ReadJournal>,
    witnesses: &[(CopyLocation, Position, u128)],
    verified: Position,
    env: &AdapterEnv,
    stall_max: Duration,
) -> Result<(ClusterContent, i64), SourceError> {
    let positions = witnesses
        .iter()
        .map(|(_, position, _)| *position)
        .chain([verified]);
    let env = AdapterEnv {
        hashes: HashesAtPositions::at(positions),
        ..env.clone()
    };
    let history = log.describe().await.map_err(anyhow::Error::from)?;
    let content = replay(log, &history, &env, stall_max).await?;
    for (location, position, hash) in witnesses.iter().filter(|(.., hash)| *hash != 0) {
        if env.hashes.get(*position).is_some_and(|own| own != *hash) {
            return Err(SourceError::Differs(location.clone(), *position));
        }
    }
    Ok((
        content,
        env.hashes
            .revision(verified)
            .context("the replay has noted no revision")?,
    ))
}

/// Replays a journal. Fails if no entries arrive for `stall_max`, because a replay retries a failed
/// read for ever.
async fn replay(
    journal: Arc<dyn ReadJournal>,
    history: &JournalDescription,
    env: &AdapterEnv,
    stall_max: Duration,
) -> anyhow::Result<ClusterContent> {
    let arrived = Arc::new(Notify::new());
    let watched = Arc::new(Watched {
        journal,
        arrived: arrived.clone(),
    });
    let stalled = async { while timeout(stall_max, arrived.notified()).await.is_ok() {} };
    tokio::select! {
        biased;
        content = restore(watched, history, env) => content,
        () = stalled => Err(anyhow!("nothing could be read for {stall_max:?}")),
    }
}

/// A journal that reports each run of entries that it delivers, also those of its checkpoints.
struct Watched {
    journal: Arc<dyn ReadJournal>,
    arrived: Arc<Notify>,
}

#[async_trait]
impl ReadJournal for Watched {
    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        let arrived = self.arrived.clone();
        Ok(self
            .journal
            .tail(from)
            .await?
            .inspect_ok(move |_| arrived.notify_one())
            .boxed())
    }

    async fn check_tail(&self) -> Result<CheckedTail, Error> {
        self.journal.check_tail().await
    }

    async fn describe(&self) -> Result<JournalDescription, Error> {
        self.journal.describe().await
    }

    fn read_checkpoint(&self, id: JournalId) -> Arc<dyn ReadJournal> {
        Arc::new(Watched {
            journal: self.journal.read_checkpoint(id),
            arrived: self.arrived.clone(),
        })
    }
}
