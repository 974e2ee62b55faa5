//! Moves the whole state of a cluster: out of etcd's files, a journal or a store, and into a new
//! journal or an etcd file. Clients find their keys with the same revisions, versions and leases.
//!
//! 1. [`ClusterContent::read`] reads an etcd database, and applies the newer commands from the etcd
//!    member's write-ahead log. These commands get the same revisions as in etcd. If the source is
//!    a journal, [`ClusterContent::replay`] replays it instead, and checks the result against the
//!    hashes that the journal's adapters reported. The target is not touched until the whole source
//!    has been read.
//! 2. [`ClusterContent::write`] writes the result as a checkpoint of the new journal, which a
//!    [`DestinationJournal`] then publishes. [`ClusterContent::write_file`] writes an etcd database
//!    instead of a checkpoint.
//!
//! Memory use is bounded by the size of the index, because the values are kept in a store during
//! the transfer. The calling task is blocked for milliseconds at a time.

mod destination;
mod kinds;
mod line;
pub(crate) mod loss;
pub mod remote;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Seek, Write};
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use etcd_file::{
    DatabaseReader, DatabaseWriter, LogEnd, RunningChecksum, SnapshotStamp, UnappliedWalTail,
};
use etcd_replica::boot::replay::replay_once;
use etcd_replica::boot::{cluster_id, generation};
use etcd_replica::checkpoint::write::bytes_max;
use etcd_replica::config::ReplicaConfig;
use etcd_replica::env::AdapterEnv;
use etcd_replica::partitions::{self, PartitionQuotaDefaults, PartitionTableInForce};
use etcd_replica::store::{Store, StoreBatch, StoreJournalPosition, StoreWithBatch};
use etcd_state::checkpoint::{CheckpointEncoder, CheckpointManifest};
use etcd_state::command::{Command, EntryBody, Hello, LEVEL, Put};
use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::{
    CommandRefusal, ContentHasher, EntryOutcome, ImportedStateMetadata, KeyRange, KvHash, KvHasher,
    Member, MetaKey, MvccState, Revision, Row, StateRestorer, VersionId, apply, etcd_row,
};
use journal_client::{
    CheckpointWriter, Error, Journal, JournalDescription, JournalIdentity, ReadJournal,
    RegisteredCheckpoint,
};
use journal_view::format::plural;
use proto::{Lineage, Position};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::yield_now;

pub use self::destination::DestinationJournal;
pub use self::line::ProgressLinePrinter;

/// The first position of the new journal. It must be above 1, because an adapter assumes that a
/// journal that begins at 1 holds the complete history. It is far above 1 to leave room for a later
/// restore of this journal: the restored journal begins up to 64 positions earlier than the
/// original.
pub const FIRST: Position = Position(1000);

/// Bytes of keys and values that are written to the store at once.
const PART_BYTES: usize = 32 << 20;
/// Maximum number of rows in one read from the store.
const PIECE_ROWS: usize = 4096;
/// Limit on the bytes of one read from the store.
const PIECE_BYTES: usize = 4 << 20;

/// Called with the number of rows that are done, and the bytes of their keys and values.
pub type RowProgressCallback<'a> = &'a mut dyn FnMut(u64, u64);

/// The place in a journal that a state comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourcePosition {
    pub journal: JournalIdentity,
    /// The state holds all entries below this position.
    pub position: Position,
}

/// The state of a cluster.
#[derive(Clone)]
pub struct ClusterContent {
    state: MvccState,
    store: Store,
    /// Where etcd's write-ahead log ended, if the source had one.
    pub log_end: Option<LogEnd>,
    /// `None` for the files of an etcd.
    pub source: Option<SourcePosition>,
    /// The name of the source's journal, if the source has recorded it.
    pub journal_name: Option<String>,
    /// The highest generation that the reader of the source has seen. A restore gets a higher one.
    pub generation_above: u64,
    /// The members that the new journal begins with. There are none, unless the caller adds them.
    pub members: Vec<Member>,
    /// Other lineages whose adapters are to follow the new journal.
    pub replaces: Vec<Lineage>,
    /// The sources of the kinds that a merge has put into this state.
    pub merged: BTreeMap<ObjectKind, SourcePosition>,
}

impl ClusterContent {
    /// The revision, and the numbers of keys, leases and users, for messages.
    pub fn summary(&self) -> String {
        let state = self.state();
        let keys = plural(state.index().live(), "key");
        let leases = plural(state.leases().len(), "lease");
        let users = plural(state.auth().users().len(), "user");
        format!(
            "revision {}, {keys}, {leases} and {users}",
            state.revision()
        )
    }

