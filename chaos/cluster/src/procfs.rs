//! Reads information about processes and this machine from /proc.

use std::fs;
use std::path::Path;
use std::time::Duration;

/// The running child processes of a process.
pub fn children(pid: u32) -> Vec<u32> {
    let parent = |pid: u32| -> Option<u32> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // Skip to the last `)`, because the process name before it may contain any character.
        let (_, rest) = stat.rsplit_once(')')?;
        let mut fields = rest.split_ascii_whitespace();
        (fields.next()? != "Z").then(|| fields.next()?.parse().ok())?
    };
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = all.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|child| parent(*child) == Some(pid)).collect()
}

/// Resident memory of a process, in bytes.
pub fn resident_bytes(pid: u32) -> Option<u64> {
    memory(pid, "status", "VmRSS:")
}

/// The processor time that a process has used, including its threads that have ended. It comes from
/// the process's clock, because /proc counts in steps of 10 ms, which is too coarse for an idle one.
#[allow(unsafe_code)]
pub fn processor_time(pid: u32) -> Option<Duration> {
    let pid = pid.try_into().ok()?;
    let mut clock = 0;
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: each call only writes to the local variable that it is given.
    let is_read = unsafe {
        libc::clock_getcpuclockid(pid, &raw mut clock) == 0
            && libc::clock_gettime(clock, &raw mut time) == 0
    };
    is_read.then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

/// The bytes that this process has allocated from glibc, and not freed. Unlike its resident memory,
/// this leaves out what the allocator keeps for later.
#[allow(unsafe_code)]
pub fn allocated_bytes() -> u64 {
    // SAFETY: the call has no arguments, and returns plain numbers.
    let heap = unsafe { libc::mallinfo2() };
    (heap.uordblks + heap.hblkhd) as u64
}

/// The number of file descriptors that a process has open.
pub fn descriptors(pid: u32) -> usize {
    fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count)
}

/// A running thread of a process.
#[derive(Debug)]
pub struct Thread {
    pub id: u32,
    pub name: String,
    /// In steps of 10 ms.
    pub processor_time: Duration,
}

/// The running threads of a process.
pub fn threads(pid: u32) -> Vec<Thread> {
    let read = |entry: fs::DirEntry| {
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        let (id, rest) = stat.split_once(" (")?;
        Some(Thread {
            id: id.parse().ok()?,
            name: rest.rsplit_once(')')?.0.to_owned(),
            processor_time: processor_time_in(&stat)?,
        })
    };
    let tasks = fs::read_dir(format!("/proc/{pid}/task"));
    tasks
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(read)
        .collect()
}

fn processor_time_in(stat: &str) -> Option<Duration> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace().skip(11);
    let in_user_mode: u64 = fields.next()?.parse().ok()?;
    let in_kernel: u64 = fields.next()?.parse().ok()?;
    Some(Duration::from_millis(10 * (in_user_mode + in_kernel)))
}

/// Resident memory of a process without the files that it maps, in bytes.
pub fn anonymous_bytes(pid: u32) -> Option<u64> {
    memory(pid, "status", "RssAnon:")
}

/// The memory that this machine can still give to processes, in bytes.
pub fn available_bytes() -> Option<u64> {
    kibibytes("/proc/meminfo", "MemAvailable:")
}

/// The free space of the file system at `path`, in bytes.
pub fn free_bytes(path: &Path) -> std::io::Result<u64> {
    let space = rustix::fs::statvfs(path)?;
    Ok(space.f_bavail * space.f_frsize)
}

fn memory(pid: u32, file: &str, field: &str) -> Option<u64> {
    kibibytes(&format!("/proc/{pid}/{file}"), field)
}

/// Reads a field that is given in KiB, and returns it in bytes.
fn kibibytes(path: &str, field: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(field))?;
    Some(
        line.trim()
            .trim_end_matches("kB")
            .trim()
            .parse::<u64>()
            .ok()?
            * 1024,
    )
}

/// Processor and kernel, for the heading of a table.
pub fn machine() -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let cpuinfo = read("/proc/cpuinfo");
    let model = cpuinfo
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or("unknown processor", |(_, model)| model);
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let kernel = read("/proc/sys/kernel/osrelease");
    format!("{cores} cores of {model}, Linux {}", kernel.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_time_includes_threads_that_have_ended() {
        let used = || processor_time(std::process::id()).unwrap();
        let goal = used() + Duration::from_millis(50);
        let work = std::thread::spawn(move || {
            while used() < goal {
                std::hint::spin_loop();
            }
        });
        work.join().unwrap();
        assert!(used() >= goal);
    }

    #[test]
    fn only_running_processes_have_memory() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        assert!(children(std::process::id()).contains(&child.id()));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(resident_bytes(std::process::id()).unwrap() > 1 << 20);
        assert_eq!(resident_bytes(u32::MAX), None);
    }
}
