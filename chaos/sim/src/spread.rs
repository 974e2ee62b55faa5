//! The leaders of the adapters' journals spread over the nodes after a rolling restart, and then
//! stay.

use std::time::Duration;

use anyhow::{Context, ensure};
use journal_client::{ReadJournal, TrimPolicy};
use proto::JournalName;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use super::cluster::{TestCluster, eventually};
use super::wire::Host;

/// The main journal and all kinds. Four do not divide evenly among three nodes, so a rule that is
/// too eager would pass one leadership around for ever.
const JOURNALS: [&str; 4] = ["main", "events", "leases", "pods"];
/// The time for two transfers, of which each waits a minute.
const TWO_TRANSFERS: Duration = Duration::from_secs(135);

pub async fn after_restarts(cluster: &TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let admin = cluster.operator.admin();
    let mut journals = Vec::new();
    for name in JOURNALS {
        let name: JournalName = name.parse()?;
        let (journal, _) = admin.create(&name, TrimPolicy::Checkpointed, 0).await?;
        journals.push(journal.id.0);
    }
    // Restores leave closed journals behind, and these must not count.
    for name in ["old", "older", "oldest"] {
        let name: JournalName = name.parse()?;
        admin.create(&name, TrimPolicy::Checkpointed, 0).await?;
        let journal = cluster.journals[0].cluster().journal(&name).await?;
        // This call, unlike the next one, waits until the journal has a leader.
        journal.check_tail().await?;
        journal.close().await?;
    }
    let hosts = cluster.operator.used();
    let last = *hosts.last().context("the cluster has no nodes")?;
    let leads_last: bool = rng.random();
    let mut config = cluster.world.node(last).config();
    config.leads_last = leads_last;
    cluster.world.node(last).configure(config);

    for host in &hosts {
        restart(cluster, *host, &journals).await?;
    }
    let count = |host: Host| {
        let leads = |id: &&u64| cluster.world.leader(**id) == Some(host);
        journals.iter().filter(leads).count()
    };
    ensure!(count(last) == 0, "the restarts left the leaders spread");

    sleep(TWO_TRANSFERS).await;
    let mut counts: Vec<usize> = hosts.iter().map(|host| count(*host)).collect();
    if leads_last {
        ensure!(counts == [2, 2, 0], "the nodes lead {counts:?} journals");
    } else {
        counts.sort_unstable();
        ensure!(counts == [1, 1, 2], "the nodes lead {counts:?} journals");
    }

    let before = terms(cluster, last, &journals);
    sleep(TWO_TRANSFERS).await;
    let after = terms(cluster, last, &journals);
    ensure!(
        before.is_some() && before == after,
        "leaders still move: the terms were {before:?}, and are {after:?}"
    );
    cluster.recovers().await
}

async fn restart(cluster: &TestCluster, host: Host, journals: &[u64]) -> anyhow::Result<()> {
    // The nodes need a moment to learn from each other's reports who is fit to take over.
    sleep(Duration::from_secs(3)).await;
    cluster.world.node(host).stop().await;
    eventually("the node knows all leaders again", || {
        terms(cluster, host, journals).is_some()
    })
    .await
}

/// The term of each journal, if this node runs and knows all their leaders.
fn terms(cluster: &TestCluster, host: Host, journals: &[u64]) -> Option<Vec<u64>> {
    let groups = cluster.world.node(host).server()?.groups()?;
    let term = |id: &u64| {
        let status = groups.get(*id).ok()?.status();
        status.leader.is_some().then_some(status.term)
    };
    journals.iter().map(term).collect()
}
