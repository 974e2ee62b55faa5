//! What clients notice when all three members are slow in the same way: late writes, elections,
//! and watches that end.
//!
//! Our members and those of stock etcd run at the same time, so that other work on the machine
//! disturbs both alike. The loads are light, and leave the processors mostly idle.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context;
use futures::future::try_join_all;
use futures::{StreamExt, stream};
use local_cluster::members::{Program, Stock};
use local_cluster::{Channel, CpuQuota, Deployment, Setup, SlowSyncs};
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{WatchCreateRequest, WatchRequest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataValue;

use super::open_loop::{self, Load};
use super::{Comparison, Figure, Plan, Table, median, print_step, range, worst};

/// A write counts if it is acknowledged within this time.
const IN_TIME: Duration = Duration::from_secs(5);
const MILLICORES: u32 = 25;
const SYNC: Duration = Duration::from_millis(1500);
const STALL: Duration = Duration::from_secs(5);
const ROUND_TRIP: Duration = Duration::from_millis(200);
/// The pause before a client opens an ended watch again.
const REOPEN_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Cpu,
    Syncs,
    Stall,
    Far,
}

/// What clients notice of a fault.
#[derive(Debug, Clone, Copy)]
enum Count {
    Writes,
    Elections,
    Watches,
}

impl Fault {
    fn name(self) -> &'static str {
        match self {
            Fault::Cpu => "all_slow_cpu",
            Fault::Syncs => "all_slow_syncs",
            Fault::Stall => "all_slow_stall",
            Fault::Far => "all_slow_far",
        }
    }

    /// The counts that have a target under this fault. Each is a case of its figure.
    fn counts(self) -> &'static [Count] {
        match self {
            Fault::Cpu => &[Count::Writes, Count::Elections],
            Fault::Syncs => &[Count::Writes, Count::Elections, Count::Watches],
            Fault::Stall | Fault::Far => &[Count::Elections, Count::Watches],
        }
    }

    fn describe(self) -> &'static str {
        match self {
            Fault::Cpu => "3 members with 25 millicores each",
            Fault::Syncs => "3 members whose syncs take 1.5 s",
            Fault::Stall => "3 members whose disks all stall once for 5 s",
            Fault::Far => "3 members with a round trip of 200 ms between them",
        }
    }

    fn with_load(self) -> String {
        format!(
            "{}, and on each {} puts and as many gets a second, and a watch that requires a leader",
            self.describe(),
            self.rate()
        )
    }

    /// The puts, and also the gets, that each member receives in a second. Under the quota, etcd
    /// keeps up with three, but not with ten.
    fn rate(self) -> u32 {
        if self == Fault::Cpu { 3 } else { 10 }
    }

    /// Fails with the reason if this machine cannot inject the fault.
    fn check_machine(self) -> anyhow::Result<()> {
        match self {
            Fault::Cpu => CpuQuota::new(MILLICORES).map(drop),
            Fault::Syncs | Fault::Stall => SlowSyncs::build().map(drop),
            Fault::Far => Ok(()),
        }
    }
}

/// What one cluster did during one fault.
struct Run {
    /// The percentage of writes that were acknowledged in time.
    writes: f64,
    /// The longest time in which one client had no write acknowledged, in seconds.
    gap: f64,
    /// The terms that began, in all Raft groups together. An election without a winner counts too.
    elections: f64,
    watches_ended: f64,
}

pub async fn measure(plan: &Plan, table: &mut Table) {
    for fault in [Fault::Cpu, Fault::Syncs, Fault::Stall, Fault::Far] {
        if plan.wants(&[fault.name()]) {
            let result = compare(plan, fault, table).await;
            table.record_part(fault.describe(), result);
        }
    }
}

async fn compare(plan: &Plan, fault: Fault, table: &mut Table) -> anyhow::Result<()> {
    fault.check_machine()?;
    let stock = Stock::build(&plan.repository, "3.7")?.context("etcd could not be built here")?;
    let setup = Deployment::drop_in(3)
        .tls()
        .product_defaults()
        .below(&plan.dir)
        .stock(stock);
    let mut ours = Vec::new();
    let mut etcd = Vec::new();
    for number in 1..=plan.pairs {
        let what = fault.describe();
        print_step(format!("pair {number} of {}: {what}", plan.pairs));
        let (our_scene, etcd_scene) = tokio::try_join!(
            Scene::start(setup.clone(), Program::Ours, fault),
            Scene::start(setup.clone(), Program::Stock, fault),
        )?;
        let (our_run, etcd_run) = tokio::try_join!(our_scene.run(plan), etcd_scene.run(plan))?;
        ours.push(our_run);
        etcd.push(etcd_run);
    }
    for count in fault.counts() {
        table.push(figure(fault, *count, &ours, &etcd));
    }
    Ok(())
}

fn figure(fault: Fault, count: Count, ours: &[Run], etcd: &[Run]) -> Figure {
    let both = |value: fn(&Run) -> f64| {
        [ours, etcd].map(|runs| runs.iter().map(value).collect::<Vec<_>>())
    };
    let never = |case: &'static str, [ours, etcd]: [Vec<f64>; 2]| Figure {
        name: fault.name().into(),
        case: case.into(),
        what: fault.with_load().into(),
        unit: "",
        comparison: Comparison::AtMost,
        target: 0.0,
        value: Some(worst(&ours)),
        note: format!("{}; etcd {}", range(&ours, 0), range(&etcd, 0)),
    };
    match count {
        Count::Writes => writes_figure(fault, both(|run| run.writes), both(|run| run.gap)),
        Count::Elections => never("elections", both(|run| run.elections)),
        Count::Watches => never("ended watches", both(|run| run.watches_ended)),
    }
}

