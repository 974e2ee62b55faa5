//! The copies that the caller has opened: the directories of stopped nodes and adapters, and
//! snapshots.

use std::path::Path;

use anyhow::Context;
use etcd_replica::directory::{StoreDirectory, read_stopped};
use etcd_replica::env::DataDirectory;
use etcd_replica::failover::served;
use etcd_replica::record::AdapterRecord;
use etcd_replica::store::Store;
use etcd_replica::summary::{StoreSummary, known_adapters, member_names, reported_ms};
use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::MvccState;
use journal_client::{JournalIdentity, RetiredJournal};
use proto::Position;
use proto::tool::TOOL;

use super::survey::Place;
use crate::transfer::{Content, Source};

/// One more copy, which does not change.
pub struct Given {
    pub(super) place: Place,
    pub(super) held: Held,
}

pub(super) enum Held {
    Log(Box<RetiredJournal>),
    /// The summary names no adapter, except after [`Given::of_adapter`].
    State(Box<(StoreSummary, Content)>),
    /// An adapter without a store. It shows what the adapter has served, and is never a source.
    Served(Box<StoreSummary>),
}

impl Given {
    /// The journal in the data directory of a stopped node.
    pub fn log(path: &str, log: RetiredJournal) -> Given {
        Given {
            place: Place::Given(path.to_owned()),
            held: Held::Log(Box::new(log)),
        }
    }

    /// The data directory of a stopped adapter, or a store that an adapter has set aside.
    pub fn stopped_adapter(dir: &Path) -> anyhow::Result<Given> {
        let (_, store, state) = read_stopped(dir)?;
        let record = record_in(dir)?;
        let given = Given::store(&dir.display().to_string(), record, (store, state), None)?;
        Ok(given.with_served(dir))
    }

    /// The data directory of a stopped adapter whose store is empty or cannot be read.
    pub fn without_store(dir: &Path) -> anyhow::Result<Given> {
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
        let given = Given {
            place: Place::Given(dir.display().to_string()),
            held: Held::Served(Box::new(summary)),
        };
        Ok(given.with_served(dir))
    }

    /// Adds the served position and the marks in an adapter's data directory.
    fn with_served(mut self, dir: &Path) -> Given {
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
            Held::Log(_) => None,
            Held::State(state) => Some(&state.0),
            Held::Served(summary) => Some(summary.as_ref()),
        }
    }

    fn summary_mut(&mut self) -> Option<&mut StoreSummary> {
        match &mut self.held {
            Held::Log(_) => None,
            Held::State(state) => Some(&mut state.0),
            Held::Served(summary) => Some(summary.as_mut()),
        }
    }

    /// `served` is the served position in the store's data directory.
    pub fn store(
        path: &str,
        record: AdapterRecord,
        (store, state): (Store, MvccState),
        served: Option<Position>,
    ) -> anyhow::Result<Given> {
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
        Given::state(
            path,
            summary,
            Content::of_store(record.identity, store, state),
        )
    }

    /// Says that this store is the present one of the adapter `name`, and no older copy. That
    /// adapter counts as heard.
    #[must_use]
    pub fn of_adapter(mut self, name: &str) -> Given {
        if let Some(summary) = self.summary_mut() {
            name.clone_into(&mut summary.name);
        }
        self
    }

    /// The journal that this is a copy of.
    pub fn journal(&self) -> JournalIdentity {
        match &self.held {
            Held::Log(log) => log.description().identity(),
            Held::State(state) => state.0.journal(),
            Held::Served(summary) => summary.journal(),
        }
    }

    /// The kind whose store this is. `None` for a main store, and for a copy without a state.
    pub fn kind(&self) -> Option<ObjectKind> {
        match &self.held {
            Held::State(state) => state.1.state().label(),
            Held::Log(_) | Held::Served(_) => None,
        }
    }

    pub fn place(&self) -> &Place {
        &self.place
    }

    /// A snapshot that an adapter has made. It has no state hash, because it lacks the producers.
    pub fn snapshot(path: &str, content: Content) -> anyhow::Result<Given> {
        Given::state(path, StoreSummary::default(), content)
    }

    fn state(path: &str, summary: StoreSummary, content: Content) -> anyhow::Result<Given> {
        let Source { journal, position } = content.source.context(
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
        Ok(Given {
            place: Place::Given(path.to_owned()),
            held: Held::State(Box::new((summary, content))),
        })
    }
}

fn record_in(dir: &Path) -> anyhow::Result<AdapterRecord> {
    StoreDirectory::below(dir)
        .record()?
        .context("it has no record")
}
