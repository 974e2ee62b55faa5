//! Checks that a cluster has healed, by the status that its nodes report.

use anyhow::{Context, ensure};
use journal_client::AdminClient;

/// Succeeds if the nodes at `addresses` are ready and are exactly the members of one cluster, which
/// has `voters` voters and no pending change. The error says what is missing.
pub async fn check(admin: &AdminClient, addresses: &[String], voters: usize) -> anyhow::Result<()> {
    let mut statuses = Vec::new();
    for address in addresses {
        statuses.push(
            admin
                .status(address)
                .await
                .with_context(|| format!("{address} does not answer"))?,
        );
    }
    let mut running: Vec<u64> = statuses.iter().map(|status| status.node_id).collect();
    running.sort_unstable();
    for status in &statuses {
        let name = &status.name;
        let members = &status.members;
        ensure!(status.ready, "{name} is not ready: {:?}", status.troubles);
        ensure!(
            status.change.is_empty(),
            "{name} has a pending change: {}",
            status.change
        );
        let mut listed: Vec<u64> = members.iter().map(|member| member.node_id).collect();
        listed.sort_unstable();
        ensure!(
            listed == running,
            "the members of {name} are not the running nodes: {members:?}"
        );
        let voting = members
            .iter()
            .filter(|member| member.role == "voter")
            .count();
        ensure!(voting == voters, "{name} has {voting} voters: {members:?}");
    }
    Ok(())
}
