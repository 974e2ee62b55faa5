//! A progress bar: one terminal line that is redrawn during a long operation.

use std::fmt;
use std::io::Write;
use std::time::Duration;

/// Time between two updates.
pub const UPDATE_EVERY: Duration = Duration::from_millis(200);
/// Width of the bar itself, in columns. With this width, the whole progress line fits in 80 columns
/// and is shorter than a log line. So a log line that is printed over it leaves nothing of it
/// visible.
const COLUMNS: u64 = 12;

/// The progress of one step of a long operation.
#[derive(Default)]
pub struct ProgressLine {
    pub step: &'static str,
    pub done: u64,
    /// The total amount of work, which may be an estimate. 0 if unknown.
    pub total: u64,
    pub took: Duration,
    /// The unit in which the rate is shown: its name, and how much of `done` makes one unit. For
    /// example, `("MB", 1_000_000)`.
    pub unit: (&'static str, u64),
}

impl fmt::Display for ProgressLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.step)?;
        if self.total == 0 {
            return Ok(());
        }
        let done = self.done.min(self.total);
        let took = self.took.as_secs_f64().max(0.001);
        let (unit, size) = self.unit;
        let filled = done * COLUMNS / self.total;
        let empty = "░".repeat((COLUMNS - filled) as usize);
        let filled = "█".repeat(filled as usize);
        let rate = self.done as f64 / size as f64 / took;
        write!(
            f,
            " {filled}{empty} {}%, {rate:.0} {unit}/s",
            done * 100 / self.total
        )?;
        write_left(f, took, done, self.total - done)
    }
}

/// Writes the remaining time of a step, estimated from its rate so far.
pub fn write_left(f: &mut fmt::Formatter<'_>, took: f64, done: u64, left: u64) -> fmt::Result {
    if done == 0 {
        Ok(())
    } else {
        write!(f, ", about {:.0} s left", took / done as f64 * left as f64)
    }
}

/// A progress bar on a terminal. Dropping it clears the line.
pub struct TerminalProgressBar<W: Write>(pub W);

impl<W: Write> TerminalProgressBar<W> {
    pub fn draw(&mut self, progress: &ProgressLine) {
        self.write(&progress.to_string());
    }

    /// Writes the line and moves the cursor back to its start, so that the next output overwrites
    /// it.
    fn write(&mut self, line: &str) {
        // Ignore errors, because the work must continue even if the terminal is closed.
        let _ = self.0.write_all(format!("{line}\x1b[K\r").as_bytes());
    }
}

impl<W: Write> Drop for TerminalProgressBar<W> {
    fn drop(&mut self) {
        self.write("");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bar_has_percent_rate_and_remaining_time_and_is_cleared() {
        let mut terminal = Vec::new();
        let mut bar = TerminalProgressBar(&mut terminal);
        let took = Duration::from_secs(2);
        let unit = ("MB", 1_000_000);
        let mut progress = ProgressLine {
            step: "loading the checkpoint",
            done: 300_000_000,
            total: 900_000_000,
            took,
            unit,
        };
        bar.draw(&progress);
        // The work done may exceed the estimated total.
        progress.done = 1_000_000_000;
        bar.draw(&progress);
        bar.draw(&ProgressLine {
            step: "reading the store",
            ..ProgressLine::default()
        });
        drop(bar);
        let expected = [
            "loading the checkpoint ████░░░░░░░░ 33%, 150 MB/s, about 4 s left",
            "loading the checkpoint ████████████ 100%, 500 MB/s, about 0 s left",
            "reading the store",
            "",
        ];
        let drawn = String::from_utf8(terminal).unwrap();
        assert_eq!(
            drawn.split_terminator("\x1b[K\r").collect::<Vec<_>>(),
            expected
        );
    }
}
