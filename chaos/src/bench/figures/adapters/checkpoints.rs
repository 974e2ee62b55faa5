//! How checkpoints affect writers, and how much space they use on the journal's disks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use journal_client::{Description, Journal, RemoteJournal};
use tokio::time::{Instant, sleep};

use super::super::{Comparison, Figure, Plan, Table, list, median, print_step};
use super::memory::compact;
use super::scene::{Scene, closed};
use crate::bench::load::{self, Outcome, Profile};

pub const NAMES: [&str; 3] = ["checkpoint_p99", "checkpoint_rate", "checkpoint_disk"];

const OBJECTS: u64 = 1_000_000;
const OBJECT_BYTES: usize = 1024;
const CLIENTS: usize = 256;
/// Interval between two compactions. Kubernetes compacts every five minutes, but it writes much more slowly than this
/// benchmark.
const COMPACT_EVERY: Duration = Duration::from_secs(10);
/// Timeout for the next checkpoint to begin, or to finish.
const TIMEOUT: Duration = Duration::from_secs(600);

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    print_step(format!("{OBJECTS} objects of {OBJECT_BYTES} bytes, then puts while checkpoints are written"));
    let scene = Scene::adapters(plan, 1).await?;
    scene.fill(OBJECTS, OBJECT_BYTES).await?;
    if plan.wants(&NAMES[..2]) {
        writers(plan, &scene, table).await?;
    }
    if plan.wants(&NAMES[2..]) {
        disk(plan, &scene, table).await?;
    }
    scene.stop().await
}

async fn writers(plan: &Plan, scene: &Scene, table: &mut Table) -> anyhow::Result<()> {
    let journal = scene.journal().await?;
    let (mut p99s, mut rates, mut notes) = (Vec::new(), Vec::new(), Vec::new());
    let is_written = |journal: &Description| journal.checkpoints.iter().any(|it| it.registered.is_none());
    load_until(scene, &journal, |now| !is_written(now)).await?;
    for number in 1..=plan.pairs {
        print_step(format!("puts before and during a checkpoint, {number} of {}", plan.pairs));
        let before = load_until(scene, &journal, is_written).await?;
        let during = load_until(scene, &journal, |now| !is_written(now)).await?;
        p99s.push(during.all.p99_us as f64 / before.all.p99_us.max(1) as f64);
        rates.push(during.per_second / before.per_second);
        let side = |it: &Outcome| {
            let (p99, longest) = (it.all.p99_us as f64 / 1e3, it.all.max_us as f64 / 1e3);
            format!("{:.0}/s, p99 {p99:.1} ms, longest {longest:.0} ms in {:.0} s", it.per_second, it.seconds)
        };
        notes.push(format!("{} → {}", side(&before), side(&during)));
    }
    let what = "a million objects of 1 KiB, 256 clients put 1 KiB: while a checkpoint is written, over the time since the last one";
    for (name, figure, comparison, target, ratios) in
        [(NAMES[0], "p99", Comparison::AtMost, 1.2, p99s), (NAMES[1], "puts/s", Comparison::AtLeast, 0.85, rates)]
    {
        table.push(Figure {
            name: name.into(),
            what: format!("{what}: {figure}").into(),
            unit: "x",
            comparison,
            target,
            value: Some(median(ratios.clone())),
            note: format!("{} ({})", list(&ratios, 2), notes.join("; ")),
        });
    }
    Ok(())
}

/// Sends puts continuously until `is_wanted` accepts the journal's description.
async fn load_until(
    scene: &Scene,
    journal: &RemoteJournal,
    is_wanted: impl Fn(&Description) -> bool,
) -> anyhow::Result<Outcome> {
    let stop = Arc::new(AtomicBool::new(false));
    let load = closed(Profile::Put, CLIENTS, OBJECTS, OBJECT_BYTES, 0);
    let load = load::LoadPlan { warm_up: Duration::ZERO, length: TIMEOUT, stop: Some(stop.clone()), ..load };
    let wanted = async {
        let mut compacted = Instant::now();
        while !is_wanted(&journal.describe().await?) {
            compact_if_due(scene, &mut compacted).await?;
            sleep(Duration::from_millis(50)).await;
        }
        anyhow::Ok(())
    };
    // Stop the load even if querying the journal fails.
    let watching = async {
        let watched = wanted.await;
        stop.store(true, Ordering::Relaxed);
        watched
    };
    let (outcome, watched) = tokio::join!(scene.load("puts", load), watching);
    watched?;
    outcome
}

async fn compact_if_due(scene: &Scene, compacted: &mut Instant) -> anyhow::Result<()> {
    if compacted.elapsed() >= COMPACT_EVERY {
        compact(&scene.endpoints()[0]).await?;
        *compacted = Instant::now();
    }
    Ok(())
}

/// Measures the journals' peak disk usage on a node while clients write as fast as they can.
async fn disk(plan: &Plan, scene: &Scene, table: &mut Table) -> anyhow::Result<()> {
    let minutes = plan.write_minutes;
    print_step(format!("{minutes} minutes of puts as fast as possible"));
    let journal = scene.journal().await?;
    let load = closed(Profile::Put, CLIENTS, OBJECTS, OBJECT_BYTES, 60 * minutes);
    let end = Instant::now() + load.length;
    let watching = async {
        let (mut used, mut checkpoint, mut interval) = (0, 0, 0);
        let (mut number, mut newest) = (0, None);
        // Bytes in the journal after the newest checkpoint, as of the last poll.
        let mut tail_bytes = 0;
        let mut compacted = Instant::now();
        while Instant::now() < end {
            used = used.max(scene.journal_bytes().await?);
            let registered = journal.describe().await?.checkpoints.into_iter().rev().find_map(|it| it.registered);
            if let Some(registered) = registered {
                if newest.replace(registered.position) != Some(registered.position) {
                    number += 1;
                    interval = interval.max(tail_bytes);
                }
                (checkpoint, tail_bytes) = (checkpoint.max(registered.bytes), registered.tail_bytes);
            }
            compact_if_due(scene, &mut compacted).await?;
            sleep(Duration::from_secs(1)).await;
        }
        anyhow::Ok((used, checkpoint, interval, number))
    };
    let (outcome, watched) = tokio::join!(scene.load("puts", load), watching);
    let (outcome, (used, checkpoint, interval, number)) = (outcome?, watched?);
    let bound = 3 * checkpoint + 2 * interval;
    let gb = |bytes: u64| bytes as f64 / 1e9;
    table.push(Figure {
        name: NAMES[2].into(),
        what: format!(
            "{minutes} minutes of puts of 1 KiB by 256 clients to a million objects: most bytes on a node's disk, over \
             three checkpoints and the entries of two intervals"
        )
        .into(),
        unit: "x",
        comparison: Comparison::AtMost,
        target: 1.0,
        value: Some(used as f64 / bound.max(1) as f64),
        note: format!(
            "{:.1} GB on disk of {:.1} GB written; {number} checkpoints of {:.2} GB, {:.1} GB between two; {:.0} puts/s, \
             p99 {:.1} ms, the longest took {:.0} ms",
            gb(used),
            gb(outcome.answers * OBJECT_BYTES as u64),
            gb(checkpoint),
            gb(interval),
            outcome.per_second,
            outcome.all.p99_us as f64 / 1e3,
            outcome.all.max_us as f64 / 1e3
        ),
    });
    Ok(())
}
