//! How long automatic exchange takes with the default settings, and what the clients of an adapter
//! notice. The node that fails is the leader of the adapter's journal.

use std::time::Duration;

use anyhow::ensure;
use journal_client::MembershipChange;
use journal_server::view::ClusterView;
use local_cluster::{Cluster, Deployment, Options, Recorder, Workload};
use proto::NodeId;
use tokio::time::{Instant, sleep};

use super::{Comparison, Figure, Plan, Table, print_step};

pub const NAME: &str = "replace_killed";

const CLIENTS: usize = 8;
/// Pause between two puts of one client.
const PAUSE: Duration = Duration::from_millis(20);
/// How long the load runs before a voter is killed. A spare is fit only after 55 s.
const WARM_UP: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(600);
/// The number of the node that is the spare.
const SPARE: usize = 3;

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    print_step(format!(
        "a voter is killed, under the puts of {CLIENTS} clients"
    ));
    let nodes = Options {
        extra_nodes: 1,
        ..Options::default()
    };
    let deployment = Deployment::standalone(1)
        .product_defaults()
        .below(&plan.dir)
        .nodes(nodes)
        .start()
        .await?;
    let cluster = deployment.cluster();
    let adapter = &deployment[0];
    let spare = start(cluster, SPARE).await?;
    let address = cluster.node(SPARE).endpoint().to_string();
    cluster
        .client()?
        .admin()
        .change_members(MembershipChange::AddLearner { address })
        .await?;
    let workload = Workload {
        clients: CLIENTS,
        pause: PAUSE,
        timeout: TIMEOUT,
        value_bytes: 256,
        ..Workload::default()
    };
    let recorder = Recorder::start(&deployment, workload);
    sleep(WARM_UP).await;

    let leader = cluster
        .leader_of(cluster.journal("kubernetes").await?.id())
        .await?;
    let failed = Instant::now();
    cluster.node(leader).kill9();
    wait_for_vote(cluster, spare).await?;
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
    ensure!(lost == 0, "{lost} acknowledged puts are lost");

    table.push(Figure {
        name: NAME.into(),
        case: "".into(),
        what: "voter killed: until its successor votes".into(),
        unit: "s",
        comparison: Comparison::AtMost,
        target: 40.0,
        value: Some(seconds),
        note: format!("{puts} puts, none lost; the longest waited {wait:.2?}"),
    });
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
        let view = ClusterView::collect(&admin).await?;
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
