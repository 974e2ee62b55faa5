//! The file `forked`, which marks a data directory whose branch contradicts that of a working
//! majority (ADR 40).
//!
//! A node that starts with this file opens no log, so nothing changes its data, and no client reads
//! it by accident. The file is deleted when the node retires.

use std::io::{self, ErrorKind, IoSlice};
use std::path::Path;

use journal_log::disk::Fs;
use prost::Message;
use proto::journal::Fork;

use super::NodeIdentity;

/// The name of the file, which holds an encoded [`Fork`].
pub(super) const FILE: &str = "forked";
/// Limit on the bytes that are read from the file. It holds little more than the name of a journal.
const BYTES_MAX: u64 = 4096;

impl NodeIdentity {
    /// The fork that was recorded before this process started.
    pub fn fork(&self) -> Option<&Fork> {
        self.0.fork.as_ref()
    }

    /// Records a fork for the next start.
    pub async fn record_fork(&self, fork: Fork) -> io::Result<()> {
        let fs = self.0.env.fs.clone();
        let dir = self.0.dir.clone();
        let store = move || {
            let fresh = dir.join(FILE).with_extension("new");
            // An earlier attempt may have left this file. Any other error also fails the next step.
            let _ = fs.unlink(&fresh);
            let file = fs.create(&fresh)?;
            file.write_all_at(&[IoSlice::new(&fork.encode_to_vec())], 0)?;
            file.sync()?;
            fs.rename(&fresh, &dir.join(FILE))?;
            fs.sync_dir(&dir)
        };
        self.0.env.blocking(store).await
    }
}

/// Reads the file. Blocks.
pub(super) fn load(fs: &dyn Fs, dir: &Path) -> io::Result<Option<Fork>> {
    let file = match fs.open(&dir.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut bytes = vec![0; file.len()?.min(BYTES_MAX) as usize];
    file.read_exact_at(&mut bytes, 0)?;
    // A damaged file still marks the directory. No generation is above this one, so only an
    // operator retires the node.
    Ok(Some(Fork::decode(&bytes[..]).unwrap_or(Fork {
        generation: u64::MAX,
        ..Fork::default()
    })))
}
