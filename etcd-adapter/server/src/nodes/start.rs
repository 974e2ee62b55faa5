//! Starts a replica. If its member has a node, that node joins the journal during the start.

use std::sync::Arc;

use etcd_replica::boot::progress::BootStep;
use etcd_replica::end::AdapterEndReason;
use etcd_replica::{PreparedReplica, ProcessResources, StartedReplica};
use journal_client::{Journal, JournalDescription};

use super::{JournalNodeManager, is_joining};

/// Returns once the replica may serve clients.
pub async fn start_replica(
    journal: Arc<dyn Journal>,
    description: JournalDescription,
    nodes: Option<&Arc<JournalNodeManager>>,
    process: ProcessResources<'_>,
) -> Result<StartedReplica, AdapterEndReason> {
    let prepared = PreparedReplica::replay(journal, description, process).await?;
    let Some((own, nodes)) = process.config.node.zip(nodes) else {
        let mut started = prepared.start(None, process).await?;
        started.wait_for_member_id().await?;
        return Ok(started);
    };

    let hello_node = nodes.enter(own, process.config, prepared.view()).await?;
    let is_joining = is_joining(&hello_node);
    let mut started = prepared.start(Some(hello_node), process).await?;
    let replica = started.replica.clone();
    let env = process.env.clone();
    let tasks = &mut started.background.tasks;
    tasks.until_stop(nodes.clone().follow(own, replica.clone(), env));
    tasks.until_stop(nodes.clone().watch_vote(replica.clone()));
    tasks.until_stop(nodes.clone().serve_refreshes());
    started.wait_for_member_id().await?;

    // Installers go on as soon as a new member serves. They promote a learner, which is refused
    // until its node has caught up. They expect a voter to be healthy, which needs its vote.
    if !own.is_retiring && (is_joining || replica.is_learner()) {
        let finish_joining = async {
            nodes.wait_as_learner(own.id, &replica).await;
            nodes.wait_for_own_vote(&replica).await;
        };
        tokio::select! {
            biased;
            () = process.progress.follow(BootStep::CatchingUp, finish_joining) => {}
            error = started.background.tasks.first_failure() => return Err(error),
        }
    }
    Ok(started)
}
