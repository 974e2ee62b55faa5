//! A cluster with the maximum number of journals that docs/OPERATIONS.md states.

use futures::future::join_all;
use journal_client::RemoteJournal;
use local_cluster::{Cluster, Options, eventually};

use crate::support::append;

const JOURNALS: usize = 100;
/// Number of journals that are created concurrently.
const AT_ONCE: usize = 10;

async fn takes_entries(journal: &RemoteJournal) {
    let what = format!("journal {} takes entries", journal.id());
    eventually(&what, async || append(journal, "entry").await.is_ok())
        .await
        .unwrap();
}

#[tokio::test]
async fn a_hundred_journals_survive_the_loss_of_a_node() {
    // Small segments, because every node preallocates segment files for each journal.
    let flags = ["--entry-max=64KiB", "--segment-size=1MiB"]
        .map(str::to_owned)
        .into();
    let cluster = Cluster::start(Options {
        flags,
        ..Options::default()
    })
    .await
    .unwrap();
    let client = cluster.client().unwrap();
    let mut journals = Vec::new();
    for first in (0..JOURNALS).step_by(AT_ONCE) {
        let names: Vec<String> = (first..first + AT_ONCE)
            .map(|number| format!("j{number}"))
            .collect();
        let created = join_all(names.iter().map(|name| cluster.journal(name))).await;
        journals.extend(
            created
                .into_iter()
                .map(|journal| client.journal_with_id(journal.unwrap().id())),
        );
    }
    let all_take_entries = async || join_all(journals.iter().map(takes_entries)).await;
    all_take_entries().await;
    // All journals that this node led elect new leaders at the same time.
    let node = cluster.node(0);
    node.kill9();
    all_take_entries().await;
    node.start().unwrap();
    cluster.wait_ready().await.unwrap();
    all_take_entries().await;
}
