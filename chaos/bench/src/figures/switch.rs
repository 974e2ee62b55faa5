//! Benchmarks of the switch from a large etcd to the journal, and of the rollback. Each size has
//! one run.

use std::time::Duration;

use anyhow::{Context, ensure};
use local_cluster::members::{Engine, Program};
use local_cluster::{Client, Deployment, Recorder, Workload, Written};
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{CompactionRequest, StatusRequest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::side::stock;
use super::{Comparison, Figure, Plan, Table, print_step};
use crate::seed;

/// The size of etcd's database in GB, and the target for the longest gap in seconds.
const SIZES: [(u64, f64); 2] = [(1, 5.0), (4, 8.0)];
const WHAT: &str = "3 members with TLS switch from etcd to the journal and back, under puts of 4 and 30 KB: \
                    longest wait of a client. Harm counts the elections and failed puts before etcd stops";
/// The default of an API server's `--etcd-compaction-interval`.
const COMPACT_EVERY: Duration = Duration::from_secs(300);
/// `ETCD_SWITCH_AFTER` is the only setting of a migration that is not the default, because it only
/// delays the attempt. This value lets the load begin first.
const SWITCH_AFTER: &str = "15s";
/// `ETCD_SWITCH_PAUSE_MAX` for the rollback, whose pause grows with the database.
const BACK_PAUSE_MAX: &str = "30m";
/// How long stock etcd may take to read its database at its start.
const START_MAX: Duration = Duration::from_secs(600);
/// The pause between two puts of one client. The six clients then write up to 100 objects a second.
const PUT_PAUSE: Duration = Duration::from_millis(60);
/// How long a client waits for an answer. It is above etcd's own limit of 7 s, so that a slow put
/// counts as a gap, and not as a failure.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// The number of keys that the clients of one size overwrite, so that compactions have work to do.
const KEYS: usize = 500;
/// Interval between two questions whether etcd still serves.
const ASK_EVERY: Duration = Duration::from_millis(100);

pub async fn measure(plan: &Plan, table: &mut Table) {
    for (gigabytes, target) in SIZES {
        let run = Run {
            plan,
            gigabytes,
            target,
        };
        if plan.wants(&[&run.name()]) {
            let result = run.measure(table).await;
            table.record_part(&format!("the switch with {gigabytes} GB"), result);
        }
    }
}

struct Run<'a> {
    plan: &'a Plan,
    gigabytes: u64,
    target: f64,
}

impl Run<'_> {
    fn name(&self) -> String {
        format!("member_switch_{}gb", self.gigabytes)
    }

    async fn measure(&self, table: &mut Table) -> anyhow::Result<()> {
        let bytes = self.gigabytes * 1_000_000_000 * u64::from(self.plan.large_percent) / 100;
        print_step(format!(
            "three members of etcd get {} MB each",
            bytes / 1_000_000
        ));
        let members = Deployment::drop_in(3)
            .product_defaults()
            .below(&self.plan.dir)
            .stock(stock(self.plan)?)
            .tls()
            .flags([seed::QUOTA])
            .variable("ETCD_ENGINE", "journal")
            .variable("ETCD_SWITCH_AFTER", SWITCH_AFTER)
            .prepare()
            .await?;
        let seed = seed::restore(&members, bytes).await?;
        members.iter().try_for_each(|member| member.start())?;
        for member in members.iter() {
            member.wait_ready_within(START_MAX).await?;
        }
        let size = format!("{} MB, {} objects", seed.bytes / 1_000_000, seed.objects);
        self.way_in(&members, &size, table).await?;
        self.rollback(&members, &size, table).await
    }

    async fn way_in(
        &self,
        members: &Deployment,
        size: &str,
        table: &mut Table,
    ) -> anyhow::Result<()> {
        print_step("they switch to the journal");
        let began = Instant::now();
        let load = Load::start(members, Engine::Etcd).await?;
        let (etcd, ()) = tokio::try_join!(
            until_etcd_has_stopped(members),
            members.wait_switch(Engine::Journal)
        )?;
        let took = began.elapsed().as_secs();
        let written = load.check(members).await?;
        let failed: usize = written.iter().map(Written::failed).sum();
        let before_stop = |it: &Written| it.failed_before(etcd.served_at);
        let failed_on_etcd: usize = written.iter().map(before_stop).sum();
        let acknowledged: usize = written.iter().map(Written::acknowledged).sum();
        table.push(Figure {
            name: self.name().into(),
            case: "migration".into(),
            what: WHAT.into(),
            unit: "s",
            comparison: Comparison::AtMost,
            target: self.target,
            value: Some(longest_wait(&written)),
            note: format!("{size}; switched after {took} s, and {acknowledged} puts"),
        });
        table.push(Figure {
            name: self.name().into(),
            case: "harm".into(),
            what: WHAT.into(),
            unit: "",
            comparison: Comparison::AtMost,
            target: 0.0,
            value: Some(etcd.elections as f64 + failed_on_etcd as f64),
            note: format!(
                "{} elections, {failed_on_etcd} failed puts; from the stop on, {} more failed",
                etcd.elections,
                failed - failed_on_etcd
            ),
        });
        Ok(())
    }

    async fn rollback(
        &self,
        members: &Deployment,
        size: &str,
        table: &mut Table,
    ) -> anyhow::Result<()> {
        print_step("they switch back to etcd");
        // The three members share one disk, and the rollback needs the space of these backups.
        for member in members.iter() {
            std::fs::remove_dir_all(member.data_dir().join("member/etcd-before"))
                .context("cannot delete etcd's old files")?;
        }
        members.set_variable("ETCD_ENGINE", "etcd");
        members.set_variable("ETCD_SWITCH_PAUSE_MAX", BACK_PAUSE_MAX);
        members.replace_all(Program::Ours).await?;
        let began = Instant::now();
        let load = Load::start(members, Engine::Journal).await?;
        members.wait_switch(Engine::Etcd).await?;
        let took = began.elapsed().as_secs();
        let written = load.check(members).await?;
        table.push(Figure {
            name: self.name().into(),
            case: "rollback".into(),
            what: WHAT.into(),
            unit: "s",
            comparison: Comparison::NoTarget,
            target: 0.0,
            value: Some(longest_wait(&written)),
            note: format!("{size}; switched after {took} s"),
        });
        Ok(())
    }
}

