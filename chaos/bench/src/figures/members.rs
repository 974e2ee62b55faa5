//! Benchmarks of the program `etcd`: the pause of the switch, puts against stock etcd, and the cost
//! of an idle member. Unlike the adapters of the other benchmarks, members keep their stores on the
//! disk.

use std::time::Duration;

use anyhow::{Context, ensure};
use local_cluster::members::{Engine, Member, Program, Stock};
use local_cluster::{Deployment, Setup, Timers, build_peer, procfs};
use proto::etcd::kv_client::KvClient;
use proto::etcd::request_op::Request;
use proto::etcd::{PutRequest, RequestOp, TxnRequest};
use rand::RngCore;
use tokio::time::{Instant, sleep};

use super::tool::tool_puts;
use super::{Comparison, Figure, Plan, Table, list, median, print_step, range};

/// For each size of the database: its name, its bytes, and the longest pause in seconds. The target
/// for 1 GB is the default of `ETCD_SWITCH_PAUSE_MAX`.
const SWITCHES: [(&str, f64, f64); 2] = [("100mb", 1e8, 10.0), ("1gb", 1e9, 60.0)];
/// The size of a value in bytes, as of a small Kubernetes object. Half of it is random, so that it
/// compresses by half.
const VALUE_BYTES: usize = 1024;
/// Puts in one transaction of the filling. etcd allows 128.
const TXN_PUTS: u64 = 128;
/// How long a switch may take before the benchmark gives up.
const SWITCH_MAX: Duration = Duration::from_secs(600);
const CLIENTS: usize = 256;
/// How long a member is left idle before its memory is measured.
const IDLE: Duration = Duration::from_secs(5);
const IDLE_NAME: &str = "member_idle_memory";
const PUT_NAME: &str = "member_put_256_rate";

pub async fn measure(plan: &Plan, table: &mut Table) {
    for (size, bytes, target) in SWITCHES {
        let name = format!("member_switch_{size}_pause");
        if plan.wants(&[&name]) {
            let result = switch(plan, name, bytes, target, table).await;
            table.record_part(&format!("the switch with {size}"), result);
        }
    }
    if plan.wants(&[PUT_NAME]) {
        let result = puts(plan, table).await;
        table.record_part("puts on members", result);
    }
    if plan.wants(&[IDLE_NAME]) {
        let result = idle(plan, table).await;
        table.record_part("an idle member", result);
    }
}

fn three(plan: &Plan) -> anyhow::Result<Setup> {
    let stock = Stock::build(&plan.repository, "3.7")?.context("etcd could not be built here")?;
    Ok(Deployment::members(3)
        .timers(Timers::Production)
        .below(&plan.dir)
        .stock(stock)
        .flags(["--quota-backend-bytes=8589934592"]))
}

async fn switch(
    plan: &Plan,
    name: String,
    bytes: f64,
    target: f64,
    table: &mut Table,
) -> anyhow::Result<()> {
    print_step(format!(
        "three members of etcd with {:.0} MB switch to the journal",
        bytes / 1e6
    ));
    let members = three(plan)?.start_as(Program::Stock).await?;
    let (keys, bytes) = fill(&members[0], bytes).await?;
    members.set_variable("ETCD_SWITCH_AFTER", "5s");
    members.set_variable(
        "ETCD_SWITCH_PAUSE_MAX",
        &format!("{}s", SWITCH_MAX.as_secs()),
    );
    members.replace_all(Program::Ours).await?;
    let writer = members.record();
    writer.wait_for_write(&members[0]).await?;
    ensure!(
        members[0].engine().await == Some(Engine::Etcd),
        "the switch began before the first write"
    );
    let deadline = Instant::now() + SWITCH_MAX;
    while members[0].engine().await != Some(Engine::Journal) {
        ensure!(
            members[0].runs() && Instant::now() < deadline,
            "no switch; {}",
            members[0].log_end()
        );
        sleep(Duration::from_millis(200)).await;
    }
    let pause = writer.check(&members).await?.longest_pause().as_secs_f64();
    let estimate =
        estimate(&members[0].log_text()).context("the log has no estimate of the pause")?;
    let size = format!("{:.0} MB, {keys} keys", bytes / 1e6);
    table.push(Figure {
        name: name.into(),
        what:
            "three members switch from etcd to the journal: longest gap between acknowledged puts"
                .into(),
        unit: "s",
        comparison: Comparison::AtMost,
        target,
        value: Some(pause),
        note: format!("{size}; the members had estimated {estimate:.1} s"),
    });
    Ok(())
}

/// Writes keys until etcd's database has this size. Returns the number of keys, and the size.
async fn fill(member: &Member, bytes: f64) -> anyhow::Result<(u64, f64)> {
    let mut kv = KvClient::new(member.channel());
    let mut keys = 0;
    let put = |number: u64| {
        let mut value = vec![b' '; VALUE_BYTES];
        rand::rng().fill_bytes(&mut value[..VALUE_BYTES / 2]);
        let key = format!("/registry/configmaps/default/{number:09}").into();
        RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key,
                value: value.into(),
                ..Default::default()
            })),
        }
    };
    loop {
        // The size is read only now and then, because the metrics page is slow.
        for _ in 0..16 {
            kv.txn(TxnRequest {
                success: (keys..keys + TXN_PUTS).map(put).collect(),
                ..Default::default()
            })
            .await?;
            keys += TXN_PUTS;
        }
        let page = member.page("/metrics").await?.body;
        let size = page
            .lines()
            .find_map(|line| line.strip_prefix("etcd_mvcc_db_total_size_in_use_in_bytes "));
        let size: f64 = size.context("etcd reports no size")?.parse()?;
        if size >= bytes {
            return Ok((keys, size));
        }
    }
}

/// The last estimate of the pause in a member's log, in seconds.
fn estimate(log: &str) -> Option<f64> {
    let field =
        |line: &str| serde_json::from_str::<serde_json::Value>(line).ok()?["estimate_s"].as_f64();
    log.lines().rev().find_map(field)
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
