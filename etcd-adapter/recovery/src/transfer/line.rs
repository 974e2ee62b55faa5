//! The progress line of commands that read or write a whole state.

use std::io::{IsTerminal, Stderr, Write, stderr};
use std::time::{Duration, Instant};

use etcd_replica::process::progress_bar::{ProgressLine, TerminalProgressBar, UPDATE_EVERY};
use journal_view::format::plural;

/// Time between two lines of progress, unless stderr is a terminal.
const PRINT_EVERY: Duration = Duration::from_secs(2);

/// Prints the progress of one step to stderr: as a bar if stderr is a terminal, else line by line.
pub struct ProgressLinePrinter<W: Write = Stderr> {
    step: &'static str,
    /// An estimate of the bytes of all rows. When the step reads etcd's files, the estimate is
    /// inexact, because the database file contains more than rows, and etcd's write-ahead log adds
    /// further rows.
    total_bytes: u64,
    began: Instant,
    printed: Instant,
    output: Output<W>,
}

enum Output<W: Write> {
    Bar(TerminalProgressBar<W>),
    Lines(W),
}

impl ProgressLinePrinter {
    pub fn new(step: &'static str, total_bytes: u64) -> ProgressLinePrinter {
        let output = if stderr().is_terminal() {
            Output::Bar(TerminalProgressBar(stderr()))
        } else {
            Output::Lines(stderr())
        };
        let began = Instant::now();
        ProgressLinePrinter {
            step,
            total_bytes,
            began,
            printed: began,
            output,
        }
    }
}

impl<W: Write> ProgressLinePrinter<W> {
    /// `rows` is 0 for a step that counts only bytes.
    pub fn show(&mut self, rows: u64, bytes: u64) {
        self.show_at(Instant::now(), rows, bytes);
    }

    fn show_at(&mut self, now: Instant, rows: u64, bytes: u64) {
        let every = if matches!(self.output, Output::Bar(_)) {
            UPDATE_EVERY
        } else {
            PRINT_EVERY
        };
        if now - self.printed < every {
            return;
        }
        self.printed = now;
        let step = self.step;
        let total = self.total_bytes;
        let took = now - self.began;
        match &mut self.output {
            Output::Bar(bar) => bar.draw(&ProgressLine {
                step,
                done: bytes,
                total,
                took,
                unit: ("MB", 1_000_000),
            }),
            Output::Lines(out) => {
                let versions = if rows > 0 {
                    plural(rows, "version") + ", "
                } else {
                    String::new()
                };
                // Ignore errors, because the work must continue even if the output is closed.
                let _ = writeln!(
                    out,
                    "{step}: {versions}{} of about {} MB",
                    bytes / 1_000_000,
                    total / 1_000_000
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reports progress three times for a step that reads 100 of 400 MB a second.
    fn read(output: Output<&mut Vec<u8>>) {
        let began = Instant::now();
        let mut line = ProgressLinePrinter {
            step: "read",
            total_bytes: 400_000_000,
            began,
            printed: began,
            output,
        };
        for ms in [1000, 2000, 2100] {
            line.show_at(began + Duration::from_millis(ms), ms * 10, ms * 100_000);
        }
    }

    #[test]
    fn a_terminal_gets_a_bar_and_a_log_gets_fewer_lines() {
        let mut terminal = Vec::new();
        let mut log = Vec::new();
        read(Output::Bar(TerminalProgressBar(&mut terminal)));
        read(Output::Lines(&mut log));
        let bars = [
            "read ███░░░░░░░░░ 25%, 100 MB/s, about 3 s left",
            "read ██████░░░░░░ 50%, 100 MB/s, about 2 s left",
            "",
        ];
        let drawn = String::from_utf8(terminal).unwrap();
        assert_eq!(drawn.split_terminator("\x1b[K\r").collect::<Vec<_>>(), bars);
        assert_eq!(
            String::from_utf8(log).unwrap(),
            "read: 20000 versions, 200 of about 400 MB\n"
        );
    }
}
