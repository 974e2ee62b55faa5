//! How long writes take to work again after two of three disks are lost, counted from
//! `recover --yes`.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use local_cluster::{Client, Recorder, Workload};
use proto::etcd::RangeRequest;
use tokio::time::{sleep, timeout};

use super::super::{Comparison, Figure, Plan, Table, print_step};
use super::scene;

pub const NAME: &str = "recover";

const OBJECTS: u64 = 1_000_000;
const OBJECT_BYTES: usize = 1024;
/// How long a client writes before the disks are lost.
const WRITING: Duration = Duration::from_secs(2);
const PUT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(20);
const RECOVERY_MAX: Duration = Duration::from_secs(1800);

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    print_step(format!(
        "two of three disks are lost, with {OBJECTS} objects of {OBJECT_BYTES} bytes"
    ));
    let scene = scene::adapters(plan, 1).await?;
    scene::fill(&scene, OBJECTS, OBJECT_BYTES).await?;
    let adapter = &scene[0];
    let mut client = scene.client(0);
    let objects = count_objects(&mut client).await?;

    let workload = Workload {
        pause: Duration::ZERO,
        timeout: PUT_TIMEOUT,
        value_bytes: OBJECT_BYTES,
        ..Workload::default()
    };
    let recorder = Recorder::start(&scene, workload);
    let lost = &scene.cluster().nodes()[..2];
    sleep(WRITING).await;
    lost.iter().for_each(|node| node.kill9());
    let writes = recorder.end().await;
    for node in lost {
        node.wipe()?;
        node.start()?;
    }

    // The wait for evidence is no part of the figure. The nodes still wait for three elections, and
    // that counts.
    let mut command = scene.tool(
        "etcd-adapter",
        &[
            "recover",
            "--yes",
            "--wait=0s",
            "--work-dir",
            &scene.path(""),
        ],
    );
    // On an installed machine, /etc/default/journal names the adapters.
    command.arg(format!("--endpoints={}", adapter.endpoint()));
    let began = Instant::now();
    let recovery = scene.spawn(command)?;
    let until_printed =
        async |text: &str| recovery.wait_printed(text).await.map(|()| Instant::now());
    let recovering = async {
        let read = until_printed("Plan:").await?;
        let formed = until_printed("writing").await?;
        let published = until_printed("is recovered").await?;
        let printed = recovery.printed();
        print_step(&printed);
        while !matches!(
            timeout(PUT_TIMEOUT, client.put("after", vec![b'v'; OBJECT_BYTES])).await,
            Ok(Ok(_))
        ) {
            sleep(POLL).await;
        }
        let source = if printed.contains("from the node") {
            "the survivor's log"
        } else {
            "the adapter"
        };
        let times = [
            read - began,
            formed - read,
            published - formed,
            published.elapsed(),
        ];
        anyhow::Ok((source, times.map(|time| time.as_secs_f64())))
    };
    let (source, times @ [read, formed, written, loaded]) = timeout(RECOVERY_MAX, recovering)
        .await
        .context("writes do not work again")??;
    let acknowledged = writes.acknowledged();
    let missing =
        objects.abs_diff(count_objects(&mut client).await?) + writes.lost(adapter).await? as u64;
    ensure!(
        missing == 0,
        "{missing} of {objects} objects and {acknowledged} acknowledged writes are missing"
    );
    scene.stop().await?;
    table.push(Figure {
        name: NAME.into(),
        case: "".into(),
        what: "two of three disks are lost, with a million objects of 1 KiB: from --yes to the first write".into(),
        unit: "s",
        comparison: Comparison::AtMost,
        target: 55.0,
        value: Some(times.iter().sum()),
        note: format!(
            "{read:.1} s to read {source}, {formed:.1} s to form, {written:.1} s to write, {loaded:.1} s to load"
        ),
    });
    Ok(())
}

async fn count_objects(client: &mut Client) -> anyhow::Result<i64> {
    let key = "/registry/".into();
    let range_end = "/registry0".into();
    let request = RangeRequest {
        key,
        range_end,
        count_only: true,
        ..RangeRequest::default()
    };
    Ok(client.kv.range(request).await?.into_inner().count)
}
