//! The end of a world with an operator, who now follows `standalone/recovery.md`.
//! Whatever went before, every adapter must then serve the same journal, with
//! all writes that the adapters of the recovered journal had.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use etcd_recovery::archive::moment::Moment;
use etcd_recovery::blocked::BlockedCause;
use etcd_recovery::recover::RecoveryOutcome;
use etcd_replica::boot::find;
use journal_client::{JournalDescription, JournalFillingKind};
use rand::seq::IteratorRandom;
use tokio::time::timeout;

use super::adapters::Adapter;
use super::ledger::Excuse;
use super::operator::Flags;
use super::sources::{Kill, Source};
use super::{OPERATOR, RECOVERS, Recovery, name};
use crate::etcd::machine::End;

/// How often the operator runs `recover`, and does what it says.
const ATTEMPTS: u32 = 12;

impl Adapter {
    fn may_run_on(&self, journal: &JournalDescription) -> bool {
        self.recorded()
            .is_none_or(|own| own == journal.identity() || journal.is_replacement_of(&own))
    }
}

impl Recovery {
    pub(super) async fn follow_the_documentation(&mut self) -> anyhow::Result<()> {
        self.log("follows the documentation");
        self.stop_strays().await;
        for number in 0..self.adapters.len() {
            self.point_at_site(number).await;
            self.adapters[number].machine.set_enabled(true);
        }
        self.point_archiver_at_site();
        if !self.has_majority().await {
            self.start_empty_beside_members().await;
        }
        let rescued = self.recover_by_the_page().await?;
        let journal = self
            .look_at_journal()
            .await
            .context("the journal cannot be described")?;
        // An empty journal is of no use to adapters that refuse to begin a cluster.
        let is_new = self.is_empty().await && journal.generation == 0;
        if is_new {
            self.ledger.allow(Excuse::EmptyJournal);
            self.joins_existing = false;
        }
        for number in 0..self.adapters.len() {
            self.point_at_site(number).await;
            // An adapter may remember a journal of which no copy is left.
            let adapter = &self.adapters[number];
            if is_new || !adapter.may_run_on(&journal) && adapter.keys().is_empty() {
                self.end_adapter(number, End::KillEmpty).await;
            }
        }
        let served = self.all_serve().await?;
        let missing = &(&rescued & &self.ledger.acknowledged()) - &served;
        ensure!(
            missing.is_empty(),
            "the documented procedure lost writes that an adapter held: {missing:?}"
        );
        Ok(())
    }

    /// Runs `recover` until it succeeds. Returns the keys that the adapters of the recovered
    /// journal held.
    pub(super) async fn recover_by_the_page(&mut self) -> anyhow::Result<BTreeSet<Bytes>> {
        let mut flags = Flags {
            places: 1.0,
            ..Flags::default()
        };
        for attempt in 0..ATTEMPTS {
            let stores: Vec<_> = self
                .adapters
                .iter()
                .map(|it| (it.recorded(), it.keys()))
                .collect();
            // An adapter that has started without a store is silent until it has a journal.
            let is_silent = |it: &&Adapter| it.keys().is_empty() || it.recorded().is_none();
            let silent = self.adapters.iter().filter(is_silent);
            flags.gone = silent.map(|it| it.machine.host.address()).collect();
            let blocked = match self.recover(&flags, Kill::Never).await {
                Ok(RecoveryOutcome::Recovered(report)) => {
                    // After a fork, an adapter of the same journal may hold the other branch.
                    let is_whole = !report.is_forked || self.original.is_some();
                    let continued = stores
                        .into_iter()
                        .filter(|(it, _)| *it == Some(report.old) && is_whole);
                    return Ok(continued.flat_map(|(_, keys)| keys).collect());
                }
                Ok(_) => return Ok(BTreeSet::new()),
                Err(blocked) => blocked,
            };
            match blocked.cause {
                BlockedCause::Forked => {
                    flags.continues = match self.copies_of_original() {
                        Some(names) => names.into_iter().cycle().nth(attempt as usize),
                        None => self.choose_copy(attempt, &blocked.why).await?,
                    }
                }
                // The first failure may come from nodes that are still starting.
                BlockedCause::MayReturn | BlockedCause::HasLeader if attempt == 0 => {}
                BlockedCause::MayReturn | BlockedCause::HasLeader if !self.has_majority().await => {
                    self.start_new(true).await?
                }
                BlockedCause::MayReturn if self.has_stopped_machine() => {
                    self.start_empty_beside_members().await
                }
                BlockedCause::MayReturn | BlockedCause::NoSource => {
                    if !self.go_back().await? {
                        return Ok(BTreeSet::new());
                    }
                    flags.places = 0.0;
                }
                _ => {}
            }
        }
        anyhow::bail!("`recover` has failed {ATTEMPTS} times")
    }

