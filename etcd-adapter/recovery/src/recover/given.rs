//! Offline sources for a recovery, which the caller has opened: snapshots, and the directories of
//! stopped nodes and adapters.

use std::path::Path;

use anyhow::Context;
use etcd_replica::directory::{StoreDirectory, read_stopped};
use etcd_replica::env::DataDirectory;
use etcd_replica::failover::served;
use etcd_replica::record::LocalJournalRecord;
use etcd_replica::store::Store;
use etcd_replica::summary::{StoreSummary, known_adapters, member_names, reported_ms};
use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::MvccState;
use journal_client::{JournalIdentity, RetiredJournal};
use proto::Position;
use proto::tool::TOOL;

use super::survey::CopyLocation;
use crate::transfer::{ClusterContent, SourcePosition};

/// One more copy, which does not change.
pub struct GivenCopy {
    pub(super) location: CopyLocation,
    pub(super) held: GivenCopyContent,
}

pub(super) enum GivenCopyContent {
    Log(Box<RetiredJournal>),
    /// The summary names no adapter, except after [`GivenCopy::of_adapter`].
    State(Box<(StoreSummary, ClusterContent)>),
    /// An adapter without a store. It shows what the adapter has served, and is never a source.
    Served(Box<StoreSummary>),
}

impl GivenCopy {
    /// The journal in the data directory of a stopped node.
    pub fn log(path: &str, log: RetiredJournal) -> GivenCopy {
        GivenCopy {
            location: CopyLocation::Given(path.to_owned()),
            held: GivenCopyContent::Log(Box::new(log)),
        }
    }

    /// The data directory of a stopped adapter, or a store that an adapter has set aside.
    pub fn stopped_adapter(dir: &Path) -> anyhow::Result<GivenCopy> {
        let (_, store, state) = read_stopped(dir)?;
        let record = record_in(dir)?;
        let given = GivenCopy::store(&dir.display().to_string(), record, (store, state), None)?;
        Ok(given.with_served(dir))
    }

    /// The data directory of a stopped adapter whose store is empty or cannot be read.
    pub fn without_store(dir: &Path) -> anyhow::Result<GivenCopy> {
        let record = record_in(dir)?;
        let summary = StoreSummary {
            fork: record.contradiction(),
            journal_name: record.name,
            cluster_id: record.cluster_id,
            key: record.identity.key,
            lineage: record.identity.lineage.0,
            generation: record.identity.generation,
            ..StoreSummary::default()
        };
        let given = GivenCopy {
            location: CopyLocation::Given(dir.display().to_string()),
            held: GivenCopyContent::Served(Box::new(summary)),
        };
        Ok(given.with_served(dir))
    }

    /// Adds the served position and the marks in an adapter's data directory.
    fn with_served(mut self, dir: &Path) -> GivenCopy {
        if let Some(summary) = self.summary_mut() {
            let served = served::read(dir).filter(|(key, _)| *key == summary.key);
            let marks = served::marks(dir, summary.key).into_iter();
            summary.served = served.map(|(_, position)| position.0);
            summary.marks = marks.map(Into::into).collect();
        }
        self
    }

    /// `None` for a log.
    pub(super) fn summary(&self) -> Option<&StoreSummary> {
        match &self.held {
            GivenCopyContent::Log(_) => None,
            GivenCopyContent::State(state) => Some(&state.0),
            GivenCopyContent::Served(summary) => Some(summary.as_ref()),
        }
    }

    fn summary_mut(&mut self) -> Option<&mut StoreSummary> {
        match &mut self.held {
            GivenCopyContent::Log(_) => None,
            GivenCopyContent::State(state) => Some(&mut state.0),
            GivenCopyContent::Served(summary) => Some(summary.as_mut()),
        }
    }

    /// `served` is the served position in the store's data directory.
    pub fn store(
        path: &str,
        record: LocalJournalRecord,
        (store, state): (Store, MvccState),
        served: Option<Position>,
    ) -> anyhow::Result<GivenCopy> {
        let summary = StoreSummary {
            fork: record.contradiction(),
            journal_name: record.name,
            cluster_id: record.cluster_id,
            hash: state.hash(),
            served: served.map(|it| it.0),
            disagrees: store
                .origin()?
                .is_some_and(|origin| origin.dispute.is_some()),
            ..StoreSummary::default()
        };
        GivenCopy::state(
            path,
            summary,
            ClusterContent::of_store(record.identity, store, state),
        )
    }

    /// Says that this store is the present one of the adapter `name`, and no older copy. That
    /// adapter counts as heard.
    #[must_use]
    pub fn of_adapter(mut self, name: &str) -> GivenCopy {
        if let Some(summary) = self.summary_mut() {
            name.clone_into(&mut summary.name);
        }
        self
    }

    /// The journal that this is a copy of.
    pub fn journal(&self) -> JournalIdentity {
        match &self.held {
            GivenCopyContent::Log(log) => log.description().identity(),
            GivenCopyContent::State(state) => state.0.journal(),
            GivenCopyContent::Served(summary) => summary.journal(),
        }
    }

    /// The kind whose store this is. `None` for a main store, and for a copy without a state.
    pub fn kind(&self) -> Option<ObjectKind> {
        match &self.held {
            GivenCopyContent::State(state) => state.1.state().label(),
            GivenCopyContent::Log(_) | GivenCopyContent::Served(_) => None,
        }
    }

    pub fn location(&self) -> &CopyLocation {
        &self.location
    }

    /// A snapshot that an adapter has made. It has no state hash, because it lacks the producers.
    pub fn snapshot(path: &str, content: ClusterContent) -> anyhow::Result<GivenCopy> {
        GivenCopy::state(path, StoreSummary::default(), content)
    }

    fn state(
        path: &str,
        summary: StoreSummary,
        content: ClusterContent,
    ) -> anyhow::Result<GivenCopy> {
        let SourcePosition { journal, position } = content.source.context(
            format!("it does not come from an adapter, so it cannot be compared with other copies: use `{TOOL} restore`"),
        )?;
        let summary = StoreSummary {
            key: journal.key,
            lineage: journal.lineage.0,
            generation: journal.generation,
            applied: position.0,
            known: known_adapters(content.state()),
            members: member_names(content.state()),
            time_ms: reported_ms(content.state()),
            ..summary
        };
        Ok(GivenCopy {
            location: CopyLocation::Given(path.to_owned()),
            held: GivenCopyContent::State(Box::new((summary, content))),
        })
    }
}

fn record_in(dir: &Path) -> anyhow::Result<LocalJournalRecord> {
    StoreDirectory::below(dir)
        .record()?
        .context("it has no record")
}
