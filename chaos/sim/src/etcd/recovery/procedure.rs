//! The end of a world with an operator, who now follows `lost-majority.md` and `cannot-continue.md`. Whatever went
//! before, every adapter must then serve the same journal, with all writes that the rescued adapters had.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use etcd_recovery::archive::moment::Moment;
use etcd_replica::boot::find;
use journal_client::{Description, FillingKind, ReadJournal};
use tokio::time::timeout;

use super::adapters::Adapter;
use super::ledger::Excuse;
use super::sources::{Kill, Source};
use super::{OPERATOR, RECOVERS, Recovery, name};
use crate::etcd::machine::End;

impl Adapter {
    fn may_run_on(&self, journal: &Description) -> bool {
        self.recorded().is_none_or(|own| own == journal.identity() || journal.is_replacement_of(&own))
    }
}

impl Recovery {
    pub(super) async fn follow_the_documentation(&mut self) -> anyhow::Result<()> {
        self.log("follows the documentation");
        self.is_careful = true;
        self.stop_strays().await;
        for number in 0..self.adapters.len() {
            self.point_at_site(number).await;
            self.adapters[number].machine.set_enabled(true);
        }
        self.point_archiver_at_site();
        if !self.has_majority().await {
            self.start_new(true).await?;
        }
        let mut rescued = BTreeSet::new();
        if !self.is_usable().await {
            rescued = self.rescue().await?;
            let journal = self.look_at_journal().await.context("the restored journal cannot be described")?;
            for number in 0..self.adapters.len() {
                // After an empty journal or a copy, the adapters may belong to two clusters. Only one can go on, so the
                // operator empties the data directories of the other. An adapter of the restored cluster must follow.
                let adapter = &self.adapters[number];
                if !adapter.may_run_on(&journal) && adapter.recorded().is_some_and(|it| it.lineage != journal.lineage) {
                    self.end_adapter(number, End::KillEmpty).await;
                }
            }
        }
        let served = self.all_serve().await?;
        let missing = &(&rescued & &self.ledger.acknowledged()) - &served;
        ensure!(missing.is_empty(), "the documented procedure lost writes that an adapter held: {missing:?}");
        Ok(())
    }

    /// Whether the site has a journal on which all adapters may run.
    async fn is_usable(&self) -> bool {
        let Some(journal) = self.look_at_journal().await else { return false };
        // An empty journal is of no use to adapters that refuse to begin a cluster.
        let is_unused = self.adapters.iter().all(|adapter| adapter.keys().is_empty())
            && (journal.generation == 0 || self.is_empty().await);
        let cluster = self.client(OPERATOR);
        let answers = timeout(Duration::from_secs(3), cluster.journal_with_id(journal.id).check_tail()).await;
        matches!(answers, Ok(Ok(_))) && !is_unused && self.adapters.iter().all(|adapter| adapter.may_run_on(&journal))
    }

    /// Whether the site's journal has no entry, as after the salvage of a node that had received none.
    async fn is_empty(&self) -> bool {
        let is_unused = async { find::is_unused(&self.client(OPERATOR).journal(&name()).await?).await };
        matches!(timeout(Duration::from_secs(3), is_unused).await, Ok(Ok(true)))
    }

    /// Restores from the best source. Returns the keys that the adapters of that source's journal held.
    async fn rescue(&mut self) -> anyhow::Result<BTreeSet<Bytes>> {
        // The pages say to run a failed command again. It fails, for example, if its adapter restarts meanwhile.
        if let Some(held) = RECOVERS.until("a restore succeeds", async || self.restore_from_adapters().await).await? {
            return Ok(held);
        }
        let mut sources =
            vec![Source::Journal(name().to_string(), Moment::Newest), Source::Archive(None, Moment::Newest)];
        sources.extend(self.stopped_disks().into_iter().map(Source::Salvage));
        sources.extend((0..self.snapshots.len()).rev().map(Source::Snapshot));
        for source in sources {
            match self.restore(&source, FillingKind::Replacement, Kill::Never).await {
                Ok(()) if self.is_empty().await => self.log("finds the restored journal empty"),
                Ok(()) => return Ok(BTreeSet::new()),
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
        Ok(BTreeSet::new())
    }

    /// Restores from the adapters of the newest cluster, if any adapter has keys. Each of them must answer, also
    /// without a journal. Returns the keys that the adapters of the source's journal held.
    async fn restore_from_adapters(&mut self) -> anyhow::Result<Option<BTreeSet<Bytes>>> {
        let stores =
            self.adapters.iter().enumerate().filter_map(|(number, it)| Some((number, it.recorded()?, it.keys())));
        let stores: Vec<_> = stores.filter(|(.., keys)| !keys.is_empty()).collect();
        let Some((_, newest, _)) = stores.iter().max_by_key(|(_, journal, _)| journal.generation) else {
            return Ok(None);
        };
        let named = stores.iter().filter(|(_, journal, _)| journal.lineage == newest.lineage);
        let source = Source::Adapters(named.map(|(number, ..)| *number).collect());
        self.restore(&source, FillingKind::Replacement, Kill::Never).await?;
        let source = self.look_at_journal().await.and_then(|restored| restored.filled_from);
        let source = source.context("the restored journal names no source")?;
        Ok(Some(stores.into_iter().filter(|(_, it, _)| it.key == source.key).flat_map(|(.., keys)| keys).collect()))
    }

    /// Waits until every adapter takes a write, and then lists the same keys. Returns these keys.
    pub(super) async fn all_serve(&self) -> anyhow::Result<BTreeSet<Bytes>> {
        for number in 0..self.adapters.len() {
            self.write_through(number, RECOVERS).await?;
        }
        // Two lists may differ for a moment, because a write without an answer may still be on its way.
        let agree = async || {
            let mut lists = BTreeSet::new();
            for adapter in &self.adapters {
                lists.insert(adapter.list().await.context("a read fails")?);
            }
            lists.pop_first().filter(|_| lists.is_empty()).context("their keys differ")
        };
        RECOVERS.until("the adapters serve the same cluster", agree).await
    }
}
