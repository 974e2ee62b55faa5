//! The layout of an archive, in an object store or a directory.
//!
//! ```text
//! LINEAGE-GENERATION-KEY/                      a timeline: within it, a position always names the same entry
//!     journal                                  the journal's name, ids and limits, as JSON
//!     entries/FROM-TO-TIME                     the entries of [FROM, TO), the latest of them admitted at TIME
//!     checkpoints/POSITION/FROM-TO-TIME        pieces of the checkpoint at POSITION
//!     checkpoints/POSITION/registered          the checkpoint's metadata, as JSON; written last
//! recoveries/LINEAGE-GENERATION-KEY            the report of the recovery that began this timeline, as JSON
//! ```
//!
//! An object named `FROM-TO-TIME` is a *part*. It holds runs (batches of consecutive entries) in
//! the form in which the journal's nodes send them: as length-prefixed `TailRun` messages. Each
//! part is compressed with zstd, and has zstd's checksum. Numbers in names are padded to 20 digits,
//! so a listing is sorted by position. Because the names include TIME, a listing is enough to find
//! the parts around a point in time.
//!
//! An object's content never changes, but `journal` is written again with each checkpoint. So a
//! restore needs no object that is older than its checkpoint, and a bucket's rule may expire those.
//!
//! Two programs that archive the same journal write the
//! same entries, but may split them into different parts, so readers accept parts that overlap.
//!
//! With a key, every object is encrypted ([`key`]). Names and sizes are not.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fmt;
use std::future::ready;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context, anyhow, ensure};
use bytes::{Buf, Bytes};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use journal_client::{
    CheckpointContentHash, EntryRun, Error, JournalDescription, JournalIdentity,
    RegisteredCheckpoint, TailError, TailRunVerifier, TailStream,
};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload};
use prost::Message;
use proto::journal::TailRun;
use proto::{Lineage, Position};
use serde::{Deserialize, Serialize};

use crate::archive::connect::{ObjectStoreClients, store_error, transfer};
use crate::archive::key::{self, DecryptError, EncryptionKey, WrongKey};
use crate::archive::outline::{OutlineBuilder, Spans};

const FORMAT: u32 = 1;
/// The name of the object with a checkpoint's metadata.
const REGISTERED: &str = "registered";
const COMPRESSION_LEVEL: i32 = 3;
/// A reader decompresses at most this many bytes of a part. The copier's parts are far smaller.
const PART_BYTES_MAX: u64 = 256 << 20;
/// The most unreadable parts that are passed over at the end of an archive. More are no stray
/// objects, but a sign of another key or of damaged storage.
const UNREADABLE_END_MAX: usize = 16;
/// Number of parts that are prefetched while one is being consumed.
const READ_AHEAD: usize = 2;
/// Number of `registered` objects (the metadata of checkpoints) that are read concurrently.
const RECORDS_AT_ONCE: usize = 16;
/// Number of objects that are listed before they are deleted. S3 deletes as many in one request.
const DELETED_AT_ONCE: usize = 1000;

/// The identity of an archived journal. Each import, restore and recovery has a timeline of its
/// own, because it has a key of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timeline {
    pub lineage: Lineage,
    pub generation: u64,
    pub key: u64,
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:016x}-{}-{:016x}",
            self.lineage.0, self.generation, self.key
        )
    }
}

impl From<JournalIdentity> for Timeline {
    fn from(
        JournalIdentity {
            key,
            lineage,
            generation,
        }: JournalIdentity,
    ) -> Timeline {
        Timeline {
            lineage,
            generation,
            key,
        }
    }
}

impl Timeline {
    pub fn of(journal: &JournalDescription) -> Timeline {
        journal.identity().into()
    }

    pub fn identity(self) -> JournalIdentity {
        JournalIdentity {
            key: self.key,
            lineage: self.lineage,
            generation: self.generation,
        }
    }

    fn parse(name: &str) -> Option<Timeline> {
        let [lineage, generation, key] = name.split('-').collect::<Vec<_>>().try_into().ok()?;
        let hex = |text| u64::from_str_radix(text, 16).ok();
        Some(Timeline {
            lineage: Lineage(hex(lineage)?),
            generation: generation.parse().ok()?,
            key: hex(key)?,
        })
    }
}

/// The metadata of an archived journal.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ArchivedJournalRecord {
    format: u32,
    /// The name under which the journal was in use.
    pub name: String,
    pub entry_bytes_max: u64,
    /// The ids from which the timeline's key is computed.
    pub cluster_id: String,
    pub id: u64,
    /// The other lineages that this journal stands in for.
    pub replaces: Vec<u64>,
    /// The key of the timeline that it was restored from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<u64>,
}

impl ArchivedJournalRecord {
    pub(super) fn of(journal: &JournalDescription) -> ArchivedJournalRecord {
        ArchivedJournalRecord {
            format: FORMAT,
            name: journal.name.clone(),
            entry_bytes_max: journal.entry_bytes_max,
            cluster_id: journal.cluster_id.clone(),
            id: journal.id.0,
            replaces: journal.replaces.iter().map(|lineage| lineage.0).collect(),
            source: journal.filled_from.map(|it| it.key),
        }
    }
}

/// A timeline, with the metadata of its journal if that can be read.
pub type ListedTimeline = (Timeline, Option<ArchivedJournalRecord>);

/// The metadata of an archived checkpoint.
#[derive(Serialize, Deserialize)]
struct CheckpointRecord {
    end: u64,
    bytes: u64,
    hash: String,
    registered_ms: u64,
}

/// One object in the archive. It holds the entries at the positions `[from, to)` of a journal, or
/// of a checkpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct ArchivePart {
    pub from: Position,
    pub to: Position,
    /// When the latest of its entries was admitted, in milliseconds since 1970.
    pub time_ms: u64,
    /// Its size in the store.
    pub bytes: u64,
    /// The number of objects that it stands for. Only a span of an outline has more than one.
    pub(super) objects: u32,
    path: Path,
}

impl ArchivePart {
    fn parse(object: &ObjectMeta) -> Option<ArchivePart> {
        let numbers = object
            .location
            .filename()?
            .split('-')
            .map(|number| number.parse().ok());
        let [from, to, time_ms] = numbers.collect::<Option<Vec<u64>>>()?.try_into().ok()?;
        Some(ArchivePart {
            from: Position(from),
            to: Position(to),
            time_ms,
            bytes: object.size,
            objects: 1,
            path: object.location.clone(),
        })
    }

