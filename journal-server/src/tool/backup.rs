//! `journal backup`: copies a journal to a file, with its positions, times and writers. Also reads
//! such a file for a restore.
//!
//! The command replaces no file, and shows no partial result: a file gets its name only once it is
//! complete and synced.
//!
//! ```text
//! file   = "journal backup 1\n", record of the header (JSON), records of runs (`TailRun`)
//! record = length:4, checksum:4, body
//! ```
//!
//! The numbers are little-endian. A checksum is the CRC-32 of all bodies so far. The runs cover the
//! positions from the header's `start` to its `tail` without a gap, so a file that was cut anywhere
//! is recognised.

use std::fs::File;
use std::io::{BufReader, BufWriter, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt, stream};
use journal_client::{
    EntryRun, JournalIdentity, JournalStage, ReadJournal, RemoteJournal, Retention, TailError,
    TailRunVerifier, TrimPolicy,
};
use prost::Message;
use proto::journal::TailRun;
use proto::tool::{JOURNAL_TOOL, TOOL};
use proto::{JournalName, Lineage, Position};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use crate::restore::RestoreSource;
use crate::state::stem;
use crate::tool::connect::ConnectionFlags;
use crate::tool::journals::find;
use crate::tool::tail::bounds;
use crate::view::format::plural;

const MAGIC: &[u8; 17] = b"journal backup 1\n";
/// Limit on the bytes of a record, so that a damaged length cannot use up the memory. An entry has
/// at most 16 MiB.
const RECORD_BYTES_MAX: u32 = 64 << 20;
/// Limit on the positions of a run. A restore writes once for each position, even if it holds no
/// entry, so a few bytes must not claim any number of them. No node sends a longer run, so every
/// real backup passes, however long its gaps are.
const RUN_POSITIONS_MAX: u64 = 1 << 16;
/// Number of times that a backup begins, because a trim may delete entries before the backup has
/// read them.
const ATTEMPTS: u32 = 5;
/// Longest wait for the next entries. A tail stream would wait for ever for nodes that are gone.
const SILENCE_MAX: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
#[command(after_help = "\
The file has every entry that was acknowledged before the command began, and is not encrypted. An existing file is
never replaced. For a journal of etcd adapters, use `etcd-adapter archive run`.

Example:
  journal backup audit --to audit.backup")]
pub struct BackupArgs {
    journal: JournalName,
    /// The file to create
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
}

#[derive(Serialize, Deserialize)]
struct Header {
    name: String,
    key: u64,
    lineage: u64,
    generation: u64,
    start: u64,
    tail: u64,
    quota_bytes: u64,
    max_age_seconds: u64,
    max_size_bytes: u64,
}

pub async fn backup(
    connection: &ConnectionFlags,
    BackupArgs { journal: name, to }: BackupArgs,
) -> anyhow::Result<()> {
    ensure!(
        to.symlink_metadata().is_err(),
        "{} exists already: choose another file",
        to.display()
    );
    let cluster = connection.cluster()?;
    let info = find(&cluster.admin(), &name).await?;
    ensure!(
        info.stage != JournalStage::Filling,
        "{name} is incomplete, and cannot be copied"
    );
    let journal = cluster.journal_with_id(info.id);
    let mut range = bounds(&journal).await?;
    let description = journal.describe().await?;
    ensure!(
        info.policy == TrimPolicy::Free,
        "{name} relies on checkpoints, which this command does not copy. For a journal of etcd adapters, use \
         `{TOOL} archive run` (docs/guides/backup-restore.md)"
    );
    let directory = to
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let cannot_write = || format!("cannot write {}", to.display());
    for _ in 0..ATTEMPTS {
        let header = Header {
            name: stem(&info.name).to_owned(),
            key: description.identity().key,
            lineage: info.lineage.0,
            generation: info.generation,
            start: range.start.0,
            tail: range.tail.0,
            quota_bytes: info.quota_bytes,
            max_age_seconds: info.retention.age_seconds,
            max_size_bytes: info.retention.bytes,
        };
        let file = NamedTempFile::with_prefix_in(format!("{name}.partial-"), directory)
            .with_context(cannot_write)?;
        match write(&journal, &header, file.as_file())
            .await
            .with_context(cannot_write)?
        {
            Written::Trimmed => range = bounds(&journal).await?,
            Written::Whole { entries } => {
                file.persist_noclobber(&to)
                    .map_err(|failed| failed.error)
                    .with_context(cannot_write)?;
                File::open(directory)
                    .and_then(|directory| directory.sync_all())
                    .with_context(cannot_write)?;
                println!(
                    "{} has {} of {name}, from {} to {}",
                    to.display(),
                    plural(entries, "entry"),
                    range.start,
                    range.tail
                );
                return Ok(());
            }
        }
    }
    bail!(
        "no file was written, because {name} is trimmed faster than it is read: raise its limit, or pause its trims"
    )
}

enum Written {
    /// The file is complete and synced.
    Whole { entries: usize },
    /// A trim has deleted entries before they were read.
    Trimmed,
}

