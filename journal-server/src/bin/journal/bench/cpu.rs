//! CPU time of processes as the kernel accounts it: user and system time, in seconds.

use std::fs;

/// CPU time of `pid` so far, or `None` if there is no such process.
pub fn seconds_of(pid: u32) -> Option<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    Some(ticks_of(&stat)? as f64 / TICKS_PER_SECOND)
}

/// Total CPU time of these processes. A process that has ended counts as zero.
pub fn seconds_of_all(pids: &[u32]) -> f64 {
    pids.iter().filter_map(|pid| seconds_of(*pid)).sum()
}

/// The unit of CPU times in /proc, on all architectures that this program supports.
const TICKS_PER_SECOND: f64 = 100.0;

/// The sum of utime and stime, the 14th and 15th field of `/proc/PID/stat`. The second field is the process name in
/// parentheses, which may itself contain spaces and `)`. So fields are counted from the last `)`.
fn ticks_of(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_ascii_whitespace().skip(11);
    let utime: u64 = fields.next()?.parse().ok()?;
    let stime: u64 = fields.next()?.parse().ok()?;
    Some(utime + stime)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parentheses_in_a_process_name_are_skipped() {
        let stat = "42 (a) b) S 1 2 3 4 5 6 7 8 9 10 700 30 0 0 20 0 1 0 99";
        assert_eq!(ticks_of(stat), Some(730));
        assert_eq!(ticks_of("nonsense"), None);
    }

    #[test]
    fn only_running_processes_have_cpu_time() {
        assert!(seconds_of(std::process::id()).is_some());
        assert_eq!(seconds_of(u32::MAX), None);
        assert_eq!(seconds_of_all(&[u32::MAX]), 0.0);
    }
}
