//! Benchmarks of the program `etcd`: puts against stock etcd, and the cost of an idle member.
//! Unlike the adapters of the other benchmarks, members keep their stores on the disk.

use std::time::Duration;

use anyhow::Context;
use local_cluster::members::{Program, Stock};
use local_cluster::{Deployment, Setup, Timers, build_peer, procfs};
use tokio::time::sleep;

use super::tool::tool_puts;
use super::{Comparison, Figure, Plan, Table, list, median, print_step, range};

const CLIENTS: usize = 256;
/// How long a member is left idle before its memory is measured.
const IDLE: Duration = Duration::from_secs(5);
const IDLE_NAME: &str = "member_idle_memory";
const PUT_NAME: &str = "member_put_256_rate";

pub async fn measure(plan: &Plan, table: &mut Table) {
    if plan.wants(&[PUT_NAME]) {
        let result = puts(plan, table).await;
        table.record_part("puts on members", result);
    }
    if plan.wants(&[IDLE_NAME]) {
        let result = idle(plan, table).await;
        table.record_part("an idle member", result);
    }
}

pub(super) fn three(plan: &Plan) -> anyhow::Result<Setup> {
    let stock = Stock::build(&plan.repository, "3.7")?.context("etcd could not be built here")?;
    Ok(Deployment::members(3)
        .timers(Timers::Production)
        .below(&plan.dir)
        .stock(stock)
        .flags(["--quota-backend-bytes=8589934592"]))
}

async fn puts(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let tool = build_peer(&plan.repository, "benchmark")?
        .context("etcd's benchmark could not be built here")?;
    let mut ratios = Vec::new();
    let mut lines = Vec::new();
    for number in 1..=plan.pairs {
        let mut rates = Vec::new();
        for (program, who) in [
            (Program::Ours, "our members"),
            (Program::Stock, "members of etcd"),
        ] {
            print_step(format!(
                "pair {number} of {}: etcd's benchmark on three {who}",
                plan.pairs
            ));
            let members = three(plan)?.start_as(program).await?;
            let rate = tool_puts(plan, &tool, &members.endpoints().join(","), CLIENTS).await?;
            lines.push(format!("{who}: {rate:.0}/s"));
            rates.push(rate);
        }
        ratios.push(rates[0] / rates[1]);
    }
    table.appendix.push((
        "Puts on three members by etcd's own benchmark, 256 clients".into(),
        lines,
    ));
    table.push(Figure {
        name: PUT_NAME.into(),
        what: "3 members, stores on disk, 256 clients of etcd's own benchmark, puts/s of 256 random bytes, relative to etcd".into(),
        unit: "x",
        comparison: Comparison::AtLeast,
        target: 1.7,
        value: Some(median(ratios.clone())),
        note: range(&ratios, 2),
    });
    Ok(())
}

async fn idle(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    print_step("the memory of one idle member");
    let members = Deployment::members(1)
        .timers(Timers::Production)
        .below(&plan.dir)
        .start()
        .await?;
    sleep(IDLE).await;
    let mut sizes = Vec::new();
    for pid in members[0].pids() {
        // The processes run the same file, so their resident sizes would count its pages three
        // times.
        let bytes = procfs::proportional_bytes(pid).context("a process has ended")?;
        sizes.push(bytes as f64 / 1e6);
    }
    table.push(Figure {
        name: IDLE_NAME.into(),
        what: "one idle member: proportional set size of all its processes".into(),
        unit: "MB",
        comparison: Comparison::AtMost,
        target: 120.0,
        value: Some(sizes.iter().sum()),
        note: list(&sizes, 1),
    });
    Ok(())
}
