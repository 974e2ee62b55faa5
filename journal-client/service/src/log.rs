//! Sets up the log of a process.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use tracing_subscriber::fmt::writer::{BoxMakeWriter, Tee};

use crate::command_line::RELEASE;
use crate::log_format::JsonLines;
use crate::stderr::{IS_JSON, StderrWriter};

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
        // rustls warns about harmless details of handshakes, so any client could fill the log.
        let filter = format!("rustls=error,{}", self.level);
        let builder = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(all)
            .with_ansi(false);
        // Ignore failed writes to the log, which occur if its reader is gone. The subscriber would
        // report them on stderr, and if that write failed too, the process would end.
        let builder = builder.log_internal_errors(false);
        IS_JSON.store(self.json, Ordering::Relaxed);
        if self.json {
            builder.event_format(JsonLines).init();
        } else {
            builder.init();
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