    /// The same positions, time and size, as a part that cannot be read.
    pub(super) fn without_object(&self) -> ArchivePart {
        ArchivePart {
            path: Path::default(),
            ..*self
        }
    }

    #[cfg(test)]
    pub(super) fn unstored(positions: Range<u64>, time_ms: u64) -> ArchivePart {
        ArchivePart {
            from: Position(positions.start),
            to: Position(positions.end),
            time_ms,
            bytes: 0,
            objects: 1,
            path: Path::from("part"),
        }
    }
}

/// How much a listing says about a timeline's old parts.
#[derive(Clone, Copy)]
pub enum ListingDetail {
    /// Every part, as a search for a moment needs. That takes memory for each.
    EveryPart,
    /// Only the newest parts can be read, and the older ones are joined between checkpoints. It
    /// shows the same holes. A process that runs for months lists in this way.
    Outline,
}

/// Why an object of the archive cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveReadError {
    /// The object store has no such object.
    #[error(transparent)]
    Missing(anyhow::Error),
    /// The object store has failed. That proves nothing about the object, and a retry may help.
    #[error(transparent)]
    Unavailable(anyhow::Error),
    #[error("cannot read {path} from the archive: {why}")]
    WrongKey { path: Path, why: WrongKey },
    /// A later release has written the timeline.
    #[error("{path} is of format {format}, which this program does not know: upgrade this program")]
    UnknownFormat { path: Path, format: u32 },
    /// The object was read, but its content cannot be used.
    #[error(transparent)]
    Damaged(anyhow::Error),
}

/// The report of a recovery, as the archive keeps it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedRecoveryReport {
    /// Whether writes are lost, or may be.
    pub is_lossy: bool,
    /// The text for an operator.
    pub lines: Vec<String>,
}

/// A location in an object store or a directory that holds archived journals.
#[derive(Clone)]
pub struct Archive {
    stores: ObjectStoreClients,
    root: Path,
    key: Option<Arc<EncryptionKey>>,
}

impl Archive {
    /// Opens `s3://BUCKET/PREFIX`, `gs://...`, `az://...` or a directory. Credentials and endpoints
    /// come from the variables that the providers' own tools use, as in `AWS_ACCESS_KEY_ID` and
    /// `AWS_ENDPOINT`. The key comes from the file that [`key::VARIABLE`] names.
    ///
    /// Opening a directory sets the umask of the process, so that only the owner can read the files
    /// and directories that the process creates. The archive holds all Secrets, and `object_store`
    /// has no setting for the mode.
    pub fn open(place: &str) -> anyhow::Result<Archive> {
        // Keep a value that is not UTF-8, because a key file must never be ignored.
        let text = |it: OsString| it.to_string_lossy().into_owned();
        let variables = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
        Archive::open_with(place, variables)
    }

