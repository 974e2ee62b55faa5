//! Other people's programs, which the scripts in `chaos/peers` build.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;

use crate::skipped::skipped;

/// The root of the repository in which this crate was compiled.
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("this crate is in chaos/cluster")
}

/// Builds the program in the folder `chaos/peers/NAME` unless it is cached, and returns its path.
/// Returns `None` if it cannot be built on this machine; the build script then prints the reason.
pub fn build_peer(repository: &Path, name: &str) -> anyhow::Result<Option<PathBuf>> {
    let script = repository.join("chaos/peers").join(name).join("build");
    let output = Command::new(&script).stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("cannot run {}", script.display()))?;
    let path = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    Ok((!path.is_empty()).then(|| path.into()))
}

/// [`build_peer`] for a test. Reports a skipped test if it returns `None`.
pub fn peer(name: &str) -> Option<PathBuf> {
    let program = build_peer(repository(), name).expect("the build script can be run");
    if program.is_none() {
        skipped(&format!("chaos/peers/{name} cannot be built"));
    }
    program
}
