//! Gives the members of a deployment a large database of etcd, at the speed of the disk. Through
//! etcd's API, each member would write every byte twice, and sync after each request.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use etcd_file::{DatabaseWriter, RunningChecksum};
use etcd_state::mvcc::{MvccState, Row, Version, VersionId, etcd_row};
use local_cluster::{Deployment, Running, Server};

/// The smallest and the largest value, in bytes. Pods have these sizes.
pub const OBJECT_BYTES: [u32; 2] = [4_000, 30_000];
/// Each of these objects fills whole pages of the database.
const PAGE_BYTES: usize = 4096;
/// A `--quota-backend-bytes` that no seed reaches. etcd's default is 2 GiB.
pub const QUOTA: &str = "--quota-backend-bytes=17179869184";

/// What was written.
#[derive(Debug, Clone, Copy)]
pub struct Seed {
    pub objects: usize,
    /// The size of etcd's database.
    pub bytes: u64,
}

/// Restores a database of about this size into the data directory of each member, with stock
/// `etcdutl`. The members must not have run yet. The keys begin with `/seed/`, so an API server
/// does not read them.
pub async fn restore(members: &Deployment, bytes: u64) -> anyhow::Result<Seed> {
    let snapshot = members.dir().join("seed.db");
    let seed = write(&snapshot, bytes).context("cannot write the seed")?;
    let mut restores: Vec<Running> = Vec::new();
    for member in members.iter() {
        restores.push(members.spawn(etcdutl(members, member, &snapshot))?);
    }
    for restore in restores {
        restore.finish().await.map_err(anyhow::Error::msg)?;
    }
    std::fs::remove_file(snapshot)?;
    Ok(seed)
}

fn etcdutl(members: &Deployment, member: &Server, snapshot: &Path) -> Command {
    let mut command = Command::new(member.bin().join("etcdutl"));
    command.args(["snapshot", "restore", "--skip-hash-check"]);
    command.arg(snapshot);
    command.arg("--data-dir").arg(member.data_dir());
    command.args(["--name", member.name()]);
    command.args(["--initial-cluster", &members.initial_cluster()]);
    command.args(["--initial-advertise-peer-urls", &member.peer_url()]);
    command
}

fn write(path: &Path, bytes: u64) -> anyhow::Result<Seed> {
    let versions = versions(bytes);
    let mut file = File::create(path)?;
    let mut buffer = Vec::new();
    let mut writer = DatabaseWriter::new(
        &MvccState::new(0),
        1,
        None,
        versions.iter().map(length),
        RunningChecksum::crc32c(),
        &mut buffer,
    );
    for version in &versions {
        let row = Row {
            at: version.at,
            key: key(version).as_bytes().into(),
            value: etcd_load::value(&mut rand::rng(), version.size as usize).into(),
            create: version.create,
            version: version.version,
            lease: version.lease,
        };
        writer.rows(&[row], &mut buffer);
        file.write_all(&buffer)?;
        buffer.clear();
    }
    let seed = Seed {
        objects: versions.len(),
        bytes: writer.bytes(),
    };
    writer.finish(&mut buffer)?;
    file.write_all(&buffer)?;
    // Cuts off the checksum, which `etcdutl` does not know. Its own SHA-256 would take longer than
    // everything else.
    file.set_len(seed.bytes)?;
    Ok(seed)
}

/// One creation for each revision, until their pages have this many bytes.
fn versions(bytes: u64) -> Vec<Version> {
    let [smallest, largest] = OBJECT_BYTES;
    let mut versions = Vec::new();
    let mut filled = 0;
    while filled < bytes {
        // An empty cluster has revision 1.
        let revision = versions.len() as i64 + 2;
        let version = Version {
            at: VersionId::start_of(revision),
            create: revision,
            version: 1,
            lease: 0,
            size: rand::random_range(smallest..=largest),
            digest: 0,
        };
        versions.push(version);
        // Two versions share a leaf.
        if let Some([first, second]) = versions.chunks(2).next_back() {
            filled += (length(first) + length(second)).next_multiple_of(PAGE_BYTES) as u64;
        }
    }
    versions
}

fn key(version: &Version) -> String {
    let revision = version.create;
    format!("/seed/pods/namespace-{}/pod-{revision}", revision % 100)
}

fn length(version: &Version) -> usize {
    etcd_row::length(key(version).as_bytes(), version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_is_a_database_of_the_requested_size() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("seed.db");
        let seed = write(&path, 2_000_000).unwrap();
        assert!((2_000_000..2_200_000).contains(&seed.bytes), "{seed:?}");
        assert_eq!(path.metadata().unwrap().len(), seed.bytes);

        let mut reader = etcd_file::DatabaseReader::open(&path).unwrap();
        let mut objects = 0;
        while let rows @ [_, ..] = &reader.rows().unwrap()[..] {
            objects += rows.len();
        }
        assert_eq!(objects, seed.objects);
    }
}