    /// Like `open`, but with these variables instead of the process's environment.
    pub fn open_with(
        place: &str,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> anyhow::Result<Archive> {
        let variables = Vec::from_iter(variables);
        let key_file = variables.iter().find(|(name, _)| name == key::VARIABLE);
        let key = key_file
            .map(|(_, file)| EncryptionKey::read(file))
            .transpose()?
            .map(Arc::new);
        let (stores, root) = ObjectStoreClients::open(place, &variables)?;
        Ok(Archive { stores, root, key })
    }

    /// An archive without encryption that fills a whole store. The simulation brings its own.
    pub fn in_store(store: Arc<dyn ObjectStore>) -> Archive {
        Archive {
            stores: ObjectStoreClients::of(store),
            root: Path::default(),
            key: None,
        }
    }

    pub fn has_key(&self) -> bool {
        self.key.is_some()
    }

    pub fn directory(&self, timeline: Timeline) -> Path {
        self.root.clone().join(timeline.to_string())
    }

    pub fn entries(&self, timeline: Timeline) -> Path {
        self.directory(timeline).join("entries")
    }

    pub fn checkpoints(&self, timeline: Timeline) -> Path {
        self.directory(timeline).join("checkpoints")
    }

    pub fn checkpoint(&self, timeline: Timeline, position: Position) -> Path {
        self.checkpoints(timeline).join(number(position.0))
    }

    /// The name of an object without the archive's prefix, so that an encrypted archive can be
    /// moved.
    fn name<'a>(&self, path: &'a Path) -> &'a str {
        path.as_ref()
            .strip_prefix(self.root.as_ref())
            .unwrap_or(path.as_ref())
            .trim_start_matches('/')
    }

    async fn get(&self, path: &Path) -> Result<Bytes, ArchiveReadError> {
        let stored = async { self.stores.quick.get(path).await?.bytes().await };
        self.decrypt(path, stored.await)
    }

    /// Every object is read through this function, and written by [`Archive::put`], so that none
    /// escapes the encryption.
    fn decrypt(
        &self,
        path: &Path,
        stored: object_store::Result<Bytes>,
    ) -> Result<Bytes, ArchiveReadError> {
        let what = || format!("cannot read {path} from the archive");
        let stored = stored.map_err(|error| match error {
            object_store::Error::NotFound { .. } => {
                ArchiveReadError::Missing(store_error(error).context(what()))
            }
            _ => ArchiveReadError::Unavailable(store_error(error).context(what())),
        })?;
        key::decrypt(self.key.as_deref(), self.name(path), stored).map_err(|error| match error {
            DecryptError::WrongKey(why) => ArchiveReadError::WrongKey {
                path: path.clone(),
                why,
            },
            DecryptError::Changed => ArchiveReadError::Damaged(anyhow!(error).context(what())),
        })
    }

    async fn put(&self, path: &Path, payload: Vec<u8>) -> anyhow::Result<()> {
        let written = async {
            let stored = key::encrypt(self.key.as_deref(), self.name(path), payload)?;
            let bytes = stored.len() as u64;
            let sent = self.stores.bulk.put(path, PutPayload::from(stored));
            transfer(bytes, sent).await.map_err(store_error)
        };
        written
            .await
            .map(drop)
            .with_context(|| format!("cannot write {path} to the archive"))
    }

    /// All timelines, each with the metadata of its journal if that can be read. A timeline that
    /// was partly deleted must not make the others unusable. It is still listed, so that a restore
    /// never takes an older one in its place.
    ///
    /// Fails with [`ArchiveReadError::WrongKey`] if the key suits no record. Readers and the copier
    /// begin here, so the copier never takes the archive of another key for an empty one, and never
    /// mixes two keys in it. For the same reason, it fails if a timeline has an unknown format.
    pub async fn timelines(&self) -> Result<Vec<ListedTimeline>, ArchiveReadError> {
        let listed = self.stores.quick.list_with_delimiter(Some(&self.root));
        let listed = listed.await.map_err(cannot_list);
        let listed = listed.map_err(ArchiveReadError::Unavailable)?;
        let mut timelines = Vec::new();
        let mut wrong_key = None;
        for directory in listed.common_prefixes {
            if let Some(timeline) = directory.filename().and_then(Timeline::parse) {
                let record = match self.record(timeline).await {
                    Ok(record) => Some(record),
                    // A store that does not answer proves nothing about the record.
                    Err(error @ ArchiveReadError::Unavailable(_)) => return Err(error),
                    Err(error @ ArchiveReadError::UnknownFormat { .. }) => return Err(error),
                    Err(error @ ArchiveReadError::WrongKey { .. }) => {
                        wrong_key = Some(error);
                        None
                    }
                    Err(ArchiveReadError::Missing(_) | ArchiveReadError::Damaged(_)) => None,
                };
                timelines.push((timeline, record));
            }
        }
        if let Some(error) =
            wrong_key.filter(|_| timelines.iter().all(|(_, record)| record.is_none()))
        {
            return Err(error);
        }
        timelines.sort_by_key(|(timeline, _)| *timeline);
        Ok(timelines)
    }

    pub async fn record(
        &self,
        timeline: Timeline,
    ) -> Result<ArchivedJournalRecord, ArchiveReadError> {
        let path = self.directory(timeline).join("journal");
        let stored = self.get(&path).await?;
        read_journal_record(path, &stored)
    }

    /// Creates the timeline of a journal. Idempotent.
    pub async fn begin(&self, journal: &JournalDescription) -> anyhow::Result<Timeline> {
        let timeline = Timeline::of(journal);
        let record = serde_json::to_vec(&ArchivedJournalRecord::of(journal))?;
        self.put(&self.directory(timeline).join("journal"), record)
            .await?;
        Ok(timeline)
    }

    /// A report lies outside its timeline's directory, because it is written before that journal is
    /// published. The directory of a journal that never existed would hide the timeline before it.
    fn report_path(&self, timeline: Timeline) -> Path {
        self.root
            .clone()
            .join("recoveries")
            .join(timeline.to_string())
    }

    pub async fn keep_report(
        &self,
        timeline: Timeline,
        report: &ArchivedRecoveryReport,
    ) -> anyhow::Result<()> {
        self.put(
            &self.report_path(timeline),
            serde_json::to_vec_pretty(report)?,
        )
        .await
    }

    /// The report of the recovery that began this timeline. `None` if it began in another way.
    pub async fn report(
        &self,
        timeline: Timeline,
    ) -> Result<Option<ArchivedRecoveryReport>, ArchiveReadError> {
        let stored = match self.get(&self.report_path(timeline)).await {
            Ok(stored) => stored,
            Err(ArchiveReadError::Missing(_)) => return Ok(None),
            Err(error) => return Err(error),
        };
        // A malformed report counts as lossy, because damage must not hide a loss.
        let malformed = |_| {
            let lines = String::from_utf8_lossy(&stored)
                .lines()
                .map(str::to_owned)
                .collect();
            ArchivedRecoveryReport {
                is_lossy: true,
                lines,
            }
        };
        Ok(Some(
            serde_json::from_slice(&stored).unwrap_or_else(malformed),
        ))
    }

    /// Lists the archived entries of a timeline, and those of its checkpoints that have all their
    /// objects.
    pub async fn contents(&self, timeline: Timeline) -> anyhow::Result<TimelineContents> {
        self.contents_in(ListingDetail::EveryPart, timeline).await
    }

    /// Like [`Archive::contents`], in this detail.
    pub async fn contents_in(
        &self,
        detail: ListingDetail,
        timeline: Timeline,
    ) -> anyhow::Result<TimelineContents> {
        let parts = match detail {
            ListingDetail::EveryPart => self.parts(&self.entries(timeline)).await?,
            ListingDetail::Outline => self.outline(timeline).await?,
        };
        let checkpoints = self.complete_checkpoints(timeline).await?;
        Ok(TimelineContents { checkpoints, parts })
    }

    /// The parts of a timeline's entries, as [`ListingDetail::Outline`] describes.
    pub(super) async fn outline(&self, timeline: Timeline) -> anyhow::Result<Vec<ArchivePart>> {
        let store = &self.stores.quick;
        let checkpoints = self.checkpoints(timeline);
        let folders = store.list_with_delimiter(Some(&checkpoints)).await;
        let folders = folders.map_err(cannot_list)?.common_prefixes.into_iter();
        let positions = folders.filter_map(|it| it.filename()?.parse().ok().map(Position));
        let mut outline = OutlineBuilder::new(positions.collect());
        let entries = self.entries(timeline);
        let mut objects = store.list(Some(&entries));
        loop {
            while let Some(object) = objects.try_next().await.map_err(cannot_list)? {
                if let Some(part) = ArchivePart::parse(&object) {
                    outline.add(part);
                }
            }
            let Some(from) = outline.end_listing() else {
                return Ok(outline.finish());
            };
            let offset = entries.clone().join(number(from.0));
            objects = store.list_with_offset(Some(&entries), &offset);
        }
    }

    /// The checkpoints of a timeline that have all their objects, in order.
    pub(super) async fn complete_checkpoints(
        &self,
        timeline: Timeline,
    ) -> anyhow::Result<Vec<RegisteredCheckpoint>> {
        // `registered` is written last. Without it, a checkpoint is still being copied, or its copy
        // was abandoned.
        let mut registered = Vec::new();
        let mut pieces = Spans::default();
        let mut objects = self.stores.quick.list(Some(&self.checkpoints(timeline)));
        while let Some(object) = objects.try_next().await.map_err(cannot_list)? {
            let Some(position) = checkpoint_of(&object) else {
                continue;
            };
            match ArchivePart::parse(&object) {
                Some(part) => pieces.add(position, &part),
                None if object.location.filename() == Some(REGISTERED) => registered.push(position),
                None => {}
            }
        }
        let records = stream::iter(registered)
            .map(|position| self.registered(timeline, position))
            .buffer_unordered(RECORDS_AT_ONCE);
        let records: Vec<Option<RegisteredCheckpoint>> = records.try_collect().await?;
        let is_complete = |it: &RegisteredCheckpoint| {
            holes(&pieces.of(it.position), Position(1)..it.end).is_empty()
        };
        let mut checkpoints = Vec::from_iter(records.into_iter().flatten().filter(is_complete));
        checkpoints.sort_by_key(|checkpoint| checkpoint.position);
        Ok(checkpoints)
    }

    /// The metadata of a checkpoint. `None` if it is gone or damaged, because a restore can use the
    /// other checkpoints.
    async fn registered(
        &self,
        timeline: Timeline,
        position: Position,
    ) -> anyhow::Result<Option<RegisteredCheckpoint>> {
        let path = self.checkpoint(timeline, position).join(REGISTERED);
        let read = self.get(&path).await;
        match read
            .and_then(|record| read_record(position, &record).map_err(ArchiveReadError::Damaged))
        {
            Ok(checkpoint) => Ok(Some(checkpoint)),
            Err(ArchiveReadError::Missing(_)) => Ok(None),
            Err(ArchiveReadError::Unavailable(error)) => Err(error),
            Err(error @ ArchiveReadError::UnknownFormat { .. }) => Err(error.into()),
            Err(error @ (ArchiveReadError::WrongKey { .. } | ArchiveReadError::Damaged(_))) => {
                tracing::error!(%path, "the record of an archived checkpoint is damaged: {error:#}");
                Ok(None)
            }
        }
    }

    #[cfg(test)]
    async fn list(&self, directory: &Path) -> anyhow::Result<Vec<ObjectMeta>> {
        let objects = self.stores.quick.list(Some(directory));
        objects.try_collect().await.map_err(cannot_list)
    }

    /// Records a checkpoint whose pieces are all archived.
    pub async fn register(
        &self,
        timeline: Timeline,
        checkpoint: RegisteredCheckpoint,
    ) -> anyhow::Result<()> {
        let RegisteredCheckpoint {
            position,
            end,
            bytes,
            hash,
            registered_ms,
            ..
        } = checkpoint;
        let record = CheckpointRecord {
            end: end.0,
            bytes,
            hash: hash.to_string(),
            registered_ms,
        };
        let path = self.checkpoint(timeline, position).join(REGISTERED);
        self.put(&path, serde_json::to_vec(&record)?).await
    }

    /// The parts in a directory, in order.
    pub async fn parts(&self, directory: &Path) -> anyhow::Result<Vec<ArchivePart>> {
        self.parts_where(directory, |_| true).await
    }

    async fn parts_where(
        &self,
        directory: &Path,
        is_wanted: impl Fn(&ArchivePart) -> bool,
    ) -> anyhow::Result<Vec<ArchivePart>> {
        let objects = self.stores.quick.list(Some(directory));
        let parts = objects
            .try_filter_map(|object| ready(Ok(ArchivePart::parse(&object).filter(&is_wanted))));
        let mut parts: Vec<ArchivePart> = parts.try_collect().await.map_err(cannot_list)?;
        sort(&mut parts);
        Ok(parts)
    }

    /// Leaves out the parts that end after the last readable one. Only reading a part authenticates
    /// its name, so without this, one stray object would say how far the archive reaches.
    ///
    /// A restore does not call this. It must fail at a damaged end, instead of restoring less.
    pub async fn without_unreadable_end(
        &self,
        mut parts: Vec<ArchivePart>,
    ) -> anyhow::Result<Vec<ArchivePart>> {
        parts.sort_by_key(|part| part.to);
        let listed = parts.len();
        while let Some(last) = parts.last() {
            match self.read(last).await {
                Ok(_) => break,
                Err(ArchiveReadError::Missing(error) | ArchiveReadError::Unavailable(error)) => {
                    return Err(error);
                }
                Err(error @ ArchiveReadError::UnknownFormat { .. }) => return Err(error.into()),
                Err(error @ (ArchiveReadError::WrongKey { .. } | ArchiveReadError::Damaged(_))) => {
                    ensure!(
                        listed - parts.len() < UNREADABLE_END_MAX,
                        "the archive ends with more than {UNREADABLE_END_MAX} unreadable parts: {error:#}"
                    );
                    tracing::warn!(
                        "an unreadable part at the end of the archive is ignored: {error:#}"
                    );
                    parts.pop();
                }
            }
        }
        sort(&mut parts);
        Ok(parts)
    }

    /// Writes an empty object with the name of a part, as the owner of the storage could.
    #[cfg(test)]
    pub async fn forge_part(&self, timeline: Timeline, from: u64, to: u64) {
        let name = [from, to, 1].map(number).join("-");
        let path = self.entries(timeline).join(name);
        let put = self.stores.quick.put(&path, PutPayload::default());
        put.await.unwrap();
    }

    /// Deletes the objects whose names `is_lost` accepts, as the storage or one of its rules could.
    #[cfg(test)]
    pub async fn lose(&self, is_lost: impl Fn(&str) -> bool) {
        let objects = self.list(&self.root).await.unwrap().into_iter();
        let paths = objects.map(|it| it.location);
        let lost = Vec::from_iter(paths.filter(|path| is_lost(self.name(path))));
        assert!(!lost.is_empty());
        self.delete(lost).await.unwrap();
    }

    /// Writes a part. The runs must be consecutive.
    pub async fn write(
        &self,
        directory: &Path,
        runs: Vec<EntryRun>,
    ) -> anyhow::Result<ArchivePart> {
        let from = runs.first().map(|run| run.from);
        let to = runs.last().map(|run| run.to);
        let (from, to) = from.zip(to).context("a part must have at least one run")?;
        let times = runs
            .iter()
            .flat_map(|run| &run.entries)
            .map(|entry| entry.time_ms);
        let time_ms = times.max().unwrap_or_default();
        let plain: Vec<u8> = runs
            .into_iter()
            .flat_map(|run| TailRun::from(run).encode_length_delimited_to_vec())
            .collect();
        let compressed = compress(&plain)?;
        let name = [from.0, to.0, time_ms].map(number).join("-");
        let path = directory.clone().join(name);
        let bytes = compressed.len() as u64;
        self.put(&path, compressed).await?;
        Ok(ArchivePart {
            from,
            to,
            time_ms,
            bytes,
            objects: 1,
            path,
        })
    }

    /// Reads a part, and checks that it is complete and undamaged.
    pub async fn read(&self, part: &ArchivePart) -> Result<Vec<EntryRun>, ArchiveReadError> {
        let stored = async { self.stores.bulk.get(&part.path).await?.bytes().await };
        let compressed = self.decrypt(&part.path, transfer(part.bytes, stored).await)?;
        read_part(part, &compressed).map_err(ArchiveReadError::Damaged)
    }

    /// Streams the runs in a directory, starting at `from`. Ends after the last part. A damaged
    /// part is reported as a gap, unless other parts have its entries.
    pub fn runs(&self, directory: Path, from: Position) -> TailStream {
        let archive = self.clone();
        let opened = async move {
            let parts = archive.parts_where(&directory, move |part| part.to > from);
            let parts = parts.await.map_err(unavailable)?;
            let read = move |part: ArchivePart| {
                let archive = archive.clone();
                async move {
                    archive
                        .read(&part)
                        .await
                        .map_err(|error| read_error(&part, error))
                }
            };
            let parts = stream::iter(parts).map(read).buffered(READ_AHEAD).boxed();
            let reading = PartReader {
                parts,
                runs: VecDeque::new(),
                next: from,
                damaged_to: Position::NONE,
                mark: None,
            };
            Ok::<_, TailError>(stream::try_unfold(reading, PartReader::next))
        };
        stream::once(opened).try_flatten().boxed()
    }

    /// Deletes the objects that are needed only for moments before the checkpoint at `position`.
    pub async fn delete_before(
        &self,
        timeline: Timeline,
        position: Position,
    ) -> anyhow::Result<usize> {
        // The checkpoints go first, so that no other copier takes the missing entries for a loss.
        let checkpoints = self.delete_where(self.checkpoints(timeline), move |object| {
            checkpoint_of(object).is_some_and(|of| of < position)
        });
        let parts = self.delete_where(self.entries(timeline), move |object| {
            ArchivePart::parse(object).is_some_and(|part| part.to <= position)
        });
        Ok(checkpoints.await? + parts.await?)
    }

    /// Deletes a timeline with its report. The object `journal` goes last, because it says whose
    /// the others are.
    pub async fn delete_timeline(&self, timeline: Timeline) -> anyhow::Result<()> {
        self.delete_before(timeline, Position(u64::MAX)).await?;
        self.delete(vec![self.report_path(timeline)]).await?;
        self.delete_where(self.directory(timeline), |_| true)
            .await?;
        Ok(())
    }

    /// Deletes some objects of a directory while it lists them, and returns their number.
    async fn delete_where(
        &self,
        directory: Path,
        is_unwanted: impl Fn(&ObjectMeta) -> bool,
    ) -> anyhow::Result<usize> {
        let mut objects = self.stores.quick.list(Some(&directory));
        let mut batch = Vec::new();
        let mut deleted = 0;
        while let Some(object) = objects.try_next().await.map_err(cannot_list)? {
            if is_unwanted(&object) {
                batch.push(object.location);
            }
            if batch.len() == DELETED_AT_ONCE {
                deleted += self.delete(std::mem::take(&mut batch)).await?;
            }
        }
        Ok(deleted + self.delete(batch).await?)
    }

    /// Deletes these objects, and returns their number. Another copier may have been faster.
    async fn delete(&self, paths: Vec<Path>) -> anyhow::Result<usize> {
        let count = paths.len();
        let paths = stream::iter(paths).map(Ok).boxed();
        let mut results = self.stores.quick.delete_stream(paths);
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => {
                    return Err(store_error(error).context("cannot delete from the archive"));
                }
            }
        }
        Ok(count)
    }
}

