//! Writes log lines to stderr without ever blocking the process.
//!
//! A log collector may hold the pipe open without reading it. The process must still be able to run
//! and, above all, to shut down. So a dedicated thread writes the lines, and when too many bytes
//! are queued, new lines are dropped and counted.
//!
//! This module does not use the crate `tracing-appender`, because that crate limits the number of
//! lines and not their bytes, does not report dropped lines, and flushes only when a guard is
//! dropped, which `process::exit` never does. Here, the process calls [`flush`] before it exits
//! (`docs/internals/adr/0027-own-log-writer.md`).

use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Limit on queued log lines, in bytes. Beyond it lines are dropped.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// How long shutdown waits for queued lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The log queue of this process, if one was created.
static LINES: OnceLock<StderrWriter> = OnceLock::new();
/// Whether the log of this process is JSON.
pub(crate) static IS_JSON: AtomicBool = AtomicBool::new(false);

/// A log writer that expects one whole line per write, and never blocks.
#[derive(Debug, Clone)]
pub struct StderrWriter {
    queue: Sender<Vec<u8>>,
    waiting: Arc<Waiting>,
}

#[derive(Debug, Default)]
struct Waiting {
    bytes: AtomicUsize,
    dropped: AtomicU64,
}

impl StderrWriter {
    /// Creates the log queue of this process. Call it only once, because a process has only one
    /// queue.
    pub fn to_stderr() -> io::Result<StderrWriter> {
        let report = |dropped: u64| tracing::warn!(dropped, "log lines dropped: output blocked");
        let lines = StderrWriter::to(io::stderr(), report)?;
        Ok(LINES.get_or_init(|| lines).clone())
    }

    /// Starts the thread that writes queued lines to `out`. If lines were dropped, the thread calls
    /// `report` with their number as soon as the queue is empty again.
    fn to(
        mut out: impl Write + Send + 'static,
        report: impl Fn(u64) + Send + 'static,
    ) -> io::Result<StderrWriter> {
        let (queue, lines) = mpsc::channel::<Vec<u8>>();
        let waiting = Arc::new(Waiting::default());
        let waits = waiting.clone();
        let write = move || {
            for line in lines {
                // Ignore errors, because the reader of the pipe may be gone and there is nowhere
                // else to report that.
                let _ = out.write_all(&line);
                if waits.bytes.fetch_sub(line.len(), Ordering::AcqRel) == line.len() {
                    let dropped = waits.dropped.swap(0, Ordering::Relaxed);
                    if dropped > 0 {
                        report(dropped);
                    }
                }
            }
        };
        std::thread::Builder::new()
            .name("log".to_owned())
            .spawn(write)?;
        Ok(StderrWriter { queue, waiting })
    }
}

impl Write for StderrWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let waiting = self.waiting.bytes.fetch_add(line.len(), Ordering::AcqRel) + line.len();
        if waiting > WAITING_BYTES_MAX || self.queue.send(line.to_vec()).is_err() {
            self.waiting.bytes.fetch_sub(line.len(), Ordering::AcqRel);
            self.waiting.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The log queue of this process, if stderr is a terminal and the log is plain text. A JSON log
/// must contain nothing else, because a program reads it, even from a terminal such as a
/// container's.
pub fn terminal() -> Option<StderrWriter> {
    LINES
        .get()
        .filter(|_| !IS_JSON.load(Ordering::Relaxed) && io::stderr().is_terminal())
        .cloned()
}

/// Waits until the queued lines are written, at most `FLUSH_TIMEOUT`. Call it when the process
/// ends.
pub fn flush() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    let waits = || {
        LINES
            .get()
            .is_some_and(|lines| lines.waiting.bytes.load(Ordering::Acquire) > 0)
    };
    while waits() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn unread_lines_do_not_block_and_are_counted() {
        let (mut reader, out) = UnixStream::pair().unwrap();
        let (report, reports) = mpsc::channel();
        let mut lines =
            StderrWriter::to(out, move |dropped| report.send(dropped).unwrap()).unwrap();
        let line = [b'x'; 1024];
        for _ in 0..3000 {
            lines.write_all(&line).unwrap();
        }
        drop(lines);
        let written = io::copy(&mut reader, &mut io::sink()).unwrap() / line.len() as u64;
        let dropped: u64 = reports.iter().sum();
        assert!(written < 3000, "no line was dropped");
        assert_eq!(written + dropped, 3000);
    }
}
