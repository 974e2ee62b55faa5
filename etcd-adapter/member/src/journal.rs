//! Runs a member whose engine is `journal`: starts its node and its adapter, and keeps the guard
//! file in place.

use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::ensure;
use etcd_server::config;
use tokio::process::Child;
use tokio::time::sleep;

use super::begin::lost_data;
use super::children::AdapterPlan;
use super::context::MemberContext;
use super::copy::continue_from_copy;
use super::directory::{MemberOrigin, MemberOriginRecord};
use super::peers::nodes_in;
use super::settings::{ServingEngine, address_of};
use super::shell;

/// Interval between two checks that the guard file is there.
const GUARD_EVERY: Duration = Duration::from_secs(1);
/// Interval between two looks for the file of a new node.
const NODE_FILE_EVERY: Duration = Duration::from_millis(10);

/// Starts the children, unless they run. Returns only when the node or the adapter has failed for
/// good. Dropping the future leaves them running.
pub async fn serve(member: &MemberContext, mut record: MemberOriginRecord) -> anyhow::Result<()> {
    let MemberContext {
        directory,
        node,
        adapter,
        ..
    } = member;
    let node_id = directory.node_file()?.map(|file| file.node_id.0);
    ensure!(
        record.node.is_none() || record.node_id.is_none_or(|id| Some(id) == node_id),
        lost_data(&member.settings)
    );
    if !directory.is_guarded() {
        directory.set_guard_file("")?;
    }
    if record.was_forced != member.settings.force_new_cluster {
        record.was_forced = member.settings.force_new_cluster;
        directory.keep_record(&record)?;
    }
    if let Err(error) = shell::record(&member.settings, directory) {
        tracing::warn!("cannot record the settings for the commands: {error:#}");
    }
    member.set_engine(ServingEngine::Journal);
    let serving = async {
        if let Some(plan) = record.node.clone() {
            node.start(&plan)?;
            while record.node_id.is_none() {
                record.node_id = directory.node_file()?.map(|file| file.node_id.0);
                match record.node_id {
                    Some(_) => directory.keep_record(&record)?,
                    None => sleep(NODE_FILE_EVERY).await,
                }
            }
            if !member.was_ready.is_cancelled() {
                Box::pin(continue_from_copy(member)).await;
            }
        }
        let plan = adapter_plan(member, &record)?;
        adapter.start(&plan, take_successor(member, &plan).await)?;
        member.archiver.start(plan.endpoints)?;
        let ready = async {
            adapter.ready().await;
            member.was_ready.cancel();
            warn_of_users(member).await;
        };
        tokio::join!(ready, keep_guard_file(member));
        Ok(())
    };
    tokio::select! {
        biased;
        error = node.failed() => Err(error),
        error = adapter.failed() => Err(error),
        ended = serving => ended,
    }
}

/// After a switch, the process that has filled the store serves it, because a new process would
/// first read the whole store.
async fn take_successor(member: &MemberContext, plan: &AdapterPlan) -> Option<(Child, UnixStream)> {
    let successor = member.successor.lock().take()?;
    match successor.into_adapter(plan).await {
        Ok(running) => Some(running),
        Err(error) => {
            tracing::warn!("the process that has filled the store cannot serve it: {error:#}");
            None
        }
    }
}

fn adapter_plan(
    member: &MemberContext,
    record: &MemberOriginRecord,
) -> anyhow::Result<AdapterPlan> {
    let settings = &member.settings;
    let file = member.directory.node_file()?;
    let others = file.iter().flat_map(|file| {
        nodes_in(file)
            .iter()
            .filter(|node| node.node_id != file.node_id)
    });
    let mut endpoints: Vec<String> = record
        .node
        .iter()
        .map(|_| settings.address.clone())
        .collect();
    endpoints.extend(settings.journal_endpoints.iter().cloned());
    endpoints.extend(others.map(|node| node.address.clone()));
    // Only a node that knows no cluster needs the first list, whose addresses may belong to other
    // clusters by now.
    if record.node.is_some() && file.as_ref().is_none_or(|file| file.cluster.is_none()) {
        endpoints.extend(
            record
                .peers
                .iter()
                .filter_map(|url| address_of(&config::url(url).ok()?).ok()),
        );
    }
    let mut seen = std::collections::BTreeSet::new();
    endpoints.retain(|address| seen.insert(address.clone()));
    ensure!(
        !endpoints.is_empty(),
        "this member has no node: set ETCD_JOURNAL_ENDPOINTS"
    );
    Ok(AdapterPlan {
        endpoints,
        node_id: record.node.as_ref().and(record.node_id),
        peers: record.peers.clone(),
        joins_existing: record.origin != MemberOrigin::Formed,
    })
}

/// Sets the guard file again if it is deleted, because the next start may be stock etcd's.
async fn keep_guard_file(member: &MemberContext) {
    let directory = &member.directory;
    loop {
        sleep(GUARD_EVERY).await;
        // A directory without the record is being wiped or replaced, and must stay as the operator
        // leaves it.
        if directory.member.join("member.json").exists() && !directory.member.join("snap").exists()
        {
            let error = directory
                .set_guard_file("")
                .err()
                .map(|error| format!("{error:#}"));
            tracing::warn!(
                error,
                "the guard file member/snap was deleted, and is set again"
            );
        }
    }
}

/// Once there are users, warns if any certificate of the peers' authority can bypass them.
async fn warn_of_users(member: &MemberContext) {
    let has_users = member
        .adapter
        .has_users
        .subscribe()
        .wait_for(|has_users| *has_users)
        .await
        .is_ok();
    if has_users && !member.peers.keeps_tenants_out() {
        tracing::warn!(
            "authentication is enabled, but peers need no login: limit them with --peer-cert-allowed-cn"
        );
    }
}
