//! The member list that a restore carries over, if the nodes belong to members of the program
//! `etcd`.
//!
//! It is the present list, and not that of the source, because the nodes are the present ones. The
//! list only keeps ids and names: the first `Hello` lists exactly the members whose nodes vote,
//! whatever the restored list says. So a list that is outdated or missing is safe, and a restore
//! must not depend on it, because it may be the remedy for adapters that cannot start.

use anyhow::{bail, ensure};
use etcd_replica::boot::cluster_id;
use etcd_state::mvcc::Member;
use futures::future::select_ok;
use journal_client::{Cluster, JournalDescription};

use super::LinePrinter;
use crate::transfer::remote::AdapterDialer;

/// Asks the adapter at `address` for the members of the journal that is to be `replaced`, and
/// prints what becomes of them. Returns none for standalone nodes, whose adapters list themselves
/// again by their names.
pub async fn members_to_keep(
    cluster: &Cluster,
    replaced: &JournalDescription,
    (address, dialer): (&str, AdapterDialer),
    print: LinePrinter<'_>,
) -> anyhow::Result<Vec<Member>> {
    if !has_members(cluster, replaced).await {
        return Ok(Vec::new());
    }
    let asked = async {
        let (id, members) = dialer.members(address).await?;
        ensure!(id == cluster_id(replaced), "it belongs to another cluster");
        Ok(members)
    };
    let members = match asked.await {
        Ok(members) => members,
        Err(error) => {
            print(format!(
                "The members get new ids, because {address} does not list them ({error:#}). To keep the ids, name a \
                 running member with --endpoint, and pass --cacert, --cert and --key."
            ));
            return Ok(Vec::new());
        }
    };
    // Its node does not vote, so it would lose its place in the list, and its node would stay
    // behind.
    if let Some(learner) = members.iter().find(|member| member.learner) {
        bail!(
            "member {:x} is a learner: promote or remove it first. Nothing was changed",
            learner.id
        );
    }
    let names: Vec<&str> = members
        .iter()
        .map(|member| member.name.as_str())
        .filter(|name| !name.is_empty())
        .collect();
    print(format!(
        "These members keep their ids: {}.",
        names.join(", ")
    ));
    Ok(members)
}

async fn has_members(cluster: &Cluster, journal: &JournalDescription) -> bool {
    let admin = cluster.admin();
    let statuses: Vec<_> = journal
        .nodes
        .iter()
        .map(|address| Box::pin(admin.status(address)))
        .collect();
    if statuses.is_empty() {
        return false;
    }
    let first = select_ok(statuses).await;
    first.is_ok_and(|(status, _)| {
        status
            .members
            .iter()
            .any(|node| node.kind() == proto::NodeKind::Managed)
    })
}
