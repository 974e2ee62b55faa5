//! How a compaction of a million revisions affects writers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use etcd_load::Profile;
use local_cluster::{Deployment, get};
use tokio::time::{Instant, sleep};

use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use super::memory::compact;
use super::scene::{self, closed_loop, name, side};

pub const NAMES: [&str; 1] = ["compaction_p99"];

const REVISIONS: u64 = 1_000_000;
const KEYS: u64 = 10_000;
/// Seconds of load before the compaction. The latency during the compaction is compared with the
/// latency of this load.
const BEFORE_S: u64 = 60;
const TIMEOUT: Duration = Duration::from_secs(300);

pub async fn measure(plan: &Plan, adapters: usize, table: &mut Table) -> anyhow::Result<()> {
    let mut ratios = Vec::new();
    for number in 1..=plan.pairs {
        print_step(format!(
            "pair {number} of {}: {}, {REVISIONS} revisions, half of the full load, a compaction",
            plan.pairs,
            side(adapters)
        ));
        let scene = scene::adapters(plan, adapters).await?;
        let full = scene::load(
            &scene,
            "full",
            closed_loop(Profile::Put, 256, KEYS, 256, plan.adapter_duration_s),
        )
        .await?;
        let rate = (full.per_second / 2.0) as u64;
        // The store must have `REVISIONS` revisions when the compaction begins. Count the puts of
        // the load `full` above and those that the load `before` will send below, and write only
        // the rest here.
        let mut put = full.answers + rate * BEFORE_S;
        while put < REVISIONS {
            let seconds = ((REVISIONS - put) as f64 / full.per_second).ceil() as u64;
            put += scene::load(
                &scene,
                "fill",
                closed_loop(Profile::Put, 1000, KEYS, 256, seconds),
            )
            .await?
            .answers;
        }
        let half = etcd_load::LoadPlan {
            rate: Some(rate),
            ..closed_loop(Profile::Put, 1000, KEYS, 256, BEFORE_S)
        };
        let before = scene::load(&scene, "before", half.clone()).await?;

        let stop = Arc::new(AtomicBool::new(false));
        let during = etcd_load::LoadPlan {
            warm_up: Duration::ZERO,
            length: TIMEOUT,
            stop: Some(stop.clone()),
            ..half
        };
        let compacting = async {
            let took =
                async { until_dropped(&scene, compact(&scene.endpoints()[0]).await?).await }.await;
            stop.store(true, Ordering::Relaxed);
            took
        };
        let (during, took) = tokio::join!(scene::load(&scene, "during", during), compacting);
        let during = during?;
        let took = took?;
        ratios.push(during.all.p99_us as f64 / before.all.p99_us.max(1) as f64);
        print_step(format!(
            "p99 {} → {} ms in {:.0} s",
            before.all.p99_us as f64 / 1e3,
            during.all.p99_us as f64 / 1e3,
            took.as_secs_f64()
        ));
        scene.stop().await?;
    }
    table.push(Figure {
        name: name(adapters, NAMES[0]).into(),
        what: format!(
            "{}, a million revisions compacted at half of the full load: puts' p99 until the last row is dropped, \
             relative to the {BEFORE_S} s before",
            side(adapters)
        )
        .into(),
        unit: "x",
        comparison: Comparison::AtMost,
        target: 1.5,
        value: Some(median(ratios.clone())),
        note: range(&ratios, 2),
    });
    Ok(())
}

/// Waits until every adapter has deleted all rows up to the compacted revision. Returns the time it
/// took.
async fn until_dropped(scene: &Deployment, compacted: i64) -> anyhow::Result<Duration> {
    let begun = Instant::now();
    for endpoint in scene.endpoints() {
        let address = endpoint.parse()?;
        loop {
            sleep(Duration::from_millis(200)).await;
            let page = get(address, "/metrics", Duration::from_secs(5)).await?;
            let swept = page
                .body
                .lines()
                .find_map(|line| line.strip_prefix("adapter_swept_revision "));
            if swept
                .and_then(|revision| revision.trim().parse::<i64>().ok())
                .is_some_and(|swept| swept >= compacted)
            {
                break;
            }
            ensure!(
                begun.elapsed() < TIMEOUT,
                "the compaction has not finished after {TIMEOUT:?}"
            );
        }
    }
    Ok(begun.elapsed())
}
