//! Bootstrap: [`find`]s the journal, and opens a store that holds the adapter's starting state.
//! `begin.rs` chooses that state. The adapter then applies the entries that the store lacks
//! ([`replay`]), and notices a restored journal ([`generation`]). It reports its [`progress`]
//! meanwhile.

mod begin;
pub mod find;
mod follow;
pub mod generation;
mod load;
pub mod progress;
pub mod replay;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, bail};
use journal_client::{JournalDescription, ReadJournal, TrimPolicy};
use proto::Position;
use proto::tool::{JOURNAL_TOOL, TOOL};

use crate::boot::progress::BootProgress;
use crate::config::{JournalSource, ReplicaConfig, request_bytes_max};
use crate::directory::{self, StoreDirectory};
use crate::end::{AdapterEndReason, CannotContinue};
use crate::env::{AdapterEnv, DataDirectory, InMemoryDirectory};
use crate::failover::served::{self, ServedPositionWriter, ServedPositionWriterRole};
use crate::name::DirectoryIdentity;
use crate::process::store_space::{FileSystemSharing, StoreSpace};
use crate::record::{JournalForked, LocalJournalRecord};
use crate::store::Store;
use begin::BootSources;
pub use begin::{newest, tail_of};
use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::MvccState;

/// Interval at which an adapter looks again for what it waits for: a replacement of its journal,
/// the end of a dispute, or the entry that raises the revision. A start checks at the same interval
/// that its journal still answers.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How many times to retry opening or deleting a store, and the pause between attempts. Retries are
/// needed because the store's previous user may still hold it.
const RELEASE_TRIES: u32 = 50;
const RELEASE_RETRY: Duration = Duration::from_millis(100);
/// Before [`drop_store`] deletes the store, it asks the journal whether a new store could be
/// filled. It waits this long for the answer.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// The result of the bootstrap: the adapter's store, and the state that the store holds.
pub struct BootedStore {
    pub cluster_id: u64,
    pub store: Store,
    pub state: MvccState,
    /// Only for a store in the data directory.
    pub store_space: Option<StoreSpace>,
    /// The served position. Only for a store in the data directory.
    pub served_position: Option<ServedPositionWriter>,
}

/// Checks that the journal is trimmed only up to its checkpoints. Any other journal is unsafe,
/// because its users may trim it or give it a limit by age or size at any time, and it could then
/// not fill a new store. A journal's policy never changes, so one check is enough.
pub fn check_policy(description: &JournalDescription) -> anyhow::Result<()> {
    let name = &description.name;
    if description.policy != TrimPolicy::Checkpointed {
        bail!(
            "the journal `{name}` has the policy `free`, so a trim or a limit by age or size would destroy the \
             cluster's data: name another with --journal. If no other program uses it, make it anew by `{JOURNAL_TOOL} delete \
             {name}` and `{JOURNAL_TOOL} create {name} --policy checkpointed`"
        );
    }
    Ok(())
}

/// Checks that a replayed state is the one that this adapter's clients expect: that of its kind, or
/// else a main store. Any other would lack their objects.
pub fn check_kind(config: &ReplicaConfig, state: &MvccState) -> Result<(), CannotContinue> {
    // An ephemeral adapter shows any archived state.
    let JournalSource::Cluster(journal) = &config.source else {
        return Ok(());
    };
    let name = &journal.name;
    let moved = state.moved().first().copied();
    // The other journals are unknown to members, and stock etcd would ignore a marker.
    let of_member = state.label().or(moved).filter(|_| config.node.is_some());
    let why = match (of_member, journal.kind, state.label()) {
        (Some(kind), ..) => format!(
            "this state is only a part of a cluster whose {kind} were split off, and a member needs \
             all of it: import a snapshot that `{TOOL} restore --merge --file` has made"
        ),
        // The commands for that main journal would take this one for their kind's, and close it.
        (None, None, None) => match ObjectKind::of_journal(name.as_str()) {
            Some((main, kind)) => format!(
                "the name `{name}` is reserved for the {kind} of `{main}`: choose another with --journal"
            ),
            None => return Ok(()),
        },
        (None, Some(kind), Some(label)) if kind == label => return Ok(()),
        (None, Some(kind), None) => format!(
            "the journal `{name}` was not made by a split: if nothing uses it, delete it with \
             `{JOURNAL_TOOL} delete {name}`. Then run `{TOOL} split {kind}`, or \
             `{TOOL} recover` if {kind} were moved before"
        ),
        (None, _, Some(label)) => {
            format!("the journal `{name}` holds only {label}: correct --journal and --kind")
        }
    };
    Err(CannotContinue(why))
}

