//! How long automatic exchange takes with the default settings, and what the clients of an adapter
//! notice. The node that fails is the leader of the adapter's journal.

use std::time::Duration;

use anyhow::ensure;
use journal_client::Change;
use journal_server::view::View;
use local_cluster::{Cluster, Deployment, Options, Recorder, Timers, Workload};
use proto::NodeId;
use tokio::time::{Instant, sleep};

use super::{Comparison, Figure, Plan, Table, print_step, restart};

const CLIENTS: usize = 8;
/// Pause between two puts of one client.
const PAUSE: Duration = Duration::from_millis(20);
/// How long the load runs before a voter is killed. A spare is fit only after 55 s.
const WARM_UP: Duration = Duration::from_secs(60);
/// The same before a voter is wiped. Its successor needs no member to be fit.
const WARM_UP_WIPED: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(600);

struct Case {
    name: &'static str,
    what: &'static str,
    /// Whether the node returns empty. Otherwise it stays down, and the cluster has a spare.
    wiped: bool,
    /// Whether the nodes hold a large journal besides that of the adapter.
    filled: bool,
    target_s: f64,
}

const CASES: [Case; 3] = [
    Case {
        name: "replace_killed",
        what: "voter killed",
        wiped: false,
        filled: false,
        target_s: 40.0,
    },
    Case {
        name: "replace_small",
        what: "voter with little data wiped",
        wiped: true,
        filled: false,
        target_s: 20.0,
    },
    Case {
        name: "replace_wiped",
        what: "voter with 1 GB wiped",
        wiped: true,
        filled: true,
        target_s: 150.0,
    },
];

pub async fn measure(plan: &Plan, table: &mut Table) {
    for case in CASES.iter().filter(|case| plan.wants(&[case.name])) {
        let result = measure_case(plan, case, table).await;
        table.record_part(case.name, result);
    }
}

async fn measure_case(plan: &Plan, case: &Case, table: &mut Table) -> anyhow::Result<()> {
    print_step(format!(
        "{}, under the puts of {CLIENTS} clients",
        case.what
    ));
    let nodes = Options {
        extra_nodes: 1,
        ..Options::default()
    };
    let deployment = Deployment::separate(1)
        .timers(Timers::Production)
        .below(&plan.dir)
        .nodes(nodes)
        .start()
        .await?;
    let cluster = deployment.cluster();
    let adapter = &deployment[0];
    if case.filled {
        restart::fill(&cluster.journal("figures").await?, plan.restart_bytes).await?;
    }
    if !case.wiped {
        start(cluster, 3).await?;
        let address = cluster.node(3).endpoint().to_string();
        cluster
            .client()?
            .admin()
            .change_members(Change::AddLearner { address })
            .await?;
    }
    let workload = Workload {
        clients: CLIENTS,
        pause: PAUSE,
        timeout: TIMEOUT,
        value_bytes: 256,
        ..Workload::default()
    };
    let recorder = Recorder::start(&deployment, workload);
    sleep(if case.wiped { WARM_UP_WIPED } else { WARM_UP }).await;

    let leader = cluster
        .leader_of(cluster.journal("kubernetes").await?.id())
        .await?;
    let failed = Instant::now();
    cluster.node(leader).kill9();
    let successor = if case.wiped {
        cluster.node(leader).wipe()?;
        start(cluster, leader).await?
    } else {
        NodeId(cluster.status(3).await?.node_id)
    };
    wait_for_vote(cluster, successor).await?;
    let seconds = failed.elapsed().as_secs_f64();
    // The load goes on while the predecessor is removed.
    sleep(Duration::from_secs(3)).await;
    recorder.wait_for_write(adapter).await?;
    let written = recorder.end().await;
    let puts = written.acknowledged();
    let wait = written.longest_wait();

    // Read from a store that is built anew from the journal, because the old store would hide a
    // loss in the journal.
    adapter.stop().await?;
    adapter.wipe()?;
    adapter.start()?;
    adapter.wait_ready_within(TIMEOUT).await?;
    let lost = written.lost(adapter).await?;

    let figures = [
        ("", "until its successor votes", "s", case.target_s, seconds),
        // The target allows for an election by Raft's timers.
        (
            "_wait",
            "longest wait of a put",
            "s",
            3.0,
            wait.as_secs_f64(),
        ),
        (
            "_lost",
            "acknowledged puts that are lost",
            "",
            0.0,
            lost as f64,
        ),
    ];
    for (suffix, what, unit, target, value) in figures {
        table.push(Figure {
            name: format!("{}{suffix}", case.name).into(),
            what: format!("{}: {what}", case.what).into(),
            unit,
            comparison: Comparison::AtMost,
            target,
            value: Some(value),
            note: format!("{puts} puts"),
        });
    }
    Ok(())
}

/// Starts a node, and returns its id.
async fn start(cluster: &Cluster, number: usize) -> anyhow::Result<NodeId> {
    cluster.node(number).start()?;
    let begun = Instant::now();
    loop {
        match cluster.status(number).await {
            Ok(status) => return Ok(NodeId(status.node_id)),
            Err(error) => ensure!(
                begun.elapsed() < TIMEOUT,
                "the node does not start: {error}"
            ),
        }
        sleep(PAUSE).await;
    }
}

/// Waits until the node votes in every group.
async fn wait_for_vote(cluster: &Cluster, id: NodeId) -> anyhow::Result<()> {
    let admin = cluster.client()?.admin();
    let begun = Instant::now();
    loop {
        let view = View::take(&admin).await?;
        if view.change.is_none()
            && view
                .nodes
                .iter()
                .any(|node| node.node_id() == Some(id) && node.role == "voter")
        {
            return Ok(());
        }
        ensure!(
            begun.elapsed() < TIMEOUT,
            "{id} does not vote: {:?}, {:?}",
            view.steps,
            view.problems
        );
        sleep(Duration::from_millis(200)).await;
    }
}