fn writes_figure(
    fault: Fault,
    [our_writes, etcd_writes]: [Vec<f64>; 2],
    [our_gaps, etcd_gaps]: [Vec<f64>; 2],
) -> Figure {
    let target = if fault == Fault::Cpu {
        99.0
    } else {
        median(etcd_writes.clone())
    };
    Figure {
        name: fault.name().into(),
        case: "puts within 5 s".into(),
        what: fault.with_load().into(),
        unit: "%",
        comparison: Comparison::AtLeast,
        target,
        value: Some(median(our_writes.clone())),
        note: format!(
            "{}, longest gap {} s; etcd {}, longest gap {} s",
            range(&our_writes, 1),
            range(&our_gaps, 1),
            range(&etcd_writes, 1),
            range(&etcd_gaps, 1)
        ),
    }
}

/// Three members that are ready for a fault.
struct Scene {
    members: Deployment,
    fault: Fault,
    /// Present for the faults of disks.
    syncs: Option<SlowSyncs>,
}

impl Scene {
    async fn start(setup: Setup, program: Program, fault: Fault) -> anyhow::Result<Scene> {
        let (setup, syncs) = match fault {
            Fault::Cpu => (setup, None),
            Fault::Syncs | Fault::Stall => (setup, Some(SlowSyncs::build()?)),
            Fault::Far => (setup.zones(ROUND_TRIP), None),
        };
        let members = setup.prepare().await?;
        for member in members.iter() {
            member.install(program)?;
            if let Some(syncs) = &syncs {
                syncs.attach(member);
            }
        }
        members.start().await?;
        Ok(Scene {
            members,
            fault,
            syncs,
        })
    }

    async fn run(self, plan: &Plan) -> anyhow::Result<Run> {
        let members = &self.members;
        let ended = Arc::new(AtomicUsize::new(0));
        let mut watches = JoinSet::new();
        let mut loads = Vec::new();
        for member in members.iter() {
            watches.spawn(watch(member.channel(), ended.clone()));
            loads.push(Load::start(member, self.fault.rate()));
        }
        sleep(Duration::from_secs(plan.warm_up_s)).await;
        let terms_before = members.terms().await?;
        ended.store(0, Ordering::Relaxed);

        let began = Instant::now();
        let quotas = self.inject().await?;
        sleep(Duration::from_secs(plan.duration_s).saturating_sub(began.elapsed())).await;
        // The fault lasts until the last writes are answered or late, so that its end helps none.
        let writes = loads.into_iter().map(|load| load.writes(began, IN_TIME));
        let writes = try_join_all(writes).await?;
        drop(quotas);
        self.delay_syncs(Duration::ZERO)?;

        members.wait_ready().await?;
        let terms = members.terms().await?;
        let rise = |(group, before): (_, &u64)| {
            terms
                .get(group)
                .map_or(0, |now| now.saturating_sub(*before))
        };
        let elections: u64 = terms_before.iter().map(rise).sum();
        let sent: usize = writes.iter().map(|writes| writes.sent).sum();
        let in_time: usize = writes.iter().map(|writes| writes.in_time).sum();
        let gap = writes.iter().map(|writes| writes.gap).max();
        Ok(Run {
            writes: 100.0 * in_time as f64 / sent as f64,
            gap: gap.unwrap_or_default().as_secs_f64(),
            elections: elections as f64,
            watches_ended: ended.load(Ordering::Relaxed) as f64,
        })
    }

    /// Begins the fault. Returns the quotas, which hold until they are dropped.
    async fn inject(&self) -> anyhow::Result<Vec<CpuQuota>> {
        let mut quotas = Vec::new();
        match self.fault {
            Fault::Cpu => {
                for member in self.members.iter() {
                    let quota = CpuQuota::new(MILLICORES)?;
                    quota.apply_to(member)?;
                    quotas.push(quota);
                }
            }
            Fault::Syncs => self.delay_syncs(SYNC)?,
            Fault::Stall => {
                self.delay_syncs(STALL)?;
                sleep(STALL).await;
                self.delay_syncs(Duration::ZERO)?;
            }
            // The members have been far apart since their start.
            Fault::Far => {}
        }
        Ok(quotas)
    }

    fn delay_syncs(&self, by: Duration) -> anyhow::Result<()> {
        self.syncs.iter().try_for_each(|syncs| syncs.delay(by))
    }
}

/// Watches the load's key, and requires a leader, as kube-apiserver does. Counts each end of the
/// watch, and each attempt to open it that fails.
async fn watch(channel: Channel, ended: Arc<AtomicUsize>) {
    let mut client = WatchClient::new(channel);
    loop {
        let create = WatchCreateRequest {
            key: open_loop::KEY.into(),
            ..Default::default()
        };
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let mut request = tonic::Request::new(stream::iter([create]).chain(stream::pending()));
        request
            .metadata_mut()
            .insert("hasleader", MetadataValue::from_static("true"));
        if let Ok(mut responses) = client.watch(request).await {
            while let Ok(Some(response)) = responses.get_mut().message().await
                && !response.canceled
            {}
        }
        ended.fetch_add(1, Ordering::Relaxed);
        sleep(REOPEN_AFTER).await;
    }
}