async fn write(journal: &RemoteJournal, header: &Header, file: &File) -> anyhow::Result<Written> {
    let mut out = BufWriter::new(file);
    let mut checksum = crc32fast::Hasher::new();
    out.write_all(MAGIC)?;
    let mut record = |body: Vec<u8>| {
        checksum.update(&body);
        let head = [body.len() as u32, checksum.clone().finalize()].map(u32::to_le_bytes);
        out.write_all(head.as_flattened())
            .and_then(|()| out.write_all(&body))
    };
    record(serde_json::to_vec(header)?)?;
    let mut next = Position(header.start);
    let tail = Position(header.tail);
    let mut entries = 0;
    let mut runs = journal.tail(next).await?;
    while next < tail {
        let run = tokio::time::timeout(SILENCE_MAX, runs.next())
            .await
            .ok()
            .flatten();
        let mut run = match run.context("no node sends the journal's entries")? {
            Err(TailError::Gap { .. }) => return Ok(Written::Trimmed),
            run => run?,
        };
        run.entries.retain(|entry| entry.position < tail);
        (next, entries) = (run.to.min(tail), entries + run.entries.len());
        record(
            TailRun::from(EntryRun {
                to: next,
                mark: None,
                ..run
            })
            .encode_to_vec(),
        )?;
    }
    out.flush()?;
    file.sync_all()?;
    Ok(Written::Whole { entries })
}

/// The records of a file.
struct Records {
    file: BufReader<File>,
    checksum: crc32fast::Hasher,
}

impl Records {
    fn open(path: &Path) -> anyhow::Result<(Records, Header)> {
        let mut file = BufReader::new(File::open(path)?);
        let mut magic = [0; MAGIC.len()];
        ensure!(
            file.read_exact(&mut magic).is_ok() && magic == *MAGIC,
            "it is no file of `{JOURNAL_TOOL} backup`. For a snapshot or an archive of etcd adapters, use \
             `{TOOL} restore`"
        );
        let mut records = Records {
            file,
            checksum: crc32fast::Hasher::new(),
        };
        let header = serde_json::from_slice(&records.read()?)?;
        Ok((records, header))
    }

    fn read(&mut self) -> anyhow::Result<Bytes> {
        let mut fill = |buffer: &mut [u8]| match self.file.read_exact(buffer) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                bail!("the file is damaged: it ends too early")
            }
            read => anyhow::Ok(read?),
        };
        let mut head = [[0; 4]; 2];
        fill(head.as_flattened_mut())?;
        let [length, checksum] = head.map(u32::from_le_bytes);
        ensure!(
            length <= RECORD_BYTES_MAX,
            "the file is damaged: a record is too long"
        );
        let mut body = vec![0; length as usize];
        fill(&mut body)?;
        self.checksum.update(&body);
        ensure!(
            self.checksum.clone().finalize() == checksum,
            "the file is damaged: a checksum is wrong"
        );
        Ok(body.into())
    }
}

/// Reads the header of a file. The rest is read and verified while the source is restored.
pub fn open(path: &Path) -> anyhow::Result<RestoreSource> {
    let (mut records, header) = Records::open(path)?;
    let start = Position(header.start);
    let tail = Position(header.tail);
    let mut reader = TailRunVerifier::new(start);
    let mut next_run = move || {
        if reader.next >= tail {
            ensure!(
                records.file.read(&mut [0])? == 0,
                "the file is damaged: it goes on after its end"
            );
            return Ok(None);
        }
        let run = reader.verify_next_run(TailRun::decode(records.read()?)?)?;
        ensure!(
            run.to.0 - run.from.0 <= RUN_POSITIONS_MAX,
            "the file is damaged: one record covers the positions from {} to {}",
            run.from,
            run.to
        );
        Ok(Some(run))
    };
    Ok(RestoreSource {
        name: header.name,
        identity: JournalIdentity {
            key: header.key,
            lineage: Lineage(header.lineage),
            generation: header.generation,
        },
        start,
        tail,
        committed: tail,
        last_in_doubt: None,
        quota_bytes: header.quota_bytes,
        retention: Retention {
            age_seconds: header.max_age_seconds,
            bytes: header.max_size_bytes,
        },
        runs: stream::iter(std::iter::from_fn(move || next_run().transpose())).boxed(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::GroupLimits;

    /// Reads the only run of a file with right checksums, which has this many empty positions.
    async fn read_gap(positions: u64) -> anyhow::Result<EntryRun> {
        let header = Header {
            name: "audit".into(),
            key: 1,
            lineage: 1,
            generation: 0,
            start: 1,
            tail: 1 + positions,
            quota_bytes: 0,
            max_age_seconds: 0,
            max_size_bytes: 0,
        };
        let run = TailRun {
            from: header.start,
            to: header.tail,
            watermark: header.tail,
            ..TailRun::default()
        };
        let mut bytes = MAGIC.to_vec();
        let mut checksum = crc32fast::Hasher::new();
        for body in [serde_json::to_vec(&header).unwrap(), run.encode_to_vec()] {
            checksum.update(&body);
            bytes.extend((body.len() as u32).to_le_bytes());
            bytes.extend(checksum.clone().finalize().to_le_bytes());
            bytes.extend(body);
        }
        let file = NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        let mut source = open(file.path()).unwrap();
        source.runs.next().await.unwrap()
    }

    #[tokio::test]
    async fn a_run_longer_than_any_node_sends_is_refused() {
        let longest = GroupLimits::default().tail_run_bytes / proto::ENTRY_OVERHEAD_BYTES;
        read_gap(longest as u64).await.unwrap();
        let error = read_gap(1 << 50).await.unwrap_err().to_string();
        assert!(error.contains("the file is damaged"), "{error}");
    }
}
