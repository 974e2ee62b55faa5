//! The memory budget for clients, derived from the memory of this machine or container.

/// The budget is the size of the memory divided by this number.
const SHARE: usize = 4;
/// The minimum budget in bytes. Also used if the size of the memory cannot be read.
const BYTES_MIN: usize = 128 << 20;

/// The default budget for memory that the process holds on behalf of clients.
pub fn for_clients() -> usize {
    machine_memory().map_or(BYTES_MIN, |bytes| (bytes / SHARE).max(BYTES_MIN))
}

/// The memory of this machine or container, in bytes.
pub fn machine_memory() -> Option<usize> {
    let number = |path: &str| {
        std::fs::read_to_string(path)
            .ok()?
            .trim()
            .parse::<usize>()
            .ok()
    };
    let machine = || {
        let text = std::fs::read_to_string("/proc/meminfo").ok()?;
        let total = text
            .lines()
            .find_map(|line| line.strip_prefix("MemTotal:"))?;
        Some(
            total
                .trim()
                .strip_suffix("kB")?
                .trim()
                .parse::<usize>()
                .ok()?
                << 10,
        )
    };
    let limits = [
        number("/sys/fs/cgroup/memory.max"),
        number("/sys/fs/cgroup/memory/memory.limit_in_bytes"),
        machine(),
    ];
    limits.into_iter().flatten().min()
}
