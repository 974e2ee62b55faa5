//! Sets up the log of a process.

use std::fmt;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::writer::{BoxMakeWriter, Tee};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::command_line::RELEASE;
use crate::log_format::JsonLines;
use crate::stderr::{IS_JSON, StderrWriter};

/// The beginnings of the names of this project's crates.
const OWN_CRATES: [&str; 2] = ["etcd", "journal"];
/// How long attempts must keep failing before [`RetryLog`] warns. An election is shorter.
const WARN_AFTER: Duration = Duration::from_secs(5);
/// Time between two warnings about attempts that keep failing.
const WARN_EVERY: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggingConfig {
    /// `info`, or directives such as `info,journal_server::raft=debug`.
    pub level: String,
    pub json: bool,
    /// Each line goes to all of these, or to stderr if there are none.
    pub outputs: Vec<LogOutput>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogOutput {
    Stderr,
    Stdout,
    File(PathBuf),
}

/// Parses the setting `log-format`, with etcd's words. Returns whether the log is JSON.
pub fn is_json(format: &str) -> Result<bool, String> {
    match format {
        "json" => Ok(true),
        "console" => Ok(false),
        _ => Err("write json or console".into()),
    }
}

/// Parses a level or a list of directives. A later directive for the same target wins.
///
/// The level `debug` applies only to this project's crates, unless a directive names a library.
/// Libraries log each frame at that level, which slows every call, and may show what a request holds.
pub fn filter(directives: &str) -> Result<Targets, String> {
    let given = directives.split(',').map(str::trim);
    // rustls warns about harmless details of handshakes, so any client could fill the log.
    let all = ["error", "rustls=error"].into_iter().chain(given);
    let all = Vec::from_iter(all.filter(|it| !it.is_empty())).join(",");
    let named = all.parse::<Targets>().map_err(|error| error.to_string())?;
    let level = named.default_level().unwrap_or(LevelFilter::INFO);
    Ok(Targets::new()
        .with_targets(OWN_CRATES.map(|name| (name, level)))
        .with_targets(named)
        .with_default(level.min(LevelFilter::INFO)))
}

/// Logs why a step that is retried has failed: at the level `debug`, and as a warning with a rate
/// limit once the failures last, because an operator then needs the reason.
#[derive(Debug, Default)]
pub struct RetryLog {
    /// When the next warning is due. `None` after a success.
    warning_due: Option<Instant>,
}

impl RetryLog {
    pub fn failed(&mut self, line: fmt::Arguments<'_>) {
        if self.is_warning_due(Instant::now()) {
            tracing::warn!("{line}");
        } else {
            tracing::debug!("{line}");
        }
    }

    pub fn succeeded(&mut self) {
        self.warning_due = None;
    }

    fn is_warning_due(&mut self, now: Instant) -> bool {
        let due = self.warning_due.get_or_insert(now + WARN_AFTER);
        let is_due = now >= *due;
        if is_due {
            *due = now + WARN_EVERY;
        }
        is_due
    }
}

impl LoggingConfig {
    /// Begins the log, in plain text or as JSON. The first line names the `process` and the
    /// release. The process must call [`crate::stderr::flush`] before it exits.
    pub fn begin(&self, process: &str) -> io::Result<()> {
        let writers = self
            .outputs
            .iter()
            .map(writer)
            .collect::<io::Result<Vec<_>>>()?;
        let all = writers
            .into_iter()
            .reduce(|one, other| BoxMakeWriter::new(Tee::new(one, other)));
        let all = all.map_or_else(|| writer(&LogOutput::Stderr), Ok)?;
        let filter = filter(&self.level).map_err(|why| {
            io::Error::other(format!("the log level `{}` is invalid: {why}", self.level))
        })?;
        let layer = tracing_subscriber::fmt::layer()
            .with_writer(all)
            .with_ansi(false);
        // Ignore failed writes to the log, which occur if its reader is gone. The subscriber would
        // report them on stderr, and if that write failed too, the process would end.
        let layer = layer.log_internal_errors(false);
        let filtered = tracing_subscriber::registry().with(filter);
        IS_JSON.store(self.json, Ordering::Relaxed);
        if self.json {
            filtered.with(layer.event_format(JsonLines)).init();
        } else {
            filtered.with(layer).init();
        }
        tracing::info!(process, version = RELEASE, "starting");
        Ok(())
    }
}

fn writer(output: &LogOutput) -> io::Result<BoxMakeWriter> {
    Ok(match output {
        LogOutput::Stderr => {
            let lines = StderrWriter::to_stderr()?;
            BoxMakeWriter::new(move || lines.clone())
        }
        LogOutput::Stdout => BoxMakeWriter::new(io::stdout),
        LogOutput::File(path) => {
            // Open in append mode, because log rotation may truncate the file. The next line then
            // goes to the file's new end, and not to the old offset.
            let file = File::options().create(true).append(true).open(path);
            let explain = |error| {
                io::Error::other(format!(
                    "the log {} cannot be written: {error}",
                    path.display()
                ))
            };
            BoxMakeWriter::new(file.map_err(explain)?)
        }
    })
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn the_level_debug_leaves_out_libraries_unless_they_are_named() {
        let table = [
            ("debug", "etcd_replica::apply", Level::DEBUG, true),
            ("debug", "journal_client", Level::DEBUG, true),
            ("debug", "h2::codec", Level::DEBUG, false),
            ("debug", "h2::codec", Level::INFO, true),
            ("debug,h2=debug", "h2::codec", Level::DEBUG, true),
            ("debug", "rustls::server", Level::WARN, false),
            ("info,openraft=off,debug", "openraft", Level::ERROR, false),
            ("info,warn", "journal_server", Level::INFO, false),
            ("info,warn", "h2", Level::INFO, false),
            ("warn,etcd_state=info", "etcd_state", Level::INFO, true),
        ];
        for (directives, target, level, is_logged) in table {
            let enables = filter(directives).unwrap().would_enable(target, &level);
            assert_eq!(enables, is_logged, "{directives}: {target} at {level}");
        }
    }

    #[test]
    fn only_lasting_failures_are_warned_of_and_once_a_minute() {
        let start = Instant::now();
        let mut log = RetryLog::default();
        let is_due = |second: &u64| {
            if *second == 70 {
                log.succeeded();
            }
            log.is_warning_due(start + Duration::from_secs(*second))
        };
        assert_eq!(Vec::from_iter((0..100).filter(is_due)), [5, 65, 75]);
    }
}