    /// The state of a store, which was filled from this journal.
    pub fn of_store(journal: JournalIdentity, store: Store, state: MvccState) -> ClusterContent {
        let source = Some(SourcePosition {
            journal,
            position: state.applied(),
        });
        ClusterContent {
            source,
            generation_above: journal.generation,
            ..ClusterContent::new(store, state)
        }
    }

    fn new(store: Store, state: MvccState) -> ClusterContent {
        ClusterContent {
            state,
            store,
            log_end: None,
            source: None,
            journal_name: None,
            generation_above: 0,
            members: Vec::new(),
            replaces: Vec::new(),
            merged: BTreeMap::new(),
        }
    }

    /// Reads an etcd database. If it comes from a member's data directory, also applies the newer
    /// entries of that member's write-ahead log (`log`). `store` must be empty.
    pub async fn read<F: Read + Seek, R: Read>(
        reader: &mut DatabaseReader<F>,
        log: Option<UnappliedWalTail<R>>,
        store: Store,
        progress: RowProgressCallback<'_>,
    ) -> anyhow::Result<ClusterContent> {
        let imported = reader.imported.clone();
        let mut done = Done::default();
        let mut count = |rows: u64, bytes: u64| {
            done = Done { rows, bytes };
            progress(rows, bytes);
        };
        let next_rows = || anyhow::Ok(reader.rows()?);
        let mut content = ClusterContent::of_rows(imported, next_rows, store, &mut count).await?;
        if let Some(mut log) = log {
            content
                .follow(log.by_ref().map(|command| Ok(command?)), done, progress)
                .await?;
            content.log_end = Some(log.log_end());
        }
        // The stamp is void if etcd's log has changed keys since.
        if let Some(SnapshotStamp {
            key,
            lineage,
            generation,
            position,
            revision,
        }) = reader.stamp
            && revision == content.state.revision()
        {
            let journal = JournalIdentity {
                key,
                lineage: Lineage(lineage),
                generation,
            };
            content.source = Some(SourcePosition {
                journal,
                position: Position(position),
            });
            content.generation_above = generation;
        }
        content.state.forget(Revision::MAX, usize::MAX);
        Ok(content)
    }

    /// Builds a state from the rows of an etcd database. `next_rows` returns them in revision
    /// order, and no row at the end. `store` must be empty.
    pub async fn of_rows(
        imported: ImportedStateMetadata,
        mut next_rows: impl FnMut() -> anyhow::Result<Vec<Row>>,
        store: Store,
        progress: RowProgressCallback<'_>,
    ) -> anyhow::Result<ClusterContent> {
        let mut restore = StateRestorer::import(imported);
        let mut part = Vec::new();
        let mut part_bytes = 0;
        let mut done = Done::default();
        loop {
            let rows = next_rows()?;
            let is_last = rows.is_empty();
            for row in &rows {
                restore.row(row)?;
                part_bytes += bytes_of(row);
            }
            done.add(&rows, progress);
            part.extend(rows);
            if is_last || part_bytes >= PART_BYTES {
                part_bytes = 0;
                store.append(std::mem::take(&mut part))?;
            }
            if is_last {
                return Ok(ClusterContent::new(store, restore.finish()?));
            }
            yield_now().await;
        }
    }

    /// Gives a revision that no client has seen to each key that was written after `revision`. Ends
    /// all producers.
    ///
    /// This is for writes that may be a deposed leader's. They are kept, because they may also have
    /// been acknowledged. But the next leader may have given their revisions to other values of the
    /// same keys, and a client that has seen those would take its copy for the current one.
    pub async fn renumber_after(&mut self, revision: Revision, now_ms: u64) -> anyhow::Result<()> {
        let mut from = VersionId::start_of(revision + 1);
        let mut keys = BTreeSet::new();
        while let Some(rows) = self.rows(&mut from)? {
            keys.extend(
                rows.iter()
                    .filter_map(|row| self.state.index().live_version(&row.key))
                    .map(|it| it.0.to_vec()),
            );
        }
        let put = |key: Vec<u8>| {
            Command::Put(Put {
                key: key.into(),
                ignore_value: true,
                ignore_lease: true,
                ..Put::default()
            })
        };
        // No client keeps a copy of a marker or a label, and apply would refuse the put.
        let puts: Vec<Command> = keys
            .into_iter()
            .map(put)
            .filter(|put| self.state.check_command_place(put).is_ok())
            .collect();
        if puts.is_empty() {
            return Ok(());
        }
        let ClusterContent { state, store, .. } = self;
        // A fixed list of members would refuse the temporary producer.
        state.move_to(state.cluster(), state.applied());
        let raise = generation::first_entry(state.generation() + 1, state.revision(), now_ms);
        apply(state, state.applied(), &raise, store)?;
        let raised = state.revision();
        let count = puts.len();
        let puts = puts.into_iter().map(anyhow::Ok);
        self.follow(puts, Done::default(), &mut |_, _| ()).await?;
        ensure!(
            self.state.revision() == raised + count as Revision,
            "some keys could not be given a new revision"
        );
        self.state.forget(Revision::MAX, usize::MAX);
        Ok(())
    }

