//! A cluster with the maximum number of journals that docs/standalone/log-api.md states.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use futures::future::join_all;
use journal_client::RemoteJournal;
use local_cluster::{Cluster, Options, eventually};

use crate::support::append;

const JOURNALS: usize = 100;
/// Number of journals that are created concurrently.
const AT_ONCE: usize = 10;
/// The disk space that an idle journal may take on each node, in bytes: 500 MiB for all of them.
const IDLE_BYTES_MAX: u64 = 5 << 20;

/// The bytes of all blocks below a directory. Ignores errors, because files come and go meanwhile.
fn allocated_bytes(dir: &Path) -> u64 {
    let bytes = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => {
            metadata.blocks() * 512 + allocated_bytes(&entry.path())
        }
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    };
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(bytes).sum()
}

fn assert_little_space(cluster: &Cluster, journals: usize) {
    for node in cluster.nodes() {
        let bytes = allocated_bytes(&node.dir());
        println!(
            "    {journals} journals take {bytes} bytes on {}",
            node.name()
        );
        assert!((1..journals as u64 * IDLE_BYTES_MAX).contains(&bytes));
    }
}

async fn takes_entries(journal: &RemoteJournal) {
    let what = format!("journal {} takes entries", journal.id());
    eventually(&what, async || append(journal, "entry").await.is_ok())
        .await
        .unwrap();
}

#[tokio::test]
async fn a_hundred_journals_take_little_space_and_survive_a_failure() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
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
        // Fail early, because a segment for each journal could fill this machine.
        assert_little_space(&cluster, journals.len());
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
    assert_little_space(&cluster, JOURNALS);
}
