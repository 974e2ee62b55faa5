//! The disk space that a switch needs: for its own steps, and for the engine that runs afterwards.
//!
//! etcd accepts writes until its disk is full, but a node and an adapter each keep a reserve, and
//! refuse writes long before. So a disk on which etcd works may be too full for the journal.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, ensure};
use etcd_replica::process::store_space::{FileSystemSpace, file_sizes};
use journal_server::process::disk::{SpaceThresholds, history};

use crate::directory::{MemberDirectory, space_low};
use crate::settings::MemberSettings;

/// Bytes for the segments that a node preallocates for new journals, and for the writes of the
/// first minutes.
const SEGMENTS_BYTES: u64 = 256 << 20;
/// Bytes of the two files that stock etcd preallocates for its log.
const ETCD_LOG_BYTES: u64 = 128 << 20;

/// What the member writes below one directory, and what must stay free on that directory's file
/// system afterwards.
struct Need<'a> {
    dir: &'a Path,
    space: FileSystemSpace,
    device: u64,
    writes: u64,
    stays_free: u64,
}

/// Fails unless data of this size in bytes can be imported, and the journal then accepts writes.
pub fn check_way_in(settings: &MemberSettings, bytes: u64) -> anyhow::Result<()> {
    check(&for_way_in(
        settings,
        &MemberDirectory::of(settings),
        bytes,
    )?)
}

/// The free space that [`check_way_in`] demands, for operators.
pub fn describe_way_in(settings: &MemberSettings, bytes: u64) -> anyhow::Result<String> {
    let directory = MemberDirectory::of(settings);
    let needs = for_way_in(settings, &directory, bytes)?;
    let describe = |(need, bytes): (&Need<'_>, u64)| {
        format!("{} MiB of disk at {}", mebibytes(bytes), need.dir.display())
    };
    let texts: Vec<String> = by_file_system(&needs).into_iter().map(describe).collect();
    Ok(texts.join(", "))
}

fn for_way_in<'a>(
    settings: &'a MemberSettings,
    directory: &'a MemberDirectory,
    bytes: u64,
) -> anyhow::Result<[Need<'a>; 3]> {
    let [mut work, mut node, mut adapter] = for_journal(settings, directory, bytes)?;
    work.writes += bytes;
    node.writes += bytes + SEGMENTS_BYTES;
    adapter.writes += bytes;
    Ok([work, node, adapter])
}

/// Fails unless the journal accepts writes, now that the node and the store hold the data.
pub fn check_imported(settings: &MemberSettings) -> anyhow::Result<()> {
    check(&for_journal(
        settings,
        &MemberDirectory::of(settings),
        store_bytes(settings)?,
    )?)
}

/// Fails unless a second store fits below `dir`, and the journal accepts writes meanwhile.
pub fn check_copy(settings: &MemberSettings, dir: &Path) -> anyhow::Result<()> {
    // Twice the size, because RocksDB writes merged files before it deletes their inputs.
    let copy = Need {
        writes: 2 * store_bytes(settings)?,
        ..Need::at(settings, dir)?
    };
    check_beside_journal(settings, copy)
}

/// Fails unless the rollback has room for a second store and for etcd's files, and the journal
/// accepts writes meanwhile. etcd's database has `file_bytes`. A rehearsal that is under way has
/// written `copied_bytes` of that store already.
pub fn check_rollback(
    settings: &MemberSettings,
    file_bytes: u64,
    copied_bytes: u64,
) -> anyhow::Result<()> {
    let directory = MemberDirectory::of(settings);
    let mut work = for_etcd_files(settings, &directory, file_bytes)?;
    work.writes += store_bytes(settings)?.max(copied_bytes);
    // So the message names the space that the next rehearsal needs from its start.
    work.space.free = work.space.free.saturating_add(copied_bytes);
    check_beside_journal(settings, work)?;
    check_steps(settings)
}

/// Fails if the file system on which a rehearsal writes comes near the journal's reserves.
pub fn check_rehearsing(settings: &MemberSettings) -> anyhow::Result<()> {
    let directory = MemberDirectory::of(settings);
    check_beside_journal(settings, Need::at(settings, &directory.member)?)
}

