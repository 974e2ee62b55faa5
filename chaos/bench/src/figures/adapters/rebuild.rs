//! How long writes take to work again after two of three disks are lost, counted from when the fence holds.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use local_cluster::{Process, sibling_program};
use proto::etcd::kv_client::KvClient;
use proto::etcd::{PutRequest, RangeRequest};
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use super::super::{Comparison, Figure, Plan, Table, print_step};
use super::scene::Scene;

pub const NAMES: [&str; 2] = ["rebuild", "rebuild_missing"];

const OBJECTS: u64 = 1_000_000;
const OBJECT_BYTES: usize = 1024;
/// How long a client writes before the disks are lost.
const WRITING: Duration = Duration::from_secs(2);
const PUT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(20);
const REBUILD_MAX: Duration = Duration::from_secs(1800);

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    print_step(format!("two of three disks are lost, with {OBJECTS} objects of {OBJECT_BYTES} bytes"));
    let scene = Scene::adapters(plan, 1).await?;
    scene.fill(OBJECTS, OBJECT_BYTES).await?;
    let Scene::Adapters { cluster, .. } = &scene else { bail!("etcd has no rebuild") };
    let adapter = scene.endpoints().remove(0);
    let mut kv = KvClient::new(Endpoint::from_shared(format!("http://{adapter}"))?.connect_lazy());
    let objects = count(&mut kv, "\0", "\0").await?;

    let (mut acknowledged, lost) = (0, &cluster.nodes()[..2]);
    let writing = async {
        while put(&mut kv, format!("~written/{acknowledged:09}")).await {
            acknowledged += 1;
        }
    };
    let killing = async {
        sleep(WRITING).await;
        lost.iter().for_each(|node| node.kill9());
    };
    tokio::join!(writing, killing);
    for node in lost {
        node.wipe()?;
        node.start()?;
    }

    let dir = plan.fresh("rebuild")?;
    let (mut command, log) = (Command::new(sibling_program("etcd-adapter")?), dir.path().join("log"));
    command.args(["rebuild", "--fence=true", "--wait=5s", "--endpoints", &adapter, "--work-dir"]).arg(dir.path());
    command.arg(format!("--journal-endpoints={}", cluster.endpoints().join(",")));
    let mut rebuild = Process::spawn(command, &log)?;
    let mut until_printed = async |text: &str| loop {
        let (ended, printed) = (rebuild.ended(), std::fs::read_to_string(&log)?);
        if printed.contains(text) {
            return Ok((Instant::now(), printed));
        }
        ensure!(ended.is_none(), "the rebuild has failed: {printed}");
        sleep(POLL).await;
    };
    let rebuilding = async {
        let (fenced, _) = until_printed("the fence holds").await?;
        let (read, _) = until_printed("writing").await?;
        let (published, printed) = until_printed("is rebuilt").await?;
        print_step(&printed);
        while !put(&mut kv, "~~after".into()).await {
            sleep(POLL).await;
        }
        let source = if printed.contains("from the log") { "the survivor's log" } else { "the adapter" };
        anyhow::Ok((source, [read - fenced, published - read, published.elapsed()].map(|time| time.as_secs_f64())))
    };
    let (source, times @ [read, written, loaded]) =
        timeout(REBUILD_MAX, rebuilding).await.context("writes do not work again")??;
    // The last put had no answer, and may or may not be there.
    let found = count(&mut kv, "\0", &format!("~written/{acknowledged:09}")).await?;
    scene.stop().await?;
    table.push(Figure {
        name: NAMES[0].into(),
        what: "two of three disks are lost, with a million objects of 1 KiB: from the fence to the first write".into(),
        unit: "s",
        comparison: Comparison::AtMost,
        target: 60.0,
        value: Some(times.iter().sum()),
        note: format!("{read:.1} s to read {source}, {written:.1} s to write, {loaded:.1} s until the adapter serves"),
    });
    table.push(Figure {
        name: NAMES[1].into(),
        what: "objects and acknowledged writes that are missing after that rebuild".into(),
        unit: "keys",
        comparison: Comparison::AtMost,
        target: 0.0,
        value: Some((objects + acknowledged).abs_diff(found) as f64),
        note: format!("{objects} objects, and {acknowledged} writes until the disks were lost"),
    });
    Ok(())
}

async fn put(kv: &mut KvClient<Channel>, key: String) -> bool {
    let request = PutRequest { key: key.into(), value: vec![b'v'; OBJECT_BYTES].into(), ..PutRequest::default() };
    timeout(PUT_TIMEOUT, kv.put(request)).await.is_ok_and(|answer| answer.is_ok())
}

async fn count(kv: &mut KvClient<Channel>, from: &str, to: &str) -> anyhow::Result<i64> {
    let (key, range_end) = (from.to_owned().into(), to.to_owned().into());
    Ok(kv.range(RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() }).await?.into_inner().count)
}
