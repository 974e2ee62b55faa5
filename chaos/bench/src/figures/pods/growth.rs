//! Whether the journal's size on the disk levels off under as many pods as the members take.

use std::time::Duration;

use anyhow::ensure;
use local_cluster::members::Program;
use local_cluster::{Server, procfs};
use tokio::time::sleep;

use super::super::{Comparison, Figure, Plan, list, print_step, worst};
use super::Tools;
use super::churn::LoadReport;
use super::cloud::SYNC;
use super::scenarios::SATURATED;

pub const NAME: &str = "journal_growth";

const LENGTH: Duration = Duration::from_secs(30 * 60);
const SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// Progress is printed after this many samples.
const PRINT_EVERY: usize = 60;

fn length(plan: &Plan) -> Duration {
    LENGTH * plan.large_percent / 100
}

pub fn figure(plan: &Plan, value: Option<f64>, note: String) -> Figure {
    let what = format!(
        "3 members on cloud disks, without history, {} s of 64 writes of pods of 30 KB in flight, compacted every \
         30 s: the peak of a journal's size on the disk in the last third, relative to the middle third",
        length(plan).as_secs()
    );
    Figure {
        name: NAME.into(),
        what: what.into(),
        unit: "x",
        comparison: Comparison::AtMost,
        // A peak depends on how long one checkpoint happens to take. Steady growth would give 1.5.
        target: 1.2,
        value,
        note,
    }
}

pub async fn measure(plan: &Plan, tools: &Tools) -> anyhow::Result<Figure> {
    let length = length(plan);
    print_step(format!("the journal's size in {length:?} of pods"));
    // History would keep the trimmed entries for as long as the disk has room.
    let setup = tools.setup.clone().variable("JOURNAL_HISTORY", "0");
    let machines = tools.cloud.start(setup, Program::Ours, SYNC).await?;
    let members = &machines.members;
    let flags = format!("--pod-kb=30 {SATURATED} --compact-every=30s");
    let mut load = tools.churn.load(members, &flags, length)?;
    load.wait_for("begin").await?;
    let mut sizes = Vec::new();
    tokio::select! {
        ended = load.wait_for("end") => ended?,
        () = sample(members, &mut sizes) => {}
    }
    let report: LoadReport = load.report().await?;

    let peaks = peaks_of_thirds(&sizes);
    let note = format!(
        "peaks of {} MB; {:.1} GB written, {:.0} writes of pods a second",
        list(&peaks, 0),
        report.bytes as f64 / 1e9,
        report.pod_writes as f64 / report.seconds
    );
    print_step(&note);
    // A journal that refuses writes levels off, too.
    ensure!(
        report.problems.is_empty(),
        "the load had problems: {:?}",
        report.problems
    );
    ensure!(peaks[1] > 0.0, "no member has a journal's files");
    Ok(figure(plan, Some(peaks[2] / peaks[1]), note))
}

/// Records the size of the largest journal in MB, until it is dropped.
async fn sample(members: &[Server], sizes: &mut Vec<f64>) {
    let bytes = |member: &Server| procfs::bytes_in(&member.data_dir().join("member/journal"));
    loop {
        sleep(SAMPLE_EVERY).await;
        let megabytes = members.iter().map(bytes).max().unwrap_or(0) as f64 / 1e6;
        sizes.push(megabytes);
        if sizes.len().is_multiple_of(PRINT_EVERY) {
            eprintln!("    {megabytes:.0} MB");
        }
    }
}

fn peaks_of_thirds(sizes: &[f64]) -> [f64; 3] {
    let border = |third: usize| sizes.len() * third / 3;
    [0, 1, 2].map(|third| worst(&sizes[border(third)..border(third + 1)]))
}

#[cfg(test)]
mod tests {
    use super::peaks_of_thirds;

    #[test]
    fn each_third_has_its_own_peak_up_to_the_last_sample() {
        let sizes = [1.0, 9.0, 5.0, 2.0, 3.0, 1.0, 4.0];
        assert_eq!(peaks_of_thirds(&sizes), [9.0, 5.0, 4.0]);
        assert_eq!(peaks_of_thirds(&[]), [0.0; 3]);
    }
}