/// Fails unless etcd's files fit. The adapter's reserve does not count, because it has stopped.
pub fn check_export(settings: &MemberSettings, file_bytes: u64) -> anyhow::Result<()> {
    let directory = MemberDirectory::of(settings);
    check(&[
        for_etcd_files(settings, &directory, file_bytes)?,
        for_steps(settings, &directory)?,
    ])
}

/// Fails unless `work` leaves the reserves on its file system alone. Other file systems do not
/// count, so a member whose store has filled its own tmpfs can still go back.
fn check_beside_journal(settings: &MemberSettings, work: Need<'_>) -> anyhow::Result<()> {
    let directory = MemberDirectory::of(settings);
    let device = work.device;
    let mut needs = vec![work];
    needs.extend(for_journal(settings, &directory, store_bytes(settings)?)?);
    needs.retain(|need| need.device == device);
    check(&needs)
}

/// A snapshot, the database that `etcdutl` makes of it, and etcd's log.
fn for_etcd_files<'a>(
    settings: &MemberSettings,
    directory: &'a MemberDirectory,
    file_bytes: u64,
) -> anyhow::Result<Need<'a>> {
    Ok(Need {
        writes: 2 * file_bytes + ETCD_LOG_BYTES,
        ..Need::at(settings, &directory.member)?
    })
}

/// Fails if the node is too short of space for the entries of the journal `switch`.
pub fn check_steps(settings: &MemberSettings) -> anyhow::Result<()> {
    check(&[for_steps(settings, &MemberDirectory::of(settings))?])
}

/// The needs of the member's directory, its node and its adapter, while they hold data of this size
/// in bytes.
fn for_journal<'a>(
    settings: &'a MemberSettings,
    directory: &'a MemberDirectory,
    bytes: u64,
) -> anyhow::Result<[Need<'a>; 3]> {
    let node = Need::at(settings, &directory.node)?;
    let adapter = Need::at(settings, &settings.config.data_dir)?;
    Ok([
        Need::at(settings, &directory.member)?,
        // A node also keeps room for the next checkpoint.
        Need {
            stays_free: node.thresholds()?.low() + bytes,
            ..node
        },
        Need {
            writes: adapter.space.ballast(),
            stays_free: adapter.space.full_reserve(settings.config.file_system),
            ..adapter
        },
    ])
}

fn for_steps<'a>(
    settings: &MemberSettings,
    directory: &'a MemberDirectory,
) -> anyhow::Result<Need<'a>> {
    let node = Need::at(settings, &directory.node)?;
    Ok(Need {
        stays_free: node.thresholds()?.urgent(),
        ..node
    })
}

fn store_bytes(settings: &MemberSettings) -> anyhow::Result<u64> {
    Ok(file_sizes(&settings.config.data_dir)
        .context("cannot measure the store")?
        .iter()
        .sum())
}

/// The bytes of the node's history on this device. They count as free, because the node deletes its
/// history while the disk fills, and has deleted all of it long before the disk is full.
fn history_bytes(settings: &MemberSettings, device: u64) -> u64 {
    let dir = MemberDirectory::of(settings).node.join(history::DIR);
    // Ignore errors, because the node may delete a file at any time.
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries.filter_map(|entry| entry.metadata().ok());
    let on_device = files.filter(|file| file.dev() == device);
    on_device.map(|file| file.len()).sum()
}

