//! How fast `etcdctl snapshot save` downloads a database from an adapter and from an etcd member.

use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use local_cluster::members::Stock;
use local_cluster::{Deployment, build_peer};
use tokio::time::Instant;

use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use super::scene;

pub const NAMES: [&str; 1] = ["snapshot"];

const OBJECTS: u64 = 1_000_000;
const OBJECT_BYTES: usize = 1024;

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let (Some(member), Some(etcdctl)) = (
        Stock::build(&plan.repository, "3.7")?,
        build_peer(&plan.repository, "etcdctl")?,
    ) else {
        anyhow::bail!("etcd cannot be built here");
    };
    print_step(format!(
        "`etcdctl snapshot save` of {OBJECTS} objects of {OBJECT_BYTES} bytes"
    ));
    let theirs = saved(plan, scene::etcd(plan, &member).await?, &etcdctl).await?;
    let ours = saved(plan, scene::adapters(plan, 1).await?, &etcdctl).await?;
    table.push(Figure {
        name: NAMES[0].into(),
        what: "`etcdctl snapshot save` of a million objects of 1 KiB: MB/s, relative to an etcd member".into(),
        unit: "x",
        comparison: Comparison::AtLeast,
        target: 0.5,
        value: Some(ours.speed() / theirs.speed()),
        note: format!("{}; etcd {}", ours.describe(), theirs.describe()),
    });
    Ok(())
}

struct Saved {
    bytes: u64,
    seconds: Vec<f64>,
}

impl Saved {
    /// In MB/s.
    fn speed(&self) -> f64 {
        self.bytes as f64 / 1e6 / median(self.seconds.clone())
    }

    fn describe(&self) -> String {
        format!(
            "{:.0} MB in {} s, {:.0} MB/s",
            self.bytes as f64 / 1e6,
            range(&self.seconds, 1),
            self.speed()
        )
    }
}

async fn saved(plan: &Plan, scene: Deployment, etcdctl: &Path) -> anyhow::Result<Saved> {
    scene::fill(&scene, OBJECTS, OBJECT_BYTES).await?;
    let dir = plan.fresh("snapshot")?;
    let file = dir.path().join("snapshot.db");
    let mut seconds = Vec::new();
    for _ in 0..plan.pairs {
        let begun = Instant::now();
        let mut save = Command::new(etcdctl);
        save.args([
            "--command-timeout=10m",
            "--endpoints",
            &scene.endpoints()[0],
            "snapshot",
            "save",
        ])
        .arg(&file);
        let output = tokio::task::spawn_blocking(move || save.output()).await??;
        ensure!(
            output.status.success(),
            "etcdctl failed: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        seconds.push(begun.elapsed().as_secs_f64());
    }
    let bytes = file.metadata()?.len();
    scene.stop().await?;
    Ok(Saved { bytes, seconds })
}
