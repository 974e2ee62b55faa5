//! The lease renewals of 100,000 nodes, beside a few pods and events, and with a killed leader.
//!
//! This takes nearly all of two cores, so the servers have no quotas, and the disk is the local one.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use local_cluster::members::Program;
use local_cluster::{Deployment, Setup, procfs};
use tokio::time::{Instant, sleep};

use super::super::churn::{Churn, LoadReport};
use super::super::describe;
use super::{JOURNALS, journal_id, parts, spread_leaders, start_load, three_journals};
use crate::figures::{Comparison, Figure, Plan, Table, print_step};

pub const NAME: &str = "kinds_leases";
const WHAT: &str = "3 nodes and an adapter for each of three journals, the leases of 100,000 nodes with a watch, \
                    beside 20 writes of pods and 40 events a second, the leases' leader killed halfway";

/// The pods and events are what two cores of 2 GHz still carry beside the leases.
const LOAD: &str =
    "--nodes=100000 --pod-rate=20 --pod-kb=10 --event-rate=40 --watch --compact-every=30s";
/// The 10,000 renewals that are due each second, less a hundredth for those still in flight.
const RATE_MIN: f64 = 9900.0;
const LENGTH: Duration = Duration::from_secs(600);
/// etcd's run is this many times shorter, because it only has to show the rate that etcd reaches.
const ETCD_SHORTER: u32 = 10;
/// The killed node stays down for this part of the run.
const DOWN_PART: u32 = 60;

/// Something of each thread, by its id and a name for the reader.
type ByThread<T> = BTreeMap<(u32, String), T>;

pub async fn measure(
    plan: &Plan,
    churn: &Churn,
    etcd: &Setup,
    table: &mut Table,
) -> anyhow::Result<()> {
    let length = LENGTH * plan.large_percent / 100;
    print_step(format!("the leases of 100,000 nodes for {length:?}"));
    let (report, shares) = ours(plan, churn, length).await?;
    eprintln!("    {}", summary(&report));

    // A failure of etcd must not lose our ten minutes.
    let etcd_length = length / ETCD_SHORTER;
    print_step(format!("the same on etcd for {etcd_length:?}"));
    let on_etcd = match three_etcds(churn, etcd, etcd_length).await {
        Ok(report) => summary(&report),
        Err(error) => format!("the run failed: {error:#}"),
    };

    let rate = lease_rate(&report);
    table.push(Figure {
        name: NAME.into(),
        case: "renewals a second".into(),
        what: WHAT.into(),
        unit: "",
        comparison: Comparison::AtLeast,
        target: RATE_MIN,
        value: Some(rate),
        note: format!(
            "for {} s, {}. Three etcd clusters, for {} s and without a kill: {on_etcd}",
            length.as_secs(),
            summary(&report),
            etcd_length.as_secs()
        ),
    });
    table.push(Figure {
        name: NAME.into(),
        case: "failures".into(),
        what: WHAT.into(),
        unit: "",
        comparison: Comparison::AtMost,
        target: 0.0,
        value: Some(report.problems.values().sum::<u64>() as f64),
        note: describe(&report.problems).join("; "),
    });
    table.push(busiest_thread(shares, rate)?);
    Ok(())
}

/// Also returns each thread's share of a core before the kill.
async fn ours(
    plan: &Plan,
    churn: &Churn,
    length: Duration,
) -> anyhow::Result<(LoadReport, ByThread<f64>)> {
    let deployment = three_journals(plan).start().await?;
    deployment.split_all().await?;
    let cluster = deployment.cluster();
    spread_leaders(cluster).await?;
    let leases = journal_id(cluster, JOURNALS[0]).await?;
    let stores = parts(&deployment);

    let mut load = start_load(churn, &stores, LOAD, length).await?;
    load.wait_for("begin").await?;
    let began = Instant::now();
    let before = thread_times(&stores);
    sleep(length / 2).await;
    let shares = shares(&before, thread_times(&stores), began.elapsed());

    let leader = cluster.node(cluster.leader_of(leases).await?);
    leader.kill9();
    sleep(length / DOWN_PART).await;
    leader.start()?;

    load.wait_for("end").await?;
    Ok((load.report().await?, shares))
}