impl<'a> Need<'a> {
    /// Needs nothing yet. `dir` need not exist.
    fn at(settings: &MemberSettings, dir: &'a Path) -> anyhow::Result<Need<'a>> {
        let measure = |dir: &Path| {
            Some((
                dir.metadata().ok()?.dev(),
                (settings.config.space)(dir).ok()?,
            ))
        };
        let found = std::path::absolute(dir)?.ancestors().find_map(measure);
        let (device, mut space) =
            found.with_context(|| format!("cannot measure the free space of {}", dir.display()))?;
        space.free = space.free.saturating_add(history_bytes(settings, device));
        Ok(Need {
            dir,
            space,
            device,
            writes: 0,
            stays_free: 0,
        })
    }

    /// The thresholds of a node on this file system.
    fn thresholds(&self) -> anyhow::Result<SpaceThresholds> {
        SpaceThresholds::of(space_low(self.space.total), self.space.total)
            .map_err(anyhow::Error::msg)
    }
}

/// For each file system, its first need and the bytes that must be free. The writes add up, but the
/// reserves do not, because all of them look at the same free space.
fn by_file_system<'a>(needs: &'a [Need<'a>]) -> Vec<(&'a Need<'a>, u64)> {
    let mut sums = BTreeMap::new();
    for need in needs {
        let (_, writes, stays_free) = sums.entry(need.device).or_insert((need, 0, 0));
        *writes += need.writes;
        *stays_free = need.stays_free.max(*stays_free);
    }
    sums.into_values()
        .map(|(need, writes, stays_free)| (need, writes + stays_free))
        .collect()
}

/// Messages have rounded numbers only, because each new text is logged.
fn mebibytes(bytes: u64) -> u64 {
    bytes.div_ceil(16 << 20) * 16
}

fn check(needs: &[Need<'_>]) -> anyhow::Result<()> {
    for (need, bytes) in by_file_system(needs) {
        ensure!(
            need.space.free >= bytes,
            "{} needs {} MiB of free space: free some, or enlarge it",
            need.dir.display(),
            mebibytes(bytes)
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::load;

    /// A member whose directories share a disk with this many MiB in all, and free.
    fn on_disk<const TOTAL: u64, const FREE: u64>() -> MemberSettings {
        let mut settings = load("--data-dir=/nonexistent/data", &[]).unwrap();
        settings.config.space = |_| {
            Ok(FileSystemSpace {
                total: TOTAL << 20,
                free: FREE << 20,
            })
        };
        settings
    }

    #[test]
    fn a_disk_below_the_adapters_reserve_allows_only_an_export() {
        let short = on_disk::<5120, 500>();
        let why = check_way_in(&short, 0).unwrap_err().to_string();
        assert!(
            why.starts_with("/nonexistent/data/member needs 832 MiB of free space"),
            "{why}"
        );
        assert!(check_imported(&short).is_err() && check_export(&short, 0).is_ok());
        assert!(check_rollback(&short, 0, 0).is_err() && check_rehearsing(&short).is_err());
        assert!(check_way_in(&on_disk::<5120, 832>(), 0).is_ok());
        assert!(
            check_export(&on_disk::<5120, 300>(), 0).is_err(),
            "the node would refuse the steps of the switch"
        );
    }

    #[test]
    fn the_rollback_needs_room_for_the_uncompressed_data() {
        let settings = on_disk::<5120, 2000>();
        assert!(check_rollback(&settings, 100 << 20, 0).is_ok());
        assert!(check_rollback(&settings, 1000 << 20, 0).is_err());
    }

    #[test]
    fn the_history_never_blocks_the_rollback() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = load(&format!("--data-dir={}", dir.path().display()), &[]).unwrap();
        settings.config.space = on_disk::<5120, 300>().config.space;
        assert!(check_rollback(&settings, 0, 0).is_err());
        let kept = MemberDirectory::of(&settings).node.join(history::DIR);
        std::fs::create_dir_all(&kept).unwrap();
        let file = std::fs::File::create(kept.join("1.old")).unwrap();
        file.set_len(700 << 20).unwrap();
        check_rollback(&settings, 0, 0).unwrap();
    }

    #[test]
    fn a_trial_restore_leaves_the_reserves_alone() {
        assert!(check_copy(&on_disk::<5120, 500>(), Path::new("/nonexistent/tmp")).is_err());
        assert!(check_copy(&on_disk::<5120, 832>(), Path::new("/nonexistent/tmp")).is_ok());
    }

    /// Three copies, the segments, the ballast, and the node's 256 MiB with the next checkpoint,
    /// which exceed the adapter's reserve.
    #[test]
    fn the_nodes_reserve_counts_if_it_is_the_larger_one() {
        let why = check_way_in(&on_disk::<10240, 4000>(), 1 << 30)
            .unwrap_err()
            .to_string();
        assert!(
            why.contains(&format!("needs {} MiB", 3 * 1024 + 256 + 64 + 256 + 1024)),
            "{why}"
        );
    }
}
