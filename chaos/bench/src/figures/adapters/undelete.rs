//! How long an undelete of one namespace takes in a large store, while other clients write.

use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use local_cluster::{Recorder, Workload};
use proto::etcd::{DeleteRangeRequest, RangeRequest};

use super::super::{Comparison, Figure, Plan, Table, print_step};
use super::scene;

pub const NAME: &str = "undelete";

const OBJECTS: u64 = 1_000_000;
const DELETED: i64 = 1000;
const OBJECT_BYTES: usize = 1024;

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let objects = OBJECTS * u64::from(plan.large_percent) / 100;
    print_step(format!(
        "{DELETED} objects are deleted, among {objects} of {OBJECT_BYTES} bytes"
    ));
    let scene = scene::adapters(plan, 1).await?;
    scene::fill(&scene, objects, OBJECT_BYTES).await?;
    let mut client = scene.client(0);
    let object = |namespace: &str, name: &str| {
        let metadata = format!(r#"{{"namespace":"{namespace}","name":"{name}","uid":"{name}"}}"#);
        format!(
            r#"{{"apiVersion":"v1","kind":"Any","metadata":{metadata},"data":"{}"}}"#,
            "v".repeat(OBJECT_BYTES)
        )
    };
    client
        .put("/registry/namespaces/shop", object("", "shop"))
        .await?;
    for number in 0..DELETED {
        client
            .put(
                &format!("/registry/limitranges/shop/{number}"),
                object("shop", &number.to_string()),
            )
            .await?;
    }
    let key = "/registry/limitranges/shop/";
    let range_end = "/registry/limitranges/shop0";
    let delete = DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..Default::default()
    };
    client.kv.delete_range(delete).await?;

    let workload = Workload {
        clients: 8,
        timeout: Duration::from_secs(10),
        ..Workload::default()
    };
    let recorder = Recorder::start(&scene, workload);
    let undelete = |flags: &[&str]| {
        let mut command = scene.tool(
            "etcd-adapter",
            &["undelete", "--namespace=shop", "--unverified"],
        );
        command
            .args([
                "--work-dir",
                &scene.path(""),
                "--endpoints",
                &scene[0].endpoint().to_string(),
            ])
            .args(flags);
        scene.spawn(command)
    };
    let began = Instant::now();
    let dry_run = undelete(&[])?
        .finish()
        .await
        .unwrap_or_else(|printed| printed);
    let proposed_s = began.elapsed().as_secs_f64();
    let command = dry_run
        .lines()
        .find(|line| line.starts_with("To carry this out: "));
    let command =
        command.with_context(|| format!("the dry run has proposed no moment: {dry_run}"))?;
    let mut flags: Vec<_> = command.split(' ').skip_while(|it| *it != "--at").collect();
    // No kube-controller-manager runs here.
    flags.push("--restarted");
    let began = Instant::now();
    let running = undelete(&flags)?;
    running.wait_printed("The final check").await?;
    let written_s = began.elapsed().as_secs_f64();
    running.finish().await.map_err(|printed| anyhow!(printed))?;

    let writes = recorder.check(&scene).await?;
    let count = RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        count_only: true,
        ..Default::default()
    };
    let back = client.kv.range(count).await?.into_inner().count;
    anyhow::ensure!(back == DELETED, "only {back} objects are back");
    anyhow::ensure!(
        writes.failed() == 0,
        "puts of other clients failed: {writes}"
    );
    scene.stop().await?;
    table.push(Figure {
        name: NAME.into(),
        case: "".into(),
        what: format!(
            "1,000 deleted objects among {objects} of 1 KiB: from --yes until all are written"
        )
        .into(),
        unit: "s",
        comparison: Comparison::AtMost,
        target: 30.0,
        value: Some(written_s),
        note: format!("the dry run that proposed the moment took {proposed_s:.1} s"),
    });
    Ok(())
}