async fn three_etcds(churn: &Churn, setup: &Setup, length: Duration) -> anyhow::Result<LoadReport> {
    let mut clusters = Vec::new();
    for _ in JOURNALS {
        clusters.push(setup.clone().start_as(Program::Stock).await?);
    }
    let stores: Vec<&Deployment> = clusters.iter().collect();
    let mut load = start_load(churn, &stores, LOAD, length).await?;
    load.wait_for("begin").await?;
    load.wait_for("end").await?;
    load.report().await
}

fn lease_rate(report: &LoadReport) -> f64 {
    report.lease_writes as f64 / report.seconds
}

fn summary(report: &LoadReport) -> String {
    let mut parts = vec![format!(
        "{:.0} renewals a second, p99 {:.0} ms, longest {:.0} ms",
        lease_rate(report),
        report.p99_ms,
        report.longest_ms
    )];
    parts.extend(describe(&report.problems));
    parts.join("; ")
}

fn thread_times(stores: &[&Deployment]) -> ByThread<Duration> {
    let mut processes = Vec::new();
    for (store, journal) in stores.iter().zip(JOURNALS) {
        for pid in store.iter().flat_map(|adapter| adapter.pids()) {
            processes.push((pid, format!("the adapter of {journal}")));
        }
        for node in store.nodes() {
            processes.extend(node.pid().map(|pid| (pid, node.name().to_owned())));
        }
    }
    let mut times = ByThread::new();
    for (pid, process) in processes {
        for thread in procfs::threads(pid) {
            let name = format!("`{}` of {process}", thread.name);
            times.insert((thread.id, name), thread.processor_time);
        }
    }
    times
}

fn shares(
    before: &ByThread<Duration>,
    after: ByThread<Duration>,
    elapsed: Duration,
) -> ByThread<f64> {
    let share = |(thread, time): ((u32, String), Duration)| {
        let earlier = before.get(&thread).copied().unwrap_or_default();
        (
            thread,
            time.saturating_sub(earlier).div_duration_f64(elapsed),
        )
    };
    after.into_iter().map(share).collect()
}

fn busiest_thread(shares: ByThread<f64>, rate: f64) -> anyhow::Result<Figure> {
    let mut threads: Vec<_> = shares.into_iter().collect();
    threads.sort_by(|a, b| b.1.total_cmp(&a.1));
    let busiest = threads.first().context("no thread was measured")?.1;
    let top: Vec<String> = threads
        .iter()
        .take(4)
        .map(|((_, name), share)| format!("{name} {share:.2}"))
        .collect();
    Ok(Figure {
        name: NAME.into(),
        case: "cores of the busiest thread".into(),
        what: WHAT.into(),
        unit: "",
        comparison: Comparison::NoTarget,
        target: 0.0,
        value: Some(busiest),
        note: format!(
            "{}; computed from that, a core for each thread would carry {:.0} renewals a second",
            top.join(", "),
            rate / busiest
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ceiling_follows_from_the_busiest_thread_of_the_run() {
        let times = |seconds: [u64; 2]| -> ByThread<Duration> {
            let threads = [(1, "loading".to_owned()), (2, "apply".to_owned())];
            threads
                .into_iter()
                .zip(seconds.map(Duration::from_secs))
                .collect()
        };
        let shares = shares(&times([50, 1]), times([51, 5]), Duration::from_secs(10));
        let figure = busiest_thread(shares, 10_000.0).unwrap();
        assert_eq!(figure.value, Some(0.4));
        assert!(figure.note.starts_with("apply 0.40, loading 0.10;"));
        assert!(figure.note.contains(" 25000 renewals"));
    }
}
