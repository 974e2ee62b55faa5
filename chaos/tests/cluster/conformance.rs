//! The conformance suite against three real nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use journal_client::{Journal, TrimPolicy, conformance};
use local_cluster::{Cluster, Options};

/// Small segments, because each clause (test case) of the suite gets its own journal, for which
/// every node preallocates segment files.
const FLAGS: [&str; 2] = ["--segment-size=4MiB", "--entry-max=2MiB"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_passes_the_conformance_suite() {
    let flags = FLAGS.map(str::to_owned).to_vec();
    let cluster = Cluster::start(Options {
        flags,
        ..Options::default()
    })
    .await
    .unwrap();
    let created = AtomicUsize::new(0);
    let fresh = |policy: TrimPolicy| {
        let name = format!("clause-{}", created.fetch_add(1, Ordering::Relaxed));
        let cluster = &cluster;
        async move { Arc::new(cluster.journal_with(&name, policy).await.unwrap()) as Arc<dyn Journal> }
    };
    let clauses = conformance::run_of_checkpoints(|| fresh(TrimPolicy::Checkpointed)).await
        + conformance::run_without_checkpoints(|| fresh(TrimPolicy::Free)).await;
    println!("    {clauses} clauses");
}
