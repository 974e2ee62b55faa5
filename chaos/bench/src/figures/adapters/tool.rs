//! Put throughput, measured with etcd's own `benchmark`, a Go program that etcd's users know. The
//! result understates our advantage over etcd, because the program itself limits the rate: it
//! shares the cores with our servers, and needs more CPU time than they do.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, ensure};
use local_cluster::members::Stock;
use local_cluster::{Deployment, build_peer};
use tokio::process::Command;

use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use super::scene::{self, ADAPTERS};

pub const NAMES: [&str; 1] = ["tool_put_256_rate"];

/// The number of clients for the figure, and for its note.
const CLIENTS: [usize; 2] = [256, 1000];
/// `benchmark` takes a number of puts instead of a duration, so the configured duration is
/// multiplied by this rate. Adapters reach about this rate, so a run lasts about the configured
/// duration, which is much longer than the program's startup.
const PUTS_PER_SECOND: u64 = 20_000;

/// The puts per second of each repetition. The key is (number of adapters or 0 for etcd, number of
/// clients).
type Rates = BTreeMap<(usize, usize), Vec<f64>>;

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let programs = (
        Stock::build(&plan.repository, "3.7")?,
        build_peer(&plan.repository, "benchmark")?,
    );
    let mut rates = Rates::new();
    if let (Some(etcd), Some(tool)) = programs {
        let mut lines = Vec::new();
        for number in 1..=plan.pairs {
            for adapters in ADAPTERS {
                print_step(format!(
                    "pair {number} of {}: etcd's benchmark on {}",
                    plan.pairs,
                    scene::side(adapters)
                ));
                let scene = scene::adapters(plan, adapters).await?;
                run(plan, &tool, scene, adapters, &mut rates, &mut lines).await?;
            }
            print_step(format!(
                "pair {number} of {}: etcd's benchmark on three members of etcd",
                plan.pairs
            ));
            let scene = scene::etcd(plan, &etcd).await?;
            run(plan, &tool, scene, 0, &mut rates, &mut lines).await?;
        }
        table.appendix.push((
            "Puts by etcd's own benchmark, 100 connections, 256 bytes".into(),
            lines,
        ));
    }
    for adapters in ADAPTERS {
        table.push(figure(adapters, &rates));
    }
    Ok(())
}

fn figure(adapters: usize, rates: &Rates) -> Figure {
    let [ratios, of_many] = CLIENTS.map(|clients| {
        let side = |side: usize| {
            rates
                .get(&(side, clients))
                .map(Vec::as_slice)
                .unwrap_or_default()
        };
        side(adapters)
            .iter()
            .zip(side(0))
            .map(|(ours, theirs)| ours / theirs)
            .collect::<Vec<f64>>()
    });
    let [clients, many] = CLIENTS;
    let note = if ratios.is_empty() {
        "etcd could not be built here".into()
    } else {
        format!(
            "{}; {many} clients {:.2} x",
            range(&ratios, 2),
            median(of_many)
        )
    };
    Figure {
        name: scene::name(adapters, NAMES[0]).into(),
        what: format!(
            "{}, {clients} clients of etcd's own benchmark, puts/s relative to etcd",
            scene::side(adapters)
        )
        .into(),
        unit: "x",
        // Three adapters compete for the cores here, whereas real adapters have their own.
        comparison: if adapters == 1 {
            Comparison::AtLeast
        } else {
            Comparison::NoTarget
        },
        target: 3.0,
        value: (!ratios.is_empty()).then(|| median(ratios)),
        note,
    }
}

async fn run(
    plan: &Plan,
    tool: &Path,
    scene: Deployment,
    side: usize,
    rates: &mut Rates,
    lines: &mut Vec<String>,
) -> anyhow::Result<()> {
    for clients in CLIENTS {
        let rate = tool_puts(plan, tool, &scene.endpoints().join(","), clients).await?;
        let who = scene::side(side);
        let line = format!("{who}, {clients} clients: {rate:.0}/s");
        eprintln!("    {line}");
        lines.push(line);
        rates.entry((side, clients)).or_default().push(rate);
    }
    scene.stop().await
}

/// Runs the benchmark once, and returns the puts per second.
pub async fn tool_puts(
    plan: &Plan,
    tool: &Path,
    endpoints: &str,
    clients: usize,
) -> anyhow::Result<f64> {
    let total = (plan.adapter_duration_s * PUTS_PER_SECOND).to_string();
    let output = Command::new(tool)
        .args([
            "--endpoints",
            endpoints,
            "--conns",
            "100",
            "--clients",
            &clients.to_string(),
        ])
        .args([
            "put",
            "--sequential-keys",
            "--key-size",
            "32",
            "--val-size",
            "256",
        ])
        .args(["--key-space-size", &total, "--total", &total])
        .kill_on_drop(true)
        .output()
        .await
        .with_context(|| format!("cannot run {}", tool.display()))?;
    let output_text = String::from_utf8_lossy(&output.stdout);
    ensure!(
        output.status.success(),
        "{} failed: {}",
        tool.display(),
        String::from_utf8_lossy(&output.stderr)
    );
    rate(&output_text).with_context(|| format!("no rate in the benchmark's output: {output_text}"))
}

/// The rate in the summary, or `None` if any call failed.
fn rate(output: &str) -> Option<f64> {
    if output.contains("Error distribution") {
        return None;
    }
    let line = output
        .lines()
        .find_map(|line| line.trim().strip_prefix("Requests/sec:"))?;
    line.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::rate;

    #[test]
    fn a_run_with_errors_has_no_rate() {
        let output = "Summary:\n  Total:\t1.5 secs.\n  Requests/sec:\t6789.5\n";
        assert_eq!(rate(output), Some(6789.5));
        assert_eq!(
            rate(&format!(
                "{output}\nError distribution:\n  [3] etcdserver: too many requests\n"
            )),
            None
        );
        assert_eq!(rate("Summary:"), None);
    }
}
