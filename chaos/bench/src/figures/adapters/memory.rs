//! Memory use with a million objects. Compares one adapter, including its files on tmpfs, with one
//! etcd member, including its database.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use local_cluster::members::Stock;
use local_cluster::{Deployment, procfs};
use proto::etcd::CompactionRequest;
use proto::etcd::kv_client::KvClient;

use super::super::{Comparison, Figure, Plan, Table, print_step};
use super::scene;

pub const NAME: &str = "adapter1_memory";

const OBJECTS: u64 = 1_000_000;
const OBJECT_BYTES: usize = 1024;
/// How long the servers are left idle after the compaction, so that they finish its work.
const IDLE: Duration = Duration::from_secs(60);

struct Used {
    files: f64,
    process: f64,
}

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let Some(program) = Stock::build(&plan.repository, "3.7")? else {
        anyhow::bail!("etcd cannot be built here")
    };
    print_step(format!(
        "{OBJECTS} objects of {OBJECT_BYTES} bytes into etcd, and into an adapter"
    ));
    let theirs = used(scene::etcd(plan, &program).await?).await?;
    let ours = used(scene::adapters(plan, 1).await?).await?;
    let describe = |used: &Used| {
        format!(
            "{:.0} MB of files + {:.0} MB PSS",
            used.files / 1e6,
            used.process / 1e6
        )
    };
    table.push(Figure {
        name: NAME.into(),
        case: "".into(),
        what: "1 adapter, a million objects of 1 KiB, one compaction, idle: tmpfs + PSS of one adapter, relative to an \
               etcd member's database + PSS"
            .into(),
        unit: "x",
        comparison: Comparison::Below,
        target: 1.0,
        value: Some((ours.files + ours.process) / (theirs.files + theirs.process)),
        note: format!("{}; etcd {}", describe(&ours), describe(&theirs)),
    });
    Ok(())
}

async fn used(scene: Deployment) -> anyhow::Result<Used> {
    scene::fill(&scene, OBJECTS, OBJECT_BYTES).await?;
    compact(&scene.endpoints()[0]).await?;
    tokio::time::sleep(IDLE).await;
    let files = bytes_of(&scene::replica_files(&scene))? as f64;
    let processes = scene[0].pids().into_iter().map(procfs::proportional_bytes);
    let process = processes.sum::<Option<u64>>().context("the replica runs")? as f64;
    scene.stop().await?;
    Ok(Used { files, process })
}

/// Compacts at the current revision, and returns that revision.
async fn compact(endpoint: &str) -> anyhow::Result<i64> {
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