/// Each member has one client for the smallest objects, and one for the largest.
struct Load {
    recorders: [Recorder; 2],
    _compactor: JoinSet<()>,
}

impl Load {
    /// Fails unless every client has had an acknowledgement while `engine` still served.
    async fn start(members: &Deployment, engine: Engine) -> anyhow::Result<Load> {
        let recorders = seed::OBJECT_BYTES.map(|bytes| {
            let workload = Workload {
                pause: PUT_PAUSE,
                timeout: ANSWER_MAX,
                value_bytes: bytes as usize,
                keys: Some(KEYS),
                ..Workload::default()
            };
            Recorder::start(members, workload)
        });
        let mut compactor = JoinSet::new();
        compactor.spawn(compact(members.client(0)));
        for member in members.iter() {
            for recorder in &recorders {
                recorder.wait_for_write(member).await?;
            }
        }
        ensure!(
            members[0].engine().await == Some(engine),
            "the switch began before the first write"
        );
        Ok(Load {
            recorders,
            _compactor: compactor,
        })
    }

    /// Ends the load. Fails if a member lacks an acknowledged put.
    async fn check(self, members: &Deployment) -> anyhow::Result<[Written; 2]> {
        let [small, large] = self.recorders;
        let (small, large) = tokio::try_join!(small.check(members), large.check(members))?;
        Ok([small, large])
    }
}

/// In seconds. It is the wait of a single client, so a stall of only one member counts too.
fn longest_wait(written: &[Written]) -> f64 {
    let longest = written.iter().map(Written::longest_wait).max();
    longest.unwrap_or_default().as_secs_f64()
}

/// Compacts as an API server does: each time to the revision of the time before. The first
/// compaction comes at once, because a running cluster has been compacted before.
async fn compact(mut client: Client) {
    let mut previous = None;
    loop {
        // As in an API server, a call that fails is not repeated before the next interval.
        if let Ok(revision) = client.put("compact_rev_key", "").await {
            let request = CompactionRequest {
                revision: previous.replace(revision).unwrap_or(revision),
                physical: false,
            };
            let _ = client.kv.compact(request).await;
        }
        sleep(COMPACT_EVERY).await;
    }
}

/// What stock etcd has shown during an attempt.
struct Etcd {
    /// The last moment at which every member is known to have passed its clients to etcd.
    served_at: Instant,
    /// The terms that began until then, with or without a winner.
    elections: u64,
}

/// Asks all members for their status until the journal answers, which has another cluster id. A
/// member closes its clients' connections when it stops etcd, so the calls that are under way then
/// fail, as at every restart of etcd.
async fn until_etcd_has_stopped(members: &Deployment) -> anyhow::Result<Etcd> {
    let clients: Vec<Client> = members.iter().map(|member| member.client()).collect();
    let mut served_at = Instant::now();
    let first = ask(&clients).await.context("etcd has no status")?;
    let mut term = first.term;
    loop {
        sleep(ASK_EVERY).await;
        let asked_at = Instant::now();
        let Ok(answer) = ask(&clients).await else {
            continue;
        };
        if answer.clusters != first.clusters {
            return Ok(Etcd {
                served_at,
                elections: term - first.term,
            });
        }
        served_at = asked_at;
        term = term.max(answer.term);
    }
}

/// The cluster id of each member, and their highest term.
#[derive(Default)]
struct Answer {
    clusters: Vec<u64>,
    term: u64,
}

async fn ask(clients: &[Client]) -> anyhow::Result<Answer> {
    let mut answer = Answer::default();
    for client in clients {
        let mut maintenance = MaintenanceClient::new(client.channel.clone());
        let status = timeout(ANSWER_MAX, maintenance.status(StatusRequest {})).await??;
        let status = status.into_inner();
        let header = status.header.context("a status has no header")?;
        answer.clusters.push(header.cluster_id);
        answer.term = answer.term.max(status.raft_term);
    }
    Ok(answer)
}
