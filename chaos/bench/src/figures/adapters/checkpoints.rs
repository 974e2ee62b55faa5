//! How checkpoints affect writers, and how much space they use on the journal's disks.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use etcd_load::{Outcome, Profile};
use futures::FutureExt;
use journal_client::{Description, ReadJournal, Registered, RemoteJournal};
use local_cluster::{Deployment, Options};
use tokio::time::{Instant, sleep};

use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use super::memory::compact;
use super::scene::{self, closed_loop};

pub const NAMES: [&str; 2] = ["checkpoint_rate", "checkpoint_disk"];

const OBJECTS: u64 = 1_000_000;
const OBJECT_BYTES: usize = 1024;
const CLIENTS: usize = 256;
/// Interval between two compactions. It is much shorter than Kubernetes' five minutes, because this
/// benchmark writes much faster than Kubernetes does.
const COMPACT_EVERY: Duration = Duration::from_secs(10);
/// How often to sample the list of checkpoints and the disk usage. This is precise enough to tell
/// when the upload of a checkpoint begins and ends, because an upload takes hundreds of these
/// intervals.
const SAMPLE_EVERY: Duration = Duration::from_millis(200);

/// Measures both figures under one load. Clients write as fast as they can, while checkpoints
/// are written and the journal is trimmed.
pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let minutes = plan.write_minutes;
    print_step(format!(
        "{OBJECTS} objects of {OBJECT_BYTES} bytes, then {minutes} minutes of puts"
    ));
    // History would keep the trimmed entries for as long as the disk has room.
    let nodes = Options {
        flags: vec!["--history=0".into()],
        ..Options::default()
    };
    let scene = scene::adapter_setup(plan, 1).nodes(nodes).start().await?;
    scene::fill(&scene, OBJECTS, OBJECT_BYTES).await?;
    let journal = scene::journal(&scene).await?;
    let end = Instant::now() + Duration::from_secs(60 * minutes);
    let mut disk = DiskUse::default();
    let mut phases = Vec::new();
    while Instant::now() < end {
        let phase = phase(&scene, &journal, &mut disk, end).await?;
        print_step(format!(
            "{} a checkpoint: {phase}",
            if phase.is_upload { "during" } else { "without" }
        ));
        phases.push(phase);
    }
    table.push(disk.figure(minutes, &phases));
    table.push(rate_figure(&phases)?);
    scene.stop().await
}

/// A period of the load, with the results of its puts. The period is either one upload, in which
/// the adapter writes a checkpoint to the journal's nodes, or the time between two uploads.
struct Phase {
    is_upload: bool,
    puts: Outcome,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Outcome {
            per_second,
            seconds,
            all,
            ..
        } = &self.puts;
        let p99 = all.p99_us as f64 / 1e3;
        let longest = all.max_us as f64 / 1e3;
        write!(
            f,
            "{per_second:.0}/s, p99 {p99:.1} ms, longest {longest:.0} ms in {seconds:.0} s"
        )
    }
}

/// Sends puts continuously until an upload begins or ends, or until the time `end`.
async fn phase(
    scene: &Deployment,
    journal: &RemoteJournal,
    disk: &mut DiskUse,
    end: Instant,
) -> anyhow::Result<Phase> {
    let uploads =
        |journal: &Description| journal.checkpoints.iter().any(|it| it.registered.is_none());
    let is_upload = uploads(&journal.describe().await?);
    let stop = Arc::new(AtomicBool::new(false));
    let load = closed_loop(
        Profile::Put,
        CLIENTS,
        OBJECTS,
        OBJECT_BYTES,
        (end - Instant::now()).as_secs() + 1,
    );
    let load = etcd_load::LoadPlan {
        warm_up: Duration::ZERO,
        stop: Some(stop.clone()),
        ..load
    };
    let watch = async {
        let mut compacted = Instant::now();
        loop {
            sleep(SAMPLE_EVERY).await;
            let description = journal.describe().await?;
            disk.sample(scene::journal_bytes(scene).await?, &description);
            if uploads(&description) != is_upload || Instant::now() >= end {
                return anyhow::Ok(());
            }
            if compacted.elapsed() >= COMPACT_EVERY {
                compact(&scene.endpoints()[0]).await?;
                compacted = Instant::now();
            }
        }
    };
    // Stop the load whenever `watch` returns, even with an error. Otherwise `join!` would wait
    // until `end`.
    let watch = watch.inspect(|_| stop.store(true, Ordering::Relaxed));
    let (puts, watched) = tokio::join!(scene::load(scene, "puts", load), watch);
    watched?;
    Ok(Phase {
        is_upload,
        puts: puts?,
    })
}

