//! Runs command-line tools: to their end, or in the background.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{anyhow, ensure};
use tokio::time::{Instant, sleep};

use crate::process::{ProcessSlot, Signal};

/// How long a caller waits for a tool. It covers the recovery of a large journal on a busy machine.
const TOOL_MAX: Duration = Duration::from_secs(600);

/// Runs a command to its end. Returns its standard output and error, as `Err` if it failed.
pub fn run(command: &mut Command) -> Result<String, String> {
    let Output {
        status,
        stdout,
        stderr,
    } = command
        .output()
        .map_err(|error| format!("{command:?}: {error}"))?;
    let text = String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned();
    if status.success() {
        Ok(text)
    } else {
        Err(text)
    }
}

/// Creates an executable shell script.
///
/// Another process writes the file. If this one did, a child that another thread is just starting
/// would keep the file open until its `exec`, and the script could not be run meanwhile.
pub fn write_script(path: &Path, script: &str) -> anyhow::Result<()> {
    let write = r#"printf '#!/bin/sh\n%s\n' "$1" > "$0" && chmod 755 "$0""#;
    run(Command::new("sh").args(["-c", write]).arg(path).arg(script))
        .map(drop)
        .map_err(|printed| anyhow!("cannot write {}: {printed}", path.display()))
}

/// A command in the background. Dropping it kills the process.
#[derive(Debug)]
pub struct Running {
    process: ProcessSlot,
    log: PathBuf,
}

impl Running {
    pub(crate) fn start(command: Command, log: PathBuf) -> anyhow::Result<Running> {
        let process = ProcessSlot::default();
        process.start("the tool", command, &log)?;
        Ok(Running { process, log })
    }

    pub fn runs(&self) -> bool {
        self.process.runs()
    }

    pub fn kill9(&self) {
        self.process.kill9();
    }

    /// Its standard output and error so far.
    pub fn printed(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Waits until it has printed `text`. Fails at once if it ends without that text.
    pub async fn wait_printed(&self, text: &str) -> anyhow::Result<()> {
        let deadline = Instant::now() + TOOL_MAX;
        loop {
            let runs = self.runs();
            let printed = self.printed();
            if printed.contains(text) {
                return Ok(());
            }
            ensure!(
                runs && Instant::now() < deadline,
                "no `{text}` in: {printed}"
            );
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until it ends, and returns the same as [`run`]. Panics if it does not end.
    pub async fn finish(self) -> Result<String, String> {
        let status = self.process.wait_end(TOOL_MAX).await;
        let status = status.unwrap_or_else(|| panic!("the tool does not end: {}", self.printed()));
        if status.success() {
            Ok(self.printed())
        } else {
            Err(self.printed())
        }
    }

    /// Sends SIGTERM, and then does what `finish` does.
    pub async fn stop(self) -> Result<String, String> {
        self.process.send(Signal::Terminate);
        self.finish().await
    }
}
