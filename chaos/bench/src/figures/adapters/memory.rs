//! Memory use with a million objects. Compares one adapter, including its files on tmpfs, with one
//! etcd member, including its database. The adapter is measured twice: as the only adapter of its
//! journal, and as one of three.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use local_cluster::members::Stock;
use local_cluster::{Deployment, procfs};
use proto::etcd::CompactionRequest;
use proto::etcd::kv_client::KvClient;

use super::super::{Comparison, Figure, Plan, Table, print_step};
use super::scene::{self, ADAPTERS, name, side, wanted};

pub const NAMES: [&str; 1] = ["memory"];

const OBJECTS: u64 = 1_000_000;
const OBJECT_BYTES: usize = 1024;

struct Used {
    files: f64,
    process: f64,
}

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let Some(program) = Stock::build(&plan.repository, "3.7")? else {
        anyhow::bail!("etcd cannot be built here")
    };
    let into = |side: String| {
        print_step(format!(
            "{OBJECTS} objects of {OBJECT_BYTES} bytes into {side}"
        ))
    };
    print_step(format!(
        "`gzip -1` compresses the values to {} of their size",
        compressed()?
    ));
    into(side(0));
    let theirs = used(plan, scene::etcd(plan, &program).await?).await?;
    let describe = |used: &Used| {
        format!(
            "{:.0} MB of files + {:.0} MB PSS",
            used.files / 1e6,
            used.process / 1e6
        )
    };
    for adapters in ADAPTERS
        .into_iter()
        .filter(|adapters| wanted(plan, *adapters, &NAMES))
    {
        into(side(adapters));
        let ours = used(plan, scene::adapters(plan, adapters).await?).await?;
        table.push(Figure {
            name: name(adapters, NAMES[0]).into(),
            what: format!(
                "{}, a million objects of 1 KiB, one compaction, idle: tmpfs + PSS of one adapter, relative to an \
                 etcd member's database + PSS",
                side(adapters)
            )
            .into(),
            unit: "x",
            comparison: Comparison::Below,
            target: 1.0,
            value: Some((ours.files + ours.process) / (theirs.files + theirs.process)),
            note: format!("{}; etcd {}", describe(&ours), describe(&theirs)),
        });
    }
    Ok(())
}

async fn used(plan: &Plan, scene: Deployment) -> anyhow::Result<Used> {
    scene::fill(&scene, OBJECTS, OBJECT_BYTES).await?;
    compact(&scene.endpoints()[0]).await?;
    tokio::time::sleep(Duration::from_secs(plan.idle_s)).await;
    let files = bytes_of(&scene::replica_files(&scene))? as f64;
    let processes = scene[0].pids().into_iter().map(procfs::proportional_bytes);
    let process = processes.sum::<Option<u64>>().context("the replica runs")? as f64;
    scene.stop().await?;
    Ok(Used { files, process })
}

/// Compacts at the current revision, and returns that revision.
pub async fn compact(endpoint: &str) -> anyhow::Result<i64> {
    let mut client = KvClient::connect(format!("http://{endpoint}")).await?;
    let here = client
        .range(proto::etcd::RangeRequest {
            key: b"x".as_slice().into(),
            ..Default::default()
        })
        .await?;
    let revision = here.into_inner().header.map_or(0, |header| header.revision);
    client
        .compact(CompactionRequest {
            revision,
            physical: false,
        })
        .await?;
    Ok(revision)
}

/// Measures how well the loads' values compress. Concatenates sample values, and returns their size
/// after `gzip -1` as a fraction of the original size.
fn compressed() -> anyhow::Result<String> {
    let sample = etcd_load::sample_values(256, OBJECT_BYTES);
    let mut gzip = Command::new("gzip")
        .args(["-1", "-c"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut input = gzip.stdin.take().context("its input is piped")?;
    let bytes = sample.len();
    let feeding = std::thread::spawn(move || input.write_all(&sample));
    let output = gzip.wait_with_output()?;
    feeding
        .join()
        .ok()
        .context("the writing thread panicked")??;
    Ok(format!("{:.2}", output.stdout.len() as f64 / bytes as f64))
}

/// The disk space of a file, or of everything in a directory.
fn bytes_of(path: &Path) -> anyhow::Result<u64> {
    use std::os::unix::fs::MetadataExt;
    let here = path
        .symlink_metadata()
        .with_context(|| format!("cannot read {}", path.display()))?;
    if !here.is_dir() {
        return Ok(here.blocks() * 512);
    }
    let mut all = 0;
    for entry in std::fs::read_dir(path)? {
        all += bytes_of(&entry?.path())?;
    }
    Ok(all)
}