/// Opens a store with the state to begin with. Uses `env.data_directory` if it is set, and
/// otherwise the configured data directory.
pub async fn boot(
    config: &ReplicaConfig,
    env: &AdapterEnv,
    journal: &Arc<dyn ReadJournal>,
    description: &JournalDescription,
    progress: &BootProgress,
) -> Result<BootedStore, AdapterEndReason> {
    let bytes = config.limits.request_bytes;
    let most = request_bytes_max(description.entry_bytes_max);
    if bytes as u64 > most {
        // The proposer refuses each command that does not fit into an entry.
        tracing::warn!(
            bytes,
            most,
            "max-request-bytes is more than an entry of the journal can hold"
        );
    }
    let store_space = match (&config.source, &env.data_directory) {
        (JournalSource::Ephemeral, _) | (_, Some(_)) => None,
        (JournalSource::Cluster(_), None) => {
            std::fs::create_dir_all(&config.data_dir)
                .with_context(|| format!("cannot make {}", config.data_dir.display()))?;
            if config.file_system == FileSystemSharing::Own {
                directory::warn_if_not_in_memory(&config.data_dir);
            }
            Some(StoreSpace::begin(&config.data_dir, config.space)?.on(config.file_system))
        }
    };
    let served = store_space
        .as_ref()
        .and_then(|_| served::read(&config.data_dir));
    let served = served
        .filter(|(key, _)| *key == journal_key(description))
        .map_or(Position::NONE, |(_, served)| served);
    let served_position = match store_space {
        None => None,
        Some(_) => Some(
            ServedPositionWriter::open(
                &config.data_dir,
                journal_key(description),
                ServedPositionWriterRole::Adapter,
            )
            .with_context(|| format!("cannot write to {}", config.data_dir.display()))?,
        ),
    };
    let sources = BootSources {
        journal,
        description,
        data_directory: data_directory(config, env),
        blocking_mode: env.blocking_mode,
        progress,
        served,
        store_space: store_space.as_ref(),
    };
    let open_store = env.open_store.lock().take();
    let (store, state) = match open_store {
        Some(open_store) => sources.adopt(open_store).await?,
        None => sources.begin().await?,
    };
    Ok(BootedStore {
        cluster_id: cluster_id(description),
        store,
        state,
        store_space,
        served_position,
    })
}

static STORES_DROPPED: AtomicU64 = AtomicU64::new(0);

/// How often this process has dropped its store because other adapters disagreed with it.
pub fn stores_dropped() -> u64 {
    STORES_DROPPED.load(Ordering::Relaxed)
}

/// The cluster id that clients see: the journal's lineage. A restore keeps the lineage, so the
/// cluster id and the member ids derived from it stay the same.
pub fn cluster_id(description: &JournalDescription) -> u64 {
    // etcd reserves 0 for "no cluster".
    description.lineage.0.max(1)
}

/// A hash of the journal cluster's id and the journal's id. Adapters, supervisors and stores
/// compare it to check that they belong to the same journal. A restored journal gets a different
/// key, so adapters reject the stores of the old journal. Such a store may reflect entries that the
/// restore lost.
pub fn journal_key(description: &JournalDescription) -> u64 {
    description.identity().key
}

/// Deletes the local store, so that the next start fills another one. First asks the journal
/// whether a new store can be filled, from a checkpoint or from the first entry. If the journal
/// does not confirm this, returns an error and keeps the store.
pub async fn drop_store(
    config: &ReplicaConfig,
    env: &AdapterEnv,
    journal: &dyn ReadJournal,
) -> anyhow::Result<()> {
    check_refills(journal).await?;
    STORES_DROPPED.fetch_add(1, Ordering::Relaxed);
    delete(&*data_directory(config, env), |data_directory| {
        data_directory.discard()
    })
    .await
}

/// Empties the data directory of a member that was removed, because kubeadm needs an empty
/// directory to add the machine again. Keeps everything unless the journal confirms that it can
/// fill a store, because the store might otherwise be the last copy.
pub async fn leave(config: &ReplicaConfig, env: &AdapterEnv, journal: &dyn ReadJournal) {
    let left = async {
        check_refills(journal).await?;
        delete(&*data_directory(config, env), |data_directory| {
            data_directory.clear()
        })
        .await
    };
    if let Err(error) = left.await {
        tracing::warn!("the store of this removed member is kept: {error:#}");
    }
}

