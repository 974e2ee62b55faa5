//! How long an adapter that starts without a store takes to become ready. The adapter loads a
//! checkpoint, then replays the entries after the checkpoint.

use std::time::Duration;

use anyhow::Context;
use etcd_load::Profile;
use journal_client::ReadJournal;
use local_cluster::{Deployment, procfs};

use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use super::scene::{self, closed_loop};

pub const NAME: &str = "cold_start";

const OBJECTS: u64 = 1_000_000;
const OBJECT_BYTES: usize = 1024;
/// Minimum number of journal entries after the checkpoint.
const TAIL: u64 = 100_000;

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    print_step(format!(
        "{OBJECTS} objects of {OBJECT_BYTES} bytes, a checkpoint, and {TAIL} entries"
    ));
    let scene = scene::adapters(plan, 1).await?;
    let (checkpoint_bytes, tail) = prepare(&scene).await?;
    print_step("cold starts");
    let mut times = Vec::new();
    let mut memory = 0;
    for _ in 0..plan.pairs {
        times.push(scene::cold_start(&scene).await?.as_secs_f64());
        let peaks = scene[0].pids().into_iter().map(procfs::peak_bytes);
        memory = memory.max(peaks.sum::<Option<u64>>().context("the adapter runs")?);
    }
    scene.stop().await?;
    let time = median(times.clone());
    let note = format!(
        "{OBJECTS} objects in a checkpoint of {:.0} MB, and {tail} entries: {} s, {:.0} MB/s of objects, at most \
         {:.0} MB resident",
        checkpoint_bytes as f64 / 1e6,
        range(&times, 1),
        OBJECTS as f64 * OBJECT_BYTES as f64 / 1e6 / time,
        memory as f64 / 1e6
    );
    table.push(Figure {
        name: NAME.into(),
        what:
            "an adapter without its store, a million objects of 1 KiB and 100,000 entries after the checkpoint: from \
               the start of the process to ready"
                .into(),
        unit: "s",
        comparison: Comparison::Below,
        target: 10.0,
        value: Some(time),
        note,
    });
    Ok(())
}

/// Writes the objects, then one checkpoint, then at least [`TAIL`] more entries. Returns the size
/// of the checkpoint in bytes, and the number of entries after the checkpoint.
///
/// Checkpoints are disabled while the objects are written, so that the first checkpoint holds all
/// objects and begins at once. After each checkpoint, the adapter waits three times as long as the
/// upload took before it begins the next, so a checkpoint of only some objects would delay the
/// complete one.
async fn prepare(scene: &Deployment) -> anyhow::Result<(u64, u64)> {
    const NEVER: u64 = 1 << 50;
    scene::checkpoint_after(scene, NEVER).await?;
    scene::fill(scene, OBJECTS, OBJECT_BYTES).await?;
    scene::checkpoint_after(scene, 1).await?;
    let journal = scene::journal(scene).await?;
    let (_, checkpoint) = scene::first_checkpoint(scene).await?;
    scene::checkpoint_after(scene, NEVER).await?;
    loop {
        let tail = journal.check_tail().await?.tail.0 - checkpoint.position.0 - 1;
        if tail >= TAIL {
            return Ok((checkpoint.bytes, tail));
        }
        let load = closed_loop(Profile::Put, 8, 100, 64, 1);
        scene::load(
            scene,
            "tail",
            etcd_load::LoadPlan {
                warm_up: Duration::ZERO,
                ..load
            },
        )
        .await?;
    }
}