    /// The name for `--continue`. The first attempts guess. The later ones take a timeline from the
    /// `refusal`, because the name `archive` does not tell two timelines apart.
    async fn choose_copy(&mut self, attempt: u32, refusal: &str) -> anyhow::Result<Option<String>> {
        if attempt < ATTEMPTS / 2 {
            return Ok(self.draw_copy(true));
        }
        let timelines = self.surroundings.archive.timelines().await?;
        let names = timelines.iter().map(|(timeline, _)| timeline.to_string());
        let listed = names.filter(|name| refusal.contains(name));
        let chosen = listed.choose(&mut self.rng);
        Ok(chosen.or_else(|| self.draw_copy(false)))
    }

    /// Whether the site's journal has no entry.
    async fn is_empty(&self) -> bool {
        let is_unused =
            async { find::is_unused(&self.client(OPERATOR).journal(&name()).await?).await };
        matches!(
            timeout(Duration::from_secs(3), is_unused).await,
            Ok(Ok(true))
        )
    }

    /// Restores any earlier state, because the latest journal has no usable copy. If there is none,
    /// begins anew, and returns `false`.
    async fn go_back(&mut self) -> anyhow::Result<bool> {
        if !self.has_majority().await {
            self.start_new(true).await?;
        }
        let mut sources: Vec<_> = (0..self.adapters.len()).map(Source::Adapter).collect();
        sources.extend([
            Source::Journal(name().to_string(), Moment::Newest),
            Source::Archive(None, Moment::Newest),
        ]);
        sources.extend((0..self.snapshots.len()).rev().map(Source::Snapshot));
        for source in sources {
            match self
                .restore(&source, JournalFillingKind::Replacement, Kill::Never)
                .await
            {
                Ok(()) => return Ok(true),
                Err(error) => self.log(format_args!("gets: {error:#}")),
            }
        }
        self.log("has no copy left, and begins a new cluster");
        self.start_new(false).await?;
        self.create_journal().await?;
        self.ledger.allow(Excuse::EmptyJournal);
        self.joins_existing = false;
        for number in 0..self.adapters.len() {
            self.point_at_site(number).await;
            self.end_adapter(number, End::KillEmpty).await;
        }
        Ok(false)
    }

    /// Waits until every adapter takes a write, and then lists the same keys. Returns these keys.
    pub(super) async fn all_serve(&self) -> anyhow::Result<BTreeSet<Bytes>> {
        for number in 0..self.adapters.len() {
            self.write_through(number, RECOVERS).await?;
        }
        // Two lists may differ for a moment, because a write without an answer may still be on its
        // way.
        let agree = async || {
            let mut lists = BTreeSet::new();
            for adapter in &self.adapters {
                lists.insert(adapter.list().await.context("a read fails")?);
            }
            lists
                .pop_first()
                .filter(|_| lists.is_empty())
                .context("their keys differ")
        };
        RECOVERS
            .until("the adapters serve the same cluster", agree)
            .await
    }
}