async fn check_refills(journal: &dyn ReadJournal) -> anyhow::Result<()> {
    let newest = tokio::time::timeout(ANSWER_MAX, newest(journal)).await;
    if newest
        .context("the journal did not report its checkpoints and start in time")??
        .is_none()
    {
        bail!(
            "the journal has neither its first entry nor a checkpoint: nothing could fill the store anew"
        );
    }
    Ok(())
}

async fn delete(
    data_directory: &dyn DataDirectory,
    delete: fn(&dyn DataDirectory) -> std::io::Result<()>,
) -> anyhow::Result<()> {
    let mut tries = 0;
    // Retry, because a flush that is still running writes into the directory.
    while let Err(error) = delete(data_directory) {
        if tries == RELEASE_TRIES {
            return Err(error)
                .with_context(|| format!("cannot delete the store in {}", data_directory.place()));
        }
        tries += 1;
        tokio::time::sleep(RELEASE_RETRY).await;
    }
    Ok(())
}

/// Records the journal that the adapter runs on. Call it before the adapter serves or proposes
/// anything.
pub fn record(
    config: &ReplicaConfig,
    env: &AdapterEnv,
    description: &JournalDescription,
) -> anyhow::Result<()> {
    data_directory(config, env)
        .keep_record(&LocalJournalRecord::of(description))
        .context("cannot write the record")
}

/// Records that the recorded journal has another branch than this adapter has served.
pub fn record_fork(config: &ReplicaConfig, env: &AdapterEnv, fork: &JournalForked) {
    let data_directory = data_directory(config, env);
    let recorded = data_directory.record().and_then(|record| match record {
        Some(record) => data_directory.keep_record(&record.with_fork(fork.clone())),
        None => Ok(()),
    });
    // The adapter stops serving anyway, and its next start meets the fork again.
    if let Err(error) = recorded {
        tracing::warn!(
            "the fork cannot be recorded yet, so make space and do not restart this process: {error}"
        );
    }
}

/// Whether the adapter with this data directory has recorded a fork.
pub fn is_forked(data_dir: &std::path::Path) -> bool {
    StoreDirectory::below(data_dir)
        .record()
        .is_ok_and(|record| record.is_some_and(|record| record.fork.is_some()))
}

/// Opens the store without a journal. Returns `None` unless it holds a state of the recorded
/// journal.
pub async fn open_offline(
    config: &ReplicaConfig,
    env: &AdapterEnv,
) -> anyhow::Result<Option<(LocalJournalRecord, Store, MvccState)>> {
    let data_directory = data_directory(config, env);
    let Some(record) = data_directory.record()? else {
        return Ok(None);
    };
    let loaded = begin::open(&data_directory, env.blocking_mode, |data_directory| {
        let store = data_directory.open()?;
        Ok(store.load()?.map(|(origin, state)| (origin, store, state)))
    });
    let loaded = loaded
        .await?
        .filter(|(origin, ..)| origin.journal == record.identity.key);
    Ok(loaded.map(|(_, store, state)| (record, store, state)))
}

/// The identity, which distinguishes this adapter after a restart from a different adapter with the
/// same name.
pub fn identity(config: &ReplicaConfig, env: &AdapterEnv) -> std::io::Result<DirectoryIdentity> {
    // The node's directory is locked, and outlasts a store on a tmpfs.
    if let Some(node) = config.node {
        return Ok(DirectoryIdentity(node.id.0 as u32));
    }
    let drawn = DirectoryIdentity(env.random.next() as u32);
    match &config.source {
        JournalSource::Ephemeral => Ok(drawn),
        JournalSource::Cluster(_) => data_directory(config, env).identity(drawn),
    }
}

pub fn data_directory(config: &ReplicaConfig, env: &AdapterEnv) -> Arc<dyn DataDirectory> {
    match (&env.data_directory, &config.source) {
        (Some(data_directory), _) => data_directory.clone(),
        (None, JournalSource::Ephemeral) => Arc::new(InMemoryDirectory::default()),
        (None, JournalSource::Cluster(_)) => Arc::new(
            StoreDirectory::below(&config.data_dir).with_record_dir(config.record_dir.clone()),
        ),
    }
}

#[cfg(test)]
mod tests;
