//! Bit flips on a bad disk.
//!
//! After a kill, the disk may hold no proof that the last write batch was synced. A lost sector in
//! that batch then looks like a torn write, and recovery cuts the batch from the log. The node has
//! then lost entries that it acknowledged, and must get them from the other nodes. But the
//! simulation's other faults could destroy those nodes' copies, and the entries would be lost for
//! good. So [`within`] does no such damage. A scenario tests that case separately, with [`last`].

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use journal_log::disk::fault::FaultDisk;
use journal_log::inspect::verify;
use journal_log::{self, LogOptions, OpenedLog, OwnerIds, SegmentFinding};
use journal_server::identity::NodeFile;
use rand::RngExt;
use rand::rngs::StdRng;

/// The number of random places at which [`within`] tries to do damage. It skips each place where
/// recovery would take the damage for a torn write, so it may end up doing none.
const DRAWS: usize = 16;

/// Flips one bit, either in the node file or in a group's log, and returns the file and the offset.
pub fn anywhere(disk: &FaultDisk, data_dir: &Path, rng: &mut StdRng) -> Option<(PathBuf, u64)> {
    let groups = disk.files(&data_dir.join("groups"));
    let mut files: Vec<PathBuf> = groups.iter().flat_map(|group| disk.files(group)).collect();
    // The node file, which stores the node's identity, holds two copies of its content. The node
    // repairs one damaged copy when it starts, but cannot survive the loss of both. So damage the
    // file only while both copies are intact.
    let node = data_dir.join("node");
    let is_whole = |file: NodeFile| disk.durable_bytes(&node) == Some(file.encode());
    if NodeFile::load(&*disk.fork().mount(), &node).is_ok_and(is_whole) {
        files.push(node);
    }
    within(disk, data_dir, &files, Damage::Flip, rng)
}

/// A kind of permanent damage.
#[derive(Debug, Clone, Copy)]
pub enum Damage {
    Flip,
    /// Reads of one page fail, as at a bad sector.
    UnreadablePage,
}

/// Damages one of `files`, and returns the file and the offset. In a log, the damage never looks
/// like a torn write.
pub fn within(
    disk: &FaultDisk,
    data_dir: &Path,
    files: &[PathBuf],
    damage: Damage,
    rng: &mut StdRng,
) -> Option<(PathBuf, u64)> {
    let groups = disk.files(&data_dir.join("groups"));
    let lens: Vec<u64> = files.iter().map(|path| written(disk, path)).collect();
    let total: u64 = lens.iter().sum();
    if total == 0 {
        return None;
    }
    let torn_before = torn(disk, data_dir, &groups).ok()?;
    for _ in 0..DRAWS {
        let mut at = rng.random_range(0..total);
        let file = lens.iter().position(|len| {
            let within = at < *len;
            at -= if within { 0 } else { *len };
            within
        })?;
        let mask = 1 << rng.random_range(0..8);
        let apply = |disk: &FaultDisk| match damage {
            Damage::Flip => drop(disk.flip(&files[file], at, mask)),
            Damage::UnreadablePage => disk.make_unreadable(&files[file], at..at + 1),
        };
        let trial = disk.fork();
        apply(&trial);
        if torn(&trial, data_dir, &groups).is_ok_and(|torn| torn == torn_before) {
            apply(disk);
            return Some((files[file].clone(), at));
        }
    }
    None
}

