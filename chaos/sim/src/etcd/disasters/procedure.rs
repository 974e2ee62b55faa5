//! The end of a world with disasters: the operator follows `lost-majority.md` and `cannot-continue.md`. Whatever went
//! before, every adapter must then serve the same journal, with all writes that the rescued adapters had.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use etcd_recovery::archive::moment::Moment;
use etcd_replica::boot::find;
use etcd_replica::env::DataDirectory;
use journal_client::{Description, FillingKind, JournalIdentity, ReadJournal};
use tokio::time::{Instant, sleep, timeout};

use super::sources::{Kill, Source};
use super::{Adapter, Disasters, OPERATOR, create_journal, keys_in, name};
use crate::cluster::RECOVERY;
use crate::etcd::machine::End;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Adapter {
    /// The journal that the data directory names.
    fn recorded(&self) -> Option<JournalIdentity> {
        self.machine.directory().0.record().ok()?.map(|record| record.identity)
    }

    fn may_run_on(&self, journal: &Description) -> bool {
        self.recorded().is_none_or(|own| own == journal.identity() || journal.is_replacement_of(&own))
    }

    /// The keys in its store.
    fn keys(&self) -> BTreeSet<Bytes> {
        keys_in(&self.machine.directory().0)
    }
}

impl Disasters {
    pub(super) async fn follow_the_documentation(&mut self) -> anyhow::Result<()> {
        self.log("follows the documentation");
        self.nodes.stop_strays().await;
        for number in 0..self.adapters.len() {
            self.point_at_site(number).await;
            self.adapters[number].machine.set_enabled(true);
        }
        self.archiver.point_at_site(&self.world, &self.nodes);
        if !self.nodes.has_majority().await {
            self.nodes.start_new(self.nodes.site, true, &mut self.rng).await?;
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
        let missing = &(&rescued & &self.observations.acknowledged()) - &served;
        ensure!(missing.is_empty(), "the documented procedure lost writes that an adapter held: {missing:?}");
        Ok(())
    }

    /// Whether the site has a journal on which all adapters may run.
    async fn is_usable(&mut self) -> bool {
        let Some(journal) = self.look_at_journal().await else { return false };
        // An empty journal is of no use to adapters that refuse to begin a cluster.
        let is_unused = self.adapters.iter().all(|adapter| adapter.keys().is_empty())
            && (journal.generation == 0 || self.is_empty().await);
        let cluster = self.nodes.client(OPERATOR);
        let answers = timeout(Duration::from_secs(3), cluster.journal_with_id(journal.id).check_tail()).await;
        matches!(answers, Ok(Ok(_))) && !is_unused && self.adapters.iter().all(|adapter| adapter.may_run_on(&journal))
    }

    /// Whether the site's journal has no entry, as after the salvage of a node that had received none.
    async fn is_empty(&self) -> bool {
        let is_unused = async { find::is_unused(&self.nodes.client(OPERATOR).journal(&name()).await?).await };
        matches!(timeout(Duration::from_secs(3), is_unused).await, Ok(Ok(true)))
    }

    /// Restores from the best source. Returns the keys that the adapters of that source's journal held.
    async fn rescue(&mut self) -> anyhow::Result<BTreeSet<Bytes>> {
        if let Some(furthest) = self.furthest_adapter().await? {
            let journal = self.adapters[furthest].recorded();
            let peers = self.adapters.iter().filter(|adapter| adapter.recorded() == journal);
            let held: BTreeSet<Bytes> = peers.flat_map(Adapter::keys).collect();
            // The pages say to run a failed command again. It fails, for example, if its adapter restarts meanwhile.
            let (source, deadline) = (Source::Adapter(furthest), Instant::now() + RECOVERY);
            while let Err(error) = self.restore(&source, FillingKind::Replacement, Kill::Never).await {
                ensure!(Instant::now() < deadline, "the restore from {source} fails: {error:#}");
                sleep(POLL_INTERVAL).await;
            }
            // The adapter may have followed an earlier restore just before it was read, and set that store aside.
            let restored = self.look_at_journal().await.and_then(|restored| restored.filled_from);
            let has_moved = restored.zip(journal).is_some_and(|(source, journal)| source.key != journal.key);
            return Ok(if has_moved { BTreeSet::new() } else { held });
        }
        let mut sources =
            vec![Source::Journal(name().to_string(), Moment::Newest), Source::Archive(None, Moment::Newest)];
        sources.extend(self.nodes.stopped_disks().into_iter().map(Source::Salvage));
        sources.extend((0..self.snapshots.len()).rev().map(Source::Snapshot));
        for source in sources {
            match self.restore(&source, FillingKind::Replacement, Kill::Never).await {
                Ok(()) if self.is_empty().await => self.log("finds the restored journal empty"),
                Ok(()) => return Ok(BTreeSet::new()),
                Err(error) => self.log(format_args!("gets: {error:#}")),
            }
        }
        self.log("has no copy left, and begins a new cluster");
        self.nodes.start_new(self.nodes.site, false, &mut self.rng).await?;
        create_journal(&self.nodes).await?;
        self.joins_existing = false;
        for number in 0..self.adapters.len() {
            self.point_at_site(number).await;
            self.end_adapter(number, End::KillEmpty).await;
        }
        Ok(BTreeSet::new())
    }

    /// The adapter with the highest revision. Every adapter whose store has keys must answer, also without a journal.
    async fn furthest_adapter(&self) -> anyhow::Result<Option<usize>> {
        let (mut revisions, deadline) = (Vec::new(), Instant::now() + RECOVERY);
        for (number, adapter) in self.adapters.iter().enumerate() {
            while !adapter.keys().is_empty() {
                match adapter.client.revision().await {
                    Ok(revision) => {
                        revisions.push((revision, number));
                        break;
                    }
                    Err(error) => {
                        ensure!(
                            Instant::now() < deadline,
                            "{} does not hand out its store: {error:#}",
                            adapter.machine.name
                        );
                        sleep(POLL_INTERVAL).await;
                    }
                }
            }
        }
        Ok(revisions.into_iter().max().map(|(_, number)| number))
    }

    /// Waits until every adapter takes a write, and then lists the same keys. Returns these keys.
    pub(super) async fn all_serve(&self) -> anyhow::Result<BTreeSet<Bytes>> {
        let deadline = Instant::now() + RECOVERY;
        for Adapter { machine, client, .. } in &self.adapters {
            while machine.apply_status().is_none() || !client.put().await {
                ensure!(Instant::now() < deadline, "{} does not serve", machine.name);
                sleep(POLL_INTERVAL).await;
            }
        }
        loop {
            let mut lists = BTreeSet::new();
            for adapter in &self.adapters {
                lists.insert(adapter.client.list().await);
            }
            // Two lists may differ for a moment, because a write without an answer may still be on its way.
            if lists.len() == 1
                && let Some(Some(keys)) = lists.pop_first()
            {
                return Ok(keys.into_iter().collect());
            }
            ensure!(Instant::now() < deadline, "the adapters do not serve the same cluster");
            sleep(POLL_INTERVAL).await;
        }
    }
}
