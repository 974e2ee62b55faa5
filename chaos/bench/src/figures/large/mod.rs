//! One adapter with the largest stores that it is made for: ten million objects under the lease
//! renewals of 130,000 nodes, and 32 GB of objects. The values compress three to four times.

mod store;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_load::{LoadPlan, Profile};
use etcd_replica::config::FORGET_AFTER;
use etcd_replica::partitions::KUBERNETES_KEY;
use proto::etcd::{CompactionRequest, PutRequest, RangeRequest};
use tokio::time::{Instant, sleep, sleep_until};

use super::adapters::closed_loop;
use super::{Comparison, Figure, Plan, Table, print_step, range};
use store::{LargeStore, Needs, Objects, gb, sum_of};

const NODES: u64 = 130_000;
const RENEWALS_PER_SECOND: u64 = NODES / 10;
const RENEWALS_FOR: Duration = Duration::from_secs(1800);
const COMPACTIONS: u32 = 6;
/// A sweep that takes longer than this ends the run.
const SWEEP_MAX: Duration = Duration::from_secs(600);
/// The adapter's default for `--checkpoint-tail-bytes`.
const CHECKPOINT_TAIL_BYTES: u64 = 64 << 20;

pub async fn measure(plan: &Plan, table: &mut Table) {
    if plan.wants(&[
        "large_count_failed",
        "large_count_memory",
        "large_count_tail",
    ]) {
        let result = count(plan, table).await;
        table.record_part("ten million objects", result);
    }
    if plan.wants(&["large_size_memory"]) {
        let result = size(plan, table).await;
        table.record_part("32 GB of objects", result);
    }
}

fn objects(plan: &Plan, count: u64, value_bytes: u64, scattered: bool) -> Objects {
    let objects = Objects {
        count: count * u64::from(plan.large_percent) / 100,
        value_bytes,
        scattered,
    };
    print_step(format!(
        "{} objects of {value_bytes} bytes: {:.1} GB",
        objects.count,
        gb(objects.bytes())
    ));
    objects
}

/// Adds a figure, and prints its note too, because the note has the times of the run.
fn push(
    table: &mut Table,
    name: &'static str,
    what: String,
    value: f64,
    target: Target,
    note: String,
) {
    let (comparison, target, unit) = target;
    print_step(format!("{what}: {note}"));
    table.push(Figure {
        name: name.into(),
        what: what.into(),
        unit,
        comparison,
        target,
        value: Some(value),
        note,
    });
}