/// Compares the puts during each upload with the puts in the phase before that upload. Leaves out
/// the last phase, because the end of the load cut it short.
fn rate_figure(phases: &[Phase]) -> anyhow::Result<Figure> {
    let whole = &phases[..phases.len().saturating_sub(1)];
    let ratios: Vec<f64> = whole
        .windows(2)
        .filter(|pair| pair[1].is_upload)
        .map(|pair| pair[1].puts.per_second / pair[0].puts.per_second)
        .collect();
    ensure!(
        !ratios.is_empty(),
        "no checkpoint upload both began and ended during the load: raise --write-minutes"
    );
    Ok(Figure {
        name: NAMES[0].into(),
        what: "a million objects of 1 KiB, 256 clients put 1 KiB: while a checkpoint is written, relative to the \
               time since the last one: puts/s"
            .into(),
        unit: "x",
        comparison: Comparison::AtLeast,
        target: 0.75,
        note: format!("{} in {} checkpoints", range(&ratios, 2), ratios.len()),
        value: Some(median(ratios)),
    })
}

/// What the samples showed of a node's disk. Each size is the largest that was seen, in bytes.
#[derive(Default)]
struct DiskUse {
    /// The size of all journals together.
    journals: u64,
    /// The size of one checkpoint.
    checkpoint: u64,
    /// The most bytes of entries that were appended between two consecutive checkpoints.
    interval: u64,
    /// How many registered checkpoints were seen.
    checkpoints: usize,
    newest: Option<Registered>,
}

impl DiskUse {
    fn sample(&mut self, journal_bytes: u64, journal: &Description) {
        self.journals = self.journals.max(journal_bytes);
        let Some(newest) = journal
            .checkpoints
            .iter()
            .rev()
            .find_map(|it| it.registered)
        else {
            return;
        };
        self.checkpoint = self.checkpoint.max(newest.bytes);
        match self.newest.replace(newest) {
            Some(before) if before.position == newest.position => {}
            before => {
                self.checkpoints += 1;
                self.interval = self.interval.max(before.map_or(0, |it| it.tail_bytes));
            }
        }
    }

    fn figure(&self, minutes: u64, phases: &[Phase]) -> Figure {
        let gb = |bytes: u64| bytes as f64 / 1e9;
        let puts: u64 = phases.iter().map(|phase| phase.puts.answers).sum();
        let longest_us = phases
            .iter()
            .map(|phase| phase.puts.all.max_us)
            .max()
            .unwrap_or(0);
        Figure {
            name: NAMES[1].into(),
            what: format!(
                "{minutes} minutes of puts of 1 KiB by 256 clients to a million objects: most bytes on a node's disk, \
                 relative to three checkpoints plus the entries of two intervals"
            )
            .into(),
            unit: "x",
            comparison: Comparison::AtMost,
            target: 1.0,
            value: Some(self.journals as f64 / (3 * self.checkpoint + 2 * self.interval).max(1) as f64),
            note: format!(
                "{:.1} GB on disk of {:.1} GB written; {} checkpoints of {:.2} GB, {:.1} GB between two; {} puts/s, \
                 the longest took {:.0} ms",
                gb(self.journals),
                gb(puts * OBJECT_BYTES as u64),
                self.checkpoints,
                gb(self.checkpoint),
                gb(self.interval),
                puts / (60 * minutes).max(1),
                longest_us as f64 / 1e3
            ),
        }
    }
}