/// The position of the checkpoint in whose directory an object lies.
fn checkpoint_of(object: &ObjectMeta) -> Option<Position> {
    let directory = object.location.parts().nth_back(1)?;
    directory.as_ref().parse().ok().map(Position)
}

fn cannot_list(error: object_store::Error) -> anyhow::Error {
    store_error(error).context("cannot list the archive")
}

pub(super) fn sort(parts: &mut [ArchivePart]) {
    parts.sort_by_key(|part| (part.from, part.to));
}

/// The positions in `wanted` that none of these sorted parts covers.
pub(super) fn holes(parts: &[ArchivePart], wanted: Range<Position>) -> Vec<Range<Position>> {
    let mut holes = Vec::new();
    let mut next = wanted.start;
    for part in parts.iter().take_while(|part| part.from < wanted.end) {
        if part.from > next {
            holes.push(next..part.from);
        }
        next = next.max(part.to);
    }
    holes.extend((next < wanted.end).then_some(next..wanted.end));
    holes
}

/// Compresses a part. Enables zstd's checksum, because an entry's own checksum leaves out some
/// fields, such as the entry's time.
fn compress(plain: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = zstd::Encoder::new(Vec::new(), COMPRESSION_LEVEL)?;
    encoder.include_checksum(true)?;
    encoder.write_all(plain)?;
    encoder.finish()
}