/// How a value must compare with which number, and the unit of both.
type Target = (Comparison, f64, &'static str);

async fn count(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let objects = objects(plan, 10_000_000, 1024, false);
    // The renewals write almost twice as many bytes as the fill.
    let needs = Needs {
        memory: objects.bytes(),
        disk: [objects.bytes() * 3, objects.bytes() * 4],
    };
    let store = LargeStore::start(plan, "large_count", needs, CHECKPOINT_TAIL_BYTES).await?;
    let result = renew(plan, &store, objects, table).await;
    store.stop().await;
    result
}

/// Fills the store, and renews the nodes' leases while it is compacted.
async fn renew(
    plan: &Plan,
    store: &LargeStore,
    objects: Objects,
    table: &mut Table,
) -> anyhow::Result<()> {
    // This key puts the built-in partitions in force.
    store
        .adapter
        .client()
        .kv
        .put(PutRequest {
            key: KUBERNETES_KEY.into(),
            ..Default::default()
        })
        .await?;
    let ((), filled) = store
        .phase("fill", store.fill(objects, 0..objects.count))
        .await?;
    let length = RENEWALS_FOR * plan.large_percent / 100;
    let stop = Arc::new(AtomicBool::new(false));
    let renewals = LoadPlan {
        endpoints: vec![store.adapter.endpoint().to_string()],
        rate: Some(RENEWALS_PER_SECOND),
        watchers: 0,
        warm_up: Duration::ZERO,
        stop: Some(stop.clone()),
        ..closed_loop(Profile::Leases, 1000, NODES, 0, length.as_secs())
    };
    let renewing = async { tokio::task::spawn_blocking(move || etcd_load::run(&renewals)).await? };
    let both = store
        .phase("renewals", async {
            tokio::try_join!(renewing, compact(store, length / COMPACTIONS))
        })
        .await;
    stop.store(true, Ordering::Relaxed);
    let ((outcome, sweeps), _) = both?;

    let what = format!(
        "{} objects of 1 KiB, written in the order of their keys, then {RENEWALS_PER_SECOND} lease renewals a second \
         for {} s, with {COMPACTIONS} compactions at the current revision: failed writes",
        objects.count,
        length.as_secs()
    );
    let first = outcome
        .first_failure
        .map_or(String::new(), |why| format!("; first failure: {why}"));
    let note = format!(
        "filled in {:.0} s; {:.0} renewals a second, {}; sweeps of {} s{first}",
        filled.as_secs_f64(),
        outcome.per_second,
        outcome.all.line(),
        range(&sweeps, 1)
    );
    push(
        table,
        "large_count_failed",
        what,
        outcome.failed as f64,
        (Comparison::AtMost, 0.0, ""),
        note,
    );
    let mut add = |name, what: &str, value, target, note| {
        push(
            table,
            name,
            format!("the same: {what}"),
            value,
            target,
            note,
        )
    };
    let (memory, peaks) = store.peaks();
    add(
        "large_count_memory",
        "peak of heap and tmpfs",
        gb(memory),
        (Comparison::Below, 9.0, "GB"),
        peaks,
    );

    let checkpoint = store
        .newest_checkpoint()
        .await?
        .context("no checkpoint was registered")?;
    let what = "entries after the newest checkpoint at the end, relative to its size (above 4, an alert fires)";
    let registered = sum_of(
        &store.metrics().await,
        "adapter_checkpoints_registered_total",
    );
    let note = format!(
        "{registered} checkpoints, the newest of {:.2} GB",
        gb(checkpoint.bytes)
    );
    let tail = checkpoint.tail_bytes as f64 / checkpoint.bytes as f64;
    add(
        "large_count_tail",
        what,
        tail,
        (Comparison::AtMost, 4.0, "x"),
        note,
    );
    Ok(())
}

/// Compacts in the middle of each interval. Returns the seconds from the beginning of forgetting to
/// the end of each sweep.
async fn compact(store: &LargeStore, every: Duration) -> anyhow::Result<Vec<f64>> {
    let mut kv = store.adapter.client().kv;
    let began = Instant::now();
    let mut sweeps = Vec::new();
    for number in 0..COMPACTIONS {
        sleep_until(began + every * number + every / 2).await;
        let header = kv
            .range(RangeRequest {
                key: "x".into(),
                ..Default::default()
            })
            .await?
            .into_inner()
            .header;
        let revision = header.map_or(0, |header| header.revision);
        // A short run may end its load before its last compactions.
        if sum_of(&store.metrics().await, "adapter_swept_revision") >= revision as f64 {
            break;
        }
        kv.compact(CompactionRequest {
            revision,
            physical: false,
        })
        .await
        .context("a compaction failed")?;
        let compacted = Instant::now();
        while sum_of(&store.metrics().await, "adapter_swept_revision") < revision as f64 {
            ensure!(
                compacted.elapsed() < SWEEP_MAX,
                "a sweep has not ended after {SWEEP_MAX:?}"
            );
            sleep(Duration::from_millis(500)).await;
        }
        let seconds = compacted
            .elapsed()
            .saturating_sub(FORGET_AFTER)
            .as_secs_f64();
        print_step(format!(
            "sweep {} of {COMPACTIONS}: {seconds:.1} s",
            number + 1
        ));
        sweeps.push(seconds);
    }
    Ok(sweeps)
}

/// The fill waits in its middle for a first checkpoint. If their disks fill up, the nodes trim the
/// journal up to that checkpoint, and refuse writes for that moment.
async fn size(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let objects = objects(plan, 32_000_000_000 / 8192, 8192, true);
    let bytes = objects.bytes();
    let half = objects.count / 2;
    let needs = Needs {
        memory: bytes * 45 / 100,
        disk: [bytes * 95 / 100, bytes * 120 / 100],
    };
    // Compressed entries take at least 29 % of the values' bytes. So a checkpoint is due shortly
    // before the end of each half.
    let store = LargeStore::start(plan, "large_size", needs, bytes * 14 / 100).await?;
    let run = async {
        let ((), first) = store
            .phase("fill, first half", store.fill(objects, 0..half))
            .await?;
        let (older, _) = store
            .phase("first checkpoint", store.checkpoint_after(None))
            .await?;
        let ((), second) = store
            .phase(
                "fill, second half",
                store.fill(objects, half..objects.count),
            )
            .await?;
        let filled = Instant::now();
        let ((listed, slowest), took) =
            store.phase("list", store.list(objects, usize::MAX)).await?;
        ensure!(listed == bytes, "{listed} of {bytes} bytes were listed");
        let [fill, took] = [first + second, took].map(|time| time.as_secs_f64());

        let (checkpoint, _) = store
            .phase("second checkpoint", store.checkpoint_after(Some(older)))
            .await?;
        let waited = filled.elapsed().as_secs_f64();
        let warm = store.restart(objects, true).await?.as_secs_f64();
        let cold = store.restart(objects, false).await?.as_secs_f64();
        let (memory, peaks) = store.peaks();
        let what = format!(
            "{} objects of 8 KiB in one adapter, a list in pages of 500, a checkpoint and two starts: peak of heap and \
             tmpfs",
            objects.count
        );
        let note = format!(
            "filled in {fill:.0} s, listed in {took:.0} s, slowest page {} ms; a checkpoint of {:.1} GB, {waited:.0} s \
             after the fill, with {:.1} GB of entries after it; ready after {warm:.0} s with its store, after \
             {cold:.0} s without; {peaks}",
            slowest.as_millis(),
            gb(checkpoint.bytes),
            gb(checkpoint.tail_bytes)
        );
        push(
            table,
            "large_size_memory",
            what,
            memory as f64 / f64::from(1 << 30),
            (Comparison::Below, 24.0, "GiB"),
            note,
        );
        anyhow::Ok(())
    };
    let result = run.await;
    store.stop().await;
    result
}
