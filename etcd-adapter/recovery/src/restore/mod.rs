//! The work of `etcd-adapter restore`: reads one source, and publishes its state as a new journal
//! ([`run`]).
//!
//! To read a moment of the past ([`PointInTimeJournal`]), a restore replays a journal, as an
//! adapter does when it starts, and compares the result with the hashes that the journal's adapters
//! reported at the time. Signals, the time of day and stdout come from the caller, because the
//! simulation runs this module too.

mod adapters;
mod api_servers;
mod members;
mod past;

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use etcd_replica::config::ReplicaConfig;
use etcd_replica::directory::StoreDirectory;
use etcd_replica::env::AdapterEnv;
use journal_client::{FillingPublishOutcome, JournalDescription, ReadJournal};
use proto::tool::TOOL;

pub use self::adapters::{read_adapter, read_store};
pub use self::api_servers::{SUMMARY_MAX, check_api_servers_stopped};
pub use self::members::members_to_keep;
pub use self::past::PointInTimeJournal;
pub use crate::archive::branches::choose;
use crate::archive::moment::{Moment, time};
use crate::archive::store::{Archive, Timeline, TimelineContents};
use crate::transfer::{ClusterContent, DestinationJournal};

/// Shows a line to the operator.
pub type LinePrinter<'a> = &'a dyn Fn(String);

/// Checks the destination, reads the source, publishes its state, and prints what is lost.
///
/// `read` also returns the guard of its temporary files. `publish` must call
/// [`DestinationJournal::publish`].
pub async fn run<Guard>(
    destination: &DestinationJournal,
    read: impl Future<Output = anyhow::Result<(Guard, ClusterContent)>>,
    publish: impl AsyncFnOnce(
        &DestinationJournal,
        &mut ClusterContent,
    ) -> anyhow::Result<FillingPublishOutcome>,
    mut print: LinePrinter<'_>,
) -> anyhow::Result<(ClusterContent, FillingPublishOutcome)> {
    destination.check().await?;
    let (guard, mut content) = read.await?;
    destination.check_name(&content).await?;
    destination.announce_loss(&mut print);
    let published = publish(destination, &mut content).await?;
    let name = destination.name();
    let generation = published.description.generation;
    print(format!(
        "The journal `{name}` is published, as of {} UTC.",
        time(generation)
    ));
    if let Some(closed) = &published.closed {
        print(format!(
            "The journal that had this name is closed, and kept as `{}` until you delete it.",
            closed.name
        ));
    }
    // Delete the copy of the data first, because counting the lost writes may take long, and may be
    // interrupted.
    drop(guard);
    destination
        .report_loss(&content, published.closed.as_ref(), &mut print)
        .await;
    Ok((content, published))
}

/// The timeline that the operator has named, or else the one that [`choose`] finds.
pub async fn named_or_chosen(
    archive: &Archive,
    timeline: Option<&str>,
    name: Option<&str>,
    moment: Moment,
) -> anyhow::Result<(Timeline, TimelineContents)> {
    let Some(text) = timeline else {
        return choose(archive, name, moment).await;
    };
    let named = archive
        .timelines()
        .await?
        .into_iter()
        .find(|(timeline, _)| timeline.to_string() == text);
    let (timeline, _) = named.context(format!(
        "the archive lacks this timeline: see `{TOOL} archive list`"
    ))?;
    Ok((timeline, archive.contents(timeline).await?))
}

/// Replays a journal and returns the state at its end. Whenever the replay passes a checkpoint
/// listed in `history`, the replayed state is compared with that checkpoint. `env` says where the
/// values are stored.
pub async fn restore(
    journal: Arc<dyn ReadJournal>,
    history: &JournalDescription,
    env: &AdapterEnv,
) -> anyhow::Result<ClusterContent> {
    ClusterContent::replay(&ReplicaConfig::for_replay(), env, journal, history).await
}

/// The environment of an adapter that keeps its store in a directory below `work`.
pub fn env(work: &Path) -> AdapterEnv {
    AdapterEnv {
        data_directory: Some(Arc::new(StoreDirectory::below(work))),
        ..AdapterEnv::default()
    }
}