fn number(number: u64) -> String {
    format!("{number:020}")
}

fn unavailable(error: anyhow::Error) -> TailError {
    Error::Unavailable(format!("{error:#}")).into()
}

/// Classifies a failure to read a part. An error of the object store may be temporary, so the
/// reader can retry. Any other error means that the part is damaged and its entries are lost, so it
/// is reported as a gap.
fn read_error(part: &ArchivePart, error: ArchiveReadError) -> TailError {
    match error {
        ArchiveReadError::Missing(error) | ArchiveReadError::Unavailable(error) => {
            unavailable(error)
        }
        ArchiveReadError::WrongKey { .. }
        | ArchiveReadError::UnknownFormat { .. }
        | ArchiveReadError::Damaged(_) => {
            tracing::error!("a part of the archive cannot be read: {error:#}");
            TailError::Gap { start: part.to }
        }
    }
}

fn read_part(part: &ArchivePart, compressed: &[u8]) -> anyhow::Result<Vec<EntryRun>> {
    let damaged = || format!("{} is damaged", part.path);
    let mut plain = Vec::new();
    let decoder = zstd::Decoder::new(compressed)?;
    decoder
        .take(PART_BYTES_MAX)
        .read_to_end(&mut plain)
        .with_context(damaged)?;
    let mut plain = Bytes::from(plain);
    let mut reader = TailRunVerifier::new(part.from);
    let mut runs = Vec::new();
    while plain.has_remaining() {
        let run = TailRun::decode_length_delimited(&mut plain).with_context(damaged)?;
        runs.push(reader.verify_next_run(run).with_context(damaged)?);
    }
    ensure!(reader.next == part.to, damaged());
    Ok(runs)
}

