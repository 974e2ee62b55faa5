//! The memory that a switch needs beside the engine that serves.
//!
//! etcd reads its database through the page cache. The kernel counts that cache as available, but
//! an etcd without it is slow. So the database counts as memory that is in use.

use anyhow::ensure;
use etcd_replica::process::memory_limits::SystemMemoryLimits;
pub use etcd_replica::process::memory_limits::kills;
use etcd_server::supervisor::DataSize;
use journal_service::mounts::file_system_of;

use crate::settings::MemberSettings;
use crate::stock::StockMemberStatus;

/// Bytes that must stay available during an attempt.
pub const RESERVE_BYTES: u64 = 64 << 20;
/// Bytes for the node and the jobs, with an empty database.
const PROCESSES_BYTES: u64 = 128 << 20;
/// Bytes for the write buffers of the stores, and for the pieces in flight. A smaller database
/// needs only its own size.
const BUFFERS_BYTES: u64 = 512 << 20;
/// Bytes of the index for one version, with a key as long as those of Kubernetes.
const INDEX_BYTES: u64 = 400;

/// An estimate of the bytes that an attempt needs beside this etcd.
pub fn needed(settings: &MemberSettings, etcd: &StockMemberStatus) -> u64 {
    let store = file_system_of(&settings.config.data_dir);
    let is_in_memory = store.is_some_and(|kind| kind == "tmpfs");
    let store_bytes = if is_in_memory { etcd.bytes_in_use } else { 0 };
    for_copy(etcd.bytes_in_use, etcd.versions).saturating_add(store_bytes)
}

/// An estimate of the bytes that a rehearsal of the rollback needs beside the adapter. Its job and
/// its stock etcd each build an index.
pub fn for_rehearsal(data: DataSize) -> u64 {
    for_copy(data.bytes, data.versions.saturating_mul(2))
}

fn for_copy(bytes: u64, versions: u64) -> u64 {
    let index_bytes = versions.saturating_mul(INDEX_BYTES);
    let buffers_bytes = BUFFERS_BYTES.min(bytes);
    (RESERVE_BYTES + PROCESSES_BYTES + buffers_bytes).saturating_add(index_bytes)
}

/// Fails unless this many bytes are available beside a database of that size.
pub fn check(needed_bytes: u64, database_bytes: u64) -> anyhow::Result<()> {
    let bytes = needed_bytes.saturating_add(database_bytes);
    // The messages have rounded numbers only, because each new text is logged.
    let mebibytes = bytes.div_ceil(64 << 20) * 64;
    let limits = SystemMemoryLimits::read();
    let suffices = |available: Option<u64>| available.is_none_or(|it| it >= bytes);
    ensure!(
        suffices(limits.available_on_machine),
        "the switch and etcd's database need {mebibytes} MiB of available memory: free some"
    );
    ensure!(
        suffices(limits.available_in_cgroups),
        "the switch and etcd's database need {mebibytes} MiB of available memory: raise this member's memory limit"
    );
    Ok(())
}
