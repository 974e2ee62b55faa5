//! A store full of objects, on one machine: the memory that it takes, and the time of a list.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use local_cluster::members::Stock;
use local_cluster::{Deployment, Options, procfs};
use tokio::time::sleep;

use super::super::adapters::scene;
use super::super::side::{Rounds, Side, stock};
use super::super::{Comparison, Figure, Plan, Table, median, print_step, range, ratios};
use super::churn::Churn;

const MEMORY: &str = "objects_memory";
const LIST: &str = "objects_list";

/// What a store is filled with.
struct StoredObjects {
    what: &'static str,
    count: u64,
    /// Further flags of `churn fill`.
    flags: &'static str,
}

const GIGABYTES: [StoredObjects; 3] = [
    StoredObjects {
        what: "1 KB",
        count: 1_000_000,
        flags: "--value-bytes=1000",
    },
    StoredObjects {
        what: "10 KB",
        count: 100_000,
        flags: "--value-bytes=10000",
    },
    StoredObjects {
        what: "10 KB, encrypted",
        count: 100_000,
        flags: "--value-bytes=10000 --encrypt",
    },
];
const LISTED: [StoredObjects; 2] = [
    StoredObjects {
        what: "200,000 of 1 KB",
        count: 200_000,
        flags: "--value-bytes=1000",
    },
    StoredObjects {
        what: "50,000 of 10 KB",
        count: 50_000,
        flags: "--value-bytes=10000",
    },
];
/// An API server begins with pages of the first size, and doubles them up to the second.
const PAGES: [u32; 2] = [500, 10_000];
/// In this time, the servers flush their stores, and return the memory of the load.
const REST_BEFORE_MEMORY: Duration = Duration::from_secs(75);
/// In this time, our servers finish the checkpoint that the load has caused.
const REST_BEFORE_LISTS: Duration = Duration::from_secs(10);

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    if !plan.wants(&[MEMORY, LIST]) {
        return Ok(());
    }
    let stock = stock(plan)?;
    let churn = Churn::prepare(&plan.repository, &stock).await?;
    for objects in GIGABYTES.iter().filter(|_| plan.wants(&[MEMORY])) {
        let machines = start_filled(plan, &stock, &churn, objects).await?;
        sleep(REST_BEFORE_MEMORY).await;
        compare_memory(&machines, objects, table)?;
    }
    for objects in LISTED.iter().filter(|_| plan.wants(&[LIST])) {
        let machines = start_filled(plan, &stock, &churn, objects).await?;
        sleep(REST_BEFORE_LISTS).await;
        for page in PAGES {
            let mut seconds = Rounds::new();
            for side in Side::ROUND.repeat(plan.pairs) {
                let report = churn.list(&machines[&side], page).await?;
                ensure!(report.objects == objects.count, "a list gave {report:?}");
                seconds.push(side, report.seconds);
            }
            let case = format!("{} in pages of {page}", objects.what);
            compare_lists(&seconds, &case, table);
        }
    }
    Ok(())
}

/// One machine of each deployment. A standalone cluster has a node and an adapter.
async fn start_filled(
    plan: &Plan,
    stock: &Stock,
    churn: &Churn,
    objects: &StoredObjects,
) -> anyhow::Result<BTreeMap<Side, Deployment>> {
    let mut machines = BTreeMap::new();
    for side in Side::ROUND {
        print_step(format!("{}: objects, {}", side.name(), objects.what));
        let setup = match side {
            Side::DropIn | Side::Etcd => scene::members_setup(plan, stock, 1),
            Side::Standalone => scene::adapter_setup(plan, 1).nodes(Options {
                nodes: Some(1),
                ..Options::default()
            }),
        };
        let machine = side.start(setup).await?;
        churn.fill(&machine, objects.count, objects.flags).await?;
        machines.insert(side, machine);
    }
    Ok(machines)
}

fn compare_lists(seconds: &Rounds<f64>, case: &str, table: &mut Table) {
    let etcd = seconds.of(Side::Etcd);
    for side in Side::OURS {
        let ours = seconds.of(side);
        let ratios = ratios(ours, etcd);
        table.push(Figure {
            name: LIST.into(),
            case: format!("{}, {case}", side.name()).into(),
            what: "one server, keys written in a random order: seconds of a list, relative to etcd"
                .into(),
            unit: "x",
            comparison: Comparison::AtMost,
            target: 1.0,
            note: format!(
                "{}; {:.2}, etcd {:.2}",
                range(&ratios, 2),
                median(ours.to_vec()),
                median(etcd.to_vec())
            ),
            value: Some(median(ratios)),
        });
    }
}

fn compare_memory(
    machines: &BTreeMap<Side, Deployment>,
    objects: &StoredObjects,
    table: &mut Table,
) -> anyhow::Result<()> {
    let etcd = MemoryUse::of(&machines[&Side::Etcd])?;
    for side in Side::OURS {
        let ours = MemoryUse::of(&machines[&side])?;
        table.push(Figure {
            name: MEMORY.into(),
            case: format!("{}, {}", side.name(), objects.what).into(),
            what: "one machine at rest with 1 GB of values: anonymous memory plus the store's files, relative to etcd"
                .into(),
            unit: "x",
            comparison: Comparison::Below,
            target: 1.0,
            value: Some(ours.total() / etcd.total()),
            note: format!("{}; etcd {}", ours.describe(), etcd.describe()),
        });
    }
    Ok(())
}

/// Mapped files count only once, as the store.
struct MemoryUse {
    anonymous_bytes: u64,
    store_bytes: u64,
}

impl MemoryUse {
    fn of(machine: &Deployment) -> anyhow::Result<MemoryUse> {
        let nodes = machine.nodes().iter().filter_map(|node| node.pid());
        let pids = machine[0].pids().into_iter().chain(nodes);
        let anonymous_bytes: Option<u64> = pids.map(procfs::anonymous_bytes).sum();
        Ok(MemoryUse {
            anonymous_bytes: anonymous_bytes.context("a server has ended")?,
            store_bytes: store_bytes(&machine[0].data_dir())?,
        })
    }

    fn total(&self) -> f64 {
        (self.anonymous_bytes + self.store_bytes) as f64
    }

    fn describe(&self) -> String {
        let anonymous = self.anonymous_bytes / 1_000_000;
        let store = self.store_bytes / 1_000_000;
        format!("{anonymous} + {store} MB")
    }
}

/// The space of RocksDB's tables and of etcd's database below a directory. Logs do not count.
fn store_bytes(dir: &Path) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            bytes += store_bytes(&path)?;
        } else if path.ends_with("snap/db") || path.extension().is_some_and(|it| it == "sst") {
            bytes += path.metadata()?.blocks() * 512;
        }
    }
    Ok(bytes)
}