/// Reads the format first, because a later format may lack the other fields.
fn read_journal_record(
    path: Path,
    record: &[u8],
) -> Result<ArchivedJournalRecord, ArchiveReadError> {
    #[derive(Deserialize)]
    struct AnyFormat {
        format: u32,
    }
    let damaged = |error: serde_json::Error| ArchiveReadError::Damaged(error.into());
    let AnyFormat { format } = serde_json::from_slice(record).map_err(damaged)?;
    if format > FORMAT {
        return Err(ArchiveReadError::UnknownFormat { path, format });
    }
    serde_json::from_slice(record).map_err(damaged)
}

fn read_record(position: Position, record: &[u8]) -> anyhow::Result<RegisteredCheckpoint> {
    let CheckpointRecord {
        end,
        bytes,
        hash,
        registered_ms,
    } = serde_json::from_slice(record)?;
    let hash = CheckpointContentHash(u128::from_str_radix(&hash, 16)?);
    Ok(RegisteredCheckpoint {
        position,
        end: Position(end),
        bytes,
        hash,
        registered_ms,
        tail_bytes: 0,
    })
}

struct PartReader {
    parts: BoxStream<'static, Result<Vec<EntryRun>, TailError>>,
    runs: VecDeque<EntryRun>,
    next: Position,
    /// The highest end of the damaged parts that were skipped.
    damaged_to: Position,
    /// The mark of the last run that was returned.
    mark: Option<proto::BranchMark>,
}

impl PartReader {
    async fn next(mut self) -> Result<Option<(EntryRun, PartReader)>, TailError> {
        loop {
            let Some(mut run) = self.runs.pop_front() else {
                match self.parts.next().await {
                    Some(Ok(runs)) => self.runs = runs.into(),
                    // Later parts may have the same entries. If not, their runs show the gap.
                    Some(Err(TailError::Gap { start })) => {
                        self.damaged_to = self.damaged_to.max(start)
                    }
                    Some(Err(error)) => return Err(error),
                    None if self.next < self.damaged_to => {
                        return Err(TailError::Gap {
                            start: self.damaged_to,
                        });
                    }
                    None => return Ok(None),
                }
                continue;
            };
            // Two archivers may each have written one side of a fork. A reader must not cross from
            // one to the other.
            if self
                .mark
                .zip(run.mark)
                .is_some_and(|(last, mark)| last.contradicts(&mark))
                && run.to > self.next
            {
                tracing::error!(position = %self.next, "the archive holds two branches, and is read only up to here");
                return Err(TailError::Gap { start: run.to });
            }
            // Skip a run whose positions were all returned already, which happens because parts may
            // overlap.
            if run.to <= self.next {
                continue;
            }
            if run.from > self.next {
                return Err(TailError::Gap { start: run.from });
            }
            run.entries.retain(|entry| entry.position >= self.next);
            run.from = self.next;
            self.next = run.to;
            self.mark = run.mark;
            return Ok(Some((run, self)));
        }
    }
}

/// A gap-free range of moments that an archive can restore.
#[derive(Debug, PartialEq)]
pub struct RestorableRange {
    pub from_ms: u64,
    pub to_ms: u64,
    pub checkpoints: usize,
    /// Size of the archived entries, not counting checkpoints.
    pub bytes: u64,
}

/// The archived checkpoints and parts of a timeline.
#[derive(Debug)]
pub struct TimelineContents {
    /// In the order of their positions.
    pub checkpoints: Vec<RegisteredCheckpoint>,
    /// In the order of their first positions.
    pub parts: Vec<ArchivePart>,
}

impl TimelineContents {
    /// The first position at or after `from` that no part covers.
    pub fn end_from(&self, from: Position) -> Position {
        let follow = |next: Position, part: &ArchivePart| {
            if part.from <= next {
                next.max(part.to)
            } else {
                next
            }
        };
        self.parts.iter().fold(from, follow)
    }

    /// The *bases*, which are the positions after which a replay can begin: the positions of the
    /// checkpoints. If the archive has the journal's first entry, a replay can also begin with an
    /// empty state; the base for that is [`Position::NONE`].
    pub fn bases(&self) -> impl DoubleEndedIterator<Item = Position> {
        let is_whole = self
            .parts
            .first()
            .is_some_and(|part| part.from <= Position(1));
        is_whole.then_some(Position::NONE).into_iter().chain(
            self.checkpoints
                .iter()
                .map(|checkpoint| checkpoint.position),
        )
    }

    /// The bases from which a replay can reach `until`, because the archive has all entries in
    /// between. Oldest first.
    pub fn bases_before(&self, until: Position) -> impl DoubleEndedIterator<Item = Position> {
        self.bases()
            .filter(move |base| *base < until && self.end_from(base.next()) >= until)
    }

    /// The end of the newest part.
    pub fn end(&self) -> Option<Position> {
        self.parts.iter().map(|part| part.to).max()
    }

    /// The parts that have entries, and therefore a timestamp. They are in journal order, so the
    /// last part is the newest, even if a fast clock gave some other part a higher timestamp.
    pub fn timed_parts(&self) -> impl DoubleEndedIterator<Item = &ArchivePart> {
        self.parts.iter().filter(|part| part.time_ms > 0)
    }