    /// Applies commands, such as those of etcd's write-ahead log. The state machine accepts them
    /// only in the entries of a producer (an adapter's session as a writer). So this function
    /// begins a temporary producer with a `Hello`, and wraps each command in an entry of that
    /// producer.
    async fn follow(
        &mut self,
        log: impl Iterator<Item = anyhow::Result<Command>>,
        mut done: Done,
        progress: RowProgressCallback<'_>,
    ) -> anyhow::Result<()> {
        let ClusterContent { state, store, .. } = self;
        let hello = Hello {
            name: "import".to_owned(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            nonce: 1,
            replaces: Position::NONE,
            level: LEVEL,
            node: None,
        };
        let producer = state.applied();
        apply(state, producer, &EntryBody::hello(hello), store)?;
        let origin = StoreJournalPosition {
            journal: 0,
            entry: Position::NONE,
            checksum: 0,
            dispute: None,
        };
        let mut batch = StoreBatch::default();
        for (command, seq) in log.zip(1..) {
            let body = EntryBody {
                producer,
                seq,
                status_report: None,
                commands: vec![command?],
                callers: Vec::new(),
            };
            let position = state.applied();
            let applied = apply(
                state,
                position,
                &body,
                &StoreWithBatch {
                    store,
                    batch: &batch,
                },
            )?;
            // Most refusals are harmless, because etcd refused the same command. But etcd has no
            // counterpart of the refusals below. If one of them occurs, etcd has applied the
            // command, and the imported state would differ from etcd's.
            let differs = |refusal: &&CommandRefusal| {
                matches!(
                    refusal,
                    CommandRefusal::Panicked(_)
                        | CommandRefusal::TooManyKeys
                        | CommandRefusal::Moved(_)
                        | CommandRefusal::AuthOfPart
                        | CommandRefusal::OtherKind(_)
                        | CommandRefusal::KindKey(_)
                )
            };
            let refusal = applied
                .replies
                .iter()
                .find_map(|reply| reply.result.as_ref().err().filter(differs));
            ensure!(
                applied.outcome == EntryOutcome::Taken && refusal.is_none(),
                "etcd applied a request in its WAL that this program refuses ({}): start that etcd again, \
                 and import a snapshot of it",
                refusal.map_or_else(
                    || "the whole entry".to_owned(),
                    |refusal| format!("{refusal:?}")
                )
            );
            done.add(&applied.changes, progress);
            batch.add(applied.changes, &applied.dirty);
            if batch.bytes() >= PART_BYTES {
                store.write(&std::mem::take(&mut batch).seal(state, origin))?;
            }
            yield_now().await;
        }
        Ok(store.write(&batch.seal(state, origin))?)
    }

    /// The state at the end of a journal. On the way, the replay compares its state with the hashes
    /// that the journal's adapters reported at the time, and with each checkpoint in `history` that
    /// it passes. Fails if they differ.
    pub async fn replay(
        config: &ReplicaConfig,
        env: &AdapterEnv,
        journal: Arc<dyn ReadJournal>,
        history: &JournalDescription,
    ) -> anyhow::Result<ClusterContent> {
        let (store, state, _) = replay_once(config, env, journal, history).await?;
        Ok(ClusterContent {
            journal_name: Some(history.name.clone()),
            ..ClusterContent::of_store(history.identity(), store, state)
        })
    }

    pub fn state(&self) -> &MvccState {
        &self.state
    }

    /// Ends all alarms in what is written from now on. The store keeps them.
    pub fn disarm(&mut self) {
        self.state.disarm();
    }

    /// Makes the store keep all that was replayed into it.
    pub fn flush(&self) -> anyhow::Result<()> {
        Ok(self.store.flush()?)
    }

    /// The partition table that adapters will put in force, with quotas only where the table itself
    /// sets them.
    pub fn partitions(&self) -> anyhow::Result<Option<PartitionTableInForce>> {
        let source = partitions::PartitionTableSource::at(&self.state, self.state.revision());
        let rows = if let partitions::PartitionTableSource::Key(at) = source {
            self.store.rows(&[at])?
        } else {
            Vec::new()
        };
        let value = rows.first().map(|row| (row.at.main, &row.value[..]));
        Ok(PartitionTableInForce::of_store(
            value,
            source == partitions::PartitionTableSource::Kubernetes,
            PartitionQuotaDefaults::default(),
            None,
        ))
    }

    /// The present versions of the keys that `wants` accepts.
    pub fn live_rows(&self, wants: impl Fn(&[u8]) -> bool) -> anyhow::Result<Vec<Row>> {
        let all = KeyRange::new(Bytes::new(), Bytes::from_static(b"\0"));
        let mut places = Vec::new();
        self.state.index().walk(
            &all,
            VersionId::end_of(self.state.revision()),
            None,
            usize::MAX,
            &mut |key, version| {
                places.extend(wants(key).then_some(version.at));
                true
            },
        );
        places.sort_unstable();
        Ok(self.store.rows(&places)?)
    }

    /// Reads the next rows, starting at `from`, and advances `from` past them. Returns only the
    /// rows that are visible at or above the compact revision. `None` after the last row.
    fn rows(&self, from: &mut VersionId) -> anyhow::Result<Option<Vec<Row>>> {
        let mut rows = self.store.scan(
            *from,
            VersionId::end_of(self.state.revision()),
            PIECE_ROWS,
            PIECE_BYTES,
        )?;
        let Some(last) = rows.last() else {
            return Ok(None);
        };
        *from = VersionId {
            main: last.at.main,
            sub: last.at.sub + 1,
        };
        // The store may still hold compacted rows, which the index has forgotten. They exist if
        // etcd's write-ahead log contained a compaction, or if etcd had not finished an earlier
        // one.
        rows.retain(|row| self.state.index().knows(&row.key, row.at));
        Ok(Some(rows))
    }

    /// etcd's `HashKV` at a revision that is readable.
    pub fn hash_kv(&self, revision: Revision) -> anyhow::Result<KvHash> {
        let mut hash = KvHasher::new(revision, self.state.compact_revision());
        let mut from = VersionId::default();
        while let Some(rows) = self.rows(&mut from)? {
            rows.iter()
                .for_each(|row| hash.row(self.state.index(), row));
        }
        Ok(hash.finish())
    }

    /// Writes an etcd database, as `etcdctl snapshot save` does. The rows are read twice, because
    /// the first pages of the file depend on the lengths of all rows.
    pub fn write_file(
        &self,
        file: &mut impl Write,
        progress: RowProgressCallback<'_>,
    ) -> anyhow::Result<()> {
        self.write_file_if(|_| Ok(()), file, progress)
    }

    /// Like [`ClusterContent::write_file`], but writes nothing unless `fits` accepts the file's
    /// size in bytes.
    pub fn write_file_if(
        &self,
        fits: impl FnOnce(u64) -> anyhow::Result<()>,
        file: &mut impl Write,
        progress: RowProgressCallback<'_>,
    ) -> anyhow::Result<()> {
        let mut from = VersionId::default();
        let mut lengths = Vec::new();
        let mut buffer = Vec::new();
        while let Some(rows) = self.rows(&mut from)? {
            lengths.extend(rows.iter().map(|row| {
                buffer.clear();
                etcd_row::put_key(&mut buffer, row.at, row.is_tombstone());
                etcd_row::put_value(&mut buffer, row);
                buffer.len()
            }));
        }
        buffer.clear();
        let term = self.state.term().max(1);
        let stamp = self
            .source
            .map(|SourcePosition { journal, position }| SnapshotStamp {
                key: journal.key,
                lineage: journal.lineage.0,
                generation: journal.generation,
                position: position.0,
                revision: self.state.revision(),
            });
        let mut writer = DatabaseWriter::new(
            &self.state,
            term,
            stamp,
            lengths.into_iter(),
            RunningChecksum::sha256().for_state(&self.state),
            &mut buffer,
        );
        fits(writer.bytes())?;
        let mut from = VersionId::default();
        let mut done = Done::default();
        while let Some(rows) = self.rows(&mut from)? {
            writer.rows(&rows, &mut buffer);
            file.write_all(&buffer)?;
            buffer.clear();
            done.add(&rows, progress);
        }
        writer
            .finish(&mut buffer)
            .ok()
            .context("the store has changed while it was read")?;
        Ok(file.write_all(&buffer)?)
    }

    /// Writes this content as the initial state of a new journal. The journal must begin at
    /// [`FIRST`] and be empty.
    pub async fn write(
        &mut self,
        journal: &dyn Journal,
        progress: RowProgressCallback<'_>,
    ) -> anyhow::Result<()> {
        let description = journal.describe().await?;
        let position = Position(FIRST.0 - 1);
        self.state.move_to(cluster_id(&description), position);
        self.state.keep_members(self.members.clone());
        let state = &self.state;

        let mut encoder = CheckpointEncoder::with_pieces_of(
            description.entry_bytes_max.try_into().unwrap_or(usize::MAX),
        )?;
        let members = state.members().map(|member| MetaKey::Member(member.id));
        for key in state
            .leases()
            .keys()
            .map(|id| MetaKey::Lease(*id))
            .chain(members)
            .chain([MetaKey::Auth, MetaKey::Scalars])
        {
            encoder.record(key, &state.record(key).context("a record is missing")?)?;
        }
        let id = begin_checkpoint(journal, bytes_max(state)).await?;
        let mut writer = CheckpointWriter::new(journal.checkpoint(id));
        let mut append = async |pieces: Vec<Bytes>| {
            writer.send(pieces).await?;
            anyhow::Ok(writer.flush().await?)
        };
        let mut from = VersionId::default();
        let mut done = Done::default();
        let mut encode = || {
            let Some(rows) = self.rows(&mut from)? else {
                return anyhow::Ok(None);
            };
            let mut pieces = Vec::new();
            for row in &rows {
                encoder.row(row)?;
                pieces.extend(std::iter::from_fn(|| encoder.piece()));
            }
            done.add(&rows, progress);
            Ok(Some(pieces))
        };
        let mut next = encode()?;
        while let Some(pieces) = next {
            // The next rows are encoded while the nodes write these.
            let (appended, encoded) = futures::join!(append(pieces), async { encode() });
            next = appended.and(encoded)?;
            yield_now().await;
        }
        let content_hash = ContentHasher::of(state);
        let manifest = CheckpointManifest {
            position,
            revision: state.revision(),
            compact_revision: state.compact_revision(),
            state_hash: state.hash(),
            content_hash,
            ..CheckpointManifest::default()
        };
        append(encoder.finish(manifest)?).await?;
        let end = writer.finish().await?;
        let bytes = writer.written_bytes();
        let hash = journal_client::CheckpointContentHash(content_hash);
        let registered = RegisteredCheckpoint {
            position,
            end,
            bytes,
            hash,
            registered_ms: 0,
            tail_bytes: 0,
        };
        Ok(journal.finish_checkpoint(id, registered).await?)
    }
}

/// Begins a checkpoint of a journal that only this program writes.
async fn begin_checkpoint(
    journal: &dyn Journal,
    bytes_max: u64,
) -> Result<proto::JournalId, Error> {
    /// Each attempt waits for a leader, so more failures in a row mean more than an election.
    const ATTEMPTS: u32 = 5;
    let mut attempt = 1;
    let mut replaces = None;
    loop {
        match journal.begin_checkpoint(replaces, bytes_max).await {
            // A request without an answer may have begun a checkpoint, and the next one is then
            // refused.
            Err(error)
                if attempt < ATTEMPTS
                    && (attempt > 1 || matches!(error, Error::Unconfirmed(_))) =>
            {
                attempt += 1
            }
            begun => return begun,
        }
        replaces = journal
            .describe()
            .await?
            .checkpoints
            .iter()
            .find(|it| it.registered.is_none())
            .map(|it| it.id);
    }
}

/// Runs a step to completion. Fails if the process receives SIGTERM or SIGINT first.
pub async fn unless_stopped<T>(step: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    until_stopped(step).await?.context("interrupted")?
}

/// Runs the work to completion. Returns `None` if the process receives SIGTERM or SIGINT first.
pub async fn until_stopped<T>(work: impl Future<Output = T>) -> anyhow::Result<Option<T>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(tokio::select! {
        done = work => Some(done),
        _ = terminate.recv() => None,
        _ = interrupt.recv() => None,
    })
}

#[derive(Default)]
struct Done {
    rows: u64,
    bytes: u64,
}

impl Done {
    fn add(&mut self, rows: &[Row], progress: RowProgressCallback<'_>) {
        self.rows += rows.len() as u64;
        self.bytes += rows.iter().map(bytes_of).sum::<usize>() as u64;
        progress(self.rows, self.bytes);
    }
}

fn bytes_of(row: &Row) -> usize {
    row.key.len() + row.value.len()
}
