//! How long an adapter takes to serve without its store: it loads a checkpoint, then replays the journal after it.

use std::time::Duration;

use anyhow::Context;
use journal_client::Journal;
use tokio::time::sleep;

use super::super::{Comparison, Figure, Plan, Table, list, median, print_step};
use super::memory::compact;
use super::scene::{Scene, closed};
use crate::bench::load::{self, Profile};
use local_cluster::procfs;

pub const NAMES: [&str; 2] = ["cold_start", "cold_start_growth"];

const OBJECT_BYTES: usize = 1024;
const SIZES: [u64; 3] = [100_000, 1_000_000, 5_000_000];
/// Minimum number of journal entries after the checkpoint.
const TAIL: u64 = 100_000;

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let mut medians = Vec::new();
    let mut notes = Vec::new();
    for objects in SIZES {
        print_step(format!("cold starts with {objects} objects of {OBJECT_BYTES} bytes"));
        let scene = Scene::adapters(plan, 1).await?;
        scene.fill(objects, OBJECT_BYTES).await?;
        let tail = write_tail(&scene).await?;
        let mut times = Vec::new();
        let mut memory = 0;
        for _ in 0..plan.pairs {
            times.push(scene.cold_start().await?.as_secs_f64());
            let peaks = scene.first_replica().into_iter().map(procfs::peak_bytes);
            memory = memory.max(peaks.sum::<Option<u64>>().context("the adapter runs")?);
        }
        scene.stop().await?;
        let time = median(times.clone());
        let note = format!(
            "{objects} objects and {tail} entries: {} s, {:.0} MB/s, at most {:.0} MB resident",
            list(&times, 1),
            objects as f64 * OBJECT_BYTES as f64 / 1e6 / time,
            memory as f64 / 1e6
        );
        print_step(&note);
        notes.push(note);
        medians.push(time);
    }
    table.push(Figure {
        name: NAMES[0].into(),
        what:
            "an adapter without its store, a million objects of 1 KiB and 100,000 entries after the checkpoint: from \
               the start of the process to ready"
                .into(),
        unit: "s",
        comparison: Comparison::Below,
        target: 10.0,
        value: Some(medians[1]),
        note: notes.join("; "),
    });
    table.push(Figure {
        name: NAMES[1].into(),
        what: "the same with 5 million objects, over 5 times the time with one million".into(),
        unit: "x",
        comparison: Comparison::AtMost,
        target: 1.2,
        value: Some(medians[2] / medians[1] / 5.0),
        note: format!("seconds for each size: {}", list(&medians, 1)),
    });
    Ok(())
}

/// Writes until the newest checkpoint covers everything that was written before, and the journal has at least [`TAIL`]
/// entries after it. Returns their number.
async fn write_tail(scene: &Scene) -> anyhow::Result<u64> {
    let journal = scene.journal().await?;
    let filled = journal.check_tail().await?.tail;
    loop {
        let now = journal.describe().await?;
        if now.checkpoints.iter().any(|it| it.registered.is_none()) {
            // Wait for the unfinished checkpoint, because it is written faster without a load.
            sleep(Duration::from_millis(100)).await;
            continue;
        }
        let newest = now.checkpoints.iter().rev().find_map(|it| it.registered).map(|it| it.position);
        let covered = newest.filter(|position| *position >= filled);
        let tail = covered.map_or(0, |position| now.tail.0 - position.0 - 1);
        if tail >= TAIL {
            return Ok(tail);
        }
        // Write large values first, so that a checkpoint is due soon, then small values, so that no further checkpoint
        // becomes due. Compact old versions, as Kubernetes does.
        let (clients, value_bytes) = if covered.is_some() { (8, 64) } else { (32, 8 << 10) };
        let load = closed(Profile::Put, clients, 100, value_bytes, 1);
        scene.load("tail", load::LoadPlan { warm_up: Duration::ZERO, ..load }).await?;
        if covered.is_none() {
            compact(&scene.endpoints()[0]).await?;
        }
    }
}
