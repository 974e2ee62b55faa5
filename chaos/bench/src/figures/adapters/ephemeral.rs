//! Startup time of an adapter with `--ephemeral`, which keeps its journal in memory and needs no
//! nodes.

use std::time::Duration;

use anyhow::ensure;
use tokio::time::{Instant, sleep};

use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use local_cluster::{Deployment, Timers, get};

pub const NAMES: [&str; 1] = ["ephemeral_ready"];

const STARTS: usize = 20;
const TIMEOUT: Duration = Duration::from_secs(10);

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    print_step(format!("{STARTS} starts of an adapter with --ephemeral"));
    let deployment = Deployment::ephemeral()
        .timers(Timers::Production)
        .below(&plan.dir)
        .prepare()
        .await?;
    let adapter = &deployment[0];
    let mut times = Vec::new();
    for _ in 0..STARTS {
        let begun = Instant::now();
        adapter.start()?;
        while !get(adapter.endpoint(), "/readyz", TIMEOUT)
            .await
            .is_ok_and(|page| page.status == 200)
        {
            ensure!(
                begun.elapsed() < TIMEOUT,
                "not ready; {}",
                adapter.log_end()
            );
            sleep(Duration::from_millis(1)).await;
        }
        times.push(begun.elapsed().as_secs_f64() * 1e3);
        adapter.kill9();
    }
    table.push(Figure {
        name: NAMES[0].into(),
        what: "`etcd-adapter --ephemeral`, from the start of the process to ready, median".into(),
        unit: "ms",
        comparison: Comparison::Below,
        target: 50.0,
        value: Some(median(times.clone())),
        note: range(&times, 0),
    });
    Ok(())
}
