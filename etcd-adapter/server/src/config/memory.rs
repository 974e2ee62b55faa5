//! The memory budget for clients, derived from the memory of this machine or container.

use etcd_replica::process::memory_limits::SystemMemoryLimits;

/// The budget is the size of the memory divided by this number.
const SHARE: usize = 4;
/// The minimum budget in bytes. Also used if the size of the memory cannot be read.
const BYTES_MIN: usize = 128 << 20;

/// The default budget for memory that the process holds on behalf of clients.
pub fn for_clients() -> usize {
    machine_memory().map_or(BYTES_MIN, |bytes| (bytes / SHARE).max(BYTES_MIN))
}

/// The memory of this machine, container or service, in bytes.
pub fn machine_memory() -> Option<usize> {
    SystemMemoryLimits::read().total?.try_into().ok()
}
