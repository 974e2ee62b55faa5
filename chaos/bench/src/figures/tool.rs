//! Put throughput, measured with etcd's own `benchmark`, a Go program that etcd's users know. The
//! result understates our advantage over etcd, because the program itself limits the rate: it
//! shares the cores with our servers, and needs more CPU time than they do. Our build of it
//! gives each put a value of its own (`chaos/peers/benchmark/main.go`).

use std::path::Path;

use anyhow::{Context, ensure};
use local_cluster::build_peer;
use tokio::process::Command;

use super::side::{Rounds, Side, stock};
use super::{Comparison, Figure, Plan, Table, median, print_step, range, ratios};

pub const NAME: &str = "put_256_rate";

/// `benchmark` takes a number of puts instead of a duration, so the configured duration is
/// multiplied by this rate. Adapters reach about this rate, so a run lasts about the configured
/// duration, which is much longer than the program's startup.
const PUTS_PER_SECOND: u64 = 20_000;

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let stock = stock(plan)?;
    let tool = build_peer(&plan.repository, "benchmark")?
        .context("etcd's benchmark could not be built here")?;
    let mut rates = Rounds::new();
    for number in 1..=plan.pairs {
        for side in Side::ROUND {
            print_step(format!("round {number}, {}: etcd's benchmark", side.name()));
            let servers = side.start(side.setup(plan, &stock)).await?;
            let rate = tool_puts(plan, &tool, &servers.endpoints().join(",")).await?;
            eprintln!("    {rate:.0} puts a second");
            rates.push(side, rate);
        }
    }
    let etcd = rates.of(Side::Etcd);
    for side in Side::OURS {
        let ours = rates.of(side);
        let ratios = ratios(ours, etcd);
        table.push(Figure {
            name: NAME.into(),
            case: side.name().into(),
            what: "256 clients of etcd's benchmark: puts/s of 256 bytes, relative to etcd".into(),
            unit: "x",
            comparison: Comparison::AtLeast,
            target: 1.7,
            note: format!(
                "{}; {:.0}, etcd {:.0}",
                range(&ratios, 2),
                median(ours.to_vec()),
                median(etcd.to_vec())
            ),
            value: Some(median(ratios)),
        });
    }
    Ok(())
}

/// Runs the benchmark once, and returns the puts per second.
async fn tool_puts(plan: &Plan, tool: &Path, endpoints: &str) -> anyhow::Result<f64> {
    let total = (plan.adapter_duration_s * PUTS_PER_SECOND).to_string();
    let output = Command::new(tool)
        .args([
            "--endpoints",
            endpoints,
            "--conns",
            "100",
            "--clients",
            "256",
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