/// Damages the last entries of a group's log: either a bit flips, or their first sector reads as
/// zeros. Returns whether recovery must recognise that as damage.
pub fn last(
    disk: &FaultDisk,
    data_dir: &Path,
    group: u64,
    rng: &mut StdRng,
) -> anyhow::Result<bool> {
    let dir = data_dir.join("groups").join(group.to_string());
    let file = disk
        .files(&dir)
        .into_iter()
        .rfind(|path| written(disk, path) > 0)
        .context("the group's files are empty")?;
    let bytes = disk.durable_bytes(&file).context("the file is gone")?;
    // Byte 28 of a frame header is the frame's kind, and kind 2 holds entries
    // (docs/internals/formats.md).
    let is_entries = |header: &[u8]| header.starts_with(b"JfRm") && header[28] == 2;
    let Some(frame) = bytes.windows(29).rposition(is_entries) else {
        // A new segment has just begun.
        return Ok(true);
    };
    if rng.random_bool(0.5) {
        let at = frame as u64 + rng.random_range(0..220);
        disk.flip(&file, at, 1 << rng.random_range(0..8));
        return Ok(true);
    }
    let sector_end = (frame + 1).next_multiple_of(512);
    for (at, byte) in (frame..sector_end).zip(&bytes[frame..]) {
        disk.flip(&file, at as u64, *byte);
    }
    Ok(false)
}

/// Flips one bit in the entry with this payload.
pub fn entry(disk: &FaultDisk, data_dir: &Path, group: u64, payload: &[u8]) -> anyhow::Result<()> {
    let holds = |path: &PathBuf| {
        let bytes = disk.durable_bytes(path)?;
        bytes
            .windows(payload.len())
            .position(|window| window == payload)
    };
    let files = disk.files(&data_dir.join("groups").join(group.to_string()));
    let (path, at) = files
        .iter()
        .find_map(|path| Some((path, holds(path)?)))
        .context("the entry is not on the disk")?;
    disk.flip(path, at as u64, 1);
    Ok(())
}

/// Flips one bit in an entry and then cuts the log before that entry, as
/// `journal repair --accept-loss` does.
pub fn damage_and_cut(
    disk: &FaultDisk,
    data_dir: &Path,
    group: u64,
    payload: &[u8],
) -> anyhow::Result<()> {
    entry(disk, data_dir, group, payload)?;
    let dir = data_dir.join("groups").join(group.to_string());
    let options = LogOptions {
        create: false,
        read_all: true,
        segment_bytes: 1 << 20,
        ..LogOptions::default()
    };
    let ids = OwnerIds {
        group,
        ..ids(disk, data_dir)?
    };
    match journal_log::open(disk.mount(), &dir, ids, options)? {
        OpenedLog::Damaged(mut damaged) => {
            damaged.accept_loss()?.map(drop).context("nothing was cut")
        }
        OpenedLog::Ready { .. } => anyhow::bail!("nothing proves that the entry had been synced"),
    }
}

/// The length of a file up to the end of its last frame. The zeros after that frame are left out,
/// because they are never read.
fn written(disk: &FaultDisk, path: &Path) -> u64 {
    let bytes = disk.durable_bytes(path).unwrap_or_default();
    bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| last as u64 + 1)
}

/// Reads the cluster id and the node id from the disk. The group id is 0, and the caller must set
/// it.
fn ids(disk: &FaultDisk, data_dir: &Path) -> anyhow::Result<OwnerIds> {
    let node = NodeFile::load(&*disk.fork().mount(), &data_dir.join("node"))?;
    let cluster = node.cluster.context("the node belongs to no cluster")?.id.0;
    Ok(OwnerIds {
        cluster,
        node: node.node_id.0,
        group: 0,
    })
}

/// The torn writes that recovery would cut.
fn torn(
    disk: &FaultDisk,
    data_dir: &Path,
    groups: &[PathBuf],
) -> anyhow::Result<Vec<SegmentFinding>> {
    let fs = disk.fork().mount();
    let ids = ids(disk, data_dir)?;
    let mut torn = Vec::new();
    for dir in groups {
        let group = dir
            .file_name()
            .and_then(|name| name.to_str()?.parse().ok())
            .context("not the directory of a group")?;
        let ids = OwnerIds { group, ..ids };
        let report = verify::verify(&*fs, dir, ids, Arc::new(|_| {}))?;
        torn.extend(
            report
                .findings
                .into_iter()
                .filter(|finding| matches!(finding, SegmentFinding::Torn { .. })),
        );
    }
    Ok(torn)
}