    pub fn stretches(&self) -> Vec<RestorableRange> {
        let mut stretches = Vec::new();
        let mut last = Position::NONE;
        for base in self
            .bases()
            .filter(|base| self.end_from(base.next()) > base.next())
        {
            if base < last {
                continue;
            }
            let end = self.end_from(base.next());
            let parts = || {
                self.timed_parts()
                    .filter(|part| part.to > base.next() && part.to <= end)
            };
            let checkpoints = || {
                self.checkpoints
                    .iter()
                    .filter(|it| (base..end).contains(&it.position))
            };
            let begins = checkpoints()
                .find(|it| it.position == base)
                .map(|it| it.registered_ms);
            stretches.push(RestorableRange {
                from_ms: begins
                    .or(parts().next().map(|part| part.time_ms))
                    .unwrap_or_default(),
                to_ms: parts()
                    .next_back()
                    .map(|part| part.time_ms)
                    .unwrap_or_default(),
                checkpoints: checkpoints().count(),
                bytes: parts().map(|part| part.bytes).sum(),
            });
            last = end;
        }
        stretches
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::os::unix::fs::MetadataExt;

    use journal_client::{Entry, MemoryJournal, ReadJournal, TailEntry};

    use super::*;

    const TIMELINE: Timeline = Timeline {
        lineage: Lineage(7),
        generation: 1,
        key: 9,
    };

    fn run(from: u64, to: u64) -> EntryRun {
        let entry = |position: u64| {
            let Entry { payload, crc, .. } = Entry::new(position.to_string());
            TailEntry {
                position: Position(position),
                payload,
                crc,
                time_ms: 1000 * position,
                writer: "a".into(),
            }
        };
        let watermark = Position(to);
        let entries = (from..to).step_by(2).map(entry).collect();
        EntryRun {
            from: Position(from),
            to: Position(to),
            entries,
            watermark,
            term: 3,
            mark: None,
        }
    }

    fn checkpoint(position: u64) -> RegisteredCheckpoint {
        let registered_ms = 1000 * position;
        let hash = CheckpointContentHash(u128::from(position));
        RegisteredCheckpoint {
            position: Position(position),
            end: Position(1),
            bytes: 1,
            hash,
            registered_ms,
            tail_bytes: 0,
        }
    }

    async fn archive(parts: &[(u64, u64)], checkpoints: &[u64]) -> Archive {
        let archive = Archive::open("memory:///backup").unwrap();
        for (from, to) in parts {
            let middle = from + (to - from) / 2;
            let runs = vec![run(*from, middle), run(middle, *to)];
            archive
                .write(&archive.entries(TIMELINE), runs)
                .await
                .unwrap();
        }
        for position in checkpoints {
            archive
                .register(TIMELINE, checkpoint(*position))
                .await
                .unwrap();
        }
        archive
    }

    #[tokio::test]
    async fn overlapping_parts_read_as_one_journal() {
        let archive = archive(&[(10, 20), (14, 30), (15, 18), (30, 34)], &[]).await;
        let runs: Vec<EntryRun> = archive
            .runs(archive.entries(TIMELINE), Position(12))
            .try_collect()
            .await
            .unwrap();
        assert_eq!(
            (runs[0].from, runs.last().unwrap().to),
            (Position(12), Position(34))
        );
        assert!(runs.windows(2).all(|pair| pair[0].to == pair[1].from));
        let positions: Vec<u64> = runs
            .iter()
            .flat_map(|run| &run.entries)
            .map(|entry| entry.position.0)
            .collect();
        assert!(
            positions.is_sorted() && positions.first() == Some(&12),
            "{positions:?}"
        );
    }

    #[tokio::test]
    async fn a_damaged_part_is_a_gap_only_where_no_other_part_serves() {
        let archive = archive(&[(10, 20), (20, 30)], &[]).await;
        archive.forge_part(TIMELINE, 15, 40).await;
        let runs = archive.runs(archive.entries(TIMELINE), Position(10));
        let mut read = runs.collect::<Vec<_>>().await;
        assert!(matches!(
            read.pop(),
            Some(Err(TailError::Gap {
                start: Position(40)
            }))
        ));
        assert_eq!(read.pop().unwrap().unwrap().to, Position(30));
    }

    #[tokio::test]
    async fn no_damaged_byte_of_a_part_changes_what_is_read() {
        let archive = archive(&[(10, 20)], &[]).await;
        let part = archive
            .parts(&archive.entries(TIMELINE))
            .await
            .unwrap()
            .remove(0);
        let whole = archive.get(&part.path).await.unwrap();
        let runs = archive.read(&part).await.unwrap();
        let mut reported = 0;
        for at in 0..whole.len() {
            let mut damaged = whole.to_vec();
            damaged[at] ^= 1;
            archive.put(&part.path, damaged).await.unwrap();
            match archive.read(&part).await {
                Ok(read) => assert_eq!(read, runs, "byte {at}"),
                Err(_) => reported += 1,
            }
        }
        assert!(reported > whole.len() / 2, "{reported} of {}", whole.len());
    }

    #[tokio::test]
    async fn a_restore_needs_a_checkpoint_and_all_entries_after_it() {
        let archive = archive(&[(10, 20), (20, 30), (40, 60)], &[12, 25, 45]).await;
        let contents = archive.contents(TIMELINE).await.unwrap();
        let base = |until| {
            contents
                .bases_before(Position(until))
                .next_back()
                .map(|base| base.0)
        };
        assert_eq!(
            [base(11), base(13), base(30), base(31), base(45), base(60)],
            [None, Some(12), Some(25), None, None, Some(45)]
        );
        let stretches = contents.stretches();
        let moments: Vec<_> = stretches
            .iter()
            .map(|it| (it.from_ms, it.to_ms, it.checkpoints))
            .collect();
        assert_eq!(moments, [(12_000, 29_000, 2), (45_000, 58_000, 1)]);
        assert!(
            archive
                .runs(archive.entries(TIMELINE), Position(12))
                .try_collect::<Vec<_>>()
                .await
                .is_err(),
            "a gap"
        );
    }

    #[tokio::test]
    async fn a_checkpoint_that_lacks_a_piece_is_no_base() {
        let archive = archive(&[(10, 30)], &[]).await;
        let directory = archive.checkpoint(TIMELINE, Position(12));
        let registered = RegisteredCheckpoint {
            end: Position(9),
            ..checkpoint(12)
        };
        archive.register(TIMELINE, registered).await.unwrap();
        let listed = async || archive.contents(TIMELINE).await.unwrap().checkpoints;
        archive.write(&directory, vec![run(5, 9)]).await.unwrap();
        assert_eq!(listed().await, []);
        archive.write(&directory, vec![run(1, 5)]).await.unwrap();
        assert_eq!(listed().await, [registered]);
    }

    #[tokio::test]
    async fn a_damaged_record_hides_no_other_checkpoint() {
        let archive = archive(&[(10, 30)], &[12, 25]).await;
        let record = archive
            .checkpoint(TIMELINE, Position(25))
            .join("registered");
        archive.put(&record, Vec::new()).await.unwrap();
        assert_eq!(
            archive.contents(TIMELINE).await.unwrap().checkpoints,
            [checkpoint(12)]
        );
    }

    #[tokio::test]
    async fn a_timeline_without_its_record_hides_no_other_timeline() {
        let archive = archive(&[(10, 30)], &[]).await;
        let whole = archive
            .begin(&MemoryJournal::new("whole").describe().await.unwrap())
            .await
            .unwrap();
        let timelines = archive.timelines().await.unwrap().into_iter();
        let names: BTreeSet<_> = timelines
            .map(|(timeline, record)| (timeline, record.map(|it| it.name)))
            .collect();
        assert_eq!(
            names,
            [(TIMELINE, None), (whole, Some("whole".to_owned()))].into()
        );
    }

    /// If the record counted as damaged, the copier would write its own over it, and go on.
    #[tokio::test]
    async fn an_archive_with_a_timeline_of_a_later_format_is_refused() {
        let archive = archive(&[(10, 30)], &[]).await;
        let path = archive.directory(TIMELINE).join("journal");
        let record = format!(r#"{{"format":{}}}"#, FORMAT + 1);
        archive.put(&path, record.into()).await.unwrap();
        let error = archive.timelines().await.unwrap_err().to_string();
        assert!(error.contains("upgrade this program"), "{error}");
    }

    #[tokio::test]
    async fn a_report_keeps_its_verdict_and_damage_counts_as_a_loss() {
        let archive = archive(&[], &[]).await;
        assert_eq!(archive.report(TIMELINE).await.unwrap(), None);
        let report = ArchivedRecoveryReport {
            is_lossy: false,
            lines: vec!["any text".into()],
        };
        archive.keep_report(TIMELINE, &report).await.unwrap();
        assert_eq!(archive.report(TIMELINE).await.unwrap(), Some(report));
        archive
            .put(&archive.report_path(TIMELINE), b"{".to_vec())
            .await
            .unwrap();
        assert!(archive.report(TIMELINE).await.unwrap().unwrap().is_lossy);
    }

    /// Opens the archive in `dir/archive` with a key of equal bytes, or without a key.
    fn open_in(dir: &std::path::Path, archive: &str, key: Option<char>) -> Archive {
        let variable = key.map(|letter| {
            std::fs::write(
                dir.join("key"),
                format!("{}A=", letter.to_string().repeat(42)),
            )
            .unwrap();
            (
                key::VARIABLE.to_owned(),
                dir.join("key").display().to_string(),
            )
        });
        Archive::open_with(dir.join(archive).to_str().unwrap(), variable).unwrap()
    }

    #[tokio::test]
    async fn an_archive_opens_only_with_its_own_key_also_after_a_move() {
        let dir = tempfile::tempdir().unwrap();
        let journal = MemoryJournal::new("a").describe().await.unwrap();
        open_in(dir.path(), "plain", None)
            .begin(&journal)
            .await
            .unwrap();
        open_in(dir.path(), "first", Some('a'))
            .begin(&journal)
            .await
            .unwrap();
        std::fs::rename(dir.path().join("first"), dir.path().join("moved")).unwrap();
        let timelines = async |archive, key| open_in(dir.path(), archive, key).timelines().await;
        assert!(timelines("moved", Some('a')).await.unwrap()[0].1.is_some());
        for (archive, key, wrong) in [
            ("moved", None, WrongKey::Missing),
            ("moved", Some('b'), WrongKey::Other),
            ("plain", Some('a'), WrongKey::Unused),
        ] {
            let error = timelines(archive, key).await.unwrap_err();
            assert!(
                matches!(&error, ArchiveReadError::WrongKey { why, .. } if *why == wrong),
                "{error:#}"
            );
        }
    }

    #[test]
    fn an_empty_key_variable_opens_no_archive() {
        let variable = (key::VARIABLE.to_owned(), String::new());
        let error = Archive::open_with("memory:///backup", [variable]).err();
        assert!(error.unwrap().to_string().contains("is set, but empty"));
    }

    #[tokio::test]
    async fn an_encrypted_archive_refuses_exchanged_and_forged_objects() {
        let dir = tempfile::tempdir().unwrap();
        let archive = open_in(dir.path(), "archive", Some('a'));
        let forger = open_in(dir.path(), "archive", None);
        let part = archive
            .write(&archive.entries(TIMELINE), vec![run(1, 5)])
            .await
            .unwrap();
        let other = archive
            .write(&archive.checkpoint(TIMELINE, Position(3)), vec![run(1, 5)])
            .await
            .unwrap();
        assert_eq!(
            archive.read(&part).await.unwrap(),
            archive.read(&other).await.unwrap()
        );
        let store = &archive.stores.quick;
        store.copy(&other.path, &part.path).await.unwrap();
        assert!(
            format!("{:#}", archive.read(&part).await.unwrap_err())
                .contains("exchanged for another object")
        );

        forger
            .write(&archive.entries(TIMELINE), vec![run(1, 5)])
            .await
            .unwrap();
        assert!(matches!(
            archive.read(&part).await,
            Err(ArchiveReadError::WrongKey {
                why: WrongKey::Unused,
                ..
            })
        ));
        archive.register(TIMELINE, checkpoint(3)).await.unwrap();
        forger.register(TIMELINE, checkpoint(4)).await.unwrap();
        assert_eq!(
            archive.contents(TIMELINE).await.unwrap().checkpoints,
            [checkpoint(3)]
        );
    }

    #[tokio::test]
    async fn only_the_owner_can_read_an_archive_in_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("archive");
        let archive = Archive::open(root.to_str().unwrap()).unwrap();
        let part = archive
            .write(&archive.entries(TIMELINE), vec![run(1, 5)])
            .await
            .unwrap();
        let file = std::path::Path::new("/").join(part.path.as_ref());
        let created = file.ancestors().take_while(|path| path.starts_with(&root));
        let modes: Vec<u32> = created
            .map(|path| path.metadata().unwrap().mode() & 0o777)
            .collect();
        assert_eq!(modes, [0o600, 0o700, 0o700, 0o700]);
    }

    #[tokio::test]
    async fn deleting_old_objects_keeps_every_later_moment() {
        let archive = archive(&[(10, 20), (20, 30), (30, 40)], &[12, 25, 35]).await;
        assert_eq!(
            archive.delete_before(TIMELINE, Position(25)).await.unwrap(),
            2
        );
        let contents = archive.contents(TIMELINE).await.unwrap();
        let bases = |until| {
            contents
                .bases_before(Position(until))
                .map(|base| base.0)
                .collect::<Vec<_>>()
        };
        assert_eq!((bases(26), bases(40)), (vec![25], vec![25, 35]));
        assert_eq!(contents.checkpoints, [checkpoint(25), checkpoint(35)]);
    }
}
